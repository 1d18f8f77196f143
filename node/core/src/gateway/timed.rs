//! Latency accounting for pending replies: breaks the time from request to reply into stages, for the slow log and
//! tracing.

use super::{Origin, PendingReply, ReplyPlan, own_request};
use crate::job::Job;
use crate::node::Node;
use crate::transaction;
use dcache_commands::{Flags, Routing, keys_of};
use dcache_protocol::peer::ServedTimes;
use dcache_protocol::resp::parse::{Limits, Parser};
use dcache_protocol::resp::value::encode_request;
use dcache_state::clients::traced::TracedRequest;
use dcache_state::clients::wire_format::WireFormat;
use dcache_state::monitoring::held::HeldRequest;
use dcache_state::monitoring::slow::Measurement;
use dcache_state::monitoring::stages::Stages;
use std::time::Duration;

impl PendingReply {
    /// Records the time that a remote node reported for its sub-request. Only the longest is kept, because sub-requests
    /// run concurrently.
    pub fn served_in(&mut self, times: ServedTimes) {
        let all =
            |times: ServedTimes| u64::from(times.queue_us) + u64::from(times.run_us) + u64::from(times.replication_us);
        if all(times) > all(self.served) {
            self.served = times;
        }
    }

    /// Returns the job of a single command that runs as a round.
    fn round(&self) -> Option<&Job> {
        self.job()
            .map(|job| &**job)
            .filter(|_| matches!(self.origin.command.routing, Routing::Split(_) | Routing::SameSlot))
    }

    /// Returns the time spent so far, by stage.
    pub(super) fn stages(&self, node: &Node) -> Stages {
        let took = node.now().saturating_sub(self.origin.started);
        let stages = match &self.plan {
            ReplyPlan::Script(running) => running.job.stages(node.now()),
            _ if self.sub_requests.is_empty() => Stages::run(took),
            _ => Stages::of_other(took, self.served),
        };
        Stages { queue: stages.queue + self.origin.queue, ..stages }
    }

    /// Returns the encoded request for tracing: the whole request if it was forwarded unchanged, and otherwise the
    /// command name with any remote keys of a split.
    #[cold]
    pub(super) fn args(&self) -> Vec<u8> {
        if let Some(job) = self.round() {
            return job.request().bytes.clone();
        }
        let first = self.sub_requests.first().map(|sub_request| sub_request.request.clone()).unwrap_or_default();
        let is_exec = std::ptr::eq(self.origin.command, &*transaction::ROW);
        if matches!(self.plan, ReplyPlan::Whole) && !first.is_empty() && !is_exec && !self.origin.is_memcached {
            return first;
        }
        let mut argv = vec![self.origin.command.name.as_bytes().to_vec()];
        if matches!(self.plan, ReplyPlan::Split { .. }) {
            for sub_request in self.sub_requests.iter().filter(|sub_request| !sub_request.request.is_empty()) {
                let mut parser = Parser::new(Limits::default());
                let args = own_request(&mut parser, &sub_request.request);
                argv.extend(keys_of(self.origin.command, args).map(<[u8]>::to_vec));
            }
        }
        let mut request = Vec::new();
        encode_request(&argv.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut request);
        request
    }

    /// Returns the client's request if it was forwarded unchanged and reached the slow log threshold.
    pub(super) fn slow(&self, node: &Node, stages: &Stages) -> Option<Vec<u8>> {
        if self.round().is_some() {
            return (stages.total() >= node.slow.bounds().took).then(|| self.args());
        }
        if let ReplyPlan::Coroutine(coroutine) = &self.plan {
            let request = coroutine.peers.traits.request.as_deref();
            return request.filter(|_| stages.total() >= node.slow.bounds().took).map(<[u8]>::to_vec);
        }

        // A transaction is forwarded in an internal encoding that the client never sent.
        let is_clients =
            matches!(self.plan, ReplyPlan::Whole) && !std::ptr::eq(self.origin.command, &*transaction::ROW);
        let is_slow = is_clients && stages.total() >= node.slow.bounds().took;
        is_slow.then(|| Some(self.sub_requests.first()?.request.clone()))?
    }
}

impl Origin {
    /// Records the request in this node's slow log, including the round trip to the owner.
    #[cold]
    pub(crate) fn note_slow(&self, node: &Node, request: &[u8], stages: Stages, is_traced: bool) {
        node.note_spike(self.command, stages.total());
        let Some(client) = self.client(node) else { return };
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, request);
        match is_traced {
            true => _ = node.log_slow(&client, self.command, args, Measurement::Took(stages)),
            false => node.note_slow(&client, self.command, args, stages),
        }
    }

    /// Takes the trace span that was stored in the client while its blocking command waited for keys, if there is one.
    pub(super) fn waited(&self, node: &Node) -> Option<Box<TracedRequest>> {
        let may_have = node.spans.is_on() && self.command.flags.has(Flags::BLOCKING);
        if may_have { self.client(node)?.traced.lock().take() } else { None }
    }

    #[cold]
    pub(super) fn trace(&self, node: &Node, request: &[u8], stages: Stages) {
        let Some(client) = self.client(node) else { return };
        let mut parser = Parser::new(Limits::default());
        node.trace(&client, self.command, own_request(&mut parser, request), stages);
    }

    /// Builds the record used to time a request whose reply now waits for replicas. Only the command name is kept,
    /// because the arguments are no longer available.
    pub(super) fn held(&self, node: &Node, stages: Stages, replies: std::ops::Range<usize>) -> HeldRequest {
        let mut request = Vec::new();
        encode_request(&[self.command.name.as_bytes()], &mut request);
        HeldRequest {
            command: self.command,
            worker: self.worker,
            client: self.client(node),
            count: 1,
            stages,
            since: node.now(),
            request,
            replies,
            format: WireFormat::Resp,
            unconfirmed: (b"", 0),
            traced: None,
        }
    }
}

/// Attributes the part of `took` that `stages` does not account for to the run stage.
pub(super) fn completed(stages: Stages, took: Duration) -> Stages {
    Stages { run: stages.run + took.saturating_sub(stages.total()), ..stages }
}
