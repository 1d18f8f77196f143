//! Forwards a run of consecutive requests together. `survey.rs` finds the run, and [`crate::round::pipeline`] drives it.
//!
//! The requests stay in the client's input until their replies have arrived. The session then passes over them again:
//! it copies the reply of each request that has one, and runs any other in the ordinary way. Local reads, the request at
//! which a round was cut, and retries after a failure therefore need no code of their own.

use super::batch::ParsedRequest;
use super::plain::Common;
use super::request::Request;
use super::survey::{Unit, Way};
use super::{OUTPUT_BYTES_MAX, Replies, Session, Step};
use crate::gateway::{self, PendingReply};
use crate::job::{Job, JobState};
use crate::node::{Finished, Node};
use crate::round::coordinator::Part;
use crate::round::pipeline::{Needs, PipelineReplies, Run, UNITS_MAX};
use crate::round::plan::{Plan, Unread};
use crate::round::tasks::RoundContext;
use dcache_commands::{Command, Routing, keys_of};
use dcache_keyspace::events::WatchReason;
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::commit::message::{CALL_HEADER_BYTES, Call, unit_index};
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::stats::CommandOutcome;
use dcache_state::sub_request::ForwardError;
use dcache_state::view::View;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The smallest limit on the units of a run. As many run in the ordinary way if a run was refused as a whole.
const UNITS_MIN: usize = 16;

/// Number of runs that take locks after strong reads without them have met a write.
const LOCKED_RUNS: u8 = 8;

/// The largest initial capacity of one node's calls.
const PART_BYTES_RESERVED: usize = 4 << 10;

/// A session's forwarded requests, and its limit for the next ones.
#[derive(Debug, Default)]
pub(super) struct Pipelining {
    sent: Option<Box<Sent>>,
    /// Number of units to forward at once, if the last attempt ran fewer than it sent.
    pub window: Option<usize>,
    /// Number of further runs in which strong reads take locks, because a run without them has met a write.
    pub locked_runs: u8,
}

#[derive(Debug)]
struct Sent {
    /// The job, until its result has been taken.
    job: Option<Arc<Job>>,
    /// The position of the first request in the batch.
    first: usize,
    since: Duration,
    units: Vec<Unit>,
    is_round: bool,
    needs: Needs,
    /// The commands of the compound units and, once they have arrived, each node's replies.
    plan: Plan,
    /// The replies of the compound units.
    merged: Vec<u8>,
    /// See [`PipelineReplies::unconfirmed`].
    unconfirmed: Option<WireError>,
    /// The result of each request, up to the last one that has or may have run.
    results: Vec<Forwarded>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Forwarded {
    NotRun,
    /// The index of a part, and the place of the reply among its replies.
    Replied(usize, Range<usize>),
    /// The place of the reply in [`Sent::merged`].
    Merged(Range<usize>),
    /// The reply to `MULTI` or to a queued command.
    Fixed(&'static [u8]),
    /// The request may have run. Holds its node, if it has only one.
    Unknown(Option<NodeId>),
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

    /// Adapts the limit after an attempt in which the first `complete` of `count` units ran.
    pub fn adapt_window(&mut self, complete: usize, count: usize) {
        self.window = match complete < count {
            true => Some((2 * complete).max(UNITS_MIN)),
            false => self.window.map(|window| 2 * window).filter(|window| *window < UNITS_MAX),
        };
    }
}

impl Sent {
    /// Returns whether a unit stays behind, because it is a local read that can run later. It cannot if a later read
    /// must not see an older state.
    fn keeps(&self, unit: &Unit, me: NodeId) -> bool {
        !self.is_round && !self.needs.is_snapshot() && unit.owner == Some(me)
    }
}

impl Session {
    /// Returns whether the batch may contain a run. A single request is one only if it has other clients to share a round with.
    #[inline]
    pub(super) fn may_start_run(&mut self, node: &Node, view: &View) -> bool {
        if self.batch.is_one_split_write() {
            return node.has_open_rounds(self.worker);
        }

        // A local transaction that queued for a hot slot on its own would take a whole turn with it.
        let may_use_hot_slot = || node.rounds.hot_slot(|| node.now()).is_some();
        self.batch.has_remote(node, view) || (self.batch.count_remaining() > 1 && may_use_hot_slot())
    }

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
                Forwarded::Replied(part, at) => out.extend_from_slice(&sent.plan.parts[*part].replies()[at.clone()]),
                Forwarded::Merged(at) => out.extend_from_slice(&sent.merged[at.clone()]),
                Forwarded::Fixed(reply) => out.extend_from_slice(reply),
                Forwarded::Unknown(_) if self.hangs_up_after(parsed) => return Pipelined::Stop(Step::Close),
                Forwarded::Unknown(node) => {
                    let may_write = parsed.command.is_none_or(Command::may_write);
                    let lost = gateway::explain(common.view, *node, ForwardError::LinkLost, may_write);
                    let error = sent.unconfirmed.as_ref().filter(|_| may_write).unwrap_or(&lost);
                    Reply::new(out, self.state.context.version).error(error);
                }
                Forwarded::NotRun => break,
            }

            if common.node.keyspace.events.has(WatchReason::MONITORED) {
                self.request_of(common, parsed, args).show(&self.state);
            }
            self.observe(common, parsed, args, &out[start..]);
            *consumed += parsed.bytes();
            next += 1;
        }

        self.pipelining.sent = Some(sent).filter(|sent| next < sent.results.len());
        if *consumed > before { Pipelined::Replied } else { Pipelined::No }
    }

    /// Returns whether the connection must close if the outcome of a request is unknown, as `Origin::hangs_up_on` explains.
    fn hangs_up_after(&self, parsed: &ParsedRequest) -> bool {
        let is_pinned = self.state.context.database & PINNED != 0;
        !self.state.is_own && (is_pinned || parsed.command.is_some_and(Command::hangs_up_if_unknown))
    }

    fn forward_run(&mut self, common: &Common<'_>, input: &[u8]) -> Pipelined {
        let state = &self.state;
        let first = self.batch.position();

        let is_special = state.is_special && state.has_special_mode();
        let is_usual = !is_special && state.replies == Replies::All && state.queued_claim.is_none();
        let is_paused = common.node.keyspace.events.has(WatchReason::PAUSED);
        if first < self.batch.forwards_from || !is_usual || is_paused || self.paused_since.is_some() {
            return Pipelined::No;
        }

        let step = match self.survey(common, input, self.pipelining.window.unwrap_or(UNITS_MAX)) {
            Way::Ordinary(requests) => {
                self.batch.forwards_from = first + requests.max(1);
                None
            }
            _ if self.state.has_open_requests() => {
                self.batch.put_back();
                Some(Step::Waiting)
            }
            Way::Batches(units, needs) => self.send_run(common, input, units, needs, false),
            Way::Round(units, needs) => self.send_run(common, input, units, needs, true),
        };
        step.map_or(Pipelined::No, Pipelined::Stop)
    }

    /// Starts a run, and returns the step that waits for it.
    fn send_run(
        &mut self,
        common: &Common<'_>,
        input: &[u8],
        units: Vec<Unit>,
        needs: Needs,
        is_round: bool,
    ) -> Option<Step> {
        let Common { node, view, .. } = *common;
        let (parsed, args) = self.batch.request(input);
        let origin = self.request_of(common, parsed, args).origin(parsed.command?, &self.state);
        let job = Job::signal(origin.started);

        let mut sent = Box::new(Sent {
            job: Some(Arc::clone(&job)),
            first: self.batch.position(),
            since: origin.started,
            is_round,
            needs,
            units,
            plan: Plan::default(),
            merged: Vec::new(),
            unconfirmed: None,
            results: Vec::new(),
        });
        sent.plan = self.plan_run(common, &sent, input).ok()?;

        // The survey has checked all other requests, so runs without scripts can share a round with those of other users.
        let user = if needs.has_script { origin.context.user } else { 0 };

        // Planning a script may have assigned the writer ID.
        let writer = self.state.context.writer;

        let run = Run {
            job: Arc::clone(&job),
            // Each call names its database, and only a client that tracks keys needs its ID.
            context: RequestContext { client: 0, database: 0, user, writer, ..origin.context },
            parts: std::mem::take(&mut sent.plan.parts),
            units: sent.units.len(),
            needs,
            epoch: view.epoch(),
        };
        match sent.is_round {
            true => node.rounds.gather(&RoundContext::new(node, view, self.worker), run),
            false => node.rounds.send_batches(self.worker, run),
        }

        self.pipelining.sent = Some(sent);
        self.batch.put_back();
        Some(Step::Forward(Box::new(PendingReply::pipeline(origin, job))))
    }

    /// Encodes the calls of a run, and records the partitions that they may write to.
    fn plan_run(&mut self, common: &Common<'_>, sent: &Sent, input: &[u8]) -> Result<Plan, WireError> {
        let view = common.view;
        let database = self.state.context.database;
        let mut plan = Plan::default();
        let mut requests = self.batch.remaining_bytes(input);
        let part_bytes = (input.len() + sent.units.len() * CALL_HEADER_BYTES).min(PART_BYTES_RESERVED);

        for (position, unit) in sent.units.iter().enumerate() {
            let index = unit_index(position, unit.is_compound);
            plan.index = index;

            for (parsed, request) in requests.by_ref().take(unit.requests) {
                // `MULTI` and `EXEC` have no place.
                let Some(place) = parsed.place else { continue };
                let Some(command) = parsed.command else { continue };

                let args = self.batch.args_of(parsed, request);
                if unit.is_compound {
                    self.state.note_writes(common.node, view, command, args, (database, Some(place.slot)));
                    plan.add(view, database, command, args, request)?;
                    continue;
                }

                self.state.written.note_single(view, command, place.slot);
                self.state.written.unlogged.note(view, command, args, database);
                if let Some(owner) = unit.owner.filter(|_| !sent.keeps(unit, view.me)) {
                    let part = Part::with_capacity(&mut plan.parts, owner, || part_bytes);
                    Call { index, database, request }.encode(&mut part.work.calls);
                }
            }
        }
        Ok(plan)
    }

    /// Matches the replies with their requests, counts those, and adapts the limit.
    fn receive(&mut self, common: &Common<'_>, sent: &mut Sent, replies: PipelineReplies, input: &[u8]) {
        sent.plan.parts = replies.parts;
        sent.unconfirmed = replies.unconfirmed;

        let complete = self.match_replies(common, sent, replies.attempted);
        if sent.results.iter().any(|result| matches!(result, Forwarded::Unknown(_))) {
            self.choose_repeats(common.node, sent, input);
        }
        self.count_results(common, sent, input);

        while sent.results.pop_if(|result| *result == Forwarded::NotRun).is_some() {}
        self.batch.mark_replied(sent.results.iter().map(|result| *result != Forwarded::NotRun));

        // A round waits for the writes that have stopped these reads.
        if !sent.is_round && sent.needs.is_strong && complete < sent.units.len() {
            self.pipelining.locked_runs = LOCKED_RUNS;
            return;
        }
        self.pipelining.locked_runs = self.pipelining.locked_runs.saturating_sub(1);

        // The unit at the cut runs alone, and queues for its keys. A refused run does not show which unit that is.
        let alone = if complete == 0 && sent.needs.has_compound { UNITS_MIN } else { 1 };
        let passed: usize = sent.units.iter().take(complete + alone).map(|unit| unit.requests).sum();
        self.batch.forwards_from = sent.first + passed;
        self.pipelining.adapt_window(complete, sent.units.len());
    }

    /// Stores each request's result. Returns the position of the first forwarded unit without a reply, or the number of
    /// units if there is none.
    fn match_replies(&self, common: &Common<'_>, sent: &mut Sent, attempted: usize) -> usize {
        let mut unread = Unread::new(&sent.plan.parts);
        let mut results = Vec::with_capacity(sent.units.len());
        let mut merged = Vec::new();
        let mut complete = sent.units.len();
        let mut commands = 0..0;

        for (position, unit) in sent.units.iter().enumerate() {
            if sent.keeps(unit, common.view.me) {
                results.push(Forwarded::NotRun);
                continue;
            }

            let reply = if unit.is_compound {
                let count = if unit.is_transaction() { unit.requests - 2 } else { 1 };
                commands = commands.end..commands.end + count;
                self.merge_unit(common, &sent.plan, (unit, commands.clone()), &mut unread, &mut merged)
            } else {
                unit.owner.and_then(|owner| unread.locate_next(owner)).map(|(part, at)| Forwarded::Replied(part, at))
            };

            // A read that is repeated must not follow a later one.
            let is_snapshot = !sent.is_round && sent.needs.is_snapshot();
            let reply = reply.filter(|_| !is_snapshot || position < complete);

            if reply.is_none() {
                complete = complete.min(position);
                if (sent.is_round || is_snapshot) && position >= attempted {
                    break;
                }
            }

            if unit.is_transaction() {
                results.push(Forwarded::Fixed(b"+OK\r\n"));
                results.extend(std::iter::repeat_n(Forwarded::Fixed(b"+QUEUED\r\n"), unit.requests - 2));
            }
            let missing = if position < attempted { Forwarded::Unknown(unit.owner) } else { Forwarded::NotRun };
            results.push(reply.unwrap_or(missing));
        }

        sent.results = results;
        sent.merged = merged;
        complete
    }

    /// Appends the reply to a compound unit, which consists of the plan's `commands`. Returns `None` if a part is missing.
    fn merge_unit(
        &self,
        common: &Common<'_>,
        plan: &Plan,
        (unit, commands): (&Unit, Range<usize>),
        unread: &mut Unread<'_>,
        merged: &mut Vec<u8>,
    ) -> Option<Forwarded> {
        let version = self.state.context.version;
        let start = merged.len();
        if unit.is_transaction() {
            Reply::new(merged, version).array(commands.len());
        }

        let mut is_whole = true;
        for number in commands {
            let at = merged.len();
            match plan.merge_command(common.node, number, unread, version, merged) {
                None => is_whole = false,
                // `observe` sees only `+QUEUED`.
                Some(command) if unit.is_transaction() && merged[at..].starts_with(b"-") => {
                    common.stats.fail(command.id.into(), 1);
                    common.node.record_error(self.worker, &merged[at..], Some(command), Some(&self.client));
                }
                Some(_) => {}
            }
        }
        is_whole.then_some(Forwarded::Merged(start..merged.len()))
    }

    /// Lets the reads with an unknown outcome run again in the ordinary way, if they are safe to repeat. A read is not if
    /// a later write to one of its keys has or may have run, because it could see that write.
    #[cold]
    fn choose_repeats(&mut self, node: &Node, sent: &mut Sent, input: &[u8]) {
        let requests: Vec<_> = self.batch.remaining(input).take(sent.results.len()).collect();

        let mut places = Vec::new();
        let mut end = 0;
        for unit in &sent.units {
            places.push(end..end + unit.requests);
            end += unit.requests;
        }

        let database = self.state.context.database;
        let hashes = |(command, args)| keys_of(command, args).map(|key| node.engine().hash(database, key));
        let mut written = BTreeSet::new();
        let mut repeated = Vec::new();

        for at in places.into_iter().rev().filter(|at| at.end <= requests.len()) {
            let commands = requests[at.clone()].iter().filter(|(parsed, ..)| parsed.place.is_some());
            let commands = commands.filter_map(|(parsed, args, _)| Some((parsed.command?, *args)));
            let may_repeat = || {
                commands.clone().all(|(command, args)| command.may_repeat(args))
                    && !commands.clone().flat_map(hashes).any(|hash| written.contains(&hash))
            };

            match sent.results[at.end - 1] {
                Forwarded::NotRun => {}
                Forwarded::Unknown(_) if may_repeat() => {
                    repeated.push(at.start);
                    sent.results[at].fill(Forwarded::NotRun);
                }
                // A script may write keys that it does not declare.
                _ if commands.clone().any(|(command, _)| command.routing == Routing::Script && command.may_write()) => {
                    break;
                }
                _ => written.extend(commands.filter(|(command, _)| command.may_write()).flat_map(hashes)),
            }
        }

        for offset in repeated {
            self.batch.mark_unanswered(offset);
        }
    }

    /// Records the requests that have or may have run in the stats and the slow log, and their writes.
    fn count_results(&self, common: &Common<'_>, sent: &Sent, input: &[u8]) {
        let Common { node, view, stats, bounds, .. } = *common;
        let stages = Stages { node: node.now().saturating_sub(sent.since), ..Stages::default() };
        let record = |(command, count): (&Command, u64)| {
            stats.count(command.id.into(), CommandOutcome::Replied, count);
            stats.time(command.id.into(), &stages, count);
        };

        let notes_writes = node.notes_remote_writes();
        let is_observed = stages.total() >= bounds.took;
        let logs_all = node.slow.bounds().are_exact();
        let mut is_first = true;
        let mut alike: Option<(&Command, u64)> = None;
        for (result, (parsed, request)) in sent.results.iter().zip(self.batch.remaining_bytes(input)) {
            let Some(command) = parsed.command.filter(|_| *result != Forwarded::NotRun) else { continue };
            let args = || self.batch.args_of(parsed, request);

            if command.is_write() && notes_writes {
                node.note_remote_write(view, command, args(), self.state.context.database, self.state.context.client);
            } else if command.routing == Routing::Script {
                self.note_script_writes(common, command, args(), sent.since + stages.node);
            }

            // The time of a transaction counts towards its `EXEC`.
            if let Forwarded::Fixed(_) = result {
                stats.record(command.id.into(), Duration::ZERO, CommandOutcome::Replied, 1);
                if is_observed && parsed.place.is_some() {
                    node.finish_part(Finished::new(Some(&self.client), command, args(), Stages::default()));
                }
                continue;
            }

            // The requests were slow together, so the first stands for all in the slow log.
            if is_observed {
                let is_logged = std::mem::take(&mut is_first) || logs_all;
                node.finish(Finished { is_logged, ..Finished::new(Some(&self.client), command, args(), stages) });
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
    }

    /// Reports a completed request to the error counters, the large-request log and the sampler.
    #[inline(always)]
    pub(super) fn observe(&self, common: &Common<'_>, parsed: &ParsedRequest, args: Args<'_>, reply: &[u8]) {
        let is_large = parsed.bytes() >= common.bounds.request_bytes || reply.len() >= common.bounds.reply_bytes;
        if is_large || reply.starts_with(b"-") {
            self.observe_unusual(common, parsed, args, reply);
        }
        if let Some(weight) = common.sampler.sample() {
            self.request_of(common, parsed, args).keep_sampled(&self.state, weight, reply);
        }
    }

    #[cold]
    fn observe_unusual(&self, common: &Common<'_>, parsed: &ParsedRequest, args: Args<'_>, reply: &[u8]) {
        if let (Some(b'-'), Some(command)) = (reply.first(), parsed.command) {
            common.stats.fail(command.id.into(), 1);
            common.node.record_error(self.worker, reply, Some(command), Some(&self.client));
        }
        if parsed.bytes() >= common.bounds.request_bytes || reply.len() >= common.bounds.reply_bytes {
            self.request_of(common, parsed, args).note_large(&self.client, parsed.bytes(), reply.len());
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
