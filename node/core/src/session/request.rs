//! The general request path: routes one request, runs or forwards it, and handles the outcome.
//!
//! Special client modes are in `modes.rs`, transactions in `transaction.rs`, and blocking commands in `blocking.rs`.

use super::blocking;
use crate::blocking::Blocked;
use crate::gateway::coroutine::{Coroutine, Peers, Traits};
use crate::gateway::replica_wait;
use crate::gateway::{self, Origin, PendingReply, disk_wait, receipt, watched};
use crate::handlers::ClientState;
use crate::handlers::config::needs_consensus;
use crate::handlers::run::{CallSite, Invocation, RunMode};
use crate::node::Node;
use crate::route::{self, Route};
use crate::session::batch::ParsedRequest;
use dcache_commands::{self as command, Command, InternalFlags, Renames, Routing};
use dcache_keyspace::KeyPlace;
use dcache_protocol::Slot;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::disk_writes::Until;
use dcache_replication::reply_buffer::{Checkpoint, ReplyBuffer};
use dcache_state::access::AccessChecks;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::traced::TracedRequest;
use dcache_state::monitoring::stats::{CommandOutcome, WorkerStats};
use dcache_state::sub_request::{Broadcast, ReplyPolicy};
use dcache_state::view::{Owner, View};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A client's request that is about to run.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) node: &'a Node,
    pub(super) view: &'a View,
    pub(super) stats: &'a WorkerStats,
    pub(super) listener_kind: ListenerKind,
    pub(super) worker: usize,
    pub(super) args: Args<'a>,
    pub(super) parsed: &'a ParsedRequest,
    pub(super) started: Duration,
    /// Time the request was queued before `started`.
    pub(super) queue: Duration,
    pub(super) now_ms: u64,
}

pub(super) enum Executed {
    Replied {
        command: &'static Command,
        outcome: CommandOutcome,
    },
    /// Like `Replied`, the request has run and has its reply, but it also has a trace span.
    Traced {
        command: &'static Command,
        outcome: CommandOutcome,
        request: Box<TracedRequest>,
    },
    /// The request was queued for `EXEC`, which counts it when it runs.
    Queued,
    /// The request matches no entry in the command table.
    Refused,
    Forwarded(Box<PendingReply>),
    /// The command found no data, and the client blocks.
    Blocked(Blocked),
    /// Nothing ran, because the slot is moving or this node has no lease.
    NotServing(WireError),
    /// Nothing ran, because another request holds one of the keys. The client will be woken.
    Waiting,
}

impl Request<'_> {
    /// Runs an admitted request. Inlining is forced because a call costs 15 instructions per request.
    #[inline(always)]
    pub(super) fn execute_now(&self, state: &mut ClientState, out: &mut ReplyBuffer) -> Executed {
        let start = out.checkpoint();
        let mut executed = self.run(state, out);
        if let Some(command) = self.parsed.command.filter(|command| command.internal_flags.has(InternalFlags::AUDITED))
        {
            self.audit(command, state, &mut executed);
        }

        if matches!(executed, Executed::NotServing(_)) {
            if let Some(mode) = state.tracking.as_mut().filter(|mode| mode.tracks_request) {
                mode.opt_in();
            }
            out.rollback(start);
            return executed;
        }
        if matches!(executed, Executed::Replied { outcome: CommandOutcome::Failed, .. }) {
            out.hold_as_one(start);
        }

        if self.is_silent(state) && !matches!(executed, Executed::Forwarded(_)) {
            out.rollback(start);
        }
        state.replies = state.replies.after_request();
        executed
    }

    /// Returns whether the reply is suppressed. Subscription confirmations are push messages and are always sent.
    fn is_silent(&self, state: &ClientState) -> bool {
        state.replies.is_silent() && !self.parsed.command.is_some_and(|command| command.name.ends_with("subscribe"))
    }

    /// Checks the client's permissions and mode, routes the request, and runs or forwards it.
    pub(super) fn run(&self, state: &mut ClientState, out: &mut ReplyBuffer) -> Executed {
        let Some(command) = self.parsed.command else {
            if let Some(transaction) = state.transaction.as_mut().filter(|transaction| transaction.is_open) {
                transaction.has_failed = true;
            }
            return self.refuse(state, out);
        };

        if !matches!(state.access.limits, AccessChecks::None)
            && let Some(executed) = self.check_permissions(command, state, out)
        {
            return executed;
        }
        if state.is_special
            && let Some(executed) = self.before_special(command, state, out)
        {
            return executed;
        }

        if let Some(client) = &state.client {
            client.command.store(u32::from(command.id) + 1, Relaxed);
        }

        let first = self.place(command, state).map(|place| place.slot);
        let target = (state.context.database, first);
        let route = match self.choose_route(command, target, state, out) {
            ControlFlow::Continue(route) => route,
            ControlFlow::Break(executed) => return executed,
        };

        state.note_writes(self.node, self.view, command, self.args, target);
        if blocking::may_wait(command, self.args, route) {
            return self.run_or_wait(command, route, state, out);
        }

        let start = out.checkpoint();
        let result = self.dispatch(command, route, state, out);
        self.node.wake_blocked(self.view, self.worker, &mut state.ready);

        let executed = match result {
            Ok(None) => Executed::Replied { command, outcome: CommandOutcome::Replied },
            Ok(Some(pending_reply)) => {
                self.stats.forwarded.add(pending_reply.sub_requests.len() as u64);
                Executed::Forwarded(Box::new(pending_reply))
            }
            Err(error) => self.reply_error(command, error, state, out),
        };

        if state.access.login_delay.is_some() {
            return self.delay_login(executed, state, out, start);
        }
        executed
    }

    /// Routes the request. Breaks with the outcome if a local replica has served it, or if it was rejected.
    #[inline(always)]
    fn choose_route(
        &self,
        command: &'static Command,
        target: (u16, Option<Slot>),
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> ControlFlow<Executed, Route<'_>> {
        let route = match route::route(self.view, self.listener_kind, command, self.args, target, self.started) {
            Ok(route @ (Route::Remote(_) | Route::Split(_) | Route::Together))
                if state.reads_replicas || self.node.replication().allows_replica_reads() =>
            {
                match self.read_nearby(command, route, state, out) {
                    Some(executed) => return ControlFlow::Break(executed),
                    None => route,
                }
            }
            Ok(route) => route,
            Err(error) => match self.replica_read_partition(command, state) {
                Some(partition) if self.read_from_replica(command, state, partition, out) => {
                    return ControlFlow::Break(Executed::Replied { command, outcome: CommandOutcome::Replied });
                }
                // Forward instead of redirecting on the cluster port, because the client chose this replica
                // deliberately. That includes strong reads, which only the primary serves.
                partition => {
                    let has_chosen_replica = partition.is_some() || (state.reads_replicas && command.is_read());
                    let owner = match error {
                        WireError::Moved { slot, .. } if has_chosen_replica => Some(self.view.owner(slot)),
                        _ => None,
                    };

                    match owner {
                        Some(Owner::Other(owner)) => Route::Remote(owner),
                        _ => return ControlFlow::Break(self.reject(command, &error, state, out)),
                    }
                }
            },
        };

        ControlFlow::Continue(route)
    }

    /// Runs the request on this node, or returns the pending reply that will produce its reply.
    #[inline(always)]
    fn dispatch(
        &self,
        command: &'static Command,
        route: Route<'_>,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        match route {
            _ if matches!(command.routing, Routing::Broadcast | Routing::Stats | Routing::Clients)
                && !needs_consensus(command, self.args, self.view.metadata.level) =>
            {
                self.run_and_broadcast(command, state, out)
            }
            _ if command.routing == Routing::WaitForReplicas && self.view.has_replicas() => {
                let origin = self.origin(command, state);
                replica_wait::wait(self.node, self.view, origin, &mut state.written, self.args, out)
            }
            _ if command.internal_flags.has(InternalFlags::FREEZES)
                && let Err(error) = gateway::snapshot::check_level(self.view) =>
            {
                Err(error)
            }
            _ if command.routing == Routing::Named => {
                let permissions = match &state.access.limits {
                    AccessChecks::Permissions(permissions) => Some(Arc::clone(permissions)),
                    AccessChecks::None | AccessChecks::Login => None,
                };
                gateway::snapshot::read(self.node, self.origin(command, state), permissions, self.args, out)
            }
            Route::Local if matches!(command.routing, Routing::Script | Routing::Proposed | Routing::Broadcast) => {
                Ok(Some(self.job(command, state)))
            }
            Route::Local if self.node.needs_round(self.view, command, self.args, state.context.database) => {
                Ok(Some(self.job(command, state)))
            }
            Route::Local if command.may_await_disk() => {
                if command.name == "waitaof" && self.node.replication().write_log.is_of_member() {
                    let origin = self.origin(command, state);
                    return replica_wait::wait_for_logs(
                        self.node,
                        self.view,
                        origin,
                        &mut state.written,
                        self.args,
                        out,
                    );
                }

                let start = out.checkpoint();
                state.disk_wait = None;
                self.invocation(command, state, RunMode::Standalone).run(state, out)?;
                self.await_disk(command, state, out, start)
            }
            Route::Local => self.invocation(command, state, RunMode::Standalone).run(state, out).map(|()| None),
            _ if self.is_tracked_script(command, state) => {
                Ok(Some(self.job(command, state).with_barrier(Duration::ZERO)))
            }
            Route::Remote(node) => Ok(Some(PendingReply::whole(self.origin(command, state), node, self.args))),
            Route::Split(_) | Route::Sequential => Ok(Some(self.job(command, state))),
            Route::Everywhere(gather) if gateway::is_atomic(self.view, command, gather) => {
                Ok(Some(self.job(command, state)))
            }
            Route::Everywhere(gather) => {
                gateway::everywhere(self.node, self.origin(command, state), gather, self.args, out)
            }
            Route::Together => {
                route::to_main_owner(self.view, command, self.args, state.context.database).map(|route| match route {
                    Route::Remote(node) => {
                        Some(PendingReply::whole(self.origin(command, state), node, self.args).may_take_long(true))
                    }
                    _ => Some(self.job(command, state)),
                })
            }
        }
    }

    /// Returns the pending reply that replaces the reply at `start`, if the command has left an event to wait for.
    fn await_disk(
        &self,
        command: &'static Command,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
        start: Checkpoint,
    ) -> Result<Option<PendingReply>, WireError> {
        let Some(wait) = state.disk_wait.take() else { return Ok(None) };
        out.rollback(start);
        let origin = self.origin(command, state);
        Coroutine::reply(self.node, origin, Traits::default(), out, async move |peers| {
            disk_wait::await_disk(peers, *wait).await
        })
    }

    /// Handles an error from running the command: writes it as the reply, unless the request must be retried.
    #[cold]
    pub(super) fn reply_error(
        &self,
        command: &'static Command,
        error: WireError,
        state: &mut ClientState,
        out: &mut Vec<u8>,
    ) -> Executed {
        if matches!(error, WireError::NotServing | WireError::NoLease) {
            return Executed::NotServing(error);
        }
        self.fail(&error, state, out);
        Executed::Replied { command, outcome: CommandOutcome::Failed }
    }

    /// Runs a command locally, and returns a pending reply if other nodes must be contacted before the reply.
    fn run_and_broadcast(
        &self,
        command: &'static Command,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        if command.internal_flags.has(InternalFlags::EXEC)
            && state.transaction.as_ref().is_some_and(|transaction| transaction.is_open)
        {
            return self.run_transaction(command, state, out);
        }

        if self.listener_kind == ListenerKind::Cluster
            && let Some(key) = command.first_key(self.args)
            && (command.flags.has(command::Flags::PUBSUB) || !self.view.is_pinned(key))
            && let slot = dcache_protocol::slot_of(key)
            && let Owner::Other(node) = self.view.owner(slot)
        {
            // The slot has just moved. Redirect instead of forwarding, because the command applies to this connection.
            return Err(WireError::Moved { slot, address: format!("{}:{}", node.host, node.port) });
        }

        let checkpoint = out.checkpoint();
        let start = out.len();
        state.disk_wait = None;
        self.invocation(command, state, RunMode::Unowned).run(state, out)?;

        if let Some(pending_reply) = self.await_disk(command, state, out, checkpoint)? {
            return Ok(Some(pending_reply));
        }

        if let Some(watch_request) = state.watch_request.take() {
            // The waits refer to the discarded reply. No value has been read, so the next one needs none.
            out.rollback(checkpoint);
            let watch = async move |peers: &Peers| watched::watch(peers, *watch_request).await;
            return Coroutine::reply(self.node, self.origin(command, state), Traits::default(), out, watch);
        }

        if let Some(invalidates) = state.invalidates.take() {
            let reply = out.split_off(start);
            let pending_reply =
                PendingReply::invalidate(self.node, self.view, self.origin(command, state), invalidates)?;
            if pending_reply.is_none() {
                out.extend_from_slice(&reply);
                let written = self.node.replication().disk_writes.wait(Until::Written, start..out.len());
                out.commit_waits.extend(written);
            }
            return Ok(pending_reply);
        }

        if let Some(awaited) = state.awaited.take() {
            let reply = out.split_off(start);
            let traits = receipt::traits(awaited.purpose);
            let wait = async move |peers: &Peers| receipt::await_receipt(peers, *awaited, reply).await;
            return Coroutine::reply(self.node, self.origin(command, state), traits, out, wait);
        }

        if command.routing == Routing::Stats {
            state.broadcast = self.request_cluster_stats();
        }
        let Some(broadcast) = state.broadcast.take() else { return Ok(None) };
        let reply = out.split_off(start);
        Ok(Some(PendingReply::notify(self.origin(command, state), *broadcast, reply)))
    }

    /// Returns a broadcast of this request to all other live nodes, if the client should get cluster-wide statistics.
    fn request_cluster_stats(&self) -> Option<Box<Broadcast>> {
        if self.listener_kind != ListenerKind::Gateway {
            return None;
        }
        self.view.broadcast(&self.args.encoded(), ReplyPolicy::Stats)
    }

    pub(super) fn reject(
        &self,
        command: &'static Command,
        error: &WireError,
        state: &mut ClientState,
        out: &mut Vec<u8>,
    ) -> Executed {
        state.note_refused(command);
        self.fail(error, state, out);
        Executed::Replied { command, outcome: CommandOutcome::Rejected }
    }

    /// Fails a request whose slot stayed unavailable until the timeout. The request does not run.
    pub(super) fn give_up(&self, why: &WireError, state: &mut ClientState, out: &mut Vec<u8>) {
        let start = out.len();
        if let Some(command) = self.parsed.command {
            state.note_refused(command);
        }
        self.fail(why, state, out);
        if self.is_silent(state) {
            out.truncate(start);
        }
        state.replies = state.replies.after_request();
    }

    #[cold]
    pub(super) fn keep_sampled(&self, state: &ClientState, weight: u32, reply: &[u8]) {
        let Some(command) = self.parsed.command else { return };
        let key = command.first_key(self.args).map(|key| (state.context.database, key));
        let sampled = self.node.sampled(self.view, weight, key, state.context.client, self.parsed.bytes());
        self.node.sampler.worker(self.worker).keep(sampled.on_reply(command, reply));
    }

    /// Prepares to run the request on this node.
    #[inline]
    pub(super) fn invocation(&self, command: &'static Command, state: &ClientState, mode: RunMode) -> Invocation<'_> {
        let Request { node, view, worker, listener_kind, started, now_ms, .. } = *self;
        let site = CallSite { node, view, worker, listener_kind, now: started, now_ms };
        Invocation::new(site, command, self.args, state.context.database, self.place(command, state), mode)
    }

    /// Rejects a request that matches no entry in the command table.
    fn refuse(&self, state: &mut ClientState, out: &mut Vec<u8>) -> Executed {
        let renames = if state.is_own { &Renames::default() } else { &self.node.config.renames };
        let name = self.args.get(0).unwrap_or_default();
        let named = renames.lookup(name);

        // Redis treats the `DEBUG` subcommand as an argument, so a permission error takes precedence.
        if let Some(debug) = named.filter(|row| row.name == "debug")
            && let Some(executed) = self.check_permissions(debug, state, out)
        {
            return executed;
        }

        self.stats.refused.add(1);
        if let Err(error) = renames.resolve(self.args) {
            let is_exec = named.is_some_and(|row| row.name == "exec");
            let error = if is_exec {
                state.end_transaction();
                let text = error.to_string();
                let why = text.trim_start_matches("ERR ");
                WireError::Other(format!("EXECABORT Transaction discarded because of: {why}"))
            } else {
                error
            };
            self.fail(&error, state, out);
        }

        // A browser sends these if a web page points it at this port. Redis also closes the connection.
        state.closing |= [&b"post"[..], b"host:"].iter().any(|http| name.eq_ignore_ascii_case(http));
        Executed::Refused
    }

    /// Returns the database, slot and hash of the request's first key. They are recomputed if the client has selected
    /// another database since parsing.
    #[inline]
    pub(super) fn place(&self, command: &'static Command, state: &ClientState) -> Option<KeyPlace> {
        let place = self.parsed.place?;
        if place.database == state.context.database {
            return Some(place);
        }
        command
            .first_key(self.args)
            .map(|key| KeyPlace::new(self.node.engine(), self.view.pins(), state.context.database, key))
    }

    pub(super) fn fail(&self, error: &WireError, state: &ClientState, out: &mut Vec<u8>) {
        let denies_run = matches!(error, WireError::NotServing | WireError::NoLease);
        let unknown = (self.parsed.may_have_run && denies_run).then(gateway::failed_repeat);

        let start = out.len();
        Reply::new(out, state.context.version).error(unknown.as_ref().unwrap_or(error));
        self.node.record_error(self.worker, &out[start..], self.parsed.command, state.client.as_deref());
    }

    /// Returns the hash of the request's key, if it can use no other.
    #[inline]
    fn only_key(&self, command: &Command, state: &ClientState) -> Option<u64> {
        let has_one_key = match command.routing {
            Routing::Single => command.name != "move",
            Routing::Split(_) => self.args.len() == 2,
            _ => false,
        };

        let place = self.parsed.place.filter(|place| has_one_key && place.database == state.context.database);
        place.map(|place| place.hash)
    }

    pub(super) fn origin(&self, command: &'static Command, state: &ClientState) -> Origin {
        Origin {
            command,
            worker: self.worker,
            context: state.request_context(),
            is_silent: self.is_silent(state),
            started: self.started,
            queue: self.queue,
            epoch: self.view.epoch(),
            only_key: self.only_key(command, state),
            is_partial: false,
            may_have_run: self.parsed.may_have_run,
            is_own: state.is_own,
            is_memcached: false,
        }
    }
}
