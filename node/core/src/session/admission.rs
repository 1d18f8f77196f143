//! Orders a client's requests with respect to scripts, and turns script requests into jobs.
//!
//! Slots are checked only while scripts are active on the node.

use super::{ClientState, Executed, Request};
use crate::clients::listener_kind::ListenerKind;
use crate::command::{Command, Gateway, InternalFlags};
use crate::gateway::scripts::is_mine;
use crate::gateway::{Fanout, Origin};
use crate::replication::commit_wait::CommitWait;
use crate::route;
use crate::script::job::{EncodedRequest, Job, Ticket, TicketState, Work};
use crate::script::run::{busy, job_of, slots_with_scripts};
use crate::transaction::{self, Transaction};
use crate::view::View;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::slot_in;
use std::sync::Arc;

/// The slots that must be free of scripts for a request to run.
enum Needs {
    Nothing,
    /// A single slot, which is by far the most common case.
    Slot(u16),
    Slots(Vec<u16>),
}

impl Request<'_> {
    /// Like `execute_now`, but first waits for any scripts on the request's slots.
    #[cold]
    pub(super) fn execute_in_turn(
        &self,
        state: &mut ClientState,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Executed {
        if let Some(ticket) = &state.ticket {
            match ticket.state() {
                TicketState::Waiting => return Executed::BlockedByScript,
                TicketState::Granted => {
                    let executed = self.execute_now(state, out, commit_waits);
                    state.ticket = None;
                    return executed;
                }
                TicketState::Busy(text) => {
                    state.ticket = None;
                    return self.refuse_as_busy(text, state, out);
                }
            }
        }
        let (one, many);
        let slots = match self.needs(state) {
            Needs::Nothing => return self.execute_now(state, out, commit_waits),
            Needs::Slot(slot) => {
                one = [slot];
                &one[..]
            }
            Needs::Slots(slots) => {
                many = slots;
                &many[..]
            }
        };
        let queue = &self.node.scripts.queue;
        if queue.enter(self.worker, slots) {
            let executed = self.execute_now(state, out, commit_waits);
            queue.leave(self.worker);
            return executed;
        }
        let Some(client) = state.client.clone() else { return self.execute_now(state, out, commit_waits) };
        let wake = Arc::new(move || client.wake());
        state.ticket = Some(Ticket::new(&self.node.scripts, slots.to_vec(), self.node.now(), wake));
        // The ticket may have been granted or refused immediately.
        match state.ticket.as_ref().map(Ticket::state) {
            Some(TicketState::Granted | TicketState::Busy(_)) => self.execute_in_turn(state, out, commit_waits),
            _ => Executed::BlockedByScript,
        }
    }

    fn refuse_as_busy(&self, text: &'static str, state: &mut ClientState, out: &mut Vec<u8>) -> Executed {
        match self.ahead.command {
            Some(command) if command.internal_flags.has(InternalFlags::EXEC) => {
                let text = format!("EXECABORT Transaction discarded because of: {text}");
                self.reject(command, &WireError::Other(text), state, out)
            }
            Some(command) => self.reject(command, &busy(text), state, out),
            None => Executed::Refused,
        }
    }

    fn needs(&self, state: &ClientState) -> Needs {
        let Some(command) = self.ahead.command else { return Needs::Nothing };
        let open = state.transaction.as_ref().filter(|transaction| transaction.is_open);
        if let Some(transaction) = open {
            return match command.internal_flags.has(InternalFlags::EXEC) {
                true => slots_of(self.view, state.database, transaction),
                false => Needs::Nothing,
            };
        }
        match (command.gateway, self.ahead.place) {
            (Gateway::Script, _) => Needs::Nothing,
            (Gateway::Single, Some(place)) if place.database == state.database => Needs::Slot(place.slot.number()),
            _ => {
                let mut slots = route::slots_of(command, self.args, state.database);
                slots.retain(|slot| is_mine(self.view, *slot));
                match slots[..] {
                    [] => Needs::Nothing,
                    [slot] => Needs::Slot(slot),
                    _ => Needs::Slots(slots),
                }
            }
        }
    }

    /// Creates the job for a script whose keys are local.
    pub(super) fn script(&self, command: &'static Command, state: &ClientState) -> Fanout {
        let job = job_of(self.node, self.script_request(self.args.encoded(), state), command, self.args);
        let has_keys = command.first_key(self.args).is_some();
        Fanout::script(self.origin(command, state), job, !has_keys)
    }

    fn script_request(&self, bytes: Vec<u8>, state: &ClientState) -> EncodedRequest {
        EncodedRequest {
            bytes,
            database: state.database,
            version: state.version,
            is_of_peer: false,
            is_one_slot: self.listener_kind == ListenerKind::Cluster,
            client: state.id,
            host: state.host,
            writer: state.writer,
            no_touch: state.no_touch,
            permissions: state.access.permissions(),
            tracks: state.tracking.as_ref().is_some_and(|mode| mode.remembers()),
            remote: state.client.as_ref().map(|client| client.remote.clone()),
        }
    }

    /// Creates the job for a local transaction that contains scripts. `together` holds the requests that run
    /// atomically, and `is_whole` is set if there are no others.
    pub(super) fn transaction_with_script<'r>(
        &self,
        command: &'static Command,
        transaction: &'r Transaction,
        together: impl Iterator<Item = &'r [u8]>,
        state: &ClientState,
        is_whole: bool,
    ) -> Fanout {
        let mut bytes = Vec::new();
        encode_request(&transaction::to_args(b"", state.database, &transaction.watched, together), &mut bytes);
        let watched = transaction.watched.lock().iter().map(|(of, key, _)| slot_in(*of, key).number()).collect();
        let requests = transaction.requests.iter().map(Vec::as_slice);
        let slots = slots_with_scripts(self.view, state.database, watched, requests);
        let job = Job::new(Work::Request(self.script_request(bytes, state)), slots, self.node.now());
        let is_silent = is_whole && state.replies.is_silent();
        Fanout::script(Origin { is_silent, ..self.origin(command, state) }, job, true)
    }
}

/// Returns the slots that `EXEC` needs. A transaction with scripts needs none here, because it becomes a script job.
fn slots_of(view: &View, database: u16, transaction: &Transaction) -> Needs {
    if transaction::has_script(transaction.requests.iter().map(Vec::as_slice)) {
        return Needs::Nothing;
    }
    let watched = transaction.watched.lock();
    let mut slots: Vec<u16> = watched.iter().map(|(of, key, _)| slot_in(*of, key).number()).collect();
    slots.extend(transaction::slots_of(view, database, transaction.requests.iter().map(Vec::as_slice)));
    slots.retain(|slot| is_mine(view, *slot));
    if slots.is_empty() { Needs::Nothing } else { Needs::Slots(slots) }
}
