//! Decides how much memory a write may use in a namespace that cannot evict, depending on who writes.
//!
//! ```text
//!   0 ──────────────────────────► clients stop ──► imports stop ──► the limit
//!                                 └──────── headroom of compressed namespaces ────────┘
//! ```
//!
//! A node that restarts or joins trains its own dictionaries, and may need a few percent more for the same keys. The
//! headroom covers that. Keys that were acknowledged elsewhere may also use the part of the limit that is set aside for
//! buffers, because rejecting them would lose them. Beyond the limit, they need an overdraft (`overdraft.rs`).

use super::{Budget, Reservation, soft};
use crate::stripe::ReclaimUrgency;
use crate::{Engine, Guard, NamespaceId, OutOfMemory};
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of compression and compaction steps for one write.
const STEPS_MAX: usize = 512;

/// The source of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// A client's command.
    Client,
    /// `RESTORE`, which imports and snapshots use.
    Import,
    /// Replication, or a file that the node loads.
    Replica,
}

impl Writer {
    /// Returns the memory that must stay free beside `bytes` of compressed entries that cannot be evicted.
    fn headroom(self, bytes: u64) -> u64 {
        match self {
            Writer::Client => bytes / 8,
            Writer::Import => bytes / 32,
            Writer::Replica => 0,
        }
    }
}

impl Engine {
    /// Like [`Engine::reserve_as`] for a client or an import, which differ only if a namespace is compressed.
    #[inline(always)]
    pub fn reserve_for_command(
        &self,
        writer: impl FnOnce() -> Writer,
        slot: u16,
        namespace: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) -> Result<Guard<'_>, OutOfMemory> {
        let number = self.stripe_of(slot);
        let (stripe, prepared) = match self.compresses() {
            true => self.admit_and_lock(writer(), number, namespace, bytes, now_ms)?,
            false => self.reserve_and_lock_stripe(number, namespace, bytes, now_ms)?,
        };
        Ok(Guard::new(self, number, stripe, slot, prepared))
    }

    /// Like [`Engine::reserve_and_lock`], with the limits that apply to `writer`.
    pub fn reserve_as(
        &self,
        writer: Writer,
        slot: u16,
        namespace: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) -> Result<Guard<'_>, OutOfMemory> {
        let number = self.stripe_of(slot);
        let (stripe, prepared) = self.admit_and_lock(writer, number, namespace, bytes, now_ms)?;
        Ok(Guard::new(self, number, stripe, slot, prepared))
    }

    /// Returns whether a namespace is at its memory limit and cannot evict, so that most writes of clients would be
    /// rejected. The caller must not hold a stripe lock.
    pub fn is_full(&self, namespace: NamespaceId, now_ms: impl FnOnce() -> u64) -> bool {
        let bytes = self.budget.arena.run_bytes_min() as u64;
        let is_short = self.compresses() && self.lacks_headroom(Writer::Client, namespace, bytes);
        (is_short && !self.admit(Writer::Client, namespace, bytes, now_ms())) || self.budget.is_full(namespace)
    }

    fn admit_and_lock(
        &self,
        writer: Writer,
        stripe: usize,
        namespace: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) -> Result<Reservation<'_>, OutOfMemory> {
        if self.compresses() && !self.admit(writer, namespace, bytes, now_ms) && !crate::overdraft::is_allowed() {
            self.budget.of(namespace).refused.fetch_add(1, Relaxed);
            return Err(OutOfMemory);
        }

        let may_exceed =
            writer == Writer::Replica || (writer == Writer::Import && self.compression.is_enabled(namespace));
        let exceeds = || may_exceed && self.budget.is_blocked_by_overhead(namespace, bytes);
        let unreserved = || (self.stripes[stripe].lock(), None);

        if exceeds() {
            return Ok(unreserved());
        }

        // A failed reservation has compacted the dead space, which may be enough.
        self.reserve_and_lock_stripe(stripe, namespace, bytes, now_ms)
            .or_else(|error| exceeds().then(unreserved).ok_or(error))
    }

    /// Returns whether a write leaves the headroom free. If the background job has fallen behind, the write does its work
    /// rather than fail. A load does so from the point at which clients stop, which leaves the rest for its buffers.
    #[inline(never)]
    fn admit(&self, writer: Writer, namespace: NamespaceId, bytes: u64, now_ms: u64) -> bool {
        let budget = &self.budget;
        let limit = budget.arena.limit_bytes();
        let max = budget.of(namespace).max_bytes.load(Relaxed);
        if budget.arena.free_bytes() > limit / 4 + bytes && budget.bytes(namespace) + bytes < max / 4 * 3 {
            return true;
        }

        let compressed = || budget.ids().filter(|id| self.compression.is_enabled(*id));
        if writer != Writer::Client && self.compression.is_enabled(namespace) {
            // A bulk load must not evict keys for space that compression is about to free.
            let settled = self.compression.settled_bytes(namespace).load(Relaxed);
            if budget.bytes(namespace) > settled + limit.min(max) / 4 {
                for _ in (0..2 + bytes / 4096).take(STEPS_MAX) {
                    if !self.compress_namespace(namespace, now_ms, true) {
                        break;
                    }
                }
            }
        }

        // Without headroom, compression must catch up while a new segment still fits.
        let wanted = bytes + if writer == Writer::Replica { 2 * budget.segment_bytes_max } else { 0 };
        let compact = |id| !self.reclaim_anywhere(id, now_ms, ReclaimUrgency::DeadSpace).is_stuck;

        for _ in 0..STEPS_MAX {
            let lacks_headroom = self.lacks_headroom(writer, namespace, wanted);
            if !lacks_headroom && (writer == Writer::Client || !self.should_shrink(namespace)) {
                return true;
            }

            if !compressed().any(|id| self.compress_namespace(id, now_ms, true))
                && !compressed().chain([namespace]).any(compact)
            {
                budget.note_compacted(namespace);
                return writer == Writer::Replica || !lacks_headroom;
            }
        }

        true
    }

    /// Reclaims some dead space if the namespace has grown into the headroom. Returns `false` if there was nothing to do.
    pub(crate) fn compact_headroom(&self, namespace: NamespaceId, now_ms: u64) -> bool {
        if !self.should_shrink(namespace) {
            return false;
        }

        let is_stuck = self.reclaim_anywhere(namespace, now_ms, ReclaimUrgency::DeadSpace).is_stuck;
        if is_stuck {
            self.budget.note_compacted(namespace);
        }

        !is_stuck
    }

    /// Returns whether a namespace has passed the point at which clients stop, and may have dead space. Finding none
    /// takes a scan of all segments, so that is repeated only after the namespace's size has changed.
    fn should_shrink(&self, namespace: NamespaceId) -> bool {
        let bytes = self.budget.bytes(namespace);
        let compacted = self.budget.of(namespace).compacted_bytes.load(Relaxed);
        bytes.abs_diff(compacted) > bytes / 256 && self.lacks_headroom(Writer::Client, namespace, 0)
    }

    /// Returns whether a write would leave too little headroom, even after all possible evictions.
    fn lacks_headroom(&self, writer: Writer, namespace: NamespaceId, bytes: u64) -> bool {
        let budget = &self.budget;
        let compressed = |id| if self.compression.is_enabled(id) { budget.unevictable(id) } else { 0 };
        let own = budget.unevictable(namespace);
        let total: u64 = budget.ids().map(compressed).sum();
        if own == 0 || total == 0 {
            return false;
        }

        let free =
            if writer == Writer::Client { budget.arena.free_bytes() } else { budget.arena.free_with_outside_bytes() };
        let evictable: u64 = budget.ids().filter(|id| budget.is_evictable(*id)).map(|id| budget.surplus(id)).sum();

        free + evictable < bytes + writer.headroom(total)
            || own + bytes + writer.headroom(compressed(namespace)) > soft(budget.of(namespace).max_bytes.load(Relaxed))
    }
}

impl Budget {
    /// Returns the memory charged to a namespace.
    pub fn bytes(&self, namespace: NamespaceId) -> u64 {
        self.of(namespace).bytes.load(Relaxed)
    }

    fn note_compacted(&self, namespace: NamespaceId) {
        self.of(namespace).compacted_bytes.store(self.bytes(namespace), Relaxed);
    }

    pub(super) fn unevictable(&self, namespace: NamespaceId) -> u64 {
        if self.is_evictable(namespace) { self.of(namespace).protected.load(Relaxed) } else { self.bytes(namespace) }
    }

    /// Returns whether only the memory used outside the engine blocks a write, and nothing can be evicted for it.
    fn is_blocked_by_overhead(&self, namespace: NamespaceId, bytes: u64) -> bool {
        let wanted = bytes + self.segment_bytes_max;
        self.arena.free_bytes() < wanted
            && self.arena.free_with_outside_bytes() >= wanted
            && self.unevictable(namespace) > 0
            && !self.must_give_itself(namespace, wanted)
            && self.largest_evictable(u64::MAX).is_none_or(|id| self.surplus(id) < self.pressure_bytes())
    }
}
