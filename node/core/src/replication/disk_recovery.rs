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
//! A file holds the changes that were made while it was written, and they may extend a TTL or edit a key that has
//! expired since. Nothing in the partition therefore expires until the whole file is loaded.
//!
//! [`dcache_cluster::disk_recovery`] chooses the node that recovers a partition, and the caller reads the files.

use super::apply::Applier;
use super::capacity::protected_namespace;
use super::invalidated::Loaded;
use super::saving::Omissions;
use super::{Partition, Replicator, SAVED, effect};
use dcache_cluster::failover::{Configuration, DiskRecovery, Member};
use dcache_protocol::control::LossCause;
use dcache_protocol::{Consistency, PartitionId};
use std::sync::atomic::Ordering::Release;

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

        self.drop_everything(partition, false);
        partition.replace_recovery_stage(RecoveryStage::Loading);
        true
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
        if partition.recovery_stage() != RecoveryStage::Loading {
            return Omissions::None;
        }

        let now_ms = self.unix_ms();
        let mut applier = Applier::new(self.engine, &view, now_ms, partition, self.config.id);

        // Like Redis, a standalone node loads its files even if it saves nothing.
        let loads_all = !view.metadata.is_formed() && !view.metadata.persists();
        let mut omissions = Omissions::None;

        for (tags, effect) in effect::decode_with_undo(chunk) {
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
        let _order = partition.order.lock();
        if partition.recovery_stage() != RecoveryStage::Loading {
            return;
        }

        partition.stagings.lock().clear();
        if !is_whole {
            self.drop_everything(partition, false);
        }
        partition.replace_recovery_stage(if is_whole { RecoveryStage::Loaded } else { RecoveryStage::Due });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::listener_kind::ListenerKind::Gateway;
    use crate::node::Node;
    use crate::replication::saving::SavingStep;
    use crate::tests::fixture::{Cluster, PARTITIONS, held_by, key_of, lease, member, metadata, node, pass};
    use dcache_cluster::metadata::Metadata;
    use dcache_engine::{NamespaceId, ValueRef};
    use dcache_protocol::Persist;
    use std::sync::Arc;
    use std::time::Duration;

    const FIRST: PartitionId = PartitionId(0);

    /// Returns metadata in which node 0 recovers the first partition.
    fn recovering() -> Metadata {
        let disk_recovery = Some(DiskRecovery { member: member(0), is_complete: true });
        let mut metadata = metadata(1);
        *metadata.table.get_mut(0).expect("a partition") = Configuration { primary: None, disk_recovery, ..held_by(0) };
        metadata
    }

    /// Returns a node that has begun to load the first partition, and has loaded one key.
    fn loading_node() -> Arc<Node> {
        let node = node(0, &recovering());
        node.publish(Arc::new(recovering()), None);
        lease(&node);
        assert_eq!(node.replicator().pending_disk_recoveries().len(), 1);

        assert!(node.replicator().begin_disk_recovery(FIRST));
        node.engine()
            .lock(0)
            .set(0, b"key", ValueRef::String(b"value"), None, NamespaceId::DEFAULT, node.unix_ms())
            .expect("the key fits");
        node
    }

    /// Returns the chunks of a file of the first partition. The requests `during` run after the keys have been read.
    fn save(before: &[String], during: &[String]) -> [Vec<u8>; 2] {
        let cluster = Cluster::new(1);
        cluster.publish(&metadata(1));

        let replicator = cluster.nodes[0].replicator();
        let run = |requests: &[String]| {
            for request in requests {
                let reply = cluster.client(0, Gateway).request(request);
                assert!(!reply.starts_with('-'), "{request}: {reply}");
            }
        };

        run(before);
        let mut saving = replicator.begin_saving_all(FIRST).expect("the node has all data");
        let mut entries = Vec::new();
        assert!(matches!(replicator.save_on(&mut saving, &mut entries), SavingStep::More));

        run(during);
        let mut changes = Vec::new();
        assert!(matches!(replicator.save_on(&mut saving, &mut changes), SavingStep::All(_)));

        [entries, changes]
    }

    /// Returns a node that serves the first partition from `chunks`. Background expiry runs after each chunk.
    fn recover(chunks: &[Vec<u8>]) -> Cluster {
        let mut persisting = recovering();
        persisting.namespaces.get_mut("default").expect("always present").persist = Some(Persist::Stop);
        let cluster = Cluster::of(vec![node(0, &persisting)]);
        cluster.publish(&persisting);
        cluster.lease();

        let node = &cluster.nodes[0];
        assert!(node.replicator().begin_disk_recovery(FIRST));
        for chunk in chunks {
            assert_eq!(node.replicator().load_recovered_chunk(FIRST, true, 0, chunk), Omissions::None);

            for stripe in 0..node.engine().stripes() {
                node.engine().expire_step(stripe, node.unix_ms(), 1000);
            }
        }
        node.replicator().end_disk_recovery(FIRST, true);

        cluster.publish(&metadata(1));
        cluster
    }

    #[test]
    fn recovery_keeps_ttl_changes_made_during_the_save() {
        let key = key_of(0, usize::from(PARTITIONS), 0);
        let cases: [(&[&str], &str, &str, &str); 5] = [
            (&["SET KEY v PX 1000"], "PERSIST KEY", "STRLEN KEY", ":1|"),
            (&["SET KEY v PX 1000"], "EXPIRE KEY 100", "TTL KEY", ":95|"),
            (&["HSET KEY f v", "HEXPIRE KEY 1 FIELDS 1 f"], "HPERSIST KEY FIELDS 1 f", "HLEN KEY", ":1|"),
            (&["SET KEY v PX 1000"], "APPEND KEY w", "EXISTS KEY", ":0|"),
            (&["SADD KEY a", "EXPIRE KEY 1"], "SADD KEY b", "EXISTS KEY", ":0|"),
        ];

        for (before, during, query, expected) in cases {
            let with_key = |request: &str| request.replace("KEY", &key);
            let before: Vec<String> = before.iter().copied().map(with_key).collect();
            let chunks = save(&before, &[with_key(during)]);

            pass(Duration::from_secs(5));
            let cluster = recover(&chunks);

            assert_eq!(cluster.client(0, Gateway).request(&with_key(query)), expected, "{during}");
        }
    }

    #[test]
    fn served_partition_is_not_loaded_again() {
        let node = loading_node();
        node.replicator().end_disk_recovery(FIRST, true);

        // Publishing configures the partitions before it replaces the view.
        let served = self::node(0, &metadata(1)).view();
        node.replicator().configure_replication(&served);

        assert!(node.replicator().pending_disk_recoveries().is_empty());
        assert!(!node.replicator().begin_disk_recovery(FIRST));
        assert!(node.replicator().has_entries(FIRST));
    }

    #[test]
    fn interrupted_recovery_starts_from_scratch() {
        let node = loading_node();
        let mut withdrawn = recovering();
        withdrawn.table.get_mut(0).expect("a partition").disk_recovery = None;

        node.publish(Arc::new(withdrawn), None);
        node.publish(Arc::new(recovering()), None);
        node.replicator().end_disk_recovery(FIRST, true);

        assert!(!node.replicator().has_recovered(FIRST));
        assert_eq!(node.replicator().pending_disk_recoveries().len(), 1);
    }
}
