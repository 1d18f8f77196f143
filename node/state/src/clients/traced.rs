//! The trace context that a client attaches to a request. `monitoring/spans.rs` turns it into spans.

use super::Client;
use data_encoding::HEXLOWER;
use dcache_commands::Command;
use dcache_protocol::error::error_kind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The parent span of a client's request, parsed from a `traceparent` header (<https://www.w3.org/TR/trace-context/>).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    /// The trace id.
    pub trace: [u8; 16],
    /// The id of the parent span.
    pub span: [u8; 8],
    /// `true` if the caller is recording the trace, in which case this request is recorded too.
    pub is_sampled: bool,
}

/// The state of an outstanding request that has a trace parent.
#[derive(Debug)]
pub struct TracedRequest {
    /// The trace context that the client has sent.
    pub parent: TraceParent,
    /// The request's command.
    pub command: &'static Command,
    /// The database that the request runs in.
    pub database: u16,
    /// The client's address.
    pub client: Arc<str>,
    /// The time at which the request started, on the monotonic clock.
    pub since: Duration,
    /// `true` if the request blocked on keys.
    pub has_waited: bool,
    /// The request's error, if it has failed.
    pub error: Option<Box<str>>,
}

impl TraceParent {
    /// Parses a `traceparent` header value. The error describes why the value is invalid.
    pub fn parse(text: &[u8]) -> Result<TraceParent, &'static str> {
        let is_hex = |bytes: &[u8]| bytes.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let (version, rest) = text.split_at_checked(2).ok_or("value is too short")?;
        if !is_hex(version) || version == b"ff" {
            return Err("unsupported version");
        }
        // Later versions may have additional fields after the flags.
        let is_whole = rest.len() == 53 || version != b"00" && rest.get(53) == Some(&b'-');
        if !is_whole || [0, 33, 50].iter().any(|dash| rest[*dash] != b'-') {
            return Err("fields must have 2, 32, 16 and 2 digits");
        }
        let mut parent = TraceParent { trace: [0; 16], span: [0; 8], is_sampled: false };
        let mut flags = [0];
        let decode = |digits, bytes: &mut [u8]| {
            HEXLOWER.decode_mut(digits, bytes).map_err(|_| "fields must be lowercase hexadecimal")
        };
        decode(&rest[1..33], &mut parent.trace)?;
        decode(&rest[34..50], &mut parent.span)?;
        decode(&rest[51..53], &mut flags)?;
        if parent.trace == [0; 16] || parent.span == [0; 8] {
            return Err("trace id or span id is all zeros");
        }
        Ok(TraceParent { is_sampled: flags[0] & 1 == 1, ..parent })
    }
}

impl TracedRequest {
    /// Starts tracking a request that began at the monotonic time `since`.
    pub fn new(parent: TraceParent, command: &'static Command, client: &Client, since: Duration) -> TracedRequest {
        let database = client.database.load(Relaxed);
        let client = Arc::clone(&client.remote);
        TracedRequest { parent, command, database, client, since, has_waited: false, error: None }
    }

    /// Stores the request in `client` while the client is blocked on keys.
    pub fn waits(self, client: &Client) {
        *client.traced.lock() = Some(Box::new(TracedRequest { has_waited: true, ..self }));
    }

    /// Records the error code if `reply` is an error.
    pub fn on_reply(&mut self, reply: &[u8]) {
        self.error = reply.starts_with(b"-").then(|| error_kind(reply).into());
    }
}
