//! How long a client waited for what other nodes answered, and for which of them: from its request to its reply.

use super::{Fanout, FanoutPlan, Origin, own_request};
use crate::clients::traced::TracedRequest;
use crate::command::{Flags, keys_of};
use crate::monitoring::held::HeldRequest;
use crate::monitoring::slow::Measurement;
use crate::monitoring::stages::Stages;
use crate::node::Node;
use crate::transaction;
use dcache_protocol::level::SERVED_TIMES;
use dcache_protocol::peer::ServedTimes;
use dcache_protocol::resp::parse::{Limits, Parser};
use dcache_protocol::resp::value::encode_request;
use std::time::Duration;

impl Fanout {
    /// Another node says how long it took for its part. Of several parts the longest counts: the others ran meanwhile.
    pub fn served_in(&mut self, times: ServedTimes) {
        let all =
            |times: ServedTimes| u64::from(times.queue_us) + u64::from(times.run_us) + u64::from(times.replication_us);
        if all(times) > all(self.served) {
            self.served = times;
        }
    }

    /// Where the time went until now.
    pub(super) fn stages(&self, node: &Node) -> Stages {
        let took = node.now().saturating_sub(self.origin.started);
        let stages = match &self.plan {
            FanoutPlan::Script(running) => running.job.stages(node.now()),
            _ if self.sub_requests.is_empty() => Stages::run(took),
            _ => Stages::of_other(took, self.served),
        };
        Stages { queue: stages.queue + self.origin.queue, ..stages }
    }

    /// The client's request as it is traced: in whole, or the command with the keys that other nodes have.
    #[cold]
    pub(super) fn args(&self) -> Vec<u8> {
        let first = self.sub_requests.first().map(|sub_request| sub_request.request.clone()).unwrap_or_default();
        let is_exec = std::ptr::eq(self.origin.command, &*transaction::ROW);
        if matches!(self.plan, FanoutPlan::Whole) && !first.is_empty() && !is_exec && !self.origin.is_memcached {
            return first;
        }
        let mut argv = vec![self.origin.command.name.as_bytes().to_vec()];
        if matches!(self.plan, FanoutPlan::Split { .. }) {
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

    /// The client's request, if it took long and went to another node as it was.
    pub(super) fn slow(&self, node: &Node, stages: &Stages) -> Option<Vec<u8>> {
        // A transaction travels in a form of this program's own, which is nobody's request.
        let is_clients =
            matches!(self.plan, FanoutPlan::Whole) && !std::ptr::eq(self.origin.command, &*transaction::ROW);
        let is_slow = is_clients && stages.total() >= node.slow.bounds().took;
        is_slow.then(|| Some(self.sub_requests.first()?.request.clone()))?
    }
}

impl Origin {
    /// Keeps it in this node's slow log, with all the time it took there and back.
    #[cold]
    pub(crate) fn note_slow(&self, node: &Node, request: &[u8], stages: Stages, is_traced: bool) {
        node.note_spike(self.command, stages.total());
        let Some(client) = self.client(node) else { return };
        // An earlier release does not say what ran long there: nothing of it is taken for a mere wait.
        let reports_times = node.view().level() >= SERVED_TIMES;
        let stages = if reports_times { stages } else { Stages::run(stages.total()) };
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, request);
        match is_traced {
            true => _ = node.log_slow(&client, self.command, args, Measurement::Took(stages)),
            false => node.note_slow(&client, self.command, args, stages),
        }
    }

    /// The span of a request that has waited for keys.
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

    /// The request whose reply waits from now on. What its words were is not known any more.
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
            unconfirmed: (b"", 0),
            traced: None,
        }
    }
}

/// What it took beyond what is known was spent here.
pub(super) fn completed(stages: Stages, took: Duration) -> Stages {
    Stages { run: stages.run + took.saturating_sub(stages.total()), ..stages }
}
