//! Tests that an invalidation reaches all nodes of an in-process cluster, even when nodes join, leave or are slow.

mod absence;
mod fills;
mod late_fills;
mod parts;

use crate::tests::fixture::{self, Cluster, id, pass};
use dcache_protocol::NodeState;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::sub_request::ForwardError;
use std::time::Duration;

/// Returns a cluster in which every node has a lease and the other nodes' invalidation records.
fn leased(count: usize) -> Cluster {
    let cluster = Cluster::new(count);
    renew(&cluster, 0..count);
    cluster.exchange_interests();
    cluster
}

fn renew(cluster: &Cluster, nodes: std::ops::Range<usize>) {
    for node in &cluster.nodes[nodes] {
        node.publish(node.view().metadata.clone(), None);
        node.renew_lease(node.monotonic() + Duration::from_secs(3600));
    }
}

#[test]
fn invalidation_applies_on_all_nodes() {
    let cluster = leased(3);
    let mut clients: Vec<_> = (0..3).map(|number| cluster.client(number, ListenerKind::Gateway)).collect();
    for key in ["a", "b", "c", "d", "e", "f"] {
        assert_eq!(clients[0].run(&format!("SET {key} 1 TAGS 2 all {key}")), "+OK\r\n");
    }
    clients[0].run("SET plain 1");
    assert_eq!(clients[1].run("INVALIDATE TAG c d"), "+OK\r\n");
    let all = "MGET a b c d e f plain";
    let left = "*7\r\n$1\r\n1\r\n$1\r\n1\r\n$-1\r\n$-1\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\n1\r\n";
    clients.iter_mut().for_each(|client| assert_eq!(client.run(all), left));
    clients[2].run("SET c 2 TAGS 1 all");
    assert_eq!(clients[0].run("INVALIDATE TAG c"), "+OK\r\n");
    assert_eq!(clients[1].run("GET c"), "$1\r\n2\r\n", "the new value does not have this tag");
    assert_eq!(clients[2].run("INVALIDATE TAG all"), "+OK\r\n");
    let none = format!("*7\r\n{}$1\r\n1\r\n", "$-1\r\n".repeat(6));
    clients.iter_mut().for_each(|client| assert_eq!(client.run(all), none));
}

#[test]
fn higher_clock_on_primary_triggers_second_round() {
    let cluster = leased(3);
    let mut clients: Vec<_> = (0..3).map(|number| cluster.client(number, ListenerKind::Gateway)).collect();
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    cluster
        .nodes
        .iter()
        .enumerate()
        .for_each(|(number, node)| node.engine().invalidations().raise(100 * number as u64));
    keys.iter().for_each(|key| _ = clients[0].run(&format!("SET {key} 1 TAGS 1 t")));
    assert_eq!(clients[0].run("INVALIDATE TAG t"), "+OK\r\n");
    keys.iter().for_each(|key| assert_eq!(clients[1].run(&format!("GET {key}")), "$-1\r\n"));
    let clocks: Vec<u64> = cluster.nodes.iter().map(|node| node.engine().invalidations().clock()).collect();
    assert!(clocks.iter().all(|logical_time| *logical_time >= 200), "{clocks:?}");
}

#[test]
fn invalidation_waits_for_unresponsive_node_until_down() {
    let cluster = leased(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    cluster.broken.borrow_mut().insert(id(2), ForwardError::TimedOut);
    let late = "-TIMEOUT the invalidation was not confirmed by n3; retry the command\r\n";
    assert_eq!(client.run("INVALIDATE TAG t"), late);
    let mut metadata = fixture::metadata(3);
    metadata.epoch.0 += 1;
    metadata.nodes.get_mut(&id(2)).expect("a node").state = NodeState::Down;
    cluster.publish(&metadata);
    assert_eq!(client.run("INVALIDATE TAG t"), "+OK\r\n");
    assert_eq!(client.run("INVALIDATE PREFIX page: user:"), "+OK\r\n");
}

#[test]
fn leaseless_node_rejects_invalidations_and_hides_tagged_entries() {
    let cluster = leased(2);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mine = (0..100).map(|n| format!("k{n}")).find(|key| {
        let slot = dcache_protocol::slot_of(key.as_bytes());
        cluster.nodes[0].view().is_mine(slot)
    });
    let mine = mine.expect("node 0 owns one of 100 keys");
    client.run(&format!("SET {mine} 1 TAGS 1 t"));
    client.run(&format!("SET {mine}.plain 1"));
    assert_eq!(client.run(&format!("GET {mine}")), "$1\r\n1\r\n");
    cluster.nodes[0].lease.revoke();
    assert!(client.run(&format!("GET {mine}")).starts_with("-CLUSTERDOWN"));
    assert!(client.run("INVALIDATE TAG t").starts_with("-CLUSTERDOWN"));
    pass(Duration::from_secs(10));
    renew(&cluster, 0..1);
    assert!(
        client.run(&format!("GET {mine}")).starts_with("-CLUSTERDOWN"),
        "the node has not caught up on invalidations yet"
    );
    cluster.exchange_interests();
    assert_eq!(client.run(&format!("GET {mine}")), "$1\r\n1\r\n");
}

#[test]
fn returning_node_fetches_invalidations_before_using_lease() {
    let cluster = leased(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(2, ListenerKind::Gateway);
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    keys.iter().for_each(|key| _ = client.run(&format!("SET {key} 1 TAGS 1 t")));
    let mut metadata = fixture::metadata(3);
    metadata.epoch.0 += 1;
    metadata.nodes.get_mut(&id(2)).expect("a node").state = NodeState::Down;
    cluster.nodes[..2].iter().for_each(|node| node.publish(metadata.clone().into(), None));
    cluster.nodes[2].lease.revoke();
    assert_eq!(client.run("INVALIDATE TAG t"), "+OK\r\n");
    metadata.epoch.0 += 1;
    metadata.nodes.get_mut(&id(2)).expect("a node").state = NodeState::Up;
    pass(Duration::from_secs(10));
    cluster.publish(&metadata);
    renew(&cluster, 2..3);
    assert!(!cluster.nodes[2].has_lease(cluster.nodes[2].monotonic()));
    cluster.exchange_interests();
    assert!(cluster.nodes[2].has_lease(cluster.nodes[2].monotonic()));
    keys.iter().for_each(|key| assert_eq!(other.run(&format!("GET {key}")), "$-1\r\n"));
}

#[test]
fn invalid_invalidate_requests_return_errors() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.run("INVALIDATE TAG t"), "+OK\r\n");
    assert_eq!(client.run("INVALIDATE THING t"), "-ERR syntax error\r\n");
    assert_eq!(client.run("INVALIDATE TAG"), "-ERR wrong number of arguments for 'invalidate' command\r\n");
    let long = "x".repeat(1025);
    assert_eq!(client.run(&format!("INVALIDATE TAG {long}")), "-ERR tag name must be at most 1024 bytes\r\n");
    assert_eq!(client.run(&format!("INVALIDATE PREFIX {long}")), "-ERR a prefix can be at most 1024 bytes long\r\n");
    client.run("MULTI");
    assert_eq!(client.run("INVALIDATE TAG t"), "-ERR Command not allowed inside a transaction\r\n");
}

#[test]
fn invalidation_with_id_runs_once() {
    let cluster = leased(3);
    let mut clients: Vec<_> = (0..2).map(|number| cluster.client(number, ListenerKind::Gateway)).collect();
    clients[0].run("SET a 1 TAGS 1 t");
    assert_eq!(clients[0].run("INVALIDATE ID e1 TAG t"), "+OK\r\n");
    clients[0].run("SET a 2 TAGS 1 t");
    assert_eq!(clients[1].run("INVALIDATE ID e1 TAG t"), "+OK\r\n");
    assert_eq!(clients[1].run("GET a"), "$1\r\n2\r\n");
    assert_eq!(clients[1].run("INVALIDATE ID e2"), "+OK\r\n");
    assert_eq!(clients[0].run("INVALIDATE ID e2 TAG t"), "+OK\r\n");
    assert_eq!(clients[1].run("INVALIDATE TAG t"), "+OK\r\n");
    assert_eq!(clients[0].run("GET a"), "$-1\r\n");
}

/// Any key can carry a tag, so a user without access to all keys may invalidate only permitted keys and prefixes.
#[test]
fn acl_restricts_invalidation_targets() {
    let cluster = leased(1);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(admin.run("ACL SETUSER ana on nopass +@all ~carts:*"), "+OK\r\n");
    cluster.commit();
    let mut ana = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(ana.run("AUTH ana x"), "+OK\r\n");
    for (request, may) in [
        ("INVALIDATE KEY carts:1", true),
        ("INVALIDATE KEY carts:1 pages:1", false),
        ("INVALIDATE PREFIX carts:", true),
        ("INVALIDATE PREFIX carts:old:", true),
        ("INVALIDATE PREFIX cart", false),
        ("INVALIDATE TAG t", false),
        ("INVALIDATE SOFT TAG t", false),
        ("INVALIDATE ID e3", false),
    ] {
        let reply = ana.run(request);
        assert_eq!(reply == "+OK\r\n", may, "{request}: {reply}");
        assert!(may || reply.starts_with("-NOPERM"), "{request}: {reply}");
    }
}

/// A lease token records when the value was requested. The value is rejected if it was invalidated after that time.
#[test]
fn write_is_rejected_if_invalidated_after_lease_token() {
    let cluster = leased(1);
    let mut clients: Vec<_> = (0..2).map(|_| cluster.client(0, ListenerKind::Gateway)).collect();
    let token =
        |reply: String| reply.split("\r\n:").nth(1).expect("a token").split('\r').next().expect("a number").to_owned();
    for (request, is_stored) in
        [("INVALIDATE TAG t", false), ("INVALIDATE PREFIX pag", false), ("INVALIDATE TAG other", true)]
    {
        clients[0].run("DEL page");
        let lease = token(clients[0].run("LEASE GET page"));
        assert_eq!(clients[1].run(request), "+OK\r\n");
        let stored = clients[0].run(&format!("SET page old TAGS 1 t LEASE {lease}"));
        assert_eq!(stored == "+OK\r\n", is_stored, "{request}: {stored}");
        assert_eq!(clients[1].run("EXISTS page"), format!(":{}\r\n", u8::from(is_stored)), "{request}");
    }
}

/// The surviving node keeps serving, because no other node could have invalidation records for it.
#[test]
fn node_keeps_lease_when_all_peers_are_down() {
    let cluster = Cluster::new(2);
    let mut metadata = fixture::metadata(2);
    metadata.epoch.0 += 1;
    metadata.nodes.get_mut(&id(1)).expect("a node").state = NodeState::Down;
    cluster.publish(&metadata);
    let node = &cluster.nodes[0];
    node.renew_lease(node.monotonic() + Duration::from_secs(60));
    node.maintain(0, 1);
    assert!(node.has_lease(node.monotonic()));
    assert_eq!(cluster.client(0, ListenerKind::Gateway).run("INVALIDATE TAG t"), "+OK\r\n");
}

#[test]
fn graceful_shrink_to_one_node_keeps_tagged_values() {
    let cluster = leased(2);
    let (mut client, key) = (cluster.client(0, ListenerKind::Gateway), fixture::key_of(0, 2, 0));
    client.run(&format!("SET {key} 1 TAGS 1 t"));
    let mut alone = fixture::metadata(1);
    alone.epoch.0 += 1;
    cluster.publish(&alone);
    assert_eq!(client.run(&format!("GET {key}")), "$1\r\n1\r\n");
}

#[test]
fn invalidation_completes_if_last_peer_fails_between_rounds() {
    let cluster = leased(2);
    cluster.nodes[1].engine().invalidations().raise(100);
    let (mut client, mut out) = (cluster.client(0, ListenerKind::Gateway), Vec::new());
    let advance = client.session.advance(&client.node, b"INVALIDATE ID e TAG t\r\n", &mut out);
    let crate::session::Step::Forward(pending_reply) = advance.step else {
        panic!("expected a request to the other node")
    };
    let mut metadata = fixture::metadata(2);
    metadata.epoch.0 += 1;
    metadata.nodes.get_mut(&id(1)).expect("a node").state = NodeState::Down;
    cluster.publish(&metadata);
    cluster.finish(&client.node, *pending_reply, &mut out);
    assert_eq!(out, b"+OK\r\n");
}

#[test]
fn failing_log_holds_only_logged_deletions() {
    use dcache_engine::{InvalidationTarget, KeyHash};
    use dcache_replication::commit_wait::CommitState;
    use dcache_replication::invalidated::DeletionWait;

    let mut metadata = fixture::metadata(1);
    metadata.namespaces.get_mut("default").expect("it always exists").persist = Some(dcache_protocol::Persist::Log);
    let cluster = Cluster::new(1);
    cluster.publish(&metadata);

    let node = &cluster.nodes[0];
    let replication = node.replication();
    replication.write_log.waive();
    for held in node.replicator().savable() {
        let base = node.replicator().adopt_state(held.partition, Default::default()).expect("the node holds it");
        node.replicator().confirm_base(base);
    }

    assert_eq!(cluster.client(0, ListenerKind::Gateway).run("SET key 1"), "+OK\r\n");
    replication.write_log.set_failing("the disk is full".into());

    let targets = [InvalidationTarget::Key(KeyHash::of(0, 0, b"key"))];
    let states = |wanted| -> Vec<CommitState> {
        let waits = replication.await_deletions(&node.view(), &targets, wanted).expect("the node is serving");
        waits.iter().map(|wait| replication.commit_state(wait)).collect()
    };
    assert_eq!(states(DeletionWait::Synced), [CommitState::Lost]);
    assert_eq!(states(DeletionWait::Replicated), []);
}
