//! The trace that a client says its request is a part of. Spans are made of it in `monitoring/spans.rs`.

use super::Client;
use crate::command::Command;
use data_encoding::HEXLOWER;
use dcache_protocol::error::error_kind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The span that a client's request is a part of, as the header `traceparent` tells it (<https://www.w3.org/TR/trace-context/>).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    pub trace: [u8; 16],
    pub span: [u8; 8],
    /// Whoever made the trace records it, and so is this request to be.
    pub is_sampled: bool,
}

/// A request that has a parent, until it is answered.
#[derive(Debug)]
pub(crate) struct TracedRequest {
    pub parent: TraceParent,
    pub command: &'static Command,
    pub database: u16,
    pub client: Arc<str>,
    pub since: Duration,
    /// It waited for keys.
    pub has_waited: bool,
    pub error: Option<Box<str>>,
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
        let mut parent = TraceParent { trace: [0; 16], span: [0; 8], is_sampled: false };
        let mut flags = [0];
        let decode = |digits, bytes: &mut [u8]| {
            HEXLOWER.decode_mut(digits, bytes).map_err(|_| "it has digits other than 0-9 and a-f")
        };
        decode(&rest[1..33], &mut parent.trace)?;
        decode(&rest[34..50], &mut parent.span)?;
        decode(&rest[51..53], &mut flags)?;
        if parent.trace == [0; 16] || parent.span == [0; 8] {
            return Err("an id is all zeros");
        }
        Ok(TraceParent { is_sampled: flags[0] & 1 == 1, ..parent })
    }
}

impl TracedRequest {
    /// `since`: when it began, by the monotonic clock.
    pub fn new(parent: TraceParent, command: &'static Command, client: &Client, since: Duration) -> TracedRequest {
        let (database, client) = (client.database.load(Relaxed), Arc::clone(&client.remote));
        TracedRequest { parent, command, database, client, since, has_waited: false, error: None }
    }

    /// The client waits for keys from now on.
    pub fn waits(self, client: &Client) {
        *client.traced.lock() = Some(Box::new(TracedRequest { has_waited: true, ..self }));
    }

    /// Looks whether its reply is an error.
    pub fn on_reply(&mut self, reply: &[u8]) {
        self.error = reply.starts_with(b"-").then(|| error_kind(reply).into());
    }
}
