//! Graceful shutdown. A node switches its partitions over before it exits, so no write is lost and clients of other
//! nodes see no errors.
//!
//! Nodes that are all stopped at once do not wait for each other. Switchovers requested by an operator are tested in
//! `replication.rs`.

#![allow(clippy::print_stdout)]

use dcache_harness::history::*;
use dcache_harness::*;

use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

#[test]
#[cfg(feature = "volume")]
fn sigterm_switches_over_without_client_errors() {
    let home = Home::for_busy_failover();
    let mut nodes = cluster(&home);
    let mut turns = (0..3).cycle();
    for prefix in ["s:", "e:"] {
        for (round, turn) in turns.by_ref().take(rounds()).enumerate() {
            let mut victim = nodes.remove(turn);
            let history = History::new(&format!("{prefix}{round}:"), &nodes);
            let went = history.run(|| stop(&home, &mut victim, &nodes[0]));
            if prefix == "e:" {
                history.converge(&nodes[0].gateway);
            }
            history.check_end(&nodes[0].gateway);
            history.report(&format!("SIGTERM, {prefix} {went}"));
            history.must_be_linearizable();
            let errors = history.errors.lock().unwrap();
            let is_unnoticed = errors.is_empty() && history.unknown.load(SeqCst) == 0;
            assert!(is_unnoticed, "{} errors: {:?}", errors.len(), errors.first());
            nodes.insert(turn, Node::start(&home, &victim.name, &[]));
            nodes.iter().for_each(|node| wait_until_healthy(&home, node));
        }
    }
}

/// Stops `victim` and waits until the other nodes serve all partitions. Returns a summary for the test's report.
fn stop(home: &Home, victim: &mut Node, other: &Node) -> String {
    let started = Instant::now();
    send("TERM", victim.process.id());
    assert_eq!(victim.process.wait(), 0, "{}", victim.log());
    let took = started.elapsed();
    wait_until("the other nodes serve all partitions", || {
        let status = status(home, other);
        (status["partitionsServed"] == status["partitions"]).then_some(())
    });
    let log = victim.log();
    let position = log.find("switched over").unwrap_or_else(|| panic!("{log}"));
    format!("{} exited after {took:?}: {}", victim.name, log[position..].lines().next().unwrap())
}

#[test]
fn simultaneous_shutdowns_do_not_deadlock() {
    let home = Home::new();
    let mut nodes = cluster(&home);
    time_to_write(&nodes[0].gateway, "s:some");
    let started = Instant::now();
    nodes.iter().for_each(|node| send("TERM", node.process.id()));
    for node in &mut nodes {
        assert_eq!(node.process.wait(), 0, "{}", node.log());
        println!("{} exited after {:?}", node.name, started.elapsed());
    }
}

#[test]
#[cfg(feature = "slow")]
fn primary_with_unconfirmed_writes_is_not_marked_down() {
    use super::failure_timeout::{leader, patient_cluster};

    let home = Home::new();
    let mut nodes = patient_cluster(&home);
    nodes[0].ok(&home, &["namespace", "set", "default", "--consistency", "eventual", "--yes"]);

    let before = status(&home, &nodes[0]);
    let index = leader(&before, &nodes);
    let mut primary = nodes.remove(index);
    let (replica, third) = (&nodes[0], &nodes[1]);

    // The replica starts to stop, and cannot finish because the third node lacks its writes. It is then no successor.
    let keys: Vec<String> = (0..100).map(|n| key_of(&before, &replica.name, &format!("k{n}:"))).collect();
    let mut client = resp::RespClient::connect(&replica.cluster);

    send("STOP", third.process.id());
    for key in &keys {
        assert_eq!(client.request(&["SET", key, "first"]), "+OK\r\n");
    }
    send("TERM", replica.process.id());

    let mut client = resp::RespClient::connect(&primary.cluster);
    let key = wait_until("a partition is switched over", || {
        keys.iter().find(|key| client.request(&["SET", key, "old"]) == "+OK\r\n")
    });

    send("STOP", replica.process.id());
    send("CONT", third.process.id());
    assert_eq!(client.request(&["SET", key, "new"]), "+OK\r\n");

    send("TERM", primary.process.id());
    assert_eq!(primary.process.wait(), 0, "{}", primary.log());
    assert!(primary.log().contains("the replicas have not confirmed the last writes"), "{}", primary.log());

    let redirect = resp::RespClient::connect(&third.cluster).request(&["GET", key]);
    assert!(redirect.starts_with("-MOVED") && redirect.contains(&primary.cluster), "{redirect}");
}

#[test]
fn sighup_and_sigusr_do_not_stop_the_node() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    for signal in ["HUP", "USR1", "USR2"] {
        send(signal, node.process.id());
        wait_until("the signal is logged", || node.log().contains(&format!("SIG{signal}")).then_some(()));
    }
    assert_eq!(resp::RespClient::connect(&node.gateway).request(&["PING"]), "+PONG\r\n");
}

#[test]
fn stopping_node_does_not_report_max_clients() {
    let home = Home::new();
    let mut node = Node::start(&home, "n1", &[]);
    assert_eq!(resp::RespClient::connect(&node.gateway).request(&["PING"]), "+PONG\r\n");
    send("TERM", node.process.id());
    wait_until("the gateway port is closed", || {
        for _ in 0..100 {
            let Some(mut client) = resp::RespClient::try_connect(&node.gateway, TIMEOUT) else { return Some(()) };
            let reply = client.try_request(&["PING"]).unwrap_or_default();
            assert!(!reply.contains("max number of clients"), "{reply}");
        }
        None
    });
    assert_eq!(node.process.wait(), 0, "{}", node.log());
}
