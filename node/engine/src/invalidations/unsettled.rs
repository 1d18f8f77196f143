//! Invalidations that wait for their second round on this node.
//!
//! If this node's clock is ahead of an invalidation, the first round misses the newest local entries. Their
//! invalidation times must stay below that of the second round, so they are not advanced past the clock that this node
//! reported. A first round that is delivered late has no second round, so each element also has a deadline.

use super::InvalidationTarget;
use std::collections::BTreeMap;

/// Time after which a second round is no longer expected.
const KEPT_MS: u64 = 60_000;

/// Maximum number of targets, which is 25 requests of the largest size.
const TARGETS_MAX: usize = 250_000;

#[derive(Clone, Copy, Debug)]
struct Awaited {
    /// The latest invalidation time that a matching entry may be advanced to.
    limit: u64,
    /// The invalidation time at which a record covers all rounds that are awaited for this target.
    settled_by: u64,
    until_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Unsettled {
    targets: BTreeMap<InvalidationTarget, Awaited>,
    next_check_ms: u64,
}

impl Unsettled {
    pub fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.targets.len() >= TARGETS_MAX
    }

    /// Notes that a record for `target` with a time after `clock` will follow.
    pub fn expect(&mut self, target: &InvalidationTarget, clock: u64, now_ms: u64) {
        let new = Awaited { limit: clock, settled_by: clock + 1, until_ms: now_ms + KEPT_MS };
        let awaited = self.targets.entry(target.clone()).or_insert(new);
        *awaited = Awaited { limit: awaited.limit, ..new };
    }

    /// Notes that a record for `target` has arrived.
    pub fn settle(&mut self, target: &InvalidationTarget, logical_time: u64) {
        let Some(awaited) = self.targets.get_mut(target) else { return };
        awaited.limit = awaited.limit.max(logical_time);
        if logical_time >= awaited.settled_by {
            self.targets.remove(target);
        }
    }

    /// Removes the elements whose deadline has passed. Does the work at most once per second.
    pub fn expire(&mut self, now_ms: u64) {
        if now_ms >= self.next_check_ms {
            self.next_check_ms = now_ms + 1000;
            self.targets.retain(|_, awaited| awaited.until_ms > now_ms);
        }
    }

    /// Returns the latest invalidation time that any entry may be advanced to.
    pub fn limit(&self) -> u64 {
        self.limit_where(|_| true)
    }

    /// Returns the lowest limit of the targets that `applies` selects.
    pub fn limit_where(&self, applies: impl Fn(&InvalidationTarget) -> bool) -> u64 {
        let matching = self.targets.iter().filter(|(target, _)| applies(target));
        matching.map(|(_, awaited)| awaited.limit).min().unwrap_or(u64::MAX)
    }
}
