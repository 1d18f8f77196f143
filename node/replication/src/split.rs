//! A node's part in splitting the partitions ([`dcache_cluster::metadata::PendingSplit`]).
//!
//! ```text
//! refuse new claims ─► all rounds have ended ─► primaries pause ─► replicas have applied the logs ─► ready
//! the split is committed ─► each partition is replaced by its children ─► claims are granted again
//! ```
//!
//! No request, round or unapplied log entry therefore spans the split, and the children take over the engine's entries
//! where they are. A node that has reported that it is ready resumes only once it has seen the attempt end.

use super::tables::Partitions;
use super::{Partition, PartitionState, Replication, Replicator};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_cluster::replication::Replica;
use dcache_protocol::{Epoch, PartitionId};
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, Release};
use std::time::Duration;

/// Time after which the report of readiness is repeated, in case it was lost.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// The progress of this node's pause.
#[derive(Debug, Default)]
pub(super) struct SplitPause {
    /// Whether `progress` is set. Read on every tick.
    is_pending: AtomicBool,
    /// LOCK: taken after [`Replication::configured`], and before the locks of the partitions.
    progress: Mutex<Option<Progress>>,
    /// The report that has yet to be proposed. LOCK: a leaf lock.
    report: Mutex<Option<Command>>,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    attempt: Epoch,
    has_paused: bool,
    reported_at: Option<Duration>,
}

impl Replication {
    /// Takes the command that reports that this node is ready for a split. The waker of [`Replication::on_proposal`]
    /// announces it.
    pub fn take_split_report(&self) -> Option<Command> {
        self.split.report.lock().take()
    }
}

impl Replicator<'_> {
    /// Starts or ends the pause as `metadata` requires. Called after its view has been published.
    pub fn follow_split(&self, metadata: &Metadata) {
        let pause = &self.replication.split;
        let attempt = metadata.pending_split.as_ref().map(|pending| pending.attempt);

        let _configured = self.replication.configured.lock();
        let mut progress = pause.progress.lock();
        if progress.map(|progress| progress.attempt) == attempt {
            return;
        }

        if progress.is_some() {
            self.for_each_partition(|number, partition| {
                _ = self.step(number, partition, |replica, _, _| replica.resume())
            });
            self.locks.thaw();
        }

        *progress = attempt.map(|attempt| Progress { attempt, has_paused: false, reported_at: None });
        pause.is_pending.store(attempt.is_some(), Relaxed);
    }

    /// Advances the pause. Returns `true` while an attempt is in progress.
    pub(super) fn prepare_split(&self) -> bool {
        let pause = &self.replication.split;
        if !pause.is_pending.load(Relaxed) {
            return false;
        }

        // A worker must not wait for a new configuration to be applied.
        let Some(_configured) = self.replication.configured.try_lock() else { return true };
        let mut progress = pause.progress.lock();
        let Some(progress) = progress.as_mut() else { return false };

        // A paused partition could not end its rounds.
        let now = self.now();
        progress.has_paused |= self.locks.freeze(now) && self.replication.are_rounds_settled();
        if !progress.has_paused || !self.pause_primaries() {
            return true;
        }

        if progress.reported_at.is_none_or(|at| now.saturating_sub(at) >= REPORT_INTERVAL) {
            progress.reported_at = Some(now);
            *pause.report.lock() =
                Some(Command::ReadyToSplit { from: self.config.member(), attempt: progress.attempt });
            self.replication.proposals.notify();
        }
        true
    }

    /// Pauses the replicated partitions that this node serves. Returns `true` once nothing in them can change.
    fn pause_primaries(&self) -> bool {
        let mut is_ready = true;

        self.for_each_partition(|number, partition| {
            if !partition.state.lock().replica.as_ref().is_some_and(Replica::is_primary) {
                return;
            }
            self.step(number, partition, |replica, now, out| replica.pause(now, out));

            let state = partition.state.lock();
            is_ready &= state.replica.as_ref().is_some_and(Replica::is_ready_to_split);
            is_ready &= state.open_groups == 0 && !state.rounds.has_open();
        });
        is_ready
    }

    fn for_each_partition(&self, mut visit: impl FnMut(PartitionId, &Partition)) {
        let list = self.replication.partitions.get().into_iter().flat_map(|all| &all.list);
        for (number, partition) in (0..).map(PartitionId).zip(list) {
            visit(number, partition);
        }
    }

    /// Replaces `parents` with the empty table `children`. The caller holds the `configured` lock, and must then
    /// configure the children.
    pub(super) fn split_partitions(&self, parents: &Partitions, children: Partitions) -> &Partitions {
        self.replication.close_taps(self.engine, parents.list.iter());

        let families = || parents.list.iter().zip(children.list.chunks(children.list.len() / parents.list.len()));
        let _orders: Vec<_> = parents.list.iter().map(|parent| parent.order.lock()).collect();
        for (parent, children) in families() {
            parent.pass_on_sweep(children);
        }

        // Whatever finds a parent without its state machine must then find the new table.
        let mut states: Vec<_> = parents.list.iter().map(|parent| parent.state.lock()).collect();
        for ((parent, children), state) in families().zip(&mut states) {
            for child in children {
                child.inherit(parent, state);
            }
            self.retire(parent, state, &children[0]);
        }

        self.replication.partitions.install(children)
    }

    /// Frees the log of a partition that has been split, and gives the rest of its state to its first child.
    fn retire(&self, parent: &Partition, state: &mut PartitionState, first_child: &Partition) {
        parent.serving.store(0, Release);
        parent.fresh_at.store(0, Relaxed);
        state.is_split = true;

        if let Some(replica) = state.replica.take().filter(Replica::is_primary) {
            state.ended = (replica.configuration().term, replica.commit());
        }
        state.reservations.release(None, &self.replication.reserved_bytes);
        state.comparing = Default::default();
        self.replication.trim(parent, None);
        for (_, wake) in std::mem::take(&mut state.waiters) {
            wake();
        }

        // A coordinator may still ask for the outcome of a round that was anchored here.
        first_child.state.lock().rounds = std::mem::take(&mut state.rounds);
        first_child.missing_keys.store(parent.missing_keys.swap(0, Relaxed), Relaxed);
    }
}

impl Partition {
    fn inherit(&self, parent: &Partition, parent_state: &PartitionState) {
        // The engine's roles for the slots stay as they are.
        self.role.store(parent.role.load(Relaxed), Relaxed);
        self.alone.store(parent.alone.load(Relaxed), Relaxed);
        self.ceased_at.store(parent.ceased_at.load(Relaxed), Relaxed);
        self.stale_until.store(parent.stale_until.load(Relaxed), Relaxed);
        self.is_recorded.store(parent.is_recorded.load(Relaxed), Relaxed);
        self.lacks_base.store(parent.lacks_base.load(Relaxed), Relaxed);

        let mut state = self.state.lock();
        state.replica = parent_state.replica.as_ref().map(Replica::child);
        state.deletions.clone_from(&parent_state.deletions);
        state.stream.clone_from(&parent_state.stream);
    }
}
