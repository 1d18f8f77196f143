//! Request timing. Up to 16 consecutive requests with the same command share one pair of clock reads, and slow requests
//! go to the slow log.

use crate::node::{Finished, Node};
use dcache_commands::{Command, InternalFlags, Routing};
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_replication::commit_wait::CommitWait;
use dcache_state::clients::Client;
use dcache_state::clients::traced::TracedRequest;
use dcache_state::clients::wire_format::WireFormat;
use dcache_state::monitoring::held::{HeldRequest, kept_request};
use dcache_state::monitoring::slow::Bounds;
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::stats::{CommandOutcome, WorkerStats};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of requests that are timed together.
pub(super) const SPAN_REQUESTS_MAX: u32 = 16;

/// A request that reached the slow log threshold or has a trace span.
pub(super) struct SlowSuspect {
    command: &'static Command,
    stages: Stages,
    /// The request's byte range in the input.
    at: Range<usize>,
    traced: Option<Box<TracedRequest>>,
}

/// Requests that were timed together and whose replies wait for replicas.
pub(super) struct HeldSpan {
    command: &'static Command,
    count: u32,
    stages: Stages,
    since: Duration,
    /// The last request's byte range in the input.
    at: Range<usize>,
    /// Indexes of these requests' entries in the batch's commit waits.
    commit_waits: Range<usize>,
    traced: Option<Box<TracedRequest>>,
}

/// A run of single-key requests with the same command that are timed together. Any other request is timed on its own.
pub(super) struct Span<'a> {
    node: &'a Node,
    stats: &'a WorkerStats,
    /// Time of the last clock read. `now_ms` is the same instant on the clock used for expiry.
    pub(super) since: Duration,
    now_ms: u64,
    /// The command that has run `count` times since the last clock read.
    command: Option<&'static Command>,
    count: u32,
    /// The last request's byte range in the input.
    at: Range<usize>,
    slow_from: Duration,
    count_max: u32,
    /// Time that the current requests were queued before they could run.
    pub(super) queue: Duration,
    /// Number of commit waits so far. The first `commit_waits_counted` belong to requests that have been recorded.
    commit_waits: usize,
    commit_waits_counted: usize,
    pub(super) slow: Vec<SlowSuspect>,
    pub(super) held: Vec<HeldSpan>,
}

impl<'a> Span<'a> {
    pub(super) fn begin(node: &'a Node, stats: &'a WorkerStats, bounds: Bounds) -> Span<'a> {
        let since = node.now();
        let count_max = if bounds.are_exact() { 1 } else { SPAN_REQUESTS_MAX };
        Span {
            node,
            stats,
            since,
            now_ms: node.time.entry_ms(since),
            command: None,
            count: 0,
            at: 0..0,
            slow_from: bounds.took,
            count_max,
            queue: Duration::ZERO,
            commit_waits: 0,
            commit_waits_counted: 0,
            slow: Vec::new(),
            held: Vec::new(),
        }
    }

    /// Returns the time of the last clock read, in milliseconds on the clock used for expiry.
    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Ends the current span if `next` is a different command. Call before running a request.
    pub(super) fn before(&mut self, next: Option<&'static Command>) {
        if self.command.map(|command| command.id) != next.map(|next| next.id) {
            self.end();
        }
    }

    /// Adds a request that has just run. `commit_waits` is the total number of commit waits so far.
    #[inline]
    pub(super) fn after(
        &mut self,
        command: &'static Command,
        outcome: CommandOutcome,
        at: Range<usize>,
        commit_waits: usize,
    ) {
        if outcome != CommandOutcome::Replied {
            let took = self.lap() / (self.count + 1);
            self.record(took);
            self.commit_waits = commit_waits;
            self.count_one(command, took, outcome, 1, at);
            return;
        }

        self.commit_waits = commit_waits;
        self.at = at;
        self.command = Some(command);
        self.count += 1;
        if command.routing != Routing::Single || self.count >= self.count_max || !command.is_steady() {
            self.end();
        }
    }

    /// Records a request that has a trace span. It is timed on its own.
    #[cold]
    pub(super) fn after_traced(
        &mut self,
        command: &'static Command,
        outcome: CommandOutcome,
        at: Range<usize>,
        commit_waits: usize,
        request: Box<TracedRequest>,
    ) {
        let took = self.lap() / (self.count + 1);
        self.record(took);
        self.commit_waits = commit_waits;
        self.count_waiting(command, took, outcome, 1, at, Some(request));
    }

    /// Ends the current span and restarts the timer, for work that is not attributed to any command.
    pub(super) fn skip(&mut self) {
        self.end();
        self.lap();
    }

    /// Records the requests in the current span.
    pub(super) fn end(&mut self) {
        if self.count > 0 {
            let took = self.lap() / self.count;
            self.record(took);
        }
    }

    pub(super) fn record(&mut self, took: Duration) {
        if let Some(command) = self.command.take() {
            self.count_one(command, took, CommandOutcome::Replied, self.count, self.at.clone());
        }
        self.count = 0;
    }

    /// Records `count` requests of one command that each ran for `took`.
    #[inline]
    fn count_one(
        &mut self,
        command: &'static Command,
        took: Duration,
        outcome: CommandOutcome,
        count: u32,
        at: Range<usize>,
    ) {
        if self.commit_waits > self.commit_waits_counted || !self.queue.is_zero() {
            return self.count_waiting(command, took, outcome, count, at, None);
        }
        self.stats.record(usize::from(command.id), took, outcome, count.into());
        if took >= self.slow_from {
            self.slow.push(SlowSuspect { command, stages: Stages::run(took), at, traced: None });
        }
    }

    /// Like `count_one`, for requests that were queued, wait for commits or have a trace span.
    #[cold]
    fn count_waiting(
        &mut self,
        command: &'static Command,
        took: Duration,
        outcome: CommandOutcome,
        count: u32,
        at: Range<usize>,
        traced: Option<Box<TracedRequest>>,
    ) {
        let stages = Stages { queue: self.queue, ..Stages::run(took) };
        let has_run = self.stats.count(usize::from(command.id), outcome, count.into());
        let commit_waits = std::mem::replace(&mut self.commit_waits_counted, self.commit_waits)..self.commit_waits;
        if has_run && !commit_waits.is_empty() {
            return self.held.push(HeldSpan { command, count, stages, since: self.since, at, commit_waits, traced });
        }

        if has_run {
            self.stats.time(usize::from(command.id), &stages, count.into());
        }
        if (has_run && stages.total() >= self.slow_from) || traced.is_some() {
            self.slow.push(SlowSuspect { command, stages, at, traced });
        }
    }

    /// Reads the clock and returns the time since the previous read.
    fn lap(&mut self) -> Duration {
        let now = self.node.now();
        let took = now.saturating_sub(self.since);
        self.since = now;
        self.now_ms = self.node.time.entry_ms(now);
        took
    }
}

/// Records a request in the slow log and the tracer, and ends its trace span if it has one.
#[cold]
pub(super) fn note_slow(node: &Node, client: &Client, slow: SlowSuspect, input: &[u8]) {
    let SlowSuspect { command, stages, at, traced } = slow;

    let mut parser = Parser::new(Limits::default());
    let mut request = input.get(at).unwrap_or_default();
    while let Ok(Progress::Empty { consumed }) = parser.parse(request) {
        request = &request[consumed..];
    }

    // The commands in a transaction are logged individually.
    let is_logged = !command.internal_flags.has(InternalFlags::EXEC);
    let finished = Finished::new(Some(client), command, parser.args(request), stages);
    node.finish(Finished { has_span: traced.is_some(), is_logged, ..finished });

    if let Some(traced) = &traced {
        node.end_span(traced, stages);
    }
}

impl HeldSpan {
    /// Converts these timed requests into a record that owns its data, because the input buffer is gone by the time the
    /// replies are released.
    pub(super) fn keep(
        self,
        worker: usize,
        client: &Arc<Client>,
        input: &[u8],
        commit_waits: &[CommitWait],
    ) -> HeldRequest {
        let commit_waits = commit_waits.get(self.commit_waits).unwrap_or_default();
        let replies = commit_waits.first().map_or(0, |first| first.start)
            ..commit_waits.iter().map(|wait| wait.end).max().unwrap_or(0);
        HeldRequest {
            command: self.command,
            worker,
            client: Some(Arc::clone(client)),
            count: self.count,
            stages: self.stages,
            since: self.since,
            request: kept_request(input.get(self.at).unwrap_or_default()),
            replies,
            format: WireFormat::Resp,
            unconfirmed: (b"", 0),
            traced: self.traced,
        }
    }
}
