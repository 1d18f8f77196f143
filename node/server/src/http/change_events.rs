//! `POST /v1/invalidate/change`: invalidates the keys affected by a database's change event, or by an array of events.
//!
//! The row's values are substituted into the templates in the query string, such as `tag=product:{after.id}`. The
//! contents of a row never cause an error, because an error stops the stream that sends the events. Events and names
//! that have no effect are counted instead.
//!
//! Events are read in place and their names are invalidated in batches, so memory use stays close to the size of the
//! body. The batches leave room in the tag table for other clients.

mod fields;
mod template;

use super::error::Failure;
use super::invalidate::carry_out;
use super::{ApiResult, ClusterState, body, wrap};
use crate::cluster::Cluster;
use axum::extract::{Query, Request, State};
use axum::http::header;
use dcache_protocol::control::{ChangeInvalidation, InvalidateRequest, Invalidation};
use dcache_protocol::names::{Filled, NameBatch};
use parking_lot::Mutex;
use serde_json::value::RawValue;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use template::Templates;

/// The path of the route.
pub const PATH: &str = "/v1/invalidate/change";

/// The query parameter that holds an API token. Only this route accepts it, because URLs tend to be logged.
pub const TOKEN_PARAMETER: &str = "token";

/// Number of events after which other requests get a turn.
const EVENTS_PER_TURN: u64 = 256;

/// Minimum interval between warnings about skipped names.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Totals since the process started, for `/metrics`.
pub static MATCHED_EVENTS: AtomicU64 = AtomicU64::new(0);
pub static UNMATCHED_EVENTS: AtomicU64 = AtomicU64::new(0);
pub static SKIPPED_NAMES: AtomicU64 = AtomicU64::new(0);

/// Invalidates the keys affected by a database's change event, or by an array of events.
pub async fn invalidate(
    State(cluster): ClusterState,
    Query(query): Query<Vec<(String, String)>>,
    request: Request,
) -> ApiResult<ChangeInvalidation> {
    let templates = Templates::parse(query)?;
    let content_type = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if !content_type.is_some_and(|text| text.to_ascii_lowercase().contains("json")) {
        return Err(Failure::invalid("the request must have the header Content-Type: application/json".into()));
    }

    let body = body::receive(request).await?;
    // The tombstone that follows a deleted row has no value.
    let body: &RawValue = serde_json::from_slice(if body.is_empty() { b"null" } else { &body[..] })
        .map_err(|error| Failure::invalid(format!("the request body is not valid JSON: {error}")))?;

    let mut result = ChangeInvalidation::default();
    let mut batch = NameBatch::default();
    for event in fields::events(body.get()) {
        let mut is_matched = false;
        for (kind, filled) in templates.fill(event) {
            is_matched = true;
            match filled {
                Filled::Name(name) => batch.add(kind, name),
                Filled::Missing | Filled::Unusable => result.skipped_names += 1,
            }
        }
        result.events += 1;
        result.unmatched_events += u64::from(!is_matched);

        if batch.is_full() {
            send(&mut batch, &cluster, &templates, &mut result.invalidated).await?;
        }
        if result.events.is_multiple_of(EVENTS_PER_TURN) {
            tokio::task::yield_now().await;
        }
    }

    send(&mut batch, &cluster, &templates, &mut result.invalidated).await?;
    record(&result);
    wrap("Invalidation", result)
}

/// Invalidates the names in `batch`, and adds their numbers to `total`.
async fn send(
    batch: &mut NameBatch,
    cluster: &Cluster,
    templates: &Templates,
    total: &mut Invalidation,
) -> Result<(), Failure> {
    let Templates { database, soft, .. } = *templates;
    let request = batch.take(&InvalidateRequest { database, soft, leave_room: true, ..InvalidateRequest::default() });
    let done = carry_out(cluster, &request).await?;

    total.tags += done.tags;
    total.prefixes += done.prefixes;
    total.keys += done.keys;
    Ok(())
}

/// Reports `result` in the metrics and the log, because senders usually discard the response.
fn record(result: &ChangeInvalidation) {
    static WARNED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    MATCHED_EVENTS.fetch_add(result.events - result.unmatched_events, Relaxed);
    UNMATCHED_EVENTS.fetch_add(result.unmatched_events, Relaxed);
    let total = SKIPPED_NAMES.fetch_add(result.skipped_names, Relaxed) + result.skipped_names;
    let mut warned_at = WARNED_AT.lock();
    if result.skipped_names > 0 && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        tracing::warn!(total, "skipped names of change events that are empty or too long to invalidate");
    }
}
