//! Clock readings that nodes exchange in every heartbeat and its reply.

use serde::{Deserialize, Serialize};

/// A reading of a node's clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClockReading {
    /// The clock used for expiry, in Unix milliseconds. It does not jump when the wall clock is set.
    pub now_ms: u64,
    /// Time for which the cluster has been running the `now_ms` clock, as far as this node knows, in milliseconds.
    pub kept_ms: u64,
    /// The offset of Unix time ahead of `now_ms`, in milliseconds. A heartbeat carries the offset of the sender's own
    /// wall clock. A reply carries the offset that the leader derived from all nodes.
    pub unix_ahead_ms: i64,
}
