//! `/v1/apply`: makes namespaces, pin rules, users and settings match a declaration.

use super::access::{AccessSubject, Operator};
use super::error::{Failure, Json};
use super::routes::Routes;
use super::{ApiResult, ClusterState, body, commit_namespace, wrap};
use crate::cluster::apply::{clamped_settings, plan};
use axum::extract::{Extension, State};
use dcache_cluster::metadata::ChangeRefused;
use dcache_protocol::Role;
use dcache_protocol::apply::{ApplyRequest, ApplyResult, ObjectKind};
use dcache_protocol::control::ErrorCode;

pub fn routes() -> Routes {
    Routes::default().post(Role::Operate, "/v1/apply", "apply", apply)
}

/// Makes namespaces, pin rules, users and settings match a declaration. Declaring or pruning users requires the `admin`
/// role.
async fn apply(
    State(cluster): ClusterState,
    Extension(operator): Extension<Operator>,
    Extension(subject): Extension<AccessSubject>,
    Json(request): Json<ApplyRequest, { body::LIST_VALUES_MAX }>,
) -> ApiResult<ApplyResult> {
    let core = &cluster.shared.core;
    let metadata = cluster.metadata();
    let owns_users =
        metadata.owners.get(&ObjectKind::User).is_some_and(|all| all.values().any(|of| *of == request.owner));
    // This applies to dry runs too, because their result shows whether a password is correct.
    if operator.role < Role::Admin && (!request.users.is_empty() || (request.prune && owns_users)) {
        let message = format!("declaring or pruning users requires the admin role, but your role is {}", operator.role);
        return Err(Failure::new(ErrorCode::Forbidden, message));
    }

    let by = operator.user.as_deref().unwrap_or_default();
    let (command, mut result) = plan(core, &metadata, &request, by).map_err(|refusal| match refusal {
        ChangeRefused::Invalid(why) => Failure::invalid(why),
        refusal => Failure::new(ErrorCode::Conflict, refusal.to_string()),
    })?;
    cluster.check_namespaces_fit(&request.namespaces).await?;

    if !request.dry_run && !result.changes.is_empty() {
        if request.plan.is_some_and(|plan| plan != result.plan) {
            let message = "the cluster has changed since the diff was computed; nothing was applied".to_string();
            return Err(Failure::new(ErrorCode::Conflict, message).hint("run the command again".into()));
        }
        let objects = result.changes.iter().map(|change| format!("{}/{}", change.object.name(), change.name));
        subject.is(objects.collect::<Vec<_>>().join(" "));
        commit_namespace(&cluster, command).await?;
        result.applied = true;
    }
    result.remarks.extend(clamped_settings(core, &cluster.metadata()));
    wrap("ApplyResult", result)
}
