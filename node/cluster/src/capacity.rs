//! Checks, before an operation starts, that the keys which must not be evicted will fit on every node.
//!
//! Nodes report their memory per namespace and per partition, but not per combination of the two. A partition is
//! therefore assumed to have the same mix of namespaces as its primary's node. If that estimate is too low, the target
//! declines the data, and the move fails without loss.

use crate::metadata::Metadata;
use crate::plan::Load;
use dcache_protocol::control::NodeReport;
use dcache_protocol::operation::Move;
use dcache_protocol::size::format_size;
use dcache_protocol::{NamespaceSpec, NodeId};
use std::collections::BTreeMap;

/// Returns the unevictable bytes above which a node with `memory_bytes` has its primaries reject writes.
pub fn write_limit(memory_bytes: u64) -> u64 {
    memory_bytes - memory_bytes / 32
}

/// Returns the unevictable bytes above which a node with `memory_bytes` declines full syncs.
pub fn sync_limit(memory_bytes: u64) -> u64 {
    memory_bytes + memory_bytes / 32
}

/// Returns the unevictable bytes above which a node with `memory_bytes` declines log entries.
pub fn log_limit(memory_bytes: u64) -> u64 {
    memory_bytes + memory_bytes / 16
}

/// The error for a node that cannot hold its protected keys.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{node} would need {} for keys that must not be evicted, but {} is {}",
    format_size(*required_bytes),
    namespace.as_ref().map_or("its memory limit".into(), |name| format!("the memory-max of namespace {name}")),
    format_size(*limit_bytes)
)]
pub struct Shortage {
    /// The node's name.
    pub node: String,
    /// The namespace whose maximum would be exceeded, or `None` for the node's limit.
    pub namespace: Option<String>,
    /// The estimated memory of the keys.
    pub required_bytes: u64,
    /// The limit that they would exceed.
    pub limit_bytes: u64,
}

/// Checks that `moves` take no node above a limit. A node that is above one already must only not grow.
pub fn check_moves(metadata: &Metadata, load: &Load, reports: &[NodeReport], moves: &[Move]) -> Result<(), Shortage> {
    let mut node_growth: BTreeMap<NodeId, f64> = BTreeMap::new();

    for spec in metadata.namespaces.values().filter(|spec| spec.protects_keys()) {
        let growth = growth_by_node(metadata, load, reports, moves, spec);
        for report in reports {
            let Some(growth) = growth.get(&report.id) else { continue };
            *node_growth.entry(report.id).or_default() += growth.entries + growth.tables;

            if let Some(max) = spec.memory_max_bytes {
                check_growth(report, Some(spec), Size::of(report, spec).entries, growth.entries, max)?;
            }
        }
    }

    for report in reports {
        let growth = node_growth.get(&report.id).copied().unwrap_or_default();
        check_growth(report, None, required_bytes(metadata, report), growth, report.memory_limit_bytes)?;
    }
    Ok(())
}

/// Checks that a node can get all its protected keys back from the other nodes after a restart.
pub fn check_restart(metadata: &Metadata, report: &NodeReport) -> Result<(), Shortage> {
    let required_bytes = required_bytes(metadata, report) as u64;
    let limit_bytes = report.memory_limit_bytes;

    // Keys take slightly more or less memory when they arrive in another order.
    if required_bytes > limit_bytes.midpoint(sync_limit(limit_bytes)) {
        return Err(Shortage { node: report.name.clone(), namespace: None, required_bytes, limit_bytes });
    }
    Ok(())
}

/// The memory of some protected keys, or a change of it, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    entries: f64,
    tables: f64,
}

impl Size {
    fn of(report: &NodeReport, spec: &NamespaceSpec) -> Size {
        let Some(stats) = report.namespaces.iter().find(|stats| stats.name == spec.name) else {
            return Size::default();
        };
        Size { entries: stats.required_bytes(spec) as f64, tables: stats.required_table_bytes(spec) as f64 }
    }

    fn add(&mut self, other: Size, factor: f64) {
        self.entries += other.entries * factor;
        self.tables += other.tables * factor;
    }
}

fn required_bytes(metadata: &Metadata, report: &NodeReport) -> f64 {
    let sizes = metadata.namespaces.values().map(|spec| Size::of(report, spec));
    sizes.map(|size| size.entries + size.tables).sum()
}

/// Returns the change in each node's share of one namespace.
fn growth_by_node(
    metadata: &Metadata,
    load: &Load,
    reports: &[NodeReport],
    moves: &[Move],
    spec: &NamespaceSpec,
) -> BTreeMap<NodeId, Size> {
    let holders = if spec.replicas == Some(0) { 1 } else { usize::MAX };
    let sizes: BTreeMap<NodeId, Size> = reports.iter().map(|report| (report.id, Size::of(report, spec))).collect();

    let mut held_bytes: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (number, partition) in metadata.table.iter().enumerate() {
        for node in partition.holder().into_iter().chain(partition.backups()).take(holders) {
            if partition.in_sync.iter().any(|member| member.node == node) {
                *held_bytes.entry(node).or_default() += load.of(number).bytes;
            }
        }
    }

    let mut growth: BTreeMap<NodeId, Size> = BTreeMap::new();
    for planned in moves {
        let Some(primary) = planned.from.first() else { continue };
        let size = sizes.get(primary).copied().unwrap_or_default();
        let held = held_bytes.get(primary).copied().unwrap_or_default().max(1);
        let share = load.of(planned.partition.index()).bytes as f64 / held as f64;

        for node in planned.from.iter().take(holders) {
            growth.entry(*node).or_default().add(size, -share);
        }
        for node in planned.to.iter().take(holders) {
            growth.entry(*node).or_default().add(size, share);
        }
    }
    growth
}

fn check_growth(
    report: &NodeReport,
    namespace: Option<&NamespaceSpec>,
    before: f64,
    growth: f64,
    limit_bytes: u64,
) -> Result<(), Shortage> {
    let required_bytes = (before + growth) as u64;
    if growth < 1.0 || required_bytes <= limit_bytes {
        return Ok(());
    }

    let namespace = namespace.map(|spec| spec.name.clone());
    Err(Shortage { node: report.name.clone(), namespace, required_bytes, limit_bytes })
}
