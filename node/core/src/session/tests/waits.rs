//! Tests that latency includes all the time that a client waits: in the queue, for another node and for replicas.

use super::fixture::{Cluster, key_of, pass};
use super::held::primary;
use crate::node::Node;
use crate::session::{Session, Step};
use dcache_protocol::client_errors::ErrorRow;
use dcache_protocol::peer::ServedTimes;
use dcache_protocol::usage::{SlowLogReason, SlowRequest, StageTimes};
use dcache_replication::commit_wait::HeldReplies;
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::Arc;
use std::time::Duration;

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Returns the number of calls to `command` and their total latency.
fn waited(node: &Node, command: &str) -> (u64, Duration) {
    let found = node.latencies_by_command().into_iter().find(|(name, ..)| *name == command);
    let (_, totals, latencies) = found.expect("the command was called");
    assert_eq!(totals.calls, latencies.count());
    (totals.calls, Duration::from_nanos(totals.nanoseconds))
}

fn slow(node: &Node, which: SlowLogReason) -> Vec<SlowRequest> {
    node.slow_requests(which, 10).items
}

#[test]
fn held_reply_is_timed_when_released() {
    let (node, _) = primary();
    let key = key_of(0, 2, 0);
    let mut session =
        Session::new(&node, ListenerKind::Cluster, 0, "192.0.2.1:1".into(), "10.0.0.1:7400".into(), Arc::new(|| {}));
    let (input, mut out) = (format!("SET {key} v\r\nSET {key} w\r\nPING\r\n"), Vec::new());
    let advance = session.advance(&node, input.as_bytes(), &mut out);
    let mut held =
        HeldReplies::new(out, advance.commit_waits, node.replication(), &(Arc::new(|| {}) as _)).of(advance.held);
    pass(ms(400));
    assert!(!held.settle(node.replication()));
    held.give_up();
    node.on_requests_completed(held.take_requests());
    assert_eq!(waited(&node, "set"), (2, ms(800)));
    assert_eq!(waited(&node, "ping"), (1, ms(0)));
    let [found] = &slow(&node, SlowLogReason::Waited)[..] else {
        panic!("requests that were timed together share one entry")
    };
    let stages = StageTimes { replication_us: 400_000, ..StageTimes::default() };
    assert_eq!((&*found.request, found.value, found.stages), (&*format!("SET {key} <1 B>"), 400_000, Some(stages)));
    assert!(slow(&node, SlowLogReason::Slow).is_empty(), "no request was slow to execute");
    assert_eq!(node.stats().stages().replication, ms(800));
    let errors = node.client_errors().items;
    let [ErrorRow { kind, command, count: 2, .. }] = &errors[..] else { panic!("{errors:?}") };
    assert_eq!((&**kind, &**command), ("TIMEOUT", "set"));
}

#[test]
fn paused_request_latency_includes_queue_time() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let (mut client, mut other) = (cluster.client(0, ListenerKind::Gateway), cluster.client(0, ListenerKind::Gateway));
    other.run("CLIENT PAUSE 50 ALL");
    client.run("GET a\r\nGET b\r\nPING");
    let (gets, time) = waited(node, "get");
    assert!(gets == 2 && (ms(100)..ms(110)).contains(&time), "{time:?}");
    client.run("GET c");
    assert_eq!(waited(node, "get"), (3, time));
    let found = slow(node, SlowLogReason::Waited);
    assert_eq!(found.len(), 2, "one entry per command: {found:?}");
    assert!(found.iter().all(|found| found.stages.is_some_and(|stages| stages.queue_us == found.value)), "{found:?}");
}

#[test]
fn slow_log_separates_remote_execution_from_waiting() {
    let cluster = Cluster::new(2);
    let node = &cluster.nodes[0];
    let key = key_of(1, 2, 0);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut request = |times: Option<ServedTimes>| {
        let mut out = Vec::new();
        let advance = client.session.advance(node, format!("GET {key}\r\n").as_bytes(), &mut out);
        let Step::Forward(mut pending_reply) = advance.step else { panic!("{:?}", advance.step) };
        pass(ms(30));
        times.into_iter().for_each(|times| pending_reply.served_in(times));
        pending_reply.finish(node, vec![Ok(b"$-1\r\n".to_vec())], &mut out);
    };
    request(None);
    request(Some(ServedTimes { run_us: 20_000, ..ServedTimes::default() }));
    assert_eq!(waited(node, "get"), (2, ms(60)));
    let stages = |which| slow(node, which).iter().filter_map(|found| found.stages).collect::<Vec<_>>();
    assert_eq!(stages(SlowLogReason::Waited), [StageTimes { node_us: 30_000, ..StageTimes::default() }]);
    assert_eq!(stages(SlowLogReason::Slow), [StageTimes { run_us: 20_000, node_us: 10_000, ..StageTimes::default() }]);
}
