//! What comes to a client unasked: messages of channels, invalidations, what others run. Not here: who is sent what.
//!
//! Any thread may put something into a client's [`PushQueue`]; its own connection takes it out between two replies. A push is kept as
//! RESP3 writes it, shared by all who get the same, and becomes an array for a client that speaks RESP2: they differ in the first
//! byte. What waits is bounded as Redis's `client-output-buffer-limit` says; whoever reads too slowly for that is ended.

use dcache_protocol::resp::reply::Version;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// What a push takes beside its bytes.
const PUSH_OVERHEAD: usize = 32;

/// One thing to tell a client.
#[derive(Clone, Debug)]
pub(crate) enum Push {
    /// A RESP3 push.
    Versioned(Arc<[u8]>),
    /// The same bytes in both versions.
    Plain(Arc<[u8]>),
}

impl Push {
    fn bytes(&self) -> &[u8] {
        match self {
            Push::Versioned(bytes) | Push::Plain(bytes) => bytes,
        }
    }
}

/// How much may wait for one client: never more than `hard_bytes`, and not more than `soft_bytes` for so long. 0: no such bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutputLimit {
    pub hard_bytes: u64,
    pub soft_bytes: u64,
    pub soft_seconds: u64,
}

/// The limits of the two classes of clients.
#[derive(Debug)]
pub(crate) struct OutputLimits {
    normal: [AtomicU64; 3],
    pubsub: [AtomicU64; 3],
}

impl Default for OutputLimits {
    fn default() -> OutputLimits {
        OutputLimits {
            normal: [64 << 20, 0, 0].map(AtomicU64::new),
            pubsub: [32 << 20, 8 << 20, 60].map(AtomicU64::new),
        }
    }
}

impl OutputLimits {
    pub fn of(&self, is_pubsub: bool) -> OutputLimit {
        let [hard_bytes, soft_bytes, soft_seconds] =
            if is_pubsub { &self.pubsub } else { &self.normal }.each_ref().map(|value| value.load(Relaxed));
        OutputLimit { hard_bytes, soft_bytes, soft_seconds }
    }

    pub fn set(&self, is_pubsub: bool, limit: OutputLimit) {
        let values = [limit.hard_bytes, limit.soft_bytes, limit.soft_seconds];
        let class = if is_pubsub { &self.pubsub } else { &self.normal };
        class.iter().zip(values).for_each(|(place, value)| place.store(value, Relaxed));
    }
}

/// What waits for one client.
#[derive(Debug, Default)]
pub(crate) struct PushQueue {
    is_waiting: AtomicBool,
    waiting: Mutex<WaitingPushes>,
}

#[derive(Debug, Default)]
struct WaitingPushes {
    pushes: VecDeque<Push>,
    bytes: usize,
    /// Since when more waits than the soft bound.
    over_since: Option<Duration>,
    is_closed: bool,
}

/// What came of putting a push in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushOutcome {
    /// It is the only one: the client is to be woken.
    First,
    More,
    /// It is too much; nothing waits any more, and nothing will.
    TooMuch,
}

impl PushQueue {
    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.is_waiting.load(Relaxed)
    }

    /// Letters and bytes that wait.
    pub fn size(&self) -> (usize, usize) {
        let waiting = self.waiting.lock();
        (waiting.pushes.len(), waiting.bytes)
    }

    pub fn put(&self, push: Push, now: Duration, limit: OutputLimit) -> PushOutcome {
        let mut waiting = self.waiting.lock();
        if waiting.is_closed {
            return PushOutcome::More;
        }
        waiting.bytes += push.bytes().len() + PUSH_OVERHEAD;
        let bytes = waiting.bytes as u64;
        let is_over = |bound: u64| bound > 0 && bytes > bound;
        waiting.over_since = is_over(limit.soft_bytes).then(|| waiting.over_since.unwrap_or(now));
        let is_long =
            waiting.over_since.is_some_and(|since| now.saturating_sub(since).as_secs() >= limit.soft_seconds.max(1));
        if is_over(limit.hard_bytes) || is_long {
            *waiting = WaitingPushes { is_closed: true, ..WaitingPushes::default() };
            self.is_waiting.store(false, Relaxed);
            return PushOutcome::TooMuch;
        }
        waiting.pushes.push_back(push);
        let is_first = waiting.pushes.len() == 1;
        self.is_waiting.store(true, Relaxed);
        if is_first { PushOutcome::First } else { PushOutcome::More }
    }

    /// Moves pushes to `out` until about `bytes_max` were moved.
    pub fn take(&self, version: Version, bytes_max: usize, out: &mut Vec<u8>) {
        let until = out.len() + bytes_max;
        let mut waiting = self.waiting.lock();
        while out.len() < until {
            let Some(push) = waiting.pushes.pop_front() else { break };
            waiting.bytes -= push.bytes().len() + PUSH_OVERHEAD;
            let start = out.len();
            out.extend_from_slice(push.bytes());
            if matches!(push, Push::Versioned(_)) && version == Version::Resp2 {
                out[start] = b'*';
            }
        }
        if waiting.pushes.is_empty() {
            waiting.over_since = None;
            waiting.pushes.shrink_to(16);
            self.is_waiting.store(false, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(bytes: &[u8]) -> Push {
        Push::Versioned(bytes.into())
    }

    const NONE: OutputLimit = OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_seconds: 0 };

    #[test]
    fn letters_come_out_in_order_and_as_the_client_reads_them() {
        let queue = PushQueue::default();
        assert_eq!(queue.put(push(b">1\r\n+a\r\n"), Duration::ZERO, NONE), PushOutcome::First);
        assert_eq!(queue.put(Push::Plain(b"+>\r\n"[..].into()), Duration::ZERO, NONE), PushOutcome::More);
        let mut out = b"before".to_vec();
        queue.take(Version::Resp2, 1, &mut out);
        assert_eq!(out, b"before*1\r\n+a\r\n");
        assert!(queue.is_waiting());
        queue.take(Version::Resp3, 1, &mut out);
        assert_eq!(out, b"before*1\r\n+a\r\n+>\r\n");
        assert!(!queue.is_waiting());
        assert_eq!(queue.size(), (0, 0));
    }

    #[test]
    fn too_much_ends_it_at_once_or_after_a_while() {
        let limit = OutputLimit { hard_bytes: 200, soft_bytes: 60, soft_seconds: 10 };
        let queue = PushQueue::default();
        assert_eq!(queue.put(push(&[0; 100]), Duration::ZERO, limit), PushOutcome::First);
        assert_eq!(queue.put(push(&[0; 100]), Duration::ZERO, limit), PushOutcome::TooMuch);
        assert!(!queue.is_waiting());
        assert_eq!(queue.put(push(b"x"), Duration::ZERO, limit), PushOutcome::More);
        assert_eq!(queue.size(), (0, 0), "nothing is kept for one that is ended");
        let queue = PushQueue::default();
        assert_eq!(queue.put(push(&[0; 50]), Duration::ZERO, limit), PushOutcome::First);
        assert_eq!(queue.put(push(b"x"), Duration::from_secs(9), limit), PushOutcome::More);
        assert_eq!(queue.put(push(b"x"), Duration::from_secs(10), limit), PushOutcome::TooMuch);
    }
}
