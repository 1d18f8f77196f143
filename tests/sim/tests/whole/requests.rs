//! A process's request path: client sessions, forwarded requests, jobs and rounds. It mirrors `node/io/src/data`.
//!
//! Unlike a real connection, a session finishes each pending reply before it advances again. Requests between two nodes
//! are independent of each other, so they can be reordered.

use crate::net::{self, MS, now};
use crate::process::{Process, Signal};
use crate::world::World;
use dcache_core::gateway::{SCRIPTS, request_id};
use dcache_core::job::Job;
use dcache_core::script::LuaVm;
use dcache_core::session::PAUSE;
use dcache_core::{
    Blocked, ForwardError, PendingReply, ReplyOutcome, Served, Session, Settled, Step, SubRequest, Waited,
};
use dcache_protocol::peer::DataStatus;
use dcache_replication::commit_wait::{CommitWait, HeldReplies};
use dcache_replication::reply_buffer::ReplyBuffer;
use futures_util::future::join_all;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The first bytes of the message that asks a decider to commit a round.
const COMMIT_PREFIX: &[u8] = &[0, 2];

type Reply = Result<Vec<u8>, ForwardError>;

/// A request that has no reply yet.
enum Pending {
    Forwarded(Box<PendingReply>),
    Blocked(Blocked),
}

/// Polls the process's rounds, and sends their messages and those of script threads.
pub async fn drive_rounds(process: Rc<Process>, world: Rc<World>) {
    let due = Signal::default();
    process.core.on_rounds(0, due.waker());
    loop {
        for call in process.with(|core| LuaVm::poll_rounds(&process.machine, core, 0)) {
            if call.sub_request.request.starts_with(COMMIT_PREFIX)
                && let Some(observer) = world.on_commit.take()
            {
                // The observer runs before the message leaves, unless it has stopped waiting.
                let _ = observer.send(process.index);
            }
            process.task(|process, world| async move {
                let time_limit = world.setting.failure_timeout.forward() + call.sub_request.extra_timeout;
                call.settle(process.forward(&world, call.sub_request.clone(), SCRIPTS, time_limit).await);
                process.scripts_due.notify();
            });
        }
        process.schedule_flush();
        due.wait().await;
        world.net.awake(process.index).await;
    }
}

impl Process {
    /// Executes a client's requests on this node and returns the replies, or `None` if it closes the connection.
    /// `woken` receives the session's wake-ups.
    ///
    /// Adds the push messages that precede the reply of a blocked request to `early_pushes`.
    pub async fn respond(
        &self,
        world: &Rc<World>,
        session: &mut Session,
        woken: &Signal,
        input: &[u8],
        early_pushes: &mut Vec<u8>,
    ) -> Option<Vec<u8>> {
        let (mut consumed, mut out, mut commit_waits) = (0, Vec::new(), Vec::new());
        let mut full_buffers = Vec::new();
        loop {
            world.net.awake(self.index).await;
            let advance = self.with(|core| {
                session.advance_with(core, Some(&mut self.machine.borrow_mut()), &input[consumed..], &mut out)
            });
            consumed += advance.consumed;
            commit_waits.extend(advance.commit_waits);
            self.schedule_flush();

            let mut on_wake = || early_pushes.extend(self.take_pushes(session));
            match advance.step {
                Step::Pause => sleep(PAUSE).await,
                Step::Waiting => woken.wait().await,
                Step::OutputFull => full_buffers.push((std::mem::take(&mut out), std::mem::take(&mut commit_waits))),
                Step::Forward(pending_reply) => {
                    commit_waits.extend(
                        self.complete(world, Pending::Forwarded(pending_reply), woken, &mut on_wake, &mut out).await?,
                    );
                }
                Step::Wait(blocked) => {
                    commit_waits
                        .extend(self.complete(world, Pending::Blocked(blocked), woken, &mut on_wake, &mut out).await?);
                }
                Step::SendFile => return None,
                Step::NeedInput { .. } | Step::Close => {
                    let mut replies = Vec::new();
                    for (out, commit_waits) in full_buffers.into_iter().chain([(out, commit_waits)]) {
                        replies.extend(self.settle(world, out, commit_waits).await?);
                    }
                    return (!session.is_killed()).then_some(replies);
                }
            }
        }
    }

    /// Returns the encoded push messages that are queued for `session`.
    pub fn take_pushes(&self, session: &mut Session) -> Vec<u8> {
        let mut out = Vec::new();
        self.with(|core| {
            while session.has_pushes(core) {
                session.write_pushes(core, &mut out);
            }
        });
        out
    }

    /// Sends a request to another node on behalf of the client `line`, and waits for the reply.
    pub async fn forward(&self, world: &Rc<World>, sub_request: SubRequest, line: u64, time_limit: Duration) -> Reply {
        let node = sub_request.to;
        let Some(to) = world.index_of(node) else { return Err(ForwardError::Unreachable) };
        if to == self.index {
            return Err(ForwardError::NotOwner);
        }
        if world.net.is_cut(self.index, to) && world.net.rng.borrow_mut().chance(500) {
            return Err(ForwardError::Unreachable);
        }
        let process_of = || self.core.view().process_of(node);
        let known = process_of();
        let is_replaced = async {
            while process_of() == known {
                sleep(MS * 50).await;
            }
        };
        let exchange = exchange(world.clone(), (self.index, to), sub_request, line);
        let reply = async {
            match world.delivers_late() {
                true => tokio::task::spawn_local(exchange).await.expect("no request panics"),
                false => exchange.await,
            }
        };
        tokio::select! {
            biased;
            reply = reply => reply,
            () = is_replaced => Err(ForwardError::LinkLost),
            () = sleep(time_limit) => Err(ForwardError::TimedOut),
        }
    }

    /// Appends the reply to a request that is forwarded or blocked. Returns `None` if the connection must close.
    /// Calls `on_wake` where a real connection writes the push messages of a blocked client.
    async fn complete(
        &self,
        world: &Rc<World>,
        mut pending: Pending,
        woken: &Signal,
        on_wake: &mut impl FnMut(),
        out: &mut Vec<u8>,
    ) -> Option<Vec<CommitWait>> {
        loop {
            pending = match pending {
                Pending::Forwarded(pending_reply) => match self.finish_forwarded(world, *pending_reply, out).await {
                    ReplyOutcome::Done(commit_waits, _) => return Some(commit_waits),
                    ReplyOutcome::Again(again) => Pending::Forwarded(Box::new(again)),
                    ReplyOutcome::Wait(blocked) => Pending::Blocked(blocked),
                    ReplyOutcome::HangUp => return None,
                },
                Pending::Blocked(blocked) => match self.with(|core| blocked.poll(core)) {
                    Waited::Done(ReplyBuffer { bytes, commit_waits }) => {
                        on_wake();
                        out.extend(self.settle(world, bytes, commit_waits).await?);
                        return Some(Vec::new());
                    }
                    Waited::Forward(pending_reply) => {
                        on_wake();
                        Pending::Forwarded(Box::new(pending_reply))
                    }
                    Waited::Pending(blocked) => {
                        let left = blocked.deadline().map(|at| at.saturating_sub(self.with(|_| net::monotonic())));
                        // The request is polled again either way.
                        let _ = timeout(left.unwrap_or(Duration::from_secs(60)).max(MS), woken.wait()).await;
                        world.net.awake(self.index).await;
                        Pending::Blocked(blocked)
                    }
                },
            };
        }
    }

    async fn finish_forwarded(
        &self,
        world: &Rc<World>,
        pending_reply: PendingReply,
        out: &mut Vec<u8>,
    ) -> ReplyOutcome {
        sleep(pending_reply.delay).await;
        if let Some(job) = pending_reply.job() {
            self.run_job(world, job).await;
        }

        let forward = |sub_request: &SubRequest| {
            let usual = world.setting.failure_timeout.forward() + sub_request.extra_timeout;
            self.forward(
                world,
                sub_request.clone(),
                pending_reply.client(),
                pending_reply.early_timeout().unwrap_or(usual),
            )
        };
        let replies = join_all(pending_reply.sub_requests.iter().map(forward)).await;
        world.net.awake(self.index).await;

        let outcome = self.with(|core| pending_reply.finish(core, replies, out));
        self.schedule_flush();
        outcome
    }

    /// Runs a job inline or submits it, and waits for its result.
    async fn run_job(&self, world: &World, job: &Arc<Job>) {
        let done = Signal::default();
        world.net.awake(self.index).await;
        if !self.with(|_| self.machine.borrow_mut().run_here(job)) {
            self.with(|core| core.submit(0, job, done.waker()));
        }
        while !job.reply.is_settled() {
            done.wait().await;
        }
        world.net.awake(self.index).await;
    }

    /// Runs a forwarded job, and abandons it if its sender dies.
    async fn run_job_for(&self, world: &World, sender: Option<&Process>, job: &Arc<Job>) {
        let mut running = pin!(self.run_job(world, job));
        if let Some(sender) = sender
            && sender.while_alive(&mut running).await.is_some()
        {
            return;
        }

        job.abandon();
        running.await;
    }

    /// Serves another node's request. `sender` is `None` if that node has died.
    async fn serve(&self, world: &World, sender: Option<&Process>, sub_request: &SubRequest, line: u64) -> Reply {
        let (header, mut out, mut waits) = (sub_request.header(request_id(line, false, 0)), Vec::new(), Vec::new());
        let machine = Some(&self.machine);
        let served =
            self.with(|core| core.serve_peer_with(0, machine, header, &sub_request.request, &mut out, &mut waits));
        let (status, out, mut waits) = match served {
            Served::Now(status) => (status, out, waits),
            Served::Later(mut job) => loop {
                self.run_job_for(world, sender, &job).await;
                match self.with(|core| core.settled(0, &job)) {
                    Settled::Replied(status, out, waits) => break (status, out, waits),
                    Settled::Again(again) => job = again,
                }
            },
        };
        self.schedule_flush();
        waits.iter_mut().for_each(|wait| (wait.start, wait.end) = (0, out.len()));
        match status {
            DataStatus::Replied => self.settle(world, out, waits).await.ok_or(ForwardError::LinkLost),
            DataStatus::NotOwner => Err(ForwardError::NotOwner),
        }
    }

    /// Holds a reply until its writes are committed or the wait times out. Returns `None` if the connection must close.
    async fn settle(&self, world: &World, out: Vec<u8>, commit_waits: Vec<CommitWait>) -> Option<Vec<u8>> {
        if commit_waits.is_empty() {
            return Some(out);
        }
        let (woken, replication) = (Signal::default(), self.core.replication());
        let mut held = self.with(|_| HeldReplies::new(out, commit_waits, replication, &woken.waker()));
        self.schedule_flush();
        let until = now() + world.setting.failure_timeout.write_confirmation();
        while !self.with(|_| held.settle(replication)) {
            if timeout(until.saturating_sub(now()), woken.wait()).await.is_err() {
                held.give_up();
            }
            world.net.awake(self.index).await;
        }
        (!held.is_cut()).then_some(held.bytes)
    }
}

/// Carries a request to another node, serves it there, and carries the reply back.
async fn exchange(world: Rc<World>, (from, to): (usize, usize), sub_request: SubRequest, line: u64) -> Reply {
    let (sent, congested_until) = (now(), world.net.congested_until[from].get());
    let sender = world.process(from);
    if sent < congested_until {
        sleep(congested_until - sent).await;
    }
    transmit(&world, from, to).await?;
    let there = world.process(to).ok_or(ForwardError::LinkLost)?;
    let serving = there.serve(&world, sender.as_deref(), &sub_request, line);
    let reply = there.while_alive(serving).await.ok_or(ForwardError::LinkLost)?;
    if let Ok(reply) = &reply
        && world.setting.mixed.is_some()
    {
        world.probes.borrow_mut().on_served(&world, to, &sub_request.request, reply);
    }
    if world.setting.is_traced && line == SCRIPTS {
        let (request, reply) = (printable(&sub_request.request), reply.as_deref().map(printable));
        eprintln!("{:?} call {from} > {to} since {sent:?}: {request} => {reply:?}", now());
    }
    transmit(&world, to, from).await?;
    reply
}

/// Formats a binary message compactly, without its zero bytes and line ends.
fn printable(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().replace("\\x00", "").replace("\\r\\n", " ").replace("\\x", "%")
}

async fn transmit(world: &World, from: usize, to: usize) -> Result<(), ForwardError> {
    while !world.net.carry(from, to).await {
        if !world.delivers_late() {
            std::future::pending::<()>().await;
        }
        // Lost data either arrives late or breaks the stream, as in TCP.
        sleep(MS * 200).await;
        if world.net.rng.borrow_mut().chance(200) {
            return Err(ForwardError::LinkLost);
        }
    }
    Ok(())
}
