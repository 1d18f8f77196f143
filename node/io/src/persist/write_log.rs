//! The write log on disk, and the `log` and `log-sync` threads.
//!
//! A *chain* is a stretch of the log without gaps, in one or more segments. It begins with a checkpoint or a recovery, and
//! counts only once the manifest names it. It is then *live*, unless it was only the window of one save.
//!
//! A failed write is repeated in a new segment. A failed sync ends the chain, because the kernel may have dropped the
//! pages. Writes are then refused until a checkpoint has begun a new one.

use super::Store;
use super::checkpoint::METADATA_RESERVE;
use super::pacing::LogLimit;
use crate::event_loop::unpark_later;
use dcache_base::disk::FileWriter;
use dcache_protocol::Epoch;
use dcache_replication::write_log::{Batch, Durability, WriteLog};
use dcache_storage::manifest;
use dcache_storage::segment::{SegmentId, SegmentWriter};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

/// Maximum time for which a record stays in memory if no reply waits for it.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between syncs if no reply waits for one.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Number of clients that a sync must release for the next one to be delayed. See [`commit_delay`].
const COMMIT_DELAY_CLIENTS_MIN: u64 = 8;

/// The delay for each of those clients, and its upper bound.
const COMMIT_DELAY_PER_CLIENT: Duration = Duration::from_micros(25);
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(1);

/// A cluster member checks its free space whenever the log has grown by this many bytes.
const SPACE_CHECK_BYTES: u64 = 4 << 20;

/// Size up to which the synced log stays in the page cache. After a release, the next write must read its page back.
const CACHED_BYTES_MAX: u64 = 4 << 20;

/// The state of the log's threads.
#[derive(Debug, Default)]
pub(super) struct LogWriter {
    /// LOCK: held during a write.
    tail: Mutex<Tail>,
    /// LOCK: held during a sync; taken before `tail`.
    syncing: Mutex<()>,
    is_live: AtomicBool,
    /// The latest chain whose sync has failed.
    failed_chain: Mutex<Option<u64>>,
    /// Monotonic time of the last sync.
    synced_at: Mutex<Duration>,
    pub limit: LogLimit,
}

/// The end of the log.
#[derive(Debug, Default)]
struct Tail {
    chain: Option<Chain>,
    batch: Batch,
    /// Whether writing `batch` has failed, and must be repeated.
    is_pending: bool,
    /// Number of chains that this process has begun.
    chains: u64,
}

#[derive(Debug)]
struct Chain {
    id: u64,
    /// The segment to append to, or `None` if the next batch starts one.
    segment: Option<SegmentWriter>,
    written: u64,
    synced: u64,
    /// The segments that may have unsynced data, including the current one.
    unsynced: Vec<FileWriter>,
    /// Whether a segment was created since the directory was last synced.
    has_new_segment: bool,
    /// Whether the chain is a window that has ended.
    is_closed: bool,
}

impl Chain {
    fn new(id: u64, offset: u64) -> Chain {
        Chain {
            id,
            segment: None,
            written: offset,
            synced: offset,
            unsynced: Vec::new(),
            has_new_segment: false,
            is_closed: false,
        }
    }
}

impl Tail {
    /// Returns the chain with this `id`. Fails if it has ended.
    fn chain(&mut self, id: u64) -> io::Result<&mut Chain> {
        let chain = self.chain.as_mut().filter(|chain| chain.id == id);
        chain.ok_or_else(|| io::Error::new(io::ErrorKind::Interrupted, "the write log was interrupted"))
    }
}

impl Store {
    pub(super) fn write_log(&self) -> &WriteLog {
        &self.core.replication().write_log
    }

    /// Returns whether the log is in effect, so that a restart would replay it to its end.
    pub fn is_log_live(&self) -> bool {
        self.log.is_live.load(Acquire)
    }

    /// Returns whether a restart would recover all logged keys, including those that were not always logged.
    pub(super) fn is_log_complete(&self) -> bool {
        self.is_log_live() && !self.write_log().has_uncovered_keys()
    }

    /// Returns whether the node has a write log that is neither in effect yet nor failing.
    pub fn is_log_starting(&self) -> bool {
        self.write_log().is_on() && !self.is_log_live() && !self.write_log().is_failing() && self.unreadable().is_none()
    }

    /// Refuses logged writes if the log has been turned on although no file can be written.
    pub(super) fn fail_starting_log(&self, why: &str) {
        let log = self.write_log();
        if log.is_on() && !log.is_failing() {
            log.set_failing(why.into());
        }
    }

    /// Returns the time since the last sync of a live log.
    pub(super) fn since_log_sync(&self) -> Option<Duration> {
        self.is_log_live().then(|| self.monotonic().saturating_sub(*self.log.synced_at.lock()))
    }

    /// Runs one iteration of the `log` thread: writes the buffered records.
    pub fn append_to_log(&self) {
        // The failure has been reported to the node.
        let _ = self.write_tail(&mut self.log.tail.lock());
        self.confirm_logged(Durability::Written);
    }

    /// Runs one iteration of the `log-sync` thread: makes the written records durable.
    pub fn sync_log(&self) {
        // The failure has been reported to the node.
        let _ = self.sync_tail();
        self.confirm_logged(Durability::Synced);
    }

    /// Releases the acknowledgements and commits that wait for `reached`.
    fn confirm_logged(&self, reached: Durability) {
        if self.write_log().is_of_member() && self.write_log().ack_durability() == reached {
            self.core.replicator().confirm_logged();
        }
    }

    fn write_tail(&self, tail: &mut Tail) -> io::Result<()> {
        let was_pending = tail.is_pending;
        if was_pending {
            self.write_batch(tail)?;
        }

        self.write_log().take(&mut tail.batch);
        if tail.batch.has_gap {
            self.end_chain(tail);
        }
        self.write_batch(tail)?;

        if was_pending && self.is_log_live() {
            tracing::info!("the write log can be written again");
            self.write_log().set_healthy();
        }
        Ok(())
    }

    /// Writes the batch. Without a chain it is dropped, because the next checkpoint has its changes.
    fn write_batch(&self, tail: &mut Tail) -> io::Result<()> {
        let was_pending = std::mem::take(&mut tail.is_pending);
        let Some(chain) = tail.chain.as_mut().filter(|chain| !chain.is_closed && !tail.batch.bytes.is_empty()) else {
            return Ok(());
        };

        let result = self.append_frame(chain, &tail.batch);
        match &result {
            Ok(()) if self.is_log_live() => self.write_log().advance(Durability::Written, chain.written),
            Ok(()) => {}
            Err(error) if self.is_log_live() => {
                chain.segment = None;
                tail.is_pending = true;
                if !was_pending {
                    self.report_log_failure(error);
                }
            }
            Err(_) => self.end_chain(tail),
        }
        result
    }

    fn append_frame(&self, chain: &mut Chain, batch: &Batch) -> io::Result<()> {
        debug_assert_eq!(batch.start, chain.written, "a chain has no gaps");

        let is_check_due =
            chain.segment.is_none() || batch.start / SPACE_CHECK_BYTES != batch.end() / SPACE_CHECK_BYTES;
        if is_check_due && self.write_log().is_of_member() {
            self.dir.require_free_space(batch.bytes.len() as u64, METADATA_RESERVE)?;
        }

        let mut segment = match chain.segment.take() {
            Some(segment) => segment,
            None => {
                chain.has_new_segment = true;
                self.dir.create_segment(SegmentId { chain: chain.id, start: batch.start })?
            }
        };
        segment.append(batch, chain.synced)?;

        if chain.unsynced.last().is_none_or(|last| !Arc::ptr_eq(&last.0, &segment.file().0)) {
            chain.unsynced.push(segment.file().clone());
        }
        chain.segment = Some(segment);
        chain.written = batch.end();

        self.counts.bytes_written.fetch_add(batch.bytes.len() as u64, Relaxed);
        Ok(())
    }

    fn sync_tail(&self) -> io::Result<()> {
        let _syncing = self.log.syncing.lock();

        let mut tail = self.log.tail.lock();
        let Some(chain) = tail.chain.as_mut().filter(|chain| chain.synced < chain.written) else { return Ok(()) };
        let id = chain.id;
        let synced = chain.synced;
        let written = chain.written;
        let is_release_due = synced / CACHED_BYTES_MAX != written / CACHED_BYTES_MAX;
        let files = std::mem::take(&mut chain.unsynced);
        let has_new_segment = std::mem::take(&mut chain.has_new_segment);
        drop(tail);

        // A key that was invalidated before these writes must not come back with them.
        self.invalidations.sync();
        let sync = if is_release_due { FileWriter::sync_and_release } else { FileWriter::sync };
        let mut result = files.iter().try_for_each(sync);
        if has_new_segment {
            result = result.and_then(|()| self.dir.sync());
        }
        if result.is_err() {
            self.record_failed_sync(id, synced);
        }

        let mut tail = self.log.tail.lock();
        let chain = tail.chain(id)?;
        match &result {
            Ok(()) => {
                chain.synced = written;
                *self.log.synced_at.lock() = self.monotonic();
                if self.is_log_live() {
                    self.write_log().advance(Durability::Synced, written);
                }
            }
            Err(error) => {
                if self.is_log_live() {
                    self.report_log_failure(error);
                }
                self.end_chain(&mut tail);
            }
        }
        result
    }

    /// Records that the chain `id` is durable only up to `synced`, so that a restart can do without the rest.
    fn record_failed_sync(&self, id: u64, synced: u64) {
        // A checkpoint may be about to list the chain.
        *self.log.failed_chain.lock() = Some(id);

        self.dir.update(|manifest, _| {
            if let Some(chain) = manifest.log.as_mut().filter(|chain| chain.id == id) {
                chain.synced = chain.synced.max(synced);
                chain.has_failed_sync = true;
            }
        });

        // The `disk` thread repeats a failed commit, and reports it.
        let _ = self.dir.commit();
    }

    pub(super) fn has_failed_sync(&self, chain: u64) -> bool {
        *self.log.failed_chain.lock() == Some(chain)
    }

    fn report_log_failure(&self, error: &io::Error) {
        self.counts.errors.fetch_add(1, Relaxed);
        tracing::error!("cannot write to the write log: {error}; refusing logged writes, and retrying");
        self.write_log().set_failing(error.to_string());
    }

    fn end_chain(&self, tail: &mut Tail) {
        tail.chain = None;
        tail.is_pending = false;
        self.log.is_live.store(false, Release);
        self.dir.set_active_chain(None);
    }

    /// Ends the current chain, if any. The records from now on are dropped.
    pub(super) fn abandon_chain(&self) {
        self.end_chain(&mut self.log.tail.lock());
    }

    /// Begins a chain with the next record.
    pub(super) fn begin_chain(&self) -> SegmentId {
        let mut tail = self.log.tail.lock();
        self.end_chain(&mut tail);
        self.write_log().take(&mut tail.batch);

        tail.chains += 1;
        let chain = self.core.config().incarnation.0.wrapping_add(tail.chains << 32);
        let start = tail.batch.end();

        tail.chain = Some(Chain::new(chain, start));
        self.dir.set_active_chain(Some(chain));
        SegmentId { chain, start }
    }

    /// Has the next record start a new segment of the live chain.
    pub(super) fn rotate_log(&self) -> io::Result<SegmentId> {
        let mut tail = self.log.tail.lock();
        self.write_tail(&mut tail)?;

        let id = tail.chain.as_ref().map_or(0, |chain| chain.id);
        let chain = tail.chain(id)?;
        chain.segment = None;
        Ok(SegmentId { chain: id, start: chain.written })
    }

    /// Writes and syncs all records of the chain `id` so far, and returns their end. If `closes` is set, the chain
    /// takes no further ones.
    pub(super) fn flush_chain(&self, id: u64, closes: bool) -> io::Result<u64> {
        let mut tail = self.log.tail.lock();
        self.write_tail(&mut tail)?;
        tail.chain(id)?.is_closed = closes;
        drop(tail);

        self.sync_tail()?;
        Ok(self.log.tail.lock().chain(id)?.synced)
    }

    /// Returns the manifest's chain, if the log is live.
    pub(super) fn live_chain(&self) -> Option<manifest::Chain> {
        self.dir.manifest(|manifest| manifest.log.clone()).filter(|_| self.is_log_live())
    }

    /// Returns the description of a standalone node's live chain that starts at `first`.
    pub(super) fn new_chain(&self, first: SegmentId, synced: u64, rules: u32, epoch: Epoch) -> manifest::Chain {
        manifest::Chain {
            id: first.chain,
            start: first.start,
            synced,
            is_live: true,
            is_encrypted: self.dir.key().is_some(),
            rules,
            epoch,
            writer: self.core.config().incarnation,
            is_of_member: false,
            has_failed_sync: false,
        }
    }

    /// Has the next commit state that the live chain is durable up to `synced`. Returns whether that is news.
    pub(super) fn record_synced(&self, synced: u64) -> bool {
        let Some(live) = self.live_chain().filter(|chain| chain.synced < synced) else { return false };

        self.dir.update(|manifest, _| {
            if let Some(chain) = manifest.log.as_mut().filter(|chain| chain.id == live.id) {
                chain.synced = chain.synced.max(synced);
            }
        });
        true
    }

    /// Puts the chain `id` into effect, once the manifest names it.
    pub(super) fn go_live(&self, id: u64) -> io::Result<()> {
        let mut tail = self.log.tail.lock();
        let chain = tail.chain(id)?;

        *self.log.synced_at.lock() = self.monotonic();
        self.log.is_live.store(true, Release);
        self.write_log().advance(Durability::Synced, chain.synced);
        self.write_log().advance(Durability::Written, chain.written);
        self.write_log().set_healthy();
        Ok(())
    }
}

/// Runs the `log` thread until the process ends. `wake_syncer` wakes the `log-sync` thread.
pub fn run_log(store: &Store, wake_syncer: impl Fn()) {
    let log = store.write_log();
    let thread = std::thread::current();
    log.on_records(Arc::new(move || unpark_later(&thread)));

    loop {
        store.await_checkpoint();

        let written = log.reached(Durability::Written);
        store.append_to_log();

        let was_synced = log.reached(Durability::Synced) >= written;
        if log.is_sync_awaited() || (was_synced && log.reached(Durability::Written) > written) {
            wake_syncer();
        }

        match log.is_recording() {
            true => std::thread::park_timeout(WRITE_INTERVAL),
            false => std::thread::park(),
        }
    }
}

/// Runs the `log-sync` thread until the process ends.
pub fn run_log_sync(store: &Store) {
    let log = store.write_log();
    let thread = std::thread::current();
    log.on_sync_needed(Arc::new(move || unpark_later(&thread)));

    let mut due = Instant::now();
    loop {
        // Writing here saves the wake-up of the `log` thread.
        if log.is_sync_awaited() {
            store.await_checkpoint();
            store.append_to_log();
        }

        let has_unsynced = log.reached(Durability::Synced) < log.reached(Durability::Written) && store.is_log_live();
        let now = Instant::now();

        if !has_unsynced {
            std::thread::park_timeout(if log.is_on() { SYNC_INTERVAL } else { 10 * SYNC_INTERVAL });
        } else if now >= due || log.is_sync_awaited() {
            due = now + SYNC_INTERVAL;
            let released = log.released_waits();
            store.sync_log();
            std::thread::sleep(commit_delay(log.released_waits() - released, now.elapsed()));
        } else {
            std::thread::park_timeout(due - now);
        }
    }
}

/// Returns the pause after a sync that has taken `sync_time` and released some `clients`.
///
/// Without it, the next sync would start before their next requests arrive, and the clients would form two groups that
/// take turns. The pause is never longer than the sync that it saves.
fn commit_delay(clients: u64, sync_time: Duration) -> Duration {
    if clients < COMMIT_DELAY_CLIENTS_MIN {
        return Duration::ZERO;
    }

    let wanted = COMMIT_DELAY_PER_CLIENT.saturating_mul(u32::try_from(clients).unwrap_or(u32::MAX));
    wanted.min(sync_time).min(COMMIT_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::fixture::{execute, serve, start_on};
    use dcache_fixture::disk::FlakyDisk;
    use dcache_protocol::{Consistency, Persist};

    #[test]
    fn unreadable_end_is_skipped_only_after_a_failed_sync() {
        for has_failed in [true, false] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let disk = Arc::new(FlakyDisk::default());
            let start = |count| start_on(Some(disk.clone()), dir.path(), count, Persist::Log, Consistency::Eventual);

            let (store, metadata) = start(1);
            serve(&store, &metadata, "PING\r\n");
            execute(&store, "SET synced 1\r\n");
            store.append_to_log();
            store.sync_log();

            execute(&store, "SET unsynced 1\r\n");
            store.append_to_log();
            if has_failed {
                disk.fails_next_sync.store(true, Relaxed);
                store.sync_log();
            }

            disk.fails_unsynced_reads.store(true, Relaxed);
            let (store, metadata) = start(2);
            let reply = serve(&store, &metadata, "EXISTS synced\r\n");

            assert_eq!(reply == ":1\r\n", has_failed, "{reply}");
            assert_eq!(store.unreadable().is_none(), has_failed);
        }
    }
}
