//! The tasks that drive rounds, and their requests to other nodes.
//!
//! A task is a state machine that belongs to one worker. It is polled when a reply arrives, when it is granted its
//! locks, and every 10 ms. The I/O layer calls [`Node::poll_rounds`] and sends the requests that it returns.

use super::Rounds;
use super::scripts::ScriptRunner;
use crate::handlers::run::CallSite;
use crate::node::Node;
use dcache_protocol::NodeId;
use dcache_protocol::peer::{DataHeader, RequestContext};
use dcache_replication::commit::message::{Message, Response};
use dcache_replication::commit_wait::{CommitWait, HeldReplies};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::Wake;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::sub_request::{ForwardError, SubRequest};
use dcache_state::view::View;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub(crate) trait Task: Send {
    /// Makes as much progress as possible. Returns `true` once the task has finished.
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool;
}

/// The surroundings in which a round makes progress.
#[derive(Clone, Copy)]
pub(crate) struct RoundContext<'a> {
    pub node: &'a Node,
    pub view: &'a View,
    /// The calling worker or script thread.
    pub thread: usize,
    pub now: Duration,
    /// Has the caller polled again. `None` for a caller that never waits.
    pub wake: Option<&'a Wake>,
    /// The worker's Lua state, if the caller can lend it for the scripts of a pipeline.
    pub scripts: Option<&'a dyn ScriptRunner>,
}

impl<'a> RoundContext<'a> {
    pub fn new(node: &'a Node, view: &'a View, thread: usize) -> RoundContext<'a> {
        RoundContext::at(node.now(), node, view, thread)
    }

    /// Like [`RoundContext::new`], for a caller that has just read the clock.
    pub fn at(now: Duration, node: &'a Node, view: &'a View, thread: usize) -> RoundContext<'a> {
        RoundContext { node, view, thread, now, wake: None, scripts: None }
    }

    pub fn waker(&self) -> Wake {
        self.wake.cloned().unwrap_or_else(|| Arc::new(|| {}))
    }

    pub fn since(&self, time: Duration) -> Duration {
        self.now.saturating_sub(time)
    }

    pub fn spawn(&self, task: impl Task + 'static) {
        self.node.rounds.spawn(self.thread, task);
    }

    /// Sends a message that runs no commands.
    pub fn send(&self, to: NodeId, message: &Message<'_>) -> Arc<RemoteCall> {
        self.send_as(DataHeader::default(), to, message, Duration::ZERO)
    }

    /// Sends a message whose commands run for the client that `header` describes.
    pub fn send_as(
        &self,
        header: DataHeader,
        to: NodeId,
        message: &Message<'_>,
        extra_timeout: Duration,
    ) -> Arc<RemoteCall> {
        // Each call names its own database.
        let context = header.context.with_database(0);
        self.call(SubRequest { epoch: header.epoch, extra_timeout, ..SubRequest::new(to, context, message.encode()) })
    }

    pub fn call(&self, sub_request: SubRequest) -> Arc<RemoteCall> {
        let call = self.new_call(sub_request);
        match call.sub_request.to == self.view.me {
            true => self.spawn(Loopback::new(&call)),
            false => self.node.rounds.executor(self.thread).inbox.post(|mail| mail.calls.push(Arc::clone(&call))),
        }
        call
    }

    /// Like [`RoundContext::send`] to this node, but the message takes effect at once. The caller must not hold a lane.
    pub fn serve_now(&self, message: &Message<'_>) -> Arc<RemoteCall> {
        let call = self.new_call(SubRequest::new(self.view.me, RequestContext::default(), message.encode()));

        let mut loopback = Loopback::new(&call);
        loopback.serve(self);
        self.spawn(loopback);
        call
    }

    fn new_call(&self, sub_request: SubRequest) -> Arc<RemoteCall> {
        Arc::new(RemoteCall { sub_request, reply: Mutex::default(), wake: self.wake.cloned() })
    }

    /// Counts one wait for other nodes.
    pub fn count_round_trip(&self) {
        self.node.stats().worker(self.thread).round_trips.add(1);
    }

    /// Returns the site for running another node's commands, which see the wall-clock time `now_ms`.
    #[inline]
    pub fn call_site(&self, now_ms: u64) -> CallSite<'a> {
        let RoundContext { node, view, thread, now, .. } = *self;
        CallSite { node, view, worker: thread, listener_kind: ListenerKind::Peer, now, now_ms }
    }
}

/// A request from a round or a script to another node. The I/O layer sends it and stores the reply.
pub struct RemoteCall {
    /// The request to send.
    pub sub_request: SubRequest,
    reply: Mutex<Option<Result<Vec<u8>, ForwardError>>>,
    wake: Option<Wake>,
}

impl std::fmt::Debug for RemoteCall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.sub_request.fmt(f)
    }
}

impl RemoteCall {
    /// Stores the reply and wakes the sender.
    pub fn settle(&self, reply: Result<Vec<u8>, ForwardError>) {
        *self.reply.lock() = Some(reply);
        if let Some(wake) = &self.wake {
            wake();
        }
    }

    pub(crate) fn take_reply(&self) -> Option<Result<Vec<u8>, ForwardError>> {
        self.reply.lock().take()
    }

    /// Takes the response to a [`Message`], if it has arrived.
    pub(crate) fn take(&self) -> Option<Result<Response, ForwardError>> {
        Some(self.take_reply()?.and_then(|bytes| Response::decode(bytes).ok_or(ForwardError::TimedOut)))
    }
}

/// A wait for log entries to be committed.
#[derive(Debug)]
pub(crate) struct Confirmation {
    held: HeldReplies,
    since: Duration,
}

impl Confirmation {
    pub fn new(cx: &RoundContext<'_>, mut waits: Vec<CommitWait>) -> Confirmation {
        for wait in &mut waits {
            wait.start = 0;
            wait.end = 0;
        }

        Confirmation { held: HeldReplies::new(Vec::new(), waits, cx.node.replication(), &cx.waker()), since: cx.now }
    }

    /// Returns whether all entries were committed, once that is known or the wait has timed out.
    pub fn poll(&mut self, cx: &RoundContext<'_>) -> Option<bool> {
        if self.held.settle(cx.node.replication()) {
            // A lost entry puts an error in place of the empty reply.
            return Some(self.held.bytes.is_empty());
        }
        cx.node
            .busy_nodes()
            .has_timed_out(None, cx.since(self.since), cx.node.failure_timeout().write_confirmation())
            .then_some(false)
    }
}

/// Delivers a message from this node to itself, as the holder of an anchor.
struct Loopback {
    call: Arc<RemoteCall>,
    response: Option<ReplyBuffer>,
    confirmation: Option<Confirmation>,
}

impl Loopback {
    fn new(call: &Arc<RemoteCall>) -> Loopback {
        Loopback { call: Arc::clone(call), response: None, confirmation: None }
    }

    /// Serves the message, unless that has happened already.
    fn serve(&mut self, cx: &RoundContext<'_>) -> &mut ReplyBuffer {
        self.response.get_or_insert_with(|| {
            let request = &self.call.sub_request;
            let mut out = ReplyBuffer::default();
            super::serve::serve(cx, request.header(0), &request.request, &mut out);
            out
        })
    }
}

impl Task for Loopback {
    fn poll(&mut self, cx: &RoundContext<'_>) -> bool {
        let waits = std::mem::take(&mut self.serve(cx).commit_waits);
        let confirmation = self.confirmation.get_or_insert_with(|| Confirmation::new(cx, waits));
        let Some(is_confirmed) = confirmation.poll(cx) else { return false };

        let response = self.response.take().filter(|_| is_confirmed);
        self.call.settle(response.map(|response| response.bytes).ok_or(ForwardError::TimedOut));
        true
    }
}

/// One worker's tasks.
#[derive(Default)]
pub(super) struct Executor {
    /// LOCK: held by the worker while it polls.
    tasks: Mutex<Tasks>,
    inbox: Arc<Inbox>,
}

#[derive(Default)]
struct Tasks {
    places: Vec<(Option<Box<dyn Task>>, Wake)>,
    free: Vec<usize>,
    /// An empty buffer that is swapped with [`Mail::woken`].
    spare: Vec<usize>,
}

#[derive(Default)]
struct Inbox {
    mail: Mutex<Mail>,
    /// Has the worker call [`Node::poll_rounds`].
    wake: OnceLock<Wake>,
}

#[derive(Default)]
struct Mail {
    spawned: Vec<Box<dyn Task>>,
    woken: Vec<usize>,
    calls: Vec<Arc<RemoteCall>>,
    /// Whether the worker has been woken or is polling.
    is_expected: bool,
}

impl Inbox {
    fn post(&self, add: impl FnOnce(&mut Mail)) {
        let mut mail = self.mail.lock();
        add(&mut mail);
        let was_expected = std::mem::replace(&mut mail.is_expected, true);
        drop(mail);
        if !was_expected && let Some(wake) = self.wake.get() {
            wake();
        }
    }
}

impl Executor {
    /// Wakes every task. Returns `false` if there is none.
    pub fn wake_all(&self) -> bool {
        let tasks = self.tasks.lock();
        let has_tasks = tasks.free.len() < tasks.places.len();
        if has_tasks {
            self.inbox.post(|mail| mail.woken.extend(0..tasks.places.len()));
        }
        has_tasks
    }

    fn place(&self, tasks: &mut Tasks, task: Box<dyn Task>) -> usize {
        let index = tasks.free.pop().unwrap_or_else(|| {
            let inbox = Arc::downgrade(&self.inbox);
            let index = tasks.places.len();
            let wake = move || {
                if let Some(inbox) = inbox.upgrade() {
                    inbox.post(|mail| mail.woken.push(index));
                }
            };
            tasks.places.push((None, Arc::new(wake)));
            index
        });
        tasks.places[index].0 = Some(task);
        index
    }
}

impl Rounds {
    /// Returns a worker's executor. Script threads are spread over the workers.
    pub(super) fn executor(&self, thread: usize) -> &Executor {
        &self.executors[thread % self.executors.len()]
    }

    pub fn spawn(&self, thread: usize, task: impl Task + 'static) {
        self.executor(thread).inbox.post(|mail| mail.spawned.push(Box::new(task)));
    }
}

impl Node {
    /// Registers `wake` to be called, on any thread, when `worker` must call [`Node::poll_rounds`].
    pub fn on_rounds(&self, worker: usize, wake: Wake) {
        // Called once, when the worker starts.
        let _ = self.rounds.executor(worker).inbox.wake.set(wake);
    }

    /// Returns whether `worker` has rounds in progress.
    pub fn has_open_rounds(&self, worker: usize) -> bool {
        let executor = self.rounds.executor(worker);
        let tasks = executor.tasks.lock();
        tasks.free.len() < tasks.places.len() || executor.inbox.mail.lock().is_expected
    }

    /// Polls a worker's woken tasks, and returns the requests to send to other nodes. They need no ordering.
    pub fn poll_rounds(&self, worker: usize) -> Vec<Arc<RemoteCall>> {
        self.poll_tasks(worker, None)
    }

    pub(crate) fn poll_tasks(&self, worker: usize, scripts: Option<&dyn ScriptRunner>) -> Vec<Arc<RemoteCall>> {
        let executor = self.rounds.executor(worker);
        let mut tasks = executor.tasks.lock();
        let mut mail = executor.inbox.mail.lock();
        let mut woken = std::mem::replace(&mut mail.woken, std::mem::take(&mut tasks.spare));
        woken.extend(mail.spawned.drain(..).map(|task| executor.place(&mut tasks, task)));
        drop(mail);

        let view = self.view();
        for index in woken.drain(..) {
            let (Some(task), wake) = &mut tasks.places[index] else { continue };
            let cx = RoundContext { wake: Some(wake), scripts, ..RoundContext::new(self, &view, worker) };
            self.check_lease(cx.now);
            if task.poll(&cx) {
                tasks.places[index].0 = None;
                tasks.free.push(index);
            }
        }
        tasks.spare = woken;
        let mut mail = executor.inbox.mail.lock();
        let calls = std::mem::take(&mut mail.calls);
        let has_more = !mail.woken.is_empty() || !mail.spawned.is_empty();
        mail.is_expected = false;
        drop(mail);
        if has_more {
            executor.inbox.post(|_| {});
        }
        calls
    }
}
