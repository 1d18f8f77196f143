//! Registers and expires node processes, and fails over the partitions that they held.

use super::disk_recovery::recover;
use super::{ChangeRefused, Metadata};
use crate::failover::{Configuration, Member};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::{NodeId, NodeRecord, NodeState};

impl Metadata {
    pub(super) fn register(&mut self, node: &NodeRecord) -> Result<(), ChangeRefused> {
        if node.level < self.level {
            let why = format!(
                "node {} runs {} with protocol level {}, but the cluster is at level {}; start it with a \
                     newer release",
                node.name, node.version, node.level, self.level
            );
            return Err(ChangeRefused::Invalid(why));
        }

        let namesake = self.nodes.values().find(|other| other.name == node.name && other.id != node.id);
        let replaced = match namesake {
            Some(other) if other.state == NodeState::Up => return Err(ChangeRefused::NameInUse(node.name.clone())),
            // A node of the same name that is down is assumed to have lost its data directory, and is replaced.
            other => other.map(|other| other.id),
        };

        let mut share = None;
        if let Some(replaced) = replaced {
            self.require_replaceable(replaced)?;

            share = self.nodes.remove(&replaced).map(|replaced| replaced.share);
            let keeps_files = self.keeps_files_of_removed();
            for partition in self.table.iter_mut() {
                partition.replace(replaced, node.id);
                if keeps_files {
                    partition.await_files();
                }
            }
            self.replace_in_operation(replaced, node.id);
        }

        let mut record = NodeRecord { state: NodeState::Up, share: share.unwrap_or(node.share), ..node.clone() };
        if let Some(known) = self.nodes.get(&node.id) {
            // Registration keeps these fields. Weight and zone determine placement, so they change only through
            // `SetZoneAndWeight` or an operation.
            record.weight = known.weight;
            record.zone = known.zone.clone();
            record.is_zone_assigned = known.is_zone_assigned;
            record.share = known.share;
            record.maintenance_until_unix_ms = known.maintenance_until_unix_ms;
            record.is_stopping = known.is_stopping && known.incarnation == node.incarnation;
        }
        if self.nodes.get(&node.id) == Some(&record) {
            return Err(ChangeRefused::NoChange);
        }

        self.note_joined(node.id);
        let before = self.nodes.insert(node.id, record);
        let is_new = before
            .as_ref()
            .is_none_or(|before| before.incarnation != node.incarnation || before.state == NodeState::Down);
        if is_new && !self.table.is_empty() {
            // The new process holds the data directory's lock, so the previous process and its in-memory data are gone.
            let previous = before.filter(|before| before.incarnation != node.incarnation);
            self.fail_over(previous.map(|it| Member { node: node.id, incarnation: it.incarnation }).as_slice());
        }
        Ok(())
    }

    /// Fails if a partition is waiting for the disk of `node`. A namesake may only have started without its volume.
    fn require_replaceable(&self, node: NodeId) -> Result<(), ChangeRefused> {
        let is_waiting = |partition: &Configuration| partition.primary.is_none() && partition.may_be_complete_on(node);
        if self.level < SAFE_DEFAULTS || !self.persists() || !self.table.iter().any(is_waiting) {
            return Ok(());
        }

        let name = &self.nodes[&node].name;
        Err(ChangeRefused::Invalid(format!(
            "the previous data directory of {name} may have the only complete copy of some partitions; start {name} with \
             that directory, or give up those keys with: dcache cluster forget {name}"
        )))
    }

    pub(super) fn expire(&mut self, members: &[Member]) -> Result<(), ChangeRefused> {
        let registry = self.registry();
        let members: Vec<Member> = members.iter().copied().filter(|member| registry.is_alive(*member)).collect();
        if members.is_empty() {
            return Err(ChangeRefused::NoChange);
        }
        for member in &members {
            self.nodes.entry(member.node).and_modify(|record| record.state = NodeState::Down);
        }
        self.fail_over(&members);
        Ok(())
    }

    /// Handles the failure of the processes in `gone` in every partition, and chooses a primary for each partition that
    /// has none, if possible.
    fn fail_over(&mut self, gone: &[Member]) {
        let registry = self.registry();
        let persists = self.persists();
        let is_tracked = self.tracks_departures();
        let is_affected = |partition: &Configuration| {
            partition.primary.is_none() || partition.in_sync.iter().any(|member| gone.contains(member))
        };

        for partition in self.table.filter_mut(is_affected) {
            partition.track_departures(is_tracked, |partition| {
                partition.expire(gone, &registry);
                recover(partition, &registry, persists);
            });
        }
    }
}
