//! `GET /v1/cluster` must never report `healthy` while something is wrong.
//!
//! Each test polls the status throughout a fault, and checks that the other fields of every `healthy` response justify
//! it. The individual findings are defined in `core::health`.

use dcache_harness::admin::{Admin, unbounded};
use dcache_harness::history::{Over, cluster};
use dcache_harness::*;

use dcache_protocol::control::{ClusterStatus, Health};
use dcache_protocol::operation::{OperationKind, OperationState};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

/// Returns whether `status` meets every condition that `healthy` implies.
fn is_sound(status: &ClusterStatus) -> bool {
    let is_whole = status.partitions_in_sync == status.partitions && status.partitions_served == status.partitions;
    let is_quiet = match &status.operation {
        Some(operation) => operation.state == OperationState::Running && operation.held.is_none(),
        None => status.partitions_moving == 0,
    };
    is_whole && is_quiet && status.quorum && status.nodes.iter().all(|node| node.reachable)
}

/// Runs `causes` while polling `node`. Asserts that every `healthy` status is justified, and that at least one status
/// is not `healthy`. `causes` receives the running count of those.
fn watched<T>(node: &Node, causes: impl FnOnce(&AtomicUsize) -> T) -> T {
    let admin = Admin::of([node]);
    let (is_over, sick) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(SeqCst) {
                let status = admin.status();
                assert!(status.health != Health::Healthy || is_sound(&status), "{status:#?}");
                sick.fetch_add(usize::from(status.health != Health::Healthy), SeqCst);
            }
        });
        let _over = Over(&is_over);
        let result = causes(&sick);
        assert!(sick.load(SeqCst) > 0, "the cluster was always reported as healthy");
        result
    })
}

#[test]
fn unhealthy_while_a_replica_is_missing() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    let admin = Admin::of(&nodes[..1]);
    let first = nodes.remove(0);
    watched(&first, |_| {
        send("KILL", nodes[1].process.id());
        assert_ne!(admin.status().health, Health::Healthy, "reported immediately");
        wait_until("its partitions are served without a replica", || {
            let status = admin.status();
            assert_ne!(status.health, Health::Healthy, "{status:#?}");
            let is_missing = status.findings.iter().any(|finding| finding.check == "COPY-02");
            (status.partitions_served == status.partitions && is_missing).then_some(())
        });
        nodes[1] = Node::start(&home, "n3", &[]);
        let status = admin.wait_healthy();
        assert_eq!(status.partitions_in_sync, status.partitions);
    });
}

#[test]
fn unhealthy_only_while_an_operation_is_paused() {
    let home = Home::new();
    // With fewer partitions, the operation could end before it is paused.
    let nodes = ["n1", "n2", "n3"].map(|name| Node::start(&home, name, &[]));
    let nodes = dcache_harness::history::formed_of(&home, nodes.into(), "partitions: 128\n");
    let newcomer = Node::start(&home, "n4", &["--join", &nodes[0].peers]);
    let admin = Admin::of(&nodes[..1]);
    newcomer.wait_until_ready();
    admin.wait_healthy();
    for command in [&["doctor"][..], &["cluster", "status"], &["rebalance", "--plan"]] {
        let outcome = nodes[0].run(&home, command);
        assert!(outcome.text().contains("dcache cluster add n4"), "{outcome:?}");
    }
    watched(&nodes[0], |sick| {
        let (_, add) = admin.begin(OperationKind::Add, &["n4"], unbounded(1));
        let running = admin.status();
        assert_eq!(running.health, Health::Healthy, "{:?}", running.findings);
        assert!(running.findings.iter().any(|finding| finding.check == "OPER-01"), "{:?}", running.findings);
        let paused = admin.call(admin.control.pause_operation(add.id)).unwrap();
        assert_eq!(paused.state, OperationState::Paused);
        wait_until("the moves in progress have finished", || admin.operation(add.id).moving.is_empty().then_some(()));
        let status = admin.status();
        assert_eq!((status.health, status.partitions_moving), (Health::Degraded, 0), "{:?}", status.findings);
        assert!(status.findings.iter().any(|finding| finding.check.starts_with("OPER-")), "{:?}", status.findings);
        wait_until("the poller has seen the pause", || (sick.load(SeqCst) > 0).then_some(()));
        admin.call(admin.control.pace_operation(add.id, &unbounded(16))).unwrap();
        admin.call(admin.control.resume_operation(add.id)).unwrap();
        admin.wait_done(add.id);
        admin.wait_healthy();
    });
    drop(newcomer);
}

#[test]
fn unhealthy_while_a_node_is_unreachable() {
    let home = Home::for_failover();
    let nodes = cluster(&home);
    let admin = Admin::of(&nodes[..1]);
    watched(&nodes[0], |_| {
        send("STOP", nodes[2].process.id());
        let status = admin.status();
        assert!(status.health != Health::Healthy && !status.findings.is_empty(), "reported immediately: {status:#?}");
        wait_until("the node is marked down", || {
            let status = admin.status();
            assert_ne!(status.health, Health::Healthy, "{status:#?}");
            status
                .nodes
                .iter()
                .any(|node| node.name == "n3" && node.state == dcache_protocol::NodeState::Down)
                .then_some(())
        });
        send("CONT", nodes[2].process.id());
        admin.wait_healthy();
    });
}
