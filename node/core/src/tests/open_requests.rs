//! Tests that background work respects the requests that hold intents.

use crate::clients::listener_kind::ListenerKind::Gateway;
use crate::intent::{Holder, Intent, OnConflict};
use crate::node::Node;
use crate::tests::fixture::{Cluster, hold, pass};
use dcache_protocol::slot_of;
use std::time::Duration;

/// Runs maintenance for some seconds, and returns the number of keys left.
fn items_after(node: &Node, seconds: u64) -> u64 {
    for _ in 0..seconds {
        pass(Duration::from_secs(1));
        node.maintain(0, 1);
    }
    node.items()
}

#[test]
fn held_keys_and_fields_do_not_expire() {
    for setup in ["SET k v PX 10", "HSETEX k PX 10 FIELDS 1 f v"] {
        let cluster = Cluster::new(1);
        let node = &cluster.nodes[0];
        cluster.client(0, Gateway).run(setup);

        let participant = hold(node, "k");
        assert_eq!(items_after(node, 5), 1, "{setup}");
        node.inspect_key(&(0, b"k"[..].into()));
        assert_eq!(node.items(), 1, "{setup}");

        drop(participant);
        assert_eq!(items_after(node, 2), 0, "{setup}");
    }
}

#[test]
fn keys_expire_in_a_constantly_held_slot() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    cluster.client(0, Gateway).run("SET k v PX 10");

    for number in 0..5 {
        let mut script = node.intents.claim(Holder::Script(number));
        script.acquire(&[Intent::on_slot(slot_of(b"k").number())], OnConflict::Queue);
        items_after(node, 1);
    }

    assert_eq!(node.items(), 0);
}
