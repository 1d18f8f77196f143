//! Earlier releases and this build together: a rolling upgrade from the previous release under load, with a rollback on
//! the way, and the refusal to run beside the release before it.
//!
//! The earlier releases are real binaries, so a renamed peer message or Raft command fails these tests. `cargo test
//! --workspace` skips them; run them with:
//!
//! ```sh
//! DCACHE_PREVIOUS=$(tests/upgrade/build-previous) DCACHE_UNSUPPORTED=$(tests/upgrade/build-previous 0.2.0) \
//!   cargo test --workspace --test upgrade
//! ```

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod defaults;
mod memcached;
mod unsupported;

use dcache_harness::history::{History, wait_until_healthy};
use dcache_harness::transfers::Transfers;
use dcache_harness::*;
use dcache_protocol::LEVEL;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;

const NEW: &str = dcache_protocol::VERSION;

/// The release that this build can run beside.
const PREVIOUS: Release = Release { version: "0.3.0", level: 10, variable: "DCACHE_PREVIOUS" };

/// A release whose data directories this build opens, but that it cannot run beside.
const UNSUPPORTED: Release = Release { version: "0.2.0", level: 9, variable: "DCACHE_UNSUPPORTED" };

/// An earlier release.
struct Release {
    version: &'static str,
    level: u16,
    /// The environment variable that holds the path of its binary.
    variable: &'static str,
}

impl Release {
    fn binary(&self) -> PathBuf {
        let Release { version, variable, .. } = self;
        let how = format!("set {variable} to an absolute path: {variable}=$(tests/upgrade/build-previous {version})");
        let path = std::env::var_os(variable).map(PathBuf::from).expect(&how);
        assert!(path.is_absolute() && path.is_file(), "{how}; it is {path:?}");

        let reported = run(Command::new(&path).arg("--version"));
        assert!(reported.text().contains(*version), "{variable} is not version {version}: {reported:?}");
        path
    }

    /// Returns a command that runs this release.
    fn dcache(&self, home: &Home) -> Command {
        home.program(&self.binary().to_string_lossy())
    }

    /// Starts a node of this release.
    fn start(&self, home: &Home, name: &str, args: &[&str]) -> Node {
        Node::start_at(home, name, self.dcache(home), [home.host(); 4], args)
    }

    /// Forms a cluster of three nodes with this release alone.
    fn cluster(&self, home: &Home) -> Vec<Node> {
        let nodes: Vec<Node> = (1..=3).map(|n| self.start(home, &format!("n{n}"), &[])).collect();
        let file = cluster_file(home, &nodes);

        let args = ["cluster", "init", "--yes", "-f", &file, "--endpoint", &nodes[0].control];
        let init = run(self.dcache(home).args(args));
        assert_eq!(init.code, 0, "{init:?}");

        wait_until_healthy(home, &nodes[0]);
        nodes
    }
}

/// Returns the binary under test.
fn new_build(home: &Home) -> PathBuf {
    home.dcache().get_program().into()
}

/// Stops a node gracefully.
fn stop(node: &mut Node) {
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0, "{}", node.log());
}

/// Writes a cluster file for `nodes` and returns its path.
///
/// With few partitions, unoptimised nodes stay within the default failure timeout.
fn cluster_file(home: &Home, nodes: &[Node]) -> String {
    let peers: Vec<&str> = nodes.iter().map(|node| node.peers.as_str()).collect();
    let strong = "{name: strong, match: {prefix: \"s:\"}, consistency: strong}";
    let spec = format!("name: trio\npartitions: 64\nnodes: [{}]\nnamespaces: [{strong}]\n", peers.join(", "));
    home.file("cluster.yaml", spec).to_string_lossy().into_owned()
}

fn version_of(status: &Value, name: &str) -> String {
    let node = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name);
    node.map(|node| node["version"].as_str().unwrap().to_string()).unwrap_or_default()
}

/// Waits until every node is up and all replicas are in sync. An operation may still be in progress.
fn wait_until_whole(home: &Home, nodes: &[Node]) {
    for node in nodes {
        wait_until("every replica is in sync", || {
            let status = status(home, node);
            let all = status["nodes"].as_array().unwrap();
            let is_there = |node: &Value| node["reachable"] == true && node["state"] == "up";
            let whole = status["partitionsInSync"] == status["partitions"] && status["quorum"] == true;
            (whole && all.len() == nodes.len() && all.iter().all(is_there)).then_some(())
        });
    }
}

/// A rolling upgrade in progress: the nodes, the clients that load them, and the new binary.
struct Walk<'a> {
    home: &'a Home,
    new: &'a Path,
    nodes: Vec<Node>,
    /// The gateways that each group of clients may use.
    loads: [&'a Mutex<Vec<String>>; 3],
    stages: usize,
}

impl Walk<'_> {
    fn place(&self, name: &str) -> usize {
        self.nodes.iter().position(|node| node.name == name).unwrap()
    }

    /// Returns the JSON output of `cluster upgrade status` from the first node.
    fn upgrade_status(&self) -> Value {
        self.nodes[0].ok(self.home, &["cluster", "upgrade", "status", "-o", "json"]).json()
    }

    /// Stops a node gracefully and restarts it from `binary`, with the same ports and data. Clients stop connecting to
    /// it first, as when a load balancer removes it.
    fn restart(&mut self, place: usize, binary: &Path) {
        for load in self.loads {
            load.lock().unwrap().retain(|address| *address != self.nodes[place].gateway);
        }
        stop(&mut self.nodes[place]);
        self.nodes[place] = self.nodes[place].again(self.home, binary);
        wait_until_whole(self.home, &self.nodes);
        for load in self.loads {
            load.lock().unwrap().push(self.nodes[place].gateway.clone());
        }
    }

    /// Checks a cluster that still has an old node: it stays at the old level, any node can change a namespace, and
    /// both CLIs work with both servers.
    fn is_mixed(&mut self) {
        self.stages += 1;
        let name = format!("stage{}", self.stages);
        let through = &self.nodes[self.stages % self.nodes.len()];
        through.ok(self.home, &["namespace", "set", &name, "--prefix", &format!("{name}:"), "--max-ttl", "1h"]);
        for node in &self.nodes {
            wait_until("every node knows the namespace", || {
                (node.run(self.home, &["namespace", "show", &name, "-q"]).code == 0).then_some(())
            });
            let too_early = node.run(self.home, &["namespace", "set", &name, "--evict", "cached"]);
            assert_ne!(too_early.code, 0, "{} accepts a new setting at stage {}", node.name, self.stages);

            let status = status(self.home, node);
            assert_eq!(status["level"], PREVIOUS.level, "{} at stage {}: {status}", node.name, self.stages);
            let by_old_cli =
                run(PREVIOUS.dcache(self.home).args(["cluster", "status", "-o", "json", "--endpoint", &node.control]));
            assert_eq!(by_old_cli.json()["id"], status["id"], "{by_old_cli:?}");
        }
        let versions: BTreeSet<String> = {
            let status = status(self.home, &self.nodes[0]);
            self.nodes.iter().map(|node| version_of(&status, &node.name)).collect()
        };
        println!("stage {}: {versions:?}", self.stages);
    }

    /// Waits until the upgrade asks for a node to be restarted, and returns its name. Returns `None` if the upgrade has
    /// finished.
    fn next_node(&self) -> Option<String> {
        wait_until("the next node's turn, or the end of the upgrade", || {
            let state = self.upgrade_status();
            match (state["state"].as_str().unwrap(), state["doing"].as_str()) {
                ("running", Some("restarts")) => Some(Some(state["current"].as_str().unwrap().to_string())),
                ("running", _) => None,
                ("done", _) => Some(None),
                _ => panic!("{state}"),
            }
        })
    }

    /// Restarts the node `name` with the new binary, and waits until the upgrade marks it as done.
    fn turn(&mut self, name: &str) {
        let shown = self.nodes[0].ok(self.home, &["cluster", "upgrade", "status"]);
        let now = format!("now: restart {name} with {NEW}; it has switched its partitions over");
        assert!(shown.text().contains(&now), "{shown:?}");
        self.restart(self.place(name), self.new);
        wait_until("the node is marked as done", || {
            let state = self.upgrade_status();
            let is_its = |node: &&Value| node["name"] == name && node["turn"] == "done" && node["version"] == NEW;
            state["nodes"].as_array().unwrap().iter().find(is_its).map(|_| ())
        });
    }

    /// Runs the whole upgrade. After the first node, an old node joins, and the upgraded node is rolled back while the
    /// upgrade is paused.
    fn go(&mut self) {
        let first = self.next_node().expect("a first turn");
        self.turn(&first);
        self.is_mixed();

        let joined = PREVIOUS.start(self.home, "n4", &["--join", &self.nodes[0].peers.clone()]);
        self.nodes.push(joined);
        wait_until_whole(self.home, &self.nodes);
        self.is_mixed();

        let pause = self.nodes[1].ok(self.home, &["cluster", "upgrade", "pause"]);
        assert!(pause.stderr.contains("nodes may be rolled back to the previous version"), "{pause:?}");
        self.restart(self.place(&first), &PREVIOUS.binary());
        assert_eq!(version_of(&status(self.home, &self.nodes[0]), &first), PREVIOUS.version);
        self.is_mixed();
        let paused = self.nodes[0].ok(self.home, &["cluster", "upgrade", "status"]);
        assert!(paused.text().contains("now: paused; to resume: dcache cluster upgrade resume"), "{paused:?}");
        self.nodes[0].ok(self.home, &["cluster", "upgrade", "resume"]);

        let mut turns = Vec::new();
        while let Some(name) = self.next_node() {
            self.turn(&name);
            turns.push(name);
            let status = status(self.home, &self.nodes[0]);
            if self.nodes.iter().any(|node| version_of(&status, &node.name) == PREVIOUS.version) {
                self.is_mixed();
            }
        }
        let all: BTreeSet<&str> = turns.iter().map(String::as_str).collect();
        assert_eq!(
            all,
            BTreeSet::from(["n1", "n2", "n3", "n4"]),
            "every node has one turn, including the rolled-back one: {turns:?}"
        );
        assert_eq!(turns.len(), 4, "{turns:?}");
    }
}

#[test]
fn rolling_upgrade_under_load_loses_nothing() {
    let home = Home::for_busy_failover();
    let nodes = PREVIOUS.cluster(&home);
    let new = new_build(&home);
    let strong = History::new("s:", &nodes);
    let eventual = History::new("e:", &nodes);

    let plan = nodes[0].run(&home, &["cluster", "upgrade", "plan", "--to", NEW, "--exit-code", "-o", "json"]);
    assert_eq!((plan.code, plan.json()["nodes"].as_array().unwrap().len()), (10, 3), "{plan:?}");
    let begun = nodes[1].ok(&home, &["cluster", "upgrade", "start", "--to", NEW, "--yes", "--no-wait"]);
    assert_eq!(begun.text(), "0001\n", "{begun:?}");
    let mut watcher = nodes[2].dcache(&home);
    let log = home.path().join("watched");
    watcher.args(["cluster", "upgrade", "watch"]).stderr(std::fs::File::create(&log).unwrap());
    let mut watcher = Process(watcher.spawn().unwrap());

    let transfers = Transfers::new("s:during:", &nodes);
    let loads = [&strong.addresses, &eventual.addresses, &transfers.addresses];
    let mut walk = Walk { home: &home, new: &new, nodes, loads, stages: 0 };
    strong.run(|| eventual.run(|| transfers.run(|| walk.go())));
    let Walk { mut nodes, .. } = walk;
    for (what, history) in [("strong", &strong), ("eventual", &eventual)] {
        history.check_end(&nodes[0].gateway);
        history.report(what);
        println!("  {} errors from nodes that were stopping", history.farewells.lock().unwrap().len());
        println!(
            "  {} reads returned a value older than an acknowledged write",
            history.violations.lock().unwrap().len()
        );
        let errors = history.errors.lock().unwrap();
        assert!(errors.is_empty(), "{what}: {} errors from nodes that were up, such as {}", errors.len(), errors[0]);
        assert!(
            history.written.load(SeqCst) > 100 && history.read.load(SeqCst) > 100,
            "the clients made too few requests"
        );
    }
    strong.must_be_linearizable();

    assert_eq!(watcher.wait(), 0, "{}", std::fs::read_to_string(&log).unwrap());
    let watched = std::fs::read_to_string(&log).unwrap();
    assert!(watched.contains(&format!("done: 4 of 4 nodes run {NEW}")), "{watched}");
    assert!(!watched.contains("moves") && !watched.contains("moved"), "{watched}");

    the_next_release_is_everywhere(&home, &nodes);
    transfers.must_be_atomic(&nodes[0].gateway);

    let after = Transfers::new("after:", &nodes);
    after.run(|| after.wait_for(30));
    after.must_be_atomic(&nodes[0].gateway);

    old_builds_are_refused(&home, &mut nodes);
}

/// Checks that the level rose and that the upgrade is reported as complete.
fn the_next_release_is_everywhere(home: &Home, nodes: &[Node]) {
    for node in nodes {
        wait_until("the level is known", || (status(home, node)["level"] == LEVEL).then_some(()));
    }
    for node in nodes {
        wait_until("the cluster is secured", || (status(home, node)["links"]["mode"] == "required").then_some(()));
    }

    let again = nodes[0].ok(home, &["cluster", "upgrade", "start", "--to", NEW]);
    assert!(again.stderr.contains(&format!("all 4 nodes already run {NEW}")), "{again:?}");
    let shown = nodes[0].ok(home, &["op", "show", "0001"]);
    assert!(shown.text().contains(&format!("4 of 4 nodes run {NEW}")) && !shown.text().contains("moves"), "{shown:?}");
}

/// Checks that the previous release can neither join the upgraded cluster nor restart one of its members.
fn old_builds_are_refused(home: &Home, nodes: &mut Vec<Node>) {
    let outsider = PREVIOUS.start(home, "n5", &["--join", &nodes[0].peers]);
    let why = "this cluster requires encrypted peer connections";
    wait_until("the old node logs why it cannot join", || outsider.log().contains(why).then_some(()));
    assert!(status(home, &nodes[0])["nodes"].as_array().unwrap().iter().all(|node| node["name"] != "n5"));
    drop(outsider);

    let mut member = nodes.pop().unwrap();
    stop(&mut member);

    let (code, error) = unsupported::failed_start(home, &PREVIOUS.binary(), &member.name, &[]);
    assert_ne!(code, 0, "{error}");
    assert!(error.contains(&format!("belongs to a cluster at protocol level {LEVEL}")), "{error}");
}

#[test]
fn peer_tls_can_be_enabled_with_mixed_versions() {
    let home = Home::for_busy_failover();
    let mut nodes = PREVIOUS.cluster(&home);
    stop(&mut nodes[1]);
    nodes[1] = nodes[1].again(&home, &new_build(&home));
    wait_until("two releases serve", || {
        let status = status(&home, &nodes[0]);
        let is_whole = status["partitionsInSync"] == status["partitions"];
        (is_whole && version_of(&status, "n1") == PREVIOUS.version && version_of(&status, "n2") == NEW).then_some(())
    });
    let history = History::new("s:", &nodes);
    // Retry, because failback to the restarted node makes the plan stale.
    let secure = || (nodes[0].run(&home, &["cluster", "secure", "--yes"]).code == 0).then_some(());
    history.run(|| wait_until("peer TLS is enabled", secure));
    history.must_be_linearizable();
    for node in &nodes {
        assert_eq!(status(&home, node)["links"]["mode"], "required", "{}", node.name);
    }
}

#[test]
fn queue_keys_survive_an_upgrade_and_a_restore() {
    let home = Home::for_failover();
    let mut nodes = PREVIOUS.cluster(&home);
    let keys: Vec<String> = (0..60).map(|number| format!("bull:q{}:{number}", number % 6)).collect();
    let exists: Vec<&str> = ["EXISTS"].into_iter().chain(keys.iter().map(String::as_str)).collect();

    let mut client = resp::RespClient::connect(&nodes[0].gateway);
    for key in &keys {
        assert_eq!(client.request(&["RPUSH", key, "job"]), ":1\r\n");
    }

    let dir = home.path().join("backup");
    std::fs::create_dir(&dir).unwrap();
    let created = nodes[0].ok(&home, &["snapshot", "create", "--to", dir.to_str().unwrap(), "-o", "json"]).json();

    for index in 0..nodes.len() {
        let early = nodes[0].run(&home, &["pin", "add", "jobs:*:"]);
        assert!(early.stderr.contains("until all nodes are upgraded"), "{early:?}");

        stop(&mut nodes[index]);
        nodes[index] = nodes[index].again(&home, &new_build(&home));
        wait_until_whole(&home, &nodes);
    }
    wait_until("the level rises", || (status(&home, &nodes[0])["level"] == LEVEL).then_some(()));
    assert_eq!(nodes[0].ok(&home, &["pin", "list", "-o", "name"]).text(), "bq:*:\nbull:*:\n");

    let fresh = history::formed_of(&home, vec![Node::start(&home, "fresh", &[])], "replicas: 0\n");
    fresh[0].ok(&home, &["snapshot", "restore", created["snapshot"].as_str().unwrap()]);

    for node in [&nodes[0], &fresh[0]] {
        assert_eq!(resp::RespClient::connect(&node.gateway).request(&exists), ":60\r\n", "{}", node.name);
    }
}

#[test]
fn member_with_the_only_copy_refuses_a_downgrade() {
    let home = Home::new();
    let mut nodes: Vec<Node> = (1..=3).map(|n| PREVIOUS.start(&home, &format!("n{n}"), &[])).collect();

    let peers: Vec<&str> = nodes.iter().map(|node| node.peers.as_str()).collect();
    let spec = "name: trio\npartitions: 64\nreplicas: 0\nnamespaces: [{name: default, persist: stop}]";
    let file = home.file("cluster.yaml", format!("{spec}\nnodes: [{}]\n", peers.join(", ")));
    let args = ["cluster", "init", "--yes", "--endpoint", &nodes[0].control, "-f"];
    let init = run(PREVIOUS.dcache(&home).args(args).arg(file));
    assert_eq!(init.code, 0, "{init:?}");

    stop(&mut nodes[2]);
    nodes[2] = nodes[2].again(&home, &new_build(&home));
    nodes[2].wait_until_ready();
    stop(&mut nodes[2]);

    let (code, error) = unsupported::failed_start(&home, &PREVIOUS.binary(), "n3", &[]);
    assert!(code != 0 && error.contains(&format!("protocol level {LEVEL}")), "{error}");
}
