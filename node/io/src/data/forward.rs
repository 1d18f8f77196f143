//! Data links, which forward requests to other nodes over one pipelined stream per worker and peer.
//!
//! This module is the sending side; `forward/serve.rs` is the receiving side.
//!
//! A link sends frames in the order in which they were queued, which preserves the order of a client's requests for a
//! key. Many requests share one write and one read. A request that misses its deadline fails with
//! [`ForwardError::TimedOut`], and its late reply is dropped. When a link breaks, requests that were definitely not
//! sent fail with [`ForwardError::Unreachable`] and the others with [`ForwardError::LinkLost`]. A later request opens a
//! new link.
//!
//! When the cluster enables TLS between nodes, a link replaces its unencrypted stream while in use. To preserve
//! ordering, new requests wait until every sent request has a reply. If that takes too long, for example because of a
//! script, the old stream resumes and the switch is retried later.

mod frames;
mod serve;

pub use frames::Frames;
pub use serve::serve;

use crate::data::worker::Worker;
use crate::event_loop;
use crate::net::stream::Stream;
use crate::state::zone_traffic::PeerBytes;
use crate::sys::waker::TaskNotify;
use dcache_core::gateway::{SCRIPTS, request_id};
use dcache_core::{ForwardError, PendingReply, RemoteCall, SubRequest};
use dcache_protocol::NodeId;
use dcache_protocol::peer::{
    DataHeader, DataReply, DataStatus, FRAME_BYTES_MAX, LinkKind, ServedTimes, decode_data_reply,
};
use dcache_state::clients::Wake;
use dcache_state::clients::memory::BufferCharge;
use frames::{consume, malformed};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;
use tokio::io::Interest;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Time after a link fails during which requests fail immediately, instead of each waiting for a new connection
/// attempt.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Per-link limits on unsent bytes and on outstanding requests. Further requests are rejected.
const UNSENT_BYTES_MAX: usize = 1 << 30;
const OPEN_MAX: usize = 256 << 10;

/// Interval between deadline checks.
const DEADLINE_STEP: Duration = Duration::from_millis(50);

/// The most that a socket buffers. The progress of those bytes cannot be observed.
const SOCKET_BYTES_MAX: usize = 4 << 20;

/// Maximum time to hold new requests while a stream drains before being replaced, and the delay before the next
/// attempt.
const RETIRE_TIMEOUT: Duration = Duration::from_millis(200);
const RETIRE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of one sub-request.
type SubReply = Result<Vec<u8>, ForwardError>;

/// A pending reply whose sub-requests are in flight.
pub struct OpenReply {
    pending_reply: Option<Box<PendingReply>>,
    replies: Vec<Option<SubReply>>,
    missing: usize,
    /// The bytes of replies that may still be collected. `None` once they have exceeded the limit of one reply.
    budget_bytes: Option<usize>,
    is_barrier: bool,
    notify: Arc<TaskNotify>,
}

impl OpenReply {
    /// Returns `true` if every sub-request has a result and the pending reply is ready to finish.
    pub fn is_complete(&self) -> bool {
        self.missing == 0 && self.pending_reply.as_deref().is_some_and(PendingReply::is_ready)
    }

    /// Returns `true` if the client's later requests must wait for this pending reply.
    pub fn is_barrier(&self) -> bool {
        self.is_barrier
    }

    /// See [`PendingReply::waits_for_replicas`].
    pub fn waits_for_replicas(&self) -> bool {
        self.pending_reply.as_deref().is_some_and(PendingReply::waits_for_replicas)
    }

    /// Returns the memory held by the replies received so far, in bytes.
    pub fn held_bytes(&self) -> usize {
        let collected = self.pending_reply.as_deref().map_or(0, PendingReply::held_bytes);
        collected + self.replies.iter().flatten().flatten().map(Vec::capacity).sum::<usize>()
    }

    /// Takes the pending reply, its replies in sub-request order, and the notifier of the client's task.
    ///
    /// # Panics
    ///
    /// Panics if the pending reply is incomplete or has already been taken.
    pub fn take(&mut self) -> (Box<PendingReply>, Vec<SubReply>, Arc<TaskNotify>) {
        let pending_reply = self.pending_reply.take().expect("a fan-out is taken only once");
        let replies = std::mem::take(&mut self.replies).into_iter();
        let replies = replies.map(|reply| reply.expect("a completed fan-out has all its replies")).collect();
        (pending_reply, replies, self.notify.clone())
    }

    /// Stores the pending reply after its sub-requests have been sent, and wakes the client if it is already complete.
    ///
    /// A pending reply is complete immediately if it has no sub-requests, all of them failed, or its script ran on this
    /// worker. No later reply would wake the client in those cases.
    fn sent(&mut self, pending_reply: Box<PendingReply>) {
        if self.replies.iter().flatten().any(Result::is_err) {
            pending_reply.hold_back_later_requests();
        }
        self.pending_reply = Some(pending_reply);
        if self.is_complete() {
            self.notify.notify();
        }
    }

    fn served_in(&mut self, times: ServedTimes) {
        if let Some(pending_reply) = &mut self.pending_reply {
            pending_reply.served_in(times);
        }
    }

    fn set_reply(&mut self, index: usize, reply: SubReply) {
        if let Ok(reply) = &reply
            && self.missing > 1
        {
            self.budget_bytes = self.budget_bytes.and_then(|left| left.checked_sub(reply.len()));
        }

        self.store_reply(index, reply);
        if self.budget_bytes.is_none() && self.missing > 0 {
            for index in 0..self.replies.len() {
                self.store_reply(index, Err(ForwardError::TooLarge));
            }
        }
    }

    fn store_reply(&mut self, index: usize, reply: SubReply) {
        if let Some(place) = self.replies.get_mut(index)
            && place.is_none()
        {
            if reply.is_err()
                && let Some(pending_reply) = &self.pending_reply
            {
                pending_reply.hold_back_later_requests();
            }

            *place = Some(reply);
            self.missing -= 1;
            if self.missing == 0 {
                self.notify.notify();
            }
        }
    }
}

/// One worker's data links to other nodes.
#[derive(Default)]
pub struct Links {
    links: RefCell<BTreeMap<NodeId, Rc<Link>>>,
}

impl Links {
    /// Sends all sub-requests of `pending_reply`. Those that cannot be sent fail immediately. `wake` is called when
    /// the pending reply's job has finished.
    pub fn send(
        &self,
        pending_reply: Box<PendingReply>,
        notify: Arc<TaskNotify>,
        wake: &Wake,
        worker: &Rc<Worker>,
    ) -> Rc<RefCell<OpenReply>> {
        let count = pending_reply.sub_requests.len();
        let open = Rc::new(RefCell::new(OpenReply {
            is_barrier: pending_reply.barrier,
            pending_reply: None,
            replies: (0..count).map(|_| None).collect(),
            missing: count,
            budget_bytes: Some(worker.shared.core.reply_bytes_max()),
            notify,
        }));

        if let Some(timeout) = pending_reply.early_timeout() {
            let open = Rc::downgrade(&open);
            event_loop::spawn(async move {
                event_loop::sleep(timeout).await;
                if let Some(open) = open.upgrade() {
                    for index in 0..count {
                        open.borrow_mut().set_reply(index, Err(ForwardError::TimedOut));
                    }
                }
            });
        }

        if pending_reply.delay.is_zero() {
            self.send_sub_requests(&pending_reply, &open, wake, worker);
            open.borrow_mut().sent(pending_reply);
        } else {
            let open = open.clone();
            let wake = wake.clone();
            let worker = worker.clone();
            event_loop::spawn(async move {
                event_loop::sleep(pending_reply.delay).await;
                worker.links.send_sub_requests(&pending_reply, &open, &wake, &worker);
                open.borrow_mut().sent(pending_reply);
            });
        }
        open
    }

    /// Sends one request and returns its reply. Requests with the same `channel` run in order; channel 0, for the
    /// node's own requests, is unordered.
    pub async fn request(&self, sub_request: &SubRequest, channel: u64, worker: &Rc<Worker>) -> SubReply {
        let notify = Arc::new(TaskNotify::default());
        let open = Rc::new(RefCell::new(OpenReply {
            pending_reply: None,
            replies: vec![None],
            missing: 1,
            budget_bytes: Some(usize::MAX),
            is_barrier: false,
            notify: notify.clone(),
        }));
        self.link(sub_request.to, worker).send(sub_request, Sender::PendingReply(open.clone(), 0), channel, false);

        poll_fn(|context| {
            notify.attach(context);
            match open.borrow_mut().replies[0].take() {
                Some(reply) => Poll::Ready(reply),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Sends the request of a round or a script.
    pub fn call(&self, call: Arc<RemoteCall>, worker: &Rc<Worker>) {
        self.link(call.sub_request.to, worker).send(&call.sub_request, Sender::Call(call.clone()), SCRIPTS, false);
    }

    fn send_sub_requests(
        &self,
        pending_reply: &PendingReply,
        open: &Rc<RefCell<OpenReply>>,
        wake: &Wake,
        worker: &Rc<Worker>,
    ) {
        if let Some(job) = pending_reply.job() {
            worker.run_script(job, wake);
        }
        for (index, sub_request) in pending_reply.sub_requests.iter().enumerate() {
            match sub_request.to == worker.shared.id {
                // `NotOwner` causes the request to be routed again, because this node may now be the primary.
                true => open.borrow_mut().set_reply(index, Err(ForwardError::NotOwner)),
                false => self.link(sub_request.to, worker).send(
                    sub_request,
                    Sender::PendingReply(open.clone(), index),
                    pending_reply.client(),
                    pending_reply.follows(index),
                ),
            }
        }
    }

    fn link(&self, to: NodeId, worker: &Rc<Worker>) -> Rc<Link> {
        let mut links = self.links.borrow_mut();
        if let Some(link) = links.get(&to)
            && !link.is_over()
        {
            return link.clone();
        }
        let link = Rc::new(Link { forward_timeout: worker.shared.failure_timeout().forward(), ..Link::default() });
        links.insert(to, link.clone());
        event_loop::spawn(run(link.clone(), to, worker.clone()));
        link
    }
}

/// A sub-request that is waiting for its reply.
struct OpenSubRequest {
    id: u64,
    deadline: Instant,
    /// Stream offset of the end of this request's frame.
    ends_at: u64,
    sender: Sender,
}

/// The recipient of a sub-request's reply.
enum Sender {
    /// A pending reply, and the sub-request's index in it.
    PendingReply(Rc<RefCell<OpenReply>>, usize),
    Call(Arc<RemoteCall>),
}

impl Sender {
    fn set_reply(&self, reply: SubReply) {
        match self {
            Sender::PendingReply(pending_reply, index) => pending_reply.borrow_mut().set_reply(*index, reply),
            Sender::Call(call) => call.settle(reply),
        }
    }
}

/// A pipelined connection to one node.
#[derive(Default)]
struct Link {
    /// Encoded frames that have not been written to the socket yet.
    unsent: RefCell<Vec<u8>>,
    /// Outstanding requests in send order. Replies usually arrive in the same order.
    open: RefCell<VecDeque<OpenSubRequest>>,
    /// Outstanding requests with an extended timeout, such as scripts.
    patient: RefCell<VecDeque<OpenSubRequest>>,
    next_id: Cell<u64>,
    /// Stream offset of the end of `unsent`.
    end: Cell<u64>,
    /// Stream offset up to which the peer may have received data.
    written: Cell<u64>,
    failed_at: Cell<Option<Instant>>,
    /// Base timeout for the reply to a request.
    forward_timeout: Duration,
    wake: Notify,
}

impl Link {
    /// Returns `true` if the link failed at least `RETRY_AFTER` ago and may be replaced.
    fn is_over(&self) -> bool {
        self.failed_at.get().is_some_and(|at| at.elapsed() >= RETRY_AFTER)
    }

    /// Queues a sub-request. The peer runs requests with the same `channel` in send order; channel 0 is unordered. If
    /// `follows` is set, the peer refuses the request if it has refused the previous one on that channel.
    fn send(&self, sub_request: &SubRequest, sender: Sender, channel: u64, follows: bool) {
        if self.failed_at.get().is_some() {
            sender.set_reply(Err(ForwardError::Unreachable));
            return;
        }

        let mut unsent = self.unsent.borrow_mut();
        let mut open =
            if sub_request.extra_timeout.is_zero() { self.open.borrow_mut() } else { self.patient.borrow_mut() };
        let too_much = unsent.len() + sub_request.request.len() > UNSENT_BYTES_MAX || open.len() >= OPEN_MAX;
        if too_much || sub_request.request.len() + DataHeader::BYTES > FRAME_BYTES_MAX {
            sender.set_reply(Err(ForwardError::Overloaded));
            return;
        }

        let id = request_id(channel, follows, self.next_id.get());
        self.next_id.set(self.next_id.get() + 1);
        let before = unsent.len();
        sub_request.header(id).encode_frame(&sub_request.request, &mut unsent);
        self.end.set(self.end.get() + (unsent.len() - before) as u64);

        // Allow about one second per MiB for the bytes that the socket buffers, and one per 64 MiB for copying.
        let bytes = sub_request.request.len();
        let transfer_time = Duration::from_millis(((bytes.min(SOCKET_BYTES_MAX) >> 10) + (bytes >> 16)) as u64);
        let deadline = Instant::now() + self.forward_timeout + transfer_time + sub_request.extra_timeout;
        open.push_back(OpenSubRequest { id, deadline, ends_at: self.end.get(), sender });
        self.wake.notify_one();
    }

    fn set_reply(&self, id: u64, reply: SubReply, times: Option<ServedTimes>) {
        for queue in [&self.open, &self.patient] {
            let mut open = queue.borrow_mut();
            let place = open.iter().position(|sub_request| sub_request.id == id);
            // If no request matches, the reply arrived after its deadline and is dropped.
            if let Some(sub_request) = place.and_then(|place| open.remove(place)) {
                if let Some(times) = times
                    && let Sender::PendingReply(pending_reply, _) = &sub_request.sender
                {
                    pending_reply.borrow_mut().served_in(times);
                }
                sub_request.sender.set_reply(reply);
                return;
            }
        }
    }

    /// Returns `true` if no sent request is waiting for a reply. Unsent requests do not count.
    fn is_idle(&self) -> bool {
        let is_sent = |sub_request: &OpenSubRequest| sub_request.ends_at <= self.written.get();
        ![&self.open, &self.patient].iter().any(|queue| queue.borrow().front().is_some_and(is_sent))
    }

    /// Fails the requests whose deadline has passed. Returns `false` if the stream itself appears to be dead.
    fn expire(&self, now: Instant) -> bool {
        // An overdue script does not block later requests, so it is no sign of a dead stream.
        // The link stays open and may still send the request, so its outcome is unknown.
        expire_in(&mut self.patient.borrow_mut(), u64::MAX, now);
        expire_in(&mut self.open.borrow_mut(), self.written.get(), now)
    }

    /// Extends the deadline of every outstanding request by `time`.
    fn put_off(&self, time: Duration) {
        for queue in [&self.open, &self.patient] {
            for sub_request in queue.borrow_mut().iter_mut() {
                sub_request.deadline += time;
            }
        }
    }

    fn fail(&self) {
        self.failed_at.set(Some(Instant::now()));
        let mut sub_requests: Vec<OpenSubRequest> = self.open.borrow_mut().drain(..).collect();
        sub_requests.extend(self.patient.borrow_mut().drain(..));
        self.unsent.borrow_mut().clear();
        for sub_request in sub_requests {
            let certain = sub_request.ends_at > self.written.get();
            let error = if certain { ForwardError::Unreachable } else { ForwardError::LinkLost };
            sub_request.sender.set_reply(Err(error));
        }
    }
}

/// Fails the overdue requests at the front of `open`, given that the stream was written up to offset `written`. Returns
/// `true` if none was overdue.
fn expire_in(open: &mut VecDeque<OpenSubRequest>, written: u64, now: Instant) -> bool {
    let mut is_none = true;
    while open.front().is_some_and(|sub_request| sub_request.deadline <= now) {
        let Some(sub_request) = open.pop_front() else { break };
        is_none = false;
        let error = if sub_request.ends_at > written { ForwardError::Unreachable } else { ForwardError::TimedOut };
        sub_request.sender.set_reply(Err(error));
    }
    is_none
}

/// Drives a link until it breaks, then fails its outstanding requests.
async fn run(link: Rc<Link>, to: NodeId, worker: Rc<Worker>) {
    let error = loop {
        let carried = match worker.shared.book.peer_address(to) {
            Some(address) => carry(&link, to, &address, &worker).await,
            None => Err(io::Error::new(io::ErrorKind::NotFound, "the node's address is unknown")),
        };
        // `Ok` means that the stream was retired. The next stream sends the queued requests.
        if let Err(error) = carried {
            break error;
        }
    };
    tracing::debug!(peer = %to, "data link: {error}");
    link.fail();
}

/// Connects and drives one stream. Returns an error if it breaks, or `Ok` once it has drained and can be replaced.
async fn carry(link: &Link, to: NodeId, address: &str, worker: &Rc<Worker>) -> io::Result<()> {
    let process = || worker.shared.core.view().process_of(to);
    let known = process();
    let mut input = Frames::default();
    let mut timer = event_loop::Interval::new(DEADLINE_STEP);
    let mut account = BufferCharge::new(worker.shared.core.clients().memory(), 0);

    let mut opening = worker.dialer.open(to, address, LinkKind::Data);
    let (mut stream, opened) = loop {
        tokio::select! {
            stream = &mut opening => break stream?,
            // Requests also time out while the connection is being opened.
            // The link then fails, so that a request that was reported as unsent is never sent.
            () = timer.tick() => if is_overdue(link, to, worker) {
                return Err(io::Error::from(io::ErrorKind::TimedOut));
            },
        }
    };

    // Requests that have been reported as unconfirmed must not be delivered long after the link was abandoned.
    stream.stream().discard_on_close()?;

    let has_shut_down = || worker.shared.core.view().has_shut_down(to);
    let shut_down = || io::Error::new(io::ErrorKind::ConnectionAborted, "the node has shut down");
    // A stopping node waits only for links that were open before it was marked down.
    if has_shut_down() {
        return Err(shut_down());
    }

    let mut has_read = false;
    let mut sent = 0;
    let mut stalled_since = Instant::now();
    let traffic = worker.shared.zone_traffic.of(to);
    let mut retirement = StreamRetirement::default();
    loop {
        if opened.is_outdated() && retirement.may_begin() && link.unsent.borrow().is_empty() {
            retirement.begin();
        }
        if !retirement.is_in_progress() {
            write_unsent(link, &mut stream, &traffic)?;
        } else if link.is_idle() {
            return Ok(());
        }

        input.yield_now().await;
        account.set(link.unsent.borrow().capacity() + input.capacity());
        let interest = match link.unsent.borrow().is_empty() || retirement.is_in_progress() {
            true => Interest::READABLE,
            false => Interest::READABLE | Interest::WRITABLE,
        };
        tokio::select! {
            ready = stream.ready(interest) => {
                if ready?.is_readable() {
                    if !input.read(&mut stream, &mut worker.scratch.borrow_mut().input)? {
                        return Err(io::Error::from(io::ErrorKind::ConnectionReset));
                    }

                    has_read = true;
                    let mut received = 0;
                    input.each(|frame| {
                        received += size_of::<u32>() + frame.len();
                        let DataReply { id, status, resp, times } = decode_data_reply(frame).ok_or_else(malformed)?;
                        let reply = match status {
                            DataStatus::Replied => Ok(resp.to_vec()),
                            DataStatus::NotOwner => Err(ForwardError::NotOwner),
                        };
                        link.set_reply(id, reply, times);
                        Ok(())
                    })?;
                    traffic.replies.fetch_add(received as u64, Relaxed);
                }
            }
            () = link.wake.notified() => {}
            () = next_check(link, &mut timer, worker) => {
                if has_shut_down() {
                    // The node replies until this link closes. Closing earlier would leave the outcome of writes
                    // unknown.
                    if link.is_idle() {
                        return Err(shut_down());
                    }
                } else if process() != known {
                    // The node will not reply, or not as the primary, so the requests are routed again.
                    return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the node was marked down"));
                }

                // The time that a large request or reply spends in transit does not count, also for those behind it.
                let is_sending = !link.unsent.borrow().is_empty();
                let has_sent = std::mem::replace(&mut sent, link.written.get()) != sent && is_sending;
                let has_received = std::mem::take(&mut has_read) && input.is_within_frame();
                if has_sent || has_received {
                    link.put_off(stalled_since.elapsed().min(link.forward_timeout));
                }
                if has_sent || has_received || !(is_sending || input.is_within_frame()) {
                    stalled_since = Instant::now();
                }

                if is_overdue(link, to, worker) {
                    // An overdue reply blocks all replies behind it, so abandon this stream.
                    return Err(io::Error::from(io::ErrorKind::TimedOut));
                }
            }
        }
    }
}

/// Fails the link's overdue requests, and returns whether its stream appears to be dead. A busy node gets more time.
fn is_overdue(link: &Link, to: NodeId, worker: &Worker) -> bool {
    let allowance = worker.shared.core.busy_nodes().allowance(Some(to));
    Instant::now().checked_sub(allowance).is_some_and(|now| !link.expire(now))
}

/// Waits for the next deadline check. An idle link uses the worker's slower pulse to avoid extra wake-ups.
async fn next_check(link: &Link, timer: &mut event_loop::Interval, worker: &Worker) {
    match link.is_idle() && link.unsent.borrow().is_empty() {
        true => worker.pulse.next().await,
        false => timer.tick().await,
    }
}

/// Timing of the attempts to drain a stream so that it can be replaced. No requests are sent during an attempt.
#[derive(Default)]
struct StreamRetirement {
    begun_at: Option<Instant>,
}

impl StreamRetirement {
    fn may_begin(&self) -> bool {
        self.begun_at.is_none_or(|at| at.elapsed() >= RETIRE_RETRY_DELAY)
    }

    fn begin(&mut self) {
        self.begun_at = Some(Instant::now());
    }

    fn is_in_progress(&self) -> bool {
        self.begun_at.is_some_and(|at| at.elapsed() < RETIRE_TIMEOUT)
    }
}

fn write_unsent(link: &Link, stream: &mut Stream, traffic: &PeerBytes) -> io::Result<()> {
    let mut unsent = link.unsent.borrow_mut();
    let mut done = 0;
    let result = loop {
        if done == unsent.len() {
            break Ok(());
        }
        match stream.try_write(&unsent[done..]) {
            Ok(length) => {
                done += length;
                traffic.requests.fetch_add(length as u64, Relaxed);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(()),
            Err(error) => break Err(error),
        }
    };

    consume(&mut unsent, done);
    link.written.set(link.end.get() - unsent.len() as u64 + stream.begun() as u64);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_reply_stops_collecting_at_the_reply_limit() {
        let mut pending_reply = OpenReply {
            pending_reply: None,
            replies: vec![None; 100],
            missing: 100,
            budget_bytes: Some(1000),
            is_barrier: false,
            notify: Arc::default(),
        };
        for index in 0..100 {
            pending_reply.set_reply(index, Ok(vec![0; 400]));
        }

        assert_eq!(pending_reply.held_bytes(), 1200);
        assert_eq!(pending_reply.replies[3], Some(Err(ForwardError::TooLarge)));
        assert_eq!(pending_reply.missing, 0);
    }

    #[test]
    fn overdue_script_does_not_break_link() {
        let link = Link { forward_timeout: dcache_protocol::FailureTimeout::DEFAULT.forward(), ..Link::default() };
        let pending_reply = Rc::new(RefCell::new(OpenReply {
            budget_bytes: Some(usize::MAX),
            pending_reply: None,
            replies: vec![None, None],
            missing: 2,
            is_barrier: false,
            notify: Arc::default(),
        }));
        let now = Instant::now();
        let sub_request = |index| OpenSubRequest {
            id: index as u64,
            deadline: now,
            ends_at: 0,
            sender: Sender::PendingReply(pending_reply.clone(), index),
        };
        link.patient.borrow_mut().push_back(sub_request(0));
        assert!(link.expire(now));
        assert_eq!(pending_reply.borrow().missing, 1);
        link.open.borrow_mut().push_back(sub_request(1));
        assert!(!link.expire(now), "an overdue reply blocks all replies behind it");
        assert_eq!(pending_reply.borrow().missing, 0);
    }
}
