//! The actions that the state machine asks its caller to perform.

use super::{EffectBytes, Message};
use crate::failover::{Change, Member};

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
    /// Reads the next chunk of the store and passes it to [`Replica::send_chunk`](super::Replica::send_chunk). This may be deferred, provided that
    /// [`Replica::wants_chunk`](super::Replica::wants_chunk) still returns `true`.
    ReadChunk {
        /// The learner that the chunk is for.
        to: Member,
        /// The full sync that the chunk belongs to.
        attempt: u64,
        /// The scan cursor, or `None` to start from the beginning.
        cursor: Option<u64>,
    },
    /// Appends the next chunk of unreplicated keys to the log, then calls [`Replica::carried`](super::Replica::carried). This may be deferred,
    /// provided that [`Replica::wants_unreplicated`](super::Replica::wants_unreplicated) still returns `true`.
    ReadUnreplicated {
        /// The future primary, to which the entries are addressed.
        to: Member,
        /// The scan cursor, or `None` to start from the beginning.
        cursor: Option<u64>,
    },
    /// Fetches the committed configuration, because a peer has a newer one.
    FetchConfiguration,
}
