//! Predicts whether a large value still fits once its buffers have taken their share of the memory limit.
//!
//! The node lowers the engine's limit while its buffers are large (see [`Engine::set_outside_bytes`]).

use crate::Engine;

/// The maximum memory that buffers take from the limit immediately.
pub const BURST_BYTES_MAX: u64 = 128 << 20;

/// Number of buffers that can hold a write: the request, its forwarded copy, undo data or log entry, and a link's queue.
const COPIES: u64 = 3;

/// A write needs 1/`MARGIN_PART` of the limit beside it, into which the engine copies entries. A node that uses less
/// than that has little to lose, and attempts any write.
const MARGIN_PART: u64 = 16;

/// Returns the maximum memory that `buffered` bytes take from `limit` immediately. It is halved for very large buffers,
/// because they may hold a value that needs space in the cache.
pub fn burst_bytes_max(buffered: u64, limit: u64) -> u64 {
    let half = BURST_BYTES_MAX / 2;
    (limit / 3 * 2).min(if buffered > half { half } else { BURST_BYTES_MAX })
}

impl Engine {
    /// Returns `false` if the buffers for a write of `bytes` could evict entries, and still leave too little to store it.
    pub fn may_buffer(&self, bytes: u64) -> bool {
        let limit = self.limit_bytes();
        let used = self.used_bytes();

        // Buffers that last take at most half of the limit, and none is taken at once from a node that is half empty.
        let taken_max = burst_bytes_max(0, limit).max(limit / 2);
        let left = limit - (bytes * COPIES).min(taken_max);
        let margin = limit / MARGIN_PART;

        bytes + margin <= left || used + bytes <= limit / 2 || used <= margin
    }
}
