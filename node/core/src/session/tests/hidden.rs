//! Tests of requests while tagged values are hidden because the node has no lease.
//!
//! A hidden key is never treated as absent: a request sees it, or is refused.

use super::held::primary;
use crate::node::Node;
use crate::tests::fixture::{self, Cluster, key_of, pass};
use dcache_commands as command;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::{Consistency, NamespaceSpec};
use dcache_protocol::resp::parse::{Limits, Parser};
use dcache_replication::guard::StrongKeys;
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

/// Runs the checks around a `GET`.
fn read(node: &Node) -> Result<(), WireError> {
    let (input, mut parser) = (b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", Parser::new(Limits::default()));
    parser.parse(input).expect("a request");
    let (args, view) = (parser.args(input), node.view());
    let command = command::find(args).expect("a command");
    let request = node.replicator().guard(&view, node.now(), command, args, 0, None);
    let mut begun = StrongKeys::default();
    request.begin(&mut begun)?;
    request.end(&begun, Ok(()), 0..0, &mut Vec::new())
}

/// Returns two nodes with leases and without replicas. `change` configures their default namespace.
fn unreplicated(change: impl FnOnce(&mut NamespaceSpec)) -> Cluster {
    let mut all = NamespaceSpec::default_namespace();
    change(&mut all);

    let mut metadata = fixture::metadata(2);
    metadata.namespaces.insert(all.name.clone(), all);
    metadata.epoch.0 += 1;

    let cluster = Cluster::new(2);
    cluster.publish(&metadata);
    for node in &cluster.nodes {
        fixture::lease_for(node, Duration::from_secs(100_000));
    }
    cluster
}

#[test]
fn lease_renewed_within_batch_shows_tagged_values() {
    let (node, _) = primary();
    pass(Duration::from_secs(3600));
    node.check_lease(node.now());
    assert_eq!(read(&node), Err(WireError::NoLease));
    fixture::lease(&node);
    assert_eq!(read(&node), Ok(()));
}

#[test]
fn stale_lease_check_does_not_unhide_values() {
    let (node, _) = primary();
    let before = node.now();
    pass(Duration::from_secs(3600));
    node.check_lease(node.now());
    node.check_lease(before);
    assert!(node.engine().invalidations().hides());
}

#[test]
fn requests_that_could_meet_hidden_keys_fail() {
    let settings: [fn(&mut NamespaceSpec); 3] =
        [|_| (), |all| all.consistency = Consistency::Strong, |all| all.minority_writes = true];

    for change in settings {
        let cluster = unreplicated(change);
        let key = key_of(0, 2, 0);
        let plain = format!("{{{key}}}plain");
        let mut local = cluster.client(0, ListenerKind::Gateway);
        let mut remote = cluster.client(1, ListenerKind::Gateway);
        local.run(&format!("SET {key} 1000 TAGS 1 t"));
        local.run(&format!("SET {plain} 1"));
        cluster.nodes[0].lease.revoke();

        for request in [
            format!("GET {key}"),
            format!("EXISTS {key}"),
            format!("MGET {plain} {key}"),
            format!("INCR {key}"),
            format!("SETNX {key} 1"),
            format!("DEL {key}"),
            format!("RENAME {plain} {key}"),
            format!("SORT {plain} GET {{{key}}}*"),
            format!("EVAL \"return redis.call('INCR', KEYS[1])\" 1 {key}"),
            "SCAN 0 COUNT 1000".into(),
            "KEYS *".into(),
            "DBSIZE".into(),
            "RANDOMKEY".into(),
        ] {
            for client in [&mut local, &mut remote] {
                let reply = client.run(&request);
                assert!(reply.starts_with("-CLUSTERDOWN") || reply.starts_with("-TRYAGAIN"), "{request}: {reply}");
            }
        }

        let replies = local.request(&format!("MULTI\r\nINCR {plain}\r\nINCR {key}\r\nEXEC"));
        assert!(replies.starts_with("+OK|+QUEUED|+QUEUED|-"), "{replies}");

        let mut memcached = cluster.client(0, ListenerKind::Memcached);
        for request in [format!("get {key}|"), format!("add {key} 0 0 1|x|"), "lru_crawler metadump all|".into()] {
            let reply = memcached.memcached(&request);
            assert!(reply.starts_with("SERVER_ERROR ") && reply.contains("did not run"), "{request}: {reply}");
        }

        fixture::lease(&cluster.nodes[0]);
        assert_eq!(local.request(&format!("MGET {key} {plain}")), "*2|$4|1000|$1|1|");
    }
}

#[test]
fn only_eventual_untagged_reads_outlast_the_lease() {
    for (consistency, reply) in [(Consistency::Eventual, "$1"), (Consistency::Strong, "-CLUSTERDOWN")] {
        let cluster = unreplicated(|all| all.consistency = consistency);
        let key = key_of(0, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run(&format!("SET {key} 1"));

        cluster.nodes[0].lease.revoke();
        assert!(client.run(&format!("GET {key}")).starts_with(reply), "{consistency:?}");
    }
}
