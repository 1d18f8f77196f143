//! Formats an operation's status as text for lists, progress lines and results.

use dcache_app::output::clean;
use dcache_protocol::operation::{
    MoveStatus, OperationKind, OperationState, OperationStatus, UpgradePhase, UpgradeStatus,
};
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::text::counted;

/// Returns a short label for an operation, such as `drain 0b58 of n2`.
pub fn named(status: &OperationStatus) -> String {
    let nodes: Vec<String> = status.nodes.iter().map(|name| clean(name)).collect();
    let of = if nodes.is_empty() { String::new() } else { format!(" of {}", nodes.join(", ")) };
    let unit = if status.planned_kind() == OperationKind::Rebalance { " partitions" } else { "" };
    let to = status.to.as_ref().map(|to| format!(" to {}{unit}", clean(to))).unwrap_or_default();
    format!("{} {}{of}{to}", status.planned_kind(), status.id)
}

/// Describes an operation's progress, such as `338 of 512 moves done` or `2 of 3 nodes run 0.3.0`.
pub fn how_far(status: &OperationStatus) -> String {
    match &status.upgrade {
        Some(upgrade) if upgrade.to.is_empty() => {
            format!("{} of {} restarted", upgrade.done.len(), counted(status.nodes.len(), "node"))
        }
        Some(upgrade) => {
            format!("{} of {} nodes run {}", upgrade.done.len(), status.nodes.len(), clean(&upgrade.to))
        }
        None if status.kind == OperationKind::Secure => {
            format!("{} of {} stages done", status.moves_done, status.moves_total)
        }
        None if status.kind == OperationKind::Snapshot => {
            format!("{} of {} partitions written", status.moves_done, status.moves_total)
        }
        None => format!("{} of {} done", status.moves_done, counted(status.moves_total, "move")),
    }
}

/// Returns whether the operation transfers no data. Upgrades and restarts proceed node by node, and enabling encryption
/// proceeds in stages.
pub(super) fn moves_nothing(status: &OperationStatus) -> bool {
    matches!(status.kind, OperationKind::Upgrade | OperationKind::Secure | OperationKind::Restart)
}

/// Formats the operation's duration, or its elapsed time if it has not finished.
pub fn took(status: &OperationStatus) -> String {
    let now_ms = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |t| t.as_millis() as u64);
    let end = status.ended_unix_ms.unwrap_or(now_ms);
    format_duration_ms(end.saturating_sub(status.started_unix_ms))
}

/// Describes the step that an upgrade or restart is waiting for, as an instruction if the operator must act.
pub fn upgrade_step(status: &OperationStatus, upgrade: &UpgradeStatus) -> Option<String> {
    let to = clean(&upgrade.to);
    if status.state == OperationState::Paused {
        return Some(match to.is_empty() {
            true => format!("paused; to resume: dcache op resume {}", status.id),
            false => "paused; to resume: dcache cluster upgrade resume".into(),
        });
    }
    if status.state != OperationState::Running {
        return None;
    }

    let name = clean(upgrade.current.as_ref()?);
    if to.is_empty() {
        return Some(match upgrade.phase? {
            UpgradePhase::HandsOver | UpgradePhase::Restarts => format!("{name} is restarting"),
            UpgradePhase::ComesInSync => format!("the replicas on {name} are syncing"),
            UpgradePhase::Done => format!("{name} has restarted; moving on to the next node"),
        });
    }

    Some(match upgrade.phase? {
        UpgradePhase::HandsOver => format!("{name} is switching its partitions over; do not stop it yet"),
        UpgradePhase::Restarts => format!("restart {name} with {to}; it has switched its partitions over"),
        UpgradePhase::ComesInSync => format!("{name} runs {to}; its replicas are syncing"),
        UpgradePhase::Done => format!("{name} runs {to}; moving on to the next node"),
    })
}

pub(super) fn percent(status: &OperationStatus) -> u64 {
    let (done, all) = status.steps();
    match (status.bytes_total, all) {
        (0, 0) => 100,
        (0, all) => done * 100 / all,
        (bytes, _) => (u128::from(status.bytes_done) * 100 / u128::from(bytes)) as u64,
    }
}

pub(super) fn started(status: &OperationStatus) -> String {
    let parts = if status.kind == OperationKind::Snapshot { "partitions" } else { "moves" };
    let amount = format!("{} {parts}, {}", status.moves_total, format_size(status.bytes_total));
    match (status.state, status.steps().0) {
        (_, done) if moves_nothing(status) => {
            let verb = if done == 0 { "started" } else { "is in progress" };
            format!("{} {verb}: {}", named(status), how_far(status))
        }
        (OperationState::Running, 0) => format!("{} started: {amount}", named(status)),
        (state, made) => format!("{} is {state}: {made} of {amount}", named(status)),
    }
}

/// Summarizes a finished operation, such as `rebalance 0b57 done: 256 moved, 0 failed, 2m14s`.
pub(super) fn ended(status: &OperationStatus) -> String {
    let took = took(status);
    let counts = match moves_nothing(status) {
        true => format!("{}, {took}", how_far(status)),
        false if status.kind == OperationKind::Snapshot => format!("{}, {took}", how_far(status)),
        false => format!("{} moved, {} failed, {took}", status.moves_done, status.moves_failed),
    };
    let why = status.why.as_ref().map(|why| format!("; {}", clean(why))).unwrap_or_default();
    format!("{} {}: {counts}{why}", named(status), status.state)
}

/// Describes a move in progress, such as `0300 a1->d1 82%`.
pub fn moving(each: &MoveStatus) -> String {
    let without = |all: &[String], others: &[String]| {
        let names: Vec<String> = all.iter().filter(|name| !others.contains(name)).map(|name| clean(name)).collect();
        names.join(",")
    };
    let gives = without(&each.from, &each.to);
    let gets = without(&each.to, &each.from);

    let first = |names: &[String]| names.first().map(|name| clean(name)).unwrap_or_default();
    let way = match (gives.is_empty(), gets.is_empty()) {
        // The replica set stays the same, and only the primary changes.
        (true, true) => format!("{}->{}", first(&each.from), first(&each.to)),
        (true, false) => format!("+{gets}"),
        (false, true) => format!("-{gives}"),
        (false, false) => format!("{gives}->{gets}"),
    };
    format!("{} {way} {}%", each.partition, each.percent)
}

/// Describes the rise in client latency against its limit, such as `p99 +0.3 ms of +2.0 ms allowed`.
pub fn guard(status: &OperationStatus) -> String {
    let rise = status.p99_rise_us as f64 / 1000.0;
    match status.pace.guard_p99_us {
        0 => format!("p99 {rise:+.1} ms, guard off"),
        allowed => format!("p99 {rise:+.1} ms of {:+.1} ms allowed", allowed as f64 / 1000.0),
    }
}

/// Returns the success message for the operation's kind.
pub(super) fn outcome(status: &OperationStatus) -> String {
    let nodes: Vec<String> = status.nodes.iter().map(|name| clean(name)).collect();
    let is = if nodes.len() == 1 { "is" } else { "are" };
    let nodes = nodes.join(", ");
    let took = took(status);
    let to = clean(status.to.as_deref().unwrap_or_default());
    let moved = format!("{} moved, {} failed", status.moves_done, status.moves_failed);

    match status.planned_kind() {
        OperationKind::Snapshot => {
            let dir = status.snapshot.as_deref().map(clean).unwrap_or_default();
            let spread = match dir.starts_with(dcache_protocol::snapshot::S3_SCHEME) {
                true => "",
                false => "; unless that directory is shared, the nodes' own disks each have a part",
            };
            format!("all {} written to {dir} in {took}{spread}", counted(status.moves_total, "partition"))
        }
        OperationKind::Rebalance if !to.is_empty() => format!("the partition count is {to}: {moved}, in {took}"),
        OperationKind::Rebalance => format!("{moved}, in {took}"),
        OperationKind::Replicas => format!("the replica count is {to}: {moved}, in {took}"),
        OperationKind::Zone => format!("{nodes} {is} in zone {to}: {moved}, in {took}"),
        OperationKind::Add => format!("{nodes} {is} added: {moved}, in {took}"),
        OperationKind::Drain => format!("{nodes} {is} empty after {took}; it still serves as a proxy until removed"),
        OperationKind::Remove => format!("{nodes} {is} removed after {took}; you can now stop its process"),
        OperationKind::Upgrade | OperationKind::Restart => format!("{}, in {took}", how_far(status)),
        OperationKind::Secure => {
            format!("all peer connections are encrypted with certificates from the cluster CA; took {took}")
        }
    }
}

pub(super) fn next(status: &OperationStatus) -> Option<String> {
    let node = clean(status.nodes.first().map_or("", String::as_str));
    match status.planned_kind() {
        OperationKind::Drain => {
            Some(format!("dcache cluster remove {node}     or undo: dcache cluster undrain {node}"))
        }
        OperationKind::Add | OperationKind::Remove => Some("dcache cluster status".into()),
        OperationKind::Upgrade => {
            Some("restarted nodes serve fewer partitions at first; check the balance: dcache rebalance --plan".into())
        }
        OperationKind::Restart | OperationKind::Replicas => Some("dcache cluster status".into()),
        OperationKind::Zone => Some(format!("set the same zone in the flags or node.yaml of {node}")),
        OperationKind::Secure => Some("dcache cert list".into()),
        OperationKind::Snapshot => status.snapshot.as_ref().map(|dir| format!("dcache snapshot verify {}", clean(dir))),
        OperationKind::Rebalance => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::PartitionId;
    use dcache_protocol::operation::MoveState;

    #[test]
    fn move_summary_shows_source_and_target() {
        let text = |from: &[&str], to: &[&str]| {
            let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
            let (from, to) = (names(from), names(to));
            moving(&MoveStatus {
                partition: PartitionId(300),
                from,
                to,
                state: MoveState::Moving,
                bytes: 1,
                percent: 82,
            })
        };
        assert_eq!(text(&["a1", "b1"], &["d1", "b1"]), "0300 a1->d1 82%");
        assert_eq!(text(&["a1", "b1"], &["b1", "a1"]), "0300 a1->b1 82%");
        assert_eq!(text(&["a1"], &["a1", "d1"]), "0300 +d1 82%");
        assert_eq!(text(&["a1", "b1"], &["a1"]), "0300 -b1 82%");
    }
}
