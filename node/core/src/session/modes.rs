//! Checks that run before the requests of a client in a special mode: subscribed, tracking keys, in a transaction, or
//! traced.

use super::request::{Executed, Request};
use crate::handlers::ClientState;
use crate::route::{self, Route};
use crate::transaction::{Transaction, selected_by, with_request};
use dcache_commands::{Command, Flags, InternalFlags, Routing, keys_of};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::Client;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::traced::{TraceParent, TracedRequest};
use dcache_state::monitoring::stats::CommandOutcome;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The smallest amount of memory that a node allocates for a namespace.
const PAGE_BYTES_MIN: u64 = 4096;

impl Request<'_> {
    /// Applies the client's special modes. Returns `Some` if the request has been handled and must not be run by the
    /// caller.
    #[cold]
    pub(super) fn before_special(
        &self,
        command: &'static Command,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Option<Executed> {
        let client = state.client.clone()?;
        state.awaits_keys &= self.node.saves().is_loading();
        if state.awaits_keys && !command.flags.has(Flags::LOADING) {
            let error = WireError::Other("LOADING Redis is loading the dataset in memory".into());
            return Some(self.reject(command, &error, state, out));
        }

        let is_in_transaction = state.transaction.as_ref().is_some_and(|transaction| transaction.is_open);
        let ends_it = command.internal_flags.has(InternalFlags::EXEC);
        if command.container() != Some("client")
            && command.name != "multi"
            && is_in_transaction == ends_it
            && let Some(parent) = state.parent.take()
        {
            return Some(self.run_traced(parent, command, &client, state, out));
        }
        let is_restricted = state.context.version == Version::Resp2 && client.is_subscriber();
        if is_restricted && !crate::handlers::pubsub::is_for_subscribers(command) {
            let text = format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            );
            return Some(self.reject(command, &WireError::Other(text), state, out));
        }
        let is_queueing = state.transaction.as_ref().is_some_and(|transaction| transaction.is_open);
        if is_queueing && !command.internal_flags.has(InternalFlags::NEVER_QUEUED) {
            return Some(self.queue(command, state, out));
        }
        self.track(command, state, &client);
        state.is_special = state.has_special_mode();
        None
    }

    /// Runs a request under a new span with the given parent.
    fn run_traced(
        &self,
        parent: Box<TraceParent>,
        command: &'static Command,
        client: &Client,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Executed {
        let start = out.checkpoint();
        let mut request = Box::new(TracedRequest::new(*parent, command, client, self.started));
        match self.run(state, out) {
            Executed::Replied { command, outcome } => {
                request.on_reply(out.get(start.offset..).unwrap_or_default());
                if outcome == CommandOutcome::Failed {
                    out.hold_as_one(start);
                }
                Executed::Traced { command, outcome, request }
            }
            Executed::Forwarded(mut pending_reply) => {
                pending_reply.trace(request);
                Executed::Forwarded(pending_reply)
            }
            Executed::Blocked(blocked) => {
                blocked.trace(*request);
                Executed::Blocked(blocked)
            }
            executed @ (Executed::NotServing(_) | Executed::Waiting) => {
                // The request will be retried, so restore its trace parent.
                (state.parent, state.is_special) = (Some(parent), true);
                executed
            }
            executed => executed,
        }
    }

    /// Queues a request for `EXEC`, or rejects it if it could not run now.
    fn queue(&self, command: &'static Command, state: &mut ClientState, out: &mut Vec<u8>) -> Executed {
        let first = self.place(command, state).map(|place| place.slot);
        let target = (state.context.database, first);
        let routed = match route::route(self.view, self.listener_kind, command, self.args, target, self.started) {
            Ok(Route::Remote(node)) if self.listener_kind == ListenerKind::Cluster => match first {
                _ if route::has_pinned_key(self.view, command, self.args) => Ok(()),
                Some(slot) => Err(WireError::Moved { slot, address: format!("{}:{}", node.host, node.port) }),
                None => Ok(()),
            },
            routed => routed.map(|_| ()),
        };
        // A remote owner reports at `EXEC` that it is out of memory, unless the limit leaves no room on any node.
        let is_known = || {
            let namespace =
                self.view.namespace_of(state.context.database, command.first_key(self.args).unwrap_or_default());
            first.is_none_or(|slot| self.view.is_mine(slot))
                || self.view.namespace(namespace).memory_max_bytes.is_some_and(|bytes| bytes < PAGE_BYTES_MIN)
        };
        let is_full =
            self.node.is_out_of_memory_for(self.view, command, self.args, state.context.database) && is_known();
        let on_disk = match self.view.metadata.is_formed() {
            // The keys' owners check their own disks.
            true => Ok(()),
            false => self.node.replication().check_disk(self.view, command, self.args, state.context.database),
        };
        let Some(transaction) = &mut state.transaction else { return Executed::Refused };
        let routed = match () {
            () if command.internal_flags.has(InternalFlags::NOT_QUEUED) => {
                Err(WireError::Other("ERR Command not allowed inside a transaction".into()))
            }
            // The cluster agrees on the libraries after the atomic part, which would call the old function.
            () if transaction.changes_functions && command.name.starts_with("fcall") => Err(WireError::Other(
                "ERR FCALL cannot follow a change of the libraries in one transaction: change them before MULTI".into(),
            )),
            () if is_full => {
                let key = command.first_key(self.args).unwrap_or_default();
                routed.and(Err(self.view.by_key().out_of_memory(state.context.database, key)))
            }
            () => routed.and(on_disk),
        };
        if let Err(error) = routed.and_then(|()| transaction.queue(self.node, command, self.args)) {
            return self.reject(command, &error, state, out);
        }

        transaction.is_plain &= command.is_plain();
        transaction.changes_functions |= command.container() == Some("function") && command.is_write();
        transaction.selected = selected_by(self.view, command, self.args).or(transaction.selected);
        if let Some(client) = &state.client {
            client.queued.store(transaction.requests.len() as u32 + 1, Relaxed);
        }
        Reply::new(out, state.context.version).simple("QUEUED");
        Executed::Queued
    }

    /// Records the keys that a tracking client is about to read, and expires its `CLIENT CACHING` setting.
    ///
    /// The setting covers the next command other than `CLIENT`, or the whole transaction if that command is `MULTI`, as
    /// in Redis.
    #[inline]
    fn track(&self, command: &'static Command, state: &mut ClientState, client: &Arc<Client>) {
        // Tracking ends outside the session if another node rejects its redirect.
        if state.tracking.is_some() && !client.tracks.load(Relaxed) {
            state.set_tracking(None);
        }

        let Some(mode) = &mut state.tracking else { return };
        mode.tracks_request = mode.remembers();
        if !self.is_tracked_script(command, state) {
            self.remember(command, state, client);
        }

        let is_transaction = command.name == "multi"
            || state.transaction.as_ref().is_some_and(|transaction| transaction.is_open)
            || state.unfinished_exec.is_some();
        if let Some(mode) = &mut state.tracking
            && !is_transaction
            && command.container() != Some("client")
        {
            mode.caching = None;
        }
    }

    /// Records the keys that a transaction will read outside the session. Returns whether it has a script that must run
    /// on this node, like [`Request::is_tracked_script`].
    pub(super) fn track_queued(&self, transaction: &Transaction, state: &mut ClientState) -> bool {
        let Some(client) = state.client.as_ref().filter(|_| state.tracking.is_some()).cloned() else { return false };

        let mut has_tracked_script = false;
        for queued in &transaction.requests {
            with_request(queued, |command, args| {
                // The command itself runs only after the reads.
                if command.name == "client|caching"
                    && let Some(mode) = &mut state.tracking
                {
                    mode.opt_in();
                }

                let request = Request { args, ..*self };
                match request.is_tracked_script(command, state) {
                    true => has_tracked_script = true,
                    false => request.remember(command, state, &client),
                }
            });
        }
        has_tracked_script
    }

    /// Records the keys that the request reads, if the client is tracking them.
    pub(super) fn remember(&self, command: &'static Command, state: &ClientState, client: &Arc<Client>) {
        // A local script reports its own reads. For a remote script, assume that it reads its declared keys.
        let runs_elsewhere = || {
            keys_of(command, self.args).any(|key| !self.view.is_mine(self.view.slot_in(state.context.database, key)))
        };
        let may_read = match command.routing {
            Routing::Script => runs_elsewhere(),
            _ => command.is_read(),
        };
        if may_read && state.tracking.as_ref().is_some_and(|mode| mode.remembers()) {
            self.node.notifier().remember(client.id, command, self.args);
        }
    }

    /// Returns whether a script runs on this node wherever its keys are, so that exactly its reads are tracked. Pinned
    /// namespaces are exempt, because their scripts must not need round trips. Pin rules are not: they are on by default,
    /// and must not weaken tracking.
    pub(super) fn is_tracked_script(&self, command: &'static Command, state: &ClientState) -> bool {
        command.routing == Routing::Script
            && state.tracks_request()
            && !self.is_one_slot(command)
            && state.context.database & dcache_protocol::namespace::PINNED == 0
            && !keys_of(command, self.args).any(|key| self.view.pins().find_by_prefix(0, key).is_some())
    }
}
