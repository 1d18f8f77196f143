//! A standalone node without I/O, for the benchmarks in this directory.

use dcache_cluster::metadata::Metadata;
use dcache_core::{Clock, Config, ListenerKind, Node, Session};
use dcache_protocol::{Addresses, Incarnation, NodeId, NodeRecord};
use std::sync::Arc;
use std::time::Duration;

/// Returns a node with one worker, and a client's session.
pub fn start(memory_bytes: u64, clock: Clock) -> (Arc<Node>, Session) {
    let config = Config {
        id: NodeId(1),
        incarnation: Incarnation(1),
        workers: 1,
        replication_streams: 1,
        memory_bytes,
        clock,
        clients_max: 10,
        seed: 1,
        hash_seed: None,
        fill_secret: |bytes| bytes.fill(7),
        process_id: 1,
        memory_ceiling_bytes: None,
        renames: Default::default(),
    };
    let node = Node::new(config, Arc::new(Metadata::standalone(record(memory_bytes))));
    node.renew_lease(Duration::from_secs(1000));
    let session =
        Session::new(&node, ListenerKind::Gateway, 0, "127.0.0.1:5".into(), "127.0.0.1:1".into(), Arc::new(|| {}));
    (node, session)
}

fn record(memory_bytes: u64) -> NodeRecord {
    let address = |port: u16| format!("127.0.0.1:{port}");
    NodeRecord {
        addresses: Addresses { gateway: address(1), cluster: address(2), control: address(3), peers: address(4) },
        memory_bytes,
        ..NodeRecord::new(NodeId(1), Incarnation(1), "n1")
    }
}

/// Encodes a request.
pub fn request(args: &[&str]) -> String {
    let args = args.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len()));
    format!("*{}\r\n{}", args.len(), args.collect::<String>())
}
