//! Tracing spans for client requests.
//!
//! A request gets a span if its client supplied a parent with `CLIENT TRACEPARENT`, or if it is slow. The listener is
//! called when the request completes. Spans never contain keys or values.
//!
//! A request with a parent is timed individually. It carries a [`TracedRequest`] until it completes: through the
//! session, a pending reply, and any wait for replicas or keys. Transactions in which some commands run separately on
//! all nodes do not get a span.

use crate::clients::Client;
use crate::clients::traced::{TraceParent, TracedRequest};
use crate::monitoring::stages::Stages;
use dcache_commands::Command;
use dcache_protocol::namespace::DATABASES;
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The span of a completed request.
#[derive(Clone, Copy, Debug)]
pub struct RequestSpan<'a> {
    /// The parent span, or `None` if the request is reported only because it was slow.
    pub parent: Option<TraceParent>,
    /// The command name.
    pub command: &'static str,
    /// The database number.
    pub database: u16,
    /// The client's `host:port`.
    pub client: &'a str,
    /// The total duration, including any time spent blocked on keys.
    pub took: Duration,
    /// The duration by stage. Time spent blocked on keys is not included in any stage.
    pub stages: Stages,
    /// The error code (the first word of the reply), if the request failed.
    pub error: Option<&'a str>,
}

type SpanCallback = Box<dyn Fn(&RequestSpan<'_>) + Send + Sync>;

/// The receiver of request spans, if one is registered.
#[derive(Default)]
pub struct SpanListener(OnceLock<SpanCallback>);

impl fmt::Debug for SpanListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_on() { "set" } else { "not set" })
    }
}

impl SpanListener {
    /// Returns whether a receiver is registered.
    pub fn is_on(&self) -> bool {
        self.0.get().is_some()
    }

    /// Sets the listener. Later calls are ignored, because a node has only one span exporter.
    pub fn set(&self, listener: SpanCallback) {
        let _ = self.0.set(listener);
    }

    /// Emits the span of a request with a parent, whose reply became ready to send at `now`.
    pub fn emit_traced(&self, request: &TracedRequest, stages: Stages, now: Duration) {
        self.emit(&RequestSpan {
            parent: Some(request.parent),
            command: request.command.name,
            database: request.database % DATABASES,
            client: &request.client,
            took: if request.has_waited { now.saturating_sub(request.since) } else { stages.total() },
            stages,
            error: request.error.as_deref(),
        });
    }

    /// Emits the span of a slow request that has no parent.
    pub fn emit_slow(&self, client: &Client, command: &Command, stages: Stages) {
        self.emit(&RequestSpan {
            parent: None,
            command: command.name,
            database: client.database.load(Relaxed) % DATABASES,
            client: &client.remote,
            took: stages.total(),
            stages,
            error: None,
        });
    }

    fn emit(&self, span: &RequestSpan<'_>) {
        if let Some(listener) = self.0.get() {
            listener(span);
        }
    }
}
