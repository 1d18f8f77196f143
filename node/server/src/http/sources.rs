//! `/v1/sources`: the databases that the cache follows, and the routes for their followers.

use super::error::{Failure, Json, Path};
use super::routes::Routes;
use super::{ApiResult, ClusterState, commit, wrap};
use crate::cluster::Cluster;
use axum::extract::State;
use dcache_cluster::metadata::{Command, SourceChange};
use dcache_protocol::Role;
use dcache_protocol::control::{ErrorCode, List};
use dcache_protocol::source::{
    CompletedReset, Heartbeat, ResetRequest, SOURCE_TEXT_BYTES_MAX, SourceRecord, SourceStatus,
};

pub fn routes() -> Routes {
    Routes::default()
        .get(Role::View, "/v1/sources", source_list)
        .get(Role::View, "/v1/sources/{name}", source_show)
        .put(Role::Operate, "/v1/sources/{name}", "source.reset", source_reset)
        .delete(Role::Operate, "/v1/sources/{name}", "source.delete", source_delete)
        .post(Role::Operate, "/v1/sources/{name}/resets", "source.reset-done", source_reset_done)
        .query(Role::Operate, "/v1/sources/{name}/heartbeat", source_heartbeat)
}

/// Lists the sources with their state and lag.
async fn source_list(State(cluster): ClusterState) -> ApiResult<List<SourceStatus>> {
    wrap("SourceList", List { items: cluster.status().await.sources })
}

/// Returns a source's record.
async fn source_show(State(cluster): ClusterState, Path(name): Path<String>) -> ApiResult<SourceRecord> {
    wrap("Source", record_of(&cluster, &name)?)
}

/// Creates or replaces a source, and records that all its values must be invalidated. Used by its follower.
async fn source_reset(
    State(cluster): ClusterState,
    Path(name): Path<String>,
    Json(request): Json<ResetRequest>,
) -> ApiResult<SourceRecord> {
    let change = SourceChange::BeginReset(Box::new(request));
    commit(&cluster, Command::ChangeSource { name: name.clone(), change }).await?;

    wrap("Source", record_of(&cluster, &name)?)
}

/// Records that the follower has invalidated all values of a source, unless a later reset has begun.
async fn source_reset_done(
    State(cluster): ClusterState,
    Path(name): Path<String>,
    Json(reset): Json<CompletedReset>,
) -> ApiResult<SourceRecord> {
    commit(&cluster, Command::ChangeSource { name: name.clone(), change: SourceChange::EndReset(reset) }).await?;

    wrap("Source", record_of(&cluster, &name)?)
}

/// Deletes a source. Its replication slot remains, and a running follower creates the source again.
async fn source_delete(State(cluster): ClusterState, Path(name): Path<String>) -> ApiResult<SourceRecord> {
    let record = record_of(&cluster, &name)?;
    commit(&cluster, Command::ChangeSource { name, change: SourceChange::Delete }).await?;

    wrap("Source", record)
}

/// Reports a follower's state and lag.
async fn source_heartbeat(
    State(cluster): ClusterState,
    Path(name): Path<String>,
    Json(heartbeat): Json<Heartbeat>,
) -> ApiResult<SourceRecord> {
    let record = record_of(&cluster, &name)?;
    if heartbeat.problem.iter().chain([&heartbeat.follower]).any(|text| text.len() > SOURCE_TEXT_BYTES_MAX) {
        return Err(Failure::invalid(format!("each field is limited to {SOURCE_TEXT_BYTES_MAX} bytes")));
    }

    cluster.source_heartbeats.record(&cluster.metadata(), &name, heartbeat);
    wrap("Source", record)
}

fn record_of(cluster: &Cluster, name: &str) -> Result<SourceRecord, Failure> {
    let record = cluster.metadata().sources.get(name).cloned();
    record.ok_or_else(|| Failure::new(ErrorCode::NotFound, format!("no source named {name:?}")))
}
