//! Applies the partition changes that primaries and the leader propose.

use super::{ChangeRefused, Metadata};
use crate::failover::{Change, Member, Registry};
use dcache_protocol::level::COUNTED_SWITCHOVERS;
use dcache_protocol::{NodeId, PartitionId};

impl Metadata {
    pub(super) fn change(&mut self, from: Member, changes: &[(PartitionId, u64, Change)]) -> Result<(), ChangeRefused> {
        // Every node may propose a change at once, so look up only the nodes that this one names.
        let named = changes.iter().filter_map(|(.., change)| self.nodes.get(&change.replica()?.node));
        let registry = Registry::of(named);

        let mut changed = 0;
        for (partition, version, change) in changes {
            let Some(partition) = self.table.get_mut(partition.index()) else { continue };
            // Stale changes are skipped. The proposer retries against the new configuration if it still needs them.
            if partition.change(*version, from, *change, &registry).is_err() {
                continue;
            }

            changed += 1;
            if matches!(change, Change::Transfer(_)) && self.level >= COUNTED_SWITCHOVERS {
                partition.switchovers += 1;
            }
        }

        let is_settled = |(number, ..): &&(PartitionId, u64, Change)| {
            self.table.get(number.index()).is_some_and(|p| p.moving.is_none())
        };
        let settled = changes.iter().filter(|(.., change)| *change == Change::Settle).filter(is_settled);
        let settled: Vec<_> = settled.map(|(number, ..)| *number).collect();
        self.note_settled(settled.into_iter());

        if changed == 0 { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }

    pub(super) fn place(&mut self, replicas: &[(PartitionId, u64, Vec<NodeId>)]) -> Result<(), ChangeRefused> {
        let is_known = |node: &NodeId| self.nodes.contains_key(node);
        let known: Vec<_> = replicas.iter().filter(|(.., nodes)| nodes.iter().all(is_known)).collect();
        let mut changed = 0;
        for (partition, version, nodes) in known {
            let Some(partition) = self.table.get_mut(partition.index()) else { continue };
            changed += usize::from(partition.place(*version, nodes).is_ok());
        }
        if changed == 0 { Err(ChangeRefused::NoChange) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Command;
    use crate::metadata::tests::cluster;

    /// Applies a change that the primary of partition 0 proposes.
    fn propose(metadata: &mut Metadata, change: Change) {
        let partition = &metadata.table[0];
        let from = partition.primary.expect("the partition has a primary");
        let changes = vec![(PartitionId(0), partition.version, change)];
        metadata.change(from, &changes).expect("the change is current");
    }

    /// Switches partition 0 over to its replica, and returns the new primary.
    fn switch_over(metadata: &mut Metadata) -> Member {
        let replica = metadata.table[0].learners(&metadata.registry())[0];
        propose(metadata, Change::Expand(replica));
        propose(metadata, Change::Transfer(replica));
        replica
    }

    #[test]
    fn switchover_is_not_counted_as_failover() {
        let mut metadata = cluster(3);
        let before = metadata.table[0].failovers();

        let primary = switch_over(&mut metadata);
        assert_eq!(metadata.table[0].failovers(), before);

        metadata.apply(&Command::ExpireAll { members: vec![primary] }, 0).expect("the primary is up");
        assert_eq!(metadata.table[0].failovers(), before + 1);
    }

    #[test]
    fn older_level_does_not_count_switchovers() {
        let mut metadata = Metadata { level: COUNTED_SWITCHOVERS - 1, ..cluster(3) };
        switch_over(&mut metadata);
        assert_eq!(metadata.table[0].switchovers, 0);
    }
}
