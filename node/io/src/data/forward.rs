//! Data links: forwarded requests to other nodes, one pipelined stream from each worker to each node. The side that
//! answers them is `forward/serve.rs`.
//!
//! A link is a queue: frames go out in the order requests came, so the order of one client's requests for one key is kept.
//! Many requests share one write and one read. Every request has a deadline; one that passes is answered [`ForwardError::TimedOut`]
//! and its late reply dropped. A link that breaks fails what was certainly not sent as [`ForwardError::Unreachable`] and the rest
//! as [`ForwardError::LinkLost`]; the next request opens a new one.
//!
//! A plain stream is followed by an encrypted one while the link is in use, when the cluster goes over to those. Requests wait until all
//! that was sent is answered, so their order stays; when that takes too long, as with a script, they go on and it is tried again.

mod frames;
mod serve;

pub use frames::Frames;
pub use serve::serve;

use crate::data::dial;
use crate::data::worker::Worker;
use crate::net::stream::Stream;
use crate::state::BufferAccount;
use crate::sys::waker::TaskNotify;
use dcache_core::clients::Wake;
use dcache_core::gateway::LINE_SHIFT;
use dcache_core::{Fanout, ForwardError, SubRequest};
use dcache_protocol::NodeId;
use dcache_protocol::peer::{
    DataHeader, DataReply, DataStatus, FRAME_BYTES_MAX, LinkKind, ServedTimes, decode_data_reply,
};
use frames::{consume, malformed};
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::sync::Notify;

/// After a failed connect, requests fail at once for this long instead of each waiting for another try.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Unsent bytes and open requests of one link, beyond which requests are refused.
const UNSENT_BYTES_MAX: usize = 1 << 30;
const OPEN_MAX: usize = 256 << 10;

/// How often deadlines are looked at. They move by as much while a long request or reply is on its way, which keeps those behind it waiting.
const DEADLINE_STEP: Duration = Duration::from_millis(50);

/// How long requests may wait for those before them when one stream is to follow another, and the pause before it is tried again.
const RETIRE_TIMEOUT: Duration = Duration::from_millis(200);
const RETIRE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// What came of one part.
type SubReply = Result<Vec<u8>, ForwardError>;

/// A fan-out whose parts are under way.
pub struct OpenFanout {
    fanout: Option<Fanout>,
    replies: Vec<Option<SubReply>>,
    missing: usize,
    is_barrier: bool,
    notify: Arc<TaskNotify>,
}

impl OpenFanout {
    pub fn is_complete(&self) -> bool {
        self.missing == 0 && self.fanout.as_ref().is_some_and(Fanout::is_ready)
    }

    pub fn is_barrier(&self) -> bool {
        self.is_barrier
    }

    pub fn held_bytes(&self) -> usize {
        self.replies.iter().flatten().flatten().map(Vec::capacity).sum()
    }

    /// The fan-out, its replies in the order of its parts, and whom to wake. Only once, when answered.
    pub fn take(&mut self) -> (Fanout, Vec<SubReply>, Arc<TaskNotify>) {
        let fanout = self.fanout.take().expect("a fan-out is taken once");
        let replies = std::mem::take(&mut self.replies).into_iter();
        let replies = replies.map(|reply| reply.expect("an answered fan-out has every reply")).collect();
        (fanout, replies, self.notify.clone())
    }

    /// The fan-out is under way. It may be answered already: it has no parts, all of them failed, or its script ran on this worker.
    /// Nobody else would wake its client then.
    fn sent(&mut self, fanout: Fanout) {
        self.fanout = Some(fanout);
        if self.is_complete() {
            self.notify.notify();
        }
    }

    fn served_in(&mut self, times: ServedTimes) {
        self.fanout.iter_mut().for_each(|fanout| fanout.served_in(times));
    }

    fn set_reply(&mut self, index: usize, reply: SubReply) {
        if let Some(place) = self.replies.get_mut(index)
            && place.is_none()
        {
            *place = Some(reply);
            self.missing -= 1;
            if self.missing == 0 {
                self.notify.notify();
            }
        }
    }
}

/// All links of one worker.
#[derive(Default)]
pub struct Links {
    links: RefCell<HashMap<NodeId, Rc<Link>>>,
}

impl Links {
    /// Sends every part. Parts that cannot be sent are answered at once.
    /// `wake` gathers wake-ups from script threads.
    pub fn send(
        &self,
        fanout: Fanout,
        notify: Arc<TaskNotify>,
        wake: &Wake,
        worker: &Rc<Worker>,
    ) -> Rc<RefCell<OpenFanout>> {
        let count = fanout.sub_requests.len();
        let open = Rc::new(RefCell::new(OpenFanout {
            is_barrier: fanout.barrier,
            fanout: None,
            replies: (0..count).map(|_| None).collect(),
            missing: count,
            notify,
        }));
        if let Some(timeout) = fanout.early_timeout() {
            let open = Rc::downgrade(&open);
            tokio::task::spawn_local(async move {
                tokio::time::sleep(timeout).await;
                if let Some(open) = open.upgrade() {
                    (0..count).for_each(|index| open.borrow_mut().set_reply(index, Err(ForwardError::TimedOut)));
                }
            });
        }
        if fanout.delay.is_zero() {
            self.send_sub_requests(&fanout, &open, wake, worker);
            open.borrow_mut().sent(fanout);
        } else {
            let (open, wake, worker) = (open.clone(), wake.clone(), worker.clone());
            tokio::task::spawn_local(async move {
                tokio::time::sleep(fanout.delay).await;
                worker.links.send_sub_requests(&fanout, &open, &wake, &worker);
                open.borrow_mut().sent(fanout);
            });
        }
        open
    }

    /// Sends one request of a `line`, 0 for the node's own, and returns its reply.
    pub async fn request(&self, sub_request: &SubRequest, line: u64, worker: &Rc<Worker>) -> SubReply {
        let notify = Arc::new(TaskNotify::default());
        let open = Rc::new(RefCell::new(OpenFanout {
            fanout: None,
            replies: vec![None],
            missing: 1,
            is_barrier: false,
            notify: notify.clone(),
        }));
        self.link(sub_request.to, worker).send(sub_request, 0, &open, line);
        poll_fn(|context| {
            notify.attach(context);
            match open.borrow_mut().replies[0].take() {
                Some(reply) => Poll::Ready(reply),
                None => Poll::Pending,
            }
        })
        .await
    }

    fn send_sub_requests(&self, fanout: &Fanout, open: &Rc<RefCell<OpenFanout>>, wake: &Wake, worker: &Rc<Worker>) {
        if let Some(job) = fanout.job() {
            worker.run_script(job, wake);
        }
        for (index, sub_request) in fanout.sub_requests.iter().enumerate() {
            match sub_request.to == worker.shared.id {
                // It is planned anew: it may serve it by now.
                true => open.borrow_mut().set_reply(index, Err(ForwardError::NotOwner)),
                false => self.link(sub_request.to, worker).send(sub_request, index, open, fanout.client()),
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
        tokio::task::spawn_local(run(link.clone(), to, worker.clone()));
        link
    }
}

/// A request on its way.
struct OpenSubRequest {
    id: u64,
    deadline: Instant,
    /// Position in the stream where its frame ends.
    ends_at: u64,
    index: usize,
    fanout: Rc<RefCell<OpenFanout>>,
}

/// One stream to one node.
#[derive(Default)]
struct Link {
    /// Frames to write, from `written` on.
    unsent: RefCell<Vec<u8>>,
    /// In the order sent; replies mostly come in the same order.
    open: RefCell<VecDeque<OpenSubRequest>>,
    /// Those that may take longer than others: scripts.
    patient: RefCell<VecDeque<OpenSubRequest>>,
    next_id: Cell<u64>,
    /// Stream position of the end of `unsent`.
    end: Cell<u64>,
    /// Stream position of what the other node may have.
    written: Cell<u64>,
    failed_at: Cell<Option<Instant>>,
    /// The time a request waits for its reply.
    forward_timeout: Duration,
    wake: Notify,
}

impl Link {
    /// Failed long enough ago that a new one may be tried.
    fn is_over(&self) -> bool {
        self.failed_at.get().is_some_and(|at| at.elapsed() >= RETRY_AFTER)
    }

    /// Requests of one `line` run there in the order in which they are sent; 0 is none.
    fn send(&self, sub_request: &SubRequest, index: usize, fanout: &Rc<RefCell<OpenFanout>>, line: u64) {
        if self.failed_at.get().is_some() {
            fanout.borrow_mut().set_reply(index, Err(ForwardError::Unreachable));
            return;
        }
        let mut unsent = self.unsent.borrow_mut();
        let mut open =
            if sub_request.extra_timeout.is_zero() { self.open.borrow_mut() } else { self.patient.borrow_mut() };
        let too_much = unsent.len() + sub_request.request.len() > UNSENT_BYTES_MAX || open.len() >= OPEN_MAX;
        if too_much || sub_request.request.len() + DataHeader::BYTES > FRAME_BYTES_MAX {
            fanout.borrow_mut().set_reply(index, Err(ForwardError::Overloaded));
            return;
        }
        let id = self.next_id.get() & ((1 << LINE_SHIFT) - 1) | line << LINE_SHIFT;
        self.next_id.set(self.next_id.get() + 1);
        let before = unsent.len();
        sub_request.header(id).encode_frame(&sub_request.request, &mut unsent);
        self.end.set(self.end.get() + (unsent.len() - before) as u64);
        // Large values take time to travel: a second more for every 64 MiB.
        let deadline = Instant::now()
            + self.forward_timeout
            + Duration::from_millis((sub_request.request.len() >> 16) as u64)
            + sub_request.extra_timeout;
        open.push_back(OpenSubRequest { id, deadline, ends_at: self.end.get(), index, fanout: fanout.clone() });
        self.wake.notify_one();
    }

    fn set_reply(&self, id: u64, reply: SubReply, times: Option<ServedTimes>) {
        for queue in [&self.open, &self.patient] {
            let mut open = queue.borrow_mut();
            let place = open.iter().position(|sub_request| sub_request.id == id);
            // A reply without an open part came after its deadline.
            if let Some(sub_request) = place.and_then(|place| open.remove(place)) {
                let mut fanout = sub_request.fanout.borrow_mut();
                times.into_iter().for_each(|times| fanout.served_in(times));
                fanout.set_reply(sub_request.index, reply);
                return;
            }
        }
    }

    /// Whether nothing is under way; what waits to be sent is not.
    fn is_idle(&self) -> bool {
        let is_sent = |sub_request: &OpenSubRequest| sub_request.ends_at <= self.written.get();
        ![&self.open, &self.patient].iter().any(|queue| queue.borrow().front().is_some_and(is_sent))
    }

    /// Gives up what is overdue. False when the stream itself seems dead.
    fn expire(&self, now: Instant) -> bool {
        // A script that runs too long blocks nothing behind it.
        expire_in(&mut self.patient.borrow_mut(), self.written.get(), now);
        expire_in(&mut self.open.borrow_mut(), self.written.get(), now)
    }

    /// Gives all requests under way so much more time.
    fn put_off(&self, time: Duration) {
        for queue in [&self.open, &self.patient] {
            queue.borrow_mut().iter_mut().for_each(|sub_request| sub_request.deadline += time);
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
            sub_request.fanout.borrow_mut().set_reply(sub_request.index, Err(error));
        }
    }
}

/// Answers what is overdue of parts of which so much was written. Whether none was.
fn expire_in(open: &mut VecDeque<OpenSubRequest>, written: u64, now: Instant) -> bool {
    let mut is_none = true;
    while open.front().is_some_and(|sub_request| sub_request.deadline <= now) {
        let Some(sub_request) = open.pop_front() else { break };
        is_none = false;
        let error = if sub_request.ends_at > written { ForwardError::Unreachable } else { ForwardError::TimedOut };
        sub_request.fanout.borrow_mut().set_reply(sub_request.index, Err(error));
    }
    is_none
}

/// Carries one link until it breaks.
async fn run(link: Rc<Link>, to: NodeId, worker: Rc<Worker>) {
    let error = loop {
        let carried = match worker.shared.book.peer_address(to) {
            Some(address) => carry(&link, to, &address, &worker).await,
            None => Err(io::Error::new(io::ErrorKind::NotFound, "no address is known")),
        };
        // Otherwise the next stream takes over what waits.
        if let Err(error) = carried {
            break error;
        }
    };
    tracing::debug!(peer = %to, "data link: {error}");
    link.fail();
}

/// Carries a stream until it breaks, or until another one is to follow it.
async fn carry(link: &Link, to: NodeId, address: &str, worker: &Rc<Worker>) -> io::Result<()> {
    let process = || worker.shared.core.view().process_of(to);
    let known = process();
    let mut input = Frames::default();
    let mut timer = tokio::time::interval(DEADLINE_STEP);
    timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut account = BufferAccount::new(worker.shared.clone());
    let mut opening = std::pin::pin!(dial::open_link(&worker.shared, to, address, LinkKind::Data));
    let (mut stream, opened) = loop {
        tokio::select! {
            stream = &mut opening => break stream?,
            // Who waits for it has no more patience than for any other answer.
            _ = timer.tick() => drop(link.expire(Instant::now())),
        }
    };
    let has_shut_down = || worker.shared.core.view().has_shut_down(to);
    let shut_down = || io::Error::new(io::ErrorKind::ConnectionAborted, "the node has shut down");
    // A stopping node waits only for links that were open before it was marked down.
    if has_shut_down() {
        return Err(shut_down());
    }
    let (mut has_read, mut sent) = (false, 0);
    let mut retirement = StreamRetirement::default();
    loop {
        if opened.is_outdated() && retirement.may_begin() && link.unsent.borrow().is_empty() {
            retirement.begin();
        }
        if !retirement.is_in_progress() {
            write_unsent(link, &mut stream)?;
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
                    input.each(|frame| {
                        let DataReply { id, status, resp, times } = decode_data_reply(frame).ok_or_else(malformed)?;
                        let reply = match status {
                            DataStatus::Replied => Ok(resp.to_vec()),
                            DataStatus::NotOwner => Err(ForwardError::NotOwner),
                        };
                        link.set_reply(id, reply, times);
                        Ok(())
                    })?;
                }
            }
            () = link.wake.notified() => {}
            () = next_check(link, &mut timer, worker) => {
                if has_shut_down() {
                    // The node replies until this link closes. Closing earlier would leave the outcome of writes unknown.
                    if link.is_idle() {
                        return Err(shut_down());
                    }
                } else if process() != known {
                    // The node will not reply, or not as the primary, so the requests are routed again.
                    return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the node was taken for down"));
                }
                let has_sent = std::mem::replace(&mut sent, link.written.get()) != sent && !link.unsent.borrow().is_empty();
                if has_sent || std::mem::take(&mut has_read) && input.is_within_frame() {
                    link.put_off(DEADLINE_STEP);
                }
                if !link.expire(Instant::now()) {
                    // A reply that does not come in time blocks all behind it: start over with a new stream.
                    return Err(io::Error::from(io::ErrorKind::TimedOut));
                }
            }
        }
    }
}

/// Deadlines are looked at often; a link that nobody waits for, with all else that has time.
async fn next_check(link: &Link, timer: &mut tokio::time::Interval, worker: &Worker) {
    match link.is_idle() && link.unsent.borrow().is_empty() {
        true => worker.pulse.next().await,
        false => _ = timer.tick().await,
    }
}

/// When nothing is sent on a stream any more, because another one is to follow it.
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

fn write_unsent(link: &Link, stream: &mut Stream) -> io::Result<()> {
    let mut unsent = link.unsent.borrow_mut();
    let mut done = 0;
    let result = loop {
        if done == unsent.len() {
            break Ok(());
        }
        match stream.try_write(&unsent[done..]) {
            Ok(length) => done += length,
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
    fn a_script_that_is_overdue_does_not_cost_the_link() {
        let link = Link { forward_timeout: dcache_protocol::FailureTimeout::DEFAULT.forward(), ..Link::default() };
        let fanout = Rc::new(RefCell::new(OpenFanout {
            fanout: None,
            replies: vec![None, None],
            missing: 2,
            is_barrier: false,
            notify: Arc::default(),
        }));
        let now = Instant::now();
        let sub_request =
            |index| OpenSubRequest { id: index as u64, deadline: now, ends_at: 0, index, fanout: fanout.clone() };
        link.patient.borrow_mut().push_back(sub_request(0));
        assert!(link.expire(now));
        assert_eq!(fanout.borrow().missing, 1);
        link.open.borrow_mut().push_back(sub_request(1));
        assert!(!link.expire(now), "a reply that does not come in time blocks all behind it");
        assert_eq!(fanout.borrow().missing, 0);
    }
}
