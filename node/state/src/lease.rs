//! The node's lease, and what the node may serve without one.
//!
//! The metadata leader grants the lease, and promotes no replica in this node's place until it has ended. A node
//! without a lease may also miss invalidations, so it hides its tagged entries: it refuses the requests that could
//! meet them (`replication/guard.rs`). It stops serving once it is isolated.
//! Catching up on the missed invalidations is the job of the `invalidation` module.

use crate::time::{Clock, Time};
use crate::view::Published;
use dcache_cluster::lease::lease_end;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::Engine;
use dcache_protocol::FailureTimeout;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// One node's permission to serve.
#[derive(Debug)]
pub struct Lease {
    clock: Clock,
    /// The cluster's failure timeout in milliseconds.
    failure_timeout_ms: AtomicU64,
    /// End of the lease, in nanoseconds on the monotonic clock.
    until: AtomicU64,
    /// Lease grants that end at or before this time are ignored. In nanoseconds on the monotonic clock.
    revoked_until: AtomicU64,
    /// Start of the current uninterrupted lease, in nanoseconds on the monotonic clock. 0 if the first lease has never
    /// lapsed.
    held_since: AtomicU64,
    /// Set while other nodes may have records that this node lacks. The lease is not used until it has caught up.
    is_behind: AtomicBool,
    /// Set if the cluster has other nodes, which may invalidate entries that this node holds.
    has_others: AtomicBool,
    /// Set once this process has caught up or has been a primary. From then on it may hold entries that it did not get
    /// from another node.
    has_begun: AtomicBool,
    /// LOCK: a leaf lock. Held while hiding or showing tagged entries.
    hiding: Mutex<()>,
    /// The time until which this node may serve without a lease, or `None` before its first lease takes effect.
    /// LOCK: a leaf lock.
    serves_until: Mutex<Option<Duration>>,
}

impl Lease {
    /// Creates the state of a node that has not been granted a lease yet.
    pub fn new(clock: Clock, failure_timeout: FailureTimeout) -> Lease {
        Lease {
            clock,
            failure_timeout_ms: AtomicU64::new(failure_timeout.into()),
            until: AtomicU64::new(0),
            revoked_until: AtomicU64::new(0),
            held_since: AtomicU64::new(0),
            is_behind: AtomicBool::new(false),
            has_others: AtomicBool::new(false),
            has_begun: AtomicBool::new(false),
            hiding: Mutex::default(),
            serves_until: Mutex::default(),
        }
    }

    /// Returns the cluster's failure timeout.
    pub fn failure_timeout(&self) -> FailureTimeout {
        // Only valid values are stored.
        FailureTimeout::try_from(self.failure_timeout_ms.load(Relaxed)).unwrap_or_default()
    }

    /// Sets the failure timeout of a member that has not yet read or received its cluster's metadata.
    pub fn set_failure_timeout(&self, timeout: FailureTimeout) {
        self.failure_timeout_ms.store(timeout.into(), Relaxed);
    }

    /// Returns `true` if a grant that ends at `until` was requested before the lease was revoked, and must be ignored.
    pub fn is_revoked(&self, until: Duration) -> bool {
        nanos(until) <= self.revoked_until.load(Relaxed)
    }

    /// Returns `true` if no lease has been granted or revoked yet.
    pub fn is_first(&self) -> bool {
        self.until.load(Relaxed) == 0 && self.revoked_until.load(Relaxed) == 0
    }

    /// Records that an uninterrupted lease starts at `now`.
    pub fn restart(&self, now: Duration, is_first: bool) {
        // Nothing was served before the first lease, so the time before it does not count as a gap.
        self.held_since.store(if is_first { 0 } else { nanos(now).max(1) }, Relaxed);
    }

    /// Extends the lease to the monotonic time `until`.
    pub fn extend(&self, until: Duration) {
        self.until.fetch_max(nanos(until), Relaxed);
    }

    /// Revokes the lease. Only a grant that is requested after this call can renew it.
    pub fn revoke(&self) {
        self.revoked_until.store(nanos(lease_end(self.now(), self.failure_timeout())), Relaxed);
        self.until.store(0, Relaxed);
    }

    /// Updates Unix time from the wall clock, and revokes the lease if the wall clock has jumped forward.
    ///
    /// A forward jump may mean that the virtual machine was paused. Its monotonic clock stops during a pause, so its
    /// partitions may have been failed over while the lease still appears valid.
    pub fn check_clocks(&self, time: &Time) {
        if time.observe(&self.clock).is_some() {
            self.revoke();
        }
    }

    /// Returns `true` if this node may serve at `now`: its lease guarantees that no replica has been promoted in its
    /// place, and it is not missing any invalidations.
    #[inline]
    pub fn is_held(&self, now: Duration) -> bool {
        self.was_granted(now) && !self.is_missing_invalidations()
    }

    /// Returns `true` if the lease covers `now`, even if the node is still missing invalidations.
    pub fn was_granted(&self, now: Duration) -> bool {
        now.as_nanos() < u128::from(self.until.load(Relaxed))
    }

    /// Returns `true` if the lease has been held without a gap for `time`. In that case, a partition that the node
    /// loses now was switched over rather than failed over.
    pub fn has_been_held_for(&self, time: Duration, now: Duration) -> bool {
        let since = self.held_since.load(Relaxed);
        self.is_held(now) && (since == 0 || nanos(now).saturating_sub(since) >= nanos(time))
    }

    /// Returns `true` if this node may be missing invalidation records.
    #[inline]
    pub fn is_missing_invalidations(&self) -> bool {
        self.is_behind.load(Acquire)
    }

    /// Records whether the node must catch up on invalidations before it serves.
    pub fn set_missing_invalidations(&self, is_missing: bool) {
        self.is_behind.store(is_missing, Release);
    }

    /// Records whether the cluster has other nodes, which can invalidate entries without this one.
    pub fn set_has_others(&self, has_others: bool) {
        self.has_others.store(has_others, Release);
    }

    /// Returns `true` if the node has caught up on invalidations or been a primary, and may therefore hold entries.
    pub fn has_begun(&self) -> bool {
        self.has_begun.load(Acquire)
    }

    /// Records that the node may hold entries from now on.
    pub fn begin(&self) {
        self.has_begun.store(true, Release);
    }

    /// Returns `true` if this process has not fetched its first invalidation records, which could invalidate entries
    /// received now.
    pub fn awaits_first_invalidations(&self, engine: &Engine) -> bool {
        !self.has_begun.load(Acquire) && engine.invalidations().are_used()
    }

    /// Hides tagged entries if this node has no lease, and shows them otherwise. Called before running requests and
    /// applying replicated writes, because invalidations do not wait for a node without a lease.
    #[inline]
    pub fn check(&self, engine: &Engine, now: Duration) {
        if engine.invalidations().hides() != self.may_lack_invalidations(now) {
            self.hide_or_show(engine);
        }
    }

    /// Returns `true` if an invalidation may have completed without this node.
    #[inline]
    pub fn may_lack_invalidations(&self, now: Duration) -> bool {
        self.is_missing_invalidations() || self.has_others.load(Acquire) && !self.is_held(now)
    }

    /// Hides or shows tagged entries. Reads the clock again under the lock, so that a delayed worker cannot undo a
    /// decision based on a later time.
    #[cold]
    pub fn hide_or_show(&self, engine: &Engine) {
        let _in_turn = self.hiding.lock();
        engine.invalidations().hide(self.may_lack_invalidations(self.now()));
    }

    /// Returns `true` if this node must refuse the requests that could meet tagged entries.
    #[inline]
    pub fn hides_tagged(&self, engine: &Engine, views: &Published) -> bool {
        engine.invalidations().hides() && (self.is_missing_invalidations() || !self.may_serve_before_first(views))
    }

    /// Returns `true` if this process has never had a lease, and its cluster is old enough to let it serve without one.
    #[cold]
    pub fn may_serve_before_first(&self, views: &Published) -> bool {
        self.is_first() && !self.has_stopped_serving(views)
    }

    /// Returns `true` if this node must refuse requests for keys, because it may have missed an invalidation.
    #[inline]
    pub fn is_isolated(&self, engine: &Engine, views: &Published) -> bool {
        engine.invalidations().hides() && self.has_stopped_serving(views) && !is_broken(Rule::IsolatedNodesStopServing)
    }

    /// Returns `true` if the time for which the node may serve without a lease is over.
    #[cold]
    pub fn has_stopped_serving(&self, views: &Published) -> bool {
        let now = self.now();
        let serves_until = *self.serves_until.lock();

        // In a cluster of an older release, a new process may serve its empty partitions before its first lease.
        let is_over =
            serves_until.map_or_else(|| views.newest().metadata.invalidation_clock.is_some(), |until| now >= until);
        is_over && self.may_lack_invalidations(now)
    }

    /// Notes that this node has all invalidations, and that none can complete without it before `until`.
    pub fn extend_isolated_reads(&self, until: Duration) {
        let until = Some(until + self.failure_timeout().isolated_reads());
        let mut serves_until = self.serves_until.lock();
        *serves_until = until.max(*serves_until);
    }

    fn now(&self) -> Duration {
        (self.clock.monotonic)()
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
