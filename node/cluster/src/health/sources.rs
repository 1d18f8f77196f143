//! Combines the heartbeats that the nodes have received into the status of each source, and checks it.

use crate::metadata::Metadata;
use dcache_protocol::checks::finding;
use dcache_protocol::control::{Finding, NodeStatus};
use dcache_protocol::size::format_duration_ms;
use dcache_protocol::source::{
    HEARTBEAT_TIMEOUT_MS, Heartbeat, ReceivedHeartbeat, SourceRecord, SourceState, SourceStatus,
};

/// Lag from which a source is reported.
const LAG_WARNING_MS: u64 = 10_000;

/// Returns the status of every source.
pub fn statuses(metadata: &Metadata, nodes: &[NodeStatus]) -> Vec<SourceStatus> {
    let received = || nodes.iter().flat_map(|node| &node.report).flat_map(|report| &report.source_heartbeats);
    let status =
        |(name, record): (&String, _)| status_of(name, record, received().filter(|it| it.source == *name).collect());

    metadata.sources.iter().map(status).collect()
}

fn status_of(name: &str, record: &SourceRecord, mut received: Vec<&ReceivedHeartbeat>) -> SourceStatus {
    // A follower that has switched to another node has left an older heartbeat behind.
    received.sort_by_key(|it| (it.heartbeat.follower.clone(), it.age_ms));
    received.dedup_by(|one, other| one.heartbeat.follower == other.heartbeat.follower);

    let is_running =
        |it: &ReceivedHeartbeat| it.age_ms < HEARTBEAT_TIMEOUT_MS && it.heartbeat.state != SourceState::Stopped;
    let lag_of = |it: &&ReceivedHeartbeat| {
        let silence_ms = if is_running(it) { 0 } else { it.age_ms };
        Some(it.heartbeat.lag_ms?.saturating_add(silence_ms))
    };

    let mut running: Vec<&Heartbeat> = received.iter().filter(|it| is_running(it)).map(|it| &it.heartbeat).collect();
    running.sort_by_key(|heartbeat| heartbeat.state);
    let first = running.first().copied().cloned().unwrap_or_default();

    // The last heartbeat of a follower that has died must not hide the lag of its successor.
    let lag_ms = first.lag_ms.filter(|_| first.state <= SourceState::Degraded);

    SourceStatus {
        name: name.into(),
        state: first.state,
        problem: first.problem,
        lag_ms: lag_ms.or_else(|| received.iter().filter_map(lag_of).min()),
        lag_bytes: first.lag_bytes,
        followers: running.iter().map(|heartbeat| heartbeat.follower.clone()).collect(),
        changes: first.changes,
        table_invalidations: first.table_invalidations,
        pending_reset: record.pending_reset.clone(),
        identity: record.identity.clone(),
    }
}

/// Returns the finding for a source that is not keeping the cache fresh.
pub fn check(source: &SourceStatus) -> Option<Finding> {
    let name = &source.name;
    let lag = source.lag_ms.map(|ms| format!(" and is {} behind", format_duration_ms(ms / 1000 * 1000)));
    let lag = lag.filter(|_| source.lag_ms >= Some(1000)).unwrap_or_default();
    let problem = source.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
    let is_late = source.lag_ms >= Some(LAG_WARNING_MS);

    let (check, message, hint) = match source.state {
        SourceState::Stopped => (
            "SRC-01",
            format!("source {name} has no follower{lag}"),
            format!("start it: dcache source run -f FILE; or: dcache source delete {name}"),
        ),
        SourceState::Failing | SourceState::Standby | SourceState::Starting if !problem.is_empty() => (
            "SRC-01",
            format!("source {name} receives no changes{lag}{problem}"),
            "check the set-up: dcache source check -f FILE".into(),
        ),
        SourceState::Degraded => (
            "SRC-03",
            format!("source {name} is degraded{lag}{problem}"),
            "check the set-up: dcache source check -f FILE".into(),
        ),
        _ if is_late => {
            ("SRC-02", format!("source {name} is {}{lag}", source.state), "watch it: dcache source list".into())
        }
        _ => return None,
    };
    Some(finding(check, None, message, Some(hint)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn beat(follower: &str, state: SourceState, lag_ms: Option<u64>, age_ms: u64) -> ReceivedHeartbeat {
        let heartbeat = Heartbeat { follower: follower.into(), state, lag_ms, ..Heartbeat::default() };
        ReceivedHeartbeat { source: "shop".into(), age_ms, heartbeat }
    }

    fn status(received: &[ReceivedHeartbeat]) -> SourceStatus {
        status_of("shop", &SourceRecord::default(), received.iter().collect())
    }

    #[test]
    fn standby_does_not_hide_the_active_follower() {
        let source =
            status(&[beat("a", SourceState::Standby, None, 10), beat("b", SourceState::Streaming, Some(3), 900)]);

        assert_eq!((source.state, source.lag_ms), (SourceState::Streaming, Some(3)));
        assert_eq!(source.followers, ["b", "a"]);
        assert_eq!(check(&source), None);
    }

    #[test]
    fn lag_grows_after_the_last_heartbeat() {
        let source = status(&[beat("a", SourceState::Streaming, Some(500), 60_000)]);

        assert_eq!((source.state, source.lag_ms), (SourceState::Stopped, Some(60_500)));
        assert_eq!(check(&source).expect("a finding").message, "source shop has no follower and is 1m behind");
    }

    #[test]
    fn latest_heartbeat_of_a_follower_counts() {
        let source =
            status(&[beat("a", SourceState::Streaming, Some(0), 2000), beat("a", SourceState::Stopped, Some(0), 10)]);
        assert_eq!(source.state, SourceState::Stopped);
    }

    #[test]
    fn backlog_is_reported() {
        let source = status(&[
            beat("a", SourceState::Streaming, Some(30_000), 0),
            beat("b", SourceState::Streaming, Some(0), 6000),
        ]);
        assert_eq!(check(&source).expect("a finding").check, "SRC-02");
    }
}
