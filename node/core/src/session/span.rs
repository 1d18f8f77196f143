//! How long requests took: up to 16 successive ones of one command share two looks at the clock. What took long goes to the slow log.

use crate::clients::Client;
use crate::clients::traced::TracedRequest;
use crate::command::{Command, Gateway, InternalFlags};
use crate::monitoring::held::{HeldRequest, kept_request};
use crate::monitoring::slow::{Bounds, Measurement};
use crate::monitoring::stages::Stages;
use crate::monitoring::stats::{CommandOutcome, WorkerStats};
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Most requests that are timed together.
pub(super) const SPAN_REQUESTS_MAX: u32 = 16;

/// A request that took longer than its like, or has a span.
pub(super) struct SlowSuspect {
    command: &'static Command,
    stages: Stages,
    /// Where it stands in the input.
    at: Range<usize>,
    traced: Option<Box<TracedRequest>>,
}

/// Requests that were timed together and whose replies wait for copies.
pub(super) struct HeldSpan {
    command: &'static Command,
    count: u32,
    stages: Stages,
    since: Duration,
    /// Where the last of them stands in the input.
    at: Range<usize>,
    /// What they wait for, among all holds.
    commit_waits: Range<usize>,
    traced: Option<Box<TracedRequest>>,
}

/// Successive requests that are timed together: all of one command with one key. Any other request is a span of its own.
pub(super) struct Span<'a> {
    node: &'a Node,
    stats: &'a WorkerStats,
    /// The last look at the clock, and entry time then.
    pub(super) since: Duration,
    now_ms: u64,
    /// What ran since then, and how often.
    command: Option<&'static Command>,
    count: u32,
    /// Where the last request stands.
    at: Range<usize>,
    slow_from: Duration,
    count_max: u32,
    /// How long requests were there before they could run.
    pub(super) queue: Duration,
    /// Holds so far, and how many of them are of requests that are counted.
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

    /// Entry time at the last look at the clock.
    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// A request of `next` is about to run.
    pub(super) fn before(&mut self, next: Option<&'static Command>) {
        if self.command.map(|command| command.id) != next.map(|next| next.id) {
            self.end();
        }
    }

    /// A request of this command has run. `commit_waits`: how many there are now.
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
        if command.gateway != Gateway::Single || self.count >= self.count_max || !command.is_steady() {
            self.end();
        }
    }

    /// A request has run that is timed by itself, as it has a span.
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

    /// Something else happened that is nobody's time.
    pub(super) fn skip(&mut self) {
        self.end();
        self.lap();
    }

    /// Counts what ran.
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

    /// Counts `count` requests of one command that ran for `took` each.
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

    /// The same for those that have waited, whose replies wait, or that have a span.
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
        if has_run && stages.total() >= self.slow_from || traced.is_some() {
            self.slow.push(SlowSuspect { command, stages, at, traced });
        }
    }

    /// Time since the last look.
    fn lap(&mut self) -> Duration {
        let now = self.node.now();
        let took = now.saturating_sub(self.since);
        (self.since, self.now_ms) = (now, self.node.time.entry_ms(now));
        took
    }
}

/// Keeps a request that took long, and tells of its span.
#[cold]
pub(super) fn note_slow(node: &Node, client: &Client, slow: SlowSuspect, input: &[u8]) {
    let SlowSuspect { command, stages, at, traced } = slow;
    node.note_spike(command, stages.total());
    let mut parser = Parser::new(Limits::default());
    let mut request = input.get(at).unwrap_or_default();
    while let Ok(Progress::Empty { consumed }) = parser.parse(request) {
        request = &request[consumed..];
    }
    if node.tracer.is_on() {
        node.trace(client, command, parser.args(request), stages);
    }
    match &traced {
        // What a transaction runs is noted by itself.
        _ if command.internal_flags.has(InternalFlags::EXEC) => {}
        Some(_) => _ = node.log_slow(client, command, parser.args(request), Measurement::Took(stages)),
        None => node.note_slow(client, command, parser.args(request), stages),
    }
    traced.iter().for_each(|traced| node.end_span(traced, stages));
}

impl HeldSpan {
    /// For when the replies may go, which is when nothing of the input is left.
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
            unconfirmed: (b"", 0),
            traced: self.traced,
        }
    }
}
