//! `CLIENT PAUSE`, which delays writes or all client requests until a deadline.
//!
//! A pause covers all nodes, but belongs to the process that received it. As in Redis, it ends when that process stops.

use dcache_keyspace::events::{Events, WatchReason};
use dcache_protocol::{Incarnation, NodeId};
use dcache_state::time::Clock;
use dcache_state::view::View;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// An active `CLIENT PAUSE`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    pub until: Duration,
    pub is_for_all: bool,
}

/// The process of another node that received a pause, or `None` for this one.
pub(crate) type PauseOrigin = Option<(NodeId, Incarnation)>;

/// A node's pauses.
#[derive(Debug)]
pub(crate) struct PauseState {
    pauses: Mutex<BTreeMap<PauseOrigin, Pause>>,
    events: Arc<Events>,
    clock: Clock,
}

impl Pause {
    /// Returns the later deadline with the stricter mode.
    fn merge(self, other: Pause) -> Pause {
        Pause { until: self.until.max(other.until), is_for_all: self.is_for_all || other.is_for_all }
    }
}

impl PauseState {
    pub(super) fn new(events: Arc<Events>, clock: Clock) -> PauseState {
        PauseState { pauses: Mutex::default(), events, clock }
    }

    /// Returns the pause that is in effect.
    pub(crate) fn current(&self) -> Option<Pause> {
        self.change(|pauses| pauses.values().copied().reduce(Pause::merge))
    }

    /// Returns `true` if a request must wait for a pause.
    pub(crate) fn is_paused(&self, is_write: impl FnOnce() -> bool) -> bool {
        self.current().is_some_and(|pause| pause.is_for_all || is_write())
    }

    /// Starts a pause, or extends that of `origin`.
    pub(crate) fn add(&self, origin: PauseOrigin, pause: Pause) {
        self.change(|pauses| {
            let before = pauses.entry(origin).or_insert(pause);
            *before = before.merge(pause);
        });
    }

    pub(crate) fn unpause(&self) {
        self.change(BTreeMap::clear);
    }

    /// Ends the pauses of the processes that are no longer up in `view`.
    pub(super) fn follow(&self, view: &View) {
        let is_up = |(node, process)| view.process_of(node) == Some(process);
        self.change(|pauses| pauses.retain(|origin, _| origin.is_none_or(is_up)));
    }

    /// Calls `change` with the pauses that have not expired.
    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<PauseOrigin, Pause>) -> T) -> T {
        let mut pauses = self.pauses.lock();
        pauses.retain(|_, pause| pause.until > (self.clock.monotonic)());

        let result = change(&mut pauses);
        self.events.set(WatchReason::PAUSED, !pauses.is_empty());
        result
    }
}
