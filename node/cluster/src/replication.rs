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

mod backfill;
mod configure;
mod dirty;
mod disk;
mod error;
mod groups;
mod incomplete;
mod log;
mod message;
mod moving;
#[cfg(debug_assertions)]
mod mutant;
mod output;
mod primary;
mod replica;
mod serving;
mod split;
mod switchover;
#[cfg(test)]
mod tests;

use crate::failover::{Configuration, Member};
use backfill::Backfill;
use dcache_protocol::FailureTimeout;
use dirty::Dirty;
use disk::WithheldAck;
use log::Log;
use moving::Carry;
use primary::ReplicaProgress;
use std::time::Duration;

pub use backfill::BackfillChunk;
pub use disk::{OnDisk, Restart};
pub use error::Refusal;
pub use message::{Body, EffectBytes, Entry, Message, Position};
#[cfg(debug_assertions)]
pub use mutant::Mutant;
pub use output::ReplicaOutput;
pub use primary::{Lag, SyncState};

/// Maximum number of entries in one message, unless the last one is part of a group.
const BATCH: usize = 512;

/// Size above which a group is sent in several messages, because it might not fit in a frame.
const GROUP_BYTES_MAX: u64 = 512 << 20;

/// Maximum unacknowledged bytes in flight to one peer. A single entry or group may exceed this limit.
const IN_FLIGHT_BYTES: u64 = 1 << 20;

/// Maximum number of unacknowledged chunks in flight to one learner.
const WINDOW: u64 = 4;

/// Time after which unacknowledged entries are resent.
const RESEND_AFTER: Duration = Duration::from_millis(60);

/// The lowest rate at which a node is expected to copy and store the entries that it has been sent, in bytes per
/// millisecond. Their time is added to the timeouts of an acknowledgement.
const STORED_BYTES_PER_MS: u64 = 16 << 10;

/// Maximum time for which a transfer in progress excuses a missing acknowledgement. The link may be busy with other
/// partitions while the replica ignores this one.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);

/// Initial timeout after which a full sync restarts if none of its chunks in flight is acknowledged.
const SNAPSHOT_AGAIN_AFTER: Duration = Duration::from_millis(300);

/// Maximum number of times the full-sync timeout doubles. Chunks are rarely lost, and without backoff a busy learner,
/// or one that receives a thousand partitions at once, would never finish.
const DOUBLED_MAX: u32 = 5;

/// Time after which a proposal is repeated, in case it was lost.
const REPROPOSE_AFTER: Duration = Duration::from_millis(100);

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
    /// Whether the store may have keys that were never sent to the other replicas.
    has_surplus: bool,
    /// Whether the store has writes that the new primary may lack, and is kept only because this member is listed as
    /// departed. The replica then ignores all messages, and is cleared once it is no longer listed.
    is_diverged: bool,
    log: Log,
    /// The highest sequence number applied to the store. Chunks from a full sync may also contain later writes.
    applied: u64,
    commit: u64,
    discarded: u64,
    on_disk: OnDisk,
    restart: Option<Restart>,
    // State used by the primary.
    lease_end: Duration,
    parked: Option<Member>,
    /// Whether a switchover waits for [`Replica::drained`], and the successor while it does.
    drains_first: bool,
    draining: Option<Member>,
    /// Whether the primary has stopped serving for a split.
    is_paused: bool,
    carry: Option<Carry>,
    backfill: Option<Backfill>,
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
    withheld: Option<WithheldAck>,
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
            has_surplus: false,
            is_diverged: false,
            log: Log::default(),
            applied: 0,
            commit: 0,
            discarded: 0,
            on_disk: OnDisk::Unlimited,
            restart: None,
            lease_end: Duration::ZERO,
            parked: None,
            drains_first: false,
            draining: None,
            is_paused: false,
            carry: None,
            backfill: None,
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
            withheld: None,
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
    ///
    /// `last_seq` is the end of any earlier log of this term. Its positions must not be used again.
    pub fn alone(me: Member, replicas: &Configuration, last_seq: u64) -> Replica {
        let mut replica = Replica::new(me, replicas.clone(), 1);
        let start = Position { term: replicas.term, seq: last_seq + 1 };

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

    /// Returns the position to record in the file that this replica writes at shutdown, or `None` if it lacks keys that
    /// must not be evicted.
    ///
    /// A lossy replica may be the last in-sync member without knowing it, so it writes a file too. That file has the
    /// sequence number 0, as if there were no log: other files rank above it, and no replica resumes from it.
    pub fn final_position(&self) -> Option<Position> {
        if !self.has_data() || self.is_incomplete {
            return None;
        }

        let last = self.log.last();
        Some(if self.is_lossy { Position { seq: 0, ..last } } else { last })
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

    /// Discards the store and the log. A full sync is needed to restore the data.
    fn clear(&mut self, out: &mut Vec<ReplicaOutput>) {
        self.log.begin(Position::default());
        self.data = ReplicaData::None;
        self.applied = 0;
        self.is_lossy = false;
        self.is_incomplete = false;
        self.has_surplus = false;
        self.is_diverged = false;
        self.clear_on_disk();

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
            true => self.is_primary_idle() && self.configuration.backfill.is_none(),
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
                if let Some(response) = self.limit_response(now, response) {
                    out.push(ReplicaOutput::Send(from, self.message(response)));
                }
            }
            Body::Chunk { attempt, index, start, as_of, state, end } if is_primarys => {
                if let Some(response) = self.load(attempt, index, start, as_of, state, end, out) {
                    // Without a response to its last chunk, the sync would time out.
                    let response = self.limit_response(now, response).unwrap_or(Body::Loaded { attempt, index });
                    out.push(ReplicaOutput::Send(from, self.message(response)));
                }
            }
            Body::GivenUp { attempt } if is_primarys && attempt == self.attempt => {
                if let Some(response) = self.request_new_sync(out).and_then(|it| self.limit_response(now, it)) {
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

    /// Returns the sizes of the uncommitted writes that exceed the flow control window on their own. Such a write fills
    /// the log at once, which is no sign of a slow replica.
    #[inline]
    pub fn large_writes(&self) -> impl Iterator<Item = u64> {
        self.log.large_after(self.commit.min(self.applied))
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
