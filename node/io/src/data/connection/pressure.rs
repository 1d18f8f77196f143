//! A connection's part in the node-wide buffer limits: what it holds, what it needs next, and whether it has stalled.
//!
//! The rules that apply to all clients together are in [`crate::state::buffers`].

use super::{Connection, NextWait};
use crate::state::buffers::Need;
use dcache_core::session::{LARGE_BYTES, ReplySize};
use std::io;
use tokio::time::Instant;

/// Size of a read while the buffers are crowded. The rest of a client's input stays in its socket.
pub(super) const CROWDED_READ_BYTES: usize = 2 << 10;

impl Connection {
    /// Records the size of the connection's buffers.
    pub(super) fn update_account(&mut self) {
        self.outbox_bytes = self.outbox.held_bytes();
        self.account.set(self.input.capacity() + self.outbox_bytes);
    }

    /// Returns `true` if there is buffer space for more input.
    pub(super) fn may_read(&self) -> bool {
        let buffers = &self.shared.buffers;
        let allowed = if buffers.is_crowded() { CROWDED_READ_BYTES - 1 } else { LARGE_BYTES };
        if self.input.len() <= allowed {
            return true;
        }

        let is_ahead = self.is_waiting || self.outbox.is_waiting();
        match is_ahead {
            true => self.account.may_grow(Need::Backlog),
            false => self.has_rest_arrived() || self.account.may_grow(Need::Request),
        }
    }

    /// Returns the number of bytes to read, and to allocate, while the buffers are crowded. Reading little beyond the
    /// current request lets the client release its buffer with that request.
    #[cold]
    pub(super) fn crowded_read_bytes(&self) -> usize {
        match self.account.has_turn() || self.has_rest_arrived() {
            true => self.missing_bytes().max(CROWDED_READ_BYTES),
            false => CROWDED_READ_BYTES,
        }
    }

    /// Returns `true` if the socket holds the rest of a request of moderate size, which needs a buffer only briefly.
    fn has_rest_arrived(&self) -> bool {
        let missing = self.missing_bytes();

        missing > 0
            && self.input_needed <= LARGE_BYTES
            && self.stream.stream().unread_bytes().is_ok_and(|ready| ready >= missing)
    }

    fn missing_bytes(&self) -> usize {
        (self.input_start + self.input_needed).saturating_sub(self.input.len())
    }

    /// Returns `true` if the requests in `input` may run although the node's buffers are full.
    #[cold]
    pub(super) fn may_run(&self, input: &[u8]) -> bool {
        let has_no_request = input.is_empty() || input.len() < self.input_needed;
        let may_hold_locks = self.session.has_unfinished_work() && !self.is_waiting;
        if has_no_request || may_hold_locks {
            return true;
        }

        // Each forwarded request may bring a reply of any size.
        if self.outbox.has_forwarded() && self.shared.buffers.is_over_total() {
            return false;
        }

        let pending = self.outbox_bytes.max(self.outbox.unwritten_bytes());
        if pending > self.shared.buffers.large_bytes() {
            return self.account.may_grow(Need::Backlog);
        }

        let were_large = self.replies_are_large || self.outbox.replies_are_large();
        match self.session.expected_reply(input) {
            ReplySize::Small => true,
            ReplySize::Unknown if !were_large => self.account.may_grow(Need::UnknownReply),
            ReplySize::Unknown | ReplySize::Large => self.account.may_grow(Need::LargeReply),
            ReplySize::Huge => self.account.may_grow(Need::HugeReply),
        }
    }

    /// Refuses the incomplete request at the start of `input` if its buffer would evict entries in vain. Returns `true`
    /// in that case.
    #[cold]
    pub(super) fn refuse_oversized(&mut self, input: &[u8]) -> bool {
        let out = self.outbox.tail(&self.worker.spares);
        self.session.refuse_oversized(input, out)
    }

    /// Returns `true` if a blocked client has sent more than can be buffered. It must then be disconnected: the end of
    /// its stream would stay hidden behind the unread input, and it could be served after it has left.
    pub(super) fn is_blocked_and_too_far_ahead(&self) -> bool {
        self.outbox.is_waiting() && self.input.len() > LARGE_BYTES && (self.is_far_ahead() || !self.may_read())
    }

    /// Reports whether the client has stalled, and evicts it if the node needs its buffers.
    pub(super) fn check_stall(&mut self, next_wait: NextWait, may_read: bool) -> io::Result<()> {
        let is_receiving = next_wait == NextWait::Read && may_read && !self.input.is_empty();
        let is_stalled = self.is_waiting || is_receiving || self.outbox.is_waiting();
        let is_chosen = self.account.set_stall(is_stalled.then(|| self.active_at()));

        let shared = &self.shared;
        if self.is_waiting && shared.buffers.is_full() {
            let is_large = self.outbox_bytes > shared.buffers.large_bytes();
            let is_exempt = self.account.has_turn() || !self.session.client().is_evictable();
            if is_large && !is_exempt && shared.buffers.is_overcrowded() {
                self.account.evict();
            }
            shared.memory.check_stalled(&shared.core, &shared.buffers);
        }

        if is_chosen && !self.has_resumed()? {
            self.account.evict();
        }

        Ok(())
    }

    fn active_at(&self) -> Instant {
        self.progress_at.max(self.read_at)
    }

    /// Asks the kernel whether a stalled client has made progress. A socket's event comes only once much of its buffer
    /// is free, which takes a slow reader a long time.
    fn has_resumed(&mut self) -> io::Result<bool> {
        if !self.is_waiting {
            return Ok(self.stream.stream().unread_bytes()? > 0);
        }

        let before = self.progress_at;
        self.stream.assume_writable();
        self.write()?;
        self.notify.notify();

        Ok(!self.is_waiting || self.progress_at > before)
    }
}
