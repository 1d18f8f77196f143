//! The rare events that a long sweep must reach, and the probes for those that no client can see.
//!
//! The probes read the messages between nodes and the nodes' public stats. They neither wait nor draw random numbers,
//! so they do not change a run.

use super::features::Feature;
use super::unit::{Outcome, Unit};
use crate::process::Process;
use crate::world::World;
use dcache_cluster::metadata::Metadata;
use dcache_commands::lookup;
use dcache_core::Node;
use dcache_protocol::NodeState;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, parse_value};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

macro_rules! rare_events {
    ($($(#[$doc:meta])* $name:ident: $($feature:ident)*,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rare {
            $($(#[$doc])* $name,)*
        }

        /// Every rare event, with features that suffice to cause it. A sweep without one of them need not reach it.
        pub const RARE_EVENTS: &[(Rare, &[Feature])] = &[$((Rare::$name, &[$(Feature::$feature),*]),)*];
    };
}

rare_events! {
    /// A participant received an abort after it had run a write with undo data.
    AbortAfterTentativeWrite: Scripts ScriptTimeLimit,
    /// A primary evicted a key while it was building a replica on a node that is up.
    EvictionDuringFullSync: Replicas Eviction Moves Joins ReplicaChanges,
    /// A partition failed over from a process that held locks.
    PromotionWithOpenRound: Replicas Scripts Crashes Isolation,
    ScriptRestart: Scripts Flushes,
    /// A round restarted while several clients contended for its keys.
    RestartDuringBurst: Concurrent Transactions Scripts,
    ScriptStoppedAtTimeLimit: Scripts ScriptTimeLimit,
    UnknownWriteOutcome: Crashes,
    RefusedWithOom: MemoryLimit,
    RefusedWithNoReplicas: Replicas MinInSync Crashes,
    /// An ACL stopped a script at one of its calls.
    DeniedInScript: Users Scripts,
    WatchAborted: Watches,
    WaitConfirmed: Replicas Wait,
    /// A scan finished although a partition that it covers got a new primary after its first page.
    ScanAcrossPrimaryChange: Replicas Scans Switchovers,
    /// The majority served all keys while a network fault lasted.
    ServedDuringLastingFault: Replicas Isolation,
    SplitCompleted: Splits,
    /// An attempt to split ended after a node had paused for it.
    SplitAbandoned: Splits Crashes Pauses,
    /// All processes crashed less than 1.5 s after a split, before all files had been replaced.
    FullCrashAfterSplit: Splits FullCrashes Persistence,
    /// A participant deferred a transaction or a multi-key command as one unit of a pipeline.
    DeferredCompoundUnit: Runs Transactions,
    /// A participant ran several units of a pipeline with undo data.
    TentativePipeline: Replicas Runs Transactions,
    /// A node committed the runs of several clients in one round.
    SharedRound: SharedRounds Transactions,
    /// A run joined its node's queue after a conflict.
    QueuedRun: SharedRounds Transactions,
    /// A run was tried alone, because its round had to wait or was refused.
    SeparatedRun: SharedRounds Transactions Scripts Crashes,
    /// A participant ran a script as one unit of a pipeline.
    ScriptInRound: Runs Scripts,
    /// A round queued only for the slot on which earlier runs had met.
    HotSlotRound: Replicas SharedRounds Transactions,
    /// An anchor released its keys before its replicas had the commit record.
    ReleasedAnchor: Replicas SharedRounds Transactions,
    /// A queued round gave up its place, so that later runs could join it.
    RestartedRound: SharedRounds Transactions,
    /// A participant appended a part to a value that was moving.
    MovedInParts: SmallParts,
    /// A participant received an abort after it had taken or appended a part.
    AbortAfterPart: SmallParts Scripts ScriptTimeLimit Flushes,
}

/// Values in the messages of rounds. `node/replication/src/commit/message.rs` has the encoding.
const STEP: u8 = 1;
const FINISH: u8 = 3;
const TENTATIVE: u8 = 1;
const READY: u8 = b'r';

/// The internal commands that move a part of a value.
const TAKE: &str = "dcache.take";
const APPEND: &str = "dcache.append";
const PART: &str = "PART";

type RoundId = [u8; 28];

/// The index and the request of a call.
type Call<'a> = (u32, &'a [u8]);

/// The state that the probes keep between observations. Nodes and partitions are identified by their index.
#[derive(Default)]
pub struct Probes {
    /// The number of requests that nodes have served for each other.
    pub served: u64,
    /// The number of groups in which they arrived. A group reaches one node at one time.
    pub flights: u64,
    /// The number of those requests that read or wrote a part of a value.
    pub parts: u64,
    last_arrival: Option<(usize, Duration)>,
    /// The participants that have run a tentative write.
    tentative: BTreeSet<(usize, RoundId)>,
    /// The participants that have taken or appended a part of a value.
    moving: BTreeSet<(usize, RoundId)>,
    /// The eviction count of each node that was building a replica at its last tick.
    building: BTreeMap<usize, u64>,
    primaries: BTreeMap<usize, Primary>,
    /// The newest metadata that any process has applied.
    newest: Option<Arc<Metadata>>,
    /// Each node's counters of runs and their rounds at its last tick.
    runs: BTreeMap<usize, [u64; 7]>,
}

/// The latest primary of a partition. Its locks remain readable after it has crashed.
struct Primary {
    core: Arc<Node>,
    term: u64,
    switchovers: u64,
}

impl Rare {
    /// Returns the event that the outcome of a unit shows, if any.
    pub fn of_outcome(unit: &Unit, outcome: &Outcome) -> Option<Rare> {
        match outcome {
            Outcome::Unknown if unit.writes() => Some(Rare::UnknownWriteOutcome),
            Outcome::Refused(text) if text.contains("OOM") => Some(Rare::RefusedWithOom),
            Outcome::Refused(text) if text.contains("NOREPLICAS") => Some(Rare::RefusedWithNoReplicas),
            Outcome::Refused(text) if text.contains("Script stopped") => Some(Rare::ScriptStoppedAtTimeLimit),
            Outcome::Replied(Value::Error(text)) if text.contains("ACL failure") => Some(Rare::DeniedInScript),
            _ => None,
        }
    }

    /// Returns the name of the event's counter.
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    pub fn count(self, world: &World) {
        world.count_success(self.name());
    }
}

impl Probes {
    /// Observes a request that `node` has served for another node.
    pub fn on_served(&mut self, world: &World, node: usize, request: &[u8], reply: &[u8]) {
        let arrival = Some((node, crate::net::now()));
        self.flights += u64::from(std::mem::replace(&mut self.last_arrival, arrival) != arrival);
        self.served += 1;

        let [0, kind, rest @ ..] = request else { return };
        let Some((round, fields)) = rest.split_first_chunk() else { return };
        let participant: (usize, RoundId) = (node, *round);

        if *kind == STEP
            && reply.last() == Some(&READY)
            && let Some((timing, calls)) = calls_of_step(fields)
        {
            let is_tentative = timing == TENTATIVE;
            if is_tentative && calls.iter().any(|(_, request)| is_write(request)) {
                self.tentative.insert(participant);
            }

            let runs = |name: &str| calls.iter().any(|(_, request)| has_name(request, name));
            if runs(APPEND) {
                Rare::MovedInParts.count(world);
            }
            if runs(APPEND) || runs(TAKE) {
                self.moving.insert(participant);
            }
            self.parts += u64::from(runs(APPEND) || runs(TAKE) || runs(PART));

            let has_several_units = calls.first().map(|call| call.0) != calls.last().map(|call| call.0);
            if has_several_units && is_tentative {
                Rare::TentativePipeline.count(world);
            } else if has_several_units && calls.iter().any(|(index, _)| index % 2 == 1) {
                Rare::DeferredCompoundUnit.count(world);
            }
        }

        // The fields are an absent anchor and the cut, which is 0 for an abort.
        let is_abort = fields.iter().all(|byte| *byte == 0);
        if *kind == FINISH && self.tentative.remove(&participant) && is_abort {
            Rare::AbortAfterTentativeWrite.count(world);
        }
        if *kind == FINISH && self.moving.remove(&participant) && is_abort {
            Rare::AbortAfterPart.count(world);
        }
    }

    /// Observes a process after its background work.
    pub fn on_tick(&mut self, world: &World, process: &Process) {
        let Some(features) = world.setting.mixed else { return };

        self.observe_splits(world, process);
        self.observe_promotions(world, process);
        if features.has(Feature::Eviction) {
            self.observe_evictions(world, process);
        }
        if features.has(Feature::SharedRounds) || features.has(Feature::Runs) {
            self.observe_runs(world, process);
        }
    }

    fn observe_runs(&mut self, world: &World, process: &Process) {
        let stats = process.core.stats().worker(0);
        let counters = [
            (Rare::SharedRound, &stats.shared_runs),
            (Rare::QueuedRun, &stats.queued_runs),
            (Rare::SeparatedRun, &stats.separated_runs),
            (Rare::ScriptInRound, &stats.scripts_in_rounds),
            (Rare::HotSlotRound, &stats.hot_slot_rounds),
            (Rare::ReleasedAnchor, &stats.released_anchors),
            (Rare::RestartedRound, &stats.restarted_rounds),
        ];
        let before = self.runs.insert(process.index, counters.map(|(_, counter)| counter.read())).unwrap_or_default();

        for ((event, counter), before) in counters.into_iter().zip(before) {
            if counter.read() > before {
                event.count(world);
            }
        }
    }

    fn observe_splits(&mut self, world: &World, process: &Process) {
        let metadata = process.core.view().metadata.clone();
        if !metadata.is_formed() || self.newest.as_ref().is_some_and(|newest| newest.epoch >= metadata.epoch) {
            return;
        }
        let Some(before) = self.newest.replace(metadata.clone()) else { return };

        let has_paused = before.pending_split.as_ref().is_some_and(|pending| !pending.ready.is_empty());
        if metadata.partitions > before.partitions {
            Rare::SplitCompleted.count(world);
            self.primaries.clear();
        } else if has_paused && metadata.pending_split.is_none() {
            Rare::SplitAbandoned.count(world);
        }
    }

    fn observe_promotions(&mut self, world: &World, process: &Process) {
        let view = process.core.view();
        if self.newest.as_ref().is_some_and(|newest| newest.partitions != view.metadata.partitions) {
            return;
        }

        for (number, partition) in view.metadata.table.iter().enumerate() {
            let is_new = || self.primaries.get(&number).is_none_or(|known| known.term < partition.term);
            if partition.primary != Some(process.member()) || !is_new() {
                continue;
            }

            let primary =
                Primary { core: process.core.clone(), term: partition.term, switchovers: partition.switchovers };
            if let Some(former) = self.primaries.insert(number, primary)
                && former.switchovers == partition.switchovers
                && former.core.config().id != process.record.id
                && former.core.has_locks()
            {
                Rare::PromotionWithOpenRound.count(world);
            }
        }
    }

    fn observe_evictions(&mut self, world: &World, process: &Process) {
        let evictions = || process.core.engine().stats().iter().map(|stats| stats.evictions).sum::<u64>();
        if self.building.remove(&process.index).is_some_and(|before| evictions() > before) {
            Rare::EvictionDuringFullSync.count(world);
        }

        let view = process.core.view();
        let is_up =
            |name: &str| view.metadata.nodes.values().any(|node| node.name == name && node.state == NodeState::Up);
        let links = process.with(|core| core.replicator().replication_stats().links);
        if links.iter().any(|link| link.building > 0 && is_up(&link.node)) {
            self.building.insert(process.index, evictions());
        }
    }
}

/// Returns the number of rounds that the running nodes have restarted.
pub fn round_retries(world: &World) -> u64 {
    let processes = world.nodes().filter_map(|node| world.process(node));
    processes.map(|process| process.core.traffic().round_retries).sum()
}

/// Returns the timing and the calls of a step. `fields` start after the round's ID.
fn calls_of_step(fields: &[u8]) -> Option<(u8, Vec<Call<'_>>)> {
    // The anchor and the probe timeout precede the flags.
    let has_anchor = *fields.first()? != 0;
    let (&[_, timing, _, _], mut rest) = fields.get(if has_anchor { 15.. } else { 5.. })?.split_first_chunk::<4>()?;

    if !has_anchor {
        let (count, deciders) = rest.split_first_chunk::<2>()?;
        rest = deciders.get(8 * usize::from(u16::from_le_bytes(*count))..)?;
    }
    let _slots = take_bytes(&mut rest)?;
    let _watched = take_bytes(&mut rest)?;
    let mut encoded = take_bytes(&mut rest)?;

    let mut calls = Vec::new();
    while let Some((index, _)) = encoded.split_first_chunk() {
        // A call starts with its index and its database.
        encoded = encoded.get(6..)?;
        calls.push((u32::from_le_bytes(*index), take_bytes(&mut encoded)?));
    }
    Some((timing, calls))
}

/// Returns whether a request, or the one that it wraps, has this name.
fn has_name(request: &[u8], name: &str) -> bool {
    let Ok(Some((Value::Array(args), _))) = parse_value(request, &Limits::default()) else { return false };

    args.iter().take(3).any(|arg| arg.as_bytes() == Some(name.as_bytes()))
}

fn is_write(request: &[u8]) -> bool {
    let Ok(Some((request, _))) = parse_value(request, &Limits::default()) else { return false };
    let name = request.as_slice().and_then(|args| args.first()?.as_bytes());

    name.and_then(lookup).is_some_and(|command| command.is_write())
}

/// Removes a length-prefixed item from the front of `bytes`.
fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (item, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *bytes = rest;
    Some(item)
}
