//! Detects that a peer may have notifications for this node's listeners that do not arrive.
//!
//! A node with listeners sends each peer a batch at least twice a second, if necessary an empty one. The reply says how far
//! the peer's own queue reaches. Once this node has received that much, it is *current* as of the time when it sent the
//! batch. Only the send time counts, so a delayed request or reply never makes a node look more current than it is.

use dcache_cluster::lease::DRIFT_PER_MILLE;
use dcache_protocol::FailureTimeout;
use std::time::Duration;

/// Maximum interval between the batches of a node with listeners, at the default failure timeout.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// This node's progress in receiving one peer's notifications.
#[derive(Debug, Default)]
pub(super) struct Contact {
    /// Everything that the peer had queued at this time has arrived. `None` while no listener depends on the peer.
    current_at: Option<Duration>,
    /// The number of the peer's next entry.
    received: u64,
    /// The oldest check whose entries have not all arrived.
    pending: Option<Check>,
    checked_at: Duration,
    /// The time at which this node noticed that it needs a newer check. Its own pauses do not count as the peer's silence.
    overdue_since: Option<Duration>,
    /// The time of the last [`Silence::Short`].
    reported_at: Duration,
}

/// A peer's report on its queue for this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Check {
    pub sent_at: Duration,
    /// The number of the entry after the last unacknowledged one, or 0 if there is none.
    pub end: u64,
}

/// The length of a peer's silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// Tracked keys must be invalidated.
    Short,
    /// The silence has outlasted a failover, so subscribers must be disconnected too.
    Long,
}

/// Returns how long after its last check a peer is sure to regard its subscribers as out of date, on any clock.
pub(super) fn lapse_timeout(timeout: FailureTimeout) -> Duration {
    timeout.gateway_retry() + timeout.gateway_retry() * DRIFT_PER_MILLE * 5 / 2 / 1000
}

impl Contact {
    /// Starts or continues to watch the peer, and reports its silence. `allowance` is the extra time for a busy node.
    pub fn watch(&mut self, now: Duration, timeout: FailureTimeout, allowance: Duration) -> Option<Silence> {
        let current_at = *self.current_at.get_or_insert(now);
        if now < current_at + timeout.scale(CHECK_INTERVAL) {
            return None;
        }

        let since = *self.overdue_since.get_or_insert(now);
        if now >= since + timeout.gateway_retry() + allowance {
            // The present subscribers are disconnected, and later ones need nothing older.
            self.advance(now);
            return Some(Silence::Long);
        }

        if now < since.max(self.reported_at) + timeout.forward() {
            return None;
        }
        self.reported_at = now;
        Some(Silence::Short)
    }

    /// Stops watching the peer.
    pub fn stop(&mut self) {
        self.current_at = None;
        self.pending = None;
        self.overdue_since = None;
    }

    /// Returns `true` if the peer may have stopped waiting for this node, and so have completed a `PUBLISH` without it.
    pub fn has_lapsed(&self, now: Duration, timeout: FailureTimeout) -> bool {
        self.current_at.is_some_and(|at| now >= at + timeout.gateway_retry())
    }

    /// Returns `true` if a batch must be sent even if it is empty.
    pub fn is_check_due(&self, now: Duration, timeout: FailureTimeout) -> bool {
        self.current_at.is_some() && now >= self.checked_at + timeout.scale(CHECK_INTERVAL)
    }

    /// Records that a batch has been sent.
    pub fn note_sent(&mut self, now: Duration) {
        self.checked_at = now;
    }

    /// Records the reply to a batch.
    pub fn note_check(&mut self, check: Check) {
        if check.end <= self.received {
            self.pending = None;
            self.advance(check.sent_at);
        } else {
            self.pending.get_or_insert(check);
        }
    }

    /// Records that the peer's entries below the number `end` have arrived.
    pub fn note_received(&mut self, end: u64) {
        self.received = end;

        if let Some(check) = self.pending.take_if(|check| check.end <= end) {
            self.advance(check.sent_at);
        }
    }

    fn advance(&mut self, to: Duration) {
        if self.current_at.is_some_and(|at| at <= to) {
            self.current_at = Some(to);
            self.overdue_since = None;
        }
    }
}
