//! Builds the first metadata of a cluster from the `Form` command.

use super::error::changed_or_so;
use super::{ChangeRefused, Configurations, Metadata, PinRuleChange, PinRules, is_partition_count};
use crate::failover::{Configuration, Registry};
use crate::placement::Assignment;
use dcache_protocol::control::ClusterSpec;
use dcache_protocol::{NamespaceSpec, NodeId, NodeRecord};

impl Metadata {
    pub(super) fn form(
        &mut self,
        cluster_id: NodeId,
        spec: &ClusterSpec,
        nodes: &[NodeRecord],
        table: &[Assignment],
        namespaces: &[NamespaceSpec],
        pin_rules: &PinRules,
    ) -> Result<(), ChangeRefused> {
        if self.is_formed() {
            return Err(ChangeRefused::AlreadyFormed);
        }

        let mut formed = Metadata {
            cluster_id: Some(cluster_id),
            name: spec.name.clone(),
            partitions: spec.partitions,
            epoch: self.epoch,
            spec: Some(spec.clone()),
            ..Metadata::empty()
        };

        // Without partitions, a registration has nothing to fail over.
        formed.table = Configurations::default();
        for node in nodes {
            changed_or_so(formed.register(node))?;
        }

        let placed = table.iter().all(|a| a.primary.is_some_and(|p| formed.nodes.contains_key(&p)));
        if !is_partition_count(spec.partitions) || table.len() != usize::from(spec.partitions) || !placed {
            return Err(ChangeRefused::Invalid(
                "the partition table does not assign every partition to a listed node".into(),
            ));
        }

        let registry = formed.registry();
        formed.table = table.iter().map(|assignment| first_of(assignment, &registry)).collect();
        if let Some(wrong) = formed.table.iter().find_map(|partition| partition.check().err()) {
            return Err(ChangeRefused::Invalid(format!("the partition table has an entry with {wrong}")));
        }

        for namespace in namespaces {
            changed_or_so(formed.insert_namespace(namespace))?;
        }
        formed.resolve_namespaces(namespaces)?;

        changed_or_so(formed.change_pin_rules(&PinRuleChange::between(&PinRules::new(), pin_rules)))?;

        *self = formed;
        Ok(())
    }
}

/// Returns the initial configuration for `assignment`, in which only the primary is in sync.
fn first_of(assignment: &Assignment, registry: &Registry) -> Configuration {
    let mut replicas: Vec<NodeId> = assignment.primary.into_iter().collect();
    replicas.extend(&assignment.backups);
    let mut partition = Configuration::new(replicas);
    partition.recover(registry);
    partition
}
