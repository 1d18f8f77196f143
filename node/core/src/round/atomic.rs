//! Atomic requests whose calls are all known in advance: `MSET`, `DEL`, `MGET`, and `EXEC` without scripts.
//!
//! The first attempt takes its locks on all nodes at once and never waits. After a conflict, the next one visits the
//! nodes in order and queues for its locks on each, so it meets no further conflict. A transaction runs no call until
//! it has all of them, or a TTL that it sets on one node could end while it waits on the next.
//!
//! A read in eventual namespaces first runs without locks. Its result stands unless a round has committed a write to
//! one of its slots while it ran.

use super::coordinator::{Part, Round, may_be_torn, poll_batches};
use super::plan::Plan;
use super::retry::{AbortCause, Retries, check_still_awaited, not_repeated};
use super::tasks::{RoundContext, Task};
use crate::isolation::{Spread, Writes, may_not_fit};
use crate::job::{Job, JobState};
use crate::transaction::{self, with_args};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_commands::{self as command, Command, InternalFlags, Routing, keys_of};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::peer::{DataHeader, PeerCommand};
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::commit::Cut;
use dcache_replication::commit::message::{Locking, Timing};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::memory::BufferCharge;
use dcache_state::locks::Holder;
use dcache_state::monitoring::stats::CommandOutcome;
use std::sync::Arc;
use std::time::Duration;

/// Size from which one node's replies count as buffers while they wait for those of other nodes.
const CHARGED_REPLY_BYTES: usize = 64 << 10;

/// The task for one atomic request.
pub(crate) struct AtomicRequest {
    job: Arc<Job>,
    retries: Retries,
    may_read_unlocked: bool,
    may_undo: bool,
    is_transaction: bool,
    only_reads: bool,
    attempt: Option<Attempt>,
}

struct Attempt {
    plan: Plan,
    header: DataHeader,
    mode: (Locking, Timing),
    /// The slots to queue for before any call runs. Empty once they are held, or if the calls take their own locks.
    locks: Vec<Part>,
    /// `None` for a read without locks.
    round: Option<Round>,
    began: Duration,
    /// The expected memory of the replies if they are large, and a reference that counts this attempt as such.
    large_replies: Option<(BufferCharge, Arc<()>)>,
}

/// The properties of a request that determine how it runs.
#[derive(Default)]
struct Survey {
    plan: Plan,
    spread: Spread,
    written: Writes,
    writes: bool,
    flushes: bool,
    /// Whether a node could reject its part for lack of memory.
    may_not_fit: bool,
}

impl Survey {
    fn add(
        &mut self,
        cx: &RoundContext<'_>,
        database: u16,
        command: &'static Command,
        args: Args<'_>,
        request: &[u8],
    ) -> Result<(), WireError> {
        // This node has lost slots since the transaction was routed, so it now needs a script thread.
        if transaction::samples_cluster(cx.view, command, database) {
            return Err(WireError::NotServing);
        }

        for key in keys_of(command, args) {
            self.spread.add(cx.node, cx.view, database, key);
        }

        self.written.add(cx.node, cx.view, command, args, database);

        self.may_not_fit |= may_not_fit(cx.view, command, args, database, request.len());
        self.writes |= command.is_write();
        self.flushes |= command.internal_flags.has(InternalFlags::FLUSHES);
        self.plan.add(cx.view, database, command, args, request).map_err(|error| match error {
            // The keys have moved apart, so the request must be routed again.
            WireError::CrossSlot => WireError::NotServing,
            error => error,
        })
    }
}

impl AtomicRequest {
    pub fn new(job: Arc<Job>) -> AtomicRequest {
        AtomicRequest {
            job,
            retries: Retries::default(),
            may_read_unlocked: true,
            may_undo: true,
            is_transaction: false,
            only_reads: false,
            attempt: None,
        }
    }

    fn survey(&mut self, cx: &RoundContext<'_>) -> Result<Survey, WireError> {
        let view = cx.view;
        let request = self.job.request();
        let mut survey = Survey::default();
        let database = view.database(request.context.database % DATABASES);

        let surveyed = with_args(&request.bytes, |args| {
            self.is_transaction = args.get(0).and_then(PeerCommand::of) == Some(PeerCommand::Exec);
            if !self.is_transaction {
                let command = command::resolve(args)?;
                return survey.add(cx, database, command, args, &request.bytes);
            }

            let (watched, requests) = transaction::parts_of(database, args);
            for (database, key, fingerprint) in watched {
                survey.written.is_watched = true;
                survey.spread.add(cx.node, view, database, key);
                survey.plan.work_for(view, view.slot_in(database, key))?.add_watched(database, key, fingerprint);
            }
            transaction::try_each(view, database, requests, |queued| {
                survey.add(cx, queued.database, queued.command, queued.args, queued.bytes)
            })
        });
        surveyed.unwrap_or(Err(WireError::Syntax)).map(|()| survey)
    }

    /// Returns whether one of the request's commands can be expensive enough to make a node fail.
    #[cold]
    fn may_amplify(&self, cx: &RoundContext<'_>) -> bool {
        let request = self.job.request();
        let amplifies = |args: Args<'_>| command::find(args).is_some_and(|command| command.may_amplify(args));

        let found = with_args(&request.bytes, |args| {
            if !self.is_transaction {
                return amplifies(args);
            }

            let (_, mut requests) = transaction::parts_of(cx.view.database(request.context.database % DATABASES), args);
            requests.any(|request| with_args(request, amplifies) == Some(true))
        });
        found == Some(true)
    }

    /// Plans the next attempt, or returns `None` if it must wait.
    fn begin(&mut self, cx: &RoundContext<'_>) -> Result<Option<Attempt>, WireError> {
        if !self.retries.is_due(cx) || (self.only_reads && lacks_buffer_space(cx)) {
            return Ok(None);
        }
        let Survey { plan, spread, written, writes, flushes, may_not_fit } = self.survey(cx)?;
        self.only_reads = !writes;
        if self.only_reads && lacks_buffer_space(cx) {
            return Ok(None);
        }

        if writes {
            check_still_awaited(cx, &self.job)?;
        }

        let is_unlocked = self.may_read_unlocked && !writes && !self.is_transaction && spread.strong.is_none();
        if !is_unlocked && !self.retries.may_start(cx, plan.parts.iter().map(|part| part.node))? {
            return Ok(None);
        }

        let anchor = spread.strong.map(|slot| cx.view.partition_of(slot)).or(written.anchor());
        // `KEYS` must run when its step has checked the node's partitions. They can change before the commit.
        let runs_early = (writes && (anchor.is_some() || may_not_fit)) || plan.covers_nodes();
        let is_tentative = self.may_undo && !flushes && runs_early;
        let timing = if is_tentative { Timing::Tentative } else { Timing::Deferred };
        let (locking, holder) = match self.retries.conflicts {
            0 => (Locking::Try, Holder::Brief),
            _ => (Locking::Ordered, Holder::Round),
        };

        let mut round = (!is_unlocked).then(|| Round::new(cx, holder, self.retries.probe_timeout(cx)));
        if is_tentative && let Some(round) = &mut round {
            match anchor {
                Some(partition) => round.anchor_in(cx, partition),
                None if writes => round.log_undo(cx),
                None => {}
            }
        }

        let locks_first = self.is_transaction && is_tentative && locking == Locking::Ordered && plan.parts.len() > 1;
        let locks = if locks_first { plan.locking_parts(cx.view) } else { Vec::new() };

        let header = self.job.request().header(cx.view, plan.covers_nodes());
        Ok(Some(Attempt { plan, header, mode: (locking, timing), locks, round, began: cx.now, large_replies: None }))
    }

    /// Returns the reply, or `None` while the request is in progress.
    fn advance(&mut self, cx: &RoundContext<'_>) -> Result<Option<ReplyBuffer>, WireError> {
        loop {
            if self.attempt.is_none() {
                self.attempt = self.begin(cx)?;
            }
            let Some(attempt) = &mut self.attempt else { return Ok(None) };
            let Some(result) = attempt.poll(cx, self.is_transaction) else {
                attempt.charge_replies(cx);
                return Ok(None);
            };

            if let Some(round) = self.attempt.take().and_then(|attempt| attempt.round) {
                round.detach(cx);
            }

            let abort_cause = match result {
                Ok(reply) => return Ok(Some(reply)),
                Err(AbortCause::Changed) => {
                    return Ok(Some(ReplyBuffer::null_array(self.job.request().context.version)));
                }
                Err(AbortCause::Failed(WireError::Other(text))) if self.is_transaction => {
                    return Err(WireError::Other(format!("EXECABORT Transaction discarded because of: {text}")));
                }
                Err(abort_cause) => abort_cause,
            };
            if abort_cause.may_be_crash() && self.may_amplify(cx) {
                return Err(not_repeated());
            }

            self.may_read_unlocked &= abort_cause != AbortCause::Conflict;
            self.may_undo &= abort_cause != AbortCause::CannotUndo;
            self.retries.note(cx, abort_cause)?;
        }
    }
}

impl Task for AtomicRequest {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let Some(result) = self.advance(cx).transpose() else { return false };
        self.job.complete(result.map_or_else(JobState::Refused, JobState::Finished));
        true
    }
}

impl Attempt {
    fn poll(&mut self, cx: &RoundContext<'_>, is_transaction: bool) -> Option<Result<ReplyBuffer, AbortCause>> {
        let version = self.header.context.version;
        let is_tentative = self.mode.1 == Timing::Tentative;
        let Some(round) = &mut self.round else {
            return poll_batches(cx, self.header, &mut self.plan.parts).then(|| self.unlocked_result(cx));
        };

        if !self.locks.is_empty() {
            round.poll_prepare(cx, self.header, self.mode, &mut self.locks).then_some(())?;
            self.locks.clear();
            self.mode.0 = Locking::Try;

            if round.abort_cause.is_some() {
                round.finish(cx, Cut::ABORT);
            }
        }

        let mut bytes = Vec::new();
        if round.is_open() {
            round.poll_prepare(cx, self.header, self.mode, &mut self.plan.parts).then_some(())?;
            if is_tentative && !is_transaction && round.abort_cause.is_none() {
                // A command that fails on one node must not take effect on the others.
                self.plan.merge(cx, version, &mut Vec::new(), |_, reply| {
                    let text = reply.strip_prefix(b"-").map(|text| String::from_utf8_lossy(text.trim_ascii_end()));
                    round.abort_cause = text.map(|text| AbortCause::Failed(WireError::Other(text.into())));
                });
            }
            round.finish(cx, Cut::COMMIT);
        }

        let ended = round.poll_end(cx);
        if round.is_committed() && (is_tentative || ended.is_some()) {
            if !is_tentative {
                round.take_deferred(cx, &mut self.plan.parts);
            }
            if !self.plan.writes() && exceeds_reply_limit(cx, &self.plan.parts) {
                return Some(Err(AbortCause::Failed(WireError::ReplyTooLarge)));
            }
            if is_transaction {
                Reply::new(&mut bytes, version).array(self.plan.len());
            }
            let count = |command, reply: &[u8]| _ = is_transaction.then(|| count(cx, command, reply));
            if self.plan.merge(cx, version, &mut bytes, count).is_some() {
                return Some(Ok(ReplyBuffer { bytes, commit_waits: std::mem::take(&mut round.local.commit_waits) }));
            }
        }

        Some(Err(match ended {
            None if !round.is_overdue(cx) => return None,
            Some(Cut::ABORT) if round.doubt.is_none() => round.abort_cause.take().unwrap_or(AbortCause::Abandoned),
            _ if !self.plan.writes() => AbortCause::Abandoned,
            _ => AbortCause::Failed(round.unconfirmed(cx)),
        }))
    }

    /// Charges the replies that wait for those of other nodes, which are expected to be about as large.
    fn charge_replies(&mut self, cx: &RoundContext<'_>) {
        let responses = self.plan.parts.iter().filter_map(|part| part.result.as_ref()?.as_ref().ok());
        let largest = responses.map(|response| response.replies.len()).max().unwrap_or(0);
        if largest < CHARGED_REPLY_BYTES {
            return;
        }

        let charge = BufferCharge::new(cx.node.clients().memory(), largest * self.plan.parts.len());
        self.large_replies = Some((charge, Arc::clone(&cx.node.rounds.large_reads)));
    }

    fn unlocked_result(&self, cx: &RoundContext<'_>) -> Result<ReplyBuffer, AbortCause> {
        self.plan.parts.iter().find_map(Part::abort_cause).map_or(Ok(()), Err)?;

        if may_be_torn(cx, self.began, &self.plan.parts) && !is_broken(Rule::ReadsCheckStamps) {
            return Err(AbortCause::Conflict);
        }

        if exceeds_reply_limit(cx, &self.plan.parts) {
            return Err(AbortCause::Failed(WireError::ReplyTooLarge));
        }

        self.merge_unlocked(cx).ok_or(AbortCause::Conflict)
    }

    fn merge_unlocked(&self, cx: &RoundContext<'_>) -> Option<ReplyBuffer> {
        debug_assert!(!may_be_torn(cx, self.began, &self.plan.parts), "a read without locks overlaps no round");

        let mut reply = ReplyBuffer::default();
        self.plan.merge(cx, self.header.context.version, &mut reply.bytes, |_, _| {})?;
        Some(reply)
    }
}

/// Returns whether the nodes' replies are too large to be merged. As on one node, the largest part does not count.
fn exceeds_reply_limit(cx: &RoundContext<'_>, parts: &[Part]) -> bool {
    let sizes = || parts.iter().map(|part| part.replies().len());
    sizes().sum::<usize>() - sizes().max().unwrap_or(0) > cx.node.reply_bytes_max()
}

/// Returns whether a read must wait, because others are still collecting large replies and the buffers are full.
fn lacks_buffer_space(cx: &RoundContext<'_>) -> bool {
    let memory = cx.node.clients().memory();
    Arc::strong_count(&cx.node.rounds.large_reads) > 1 && memory.buffered() > memory.limit()
}

/// Counts a command of a transaction. `SELECT` is counted when the session repeats it.
fn count(cx: &RoundContext<'_>, command: &'static Command, reply: &[u8]) {
    let outcome = if reply.starts_with(b"-") { CommandOutcome::Failed } else { CommandOutcome::Replied };
    if outcome == CommandOutcome::Failed {
        cx.node.record_error(cx.thread, reply, Some(command), None);
    }
    if command.routing != Routing::Local {
        cx.node.stats().worker(cx.thread).record(usize::from(command.id), Duration::ZERO, outcome, 1);
    }
}
