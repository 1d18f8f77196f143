//! Retry policy for sub-requests.
//!
//! A sub-request that did not run is planned again. One that may have run is resent only if it is a read that is safe to
//! repeat (`command/repeats.rs`), and if the client has sent no write to its keys since, which it could see. Any other
//! failure becomes an error for the client. `merge.rs` combines the successful replies.
//!
//! Once a part of a request may have run, no error claims that the request did not.

use super::admit::admit_and_serve;
use super::serve::Served;
use super::split::Split;
use super::{
    ForwardError, Fragment, FragmentReply, Origin, PendingReply, RETRY_INTERVAL, ReplyPlan, SubRequest, merge,
    own_request, scripts,
};
use crate::job::EncodedRequest;
use crate::node::Node;
use crate::round::tasks::RoundContext;
use crate::route::{self, Route};
use crate::transaction::with_args;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_commands::{Merge, keys_of};
use dcache_protocol::NodeId;
use dcache_protocol::error::{DID_NOT_RUN, WireError, denies_running};
use dcache_protocol::namespace::{DATABASES, PINNED};
use dcache_protocol::peer::DataStatus;
use dcache_protocol::resp::parse::{Limits, Parser};
use dcache_replication::commit_wait::NOT_CONFIRMED_READ;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::order::InProgress;
use dcache_state::view::View;
use std::collections::BTreeSet;
use std::time::Duration;

/// Context for processing the replies to a pending reply.
pub(super) struct CompletedReply<'a> {
    pub(super) node: &'a Node,
    pub(super) view: &'a View,
    pub(super) sub_requests: &'a [SubRequest],
    pub(super) origin: Origin,
    /// See [`PendingReply::is_follower`].
    pub(super) is_follower: bool,
    /// See [`PendingReply::is_overtaken`].
    pub(super) is_overtaken: bool,
}

impl CompletedReply<'_> {
    pub(super) fn settle_whole(
        &self,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        match replies.into_iter().next().unwrap_or(Err(ForwardError::Unreachable)) {
            // The other node has not yet applied a function library that was committed before this request.
            Ok(reply) if self.knows_function(&reply) => self.retry_whole(out),
            Ok(reply) => {
                if scripts::is_unknown(&reply)
                    && let Some(search) = self.search_for(self.script_request())
                {
                    return Ok(Some(search));
                }

                // Adopting the buffer saves copying a large value.
                if out.is_empty() && out.capacity() < reply.len() {
                    out.bytes = reply;
                } else {
                    out.extend_from_slice(&reply);
                }
                Ok(None)
            }
            Err(error) if self.may_retry(0, error) => self.retry_whole(out),
            Err(error) => Err(self.explain(0, error)),
        }
    }

    fn retry_whole(&self, out: &mut ReplyBuffer) -> Result<Option<PendingReply>, WireError> {
        let request = &self.sub_requests[0].request;
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, request);
        let origin = self.retried();
        let Origin { command, worker, context, .. } = origin;
        let database = context.database;
        let database_and_slot = (database, command.first_key(args).map(|key| self.view.slot_in(database, key)));
        match route::route(self.view, ListenerKind::Gateway, command, args, database_and_slot, self.node.now())? {
            Route::Remote(to) => {
                let takes_long = !self.sub_requests[0].extra_timeout.is_zero();
                Ok(Some(PendingReply::whole(origin, to, args).may_take_long(takes_long).with_barrier(self.delay())))
            }
            _ => {
                let cx = RoundContext::new(self.node, self.view, worker);
                let header = origin.header();
                Ok(match admit_and_serve(&cx, (header, true), request, out) {
                    Served::Later(job) => Some(PendingReply::script(origin, job, true)),
                    Served::Now(DataStatus::Replied) => None,
                    Served::Now(DataStatus::NotOwner) => Some(self.retry_whole_locally()),
                })
            }
        }
    }

    fn retry_whole_locally(&self) -> PendingReply {
        let sub_requests = vec![self.readdress_to_self(0)];
        PendingReply {
            sub_requests,
            barrier: true,
            delay: RETRY_INTERVAL,
            ..PendingReply::new(self.retried(), ReplyPlan::Whole)
        }
    }

    /// Readdresses a sub-request to this node, which owns its slot but cannot serve it yet. This causes another retry.
    pub(super) fn readdress_to_self(&self, sub_request: usize) -> SubRequest {
        SubRequest { to: self.view.me, ..self.sub_requests[sub_request].clone() }
    }

    pub(super) fn settle_split(
        &self,
        merge: Merge,
        fragments: Vec<Fragment>,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        let mut replies: Vec<Option<Result<Vec<u8>, ForwardError>>> = replies.into_iter().map(Some).collect();
        let held = std::mem::take(&mut out.commit_waits);
        let origin = self.retried();
        let mut again =
            Split { origin, is_again: true, sub_requests: Vec::new(), fragments: Vec::new(), commit_waits: held };
        let mut delay = self.delay();

        for fragment in fragments {
            let index = match fragment.reply {
                FragmentReply::Have(reply) => {
                    again.fragments.push(Fragment { places: fragment.places, reply: FragmentReply::Have(reply) });
                    continue;
                }
                FragmentReply::OfSubRequest(index) => index,
            };

            let reply = replies.get_mut(index).and_then(Option::take).unwrap_or(Err(ForwardError::Unreachable));
            match reply {
                Ok(reply) => {
                    again.fragments.push(Fragment { places: fragment.places, reply: FragmentReply::Have(reply) })
                }
                Err(error) if self.may_retry(index, error) => {
                    let mut parser = Parser::new(Limits::default());
                    let args = own_request(&mut parser, &self.sub_requests[index].request);
                    if again.add(self.node, self.view, args, &fragment.places)? {
                        delay = RETRY_INTERVAL;
                    }
                }
                Err(error) => return Err(self.explain(index, error)),
            }
        }

        if again.sub_requests.is_empty() {
            let fragments: Vec<(&[usize], &[u8])> =
                again.fragments.iter().filter_map(Fragment::completed_reply).collect();
            merge::merged(merge, &fragments, self.origin.context.version, out)?;
            out.commit_waits = again.commit_waits;
            return Ok(None);
        }
        Ok(Some(again.into_pending_reply(merge).with_barrier(delay)))
    }

    /// Converts the pending reply's only sub-request to an `EncodedRequest`, so that it can run as a job on a local
    /// script thread.
    fn script_request(&self) -> EncodedRequest {
        let bytes = self.sub_requests.first().map(|sub_request| sub_request.request.clone()).unwrap_or_default();
        let context = self.origin.context;
        EncodedRequest { permissions: self.view.users.of_scripts(context.user), ..EncodedRequest::new(context, bytes) }
    }

    /// Returns whether a sub-request that failed with `error` can be retried.
    fn may_retry(&self, sub_request: usize, error: ForwardError) -> bool {
        let Some(sub_request) =
            self.sub_requests.get(sub_request).filter(|sub_request| !sub_request.request.is_empty())
        else {
            return false;
        };
        if !(self.has_time() || (self.is_follower && error == ForwardError::NotOwner)) {
            return false;
        }

        match error {
            ForwardError::NotOwner => true,
            ForwardError::Unreachable => self.is_replicated(sub_request),
            ForwardError::LinkLost | ForwardError::TimedOut => {
                (self.may_repeat(sub_request) || is_broken(Rule::WritesRunOnce)) && self.is_replicated(sub_request)
            }
            ForwardError::Overloaded | ForwardError::TooLarge => false,
        }
    }

    pub(super) fn has_time(&self) -> bool {
        self.origin.has_time(self.node)
    }

    fn may_repeat(&self, sub_request: &SubRequest) -> bool {
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, &sub_request.request);
        !self.is_overtaken && self.origin.command.may_repeat(args)
    }

    /// Returns whether the sub-request's partition has a replica that could be promoted.
    fn is_replicated(&self, sub_request: &SubRequest) -> bool {
        let mut parser = Parser::new(Limits::default());
        let args = own_request(&mut parser, &sub_request.request);
        let first = self.origin.command.first_key(args).map(|key| self.view.slot_in(self.origin.context.database, key));
        first.is_some_and(|slot| self.view.metadata.of_slot(slot).is_replicated())
    }

    /// Returns the retry delay, which is zero if the view has changed since the last attempt.
    fn delay(&self) -> Duration {
        if self.view.epoch() == self.origin.epoch { RETRY_INTERVAL } else { Duration::ZERO }
    }

    pub(super) fn retried(&self) -> Origin {
        self.origin.planned_with(self.view)
    }

    pub(super) fn explain(&self, sub_request: usize, error: ForwardError) -> WireError {
        let id = self.sub_requests.get(sub_request).map(|sub_request| sub_request.to);
        explain(self.view, id, error, self.origin.command.may_write())
    }
}

impl PendingReply {
    /// Returns whether this is a read, and the client has sent a write to one of its keys since.
    #[cold]
    pub(super) fn reads_later_write(&self, node: &Node, underway: &InProgress) -> bool {
        let Origin { command, context, .. } = self.origin;
        if !command.is_read() || !matches!(self.plan, ReplyPlan::Whole | ReplyPlan::Split { .. }) {
            return false;
        }

        let mut keys = BTreeSet::new();
        for sub_request in &self.sub_requests {
            with_args(&sub_request.request, |args| {
                keys.extend(keys_of(command, args).map(|key| node.engine().hash(context.database, key)));
            });
        }
        underway.is_overtaken(&keys)
    }

    /// Records whether one of the failed sub-requests may have run.
    #[cold]
    pub(super) fn note_unanswered(&mut self, replies: &[Result<Vec<u8>, ForwardError>]) {
        // The sub-requests of other plans are not the client's command, or are never resent.
        let sends_command = matches!(self.plan, ReplyPlan::Whole | ReplyPlan::Split { .. } | ReplyPlan::InOrder(_));
        let is_unanswered =
            replies.iter().any(|reply| matches!(reply, Err(ForwardError::LinkLost | ForwardError::TimedOut)));

        self.origin.may_have_run |= sends_command && is_unanswered;
    }
}

impl Origin {
    /// Returns whether the retry window is still open.
    pub(super) fn has_time(&self, node: &Node) -> bool {
        let waited = node.now().saturating_sub(self.started);
        !node.busy_nodes().has_timed_out(None, waited, node.failure_timeout().gateway_retry())
    }

    /// Returns the origin for another attempt, which is planned with `view`.
    pub(super) fn planned_with(self, view: &View) -> Origin {
        // The database may have been pinned or unpinned since the last attempt.
        let database = view.database(self.context.database % DATABASES);
        Origin { context: self.context.with_database(database), epoch: view.epoch(), ..self }
    }

    /// Replaces the reply at `out[start..]` if it is an error which implies that the request did not run.
    #[cold]
    pub(super) fn keep_outcome_unknown(&self, out: &mut ReplyBuffer, start: usize) {
        debug_assert!(self.may_have_run, "any other request keeps its error");

        let Some(error) = out[start..].strip_prefix(self.error_prefix()) else { return };
        let truth = match self.command.may_write() {
            true if !error.starts_with(b"TIMEOUT ") => {
                WireError::NotConfirmed { reason: "one part got no reply and may have run, and another failed".into() }
            }
            false if denies_running(error) => failed_repeat(),
            _ => return,
        };

        out.truncate(start);
        self.write_error(&truth, out);
    }

    /// Returns whether to close the connection instead of sending `error`, which may come from another node.
    #[cold]
    pub(super) fn hangs_up_on(&self, error: &[u8]) -> bool {
        if self.is_own || self.is_silent {
            return false;
        }

        // The code alone is not enough, because a script can return an error of its own with it.
        let is_of_write = error.starts_with(b"-TIMEOUT the write is not confirmed");
        if self.command.hangs_up_if_unknown() {
            // A script that has read an unconfirmed value may also have written to an eventual namespace.
            return is_of_write || error == NOT_CONFIRMED_READ;
        }

        // Clients of a pinned database treat it as a single server. They can recover from a lost connection, but an
        // error reply would abort their work.
        is_of_write && self.context.database & PINNED != 0
    }
}

/// Returns the error for a read that could not be repeated after one of its attempts got no reply.
pub(crate) fn failed_repeat() -> WireError {
    WireError::ClusterDown { reason: "Hash slot not served: one attempt got no reply, and no node took over".into() }
}

/// Returns the client's error for a request that got no reply from node `id`.
pub(crate) fn explain(view: &View, id: Option<NodeId>, error: ForwardError, may_write: bool) -> WireError {
    let name = match id.and_then(|id| view.node(id)) {
        Some(node) => node.name.clone(),
        None => id.map_or_else(String::new, |id| id.to_string()),
    };

    match error {
        ForwardError::NotOwner => WireError::TryAgain {
            reason: format!("Hash slot is changing hands: node {name} {DID_NOT_RUN} the request"),
        },
        ForwardError::Overloaded => WireError::TryAgain {
            reason: format!("too many requests are queued for node {name}: it {DID_NOT_RUN} this one"),
        },
        ForwardError::TooLarge => WireError::ReplyTooLarge,
        ForwardError::Unreachable => WireError::ClusterDown {
            reason: format!("Hash slot not served: node {name} cannot be reached and {DID_NOT_RUN} the request"),
        },
        ForwardError::LinkLost if may_write => {
            WireError::NotConfirmed { reason: format!("the connection to node {name} was lost before it replied") }
        }
        ForwardError::TimedOut if may_write => {
            WireError::NotConfirmed { reason: format!("node {name} did not reply in time") }
        }
        ForwardError::LinkLost => WireError::ClusterDown {
            reason: format!("Hash slot not served: the connection to node {name} was lost, outcome unknown"),
        },
        ForwardError::TimedOut => WireError::ClusterDown {
            reason: format!("Hash slot not served: node {name} did not reply in time, outcome unknown"),
        },
    }
}
