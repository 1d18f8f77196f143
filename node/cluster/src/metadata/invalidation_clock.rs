//! The range of logical times that nodes may use for invalidations, and the epoch at which each node last came up.
//!
//! An invalidation must be later than every entry written before it, including the entries of a node that is down and
//! cannot report its clock. Every clock stays below the end of the range, so the range moves past its old end whenever
//! a process stops being up. Nodes extend the range before they exhaust it.
//!
//! Invalidations wait for every node that is up. A node that has not been marked down has therefore missed none.

use super::{ChangeRefused, Command, Metadata};
use crate::failover::Member;
use crate::mutant::{Rule, is_broken};
use dcache_protocol::level::INVALIDATION_CLOCK;
use dcache_protocol::{Epoch, NodeId, NodeState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Size of a new range of invalidation times. Half of it must last until an extension is committed, which takes about a
/// second. Each node failure skips one range, so the 40-bit clock is enough for two million failures.
const RANGE: u64 = 1 << 19;

/// The cluster-wide state of the invalidation clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvalidationClock {
    /// The lowest clock value that a new invalidation may use.
    pub start: u64,
    /// The exclusive upper bound on every node's invalidation clock.
    pub end: u64,
    /// The epoch at which each node last joined, or returned after being marked down.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub returned: BTreeMap<NodeId, Epoch>,
}

impl Metadata {
    /// Returns the command that extends the range, if a node whose clock is at `clock` will need that soon. A cluster
    /// that was formed by an older release gets its first range this way.
    pub fn invalidation_clock_extension(&self, clock: u64) -> Option<Command> {
        let end = self.invalidation_clock.as_ref().map_or(0, |range| range.end);
        let is_due = self.is_formed() && self.level >= INVALIDATION_CLOCK && clock + RANGE / 2 > end;
        is_due.then(|| Command::ExtendInvalidationClock { end: clock + RANGE })
    }

    pub(super) fn extend_invalidation_clock(&mut self, end: u64) -> Result<(), ChangeRefused> {
        if self.invalidation_clock.as_ref().is_some_and(|range| range.end >= end) {
            return Err(ChangeRefused::NoChange);
        }
        self.invalidation_clock.get_or_insert_default().end = end;
        Ok(())
    }

    /// Returns the processes that are up, sorted by node ID.
    pub(super) fn processes_up(&self) -> Vec<Member> {
        let up = self.nodes.values().filter(|node| node.state == NodeState::Up);
        up.map(|node| Member { node: node.id, incarnation: node.incarnation }).collect()
    }

    /// Updates the clock after `command` has been applied. `before` lists the processes that were up until then.
    pub(super) fn follow_processes(&mut self, command: &Command, before: &[Member]) {
        if matches!(command, Command::Form { .. }) {
            let first = InvalidationClock { end: RANGE, ..InvalidationClock::default() };
            self.invalidation_clock = (self.level >= INVALIDATION_CLOCK).then_some(first);
            return;
        }

        let up = self.processes_up();
        let Some(clock) = self.invalidation_clock.as_mut().filter(|_| up != before) else { return };
        if before.iter().any(|process| up.binary_search(process).is_err()) && !is_broken(Rule::ClockPassesFailedNodes) {
            clock.start = clock.end;
            clock.end += RANGE;
        }

        let has_returned = |process: &&Member| before.binary_search_by_key(&process.node, |other| other.node).is_err();
        clock.returned.extend(up.iter().filter(has_returned).map(|process| (process.node, self.epoch)));
        clock.returned.retain(|node, _| self.nodes.contains_key(node));
    }
}
