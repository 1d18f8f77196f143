//! Atomic requests whose calls are all known in advance: `MSET`, `MGET`, `KEYS`, flushes, `EXEC` without scripts and others.
//!
//! The first attempt takes its locks on all nodes at once and never waits. After a conflict, the next one visits the
//! nodes in order and queues for its locks on each, so it meets no further conflict. A transaction runs no call until
//! it has all of them, or a TTL that it sets on one node could end while it waits on the next.
//!
//! A read first runs without locks. Its result stands unless one of its slots was stamped while it ran.

use super::attempt::Attempt;
use super::coordinator::{Part, may_be_torn, poll_batches};
use super::plan::Plan;
use super::retry::{AbortCause, Retries, check_still_awaited, not_repeated};
use super::tasks::{RoundContext, Task};
use crate::job::{Job, JobState};
use crate::strategy::{Profile, stamps_strong_writes, too_large_to_undo};
use crate::transaction::{self, with_args};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_commands::{self as command, Command, InternalFlags, Routing};
use dcache_protocol::error::WireError;
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::peer::{DataHeader, PeerCommand};
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::commit::Cut;
use dcache_replication::commit::message::Locking;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::memory::BufferCharge;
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
    /// Whether a failure could leave a part of the request that its client cannot complete by repeating it.
    needs_undo_data: bool,
    stage: Stage,
    /// The expected memory of the replies if they are large, and a reference that counts this request as such.
    large_replies: Option<(BufferCharge, Arc<()>)>,
}

#[expect(clippy::large_enum_variant, reason = "the task is boxed, and is usually in a round")]
enum Stage {
    Waiting,
    Unlocked(UnlockedRead),
    Round(Attempt),
}

/// A read without locks.
struct UnlockedRead {
    plan: Plan,
    began: Duration,
    /// The entry time that all nodes see. An eventual read leaves each its own, and so meets no conflict by expiry.
    at_ms: Option<u64>,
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
            needs_undo_data: false,
            stage: Stage::Waiting,
            large_replies: None,
        }
    }

    /// Plans the request's calls, and returns their profile.
    fn plan(&mut self, cx: &RoundContext<'_>) -> Result<(Plan, Profile), WireError> {
        let RoundContext { node, view, .. } = *cx;
        let request = self.job.request();
        let database = view.database(request.context.database % DATABASES);

        let mut plan = Plan::default();
        let mut profile = Profile::default();
        let mut is_idempotent = true;
        let mut freezes = false;

        let planned = with_args(&request.bytes, |args| {
            let is_transaction = args.get(0).and_then(PeerCommand::of) == Some(PeerCommand::Exec);
            self.is_transaction = is_transaction;

            let (watched, queued) = is_transaction.then(|| transaction::parts_of(database, args)).unzip();

            for (database, key, fingerprint) in watched.into_iter().flatten() {
                is_idempotent = false;
                profile.watch(node, view, database, key);
                plan.work_for(view, view.slot_in(database, key))?.add_watched(database, key, fingerprint);
            }

            let mut add = |database, command: &'static Command, args: Args<'_>, bytes: &[u8]| {
                // This node has lost slots since the transaction was routed, so it now needs a script thread.
                if is_transaction && transaction::samples_cluster(view, command, database) {
                    return Err(WireError::NotServing);
                }

                is_idempotent = is_idempotent && command.is_blind(args);
                freezes |= command.internal_flags.has(InternalFlags::FREEZES);
                profile.add(node, view, command, args, database, bytes.len());
                plan.add(view, database, command, args, bytes)
            };
            match queued {
                Some(queued) => {
                    transaction::try_each(view, database, queued, |it| add(it.database, it.command, it.args, it.bytes))
                }
                None => add(database, command::resolve(args)?, args, &request.bytes),
            }
        });

        match planned.unwrap_or(Err(WireError::Syntax)) {
            // The keys have moved apart, so the request must be routed again.
            Err(WireError::CrossSlot) => return Err(WireError::NotServing),
            planned => planned?,
        }

        // Stamps reveal only strong writes, but a snapshot is one instant for all keys.
        self.may_read_unlocked &= !freezes;

        // Only a pipeline's units get a group on their owner.
        profile.spans_nodes = true;
        profile.covers_nodes = plan.covers_nodes();
        self.needs_undo_data = !is_idempotent && profile.strategy().anchor.is_some();
        Ok((plan, profile))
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

    /// Starts the next attempt, unless it must wait.
    fn begin(&mut self, cx: &RoundContext<'_>) -> Result<Stage, WireError> {
        if !self.retries.is_due(cx) || (self.only_reads && lacks_buffer_space(cx)) {
            return Ok(Stage::Waiting);
        }

        let (plan, profile) = self.plan(cx)?;
        self.only_reads = !profile.writes;
        if profile.writes {
            check_still_awaited(cx, &self.job)?;
        } else if lacks_buffer_space(cx) {
            return Ok(Stage::Waiting);
        } else if self.may_read_unlocked && !self.is_transaction && needs_no_locks(cx, &profile) {
            let at_ms = (profile.strong.is_some() || profile.covers_nodes).then(|| cx.node.time.entry_ms(cx.now));
            return Ok(Stage::Unlocked(UnlockedRead { plan, began: cx.now, at_ms }));
        }

        if !self.retries.may_start(cx, plan.parts.iter().map(|part| part.node))? {
            return Ok(Stage::Waiting);
        }

        let header = self.job.request().header(cx.view, profile.covers_nodes);
        let locking = if self.retries.conflicts == 0 { Locking::Try } else { Locking::Ordered };
        let mut attempt = Attempt::new(cx, header, plan, locking, &self.retries);

        let strategy = profile.strategy();
        if strategy.is_tentative && self.may_undo {
            attempt.make_tentative(cx, strategy.anchor.map(|slot| cx.view.partition_of(slot)), profile.writes);

            let needs_one_instant = self.is_transaction || profile.covers_nodes;
            if needs_one_instant && locking == Locking::Ordered && attempt.plan.parts.len() > 1 {
                attempt.locks = attempt.plan.locking_parts(cx.view);
            }
        }
        Ok(Stage::Round(attempt))
    }

    /// Returns the reply, or `None` while the request is in progress.
    fn advance(&mut self, cx: &RoundContext<'_>) -> Result<Option<ReplyBuffer>, WireError> {
        loop {
            if matches!(self.stage, Stage::Waiting) {
                self.stage = self.begin(cx)?;
            }

            let (result, plan) = match &mut self.stage {
                Stage::Waiting => return Ok(None),
                Stage::Unlocked(read) => {
                    let header = self.job.request().header(cx.view, read.plan.covers_nodes());
                    (poll_unlocked(cx, header, read), &read.plan)
                }
                Stage::Round(attempt) => (poll_round(cx, attempt, self.is_transaction), &attempt.plan),
            };
            let Some(result) = result else {
                self.large_replies = charge_replies(cx, &plan.parts);
                return Ok(None);
            };

            self.large_replies = None;
            match std::mem::replace(&mut self.stage, Stage::Waiting) {
                Stage::Round(attempt) => attempt.round.detach(cx),
                // The write that the read has met may have ended, so its first round need not queue.
                _ if matches!(result, Err(AbortCause::Conflict)) => {
                    self.may_read_unlocked = false;
                    continue;
                }
                _ => {}
            }

            let result = match result {
                Err(AbortCause::CannotUndo) if self.needs_undo_data => Err(AbortCause::Failed(too_large_to_undo())),
                result => result,
            };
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

/// Returns whether a read may be tried without locks.
fn needs_no_locks(cx: &RoundContext<'_>, profile: &Profile) -> bool {
    match profile.strong {
        Some(_) => stamps_strong_writes(cx.view),
        None => !profile.covers_nodes || cx.view.metadata.level >= ONE_SERVER,
    }
}

/// Returns the reply of a round or the reason why it has none, once that is known.
fn poll_round(
    cx: &RoundContext<'_>,
    attempt: &mut Attempt,
    is_transaction: bool,
) -> Option<Result<ReplyBuffer, AbortCause>> {
    let version = attempt.header.context.version;
    let is_tentative = attempt.is_tentative();

    attempt.poll_locks(cx);
    if attempt.poll_calls(cx) {
        let round = &mut attempt.round;
        if is_tentative && !is_transaction && round.abort_cause.is_none() {
            // A command that fails on one node must not take effect on the others.
            attempt.plan.merge(cx, version, &mut Vec::new(), |_, reply| {
                let text = reply.strip_prefix(b"-").map(|text| String::from_utf8_lossy(text.trim_ascii_end()));
                round.abort_cause = text.map(|text| AbortCause::Failed(WireError::Other(text.into())));
            });
        }
        round.finish(cx, Cut::COMMIT);
    }
    if attempt.round.is_open() {
        return None;
    }

    let ended = attempt.round.poll_end(cx);
    if attempt.round.is_committed() && (is_tentative || ended.is_some()) {
        attempt.collect_replies(cx);
        let Attempt { round, plan, .. } = attempt;
        if !plan.writes() && exceeds_reply_limit(cx, &plan.parts) {
            return Some(Err(AbortCause::Failed(WireError::ReplyTooLarge)));
        }

        let mut bytes = Vec::new();
        if is_transaction {
            Reply::new(&mut bytes, version).array(plan.len());
        }
        let count = |command, reply: &[u8]| _ = is_transaction.then(|| count(cx, command, reply));
        if plan.merge(cx, version, &mut bytes, count).is_some() {
            return Some(Ok(ReplyBuffer { bytes, commit_waits: std::mem::take(&mut round.local.commit_waits) }));
        }
    }

    let Attempt { round, plan, .. } = attempt;
    Some(Err(match ended {
        None if !round.is_overdue(cx) => return None,
        Some(Cut::ABORT) if round.doubt.is_none() => round.abort_cause.take().unwrap_or(AbortCause::Abandoned),
        _ if !plan.writes() => AbortCause::Abandoned,
        _ => AbortCause::Failed(round.unconfirmed(cx)),
    }))
}

/// Like [`poll_round`], for a read without locks.
fn poll_unlocked(
    cx: &RoundContext<'_>,
    header: DataHeader,
    &mut UnlockedRead { ref mut plan, began, at_ms }: &mut UnlockedRead,
) -> Option<Result<ReplyBuffer, AbortCause>> {
    if !poll_batches(cx, header, at_ms, &mut plan.parts) {
        return None;
    }

    if let Some(abort_cause) = plan.parts.iter().find_map(Part::abort_cause) {
        return Some(Err(abort_cause));
    }
    if may_be_torn(cx, began, &plan.parts) && !is_broken(Rule::ReadsCheckStamps) {
        return Some(Err(AbortCause::Conflict));
    }
    if exceeds_reply_limit(cx, &plan.parts) {
        return Some(Err(AbortCause::Failed(WireError::ReplyTooLarge)));
    }
    debug_assert!(!may_be_torn(cx, began, &plan.parts), "a read without locks overlaps no round");

    let mut reply = ReplyBuffer::default();
    let merged = plan.merge(cx, header.context.version, &mut reply.bytes, |_, _| {});
    Some(merged.map(|()| reply).ok_or(AbortCause::Conflict))
}

/// Charges the replies that wait for those of other nodes, which are expected to be about as large.
fn charge_replies(cx: &RoundContext<'_>, parts: &[Part]) -> Option<(BufferCharge, Arc<()>)> {
    let largest = parts.iter().map(|part| part.replies().len()).max().filter(|bytes| *bytes >= CHARGED_REPLY_BYTES)?;
    let charge = BufferCharge::new(cx.node.clients().memory(), largest * parts.len());

    Some((charge, Arc::clone(&cx.node.rounds.large_reads)))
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
