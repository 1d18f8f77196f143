//! Job execution on script threads.
//!
//! A job is one encoded request: a script, a command that carries data between nodes, a transaction that contains
//! either, or a change to the cluster's metadata.

use super::attempt::Attempt;
use super::cache::{self, Script};
use super::machine::{LuaVm, RunningScript, ScriptRules, ScriptTarget, first_line};
use super::recent::{self, Name};
use super::stack::ScriptArgs;
use crate::handlers::ClientState;
use crate::handlers::config::needs_consensus;
use crate::job::{EncodedRequest, Job, JobState};
use crate::node::{Finished, Node};
use crate::round::retry::AbortCause;
use crate::round::tasks::RoundContext;
use crate::route;
use crate::transaction::{self, LocalTransaction, QueuedRequest, with_args};
use dcache_cluster::metadata::libraries::{self, FunctionFlag};
use dcache_commands::{self as command, Command, InternalFlags, Routing};
use dcache_keyspace::number::parse_integer;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::Access;
use dcache_state::clients::memory::BufferCharge;
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::locks::{Grant, OnConflict};
use dcache_state::monitoring::stages::Stages;
use dcache_state::view::View;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

pub(crate) const NOSCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

const OUT_OF_MEMORY: &str =
    "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'";

/// Size from which a reply counts as a buffer before its connection has taken it.
const COUNTED_REPLY_BYTES: usize = 16 << 10;

/// Interval and maximum number of the checks for a reply's delivery.
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_micros(200);
const DELIVERY_POLLS_MAX: usize = 100;

/// The outcome of running a job's request.
pub(super) enum ScriptOutcome {
    Replied(Vec<u8>),
    /// The request has failed, and its changes must be undone.
    Refused(WireError),
    /// A metadata change to propose, and the reply to send once it has been applied.
    Proposed(Box<dcache_cluster::metadata::Command>, Vec<u8>),
}

/// A script or function that has been resolved and is ready to run.
pub(super) struct Ready {
    pub target: ScriptTarget,
    pub rules: ScriptRules,
    /// The function's name, for error messages. `None` for a script, which is identified by its digest.
    pub name: Option<String>,
    /// Number of key arguments.
    pub keys: usize,
}

/// Returns the script that a request runs, either from the cache or from the source in the request.
pub(crate) fn script_of(node: &Node, command: &Command, args: Args<'_>) -> Option<Arc<Script>> {
    if let Some(script) = cached_script_of(node, command, args) {
        return Some(script);
    }

    let has_source = matches!(command.name, "eval" | "eval_ro");
    let source = args.get(1).filter(|source| has_source && source.len() <= cache::SCRIPT_BYTES_MAX)?;
    let sum = cache::sum_of(source);

    let known = recent::find(&node.scripts, Name::Digest(&sum));
    Some(known.unwrap_or_else(|| Script::new(sum, source)))
}

/// Like [`script_of`], but neither hashes nor analyses the source of an unknown script.
pub(crate) fn cached_script_of(node: &Node, command: &Command, args: Args<'_>) -> Option<Arc<Script>> {
    let named = args.get(1)?;
    match command.name {
        "evalsha" | "evalsha_ro" => recent::find(&node.scripts, Name::Digest(&cache::parse_sum(named)?)),
        "eval" | "eval_ro" => recent::find(&node.scripts, Name::Source(named)),
        _ => None,
    }
}

/// Returns whether a request runs a script or function that has the `no-writes` flag.
pub(crate) fn is_read_only(node: &Node, view: &View, command: &Command, args: Args<'_>) -> bool {
    match command.name {
        "fcall" => {
            let name = args.get(1).and_then(|name| std::str::from_utf8(name).ok());
            let found = name.and_then(|name| libraries::find(&view.metadata.libraries, name));
            let function = found.and_then(|(_, library, name)| library.functions.get(name));
            function.is_some_and(|function| function.flags.contains(&FunctionFlag::NoWrites))
        }
        _ if command.routing == Routing::Script => script_of(node, command, args)
            .is_some_and(|script| first_line(&script.text).is_ok_and(|(rules, _)| rules.is_read_only)),
        _ => false,
    }
}

impl LuaVm {
    /// Runs the next job. Returns `false` if there is none, in which case the thread must sleep until it is woken.
    pub fn run_next(&mut self) -> bool {
        let node = Arc::clone(&self.host.node);
        let scripts = &node.scripts;
        let Some(job) = scripts.queue.take() else {
            self.host.wake_completed();
            return false;
        };

        let attempt = job.attempt.lock().take();
        if attempt.is_some_and(|attempt| self.run_attempt(&node, &job, attempt, None)) {
            let large = job.reply.charge.get().map(|_| Arc::downgrade(&job));
            self.host.note_completed(job);
            if let Some(job) = large {
                self.await_delivery(&job);
            }
        }
        true
    }

    /// Waits briefly for a worker to take a large reply, so that scripts do not outrun the workers while buffers are full.
    fn await_delivery(&self, job: &Weak<Job>) {
        let memory = self.host.node.clients().memory();
        for _ in 0..DELIVERY_POLLS_MAX {
            if job.strong_count() == 0 || memory.buffered() <= memory.buffer_limit() {
                return;
            }

            self.host.wake_completed();
            self.host.pause(DELIVERY_POLL_INTERVAL);
        }
    }

    /// Runs a job on its client's worker between two batches, if it is a known short script and its slots are local and
    /// free. Returns `false` if the job has no result yet and must be passed to [`Node::submit`].
    pub fn run_here(&mut self, job: &Arc<Job>) -> bool {
        let node = Arc::clone(&self.host.node);
        self.attempt_here(&node, job).is_some_and(|attempt| self.run_attempt(&node, job, attempt, None))
    }

    /// Like [`LuaVm::run_here`], for a script that the session has just parsed and will time itself. Returns its reply.
    pub(crate) fn run_in_batch(
        &mut self,
        node: &Node,
        job: &Arc<Job>,
        command: &'static Command,
        args: Args<'_>,
    ) -> Option<ReplyBuffer> {
        let attempt = self.attempt_here(node, job)?;
        match self.run_attempt(node, job, attempt, Some((command, args))).then(|| job.reply.take())? {
            JobState::Finished(reply) => return Some(reply),
            refused => job.reply.settle(refused),
        }
        None
    }

    /// Takes the slots of a job that this worker can run now.
    fn attempt_here(&self, node: &Node, job: &Job) -> Option<Box<Attempt>> {
        if !job.script.as_ref().is_some_and(|script| script.is_short()) || job.has_started() {
            return None;
        }

        let view = self.host.view();
        let cx = RoundContext::at(job.submitted, node, &view, self.host.worker);
        let (attempt, grant) = Attempt::first(&cx, job, OnConflict::Fail);
        (grant == Grant::Granted && attempt.held.len() == job.slots.len()).then_some(attempt)
    }

    /// Runs an attempt that holds its locks. Returns `true` if the job has its result.
    fn run_attempt(
        &mut self,
        node: &Node,
        job: &Arc<Job>,
        mut attempt: Box<Attempt>,
        in_batch: Option<(&'static Command, Args<'_>)>,
    ) -> bool {
        if job.is_out_of_order() {
            job.reply.settle(JobState::OutOfOrder);
            return true;
        }

        let thread = self.host.worker;
        let now = if in_batch.is_some() { job.submitted } else { node.now() };
        node.scripts.begin(self.thread, job, now);

        let view = self.host.view();
        let database = job.request().context.database;
        attempt.begin(&RoundContext::at(now, node, &view, thread));
        // The database may have been pinned or unpinned since the request was planned.
        let is_outdated = view.database(database % DATABASES) != database;
        drop(view);

        self.host.now_ms.set(attempt.round.freeze_time(node.time.entry_ms(now)));
        self.host.attempt.replace(Some(attempt));
        let outcome = match in_batch {
            _ if is_outdated => Some(ScriptOutcome::Refused(WireError::NotServing)),
            Some((command, args)) => Some(self.run_script(node, job, job.script.as_ref(), database, command, args)),
            None => with_args(&job.request().bytes, |args| self.run_request(node, job, args)),
        };
        node.scripts.end(self.thread);

        self.finish_attempt(node, job, outcome, now)
    }

    /// Commits, restarts or discards the attempt that began at `started`. Returns `true` if the job has its result.
    #[inline]
    fn finish_attempt(&self, node: &Node, job: &Arc<Job>, outcome: Option<ScriptOutcome>, started: Duration) -> bool {
        let Some(mut attempt) = self.host.attempt.take() else { return false };
        let thread = self.host.worker;
        let view = self.host.view();
        let now = if self.host.is_worker() { started } else { node.now() };
        let cx = RoundContext::at(now, node, &view, thread);

        let outcome = outcome.unwrap_or(ScriptOutcome::Refused(WireError::Syntax));
        if attempt.remote_calls > 0 || (self.host.is_worker() && matches!(outcome, ScriptOutcome::Refused(_))) {
            job.note_run(Duration::MAX);
        }

        let result = match outcome {
            ScriptOutcome::Replied(bytes) => {
                // The gateway repeats the request if another node has the script.
                if bytes.starts_with(b"-NOSCRIPT") && !view.owns_everything() {
                    job.leave_queue();
                }
                if bytes.len() >= COUNTED_REPLY_BYTES {
                    job.reply.charge.get_or_init(|| BufferCharge::new(node.clients().memory(), bytes.len()));
                }
                JobState::Finished(ReplyBuffer::from(bytes))
            }
            ScriptOutcome::Proposed(change, reply) => {
                node.scripts.propose(job, *change, reply, cx.now);
                return false;
            }
            // The script is too slow for a worker, or would have to wait there.
            ScriptOutcome::Refused(_) if self.host.is_worker() && !job.has_written() => {
                attempt.discard(&cx);
                return false;
            }
            ScriptOutcome::Refused(error) => {
                attempt.round.abort_cause.get_or_insert(AbortCause::Failed(error));
                JobState::Waiting
            }
        };

        job.has_started.store(true, Relaxed);
        attempt.conclude(&cx, job, result)
    }

    fn run_request(&mut self, node: &Node, job: &Arc<Job>, args: Args<'_>) -> ScriptOutcome {
        let request = job.request();
        let mut out = Vec::new();
        if args.get(0).and_then(PeerCommand::of) == Some(PeerCommand::Exec) {
            return self
                .run_transaction(node, job, args, &mut out)
                .map_or_else(ScriptOutcome::Refused, |()| ScriptOutcome::Replied(out));
        }

        match command::resolve(args) {
            Ok(command) if command.routing == Routing::Script => {
                let started = job.began();
                let came = self.run_script(node, job, job.script.as_ref(), request.context.database, command, args);
                LuaVm::note_duration(node, job, command, args, started);
                came
            }
            Ok(command) if needs_consensus(command, args, node.view().metadata.level) => {
                self.run_change(node, request, command, args)
            }
            Ok(command) => {
                let ran = self.host.execution(job, &mut state_of(request, request.context.database), |execution| {
                    execution.run(command, args, &mut out)
                });
                ran.map_or_else(ScriptOutcome::Refused, |()| ScriptOutcome::Replied(out))
            }
            Err(error) => ScriptOutcome::Refused(error),
        }
    }

    fn note_duration(node: &Node, job: &Job, command: &'static Command, args: Args<'_>, started: Duration) {
        let request = job.request();
        let took = node.now().saturating_sub(started);
        job.note_run(took);

        if took >= node.slow.bounds().took {
            // The client of a forwarded script is identified in the slow log of its own node.
            let client = request.remote.as_ref().and_then(|_| node.clients().find(request.context.client));
            node.finish_part(Finished::new(client.as_deref(), command, args, Stages::run(took)));
        }
    }

    /// Runs a transaction that contains scripts, scans or commands that carry data between nodes.
    fn run_transaction(
        &mut self,
        node: &Node,
        job: &Arc<Job>,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let request = job.request();
        let view = node.view();
        let (watched, requests) = transaction::parts_of(request.context.database, args);
        let together = LocalTransaction {
            node,
            view: &view,
            worker: self.host.worker,
            version: request.context.version,
            database: request.context.database,
            client: request.remote.as_ref().and_then(|_| node.clients().find(request.context.client)),
            watched: watched.collect(),
            requests: requests.collect(),
        };

        if request.is_one_slot && !together.is_all_served() {
            return Err(WireError::NotServing);
        }
        self.host.execution(job, &mut state_of(request, request.context.database), |execution| {
            execution.check_watched(&together.watched)
        })?;

        let mut replies = VecDeque::new();
        let mut run_one = |queued: &QueuedRequest<'_>, out: &mut ReplyBuffer| {
            if replies.is_empty() {
                let state = &mut state_of(request, queued.database);
                replies = self.host.execution(job, state, |execution| execution.run_ahead(queued))?;
            }

            let Some(reply) = replies.pop_front() else { return self.run_queued(node, job, queued, out) };
            out.extend_from_slice(&reply);
            Ok(())
        };

        // The attempt's local participant collects the commit waits.
        ReplyBuffer::with_parts(out, &mut Vec::new(), |out| together.run_requests(true, out, &mut run_one))
    }

    fn run_queued(
        &mut self,
        node: &Node,
        job: &Arc<Job>,
        queued: &QueuedRequest<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let QueuedRequest { command, args, database, .. } = *queued;
        let request = job.request();
        self.host.execution(job, &mut state_of(request, database), |execution| match command.routing {
            Routing::Script if command.internal_flags.has(InternalFlags::BY_DIGEST) => execution.fetch_script(&args[1]),
            Routing::Script => Ok(()),
            Routing::Broadcast if let Some(kind) = SubscriptionKind::published_by(command) => {
                execution.publish(kind, &args[1], &args[2], out)
            }
            _ => execution.run(command, args, out),
        })?;

        match (command.routing == Routing::Script).then(|| self.run_script(node, job, None, database, command, args)) {
            Some(ScriptOutcome::Replied(bytes)) => out.extend_from_slice(&bytes),
            Some(ScriptOutcome::Refused(error)) => return Err(error),
            // Scripts never change the metadata.
            Some(ScriptOutcome::Proposed(..)) | None => {}
        }
        Ok(())
    }

    /// Resolves a script or function, checks that it may run here, and runs it. `script` saves the lookup if it is known.
    pub(super) fn run_script(
        &mut self,
        node: &Node,
        job: &Arc<Job>,
        script: Option<&Arc<Script>>,
        database: u16,
        command: &'static Command,
        args: Args<'_>,
    ) -> ScriptOutcome {
        let request = job.request();
        let fails = |text: &str| {
            let mut out = Vec::new();
            Reply::new(&mut out, request.context.version).error(&text);
            ScriptOutcome::Replied(out)
        };

        let is_function = command.internal_flags.has(InternalFlags::FUNCTION);
        let ready = match is_function {
            true => self.ready_function(args),
            false => self.ready_script(node, script, command, args),
        };
        let Ready { target, mut rules, name, keys } = match ready {
            Ok(ready) => ready,
            Err(text) => return fails(&text),
        };

        if let Err(text) = apply_flags(&mut rules, command, request) {
            return fails(text);
        }

        let mut state = state_of(request, database);
        {
            let view = self.host.view();
            if is_misrouted(&view, job, database, command, args) {
                return ScriptOutcome::Refused(WireError::NotServing);
            }

            let first_key = args.get(3).filter(|_| keys > 0);
            if !rules.is_for_full_nodes && is_out_of_memory(node, &view, database, first_key) {
                return fails(OUT_OF_MEMORY);
            }

            // The client's session knows the declared keys, so the script's calls report only other namespaces.
            state.written.unlogged.note(&view, command, args, database);
        }

        // A script without undo data is torn if it is stopped, so that happens only once it computes.
        let is_exclusive = self.host.attempt.borrow().as_ref().is_some_and(|attempt| attempt.history.is_exclusive);
        job.is_timed.store(!is_exclusive, Relaxed);
        if let Some(name) = &name {
            job.set_function(name);
        }

        let is_one_slot = request.is_one_slot;
        let first_slot = job.slots.first().copied();
        let running = RunningScript { job: Arc::clone(job), state, rules, is_one_slot, first_slot };

        let reply =
            self.run(&target, name.as_deref(), running, ScriptArgs { request: args, keys }, request.context.version);
        reply.map_or(ScriptOutcome::Refused(WireError::NotServing), ScriptOutcome::Replied)
    }

    /// Resolves and compiles the script of an `EVAL` or `EVALSHA`. A new script is cached if it compiles and fits.
    fn ready_script(
        &mut self,
        node: &Node,
        known: Option<&Arc<Script>>,
        command: &Command,
        args: Args<'_>,
    ) -> Result<Ready, String> {
        let keys = count_of_keys(args, "ERR value is not an integer or out of range")?;
        let found = if known.is_none() { script_of(node, command, args) } else { None };
        let Some(script) = known.or(found.as_ref()) else {
            let is_named = command.internal_flags.has(InternalFlags::BY_DIGEST);
            return Err(if is_named { NOSCRIPT } else { "ERR the script is too long" }.into());
        };

        let rules = self.compile(&script.sum, &script.text)?;
        if !script.is_kept() {
            node.scripts.cache.lock().add_evaluated(script);
        }

        let target = ScriptTarget::Script(script.sum);
        Ok(Ready { target, rules, name: None, keys })
    }
}

/// Checks the script's flags against the way it was called, and makes it read-only for an `_RO` command.
#[inline]
fn apply_flags(rules: &mut ScriptRules, command: &Command, request: &EncodedRequest) -> Result<(), &'static str> {
    if rules.is_not_for_clusters && request.is_one_slot {
        return Err("ERR Can not run script on cluster, 'no-cluster' flag is set.");
    }

    if command.name.ends_with("_ro") {
        if !rules.is_plain && !rules.is_read_only {
            return Err("ERR Can not execute a script with write flag using *_ro command.");
        }
        rules.is_read_only = true;
    }
    Ok(())
}

/// Returns `true` if the script must run on the owner of its keys, and this node does not own all of them.
#[inline]
fn is_misrouted(view: &View, job: &Job, database: u16, command: &'static Command, args: Args<'_>) -> bool {
    let request = job.request();
    // A tracked script stays on its client's node, which records its reads.
    let follows_slot = job.script.is_some() && job.slots.len() == 1 && !request.tracks;
    let is_local = request.is_one_slot || follows_slot;

    is_local && !view.owns_everything() && !route::is_all_mine(view, command, args, database)
}

/// Returns `true` if the namespace of the script's first key is full on this node, or a replica of that key is full.
#[inline]
fn is_out_of_memory(node: &Node, view: &View, database: u16, first_key: Option<&[u8]>) -> bool {
    let namespace = view.namespace_of(database, first_key.unwrap_or_default());
    let has_full_replica = |key| {
        node.replication().has_full_replicas()
            && node.replication().check_replicas_of(node.engine(), view, database, key).is_err()
    };

    node.is_full(namespace) || first_key.is_some_and(has_full_replica)
}

pub(super) fn count_of_keys(args: Args<'_>, otherwise: &'static str) -> Result<usize, &'static str> {
    let count = args.get(2).and_then(parse_integer).ok_or(otherwise)?;
    if count > (args.len() as i64).saturating_sub(3) {
        return Err("ERR Number of keys can't be greater than number of args");
    }
    usize::try_from(count).map_err(|_| "ERR Number of keys can't be negative")
}

/// Returns the client state for commands that a script calls or that share its transaction.
fn state_of(request: &EncodedRequest, database: u16) -> ClientState {
    let mut state = ClientState::new(request.context.with_database(database));
    state.access = Access::checked(request.permissions.as_ref());
    state
}
