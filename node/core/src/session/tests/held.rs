//! Tests of replies that wait for replicas. If a write is never confirmed, an error must replace exactly its reply.

use crate::gateway::ReplyOutcome;
use crate::node::Node;
use crate::session::{Session, Step};
use crate::tests::fixture::{self, id, key_of, pass};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::namespace::{Consistency, NamespaceSpec};
use dcache_replication::commit_wait::HeldReplies;
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::Arc;
use std::time::Duration;

/// Returns a node that is the primary of every partition, with strong consistency. Its replica never acknowledges
/// anything.
pub(super) fn primary() -> (Arc<Node>, Metadata) {
    let mut metadata = fixture::metadata(2);
    metadata.table.iter_mut().for_each(|partition| *partition = fixture::copied(0, 1));
    serving(metadata)
}

fn serving(mut metadata: Metadata) -> (Arc<Node>, Metadata) {
    let all = NamespaceSpec { consistency: Consistency::Strong, ..NamespaceSpec::default_namespace() };
    metadata.namespaces.insert(all.name.clone(), all);
    let node = fixture::node(0, &metadata);
    node.publish(Arc::new(metadata.clone()), None);
    fixture::lease(&node);
    node.replicator().tick_replicas(0, 1, &|| false, &|| false);
    (node, metadata)
}

/// Runs `lines` with no replica acknowledgements and returns the replies, with `|` for each CRLF.
fn unconfirmed(node: &Arc<Node>, lines: &[&str]) -> String {
    let mut session =
        Session::new(node, ListenerKind::Cluster, 0, "192.0.2.1:1".into(), "10.0.0.1:7400".into(), Arc::new(|| {}));
    let (input, mut out) = (lines.join("\r\n") + "\r\n", Vec::new());
    let advance = session.advance(node, input.as_bytes(), &mut out);
    assert!(matches!(advance.step, Step::NeedInput { .. }), "{:?}", advance.step);
    let wake: dcache_state::clients::Wake = Arc::new(|| {});
    let mut held = HeldReplies::new(out, advance.commit_waits, node.replication(), &wake);
    assert!(!held.settle(node.replication()), "no replica has confirmed the write");
    held.give_up();
    String::from_utf8(held.bytes).expect("text").replace("\r\n", "|")
}

/// Returns the first word of each reply line.
fn words(replies: &str) -> Vec<&str> {
    replies.split('|').filter_map(|reply| reply.split(' ').next()).filter(|word| !word.is_empty()).collect()
}

#[test]
fn failed_request_with_side_effect_gets_one_reply() {
    let (node, _) = primary();
    let key = key_of(0, 2, 0);
    let other = format!("{{{key}}}2");
    assert_eq!(words(&unconfirmed(&node, &[&format!("SET {key} v PX 10"), "PING"])), ["-TIMEOUT", "+PONG"]);
    pass(Duration::from_millis(20));
    // `RENAME` expires the key, which is replicated, and then fails because the key is missing.
    let lines = ["PING", &format!("RENAME {key} {other}"), "ECHO x"];
    assert_eq!(words(&unconfirmed(&node, &lines)), ["+PONG", "-TIMEOUT", "$1", "x"]);
}

#[test]
fn error_revealing_unconfirmed_write_is_held() {
    let (node, _) = primary();
    let key = key_of(0, 2, 1);
    let lines = [&format!("SET {key} v"), "PING", &format!("LPUSH {key} item"), "ECHO x"];
    assert_eq!(words(&unconfirmed(&node, &lines)), ["-TIMEOUT", "+PONG", "-TIMEOUT", "$1", "x"]);
}

#[test]
fn unconfirmed_transaction_cuts_off_later_replies() {
    let (node, _) = primary();
    let set = format!("SET {} v", key_of(0, 2, 0));
    let lines = ["PING", &set, "MULTI", &set, "EXEC", "PING"];
    assert_eq!(words(&unconfirmed(&node, &lines)), ["+PONG", "-TIMEOUT", "+OK", "+QUEUED"]);
}

#[test]
fn cross_node_reply_waits_only_for_own_commits() {
    // Only the first node's partitions have replicas.
    let mut metadata = fixture::metadata(2);
    let mine = metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(0)));
    mine.for_each(|partition| *partition = fixture::copied(0, 1));
    let (node, _) = serving(metadata);
    let (here, there) = (key_of(0, 2, 0), key_of(1, 2, 0));
    let other = format!("{{{here}}}2");
    for (requests, replies) in [
        ([format!("SET {other} v"), format!("SINTERSTORE {here} {here} {there}")], &["$-1|", ":-2|"][..]),
        ([format!("XADD {other} * f v"), format!("XREAD BLOCK 0 STREAMS {other} {there} 0 0")], &["*-1|"]),
    ] {
        let mut session = Session::new(
            &node,
            ListenerKind::Gateway,
            0,
            "192.0.2.1:1".into(),
            "10.0.0.1:7400".into(),
            Arc::new(|| {}),
        );
        let (input, mut out) = (requests.join("\r\n") + "\r\n", Vec::new());
        let advance = session.advance(&node, input.as_bytes(), &mut out);
        let Step::Forward(pending_reply) = advance.step else { panic!("{:?}", advance.step) };
        let held: Vec<_> = advance.commit_waits.iter().map(|wait| (wait.start, wait.end)).collect();
        assert_eq!(held, [(0, out.len())], "{requests:?}: only the write is held so far");
        let replies = replies.iter().map(|reply| Ok(reply.replace('|', "\r\n").into_bytes())).collect();
        let ReplyOutcome::Done(commit_waits, _) = pending_reply.finish(&node, replies, &mut Vec::new()) else {
            panic!("{requests:?}")
        };
        assert!(
            requests[1].starts_with("SINTER") || !commit_waits.is_empty(),
            "the reply reveals the unconfirmed write"
        );
        session.advance(&node, format!("DEL {other}\r\n").as_bytes(), &mut Vec::new());
    }
}

#[test]
fn transaction_waits_for_commits_of_all_commands() {
    let mut metadata = fixture::metadata(2);
    let mine = metadata.table.iter_mut().filter(|partition| partition.holder() == Some(id(0)));
    mine.for_each(|partition| *partition = fixture::copied(0, 1));
    let (node, metadata) = serving(metadata);
    let key = key_of(0, 2, 0);
    let mut session =
        Session::new(&node, ListenerKind::Gateway, 0, "192.0.2.1:1".into(), "10.0.0.1:7400".into(), Arc::new(|| {}));
    let (input, mut out) = (format!("SET {key} v|MULTI|FLUSHALL|EXEC|").replace('|', "\r\n"), Vec::new());
    let advance = session.advance(&node, input.as_bytes(), &mut out);
    let Step::Forward(pending_reply) = advance.step else { panic!("{:?}", advance.step) };
    let cluster = fixture::Cluster::of(vec![Arc::clone(&node), fixture::node(1, &metadata)]);
    fixture::lease(&cluster.nodes[1]);
    pending_reply.job().into_iter().for_each(|job| cluster.run_job(&node, job));
    let replies = pending_reply.sub_requests.iter().map(|_| Ok(b"+OK\r\n".to_vec())).collect();
    let done = pending_reply.finish(&node, replies, &mut Vec::new());
    assert!(
        matches!(&done, ReplyOutcome::Done(commit_waits, _) if !commit_waits.is_empty()),
        "the local flush has not been replicated yet: {done:?}"
    );
}

#[test]
fn wait_covers_writes_in_transactions() {
    let (node, _) = primary();
    let key = key_of(0, 2, 0);
    let mut session =
        Session::new(&node, ListenerKind::Gateway, 0, "192.0.2.1:1".into(), "10.0.0.1:7400".into(), Arc::new(|| {}));
    let (input, mut out) = (format!("MULTI|SET {key} v|EXEC|WAIT 1 1|").replace('|', "\r\n"), Vec::new());
    let advance = session.advance(&node, input.as_bytes(), &mut out);
    let Step::Forward(pending_reply) = advance.step else { panic!("{:?}", advance.step) };
    let mut out = Vec::new();
    let ReplyOutcome::Again(again) = pending_reply.finish(&node, Vec::new(), &mut out) else {
        panic!("expected another poll, because no replica has acknowledged the write")
    };
    pass(Duration::from_millis(2));
    assert!(matches!(again.finish(&node, Vec::new(), &mut out), ReplyOutcome::Done(..)));
    assert_eq!(out, b":0\r\n");
}

#[test]
fn unconfirmed_memcached_replies_fail_in_their_own_protocol() {
    use crate::memcached::binary::tests::{FLAGS, GET, GETKQ, SET, SETQ, decode, frame};
    let (node, _) = primary();
    let cluster = fixture::Cluster::of(vec![node.clone()]);
    let unconfirmed = |input: &[u8]| {
        let (mut client, mut out) = (cluster.client(0, ListenerKind::Memcached), Vec::new());
        let Step::Forward(pending_reply) = client.session.advance(&node, input, &mut out).step else {
            panic!("not held")
        };
        let ReplyOutcome::Done(waits, requests) = pending_reply.finish(&node, Vec::new(), &mut out) else {
            panic!("retried")
        };
        let mut held = HeldReplies::new(out, waits, node.replication(), &(Arc::new(|| {}) as _)).of(requests);
        assert!(!held.settle(node.replication()));
        held.give_up();
        held.bytes
    };
    assert!(unconfirmed(b"set k 0 0 1\r\nv\r\n").starts_with(b"SERVER_ERROR TIMEOUT the write"));
    for request in [frame(SET, FLAGS, "k", "v"), frame(SETQ, FLAGS, "k", "w"), frame(GET, b"", "k", "")] {
        let response = unconfirmed(&request);
        assert_eq!((response[1], &response[12..16]), (request[1], &request[12..16]));
        assert!(decode(&response).starts_with("84///TIMEOUT "));
    }
    assert_eq!(unconfirmed(&frame(GETKQ, b"", "k", "")), b"");
}
