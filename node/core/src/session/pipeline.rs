//! Forwards consecutive single-key requests together ([`crate::round::pipeline`]).
//!
//! The requests stay in the client's input until their replies have arrived. The session then passes over them again:
//! it copies the reply of each request that has one, and runs any other in the ordinary way. Local reads, the request at
//! which a round was cut, and retries after a failure therefore need no code of their own.

use super::batch::ParsedRequest;
use super::plain::Common;
use super::request::Request;
use super::{OUTPUT_BYTES_MAX, Replies, Session, Step};
use crate::access::AccessChecks;
use crate::access::permissions::Scope;
use crate::command::{Categories, Command, Gateway};
use crate::commit::message::{Call, calls_in, take_bytes};
use crate::gateway::{self, Fanout};
use crate::job::{Job, JobState};
use crate::monitoring::stages::Stages;
use crate::monitoring::stats::CommandOutcome;
use crate::round::coordinator::Part;
use crate::round::pipeline::{Pipeline, PipelineReplies};
use crate::round::plan::owner_of;
use crate::route;
use crate::sub_request::ForwardError;
use dcache_protocol::NodeId;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Limits on the requests that are forwarded together.
pub(super) const REQUESTS_MAX: usize = 1024;
const BYTES_MAX: usize = 256 << 10;
const REQUESTS_MIN: usize = 16;

/// A round that runs fewer requests than this has cost more round trips than it saved.
const USEFUL_REQUESTS: usize = 4;

/// A session's forwarded requests, and its limits for the next ones.
#[derive(Debug, Default)]
pub(super) struct Pipelining {
    sent: Option<Box<Sent>>,
    /// Number of requests to forward at once, if the last attempt ran fewer than it sent.
    window: Option<usize>,
    /// Number of consecutive rounds that were not useful, and of chances for a round to pass up because of them.
    failures: u8,
    rounds_to_skip: u16,
}

#[derive(Debug)]
struct Sent {
    /// The job, until its result has been taken.
    job: Option<Arc<Job>>,
    /// The position of the first request in the batch.
    first: usize,
    writes: bool,
    since: Duration,
    parts: Vec<Part>,
    /// The result of each request, up to the last one that has or may have run.
    results: Vec<Forwarded>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Forwarded {
    NotRun,
    /// The index of a part, and the place of the reply among its replies.
    Replied(usize, Range<usize>),
    Unknown(NodeId),
}

/// The requests at the front of the input that can be forwarded together.
#[derive(Default)]
struct Run {
    /// The owner of each request's key.
    owners: Vec<NodeId>,
    writes: bool,
}

/// The result of [`Session::run_pipelined`].
#[allow(clippy::large_enum_variant, reason = "the value is matched immediately")]
pub(super) enum Pipelined {
    /// The current request must run in the ordinary way.
    No,
    Replied,
    Stop(Step),
}

impl Pipelining {
    /// Returns whether requests have run whose replies are not in the output yet.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.sent.is_some()
    }

    /// Adapts the limits after an attempt in which the first `complete` of `count` requests ran.
    fn adapt_limits(&mut self, complete: usize, count: usize, writes: bool) {
        self.window = match complete < count {
            true => Some((2 * complete).max(REQUESTS_MIN)),
            false => self.window.map(|window| 2 * window).filter(|window| *window < REQUESTS_MAX),
        };

        if writes && self.rounds_to_skip == 0 {
            self.failures = if complete < count.min(USEFUL_REQUESTS) { (self.failures + 1).min(10) } else { 0 };
            self.rounds_to_skip = (1 << self.failures) / 4;
        }
    }
}

impl Sent {
    /// Stores each request's result. Returns the index of the first forwarded request without a reply, or the number
    /// of requests if there is none.
    fn match_replies(&mut self, replies: PipelineReplies) -> usize {
        let mut complete = self.results.len();
        for (number, part) in replies.parts.iter().enumerate() {
            let mut unread = part.replies();
            for Call { index, .. } in calls_in(&part.work.calls) {
                let reply = take_bytes(&mut unread).unwrap_or_default();
                let end = part.replies().len() - unread.len();
                if reply.is_empty() {
                    complete = complete.min(index as usize);
                }
                self.results[index as usize] = match reply.len() {
                    0 if index < replies.attempted.0 => Forwarded::Unknown(part.node),
                    0 => break,
                    length => Forwarded::Replied(number, end - length..end),
                };
            }
        }

        self.parts = replies.parts;
        complete
    }
}

impl Session {
    /// Replies to the current request if it has been forwarded, or forwards it together with those behind it.
    pub(super) fn run_pipelined(
        &mut self,
        common: &Common<'_>,
        input: &[u8],
        consumed: &mut usize,
        out: &mut Vec<u8>,
    ) -> Pipelined {
        if self.pipelining.sent.iter().flat_map(|sent| &sent.job).any(|job| !job.reply.is_settled()) {
            self.batch.put_back();
            return Pipelined::Stop(Step::Waiting);
        }

        let Some(mut sent) = self.pipelining.sent.take() else { return self.forward_run(common, &input[*consumed..]) };
        if let Some(JobState::Pipelined(replies)) = sent.job.take().map(|job| job.reply.take()) {
            self.receive(common, &mut sent, replies, &input[*consumed..]);
        }

        let before = *consumed;
        let mut next = self.batch.position() - sent.first;
        while sent.results.get(next).is_some_and(|result| *result != Forwarded::NotRun) {
            if *consumed > before && (out.len() >= OUTPUT_BYTES_MAX || !self.batch.next_if(|_| true)) {
                break;
            }

            let (parsed, args) = self.batch.request(&input[*consumed..]);
            let start = out.len();
            match &sent.results[next] {
                Forwarded::Replied(part, at) => out.extend_from_slice(&sent.parts[*part].replies()[at.clone()]),
                // Clients of a pinned database expect a lost connection, as `Origin::hangs_up_on` explains.
                _ if self.state.context.database & PINNED != 0 && !self.state.is_own => {
                    return Pipelined::Stop(Step::Close);
                }
                Forwarded::Unknown(node) => {
                    let may_write = parsed.command.is_none_or(Command::may_write);
                    let error = gateway::explain(common.view, Some(*node), ForwardError::LinkLost, may_write);
                    Reply::new(out, self.state.context.version).error(&error);
                }
                Forwarded::NotRun => break,
            }

            self.observe(common, parsed, args, &out[start..]);
            *consumed += parsed.bytes();
            next += 1;
        }

        self.pipelining.sent = Some(sent).filter(|sent| next < sent.results.len());
        if *consumed > before { Pipelined::Replied } else { Pipelined::No }
    }

    fn forward_run(&mut self, common: &Common<'_>, input: &[u8]) -> Pipelined {
        let Common { node, view, bounds, .. } = *common;
        let state = &self.state;
        let first = self.batch.position();

        let is_usual = !state.is_special && state.replies == Replies::All && state.queued_claim.is_none();
        // These need every request on its own.
        let is_observed = node.keyspace.events.are_requests_watched() || bounds.are_exact() || node.tracer.is_on();
        if first < self.batch.forwards_from || !is_usual || is_observed || self.paused_since.is_some() {
            return Pipelined::No;
        }

        let Run { mut owners, writes } = self.survey(common, input);
        let leading = owners.iter().take_while(|owner| **owner == owners[0]).count();
        let mut needs_round = writes && owners[leading..].iter().any(|owner| *owner != owners[leading]);
        if needs_round && self.pipelining.rounds_to_skip > 0 {
            needs_round = false;
            self.pipelining.rounds_to_skip -= 1;
        }
        if writes && !needs_round {
            owners.truncate(leading);
        }

        if owners.len() < 2 || owners.iter().all(|owner| *owner == view.me) {
            self.batch.forwards_from = first + owners.len().max(1);
            return Pipelined::No;
        }
        if state.has_open_requests() {
            self.batch.put_back();
            return Pipelined::Stop(Step::Waiting);
        }

        let mut parts = Vec::with_capacity(4);
        let database = state.context.database;
        for ((owner, (parsed, _, request)), index) in owners.iter().zip(self.batch.remaining(input)).zip(0..) {
            if writes && let (Some(command), Some(place)) = (parsed.command, parsed.place) {
                self.state.written.note_single(view, command, place.slot);
            }
            if needs_round || *owner != view.me {
                Call { index, database, request }.encode(&mut Part::work_of(&mut parts, *owner).calls);
            }
        }

        let (parsed, args) = self.batch.request(input);
        let Some(command) = parsed.command else { return Pipelined::No };
        let origin = self.request_of(common, parsed, args).origin(command, &self.state);
        let header = origin.header();

        let job = Job::signal(origin.started);
        let results = vec![Forwarded::NotRun; owners.len()];
        node.rounds.spawn(self.worker, Pipeline::new(Arc::clone(&job), header, parts, needs_round));

        let sent =
            Sent { job: Some(Arc::clone(&job)), first, writes, since: origin.started, parts: Vec::new(), results };
        self.pipelining.sent = Some(Box::new(sent));
        self.batch.put_back();
        Pipelined::Stop(Step::Forward(Box::new(Fanout::pipeline(origin, job))))
    }

    fn survey(&self, common: &Common<'_>, input: &[u8]) -> Run {
        let Common { node, view, .. } = *common;
        let state = &self.state;
        let database = self.state.context.database;
        let replication = node.replication();
        let permissions = state.access.permissions();
        let has_special_cases = replication.has_strong() || replication.allows_replica_reads() || state.reads_replicas;

        let mut run = Run::default();
        let mut bytes = 0;
        let mut grows = false;
        if matches!(state.access.limits, AccessChecks::Login) {
            return run;
        }

        let requests = self.batch.remaining(input).take(self.pipelining.window.unwrap_or(REQUESTS_MAX));
        for (parsed, args, request) in requests {
            let (Some(command), Some(place)) = (parsed.command, parsed.place) else { break };
            bytes += request.len();

            let has_one_key = command.is_plain() || (matches!(command.gateway, Gateway::Split(_)) && args.len() == 2);
            let is_special_case = || {
                let namespace = view.namespace_of(database, &args[1]);
                replication.is_strong(namespace)
                    || (command.is_read() && replication.may_read_replicas(namespace, state.reads_replicas))
            };
            let is_denied = permissions
                .iter()
                .any(|rules| rules.check(command, args, Scope::new(view.by_key(), database)).is_err());
            // A short request can create a huge string, and the owner could not foresee the size of its reads.
            let is_unbounded = grows && !may_grow_string(command) && !command.is_absolute(args);
            if !has_one_key
                // Only the ordinary path turns the errors of a repeated write into `-TIMEOUT`.
                || parsed.may_have_run
                || place.database != database
                || bytes > BYTES_MAX
                || is_denied
                || is_unbounded
                || (has_special_cases && is_special_case())
            {
                break;
            }

            let Ok(owner) = owner_of(view, place.slot) else { break };
            if run.owners.is_empty() {
                run.owners.reserve(REQUESTS_MIN);
            }
            run.owners.push(owner);
            if !command.is_read() {
                run.writes = true;
                grows = grows || may_grow_string(command);
            }
        }
        run
    }

    /// Matches the replies with their requests, counts those, and adapts the limits.
    fn receive(&mut self, common: &Common<'_>, sent: &mut Sent, replies: PipelineReplies, input: &[u8]) {
        let Common { node, view, stats, bounds, .. } = *common;
        let count = sent.results.len();
        let complete = sent.match_replies(replies);

        let stages = Stages { node: node.now().saturating_sub(sent.since), ..Stages::default() };
        let record = |(command, count): (&Command, u64)| {
            stats.count(command.id.into(), CommandOutcome::Replied, count);
            stats.time(command.id.into(), &stages, count);
        };

        let last_writes = self.last_unknown_writes(sent, input);
        let mut alike: Option<(&Command, u64)> = None;
        let mut repeated_writes = Vec::new();
        for (offset, (result, (parsed, args, _))) in
            sent.results.iter_mut().zip(self.batch.remaining(input)).enumerate()
        {
            let (Some(command), Some(place)) = (parsed.command, parsed.place) else { continue };
            // A repeated read could see a write that the client sent after it.
            let is_overtaken = || command.is_read() && last_writes.get(&place.hash).is_some_and(|last| *last > offset);
            let is_repeatable =
                || route::may_repeat(node.replication(), view, command, args, place.database) && !is_overtaken();
            if matches!(result, Forwarded::Unknown(_)) && is_repeatable() {
                *result = Forwarded::NotRun;
                repeated_writes.extend(command.may_write().then_some(offset));
            }
            if *result == Forwarded::NotRun {
                continue;
            }

            if command.is_write() {
                node.note_remote_write(view, command, args, self.state.context.database, self.state.context.client);
            }

            // The requests were slow together, so the first stands for all.
            if alike.is_none() && stages.total() >= bounds.took {
                node.note_spike(command, stages.total());
                node.note_slow(&self.client, command, args, stages);
            }

            if let Some(finished) = alike.take_if(|(last, _)| last.id != command.id) {
                record(finished);
            }
            alike.get_or_insert((command, 0)).1 += 1;
        }
        if let Some(last) = alike {
            self.client.command.store(u32::from(last.0.id) + 1, std::sync::atomic::Ordering::Relaxed);
            record(last);
        }

        for offset in repeated_writes {
            self.batch.mark_unanswered(offset);
        }
        while sent.results.pop_if(|result| *result == Forwarded::NotRun).is_some() {}
        self.batch.mark_replied(sent.results.iter().map(|result| *result != Forwarded::NotRun));

        // The request at the cut runs alone, and queues for its keys.
        self.batch.forwards_from = sent.first + (complete + 1).min(count);
        self.pipelining.adapt_limits(complete, count, sent.writes);
    }

    /// Returns the offset of the last write to each key, by its hash, that may have run but has no reply.
    fn last_unknown_writes(&self, sent: &Sent, input: &[u8]) -> BTreeMap<u64, usize> {
        let mut last_writes = BTreeMap::new();
        if !sent.writes || !sent.results.iter().any(|result| matches!(result, Forwarded::Unknown(_))) {
            return last_writes;
        }

        for (offset, (result, (parsed, ..))) in sent.results.iter().zip(self.batch.remaining(input)).enumerate() {
            let is_unknown = matches!(result, Forwarded::Unknown(_));
            let may_write = parsed.command.is_some_and(Command::may_write);
            if is_unknown
                && may_write
                && let Some(place) = parsed.place
            {
                last_writes.insert(place.hash, offset);
            }
        }
        last_writes
    }

    /// Reports a completed request to the error counters, the large-request log and the sampler.
    #[inline]
    pub(super) fn observe(&self, common: &Common<'_>, parsed: &ParsedRequest, args: Args<'_>, reply: &[u8]) {
        if let (Some(b'-'), Some(command)) = (reply.first(), parsed.command) {
            common.stats.fail(command.id.into(), 1);
            common.node.record_error(self.worker, reply, Some(command), Some(&self.client));
        }
        if parsed.bytes() >= common.bounds.request_bytes || reply.len() >= common.bounds.reply_bytes {
            self.request_of(common, parsed, args).note_large(&self.client, parsed.bytes(), reply.len());
        }
        if let Some(weight) = common.sampler.sample() {
            self.request_of(common, parsed, args).keep_sampled(&self.state, weight, reply);
        }
    }

    pub(super) fn request_of<'a>(&self, common: &Common<'a>, parsed: &'a ParsedRequest, args: Args<'a>) -> Request<'a> {
        let Common { node, view, stats, .. } = *common;
        let Session { listener_kind, worker, .. } = *self;
        let started = node.now();
        let queue = Duration::ZERO;
        let now_ms = node.time.entry_ms(started);
        Request { node, view, stats, listener_kind, worker, args, parsed, started, queue, now_ms }
    }
}

fn may_grow_string(command: &Command) -> bool {
    command.groups.has(Categories::BITMAP) || command.name == "setrange"
}
