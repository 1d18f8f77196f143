//! Differential sync: a full sync that skips the entries that the learner already has.
//!
//! It is used for a replica that was loaded from disk but cannot catch up from the primary's log.
//!
//! ```text
//!  learner                                    primary
//!  sends an inventory: 8 bytes per entry ─►   scans its store as in any full sync
//!  loads the chunks over its own data    ◄─   chunks without the entries listed in the inventory
//!  drops entries that are neither kept   ◄─   with the last chunk: one bit per inventory entry, set if it is kept
//!  nor written since the first chunk
//! ```
//!
//! The state machines are unaware of this. To them, a kept entry was loaded with the first chunk, which a full sync
//! allows for any value that the primary has at a later point. Without an inventory, the sync is an ordinary full sync.
//! Peer connections are unstable just after startup, so until the first chunk arrives, the inventory is resent after
//! each connection failure and for each new attempt.
//!
//! A fingerprint covers the key, value, class, expiry, tags and memcached metadata. Its seed is the learner's
//! incarnation. It excludes the invalidation time, which each node refreshes independently. An entry is therefore kept
//! only if its invalidation time on the primary is not later than that of the learner's file. Values that are sent in
//! several parts have no fingerprint and are always sent.

use super::apply::{Applier, CHUNK_BYTES, Stored};
use super::effect::{self, Effect};
use super::queue::ReplicationQueue;
use super::{Partition, Replication, WantedChunk, walk, wire};
use dcache_cluster::failover::Member;
use dcache_cluster::replication::{Body, Message, Replica, ReplicaOutput, SyncState};
use dcache_engine::{Engine, NOTES_DATABASE, Note, Tags};
use dcache_protocol::PartitionId;
use siphasher::sip::SipHasher13;
use std::collections::BTreeSet;
use std::hash::Hasher;
use std::sync::atomic::Ordering::Relaxed;

/// A partition with more entries gets an ordinary full sync, because a worker drops all leftover entries in a single
/// step.
pub(super) const ENTRIES_MAX: usize = 1 << 17;

/// The prefix of a differential chunk. An ordinary chunk starts with an effect length, which never has this value.
const COMPARED: [u8; 4] = [0xff; 4];

#[derive(Debug)]
struct Fingerprinter {
    seed: u64,
    bytes: Vec<u8>,
}

impl Fingerprinter {
    fn new(learner: Member) -> Fingerprinter {
        Fingerprinter { seed: learner.incarnation.0, bytes: Vec::new() }
    }

    /// Returns an entry's fingerprint, or `None` if the effect does not contain a whole entry.
    fn of(&mut self, (tags, effect): (Tags<'_>, Effect<'_>)) -> Option<u64> {
        let (Effect::Set { .. } | Effect::Block { .. } | Effect::Elements { is_first: true, is_last: true, .. }) =
            effect
        else {
            return None;
        };

        self.bytes.clear();
        effect.encode(&mut self.bytes);
        let length = self.bytes.len() as u64;
        for tag in tags.hashes() {
            self.bytes.extend(tag.low().to_le_bytes());
        }

        let mut hasher = SipHasher13::new_with_keys(self.seed, length);
        hasher.write(&self.bytes);
        if let Some(item) = tags.item() {
            hasher.write(&Note::new(item, b"").encode());
        }
        Some(hasher.finish())
    }
}

/// The fingerprints of the entries that a learner loaded from its own disk.
#[derive(Debug)]
pub(super) struct Inventory {
    /// The invalidation time at which the learner's file was started.
    logical_time: u64,
    /// Sorted in ascending order. Emptied when the first chunk arrives.
    pub fingerprints: Vec<u64>,
    sent: Option<InventorySent>,
    /// The engine's key hashes, in the same order as `fingerprints`.
    keys: Vec<u64>,
    /// Hashes of the keys written or removed since the first chunk, or `None` until that chunk arrives.
    written: Option<BTreeSet<u64>>,
}

/// The destination and sync attempt for which an inventory was last sent.
#[derive(Debug, PartialEq, Eq)]
struct InventorySent {
    to: Member,
    attempt: u64,
    /// The number of times that the outgoing queue had been cleared when the inventory was sent.
    clearings: u64,
}

impl Inventory {
    /// Builds the inventory by scanning the whole partition, so it must not run on a worker. Returns `None` if there
    /// are no entries to compare, or too many, or memcached items below protocol level 11.
    pub(super) fn take(engine: &Engine, partition: &Partition, me: Member, logical_time: u64) -> Option<Inventory> {
        let mut fingerprinter = Fingerprinter::new(me);
        let mut entries = Vec::new();
        if partition.slots().map(|slot| engine.count_in_slot_of_all(slot)).sum::<u64>() > ENTRIES_MAX as u64 {
            return None;
        }

        let mut has_notes = false;
        let mut next = Some(Engine::cursor_of(partition.slots.first.number()));
        let end = partition.slots.last.number() + 1;
        while let Some(cursor) = next {
            next = walk::walk(engine, cursor, end, CHUNK_BYTES, &|_, _| true, &mut |_, tagged| {
                let key = tagged.1.place().map(|(database, _, key)| engine.hash(database, key));
                entries.extend(fingerprinter.of(tagged).zip(key));
                has_notes |= tagged.1.place().is_some_and(|(database, ..)| database == NOTES_DATABASE);
            });
        }

        // A value and its note are one entry here, but the primary would compare them separately.
        if has_notes {
            return None;
        }

        entries.sort_unstable();
        let (fingerprints, keys): (Vec<u64>, Vec<u64>) = entries.into_iter().unzip();
        (!keys.is_empty()).then_some(Inventory { logical_time, fingerprints, sent: None, keys, written: None })
    }

    pub(super) fn bytes(&self) -> u64 {
        16 * self.keys.len() as u64
    }

    /// Sends the inventory for `attempt`, unless it is already in transit. Returns the number of fingerprint bytes
    /// sent.
    pub(super) fn send(&mut self, queue: &ReplicationQueue, number: PartitionId, to: Member, attempt: u64) -> u64 {
        let now = || Some(InventorySent { to, attempt, clearings: queue.clearings() });
        let mut bytes = 0;
        if self.written.is_none() && self.sent != now() {
            // The closure does not run if the queue is full.
            queue.push(|out| {
                wire::encode_inventory(number, self.logical_time, &self.fingerprints, out);
                (self.sent, bytes) = (now(), 8 * self.fingerprints.len() as u64);
            });
        }
        bytes
    }

    /// Returns `true` if `change` loads a differential chunk.
    pub(super) fn is_needed_by(change: &ReplicaOutput) -> bool {
        matches!(change, ReplicaOutput::Load(chunk) if split(chunk).is_some())
    }

    /// Updates the inventory for a change requested by the state machine. Returns the change to apply, or `None` for
    /// the `Clear` that starts a differential sync.
    pub(super) fn follow(
        inventory: &mut Option<Inventory>,
        engine: &Engine,
        change: ReplicaOutput,
        next: Option<&ReplicaOutput>,
    ) -> Option<ReplicaOutput> {
        let Some(Inventory { written, fingerprints, .. }) = inventory else { return Some(change) };
        match (&change, written) {
            (ReplicaOutput::Clear, written @ None) if next.is_some_and(Inventory::is_needed_by) => {
                (*written, *fingerprints) = (Some(BTreeSet::new()), Vec::new());
                return None;
            }
            (ReplicaOutput::Apply(effects), Some(written)) => {
                let tagged = effects.iter().filter_map(|effect| effect::decode_tagged(effect));
                written.extend(tagged.filter_map(|(_, effect)| replaced_key(engine, effect)));
            }
            (ReplicaOutput::Load(chunk), Some(written)) => {
                let tagged = effect::decode_chunk(split(chunk).map_or(&[], |(_, effects)| effects));
                written.extend(tagged.filter_map(|(_, effect)| replaced_key(engine, effect)));
            }
            // The inventory is obsolete: either the replica is catching up from the log after all, or an ordinary full
            // sync is starting.
            _ => *inventory = None,
        }
        Some(change)
    }

    /// Drops the entries that the primary does not have. `kept` is the bitmap from the last chunk.
    fn drop_left_over(self, kept: &[u8], applier: &mut Applier<'_>) {
        let mut stays = Vec::from_iter(self.written.unwrap_or_default());
        let is_kept = |index: usize| kept.get(index / 8).is_some_and(|bits| bits & 1 << (index % 8) != 0);
        stays.extend(self.keys.iter().enumerate().filter(|(index, _)| is_kept(*index)).map(|(_, key)| *key));
        stays.sort_unstable();
        let engine = applier.engine;
        for slot in applier.partition.slots() {
            for (database, key) in
                engine.keys_where(slot, &|database, key| stays.binary_search(&engine.hash(database, key)).is_err())
            {
                applier.apply((Tags::NONE, Effect::Remove { database, slot, key: &key }));
            }
        }
    }
}

impl Applier<'_> {
    /// Loads an ordinary or differential chunk.
    pub(super) fn load(&mut self, chunk: &[u8], inventory: &mut Option<Inventory>) -> Stored {
        let compared = split(chunk);
        let (kept, effects) = compared.unwrap_or((&[], chunk));

        // A differential chunk omits entries of any kind, which only the inventory accounts for.
        let mut stored = if compared.is_none() || inventory.is_some() { Stored::All } else { Stored::LostProtected };
        for tagged in effect::decode_chunk(effects) {
            stored = stored.max(self.apply_replicated(tagged));
        }

        self.partition.load_records(effects);
        if let Some(inventory) = inventory.take_if(|_| !kept.is_empty()) {
            inventory.drop_left_over(kept, self);
        }
        stored
    }
}

impl Partition {
    /// Returns `true` if a message may be passed to the state machine. A chunk that does not match the inventory's
    /// state is ignored as if it had been lost, and the primary then starts an ordinary full sync.
    pub(super) fn admits(&self, body: &Body) -> bool {
        let Body::Chunk { index, state: chunk, .. } = body else { return true };
        // LOCK: a step in progress takes the inventory out of `state`, so wait for the step to finish.
        let _order = self.order.lock();
        let state = self.state.lock();
        let has_begun = state.comparing.inventory.as_ref().map(|inventory| inventory.written.is_some());
        match (split(chunk).is_some(), *index) {
            (true, 0) => has_begun == Some(false) && !state.replica.as_ref().is_some_and(Replica::is_lossy),
            (true, _) => has_begun == Some(true),
            (false, 0) => true,
            (false, _) => has_begun != Some(true),
        }
    }
}

/// Returns the key's hash if the effect completely replaces or removes the key's previous value.
fn replaced_key(engine: &Engine, effect: Effect<'_>) -> Option<u64> {
    let replaces = match effect {
        Effect::Set { .. } | Effect::Block { .. } | Effect::Remove { .. } => true,
        Effect::Elements { is_last, .. } => is_last,
        Effect::Part { total, offset, bytes, .. } => offset + bytes.len() as u64 == total,
        _ => false,
    };
    effect.place().filter(|_| replaces).map(|(database, _, key)| engine.hash(database, key))
}

/// The primary's copy of a learner's inventory (the fingerprints of the entries that the syncing replica already has).
#[derive(Debug)]
pub(super) struct Comparison {
    pub learner: Member,
    logical_time: u64,
    fingerprinter: Fingerprinter,
    fingerprints: Vec<u64>,
    /// One bit per fingerprint, set if the primary has the same entry.
    kept: Vec<u8>,
    /// The sync attempt that this comparison belongs to, or `None` until the first chunk is read.
    attempt: Option<u64>,
}

impl Comparison {
    pub(super) fn new(learner: Member, logical_time: u64, fingerprints: Vec<u64>) -> Comparison {
        let fingerprinter = Fingerprinter::new(learner);
        let kept = vec![0; fingerprints.len().div_ceil(8)];
        Comparison { learner, logical_time, fingerprinter, fingerprints, kept, attempt: None }
    }

    /// Returns `true` if the learner already has this entry, and marks the entry as kept.
    pub(super) fn keeps(&mut self, tagged: (Tags<'_>, Effect<'_>)) -> bool {
        let may_be_kept = tagged.0.logical_time().is_none_or(|logical_time| logical_time <= self.logical_time);
        let fingerprint = may_be_kept.then(|| self.fingerprinter.of(tagged)).flatten();
        let index = fingerprint.and_then(|fingerprint| self.fingerprints.binary_search(&fingerprint).ok());
        index.inspect(|index| self.kept[index / 8] |= 1 << (index % 8)).is_some()
    }

    /// Builds a differential chunk from the effects for the entries that were not kept.
    pub(super) fn chunk(&self, effects: &[u8], is_last: bool) -> Vec<u8> {
        let kept: &[u8] = if is_last { &self.kept } else { &[] };
        [&COMPARED, &(kept.len() as u32).to_le_bytes(), kept, effects].concat()
    }
}

/// Splits a differential chunk into its bitmap and its effects. Only the last chunk has a bitmap. Returns `None` for an
/// ordinary chunk.
pub(super) fn split(chunk: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = chunk.strip_prefix(&COMPARED)?.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

/// A partition's differential sync state on this node, both as a learner and as a primary.
#[derive(Debug, Default)]
pub(super) struct Comparing {
    pub inventory: Option<Inventory>,
    pub comparisons: Vec<Comparison>,
}

impl Comparing {
    /// Stores a learner's inventory for its next sync. A resent inventory is ignored if the sync is already running.
    pub(super) fn accept(&mut self, replica: &Replica, comparison: Comparison) {
        let state = replica.lag(comparison.learner).map(|lag| lag.sync_state);
        if state == Some(SyncState::Learner) {
            self.comparisons.retain(|known| known.learner.node != comparison.learner.node);
            self.comparisons.push(comparison);
        }
    }

    /// Takes the learner's inventory to compare entries against while reading `chunk`. A comparison is valid for only
    /// one sync, and only if it was used from the first chunk.
    pub(super) fn take_for(&mut self, chunk: &WantedChunk) -> Option<Comparison> {
        let index = self.comparisons.iter().position(|comparison| comparison.learner == chunk.to)?;
        let mut comparison = self.comparisons.swap_remove(index);
        if chunk.cursor.is_none() {
            comparison.attempt.get_or_insert(chunk.attempt);
        }
        (comparison.attempt == Some(chunk.attempt)).then_some(comparison)
    }

    /// Drops obsolete comparisons, and sends the inventory ahead of any `Behind` message. Called after each step of the
    /// state machine, before its messages are queued.
    pub(super) fn tend(
        &mut self,
        replication: &Replication,
        number: PartitionId,
        replica: &Replica,
        out: &[ReplicaOutput],
    ) {
        let is_behind = |learner| replica.lag(learner).is_some_and(|lag| lag.sync_state != SyncState::InSync);
        self.comparisons.retain(|comparison| is_behind(comparison.learner));

        // The inventory still lists the entries that were evicted, so every differential chunk would be ignored.
        self.inventory.take_if(|inventory| inventory.written.is_none() && replica.is_lossy());

        let Some(inventory) = &mut self.inventory else { return };
        for output in out {
            if let ReplicaOutput::Send(primary, Message { body: Body::Behind { attempt, .. }, .. }) = output {
                let queue = replication.queues.of_partition(primary.node, number);
                let bytes = inventory.send(&queue, number, *primary, *attempt);
                replication.syncs.bytes.fetch_add(bytes, Relaxed);
            }
        }
    }
}
