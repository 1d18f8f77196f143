//! Requests that are atomic across nodes, and pinned prefixes.

use super::pubsub::wire::RawClient;
use dcache_harness::history::{cluster, rounds, wait_until_healthy};
use dcache_harness::resp::{RespClient, request};
use dcache_harness::transfers::Transfers;
use dcache_harness::*;

#[test]
fn transfers_are_atomic_between_workers_of_one_node() {
    let home = Home::new();
    let nodes = [Node::start(&home, "n1", &[])];
    let transfers = Transfers::new("", &nodes);
    transfers.run(|| transfers.wait_for(sized(10, 300)));
    transfers.must_be_atomic(&nodes[0].gateway);
    assert_eq!(*transfers.errors.lock().unwrap(), [""; 0]);
}

#[test]
#[cfg(feature = "volume")]
fn transfers_are_atomic_while_partitions_switch_over() {
    let home = Home::busy();
    let nodes = cluster(&home);
    for prefix in ["e:", "s:"] {
        let transfers = Transfers::new(prefix, &nodes);
        transfers.run(|| {
            transfers.wait_for(30);
            nodes[0].ok(&home, &["cluster", "failover", if prefix == "e:" { "n2" } else { "n3" }, "--yes"]);
            transfers.wait_for(30);
        });
        transfers.must_be_atomic(&nodes[0].gateway);
        assert_eq!(*transfers.errors.lock().unwrap(), [""; 0]);
    }
}

#[test]
#[cfg(feature = "volume")]
fn strong_transfers_are_atomic_through_kills() {
    let home = Home::for_busy_failover();
    let mut nodes = cluster(&home);
    let transfers = Transfers::new("s:", &nodes);
    transfers.run(|| {
        for victim in (0..rounds()).map(|round| round % 3) {
            transfers.wait_for(10);
            send("KILL", nodes[victim].process.id());
            nodes[victim].process.wait();
            transfers.wait_for(10);
            nodes[victim] = nodes[victim].again(&home, binary().as_ref());
            nodes.iter().for_each(|node| wait_until_healthy(&home, node));
        }
    });
    transfers.must_be_atomic(&nodes[0].gateway);
}

#[test]
fn blocked_workers_move_every_job_once() {
    let home = Home::new();
    let nodes = cluster(&home);
    let [waiting, active] = ["n1", "n2"].map(|name| key_of(&status(&home, &nodes[0]), name, "list"));
    let mut workers: Vec<_> = nodes.iter().map(|node| RespClient::connect(&node.gateway)).collect();
    workers.iter_mut().for_each(|worker| worker.send(&request(&["BLMOVE", &waiting, &active, "LEFT", "RIGHT", "0"])));
    let mut producer = RespClient::connect(&nodes[2].gateway);
    wait_until("all workers block", || {
        (producer.request(&["CLIENT", "LIST"]).matches("flags=b").count() == 3).then_some(())
    });
    producer.request(&["RPUSH", &waiting, "a", "b", "c", "d"]);
    let mut jobs: Vec<_> = workers.iter_mut().map(RespClient::reply).collect();
    jobs.sort();
    assert_eq!(jobs.concat(), b"$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n");
    assert_eq!([&waiting, &active].map(|key| producer.request(&["LLEN", key])), [":1\r\n", ":3\r\n"]);
}

#[test]
fn pinned_prefix_stays_together_through_a_switchover() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    let pin = ["namespace", "set", "mail", "--prefix", "mail:", "--placement", "pinned"];
    client.request(&["MSET", "mail:old", "1", "mail:older", "1", "other", "1"]);
    let refused = nodes[0].run(&home, &pin);
    assert!(refused.code != 0 && refused.stderr.contains("2 keys would be lost"), "{refused:?}");
    client.request(&["FLUSHALL"]);
    nodes[0].ok(&home, &pin);
    (0..20).for_each(|n| assert_eq!(client.request(&["SET", &format!("mail:{n}"), "1"]), "+OK\r\n"));
    let listed = nodes[1].ok(&home, &["scan", "--with", "node", "-o", "json"]).json();
    let owner = listed["items"][0]["node"].as_str().unwrap();
    assert_eq!(listed["items"].as_array().unwrap().iter().filter(|key| key["node"] == owner).count(), 20);
    nodes[0].ok(&home, &["cluster", "failover", owner, "--yes"]);
    (0..20).for_each(|n| assert_eq!(client.request(&["INCR", &format!("mail:{n}")]), ":2\r\n"));
}

#[test]
fn pushes_follow_the_whole_reply_of_their_request() {
    let home = Home::new();
    let nodes = cluster(&home);
    let key = key_of(&status(&home, &nodes[0]), "n2", "key");
    let (mut client, mut other) = (RawClient::to(&nodes[0].gateway), RawClient::to(&nodes[2].gateway));
    client.send("HELLO 3|");
    client.reply();
    client.request("SUBSCRIBE news", ">3|$9|subscribe|$4|news|:1|");
    other.request("SUBSCRIBE news", "*3|$9|subscribe|$4|news|:1|");
    let message = ">3|$7|message|$4|news|$1|a|";
    for _ in 0..20 {
        client.request(&format!("MULTI|SET {key} 1|PUBLISH news a|PUBLISH news a"), "+OK|+QUEUED|+QUEUED|+QUEUED|");
        client.request("EXEC", &format!("*3|+OK|:2|:2|{message}{message}"));
        let script = "redis.call('publish', 'news', 'a') for i = 1, 10000 do end return 7";
        client.request(&format!("EVAL \"{script}\" 0"), &format!(":7|{message}"));
    }
}

#[test]
fn limit_without_room_refuses_queued_remote_writes() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    client.request(&["CONFIG", "SET", "maxmemory", "1"]);
    client.request(&["MULTI"]);
    assert!(client.request(&["SET", &key_of(&status(&home, &nodes[0]), "n2", "key"), "1"]).starts_with("-OOM"));
}
