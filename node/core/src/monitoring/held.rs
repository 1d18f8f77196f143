//! Requests whose replies wait for copies. They have run and are counted; how long they took is known once the reply may go.

use crate::clients::Client;
use crate::clients::traced::TracedRequest;
use crate::command::Command;
use crate::monitoring::slow::truncate_args;
use crate::monitoring::stages::Stages;
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::resp::value::encode_request;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A longer request is kept without the ends of its arguments.
const WHOLE_BYTES_MAX: usize = 1024;

/// Successive requests of one command that were timed together, and are answered together.
#[derive(Debug)]
pub struct HeldRequest {
    pub(crate) command: &'static Command,
    pub(crate) worker: usize,
    /// None: it is not connected here.
    pub(crate) client: Option<Arc<Client>>,
    pub(crate) count: u32,
    /// Until the reply was there, and when that was.
    pub(crate) stages: Stages,
    pub(crate) since: Duration,
    /// The last of the requests, for the slow log; empty: it is not known here.
    pub(crate) request: Vec<u8>,
    /// Where their replies are.
    pub(crate) replies: Range<usize>,
    /// What some of them were answered in place of their replies, and how many.
    pub(crate) unconfirmed: (&'static [u8], u32),
    /// Set if it has a span.
    pub(crate) traced: Option<Box<TracedRequest>>,
}

/// A client's request as the slow log needs it.
pub(crate) fn kept_request(mut request: &[u8]) -> Vec<u8> {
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
