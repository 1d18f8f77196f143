//! A client session: turns request bytes into reply bytes.
//!
//! [`Session::advance`] runs every complete request in the connection's input, in order, and appends the replies to the
//! caller's buffer. It never blocks. A request for another node is returned as a [`PendingReply`]; the connection
//! continues with the next request while the pending reply is in progress, and keeps the replies in order.
//!
//! ```text
//! bytes ─► batch: parse, resolve (command, arity) ─► route ─┬─► local:  run, reply encoded in place
//!                                                           └─► remote: Step::Forward(pending reply) … PendingReply::finish(replies)
//! ```
//!
//! Requests are parsed ahead ([`crate::session::batch`]) and then run one at a time. The view and the wall clock are
//! read once per batch. The monotonic clock is read once per [`Span`], because a clock read costs a large fraction of a
//! simple request. Up to 16 consecutive single-key requests with the same command share one span and split its time
//! evenly; any other request is timed on its own.
//!
//! Each span starts where the previous one ended. Parsing time counts towards the first span, unless the input was
//! parsed earlier ([`Session::read_early`]). If a request cannot run, it and all input behind it accumulate queue time.
//! A reply that waits for replicas is timed when it is released.

mod access;
mod admin;
mod admission;
pub mod batch;
mod blocking;
mod exec_steps;
mod loaded_scripts;
mod memcached;
mod modes;
mod order;
mod pipeline;
mod plain;
mod replica_read;
mod reply_size;
mod request;
mod scripts;
mod span;
mod survey;
#[cfg(test)]
mod tests;
mod tls;
mod transaction;

pub use reply_size::{LARGE_BYTES, ReplySize};

use crate::blocking::Blocked;
use crate::gateway::PendingReply;
use crate::handlers::{ClientState, Replies};
use crate::node::Node;
use crate::script::LuaVm;
use crate::session::batch::{Batch, NextInBatch};
use dcache_commands::{self as command};
use dcache_engine::TagHash;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::commit_wait::CommitWait;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::Access;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::{Client, Wake, millis};
use dcache_state::monitoring::held::HeldRequest;
use dcache_state::view::View;
use parking_lot::MappedMutexGuard;
use pipeline::{Pipelined, Pipelining};
use plain::Common;
use request::{Executed, Request};
use span::{Span, note_slow};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Amount of buffered output at which [`Session::advance`] stops so that the caller can write it.
pub const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// A connected client. Dropping the session unregisters the client from the node.
#[derive(Debug)]
pub struct Session {
    node: Arc<Node>,
    listener_kind: ListenerKind,
    worker: usize,
    batch: Batch,
    pipelining: Pipelining,
    state: ClientState,
    client: Arc<Client>,
    /// Time at which the next request first found its slot unserved.
    paused_since: Option<Duration>,
    stalled: Option<Stalled>,
    reading: memcached::InputState,
    /// End of the current `DEBUG SLEEP`.
    sleeps_until: Option<Duration>,
}

/// Input that has arrived but cannot run yet.
#[derive(Clone, Copy, Debug)]
struct Stalled {
    since: Duration,
    bytes: usize,
}

/// The progress of one call to [`Session::advance`] through its input.
struct Cursor {
    /// Number of input bytes consumed.
    consumed: usize,
    /// Whether the next request could not run, so that the remaining input accumulates queue time.
    stalls: bool,
}

/// The result of one call to [`Session::advance`].
#[derive(Debug)]
pub struct Advance {
    /// Number of input bytes consumed.
    pub consumed: usize,
    /// The next action for the caller.
    pub step: Step,
    /// Commit waits of the replies written by this call, in order. Their offsets are relative to the start of the
    /// output buffer.
    pub commit_waits: Vec<CommitWait>,
    /// The requests whose replies wait for commits. They are timed when the replies are released.
    pub held: Vec<HeldRequest>,
}

/// The action that the session needs from its caller.
#[derive(Debug)]
pub enum Step {
    /// All complete requests have run, and more input is needed.
    NeedInput {
        /// Minimum number of additional bytes needed to complete the next request.
        wanted: usize,
    },
    /// The output has reached [`OUTPUT_BYTES_MAX`]. Write as much as possible and call again.
    OutputFull,
    /// The last request must be forwarded. Its reply belongs after all replies so far and before all later ones. The
    /// pending reply is boxed because it is moved many times before it finishes.
    Forward(Box<PendingReply>),
    /// The last request is blocked waiting for data. Its reply is ordered like a forwarded one, and no later request
    /// may run until it completes.
    Wait(Blocked),
    /// The next request cannot run yet, for example because its slot is moving or this node has no lease. Call again
    /// with the same input after [`PAUSE`].
    Pause,
    /// The next request is waiting for its keys or for an earlier request. Call again with the same input when the
    /// client is woken or an earlier request completes.
    Waiting,
    /// Write the pending output, then close the connection.
    Close,
    /// Write the pending output, send a dump file of all keys, then close the connection.
    SendFile,
}

/// Delay before the next call after [`Step::Pause`].
pub const PAUSE: Duration = Duration::from_millis(3);

impl Session {
    /// Registers a client. `worker` is the thread that will call [`Session::advance`]. `wake` is called when the client
    /// needs attention, for example because another client has killed it.
    pub fn new(
        node: &Arc<Node>,
        listener_kind: ListenerKind,
        worker: usize,
        remote: String,
        local: String,
        wake: Wake,
    ) -> Session {
        let host = remote.rsplit_once(':').map_or(&*remote, |(host, _port)| host);
        let host = u64::from(TagHash::of(host.as_bytes()).low());
        let client = node.clients().register(remote, local, listener_kind, node.now(), wake);

        let mut state = ClientState::new(RequestContext { client: client.id, host, ..RequestContext::default() });
        state.client = Some(Arc::clone(&client));
        state.may_wait = true;
        state.order = Some(Arc::default());
        let view = node.view();
        state.log_out(&view);
        state.awaits_keys = node.saves().is_loading();
        state.is_special |= state.awaits_keys;

        Session {
            node: Arc::clone(node),
            listener_kind,
            worker,
            batch: Batch::new(Arc::clone(view.pins()), !node.config.renames.is_empty()),
            pipelining: Pipelining::default(),
            state,
            client,
            paused_since: None,
            stalled: None,
            reading: Default::default(),
            sleeps_until: None,
        }
    }

    /// Creates a session for the node's own requests, which acts as a gateway client with all permissions.
    pub fn of_node(node: &Arc<Node>, worker: usize, wake: Wake) -> Session {
        let mut session =
            Session::new(node, ListenerKind::Gateway, worker, "control:0".into(), "control:0".into(), wake);
        session.state.access = Access::default();
        session.state.is_own = true;
        session.state.awaits_keys = false;
        session.batch.follows_renames = false;
        session
    }

    /// Parses the input for the next [`Session::advance`], which must be given the same input. If it holds a single
    /// request with a key, returns the slot and hash to pass to [`dcache_engine::Engine::prefetch`].
    #[inline]
    pub fn read_early(&mut self, node: &Node, input: &[u8]) -> Option<(u16, u64)> {
        if self.listener_kind == ListenerKind::Memcached {
            return None;
        }
        self.batch.read_early(node, self.state.context.database, input)
    }

    /// Runs the complete requests in `input` until one cannot be answered immediately. `input` must start at the first
    /// unconsumed byte.
    pub fn advance(&mut self, node: &Node, input: &[u8], out: &mut Vec<u8>) -> Advance {
        self.advance_with(node, None, input, out)
    }

    /// Like [`Session::advance`], but runs short scripts on the worker's `machine` instead of returning them.
    pub fn advance_with(
        &mut self,
        node: &Node,
        mut machine: Option<&mut LuaVm>,
        input: &[u8],
        output: &mut Vec<u8>,
    ) -> Advance {
        if self.listener_kind == ListenerKind::Memcached {
            return self.advance_memcached(node, input, output);
        }

        let mut buffer = ReplyBuffer::from(std::mem::take(output));
        let out = &mut buffer;

        node.mark_active();
        let view = self.view_for_input(node, input);
        let stats = node.stats().worker(self.worker);
        let sampler = node.sampler.worker(self.worker);

        let written = out.len();
        let bounds = node.bounds_of(&self.client);
        let mut span = Span::begin(node, stats, bounds);
        self.client.active_ms.store(millis(span.since), Relaxed);
        node.check_lease(span.since);

        let mut cursor = Cursor { consumed: 0, stalls: false };
        let is_watched = node.keyspace.events.are_requests_watched();
        let mut stalled = self.stalled.take();
        if let Some(stalled) = &stalled {
            span.queue = span.since.saturating_sub(stalled.since);
        }

        let forwards = !view.owns_everything() && self.listener_kind == ListenerKind::Gateway;
        self.batch.is_wide = forwards;

        let step = loop {
            if stalled.is_some_and(|stalled| cursor.consumed >= stalled.bytes) {
                // The remaining input arrived after the session had to stop and wait, so none of that wait counts as
                // its queue time.
                span.end();
                stalled = None;
                span.queue = Duration::ZERO;
            }

            if (self.state.closing || self.client.is_killed() || self.client.is_ending()) && !self.has_unfinished_work()
            {
                break if self.state.file.is_made { Step::SendFile } else { Step::Close };
            }
            if out.len() >= OUTPUT_BYTES_MAX {
                break Step::OutputFull;
            }

            if self.state.unfinished_exec.is_some() {
                if let Some(step) = self.resume_exec(node, &view, out).into_step(&self.state) {
                    break step;
                }
                span.skip();
                continue;
            }

            let rest = &input[cursor.consumed..];
            match self.batch.next(node, self.state.context.database, rest) {
                NextInBatch::Request => {}
                NextInBatch::Incomplete { consumed: bytes, wanted } => {
                    cursor.consumed += bytes;
                    break Step::NeedInput { wanted };
                }
                NextInBatch::Broken(error) => break self.reject_input(node, &error, out),
            }

            let common = Common { node, view: &view, stats, sampler, bounds };
            if self.pipelining.is_active() || (forwards && self.may_start_run(node, &view)) {
                match self.run_pipelined(&common, input, &mut cursor.consumed, out) {
                    Pipelined::No => {}
                    Pipelined::Replied => continue,
                    Pipelined::Stop(step) => break step,
                }
            }

            span.before(self.batch.request(rest).0.command);
            let may_be_plain = !is_watched && stalled.is_none();
            if may_be_plain && self.run_plain(&common, &mut span, input, &mut cursor.consumed, out) {
                self.log_slow_requests(node, &mut span, input);
                continue;
            }

            if may_be_plain
                && let Some(machine) = &mut machine
                && let Some(script) = self.local_script(&common, &span, &input[cursor.consumed..])
            {
                let (_, args) = self.batch.request(&input[cursor.consumed..]);
                let reply = machine.run_in_batch(node, &script.job, script.command, args);

                match self.finish_script(&common, &mut span, (script, reply), (input, &mut cursor.consumed), out) {
                    Some(pending_reply) => break Step::Forward(pending_reply),
                    None => self.log_slow_requests(node, &mut span, input),
                }
                continue;
            }

            if let Some(step) = self.run_general(&common, &mut span, input, &mut cursor, is_watched, out) {
                break step;
            }
            self.log_slow_requests(node, &mut span, input);
        };

        span.end();
        self.log_slow_requests(node, &mut span, input);

        let ReplyBuffer { bytes, commit_waits } = buffer;
        *output = bytes;
        let mut held = Vec::with_capacity(span.held.len());
        for request in std::mem::take(&mut span.held) {
            held.push(request.keep(self.worker, &self.client, input, &commit_waits));
        }

        self.note_waiting_input(stalled, &cursor, input, span.since, &step);
        stats.bytes_in.add(cursor.consumed as u64);
        stats.bytes_out.add(output.len().saturating_sub(written) as u64);

        Advance { consumed: cursor.consumed, step, commit_waits, held }
    }

    /// Returns the options of the RDB file that the client has asked for.
    pub fn file_request(&self) -> crate::FileRequest {
        self.state.file
    }

    /// Refuses the incomplete request at the start of `input` if it is a write that is already too large for the node's
    /// memory. Returns `true` in that case; [`Session::advance`] then skips the request as it arrives. Call it only
    /// after [`Step::NeedInput`].
    #[cold]
    pub fn refuse_oversized(&mut self, input: &[u8], out: &mut Vec<u8>) -> bool {
        if self.listener_kind == ListenerKind::Memcached {
            return self.refuse_oversized_value(input);
        }

        let queued = self.state.transaction.as_ref().map_or(0, |transaction| transaction.stored_bytes);
        let Some((command, error)) = self.batch.discard_oversized(&self.node, input, queued) else { return false };

        let start = out.len();
        Reply::new(out, self.state.context.version).error(&error);
        self.node.record_error(self.worker, &out[start..], Some(command), Some(&self.client));
        if self.state.replies.is_silent() {
            out.truncate(start);
        }

        self.state.note_refused(command);
        self.state.replies = self.state.replies.after_request();
        true
    }

    /// Reports input that is not valid RESP. The connection must then close.
    #[cold]
    fn reject_input(&self, node: &Node, error: &dyn Display, out: &mut ReplyBuffer) -> Step {
        Reply::new(out, self.state.context.version).error(&format_args!("ERR {error}"));
        node.record_error(self.worker, b"ERR", None, Some(&self.client));
        Step::Close
    }

    /// Runs the current request on the general path. Returns the caller's next step if the session must stop.
    #[inline(always)]
    fn run_general(
        &mut self,
        common: &Common<'_>,
        span: &mut Span<'_>,
        input: &[u8],
        cursor: &mut Cursor,
        is_watched: bool,
        out: &mut ReplyBuffer,
    ) -> Option<Step> {
        let Common { node, view, stats, .. } = *common;
        let (parsed, args) = self.batch.request(&input[cursor.consumed..]);
        cursor.consumed += parsed.bytes();
        let request = Request {
            node,
            view,
            stats,
            listener_kind: self.listener_kind,
            worker: self.worker,
            args,
            parsed,
            started: span.since,
            queue: span.queue,
            now_ms: span.now_ms(),
        };

        if self.state.has_open_requests() && request.is_out_of_order(&self.state) {
            // Release this client's place in the queues, because the earlier request that it must wait
            // for may be queued behind it.
            self.state.queued_claim = None;
            cursor.consumed -= parsed.bytes();
            self.batch.put_back();
            return Some(Step::Waiting);
        }

        let is_asleep = parsed.command.is_some_and(|command| command.flags.has(command::Flags::ADMIN))
            && !request.is_refused(&self.state)
            && request.is_asleep(&mut self.sleeps_until);
        let is_paused = is_watched && request.is_paused(&self.state);
        if is_paused && node.saves().is_stopping() {
            return Some(Step::Close);
        }
        if is_asleep || is_paused {
            self.client.is_paused.store(is_paused, Relaxed);
            self.state.queued_claim = None;
            cursor.stalls = true;
            cursor.consumed -= parsed.bytes();
            self.batch.put_back();
            return Some(Step::Pause);
        }

        if is_watched && self.state.queued_claim.is_none() && self.paused_since.is_none() {
            request.show(&self.state);
        }

        let reply_at = out.len();
        let executed = request.execute(&mut self.state, out);
        if !matches!(executed, Executed::NotServing(_)) {
            // Reset the pause timer on forwarding too, so that a later request gets its own full timeout.
            self.paused_since = None;
        }

        match executed {
            Executed::Waiting => {
                cursor.consumed -= parsed.bytes();
                self.batch.put_back();
                cursor.stalls = true;
                return Some(Step::Waiting);
            }
            Executed::NotServing(why) => {
                let since = *self.paused_since.get_or_insert(span.since);
                let timeout = match self.listener_kind {
                    ListenerKind::Cluster => self.node.failure_timeout().lease(),
                    _ => self.node.failure_timeout().gateway_retry(),
                };
                if span.since.saturating_sub(since) < timeout {
                    cursor.consumed -= parsed.bytes();
                    self.batch.put_back();

                    // A pipeline would otherwise pause once for each clean partition. The refusal is expected.
                    let _ = self.node.replication().require_dirty_slots(common.view, self.batch.slots_to_write());
                    cursor.stalls = true;
                    return Some(Step::Pause);
                }

                self.paused_since = None;
                request.give_up(&why, &mut self.state, out);
                span.skip();
            }
            Executed::Forwarded(pending_reply) => {
                return Some(Step::Forward(pending_reply.followed(&self.state.order)));
            }
            Executed::Blocked(blocked) => return Some(Step::Wait(blocked)),
            Executed::Refused => span.skip(),
            Executed::Replied { .. } | Executed::Traced { .. } | Executed::Queued => {
                self.note_completed(common, &request, reply_at, out);

                let at = cursor.consumed - parsed.bytes()..cursor.consumed;
                match executed {
                    Executed::Replied { command, outcome } => {
                        span.after(command, outcome, at, out.commit_waits.len());
                    }
                    Executed::Traced { command, outcome, request } => {
                        span.after_traced(command, outcome, at, out.commit_waits.len(), request);
                    }
                    _ => span.skip(),
                }
            }
        }

        None
    }

    /// Reports a request to the large-request log and the sampler. Its reply starts at offset `reply_at` of `out`.
    #[inline(always)]
    fn note_completed(&self, common: &Common<'_>, request: &Request<'_>, reply_at: usize, out: &ReplyBuffer) {
        let request_bytes = request.parsed.bytes();
        let reply_bytes = out.len().saturating_sub(reply_at);
        if request_bytes >= common.bounds.request_bytes || reply_bytes >= common.bounds.reply_bytes {
            request.note_large(&self.client, request_bytes, reply_bytes);
        }

        if let Some(weight) = common.sampler.sample() {
            request.keep_sampled(&self.state, weight, out.get(reply_at..).unwrap_or_default());
        }
    }

    /// Passes the span's slow and traced requests to the slow log and the tracer.
    #[inline(always)]
    fn log_slow_requests(&self, node: &Node, span: &mut Span<'_>, input: &[u8]) {
        if span.slow.is_empty() {
            return;
        }

        for slow in span.slow.drain(..) {
            note_slow(node, &self.client, slow, input);
        }
    }

    /// Records how much input has not run, and since when it has been stalled.
    #[inline(always)]
    fn note_waiting_input(
        &mut self,
        stalled: Option<Stalled>,
        cursor: &Cursor,
        input: &[u8],
        now: Duration,
        step: &Step,
    ) {
        let Cursor { consumed, stalls } = *cursor;
        let waiting_bytes = input.len() - consumed;
        self.stalled = match stalled {
            Some(stalled) if consumed < stalled.bytes => Some(Stalled { bytes: stalled.bytes - consumed, ..stalled }),
            _ => stalls.then_some(Stalled { since: now, bytes: waiting_bytes }),
        };

        if !matches!(step, Step::Pause) && self.client.is_paused.load(Relaxed) {
            self.client.is_paused.store(false, Relaxed);
        }
        self.client.waiting_bytes.store(u32::try_from(waiting_bytes).unwrap_or(u32::MAX), Relaxed);
    }

    /// Takes the worker's view. Updates the client's database and permissions to match it, and the slots of the requests in
    /// `input` that are already parsed.
    #[inline(always)]
    fn view_for_input<'a>(&mut self, node: &'a Node, input: &[u8]) -> MappedMutexGuard<'a, Arc<View>> {
        let view = node.view_of_worker(self.worker);

        self.state.context.database = view.database(self.state.context.database % DATABASES);
        self.look_up(&view);
        self.batch.follow_pins(&view, input);
        view
    }

    /// Returns whether [`Session::write_pushes`] has anything to write.
    #[inline]
    pub fn has_pushes(&self, node: &Node) -> bool {
        let are_pending = self.client.pushes.is_waiting()
            || self.state.topology_pushes.is_some_and(|sent| sent != node.topology_pushes().count());
        // A push must not appear between the elements of an `EXEC` reply.
        are_pending && self.state.unfinished_exec.is_none()
    }

    /// Appends the client's pending push messages. `out` must end at a reply boundary.
    pub fn write_pushes(&mut self, node: &Node, out: &mut Vec<u8>) {
        let written = out.len();
        if let Some(sent) = self.state.topology_pushes {
            self.state.topology_pushes = Some(node.topology_pushes().after(sent, out));
        }
        if self.client.pushes.is_waiting() {
            self.client.pushes.take(self.state.context.version, OUTPUT_BYTES_MAX, out);
        }
        node.stats().worker(self.worker).bytes_out.add((out.len() - written) as u64);
    }

    /// Returns whether another client has killed this one. If so, close the connection without waiting for input.
    pub fn is_killed(&self) -> bool {
        self.client.is_killed()
    }

    /// Returns whether the session will run no more requests. If so, close the connection once the client has read its
    /// replies.
    pub fn is_ending(&self) -> bool {
        self.client.is_ending()
    }

    /// Returns whether `CLIENT PAUSE` holds the next request.
    pub fn is_paused(&self) -> bool {
        self.client.is_paused.load(Relaxed)
    }

    /// Releases the session's queued claim, its place in the queues of locks. Call this if the next request will
    /// not run soon, so that other jobs can proceed.
    pub fn release_claim(&mut self) {
        self.state.queued_claim = None;
    }

    /// Returns whether [`Session::advance`] must be called again to complete requests that have begun to take effect.
    pub fn has_unfinished_work(&self) -> bool {
        self.state.unfinished_exec.is_some() || self.pipelining.is_active() || self.reading.has_run()
    }

    /// Returns whether the client is in a transaction or watches keys, so that it could not continue on a new connection.
    pub fn is_in_transaction(&self) -> bool {
        self.state.transaction.is_some()
    }

    /// Makes the session start no further request.
    pub fn close(&mut self) {
        self.state.closing = true;
        self.state.queued_claim = None;
    }

    /// Returns the client's entry in the node's registry.
    pub fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Returns the client's ID, as reported by `CLIENT ID`.
    pub fn id(&self) -> u64 {
        self.client.id
    }
}

impl Executed {
    /// Returns the step with which the session must stop, or `None` if it can continue.
    fn into_step(self, state: &ClientState) -> Option<Step> {
        match self {
            Executed::NotServing(_) => Some(Step::Pause),
            Executed::Waiting => Some(Step::Waiting),
            Executed::Forwarded(pending_reply) => Some(Step::Forward(pending_reply.followed(&state.order))),
            Executed::Blocked(blocked) => Some(Step::Wait(blocked)),
            Executed::Refused | Executed::Queued | Executed::Replied { .. } | Executed::Traced { .. } => None,
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let client = &self.client;
        if client.is_subscriber() || client.tracks.load(Relaxed) || client.is_monitor.load(Relaxed) {
            self.node.notifier().forget_client(client);
        }
        self.node.clients().unregister(client.id);
    }
}
