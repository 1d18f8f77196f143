//! Requests whose replies are held until replicas acknowledge them.
//!
//! These requests have already run and been counted. Their latency is recorded when the reply is released.

use crate::clients::Client;
use crate::clients::traced::TracedRequest;
use crate::clients::wire_format::WireFormat;
use crate::monitoring::slow::truncate_args;
use crate::monitoring::stages::Stages;
use dcache_commands::Command;
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::resp::value::encode_request;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A request longer than this is stored with truncated arguments.
const WHOLE_BYTES_MAX: usize = 1024;

/// Consecutive requests for the same command that were timed together and whose replies are released together.
#[derive(Debug)]
pub struct HeldRequest {
    /// The request's command.
    pub command: &'static Command,
    /// The worker that has run the request.
    pub worker: usize,
    /// The client, or `None` if it is not connected to this node.
    pub client: Option<Arc<Client>>,
    /// Number of requests that this record stands for.
    pub count: u32,
    /// Time spent producing the reply, which was ready at `since`.
    pub stages: Stages,
    /// The time at which the request started, on the monotonic clock.
    pub since: Duration,
    /// The last of the requests, for the slow log. Empty if it is not available on this node.
    pub request: Vec<u8>,
    /// The byte range of the replies in the output buffer.
    pub replies: Range<usize>,
    /// The encoding of the replies, and of an error that replaces one.
    pub format: WireFormat,
    /// The error that replaced some of the replies, and the number of replies that it replaced.
    pub unconfirmed: (&'static [u8], u32),
    /// Set if the request has a trace parent.
    pub traced: Option<Box<TracedRequest>>,
}

/// Copies a request for the slow log, truncating the arguments if the request is long.
pub fn kept_request(mut request: &[u8]) -> Vec<u8> {
    let mut parser = Parser::new(Limits::default());
    if request.len() <= WHOLE_BYTES_MAX {
        return request.to_vec();
    }
    while let Ok(Progress::Empty { consumed }) = parser.parse(request) {
        request = &request[consumed..];
    }
    let mut kept = Vec::new();
    let args = truncate_args(parser.args(request).iter().collect::<Vec<_>>().into_iter());
    encode_request(&args.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut kept);
    kept
}
