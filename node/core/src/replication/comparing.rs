//! A full sync that leaves out what the learner has already: for a copy that was read from disk and cannot go on by the primary's log.
//!
//! ```text
//!  learner                                   primary
//!  inventory: 8 bytes for each entry   ─►    walks its store as in any full sync
//!  loads what comes, over what it has  ◄─    pieces without the entries that are in the inventory
//!  drops all that is neither kept      ◄─    with the last piece: one bit for each entry, set if it is kept
//!  nor was written since the first piece
//! ```
//!
//! The machines know nothing of this. To them a kept entry is one that was loaded with the first piece, which a full sync allows for
//! any value that the primary has later on. Without an inventory the sync is a plain one. Links come and go just after a start, so until
//! the first piece has come, the inventory is sent again after each failure of its link and for each new attempt.
//!
//! A fingerprint covers key, value, expiry and tags, and is seeded by the learner's incarnation. Eras are left out, since each node
//! renews them by itself; so an entry is kept only if the primary's is not newer than the learner's file. Values that a walk tells in
//! parts have no fingerprint and are always sent.

use super::apply::{Applier, CHUNK_BYTES};
use super::effect::{self, Effect};
use super::queue::ReplicationQueue;
use super::{Partition, Replication, WantedChunk, walk, wire};
use dcache_cluster::failover::Member;
use dcache_cluster::replication::{Body, Message, Replica, ReplicaOutput, SyncState};
use dcache_engine::{Engine, Tags};
use dcache_protocol::PartitionId;
use siphasher::sip::SipHasher13;
use std::collections::BTreeSet;
use std::hash::Hasher;
use std::sync::atomic::Ordering::Relaxed;

/// A partition with more entries gets a plain sync: what is left over goes in one step of a worker.
pub(super) const ENTRIES_MAX: usize = 1 << 17;

/// Begins a piece that leaves entries out. No effect of a plain piece has this length.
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

    /// None: the effect is only a part of its entry.
    fn of(&mut self, (tags, effect): (Tags<'_>, Effect<'_>)) -> Option<u64> {
        let (Effect::Set { .. } | Effect::Block { .. } | Effect::Elements { is_first: true, is_last: true, .. }) =
            effect
        else {
            return None;
        };
        self.bytes.clear();
        effect.encode(&mut self.bytes);
        let length = self.bytes.len() as u64;
        tags.hashes().for_each(|tag| self.bytes.extend(tag.0.to_le_bytes()));
        let mut hasher = SipHasher13::new_with_keys(self.seed, length);
        hasher.write(&self.bytes);
        Some(hasher.finish())
    }
}

/// What a learner has in its store from its own disk.
#[derive(Debug)]
pub(super) struct Inventory {
    /// The era in which its file was begun.
    logical_time: u64,
    /// Ascending; empty once the first piece has come.
    pub fingerprints: Vec<u64>,
    sent: Option<InventorySent>,
    /// The engine's hashes of the keys, in the order of the fingerprints.
    keys: Vec<u64>,
    /// Hashes of the keys that were written or removed since the first piece; none: that has not come.
    written: Option<BTreeSet<u64>>,
}

/// When an inventory was sent last.
#[derive(Debug, PartialEq, Eq)]
struct InventorySent {
    to: Member,
    attempt: u64,
    /// Of the queue that took it.
    clearings: u64,
}

impl Inventory {
    /// Walks the whole partition, so it is not for a worker. None: there is nothing to compare, or too much.
    pub(super) fn take(engine: &Engine, partition: &Partition, me: Member, logical_time: u64) -> Option<Inventory> {
        let (mut fingerprinter, mut entries) = (Fingerprinter::new(me), Vec::new());
        if partition.slots().map(|slot| engine.count_in_slot_of_all(slot)).sum::<u64>() > ENTRIES_MAX as u64 {
            return None;
        }
        let (mut next, end) =
            (Some(Engine::cursor_of(partition.slots.first.number())), partition.slots.last.number() + 1);
        while let Some(cursor) = next {
            next = walk::walk(engine, cursor, end, CHUNK_BYTES, &|_| true, &mut |_, tagged| {
                let key = tagged.1.place().map(|(database, _, key)| engine.hash(database, key));
                entries.extend(fingerprinter.of(tagged).zip(key));
            });
        }
        entries.sort_unstable();
        let (fingerprints, keys): (Vec<u64>, Vec<u64>) = entries.into_iter().unzip();
        (!keys.is_empty()).then_some(Inventory { logical_time, fingerprints, sent: None, keys, written: None })
    }

    pub(super) fn bytes(&self) -> u64 {
        16 * self.keys.len() as u64
    }

    /// Sends it for an attempt, unless it is on its way already. Returns the bytes of the fingerprints that went.
    pub(super) fn send(&mut self, queue: &ReplicationQueue, number: PartitionId, to: Member, attempt: u64) -> u64 {
        let now = || Some(InventorySent { to, attempt, clearings: queue.clearings() });
        let mut bytes = 0;
        if self.written.is_none() && self.sent != now() {
            // A full queue does not call this.
            queue.push(|out| {
                wire::encode_inventory(number, self.logical_time, &self.fingerprints, out);
                (self.sent, bytes) = (now(), 8 * self.fingerprints.len() as u64);
            });
        }
        bytes
    }

    /// Whether a change loads a piece that leaves entries out.
    pub(super) fn is_needed_by(change: &ReplicaOutput) -> bool {
        matches!(change, ReplicaOutput::Load(chunk) if split(chunk).is_some())
    }

    /// Follows what a machine asks of the store, and returns what is to be done in its place.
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
            // The log goes on from the file after all, or a plain sync begins.
            _ => *inventory = None,
        }
        Some(change)
    }

    /// Drops the entries that the primary does not have. `kept`: the bits of the last piece.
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
    /// Puts a piece of either kind into the store. False: the store lacks something now that the primary has.
    pub(super) fn load(&mut self, chunk: &[u8], inventory: &mut Option<Inventory>) -> bool {
        let compared = split(chunk);
        let (kept, effects) = compared.unwrap_or((&[], chunk));
        let mut has_all = compared.is_none() || inventory.is_some();
        effect::decode_chunk(effects).for_each(|tagged| has_all &= self.apply(tagged));
        if let Some(inventory) = inventory.take_if(|_| !kept.is_empty()) {
            inventory.drop_left_over(kept, self);
        }
        has_all
    }
}

impl Partition {
    /// Whether a message may go to the machine. A piece that does not fit what the store holds is passed over as if it were lost; the
    /// primary then begins a plain sync.
    pub(super) fn admits(&self, body: &Body) -> bool {
        let Body::Chunk { index, state: chunk, .. } = body else { return true };
        // LOCK: a step that is under way has the inventory.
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

/// The hash of a key of which nothing old is left after this effect.
fn replaced_key(engine: &Engine, effect: Effect<'_>) -> Option<u64> {
    let replaces = match effect {
        Effect::Set { .. } | Effect::Block { .. } | Effect::Remove { .. } => true,
        Effect::Elements { is_last, .. } => is_last,
        Effect::Part { total, offset, bytes, .. } => offset + bytes.len() as u64 == total,
        _ => false,
    };
    effect.place().filter(|_| replaces).map(|(database, _, key)| engine.hash(database, key))
}

/// A learner's inventory at the primary.
#[derive(Debug)]
pub(super) struct Comparison {
    pub learner: Member,
    logical_time: u64,
    fingerprinter: Fingerprinter,
    fingerprints: Vec<u64>,
    /// One bit for each fingerprint.
    kept: Vec<u8>,
    /// The sync that it serves; none: no piece was read yet.
    attempt: Option<u64>,
}

impl Comparison {
    pub(super) fn new(learner: Member, logical_time: u64, fingerprints: Vec<u64>) -> Comparison {
        let (fingerprinter, kept) = (Fingerprinter::new(learner), vec![0; fingerprints.len().div_ceil(8)]);
        Comparison { learner, logical_time, fingerprinter, fingerprints, kept, attempt: None }
    }

    /// Whether the learner has this entry already.
    pub(super) fn keeps(&mut self, tagged: (Tags<'_>, Effect<'_>)) -> bool {
        let may_be_kept = tagged.0.logical_time().is_none_or(|logical_time| logical_time <= self.logical_time);
        let fingerprint = may_be_kept.then(|| self.fingerprinter.of(tagged)).flatten();
        let index = fingerprint.and_then(|fingerprint| self.fingerprints.binary_search(&fingerprint).ok());
        index.inspect(|index| self.kept[index / 8] |= 1 << (index % 8)).is_some()
    }

    /// Makes a piece of the effects that were not kept.
    pub(super) fn chunk(&self, effects: &[u8], is_last: bool) -> Vec<u8> {
        let kept: &[u8] = if is_last { &self.kept } else { &[] };
        [&COMPARED, &(kept.len() as u32).to_le_bytes(), kept, effects].concat()
    }
}

/// The bits and the effects of a piece that leaves entries out; only the last one has bits. None: it is a plain piece.
pub(super) fn split(chunk: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = chunk.strip_prefix(&COMPARED)?.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

/// Both sides of a partition's comparing on this node.
#[derive(Debug, Default)]
pub(super) struct Comparing {
    pub inventory: Option<Inventory>,
    pub comparisons: Vec<Comparison>,
}

impl Comparing {
    /// Takes a learner's inventory for its next sync. One that is sent again must not disturb a sync that runs.
    pub(super) fn accept(&mut self, replica: &Replica, comparison: Comparison) {
        let state = replica.lag(comparison.learner).map(|lag| lag.sync_state);
        if state == Some(SyncState::Learner) {
            self.comparisons.retain(|known| known.learner.node != comparison.learner.node);
            self.comparisons.push(comparison);
        }
    }

    /// The comparison by which a piece is read. It serves one sync only, and that from its first piece on.
    pub(super) fn take_for(&mut self, chunk: &WantedChunk) -> Option<Comparison> {
        let index = self.comparisons.iter().position(|comparison| comparison.learner == chunk.to)?;
        let mut comparison = self.comparisons.swap_remove(index);
        if chunk.cursor.is_none() {
            comparison.attempt.get_or_insert(chunk.attempt);
        }
        (comparison.attempt == Some(chunk.attempt)).then_some(comparison)
    }

    /// After a step of the machine and before its messages go out: sends the inventory ahead of the word that the copy is behind,
    /// and forgets what is of no use any more.
    pub(super) fn tend(
        &mut self,
        replication: &Replication,
        number: PartitionId,
        replica: &Replica,
        out: &[ReplicaOutput],
    ) {
        let is_behind = |learner| replica.lag(learner).is_some_and(|lag| lag.sync_state != SyncState::InSync);
        self.comparisons.retain(|comparison| is_behind(comparison.learner));
        let Some(inventory) = &mut self.inventory else { return };
        for output in out {
            if let ReplicaOutput::Send(primary, Message { body: Body::Behind { attempt, .. }, .. }) = output {
                let bytes = inventory.send(&replication.queues.of(primary.node), number, *primary, *attempt);
                replication.syncs.bytes.fetch_add(bytes, Relaxed);
            }
        }
    }
}
