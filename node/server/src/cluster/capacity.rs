//! Refuses the operations and namespace changes after which keys that must not be evicted would not fit.
//!
//! This module collects the nodes' reports. The estimates are in `dcache_cluster::capacity`.

use crate::cluster::Cluster;
use dcache_cluster::capacity;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::NamespaceSpec;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::operation::{OperationKind, Plan};
use std::sync::Arc;

impl Cluster {
    /// Checks a plan against the nodes' current memory usage.
    pub(crate) async fn check_plan_fits(self: &Arc<Cluster>, metadata: &Metadata, plan: &Plan) -> Result<(), ApiError> {
        if !metadata.namespaces.values().any(NamespaceSpec::protects_keys) {
            return Ok(());
        }
        let reports = self.reports().await;

        if matches!(plan.kind, OperationKind::Restart | OperationKind::Upgrade) {
            for report in &reports {
                let count = report.replication.out_of_memory;
                if count > 0 {
                    let name = &report.name;
                    return Err(refusal(format!(
                        "{name} has no memory for {count} replicas, so a restart would lose keys"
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
        let load = self.load(metadata).await;
        capacity::check_moves(metadata, &load, &reports, &moves).map_err(refusal)
    }

    /// Checks the new settings of namespaces against the keys that they hold.
    pub(crate) async fn check_namespaces_fit(self: &Arc<Cluster>, specs: &[NamespaceSpec]) -> Result<(), ApiError> {
        let metadata = self.metadata();
        let mut changes = Vec::new();
        for spec in specs.iter().filter(|spec| spec.protects_keys()) {
            if let Some(before) = metadata.namespaces.get(&spec.name).filter(|before| *before != spec) {
                changes.push((before, spec));
            }
        }
        if changes.is_empty() {
            return Ok(());
        }

        for report in self.reports().await {
            for (before, spec) in &changes {
                spec.check_memory(before, metadata.replica_count(), &report).map_err(refusal)?;
            }
        }
        Ok(())
    }
}

fn refusal(reason: impl ToString) -> ApiError {
    ApiError {
        code: ErrorCode::Conflict,
        message: reason.to_string(),
        why: None,
        hints: vec!["first raise the limit, delete keys, or add a node: dcache cluster add".into()],
    }
}
