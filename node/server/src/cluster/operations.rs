//! The control API's handlers for operations, and the task that drives the running operation.
//!
//! The driver runs on the metadata leader, after each metadata change and at least every [`POLL_INTERVAL`].
//! `dcache_cluster::operation` decides the next step. Planning is in `dcache_cluster::plan`, and partition moves are in
//! `dcache_cluster::replication`.

pub mod secure;
pub mod snapshots;
pub mod upgrade;

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, unavailable};
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata, OperationStep, Start};
use dcache_cluster::operation::{Operations, Pressure};
use dcache_cluster::plan::{self, Load, NodeLoad, PartitionLoad, PlanError};
use dcache_cluster::repair::{Members, quorum_depends_on};
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks::{self, join_all};
use dcache_node_raft::MetadataLog;
use dcache_protocol::control::{ApiError, ErrorCode, NodeReport, PartitionTable};
use dcache_protocol::operation::{
    Move, MoveState, MoveStatus, Operation, OperationId, OperationKind, OperationStatus, Pace, Plan, PlanRequest,
    StartRequest, Totals,
};
use dcache_protocol::text::counted;
use dcache_protocol::{Epoch, NodeId, NodeState, Share};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Poll interval while an operation is running.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Poll interval while no operation is running.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Sampling interval for client latency during an operation.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum number of requests in the last ten seconds for a node's p99 latency to be meaningful.
const REQUESTS_LEAST: u64 = 1000;

/// Delay before `auto-rebalance` assigns partitions to a newly joined node.
const JOINED_FOR: Duration = Duration::from_secs(2);

/// Drives the running operation whenever this node is the leader or standalone. Runs until the process exits.
pub async fn drive(cluster: Arc<Cluster>) {
    let mut acting = cluster.watch_metadata();
    let mut operations = Operations::default();
    let mut felt_at = None;
    let mut joined_since = None;
    // Latency is sampled in a separate task, so that an unresponsive node cannot block the driver.
    let (felt, pressure) = watch::channel(Pressure::default());
    let felt = Arc::new(felt);

    loop {
        let metadata = acting.borrow_and_update().clone();
        // A standalone node applies commands without a leader.
        let is_alone = !cluster.is_member() && !metadata.is_formed();
        let members = cluster.log().filter(MetadataLog::leads_with_quorum).and_then(|log| log.members());
        let leads = members.is_some();
        let is_in_progress = metadata.operation().is_some();

        if (leads || is_alone) && is_in_progress {
            if felt_at.is_none_or(|at: Instant| at.elapsed() >= SAMPLE_INTERVAL) {
                felt_at = Some(Instant::now());
                let cluster = cluster.clone();
                let felt = felt.clone();
                tasks::spawn(async move { _ = felt.send_replace(cluster.feel().await) });
            }

            let pressure = &pressure.borrow().clone();
            let members = members.unwrap_or_default();
            for command in operations.step(process::monotonic(), &metadata, &members, pressure) {
                let committed = match cluster.log() {
                    Some(log) => log
                        .propose(command, cluster.shared.failure_timeout().request())
                        .await
                        .map_err(|error| error.to_string()),
                    None => cluster.propose(command).await.map_err(|error| error.message),
                };
                // A failure needs no handling: the next iteration derives its steps from the committed metadata.
                match committed {
                    Ok(Ok(_) | Err(ChangeRefused::NoChange)) => {}
                    Ok(Err(refusal)) => tracing::debug!("an operation step was refused: {refusal}"),
                    Err(error) => tracing::debug!("failed to commit an operation step: {error}"),
                }
            }

            upgrade::step(&cluster, &metadata).await;
            secure::step(&cluster, &metadata).await;
            *cluster.p99_rise_us.lock() = operations.p99_rise_us(pressure);
        } else {
            operations.follow();
            felt_at = None;
        }

        if leads {
            cluster.end_maintenance(&metadata).await;
        }
        if leads && !is_in_progress {
            cluster.add_joined(&metadata, &mut joined_since).await;
        }

        let turn = operations.until_turn(process::monotonic());
        let wait = match is_in_progress {
            true if turn > Duration::ZERO => turn.min(POLL_INTERVAL),
            true => POLL_INTERVAL,
            false => IDLE_POLL_INTERVAL,
        };
        // Check again after a metadata change or the timeout. The sender lives as long as the process.
        let _ = tokio::time::timeout(wait, acting.changed()).await;
    }
}

impl Cluster {
    /// Returns the highest client p99 latency among the nodes that respond, and those that are out of memory.
    async fn feel(self: &Arc<Cluster>) -> Pressure {
        let worst =
            |report: &NodeReport| (report.latency.count >= REQUESTS_LEAST).then_some(report.latency.p99_us as u64);
        let reports = self.reports().await;
        let full = reports.iter().filter(|report| report.replication.out_of_memory > 0);

        Pressure { p99_us: reports.iter().filter_map(worst).max(), full_nodes: full.map(|report| report.id).collect() }
    }

    pub(super) async fn reports(self: &Arc<Cluster>) -> Vec<NodeReport> {
        let metadata = self.metadata();
        let up = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
        let calls = up.map(|node| self.report_of(node));
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Ends maintenance mode on nodes whose maintenance window has expired.
    async fn end_maintenance(self: &Arc<Cluster>, metadata: &Metadata) {
        let now = process::unix_ms();
        let is_over = |until: u64| until > 0 && until <= now;
        for node in metadata.nodes.values().filter(|node| is_over(node.maintenance_until_unix_ms)) {
            // A failed proposal is retried on the next iteration.
            let _ = self.propose(Command::SetMaintenance { node: node.id, until_unix_ms: 0 }).await;
        }
    }

    /// Assigns partitions to newly joined nodes if `auto-rebalance` is enabled.
    async fn add_joined(self: &Arc<Cluster>, metadata: &Metadata, since: &mut Option<Instant>) {
        let is_wanted = metadata.rebalances_itself();
        let is_new = |share, state| share == Share::Joined && state == NodeState::Up;
        if !is_wanted || !metadata.nodes.values().any(|node| is_new(node.share, node.state)) {
            *since = None;
            return;
        }
        if since.get_or_insert_with(Instant::now).elapsed() < JOINED_FOR {
            return;
        }
        *since = None;

        let request = PlanRequest::of(OperationKind::Add);
        let begun = async {
            let plan = self.plan(&request).await?;
            self.start_operation(StartRequest { plan, pace: Pace::default(), force: Vec::new() }).await
        };
        match begun.await {
            Ok(status) => tracing::info!(operation = %status.id, "assigning partitions to newly joined nodes"),
            Err(error) => tracing::warn!("cannot assign partitions to newly joined nodes yet: {}", error.message),
        }
    }

    /// Plans an operation without starting it, using the current load of the nodes that respond (`POST /v1/plan`).
    pub async fn plan(self: &Arc<Cluster>, request: &PlanRequest) -> Result<Plan, ApiError> {
        let metadata = self.metadata();
        if !metadata.is_formed() {
            return Err(conflict("this node is not in a cluster".into(), "create a cluster: dcache cluster init"));
        }
        if matches!(request.kind, OperationKind::Upgrade | OperationKind::Restart) {
            let plan = self.plan_upgrade(&metadata, request)?;
            if plan.kind == OperationKind::Restart {
                self.require_running(&metadata, &plan.nodes).await?;
            }
            self.check_plan_fits(&metadata, &plan).await?;
            return Ok(plan);
        }
        if request.kind == OperationKind::Secure {
            self.require_same_secret(&metadata).await?;
            return self.plan_secure(&self.metadata(), request);
        }
        let (table, reports) = tokio::join!(self.partition_table(), self.reports());
        let load = load_from(&metadata, &table, &reports);

        // A plan for a large cluster takes long enough to delay Raft or the health probes.
        let request = request.clone();
        let planned_for = Arc::clone(&metadata);
        let plan = self.unblock(move || plan::plan(&planned_for, &load, &request)).await?;
        let plan = plan.map_err(|error| plan_error(&error))?;

        self.check_plan_fits(&metadata, &plan).await?;
        Ok(plan)
    }

    /// Validates a plan and starts it as an operation (`POST /v1/operations`).
    pub async fn start_operation(self: &Arc<Cluster>, request: StartRequest) -> Result<OperationStatus, ApiError> {
        let StartRequest { plan, pace, force } = request;
        if !(1..=Pace::MAX_CONCURRENT_MOVES).contains(&pace.moves_at_once) {
            return Err(invalid(format!(
                "the number of concurrent moves must be from 1 to {}",
                Pace::MAX_CONCURRENT_MOVES
            )));
        }
        let metadata = self.metadata();
        self.expect_none(&metadata)?;
        let moves = plan::check(&plan, &metadata).map_err(|error| plan_error(&error))?;
        self.check_plan_fits(&metadata, &plan).await?;

        let alone = moves.iter().filter(|each| each.to.len() == 1 && each.from.len() > 1).count();
        if alone > 0 && !force.iter().any(|check| check == "last-replica") {
            if plan.kind == OperationKind::Replicas {
                let message = "without replicas, a node that fails loses its keys".into();
                return Err(conflict(message, "to continue anyway, pass --force=last-replica"));
            }
            return Err(ApiError {
                code: ErrorCode::Conflict,
                message: format!("{} would be left without a replica", counted(alone, "partition")),
                why: Some("no other node would be available to hold a replica".into()),
                hints: vec![
                    "add a node first: dcache cluster add".into(),
                    "to continue anyway, pass --force=last-replica".into(),
                ],
            });
        }
        let id_of = |name: &String| metadata.nodes.values().find(|node| node.name == *name).map(|node| node.id);
        let nodes: Vec<NodeId> = plan.nodes.iter().filter_map(id_of).collect();
        let start = Start { kind: plan.kind, nodes, plan: plan.id, topology: plan.epoch, pace, moves, to: plan.to };
        self.begin(start, metadata.last_operation).await
    }

    /// Returns an error if an operation is in progress. Only one can run at a time.
    pub(crate) fn expect_none(&self, metadata: &Metadata) -> Result<(), ApiError> {
        metadata.operation().map_or(Ok(()), |running| Err(runs(running.id, running.kind)))
    }

    /// Commits the start of an operation and returns its status. `before` is the id of the previous operation.
    pub(crate) async fn begin(self: &Arc<Cluster>, start: Start, before: u64) -> Result<OperationStatus, ApiError> {
        let kind = start.kind;
        let epoch = self.commit(Command::StartOperation { start }).await?;
        let metadata = self.metadata_at(epoch).await;
        // Operations of one kind run one at a time, so the first id after `before` belongs to the one that was just started.
        let begun = metadata.operations.values().find(|operation| operation.id.0 > before && operation.kind == kind);
        match begun {
            Some(operation) => Ok(self.status_of(&metadata, operation, false).await),
            None => Err(unavailable("the operation started, but this node has not applied the change yet".into())),
        }
    }

    /// Returns the status of recent operations, newest first (`GET /v1/operations`).
    pub async fn operations(self: &Arc<Cluster>) -> Vec<OperationStatus> {
        let metadata = self.metadata();
        let all = metadata.operations.values().rev().map(|operation| self.status_of(&metadata, operation, false));
        join_all(all).await
    }

    /// Returns the status of one operation (`GET /v1/operations/{id}`).
    pub async fn operation(self: &Arc<Cluster>, id: &str, with_moves: bool) -> Result<OperationStatus, ApiError> {
        let metadata = self.metadata();
        let operation = id.parse().ok().and_then(|id: OperationId| metadata.operations.get(&id));
        match operation {
            Some(operation) => Ok(self.status_of(&metadata, operation, with_moves).await),
            None => Err(no_such_operation(id)),
        }
    }

    /// Pauses, resumes or cancels an operation (`POST /v1/operations/{id}/{verb}`), or changes its pace (`PUT
    /// /v1/operations/{id}/pace`).
    pub async fn steer_operation(
        self: &Arc<Cluster>,
        id: &str,
        step: OperationStep,
    ) -> Result<OperationStatus, ApiError> {
        let parsed: OperationId = id.parse().map_err(|_| no_such_operation(id))?;
        if let OperationStep::Pace(pace) = &step
            && !(1..=Pace::MAX_CONCURRENT_MOVES).contains(&pace.moves_at_once)
        {
            return Err(invalid(format!(
                "the number of concurrent moves must be from 1 to {}",
                Pace::MAX_CONCURRENT_MOVES
            )));
        }

        let epoch = self.commit(Command::StepOperation { operation: parsed, step }).await?;
        self.metadata_at(epoch).await;
        self.operation(id, false).await
    }

    /// Allows a drained node to hold partitions again (`POST /v1/nodes/{name}/undrain`).
    pub async fn undrain(self: &Arc<Cluster>, name: &str) -> Result<(), ApiError> {
        let node = self.named(name)?;
        let epoch = self.commit(Command::SetShare { node, share: Share::Full }).await?;
        self.metadata_at(epoch).await;
        Ok(())
    }

    /// Puts a node in maintenance mode until `until_unix_ms`, or ends maintenance if that is 0 (`PUT
    /// /v1/nodes/{name}/maintenance`).
    pub async fn maintain(self: &Arc<Cluster>, name: &str, until_unix_ms: u64) -> Result<(), ApiError> {
        let node = self.named(name)?;
        let epoch = self.commit(Command::SetMaintenance { node, until_unix_ms }).await?;
        self.metadata_at(epoch).await;
        Ok(())
    }

    /// Removes a node from the cluster (`DELETE /v1/nodes/{name}`). `loses` allows the removal even if it loses data.
    pub async fn forget(self: &Arc<Cluster>, name: &str, loses: bool) -> Result<(), ApiError> {
        let node = self.named(name)?;
        if self.is_needed_for_quorum(node) {
            let message = format!("the cluster would lose its quorum without {name}");
            return Err(conflict(message, &format!("remove it gracefully: dcache cluster remove {name} --drain")));
        }

        let epoch = self.commit(Command::RemoveNode { node, loses }).await?;
        self.metadata_at(epoch).await;
        Ok(())
    }

    /// Returns whether `node` is a running voter that the other voters cannot do without.
    fn is_needed_for_quorum(&self, node: NodeId) -> bool {
        let metadata = self.metadata();
        let mut members = Members::default();
        for voter in self.lead().voters {
            members.voters.insert(voter);
            if metadata.nodes.get(&voter).is_none_or(|record| record.state != NodeState::Up) {
                members.silent.insert(voter);
            }
        }

        !members.silent.contains(&node) && quorum_depends_on(&BTreeSet::from([node]), &metadata, &members)
    }

    fn named(&self, name: &str) -> Result<NodeId, ApiError> {
        plan::node_named(&self.metadata(), name).map(|node| node.id).map_err(|error| plan_error(&error))
    }

    /// Commits `command` and returns its epoch. Returns epoch 0, not an error, if the command changes nothing.
    async fn commit(self: &Arc<Cluster>, command: Command) -> Result<Epoch, ApiError> {
        match self.propose(command).await? {
            Ok(epoch) => Ok(epoch),
            Err(ChangeRefused::NoChange) => Ok(Epoch(0)),
            Err(refusal) => Err(refused(&refusal)),
        }
    }

    /// Waits for this node to apply `epoch`, and returns the metadata in effect.
    pub(super) async fn metadata_at(&self, epoch: Epoch) -> Arc<Metadata> {
        let mut acting = self.watch_metadata();
        let caught_up = acting.wait_for(|metadata| metadata.epoch >= epoch);
        // A timeout is harmless: the change is committed, and this node will apply it later.
        let _ = tokio::time::timeout(self.shared.failure_timeout().apply(), caught_up).await;
        self.metadata()
    }

    async fn status_of(
        self: &Arc<Cluster>,
        metadata: &Metadata,
        operation: &Operation,
        with_moves: bool,
    ) -> OperationStatus {
        let is_over = operation.state.is_over();
        let mut percent: BTreeMap<u16, u8> = BTreeMap::new();
        let mut p99_rise_us = 0;
        if !is_over {
            let (reports, rise) = futures_util::future::join(self.reports(), self.rise()).await;
            percent = reports.iter().flat_map(|r| &r.moves).map(|each| (each.partition, each.percent)).collect();
            p99_rise_us = rise;
        }

        let totals = if is_over { operation.totals } else { Totals::of(&operation.moves) };
        let name = |node: &NodeId| {
            let named_then = operation.nodes.iter().position(|of| of == node).and_then(|at| operation.names.get(at));
            let gone = || named_then.cloned().unwrap_or_else(|| node.to_string());
            metadata.nodes.get(node).map_or_else(gone, |node| node.name.clone())
        };
        let files = operation.snapshot.as_ref().map(|snapshot| &snapshot.files);
        let written_by = |each: &Move| files?.get(&each.partition).map(|file| name(&file.node));
        let status = |each: &Move| MoveStatus {
            partition: each.partition,
            from: each.from.iter().map(name).collect(),
            to: each.to.iter().map(name).chain(written_by(each)).collect(),
            state: each.state,
            bytes: each.bytes,
            percent: match each.state {
                MoveState::Done => 100,
                MoveState::Moving => percent.get(&each.partition.0).copied().unwrap_or_default(),
                MoveState::Waiting | MoveState::Failed => 0,
            },
        };

        let moving: Vec<MoveStatus> =
            operation.moves.iter().filter(|each| each.state == MoveState::Moving).map(status).collect();
        let in_progress: u64 = moving.iter().map(|each| each.bytes / 100 * u64::from(each.percent)).sum();
        let bytes_done = totals.bytes_done + in_progress;
        let stages = secure::stages(metadata, operation);
        OperationStatus {
            id: operation.id,
            kind: operation.kind.reported(),
            purpose: operation.kind.changes_layout().then_some(operation.kind),
            nodes: operation.nodes.iter().map(name).collect(),
            state: operation.state,
            plan: operation.plan.clone(),
            started_unix_ms: operation.started_unix_ms,
            ended_unix_ms: operation.ended_unix_ms,
            pace: operation.pace,
            held: operation.held.clone(),
            why: operation.why.clone(),
            moves_total: stages.map_or(totals.moves, |(_, all)| all),
            moves_done: stages.map_or(totals.done, |(done, _)| done),
            moves_failed: totals.failed,
            bytes_total: totals.bytes,
            bytes_done,
            bytes_a_second: self.speed(operation.id, bytes_done),
            p99_rise_us,
            upgrade: upgrade::status_of(metadata, operation),
            snapshot: operation.snapshot.as_ref().map(|snapshot| snapshot.dir.clone()),
            to: operation.to.clone(),
            moving,
            moves: if with_moves { operation.moves.iter().map(status).collect() } else { Vec::new() },
            notes: operation.notes.clone(),
        }
    }

    /// Returns the operation's throughput in bytes per second, measured between calls that are at least one second
    /// apart.
    fn speed(&self, id: OperationId, bytes: u64) -> u64 {
        let mut seen = self.speeds.lock();
        let now = Instant::now();
        match &mut *seen {
            Some(speed) if speed.of == id => {
                let span = now.duration_since(speed.at);
                if span >= Duration::from_secs(1) {
                    let per_second = bytes.saturating_sub(speed.bytes) as f64 / span.as_secs_f64();
                    *speed = Speed { of: id, at: now, bytes, per_second: per_second as u64 };
                }
                speed.per_second
            }
            _ => {
                *seen = Some(Speed { of: id, at: now, bytes, per_second: 0 });
                0
            }
        }
    }

    /// Returns the increase in client p99 latency during the current operation, in microseconds. Only the leader tracks
    /// this value.
    async fn rise(self: &Arc<Cluster>) -> i64 {
        match self.lead().leader {
            Some(leader) if leader != self.shared.id => {
                match self.call(leader, &Call::Rise, self.shared.failure_timeout().operation_stats()).await {
                    Ok(Response::Rise { p99_us }) => p99_us,
                    _ => 0,
                }
            }
            _ => *self.p99_rise_us.lock(),
        }
    }
}

/// Converts the nodes' replies to the input of the planner.
pub(super) fn load_from(metadata: &Metadata, table: &PartitionTable, reports: &[NodeReport]) -> Load {
    let at = |column: &[u64], number: usize| column.get(number).copied().unwrap_or_default();
    let partition = |number: usize| PartitionLoad {
        bytes: at(&table.memory_bytes, number),
        uncopied_bytes: at(&table.uncopied_bytes, number),
        ops: at(&table.ops_a_second, number),
    };
    let node = |report: &NodeReport| {
        let memory_bytes = report.memory_limit_bytes;
        let used_bytes = report.memory_used_bytes;
        (report.id, NodeLoad { memory_bytes, used_bytes })
    };
    Load {
        partitions: (0..usize::from(metadata.partitions)).map(partition).collect(),
        nodes: reports.iter().filter(|report| metadata.nodes.contains_key(&report.id)).map(node).collect(),
    }
}

/// The most recent throughput sample of an operation.
#[derive(Debug)]
pub struct Speed {
    of: OperationId,
    at: Instant,
    bytes: u64,
    per_second: u64,
}

fn invalid(message: String) -> ApiError {
    ApiError { code: ErrorCode::Invalid, message, why: None, hints: Vec::new() }
}

pub(crate) fn conflict(message: String, hint: &str) -> ApiError {
    ApiError { code: ErrorCode::Conflict, message, why: None, hints: vec![hint.into()] }
}

fn no_such_operation(id: &str) -> ApiError {
    ApiError {
        code: ErrorCode::NotFound,
        message: format!("operation {id:?} not found"),
        why: None,
        hints: vec!["list recent operations: dcache op list".into()],
    }
}

fn runs(id: OperationId, kind: OperationKind) -> ApiError {
    ApiError {
        code: ErrorCode::Conflict,
        message: format!("{kind} {id} is in progress, and only one operation can run at a time"),
        why: None,
        hints: vec![format!("watch it: dcache op watch {id}"), format!("cancel it: dcache op cancel {id}")],
    }
}

fn refused(refusal: &ChangeRefused) -> ApiError {
    let error = |code, hints: &[&str]| ApiError {
        code,
        message: refusal.to_string(),
        why: None,
        hints: hints.iter().map(|hint| (*hint).into()).collect(),
    };
    match refusal {
        ChangeRefused::OperationRuns { id, kind } => runs(*id, *kind),
        ChangeRefused::Stale { .. } => error(ErrorCode::Conflict, &["create a new plan: dcache rebalance --plan"]),
        ChangeRefused::NoSuchOperation(id) => no_such_operation(&id.to_string()),
        ChangeRefused::NoSuchNode(_) => error(ErrorCode::NotFound, &["list the nodes: dcache node list"]),
        ChangeRefused::OperationOver { .. } => error(ErrorCode::Conflict, &["list recent operations: dcache op list"]),
        ChangeRefused::LastReplicas { .. } => error(
            ErrorCode::Conflict,
            &[
                "restart the node with its data directory",
                "to accept the loss of these keys, pass --force=last-replica",
            ],
        ),
        _ => error(ErrorCode::Conflict, &[]),
    }
}

fn plan_error(error: &PlanError) -> ApiError {
    let (code, hint) = match error {
        PlanError::NoSuchNode { .. } => (ErrorCode::NotFound, Some("list the nodes: dcache node list")),
        PlanError::Stale { .. } => {
            (ErrorCode::Conflict, Some("create a new plan: dcache rebalance --plan --out plan.yaml"))
        }
        PlanError::Down(_) => (ErrorCode::Conflict, Some("start the node, or omit it from the command")),
        PlanError::NoNodeLeft(_) => (ErrorCode::Conflict, Some("add a node first: dcache cluster add NODE")),
        PlanError::Pinned { .. } | PlanError::Unsafe(_) => (ErrorCode::Conflict, None),
        PlanError::NotPlanned(_)
        | PlanError::NoSuchPartition(..)
        | PlanError::Nodes(_)
        | PlanError::Target(_)
        | PlanError::Invalid(_) => (ErrorCode::Invalid, None),
    };
    ApiError { code, message: error.to_string(), why: None, hints: hint.map(Into::into).into_iter().collect() }
}
