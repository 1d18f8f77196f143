//! Targeted faults for the invalidation rules, which random faults rarely exercise.
//!
//! A primary whose invalidation clock is far ahead accepts a write while its replica lags. The primary is then cut off
//! or killed just as the write is invalidated. There is only one client, so any value that it reads afterwards is
//! stale.

use crate::connection::Connection;
use crate::net::{MS, now};
use crate::world::{CALM_FROM, World, cut, start_after};
use dcache_protocol::slot_of;
use std::rc::Rc;
use tokio::time::sleep;

const OK: &str = "+OK\r\n";

/// The number of keys in the namespace with a fill guard. It is high enough to put some on every node.
const FILLED_KEYS: u64 = 6;

pub async fn run(world: Rc<World>) {
    while now() + MS * 4000 < CALM_FROM {
        sleep(MS * world.random(500..1500) as u32).await;
        attempt(&world).await;
    }
}

async fn request(world: &Rc<World>, node: usize, args: &[&str]) -> Option<String> {
    let reply = Connection::open(world.process(node)?).request(args, MS * 5000).await;
    world.note(&format!("{args:?} at node {node}: {reply:?}"));
    reply
}

async fn assert_gone(world: &Rc<World>, keys: &[String]) {
    for (node, key) in world.nodes().flat_map(|node| keys.iter().map(move |key| (node, key))) {
        world.invalidated.borrow_mut().reads += 1;
        if request(world, node, &["GET", key]).await.is_some_and(|reply| reply == "$3\r\nold\r\n") {
            world.violate(format!("{key} was read at node {node} after its invalidation"));
        }
    }
}

/// Runs the scenario once. Returns `None` if a step was rejected, which makes the attempt inconclusive.
async fn attempt(world: &Rc<World>) -> Option<()> {
    let name = world.next_value() * 1000 + world.random(0..1000);
    let key = format!("{}:{name}", ["s", "e", "a"][world.random(0..3) as usize]);
    let view = world.nodes().find_map(|node| world.process(node))?.core.view();
    let config = view.metadata.of_slot(slot_of(key.as_bytes()));
    let primary = world.index_of(config.primary?.node)?;
    let replica =
        config.in_sync.iter().filter_map(|member| world.index_of(member.node)).find(|node| *node != primary)?;
    let target = world.nodes().find(|node| ![primary, replica].contains(node))?;

    // Cause misses whose fills arrive after the invalidation. Every second key is deleted instead of invalidated.
    let filled: Vec<String> = (0..FILLED_KEYS).map(|number| format!("f:{name}:{number}")).collect();
    for key in &filled {
        request(world, target, &["GET", key]).await?;
    }
    for key in filled.iter().step_by(2) {
        request(world, replica, &["DEL", key]).await.filter(|reply| reply == ":0\r\n")?;
    }

    let logical_time = world.process(primary)?.core.engine().invalidations().clock() + 1000;
    world.process(primary)?.core.engine().invalidations().raise(logical_time);
    if world.random(0..3) > 0 {
        cut(world, |from, to| (from, to) == (primary, replica), MS * 100);
    }
    request(world, primary, &["SET", &key, "old", "TAGS", "1", "t"]).await.filter(|reply| reply == OK)?;
    match world.random(0..3) {
        0 => cut(world, |from, to| (from, to) == (target, primary), MS * 2500),
        1 => cut(world, |_, to| to == primary, MS * 500),
        _ => {}
    }
    if world.random(0..4) > 0 {
        tokio::task::spawn_local(lose_once_replicated(world.clone(), primary, replica, key.clone()));
    }
    let page = format!("e:page:{name}");
    let compose = async {
        sleep(MS * world.random(0..4) as u32).await;
        request(world, replica, &["SET", &page, "old", "TAGSOF", "1", &key]).await
    };
    let (invalidated, _) = tokio::join!(request(world, target, &["INVALIDATE", "TAG", "t"]), compose);
    invalidated.filter(|reply| reply == OK)?;
    world.invalidated.borrow_mut().completed += 1;
    // Wait before reading, because a read on the primary would also remove the entry from its replica.
    sleep(MS * 300).await;
    assert_gone(world, &[key, page]).await;

    for (key, tag) in filled.iter().zip(["other", "t"].iter().cycle()) {
        request(world, replica, &["SET", key, "old", "TAGS", "1", tag]).await.filter(|reply| reply == OK)?;
    }
    // A possibly stale fill lives for 2 s. Allow extra time for clock drift.
    sleep(MS * 2200).await;
    assert_gone(world, &filled).await;
    Some(())
}

/// Kills the primary as soon as its replica has the key.
async fn lose_once_replicated(world: Rc<World>, primary: usize, replica: usize, key: String) {
    let slot = slot_of(key.as_bytes()).number();
    let has_key = |core: &dcache_core::Node| core.engine().lock(slot).peek(0, key.as_bytes(), 0).is_some();
    let until = now() + MS * 250;
    while now() < until && !world.process(replica).is_some_and(|process| has_key(&process.core)) {
        sleep(MS).await;
    }
    if now() < CALM_FROM {
        cut(&world, |from, _| from == primary, MS * 100);
        world.crash(primary);
        start_after(&world, primary, MS * world.random(200..3500) as u32);
    }
}
