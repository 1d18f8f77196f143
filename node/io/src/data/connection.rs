//! One client: socket ⇄ session. The only waits on the data path are here.
//!
//! A turn of the loop reads what is there, lets the session run all whole requests, and writes what can be written, with
//! one system call each: a read that did not fill its buffer took all there was, and is not tried again before the socket
//! has more. Reading and writing go through buffers of the worker; a connection owns memory only while a request is
//! incomplete or a reply unread, so an idle one costs its task and little else.
//!
//! A single short request runs behind those that other clients sent at the same moment (`prefetch_batch.rs`). Writing their replies together
//! as well saves nothing that can be measured.
//!
//! Replies keep their order: what was forwarded to another node holds its place in [`Outbox`], and later replies of the
//! same client queue behind it, while later requests already run.
//!
//! Bounds: above `Buffers::unread_bytes_max` of unread replies, or too many open forwards, no further request of the client
//! runs; a client that then reads nothing for 10 s (60 s below that bound) is closed and counted. When the buffers of all clients
//! together are full, those that need much wait, and who stands still meanwhile has 10 s too. Nothing else is held for a client than
//! that bound and one reply.
//!
//! How large the replies of other nodes are is not known before they come. So a connection begins with few forwards at a time, and
//! has more the smaller their replies are.

use crate::data::prefetch_batch;
use crate::data::rdb_sync;
use crate::data::reply_queue::{Outbox, SLICES_MAX};
use crate::data::worker::Worker;
use crate::net::stream::Stream;
use crate::state::{BufferAccount, LARGE_BYTES, Shared};
use crate::sys::waker::TaskNotify;
use dcache_core::clients::Wake;
use dcache_core::session::PAUSE;
use dcache_core::{Fanout, FanoutOutcome, ListenerKind, Session, Step};
use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

/// How soon a client that waits for room is looked at again.
const BUFFER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A client whose replies wait and that reads none of them this long is closed.
const WRITE_STALL: Duration = Duration::from_secs(60);

/// The same while more than `Buffers::unread_bytes_max` wait.
const WRITE_STALL_OVER_BOUND: Duration = Duration::from_secs(10);

/// How long a client may take to read its last replies when the node stops.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);

/// Largest growth of an input buffer in one step; it grows only as bytes arrive.
const INPUT_GROWTH_MAX: usize = 1 << 20;

/// What a client that waits for keys may send ahead; what it sends beyond that stays in the socket.
const AHEAD_BYTES_MAX: usize = 1 << 20;

/// Above this many unwritten bytes a client is told nothing new.
const PUSH_BYTES_MAX: usize = 256 << 10;

/// Writes of news before another client has its turn.
const PUSH_WRITES_PER_ITERATION: usize = 16;

/// How long, and up to how many bytes, replies are gathered while the rest of their pipeline goes from node to node. Otherwise each step
/// would cost a system call here and one at the client.
const GATHER_FOR: Duration = Duration::from_millis(5);
const GATHER_BYTES_MAX: usize = 16 << 10;

/// Serves one client until it leaves, is killed, or passes a bound.
pub async fn serve(stream: Stream, listener_kind: ListenerKind, worker: Rc<Worker>) {
    let remote = stream.stream().peer_addr().map(|a| a.to_string()).unwrap_or_default();
    let local = stream.stream().local_addr().map(|a| a.to_string()).unwrap_or_default();
    let notify = Arc::new(TaskNotify::default());
    let wake: Wake = {
        let notify = notify.clone();
        Arc::new(move || notify.notify())
    };
    let shared = worker.shared.clone();
    let mut session = Session::new(&shared.core, listener_kind, worker.index, remote, local, wake.clone());
    if stream.is_encrypted() {
        session.came_by_tls(stream.common_name());
    }
    let _registered = worker.register(notify.clone());
    let connection = Connection {
        progress_at: Instant::now(),
        is_waiting: false,
        account: BufferAccount::new(shared.clone()),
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
        wake: worker.gathered(wake),
        worker,
        notify,
    };
    poll_fn(|context| {
        connection.notify.attach(context);
        Poll::Ready(())
    })
    .await;
    // An I/O error here is the client going away; there is nobody left to tell.
    let _ = connection.run().await;
}

struct Connection {
    shared: Arc<Shared>,
    worker: Rc<Worker>,
    stream: Stream,
    session: Session,
    /// Bytes of requests that are not complete yet.
    input: Vec<u8>,
    /// When the last of them came.
    read_at: Instant,
    /// The last request had a reply that takes much memory; the next one may have too.
    replies_are_large: bool,
    /// The next request waits until other clients' buffers are smaller.
    awaits_buffer_space: Cell<bool>,
    outbox: Outbox,
    /// Behind all replies it is sent a file of all keys.
    sends_file: bool,
    /// The next request's slot is changing hands until about then.
    paused_until: Option<Instant>,
    /// The next request waits for scripts, and a nudge tells when it may go on.
    waits: bool,
    /// Replies that are ready wait until then for those of later requests.
    gathers_until: Option<Instant>,
    account: BufferAccount,
    /// When the client last took bytes, or first had any to take; of a meaning while it `is_waiting`.
    progress_at: Instant,
    /// The client has bytes to take that the socket did not.
    is_waiting: bool,
    notify: Arc<TaskNotify>,
    /// Nudges it when replies that wait may be settled.
    wake: Wake,
}

/// What a turn begins with.
enum ConnectionEvent {
    /// So many bytes are in the worker's buffer, or behind `input` where that held some. 0: the client will send no more.
    Read(usize),
    Writable,
    /// Something changed elsewhere: look.
    Notified,
}

/// What the loop waits for after a turn.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextWait {
    /// More bytes of requests.
    Read,
    /// A forwarded request to be answered or replies to be read, before the session may go on.
    Unblock,
    /// Only to write what is left.
    Close,
}

impl Connection {
    async fn run(mut self) -> io::Result<()> {
        let mut next_wait = NextWait::Read;
        loop {
            let event = if next_wait == NextWait::Read && self.is_idle() {
                poll_fn(|context| self.poll_event(next_wait, true, context)).await?
            } else {
                // What happened before an answer that the client waited for is told before it.
                let waited = self.outbox.is_barred();
                self.settle();
                if waited && !self.outbox.is_barred() {
                    self.write_pushes(true)?;
                }
                self.write_pushes(false)?;
                self.write()?;
                if next_wait == NextWait::Unblock && !self.is_blocked() {
                    next_wait = self.process_buffered();
                    self.write()?;
                }
                let is_ending = next_wait == NextWait::Close || self.session.is_ending();
                let is_over = is_ending && (self.outbox.is_empty() || self.outbox.is_waiting());
                if self.session.is_killed() || self.outbox.is_cut || is_over {
                    return if self.sends_file && is_over { self.send_file().await } else { Ok(()) };
                }
                if self.worker.is_stopping() {
                    return self.finish().await;
                }
                self.account.set(self.input.capacity() + self.outbox.held_bytes());
                let (unread, unconfirmed) = (self.write_deadline(), self.outbox.unconfirmed_until(&self.shared.core));
                let waiting = self.outbox.waits_until(&self.shared.core);
                // Decided once: other threads make room meanwhile, and who was refused some has to look again.
                let may_read = self.may_read();
                let awaits_buffer_space = !may_read || next_wait == NextWait::Unblock && self.awaits_buffer_space.get();
                let is_full = self.shared.buffers.is_full();
                let retry = (awaits_buffer_space || is_full && !self.input.is_empty())
                    .then(|| Instant::now() + BUFFER_POLL_INTERVAL);
                if is_full && self.is_stalled() {
                    self.cut(
                        &self.shared.cut.buffers_full,
                        "it stood still in a large request while others waited for room",
                    );
                    return Ok(());
                }
                let deadline =
                    unread.into_iter().chain(unconfirmed).chain(waiting).chain(retry).chain(self.gathers_until).min();
                let event = poll_fn(|context| self.poll_event(next_wait, may_read, context));
                match deadline {
                    None => event.await?,
                    Some(deadline) => match tokio::time::timeout_at(deadline.into(), event).await {
                        Ok(event) => event?,
                        Err(_) if unread == Some(deadline) => {
                            self.cut(&self.shared.cut.stalled, "it left replies unread too long");
                            return Ok(());
                        }
                        Err(_) => {
                            self.outbox.give_up_unconfirmed(&self.shared.core);
                            ConnectionEvent::Notified
                        }
                    },
                }
            };
            if matches!(event, ConnectionEvent::Notified) && std::mem::take(&mut self.waits) && self.is_blocked() {
                // Others shall not wait for what this client does not read.
                self.session.let_go();
            }
            match event {
                // It may still read what it asked for.
                ConnectionEvent::Read(0) => next_wait = NextWait::Close,
                ConnectionEvent::Read(length) => {
                    self.write_pushes(false)?;
                    next_wait = self.process_read(length).await;
                    if !self.input.is_empty() {
                        self.read_at = Instant::now();
                    }
                    self.write()?;
                }
                ConnectionEvent::Writable | ConnectionEvent::Notified => {}
            }
        }
    }

    /// Nothing is owed to the client, and nothing has to be looked at but its next request.
    fn is_idle(&self) -> bool {
        self.outbox.is_empty()
            && !self.outbox.is_cut
            && self.input.is_empty()
            && !self.session.has_pushes(&self.shared.core)
            && !self.session.is_killed()
            && !self.session.is_ending()
            && !self.worker.is_stopping()
            && self.account.is_set(self.input.capacity())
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
        // The client of a request that waits may leave, or send more.
        let waits = || self.outbox.is_waiting() && self.input.len() < AHEAD_BYTES_MAX;
        if (next_wait == NextWait::Read || next_wait == NextWait::Unblock && waits())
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

    /// Reads behind `input`, or into the worker's buffer when that is empty. The runtime takes a read that did not fill its
    /// buffer for the last one until the kernel tells of more.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.input.is_empty() {
            let mut scratch = self.worker.scratch.borrow_mut();
            let mut buffer = ReadBuf::new(&mut scratch.input);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
            return Poll::Ready(Ok(buffer.filled().len()));
        }
        // No memory for bytes that are not there, and for a long request no more than it takes.
        ready!(self.stream.poll_read_ready(context))?;
        match self.input.len() < INPUT_GROWTH_MAX {
            true => self.input.reserve(self.input.len().max(16 << 10)),
            false if self.input.len() == self.input.capacity() => self.input.reserve_exact(self.growth_of_input()),
            false => {}
        }
        pin!(self.stream.read_buf(&mut self.input)).poll(context)
    }

    /// A sixteenth more for what is long: a buffer that is moved each time would be copied often.
    fn growth_of_input(&self) -> usize {
        (self.input.len() / 16).max(INPUT_GROWTH_MAX)
    }

    /// More of a large request is read only when there is room for it.
    fn may_read(&self) -> bool {
        self.input.len() <= LARGE_BYTES || self.account.may_grow(true)
    }

    /// It sends nothing more of a large request, though it might.
    fn is_stalled(&self) -> bool {
        self.input.len() > LARGE_BYTES
            && self.read_at.elapsed() > WRITE_STALL_OVER_BOUND
            && self.outbox.is_empty()
            && self.account.may_grow(true)
    }

    /// When the client must have read something; none while the socket takes all its replies.
    fn write_deadline(&self) -> Option<Instant> {
        if !self.is_waiting {
            return None;
        }
        let unread = self.outbox.ready_bytes();
        let is_over_bound =
            unread > self.shared.buffers.unread_bytes_max || unread > LARGE_BYTES && self.shared.buffers.is_full();
        Some(self.progress_at + if is_over_bound { WRITE_STALL_OVER_BOUND } else { WRITE_STALL })
    }

    fn settle(&mut self) {
        self.outbox.settle(&self.worker, &self.wake, &self.notify);
    }

    /// What comes unasked waits elsewhere, with a bound of its own, while too much is unwritten here.
    /// With `before_last` it goes before the last reply, and nothing is written yet.
    fn write_pushes(&mut self, before_last: bool) -> io::Result<()> {
        let mut iterations = 0;
        while self.session.has_pushes(&self.shared.core) && self.outbox.unwritten_bytes() < PUSH_BYTES_MAX {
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

    /// The session must not run another request now.
    fn is_blocked(&self) -> bool {
        let may_grow = || self.account.may_grow(self.replies_are_large || self.outbox.replies_are_large());
        self.awaits_buffer_space.set(!self.waits && !may_grow());
        self.waits
            || self.awaits_buffer_space.get()
            || self.paused_until.is_some_and(|until| Instant::now() < until)
            || self.outbox.must_wait()
            || self.outbox.unwritten_bytes() > self.shared.buffers.unread_bytes_max
    }

    /// Runs what was just read.
    async fn process_read(&mut self, length: usize) -> NextWait {
        if !self.input.is_empty() {
            return self.process_buffered();
        }
        let worker = self.worker.clone();
        let member = {
            let input = &worker.scratch.borrow().input[..length];
            let is_short = length <= prefetch_batch::REQUEST_BYTES_MAX;
            let key = is_short.then(|| self.session.read_early(&self.shared.core, input)).flatten();
            match key.and_then(|key| worker.round.join(input, key)) {
                Some(member) => member,
                None => return self.process_and_keep(input),
            }
        };
        member.wait(|keys| self.shared.core.engine().prefetch(keys)).await;
        self.process_and_keep(&member.request())
    }

    /// Runs bytes that are the worker's, and keeps those that are left.
    fn process_and_keep(&mut self, input: &[u8]) -> NextWait {
        let (consumed, next_wait) = self.process(input);
        self.input.extend_from_slice(&input[consumed..]);
        next_wait
    }

    fn process_buffered(&mut self) -> NextWait {
        let mut input = std::mem::take(&mut self.input);
        let (consumed, next_wait) = self.process(&input);
        if consumed == input.len() {
            // Memory of a finished large request is given back.
            input = if input.capacity() > (64 << 10) { Vec::new() } else { input };
            input.clear();
        } else if consumed > 0 {
            input.drain(..consumed);
        }
        self.input = input;
        next_wait
    }

    /// Runs all whole requests of `input`; returns how many bytes they were.
    fn process(&mut self, input: &[u8]) -> (usize, NextWait) {
        let (mut consumed, gathers_until) = (0, self.gathers_until.take());
        loop {
            if self.is_blocked() {
                return (consumed, NextWait::Unblock);
            }
            let before = self.outbox.unwritten_bytes();
            let advance =
                self.session.advance(&self.shared.core, &input[consumed..], self.outbox.tail(&self.worker.spares));
            consumed += advance.consumed;
            if advance.consumed > 0 {
                self.replies_are_large = self.outbox.unwritten_bytes() > before + LARGE_BYTES;
            }
            if self.replies_are_large {
                // Others on this worker are to know before their next request.
                self.account.set(input.len() + self.outbox.held_bytes());
            }
            if !advance.commit_waits.is_empty() {
                self.outbox.hold(advance.commit_waits, advance.held, &self.worker, &self.wake);
            }
            self.worker.flush_replication();
            match advance.step {
                Step::NeedInput { .. } => return (consumed, NextWait::Read),
                Step::OutputFull => {
                    if self.write().is_err() {
                        return (consumed, NextWait::Close);
                    }
                    // What waits behind a forwarded request cannot be written yet: later replies go into a buffer of their own.
                    self.outbox.seal();
                }
                Step::Forward(fanout) => {
                    let Some(fanout) = self.run_short(fanout) else { continue };
                    self.outbox.push(self.worker.links.send(fanout, self.notify.clone(), &self.wake, &self.worker));
                }
                Step::Wait(blocked) => self.outbox.wait(blocked),
                Step::Pause => {
                    self.paused_until = Some(Instant::now() + PAUSE);
                    let notify = self.notify.clone();
                    tokio::task::spawn_local(async move {
                        tokio::time::sleep(PAUSE).await;
                        notify.notify();
                    });
                    return (consumed, NextWait::Unblock);
                }
                Step::BlockedByScript => {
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

    /// Answers a script that this worker may run, as any other request. What is left to do otherwise.
    fn run_short(&mut self, fanout: Fanout) -> Option<Fanout> {
        if !fanout.job().is_some_and(|job| self.worker.run_short(job)) {
            return Some(fanout);
        }
        match fanout.finish(&self.shared.core, Vec::new(), self.outbox.tail(&self.worker.spares)) {
            FanoutOutcome::Done(commit_waits, held) => {
                if !commit_waits.is_empty() {
                    self.outbox.hold(commit_waits, held, &self.worker, &self.wake);
                }
                self.worker.flush_replication();
                None
            }
            FanoutOutcome::Again(fanout) => Some(fanout),
            FanoutOutcome::Wait(blocked) => {
                self.outbox.wait(blocked);
                None
            }
            FanoutOutcome::HangUp => {
                self.outbox.is_cut = true;
                None
            }
        }
    }

    /// Writes ready replies until the socket takes no more.
    fn write(&mut self) -> io::Result<()> {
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
        let remote = self.stream.stream().peer_addr().map(|a| a.to_string()).unwrap_or_default();
        tracing::warn!(client = remote, unread_bytes = self.outbox.ready_bytes(), "client closed: {reason}");
    }

    async fn send_file(mut self) -> io::Result<()> {
        let (session, worker) = (&self.session, &self.worker);
        rdb_sync::send(&mut self.stream, worker, || session.is_killed() || worker.is_stopping()).await
    }

    /// The node stops: answers what is open, bounded in time.
    async fn finish(mut self) -> io::Result<()> {
        self.gathers_until = None;
        let drain = async {
            loop {
                self.settle();
                self.outbox.give_up_waiting();
                self.write()?;
                if self.outbox.is_empty() {
                    return Ok(());
                }
                if self.is_waiting {
                    self.stream.stream().writable().await?;
                } else {
                    poll_fn(|_| if self.notify.take() { Poll::Ready(()) } else { Poll::Pending }).await;
                }
            }
        };
        tokio::time::timeout(FINISH_TIMEOUT, drain).await.unwrap_or(Ok(()))
    }
}
