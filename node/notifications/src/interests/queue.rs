//! The numbered notifications for one peer, which are kept until the peer has acknowledged them.
//!
//! Every batch starts with the oldest entry. If entries must be dropped, a marker takes their place, so the peer learns of
//! the loss before it receives anything newer.

use crate::receipt::Receipt;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Size of the queued messages above which `PUBLISH` waits. Scripts do not wait, and can reach the maximum.
const BACKLOG_BYTES: usize = 16 << 20;
const MESSAGE_BYTES_MAX: usize = 256 << 20;

/// Maximum size of the other queued entries.
const OTHER_BYTES_MAX: usize = 16 << 20;

/// Maximum size of a batch with more than one entry.
const BATCH_BYTES: usize = 1 << 20;

/// Bytes counted for an entry in addition to its subject and payload.
const ENTRY_BYTES: usize = 72;

/// The type of a notification, which determines the meaning of its subject and payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A channel and a published message.
    Message,
    ShardMessage,
    /// A channel and a keyspace event.
    Event,
    /// A changed key, and the ID of its writer if that uses `NOLOOP`.
    Changed,
    ChangedAll,
    /// The token of the peer's blocked client whose turn it is.
    Turn,
    /// The token of this node's client that is no longer blocked.
    Gone,
    /// The ID of the peer's client that becomes the target of a tracking redirect.
    Redirect,
    /// The ID of such a target, and an invalidated key.
    RedirectedKey,
    RedirectedAll,
    /// The ID of this node's target that has disconnected.
    RedirectBroken,
    /// A request that the peer send its interest again. Nothing has been lost.
    InterestForgotten,
    /// A marker for dropped entries, none of which was a message.
    LostEvents,
    /// A marker for dropped entries of any kind.
    LostMessages,
}

/// One notification. The queues of all recipients share a message.
#[derive(Debug)]
pub(super) struct Entry {
    pub kind: Kind,
    pub subject: Box<[u8]>,
    pub payload: Box<[u8]>,
}

/// The unacknowledged notifications for one peer.
#[derive(Debug, Default)]
pub(super) struct Queue {
    entries: VecDeque<Arc<Entry>>,
    /// The number of the oldest entry. Numbers are never reused.
    first: u64,
    message_bytes: usize,
    other_bytes: usize,
    /// The waits for entries, oldest first. The wait for a dropped entry ends when its marker is acknowledged.
    waits: VecDeque<Wait>,
}

#[derive(Debug)]
struct Wait {
    number: u64,
    since: Duration,
    receipt: Arc<Receipt>,
}

impl Kind {
    /// Each kind with its code on the wire.
    const CODES: &[(Kind, &str)] = &[
        (Kind::Message, "m"),
        (Kind::ShardMessage, "s"),
        (Kind::Event, "e"),
        (Kind::Changed, "i"),
        (Kind::ChangedAll, "f"),
        (Kind::Turn, "w"),
        (Kind::Gone, "x"),
        (Kind::Redirect, "t"),
        (Kind::RedirectedKey, "d"),
        (Kind::RedirectedAll, "D"),
        (Kind::RedirectBroken, "b"),
        (Kind::InterestForgotten, "r"),
        (Kind::LostEvents, "l"),
        (Kind::LostMessages, "L"),
    ];

    pub fn from_code(code: &[u8]) -> Option<Kind> {
        Kind::CODES.iter().find(|(_, known)| known.as_bytes() == code).map(|(kind, _)| *kind)
    }

    pub fn code(self) -> &'static [u8] {
        let (_, code) = Kind::CODES.iter().find(|(kind, _)| *kind == self).expect("every kind has a code");
        code.as_bytes()
    }

    pub fn is_marker(self) -> bool {
        matches!(self, Kind::LostEvents | Kind::LostMessages)
    }

    fn is_message(self) -> bool {
        matches!(self, Kind::Message | Kind::ShardMessage)
    }
}

impl Entry {
    pub fn new(kind: Kind, subject: &[u8], payload: &[u8]) -> Arc<Entry> {
        Arc::new(Entry { kind, subject: subject.into(), payload: payload.into() })
    }

    /// Returns the entry's arguments in a request.
    pub fn args(&self) -> [&[u8]; 3] {
        [self.kind.code(), &self.subject[..], &self.payload[..]]
    }

    fn bytes(&self) -> usize {
        self.subject.len() + self.payload.len() + ENTRY_BYTES
    }
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns `true` if publishers must wait for the peer to catch up.
    pub fn has_backlog(&self) -> bool {
        self.message_bytes > BACKLOG_BYTES
    }

    /// Returns the number of the oldest entry.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Returns the number of the next entry.
    pub fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Returns the time at which the oldest wait began.
    pub fn awaited_since(&self) -> Option<Duration> {
        self.waits.front().map(|wait| wait.since)
    }

    /// Appends an entry. If the queue is full, the older entries are lost.
    pub fn put(&mut self, entry: Arc<Entry>) {
        if self.message_bytes > MESSAGE_BYTES_MAX || self.other_bytes > OTHER_BYTES_MAX {
            self.lose(Kind::LostEvents);
        }

        *self.bytes_of(entry.kind) += entry.bytes();
        self.entries.push_back(entry);
    }

    /// Appends an entry, and holds `receipt` until the peer has acknowledged it.
    pub fn put_awaited(&mut self, entry: Arc<Entry>, receipt: &Arc<Receipt>, now: Duration) {
        self.put(entry);
        self.waits.push_back(Wait { number: self.end() - 1, since: now, receipt: Arc::clone(receipt) });
    }

    /// Returns the entries of the next batch.
    pub fn batch(&self) -> Vec<&Entry> {
        let mut batch: Vec<&Entry> = Vec::new();
        let mut bytes = 0;
        for entry in &self.entries {
            bytes += entry.bytes();
            if bytes > BATCH_BYTES && !batch.is_empty() {
                break;
            }
            batch.push(entry);
        }
        batch
    }

    /// Removes the entries below the number `end`. `counts` has the number of clients that each has reached, ordered by
    /// entry number.
    pub fn acknowledge(&mut self, end: u64, counts: &[(u64, usize)]) {
        self.remove_until(end);

        while self.waits.front().is_some_and(|wait| wait.number < end) {
            if let Some(wait) = self.waits.pop_front()
                && let Ok(index) = counts.binary_search_by_key(&wait.number, |(number, _)| *number)
            {
                wait.receipt.add(counts[index].1);
            }
        }
    }

    /// Replaces all entries with `marker`, or with [`Kind::LostMessages`] if they include a message.
    pub fn lose(&mut self, marker: Kind) {
        debug_assert!(marker.is_marker(), "only a marker reports a loss");

        let has_messages = self.message_bytes > 0 || self.entries.iter().any(|entry| entry.kind == Kind::LostMessages);
        let marker = if has_messages { Kind::LostMessages } else { marker };

        self.remove_until(self.end());
        self.put(Entry::new(marker, b"", b""));
    }

    /// Replaces all entries with the marker for a peer that was marked down until `epoch`.
    pub fn lose_until(&mut self, epoch: u64) {
        self.remove_until(self.end());
        self.put(Entry::new(Kind::LostMessages, &epoch.to_le_bytes(), b""));
    }

    /// Drops all entries, and ends all waits without an acknowledgement.
    pub fn give_up(&mut self, has_failed: bool) {
        self.lose(Kind::LostMessages);

        for wait in self.waits.drain(..) {
            if has_failed {
                wait.receipt.fail();
            }
        }
    }

    fn remove_until(&mut self, end: u64) {
        debug_assert!(end <= self.end(), "a peer acknowledges only entries that were queued");

        while self.first < end
            && let Some(entry) = self.entries.pop_front()
        {
            *self.bytes_of(entry.kind) -= entry.bytes();
            self.first += 1;
        }
    }

    fn bytes_of(&mut self, kind: Kind) -> &mut usize {
        if kind.is_message() { &mut self.message_bytes } else { &mut self.other_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(queue: &Queue) -> Vec<Kind> {
        queue.batch().iter().map(|entry| entry.kind).collect()
    }

    #[test]
    fn overflow_leaves_a_marker_with_a_new_number() {
        let mut queue = Queue::default();
        queue.put(Entry::new(Kind::Event, b"c", &vec![0; OTHER_BYTES_MAX]));
        queue.put(Entry::new(Kind::Changed, b"k", b""));
        assert_eq!(kinds(&queue), [Kind::LostEvents, Kind::Changed]);

        queue.acknowledge(1, &[]);
        assert_eq!((queue.first(), queue.end()), (1, 3), "a batch from before the loss does not cover the marker");
    }

    #[test]
    fn dropped_message_is_awaited_until_its_marker_arrives() {
        let mut queue = Queue::default();
        let receipt: Arc<Receipt> = Arc::default();
        queue.put_awaited(Entry::new(Kind::Message, b"c", b"m"), &receipt, Duration::ZERO);
        queue.lose(Kind::LostEvents);
        queue.lose(Kind::LostEvents);
        assert_eq!(kinds(&queue), [Kind::LostMessages]);
        assert_eq!(Arc::strong_count(&receipt), 2);

        queue.acknowledge(queue.end(), &[]);
        assert_eq!(Arc::strong_count(&receipt), 1);
    }
}
