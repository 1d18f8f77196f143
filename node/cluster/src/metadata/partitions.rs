//! Applies the partition changes that primaries and the leader propose.

use super::{ChangeRefused, Metadata};
use crate::failover::{Change, Member, Registry};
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
            changed += usize::from(partition.change(*version, from, *change, &registry).is_ok());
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
