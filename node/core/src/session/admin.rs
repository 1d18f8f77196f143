//! Administrative hooks on the request path: `CLIENT PAUSE`, `DEBUG SLEEP`, `MONITOR` and logging of large requests.

use super::request::Request;
use crate::handlers::ClientState;
use crate::node::pause::Pause;
use crate::{script, transaction};
use dcache_commands::shown_args;
use dcache_commands::{self as command, Command, InternalFlags};
use dcache_keyspace::events::WatchReason;
use dcache_protocol::resp::parse::Args;
use dcache_state::clients::Client;
use dcache_state::monitoring::slow::Measurement;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

impl Request<'_> {
    /// Returns whether `CLIENT PAUSE` applies to this request.
    #[cold]
    pub(super) fn is_paused(&self, state: &ClientState) -> bool {
        let Some(command) = self.parsed.command else { return false };
        self.node.keyspace.events.has(WatchReason::PAUSED)
            && !command.internal_flags.has(InternalFlags::ENDS_PAUSE)
            && self.node.pause.is_paused(|| match &state.transaction {
                Some(transaction) if command.internal_flags.has(InternalFlags::EXEC) => {
                    let writes = |request: &Vec<u8>| {
                        transaction::with_request(request, |command, args| self.changes_something(command, args))
                    };
                    transaction.requests.iter().any(|request| writes(request) == Some(true))
                }
                _ => self.changes_something(command, self.args),
            })
    }

    /// Returns whether a request may have effects that other clients can see. A script is assumed to, unless it is
    /// flagged `no-writes`.
    fn changes_something(&self, command: &'static Command, args: Args<'_>) -> bool {
        command.is_passed_on() || command.may_write() && !script::run::is_read_only(self.node, self.view, command, args)
    }

    /// Implements `DEBUG SLEEP`, which pauses this client and all others on the node. Returns `true` until the sleep is
    /// over.
    #[cold]
    pub(super) fn is_asleep(&self, until: &mut Option<Duration>) -> bool {
        let is_sleep = self.parsed.command.is_some_and(|command| command.name == "debug|sleep");
        if !is_sleep || !self.node.has_debug.load(Relaxed) {
            return false;
        }
        let Some(sleep) = self.args.get(2).and_then(crate::handlers::debug::sleep_of) else { return false };
        let now = self.node.now();
        match *until {
            None => {
                *until = Some(now + sleep);
                self.node.pause.add(None, Pause { until: now + sleep, is_for_all: true });
                true
            }
            Some(end) if now < end => true,
            Some(_) => {
                *until = None;
                false
            }
        }
    }

    /// Sends the request to `MONITOR` clients.
    #[cold]
    pub(super) fn show(&self, state: &ClientState) {
        let is_shown = |command: &&Command| {
            !command.flags.has(command::Flags::ADMIN) && !command.internal_flags.has(InternalFlags::HIDDEN)
        };
        if self.node.keyspace.events.has(WatchReason::MONITORED)
            && self.parsed.command.as_ref().is_some_and(is_shown)
            && let Some(client) = &state.client
            && !self.is_refused(state)
        {
            let is_last = self.parsed.command.is_some_and(|command| command.name == "reset");
            self.node.notifier().show_request(client, state.context.database, self.args, is_last);
        }
    }

    /// Logs a request if it or its reply exceeds the size threshold.
    #[cold]
    pub(super) fn note_large(&self, client: &Client, request_bytes: usize, reply_bytes: usize) {
        let name = client.names.lock().name.clone();
        let note = |measured| {
            let args: Vec<&[u8]> = self.args.iter().take(self.parsed.command.map_or(1, shown_args)).collect();
            self.node.slow.note(measured, self.node.wall_ms(), args.into_iter(), &client.remote, &name);
        };
        note(Measurement::RequestBytes(request_bytes));
        note(Measurement::ReplyBytes(reply_bytes));
    }
}
