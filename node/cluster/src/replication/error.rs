//! The reasons for refusing a read or a write.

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
