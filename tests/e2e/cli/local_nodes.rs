//! Adding, stopping, killing and starting single nodes of a local cluster.

use super::completion::offers;
use dcache_harness::{Home, Local, Outcome, Process, is_alive, send, wait_until};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

#[test]
fn added_node_is_managed_with_its_cluster() {
    let home = Home::new();
    let _local = Local::start_with(&home, "grown", 1, &["--partitions", "4"]);
    ok(&home, "set k v");

    let planned = ok(&home, "cluster add --local 2 --dry-run -o json").json();
    assert_eq!(planned["nodes"][2]["name"], "n3");
    let oversized = ok(&home, "cluster add --local 4 --dry-run -o json").json();
    assert_eq!(oversized["nodes"][4]["name"], "n5", "a cluster may have more nodes than partitions");
    assert_eq!(pids(&home).len(), 1);

    assert_eq!(ok(&home, "cluster add --local 2 -o json").json()["state"], "done");
    let added = member(&home, "n2");
    assert_eq!(added["partitions"], 1);
    assert_eq!(added["memoryLimitBytes"], 64 << 20);
    assert_eq!(ok(&home, "get k").stdout, b"v");

    for count in [1, 3] {
        let again = ok(&home, &format!("cluster init --local {count} --name grown -o json"));
        assert_eq!(again.json()["outcome"], "alreadyRunning");
    }

    wait_until("every node votes", || {
        ["n2", "n3"].iter().all(|name| member(&home, name)["voter"] == true).then_some(())
    });
    ok(&home, "cluster remove n2 --drain --yes --confirm n2 --wait-timeout 1m");
    wait_until("the removed node is no longer listed", || (pids(&home).len() == 2).then_some(()));
    assert_eq!(ok(&home, "cluster start -o json").json()["outcome"], "alreadyRunning");

    ok(&home, "cluster destroy grown --yes");
    assert!(!home.path().join("data/dcache/local/grown").exists());
}

#[test]
fn added_node_joins_with_mutual_tls() {
    let home = Home::new();
    let _local = Local::start_with(&home, "secured", 1, &["--partitions", "4"]);
    ok(&home, "cluster secure --yes");

    ok(&home, "cluster add --local");
    assert_eq!(member(&home, "n2")["partitions"], 2);
    assert!(!home.path().join("state/dcache/local/secured/n2.token").exists());
}

#[test]
fn removing_the_leader_of_two_keeps_the_quorum() {
    remove_one_of_two("n1", "n2");
}

#[test]
#[cfg(feature = "slow")]
fn removing_the_follower_of_two_keeps_the_quorum() {
    remove_one_of_two("n2", "n1");
}

/// Grows a cluster from n1 to two voters and removes one. With mutual TLS, a removed node can no longer connect.
fn remove_one_of_two(removed: &str, kept: &str) {
    let home = Home::new();
    let _local = Local::start_with(&home, "pair", 1, &["--partitions", "4"]);
    ok(&home, "set k v");
    ok(&home, "cluster secure --yes");
    ok(&home, "cluster add --local");
    wait_until("both nodes vote", || (member(&home, "n2")["voter"] == true).then_some(()));

    let flags = "--drain --force=last-replica --yes --wait-timeout 1m";
    ok(&home, &format!("cluster remove {removed} --confirm {removed} {flags}"));
    wait_until("the removed node has exited", || (pids(&home).len() == 1).then_some(()));

    ok(&home, "namespace set after --prefix after:");
    assert_eq!(member(&home, kept)["partitions"], 4);
    assert_eq!(ok(&home, "get k").stdout, b"v");
}

#[test]
fn failed_add_keeps_only_nodes_that_joined() {
    let home = Home::new();
    let _local = Local::start_with(&home, "halfway", 1, &["--partitions", "4"]);
    // The second new node cannot open its log.
    std::fs::create_dir(home.path().join("state/dcache/local/halfway/n3.log")).unwrap();

    let failed = home.run(&["cluster", "add", "--local", "2"]);
    assert!(failed.code == 1 && failed.stderr.contains("cluster add n2"), "{failed:?}");
    let pids = pids(&home);
    assert_eq!(pids.len(), 2);

    ok(&home, "cluster destroy halfway --yes");
    assert!(pids.iter().all(|pid| !is_alive(pid.unwrap())));
}

#[test]
fn single_nodes_are_killed_and_started() {
    let home = Home::for_failover();
    let _local = Local::start_with(&home, "crashed", 3, &["--partitions", "4"]);
    let running = || pids(&home).iter().map(Option::is_some).collect::<Vec<_>>();
    assert_eq!(home.run(&["cluster", "stop", "n9"]).code, 3);
    assert_eq!(home.run(&["cluster", "stop", "--node", "n1", "--node", "n9"]).code, 3);

    let killed = ok(&home, "cluster stop n1 --kill -o json");
    assert_eq!(killed.json()["outcome"], "killed");
    assert!(!killed.stderr.contains("no quorum"), "{killed:?}");
    let log = std::fs::read_to_string(killed.json()["nodes"][0]["log"].as_str().unwrap()).unwrap();
    assert!(!log.contains("stopping"), "{log}");

    let planned = ok(&home, "cluster stop crashed --node n2 --dry-run");
    assert!(planned.stderr.contains("no quorum with 1 of 3"), "{planned:?}");
    assert_eq!(running(), [false, true, true]);

    ok(&home, "cluster stop --kill");
    assert_eq!(offers(&home, "dcache cluster start --node n"), ["n1", "n2", "n3"]);
    let alone = ok(&home, "cluster start n2");
    assert!(alone.stderr.contains("no quorum with 1 of 3"), "{alone:?}");
    assert_eq!(home.run(&["cluster", "add", "--local"]).code, 7);

    ok(&home, "cluster start n3");
    assert_eq!(running(), [false, true, true]);

    wait_until("n1 is down", || (member(&home, "n1")["state"] == "down").then_some(()));
    ok(&home, "cluster forget n1 --force=last-replica --yes --confirm n1");
    assert_eq!(running(), [true, true]);
}

#[test]
fn stop_reports_a_failed_save() {
    let home = Home::new();
    let _local = Local::start_with(&home, "unsaved", 1, &["--partitions", "1"]);
    ok(&home, "namespace set default --persist 1h");
    ok(&home, "set k old");
    ok(&home, "cluster stop");
    ok(&home, "cluster start");

    dcache_harness::store::obstruct_commits(&home.path().join("data/dcache/local/unsaved/n1/store"));
    ok(&home, "set k new");
    let stopped = home.run(&["cluster", "stop"]);

    assert!(stopped.code == 9 && stopped.stderr.contains("may not have saved"), "{stopped:?}");
    assert_eq!(pids(&home), [None]);
}

#[test]
fn foreground_cluster_stops_added_nodes_on_sigint() {
    let home = Home::new();
    let _cleanup = Local { home: &home, name: "local".into(), nodes: Vec::new() };
    let mut command = home.dcache();
    command.args(["cluster", "init", "--local", "1", "--partitions", "4"]);
    let mut process = Process(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(process.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("Running in this terminal")));

    ok(&home, "cluster add --local");
    let pids = pids(&home);
    send("INT", process.id());

    let rest: Vec<String> = lines.collect();
    assert_eq!(process.wait(), 0, "{rest:?}");
    assert!(rest.iter().any(|line| line.starts_with("n2 ")), "the new node's log is relayed: {rest:?}");
    assert!(pids.iter().all(|pid| !is_alive(pid.unwrap())));
    assert!(!home.path().join("data/dcache/local/local").exists());
}

#[test]
fn dev_build_identifies_itself_on_stderr() {
    let home = Home::new();
    let version = ok(&home, "--version");
    assert_eq!(version.text(), format!("dcache {}\n", env!("CARGO_PKG_VERSION")));

    let is_dev = version.stderr.contains("dev build");
    if std::env::var_os("DCACHE_TEST_BINARY").is_none() {
        assert_eq!(is_dev, cfg!(debug_assertions));
    }

    let _cleanup = Local { home: &home, name: "local".into(), nodes: Vec::new() };
    let init = ok(&home, "cluster init --local 1 --partitions 4 --detach");
    let bench = ok(&home, "bench --keys 1 --clients 1 --duration 100ms");
    let log = std::fs::read_to_string(home.path().join("state/dcache/local/local/n1.log")).unwrap();
    for text in [init.stderr, bench.stderr, log] {
        assert_eq!(text.contains("dev build"), is_dev, "{text}");
    }
}

/// Runs a command line whose arguments contain no spaces, and asserts that it succeeds.
fn ok(home: &Home, line: &str) -> Outcome {
    home.ok(&line.split(' ').collect::<Vec<_>>())
}

/// Returns the process id of each node of the only local cluster, or `None` for a stopped node.
fn pids(home: &Home) -> Vec<Option<u32>> {
    let list = ok(home, "cluster list -o json").json();
    let nodes = list["items"][0]["nodes"].as_array().unwrap();
    nodes.iter().map(|node| node["pid"].as_u64().map(|pid| pid as u32)).collect()
}

fn member(home: &Home, name: &str) -> Value {
    let status = ok(home, "cluster status -o json").json();
    status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).unwrap().clone()
}
