//! `/v1/pins`: the rules that keep each group of related keys in one partition.

use super::error::{Failure, Path};
use super::routes::Routes;
use super::{ApiResult, ClusterState, namespaces, wrap};
use axum::extract::State;
use dcache_cluster::metadata::{Command, PinRuleChange};
use dcache_protocol::Role;
use dcache_protocol::control::{ErrorCode, List};
use dcache_protocol::namespace::PinRule;

pub fn routes() -> Routes {
    Routes::default()
        // Any authenticated user may read the rules, because a client needs them to locate its keys.
        .get(Role::None, "/v1/pins", pin_list)
        .put(Role::Operate, "/v1/pins/{pattern}", "pin.add", pin_add)
        .delete(Role::Operate, "/v1/pins/{pattern}", "pin.delete", pin_delete)
}

/// Lists the pin rules.
async fn pin_list(State(cluster): ClusterState) -> ApiResult<List<PinRule>> {
    let items = cluster.metadata().pin_rules.iter().map(|pattern| PinRule { pattern: pattern.clone() }).collect();
    wrap("PinRuleList", List { items })
}

/// Adds a pin rule. Fails while a key exists whose slot it would change.
async fn pin_add(State(cluster): ClusterState, Path(pattern): Path<String>) -> ApiResult<PinRule> {
    let change = PinRuleChange { added: [pattern.clone()].into(), ..PinRuleChange::default() };
    namespaces::change(&cluster, &cluster.metadata(), Command::ChangePinRules { change }, &[]).await?;

    wrap("PinRule", PinRule { pattern })
}

/// Deletes a pin rule. Fails while a key exists that it has pinned.
async fn pin_delete(State(cluster): ClusterState, Path(pattern): Path<String>) -> ApiResult<PinRule> {
    if !cluster.metadata().pin_rules.contains(&pattern) {
        return Err(Failure::new(ErrorCode::NotFound, format!("no pin rule has the pattern {pattern:?}")));
    }

    let change = PinRuleChange { removed: [pattern.clone()].into(), ..PinRuleChange::default() };
    namespaces::change(&cluster, &cluster.metadata(), Command::ChangePinRules { change }, &[]).await?;

    wrap("PinRule", PinRule { pattern })
}
