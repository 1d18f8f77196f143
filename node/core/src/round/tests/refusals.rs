//! A write that the node refuses undoes the whole script or transaction, wherever its keys are.

use crate::gateway::Served;
use crate::tests::fixture::{self, Cluster, key_of};
use crate::{Config, Node};
use dcache_protocol::Consistency;
use dcache_protocol::Eviction;
use dcache_protocol::namespace::DEFAULT;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::resp::value::encode_request;
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use dcache_state::sub_request::ForwardError;
use std::sync::Arc;
use std::time::Duration;

const NODES: usize = 2;

fn cluster_without_eviction() -> Cluster {
    nodes_without_eviction(NODES)
}

pub(super) fn nodes_without_eviction(nodes: usize) -> Cluster {
    let mut metadata = fixture::metadata(nodes);
    let namespace = metadata.namespaces.get_mut(DEFAULT).expect("it always exists");
    namespace.eviction = Eviction::None;
    namespace.memory_max_bytes = Some(256 << 10);

    Cluster::of((0..nodes).map(|number| fixture::node(number, &metadata)).collect())
}

#[test]
fn lack_of_memory_undoes_earlier_writes() {
    let script = "redis.call('LPOP', KEYS[1]) redis.pcall('SET', KEYS[2], ARGV[1]) return 1";
    let large = "x".repeat(512 << 10);

    for (source, target) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let cluster = cluster_without_eviction();
        let queue = key_of(source, NODES, 0);
        let job = key_of(target, NODES, 1);
        let mut client = cluster.client(0, Gateway);
        assert_eq!(client.call(&["RPUSH", &queue, "job"]), ":1\r\n");

        let reply = client.call(&["EVAL", script, "2", &queue, &job, &large]);
        assert!(reply.starts_with("-OOM"), "from {source} to {target}: {reply}");
        assert_eq!(client.call(&["LLEN", &queue]), ":1\r\n", "from {source} to {target}");

        client.call(&["MULTI"]);
        client.call(&["LPOP", &queue]);
        client.call(&["SET", &job, &large]);
        let reply = client.call(&["EXEC"]);
        assert!(reply.starts_with("-EXECABORT") && reply.contains("OOM"), "from {source} to {target}: {reply}");
        assert_eq!(client.call(&["LLEN", &queue]), ":1\r\n", "from {source} to {target}");
    }
}

#[test]
fn refusal_after_a_flush_does_not_claim_an_abort() {
    for (nodes, owner) in [(1, 0), (2, 0), (2, 1)] {
        let cluster = nodes_without_eviction(nodes);
        let key = key_of(owner, nodes, 0);
        let mut client = cluster.client(0, Gateway);
        client.call(&["SET", &key, "old"]);

        client.call(&["MULTI"]);
        client.call(&["SET", &key, "new"]);
        client.call(&["FLUSHDB"]);
        client.call(&["SET", &key, &"x".repeat(512 << 10)]);
        let reply = client.call(&["EXEC"]);

        assert!(reply.starts_with("*3\r\n+OK\r\n+OK\r\n-OOM"), "node {owner} of {nodes}: {reply}");
        assert_eq!(client.call(&["EXISTS", &key]), ":0\r\n", "node {owner} of {nodes}");
    }
}

#[test]
fn refused_rename_keeps_its_source() {
    let cluster = cluster_without_eviction();
    let source = key_of(0, NODES, 0);
    let target = key_of(0, NODES, 1);
    let mut client = cluster.client(0, Gateway);
    assert_eq!(client.call(&["SET", &source, &"x".repeat(100 << 10)]), "+OK\r\n");

    let mut metadata = (*cluster.nodes[0].view().metadata).clone();
    metadata.namespaces.get_mut(DEFAULT).expect("it always exists").memory_max_bytes = Some(64 << 10);
    cluster.publish(&metadata);

    let reply = client.call(&["RENAME", &source, &target]);
    assert!(reply.starts_with("-OOM"), "{reply}");
    assert_eq!(client.call(&["STRLEN", &source]), ":102400\r\n");
}

#[test]
fn refused_mset_on_one_node_sets_no_key() {
    let cluster = cluster_without_eviction();
    let first = key_of(0, NODES, 0);
    let second = key_of(0, NODES, 1);
    let mut client = cluster.client(0, Gateway);

    let reply = client.call(&["MSET", &first, "small", &second, &"x".repeat(512 << 10)]);
    assert!(reply.starts_with("-OOM"), "{reply}");
    assert_eq!(client.call(&["EXISTS", &first]), ":0\r\n");
}

#[test]
fn undone_write_aborts_no_transaction() {
    let script = "redis.call('SET', KEYS[1], 0) redis.call('SET', KEYS[2], ARGV[1])";
    let large = "x".repeat(512 << 10);

    for (owner, other_owner) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let counter = key_of(owner, NODES, 0);
        let other = key_of(other_owner, NODES, 1);
        let refused: [&[&[&str]]; 3] = [
            &[&["EVAL", script, "2", &counter, &other, &large]],
            &[&["MSET", &counter, "0", &other, &large]],
            &[&["MULTI"], &["SET", &counter, "0"], &["SET", &other, &large], &["EXEC"]],
        ];

        for requests in refused {
            let cluster = cluster_without_eviction();
            let mut watcher = cluster.client(0, Gateway);
            watcher.call(&["WATCH", &counter]);

            let mut writer = cluster.client(0, Gateway);
            let replies: String = requests.iter().map(|request| writer.call(request)).collect();
            assert!(replies.contains("OOM"), "{replies}");

            watcher.call(&["MULTI"]);
            watcher.call(&["INCR", &counter]);
            assert_eq!(watcher.call(&["EXEC"]), "*1\r\n:1\r\n", "{} on {owner} and {other_owner}", requests[0][0]);
        }
    }
}

#[test]
fn node_failure_before_a_flush_undoes_the_script() {
    let cluster = Cluster::new(NODES);
    let key = key_of(0, NODES, 0);
    let mut client = cluster.client(0, Gateway);

    // The script restarts at its flush, and waits for the slots of the other node.
    cluster.set_stopped(1, true);
    let script = client.start(&["EVAL", "redis.call('SET', KEYS[1], 1) redis.call('FLUSHDB')", "1", &key]);
    cluster.run_until(|| true);

    let mut metadata = fixture::metadata(NODES);
    metadata.nodes.get_mut(&fixture::id(1)).expect("a member").state = dcache_protocol::NodeState::Down;
    metadata.epoch.0 += 1;
    cluster.publish(&metadata);
    cluster.run_until(|| script.job().is_some_and(|job| job.reply.is_settled()));

    let reply = client.finish(script);
    assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
    assert_eq!(client.request(&format!("EXISTS {key}")), ":0|");
}

#[test]
fn short_stall_does_not_tear_a_flushing_script() {
    let cluster = Cluster::new(NODES);
    let (local, remote) = (key_of(0, NODES, 0), key_of(1, NODES, 0));
    let mut client = cluster.client(0, Gateway);
    client.request(&format!("SET {remote} 1"));

    cluster.set_stopped(1, true);
    let source = "redis.call('SET', KEYS[1], 1) return redis.call('FLUSHDB')";
    let script = client.start(&["EVAL", source, "1", &local]);
    cluster.run_until(|| true);
    cluster.set_stopped(1, false);
    while cluster.hop() {}

    // The script holds all slots, and has yet to run.
    cluster.set_stopped(0, true);
    let until = cluster.nodes[1].now() + Duration::from_millis(400);
    cluster.run_until(|| cluster.nodes[1].now() >= until);
    cluster.set_stopped(0, false);
    cluster.run_until(|| script.job().is_some_and(|job| job.reply.is_settled()));

    assert_eq!(client.finish(script), "+OK|");
    assert_eq!(client.request(&format!("EXISTS {local} {remote}")), ":0|");
}

#[test]
fn script_of_a_failed_gateway_is_not_retried() {
    let cluster = Cluster::new(NODES);
    let (local, remote) = (key_of(0, NODES, 0), key_of(1, NODES, 0));
    let script = "redis.call('SET', KEYS[1], 1) redis.call('SET', KEYS[2], 1)";
    let mut request = Vec::new();
    encode_request(&["EVAL", script, "2", &local, &remote], &mut request);

    cluster.broken.borrow_mut().insert(fixture::id(1), ForwardError::NotOwner);
    let node = &cluster.nodes[0];
    let served = node.serve_peer(0, DataHeader::default(), &request, &mut Vec::new(), &mut Vec::new());
    let Served::Later(job) = served else { panic!("the script needs another node") };
    node.submit(0, &job, Arc::new(|| {}));
    cluster.run_until(|| true);
    assert!(!job.reply.is_settled(), "the script waits for its second key");

    job.abandon();
    cluster.broken.borrow_mut().clear();
    cluster.run_until(|| job.reply.is_settled());

    assert_eq!(cluster.client(0, Gateway).request(&format!("EXISTS {local} {remote}")), ":0|");
}

#[test]
fn only_idempotent_requests_run_without_undo_data() {
    let mut metadata = fixture::metadata(NODES);
    metadata.namespaces.get_mut(DEFAULT).expect("it always exists").consistency = Consistency::Strong;
    let [small, large] = [0, 1].map(|node| key_of(node, NODES, 0));

    let transaction = |write: &str| format!("MULTI\r\n{write} {small} 1\r\nDEL {large}\r\nEXEC");
    let script = |write: &str| {
        format!("EVAL \"redis.call('{write}', KEYS[1], 1) return redis.call('DEL', KEYS[2])\" 2 {small} {large}")
    };

    for request in [&transaction as &dyn Fn(&str) -> String, &script] {
        let configs = (0..NODES).map(|number| Config { memory_bytes: 512 << 20, ..fixture::config(number) });
        let cluster = Cluster::of(configs.map(|config| Node::new(config, Arc::new(metadata.clone()))).collect());
        cluster.publish(&metadata);
        let mut client = cluster.client(0, Gateway);
        assert_eq!(client.request(&format!("SETRANGE {large} 70000000 x")), ":70000001|");

        let refusal = client.request(&request("RPUSH"));
        assert!(refusal.contains("too much data to be undone"), "{refusal}");
        assert_eq!(client.request(&format!("EXISTS {small}\r\nEXISTS {large}")), ":0|:1|");

        // After a failure, the result of these could decide otherwise about the deletion.
        for dependent in ["SETNX", "SISMEMBER"] {
            let refusal = client.request(&request(dependent));
            assert!(refusal.contains("too much data to be undone"), "{dependent}: {refusal}");
        }

        assert!(client.request(&request("SADD")).ends_with(":1|"));
        assert_eq!(client.request(&format!("EXISTS {small}\r\nEXISTS {large}")), ":1|:0|");
    }
}
