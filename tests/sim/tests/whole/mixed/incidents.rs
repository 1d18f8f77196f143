//! Incidents: the operations and faults that happen while clients send requests.

use super::features::{Feature, Features};
use super::rare::Rare;
use crate::net::{MS, now};
use crate::world::World;
use crate::{operator, persistence};
use dcache_node_control::switchover::hand_over;
use dcache_protocol::operation::{OperationKind, PlanRequest};
use futures_util::future::join_all;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The duration of a network fault that the cluster must work around instead of waiting for its end.
pub const LASTING: Duration = Duration::from_secs(22);

/// The additional downtime with [`Feature::LongOutages`].
const LONG_OUTAGE_SECONDS: Range<u64> = 130..300;

/// The count at which splits stop, because each partition slows the simulation down.
const PARTITIONS_MAX: u16 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    Switchover(usize),
    Operation(OperationKind),
    Split,
    Join,
    Restart(usize),
    FullStop,

    /// A crash, before which the node cannot send to the other nodes for the given time.
    Crash(usize, Duration),
    FullCrash,
    Pause(usize),
    /// A node that can neither send nor receive.
    Isolation(usize, Duration),
    /// A node that can only receive.
    Mute(usize),
    LinkCut(usize, usize, Duration),
    PacketLoss,
}

impl Incident {
    /// Chooses an operation, a fault, or one of each.
    pub fn choose(world: &World, features: Features) -> Vec<Incident> {
        let running: Vec<usize> = world.nodes().filter(|node| world.process(*node).is_some()).collect();
        let node = || running[world.random(0..running.len() as u64) as usize];
        let millis = |range| MS * world.random(range) as u32;
        let lasts = if world.random(0..3) == 0 && running.len() > 2 { LASTING } else { millis(50..4000) };

        let operations = [
            (Feature::Switchovers, Incident::Switchover(node())),
            (Feature::Moves, Incident::Operation(OperationKind::Drain)),
            (Feature::ReplicaChanges, Incident::Operation(OperationKind::Replicas)),
            (Feature::Joins, Incident::Join),
            (Feature::Restarts, Incident::Restart(node())),
            (Feature::FullStops, Incident::FullStop),
            (Feature::Splits, Incident::Split),
        ];
        let faults = [
            (Feature::Crashes, Incident::Crash(node(), Duration::ZERO)),
            (Feature::Crashes, Incident::Crash(node(), millis(1..200))),
            (Feature::FullCrashes, Incident::FullCrash),
            (Feature::Pauses, Incident::Pause(node())),
            (Feature::Isolation, Incident::Isolation(node(), lasts)),
            (Feature::Isolation, Incident::Mute(node())),
            (Feature::LinkCuts, Incident::LinkCut(node(), node(), lasts)),
            (Feature::PacketLoss, Incident::PacketLoss),
        ];

        let one_of = |all: &[(Feature, Incident)]| {
            let enabled: Vec<(Feature, Incident)> = all.iter().copied().filter(|it| features.has(it.0)).collect();
            enabled.get(world.random(0..enabled.len() as u64) as usize).copied()
        };
        let chosen = match (one_of(&operations), one_of(&faults), world.random(0..5)) {
            (Some(operation), Some(fault), roll) if operation.1.overlaps_with(fault.1, roll) => vec![operation, fault],
            (Some(operation), _, 0..3) => vec![operation],
            (operation, fault, _) => fault.or(operation).into_iter().collect(),
        };

        for (feature, _) in &chosen {
            world.count_success(feature.counter());
        }
        chosen.into_iter().map(|(_, incident)| incident).collect()
    }

    /// Returns whether `fault` happens during this operation. A split is brief, so it gets more of them.
    fn overlaps_with(self, fault: Incident, roll: u64) -> bool {
        let is_chosen = roll == 0 || (self == Incident::Split && roll == 1);
        is_chosen && !self.interrupts() && fault.lasting_victims().is_none()
    }

    pub fn is_fault(self) -> bool {
        use Incident::*;
        !matches!(self, Switchover(_) | Operation(_) | Split | Join | Restart(_) | FullStop)
    }

    /// Returns whether clients may see errors or lose their connections.
    pub fn interrupts(self) -> bool {
        self.is_fault() || matches!(self, Incident::Restart(_) | Incident::FullStop)
    }

    /// Returns the nodes that lack a link, if this is a [`LASTING`] fault.
    pub fn lasting_victims(self) -> Option<[usize; 2]> {
        match self {
            Incident::Isolation(node, LASTING) => Some([node, node]),
            Incident::LinkCut(one, other, LASTING) => Some([one, other]),
            _ => None,
        }
    }

    /// Causes the incident, and returns once it has ended.
    pub async fn run(self, world: Rc<World>) {
        let world = &world;
        let downtime = MS * world.random(50..4000) as u32;
        let running: Vec<usize> = world.nodes().filter(|node| world.process(*node).is_some()).collect();
        world.note(&format!("INCIDENT {self:?}"));
        persistence::request_checkpoints(world);

        match self {
            Incident::Switchover(node) => switch_over(world, node).await,
            Incident::Operation(kind) => operate(world, kind).await,
            Incident::Split => split(world).await,
            Incident::Join => join(world).await,
            Incident::Restart(node) => {
                persistence::stop(world, node).await;
                start_after(world, &[node], downtime).await;
            }
            Incident::FullStop => {
                join_all(running.iter().map(|node| persistence::stop(world, *node))).await;
                start_after(world, &running, downtime).await;
            }
            Incident::Crash(node, silence) => {
                cut(world, |from, _| from == node, silence).await;
                crash(world, node);
                start_after(world, &[node], downtime).await;
            }
            Incident::FullCrash => {
                for node in &running {
                    crash(world, *node);
                }
                start_after(world, &running, downtime).await;
            }
            Incident::Pause(node) => {
                world.net.paused_until[node].set(now() + downtime);
                world.net.last_pause.set(downtime);
                sleep(downtime).await;
            }
            Incident::Isolation(node, lasts) => cut(world, |from, to| from == node || to == node, lasts).await,
            Incident::Mute(node) => cut(world, |from, _| from == node, downtime).await,
            Incident::LinkCut(one, other, lasts) => {
                cut(world, |from, to| [(one, other), (other, one)].contains(&(from, to)), lasts).await;
            }
            Incident::PacketLoss => {
                world.net.loss_per_mille.set(world.random(10..300));
                sleep(downtime).await;
                world.net.loss_per_mille.set(0);
            }
        }
    }
}

/// Waits for up to 100 ms until a node holds locks, and then for a random part of that request.
pub async fn until_mid_request(world: Rc<World>) {
    let deadline = now() + MS * 100;
    let has_locks = || world.nodes().filter_map(|node| world.process(node)).any(|process| process.core.has_locks());

    while !has_locks() && now() < deadline {
        sleep(MS).await;
    }
    sleep(MS * world.random(0..8) as u32).await;
}

/// Waits for up to a second until a node pauses for a split, and then until some time before or after its files follow.
pub async fn until_mid_split(world: Rc<World>, fault: Incident) {
    let before = world.metadata().partitions;
    let deadline = now() + Duration::from_secs(1);
    while world.metadata().pending_split.is_none() && now() < deadline {
        sleep(MS).await;
    }

    let span_ms = [40, 200, 1500][world.random(0..3) as usize];
    sleep(MS * world.random(0..span_ms) as u32).await;

    if fault == Incident::FullCrash && world.metadata().persists() && world.metadata().partitions > before {
        Rare::FullCrashAfterSplit.count(&world);
    }
}

/// Returns whether a node that crashes also loses what its disk has not synced.
pub fn has_power_failures(world: &World) -> bool {
    world.layout.has_write_log() && world.setting.mixed.is_some_and(|features| features.has(Feature::PowerFailures))
}

fn crash(world: &World, node: usize) {
    match has_power_failures(world) {
        true => world.lose_power(node),
        false => world.crash(node),
    }
}

async fn cut(world: &World, is_cut: impl Fn(usize, usize) -> bool, lasts: Duration) {
    if lasts.is_zero() {
        return;
    }

    let ways = world.nodes().flat_map(|from| world.nodes().map(move |to| (from, to)));
    world.net.cuts.borrow_mut().extend(ways.filter(|(from, to)| from != to && is_cut(*from, *to)));
    sleep(lasts).await;
    world.net.cuts.borrow_mut().clear();
}

async fn start_after(world: &Rc<World>, nodes: &[usize], downtime: Duration) {
    let is_long = world.setting.mixed.is_some_and(|features| features.has(Feature::LongOutages));

    sleep(downtime).await;
    for node in nodes {
        if is_long && Some(node) == nodes.last() {
            world.count_success(Feature::LongOutages.counter());
            sleep(Duration::from_secs(world.random(LONG_OUTAGE_SECONDS))).await;
        }

        // A concurrent join may have started it.
        if world.process(*node).is_none() {
            world.start(*node).await;
        }
    }
}

async fn switch_over(world: &World, node: usize) {
    let Some(process) = world.process(node) else { return };
    process.run(hand_over(&*process)).await;
}

/// Starts the node that is not a founder, and gives it partitions.
async fn join(world: &Rc<World>) {
    let node = world.layout.founders;
    if world.process(node).is_none() {
        world.start(node).await;
    }

    let deadline = now() + Duration::from_secs(10);
    while !world.knows(world.id_of(node)) && now() < deadline {
        sleep(MS * 20).await;
    }
    operate(world, OperationKind::Rebalance).await;
}

/// Doubles or quadruples the partitions.
async fn split(world: &Rc<World>) {
    let count = (world.metadata().partitions << world.random(1..3)).min(PARTITIONS_MAX);
    let request = PlanRequest { to: Some(count.to_string()), ..PlanRequest::of(OperationKind::Rebalance) };
    run_operation(world, &request).await;
}

async fn operate(world: &Rc<World>, kind: OperationKind) {
    let Some(process) = world.nodes().find_map(|node| world.process(node)) else { return };
    let metadata = process.core.view().metadata.clone();
    let names: Vec<&String> = metadata.nodes.values().map(|node| &node.name).collect();
    if names.is_empty() {
        return;
    }

    let mut request = PlanRequest::of(kind);
    match kind {
        OperationKind::Rebalance | OperationKind::Add => {}
        OperationKind::Drain => request.nodes.push(names[world.random(0..names.len() as u64) as usize].clone()),
        OperationKind::Replicas => {
            let needs_replica = metadata.namespaces.values().any(|spec| spec.min_in_sync.is_some());
            request.to = Some(world.random(u64::from(needs_replica)..3).to_string());
        }
        OperationKind::Remove
        | OperationKind::Zone
        | OperationKind::Upgrade
        | OperationKind::Secure
        | OperationKind::Restart
        | OperationKind::Snapshot => unreachable!("the simulator does not run {kind:?}"),
    }

    run_operation(world, &request).await;
}

/// Starts an operation, if the cluster accepts it, and waits for a while for its end.
async fn run_operation(world: &Rc<World>, request: &PlanRequest) {
    let Some(process) = world.nodes().find_map(|node| world.process(node)) else { return };
    let metadata = process.core.view().metadata.clone();

    if let Some(command) = operator::start(world, &metadata, request) {
        process.propose(command).await;
    }

    let deadline = now() + Duration::from_secs(5);
    let is_running = || process.is_alive.get() && process.core.view().metadata.operation().is_some();
    sleep(MS * 50).await;
    while is_running() && now() < deadline {
        sleep(MS * 20).await;
    }
}
