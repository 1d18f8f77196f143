//! A partition told as bytes for a file, while it is written to.
//!
//! ```text
//!  begin ─► what changed │ a piece of the store │ what changed │ a piece │ … │ what changed ─► the partition as it then is
//! ```
//!
//! As in a full sync, each piece is read after the changes before it were told, and effects are absolute: done in this order they
//! lead to the store at the last moment. What changes meanwhile is kept in memory until it is taken (the *tap*), within a bound: when
//! whoever writes the file is too slow, the partition is to be begun anew.
//!
//! Only namespaces whose keys go to disk are told; for a snapshot all are. Left out: files, and how often they are written.

use super::apply::CHUNK_BYTES;
use super::{NOTHING, Partition, Replication, SAVED, SAVED_WHILE_RUNNING, effect, walk};
use crate::node::Node;
use bytes::Bytes;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::replication::{Position, Replica};
use dcache_engine::{Engine, NamespaceId, SlotRole, Tags};
use dcache_protocol::{PartitionId, SLOTS};
use effect::Effect;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Bytes of changes that wait to be taken, at most.
const TAP_BYTES_MAX: usize = 8 << 20;

/// Memory beside the bytes of each change.
const TAPPED_BYTES: usize = size_of::<Bytes>() + 32;

/// Changes of a partition since they were last taken, in order.
#[derive(Debug, Default)]
pub(super) struct Tap {
    changes: Vec<Bytes>,
    bytes: usize,
}

/// A partition that can be written to a file.
#[derive(Clone, Copy, Debug)]
pub struct Savable {
    pub partition: PartitionId,
    /// Up to where the store has its log; seq 0: it has none.
    pub position: Position,
    pub items: u64,
    pub bytes: u64,
}

/// A partition on its way into a file. To be ended by [`Node::end_saving`].
#[derive(Debug)]
pub struct Saving {
    number: PartitionId,
    generation: u64,
    /// Nothing changes any more, and all that was acknowledged is to be in the file.
    is_final: bool,
    /// Namespaces that are told have this bit; none: all are.
    wanted: Option<u8>,
    cursor: Option<u64>,
}

/// What one step of it came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SavingStep {
    More,
    /// The file has everything up to there; seq 0: of no log.
    All(Position),
    /// The partition was given up or emptied, or the file is written too slowly.
    Discarded,
}

impl Tap {
    /// False: it is full.
    fn push(&mut self, change: Bytes) -> bool {
        self.bytes += change.len() + TAPPED_BYTES;
        self.changes.push(change);
        self.bytes <= TAP_BYTES_MAX
    }
}

impl Partition {
    /// Keeps changes for the file that is being written, if one is. To be called with the lock of the state, in their order.
    pub(super) fn tap<'c>(tap: &mut Option<Tap>, changes: impl Iterator<Item = &'c Bytes>) {
        if let Some(open) = tap
            && !changes.cloned().all(|change| open.push(change))
        {
            *tap = None;
        }
    }

    /// The same of a change that is in no log.
    pub(super) fn tap_unlogged(&self, (tags, effect): (Tags<'_>, Effect<'_>)) {
        if self.is_tapped.load(Acquire) {
            let mut bytes = Vec::with_capacity(effect.len_max() + effect::tags_len(tags));
            effect::put_tags(tags, &mut bytes);
            effect.encode(&mut bytes);
            Partition::tap(&mut self.state.lock().tap, [bytes.into()].iter());
        }
    }

    fn open_tap(&self, engine: &Engine) {
        let _roles = self.roles.lock();
        self.state.lock().tap = Some(Tap::default());
        self.is_tapped.store(true, Release);
        if self.role.load(Relaxed) == NOTHING {
            // The engine tells nobody of these otherwise.
            self.slots().for_each(|slot| engine.set_role(slot, SlotRole::Journaled));
        }
    }

    pub(super) fn close_tap(&self, engine: &Engine) {
        let _roles = self.roles.lock();
        self.state.lock().tap = None;
        if self.is_tapped.swap(false, Relaxed) && self.role.load(Relaxed) == NOTHING {
            self.slots().for_each(|slot| engine.set_role(slot, SlotRole::Own));
        }
    }
}

impl Replication {
    /// Whether keys of a namespace go to disk, of any or of those that do so while the node runs.
    fn is_saved(&self, namespace: NamespaceId, bit: Option<u8>) -> bool {
        bit.is_none_or(|bit| self.kind(namespace) & bit != 0)
    }

    /// Ends all that is on its way into files.
    pub(super) fn close_taps<'p>(&self, engine: &Engine, partitions: impl Iterator<Item = &'p Partition>) {
        partitions.for_each(|partition| partition.close_tap(engine));
    }
}

impl Node {
    /// The present era of marks.
    pub fn invalidation_clock(&self) -> u64 {
        self.engine().invalidations().clock()
    }

    /// Partitions of which this node has all data, whoever serves them.
    pub fn savable(&self) -> Vec<Savable> {
        let view = self.view();
        let mut held = vec![(0, 0); usize::from(view.metadata.partitions)];
        for (slot, items, bytes) in self.engine().slot_stats() {
            let number = usize::from(slot / (SLOTS / view.metadata.partitions));
            held[number] = (held[number].0 + items, held[number].1 + bytes);
        }
        let savable = |(number, (items, bytes))| {
            let position = self.position_of(&view.metadata, PartitionId(number), false)?;
            Some(Savable { partition: PartitionId(number), position, items, bytes })
        };
        (0..).zip(held).filter_map(savable).collect()
    }

    /// The end of a partition's log, once this node does not serve any more; none: it has not all of it.
    pub fn last_position(&self, number: PartitionId) -> Option<Position> {
        self.position_of(&self.view().metadata, number, true)
    }

    /// Up to where the store has all entries, or the log, whose end may be acknowledged.
    fn position_of(&self, metadata: &Metadata, number: PartitionId, is_final: bool) -> Option<Position> {
        let (partition, config) = (self.replication.of(number)?, metadata.table.get(number.index())?);
        let me = self.config.member();
        if !config.is_replicated() {
            // It has no log; and what it was the only one to have is its own also when it is taken for down.
            return (config.in_sync == [me]).then_some(Position { term: config.term, seq: 0 });
        }
        let state = partition.state.lock();
        let replica = state.replica.as_ref().filter(|replica| replica.has_data() && !replica.is_lossy())?;
        let position = || if is_final { replica.last() } else { replica.applied() };
        (replica.configuration().generation == config.generation).then(position)
    }

    /// Begins to tell a partition. `is_final`: this node does not serve any more, and nothing else runs here. None: it has not all of it.
    pub fn begin_saving(&self, number: PartitionId, is_final: bool) -> Option<Saving> {
        self.begin_save(number, is_final, Some(if is_final { SAVED } else { SAVED_WHILE_RUNNING }))
    }

    /// The same with all namespaces, while this node serves. One at a time: a partition is told for one file.
    pub fn begin_saving_all(&self, number: PartitionId) -> Option<Saving> {
        self.begin_save(number, false, None)
    }

    fn begin_save(&self, number: PartitionId, is_final: bool, wanted: Option<u8>) -> Option<Saving> {
        let view = self.view();
        self.position_of(&view.metadata, number, is_final)?;
        let partition = self.replication.of(number)?;
        if !is_final {
            partition.open_tap(self.engine());
        }
        let cursor = Some(Engine::cursor_of(partition.slots.first.number()));
        let generation = view.metadata.table[number.index()].generation;
        Some(Saving { number, generation, is_final, wanted, cursor })
    }

    /// Tells the next part, as a piece of a full sync.
    pub fn save_on(&self, saving: &mut Saving, out: &mut Vec<u8>) -> SavingStep {
        let (view, Some(partition)) = (self.view(), self.replication.of(saving.number)) else {
            return SavingStep::Discarded;
        };
        let generation = view.metadata.table.get(saving.number.index()).map(|config| config.generation);
        if generation != Some(saving.generation) {
            return SavingStep::Discarded;
        }
        let (position, changes) = {
            // What was told is in the store by then, so that no piece that is read later is older.
            let _order = partition.order.lock();
            let position = self.position_of(&view.metadata, saving.number, saving.is_final);
            let Some(position) = position else { return SavingStep::Discarded };
            let mut state = partition.state.lock();
            // A flush that is acknowledged and not done yet may have been answered: its keys must not be in a file again.
            let awaits_flush = |replica: &Replica| replica.due(u64::MAX).any(|change| effect::is_clear(change));
            if !saving.is_final && saving.cursor.is_none() && state.replica.as_ref().is_some_and(awaits_flush) {
                return SavingStep::Discarded;
            }
            match (&mut state.tap, saving.is_final) {
                (Some(tap), false) => (position, std::mem::take(tap).changes),
                (None, false) => return SavingStep::Discarded,
                // Acknowledged, perhaps, and to be done once it is known to be committed.
                (_, true) if saving.cursor.is_none() => {
                    let replica = state.replica.as_ref();
                    (position, replica.iter().flat_map(|replica| replica.due(u64::MAX)).cloned().collect())
                }
                (_, true) => (position, Vec::new()),
            }
        };
        for change in &changes {
            let Some(tagged) = effect::decode_tagged(effect::addressed(change).1) else { continue };
            let is_wanted =
                |(database, _, key)| self.replication.is_saved(view.namespace_of(database, key), saving.wanted);
            if tagged.1.place().is_none_or(is_wanted) {
                effect::push_to_chunk(tagged, out);
            }
        }
        let Some(cursor) = saving.cursor else {
            return SavingStep::All(position);
        };
        let end_slot = partition.slots.last.number() + 1;
        let wanted = |namespace| self.replication.is_saved(namespace, saving.wanted);
        saving.cursor = walk::walk(self.engine(), cursor, end_slot, CHUNK_BYTES, &wanted, &mut |is_dead, tagged| {
            // When it is read again it would pass for one that lived until then.
            if !is_dead {
                effect::push_to_chunk(tagged, out);
            }
        });
        SavingStep::More
    }

    pub fn end_saving(&self, saving: &Saving) {
        if let Some(partition) = self.replication.of(saving.number).filter(|_| !saving.is_final) {
            partition.close_tap(self.engine());
        }
    }
}
