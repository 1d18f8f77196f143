//! Holds the replies to flushes and invalidations until they are on this node's disk.
//!
//! The persistence hook only queues its writes, so that a slow disk never blocks a worker. The writes are numbered and
//! complete in order. A reply waits for them like for a log entry, with a [`CommitWait`] on the partition [`DISK`].

use super::commit_wait::{CommitState, CommitWait};
use super::wake_committed;
use crate::clients::Wake;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::PartitionId;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire};

/// The partition ID in a wait for the disk. No real partition has it.
pub(super) const DISK: PartitionId = PartitionId(u16::MAX);

/// The progress of the writes that the persistence hook has queued.
#[derive(Default)]
pub struct DiskWrites {
    queued: AtomicU64,
    completed: AtomicU64,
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

    /// Releases the replies that wait for the writes up to `number`.
    pub fn complete(&self, number: u64) {
        let mut waiters = self.waiters.lock();
        self.completed.fetch_max(number, AcqRel);
        wake_committed(&mut waiters, number);
    }

    /// Returns a wait for all writes that are queued now, for the reply at `range`. Returns `None` if there are none.
    pub(crate) fn wait(&self, Range { start, end }: Range<usize>) -> Option<CommitWait> {
        let seq = self.queued.load(Acquire);
        let is_pending = self.state(seq) != CommitState::Ready && !is_broken(Rule::RepliesAwaitTheDisk);
        is_pending.then_some(CommitWait { partition: DISK, term: 0, seq, start, end, is_read: false })
    }

    pub(super) fn state(&self, number: u64) -> CommitState {
        if self.completed.load(Acquire) >= number { CommitState::Ready } else { CommitState::Waiting(number) }
    }

    /// Calls `wake` when the write `number` is complete, or immediately if it already is.
    pub(super) fn wait_for(&self, number: u64, wake: Wake) {
        let mut waiters = self.waiters.lock();
        match self.state(number) {
            CommitState::Waiting(_) => waiters.push((number, wake)),
            CommitState::Ready | CommitState::Lost => wake(),
        }
    }
}
