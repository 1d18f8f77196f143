//! Predicts whether a large value still fits once its buffers have taken their share of the memory limit.
//!
//! The node lowers the engine's limit while its buffers are large (see [`Engine::set_outside_bytes`]).

use crate::Engine;

/// The maximum memory that buffers take from the limit immediately.
pub const BURST_BYTES_MAX: u64 = 128 << 20;

/// Returns the maximum memory that `buffered` bytes take from `limit` immediately. It is halved for very large buffers,
/// because they may hold a value that needs space in the cache.
pub fn burst_bytes_max(buffered: u64, limit: u64) -> u64 {
    let half = BURST_BYTES_MAX / 2;
    (limit / 3 * 2).min(if buffered > half { half } else { BURST_BYTES_MAX })
}

impl Engine {
    /// Returns `false` if `copies` buffers for a value of `bytes` would evict entries, and still leave too little to store it.
    pub fn may_buffer(&self, bytes: u64, copies: u64) -> bool {
        let limit = self.limit_bytes();
        let buffered = bytes * copies;
        let left = limit - buffered.min(burst_bytes_max(buffered, limit));

        // A value also needs a margin, into which the engine copies entries.
        self.used_bytes() <= left || bytes + limit / 16 <= left
    }
}
