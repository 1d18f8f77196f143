//! Delays the first write to a *clean* partition, one that still equals the file from which it was loaded.
//!
//! ```text
//!  write ─► refused, and retried ─► the partition is durably marked dirty ─► the write runs
//! ```
//!
//! The file of a clean partition is loaded again after a crash. That would undo any write, so none runs before the mark
//! is on disk. A cluster keeps the mark in its metadata ([`dcache_cluster::failover::Configuration::clean`]), and a
//! standalone node in its data directory. A partition never becomes clean while it is served.

use super::Replication;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_commands::{Command, InternalFlags, written_keys};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::{DATABASES, PINNED};
use dcache_protocol::resp::parse::Args;
use dcache_protocol::{PartitionId, SLOTS, Slot, SlotRange};
use dcache_state::view::View;
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// The slots of the clean partitions. Unlike partition numbers, they stay valid through a split.
#[derive(Debug)]
pub struct CleanSlots {
    is_clean: Box<[AtomicBool]>,
    count: AtomicUsize,
}

impl Default for CleanSlots {
    fn default() -> CleanSlots {
        CleanSlots { is_clean: (0..SLOTS).map(|_| AtomicBool::new(false)).collect(), count: AtomicUsize::new(0) }
    }
}

impl CleanSlots {
    /// Sets whether the partition with `slots` is clean.
    pub fn set(&self, slots: SlotRange, is_clean: bool) {
        for flag in &self.is_clean[slots.first.index()..=slots.last.index()] {
            match (flag.swap(is_clean, AcqRel), is_clean) {
                (false, true) => _ = self.count.fetch_add(1, AcqRel),
                (true, false) => _ = self.count.fetch_sub(1, AcqRel),
                _ => {}
            }
        }
    }

    /// Returns whether the partition of `slot` is clean.
    #[inline]
    pub fn contains(&self, slot: Slot) -> bool {
        self.is_clean[slot.index()].load(Acquire)
    }

    /// Returns `true` if no partition is clean.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count.load(Acquire) == 0
    }
}

impl Replication {
    /// Fails if the command would write to a clean partition of this node. A retry then succeeds shortly.
    #[inline]
    pub fn require_dirty(
        &self,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> Result<(), WireError> {
        if self.clean.is_empty() || !command.is_write() {
            return Ok(());
        }
        self.require_dirty_keys(view, command, args, database)
    }

    #[inline(never)]
    fn require_dirty_keys(
        &self,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> Result<(), WireError> {
        if command.internal_flags.has(InternalFlags::FLUSHES) {
            // A pinned database is in one slot.
            return match database & PINNED != 0 && command.internal_flags.has(InternalFlags::OF_DATABASE) {
                true => self.require_dirty_slots(view, [view.slot_in(database, b"")]),
                false => self.require_all_dirty(view),
            };
        }

        let slots_in = |database| written_keys(command, args).map(move |key| view.slot_in(database, key));
        match command.name {
            // The target may be a pinned database, in which the key has another slot.
            "copy" | "move" => {
                let databases = (0..DATABASES).map(|number| view.database(number));
                self.require_dirty_slots(view, databases.flat_map(slots_in))
            }
            _ => self.require_dirty_slots(view, slots_in(database)),
        }
    }

    /// Like [`Replication::require_dirty`], for a request that may write to any partition.
    pub fn require_all_dirty(&self, view: &View) -> Result<(), WireError> {
        let count = view.metadata.partitions;
        self.require_dirty_slots(view, (0..count).map(|number| PartitionId(number).slots(count).first))
    }

    /// Like [`Replication::require_dirty`], for writes to `slots`. Their partitions are all marked at once.
    pub fn require_dirty_slots(&self, view: &View, slots: impl IntoIterator<Item = Slot>) -> Result<(), WireError> {
        if self.clean.is_empty() || is_broken(Rule::WritesAwaitTheDirtyMark) {
            return Ok(());
        }

        let clean = slots.into_iter().filter(|slot| self.clean.contains(*slot) && view.is_mine(*slot));
        let partitions: Vec<PartitionId> = clean.map(|slot| view.partition_of(slot)).collect();
        if partitions.is_empty() {
            return Ok(());
        }

        if view.metadata.is_formed() {
            self.proposals.dirty.lock().extend(partitions);
            self.proposals.notify();
        } else {
            self.persist_dirty(&partitions);
        }
        Err(WireError::NotServing)
    }
}
