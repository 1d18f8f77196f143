//! `/v1/log` and `/v1/log-filter`: the nodes' recent log lines and their log filters.
//!
//! Log lines contain client addresses and user names, so reading them requires the `Operate` role.

use super::access::AccessSubject;
use super::error::{Failure, Json, Query};
use super::routes::Routes;
use super::{ApiResult, ClusterState, wrap};
use axum::extract::{Extension, State};
use dcache_node_io::telemetry::filter;
use dcache_protocol::Role;
use dcache_protocol::log::{FILTER_MS_MAX, LINES_MAX, LogFilterChange, LogFilters, LogLevel, LogLines, LogQuery};
use serde::Deserialize;

/// Default number of lines in a response.
const LIMIT: usize = 100;

pub fn routes() -> Routes {
    Routes::default().get(Role::Operate, "/v1/log", lines).get(Role::View, "/v1/log-filter", filters).put(
        Role::Operate,
        "/v1/log-filter",
        "log.filter",
        change,
    )
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LinesQuery {
    /// The name of one node. Defaults to all nodes.
    node: Option<String>,
    /// The maximum age of a line, in milliseconds.
    age_ms: Option<u64>,
    /// The minimum severity.
    #[serde(default)]
    level: LogLevel,
    /// The maximum number of lines. Defaults to 100.
    limit: Option<usize>,
}

/// Returns the nodes' recent log lines.
async fn lines(State(cluster): ClusterState, Query(query): Query<LinesQuery>) -> ApiResult<LogLines> {
    let limit = query.limit.unwrap_or(LIMIT);
    if !(1..=LINES_MAX).contains(&limit) {
        return Err(Failure::invalid(format!("invalid limit {limit}: must be from 1 to {LINES_MAX}")));
    }

    let node = query.node;
    let query = LogQuery { age_ms: query.age_ms, level: query.level, limit };
    wrap("LogLineList", cluster.log_lines(node.as_deref(), query).await?)
}

/// Returns each node's log filter.
async fn filters(State(cluster): ClusterState) -> ApiResult<LogFilters> {
    wrap("LogFilterList", cluster.log_filters(None, None).await?)
}

/// Temporarily changes the log filter, or resets it.
async fn change(
    State(cluster): ClusterState,
    Extension(subject): Extension<AccessSubject>,
    Json(change): Json<LogFilterChange>,
) -> ApiResult<LogFilters> {
    if let Some(words) = &change.filter {
        filter::check(words).map_err(Failure::invalid)?;
        if !(1..=FILTER_MS_MAX).contains(&change.for_ms) {
            return Err(Failure::invalid("the duration of a log filter change must be from 1 ms to 24 hours".into()));
        }
        subject.is(words);
    }

    let node = change.node.clone();
    wrap("LogFilterList", cluster.log_filters(node.as_deref(), Some(change)).await?)
}
