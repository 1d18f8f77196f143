//! Copies that a node had before it started again, and has on its disk: each is read into the store before its machine begins, and then
//! goes on by the primary's log, or is compared with the primary's store (`comparing.rs`).
//!
//! ```text
//!  files are known ─► agreed: others serve the partition ─► pieces ─► a machine with data ─► what the log has since, or what differs
//! ```
//!
//! No machine begins for such a partition while its file is awaited, so the primary sends it nothing. What was read goes when something
//! else is agreed on meanwhile, or when there is no room for all of it: a copy that lacks entries must not pass for a whole one. Left out:
//! which files have all keys of a partition, which the host knows.

use super::apply::Applier;
use super::comparing::Inventory;
use super::{BACKUP, NOTHING, Partition, Partitions, effect};
use crate::node::Node;
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::replication::{Position, Replica};
use dcache_engine::Tags;
use dcache_protocol::PartitionId;
use dcache_protocol::level::COMPARES;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

/// Inventories that wait for their primaries take at most one byte in so many of the node's memory.
const INVENTORY_SHARE: u64 = 64;

/// What is awaited from the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AwaitedFromDisk {
    generation: u64,
    /// The store had no room for all of it.
    is_spoilt: bool,
    /// Marks that are newer than the file may be forgotten, so only the primary can tell which entries live.
    lacks_invalidations: bool,
    /// Who sent something for the copy.
    called_by: Option<Member>,
}

impl Partitions {
    pub(super) fn await_files(&self, files: &BTreeMap<PartitionId, u64>) {
        for (number, generation) in files {
            if let Some(partition) = self.list.get(number.index()) {
                *partition.awaited.lock() = Some(AwaitedFromDisk {
                    generation: *generation,
                    is_spoilt: false,
                    lacks_invalidations: false,
                    called_by: None,
                });
            }
        }
    }
}

impl Partition {
    /// Its primary is up and waits for an answer.
    pub(super) fn note_call(&self, from: Member) {
        if let Some(awaited) = self.awaited.lock().as_mut() {
            awaited.called_by = Some(from);
        }
    }

    /// An entry was evicted before the machine began that would have to know.
    pub(super) fn spoil_awaited(&self) {
        if let Some(awaited) = self.awaited.lock().as_mut() {
            awaited.is_spoilt = true;
        }
    }
}

impl Node {
    /// Tells which partitions the disk has, and of which generations. To be called before the cluster is known.
    pub fn await_files(&self, files: impl Iterator<Item = (PartitionId, u64)>) {
        self.replication.files.lock().extend(files);
    }

    /// Partitions with such a file that others serve: after all were down at once, what is agreed may still name a process that is gone.
    pub fn to_return(&self) -> Vec<PartitionId> {
        let view = self.view();
        let numbers = (0..view.metadata.partitions).map(PartitionId);
        let is_due = |number: &PartitionId| {
            let awaited = self.replication.of(*number).and_then(|partition| *partition.awaited.lock());
            let called_by = awaited.and_then(|awaited| awaited.called_by);
            called_by.is_some() && called_by == view.metadata.table[number.index()].primary
        };
        numbers.filter(is_due).collect()
    }

    /// Whether another file may be read now. Without a lease the marks of others are not here yet, and copies that wait to be compared hold
    /// memory besides their entries.
    pub fn may_return_more(&self) -> bool {
        let partitions = self.replication.partitions.get().into_iter().flat_map(|all| &all.list);
        let bytes = partitions
            .filter_map(|partition| partition.state.lock().comparing.inventory.as_ref().map(Inventory::bytes));
        self.has_lease(self.now()) && bytes.sum::<u64>() <= self.config.memory_bytes / INVENTORY_SHARE
    }

    /// Puts a piece into the store that [`Node::save_on`] told once. False: the rest of the file is of no use.
    pub fn load_persisted_chunk(&self, number: PartitionId, logical_time: u64, chunk: &[u8]) -> bool {
        let (view, Some(partition)) = (self.view(), self.replication.of(number)) else { return false };
        let _order = partition.order.lock();
        if partition.awaited.lock().is_none_or(|awaited| awaited.is_spoilt) {
            return false;
        }
        // What is evicted from now on is told.
        self.set_role(partition, BACKUP);
        let (me, now_ms, stagings) = (self.config.id, self.unix_ms(), partition.stagings.lock());
        let mut applier = Applier { engine: self.engine(), view: &view, now_ms, partition, me, stagings };
        let invalidations = self.engine().invalidations();
        effect::decode_chunk(chunk).all(|(tags, effect)| {
            let since = invalidations.since(tags, logical_time);
            let tags = Tags::of_entry(&since);
            if invalidations.is_forgotten(tags)
                && let Some(awaited) = partition.awaited.lock().as_mut()
            {
                awaited.lacks_invalidations = true;
            }
            applier.apply((tags, effect))
        })
    }

    /// The copy begins: with what was read from a file of that era, or with nothing. `as_of`: the file had all keys as of this entry.
    pub fn end_returning(&self, number: PartitionId, logical_time: Option<u64>, as_of: Option<Position>) {
        let Some(partition) = self.replication.of(number) else { return };
        let compared = logical_time.filter(|_| self.view().metadata.level >= COMPARES);
        let inventory = compared
            .and_then(|logical_time| Inventory::take(self.engine(), partition, self.config.member(), logical_time));
        let configured = self.replication.configured.lock();
        let Some(metadata) = configured.as_ref() else { return };
        let config = &metadata.table[number.index()];
        {
            let _order = partition.order.lock();
            // None: something else was agreed on, and what was read has gone.
            let Some(awaited) = partition.awaited.lock().take() else { return };
            partition.stagings.lock().clear();
            let as_of = as_of.filter(|_| !awaited.lacks_invalidations);
            if awaited.is_spoilt || as_of.is_none() && inventory.is_none() {
                self.drop_returned(partition);
            } else {
                let mut replica = Replica::returned(self.config.member(), config, awaited.generation, as_of);
                replica.renew(Duration::MAX);
                partition.serving.store(0, Release);
                let mut state = partition.state.lock();
                (state.replica, state.comparing.inventory) = (Some(replica), inventory);
                drop(state);
                self.set_role(partition, BACKUP);
            }
        }
        self.configure_replica(number, partition, config, &metadata.registry());
    }

    /// Whether a partition waits for its file. What was read of it goes if something else is agreed on.
    pub(super) fn awaits_file(&self, partition: &Partition, config: &Configuration) -> bool {
        let Some(awaited) = *partition.awaited.lock() else { return false };
        let me = self.config.member();
        let is_replica =
            config.replicas.contains(&me.node) && config.primary != Some(me) && !config.in_sync.contains(&me);
        if is_replica
            && config.is_replicated()
            && config.generation == awaited.generation
            && config.disk_recovery.is_none()
        {
            return true;
        }
        let _order = partition.order.lock();
        if partition.awaited.lock().take().is_some() {
            self.drop_returned(partition);
        }
        false
    }

    fn drop_returned(&self, partition: &Partition) {
        if partition.role.load(Acquire) == BACKUP {
            self.drop_everything(partition, false);
            self.set_role(partition, NOTHING);
        }
    }
}
