//! The simulated cluster: its network, and the scenarios that run on it.

use super::layout;
use super::messages::{Call, Response};
use super::node::Node;
use super::traffic::Traffic;
use dcache_cluster::repair::voters_of;
use dcache_protocol::{NodeId, NodeState};
use dcache_sim::random::Random;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

pub const SECOND: Duration = Duration::from_secs(1);

/// Time after a crash during which traffic is counted.
const CRASH_WINDOW: Duration = Duration::from_secs(4);

pub struct World {
    nodes: OnceCell<BTreeMap<NodeId, Rc<Node>>>,
    /// The open links: the caller, the callee, and whether the link carries heartbeats.
    links: RefCell<BTreeSet<(NodeId, NodeId, bool)>>,
    traffic: RefCell<Traffic>,
    random: RefCell<Random>,
    started: Instant,
    /// The number of times that a leader has proposed to mark a running node as down.
    pub false_expiries: Cell<usize>,
}

/// Starts `nodes` nodes and runs `scenario` on them. The run is determined by `seed`.
pub fn run<T>(seed: u64, nodes: usize, scenario: impl AsyncFnOnce(&World) -> T) -> T {
    dcache_node_raft::jitter::seed(seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
    #[cfg_attr(not(tokio_unstable), allow(unused_mut))]
    let mut local = tokio::task::LocalSet::new();
    #[cfg(tokio_unstable)]
    local.unhandled_panic(tokio::runtime::UnhandledPanic::ShutdownRuntime);
    local.block_on(&runtime, async {
        let world = Rc::new(World {
            nodes: OnceCell::new(),
            links: RefCell::default(),
            traffic: RefCell::default(),
            random: RefCell::new(Random::new(seed)),
            started: Instant::now(),
            false_expiries: Cell::new(0),
        });
        let mut started = BTreeMap::new();
        for record in (0..nodes).map(layout::record) {
            started.insert(record.id, Node::start(&world, record).await);
        }
        world.nodes.get_or_init(|| started);
        scenario(&world).await
    })
}

impl World {
    /// Forms the cluster. Returns the time and traffic until every node has a lease and sees all replicas in sync.
    pub async fn form(&self, partitions: u16) -> (Duration, Traffic) {
        let count = self.nodes().len();
        let voters: Vec<NodeId> = (0..voters_of(count)).map(|number| layout::record(number).id).collect();
        let (first, since) = (&self.nodes()[&voters[0]], self.now());
        first.log.initialize(&voters).await.expect("the log is new");
        first.propose(self, layout::form(count, partitions)).await;
        self.until_all(|node| node.metadata().table.iter().all(|partition| partition.in_sync.len() == 2)).await;
        let result = (self.now() - since, self.traffic.take());
        sleep(2 * SECOND).await;
        result
    }

    /// Returns the traffic of the next `period`.
    pub async fn observe(&self, period: Duration) -> Traffic {
        self.traffic.take();
        sleep(period).await;
        self.traffic.take()
    }

    /// Crashes a node that does not vote. See [`World::fail_over`].
    pub async fn crash_learner(&self) -> (Duration, Traffic) {
        self.fail_over(self.running().find(|node| !node.is_voter()).expect("a learner")).await
    }

    /// Crashes the leader. See [`World::fail_over`].
    pub async fn crash_leader(&self) -> (Duration, Traffic) {
        self.fail_over(self.running().find(|node| node.log.leads_with_quorum()).expect("a leader")).await
    }

    /// Crashes all voters but two followers, and waits until the other nodes have noticed. Needs five voters.
    pub async fn lose_quorum(&self) {
        let mut voters: Vec<_> = self.running().filter(|node| node.is_voter()).collect();
        voters.sort_by_key(|node| node.log.leads_with_quorum());
        for node in &voters[2..] {
            node.crash().await;
        }
        sleep(2 * SECOND).await;
    }

    /// Returns the number of control and heartbeat links that have been opened.
    pub fn links(&self) -> usize {
        self.links.borrow().len()
    }

    /// Crashes `victim`. Returns the time until every other node has a lease and has applied the failover, and the
    /// traffic of [`CRASH_WINDOW`].
    async fn fail_over(&self, victim: &Node) -> (Duration, Traffic) {
        let since = self.now();
        victim.crash().await;
        let failover = async {
            self.until_all(|node| node.metadata().nodes[&victim.record.id].state == NodeState::Down).await;
            self.now() - since
        };
        tokio::join!(failover, self.observe(CRASH_WINDOW))
    }

    async fn until_all(&self, is_done: impl Fn(&Node) -> bool) {
        let deadline = self.now() + 60 * SECOND;
        while !self.running().all(|node| node.lease.get() > self.now() && is_done(node)) {
            assert!(self.now() < deadline, "the cluster did not converge");
            sleep(SECOND / 100).await;
        }
    }

    fn running(&self) -> impl Iterator<Item = &Rc<Node>> {
        self.nodes().values().filter(|node| node.is_running.get())
    }

    pub(super) fn nodes(&self) -> &BTreeMap<NodeId, Rc<Node>> {
        self.nodes.get().expect("all nodes have started")
    }

    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn random_ms(&self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.random.borrow_mut().within(range))
    }

    /// Sends `call` and returns its response, or `None` after `deadline`. A crashed node is silent.
    pub(super) async fn call(&self, from: NodeId, to: NodeId, call: Call, deadline: Duration) -> Option<Response> {
        let callee = &self.nodes()[&to];
        let link = (from, to, matches!(call, Call::Heartbeat { .. }));
        let exchange = async {
            if callee.is_running.get() && self.links.borrow_mut().insert(link) {
                self.carry(from, to, &Call::Identify).await;
                self.carry(to, from, &callee.handle(self, Call::Identify).await).await;
            }
            self.carry(from, to, &call).await;
            let response = callee.handle(self, call).await;
            self.carry(to, from, &response).await;
            response
        };
        timeout(deadline, exchange).await.ok()
    }

    /// Counts and delays one message. Never returns if either node has crashed.
    async fn carry(&self, from: NodeId, to: NodeId, message: &impl serde::Serialize) {
        if self.nodes()[&from].is_running.get() {
            self.traffic.borrow_mut().record(from, message);
            sleep(self.random_ms(1..3)).await;
            if self.nodes()[&to].is_running.get() {
                return;
            }
        }
        std::future::pending().await
    }
}
