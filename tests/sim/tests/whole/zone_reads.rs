//! Checks that pipelines and `MGET` in a namespace with zone reads see exactly their connection's earlier writes.
//!
//! The clients in `client.rs` and `tags.rs` check staleness and invalidations in the same namespace.

use crate::connection::Connection;
use crate::net::{MS, now};
use crate::world::{self, CALM_FROM, Setting, World};
use dcache_protocol::resp::value::Value;
use std::rc::Rc;
use tokio::time::sleep;

/// Writes and reads new keys through `node` until the faults stop.
pub async fn run(world: Rc<World>, node: usize) {
    while now() < CALM_FROM {
        sleep(MS * world.random(20..120) as u32).await;
        attempt(&world, node).await;
    }
}

/// Runs the simulator with zone reads, under random faults and under those that target invalidations.
pub fn check_seed(seed: u64) {
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok();
    let outcome = world::run(seed, Setting { has_zones: true, is_traced, ..Setting::default() });
    assert_eq!(outcome.violation, None, "seed {seed}");
    assert!(outcome.successes.contains_key("own write") && outcome.tagged_reads > 0, "seed {seed}: {outcome:?}");
    let setting = Setting { has_zones: true, targets_invalidation: true, is_traced, ..Setting::default() };
    assert_eq!(world::run(seed, setting).violation, None, "seed {seed}, with targeted faults");
}

/// Returns `None` if a request failed or the primary changed, which makes the attempt inconclusive.
async fn attempt(world: &Rc<World>, node: usize) -> Option<()> {
    let process = world.process(node)?;
    let [mut writer, mut pooled] = [(); 2].map(|()| Connection::open(process.clone()));
    let key = format!("a:own:{}", world.next_value());
    let term = world.term_of(&key);
    let requests = [vec!["EXISTS", &key], vec!["SET", &key, "own"], vec!["EXISTS", &key]];
    let replies = writer.pipeline(world, &requests, MS * 1000).await?;
    let [Value::Integer(before), Value::Simple(_), Value::Integer(after)] = replies[..] else { return None };
    sleep(MS * world.random(0..8).pow(2) as u32).await;
    let values = pooled.request(&["MGET", "a:0", &key, "a:1"], MS * 1000).await?;
    if values.starts_with('-') || world.term_of(&key) != term {
        return None;
    }
    world.count_success("own write".into());
    if (before, after) != (0, 1) || !values.contains("own") {
        world.violate(format!("own write of {key} at node {node}: {replies:?}, then {values:?}"));
    }
    Some(())
}

#[test]
fn zone_reads_hold_under_faults() {
    check_seed(1);
}
