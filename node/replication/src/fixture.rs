//! A node that has only the parts that replication works on, for this crate's tests.

pub use dcache_fixture::*;

use crate::{Replication, Replicator};
use dcache_cluster::metadata::Metadata;
use dcache_engine::{Engine, EngineConfig};
use dcache_protocol::{NodeId, SLOTS, slot_in};
use dcache_state::clients::Clients;
use dcache_state::config::Config;
use dcache_state::idle::Idleness;
use dcache_state::lease::Lease;
use dcache_state::locks::Locks;
use dcache_state::monitoring::lost_keys::LostKeyCounters;
use dcache_state::time::Time;
use dcache_state::view::{NamespaceIds, Published, View};
use std::sync::Arc;

pub struct TestNode {
    replication: Arc<Replication>,
    engine: Engine,
    lease: Lease,
    config: Config,
    time: Time,
    views: Published,
    locks: Arc<Locks>,
    idleness: Idleness,
    clients: Clients,
    lost_keys: LostKeyCounters,
}

/// Returns node `number` with `metadata` as its first view.
pub fn node(number: usize, metadata: &Metadata) -> TestNode {
    let config = config(number);
    let slot_of = |database, key: &[u8]| slot_in(database, key).number();
    let engine = Engine::new(EngineConfig { memory_bytes: config.memory_bytes, slots: SLOTS, threads: 1, slot_of });

    let locks = Arc::new(Locks::new(1));
    let replication = Arc::new(Replication::new(&config, engine.shared_invalidations(), Arc::default(), locks.clone()));
    engine.set_journal(replication.clone());

    TestNode {
        replication,
        engine,
        lease: Lease::new(config.clock, metadata.failure_timeout()),
        time: Time::new(&config.clock),
        views: Published::new(view_of(&config, Arc::new(metadata.clone()), None), 1),
        locks,
        idleness: Idleness::default(),
        clients: Clients::new(config.clients_max, config.memory_bytes),
        lost_keys: LostKeyCounters::default(),
        config,
    }
}

impl TestNode {
    pub fn replicator(&self) -> Replicator<'_> {
        let TestNode { replication, engine, lease, config, time, views, locks, idleness, clients, lost_keys } = self;
        Replicator { replication, engine, lease, config, time, views, locks, idleness, clients, lost_keys }
    }

    pub fn replication(&self) -> &Replication {
        &self.replication
    }

    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    pub fn view(&self) -> Arc<View> {
        self.views.newest()
    }

    pub fn unix_ms(&self) -> u64 {
        self.time.entry_ms(monotonic())
    }

    pub fn publish(&self, metadata: Arc<Metadata>, leader: Option<NodeId>) {
        let next = view_of(&self.config, metadata, leader);

        self.replicator().configure_replication(&next);
        self.views.replace(Arc::new(next));
    }
}

fn view_of(config: &Config, metadata: Arc<Metadata>, leader: Option<NodeId>) -> View {
    let mut ids = NamespaceIds::default();
    let ids = ids.assign(metadata.namespaces.keys());

    View::new(metadata, leader, config.member(), ids, None)
}
