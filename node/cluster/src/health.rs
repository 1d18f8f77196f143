//! Cluster health assessment.
//!
//! The assessment is a pure function with stable check IDs, so the CLI, the dashboard and scripts all report the same
//! findings. The purpose and severity of each check are defined in `dcache_protocol::checks`.

mod configuration;
pub mod doctor;
mod eviction;
mod layout;
pub mod namespaces;
pub mod sources;

use crate::metadata::Metadata;
use dcache_protocol::checks::finding;
use dcache_protocol::control::{Finding, Health, NodeStatus, OperationBrief, Severity};
use dcache_protocol::operation::{OperationKind, OperationState};
use dcache_protocol::text::{counted, counted_as};
use dcache_protocol::{Eviction, Share, SlotRange};
use std::collections::BTreeSet;

/// The state of the cluster as seen from one node.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSnapshot<'a> {
    /// The status of every node.
    pub nodes: &'a [NodeStatus],
    /// Whether the metadata log has a quorum.
    pub quorum: bool,
    /// Number of voters that are no longer cluster members.
    pub voters_gone: usize,
    /// Slots that have no owner in the partition table.
    pub unowned: &'a [SlotRange],
    /// The replication state of the partitions.
    pub replicas: ReplicaHealth,
    /// The result of [`awaited_nodes`].
    pub awaited: &'a [&'a str],
    /// The operation in progress, if any.
    pub operation: Option<&'a OperationBrief>,
    /// The findings of [`check_metadata`].
    pub metadata_findings: &'a [Finding],
}

/// A summary of the replication state of all partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaHealth {
    /// Number of partitions that should have replicas or have no primary.
    pub partitions: u16,
    /// Number of those partitions whose replicas are all in sync.
    pub in_sync: u16,
    /// Number of those partitions that have no primary.
    pub waiting: u16,
}

impl ReplicaHealth {
    /// Computes the summary from the partition table.
    pub fn of(metadata: &Metadata) -> ReplicaHealth {
        let mut replicas = ReplicaHealth::default();
        // The configured replica set size, limited by the number of nodes that may hold partitions.
        let holders = metadata.nodes.values().filter(|node| node.share == Share::Full).count();
        let kept = (usize::from(metadata.replica_count()) + 1).min(holders);

        for partition in &metadata.table {
            let wanted = if partition.moving.is_some() { kept } else { kept.max(partition.replicas.len()) };
            let is_served = partition.primary.is_some();
            if wanted < 2 && is_served {
                continue;
            }

            replicas.partitions += 1;
            replicas.in_sync +=
                u16::from(is_served && partition.in_sync.len() >= wanted && partition.backfill.is_none());
            replicas.waiting += u16::from(!is_served);
        }
        replicas
    }

    /// Returns the number of partitions that have too few in-sync nodes or no primary.
    pub fn behind(self) -> u16 {
        self.partitions - self.in_sync
    }

    /// Returns the replication findings. `all_up` is true if every node is serving, which changes the hint.
    fn findings(self, all_up: bool, awaited: &[&str]) -> impl Iterator<Item = Finding> {
        let finding = |check, message, hint: &str| finding(check, None, message, Some(hint.into()));
        let waiting = (self.waiting > 0).then(|| {
            let partitions = counted_as(self.waiting, "partition is", "partitions are");
            if let Some(first) = awaited.first() {
                let message = format!("{partitions} unavailable, waiting for {}", awaited.join(", "));
                let hint = format!(
                    "restart the nodes that are down, using their existing data directories; to give up the keys \
                     that only one of them has: dcache cluster forget {first}"
                );
                return finding("COPY-01", message, &hint);
            }

            let message = format!("{partitions} unavailable until an in-sync node returns");
            let hint = match all_up {
                true => {
                    "all nodes are running; see whether they are loading or cannot read their files: dcache node show"
                }
                false => "restart the nodes that are down, using their existing data directories",
            };
            finding("COPY-01", message, hint)
        });

        let behind = self.behind();
        let behind = (behind > self.waiting).then(|| {
            let message = format!("{behind} of {} partitions have too few in-sync replicas", self.partitions);
            let hint = match all_up {
                true => {
                    "another node failure could lose data until the replicas catch up; check progress: \
                         dcache stats replication"
                }
                false => "another node failure could lose data; restart the nodes that are down",
            };
            finding("COPY-02", message, hint)
        });

        waiting.into_iter().chain(behind)
    }
}

/// Returns the sorted names of the nodes that are down, and for which unavailable partitions wait.
pub fn awaited_nodes(metadata: &Metadata) -> Vec<&str> {
    let awaited = metadata.table.iter().flat_map(|config| metadata.awaited_by(config));
    let names: BTreeSet<&str> = awaited.map(|node| node.name.as_str()).collect();

    names.into_iter().collect()
}

/// Runs the checks that need the metadata: zones, namespace settings, scheduled snapshots and sources.
pub fn check_metadata(metadata: &Metadata, nodes: &[NodeStatus], unix_ms: u64) -> Vec<Finding> {
    let mut findings = layout::findings(metadata, nodes);
    findings.extend(namespaces::findings(metadata));
    findings.extend(eviction::evictable_data(metadata, nodes));
    findings.extend(crate::snapshot::schedule::check(metadata, nodes, unix_ms));
    findings.extend(sources::statuses(metadata, nodes).iter().filter_map(sources::check));
    findings
}

/// Returns the cluster's overall health and its findings, most severe first.
pub fn assess(snapshot: ClusterSnapshot<'_>) -> (Health, Vec<Finding>) {
    let mut findings = Vec::new();
    for node in snapshot.nodes.iter().filter(|node| !node.serves()) {
        findings.push(lost(node));
    }

    // Unreadable files are a cause of unavailable partitions, so they come first.
    findings.extend(snapshot.nodes.iter().filter_map(unreadable_files));
    findings.extend(snapshot.nodes.iter().filter_map(failing_log));
    if !snapshot.unowned.is_empty() {
        findings.push(finding("SLOT-01", None, format!("slots {} have no owner", list(snapshot.unowned)), None));
    }
    findings.extend(snapshot.replicas.findings(snapshot.nodes.iter().all(NodeStatus::serves), snapshot.awaited));
    findings.extend(metadata(snapshot));

    // A running snapshot is not reported, because it changes nothing and may be scheduled every few hours.
    let is_quiet = |of: &&OperationBrief| {
        of.kind == OperationKind::Snapshot && of.held.is_none() && of.state != OperationState::Paused
    };
    findings.extend(snapshot.operation.filter(|operation| !is_quiet(operation)).map(unfinished));

    let versions: BTreeSet<&str> = snapshot.nodes.iter().map(|node| node.version.as_str()).collect();
    if versions.len() > 1 {
        let versions = versions.into_iter().collect::<Vec<_>>().join(", ");
        findings.push(finding("VERS-01", None, format!("nodes run different versions: {versions}"), None));
    }

    findings.extend(snapshot.nodes.iter().filter_map(stopped));
    findings.extend(configuration::findings(snapshot.nodes));
    findings.extend(snapshot.nodes.iter().filter_map(off));
    findings.extend(snapshot.nodes.iter().filter_map(refusing));
    findings.extend(snapshot.nodes.iter().filter_map(replicas_out_of_memory));
    findings.extend(snapshot.nodes.iter().filter_map(mostly_protected));
    findings.extend_from_slice(snapshot.metadata_findings);

    findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    let health = match findings.first().map(|finding| finding.level) {
        Some(Severity::Critical) => Health::Critical,
        Some(Severity::Warning) => Health::Degraded,
        _ => Health::Healthy,
    };
    (health, findings)
}

fn unfinished(operation: &OperationBrief) -> Finding {
    let OperationBrief { id, kind, nodes, state, held, upgrade, .. } = operation;
    let of = if nodes.is_empty() { String::new() } else { format!(" of {}", nodes.join(", ")) };
    let (check, what) = match (held, state) {
        (Some(why), _) => ("OPER-02", format!("is waiting: {why}")),
        (None, OperationState::Paused) => ("OPER-02", "is paused".into()),
        (None, _) => ("OPER-01", "is in progress".into()),
    };
    let made = if upgrade.is_some() { "done" } else { "complete" };
    let hint = match state {
        OperationState::Paused => format!("resume it: dcache op resume {id}"),
        _ => format!("watch it: dcache op watch {id}"),
    };

    finding(check, None, format!("{kind} {id}{of} {what}; {} are {made}", operation.how_far()), Some(hint))
}

fn stopped(node: &NodeStatus) -> Option<Finding> {
    let why = node.report.as_ref()?.log_stopped.as_ref()?;
    let hint = "the node is still serving, and will vote again once its data directory is writable".into();
    Some(finding("META-03", Some(&node.name), format!("the metadata log of {} stopped: {why}", node.name), Some(hint)))
}

fn unreadable_files(node: &NodeStatus) -> Option<Finding> {
    let name = &node.name;
    let why = node.report.as_ref()?.disk.as_ref()?.locked.as_ref()?;
    let hint = format!(
        "fix the cause, and restart the node if it stays unready; to give the files up: dcache node discard-files {name}"
    );
    Some(finding("DISK-03", Some(name), format!("{name} cannot read its persisted files: {why}"), Some(hint)))
}

fn failing_log(node: &NodeStatus) -> Option<Finding> {
    let name = &node.name;
    let why = node.report.as_ref()?.disk.as_ref().filter(|disk| disk.locked.is_none())?.log_failure.as_ref()?;
    let hint = format!("free space or repair the disk; in a cluster, meanwhile run: dcache cluster failover {name}");

    Some(finding("DISK-04", Some(name), format!("{name} refuses logged writes: {why}"), Some(hint)))
}

fn lost(node: &NodeStatus) -> Finding {
    let what = node.absence();
    let (check, slots) = match node.slots {
        0 => ("NODE-02", String::new()),
        count => (
            "NODE-01",
            format!(
                "; {count} slots ({}) {} unavailable",
                list(&node.slot_ranges),
                if count == 1 { "is" } else { "are" }
            ),
        ),
    };

    let hint = (!node.restarted).then(|| {
        let name = &node.name;
        let address = &node.addresses.cluster;
        format!("restart it with its existing data directory (it was at {address}), or: dcache cluster forget {name}")
    });
    finding(check, Some(&node.name), format!("{} {what}{slots}", node.name), hint)
}

fn metadata(snapshot: ClusterSnapshot<'_>) -> Option<Finding> {
    let voters: Vec<&NodeStatus> = snapshot.nodes.iter().filter(|node| node.voter).collect();
    let has_log = |node: &NodeStatus| node.report.as_ref().is_none_or(|report| report.log_stopped.is_none());
    let up = voters.iter().filter(|node| node.reachable && has_log(node)).count();
    let all = voters.len() + snapshot.voters_gone;

    if !snapshot.quorum {
        let message = format!("no quorum ({up} of {all} voters are reachable): metadata cannot change");
        let hint =
            "restart enough voters to form a quorum; if a majority is permanently lost: dcache cluster recover".into();
        return Some(finding("META-01", None, message, Some(hint)));
    }

    if snapshot.voters_gone > 0 {
        let gone = snapshot.voters_gone;
        let message = format!("{gone} of {all} voters have left the cluster and have not been replaced yet");
        let hint = "wait a few seconds for their replacement before stopping another node".into();
        return Some(finding("META-04", None, message, Some(hint)));
    }

    let majority = voters.len() / 2 + 1;
    (voters.len() > 1 && up < voters.len() && up <= majority).then(|| {
        let message = format!("{up} of {} voters are up; one more failure would lose the quorum", voters.len());
        finding("META-02", None, message, None)
    })
}

/// Offset of a node's clock from the cluster's time at which a finding is raised. Synchronised clocks differ by only a
/// few milliseconds.
const CLOCK_OFF_MS: u64 = 1000;

fn off(node: &NodeStatus) -> Option<Finding> {
    let ahead_ms = node.report.as_ref()?.clock_ahead_ms;
    let off = dcache_protocol::size::format_duration_ms(ahead_ms.unsigned_abs());
    let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
    (ahead_ms.unsigned_abs() >= CLOCK_OFF_MS).then(|| {
        let message = format!("the clock of {} is {off} {side} the cluster's time", node.name);
        let hint = "TTLs are not affected; synchronise the clock with chrony or systemd-timesyncd";
        finding("CLOCK-01", Some(&node.name), message, Some(hint.into()))
    })
}

/// Reports a node that has rejected writes and is still full. Writes stop at 15/16 of a limit, so 90% counts as full.
fn refusing(node: &NodeStatus) -> Option<Finding> {
    let report = node.report.as_ref()?;
    let full: Vec<&str> = report
        .namespaces
        .iter()
        .filter(|n| n.refused > 0)
        .filter(|n| {
            let is_at = |used: u64, limit: u64| used.saturating_mul(10) >= limit.saturating_mul(9);
            let limit = n.memory_max_bytes.unwrap_or(u64::MAX).min(report.memory_limit_bytes);
            // Other namespaces may have used up the memory that a non-evicting namespace needs.
            let is_out_of_memory = (n.eviction == Eviction::None || n.protected_bytes > 0)
                && is_at(report.memory_used_bytes, report.memory_limit_bytes);
            is_at(n.memory_used_bytes, limit) || is_out_of_memory
        })
        .map(|n| n.name.as_str())
        .collect();

    (!full.is_empty()).then(|| {
        let message = format!("{} is full and is rejecting writes in namespace {}", node.name, full.join(", "));
        let hint =
            "raise the memory limit, or allow the eviction of any key: dcache namespace set NAME --eviction lru --evict all".into();
        finding("MEM-01", Some(&node.name), message, Some(hint))
    })
}

fn replicas_out_of_memory(node: &NodeStatus) -> Option<Finding> {
    let count = node.report.as_ref()?.replication.out_of_memory;
    if count == 0 {
        return None;
    }

    let message = format!("{} has no memory for {count} of its replicas, which are out of sync", node.name);
    let hint = "stop no other node; delete keys, add a node, or restart this one with more --memory";
    Some(finding("COPY-04", Some(&node.name), message, Some(hint.into())))
}

/// Reports a namespace whose protected keys leave little memory that can be evicted.
fn mostly_protected(node: &NodeStatus) -> Option<Finding> {
    let report = node.report.as_ref()?;
    report.namespaces.iter().find_map(|namespace| {
        let limit = namespace.memory_max_bytes.unwrap_or(u64::MAX).min(report.memory_limit_bytes);
        let percent =
            namespace.protected_bytes.saturating_mul(100).checked_div(limit).filter(|percent| *percent >= 75)?;
        let message =
            format!("keys that must not be evicted take {percent} % of namespace {} on {}", namespace.name, node.name);
        Some(finding("MEM-05", Some(&node.name), message, Some("give keys a TTL, or raise the memory limit".into())))
    })
}

/// Formats up to eight slot ranges, followed by a count of the rest.
fn list(ranges: &[SlotRange]) -> String {
    let mut text: Vec<String> = ranges.iter().take(8).map(ToString::to_string).collect();
    if ranges.len() > 8 {
        text.push(format!("and {}", counted(ranges.len() - 8, "more range")));
    }
    text.join(", ")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use dcache_protocol::Share;
    use dcache_protocol::control::{NamespaceStats, NodeReport};
    use dcache_protocol::{Addresses, NodeId, NodeState, Slot};

    pub(crate) fn node(name: &str, state: NodeState, reachable: bool, slots: u16) -> NodeStatus {
        let slot = |n| Slot::new(n).expect("below 16384");
        NodeStatus {
            id: NodeId(1),
            name: name.into(),
            zone: String::new(),
            weight: 100,
            version: "0.1.0".into(),
            addresses: Addresses::default(),
            state,
            reachable,
            restarted: false,
            share: Share::Full,
            maintenance_until_unix_ms: 0,
            leader: false,
            voter: true,
            partitions: 1,
            backups: 0,
            backups_in_sync: 0,
            slots,
            slot_ranges: if slots == 0 { vec![] } else { vec![SlotRange { first: slot(0), last: slot(slots - 1) }] },
            memory_limit_bytes: 0,
            report: None,
            error: None,
        }
    }

    fn snapshot() -> ClusterSnapshot<'static> {
        ClusterSnapshot {
            nodes: &[],
            quorum: true,
            voters_gone: 0,
            unowned: &[],
            replicas: ReplicaHealth::default(),
            awaited: &[],
            operation: None,
            metadata_findings: &[],
        }
    }

    fn checks(nodes: &[NodeStatus], quorum: bool) -> (Health, Vec<String>) {
        let (health, findings) = assess(ClusterSnapshot { nodes, quorum, ..snapshot() });
        (health, findings.into_iter().map(|f| f.check).collect())
    }

    #[test]
    fn lost_node_is_reported_with_its_slots() {
        let nodes = [
            node("n1", NodeState::Up, true, 100),
            node("n2", NodeState::Down, false, 100),
            node("n3", NodeState::Up, true, 0),
        ];
        let (health, findings) = assess(ClusterSnapshot { nodes: &nodes, ..snapshot() });
        assert_eq!(health, Health::Critical);
        assert_eq!(findings[0].check, "NODE-01");
        assert_eq!(findings[0].node.as_deref(), Some("n2"));
        assert!(findings[0].message.contains("0-99"), "{}", findings[0].message);
        assert_eq!(findings[1].check, "META-02");
    }

    #[test]
    fn node_with_stopped_log_is_not_a_voter() {
        let mut nodes = ["n1", "n2", "n3"].map(|name| node(name, NodeState::Up, true, 100));
        let report = NodeReport { log_stopped: Some("No space left on device".into()), ..NodeReport::default() };
        nodes[1].report = Some(report);
        let (health, findings) = assess(ClusterSnapshot { nodes: &nodes, ..snapshot() });
        let checks: Vec<&str> = findings.iter().map(|finding| finding.check.as_str()).collect();
        assert_eq!((health, checks), (Health::Degraded, vec!["META-02", "META-03"]));
        assert!(findings[1].message.contains("n2 stopped: No space left"), "{}", findings[1].message);
    }

    #[test]
    fn rejected_writes_are_reported_while_node_is_full() {
        let found = |of_node: u64, of_namespace: u64, memory_max_bytes, refused| {
            let namespace = NamespaceStats {
                name: "a".into(),
                eviction: Eviction::None,
                memory_used_bytes: of_namespace,
                memory_max_bytes,
                refused,
                ..NamespaceStats::default()
            };
            let report = NodeReport {
                memory_used_bytes: of_node,
                memory_limit_bytes: 1600,
                namespaces: vec![namespace],
                ..NodeReport::default()
            };
            let node = NodeStatus { report: Some(report), ..node("n1", NodeState::Up, true, 100) };
            refusing(&node).is_some()
        };
        assert!(found(150, 150, Some(160), 1), "writes may use 15/16 of the namespace's limit");
        assert!(found(1500, 100, None, 1), "other namespaces use the memory");
        assert!(!found(150, 150, Some(160), 0) && !found(150, 100, Some(160), 1) && !found(1000, 1000, None, 1));
    }

    #[test]
    fn clock_offset_is_reported() {
        let found = |clock_ahead_ms| {
            let mut nodes = ["n1", "n2", "n3"].map(|name| node(name, NodeState::Up, true, 100));
            nodes[1].report = Some(NodeReport { clock_ahead_ms, ..NodeReport::default() });
            assess(ClusterSnapshot { nodes: &nodes, ..snapshot() })
                .1
                .into_iter()
                .map(|finding| finding.message)
                .collect::<Vec<_>>()
        };
        assert_eq!(found(900), [""; 0]);
        assert_eq!(found(3_600_000), ["the clock of n2 is 1h ahead of the cluster's time"]);
        assert_eq!(found(-90_000), ["the clock of n2 is 1m30s behind the cluster's time"]);
    }

    #[test]
    fn missing_replicas_degrade_and_unavailable_partitions_are_critical() {
        let up = [node("n1", NodeState::Up, true, 100)];
        let found = |replicas| {
            let (health, findings) = assess(ClusterSnapshot { nodes: &up, replicas, ..snapshot() });
            (health, findings.into_iter().map(|finding| finding.check).collect::<Vec<_>>())
        };
        assert_eq!(found(ReplicaHealth { partitions: 9, in_sync: 9, waiting: 0 }), (Health::Healthy, vec![]));
        assert_eq!(
            found(ReplicaHealth { partitions: 9, in_sync: 7, waiting: 0 }),
            (Health::Degraded, vec!["COPY-02".into()])
        );
        assert_eq!(
            found(ReplicaHealth { partitions: 9, in_sync: 7, waiting: 2 }),
            (Health::Critical, vec!["COPY-01".into()])
        );
    }

    #[test]
    fn restarted_node_is_unavailable_until_registered() {
        let mut nodes = ["n1", "n2", "n3"].map(|name| node(name, NodeState::Up, true, 100));
        nodes[1].restarted = true;
        let (health, findings) = assess(ClusterSnapshot { nodes: &nodes, ..snapshot() });
        let checks: Vec<&str> = findings.iter().map(|finding| finding.check.as_str()).collect();
        assert_eq!((health, checks), (Health::Critical, vec!["NODE-01"]), "the node still votes");
        assert!(findings[0].message.starts_with("n2 restarted"), "{}", findings[0].message);
    }

    #[test]
    fn removed_voter_is_reported_until_replaced() {
        let nodes = ["n1", "n2"].map(|name| node(name, NodeState::Up, true, 100));
        let (health, findings) = assess(ClusterSnapshot { nodes: &nodes, voters_gone: 1, ..snapshot() });
        assert_eq!((health, findings[0].check.as_str()), (Health::Degraded, "META-04"));
        assert!(findings[0].message.starts_with("1 of 3 voters"), "{}", findings[0].message);
    }

    #[test]
    fn health_follows_the_most_severe_finding() {
        let up = node("n1", NodeState::Up, true, 100);
        assert_eq!(checks(std::slice::from_ref(&up), true), (Health::Healthy, vec![]));
        assert_eq!(checks(std::slice::from_ref(&up), false).0, Health::Critical);
        let idle = node("n4", NodeState::Up, false, 0);
        let voters = [up.clone(), up.clone(), up, NodeStatus { voter: false, ..idle }];
        assert_eq!(checks(&voters, true), (Health::Degraded, vec!["NODE-02".to_string()]));
    }
}
