//! Encoded replies, together with the log entries that must be committed before they are sent.
//!
//! Each [`CommitWait`] names the bytes that an error replaces if its entry is lost, so bytes and waits must move
//! together. The buffer dereferences to its bytes. Removing bytes that way keeps their waits, which is right if an error
//! will take their place: an error can reveal what was read, just like a reply.

use super::commit_wait::CommitWait;
use dcache_protocol::resp::reply::{Reply, Version};
use std::mem;
use std::ops::{Deref, DerefMut};

/// Encoded replies and their commit waits.
#[derive(Debug, Default)]
pub struct ReplyBuffer {
    /// The encoded replies, in request order.
    pub bytes: Vec<u8>,
    /// The waits, in request order, with offsets into `bytes`.
    pub commit_waits: Vec<CommitWait>,
}

/// A position in a [`ReplyBuffer`], usually the start of a reply.
#[derive(Clone, Copy, Debug, Default)]
pub struct Checkpoint {
    /// Number of bytes before the position.
    pub offset: usize,
    waits: usize,
}

impl ReplyBuffer {
    /// Creates a buffer that holds a null array.
    pub fn null_array(version: Version) -> ReplyBuffer {
        let mut reply = ReplyBuffer::default();
        Reply::new(&mut reply, version).null_array();
        reply
    }

    /// Calls `run` with a buffer made of bytes and waits that have different owners, and then moves both back.
    #[inline]
    pub fn with_parts<T>(
        bytes: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
        run: impl FnOnce(&mut ReplyBuffer) -> T,
    ) -> T {
        let mut buffer = ReplyBuffer { bytes: mem::take(bytes), commit_waits: mem::take(commit_waits) };
        let result = run(&mut buffer);

        *bytes = buffer.bytes;
        *commit_waits = buffer.commit_waits;
        result
    }

    /// Returns the current end of the buffer.
    #[inline]
    pub fn checkpoint(&self) -> Checkpoint {
        Checkpoint { offset: self.bytes.len(), waits: self.commit_waits.len() }
    }

    /// Discards the bytes and waits after `start`.
    #[inline]
    pub fn rollback(&mut self, start: Checkpoint) {
        self.bytes.truncate(start.offset);
        self.commit_waits.truncate(start.waits);
    }

    /// Returns the waits after `start`.
    pub(crate) fn waits_since(&mut self, start: Checkpoint) -> &mut [CommitWait] {
        &mut self.commit_waits[start.waits..]
    }

    /// Points the waits after `start` at all bytes after it. Used if an error has replaced a reply, and if no part of a
    /// reply is valid without the others.
    pub fn hold_as_one(&mut self, start: Checkpoint) {
        let end = self.bytes.len();
        for wait in self.waits_since(start) {
            wait.start = start.offset;
            wait.end = end;
        }
    }

    /// Sets [`CommitWait::hangs_up`] for the waits after `start`.
    pub fn hang_up_if_unconfirmed(&mut self, start: Checkpoint) {
        for wait in self.waits_since(start) {
            wait.hangs_up = true;
        }
    }

    /// Makes the whole reply that begins at offset `start` wait for `waits`.
    #[inline]
    pub fn hold_until(&mut self, start: usize, waits: impl IntoIterator<Item = CommitWait>) {
        let end = self.bytes.len();
        for wait in waits {
            self.commit_waits.push(CommitWait { start, end, ..wait });
        }
    }

    /// Removes and returns the bytes and waits after `start`.
    pub fn split_off_reply(&mut self, start: Checkpoint) -> ReplyBuffer {
        let bytes = self.bytes.split_off(start.offset);
        let mut commit_waits = self.commit_waits.split_off(start.waits);

        for wait in &mut commit_waits {
            wait.start -= start.offset;
            wait.end -= start.offset;
        }
        ReplyBuffer { bytes, commit_waits }
    }

    /// Appends the bytes and waits of `other`.
    pub fn append_reply(&mut self, other: &ReplyBuffer) {
        let offset = self.bytes.len();
        self.bytes.extend_from_slice(&other.bytes);

        for wait in &other.commit_waits {
            self.commit_waits.push(CommitWait { start: wait.start + offset, end: wait.end + offset, ..*wait });
        }
    }

    /// Appends one reply, all of which waits for each of its commit waits.
    pub fn append_as_one(&mut self, reply: ReplyBuffer) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&reply.bytes);
        self.hold_until(start, reply.commit_waits);
    }
}

impl From<Vec<u8>> for ReplyBuffer {
    fn from(bytes: Vec<u8>) -> ReplyBuffer {
        ReplyBuffer { bytes, commit_waits: Vec::new() }
    }
}

impl Deref for ReplyBuffer {
    type Target = Vec<u8>;

    #[inline]
    fn deref(&self) -> &Vec<u8> {
        &self.bytes
    }
}

impl DerefMut for ReplyBuffer {
    #[inline]
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }
}

impl AsMut<Vec<u8>> for ReplyBuffer {
    #[inline]
    fn as_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }
}
