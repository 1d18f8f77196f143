//! Admits a client's request to its local keys ([`crate::isolation`]), and turns requests into jobs.

use super::{ClientState, Executed, Request};
use crate::gateway::PendingReply;
use crate::gateway::blocking::reads_streams;
use crate::isolation::Admission;
use crate::job::{EncodedRequest, Job};
use crate::route;
use crate::transaction::{Footprint, Transaction};
use dcache_commands::{Command, Flags, Gather, InternalFlags, Routing};
use dcache_protocol::error::WireError;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::locks::Denial;
use std::sync::Arc;

impl<'a> Request<'a> {
    /// Runs the request once no other holds its keys, and discards the reply if the client has suppressed it.
    #[inline]
    pub(super) fn execute(&self, state: &mut ClientState, out: &mut ReplyBuffer) -> Executed {
        let admission = match state.queued_claim.take() {
            Some(claim) => Some(self.node.resume(self.worker, claim)),
            None => self.admit(state),
        };

        // The guard must live until the request has run.
        let _admitted = match admission {
            None => None,
            Some(Admission::Now(key_guard)) => Some(key_guard),
            Some(Admission::Queued(claim)) => {
                let client = state.client.clone();
                let deadline = self.started + self.node.failure_timeout().gateway_retry();
                claim.wait(
                    deadline,
                    true,
                    Arc::new(move || {
                        if let Some(client) = &client {
                            client.wake();
                        }
                    }),
                );
                state.queued_claim = Some(claim);
                return Executed::Waiting;
            }
            Some(Admission::Denied(denial)) => return self.deny(denial, state, out),
        };

        self.execute_now(state, out)
    }

    #[cold]
    fn deny(&self, denial: Denial, state: &mut ClientState, out: &mut Vec<u8>) -> Executed {
        let Some(command) = self.parsed.command else { return Executed::Refused };
        let error = match denial {
            Denial::Draining => return Executed::NotServing(denial.into()),
            Denial::Busy(text) if command.internal_flags.has(InternalFlags::EXEC) => {
                WireError::Other(format!("EXECABORT Transaction discarded because of: {text}"))
            }
            denial => denial.into(),
        };
        self.give_up(&error, state, out);
        Executed::Replied { command, outcome: dcache_state::monitoring::stats::CommandOutcome::Rejected }
    }

    /// Returns `None` if the request uses no local key on this thread.
    fn admit(&self, state: &ClientState) -> Option<Admission<'a>> {
        let Request { node, view, worker, args, .. } = *self;
        let command = self.parsed.command?;
        let database = state.context.database;

        if let Some(transaction) = state.transaction.as_ref().filter(|transaction| transaction.is_open) {
            let will_run = command.internal_flags.has(InternalFlags::EXEC) && !transaction.has_failed;
            let footprint = will_run.then(|| self.footprint(state, transaction))?;
            return footprint.is_inline(view).then(|| node.admit_with(worker, &footprint.into_locks()));
        }

        let is_local = match command.routing {
            Routing::Single => self.place(command, state).is_some_and(|place| view.is_mine(place.slot)),
            Routing::Split(_) | Routing::SameSlot | Routing::Sequential => {
                view.owns_everything() || route::is_all_mine(view, command, args, database)
            }
            // The parts of these listings are admitted on each node.
            Routing::Everywhere(Gather::Cursor | Gather::Sum | Gather::Concat) => {
                self.listener_kind == ListenerKind::Cluster || !route::is_everywhere(view, command, database)
            }
            Routing::Everywhere(_) => command.uses_all_slots(),
            // `WATCH` must not see a tentative value.
            Routing::Broadcast => !command.keys.is_empty(),
            _ => false,
        };
        // A pop that may block takes its place behind the waiters for which the key is held.
        let joins_waiters = command.flags.has(Flags::BLOCKING) && state.may_wait && !reads_streams(command);
        let _passes = joins_waiters.then(|| node.locks.pass_turns(worker));

        is_local.then(|| node.admit(view, worker, command, args, database))
    }

    pub(super) fn footprint(&self, state: &ClientState, transaction: &Transaction) -> Footprint {
        let watched = transaction.watched.lock();
        let requests = transaction.requests.iter().map(Vec::as_slice);
        let watched = watched.iter().map(|((database, key), fingerprint)| (*database, &key[..], *fingerprint));
        Footprint::of(
            self.node,
            self.view,
            (state.context.database, self.listener_kind == ListenerKind::Cluster),
            watched,
            requests,
        )
    }

    /// Creates the job for a script, or for a command that this node runs as a round.
    pub(super) fn job(&self, command: &'static Command, state: &ClientState) -> PendingReply {
        let job = Job::of(self.node, self.view, self.encoded_request(self.args.encoded(), state), command, self.args);
        let has_keys = command.first_key(self.args).is_some();
        PendingReply::script(self.origin(command, state), job, !has_keys)
    }

    pub(super) fn encoded_request(&self, bytes: Vec<u8>, state: &ClientState) -> EncodedRequest {
        EncodedRequest {
            bytes,
            context: state.request_context(),
            is_of_peer: false,
            is_one_slot: self.parsed.command.is_some_and(|command| self.is_one_slot(command)),
            permissions: state.access.permissions(),
            tracks: state.tracks_request(),
            remote: state.client.as_ref().map(|client| client.remote.clone()),
        }
    }

    /// Returns whether the rules of Redis Cluster confine the request to one slot of this node. The cluster port serves
    /// a request for a pinned key as a gateway does.
    pub(super) fn is_one_slot(&self, command: &'static Command) -> bool {
        self.listener_kind == ListenerKind::Cluster && !route::has_pinned_key(self.view, command, self.args)
    }
}
