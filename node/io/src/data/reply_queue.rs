//! Replies of one client that are not written yet, in the order of its requests: what was forwarded to another node holds its place,
//! and so do replies that wait for copies. Writing them is the connection's (`connection.rs`).

use crate::data::forward::OpenFanout;
use crate::data::worker::Worker;
use crate::sys::waker::TaskNotify;
use dcache_core::clients::Wake;
use dcache_core::replication::commit_wait::{CommitWait, HeldReplies};
use dcache_core::{Blocked, FanoutOutcome, HeldRequest, Node, Waited};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

/// Forwards one client may have open; the session pauses above it. They are as many once replies were small for a while.
const OPEN_FANOUTS_MAX: usize = 1024;

const OPEN_FANOUTS_FIRST: usize = 16;

/// Bytes of replies that the forwards of one client may bring at a time, as far as those before tell.
const FORWARDED_BYTES: usize = 8 << 20;

/// Buffers handed to one write.
pub const SLICES_MAX: usize = 64;

/// Longer replies of other nodes are written from where they are.
const JOINED_BYTES_MAX: usize = 4 << 10;

/// Buffers for replies that a worker keeps, and bytes of all of them together.
const SPARES_MAX: usize = 64;
const SPARE_BYTES_MAX: usize = 512 << 10;

/// Empty buffers for replies, lent to whichever connections write some.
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

    /// Keeps a buffer if there is room for it.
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

/// Replies in the order of their requests: encoded bytes, and places held for forwarded requests.
pub struct Outbox {
    queue: VecDeque<OutboxEntry>,
    /// Bytes of the front entry that are written already.
    front_written: usize,
    /// Bytes of all entries but the last.
    sealed_bytes: usize,
    open: usize,
    /// Forwarded requests among them, and how many there may be.
    forwarded: usize,
    forwarded_max: usize,
    /// Empty, for the next reply of another node.
    reply: Vec<u8>,
    /// The connection ends once what is before this is written.
    pub is_cut: bool,
}

impl Default for Outbox {
    fn default() -> Outbox {
        let (queue, front_written, sealed_bytes, open, forwarded, reply) = Default::default();
        let forwarded_max = OPEN_FANOUTS_FIRST;
        Outbox { queue, front_written, sealed_bytes, open, forwarded, forwarded_max, reply, is_cut: false }
    }
}

enum OutboxEntry {
    Bytes(Vec<u8>),
    Open(Rc<RefCell<OpenFanout>>),
    /// Replies that may not go out yet, and since when.
    Held(HeldReplies, Instant),
    /// The client waits for keys.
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

    /// Where the next local reply goes.
    pub fn tail(&mut self, spares: &Spares) -> &mut Vec<u8> {
        if !matches!(self.queue.back(), Some(OutboxEntry::Bytes(_))) {
            self.push_entry(OutboxEntry::Bytes(spares.take()));
        }
        match self.queue.back_mut() {
            Some(OutboxEntry::Bytes(bytes)) => bytes,
            _ => unreachable!("bytes were pushed just now"),
        }
    }

    /// The replies in the last buffer wait for what `commit_waits` says.
    pub fn hold(&mut self, commit_waits: Vec<CommitWait>, requests: Vec<HeldRequest>, worker: &Worker, wake: &Wake) {
        let Some(OutboxEntry::Bytes(bytes)) = self.queue.back_mut() else { return };
        let held =
            HeldReplies::new(std::mem::take(bytes), commit_waits, worker.shared.core.replication(), wake).of(requests);
        self.open += 1;
        if let Some(last) = self.queue.back_mut() {
            *last = OutboxEntry::Held(held, Instant::now());
        }
    }

    /// When replies that are not confirmed by then are said not to be.
    pub fn unconfirmed_until(&self, core: &Node) -> Option<Instant> {
        self.queue.iter().find_map(|entry| match entry {
            OutboxEntry::Held(_, since) => Some(*since + core.failure_timeout().write_confirmation()),
            _ => None,
        })
    }

    pub fn give_up_unconfirmed(&mut self, core: &Node) {
        for entry in &mut self.queue {
            if let OutboxEntry::Held(held, since) = entry
                && since.elapsed() >= core.failure_timeout().write_confirmation()
            {
                let before = held.bytes.len();
                held.give_up();
                // What was counted with the sealed entries is counted anew.
                let after = held.bytes.len();
                self.sealed_bytes = (self.sealed_bytes + after).saturating_sub(before);
            }
        }
    }

    /// Later local replies go into a new buffer.
    pub fn seal(&mut self) {
        if self.queue.back().is_some_and(|entry| entry.len() > 0) {
            self.push_entry(OutboxEntry::Bytes(Vec::new()));
        }
    }

    pub fn push(&mut self, fanout: Rc<RefCell<OpenFanout>>) {
        self.open += 1;
        self.forwarded += 1;
        self.push_entry(OutboxEntry::Open(fanout));
    }

    pub fn wait(&mut self, blocked: Blocked) {
        self.open += 1;
        self.push_entry(OutboxEntry::Waiting(blocked));
    }

    /// The client waits for keys; nothing stands behind that.
    pub fn is_waiting(&self) -> bool {
        matches!(self.queue.back(), Some(OutboxEntry::Waiting(_)))
    }

    /// When it is to be looked at what it waits for, if nobody says so before.
    pub fn waits_until(&self, core: &Node) -> Option<Instant> {
        let Some(OutboxEntry::Waiting(blocked)) = self.queue.back() else { return None };
        let left = blocked.deadline()?.saturating_sub(core.monotonic());
        Instant::now().checked_add(left)
    }

    pub fn put_before_last(&mut self, bytes: Vec<u8>) {
        self.sealed_bytes += bytes.len();
        self.queue.insert(self.queue.len().saturating_sub(1), OutboxEntry::Bytes(bytes));
    }

    /// The node stops: nobody waits any more.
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

    /// The session must not go on: a barrier is open, or too much is.
    pub fn must_wait(&self) -> bool {
        if self.open >= OPEN_FANOUTS_MAX || self.forwarded >= self.forwarded_max {
            return true;
        }
        self.is_barred()
    }

    /// A reply of another node came: as many forwards as bring a bounded amount may be open, and twice as many after each round of
    /// small ones.
    fn note_forwarded(&mut self, bytes: usize) {
        let most = (FORWARDED_BYTES / bytes.max(1)).clamp(1, OPEN_FANOUTS_MAX);
        self.forwarded_max = (self.forwarded_max + 1).min(most);
    }

    /// Whether those of other nodes are.
    pub fn replies_are_large(&self) -> bool {
        self.forwarded_max < OPEN_FANOUTS_FIRST
    }

    /// Nothing stands behind the last reply before that is there.
    pub fn is_barred(&self) -> bool {
        match self.queue.back() {
            Some(OutboxEntry::Open(fanout)) => fanout.borrow().is_barrier(),
            Some(OutboxEntry::Waiting(_)) => true,
            _ => false,
        }
    }

    /// Turns answered forwards into bytes, from the front on: what stands behind an unanswered one cannot be written anyway.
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
                    self.open -= 1;
                    self.queue[index] = OutboxEntry::Bytes(bytes);
                }
                OutboxEntry::Open(open) => {
                    if !open.borrow().is_complete() {
                        return;
                    }
                    let came = open.borrow().held_bytes();
                    let (fanout, replies, notify) = open.borrow_mut().take();
                    let mut bytes = std::mem::take(&mut self.reply);
                    match fanout.finish(&worker.shared.core, replies, &mut bytes) {
                        FanoutOutcome::Done(commit_waits, _)
                            if commit_waits.is_empty() && self.may_join(index, &bytes) =>
                        {
                            self.forwarded -= 1;
                            self.note_forwarded(came);
                            self.join(index, bytes);
                            worker.flush_replication();
                        }
                        FanoutOutcome::Done(commit_waits, held) => {
                            self.forwarded -= 1;
                            self.note_forwarded(came);
                            if !is_last {
                                self.sealed_bytes += bytes.len();
                            }
                            self.set_reply(index, bytes, (commit_waits, held), worker, wake);
                        }
                        FanoutOutcome::Again(fanout) => {
                            let is_script = fanout.job().is_some();
                            self.queue[index] = OutboxEntry::Open(worker.links.send(fanout, notify, wake, worker));
                            // It may have run already.
                            if !is_script {
                                return;
                            }
                        }
                        // Its turn may have come already.
                        FanoutOutcome::Wait(blocked) => {
                            self.forwarded -= 1;
                            self.queue[index] = OutboxEntry::Waiting(blocked);
                        }
                        FanoutOutcome::HangUp => {
                            self.is_cut = true;
                            self.queue.truncate(index);
                            self.queue.push_back(OutboxEntry::Bytes(Vec::new()));
                            return;
                        }
                    }
                }
                // It is the last entry, being a barrier.
                OutboxEntry::Waiting(_) => {
                    let Some(OutboxEntry::Waiting(blocked)) = self.queue.pop_back() else { return };
                    let entry = match blocked.poll(&worker.shared.core) {
                        Waited::Done(bytes, commit_waits) => {
                            self.queue.push_back(OutboxEntry::Bytes(Vec::new()));
                            self.set_reply(index, bytes, (commit_waits, Vec::new()), worker, wake);
                            continue;
                        }
                        Waited::Forward(fanout) => {
                            self.forwarded += 1;
                            OutboxEntry::Open(worker.links.send(fanout, notify.clone(), wake, worker))
                        }
                        Waited::Pending(blocked) => OutboxEntry::Waiting(blocked),
                    };
                    self.queue.push_back(entry);
                    return;
                }
            }
        }
    }

    /// Whether a reply is short, and stands behind bytes that may go.
    fn may_join(&self, index: usize, reply: &[u8]) -> bool {
        reply.len() <= JOINED_BYTES_MAX && index > 0 && matches!(self.queue[index - 1], OutboxEntry::Bytes(_))
    }

    /// The place at `index` has its reply, which goes into the buffer before it: memory for each would cost more than the copy.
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

    /// The place at `index` has its reply.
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

    /// Bytes of replies that are not written, whether they could be now or not.
    pub fn unwritten_bytes(&self) -> usize {
        self.sealed_bytes + self.queue.back().map_or(0, OutboxEntry::len) - self.front_written
    }

    /// Bytes that could be written now.
    pub fn ready_bytes(&self) -> usize {
        let ready = self.queue.iter().take_while(|entry| matches!(entry, OutboxEntry::Bytes(_))).map(OutboxEntry::len);
        ready.sum::<usize>() - self.front_written
    }

    /// Bytes of memory held.
    pub fn held_bytes(&self) -> usize {
        self.queue
            .iter()
            .map(|entry| match entry {
                OutboxEntry::Bytes(bytes) => bytes.capacity(),
                OutboxEntry::Open(fanout) => fanout.borrow().held_bytes(),
                OutboxEntry::Held(held, _) => held.bytes.capacity(),
                OutboxEntry::Waiting(blocked) => blocked.bytes(),
            })
            .sum()
    }

    /// What could be written now, when it is in one piece and nothing waits behind it: the usual case.
    pub fn only(&self) -> Option<&[u8]> {
        match self.queue.front() {
            Some(OutboxEntry::Bytes(bytes)) if self.queue.len() == 1 && bytes.len() > self.front_written => {
                Some(&bytes[self.front_written..])
            }
            _ => None,
        }
    }

    /// What could be written now, in order; returns how many slices were filled in.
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

    /// Removes entries that are written to their end; the last one's buffer goes to the `spares`.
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
    fn bytes_leave_in_order_whatever_the_sizes_of_the_writes() {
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
    fn short_replies_of_other_nodes_go_into_the_buffer_before_their_place() {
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
