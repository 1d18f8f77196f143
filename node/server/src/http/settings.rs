//! `/v1/settings`: cluster-wide settings that can be changed at runtime.

use super::access::{AccessSubject, Operator};
use super::error::{Failure, Json};
use super::routes::Routes;
use super::{ApiResult, ClusterState, commit, wrap};
use axum::extract::{Extension, State};
use dcache_cluster::metadata::Command;
use dcache_protocol::Role;
use dcache_protocol::control::List;
use dcache_protocol::settings::{Settings, SettingsRequest, SettingsRevision, name_of};

pub fn routes() -> Routes {
    Routes::default().get(Role::View, "/v1/settings", list).get(Role::View, "/v1/settings/revisions", revisions).put(
        Role::Operate,
        "/v1/settings",
        "settings.set",
        set,
    )
}

/// Returns the runtime settings.
async fn list(State(cluster): ClusterState) -> ApiResult<Settings> {
    wrap("Settings", cluster.shared.core.settings())
}

/// Lists recent changes to the runtime settings.
async fn revisions(State(cluster): ClusterState) -> ApiResult<List<SettingsRevision>> {
    let mut items: Vec<_> = cluster.metadata().settings.revisions().cloned().collect();
    for change in items.iter_mut().flat_map(|revision| &mut revision.changes) {
        change.name = name_of(&change.name).into();
    }

    wrap("SettingsRevisionList", List { items })
}

/// Changes runtime settings.
async fn set(
    State(cluster): ClusterState,
    Extension(operator): Extension<Operator>,
    Extension(subject): Extension<AccessSubject>,
    Json(request): Json<SettingsRequest>,
) -> ApiResult<Settings> {
    let core = &cluster.shared.core;
    let values = core.understood(&request.set).map_err(Failure::invalid)?;
    if request.dry_run {
        return wrap("Settings", core.settings_with(&values));
    }

    let names: Vec<_> = values.keys().map(|key| name_of(key)).collect();
    subject.is(names.join(" "));

    let by = operator.user.as_deref().unwrap_or_default().to_owned();
    commit(&cluster, Command::ChangeSettings { values, by, revision: request.revision }).await?;
    wrap("Settings", core.settings())
}
