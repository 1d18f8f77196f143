//! Requests whose replies wait for copies. They have run and are counted; how long they took is known once the reply may go.

use crate::clients::Client;
use crate::command::{Command, keys_of};
use crate::monitoring::slow::{Measurement, beginnings};
use crate::monitoring::spans::TracedRequest;
use crate::monitoring::stages::Stages;
use crate::node::Node;
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::slot_in;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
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
    let args = beginnings(parser.args(request).iter().collect::<Vec<_>>().into_iter());
    encode_request(&args.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut kept);
    kept
}

impl Node {
    /// The replies of these requests may go now.
    pub fn answered(&self, requests: Vec<HeldRequest>) {
        for held in requests {
            let copies = self.now().saturating_sub(held.since);
            let stages = Stages { copies, ..held.stages };
            let stats = self.stats().worker(held.worker);
            stats.time(usize::from(held.command.id), &stages, held.count.into());
            let (text, unconfirmed) = held.unconfirmed;
            stats.fail(usize::from(held.command.id), unconfirmed.into());
            for _ in 0..unconfirmed {
                self.record_error(held.worker, text, Some(held.command), held.client.as_deref());
            }
            if stages.total() >= self.slow.bounds().took || self.tracer.is_on() {
                self.note_held(&held, stages);
            }
            if let Some(mut traced) = held.traced {
                if unconfirmed > 0 {
                    traced.answered(text);
                }
                traced.end(self, stages);
            }
        }
    }

    #[cold]
    fn note_held(&self, held: &HeldRequest, stages: Stages) {
        self.note_spike(held.command, stages.total());
        let Some(client) = &held.client else { return };
        let mut parser = Parser::new(Limits::default());
        let mut request = &held.request[..];
        while let Ok(Progress::Empty { consumed }) = parser.parse(request) {
            request = &request[consumed..];
        }
        let args = parser.args(request);
        if self.tracer.is_on() {
            self.trace(client, held.command, args, stages);
        }
        let database = self.view().database(client.database.load(Relaxed));
        let last_copy = keys_of(held.command, args).next().and_then(|key| self.last_copy_of(slot_in(database, key)));
        let is_kept = self.log_slow(client, held.command, args, Measurement::Copied(stages, last_copy));
        if is_kept && held.traced.is_none() {
            self.tell_slow_span(client, held.command, stages);
        }
    }
}
