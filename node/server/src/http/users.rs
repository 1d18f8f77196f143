//! Control API routes for users.
//!
//! ACL rules are validated here, because only a node knows the commands that they name. Plaintext passwords are hashed
//! before any other processing.

use super::access::{AccessSubject, Operator};
use super::error::{Failure, Json, Path};
use super::routes::Routes;
use super::{ApiResult, ClusterState, commit, wrap};
use crate::cluster::Cluster;
use axum::extract::{Extension, State};
use dcache_cluster::metadata::Command;
use dcache_cluster::metadata::users::{Account, all, changed, find};
use dcache_protocol::control::{
    ErrorCode, List, UserChange, UserCheckRequest, UserCheckResult, UserExport, UserRefusal, UserStatus,
};
use dcache_protocol::user::{hash_rule, joined_rules};
use dcache_protocol::{Epoch, Role};
use dcache_state::access::permissions::check_command;
use dcache_state::monitoring::usage::groups;
use std::collections::BTreeSet;
use std::sync::Arc;

pub fn routes() -> Routes {
    Routes::default()
        .get(Role::View, "/v1/users", user_list)
        .get(Role::View, "/v1/users/{name}", user_show)
        .query(Role::View, "/v1/users/{name}/can", user_can)
        .get(Role::View, "/v1/user-log", user_log)
        .post(Role::Admin, "/v1/users", "user.set", user_change)
        .delete(Role::Admin, "/v1/users/{name}", "user.delete", user_delete)
        // Admin only, because the export includes password hashes.
        .get(Role::Admin, "/v1/user-export", user_export)
}

fn status(name: &str, account: &Account) -> UserStatus {
    let rules = &account.rules;
    UserStatus {
        name: name.into(),
        enabled: rules.is_on,
        any_password: rules.is_open,
        passwords: rules.passwords.len(),
        rules: rules.shown(),
        role: account.role(),
    }
}

fn named(cluster: &Cluster, name: &str) -> Result<Arc<Account>, Failure> {
    let missing = || Failure::new(ErrorCode::NotFound, format!("no user named {name:?}"));
    find(&cluster.metadata().users, name).ok_or_else(missing)
}

/// Lists the users.
async fn user_list(State(cluster): ClusterState) -> ApiResult<List<UserStatus>> {
    let metadata = cluster.metadata();
    wrap("UserList", List { items: all(&metadata.users).map(|(name, account)| status(name, &account)).collect() })
}

/// Returns a user's rules and role.
async fn user_show(State(cluster): ClusterState, Path(name): Path<String>) -> ApiResult<UserStatus> {
    wrap("User", status(&name, &*named(&cluster, &name)?))
}

/// Creates or changes users.
async fn user_change(
    State(cluster): ClusterState,
    Extension(subject): Extension<AccessSubject>,
    Json(change): Json<UserChange>,
) -> ApiResult<List<UserStatus>> {
    let names: BTreeSet<String> = change.users.keys().chain(change.roles.keys()).cloned().collect();
    subject.is(names.iter().map(String::as_str).collect::<Vec<_>>().join(" "));
    apply(&cluster, change).await?;
    let metadata = cluster.metadata();
    let changed = all(&metadata.users).filter(|(name, _)| names.iter().any(|changed| changed == name));
    wrap("UserList", List { items: changed.map(|(name, account)| status(name, &account)).collect() })
}

async fn apply(cluster: &Arc<Cluster>, change: UserChange) -> Result<(), Failure> {
    let mut rules = change.users;
    let roles = change.roles;
    // Assigning a role creates the user if it does not exist.
    for name in roles.keys() {
        rules.entry(name.clone()).or_default();
    }

    for (name, rules) in &mut rules {
        let failed = |why: String| Failure::invalid(format!("user {name}: {why}"));
        let hashed: Result<Vec<String>, _> = rules.iter().map(|rule| hash_rule(rule.as_bytes())).collect();
        let hashed = hashed.map_err(|why| failed(why.to_string()))?;
        *rules = joined_rules(&hashed).map_err(failed)?.into_iter().map(Into::into).collect();
        let mut user = find(&cluster.metadata().users, name).map(|known| known.rules.clone()).unwrap_or_default();
        user.apply_all(rules, &check_command).map_err(failed)?;
    }

    // Validate the change first, so that an invalid one is rejected before it reaches the metadata log.
    changed(&cluster.metadata().users, &rules, Epoch(1)).map_err(Failure::invalid)?;
    commit(cluster, Command::SetUsers { rules, roles }).await
}

/// Deletes a user.
async fn user_delete(State(cluster): ClusterState, Path(name): Path<String>) -> ApiResult<UserStatus> {
    let before = status(&name, &*named(&cluster, &name)?);
    commit(&cluster, Command::DeleteUsers { names: vec![name] }).await?;
    wrap("User", before)
}

/// Checks whether a user may run a command.
async fn user_can(
    State(cluster): ClusterState,
    Path(name): Path<String>,
    Json(question): Json<UserCheckRequest>,
) -> ApiResult<UserCheckResult> {
    named(&cluster, &name)?;
    let args: Vec<&[u8]> = question.command.iter().map(String::as_bytes).collect();
    let why = cluster.shared.core.why_denied(&name, &args).map_err(Failure::invalid)?;
    wrap("UserAnswer", UserCheckResult { allowed: why.is_none(), why })
}

/// Returns all users as the lines of an ACL file, with password hashes.
async fn user_export(State(cluster): ClusterState) -> ApiResult<UserExport> {
    let metadata = cluster.metadata();
    let lines = all(&metadata.users).map(|(name, account)| format!("user {name} {}", account.rules)).collect();
    wrap("UserExport", UserExport { lines })
}

/// Returns this node's ACL denials. Key names may contain personal data, so they require the `operate` role.
async fn user_log(
    State(cluster): ClusterState,
    Extension(caller): Extension<Operator>,
) -> ApiResult<List<UserRefusal>> {
    let mut items = cluster.shared.core.user_refusals();
    if caller.role < Role::Operate {
        for item in items.iter_mut().filter(|item| item.reason == "key") {
            item.object = groups::hidden(&item.object);
        }
    }
    wrap("UserLog", List { items })
}
