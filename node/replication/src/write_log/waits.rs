//! Holds replies until the write log is on disk, and refuses writes while it cannot be.
//!
//! | state of the disk | replies to logged writes | new logged writes |
//! |---|---|---|
//! | healthy | wait for `write`, or for `fdatasync` in a strong namespace | run |
//! | [`LAG_MAX`] behind | wait for `fdatasync`, which bounds the loss in a power failure | run |
//! | [`STALL_MAX`] behind | the same | `-MISCONF` |
//! | failing | `-TIMEOUT` | `-MISCONF` |
//!
//! A reply waits like for a replica, with a [`CommitWait`] on the partition [`LOG`].

use super::{WriteLog, mini_transaction};
use crate::commit_wait::{CommitState, CommitWait};
use crate::{LOGGED, Replication, SAVED_WHILE_RUNNING, SYNCED};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_commands::{Command, keys_of};
use dcache_protocol::PartitionId;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_state::clients::Wake;
use dcache_state::view::View;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64};
use std::time::Duration;

/// The partition ID in a wait for the write log. No real partition has it.
pub(crate) const LOG: PartitionId = PartitionId(u16::MAX - 1);

/// Age of the oldest unsynced record from which all replies wait for a sync.
const LAG_MAX: Duration = Duration::from_secs(2);

/// Age of the oldest unsynced record from which writes are refused.
const STALL_MAX: Duration = Duration::from_secs(4);

/// Time for which replies wait for the first checkpoint after the log was turned on at run time. As in Redis, they are
/// then sent without the log's guarantees until that checkpoint is complete.
const FIRST_CHECKPOINT_WAIT: Duration = Duration::from_secs(1);

const SAVE_FAILED: &str = "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist to \
    disk. Commands that may modify the data set are disabled, because stop-writes-on-bgsave-error is set. The log has \
    details about the error.";

/// The state of a record that releases a reply. A wait for the log stores it in place of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The record survives a crash of the process.
    Written,
    /// The record survives a power failure.
    Synced,
}

/// The part of the log that is on disk.
#[derive(Default)]
pub(super) struct Progress {
    written: AtomicU64,
    synced: AtomicU64,
    /// The highest offset for whose sync a reply has waited.
    awaited_sync: AtomicU64,
    /// Number of waits that have been resolved.
    released: AtomicU64,
    is_lagging: AtomicBool,
    /// Set while replies do not wait for the log. See [`FIRST_CHECKPOINT_WAIT`].
    is_waived: AtomicBool,
    is_failing: AtomicBool,
    /// The flags of the namespaces whose writes are refused, or 0.
    refused: AtomicU16,
    /// LOCK: a leaf lock.
    state: Mutex<ProgressState>,
    wake_syncer: OnceLock<Wake>,
}

#[derive(Default)]
struct ProgressState {
    waiters: Vec<(CommitWait, Wake)>,
    /// The ends of the log that are not synced yet, oldest first, each with the time at which it was first seen.
    unsynced: VecDeque<(u64, Duration)>,
    /// The time at which the log was turned on, if that happened at run time and it is not in effect yet.
    enabled_at: Option<Duration>,
    /// The reason why the log cannot be written.
    failure: Option<String>,
    is_stalled: bool,
    /// The time of the last check for a stall.
    checked_at: Duration,
    /// The time of the last check that followed a pause of the process.
    resumed_at: Duration,
    delayed_syncs: u64,
    /// Whether a failed save stops the writes to all saved namespaces.
    has_failed_save: bool,
}

impl Progress {
    /// Forgets the state of the previous log. `enabled_at` is set if a new one is turned on at run time.
    pub fn restart(&self, enabled_at: Option<Duration>) {
        self.change(|state| {
            state.unsynced.clear();
            state.enabled_at = enabled_at;
            state.failure = None;
            state.is_stalled = false;
        });
        self.is_waived.store(false, Release);
        self.is_lagging.store(false, Relaxed);
    }

    /// Changes the state, and updates the flags that requests read instead of it.
    fn change(&self, change: impl FnOnce(&mut ProgressState)) {
        let mut state = self.state.lock();
        change(&mut state);

        let by_log = if state.failure.is_some() || state.is_stalled { LOGGED } else { 0 };
        let by_save = if state.has_failed_save { SAVED_WHILE_RUNNING } else { 0 };
        self.refused.store(by_log | by_save, Relaxed);
        self.is_failing.store(state.failure.is_some(), Release);
    }
}

impl WriteLog {
    /// Returns the offset up to which the log has reached `durability`.
    pub fn reached(&self, durability: Durability) -> u64 {
        match durability {
            Durability::Written => self.progress.written.load(Acquire),
            Durability::Synced => self.progress.synced.load(Acquire),
        }
    }

    /// Returns whether the log is in effect, and synced up to `offset`.
    pub fn has_synced(&self, offset: u64) -> bool {
        let is_in_effect = self.is_on() && !self.is_starting() && !self.has_uncovered_keys();
        is_in_effect && self.reached(Durability::Synced) >= offset
    }

    /// Reports that a restart would recover every change up to `offset`, and releases the replies that wait for that.
    pub fn advance(&self, durability: Durability, offset: u64) {
        self.progress.written.fetch_max(offset, Release);
        if durability == Durability::Synced {
            self.progress.synced.fetch_max(offset, Release);
        }
        self.release_waiters();
    }

    /// Reports that the log is in effect, and can be written.
    pub fn set_healthy(&self) {
        self.progress.restart(None);
    }

    /// Sends replies without the log's guarantees, until [`WriteLog::set_healthy`].
    pub fn waive(&self) {
        self.progress.restart(Some(Duration::ZERO));
        self.progress.is_waived.store(true, Release);
    }

    /// Makes replies wait for a log that is about to take effect, however long that takes.
    pub fn end_waiver(&self) {
        self.progress.change(|state| {
            state.enabled_at = state.enabled_at.map(|_| Duration::MAX);
            self.progress.is_waived.store(false, Release);
        });
    }

    /// Reports that the log cannot be written, until [`WriteLog::set_healthy`].
    pub fn set_failing(&self, why: String) {
        self.progress.is_waived.store(false, Release);
        self.progress.change(|state| {
            state.enabled_at = None;
            state.failure = Some(why);
        });
        self.release_waiters();
    }

    /// Returns whether the log was turned on at run time, and is not in effect yet.
    pub fn is_starting(&self) -> bool {
        self.progress.state.lock().enabled_at.is_some()
    }

    /// Returns how often the disk has fallen [`LAG_MAX`] behind.
    pub fn delayed_syncs(&self) -> u64 {
        self.progress.state.lock().delayed_syncs
    }

    /// Returns whether the disk has reported an error that still stands.
    pub fn is_failing(&self) -> bool {
        self.progress.is_failing.load(Acquire)
    }

    /// Returns whether logged writes are refused, because the disk is failing or stalled.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.progress.refused.load(Relaxed) & LOGGED != 0
    }

    /// Returns whether replies are sent without the log's guarantees.
    pub(super) fn is_waived(&self) -> bool {
        self.progress.is_waived.load(Acquire)
    }

    /// Returns the reason why the log cannot be written, if so.
    pub fn failure(&self) -> Option<String> {
        let state = self.progress.state.lock();
        let stall = || state.is_stalled.then(|| format!("the disk is more than {} s behind", STALL_MAX.as_secs()));

        state.failure.clone().or_else(stall).filter(|_| self.is_on())
    }

    /// Stops or resumes the writes to all saved namespaces, for `stop-writes-on-bgsave-error`.
    pub fn set_failed_save(&self, has_failed: bool) {
        self.progress.change(|state| state.has_failed_save = has_failed);
    }

    /// Registers `wake` to be called when a reply waits for a sync, of records that may not be written yet. Only the
    /// first call takes effect.
    pub fn on_sync_needed(&self, wake: Wake) {
        self.progress.wake_syncer.get_or_init(|| wake);
    }

    /// Returns how many clients the log has released so far.
    pub fn released_waits(&self) -> u64 {
        self.progress.released.load(Relaxed)
    }

    /// Returns whether a reply is waiting for a sync.
    pub fn is_sync_awaited(&self) -> bool {
        self.progress.awaited_sync.load(Acquire) > self.reached(Durability::Synced)
    }

    /// Has the log synced up to `offset` as soon as possible.
    pub fn request_sync(&self, offset: u64) {
        self.progress.awaited_sync.fetch_max(offset, Release);

        if let Some(wake) = self.progress.wake_syncer.get() {
            wake();
        }
    }

    /// Measures how far the disk is behind. Called on each tick, because the log's own threads may hang.
    pub fn check_progress(&self, now: Duration) {
        if !self.is_on() {
            return;
        }

        let progress = &self.progress;
        let end = self.end();
        let synced = self.reached(Durability::Synced);
        let mut is_waived = false;

        progress.change(|state| {
            if let Some(enabled_at) = state.enabled_at {
                is_waived = now.saturating_sub(enabled_at) >= FIRST_CHECKPOINT_WAIT;
                progress.is_waived.fetch_or(is_waived, Release);
                return;
            }

            state.unsynced.retain(|(offset, _)| *offset > synced);
            let is_new = state.unsynced.back().is_none_or(|(offset, _)| *offset < end);
            if end > synced && is_new && !state.is_stalled {
                state.unsynced.push_back((end, now));
            }

            let lag = state.unsynced.front().map_or(Duration::ZERO, |(_, since)| now.saturating_sub(*since));
            let was_lagging = progress.is_lagging.swap(lag >= LAG_MAX, Relaxed);
            state.delayed_syncs += u64::from(lag >= LAG_MAX && !was_lagging);

            // A pause of the whole process also stops the log's threads, which then need time to catch up.
            let gap = now.saturating_sub(std::mem::replace(&mut state.checked_at, now));
            if gap >= LAG_MAX {
                state.resumed_at = now;
            }
            let is_catching_up = !state.is_stalled && now < state.resumed_at + LAG_MAX;
            state.is_stalled = lag >= STALL_MAX && !is_catching_up;
        });

        if is_waived {
            self.release_waiters();
        }
    }

    /// Returns whether any writes are being refused.
    #[inline]
    pub fn is_refusing(&self) -> bool {
        self.progress.refused.load(Relaxed) != 0
    }

    /// Returns the error for a write that is refused.
    pub fn refusal(&self) -> WireError {
        match self.failure() {
            Some(reason) if self.is_of_member() => WireError::LogUnavailable { reason },
            // A standalone node refuses a request at its first write, so there is nothing to undo.
            Some(reason) => WireError::Other(WireError::LogUnavailable { reason }.to_string()),
            None => WireError::Other(SAVE_FAILED.into()),
        }
    }

    /// Returns a wait for all records so far, as a write to an eventual namespace needs it.
    pub(super) fn wait_for_eventual_writes(&self) -> CommitWait {
        let durability = if self.progress.is_lagging.load(Relaxed) { Durability::Synced } else { Durability::Written };

        CommitWait { term: durability as u64, ..self.wait_for_end() }
    }

    /// Makes the waits for the log cover the end records of their requests, which follow the effects.
    pub(crate) fn extend(&self, waits: &mut [CommitWait]) {
        if !self.is_on() {
            return;
        }

        let end = self.end();
        for wait in waits.iter_mut().filter(|wait| wait.partition == LOG) {
            wait.seq = end;
        }
    }

    pub(crate) fn state(&self, wait: &CommitWait) -> CommitState {
        let durability = if wait.term == Durability::Synced as u64 { Durability::Synced } else { Durability::Written };

        if self.reached(durability) >= wait.seq || !self.is_on() || self.is_waived() {
            CommitState::Ready
        } else if self.progress.is_failing.load(Acquire) {
            CommitState::Lost
        } else {
            CommitState::Waiting(wait.seq)
        }
    }

    /// Calls `wake` when `wait` is resolved, or immediately if it already is.
    pub(crate) fn wait_for(&self, wait: &CommitWait, wake: Wake) {
        let mut state = self.progress.state.lock();
        if !matches!(self.state(wait), CommitState::Waiting(_)) {
            drop(state);
            return wake();
        }

        state.waiters.push((*wait, wake));
        drop(state);

        match wait.term == Durability::Synced as u64 {
            true => self.request_sync(wait.seq),
            false => self.wake_writer(),
        }
    }

    pub(super) fn release_waiters(&self) {
        let mut state = self.progress.state.lock();
        let is_resolved = |(wait, _): &mut (CommitWait, Wake)| !matches!(self.state(wait), CommitState::Waiting(_));
        let resolved: Vec<_> = state.waiters.extract_if(.., is_resolved).collect();
        drop(state);

        self.progress.released.fetch_add(resolved.len() as u64, Relaxed);
        for (_, wake) in resolved {
            wake();
        }
    }
}

impl Replication {
    /// Returns the combined flags of the namespaces that a command uses. A command without keys may use any.
    #[inline]
    fn kinds_of(&self, view: &View, command: &'static Command, args: Args<'_>, database: u16) -> u16 {
        if command.keys.is_empty() {
            return view.namespaces().fold(0, |all, (id, _)| all | self.kind(id));
        }
        keys_of(command, args).fold(0, |all, key| all | self.kind(view.namespace_of(database, key)))
    }

    /// Fails if the command is a write that could not be put on disk.
    #[inline]
    pub fn check_disk(
        &self,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> Result<(), WireError> {
        let log = &self.write_log;
        if !command.is_write() || (!log.is_refusing() && !mini_transaction::is_entered()) {
            return Ok(());
        }

        let refused = log.progress.refused.load(Relaxed);
        match mini_transaction::admit(|| refused == 0 || self.kinds_of(view, command, args, database) & refused == 0) {
            true => Ok(()),
            false => Err(log.refusal()),
        }
    }

    /// Returns the wait for the reply at `range` to a command that has just run, if it needs one.
    ///
    /// A write waits even if it has changed nothing, because it may confirm another client's write.
    #[inline]
    pub fn wait_for_disk(
        &self,
        view: &View,
        (command, args, database): (&'static Command, Args<'_>, u16),
        Range { start, end }: Range<usize>,
    ) -> Option<CommitWait> {
        let log = &self.write_log;
        let is_read = !command.is_write();
        if is_read && (command.keys.is_empty() || log.strong_end.load(Acquire) <= log.reached(Durability::Synced)) {
            return None;
        }

        let kinds = self.kinds_of(view, command, args, database);
        let is_strong = kinds & SYNCED != 0 && !is_broken(Rule::StrongRepliesAwaitTheSync);
        if kinds & LOGGED == 0 || (is_read && !is_strong) || is_broken(Rule::RepliesAwaitTheLog) {
            return None;
        }

        let needs_sync = is_strong || log.progress.is_lagging.load(Relaxed);
        let durability = if needs_sync { Durability::Synced } else { Durability::Written };
        let term = durability as u64;
        let wait = CommitWait { partition: LOG, term, seq: log.end(), start, end, is_read, hangs_up: false };

        (mini_transaction::is_entered() || log.state(&wait) != CommitState::Ready).then_some(wait)
    }
}
