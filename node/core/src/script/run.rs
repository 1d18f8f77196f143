//! Job execution on script threads.
//!
//! A job is one encoded request: a script, a transaction that contains scripts, or a forwarded request for a slot that
//! a script was holding.

use super::ScriptReply;
use super::cache::{self, Script};
use super::job::{EncodedRequest, Job, JobState, Work};
use super::machine::{Abort, Machine, RunningScript, ScriptEnd, ScriptRules, ScriptTarget, first_line};
use super::queue::UNDECLARED;
use crate::access::Access;
use crate::command::{self, Command, Gateway, InternalFlags};
use crate::gateway;
use crate::handlers::ClientState;
use crate::monitoring::slow::Measurement;
use crate::monitoring::stages::Stages;
use crate::monitoring::stats::CommandOutcome;
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use crate::route;
use crate::transaction::{self, LocalTransaction, QueuedRequest};
use crate::view::View;
use dcache_cluster::metadata::libraries::{self, FunctionFlag};
use dcache_keyspace::number::parse_integer;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::{DATABASES, PINNED};
use dcache_protocol::peer::{DataHeader, DataStatus, PeerCommand};
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress};
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::slot_in;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

pub(crate) const NOSCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// The outcome of running a job's request.
pub(super) enum ScriptOutcome {
    Replied(Vec<u8>, Vec<CommitWait>),
    Refused(WireError),
    /// The script cannot run on a worker and has had no effect.
    NotHere,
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
    pub script: Option<Arc<Script>>,
}

/// Creates the job for a request, with the slots of its keys.
pub(crate) fn job_of(node: &Node, request: EncodedRequest, command: &'static Command, args: Args<'_>) -> Arc<Job> {
    let database = request.database;
    let mut slots: Vec<u16> = match args.get(0).and_then(PeerCommand::of) {
        Some(PeerCommand::Exec) => transaction_slots(&node.view(), database, args, true),
        _ => route::slots_of(command, args, database),
    };
    let script = script_of(node, command, args);
    // A pinned database has only one slot, so the script never needs another.
    if database & PINNED == 0 && script.as_ref().is_some_and(|script| script.is_undeclared()) {
        slots.push(UNDECLARED);
    }
    Job::of_script(Work::Request(request), slots, script, node.now())
}

/// Returns the slots of all keys in a forwarded transaction.
pub(crate) fn transaction_slots(view: &View, database: u16, args: Args<'_>, has_script: bool) -> Vec<u16> {
    let (watched, requests) = transaction::parts_of(database, args);
    let watched: Vec<u16> = watched.map(|(of, key, _)| slot_in(of, key).number()).collect();
    match has_script {
        true => slots_with_scripts(view, database, watched, requests),
        false => watched.into_iter().chain(transaction::slots_of(view, database, requests)).collect(),
    }
}

/// Returns the slots for a transaction that contains scripts. They include `UNDECLARED` from the start, because once
/// the first command has run, no script can restart in order to wait for an undeclared key.
pub(crate) fn slots_with_scripts<'a>(
    view: &View,
    database: u16,
    watched: Vec<u16>,
    requests: impl Iterator<Item = &'a [u8]>,
) -> Vec<u16> {
    watched.into_iter().chain(transaction::slots_of(view, database, requests)).chain([UNDECLARED]).collect()
}

/// Returns the script that a request runs, either from the cache or from the source in the request.
fn script_of(node: &Node, command: &Command, args: Args<'_>) -> Option<Arc<Script>> {
    let named = args.get(1)?;
    match command.name {
        "evalsha" | "evalsha_ro" => node.scripts.cache.lock().find(&cache::parse_sum(named)?),
        "eval" | "eval_ro" if named.len() <= cache::SCRIPT_BYTES_MAX => {
            let sum = cache::sum_of(named);
            let known = node.scripts.cache.lock().find(&sum);
            Some(known.unwrap_or_else(|| Script::new(sum, named)))
        }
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
        _ if command.gateway == Gateway::Script => script_of(node, command, args)
            .is_some_and(|script| first_line(&script.text).is_ok_and(|(rules, _)| rules.is_read_only)),
        _ => false,
    }
}

impl Machine {
    /// Runs the next job. Returns `false` if there is none, in which case the thread must sleep until it is woken.
    pub fn run_next(&mut self) -> bool {
        let node = Arc::clone(&self.host.node);
        let scripts = &node.scripts;
        let Some(job) = scripts.queue.take() else {
            self.host.wake_completed();
            return false;
        };
        if !job.start() {
            return true;
        }
        // Count the job as running from here, so that another thread takes over the queue if the waits below take long.
        scripts.begin(self.thread, &job, node.now());
        if let Some(wakes) = scripts.queue.unheard() {
            // Wait for each worker to finish any batch that started before scripts became active.
            (0..node.config().workers).for_each(|worker| drop(node.view_of_worker(worker)));
            scripts.queue.workers_acknowledged(wakes);
        }
        scripts.queue.await_workers(&job.slots);
        match self.run_work(&node, &job) {
            ScriptOutcome::Replied(bytes, commit_waits) => {
                self.release(&node, &job);
                job.reply.settle(JobState::Finished(ScriptReply { bytes, commit_waits }));
            }
            ScriptOutcome::Proposed(change, reply) => {
                self.release(&node, &job);
                scripts.propose(&job, *change, reply, node.now());
                return true;
            }
            came => {
                let why = if let ScriptOutcome::Refused(why) = came { why } else { WireError::NotServing };
                // Set the job's result before releasing the slots: the job may be retried, and the client's later
                // requests must wait for that.
                job.reply.settle(JobState::Refused(why));
                self.release(&node, &job);
            }
        }
        self.host.note_completed(job);
        true
    }

    /// Runs a job on its client's worker between two batches, if it is a known short script and its slots are free.
    /// Returns `false` if it must run on a script thread instead.
    pub fn run_here(&mut self, job: &Arc<Job>) -> bool {
        let node = Arc::clone(&self.host.node);
        let scripts = &node.scripts;
        if !job.script.as_ref().is_some_and(|script| script.is_short()) || !scripts.queue.take_free(job) {
            return false;
        }
        if !scripts.queue.has_no_workers(&job.slots) || !job.start() {
            scripts.finish(job);
            return false;
        }
        scripts.begin(self.thread, job, node.now());
        let came = self.run_work(&node, job);
        self.release(&node, job);
        let state = match came {
            ScriptOutcome::Replied(bytes, commit_waits) => JobState::Finished(ScriptReply { bytes, commit_waits }),
            ScriptOutcome::Refused(error) => JobState::Refused(error),
            ScriptOutcome::NotHere | ScriptOutcome::Proposed(..) => {
                job.restart();
                return false;
            }
        };
        job.reply.settle(state);
        true
    }

    /// Runs a job that holds its slots.
    fn run_work(&mut self, node: &Arc<Node>, job: &Arc<Job>) -> ScriptOutcome {
        match &job.work {
            Work::Request(request) => self.run_job(node, job, request),
            Work::Ticket => ScriptOutcome::Refused(WireError::NotServing),
        }
    }

    /// Releases a finished job's slots and serves the clients that are blocked on keys that it changed.
    fn release(&self, node: &Node, job: &Arc<Job>) {
        node.scripts.end(self.thread);
        node.scripts.finish(job);
        let ready = self.host.ready.take();
        if !ready.is_empty() {
            let worker = self.host.worker;
            node.serve_waiters(&node.view_of_worker(worker), worker, ready);
        }
    }

    fn run_job(&mut self, node: &Arc<Node>, job: &Arc<Job>, request: &EncodedRequest) -> ScriptOutcome {
        let mut parser = std::mem::replace(&mut self.parser, Parser::new(Limits::default()));
        let came = self.run_parsed(node, job, request, &mut parser);
        self.parser = parser;
        came
    }

    fn run_parsed(
        &mut self,
        node: &Arc<Node>,
        job: &Arc<Job>,
        request: &EncodedRequest,
        parser: &mut Parser,
    ) -> ScriptOutcome {
        if !matches!(parser.parse(&request.bytes), Ok(Progress::Request { .. })) {
            *parser = Parser::new(Limits::default());
            return ScriptOutcome::Refused(WireError::Other("ERR Protocol error: incomplete script request".into()));
        }
        let args = parser.args(&request.bytes);
        if args.get(0).and_then(PeerCommand::of) == Some(PeerCommand::Exec) {
            return self.run_transaction(node, job, request, args);
        }
        match command::resolve(args) {
            Ok(command) if command.gateway == Gateway::Script => {
                let started = job.began();
                let came = self.run_script(node, job, request, command, args);
                self.count(node, job, command, args, started, &came);
                came
            }
            Ok(command) if command.needs_consensus(args, node.view().metadata.level) => {
                self.run_change(node, request, command, args)
            }
            Ok(_) => self.serve(node, request),
            Err(error) => ScriptOutcome::Refused(error),
        }
    }

    fn count(
        &self,
        node: &Node,
        job: &Job,
        command: &'static Command,
        args: Args<'_>,
        started: Duration,
        came: &ScriptOutcome,
    ) {
        let request = job.request();
        let took = node.now().saturating_sub(started);
        if let Some(script) = &job.script {
            script.note_run(took);
        }
        if request.is_of_peer
            && let ScriptOutcome::Replied(bytes, _) = came
        {
            let outcome = if bytes.starts_with(b"-") { CommandOutcome::Failed } else { CommandOutcome::Replied };
            node.stats().worker(self.host.worker).record(usize::from(command.id), took, outcome, 1);
        }
        if took >= node.slow.bounds().took {
            let stages = Stages::run(took);
            node.note_spike(command, took);
            // The client of a forwarded script is identified in the slow log of its own node.
            let client = request.remote.as_ref().and_then(|_| node.clients().find(request.client));
            match client {
                Some(client) => node.note_slow(&client, command, args, stages),
                None => _ = node.slow.note(Measurement::Took(stages), node.wall_ms(), args.iter(), "", ""),
            }
        }
    }

    fn serve(&self, node: &Node, request: &EncodedRequest) -> ScriptOutcome {
        let view = node.view_of_worker(self.host.worker);
        let (mut out, mut commit_waits) = (Vec::new(), Vec::new());
        let (database, resp, user) = (request.database, request.version.number(), request.user());
        let header = DataHeader { user, host: request.host, writer: request.writer, ..DataHeader::new(database, resp) };
        match gateway::serve(node, &view, self.host.worker, header, &request.bytes, &mut out, &mut commit_waits) {
            DataStatus::Replied => ScriptOutcome::Replied(out, commit_waits),
            DataStatus::NotOwner => ScriptOutcome::Refused(WireError::NotServing),
        }
    }

    /// Runs a transaction that contains scripts. The job holds all of its slots, so nothing else runs on them.
    fn run_transaction(
        &mut self,
        node: &Arc<Node>,
        job: &Arc<Job>,
        request: &EncodedRequest,
        args: Args<'_>,
    ) -> ScriptOutcome {
        let (watched, requests) = transaction::parts_of(request.database, args);
        let view = node.view();
        let together = LocalTransaction {
            node,
            view: &view,
            worker: self.host.worker,
            version: request.version,
            database: request.database,
            client: request.remote.as_ref().and_then(|_| node.clients().find(request.client)),
            watched: watched.collect(),
            requests: requests.collect(),
        };
        let (mut out, mut commit_waits) = (Vec::new(), Vec::new());
        let ran = together.run(&mut out, &mut commit_waits, &mut |queued, out, commit_waits| {
            let own = EncodedRequest {
                bytes: queued.bytes.to_vec(),
                database: queued.database,
                remote: request.remote.clone(),
                permissions: request.permissions.clone(),
                ..*request
            };
            let came = match queued.command.gateway {
                Gateway::Script => self.run_script(node, job, &own, queued.command, queued.args),
                // The later commands already carry the new database, and the client's session applies the `SELECT`
                // itself.
                _ if queued.command.internal_flags.has(InternalFlags::SELECT) => {
                    Reply::new(out, request.version).ok();
                    return Ok(());
                }
                _ => return self.run_beside_scripts(node, &own, queued, out, commit_waits),
            };
            match came {
                ScriptOutcome::Replied(bytes, held) => {
                    let at = out.len();
                    out.extend_from_slice(&bytes);
                    commit_waits.extend(held.into_iter().map(|wait| CommitWait { start: at, end: out.len(), ..wait }));
                    Ok(())
                }
                ScriptOutcome::Refused(error) => Err(error),
                // Not expected: a script thread can run any script, and scripts never change libraries.
                ScriptOutcome::NotHere | ScriptOutcome::Proposed(..) => Err(WireError::NotServing),
            }
        });
        match ran {
            Ok(()) => ScriptOutcome::Replied(out, commit_waits),
            Err(error) => ScriptOutcome::Refused(error),
        }
    }

    /// Runs an ordinary command in a transaction that contains scripts.
    fn run_beside_scripts(
        &self,
        node: &Node,
        request: &EncodedRequest,
        queued: &QueuedRequest<'_>,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<(), WireError> {
        let mut state = state_of(request, queued.database);
        let (view, worker) = (node.view_of_worker(self.host.worker), self.host.worker);
        let ran = gateway::run_served(node, &view, worker, queued.command, queued.args, &mut state, out, commit_waits);
        if queued.command.is_write() && node.blocking.has_waiters() {
            node.blocking.waited(queued.command, queued.args, &mut self.host.ready.borrow_mut());
        }
        ran
    }

    fn run_script(
        &mut self,
        node: &Arc<Node>,
        job: &Arc<Job>,
        request: &EncodedRequest,
        command: &'static Command,
        args: Args<'_>,
    ) -> ScriptOutcome {
        let fails = |text: &str| {
            let mut out = Vec::new();
            Reply::new(&mut out, request.version).error(&text);
            ScriptOutcome::Replied(out, Vec::new())
        };
        let is_function = command.internal_flags.has(InternalFlags::FUNCTION);
        let ready = match is_function {
            true => self.ready_function(node, args),
            false => self.ready_script(node, job, command, args),
        };
        let Ready { target, mut rules, name, keys, script } = match ready {
            Ok(ready) => ready,
            Err(text) => return fails(&text),
        };
        if rules.is_not_for_clusters && request.is_one_slot {
            return fails("ERR Can not run script on cluster, 'no-cluster' flag is set.");
        }
        if command.name.ends_with("_ro") {
            if !rules.is_plain && !rules.is_read_only {
                return fails("ERR Can not execute a script with write flag using *_ro command.");
            }
            rules.is_read_only = true;
        }
        {
            let view = node.view_of_worker(self.host.worker);
            // The database may have been pinned or unpinned since the request was planned.
            let is_so_called = view.database(request.database % DATABASES) == request.database;
            if !is_so_called || !route::is_all_mine(&view, command, args, request.database) {
                return ScriptOutcome::Refused(WireError::NotServing);
            }
            let namespace = view.namespace_of(request.database, command.first_key(args).unwrap_or_default());
            if !rules.is_for_full_nodes && node.engine().is_full(namespace) {
                return fails(
                    "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
                );
            }
            if let Some(key) = command.first_key(args) {
                let partition = view.partition_of(slot_in(request.database, key)).index();
                node.stats().worker(self.host.worker).record_partition(partition);
            }
        }
        let argv: Vec<&[u8]> = args.iter().skip(3).collect();
        let (keys, arguments) = argv.split_at(keys.min(argv.len()));
        if let Some(name) = &name {
            job.set_function(name);
        }
        let name = match &target {
            ScriptTarget::Function(_) => name.as_deref(),
            ScriptTarget::Script(sum, _) => std::str::from_utf8(sum).ok(),
        };
        let name = name.unwrap_or_default();
        loop {
            let state = state_of(request, request.database);
            let running = RunningScript {
                job: Arc::clone(job),
                state,
                rules,
                is_one_slot: request.is_one_slot,
                first_slot: job.slots.first().copied().filter(|slot| *slot != UNDECLARED),
                commit_waits: Vec::new(),
            };
            let (ended, commit_waits) = self.run(&target, name, running, keys, arguments, request.version);
            let abort = match ended {
                ScriptEnd::Replied(reply) => return ScriptOutcome::Replied(reply, commit_waits),
                ScriptEnd::Aborted(Abort::Refused(error)) => return ScriptOutcome::Refused(error),
                ScriptEnd::Aborted(abort) => abort,
            };
            match (&script, &abort) {
                (Some(script), Abort::Undeclared) => script.is_undeclared.store(true, Relaxed),
                (Some(script), _) => script.note_run(Duration::MAX),
                (None, _) => {}
            }
            if self.host.is_worker() {
                return ScriptOutcome::NotHere;
            }
            // The script has had no effect. It restarts without leaving its queues, so later jobs stay behind it.
            if let Err(why) = self.host.allow_waiting(job) {
                return fails(why);
            }
        }
    }

    /// Resolves and compiles the script of an `EVAL` or `EVALSHA`. A new script is cached if it compiles and fits.
    fn ready_script(&mut self, node: &Node, job: &Job, command: &Command, args: Args<'_>) -> Result<Ready, String> {
        let keys = count_of_keys(args, "ERR value is not an integer or out of range")?;
        let Some(script) = job.script.clone().or_else(|| script_of(node, command, args)) else {
            let is_named = command.internal_flags.has(InternalFlags::BY_DIGEST);
            return Err(if is_named { NOSCRIPT } else { "ERR the script is too long" }.into());
        };
        let rules = self.compile(&script.sum, &script.text)?;
        if !script.is_kept() {
            node.scripts.cache.lock().add_evaluated(&script);
        }
        let target = ScriptTarget::Script(script.sum, script.leaves_libraries);
        Ok(Ready { target, rules, name: None, keys, script: Some(script) })
    }
}

pub(super) fn count_of_keys(args: Args<'_>, otherwise: &'static str) -> Result<usize, &'static str> {
    let count = args.get(2).and_then(parse_integer).ok_or(otherwise)?;
    if count > (args.len() as i64).saturating_sub(3) {
        return Err("ERR Number of keys can't be greater than number of args");
    }
    usize::try_from(count).map_err(|_| "ERR Number of keys can't be negative")
}

/// Returns the error for a job that did not run because a long script holds its slots.
pub(crate) fn busy(text: &'static str) -> WireError {
    WireError::Other(text.into())
}

/// Returns the client state for commands that a script calls or that share its transaction.
fn state_of(request: &EncodedRequest, database: u16) -> ClientState {
    let mut state = ClientState::of_peer(database, request.version);
    (state.id, state.host, state.no_touch) = (request.client, request.host, request.no_touch);
    state.writer = request.writer;
    state.access = Access::checked(request.permissions.as_ref());
    state
}
