//! Latency accounting for pending replies: breaks the time from request to reply into stages, for the slow log and
//! tracing.

use super::{Origin, PendingReply, ReplyPlan, own_request};
use crate::job::Job;
use crate::node::{Finished, Node};
use crate::round::compose::encoded;
use crate::transaction;
use dcache_commands::{Flags, Routing, keys_of};
use dcache_protocol::peer::ServedTimes;
use dcache_protocol::resp::parse::{Limits, Parser};
use dcache_protocol::resp::value::encode_request;
use dcache_state::clients::traced::TracedRequest;
use dcache_state::clients::wire_format::WireFormat;
use dcache_state::monitoring::held::HeldRequest;
use dcache_state::monitoring::held::kept_request;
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

    /// Returns the encoded request to show: the whole request if it was forwarded unchanged, and otherwise the
    /// command name with any remote keys of a split.
    #[cold]
    pub(super) fn args(&self) -> Vec<u8> {
        if let Some(job) = self.round() {
            return job.request().bytes.clone();
        }
        if let ReplyPlan::Coroutine(coroutine) = &self.plan
            && let Some(request) = &coroutine.peers.traits.request
        {
            return request.to_vec();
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

    /// Returns whether the slow log may show the request. A transaction is forwarded in an encoding that the client never
    /// sent, and a script is logged where it runs.
    pub(super) fn is_logged(&self) -> bool {
        match &self.plan {
            ReplyPlan::Coroutine(coroutine) => coroutine.peers.traits.request.is_some(),
            ReplyPlan::Whole => !std::ptr::eq(self.origin.command, &*transaction::ROW),
            _ => self.round().is_some(),
        }
    }
}

impl Origin {
    /// Calls [`Node::finish`] for the encoded `request`. Its time includes the round trip to the owner.
    #[cold]
    pub(crate) fn finish(&self, node: &Node, request: &[u8], stages: Stages, has_span: bool, is_logged: bool) {
        let client = self.client(node);
        let mut parser = Parser::new(Limits::default());
        let finished = Finished::new(client.as_deref(), self.command, own_request(&mut parser, request), stages);

        node.finish(Finished { has_span, is_logged, ..finished });
    }

    /// Takes the trace span that was stored in the client while its blocking command waited for keys, if there is one.
    pub(super) fn waited(&self, node: &Node) -> Option<Box<TracedRequest>> {
        let may_have = node.spans.is_on() && self.command.flags.has(Flags::BLOCKING);
        if may_have { self.client(node)?.traced.lock().take() } else { None }
    }

    /// Builds the record used to time a request whose reply now waits for replicas. If its encoded form is not `shown`,
    /// only the command name is kept.
    pub(super) fn held(
        &self,
        node: &Node,
        stages: Stages,
        shown: Option<Vec<u8>>,
        replies: std::ops::Range<usize>,
    ) -> HeldRequest {
        let request = shown.map_or_else(|| encoded(&[self.command.name.as_bytes()]), |shown| kept_request(&shown));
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
