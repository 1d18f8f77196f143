//! An atomic request sees one time, however long it runs or waits.

use super::refusals::nodes_without_eviction;
use super::{keys, pipeline};
use crate::tests::fixture::{Cluster, hold, pass};
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use std::time::Duration;

/// Lua that takes 20 ms.
const DELAY: &str = "redis.log(redis.LOG_WARNING, 'slow')";

#[test]
fn renamed_value_does_not_expire_during_a_script() {
    let keys = keys();

    for expire in ["'PEXPIRE', ARGV[1], 10", "'HPEXPIRE', ARGV[1], 10, 'FIELDS', 1, 'f'"] {
        for (from, to) in [(0, 1), (1, 0), (1, 2)] {
            let script = format!(
                "redis.call('HSET', ARGV[1], 'f', 'v') redis.call({expire}) {DELAY}
                redis.call('RENAME', ARGV[1], ARGV[2]) return redis.call('HGET', ARGV[2], 'f')"
            );

            let reply = Cluster::new(3).client(0, Gateway).call(&["EVAL", &script, "0", &keys[from], &keys[to]]);
            assert_eq!(reply, "$1\r\nv\r\n", "{expire} from node {from} to {to}");
        }
    }
}

#[test]
fn script_sets_equal_deadlines_on_all_nodes() {
    let [a, b, _] = keys();
    let script = format!("redis.call('SETEX', ARGV[1], 9, 'v') {DELAY} redis.call('SETEX', ARGV[2], 9, 'v')");
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);

    assert_eq!(client.call(&["EVAL", &script, "0", &a, &b]), "$-1\r\n");
    assert_eq!(client.call(&["PEXPIRETIME", &a]), client.call(&["PEXPIRETIME", &b]));
}

#[test]
fn ttl_starts_once_a_transaction_has_all_locks() {
    let keys = keys();

    for (leased, locked) in [(0, 1), (1, 0), (1, 2), (2, 1)] {
        // The calls run before the commit, because a node may refuse them.
        let cluster = nodes_without_eviction(3);
        let mut client = cluster.client(0, Gateway);
        let claim = hold(&cluster.nodes[locked], &keys[locked]);

        pipeline(&mut client, &format!("MULTI|INCR {}|SET {} v PX 100", keys[locked], keys[leased]));
        let exec = client.start(&["EXEC"]);
        let until = client.node.now() + Duration::from_millis(200);
        cluster.run_until(|| cluster.nodes[0].now() > until);
        drop(claim);

        assert_eq!(client.finish(exec), "*2|:1|+OK|");
        assert_eq!(client.call(&["GET", &keys[leased]]), "$1\r\nv\r\n", "lease on {leased}, lock on {locked}");
    }
}

#[test]
fn keys_with_one_deadline_exist_together() {
    let [a, b, c] = keys();
    let cluster = nodes_without_eviction(3);
    let mut client = cluster.client(0, Gateway);
    pipeline(&mut client, &format!("MULTI|SET {a} v PX 10|SET {b} v PX 10|EXEC"));

    // The local step runs before the deadline, and the other node removes its key before the step arrives there.
    pipeline(&mut client, &format!("MULTI|EXISTS {a}|EXISTS {b}|INCR {c}"));
    let exec = client.start(&["EXEC"]);
    cluster.poll_rounds();
    pass(Duration::from_millis(15));
    cluster.nodes[1]
        .engine()
        .lock(dcache_protocol::slot_of(b.as_bytes()).number())
        .remove(0, b.as_bytes(), cluster.nodes[1].unix_ms())
        .expect("the node serves the key");

    assert_eq!(client.finish(exec), "*3|:0|:0|:1|");
}
