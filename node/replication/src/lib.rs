//! Partition replication: connects each partition's replication state machine to the engine and to the other nodes.
//!
//! ```text
//!  command ─► engine ─ before each change ─► record ─► the partition's log
//!                                                         │ flush, after a batch
//!  other node ◄─ its ReplicationQueue ◄──────────────── Append
//!  other node ─► receive ─► Ack ─► committed ─► held replies are released
//!                       └─► Append ─► log ─► applied to the engine once committed
//! ```
//!
//! The engine reports each change before making it, while holding the stripe lock. A partition's log therefore contains
//! the changes in the order in which they were made, including expiry and eviction. The log and its protocol are
//! defined in [`dcache_cluster::replication`]; this module carries out the state machine's outputs.
//!
//! | lock | held while | taken before |
//! |---|---|---|
//! | a partition's `order` | processing a message or a new configuration | `stagings` |
//! | a partition's `stagings` | applying replicated effects | the stripe locks |
//! | the engine's stripe locks | making a change | `state` |
//! | a partition's `state` | stepping the state machine | the queue locks |
//!
//! [`invalidation`] spreads invalidation records to all nodes, and [`commit`] defines the commit protocol of rounds.
//!
//! This crate does not handle sockets, and does not decide which node is primary (see [`dcache_cluster::failover`]).

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod apply;
mod avoided;
mod backfill;
mod backpressure;
mod barrier;
mod capacity;
mod clean;
pub mod commit;
pub mod commit_wait;
mod comparing;
mod dead_space;
mod disk_recovery;
pub mod disk_writes;
mod due;
pub mod dump;
pub mod effect;
#[cfg(test)]
mod fixture;
mod freshness;
pub mod frozen;
pub mod groups;
pub mod guard;
pub mod invalidated;
pub mod invalidation;
mod journal;
mod loading;
mod notes;
mod pacing;
mod partition;
pub mod persistence_hook;
mod prefetch;
pub mod queue;
mod rebuild;
mod reclassification;
mod replicator;
pub mod reply_buffer;
pub mod round_records;
pub mod saving;
mod split;
mod staging;
mod stale;
mod stamps;
mod stats;
mod steps;
mod tables;
#[cfg(test)]
mod tests;
mod throttle;
pub mod transfers;
pub mod undo;
pub mod unlogged;
mod walk;
mod warm_restart;
mod wire;
pub mod write_log;
pub mod written;

pub use disk_recovery::SavedAs;
pub use replicator::Replicator;
pub use warm_restart::FoundFile;

pub use wire::decode as decode_frame;

use bytes::BytesMut;
use clean::CleanSlots;
use commit::clock::Expiries;
use commit_wait::EVENTS;
use commit_wait::{CommitState, CommitWait};
use dcache_cluster::failover::Change as Proposal;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::{Lag, Replica, ReplicaOutput, SyncState};
use dcache_engine::{Invalidations, NamespaceId, Tags};
use dcache_keyspace::events::Events;
use dcache_protocol::{NodeId, PartitionId};
use dcache_state::clients::Wake;
use dcache_state::config::Config;
use dcache_state::locks::Locks;
use dcache_state::time::Clock;
use disk_writes::{DISK, DiskWrites};
use effect::Effect;
use freshness::ReplicaFreshness;
use parking_lot::Mutex;
use partition::{Partition, PartitionState};
use persistence_hook::PersistenceHookSlot;
use queue::Queues;
use stamps::WriteStamps;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tables::{Partitions, Tables};
use throttle::Throttle;
use transfers::Transfers;
use write_log::{LOG, Logging, WriteLog};

/// Memory limits for the partitions' logs.
#[derive(Clone, Copy, Debug)]
struct LogBounds {
    /// Approximate total size of the backlog that all partitions keep for reconnecting replicas.
    backlog_bytes: u64,
    /// The log size at which the primary stops waiting for a lagging replica. `bytes_max` is the total for all
    /// partitions. While the total is lower, a single partition may use up to `bytes_max_each`.
    bytes_max: u64,
    bytes_max_each: u64,
}

impl LogBounds {
    /// Derives the limits as fractions of the node's memory, capped because large nodes gain nothing from more.
    fn new(memory_bytes: u64) -> LogBounds {
        LogBounds {
            backlog_bytes: (memory_bytes / 32).min(64 << 20),
            bytes_max: (memory_bytes / 8).clamp(8 << 20, 256 << 20),
            bytes_max_each: (memory_bytes / 32).clamp(1 << 20, 4 << 20),
        }
    }
}

/// Size of the buffers that a partition's small effects share. A buffer is freed when its last effect is trimmed from
/// the log.
const EFFECT_BUFFER_BYTES: usize = 4096;

/// Time for which eventual reads wait after a primary stops serving for a switchover. Its successor may accept writes
/// before this node learns of the promotion, which takes a few hundred milliseconds under load. Without a quorum the
/// switchover never completes, so reads resume after this time.
const PROMOTION_WINDOW: Duration = Duration::from_secs(1);

/// Flags that describe a namespace's replication and persistence settings.
const REPLICATED: u16 = 1;
const STRONG: u16 = 2;
/// The namespace is strong, and all in-sync replicas confirm each read.
const CONFIRM: u16 = 4;
/// The namespace is eventual, and any sufficiently fresh replica may serve reads.
const ANY_REPLICA: u16 = 8;
/// The namespace is eventual, and accepts writes without a lease.
const MINORITY: u16 = 16;
/// The namespace's keys are saved to disk at shutdown (`SAVED`), and also periodically (`SAVED_WHILE_RUNNING`).
const SAVED: u16 = 32;
const SAVED_WHILE_RUNNING: u16 = 64;
/// Gateways also read from the replicas of other nodes in their zone. Implies `ANY_REPLICA`.
const ZONE_REPLICA: u16 = 128;
/// The namespace's changes go to the write log (`LOGGED`), and its replies wait until they are synced (`SYNCED`).
const LOGGED: u16 = 256;
const SYNCED: u16 = 512;

/// This node's role for a partition.
const NOTHING: u8 = 0;
const REPLICA: u8 = 1;
const PRIMARY: u8 = 2;

/// The replication state of all partitions on this node.
#[derive(Debug)]
pub struct Replication {
    clock: Clock,
    /// The invalidation records of this node's engine.
    invalidations: Arc<Invalidations>,
    /// Receives keyspace events for entries that the engine removes.
    events: Arc<Events>,
    /// The node's locks, which expiry, eviction and saves respect.
    locks: Arc<Locks>,
    /// Empty until the cluster is formed.
    partitions: Tables,
    /// The partitions of a standalone node, which have no replicas. Used until the cluster is formed.
    standalone: OnceLock<Partitions>,
    /// The metadata that was last applied to the state machines. LOCK: taken before all other locks in this module.
    configured: Mutex<Option<Arc<Metadata>>>,
    /// The flags of each namespace, indexed by namespace id.
    kinds: [AtomicU16; 256],
    allows_replica_reads: AtomicBool,
    has_strong: AtomicBool,
    /// Set by [`Replication::refuse_requests`].
    is_leaving: AtomicBool,
    /// Whether any namespace has keys that must not be evicted.
    has_protected: AtomicBool,
    /// Total size of such keys in the entries that this node has acknowledged but not applied yet.
    reserved_bytes: AtomicU64,
    dead_space: dead_space::DeadSpace,
    backpressure: backpressure::Backpressure,
    /// Number of requests that [`crate::Replicator::all_or_nothing`] has run.
    local_rounds: AtomicU64,
    /// Partitions that have unsent log entries.
    changed: Mutex<Vec<PartitionId>>,
    has_changed: AtomicBool,
    pacing: pacing::Pacing,
    proposals: Proposals,
    split: split::SplitPause,
    /// Notified when the data in partition files becomes invalid.
    persistence_hook: PersistenceHookSlot,
    /// The writes that the persistence hook has queued.
    pub disk_writes: DiskWrites,
    /// The deadlines of the entries that have expired most recently.
    pub expiries: Expiries,
    /// The time of the last write to each slot.
    pub stamps: WriteStamps,
    /// The partitions that have accepted no write since they were loaded from a complete file.
    pub clean: CleanSlots,
    /// The changes that are on their way to the write log on disk.
    pub write_log: WriteLog,
    frozen_keys: frozen::FrozenKeys,
    /// The namespaces that entries are about to get.
    pub reclassification: reclassification::Reclassification,
    /// Set by [`Replicator::trust_incomplete_files`].
    trusts_incomplete_files: AtomicBool,
    /// The partition files found at startup, until they are no longer awaited.
    files: Mutex<BTreeMap<PartitionId, FoundFile>>,
    chunks: Mutex<VecDeque<WantedChunk>>,
    unreplicated: Mutex<VecDeque<UnreplicatedChunk>>,
    /// Limits the transfer rate of moving partitions.
    throttle: Throttle,
    /// The outgoing message queues for the other nodes.
    pub queues: Queues,
    freshness: ReplicaFreshness,
    /// The nodes whose replicas this gateway does not read at the moment.
    pub avoided: avoided::AvoidedNodes,
    taken_over: AtomicU64,
    discarded: AtomicU64,
    syncs: stats::Syncs,
    log_bounds: LogBounds,
    /// Total size of all partitions' logs, as of each partition's last step.
    log_bytes: AtomicU64,
    /// See [`Replication::largest_write`].
    largest_write: AtomicU64,
    /// The progress of transfers that take several reads.
    pub transfers: Transfers,
}

/// Replica set changes waiting to be proposed to the metadata leader.
#[derive(Default)]
struct Proposals {
    /// The latest proposal for each partition, with the configuration version that it is based on.
    newest: Mutex<BTreeMap<PartitionId, (u64, Proposal)>>,
    /// The clean partitions for which a write is waiting.
    dirty: Mutex<BTreeSet<PartitionId>>,
    /// Wakes the consumer when the first proposal is added.
    waker: OnceLock<Wake>,
}

impl Proposals {
    fn notify(&self) {
        if let Some(wake) = self.waker.get() {
            wake();
        }
    }
}

impl std::fmt::Debug for Proposals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proposals").field("newest", &self.newest).finish_non_exhaustive()
    }
}

/// A pending request to read a full-sync chunk.
#[derive(Clone, Copy, Debug)]
struct WantedChunk {
    partition: PartitionId,
    to: Member,
    attempt: u64,
    cursor: Option<u64>,
}

/// A pending request to read a chunk of the unreplicated keys of a moving partition.
#[derive(Clone, Copy, Debug)]
struct UnreplicatedChunk {
    partition: PartitionId,
    to: Member,
    cursor: Option<u64>,
}

thread_local! {
    /// The log entries that the current command on this thread has recorded in strong namespaces.
    static RECORDED: RefCell<Vec<(PartitionId, LogPosition)>> = const { RefCell::new(Vec::new()) };
}

/// A position in a partition's log, and the number of replicas that have acknowledged it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reached {
    /// The term of the position.
    pub term: u64,
    /// The sequence number of the position.
    pub seq: u64,
    /// Number of in-sync replicas that have acknowledged it.
    pub replicas: u64,
}

/// Identifies a log entry by its sequence number and the term in which it was appended.
#[derive(Clone, Copy, Debug)]
struct LogPosition {
    term: u64,
    seq: u64,
}

impl Replication {
    /// Creates the state of a node that holds no partition yet.
    pub fn new(
        config: &Config,
        invalidations: Arc<Invalidations>,
        events: Arc<Events>,
        locks: Arc<Locks>,
    ) -> Replication {
        let Config { clock, memory_bytes, replication_streams, .. } = *config;

        Replication {
            clock,
            invalidations,
            events,
            locks,
            partitions: Tables::default(),
            standalone: OnceLock::new(),
            configured: Mutex::default(),
            kinds: [const { AtomicU16::new(0) }; 256],
            allows_replica_reads: AtomicBool::new(false),
            has_strong: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            has_protected: AtomicBool::new(false),
            reserved_bytes: AtomicU64::new(0),
            dead_space: dead_space::DeadSpace::new(),
            backpressure: Default::default(),
            local_rounds: AtomicU64::new(0),
            changed: Mutex::default(),
            has_changed: AtomicBool::new(false),
            pacing: pacing::Pacing::default(),
            proposals: Proposals::default(),
            split: split::SplitPause::default(),
            persistence_hook: PersistenceHookSlot::default(),
            disk_writes: DiskWrites::default(),
            expiries: Expiries::default(),
            stamps: WriteStamps::default(),
            clean: CleanSlots::default(),
            write_log: WriteLog::default(),
            frozen_keys: frozen::FrozenKeys::default(),
            reclassification: reclassification::Reclassification::default(),
            trusts_incomplete_files: AtomicBool::new(false),
            files: Mutex::default(),
            chunks: Mutex::default(),
            unreplicated: Mutex::default(),
            throttle: Throttle::default(),
            queues: Queues::new(memory_bytes, replication_streams),
            freshness: ReplicaFreshness::default(),
            avoided: avoided::AvoidedNodes::default(),
            taken_over: AtomicU64::new(0),
            discarded: AtomicU64::new(0),
            syncs: stats::Syncs::default(),
            log_bounds: LogBounds::new(memory_bytes),
            log_bytes: AtomicU64::new(0),
            largest_write: AtomicU64::new(0),
            transfers: Transfers::default(),
        }
    }

    /// Trims a partition's log and updates the total log size. `replica` is `None` if the partition no longer has a
    /// log.
    fn trim(&self, partition: &Partition, replica: Option<&mut Replica>) {
        let LogBounds { backlog_bytes, bytes_max, bytes_max_each } = self.log_bounds;
        let partitions = self.partitions.get().map_or(1, |all| all.list.len() as u64);
        let share = bytes_max / partitions;

        let now = replica.map_or(0, |replica| {
            let large_bytes: u64 = replica.large_writes().sum();
            let is_full = self.log_bytes.load(Relaxed) > bytes_max + self.largest_write(partition, replica);
            // Old entries are not in the CPU cache, so dropping several at once is much cheaper.
            let backlog = backlog_bytes / partitions;
            let backlog = if replica.log_bytes() > backlog { backlog - (backlog / 4).min(2048) } else { backlog };
            replica.trim(backlog, if is_full { share } else { share.max(bytes_max_each) + large_bytes });
            replica.log_bytes()
        });

        // All workers share the total, so it follows only changes that matter. It is off by at most 1/32 of the limit.
        let counted = partition.log_bytes.load(Relaxed);
        if now == counted || (now > 0 && now.abs_diff(counted) < share / 32) {
            return;
        }

        let before = partition.log_bytes.swap(now, Relaxed);
        // If the log shrank, the wrapped difference makes this addition a subtraction.
        self.log_bytes.fetch_add(now.wrapping_sub(before), Relaxed);
    }

    /// Returns the size of the largest uncommitted write in any log, by which their total may exceed its limit.
    fn largest_write(&self, partition: &Partition, replica: &Replica) -> u64 {
        let known = self.largest_write.load(Relaxed);

        match replica.large_writes().max() {
            Some(own) => self.largest_write.fetch_max(own, Relaxed).max(own),
            // This log may have held that write. If another one does, it reports the write again.
            None if known > 0 && partition.log_bytes.load(Relaxed) >= known => self.largest_write.swap(0, Relaxed),
            None => known,
        }
    }

    /// Appends an effect to a partition's log. Returns `None` if this node is not serving the partition, in which case
    /// the change must not be made.
    fn append(
        &self,
        number: PartitionId,
        partition: &Partition,
        key: Option<u64>,
        addressee: Option<NodeId>,
        logging: Logging,
        (tags, effect): (Tags<'_>, Effect<'_>),
    ) -> Option<LogPosition> {
        let length = effect.len_max() + effect::tags_len(tags) + addressee.map_or(0, |_| effect::addressee_len());
        let large = (length > EFFECT_BUFFER_BYTES / 4).then(|| {
            let mut bytes = Vec::with_capacity(length);
            if let Some(node) = addressee {
                effect::put_addressee(node, &mut bytes);
            }
            effect::put_tags(tags, &mut bytes);
            effect.encode(&mut bytes);
            bytes.into()
        });

        let mut state = partition.state.lock();
        if partition.serving.load(Relaxed) == 0 {
            return None;
        }

        // The lease is not checked here, because the session checks it once per batch.
        let PartitionState { replica, buffer, tap, .. } = &mut *state;
        let bytes = large.unwrap_or_else(|| {
            if buffer.capacity() < length {
                *buffer = BytesMut::with_capacity(EFFECT_BUFFER_BYTES);
            }
            if let Some(node) = addressee {
                effect::put_addressee(node, buffer);
            }
            effect::put_tags(tags, buffer);
            effect.encode(buffer);
            buffer.split().freeze()
        });

        let replica = replica.as_mut()?;
        let copy = (tap.is_some() || logging != Logging::Omitted).then(|| bytes.clone());
        let seq = replica.write(Duration::ZERO, key, bytes).ok()?;
        let position = LogPosition { term: replica.configuration().term, seq };
        if let Some(bytes) = copy {
            Partition::tap(tap, [&bytes].into_iter());
            self.record_entry(partition, &mut state, &bytes, logging);
        }
        partition.is_unsettled.store(true, Relaxed);
        drop(state);

        partition.raise(&partition.is_busy);
        if key.is_some() || length > pacing::LARGE_BYTES {
            self.pacing.hurry();
        }
        self.note_changed(number, partition);
        Some(position)
    }

    fn note_changed(&self, number: PartitionId, partition: &Partition) {
        if !partition.is_changed.swap(true, Relaxed) {
            self.changed.lock().push(number);
            self.has_changed.store(true, Release);
        }
    }

    /// Returns `true` if there are log entries that have not been flushed.
    pub fn has_changed(&self) -> bool {
        self.has_changed.load(Acquire)
    }

    /// Moves newly recorded log entries into the outgoing queues of the replicas' nodes.
    pub fn flush(&self) {
        if !self.has_changed() {
            return;
        }

        let now = (self.clock.monotonic)();
        self.pacing.on_flush(now);
        let changed = {
            let mut changed = self.changed.lock();
            self.has_changed.store(false, Relaxed);
            std::mem::take(&mut *changed)
        };

        let outputs = &mut Vec::new();
        let prefetch =
            |numbers: &&[PartitionId]| prefetch::prefetch(numbers.iter().filter_map(|number| self.of(*number)));
        for &number in changed.chunks(apply::FRAMES_AHEAD).inspect(prefetch).flatten() {
            let Some(partition) = self.of(number) else { continue };
            partition.is_changed.store(false, Relaxed);
            let mut state = partition.state.lock();
            let PartitionState { replica: Some(replica), waiters, checkpoints, .. } = &mut *state else {
                continue;
            };

            self.transfers.inform(replica, now);
            replica.defer_resends(now, |peer| self.queues.of_partition(peer.node, number).is_congested());
            replica.flush(now, outputs);
            stats::add_checkpoint(checkpoints, now, replica);
            self.hand_out(number, outputs, |_| unreachable!("flush only produces messages to send"));

            // If there is no in-sync replica, the flush has committed everything.
            partition.committed.store(replica.commit(), Release);
            wake_committed(waiters, replica.commit());
            partition.is_unsettled.store(!is_settled(replica), Release);
        }
    }

    /// Clears the log positions recorded by earlier commands on this thread.
    pub(crate) fn begin_command() {
        RECORDED.with_borrow_mut(Vec::clear);
    }

    /// Adds a [`CommitWait`] for each entry that the current command recorded in a strong namespace. `range` locates
    /// the command's reply. Returns `true` if there were any entries.
    pub(crate) fn recorded(&self, range: std::ops::Range<usize>, commit_waits: &mut Vec<CommitWait>) -> bool {
        RECORDED.with_borrow_mut(|recorded| {
            if recorded.is_empty() {
                return false;
            }

            for (partition, LogPosition { term, seq }) in recorded.drain(..) {
                commit_waits.push(CommitWait {
                    partition,
                    term,
                    seq,
                    start: range.start,
                    end: range.end,
                    is_read: false,
                    hangs_up: false,
                });
            }
            true
        })
    }

    /// Dispatches the state machine's outputs in order. Queues messages, proposals and chunk requests, and passes all
    /// other outputs to `rest`.
    fn hand_out(&self, number: PartitionId, outputs: &mut Vec<ReplicaOutput>, mut rest: impl FnMut(ReplicaOutput)) {
        for output in outputs.drain(..) {
            match output {
                ReplicaOutput::Send(to, message) => {
                    let logical_time = self.invalidations.are_used().then(|| self.invalidations.clock());
                    let queue = self.queues.of_partition(to.node, number);
                    queue.push(|out| wire::encode(number, &message, logical_time, out));
                }
                ReplicaOutput::Propose { version, change } => {
                    let mut newest = self.proposals.newest.lock();
                    newest.insert(number, (version, change));
                    if newest.len() == 1 {
                        self.proposals.notify();
                    }
                }
                ReplicaOutput::ReadChunk { to, attempt, cursor } => {
                    self.chunks.lock().push_back(WantedChunk { partition: number, to, attempt, cursor });
                }
                ReplicaOutput::ReadUnreplicated { to, cursor } => {
                    self.unreplicated.lock().push_back(UnreplicatedChunk { partition: number, to, cursor });
                }
                // Nothing to do: the new configuration arrives through the metadata log without being requested.
                ReplicaOutput::FetchConfiguration => {}
                other => rest(other),
            }
        }
    }

    /// Takes the replica set changes that this node needs to propose to the metadata leader.
    pub fn take_proposals(&self) -> Vec<(PartitionId, u64, Proposal)> {
        let proposals = std::mem::take(&mut *self.proposals.newest.lock());
        let dirty = std::mem::take(&mut *self.proposals.dirty.lock());

        let changes = proposals.into_iter().map(|(number, (version, change))| (number, version, change));
        dirty.into_iter().map(|number| (number, 0, Proposal::MarkDirty)).chain(changes).collect()
    }

    /// Registers `wake` to be called when proposals become available. Only the first registration takes effect.
    pub fn on_proposal(&self, wake: Wake) {
        // Proposals have a single consumer, so a second registration is not expected.
        let _ = self.proposals.waker.set(wake);
    }

    /// Returns `true` if there are proposals waiting to be taken.
    pub fn has_proposals(&self) -> bool {
        !self.proposals.newest.lock().is_empty() || !self.proposals.dirty.lock().is_empty()
    }

    /// Returns whether the keys of `namespace` are sent to replicas.
    pub fn is_replicated(&self, namespace: NamespaceId) -> bool {
        self.kinds[usize::from(namespace.0)].load(Relaxed) & REPLICATED != 0
    }

    fn is_logged(&self, namespace: NamespaceId) -> bool {
        self.kind(namespace) & LOGGED != 0
    }

    /// Returns `true` if any namespace is unreplicated.
    fn has_uncopied(&self) -> bool {
        !is_broken(Rule::UnreplicatedKeysMove) && self.kinds.iter().any(|kind| kind.load(Relaxed) & REPLICATED == 0)
    }

    /// Returns whether the writes to `namespace` wait for the replicas.
    pub fn is_strong(&self, namespace: NamespaceId) -> bool {
        self.kind(namespace) & STRONG != 0
    }

    /// Returns `true` if any namespace is strong.
    #[inline]
    pub fn has_strong(&self) -> bool {
        self.has_strong.load(Relaxed)
    }

    /// Returns `true` if any namespace allows reads from replicas.
    #[inline]
    pub fn allows_replica_reads(&self) -> bool {
        self.allows_replica_reads.load(Relaxed)
    }

    /// Returns `true` if a replica may serve reads in `namespace`. `allowed` means that the client has opted in to
    /// replica reads.
    pub fn may_read_replicas(&self, namespace: NamespaceId, allowed: bool) -> bool {
        let kind = self.kind(namespace);
        kind & (REPLICATED | STRONG) == REPLICATED && (allowed || kind & ANY_REPLICA != 0)
    }

    /// Returns `true` if gateways read `namespace` from the replicas in their zone.
    pub fn reads_in_zone(&self, namespace: NamespaceId) -> bool {
        self.kind(namespace) & ZONE_REPLICA != 0
    }

    pub(crate) fn kind(&self, namespace: NamespaceId) -> u16 {
        self.kinds[usize::from(namespace.0)].load(Relaxed)
    }

    /// Returns the term in which this node is serving the partition, or 0 if it is not serving it.
    pub fn serving(&self, number: PartitionId) -> u64 {
        self.of(number).map_or(0, |partition| partition.serving.load(Acquire))
    }

    /// Returns `true` if this node's data for the partition counts as the primary's. Returns `false` for
    /// [`PROMOTION_WINDOW`] after the node stops serving, because a replica may have been promoted without this node
    /// knowing yet.
    pub fn is_primary(&self, number: PartitionId) -> bool {
        let was_idle = |partition: &Partition| {
            let ceased_at = Duration::from_nanos(partition.ceased_at.load(Relaxed));
            (self.clock.monotonic)().saturating_sub(ceased_at) >= PROMOTION_WINDOW
        };
        self.of(number).is_some_and(|partition| {
            partition.serving.load(Acquire) != 0 || partition.role.load(Acquire) == PRIMARY && was_idle(partition)
        })
    }

    /// Returns the number of in-sync nodes, including the primary, for a partition that this node serves.
    pub(crate) fn in_sync(&self, number: PartitionId) -> u8 {
        self.of(number).map_or(0, |partition| partition.in_sync.load(Relaxed))
    }

    /// Returns whether a key's current value is committed, is still waiting for replicas, or can no longer be
    /// confirmed. Call it after reading the key as the primary of `term`.
    pub(crate) fn key_commit_state(&self, number: PartitionId, term: u64, key: u64) -> CommitState {
        let Some(partition) = self.of(number) else { return CommitState::Lost };
        // This check follows the read. A successor is promoted only after this node stops serving, so the read was
        // still valid.
        if partition.serving.load(Acquire) == term && !partition.is_unsettled.load(Acquire) {
            return CommitState::Ready;
        }
        let state = partition.state.lock();
        let Some(replica) = state.replica.as_ref().filter(|_| partition.serving.load(Relaxed) == term) else {
            return CommitState::Lost;
        };
        let (of_term, round_end) = state.rounds.last_commit;
        match replica.read(Duration::ZERO, key).map(|seq| if of_term == term { seq.max(round_end) } else { seq }) {
            Ok(seq) if seq <= replica.commit() || is_broken(Rule::ReadsAreHeld) => CommitState::Ready,
            Ok(seq) => CommitState::Waiting(seq),
            Err(_) => CommitState::Lost,
        }
    }

    /// Returns the sequence number whose commit proves, without relying on clocks, that a read in `term` saw the latest
    /// value. Returns `None` if this node no longer serves in that term.
    pub(crate) fn confirm(&self, number: PartitionId, term: u64) -> Option<u64> {
        let partition = self.of(number)?;
        let mut state = partition.state.lock();
        if partition.serving.load(Relaxed) != term {
            return None;
        }
        let seq = state.replica.as_mut()?.confirm(Duration::ZERO).ok()?;
        partition.is_unsettled.store(true, Relaxed);
        drop(state);
        partition.raise(&partition.is_busy);
        self.note_changed(number, partition);
        Some(seq)
    }

    /// Counts the in-sync replicas that have acknowledged entry `seq`. If `term` is 0 or is not the current term, uses
    /// the last entry of the log instead.
    pub fn reached(&self, number: PartitionId, term: u64, seq: u64) -> Reached {
        self.pacing.suspend((self.clock.monotonic)());
        let Some(partition) = self.of(number) else { return Reached { term, seq, replicas: 0 } };
        let state = partition.state.lock();
        let serving = partition.serving.load(Relaxed);
        let Some(replica) = state.replica.as_ref().filter(|_| serving != 0) else {
            return Reached { term, seq, replicas: 0 };
        };
        let end = replica.last().seq;
        let (term, seq) = if term == serving { (term, seq.min(end)) } else { (serving, end) };
        let has_it = |lag: &Lag| lag.sync_state == SyncState::InSync && lag.unacknowledged <= end - seq;
        Reached { term, seq, replicas: replica.lags().filter(has_it).count() as u64 }
    }

    /// Returns the state of the log entry that `wait` refers to.
    pub fn commit_state(&self, wait: &CommitWait) -> CommitState {
        match wait.partition {
            DISK => return self.disk_writes.state(wait),
            LOG => return self.write_log.state(wait),
            EVENTS if self.events.deliveries.is_settled(wait.seq) => return CommitState::Ready,
            EVENTS => return CommitState::Waiting(wait.seq),
            _ => {}
        }

        let Some(partition) = self.of_term(wait.partition, wait.term) else { return CommitState::Lost };
        if is_broken(Rule::WritesAreHeld) {
            return CommitState::Ready;
        }
        // Reading `committed` between two checks of `serving` guarantees that it belongs to this term, because
        // `serving` is set to 0 before anything else changes for a new term.
        let serves = || partition.serving.load(Acquire) == wait.term;
        if serves() && partition.committed.load(Acquire) >= wait.seq && serves() {
            return CommitState::Ready;
        }
        let state = partition.state.lock();
        let had_all = state.ended.0 == wait.term && wait.seq <= state.ended.1;
        let Some(replica) = &state.replica else {
            let on_disk = self.wait_for_pending(&state.stream, wait.seq).map(|wait| self.write_log.state(&wait));
            return if had_all { on_disk.unwrap_or(CommitState::Ready) } else { CommitState::Lost };
        };
        if replica.configuration().term == wait.term && replica.is_primary() {
            return if wait.seq <= replica.commit() { CommitState::Ready } else { CommitState::Waiting(wait.seq) };
        }
        // Entries that were committed before the term ended survive into the next term.
        if had_all { CommitState::Ready } else { CommitState::Lost }
    }

    /// Calls `wake` when `wait` is committed or lost, or immediately if it already is.
    pub fn wait_for(&self, wait: &CommitWait, wake: Wake) {
        match wait.partition {
            DISK => return self.disk_writes.wait_for(wait, wake),
            LOG => return self.write_log.wait_for(wait, wake),
            EVENTS => return self.events.deliveries.wait_for(wait.seq, wake),
            _ => {}
        }

        if let Some(partition) = self.of(wait.partition) {
            let mut state = partition.state.lock();
            let waits = state.replica.as_ref().is_some_and(|replica| {
                replica.is_primary() && replica.configuration().term == wait.term && replica.commit() < wait.seq
            });
            if waits {
                state.waiters.push((wait.seq, wake));
                self.pacing.hurry();
                return;
            }
            if state.replica.is_none() && state.ended.0 == wait.term {
                return self.wake_when_logged(&state.stream, wait.seq, wake);
            }
        }
        wake();
    }
}

fn wake_committed(waiters: &mut Vec<(u64, Wake)>, commit: u64) {
    waiters.retain(|(seq, wake)| {
        let waits = *seq > commit;
        if !waits {
            wake();
        }
        waits
    });
}

/// Returns `true` if this node is the primary and its whole log is committed, so that any stored value may be returned
/// to clients.
fn is_settled(replica: &Replica) -> bool {
    replica.is_primary() && replica.commit() == replica.last().seq
}
