//! Records errors, traces, spans and samples in [`dcache_state::monitoring`] as requests complete.

use super::{Finished, Node};
use dcache_commands::{Command, keys_of};
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::trace::{TraceFilter, TracedRequests};
use dcache_protocol::usage::name_text;
use dcache_state::clients::Client;
use dcache_state::clients::traced::TracedRequest;
use dcache_state::monitoring::held::HeldRequest;
use dcache_state::monitoring::slow::Bounds;
use dcache_state::monitoring::spans::RequestSpan;
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::usage::sampler::{LookupResult, SampledKey, SampledRequest};
use dcache_state::view::View;
use std::sync::atomic::Ordering::Relaxed;

impl Node {
    /// Counts an error reply. `reply` is the error line, with or without the leading `-`. `command` is `None` if the
    /// command is unknown.
    #[cold]
    pub(crate) fn record_error(&self, worker: usize, reply: &[u8], command: Option<&Command>, client: Option<&Client>) {
        self.stats().worker(worker).record_error(reply);
        self.errors.note(worker, reply, command, client, self.wall_ms());
    }

    /// Returns the requests traced since the last poll, starting the trace if `id` is new.
    pub fn traced(&self, id: u64, filter: TraceFilter) -> TracedRequests {
        self.tracer.take(id, filter, self.now())
    }

    /// Returns the thresholds at which requests from `client` are inspected for logging or tracing.
    #[inline]
    pub(crate) fn bounds_of(&self, client: &Client) -> Bounds {
        let bounds = self.slow.bounds();
        if self.tracer.is_on() { self.tracer.lower(client, bounds) } else { bounds }
    }

    /// Registers `listener` to receive every span. The listener must not block. Only the first registration takes
    /// effect.
    pub fn on_span(&self, listener: impl Fn(&RequestSpan<'_>) + Send + Sync + 'static) {
        self.spans.set(Box::new(listener));
    }

    /// Emits the span of a traced request whose reply is now ready to send.
    pub(crate) fn end_span(&self, request: &TracedRequest, stages: Stages) {
        self.spans.emit_traced(request, stages, self.now());
    }

    /// Records the latency, errors and spans of held requests whose replies have just been released.
    pub fn on_requests_completed(&self, requests: Vec<HeldRequest>) {
        for held in requests {
            let replication = self.now().saturating_sub(held.since);
            let stages = Stages { replication, ..held.stages };
            let stats = self.stats().worker(held.worker);
            stats.time(usize::from(held.command.id), &stages, held.count.into());
            let (text, unconfirmed) = held.unconfirmed;
            stats.fail(usize::from(held.command.id), unconfirmed.into());
            for _ in 0..unconfirmed {
                self.record_error(held.worker, text, Some(held.command), held.client.as_deref());
            }
            if self.is_observed(&stages) {
                self.note_held(&held, stages);
            }
            if let Some(mut traced) = held.traced {
                if unconfirmed > 0 {
                    traced.on_reply(text);
                }
                self.end_span(&traced, stages);
            }
        }
    }

    #[cold]
    fn note_held(&self, held: &HeldRequest, stages: Stages) {
        let Some(client) = &held.client else { return };
        let mut parser = Parser::new(Limits::default());
        let mut request = &held.request[..];
        while let Ok(Progress::Empty { consumed }) = parser.parse(request) {
            request = &request[consumed..];
        }
        let args = parser.args(request);
        let database = self.view().database(client.database.load(Relaxed));
        let slowest_replica = keys_of(held.command, args)
            .next()
            .and_then(|key| self.replicator().slowest_replica_of(self.view().slot_in(database, key)));

        let has_span = held.traced.is_some();
        self.finish(Finished { slowest_replica, has_span, ..Finished::new(Some(client), held.command, args, stages) });
    }

    /// Builds a sample for a request that has no reply yet. `key` is the request's first key, with its database.
    #[cold]
    pub(crate) fn sampled(
        &self,
        view: &View,
        weight: u32,
        key: Option<(u16, &[u8])>,
        client: u64,
        bytes_in: usize,
    ) -> SampledRequest {
        let key = key.map(|(database, key)| SampledKey {
            name: name_text(key),
            namespace: view.namespace(view.namespace_of(database, key)).name.as_str().into(),
            partition: view.partition_of(view.slot_in(database, key)).0,
        });
        let bytes_in = u32::try_from(bytes_in).unwrap_or(u32::MAX);
        let client = self.name_of_client(client);
        SampledRequest { at: self.now(), weight, key, client, bytes_in, bytes_out: 0, found: LookupResult::Unknown }
    }

    fn name_of_client(&self, client: u64) -> Box<str> {
        self.clients().find(client).map(|client| client.label()).unwrap_or_default()
    }
}
