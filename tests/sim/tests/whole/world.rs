//! The simulated cluster, its faults and its invariants. All nodes run in one thread on tokio's paused clock.

use crate::client::{self, CLIENTS};
use crate::counters;
use crate::invalidation_faults;
use crate::mixed::{self, features::Features, rare::Probes};
use crate::net::{self, MS, Net, NodeClock, now};
use crate::operator;
use crate::power_cuts::cluster::{self as power_cuts, Cut};
use crate::process::Process;
use crate::restarts::{self, Episode, Invalidations};
use crate::staleness::Staleness;
use crate::tags::{self, Invalidated};
use crate::transfers;
use crate::volume::{DATA_DIR, Mount, Volume};
use crate::zone_reads;
use dcache_cluster::metadata::{Command, Metadata};
use dcache_cluster::placement::{Candidate, place, place_replicas};
use dcache_node_raft::LogDirectory;
use dcache_protocol::control::{ClusterSpec, ClusterSpecNode};
use dcache_protocol::namespace::{NamespaceDeclaration, Reads, StrongRead};
use dcache_protocol::operation::OperationState;
use dcache_protocol::{
    Addresses, Consistency, FailureTimeout, Incarnation, Match, NamespaceSpec, NodeId, NodeRecord, PartitionId,
    Persist, slot_of,
};
use dcache_sim::linearizable::{self, Operation};
use dcache_sim::random::Random;
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

pub const CLUSTER_ID: NodeId = NodeId(99);
const NODES: usize = 4;
const VOTERS: usize = 3;
const PARTITIONS: u16 = 8;
/// The time at which faults and client requests stop.
pub const CALM_FROM: Duration = Duration::from_secs(23);
/// The time at which the final checks start. All faults have been healed for several seconds by then.
pub const CHECK_FROM: Duration = Duration::from_secs(29);
pub const END: Duration = Duration::from_secs(34);

/// The maximum staleness in the namespace that allows replica reads.
pub const MAX_STALENESS: Duration = Duration::from_millis(200);

/// The parameters of a run, other than its seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setting {
    pub failure_timeout: FailureTimeout,
    pub is_traced: bool,
    /// A mutant in which a restarted process reuses its previous incarnation.
    pub keeps_incarnation: bool,
    /// Whether reads in the strong namespace are confirmed. `None` enables this for every third seed.
    pub is_confirmed: Option<bool>,
    /// Whether to skip the staleness check of replica reads.
    pub ignores_age: bool,
    /// Whether the nodes are in two zones, and the namespace with replica reads uses zone reads.
    pub has_zones: bool,
    /// Whether each gateway also has a client of `counters.rs`.
    pub has_counters: bool,
    /// Whether partitions move. `None` enables this for every second seed.
    pub moves: Option<bool>,
    /// Whether to run without faults. Clients must then see no effect of partition moves.
    pub is_calm: bool,
    /// Whether the operator also alternates the replica count between 1 and 2.
    pub changes_replicas: bool,
    /// Whether the only fault is to cut the leader off, first from one voter and then from all. Other runs rarely
    /// expose the bugs that this finds.
    pub only_unseats: bool,
    /// Whether to run only the client and faults of `invalidation_faults.rs`.
    pub targets_invalidation: bool,
    /// If set, runs only the scenario of `restarts.rs`, with these kinds of invalidation.
    pub restarts: Option<Invalidations>,
    /// If set, every episode of that scenario is this one.
    pub episode: Option<Episode>,
    /// If set, runs only the scenario of `transfers.rs`, in a namespace with this consistency.
    pub transfers: Option<Consistency>,
    /// Whether that scenario has a write log, and the outages of `transfers/outages.rs`.
    pub has_write_log: bool,
    /// Whether some clients of the transfers scenario read their keys from snapshots.
    pub has_snapshots: bool,
    /// Whether to run only the scenario of `full_nodes.rs`.
    pub fills_nodes: bool,
    /// Whether to run only the scenario of `backfills.rs`. `fills_nodes` then gives it small nodes.
    pub backfills: bool,
    /// Whether to run only the scenario of `settings.rs`.
    pub changes_settings: bool,
    /// If set, runs only the scenario of `power_cuts/cluster.rs`.
    pub power_cut: Option<Cut>,
    /// If set, runs only the scenario of `mixed.rs`, with these features.
    pub mixed: Option<Features>,
}

impl Setting {
    /// Returns whether clients send scripts and transactions.
    pub fn runs_rounds(&self) -> bool {
        self.transfers.is_some() || self.mixed.is_some() || self.changes_settings || self.power_cut.is_some()
    }
}

/// The shape of a cluster.
#[derive(Debug)]
pub struct Layout {
    pub nodes: usize,
    /// The number of nodes that form the cluster. The others may join later.
    pub founders: usize,
    pub partitions: u16,
    pub replicas: u8,
    pub rebuild_after_ms: u64,
    pub namespaces: Vec<NamespaceSpec>,
}

impl Layout {
    pub fn has_write_log(&self) -> bool {
        self.namespaces.iter().any(|spec| spec.persist == Some(Persist::Log))
    }

    fn new(seed: u64, setting: Setting) -> Layout {
        if let Some(features) = setting.mixed {
            return mixed::layout::choose(seed, features);
        }
        if let Some(cut) = setting.power_cut {
            return cut.layout();
        }

        let strong = NamespaceSpec {
            name: "strong".into(),
            matches: Some(Match::Prefix("s:".into())),
            consistency: Consistency::Strong,
            strong_read: match setting.is_confirmed.unwrap_or(seed.is_multiple_of(3)) {
                true => StrongRead::Confirm,
                false => StrongRead::Lease,
            },
            ..NamespaceSpec::default_namespace()
        };
        let uncopied = NamespaceSpec {
            name: "uncopied".into(),
            matches: Some(Match::Prefix("u:".into())),
            replicas: Some(0),
            ..NamespaceSpec::default_namespace()
        };
        let any = NamespaceSpec {
            name: "any".into(),
            matches: Some(Match::Prefix("a:".into())),
            reads: if setting.has_zones { Reads::Zone } else { Reads::Any },
            max_staleness_ms: Some(MAX_STALENESS.as_millis() as u64),
            ..NamespaceSpec::default_namespace()
        };
        let filled = NamespaceSpec {
            name: "filled".into(),
            matches: Some(Match::Prefix("f:".into())),
            fills_ms: Some(60_000),
            ..NamespaceSpec::default_namespace()
        };
        let persisted = NamespaceSpec { persist: Some(restarts::policy(seed)), ..NamespaceSpec::default_namespace() };
        if setting.has_write_log {
            return transfers::outages::layout(seed, setting, strong);
        }

        let (namespaces, rebuild_after_ms) = match setting.restarts {
            Some(_) => (vec![strong, persisted], 300_000),
            None if setting.fills_nodes => (vec![crate::full_nodes::protect(strong, seed)], 3000),
            None => (vec![strong, any, uncopied, filled], 3000),
        };

        Layout {
            nodes: NODES,
            founders: if setting.backfills { NODES - 1 } else { NODES },
            partitions: PARTITIONS,
            replicas: 1,
            rebuild_after_ms,
            namespaces,
        }
    }
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Outcome {
    pub violation: Option<String>,
    /// A hash of all events.
    pub trace: u64,
    pub operations: u64,
    pub unknown: u64,
    pub faults: u64,
    pub terms: u64,
    pub generations: u64,
    pub leaders: u64,
    /// The number of reads served by replicas.
    pub replica_reads: u64,
    /// The number of acknowledged invalidations. `tagged_reads` counts the reads that were checked against them.
    pub invalidations: u64,
    pub tagged_reads: u64,
    /// The number of operations started. The next two fields count the cancelled operations and the completed moves.
    pub operations_begun: u64,
    pub operations_cancelled: u64,
    pub moves: u64,
    /// The number of successful requests of each kind in the transfers scenario.
    pub successes: BTreeMap<String, u64>,
    pub errors: BTreeMap<String, u64>,
}

/// The number of clients that write, read and invalidate tagged keys.
const TAGGING_CLIENTS: usize = 3;

pub struct World {
    pub net: Net,
    random: RefCell<Random>,
    processes: Vec<RefCell<Option<Rc<Process>>>>,
    /// The files of each node's metadata log. Faults strike them separately from the persisted keys.
    log_volumes: Vec<RefCell<Arc<Mutex<Volume>>>>,
    volumes: Vec<RefCell<Arc<Mutex<Volume>>>>,
    /// The number of times that each node has lost its disk. It gets a new id each time.
    wipes: Vec<Cell<u64>>,
    clocks: Vec<Rc<Cell<NodeClock>>>,
    values: Cell<u64>,
    incarnations: Cell<u64>,
    histories: RefCell<BTreeMap<String, Vec<Operation>>>,
    /// The generation of each key's last acknowledged write.
    acknowledged: RefCell<BTreeMap<String, u64>>,
    /// The writes to keys that allow replica reads.
    pub staleness: RefCell<Staleness>,
    pub invalidated: RefCell<Invalidated>,
    /// Receives the index of the next node that asks another to commit a round.
    pub on_commit: Cell<Option<oneshot::Sender<usize>>>,
    /// The only node whose write log makes progress, if the other disks hang.
    pub only_disk: Cell<Option<usize>>,
    pub was_calm: Cell<bool>,
    pub probes: RefCell<Probes>,
    hasher: RefCell<DefaultHasher>,
    pub setting: Setting,
    pub layout: Layout,
    pub seed: u64,
    outcome: RefCell<Outcome>,
}

/// Runs one simulation. The current thread must not be inside a tokio runtime.
pub fn run(seed: u64, setting: Setting) -> Outcome {
    dcache_node_raft::jitter::seed(seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
    #[cfg_attr(not(tokio_unstable), allow(unused_mut))]
    let mut local = tokio::task::LocalSet::new();
    // Otherwise, a panic in a node's task would only look like a stalled node.
    #[cfg(tokio_unstable)]
    local.unhandled_panic(tokio::runtime::UnhandledPanic::ShutdownRuntime);
    local.block_on(&runtime, async {
        net::start();
        let world = Rc::new(World::new(seed, setting));
        world.live().await;
        let world_outcome = world.finish();
        for process in world.nodes().filter_map(|node| world.process(node)) {
            process.kill();
        }
        world_outcome
    })
}

impl World {
    fn new(seed: u64, setting: Setting) -> World {
        let layout = Layout::new(seed, setting);
        let nodes = layout.nodes;
        let mut random = Random::new(seed);
        let mut clock = |_| {
            let drift = random.within(980..1021);
            let wall_ms = random.within(0..4000) as i64 - 2000;
            let clock = NodeClock { offset_us: random.within(0..1_000_000_000), per_mille: drift, wall_ms };
            // The comparison with a single server needs to know when a key expires.
            let exact = NodeClock { per_mille: 1000, wall_ms: 0, ..clock };
            Rc::new(Cell::new(if setting.mixed.is_some() { exact } else { clock }))
        };
        World {
            net: Net::new(seed, nodes),
            clocks: (0..nodes).map(&mut clock).collect(),
            random: RefCell::new(random),
            processes: (0..nodes).map(|_| RefCell::default()).collect(),
            log_volumes: (0..nodes).map(|_| RefCell::default()).collect(),
            volumes: (0..nodes).map(|_| RefCell::default()).collect(),
            wipes: (0..nodes).map(|_| Cell::default()).collect(),
            values: Cell::new(0),
            incarnations: Cell::new(0),
            histories: RefCell::default(),
            acknowledged: RefCell::default(),
            staleness: RefCell::default(),
            invalidated: RefCell::default(),
            on_commit: Cell::default(),
            only_disk: Cell::default(),
            was_calm: Cell::new(false),
            probes: RefCell::default(),
            hasher: RefCell::default(),
            setting,
            layout,
            seed,
            outcome: RefCell::default(),
        }
    }

    /// Returns whether the simulated operator moves partitions in this run.
    pub fn moves(&self) -> bool {
        self.setting.moves.unwrap_or(self.seed.is_multiple_of(2)) || self.setting.is_calm
    }

    /// Returns the time by which a node delays its next metadata update, so that nodes disagree about ownership.
    /// `is_deposed` is set if the update takes a partition from the node.
    pub fn metadata_lag(&self, is_deposed: bool) -> Option<Duration> {
        let lags = self.setting.transfers.is_some() && self.seed.is_multiple_of(4) && self.random(0..4) == 0;
        // After a second, a former primary that has not learned of its successor serves eventual reads again.
        let is_long = is_deposed && now() < MS * 600;
        lags.then(|| MS * self.random(if is_long { 1100..1400 } else { 0..80 }) as u32)
    }

    /// Returns whether any node has started more than once.
    pub fn has_restarted(&self) -> bool {
        self.incarnations.get() > NODES as u64
    }

    /// Returns the newest metadata on any node. At least one node must be running.
    pub fn metadata(&self) -> Arc<Metadata> {
        let views = self.nodes().filter_map(|node| self.process(node)).map(|process| process.core.view());
        views.max_by_key(|view| view.epoch()).expect("a node is running").metadata.clone()
    }

    pub fn nodes(&self) -> Range<usize> {
        0..self.layout.nodes
    }

    pub fn id_of(&self, index: usize) -> NodeId {
        NodeId(0x1111 * (index as u64 + 1) + 0x1_0000 * self.wipes[index].get())
    }

    pub fn index_of(&self, id: NodeId) -> Option<usize> {
        self.nodes().find(|index| self.id_of(*index) == id)
    }

    pub fn process(&self, index: usize) -> Option<Rc<Process>> {
        self.processes[index].borrow().clone()
    }

    pub fn volume(&self, index: usize) -> Arc<Mutex<Volume>> {
        self.volumes[index].borrow().clone()
    }

    pub fn count_fault(&self) {
        self.outcome.borrow_mut().faults += 1;
    }

    pub fn random(&self, range: Range<u64>) -> u64 {
        self.random.borrow_mut().within(range)
    }

    pub fn next_value(&self) -> u64 {
        self.values.set(self.values.get() + 1);
        self.values.get()
    }

    /// Adds an event to the trace hash, and prints it if tracing is enabled.
    pub fn note(&self, what: &str) {
        (now(), what).hash(&mut *self.hasher.borrow_mut());
        if self.setting.is_traced {
            eprintln!("{:?} {what}", now());
        }
    }

    pub fn violate(&self, what: String) {
        self.note(&format!("VIOLATION {what}"));
        let mut outcome = self.outcome.borrow_mut();
        if outcome.violation.is_none() {
            outcome.violation = Some(format!("at {:?}: {what}", now()));
        }
    }

    pub fn count_success(&self, kind: String) {
        *self.outcome.borrow_mut().successes.entry(kind).or_default() += 1;
    }

    pub fn count_error(&self, reply: &str) {
        if self.setting.is_calm {
            self.violate(format!("a client received {reply:?}"));
        }
        let text = reply.split(':').next().unwrap_or_default().trim_end().to_string();
        *self.outcome.borrow_mut().errors.entry(text).or_default() += 1;
    }

    pub fn record(&self, key: &str, is_strong: bool, operation: Operation) {
        let mut outcome = self.outcome.borrow_mut();
        outcome.operations += 1;
        outcome.unknown += u64::from(operation.end == u64::MAX);
        if is_strong {
            self.histories.borrow_mut().entry(key.into()).or_default().push(operation);
        }
    }

    /// Returns the generation of the key's partition, according to the newest metadata on any node.
    pub fn generation_of(&self, key: &str) -> Option<u64> {
        let views = self.nodes().filter_map(|node| self.process(node)).map(|process| process.core.view());
        let newest = views.filter(|view| view.metadata.is_formed()).max_by_key(|view| view.epoch())?;
        Some(newest.metadata.of_slot(slot_of(key.as_bytes())).generation)
    }

    /// Returns the term of the key's partition, according to the newest metadata on any node.
    pub fn term_of(&self, key: &str) -> Option<u64> {
        let views = self.nodes().filter_map(|node| self.process(node)).map(|process| process.core.view());
        let newest = views.filter(|view| view.metadata.is_formed()).max_by_key(|view| view.epoch())?;
        Some(newest.metadata.of_slot(slot_of(key.as_bytes())).term)
    }

    pub fn acknowledged(&self, key: &str) -> Option<u64> {
        self.acknowledged.borrow().get(key).copied()
    }

    pub fn acknowledge(&self, key: &str, generation: Option<u64>) {
        if let Some(generation) = generation {
            self.acknowledged.borrow_mut().insert(key.into(), generation);
        }
    }

    fn record_of(&self, index: usize) -> NodeRecord {
        self.incarnations.set(self.incarnations.get() + 1);
        let address = |kind: u16| format!("10.0.0.{}:{kind}", index + 1);
        let incarnation = 1000 + if self.setting.keeps_incarnation { index as u64 } else { self.incarnations.get() };
        NodeRecord {
            addresses: Addresses { gateway: address(1), cluster: address(2), control: address(3), peers: address(4) },
            memory_bytes: if self.setting.fills_nodes {
                crate::full_nodes::memory_bytes(self.seed, index)
            } else {
                64 << 20
            },
            zone: if self.setting.has_zones { format!("z{}", index % 2) } else { String::new() },
            ..NodeRecord::new(self.id_of(index), Incarnation(incarnation), format!("n{}", index + 1))
        }
    }

    pub async fn start(self: &Rc<Self>, index: usize) {
        // The torn write is shorter than a record header, so it cannot be mistaken for a record.
        let torn = vec![7; self.random(0..12) as usize];
        let is_new = self.incarnations.get() < self.layout.founders as u64 || self.is_outside(index);
        let torn = if is_new { &[][..] } else { &torn };
        let volume = self.log_volumes[index].borrow().clone();
        volume.lock().append_torn(&Path::new(DATA_DIR).join("log"), torn);

        let log_dir = LogDirectory::open_on(Mount::attach(&volume), DATA_DIR.as_ref()).expect("a disk without faults");
        let process = Process::start(self, index, self.record_of(index), log_dir, self.clocks[index].clone()).await;
        if self.wipes[index].get() > 0 || index >= self.layout.founders {
            process.join();
        }
        *self.processes[index].borrow_mut() = Some(process);
        self.note(&format!("node {index} starts"));
    }

    /// Returns whether a node has never joined the cluster.
    fn is_outside(&self, index: usize) -> bool {
        index >= self.layout.founders && !self.knows(self.id_of(index))
    }

    /// Crashes a node's process, and half of the time its host's network too.
    pub fn crash(&self, index: usize) {
        self.end_process(index, self.random(0..2) == 0);
    }

    /// Ends a node's process. If its host goes offline, nothing retransmits its last bytes or closes its connections.
    pub fn end_process(&self, index: usize, is_host_offline: bool) {
        if let Some(process) = self.processes[index].borrow_mut().take() {
            self.note(&format!("node {index} ends{}", if is_host_offline { ", and its host is offline" } else { "" }));
            process.is_host_offline.set(is_host_offline);
            process.kill();
            tokio::task::spawn_local(async move {
                // Once a new process has attached the disk, this process's remaining writes are rejected.
                process.log.shutdown().await;
            });
        }
    }

    /// Crashes a node, and undoes some of the changes that its disk has not synced.
    pub fn lose_power(&self, index: usize) {
        self.end_process(index, true);
        self.note(&format!("node {index} loses power"));
        self.volumes[index].borrow().lock().lose_power_unordered(&mut self.random.borrow_mut());
    }

    /// Crashes a node and erases its disk. It restarts with the same name and a new id.
    pub fn wipe(&self, index: usize) {
        self.crash(index);
        self.note(&format!("node {index} loses its disk"));
        *self.log_volumes[index].borrow_mut() = Arc::default();
        *self.volumes[index].borrow_mut() = Arc::default();
        self.wipes[index].set(self.wipes[index].get() + 1);
    }

    /// Returns whether the newest metadata on any node lists the node `id`.
    pub fn knows(&self, id: NodeId) -> bool {
        let views = self.nodes().filter_map(|node| self.process(node)).map(|process| process.core.view());
        views.max_by_key(|view| view.epoch()).is_some_and(|view| view.metadata.nodes.contains_key(&id))
    }

    async fn form(self: &Rc<Self>) {
        let Layout { founders, partitions, replicas, rebuild_after_ms, .. } = self.layout;
        let voter_count = VOTERS.min(founders);
        for index in 0..founders {
            self.start(index).await;
        }
        let processes: Vec<Rc<Process>> = self.nodes().filter_map(|index| self.process(index)).collect();
        let voters: Vec<NodeId> = (0..voter_count).map(|index| self.id_of(index)).collect();
        processes[0].log.initialize(&voters).await.expect("begins");
        let nodes: Vec<NodeRecord> = processes.iter().map(|process| process.record.clone()).collect();
        let candidates: Vec<Candidate> =
            nodes.iter().map(|node| Candidate { id: node.id, weight: node.weight, zone: node.zone.clone() }).collect();
        let table = place_replicas(&place(partitions, &candidates, &[]), &candidates, usize::from(replicas) + 1, &[]);
        let at = |node: &NodeRecord| ClusterSpecNode {
            peers: node.addresses.peers.clone(),
            name: None,
            weight: None,
            zone: None,
        };
        let namespaces = self.layout.namespaces.clone();
        let spec = ClusterSpec {
            name: "sim".into(),
            partitions,
            replicas,
            rebuild_after_ms,
            failure_timeout: self.setting.failure_timeout,
            auto_rebalance: false,
            nodes: nodes.iter().map(at).collect(),
            namespaces: namespaces.iter().map(NamespaceDeclaration::from_spec).collect(),
        };
        let pin_rules = self.setting.mixed.map(mixed::pin_rules).unwrap_or_default();
        let users = Default::default();
        let form =
            Command::Form { cluster_id: CLUSTER_ID, spec, nodes, table, namespaces, users, pin_rules, authority: None };
        assert!(processes[0].propose(form).await, "a new log commits its first proposal");
        let is_formed = |process: &Rc<Process>| process.core.view().metadata.is_formed();
        // The other nodes receive the metadata only after they are added as learners.
        while !processes[..voter_count].iter().all(is_formed) {
            sleep(MS).await;
        }
        let learners = (voter_count..founders).map(|index| self.id_of(index)).collect();
        let enrolled = timeout(Duration::from_secs(5), processes[0].log.add_learners(&learners)).await;
        assert!(enrolled.is_ok(), "the other nodes are added as learners");
        while !processes.iter().all(is_formed) {
            sleep(MS).await;
        }
    }

    fn start_clients_and_faults(self: &Rc<Self>) -> Vec<tokio::task::JoinHandle<()>> {
        if self.setting.targets_invalidation {
            return vec![tokio::task::spawn_local(invalidation_faults::run(self.clone()))];
        }
        (0..CLIENTS)
            .map(|number| tokio::task::spawn_local(client::run(self.clone(), number)))
            .chain(
                (0..TAGGING_CLIENTS).map(|number| tokio::task::spawn_local(tags::run(self.clone(), CLIENTS + number))),
            )
            .chain(
                self.nodes()
                    .filter(|_| self.setting.has_zones)
                    .map(|node| tokio::task::spawn_local(zone_reads::run(self.clone(), node))),
            )
            .chain(
                self.nodes()
                    .filter(|_| self.setting.has_counters)
                    .map(|node| tokio::task::spawn_local(counters::run(self.clone(), node))),
            )
            .chain([
                tokio::task::spawn_local(faults(self.clone())),
                tokio::task::spawn_local(watch(self.clone())),
                tokio::task::spawn_local(operator::run(self.clone())),
            ])
            .collect()
    }

    async fn live(self: &Rc<Self>) {
        self.form().await;
        self.note("formed");
        if let Some(invalidations) = self.setting.restarts {
            return restarts::run(self, invalidations).await;
        }
        if let Some(consistency) = self.setting.transfers {
            return transfers::run(self, consistency).await;
        }
        #[cfg(feature = "sweeps")]
        if self.setting.backfills {
            return crate::backfills::run(self).await;
        }
        #[cfg(feature = "sweeps")]
        if self.setting.changes_settings {
            return crate::settings::run(self).await;
        }
        if let Some(cut) = self.setting.power_cut {
            return power_cuts::run(self, cut).await;
        }
        if self.setting.fills_nodes {
            return crate::full_nodes::run(self).await;
        }
        if let Some(features) = self.setting.mixed {
            return mixed::run(self, features).await;
        }

        let tasks = self.start_clients_and_faults();
        sleep((CALM_FROM + MS * 500).saturating_sub(now())).await;
        self.heal().await;

        // A proposal that a fault has swallowed is repeated after its timeout, which grows with the failure timeout.
        let recovered = now() + self.setting.failure_timeout.proposal() + MS * 500;
        for task in tasks {
            task.await.expect("no task panics");
        }

        sleep(recovered.max(CHECK_FROM).saturating_sub(now())).await;
        client::check_calm(self.clone()).await;
    }

    pub async fn heal(self: &Rc<Self>) {
        self.note("all faults are healed");
        self.net.cuts.borrow_mut().clear();
        self.net.loss_per_mille.set(0);
        self.net.slow.set(MS * 20);
        self.net.paused_until.iter().for_each(|until| until.set(Duration::ZERO));
        for index in self.nodes() {
            // A full disk stops the metadata log, so restart the node as an operator would.
            if self.log_volumes[index].borrow().lock().changes_left.is_some() {
                self.crash(index);
            }
            if self.process(index).is_none() {
                self.start(index).await;
            }
        }
    }

    /// Checks that at most one node serves each partition.
    fn check_servers(&self) {
        let counts = self.nodes().filter_map(|node| self.process(node)).map(|it| it.core.view().metadata.partitions);
        let count = counts.max().unwrap_or(0);

        for number in (0..count).map(PartitionId) {
            // A node that has not learned of a split has other numbers.
            let slot = number.slots(count).first;
            let serves = |index: &usize| {
                let process = self.process(*index);
                process.is_some_and(|process| process.with(|core| core.serves(core.view().partition_of(slot))))
            };
            let servers: Vec<usize> = self.nodes().filter(serves).collect();
            if servers.len() > 1 {
                self.violate(format!("partition {number:?} is served by nodes {servers:?} at the same time"));
            }
        }
    }

    /// Returns the partitions whose in-sync nodes do not all have the same contents.
    pub fn diverged(&self) -> Vec<PartitionId> {
        let Some(process) = self.process(0) else { return Vec::new() };
        let view = process.core.view();
        let is_diverged = |number: &PartitionId| {
            let in_sync = &view.metadata.table[number.index()].in_sync;
            let digests: Vec<Option<u64>> = in_sync
                .iter()
                .map(|member| self.process(self.index_of(member.node)?)?.with(|core| core.replicator().digest(*number)))
                .collect();
            digests.iter().any(|digest| digest.is_none() || *digest != digests[0])
        };
        (0..view.metadata.partitions).map(PartitionId).filter(is_diverged).collect()
    }

    fn finish(&self) -> Outcome {
        let mut outcome = std::mem::take(&mut *self.outcome.borrow_mut());
        let invalidated = self.invalidated.borrow();
        (outcome.invalidations, outcome.tagged_reads) = (invalidated.completed, invalidated.reads);
        for (key, history) in &*self.histories.borrow() {
            if let Err(wrong) = linearizable::check(history)
                && outcome.violation.is_none()
            {
                outcome.violation = Some(format!("key {key}: {wrong}"));
            }
        }
        if outcome.violation.is_none() && !self.was_calm.get() {
            outcome.violation = Some("the final checks did not finish".into());
        }
        if let Some(process) = self.process(0) {
            let view = process.core.view();
            let of_all = |metric: fn(&dcache_cluster::failover::Configuration) -> u64| -> u64 {
                view.metadata.table.iter().map(metric).sum()
            };
            outcome.terms = of_all(|partition| partition.term);
            outcome.generations = of_all(|partition| partition.generation);
            outcome.leaders = process.log.leadership().borrow().term;
            let processes = self.nodes().filter_map(|node| self.process(node));
            outcome.replica_reads = processes.map(|process| process.core.traffic().replica_reads).sum();
            if outcome.violation.is_none()
                && let Some(operation) = view.metadata.operation()
            {
                outcome.violation = Some(format!("an operation did not finish: {operation:?}"));
            }
            outcome.operations_begun = view.metadata.last_operation;
            for operation in view.metadata.operations.values() {
                outcome.moves += operation.totals.done;
                outcome.operations_cancelled += u64::from(operation.state == OperationState::Cancelled);
            }
            let whole = view.metadata.table.iter().all(|partition| match partition.in_sync.len() {
                // A cancelled increase leaves surplus replicas until the next rebalance.
                held if self.setting.changes_replicas => {
                    held == partition.replicas.len() && held > usize::from(view.metadata.replica_count())
                }
                held if self.setting.mixed.is_some() || self.setting.has_write_log => held == partition.replicas.len(),
                held if self.setting.power_cut.is_some() => held == partition.replicas.len(),
                held => held == 2,
            });
            if outcome.violation.is_none() && !whole {
                outcome.violation = Some(format!("not every replica is in sync again: {:?}", view.metadata.table));
            }
        }
        outcome.trace = self.hasher.borrow().finish();
        outcome
    }
}

async fn watch(world: Rc<World>) {
    while now() < CALM_FROM {
        sleep(MS * 5).await;
        world.check_servers();
    }
}

async fn faults(world: Rc<World>) {
    while now() < CALM_FROM && !world.setting.is_calm {
        let calm = world.random(100..2500);
        sleep(MS * calm as u32).await;
        world.count_fault();
        let node = world.random(0..NODES as u64) as usize;
        let lasts = MS * world.random(50..4500) as u32;
        let kind = world.random(0..13);
        if world.setting.only_unseats {
            unseat(&world, node, lasts);
            continue;
        }
        match kind {
            0 | 1 => crash_for(&world, vec![node], lasts),
            2 => crash_for(&world, leader(&world).into_iter().collect(), lasts),
            3 => pause(&world, node, lasts),
            4 => leader(&world).into_iter().for_each(|leader| pause(&world, leader, lasts)),
            5 => cut(&world, |from, to| from == node || to == node, lasts),
            6 => cut(&world, |from, _| from == node, lasts),
            7 => cut(&world, |_, to| to == node, lasts),
            8 => {
                let other = world.random(0..NODES as u64) as usize;
                cut(&world, |from, to| (from, to) == (node, other) || (from, to) == (other, node), lasts);
            }
            9 => disturb(&world, lasts),
            10 => step_clock(&world, node),
            11 => unseat(&world, node, lasts),
            _ => aimed(&world, lasts),
        }
        if world.random(0..20) == 0 {
            let all: Vec<usize> = world.nodes().filter(|_| world.random(0..3) > 0).collect();
            crash_for(&world, all, lasts);
        }
        if world.random(0..7) == 0 && now() < CALM_FROM && may_wipe(&world) {
            let longer = lasts + Duration::from_secs(world.random(0..12));
            world.wipe(node);
            start_after(&world, node, longer);
        }
        if world.random(0..20) == 0 {
            fill_disk(&world, node, lasts);
        }
    }
}

/// Returns whether a disk can be erased safely. Losing more than one voter's disk at a time loses the log, so all nodes
/// must agree on the voters, and all voters must exist.
pub fn may_wipe(world: &Rc<World>) -> bool {
    let voters_of = |process: Rc<Process>| process.log.leadership().borrow().voters.clone();
    let known: Vec<_> = world.nodes().filter_map(|node| world.process(node)).map(voters_of).collect();
    let is_whole = |voters: &BTreeSet<NodeId>| voters.iter().all(|voter| world.index_of(*voter).is_some());
    known.len() == NODES && known.iter().all(|voters| *voters == known[0] && is_whole(voters))
}

/// Returns the metadata leader, if it has a quorum.
pub fn leader(world: &Rc<World>) -> Option<usize> {
    let is_leader = |index: &usize| world.process(*index).is_some_and(|process| process.log.leads_with_quorum());
    world.nodes().find(is_leader)
}

fn crash_for(world: &Rc<World>, nodes: Vec<usize>, lasts: Duration) {
    for node in nodes {
        if world.process(node).is_none() || now() >= CALM_FROM {
            continue;
        }
        world.crash(node);
        // Usually restart soon, but sometimes only after the node's replicas have been rebuilt elsewhere.
        let lasts = match world.random(0..6) {
            0 => lasts + Duration::from_secs(5),
            _ => lasts / world.random(1..20) as u32,
        };
        start_after(world, node, lasts);
    }
}

pub fn start_after(world: &Rc<World>, node: usize, time: Duration) {
    let world = world.clone();
    tokio::task::spawn_local(async move {
        sleep(time).await;
        if world.process(node).is_none() && now() < CALM_FROM {
            world.start(node).await;
        }
    });
}

pub fn pause(world: &Rc<World>, node: usize, lasts: Duration) {
    if now() >= CALM_FROM {
        return;
    }
    world.note(&format!("node {node} is paused for {lasts:?}"));
    world.net.paused_until[node].set(now() + lasts);
}

/// Cuts every direction for which `is_cut(from, to)` is true, for the duration `lasts`.
pub fn cut(world: &Rc<World>, is_cut: impl Fn(usize, usize) -> bool, lasts: Duration) {
    if now() >= CALM_FROM {
        return;
    }
    let ways = world.nodes().flat_map(|from| world.nodes().map(move |to| (from, to)));
    let ways: Vec<(usize, usize)> = ways.filter(|(from, to)| from != to && is_cut(*from, *to)).collect();
    world.note(&format!("cut {ways:?} for {lasts:?}"));
    world.net.cuts.borrow_mut().extend(ways.iter().copied());
    let world = world.clone();
    tokio::task::spawn_local(async move {
        sleep(lasts).await;
        world.net.cuts.borrow_mut().retain(|way| !ways.contains(way));
    });
}

pub fn disturb(world: &Rc<World>, lasts: Duration) {
    if now() >= CALM_FROM {
        return;
    }
    let (loss, slow) = (world.random(0..300), MS * world.random(1..400) as u32);
    world.note(&format!("{loss} in 1000 messages are lost and some take {slow:?}, for {lasts:?}"));
    world.net.loss_per_mille.set(loss);
    world.net.slow.set(slow);
    let world = world.clone();
    tokio::task::spawn_local(async move {
        sleep(lasts).await;
        world.net.loss_per_mille.set(0);
        world.net.slow.set(MS * 20);
    });
}

fn step_clock(world: &Rc<World>, node: usize) {
    let by = [-3_600_000, -1500, -300, 300, 1500, 3_600_000][world.random(0..6) as usize];
    world.note(&format!("the wall clock of node {node} jumps by {by} ms"));
    let clock = world.clocks[node].get();
    world.clocks[node].set(NodeClock { wall_ms: clock.wall_ms + by, ..clock });
}

fn fill_disk(world: &Rc<World>, node: usize, lasts: Duration) {
    if now() >= CALM_FROM {
        return;
    }
    world.note(&format!("the disk of node {node} is full"));

    // Unless it is 0, the budget ends within an append, or between the steps that replace a file.
    let changes_left = lasts.as_millis() as u64 % 5;
    world.log_volumes[node].borrow().lock().changes_left = Some(changes_left);

    let world = world.clone();
    tokio::task::spawn_local(async move {
        sleep(lasts).await;
        if world.log_volumes[node].borrow().lock().changes_left.is_some() && now() < CALM_FROM {
            crash_for(&world, vec![node], MS * 100);
        }
    });
}

/// Cuts the leader off from `other`, and 2 s later from all nodes. The new leader may then have last heard from the old
/// one long before its voters did.
fn unseat(world: &Rc<World>, other: usize, lasts: Duration) {
    let Some(leader) = leader(world).filter(|leader| *leader != other) else { return };
    cut(world, |from, to| (from, to) == (leader, other) || (from, to) == (other, leader), lasts + MS * 4000);
    let world = world.clone();
    tokio::task::spawn_local(async move {
        sleep(MS * 2000).await;
        cut(&world, |from, to| from == leader || to == leader, lasts + MS * 1500);
    });
}

/// Cuts a primary off from its replica briefly, then crashes, pauses or isolates it.
fn aimed(world: &Rc<World>, lasts: Duration) {
    let key = client::strong_key(world.random(0..4));
    let Some(process) = world.nodes().find_map(|node| world.process(node)) else { return };
    let view = process.core.view();
    let config = view.metadata.of_slot(slot_of(key.as_bytes()));
    let Some(primary) = config.primary.and_then(|member| world.index_of(member.node)) else { return };
    let others: Vec<usize> = config.replicas.iter().filter_map(|node| world.index_of(*node)).collect();
    let (first, then) = (MS * world.random(1..400) as u32, world.random(0..3));
    cut(world, |from, to| from == primary && others.contains(&to), first + lasts);
    let world = world.clone();
    tokio::task::spawn_local(async move {
        sleep(first).await;
        match then {
            0 => crash_for(&world, vec![primary], lasts),
            1 => pause(&world, primary, lasts),
            _ => cut(&world, |from, to| from == primary || to == primary, lasts),
        }
    });
}
