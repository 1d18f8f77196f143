//! The committed replica set of a partition, and the rules for changing it.
//!
//! If a primary fails, an in-sync replica is promoted. Replicas join and leave the in-sync set. A partition that has
//! lost all its holders is recovered from disk ([`crate::disk_recovery`]) or restarts empty.
//!
//! The rules follow PacificA (W. Lin et al., "PacificA: Replication in Log-Based Distributed Storage Systems", 2008),
//! with the metadata log as the configuration manager. Two later fixes from Kafka also apply: a restarted process does
//! not inherit its predecessor's in-sync status (KIP-903), and commits wait for a replica as soon as it is proposed for
//! the in-sync set (KIP-497).
//!
//! All changes are applied from the log, so this module is pure and never reads a clock: lease expiry arrives as a
//! command. Data replication is in [`crate::replication`], and lease expiry is decided in [`crate::membership`].

use dcache_protocol::{Incarnation, NodeId, NodeRecord, NodeState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One process on one node. A restarted node is a different member, because its memory is empty and its files may be
/// stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The node that the process runs on.
    pub node: NodeId,
    /// The identifier that distinguishes this process from others on the same node.
    pub incarnation: Incarnation,
}

/// The registered process of each node, and whether it holds a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry(BTreeMap<NodeId, RegisteredProcess>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RegisteredProcess {
    incarnation: Incarnation,
    is_alive: bool,
}

impl Registry {
    /// Builds a registry from node records.
    pub fn of<'a>(nodes: impl Iterator<Item = &'a NodeRecord>) -> Registry {
        let registered = |node: &NodeRecord| {
            let is_alive = node.state == NodeState::Up;
            (node.id, RegisteredProcess { incarnation: node.incarnation, is_alive })
        };
        Registry(nodes.map(registered).collect())
    }

    /// Registers `member` as alive, replacing any earlier process of its node.
    pub fn register(&mut self, member: Member) {
        self.0.insert(member.node, RegisteredProcess { incarnation: member.incarnation, is_alive: true });
    }

    /// Marks `member` as expired. Returns `false` if it was not registered as alive.
    pub fn expire(&mut self, member: Member) -> bool {
        let found = self.0.get_mut(&member.node);
        let alive = found.filter(|known| known.incarnation == member.incarnation && known.is_alive);
        alive.map(|known| known.is_alive = false).is_some()
    }

    /// Returns whether `member` is registered and its lease has not expired.
    pub fn is_alive(&self, member: Member) -> bool {
        let known = self.0.get(&member.node);
        known.is_some_and(|known| known.incarnation == member.incarnation && known.is_alive)
    }

    /// Returns whether `member` was removed or replaced by another process, so that its in-memory data is lost.
    fn is_gone(&self, member: Member) -> bool {
        self.0.get(&member.node).is_none_or(|known| known.incarnation != member.incarnation)
    }

    /// Returns the registered process of `node` if its lease has not expired.
    pub fn alive(&self, node: NodeId) -> Option<Member> {
        let known = self.0.get(&node).filter(|known| known.is_alive)?;
        Some(Member { node, incarnation: known.incarnation })
    }

    /// Returns the registered process of `node`, whether or not it is alive.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.0.get(&node).map(|known| Member { node, incarnation: known.incarnation })
    }
}

/// The committed replication state of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Configuration {
    /// A counter that increases whenever the partition's data is discarded or reloaded from disk.
    pub generation: u64,
    /// A counter that increases with each change of primary. It fences off messages from earlier primaries.
    pub term: u64,
    /// The number of terms that began with a [`Change::Transfer`], which loses no write. Counted only from
    /// [`dcache_protocol::level::COUNTED_SWITCHOVERS`] on, so that nodes of all releases hold the same metadata.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub switchovers: u64,
    /// A counter that increases with every change to this configuration.
    pub version: u64,
    /// The process that serves the partition, or `None` if the partition is unavailable.
    pub primary: Option<Member>,
    /// The processes that hold every acknowledged entry, including the primary, in promotion order. Empty only before
    /// the first primary is chosen, or after the last in-sync node was replaced or removed.
    pub in_sync: Vec<Member>,
    /// The nodes that should hold the partition, including the primary, in promotion order.
    #[serde(rename = "copies")]
    pub replicas: Vec<NodeId>,
    /// The move in progress, if any. Until it completes, `replicas` contains both the old and the new nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<Moving>,
    /// The disk recovery in progress, if all in-memory data was lost.
    #[serde(rename = "reviving", default, skip_serializing_if = "Option::is_none")]
    pub disk_recovery: Option<DiskRecovery>,
    /// After a disk recovery, the oldest generation whose files hold an earlier state of this partition. If `None`,
    /// only files of the current generation are valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_from: Option<u64>,
    /// The members that left the in-sync set without the primary's involvement, and still hold every acknowledged entry.
    ///
    /// The primary commits nothing until it has emptied this list, which any accepted [`Change`] does. If the primary
    /// had already crashed, the list stays, and the files that these members wrote at shutdown count as complete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub departed: Vec<Member>,
    /// Set while the partition is *clean*: it was loaded from the file that this member wrote at shutdown, and has
    /// accepted no write since. That file is then still complete, as is any that is written meanwhile.
    ///
    /// The primary accepts no write until a [`Change::MarkDirty`] is committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clean: Option<Member>,
    /// The version at which a *backfill* was requested, until it has ended. The replicas may meanwhile lack existing keys
    /// that have become replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backfill: Option<u64>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The process chosen to load a partition from its disk and then serve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskRecovery {
    /// The process that loads the file.
    pub member: Member,
    /// Whether the file contains every acknowledged write. If so, strong namespaces survive.
    pub is_complete: bool,
}

/// The source and target replica sets of a partition move. Each list starts with the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    /// The replica set before the move, which a rollback restores.
    pub from: Vec<NodeId>,
    /// The replica set after the move.
    pub to: Vec<NodeId>,
}

/// A configuration change proposed by a partition's primary, or by the process that recovers it from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Adds a replica that has caught up to the in-sync set.
    Expand(Member),
    /// Removes an unresponsive replica from the in-sync set. Also cancels any in-flight `Expand` for it.
    Shrink(Member),
    /// Switches over to this replica. The primary has stopped accepting writes, and all its entries are committed.
    Transfer(Member),
    /// Completes a move and drops the old holders. All target nodes must be in sync, and the first must be the primary.
    Settle,
    /// Makes the proposer the primary after it has loaded the partition from its disk.
    #[serde(rename = "Revive")]
    RecoverFromDisk,
    /// Empties [`Configuration::departed`], so that commits can resume.
    ClearDeparted,
    /// Resets [`Configuration::clean`], so that writes can begin. It neither checks nor changes the version.
    MarkDirty,
    /// Resets [`Configuration::backfill`], because all in-sync replicas have the keys.
    EndBackfill,
}

impl Change {
    /// Returns the replica that the change names. [`Configuration::change`] looks up no other process in the registry.
    pub(crate) fn replica(self) -> Option<Member> {
        match self {
            Change::Expand(member) | Change::Shrink(member) | Change::Transfer(member) => Some(member),
            Change::Settle
            | Change::RecoverFromDisk
            | Change::ClearDeparted
            | Change::MarkDirty
            | Change::EndBackfill => None,
        }
    }
}

/// The error for a change that was rejected because the configuration no longer matches the proposer's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("the partition's replica set changed concurrently")]
pub struct StaleProposal;

impl Configuration {
    /// Creates a configuration with no primary and no in-sync nodes.
    pub fn new(replicas: Vec<NodeId>) -> Configuration {
        Configuration {
            generation: 0,
            term: 0,
            switchovers: 0,
            version: 0,
            primary: None,
            in_sync: Vec::new(),
            replicas,
            moving: None,
            disk_recovery: None,
            files_from: None,
            departed: Vec::new(),
            clean: None,
            backfill: None,
        }
    }

    /// Applies a change proposed by `from` if the configuration is still at `version` (compare-and-set).
    pub fn change(
        &mut self,
        version: u64,
        from: Member,
        change: Change,
        registry: &Registry,
    ) -> Result<(), StaleProposal> {
        let proposer = match change {
            Change::RecoverFromDisk => self.disk_recovery.map(|disk_recovery| disk_recovery.member),
            _ => self.primary,
        };
        let is_current = version == self.version || change == Change::MarkDirty;
        if !is_current || proposer != Some(from) {
            return Err(StaleProposal);
        }

        match change {
            Change::RecoverFromDisk => {
                let files_from = self.files_from.unwrap_or(self.generation);
                let clean = self.clean;

                self.reset_to(from);
                self.files_from = Some(files_from);
                self.clean = clean;
                return Ok(());
            }
            Change::MarkDirty => return self.clean.take().map(drop).ok_or(StaleProposal),
            Change::Expand(member) => {
                let is_wanted = self.replicas.contains(&member.node) && !self.in_sync.contains(&member);
                if !is_wanted || !registry.is_alive(member) {
                    return Err(StaleProposal);
                }
                self.in_sync.push(member);
                self.order();
            }
            Change::Shrink(member) if member != from => self.in_sync.retain(|other| *other != member),
            Change::Transfer(member) if self.in_sync.contains(&member) && registry.is_alive(member) => {
                self.primary = Some(member);
                self.term += 1;
            }
            Change::Settle => {
                let Some(Moving { to, .. }) = self.moving.take_if(|moving| {
                    let is_in_sync = |node: &NodeId| self.in_sync.iter().any(|member| member.node == *node);
                    moving.to.first() == Some(&from.node) && moving.to.iter().all(is_in_sync)
                }) else {
                    return Err(StaleProposal);
                };
                self.hold(to);
            }
            Change::ClearDeparted => {}
            Change::EndBackfill => self.backfill = None,
            Change::Shrink(_) | Change::Transfer(_) => return Err(StaleProposal),
        }

        self.departed.clear();
        self.version += 1;
        Ok(())
    }

    /// Replaces the replica set, and removes all other nodes from the in-sync set.
    fn hold(&mut self, replicas: Vec<NodeId>) {
        self.in_sync.retain(|member| replicas.contains(&member.node));
        self.replicas = replicas;
        self.order();
    }

    /// Starts moving the partition to the nodes in `to`, the first of which becomes the primary. The old holders stay
    /// until the new ones are in sync.
    pub fn begin_move(&mut self, version: u64, to: &[NodeId]) -> Result<(), StaleProposal> {
        let is_twice = to.iter().enumerate().any(|(index, node)| to[..index].contains(node));
        let Some(primary) = self.primary.filter(|_| version == self.version && self.moving.is_none()) else {
            return Err(StaleProposal);
        };
        if to.is_empty() || is_twice {
            return Err(StaleProposal);
        }

        let mut from = vec![primary.node];
        from.extend(self.replicas.iter().filter(|node| **node != primary.node));
        let new = to.iter().filter(|node| !self.replicas.contains(node)).copied();
        self.replicas.extend(new.collect::<Vec<_>>());

        self.moving = Some(Moving { from, to: to.to_vec() });
        self.version += 1;
        Ok(())
    }

    /// Ends a move early. If the primary is one of the original holders, the move is rolled back; otherwise the target
    /// replica set is kept. Nodes that are down are replaced by remaining in-sync nodes where possible.
    pub fn end_move(&mut self, version: u64, registry: &Registry) -> Result<(), StaleProposal> {
        let Some(primary) = self.primary.filter(|_| version == self.version) else { return Err(StaleProposal) };
        let Some(Moving { from, to }) = self.moving.take() else { return Err(StaleProposal) };

        let mut replicas = if from.contains(&primary.node) { from } else { to };
        let is_there = |node: &NodeId| registry.alive(*node).is_some();
        let spare = self.in_sync.iter().map(|member| member.node).filter(|node| !replicas.contains(node));
        for spare in spare.collect::<Vec<_>>() {
            match replicas.iter_mut().find(|node| !is_there(node)) {
                Some(lost) => *lost = spare,
                None => break,
            }
        }

        self.hold(replicas);
        self.version += 1;
        Ok(())
    }

    /// Replaces the replica set with `replicas`, given in promotion order. The new set must include every in-sync node.
    pub fn place(&mut self, version: u64, replicas: &[NodeId]) -> Result<(), StaleProposal> {
        let is_listed = |member: &Member| replicas.contains(&member.node);
        let is_twice = replicas.iter().enumerate().any(|(index, node)| replicas[..index].contains(node));
        if version != self.version || self.moving.is_some() || is_twice || !self.in_sync.iter().all(is_listed) {
            return Err(StaleProposal);
        }

        self.replicas = replicas.to_vec();
        self.order();
        self.version += 1;
        Ok(())
    }

    /// Replaces the permanently lost node `gone` with `by`, which starts without data.
    pub fn replace(&mut self, gone: NodeId, by: NodeId) {
        if let Some(moving) = &mut self.moving {
            for node in moving.from.iter_mut().chain(&mut moving.to) {
                if *node == gone {
                    *node = by;
                }
            }
        }

        if let Some(place) = self.replicas.iter_mut().find(|node| **node == gone) {
            *place = by;
            self.in_sync.retain(|member| member.node != gone);
            self.departed.retain(|member| member.node != gone);
            self.version += 1;
        }
    }

    /// Removes the permanently lost node `gone` without a replacement. If it was the only node of the replica set,
    /// `heir` takes its place. The caller chooses a new primary, if one is needed.
    pub fn forget(&mut self, gone: NodeId, heir: Option<NodeId>) {
        self.moving.take_if(|moving| moving.from.contains(&gone) || moving.to.contains(&gone));
        self.replicas.retain(|node| *node != gone);
        self.in_sync.retain(|member| member.node != gone);
        self.departed.retain(|member| member.node != gone);
        if self.replicas.is_empty() {
            self.replicas.extend(heir);
        }
        self.primary.take_if(|primary| primary.node == gone);
        self.version += 1;
    }

    /// Keeps the partition lost after its last in-sync node was replaced or removed, so that it is recovered from the
    /// files of its other nodes. Does nothing if an in-sync node remains.
    ///
    /// Every node is listed with the default incarnation, which no process has. The nodes are therefore waited for, but
    /// none of them is promoted, and none of their files counts as complete.
    pub fn await_files(&mut self) {
        if self.in_sync.is_empty() {
            let unknown = |node: &NodeId| Member { node: *node, incarnation: Incarnation::default() };
            self.in_sync = self.replicas.iter().map(unknown).collect();
        }
    }

    /// Sorts the in-sync set into promotion order, and drops departed members that are not in the replica set.
    fn order(&mut self) {
        self.departed.retain(|member| self.replicas.contains(&member.node));
        let place = |member: &Member| self.replicas.iter().position(|node| *node == member.node);
        self.in_sync.sort_by_key(place);
    }

    /// Handles the lease expiry of all `members` at once, promoting a replica if necessary.
    ///
    /// If no live in-sync node remains, the in-sync set is left unchanged. The primary cannot have acknowledged
    /// anything that the others lack, so the first of them to return can serve.
    pub fn expire(&mut self, members: &[Member], registry: &Registry) {
        let Some(primary) = self.primary else { return };
        let is_left = |member: &Member| !members.contains(member);
        if self.in_sync.iter().all(is_left) {
            return;
        }

        if !is_left(&primary) {
            self.primary = self.in_sync.iter().copied().find(|other| is_left(other) && registry.is_alive(*other));
            self.term += 1;
        }
        if self.primary.is_some() {
            self.in_sync.retain(is_left);
        }
        self.version += 1;
    }

    /// Runs `change`, and lists the members that it removes from the in-sync set as departed if `is_tracked` is set.
    pub fn track_departures(&mut self, is_tracked: bool, change: impl FnOnce(&mut Configuration)) {
        let generation = self.generation;
        let mut before = if is_tracked { self.in_sync.clone() } else { Vec::new() };

        change(self);
        debug_assert!(self.generation >= generation, "generations never decrease");

        if self.generation == generation {
            before.retain(|member| !self.in_sync.contains(member));
            self.departed.append(&mut before);
        }
    }

    /// Iterates over the members that hold every acknowledged entry, in memory or in files written at shutdown.
    pub fn up_to_date(&self) -> impl Iterator<Item = &Member> {
        self.in_sync.iter().chain(&self.departed)
    }

    /// Returns whether `node` may have every acknowledged write, in memory or in a file.
    pub fn may_be_complete_on(&self, node: NodeId) -> bool {
        // The members that `await_files` lists stand for no process.
        let is_process = |member: &Member| member.node == node && member.incarnation != Incarnation::default();

        self.up_to_date().any(is_process) || (self.clean.is_some() && self.replicas.contains(&node))
    }

    /// Returns whether there is no primary and every in-sync process is down or has been replaced, so that the data may
    /// exist only on disk.
    pub fn is_lost(&self, registry: &Registry) -> bool {
        let is_alive = |member: &Member| registry.is_alive(*member);
        self.primary.is_none() && !self.in_sync.is_empty() && !self.in_sync.iter().any(is_alive)
    }

    /// Restarts a lost partition empty on one of its live nodes. Returns `false` if the partition is not lost or none
    /// of its nodes is up.
    pub fn begin_empty(&mut self, registry: &Registry) -> bool {
        let member = self.replicas.iter().find_map(|node| registry.alive(*node)).filter(|_| self.is_lost(registry));
        member.map(|member| self.reset_to(member)).is_some()
    }

    /// Designates one of a lost partition's nodes to load it from disk.
    pub fn begin_disk_recovery(
        &mut self,
        version: u64,
        disk_recovery: DiskRecovery,
        registry: &Registry,
    ) -> Result<(), StaleProposal> {
        let may = self.is_lost(registry) && registry.is_alive(disk_recovery.member);
        if version != self.version || !may || !self.replicas.contains(&disk_recovery.member.node) {
            return Err(StaleProposal);
        }

        self.disk_recovery = Some(disk_recovery);
        self.version += 1;
        Ok(())
    }

    /// Starts a new generation with `member` as the primary and only in-sync node. Data on other nodes is abandoned.
    fn reset_to(&mut self, member: Member) {
        debug_assert!(self.primary.is_none(), "a partition with a primary keeps its generation");

        self.generation += 1;
        self.term += 1;
        self.version += 1;

        self.departed.clear();
        self.primary = Some(member);
        self.in_sync = vec![member];
        self.disk_recovery = None;
        self.files_from = None;
        self.clean = None;
    }

    /// Returns whether a file written in `generation` holds the current or an earlier state of this partition.
    pub fn is_in_file_of(&self, generation: u64) -> bool {
        (self.files_from.unwrap_or(self.generation)..=self.generation).contains(&generation)
    }

    /// Behaves like [`Configuration::recover`], but leaves a lost partition alone because its nodes may have it on
    /// disk.
    pub fn recover_kept(&mut self, registry: &Registry) -> bool {
        !self.is_lost(registry) && self.recover(registry)
    }

    /// Chooses a primary if there is none, and returns whether the configuration changed.
    ///
    /// An in-sync node that is up again is preferred. If every in-sync process is permanently gone, the partition
    /// restarts empty on any live node of its replica set.
    pub fn recover(&mut self, registry: &Registry) -> bool {
        if self.primary.is_some() {
            return false;
        }

        if let Some(member) = self.in_sync.iter().copied().find(|member| registry.is_alive(*member)) {
            // This node has all the data, so disk recovery is unnecessary. The chosen file may lack its last writes.
            self.primary = Some(member);
            if self.disk_recovery.take().is_some() {
                self.clean = None;
            }

            // Nodes that are still down will miss the writes acknowledged from now on.
            self.in_sync.retain(|member| registry.is_alive(*member));
        } else if self.in_sync.iter().all(|member| registry.is_gone(*member))
            && let Some(member) = self.replicas.iter().find_map(|node| registry.alive(*node))
        {
            self.reset_to(member);
            return true;
        } else {
            return false;
        }

        self.term += 1;
        self.version += 1;
        true
    }

    /// Returns the number of terms that may have begun with a loss of writes.
    pub fn failovers(&self) -> u64 {
        self.term.saturating_sub(self.switchovers)
    }

    /// Returns the primary's node. Without a primary, returns the first in-sync node, whose return is awaited.
    pub fn holder(&self) -> Option<NodeId> {
        self.primary.or_else(|| self.in_sync.first().copied()).map(|member| member.node)
    }

    /// Returns the nodes of the replica set other than [`Configuration::holder`].
    pub fn backups(&self) -> impl Iterator<Item = NodeId> + '_ {
        let holder = self.holder();
        self.replicas.iter().copied().filter(move |node| Some(*node) != holder)
    }

    /// Returns whether `member` holds this partition or is assigned to hold it.
    pub fn concerns(&self, member: Member) -> bool {
        self.replicas.contains(&member.node) || self.in_sync.contains(&member) || self.primary == Some(member)
    }

    /// Returns whether the replica set has more than one node, in sync or not.
    pub fn is_replicated(&self) -> bool {
        self.replicas.len() > 1
    }

    /// Returns the live members of the replica set that are not in sync.
    pub fn learners(&self, registry: &Registry) -> Vec<Member> {
        let alive = self.replicas.iter().filter_map(|node| registry.alive(*node));
        alive.filter(|member| !self.in_sync.contains(member)).collect()
    }

    /// Checks the configuration's invariants, and describes the first violation. An invalid configuration must not be
    /// acted on.
    pub fn check(&self) -> Result<(), String> {
        let mut nodes: Vec<NodeId> = self.in_sync.iter().map(|member| member.node).collect();
        nodes.sort();
        nodes.dedup();
        if nodes.len() != self.in_sync.len() {
            return Err(format!("a duplicate node in the in-sync set {:?}", self.in_sync));
        }

        if let Some(primary) = self.primary
            && !self.in_sync.contains(&primary)
        {
            return Err(format!("primary {primary:?} missing from the in-sync set {:?}", self.in_sync));
        }

        let of_move = self.moving.iter().flat_map(|moving| moving.from.iter().chain(&moving.to));
        if let Some(node) = of_move.into_iter().find(|node| !self.replicas.contains(node)) {
            return Err(format!("move participant {node:?} missing from the replica set"));
        }

        match nodes.iter().find(|node| !self.replicas.contains(node)) {
            Some(node) => Err(format!("in-sync node {node:?} missing from the replica set")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64, incarnation: u64) -> Member {
        Member { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    /// Returns a partition on the live nodes 1, 2 and 3. Node 1 is the primary and node 2 is in sync.
    fn three() -> (Configuration, Registry) {
        let mut registry = Registry::default();
        (1..=3).for_each(|node| registry.register(member(node, node * 10)));
        let mut configuration = Configuration::new((1..=3).map(NodeId).collect());
        assert!(configuration.recover(&registry));
        configuration.change(1, member(1, 10), Change::Expand(member(2, 20)), &registry).expect("alive");
        (configuration, registry)
    }

    fn expire(configuration: &mut Configuration, registry: &mut Registry, member: Member) {
        assert!(registry.expire(member));
        configuration.expire(&[member], registry);
        configuration.check().expect("sound");
    }

    #[test]
    fn in_sync_replica_replaces_dead_primary() {
        let (mut configuration, mut registry) = three();
        let term = configuration.term;
        expire(&mut configuration, &mut registry, member(1, 10));
        assert_eq!((configuration.primary, configuration.term), (Some(member(2, 20)), term + 1));
        assert_eq!(configuration.in_sync, [member(2, 20)]);
    }

    #[test]
    fn expired_replica_is_not_promoted() {
        let (mut configuration, mut registry) = three();
        expire(&mut configuration, &mut registry, member(2, 20));
        assert_eq!((configuration.primary, configuration.in_sync.clone()), (Some(member(1, 10)), vec![member(1, 10)]));
        registry.register(member(2, 20));
        expire(&mut configuration, &mut registry, member(1, 10));
        assert_eq!(configuration.primary, None, "node 2 lacks the writes acknowledged in its absence");
        assert_eq!(configuration.in_sync, [member(1, 10)]);
    }

    #[test]
    fn last_in_sync_node_serves_when_it_returns() {
        let (mut configuration, mut registry) = three();
        expire(&mut configuration, &mut registry, member(1, 10));
        expire(&mut configuration, &mut registry, member(2, 20));
        assert_eq!((configuration.primary, configuration.in_sync.clone()), (None, vec![member(2, 20)]));
        assert!(!configuration.recover(&registry), "node 3 lacks acknowledged writes");
        registry.register(member(2, 20));
        assert!(configuration.recover(&registry));
        assert_eq!((configuration.primary, configuration.generation), (Some(member(2, 20)), 1));
    }

    #[test]
    fn any_simultaneously_expired_node_can_resume_serving() {
        for (gone, back) in [(1, 2), (2, 1)] {
            let (mut configuration, mut registry) = three();
            let both = [member(1, 10), member(2, 20)];
            both.iter().for_each(|member| assert!(registry.expire(*member)));
            configuration.expire(&both, &registry);
            assert_eq!((configuration.primary, configuration.in_sync.len()), (None, 2));
            registry.register(member(gone, 99));
            assert!(!configuration.recover(&registry), "the restarted node is empty, and the other may still return");
            let back = member(back, back * 10);
            registry.register(back);
            assert!(configuration.recover(&registry));
            assert_eq!((configuration.primary, configuration.in_sync.clone()), (Some(back), vec![back]));
            assert_eq!(configuration.generation, 1, "no data is discarded");
        }
    }

    #[test]
    fn surviving_replica_is_promoted_after_simultaneous_failures() {
        let (mut configuration, mut registry) = three();
        let version = configuration.version;
        configuration.change(version, member(1, 10), Change::Expand(member(3, 30)), &registry).expect("alive");
        let lost = [member(1, 10), member(2, 20)];
        lost.iter().for_each(|member| assert!(registry.expire(*member)));
        configuration.expire(&lost, &registry);
        assert_eq!((configuration.primary, configuration.in_sync.clone()), (Some(member(3, 30)), vec![member(3, 30)]));
    }

    #[test]
    fn partition_restarts_empty_after_losing_in_sync_nodes() {
        let (mut configuration, mut registry) = three();
        expire(&mut configuration, &mut registry, member(1, 10));
        expire(&mut configuration, &mut registry, member(2, 20));
        registry.register(member(2, 21));
        assert!(configuration.recover(&registry));
        assert_eq!((configuration.primary, configuration.generation), (Some(member(2, 21)), 2));
        configuration.check().expect("sound");
    }

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Returns a partition that is moving from nodes 1 and 2 to nodes 4 and 2. Node 4 is up but not in sync.
    fn moving() -> (Configuration, Registry) {
        let (mut configuration, mut registry) = three();
        configuration.place(configuration.version, &ids(&[1, 2])).expect("both are in sync");
        registry.register(member(4, 40));
        configuration.begin_move(configuration.version, &ids(&[4, 2])).expect("not moving");
        configuration.check().expect("sound");
        (configuration, registry)
    }

    fn change(
        configuration: &mut Configuration,
        registry: &Registry,
        from: Member,
        change: Change,
    ) -> Result<(), StaleProposal> {
        let result = configuration.change(configuration.version, from, change, registry);
        configuration.check().expect("sound");
        result
    }

    #[test]
    fn move_keeps_old_holders_until_complete() {
        let (mut moved, registry) = moving();
        let (one, four) = (member(1, 10), member(4, 40));
        assert_eq!((&moved.replicas, moved.in_sync.len()), (&ids(&[1, 2, 4]), 2));
        assert_eq!(moved.begin_move(moved.version, &ids(&[3])), Err(StaleProposal), "one at a time");
        assert_eq!(moved.place(moved.version, &ids(&[1, 2, 4])), Err(StaleProposal), "repair must wait for the move");
        assert_eq!(change(&mut moved, &registry, one, Change::Transfer(four)), Err(StaleProposal));
        assert_eq!(change(&mut moved, &registry, one, Change::Settle), Err(StaleProposal));
        change(&mut moved, &registry, one, Change::Expand(four)).expect("in the replica set");
        assert_eq!(
            change(&mut moved, &registry, one, Change::Settle),
            Err(StaleProposal),
            "the target primary is another node"
        );
        change(&mut moved, &registry, one, Change::Transfer(four)).expect("in sync");
        change(&mut moved, &registry, four, Change::Settle).expect("all are in sync");
        assert_eq!((moved.replicas, moved.moving), (ids(&[4, 2]), None));
        assert_eq!(moved.in_sync, [four, member(2, 20)]);
    }

    #[test]
    fn cancelled_move_follows_the_current_primary() {
        let (mut moved, mut registry) = moving();
        let (one, two, four) = (member(1, 10), member(2, 20), member(4, 40));
        let mut back = moved.clone();
        change(&mut back, &registry, one, Change::Expand(four)).expect("in the replica set");
        back.end_move(back.version, &registry).expect("a move is in progress");
        back.check().expect("sound");
        assert_eq!((back.replicas, back.in_sync, back.moving), (ids(&[1, 2]), vec![one, two], None));
        // The new primary is serving, and the other target node fails.
        change(&mut moved, &registry, one, Change::Expand(four)).expect("in the replica set");
        change(&mut moved, &registry, one, Change::Transfer(four)).expect("in sync");
        expire(&mut moved, &mut registry, two);
        moved.end_move(moved.version, &registry).expect("a move is in progress");
        moved.check().expect("sound");
        assert_eq!((moved.replicas, moved.in_sync), (ids(&[4, 1]), vec![four, one]), "node 1 still has the data");
    }

    #[test]
    fn move_continues_after_failover() {
        let (mut moved, mut registry) = moving();
        let (one, two, four) = (member(1, 10), member(2, 20), member(4, 40));
        expire(&mut moved, &mut registry, one);
        assert_eq!(moved.primary, Some(two));
        change(&mut moved, &registry, two, Change::Expand(four)).expect("in the replica set");
        change(&mut moved, &registry, two, Change::Transfer(four)).expect("in sync");
        change(&mut moved, &registry, four, Change::Settle).expect("all are in sync");
        assert_eq!(moved.replicas, ids(&[4, 2]));
    }

    #[test]
    fn stale_or_invalid_changes_are_rejected() {
        let (mut configuration, registry) = three();
        let (primary, version) = (member(1, 10), configuration.version);
        let before = configuration.clone();
        for (version, from, change) in [
            (version - 1, primary, Change::Expand(member(3, 30))),
            (version, member(2, 20), Change::Expand(member(3, 30))),
            (version, primary, Change::Expand(member(3, 29))),
            (version, primary, Change::Expand(member(2, 20))),
            (version, primary, Change::Expand(member(4, 40))),
            (version, primary, Change::Shrink(primary)),
            (version, primary, Change::Transfer(member(3, 30))),
        ] {
            assert_eq!(configuration.change(version, from, change, &registry), Err(StaleProposal), "{change:?}");
        }
        assert_eq!(configuration, before);
        configuration.change(version, primary, Change::Shrink(member(3, 30)), &registry).expect("cancels an expand");
        assert_eq!(
            configuration.change(version, primary, Change::Expand(member(3, 30)), &registry),
            Err(StaleProposal)
        );
    }
}
