//! The cluster event log: a bounded list of events in commit order.
//!
//! The log is part of the metadata, so every node reports the same events. Timestamps come from the proposing leader's
//! wall clock. They are informational, and correctness never depends on them.
//!
//! Node-local events, which go to the node's own log, and changes of leader are not recorded here.

use dcache_protocol::control::{ClusterEvent, EventKind, LossCause, Severity};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of events retained.
pub const EVENTS_MAX: usize = 512;

/// Window within which events of the same kind, node and detail are merged by adding their counts. Applies only to the
/// kinds that [`is_counted`] accepts.
pub const COALESCE_WINDOW_MS: u64 = 10_000;

/// Returns whether repeated events of this kind are merged into one. See [`COALESCE_WINDOW_MS`].
pub fn is_counted(kind: EventKind) -> bool {
    matches!(kind, EventKind::ReplicasInSync | EventKind::ReplicasLate | EventKind::HandedOver | EventKind::KeysLost)
}

/// The most recent cluster events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EventLog {
    newest: VecDeque<Arc<ClusterEvent>>,
    /// The sequence number of the latest event.
    seq: u64,
}

/// An event that has no sequence number or timestamp yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    /// The type of event.
    pub kind: EventKind,
    /// The event's severity.
    pub level: Severity,
    /// The name of the affected node, if any.
    pub node: Option<String>,
    /// The number of affected partitions or keys, depending on `kind`.
    pub count: u64,
    /// The total that `count` is a part of, or 0 if there is none.
    pub of: u64,
    /// Kind-specific text for the event's message.
    pub detail: String,
}

/// A failure that a node reports for the event log. It changes nothing else in the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Incident {
    /// The node lost keys.
    KeysLost {
        /// The reason for the loss.
        cause: LossCause,
        /// The number of keys lost since the node's previous report.
        keys: u64,
    },
    /// The leader could not start a scheduled snapshot.
    SnapshotFailed {
        /// The error message.
        why: String,
    },
}

impl Incident {
    /// Returns the event for this incident, as reported by the node `name`.
    pub fn event(&self, name: &str) -> NewEvent {
        match self {
            Incident::KeysLost { cause, keys } => NewEvent {
                level: Severity::Critical,
                count: *keys,
                detail: cause.explanation().into(),
                ..NewEvent::of_node(EventKind::KeysLost, name)
            },
            Incident::SnapshotFailed { why } => NewEvent {
                level: Severity::Warning,
                node: None,
                detail: why.clone(),
                ..NewEvent::of_node(EventKind::SnapshotFailed, name)
            },
        }
    }
}

impl NewEvent {
    /// Creates an informational event about the node `name`.
    pub fn of_node(kind: EventKind, name: &str) -> NewEvent {
        NewEvent { kind, level: Severity::Info, node: Some(name.into()), count: 0, of: 0, detail: String::new() }
    }
}

impl EventLog {
    /// Appends an event, merging it with a recent one if possible. Drops the oldest event if the log is full.
    pub fn record(&mut self, at_unix_ms: u64, new_event: NewEvent) {
        let NewEvent { kind, level, node, mut count, of, detail } = new_event;
        let is_continuation = |last: &&Arc<ClusterEvent>| {
            let is_near = at_unix_ms.saturating_sub(last.at_unix_ms) <= COALESCE_WINDOW_MS;
            is_counted(kind) && is_near && last.kind == kind && last.node == node && last.detail == detail
        };
        if let Some(at) = self.newest.iter().rev().take(4).find(is_continuation).map(|last| last.seq) {
            // The merged event gets a new sequence number, so readers see it again with the new total.
            let before = self.newest.iter().position(|event| event.seq == at);
            count += before.and_then(|index| self.newest.remove(index)).map_or(0, |event| event.count);
        }
        if self.newest.len() >= EVENTS_MAX {
            self.newest.pop_front();
        }
        self.seq += 1;
        let event = ClusterEvent { seq: self.seq, at_unix_ms, level, kind, node, count, of, detail };
        self.newest.push_back(Arc::new(event));
    }

    /// Returns the events with a sequence number above `seq`, oldest first.
    pub fn after(&self, seq: u64) -> impl Iterator<Item = &ClusterEvent> {
        self.newest.iter().map(|event| &**event).filter(move |event| event.seq > seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_sync(name: &str, count: u64) -> NewEvent {
        NewEvent { count, ..NewEvent::of_node(EventKind::ReplicasInSync, name) }
    }

    #[test]
    fn events_are_numbered_bounded_and_coalesced() {
        let mut events = EventLog::default();
        events.record(1000, NewEvent::of_node(EventKind::NodeUp, "n1"));
        events.record(2000, in_sync("n1", 3));
        events.record(2100, in_sync("n2", 5));
        events.record(2200, in_sync("n1", 4));
        let seen: Vec<(u64, Option<&str>, u64)> =
            events.after(0).map(|event| (event.seq, event.node.as_deref(), event.count)).collect();
        assert_eq!(seen, [(1, Some("n1"), 0), (3, Some("n2"), 5), (4, Some("n1"), 7)]);
        events.record(20_000, in_sync("n1", 1));
        assert_eq!(events.after(4).map(|event| event.count).collect::<Vec<_>>(), [1]);
        for _ in 0..2 * EVENTS_MAX {
            events.record(30_000, NewEvent::of_node(EventKind::NodeUp, "n1"));
        }
        assert_eq!(events.after(0).count(), EVENTS_MAX);
    }
}
