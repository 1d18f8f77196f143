//! Tests that a rejected request leaves no state behind.

use super::held::primary;
use crate::node::Node;
use crate::session::{PAUSE, Session, Step};
use crate::tests::fixture::{self, Cluster, key_of, pass};
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::Arc;
use std::time::Duration;

/// Runs `lines`, advancing the clock through any pauses, and returns the replies. `|` stands for CRLF in both.
fn replies(node: &Node, session: &mut Session, lines: &str) -> String {
    let (input, mut out, mut consumed) = (lines.replace('|', "\r\n"), Vec::new(), 0);
    loop {
        let advance = session.advance(node, &input.as_bytes()[consumed..], &mut out);
        consumed += advance.consumed;
        match advance.step {
            Step::Pause => pass(PAUSE),
            Step::NeedInput { .. } => return String::from_utf8(out).expect("text").replace("\r\n", "|"),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn rejected_exec_still_ends_transaction() {
    for listener_kind in [ListenerKind::Cluster, ListenerKind::Gateway] {
        let (node, _) = primary();
        let key = key_of(0, 2, 0);
        let mut session =
            Session::new(&node, listener_kind, 0, "192.0.2.1:1".into(), "10.0.0.1:7400".into(), Arc::new(|| {}));
        pass(Duration::from_secs(1000));
        let refused = replies(&node, &mut session, &format!("MULTI|SET {key} 1|EXEC|"));
        assert!(refused.starts_with("+OK|+QUEUED|-CLUSTERDOWN "), "{refused}");
        assert_eq!(replies(&node, &mut session, "PING|EXEC|"), "+PONG|-ERR EXEC without MULTI|");
        fixture::lease(&node);
        assert_eq!(
            replies(&node, &mut session, &format!("EXISTS {key}|")),
            ":0|",
            "the rejected transaction never runs"
        );
    }
}

#[test]
fn client_reply_skip_suppresses_rejections() {
    let (node, _) = primary();
    let key = key_of(0, 2, 0);
    let mut session =
        Session::new(&node, ListenerKind::Gateway, 0, "192.0.2.1:1".into(), "10.0.0.1:7400".into(), Arc::new(|| {}));
    pass(Duration::from_secs(1000));
    assert_eq!(replies(&node, &mut session, &format!("CLIENT REPLY SKIP|SET {key} 1|PING|")), "+PONG|");
}

#[test]
fn exec_is_rejected_in_subscriber_mode() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("MULTI");
    client.run("SUBSCRIBE c");
    client.run("EXEC");
    assert!(client.request("EXEC").starts_with("-ERR Can't execute 'exec'"));
    client.run("UNSUBSCRIBE c");
    assert_eq!(client.request("PING"), "+PONG|");
}

#[test]
fn transaction_restarts_if_first_write_cannot_run() {
    let mut metadata = fixture::metadata(2);
    metadata.table.iter_mut().for_each(|partition| *partition = fixture::copied(0, 1));
    let node = fixture::node(0, &metadata);
    node.publish(Arc::new(metadata), None);
    node.replicator().tick_replicas(0, 1, &|| false, &|| false);
    let key = key_of(0, 2, 0);
    let mut session =
        Session::new(&node, ListenerKind::Gateway, 0, "192.0.2.1:1".into(), "10.0.0.1:7400".into(), Arc::new(|| {}));
    let (input, mut out) = (format!("MULTI|GET {key}|SET {key} 1|EXEC|").replace('|', "\r\n"), Vec::new());
    let advance = session.advance(&node, input.as_bytes(), &mut out);
    assert!(matches!(advance.step, Step::Pause), "the node has no lease yet: {:?}", advance.step);
    fixture::lease(&node);
    node.replicator().tick_replicas(0, 1, &|| false, &|| false);
    let rest = &input[advance.consumed..];
    assert_eq!(replies(&node, &mut session, &rest.replace("\r\n", "|")), "*2|$-1|+OK|");
}
