//! Writes an RDB file of a standalone node as of one point in time, while it continues to take writes.
//!
//! ```text
//!  barrier on all slots ─► freeze ─► scan: copy each key that has not been copied ─► end
//!                                    a write or an eviction: copy its key first
//! ```
//!
//! Each key is copied once, before its first change. The keys of the slots that the scan has not finished are remembered
//! by their hashes. A value is copied whole, under its stripe lock. `FLUSHDB` copies its keys first too, at the disk's
//! pace. After `FLUSHALL`, which ends Redis's save, the dump starts again.

use super::barrier::{Barrier, BarrierState};
use super::{Replication, Replicator};
use dcache_engine::{Engine, Visit};
use dcache_protocol::namespace::{DEFAULT, Inheritable, PINNED, source_of};
use dcache_protocol::{Persist, REDIS_VERSION, SLOTS, VERSION};
use dcache_rdb::RdbVersion;
use dcache_rdb::payload::marked;
use dcache_rdb::write::FileWriter;
use dcache_state::view::View;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Number of keys that one step copies.
const KEYS_PER_STEP: usize = 256;

/// Size of the output at which a step ends early.
const STEP_BYTES: usize = 1 << 20;

/// Size of the output that may be waiting for the disk, unless a quarter of the node's memory is more.
const PENDING_BYTES_MIN: u64 = 256 << 20;

/// Time for which `FLUSHDB` waits for the disk to take any output. After that, the dump may overflow and fail.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The dump in progress, if any. LOCK: a leaf lock, which is taken under the stripe locks.
#[derive(Debug, Default)]
pub(super) struct FrozenKeys {
    dump: Mutex<Option<Frozen>>,
    /// Notified when the output has been taken, or the dump has ended.
    drained: Condvar,
}

#[derive(Debug)]
struct Frozen {
    view: Arc<View>,
    /// The point in time, and the difference of Unix time from it.
    now_ms: u64,
    ahead_ms: i64,
    /// The first slot that the scan has not finished.
    next_slot: u16,
    copied: BTreeMap<u16, BTreeSet<u64>>,
    file: FileWriter,
    pending_bytes_max: usize,
    interruption: Option<DumpStep>,
}

/// The progress of a dump. The caller must finish it with [`Replicator::end_dump`].
#[derive(Debug, Default)]
pub struct Dump {
    barrier: Barrier,
    /// The engine's count of changes at the point in time, once that is fixed.
    changes: Option<u64>,
    /// The scan's cursor after `keys`, or `None` before the first step.
    cursor: Option<u64>,
    /// The slot, database and name of the keys that the scan has listed, but that are not copied yet.
    keys: Vec<(u16, u16, Box<[u8]>)>,
}

/// The result of one step of a dump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DumpStep {
    /// The dump is waiting for open requests. Take the next step in about a millisecond.
    Waiting,
    /// More steps are needed.
    More,
    /// The output is complete.
    Done {
        /// The bytes to write over the start of the file, if it needs a later version of the format.
        head: Option<Vec<u8>>,
    },
    /// Keys were flushed, so the output is useless and a new dump is needed.
    Flushed,
    /// The keys change faster than the disk takes them.
    Overflowed,
}

impl Dump {
    /// Returns the engine's count of changes at the dump's point in time, once that is fixed.
    pub fn changes(&self) -> Option<u64> {
        self.changes
    }
}

impl FrozenKeys {
    /// Waits until the output has room. Returns `false` if the disk has taken none of it for [`DRAIN_TIMEOUT`].
    fn await_room(&self) -> bool {
        let is_crowded = |dump: &mut Option<Frozen>| {
            dump.as_ref().is_some_and(|it| it.interruption.is_none() && it.file.out.len() > it.pending_bytes_max / 2)
        };

        !self.drained.wait_while_for(&mut self.dump.lock(), is_crowded, DRAIN_TIMEOUT).timed_out()
    }
}

impl Frozen {
    /// Returns whether a key belongs in the file. Only the `--persist off` of `default` lets keys reach the disk.
    fn includes(&self, entry: &Visit<'_>) -> bool {
        let spec = self.view.namespace(self.view.namespace_of(entry.database, entry.key));
        let is_set_below_default = || {
            let source = source_of(&self.view.metadata.namespaces, spec, Inheritable::Persist);
            source.is_some_and(|source| source.name != DEFAULT)
        };
        let is_private = spec.persist == Some(Persist::Off) && spec.name != DEFAULT && is_set_below_default();

        !is_private && entry.expires_at_ms.is_none_or(|at| at > self.now_ms)
    }
}

impl Replication {
    /// Returns whether the key with `hash` must be copied now. Later calls for the same key return `false`.
    pub(super) fn claim_for_dump(&self, slot: u16, hash: u64) -> bool {
        let mut frozen = self.frozen_keys.dump.lock();
        let frozen = frozen.as_mut().filter(|frozen| slot >= frozen.next_slot && frozen.interruption.is_none());

        frozen.is_some_and(|frozen| frozen.copied.entry(slot).or_default().insert(hash))
    }

    /// Appends an entry to the dump.
    pub(super) fn add_to_dump(&self, entry: Visit<'_>) {
        let wanted = self.frozen_keys.dump.lock().as_ref().filter(|it| it.includes(&entry)).map(|it| it.ahead_ms);
        let Some(ahead_ms) = wanted else { return };

        // A large value must not hold up the other stripes.
        let (_, value) = dcache_keyspace::dump::encode(entry.value, ahead_ms);
        let needs_mark = entry.value.as_string().is_some_and(|text| entry.class.needs_mark(text));
        let value = if needs_mark { marked(value) } else { value };
        let expires_at_ms = entry.expires_at_ms.map(|at| at.saturating_add_signed(ahead_ms));

        let mut frozen = self.frozen_keys.dump.lock();
        let Some(frozen) = frozen.as_mut() else { return };
        if frozen.file.out.len() > frozen.pending_bytes_max {
            frozen.interruption = Some(DumpStep::Overflowed);
            return;
        }

        frozen.file.raise_to(value.version);
        frozen.file.key(u64::from(entry.database & !PINNED), entry.key, expires_at_ms, &value);
    }

    /// Abandons the dump in progress, because keys are being flushed. Call this before the flush.
    pub fn interrupt_dump(&self) {
        if let Some(frozen) = self.frozen_keys.dump.lock().as_mut() {
            frozen.interruption = Some(DumpStep::Flushed);
        }
    }
}

impl Replicator<'_> {
    /// Copies the keys of `database` to the dump in progress, if any. Call this before they are flushed.
    pub fn dump_database(&self, database: u16) {
        let frozen_keys = &self.replication.frozen_keys;
        let next_slot =
            || frozen_keys.dump.lock().as_ref().filter(|it| it.interruption.is_none()).map(|it| it.next_slot);
        let mut cursor = 0;
        let mut is_disk_responding = true;

        while let Some(next_slot) = next_slot() {
            let mut keys: Vec<(u16, Box<[u8]>)> = Vec::new();
            let list = &mut |entry: Visit<'_>| keys.push((entry.slot, entry.key.into()));
            cursor = self.engine.scan_slots(&|slot| slot >= next_slot, Some(database), cursor, KEYS_PER_STEP, 0, list);

            for (slot, key) in keys {
                is_disk_responding = is_disk_responding && frozen_keys.await_room();
                self.engine.lock(slot).preserve(database, &key);
            }
            if cursor == 0 {
                break;
            }
        }
    }

    /// Takes the next step of a dump, and replaces `out` with its output.
    pub fn dump_on(&self, dump: &mut Dump, out: &mut Vec<u8>) -> DumpStep {
        out.clear();
        if dump.changes.is_none() {
            return self.freeze(dump);
        }

        if dump.keys.is_empty() && dump.cursor != Some(0) {
            // No key has expired as of time 0. The ones that had at the point in time are left out later.
            let list = &mut |entry: Visit<'_>| dump.keys.push((entry.slot, entry.database, entry.key.into()));
            dump.cursor = Some(self.engine.scan(dump.cursor.unwrap_or(0), KEYS_PER_STEP, 0, list));
        }

        let mut bytes = 0;
        while bytes < STEP_BYTES
            && let Some((slot, database, key)) = dump.keys.pop()
        {
            bytes += self.engine.lock(slot).preserve(database, &key);
        }

        let step = self.take_output(dump, out);
        self.replication.frozen_keys.drained.notify_all();
        step
    }

    fn freeze(&self, dump: &mut Dump) -> DumpStep {
        // An RDB file has no tags, so an invalidation that this node has missed could not be applied to it later.
        self.lease.check(self.engine, self.now());
        if self.lease.hides_tagged(self.engine, self.views) {
            return DumpStep::Waiting;
        }

        let claim = match dump.barrier.poll(&self.replication.locks, 0..=SLOTS - 1, self.now()) {
            BarrierState::Reached(claim) => claim,
            BarrierState::Queued | BarrierState::Paused => return DumpStep::Waiting,
            BarrierState::TimedOut => {
                dump.barrier = Barrier::default();
                return DumpStep::Waiting;
            }
        };

        let view = self.view();
        let now_ms = self.unix_ms();
        let ahead_ms = self.time.unix.ahead_ms();

        let mut file = FileWriter::rising(RdbVersion::REDIS_7, RdbVersion::REDIS_7_4);
        file.note("redis-ver", REDIS_VERSION);
        file.note("dcache-ver", VERSION);
        file.note("ctime", &(now_ms.saturating_add_signed(ahead_ms) / 1000).to_string());
        for library in view.metadata.libraries.values() {
            file.library(library.code.as_bytes());
        }

        let pending_bytes_max = (self.engine.limit_bytes() / 4).max(PENDING_BYTES_MIN) as usize;
        let copied = BTreeMap::new();
        let frozen =
            Frozen { view, now_ms, ahead_ms, next_slot: 0, copied, file, pending_bytes_max, interruption: None };

        *self.replication.frozen_keys.dump.lock() = Some(frozen);
        self.engine.preserve_entries(true);
        dump.changes = Some(self.engine.changes());

        drop(claim);
        DumpStep::More
    }

    fn take_output(&self, dump: &Dump, out: &mut Vec<u8>) -> DumpStep {
        let mut guard = self.replication.frozen_keys.dump.lock();
        let Some(frozen) = guard.as_mut() else { return DumpStep::Flushed };
        if let Some(interruption) = frozen.interruption.clone() {
            return interruption;
        }

        let Some(cursor) = dump.cursor.filter(|_| dump.keys.is_empty()) else {
            *out = frozen.file.take();
            return DumpStep::More;
        };

        if cursor != 0 {
            frozen.next_slot = Engine::split_cursor(cursor).0;
            frozen.copied = frozen.copied.split_off(&frozen.next_slot);
            *out = frozen.file.take();
            return DumpStep::More;
        }

        let Some(Frozen { file, .. }) = guard.take() else { return DumpStep::Flushed };
        let head = file.raised_head();
        *out = file.finish();
        DumpStep::Done { head }
    }

    /// Ends a dump, whether or not it is complete.
    pub fn end_dump(&self, dump: Dump) {
        self.engine.preserve_entries(false);
        *self.replication.frozen_keys.dump.lock() = None;
        self.replication.frozen_keys.drained.notify_all();
        drop(dump);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{TestNode, metadata, node};
    use dcache_engine::{NamespaceId, ValueRef};
    use dcache_rdb::file::{FileReader, Record};

    /// Starts a dump of 1,000 keys whose output has room for about 100.
    fn start_cramped_dump() -> (TestNode, Dump) {
        let node = node(0, &metadata(1));
        for key in (0..1000).map(|number| format!("key{number}").into_bytes()) {
            let mut guard = node.engine().lock(dcache_protocol::slot_of(&key).number());
            guard.set(0, &key, ValueRef::String(b"old"), None, NamespaceId::DEFAULT, node.unix_ms()).expect("room");
        }

        let mut dump = Dump::default();
        assert_eq!(node.replicator().dump_on(&mut dump, &mut Vec::new()), DumpStep::More);

        node.replication().frozen_keys.dump.lock().as_mut().expect("the keys are frozen").pending_bytes_max = 1200;
        (node, dump)
    }

    #[test]
    fn flush_waits_for_the_dump_to_take_its_keys() {
        let (node, mut dump) = start_cramped_dump();
        let mut file = Vec::new();
        let mut out = Vec::new();

        std::thread::scope(|scope| {
            let flush = scope.spawn(|| node.replicator().dump_database(0));

            while !flush.is_finished() {
                assert_eq!(node.replicator().take_output(&dump, &mut out), DumpStep::More);
                node.replication().frozen_keys.drained.notify_all();
                file.append(&mut out);
                std::thread::yield_now();
            }
        });
        node.engine().clear_slots_of(Some(0), 0..=dcache_protocol::SLOTS - 1);

        while node.replicator().dump_on(&mut dump, &mut out) == DumpStep::More {
            file.append(&mut out);
        }
        file.append(&mut out);

        let mut reader = FileReader::new();
        reader.feed(&file);
        let records = std::iter::from_fn(|| reader.next_record().expect("the file is valid"));
        assert_eq!(records.filter(|record| matches!(record, Record::Key(_))).count(), 1000);
        reader.finish().expect("the file is complete");
    }

    #[test]
    fn dump_fails_if_it_cannot_keep_flushed_keys() {
        let (node, mut dump) = start_cramped_dump();

        node.replicator().dump_database(0);
        assert_eq!(node.replicator().dump_on(&mut dump, &mut Vec::new()), DumpStep::Overflowed);
    }
}
