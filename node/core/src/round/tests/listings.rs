//! Requests that list or flush keys, beside atomic writes.

use super::{keys, pipeline, round_trips};
use crate::tests::fixture::{self, Cluster, id};
use dcache_protocol::Consistency;
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::namespace::DEFAULT;
use dcache_state::clients::listener_kind::ListenerKind::{self, Gateway};
use dcache_state::locks::{Grant, Holder, Lock, OnConflict};
use dcache_state::sub_request::ForwardError;
use std::time::Duration;

const COUNT_IN_SCRIPT: &str = "EVAL \"return #redis.call('KEYS', '*')\" 0";
const SCAN_IN_SCRIPT: &str = "EVAL \"return #redis.call('SCAN', 0, 'COUNT', 100)[2]\" 0";

/// Returns three nodes on which `MSET` runs with undo data.
fn strong() -> Cluster {
    let mut metadata = fixture::metadata(3);
    metadata.namespaces.get_mut(DEFAULT).expect("it always exists").consistency = Consistency::Strong;

    let cluster = Cluster::new(3);
    cluster.publish(&metadata);
    cluster.lease();
    cluster
}

#[test]
fn listings_see_no_write_that_is_undone() {
    let [a, b, c] = keys();

    for listing in ["KEYS *", "DBSIZE", "RANDOMKEY", "SCAN 0", "MULTI|SCAN 0|EXEC", COUNT_IN_SCRIPT, SCAN_IN_SCRIPT] {
        let cluster = strong();
        let mut writer = cluster.client(0, Gateway);
        let mut reader = cluster.client(0, ListenerKind::Cluster);
        cluster.broken.borrow_mut().insert(id(2), ForwardError::Unreachable);

        let write = writer.start(&["MSET", &a, "v", &b, "v", &c, "v"]);
        cluster.poll_rounds();
        assert_eq!(cluster.nodes[0].items(), 1, "the write has run tentatively");

        let reply = pipeline(&mut reader, listing);
        assert!(!reply.contains(&format!("|{a}|")) && reply != ":1|" && !reply.starts_with('-'), "{listing}: {reply}");
        assert!(writer.finish(write).starts_with("-CLUSTERDOWN"));
    }
}

#[test]
fn scan_returns_a_key_whose_deletion_is_undone() {
    let [a, b, c] = keys();
    let cluster = strong();
    let mut writer = cluster.client(0, Gateway);
    let mut reader = cluster.client(0, ListenerKind::Cluster);
    writer.call(&["SET", &a, "v"]);
    cluster.broken.borrow_mut().insert(id(2), ForwardError::Unreachable);

    let _deletion = writer.start(&["DEL", &a, &b, &c]);
    cluster.poll_rounds();
    assert_eq!(cluster.nodes[0].items(), 0, "the deletion has run tentatively");

    let first = reader.request("SCAN 0");
    let cursor = first.split('|').nth(2).expect("a cursor");
    assert!(cursor != "0" && first.ends_with("|*0|"), "{first}");
    assert_eq!(reader.request(&format!("SCAN {cursor}")), format!("*2|$1|0|*1|${}|{a}|", a.len()));
}

#[test]
fn listings_pass_locks_during_an_upgrade() {
    let mut metadata = fixture::metadata(3);
    metadata.level = ONE_SERVER - 1;
    let cluster = Cluster::new(3);
    cluster.publish(&metadata);
    cluster.lease();

    let [_, key, _] = keys();
    let mut client = cluster.client(0, Gateway);
    client.call(&["SET", &key, "v"]);

    let mut script = cluster.nodes[1].locks.claim(0, Holder::Round);
    let slot = dcache_protocol::slot_of(key.as_bytes()).number();
    assert_eq!(script.acquire(&[Lock::on_slot(slot)], OnConflict::Fail), Grant::Granted);

    let listed = format!("${}|{key}|", key.len());
    assert_eq!(client.request("SCAN 0"), format!("*2|$1|0|*1|{listed}"));
    assert_eq!(client.request("KEYS *"), format!("*1|{listed}"));
    assert_eq!(client.request("RANDOMKEY"), listed);
    assert_eq!(client.request("DBSIZE"), ":1|");
}

#[test]
fn listings_and_flushes_do_not_split_a_write() {
    let [a, b, c] = keys();

    for request in ["DBSIZE", COUNT_IN_SCRIPT, SCAN_IN_SCRIPT, "FLUSHDB|DBSIZE"] {
        for hops in 0..3 {
            let cluster = strong();
            let mut writer = cluster.client(0, Gateway);

            let write = writer.start(&["MSET", &a, "v", &b, "v", &c, "v"]);
            cluster.poll_rounds();
            for _ in 0..hops {
                cluster.hop();
            }

            let reply = pipeline(&mut cluster.client(1, Gateway), request);
            assert!(reply.ends_with(":0|") || reply.ends_with(":3|"), "{request} after {hops} hops: {reply}");
            assert_eq!(writer.finish(write), "+OK|");
            assert!([":0|", ":3|"].contains(&&*writer.request("DBSIZE")), "{request} after {hops} hops");
        }
    }
}

#[test]
fn listing_without_writes_takes_one_round_trip() {
    let cluster = super::pipelines::replicated(Consistency::Strong);
    fixture::pass(Duration::from_millis(10));

    assert_eq!(cluster.client(0, Gateway).request("DBSIZE"), ":0|");
    assert_eq!(round_trips(&cluster), 1);
}
