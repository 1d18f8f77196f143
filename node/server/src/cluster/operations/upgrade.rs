//! Rolling upgrades and rolling restarts.
//!
//! Nodes restart one at a time. The current node switches its partitions over, and the operation waits for its new
//! process to start and for its replicas to be in sync before it moves on. The metadata leader drives the operation and
//! goes last, so leadership changes only once. The operation ends when the partitions have failed back, so that a plan
//! made afterwards does not go stale.
//!
//! In a restart, the node re-executes the binary at its own path. In an upgrade, the operation waits for an operator or
//! orchestrator to restart the node, because dcache does not distribute binaries.

use crate::cluster::Cluster;
use crate::cluster::rpc::Call;
use dcache_cluster::metadata::{Command, Metadata, OperationStep};
use dcache_node_control::failback::is_failback_pending;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::operation::{
    Balance, Operation, OperationKind, OperationState, Plan, PlanRequest, Upgrade, UpgradePhase, UpgradeStatus,
};
use dcache_protocol::text::counted_as;
use dcache_protocol::{NodeId, NodeRecord, NodeState};
use std::sync::Arc;

/// Time after which a rolling restart fails if the current node has not returned, in milliseconds.
const RETURN_TIMEOUT_MS: u64 = 10 * 60_000;

/// Maximum time to wait for failback after the last node, in milliseconds.
const FAILBACK_TIMEOUT_MS: u64 = 60_000;

/// Derives a plan id from `text` (FNV-1a, folded to 32 bits), so that equal plans have equal ids.
pub(crate) fn plan_id(text: &str) -> String {
    let add = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, add);
    format!("{:08x}", (hash >> 32) as u32 ^ hash as u32)
}

fn is_restart(upgrade: &Upgrade) -> bool {
    upgrade.to.is_empty()
}

/// Returns `true` if `node` has restarted or, for an upgrade, runs the target version.
fn is_new(upgrade: &Upgrade, node: &NodeRecord) -> bool {
    match is_restart(upgrade) {
        true => upgrade.before.get(&node.id) != Some(&node.incarnation),
        false => node.version == upgrade.to,
    }
}

fn phase(metadata: &Metadata, upgrade: &Upgrade, node: &NodeRecord) -> UpgradePhase {
    let of_node = || metadata.table.iter().filter(|partition| partition.replicas.contains(&node.id));
    let is_in_sync = |partition: &dcache_cluster::failover::Configuration| {
        partition.primary.is_some() && partition.in_sync.iter().any(|member| member.node == node.id)
    };
    if is_new(upgrade, node) && node.state == NodeState::Up {
        return if of_node().all(is_in_sync) { UpgradePhase::Done } else { UpgradePhase::ComesInSync };
    }

    let serves = |partition: &dcache_cluster::failover::Configuration| {
        partition.primary.is_some_and(|primary| primary.node == node.id) && partition.in_sync.len() > 1
    };
    let hands_over = !is_restart(upgrade) && node.state == NodeState::Up && of_node().any(serves);
    if hands_over { UpgradePhase::HandsOver } else { UpgradePhase::Restarts }
}

impl Cluster {
    /// Returns an error unless all of the nodes in `names` respond. A node restarts itself, so nothing would start one
    /// whose process has exited.
    pub(crate) async fn require_running(
        self: &Arc<Cluster>,
        metadata: &Metadata,
        names: &[String],
    ) -> Result<(), ApiError> {
        let named = metadata.nodes.values().filter(|node| names.contains(&node.name));
        let calls = named.map(|node| async move { self.report_of(node).await.err().map(|why| (&node.name, why)) });
        let Some((name, why)) = join_all(calls).await.into_iter().flatten().next() else { return Ok(()) };
        Err(ApiError {
            code: ErrorCode::Conflict,
            message: format!("cannot restart {name}, because it is not responding"),
            why: Some(why),
            hints: vec![
                "start its process on its machine: systemctl start dcache, or dcache node start".into(),
                "for a local cluster: dcache cluster start".into(),
            ],
        })
    }

    /// Plans a rolling upgrade or restart: the order of the nodes, and warnings for the operator.
    pub(crate) fn plan_upgrade(&self, metadata: &Metadata, request: &PlanRequest) -> Result<Plan, ApiError> {
        let failed =
            |code, message: String, hint: &str| ApiError { code, message, why: None, hints: vec![hint.into()] };
        let is_restart = request.kind == OperationKind::Restart;
        let to = if is_restart { Some(String::new()) } else { request.to.clone().filter(|to| !to.is_empty()) };
        let Some(to) = to else {
            let message = "an upgrade requires a target version".into();
            return Err(failed(
                ErrorCode::Invalid,
                message,
                "specify the version: dcache cluster upgrade start --to VERSION",
            ));
        };

        let leader = self.lead().leader;
        let is_named = |node: &&NodeRecord| request.nodes.is_empty() || request.nodes.contains(&node.name);
        if let Some(name) = request.nodes.iter().find(|name| !metadata.nodes.values().any(|node| node.name == **name)) {
            return Err(failed(
                ErrorCode::NotFound,
                format!("no node named {name:?}"),
                "list the nodes: dcache node list",
            ));
        }
        let is_wanted = |node: &&NodeRecord| if is_restart { is_named(node) } else { node.version != to };
        let mut nodes: Vec<&NodeRecord> = metadata.nodes.values().filter(is_wanted).collect();
        nodes.sort_by_key(|node| (leader == Some(node.id), &node.name));

        let mut warnings: Vec<String> = Vec::new();
        for node in nodes.iter().filter(|node| node.state == NodeState::Down) {
            warnings.push(format!("{} is down; the operation will wait for it when its turn comes", node.name));
        }
        let alone = metadata.table.iter().filter(|partition| partition.in_sync.len() < 2).count();
        if alone > 0 {
            warnings.push(format!(
                "{} no in-sync replica: they will be unavailable while their node \
                     restarts, and will come back empty",
                counted_as(alone, "partition has", "partitions have")
            ));
        }
        for namespace in metadata.namespaces.values().filter(|namespace| namespace.replicas == Some(0)) {
            warnings.push(format!(
                "namespace {} has no replicas: each node loses its keys in that namespace when it restarts",
                namespace.name
            ));
        }

        let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        Ok(Plan {
            id: plan_id(&format!("{to} {names:?} {}", metadata.topology.0)),
            cluster: metadata.name.clone(),
            epoch: metadata.topology,
            kind: request.kind,
            nodes: names,
            by: Balance::Count,
            imbalance_before: 0.0,
            imbalance_after: 0.0,
            bytes: 0,
            to: Some(to).filter(|to| !to.is_empty()),
            moves: Vec::new(),
            shares: Vec::new(),
            warnings,
        })
    }
}

/// Advances the running upgrade or restart, if there is one. Called on the leader.
pub(crate) async fn step(cluster: &Arc<Cluster>, metadata: &Metadata) {
    let Some(operation) = metadata.operation().filter(|operation| operation.state == OperationState::Running) else {
        return;
    };
    let Some(upgrade) = &operation.upgrade else { return };

    let step = match upgrade.current.and_then(|node| metadata.nodes.get(&node)) {
        None => match next(cluster.shared.id, metadata, operation, upgrade) {
            Some(next) if awaits_replicas(metadata, next) => {
                OperationStep::Held(Some("the next node has partitions whose replicas are not in sync".into()))
            }
            Some(next) => OperationStep::BeginNodeUpgrade(next),
            None if idle_ms(operation) < FAILBACK_TIMEOUT_MS && is_failback_pending(metadata, &upgrade.done) => return,
            None => OperationStep::End { state: OperationState::Done, why: None },
        },
        Some(node) => match phase(metadata, upgrade, node) {
            UpgradePhase::Done => OperationStep::EndNodeUpgrade(node.id),
            UpgradePhase::HandsOver => {
                let held = Some(format!("{} is switching its partitions over", node.name));
                if let Err(error) = cluster.failover(&node.name).await {
                    tracing::debug!("switchover of the current node failed: {}", error.message);
                }
                OperationStep::Held(held)
            }
            UpgradePhase::Restarts if is_restart(upgrade) && is_stuck(operation, node) => {
                let why = format!("{} is down and did not restart; start its process on its machine", node.name);
                OperationStep::End { state: OperationState::Failed, why: Some(why) }
            }
            UpgradePhase::Restarts if is_restart(upgrade) => {
                if node.id == cluster.shared.id {
                    cluster.start_again(node.incarnation);
                } else if node.state == NodeState::Up
                    && let Err(error) = cluster
                        .call(
                            node.id,
                            &Call::Restart { process: node.incarnation },
                            cluster.shared.failure_timeout().quick_request(),
                        )
                        .await
                {
                    tracing::debug!("cannot send the restart request to the current node: {error}");
                }
                OperationStep::Held(Some(format!("{} is restarting", node.name)))
            }
            UpgradePhase::Restarts => {
                OperationStep::Held(Some(format!("{} must be restarted with version {}", node.name, upgrade.to)))
            }
            UpgradePhase::ComesInSync => {
                OperationStep::Held(Some(format!("the replicas on {} are syncing", node.name)))
            }
        },
    };

    if matches!(&step, OperationStep::Held(held) if *held == operation.held) {
        return;
    }
    // A failed proposal is retried on the next iteration.
    let _ = cluster.propose(Command::StepOperation { operation: operation.id, step }).await;
}

/// Returns whether `node` holds the only complete copy of a partition whose replica is on a running node.
fn awaits_replicas(metadata: &Metadata, node: NodeId) -> bool {
    let is_up = |node: NodeId| metadata.nodes.get(&node).is_some_and(|node| node.state == NodeState::Up);

    metadata.table.iter().any(|partition| {
        let is_primary = partition.primary.is_some_and(|primary| primary.node == node);
        is_primary && partition.in_sync.len() == 1 && partition.backups().any(is_up)
    })
}

/// Returns whether `node`, whose turn it is, will not restart without an operator: either it went down before it was
/// asked to restart, or it has not returned in time.
fn is_stuck(operation: &Operation, node: &NodeRecord) -> bool {
    let was_asked = operation.held.is_some() || node.is_stopping;
    node.state == NodeState::Down && (!was_asked || idle_ms(operation) >= RETURN_TIMEOUT_MS)
}

/// Returns the time since the operation last made progress, in milliseconds.
fn idle_ms(operation: &Operation) -> u64 {
    let since = operation.notes.last().map_or(operation.started_unix_ms, |note| note.at_unix_ms);
    process::unix_ms().saturating_sub(since)
}

/// Returns the next node to restart: planned nodes in order, then nodes that have since joined with a different
/// version, and the leader last. A node that has reverted to a different version is selected again.
fn next(leader: NodeId, metadata: &Metadata, operation: &Operation, upgrade: &Upgrade) -> Option<NodeId> {
    let is_done = |node: &NodeRecord| is_new(upgrade, node) && upgrade.done.contains(&node.id);
    let runs_another = |node: &&NodeRecord| !is_new(upgrade, node) && !operation.nodes.contains(&node.id);
    let planned = operation.nodes.iter().filter_map(|node| metadata.nodes.get(node));
    let waiting = planned.filter(|node| !is_done(node)).chain(metadata.nodes.values().filter(runs_another));
    // `min_by_key` returns the first of equal elements, which preserves the order.
    waiting.min_by_key(|node| node.id == leader).map(|node| node.id)
}

/// Returns the progress of an upgrade or restart for display, or `None` for any other operation.
pub(crate) fn status_of(metadata: &Metadata, operation: &Operation) -> Option<UpgradeStatus> {
    let upgrade = operation.upgrade.as_ref()?;
    let name = |node: &NodeId| metadata.nodes.get(node).map_or_else(|| node.to_string(), |node| node.name.clone());
    let current = upgrade.current.filter(|_| !operation.state.is_over()).and_then(|node| metadata.nodes.get(&node));
    let phase = current.map(|node| phase(metadata, upgrade, node));

    // A node that has reverted to a different version no longer counts as done, unless the operation has already ended.
    let runs_it =
        |id: &NodeId| operation.state.is_over() || metadata.nodes.get(id).is_some_and(|node| is_new(upgrade, node));
    Some(UpgradeStatus {
        to: upgrade.to.clone(),
        current: current.map(|node| node.name.clone()),
        phase,
        done: upgrade.done.iter().filter(|node| runs_it(node)).map(name).collect(),
    })
}
