//! Nodes are killed while partitions move, with real processes.
//!
//! Every acknowledged `strong` write must survive, and every slot must have one owner. The operation must end and
//! report its result, either on its own or once the node is back. Seeded interleavings are in `tests/sim/tests/whole`,
//! and moves without faults are in `growing.rs`.

#![allow(clippy::print_stdout)]

use dcache_harness::admin::{Admin, unbounded};
use dcache_harness::history::{formed_of, seed, survive_rounds};
use dcache_harness::resp::RespClient;
use dcache_harness::*;

use dcache_protocol::operation::{
    MoveStatus, OperationKind, OperationState, OperationStatus, Pace, PlanRequest, StartRequest,
};
use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// The partition count. It is low enough that a debug build moves a good fraction of them both before and after a kill.
const PARTITIONS: u16 = 64;

/// The time to wait for a requested operation to appear before requesting it again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[test]
fn operation_survives_client_disconnect() {
    kill_while_moving("requester", 4, 1, |_, _| Vec::new());
}

#[test]
fn operation_survives_leader_kill() {
    kill_while_moving("the leader", 4, 1, |admin, _| admin.status().leader.into_iter().collect());
}

#[test]
fn operation_survives_source_kill() {
    kill_while_moving("the source", 4, 1, |_, each| vec![each.from[0].clone()]);
}

#[test]
fn operation_survives_target_kill() {
    kill_while_moving("the target", 4, 1, |_, each| vec![target(each)]);
}

/// Uses two replicas per partition, so that one holder survives.
#[test]
fn operation_survives_source_and_target_kill() {
    kill_while_moving("both ends", 5, 2, |_, each| vec![each.from[0].clone(), target(each)]);
}

fn target(each: &MoveStatus) -> String {
    each.to.iter().find(|node| !each.from.contains(node)).unwrap_or(&each.to[0]).clone()
}

/// Alternately adds and drains the last of `count` nodes, killing nodes during each operation.
///
/// `victims` chooses the nodes from a move in progress. At random, they are restarted either as soon as the failure is
/// detected, or after the operation has ended or blocked without them.
fn kill_while_moving(what: &str, count: usize, replicas: usize, victims: impl Fn(&Admin, &MoveStatus) -> Vec<String>) {
    let home = Home::for_failover();
    let names: Vec<String> = (1..=count).map(|n| format!("n{n}")).collect();
    let (newcomer, first) = names.split_last().unwrap();
    let spec = format!(
        "replicas: {replicas}\npartitions: {PARTITIONS}\nnamespaces:\n  - {{name: strong, match: {{prefix: \"s:\"}}, consistency: strong}}\n"
    );
    let mut nodes = formed_of(&home, first.iter().map(|name| Node::start(&home, name, &[])).collect(), &spec);
    nodes.push(Node::start(&home, newcomer, &["--join", &nodes[0].peers]));
    let mut client = RespClient::connect(&nodes[count - 1].gateway);
    wait_until("the new node serves requests", || (client.request(&["GET", "s:none"]) == "$-1\r\n").then_some(()));
    let mut rng = Rng(seed() * 1000 + what.len() as u64);
    survive_rounds(what, &home, &mut nodes, |round, nodes| {
        let admin = Admin::of(&*nodes);
        let holds =
            admin.status().nodes.iter().any(|node| node.name == *newcomer && node.partitions + node.backups > 0);
        let kind = if holds { OperationKind::Drain } else { OperationKind::Add };
        wait_until("it is a member", || {
            let request = PlanRequest { nodes: vec![newcomer.clone()], ..PlanRequest::of(kind) };
            admin.call(admin.control.plan(&request)).ok()
        });
        let begun = begin_and_go(&admin, &nodes[0], kind, newcomer);
        let point = rng.next_u64() % (begun.moves_total * 3 / 4);
        let at = wait_until("enough partitions have moved", || {
            let now = admin.operation(begun.id);
            (now.state.is_over() || now.moves_done >= point && !now.moving.is_empty()).then_some(now)
        });
        let chosen = at.moving.first().map(|each| victims(&admin, each)).unwrap_or_default();
        let killed = Instant::now();
        for node in nodes.iter().filter(|node| chosen.contains(&node.name)) {
            send("KILL", node.process.id());
        }
        let admin = Admin::of(nodes.iter().filter(|node| !chosen.contains(&node.name)));
        let is_late = rng.next_u64().is_multiple_of(2);
        if !chosen.is_empty() {
            wait_until("the failure is detected", || is_noticed(&admin, &chosen, is_late.then_some(begun.id)));
        }
        let back = killed.elapsed();
        for node in nodes.iter_mut().filter(|node| chosen.contains(&node.name)) {
            *node = Node::start(&home, &node.name.clone(), &[]);
        }
        let admin = Admin::of(&*nodes);
        let over = admin.wait_over(begun.id);
        println!(
            "{what}, round {round}: {kind} {}: {} killed at {} of {} moves, back after {back:?}; {} after {:?}: {:?}; {:?}",
            over.id,
            chosen.join(" and "),
            at.moves_done,
            begun.moves_total,
            over.state,
            killed.elapsed(),
            over.why,
            over.notes.iter().map(|note| &note.text).collect::<BTreeSet<_>>(),
        );
        assert!(over.state == OperationState::Done || over.why.is_some(), "{over:#?}");
        admin.wait_healthy();
        admin.every_slot_is_served(nodes);
    });
}

/// Returns `Some` once `nodes` are marked down, or are unreachable if there is no quorum to mark them. If `over` is
/// given and there is a quorum, that operation must also have ended or be blocked.
fn is_noticed(admin: &Admin, nodes: &[String], over: Option<dcache_protocol::operation::OperationId>) -> Option<()> {
    let status = admin.call(admin.control.cluster()).ok()?;
    let is_away = |name: &String| status.nodes.iter().any(|node| node.name == *name && !node.reachable);
    let is_down = |name: &String| {
        status.nodes.iter().any(|node| node.name == *name && node.state == dcache_protocol::NodeState::Down)
    };
    let is_consistent = if status.quorum { nodes.iter().all(is_down) } else { nodes.iter().all(is_away) };
    let waits = |operation: OperationStatus| operation.state.is_over() || operation.held.is_some();
    let is_enough =
        over.filter(|_| status.quorum).is_none_or(|id| admin.call(admin.control.operation(id, false)).is_ok_and(waits));
    (is_consistent && is_enough).then_some(())
}

/// Starts an operation and disconnects without reading the response. Returns the operation once it appears.
fn begin_and_go(admin: &Admin, node: &Node, kind: OperationKind, name: &str) -> OperationStatus {
    let before = admin.call(admin.control.operations()).unwrap().first().map(|operation| operation.id);
    let request = || {
        let mut plan = admin.plan(kind, &[name]);
        // Small moves would all start in one round, and finish before a node is killed.
        plan.moves.iter_mut().for_each(|each| each.bytes = Pace::BATCH_BYTES);
        let request = StartRequest { plan, pace: unbounded(3), force: Vec::new() };
        let body = serde_json::to_string(&request).unwrap();
        let mut stream = TcpStream::connect(&node.control).unwrap();
        let head = format!(
            "POST /v1/operations HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).unwrap();
        Instant::now()
    };
    let mut output = request();
    wait_until("the operation appears", || {
        let newest = admin.call(admin.control.operations()).ok()?.into_iter().next();
        let begun = newest.filter(|newest| Some(newest.id) != before);
        // Failback to a restarted node makes the plan stale. The rejection is never read, so request again after a
        // delay.
        if begun.is_none() && output.elapsed() > RETRY_DELAY {
            output = request();
        }
        begun
    })
}
