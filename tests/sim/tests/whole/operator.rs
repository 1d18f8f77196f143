//! A simulated operator that drains, undrains and rebalances, and pauses, resumes and cancels operations, through
//! random nodes.

use crate::net::{MS, now};
use crate::process::Process;
use crate::world::{CALM_FROM, CHECK_FROM, World};
use dcache_cluster::metadata::{Command, Metadata, OperationStep, Start};
use dcache_cluster::plan::{Load, check, plan};
use dcache_protocol::Share;
use dcache_protocol::operation::{OperationKind, OperationState, Pace, PlanRequest};
use std::rc::Rc;
use tokio::time::sleep;

/// Issues random commands until the faults stop, then lets the last operation finish.
pub async fn run(world: Rc<World>) {
    while world.moves() && now() < CALM_FROM {
        let pause = world.random(50..2500);
        sleep(MS * pause as u32).await;
        act(&world).await;
    }
    end(&world).await;
}

/// Issues at most one random command through a random node.
pub async fn act(world: &Rc<World>) {
    let node = world.random(0..world.nodes().len() as u64) as usize;
    let Some(process) = world.process(node) else { return };
    let metadata = process.core.view().metadata.clone();
    if metadata.is_formed()
        && let Some(command) = next(world, &metadata)
    {
        world.note(&format!("operator at node {node}: {command:?}"));
        process.propose(command).await;
    }
}

fn next(world: &Rc<World>, metadata: &Metadata) -> Option<Command> {
    let roll = world.random(0..10);
    if let Some(operation) = metadata.operation() {
        let step = match (roll, operation.state) {
            (0 | 1, OperationState::Running) => OperationStep::Pause,
            (0..=5, OperationState::Paused) => OperationStep::Resume,
            (6, _) => OperationStep::Cancel,
            _ => return None,
        };
        return Some(Command::StepOperation { operation: operation.id, step });
    }
    let names: Vec<&String> = metadata.nodes.values().map(|node| &node.name).collect();
    let some = names[world.random(0..names.len() as u64) as usize].clone();
    let drained = metadata.nodes.values().find(|node| node.share == Share::Drained);
    let request = match (roll, drained) {
        // Drain only one node at a time, or there would be no node left for some replicas.
        (0..=3, None) => PlanRequest { nodes: vec![some], ..PlanRequest::of(OperationKind::Drain) },
        (0..=5, Some(drained)) => return Some(Command::SetShare { node: drained.id, share: Share::Full }),
        (4..=8, None) if world.setting.changes_replicas => PlanRequest {
            to: Some((3 - metadata.replica_count()).to_string()),
            ..PlanRequest::of(OperationKind::Replicas)
        },
        _ => PlanRequest::of(OperationKind::Rebalance),
    };
    start(world, metadata, &request)
}

/// Returns the command that starts an operation, or `None` if it cannot be planned.
pub fn start(world: &World, metadata: &Metadata, request: &PlanRequest) -> Option<Command> {
    let made = plan(metadata, &Load::default(), request).ok()?;
    let mut moves = check(&made, metadata).ok()?;
    // Small moves would all start in one round, which leaves faults little time to interrupt the operation.
    if !world.setting.changes_replicas || world.random(0..2) == 0 {
        moves.iter_mut().for_each(|each| each.bytes = Pace::BATCH_BYTES);
    }
    let nodes = metadata.nodes.values().filter(|node| request.nodes.contains(&node.name)).map(|node| node.id);
    let start = Start {
        kind: request.kind,
        nodes: nodes.collect(),
        plan: made.id,
        topology: made.epoch,
        pace: Pace { rate_bytes: 0, moves_at_once: 2, guard_p99_us: 0 },
        moves,
        to: made.to,
    };
    Some(Command::StartOperation { start })
}

/// Resumes a paused operation, as a real operator eventually would.
async fn end(world: &Rc<World>) {
    while now() < CHECK_FROM {
        sleep(MS * 100).await;
        let metadata = |process: Rc<Process>| process.core.view().metadata.clone();
        let newest = world.nodes().filter_map(|node| world.process(node)).map(metadata).max_by_key(|all| all.epoch);
        let paused = newest.as_ref().and_then(|all| all.operation());
        if let Some(operation) = paused.filter(|operation| operation.state == OperationState::Paused)
            && let Some(process) = world.process(0)
        {
            let resume = Command::StepOperation { operation: operation.id, step: OperationStep::Resume };
            process.propose(resume).await;
        }
    }
}
