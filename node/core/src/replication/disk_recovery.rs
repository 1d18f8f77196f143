//! A partition read from this node's disk, after all copies were gone: piece by piece into the store, before anybody serves it.
//!
//! ```text
//!  agreed: this process reads it ─► its slots are emptied ─► pieces ─► the host proposes that it serves ─► agreed: it does
//! ```
//!
//! In a strong namespace an older value must not be seen, so its keys are passed over unless the file is complete. Marks that were put
//! after the file was begun end its entries: each gets the era of that moment, unless its own is newer. Left out: which node reads
//! (`revival` in `cluster`), and files.

use super::apply::Applier;
use super::{SAVED, STRONG, effect};
use crate::node::Node;
use dcache_cluster::failover::DiskRecovery;
use dcache_engine::Tags;
use dcache_protocol::PartitionId;
use effect::Effect;
use std::sync::atomic::Ordering::{Acquire, Release};

impl Node {
    /// Partitions that this process is to read and has not read yet.
    pub fn pending_disk_recoveries(&self) -> Vec<(PartitionId, DiskRecovery)> {
        let (view, me) = (self.view(), self.config.member());
        let disk_recovery = |number: PartitionId| view.metadata.table[number.index()].disk_recovery;
        let numbers = (0..view.metadata.partitions).map(PartitionId);
        let own = numbers.filter_map(|number| Some((number, disk_recovery(number).filter(|by| by.member == me)?)));
        own.filter(|(number, _)| !self.has_recovered(*number)).collect()
    }

    /// Whether this process has read a partition from its disk and does not serve it yet.
    pub fn has_recovered(&self, number: PartitionId) -> bool {
        self.replication.of(number).is_some_and(|partition| partition.is_recovered.load(Acquire))
    }

    /// Empties the partition, for its first piece.
    pub fn begin_disk_recovery(&self, number: PartitionId) {
        if let Some(partition) = self.replication.of(number) {
            let _order = partition.order.lock();
            self.drop_everything(partition, false);
        }
    }

    /// Puts a piece into the store that [`Node::save_on`] told once. `logical_time`: of marks, when that began.
    pub fn load_recovered_chunk(&self, number: PartitionId, is_complete: bool, logical_time: u64, chunk: &[u8]) {
        let (view, Some(partition)) = (self.view(), self.replication.of(number)) else { return };
        let _order = partition.order.lock();
        let (me, now_ms, stagings) = (self.config.id, self.unix_ms(), partition.stagings.lock());
        let mut applier = Applier { engine: self.engine(), view: &view, now_ms, partition, me, stagings };
        let invalidations = self.engine().invalidations();
        for (tags, effect) in effect::decode_chunk(chunk) {
            let since = invalidations.since(tags, logical_time);
            let tags = Tags::of_entry(&since);
            let is_wanted = |(database, _, key): (u16, u16, &[u8])| {
                let kind = self.replication.kind(view.namespace_of(database, key));
                kind & SAVED != 0 && (is_complete || kind & STRONG == 0) && !invalidations.is_forgotten(tags)
            };
            if effect.place().is_none_or(is_wanted) {
                // What finds no room is gone, as if it had been evicted.
                applier.apply((tags, effect));
            } else if let Some((database, slot, key)) = effect.place() {
                // Nor may an older value stay that was told before.
                applier.apply((Tags::NONE, Effect::Remove { database, slot, key }));
            }
        }
    }

    /// All of it is read, or it cannot be, and what was read goes.
    pub fn end_disk_recovery(&self, number: PartitionId, is_whole: bool) {
        let Some(partition) = self.replication.of(number) else { return };
        partition.stagings.lock().clear();
        if !is_whole {
            self.begin_disk_recovery(number);
        }
        partition.is_recovered.store(is_whole, Release);
    }
}
