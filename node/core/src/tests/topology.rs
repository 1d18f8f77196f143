//! The pushes that notify cluster-aware clients of a failover.

use crate::node::Node;
use crate::tests::fixture::{self, Caller, Cluster, id};
use dcache_cluster::metadata::Metadata;
use dcache_notifications::topology::*;
use dcache_protocol::{Epoch, NodeState};
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::atomic::Ordering::Relaxed;

const ON: &str = "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip";

/// Returns metadata in which node 1 has `state`, its first partition has moved to node 0, and its other partitions
/// to node 2.
fn after_node_1(state: NodeState) -> Metadata {
    let mut metadata = fixture::metadata(3);
    metadata.epoch = Epoch(metadata.epoch.0 + 1);
    metadata.nodes.get_mut(&id(1)).expect("a node").state = state;
    let its = metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(1)));
    its.enumerate().for_each(|(n, partition)| *partition = fixture::held_by(if n == 0 { 0 } else { 2 }));
    metadata
}

fn read_pushes(client: &mut Caller<'_>, node: &Node) -> String {
    let mut out = Vec::new();
    if client.session.has_pushes(node) {
        client.session.write_pushes(node, &mut out);
    }
    String::from_utf8(out).expect("text")
}

#[test]
fn opted_in_client_gets_one_push_per_failover() {
    let cluster = Cluster::new(3);
    let node = cluster.nodes[0].clone();
    let mut client = cluster.client(0, ListenerKind::Cluster);
    let mut silent = cluster.client(0, ListenerKind::Cluster);
    client.run("HELLO 3");
    silent.run("HELLO 3");
    assert_eq!(client.run(ON), "+OK\r\n");
    assert_eq!(read_pushes(&mut client, &node), "");
    cluster.publish(&after_node_1(NodeState::Down));
    assert_eq!((client.woken.load(Relaxed), silent.woken.load(Relaxed)), (1, 0));
    let push = ">3\r\n$9\r\nSMIGRATED\r\n:6\r\n*2\r\n\
                *3\r\n$13\r\n10.0.0.2:7400\r\n$13\r\n10.0.0.1:7400\r\n$9\r\n6144-7167\r\n\
                *3\r\n$13\r\n10.0.0.2:7400\r\n$13\r\n10.0.0.3:7400\r\n$10\r\n7168-11263\r\n";
    assert_eq!(read_pushes(&mut client, &node), push);
    assert_eq!(read_pushes(&mut client, &node), "", "once");
    assert_eq!(read_pushes(&mut silent, &node), "");
    let mut late = cluster.client(0, ListenerKind::Cluster);
    late.run("HELLO 3");
    late.run(ON);
    assert_eq!(read_pushes(&mut late, &node), "", "a later client already sees the new topology");
    client.run("CLIENT MAINT_NOTIFICATIONS OFF");
    cluster.publish(&fixture::metadata(3));
    cluster.publish(&after_node_1(NodeState::Down));
    assert_eq!(read_pushes(&mut client, &node), "");
    assert_eq!(read_pushes(&mut late, &node), push);
}

#[test]
fn switchover_from_live_node_sends_no_push() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Cluster);
    client.run("HELLO 3");
    client.run(ON);
    cluster.publish(&after_node_1(NodeState::Up));
    assert_eq!(client.woken.load(Relaxed), 0);
    assert_eq!(read_pushes(&mut client, &cluster.nodes[0]), "");
}

#[test]
fn pushes_require_resp3_on_cluster_port() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Cluster);
    assert_eq!(client.run(ON), "-ERR CLIENT MAINT_NOTIFICATIONS needs RESP3: HELLO 3 first\r\n");
    client.run("HELLO 3");
    assert_eq!(client.run("CLIENT MAINT_NOTIFICATIONS perhaps"), "-ERR syntax error\r\n");
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("HELLO 3");
    assert_eq!(client.run(ON), "-ERR unknown subcommand 'MAINT_NOTIFICATIONS'. Try CLIENT HELP.\r\n");
}

#[test]
fn slow_client_gets_only_recent_pushes() {
    let pushes = TopologyPushes::default();
    (0..20_u8).for_each(|n| pushes.add(vec![n]));
    let mut out = Vec::new();
    assert_eq!(pushes.after(18, &mut out), 20);
    assert_eq!(out, [18, 19]);
    out.clear();
    assert_eq!(pushes.after(0, &mut out), 20);
    assert_eq!(out, (4..20).collect::<Vec<u8>>());
}
