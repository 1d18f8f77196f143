//! Cluster-wide status: queries every node's stats concurrently, with a timeout, and combines them with the metadata.
//!
//! A node that does not respond is reported as unreachable, never with stale or zero stats.

use crate::cluster::Cluster;
use crate::cluster::operations::{secure, upgrade};
use crate::cluster::rpc::{Call, PartitionColumns, Response};
use dcache_cluster::health::doctor::{self, Evidence};
use dcache_cluster::health::{self, ClusterSnapshot, ReplicaHealth};
use dcache_cluster::metadata::Metadata;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::checks::{CHECKS, Checkup};
use dcache_protocol::control::{
    ApiError, ClusterStatus, ErrorCode, Location, NamespaceStats, NamespaceStatus, NodeIdentity, NodeReport,
    NodeStatus, OperationBrief, PartitionTable,
};
use dcache_protocol::operation::{MoveState, Operation};
use dcache_protocol::tls::{LinkStatus, TlsMode};
use dcache_protocol::usage::UsageBy;
use dcache_protocol::{FailureTimeout, Incarnation, NodeId, NodeRecord, NodeState, PartitionId, SlotRange};
use dcache_state::monitoring::usage::Question;
use futures_util::future::join5;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Number of hottest keys, and of largest keys, that `doctor` inspects.
const KEYS_INSPECTED: usize = 100;

impl Cluster {
    /// Returns this node's stats.
    pub fn report(&self) -> NodeReport {
        let store = &self.shared.store;

        let mut report = self.shared.core.report(process::resident_bytes(), self.shared.buffers.held());
        report.links = self.shared.links.stats();
        report.server_certificate = self.shared.tls.as_ref().map(|tls| (&tls.certificate()).into());
        report.disk = (store.is_in_use(&self.metadata()) || store.is_change_pending()).then(|| store.stats());
        report.connections_cut = self.shared.cut.all();
        report.host = self.shared.host.stats();
        report.source_heartbeats = self.source_heartbeats.report();
        report.insecure = self.shared.is_insecure;
        report.config_warnings = self.config_warnings(&self.metadata());
        report.log_stopped = self.log().and_then(|log| log.leadership().borrow().stopped.clone());
        report
    }

    pub fn node_identity(&self) -> NodeIdentity {
        let identity = self.identify();
        NodeIdentity {
            id: identity.node.id,
            name: identity.node.name,
            zone: identity.node.zone,
            weight: identity.node.weight,
            version: identity.node.version,
            addresses: identity.node.addresses,
            socket: self.socket.get().cloned(),
            memory_bytes: identity.node.memory_bytes,
            pid: std::process::id(),
            cluster_id: identity.cluster_id.map(|id| id.to_string()).unwrap_or_default(),
            cluster_name: identity.cluster_name,
            failure_timeout: self.shared.failure_timeout(),
            data_dir: self.identity.lock().dir.display().to_string(),
            items: self.shared.core.items(),
            tls: self.shared.tls.as_ref().map(|tls| tls.settings.listeners).unwrap_or_default(),
        }
    }

    /// Returns the status and health of the cluster and its nodes (`GET /v1/cluster`).
    pub async fn status(self: &Arc<Cluster>) -> ClusterStatus {
        let begun = Instant::now();
        let metadata = self.metadata();
        let lead = self.lead();

        let mut nodes = Vec::new();
        let calls = metadata.nodes.values().map(|node| async move { (node, self.report_of(node).await) });
        for (node, report) in join_all(calls).await {
            let is_leader = lead.leader == Some(node.id);
            nodes.push(node_status(&metadata, node, report, is_leader, lead.voters.contains(&node.id)));
        }
        nodes.sort_by(|a, b| a.name.cmp(&b.name));

        let unowned = slots_where(&metadata, |node| node.is_none());
        let replicas = ReplicaHealth::of(&metadata);
        let operation =
            metadata.operation().or(metadata.snapshot_operation()).map(|operation| brief(&metadata, operation));
        let (health, findings) = {
            let operation = operation.as_ref();
            let voters_gone = lead.voters.iter().filter(|voter| !metadata.nodes.contains_key(voter)).count();
            let snapshot = ClusterSnapshot {
                nodes: &nodes,
                quorum: lead.quorum,
                voters_gone,
                unowned: &unowned,
                replicas,
                awaited: &health::awaited_nodes(&metadata),
                operation,
                metadata_findings: &health::check_metadata(&metadata, &nodes, process::unix_ms()),
            };
            health::assess(snapshot)
        };

        let served: Vec<NodeId> = nodes.iter().filter(|node| node.serves()).map(|node| node.id).collect();
        let slots_unserved = slots_where(&metadata, |node| node.is_none_or(|node| !served.contains(&node.id)));
        let primary = |p: &PartitionId| metadata.table[p.index()].primary;
        let is_served = |p: &PartitionId| primary(p).is_some_and(|primary| served.contains(&primary.node));

        ClusterStatus {
            name: metadata.name.clone(),
            id: metadata.cluster_id.map(|id| id.to_string()).unwrap_or_default(),
            formed: metadata.is_formed(),
            epoch: metadata.epoch,
            level: metadata.level,
            failure_timeout: self.shared.failure_timeout(),
            leader: lead.leader.and_then(|id| metadata.nodes.get(&id)).map(|node| node.name.clone()),
            quorum: lead.quorum,
            health,
            findings,
            partitions: metadata.partitions,
            partitions_served: (0..metadata.partitions).map(PartitionId).filter(is_served).count() as u16,
            replicas: metadata.replica_count(),
            partitions_in_sync: metadata.partitions - replicas.behind(),
            partitions_moving: metadata.table.iter().filter(|partition| partition.moving.is_some()).count() as u16,
            operation,
            links: link_status(metadata.links(), &nodes),
            slots_unserved,
            sources: health::sources::statuses(&metadata, &nodes),
            nodes,
            reported_by: self.me.read().name.clone(),
            at_unix_ms: process::unix_ms(),
            collected_in_ms: begun.elapsed().as_millis() as u64,
        }
    }

    /// Returns how long to wait for a node's status. A node that is already down must not delay every request.
    fn status_timeout(&self, node: &NodeRecord) -> Duration {
        match node.state {
            NodeState::Up => self.shared.failure_timeout().status(),
            NodeState::Down => FailureTimeout::DEFAULT.status(),
        }
    }

    pub(crate) async fn report_of(self: &Arc<Cluster>, node: &NodeRecord) -> Result<NodeReport, String> {
        if node.id == self.shared.id {
            return Ok(self.with_engine(Cluster::report).await);
        }
        match self.call(node.id, &Call::Report, self.status_timeout(node)).await {
            // Check the id, because a different node may have this address by now.
            Ok(Response::Report(report)) if report.id == node.id => Ok(*report),
            Ok(_) => Err("a different node responded at its address".into()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns the primary and the stats of each partition (`GET /v1/partitions`).
    pub async fn partition_table(self: &Arc<Cluster>) -> PartitionTable {
        let metadata = self.metadata();
        let records: Vec<&NodeRecord> = metadata.nodes.values().collect();
        let calls = records.iter().map(|node| async move {
            if node.id == self.shared.id {
                return Some(self.with_engine(Cluster::own_partitions).await);
            }
            match self.call(node.id, &Call::Partitions, self.status_timeout(node)).await {
                Ok(Response::Partitions(columns)) => Some(columns),
                // The node's partitions are reported as not served.
                _ => None,
            }
        });
        let columns: Vec<Option<PartitionColumns>> = join_all(calls).await;

        let index: BTreeMap<NodeId, usize> = records.iter().enumerate().map(|(i, node)| (node.id, i)).collect();
        let mut table = PartitionTable {
            epoch: metadata.epoch,
            nodes: records.iter().map(|node| node.name.clone()).collect(),
            ..PartitionTable::default()
        };
        for (number, partition) in metadata.table.iter().enumerate() {
            let owner = partition.holder().and_then(|id| index.get(&id).copied());
            let stats = owner.and_then(|i| columns[i].as_ref());
            let is_up = partition.primary.is_some() && owner.is_some_and(|i| records[i].state == NodeState::Up);
            let is_same = |stats: &PartitionColumns| {
                owner.is_some_and(|i| !is_other_process(stats.incarnation, records[i].incarnation))
            };
            let at = |column: fn(&PartitionColumns) -> &Vec<u64>| {
                stats.and_then(|f| column(f).get(number)).copied().unwrap_or_default()
            };

            table.primary.push(owner.map(|i| i as u16));
            table.served.push(is_up && stats.is_some_and(is_same));
            table.ops.push(at(|c| &c.ops));
            table.items.push(at(|c| &c.items));
            table.memory_bytes.push(at(|c| &c.memory_bytes));
            table.uncopied_bytes.push(at(|c| &c.uncopied_bytes));
            table.ops_a_second.push(at(|c| &c.ops_a_second));
            table.moving.push(partition.moving.is_some());
        }

        table.pinned_prefixes =
            metadata.namespaces.values().filter_map(|spec| Some(spec.pinned_prefix()?.into())).collect();
        table.pin_rules = metadata.pin_rules.iter().cloned().collect();
        table
    }

    /// Runs the status checks and the more detailed diagnostics (`GET /v1/doctor`).
    pub async fn checkup(self: &Arc<Cluster>) -> Checkup {
        let question = Question { by: UsageBy::Keys, namespace: None, rows: KEYS_INSPECTED };
        let hot = self.usage(question);
        let largest = self.largest_keys(KEYS_INSPECTED, None);
        let calls = join5(self.status(), self.partition_table(), hot, largest, self.misses());
        let (status, partitions, hot, largest, misses) = calls.await;

        let metadata = &self.metadata();
        let evidence = Evidence {
            status: &status,
            metadata,
            partitions: &partitions,
            hot: &hot,
            largest: &largest,
            misses: &misses,
        };
        let missing = status.nodes.iter().filter(|node| node.report.is_none()).map(|node| node.name.clone());
        Checkup {
            cluster: status.name.clone(),
            findings: doctor::diagnose(evidence),
            checks: CHECKS.len() as u64,
            missing: missing.collect(),
        }
    }

    /// Returns every namespace, with its stats summed over the nodes that responded (`GET /v1/namespaces`).
    pub async fn namespaces(self: &Arc<Cluster>) -> Vec<NamespaceStatus> {
        let metadata = self.metadata();
        let calls = metadata.nodes.values().map(|node| async move { (node.name.clone(), self.report_of(node).await) });
        let reports = join_all(calls).await;
        let missing: Vec<String> = reports.iter().filter(|(_, r)| r.is_err()).map(|(name, _)| name.clone()).collect();

        let of = |name: &str| {
            let stats = reports.iter().flat_map(|(_, report)| report).flat_map(|report| &report.namespaces);
            let mut sum = NamespaceStats { name: name.into(), ..NamespaceStats::default() };
            for stats in stats.filter(|stats| stats.name == name) {
                sum.add(stats);
            }
            sum
        };

        let statuses = metadata.namespaces.values().map(|spec| {
            let mut stats = NamespaceStats { eviction: spec.eviction, ..of(&spec.name) };
            let nodes = metadata.nodes.len() as u64;
            let on_all = |bytes: Option<u64>| bytes.map(|bytes| bytes.saturating_mul(nodes));
            stats.memory_max_bytes = on_all(spec.memory_max_bytes);
            stats.memory_min_bytes = on_all(spec.memory_min_bytes);
            NamespaceStatus { spec: spec.clone(), stats, missing: missing.clone() }
        });
        statuses.collect()
    }

    /// Returns one namespace and its stats (`GET /v1/namespaces/{name}`).
    pub async fn namespace(self: &Arc<Cluster>, name: &str) -> Result<NamespaceStatus, ApiError> {
        let found = self.namespaces().await.into_iter().find(|namespace| namespace.spec.name == name);
        found.ok_or_else(|| ApiError {
            code: ErrorCode::NotFound,
            message: format!("no namespace named {name:?}"),
            why: None,
            hints: vec!["list the namespaces: dcache namespace list".into()],
        })
    }

    /// Returns the slot, partition, node and namespace of `key` in database `number` (`GET /v1/locate`).
    pub fn locate(&self, number: u16, key: &[u8]) -> Location {
        let metadata = self.metadata();
        let view = self.shared.core.view();
        let slot = view.slot_in(view.database(number), key);
        let namespace = view.namespace(view.namespace_of(number, key)).name.clone();

        let is_replicated =
            !metadata.namespaces.values().any(|spec| spec.name == namespace && spec.replicas == Some(0));
        let partition = metadata.of_slot(slot);
        let replicas =
            partition.in_sync.iter().filter(|member| is_replicated && Some(member.node) != partition.holder());
        Location {
            slot: slot.number(),
            partition: PartitionId::of(slot, metadata.partitions).0,
            node: metadata.holder_of(slot).map(|node| node.name.clone()),
            replicas: Some(
                replicas.filter_map(|member| Some(metadata.nodes.get(&member.node)?.name.clone())).collect(),
            ),
            namespace,
        }
    }
}

/// Returns `true` if a node reports a different incarnation than the committed one, meaning that it has restarted. A
/// reported incarnation of 0 means unknown.
fn is_other_process(reported: Incarnation, committed: Incarnation) -> bool {
    reported != Incarnation::default() && reported != committed
}

fn node_status(
    metadata: &Metadata,
    node: &NodeRecord,
    report: Result<NodeReport, String>,
    leader: bool,
    voter: bool,
) -> NodeStatus {
    let partitions: Vec<PartitionId> = metadata.partitions_of(node.id).collect();
    let is_in_sync = |partition: &PartitionId| {
        let config = &metadata.table[partition.index()];
        config.backfill.is_none() && config.in_sync.iter().any(|member| member.node == node.id)
    };
    let slot_ranges = SlotRange::join(partitions.iter().map(|partition| partition.slots(metadata.partitions)));
    NodeStatus {
        id: node.id,
        name: node.name.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
        version: node.version.clone(),
        addresses: node.addresses.clone(),
        state: node.state,
        reachable: report.is_ok(),
        restarted: report.as_ref().is_ok_and(|report| is_other_process(report.incarnation, node.incarnation)),
        share: node.share,
        maintenance_until_unix_ms: node.maintenance_until_unix_ms,
        leader,
        voter,
        partitions: partitions.len() as u16,
        backups: metadata.backups_of(node.id).count() as u16,
        backups_in_sync: metadata.backups_of(node.id).filter(is_in_sync).count() as u16,
        slots: slot_ranges.iter().map(SlotRange::len).sum::<usize>() as u16,
        slot_ranges,
        // `CONFIG SET maxmemory` can raise the limit that a standalone node has registered.
        memory_limit_bytes: report.as_ref().map_or(0, |report| report.memory_limit_bytes).max(node.memory_bytes),
        error: report.as_ref().err().cloned(),
        report: report.ok(),
    }
}

fn link_status(mode: TlsMode, nodes: &[NodeStatus]) -> LinkStatus {
    let stats = || nodes.iter().filter_map(|node| Some(&node.report.as_ref()?.links));
    LinkStatus { mode, plain: stats().map(|f| f.plain).sum(), encrypted: stats().map(|f| f.encrypted).sum() }
}

fn brief(metadata: &Metadata, operation: &Operation) -> OperationBrief {
    let name = |node: &NodeId| metadata.nodes.get(node).map_or_else(|| node.to_string(), |node| node.name.clone());
    let stages = secure::stages(metadata, operation);
    OperationBrief {
        id: operation.id,
        kind: operation.kind.reported(),
        nodes: operation.nodes.iter().map(name).collect(),
        state: operation.state,
        moves_done: stages.map_or(operation.count(MoveState::Done) as u64, |(done, _)| done),
        moves_total: stages.map_or(operation.moves.len() as u64, |(_, all)| all),
        held: operation.held.clone(),
        upgrade: upgrade::status_of(metadata, operation),
    }
}

fn slots_where(metadata: &Metadata, mut wanted: impl FnMut(Option<&NodeRecord>) -> bool) -> Vec<SlotRange> {
    let ranges = (0..metadata.partitions).map(|number| PartitionId(number).slots(metadata.partitions));
    SlotRange::join(ranges.filter(|range| wanted(metadata.holder_of(range.first))))
}
