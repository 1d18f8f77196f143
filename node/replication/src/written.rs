//! Tracks the partitions that a client may have written to, so that `WAIT` knows which replicas to wait for, and
//! whether a failover may have lost a write.
//!
//! A write must be recorded before it is sent or run, so that any failover that could lose it comes later. It is
//! forgotten once a `WAIT` has found it on all replicas.
//!
//! For `WAITAOF`, it also holds the client's [`UnloggedWrites`].

use super::unlogged::{UnloggedWrites, destination_database};
use dcache_commands::{Command, InternalFlags, Routing, keys_of};
use dcache_protocol::resp::parse::Args;
use dcache_protocol::{PartitionId, Slot};
use dcache_state::view::View;
use parking_lot::Mutex;
use std::sync::Arc;

/// The writes of one client.
#[derive(Debug, Default)]
pub struct WrittenPartitions {
    /// The writes since the last `WAIT`, which the session records without a lock.
    recent: UnconfirmedWrites,
    /// The earlier writes. A `WAIT` in progress removes those that it confirms.
    awaited: Option<Arc<Mutex<UnconfirmedWrites>>>,
    /// The namespaces without a write log that the client has written to.
    pub unlogged: UnloggedWrites,
}

/// A set of partitions with writes that some replica may lack.
#[derive(Debug, Default)]
pub struct UnconfirmedWrites {
    /// One bit for each partition.
    words: Vec<u64>,
    /// The partition count to which the bits refer, or 0 before the first write.
    partitions: u16,
    /// The reading of the view's failover clock up to which `is_lost` is known.
    checked_until: u64,
    /// Whether a partition has failed over while it was in the set.
    is_lost: bool,
    /// The view's count of stopped nodes at the first script that may have made an unlogged write, until `WAITAOF` has
    /// checked that with every node.
    stops_at_script: Option<u64>,
}

impl WrittenPartitions {
    /// Records a command whose only key is in `slot`, if it may write.
    #[inline]
    pub fn note_single(&mut self, view: &View, command: &Command, slot: Slot) {
        if view.is_guarded() && command.may_write() {
            self.recent.insert(view, slot);
        }
    }

    /// Records the partitions that a command may write to. `first` is the slot of its first key.
    #[inline]
    pub fn note(
        &mut self,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        (database, first): (u16, Option<Slot>),
    ) {
        self.unlogged.note(view, command, args, database);
        if !view.is_guarded() || !command.may_write() {
            return;
        }

        if let Some(slot) = first {
            self.recent.insert(view, slot);
        }
        if !matches!(command.keys, [spec] if spec.is_first_argument()) {
            self.note_other_keys(view, command, args, database);
        }
    }

    /// Returns all unconfirmed writes, for a `WAIT`.
    pub fn for_wait(&mut self, view: &View) -> Arc<Mutex<UnconfirmedWrites>> {
        let awaited = self.awaited.get_or_insert_default();
        awaited.lock().merge(view, std::mem::take(&mut self.recent));
        Arc::clone(awaited)
    }

    fn note_other_keys(&mut self, view: &View, command: &'static Command, args: Args<'_>, database: u16) {
        if command.routing == Routing::Script && view.is_partly_logged() {
            self.recent.stops_at_script.get_or_insert(view.failovers.stops);
        }

        // A script can compute keys, and the node that runs it does not report them.
        if command.routing == Routing::Script || command.internal_flags.has(InternalFlags::FLUSHES) {
            return self.recent.insert_all(view);
        }

        // The destination of a `COPY` has another slot if either database is pinned.
        let database = destination_database(view, command, args, database);
        for key in keys_of(command, args).skip(1) {
            self.recent.insert(view, view.slot_in(database, key));
        }
    }
}

impl UnconfirmedWrites {
    /// Returns whether a failover that `view` knows of may have lost one of the writes.
    pub fn may_be_lost(&mut self, view: &View) -> bool {
        self.follow(view);
        self.is_lost
    }

    /// Returns whether a node may have stopped with the only record of a script's unlogged write.
    pub fn may_lack_script_records(&self, view: &View) -> bool {
        self.stops_at_script.is_some_and(|stops| stops != view.failovers.stops)
    }

    /// Records that no node knows of an unlogged write by one of the scripts.
    pub fn confirm_scripts(&mut self) {
        self.stops_at_script = None;
    }

    /// Removes a partition whose replicas all have the writes.
    pub fn confirm(&mut self, partition: PartitionId) {
        debug_assert!(!self.is_lost, "a new primary cannot confirm the writes of a failed one");

        if let Some(word) = self.words.get_mut(partition.index() / 64) {
            *word &= !(1 << (partition.index() % 64));
        }
    }

    /// Iterates over the partitions in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let is_in = |number: &usize| self.words[number / 64] >> (number % 64) & 1 == 1;
        (0..self.words.len() * 64).filter(is_in).map(|number| PartitionId(number as u16))
    }

    #[inline]
    fn insert(&mut self, view: &View, slot: Slot) {
        self.follow(view);

        self.set(view.partition_of(slot));
    }

    #[inline]
    fn set(&mut self, partition: PartitionId) {
        let index = partition.index();
        self.grow_to(index / 64 + 1);
        self.words[index / 64] |= 1 << (index % 64);
    }

    fn insert_all(&mut self, view: &View) {
        self.follow(view);

        let partitions = usize::from(view.metadata.partitions);
        debug_assert!(partitions.is_power_of_two(), "only a single word can be partly used");

        self.words.clear();
        self.words.resize(partitions.div_ceil(64), u64::MAX >> (64 - partitions.min(64)));
    }

    fn merge(&mut self, view: &View, mut other: UnconfirmedWrites) {
        self.follow(view);
        self.is_lost |= other.may_be_lost(view);
        self.stops_at_script = self.stops_at_script.or(other.stops_at_script);

        self.grow_to(other.words.len());
        for (word, more) in self.words.iter_mut().zip(other.words) {
            *word |= more;
        }
    }

    #[inline]
    fn grow_to(&mut self, words: usize) {
        if words > self.words.len() {
            self.words.resize(words, 0);
        }
    }

    /// Accounts for new splits and failovers. Called before the set grows, so that they count only against earlier writes.
    #[inline]
    fn follow(&mut self, view: &View) {
        if self.checked_until != view.failovers.clock {
            self.check_failovers(view);
        }
    }

    #[cold]
    fn check_failovers(&mut self, view: &View) {
        self.follow_split(view.metadata.partitions);

        let has_failed = self.iter().any(|partition| view.failovers.has_failed_since(partition, self.checked_until));
        self.is_lost |= has_failed;
        self.checked_until = view.failovers.clock;
    }

    /// Replaces each partition with its children.
    fn follow_split(&mut self, partitions: u16) {
        let before = std::mem::replace(&mut self.partitions, partitions);
        if before >= partitions {
            return;
        }

        let parents: Vec<PartitionId> = self.iter().collect();
        self.words.clear();
        for child in parents.into_iter().flat_map(|parent| parent.children(before, partitions)) {
            self.set(child);
        }
    }
}
