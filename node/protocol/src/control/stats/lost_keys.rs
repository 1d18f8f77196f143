//! Counters of keys that a node dropped for a reason other than expiry, eviction, deletion or invalidation.

use serde::{Deserialize, Serialize};

/// The reason why keys were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LossCause {
    /// A key from disk or from another node did not fit in memory.
    NoMemory,
    /// Stored or received data could not be decoded.
    Unreadable,
    /// The node could not determine whether the key had been invalidated.
    Unverified,
    /// A partition restarted empty, or unreplicated data was given up.
    Abandoned,
}

impl LossCause {
    /// All causes, in declaration order.
    pub const ALL: [LossCause; 4] =
        [LossCause::NoMemory, LossCause::Unreadable, LossCause::Unverified, LossCause::Abandoned];

    /// Returns the value of the `cause` label in metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            LossCause::NoMemory => "no_memory",
            LossCause::Unreadable => "unreadable",
            LossCause::Unverified => "unverified",
            LossCause::Abandoned => "abandoned",
        }
    }

    /// Returns a short explanation for operators.
    pub fn explanation(self) -> &'static str {
        match self {
            LossCause::NoMemory => "not enough memory to load them",
            LossCause::Unreadable => "the data could not be decoded",
            LossCause::Unverified => "they may have been invalidated",
            LossCause::Abandoned => "their partition restarted without a complete copy",
        }
    }
}

/// The number of keys that a node has lost since its process started, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LostKeys {
    /// Keys from disk or from another node that did not fit in memory.
    pub no_memory: u64,
    /// Keys whose stored or received data could not be decoded.
    pub unreadable: u64,
    /// Keys dropped because the node could not determine whether they had been invalidated.
    pub unverified: u64,
    /// Keys of partitions that restarted empty, or whose unreplicated data was given up.
    pub abandoned: u64,
}

impl LostKeys {
    /// Returns the counter for `cause`.
    pub fn of(&self, cause: LossCause) -> u64 {
        match cause {
            LossCause::NoMemory => self.no_memory,
            LossCause::Unreadable => self.unreadable,
            LossCause::Unverified => self.unverified,
            LossCause::Abandoned => self.abandoned,
        }
    }

    /// Returns the sum over all causes.
    pub fn total(&self) -> u64 {
        LossCause::ALL.into_iter().map(|cause| self.of(cause)).sum()
    }
}
