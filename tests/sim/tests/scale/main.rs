//! Checks how the control plane's traffic grows with the number of nodes. `cargo scale` measures larger clusters.

#[allow(dead_code, reason = "the example uses the other scenarios")]
mod control_plane;

use control_plane::layout;
use control_plane::world::{self, SECOND, World};
use dcache_cluster::metadata::{Command, Metadata};

const SEED: u64 = 1;
const NODES: u64 = 60;
const PARTITIONS: u16 = 64;

fn formed<T>(nodes: u64, scenario: impl AsyncFnOnce(&World) -> T) -> T {
    world::run(SEED, nodes as usize, async |world| {
        world.form(PARTITIONS).await;
        scenario(world).await
    })
}

#[test]
fn forming_takes_few_messages_per_node() {
    let (_, traffic) = world::run(SEED, NODES as usize, async |world| world.form(PARTITIONS).await);
    assert!(traffic.busiest().messages < 30 * NODES, "{:?}", traffic.busiest());
}

#[test]
fn election_takes_few_messages_per_node() {
    formed(NODES, async |world| {
        let (_, traffic) = world.crash_leader().await;
        assert!(traffic.busiest().messages < 55 * NODES, "{:?}", traffic.busiest());
        assert_eq!(world.false_expiries.get(), 0);
    });
}

#[test]
fn leaderless_traffic_per_node_does_not_grow() {
    let [small, large] = [NODES / 2, NODES].map(|nodes| {
        formed(nodes, async |world| {
            world.lose_quorum().await;
            world.observe(SECOND).await.median()
        })
    });
    assert!(large.messages < small.messages * 3 / 2, "{small:?}, then {large:?}");
    assert!(large.bytes < small.bytes * 3 / 2, "{small:?}, then {large:?}");
}

#[test]
fn failover_clones_only_affected_partitions() {
    let mut before = Metadata::empty();
    before.apply(&layout::form(NODES as usize, 1024), 0).expect("forms");
    let (mut after, victim) = (before.clone(), layout::record(0));
    after.apply(&Command::Expire { node: victim.id, incarnation: victim.incarnation }, 0).expect("the node was up");
    let cloned = before.table.iter().zip(&after.table).filter(|(a, b)| !std::ptr::eq(*a, *b)).count();
    assert_eq!(cloned, before.partitions_of(victim.id).count());
}

#[test]
fn new_leader_does_not_resend_the_log() {
    let traffic = world::run(SEED, NODES as usize, async |world| {
        // More partitions make the log entries larger.
        world.form(1024).await;
        world.crash_leader().await.1
    });
    assert!(traffic.busiest().bytes < 30_000 * NODES, "{:?}", traffic.busiest());
}
