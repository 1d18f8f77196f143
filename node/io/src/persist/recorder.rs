//! The `recorder` thread, which puts flushes, invalidations and the first writes of clean partitions on record.
//!
//! ```text
//! worker:  update the manifest ─► queue the I/O ─► hold the reply ···············► send it
//! recorder:                       commit the manifest, append to `marks.log` ──────────┘
//! ```
//!
//! Workers never wait for the disk, and take no lock that is held during I/O. A disk that hangs therefore delays only
//! the replies to flushes and invalidations. The thread is separate from the `disk` thread, which spends seconds on a
//! large file.
//!
//! If a write fails, the replies that depend on it become errors. The `disk` thread retries until the disk has caught
//! up with memory.

use super::Store;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::{PartitionId, SlotRange};
use dcache_replication::persistence_hook::PersistenceHook;
use dcache_state::clients::Wake;
use dcache_storage::manifest::Chain;
use dcache_storage::{ALL_SLOTS, KEPT_DIR};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

/// Maximum size of the queued invalidation records. Beyond it, the log is removed and later rewritten from memory.
const QUEUE_BYTES_MAX: usize = 16 << 20;

/// The work that is waiting for the recorder thread.
#[derive(Default)]
pub(super) struct Recorder {
    queue: Mutex<Queue>,
    /// Whether the last attempt failed. LOCK: held while queued work is carried out, so that it completes in order.
    is_failing: Mutex<bool>,
    wake: OnceLock<Wake>,
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recorder").finish_non_exhaustive()
    }
}

/// The queued invalidation records. Discarded files are tracked by the directory itself.
#[derive(Debug, Default)]
struct Queue {
    /// The number of the newest write, or 0 if the queue is empty.
    newest: u64,
    /// Whether a record was dropped. A log that lacks a record must not be loaded, so it is removed.
    has_gap: bool,
    records: Vec<Vec<u8>>,
    bytes: usize,
    /// The clean partitions for which a write is waiting. After a failure, the write asks again.
    dirty: BTreeSet<PartitionId>,
}

impl Queue {
    fn push(&mut self, record: &[u8]) {
        self.bytes += record.len() + size_of::<Vec<u8>>();
        self.has_gap |= self.bytes > QUEUE_BYTES_MAX && !self.records.is_empty();
        match self.has_gap {
            true => self.records = Vec::new(),
            false => self.records.push(record.to_vec()),
        }
    }
}

/// The hook through which `dcache-replication` reports discarded partitions and invalidations to the store.
pub(super) struct StoreHook(pub Weak<Store>);

impl PersistenceHook for StoreHook {
    fn discard(&self, slots: Option<SlotRange>, database: Option<u16>) {
        let Some(store) = self.0.upgrade() else { return };
        let view = store.core.view();

        if slots.is_none() && database.is_none() {
            store.dir.flush_kept();
        }

        let needs_commit = match view.metadata.is_formed() {
            true => store.discard_on_member(&view.metadata, slots, database),
            false => store.discard_alone(database),
        };
        if needs_commit {
            store.enqueue(|_| {});
        }
    }

    fn flush_applied(&self) {
        // The checkpoint for this node's own flush may have saved the replica before.
        if let Some(store) = self.0.upgrade().filter(|store| store.write_log().is_of_member()) {
            store.core.saves().request_rewrite();
        }
    }

    fn mark_dirty(&self, partitions: &[PartitionId]) {
        if let Some(store) = self.0.upgrade() {
            store.enqueue(|queue| queue.dirty.extend(partitions));
        }
    }

    fn record_invalidation(&self, record: &[u8]) {
        match self.0.upgrade() {
            // A locked store cannot append to the log.
            Some(store) if store.locked.is_some() => store.enqueue(|queue| queue.has_gap = true),
            Some(store) => store.enqueue(|queue| queue.push(record)),
            None => {}
        }
    }
}

impl Store {
    /// Outdates the saved keys of a standalone node after a flush. Returns whether a commit is needed.
    fn discard_alone(&self, database: Option<u16>) -> bool {
        let is_logging = self.write_log().is_on();

        // Operators undo a `FLUSHDB` by stopping Redis without a save.
        if database.is_some() && self.core.saves().interval_ms().is_some() && !is_logging {
            return false;
        }
        if !is_logging {
            return self.dir.discard(ALL_SLOTS, database);
        }

        // The log has the flush, and a checkpoint removes the keys from the disk.
        let needs_commit =
            self.dir.discard_unless_logged(ALL_SLOTS, database, |chain, is_active| chain.is_live && is_active);
        if needs_commit.is_none() && database.is_none() {
            self.core.saves().request_rewrite();
        }
        needs_commit.unwrap_or(false)
    }

    /// Like [`Store::discard_alone`], for a cluster member's own flush, or for a replica in `slots`.
    fn discard_on_member(&self, metadata: &Metadata, slots: Option<SlotRange>, database: Option<u16>) -> bool {
        // A flush is a record of the log, and a full sync ends with a new file.
        let is_logging = self.write_log().is_on() || self.awaits_seal();
        let has_record = |chain: &Chain, _| chain.is_of_member && is_logging;
        let spared = database.filter(|_| !is_broken(Rule::FlushesSpareOtherDatabases));

        let Some(needs_commit) = self.dir.discard_unless_logged(slots.unwrap_or(ALL_SLOTS), spared, has_record) else {
            if slots.is_none() {
                self.core.saves().request_rewrite();
            }
            return false;
        };

        let is_recorded = slots.is_none() && metadata.persists();
        if is_recorded {
            self.record_flush(metadata, database.is_some());
        }
        needs_commit || is_recorded
    }

    fn enqueue(&self, add: impl FnOnce(&mut Queue)) {
        let mut queue = self.recorder.queue.lock();
        add(&mut queue);
        let number = self.core.replication().disk_writes.queue();
        debug_assert!(number > queue.newest, "writes are queued in the order of their numbers");
        let was_empty = std::mem::replace(&mut queue.newest, number) == 0;
        drop(queue);

        if let Some(wake) = self.recorder.wake.get().filter(|_| was_empty) {
            wake();
        }
    }

    /// Registers `wake` to be called when [`Store::record_pending`] has work. Only the first call takes effect.
    pub fn on_recorder_work(&self, wake: Wake) {
        self.recorder.wake.get_or_init(|| wake);
    }

    /// Returns whether a power failure could be followed by the load of a file that was written at shutdown.
    fn has_complete_files(&self) -> bool {
        let metadata = &self.core.view().metadata;
        let may_be_loaded = metadata.table.iter().any(|config| config.clean.is_some() || config.primary.is_none());

        may_be_loaded || !self.core.replication().clean.is_empty()
    }

    /// Commits the manifest, and then lets the clean partitions among `dirty` accept writes.
    fn commit_with_dirty(&self, dirty: BTreeSet<PartitionId>) -> std::io::Result<()> {
        let metadata = &self.core.view().metadata;
        let is_clean = |partition: &PartitionId| !metadata.is_formed() && self.core.replicator().is_clean(*partition);
        let dirty: Vec<PartitionId> = dirty.into_iter().filter(is_clean).collect();

        self.outdate(metadata, &dirty);
        self.dir.commit()?;

        for partition in dirty {
            self.core.replication().clean.set(partition.slots(metadata.partitions), false);
        }
        Ok(())
    }

    /// Carries out the queued I/O and any that failed earlier, and releases the replies that wait for it.
    pub fn record_pending(&self) {
        let mut is_failing = self.recorder.is_failing.lock();
        let Queue { newest, has_gap, records, dirty, .. } = std::mem::take(&mut *self.recorder.queue.lock());
        debug_assert!(!has_gap || records.is_empty(), "a queue with a gap keeps no records");

        let committed = self.commit_with_dirty(dirty).map_err(|error| error.to_string());
        let removed = self.dir.remove_flushed_kept().map_err(|error| format!("{KEPT_DIR}/: {error}"));

        match (has_gap, &self.locked) {
            // `check` reports a failure.
            (true, Some(_)) => _ = self.invalidations.end(),
            (true, None) => self.invalidations.abandon("the disk is too slow"),
            (false, _) => {
                for record in &records {
                    self.invalidations.add(record);
                }
            }
        }

        if !records.is_empty() && (self.write_log().is_on() || self.has_complete_files()) {
            // An invalidation must be as durable as a deletion, which is logged or marks its partition dirty.
            self.invalidations.sync();
        }

        let result = committed.and(removed).and(self.invalidations.check());
        self.core.replication().disk_writes.finish(newest, result.is_ok());
        match (std::mem::replace(&mut *is_failing, result.is_err()), result) {
            (false, Err(why)) => {
                self.counts.errors.fetch_add(1, Relaxed);
                tracing::error!("cannot record flushes, invalidations and first writes on disk ({why}); retrying");
            }
            (true, Ok(())) => tracing::info!("flushes and invalidations are recorded on disk again"),
            _ => {}
        }
    }
}

/// Runs the recorder thread until the process ends.
pub fn run_recorder(store: &Store) {
    let thread = std::thread::current();
    store.on_recorder_work(Arc::new(move || thread.unpark()));
    loop {
        store.record_pending();
        std::thread::park();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::fixture::{TIMEOUT, serve, start_on};
    use dcache_core::{ListenerKind, ReplyOutcome, Session, Step};
    use dcache_fixture::disk::FlakyDisk;
    use dcache_protocol::{Consistency, Persist};
    use dcache_replication::commit_wait::HeldReplies;
    use dcache_replication::disk_writes::Until;
    use std::path::Path;

    fn start(disk: Option<Arc<FlakyDisk>>, dir: &Path, count: u64) -> (Arc<Store>, Metadata) {
        start_on(disk, dir, count, Persist::Stop, Consistency::Eventual)
    }

    /// Starts a node on `disk` that has loaded the keys `a` and `b`, each tagged with its name, from complete files.
    fn restarted(disk: &Arc<FlakyDisk>, dir: &Path) -> Arc<Store> {
        let (store, metadata) = start(None, dir, 1);
        assert_eq!(serve(&store, &metadata, "MSET a 1 b 1\r\nTAG ADD a a\r\nTAG ADD b b\r\n"), "+OK\r\n:1\r\n:1\r\n");
        store.write_last(&metadata, TIMEOUT).expect("the keys are saved");

        let (store, metadata) = start(Some(disk.clone()), dir, 2);
        assert_eq!(serve(&store, &metadata, "EXISTS a b\r\n"), ":2\r\n");
        store
    }

    /// Invalidates a tag and returns the reply. Of the background threads, only the recorder's runs.
    fn invalidate(store: &Store, tag: &str) -> String {
        let core = &store.core;
        let wake: Wake = Arc::new(|| {});
        let mut session = Session::new(core, ListenerKind::Gateway, 0, "a:1".into(), "b:1".into(), wake.clone());

        let mut out = Vec::new();
        let advance = session.advance(core, format!("INVALIDATE TAG {tag}\r\n").as_bytes(), &mut out);
        let mut waits = advance.commit_waits;
        if let Step::Forward(pending_reply) = advance.step {
            let ReplyOutcome::Done(more, _) = pending_reply.finish(core, Vec::new(), &mut out) else {
                panic!("a standalone node needs one round");
            };
            waits.extend(more);
        }

        let mut held = HeldReplies::new(out, waits, core.replication(), &wake);
        store.record_pending();
        assert!(held.settle(core.replication()), "the recorder has released the reply");
        String::from_utf8_lossy(&held.bytes).into_owned()
    }

    fn keys_after_power_failure(disk: &FlakyDisk, dir: &Path) -> String {
        disk.lose_power();
        let (store, metadata) = start(None, dir, 3);
        serve(&store, &metadata, "EXISTS a\r\nEXISTS b\r\n")
    }

    #[test]
    fn invalidation_of_complete_files_survives_power_failure() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = Arc::new(FlakyDisk::default());
        let store = restarted(&disk, dir.path());

        assert_eq!(invalidate(&store, "a"), "+OK\r\n");
        assert_eq!(keys_after_power_failure(&disk, dir.path()), ":0\r\n:1\r\n");
    }

    #[test]
    fn failed_sync_fails_invalidations_until_a_rewrite() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk = Arc::new(FlakyDisk::default());
        let store = restarted(&disk, dir.path());

        disk.fails_next_sync.store(true, Relaxed);
        for _ in 0..2 {
            let reply = invalidate(&store, "a");
            assert!(reply.starts_with("-TIMEOUT"), "{reply}");
        }

        store.step(&store.core.view().metadata);
        assert_eq!(invalidate(&store, "a"), "+OK\r\n");
        assert_eq!(keys_after_power_failure(&disk, dir.path()), ":0\r\n:1\r\n");
    }

    #[test]
    fn replies_await_the_disk_once_the_log_is_live() {
        let dir = tempfile::tempdir().expect("a directory");
        let (store, outdated) = start(None, dir.path(), 1);
        store.step(&outdated);

        let mut logged = outdated.clone();
        logged.namespaces.values_mut().for_each(|spec| spec.persist = Some(Persist::Log));
        logged.epoch.0 += 1;
        store.core.publish(Arc::new(logged), None);
        store.core.maintain(0, 1);

        let disk_writes = &store.core.replication().disk_writes;
        for _ in 0..2 {
            store.step(&outdated);
            assert!(store.is_log_live());

            store.enqueue(|_| {});
            assert!(disk_writes.wait(Until::Written, 0..0).is_some());
        }
    }

    #[test]
    fn overflowing_queue_is_replaced_by_a_gap() {
        let mut queue = Queue::default();
        queue.push(&vec![0; QUEUE_BYTES_MAX]);
        assert_eq!((queue.has_gap, queue.records.len()), (false, 1));
        (0..2).for_each(|_| queue.push(b"record"));
        assert_eq!((queue.has_gap, queue.records.len()), (true, 0));
    }
}
