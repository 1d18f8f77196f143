//! Leases: how a primary knows that it has not been replaced, and a leader that it may be.
//!
//! A node asks by its heartbeat, naming the moment it sent it on its own clock; the answer is a lease of [`FailureTimeout::lease`]
//! from that moment. The leader of the metadata counts from when it received it, on its clock, and a margin longer: so whatever the
//! message's way took, and as long as no two clocks differ by more than [`DRIFT_PER_MILLE`] from true time, the lease is over
//! before the leader says so. No clock is compared with another.
//!
//! (C. Gray, D. Cheriton, "Leases: An efficient fault-tolerant mechanism for distributed file cache consistency", SOSP 1989.)
//!
//! What the callers owe: clocks that go on in suspend (`CLOCK_BOOTTIME`), and grants only after a majority confirmed, later than
//! the heartbeat came, that this leader still leads: a deposed one must grant nothing.

use crate::mutant::{Rule, is_broken};
use dcache_protocol::{FailureTimeout, Incarnation, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How far a second of a clock may be from a second.
pub const DRIFT_PER_MILLE: u32 = 20;

/// When a lease ends, by the clock of the node that asked for it at that moment.
pub fn lease_end(sent: Duration, timeout: FailureTimeout) -> Duration {
    sent + timeout.lease()
}

/// The longest time, by a leader's clock, that a lease can run. Both clocks may be wrong, one each way; and what is left over
/// is for rounding.
fn max_duration(timeout: FailureTimeout) -> Duration {
    timeout.lease() + timeout.lease() * DRIFT_PER_MILLE * 5 / 2 / 1000
}

/// What a leader knows of leases, by its own clock.
#[derive(Debug)]
pub struct Leases {
    /// Earlier leaders may have granted some that were asked for until then.
    since: Duration,
    last_seen: BTreeMap<(NodeId, Incarnation), Duration>,
}

impl Leases {
    /// Of a new leader. Leases that earlier ones granted were asked for until `since`, at the latest: no earlier leader can
    /// have been confirmed after that.
    pub fn lead(since: Duration) -> Leases {
        let since = if is_broken(Rule::LeaderWaitsForEarlierLeases) { Duration::ZERO } else { since };
        Leases { since, last_seen: BTreeMap::new() }
    }

    /// A heartbeat of a process came that may be answered by a lease now, or, if it is not registered, once it is.
    pub fn renew(&mut self, process: (NodeId, Incarnation), now: Duration) {
        let last_seen = self.last_seen.entry(process).or_insert(now);
        *last_seen = now.max(*last_seen);
    }

    /// Whether the last lease of a process has certainly run out, whoever granted it.
    pub fn is_over(&self, process: (NodeId, Incarnation), now: Duration, timeout: FailureTimeout) -> bool {
        let last_seen = self.last_seen.get(&process).copied().unwrap_or(self.since);
        now > last_seen.max(self.since) + max_duration(timeout)
    }

    pub fn is_seen_since(&self, process: (NodeId, Incarnation), since: Duration) -> bool {
        self.last_seen.get(&process).is_some_and(|last_seen| *last_seen >= since)
    }

    /// Processes not heard for so long are no different from those never heard.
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
    fn a_lease_is_over_for_its_holder_before_the_leader_says_so() {
        let clock = |true_ms: u64, per_mille: u64| Duration::from_micros(true_ms * per_mille);
        let rates = [(980, 1020), (1000, 1000), (1020, 980), (980, 980)];
        let cases = [TIMEOUT, FailureTimeout::MAX].into_iter().flat_map(|timeout| rates.map(|rates| (timeout, rates)));
        for (timeout, (holder, leader)) in cases {
            // Sent at 10 s, heard at once: the worst case.
            let mut leases = Leases::lead(clock(1000, leader));
            leases.renew(NODE, clock(10_000, leader));
            let holds = |true_ms: &u64| clock(*true_ms, holder) < lease_end(clock(10_000, holder), timeout);
            let last = (10_000..80_000).rfind(holds).expect("it held once");
            let over = (10_000..80_000)
                .find(|true_ms| leases.is_over(NODE, clock(*true_ms, leader), timeout))
                .expect("it ends");
            let margin = timeout.scale(Duration::from_millis(200)).as_millis() as u64;
            assert!(over > last && over < last + margin, "{holder} {leader}: held until {last}, over at {over}");
        }
    }

    #[test]
    fn a_new_leader_waits_for_the_leases_of_earlier_ones() {
        let now = Duration::from_secs(100);
        let mut leases = Leases::lead(now);
        assert!(!leases.is_over(NODE, now + LEASE, TIMEOUT));
        assert!(leases.is_over(NODE, now + LEASE * 2, TIMEOUT));
        leases.renew(NODE, now + LEASE);
        assert!(!leases.is_over(NODE, now + LEASE * 2, TIMEOUT));
        leases.renew(NODE, now);
        assert!(!leases.is_over(NODE, now + LEASE * 2, TIMEOUT), "an older heartbeat takes nothing back");
    }
}
