//! The scenario of backfills: existing keys get `--replicas 0`, or become replicated, during a fault.
//!
//! Each step writes keys, changes their namespace, injects a fault, and deletes some of the keys. The
//! fault may lose an unreplicated key only by changing its primary, and never a strong key that had a replica.
//! Once the replicas are in sync, switchovers must neither lose a key nor bring a deleted one back.

use crate::net::MS;
use crate::steps::{request, request_until_served, until_in_sync, until_no_operation};
use crate::world::{self, World};
use crate::{operator, persistence};
use dcache_cluster::metadata::Command;
use dcache_protocol::operation::{OperationKind, PlanRequest};
use dcache_protocol::{Match, NamespaceSpec, PartitionId, slot_of};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const EPISODES: usize = 2;
const KEYS: usize = 24;

/// Time after which the metadata reflects a fault.
pub const SETTLING_TIME: Duration = Duration::from_secs(4);

/// An acknowledged write, and the term of its partition at that time.
struct Written {
    key: String,
    term: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    None,
    Switchover,
    Join,
    Stop,
    Crash,
}

/// Runs the scenario, and reports the first violation to the world.
pub async fn run(world: &Rc<World>) {
    for number in 0..EPISODES {
        if let Err(violation) = episode(world, number).await {
            return world.violate(violation);
        }
    }

    if let Err(violation) = absent_replica(world).await {
        return world.violate(format!("after an absence, {violation}"));
    }
    world.was_calm.set(true);
}

/// Deletes keys while they are unreplicated. One node misses both changes, and returns with its outdated copies.
async fn absent_replica(world: &Rc<World>) -> Result<(), String> {
    let spec = NamespaceSpec {
        name: "absent".into(),
        matches: Some(Match::Prefix("absent:".into())),
        ..NamespaceSpec::default_namespace()
    };
    set_namespace(world, spec.clone()).await;
    let mut keys: Vec<String> = write(world, "absent:").await.into_iter().map(|written| written.key).collect();

    let node = world.random(0..world.layout.founders as u64) as usize;
    match world.random(0..2) {
        0 => persistence::stop(world, node).await,
        _ => world::pause(world, node, 3 * SETTLING_TIME),
    }
    sleep(SETTLING_TIME).await;

    set_namespace(world, NamespaceSpec { replicas: Some(0), ..spec.clone() }).await;
    sleep(SETTLING_TIME / 4).await;

    let deleted = keys.split_off(world.random(0..keys.len() as u64 / 2 + 1) as usize);
    for key in &deleted {
        request_until_served(world, &["DEL", key]).await?;
    }
    set_namespace(world, spec).await;

    if world.process(node).is_none() {
        world.start(node).await;
    }
    sleep(SETTLING_TIME).await;
    until_in_sync(world).await?;

    let kept = if world.setting.fills_nodes { &[][..] } else { &keys };
    check_replicas(world, kept, &deleted).await
}

async fn episode(world: &Rc<World>, number: usize) -> Result<(), String> {
    let mut prefix = format!("r{number}:");
    let mut spec = NamespaceSpec {
        name: format!("r{number}"),
        matches: Some(Match::Prefix(prefix.clone())),
        ..NamespaceSpec::default_namespace()
    };
    set_namespace(world, spec.clone()).await;
    sleep(SETTLING_TIME).await;

    let mut deleted = Vec::new();
    for replicas in [Some(0), None] {
        // Either the namespace changes, or a new one with a longer prefix takes its keys.
        spec.replicas = replicas;
        if world.random(0..2) == 0 {
            prefix.push_str("a:");
            spec.name.push('a');
            spec.matches = Some(Match::Prefix(prefix.clone()));
        }

        let key_prefix = format!("r{number}:a:a:");
        let (fault, kept) = change(world, &spec, &key_prefix, &mut deleted).await?;

        // Skip some checks, so that the next change finds whatever this one has left on the replicas.
        if replicas.is_none() || world.random(0..2) == 0 {
            let checked = check_replicas(world, &kept, &deleted).await;
            checked.map_err(|violation| format!("after {fault:?} and replicas {replicas:?}, {violation}"))?;
        }
    }
    Ok(())
}

/// Writes keys, applies `spec` during a fault, and adds half of the keys to `deleted`. Returns the fault, and the keys
/// that the replicas must now have.
async fn change(
    world: &Rc<World>,
    spec: &NamespaceSpec,
    key_prefix: &str,
    deleted: &mut Vec<String>,
) -> Result<(Fault, Vec<String>), String> {
    until_in_sync(world).await?;
    let strong = write(world, "s:").await;
    let mut cached = write(world, key_prefix).await;

    // On small nodes, a replica can run out of memory during those writes.
    let replicated: Vec<&Written> = strong.iter().filter(|written| has_replica(world, &written.key)).collect();
    assert!(world.setting.fills_nodes || replicated.len() == strong.len());

    let faults = [Fault::None, Fault::Switchover, Fault::Join, Fault::Stop, Fault::Crash];
    let fault = faults[world.random(0..faults.len() as u64) as usize];
    let apply = async {
        // A new namespace may become replicated before the nodes have moved its keys to it.
        if world.random(0..4) == 0 {
            set_namespace(world, NamespaceSpec { replicas: Some(0), ..spec.clone() }).await;
        }

        sleep(MS * world.random(0..40) as u32).await;
        set_namespace(world, spec.clone()).await;
    };
    tokio::join!(apply, inject(world, fault));

    for written in cached.drain(..cached.len() / 2) {
        request_until_served(world, &["DEL", &written.key]).await?;
        deleted.push(written.key);
    }
    sleep(SETTLING_TIME).await;
    until_no_operation(world).await?;

    for Written { key, .. } in replicated {
        if !exists(world, key).await? {
            return Err(format!("the strong key {key} is lost after {fault:?}"));
        }
    }

    // Small nodes evict the cached keys, and have no room for all replicas until the strong keys are deleted.
    let is_full = world.setting.fills_nodes;
    for written in &strong {
        request_until_served(world, &["DEL", &written.key]).await?;
    }
    until_in_sync(world).await?;

    let mut kept = Vec::new();
    for Written { key, term } in cached.into_iter().filter(|_| !is_full) {
        let has_new_primary = fault != Fault::None && world.term_of(&key) != term;
        match exists(world, &key).await? {
            true if spec.replicas.is_none() => kept.push(key),
            true => {}
            false if has_new_primary => {}
            false => return Err(format!("{key} is lost on its primary after {fault:?}")),
        }
    }

    Ok((fault, kept))
}

/// Switches each node over in turn, so that replicas serve the keys.
async fn check_replicas(world: &Rc<World>, kept: &[String], deleted: &[String]) -> Result<(), String> {
    for node in world.nodes() {
        switch_over(world, node);
        sleep(Duration::from_secs(1)).await;
        until_in_sync(world).await?;

        for key in kept {
            if !exists(world, key).await? {
                return Err(format!("{key} is lost in a switchover of node {node}"));
            }
        }
        for key in deleted {
            if exists(world, key).await? {
                return Err(format!("{key} came back in a switchover of node {node}"));
            }
        }
    }
    Ok(())
}

pub async fn inject(world: &Rc<World>, fault: Fault) {
    let longest_delay = if world.random(0..2) == 0 { 60 } else { 400 };
    let delay = MS * world.random(0..longest_delay) as u32;
    let node = world.random(0..world.layout.founders as u64) as usize;

    if fault == Fault::Join {
        return join(world).await;
    }

    sleep(delay).await;
    world.note(&format!("{fault:?} of node {node}"));
    world.count_fault();
    match fault {
        Fault::None | Fault::Join => {}
        Fault::Switchover => switch_over(world, node),
        Fault::Stop => persistence::stop(world, node).await,
        Fault::Crash => world.crash(node),
    }

    if world.process(node).is_none() {
        sleep(MS * world.random(0..4000) as u32).await;
        world.start(node).await;
    }
}

/// Adds the last node and rebalances. If it has already joined, issues a random operation instead.
async fn join(world: &Rc<World>) {
    let node = world.layout.founders;
    if world.process(node).is_some() {
        return operator::act(world).await;
    }

    world.start(node).await;
    for _ in 0..1000 {
        if world.knows(world.id_of(node)) {
            break;
        }
        sleep(MS * 10).await;
    }

    let rebalance = operator::start(world, &world.metadata(), &PlanRequest::of(OperationKind::Rebalance));
    if let (Some(command), Some(process)) = (rebalance, world.process(0)) {
        process.propose(command).await;
    }
}

fn switch_over(world: &World, node: usize) {
    let Some(process) = world.process(node) else { return };

    for partition in world.metadata().partitions_of(world.id_of(node)) {
        process.with(|core| core.replicator().hand_over(partition));
    }
}

/// Proposes `spec` through random nodes until it is committed.
async fn set_namespace(world: &Rc<World>, spec: NamespaceSpec) {
    world.note(&format!("namespace {} gets replicas {:?}", spec.name, spec.replicas));

    for _ in 0..100 {
        if world.metadata().namespaces.get(&spec.name) == Some(&spec) {
            return;
        }

        let node = world.random(0..world.layout.founders as u64) as usize;
        if let Some(process) = world.process(node) {
            let command = Command::SetNamespace { spec: Box::new(spec.clone()) };
            process.propose(command).await;
        }
        sleep(MS * 50).await;
    }
    world.violate(format!("namespace {} cannot be changed", spec.name));
}

/// Writes new keys that start with `prefix`, and returns those that were acknowledged.
async fn write(world: &Rc<World>, prefix: &str) -> Vec<Written> {
    let longest = if world.setting.fills_nodes { 150_000 } else { 30_000 };
    let mut acknowledged = Vec::new();

    for _ in 0..KEYS {
        let key = format!("{prefix}{}", world.next_value());
        let value = "v".repeat(world.random(1..longest) as usize);

        // Every way of protecting the strong keys covers an appended string.
        if request(world, &["APPEND", &key, &value]).await == format!(":{}\r\n", value.len()) {
            acknowledged.push(Written { term: world.term_of(&key), key });
        }
    }
    acknowledged
}

fn has_replica(world: &World, key: &str) -> bool {
    let metadata = world.metadata();
    let partition = PartitionId::of(slot_of(key.as_bytes()), metadata.partitions);

    metadata.table[partition.index()].in_sync.len() > 1
}

async fn exists(world: &Rc<World>, key: &str) -> Result<bool, String> {
    let reply = request_until_served(world, &["EXISTS", key]).await?;
    Ok(reply == ":1\r\n")
}
