//! Tracing the requests that match a filter.

use crate::tests::fixture::{Cluster, key_of, pass};
use dcache_protocol::trace::{A_SECOND, TraceFilter};
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

#[test]
fn trace_captures_matching_requests_and_expires() {
    let cluster = Cluster::new(2);
    let node = &cluster.nodes[0];
    let (mut client, mut other) = (cluster.client(0, ListenerKind::Gateway), cluster.client(0, ListenerKind::Gateway));
    client.run("CLIENT SETNAME job");
    let there = key_of(1, 2, 0);
    let by_client = TraceFilter { client: Some("job".into()), ..TraceFilter::default() };
    let by_group = TraceFilter { group: Some("key:*".into()), ..TraceFilter::default() };
    assert!(node.traced(1, by_client.clone()).items.is_empty() && node.traced(2, by_group.clone()).items.is_empty());
    client.run(&format!("SET {there} v\r\nPING\r\nSET a:1 secret"));
    other.run(&format!("GET {there}"));
    let shown = |id, filter: &TraceFilter| {
        let items = node.traced(id, filter.clone()).items;
        items.iter().map(|item| item.request.clone()).collect::<Vec<_>>()
    };
    assert_eq!(shown(1, &by_client), [&*format!("SET {there} <1 B>"), "PING", "SET a:1 <6 B>"]);
    assert_eq!(shown(2, &by_group), [format!("SET {there} <1 B>"), format!("GET {there}")]);

    pass(Duration::from_secs(1));
    client.send(&b"PING\r\n".repeat(A_SECOND as usize + 10));
    let found = node.traced(1, by_client);
    assert_eq!((found.items.len(), found.left_out), (A_SECOND as usize, 10));
    pass(Duration::from_secs(6));
    node.sample();
    assert!(!node.tracer.is_on());
}
