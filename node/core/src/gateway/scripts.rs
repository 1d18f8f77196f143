//! Gateway support for scripts: waits for local script jobs, and fetches scripts that only other nodes have cached.
//!
//! ```text
//! EVAL with local keys  ─► a job for the script threads ─► the reply keeps its position in the client's pipeline
//! EVALSHA, not cached   ─► all other nodes are asked for the source ─► found: run as EVAL; otherwise NOSCRIPT
//! ```

use super::{
    CompletedFanout, Fanout, FanoutPlan, ForwardError, LINE_SHIFT, Origin, RETRY_INTERVAL, SCRIPTS, own_request,
};
use crate::clients::listener_kind::ListenerKind;
use crate::command::{self, Command, Gateway, InternalFlags};
use crate::memcached;
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use crate::route::{self, Route};
use crate::script::cache::{self, Sum};
use crate::script::functions::NOT_FOUND;
use crate::script::job::{EncodedRequest, Job, JobState, Work};
use crate::script::queue::UNDECLARED;
use crate::script::run::{NOSCRIPT, busy, job_of, transaction_slots};
use crate::transaction;
use crate::view::View;
use dcache_cluster::metadata::libraries;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::{DataHeader, DataStatus, PeerCommand};
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_protocol::slot_in;
use std::sync::Arc;
use std::time::Duration;

/// A job on one of this node's script threads.
#[derive(Debug)]
pub(crate) struct Running {
    pub job: Arc<Job>,
}

/// A lookup of a script's source on the other nodes.
#[derive(Debug)]
pub(crate) struct ScriptSearch {
    sum: Sum,
    request: EncodedRequest,
}

impl Fanout {
    pub(crate) fn script(origin: Origin, job: Arc<Job>, barrier: bool) -> Fanout {
        Fanout { barrier, ..Fanout::new(origin, FanoutPlan::Script(Running { job })) }
    }

    /// Returns whether [`Fanout::finish`] can be called as soon as the sub-requests complete, because no script job is
    /// pending.
    pub fn is_ready(&self) -> bool {
        self.job().is_none_or(|job| job.reply.is_settled())
    }

    /// Returns the script job that must run before the reply, if any. Pass it to [`crate::script::Scripts::submit`].
    pub fn job(&self) -> Option<&Arc<Job>> {
        match &self.plan {
            FanoutPlan::Script(running) => Some(&running.job),
            _ => None,
        }
    }
}

/// Additional timeout for a forwarded script. If the script runs longer, its outcome is reported as unconfirmed.
pub(super) const EXTRA_TIMEOUT: Duration = Duration::from_secs(60);

impl CompletedFanout<'_> {
    pub(super) fn settle_script(
        &self,
        running: Running,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<Option<Fanout>, WireError> {
        let Running { job } = running;
        match job.reply.take() {
            JobState::Finished(made) => {
                if is_unknown(&made.bytes)
                    && let Some(fanout) = self.search(&job)
                {
                    return Ok(Some(fanout));
                }
                // `CONFIG SET` can also change the cluster metadata, so it needs the apply barrier too.
                let needs_consensus =
                    self.origin.command.gateway == Gateway::Proposed || self.origin.command.name == "config|set";
                let is_spread = needs_consensus && !made.bytes.starts_with(b"-");
                let reply = match self.origin.is_memcached {
                    true => memcached::memlimit_reply(&made.bytes).as_bytes().to_vec(),
                    false => made.bytes,
                };
                if is_spread && let Some(spread) = self.spread(reply.clone()) {
                    return Ok(Some(spread));
                }
                out.extend_from_slice(&reply);
                *commit_waits = made.commit_waits;
                Ok(None)
            }
            JobState::Refused(why @ (WireError::NotServing | WireError::NoLease)) => {
                if self.node.now().saturating_sub(self.origin.started) >= self.node.failure_timeout().gateway_retry() {
                    let reason = "Hash slot is changing hands: the script did not run".into();
                    return Err(if why == WireError::NoLease { why } else { WireError::TryAgain { reason } });
                }
                self.replan(job.request().clone()).map(Some)
            }
            JobState::Refused(error) => Err(error),
            JobState::Busy(text) => Err(busy(text)),
            JobState::Waiting | JobState::Granted => Err(WireError::NotServing),
        }
    }

    /// Returns whether `reply` is a "function not found" error for a function that this node knows, and the retry
    /// window is still open.
    pub(super) fn knows_function(&self, reply: &[u8]) -> bool {
        let is_not_found = || reply.strip_prefix(b"-").is_some_and(|reply| reply.starts_with(NOT_FOUND.as_bytes()));
        if !self.origin.command.internal_flags.has(InternalFlags::FUNCTION)
            || self.node.now().saturating_sub(self.origin.started) >= self.node.failure_timeout().gateway_retry()
            || !is_not_found()
        {
            return false;
        }
        let Some(sub_request) = self.sub_requests.first() else { return false };
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, &sub_request.request);
        let name = args.get(1).and_then(|name| std::str::from_utf8(name).ok());
        name.is_some_and(|name| libraries::find(&self.view.metadata.libraries, name).is_some())
    }

    fn replan(&self, request: EncodedRequest) -> Result<Fanout, WireError> {
        let origin = self.retried();
        let database = origin.database;
        let request = EncodedRequest { database, ..request };
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, &request.bytes);
        let command = match args.get(0).and_then(PeerCommand::of) {
            Some(PeerCommand::Exec) => &*transaction::ROW,
            _ => command::find(args).ok_or(WireError::NotServing)?,
        };
        let among = (database, command.first_key(args).map(|key| slot_in(database, key)));
        match route::route(self.view, ListenerKind::Gateway, command, args, among, self.node.now())? {
            Route::Remote(to) => Ok(Fanout::whole(origin, to, args).may_take_long(true).with_barrier(RETRY_INTERVAL)),
            _ => {
                let again = job_of(self.node, request.clone(), command, args);
                Ok(Fanout { delay: RETRY_INTERVAL, ..Fanout::script(origin, again, true) })
            }
        }
    }

    /// Asks all other nodes for the source of a script after a `NOSCRIPT` reply.
    fn search(&self, job: &Job) -> Option<Fanout> {
        self.search_for(job.request().clone())
    }

    pub(super) fn search_for(&self, request: EncodedRequest) -> Option<Fanout> {
        let mut parser = Parser::new(Limits::default());
        let sum = {
            let args = own_request(&mut parser, &request.bytes);
            let command = command::find(args)?;
            command.internal_flags.has(InternalFlags::BY_DIGEST).then(|| args.get(1).and_then(cache::parse_sum))??
        };
        let others = self.view.nodes().iter().filter(|node| node.id != self.view.me && node.is_up);
        let origin = self.retried();
        let sub_requests: Vec<_> =
            others.map(|other| origin.sub_request(other.id, &[PeerCommand::Script.word(), &sum])).collect();
        // If the request ran on another node, the script may be in the local cache.
        let is_here = self.node.scripts.cache.lock().has(&sum);
        let plan = FanoutPlan::Search(Box::new(ScriptSearch { sum, request }));
        (!sub_requests.is_empty() || is_here).then(|| Fanout {
            sub_requests,
            barrier: true,
            ..Fanout::new(origin, plan)
        })
    }

    pub(super) fn settle_search(
        &self,
        search: ScriptSearch,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
    ) -> Result<Option<Fanout>, WireError> {
        let text_of = |reply: &Vec<u8>| match parse_value(reply, &Limits::default()) {
            Ok(Some((Value::Bulk(text), _))) if cache::sum_of(&text) == search.sum => Some(text),
            _ => None,
        };
        let here = self.node.scripts.cache.lock().find(&search.sum).map(|script| script.text.to_vec());
        let Some(text) = here.or_else(|| replies.iter().flatten().find_map(text_of)) else {
            Reply::new(out, self.origin.version).error(&NOSCRIPT);
            return Ok(None);
        };
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, &search.request.bytes);
        let is_reader = args.get(0).is_some_and(|name| name.len() == b"evalsha_ro".len());
        let name: &[u8] = if is_reader { b"eval_ro" } else { b"eval" };
        let argv: Vec<&[u8]> = [name, &text[..]].into_iter().chain(args.iter().skip(2)).collect();
        let mut bytes = Vec::new();
        encode_request(&argv, &mut bytes);
        self.replan(EncodedRequest { bytes, ..search.request.clone() })
            .map(|fanout| Some(Fanout { delay: Duration::ZERO, ..fanout }))
    }
}

/// Returns whether `reply` is a `NOSCRIPT` error.
pub(super) fn is_unknown(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").is_some_and(|reply| reply.starts_with(NOSCRIPT.as_bytes()))
}

/// Returns whether `reply` reports an unknown script or function. The gateway may then retry the request.
#[inline]
pub(super) fn is_missing_code(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").is_some_and(|error| error.starts_with(NOT_FOUND.as_bytes()) || is_unknown(reply))
}

/// Handles [`PeerCommand::Script`]: replies with the source of the cached script that has the given digest, or with a
/// null.
pub(super) fn respond(node: &Node, version: Version, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
    let script = args.get(1).and_then(cache::parse_sum).and_then(|sum| node.scripts.cache.lock().find(&sum));
    let mut reply = Reply::new(out, version);
    match script {
        Some(script) => reply.bulk(&script.text),
        None => reply.null(),
    }
    Ok(())
}

/// The scheduling decision for a forwarded request.
pub(crate) enum RunOrder {
    /// Run the request now. If the flag is set, the worker has announced to the script queue that it is using the
    /// request's slots, and must call `leave` afterwards.
    Now(bool),
    /// Run the request as this job on a script thread.
    Later(Arc<Job>),
    NotOwner,
}

/// Decides whether a forwarded request or a fragment can run on the worker now, or must be queued for a script thread.
pub(crate) fn turn_of(node: &Node, view: &View, worker: usize, header: DataHeader, bytes: &[u8]) -> RunOrder {
    if !node.scripts.queue.has_held_slots() && !may_be_script(bytes) {
        return RunOrder::Now(false);
    }
    let mut parser = Parser::new(Limits::default());
    if !matches!(parser.parse(bytes), Ok(Progress::Request { consumed }) if consumed == bytes.len()) {
        return RunOrder::Now(false);
    }
    let args = parser.args(bytes);
    let permissions = view.users.numbered(header.user).cloned();
    if header.user != 0 && permissions.is_none() {
        // This node has not learned of the user yet.
        return RunOrder::NotOwner;
    }
    let request = || EncodedRequest {
        bytes: bytes.to_vec(),
        database: header.database,
        version: header.version(),
        is_of_peer: true,
        is_one_slot: false,
        client: 0,
        host: header.host,
        writer: header.writer,
        no_touch: false,
        permissions: permissions.clone(),
        tracks: false,
        remote: None,
    };
    let peer_command = args.get(0).and_then(PeerCommand::of);
    let is_transaction = peer_command == Some(PeerCommand::Exec);
    let has_script = is_transaction && transaction::has_script(transaction::parts_of(header.database, args).1);
    let (command, slots): (&'static Command, Vec<u16>) = match peer_command {
        Some(PeerCommand::Exec) => (&transaction::ROW, transaction_slots(view, header.database, args, has_script)),
        Some(PeerCommand::Memcached) if args.len() >= 3 => (
            memcached::row_of(args.get(2).unwrap_or_default(), args.iter().skip(3)),
            slots_of_key(header.database, args),
        ),
        _ => match command::find(args) {
            Some(command) => (command, route::slots_of(command, args, header.database)),
            None => return RunOrder::Now(false),
        },
    };
    if has_script || command.gateway == Gateway::Script {
        return match slots.iter().all(|slot| *slot == UNDECLARED || is_mine(view, *slot)) {
            true => RunOrder::Later(job_of(node, request(), command, args)),
            false => RunOrder::NotOwner,
        };
    }
    if slots.is_empty() {
        return RunOrder::Now(false);
    }
    let queue = &node.scripts.queue;
    match queue.enter(worker, &slots) || header.id >> LINE_SHIFT == SCRIPTS && queue.enter_beside(worker, &slots) {
        true => RunOrder::Now(true),
        false => RunOrder::Later(Job::new(Work::Request(request()), slots, node.now())),
    }
}

fn slots_of_key(database: u16, args: Args<'_>) -> Vec<u16> {
    args.get(1).map(|key| slot_in(database, key).number()).into_iter().collect()
}

pub(crate) fn is_mine(view: &View, slot: u16) -> bool {
    dcache_protocol::Slot::new(slot).is_some_and(|slot| view.is_mine(slot))
}

/// Returns whether the encoded request's command name could be that of a script, function or forwarded transaction.
fn may_be_script(bytes: &[u8]) -> bool {
    let arg = bytes.splitn(3, |byte| *byte == b'\n').nth(2).unwrap_or_default();
    let is = |name: &[u8]| arg.len() >= name.len() && arg[..name.len()].eq_ignore_ascii_case(name);
    is(b"ev") || is(b"fc") || is(PeerCommand::Exec.word())
}

/// The outcome of a job that ran a forwarded request.
#[derive(Debug)]
pub enum Settled {
    /// The status, reply and commit waits to return to the peer.
    Replied(DataStatus, Vec<u8>, Vec<CommitWait>),
    /// This job must be run in place of the original.
    Again(Arc<Job>),
}

impl Node {
    /// Returns the outcome of a job from [`Node::serve_peer`]. Call it only after the job's result has been set.
    pub fn settled(&self, job: &Job) -> Settled {
        let fails = |error: WireError| {
            let mut out = Vec::new();
            Reply::new(&mut out, Version::Resp2).error(&error);
            Settled::Replied(DataStatus::Replied, out, Vec::new())
        };
        match job.reply.take() {
            JobState::Finished(made) => Settled::Replied(DataStatus::Replied, made.bytes, made.commit_waits),
            JobState::Refused(WireError::NotServing | WireError::NoLease) | JobState::Waiting | JobState::Granted => {
                Settled::Replied(DataStatus::NotOwner, Vec::new(), Vec::new())
            }
            JobState::Refused(error) => fails(error),
            JobState::Busy(text) => fails(busy(text)),
        }
    }
}
