//! Tests which requests get spans, and that `traceparent` is parsed according to W3C Trace Context.

use crate::node::Node;
use crate::tests::fixture::{Cluster, key_of};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::traced::TraceParent;
use parking_lot::Mutex;
use std::sync::Arc;

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

type RecordedSpans = Arc<Mutex<Vec<(&'static str, bool, Option<String>)>>>;

/// Records each span that `node` emits as its command, whether it has a parent, and its error code.
fn listen(node: &Node) -> RecordedSpans {
    let recorded = RecordedSpans::default();
    let spans = recorded.clone();
    node.on_span(move |span| {
        spans.lock().push((span.command, span.parent.is_some(), span.error.map(str::to_owned)));
    });
    recorded
}

#[test]
fn traceparent_parsing_follows_w3c_spec() {
    let parent = TraceParent::parse(PARENT.as_bytes()).expect("the example from the specification is valid");
    assert_eq!((parent.trace[0], parent.trace[15], parent.span[0], parent.span[7]), (0x0a, 0x9c, 0xb7, 0x31));
    assert!(parent.is_sampled);
    assert!(!TraceParent::parse(PARENT.replace("-01", "-00").as_bytes()).expect("valid").is_sampled);
    // A later version may have additional fields.
    let later = PARENT.replacen("00", "01", 1) + "-more";
    assert_eq!(TraceParent::parse(later.as_bytes()), Ok(parent));
    let wrong = [
        String::new(),
        "00".into(),
        PARENT[..54].into(),
        format!("{PARENT}-more"),
        PARENT.replacen("00", "ff", 1),
        PARENT.to_uppercase(),
        PARENT.replace('-', "_"),
        PARENT.replace("b7ad6b7169203331", "0000000000000000"),
        PARENT.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
        "é".repeat(40),
    ];
    for text in wrong {
        assert!(TraceParent::parse(text.as_bytes()).is_err(), "{text}");
    }
}

#[test]
fn traceparent_applies_to_next_local_or_forwarded_request() {
    let cluster = Cluster::new(2);
    let recorded = listen(&cluster.nodes[0]);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let (here, there) = (key_of(0, 2, 0), key_of(1, 2, 0));
    let parent = format!("CLIENT TRACEPARENT {PARENT}\r\n");
    client.run(&format!("{parent}SET {here} a\r\nSET {here} b\r\nGET {here}"));
    client.run(&format!("{parent}CLIENT ID\r\nINCR {here}\r\n{parent}SET {there} c\r\nGET {there}"));
    client.run(&format!("{parent}MGET {here} {there}"));
    let spans = std::mem::take(&mut *recorded.lock());
    let failed = Some("ERR".into());
    assert_eq!(spans, [("set", true, None), ("incr", true, failed), ("set", true, None), ("mget", true, None)]);

    // A transaction gets a single span, and an unsampled trace gets none.
    client.run(&format!("{parent}MULTI\r\nSET {here} 1\r\nINCR {here}\r\nEXEC\r\nGET {here}"));
    client.run(&format!("{}GET {here}", parent.replace("-01", "-00")));
    assert_eq!(std::mem::take(&mut *recorded.lock()), [("exec", true, None)]);
    assert!(client.run("CLIENT TRACEPARENT 00-1-2-3").starts_with("-ERR invalid traceparent: "));
}

#[test]
fn slow_request_gets_exactly_one_span() {
    let cluster = Cluster::new(2);
    let recorded = listen(&cluster.nodes[0]);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let (here, there) = (key_of(0, 2, 0), key_of(1, 2, 0));
    client.run("CONFIG SET slowlog-log-slower-than 0");
    recorded.lock().clear();
    client.run(&format!("GET {here}\r\nGET {there}\r\nCLIENT TRACEPARENT {PARENT}\r\nGET {here}"));
    client.run(&format!("CLIENT TRACEPARENT {PARENT}\r\nGET {there}"));
    let gets = |has_parent| recorded.lock().iter().filter(|span| span.0 == "get" && span.1 == has_parent).count();
    assert_eq!((gets(false), gets(true)), (2, 2));
}
