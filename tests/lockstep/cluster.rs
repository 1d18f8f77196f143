//! The cluster of a round, and the incidents that happen to it, one at a time.

use crate::features::{Feature, Features};
use crate::layout::{self, PREFIXES};
use crate::world::Layout;
use dcache_harness::admin::Admin;
use dcache_harness::{Home, Node, binary, send, wait_until};
use dcache_protocol::control::{ClusterStatus, InitRequest};
use dcache_protocol::{Consistency, LEVEL, NodeState};
use dcache_sim::random::Random;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

const NODES: usize = 3;

/// The time for which the metadata must not change before an incident counts as over.
const QUIET: Duration = Duration::from_millis(500);

/// The CLI's exit codes for a node that is not known yet, an unreachable node, and an outdated plan.
const RETRIED_EXIT_CODES: [i32; 3] = [3, 4, 7];

/// An operation or a fault. Nodes are given by their index.
#[derive(Clone, Copy, Debug)]
pub enum Incident {
    /// A switchover, followed by a rebalance.
    Switchover(usize),
    Maintenance(usize),
    /// A drain, followed by a rebalance that fills the node again.
    Drain(usize),
    /// A fourth node joins, gets partitions, and is removed.
    Join,
    /// The replica count rises to two and returns to one.
    Replicas,
    RollingRestart,
    /// The node gets SIGKILL, and restarts before or after the cluster has noticed.
    Kill {
        node: usize,
        downtime: Duration,
    },
    /// The node stops gracefully, and restarts with the binary under test.
    Upgrade(usize),
}

pub struct Cluster<'a> {
    pub nodes: Vec<Node>,
    pub layout: Layout,
    home: &'a Home,
    /// The binary of each node.
    binaries: Vec<PathBuf>,
    joins: usize,
}

impl Incident {
    /// Returns every operation in a random order, with a kill after every second one.
    pub fn plan(random: &mut Random) -> Vec<Incident> {
        let operations = Incident::operations(random);
        operations.chunks(2).flat_map(|pair| [pair, &[Incident::kill(random)]].concat()).collect()
    }

    /// Returns the upgrade of each node, each followed by a kill and an operation.
    pub fn plan_upgrade(random: &mut Random) -> Vec<Incident> {
        let operations = Incident::operations(random);
        let mut plan = Vec::new();

        for (node, operation) in operations.into_iter().take(NODES).enumerate() {
            plan.extend([Incident::Upgrade(node), Incident::kill(random), operation]);
        }
        plan
    }

    /// Returns whether a process stops, so that requests may fail.
    pub fn interrupts(self) -> bool {
        matches!(self, Incident::Join | Incident::RollingRestart | Incident::Kill { .. } | Incident::Upgrade(_))
    }

    fn operations(random: &mut Random) -> Vec<Incident> {
        let mut node = || random.within(0..NODES as u64) as usize;
        let mut operations = vec![
            Incident::Switchover(node()),
            Incident::Maintenance(node()),
            Incident::Drain(node()),
            Incident::Join,
            Incident::Replicas,
            Incident::RollingRestart,
        ];

        operations.sort_by_cached_key(|_| random.next_u64());
        operations
    }

    fn kill(random: &mut Random) -> Incident {
        let node = random.within(0..NODES as u64) as usize;
        Incident::Kill { node, downtime: Duration::from_millis(random.within(0..4000)) }
    }
}

impl<'a> Cluster<'a> {
    /// Forms a cluster of three nodes that run `binary`, with one replica.
    pub fn start(home: &'a Home, binary: &Path, seed: u64) -> Cluster<'a> {
        let start = |number: usize| {
            let command = home.program(&binary.to_string_lossy());
            Node::start_at(home, &format!("n{number}"), command, [home.host(); 4], &[])
        };
        let nodes: Vec<Node> = (1..=NODES).map(start).collect();
        let layout = choose_layout(seed);

        let members: Vec<_> = nodes.iter().map(|node| json!({"peers": node.peers, "name": node.name})).collect();
        let spec = json!({
            "name": "lockstep",
            "partitions": layout.partitions,
            "copies": 1,
            "nodes": members,
            "namespaces": layout.namespaces,
        });
        let spec = serde_json::from_value(spec).expect("the specification is valid");

        let admin = Admin::of(&nodes[..1]);
        let request = InitRequest { spec, dry_run: false, drop_keys: false };
        admin.call(admin.control.init(&request)).expect("the cluster forms");

        let cluster = Cluster { nodes, layout, home, binaries: vec![binary.to_path_buf(); NODES], joins: 0 };
        cluster.settle();
        cluster
    }

    /// Returns whether a node runs the previous release.
    pub fn has_previous_release(&self) -> bool {
        self.binaries.iter().any(|path| path.as_path() != Path::new(binary()))
    }

    /// Sends SIGKILL to a node. [`Cluster::run`] restarts it.
    pub fn kill(&mut self, node: usize) {
        self.nodes[node].process.0.kill().expect("the node is a child of this process");
    }

    /// Carries out an incident, and waits until the cluster has recovered.
    pub fn run(&mut self, incident: Incident) {
        match incident {
            Incident::Switchover(node) => {
                self.cli(&["cluster", "failover", &self.nodes[node].name]);
                self.move_partitions(&["rebalance"]);
            }
            Incident::Maintenance(node) => {
                self.cli(&["cluster", "maintenance", "on", &self.nodes[node].name]);
                sleep(QUIET);
                self.cli(&["cluster", "maintenance", "off", &self.nodes[node].name]);
            }
            Incident::Drain(node) => {
                self.move_partitions(&["cluster", "drain", &self.nodes[node].name]);
                self.cli(&["cluster", "undrain", &self.nodes[node].name]);
                self.move_partitions(&["rebalance"]);
            }
            Incident::Join => self.join_and_remove(),
            Incident::Replicas => {
                self.move_partitions(&["cluster", "replicas", "2"]);
                self.move_partitions(&["cluster", "replicas", "1"]);
            }
            Incident::RollingRestart => self.cli(&["cluster", "restart", "--wait-timeout", "3m"]),
            Incident::Kill { node, downtime } => {
                assert_eq!(self.nodes[node].process.wait(), 128 + 9, "the node ran until it was killed");
                sleep(downtime);
                self.restart(node);
            }
            Incident::Upgrade(node) => {
                send("TERM", self.nodes[node].process.id());
                assert_eq!(self.nodes[node].process.wait(), 0, "the node stops gracefully");
                self.binaries[node] = binary().into();
                self.restart(node);
            }
        }
        self.settle();
    }

    fn join_and_remove(&mut self) {
        self.joins += 1;
        let name = format!("guest{}", self.joins);
        let mut guest = Node::start(self.home, &name, &["--join", &self.nodes[0].peers]);
        guest.wait_until_ready();

        self.move_partitions(&["cluster", "add", &name]);
        self.move_partitions(&["cluster", "remove", &name, "--drain", "--confirm", &name]);
        // A removed node exits by itself.
        guest.process.wait();
    }

    fn restart(&mut self, node: usize) {
        // The new process overwrites the log.
        let stopped = &self.nodes[node];
        self.home.file(&format!("{}.previous.log", stopped.name), stopped.log());

        self.nodes[node] = stopped.again(self.home, &self.binaries[node]);
    }

    fn move_partitions(&self, args: &[&str]) {
        self.cli(&[args, &["--guard-p99", "off", "--wait-timeout", "2m"]].concat());
    }

    fn cli(&self, args: &[&str]) {
        let args = [args, &["--yes"]].concat();

        wait_until(&args.join(" "), || {
            let outcome = self.nodes[0].run(self.home, &args);
            if RETRIED_EXIT_CODES.contains(&outcome.code) {
                println!("retrying {args:?}: {}", outcome.stderr.trim());
                return None;
            }
            assert_eq!(outcome.code, 0, "{args:?}: {outcome:?}");
            Some(())
        });
    }

    /// Waits until every node reports a whole cluster, and partitions have stopped failing back.
    fn settle(&self) {
        for node in &self.nodes {
            node.wait_until_ready();
            let admin = Admin::of([node]);
            wait_until("every node is up and in sync", || self.is_whole(&admin.status()).then_some(()));
        }

        let admin = Admin::of(&self.nodes);
        wait_until("the metadata stops changing", || {
            let before = admin.status();
            sleep(QUIET);
            let after = admin.status();
            (after.epoch == before.epoch && self.is_whole(&after)).then_some(())
        });
    }

    fn is_whole(&self, status: &ClusterStatus) -> bool {
        let are_up = status.nodes.iter().all(|node| node.state == NodeState::Up && node.reachable && !node.restarted);
        let has_all_nodes = status.quorum && status.nodes.len() == NODES && are_up;
        let is_in_sync = status.operation.is_none() && status.partitions_in_sync == status.partitions;

        has_all_nodes && is_in_sync && (status.level == LEVEL || self.has_previous_release())
    }
}

/// Returns one of the simulator's layouts that has both consistency levels, and no setting by which a healthy cluster
/// may differ from a single server.
fn choose_layout(seed: u64) -> Layout {
    let left_out = [Feature::MinInSync, Feature::Unreplicated, Feature::ReplicaReads, Feature::Eviction];
    let mut random = Random::new(seed);

    loop {
        let seed = random.next_u64();
        let features = left_out.into_iter().fold(Features::from_seed(seed), Features::without);
        let mut layout = layout::choose(seed, features);
        for spec in &mut layout.namespaces {
            spec.memory_max_bytes = None;
        }

        let used = &layout.namespaces[..PREFIXES.len()];
        let strong = used.iter().filter(|spec| spec.consistency == Consistency::Strong).count();
        if (1..used.len()).contains(&strong) {
            return layout;
        }
    }
}
