//! Automatic repair by the metadata leader: maintains the members and voters of the metadata log, and rebuilds lost
//! replicas.
//!
//! ```text
//! a node is down, or its log has stopped ──► 10 s ──► another node replaces it as a voter
//! a node is about to be removed ──► it loses its vote
//! a zone has two more voters than another ──► a node in the other zone replaces one of them
//! a node is down ──► rebuild-after ──► its replicas are rebuilt on other nodes, a few at a time
//! ```
//!
//! A node that returns earlier only has to catch up. Repair never chooses primaries; see [`crate::failover`]. It leaves
//! a partition without a primary alone, because no live node has its data.

mod removal;
mod zones;

pub use removal::{leaving_nodes, quorum_depends_on};
pub use zones::can_spread;

use crate::metadata::{Command, Metadata};
use crate::placement::{Assignment, Candidate, place_replicas};
use dcache_protocol::{NodeId, NodeRecord, NodeState, PartitionId, Share};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time for which a voter may be down before another node replaces it.
pub const VOTER_GRACE: Duration = Duration::from_secs(10);

/// Maximum number of replicas being built at once across the cluster. Each uses memory and bandwidth on two nodes.
pub const MAX_CONCURRENT_REBUILDS: usize = 32;

/// Returns the number of voters for a cluster of `nodes` nodes: up to 3, or 5 if there are 30 or more.
pub fn voters_of(nodes: usize) -> usize {
    if nodes >= 30 { 5 } else { nodes.min(3) }
}

/// The membership of the metadata log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The members that vote.
    pub voters: BTreeSet<NodeId>,
    /// All members, including non-voters.
    pub all: BTreeSet<NodeId>,
    /// Members that are nearly up to date with the log.
    pub current: BTreeSet<NodeId>,
    /// Members that do not respond to log replication. Such a node may still be up, for example if its disk has failed.
    pub silent: BTreeSet<NodeId>,
}

/// An action for the leader to perform. A task that fails is returned again by a later step.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "proposals are rare and short-lived")]
pub enum Task {
    /// Adds the nodes to the metadata log as non-voters. They share one change, because each change lists every member
    /// and is sent to every member.
    Enrol(BTreeSet<NodeId>),
    /// Removes a node that has left the cluster from the metadata log.
    Dismiss(NodeId),
    /// Makes these nodes the voters.
    Elect(BTreeSet<NodeId>),
    /// Proposes a command to the metadata log.
    Propose(Command),
}

/// The leader's record of how long each node has been down or unresponsive.
#[derive(Debug, Default)]
pub struct Repair {
    down_since: BTreeMap<NodeId, Duration>,
    silent_since: BTreeMap<NodeId, Duration>,
    /// Log members that are no longer cluster members, and when that was first seen.
    strange_since: BTreeMap<NodeId, Duration>,
}

impl Repair {
    /// Discards all timers. Called when another node is the leader, because each leader keeps its own timers.
    pub fn follow(&mut self) {
        *self = Repair::default();
    }

    /// Returns the repair tasks that are due. The leader calls this about once per second. `now` is monotonic.
    pub fn step(&mut self, now: Duration, metadata: &Metadata, members: &Members) -> Vec<Task> {
        let is_down = |node: &NodeId| metadata.nodes.get(node).is_some_and(|node| node.state == NodeState::Down);
        self.down_since.retain(|node, _| is_down(node));
        for node in metadata.nodes.keys().filter(|node| is_down(node)) {
            self.down_since.entry(*node).or_insert(now);
        }

        self.silent_since.retain(|node, _| members.silent.contains(node));
        for node in &members.silent {
            self.silent_since.entry(*node).or_insert(now);
        }

        let is_strange = |node: &NodeId| !metadata.nodes.contains_key(node);
        self.strange_since.retain(|node, _| is_strange(node) && members.all.contains(node));
        for node in members.all.iter().filter(|node| is_strange(node)) {
            self.strange_since.entry(*node).or_insert(now);
        }

        let since = |since: &BTreeMap<NodeId, Duration>, grace: Duration| -> BTreeSet<NodeId> {
            let is_long = |(_, since): &(&NodeId, &Duration)| now.saturating_sub(**since) >= grace;
            since.iter().filter(is_long).map(|(node, _)| *node).collect()
        };
        let has_turn = |node: &NodeId| {
            let upgrade = metadata.operation().and_then(|operation| operation.upgrade.as_ref());
            upgrade.is_some_and(|upgrade| upgrade.current == Some(*node))
        };
        let is_worked_on = |node: &NodeId| {
            has_turn(node) || metadata.nodes.get(node).is_some_and(|node| node.maintenance_until_unix_ms > 0)
        };
        let away = |grace: Duration| since(&self.down_since, grace);

        let mut tasks: Vec<Task> = Vec::new();
        let unknown: BTreeSet<NodeId> =
            metadata.nodes.keys().copied().filter(|node| !members.all.contains(node)).collect();
        if !unknown.is_empty() {
            tasks.push(Task::Enrol(unknown));
        }

        let timeout = metadata.failure_timeout();
        let lost = &away(VOTER_GRACE) | &since(&self.silent_since, timeout.silent_voter());
        let voters = voters(metadata, members, &lost);
        if voters != members.voters {
            tasks.push(Task::Elect(voters));
        } else {
            let is_through = |node: &NodeId| members.current.contains(node) || members.silent.contains(node);
            let notified = since(&self.strange_since, timeout.removal_notice()).into_iter().filter(is_through);
            let notified: BTreeSet<NodeId> =
                notified.chain(since(&self.strange_since, timeout.removal_notice_max())).collect();
            tasks.extend(notified.into_iter().map(Task::Dismiss));
        }

        let grace = metadata.rebuild_after();
        // A node that is under maintenance or being upgraded is expected to return, so its replicas are not rebuilt.
        let lost: BTreeSet<NodeId> = away(grace).into_iter().filter(|node| !is_worked_on(node)).collect();
        let replicas = rebuilt(metadata, &lost);
        if !replicas.is_empty() {
            tasks.push(Task::Propose(Command::Place { replicas }));
        }
        tasks
    }
}

/// Returns the desired voters. Each lost, leaving or removed voter is replaced by a live, up-to-date node, preferably in
/// a zone without a voter. A voter is dropped without a replacement only if [`voters_of`] voters remain. While all
/// voters are healthy, they are also spread across zones.
fn voters(metadata: &Metadata, members: &Members, away: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let leaving = leaving_nodes(metadata);
    let is_gone = |node: &NodeId| away.contains(node) || leaving.contains(node) || !metadata.nodes.contains_key(node);
    let mut voters: BTreeSet<NodeId> = members.voters.iter().copied().filter(|node| !is_gone(node)).collect();
    let zone_of = |node: &NodeId| metadata.nodes.get(node).map(|node| node.zone.as_str()).unwrap_or_default();
    let wanted = voters_of(metadata.nodes.len() - leaving.len());
    let takes_part =
        |node: NodeId| members.current.contains(&node) && !members.silent.contains(&node) && !leaving.contains(&node);
    let is_healthy = |voter: &NodeId| {
        let is_up = metadata.nodes.get(voter).is_some_and(|node| node.state == NodeState::Up && !node.is_stopping);
        is_up && !members.silent.contains(voter)
    };

    if voters.len() >= wanted && members.voters.iter().all(is_healthy) {
        return zones::spread(metadata, &voters, members.leader, takes_part);
    }

    while voters.len() < wanted {
        let can_vote =
            |node: &&NodeRecord| node.state == NodeState::Up && takes_part(node.id) && !voters.contains(&node.id);
        let is_zone_taken = |node: &&NodeRecord| voters.iter().any(|voter| zone_of(voter) == node.zone);
        let Some(next) = metadata.nodes.values().filter(can_vote).min_by_key(is_zone_taken) else { break };
        voters.insert(next.id);
    }

    // A change to voters of which no majority responds would never commit, and would block every later change.
    let has_quorum = removal::is_majority(&voters, |voter| !members.silent.contains(voter));
    let is_short = voters.len() < members.voters.len().min(wanted);
    if has_quorum && !is_short { voters } else { members.voters.clone() }
}

/// Returns the partitions that need new replicas, each with its current version and new replica set.
fn rebuilt(metadata: &Metadata, away: &BTreeSet<NodeId>) -> Vec<(PartitionId, u64, Vec<NodeId>)> {
    if !metadata.is_formed() {
        return Vec::new();
    }

    let is_candidate = |node: &&NodeRecord| !away.contains(&node.id) && node.share == Share::Full;
    let there = metadata.nodes.values().filter(is_candidate);
    let candidates: Vec<Candidate> =
        there.map(|node| Candidate { id: node.id, weight: node.weight, zone: node.zone.clone() }).collect();
    let is_up = |node: &NodeId| metadata.nodes.get(node).is_some_and(|node| node.state == NodeState::Up);
    let wanted = (usize::from(metadata.replica_count()) + 1).min(candidates.len());

    let stays = |number: usize| -> Vec<NodeId> {
        let partition = &metadata.table[number];
        let in_sync = |node: &NodeId| partition.in_sync.iter().any(|member| member.node == *node);
        let is_there = |node: &NodeId| metadata.nodes.contains_key(node) && !away.contains(node);
        partition.replicas.iter().copied().filter(|node| in_sync(node) || is_there(node)).collect()
    };

    // A moving partition gets its replicas from the move.
    let is_still = |number: usize| metadata.table[number].primary.is_some() && metadata.table[number].moving.is_none();
    let is_short = |number: &usize| is_still(*number) && stays(*number).len() < wanted;
    let short: Vec<usize> = (0..metadata.table.len()).filter(is_short).collect();
    if short.is_empty() {
        return Vec::new();
    }

    let registry = metadata.registry();
    let building: usize = metadata.table.iter().map(|partition| partition.learners(&registry).len()).sum();
    let primaries: Vec<Assignment> = metadata
        .table
        .iter()
        .map(|partition| Assignment { primary: partition.holder(), backups: Vec::new() })
        .collect();
    let today: Vec<Assignment> = (0..metadata.table.len())
        .map(|number| {
            let primary = metadata.table[number].holder();
            let backups = stays(number).into_iter().filter(|node| Some(*node) != primary).collect();
            Assignment { primary, backups }
        })
        .collect();
    let planned = place_replicas(&primaries, &candidates, wanted, &today);

    let replicas = |number: usize| -> Option<(PartitionId, u64, Vec<NodeId>)> {
        let mut replicas = stays(number);
        let missing = wanted - replicas.len();
        let new = planned[number].backups.iter().copied().filter(|node| !replicas.contains(node) && is_up(node));
        let new: Vec<NodeId> = new.take(missing).collect();
        replicas.extend(&new);
        (!new.is_empty()).then_some((PartitionId(number as u16), metadata.table[number].version, replicas))
    };

    short.into_iter().filter_map(replicas).take(MAX_CONCURRENT_REBUILDS.saturating_sub(building)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};
    use crate::metadata::{OperationStep, Start};
    use dcache_protocol::operation::{OperationKind, OperationState};

    fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    fn members(voters: &[u64], all: &[u64]) -> Members {
        let set = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect();
        Members { voters: set(voters), all: set(all), current: set(all), ..Members::default() }
    }

    fn expire(metadata: &mut Metadata, id: u64) {
        let incarnation = metadata.nodes[&NodeId(id)].incarnation;
        metadata.apply(&Command::Expire { node: NodeId(id), incarnation }, 0).expect("it was up");
    }

    fn elected(tasks: &[Task]) -> Option<Vec<u64>> {
        tasks.iter().find_map(|task| match task {
            Task::Elect(voters) => Some(voters.iter().map(|node| node.0).collect()),
            _ => None,
        })
    }

    #[test]
    fn voter_is_replaced_only_after_the_grace_period() {
        let (mut metadata, mut repair) = (cluster(4), Repair::default());
        let log = members(&[1, 2, 3], &[1, 2, 3, 4]);
        assert_eq!(elected(&repair.step(secs(1), &metadata, &log)), None);
        expire(&mut metadata, 2);
        assert_eq!(elected(&repair.step(secs(2), &metadata, &log)), None);
        assert_eq!(elected(&repair.step(secs(11), &metadata, &log)), None);
        assert_eq!(elected(&repair.step(secs(12), &metadata, &log)), Some(vec![1, 3, 4]));
        let lagging = Members { current: members(&[], &[1, 2, 3]).all, ..log.clone() };
        assert_eq!(elected(&repair.step(secs(12), &metadata, &lagging)), None, "the replacement is too far behind");
        let back = Command::Register { node: node(2, 2) };
        metadata.apply(&back, 0).expect("it was down");
        assert_eq!(elected(&repair.step(secs(13), &metadata, &log)), None);
        expire(&mut metadata, 2);
        assert_eq!(elected(&repair.step(secs(14), &metadata, &log)), None, "the timer restarts");
    }

    #[test]
    fn voter_with_silent_log_loses_only_its_vote() {
        let (mut metadata, mut repair) = (cluster(4), Repair::default());
        sync(&mut metadata);
        let silent = Members { silent: [NodeId(2)].into(), ..members(&[1, 2, 3], &[1, 2, 3, 4]) };
        assert_eq!(repair.step(secs(1), &metadata, &silent), []);
        assert_eq!(repair.step(secs(10), &metadata, &silent), []);
        let both = Members { silent: [NodeId(2), NodeId(4)].into(), ..silent.clone() };
        assert_eq!(repair.step(secs(11), &metadata, &both), [], "the replacement is silent too");
        let elected = Task::Elect([1, 3, 4].map(NodeId).into());
        assert_eq!(repair.step(secs(11), &metadata, &silent), [elected], "its replicas are not rebuilt");
        let responses = members(&[1, 2, 3], &[1, 2, 3, 4]);
        assert_eq!(repair.step(secs(12), &metadata, &responses), []);
        assert_eq!(repair.step(secs(13), &metadata, &silent), [], "the timer restarts");
        repair.follow();
        assert_eq!(repair.step(secs(30), &metadata, &silent), [], "another node was the leader in between");
    }

    fn in_zones(zones: &str) -> Metadata {
        let mut metadata = cluster(zones.len() as u64);
        metadata.nodes.values_mut().zip(zones.chars()).for_each(|(node, zone)| node.zone = zone.into());
        metadata
    }

    #[test]
    fn voters_are_spread_across_zones() {
        let step = |zones: &str, voters: &[u64], leader| {
            let all: Vec<u64> = (1..=zones.len() as u64).collect();
            let log = Members { leader: Some(NodeId(leader)), ..members(voters, &all) };
            elected(&Repair::default().step(secs(1), &in_zones(zones), &log))
        };
        assert_eq!(step("aabbcc", &[1, 2, 3], 1), Some(vec![1, 3, 5]));
        assert_eq!(step("aabbcc", &[1, 2, 3], 2), Some(vec![2, 3, 5]), "the leader stays a voter");
        assert_eq!(step("aaabc", &[1, 2, 3], 3), Some(vec![3, 4, 5]));
        assert_eq!(step("aabbcc", &[1, 3, 5], 1), None);
        assert_eq!(step("aabb", &[1, 2, 3], 1), None, "two zones allow nothing better");
    }

    #[test]
    fn voters_are_not_spread_while_one_is_down() {
        let mut metadata = in_zones("aabbcc");
        expire(&mut metadata, 3);
        assert_eq!(
            elected(&Repair::default().step(secs(1), &metadata, &members(&[1, 2, 3], &[1, 2, 3, 4, 5, 6]))),
            None
        );
    }

    #[test]
    fn down_voter_is_kept_without_a_replacement() {
        let (mut metadata, mut repair) = (cluster(3), Repair::default());
        expire(&mut metadata, 2);
        let log = members(&[1, 2, 3], &[1, 2, 3]);
        repair.step(secs(1), &metadata, &log);
        assert_eq!(repair.step(secs(30), &metadata, &log), []);
    }

    #[test]
    fn log_membership_follows_cluster_membership() {
        let (metadata, mut repair) = (cluster(4), Repair::default());
        let tasks = repair.step(secs(1), &metadata, &members(&[1, 2, 9], &[1, 2, 9, 4]));
        assert_eq!(tasks[0], Task::Enrol([NodeId(3)].into()));
        assert_eq!(elected(&tasks), Some(vec![1, 2, 4]));
        let demoted = members(&[1, 2, 4], &[1, 2, 3, 4, 9]);
        assert_eq!(repair.step(secs(2), &metadata, &demoted), [], "the node must first learn of its removal");
        assert_eq!(repair.step(secs(4), &metadata, &demoted), [Task::Dismiss(NodeId(9))]);
        let late = Members { current: members(&[], &[1, 2, 3, 4]).all, ..demoted.clone() };
        assert_eq!(repair.step(secs(5), &metadata, &late), [], "the node has not received its removal yet");
        assert_eq!(repair.step(secs(31), &metadata, &late), [Task::Dismiss(NodeId(9))], "the wait has timed out");
        let gone = Members { silent: [NodeId(9)].into(), ..late };
        assert_eq!(repair.step(secs(5), &metadata, &gone), [Task::Dismiss(NodeId(9))]);
    }

    #[test]
    fn replicas_are_not_rebuilt_during_maintenance() {
        let (mut metadata, mut repair) = (cluster(4), Repair::default());
        let log = members(&[1, 2, 3], &[1, 2, 3, 4]);
        sync(&mut metadata);
        metadata.apply(&Command::SetMaintenance { node: NodeId(4), until_unix_ms: 9 }, 0).expect("known");
        expire(&mut metadata, 4);
        repair.step(secs(1), &metadata, &log);
        assert_eq!(repair.step(secs(1000), &metadata, &log).iter().find(is_placing), None);
        metadata.apply(&Command::SetMaintenance { node: NodeId(4), until_unix_ms: 0 }, 0).expect("known");
        assert!(repair.step(secs(1001), &metadata, &log).iter().any(|task| is_placing(&task)));
    }

    #[test]
    fn replicas_are_not_rebuilt_during_node_upgrade() {
        let (mut metadata, mut repair) = (cluster(4), Repair::default());
        let log = members(&[1, 2, 3], &[1, 2, 3, 4]);
        sync(&mut metadata);
        let start = Start {
            kind: OperationKind::Upgrade,
            nodes: vec![NodeId(4)],
            plan: "0badcafe".into(),
            topology: metadata.topology,
            pace: Default::default(),
            moves: Vec::new(),
            to: Some("0.2.0".into()),
        };
        metadata.apply(&Command::StartOperation { start }, 0).expect("no operation is in progress");
        let operation = metadata.operation().expect("in progress").id;
        let turn = Command::StepOperation { operation, step: OperationStep::BeginNodeUpgrade(NodeId(4)) };
        metadata.apply(&turn, 0).expect("in progress");
        expire(&mut metadata, 4);
        repair.step(secs(1), &metadata, &log);
        assert_eq!(repair.step(secs(1000), &metadata, &log).iter().find(is_placing), None);
        metadata.apply(&Command::StepOperation { operation, step: OperationStep::Cancel }, 0).expect("in progress");
        let end = OperationStep::End { state: OperationState::Cancelled, why: None };
        metadata.apply(&Command::StepOperation { operation, step: end }, 0).expect("in progress");
        assert!(repair.step(secs(1001), &metadata, &log).iter().any(|task| is_placing(&task)));
    }

    #[test]
    fn lost_replicas_are_rebuilt_in_batches() {
        let (mut metadata, mut repair) = (cluster(4), Repair::default());
        let log = members(&[1, 2, 3], &[1, 2, 3, 4]);
        sync(&mut metadata);
        let grace = Duration::from_millis(metadata.spec.as_ref().expect("formed").rebuild_after_ms);
        expire(&mut metadata, 4);
        repair.step(secs(1), &metadata, &log);
        assert_eq!(repair.step(secs(1) + grace - secs(1), &metadata, &log).iter().find(is_placing), None);
        let mut rounds = 0;
        while let Some(Task::Propose(command)) =
            repair.step(secs(1) + grace, &metadata, &log).into_iter().find(|task| is_placing(&task))
        {
            let Command::Place { replicas } = &command else { unreachable!("matched by is_placing") };
            assert!(replicas.len() <= MAX_CONCURRENT_REBUILDS);
            metadata.apply(&command, 0).expect("the proposal is current");
            // No further rebuild starts until some of these finish.
            if replicas.len() == MAX_CONCURRENT_REBUILDS {
                assert_eq!(repair.step(secs(1) + grace, &metadata, &log).iter().find(is_placing), None);
            }
            sync(&mut metadata);
            rounds += 1;
        }
        assert!(rounds > 1, "{rounds}");
        let mut held: BTreeMap<NodeId, usize> = BTreeMap::new();
        for partition in &metadata.table {
            assert_eq!((partition.replicas.len(), partition.in_sync.len()), (2, 2));
            partition.replicas.iter().for_each(|node| *held.entry(*node).or_default() += 1);
        }
        assert!(!held.contains_key(&NodeId(4)) && held.len() == 3, "{held:?}");
    }

    fn is_placing(task: &&Task) -> bool {
        matches!(task, Task::Propose(Command::Place { .. }))
    }

    /// Adds every replica on a live node to the in-sync set.
    fn sync(metadata: &mut Metadata) {
        let registry = metadata.registry();
        for number in 0..metadata.partitions {
            let partition = &metadata.table[usize::from(number)];
            let Some(primary) = partition.primary else { continue };
            for learner in partition.learners(&registry) {
                let version = metadata.table[usize::from(number)].version;
                let change = crate::failover::Change::Expand(learner);
                let command = Command::Change { from: primary, changes: vec![(PartitionId(number), version, change)] };
                metadata.apply(&command, 0).expect("committed");
            }
        }
    }
}
