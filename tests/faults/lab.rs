//! The fault test environment: each node runs in its own network namespace, with a proxy between the nodes.
//!
//! Only one `Lab` exists at a time in a process, because concurrent fault tests would distort each other's timing.

use crate::net::{Net, Way, With};
use crate::proxy::Proxy;
use dcache_harness::history::{BOTH_CONSISTENCIES, formed_of, seed};
use dcache_harness::*;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

pub struct Lab {
    pub home: Home,
    pub nets: Vec<Net>,
    pub proxy: Proxy,
    pub seed: u64,
    _turn: MutexGuard<'static, ()>,
}

/// The route between nodes: through the proxy, or direct.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    Proxy,
    Direct,
}

impl Lab {
    pub fn new(nodes: usize) -> Lab {
        static TURN: Mutex<()> = Mutex::new(());
        // Ignore poisoning, because another test's failure does not affect this one.
        let turn = TURN.lock().unwrap_or_else(|failed| failed.into_inner());
        let seed = seed();
        let lab = Lab {
            home: Home::for_failover(),
            nets: (0..nodes).map(|_| Net::new()).collect(),
            proxy: Proxy::start(seed),
            seed,
            _turn: turn,
        };
        for net in &lab.nets {
            let address = |host: String| format!("{host}:7402");
            lab.proxy.open(net.number, &address(net.gate(With::Peers)), &address(net.host(With::Peers)));
        }
        lab
    }

    /// Starts all nodes and forms a cluster with `replicas` replicas per partition.
    pub fn cluster(&self, path: Path, replicas: usize) -> Vec<Node> {
        let nodes = (0..self.nets.len()).map(|place| self.start(place, path)).collect();
        formed_of(&self.home, nodes, &format!("partitions: 1024\nreplicas: {replicas}\n{BOTH_CONSISTENCIES}"))
    }

    pub fn start(&self, place: usize, path: Path) -> Node {
        self.start_with(place, path, &[], &[])
    }

    /// Starts the node at index `place`, with `argv` as a command prefix. The node's name and addresses are the same on
    /// every start.
    pub fn start_with(&self, place: usize, path: Path, argv: &[&str], args: &[&str]) -> Node {
        self.start_on(place, path, 0, argv, args)
    }

    /// Starts a node like `start_with`, with every port number increased by `higher`.
    pub fn start_on(&self, place: usize, path: Path, higher: u16, argv: &[&str], args: &[&str]) -> Node {
        let net = &self.nets[place];
        let mut command = self.home.program("ip");
        command.args(["netns", "exec", &net.name]).args(argv).arg(dcache_harness::binary());
        let [clients, peers] = [With::Clients, With::Peers].map(|with| net.host(with));
        let hosts = [(&clients, 6379), (&clients, 7400), (&clients, 7401), (&peers, 7402)];
        let addresses = hosts.map(|(host, port)| format!("{host}:{}", port + higher));
        let announced = net.gate(With::Peers);
        let mut all = vec!["--insecure"];
        if path == Path::Proxy {
            all.extend(["--announce", &announced]);
        }
        all.extend(args);
        let [gateway, cluster, control, peers] = &addresses;
        let mut node =
            Node::start_at(&self.home, &format!("n{}", place + 1), command, [gateway, cluster, control, peers], &all);
        // Clients connect directly. Only peer traffic goes through the proxy.
        (node.gateway, node.cluster, node.control) = (gateway.clone(), cluster.clone(), control.clone());
        node
    }

    /// Returns the index of `node`.
    pub fn place(&self, node: &Node) -> usize {
        node.name[1..].parse::<usize>().unwrap() - 1
    }

    pub fn net(&self, node: &Node) -> &Net {
        &self.nets[self.place(node)]
    }

    /// Returns every ordered pair of distinct nodes.
    pub fn directions(&self) -> Vec<(u8, u8)> {
        let numbers: Vec<u8> = self.nets.iter().map(|net| net.number).collect();
        let to_others = |from: &u8| {
            let from = *from;
            numbers.iter().filter(move |to| **to != from).map(move |to| (from, *to)).collect::<Vec<_>>()
        };
        numbers.iter().flat_map(to_others).collect()
    }
}

/// Cuts a node's network in the given `ways`, runs `during`, and restores the network.
pub fn cut_while<T>(net: &Net, ways: &[(With, Way)], during: impl FnOnce() -> T) -> T {
    ways.iter().for_each(|(with, way)| net.cut(*with, *way));
    let result = during();
    ways.iter().for_each(|(with, way)| net.heal(*with, *way));
    result
}

/// Waits for `time`, to let a fault last that long.
pub fn pass(time: Duration, what: &str) {
    let until = Instant::now() + time;
    wait_until(what, || (Instant::now() > until).then_some(()));
}
