//! The replication state machine of one partition on one node: its log of effects, the replicas' progress, and the
//! commit rule.
//!
//! ```text
//! primary:  write ─► log ─► Append to the peers ─► Ack ─► committed once all in-sync members have it ─► reply
//! replica:  Append ─► log ─► Ack; applied to the store only once committed, so a truncated tail was never applied
//! learner:  Behind ─► Chunk, Chunk … of the primary's store, plus its log from the start of the sync ─► Ack
//! ```
//!
//! # Commits and reads
//!
//! An acknowledged entry is on every in-sync member, and only those can become primary, so durability does not depend
//! on clocks. Reads rely on the primary's lease. Commits wait for a joining member even before its addition to the
//! in-sync set is committed, so it can never be promoted without an acknowledged entry. A new primary cannot know
//! whether the entries beyond its commit point were acknowledged, so it keeps them, and reads wait until they are
//! committed.
//!
//! # Full sync
//!
//! A full sync does not pause the store. The primary keeps writing while chunks are read, and the log from before the
//! first chunk is applied on top of them. Effects are absolute (a whole value, or a removal), so replaying one that a
//! chunk already contains is harmless. The stores converge once the log is applied up to the last chunk. Until then the
//! learner's store is inconsistent and may contain effects that never commit, so it is not used, and a change of term
//! aborts the sync. A chunk that is older than the entries already applied would restore old values, so it aborts the
//! sync too.
//!
//! Nodes learn of configuration changes at different times. A lagging node may still hold an abandoned replica, which
//! it will drop before building a new one. A learner is therefore admitted only once it has reached the primary's
//! configuration version.
//!
//! # Lossy replicas
//!
//! A *lossy* replica has evicted keys on its own, and would report misses for keys that other replicas hold. If
//! promoted, it does not serve until it is the only in-sync member. It then restarts its log at a position that no
//! other replica has. This forces them all into a full sync, so a key that was reported missing cannot reappear.
//!
//! That is acceptable only for keys that may be evicted. A replica that lacks other keys is *incomplete*, and gives up
//! its place instead (`replication/incomplete.rs`).
//!
//! # Scope
//!
//! The protocol follows PacificA (Lin et al., 2008) and Viewstamped Replication Revisited (Liskov, Cowling, 2012). The
//! committed configuration is in [`crate::failover`].
//!
//! The machine is pure. The caller supplies messages and the time, and performs each [`ReplicaOutput`] in order. The
//! caller also owns the store, the transport, the limit on concurrent syncs, and the lease duration.
//!
//! In debug builds each rule can be disabled, to prove that the simulator detects the violation.

mod backup;
mod dirty;
mod incomplete;
mod log;
mod moving;
mod primary;
#[cfg(test)]
mod tests;

use crate::failover::{Change, Configuration, Member};
use bytes::Bytes;
use dcache_protocol::FailureTimeout;
use dirty::Dirty;
use log::Log;
use moving::Carry;
use primary::ReplicaProgress;
use std::time::Duration;

pub use primary::{Lag, SyncState};

/// The encoded effect of a write, which replicas replay. It contains absolute values and times, so replay is
/// deterministic. An empty effect is a no-op.
pub type EffectBytes = Bytes;

/// Maximum number of entries in one message.
const BATCH: usize = 512;

/// Maximum unacknowledged bytes in flight to one peer. A single entry may exceed this limit.
const IN_FLIGHT_BYTES: u64 = 1 << 20;

/// Maximum number of unacknowledged chunks in flight to one learner.
const WINDOW: u64 = 4;

/// Time after which unacknowledged entries are resent.
const RESEND_AFTER: Duration = Duration::from_millis(60);

/// Initial timeout after which a full sync restarts if none of its chunks in flight is acknowledged.
const SNAPSHOT_AGAIN_AFTER: Duration = Duration::from_millis(300);

/// Maximum number of times the full-sync timeout doubles. Chunks are rarely lost, and without backoff a busy learner,
/// or one that receives a thousand partitions at once, would never finish.
const DOUBLED_MAX: u32 = 5;

/// Time after which a proposal is repeated, in case it was lost.
const REPROPOSE_AFTER: Duration = Duration::from_millis(100);

/// The position of an entry in the log. Two logs that share a position are identical up to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The term of the primary that wrote the entry.
    pub term: u64,
    /// The entry's sequence number.
    pub seq: u64,
}

/// An entry of the replication log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's position in the log.
    pub position: Position,
    /// The effect to apply to the store.
    pub effect: EffectBytes,
}

/// A message between the holders of a partition. It is valid only within its generation and term.
#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    /// The sender.
    pub from: Member,
    /// The sender's generation of the partition.
    pub generation: u64,
    /// The sender's term.
    pub term: u64,
    /// The payload.
    pub body: Body,
}

/// The payload of a replication [`Message`].
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// Log entries and the commit point, sent by the primary.
    Append {
        /// The position in the primary's log just before `entries`.
        previous: Position,
        /// The entries to append. May be empty.
        entries: Vec<Entry>,
        /// The highest committed sequence number.
        commit: u64,
        /// The primary's last sequence number at the start of its term.
        term_start: u64,
    },
    /// A replica's acknowledgement of log entries.
    Ack {
        /// The sequence number up to which the replica's log matches the primary's.
        seq: u64,
        /// The highest sequence number applied to the replica's store.
        applied: u64,
        /// The number of the replica's current or next full sync.
        attempt: u64,
        /// Whether the replica's store is complete. `false` during a full sync.
        has_data: bool,
        /// The configuration version that the replica has applied, if it reports one.
        config_version: Option<u64>,
    },
    /// A replica's rejection of an `Append` that does not connect to its log, or its request for a new full sync.
    Behind {
        /// A position from which the replica may be able to resume, or `None` if it has no data.
        known: Option<Position>,
        /// The attempt number that a full sync must use to be accepted.
        attempt: u64,
    },
    /// One chunk of the primary's store, sent during a full sync.
    Chunk {
        /// The full sync that the chunk belongs to.
        attempt: u64,
        /// The chunk's index within the sync, starting at 0.
        index: u64,
        /// The position after which the learner's log starts.
        start: Position,
        /// The sequence number up to which the chunk reflects all writes.
        as_of: u64,
        /// The encoded store entries.
        state: EffectBytes,
        /// Set on the last chunk. The learner's store is complete once it has applied this sequence number.
        end: Option<u64>,
    },
    /// A learner's acknowledgement of chunks.
    Loaded {
        /// The full sync that the chunks belong to.
        attempt: u64,
        /// The index of the last chunk loaded into the store.
        index: u64,
    },
    /// The primary has aborted a full sync, and the learner must request a new one.
    GivenUp {
        /// The aborted sync.
        attempt: u64,
    },
    /// The rejection of a message from an older term or generation.
    Newer,
}

/// An action for the caller. Outputs must be performed in order.
#[derive(Clone, Debug, PartialEq)]
pub enum ReplicaOutput {
    /// Sends a message to another holder of the partition.
    Send(Member, Message),
    /// Submits a configuration change to the metadata leader.
    Propose {
        /// The configuration version that the change is based on.
        version: u64,
        /// The proposed change.
        change: Change,
    },
    /// Applies these effects to the store, in order.
    Apply(Vec<EffectBytes>),
    /// Empties the store.
    Clear,
    /// Loads a chunk into the store, overwriting existing entries with the same keys.
    Load(EffectBytes),
    /// Reads the next chunk of the store and passes it to [`Replica::send_chunk`]. This may be deferred, provided that
    /// [`Replica::wants_chunk`] still returns `true`.
    ReadChunk {
        /// The learner that the chunk is for.
        to: Member,
        /// The full sync that the chunk belongs to.
        attempt: u64,
        /// The scan cursor, or `None` to start from the beginning.
        cursor: Option<u64>,
    },
    /// Appends the next chunk of unreplicated keys to the log, then calls [`Replica::carried`]. This may be deferred,
    /// provided that [`Replica::wants_unreplicated`] still returns `true`.
    ReadUnreplicated {
        /// The future primary, to which the entries are addressed.
        to: Member,
        /// The scan cursor, or `None` to start from the beginning.
        cursor: Option<u64>,
    },
    /// Fetches the committed configuration, because a peer has a newer one.
    FetchConfiguration,
}

/// The reason why a request was rejected before it started. The request definitely had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// This node is not the primary, or lacks the partition's data.
    #[error("this node is not the primary")]
    NotPrimary,
    /// The primary's lease has expired.
    #[error("the lease has expired, so this node may have been replaced")]
    NoLease,
    /// The primary is paused for a switchover.
    #[error("a switchover of the partition is in progress")]
    Parked,
    /// The primary has evicted keys that other replicas hold, and cannot serve while they are in sync.
    #[error("this primary has lost entries and cannot serve until it is the only in-sync node")]
    AloneFirst,
    /// Fewer members are in sync than writes require.
    #[error("fewer nodes are in sync than the namespace requires")]
    TooFewInSync,
}

/// A deliberate protocol bug that the simulator must detect.
#[cfg(debug_assertions)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The primary keeps serving after its lease has expired.
    ReadsWithoutLease,
    /// Commits do not wait for a member that is joining the in-sync set.
    CommitIgnoresPending,
    /// Replies are released before their writes are committed.
    AckBeforeAll,
    /// Reads do not wait for uncommitted writes.
    ReadsUncommitted,
    /// The primary keeps serving during a switchover.
    TransferWithoutParking,
    /// A replica keeps log entries that conflict with the new primary's.
    KeepsConflictingTail,
    /// A replica truncates its log to the end of each `Append`, even a resent one.
    CutsBeyondResend,
    /// A learner with an outdated configuration is admitted to the in-sync set.
    TakesInWhoIsLate,
    /// A learner accepts the first chunk of an obsolete sync.
    AcceptsOldAttempt,
    /// A learner loads a chunk that is older than the entries it has applied.
    LoadsOldChunk,
    /// A learner treats its store as complete before applying the log up to the last chunk.
    WholeBeforeEnd,
    /// A learner is admitted to the in-sync set before its store is complete.
    ExpandsBeforeEnd,
    /// A partly synced store is treated as complete after a change of term.
    ServesHalfInNewTerm,
    /// The primary trims log entries that a running sync still needs.
    KeepsNoLogForSync,
    /// A primary that has evicted keys on its own serves while other members are in sync.
    LossyServesImmediately,
    /// A primary that has evicted keys on its own lets replicas resume from its log instead of forcing a full sync.
    LossyResumesFromLog,
    /// An incomplete primary replaces the other replicas, as a lossy one does.
    IncompleteReplacesOthers,
}

/// The completeness of a replica's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicaData {
    None,
    /// A full sync is in progress. `next` is the index of the expected chunk, and `end` is set by the last chunk.
    Some {
        next: u64,
        end: Option<u64>,
    },
    All,
}

/// The replication state of one partition on one node, whether as primary, replica or learner.
#[derive(Debug)]
pub struct Replica {
    me: Member,
    configuration: Configuration,
    learners: Vec<Member>,
    min_in_sync: usize,
    failure_timeout: FailureTimeout,
    /// Whether the store contains all data up to `applied`.
    data: ReplicaData,
    /// Whether the store has lost entries that other replicas hold.
    is_lossy: bool,
    /// Whether the lost entries may include some that must not be evicted. Implies `is_lossy`.
    is_incomplete: bool,
    /// Whether the store has writes that the new primary may lack, and is kept only because this member is listed as
    /// departed. The replica then ignores all messages, and is cleared once it is no longer listed.
    is_diverged: bool,
    log: Log,
    /// The highest sequence number applied to the store. Chunks from a full sync may also contain later writes.
    applied: u64,
    commit: u64,
    discarded: u64,
    // State used by the primary.
    lease_end: Duration,
    parked: Option<Member>,
    /// Whether a switchover waits for [`Replica::drained`], and the successor while it does.
    drains_first: bool,
    draining: Option<Member>,
    carry: Option<Carry>,
    peers: Vec<ReplicaProgress>,
    in_flight_bytes: u64,
    /// The highest sequence number sent to any peer in this term.
    sent_through: u64,
    /// A member that commits already wait for, although its addition to the in-sync set is not committed yet.
    pending: Option<Member>,
    proposed_at: Option<Duration>,
    /// Whether the log exceeds its size limit because a member has not acknowledged entries.
    is_held_up: bool,
    /// The last sequence number at the start of this term. Reads wait until it is committed.
    term_start: u64,
    dirty: Dirty,
    // State used by replicas and learners.
    /// The latest term for which stale entries have been truncated from this log.
    cut_term: u64,
    /// The number of the current or next full sync, used to reject messages from earlier syncs. `awaits_sync` is set
    /// from the request for that sync until it starts or is no longer needed.
    attempt: u64,
    awaits_sync: bool,
    /// The bug to inject, if any.
    #[cfg(debug_assertions)]
    pub mutant: Option<Mutant>,
}

macro_rules! broken {
    ($replica:expr, $mutant:ident) => {{
        #[cfg(debug_assertions)]
        let is_broken = $replica.mutant == Some(crate::replication::Mutant::$mutant);
        #[cfg(not(debug_assertions))]
        let is_broken = false;
        is_broken
    }};
}
use broken;

impl Replica {
    /// Creates a replica with no data and no committed configuration. Writes are refused while fewer than `min_in_sync`
    /// members, including the primary, are in sync.
    pub fn new(me: Member, replicas: Configuration, min_in_sync: usize) -> Replica {
        let blank =
            Configuration { version: 0, term: 0, generation: 0, primary: None, in_sync: Vec::new(), ..replicas };

        Replica {
            me,
            configuration: blank,
            learners: Vec::new(),
            min_in_sync,
            failure_timeout: FailureTimeout::DEFAULT,
            data: ReplicaData::None,
            is_lossy: false,
            is_incomplete: false,
            is_diverged: false,
            log: Log::default(),
            applied: 0,
            commit: 0,
            discarded: 0,
            lease_end: Duration::ZERO,
            parked: None,
            drains_first: false,
            draining: None,
            carry: None,
            peers: Vec::new(),
            in_flight_bytes: IN_FLIGHT_BYTES,
            sent_through: 0,
            pending: None,
            proposed_at: None,
            is_held_up: false,
            term_start: 0,
            dirty: Dirty::default(),
            cut_term: 0,
            attempt: 0,
            awaits_sync: false,
            #[cfg(debug_assertions)]
            mutant: None,
        }
    }

    /// Sets the cluster's failure timeout, which determines when a silent replica leaves the in-sync set.
    pub fn set_failure_timeout(&mut self, timeout: FailureTimeout) {
        self.failure_timeout = timeout;
    }

    /// Creates the primary of a partition that had no replicas until now. Its existing store is authoritative, and it
    /// continues to serve without interruption.
    pub fn alone(me: Member, replicas: &Configuration) -> Replica {
        let mut replica = Replica::new(me, replicas.clone(), 1);
        let start = Position { term: replicas.term, seq: 1 };

        replica.configuration = replicas.clone();
        replica.data = ReplicaData::All;
        replica.log.begin(start);

        replica.applied = start.seq;
        replica.commit = start.seq;
        replica.term_start = start.seq;
        replica.sent_through = start.seq;
        replica.cut_term = replicas.term;
        replica
    }

    /// Creates a replica whose store was loaded from disk, at position `as_of` of `generation`.
    ///
    /// It resumes from the primary's log if that still contains the position, and needs a full sync otherwise. If
    /// `as_of` is `None`, it always needs a full sync, and its store is left untouched until the sync starts.
    pub fn returned(me: Member, replicas: &Configuration, generation: u64, as_of: Option<Position>) -> Replica {
        let mut replica = Replica::new(me, replicas.clone(), 1);
        replica.configuration.generation = generation;
        let Some(as_of) = as_of else { return replica };

        replica.data = ReplicaData::All;
        replica.log.begin(as_of);
        // `commit` stays at 0, because this entry may never have been committed.
        replica.applied = as_of.seq;
        replica
    }

    /// Overrides the limit on unacknowledged bytes in flight to each peer. The default is 1 MiB.
    pub fn limit_in_flight(&mut self, bytes: u64) {
        self.in_flight_bytes = bytes;
    }

    /// Returns the configuration that this replica has applied.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Returns whether this node is the primary in its current configuration.
    #[inline]
    pub fn is_primary(&self) -> bool {
        self.configuration.primary == Some(self.me)
    }

    /// Returns the highest sequence number that all in-sync members are known to have acknowledged.
    pub fn commit(&self) -> u64 {
        self.commit
    }

    /// Returns the position of the end of the log.
    pub fn last(&self) -> Position {
        self.log.last()
    }

    /// Returns the position after which the log starts. Earlier entries exist only in the store.
    pub fn base(&self) -> Position {
        self.log.base()
    }

    /// Returns the position up to which the log is applied to the store. Meaningful only if [`Replica::has_data`] is
    /// `true`.
    pub fn applied(&self) -> Position {
        self.log.position(self.applied).unwrap_or(self.log.base())
    }

    /// Returns whether the store is complete up to the applied position. Returns `false` during a full sync.
    pub fn has_data(&self) -> bool {
        self.data == ReplicaData::All
    }

    /// Returns whether this replica has no usable data, not even part of a full sync.
    pub fn holds_nothing(&self) -> bool {
        self.data == ReplicaData::None
    }

    /// Returns whether the store has lost entries that other replicas hold.
    pub fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    /// Iterates over the entries in the log, oldest first.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.log.iter()
    }

    /// Returns the entry with sequence number `seq`, or `None` if it is not in the log.
    pub fn entry(&self, seq: u64) -> Option<&Entry> {
        self.log.get(seq)
    }

    /// Returns the unapplied effects up to sequence number `commit`.
    #[inline]
    pub fn due(&self, commit: u64) -> impl Iterator<Item = &EffectBytes> {
        let to = commit.min(self.log.last().seq);
        self.log.after(self.applied).take(to.saturating_sub(self.applied) as usize).map(|entry| &entry.effect)
    }

    /// Returns the address and size of each piece of heap memory that most steps read, for prefetching.
    #[inline]
    pub fn hot_memory(&self) -> [(usize, usize); 3] {
        let peers = &self.peers[..];
        let in_sync = &self.configuration.in_sync[..];
        [
            (peers.as_ptr().addr(), size_of_val(peers)),
            (in_sync.as_ptr().addr(), size_of_val(in_sync)),
            self.log.end_in_memory(),
        ]
    }

    /// Returns the number of entries discarded because a new primary did not have them.
    pub fn discarded(&self) -> u64 {
        self.discarded
    }

    /// Returns the size of the log in bytes.
    #[inline]
    pub fn log_bytes(&self) -> u64 {
        self.log.bytes()
    }

    /// Extends the lease to `lease_end`, measured on this node's clock.
    pub fn renew(&mut self, lease_end: Duration) {
        self.lease_end = self.lease_end.max(lease_end);
    }

    /// Marks this replica as lossy: it has evicted keys on its own. Normally only the primary evicts, and replicates
    /// the eviction through the log.
    ///
    /// Call this before the resulting miss can be observed. The replica stays lossy until its store is cleared or
    /// becomes the source for all other replicas.
    pub fn note_lossy(&mut self) {
        self.is_lossy = true;
        self.begin_alone();
    }

    /// Returns whether this replica has evicted keys on its own, and so must not serve while others are in sync.
    fn must_be_alone(&self) -> bool {
        self.is_lossy && !broken!(self, LossyServesImmediately)
    }

    #[inline]
    fn refusal(&self, now: Duration) -> Option<Refusal> {
        if !self.is_primary() || !self.has_data() {
            return Some(Refusal::NotPrimary);
        }
        if now >= self.lease_end && !broken!(self, ReadsWithoutLease) {
            return Some(Refusal::NoLease);
        }
        if self.must_be_alone() {
            return Some(Refusal::AloneFirst);
        }
        (self.parked.is_some() && !broken!(self, TransferWithoutParking)).then_some(Refusal::Parked)
    }

    /// Returns whether this replica can serve clients at `now`. At most one holder of a partition serves at any time.
    pub fn serves(&self, now: Duration) -> bool {
        self.refusal(now).is_none()
    }

    /// Appends a write's effect to the log and returns its sequence number. The reply may be sent once that number is
    /// committed.
    ///
    /// The write must already be in the store, or be applied before any other. `key` is the hash of the written key, so
    /// that reads of it wait for the commit too. If it is `None`, reads do not wait.
    pub fn write(&mut self, now: Duration, key: Option<u64>, effect: EffectBytes) -> Result<u64, Refusal> {
        if let Some(refusal) = self.refusal(now) {
            return Err(refusal);
        }
        if self.configuration.in_sync.len() < self.min_in_sync {
            return Err(Refusal::TooFewInSync);
        }

        debug_assert_eq!(self.applied, self.log.last().seq, "a primary has applied its whole log");

        let seq = self.log.last().seq + 1;
        self.log.push(Entry { position: Position { term: self.configuration.term, seq }, effect });
        self.applied = seq;

        if let Some(key) = key {
            self.dirty.note(key, seq, self.commit);
        }
        Ok(seq)
    }

    /// Returns the sequence number that must be committed before a read of `key` is answered. If it is at most
    /// [`Replica::commit`], the reply can be sent immediately.
    pub fn read(&self, now: Duration, key: u64) -> Result<u64, Refusal> {
        if let Some(refusal) = self.refusal(now) {
            return Err(refusal);
        }
        if broken!(self, ReadsUncommitted) {
            return Ok(0);
        }
        Ok(self.dirty.seq(key).max(self.term_start))
    }

    /// Returns the sequence number whose commit proves that earlier reads were up to date, without relying on clocks.
    ///
    /// If every in-sync member acknowledges an entry that was first sent after the read, none of them had been promoted
    /// at the time of the read. An unsent entry is used if there is one; otherwise a no-op is appended. If the result
    /// is at most [`Replica::commit`], no other member could have been promoted.
    pub fn confirm(&mut self, now: Duration) -> Result<u64, Refusal> {
        if let Some(refusal) = self.refusal(now) {
            return Err(refusal);
        }

        let last = self.log.last().seq;
        if self.counted().next().is_none() || last > self.sent_through {
            return Ok(last);
        }

        debug_assert_eq!(self.applied, last, "a primary has applied its whole log");
        self.log.push(Entry {
            position: Position { term: self.configuration.term, seq: last + 1 },
            effect: EffectBytes::new(),
        });
        self.applied = last + 1;
        Ok(last + 1)
    }

    /// Returns the sequence number up to which client replies held back during `term` may be sent. Returns `None` if
    /// they must never be sent, in which case the outcome of their requests is unknown.
    pub fn watermark(&self, now: Duration, term: u64) -> Option<u64> {
        if self.configuration.term != term
            || !self.is_primary()
            || (now >= self.lease_end && !broken!(self, ReadsWithoutLease))
        {
            return None;
        }
        Some(if broken!(self, AckBeforeAll) { self.log.last().seq } else { self.commit })
    }

    /// Pauses serving until the next configuration, so that `successor` can become primary once all entries are
    /// committed. Returns whether the primary is paused.
    pub fn park(&mut self, now: Duration, successor: Member) -> bool {
        if self.drains_first && self.serves(now) {
            self.draining = Some(successor);
            return false;
        }
        self.park_now(now, successor)
    }

    /// Makes every switchover wait for [`Replica::drained`], so that the caller can finish its transactions.
    pub fn drain_before_parking(&mut self) {
        self.drains_first = true;
    }

    /// Returns whether a switchover is waiting for [`Replica::drained`].
    pub fn is_draining(&self) -> bool {
        self.draining.is_some()
    }

    /// Continues a switchover once no transaction uses the partition.
    pub fn drained(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        if self.draining.take().is_some_and(|successor| self.park_now(now, successor)) {
            self.tick(now, out);
        }
    }

    fn park_now(&mut self, now: Duration, successor: Member) -> bool {
        let may = self.serves(now) && self.pending.is_none() && self.configuration.in_sync.contains(&successor);
        if may && successor != self.me {
            self.parked = Some(successor);
            self.proposed_at = None;
        }
        self.parked.is_some()
    }

    /// Applies the committed configuration `new`. `learners` are the live members of the replica set that are not in
    /// sync.
    pub fn configure(
        &mut self,
        now: Duration,
        new: &Configuration,
        learners: Vec<Member>,
        out: &mut Vec<ReplicaOutput>,
    ) {
        if new.version < self.configuration.version {
            return;
        }

        self.learners = learners;
        let is_newer = new.version > self.configuration.version;
        if is_newer {
            self.adopt(new, out);
        }

        if self.is_primary() {
            self.begin_alone();
            self.keep_peers(now);
            self.advance();
            if self.configuration.moving.is_some() || !self.configuration.departed.is_empty() {
                self.propose_next(now, out);
            }
        } else if is_newer {
            self.ack_config_version(out);
        }
    }

    fn adopt(&mut self, new: &Configuration, out: &mut Vec<ReplicaOutput>) {
        debug_assert!(new.version > self.configuration.version, "configuration versions only increase");

        let old = std::mem::replace(&mut self.configuration, new.clone());
        self.pending = None;
        self.parked = None;
        self.draining = None;
        self.proposed_at = None;
        self.keep_carry(new.version > old.version + 1);

        if new.generation != old.generation {
            self.clear(out);
            self.commit = 0;
            // A member that is already in sync when it first sees a generation must be its initial member, even if it
            // is no longer the primary. Its empty store is therefore complete.
            self.data =
                if self.configuration.in_sync.contains(&self.me) { ReplicaData::All } else { ReplicaData::None };
        }

        let is_departed = new.departed.contains(&self.me);
        if self.is_diverged && !is_departed {
            self.clear(out);
        }

        if new.term == old.term {
            return;
        }

        self.peers.clear();
        self.dirty.clear();
        if matches!(self.data, ReplicaData::Some { .. }) {
            // The chunks may contain effects that the new primary never received.
            if broken!(self, ServesHalfInNewTerm) {
                self.data = ReplicaData::All;
            } else {
                self.clear(out);
            }
        }

        // A sync requested from the previous primary is obsolete.
        self.attempt += 1;
        self.awaits_sync = false;

        if self.is_primary() {
            // Entries not known to be committed may still have been acknowledged, so apply all of them.
            self.apply(u64::MAX, out);
            self.applied = self.log.last().seq;
            self.term_start = self.applied;
            self.sent_through = self.applied;
        } else if self.applied > self.commit && !self.configuration.in_sync.contains(&self.me) && old.version > 0 {
            // The store contains writes that the others may never receive. An in-sync member keeps its store, because
            // it may become primary again. A departed member keeps it, because the new primary may have crashed.
            match is_departed {
                true => self.is_diverged = true,
                false => self.clear(out),
            }
        }
    }

    /// Makes a lossy primary's store authoritative once it is the only in-sync member. The log restarts at a position
    /// that no other replica has, which forces them into a full sync.
    fn begin_alone(&mut self) {
        let is_alone = self.configuration.up_to_date().eq([&self.me]) && self.pending.is_none();
        if !self.must_be_alone() || !is_alone || !self.is_primary() || !self.has_data() {
            return;
        }

        self.is_incomplete = false;
        if broken!(self, LossyResumesFromLog) {
            self.is_lossy = false;
            return;
        }

        let seq = self.log.last().seq + 1;
        self.log.begin(Position { term: self.configuration.term, seq });
        self.applied = seq;
        self.commit = seq;
        self.term_start = seq;
        self.is_lossy = false;
        self.sent_through = seq;

        for peer in &mut self.peers {
            peer.lose();
        }
    }

    /// Discards the store and the log. A full sync is needed to restore the data.
    fn clear(&mut self, out: &mut Vec<ReplicaOutput>) {
        self.log.begin(Position::default());
        self.data = ReplicaData::None;
        self.applied = 0;
        self.is_lossy = false;
        self.is_incomplete = false;
        self.is_diverged = false;

        self.attempt += 1;
        self.awaits_sync = false;

        out.push(ReplicaOutput::Clear);
    }

    fn message(&self, body: Body) -> Message {
        Message { from: self.me, generation: self.configuration.generation, term: self.configuration.term, body }
    }

    /// Returns whether this replica has no pending work, so that calls to [`Replica::tick`] can be skipped.
    pub fn is_idle(&self) -> bool {
        match self.is_primary() {
            true => self.is_primary_idle(),
            false => self.has_data() && !self.awaits_sync && !self.is_incomplete,
        }
    }

    /// Handles a message from another holder of the partition.
    pub fn receive(&mut self, now: Duration, message: Message, out: &mut Vec<ReplicaOutput>) {
        let Message { from, generation, term, body } = message;

        let mine = (self.configuration.generation, self.configuration.term);
        if (generation, term) > mine {
            out.push(ReplicaOutput::FetchConfiguration);
            return;
        }
        if (generation, term) < mine {
            if !matches!(body, Body::Newer) {
                out.push(ReplicaOutput::Send(from, self.message(Body::Newer)));
            }
            return;
        }
        if self.is_diverged {
            return;
        }

        let is_primarys = self.configuration.primary == Some(from);
        match body {
            Body::Append { .. } if is_primarys && self.is_incomplete => self.request_replacement(out),
            Body::Append { previous, entries, commit, term_start } if is_primarys => {
                let response = self.append(previous, entries, commit, term_start, out);
                out.push(ReplicaOutput::Send(from, self.message(response)));
            }
            Body::Chunk { attempt, index, start, as_of, state, end } if is_primarys => {
                if let Some(response) = self.load(attempt, index, start, as_of, state, end, out) {
                    out.push(ReplicaOutput::Send(from, self.message(response)));
                }
            }
            Body::GivenUp { attempt } if is_primarys && attempt == self.attempt => {
                if let Some(response) = self.request_new_sync(out) {
                    out.push(ReplicaOutput::Send(from, self.message(response)));
                }
            }
            Body::Ack { seq, applied, attempt, has_data, config_version } if self.is_primary() => {
                let is_current = self.is_current(from, config_version, attempt);
                if is_current {
                    self.acked(now, from, (attempt, seq), applied, has_data, out);
                }
            }
            Body::Behind { known, attempt } if self.is_primary() => self.behind(now, from, known, attempt, out),
            Body::Loaded { attempt, index } if self.is_primary() => self.loaded(now, from, attempt, index, out),
            _ => {}
        }
    }

    /// Trims committed and applied entries until the log fits in `backlog_bytes`, but keeps those that a peer still
    /// needs.
    ///
    /// Above `log_bytes_max`, entries are no longer kept for learners. If the log is still too large, the slowest
    /// in-sync member is proposed for removal.
    pub fn trim(&mut self, backlog_bytes: u64, log_bytes_max: u64) {
        let done = self.commit.min(self.applied);
        let needed = if self.is_primary() { self.needed_by_peers() } else { u64::MAX };
        let forgets_all = broken!(self, KeepsNoLogForSync) && self.is_syncing();
        if forgets_all {
            self.log.forget(done, 0);
        }

        self.log.forget(done.min(needed), backlog_bytes);
        self.log.forget(done, log_bytes_max);
        if self.commit >= self.log.last().seq {
            self.dirty.shrink();
        }

        self.is_held_up = self.log.bytes() > log_bytes_max;
        if !forgets_all {
            self.end_syncs_without_log();
        }
    }
}
