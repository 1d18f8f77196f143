//! Rolling restarts. No data is lost, whether or not the restarter waits for `/readyz`, and partitions fail back to
//! their original nodes.

use dcache_harness::history::{cluster, wait_until_healthy};
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;

const VALUE_BYTES: usize = 4_000;

fn key_count() -> usize {
    sized(500, 12_000)
}

/// Writes [`key_count`] keys with `prefix` through the gateway at `address`.
fn fill(address: &str, prefix: &str) {
    let (mut client, value) = (RespClient::connect(address), "v".repeat(VALUE_BYTES));
    for batch in (0..key_count()).collect::<Vec<_>>().chunks(500) {
        let requests: Vec<u8> = batch.iter().flat_map(|n| request(&["SET", &format!("{prefix}{n}"), &value])).collect();
        client.send(&requests);
        batch.iter().for_each(|_| assert_eq!(client.reply(), b"+OK\r\n"));
    }
}

fn kept(address: &str, prefix: &str) -> usize {
    let mut client = RespClient::connect(address);
    let keys: Vec<String> = (0..key_count()).map(|n| format!("{prefix}{n}")).collect();
    let count = |keys: &[String]| {
        let args: Vec<&str> = ["EXISTS"].into_iter().chain(keys.iter().map(String::as_str)).collect();
        let reply = client.request(&args);
        reply.trim_start_matches(':').trim().parse::<usize>().unwrap_or_else(|_| panic!("{reply}"))
    };
    keys.chunks(1000).map(count).sum()
}

fn restart(home: &Home, node: &mut Node) {
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0, "{}", node.log());
    *node = node.again(home, std::path::Path::new(dcache_harness::binary()));
}

#[test]
fn rolling_restart_keeps_data_and_fails_back() {
    let home = Home::busy();
    let mut nodes = cluster(&home);
    let served = |nodes: &[Node]| -> Vec<serde_json::Value> {
        let status = status(&home, &nodes[0]);
        status["nodes"].as_array().unwrap().iter().map(|node| node["partitions"].clone()).collect()
    };
    let before = served(&nodes);
    for prefix in ["e:", "s:"] {
        fill(&nodes[0].gateway, prefix);
    }
    for node in &mut nodes {
        restart(&home, node);
        node.wait_until_ready();
    }
    for prefix in ["e:", "s:"] {
        assert_eq!(kept(&nodes[0].gateway, prefix), key_count(), "{prefix}");
    }
    wait_until("each node has its original partition count", || (served(&nodes) == before).then_some(()));
}

#[test]
#[cfg(feature = "volume")]
fn back_to_back_restarts_wait_for_replicas() {
    let home = Home::busy();
    let mut nodes = cluster(&home);
    fill(&nodes[0].gateway, "s:");
    wait_until_healthy(&home, &nodes[0]);
    for node in &mut nodes {
        restart(&home, node);
    }
    wait_until_healthy(&home, &nodes[0]);
    assert_eq!(kept(&nodes[0].gateway, "s:"), key_count());
}

/// Returns the node's uptime in whole seconds.
fn uptime(node: &Node) -> u64 {
    let info = RespClient::connect(&node.gateway).request(&["INFO", "server"]);
    let line = info.lines().find_map(|line| line.strip_prefix("uptime_in_seconds:"));
    line.unwrap().trim().parse().unwrap()
}

#[test]
fn manual_failover_persists_until_the_node_restarts() {
    let home = Home::busy();
    let mut nodes = cluster(&home);
    let served = |nodes: &[Node]| {
        let status = status(&home, &nodes[0]);
        let node = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == "n2").unwrap();
        node["partitions"].as_u64().unwrap()
    };
    let result = nodes[1].ok(&home, &["cluster", "failover", "n2", "-o", "json"]).json();
    assert!(result["moved"].as_u64().is_some_and(|moved| moved > 0), "{result}");
    // n2 checks for partitions to fail back twice a second, so wait for several checks.
    let then = uptime(&nodes[1]) + 2;
    wait_until("n2 has checked for failback", || (uptime(&nodes[1]) >= then).then_some(()));
    assert_eq!(served(&nodes), 0);
    restart(&home, &mut nodes[1]);
    wait_until("n2 serves again", || (served(&nodes) > 0).then_some(()));
}

#[test]
fn cluster_restart_restarts_all_nodes_without_loss() {
    let home = Home::new();
    let local = Local::start(&home, "round", 3);
    let processes = || -> Vec<serde_json::Value> {
        let nodes = home.ok(&["node", "list", "-o", "json"]).json();
        nodes["items"].as_array().unwrap().iter().map(|node| node["report"]["incarnation"].clone()).collect()
    };
    let addresses: Vec<String> = local.nodes.iter().map(|node| format!("127.0.0.1:{}", node.gateway)).collect();
    let mut client = RespClient::connect(&addresses[0]);
    (0..500).for_each(|n| assert_eq!(client.request(&["SET", &format!("k{n}"), "v"]), "+OK\r\n"));
    let primaries = || -> Vec<serde_json::Value> {
        let nodes = home.ok(&["node", "list", "-o", "json"]).json();
        nodes["items"].as_array().unwrap().iter().map(|node| node["partitions"].clone()).collect()
    };
    let (before, served) = (processes(), primaries());
    let planned = home.ok(&["cluster", "restart", "--dry-run"]);
    assert!(planned.stderr.contains("to restart, one at a time"), "{planned:?}");
    let done = home.ok(&["cluster", "restart", "--yes", "-o", "json"]).json();
    assert_eq!((&done["state"], &done["kind"]), (&"done".into(), &"Operation".into()), "{done}");
    assert!(served.iter().all(serde_json::Value::is_u64), "{served:?}");
    assert_eq!(primaries(), served, "the partitions have failed back when the operation ends");
    // The nodes keep their pids, but each has a new incarnation.
    assert!(local.nodes.iter().all(|node| is_alive(node.pid)));
    let after = processes();
    assert!(
        after.iter().zip(&before).all(|(after, before)| after.is_string() && after != before),
        "{before:?} {after:?}"
    );
    let mut client = RespClient::connect(&addresses[1]);
    let keys: Vec<String> = (0..500).map(|n| format!("k{n}")).collect();
    let args: Vec<&str> = ["EXISTS"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    assert_eq!(client.request(&args), ":500\r\n");
}

#[test]
#[cfg(feature = "volume")]
fn restarted_node_never_reports_unserved_slots() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    for _ in 0..4 {
        let node = &mut nodes[2];
        send("KILL", node.process.id());
        node.process.wait();
        wait_until("its partitions have failed over", || {
            let status = status(&home, &nodes[0]);
            (status["nodes"][2]["partitions"] == 0 && status["partitionsServed"] == status["partitions"]).then_some(())
        });
        let (address, old) = (nodes[2].gateway.clone(), &nodes[2]);
        let client = std::thread::spawn(move || {
            let mut client = wait_until("the gateway port is open", || {
                RespClient::try_connect(&address, std::time::Duration::from_secs(10))
            });
            let keys: Vec<String> = (0..300).map(|n| format!("none:{n}")).collect();
            keys.iter().map(|key| client.request(&["GET", key])).find(|reply| reply != "$-1\r\n")
        });
        let again = old.again(&home, std::path::Path::new(dcache_harness::binary()));
        nodes[2] = again;
        assert_eq!(client.join().unwrap(), None);
        nodes[2].wait_until_ready();
    }
}

#[test]
fn node_without_quorum_is_not_ready() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    let listed = status(&home, &nodes[0]);
    let place = nodes.iter().position(|node| listed["leader"] == *node.name).unwrap_or_else(|| panic!("{listed}"));
    let mut leader = nodes.remove(place);
    drop(nodes);
    wait_until("it is not ready", || (leader.readiness().0 == 503).then_some(()));
    send("KILL", leader.process.id());
    leader.process.wait();
    let leader = leader.again(&home, std::path::Path::new(dcache_harness::binary()));
    assert!(RespClient::connect(&leader.gateway).request(&["SET", "s:k", "v"]).starts_with('-'));
    assert_eq!(leader.readiness().0, 503);
}
