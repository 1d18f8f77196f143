//! The side of a data link that answers: another node's requests run here as they come, and replies go back in one write a batch.
//!
//! A reply goes out when it is there, so those that wait for copies or for a script are overtaken. Requests of one client keep their order.

use super::OPEN_MAX;
use super::frames::{Frames, consume, malformed};
use crate::data::worker::Worker;
use crate::net::stream::Stream;
use crate::state::BufferAccount;
use dcache_core::clients::Wake;
use dcache_core::gateway::{LINE_SHIFT, SCRIPTS};
use dcache_core::replication::commit_wait::{CommitWait, HeldReplies};
use dcache_core::script::Job;
use dcache_core::{Served, Settled, Stages};
use dcache_protocol::peer::{DataHeader, DataStatus, close_data_reply, close_timed_reply, open_data_reply};
use std::collections::{HashSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::sync::Notify;

/// Above this the peer's next requests wait until it has read replies.
const REPLIES_BYTES_MAX: usize = 64 << 20;

/// Requests whose memory is asked for together: few enough that it is still near when they run.
const PREFETCHED_MAX: usize = 32;

/// Serves one link of another node until it ends.
pub async fn serve(mut stream: Stream, worker: Rc<Worker>) {
    let peer = stream.stream().peer_addr().map(|a| a.to_string()).unwrap_or_default();
    if let Err(error) = serve_requests(&mut stream, &worker).await {
        tracing::debug!(peer, "data link from a peer: {error}");
    }
}

async fn serve_requests(stream: &mut Stream, worker: &Rc<Worker>) -> io::Result<()> {
    crate::sys::sockets::tune_link(stream.stream(), worker.shared.failure_timeout())?;
    let peer = stream.node();
    let mut input = Frames::default();
    let settled = Arc::new(Notify::new());
    let wake: Wake = {
        let settled = settled.clone();
        worker.gathered(Arc::new(move || settled.notify_one()))
    };
    let (replies, held, jobs, lines) = Default::default();
    let mut responder = Responder { worker, wake, replies, held, jobs, lines };
    let mut account = BufferAccount::new(worker.shared.clone());
    loop {
        responder.settle();
        responder.write(stream)?;
        input.yield_now().await;
        account.set(responder.replies.capacity() + input.capacity() + responder.lines.waiting_bytes);
        let (is_full, has_replies) = (responder.is_full(), !responder.replies.is_empty());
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
                () = tokio::time::sleep_until((first.since + worker.shared.failure_timeout().write_confirmation()).into()) => continue,
            },
        };
        if ready.is_readable() && !is_full {
            if !input.read(stream, &mut worker.scratch.borrow_mut().input)? {
                return Ok(());
            }
            worker.shared.still_admits(peer)?;
            input.all(|frames| responder.serve_all(frames))?;
            worker.flush_replication();
        }
    }
}

/// What one link's peer is still owed.
struct Responder<'a> {
    worker: &'a Rc<Worker>,
    /// Called when a reply that waits may be settled.
    wake: Wake,
    /// Frames to write.
    replies: Vec<u8>,
    held: VecDeque<HeldReply>,
    /// Requests on script threads, by their ids.
    jobs: VecDeque<(u64, Arc<Job>)>,
    lines: RequestQueues,
}

impl Responder<'_> {
    fn is_full(&self) -> bool {
        self.replies.len() > REPLIES_BYTES_MAX
            || self.held.len() + self.jobs.len() + self.lines.waiting.len() > OPEN_MAX
            || self.lines.waiting_bytes > REPLIES_BYTES_MAX
    }

    fn serve_all(&mut self, frames: &[&[u8]]) -> io::Result<()> {
        let core = &self.worker.shared.core;
        let mut timer = RequestTimer::new(core);
        for frames in frames.chunks(PREFETCHED_MAX) {
            if frames.len() > 1 {
                let requests = frames.iter().filter_map(|frame| DataHeader::decode(frame));
                core.prefetch_for_peer(self.worker.index, requests.map(|(header, request)| (header.database, request)));
            }
            for frame in frames {
                let (header, request) = DataHeader::decode(frame).ok_or_else(malformed)?;
                match self.lines.is_busy(header.id) {
                    true => self.lines.wait(header, request),
                    false => self.serve_one(header, request, &mut timer),
                }
            }
        }
        Ok(())
    }

    /// Runs a request, or has a script thread run it.
    fn serve_one(&mut self, header: DataHeader, request: &[u8], timer: &mut RequestTimer) {
        let core = &self.worker.shared.core;
        let start = open_data_reply(header.id, &mut self.replies);
        let begin = self.replies.len();
        let mut commit_waits = Vec::new();
        let status = match core.serve_peer(self.worker.index, header, request, &mut self.replies, &mut commit_waits) {
            Served::Now(status) => status,
            Served::Later(job) => {
                self.replies.truncate(start);
                self.worker.run_script(&job, &self.wake);
                if let Some(job) = self.settle_job(header.id, job) {
                    self.lines.enter(header.id);
                    self.jobs.push_back((header.id, job));
                }
                return;
            }
        };
        let stages = timer.lap(core);
        if status == DataStatus::NotOwner {
            return close_data_reply(start, status, &mut self.replies);
        }
        if commit_waits.is_empty() {
            return close_reply(timer.report_threshold, start, stages, &mut self.replies);
        }
        let bytes = self.replies.split_off(begin);
        self.replies.truncate(start);
        self.hold(header.id, bytes, commit_waits, stages);
    }

    /// Takes the replies of script threads, runs what waited behind those, and lets held replies go that may.
    fn settle(&mut self) {
        let core = &self.worker.shared.core;
        for _ in 0..self.jobs.len() {
            let Some((id, job)) = self.jobs.pop_front() else { break };
            match self.settle_job(id, job) {
                Some(job) => self.jobs.push_back((id, job)),
                None => self.lines.leave(id),
            }
        }
        while let Some((header, request)) = self.lines.next() {
            self.serve_one(header, &request, &mut RequestTimer::new(core));
        }
        self.held.retain_mut(|reply| {
            if reply.since.elapsed() >= core.failure_timeout().write_confirmation() {
                reply.held.give_up();
            }
            let waits = !reply.held.settle(core.replication());
            if !waits {
                let start = open_data_reply(reply.id, &mut self.replies);
                self.replies.extend_from_slice(&reply.held.bytes);
                let stages = Stages { replication: reply.since.elapsed(), ..reply.stages };
                close_reply(core.report_threshold(), start, stages, &mut self.replies);
            }
            waits
        });
    }

    /// Has the reply of a script thread go out, or be held. Answers the job that is still waited for.
    fn settle_job(&mut self, id: u64, job: Arc<Job>) -> Option<Arc<Job>> {
        let core = &self.worker.shared.core;
        if !job.reply.is_settled() {
            return Some(job);
        }
        match core.settled(&job) {
            Settled::Again(again) => {
                core.scripts().submit(&again, self.wake.clone());
                return Some(again);
            }
            Settled::Replied(status, bytes, commit_waits) if commit_waits.is_empty() => {
                let start = open_data_reply(id, &mut self.replies);
                self.replies.extend_from_slice(&bytes);
                match status {
                    DataStatus::Replied => {
                        close_reply(core.report_threshold(), start, core.stages_of(&job), &mut self.replies)
                    }
                    DataStatus::NotOwner => close_data_reply(start, status, &mut self.replies),
                }
            }
            Settled::Replied(_, bytes, commit_waits) => self.hold(id, bytes, commit_waits, core.stages_of(&job)),
        }
        None
    }

    fn hold(&mut self, id: u64, bytes: Vec<u8>, mut commit_waits: Vec<CommitWait>, stages: Stages) {
        commit_waits.iter_mut().for_each(|wait| (wait.start, wait.end) = (0, bytes.len()));
        let held = HeldReplies::new(bytes, commit_waits, self.worker.shared.core.replication(), &self.wake);
        self.held.push_back(HeldReply { id, held, stages, since: Instant::now() });
    }

    /// Writes until the socket takes no more.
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

/// Times requests that run one after the other.
struct RequestTimer {
    /// When the last one was through.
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

/// Closes the reply to a request that was answered. How long it took is told where that is `report_threshold` or longer.
fn close_reply(report_threshold: Duration, start: usize, stages: Stages, replies: &mut Vec<u8>) {
    match stages.total() >= report_threshold {
        true => close_timed_reply(start, stages.served_times(), replies),
        false => close_data_reply(start, DataStatus::Replied, replies),
    }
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
