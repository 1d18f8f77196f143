//! The write log in memory: collects changes for the disk, and holds the replies that depend on them.
//!
//! ```text
//!  worker:  change ─► record ─► buffer ─► hold the reply ·········► send it
//!  log:                         take ─► write ─► eventual replies ─┘  │
//!  log-sync:            take ─► write ─► fdatasync ─► strong replies ─┘
//! ```
//!
//! The log is one stream of records (`write_log/record.rs`), and a *log offset* is a byte position in that stream. It
//! has the changes of the namespaces with `--persist log`. During a *window*, which covers one save, it has those of
//! all namespaces that are saved periodically, so that the save ends at one point in time.
//!
//! The effects of an atomic request are marked as one mini-transaction (`write_log/mini_transaction.rs`). The
//! persistence layer stores the stream. After a restart, `write_log/survey.rs` finds the records that count, and
//! `write_log/replay.rs` applies them.
//!
//! A cluster member also logs its replicas (`write_log/member.rs`).

mod earlier;
mod member;
pub mod mini_transaction;
mod record;
mod replay;
mod survey;
#[cfg(test)]
mod tests;
mod waits;

pub use earlier::{EarlierBase, EarlierStarts, FileOrigin};
pub use member::PendingBase;
pub(super) use member::{LogEnd, Logging, Stream};
pub use replay::{Renewals, Replay, Wanted};
pub use survey::{Link, Survey, Surveyed, Tail};
pub use waits::Durability;
pub(super) use waits::LOG;

use super::effect::Effect;
use super::prefetch::prefetch_bytes;
use super::{LOGGED, NOTHING, Partition, Replication, Replicator, SAVED_WHILE_RUNNING, SYNCED};
use dcache_engine::{Cause, NamespaceId, Tags};
use dcache_protocol::Epoch;
use dcache_state::clients::Wake;
use dcache_state::view::View;
use member::Streams;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64};
use waits::Progress;

/// Size of the buffer at which the writer is woken although no reply waits for it.
const WAKE_BYTES: usize = 256 << 10;

/// Size of the buffer above which records are dropped. The log then has a gap, and needs a new checkpoint.
const BUFFER_BYTES_MAX: usize = 256 << 20;

/// Capacity up to which a buffer is reused.
const SPARE_BYTES_MAX: usize = 4 << 20;

/// Distance and size of the part of the buffer that is prefetched after each record.
const PREFETCH_BYTES: usize = 192;

/// The records that are not on disk yet, and the replies that wait for them.
///
/// The flags that every request reads do not share a cache line with the fields that every write changes.
#[derive(Default)]
#[repr(C)]
pub struct WriteLog {
    /// The flags of the namespaces whose changes are recorded, or 0 if none are.
    recorded: AtomicU16,
    /// Whether replies wait for the log.
    is_on: AtomicBool,
    /// Whether any logged namespace is strong.
    has_strong: AtomicBool,
    /// The epoch at which the logged keys last changed.
    changed_epoch: AtomicU64,
    /// The epoch at which the last complete checkpoint began.
    covered_epoch: AtomicU64,
    wake_writer: OnceLock<Wake>,
    streams: Streams,
    _appended: NextCacheLine,
    /// LOCK: a leaf lock, which is taken under the stripe locks.
    buffer: Mutex<Buffer>,
    /// The offset of the end of the last record.
    end: AtomicU64,
    /// The offset of the end of the last record on which a strong read can depend.
    strong_end: AtomicU64,
    /// Number of mini-transactions that have records but no end record.
    open_mini_transactions: AtomicU32,
    _written: NextCacheLine,
    progress: Progress,
}

/// A marker that makes the following field start a cache line.
#[derive(Default)]
#[repr(align(64))]
struct NextCacheLine;

#[derive(Debug, Default)]
struct Buffer {
    bytes: Vec<u8>,
    /// The offset of the first byte.
    start: u64,
    /// The invalidation time that the records in `bytes` have last stated.
    logical_time: u64,
    /// Whether the log lacks a change that was made since the last [`WriteLog::take`].
    has_gap: bool,
}

/// Consecutive records of the log.
#[derive(Debug, Default)]
pub struct Batch {
    /// The offset of the first byte.
    pub start: u64,
    /// The records.
    pub bytes: Vec<u8>,
    /// Whether changes are missing between the previous batch and the end of this one.
    pub has_gap: bool,
}

impl Batch {
    /// Returns the offset of the end of the last record.
    pub fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

impl std::fmt::Debug for WriteLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteLog").field("recorded", &self.recorded).field("end", &self.end).finish_non_exhaustive()
    }
}

impl Buffer {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

impl WriteLog {
    /// Returns whether any namespace has `--persist log`.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Returns whether commands must take account of the log: it is recording, or the disk refuses writes.
    #[inline]
    pub fn is_in_use(&self) -> bool {
        self.recorded.load(Relaxed) != 0 || self.is_refusing()
    }

    /// Returns whether any changes are being recorded.
    #[inline]
    pub fn is_recording(&self) -> bool {
        self.recorded.load(SeqCst) != 0
    }

    /// Returns the offset of the end of the last record.
    pub fn end(&self) -> u64 {
        self.end.load(Acquire)
    }

    /// Returns whether keys have become logged since the last checkpoint. All partitions then need a new file.
    pub fn has_uncovered_keys(&self) -> bool {
        self.is_on() && self.changed_epoch.load(Acquire) > self.covered_epoch.load(Acquire)
    }

    /// Reports that a checkpoint is complete, which began when the node's view had this `epoch`.
    pub fn note_checkpoint(&self, epoch: Epoch) {
        self.covered_epoch.store(epoch.0, Release);
    }

    /// Returns the size of the records that the writer has not taken yet.
    pub fn buffered_bytes(&self) -> usize {
        self.buffer.lock().bytes.len()
    }

    /// Registers `wake` to be called when there are records to write. Only the first call takes effect.
    pub fn on_records(&self, wake: Wake) {
        self.wake_writer.get_or_init(|| wake);
    }

    /// Replaces `batch` with the buffered records. Its allocation becomes the next buffer.
    pub fn take(&self, batch: &mut Batch) {
        batch.bytes.clear();
        batch.bytes.shrink_to(SPARE_BYTES_MAX);

        let mut buffer = self.buffer.lock();
        std::mem::swap(&mut buffer.bytes, &mut batch.bytes);
        batch.start = buffer.start;
        batch.has_gap = std::mem::take(&mut buffer.has_gap);

        buffer.start = batch.end();
        buffer.logical_time = 0;
    }

    /// Records that memory has changed in a way that the log does not show.
    pub fn mark_gap(&self) {
        self.buffer.lock().has_gap = true;
        self.wake_writer();
    }

    fn wake_writer(&self) {
        if let Some(wake) = self.wake_writer.get() {
            wake();
        }
    }

    /// Calls `encode` to append records to the buffer. Returns the offset of their end.
    #[inline]
    fn append(&self, is_strong: bool, encode: impl FnOnce(&mut Buffer)) -> u64 {
        let mut buffer = self.buffer.lock();
        if buffer.bytes.len() > BUFFER_BYTES_MAX {
            let start = buffer.end();
            *buffer = Buffer { start, has_gap: true, ..Buffer::default() };
        }

        let before = buffer.bytes.len();
        encode(&mut buffer);

        // The writer's core has read this memory last, and the next unlock would wait for it.
        prefetch_bytes(buffer.bytes.as_ptr_range().end.addr() + PREFETCH_BYTES, PREFETCH_BYTES);

        let end = buffer.end();
        self.end.store(end, Release);
        if is_strong {
            self.strong_end.store(end, Release);
        }

        let has_filled = before < WAKE_BYTES && buffer.bytes.len() >= WAKE_BYTES;
        drop(buffer);

        if has_filled {
            self.wake_writer();
        }
        end
    }

    /// Like [`WriteLog::append`], for changes that were made at the invalidation time `logical_time`.
    #[inline]
    fn append_at(&self, logical_time: u64, is_strong: bool, encode: impl FnOnce(&mut Buffer)) -> u64 {
        self.append(is_strong, |buffer| {
            if buffer.logical_time != logical_time {
                buffer.logical_time = logical_time;
                record::put_clock(logical_time, &mut buffer.bytes);
            }
            encode(buffer);
        })
    }

    /// Appends an effect. `is_requested` means that the current request has asked for it, unlike an eviction.
    #[inline]
    fn append_effect(&self, effect: (Tags<'_>, Effect<'_>), logical_time: u64, is_requested: bool, is_strong: bool) {
        self.append_at(logical_time, is_strong, |buffer| {
            let mini_transaction = if is_requested { self.join_mini_transaction(buffer.end()) } else { None };
            record::put_effect(mini_transaction, effect, &mut buffer.bytes);
        });
    }

    /// Records that loading has left out a key of a namespace with the flags `kind`.
    pub(super) fn note_omission(&self, kind: u16) {
        if !self.is_of_member() {
            self.mark_gap();
        } else if kind & LOGGED != 0 {
            self.streams.omissions.fetch_add(1, Relaxed);
        }
    }
}

impl Replication {
    /// Records a change to a partition without replicas, if its namespace is being recorded.
    #[inline]
    pub(super) fn record_change(
        &self,
        partition: &Partition,
        namespace: NamespaceId,
        effect: (Tags<'_>, Effect<'_>),
        cause: Option<Cause>,
    ) {
        let log = &self.write_log;
        let kind = self.kind(namespace);
        if kind & log.recorded.load(Relaxed) == 0 {
            return;
        }

        if partition.is_loading.load(Acquire) {
            // A key that is only on disk would come back after the next crash, even if a client has deleted it.
            if cause == Some(Cause::Evicted) {
                log.mark_gap();
            }
            return;
        }

        let is_requested = cause.is_none_or(|cause| cause == Cause::Deleted);
        match log.is_of_member() {
            true => self.record_unreplicated(partition, effect, is_requested, kind & SYNCED != 0),
            false => log.append_effect(effect, self.invalidations.clock(), is_requested, kind & SYNCED != 0),
        }
    }

    /// Records that the partitions without replicas have lost the keys of `database`, or all keys.
    ///
    /// While the log is recording, the caller holds locks on all slots. The flush thus has one place in the log.
    pub fn record_flush(&self, database: Option<u16>) {
        let log = &self.write_log;
        if !log.is_recording() {
            return;
        }

        let effect = (Tags::NONE, Effect::Clear { database });
        let has_strong = log.has_strong.load(Relaxed);
        let partitions = self.table().into_iter().flat_map(|table| &table.list);

        for partition in partitions.filter(|partition| partition.alone.load(Acquire) != 0) {
            partition.tap_unlogged(effect);
            if log.is_of_member() {
                self.record_unreplicated(partition, effect, true, has_strong);
            }
        }

        if !log.is_of_member() {
            log.append_effect(effect, self.invalidations.clock(), true, has_strong);
        }
    }
}

impl Replicator<'_> {
    /// Starts or stops logging, as the namespaces in `view` require. `is_serving` means that a standalone node may
    /// already have taken writes.
    pub(super) fn configure_write_log(&self, view: &View, is_serving: bool) {
        let log = &self.replication.write_log;
        let metadata = &view.metadata;
        let logged = || view.namespaces().filter(|(_, spec)| metadata.is_logged(spec));

        log.has_strong.store(logged().any(|(id, _)| self.replication.kind(id) & SYNCED != 0), Relaxed);
        log.streams
            .may_evict
            .store(logged().any(|(_, spec)| spec.eviction != dcache_protocol::Eviction::None), Relaxed);

        let is_on = logged().next().is_some();
        let changed_epoch = metadata.log_history.latest();
        if is_on == log.is_on() {
            // The history has no changes from before the end of an upgrade.
            let has_changed = is_on && self.view().metadata.logged_keys() != metadata.logged_keys();
            log.changed_epoch.fetch_max(if has_changed { view.epoch().0 } else { changed_epoch.0 }, Release);
            return;
        }

        log.changed_epoch.store(changed_epoch.0, Release);

        if !metadata.is_formed() {
            return self.switch_write_log(is_on, is_serving);
        }

        // A member's chain must get no record of a standalone node.
        log.mark_gap();
        log.streams.is_on.store(is_on, SeqCst);
        let holds_partitions = self.replication.reset_streams();
        self.switch_write_log(is_on, holds_partitions);
        log.request_base();
    }

    /// Ends the log of a standalone node that joins a cluster.
    pub(super) fn end_standalone_log(&self) {
        if self.replication.write_log.is_on() {
            self.switch_write_log(false, true);
        }
        self.set_log_window(false);
    }

    fn switch_write_log(&self, is_on: bool, is_serving: bool) {
        let log = &self.replication.write_log;

        // The gap spans the whole change, so the log that is on disk gets no part of a mini-transaction.
        log.mark_gap();
        self.set_recorded(LOGGED, is_on);
        log.mark_gap();

        log.progress.restart((is_on && is_serving).then(|| self.now()));
        log.is_on.store(is_on, Relaxed);
        log.release_waiters();
    }

    /// Opens or closes a window. The records from after it is closed must not be stored, because their
    /// mini-transactions are incomplete.
    pub fn set_log_window(&self, is_open: bool) {
        self.set_recorded(SAVED_WHILE_RUNNING, is_open);
        self.replication.write_log.wake_writer();
    }

    /// Waits for the flushes that began before the log was recording, and therefore hold no locks.
    pub fn await_unrecorded_flushes(&self) {
        self.locks.await_all_announced();
    }

    fn set_recorded(&self, flag: u16, is_set: bool) {
        let recorded = &self.replication.write_log.recorded;
        match is_set {
            true => recorded.fetch_or(flag, SeqCst),
            false => recorded.fetch_and(!flag, SeqCst),
        };

        for partition in self.replication.table().into_iter().flat_map(|table| &table.list) {
            let _roles = partition.roles.lock();
            partition.is_recorded.store(recorded.load(SeqCst) != 0, Relaxed);
            if partition.role.load(Relaxed) == NOTHING {
                partition.update_unreplicated_slots(self.engine);
            }
        }
    }
}
