//! The write log of a cluster member, in which each partition has its own *stream* of records.
//!
//! ```text
//!  Stopped ─ a save notes its offset ───► Started ─ its file is durable ─► Based
//!     ▲                                                                      │
//!     └──────────── the store is cleared, or the partition is dropped ───────┘
//! ```
//!
//! A stream continues one saved state, its *base*. A primary logs an entry when it makes the change, and a replica when
//! it receives it. A node would therefore recover what it would have if it were promoted, including the records of open
//! rounds. Without a base, a primary serves no logged keys and a learner is not admitted.
//!
//! A replica acknowledges an entry once it is written, or synced if any logged namespace is strong. A primary's commit
//! waits in the same way. Entries of other namespaces are not logged, and wait only for earlier ones that are.

use super::record;
use super::waits::LOG;
use super::{Durability, Link, WriteLog};
use crate::commit_wait::CommitWait;
use crate::effect::{self, Effect};
use crate::{Partition, PartitionState, Replication, Replicator, round_records};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::{Entry, OnDisk, Position, Replica, ReplicaOutput, Restart};
use dcache_engine::Tags;
use dcache_protocol::{PartitionId, SlotRange};
use dcache_state::clients::Wake;
use dcache_state::view::View;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// The node-wide state of the streams.
#[derive(Default)]
pub(super) struct Streams {
    /// Whether this node is in a cluster that has a logged namespace.
    pub is_on: AtomicBool,
    /// Whether a logged namespace may evict keys.
    pub may_evict: AtomicBool,
    /// Number of logged keys that recoveries have left out.
    pub omissions: AtomicU64,
    is_base_wanted: AtomicBool,
    /// The first slots of the partitions that wait for the disk. LOCK: a leaf lock.
    waiting: Mutex<Vec<u16>>,
    wake_saver: OnceLock<Wake>,
    send_acks: OnceLock<Wake>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Stopped,
    Started,
    Based,
}

/// The state of one partition's stream.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    stage: Stage,
    /// Whether this node held the partition when the log was turned on. It then serves it without a base.
    is_exempt: bool,
    /// Number of times that the stream has stopped.
    stops: u64,
    /// The first sequence number and the end offset of each record that is awaited, oldest first.
    pending: VecDeque<(u64, u64)>,
}

/// A base that is not durable yet.
#[derive(Clone, Copy, Debug)]
pub struct PendingBase {
    /// The place from which the log continues the base.
    pub link: Link,
    slots: SlotRange,
    stops: u64,
}

/// The role of a primary's entry in the write log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Logging {
    Omitted,
    /// A change that the current request has asked for, and that belongs to its mini-transaction.
    Requested,
    /// An expiry or an eviction.
    Background,
    /// A record of a round.
    Round,
}

/// The state of a replica's log before a step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogEnd {
    is_receiving: bool,
    applied: Position,
    last: Position,
    discarded: u64,
}

impl LogEnd {
    pub fn of(replica: &Replica) -> LogEnd {
        LogEnd {
            is_receiving: !replica.is_primary() && replica.has_data(),
            applied: replica.applied(),
            last: replica.last(),
            discarded: replica.discarded(),
        }
    }
}

impl Stream {
    /// Returns whether the partition would be recovered up to its logged entries.
    pub fn is_based(&self) -> bool {
        self.stage == Stage::Based
    }
}

impl WriteLog {
    /// Returns whether this node is in a cluster that has a logged namespace.
    #[inline]
    pub fn is_of_member(&self) -> bool {
        self.streams.is_on.load(Relaxed)
    }

    /// Returns whether a partition may need a base.
    pub fn is_base_wanted(&self) -> bool {
        self.streams.is_base_wanted.load(Acquire)
    }

    /// Resets [`WriteLog::is_base_wanted`]. Call this before listing the partitions.
    pub fn clear_base_request(&self) {
        self.streams.is_base_wanted.store(false, SeqCst);
    }

    /// Registers `wake` to be called when a partition needs a base. Only the first call takes effect.
    pub fn on_base_wanted(&self, wake: Wake) {
        self.streams.wake_saver.get_or_init(|| wake);
    }

    /// Registers `send` to be called when the disk's progress has queued replication messages. Only the first call
    /// takes effect.
    pub fn on_acks(&self, send: Wake) {
        self.streams.send_acks.get_or_init(|| send);
    }

    /// Returns the state that an entry must reach before it is acknowledged.
    pub fn ack_durability(&self) -> Durability {
        let is_strong = self.has_strong.load(Relaxed) && !is_broken(Rule::StrongRepliesAwaitTheSync);
        if is_strong { Durability::Synced } else { Durability::Written }
    }

    /// Returns a wait for all records so far, for a round in a partition without replicas.
    pub(crate) fn wait_for_end(&self) -> CommitWait {
        let term = self.ack_durability() as u64;
        CommitWait { partition: LOG, term, seq: self.end(), start: 0, end: 0, is_read: false, hangs_up: false }
    }

    /// Requests a sync of all records so far, and returns a wait for it. Returns `None` if the log is not in effect.
    pub fn wait_for_sync(&self) -> Option<CommitWait> {
        if !self.is_on() || self.is_starting() {
            return None;
        }

        let wait = CommitWait { term: Durability::Synced as u64, ..self.wait_for_end() };
        self.request_sync(wait.seq);
        Some(wait)
    }

    pub(super) fn request_base(&self) {
        if !self.streams.is_base_wanted.swap(true, SeqCst)
            && let Some(wake) = self.streams.wake_saver.get()
        {
            wake();
        }
    }

    /// Has the log reach `offset` as soon as possible.
    fn hurry(&self, offset: u64) {
        match self.ack_durability() {
            Durability::Synced => self.request_sync(offset),
            Durability::Written => self.wake_writer(),
        }
    }

    /// Lists a partition for [`Replicator::confirm_logged`]. This must precede any check of the log's progress.
    fn add_waiting(&self, partition: &Partition) {
        if !partition.awaits_log.swap(true, SeqCst) {
            self.streams.waiting.lock().push(partition.slots.first.number());
        }
    }
}

impl Replication {
    /// Logs a change to a partition without replicas.
    pub(super) fn record_unreplicated(
        &self,
        partition: &Partition,
        effect: (Tags<'_>, Effect<'_>),
        is_requested: bool,
        is_strong: bool,
    ) {
        self.write_log.append_at(self.invalidations.clock(), is_strong, |buffer| {
            let mini_transaction = if is_requested { self.write_log.join_mini_transaction(buffer.end()) } else { None };

            record::put_entry_head(partition.slots, mini_transaction, Position::default(), &mut buffer.bytes);
            effect::push_to_chunk(effect, &mut buffer.bytes);
        });
    }

    /// Logs the entry that a primary has just appended, or a round's record in a partition without replicas.
    pub(crate) fn record_entry(
        &self,
        partition: &Partition,
        state: &mut PartitionState,
        bytes: &[u8],
        logging: Logging,
    ) {
        let log = &self.write_log;
        if logging == Logging::Omitted || !log.is_of_member() {
            return;
        }

        let position = state.replica.as_ref().map(Replica::last).unwrap_or_default();
        let has_strong = log.has_strong.load(Relaxed);

        // Otherwise only the reply waits for the disk.
        let awaited = state.replica.as_mut().filter(|_| has_strong || logging == Logging::Round);
        if awaited.is_some() {
            log.add_waiting(partition);
        }

        let end = log.append_at(self.invalidations.clock(), has_strong, |buffer| {
            let mini_transaction =
                if logging == Logging::Requested { log.join_mini_transaction(buffer.end()) } else { None };
            record::put_entry(partition.slots, mini_transaction, position, bytes, &mut buffer.bytes);
        });

        if let Some(replica) = awaited {
            replica.await_disk(position.seq);
            state.stream.pending.push_back((position.seq, end));
            log.hurry(end);
        }
    }

    /// Returns whether an entry from the primary belongs in the write log.
    fn is_logged_entry(&self, view: &View, bytes: &[u8]) -> bool {
        let is_logged = |effect: Effect<'_>| {
            let namespace = effect.place().map(|(database, _, key)| view.namespace_of(database, key));
            namespace.is_none_or(|namespace| self.is_logged(namespace))
        };
        let has_logged_effect = |bytes| effect::decode_tagged(bytes).is_some_and(|(_, effect)| is_logged(effect));

        match round_records::is_record(bytes) {
            true if is_broken(Rule::RoundRecordsAreLogged) => false,
            true => round_records::undo_effect(bytes).is_none_or(has_logged_effect),
            false => has_logged_effect(bytes),
        }
    }

    /// Returns a replica's entries after `after` that belong in the write log.
    fn logged_entries<'r>(&self, view: &View, replica: &'r Replica, after: Position) -> Vec<&'r Entry> {
        let entries = (after.seq + 1..=replica.last().seq).filter_map(|seq| replica.entry(seq));
        entries.filter(|entry| self.is_logged_entry(view, &entry.effect)).collect()
    }

    /// Ends a partition's stream. Its earlier records stay valid.
    pub(crate) fn stop_stream(&self, partition: &Partition, stream: &mut Stream) {
        let log = &self.write_log;
        if stream.stage != Stage::Stopped {
            log.append(false, |buffer| record::put_stop(partition.slots, &mut buffer.bytes));
        }

        *stream = Stream { stops: stream.stops + 1, ..Stream::default() };
        partition.lacks_base.store(log.is_of_member(), Release);
    }

    /// Asks for a base if a partition without replicas needs one.
    pub(crate) fn continue_stream_alone(&self, stream: &Stream) {
        if self.write_log.is_of_member() && !stream.is_based() {
            self.write_log.request_base();
        }
    }

    /// Returns the wait that replaces the commit of the entry `seq`, if the partition has lost its replicas meanwhile.
    pub(crate) fn wait_for_pending(&self, stream: &Stream, seq: u64) -> Option<CommitWait> {
        let (_, end) = stream.pending.iter().rfind(|(first, _)| *first <= seq)?;
        Some(CommitWait { seq: *end, ..self.write_log.wait_for_end() })
    }

    /// Calls `wake` once the entry `seq` of a partition that has lost its replicas is on disk.
    pub(crate) fn wake_when_logged(&self, stream: &Stream, seq: u64, wake: Wake) {
        match self.wait_for_pending(stream, seq) {
            Some(wait) => self.write_log.wait_for(&wait, wake),
            None => wake(),
        }
    }

    /// Resets every stream, because the log was turned on or off. Returns whether this node holds any partition.
    pub(super) fn reset_streams(&self) -> bool {
        let is_on = self.write_log.is_of_member();
        let mut holds_any = false;

        for partition in self.partitions.get().into_iter().flat_map(|table| &table.list) {
            let mut state = partition.state.lock();
            let has_data = state.replica.as_mut().is_some_and(|replica| {
                replica.take_restart();
                replica.has_data()
            });

            let is_exempt = has_data || partition.alone.load(Acquire) != 0;
            holds_any |= is_exempt;
            state.stream = Stream { is_exempt, stops: state.stream.stops + 1, ..Stream::default() };
            partition.lacks_base.store(is_on && !is_exempt, Release);

            // The next step updates the state machine's limit.
            self.write_log.add_waiting(partition);
        }
        holds_any
    }
}

impl Replicator<'_> {
    /// Logs what a replica has received since `before`, and reports the progress of the disk to its state machine.
    pub(crate) fn follow_replica(
        &self,
        partition: &Partition,
        (replica, stream): (&mut Replica, &mut Stream),
        before: LogEnd,
        now: Duration,
        outputs: &mut Vec<ReplicaOutput>,
    ) {
        let log = &self.replication.write_log;
        if !log.is_of_member() {
            return replica.set_on_disk(now, OnDisk::Unlimited, outputs);
        }

        if !self.stop_if_restarted(partition, replica, stream) && before.is_receiving {
            self.record_received(partition, replica, stream, before);
        }
        if stream.stage == Stage::Stopped && replica.final_position().is_some() {
            log.request_base();
        }

        self.drop_durable(partition, stream, replica.is_primary());
        replica.set_on_disk(now, self.on_disk(replica, stream), outputs);
    }

    /// Stops the stream if the store no longer follows from it. Returns whether the replica's log has restarted.
    pub(crate) fn stop_if_restarted(&self, partition: &Partition, replica: &mut Replica, stream: &mut Stream) -> bool {
        let log = &self.replication.write_log;
        let Some(restart) = replica.take_restart().filter(|_| log.is_of_member()) else { return false };

        if restart == Restart::AfterLoss || log.streams.may_evict.load(Relaxed) {
            self.replication.stop_stream(partition, stream);
            log.request_base();
        }
        true
    }

    fn record_received(&self, partition: &Partition, replica: &Replica, stream: &mut Stream, before: LogEnd) {
        let is_cut = replica.discarded() > before.discarded;
        let after = if is_cut { before.applied } else { before.last };
        if !is_cut && replica.last() == after {
            return;
        }

        let entries = self.replication.logged_entries(&self.view(), replica, after);
        if !is_cut && entries.is_empty() {
            return;
        }

        // One append is atomic on disk, so the entries of a group stay together.
        let log = &self.replication.write_log;
        let end = log.append_at(self.engine.invalidations().clock(), false, |buffer| {
            put_entries(partition.slots, is_cut.then_some(after), &entries, &mut buffer.bytes);
        });

        if is_cut {
            stream.pending.retain(|(seq, _)| *seq <= after.seq);
        }
        stream.pending.push_back((after.seq + 1, end));
        log.hurry(end);
    }

    /// Forgets the records that no longer hold anything up.
    fn drop_durable(&self, partition: &Partition, stream: &mut Stream, is_primary: bool) {
        let log = &self.replication.write_log;
        if stream.pending.is_empty() {
            return;
        }
        log.add_waiting(partition);

        // A failing primary refuses logged writes, and must not stall the others. A failing replica is dropped.
        let is_unavailable = is_primary && log.is_unavailable();
        let is_waived = stream.is_exempt && log.is_waived();
        if is_unavailable || is_waived || (!is_primary && is_broken(Rule::AcksAwaitTheLog)) {
            stream.pending.clear();
        } else if stream.is_based() {
            let reached = log.reached(log.ack_durability());
            let durable = stream.pending.partition_point(|(_, end)| *end <= reached);
            stream.pending.drain(..durable);
        }
    }

    fn on_disk(&self, replica: &Replica, stream: &Stream) -> OnDisk {
        let is_learner = !replica.configuration().in_sync.contains(&self.config.member());
        if is_learner && !stream.is_based() {
            return if is_broken(Rule::LearnersAwaitTheirFiles) { OnDisk::Unlimited } else { OnDisk::Nothing };
        }

        match stream.pending.front() {
            Some((seq, _)) => OnDisk::Through(seq - 1),
            None if replica.is_primary() => OnDisk::Unlimited,
            None => OnDisk::Through(replica.last().seq),
        }
    }

    /// Acknowledges and commits the entries that have reached the disk.
    pub fn confirm_logged(&self) {
        let log = &self.replication.write_log;
        let waiting = std::mem::take(&mut *log.streams.waiting.lock());

        for (number, partition) in waiting.iter().filter_map(|slot| self.replication.of_slot(*slot)) {
            partition.awaits_log.store(false, SeqCst);
            self.step(number, partition, |_, _, _| ());
        }

        if let Some(send) = log.streams.send_acks.get().filter(|_| !waiting.is_empty()) {
            send();
        }
    }

    /// Makes the state at `position` a base for the partition's later records. The caller holds the `state` lock.
    pub(crate) fn start_stream(
        &self,
        partition: &Partition,
        state: &mut PartitionState,
        position: Position,
        is_adopted: bool,
    ) -> PendingBase {
        let log = &self.replication.write_log;
        let mut link = Link { from: log.end(), position, is_lossy: false, is_adopted };

        if let Some(replica) = &state.replica {
            link.position = replica.applied();
            link.is_lossy = replica.is_lossy() && log.streams.may_evict.load(Relaxed);

            // The base lacks the unapplied entries, which may have been acknowledged.
            let unapplied = self.replication.logged_entries(&self.view(), replica, link.position);
            if !unapplied.is_empty() {
                let cut = Some(link.position);
                log.append(false, |buffer| put_entries(partition.slots, cut, &unapplied, &mut buffer.bytes));
            }
        }

        if state.stream.stage == Stage::Stopped {
            state.stream.stage = Stage::Started;
        }
        PendingBase { link, slots: partition.slots, stops: state.stream.stops }
    }

    /// Makes the state at `position`, which has just been loaded, the partition's base.
    pub fn adopt_state(&self, number: PartitionId, position: Position) -> Option<PendingBase> {
        let partition = self.replication.of(number)?;

        Some(self.start_stream(partition, &mut partition.state.lock(), position, true))
    }

    /// Reports that a base and its link are durable. Call [`Replicator::confirm_logged`] afterwards.
    pub fn confirm_base(&self, base: PendingBase) {
        let Some((_, partition)) = self.replication.of_slot(base.slots.first.number()) else { return };
        let mut state = partition.state.lock();

        if partition.slots == base.slots && state.stream.stops == base.stops {
            state.stream.stage = Stage::Based;
            partition.lacks_base.store(false, Release);
            self.replication.write_log.add_waiting(partition);
        }
    }

    /// Returns whether the partition would be recovered up to its logged entries.
    pub fn is_based(&self, number: PartitionId) -> bool {
        self.replication.of(number).is_some_and(|partition| partition.state.lock().stream.is_based())
    }

    /// Ends a partition's stream, so that it needs a new base.
    pub fn give_up_base(&self, number: PartitionId) {
        if let Some(partition) = self.replication.of(number) {
            self.replication.stop_stream(partition, &mut partition.state.lock().stream);
            self.step(number, partition, |_, _, _| ());
        }
    }

    /// Returns a count that increases when loading drops a logged key, which the log does not record.
    pub fn unlogged_removals(&self) -> u64 {
        let streams = &self.replication.write_log.streams;
        let evictions: u64 = self.engine.stats().iter().map(|stats| stats.evictions).sum();

        streams.omissions.load(Relaxed) + if streams.may_evict.load(Relaxed) { evictions } else { 0 }
    }
}

/// Appends a replica's entries. They replace those after `cut`, if that is set.
fn put_entries(slots: SlotRange, cut: Option<Position>, entries: &[&Entry], out: &mut Vec<u8>) {
    if let Some(after) = cut {
        record::put_cut(slots, after, out);
    }
    for entry in entries {
        record::put_entry(slots, None, entry.position, &entry.effect, out);
    }
}
