//! Keeps the keys of this node's slots readable as of one instant, while it continues to take writes.
//!
//! ```text
//!  freeze ─► each read scans on, and copies the keys that have not been copied ─► chunks
//!            a write, an eviction or a flush copies its key first
//! ```
//!
//! Snapshots, exports and RDB files all read such a *frozen set*. Each key is copied once, before its first change, whole
//! and under its stripe lock. The keys of the slots that the scan has not finished are remembered by their hashes. The set
//! stays complete if its slots move to another node. It fails if its reader falls too far behind the writes.
//!
//! The caller freezes the keys while it holds a lock on every slot. A cluster does so in a round, which makes the sets of
//! all nodes one instant.

use super::{Replication, Replicator};
use dcache_engine::{Engine, Visit};
use dcache_protocol::glob::{self, Case};
use dcache_protocol::namespace::{DATABASES, DEFAULT, Inheritable, PINNED, source_of};
use dcache_protocol::{Persist, SLOTS, Slot};
use dcache_rdb::chunk::{ChunkWriter, Entry};
use dcache_rdb::payload::marked;
use dcache_state::view::View;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Number of keys that one step of the scan lists.
const KEYS_PER_STEP: usize = 256;

/// Maximum number of steps in one read, which may run on a worker.
const STEPS_PER_READ: usize = 8;

/// Maximum number of sets that clients may have at once.
const SETS_MAX: usize = 16;

/// Time without a read after which a client's set is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Size of the chunks that may be waiting for their readers, unless a quarter of the node's memory is more.
const PENDING_BYTES_MIN: u64 = 256 << 20;

/// The memory that the hash of a copied key takes.
const HASH_BYTES: usize = 16;

/// Time for which `FLUSHDB` waits for the disk to take any output. After that, the save may overflow and fail.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The name of a frozen set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrozenId {
    /// A number that a client has chosen.
    Client(u64),
    /// A number from [`Replicator::new_frozen_id`]. Clients cannot name such a set, and it does not expire.
    Own(u64),
}

/// The keys that belong to a frozen set.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// The only database, if any.
    pub database: Option<u16>,
    /// A glob pattern that the keys match, if any.
    pub pattern: Option<Vec<u8>>,
    /// Whether the set is for Redis's save. That leaves out private namespaces, and ends at `FLUSHALL`.
    pub is_save: bool,
}

/// The reason why a frozen set cannot be made or read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrozenError {
    /// Clients have too many other sets.
    #[error("{SETS_MAX} snapshots are already being read; try again later")]
    TooMany,
    /// The set has ended or expired, or the node has restarted.
    #[error("the snapshot has ended, or its node has restarted")]
    Missing,
    /// Another reader has taken a chunk, or a reply was lost.
    #[error("a part of the snapshot was read twice or skipped")]
    OutOfOrder,
    /// The buffer is full.
    #[error("the keys change faster than the snapshot is read")]
    Overflowed,
    /// `FLUSHALL` has ended a save.
    #[error("the keys were flushed")]
    Flushed,
}

/// The progress of a frozen set.
#[derive(Clone, Copy, Debug)]
pub struct FrozenProgress {
    /// The first slot that the scan has not finished.
    pub next_slot: u16,
    /// Whether writes have copied keys that wait for the reader.
    pub has_backlog: bool,
}

/// The frozen sets of a node. LOCK: a leaf lock, which is taken under the stripe locks.
#[derive(Debug, Default)]
pub(super) struct FrozenKeys {
    sets: Mutex<Vec<Frozen>>,
    /// Notified when a chunk has been taken, or a set has ended.
    drained: Condvar,
    serials: AtomicU64,
}

#[derive(Debug)]
struct Frozen {
    id: FrozenId,
    /// A number that no other set has, even one that replaces this one.
    serial: u64,
    instant: Arc<Instant>,
    /// The first slot that the scan has not finished.
    next_slot: u16,
    /// `None` while a read is using it.
    scan: Option<Scan>,
    copied: BTreeMap<u16, BTreeSet<u64>>,
    copied_count: usize,
    chunks: ChunkWriter,
    /// The size of the largest value so far, which does not count as pending.
    largest_bytes: usize,
    next_chunk: u64,
    read_at: Duration,
    pending_bytes_max: usize,
    failure: Option<FrozenError>,
}

/// The circumstances of a freeze.
#[derive(Debug)]
struct Instant {
    /// Whether this node served each slot.
    slots: Vec<bool>,
    /// The source of the namespace settings.
    view: Arc<View>,
    selection: Selection,
    /// The entry time, and the difference of Unix time from it.
    now_ms: u64,
    ahead_ms: i64,
}

#[derive(Debug, Default)]
struct Scan {
    /// The engine's cursor after `keys`, or `None` before the first step.
    cursor: Option<u64>,
    /// The slot, database and name of the keys that are listed, but not copied yet. The next one is last.
    keys: Vec<(u16, u16, Box<[u8]>)>,
}

impl Instant {
    fn has_slot(&self, slot: u16) -> bool {
        self.slots[usize::from(slot)]
    }

    fn includes(&self, entry: &Visit<'_>) -> bool {
        let Selection { database, pattern, is_save } = &self.selection;
        let number = entry.database & !PINNED;

        database.map_or(number < DATABASES, |database| number == database)
            && entry.expires_at_ms.is_none_or(|at| at > self.now_ms)
            && pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, entry.key, Case::Sensitive))
            && !(*is_save && self.is_private(entry))
    }

    /// Returns whether a key must stay off the disk. Only the `--persist off` of `default` lets keys reach it.
    fn is_private(&self, entry: &Visit<'_>) -> bool {
        let spec = self.view.namespace(self.view.namespace_of(entry.database, entry.key));
        let is_set_below_default = || {
            let source = source_of(&self.view.metadata.namespaces, spec, Inheritable::Persist);
            source.is_some_and(|source| source.name != DEFAULT)
        };

        spec.persist == Some(Persist::Off) && spec.name != DEFAULT && is_set_below_default()
    }
}

impl Scan {
    fn is_over(&self) -> bool {
        self.cursor == Some(0) && self.keys.is_empty()
    }
}

impl Frozen {
    fn pending_bytes(&self) -> usize {
        self.chunks.bytes().saturating_sub(self.largest_bytes) + self.copied_count * HASH_BYTES
    }

    fn fail(&mut self, failure: FrozenError) {
        self.failure = Some(failure);
        self.copied = BTreeMap::new();
        self.copied_count = 0;
        self.chunks = ChunkWriter::default();
    }

    /// Forgets the copied keys of the slots that `scan` has finished.
    fn follow(&mut self, scan: &Scan) {
        self.next_slot = match (scan.keys.last(), scan.cursor) {
            (Some((slot, ..)), _) => *slot,
            (None, Some(0)) => SLOTS,
            (None, cursor) => Engine::split_cursor(cursor.unwrap_or(0)).0,
        };

        let later = self.copied.split_off(&self.next_slot);
        let finished = std::mem::replace(&mut self.copied, later);
        self.copied_count -= finished.values().map(BTreeSet::len).sum::<usize>();
    }
}

impl FrozenKeys {
    /// Returns the serials of the sets, or of `only` that one, to which the key with `hash` must be copied now. Later calls
    /// for the same key do not return them again.
    pub fn claim(&self, slot: u16, hash: u64, only: Option<u64>) -> Vec<u64> {
        let mut sets = self.sets.lock();
        let pending_bytes: usize = sets.iter().map(Frozen::pending_bytes).sum();

        // The slowest reader fails, so that an abandoned set cannot end the others.
        if let Some(largest) = sets.iter_mut().max_by_key(|set| set.pending_bytes())
            && pending_bytes > largest.pending_bytes_max
            && only.is_none()
        {
            largest.fail(FrozenError::Overflowed);
        }

        let mut serials = Vec::new();
        for set in sets.iter_mut().filter(|set| only.is_none_or(|serial| serial == set.serial)) {
            let is_open = set.failure.is_none() && slot >= set.next_slot && set.instant.has_slot(slot);
            if is_open && set.copied.entry(slot).or_default().insert(hash) {
                set.copied_count += 1;
                serials.push(set.serial);
            }
        }
        serials
    }

    /// Adds an entry to the sets that have claimed it.
    pub fn add(&self, entry: Visit<'_>, serials: &[u64]) {
        for serial in serials {
            let instant = self.with_serial(*serial, |set| Arc::clone(&set.instant));
            if let Some(instant) = instant {
                self.add_to(*serial, &instant, entry);
            }
        }
    }

    fn add_to(&self, serial: u64, instant: &Instant, entry: Visit<'_>) {
        if !instant.includes(&entry) {
            return;
        }

        // The value is encoded without the lock, so that a large one does not hold up the other stripes.
        let (_, value) = dcache_keyspace::dump::encode(entry.value, instant.ahead_ms);
        let needs_mark = entry.value.as_string().is_some_and(|text| entry.class.needs_mark(text));
        let value = if needs_mark { marked(value) } else { value };

        let copy = Entry {
            expires_at_ms: entry.expires_at_ms.map(|at| at.saturating_add_signed(instant.ahead_ms)),
            flags: entry.tags.item().unwrap_or_default().flags,
            tags: entry.tags.hashes().map(|hash| hash.0).collect(),
            ..Entry::new(entry.database & !PINNED, entry.key, &value)
        };
        self.with_serial(serial, |set| {
            set.largest_bytes = set.largest_bytes.max(copy.value.len());
            set.chunks.add(&copy);
        });
    }

    /// Calls `change` with a set, unless it has ended or failed.
    fn with_serial<R>(&self, serial: u64, change: impl FnOnce(&mut Frozen) -> R) -> Option<R> {
        self.sets.lock().iter_mut().find(|set| set.serial == serial && set.failure.is_none()).map(change)
    }

    fn with_id<R>(&self, id: FrozenId, change: impl FnOnce(&mut Frozen) -> R) -> Result<R, FrozenError> {
        let mut sets = self.sets.lock();
        let set = sets.iter_mut().find(|set| set.id == id).ok_or(FrozenError::Missing)?;

        match set.failure {
            Some(failure) => Err(failure),
            None => Ok(change(set)),
        }
    }

    /// Returns the first slot that the save in progress has not finished, if there is one.
    fn next_slot_of_save(&self) -> Option<u16> {
        let sets = self.sets.lock();
        sets.iter().find(|set| set.instant.selection.is_save && set.failure.is_none()).map(|set| set.next_slot)
    }

    /// Waits until the save's buffer has room. Returns `false` if the disk has taken nothing for [`DRAIN_TIMEOUT`].
    fn await_room(&self) -> bool {
        let is_crowded = |set: &Frozen| set.instant.selection.is_save && set.chunks.bytes() > set.pending_bytes_max / 2;
        let has_no_room = |sets: &mut Vec<Frozen>| sets.iter().any(is_crowded);

        !self.drained.wait_while_for(&mut self.sets.lock(), has_no_room, DRAIN_TIMEOUT).timed_out()
    }
}

impl Replication {
    /// Abandons the save in progress, because keys are being flushed. Call this before the flush.
    pub fn interrupt_dump(&self) {
        for set in self.frozen_keys.sets.lock().iter_mut().filter(|set| set.instant.selection.is_save) {
            set.fail(FrozenError::Flushed);
        }
    }
}

impl Replicator<'_> {
    /// Returns a name for a set that this node reads itself.
    pub fn new_frozen_id(&self) -> FrozenId {
        FrozenId::Own(self.replication.frozen_keys.serials.fetch_add(1, Relaxed))
    }

    /// Freezes the keys of the slots that this node serves in `view`, as of the entry time `now_ms`. Replaces any set with
    /// the same name. No other request may be writing.
    pub fn freeze(&self, id: FrozenId, view: &View, now_ms: u64, selection: Selection) -> Result<(), FrozenError> {
        let frozen_keys = &self.replication.frozen_keys;
        let slots = Slot::all().map(|slot| view.is_mine(slot)).collect();
        let instant = Instant { slots, view: self.view(), selection, now_ms, ahead_ms: self.time.unix.ahead_ms() };

        let mut sets = frozen_keys.sets.lock();
        sets.retain(|set| set.id != id);
        if sets.len() >= SETS_MAX && matches!(id, FrozenId::Client(_)) {
            return Err(FrozenError::TooMany);
        }

        sets.push(Frozen {
            id,
            serial: frozen_keys.serials.fetch_add(1, Relaxed),
            instant: Arc::new(instant),
            next_slot: 0,
            scan: Some(Scan::default()),
            copied: BTreeMap::new(),
            copied_count: 0,
            chunks: ChunkWriter::default(),
            largest_bytes: 0,
            next_chunk: 0,
            read_at: self.now(),
            pending_bytes_max: (self.engine.limit_bytes() / 4).max(PENDING_BYTES_MIN) as usize,
            failure: None,
        });
        self.engine.preserve_entries(true);
        Ok(())
    }

    /// Returns the chunk of a set with the next `number`, counting from 0. It may be empty. After the last one, ends the
    /// set and returns `None`. The caller must hold no lock of the engine.
    pub fn read_frozen(&self, id: FrozenId, number: u64) -> Result<Option<Vec<u8>>, FrozenError> {
        let frozen_keys = &self.replication.frozen_keys;
        let taken = frozen_keys.with_id(id, |set| {
            let scan = set.scan.take_if(|_| set.next_chunk == number)?;
            Some((set.serial, Arc::clone(&set.instant), scan))
        });
        let (serial, instant, mut scan) = taken?.ok_or(FrozenError::OutOfOrder)?;

        for _ in 0..STEPS_PER_READ {
            let has_chunk = frozen_keys.with_serial(serial, |set| {
                set.follow(&scan);
                set.chunks.has_full_chunk()
            });
            if has_chunk != Some(false) || scan.is_over() {
                break;
            }
            self.scan_on(serial, &instant, &mut scan);
        }

        let is_over = scan.is_over();
        let chunk = frozen_keys.with_id(id, |set| {
            (set.serial == serial).then(|| {
                set.follow(&scan);
                set.scan = Some(scan);
                set.next_chunk += 1;
                set.read_at = self.now();
                set.chunks.take()
            })
        });
        frozen_keys.drained.notify_all();

        let chunk = chunk?.ok_or(FrozenError::OutOfOrder)?;
        if is_over && chunk.is_empty() {
            self.end_frozen(id);
            return Ok(None);
        }
        Ok(Some(chunk))
    }

    /// Returns the progress of a set, which counts as a read.
    pub fn frozen_progress(&self, id: FrozenId) -> Result<FrozenProgress, FrozenError> {
        self.replication.frozen_keys.with_id(id, |set| {
            set.read_at = self.now();
            FrozenProgress { next_slot: set.next_slot, has_backlog: set.chunks.has_full_chunk() }
        })
    }

    /// Ends a set, whether or not it has been read.
    pub fn end_frozen(&self, id: FrozenId) {
        self.retain_frozen(|set| set.id != id);
    }

    /// Ends the sets whose clients have stopped reading.
    pub fn expire_frozen(&self) {
        let now = self.now();
        self.retain_frozen(|set| matches!(set.id, FrozenId::Own(_)) || now < set.read_at + IDLE_TIMEOUT);
    }

    /// Copies the keys of `database` to the save in progress, if any, at the disk's pace. Call this before they are flushed.
    pub fn dump_database(&self, database: u16) {
        let frozen_keys = &self.replication.frozen_keys;
        let mut cursor = 0;
        let mut is_disk_responding = true;

        while let Some(next_slot) = frozen_keys.next_slot_of_save() {
            let mut keys: Vec<(u16, Box<[u8]>)> = Vec::new();
            let list = &mut |entry: Visit<'_>| keys.push((entry.slot, entry.key.into()));
            cursor = self.engine.scan_slots(&|slot| slot >= next_slot, Some(database), cursor, KEYS_PER_STEP, 0, list);

            for (slot, key) in keys {
                is_disk_responding = is_disk_responding && frozen_keys.await_room();
                let copy = |hash, entry: Visit<'_>| frozen_keys.add(entry, &frozen_keys.claim(slot, hash, None));
                self.engine.lock(slot).visit_stored(database, &key, copy);
            }
            if cursor == 0 {
                break;
            }
        }
    }

    /// Lists further keys if none are left, and copies about one chunk of them.
    fn scan_on(&self, serial: u64, instant: &Instant, scan: &mut Scan) {
        let frozen_keys = &self.replication.frozen_keys;

        if scan.keys.is_empty() {
            // No key has expired as of time 0. Those that had at the freeze are left out later.
            let list = &mut |entry: Visit<'_>| scan.keys.push((entry.slot, entry.database, entry.key.into()));
            let cursor = scan.cursor.unwrap_or(0);
            scan.cursor =
                Some(self.engine.scan_slots(&|slot| instant.has_slot(slot), None, cursor, KEYS_PER_STEP, 0, list));
            scan.keys.reverse();
        }

        let mut bytes = 0;
        while bytes < dcache_rdb::chunk::CHUNK_BYTES as u64
            && let Some((slot, database, key)) = scan.keys.pop()
        {
            self.engine.lock(slot).visit_stored(database, &key, |hash, entry| {
                if !frozen_keys.claim(slot, hash, Some(serial)).is_empty() {
                    bytes += entry.value.bytes();
                    frozen_keys.add_to(serial, instant, entry);
                }
            });
        }
    }

    fn retain_frozen(&self, keeps: impl FnMut(&Frozen) -> bool) {
        let frozen_keys = &self.replication.frozen_keys;
        let mut sets = frozen_keys.sets.lock();
        if sets.is_empty() {
            return;
        }

        sets.retain(keeps);
        self.engine.preserve_entries(!sets.is_empty());
        frozen_keys.drained.notify_all();
    }
}

#[cfg(test)]
mod tests;
