//! Gateway support for scripts: waits for local script jobs, and fetches scripts that only other nodes have cached.
//!
//! ```text
//! EVAL with local keys  ─► a job for the script threads ─► the reply keeps its position in the client's pipeline
//! EVALSHA, not cached   ─► all other nodes are asked for the source ─► found: run as EVAL; otherwise NOSCRIPT
//! ```

use super::apply_barrier::await_applied;
use super::coroutine::{Coroutine, Traits};
use super::{CompletedReply, ForwardError, Origin, PendingReply, RETRY_INTERVAL, ReplyPlan, own_request};
use crate::job::{EncodedRequest, Job, JobState, Kind};
use crate::memcached;
use crate::node::Node;
use crate::route::{self, Route};
use crate::script::cache::{self, Sum};
use crate::script::functions::NOT_FOUND;
use crate::script::run::NOSCRIPT;
use crate::transaction::{self, with_args};
use dcache_cluster::metadata::libraries;
use dcache_commands::{self as command, InternalFlags, Routing};
use dcache_protocol::error::{DID_NOT_RUN, WireError};
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::Arc;
use std::time::Duration;

/// A job on this node.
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

impl PendingReply {
    pub(crate) fn script(origin: Origin, job: Arc<Job>, barrier: bool) -> PendingReply {
        PendingReply { barrier, ..PendingReply::new(origin, ReplyPlan::Script(Running { job })) }
    }

    /// Waits for pipelined requests. The pending reply has no reply of its own.
    pub(crate) fn pipeline(origin: Origin, job: Arc<Job>) -> PendingReply {
        PendingReply { barrier: true, ..PendingReply::new(origin, ReplyPlan::Pipeline(job)) }
    }

    /// Returns whether [`PendingReply::finish`] can be called as soon as the sub-requests complete, because no script
    /// job is pending.
    pub fn is_ready(&self) -> bool {
        self.job().is_none_or(|job| job.reply.is_settled())
    }

    /// Returns whether the request waits for replicas, which can take indefinitely.
    pub fn waits_for_replicas(&self) -> bool {
        matches!(&self.plan, ReplyPlan::Coroutine(coroutine) if coroutine.peers.traits.waits_for_replicas)
    }

    /// Returns the job that must run before the reply, if any. Pass it to [`Node::submit`].
    pub fn job(&self) -> Option<&Arc<Job>> {
        match &self.plan {
            ReplyPlan::Script(running) => Some(&running.job),
            ReplyPlan::Pipeline(job) => Some(job),
            ReplyPlan::Detour(detour) => Some(&detour.job),
            ReplyPlan::Coroutine(coroutine) => coroutine.job.as_ref(),
            _ => None,
        }
    }
}

/// Additional timeout for a forwarded script. If the script runs longer, its outcome is reported as unconfirmed.
pub(super) const EXTRA_TIMEOUT: Duration = Duration::from_secs(60);

impl CompletedReply<'_> {
    pub(super) fn settle_script(
        &self,
        running: Running,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        let Running { job } = running;
        let result = match self.node.result_of(self.origin.worker, &job) {
            Ok(result) => result,
            Err(again) => return Ok(Some(PendingReply::script(self.origin, again, true))),
        };

        match result {
            JobState::Finished(made) => {
                if is_unknown(&made.bytes)
                    && let Some(pending_reply) = self.search(&job)
                {
                    return Ok(Some(pending_reply));
                }

                // `CONFIG SET` can also change the cluster metadata, so it needs the apply barrier too.
                let needs_consensus =
                    self.origin.command.routing == Routing::Proposed || self.origin.command.name == "config|set";
                let is_spread = needs_consensus && !made.bytes.starts_with(b"-");
                let reply = match self.origin.is_memcached {
                    true => memcached::memlimit_reply(&made.bytes).as_bytes().to_vec(),
                    false => made.bytes,
                };
                if is_spread {
                    return Coroutine::reply(self.node, self.origin, Traits::default(), out, async |peers| {
                        await_applied(peers).await;
                        Ok(reply)
                    });
                }

                out.extend_from_slice(&reply);
                out.commit_waits = made.commit_waits;
                Ok(None)
            }
            JobState::Refused(why @ (WireError::NotServing | WireError::NoLease)) => {
                if self.node.now().saturating_sub(self.origin.started) >= self.node.failure_timeout().gateway_retry() {
                    let reason = format!("Hash slot is changing hands: the request {DID_NOT_RUN}");
                    return Err(if why == WireError::NoLease { why } else { WireError::TryAgain { reason } });
                }

                if let Kind::Parked(_) = job.kind {
                    let sub_requests = vec![self.origin.encoded_sub_request(self.view.me, job.request().bytes.clone())];
                    return Ok(Some(
                        PendingReply { sub_requests, ..PendingReply::new(self.origin, ReplyPlan::Whole) }
                            .with_barrier(RETRY_INTERVAL),
                    ));
                }
                self.replan(job.request().clone()).map(Some)
            }
            JobState::Refused(error) => Err(error),
            JobState::OutOfOrder => Ok(Some(self.replan(job.request().clone())?.with_barrier(Duration::ZERO))),
            JobState::Waiting | JobState::Pipelined(_) => Err(WireError::NotServing),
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

    fn replan(&self, request: EncodedRequest) -> Result<PendingReply, WireError> {
        let origin = self.retried();
        let database = origin.context.database;
        let request = EncodedRequest { context: request.context.with_database(database), ..request };
        let replanned = with_args(&request.bytes, |args| {
            let is_exec = args.get(0).and_then(PeerCommand::of) == Some(PeerCommand::Exec);
            let command = if is_exec { &*transaction::ROW } else { command::resolve(args)? };
            let database_and_slot = (database, command.first_key(args).map(|key| self.view.slot_in(database, key)));
            let is_tracked = request.tracks && !request.is_one_slot && command.routing == Routing::Script;
            let route = match is_exec || is_tracked {
                true => Route::Local,
                false => {
                    route::route(self.view, ListenerKind::Gateway, command, args, database_and_slot, self.node.now())?
                }
            };
            if let Route::Remote(to) = route {
                let origin = Origin { command: if is_exec { command } else { origin.command }, ..origin };
                return Ok(PendingReply::whole(origin, to, args).may_take_long(true));
            }
            // A transaction from the cluster port follows its slot, as a script does.
            let request = EncodedRequest { is_one_slot: request.is_one_slot && !is_exec, ..request.clone() };
            Ok(PendingReply::script(origin, Job::of(self.node, self.view, request, command, args), true))
        });
        Ok(replanned.unwrap_or(Err(WireError::Syntax))?.with_barrier(RETRY_INTERVAL))
    }

    /// Asks all other nodes for the source of a script after a `NOSCRIPT` reply.
    fn search(&self, job: &Job) -> Option<PendingReply> {
        self.search_for(job.request().clone())
    }

    pub(super) fn search_for(&self, request: EncodedRequest) -> Option<PendingReply> {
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
        let plan = ReplyPlan::Search(Box::new(ScriptSearch { sum, request }));
        (!sub_requests.is_empty() || is_here).then(|| PendingReply {
            sub_requests,
            barrier: true,
            ..PendingReply::new(origin, plan)
        })
    }

    pub(super) fn settle_search(
        &self,
        search: ScriptSearch,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
    ) -> Result<Option<PendingReply>, WireError> {
        let text_of = |reply: &Vec<u8>| match parse_value(reply, &Limits::default()) {
            Ok(Some((Value::Bulk(text), _))) if cache::sum_of(&text) == search.sum => Some(text),
            _ => None,
        };
        let here = self.node.scripts.cache.lock().find(&search.sum).map(|script| script.text.to_vec());
        let Some(text) = here.or_else(|| replies.iter().flatten().find_map(text_of)) else {
            Reply::new(out, self.origin.context.version).error(&NOSCRIPT);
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
            .map(|pending_reply| Some(PendingReply { delay: Duration::ZERO, ..pending_reply }))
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
