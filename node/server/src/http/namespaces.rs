//! `/v1/namespaces`: the groups of keys that have their own settings.

use super::error::{Failure, Json, Path, Query};
use super::routes::Routes;
use super::{ApiResult, ClusterState, until_applied, wrap};
use crate::cluster::Cluster;
use crate::cluster::namespaces::{backfill, persistence, preview};
use axum::extract::State;
use dcache_cluster::metadata::{Command, Metadata};
use dcache_node_control::switchover::until_others_apply;
use dcache_protocol::Role;
use dcache_protocol::control::{Envelope, List, NamespaceStatus};
use dcache_protocol::namespace::{NamespaceDeclaration, Protection, merge};
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde::de::value::Error;
use std::sync::Arc;

pub fn routes() -> Routes {
    Routes::default()
        // Any authenticated user may read the namespaces, because a client needs them to locate its keys.
        .get(Role::None, "/v1/namespaces", namespace_list)
        .get(Role::None, "/v1/namespaces/{name}", namespace_show)
        .put(Role::Operate, "/v1/namespaces/{name}", "namespace.set", namespace_set)
        .delete(Role::Operate, "/v1/namespaces/{name}", "namespace.delete", namespace_delete)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LossQuery {
    /// The protections that keys may lose although the request does not set the weaker value, separated by commas:
    /// `consistency`, `strong-read`, `min-in-sync`, `replicas`, `eviction`, `persist` or `tags`.
    accept_loss: Option<String>,
}

impl LossQuery {
    fn accepted(&self) -> Result<Vec<Protection>, Failure> {
        let parse = |name: &str| Protection::deserialize(name.trim().into_deserializer());
        let names = self.accept_loss.iter().flat_map(|names| names.split_terminator(','));

        names.map(parse).collect::<Result<_, Error>>().map_err(|error| Failure::invalid(format!("acceptLoss: {error}")))
    }
}

/// Lists the namespaces.
async fn namespace_list(State(cluster): ClusterState) -> ApiResult<List<NamespaceStatus>> {
    wrap("NamespaceList", List { items: cluster.namespaces().await })
}

/// Returns a namespace's settings and usage.
async fn namespace_show(State(cluster): ClusterState, Path(name): Path<String>) -> ApiResult<NamespaceStatus> {
    wrap("Namespace", cluster.namespace(&name).await?)
}

/// Creates or replaces a namespace. The names in the path and the body must match. Fails with `LOSS_NOT_ACCEPTED` if
/// keys would lose a protection that the body does not set.
async fn namespace_set(
    State(cluster): ClusterState,
    Path(name): Path<String>,
    Query(query): Query<LossQuery>,
    Json(declaration): Json<NamespaceDeclaration>,
) -> ApiResult<NamespaceStatus> {
    if declaration.spec.name != name {
        return Err(Failure::invalid(format!(
            "the namespace is {name:?} in the path, but {:?} in the body",
            declaration.spec.name
        )));
    }

    let before = cluster.metadata();
    let merged = merge(&before.namespaces, &[declaration], &[], before.level);
    let command = Command::SetNamespace { spec: Box::new(merged[&name].clone()) };

    let warnings = change(&cluster, &before, command, &query.accepted()?).await?;
    Ok(axum::Json(Envelope { warnings, ..Envelope::new("Namespace", cluster.namespace(&name).await?) }))
}

/// Deletes a namespace. Fails with `LOSS_NOT_ACCEPTED` if its keys would lose a protection.
async fn namespace_delete(
    State(cluster): ClusterState,
    Path(name): Path<String>,
    Query(query): Query<LossQuery>,
) -> ApiResult<NamespaceStatus> {
    let status = cluster.namespace(&name).await?;

    let warnings = change(&cluster, &cluster.metadata(), Command::DeleteNamespace { name }, &query.accepted()?).await?;
    Ok(axum::Json(Envelope { warnings, ..Envelope::new("Namespace", status) }))
}

/// Reviews and commits a `command` that changes the namespaces or the pin rules of `before`. Returns its warnings.
pub(super) async fn change(
    cluster: &Arc<Cluster>,
    before: &Metadata,
    command: Command,
    accepted: &[Protection],
) -> Result<Vec<String>, Failure> {
    let after = preview(before, &command, cluster.shared.id)?;
    let review = cluster.review_namespaces(before, &after).await?;
    review.require_accepted(accepted)?;

    let warnings = commit_reviewed(cluster, command, after).await?;
    Ok([review.warnings, warnings].concat())
}

/// Commits a reviewed `command` that leads to `after`. If that changes the pins, also waits for the other nodes, which
/// refuse writes to the relocated keys until they have applied it.
///
/// Returns warnings if the replicas or the disks have not caught up yet.
pub(super) async fn commit_reviewed(
    cluster: &Arc<Cluster>,
    command: Command,
    after: Metadata,
) -> Result<Vec<String>, Failure> {
    let before = cluster.metadata();
    let changes_pins = before.pinning() != after.pinning();
    let changes_replication = backfill::is_needed(&before, &after);
    let changes_persistence = before.persistence() != after.persistence();

    if changes_replication {
        backfill::await_previous(cluster).await?;
    }
    until_applied(cluster, cluster.propose_reviewed(command, after).await?).await?;

    if changes_pins {
        let applied = until_others_apply(&**cluster, cluster.metadata().epoch);
        // A node that takes longer is cut off, and is about to lose its lease.
        let _ = tokio::time::timeout(cluster.shared.failure_timeout().apply(), applied).await;
    }

    let backfill = async { if changes_replication { backfill::await_end(cluster).await } else { None } };
    let checkpoints = async { if changes_persistence { persistence::await_checkpoints(cluster).await } else { None } };
    let (backfill, checkpoints) = tokio::join!(backfill, checkpoints);
    Ok(backfill.into_iter().chain(checkpoints).collect())
}
