//! Polls the control API for the data that the current screen needs, and sends confirmed changes.
//!
//! One poll runs at a time, and its requests use the client's timeout. After a failure, the delay between polls backs
//! off to 5 s. The event loop never blocks on a request. `dcache_client` implements the HTTP layer.

use crate::change::{Accepted, ClusterChange};
use crate::cluster::Cluster;
use crate::event::{ApiCall, ApiResponse, KeyUsage, PollResult, Wants};
use crate::query;
use dcache_client::{Control, Error};
use dcache_protocol::NamespaceSpec;
use dcache_protocol::control::ErrorCode;
use dcache_protocol::log::{LogLevel, LogQuery};
use dcache_protocol::namespace::NamespaceDeclaration;
use dcache_protocol::operation::{OperationKind, OperationStatus, Pace, PlanRequest, StartRequest};
use dcache_protocol::usage::{SlowLogReason, SlowRequests};
use std::time::Duration;

/// Maximum delay between failing polls, unless the refresh interval is longer.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Maximum age of the cluster status at the end of a poll. An older status is fetched again, because it would be
/// displayed as live.
pub(crate) const STATUS_AGE_MAX: Duration = Duration::from_millis(500);

/// Number of rows to request for each key list, enough to fill a tall terminal.
const KEYS_SHOWN: u16 = 60;

/// Number of clients, slow requests or log lines to request.
const ROWS_SHOWN: u16 = 200;

/// Fetches the cluster status and the data in `wants`.
pub async fn poll(control: Control, wants: Wants, opened: tokio::time::Instant) -> PollResult {
    let mut cluster = control.cluster().await;
    let responded_at = tokio::time::Instant::now();

    let wants = if cluster.is_ok() { wants } else { Wants::default() };
    let lines = LogQuery { age_ms: None, level: LogLevel::Trace, limit: ROWS_SHOWN.into() };
    let details = PollResult {
        partitions: fetch_if(wants.partitions, control.partitions()).await,
        log: fetch_if(wants.log, control.events(0)).await,
        operations: fetch_if(wants.operations, control.operations()).await,
        usage: if wants.usage { Some(usage(&control).await) } else { None },
        advice: fetch_if(wants.advice, control.advice()).await,
        // If the request fails, the charts start empty.
        history: fetch_if(wants.history, control.history()).await.and_then(Result::ok),
        namespaces: fetch_if(wants.namespaces, control.namespaces()).await,
        clients: fetch_if(wants.clients, control.client_traffic(ROWS_SHOWN)).await,
        slow: if wants.slow { Some(slow(&control).await) } else { None },
        lines: fetch_if(wants.lines, control.log_lines(None, lines)).await,
        ..PollResult::failed(Duration::ZERO, String::new())
    };

    if responded_at.elapsed() > STATUS_AGE_MAX {
        cluster = control.cluster().await;
    }
    let needs_login = cluster.as_ref().is_err_and(is_refusal);
    PollResult { at: opened.elapsed(), cluster: cluster.map_err(|error| error.to_string()), needs_login, ..details }
}

async fn fetch_if<T>(is_wanted: bool, request: impl Future<Output = Result<T, Error>>) -> Option<Result<T, String>> {
    if is_wanted { Some(request.await.map_err(|error| error.to_string())) } else { None }
}

/// Fetches the slow requests, whether they ran or waited, and the large requests and replies.
async fn slow(control: &Control) -> [Result<SlowRequests, String>; 2] {
    use SlowLogReason::{LargeReply, LargeRequest, Slow, Waited};
    let merged = async |first, second| {
        let both =
            tokio::try_join!(control.slow_requests(first, ROWS_SHOWN), control.slow_requests(second, ROWS_SHOWN));
        let (mut all, more) = both.map_err(|error| error.to_string())?;
        all.items.extend(more.items);
        all.items.sort_by_key(|request| std::cmp::Reverse(request.at_unix_ms));
        Ok(all)
    };
    tokio::join!(merged(Slow, Waited), merged(LargeRequest, LargeReply)).into()
}

async fn usage(control: &Control) -> KeyUsage {
    let (hot, groups, largest) = futures_util::future::join3(
        control.hot_keys(KEYS_SHOWN, None),
        control.key_groups(KEYS_SHOWN, None),
        control.largest_keys(KEYS_SHOWN, None),
    )
    .await;
    let describe = |error: Error| error.to_string();
    KeyUsage { hot: hot.map_err(describe), groups: groups.map_err(describe), largest: largest.map_err(describe) }
}

fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Api(error) if matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::Forbidden))
}

/// Sends an API call and returns its response.
pub async fn call(cluster: Cluster, call: ApiCall) -> ApiResponse {
    match call {
        ApiCall::Plan { node } => {
            let request = PlanRequest { nodes: vec![node.clone()], ..PlanRequest::of(OperationKind::Drain) };
            let result = cluster.control.plan(&request).await.map(Box::new).map_err(|error| error_lines(&error));
            ApiResponse::Planned { node, result }
        }
        ApiCall::Drain { node, plan } => {
            let request = StartRequest { plan: *plan, pace: Pace::default(), force: Vec::new() };
            let result =
                cluster.control.start_operation(&request).await.map(operation).map_err(|error| error_lines(&error));
            ApiResponse::Changed { change: ClusterChange::Drain { node }, result }
        }
        ApiCall::Change(change) => ApiResponse::Changed { result: apply(&cluster, &change).await, change },
    }
}

async fn apply(cluster: &Cluster, change: &ClusterChange) -> Result<Accepted, Vec<String>> {
    let control = &cluster.control;
    let result = match change {
        ClusterChange::Failover { node } => control.failover(node).await.map(Accepted::Failover),
        ClusterChange::Pause { id } => control.pause_operation(*id).await.map(operation),
        ClusterChange::Resume { id } => control.resume_operation(*id).await.map(operation),
        ClusterChange::Cancel { id } => control.cancel_operation(*id).await.map(operation),
        ClusterChange::Limit { namespace, bytes } => {
            // Read the other settings again, so that a change since the last poll is not undone.
            let spec = control.namespace(namespace).await.map_err(|error| error_lines(&error))?.spec;
            let declaration = NamespaceDeclaration::from_spec(&NamespaceSpec { memory_max_bytes: *bytes, ..spec });
            let changed = control.set_namespace(&declaration, &[]).await;
            changed.map(|status| Accepted::Limit(status.spec.memory_max_bytes))
        }
        _ => {
            let (database, args) = change.request().ok_or_else(|| vec!["this change needs a plan".to_string()])?;
            let mut data = query::connect(cluster, database).await.map_err(|why| vec![why])?;
            let reply = data.call(&args).await.map_err(|error| error_lines(&error))?;
            Ok(Accepted::Reply(query::checked(reply).map_err(|why| vec![why])?))
        }
    };
    result.map_err(|error| error_lines(&error))
}

fn operation(status: OperationStatus) -> Accepted {
    Accepted::Operation(Box::new(status))
}

/// Formats an error as lines: the message, the cause and the hints, or a warning if the outcome is unknown.
fn error_lines(error: &Error) -> Vec<String> {
    let mut lines = vec![error.to_string()];
    match error {
        Error::Api(error) => {
            lines.extend(error.why.clone());
            lines.extend(error.hints.iter().cloned());
        }
        Error::Timeout { outcome_unknown: true, .. } | Error::Lost { outcome_unknown: true, .. } => {
            lines.push("the change may have been applied: check before retrying".into());
        }
        _ => {}
    }
    lines
}

/// Returns the delay before the next poll after `failures` consecutive failures.
pub fn pause(refresh: Duration, failures: u32) -> Duration {
    refresh.saturating_mul(1 << failures.min(4)).min(BACKOFF_MAX.max(refresh))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::control::ApiError;

    #[test]
    fn error_lines_include_cause_hints_and_unknown_outcome() {
        let refused = Error::Api(ApiError {
            code: ErrorCode::Conflict,
            message: "drain 0b57 is in progress".into(),
            why: Some("one operation at a time".into()),
            hints: vec!["stop it: dcache op cancel 0b57".into()],
        });
        let lines = ["drain 0b57 is in progress", "one operation at a time", "stop it: dcache op cancel 0b57"];
        assert_eq!(error_lines(&refused), lines);
        let late =
            |outcome_unknown| Error::Timeout { endpoint: "a:1".into(), after: Duration::from_secs(1), outcome_unknown };
        assert_eq!(error_lines(&late(false)).len(), 1);
        assert!(error_lines(&late(true))[1].contains("may have been applied"));
    }

    #[test]
    fn poll_backoff_is_bounded() {
        let second = Duration::from_secs(1);
        let pauses: Vec<u64> = (0..6).map(|failures| pause(second, failures).as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 5, 5, 5]);
        assert_eq!(pause(Duration::from_secs(30), 3), Duration::from_secs(30));
    }
}
