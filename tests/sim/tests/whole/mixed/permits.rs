//! Derives the deviations that are allowed from what has happened since the last audit.

use super::incidents::Incident;
use super::model::Permit;
use super::workload::Key;
use crate::world::World;
use dcache_cluster::metadata::Metadata;
use dcache_core::Node;
use dcache_protocol::namespace::Reads;
use dcache_protocol::{Consistency, Eviction, NamespaceSpec, PartitionId, Persist, Slot};
use std::sync::Arc;

pub struct Causes {
    /// The incidents that were in progress at some time since the last audit.
    pub incidents: Vec<Incident>,
    /// The metadata at the last audit, and the newest one seen.
    audited: Arc<Metadata>,
    pub newest: Arc<Metadata>,
    slots: Vec<Slot>,
    specs: Vec<NamespaceSpec>,
    /// The nodes that were running at the last call of [`Causes::permits`].
    cores: Vec<Arc<Node>>,
    /// Whether any node has ever been short of memory.
    has_evicted: bool,
    /// Whether any node has ever found nothing to evict but held entries.
    has_evicted_held: bool,
    /// Whether any node has reported a failed save, after which it saves nothing for a while.
    has_failed_save: bool,
    /// Whether each crash is a power failure.
    has_power_failures: bool,
}

impl Causes {
    pub fn new(world: &World, keys: &[Key]) -> Causes {
        let view = world.process(0).expect("the first node is running").core.view();
        let slots = keys.iter().map(|key| view.slot_in(0, key.name.as_bytes())).collect();
        let specs = keys.iter().map(|key| world.layout.namespaces[key.namespace].clone()).collect();
        let newest = world.metadata();

        Causes {
            incidents: Vec::new(),
            audited: newest.clone(),
            newest,
            slots,
            specs,
            cores: Vec::new(),
            has_evicted: false,
            has_evicted_held: false,
            has_failed_save: false,
            has_power_failures: super::incidents::has_power_failures(world),
        }
    }

    pub fn has_fault(&self) -> bool {
        self.incidents.iter().any(|incident| incident.is_fault())
    }

    pub fn is_interrupted(&self) -> bool {
        self.incidents.iter().any(|incident| incident.interrupts())
    }

    /// Returns whether the only interruption is a pause that is too short for the node to count as failed.
    pub fn is_only_stalled(&self, world: &World) -> bool {
        let interruptions = Vec::from_iter(self.incidents.iter().filter(|incident| incident.interrupts()));

        matches!(interruptions[..], [Incident::Pause(_)])
            && world.net.last_pause.get() < world.setting.failure_timeout.worker_stall()
    }

    pub fn spec(&self, key: usize) -> &NamespaceSpec {
        &self.specs[key]
    }

    /// Returns whether a partition has restarted empty or from a file since the cluster was formed.
    pub fn has_lost_a_partition(&self) -> bool {
        self.newest.table.iter().any(|partition| partition.generation > 1)
    }

    /// Returns whether the key's partition is meant to have no replica, as after a drain that leaves one node.
    pub fn has_no_replica(&self, key: usize) -> bool {
        self.newest.replica_count() == 0 || !self.newest.of_slot(self.slots[key]).is_replicated()
    }

    /// Returns whether a partition lacks a replica, or has been reconfigured since the last audit and may have.
    pub fn has_lacked_a_replica(&self, world: &World) -> bool {
        let metadata = world.metadata();
        let mut first_slots =
            (0..metadata.partitions).map(|number| PartitionId(number).slots(metadata.partitions).first);

        first_slots.any(|slot| {
            let (now, audited) = (metadata.of_slot(slot), self.audited.of_slot(slot));
            let has_changed_alone = now.version > audited.version && self.incidents.is_empty();
            // A replica that has evicted keys syncs the others again once it is promoted (`replication.md`).
            let may_sync_again = now.term > audited.term && self.has_evicted;

            now.in_sync.len() < now.replicas.len().max(2) || has_changed_alone || may_sync_again
        })
    }

    /// Starts over after an audit. `ongoing` are the incidents that have not ended.
    pub fn reset(&mut self, ongoing: &[Incident]) {
        self.incidents = ongoing.to_vec();
        self.audited = self.newest.clone();
    }

    /// Returns the permit of each key.
    pub fn permits(&mut self, world: &World) -> Vec<Permit> {
        let running = world.nodes().filter_map(|node| world.process(node)).map(|process| process.core.clone());
        let earlier = std::mem::replace(&mut self.cores, running.collect());

        for core in &self.cores {
            let view = core.view();
            if view.metadata.epoch > self.newest.epoch {
                self.newest = view.metadata.clone();
            }
        }

        // A node may have evicted keys just before it stopped.
        let has_stopped = |core: &&Arc<Node>| !self.cores.iter().any(|running| Arc::ptr_eq(running, core));
        for core in earlier.iter().filter(has_stopped).chain(&self.cores) {
            let stats = core.engine().stats();
            self.has_evicted |= stats.iter().any(|stats| stats.evictions + stats.refused > 0);
            self.has_evicted_held |= stats.iter().any(|stats| stats.held_evictions > 0);
        }

        for process in world.nodes().filter_map(|node| world.process(node)) {
            self.has_failed_save |= process.with(|_| process.store.stats().errors > 0);
        }

        (0..self.specs.len()).map(|key| self.permit(key)).collect()
    }

    /// Returns whether the key's partition has changed its primary since the last audit.
    pub fn has_new_primary(&self, key: usize) -> bool {
        let slot = self.slots[key];
        let (before, after) = (self.audited.of_slot(slot), self.newest.of_slot(slot));

        // A split starts a new term with the same primary.
        let is_split = self.newest.partitions > self.audited.partitions;
        let has_switchover = self.incidents.iter().any(|incident| matches!(incident, Incident::Switchover(_)));
        let is_same = after.primary == before.primary && after.failovers() == before.failovers() && !has_switchover;

        after.term > before.term && !(is_split && is_same)
    }

    /// Returns whether the key may be evicted while a request holds it ("Atomicity" in `transactions.md`).
    pub fn may_evict_held(&self, key: usize) -> bool {
        self.has_evicted_held && is_evictable(&self.specs[key])
    }

    /// Returns whether the key's partition has returned to a file of which the oracle may know nothing.
    pub fn is_unpredictable(&self, key: usize) -> bool {
        let slot = self.slots[key];
        let is_reloaded = self.newest.of_slot(slot).generation > self.audited.of_slot(slot).generation;
        let spec = &self.specs[key];

        // A namespace that inherits the log but cannot use it is saved only by checkpoints.
        let may_be_old = match self.newest.persist_of(spec) {
            Persist::Off | Persist::Stop => false,
            Persist::Every(_) => self.has_failed_save,
            Persist::Log => true,
        };

        is_reloaded && self.has_fault() && may_be_old && !self.newest.is_logged(spec)
    }

    fn permit(&self, key: usize) -> Permit {
        let spec = &self.specs[key];
        let slot = self.slots[key];
        let partition = PartitionId::of(slot, self.newest.partitions);
        let before = self.audited.of_slot(slot);
        let after = self.newest.of_slot(slot);

        let is_eventual = spec.consistency == Consistency::Eventual;
        let is_persisted = self.newest.persists();
        let has_new_primary = self.has_new_primary(key);
        let is_durable = self.newest.is_logged(spec) && !(is_eventual && self.has_power_failures);
        let is_lost = after.generation > before.generation && (self.has_fault() || !is_persisted) && !is_durable;
        let is_reloaded = is_lost && self.newest.persist_of(spec).survives_crash();

        // Only a move transfers unreplicated keys ("planned changes" in `guarantees.md`).
        let has_switchover = self.incidents.iter().any(|incident| matches!(incident, Incident::Switchover(_)));
        let lacks_replica = spec.replicas == Some(0) && has_new_primary && (self.is_interrupted() || has_switchover);

        Permit {
            may_vanish: (is_evictable(spec) && self.has_evicted) || lacks_replica || (is_lost && !is_reloaded),
            may_lose_latest: is_eventual && has_new_primary && self.has_fault(),
            reloaded: is_reloaded.then_some(partition),
            may_rewind: is_eventual && self.has_power_failures && self.has_fault(),
            may_be_stale: is_eventual && (spec.reads != Reads::Primary || self.has_fault()),
        }
    }
}

fn is_evictable(spec: &NamespaceSpec) -> bool {
    spec.memory_max_bytes.is_some() && spec.eviction != Eviction::None
}
