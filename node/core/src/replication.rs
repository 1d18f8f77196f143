//! Copies of partitions on this node: each partition's replication machine, between the engine and the other nodes.
//!
//! ```text
//!  command ─► engine ─ before each change ─► record ─► the partition's log
//!                                                         │ flush, after a batch
//!  other node ◄─ its Queue ◄─────────────────────────── Append
//!  other node ─► receive ─► Ack ─► committed ─► held replies go out
//!                       └─► Append ─► log ─► applied to the engine once committed
//! ```
//!
//! The engine tells what it is about to change, under its stripe's lock; so a partition's log has its changes in the order they
//! were made, expiry and eviction included. What the log is for and how it is kept is in [`dcache_cluster::replication`];
//! here its outputs are carried out.
//!
//! | lock | held while | taken before |
//! |---|---|---|
//! | `order`, of a partition | a message or a new configuration is worked off | `stagings` |
//! | `stagings`, of a partition | what other copies did is done | the stripes' |
//! | the stripes', in the engine | a change is made | `state` |
//! | `state`, of a partition | its machine is stepped | the queues' |
//!
//! Left out: sockets, and when it is decided who serves what (`failover` in `cluster`).

mod apply;
pub mod commit_wait;
mod comparing;
mod disk_recovery;
pub mod effect;
mod freshness;
pub(crate) mod guard;
mod loading;
pub mod persistence_hook;
pub mod queue;
pub mod saving;
mod staging;
mod stale;
mod stats;
mod steps;
#[cfg(test)]
mod tests;
mod throttle;
mod walk;
mod warm_restart;
mod wire;
pub(crate) mod written;

use crate::clients::Wake;
use crate::time::Clock;
use bytes::BytesMut;
use commit_wait::{CommitState, CommitWait};
use comparing::Comparing;
use dcache_cluster::failover::Change as Proposal;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::{Lag, Replica, ReplicaOutput, SyncState};
use dcache_engine::{Cause, EntryChange, Invalidations, Journal, NamespaceId, Tags};
use dcache_keyspace::events::{EventClass, Events, KeyEvent};
use dcache_protocol::level::level_first;
use dcache_protocol::namespace::{DATABASES, PINNED};
use dcache_protocol::{NodeId, PartitionId, SLOTS, SlotRange};
use effect::Effect;
use freshness::ReplicaFreshness;
use parking_lot::Mutex;
use persistence_hook::PersistenceHookSlot;
use queue::Queues;
use saving::Tap;
use staging::Stagings;
use stale::StaleSweep;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use throttle::Throttle;
use warm_restart::AwaitedFromDisk;

/// How much memory the partitions' logs may take.
#[derive(Clone, Copy, Debug)]
struct LogBounds {
    /// What all partitions together keep for copies that come back, about.
    backlog_bytes: u64,
    /// At which a copy that does not keep up is not waited for any more: of all partitions together, and of one alone while all
    /// together have less.
    bytes_max: u64,
    bytes_max_each: u64,
}

impl LogBounds {
    /// Parts of the node's memory, up to what is of use on large ones.
    fn new(memory_bytes: u64) -> LogBounds {
        LogBounds {
            backlog_bytes: (memory_bytes / 32).min(64 << 20),
            bytes_max: (memory_bytes / 8).clamp(8 << 20, 256 << 20),
            bytes_max_each: (memory_bytes / 32).clamp(1 << 20, 4 << 20),
        }
    }
}

/// Small effects of a partition lie in pieces of memory of so many bytes, which go when the last of them is forgotten.
const EFFECT_BUFFER_BYTES: usize = 4096;

/// How long eventual reads wait after a primary stops serving for a switchover. Its successor may accept writes before
/// this node learns of the promotion, which takes a few hundred milliseconds under load. Without a quorum the switchover
/// never completes, so reads resume after this time.
const PROMOTION_WINDOW: Duration = Duration::from_secs(1);

/// Bits of a namespace's kind.
const REPLICATED: u8 = 1;
const STRONG: u8 = 2;
/// Strong, and reads are confirmed by all copies in sync.
const CONFIRM: u8 = 4;
/// Eventual, and any copy that is new enough answers reads.
const ANY_REPLICA: u8 = 8;
/// Eventual, and written to without a lease.
const MINORITY: u8 = 16;
/// Its keys go to disk when the node stops, and also while it runs.
const SAVED: u8 = 32;
const SAVED_WHILE_RUNNING: u8 = 64;

/// What this node is to a partition.
const NOTHING: u8 = 0;
const BACKUP: u8 = 1;
const PRIMARY: u8 = 2;

/// All partitions' copies on this node.
#[derive(Debug)]
pub struct Replication {
    clock: Clock,
    /// Of this node's engine.
    invalidations: Arc<Invalidations>,
    /// For what the engine lets go.
    events: Arc<Events>,
    /// Made when the cluster is known: the number of partitions never changes.
    partitions: OnceLock<Partitions>,
    /// Before it is: those of a node that stands alone, which nobody has a copy of.
    standalone: OnceLock<Partitions>,
    /// What the partitions' machines know of. LOCK: before all others here.
    configured: Mutex<Option<Arc<Metadata>>>,
    /// The cluster's.
    level: AtomicU16,
    /// By namespace id.
    kinds: [AtomicU8; 256],
    allows_replica_reads: AtomicBool,
    /// Partitions with something to send.
    changed: Mutex<Vec<PartitionId>>,
    has_changed: AtomicBool,
    proposals: Proposals,
    /// Of files that partitions are written to.
    persistence_hook: PersistenceHookSlot,
    /// Generations of the files that there were at the start.
    files: Mutex<BTreeMap<PartitionId, u64>>,
    chunks: Mutex<VecDeque<WantedChunk>>,
    unreplicated: Mutex<VecDeque<UnreplicatedChunk>>,
    /// Of what goes along with partitions that move.
    throttle: Throttle,
    /// What is to go to other nodes.
    pub queues: Queues,
    freshness: ReplicaFreshness,
    taken_over: AtomicU64,
    discarded: AtomicU64,
    syncs: stats::Syncs,
    log_bounds: LogBounds,
    /// Bytes of all partitions' logs, as of the last step of each.
    log_bytes: AtomicU64,
}

/// Changes of copies to be brought to the metadata leader.
#[derive(Default)]
struct Proposals {
    /// Of each partition.
    newest: Mutex<BTreeMap<PartitionId, (u64, Proposal)>>,
    /// Tells whoever takes them of the first.
    waker: OnceLock<Wake>,
}

impl std::fmt::Debug for Proposals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proposals").field("newest", &self.newest).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Partitions {
    slots_each: u16,
    list: Box<[Partition]>,
}

/// A piece of a full sync that somebody waits for.
#[derive(Clone, Copy, Debug)]
struct WantedChunk {
    partition: PartitionId,
    to: Member,
    attempt: u64,
    cursor: Option<u64>,
}

/// A piece of what is not copied and goes along with a partition that moves.
#[derive(Clone, Copy, Debug)]
struct UnreplicatedChunk {
    partition: PartitionId,
    to: Member,
    cursor: Option<u64>,
}

/// One partition's copy here, if there is one.
#[derive(Debug)]
struct Partition {
    slots: SlotRange,
    /// The term in which this node serves it; 0: it does not, or not now.
    serving: AtomicU64,
    /// When it ceased to be served here though this is still the primary, as before another copy takes over; nanoseconds of the monotonic
    /// clock.
    ceased_at: AtomicU64,
    role: AtomicU8,
    /// The generation in which this node serves it with no other copies, so without a log; 0: it does not.
    alone: AtomicU64,
    /// It is on its way to other nodes, and how far, in percent of what is to be read.
    is_moving: AtomicBool,
    progress: AtomicU8,
    /// It is on its way here, with what is in no other copy.
    is_goal: AtomicBool,
    /// For whom what is done in namespaces without copies is recorded too, since the partition goes there; 0: for nobody.
    addressee: AtomicU64,
    /// Members in sync, this one included.
    in_sync: AtomicU8,
    /// How far the log is committed, in the term in which this node serves it.
    committed: AtomicU64,
    /// Whose answer committed the last of it; 0: nobody's yet.
    committed_by: AtomicU64,
    /// An entry of the log may be uncommitted.
    is_unsettled: AtomicBool,
    /// As a backup it has all that its primary had when it was asked then ([`freshness`]); 0: of no known age.
    fresh_at: AtomicU64,
    /// Steps whose changes are on their way into the store.
    is_applying: AtomicBool,
    /// It is in the list of those with something to send.
    is_changed: AtomicBool,
    /// A tick may have something to do.
    is_busy: AtomicBool,
    /// Its part of [`Replication::log_bytes`].
    log_bytes: AtomicU64,
    /// What is being dropped; none: nothing. LOCK: taken before the stripes'.
    stale: Mutex<Option<StaleSweep>>,
    has_stale: AtomicBool,
    /// Changes are kept for the file that is being written.
    is_tapped: AtomicBool,
    /// It was read from this node's disk, and is not served yet.
    is_recovered: AtomicBool,
    /// Its machine begins once this was read from disk. LOCK: taken last.
    awaited: Mutex<Option<AwaitedFromDisk>>,
    order: Mutex<()>,
    /// Who is told of changes to its slots. LOCK: taken after `order`, and before the stripes' and `state`.
    roles: Mutex<()>,
    /// What comes in parts and is not whole yet. LOCK: taken under `order`, and before the stripes'.
    stagings: Mutex<Stagings>,
    state: Mutex<PartitionState>,
}

#[derive(Default)]
struct PartitionState {
    replica: Option<Replica>,
    /// Whom to wake when a seq is committed.
    waiters: Vec<(u64, Wake)>,
    /// The term that ended last here, and how far it was committed.
    ended: (u64, u64),
    /// While other copies lack something: moments, and the last seq recorded about then, in order.
    checkpoints: VecDeque<(Duration, u64)>,
    /// Once it has this seq in its store, it is as new as its primary was when it was asked.
    awaited_level: Option<(u64, u64)>,
    /// Where the next effects are written.
    buffer: BytesMut,
    outputs: Vec<ReplicaOutput>,
    tap: Option<Tap>,
    comparing: Comparing,
}

impl std::fmt::Debug for PartitionState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State").field("replica", &self.replica).finish_non_exhaustive()
    }
}

thread_local! {
    /// What the command that runs on this thread had recorded in strong namespaces.
    static RECORDED: RefCell<Vec<(PartitionId, LogPosition)>> = const { RefCell::new(Vec::new()) };
}

/// How far a partition's log is, and how many copies have that.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reached {
    pub term: u64,
    pub seq: u64,
    pub replicas: u64,
}

/// An entry of a partition's log: its seq, in the term in which it was appended.
#[derive(Clone, Copy, Debug)]
struct LogPosition {
    term: u64,
    seq: u64,
}

impl Journal for Replication {
    fn gone(&self, database: u16, key: &[u8], cause: Cause) {
        let (class, name) = match cause {
            Cause::Deleted => return,
            Cause::Expired => (EventClass::EXPIRED, "expired"),
            Cause::Invalidated => (EventClass::GENERIC, "del"),
            Cause::Evicted => (EventClass::EVICTED, "evicted"),
        };
        // What memcached's clients have beside a value goes with it, and is no key.
        let database = database & !PINNED;
        if database < DATABASES && self.events.is_of_use(class) {
            self.events.note(KeyEvent { class, name, database, key: key.into(), by: 0 });
        }
    }

    fn stale(&self, database: u16, key: &[u8]) {
        let (class, database) = (EventClass::STALE, database & !PINNED);
        if database < DATABASES && self.events.is_of_use(class) {
            self.events.note(KeyEvent { class, name: "stale", database, key: key.into(), by: 0 });
        }
    }

    fn fields_gone(&self, database: u16, key: &[u8], is_last: bool) {
        let events = [(EventClass::HASH, "hexpired"), (EventClass::GENERIC, "del")];
        for (class, name) in events.into_iter().take(1 + usize::from(is_last)) {
            if self.events.is_of_use(class) {
                self.events.note(KeyEvent { class, name, database: database % DATABASES, key: key.into(), by: 0 });
            }
        }
    }

    /// Called by the engine before it changes an entry of a slot of which this node holds a copy.
    fn record(&self, slot: u16, change: EntryChange<'_>) -> bool {
        let Some((number, partition)) = self.of_slot(slot) else { return true };
        let mut ops = Vec::new();
        let mut tags_of_value = Tags::NONE;
        let (namespace, key, effect, is_selected) = match change {
            EntryChange::Set { database, key, hash, value, expires_at_ms, tags, namespace } => {
                tags_of_value = tags;
                (namespace, hash, Effect::set((database, slot), key, value, expires_at_ms, &mut ops), true)
            }
            EntryChange::Tags { database, key, hash, tags, namespace } => {
                (namespace, hash, Effect::Tags { database, slot, key, tags }, true)
            }
            EntryChange::Edit { database, key, hash, ops, namespace } => {
                (namespace, hash, Effect::Edit { database, slot, key, ops }, true)
            }
            EntryChange::Splice { database, key, hash, at, bytes, namespace } => {
                (namespace, hash, Effect::Splice { database, slot, key, at, bytes }, true)
            }
            EntryChange::Expiry { database, key, hash, expires_at_ms, namespace } => {
                (namespace, hash, Effect::Expiry { database, slot, key, expires_at_ms }, true)
            }
            EntryChange::Remove { database, key, hash, namespace, cause } => {
                (namespace, hash, Effect::Remove { database, slot, key }, cause != Cause::Evicted)
            }
        };
        let effect = (tags_of_value, effect);
        let role = partition.role.load(Relaxed);
        if role == NOTHING {
            // Its copies were given up a moment ago, or it has none and is being written to disk.
            let serves = partition.alone.load(Acquire) != 0;
            if serves {
                partition.tap_unlogged(effect);
            }
            return serves;
        }
        if role == BACKUP {
            // There was no room for anything else.
            partition.fresh_at.store(0, Relaxed);
            match &mut partition.state.lock().replica {
                Some(replica) => replica.note_lossy(),
                None => partition.spoil_awaited(),
            }
            return true;
        }
        let kind = self.kinds[usize::from(namespace.0)].load(Relaxed);
        let is_expiry = matches!(change, EntryChange::Remove { cause: Cause::Expired, .. });
        if is_expiry && is_broken(Rule::ExpiryIsLogged) {
            return true;
        }
        if kind & REPLICATED == 0 {
            return match partition.addressee.load(Acquire) {
                0 => {
                    let serves = partition.serving.load(Acquire) != 0;
                    if serves {
                        partition.tap_unlogged(effect);
                    }
                    serves
                }
                node => self.append(number, partition, None, Some(NodeId(node)), effect).is_some(),
            };
        }
        let is_strong = kind & STRONG != 0;
        let Some(position) = self.append(number, partition, is_strong.then_some(key), None, effect) else {
            return false;
        };
        if is_strong && is_selected {
            RECORDED.with_borrow_mut(|recorded| recorded.push((number, position)));
        }
        true
    }
}

impl Replication {
    pub(crate) fn new(
        clock: Clock,
        memory_bytes: u64,
        invalidations: Arc<Invalidations>,
        events: Arc<Events>,
    ) -> Replication {
        Replication {
            clock,
            invalidations,
            events,
            partitions: OnceLock::new(),
            standalone: OnceLock::new(),
            configured: Mutex::default(),
            level: AtomicU16::new(level_first()),
            kinds: [const { AtomicU8::new(0) }; 256],
            allows_replica_reads: AtomicBool::new(false),
            changed: Mutex::default(),
            has_changed: AtomicBool::new(false),
            proposals: Proposals::default(),
            persistence_hook: PersistenceHookSlot::default(),
            files: Mutex::default(),
            chunks: Mutex::default(),
            unreplicated: Mutex::default(),
            throttle: Throttle::default(),
            queues: Queues::new(memory_bytes),
            freshness: ReplicaFreshness::default(),
            taken_over: AtomicU64::new(0),
            discarded: AtomicU64::new(0),
            syncs: stats::Syncs::default(),
            log_bounds: LogBounds::new(memory_bytes),
            log_bytes: AtomicU64::new(0),
        }
    }

    /// Counts a partition's log, and has it forget what it may; none: it has none any more.
    fn trim(&self, partition: &Partition, replica: Option<&mut Replica>) {
        let LogBounds { backlog_bytes, bytes_max, bytes_max_each } = self.log_bounds;
        let partitions = self.partitions.get().map_or(1, |all| all.list.len() as u64);
        let now = replica.map_or(0, |replica| {
            let share = bytes_max / partitions;
            let is_full = self.log_bytes.load(Relaxed) > bytes_max;
            replica.trim(backlog_bytes / partitions, if is_full { share } else { share.max(bytes_max_each) });
            replica.log_bytes()
        });
        let before = partition.log_bytes.swap(now, Relaxed);
        // Two's complement addition makes a decrease of an increase by the wrapped difference.
        self.log_bytes.fetch_add(now.wrapping_sub(before), Relaxed);
    }

    fn of_slot(&self, slot: u16) -> Option<(PartitionId, &Partition)> {
        let partitions = self.partitions.get().or_else(|| self.standalone.get())?;
        let number = slot / partitions.slots_each;
        Some((PartitionId(number), partitions.list.get(usize::from(number))?))
    }

    fn of(&self, number: PartitionId) -> Option<&Partition> {
        self.partitions.get().or_else(|| self.standalone.get())?.list.get(number.index())
    }

    /// Appends to the log of a partition this node serves; none: it does not, and nothing may be changed.
    fn append(
        &self,
        number: PartitionId,
        partition: &Partition,
        key: Option<u64>,
        addressee: Option<NodeId>,
        (tags, effect): (Tags<'_>, Effect<'_>),
    ) -> Option<LogPosition> {
        let length = effect.len_max() + effect::tags_len(tags) + addressee.map_or(0, |_| effect::addressee_len());
        let large = (length > EFFECT_BUFFER_BYTES / 4).then(|| {
            let mut bytes = Vec::with_capacity(length);
            addressee.into_iter().for_each(|node| effect::put_addressee(node, &mut bytes));
            effect::put_tags(tags, &mut bytes);
            effect.encode(&mut bytes);
            bytes.into()
        });
        let mut state = partition.state.lock();
        if partition.serving.load(Relaxed) == 0 {
            return None;
        }
        // The lease is looked at once a batch, by the session.
        let PartitionState { replica, buffer, tap, .. } = &mut *state;
        let bytes = large.unwrap_or_else(|| {
            if buffer.capacity() < length {
                *buffer = BytesMut::with_capacity(EFFECT_BUFFER_BYTES);
            }
            addressee.into_iter().for_each(|node| effect::put_addressee(node, buffer));
            effect::put_tags(tags, buffer);
            effect.encode(buffer);
            buffer.split().freeze()
        });
        let replica = replica.as_mut()?;
        let tapped = tap.is_some().then(|| bytes.clone());
        let seq = replica.write(Duration::ZERO, key, bytes).ok()?;
        Partition::tap(tap, tapped.iter());
        let position = LogPosition { term: replica.configuration().term, seq };
        partition.is_unsettled.store(true, Relaxed);
        drop(state);
        partition.is_busy.store(true, Relaxed);
        self.note_changed(number, partition);
        Some(position)
    }

    fn note_changed(&self, number: PartitionId, partition: &Partition) {
        if !partition.is_changed.swap(true, Relaxed) {
            self.changed.lock().push(number);
            self.has_changed.store(true, Release);
        }
    }

    /// Whether anything was recorded that is not sent yet.
    pub fn has_changed(&self) -> bool {
        self.has_changed.load(Acquire)
    }

    /// Puts what was recorded into the queues of the nodes it is for.
    pub fn flush(&self) {
        if !self.has_changed() {
            return;
        }
        let changed = {
            let mut changed = self.changed.lock();
            self.has_changed.store(false, Relaxed);
            std::mem::take(&mut *changed)
        };
        let now = (self.clock.monotonic)();
        for number in changed {
            let Some(partition) = self.of(number) else { continue };
            partition.is_changed.store(false, Relaxed);
            let mut state = partition.state.lock();
            let PartitionState { replica: Some(replica), waiters, outputs, checkpoints, .. } = &mut *state else {
                continue;
            };
            replica.flush(now, outputs);
            stats::add_checkpoint(checkpoints, now, replica);
            self.hand_out(number, outputs, |_| unreachable!("a flush only sends"));
            // With no other copy in sync all of it is committed now.
            partition.committed.store(replica.commit(), Release);
            wake_committed(waiters, replica.commit());
            partition.is_unsettled.store(!is_settled(replica), Release);
        }
    }

    /// Forgets what earlier commands of this thread recorded.
    pub(crate) fn begin_command() {
        RECORDED.with_borrow_mut(Vec::clear);
    }

    /// What the command that ran on this thread recorded in strong namespaces, as holds for its reply.
    pub(crate) fn recorded(&self, range: std::ops::Range<usize>, commit_waits: &mut Vec<CommitWait>) -> bool {
        RECORDED.with_borrow_mut(|recorded| {
            let any = !recorded.is_empty();
            for (partition, LogPosition { term, seq }) in recorded.drain(..) {
                commit_waits.push(CommitWait {
                    partition,
                    term,
                    seq,
                    start: range.start,
                    end: range.end,
                    is_read: false,
                });
            }
            any
        })
    }

    /// Sends to the queues, keeps proposals and wanted pieces, and hands everything else to `rest`, in order.
    fn hand_out(&self, number: PartitionId, outputs: &mut Vec<ReplicaOutput>, mut rest: impl FnMut(ReplicaOutput)) {
        for output in outputs.drain(..) {
            match output {
                ReplicaOutput::Send(to, message) => {
                    let level = self.level.load(Relaxed);
                    let logical_time = (self.invalidations.are_used() && !is_broken(Rule::ClockIsReplicated))
                        .then(|| self.invalidations.clock());
                    self.queues.of(to.node).push(|out| wire::encode(number, &message, level, logical_time, out));
                }
                ReplicaOutput::Propose { version, change } => {
                    let mut newest = self.proposals.newest.lock();
                    newest.insert(number, (version, change));
                    if newest.len() == 1 {
                        self.proposals.waker.get().into_iter().for_each(|notify| notify());
                    }
                }
                ReplicaOutput::ReadChunk { to, attempt, cursor } => {
                    self.chunks.lock().push_back(WantedChunk { partition: number, to, attempt, cursor });
                }
                ReplicaOutput::ReadUnreplicated { to, cursor } => {
                    self.unreplicated.lock().push_back(UnreplicatedChunk { partition: number, to, cursor });
                }
                // The metadata log brings it by itself.
                ReplicaOutput::FetchConfiguration => {}
                other => rest(other),
            }
        }
    }

    /// Changes of partitions' copies that this node asks the metadata leader for.
    pub fn take_proposals(&self) -> Vec<(PartitionId, u64, Proposal)> {
        let proposals = std::mem::take(&mut *self.proposals.newest.lock());
        proposals.into_iter().map(|(number, (version, change))| (number, version, change)).collect()
    }

    /// Has `wake` called when there is something to take; once in the node's life.
    pub fn on_proposal(&self, wake: Wake) {
        // A second one would be a second taker, of which there is none.
        let _ = self.proposals.waker.set(wake);
    }

    pub fn has_proposals(&self) -> bool {
        !self.proposals.newest.lock().is_empty()
    }

    pub(crate) fn is_replicated(&self, namespace: NamespaceId) -> bool {
        self.kinds[usize::from(namespace.0)].load(Relaxed) & REPLICATED != 0
    }

    /// Whether any namespace has no copies.
    fn has_uncopied(&self) -> bool {
        !is_broken(Rule::UnreplicatedKeysMove) && self.kinds.iter().any(|kind| kind.load(Relaxed) & REPLICATED == 0)
    }

    pub(crate) fn is_strong(&self, namespace: NamespaceId) -> bool {
        self.kind(namespace) & STRONG != 0
    }

    /// Whether any namespace lets copies answer.
    #[inline]
    pub(crate) fn allows_replica_reads(&self) -> bool {
        self.allows_replica_reads.load(Relaxed)
    }

    /// Whether copies may answer reads of a namespace; `allowed`: whoever reads does not mind.
    pub(crate) fn may_read_replicas(&self, namespace: NamespaceId, allowed: bool) -> bool {
        let kind = self.kind(namespace);
        kind & (REPLICATED | STRONG) == REPLICATED && (allowed || kind & ANY_REPLICA != 0)
    }

    pub(crate) fn kind(&self, namespace: NamespaceId) -> u8 {
        self.kinds[usize::from(namespace.0)].load(Relaxed)
    }

    /// The term in which this node serves a partition now; 0: it does not.
    pub(crate) fn serving(&self, number: PartitionId) -> u64 {
        self.of(number).map_or(0, |partition| partition.serving.load(Acquire))
    }

    /// Whether what this node has of a partition is what its primary has. Not for a moment after it ceased to serve it: another one may
    /// have taken over, and this node not have heard of it yet.
    pub(crate) fn is_primary(&self, number: PartitionId) -> bool {
        let was_idle = |partition: &Partition| {
            let ceased_at = Duration::from_nanos(partition.ceased_at.load(Relaxed));
            (self.clock.monotonic)().saturating_sub(ceased_at) >= PROMOTION_WINDOW
        };
        self.of(number).is_some_and(|partition| {
            partition.serving.load(Acquire) != 0 || partition.role.load(Acquire) == PRIMARY && was_idle(partition)
        })
    }

    /// Members in sync of a partition this node serves.
    pub(crate) fn in_sync(&self, number: PartitionId) -> u8 {
        self.of(number).map_or(0, |partition| partition.in_sync.load(Relaxed))
    }

    /// What a key's present value waits for, told after it was read in that term.
    pub(crate) fn key_commit_state(&self, number: PartitionId, term: u64, key: u64) -> CommitState {
        let Some(partition) = self.of(number) else { return CommitState::Lost };
        // Looked at after the read: whoever took over did so after this node had stopped serving.
        if partition.serving.load(Acquire) == term && !partition.is_unsettled.load(Acquire) {
            return CommitState::Ready;
        }
        let state = partition.state.lock();
        let Some(replica) = state.replica.as_ref().filter(|_| partition.serving.load(Relaxed) == term) else {
            return CommitState::Lost;
        };
        match replica.read(Duration::ZERO, key) {
            Ok(seq) if seq <= replica.commit() || is_broken(Rule::ReadsAreHeld) => CommitState::Ready,
            Ok(seq) => CommitState::Waiting(seq),
            Err(_) => CommitState::Lost,
        }
    }

    /// The seq that must be committed for what was read in a term to be the newest, whatever the clocks say; none: it was not.
    pub(crate) fn confirm(&self, number: PartitionId, term: u64) -> Option<u64> {
        let partition = self.of(number)?;
        let mut state = partition.state.lock();
        if partition.serving.load(Relaxed) != term {
            return None;
        }
        let seq = state.replica.as_mut()?.confirm(Duration::ZERO).ok()?;
        partition.is_unsettled.store(true, Relaxed);
        drop(state);
        partition.is_busy.store(true, Relaxed);
        self.note_changed(number, partition);
        Some(seq)
    }

    /// How many other copies have acknowledged an entry of a partition served here; in another term, or with term 0, the last
    /// one there is now.
    pub(crate) fn reached(&self, number: PartitionId, term: u64, seq: u64) -> Reached {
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

    /// How it stands with what a reply waits for.
    pub fn commit_state(&self, wait: &CommitWait) -> CommitState {
        let Some(partition) = self.of(wait.partition) else { return CommitState::Lost };
        if is_broken(Rule::WritesAreHeld) {
            return CommitState::Ready;
        }
        // What is read between two looks at the term is of that term: it is set to 0 before anything else of another one.
        let serves = || partition.serving.load(Acquire) == wait.term;
        if serves() && partition.committed.load(Acquire) >= wait.seq && serves() {
            return CommitState::Ready;
        }
        let state = partition.state.lock();
        let had_all = state.ended.0 == wait.term && wait.seq <= state.ended.1;
        let Some(replica) = &state.replica else { return if had_all { CommitState::Ready } else { CommitState::Lost } };
        if replica.configuration().term == wait.term && replica.is_primary() {
            return if wait.seq <= replica.commit() { CommitState::Ready } else { CommitState::Waiting(wait.seq) };
        }
        // What every copy in sync had before the term ended is in the next one.
        if had_all { CommitState::Ready } else { CommitState::Lost }
    }

    /// Calls `wake` when it stands otherwise with a hold.
    pub fn wait_for(&self, wait: &CommitWait, wake: Wake) {
        if let Some(partition) = self.of(wait.partition) {
            let mut state = partition.state.lock();
            let waits = state.replica.as_ref().is_some_and(|replica| {
                replica.is_primary() && replica.configuration().term == wait.term && replica.commit() < wait.seq
            });
            if waits {
                state.waiters.push((wait.seq, wake));
                return;
            }
        }
        wake();
    }
}

impl Partitions {
    fn new(count: u16) -> Partitions {
        let list = (0..count).map(|number| Partition::new(PartitionId(number).slots(count))).collect();
        Partitions { slots_each: SLOTS / count, list }
    }
}

impl Partition {
    fn new(slots: SlotRange) -> Partition {
        Partition {
            slots,
            serving: AtomicU64::new(0),
            ceased_at: AtomicU64::new(0),
            role: AtomicU8::new(NOTHING),
            alone: AtomicU64::new(0),
            is_moving: AtomicBool::new(false),
            progress: AtomicU8::new(0),
            is_goal: AtomicBool::new(false),
            addressee: AtomicU64::new(0),
            in_sync: AtomicU8::new(0),
            committed: AtomicU64::new(0),
            fresh_at: AtomicU64::new(0),
            is_applying: AtomicBool::new(false),
            is_unsettled: AtomicBool::new(false),
            is_changed: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            committed_by: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            stale: Mutex::default(),
            has_stale: AtomicBool::new(false),
            is_tapped: AtomicBool::new(false),
            is_recovered: AtomicBool::new(false),
            awaited: Mutex::default(),
            order: Mutex::default(),
            roles: Mutex::default(),
            stagings: Mutex::default(),
            state: Mutex::default(),
        }
    }

    fn slots(&self) -> RangeInclusive<u16> {
        self.slots.first.number()..=self.slots.last.number()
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

/// Whether all that the store says may be told.
fn is_settled(replica: &Replica) -> bool {
    replica.is_primary() && replica.commit() == replica.last().seq
}
