//! Recovers a partition from this node's disk after its whole replica set was lost. The file is loaded chunk by chunk
//! before the partition is served.
//!
//! ```text
//!  committed: this process recovers ─► clear the slots ─► load chunks ─► propose to serve ─► committed: serving
//! ```
//!
//! A strong namespace must never expose an old value, so its keys are dropped unless the file is complete.
//! Invalidations issued after the file was started must apply to its entries, so loading waits until this node has
//! caught up on them. Keys that are dropped, or that cannot be verified, are counted as lost. A key that does not fit in
//! memory is dropped only if its namespace could have evicted it.
//!
//! [`dcache_cluster::disk_recovery`] chooses the node that recovers a partition, and the caller reads the files.

use super::apply::Applier;
use super::capacity::protected_namespace;
use super::invalidated::Loaded;
use super::saving::Omissions;
use super::{Replicator, SAVED, effect};
use dcache_cluster::failover::DiskRecovery;
use dcache_protocol::control::LossCause;
use dcache_protocol::{Consistency, PartitionId};
use std::sync::atomic::Ordering::{Acquire, Release};

impl Replicator<'_> {
    /// Returns the partitions that this process has been chosen to recover and can load now.
    pub fn pending_disk_recoveries(&self) -> Vec<(PartitionId, DiskRecovery)> {
        let view = self.view();
        let me = self.config.member();
        if self.lease.is_missing_invalidations() || (view.metadata.is_formed() && !self.lease.is_held(self.now())) {
            return Vec::new();
        }

        let disk_recovery = |number: PartitionId| view.metadata.table[number.index()].disk_recovery;
        let numbers = (0..view.metadata.partitions).map(PartitionId);
        let own = numbers.filter_map(|number| Some((number, disk_recovery(number).filter(|by| by.member == me)?)));
        own.filter(|(number, _)| !self.has_recovered(*number)).collect()
    }

    /// Returns `true` if this process has loaded the partition from disk but is not serving it yet.
    pub fn has_recovered(&self, number: PartitionId) -> bool {
        self.replication.of(number).is_some_and(|partition| partition.is_recovered.load(Acquire))
    }

    /// Clears the partition in preparation for its first chunk.
    pub fn begin_disk_recovery(&self, number: PartitionId) {
        if let Some(partition) = self.replication.of(number) {
            let _order = partition.order.lock();
            self.drop_everything(partition, false);
        }
    }

    /// Loads a chunk that was written by [`Replicator::save_on`]. `logical_time` is the invalidation time at which the
    /// file was started.
    pub fn load_recovered_chunk(
        &self,
        number: PartitionId,
        is_complete: bool,
        logical_time: u64,
        chunk: &[u8],
    ) -> Omissions {
        let view = self.view();
        let Some(partition) = self.replication.of(number) else { return Omissions::None };
        let _order = partition.order.lock();
        let me = self.config.id;
        let now_ms = self.unix_ms();
        let stagings = partition.stagings.lock();
        let mut applier = Applier { engine: self.engine, view: &view, now_ms, partition, me, stagings };

        // Like Redis, a standalone node loads its files even if it saves nothing.
        let loads_all = !view.metadata.is_formed() && !view.metadata.persists();
        let mut omissions = Omissions::None;

        for (tags, effect) in effect::decode_chunk(chunk) {
            let Some((database, _, key)) = effect.place() else {
                applier.apply((tags, effect));
                continue;
            };
            let namespace = view.namespace_of(database, key);
            if !loads_all && self.replication.kind(namespace) & SAVED == 0 {
                continue;
            }

            let spec = view.namespace(namespace);
            let cause = if !is_complete && spec.consistency == Consistency::Strong {
                LossCause::Abandoned
            } else {
                match applier.apply_saved((tags, effect), logical_time, !is_complete) {
                    Loaded::Done => continue,
                    Loaded::NoMemory => LossCause::NoMemory,
                    Loaded::Unverified => LossCause::Unverified,
                }
            };

            if cause != LossCause::NoMemory {
                omissions = Omissions::Unverified;
            } else if protected_namespace(&view, &effect).is_some() {
                return Omissions::NoMemory;
            }
            self.lost_keys.add(cause, u64::from(effect.ends_value()));
        }

        omissions
    }

    /// Finishes recovering a partition. If the file could not be read completely (`is_whole` is `false`), the loaded
    /// entries are dropped.
    pub fn end_disk_recovery(&self, number: PartitionId, is_whole: bool) {
        let Some(partition) = self.replication.of(number) else { return };
        partition.stagings.lock().clear();
        if !is_whole {
            self.begin_disk_recovery(number);
        }
        partition.is_recovered.store(is_whole, Release);
    }
}
