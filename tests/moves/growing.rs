//! Partition moves under load, with real processes: a cluster grows and shrinks, and large values and full slots move.
//!
//! No value may be lost or wrong, and no client may see an error. Node failures during moves are tested in `killed.rs`.
//!
//! `DCACHE_MOVE_KEYS` and `DCACHE_MOVE_PARTITIONS` scale the test up from its small defaults, and `DCACHE_MOVE_MEMORY`
//! sets each node's memory limit (`5GiB` for 2 million keys). Latencies are printed but not checked.

#![allow(clippy::print_stdout)]

use dcache_harness::admin::{Admin, unbounded};
use dcache_harness::contend::Contended;
use dcache_harness::history::{History, formed_of, number, wait_until_healthy};
use dcache_harness::load::{Load, NAMESPACES};
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;

use dcache_protocol::operation::{OperationKind, Pace, Plan};
use dcache_protocol::slot_of;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

fn started(home: &Home, names: &[&str], args: &[&str]) -> Vec<Node> {
    names.iter().map(|name| Node::start(home, name, args)).collect()
}

/// Starts a node and waits until it has joined and serves requests. It holds no partitions yet.
fn joined(home: &Home, name: &str, nodes: &[Node], args: &[&str]) -> Node {
    let node = Node::start(home, name, &[args, &["--join", &nodes[0].peers]].concat());
    let mut client = RespClient::connect(&node.gateway);
    wait_until("the new node serves requests", || (client.request(&["GET", "s:none"]) == "$-1\r\n").then_some(()));
    node
}

#[test]
fn scaling_is_invisible_to_clients() {
    grow_and_shrink(1);
}

#[test]
fn scaling_without_replicas_is_invisible_to_clients() {
    grow_and_shrink(0);
}

/// Scales a cluster from 3 nodes to 4, 6, 5 and back to 3, under load.
fn grow_and_shrink(replicas: usize) {
    let home = Home::for_failover();
    let partitions = number("DCACHE_MOVE_PARTITIONS", 128);
    let spec = format!("replicas: {replicas}\npartitions: {partitions}\n{NAMESPACES}");
    let memory = std::env::var("DCACHE_MOVE_MEMORY").unwrap_or("256MiB".into());
    let args = ["--memory", &memory];
    let mut nodes = formed_of(&home, started(&home, &["n1", "n2", "n3"], &args), &spec);
    let load = Load::new(number("DCACHE_MOVE_KEYS", 1200) as usize, &nodes);
    let (history, contended) = (History::new("s:", &nodes), Contended::begin("s:contended:", &nodes));
    let mut spans = vec![];
    let mut quiet = Instant::now();
    load.run(|| {
        contended.run(&history, || {
            for (kind, names) in [
                (OperationKind::Add, vec!["n4"]),
                (OperationKind::Add, vec!["n5", "n6"]),
                (OperationKind::Remove, vec!["n6"]),
                (OperationKind::Remove, vec!["n4", "n5"]),
            ] {
                if kind == OperationKind::Add {
                    for name in &names {
                        nodes.push(joined(&home, name, &nodes, &args));
                        load.use_node(nodes.last().unwrap());
                    }
                } else {
                    let leave = |node: &&Node| names.contains(&node.name.as_str());
                    nodes.iter().filter(leave).for_each(|node| load.leave_node(node));
                }
                let began = Instant::now();
                let plan = operate(&nodes, kind, &names, replicas);
                spans.push((
                    format!("{kind} {}, {} moves", names.join(" and "), plan.moves.len()),
                    quiet,
                    began,
                    Instant::now(),
                ));
                if kind == OperationKind::Remove {
                    let gone = nodes.extract_if(.., |node| names.contains(&node.name.as_str()));
                    gone.for_each(|mut node| assert_eq!(node.process.wait(), 0, "{}", node.log()));
                }
                nodes.iter().for_each(|node| wait_until_healthy(&home, node));
                quiet = Instant::now();
            }
        });
    });
    let times = load.times();
    for (what, quiet, began, ended) in spans {
        println!("{what}: {:?}", ended - began);
        load.report_latency("before", quiet, began, &times);
        load.report_latency("during", began, ended, &times);
    }
    let what = format!("3, 4, 6, 5, 3 nodes with {replicas} replicas");
    load.must_be_right(&what);
    contended.must_be_linearizable(&what);
    Admin::of(&nodes).every_slot_is_served(&nodes);
}

/// Runs an operation, and asserts that its plan is minimal and that the result matches the plan.
fn operate(nodes: &[Node], kind: OperationKind, names: &[&str], replicas: usize) -> Plan {
    let stays = |node: &&Node| kind != OperationKind::Remove || !names.contains(&node.name.as_str());
    let admin = Admin::of(nodes.iter().filter(stays));
    let before = (admin.call(admin.control.partitions()).unwrap(), admin.held());
    let (plan, operation) = admin.begin(kind, names, unbounded(8));
    is_least(&plan, replicas + 1);
    let done = admin.wait_done(operation.id);
    assert_eq!((done.moves_total, done.moves_done), (plan.moves.len() as u64, plan.moves.len() as u64), "{done:#?}");
    assert_eq!(done.notes, [], "no move was rolled back or delayed");
    let after = (admin.call(admin.control.partitions()).unwrap(), admin.held());
    let primary = |table: &dcache_protocol::control::PartitionTable, number: usize| {
        table.primary[number].map(|place| table.nodes[usize::from(place)].clone()).unwrap()
    };
    let planned: BTreeMap<usize, &String> =
        plan.moves.iter().map(|each| (each.partition.index(), &each.to[0])).collect();
    for number in 0..after.0.primary.len() {
        let was = primary(&before.0, number);
        assert_eq!(primary(&after.0, number), **planned.get(&number).unwrap_or(&&was), "partition {number}");
    }
    let shares = plan.shares.iter().map(|share| (share.node.clone(), (share.primaries_after, share.replicas_after)));
    assert_eq!(after.1, shares.filter(|(_, (_, replicas))| *replicas > 0).collect());
    plan
}

/// Asserts that the plan is balanced to within one partition per node, for both primaries and holders, and that it
/// moves no more than the nodes gain.
fn is_least(plan: &Plan, replicas: usize) {
    let holding = plan.shares.iter().filter(|share| share.replicas_after > 0).count();
    let partitions: usize = plan.shares.iter().map(|share| usize::from(share.primaries_after)).sum();
    let is_share = |have: u16, all: usize| (all / holding..=all.div_ceil(holding)).contains(&usize::from(have));
    for share in plan.shares.iter().filter(|share| share.replicas_after > 0) {
        assert!(is_share(share.primaries_after, partitions), "{share:?} of {partitions}");
        assert!(
            is_share(share.replicas_after, partitions * replicas),
            "{share:?} of {partitions} partitions with {replicas} holders each"
        );
    }
    let gained = |pair: &dyn Fn(&dcache_protocol::operation::PlannedShare) -> (u16, u16)| -> usize {
        plan.shares.iter().map(pair).map(|(before, after)| usize::from(after.saturating_sub(before))).sum()
    };
    let changed = plan.moves.iter().filter(|each| each.from[0] != each.to[0]).count();
    let new = |each: &dcache_protocol::operation::PlannedMove| {
        each.to.iter().filter(|node| !each.from.contains(node)).count()
    };
    let made: usize = plan.moves.iter().map(new).sum();
    println!(
        "{} of {:?}: {} moves, {changed} primaries change, {made} replicas are created",
        plan.kind,
        plan.nodes,
        plan.moves.len()
    );
    assert_eq!(changed, gained(&|share| (share.primaries_before, share.primaries_after)), "primaries that change");
    assert_eq!(made, gained(&|share| (share.replicas_before, share.replicas_after)), "replicas that are created");
}

#[test]
fn large_value_and_full_slot_move_without_blocking() {
    let home = Home::for_failover();
    let memory = format!("{}MiB", 256 + 4 * number("DCACHE_MOVE_LONG_MIB", 32));
    let args = ["--memory", &*memory];
    let spec = format!("partitions: 128\n{NAMESPACES}");
    let mut nodes = formed_of(&home, started(&home, &["n1", "n2", "n3"], &args), &spec);
    nodes.push(joined(&home, "n4", &nodes, &args));
    let long = text(number("DCACHE_MOVE_LONG_MIB", 32) as usize);
    let status = status(&home, &nodes[0]);
    // Both keys belong to n1, whose partitions move to n4 and the other nodes.
    let (long_key, slot) = (key_of(&status, "n1", "s:long:"), key_of(&status, "n1", "s:slot:"));
    let keys = number("DCACHE_MOVE_SLOT_KEYS", 20_000) as usize;
    let mut client = RespClient::connect(&nodes[1].gateway);
    assert_eq!(client.request(&["SET", &long_key, &long]), "+OK\r\n");
    fill(&mut client, &slot, keys);
    let admin = Admin::of(&nodes[1..]);
    admin.wait_healthy();
    let others: Vec<String> = ["n1", "n2", "n3"]
        .iter()
        .flat_map(|name| ["s:", "e:", "n:"].map(|prefix| key_of(&status, name, &format!("{prefix}probe:"))))
        .filter(|key| slot_of(key.as_bytes()) != slot_of(long_key.as_bytes()))
        .collect();
    let addresses: Vec<String> = nodes[1..].iter().map(|node| node.gateway.clone()).collect();
    for (what, pace) in [("as fast as it can", unbounded(16)), ("at the usual pace", Pace::default())] {
        let ((longest, count), took) = probe(&others, &addresses, || {
            let began = Instant::now();
            if what == "as fast as it can" {
                let (_, add) = admin.begin(OperationKind::Add, &["n4"], pace);
                admin.wait_done(add.id);
            }
            let kind = if what == "as fast as it can" { OperationKind::Drain } else { OperationKind::Add };
            let (_, operation) = admin.begin(kind, &["n1"], pace);
            admin.wait_done(operation.id);
            began.elapsed()
        });
        println!("{what}, {took:?}: longest of {count} requests for other keys {longest:?}");
        is_whole(&mut client, &long_key, &long);
        assert_eq!(count_of(&mut client, &slot, keys), keys, "of {slot}");
    }
}

/// Returns text in which every 16-byte block is different. Its length is `mib` times 64 KiB.
fn text(mib: usize) -> String {
    let mut text = String::with_capacity(mib << 20);
    let mut rng = Rng(7);
    for block in 0..mib << 4 {
        let random = rng.next_u64();
        (0..256u64).for_each(|line| text.push_str(&format!("{:016x}", random ^ (block as u64) << 8 ^ line)));
    }
    text
}

fn is_whole(client: &mut RespClient, key: &str, value: &str) {
    client.send(&request(&["GET", key]));
    let reply = client.reply();
    let right = format!("${}\r\n", value.len());
    assert!(reply.starts_with(right.as_bytes()), "{:?}", String::from_utf8_lossy(&reply[..reply.len().min(60)]));
    let is_same = &reply[right.len()..reply.len() - 2] == value.as_bytes();
    assert!(is_same, "{key} has a different value");
}

/// Writes `keys` keys to one slot, in pipelined batches.
fn fill(client: &mut RespClient, slot: &str, keys: usize) {
    let numbers: Vec<usize> = (0..keys).collect();
    for some in numbers.chunks(500) {
        let requests: Vec<u8> =
            some.iter().flat_map(|n| request(&["SET", &of_slot(slot, *n), &format!("value {n}")])).collect();
        client.send(&requests);
        some.iter().for_each(|_| assert_eq!(client.reply(), b"+OK\r\n"));
    }
}

/// Returns the `n`th key in the slot of the key `slot`. The hash tag follows the `s:` prefix, so the key stays in the
/// strong namespace.
fn of_slot(slot: &str, n: usize) -> String {
    format!("s:{{{slot}}}{n}")
}

/// Returns how many of the slot's keys hold the value that `fill` wrote.
fn count_of(client: &mut RespClient, slot: &str, keys: usize) -> usize {
    let numbers: Vec<usize> = (0..keys).collect();
    let mut right = 0;
    for some in numbers.chunks(500) {
        client.send(&some.iter().flat_map(|n| request(&["GET", &of_slot(slot, *n)])).collect::<Vec<u8>>());
        for n in some {
            let value = format!("value {n}");
            right += usize::from(client.reply() == format!("${}\r\n{value}\r\n", value.len()).as_bytes());
        }
    }
    right
}

/// Writes and reads `keys` until `moves` returns. Returns the maximum latency, the number of requests, and the result
/// of `moves`.
fn probe<T>(keys: &[String], addresses: &[String], moves: impl FnOnce() -> T) -> ((Duration, usize), T) {
    let (is_over, longest) = (AtomicBool::new(false), Mutex::new((Duration::ZERO, 0)));
    let result = std::thread::scope(|scope| {
        for (number, address) in addresses.iter().enumerate() {
            let (is_over, longest) = (&is_over, &longest);
            scope.spawn(move || {
                let mut client = RespClient::connect(address);
                let mut turn = 0u64;
                while !is_over.load(SeqCst) {
                    for key in keys {
                        turn += 1;
                        let (key, value) = (format!("{key}{{{key}}}{number}"), turn.to_string());
                        let began = Instant::now();
                        assert_eq!(client.request(&["SET", &key, &value]), "+OK\r\n");
                        let written = began.elapsed();
                        assert_eq!(client.request(&["GET", &key]), format!("${}\r\n{value}\r\n", value.len()));
                        let read = began.elapsed() - written;
                        let mut longest = longest.lock().unwrap();
                        *longest = (longest.0.max(written).max(read), longest.1 + 2);
                    }
                }
            });
        }
        let _over = history::Over(&is_over);
        moves()
    });
    (longest.into_inner().unwrap(), result)
}
