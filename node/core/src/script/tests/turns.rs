//! Tests of ordering between scripts and flushes, retried fragments, undeclared keys and slot moves.

use super::{begin, eval};
use crate::gateway::ReplyOutcome;
use crate::gateway::Served;
use crate::gateway::tests::pinned::pinning;
use crate::job::Job;
use crate::node::Node;
use crate::script::{LuaVm, Outside};
use crate::session::Step;
use crate::tests::fixture::{self, Cluster, PARTITIONS, held_by, hold, key_of};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::peer::{DataHeader, DataStatus};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Epoch, Slot, slot_in, slot_of};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::sub_request::ForwardError;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Returns `metadata` with the partition of `slot` moved to node `to`.
fn moved(metadata: &Metadata, slot: Slot, to: usize) -> Metadata {
    let number = usize::from(slot.number() / (dcache_protocol::SLOTS / PARTITIONS));
    let table = (0..usize::from(PARTITIONS)).map(|index| match index == number {
        true => held_by(to),
        false => metadata.table[index].clone(),
    });
    Metadata { table: table.collect(), epoch: Epoch(metadata.epoch.0 + 1), ..metadata.clone() }
}

fn machine(node: &Arc<Node>) -> LuaVm {
    LuaVm::new(node, 0, Outside { pause: |_| (), log: |_, _| () })
}

fn encoded(args: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_request(args, &mut bytes);
    bytes
}

#[test]
fn keyless_script_follows_pinned_database() {
    let cluster = Cluster::new(3);
    let before = pinning();
    cluster.publish(&before);
    let inside = 3 | PINNED;
    let slot = slot_in(inside, b"");
    let owner = cluster.nodes.iter().position(|node| node.view().is_mine(slot)).expect("the slot has an owner");
    let next = (owner + 1) % 3;
    let mut client = cluster.client(owner, ListenerKind::Gateway);
    client.call(&[
        "FUNCTION",
        "LOAD",
        "#!lua name=l\nredis.register_function('add', function() return redis.call('incr', 'f') end)",
    ]);
    client.call(&["SELECT", "3"]);
    let after = moved(&cluster.nodes[0].view().metadata, slot, next);
    let (_, step, _) = begin(&mut client, &["EVAL", "return redis.call('incr', 'k')", "0"]);
    let Step::Forward(script) = step else { panic!("{step:?}") };
    let mut second = cluster.client(owner, ListenerKind::Gateway);
    second.call(&["SELECT", "3"]);
    let (_, step, _) = begin(&mut second, &["FCALL", "add", "0"]);
    let Step::Forward(function) = step else { panic!("{step:?}") };
    // The database moves to another node after the jobs are created but before they run.
    cluster.publish(&after);
    for pending_reply in [script, function] {
        let mut out = Vec::new();
        cluster.finish(&cluster.nodes[owner], *pending_reply, &mut out);
        assert_eq!(String::from_utf8_lossy(&out), ":1\r\n");
    }
    assert_eq!(cluster.nodes[owner].engine().count(inside), 0, "nothing is written on the old owner");
    assert_eq!(cluster.nodes[next].engine().count(inside), 2);
    // The old owner rejects a request from a node that has not learned of the move.
    let request = |database| {
        let header = DataHeader::new(dcache_protocol::peer::RequestContext::default().with_database(database));
        let request = encoded(&["EVAL", "return redis.call('incr', 'k')", "0"]);
        let node = &cluster.nodes[owner];
        match node.serve_peer(0, header, &request, &mut Vec::new(), &mut Vec::new()) {
            Served::Later(job) => {
                node.submit(0, &job, Arc::new(|| {}));
                let mut machine = machine(node);
                while machine.run_next() {}
                match node.settled(0, &job) {
                    crate::Settled::Replied(status, ..) => status,
                    crate::Settled::Again(_) => panic!("expected a reply"),
                }
            }
            Served::Now(status) => status,
        }
    };
    assert_eq!(request(inside), DataStatus::NotOwner);
    assert_eq!(request(3), DataStatus::NotOwner, "the database number from before pinning is rejected");
    // Run the script in a transaction, from a node that does not own the database.
    client.call(&["MULTI"]);
    client.call(&["EVAL", "return redis.call('incr', 'k')", "0"]);
    client.call(&["DBSIZE"]);
    assert_eq!(client.request("EXEC"), "*2|:2|:2|");
}

#[test]
fn flush_from_any_source_waits_for_scripts() {
    let cluster = Cluster::new(1);
    let node = Arc::clone(&cluster.nodes[0]);
    let (mut one, mut two) = (cluster.client(0, ListenerKind::Gateway), cluster.client(0, ListenerKind::Gateway));
    let mut three = cluster.client(0, ListenerKind::Memcached);
    let (_, step, _) = begin(&mut one, &["EVAL", "return redis.call('set', KEYS[1], 'v')", "1", "k"]);
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    let job = pending_reply.job().expect("a job").clone();
    node.submit(0, &job, Arc::new(|| {}));
    let mut out = Vec::new();
    let advance = three.session.advance(&node, b"flush_all\r\n", &mut out);
    assert!(matches!(advance.step, Step::Pause), "{:?}", advance.step);
    let (rest, step, _) = begin(&mut two, &["FLUSHALL"]);
    assert!(matches!(step, Step::Waiting), "{step:?}");
    let header = DataHeader::default();
    let served = node.serve_peer(0, header, &encoded(&["FLUSHDB"]), &mut Vec::new(), &mut Vec::new());
    assert!(matches!(served, Served::Later(_)), "{served:?}");
    drop(served);
    let mut machine = machine(&node);
    while machine.run_next() {}
    let mut out = Vec::new();
    two.session.advance(&node, &rest, &mut out);
    assert_eq!((out, node.items()), (b"+OK\r\n".to_vec(), 0));
    assert_eq!(three.memcached("flush_all|"), "OK|");
}

#[test]
fn locally_retried_fragment_waits_for_scripts() {
    let cluster = Cluster::new(3);
    let node = Arc::clone(&cluster.nodes[0]);
    let (here, there) = (key_of(0, 3, 0), key_of(1, 3, 0));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.call(&["SET", &here, "v"]);
    cluster.lease();
    let (_, step, _) = begin(&mut client, &["INVALIDATE", "KEY", &here, &there]);
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    cluster.publish(&moved(&node.view().metadata, slot_of(there.as_bytes()), 0));
    let mut other = cluster.client(0, ListenerKind::Gateway);
    let (_, step, _) = begin(&mut other, &["EVAL", "return redis.call('set', KEYS[1], 'v')", "1", &there]);
    let Step::Forward(script) = step else { panic!("{step:?}") };
    node.submit(0, script.job().expect("a job"), Arc::new(|| {}));
    let mut out = Vec::new();
    let again = pending_reply.finish(&node, vec![Err(ForwardError::NotOwner)], &mut out);
    let ReplyOutcome::Again(again) = again else { panic!("the fragment ran before the script: {again:?}") };
    assert!(matches!(&again.sub_requests[..], [waiting] if waiting.to == node.config().id), "{again:?}");

    let mut machine = machine(&node);
    while machine.run_next() {}
    let replies = again.sub_requests.iter().map(|_| Err(ForwardError::NotOwner)).collect();
    assert_eq!(node.items(), 1, "the script has set its key");
    let ReplyOutcome::Again(recording) = again.finish(&node, replies, &mut out) else { panic!("{out:?}") };
    assert_eq!(node.items(), 0, "the fragment ran after the script");

    cluster.finish(&node, recording, &mut out);
    assert_eq!(String::from_utf8_lossy(&out), "+OK\r\n");
}

#[test]
fn maintenance_wakes_clients_of_finished_scripts() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let woken = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&woken);
    let wake = Arc::new(move || _ = counter.fetch_add(1, Relaxed));
    eval(&mut cluster.client(0, ListenerKind::Gateway), "return 1", &[]);
    let job = Job::signal(node.now());
    node.submit(0, &job, wake);
    node.scripts().note_completed(0, job, node.now());
    assert_eq!(woken.load(Relaxed), 0, "the wake-up is batched");
    node.maintain(1, 2);
    assert_eq!(woken.load(Relaxed), 1);
}

thread_local! {
    /// Metadata to publish, and the nodes to publish it to, when a script next logs.
    static NEXT: RefCell<Option<(Vec<Arc<Node>>, Metadata)>> = const { RefCell::new(None) };
}

fn publish_next(_: u8, _: &[u8]) {
    if let Some((nodes, metadata)) = NEXT.take() {
        nodes.iter().for_each(|node| node.publish(Arc::new(metadata.clone()), None));
    }
}

#[test]
fn slot_move_during_script_retries_or_returns_tryagain() {
    for (script, reply) in [
        ("redis.log(3, 'goes') return redis.call('append', KEYS[1], 'v')", ":1\r\n"),
        (
            "redis.call('set', KEYS[1], 'v') redis.log(3, 'goes') return redis.pcall('get', KEYS[1])",
            "-TRYAGAIN Hash slot is changing hands: part of the script ran\r\n",
        ),
    ] {
        let cluster = Cluster::new(3);
        let node = Arc::clone(&cluster.nodes[0]);
        let key = key_of(0, 3, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let (_, step, _) = begin(&mut client, &["EVAL", script, "1", &key]);
        let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
        node.submit(0, pending_reply.job().expect("a job"), Arc::new(|| {}));
        NEXT.set(Some((cluster.nodes.clone(), moved(&fixture::metadata(3), slot_of(key.as_bytes()), 2))));
        let mut machine = LuaVm::new(&node, 0, Outside { pause: |_| (), log: publish_next });
        while machine.run_next() {}
        let mut out = Vec::new();
        cluster.finish(&node, *pending_reply, &mut out);
        assert_eq!(String::from_utf8_lossy(&out), reply);
    }
    assert_eq!(eval(&mut Cluster::new(1).client(0, ListenerKind::Gateway), "return 1", &[]), ":1|");
}

#[test]
fn script_follows_a_clean_partition_that_moves() {
    let cluster = Cluster::new(3);
    let node = Arc::clone(&cluster.nodes[0]);
    let key = key_of(0, 3, 0);
    let slot = slot_of(key.as_bytes());
    node.replication().clean.set(node.view().partition_of(slot).slots(PARTITIONS), true);

    let mut client = cluster.client(0, ListenerKind::Gateway);
    let (_, step, _) = begin(&mut client, &["EVAL", "return redis.call('append', ARGV[1], 'v')", "0", &key]);
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    node.submit(0, pending_reply.job().expect("a job"), Arc::new(|| {}));

    // The partition moves while the script waits for its dirty mark, which only the primary can request.
    let mut after = moved(&fixture::metadata(3), slot, 2);
    let config = &mut after.table[node.view().partition_of(slot).index()];
    config.clean = config.primary;
    NEXT.set(Some((vec![Arc::clone(&node)], after.clone())));
    let pause = |_| {
        assert!(NEXT.with_borrow(Option::is_some), "the script waits for a partition of another node");
        publish_next(0, b"");
    };
    let mut machine = LuaVm::new(&node, 0, Outside { pause, log: |_, _| () });
    while machine.run_next() {}

    assert!(NEXT.take().is_none(), "the script has waited");

    after.table[node.view().partition_of(slot).index()].clean = None;
    after.epoch = Epoch(after.epoch.0 + 1);
    cluster.publish(&after);

    let mut out = Vec::new();
    cluster.finish(&node, *pending_reply, &mut out);
    assert_eq!(String::from_utf8_lossy(&out), ":1\r\n");
}

#[test]
fn later_request_does_not_overtake_restarted_script() {
    let cluster = Cluster::new(1);
    let node = Arc::clone(&cluster.nodes[0]);
    let other = hold(&node, "other");
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let script = "redis.call('get', ARGV[1]) return redis.call('incr', KEYS[1])";
    let pending_reply = client.start(&["EVAL", script, "1", "k", "other"]);
    let (rest, step, _) = begin(&mut client, &["GET", "k"]);
    assert!(matches!(step, Step::Waiting), "{step:?}");
    let mut machine = machine(&node);
    while machine.run_next() {}
    let step = client.session.advance(&node, &rest, &mut Vec::new()).step;
    assert!(matches!(step, Step::Waiting), "the script has released its slot, but has not run: {step:?}");
    drop(other);
    assert_eq!(client.finish(pending_reply), ":1|");
    assert_eq!(client.send(&rest), b"$1\r\n1\r\n");
}

#[test]
fn later_request_does_not_overtake_refused_script() {
    let cluster = Cluster::new(2);
    let node = Arc::clone(&cluster.nodes[0]);
    let key = key_of(0, 2, 0);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let pending_reply = client.start(&["EVAL", "return redis.call('incr', KEYS[1])", "1", &key]);
    let (rest, ..) = begin(&mut client, &["GET", &key]);
    cluster.publish(&moved(&fixture::metadata(2), slot_of(key.as_bytes()), 1));
    let mut machine = machine(&node);
    while machine.run_next() {}
    let step = client.session.advance(&node, &rest, &mut Vec::new()).step;
    assert!(matches!(step, Step::Waiting), "{step:?}");
    assert_eq!(client.finish(pending_reply), ":1|");
    assert_eq!(client.send(&rest), b"$1\r\n1\r\n");
}
