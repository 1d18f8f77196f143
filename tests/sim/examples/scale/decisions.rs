//! Measures the metadata's size, and the CPU time that one node needs to change it and to plan.

use crate::control_plane::layout::{form, record, sync_replicas};
use crate::table::{Table, size};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_cluster::plan::{Load, PartitionLoad, plan};
use dcache_cluster::repair::{Members, Repair};
use dcache_node_io::sys::process::cpu_time;
use dcache_protocol::operation::{Balance, OperationKind, PlanRequest};
use dcache_protocol::{NodeRecord, Share};
use dcache_sim::random::Random;
use std::time::Duration;

pub fn measure(nodes: usize, table: &mut Table) {
    // The manual recommends at least ten partitions per node.
    let partitions = (10 * nodes).next_power_of_two() as u16;
    table.add("partitions", partitions);
    let form = timed(table, "place the partitions", || form(nodes, partitions));
    table.add("first log entry", encoded_size(&form));
    let formed = applied(&Metadata::empty(), [&form]);
    let syncs = all_syncs(&formed);
    let healthy = timed(table, "apply one replica change per node", || applied(&formed, &syncs));
    table.add("metadata", encoded_size(&healthy));

    let victim = record(7);
    let expire = Command::Expire { node: victim.id, incarnation: victim.incarnation };
    let failed = timed(table, "apply a failover", || applied(&healthy, [&expire]));
    let (mut repair, members) = (Repair::default(), Members::default());
    repair.step(Duration::ZERO, &failed, &members);
    timed(table, "choose replicas to rebuild", || repair.step(failed.rebuild_after(), &failed, &members));

    let returned = applied(&failed, [&Command::Register { node: victim.clone() }]);
    let returned = applied(&returned, &all_syncs(&returned));
    let joined = applied(&healthy, [&Command::Register { node: NodeRecord { share: Share::Joined, ..record(nodes) } }]);
    let rebalance = PlanRequest::of(OperationKind::Rebalance);
    let mut random = Random::new(1);
    let partition = |_| PartitionLoad { bytes: random.within(50 << 20..150 << 20), ..PartitionLoad::default() };
    let load = Load { partitions: (0..partitions).map(partition).collect(), ..Load::default() };
    for (label, metadata, request) in [
        ("plan: add a node", &joined, PlanRequest::of(OperationKind::Add)),
        (
            "plan: drain a node",
            &healthy,
            PlanRequest { nodes: vec![victim.name], ..PlanRequest::of(OperationKind::Drain) },
        ),
        ("plan: rebalance after a failover", &returned, rebalance.clone()),
        ("plan: rebalance by memory", &healthy, PlanRequest { by: Balance::Memory, ..rebalance }),
    ] {
        let plan = timed(table, label, || plan(metadata, &load, &request).expect("the request is valid"));
        // The ID is a hash of the moves, so it shows whether a change to the planner has altered its results.
        eprintln!("  plan {} has {} moves", plan.id, plan.moves.len());
    }
}

fn all_syncs(metadata: &Metadata) -> Vec<Command> {
    metadata.nodes.values().filter_map(|node| sync_replicas(metadata, node)).collect()
}

fn applied<'a>(metadata: &Metadata, commands: impl IntoIterator<Item = &'a Command>) -> Metadata {
    let mut metadata = metadata.clone();
    for command in commands {
        metadata.apply(command, 1_700_000_000_000).expect("the command is valid");
    }
    metadata
}

fn encoded_size(value: &impl serde::Serialize) -> String {
    size(serde_json::to_vec(value).expect("keys are strings").len() as u64)
}

/// Repeats `work` for at least 300 ms of CPU time, and adds the mean to the table.
fn timed<T>(table: &mut Table, label: &str, mut work: impl FnMut() -> T) -> T {
    let used = || cpu_time().into_iter().sum::<Duration>();
    let (before, mut runs) = (used(), 0.0);
    loop {
        let (result, time) = (work(), used() - before);
        runs += 1.0;
        if time >= Duration::from_millis(300) {
            table.add(label, format!("{:.1} ms", time.as_secs_f64() * 1e3 / runs));
            return result;
        }
    }
}
