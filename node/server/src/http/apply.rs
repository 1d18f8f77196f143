//! `/v1/apply`: makes namespaces, pin rules, users and settings match a declaration.

use super::access::{AccessSubject, Operator};
use super::error::{Failure, Json};
use super::namespaces::commit_reviewed;
use super::routes::Routes;
use super::{ApiResult, ClusterState, body, wrap};
use crate::cluster::apply::{Plan, clamped_settings, plan};
use axum::extract::{Extension, State};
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
    let Plan { command, after, mut result } = plan(core, &metadata, &request, by)?;

    let review = cluster.review_namespaces(&metadata, &after).await?;
    result.remarks.extend(review.warnings.iter().cloned());
    result.losses.clone_from(&review.losses);

    if !request.dry_run && !result.changes.is_empty() {
        if request.plan.is_some_and(|plan| plan != result.plan) {
            let message = "the cluster has changed since the diff was computed; nothing was applied".to_string();
            return Err(Failure::new(ErrorCode::Conflict, message).hint("run the command again".into()));
        }
        review.require_accepted(&request.accept_loss)?;

        let objects = result.changes.iter().map(|change| format!("{}/{}", change.object.name(), change.name));
        subject.is(objects.collect::<Vec<_>>().join(" "));
        result.remarks.extend(commit_reviewed(&cluster, command, after).await?);
        result.applied = true;
    }
    result.remarks.extend(clamped_settings(core, &cluster.metadata()));
    wrap("ApplyResult", result)
}
