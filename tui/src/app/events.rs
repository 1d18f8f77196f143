//! The event list, which merges the cluster's event log with events that the dashboard observes itself.
//!
//! The cluster's log holds committed changes, including those from before the dashboard was opened. The dashboard adds
//! only what the log lacks or reports later, such as an unresponsive cluster.

use super::App;
use crate::theme::Meaning;
use dcache_protocol::control::{ClusterEvent, ClusterStatus, NodeStatus, Severity};
use dcache_protocol::text::{counted, counted_as};

/// Maximum number of locally observed events to keep.
const EVENTS_MAX: usize = 200;

/// Maximum number of node names to list in a message. A longer list is shown as a count.
const NAMES_MAX: usize = 4;

/// An entry in the event list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenEvent {
    pub unix_ms: u64,
    pub meaning: Meaning,
    pub text: String,
}

/// Formats an entry of the cluster's event log for display.
pub fn seen_of(event: &ClusterEvent) -> SeenEvent {
    let meaning = match event.level {
        Severity::Info => Meaning::Plain,
        Severity::Warning => Meaning::Warning,
        Severity::Critical => Meaning::Critical,
    };
    let node = event.node.as_ref().map(|node| format!("{node} ")).unwrap_or_default();
    SeenEvent { unix_ms: event.at_unix_ms, meaning, text: format!("{node}{}", event.message()) }
}

impl App {
    /// Returns the cluster's events and the locally observed ones, newest first.
    pub fn events(&self) -> Vec<SeenEvent> {
        let log = self.log.iter().flatten().flatten().rev().map(seen_of);
        let mut all: Vec<SeenEvent> = self.events.iter().cloned().chain(log).collect();
        all.sort_by_key(|seen| std::cmp::Reverse(seen.unix_ms));
        all
    }

    /// Adds events for changes since the previous status that the cluster's log omits or reports later.
    pub(super) fn notice_changes(&mut self, status: &ClusterStatus) {
        let Some(before) = self.status.take() else { return };
        if before.leader != status.leader {
            match &status.leader {
                Some(name) => self.see(Meaning::Plain, format!("{name} is the leader")),
                None => self.see(Meaning::Warning, "no metadata leader is known".into()),
            }
        }

        for node in &status.nodes {
            let Some(old) = before.nodes.iter().find(|old| old.id == node.id) else { continue };
            let name = &node.name;
            match (old.serves(), node.serves()) {
                (true, false) if node.slots > 0 => {
                    let text = format!(
                        "{name} {}: its {} not served",
                        node.absence(),
                        counted_as(node.slots, "slot is", "slots are")
                    );
                    self.see(Meaning::Critical, text);
                }
                (true, false) => self.see(Meaning::Warning, format!("{name} {}", node.absence())),
                (false, true) => self.see(Meaning::Good, format!("{name} is up again")),
                _ => {}
            }
        }

        self.notice_takeover(&before, status);
        self.status = Some(before);
    }

    /// Adds an event if other nodes have been promoted for the partitions of a failed node.
    fn notice_takeover(&mut self, before: &ClusterStatus, status: &ClusterStatus) {
        let before_of = |node: &NodeStatus| {
            before.nodes.iter().find(|old| old.id == node.id).map_or(0, |old| i32::from(old.partitions))
        };
        let gained = |node: &&NodeStatus| i32::from(node.partitions) > before_of(node);
        let lost = |node: &&NodeStatus| !node.serves() && i32::from(node.partitions) < before_of(node);

        let heirs: Vec<&str> = status.nodes.iter().filter(gained).map(|node| node.name.as_str()).collect();
        let gone: Vec<&NodeStatus> = status.nodes.iter().filter(lost).collect();
        if heirs.is_empty() || gone.is_empty() {
            return;
        }

        let count: i32 = gone.iter().map(|node| before_of(node) - i32::from(node.partitions)).sum();
        let gone: Vec<&str> = gone.iter().map(|node| node.name.as_str()).collect();
        self.see(
            Meaning::Good,
            format!("{} took over {} of {}", names(&heirs), counted(count, "partition"), names(&gone)),
        );
    }

    pub(super) fn see(&mut self, meaning: Meaning, text: String) {
        if self.events.len() == EVENTS_MAX {
            self.events.pop_back();
        }
        self.events.push_front(SeenEvent { unix_ms: self.unix_ms, meaning, text });
    }
}

/// Formats node names as `n1`, `n1 and n2`, `n1, n2 and n3` or `17 nodes`.
fn names(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [one] => (*one).into(),
        many if many.len() > NAMES_MAX => format!("{} nodes", many.len()),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}
