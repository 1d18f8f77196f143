//! Tests of `math.random` and `math.randomseed`.

use super::eval;
use crate::tests::fixture::Cluster;
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use std::collections::BTreeSet;

const DRAW: &str = "return math.random(1000000000)";

#[test]
fn seeded_numbers_match_redis() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);

    for (script, reply) in [
        ("math.randomseed(42) return {math.random(100), math.random(100), math.random(100)}", "*3|:75|:35|:12|"),
        ("math.randomseed('42.9') return {math.random(-5, 5), math.random(-5, 5)}", "*2|:3|:-2|"),
        ("math.randomseed(42) return math.random() * 1000000", ":744525|"),
        ("math.randomseed(-1) return math.random(1000)", ":301|"),
    ] {
        assert_eq!(eval(&mut client, script, &[]), reply, "{script}");
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);

    for (script, error) in [
        ("math.random(0)", "bad argument #1 to 'random' (interval is empty)"),
        ("math.random(2, 1)", "bad argument #2 to 'random' (interval is empty)"),
        ("math.random(1, 2, 3)", "wrong number of arguments"),
        ("math.randomseed()", "bad argument #1 to 'randomseed' (number expected, got no value)"),
    ] {
        let reply = eval(&mut client, script, &[]);
        assert!(reply.starts_with(&format!("-ERR user_script:1: {error}")), "{script}: {reply}");
    }
}

#[test]
fn unseeded_numbers_depend_only_on_node_seed() {
    let draw_all = || {
        let cluster = Cluster::new(3);
        let mut numbers = Vec::new();
        for node in [0, 0, 1, 1, 2, 2] {
            let mut client = cluster.client(node, Gateway);
            eval(&mut client, "math.randomseed(42)", &[]);
            numbers.push(eval(&mut client, DRAW, &[]));
        }
        numbers
    };

    let numbers = draw_all();
    assert_eq!(numbers.iter().collect::<BTreeSet<_>>().len(), numbers.len(), "{numbers:?}");
    assert_eq!(draw_all(), numbers);
}
