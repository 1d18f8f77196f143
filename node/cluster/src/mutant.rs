//! Mutation testing for the simulator, in debug builds only.
//!
//! Each safety rule can be disabled, one at a time, to prove that the simulator detects the violation. The rules for a
//! single replica are in [`crate::replication`].

/// A cluster-wide safety rule that the simulator can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A node that has promised not to commit a round refuses its coordinator's commit.
    PromisesAreKept,
    /// A share whose coordinator is silent asks the deciders, instead of aborting.
    ParticipantsAskDeciders,
    /// A new primary undoes the writes of the aborted rounds in its log.
    InheritedRoundsAreUndone,
    /// A switchover waits for the locks in its partition.
    SwitchoversDrain,
    /// An unlocked read of several nodes is repeated if a round may have committed during it.
    ReadsCheckStamps,
    /// Every strong write stamps its slot, so that a pipeline's reads of several nodes keep their order.
    StrongWritesAreStamped,
    /// A lease takes effect only after the node has applied the metadata epoch that it was granted for.
    LeaseCountsUponItsState,
    /// A new leader waits for the leases of earlier leaders to expire.
    LeaderWaitsForEarlierLeases,
    /// A leader grants a lease only if a quorum confirmed its leadership after the heartbeat arrived.
    GrantsAreConfirmed,
    /// A vote reports when the voter last confirmed a leader.
    VotesCarryConfirmations,
    /// A node without a lease serves no requests for a strong namespace.
    ServesUnderLease,
    /// The reply to a write is held until the write is committed.
    WritesAreHeld,
    /// The reply to a read is held until the data that it read is committed.
    ReadsAreHeld,
    /// The removal of an expired key is replicated through the log.
    ExpiryIsLogged,
    /// A write with an unknown outcome is not retried.
    WritesRunOnce,
    /// A node that refuses a forwarded request also refuses those that its client has sent behind it.
    RefusalsHoldBackFollowers,
    /// A reply is written only after the replies to all earlier requests.
    RepliesKeepTheirOrder,
    /// A replica serves reads only while it is known to be fresh enough.
    ReplicaReadsAreFresh,
    /// A gateway tightens the staleness bound of a zone read to the age of its last write to the slot.
    ZoneReadsSeeOwnWrites,
    /// A read that is sent to another node's replica carries the namespace's staleness bound.
    ZoneReadsKeepTheBound,
    /// A replica that is out of memory drops no key that must not be evicted.
    ReplicasKeepProtectedKeys,
    /// Unreplicated keys are transferred when their partition moves.
    UnreplicatedKeysMove,
    /// The replicas receive the existing keys that become replicated.
    ReplicasAreBackfilled,
    /// An entry has the same invalidation time on the primary and all replicas.
    LogicalTimesMatch,
    /// Invalidation records are sent again with the highest invalidation time that any node returned.
    InvalidationsPassAllClocks,
    /// An invalidation is acknowledged only after every live node has its records.
    InvalidationsAreEverywhere,
    /// If the membership changes during an invalidation, it is sent to all nodes again.
    InvalidationsOutliveChanges,
    /// After a gap in its lease, a node fetches the other nodes' invalidation records before its next lease takes
    /// effect.
    InvalidationsAreCaughtUp,
    /// Replay skips the effects of a request whose end record is not in the write log.
    MiniTransactionsReplayWhole,
    /// The reply to a logged write is held until the write log has it.
    RepliesAwaitTheLog,
    /// In a strong namespace, that reply is held until the log is synced.
    StrongRepliesAwaitTheSync,
    /// A partition file is listed only after the write log is synced up to its offset.
    FilesAwaitTheLog,
    /// A segment of the write log is deleted only after the files that replace it are durable.
    SegmentsAwaitTheFiles,
    /// A node syncs the segments that it has replayed before it serves.
    ReplayedSegmentsAreSynced,
    /// The files of a save replace the previous ones all at once.
    SavesAreAtomic,
    /// A change of persistence is pending until the disk follows it.
    ChangesAwaitTheDisk,
    /// A replica acknowledges a logged entry only once it is on its disk.
    AcksAwaitTheLog,
    /// A learner joins the in-sync set only once its data is on its disk.
    LearnersAwaitTheirFiles,
    /// Strong keys are recovered only from the log of a node that was in sync.
    LogsOfInSyncNodesDecide,
    /// Recovery waits for the logs of all nodes that were in sync, and uses the longest.
    AllLogsAreAwaited,
    /// A node that recovers a partition ties the file to its own log before it serves.
    RecoveredFilesAreAdopted,
    /// The records of rounds are recovered together with their changes.
    RoundRecordsAreLogged,
    /// A flush is recorded on disk, so that older files on other nodes are not loaded.
    FlushesAreRecorded,
    /// A flush of one database keeps the saved keys of the others.
    FlushesSpareOtherDatabases,
    /// A missing or damaged file does not prevent recovery from another node's file.
    MissingFilesAreNotFlushes,
    /// A lost partition waits for a file that cannot be read at the moment.
    UnreadableFilesAreAwaited,
    /// A lost partition restarts empty only after all its nodes have reported their files.
    AllDisksAreAwaited,
    /// A node that may have the only complete copy of a lost partition is awaited without a time limit.
    CompleteCopiesAreAwaited,
    /// A partition accepts its first write only after its files have stopped counting as complete.
    WritesAwaitTheDirtyMark,
    /// A partition whose last in-sync node is replaced or removed is recovered from the other nodes' files.
    FilesOutliveInSyncNodes,
    /// A shutdown keeps the earlier shutdown records of partitions that the process did not hold.
    ShutdownRecordsAreKept,
    /// The final file of a member that left the in-sync set is complete until the primary commits without it.
    DeparturesAreTracked,
    /// The reply to a flush or an invalidation is held until it is on disk.
    RepliesAwaitTheDisk,
    /// A flush or an invalidation fails if it cannot be written to enough disks.
    DiskErrorsAreReported,
    /// At shutdown, the file of a partition that has become empty is replaced, not deleted.
    EmptiedFilesAreReplaced,
    /// Invalidation records are written to disk.
    InvalidationsArePersisted,
    /// Key records apply to a file that may lack the key's deletion.
    KeyRecordsApplyToFiles,
    /// Retired prefixes and key records are included in a catch-up and in a rewritten invalidation log.
    ArchivedRecordsAreKept,
    /// A record that a node has missed keeps its invalidation time.
    RecordsKeepTheirTime,
    /// The invalidation of a key waits until the replicas have its deletion.
    DeletionsAreReplicated,
    /// A node stops serving reads shortly after it has lost its lease.
    IsolatedNodesStopServing,
    /// An invalidation by prefix or key waits until isolated nodes have stopped serving.
    InvalidationsAwaitIsolatedNodes,
    /// The invalidation clock skips past every time that a failed node can have reached.
    ClockPassesFailedNodes,
    /// An invalidation completes only if a majority of the voters has its records.
    InvalidationsNeedVoterMajority,
    /// A node waits for the disks that may have invalidation records, even if it knows of no invalidation.
    FirstInvalidationIsAwaited,
    /// A node that gives up on missing records advances its invalidation clock past them.
    ClockPassesUnreadRecords,
}

#[cfg(debug_assertions)]
mod broken {
    use super::Rule;
    use std::cell::Cell;

    thread_local! {
        static BROKEN: Cell<Option<Rule>> = const { Cell::new(None) };
    }

    /// Disables `rule` on this thread. `None` enables all rules again.
    pub fn break_rule(rule: Option<Rule>) {
        BROKEN.set(rule);
    }

    /// Returns whether `rule` is disabled on this thread.
    pub fn is_broken(rule: Rule) -> bool {
        BROKEN.get() == Some(rule)
    }
}

#[cfg(debug_assertions)]
pub use broken::{break_rule, is_broken};

/// Returns `false`, because rules cannot be disabled in release builds.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub const fn is_broken(_: Rule) -> bool {
    false
}
