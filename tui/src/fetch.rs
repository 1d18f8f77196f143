//! Polls the control API for the data that the current screen needs, and sends confirmed changes.
//!
//! One poll runs at a time, and its requests use the client's timeout. After a failure, the delay between polls backs
//! off to 5 s. The event loop never blocks on a request. `dcache_client` implements the HTTP layer.

use crate::change::Accepted;
use crate::event::{ApiCall, ApiResponse, KeyUsage, PollResult, Wants};
use dcache_client::{Control, Error};
use dcache_protocol::control::ErrorCode;
use dcache_protocol::operation::{OperationKind, Pace, PlanRequest, StartRequest};
use std::time::Duration;

/// Maximum delay between failing polls, unless the refresh interval is longer.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Maximum age of the cluster status at the end of a poll. An older status is fetched again, because it would be
/// displayed as live.
pub(crate) const STATUS_AGE_MAX: Duration = Duration::from_millis(500);

/// Number of rows to request for each key list, enough to fill a tall terminal.
const KEYS_SHOWN: u16 = 60;

/// Fetches the cluster status and the data in `wants`.
pub async fn poll(control: Control, wants: Wants, opened: tokio::time::Instant) -> PollResult {
    let mut cluster = control.cluster().await;
    let responded_at = tokio::time::Instant::now();
    let partitions = match wants.partitions && cluster.is_ok() {
        true => Some(control.partitions().await.map_err(|error| error.to_string())),
        false => None,
    };
    let log = match wants.log && cluster.is_ok() {
        true => Some(control.events(0).await.map_err(|error| error.to_string())),
        false => None,
    };
    let operations = match wants.operations && cluster.is_ok() {
        true => Some(control.operations().await.map_err(|error| error.to_string())),
        false => None,
    };
    let usage = if wants.usage && cluster.is_ok() { Some(usage(&control).await) } else { None };
    let advice = match wants.advice && cluster.is_ok() {
        true => Some(control.advice().await.map_err(|error| error.to_string())),
        false => None,
    };
    if responded_at.elapsed() > STATUS_AGE_MAX {
        cluster = control.cluster().await;
    }
    let needs_login = cluster.as_ref().is_err_and(is_refusal);
    let cluster = cluster.map_err(|error| error.to_string());
    PollResult { at: opened.elapsed(), cluster, needs_login, partitions, log, operations, usage, advice }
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
pub async fn call(control: Control, call: ApiCall) -> ApiResponse {
    let operation = match &call {
        ApiCall::Plan { node } => {
            let request = PlanRequest { nodes: vec![node.clone()], ..PlanRequest::of(OperationKind::Drain) };
            let result = control.plan(&request).await.map(Box::new).map_err(|error| error_lines(&error));
            return ApiResponse::Planned { node: node.clone(), result };
        }
        ApiCall::Failover { node } => {
            let result = control.failover(node).await.map(Accepted::Failover).map_err(|error| error_lines(&error));
            return call.into_response(result);
        }
        ApiCall::Drain { plan, .. } => {
            let plan = plan.as_ref().clone();
            control.start_operation(&StartRequest { plan, pace: Pace::default(), force: Vec::new() }).await
        }
        ApiCall::Pause { id } => control.pause_operation(*id).await,
        ApiCall::Resume { id } => control.resume_operation(*id).await,
        ApiCall::Cancel { id } => control.cancel_operation(*id).await,
    };
    let result = operation.map(|status| Accepted::Operation(Box::new(status))).map_err(|error| error_lines(&error));
    call.into_response(result)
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
