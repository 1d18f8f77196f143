//! Usage routes: `/v1/keys`, `/v1/clients`, `/v1/misses`, `/v1/errors`, `/v1/advice`, `/v1/slowlog` and `/v1/trace`.
//!
//! Key names may contain personal data, so routes that return them require the `Operate` role. Key groups, clients and
//! stats require only `View`, which gets groups of redacted names.

use super::access::Operator;
use super::error::{Failure, Query};
use super::routes::Routes;
use super::{ApiResult, ClusterState, wrap};
use axum::extract::{Extension, State};
use dcache_protocol::Role;
use dcache_protocol::advice::Advice;
use dcache_protocol::client_errors::ClientErrors;
use dcache_protocol::history::ClusterHistory;
use dcache_protocol::misses::Misses;
use dcache_protocol::trace::{TraceFilter, TracedRequests, WORD_BYTES_MAX};
use dcache_protocol::usage::{KeySample, LIMIT_MAX, LargestKeys, SlowLogReason, SlowRequests, Usage, UsageBy};
use dcache_state::monitoring::usage::Question;
use serde::Deserialize;

/// Default number of rows in a response.
const LIMIT: usize = 20;

#[derive(Deserialize)]
struct UsageQuery {
    /// The maximum number of rows. Defaults to 20.
    limit: Option<usize>,
    /// The namespace to filter by. Not supported for clients and errors.
    namespace: Option<String>,
}

pub fn routes() -> Routes {
    Routes::default()
        .get(Role::Operate, "/v1/keys/hot", hot)
        .get(Role::Operate, "/v1/keys/largest", largest)
        .get(Role::Operate, "/v1/slowlog", slow_log)
        .get(Role::Operate, "/v1/trace", trace)
        .get(Role::View, "/v1/keys/groups", groups)
        .get(Role::View, "/v1/keys/sample", sample)
        .get(Role::View, "/v1/clients/traffic", clients)
        .get(Role::View, "/v1/misses", misses)
        .get(Role::View, "/v1/history", history)
        .get(Role::View, "/v1/errors", errors)
        .get(Role::View, "/v1/advice", advice)
}

impl UsageQuery {
    fn limit(&self) -> Result<usize, Failure> {
        match self.limit.unwrap_or(LIMIT) {
            limit @ 1..=LIMIT_MAX => Ok(limit),
            limit => Err(Failure::invalid(format!("invalid limit {limit}: must be from 1 to {LIMIT_MAX}"))),
        }
    }

    /// Rejects an unknown namespace. Otherwise a typo would produce an empty result that looks valid.
    fn check(&self, State(cluster): &ClusterState) -> Result<(), Failure> {
        let metadata = cluster.metadata();
        match &self.namespace {
            Some(name) if !metadata.namespaces.values().any(|spec| spec.name == *name) => {
                let why = format!("no namespace named {name:?}");
                let failure = Failure::new(dcache_protocol::control::ErrorCode::NotFound, why);
                Err(failure.hint("list the namespaces: dcache namespace list".into()))
            }
            _ => Ok(()),
        }
    }
}

async fn respond(app: ClusterState, caller: &Operator, query: UsageQuery, by: UsageBy) -> ApiResult<Usage> {
    query.check(&app)?;
    let question = Question { by, rows: query.limit()?, namespace: query.namespace };
    wrap("Usage", app.usage_for(question, caller.role >= Role::Operate).await)
}

/// Lists the most requested keys.
async fn hot(
    app: ClusterState,
    Extension(caller): Extension<Operator>,
    Query(query): Query<UsageQuery>,
) -> ApiResult<Usage> {
    respond(app, &caller, query, UsageBy::Keys).await
}

/// Lists the most requested key groups.
async fn groups(
    app: ClusterState,
    Extension(caller): Extension<Operator>,
    Query(query): Query<UsageQuery>,
) -> ApiResult<Usage> {
    respond(app, &caller, query, UsageBy::Groups).await
}

/// Lists the busiest clients.
async fn clients(
    app: ClusterState,
    Extension(caller): Extension<Operator>,
    Query(query): Query<UsageQuery>,
) -> ApiResult<Usage> {
    if query.namespace.is_some() {
        return Err(Failure::invalid("clients cannot be filtered by namespace".into()));
    }
    respond(app, &caller, query, UsageBy::Clients).await
}

/// Returns the causes of cache misses.
async fn misses(State(cluster): ClusterState) -> ApiResult<Misses> {
    wrap("Misses", cluster.misses().await)
}

/// Returns each node's metrics for every second of the last two minutes.
async fn history(State(cluster): ClusterState) -> ApiResult<ClusterHistory> {
    wrap("History", cluster.history().await)
}

/// Lists the errors that clients have received.
async fn errors(app: ClusterState, Query(query): Query<UsageQuery>) -> ApiResult<ClientErrors> {
    if query.namespace.is_some() {
        return Err(Failure::invalid("errors cannot be filtered by namespace".into()));
    }
    wrap("Errors", app.client_errors(query.limit()?).await)
}

/// Returns miss-ratio curves and sizing advice.
async fn advice(State(cluster): ClusterState) -> ApiResult<Advice> {
    wrap("Advice", cluster.advice().await)
}

/// Returns statistics from a sample of the keys.
async fn sample(State(cluster): ClusterState) -> ApiResult<KeySample> {
    wrap("KeySample", cluster.key_sample().await)
}

#[derive(Deserialize)]
struct SlowLogQuery {
    /// The maximum number of rows. Defaults to 20.
    limit: Option<usize>,
    /// The log to read.
    #[serde(default)]
    which: SlowLogReason,
}

/// Returns the slow log of all nodes.
async fn slow_log(app: ClusterState, Query(query): Query<SlowLogQuery>) -> ApiResult<SlowRequests> {
    let limit = UsageQuery { limit: query.limit, namespace: None }.limit()?;
    wrap("SlowLog", app.slow_requests(query.which, limit).await)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TraceQuery {
    /// The trace id. The caller chooses it and sends the same id with every poll.
    id: u64,
    /// The client to filter by.
    client: Option<String>,
    /// The key pattern to filter by.
    key: Option<String>,
    /// The key group to filter by.
    group: Option<String>,
    /// The minimum duration of a request, in microseconds.
    #[serde(default)]
    slower_us: u64,
}

/// Starts or polls a trace of matching requests.
async fn trace(State(cluster): ClusterState, Query(query): Query<TraceQuery>) -> ApiResult<TracedRequests> {
    let TraceQuery { id, client, key, group, slower_us } = query;
    if [&client, &key, &group].into_iter().flatten().any(|word| word.len() > WORD_BYTES_MAX) {
        return Err(Failure::invalid(format!("a client, key or group filter must be at most {WORD_BYTES_MAX} bytes")));
    }
    wrap("Trace", cluster.traced(id, TraceFilter { client, key, group, slower_us }).await)
}

/// Lists the largest keys.
async fn largest(app: ClusterState, Query(query): Query<UsageQuery>) -> ApiResult<LargestKeys> {
    query.check(&app)?;
    wrap("LargestKeys", app.largest_keys(query.limit()?, query.namespace.as_deref()).await)
}
