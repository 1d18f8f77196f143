//! The client connection loop, which moves bytes between a socket and its session.
//!
//! Each iteration reads the available bytes, lets the session run every complete request, and writes the replies that
//! are ready. Reading and writing take one system call each: a read that does not fill its buffer has drained the
//! socket, so the next read waits for a readiness event. The buffers belong to the worker. A connection owns memory
//! only while a request is incomplete or a reply is unsent, so an idle connection costs little more than its task.
//!
//! A single short request is batched with those that other clients sent at the same time (`prefetch_batch.rs`).
//! The whole batch runs before its replies are written, because a system call displaces the prefetched data and the
//! CPU's branch predictions.
//!
//! Replies are sent in request order. A forwarded request reserves its position in the [`Outbox`]. Later requests from
//! the same client keep running, and their replies queue behind it.
//!
//! # Backpressure
//!
//! A client's requests are paused while it has more than `Buffers::unread_bytes_max` of unread replies, or too many
//! forwarded requests in flight. Its replies therefore never take more than that limit plus one reply. A client that is
//! over the limit and reads nothing for 10 s is disconnected and counted. Below the limit, it may pause for any time,
//! as in Redis, unless the buffers of all clients together reach their limit. Clients that need large buffers then wait,
//! and those that make no progress are disconnected (`connection/pressure.rs`).
//!
//! Some clients write a whole pipeline before they read. While replies cannot be written, the connection therefore keeps
//! reading, up to the same limit again. Beyond that, the remaining requests fail (`connection/overflow.rs`).
//!
//! The size of another node's reply is unknown until it arrives. A connection therefore starts with a small limit on
//! forwarded requests and raises it while the replies stay small.

mod closing;
mod overflow;
mod pressure;

use crate::data::prefetch_batch;
use crate::data::rdb_sync;
use crate::data::reply_queue::{Outbox, SLICES_MAX};
use crate::data::worker::Worker;
use crate::event_loop;
use crate::net::stream::Stream;
use crate::state::Shared;
use crate::state::buffers::BufferAccount;
use crate::sys::waker::TaskNotify;
use dcache_core::session::{LARGE_BYTES, PAUSE};
use dcache_core::{ListenerKind, Session, Step};
use dcache_state::clients::Wake;
use pressure::CROWDED_READ_BYTES;
use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::time::Instant;

/// Poll interval while a client waits for buffer space.
const BUFFER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time after which a client that reads none of its pending replies is disconnected, if the node's buffers are full.
const WRITE_STALL: Duration = Duration::from_secs(60);

/// Replaces `WRITE_STALL` while a client has more than `Buffers::unread_bytes_max` of unread replies, or has large
/// buffers while the node-wide buffer limit is reached.
const WRITE_STALL_OVER_BOUND: Duration = Duration::from_secs(10);

/// Time for which a client may keep both of its buffers full, without reading, before its remaining requests fail.
const OVERFLOW_AFTER: Duration = Duration::from_secs(1);

/// Size in bytes at which an input buffer stops doubling, and its minimum growth step from then on. The buffer grows
/// only as data arrives.
const INPUT_GROWTH_MAX: usize = 1 << 20;

/// Number of unwritten bytes at which no more push messages are queued for a client.
const PUSH_BYTES_MAX: usize = 256 << 10;

/// Maximum number of push message writes in one iteration of the connection loop, so that other clients are not
/// starved.
const PUSH_WRITES_PER_ITERATION: usize = 16;

/// Time and size limits for coalescing replies while the rest of a pipeline waits for other nodes. Without coalescing,
/// each step of the pipeline would cost one system call here and one at the client.
const GATHER_FOR: Duration = Duration::from_millis(5);
const GATHER_BYTES_MAX: usize = 16 << 10;

/// Serves one client until it disconnects, is killed, or exceeds a limit. The node's own connections have no listener.
pub async fn serve(stream: Stream, listener_kind: Option<ListenerKind>, worker: Rc<Worker>) {
    let [remote, local] = stream.addresses();
    let notify = Arc::new(TaskNotify::default());
    let wake: Wake = {
        let notify = notify.clone();
        Arc::new(move || notify.notify())
    };

    let shared = worker.shared.clone();
    let mut session = match listener_kind {
        Some(kind) => Session::new(&shared.core, kind, worker.index, remote, local, wake.clone()),
        None => Session::of_node(&shared.core, worker.index, wake.clone()),
    };
    if stream.is_encrypted() {
        session.came_by_tls(stream.common_name());
    }

    let _registered = worker.register(notify.clone());
    let mut connection = Connection {
        listener_kind: listener_kind.unwrap_or(ListenerKind::Gateway),
        may_shed: listener_kind == Some(ListenerKind::Gateway) && !shared.is_shedding.load(Ordering::Relaxed),
        input_start: 0,
        is_at_end: false,
        is_gone: false,
        is_overflowing: false,
        progress_at: Instant::now(),
        is_waiting: false,
        account: BufferAccount::new(shared.clone(), session.client().clone()),
        outbox_bytes: 0,
        input_needed: 0,
        shared,
        stream,
        session,
        input: Vec::new(),
        read_at: Instant::now(),
        replies_are_large: false,
        awaits_buffer_space: Cell::new(false),
        outbox: Outbox::default(),
        sends_file: false,
        paused_until: None,
        waits: false,
        gathers_until: None,
        wake,
        worker,
        notify,
    };

    poll_fn(|context| {
        connection.notify.attach(context);
        Poll::Ready(())
    })
    .await;

    // An I/O error means that the client has disconnected. Otherwise the node has closed the connection.
    let has_left = connection.run().await.is_err();
    if connection.session.client().usage.is_evicted() {
        connection.cut(&connection.shared.cut.buffers_full, "it held too much of the memory that all clients share");
    }
    if !has_left {
        connection.session.close();
    }
    if has_left || connection.session.has_unfinished_work() {
        Box::pin(connection.run_accepted()).await;
    }
}

struct Connection {
    shared: Arc<Shared>,
    worker: Rc<Worker>,
    stream: Stream,
    session: Session,
    /// Received bytes that the session has not consumed yet, such as an incomplete request.
    input: Vec<u8>,
    /// Number of bytes at the front of `input` that have been consumed.
    input_start: usize,
    /// Minimum length of the incomplete request at `input_start`, or 0 if it is unknown.
    input_needed: usize,
    listener_kind: ListenerKind,
    /// Whether the client may be sent to another gateway. One that connects during the shedding has no other.
    may_shed: bool,
    /// Whether the client has closed its sending side, and whether it can no longer be written to either.
    is_at_end: bool,
    is_gone: bool,
    /// Whether the client's remaining requests are being rejected.
    is_overflowing: bool,
    /// Time of the last read that left bytes in `input`.
    read_at: Instant,
    /// Whether the last reply was larger than `LARGE_BYTES`, which suggests that the next one will be too.
    replies_are_large: bool,
    /// Whether the next request is waiting for other clients to release buffer space.
    awaits_buffer_space: Cell<bool>,
    outbox: Outbox,
    /// Whether to send an RDB file of all keys (for `SYNC`) after the last reply.
    sends_file: bool,
    /// Time until which the next request is delayed after `Step::Pause`, for example because its slot is changing
    /// owner.
    paused_until: Option<Instant>,
    /// Whether the next request waits for its keys or for an earlier request. The connection is notified when it can continue.
    waits: bool,
    /// Time until which ready replies are held back, so that they can be written together with later ones.
    gathers_until: Option<Instant>,
    account: BufferAccount,
    /// The memory of `outbox` at the last update of `account`.
    outbox_bytes: usize,
    /// Time of the last write progress, or of the first write that blocked. Valid only while `is_waiting` is set.
    progress_at: Instant,
    /// Whether there are ready replies that the socket did not accept.
    is_waiting: bool,
    notify: Arc<TaskNotify>,
    /// Callback that wakes this connection when a pending reply may be ready.
    wake: Wake,
}

/// The event that starts an iteration of the connection loop.
enum ConnectionEvent {
    /// The number of bytes read: into the worker's buffer, or appended to `input` if that was not empty. Zero means end
    /// of stream.
    Read(usize),
    Writable,
    /// The task was notified or a deadline passed, so the connection's state must be checked again.
    Notified,
}

/// The condition that the connection loop waits for after an iteration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextWait {
    /// More request bytes from the client.
    Read,
    /// The session is blocked, for example until a forwarded request completes or the client reads its replies.
    Unblock,
    /// The connection closes once the remaining replies are written.
    Close,
}

impl Connection {
    async fn run(&mut self) -> io::Result<()> {
        let mut next_wait = NextWait::Read;
        loop {
            let event = if next_wait == NextWait::Read && self.is_idle() {
                poll_fn(|context| self.poll_event(next_wait, true, context)).await?
            } else {
                next_wait = self.resume(next_wait)?;

                let is_stuck = next_wait == NextWait::Unblock && self.is_waiting && self.is_far_ahead();
                let overflows_at = is_stuck.then(|| self.progress_at.max(self.read_at) + OVERFLOW_AFTER);
                if overflows_at.is_some_and(|at| at <= Instant::now()) {
                    return Box::pin(self.reject_rest()).await;
                }

                let is_ending = next_wait == NextWait::Close || self.session.is_ending();
                let is_over = is_ending && (self.outbox.is_empty() || self.outbox.is_waiting());
                if self.session.is_killed() || (self.outbox.is_cut && self.outbox.is_empty()) || is_over {
                    return if self.sends_file && is_over { self.send_file().await } else { Ok(()) };
                }
                if self.worker.is_stopping() {
                    return Box::pin(self.finish()).await;
                }

                self.update_account();
                let unread = self.write_deadline();
                let unconfirmed = self.outbox.unconfirmed_until(&self.shared.core);
                let waiting = self.outbox.waits_until(&self.shared.core);
                // Evaluate this once. Other threads free buffer space concurrently, so a second check could succeed and
                // skip the retry timer after the read was already refused.
                let needs_space = (next_wait == NextWait::Read || self.is_waiting) && !self.outbox.is_waiting();
                let may_read = !needs_space || self.may_read();
                let awaits_buffer_space =
                    !may_read || (next_wait == NextWait::Unblock && self.awaits_buffer_space.get());
                let retry = awaits_buffer_space.then(|| Instant::now() + BUFFER_POLL_INTERVAL);
                // Other clients can fill the buffers without waking this one.
                let retry = retry.or_else(|| self.is_waiting.then(|| Instant::now() + WRITE_STALL));
                self.check_stall(next_wait, may_read)?;

                let deadline = unread
                    .into_iter()
                    .chain(unconfirmed)
                    .chain(waiting)
                    .chain(retry)
                    .chain(self.gathers_until)
                    .chain(overflows_at)
                    .min();
                let event = poll_fn(|context| self.poll_event(next_wait, may_read, context));
                match deadline {
                    None => event.await?,
                    Some(deadline) => match event_loop::timeout_at(deadline, event).await {
                        Ok(event) => event?,
                        Err(_) if unread == Some(deadline) => {
                            self.cut(&self.shared.cut.stalled, "it did not read its replies in time");
                            return Ok(());
                        }
                        Err(_) => {
                            self.outbox.give_up_unconfirmed(&self.shared.core);
                            ConnectionEvent::Notified
                        }
                    },
                }
            };

            if matches!(event, ConnectionEvent::Notified)
                && std::mem::take(&mut self.waits)
                && self.is_blocked(&self.input[self.input_start..])
            {
                // Release the claim of the next request, so that a client that does not read its replies cannot block others.
                self.session.release_claim();
            }

            match event {
                // The client has closed its sending side, but may still read the pending replies.
                ConnectionEvent::Read(0) if next_wait == NextWait::Read => next_wait = NextWait::Close,
                ConnectionEvent::Read(0) => self.is_at_end = true,
                ConnectionEvent::Read(length) => {
                    self.write_pushes(false)?;
                    next_wait = self.process_read(length).await;
                    if !self.input.is_empty() {
                        self.read_at = Instant::now();
                        if self.is_blocked_and_too_far_ahead() {
                            self.cut(&self.shared.cut.buffers_full, "it sent too much behind a blocking command");
                            return Ok(());
                        }
                    }
                    self.write_replies()?;

                    // Hundreds of clients that each used their whole budget would delay the others for long. A client
                    // that has received much of a request continues, so that it releases its buffer.
                    if length >= CROWDED_READ_BYTES
                        && self.input.len() < CROWDED_READ_BYTES
                        && self.shared.buffers.is_crowded()
                    {
                        self.update_account();
                        event_loop::yield_now().await;
                    }
                }
                ConnectionEvent::Writable | ConnectionEvent::Notified => {}
            }
        }
    }

    /// Writes the replies that have become ready, and runs the requests that waited for them.
    #[inline(always)]
    fn resume(&mut self, mut next_wait: NextWait) -> io::Result<NextWait> {
        // Push messages that were queued while the client was blocked must precede the reply that unblocks it.
        let waited = self.outbox.is_waiting();
        self.settle();
        if waited && !self.outbox.is_waiting() {
            self.write_pushes(true)?;
        }
        if self.is_waiting {
            self.write_replies()?;
        }
        self.write_pushes(false)?;
        self.write_replies()?;
        if self.awaits_buffer_space.get() {
            self.update_account();
        }

        if next_wait == NextWait::Unblock && !self.is_blocked(&self.input[self.input_start..]) {
            next_wait = self.process_buffered();
            self.write_pushes(false)?;
            self.write_replies()?;
        }

        if self.is_at_end && (next_wait == NextWait::Read || self.outbox.is_waiting() || self.session.is_paused()) {
            next_wait = NextWait::Close;
        }
        Ok(next_wait)
    }

    /// Returns `true` if there is nothing to write or check, so the connection only has to wait for the next request.
    fn is_idle(&self) -> bool {
        self.outbox.is_empty()
            && !self.outbox.is_cut
            && self.input.is_empty()
            && !self.session.has_pushes(&self.shared.core)
            && !self.session.is_killed()
            && !self.session.is_ending()
            && !self.worker.is_stopping()
            && self.account.is_idle(self.input.capacity())
    }

    fn poll_event(
        &mut self,
        next_wait: NextWait,
        may_read: bool,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<ConnectionEvent>> {
        if self.notify.take() {
            return Poll::Ready(Ok(ConnectionEvent::Notified));
        }

        // Keep reading during a blocking command or a pause, because the client may disconnect or send more requests.
        let waits = || self.outbox.is_waiting() || (self.session.is_paused() && self.input.len() < LARGE_BYTES);
        // A client that is not reading may be unable to until it has written its whole pipeline.
        let writes_first = || self.is_waiting && !self.is_far_ahead();
        if (next_wait == NextWait::Read
            || (next_wait == NextWait::Unblock && !self.is_at_end && (waits() || writes_first())))
            && may_read
            && let Poll::Ready(length) = self.poll_read(context)
        {
            return Poll::Ready(length.map(ConnectionEvent::Read));
        }

        if self.is_waiting {
            return self.stream.stream().poll_write_ready(context).map_ok(|()| ConnectionEvent::Writable);
        }
        Poll::Pending
    }

    /// Reads from the socket and appends to `input`, or uses the worker's buffer if `input` is empty.
    ///
    /// After a read that does not fill its buffer, the socket is not read again until the kernel reports more data.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let is_crowded = self.shared.buffers.is_crowded();
        if self.input.is_empty() {
            let mut scratch = self.worker.scratch.borrow_mut();
            let length = if is_crowded { CROWDED_READ_BYTES } else { scratch.input.len() };
            let mut buffer = ReadBuf::new(&mut scratch.input[..length]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
            return Poll::Ready(Ok(buffer.filled().len()));
        }
        // Allocate only when data is available, and grow the buffer for a long request in small steps.
        ready!(self.stream.poll_read_ready(context))?;
        let length = if is_crowded { self.crowded_read_bytes() } else { usize::MAX };
        match self.input.len() < INPUT_GROWTH_MAX {
            true if is_crowded => self.input.reserve(length.min(LARGE_BYTES)),
            true => self.input.reserve(self.input.len().max(16 << 10)),
            false if self.input.len() == self.input.capacity() => self.input.reserve_exact(self.growth_of_input()),
            false => {}
        }

        if is_crowded {
            let mut stream = (&mut self.stream).take(length as u64);
            return pin!(stream.read_buf(&mut self.input)).poll(context);
        }

        loop {
            match self.stream.try_append(&mut self.input) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
            ready!(self.stream.poll_read_ready(context))?;
        }
    }

    /// Returns the number of bytes to add to a large input buffer. Growing by at least 1/16 of its length limits how
    /// often it is copied.
    fn growth_of_input(&self) -> usize {
        (self.input.len() / 16).max(INPUT_GROWTH_MAX)
    }

    /// Returns the time by which the client must read some of its replies, or `None` if it may take any time.
    fn write_deadline(&self) -> Option<Instant> {
        if !self.is_waiting {
            return None;
        }

        let unread = self.outbox.ready_bytes();
        let is_full = self.shared.buffers.is_full();
        if unread > self.shared.buffers.unread_bytes_max || (unread > LARGE_BYTES && is_full) {
            return Some(self.progress_at + WRITE_STALL_OVER_BOUND);
        }

        is_full.then(|| self.progress_at + WRITE_STALL)
    }

    fn settle(&mut self) {
        self.outbox.settle(&self.worker, &self.wake, &self.notify);
    }

    /// Moves the session's push messages to the outbox and writes them.
    ///
    /// While the outbox has too many unwritten bytes, the messages stay in the session's queue, which has its own
    /// limit. If `before_last` is set, they are inserted before the last reply and are not written yet.
    fn write_pushes(&mut self, before_last: bool) -> io::Result<()> {
        let mut iterations = 0;
        while self.session.has_pushes(&self.shared.core) && self.outbox.unwritten_bytes() < PUSH_BYTES_MAX {
            if self.outbox.is_cut {
                break;
            }
            // Queued messages are shared between their recipients, whereas the outbox holds a copy.
            if !before_last && (self.outbox.delays_pushes() || (self.is_waiting && self.shared.buffers.is_full())) {
                break;
            }
            if iterations == PUSH_WRITES_PER_ITERATION {
                self.notify.notify();
                return Ok(());
            }
            iterations += 1;

            if before_last || self.outbox.is_barred() {
                let mut pushes = Vec::new();
                self.session.write_pushes(&self.shared.core, &mut pushes);
                self.outbox.put_before_last(pushes);
            } else {
                self.session.write_pushes(&self.shared.core, self.outbox.tail(&self.worker.spares));
            }

            if !before_last {
                self.write()?;
            }
        }
        Ok(())
    }

    /// Returns `true` if the session must not run the requests in `input` yet.
    fn is_blocked(&self, input: &[u8]) -> bool {
        let buffers = &self.shared.buffers;
        let must_wait = self.waits
            || self.paused_until.is_some_and(|until| Instant::now() < until)
            || self.outbox.must_wait()
            || self.outbox.unwritten_bytes() > buffers.unread_bytes_max << u8::from(self.is_overflowing);

        self.awaits_buffer_space.set(!must_wait && buffers.is_full() && !self.may_run(input));
        must_wait || self.awaits_buffer_space.get()
    }

    /// Runs the requests in the `length` bytes that were just read.
    async fn process_read(&mut self, length: usize) -> NextWait {
        if !self.input.is_empty() {
            return self.process_buffered();
        }

        let worker = self.worker.clone();
        let member = {
            let input = &worker.scratch.borrow().input[..length];
            let is_short = length <= prefetch_batch::REQUEST_BYTES_MAX && !event_loop::is_alone();
            let key = is_short.then(|| self.session.read_early(&self.shared.core, input)).flatten();
            match key.and_then(|key| worker.prefetch_batch.join(input, key)) {
                Some(member) => member,
                None => return self.process_and_keep(input),
            }
        };

        member.wait(|keys| self.shared.core.engine().prefetch(keys)).await;
        let next_wait = self.process_and_keep(&member.request());
        drop(member);

        if self.outbox.only().is_some_and(|reply| reply.len() <= prefetch_batch::REPLY_BYTES_MAX) {
            event_loop::next_pass().await;
        }
        next_wait
    }

    /// Runs the requests in a buffer owned by the worker, and copies any unconsumed bytes to `self.input`.
    fn process_and_keep(&mut self, input: &[u8]) -> NextWait {
        let (consumed, next_wait) = self.process(input);
        self.input.extend_from_slice(&input[consumed..]);
        next_wait
    }

    fn process_buffered(&mut self) -> NextWait {
        let input = std::mem::take(&mut self.input);
        let (consumed, next_wait) = self.process(&input[self.input_start..]);
        self.input = input;
        self.consume_input(consumed);
        next_wait
    }

    fn consume_input(&mut self, length: usize) {
        self.input_start += length;
        // Moving the rest only once it is the smaller half keeps the total cost linear.
        if self.input_start >= self.input.len() - self.input_start {
            self.input.drain(..std::mem::take(&mut self.input_start));
            // Free the buffer once a large request or pipeline has finished.
            let spare_max = match self.shared.buffers.has_spare() {
                true if self.input.is_empty() => 64 << 10,
                true => LARGE_BYTES,
                false => 0,
            };
            if self.input.capacity() > 4 * self.input.len() + spare_max {
                // Shrinking in place would leave a hole that is too small for the next buffer of this size.
                self.input = self.input.to_vec();
            }
        }
    }

    /// Returns `true` if the client has sent as many bytes ahead of its unread replies as it may.
    fn is_far_ahead(&self) -> bool {
        self.input.len() - self.input_start >= self.shared.buffers.unread_bytes_max
    }

    /// Runs the complete requests in `input`. Returns the number of bytes consumed and the next condition to wait for.
    fn process(&mut self, input: &[u8]) -> (usize, NextWait) {
        let mut consumed = 0;
        let gathers_until = self.gathers_until.take();
        loop {
            if self.is_blocked(&input[consumed..]) {
                return (consumed, NextWait::Unblock);
            }

            let before = self.outbox.unwritten_bytes();
            let core = &self.shared.core;
            let out = self.outbox.tail(&self.worker.spares);
            let advance =
                self.session.advance_with(core, Some(&mut self.worker.machine.borrow_mut()), &input[consumed..], out);
            consumed += advance.consumed;

            if advance.consumed > 0 {
                self.input_needed = 0;
                self.replies_are_large = self.outbox.unwritten_bytes() > before + LARGE_BYTES;
            }
            if self.replies_are_large {
                // Update the total now, so that other connections on this worker see it before their next request.
                self.account.set(input.len() + self.outbox.held_bytes());
            }

            if !advance.commit_waits.is_empty() {
                self.outbox.hold(advance.commit_waits, advance.held, &self.worker, &self.wake);
            }
            self.worker.flush_replication();

            match advance.step {
                Step::NeedInput { wanted } => {
                    let needed = input.len() - consumed + wanted;
                    if needed > LARGE_BYTES && self.refuse_oversized(&input[consumed..]) {
                        self.input_needed = 0;
                        continue;
                    }

                    self.input_needed = needed;
                    return (consumed, NextWait::Read);
                }
                Step::OutputFull => {
                    // The caller's next write reports the error.
                    if self.write().is_err() {
                        return (consumed, NextWait::Unblock);
                    }
                    // Replies behind a forwarded request cannot be written yet, so start a new buffer for later
                    // replies.
                    self.outbox.seal();
                    if !self.outbox.is_empty() && !self.replies_are_large {
                        self.account.set(input.len() + self.outbox.unwritten_bytes());
                    }
                }
                Step::Forward(pending_reply) => {
                    self.outbox.push(self.worker.links.send(
                        pending_reply,
                        self.notify.clone(),
                        &self.wake,
                        &self.worker,
                    ));
                }
                Step::Wait(blocked) => self.outbox.wait(blocked),
                Step::Pause => {
                    self.paused_until = Some(Instant::now() + PAUSE);
                    let notify = self.notify.clone();
                    event_loop::spawn(async move {
                        event_loop::sleep(PAUSE).await;
                        notify.notify();
                    });
                    return (consumed, NextWait::Unblock);
                }
                Step::Waiting => {
                    self.waits = true;
                    self.gathers_until = gathers_until.or_else(|| (consumed > 0).then(|| Instant::now() + GATHER_FOR));
                    return (consumed, NextWait::Unblock);
                }
                Step::Close => return (consumed, NextWait::Close),
                Step::SendFile => {
                    self.sends_file = true;
                    return (consumed, NextWait::Close);
                }
            }
        }
    }

    /// Writes ready replies until none are left or the socket would block.
    fn write(&mut self) -> io::Result<()> {
        if self.is_gone {
            self.is_waiting = false;
            self.outbox.written(self.outbox.ready_bytes(), &self.worker.spares);
            return Ok(());
        }

        self.gathers_until.take_if(|until| {
            self.is_waiting
                || self.outbox.is_cut
                || self.outbox.unwritten_bytes() > GATHER_BYTES_MAX
                || *until <= Instant::now()
        });
        if self.outbox.is_empty() || self.gathers_until.is_some() {
            return Ok(());
        }

        let mut progressed = !self.is_waiting;
        loop {
            let written = match self.outbox.only() {
                Some(bytes) => self.stream.try_write(bytes),
                None => {
                    let mut slices = [IoSlice::new(&[]); SLICES_MAX];
                    let count = self.outbox.slices(&mut slices, &self.worker.spares);
                    if count == 0 {
                        break;
                    }
                    self.stream.try_write_vectored(&slices[..count])
                }
            };
            match written {
                Ok(length) => {
                    self.outbox.written(length, &self.worker.spares);
                    progressed = true;
                    if self.outbox.is_empty() {
                        break;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    progressed |= self.stream.has_moved();
                    break;
                }
                Err(error) => return Err(error),
            }
        }

        self.is_waiting = self.outbox.ready_bytes() > 0;
        if self.is_waiting && progressed {
            self.progress_at = Instant::now();
        }
        Ok(())
    }

    fn cut(&self, counter: &AtomicU64, reason: &str) {
        counter.fetch_add(1, Ordering::Relaxed);
        let [remote, _] = self.stream.addresses();
        tracing::warn!(client = remote, unread_bytes = self.outbox.ready_bytes(), "client closed: {reason}");
    }

    async fn send_file(&mut self) -> io::Result<()> {
        let session = &self.session;
        let worker = &self.worker;
        rdb_sync::send(&mut self.stream, worker, session.file_request(), || session.is_killed() || worker.is_stopping())
            .await
    }
}
