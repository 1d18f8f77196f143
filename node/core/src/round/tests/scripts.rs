//! Scripts as units of a pipeline.

use super::pipelines::{Started, on_one_node, repeated, replicated};
use super::{await_release, keys, pipeline, round_trips};
use crate::script::cache::sum_of;
use crate::tests::fixture::{Cluster, id, key_of};
use dcache_protocol::Consistency;
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use dcache_state::sub_request::ForwardError;

const INCREMENT: &str = "return redis.call('INCR', KEYS[1])";

/// Returns an inline request with one declared key. `rest` is that key, and any arguments.
fn eval(source: &str, rest: &str) -> String {
    format!("EVAL \"{source}\" 1 {rest}")
}

fn scripts_in_rounds(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.stats().worker(0).scripts_in_rounds.read()).sum()
}

#[test]
fn scripts_do_not_end_a_run() {
    for unit in [
        eval(INCREMENT, "a#"),
        format!("SET a# 5|{}|GET a#", eval(INCREMENT, "a#")),
        eval(
            "for n = 1, 3 do redis.call('RPUSH', KEYS[1] .. ':list', n) end return redis.call('LLEN', KEYS[1] .. ':list')",
            "{a#}",
        ),
        format!("{}|GET a#", eval("redis.call('INCR', KEYS[1]) return redis.call('LPOP', KEYS[1])", "a#")),
        format!("INCR a#|EVAL_RO \"return redis.call('GET', KEYS[1])\" 1 a#|{}", eval("return (", "a#")),
    ] {
        let cluster = Cluster::new(3);
        let lines = repeated(&unit);

        assert_eq!(pipeline(&mut cluster.client(0, Gateway), &lines), on_one_node(&lines), "{unit}");
        assert_eq!(round_trips(&cluster), 2, "{unit}");
    }
}

#[test]
fn replicated_scripts_take_two_round_trips() {
    for consistency in [Consistency::Eventual, Consistency::Strong] {
        let cluster = replicated(consistency);
        let lines = repeated(&eval(INCREMENT, "a#"));

        let started = Started::new(&cluster, &lines);
        cluster.run_until(|| {
            cluster.replicate();
            started.pending_reply.is_ready()
        });

        assert_eq!(started.finish(), ":1|".repeat(50), "{consistency:?}");
        assert_eq!(round_trips(&cluster), 2, "{consistency:?}");
    }
}

#[test]
fn script_that_leaves_its_partition_runs_once() {
    let [a, b, c] = keys();
    let far = key_of(0, 3, 1);

    for rest in [
        format!("return redis.call('INCR', '{far}')"),
        "return redis.call('DBSIZE')".into(),
        "return redis.call('FLUSHDB')".into(),
        "return redis.call('PUBLISH', 'news', 1)".into(),
        "for n = 1, 1e6 do end".into(),
    ] {
        let cluster = Cluster::new(3);
        let script = eval(&format!("redis.call('INCR', KEYS[1]) {rest}"), &b);
        let lines = format!("INCR {a}|{script}|INCR {c}|MGET {a} {b} {c} {far}");

        assert_eq!(Started::new(&cluster, &lines).finish(), on_one_node(&lines), "{rest}");
        await_release(&cluster);
    }
}

#[test]
fn script_that_aborts_rounds_stops_joining_them() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    let lines = repeated(&eval("redis.call('INCR', KEYS[1]) return redis.call('PUBLISH', 'news', 1)", "a#"));

    for _ in 0..4 {
        assert_eq!(pipeline(&mut client, &lines), ":0|".repeat(50));
    }

    let aborted = cluster.nodes[0].stats().totals().round_retries;
    assert!((1..8).contains(&aborted), "{aborted} of 13 runs");
}

#[test]
fn owner_fetches_an_unknown_script() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    assert_eq!(client.request(&eval(INCREMENT, &a)), ":1|");

    let sum = String::from_utf8_lossy(&sum_of(INCREMENT.as_bytes())).into_owned();
    let lines = [a, b, c].map(|key| format!("EVALSHA {sum} 1 {key}")).join("|");
    assert_eq!(pipeline(&mut client, &lines), ":2|:1|:1|");

    let before = scripts_in_rounds(&cluster);
    assert_eq!(pipeline(&mut client, &lines), ":3|:2|:2|");
    assert_eq!(scripts_in_rounds(&cluster) - before, 3);
}

#[test]
fn later_eval_does_not_supply_an_unknown_script() {
    let [a, b, c] = keys();
    let sum = String::from_utf8_lossy(&sum_of(INCREMENT.as_bytes())).into_owned();

    for key in [&a, &b, &c] {
        let cluster = Cluster::new(3);
        let lines = format!("INCR {b}|INCR {c}|EVALSHA {sum} 1 {key}|{}", eval(INCREMENT, &a));

        assert_eq!(pipeline(&mut cluster.client(0, Gateway), &lines), on_one_node(&lines), "{key}");
    }
}

#[test]
fn scripts_have_their_users_permissions() {
    let [a, b, c] = keys();

    for key in [&a, &b, &c] {
        for call in ["'HSET', KEYS[1], 'field', 1", "'GET', '{' .. KEYS[1] .. '}secret'"] {
            let cluster = Cluster::new(3);
            let mut client = cluster.client(0, Gateway);
            assert_eq!(client.request(&format!("ACL SETUSER ana on nopass +@all -hset ~{a} ~{b} ~{c}")), "+OK|");
            assert_eq!(client.request("AUTH ana x"), "+OK|");

            let script = eval(&format!("return redis.call({call})"), key);
            let replies = pipeline(&mut client, &format!("DEL {a}|DEL {b}|DEL {c}|{script}"));

            assert!(replies.starts_with(":0|:0|:0|-ERR ACL failure in script"), "{key}, {call}: {replies}");
            assert_eq!(scripts_in_rounds(&cluster), 1);
        }
    }
}

#[test]
fn blocked_client_is_served_between_scripts() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    let mut worker = cluster.client(1, Gateway);
    assert_eq!(worker.request(&format!("BLPOP {b} 0")), "");

    let beside = format!("{{{b}}}other");
    let push = eval(&format!("return redis.call('RPUSH', '{b}', 'job')"), &beside);
    let pop = eval(&format!("return redis.call('LPOP', '{b}')"), &beside);

    let replies = Started::new(&cluster, &format!("INCR {a}|{push}|{pop}|INCR {c}")).finish();
    assert_eq!(replies, ":1|:1|$-1|:1|");
    assert!(worker.received().ends_with("job|"));
}

#[test]
fn repeated_read_sees_no_later_script() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    let script = eval(&format!("return redis.call('INCR', '{b}')"), &format!("{{{b}}}other"));
    let started = Started::new(&cluster, &format!("GET {b}|INCR {a}|{script}|INCR {c}"));

    // The gateway asks to commit, but cannot learn the outcome in time.
    cluster.hop();
    for node in [1, 2] {
        cluster.broken.borrow_mut().insert(id(node), ForwardError::LinkLost);
    }
    cluster.run_until(|| started.pending_reply.is_ready());
    cluster.broken.borrow_mut().clear();

    let replies = started.finish();
    assert!(replies.starts_with('-') && replies.ends_with("(closed)"), "{replies}");
}

#[test]
fn aborted_writes_are_undone_before_scripts_rerun() {
    let [a, b, c] = keys();

    for error in [ForwardError::NotOwner, ForwardError::LinkLost] {
        let cluster = Cluster::new(3);
        cluster.broken.borrow_mut().insert(id(2), error);
        let started = Started::new(&cluster, &format!("{}|INCR {b}|INCR {c}", eval(INCREMENT, &a)));

        cluster.hop();
        cluster.set_stopped(1, true);
        while cluster.hop() {}
        cluster.poll_rounds();
        assert!(!started.pending_reply.is_ready(), "{error:?}");

        cluster.set_stopped(1, false);
        cluster.run_until(|| started.pending_reply.is_ready());
    }
}

#[test]
fn transaction_sees_the_scripts_that_it_loads_and_flushes() {
    let [_, b, c] = super::keys();
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    let sum = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

    for rest in [String::new(), format!("|SET {b} v|SET {c} v")] {
        let requests =
            format!("MULTI|SCRIPT FLUSH|EVALSHA {sum} 1 {b}|SCRIPT LOAD 'return 1'|EVALSHA {sum} 1 {b}{rest}|EXEC");
        let reply = super::pipeline(&mut client, &requests);

        assert!(reply.contains("|+OK|-NOSCRIPT"), "{reply}");
        assert!(reply.contains(&format!("|{sum}|:1|")), "{reply}");
    }
}

#[test]
fn function_call_cannot_follow_a_load_in_one_transaction() {
    let cluster = Cluster::new(3);
    let reply = super::pipeline(&mut cluster.client(0, Gateway), "MULTI|FUNCTION DELETE old|FCALL f 0|EXEC");

    assert!(reply.contains("|-ERR FCALL cannot follow") && reply.contains("|-EXECABORT"), "{reply}");
}
