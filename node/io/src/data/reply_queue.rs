//! The queue of a client's unwritten replies, in request order.
//!
//! A forwarded request, or a reply that is waiting for replicas, keeps its position in the queue until it completes.
//! `connection.rs` writes the replies to the socket.

use crate::data::forward::OpenReply;
use crate::data::worker::Worker;
use crate::sys::waker::TaskNotify;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_core::{Blocked, HeldRequest, Node, ReplyOutcome, Waited};
use dcache_replication::commit_wait::{CommitWait, HeldReplies};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::Wake;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::rc::Rc;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of pending replies per client, at which its session pauses. The limit on forwarded requests grows to
/// this value while replies stay small.
const OPEN_FANOUTS_MAX: usize = 1024;

const OPEN_FANOUTS_FIRST: usize = 16;

/// Target for the total size of the replies to a client's in-flight forwarded requests, estimated from earlier replies.
const FORWARDED_BYTES: usize = 8 << 20;

/// Maximum number of buffers in one vectored write.
pub const SLICES_MAX: usize = 64;

/// Maximum size of a forwarded reply that is copied into the preceding buffer. Longer replies are written from their
/// own buffer.
const JOINED_BYTES_MAX: usize = 4 << 10;

/// Limits on the number and total capacity of a worker's spare reply buffers.
const SPARES_MAX: usize = 64;
const SPARE_BYTES_MAX: usize = 512 << 10;

/// A pool of empty reply buffers, shared by the connections of one worker.
#[derive(Default)]
pub struct Spares {
    buffers: RefCell<Vec<Vec<u8>>>,
    bytes: Cell<usize>,
}

impl Spares {
    fn take(&self) -> Vec<u8> {
        let buffer = self.buffers.borrow_mut().pop().unwrap_or_default();
        self.bytes.set(self.bytes.get() - buffer.capacity());
        buffer
    }

    /// Returns a buffer to the pool, or drops it if the pool is full.
    fn give(&self, mut buffer: Vec<u8>) {
        let bytes = self.bytes.get() + buffer.capacity();
        let mut buffers = self.buffers.borrow_mut();
        if bytes <= SPARE_BYTES_MAX && buffers.len() < SPARES_MAX {
            buffer.clear();
            buffers.push(buffer);
            self.bytes.set(bytes);
        }
    }
}

/// A client's replies in request order: encoded bytes, and placeholders for replies that are not ready yet.
pub struct Outbox {
    queue: VecDeque<OutboxEntry>,
    /// Number of bytes of the front entry that have already been written.
    front_written: usize,
    /// Total length of all entries except the last.
    sealed_bytes: usize,
    open: usize,
    /// Number of forwarded requests in the queue, and the current limit on that number.
    forwarded: usize,
    forwarded_max: usize,
    /// An empty buffer that is reused for the next forwarded reply.
    reply: Vec<u8>,
    /// Whether the connection must close after writing the replies that are ready.
    pub is_cut: bool,
}

impl Default for Outbox {
    fn default() -> Outbox {
        Outbox {
            queue: VecDeque::new(),
            front_written: 0,
            sealed_bytes: 0,
            open: 0,
            forwarded: 0,
            forwarded_max: OPEN_FANOUTS_FIRST,
            reply: Vec::new(),
            is_cut: false,
        }
    }
}

enum OutboxEntry {
    Bytes(Vec<u8>),
    Open(Rc<RefCell<OpenReply>>),
    /// Replies that are held until their writes are committed, and the time at which they were first held.
    Held(HeldReplies, Instant),
    /// A blocking command that is waiting for keys.
    Waiting(Blocked),
}

impl OutboxEntry {
    fn len(&self) -> usize {
        match self {
            OutboxEntry::Bytes(bytes) => bytes.len(),
            OutboxEntry::Held(held, _) => held.bytes.len(),
            OutboxEntry::Open(_) | OutboxEntry::Waiting(_) => 0,
        }
    }
}

impl Outbox {
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the buffer to append the next local reply to.
    pub fn tail(&mut self, spares: &Spares) -> &mut Vec<u8> {
        if !matches!(self.queue.back(), Some(OutboxEntry::Bytes(_))) {
            self.push_entry(OutboxEntry::Bytes(spares.take()));
        }
        match self.queue.back_mut() {
            Some(OutboxEntry::Bytes(bytes)) => bytes,
            _ => unreachable!("a bytes entry was just pushed"),
        }
    }

    /// Holds back the replies in the last buffer until `commit_waits` are resolved.
    pub fn hold(&mut self, commit_waits: Vec<CommitWait>, requests: Vec<HeldRequest>, worker: &Worker, wake: &Wake) {
        let Some(OutboxEntry::Bytes(bytes)) = self.queue.back_mut() else { return };
        let held =
            HeldReplies::new(std::mem::take(bytes), commit_waits, worker.shared.core.replication(), wake).of(requests);
        self.open += 1;
        if let Some(last) = self.queue.back_mut() {
            *last = OutboxEntry::Held(held, Instant::now());
        }
    }

    /// Returns the time at which the oldest held replies time out and are reported as unconfirmed.
    pub fn unconfirmed_until(&self, core: &Node) -> Option<Instant> {
        self.queue.iter().find_map(|entry| match entry {
            OutboxEntry::Held(_, since) => Some(*since + core.replicator().confirmation_timeout(since.elapsed())),
            _ => None,
        })
    }

    pub fn give_up_unconfirmed(&mut self, core: &Node) {
        let mut has_changed = false;
        for entry in &mut self.queue {
            if let OutboxEntry::Held(held, since) = entry
                && since.elapsed() >= core.replicator().confirmation_timeout(since.elapsed())
            {
                held.give_up();
                has_changed = true;
            }
        }

        // Giving up rewrites the replies.
        if has_changed {
            self.sealed_bytes = self.queue.iter().rev().skip(1).map(OutboxEntry::len).sum();
        }
    }

    /// Starts a new buffer for subsequent local replies.
    pub fn seal(&mut self) {
        // The buffer may wait for a long time, and has often just doubled for the line end after a large value.
        if let Some(OutboxEntry::Bytes(bytes)) = self.queue.back_mut() {
            bytes.shrink_to_fit();
        }

        if self.queue.back().is_some_and(|entry| entry.len() > 0) {
            self.push_entry(OutboxEntry::Bytes(Vec::new()));
        }
    }

    pub fn push(&mut self, pending_reply: Rc<RefCell<OpenReply>>) {
        self.open += 1;
        self.forwarded += 1;
        self.push_entry(OutboxEntry::Open(pending_reply));

        if is_broken(Rule::RepliesKeepTheirOrder)
            && let Some(first) = self.queue.iter().position(|entry| matches!(entry, OutboxEntry::Open(_)))
        {
            self.queue.swap(first, self.queue.len() - 1);
        }
    }

    pub fn wait(&mut self, blocked: Blocked) {
        self.open += 1;
        self.push_entry(OutboxEntry::Waiting(blocked));
    }

    /// Returns `true` if the client is in a blocking command. That command is always the last entry.
    pub fn is_waiting(&self) -> bool {
        matches!(self.queue.back(), Some(OutboxEntry::Waiting(_)))
    }

    /// Returns the time at which the blocking command must be polled again, unless it is woken earlier.
    pub fn waits_until(&self, core: &Node) -> Option<Instant> {
        let Some(OutboxEntry::Waiting(blocked)) = self.queue.back() else { return None };
        let left = blocked.deadline()?.saturating_sub(core.monotonic());
        Instant::now().checked_add(left)
    }

    pub fn put_before_last(&mut self, bytes: Vec<u8>) {
        self.sealed_bytes += bytes.len();
        self.queue.insert(self.queue.len().saturating_sub(1), OutboxEntry::Bytes(bytes));
    }

    /// Abandons the client's blocking command, if any. Called during shutdown.
    pub fn give_up_waiting(&mut self) {
        if self.is_waiting() {
            self.queue.pop_back();
            self.open -= 1;
            self.sealed_bytes -= self.queue.back().map_or(0, OutboxEntry::len);
        }
    }

    fn push_entry(&mut self, entry: OutboxEntry) {
        self.sealed_bytes += self.queue.back().map_or(0, OutboxEntry::len);
        self.queue.push_back(entry);
    }

    /// Returns `true` if the session must pause, because a barrier is pending or too many replies are outstanding.
    /// After a cut it never resumes, because the client would take the next reply for the missing one.
    pub fn must_wait(&self) -> bool {
        if self.is_cut || self.open >= OPEN_FANOUTS_MAX || self.forwarded >= self.forwarded_max {
            return true;
        }
        self.is_barred()
    }

    /// Adjusts the limit on forwarded requests after a reply of `bytes` bytes.
    ///
    /// The limit grows by one per reply, so it doubles with each round trip. It is capped so that replies of this size
    /// total at most `FORWARDED_BYTES`.
    fn note_forwarded(&mut self, bytes: usize) {
        let most = (FORWARDED_BYTES / bytes.max(1)).clamp(1, OPEN_FANOUTS_MAX);
        self.forwarded_max = (self.forwarded_max + 1).min(most);
    }

    /// Returns `true` if the reply to a forwarded request is outstanding.
    pub fn has_forwarded(&self) -> bool {
        self.forwarded > 0
    }

    /// Returns `true` if recent forwarded replies were large enough to push the limit below its initial value.
    pub fn replies_are_large(&self) -> bool {
        self.forwarded_max < OPEN_FANOUTS_FIRST
    }

    /// Returns `true` if the last entry is a barrier, which must complete before the client's next request runs.
    pub fn is_barred(&self) -> bool {
        match self.queue.back() {
            Some(OutboxEntry::Open(pending_reply)) => pending_reply.borrow().is_barrier(),
            Some(OutboxEntry::Waiting(_)) => true,
            _ => false,
        }
    }

    /// Returns `true` if push messages must wait for the last reply. That reply may hold a value that they invalidate.
    pub fn delays_pushes(&self) -> bool {
        let Some(OutboxEntry::Open(pending_reply)) = self.queue.back() else { return false };
        pending_reply.borrow().is_barrier() && !pending_reply.borrow().waits_for_replicas()
    }

    /// Converts completed entries to bytes, starting at the front. Stops at the first incomplete entry, because nothing
    /// behind it can be written yet.
    pub fn settle(&mut self, worker: &Rc<Worker>, wake: &Wake, notify: &Arc<TaskNotify>) {
        let mut index = 0;
        let replication = worker.shared.core.replication();
        while index < self.queue.len() {
            let is_last = index + 1 == self.queue.len();
            match &mut self.queue[index] {
                OutboxEntry::Bytes(_) => index += 1,
                OutboxEntry::Held(held, _) => {
                    let before = held.bytes.len();
                    let is_settled = held.settle(replication);
                    let bytes = std::mem::take(&mut held.bytes);
                    if !is_last {
                        self.sealed_bytes = (self.sealed_bytes + bytes.len()).saturating_sub(before);
                    }

                    if !is_settled {
                        held.bytes = bytes;
                        return;
                    }

                    worker.shared.core.on_requests_completed(held.take_requests());
                    let is_cut = held.is_cut();
                    self.open -= 1;
                    self.queue[index] = OutboxEntry::Bytes(bytes);
                    if is_cut {
                        return self.cut_at(index + 1);
                    }
                }
                OutboxEntry::Open(open) => {
                    if !open.borrow().is_complete() {
                        return;
                    }

                    let came = open.borrow().held_bytes();
                    let (pending_reply, replies, notify) = open.borrow_mut().take();
                    let mut bytes = std::mem::take(&mut self.reply);
                    match pending_reply.finish(&worker.shared.core, replies, &mut bytes) {
                        ReplyOutcome::Done(commit_waits, _)
                            if commit_waits.is_empty() && self.may_join(index, &bytes) =>
                        {
                            self.forwarded -= 1;
                            self.note_forwarded(came);
                            self.join(index, bytes);
                            worker.flush_replication();
                        }
                        ReplyOutcome::Done(commit_waits, held) => {
                            self.forwarded -= 1;
                            self.note_forwarded(came);
                            if !is_last {
                                self.sealed_bytes += bytes.len();
                            }
                            self.set_reply(index, bytes, (commit_waits, held), worker, wake);
                        }
                        ReplyOutcome::Again(pending_reply) => {
                            let is_script = pending_reply.job().is_some();
                            self.queue[index] =
                                OutboxEntry::Open(worker.links.send(Box::new(pending_reply), notify, wake, worker));
                            // A script may have run inline, so check its entry again.
                            if !is_script {
                                return;
                            }
                        }
                        // The keys may already be available, so the next iteration polls this entry.
                        ReplyOutcome::Wait(blocked) => {
                            self.forwarded -= 1;
                            self.queue[index] = OutboxEntry::Waiting(blocked);
                        }
                        ReplyOutcome::HangUp => return self.cut_at(index),
                    }
                }
                // A blocking command is a barrier, so it is always the last entry.
                OutboxEntry::Waiting(_) => {
                    let Some(OutboxEntry::Waiting(blocked)) = self.queue.pop_back() else { return };
                    let entry = match blocked.poll(&worker.shared.core) {
                        Waited::Done(ReplyBuffer { bytes, commit_waits }) => {
                            self.queue.push_back(OutboxEntry::Bytes(Vec::new()));
                            self.set_reply(index, bytes, (commit_waits, Vec::new()), worker, wake);
                            continue;
                        }
                        Waited::Forward(pending_reply) => {
                            self.forwarded += 1;
                            OutboxEntry::Open(worker.links.send(Box::new(pending_reply), notify.clone(), wake, worker))
                        }
                        Waited::Pending(blocked) => OutboxEntry::Waiting(blocked),
                    };
                    self.queue.push_back(entry);
                    return;
                }
            }
        }
    }

    /// Discards the entries from `index` on. The connection closes once those before it, which are ready, are written.
    fn cut_at(&mut self, index: usize) {
        self.queue.truncate(index);
        debug_assert!(self.queue.iter().all(|entry| matches!(entry, OutboxEntry::Bytes(_))), "replies settle in order");

        self.sealed_bytes = self.queue.iter().rev().skip(1).map(OutboxEntry::len).sum();
        self.open = 0;
        self.forwarded = 0;
        self.is_cut = true;
    }

    /// Returns `true` if `reply` is short and the entry before `index` is a buffer of ready bytes.
    fn may_join(&self, index: usize, reply: &[u8]) -> bool {
        reply.len() <= JOINED_BYTES_MAX && index > 0 && matches!(self.queue[index - 1], OutboxEntry::Bytes(_))
    }

    /// Completes the entry at `index` by appending `reply` to the preceding buffer. Copying is cheaper than allocating
    /// a buffer per reply.
    fn join(&mut self, index: usize, mut reply: Vec<u8>) {
        let OutboxEntry::Bytes(before) = &mut self.queue[index - 1] else { return };
        let length = before.len();
        before.extend_from_slice(&reply);
        self.queue.remove(index);
        match index == self.queue.len() {
            true => self.sealed_bytes -= length,
            false => self.sealed_bytes += reply.len(),
        }
        self.open -= 1;
        reply.clear();
        self.reply = reply;
    }

    /// Completes the entry at `index` with `bytes`, which are held back if there are commit waits.
    fn set_reply(
        &mut self,
        index: usize,
        bytes: Vec<u8>,
        (commit_waits, requests): (Vec<CommitWait>, Vec<HeldRequest>),
        worker: &Worker,
        wake: &Wake,
    ) {
        self.queue[index] = match commit_waits.is_empty() {
            true => {
                self.open -= 1;
                OutboxEntry::Bytes(bytes)
            }
            false => {
                let held = HeldReplies::new(bytes, commit_waits, worker.shared.core.replication(), wake).of(requests);
                OutboxEntry::Held(held, Instant::now())
            }
        };
        worker.flush_replication();
    }

    /// Returns the number of unwritten reply bytes, including those that cannot be written yet.
    pub fn unwritten_bytes(&self) -> usize {
        self.sealed_bytes + self.queue.back().map_or(0, OutboxEntry::len) - self.front_written
    }

    /// Returns the number of bytes that can be written now.
    pub fn ready_bytes(&self) -> usize {
        let ready = self.queue.iter().take_while(|entry| matches!(entry, OutboxEntry::Bytes(_))).map(OutboxEntry::len);
        ready.sum::<usize>() - self.front_written
    }

    /// Returns the memory held by the queued entries, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.queue
            .iter()
            .map(|entry| match entry {
                OutboxEntry::Bytes(bytes) => bytes.capacity(),
                OutboxEntry::Open(pending_reply) => pending_reply.borrow().held_bytes(),
                OutboxEntry::Held(held, _) => held.bytes.capacity(),
                OutboxEntry::Waiting(blocked) => blocked.bytes(),
            })
            .sum()
    }

    /// Returns the unwritten bytes if the queue consists of a single ready buffer, which is the common case.
    pub fn only(&self) -> Option<&[u8]> {
        match self.queue.front() {
            Some(OutboxEntry::Bytes(bytes)) if self.queue.len() == 1 && bytes.len() > self.front_written => {
                Some(&bytes[self.front_written..])
            }
            _ => None,
        }
    }

    /// Fills `slices` with the bytes that can be written now, in order. Returns the number of slices filled.
    pub fn slices<'a>(&'a mut self, slices: &mut [IoSlice<'a>; SLICES_MAX], spares: &Spares) -> usize {
        self.drop_written(spares);
        let mut count = 0;
        for entry in self.queue.iter().take(SLICES_MAX) {
            let OutboxEntry::Bytes(bytes) = entry else { break };
            let skip = if count == 0 { self.front_written } else { 0 };
            if bytes.len() > skip {
                slices[count] = IoSlice::new(&bytes[skip..]);
                count += 1;
            }
        }
        count
    }

    pub fn written(&mut self, length: usize, spares: &Spares) {
        self.front_written += length;
        self.drop_written(spares);
    }

    /// Removes the entries that have been fully written and returns their buffers to `spares`.
    fn drop_written(&mut self, spares: &Spares) {
        while let Some(OutboxEntry::Bytes(bytes)) = self.queue.front() {
            let length = bytes.len();
            if self.front_written < length {
                return;
            }
            self.front_written -= length;
            let Some(OutboxEntry::Bytes(bytes)) = self.queue.pop_front() else { return };
            spares.give(bytes);
            if !self.queue.is_empty() {
                self.sealed_bytes -= length;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(outbox: &mut Outbox) -> Vec<u8> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let count = outbox.slices(&mut slices, &Spares::default());
        slices[..count].iter().flat_map(|slice| slice.to_vec()).collect()
    }

    #[test]
    fn partial_writes_preserve_byte_order() {
        for step in 1..12 {
            let (mut outbox, spares) = (Outbox::default(), Spares::default());
            let mut seen = Vec::new();
            for sub_request in [&b"one"[..], b"", b"three", b"4"] {
                outbox.tail(&spares).extend_from_slice(sub_request);
                outbox.seal();
            }
            assert_eq!(outbox.unwritten_bytes(), 9);
            while outbox.unwritten_bytes() > 0 {
                let bytes = ready(&mut outbox);
                let written = step.min(bytes.len());
                seen.extend_from_slice(&bytes[..written]);
                outbox.written(written, &spares);
                assert_eq!(outbox.unwritten_bytes(), 9 - seen.len());
            }
            assert_eq!(seen, b"onethree4");
            ready(&mut outbox);
            assert!(outbox.is_empty());
        }
    }

    #[test]
    fn cut_keeps_only_earlier_replies() {
        let mut outbox = Outbox::default();
        for bytes in [&b"one"[..], b"two", b"three", b"four"] {
            outbox.push_entry(OutboxEntry::Bytes(bytes.to_vec()));
        }

        outbox.cut_at(2);
        assert!(outbox.must_wait());
        assert_eq!(outbox.unwritten_bytes(), 6);
        assert_eq!(ready(&mut outbox), b"onetwo");

        outbox.written(6, &Spares::default());
        assert!(outbox.is_empty());
    }

    #[test]
    fn short_forwarded_replies_join_preceding_buffer() {
        let (mut outbox, spares) = (Outbox::default(), Spares::default());
        outbox.tail(&spares).extend_from_slice(b"one");
        for bytes in [&b""[..], b"", b"four", b""] {
            outbox.push_entry(OutboxEntry::Bytes(bytes.to_vec()));
        }
        outbox.open = 3;
        for (place, reply) in [(1, &b"two"[..]), (1, b"three"), (2, b"five")] {
            assert!(outbox.may_join(place, reply));
            outbox.join(place, reply.to_vec());
        }
        assert_eq!((outbox.open, outbox.queue.len(), outbox.unwritten_bytes()), (0, 2, 19));
        assert_eq!(ready(&mut outbox), b"onetwothreefourfive");
    }
}
