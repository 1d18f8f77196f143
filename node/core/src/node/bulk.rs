//! Announces very large requests, whose worker could otherwise be mistaken for a hung one.

use super::Node;
use dcache_protocol::resp::parse::Args;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Number of arguments from which a request is announced.
const ARGS_MIN: usize = 100_000;

/// The lowest assumed rate at which such a request is processed.
const ARGS_PER_MS: usize = 20;

impl Node {
    /// Returns the time until which workers may be busy with a bulk request, in milliseconds on the monotonic clock.
    pub fn bulk_deadline_ms(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.bulk_deadline_ms)
    }

    /// Extends that time if a request that is about to run has very many arguments.
    #[inline]
    pub(crate) fn announce_if_bulk(&self, args: Args<'_>) {
        if args.len() >= ARGS_MIN {
            self.bulk_deadline_ms.fetch_max(self.now().as_millis() as u64 + (args.len() / ARGS_PER_MS) as u64, Relaxed);
        }
    }
}
