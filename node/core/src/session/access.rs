//! Authentication state and permission checks for a session.
//!
//! ```text
//! connect      ─► the certificate's user, or `default` if it needs no password; otherwise unauthenticated until AUTH or HELLO
//! users change ─► the user is looked up again before the next batch: new permissions apply, or the connection closes
//! request      ─► unrestricted user: a single branch; otherwise Permissions::check, after the arity check and before routing
//! ```

use super::Session;
use super::request::{Executed, Request};
use crate::gateway::PendingReply;
use crate::handlers::ClientState;
use crate::transaction;
use dcache_commands::{Command, Flags, InternalFlags};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_replication::reply_buffer::Checkpoint;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::acl_log::DenialContext;
use dcache_state::access::permissions::{Denied, Scope};
use dcache_state::access::{AccessChecks, denied_text, sort_text};
use dcache_state::monitoring::audited::AuditedRequest;
use dcache_state::monitoring::stats::CommandOutcome;
use dcache_state::view::View;
use std::sync::atomic::Ordering::Relaxed;

const NO_LOGIN: &str = "NOAUTH Authentication required.";

impl Session {
    /// Refreshes the client's permissions if the users have changed. Called before each batch.
    #[inline]
    pub(super) fn look_up(&mut self, view: &View) {
        if !self.state.access.is_of(&view.users) && !self.state.is_own {
            self.refresh_access(view);
        }
    }

    #[cold]
    fn refresh_access(&mut self, view: &View) {
        self.state.closing |= !self.state.access.follow(&view.users);
        *self.client.user.lock() = self.state.access.user().cloned();
    }
}

impl Request<'_> {
    /// Returns the view and the database that the request applies to. A `SELECT` queued in a transaction applies to the
    /// commands queued after it.
    fn view_and_database(&self, state: &ClientState) -> (&View, u16) {
        let selected = state.transaction.as_ref().and_then(|transaction| transaction.selected);
        (self.view, selected.unwrap_or(state.context.database))
    }

    /// Records an auditable request and its outcome in the audit log.
    #[cold]
    pub(super) fn audit(&self, command: &Command, state: &ClientState, executed: &mut Executed) {
        let user = state.access.user().map(|user| &*user.name).unwrap_or_default();
        let audited = || AuditedRequest::new(&self.node.audit, command, self.args, user, state.client.clone());
        match executed {
            Executed::Replied { outcome, .. } | Executed::Traced { outcome, .. } => match outcome {
                CommandOutcome::Replied => audited().end(false),
                CommandOutcome::Failed => audited().end(true),
                // The request did not run.
                CommandOutcome::Rejected => {}
            },
            Executed::Forwarded(pending_reply) => pending_reply.audit(audited()),
            // The request did not run, or will run later.
            _ => {}
        }
    }

    /// Holds back the reply to a request that contained a login, if [`dcache_state::access::failed_logins`] requires
    /// it. The reply starts at offset `start` of `out`, and its commit waits at index `held`.
    #[cold]
    pub(super) fn delay_login(
        &self,
        executed: Executed,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
        start: Checkpoint,
    ) -> Executed {
        let Executed::Replied { command, .. } = executed else { return executed };
        let Some(delay) = state.access.login_delay.take() else { return executed };
        let origin = self.origin(command, state);
        Executed::Forwarded(Box::new(PendingReply::late(origin, out.split_off_reply(start), delay.duration)))
    }

    /// Returns whether the client lacks permission for this request, without logging or replying.
    pub(super) fn is_refused(&self, state: &ClientState) -> bool {
        self.parsed
            .command
            .is_some_and(|command| refusal(state, self.view_and_database(state), command, self.args).is_some())
    }

    /// Writes an error and returns the outcome if the client may not run the request. Returns `None` if it is allowed.
    pub(super) fn check_permissions(
        &self,
        command: &'static Command,
        state: &mut ClientState,
        out: &mut Vec<u8>,
    ) -> Option<Executed> {
        let refusal = refusal(state, self.view_and_database(state), command, self.args)?;

        // This is the command's own error in Redis, so `EXEC` reports it and still runs the other commands.
        let is_queued = state.transaction.as_ref().is_some_and(|transaction| transaction.is_open);
        if is_queued && matches!(refusal, AccessRefusal::Sort(_)) {
            return None;
        }

        Some(self.refuse_for(&refusal, command, state, out))
    }

    #[cold]
    fn refuse_for(
        &self,
        refusal: &AccessRefusal,
        command: &'static Command,
        state: &mut ClientState,
        out: &mut Vec<u8>,
    ) -> Executed {
        // A command in a transaction was allowed when it was queued, and the client's current command stays `EXEC`.
        let is_of_exec = state.unfinished_exec.is_some();
        if let Some(client) = state.client.as_ref().filter(|_| !is_of_exec) {
            client.command.store(u32::from(command.id) + 1, Relaxed);
        }

        if let (AccessRefusal::Denied(denied), Some(user)) = (refusal, state.access.user()) {
            let is_queued = state.transaction.as_ref().is_some_and(|transaction| transaction.is_open);
            let within = if is_of_exec || is_queued { DenialContext::Transaction } else { DenialContext::TopLevel };
            let client = state.client.as_deref();
            self.node.note_denied(*denied, within, user, command, self.args, client);
        }

        let text = match (refusal, state.access.user()) {
            (AccessRefusal::Denied(denied), _) if is_of_exec => format!("NOPERM {CHANGED_BEFORE_EXEC}{}", why(*denied)),
            (AccessRefusal::Denied(denied), Some(user)) => format!("NOPERM {}", denied_text(*denied, user, command)),
            (AccessRefusal::Sort(option), _) => sort_text(option),
            _ => NO_LOGIN.into(),
        };
        let text = match command.internal_flags.has(InternalFlags::EXEC) {
            true => format!("EXECABORT Transaction discarded because of: {text}"),
            false => text,
        };
        self.reject(command, &WireError::Other(text), state, out)
    }
}

enum AccessRefusal {
    Login,
    Denied(Denied),
    Sort(&'static str),
}

fn refusal(
    state: &ClientState,
    (view, database): (&View, u16),
    command: &'static Command,
    args: Args<'_>,
) -> Option<AccessRefusal> {
    match &state.access.limits {
        AccessChecks::None => None,
        _ if command.flags.has(Flags::NO_AUTH) => None,
        AccessChecks::Login => Some(AccessRefusal::Login),
        AccessChecks::Permissions(permissions) => {
            let scope = Scope::new(view.by_key(), database);
            match permissions.check(command, args, scope) {
                Ok(()) => permissions.refused_sort_option(command, args, scope).map(AccessRefusal::Sort),
                Err(denied) => Some(AccessRefusal::Denied(denied)),
            }
        }
    }
}

/// Returns whether the client has lost permission for a request that it queued in a transaction.
pub(crate) fn is_queued_refused(state: &ClientState, view_and_database: (&View, u16), request: &[u8]) -> bool {
    let is_limited = !matches!(state.access.limits, AccessChecks::None);
    is_limited
        && transaction::with_request(request, |command, args| {
            refusal(state, view_and_database, command, args).is_some()
        })
        .unwrap_or(false)
}

const CHANGED_BEFORE_EXEC: &str = "ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
                                   This command is no longer allowed for the following reason: ";

fn why(denied: Denied) -> &'static str {
    match denied {
        Denied::Command => "no permission to execute the command or subcommand",
        Denied::Key(_) => "no permission to touch the specified keys",
        Denied::Channel(_) => "no permission to access one of the channels used as arguments",
    }
}
