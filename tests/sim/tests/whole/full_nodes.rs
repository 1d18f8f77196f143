//! The scenario of full nodes: clients keep writing keys that must not be evicted to small nodes of unequal size.
//!
//! Between bursts of writes, nodes switch over, stop and crash, and partitions move without a check of their size. A
//! node goes down only if the metadata lists another in-sync node for all its partitions, so no acknowledged key may be
//! lost. In the end the keys are deleted, and every replica must return to the in-sync set.

use crate::net::MS;
use crate::steps::{request, request_until_served, until_in_sync, until_no_operation};
use crate::world::World;
use crate::{operator, persistence};
use dcache_protocol::{Eviction, EvictionScope, NamespaceSpec, NodeId};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const EPISODES: usize = 6;
const CLIENTS: usize = 8;
const WRITES_PER_CLIENT: usize = 12;

/// A script that has written is not stopped by a full replica, so it can push that replica out of the in-sync set.
const REPLACE: &str = "redis.call('DEL', KEYS[1]) return redis.call('SET', KEYS[1], ARGV[1])";

/// Returns the memory limit of a node.
pub fn memory_bytes(seed: u64, node: usize) -> u64 {
    if seed % 5 == node as u64 { 1 << 20 } else { 2 << 20 }
}

/// Protects the keys of `spec` in one of the three ways, and sometimes limits the namespace.
pub fn protect(spec: NamespaceSpec, seed: u64) -> NamespaceSpec {
    let spec = NamespaceSpec { memory_max_bytes: seed.is_multiple_of(3).then_some(1 << 20), ..spec };

    match seed % 4 {
        0 => NamespaceSpec { evict: EvictionScope::Expiring, ..spec },
        2 => NamespaceSpec { evict: EvictionScope::Cached, ..spec },
        _ => NamespaceSpec { eviction: Eviction::None, ..spec },
    }
}

/// Returns the nodes that would report to the leader that they have no memory for some replicas.
pub fn out_of_memory(world: &World) -> BTreeSet<NodeId> {
    let processes = world.nodes().filter_map(|node| world.process(node));
    let full = processes.filter(|process| process.with(|core| core.replicator().replication_stats().out_of_memory > 0));
    full.map(|process| process.record.id).collect()
}

/// Runs the scenario, and reports the first violation to the world.
pub async fn run(world: &Rc<World>) {
    match episodes(world).await {
        Ok(()) => world.was_calm.set(true),
        Err(violation) => world.violate(violation),
    }
}

async fn episodes(world: &Rc<World>) -> Result<(), String> {
    until_in_sync(world).await?;

    let mut lengths = BTreeMap::new();
    for _ in 0..EPISODES {
        let written = join_all((0..CLIENTS).map(|_| write_burst(world))).await;
        lengths.extend(written.into_iter().flatten());

        inject_fault(world).await;
        until_no_operation(world).await?;

        for (key, length) in &lengths {
            let reply = request_until_served(world, &["STRLEN", key]).await?;
            if reply != format!(":{length}\r\n") {
                return Err(format!("{key} was acknowledged with {length} bytes, but STRLEN returns {reply:?}"));
            }
        }
    }

    request_until_served(world, &["FLUSHALL"]).await?;
    until_in_sync(world).await?;
    request_until_served(world, &["SET", "s:last", "v"]).await.map(drop)
}

/// Returns the keys that were acknowledged without a TTL, and the lengths of their values.
async fn write_burst(world: &Rc<World>) -> Vec<(String, usize)> {
    let evicts_strings = world
        .metadata()
        .namespaces
        .values()
        .any(|spec| spec.evict == EvictionScope::Cached && spec.eviction != Eviction::None);

    let mut acknowledged = Vec::new();
    for _ in 0..WRITES_PER_CLIENT {
        let key = format!("s:{}", world.next_value());
        let longest = if world.random(0..10) == 0 { 150_000 } else { 30_000 };
        let value = "v".repeat(world.random(1..longest) as usize);

        let is_kept = match world.random(0..6) {
            0 | 1 => request(world, &["EVAL", REPLACE, "1", &key, &value]).await == "+OK\r\n",
            2 => {
                request(world, &["SET", &key, &value, "PX", "3000"]).await;
                world.random(0..2) == 0 && request(world, &["PERSIST", &key]).await == ":1\r\n"
            }
            _ => request(world, &["SET", &key, &value]).await == "+OK\r\n",
        };
        if is_kept && evicts_strings {
            // This turns the string into data, even if a replica has just evicted it.
            let reply = request(world, &["APPEND", &key, "v"]).await;
            let length = reply.strip_prefix(':').and_then(|length| length.trim_end().parse().ok());
            acknowledged.extend(length.map(|length| (key, length)));
        } else if is_kept {
            acknowledged.push((key, value.len()));
        }
    }
    acknowledged
}

async fn inject_fault(world: &Rc<World>) {
    // Let the in-sync sets settle, so that they do not shrink between the check below and the fault.
    sleep(MS * 600).await;

    let node = world.random(0..world.nodes().len() as u64) as usize;
    let id = world.id_of(node);
    let metadata = world.metadata();
    let is_dispensable =
        metadata.table.iter().all(|partition| partition.in_sync.iter().any(|member| member.node != id));

    let kind = world.random(0..5);
    world.note(&format!("fault {kind} on node {node}, dispensable: {is_dispensable}"));
    world.count_fault();
    match kind {
        0 | 1 if is_dispensable => world.crash(node),
        2 if is_dispensable => persistence::stop(world, node).await,
        3 => operator::act(world).await,
        _ => {
            let process = world.process(node).expect("all nodes are running");
            for partition in metadata.partitions_of(id) {
                process.with(|core| core.replicator().hand_over(partition));
            }
        }
    }

    if world.process(node).is_none() {
        sleep(MS * world.random(0..6000) as u32).await;
        world.start(node).await;
    }
    sleep(Duration::from_secs(3)).await;
}
