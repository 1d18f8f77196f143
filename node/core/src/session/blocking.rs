//! Blocking commands in a session. They run like any other command, and if they find no data, the client blocks on the
//! keys that they report.

use super::{Executed, Request};
use crate::blocking::{Arrival, Blocked, Occasion, WaitRequest, keys_of};
use crate::gateway::PendingReply;
use crate::gateway::blocking::{begin, moves_in_round, reads_streams};
use crate::gateway::coroutine::Progress;
use crate::handlers::ClientState;
use crate::handlers::run::RunMode;
use crate::route::Route;
use dcache_commands::{Command, Flags, Routing};
use dcache_engine::Kind;
use dcache_keyspace::stream::read::has_block_option;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::monitoring::stats::CommandOutcome;

/// Returns whether a request can block its client on keys. A read of several nodes' streams that cannot is an atomic request.
#[inline]
pub(super) fn may_wait(command: &Command, args: Args<'_>, route: Route<'_>) -> bool {
    let is_atomic = || route == Route::Sequential && reads_streams(command) && !has_block_option(args);

    command.flags.has(Flags::BLOCKING)
        && matches!(command.routing, Routing::Single | Routing::SameSlot | Routing::Sequential)
        && !is_atomic()
}

impl Request<'_> {
    /// Runs a blocking command on the nodes that `route` selects.
    #[cold]
    pub(super) fn run_or_wait(
        &self,
        command: &'static Command,
        route: Route<'_>,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Executed {
        let start = out.checkpoint();
        let tried = self.try_or_wait(command, route, state, out);
        if tried.is_err() {
            out.rollback(start);
        }
        match tried {
            Ok(executed) => executed,
            Err(why @ (WireError::NotServing | WireError::NoLease)) => Executed::NotServing(why),
            Err(error) => {
                self.fail(&error, state, out);
                Executed::Replied { command, outcome: CommandOutcome::Failed }
            }
        }
    }

    fn try_or_wait(
        &self,
        command: &'static Command,
        route: Route<'_>,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Result<Executed, WireError> {
        let node = match route {
            Route::Local if !moves_in_round(self.node, self.view, command, self.args, state.context.database) => {
                return self.try_here(command, state, out);
            }
            Route::Remote(node) => Some(node),
            _ => None,
        };
        if let Some(node) = node
            && let Some(place) = self.place(command, state)
            && self.is_one_slot(command)
        {
            // The slot has just moved. Blocking commands from the cluster port are redirected, never forwarded.
            return Err(WireError::Moved { slot: place.slot, address: format!("{}:{}", node.host, node.port) });
        }

        let origin = self.origin(command, state);
        if let (false, Some(node)) = (state.may_wait, node) {
            self.stats.forwarded.add(1);
            return Ok(Executed::Forwarded(Box::new(PendingReply::whole(origin, node, self.args))));
        }

        let may_block = state.may_wait && (!reads_streams(command) || has_block_option(self.args));
        let blocked = if may_block { self.blocked(command, state)? } else { None };
        match begin(self.node, origin, blocked, self.args.encoded().into())? {
            Progress::Pending(pending_reply) => {
                self.stats.forwarded.add(pending_reply.sub_requests.len() as u64);
                Ok(Executed::Forwarded(Box::new(pending_reply)))
            }
            Progress::Blocked(blocked) => Ok(Executed::Blocked(blocked)),
            Progress::Replied(reply) => {
                out.append_as_one(reply);
                Ok(Executed::Replied { command, outcome: CommandOutcome::Replied })
            }
        }
    }

    fn try_here(
        &self,
        command: &'static Command,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Result<Executed, WireError> {
        let start = out.checkpoint();
        state.waits_for = None;
        if state.may_wait {
            state.promised = self.node.promised(state.context.database, command, self.args, Arrival::LAST);
        }
        let ran = self.invocation(command, state, RunMode::Standalone).run(state, out);
        let promised = std::mem::take(&mut state.promised);

        if state.waits_for.is_some() {
            // The command found no data, so it changed nothing.
            state.ready.clear();
        }
        self.node.wake_blocked(self.view, self.worker, &mut state.ready);
        ran?;

        let waits_for = state.waits_for.take();
        let blocked = match waits_for.is_some() && state.may_wait {
            true => self.blocked(command, state)?,
            false => None,
        };
        let (Some(waits_for), Some(mut blocked)) = (waits_for, blocked) else {
            return Ok(Executed::Replied { command, outcome: CommandOutcome::Replied });
        };

        out.rollback(start);
        let keys = waits_for.keys.iter().map(|key| (state.context.database, key.clone())).collect();
        // A non-empty stream may have nothing new for its existing waiters, so check only this client.
        let from = if waits_for.kind == Kind::Stream { blocked.arrival() } else { Arrival::FIRST };
        blocked.has_yielded = self.node.yields_element(state.context.database, &promised);
        blocked.wait_here(*waits_for)?;
        blocked.park();
        // Catch writes that happened between the attempt and the registration.
        self.node.serve_waiters(self.view, self.worker, keys, Occasion::Arrival(from));
        Ok(Executed::Blocked(blocked))
    }

    /// Creates the waiter for a client that is about to block. Returns `None` if the client is not connected to this
    /// node.
    fn blocked(&self, command: &'static Command, state: &ClientState) -> Result<Option<Blocked>, WireError> {
        let Some(client) = &state.client else { return Ok(None) };
        let request = self.args.encoded();
        let me = self.node.config().id;
        let keys = keys_of(command, self.args);
        let is_tracked = command.is_read() && state.tracks_request();
        let call = WaitRequest {
            me,
            client,
            listener_kind: self.listener_kind,
            keys,
            request,
            is_tracked,
            now_ms: self.now_ms,
        };
        self.node.blocking.begin(self.origin(command, state), call).map(Some)
    }
}
