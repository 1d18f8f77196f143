//! Deliberate protocol bugs for the simulator. They exist only in debug builds.

/// A deliberate protocol bug that the simulator must detect.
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
