//! Bounds a reply while it is built.
//!
//! Most replies are about as large as the values that they return. A command that can return one value many times
//! spends from a [`ReplyBudget`] before it copies each, and fails as a whole once the budget is exhausted.

use crate::Context;
use dcache_protocol::error::WireError;

/// The smallest encoding of an element, `$0\r\n\r\n`.
const ELEMENT_BYTES: usize = 6;

/// The divisor of the node's memory that gives a reply's limit, and the bounds of that limit.
const REPLY_DIVISOR: u64 = 2;
const REPLY_BYTES_MIN: u64 = 16 << 20;
const REPLY_BYTES_MAX: u64 = 512 << 20;

/// Returns the size at which a reply stops growing on a node with `memory_bytes`.
pub fn reply_bytes_max(memory_bytes: u64) -> usize {
    (memory_bytes / REPLY_DIVISOR).clamp(REPLY_BYTES_MIN, REPLY_BYTES_MAX) as usize
}

/// The bytes by which a reply may still grow.
#[derive(Clone, Copy, Debug)]
pub struct ReplyBudget {
    left_bytes: usize,
}

impl ReplyBudget {
    /// Accounts for an element of `bytes`. Fails if the earlier ones have exhausted the budget, so that a single value
    /// of any size can be read.
    #[inline]
    pub fn spend(&mut self, bytes: usize) -> Result<(), WireError> {
        if self.left_bytes == 0 {
            return Err(WireError::ReplyTooLarge);
        }

        self.left_bytes = self.left_bytes.saturating_sub(bytes + ELEMENT_BYTES);
        Ok(())
    }

    /// Returns the number of elements that a negative `count` draws. Fails if not even empty ones would fit.
    pub(crate) fn draws(self, count: i64) -> Result<usize, WireError> {
        let draws = usize::try_from(count.unsigned_abs()).ok();
        draws.filter(|draws| *draws <= self.left_bytes / ELEMENT_BYTES).ok_or(WireError::ReplyTooLarge)
    }
}

impl Context<'_> {
    /// Returns the budget of this command's reply. The earlier replies of its transaction count too.
    #[inline]
    pub fn reply_budget(&self) -> ReplyBudget {
        ReplyBudget { left_bytes: self.keyspace.reply_bytes_max.saturating_sub(self.reply.buffered()).max(1) }
    }
}
