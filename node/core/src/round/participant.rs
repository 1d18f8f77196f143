//! One node's participant in a round: its locks, and the calls that it has deferred or run tentatively.

use super::calls::{Calls, ParsedCall, REPLY_BYTES_MAX, put_reply, state_of};
use super::scripts::ScriptCall;
use super::tasks::{RoundContext, Task};
use crate::blocking::{Occasion, WaitedKey};
use crate::handlers::ClientState;
use crate::handlers::run::{CallSite, Invocation, RunMode, run_beyond_reply_limit};
use crate::isolation::{after_partial_run, check_pin_fence, is_refusal};
use crate::node::Node;
use crate::transaction::number_of;
use crate::write_scope::{Undo, WriteScope};
use dcache_commands::keys_of;
use dcache_keyspace::changes::Changes;
use dcache_keyspace::events::{KeyEvent, hold_back};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::{PartitionId, Slot};
use dcache_replication::commit::clock::FrozenClock;
use dcache_replication::commit::message::{Locking, Status, Timing, Work, is_compound, put_bytes};
use dcache_replication::commit::{Anchor, Cut, RoundId};
use dcache_replication::commit_wait::CommitWait;
use dcache_replication::groups::Group;
use dcache_replication::guard::StrongKeys;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_replication::undo::{Ending, UndoLog};
use dcache_replication::write_log::mini_transaction::MiniTransaction;
use dcache_state::locks::{Claim, Denial, Grant, Holder, Lock, OnConflict};
use dcache_state::view::View;
use std::collections::BTreeSet;

/// The number of partitions for which a step makes room at once, if it has that many locks.
const TENURES_RESERVED: usize = 32;

/// The size of a short reply with its length prefix, such as `+OK` or a counter.
const SHORT_REPLY_BYTES: usize = 16;

#[derive(Debug)]
pub(crate) struct Participant {
    pub claim: Claim,
    /// Whether the last step is waiting for its locks.
    is_waiting: bool,
    /// The partitions in use, in ascending order, each with this node's tenure at its first use.
    tenures: Vec<(PartitionId, u64)>,
    /// The slots to stamp if the round commits.
    pub stamped: Vec<u16>,
    deferred: Option<(Box<Calls>, DataHeader)>,
    undo: Option<Box<UndoLog>>,
    /// The hold on the log of the partition that a script has written, until its undo data is logged.
    group: Option<Group>,
    /// The changes in the write log that count only once the participant has ended.
    mini_transaction: MiniTransaction,
    /// The events of the tentative changes, and the changed keys on which clients are blocked.
    pub events: Vec<KeyEvent>,
    ready: Vec<WaitedKey>,
    /// The tentative changes that have been counted for `WATCH`.
    counted: Vec<u64>,
    /// The time that all calls see.
    now_ms: Option<u64>,
    /// Whether the coordinator chose that time after this participant had its locks.
    has_locked_first: bool,
    /// Whether the coordinator is another node, which may reply to its client before this participant has ended.
    pub is_remote: bool,
    /// The log entries on which the results so far depend.
    pub commit_waits: Vec<CommitWait>,
    /// Whether the participant still had all its partitions when it ended. A switchover may follow at once.
    pub has_ended_intact: bool,
}

impl Participant {
    pub fn new(cx: &RoundContext<'_>, holder: Holder) -> Participant {
        Participant {
            claim: cx.node.locks.claim(cx.thread, holder),
            is_waiting: false,
            tenures: Vec::new(),
            stamped: Vec::new(),
            deferred: None,
            undo: None,
            group: None,
            mini_transaction: MiniTransaction::default(),
            events: Vec::new(),
            ready: Vec::new(),
            counted: Vec::new(),
            now_ms: None,
            has_locked_first: false,
            is_remote: false,
            commit_waits: Vec::new(),
            has_ended_intact: false,
        }
    }

    /// Logs all undo data in the partitions, which makes a group unnecessary. If this fails, the round must abort.
    pub fn log_as(&mut self, cx: &RoundContext<'_>, id: RoundId, anchor: Option<Anchor>) -> Result<(), WireError> {
        if !self.is_intact(cx.node) {
            return Err(WireError::NotServing);
        }

        let undo = self.undo.get_or_insert_default();
        undo.logged_as = Some((id, anchor));
        undo.log_earlier(cx.node.replication(), cx.view)?;

        if anchor.is_some() {
            cx.node.replication().write_log.dissolve_mini_transaction(&mut self.mini_transaction);
        }
        self.close_group(cx.node);
        Ok(())
    }

    /// Returns the partition in which the participant has a group open.
    #[inline]
    pub fn grouped(&self) -> Option<PartitionId> {
        self.group.as_ref().map(|group| group.partition)
    }

    /// Keeps all further changes to `partition` together. Returns `false` if the group is refused.
    #[inline]
    pub fn open_group(&mut self, node: &Node, partition: PartitionId) -> bool {
        debug_assert!(self.group.is_none(), "a participant has at most one group");

        self.group = node.replication().open_group(partition);
        self.group.is_some()
    }

    #[inline]
    pub fn close_group(&mut self, node: &Node) {
        if let Some(group) = self.group.take() {
            node.replication().close_group(group);
        }
    }

    /// Makes all calls see the time `now_ms`, unless some have run already. Returns the time that they see.
    pub fn freeze_time(&mut self, now_ms: u64) -> u64 {
        *self.now_ms.get_or_insert(now_ms)
    }

    /// Returns the time that the calls see, for the participants on other nodes.
    pub fn frozen_clock(&self, cx: &RoundContext<'_>) -> Option<FrozenClock> {
        let at_ms = self.now_ms?;
        let age_ms = cx.node.time.entry_ms(cx.now).saturating_sub(at_ms);
        Some(FrozenClock { at_ms, age_ms })
    }

    /// Makes all calls see the coordinator's time, unless some have run already.
    pub fn adopt_clock(&mut self, cx: &RoundContext<'_>, clock: FrozenClock) {
        self.freeze_time(clock.local_ms(cx.node.time.entry_ms(cx.now)));
    }

    pub fn has_changes(&self) -> bool {
        self.undo.as_ref().is_some_and(|undo| !undo.is_empty())
    }

    pub fn is_anchored(&self) -> bool {
        self.undo.as_ref().is_some_and(|undo| matches!(undo.logged_as, Some((_, Some(_)))))
    }

    pub fn is_undo_full(&self) -> bool {
        self.undo.as_ref().is_some_and(|undo| undo.is_full)
    }

    pub fn partitions(&self) -> usize {
        self.tenures.len()
    }

    /// Returns whether this node is still the primary of all partitions in use.
    pub fn is_intact(&self, node: &Node) -> bool {
        self.tenures.iter().all(|(partition, tenure)| node.replication().tenure(*partition) == *tenure)
    }

    /// Returns whether none of the partitions in use is parked or has inherited rounds.
    pub fn is_served(&self, node: &Node) -> bool {
        self.tenures.iter().all(|(partition, _)| node.replication().is_open(*partition))
    }

    /// Returns whether other nodes can rely on what the participant has read. Without a lease, they may have promoted a
    /// replica and changed the keys.
    pub fn is_current(&self, cx: &RoundContext<'_>) -> bool {
        let may_fail_over = || self.tenures.iter().any(|(partition, _)| cx.view.is_replicated(*partition));

        cx.node.has_lease(cx.now) || !may_fail_over() || cx.view.allows_minority_writes()
    }

    /// Returns whether a new primary may have kept changes that this participant could not undo when it ended.
    pub fn has_leaked(&self, cx: &RoundContext<'_>) -> bool {
        debug_assert!(self.claim.is_released(), "the participant has ended");

        let is_lost = |slot| !Participant::holds(&self.tenures, cx.node, cx.view.partition_of(slot));

        !self.has_ended_intact && self.undo.as_ref().is_some_and(|undo| undo.unlogged_slots().any(is_lost))
    }

    fn holds(tenures: &[(PartitionId, u64)], node: &Node, partition: PartitionId) -> bool {
        let found = tenures.binary_search_by_key(&partition, |(number, _)| *number);
        found.ok().is_none_or(|at| tenures[at].1 == node.replication().tenure(partition))
    }

    /// Records that the participant uses a slot on which it has a lock.
    pub fn touch(&mut self, node: &Node, view: &View, slot: u16) {
        let Some(partition) = Slot::new(slot).filter(|slot| view.is_mine(*slot)).map(|slot| view.partition_of(slot))
        else {
            return;
        };

        // A request with many slots has them in order.
        if self.tenures.last().is_some_and(|(last, _)| *last == partition) {
            return;
        }
        if let Err(at) = self.tenures.binary_search_by_key(&partition, |(number, _)| *number) {
            self.tenures.insert(at, (partition, node.replication().tenure(partition)));
        }
    }

    /// Adds the round's log entries to the commit waits. Strong reads must also hold through a failover, so in a
    /// cluster with strong namespaces, the round is first logged in every replicated partition in use.
    pub fn enlist(&mut self, cx: &RoundContext<'_>) -> Result<(), WireError> {
        let Some(undo) = &mut self.undo else { return Ok(()) };
        let replication = cx.node.replication();

        if replication.has_strong() {
            for (partition, _) in self.tenures.iter().filter(|(partition, _)| cx.view.is_replicated(*partition)) {
                undo.enlist(replication, *partition)?;
            }
        }

        undo.take_waits(replication, &mut self.commit_waits)?;
        if self.is_intact(cx.node) { Ok(()) } else { Err(WireError::NotServing) }
    }

    /// Takes the locks of `work`, checks it, and runs or defers its calls. Returns `None` if the claim is waiting; the
    /// same step must then be repeated. After any status but `Ready`, the round must abort.
    pub fn step(
        &mut self,
        cx: &RoundContext<'_>,
        header: DataHeader,
        (locking, timing): (Locking, Timing),
        work: Work<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Option<Status> {
        let start = out.len();
        self.try_step(cx, header, (locking, timing), work, out).unwrap_or_else(|error| {
            out.truncate(start);
            Some(match error {
                _ if self.is_undo_full() => Status::TooLarge,
                WireError::NotServing | WireError::NoLease => Status::NotServing,
                error => {
                    out.extend_from_slice(error.to_string().as_bytes());
                    Status::Failed
                }
            })
        })
    }

    fn try_step(
        &mut self,
        cx: &RoundContext<'_>,
        header: DataHeader,
        (locking, timing): (Locking, Timing),
        work: Work<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<Option<Status>, WireError> {
        let node = cx.node;
        let resumed = self.is_waiting.then(|| self.claim.grant());
        if resumed == Some(Grant::Waiting) {
            return Ok(None);
        }

        let admits_scripts = timing == Timing::Tentative && locking != Locking::Prefix;
        let calls = Calls::parse(cx, work.calls).filter(|calls| admits_scripts || !calls.has_scripts);
        let mut calls = calls.ok_or(WireError::Syntax)?;
        let mut state = state_of(cx, header).ok_or(WireError::NotServing)?;
        if cx.view.has_changed_since(header.epoch) {
            return Err(WireError::NotServing);
        }
        if !node.replication().clean.is_empty() {
            require_dirty(cx, timing, work, &calls)?;
        }

        if timing == Timing::Deferred {
            self.claim.defer_writes();
        }

        let now_ms = node.time.entry_ms(cx.now);
        let on_conflict = match locking {
            Locking::Prefix => {
                let cut = self.take_prefix(cx, &mut calls, now_ms);
                return Ok(Some(self.defer(cx, calls, header, cut)));
            }
            Locking::Try => OnConflict::Fail,
            Locking::Ordered => OnConflict::QueueInRound,
            Locking::Overtake => OnConflict::Overtake,
        };

        let locks = locks_for(cx, work, &calls)?;
        let grant = resumed.unwrap_or_else(|| self.claim.acquire(&locks, on_conflict));
        self.is_waiting = grant == Grant::Waiting;
        match grant {
            Grant::Granted => node.locks.await_announced(cx.thread),
            Grant::Waiting => return Ok(None),
            Grant::Denied(Denial::Conflict | Denial::TimedOut) => return Ok(Some(Status::Conflict)),
            Grant::Denied(denial) => return Err(denial.into()),
        }

        if !node.replication().is_numbered_as(cx.view) {
            return Err(WireError::NotServing);
        }

        self.tenures.reserve(locks.len().min(TENURES_RESERVED));
        for lock in &locks {
            self.touch(node, cx.view, lock.slot);
        }
        let are_independent = calls.are_independent();
        if !are_independent {
            self.stamped.extend(locks.iter().filter(|lock| !lock.is_shared).map(|lock| lock.slot));
        }
        if !self.is_intact(node) || !self.is_served(node) || !self.is_current(cx) {
            return Err(WireError::NotServing);
        }

        if work.watched().any(|(database, key, fingerprint)| number_of(node, cx.view, database, key) != fingerprint) {
            return Ok(Some(Status::Changed));
        }
        if self.has_missed_entry(cx, &locks, timing) {
            return Ok(Some(Status::Conflict));
        }

        let only_locks = timing == Timing::Deferred || (calls.list.is_empty() && locking == Locking::Ordered);
        if only_locks && self.now_ms.is_none() {
            self.has_locked_first = true;
            out.extend_from_slice(&earliest_instant(cx, &locks).to_le_bytes());
        }

        // A script gets such errors as the replies to its calls.
        if locking != Locking::Overtake {
            check_all(cx, &calls, timing)?;
        }

        if timing == Timing::Deferred {
            if !are_independent && calls.units().any(|unit| calls.is_large_unit(cx, unit, now_ms)) {
                return Ok(Some(Status::TooLarge));
            }

            let cut = calls.cut_after(calls.count_fitting(cx, now_ms));
            return Ok(Some(self.defer(cx, calls, header, cut)));
        }

        let start = out.len();
        let has_instant = self.now_ms.is_some();
        let status = self.run_now(cx, (&calls, header), timing, now_ms, &mut state, out)?;
        calls.recycle();

        // Background expiry may have chosen an entry just before the step took its locks.
        if has_instant && self.has_missed_entry(cx, &locks, timing) {
            out.truncate(start);
            return Ok(Some(Status::Conflict));
        }
        Ok(Some(status))
    }

    /// Keeps the calls before `cut` for the commit.
    fn defer(&mut self, cx: &RoundContext<'_>, mut calls: Box<Calls>, header: DataHeader, cut: Cut) -> Status {
        calls.refuse_for_replicas(cx);
        self.deferred = Some((calls, header));
        Status::Ready(cut)
    }

    /// Returns whether an entry under `locks` may have been removed that was alive at the round's instant. Returns `false`
    /// if the round cannot be repeated, or if the conflict could recur for as long as the clocks differ.
    fn has_missed_entry(&self, cx: &RoundContext<'_>, locks: &[Lock], timing: Timing) -> bool {
        let may_conflict = !self.has_locked_first && timing != Timing::Irreversible;
        may_conflict && self.now_ms.is_some_and(|now_ms| earliest_instant(cx, locks) > now_ms)
    }

    /// Runs a step's calls before the outcome is known, and appends their replies. Returns [`Status::TooLarge`] if they
    /// are units of a pipeline that must run in separate rounds.
    fn run_now(
        &mut self,
        cx: &RoundContext<'_>,
        (calls, header): (&Calls, DataHeader),
        timing: Timing,
        now_ms: u64,
        state: &mut ClientState,
        out: &mut Vec<u8>,
    ) -> Result<Status, WireError> {
        // A step that only takes locks may come long before the script starts.
        let Some(first) = calls.list.first() else { return Ok(Status::Ready(Cut::COMMIT)) };

        let now_ms = self.freeze_time(now_ms);
        let start = out.len();
        let mut index = first.index;
        let mut awaited = 0;
        let mut scripts = cx.scripts.filter(|_| calls.has_scripts).map(|runner| runner.begin_step(cx, header));

        for call in calls.prefetched(cx) {
            if std::mem::replace(&mut index, call.index) != call.index {
                awaited = self.ready.len();
                self.mini_transaction.begin_next_request();
            }

            // A blocked client must get an earlier unit's element first, but cannot before the commit.
            let ParsedCall { command, database, .. } = *call;
            let args = calls.args(call);
            let is_awaited = |key: &[u8]| self.ready[..awaited].iter().any(|(_, ready)| **ready == *key);
            let may_overtake = awaited > 0 && (call.is_script() || keys_of(command, args).any(is_awaited));

            let has_run = if may_overtake {
                false
            } else if call.is_script() {
                let call = ScriptCall { command, args, database, now_ms };
                let reply = scripts.as_mut().and_then(|scripts| scripts.run(cx, self, call));
                reply.inspect(|reply| put_bytes(reply, out)).is_some()
            } else {
                let invocation = calls.invocation(cx.call_site(now_ms), call, RunMode::Admitted);
                self.run_call(&invocation, timing, state, out)?;
                true
            };

            if !has_run || (call.index != 0 && out.len() - start >= REPLY_BYTES_MAX) {
                out.truncate(start);
                return Ok(Status::TooLarge);
            }
        }
        Ok(Status::Ready(Cut::COMMIT))
    }

    /// Runs one of a step's commands, and appends its reply or error. Fails if the round must abort.
    #[inline]
    fn run_call(
        &mut self,
        invocation: &Invocation<'_>,
        timing: Timing,
        state: &mut ClientState,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        if out.len() > invocation.site.node.reply_bytes_max() {
            return Err(WireError::ReplyTooLarge);
        }

        let mut refusal = None;
        let run = |state: &mut ClientState, out: &mut Vec<u8>| {
            let result = self.run(invocation, timing, state, out);
            refusal = result.as_ref().err().filter(|error| is_refusal(error)).cloned();
            result
        };

        if !put_reply(state, out, run) {
            return Err(WireError::NotServing);
        }
        refusal.filter(|_| timing == Timing::Tentative).map_or(Ok(()), Err)
    }

    /// Takes the locks of a pipeline's leading calls, drops the other calls, and returns the first dropped index.
    fn take_prefix(&mut self, cx: &RoundContext<'_>, calls: &mut Calls, now_ms: u64) -> Cut {
        let mut locks = Vec::with_capacity(calls.list.len());
        let fitting = &calls.list[..calls.count_fitting(cx, now_ms)];
        for call in fitting.iter().take_while(|call| calls.is_mine(cx, call)) {
            let Some(place) = call.place else { break };
            locks.push(calls.first_lock(cx, call, place));
        }

        let held = self.claim.acquire_prefix(&locks);
        let held = if cx.node.replication().is_numbered_as(cx.view) { held } else { 0 };
        cx.node.locks.await_announced(cx.thread);
        self.tenures.reserve(held);
        for lock in &locks[..held] {
            self.touch(cx.node, cx.view, lock.slot);
        }

        // A participant cannot end while it uses a paused partition, so the replies to all its calls would be lost.
        let mut used = BTreeSet::new();
        let mut count = 0;
        for call in &calls.list[..held] {
            let Some(place) = call.place else { break };
            let partition = cx.view.partition_of(place.slot);
            if !cx.node.replication().is_open(partition) || check(cx, calls, call).is_err() {
                break;
            }

            used.insert(partition);
            count += 1;
        }

        self.tenures.retain(|(partition, _)| used.contains(partition));
        calls.cut_after(count)
    }

    /// Runs a command on keys that the participant holds, before the round has committed.
    #[inline]
    pub fn run(
        &mut self,
        invocation: &Invocation<'_>,
        timing: Timing,
        state: &mut ClientState,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let Invocation { site: CallSite { node, .. }, command, .. } = *invocation;
        let run_in_mini_transaction =
            |out: &mut ReplyBuffer| self.mini_transaction.enter(|| invocation.run(state, out));
        let run = || ReplyBuffer::with_parts(out, &mut self.commit_waits, run_in_mini_transaction);
        let result = match timing == Timing::Tentative && command.is_write() {
            true if node.keyspace.events.are_watched() => {
                let run = || UndoLog::record(node.clients().memory(), &mut self.undo, run);
                hold_back(&mut self.events, || Changes::record(&mut self.counted, run))
            }
            true => UndoLog::record(node.clients().memory(), &mut self.undo, run),
            // A `keymiss` must not overtake the events of earlier writes, or be repeated by the next attempt.
            false if timing == Timing::Tentative && node.keyspace.events.has_subscribers() => {
                hold_back(&mut self.events, run)
            }
            false => run(),
        };
        self.ready.append(&mut state.ready);

        match result {
            // The command ran in part, which the undo will reverse.
            Err(WireError::TryAgain { .. }) if timing == Timing::Tentative => Err(WireError::NotServing),
            _ if self.is_undo_full() => Err(WireError::NotServing),
            Err(error) if timing == Timing::Irreversible && is_refusal(&error) => Err(after_partial_run(&error)),
            result => result,
        }
    }

    /// Ends the round in its anchor's partition and releases the locks there, if that log has the commit record.
    ///
    /// The replicas may not have the record yet. If a failover loses it, it also loses all later changes to these keys.
    pub fn release_anchor(&mut self, cx: &RoundContext<'_>) {
        let node = cx.node;

        // Events and blocked clients wait for the outcome, and later writes must not overtake them.
        let has_pending_work = self.deferred.is_some() || !self.events.is_empty() || !self.ready.is_empty();
        if has_pending_work || !self.is_intact(node) {
            return;
        }

        let Some(undo) = &mut self.undo else { return };
        let Some(anchor) = undo.end_in_anchor(node.replication(), &mut self.commit_waits) else { return };

        node.replication().stamps.set(&self.stamped, node.now());
        self.tenures.retain(|(partition, _)| *partition != anchor);
        self.claim.release_where(|slot| Slot::new(slot).is_some_and(|slot| cx.view.partition_of(slot) == anchor));
        node.stats().worker(cx.thread).released_anchors.add(1);
    }

    /// Applies the round's outcome and releases the locks. Appends the replies of the deferred calls before `cut`.
    /// Returns `false` if it must be called again, because a partition is paused or a large undo has more steps.
    pub fn end(&mut self, cx: &RoundContext<'_>, cut: Cut, has_deciders: bool, out: &mut Vec<u8>) -> bool {
        let node = cx.node;
        let tenures = &self.tenures;
        let holds = |partition| Participant::holds(tenures, node, partition);
        let is_paused =
            |(partition, _): &(PartitionId, u64)| !node.replication().accepts_changes(*partition) && holds(*partition);
        if self.deferred.is_some() && cut != Cut::ABORT && tenures.iter().any(is_paused) {
            return false;
        }

        if let Some(undo) = &mut self.undo {
            let ending = match cut {
                Cut::ABORT => Ending::Abort,
                _ if has_deciders => Ending::Commit,
                _ => Ending::CommitAlone,
            };
            let mut waits = Vec::new();
            let ended = self.mini_transaction.enter(|| undo.end(node.replicator(), cx.view, ending, holds, &mut waits));
            if matches!(undo.logged_as, Some((_, Some(_)))) {
                self.commit_waits.append(&mut waits);
            }
            if ended.is_err() {
                return false;
            }
        }

        self.close_group(node);
        let log_end = node.replication().write_log.end_round_mini_transaction(&mut self.mini_transaction);

        if cut == Cut::ABORT {
            node.keyspace.changes.undo(self.counted.drain(..));
        } else {
            let mut waits = std::mem::take(&mut self.commit_waits);
            waits.extend(log_end);
            ReplyBuffer::with_parts(out, &mut waits, |out| self.run_deferred(cx, cut, out));
            self.commit_waits = waits;

            if has_deciders && !self.stamped.is_empty() {
                node.replication().stamps.set(&self.stamped, node.now());
            }
            if !self.events.is_empty() {
                node.notifier().publish_held_events(self.events.drain(..));
            }
            if self.undo.is_some() {
                self.commit_waits.extend(node.replication().wait_for_events());
            }
        }

        if !self.ready.is_empty() {
            let _key_guard = node.locks.act_for(cx.thread, &self.claim);
            let occasion = if self.is_remote { Occasion::LateWrite } else { Occasion::Write };
            node.serve_waiters(cx.view, cx.thread, std::mem::take(&mut self.ready), occasion);
        }

        self.has_ended_intact = self.is_intact(node);
        self.claim.release();
        true
    }

    /// Ends the participant of an aborted round, in the background if necessary.
    pub fn abort(mut self, cx: &RoundContext<'_>) {
        if !self.poll(cx) {
            cx.spawn(self);
        }
    }

    fn run_deferred(&mut self, cx: &RoundContext<'_>, cut: Cut, out: &mut ReplyBuffer) {
        let Some((calls, header)) = self.deferred.take() else { return };
        let Some(mut state) = state_of(cx, header) else { return };
        let node = cx.node;
        let site = cx.call_site(self.freeze_time(node.time.entry_ms(cx.now)));
        let tenures = (!self.is_intact(node)).then_some(&self.tenures[..]);
        let _key_guard = node.locks.act_for(cx.thread, &self.claim);

        out.reserve(calls.list.len() * SHORT_REPLY_BYTES);

        let mut prefetched = calls.prefetched(cx);
        for unit in calls.units().take_while(|unit| unit[0].index < cut.0) {
            // The coordinator takes no anchor for a unit whose writes are in one partition.
            let needs_group = is_compound(unit[0].index) && cx.view.has_replicas();
            let group = needs_group.then(|| Calls::written_partition(cx, unit)).flatten();

            let start = out.checkpoint();
            let result = WriteScope { group, undo: Undo::None, is_committed: true }.run(node, out, |out| {
                for call in prefetched.by_ref().take(unit.len()) {
                    run_committed(site, &calls, call, tenures, &mut state, out);
                }
                Ok(())
            });

            if result.is_err() {
                out.rollback(start);
                for _ in unit {
                    put_bytes(&[], out);
                }
            }

            // A pipeline serves blocked clients between its units. An atomic request does so once it has been stamped.
            if unit[0].index != 0 || self.stamped.is_empty() {
                node.wake_blocked(cx.view, cx.thread, &mut state.ready);
            } else {
                self.ready.append(&mut state.ready);
            }
        }

        drop(prefetched);
        calls.recycle();
    }
}

/// Runs a deferred call and appends its reply. `tenures` are the participant's, if it has lost a partition.
#[inline]
fn run_committed(
    site: CallSite<'_>,
    calls: &Calls,
    call: &ParsedCall,
    tenures: Option<&[(PartitionId, u64)]>,
    state: &mut ClientState,
    out: &mut ReplyBuffer,
) {
    let CallSite { node, view, .. } = site;
    let ParsedCall { command, database, .. } = *call;
    let args = calls.args(call);
    let is_held = tenures.is_none_or(|tenures| {
        keys_of(command, args)
            .all(|key| Participant::holds(tenures, node, view.partition_of(view.slot_in(database, key))))
    });

    // The lease was checked when the locks were taken. Losing it since must not split the round.
    let is_guarded = call.place.is_none() || node.strong_slot(view, command, args, database).is_some();
    let mode = if is_guarded { RunMode::Admitted } else { RunMode::Committed };
    let invocation = calls.invocation(site, call, mode).prepared();

    let run = |state: &mut ClientState, out: &mut ReplyBuffer| match out.len() <= node.reply_bytes_max() {
        _ if call.is_refused => Err(view.by_key().out_of_memory(database, command.first_key(args).unwrap_or_default())),
        true => invocation.run(state, out),
        false => run_beyond_reply_limit(command, out, |out| invocation.run(state, out)),
    };

    if !(is_held && put_reply(state, out, run)) {
        put_bytes(&[], out);
    }
}

/// Retries the abort until it succeeds.
impl Task for Participant {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        self.end(cx, Cut::ABORT, true, &mut Vec::new())
    }
}

/// Returns the earliest instant at which the entries under `locks` were as they are now.
fn earliest_instant(cx: &RoundContext<'_>, locks: &[Lock]) -> u64 {
    cx.node.replication().expiries.earliest_instant(locks.iter().map(|lock| lock.slot))
}

/// Returns the locks that a step needs. Fails if this node does not own all of its slots and keys.
fn locks_for(cx: &RoundContext<'_>, work: Work<&[u8]>, calls: &Calls) -> Result<Vec<Lock>, WireError> {
    let node = cx.node;
    let mut locks = Vec::with_capacity(calls.list.len());
    locks.extend(work.slots().map(Lock::on_slot));
    locks.extend(work.watched().map(|(database, key, _)| node.lock_on(cx.view, database, key, true)));

    let is_mine = |lock: &Lock| Slot::new(lock.slot).is_some_and(|slot| cx.view.is_mine(slot));
    if !locks.iter().all(is_mine) || !calls.list.iter().all(|call| calls.is_mine(cx, call)) {
        return Err(WireError::NotServing);
    }

    for call in &calls.list {
        if let Some(place) = call.only_place() {
            locks.push(calls.first_lock(cx, call, place));
            continue;
        }

        let declared = node.locks_of(cx.view, call.command, calls.args(call), call.database).filter(is_mine);
        if call.is_script() {
            locks.extend(declared.map(|lock| Lock::on_slot(lock.slot)));
        } else {
            locks.extend(declared);
        }
    }
    Ok(locks)
}

/// Fails if a step may write to a clean partition. All such partitions are then marked dirty together.
#[cold]
fn require_dirty(cx: &RoundContext<'_>, timing: Timing, work: Work<&[u8]>, calls: &Calls) -> Result<(), WireError> {
    let replication = cx.node.replication();

    // A later step of a round without undo data must not be refused.
    let slots = work.slots().filter(|_| timing == Timing::Irreversible).filter_map(Slot::new);
    let mut result = replication.require_dirty_slots(cx.view, slots);

    for call in &calls.list {
        result = result.and(replication.require_dirty(cx.view, call.command, calls.args(call), call.database));
    }
    result
}

/// Checks that the node would refuse none of a step's commands. A deferred unit of one command may still lack memory.
fn check_all(cx: &RoundContext<'_>, calls: &Calls, timing: Timing) -> Result<(), WireError> {
    let is_any_full = cx.node.is_any_full(cx.view);

    for call in calls.list.iter().filter(|call| !call.is_script()) {
        check(cx, calls, call)?;

        let may_fail_alone = timing == Timing::Deferred && call.is_independent();
        if is_any_full
            && !may_fail_alone
            && cx.node.is_out_of_memory_for(cx.view, call.command, calls.args(call), call.database)
        {
            let key = call.command.first_key(calls.args(call)).unwrap_or_default();
            return Err(cx.view.by_key().out_of_memory(call.database, key));
        }
    }
    Ok(())
}

/// Checks the lease, the term and the replicas for a call, without running it.
#[inline]
fn check(cx: &RoundContext<'_>, calls: &Calls, call: &ParsedCall) -> Result<(), WireError> {
    let RoundContext { node, view, now, .. } = *cx;
    let ParsedCall { command, database, place, .. } = *call;
    let args = calls.args(call);

    node.replication().check_disk(view, command, args, database)?;
    check_pin_fence(view, command, args, database)?;
    node.replicator().guard(view, now, command, args, database, place).begin(&mut StrongKeys::default())
}
