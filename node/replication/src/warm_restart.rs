//! Warm restart: reloads a node's replicas from its disk after a restart.
//!
//! Each file is loaded before the partition's state machine starts. The replica then catches up from the primary's log,
//! or by a differential sync (`comparing.rs`).
//!
//! ```text
//!  files registered ─► committed: another node is primary ─► load chunks ─► state machine starts ─► log or differences
//! ```
//!
//! While a file is pending, the partition has no state machine, so the primary sends it no data. The loaded entries are
//! dropped if a conflicting configuration is committed in the meantime, or if they do not all fit in memory: a replica
//! that lacks entries must not be mistaken for a complete one. The caller knows which files contain all keys of a
//! partition.

use super::apply::Applier;
use super::comparing::Inventory;
use super::invalidated::Loaded;
use super::{NOTHING, Partition, Partitions, REPLICA, Replicator, effect};
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::replication::{Position, Replica};
use dcache_protocol::PartitionId;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

/// Loading pauses while the pending inventories use more than 1/64 of the node's memory.
const INVENTORY_SHARE: u64 = 64;

/// The state of a partition whose file has not finished loading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AwaitedFromDisk {
    generation: u64,
    /// Set if the file's entries did not all fit in memory.
    is_spoilt: bool,
    /// Set if invalidation records newer than the file may have been discarded, so that only the primary knows which
    /// entries are valid.
    lacks_invalidations: bool,
    /// The node that last sent a replication message for this partition.
    called_by: Option<Member>,
}

/// A partition file that was found at startup.
#[derive(Clone, Copy, Debug)]
pub struct FoundFile {
    /// The cluster's partition count when the file was written.
    pub partitions: u16,
    /// The partition's generation when the file was written.
    pub generation: u64,
}

impl Partition {
    /// Records that `from` sent a message for this partition, which shows that it is up and waiting for a response.
    pub(super) fn note_call(&self, from: Member) {
        if let Some(awaited) = self.awaited.lock().as_mut() {
            awaited.called_by = Some(from);
        }
    }

    /// Records that an entry was evicted while loading, before there was a state machine to notify.
    pub(super) fn spoil_awaited(&self) {
        if let Some(awaited) = self.awaited.lock().as_mut() {
            awaited.is_spoilt = true;
        }
    }
}

impl Replicator<'_> {
    /// Registers the partition files on disk. Must be called before the cluster's metadata is applied.
    pub fn await_files(&self, files: impl Iterator<Item = (PartitionId, FoundFile)>) {
        self.replication.files.lock().extend(files);
    }

    /// Makes the partitions of a new table wait for their files. The files can be newer than the first metadata that a
    /// process applies, so this need not be its first table.
    pub(super) fn defer_to_files(&self, table: &Partitions) {
        let files = self.replication.files.lock().clone();

        for (number, FoundFile { partitions, generation }) in files {
            if let Some(partition) = table.list.get(number.index()).filter(|_| partitions == table.count()) {
                self.drop_replica(partition);

                let awaited =
                    AwaitedFromDisk { generation, is_spoilt: false, lacks_invalidations: false, called_by: None };
                *partition.awaited.lock() = Some(awaited);
            }
        }
    }

    /// Returns the partitions whose files are ready to load because their primary has made contact. The metadata alone
    /// is not enough: after a full outage, it may name a primary that no longer exists.
    pub fn to_return(&self) -> Vec<PartitionId> {
        let Some(partitions) = self.replication.partitions.get() else { return Vec::new() };

        let view = self.view();
        let mut due = Vec::new();
        self.replication.files.lock().retain(|number, _| {
            let awaited = partitions.list.get(number.index()).and_then(|partition| *partition.awaited.lock());
            let called_by = awaited.and_then(|awaited| awaited.called_by);
            let is_known = number.0 < view.metadata.partitions;
            if is_known && called_by.is_some() && called_by == view.metadata.table[number.index()].primary {
                due.push(*number);
            }
            awaited.is_some()
        });

        due
    }

    /// Returns `true` if another file may be loaded now. This requires a lease, which implies that the other nodes'
    /// invalidation records have arrived, and that the pending inventories are within their memory budget.
    pub fn may_return_more(&self) -> bool {
        let partitions = self.replication.partitions.get().into_iter().flat_map(|all| &all.list);
        let bytes = partitions
            .filter_map(|partition| partition.state.lock().comparing.inventory.as_ref().map(Inventory::bytes));
        self.lease.is_held(self.now()) && bytes.sum::<u64>() <= self.config.memory_bytes / INVENTORY_SHARE
    }

    /// Loads a chunk that was written by [`Replicator::save_on`]. Returns `false` if the rest of the file should be
    /// skipped.
    pub fn load_persisted_chunk(&self, number: PartitionId, logical_time: u64, chunk: &[u8]) -> bool {
        let view = self.view();
        let Some(partition) = self.replication.of(number) else { return false };
        let _order = partition.order.lock();
        if partition.awaited.lock().is_none_or(|awaited| awaited.is_spoilt) {
            return false;
        }

        // The replica role makes the engine report evictions.
        self.set_role(partition, REPLICA);
        let now_ms = self.unix_ms();
        let mut applier = Applier::new(self.engine, &view, now_ms, partition, self.config.id);
        effect::decode_chunk(chunk).all(|tagged| {
            // The primary's log has the later changes of tags, and the removals of the entries that stay invalid.
            let loaded = applier.apply_saved(tagged, logical_time, false, || true);
            if loaded == Loaded::Unverified
                && let Some(awaited) = partition.awaited.lock().as_mut()
            {
                awaited.lacks_invalidations = true;
            }
            loaded != Loaded::NoMemory
        })
    }

    /// Finishes loading and starts the replica, either with the loaded entries or empty.
    ///
    /// `logical_time` is the file's invalidation time, if a file was loaded. `as_of` is set if the file contained all
    /// keys as of that log position.
    pub fn end_returning(&self, number: PartitionId, logical_time: Option<u64>, as_of: Option<Position>) {
        let Some(partition) = self.replication.of(number) else { return };
        let inventory = logical_time
            .and_then(|logical_time| Inventory::take(self.engine, partition, self.config.member(), logical_time));

        let configured = self.replication.configured.lock();
        let Some(metadata) = configured.as_ref() else { return };
        let config = &metadata.table[number.index()];

        {
            let _order = partition.order.lock();
            // `None` means that a conflicting configuration was committed, and the loaded entries were dropped.
            let Some(awaited) = partition.awaited.lock().take() else { return };
            partition.stagings.lock().clear();

            let as_of = as_of.filter(|_| !awaited.lacks_invalidations);
            if awaited.is_spoilt || as_of.is_none() && inventory.is_none() {
                self.drop_returned(partition);
            } else {
                let mut replica = Replica::returned(self.config.member(), config, awaited.generation, as_of);
                replica.renew(Duration::MAX);
                replica.set_failure_timeout(self.lease.failure_timeout());

                partition.serving.store(0, Release);
                let mut state = partition.state.lock();
                state.replica = Some(replica);
                state.comparing.inventory = inventory;
                if let Some(saved_at) = logical_time {
                    state.await_deletions_after(saved_at);
                }
                drop(state);

                self.set_role(partition, REPLICA);
            }
        }

        self.configure_replica(number, partition, config, &metadata.registry());
    }

    /// Returns `true` if the partition is still waiting for its file. If `config` makes the file unusable, drops the
    /// entries loaded so far.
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
        if partition.role.load(Acquire) == REPLICA {
            self.drop_everything(partition, false);
            self.set_role(partition, NOTHING);
        }
    }
}
