//! Executes a command on this node, on behalf of a local client, another node or a script.
//!
//! ```text
//! check that it may run (replication::guard) ─► call the handler ─► publish key events ─► record the reply's commit waits
//! ```

use super::Context;
use crate::clients::listener_kind::ListenerKind;
use crate::command::{Command, InternalFlags, Run};
use crate::handlers::ClientState;
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use crate::replication::disk_writes::Until;
use crate::replication::guard;
use crate::view::View;
use dcache_keyspace::KeyPlace;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use std::time::Duration;

/// A command that is about to run on this node, with all its inputs except the client state and the reply buffer.
#[derive(Clone, Copy)]
pub(crate) struct Invocation<'a> {
    pub node: &'a Node,
    pub view: &'a View,
    pub listener_kind: ListenerKind,
    pub command: &'static Command,
    pub args: Args<'a>,
    pub database: u16,
    /// The database, slot and hash of the request's first key.
    pub place: Option<KeyPlace>,
    /// A monotonic time between the request's arrival and the start of its execution. Only used for replicated
    /// partitions.
    pub now: Duration,
    pub now_ms: u64,
    /// Whether key events are held back, to be delivered together with those of later commands.
    pub defers_events: bool,
}

impl Invocation<'_> {
    /// Runs the command and appends its reply to `out`. On error, nothing is appended and the caller must send the
    /// error as the reply.
    #[inline]
    pub fn run(
        &self,
        client: &mut ClientState,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<(), WireError> {
        match self.view.has_replicas() || self.node.is_isolated() || self.flushes() {
            false => self.run_unguarded(client, out),
            true => self.run_guarded(client, out, commit_waits),
        }
    }

    #[inline]
    fn flushes(&self) -> bool {
        self.command.internal_flags.has(InternalFlags::FLUSHES)
    }

    fn run_guarded(
        &self,
        client: &mut ClientState,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<(), WireError> {
        let Invocation { node, view, command, args, database, place, now, .. } = *self;
        let guarded = guard::GuardedRequest { node, view, now, command, args, database, place };
        let begun = guarded.begin()?;
        if begun.count() > 1 && command.is_write() && !dcache_engine::saves_undo() {
            return node.all_or_nothing(out, commit_waits, |out, waits| self.run_guarded(client, out, waits));
        }
        let start = out.len();
        let result = self.run_unguarded(client, out);
        let ended = guarded.end(&begun, result, start..out.len(), commit_waits);
        if ended.is_err() {
            out.truncate(start);
        } else if self.flushes() {
            commit_waits.extend(node.replication().disk_writes.wait(Until::Written, start..out.len()));
        }
        ended
    }

    /// Runs the command like [`Self::run`], but without the replication guard. Used when nothing is replicated, and for
    /// reads served by a replica.
    #[inline]
    pub fn run_unguarded(&self, client: &mut ClientState, out: &mut Vec<u8>) -> Result<(), WireError> {
        let start = out.len();
        let result = match self.command.run {
            Run::Keys(run) => run(&mut self.context(client, out).keys()),
            Run::Node(run) => run(&mut self.context(client, out)),
        };
        if self.node.keyspace.events.has_subscribers() {
            self.node.after_command(self.command, self.args, !self.defers_events);
        }
        if result.is_err() {
            // A write can fail after it has written the old value to the reply, if another thread took the memory that
            // it needed.
            out.truncate(start);
        }
        result
    }

    #[inline]
    fn context<'c>(&'c self, client: &'c mut ClientState, out: &'c mut Vec<u8>) -> Context<'c> {
        let reply = Reply::new(out, client.context.version);
        Context {
            node: self.node,
            view: self.view,
            client,
            listener_kind: self.listener_kind,
            database: self.database,
            now_ms: self.now_ms,
            only_reads: self.command.is_read(),
            args: self.args,
            first_key: self.place.as_ref().and_then(|place| Some((self.command.first_key(self.args)?, place))),
            reply,
        }
    }
}
