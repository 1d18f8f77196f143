//! Random combinations of all kinds of fault, while partitions move and an extra node joins and leaves.
//!
//! At most `REPLICAS` nodes lose their memory or their lease at a time, so no acknowledged write may be lost. Bug hunts
//! use many rounds and seeds, and several runs can share a machine: `DCACHE_FAULT_PACE_MS` sets each client's pause
//! between requests.

use crate::clock;
use crate::disk::Disk;
use crate::frozen::stop_thread;
use crate::lab::{Lab, Path, pass};
use crate::net::{Way, With};
use dcache_harness::history::*;
use dcache_harness::*;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const NODES: usize = 4;
const REPLICAS: usize = 2;

/// A fault that makes a node lose its memory or its lease.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    GracefulStop,
    Stopped,
    Frozen(&'static str),
    CutFromPeers(&'static [Way]),
}

const FAULTS: [Fault; 8] = [
    Fault::Killed,
    Fault::GracefulStop,
    Fault::Stopped,
    Fault::Frozen("worker-0"),
    Fault::Frozen("control"),
    Fault::CutFromPeers(&[Way::In, Way::Out]),
    Fault::CutFromPeers(&[Way::In]),
    Fault::CutFromPeers(&[Way::Out]),
];

/// The test environment: the lab, each node's disk, and the random number generator.
struct Site {
    lab: Lab,
    disks: Vec<Disk>,
    rng: Cell<u64>,
}

impl Site {
    fn new() -> Site {
        let lab = Lab::new(NODES + 1);
        let disks = (1..=NODES).map(|number| Disk::new(&lab, &format!("n{number}"))).collect();
        let rng = Cell::new(lab.seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
        Site { lab, disks, rng }
    }

    fn chance(&self) -> u64 {
        let mut rng = Rng(self.rng.get());
        let next = rng.next_u64();
        self.rng.set(rng.0);
        next
    }

    /// Waits for a random number of milliseconds in the range `ms`.
    fn pause(&self, ms: std::ops::Range<u64>, what: &str) {
        pass(Duration::from_millis(ms.start + self.chance() % (ms.end - ms.start)), what);
    }

    fn one_of<T: Copy>(&self, of: &[T]) -> T {
        of[self.chance() as usize % of.len()]
    }

    /// Returns all node indexes in random order.
    fn places(&self) -> Vec<usize> {
        let mut places: Vec<usize> = (0..NODES).collect();
        (1..NODES).rev().for_each(|at| places.swap(at, self.chance() as usize % (at + 1)));
        places
    }

    /// Starts a node with its own disk and clock. `is_remote` selects its second set of ports, and `other` is passed as
    /// `--join`.
    fn start(&self, place: usize, is_remote: bool, other: Option<&Node>) -> Node {
        let (disk, clock) = (self.disks[place].command_prefix(), clock::command_prefix(&self.lab, place));
        let argv: Vec<&str> = disk.iter().chain(&clock).map(String::as_str).collect();
        let dir = self.disks[place].dir.to_string_lossy();
        let mut args = vec!["--data-dir", &dir, "--workers", "2", "--memory", "64MiB"];
        let peers = other.map(|other| other.peers.clone());
        args.extend(peers.iter().flat_map(|peers| ["--join", peers]));
        self.lab.start_on(place, Path::Direct, if is_remote { 100 } else { 0 }, &argv, &args)
    }

    /// Injects `fault`. For a frozen thread, returns the process that keeps the thread stopped.
    fn begin(&self, fault: Fault, node: &mut Node) -> Option<Process> {
        match fault {
            Fault::Killed => send("KILL", node.process.id()),
            Fault::GracefulStop => send("TERM", node.process.id()),
            Fault::Stopped => send("STOP", node.process.id()),
            Fault::Frozen(thread) => return Some(stop_thread(&self.lab.home, node, thread)),
            Fault::CutFromPeers(ways) => ways.iter().for_each(|way| self.lab.net(node).cut(With::Peers, *way)),
        }
        None
    }

    fn end(&self, fault: Fault, node: &mut Node, stopper: Option<Process>, other: &Node) {
        match fault {
            Fault::Killed | Fault::GracefulStop => {
                node.process.wait();
                let is_remote = self.one_of(&[true, false]);
                *node = self.start(self.lab.place(node), is_remote, Some(other));
            }
            Fault::Stopped => send("CONT", node.process.id()),
            Fault::Frozen(_) => {
                let mut stopper = stopper.expect("it was stopped");
                drop(stopper.0.stdin.take());
                stopper.wait();
            }
            Fault::CutFromPeers(ways) => ways.iter().for_each(|way| self.lab.net(node).heal(With::Peers, *way)),
        }
    }
}

/// Retries a CLI command until it succeeds or `DEADLINE` passes.
fn until_done(lab: &Lab, through: &Node, args: &[&str]) {
    let until = Instant::now() + DEADLINE;
    loop {
        let outcome = through.run(&lab.home, args);
        if outcome.code == 0 {
            return;
        }
        assert!(Instant::now() < until, "{args:?}: {outcome:?}");
    }
}

/// An extra node that is added, holds partitions for some rounds, and is removed again.
#[derive(Default)]
struct Guest {
    node: Option<Node>,
    visits: usize,
}

impl Guest {
    /// Starts adding or removing the guest without waiting, so that the operation runs during the faults.
    fn come_or_go(&mut self, lab: &Lab, host: &Node) {
        match self.node.as_ref().map(|node| node.name.clone()) {
            None => {
                self.visits += 1;
                let dir = lab.home.path().join(format!("guest-{}", self.visits));
                let args = ["--data-dir", &dir.to_string_lossy(), "--memory", "64MiB", "--join", &host.peers];
                let node = lab.start_with(NODES, Path::Direct, &[], &args);
                until_done(lab, host, &["cluster", "add", &node.name, "--yes", "--no-wait", "--guard-p99", "off"]);
                self.node = Some(node);
            }
            Some(name) => until_done(
                lab,
                host,
                &[
                    "cluster",
                    "remove",
                    &name,
                    "--drain",
                    "--yes",
                    "--confirm",
                    &name,
                    "--no-wait",
                    "--guard-p99",
                    "off",
                ],
            ),
        }
    }

    /// Returns whether adding or removing the guest has finished.
    fn is_settled(&mut self, lab: &Lab, host: &Node) -> bool {
        let Some(node) = &mut self.node else { return true };
        let status = status(&lab.home, host);
        let is_member = status["nodes"].as_array().unwrap().iter().any(|listed| listed["name"] == *node.name);
        if !is_member {
            // A removed node exits on its own.
            node.process.wait();
            self.node = None;
        }
        status["operation"].is_null()
    }
}

/// Returns the node's number of open files and its anonymous resident memory in MiB.
fn holds(node: &Node) -> (usize, u64) {
    let of = |name: &str| format!("/proc/{}/{name}", node.process.id());
    let text = std::fs::read_to_string(of("status")).unwrap();
    let kib = text.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")).unwrap();
    (std::fs::read_dir(of("fd")).unwrap().count(), kib.parse::<u64>().unwrap() / 1024)
}

#[test]
fn strong_writes_survive_all_faults_together() {
    let site = Site::new();
    (0..NODES).for_each(|place| clock::jump(&site.lab, place, "+0"));
    let started = (0..NODES).map(|place| site.start(place, false, None)).collect();
    let spec = format!(
        "partitions: 64\nreplicas: {REPLICAS}\nnamespaces:\n  - {{name: strong, match: {{prefix: \"s:\"}}, consistency: strong}}\n"
    );
    let mut nodes = formed_of(&site.lab.home, started, &spec);
    let (mut guest, mut reported) = (Guest::default(), BTreeSet::new());
    let times = survive_rounds("storm", &site.lab.home, &mut nodes, |round, nodes| {
        let places = site.places();
        let (victims, others) = places.split_at(1 + site.chance() as usize % REPLICAS);
        let (witness, full) = (others[0], others[1]);
        let moves = site.chance() % 3;
        match moves {
            0 => guest.come_or_go(&site.lab, &nodes[witness]),
            1 => {
                _ = nodes[witness].run(
                    &site.lab.home,
                    &["cluster", "drain", &nodes[full].name, "--yes", "--no-wait", "--guard-p99", "off"],
                )
            }
            _ => _ = nodes[witness].run(&site.lab.home, &["rebalance", "--yes", "--no-wait", "--guard-p99", "off"]),
        }
        let (late, ahead) = (site.chance() as usize % NODES, site.one_of(&["+0", "+3600", "-3600"]));
        clock::jump(&site.lab, late, ahead);
        let is_full = site.one_of(&[true, false]);
        if is_full {
            site.disks[full].fill();
        }
        let mut begun = Vec::new();
        for victim in victims {
            let fault = site.one_of(&FAULTS);
            println!("storm {round}: n{} {fault:?}; clock of n{} {ahead}; disk full: {is_full}", victim + 1, late + 1);
            begun.push((*victim, fault, site.begin(fault, &mut nodes[*victim])));
            site.pause(0..2500, "until the next fault");
        }
        site.pause(500..6000, "while they last");
        for (victim, fault, stopper) in begun {
            let [node, other] = nodes.get_disjoint_mut([victim, witness]).unwrap();
            site.end(fault, node, stopper, other);
            site.pause(0..1000, "until the next one ends");
        }
        if is_full {
            site.disks[full].free();
        }
        let ended = Instant::now();
        if moves == 1 {
            // The drain may have finished already.
            nodes[witness].run(&site.lab.home, &["op", "cancel"]);
            until_done(&site.lab, &nodes[witness], &["cluster", "undrain", &nodes[full].name]);
        }
        wait_until("all moves have finished", || guest.is_settled(&site.lab, &nodes[witness]).then_some(()));
        nodes.iter().for_each(|node| wait_until_healthy(&site.lab.home, node));
        let took = ended.elapsed();
        println!("storm {round}: healthy after {took:?}");
        // Print the events every round. The cluster retains only the newest ones, and a lost write is detected only
        // after the last round.
        let events = nodes[witness].run(&site.lab.home, &["events", "--no-headers"]);
        let lines = events.text().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        lines.filter(|line| reported.insert(line.clone())).for_each(|line| println!("  {line}"));
        took
    });
    print_times("storm, time from the last fault until all nodes report healthy", times);
    for node in &nodes {
        wait_until("client files and memory are released", || {
            let (files, resident_mib) = holds(node);
            (files < 200 && resident_mib <= 64 * 115 / 100 + 28).then_some(())
        });
    }
}
