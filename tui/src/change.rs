//! The cluster changes that the dashboard can request, with their names, previews and equivalent CLI commands.
//!
//! `keymap.rs` binds them to keys, `app/prompt.rs` confirms them, and `fetch.rs` sends them.

use crate::theme::Meaning;
use dcache_protocol::control::{ClusterStatus, FailoverResult, NodeStatus};
use dcache_protocol::operation::{OperationId, OperationKind, OperationState, OperationStatus, Pace, Plan};
use dcache_protocol::size::format_size;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterChange {
    Drain { node: String },
    Failover { node: String },
    Pause { id: OperationId },
    Resume { id: OperationId },
    Cancel { id: OperationId },
}

/// The cluster's response to a change that it accepted.
#[derive(Clone, Debug, PartialEq)]
pub enum Accepted {
    Operation(Box<OperationStatus>),
    Failover(FailoverResult),
}

/// Lines of text, each with its severity.
pub type Notice = Vec<(Meaning, String)>;

impl ClusterChange {
    /// Returns the equivalent CLI command.
    pub fn command(&self) -> String {
        match self {
            ClusterChange::Drain { node } => format!("dcache cluster drain {node}"),
            ClusterChange::Failover { node } => format!("dcache cluster failover {node}"),
            ClusterChange::Pause { id } => format!("dcache op pause {id}"),
            ClusterChange::Resume { id } => format!("dcache op resume {id}"),
            ClusterChange::Cancel { id } => format!("dcache op cancel {id}"),
        }
    }

    /// Returns a short description, such as `drain cache-b2`.
    pub fn name(&self) -> String {
        match self {
            ClusterChange::Drain { node } => format!("drain {node}"),
            ClusterChange::Failover { node } => format!("failover of {node}"),
            ClusterChange::Pause { id } => format!("pause operation {id}"),
            ClusterChange::Resume { id } => format!("resume operation {id}"),
            ClusterChange::Cancel { id } => format!("cancel operation {id}"),
        }
    }
}

/// Returns the preview of a drain plan. The most important lines come first, because a small terminal truncates the
/// rest.
pub fn plan_notice(plan: &Plan) -> Notice {
    let pace = Pace::default();
    let of_those = |text| (Meaning::Plain, text);
    let mut notice =
        vec![of_those(format!("moves   {} partitions, {} to copy", plan.moves.len(), format_size(plan.bytes)))];
    let fullness = |used: u64, of: u64| used as f64 / of as f64 * 100.0;
    let fullest = plan
        .shares
        .iter()
        .filter(|share| share.memory_bytes > 0 && !plan.nodes.contains(&share.node))
        .max_by(|a, b| {
            let of =
                |share: &dcache_protocol::operation::PlannedShare| fullness(share.used_bytes_after, share.memory_bytes);
            of(a).total_cmp(&of(b))
        });
    notice.extend(fullest.map(|share| {
        let [before, after] =
            [share.used_bytes_before, share.used_bytes_after].map(|used| fullness(used, share.memory_bytes));
        of_those(format!("memory  fullest node: {}, {before:.0} % -> {after:.0} %", share.node))
    }));
    notice.extend(plan.warnings.iter().map(|warning| (Meaning::Warning, warning.clone())));
    notice.push(of_those(format!(
        "limit   {}/s per node, {} concurrent moves",
        format_size(pace.rate_bytes),
        pace.moves_at_once
    )));
    notice.push(of_those("after   the node is empty and only proxies until it is removed".into()));
    notice
}

pub fn failover_notice(status: &ClusterStatus, node: &NodeStatus) -> Notice {
    let mut notice = vec![
        (Meaning::Plain, format!("moves   {} partitions from {} to their replicas", node.partitions, node.name)),
        (Meaning::Plain, "after   it stays in the cluster as a replica".into()),
    ];
    if status.replicas == 0 {
        notice.push((Meaning::Warning, "this cluster has no replicas, so failover is not possible".into()));
    } else if status.partitions_in_sync < status.partitions {
        let late = status.partitions - status.partitions_in_sync;
        notice.push((
            Meaning::Warning,
            format!("{late} partitions are not fully in sync; those on {} may not move", node.name),
        ));
    }
    notice
}

/// Returns the preview for pausing, resuming or cancelling `operation`.
pub fn steering_notice(change: &ClusterChange, operation: &OperationStatus) -> Notice {
    let plain = |text: String| (Meaning::Plain, text);
    let moving = operation.moving.len();
    let mut notice = vec![plain(format!(
        "{}  {} of {} moves done, {moving} in progress",
        named(operation),
        operation.moves_done,
        operation.moves_total
    ))];
    match change {
        ClusterChange::Pause { .. } => notice.push(plain("no new moves start; running moves will finish".into())),
        ClusterChange::Resume { .. } => notice.push(plain("moves resume at the configured rate".into())),
        _ => {
            notice.push(plain("finished moves stay; running moves are rolled back; no more start".into()));
            if matches!(operation.kind, OperationKind::Drain | OperationKind::Remove) {
                notice.push(plain(format!("{} can hold data again", operation.nodes.join(", "))));
            }
        }
    }
    notice
}

/// Returns a short description of an operation, such as `drain 0b57 of cache-b2`.
pub fn named(operation: &OperationStatus) -> String {
    let of = if operation.nodes.is_empty() { String::new() } else { format!(" of {}", operation.nodes.join(", ")) };
    format!("{} {}{of}", operation.kind, operation.id)
}

/// Returns the message that reports the result of an accepted change.
pub fn result_notice(change: &ClusterChange, done: &Accepted) -> Notice {
    match (change, done) {
        (_, Accepted::Failover(FailoverResult { node, moved, kept, took_ms })) => {
            let mut notice = Vec::new();
            let seconds = *took_ms as f64 / 1000.0;
            if *moved > 0 || *kept == 0 {
                notice.push((Meaning::Good, format!("{moved} partitions moved off {node} in {seconds:.2} s")));
            }
            if *kept > 0 {
                notice.push((Meaning::Warning, format!("{kept} partitions not moved: no in-sync replica")));
            }
            notice
        }
        (ClusterChange::Drain { .. }, Accepted::Operation(operation)) => {
            vec![(Meaning::Good, format!("{} began", named(operation)))]
        }
        (_, Accepted::Operation(operation)) => {
            // Report the actual state, because the operation may have ended before the request arrived.
            let meaning = if operation.state == OperationState::Failed { Meaning::Critical } else { Meaning::Good };
            vec![(meaning, format!("{} is now {}", named(operation), operation.state))]
        }
    }
}
