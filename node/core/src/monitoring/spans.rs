//! Clients' requests as spans of traces: those whose client named a parent with `CLIENT TRACEPARENT`, and slow ones. A listener is told of
//! each once it is answered, and never of keys and values.
//!
//! A request that has a parent is timed by itself, and carries a [`TracedRequest`] until it is answered: through the session, a fan-out, the
//! wait for copies or for keys. Left out: transactions of which some requests are run apart, on all nodes; they have no span.

use crate::clients::Client;
use crate::command::Command;
use crate::monitoring::stages::Stages;
use crate::monitoring::stats::error_kind;
use crate::node::Node;
use dcache_protocol::namespace::DATABASES;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The span that a client's request is a part of, as the header `traceparent` tells it (<https://www.w3.org/TR/trace-context/>).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    pub trace: [u8; 16],
    pub span: [u8; 8],
    /// Whoever made the trace records it, and so is this request to be.
    pub is_sampled: bool,
}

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

/// A request that has a parent, until it is answered.
#[derive(Debug)]
pub(crate) struct TracedRequest {
    parent: TraceParent,
    command: &'static Command,
    database: u16,
    client: Arc<str>,
    since: Duration,
    /// It waited for keys.
    has_waited: bool,
    error: Option<Box<str>>,
}

impl TraceParent {
    pub fn parse(text: &[u8]) -> Result<TraceParent, &'static str> {
        let is_hex = |bytes: &[u8]| bytes.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let (version, rest) = text.split_at_checked(2).ok_or("it is too short")?;
        if !is_hex(version) || version == b"ff" {
            return Err("its version is not 00");
        }
        // Later versions may have more behind the flags.
        let is_whole = rest.len() == 53 || version != b"00" && rest.get(53) == Some(&b'-');
        if !is_whole || [0, 33, 50].iter().any(|dash| rest[*dash] != b'-') {
            return Err("it is not four fields of 2, 32, 16 and 2 digits");
        }
        let fields = [&rest[1..33], &rest[34..50], &rest[51..53]];
        if !fields.iter().all(|field| is_hex(field)) {
            return Err("it has digits other than 0-9 and a-f");
        }
        let mut parent = TraceParent { trace: [0; 16], span: [0; 8], is_sampled: false };
        let mut flags = [0];
        read_hex(fields[0], &mut parent.trace);
        read_hex(fields[1], &mut parent.span);
        read_hex(fields[2], &mut flags);
        if parent.trace == [0; 16] || parent.span == [0; 8] {
            return Err("an id is all zeros");
        }
        Ok(TraceParent { is_sampled: flags[0] & 1 == 1, ..parent })
    }
}

/// Reads lowercase digits, two a byte.
fn read_hex(digits: &[u8], bytes: &mut [u8]) {
    let value = |digit: u8| if digit.is_ascii_digit() { digit - b'0' } else { digit - b'a' + 10 };
    for (pair, byte) in digits.chunks_exact(2).zip(bytes) {
        *byte = value(pair[0]) << 4 | value(pair[1]);
    }
}

impl fmt::Debug for SpanListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_on() { "listens" } else { "nobody listens" })
    }
}

impl SpanListener {
    pub fn is_on(&self) -> bool {
        self.0.get().is_some()
    }

    fn tell(&self, span: &RequestSpan<'_>) {
        if let Some(listener) = self.0.get() {
            listener(span);
        }
    }
}

fn database_of(client: &Client) -> u16 {
    client.database.load(Relaxed) % DATABASES
}

impl TracedRequest {
    /// `since`: when it began, by the monotonic clock.
    pub fn new(parent: TraceParent, command: &'static Command, client: &Client, since: Duration) -> TracedRequest {
        let (database, client) = (database_of(client), Arc::clone(&client.remote));
        TracedRequest { parent, command, database, client, since, has_waited: false, error: None }
    }

    /// The client waits for keys from now on.
    pub fn waits(self, client: &Client) {
        *client.traced.lock() = Some(Box::new(TracedRequest { has_waited: true, ..self }));
    }

    /// Looks whether its reply is an error.
    pub fn answered(&mut self, reply: &[u8]) {
        self.error = reply.starts_with(b"-").then(|| error_kind(reply).into());
    }

    /// The client has its reply now, or may have it.
    pub fn end(&self, node: &Node, stages: Stages) {
        let took = if self.has_waited { node.now().saturating_sub(self.since) } else { stages.total() };
        node.spans.tell(&RequestSpan {
            parent: Some(self.parent),
            command: self.command.name,
            database: self.database,
            client: &self.client,
            took,
            stages,
            error: self.error.as_deref(),
        });
    }
}

impl Node {
    /// Tells `listener` of every span from now on. It must not wait for anything. Only the first one is taken.
    pub fn on_span(&self, listener: impl Fn(&RequestSpan<'_>) + Send + Sync + 'static) {
        // A node exports to one place.
        let _ = self.spans.0.set(Box::new(listener));
    }

    /// Tells of a slow request that has no parent.
    pub(crate) fn tell_slow_span(&self, client: &Client, command: &Command, stages: Stages) {
        self.spans.tell(&RequestSpan {
            parent: None,
            command: command.name,
            database: database_of(client),
            client: &client.remote,
            took: stages.total(),
            stages,
            error: None,
        });
    }
}

#[cfg(test)]
mod tests;
