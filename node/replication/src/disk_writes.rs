//! Holds the replies to flushes and invalidations until they are on this node's disk.
//!
//! The persistence hook only queues its writes, so that a slow disk never blocks a worker. The writes are numbered and
//! complete in order. A reply waits for them like for a log entry, with a [`CommitWait`] on the partition [`DISK`].
//! A write that fails is retried, and no later write completes before it.

use super::commit_wait::{CommitState, CommitWait};
use super::wake_committed;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::PartitionId;
use dcache_state::clients::Wake;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The partition ID in a wait for the disk. No real partition has it.
pub(super) const DISK: PartitionId = PartitionId(u16::MAX);

/// The error that replaces the reply to a flush or an invalidation that is not on disk.
pub const NOT_ON_DISK: &[u8] =
    b"-TIMEOUT a node's disk is not responding or cannot be written: the command took effect in memory, but a restart \
      may undo it\r\n";

/// The outcome of a write that releases a reply. A wait for the disk stores it in place of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The write has succeeded. If it fails, the reply becomes [`NOT_ON_DISK`].
    Written,
    /// The write has succeeded or failed.
    Attempted,
}

/// The progress of the writes that the persistence hook has queued.
#[derive(Default)]
pub struct DiskWrites {
    queued: AtomicU64,
    attempted: AtomicU64,
    completed: AtomicU64,
    /// Set by [`DiskWrites::set_optional`].
    is_optional: AtomicBool,
    /// LOCK: a leaf lock.
    waiters: Mutex<Vec<(u64, Wake)>>,
}

impl std::fmt::Debug for DiskWrites {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskWrites").field("queued", &self.queued).field("completed", &self.completed).finish()
    }
}

impl DiskWrites {
    /// Counts a write that has been queued, and returns its number.
    pub fn queue(&self) -> u64 {
        self.queued.fetch_add(1, AcqRel) + 1
    }

    /// Releases the replies that wait for the writes up to `number`. `is_written` means that those writes, and all
    /// that failed earlier, are on disk.
    pub fn finish(&self, number: u64, is_written: bool) {
        let mut waiters = self.waiters.lock();
        let number = number.max(self.attempted.load(Acquire));
        // Readers load `attempted` first, so a successful write never looks like a failed one.
        if is_written || is_broken(Rule::DiskErrorsAreReported) {
            self.completed.store(number, Release);
        }
        self.attempted.store(number, Release);
        wake_committed(&mut waiters, number);
    }

    /// Sets whether replies ignore the writes, because the node has no file that a restart would load.
    pub fn set_optional(&self, is_optional: bool) {
        self.is_optional.store(is_optional, Release);
    }

    /// Returns `true` if a write that matters has failed, and no retry has succeeded yet.
    pub fn is_failing(&self) -> bool {
        !self.is_optional.load(Acquire) && self.attempted.load(Acquire) > self.completed.load(Acquire)
    }

    /// Returns a wait for all writes that are queued now, for the reply at `range`. Returns `None` if the reply can be
    /// sent.
    pub fn wait(&self, until: Until, Range { start, end }: Range<usize>) -> Option<CommitWait> {
        if self.is_optional.load(Acquire) {
            return None;
        }

        let term = until as u64;
        let seq = self.queued.load(Acquire);
        let wait = CommitWait { partition: DISK, term, seq, start, end, is_read: false, hangs_up: false };
        (self.state(&wait) != CommitState::Ready && !is_broken(Rule::RepliesAwaitTheDisk)).then_some(wait)
    }

    pub(super) fn state(&self, wait: &CommitWait) -> CommitState {
        if self.attempted.load(Acquire) < wait.seq {
            CommitState::Waiting(wait.seq)
        } else if self.completed.load(Acquire) >= wait.seq || wait.term == Until::Attempted as u64 {
            CommitState::Ready
        } else {
            CommitState::Lost
        }
    }

    /// Calls `wake` when the writes of `wait` have been attempted, or immediately if they already have.
    pub(super) fn wait_for(&self, wait: &CommitWait, wake: Wake) {
        let mut waiters = self.waiters.lock();
        match self.state(wait) {
            CommitState::Waiting(number) => waiters.push((number, wake)),
            CommitState::Ready | CommitState::Lost => wake(),
        }
    }
}
