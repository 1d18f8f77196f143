//! The IDs of recently processed invalidation events, so that a redelivered event is skipped.

use super::Invalidator;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// Retention time and maximum count of the IDs.
const DONE_FOR: Duration = Duration::from_secs(600);
const DONE_MAX: usize = 100_000;

/// The IDs of processed `INVALIDATE ID` events, in order of time and as a set.
#[derive(Debug, Default)]
pub(super) struct DoneEvents {
    queue: VecDeque<(Duration, Box<[u8]>)>,
    ids: BTreeSet<Box<[u8]>>,
}

impl DoneEvents {
    fn forget_first(&mut self) {
        if let Some((_, id)) = self.queue.pop_front() {
            self.ids.remove(&id);
        }
    }
}

impl Invalidator<'_> {
    /// Returns `true` if the invalidation event `id` was processed within the last ten minutes.
    pub fn has_done(&self, id: &[u8]) -> bool {
        let now = self.now();
        let mut done = self.invalidations.done.lock();
        while done.queue.front().is_some_and(|(at, _)| now.saturating_sub(*at) >= DONE_FOR) {
            done.forget_first();
        }

        done.ids.contains(id)
    }

    /// Records the ID of an invalidation whose events have been emitted.
    pub fn note_done(&self, id: &[u8]) {
        let now = self.now();
        let mut done = self.invalidations.done.lock();
        if done.ids.insert(id.into()) {
            done.queue.push_back((now, id.into()));
        }
        if done.queue.len() > DONE_MAX {
            done.forget_first();
        }
    }
}
