//! Tests that expiry, saves and shutdown respect the requests that hold locks.

use crate::node::Node;
use crate::round::participant::Participant;
use crate::round::tasks::RoundContext;
use crate::tests::fixture::{self, Cluster, hold, key_of, pass};
use dcache_cluster::failover::Configuration;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{PartitionId, slot_of};
use dcache_replication::commit::message::{Call, Locking, Status, Timing, Work};
use dcache_replication::commit::{Cut, LaneId, RoundId};
use dcache_replication::effect::{self, Effect};
use dcache_replication::saving::{Saving, SavingStep};
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use dcache_state::locks::{Denial, Grant, Holder, Lock, OnConflict};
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
        let mut script = node.locks.claim(0, Holder::Script(number));
        script.acquire(&[Lock::on_slot(slot_of(b"k").number())], OnConflict::Queue);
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
    cluster.publish(&fixture::saving(fixture::metadata(1)));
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
    let mut saving = node.replicator().begin_saving(partition_of("k"), false).expect("the node has all data");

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
    let mut saving = node.replicator().begin_saving(partition_of("k"), false).expect("the node has all data");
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

/// Returns a cluster in which node 0 is the primary of all partitions, and node 1 their replica.
fn replicated_cluster() -> Cluster {
    let mut metadata = fixture::saving(fixture::metadata(2));
    for partition in metadata.table.iter_mut() {
        *partition = Configuration { generation: 1, term: 1, version: 1, ..fixture::copied(0, 1) };
    }

    let cluster = Cluster::of((0..2).map(|number| fixture::node(number, &metadata)).collect());
    cluster.publish(&metadata);
    cluster.lease();
    cluster.exchange_interests();
    cluster.replicate();
    cluster.replicate();
    cluster
}

/// Runs `SET k new` tentatively, with its undo in the partition's log.
fn open_round(node: &Node) -> Participant {
    let mut request = Vec::new();
    encode_request(&["SET", "k", "new"], &mut request);
    let mut work = Work::<Vec<u8>>::default();
    Call { index: 0, database: 0, request: &request }.encode(&mut work.calls);

    let lane = LaneId { number: 0, node: node.config().id, incarnation: node.config().incarnation };
    let view = node.view();
    let cx = RoundContext::new(node, &view, 0);
    let mut participant = Participant::new(&cx, Holder::Round);
    assert_eq!(participant.log_as(&cx, RoundId { lane, seq: 1 }, None), Ok(()));

    let mode = (Locking::Try, Timing::Tentative);
    let status = participant.step(&cx, DataHeader::default(), mode, work.borrow(), &mut Vec::new());
    assert!(matches!(status, Some(Status::Ready(_))), "{status:?}");
    participant
}

#[test]
fn replica_file_undoes_an_open_round() {
    let cluster = replicated_cluster();
    assert_eq!(cluster.client(0, Gateway).request("SET k old"), "+OK|");
    let _round = open_round(&cluster.nodes[0]);
    // A replica learns of the last commit after a delay.
    for _ in 0..10 {
        cluster.replicate();
    }

    let replica = &cluster.nodes[1];
    let mut saving = replica.replicator().begin_saving(partition_of("k"), false).expect("the replica has all data");
    let mut file = Vec::new();
    assert!(matches!(advance(replica, &mut saving, &mut file), SavingStep::All(_)));

    let recovered = effect::decode_with_undo(&file).last();
    assert!(matches!(recovered, Some((_, Effect::Set { value: b"old", .. }))), "{recovered:?}");
    let resumed = effect::decode_chunk(&file).last();
    assert!(matches!(resumed, Some((_, Effect::Set { value: b"new", .. }))), "{resumed:?}");
}

#[test]
fn shutdown_admits_only_requests_in_progress() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut running = hold(node, "k");
    assert!(!node.end_rounds());

    let further = Lock::on_slot(slot_of(b"further").number());
    assert_eq!(running.acquire(&[further], OnConflict::Overtake), Grant::Granted);
    assert_eq!(hold(node, "new").grant(), Grant::Denied(Denial::Draining));
    assert_eq!(cluster.client(0, Gateway).request("SET new v"), "+OK|");

    drop(running);
    assert!(node.end_rounds());
}

#[test]
fn shutdown_waits_until_replicas_have_the_outcome() {
    let cluster = replicated_cluster();
    let primary = &cluster.nodes[0];
    let mut participant = open_round(primary);
    assert!(!primary.end_rounds());

    let view = primary.view();
    assert!(participant.end(&RoundContext::new(primary, &view, 0), Cut::COMMIT, true, &mut Vec::new()));
    assert!(!primary.end_rounds());

    cluster.replicate();
    assert!(primary.end_rounds());
}

#[test]
fn shutdown_aborts_a_round_that_cannot_finish() {
    let cluster = Cluster::new(3);
    let [own, first, second] = [0, 1, 2].map(|node| key_of(node, 3, 0));

    // The retry holds its key on node 1 while it waits for node 2.
    let _blocker = hold(&cluster.nodes[2], &second);
    let mut client = cluster.client(0, Gateway);
    let _mset = client.start(&["MSET", &own, "1", &first, "1", &second, "1"]);
    cluster.run_until(|| cluster.nodes[1].has_locks());

    let begun = client.node.now();
    cluster.run_until(|| cluster.nodes[1].end_rounds());
    assert!(client.node.now() - begun >= Duration::from_secs(2));
    assert!(!cluster.nodes[1].has_locks());
    assert_eq!(cluster.nodes[1].items(), 0);
}
