//! Measures traffic and simulated time while a cluster forms, idles and loses nodes.

use crate::control_plane::traffic::Traffic;
use crate::control_plane::world::{self, SECOND};
use crate::table::{Table, size};
use std::time::Duration;

/// The default partition count. Every node holds its own metadata, so more would not fit in memory at 1,000 nodes.
const PARTITIONS: u16 = 1024;

pub fn measure(nodes: usize, table: &mut Table) {
    world::run(1, nodes, async |world| {
        add_event(table, "form", world.form(PARTITIONS).await);
        add_traffic(table, "idle, per second", &world.observe(4 * SECOND).await, 4);
        table.add("a node crashes: time", seconds(world.crash_learner().await.0));
        add_event(table, "the leader crashes", world.crash_leader().await);
        table.add("links opened by then", world.links());
        table.add("running nodes marked down", world.false_expiries.get());
        world.lose_quorum().await;
        add_traffic(table, "no quorum, per second", &world.observe(SECOND).await, 1);
    });
}

fn add_event(table: &mut Table, label: &str, (time, traffic): (Duration, Traffic)) {
    table.add(&format!("{label}: time"), seconds(time));
    add_traffic(table, label, &traffic, 1);
}

fn add_traffic(table: &mut Table, label: &str, traffic: &Traffic, divisor: u64) {
    for (node, sent) in [("median", traffic.median()), ("busiest", traffic.busiest())] {
        let cell = format!("{} / {}", sent.messages / divisor, size(sent.bytes / divisor));
        table.add(&format!("{label}: {node} node"), cell);
    }
}

fn seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}
