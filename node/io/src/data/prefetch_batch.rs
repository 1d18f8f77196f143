//! Single requests of several clients that came at the same moment. Each is read, then gives way to the worker's other tasks that are
//! ready, and runs behind them. So their keys are prefetched together, as those of one client's pipeline are.

use std::cell::{Cell, Ref, RefCell};
use std::future::poll_fn;
use std::ops::Range;
use std::task::Poll;

/// A longer request runs at once: copying it would cost more than its prefetch saves.
pub const REQUEST_BYTES_MAX: usize = 512;

/// Requests of one round: few enough that what was prefetched is still near when the last one runs.
const REQUESTS_MAX: usize = 64;

/// One worker's requests that are read and have not run.
#[derive(Default)]
pub struct Round {
    /// The requests, one behind another.
    bytes: RefCell<Vec<u8>>,
    /// Slot and hash of their keys, until these are prefetched.
    keys: RefCell<Vec<(u16, u64)>>,
    members: Cell<usize>,
}

/// A request's place in the round, until it drops.
pub struct RoundMember<'a> {
    round: &'a Round,
    at: Range<usize>,
}

impl Round {
    /// None: the round is full, or its first request has run already.
    pub fn join(&self, request: &[u8], key: (u16, u64)) -> Option<RoundMember<'_>> {
        let (mut bytes, mut keys) = (self.bytes.borrow_mut(), self.keys.borrow_mut());
        if self.members.get() == 0 {
            bytes.clear();
            keys.clear();
        } else if keys.is_empty() || keys.len() == REQUESTS_MAX {
            return None;
        }
        self.members.set(self.members.get() + 1);
        keys.push(key);
        bytes.extend_from_slice(request);
        Some(RoundMember { round: self, at: bytes.len() - request.len()..bytes.len() })
    }
}

impl RoundMember<'_> {
    /// Lets the tasks that are ready go first. Unlike `yield_now`, that takes no look at the sockets, which is a system call.
    /// The first to go on has the keys of all prefetched.
    pub async fn wait(&self, prefetch: impl FnOnce(&[(u16, u64)])) {
        let mut has_waited = false;
        poll_fn(|context| {
            if std::mem::replace(&mut has_waited, true) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        let mut keys = self.round.keys.borrow_mut();
        if keys.len() > 1 {
            prefetch(&keys);
        }
        keys.clear();
    }

    pub fn request(&self) -> Ref<'_, [u8]> {
        Ref::map(self.round.bytes.borrow(), |bytes| &bytes[self.at.clone()])
    }
}

impl Drop for RoundMember<'_> {
    fn drop(&mut self) {
        self.round.members.set(self.round.members.get() - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_that_came_together_are_prefetched_once_and_keep_their_bytes() {
        let (round, prefetched) = (Round::default(), RefCell::new(Vec::new()));
        let prefetch = |keys: &[(u16, u64)]| prefetched.borrow_mut().push(keys.to_vec());
        let (first, second) = (round.join(b"one", (1, 1)).expect("empty"), round.join(b"three", (2, 2)).expect("open"));
        first.wait(prefetch).await;
        assert_eq!(&*first.request(), b"one");
        drop(first);
        assert!(round.join(b"late", (3, 3)).is_none(), "a round that has begun to run takes no more, so it ends");
        second.wait(prefetch).await;
        assert_eq!(&*second.request(), b"three");
        assert_eq!(*prefetched.borrow(), [[(1, 1), (2, 2)]]);
    }

    #[test]
    fn a_round_is_bounded_and_begins_anew_when_all_have_left() {
        let round = Round::default();
        let members: Vec<_> = (0..2 * REQUESTS_MAX).filter_map(|_| round.join(b"get", (0, 0))).collect();
        assert_eq!(members.len(), REQUESTS_MAX);
        drop(members);
        let _member = round.join(b"set", (0, 0)).expect("empty again");
        assert_eq!(*round.bytes.borrow(), b"set");
    }
}
