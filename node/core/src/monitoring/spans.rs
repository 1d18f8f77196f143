//! Clients' requests as spans of traces: those whose client named a parent with `CLIENT TRACEPARENT`, and slow ones. A listener is told of
//! each once it is answered, and never of keys and values.
//!
//! A request that has a parent is timed by itself, and carries a [`TracedRequest`] until it is answered: through the session, a fan-out, the
//! wait for copies or for keys. Left out: transactions of which some requests are run apart, on all nodes; they have no span.

use crate::clients::Client;
use crate::clients::traced::{TraceParent, TracedRequest};
use crate::command::Command;
use crate::monitoring::stages::Stages;
use dcache_protocol::namespace::DATABASES;
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A request that was answered.
#[derive(Clone, Copy, Debug)]
pub struct RequestSpan<'a> {
    /// None: it is told because it was slow.
    pub parent: Option<TraceParent>,
    pub command: &'static str,
    pub database: u16,
    /// `host:port` of the client.
    pub client: &'a str,
    pub took: Duration,
    /// Where that time went. Time in which the client waited for keys is in none of them.
    pub stages: Stages,
    /// The first word of the error it was answered.
    pub error: Option<&'a str>,
}

type SpanCallback = Box<dyn Fn(&RequestSpan<'_>) + Send + Sync>;

#[derive(Default)]
pub(crate) struct SpanListener(OnceLock<SpanCallback>);

impl fmt::Debug for SpanListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_on() { "listens" } else { "nobody listens" })
    }
}

impl SpanListener {
    pub fn is_on(&self) -> bool {
        self.0.get().is_some()
    }

    /// Only the first one is taken: a node exports to one place.
    pub fn set(&self, listener: SpanCallback) {
        let _ = self.0.set(listener);
    }

    /// The client of a request with a parent has its reply `now`, or may have it.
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

    /// Tells of a slow request that has no parent.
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

#[cfg(test)]
mod tests;
