//! Recovers a partition from this node's disk after its whole replica set was lost. The file is loaded chunk by chunk
//! before the partition is served.
//!
//! ```text
//!  committed: this process recovers ─► clear the slots ─► load chunks ─► propose to serve ─► committed: serving
//! ```
//!
//! A file that is not complete returns a namespace to its last save. Two kinds of namespace never expose an old value,
//! and lose their keys instead: those that are saved only at shutdown, and those whose log is synced for every write.
//!
//! Invalidations issued after the file was started must apply to its entries, so loading waits until this node has
//! caught up on them. Keys that are dropped, or that cannot be verified, are counted as lost. A key that does not fit in
//! memory is dropped only if its namespace could have evicted it.
//!
//! A file holds the changes that were made while it was written, and they may extend a TTL or edit a key that has
//! expired since. Nothing in the partition therefore expires until the whole file is loaded. An expired value is left
//! out unless its TTL is extended later, so that it takes no memory from the live ones. The same holds for a value with an
//! invalidated tag, which may have been removed before its invalidation.
//!
//! [`dcache_cluster::disk_recovery`] chooses the node that recovers a partition, and the caller reads the files.

use super::apply::Applier;
use super::capacity::protected_namespace;
use super::effect::{self, Effect};
use super::invalidated::Loaded;
use super::saving::Omissions;
use super::{Partition, Replicator, SAVED, SAVED_WHILE_RUNNING, SYNCED, round_records};
use dcache_cluster::failover::{Configuration, DiskRecovery, Member};
use dcache_engine::{NamespaceId, Tags};
use dcache_protocol::control::LossCause;
use dcache_protocol::namespace::{DATABASES, PINNED};
use dcache_protocol::{Consistency, Epoch, PartitionId};
use dcache_state::view::View;
use parking_lot::MutexGuard;
use std::sync::atomic::Ordering::{Acquire, Release};

/// The progress of a partition's recovery from this node's disk.
///
/// The disk thread acts on a view, which can be older than the partition's configuration. The stage decides whether it
/// may touch the entries, so that it never overwrites a partition that is already served or replicated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RecoveryStage {
    /// This process is not chosen to recover the partition.
    #[default]
    Idle,
    Due,
    Loading,
    /// The file is loaded, but the partition is not served yet.
    Loaded,
}

impl Partition {
    /// Starts or ends the recovery as `config` requires, and returns the previous stage.
    pub(super) fn follow_disk_recovery(&self, config: &Configuration, me: Member) -> RecoveryStage {
        let is_chosen = config.disk_recovery.is_some_and(|recovery| recovery.member == me);
        let stage = self.recovery_stage();
        if is_chosen == (stage != RecoveryStage::Idle) {
            return stage;
        }

        let next = if is_chosen { RecoveryStage::Due } else { RecoveryStage::Idle };
        let _order = self.order.lock();
        self.replace_recovery_stage(next)
    }

    /// Sets the stage, and returns the previous one. The caller holds the `order` lock.
    fn replace_recovery_stage(&self, next: RecoveryStage) -> RecoveryStage {
        debug_assert!(self.order.is_locked(), "the stage changes only under the order lock");

        self.is_loading.store(next == RecoveryStage::Loading, Release);
        std::mem::replace(&mut self.disk_recovery.lock(), next)
    }

    fn recovery_stage(&self) -> RecoveryStage {
        *self.disk_recovery.lock()
    }
}

/// The facts about saved effects that decide which of them are loaded.
#[derive(Clone, Copy)]
pub struct SavedAs<'a> {
    /// The invalidation time at which the file was started, or at which the effect was logged.
    pub logical_time: u64,
    /// Whether the effects include every acknowledged write.
    pub is_complete: bool,
    /// The epoch of the write log's checkpoint, if the log completes the effects in the logged namespaces.
    pub complete_log: Option<Epoch>,
    /// Whether a release saved the effects that returned eventual namespaces with `stop` to their last shutdown.
    pub is_of_earlier_release: bool,
    /// The namespaces that were not logged yet when the effects were saved, which a log history may not show.
    pub unlogged: &'a [String],
    /// A function that returns whether a later effect may extend the TTL or change the tags of the key with a hash.
    pub is_renewed: &'a dyn Fn(u64) -> bool,
}

impl std::fmt::Debug for SavedAs<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SavedAs").field("logical_time", &self.logical_time).finish_non_exhaustive()
    }
}

/// Applies saved effects to one partition that is loading.
pub(super) struct Loader<'a> {
    replicator: Replicator<'a>,
    applier: Applier<'a>,
    saved_as: SavedAs<'a>,
    _order: MutexGuard<'a, ()>,
}

impl<'a> Loader<'a> {
    /// Locks the partition. Returns `None` if it is no longer loading.
    pub fn new(
        replicator: Replicator<'a>,
        view: &'a View,
        now_ms: u64,
        partition: &'a Partition,
        saved_as: SavedAs<'a>,
    ) -> Option<Loader<'a>> {
        let order = partition.order.lock();
        if !partition.is_loading.load(Acquire) {
            return None;
        }

        let applier = Applier::new(replicator.engine, view, now_ms, partition, replicator.config.id);
        Some(Loader { replicator, applier, saved_as, _order: order })
    }

    /// Applies an effect, unless its key must not or need not be loaded.
    pub fn load(&mut self, (tags, effect): (Tags<'_>, Effect<'_>)) -> Omissions {
        let Replicator { replication, engine, lost_keys, .. } = self.replicator;
        let Applier { view, now_ms, .. } = self.applier;
        let Some((database, slot, key)) = effect.place() else {
            self.applier.apply((tags, effect));
            return Omissions::None;
        };

        // A file can be older than a change of the pins, and have keys that were deleted before that change.
        let number = database & !PINNED;
        if number < DATABASES && (view.database(number) != database || view.slot_in(database, key).number() != slot) {
            return Omissions::None;
        }

        // Like Redis, a standalone node loads its files even if it saves nothing.
        let namespace = view.namespace_of(database, key);
        let kind = replication.kind(namespace);
        if kind & SAVED == 0 && (view.metadata.is_formed() || view.metadata.persists()) {
            return Omissions::None;
        }

        let SavedAs { logical_time, is_renewed, .. } = self.saved_as;
        let is_renewed = || is_renewed(engine.hash(database, key));
        if self.replicator.has_expired(view, (database, key), effect.value_expires_at_ms(), now_ms) && !is_renewed() {
            self.applier.apply((Tags::NONE, Effect::Remove { database, slot, key }));
            return Omissions::None;
        }

        let is_complete = self.is_complete(namespace, database, key);
        if !is_complete && let Some(omissions) = self.omissions_if_incomplete(namespace) {
            lost_keys.add(LossCause::Abandoned, u64::from(effect.ends_value()));
            if view.metadata.is_formed() {
                replication.write_log.note_omission(kind);
            }
            return omissions;
        }

        let (cause, omissions) = match self.applier.apply_saved((tags, effect), logical_time, !is_complete, is_renewed)
        {
            Loaded::Done => return Omissions::None,
            Loaded::Unverified => (LossCause::Unverified, Omissions::Unverified),
            Loaded::NoMemory if protected_namespace(view, &effect).is_some() => return Omissions::NoMemory,
            Loaded::NoMemory => (LossCause::NoMemory, Omissions::None),
        };

        lost_keys.add(cause, u64::from(effect.ends_value()));
        replication.write_log.note_omission(kind);
        omissions
    }

    /// Applies a record of a round, unless its undo could bring back a key that must not be loaded.
    pub fn load_record(&self, record: &[u8]) {
        let Applier { view, partition, .. } = self.applier;
        let undo = round_records::undo_effect(record).and_then(effect::decode_tagged);

        if let Some((database, _, key)) = undo.and_then(|(_, effect)| effect.place()) {
            let namespace = view.namespace_of(database, key);
            let kind = self.replicator.replication.kind(namespace);
            let is_omitted =
                !self.is_complete(namespace, database, key) && self.omissions_if_incomplete(namespace).is_some();
            if kind & SAVED == 0 || is_omitted {
                return;
            }
        }
        partition.receive_record(record);
    }

    /// Returns the reason to leave a namespace's keys out of a file that may lack writes, if there is one.
    fn omissions_if_incomplete(&self, namespace: NamespaceId) -> Option<Omissions> {
        let replication = self.replicator.replication;
        let kind = replication.kind(namespace);
        if kind & (SAVED | SAVED_WHILE_RUNNING) == SAVED {
            // The directory of a crashed earlier release opens with the keys that it would have loaded itself.
            let spec = self.applier.view.namespace(namespace);
            let has_old_rule = spec.inherited.is_none() && spec.consistency == Consistency::Eventual;

            return (!(has_old_rule && self.saved_as.is_of_earlier_release)).then_some(Omissions::Outdated);
        }

        let is_trusted = namespace == NamespaceId::DEFAULT && replication.trusts_incomplete_files.load(Acquire);
        (kind & SYNCED != 0 && !is_trusted).then_some(Omissions::Unverified)
    }

    /// Returns whether the saved effects include every acknowledged write of a key in `namespace`.
    fn is_complete(&self, namespace: NamespaceId, database: u16, key: &[u8]) -> bool {
        let SavedAs { is_complete, complete_log, unlogged, .. } = self.saved_as;
        let view = self.applier.view;
        let is_logged_since = |checkpoint| {
            self.replicator.replication.is_logged(namespace)
                && !unlogged.contains(&view.namespace(namespace).name)
                && view.metadata.log_history.has_no_gap(checkpoint, database & !PINNED, key)
        };

        is_complete || complete_log.is_some_and(is_logged_since)
    }
}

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
        own.filter(|(number, _)| self.is_in_stage(*number, RecoveryStage::Due)).collect()
    }

    /// Returns `true` if this process has loaded the partition from disk but is not serving it yet.
    pub fn has_recovered(&self, number: PartitionId) -> bool {
        self.is_in_stage(number, RecoveryStage::Loaded)
    }

    fn is_in_stage(&self, number: PartitionId, stage: RecoveryStage) -> bool {
        self.replication.of(number).is_some_and(|partition| partition.recovery_stage() == stage)
    }

    /// Clears the partition in preparation for its first chunk. Returns `false` if its recovery is no longer due.
    pub fn begin_disk_recovery(&self, number: PartitionId) -> bool {
        let Some(partition) = self.replication.of(number) else { return false };
        let _order = partition.order.lock();
        if partition.recovery_stage() != RecoveryStage::Due {
            return false;
        }

        self.discard_recovered(partition);
        partition.replace_recovery_stage(RecoveryStage::Loading);
        true
    }

    /// Loads a chunk that was written by [`Replicator::save_on`].
    pub fn load_recovered_chunk(&self, number: PartitionId, saved_as: SavedAs<'_>, chunk: &[u8]) -> Omissions {
        let view = self.view();
        let partition = self.replication.of(number);
        let loader = partition.and_then(|partition| Loader::new(*self, &view, self.unix_ms(), partition, saved_as));
        let Some(mut loader) = loader else { return Omissions::None };

        let mut omissions = Omissions::None;
        for tagged in effect::decode_with_undo(chunk) {
            omissions = omissions.max(loader.load(tagged));
            if omissions == Omissions::NoMemory {
                break;
            }
        }

        if view.metadata.is_formed() {
            for record in round_records::records_in(chunk) {
                loader.load_record(record);
            }
        }
        omissions
    }

    /// Loads the strong keys of the default namespace even from files that may lack writes.
    ///
    /// Redis's `appendfsync always` makes that namespace strong, but Redis loads whatever it has.
    pub fn trust_incomplete_files(&self) {
        self.replication.trusts_incomplete_files.store(true, Release);
    }

    /// Returns whether a value with this expiry time could no longer be served, not even as a stale one.
    pub(super) fn has_expired(
        &self,
        view: &View,
        (database, key): (u16, &[u8]),
        expires_at_ms: Option<u64>,
        now_ms: u64,
    ) -> bool {
        let grace_ms = || view.namespace(view.namespace_of(database, key)).grace_ms.unwrap_or(0);
        expires_at_ms.is_some_and(|at| at <= now_ms && at.saturating_add(grace_ms()) <= now_ms)
    }

    /// Finishes recovering a partition. If the file could not be read completely (`is_whole` is `false`), the loaded
    /// entries are dropped.
    pub fn end_disk_recovery(&self, number: PartitionId, is_whole: bool) {
        let Some(partition) = self.replication.of(number) else { return };
        let _order = partition.order.lock();
        if partition.recovery_stage() != RecoveryStage::Loading {
            return;
        }

        partition.stagings.lock().clear();
        if !is_whole {
            self.discard_recovered(partition);
        }
        partition.replace_recovery_stage(if is_whole { RecoveryStage::Loaded } else { RecoveryStage::Due });
    }

    /// Drops everything that an attempt to recover a partition may have loaded.
    fn discard_recovered(&self, partition: &Partition) {
        self.drop_everything(partition, false);
        partition.end_tenure(false);
        self.replication.stop_stream(partition, &mut partition.state.lock().stream);
    }
}
