//! The log entries and messages that the holders of a partition exchange.

use crate::failover::Member;
use bytes::Bytes;

/// The encoded effect of a write, which replicas replay. It contains absolute values and times, so replay is
/// deterministic. An empty effect is a no-op.
pub type EffectBytes = Bytes;

/// The position of an entry in the log. Two logs that share a position are identical up to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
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
