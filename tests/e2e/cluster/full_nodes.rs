//! Keys that must not be evicted survive every operation on a full cluster.

use dcache_harness::admin::Admin;
use dcache_harness::history::formed_of;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;
use std::path::Path;

const VALUE_BYTES: usize = 8000;
const REFUSED: i32 = 7;

/// One step of the table of operations.
enum Step {
    /// Runs `dcache cluster` with these arguments, which must succeed.
    Succeeds(&'static str),
    /// Runs a `dcache` command that must be refused for lack of memory.
    Refused(&'static str),
    /// Runs a `dcache` command whose outcome depends on the distribution of the keys.
    Either(&'static str),
    /// Starts another node and joins it to the cluster.
    Join(&'static str),
    Kill(&'static str),
}

const STEPS: &[Step] = &[
    Step::Succeeds("failover n1"),
    Step::Succeeds("failover n2"),
    Step::Succeeds("maintenance on n3"),
    Step::Succeeds("maintenance off n3"),
    Step::Succeeds("restart"),
    Step::Succeeds("upgrade start --to 99.0.0 --dry-run"),
    Step::Refused("cluster drain n3"),
    Step::Refused("cluster drain n3 --dry-run"),
    Step::Refused("cluster remove n3 --drain"),
    Step::Refused("cluster replicas 2"),
    Step::Refused("namespace set jobs --memory-max 1MiB"),
    Step::Either("rebalance"),
    Step::Either("cluster zone n1 east"),
    Step::Join("n4"),
    Step::Join("n5"),
    Step::Succeeds("add"),
    Step::Succeeds("drain n5"),
    Step::Succeeds("undrain n5"),
    Step::Succeeds("remove n5"),
    Step::Succeeds("secure"),
    Step::Kill("n2"),
    Step::Succeeds("forget n2"),
];

/// The subcommands of `dcache cluster` that do not change a running cluster with a quorum.
const NOT_OPERATIONS: [&str; 9] = ["init", "status", "list", "token", "start", "stop", "destroy", "recover", "help"];

struct FullCluster<'a> {
    home: &'a Home,
    nodes: Vec<Node>,
    keys: Vec<String>,
}

impl<'a> FullCluster<'a> {
    fn start(home: &'a Home, memory: [&str; 3], settings: &str) -> FullCluster<'a> {
        let start = |(number, memory)| Node::start(home, &format!("n{number}"), &["--memory", memory]);
        let nodes = formed_of(home, (1..).zip(memory).map(start).collect(), "replicas: 1\npartitions: 64\n");

        let cluster = FullCluster { home, nodes, keys: Vec::new() };
        assert_eq!(cluster.run(&format!("namespace set jobs --prefix job: {settings}")).code, 0);
        for node in &cluster.nodes {
            wait_until("every node has the namespace", || (node.get("/v1/namespaces/jobs").0 == 200).then_some(()));
        }
        cluster
    }

    fn run(&self, line: &str) -> Outcome {
        let args: Vec<&str> = line.split_whitespace().chain(["--yes"]).collect();
        self.nodes[0].run(self.home, &args)
    }

    /// Writes keys with `command` until `count` are stored or 200 writes in a row have been refused.
    fn fill(&mut self, command: &[&str], count: usize) {
        let mut client = RespClient::connect(&self.nodes[0].gateway);
        let value = "v".repeat(VALUE_BYTES);
        let mut refusals = 0;

        while refusals < 200 && self.keys.len() < count {
            let key = format!("job:{}:{refusals}", self.keys.len());
            let reply = client.request(&[command, &[&key, &value]].concat());
            if reply == "+OK\r\n" {
                self.keys.push(key);
                refusals = 0;
            } else {
                assert!(reply.contains("OOM"), "{reply}");
                refusals += 1;
            }
        }
    }

    fn assert_all_keys_exist(&self, after: &str) {
        let mut client = RespClient::connect(&self.nodes[0].gateway);
        let requests: Vec<u8> = self.keys.iter().flat_map(|key| request(&["STRLEN", key])).collect();
        client.send(&requests);

        for key in &self.keys {
            assert_eq!(String::from_utf8_lossy(&client.reply()), format!(":{VALUE_BYTES}\r\n"), "{key} after {after}");
        }
    }

    fn wait_until_in_sync(&self) {
        let admin = Admin::of(&self.nodes[..1]);
        wait_until("all replicas are in sync", || {
            let status = admin.status();
            (status.partitions_in_sync == status.partitions).then_some(())
        });
    }

    fn kill(&mut self, name: &str) {
        self.nodes.retain(|node| node.name != name);

        let admin = Admin::of(&self.nodes[..1]);
        wait_until("the node is marked down", || {
            let node = admin.status().nodes.into_iter().find(|node| node.name == name)?;
            (node.state == dcache_protocol::NodeState::Down).then_some(())
        });
    }

    fn take(&mut self, step: &Step) {
        let (line, codes) = match *step {
            Step::Succeeds(line) => (format!("cluster {line}"), &[0][..]),
            Step::Refused(line) => (line.into(), &[REFUSED][..]),
            Step::Either(line) => (line.into(), &[0, REFUSED][..]),
            Step::Join(name) => {
                let node = Node::start(self.home, name, &["--memory", "16MiB", "--join", &self.nodes[0].peers]);
                node.wait_until_ready();
                return self.nodes.push(node);
            }
            Step::Kill(name) => {
                self.wait_until_in_sync();
                self.kill(name);
                return self.assert_all_keys_exist("a crash");
            }
        };

        let operations = || self.run("op list -o json").json()["items"].as_array().unwrap().len();
        let before = operations();
        let outcome = self.run(&line);
        assert!(codes.contains(&outcome.code), "{line}: {outcome:?}");

        if outcome.code == REFUSED {
            assert!(outcome.stderr.contains("would need") && outcome.stderr.contains("MiB"), "{line}: {outcome:?}");
            assert_eq!(operations(), before, "{line} was started");
        }
        self.assert_all_keys_exist(&line);
    }
}

#[test]
fn replica_count_rises_only_if_the_keys_fit() {
    let home = Home::busy();
    let mut cluster = FullCluster::start(&home, ["32MiB"; 3], "--eviction none --memory-max 2MiB");
    cluster.fill(&["SET"], usize::MAX);

    cluster.take(&Step::Refused("cluster drain n3"));
    cluster.take(&Step::Refused("cluster replicas 2"));

    assert_eq!(cluster.run("namespace set jobs --memory-max 12MiB").code, 0);
    cluster.take(&Step::Succeeds("replicas 2 --guard-p99 off"));

    let admin = Admin::of(&cluster.nodes[..1]);
    wait_until("every partition has two replicas in sync", || {
        let status = admin.status();
        let in_sync: u16 = status.nodes.iter().map(|node| node.backups_in_sync).sum();
        (status.replicas == 2 && in_sync == 2 * status.partitions).then_some(())
    });
}

#[test]
#[cfg(feature = "volume")]
fn every_operation_keeps_the_keys_or_is_refused() {
    // The cases without a maximum fill the nodes themselves.
    for settings in [
        "--consistency strong --eviction none",
        "--consistency strong --evict expiring --memory-max 4MiB",
        "--consistency eventual --eviction none --memory-max 4MiB",
        "--consistency eventual --evict expiring",
    ] {
        let home = Home::for_busy_failover();
        let mut cluster = FullCluster::start(&home, ["16MiB"; 3], settings);
        cluster.fill(&["SET"], usize::MAX);
        assert!(cluster.keys.len() > 500, "{settings}: {} keys", cluster.keys.len());

        for step in STEPS {
            cluster.take(step);
        }
    }
}

#[test]
fn the_table_has_every_cluster_operation() {
    let pages = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("man")).unwrap();
    let names: Vec<String> = pages.map(|page| page.unwrap().file_name().into_string().unwrap()).collect();
    let verbs: Vec<&str> =
        names.iter().filter_map(|name| name.strip_prefix("dcache-cluster-")?.split(['-', '.']).next()).collect();
    assert!(verbs.contains(&"drain"));

    for verb in verbs {
        let is_run = STEPS.iter().any(|step| match step {
            Step::Succeeds(line) | Step::Refused(line) | Step::Either(line) => line.split(' ').any(|word| word == verb),
            Step::Join(_) | Step::Kill(_) => false,
        });
        assert!(is_run || NOT_OPERATIONS.contains(&verb), "cluster {verb} is not tested");
    }
}

#[test]
#[cfg(feature = "slow")]
fn full_replica_makes_its_primary_refuse_writes() {
    let home = Home::busy();
    let mut cluster = FullCluster::start(&home, ["64MiB", "64MiB", "16MiB"], "--eviction none --consistency strong");

    cluster.fill(&["SET"], 4000);
    cluster.wait_until_in_sync();
    cluster.take(&Step::Succeeds("failover n1"));

    let mut client = RespClient::connect(&cluster.nodes[0].gateway);
    assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
    for key in &cluster.keys[..100] {
        assert_eq!(client.request(&["SET", key, "v"]), "+OK\r\n", "writes resume at once");
    }
}

#[test]
#[cfg(feature = "volume")]
fn space_of_deleted_keys_causes_no_refusals() {
    let home = Home::busy();
    let cluster = FullCluster::start(&home, ["16MiB"; 3], "--eviction none");
    let mut client = RespClient::connect(&cluster.nodes[0].gateway);
    let value = "v".repeat(2000);

    // Every eighth key stays, so no segment becomes empty, and the nodes fill up with dead space.
    for batch in 0..150 {
        let keys: Vec<String> = (0..200).map(|number| format!("job:{batch}:{number}")).collect();
        let mut requests: Vec<_> = keys.iter().map(|key| request(&["SET", key, &value])).collect();
        requests.extend(keys.chunks(8).flat_map(|keys| &keys[1..]).map(|key| request(&["DEL", key])));

        client.send(&requests.concat());
        for _ in &requests {
            let reply = String::from_utf8(client.reply()).unwrap();
            assert!(!reply.starts_with('-'), "batch {batch}: {reply}");
        }
    }
}

#[test]
#[cfg(feature = "volume")]
fn replica_without_memory_leaves_the_in_sync_set() {
    // A script that has written is not refused, as in Redis.
    const REPLACE: &str = "redis.call('DEL', KEYS[1]) return redis.call('SET', KEYS[1], ARGV[1])";
    let home = Home::for_busy_failover();
    let mut cluster = FullCluster::start(&home, ["64MiB", "64MiB", "16MiB"], "--eviction none");

    cluster.fill(&["EVAL", REPLACE, "1"], 4000);
    wait_until("doctor reports the replicas", || cluster.run("doctor").text().contains("COPY-04").then_some(()));
    assert_eq!(cluster.run("cluster restart").code, REFUSED);
    cluster.assert_all_keys_exist("the replicas fell behind");

    let mut client = RespClient::connect(&cluster.nodes[0].gateway);
    for key in cluster.keys.split_off(1000) {
        assert_eq!(client.request(&["DEL", &key]), ":1\r\n");
    }
    cluster.take(&Step::Kill("n2"));
}

#[test]
fn enabling_replication_copies_existing_keys() {
    let home = Home::for_failover();
    let mut cluster = FullCluster::start(&home, ["16MiB"; 3], "--eviction none --replicas 0");
    cluster.fill(&["SET"], 200);

    assert_eq!(cluster.run("namespace set jobs --replicas 1").code, 0);
    cluster.take(&Step::Succeeds("failover n1"));
    cluster.take(&Step::Kill("n2"));
}

#[test]
fn longer_prefix_is_refused_if_replicas_do_not_fit() {
    let home = Home::new();
    let mut cluster = FullCluster::start(&home, ["16MiB"; 3], "--eviction none --replicas 0");
    let change = "namespace set some --prefix job:1 --eviction none --dry-run";

    cluster.fill(&["SET"], 10);
    assert_eq!(cluster.run(change).code, 0);

    cluster.fill(&["SET"], usize::MAX);
    let outcome = cluster.run(change);
    assert!(outcome.code == 7 && outcome.stderr.contains("the node has room for"), "{outcome:?}");
}

#[test]
fn moved_keys_must_fit_without_compression() {
    let home = Home::new();
    let mut cluster = FullCluster::start(&home, ["16MiB"; 3], "--eviction none --compress auto");
    assert_eq!(cluster.run("namespace set default --eviction none").code, 0);
    cluster.fill(&["SET"], 4000);

    assert_eq!(cluster.run("namespace set few --prefix job:10 --compress off --dry-run").code, 0);
    let outcome = cluster.run("namespace delete jobs --confirm jobs");
    assert!(outcome.code == 7 && outcome.stderr.contains("the node has room for"), "{outcome:?}");
}

#[test]
fn two_nodes_are_warned_about_the_quorum() {
    let home = Home::new();
    let nodes = formed_of(&home, vec![Node::start(&home, "n1", &[]), Node::start(&home, "n2", &[])], "replicas: 1\n");

    assert!(nodes[0].run(&home, &["doctor"]).text().contains("META-05"));
    assert!(nodes[0].ok(&home, &["cluster", "maintenance", "on", "n2"]).stderr.contains("would lose the quorum"));
}

#[test]
fn changes_are_refused_while_memory_usage_is_unknown() {
    let home = Home::new();
    let mut cluster = FullCluster::start(&home, ["32MiB"; 3], "--eviction none");
    let victim = if status(&home, &cluster.nodes[0])["leader"] == "n2" { 2 } else { 1 };
    drop(cluster.nodes.remove(victim));

    for change in ["namespace set jobs --memory-max 1MiB", "cluster replicas 2 --dry-run"] {
        let outcome = cluster.run(change);
        assert!(outcome.stderr.contains("did not report its memory usage"), "{change}: {}", outcome.stderr);
    }
}
