//! How a command runs on this node, whoever asks for it: a client here, another node, or a script.
//!
//! ```text
//! may it run? ([`crate::replication::guard`]) ─► its row's function ─► what it did to keys is told ─► what its reply waits for
//! ```

use super::Context;
use crate::clients::listener_kind::ListenerKind;
use crate::command::{Command, Run};
use crate::handlers::ClientState;
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use crate::replication::guard;
use crate::view::View;
use dcache_keyspace::KeyPlace;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use std::time::Duration;

/// A command that is about to run here, with everything but its client and its reply.
#[derive(Clone, Copy)]
pub(crate) struct Invocation<'a> {
    pub node: &'a Node,
    pub view: &'a View,
    pub listener_kind: ListenerKind,
    pub command: &'static Command,
    pub args: Args<'a>,
    pub database: u16,
    /// Of the first key.
    pub place: Option<KeyPlace>,
    /// Monotonic: when it came, or later, but not after it begins. Only copied partitions ask for it.
    pub now: Duration,
    pub now_ms: u64,
    /// What it does to keys is told with what runs behind it.
    pub defers_events: bool,
}

impl Invocation<'_> {
    /// Runs it and appends its reply. `Err`: nothing is appended, and the error is to stand in the reply's place.
    #[inline]
    pub fn run(
        &self,
        client: &mut ClientState,
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<(), WireError> {
        match self.view.has_replicas() {
            false => self.run_unguarded(client, out),
            true => self.run_guarded(client, out, commit_waits),
        }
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
        let start = out.len();
        let result = self.run_unguarded(client, out);
        let ended = guarded.end(&begun, result, start..out.len(), commit_waits);
        if ended.is_err() {
            out.truncate(start);
        }
        ended
    }

    /// The same where nothing has copies, or a copy answers.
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
            // A write whose room another thread took after the old value was answered.
            out.truncate(start);
        }
        result
    }

    #[inline]
    fn context<'c>(&'c self, client: &'c mut ClientState, out: &'c mut Vec<u8>) -> Context<'c> {
        let reply = Reply::new(out, client.version);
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
