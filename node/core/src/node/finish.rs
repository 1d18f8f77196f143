//! The end of a request. Every path reports here, so that observing a request never changes the path that it takes.

use super::Node;
use super::slow::without_values;
use dcache_commands::{Command, Flags, keys_of, shown_args};
use dcache_protocol::NodeId;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::usage::SlowRequest;
use dcache_state::clients::Client;
use dcache_state::monitoring::slow::{Measurement, truncate_args};
use dcache_state::monitoring::stages::{Stages, micros};

/// A request that has its reply, or one command of a transaction or script.
#[derive(Clone, Copy)]
pub(crate) struct Finished<'a> {
    /// `None` if the client is connected to another node, or has disconnected.
    pub client: Option<&'a Client>,
    pub command: &'static Command,
    pub args: Args<'a>,
    pub stages: Stages,
    /// The replica that acknowledged last, if the reply waited for replicas.
    pub slowest_replica: Option<NodeId>,
    /// Whether the client has given the request a trace span, so that it needs no other for being slow.
    pub has_span: bool,
    /// Whether the slow log may show the request. It does not if another entry stands for it.
    pub is_logged: bool,
}

impl<'a> Finished<'a> {
    pub fn new(client: Option<&'a Client>, command: &'static Command, args: Args<'a>, stages: Stages) -> Finished<'a> {
        Finished { client, command, args, stages, slowest_replica: None, has_span: false, is_logged: true }
    }
}

impl Node {
    /// Returns whether [`Node::finish`] may record a request that took this long. If not, its arguments are not needed.
    #[inline]
    pub(crate) fn is_observed(&self, stages: &Stages) -> bool {
        self.tracer.is_on() || stages.total() >= self.slow.bounds().took
    }

    /// Reports a client's request to the running traces, the slow log and `LATENCY`.
    #[cold]
    pub(crate) fn finish(&self, request: Finished<'_>) {
        if let Some(client) = request.client.filter(|_| self.tracer.is_on()) {
            self.trace(client, &request);
        }
        if request.is_logged {
            self.finish_part(request);
        }
    }

    /// Like [`Node::finish`], for a part of a request. Traces show only whole requests.
    #[cold]
    pub(crate) fn finish_part(&self, part: Finished<'_>) {
        let Finished { client, command, args, stages, .. } = part;
        if stages.total() < self.slow.bounds().took {
            return;
        }

        let event = if command.flags.has(Flags::FAST) { "fast-command" } else { "command" };
        self.slow.note_latency(event, stages.total(), self.wall_ms() / 1000);

        let measured = Measurement::Took(stages, part.slowest_replica);
        let args: Vec<&[u8]> = args.iter().take(shown_args(command)).collect();
        let remote = client.map_or("", |client| &client.remote);
        let name = client.map(|client| client.names.lock().name.clone()).unwrap_or_default();
        let is_slow = self.slow.note(measured, self.wall_ms(), args.into_iter(), remote, &name);

        if let Some(client) = client.filter(|_| is_slow && !part.has_span) {
            self.spans.emit_slow(client, command, stages);
        }
    }

    fn trace(&self, client: &Client, request: &Finished<'_>) {
        let Finished { command, args, stages, .. } = *request;
        let at_unix_ms = self.wall_ms();
        let took = micros(stages.total());

        self.tracer.show(client, keys_of(command, args), took, at_unix_ms, || SlowRequest {
            slowest_replica: None,
            at_unix_ms,
            node: String::new(),
            value: took,
            stages: Some(stages.shown()),
            client: client.shown_name(),
            request: without_values(&truncate_args(args.iter()), self.view().metadata.hides_key_names()),
        });
    }
}
