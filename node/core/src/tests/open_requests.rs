//! Tests that background work respects the requests that hold intents.

use crate::clients::listener_kind::ListenerKind::Gateway;
use crate::intent::{Grant, Holder, Intent, OnConflict};
use crate::node::Node;
use crate::replication::saving::{Saving, SavingStep};
use crate::tests::fixture::{self, Cluster, hold, pass};
use dcache_protocol::{PartitionId, slot_of};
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

fn partition_of(key: &str) -> PartitionId {
    PartitionId::of(slot_of(key.as_bytes()), fixture::PARTITIONS)
}

/// Returns a single node that has applied its metadata, and can therefore save.
fn saving_cluster() -> Cluster {
    let cluster = Cluster::new(1);
    cluster.publish(&fixture::metadata(1));
    cluster
}

/// Runs a save until it ends or has to wait.
fn advance(node: &Node, saving: &mut Saving, file: &mut Vec<u8>) -> SavingStep {
    let mut steps = std::iter::repeat_with(|| node.replicator().save_on(saving, file));
    steps.find(|step| *step != SavingStep::More).expect("the sequence is infinite")
}

#[test]
fn save_ends_between_two_requests() {
    let cluster = saving_cluster();
    let node = &cluster.nodes[0];
    let mut saving = node.replicator().begin_saving_all(partition_of("k")).expect("the node has all data");

    let first = hold(node, "k");
    assert_eq!(advance(node, &mut saving, &mut Vec::new()), SavingStep::Waiting);

    let second = hold(node, "k");
    drop(first);
    assert_eq!(second.grant(), Grant::Waiting);
    assert!(matches!(advance(node, &mut saving, &mut Vec::new()), SavingStep::All(_)));
    assert_eq!(second.grant(), Grant::Granted);
}

#[test]
fn long_script_postpones_only_the_save() {
    let cluster = saving_cluster();
    let node = &cluster.nodes[0];
    let is_neighbour =
        |key: &String| partition_of(key) == partition_of("k") && slot_of(key.as_bytes()) != slot_of(b"k");
    let other = (0..).map(|number| format!("other:{number}")).find(is_neighbour).expect("the sequence is infinite");

    let _script = hold(node, "k");
    let mut saving = node.replicator().begin_saving_all(partition_of("k")).expect("the node has all data");
    assert_eq!(advance(node, &mut saving, &mut Vec::new()), SavingStep::Waiting);
    assert_eq!(cluster.client(0, Gateway).request(&format!("SET {other} v")), "+OK|");

    let transaction = hold(node, &other);
    pass(Duration::from_millis(50));
    assert_eq!(advance(node, &mut saving, &mut Vec::new()), SavingStep::Waiting);
    assert_eq!(transaction.grant(), Grant::Granted);

    let last = (0..20).find_map(|_| {
        pass(Duration::from_secs(1));
        Some(advance(node, &mut saving, &mut Vec::new())).filter(|step| *step != SavingStep::Waiting)
    });
    assert_eq!(last, Some(SavingStep::Discarded));
}
