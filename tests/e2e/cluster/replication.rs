//! Replication under faults, with real processes. Writers and readers keep running while nodes are killed, paused and
//! switched over, and their history is checked afterwards.
//!
//! Faults that need root are in `tests/faults`. Seeded faults and interleavings are in `tests/sim`.

#![allow(clippy::print_stdout)]

use dcache_harness::history::*;
use dcache_harness::loss::lose_no_more_than_was_shown;
use dcache_harness::resp::RespClient;
use dcache_harness::*;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

#[test]
#[cfg(feature = "volume")]
fn strong_writes_survive_node_kills() {
    survive("killed", |home, victim, time| {
        send("KILL", victim.process.id());
        time();
        *victim = Node::start(home, &victim.name.clone(), &[]);
    });
}

#[test]
#[cfg(feature = "volume")]
fn strong_writes_survive_node_pauses() {
    survive("stopped", |_, victim, time| {
        let until = Instant::now() + Duration::from_millis(4500);
        send("STOP", victim.process.id());
        time();
        wait_until("three leases", || (Instant::now() > until).then_some(()));
        send("CONT", victim.process.id());
    });
}

#[test]
#[cfg(feature = "volume")]
fn eventual_loss_on_kill_is_within_reported_lag() {
    let home = Home::for_busy_failover();
    let nodes = cluster(&home);
    lose_no_more_than_was_shown(
        "eventual, killed",
        &home,
        nodes,
        |victim, watch| {
            watch.poll();
            send("KILL", victim.process.id());
        },
        |victim| *victim = Node::start(&home, &victim.name.clone(), &[]),
    );
}

#[test]
#[cfg(feature = "volume")]
fn eventual_loss_on_pause_is_within_reported_lag() {
    let home = Home::for_busy_failover();
    let nodes = cluster(&home);
    lose_no_more_than_was_shown(
        "eventual, stopped",
        &home,
        nodes,
        |victim, watch| {
            watch.poll();
            send("STOP", victim.process.id());
        },
        |victim| send("CONT", victim.process.id()),
    );
}

#[test]
#[cfg(feature = "volume")]
fn switchover_causes_no_loss_or_client_errors() {
    let home = Home::busy();
    let nodes = cluster(&home);
    // Keep rotating across both modes, because a node that has just switched over has no partitions left to move.
    let mut turns = (0..3).cycle();
    for prefix in ["s:", "e:"] {
        let history = History::new(prefix, &nodes);
        history.run(|| {
            for turn in turns.by_ref().take(rounds()) {
                let victim: &Node = &nodes[turn];
                let result = victim.ok(&home, &["cluster", "failover", &victim.name, "-o", "json"]).json();
                assert!(result["moved"].as_u64().is_some_and(|moved| moved > 0), "{result}");
                wait_until_healthy(&home, victim);
            }
        });
        if prefix == "e:" {
            history.converge(&nodes[0].gateway);
        }
        history.check_end(&nodes[0].gateway);
        history.report(&format!("planned, {prefix}"));
        history.must_be_linearizable();
        let errors = history.errors.lock().unwrap();
        assert!(
            errors.is_empty() && history.unknown.load(SeqCst) == 0,
            "{} errors: {:?}",
            errors.len(),
            errors.first()
        );
    }
}

#[test]
fn cluster_reforms_after_restart_on_new_addresses() {
    let home = Home::for_failover();
    let nodes = cluster(&home);
    nodes[0].ok(&home, &["namespace", "set", "kept", "--prefix", "kept:"]);
    let before = status(&home, &nodes[0]);
    nodes.iter().for_each(|node| send("KILL", node.process.id()));
    drop(nodes);
    let began = Instant::now();
    // Every port is new. Each node after the first is given a running node to join, and announces its own address to
    // it.
    let mut again = vec![Node::start(&home, "n1", &[])];
    for name in ["n2", "n3"] {
        again.push(Node::start(&home, name, &["--join", &again[0].peers.clone()]));
    }
    wait_until_healthy(&home, &again[2]);
    println!("one cluster again after {:?}", began.elapsed());
    let after = status(&home, &again[1]);
    assert_eq!((&before["id"], before["id"].is_null()), (&after["id"], false));
    assert!(after["epoch"].as_u64() > before["epoch"].as_u64(), "{after}");
    let kept = again[1].ok(&home, &["namespace", "list", "-o", "json"]);
    assert!(kept.text().contains("\"kept\"") && kept.text().contains("\"strong\""), "{kept:?}");
    time_to_write(&again[0].gateway, "s:again");
}

#[test]
fn node_without_data_directory_rejoins_under_its_name() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    for n in 0..200 {
        assert_eq!(client.request(&["SET", &format!("s:{n}"), "v"]), "+OK\r\n");
    }
    let id_of = |node: &Node, name: &str| {
        let status = status(&home, node);
        status["nodes"].as_array().unwrap().iter().find(|n| n["name"] == name).unwrap()["id"].clone()
    };
    let before = id_of(&nodes[0], "n3");
    send("KILL", nodes[2].process.id());
    nodes[2].process.wait();
    let empty = home.path().join("empty");
    nodes[2] = Node::start(&home, "n3", &["--join", &nodes[0].peers.clone(), "--data-dir", &empty.to_string_lossy()]);
    wait_until("the name belongs to a new node id", || (id_of(&nodes[0], "n3") != before).then_some(()));
    wait_until_healthy(&home, &nodes[0]);
    // Once the new node is a voter, one of the other two can fail without loss of quorum.
    wait_until("the new node is a voter", || {
        let status = status(&home, &nodes[0]);
        status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .any(|node| node["name"] == "n3" && node["voter"] == true)
            .then_some(())
    });
    send("KILL", nodes[1].process.id());
    let mut client = RespClient::connect(&nodes[2].gateway);
    for n in 0..200 {
        wait_until("the key is readable", || {
            (client.request(&["GET", &format!("s:{n}")]) == "$1\r\nv\r\n").then_some(())
        });
    }
}

#[test]
fn stats_report_replication_lag() {
    let home = Home::new();
    let nodes = cluster(&home);
    let stats = || nodes[0].ok(&home, &["stats", "replication", "--node", "n1", "-o", "json"]).json();
    let links = || stats()["links"].clone();
    let all_in_sync: u64 = links().as_array().unwrap().iter().map(|link| link["inSync"].as_u64().unwrap()).sum();
    assert!(all_in_sync >= u64::from(partitions() / 3), "{}", links());
    let before = status(&home, &nodes[0]);
    let mut client = RespClient::connect(&nodes[0].gateway);
    send("STOP", nodes[1].process.id());
    // Write keys of n1, some of which have their replica on n2, until the lag is reported. This must happen before n2
    // is marked down.
    let seen = wait_until("the lag is reported", || {
        for n in 0..50 {
            client.request(&["SET", &key_of(&before, "n1", &format!("e:{n}:")), "v"]);
        }
        let stats = stats();
        let is_behind = |replica: &serde_json::Value| replica["node"] == "n2" && replica["entries"].as_u64() > Some(0);
        let is_reported = stats["behind"].as_array().unwrap().iter().any(is_behind);
        let to_n2 = stats["links"].as_array().unwrap().iter().find(|link| is_reported && link["node"] == "n2").cloned();
        to_n2.filter(|link| link["entries"].as_u64() > Some(0) && link["lagMs"].as_u64() > Some(0))
    });
    send("CONT", nodes[1].process.id());
    let text = nodes[0].ok(&home, &["stats", "replication"]).text().to_string();
    assert!(text.contains("BEHIND") && text.contains("promotions"), "{text}\n{seen}");
    wait_until_healthy(&home, &nodes[0]);
    wait_until("no replica lags", || {
        links().as_array().unwrap().iter().all(|link| link["entries"] == 0 && link["lagMs"] == 0).then_some(())
    });
    let metrics = nodes[0].ok(&home, &["stats", "--prometheus"]).text().to_string();
    assert!(metrics.contains("dcache_replication_lag_entries{to=\"n2\"} 0"), "{metrics}");
}

#[test]
fn events_are_ordered_and_identical_on_all_nodes() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut follower = nodes[1].dcache(&home);
    let log = home.path().join("followed");
    follower.args(["events", "--follow", "-o", "ndjson"]).stdout(std::fs::File::create(&log).unwrap());
    let _follower = Process(follower.spawn().unwrap());
    nodes[0].ok(&home, &["namespace", "set", "kept", "--prefix", "kept:"]);
    nodes[0].ok(&home, &["cluster", "failover", "n3"]);
    send("KILL", nodes[2].process.id());
    let kinds = |node: &Node| -> Vec<String> {
        let items = node.ok(&home, &["events", "-o", "json"]).json()["items"].clone();
        items.as_array().unwrap().iter().map(|event| event["kind"].as_str().unwrap().to_string()).collect()
    };
    wait_until("the failure is reported", || kinds(&nodes[0]).contains(&"node-down".into()).then_some(()));
    wait_until("the nodes list the same events", || (kinds(&nodes[0]) == kinds(&nodes[1])).then_some(()));
    let seen = kinds(&nodes[0]);
    let order = ["cluster-formed", "copies-in-sync", "namespace-set", "handed-over", "node-down"];
    let places: Vec<usize> = order
        .map(|kind| seen.iter().position(|seen| seen == kind).unwrap_or_else(|| panic!("no {kind} in {seen:?}")))
        .to_vec();
    assert!(places.is_sorted(), "{seen:?}");
    let down = nodes[0].ok(&home, &["events", "--level", "warning", "--node", "n3"]).text().to_string();
    assert!(down.contains("is down"), "{down}");
    wait_until("the follower sees the event", || {
        std::fs::read_to_string(&log).unwrap().contains("node-down").then_some(())
    });
}

#[test]
fn writes_are_rejected_below_min_in_sync() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    nodes[0]
        .ok(&home, &["namespace", "set", "two", "--prefix", "two:", "--consistency", "strong", "--min-in-sync", "2"]);
    let mut client = RespClient::connect(&nodes[0].gateway);
    let keys: Vec<String> = (0..60).map(|n| format!("two:{n}")).collect();
    let mut set_all =
        |value: &str| -> Vec<String> { keys.iter().map(|key| client.request(&["SET", key, value])).collect() };
    assert!(set_all("1").iter().all(|reply| reply == "+OK\r\n"));
    send("KILL", nodes[2].process.id());
    // Each round writes a different value. A rejected value must never be read.
    let (mut round, mut may_be) = (1, vec![BTreeSet::from([1]); keys.len()]);
    wait_until("only writes to partitions without a replica are rejected", || {
        round += 1;
        let replies = set_all(&round.to_string());
        let is_refused = |reply: &String| reply.starts_with("-NOREPLICAS");
        for (may_be, _) in may_be.iter_mut().zip(&replies).filter(|(_, reply)| !is_refused(reply)) {
            may_be.insert(round);
        }
        let settled = replies.iter().all(|reply| reply == "+OK\r\n" || is_refused(reply));
        (settled && replies.iter().any(is_refused) && !replies.iter().all(is_refused)).then_some(())
    });
    let mut client = RespClient::connect(&nodes[1].gateway);
    for (key, may_be) in keys.iter().zip(&may_be) {
        let reply = client.request(&["GET", key]);
        let value: u64 = reply.split("\r\n").nth(1).unwrap().parse().unwrap();
        assert!(
            may_be.contains(&value),
            "{key} is {value}, expected one of {may_be:?}: a rejected write must have no effect"
        );
    }
    nodes[2] = Node::start(&home, "n3", &[]);
    wait_until_healthy(&home, &nodes[0]);
    // Each primary learns separately that its replicas are in sync again.
    wait_until("all writes are accepted again", || set_all("0").iter().all(|reply| reply == "+OK\r\n").then_some(()));
}

/// Puts the first of three nodes in a minority by pausing the other two.
fn in_a_minority(nodes: &[Node], home: &Home) {
    for node in &nodes[1..] {
        send("STOP", node.process.id());
    }
    wait_until("the node reports the loss of quorum", || {
        let outcome = nodes[0].run(home, &["cluster", "status", "--check"]);
        (outcome.code != 0).then_some(())
    });
}

#[test]
fn minority_rejects_writes_unless_the_namespace_allows_them() {
    let home = Home::for_failover();
    let nodes = cluster(&home);
    nodes[0].ok(&home, &["namespace", "set", "go-on", "--prefix", "g:", "--minority-writes", "true"]);
    let before = status(&home, &nodes[0]);
    let key = |prefix: &str| key_of(&before, "n1", prefix);
    let mut client = RespClient::connect(&nodes[0].cluster);
    for prefix in ["s:", "e:", "g:"] {
        assert_eq!(client.request(&["SET", &key(prefix), "1"]), "+OK\r\n");
    }
    in_a_minority(&nodes, &home);
    wait_until("a strong read is refused", || {
        client.request(&["GET", &key("s:")]).starts_with("-CLUSTERDOWN").then_some(())
    });
    assert!(client.request(&["SET", &key("s:"), "2"]).starts_with("-CLUSTERDOWN"));
    assert!(client.request(&["SET", &key("e:"), "2"]).starts_with("-CLUSTERDOWN"));
    wait_until("eventual reads stop, because the other nodes might invalidate keys", || {
        client.request(&["GET", &key("e:")]).starts_with("-CLUSTERDOWN").then_some(())
    });
    assert_eq!(client.request(&["SET", &key("g:"), "2"]), "+OK\r\n");
    assert_eq!(client.request(&["GET", &key("g:")]), "$1\r\n2\r\n");
    for node in &nodes[1..] {
        send("CONT", node.process.id());
    }
    wait_until_healthy(&home, &nodes[0]);
    for prefix in ["s:", "e:", "g:"] {
        wait_until("the key is writable again", || (set_key(&nodes[1], &key(prefix)) == "+OK\r\n").then_some(()));
    }
}

#[test]
fn eventual_reads_end_although_the_voters_are_stopped() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    nodes[0].ok(&home, &["namespace", "set", "cache", "--prefix", "cache:", "--consistency", "eventual"]);
    let key = key_of(&status(&home, &nodes[0]), "n1", "cache:");
    let mut client = RespClient::connect(&nodes[0].cluster);
    assert_eq!(client.request(&["SET", &key, "1"]), "+OK\r\n");

    // Their hosts now refuse connections, which a firewall can do too.
    nodes.truncate(1);
    let refusal =
        wait_until("reads end", || Some(client.request(&["GET", &key])).filter(|reply| reply != "$1\r\n1\r\n"));
    assert!(refusal.starts_with("-CLUSTERDOWN"), "{refusal}");
}

fn set_key(node: &Node, key: &str) -> String {
    RespClient::connect(&node.gateway).request(&["SET", key, "3"])
}

#[test]
fn confirmed_reads_are_current_and_wait_for_replicas() {
    // The lease must outlast the pausing of two nodes. The read's timeout grows with it, so 15 s would be too slow.
    let home = Home::for_failover();
    let nodes = (1..=3).map(|n| Node::start(&home, &format!("n{n}"), &[])).collect();
    let nodes = formed_of(&home, nodes, &format!("replicas: 1\nfailure-timeout: 5s\n{BOTH_CONSISTENCIES}"));
    nodes[0].ok(
        &home,
        &["namespace", "set", "sure", "--prefix", "c:", "--consistency", "strong", "--strong-read", "confirm"],
    );
    let before = status(&home, &nodes[0]);
    let mut client = RespClient::connect(&nodes[1].gateway);
    for n in 0..100 {
        assert_eq!(client.request(&["SET", &format!("c:{n}"), &n.to_string()]), "+OK\r\n");
    }
    for n in 0..100 {
        let value = n.to_string();
        assert_eq!(client.request(&["GET", &format!("c:{n}")]), format!("${}\r\n{value}\r\n", value.len()));
        assert_eq!(client.request(&["EXISTS", &format!("c:none{n}")]), ":0\r\n");
    }
    // While the replica is paused, a confirmed read blocks as long as that replica counts as in sync. A lease-based
    // read is served.
    let mut own = RespClient::connect(&nodes[0].cluster);
    let (sure, leased) = (key_of(&before, "n1", "c:own"), key_of(&before, "n1", "s:own"));
    assert_eq!(own.request(&["SET", &sure, "v"]), "+OK\r\n");
    assert_eq!(own.request(&["SET", &leased, "v"]), "+OK\r\n");
    for node in &nodes[1..] {
        send("STOP", node.process.id());
    }
    assert_eq!(own.request(&["GET", &leased]), "$1\r\nv\r\n", "served under the lease");
    let started = Instant::now();
    let reply = own.request(&["GET", &sure]);
    assert!(reply.starts_with("-TIMEOUT the value is not confirmed"), "{reply} after {:?}", started.elapsed());
    for node in &nodes[1..] {
        send("CONT", node.process.id());
    }
    wait_until("the key is readable again", || {
        (client.try_request(&["GET", &sure]).ok()? == "$1\r\nv\r\n").then_some(())
    });
}

/// Returns the number of reads that `node` has served from its replicas.
fn replica_reads(home: &Home, node: &Node) -> u64 {
    let metrics = node.ok(home, &["stats", "--prometheus", "--node", &node.name]).text().to_string();
    let line = metrics.lines().find(|line| line.starts_with("dcache_copy_reads_total")).map(str::to_string);
    line.unwrap_or_else(|| panic!("{metrics}")).split_whitespace().last().unwrap().parse().unwrap()
}

#[test]
fn replicas_serve_reads_only_within_max_staleness() {
    let home = Home::for_failover();
    let nodes = cluster(&home);
    nodes[0].ok(&home, &["namespace", "set", "any", "--prefix", "a:", "--reads", "any", "--max-staleness", "500ms"]);
    let replica_reads = |node: &Node| replica_reads(&home, node);
    let before = status(&home, &nodes[0]);
    // These keys have n2 as their primary. Some of them have their replica on n1.
    let keys: Vec<String> = (0..20).map(|n| key_of(&before, "n2", &format!("a:{n}:"))).collect();
    let mut at_n1 = RespClient::connect(&nodes[0].gateway);
    let mut at_n2 = RespClient::connect(&nodes[1].gateway);
    for key in &keys {
        assert_eq!(at_n2.request(&["SET", key, "v"]), "+OK\r\n");
    }
    wait_until("a replica serves reads", || {
        for key in &keys {
            let reply = at_n1.request(&["GET", key]);
            assert!(reply == "$1\r\nv\r\n" || reply == "$-1\r\n", "{reply}");
        }
        (replica_reads(&nodes[0]) > 0).then_some(())
    });
    // Without contact with the primary, the replica becomes too stale and reads are forwarded. The primary is
    // eventually marked down.
    send("STOP", nodes[1].process.id());
    let stopped = Instant::now();
    wait_until("the replicas are too stale to serve reads", || {
        let read = replica_reads(&nodes[0]);
        let late = stopped.elapsed() > Duration::from_millis(700);
        keys.iter().for_each(|key| drop(at_n1.try_request(&["GET", key])));
        (late && replica_reads(&nodes[0]) == read).then_some(())
    });
    send("CONT", nodes[1].process.id());
    wait_until_healthy(&home, &nodes[0]);
    // With `READONLY`, a client opts in for every eventual namespace, and the node that it is connected to replies
    // instead of redirecting.
    let mut readonly = RespClient::connect(&nodes[0].cluster);
    let now = status(&home, &nodes[0]);
    let other = key_of(&now, "n3", "e:");
    assert!(readonly.request(&["GET", &other]).starts_with("-MOVED"));
    assert_eq!(readonly.request(&["READONLY"]), "+OK\r\n");
    assert_eq!(readonly.request(&["GET", &other]), "$-1\r\n", "forwarded, or served by the local replica");
    assert!(readonly.request(&["SET", &other, "v"]).starts_with("-MOVED"), "writes are still redirected");
    assert_eq!(readonly.request(&["GET", &key_of(&now, "n3", "s:")]), "$-1\r\n", "strong reads are forwarded");
    assert_eq!(readonly.request(&["READWRITE"]), "+OK\r\n");
    assert!(readonly.request(&["GET", &other]).starts_with("-MOVED"));
}

#[test]
fn wait_counts_replicas_with_the_clients_writes() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    assert_eq!(client.request(&["WAIT", "1", "1000"]), ":1\r\n", "without writes, every replica is up to date");
    for n in 0..60 {
        assert_eq!(client.request(&["SET", &format!("e:{n}"), "v"]), "+OK\r\n");
    }
    assert_eq!(client.request(&["WAIT", "1", "10000"]), ":1\r\n");
    let began = Instant::now();
    assert_eq!(client.request(&["WAIT", "2", "300"]), ":1\r\n", "there is no second replica");
    assert!(began.elapsed() >= Duration::from_millis(300));
    let mut other = RespClient::connect(&nodes[1].cluster);
    let own = key_of(&status(&home, &nodes[0]), "n2", "e:");
    assert_eq!(other.request(&["SET", &own, "v"]), "+OK\r\n");
    assert_eq!(other.request(&["WAIT", "1", "0"]), ":1\r\n");
    assert!(other.request(&["WAIT", "1", "-1"]).starts_with("-ERR timeout is negative"));
    assert!(other.request(&["WAIT", "x", "1"]).starts_with("-ERR value is not an integer"));

    let own = key_of(&status(&home, &nodes[0]), "n1", "e:");
    for node in &nodes[1..] {
        send("STOP", node.process.id());
    }
    let mut client = RespClient::connect(&nodes[0].cluster);
    assert_eq!(client.request(&["SET", &own, "v"]), "+OK\r\n");
    assert_eq!(client.request(&["WAIT", "1", "100"]), ":0\r\n", "the replica is paused");
    for node in &nodes[1..] {
        send("CONT", node.process.id());
    }
    assert_eq!(client.request(&["WAIT", "1", "20000"]), ":1\r\n");
}

/// Returns the cluster status without requiring exit code 0, for use while some nodes do not respond.
#[test]
fn clients_read_their_own_writes_from_replicas() {
    let home = Home::new();
    let nodes = cluster(&home);
    nodes[0].ok(&home, &["namespace", "set", "any", "--prefix", "a:", "--reads", "any", "--max-staleness", "5s"]);
    let placement = status(&home, &nodes[0]);
    // These keys have n2 as their primary. Some of them have their replica on n1.
    let keys: Vec<String> = (0..20).map(|n| key_of(&placement, "n2", &format!("a:{n}:"))).collect();
    let [mut writer, mut pooled] = [(); 2].map(|()| RespClient::connect(&nodes[0].gateway));
    let wait_for_replica_read = |client: &mut RespClient| {
        let before = replica_reads(&home, &nodes[0]);
        wait_until("a replica serves reads", || {
            keys.iter().for_each(|key| drop(client.request(&["GET", key])));
            (replica_reads(&home, &nodes[0]) > before).then_some(())
        });
    };
    wait_for_replica_read(&mut writer);
    for value in 10..20 {
        let (value, is_pooled) = (value.to_string(), value % 2 == 0);
        for key in &keys {
            assert_eq!(writer.request(&["SET", key, &value]), "+OK\r\n");
            let reader = if is_pooled { &mut pooled } else { &mut writer };
            assert_eq!(reader.request(&["GET", key]), format!("$2\r\n{value}\r\n"));
        }
    }
    wait_for_replica_read(&mut writer);
}

#[test]
fn pipelined_read_waits_for_a_retried_write() {
    let home = Home::new();
    let nodes = cluster(&home);
    let key = key_of(&status(&home, &nodes[0]), "n2", "e:");
    // Only n1 caches the script, so the key's primary first rejects `EVALSHA`, and n1 retries it with the source.
    let script = "if KEYS[1] then redis.call('SET', KEYS[1], 'new') end return redis.sha1hex(ARGV[1] or '')";
    let mut client = RespClient::connect(&nodes[0].gateway);
    let reply = client.request(&["EVAL", script, "0", script]);
    let digest = reply.lines().nth(1).unwrap();
    let pipeline = [&["EVALSHA", digest, "1", key.as_str()][..], &["GET", key.as_str()][..]];
    client.send(&pipeline.map(dcache_harness::resp::request).concat());
    assert!(client.reply().starts_with(b"$40\r\n"));
    assert_eq!(client.reply(), b"$3\r\nnew\r\n");
}

#[test]
fn info_counts_each_expiring_key_once() {
    let home = Home::new();
    let nodes = ["n1", "n2"].map(|name| Node::start(&home, name, &[]));
    let nodes = formed_of(&home, nodes.into(), "partitions: 16\nreplicas: 1\n");
    wait_until_healthy(&home, &nodes[0]);
    let mut client = RespClient::connect(&nodes[0].gateway);

    for database in ["0", "3"] {
        client.request(&["SELECT", database]);
        for number in 0..40 {
            assert_eq!(client.request(&["SET", &format!("key:{number}"), "v"]), "+OK\r\n");
        }
        for number in 0..10 {
            assert_eq!(client.request(&["EXPIRE", &format!("key:{number}"), "1000"]), ":1\r\n");
        }
        client.request(&["PERSIST", "key:0"]);
        client.request(&["DEL", "key:1"]);
    }

    let info = client.request(&["INFO", "keyspace"]);
    assert!(info.contains("db0:keys=39,expires=8,") && info.contains("db3:keys=39,expires=8,"), "{info}");
}
