//! Leases, which guarantee that a primary stops serving before the metadata leader replaces it.
//!
//! A node requests a lease with each heartbeat. The lease lasts for [`FailureTimeout::lease`] from the time the
//! heartbeat was sent, on the node's own clock. The metadata leader counts from the time it received the heartbeat, on
//! its own clock, and adds a margin. The lease therefore expires on the node before the leader declares it expired,
//! whatever the network delay, as long as no clock drifts by more than [`DRIFT_PER_MILLE`]. Timestamps from different
//! clocks are never compared.
//!
//! See C. Gray, D. Cheriton, "Leases: An efficient fault-tolerant mechanism for distributed file cache consistency",
//! SOSP 1989.
//!
//! Callers must use clocks that advance during suspend (`CLOCK_BOOTTIME`). They must also grant a lease only if a
//! quorum confirmed their leadership after the heartbeat arrived, so that a deposed leader grants nothing.

use crate::mutant::{Rule, is_broken};
use dcache_protocol::{FailureTimeout, Incarnation, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum tolerated clock drift, in parts per thousand.
pub const DRIFT_PER_MILLE: u32 = 20;

/// Returns the expiry time of a lease requested at `sent`, on the requesting node's clock.
pub fn lease_end(sent: Duration, timeout: FailureTimeout) -> Duration {
    sent + timeout.lease()
}

/// Returns the longest that a lease can last, measured on the leader's clock. The margin covers two clocks drifting in
/// opposite directions, plus rounding.
fn max_duration(timeout: FailureTimeout) -> Duration {
    timeout.lease() + timeout.lease() * DRIFT_PER_MILLE * 5 / 2 / 1000
}

/// The leader's record of outstanding leases, on its own clock.
#[derive(Debug)]
pub struct Leases {
    /// The latest time at which a lease granted by an earlier leader can have been requested.
    since: Duration,
    last_seen: BTreeMap<(NodeId, Incarnation), Duration>,
}

impl Leases {
    /// Creates the record for a new leader. No earlier leader can have been confirmed after `since`, so all earlier
    /// leases were requested by then.
    pub fn lead(since: Duration) -> Leases {
        let since = if is_broken(Rule::LeaderWaitsForEarlierLeases) { Duration::ZERO } else { since };
        Leases { since, last_seen: BTreeMap::new() }
    }

    /// Records a heartbeat that may result in a lease, either now or once `process` is registered.
    pub fn renew(&mut self, process: (NodeId, Incarnation), now: Duration) {
        let last_seen = self.last_seen.entry(process).or_insert(now);
        *last_seen = now.max(*last_seen);
    }

    /// Returns whether the last lease of `process` has definitely expired, whichever leader granted it.
    pub fn is_over(&self, process: (NodeId, Incarnation), now: Duration, timeout: FailureTimeout) -> bool {
        let last_seen = self.last_seen.get(&process).copied().unwrap_or(self.since);
        now > last_seen.max(self.since) + max_duration(timeout)
    }

    /// Returns whether a heartbeat from `process` has arrived at or after `since`.
    pub fn is_seen_since(&self, process: (NodeId, Incarnation), since: Duration) -> bool {
        self.last_seen.get(&process).is_some_and(|last_seen| *last_seen >= since)
    }

    /// Forgets processes whose leases have expired. They are equivalent to processes that never sent a heartbeat.
    pub fn forget_silent(&mut self, now: Duration, timeout: FailureTimeout) {
        self.last_seen.retain(|_, last_seen| now <= *last_seen + max_duration(timeout));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: (NodeId, Incarnation) = (NodeId(1), Incarnation(1));
    const TIMEOUT: FailureTimeout = FailureTimeout::DEFAULT;
    const LEASE: Duration = TIMEOUT.lease();

    #[test]
    fn lease_expires_on_holder_before_leader() {
        let clock = |true_ms: u64, per_mille: u64| Duration::from_micros(true_ms * per_mille);
        let rates = [(980, 1020), (1000, 1000), (1020, 980), (980, 980)];
        let cases = [TIMEOUT, FailureTimeout::MAX].into_iter().flat_map(|timeout| rates.map(|rates| (timeout, rates)));
        for (timeout, (holder, leader)) in cases {
            // The worst case: the heartbeat is sent at 10 s and arrives without delay.
            let mut leases = Leases::lead(clock(1000, leader));
            leases.renew(NODE, clock(10_000, leader));
            let holds = |true_ms: &u64| clock(*true_ms, holder) < lease_end(clock(10_000, holder), timeout);
            let last = (10_000..80_000).rfind(holds).expect("the lease was valid at first");
            let over = (10_000..80_000)
                .find(|true_ms| leases.is_over(NODE, clock(*true_ms, leader), timeout))
                .expect("the lease expires");
            let margin = timeout.scale(Duration::from_millis(200)).as_millis() as u64;
            assert!(over > last && over < last + margin, "{holder} {leader}: held until {last}, over at {over}");
        }
    }

    #[test]
    fn new_leader_waits_for_earlier_leases() {
        let now = Duration::from_secs(100);
        let mut leases = Leases::lead(now);
        assert!(!leases.is_over(NODE, now + LEASE, TIMEOUT));
        assert!(leases.is_over(NODE, now + LEASE * 2, TIMEOUT));
        leases.renew(NODE, now + LEASE);
        assert!(!leases.is_over(NODE, now + LEASE * 2, TIMEOUT));
        leases.renew(NODE, now);
        assert!(!leases.is_over(NODE, now + LEASE * 2, TIMEOUT), "an older heartbeat does not shorten the lease");
    }
}
