//! `EXEC` in a session.
//!
//! The requests with keys run atomically: in the session, in a job or on another node. Requests that cannot
//! run there are run afterwards, and the client gets one combined reply. `transaction/place.rs` classifies the
//! requests, and `exec_steps.rs` runs the later steps.

use super::access::is_queued_refused;
use super::request::Request;
use crate::gateway::{Origin, PendingReply};
use crate::handlers::ClientState;
use crate::handlers::run::RunMode;
use crate::job::Job;
use crate::session::batch::ParsedRequest;
use crate::transaction::steps::{PartialReply, UnfinishedExec};
use crate::transaction::{self, LocalTransaction, RequestPlace, Transaction, TransactionPlace};
use dcache_commands::{Command, Routing};
use dcache_keyspace::KeyPlace;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::value::encode_request;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::AccessChecks;
use dcache_state::clients::listener_kind::ListenerKind;

impl Request<'_> {
    /// Handles `EXEC`: runs the queued requests unless a watched key has changed.
    #[cold]
    pub(super) fn run_transaction(
        &self,
        command: &'static Command,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        let Some(mut transaction) = state.transaction.take() else { return Ok(None) };
        if transaction.has_failed {
            state.end_transaction();
            return Err(WireError::Other("EXECABORT Transaction discarded because of previous errors.".into()));
        }

        // The place of an inline transaction is known, but the cluster port also requires its keys to share a slot.
        let footprint = self.footprint(state, &transaction);
        let is_inline = footprint.is_inline(self.view);
        let placed = match is_inline && self.listener_kind != ListenerKind::Cluster {
            true => Ok(TransactionPlace::Local),
            false => transaction::place_of(self.view, self.listener_kind, state.context.database, &transaction),
        };
        let mut place = placed.inspect_err(|_| state.end_transaction())?;

        self.note_queued_writes(&transaction, state);
        if is_inline {
            return self.run_inline(transaction, state, out);
        }

        let has_tracked_script = self.track_queued(&transaction, state);
        if has_tracked_script {
            place = TransactionPlace::Round;
        }

        let request_places = self.request_places(&place, false, state, &transaction);
        if footprint.needs_thread {
            super::loaded_scripts::resolve_scripts(&mut transaction.requests);
        }
        state.end_transaction();

        let together = || together_of(&transaction, &request_places);
        let is_whole = request_places.iter().all(|request_place| *request_place == RequestPlace::Together);
        let pending_reply = match &place {
            TransactionPlace::Remote(there) => {
                let args = transaction::to_args(&there.key, there.database, &transaction.watched, together());
                let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
                let mut origin = self.origin(&transaction::ROW, state);
                origin.context.database = there.database;
                origin.is_silent &= is_whole;
                PendingReply::forward_args(origin, there.node, &args).may_take_long(footprint.needs_thread)
            }
            _ => {
                let mut bytes = Vec::new();
                encode_request(
                    &transaction::to_args(b"", state.context.database, &transaction.watched, together()),
                    &mut bytes,
                );
                let job = Job::of_transaction(self.encoded_request(bytes, state), &footprint, self.started);
                let origin = Origin { is_silent: is_whole && state.replies.is_silent(), ..self.origin(command, state) };
                PendingReply::script(origin, job, true)
            }
        };

        if is_whole {
            return Ok(Some(pending_reply));
        }
        let kept = PartialReply::default();
        state.unfinished_exec = Some(UnfinishedExec::behind(&kept, transaction.requests, request_places, state));
        Ok(Some(pending_reply.keeping(&kept)))
    }

    /// Records the writes of the transaction, for `WAIT` and `WAITAOF`.
    fn note_queued_writes(&self, transaction: &Transaction, state: &mut ClientState) {
        let view = self.view;
        if !view.is_guarded() && !view.is_partly_logged() {
            return state.written.unlogged.note_any(view);
        }

        let mut database = state.context.database;
        for queued in &transaction.requests {
            transaction::with_request(queued, |command, args| {
                let first = command.first_key(args).map(|key| view.slot_in(database, key));
                state.note_writes(self.node, view, command, args, (database, first));
                database = transaction::selected_by(view, command, args).unwrap_or(database);
            });
        }
    }

    /// Returns where each of the transaction's requests runs.
    fn request_places(
        &self,
        place: &TransactionPlace,
        is_with_client: bool,
        state: &ClientState,
        transaction: &Transaction,
    ) -> Vec<RequestPlace> {
        let requests = &transaction.requests;
        if transaction.is_plain && matches!(state.access.limits, AccessChecks::None) {
            return vec![RequestPlace::Together; requests.len()];
        }

        let mut request_places = transaction::place_requests(
            self.view,
            self.listener_kind,
            place,
            is_with_client,
            state.context.database,
            requests,
        );

        let mut database = state.context.database;
        for (request_place, request) in request_places.iter_mut().zip(requests) {
            // If the user may no longer run this request, run it outside the atomic part, so that its permission error
            // appears at its position in the reply.
            if is_queued_refused(state, (self.view, database), request) {
                *request_place = RequestPlace::Apart;
            }
            let selected = |command, args: Args<'_>| transaction::selected_by(self.view, command, args);
            database = transaction::with_request(request, selected).flatten().unwrap_or(database);
        }
        request_places
    }

    /// Runs a transaction in the client's own session, which holds its locks.
    fn run_inline(
        &self,
        transaction: Box<Transaction>,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        let request_places = self.request_places(&TransactionPlace::Local, true, state, &transaction);
        let start = out.checkpoint();
        let ran = {
            let watched = transaction.watched.lock();
            let together = LocalTransaction {
                node: self.node,
                view: self.view,
                worker: self.worker,
                version: state.context.version,
                database: state.context.database,
                client: state.client.clone(),
                watched: watched.iter().map(|((database, key), number)| (*database, &key[..], *number)).collect(),
                requests: together_of(&transaction, &request_places).collect(),
            };
            together.run(out, &mut |queued, out| {
                let command = queued.command;
                let args = queued.args;
                let place = command
                    .first_key(args)
                    .map(|key| KeyPlace::new(self.node.engine(), self.view.pins(), state.context.database, key));
                let parsed = ParsedRequest::apart(command, place);
                let request = Request { args, parsed: &parsed, ..*self };
                if let Some(client) = state.client.clone() {
                    request.remember(command, state, &client);
                }

                let mode = match command.routing {
                    Routing::Broadcast | Routing::Stats | Routing::Clients => RunMode::Unowned,
                    _ => RunMode::Admitted,
                };
                let ran = request.invocation(command, state, mode).deferring_events().run(state, out);
                // Blocking commands do not block in a transaction.
                state.waits_for = None;
                ran
            })
        };

        if let Err(why @ (WireError::NotServing | WireError::NoLease)) = ran {
            state.transaction = Some(transaction);
            return Err(why);
        }

        state.end_transaction();
        if !state.is_own {
            if matches!(ran, Err(WireError::NotConfirmed { .. })) {
                out.rollback(start);
                state.closing = true;
                return Ok(None);
            }
            out.hang_up_if_unconfirmed(start);
        }

        ran?;
        if self.node.keyspace.events.has_subscribers() {
            self.node.notifier().publish_key_events();
            out.hold_until(start.offset, self.node.replication().wait_for_events());
        }

        if request_places.iter().any(|request_place| *request_place != RequestPlace::Together) {
            let kept = PartialReply::default();
            *kept.lock() = Some(out.split_off_reply(start));
            state.unfinished_exec = Some(UnfinishedExec::behind(&kept, transaction.requests, request_places, state));
        }
        Ok(None)
    }
}

/// Returns the requests that run atomically.
fn together_of<'a>(transaction: &'a Transaction, request_places: &'a [RequestPlace]) -> impl Iterator<Item = &'a [u8]> {
    let requests = transaction.requests.iter().zip(request_places);
    requests.filter(|(_, request_place)| **request_place != RequestPlace::Apart).map(|(request, _)| request.as_slice())
}
