//! Scheduled snapshots: decides when the next one is due, and reports a schedule that produces none.
//!
//! Both are derived from the operation history, so they survive a change of leader. Any snapshot in the schedule's
//! directory counts, including one that an operator started.

use crate::metadata::Metadata;
use dcache_protocol::checks::finding;
use dcache_protocol::control::{Finding, Job, NodeStatus};
use dcache_protocol::operation::{Operation, OperationState};
use dcache_protocol::settings::SNAPSHOT_SCHEDULE;
use dcache_protocol::size::format_duration_ms;

/// Maximum delay before a failed snapshot is repeated, in milliseconds.
const RETRY_DELAY_MS: u64 = 5 * 60_000;

/// Time allowed for writing a snapshot before the schedule counts as overdue, in milliseconds.
const OVERDUE_MARGIN_MS: u64 = 10 * 60_000;

/// Returns whether the leader should start a scheduled snapshot at `unix_ms`.
pub fn is_due(metadata: &Metadata, unix_ms: u64) -> bool {
    let Some(schedule) = metadata.snapshot_schedule() else { return false };
    history(metadata).next().is_none_or(|last| match (last.state, last.ended_unix_ms) {
        (OperationState::Failed, Some(ended)) => unix_ms.saturating_sub(ended) >= schedule.every_ms.min(RETRY_DELAY_MS),
        _ => unix_ms.saturating_sub(last.started_unix_ms) >= schedule.every_ms,
    })
}

/// Returns the latest complete snapshot in the schedule's directory, or in any directory if there is no schedule.
pub fn last_success(metadata: &Metadata) -> Option<&Operation> {
    history(metadata).find(|operation| operation.state == OperationState::Done)
}

/// Returns a finding if scheduled snapshots are failing or overdue at `unix_ms`.
pub fn check(metadata: &Metadata, nodes: &[NodeStatus], unix_ms: u64) -> Option<Finding> {
    let schedule = metadata.snapshot_schedule()?;
    let succeeded = last_success(metadata).and_then(|operation| operation.ended_unix_ms);
    let last = succeeded.map_or_else(
        || "none has completed yet".into(),
        |ended| format!("the last one completed {} ago", format_duration_ms(unix_ms.saturating_sub(ended))),
    );
    let jobs = nodes.iter().filter(|node| node.leader).flat_map(|node| &node.report).flat_map(|report| &report.jobs);
    let not_started = jobs.filter(|job| job.name == Job::SnapshotStart.name()).find_map(|job| job.error.as_deref());
    let ended = history(metadata).find(|last| matches!(last.state, OperationState::Done | OperationState::Failed));
    let failed = ended.filter(|last| last.state == OperationState::Failed);
    if let Some(why) = not_started.or_else(|| failed.map(|last| last.why.as_deref().unwrap_or("unknown error"))) {
        let hint = format!("check that every node can write to {}", schedule.to);
        return Some(finding("SNAP-01", None, format!("scheduled snapshots are failing: {why}; {last}"), Some(hint)));
    }
    let since = succeeded.unwrap_or(0).max(scheduled_since(metadata));
    (unix_ms.saturating_sub(since) > 2 * schedule.every_ms + OVERDUE_MARGIN_MS).then(|| {
        let message = format!("snapshots are scheduled every {}, but {last}", format_duration_ms(schedule.every_ms));
        finding("SNAP-02", None, message, Some("look for a snapshot that is paused or waiting: dcache op list".into()))
    })
}

/// Returns the retained snapshots that count towards the schedule, newest first.
fn history(metadata: &Metadata) -> impl Iterator<Item = &Operation> {
    let to = metadata.snapshot_schedule().map(|schedule| schedule.to);
    metadata.operations.values().rev().map(|operation| &**operation).filter(move |operation| {
        let parent = operation.snapshot.as_ref().and_then(|snapshot| snapshot.dir.rsplit_once('/'));
        parent.is_some_and(|(parent, _)| to.as_ref().is_none_or(|to| to == parent))
    })
}

/// Returns the Unix time, in milliseconds, at which the schedule was last set. If that settings revision is no longer
/// retained, returns the time of the oldest one that is.
fn scheduled_since(metadata: &Metadata) -> u64 {
    let revisions = || metadata.settings.revisions();
    let set = revisions().filter(|revision| revision.changes.iter().any(|change| change.name == SNAPSHOT_SCHEDULE));
    set.last().or_else(|| revisions().next()).map_or(0, |revision| revision.at_unix_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::cluster;
    use crate::metadata::{Command, OPERATIONS_MAX, OperationStep, Start};
    use dcache_protocol::operation::{OperationId, OperationKind, Pace};

    const HOUR: u64 = 3_600_000;

    fn hourly() -> Metadata {
        let mut metadata = cluster(3);
        let values = [(SNAPSHOT_SCHEDULE.to_string(), Some("1h 3 /backup".to_string()))].into();
        metadata.apply(&Command::ChangeSettings { values, by: String::new(), revision: None }, HOUR).expect("valid");
        metadata
    }

    fn take(metadata: &mut Metadata, unix_ms: u64, state: OperationState) {
        let start = Start {
            kind: OperationKind::Snapshot,
            nodes: Vec::new(),
            plan: String::new(),
            topology: metadata.topology,
            pace: Pace::default(),
            moves: Vec::new(),
            to: Some(format!("/backup/{unix_ms}")),
        };
        metadata.apply(&Command::StartOperation { start }, unix_ms).expect("no operation is in progress");
        let (operation, step) = (OperationId(metadata.last_operation), OperationStep::End { state, why: None });
        metadata.apply(&Command::StepOperation { operation, step }, unix_ms).expect("in progress");
    }

    fn found(metadata: &Metadata, unix_ms: u64) -> Option<String> {
        check(metadata, &[], unix_ms).map(|finding| finding.check)
    }

    #[test]
    fn failed_snapshot_is_reported_and_retried_early() {
        let mut metadata = hourly();
        take(&mut metadata, HOUR, OperationState::Failed);
        assert_eq!(found(&metadata, HOUR).as_deref(), Some("SNAP-01"));
        assert!(!is_due(&metadata, HOUR + 1) && is_due(&metadata, HOUR + RETRY_DELAY_MS));
        take(&mut metadata, 2 * HOUR, OperationState::Done);
        assert_eq!(found(&metadata, 2 * HOUR), None);
        assert!(!is_due(&metadata, 3 * HOUR - 1) && is_due(&metadata, 3 * HOUR));
    }

    #[test]
    fn schedule_without_snapshots_becomes_overdue() {
        let metadata = hourly();
        assert_eq!(found(&metadata, 3 * HOUR), None);
        assert_eq!(found(&metadata, 4 * HOUR).as_deref(), Some("SNAP-02"));
    }

    #[test]
    fn last_success_outlives_many_failures() {
        let mut metadata = hourly();
        take(&mut metadata, HOUR, OperationState::Done);
        for attempt in 1..=2 * OPERATIONS_MAX as u64 {
            take(&mut metadata, HOUR + attempt, OperationState::Failed);
        }
        assert_eq!(last_success(&metadata).and_then(|operation| operation.ended_unix_ms), Some(HOUR));
        assert_eq!(metadata.operations.len(), OPERATIONS_MAX);
    }
}
