//! Data links: forwarded requests to other nodes, one pipelined stream from each worker to each node, and the side that
//! answers them.
//!
//! A link is a queue: frames go out in the order requests came, so the order of one client's requests for one key is kept.
//! Many requests share one write and one read. Every request has a deadline; one that passes is answered [`ForwardError::TimedOut`]
//! and its late reply dropped. A link that breaks fails what was certainly not sent as [`ForwardError::Unreachable`] and the rest
//! as [`ForwardError::LinkLost`]; the next request opens a new one.
//!
//! A plain stream is followed by an encrypted one while the link is in use, when the cluster goes over to those. Requests wait until all
//! that was sent is answered, so their order stays; when that takes too long, as with a script, they go on and it is tried again.

use crate::dial;
use crate::nudge::Nudge;
use crate::outbox::CONFIRM_WITHIN;
use crate::shared::BufferAccount;
use crate::wire::Wire;
use crate::worker::Worker;
use dcache_core::clients::Wake;
use dcache_core::gateway::{LINE_SHIFT, SCRIPTS};
use dcache_core::replication::hold::{HeldReplies, Hold};
use dcache_core::script::Job;
use dcache_core::{Fanout, ForwardError, Part, Served, Settled, Stages};
use dcache_protocol::NodeId;
use dcache_protocol::peer::{
    DataHeader, DataReply, DataStatus, FRAME_BYTES_MAX, LinkKind, ServedTimes, close_data_reply, close_timed_reply,
    decode_data_reply, open_data_reply,
};
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet, VecDeque};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::sync::Notify;

/// A forwarded request that is not answered this long is given up.
pub const FORWARD_DEADLINE: Duration = Duration::from_secs(2);

/// After a failed connect, requests fail at once for this long instead of each waiting for another try.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Unsent bytes and open requests of one link, beyond which requests are refused.
const UNSENT_BYTES_MAX: usize = 1 << 30;
const OPEN_MAX: usize = 256 << 10;

/// How often deadlines are looked at. They move by as much while a long request or reply is on its way, which keeps those behind it waiting.
const DEADLINE_STEP: Duration = Duration::from_millis(50);

/// How long requests may wait for those before them when one stream is to follow another, and the pause before it is tried again.
const TURN_WITHIN: Duration = Duration::from_millis(200);
const TURN_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// What came of one part.
type PartReply = Result<Vec<u8>, ForwardError>;

/// A fan-out whose parts are under way.
pub struct OpenFanout {
    fanout: Option<Fanout>,
    replies: Vec<Option<PartReply>>,
    missing: usize,
    is_barrier: bool,
    nudge: Arc<Nudge>,
}

impl OpenFanout {
    pub fn is_answered(&self) -> bool {
        self.missing == 0 && self.fanout.as_ref().is_some_and(Fanout::is_ready)
    }

    pub fn is_barrier(&self) -> bool {
        self.is_barrier
    }

    pub fn held_bytes(&self) -> usize {
        self.replies.iter().flatten().flatten().map(Vec::capacity).sum()
    }

    /// The fan-out, its replies in the order of its parts, and whom to wake. Only once, when answered.
    pub fn take(&mut self) -> (Fanout, Vec<PartReply>, Arc<Nudge>) {
        let fanout = self.fanout.take().expect("a fan-out is taken once");
        let replies = std::mem::take(&mut self.replies).into_iter();
        let replies = replies.map(|reply| reply.expect("an answered fan-out has every reply")).collect();
        (fanout, replies, self.nudge.clone())
    }

    /// The fan-out is under way. It may be answered already: it has no parts, all of them failed, or its script ran on this worker.
    /// Nobody else would wake its client then.
    fn sent(&mut self, fanout: Fanout) {
        self.fanout = Some(fanout);
        if self.is_answered() {
            self.nudge.nudge();
        }
    }

    fn served_in(&mut self, times: ServedTimes) {
        self.fanout.iter_mut().for_each(|fanout| fanout.served_in(times));
    }

    fn answer(&mut self, index: usize, reply: PartReply) {
        if let Some(place) = self.replies.get_mut(index)
            && place.is_none()
        {
            *place = Some(reply);
            self.missing -= 1;
            if self.missing == 0 {
                self.nudge.nudge();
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
    pub fn send(&self, fanout: Fanout, nudge: Arc<Nudge>, wake: &Wake, worker: &Rc<Worker>) -> Rc<RefCell<OpenFanout>> {
        let count = fanout.parts.len();
        let open = Rc::new(RefCell::new(OpenFanout {
            is_barrier: fanout.barrier,
            fanout: None,
            replies: (0..count).map(|_| None).collect(),
            missing: count,
            nudge,
        }));
        if let Some(timeout) = fanout.early_timeout() {
            let open = Rc::downgrade(&open);
            tokio::task::spawn_local(async move {
                tokio::time::sleep(timeout).await;
                if let Some(open) = open.upgrade() {
                    (0..count).for_each(|index| open.borrow_mut().answer(index, Err(ForwardError::TimedOut)));
                }
            });
        }
        if fanout.delay.is_zero() {
            self.send_parts(&fanout, &open, wake, worker);
            open.borrow_mut().sent(fanout);
        } else {
            let (open, wake, worker) = (open.clone(), wake.clone(), worker.clone());
            tokio::task::spawn_local(async move {
                tokio::time::sleep(fanout.delay).await;
                worker.links.send_parts(&fanout, &open, &wake, &worker);
                open.borrow_mut().sent(fanout);
            });
        }
        open
    }

    /// Sends one request of a `line`, 0 for the node's own, and returns its reply.
    pub async fn ask(&self, part: &Part, line: u64, worker: &Rc<Worker>) -> PartReply {
        let nudge = Arc::new(Nudge::default());
        let open = Rc::new(RefCell::new(OpenFanout {
            fanout: None,
            replies: vec![None],
            missing: 1,
            is_barrier: false,
            nudge: nudge.clone(),
        }));
        self.link(part.to, worker).send(part, 0, &open, line);
        poll_fn(|context| {
            nudge.attach(context);
            match open.borrow_mut().replies[0].take() {
                Some(reply) => Poll::Ready(reply),
                None => Poll::Pending,
            }
        })
        .await
    }

    fn send_parts(&self, fanout: &Fanout, open: &Rc<RefCell<OpenFanout>>, wake: &Wake, worker: &Rc<Worker>) {
        if let Some(job) = fanout.job() {
            worker.run_script(job, wake);
        }
        for (index, part) in fanout.parts.iter().enumerate() {
            match part.to == worker.shared.id {
                // It is planned anew: it may serve it by now.
                true => open.borrow_mut().answer(index, Err(ForwardError::NotOwner)),
                false => self.link(part.to, worker).send(part, index, open, fanout.client()),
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
        let link = Rc::new(Link::default());
        links.insert(to, link.clone());
        tokio::task::spawn_local(run(link.clone(), to, worker.clone()));
        link
    }
}

/// A request on its way.
struct OpenPart {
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
    open: RefCell<VecDeque<OpenPart>>,
    /// Those that may take longer than others: scripts.
    patient: RefCell<VecDeque<OpenPart>>,
    next_id: Cell<u64>,
    /// Stream position of the end of `unsent`.
    end: Cell<u64>,
    /// Stream position of what the other node may have.
    written: Cell<u64>,
    failed_at: Cell<Option<Instant>>,
    wake: Notify,
}

impl Link {
    /// Failed long enough ago that a new one may be tried.
    fn is_over(&self) -> bool {
        self.failed_at.get().is_some_and(|at| at.elapsed() >= RETRY_AFTER)
    }

    /// Requests of one `line` run there in the order in which they are sent; 0 is none.
    fn send(&self, part: &Part, index: usize, fanout: &Rc<RefCell<OpenFanout>>, line: u64) {
        if self.failed_at.get().is_some() {
            fanout.borrow_mut().answer(index, Err(ForwardError::Unreachable));
            return;
        }
        let mut unsent = self.unsent.borrow_mut();
        let mut open = if part.patience.is_zero() { self.open.borrow_mut() } else { self.patient.borrow_mut() };
        let too_much = unsent.len() + part.request.len() > UNSENT_BYTES_MAX || open.len() >= OPEN_MAX;
        if too_much || part.request.len() + DataHeader::BYTES > FRAME_BYTES_MAX {
            fanout.borrow_mut().answer(index, Err(ForwardError::Overloaded));
            return;
        }
        let id = self.next_id.get() & ((1 << LINE_SHIFT) - 1) | line << LINE_SHIFT;
        self.next_id.set(self.next_id.get() + 1);
        let before = unsent.len();
        part.header(id).encode_frame(&part.request, &mut unsent);
        self.end.set(self.end.get() + (unsent.len() - before) as u64);
        // Large values take time to travel: a second more for every 64 MiB.
        let deadline = Instant::now()
            + FORWARD_DEADLINE
            + Duration::from_millis((part.request.len() >> 16) as u64)
            + part.patience;
        open.push_back(OpenPart { id, deadline, ends_at: self.end.get(), index, fanout: fanout.clone() });
        self.wake.notify_one();
    }

    fn answer(&self, id: u64, reply: PartReply, times: Option<ServedTimes>) {
        for queue in [&self.open, &self.patient] {
            let mut open = queue.borrow_mut();
            let place = open.iter().position(|part| part.id == id);
            // A reply without an open part came after its deadline.
            if let Some(part) = place.and_then(|place| open.remove(place)) {
                let mut fanout = part.fanout.borrow_mut();
                times.into_iter().for_each(|times| fanout.served_in(times));
                fanout.answer(part.index, reply);
                return;
            }
        }
    }

    /// Whether nothing is under way; what waits to be sent is not.
    fn is_idle(&self) -> bool {
        let is_sent = |part: &OpenPart| part.ends_at <= self.written.get();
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
            queue.borrow_mut().iter_mut().for_each(|part| part.deadline += time);
        }
    }

    fn fail(&self) {
        self.failed_at.set(Some(Instant::now()));
        let mut parts: Vec<OpenPart> = self.open.borrow_mut().drain(..).collect();
        parts.extend(self.patient.borrow_mut().drain(..));
        self.unsent.borrow_mut().clear();
        for part in parts {
            let certain = part.ends_at > self.written.get();
            let error = if certain { ForwardError::Unreachable } else { ForwardError::LinkLost };
            part.fanout.borrow_mut().answer(part.index, Err(error));
        }
    }
}

/// Answers what is overdue of parts of which so much was written. Whether none was.
fn expire_in(open: &mut VecDeque<OpenPart>, written: u64, now: Instant) -> bool {
    let mut is_none = true;
    while open.front().is_some_and(|part| part.deadline <= now) {
        let Some(part) = open.pop_front() else { break };
        is_none = false;
        let error = if part.ends_at > written { ForwardError::Unreachable } else { ForwardError::TimedOut };
        part.fanout.borrow_mut().answer(part.index, Err(error));
    }
    is_none
}

/// Carries one link until it breaks.
async fn run(link: Rc<Link>, to: NodeId, worker: Rc<Worker>) {
    let error = loop {
        let carried = match worker.shared.book.peers_door(to) {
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
    let (mut wire, opened) = loop {
        tokio::select! {
            wire = &mut opening => break wire?,
            // Who waits for it has no more patience than for any other answer.
            _ = timer.tick() => drop(link.expire(Instant::now())),
        }
    };
    let (mut has_read, mut sent) = (false, 0);
    let mut turn = StreamRetirement::default();
    loop {
        if opened.is_outdated() && turn.may_begin() && link.unsent.borrow().is_empty() {
            turn.begin();
        }
        if !turn.is_under_way() {
            write_unsent(link, &mut wire)?;
        } else if link.is_idle() {
            return Ok(());
        }
        input.give_way().await;
        account.set(link.unsent.borrow().capacity() + input.capacity());
        let interest = match link.unsent.borrow().is_empty() || turn.is_under_way() {
            true => Interest::READABLE,
            false => Interest::READABLE | Interest::WRITABLE,
        };
        tokio::select! {
            ready = wire.ready(interest) => {
                if ready?.is_readable() {
                    if !input.read(&mut wire, &mut worker.scratch.borrow_mut().input)? {
                        return Err(io::Error::from(io::ErrorKind::ConnectionReset));
                    }
                    has_read = true;
                    input.each(|frame| {
                        let DataReply { id, status, resp, times } = decode_data_reply(frame).ok_or_else(malformed)?;
                        let reply = match status {
                            DataStatus::Answered => Ok(resp.to_vec()),
                            DataStatus::NotOwner => Err(ForwardError::NotOwner),
                        };
                        link.answer(id, reply, times);
                        Ok(())
                    })?;
                }
            }
            () = link.wake.notified() => {}
            () = next_look(link, &mut timer, worker) => {
                // What it was asked it will not answer, or not as the owner: the askers look for who serves now.
                if process() != known {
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
async fn next_look(link: &Link, timer: &mut tokio::time::Interval, worker: &Worker) {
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
        self.begun_at.is_none_or(|at| at.elapsed() >= TURN_AGAIN_AFTER)
    }

    fn begin(&mut self) {
        self.begun_at = Some(Instant::now());
    }

    fn is_under_way(&self) -> bool {
        self.begun_at.is_some_and(|at| at.elapsed() < TURN_WITHIN)
    }
}

fn write_unsent(link: &Link, wire: &mut Wire) -> io::Result<()> {
    let mut unsent = link.unsent.borrow_mut();
    let mut done = 0;
    let result = loop {
        if done == unsent.len() {
            break Ok(());
        }
        match wire.try_write(&unsent[done..]) {
            Ok(length) => done += length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    consume(&mut unsent, done);
    link.written.set(link.end.get() - unsent.len() as u64 + wire.begun() as u64);
    result
}

/// Serves one link of another node: its requests run here as they come, replies go back in one write a batch.
pub async fn serve(mut wire: Wire, worker: Rc<Worker>) {
    let peer = wire.stream().peer_addr().map(|a| a.to_string()).unwrap_or_default();
    if let Err(error) = answer_requests(&mut wire, &worker).await {
        tracing::debug!(peer, "data link from a peer: {error}");
    }
}

async fn answer_requests(wire: &mut Wire, worker: &Rc<Worker>) -> io::Result<()> {
    crate::sockets::tune_link(wire.stream())?;
    let peer = wire.node();
    /// Above this the peer's next requests wait until it has read replies.
    const REPLIES_BYTES_MAX: usize = 64 << 20;
    let core = &worker.shared.core;
    let mut input = Frames::default();
    let mut replies: Vec<u8> = Vec::new();
    let mut held: VecDeque<HeldReply> = VecDeque::new();
    let mut jobs: VecDeque<(u64, Arc<Job>)> = VecDeque::new();
    let mut lines = RequestQueues::default();
    let settled = Arc::new(Notify::new());
    let wake: Wake = {
        let settled = settled.clone();
        worker.gathered(Arc::new(move || settled.notify_one()))
    };
    let mut account = BufferAccount::new(worker.shared.clone());
    loop {
        jobs.retain_mut(|(id, job)| {
            let is_open = !settle_job(core, *id, job, &mut replies, &mut held, &wake);
            if !is_open {
                lines.leave(*id);
            }
            is_open
        });
        while let Some((header, request)) = lines.next() {
            let mut watch = RequestTimer::new(core);
            serve_one(worker, header, &request, &wake, &mut replies, &mut held, &mut jobs, &mut lines, &mut watch);
        }
        held.retain_mut(|reply| {
            if reply.since.elapsed() >= CONFIRM_WITHIN {
                reply.held.give_up();
            }
            let waits = !reply.held.settle(core.replication());
            if !waits {
                let mark = open_data_reply(reply.id, &mut replies);
                replies.extend_from_slice(&reply.held.bytes);
                let stages = Stages { copies: reply.since.elapsed(), ..reply.stages };
                close_reply(core.told_from(), mark, stages, &mut replies);
            }
            waits
        });
        let mut done = 0;
        while done < replies.len() {
            match wire.try_write(&replies[done..]) {
                Ok(length) => done += length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        consume(&mut replies, done);
        input.give_way().await;
        account.set(replies.capacity() + input.capacity() + lines.waiting_bytes);
        let is_full = replies.len() > REPLIES_BYTES_MAX
            || held.len() + jobs.len() + lines.waiting.len() > OPEN_MAX
            || lines.waiting_bytes > REPLIES_BYTES_MAX;
        let interest = match (replies.is_empty(), is_full) {
            (true, _) => Interest::READABLE,
            (false, false) => Interest::READABLE | Interest::WRITABLE,
            (false, true) => Interest::WRITABLE,
        };
        let ready = match held.front() {
            None if jobs.is_empty() => wire.ready(interest).await?,
            None => tokio::select! {
                ready = wire.ready(interest), if !(is_full && replies.is_empty()) => ready?,
                () = settled.notified() => continue,
            },
            Some(first) => tokio::select! {
                ready = wire.ready(interest), if !(is_full && replies.is_empty()) => ready?,
                () = settled.notified() => continue,
                () = tokio::time::sleep_until((first.since + CONFIRM_WITHIN).into()) => continue,
            },
        };
        if ready.is_readable() && !is_full {
            if !input.read(wire, &mut worker.scratch.borrow_mut().input)? {
                return Ok(());
            }
            worker.shared.still_admits(peer)?;
            let mut watch = RequestTimer::new(core);
            input.each(|frame| {
                let (header, request) = DataHeader::decode(frame).ok_or_else(malformed)?;
                match lines.is_busy(header.id) {
                    true => lines.wait(header, request),
                    false => serve_one(
                        worker,
                        header,
                        request,
                        &wake,
                        &mut replies,
                        &mut held,
                        &mut jobs,
                        &mut lines,
                        &mut watch,
                    ),
                }
                Ok(())
            })?;
            worker.send_copies();
        }
    }
}

/// Times requests that run one after the other.
struct RequestTimer {
    /// When the last one was through.
    since: Duration,
    told_from: Duration,
}

impl RequestTimer {
    fn new(core: &dcache_core::Node) -> RequestTimer {
        RequestTimer { since: core.monotonic(), told_from: core.told_from() }
    }

    fn look(&mut self, core: &dcache_core::Node) -> Stages {
        let before = std::mem::replace(&mut self.since, core.monotonic());
        Stages::run(self.since.saturating_sub(before))
    }
}

/// Closes the reply to a request that was answered. How long it took is told where that is `told_from` or longer.
fn close_reply(told_from: Duration, mark: usize, stages: Stages, replies: &mut Vec<u8>) {
    match stages.total() >= told_from {
        true => close_timed_reply(mark, stages.told(), replies),
        false => close_data_reply(mark, DataStatus::Answered, replies),
    }
}

/// Runs another node's request, or has a script thread run it.
#[allow(clippy::too_many_arguments)]
fn serve_one(
    worker: &Rc<Worker>,
    header: DataHeader,
    request: &[u8],
    wake: &Wake,
    replies: &mut Vec<u8>,
    held: &mut VecDeque<HeldReply>,
    jobs: &mut VecDeque<(u64, Arc<Job>)>,
    lines: &mut RequestQueues,
    watch: &mut RequestTimer,
) {
    let core = &worker.shared.core;
    let mark = open_data_reply(header.id, replies);
    let begin = replies.len();
    let mut holds = Vec::new();
    let status = match core.serve_peer(worker.index, header, request, replies, &mut holds) {
        Served::Now(status) => status,
        Served::Later(mut job) => {
            replies.truncate(mark);
            worker.run_script(&job, wake);
            if !settle_job(core, header.id, &mut job, replies, held, wake) {
                lines.enter(header.id);
                jobs.push_back((header.id, job));
            }
            return;
        }
    };
    let stages = watch.look(core);
    if status == DataStatus::NotOwner {
        close_data_reply(mark, status, replies);
        return;
    }
    if holds.is_empty() {
        close_reply(watch.told_from, mark, stages, replies);
        return;
    }
    let bytes = replies.split_off(begin);
    replies.truncate(mark);
    hold(core, header.id, bytes, (holds, stages), held, wake);
}

/// Has the reply of a script thread go out, or be held. False: there is none yet.
fn settle_job(
    core: &Arc<dcache_core::Node>,
    id: u64,
    job: &mut Arc<Job>,
    replies: &mut Vec<u8>,
    held: &mut VecDeque<HeldReply>,
    wake: &Wake,
) -> bool {
    if !job.answer.is_settled() {
        return false;
    }
    match core.settled(job) {
        Settled::Again(again) => {
            core.scripts().submit(&again, wake.clone());
            *job = again;
            return false;
        }
        Settled::Answered(status, bytes, holds) if holds.is_empty() => {
            let mark = open_data_reply(id, replies);
            replies.extend_from_slice(&bytes);
            match status {
                DataStatus::Answered => close_reply(core.told_from(), mark, core.stages_of(job), replies),
                DataStatus::NotOwner => close_data_reply(mark, status, replies),
            }
        }
        Settled::Answered(_, bytes, holds) => hold(core, id, bytes, (holds, core.stages_of(job)), held, wake),
    }
    true
}

fn hold(
    core: &dcache_core::Node,
    id: u64,
    bytes: Vec<u8>,
    (mut holds, stages): (Vec<Hold>, Stages),
    held: &mut VecDeque<HeldReply>,
    wake: &Wake,
) {
    holds.iter_mut().for_each(|hold| (hold.start, hold.end) = (0, bytes.len()));
    let waiting = HeldReplies::new(bytes, holds, core.replication(), wake);
    held.push_back(HeldReply { id, held: waiting, stages, since: Instant::now() });
}

/// Requests that stand behind another one of their client, which a script thread has not answered yet.
#[derive(Default)]
struct RequestQueues {
    /// By client: requests on script threads, one at most.
    busy: HashSet<u64>,
    waiting: VecDeque<(DataHeader, Vec<u8>)>,
    waiting_bytes: usize,
}

impl RequestQueues {
    /// Nobody waits in a line that is not busy once [`RequestQueues::next`] has nothing.
    fn is_busy(&self, id: u64) -> bool {
        !self.busy.is_empty() && self.busy.contains(&(id >> LINE_SHIFT))
    }

    fn enter(&mut self, id: u64) {
        if !matches!(id >> LINE_SHIFT, 0 | SCRIPTS) {
            self.busy.insert(id >> LINE_SHIFT);
        }
    }

    fn leave(&mut self, id: u64) {
        self.busy.remove(&(id >> LINE_SHIFT));
    }

    fn wait(&mut self, header: DataHeader, request: &[u8]) {
        self.waiting_bytes += request.len();
        self.waiting.push_back((header, request.to_vec()));
    }

    /// The first whose client has nothing before it any more.
    fn next(&mut self) -> Option<(DataHeader, Vec<u8>)> {
        let at = self.waiting.iter().position(|(header, _)| !self.busy.contains(&(header.id >> LINE_SHIFT)))?;
        let next = self.waiting.remove(at)?;
        self.waiting_bytes -= next.1.len();
        Some(next)
    }
}

/// A reply that may not go out before what it says is committed.
struct HeldReply {
    id: u64,
    held: HeldReplies,
    /// Until it was held.
    stages: Stages,
    since: Instant,
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed frame")
}

/// Removes `done` bytes from the front; gives back the memory of an emptied large buffer.
fn consume(buffer: &mut Vec<u8>, done: usize) {
    if done == buffer.len() {
        if buffer.capacity() > 1 << 20 { *buffer = Vec::new() } else { buffer.clear() }
    } else if done > 0 {
        buffer.drain(..done);
    }
}

/// Incoming frames: `u32` length, content; lengths above [`FRAME_BYTES_MAX`] end the link.
#[derive(Default)]
pub struct Frames {
    buffer: Vec<u8>,
    /// The last read took all it had room for: there is more, and others on this worker have their turn before it is read.
    is_flooded: bool,
}

impl Frames {
    fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// A frame has come in part.
    fn is_within_frame(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Reads once. False at the end of the stream.
    pub fn read(&mut self, wire: &mut Wire, scratch: &mut [u8]) -> io::Result<bool> {
        match wire.try_read(scratch) {
            Ok(0) => Ok(false),
            Ok(length) => {
                self.is_flooded = length == scratch.len();
                self.buffer.extend_from_slice(&scratch[..length]);
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Waiting for a socket that is ready never gives way by itself, so a peer that sends without end would have the worker.
    pub async fn give_way(&mut self) {
        if std::mem::take(&mut self.is_flooded) {
            tokio::task::yield_now().await;
        }
    }

    /// Hands over every whole frame.
    pub fn each(&mut self, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        self.all(|frames| frames.iter().try_for_each(|frame| take(frame)))
    }

    /// Hands over all whole frames together.
    pub fn all(&mut self, take: impl FnOnce(&[&[u8]]) -> io::Result<()>) -> io::Result<()> {
        let (mut frames, mut at) = (Vec::new(), 0);
        while let Some((length, rest)) = self.buffer[at..].split_first_chunk::<4>() {
            let length = u32::from_le_bytes(*length) as usize;
            if length > FRAME_BYTES_MAX {
                return Err(malformed());
            }
            let Some(frame) = rest.get(..length) else { break };
            frames.push(frame);
            at += 4 + length;
        }
        take(&frames)?;
        consume(&mut self.buffer, at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_is_overdue_does_not_cost_the_link() {
        let link = Link::default();
        let fanout = Rc::new(RefCell::new(OpenFanout {
            fanout: None,
            replies: vec![None, None],
            missing: 2,
            is_barrier: false,
            nudge: Arc::default(),
        }));
        let now = Instant::now();
        let part = |index| OpenPart { id: index as u64, deadline: now, ends_at: 0, index, fanout: fanout.clone() };
        link.patient.borrow_mut().push_back(part(0));
        assert!(link.expire(now));
        assert_eq!(fanout.borrow().missing, 1);
        link.open.borrow_mut().push_back(part(1));
        assert!(!link.expire(now), "a reply that does not come in time blocks all behind it");
        assert_eq!(fanout.borrow().missing, 0);
    }

    #[test]
    fn frames_come_out_whole_whatever_the_pieces() {
        let mut bytes = Vec::new();
        for content in [&b"one"[..], b"", b"three"] {
            bytes.extend_from_slice(&(content.len() as u32).to_le_bytes());
            bytes.extend_from_slice(content);
        }
        for piece in 1..bytes.len() {
            let mut frames = Frames::default();
            let mut seen: Vec<Vec<u8>> = Vec::new();
            for part in bytes.chunks(piece) {
                frames.buffer.extend_from_slice(part);
                frames
                    .each(|frame| {
                        seen.push(frame.to_vec());
                        Ok(())
                    })
                    .expect("whole frames");
            }
            assert_eq!(seen, [b"one".to_vec(), b"".to_vec(), b"three".to_vec()]);
        }
        let mut frames = Frames { buffer: vec![0xff; 8], ..Frames::default() };
        assert!(frames.each(|_| Ok(())).is_err(), "a hostile length ends the link");
    }
}
