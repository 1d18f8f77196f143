//! The replication state that a node keeps for each partition. The parent module gives the order of its locks.

use super::comparing::Comparing;
use super::disk_recovery::RecoveryStage;
use super::invalidated::AwaitedDeletion;
use super::saving::Tap;
use super::staging::Stagings;
use super::stale::StaleSweep;
use super::warm_restart::AwaitedFromDisk;
use super::{NOTHING, capacity, due, round_records, write_log};
use bytes::BytesMut;
use dcache_cluster::replication::Replica;
use dcache_engine::{Engine, SlotRole};
use dcache_protocol::SlotRange;
use dcache_state::clients::Wake;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::Duration;

/// This node's replication state for one partition, whether or not it holds the partition.
///
/// The fields that every request reads come first, so that they share a cache line.
#[derive(Debug)]
#[repr(C, align(64))]
pub(super) struct Partition {
    /// The term in which this node is serving the partition, or 0 if it is not serving it now.
    pub serving: AtomicU64,
    /// See [`super::Replication::tenure`].
    pub tenure: AtomicU64,
    /// The id of the move's destination node, for which changes in unreplicated namespaces are logged too. 0 if there
    /// is none.
    pub addressee: AtomicU64,
    /// The last committed sequence number. Valid for the term in `serving`.
    pub committed: AtomicU64,
    /// Time before which the state machine needs no tick, in microseconds on the monotonic clock.
    pub tick_after: AtomicU64,
    pub slots: SlotRange,
    pub role: AtomicU8,
    /// Set if the log has open rounds for which this node holds no locks.
    pub has_inherited: AtomicBool,
    /// Set if the write log could not recover the partition yet, so that its logged keys must not be served.
    pub lacks_base: AtomicBool,
    /// Number of in-sync nodes, including the primary.
    pub in_sync: AtomicU8,
    /// Set if the log may contain uncommitted entries.
    pub is_unsettled: AtomicBool,
    /// Set while the partition is in [`super::Replication::changed`].
    pub is_changed: AtomicBool,
    /// Set if the state machine may have work to do on the next tick.
    pub is_busy: AtomicBool,
    /// Set while changes are being captured for a file that is being written.
    pub is_tapped: AtomicBool,
    /// Whether `disk_recovery` is [`RecoveryStage::Loading`]. Expiry reads this instead of taking the lock.
    pub is_loading: AtomicBool,
    /// The generation in which this node serves the partition without replicas, and therefore without a log. Otherwise
    /// 0.
    pub alone: AtomicU64,
    /// The marks of all partitions, and the index of this one. See [`Partition::raise`].
    pub due: Option<(due::Marks, usize)>,
    /// Set while the write log is recording. LOCK: changed under `roles`.
    pub is_recorded: AtomicBool,
    /// Set while the partition is listed as waiting for the write log.
    pub awaits_log: AtomicBool,
    pub has_stale: AtomicBool,
    /// Set while this replica may hold copies of keys that are no longer replicated.
    pub has_leftovers: AtomicBool,
    /// Set while the partition is moving to other nodes. `progress` is the percentage of its data that has been read.
    pub is_moving: AtomicBool,
    /// A sequence lock: incremented before and after a step's changes are applied to the engine.
    pub apply_sequence: AtomicU64,
    /// Time at which this node last stopped serving the partition, such as for a switchover, in nanoseconds on the
    /// monotonic clock.
    pub ceased_at: AtomicU64,
    pub progress: AtomicU8,
    /// Set while this node is the destination of a move, and so also receives the partition's unreplicated keys.
    pub is_goal: AtomicBool,
    /// The id of the node whose acknowledgement last advanced the commit position, or 0 if there is none yet.
    pub committed_by: AtomicU64,
    /// On a replica, the time at which its data is known to have been current: it has applied everything that the
    /// primary had when a [`super::freshness`] query was sent at that time. 0 if its staleness is unknown.
    pub fresh_at: AtomicU64,
    /// The time at which one of the partition's keys was last invalidated. `fresh_at` only counts if it is later.
    pub stale_until: AtomicU64,
    /// Number of unreplicated keys that arrived with a move and did not fit, and are not counted as lost yet.
    pub refused_keys: AtomicU64,
    /// Number of protected keys that this replica could not store. They are lost if it ever serves without them.
    pub missing_keys: AtomicU64,
    /// This partition's contribution to [`super::Replication::log_bytes`].
    pub log_bytes: AtomicU64,
    /// The sweep of stale entries in progress, if any. LOCK: taken before the stripe locks.
    pub stale: Mutex<Option<StaleSweep>>,
    /// The progress of a recovery from this node's disk. LOCK: changed under `order`, and taken last.
    pub disk_recovery: Mutex<RecoveryStage>,
    /// Set while the state machine's start is deferred until the partition's file is loaded. LOCK: taken last.
    pub awaited: Mutex<Option<AwaitedFromDisk>>,
    pub order: Mutex<()>,
    /// Serializes changes to the engine's role for the partition's slots. LOCK: taken after `order`, and before the
    /// stripe locks and `state`.
    pub roles: Mutex<()>,
    /// Large values of which only some parts have arrived. LOCK: taken under `order`, and before the stripe locks.
    pub stagings: Mutex<Stagings>,
    pub state: Mutex<PartitionState>,
}

#[derive(Default)]
pub(super) struct PartitionState {
    pub replica: Option<Replica>,
    /// Callbacks to run when the given sequence numbers are committed.
    pub waiters: Vec<(u64, Wake)>,
    /// The last finished term in which this node was primary, and its final commit position.
    pub ended: (u64, u64),
    /// Timestamps paired with the last sequence number recorded at about that time, oldest first. Kept while replicas
    /// lag, to measure the lag.
    pub checkpoints: VecDeque<(Duration, u64)>,
    /// The time of a freshness query and the primary's last sequence number then. After applying that entry, the
    /// replica is fresh as of that time.
    pub awaited_level: Option<(u64, u64)>,
    /// The buffer into which the next small effects are encoded.
    pub buffer: BytesMut,
    pub tap: Option<Tap>,
    pub comparing: Comparing,
    pub deletions: Vec<AwaitedDeletion>,
    pub rounds: round_records::RoundRecords,
    pub stream: write_log::Stream,
    /// Number of requests that have a [`super::groups::Group`] open.
    pub open_groups: u32,
    pub reservations: capacity::Reservations,
    /// Whether the partition has been replaced by its children.
    pub is_split: bool,
}

impl Partition {
    pub fn new(slots: SlotRange) -> Partition {
        Partition {
            slots,
            serving: AtomicU64::new(0),
            ceased_at: AtomicU64::new(0),
            role: AtomicU8::new(NOTHING),
            tenure: AtomicU64::new(0),
            has_inherited: AtomicBool::new(false),
            lacks_base: AtomicBool::new(false),
            alone: AtomicU64::new(0),
            is_moving: AtomicBool::new(false),
            progress: AtomicU8::new(0),
            is_goal: AtomicBool::new(false),
            addressee: AtomicU64::new(0),
            in_sync: AtomicU8::new(0),
            committed: AtomicU64::new(0),
            fresh_at: AtomicU64::new(0),
            stale_until: AtomicU64::new(0),
            apply_sequence: AtomicU64::new(0),
            is_unsettled: AtomicBool::new(false),
            is_changed: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            due: None,
            tick_after: AtomicU64::new(0),
            committed_by: AtomicU64::new(0),
            refused_keys: AtomicU64::new(0),
            missing_keys: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            stale: Mutex::default(),
            has_stale: AtomicBool::new(false),
            has_leftovers: AtomicBool::new(false),
            is_tapped: AtomicBool::new(false),
            is_recorded: AtomicBool::new(false),
            awaits_log: AtomicBool::new(false),
            disk_recovery: Mutex::default(),
            is_loading: AtomicBool::new(false),
            awaited: Mutex::default(),
            order: Mutex::default(),
            roles: Mutex::default(),
            stagings: Mutex::default(),
            state: Mutex::default(),
        }
    }

    pub fn slots(&self) -> RangeInclusive<u16> {
        self.slots.first.number()..=self.slots.last.number()
    }

    /// Sets whether the engine reports the changes of a partition without replicas. The caller holds the `roles` lock.
    pub fn update_unreplicated_slots(&self, engine: &Engine) {
        let is_recorded = self.is_recorded.load(Relaxed) && self.alone.load(Acquire) != 0;
        let is_reported = self.is_tapped.load(Relaxed) || is_recorded;
        let role = if is_reported { SlotRole::Journaled } else { SlotRole::Own };

        for slot in self.slots() {
            engine.set_role(slot, role);
        }
    }

    /// Sets the generation in which this node serves the partition without replicas, or 0.
    pub fn set_alone(&self, engine: &Engine, generation: u64) {
        let _roles = self.roles.lock();
        self.alone.store(generation, Release);

        if self.is_recorded.load(Relaxed) && self.role.load(Relaxed) == NOTHING {
            self.update_unreplicated_slots(engine);
        }
    }
}

impl std::fmt::Debug for PartitionState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PartitionState").field("replica", &self.replica).finish_non_exhaustive()
    }
}
