//! The per-client queue of pushes: pub/sub messages, tracking invalidations and `MONITOR` output. Other modules choose
//! the recipients.
//!
//! Any thread may add to a client's [`PushQueue`], and the client's connection drains it between replies. A push is
//! stored in RESP3 encoding and shared by all its recipients. For a RESP2 client it becomes an array, which differs
//! only in the first byte. The queue is bounded by `client-output-buffer-limit`, as in Redis, and a client that exceeds
//! the limit is disconnected.

use super::memory::{BufferCharge, ClientMemory};
use dcache_protocol::resp::reply::Version;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Bytes charged for each push in addition to its payload.
const PUSH_OVERHEAD: usize = 32;

/// Size up to which a queue is not worth an update of the node's total.
const UNCOUNTED_BYTES: usize = 4 << 10;

/// The bytes of a push. They count towards the node's total once, however many clients receive them.
#[derive(Debug)]
pub struct Payload {
    bytes: Vec<u8>,
    charge: OnceLock<BufferCharge>,
}

impl Payload {
    /// Wraps an encoded push that several clients may share.
    pub fn new(bytes: Vec<u8>) -> Arc<Payload> {
        Arc::new(Payload { bytes, charge: OnceLock::new() })
    }
}

/// An encoded out-of-band message for a client.
#[derive(Clone, Debug)]
pub enum Push {
    /// A RESP3 push, which is sent as an array to RESP2 clients.
    Versioned(Arc<Payload>),
    /// A message with the same encoding in RESP2 and RESP3.
    Plain(Arc<Payload>),
}

impl Push {
    fn bytes(&self) -> &[u8] {
        match self {
            Push::Versioned(payload) | Push::Plain(payload) => &payload.bytes,
        }
    }

    fn charge(&self, memory: &Arc<ClientMemory>) {
        let (Push::Versioned(payload) | Push::Plain(payload)) = self;
        payload.charge.get_or_init(|| BufferCharge::new(memory, payload.bytes.capacity() + size_of::<Payload>()));
    }
}

/// The output buffer limit for one client. Queued data may never exceed `hard_bytes`, and may exceed `soft_bytes` only
/// for `soft_seconds`. A byte limit of 0 is disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimit {
    /// The size at which the client is disconnected at once.
    pub hard_bytes: u64,
    /// The size above which it is disconnected after `soft_seconds`.
    pub soft_bytes: u64,
    /// The time for which it may exceed `soft_bytes`.
    pub soft_seconds: u64,
}

/// The output buffer limits for the `normal` and `pubsub` client classes.
#[derive(Debug)]
pub struct OutputLimits {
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
    /// Returns the limit for subscribers, or for other clients.
    pub fn of(&self, is_pubsub: bool) -> OutputLimit {
        let [hard_bytes, soft_bytes, soft_seconds] =
            if is_pubsub { &self.pubsub } else { &self.normal }.each_ref().map(|value| value.load(Relaxed));
        OutputLimit { hard_bytes, soft_bytes, soft_seconds }
    }

    /// Sets the limit for subscribers, or for other clients.
    pub fn set(&self, is_pubsub: bool, limit: OutputLimit) {
        let values = [limit.hard_bytes, limit.soft_bytes, limit.soft_seconds];
        let class = if is_pubsub { &self.pubsub } else { &self.normal };
        for (place, value) in class.iter().zip(values) {
            place.store(value, Relaxed);
        }
    }
}

/// The pushes waiting to be sent to one client.
#[derive(Debug, Default)]
pub struct PushQueue {
    is_waiting: AtomicBool,
    waiting: Mutex<WaitingPushes>,
}

#[derive(Debug, Default)]
struct WaitingPushes {
    pushes: VecDeque<Push>,
    bytes: usize,
    /// The memory of `pushes` without their payloads.
    charge: Option<BufferCharge>,
    /// Time at which the queue first exceeded the soft limit.
    over_since: Option<Duration>,
    is_closed: bool,
}

/// The result of queueing a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PushOutcome {
    /// The queue was empty, so the caller must wake the client.
    First,
    /// The client already had pushes, or is closing, so it need not be woken.
    More,
    /// The output limit was exceeded. The queue has been emptied and discards all further pushes.
    TooMuch,
}

impl PushQueue {
    /// Returns whether any push is queued.
    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.is_waiting.load(Relaxed)
    }

    /// Returns the number of queued pushes and their size in bytes.
    pub fn size(&self) -> (usize, usize) {
        let waiting = self.waiting.lock();
        (waiting.pushes.len(), waiting.bytes)
    }

    /// Queues a push, unless that exceeds `limit`.
    pub fn put(&self, memory: &Arc<ClientMemory>, push: Push, now: Duration, limit: OutputLimit) -> PushOutcome {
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

        if waiting.bytes > UNCOUNTED_BYTES {
            push.charge(memory);
            let queue_bytes = waiting.pushes.capacity() * size_of::<Push>();
            waiting.charge.get_or_insert_with(|| BufferCharge::new(memory, 0)).set(queue_bytes);
        }

        waiting.pushes.push_back(push);
        let is_first = waiting.pushes.len() == 1;
        self.is_waiting.store(true, Relaxed);
        if is_first { PushOutcome::First } else { PushOutcome::More }
    }

    /// Moves pushes to `out` until about `bytes_max` bytes have been moved.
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
            waiting.charge = None;
            self.is_waiting.store(false, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(bytes: &[u8]) -> Push {
        Push::Versioned(Payload::new(bytes.into()))
    }

    const NONE: OutputLimit = OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_seconds: 0 };

    #[test]
    fn pushes_are_ordered_and_use_client_resp_version() {
        let memory = ClientMemory::for_tests();
        let queue = PushQueue::default();
        assert_eq!(queue.put(&memory, push(b">1\r\n+a\r\n"), Duration::ZERO, NONE), PushOutcome::First);
        assert_eq!(
            queue.put(&memory, Push::Plain(Payload::new(b"+>\r\n".into())), Duration::ZERO, NONE),
            PushOutcome::More
        );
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
    fn queue_closes_at_hard_or_sustained_soft_limit() {
        let memory = ClientMemory::for_tests();
        let limit = OutputLimit { hard_bytes: 200, soft_bytes: 60, soft_seconds: 10 };
        let queue = PushQueue::default();
        assert_eq!(queue.put(&memory, push(&[0; 100]), Duration::ZERO, limit), PushOutcome::First);
        assert_eq!(queue.put(&memory, push(&[0; 100]), Duration::ZERO, limit), PushOutcome::TooMuch);
        assert!(!queue.is_waiting());
        assert_eq!(queue.put(&memory, push(b"x"), Duration::ZERO, limit), PushOutcome::More);
        assert_eq!(queue.size(), (0, 0), "a closed queue discards pushes");
        let queue = PushQueue::default();
        assert_eq!(queue.put(&memory, push(&[0; 50]), Duration::ZERO, limit), PushOutcome::First);
        assert_eq!(queue.put(&memory, push(b"x"), Duration::from_secs(9), limit), PushOutcome::More);
        assert_eq!(queue.put(&memory, push(b"x"), Duration::from_secs(10), limit), PushOutcome::TooMuch);
    }
}
