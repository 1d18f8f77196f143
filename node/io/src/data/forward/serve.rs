//! The receiving side of a data link, which runs requests forwarded by another node.
//!
//! Requests run as they arrive, and the replies to each batch are sent in one write. A reply is sent as soon as it is
//! ready, so it can overtake replies that are waiting for replicas or for a script. The requests of one client run in
//! order: if one is refused, so are those that were sent behind it ([`RefusedChannels`]).

use super::OPEN_MAX;
use super::frames::{Frames, consume, malformed};
use crate::data::worker::Worker;
use crate::event_loop;
use crate::net::stream::Stream;
use dcache_core::gateway::{CHANNEL_SHIFT, RefusedChannels, SCRIPTS};
use dcache_core::job::Job;
use dcache_core::{Served, Settled, Stages};
use dcache_protocol::peer::{DataHeader, DataStatus, close_data_reply, close_timed_reply, open_data_reply};
use dcache_replication::commit_wait::{CommitWait, HeldReplies};
use dcache_state::clients::Wake;
use dcache_state::clients::memory::BufferCharge;
use dcache_state::monitoring::stats::WorkerStats;
use std::collections::{HashSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Limit on the bytes of unsent replies, and on the bytes of queued requests. Above it, no more requests are read from
/// the peer. A small node has a lower limit for replies.
const REPLIES_BYTES_MAX: usize = 64 << 20;

/// Number of requests whose keys are prefetched together. It is small enough that the data is still in the CPU cache
/// when they run.
const PREFETCHED_MAX: usize = 32;

/// Serves an incoming data link until it closes.
pub async fn serve(mut stream: Stream, worker: Rc<Worker>) {
    let [peer, _] = stream.addresses();
    if let Err(error) = serve_requests(&mut stream, &worker).await {
        tracing::debug!(peer, "data link from a peer: {error}");
    }
}

async fn serve_requests(stream: &mut Stream, worker: &Rc<Worker>) -> io::Result<()> {
    stream.stream().tune_link(worker.shared.failure_timeout())?;
    let peer = stream.node();
    let mut input = Frames::default();
    let settled = Arc::new(Notify::new());
    let wake: Wake = {
        let settled = settled.clone();
        Arc::new(move || settled.notify_one())
    };

    let replies_bytes_max = (worker.shared.core.clients().memory().buffer_limit() / 4).min(REPLIES_BYTES_MAX);
    let stats = worker.shared.core.stats().worker(worker.index);
    let mut responder = Responder {
        worker,
        stats,
        wake,
        replies: Vec::new(),
        replies_bytes_max,
        held: VecDeque::new(),
        jobs: VecDeque::new(),
        channels: RequestQueues::default(),
        refused: RefusedChannels::default(),
    };
    let mut account = BufferCharge::new(worker.shared.core.clients().memory(), 0);
    let mut has_unserved = false;

    loop {
        responder.settle();
        worker.flush_replication();
        responder.write(stream)?;

        input.yield_now().await;
        account.set(responder.replies.capacity() + input.capacity() + responder.channels.waiting_bytes);
        let is_full = responder.is_full();
        let has_replies = !responder.replies.is_empty();
        if has_unserved && !is_full {
            event_loop::yield_now().await;
            has_unserved = input.leading(|frames| responder.serve_leading(frames))?;
            continue;
        }

        let interest = match (has_replies, is_full) {
            (false, _) => Interest::READABLE,
            (true, false) => Interest::READABLE | Interest::WRITABLE,
            (true, true) => Interest::WRITABLE,
        };
        let ready = match responder.held.front() {
            None if responder.jobs.is_empty() => stream.ready(interest).await?,
            None => tokio::select! {
                ready = stream.ready(interest), if has_replies || !is_full => ready?,
                () = settled.notified() => continue,
            },
            Some(first) => tokio::select! {
                ready = stream.ready(interest), if has_replies || !is_full => ready?,
                () = settled.notified() => continue,
                () = event_loop::sleep_until(first.deadline(&worker.shared.core)) => continue,
            },
        };

        if ready.is_readable() && !is_full {
            if !input.read(stream, &mut worker.scratch.borrow_mut().input)? {
                return Ok(());
            }
            if let Err(error) = worker.shared.still_admits(peer)
                && !worker.shared.is_leaving(peer)
            {
                return Err(error);
            }
            has_unserved = input.leading(|frames| responder.serve_leading(frames))?;
        }
    }
}

/// The unfinished requests and unsent replies of one incoming data link.
struct Responder<'a> {
    worker: &'a Rc<Worker>,
    stats: &'a WorkerStats,
    /// Callback that wakes the link's task when a pending reply may be ready.
    wake: Wake,
    /// Encoded reply frames that have not been written yet.
    replies: Vec<u8>,
    replies_bytes_max: usize,
    held: VecDeque<HeldReply>,
    /// Requests that run as jobs or wait for their keys, with their request IDs.
    jobs: VecDeque<(u64, Arc<Job>)>,
    channels: RequestQueues,
    refused: RefusedChannels,
}

impl Drop for Responder<'_> {
    fn drop(&mut self) {
        for (_, job) in &self.jobs {
            job.abandon();
        }
    }
}

impl Responder<'_> {
    fn is_full(&self) -> bool {
        self.replies.len() > self.replies_bytes_max
            || self.held.len() + self.jobs.len() + self.channels.waiting.len() > OPEN_MAX
            || self.channels.waiting_bytes > REPLIES_BYTES_MAX
    }

    /// Serves requests until their replies reach the limit. Returns the number served.
    fn serve_leading(&mut self, frames: &[&[u8]]) -> io::Result<usize> {
        let core = &self.worker.shared.core;
        let mut timer = RequestTimer::new(core);
        let mut served = 0;

        for frames in frames.chunks(PREFETCHED_MAX) {
            if frames.len() > 1 {
                let requests = frames.iter().filter_map(|frame| DataHeader::decode(frame));
                core.prefetch_for_peer(requests.map(|(header, request)| (header.context.database, request)));
            }
            for frame in frames {
                let (header, request) = DataHeader::decode(frame).ok_or_else(malformed)?;
                match self.channels.is_busy(header.id) {
                    true => self.channels.wait(header, request),
                    false => self.serve_one(header, request, &mut timer),
                }

                served += 1;
                if self.replies.len() > self.replies_bytes_max {
                    return Ok(served);
                }
            }
        }

        Ok(served)
    }

    /// Runs one request, or submits it to a script thread.
    fn serve_one(&mut self, header: DataHeader, request: &[u8], timer: &mut RequestTimer) {
        let core = &self.worker.shared.core;
        let start = open_data_reply(header.id, &mut self.replies);
        if !self.refused.admits(header.id) {
            return close_data_reply(start, DataStatus::NotOwner, &mut self.replies);
        }

        let begin = self.replies.len();
        let mut commit_waits = Vec::new();
        let Worker { index, machine, .. } = &**self.worker;
        let served = core.serve_peer_with(*index, Some(machine), header, request, &mut self.replies, &mut commit_waits);
        let status = match served {
            Served::Now(status) => status,
            Served::Later(job) => {
                self.replies.truncate(start);
                self.worker.run_script(&job, &self.wake);
                if let Some(job) = self.settle_job(header.id, job) {
                    self.channels.enter(header.id);
                    self.jobs.push_back((header.id, job));
                }
                return;
            }
        };

        let stages = timer.lap(core);
        self.refused.note_outcome(core, header.id, status, &self.replies[begin..]);
        if status == DataStatus::NotOwner {
            return close_data_reply(start, status, &mut self.replies);
        }
        if commit_waits.is_empty() {
            return close_reply(self.stats, timer.report_threshold, start, stages, &mut self.replies);
        }

        let bytes = self.replies.split_off(begin);
        self.replies.truncate(start);
        self.hold(header.id, bytes, commit_waits, stages);
    }

    /// Collects finished scripts, runs the requests that were queued behind them, and releases held replies that have
    /// been confirmed or have timed out.
    fn settle(&mut self) {
        let core = &self.worker.shared.core;
        for _ in 0..self.jobs.len() {
            let Some((id, job)) = self.jobs.pop_front() else { break };
            match self.settle_job(id, job) {
                Some(job) => self.jobs.push_back((id, job)),
                None => self.channels.leave(id),
            }
        }

        while let Some((header, request)) = self.channels.next() {
            self.serve_one(header, &request, &mut RequestTimer::new(core));
        }

        self.held.retain_mut(|reply| {
            if Instant::now() >= reply.deadline(core) {
                reply.held.give_up();
            }
            let waits = !reply.held.settle(core.replication());
            if !waits {
                let start = open_data_reply(reply.id, &mut self.replies);
                self.replies.extend_from_slice(&reply.held.bytes);
                let stages = Stages { replication: reply.since.elapsed(), ..reply.stages };
                close_reply(self.stats, core.report_threshold(), start, stages, &mut self.replies);
            }
            waits
        });
    }

    /// Queues or holds the reply of a script job that has finished. Returns the job to keep waiting for, if any.
    fn settle_job(&mut self, id: u64, job: Arc<Job>) -> Option<Arc<Job>> {
        let core = &self.worker.shared.core;
        if !job.reply.is_settled() {
            return Some(job);
        }

        match core.settled(self.worker.index, &job) {
            Settled::Again(again) => {
                core.submit(self.worker.index, &again, self.wake.clone());
                return Some(again);
            }
            Settled::Replied(status, bytes, commit_waits) if commit_waits.is_empty() => {
                self.refused.note_outcome(core, id, status, &bytes);
                let start = open_data_reply(id, &mut self.replies);
                self.replies.extend_from_slice(&bytes);
                match status {
                    DataStatus::Replied => {
                        close_reply(self.stats, core.report_threshold(), start, core.stages_of(&job), &mut self.replies)
                    }
                    DataStatus::NotOwner => close_data_reply(start, status, &mut self.replies),
                }
            }
            Settled::Replied(_, bytes, commit_waits) => self.hold(id, bytes, commit_waits, core.stages_of(&job)),
        }
        None
    }

    fn hold(&mut self, id: u64, bytes: Vec<u8>, mut commit_waits: Vec<CommitWait>, stages: Stages) {
        for wait in &mut commit_waits {
            wait.start = 0;
            wait.end = bytes.len();
        }

        let held = HeldReplies::new(bytes, commit_waits, self.worker.shared.core.replication(), &self.wake);
        self.held.push_back(HeldReply { id, held, stages, since: Instant::now() });
    }

    /// Writes replies until none are left or the socket would block.
    fn write(&mut self, stream: &mut Stream) -> io::Result<()> {
        let mut done = 0;
        while done < self.replies.len() {
            match stream.try_write(&self.replies[done..]) {
                Ok(length) => done += length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        consume(&mut self.replies, done);
        Ok(())
    }
}

/// A lap timer for requests that run consecutively.
struct RequestTimer {
    /// Monotonic time at which the previous request finished.
    since: Duration,
    report_threshold: Duration,
}

impl RequestTimer {
    fn new(core: &dcache_core::Node) -> RequestTimer {
        RequestTimer { since: core.monotonic(), report_threshold: core.report_threshold() }
    }

    fn lap(&mut self, core: &dcache_core::Node) -> Stages {
        let before = std::mem::replace(&mut self.since, core.monotonic());
        Stages::run(self.since.saturating_sub(before))
    }
}

/// Records a request's latency and finishes its reply frame. The frame includes the timings if their total is at least
/// `report_threshold`.
fn close_reply(stats: &WorkerStats, report_threshold: Duration, start: usize, stages: Stages, replies: &mut Vec<u8>) {
    let took = stages.total();
    stats.time_forwarded(took);

    match took >= report_threshold {
        true => close_timed_reply(start, stages.served_times(), replies),
        false => close_data_reply(start, DataStatus::Replied, replies),
    }
}

/// Requests queued behind an earlier request from the same client that is still a job.
#[derive(Default)]
struct RequestQueues {
    /// The clients' channels that have a job. Each channel has at most one.
    busy: HashSet<u64>,
    waiting: VecDeque<(DataHeader, Vec<u8>)>,
    waiting_bytes: usize,
}

impl RequestQueues {
    /// Returns `true` if the channel of request `id` is blocked by a job.
    ///
    /// Once [`RequestQueues::next`] returns `None`, only busy channels have queued requests, so a request on any other
    /// channel can run immediately.
    fn is_busy(&self, id: u64) -> bool {
        !self.busy.is_empty() && self.busy.contains(&(id >> CHANNEL_SHIFT))
    }

    fn enter(&mut self, id: u64) {
        if !matches!(id >> CHANNEL_SHIFT, 0 | SCRIPTS) {
            self.busy.insert(id >> CHANNEL_SHIFT);
        }
    }

    fn leave(&mut self, id: u64) {
        self.busy.remove(&(id >> CHANNEL_SHIFT));
    }

    fn wait(&mut self, header: DataHeader, request: &[u8]) {
        self.waiting_bytes += request.len();
        self.waiting.push_back((header, request.to_vec()));
    }

    /// Removes and returns the oldest queued request whose channel is no longer busy.
    fn next(&mut self) -> Option<(DataHeader, Vec<u8>)> {
        let at = self.waiting.iter().position(|(header, _)| !self.busy.contains(&(header.id >> CHANNEL_SHIFT)))?;
        let next = self.waiting.remove(at)?;
        self.waiting_bytes -= next.1.len();
        Some(next)
    }
}

/// A reply that is held back until its writes are committed.
struct HeldReply {
    id: u64,
    held: HeldReplies,
    /// Time spent on the request before its reply was held.
    stages: Stages,
    since: Instant,
}

impl HeldReply {
    /// Returns the time at which the reply is reported as unconfirmed, unless a transfer has made progress by then.
    fn deadline(&self, core: &dcache_core::Node) -> Instant {
        self.since + core.replicator().confirmation_timeout(self.since.elapsed())
    }
}
