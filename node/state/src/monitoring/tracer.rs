//! Live request tracing for `dcache trace`, filtered by client, key, key group or latency.
//!
//! Requests are inspected only while a trace is active, and a trace expires when it is no longer polled. Each trace
//! keeps a bounded number of requests per second and counts the rest. A trace that filters by client costs other
//! clients one comparison per batch.

use crate::clients::Client;
use crate::monitoring::slow::Bounds;
use dcache_protocol::glob::{self, Case};
use dcache_protocol::trace::{A_SECOND, TraceFilter, TracedRequests};
use dcache_protocol::usage::SlowRequest;
use dcache_protocol::usage::name_text;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// A trace expires if it is not polled for this long.
const KEPT: Duration = Duration::from_secs(5);

/// Maximum number of concurrent traces. An additional trace replaces the least recently polled one.
const TRACES_MAX: usize = 8;

/// The running traces of `dcache trace`.
#[derive(Debug, Default)]
pub struct Tracer {
    is_on: AtomicBool,
    traces: Mutex<Vec<TraceSession>>,
}

#[derive(Debug)]
struct TraceSession {
    id: u64,
    filter: TraceFilter,
    requested_at: Duration,
    /// The Unix second that `of_second` refers to. `of_second` counts the requests that the trace has kept in that
    /// second.
    second: u64,
    of_second: u32,
    found: TracedRequests,
}

impl Tracer {
    /// Returns whether any trace is running.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Returns the requests traced since the last poll, starting the trace if `id` is new.
    pub fn take(&self, id: u64, filter: TraceFilter, now: Duration) -> TracedRequests {
        let mut traces = self.traces.lock();
        self.is_on.store(true, Relaxed);

        if let Some(trace) = traces.iter_mut().find(|trace| trace.id == id) {
            trace.requested_at = now;
            return std::mem::take(&mut trace.found);
        }

        if traces.len() == TRACES_MAX {
            let oldest = traces.iter().enumerate().min_by_key(|(_, trace)| trace.requested_at).map(|(place, _)| place);
            if let Some(place) = oldest {
                traces.swap_remove(place);
            }
        }

        traces.push(TraceSession {
            id,
            filter,
            requested_at: now,
            second: 0,
            of_second: 0,
            found: TracedRequests::default(),
        });
        TracedRequests::default()
    }

    /// Removes traces that are no longer polled. Called once per second.
    pub fn end_forgotten(&self, now: Duration) {
        if self.is_on() {
            let mut traces = self.traces.lock();
            traces.retain(|trace| trace.requested_at + KEPT > now);
            self.is_on.store(!traces.is_empty(), Relaxed);
        }
    }

    /// Returns `bounds` with its latency threshold lowered to the smallest threshold of the traces that cover `client`,
    /// if that is lower.
    #[cold]
    pub fn lower(&self, client: &Client, bounds: Bounds) -> Bounds {
        let traces = self.traces.lock();
        let of_client = traces.iter().filter(|trace| trace.is_of(client));
        let from = of_client.map(|trace| Duration::from_micros(trace.filter.slower_us)).min();
        Bounds { took: from.map_or(bounds.took, |from| from.min(bounds.took)), ..bounds }
    }

    /// Adds a completed request to every trace whose filter matches it.
    pub fn show<'k>(
        &self,
        client: &Client,
        keys: impl Iterator<Item = &'k [u8]> + Clone,
        took_us: u64,
        at_unix_ms: u64,
        shown: impl Fn() -> SlowRequest,
    ) {
        for trace in self.traces.lock().iter_mut() {
            if took_us >= trace.filter.slower_us && trace.is_of(client) && trace.is_about(keys.clone()) {
                trace.keep(at_unix_ms, &shown);
            }
        }
    }
}

impl TraceSession {
    fn is_of(&self, client: &Client) -> bool {
        let Some(wanted) = &self.filter.client else { return true };
        let host = client.remote.rsplit_once(':').map_or("", |(host, _)| host);
        *wanted == *client.remote || wanted == host || *wanted == client.names.lock().name
    }

    fn is_about<'k>(&self, mut keys: impl Iterator<Item = &'k [u8]>) -> bool {
        let TraceFilter { key, group, .. } = &self.filter;
        if key.is_none() && group.is_none() {
            return true;
        }
        keys.any(|name| {
            let name = name_text(name);
            key.as_ref().is_none_or(|key| **key == *name)
                && group.as_ref().is_none_or(|group| glob::matches(group.as_bytes(), name.as_bytes(), Case::Sensitive))
        })
    }

    fn keep(&mut self, at_unix_ms: u64, request: impl FnOnce() -> SlowRequest) {
        if self.second != at_unix_ms / 1000 {
            (self.second, self.of_second) = (at_unix_ms / 1000, 0);
        }
        if self.of_second == A_SECOND {
            self.found.left_out += 1;
            return;
        }
        self.of_second += 1;
        self.found.items.push(request());
    }
}
