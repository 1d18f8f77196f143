//! Batches single requests from different clients so that their keys can be prefetched together.
//!
//! After a connection reads a request, it yields to the worker's other ready tasks and runs the request afterwards.
//! Requests that arrive at the same time thus share one prefetch, like the requests in a pipeline.

use crate::event_loop;
use std::cell::{Cell, Ref, RefCell};
use std::ops::Range;

/// Maximum size of a batched request. A longer one runs immediately, because copying it would cost more than the
/// prefetch saves.
pub const REQUEST_BYTES_MAX: usize = 512;

/// Maximum size of a reply that waits for the rest of its batch to run. A longer one is written while it is in the CPU
/// cache.
pub const REPLY_BYTES_MAX: usize = 4 << 10;

/// Maximum number of requests in a batch. It is small enough that prefetched data is still in the CPU cache when the
/// last one runs.
const REQUESTS_MAX: usize = 64;

/// A worker's current batch of requests that have been read but not yet run.
#[derive(Default)]
pub struct PrefetchBatch {
    /// The bytes of all requests, concatenated.
    bytes: RefCell<Vec<u8>>,
    /// Slot and hash of each request's key. Cleared once the keys have been prefetched.
    keys: RefCell<Vec<(u16, u64)>>,
    members: Cell<usize>,
}

/// One request's membership of a batch. Dropping it removes the request.
pub struct BatchMember<'a> {
    batch: &'a PrefetchBatch,
    at: Range<usize>,
}

impl PrefetchBatch {
    /// Adds a request to the batch. Returns `None` if the batch is full or has already started to run.
    pub fn join(&self, request: &[u8], key: (u16, u64)) -> Option<BatchMember<'_>> {
        let mut bytes = self.bytes.borrow_mut();
        let mut keys = self.keys.borrow_mut();
        if self.members.get() == 0 {
            bytes.clear();
            keys.clear();
        } else if keys.is_empty() || keys.len() == REQUESTS_MAX {
            return None;
        }

        self.members.set(self.members.get() + 1);
        keys.push(key);
        bytes.extend_from_slice(request);
        Some(BatchMember { batch: self, at: bytes.len() - request.len()..bytes.len() })
    }
}

impl BatchMember<'_> {
    /// Yields to the worker's other ready tasks. The first member to resume prefetches the keys of the whole batch.
    pub async fn wait(&self, prefetch: impl FnOnce(&[(u16, u64)])) {
        event_loop::next_pass().await;
        let mut keys = self.batch.keys.borrow_mut();
        if keys.len() > 1 {
            prefetch(&keys);
        }
        keys.clear();
    }

    pub fn request(&self) -> Ref<'_, [u8]> {
        Ref::map(self.batch.bytes.borrow(), |bytes| &bytes[self.at.clone()])
    }
}

impl Drop for BatchMember<'_> {
    fn drop(&mut self) {
        self.batch.members.set(self.batch.members.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn batch_prefetches_once_and_preserves_requests() {
        let (batch, prefetched) = (PrefetchBatch::default(), RefCell::new(Vec::new()));
        let prefetch = |keys: &[(u16, u64)]| prefetched.borrow_mut().push(keys.to_vec());
        let (first, second) = (batch.join(b"one", (1, 1)).expect("empty"), batch.join(b"three", (2, 2)).expect("open"));
        first.wait(prefetch).await;
        assert_eq!(&*first.request(), b"one");
        drop(first);
        assert!(batch.join(b"late", (3, 3)).is_none(), "a running batch must reject new requests so that it finishes");
        second.wait(prefetch).await;
        assert_eq!(&*second.request(), b"three");
        assert_eq!(*prefetched.borrow(), [[(1, 1), (2, 2)]]);
    }

    #[test]
    fn batch_is_bounded_and_resets_when_empty() {
        let batch = PrefetchBatch::default();
        let members: Vec<_> = (0..2 * REQUESTS_MAX).filter_map(|_| batch.join(b"get", (0, 0))).collect();
        assert_eq!(members.len(), REQUESTS_MAX);
        drop(members);
        let _member = batch.join(b"set", (0, 0)).expect("empty again");
        assert_eq!(*batch.bytes.borrow(), b"set");
    }
}
