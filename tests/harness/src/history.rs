//! Writers and readers that run while nodes are killed, paused, cut off or drained, and a linearizability check of
//! their results.
//!
//! `DCACHE_FAULT_ROUNDS` sets how many times each fault is injected (default 2), and `DCACHE_FAULT_SEED` seeds the
//! random choices. Run with `--nocapture` to see the measurements.

#![allow(clippy::print_stdout)]

use super::contend::Contended;
use super::resp::RespClient;
use super::*;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// The lines of `cluster.yaml` that make keys with the prefix `s:` strong, and those with `e:` eventual.
pub const BOTH_CONSISTENCIES: &str = "namespaces:\n  - {name: strong, match: {prefix: \"s:\"}, consistency: strong}\n  \
     - {name: eventual, match: {prefix: \"e:\"}, consistency: eventual}\n";

/// The number of writer threads, and also of reader threads.
pub const WRITERS: usize = 3;
/// The number of keys that each writer owns.
pub const KEYS_A_WRITER: usize = 40;

/// The clients' I/O timeout. It is longer than a gateway makes a client wait.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// The history of one key, to which a single writer writes 1, 2, 3 and so on.
///
/// Such a history is linearizable exactly if every read returns a value that was the newest at some point during the
/// read, and no read returns an older value than a read that ended before it began. The exception is a write with an
/// unknown outcome: it may take effect at any later time, so its value may be read late.
pub struct Key {
    /// The key's name.
    pub name: String,
    /// The highest value that the writer has sent.
    pub tried: AtomicU64,
    /// The highest value whose write was acknowledged.
    pub acknowledged: AtomicU64,
    /// The highest value that any read has returned.
    pub seen: AtomicU64,
    /// All values whose writes were acknowledged.
    pub confirmed: Mutex<BTreeSet<u64>>,
    /// Values whose writes were definitely rejected.
    pub refused: Mutex<BTreeSet<u64>>,
    /// Values whose writes got no reply or a `TIMEOUT` error, and so may or may not have taken effect.
    pub unknown: Mutex<BTreeSet<u64>>,
}

/// The state and results of a run, shared by all client threads.
pub struct History {
    /// The keys of all writers.
    pub keys: Vec<Key>,
    /// The gateway addresses that clients may connect to.
    pub addresses: Mutex<Vec<String>>,
    /// Set to stop the clients.
    pub is_over: AtomicBool,
    /// The number of acknowledged writes.
    pub written: AtomicU64,
    /// The number of successful reads.
    pub read: AtomicU64,
    /// The number of writes with an unknown outcome.
    pub unknown: AtomicU64,
    /// The number of reads that returned the value of an unknown-outcome write after a newer value.
    pub late: AtomicU64,
    /// Error replies from gateways that are still in `addresses`.
    pub errors: Mutex<Vec<String>>,
    /// Error replies from gateways that are no longer in `addresses`, because their nodes are stopping.
    pub farewells: Mutex<Vec<String>>,
    /// Descriptions of the reads that violated linearizability.
    pub violations: Mutex<Vec<String>>,
    /// The longest latency of an acknowledged write.
    pub worst_pause: Mutex<Duration>,
    /// The time at which the history was created.
    pub began: Instant,
    /// Each client's pause between requests.
    pub pause: Duration,
}

impl History {
    /// Creates an empty history for keys that start with `prefix`, accessed through the gateways of `nodes`.
    pub fn new(prefix: &str, nodes: &[Node]) -> History {
        let key = |n| Key {
            name: format!("{prefix}{n}"),
            tried: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            seen: AtomicU64::new(0),
            confirmed: Mutex::default(),
            refused: Mutex::default(),
            unknown: Mutex::default(),
        };
        History {
            keys: (0..WRITERS * KEYS_A_WRITER).map(key).collect(),
            addresses: Mutex::new(nodes.iter().map(|node| node.gateway.clone()).collect()),
            is_over: AtomicBool::new(false),
            written: AtomicU64::new(0),
            read: AtomicU64::new(0),
            unknown: AtomicU64::new(0),
            late: AtomicU64::new(0),
            errors: Mutex::default(),
            farewells: Mutex::default(),
            violations: Mutex::default(),
            worst_pause: Mutex::default(),
            began: Instant::now(),
            pause: Duration::from_millis(number("DCACHE_FAULT_PACE_MS", 0)),
        }
    }

    /// Connects to a random gateway. Returns `None` if the connection fails.
    pub fn connect(&self, rng: &mut Rng) -> Option<RespClient> {
        let addresses = self.addresses.lock().unwrap();
        let address = addresses[rng.next_u64() as usize % addresses.len()].clone();
        drop(addresses);
        RespClient::try_connect(&address, TIMEOUT)
    }

    fn record_error(&self, by: &RespClient, error: String) {
        let is_there = self.addresses.lock().unwrap().contains(&by.address);
        let of = if is_there { &self.errors } else { &self.farewells };
        of.lock().unwrap().push(error);
    }

    /// Runs the writer with index `writer` until `is_over` is set.
    pub fn write(&self, writer: usize) {
        let mut rng = Rng(writer as u64 + 1);
        let keys = &self.keys[writer * KEYS_A_WRITER..][..KEYS_A_WRITER];
        let mut client = None;
        let mut turn = 0;
        while !self.is_over.load(SeqCst) {
            let Some(connected) = client.as_mut() else {
                client = self.connect(&mut rng);
                continue;
            };
            std::thread::sleep(self.pause);
            let key = &keys[turn % keys.len()];
            turn += 1;
            let value = key.tried.fetch_add(1, SeqCst) + 1;
            let began = Instant::now();
            match connected.try_request(&["SET", &key.name, &value.to_string()]).as_deref() {
                Ok("+OK\r\n") => {
                    key.acknowledged.fetch_max(value, SeqCst);
                    key.confirmed.lock().unwrap().insert(value);
                    self.written.fetch_add(1, SeqCst);
                    let mut worst = self.worst_pause.lock().unwrap();
                    *worst = worst.max(began.elapsed());
                }
                Ok(reply) => {
                    if reply.starts_with("-TIMEOUT") {
                        self.unknown.fetch_add(1, SeqCst);
                        key.unknown.lock().unwrap().insert(value);
                    } else {
                        key.refused.lock().unwrap().insert(value);
                    }
                    self.record_error(connected, format!("SET {}: {}", key.name, reply.trim_end()));
                }
                Err(_) => {
                    self.unknown.fetch_add(1, SeqCst);
                    key.unknown.lock().unwrap().insert(value);
                    client = None;
                }
            }
        }
    }

    /// Runs the reader with index `reader` until `is_over` is set.
    pub fn read(&self, reader: usize) {
        let mut rng = Rng(1000 + reader as u64);
        let mut client = None;
        while !self.is_over.load(SeqCst) {
            let Some(connected) = client.as_mut() else {
                client = self.connect(&mut rng);
                continue;
            };
            std::thread::sleep(self.pause);
            let key = &self.keys[rng.next_u64() as usize % self.keys.len()];
            let (acknowledged, seen) = (key.acknowledged.load(SeqCst), key.seen.load(SeqCst));
            let Ok(reply) = connected.try_request(&["GET", &key.name]) else {
                client = None;
                continue;
            };
            if reply.starts_with('-') {
                self.record_error(connected, format!("GET {}: {}", key.name, reply.trim_end()));
                continue;
            }
            self.read.fetch_add(1, SeqCst);
            self.check_read(key, &reply, acknowledged, seen);
        }
    }

    /// Checks the reply to a read and records any violation. `acknowledged` and `seen` are the key's values from before
    /// the read began.
    pub fn check_read(&self, key: &Key, reply: &str, acknowledged: u64, seen: u64) {
        let value = value_of(reply);
        let newest = key.tried.load(SeqCst);
        let is_old = value < acknowledged || value < seen;
        if is_old && key.unknown.lock().unwrap().contains(&value) {
            self.late.fetch_add(1, SeqCst);
        } else if is_old || value > newest || key.refused.lock().unwrap().contains(&value) {
            self.violations.lock().unwrap().push(format!(
                "{:?} {}: read {value}; acknowledged {acknowledged}, read before {seen}, newest {newest}",
                self.began.elapsed(),
                key.name
            ));
        }
        key.seen.fetch_max(value, SeqCst);
    }

    /// Starts the clients, waits until they generate load, runs `faults`, and stops the clients.
    pub fn run<T>(&self, faults: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            for n in 0..WRITERS {
                scope.spawn(move || self.write(n));
                scope.spawn(move || self.read(n));
            }
            let over = Over(&self.is_over);
            // Without this, a quick fault can be over before the clients have sent much.
            let is_loaded = || self.written.load(SeqCst) > 200 && self.read.load(SeqCst) > 200;
            wait_until("the clients write and read", || is_loaded().then_some(()));
            let result = faults();
            drop(over);
            result
        })
    }

    /// Discards the recorded violations and waits until every key has at least its last acknowledged value.
    ///
    /// An eventual namespace only promises convergence: the old primary keeps serving reads until it learns that it has
    /// been replaced.
    pub fn converge(&self, address: &str) {
        self.violations.lock().unwrap().clear();
        let mut client = RespClient::connect(address);
        for key in &self.keys {
            let is_newest = |reply: String| value_of(&reply) >= key.acknowledged.load(SeqCst);
            let what = format!("{} has its last acknowledged value", key.name);
            wait_until(&what, || is_newest(client.request(&["GET", &key.name])).then_some(()));
        }
    }

    /// Reads every key once more through `address` and checks its final value.
    pub fn check_end(&self, address: &str) {
        let mut client = RespClient::connect(address);
        for key in &self.keys {
            let reply = wait_until("a successful final read", || {
                let reply = client.request(&["GET", &key.name]);
                (!reply.starts_with('-')).then_some(reply)
            });
            self.check_read(key, &reply, key.acknowledged.load(SeqCst), key.seen.load(SeqCst));
        }
    }

    /// Prints the measurements, and the count of each distinct error.
    pub fn report(&self, what: &str) {
        println!(
            "{what}: {} writes acknowledged, {} reads, {} unknown, {} late, longest write {:?}",
            self.written.load(SeqCst),
            self.read.load(SeqCst),
            self.unknown.load(SeqCst),
            self.late.load(SeqCst),
            self.worst_pause.lock().unwrap(),
        );
        let mut texts = BTreeMap::<String, usize>::new();
        for error in self.errors.lock().unwrap().iter() {
            let (request, reply) = error.split_once(": ").unwrap();
            *texts.entry(format!("{} {reply}", &request[..3])).or_default() += 1;
        }
        texts.iter().for_each(|(text, count)| println!("  {count} times: {text}"));
    }

    /// Asserts that there were no violations, and that the clients made enough requests for that to be meaningful.
    pub fn must_be_linearizable(&self) {
        let violations = self.violations.lock().unwrap();
        assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
        assert!(self.written.load(SeqCst) > 100 && self.read.load(SeqCst) > 100, "the clients made too few requests");
    }
}

/// Parses the number in a `GET` reply. Returns 0 for a miss.
fn value_of(reply: &str) -> u64 {
    reply.split("\r\n").nth(1).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Prints the cluster's events if the test fails.
struct FailureReporter<'a> {
    home: &'a Home,
    controls: Vec<String>,
}

impl Drop for FailureReporter<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let request = |control: &String| run(self.home.dcache().env("DCACHE_ENDPOINTS", control).arg("events"));
            let reply = self.controls.iter().map(request).find(|reply| reply.code == 0);
            println!("{}", reply.map_or("no node returned the events".into(), |reply| reply.text().to_string()));
        }
    }
}

/// Sets a stop flag when dropped, so that client threads exit even if the test panics.
pub struct Over<'a>(pub &'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Returns the number of fault rounds: `DCACHE_FAULT_ROUNDS`, or 2.
pub fn rounds() -> usize {
    number("DCACHE_FAULT_ROUNDS", 2) as usize
}

/// Returns the random seed: `DCACHE_FAULT_SEED`, or 1. Prints it so that a failed run can be repeated.
pub fn seed() -> u64 {
    let seed = number("DCACHE_FAULT_SEED", 1);
    println!("DCACHE_FAULT_SEED={seed}");
    seed
}

/// Returns the number in the environment variable `variable`, or `default` if it is not set.
pub fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

/// Starts a healthy three-node cluster with one replica per partition and the namespaces of [`BOTH_CONSISTENCIES`].
pub fn cluster(home: &Home) -> Vec<Node> {
    let nodes = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &[])).collect();
    formed(home, nodes, 1)
}

/// Forms a cluster from running nodes, with `replicas` replicas per partition and a strong namespace.
pub fn formed(home: &Home, nodes: Vec<Node>, replicas: usize) -> Vec<Node> {
    formed_of(home, nodes, &format!("replicas: {replicas}\n{BOTH_CONSISTENCIES}"))
}

/// Forms a cluster from running nodes and waits until it is healthy. `spec` holds additional lines for `cluster.yaml`.
pub fn formed_of(home: &Home, nodes: Vec<Node>, spec: &str) -> Vec<Node> {
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let partitions =
        if spec.contains("partitions:") { String::new() } else { format!("partitions: {}\n", partitions()) };
    let file = home.file("cluster.yaml", format!("name: trio\n{partitions}nodes:\n{list}{spec}"));
    nodes[0].ok(home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);
    wait_until_healthy(home, &nodes[0]);
    nodes
}

/// Waits until `node` reports a quorum and no findings other than clock skew.
pub fn wait_until_healthy(home: &Home, node: &Node) {
    let start = Instant::now();
    let until = start + DEADLINE;
    loop {
        let status = status(home, node);
        let findings = status["findings"].as_array().unwrap();
        // Ignore clock skew, which some tests cause on purpose.
        if status["quorum"] == true && findings.iter().all(|finding| finding["check"] == "CLOCK-01") {
            return;
        }
        assert!(Instant::now() < until, "{} does not report the cluster as healthy: {}", node.name, status["findings"]);
        crate::back_off(start);
    }
}

/// Retries a write of `key` until it succeeds, and returns how long that took.
pub fn time_to_write(address: &str, key: &str) -> Duration {
    let mut client = RespClient::connect(address);
    let began = Instant::now();
    loop {
        let reply = client.request(&["SET", key, "v"]);
        if reply == "+OK\r\n" {
            return began.elapsed();
        }
        assert!(began.elapsed() < DEADLINE, "{key} did not become writable: {reply}");
    }
}

/// Prints the median and the maximum of `times`.
pub fn print_times(what: &str, mut times: Vec<Duration>) {
    times.sort();
    println!("{what}: {} rounds, median {:?}, worst {:?}", times.len(), times[times.len() / 2], times[times.len() - 1]);
}

/// Runs [`survive_with`] on a new three-node cluster.
pub fn survive(what: &str, fault: impl Fn(&Home, &mut Node, &dyn Fn())) {
    let home = Home::for_busy_failover();
    let nodes = cluster(&home);
    survive_with(what, &home, nodes, fault);
}

/// Runs [`survive_rounds`], applying `fault` to the node with the most partitions in each round.
///
/// `fault` receives the victim and a callback. The callback waits until one of the victim's keys can be written through
/// another node, and records how long that took.
pub fn survive_with(what: &str, home: &Home, mut nodes: Vec<Node>, fault: impl Fn(&Home, &mut Node, &dyn Fn())) {
    let times = survive_rounds(what, home, &mut nodes, |_, nodes| {
        let before = status(home, &nodes[0]);
        let victim = busiest(&before, nodes, |_| true);
        let witness = (victim + 1) % nodes.len();
        let key = key_of(&before, &nodes[victim].name, "s:probe:");
        let address = nodes[witness].gateway.clone();
        let took = Cell::new(Duration::ZERO);
        fault(home, &mut nodes[victim], &|| took.set(time_to_write(&address, &key)));
        took.get()
    });
    print_times(&format!("{what}, time to the next write of its keys"), times);
}

/// Runs clients on the strong namespace while `round` injects faults, and returns each round's result.
///
/// Some clients write their own keys and others contend for the same ones. The cluster must recover after each round,
/// and no acknowledged write may be lost.
pub fn survive_rounds<T>(
    what: &str,
    home: &Home,
    nodes: &mut [Node],
    mut round: impl FnMut(usize, &mut [Node]) -> T,
) -> Vec<T> {
    let _reporter = FailureReporter { home, controls: nodes.iter().map(|node| node.control.clone()).collect() };
    let history = History::new("s:", nodes);
    let contended = Contended::begin("s:contended:", nodes);
    let given = history.run(|| {
        contended.run(&history, || {
            let round = |number: usize| {
                let given = round(number, nodes);
                *history.addresses.lock().unwrap() = nodes.iter().map(|node| node.gateway.clone()).collect();
                // Check every node, because one that was cut off may not have caught up yet.
                nodes.iter().for_each(|node| wait_until_healthy(home, node));
                given
            };
            (0..rounds()).map(round).collect()
        })
    });
    history.check_end(&nodes[0].gateway);
    history.report(what);
    history.must_be_linearizable();
    contended.must_be_linearizable(what);
    given
}
