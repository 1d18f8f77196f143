//! Refuses the operations after which keys that must not be evicted would not fit.
//!
//! This module collects the nodes' reports. The estimates are in `dcache_cluster::capacity`.

use crate::cluster::Cluster;
use crate::cluster::operations::load_from;
use dcache_cluster::capacity;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::control::{ApiError, ErrorCode, NodeReport, PartitionTable};
use dcache_protocol::operation::{OperationKind, Plan};
use dcache_protocol::text::counted;
use dcache_protocol::{NamespaceSpec, NodeState};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Number of times that the nodes are queried before a missing reply fails the check.
const QUERY_ATTEMPTS: usize = 3;

impl Cluster {
    /// Checks a plan against the nodes' current memory usage.
    pub(crate) async fn check_plan_fits(self: &Arc<Cluster>, metadata: &Metadata, plan: &Plan) -> Result<(), ApiError> {
        if !metadata.namespaces.values().any(NamespaceSpec::protects_keys) {
            return Ok(());
        }
        let (table, reports) = self.memory_usage().await?;

        if matches!(plan.kind, OperationKind::Restart | OperationKind::Upgrade) {
            for report in &reports {
                let count = report.replication.out_of_memory;
                if count > 0 {
                    let name = &report.name;
                    return Err(refusal(format!(
                        "{name} has no memory for {}, so a restart would lose keys",
                        counted(count, "replica")
                    )));
                }
                if plan.nodes.contains(&report.name) {
                    capacity::check_restart(metadata, report).map_err(refusal)?;
                }
            }
            return Ok(());
        }

        // An invalid plan is refused when it is started.
        let moves = dcache_cluster::plan::check(plan, metadata).unwrap_or_default();
        let load = load_from(metadata, &table, &reports);
        let Ok((metadata, load)) = dcache_cluster::plan::after_split(plan, metadata, &load) else { return Ok(()) };
        capacity::check_moves(&metadata, &load, &reports, &moves).map_err(refusal)
    }

    /// Returns the partitions' sizes and the nodes' reports. Fails if a node that is up does not reply, because it
    /// would otherwise count as empty.
    pub(super) async fn memory_usage(self: &Arc<Cluster>) -> Result<(PartitionTable, Vec<NodeReport>), ApiError> {
        let mut silent = String::new();
        for _ in 0..QUERY_ATTEMPTS {
            let metadata = self.metadata();
            let (table, reports) = tokio::join!(self.partition_table(), self.reports());

            match silent_node(&metadata, &table, &reports) {
                Some(name) => silent = name.to_owned(),
                None => return Ok((table, reports)),
            }
        }

        Err(ApiError {
            code: ErrorCode::Unavailable,
            message: format!("cannot check that the keys fit: {silent} did not report its memory usage"),
            why: None,
            hints: vec!["try again once the node responds or is marked down: dcache cluster status".into()],
        })
    }
}

/// Returns the name of a node that is up, but whose report or partition sizes are missing.
fn silent_node<'m>(metadata: &'m Metadata, table: &PartitionTable, reports: &[NodeReport]) -> Option<&'m str> {
    let mut replied: BTreeSet<_> = reports.iter().map(|report| report.id).collect();
    for (config, is_served) in metadata.table.iter().zip(&table.served) {
        if !is_served && let Some(primary) = config.primary {
            replied.remove(&primary.node);
        }
    }

    let silent = metadata.nodes.values().find(|node| node.state == NodeState::Up && !replied.contains(&node.id))?;
    Some(&silent.name)
}

pub(super) fn refusal(reason: impl ToString) -> ApiError {
    ApiError {
        code: ErrorCode::Conflict,
        message: reason.to_string(),
        why: None,
        hints: vec!["first raise the limit, delete keys, or add a node: dcache cluster add".into()],
    }
}
