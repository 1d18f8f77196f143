//! Writes each cluster event to this node's log once, with the same wording as `dcache events`.
//!
//! A coalesced event, such as a series of replicas catching up, is logged once its count has stopped growing. Events
//! from before this process started are skipped, because they are in earlier logs.

use dcache_cluster::events::{COALESCE_WINDOW_MS, EventLog, is_counted};
use dcache_protocol::NodeId;
use dcache_protocol::control::{ClusterEvent, Severity};
use std::collections::BTreeSet;

/// Allowance for clock skew between nodes when deciding whether an event predates this process.
const OLDER_BY_MS: u64 = 5000;

pub struct EventLogger {
    began_unix_ms: u64,
    cluster: Option<NodeId>,
    /// Every event up to this sequence number has been logged or skipped.
    settled: u64,
    /// Sequence numbers above `settled` that have already been logged or skipped.
    logged: BTreeSet<u64>,
}

impl EventLogger {
    pub fn new(began_unix_ms: u64) -> EventLogger {
        EventLogger { began_unix_ms, cluster: None, settled: 0, logged: BTreeSet::new() }
    }

    /// Returns the events that should be logged now.
    pub fn events<'e>(&mut self, cluster: Option<NodeId>, events: &'e EventLog, unix_ms: u64) -> Vec<&'e ClusterEvent> {
        if self.cluster != cluster {
            *self = EventLogger { cluster, ..EventLogger::new(self.began_unix_ms) };
        }
        let mut new_events = Vec::new();
        let mut waits = None;
        let mut newest = self.settled;
        for event in events.after(self.settled) {
            newest = event.seq;
            let should_continue =
                is_counted(event.kind) && unix_ms.saturating_sub(event.at_unix_ms) <= COALESCE_WINDOW_MS;
            if should_continue {
                waits = waits.or(Some(event.seq));
            } else if self.logged.insert(event.seq) && event.at_unix_ms + OLDER_BY_MS >= self.began_unix_ms {
                new_events.push(event);
            }
        }
        self.settled = waits.map_or(newest, |seq| seq - 1);
        self.logged = self.logged.split_off(&(self.settled + 1));
        new_events
    }
}

pub fn log_event(event: &ClusterEvent) {
    let what = event.message();
    // Most messages read as a sentence whose subject is the node name. The others need a colon after the name.
    let colon = if what.starts_with("rebuilding ") { ":" } else { "" };
    // The node name is also a field, so that logs can be filtered by node.
    match (&event.node, event.level) {
        (None, Severity::Info) => tracing::info!("{what}"),
        (None, Severity::Warning) => tracing::warn!("{what}"),
        (None, Severity::Critical) => tracing::error!("{what}"),
        (Some(node), Severity::Info) => tracing::info!(node, "{node}{colon} {what}"),
        (Some(node), Severity::Warning) => tracing::warn!(node, "{node}{colon} {what}"),
        (Some(node), Severity::Critical) => tracing::error!(node, "{node}{colon} {what}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_cluster::events::NewEvent;
    use dcache_protocol::control::EventKind;

    #[test]
    fn events_are_logged_once_with_coalesced_counts() {
        let mut events = EventLog::default();
        let in_sync = |count| NewEvent { count, ..NewEvent::of_node(EventKind::ReplicasInSync, "n1") };
        events.record(1000, NewEvent::of_node(EventKind::NodeJoined, "n1"));
        events.record(99_000, in_sync(3));
        events.record(99_100, NewEvent::of_node(EventKind::NodeDown, "n2"));
        let mut logger = EventLogger::new(90_000);
        let mut logged = |events: &EventLog, unix_ms| {
            let new_events = logger.events(Some(NodeId(1)), events, unix_ms);
            new_events.iter().map(|event| (event.kind, event.count)).collect::<Vec<_>>()
        };
        assert_eq!(logged(&events, 99_500), [(EventKind::NodeDown, 0)], "the first event predates this process");
        events.record(99_600, in_sync(4));
        assert_eq!(logged(&events, 100_000), []);
        assert_eq!(logged(&events, 110_000), [(EventKind::ReplicasInSync, 7)]);
        events.record(120_000, NewEvent::of_node(EventKind::NodeUp, "n2"));
        assert_eq!(logged(&events, 120_000), [(EventKind::NodeUp, 0)]);
        assert_eq!(logged(&events, 500_000), []);
    }
}
