//! Handlers for commands about the node, its clients and the cluster, with one file per command group.
//!
//! The entries of the [command table](dcache_commands::table) refer to these handlers. Every command, including
//! keyspace commands, is executed through the `run` submodule. Handlers read and modify a client through its
//! [`ClientState`].

pub(crate) mod acl;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod connection;
pub(crate) mod debug;
mod dispatch;
pub(crate) mod docs;
pub(crate) mod function;
pub(crate) mod info;
pub(crate) mod invalidate;
pub(crate) mod latency;
pub(crate) mod memory;
pub(crate) mod pubsub;
pub(crate) mod run;
pub(crate) mod saves;
pub(crate) mod scan;
pub(crate) mod scripting;
pub(crate) mod server;
pub(crate) mod snapshot;
mod state;
pub(crate) mod sync;
pub(crate) mod transaction;

pub use state::{ClientState, Replies};

use crate::node::Node;
use dcache_keyspace::KeyPlace;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::view::View;

/// The execution context of a node, client or cluster command. Keyspace commands get a [`dcache_keyspace::Context`]
/// instead.
pub struct CommandContext<'a> {
    /// The node that runs the command.
    pub node: &'a Node,
    /// The cluster view that the command runs under.
    pub view: &'a View,
    /// The state of the client that sent the request.
    pub client: &'a mut ClientState,
    /// The kind of listener that received the request.
    pub listener_kind: ListenerKind,
    /// The database that the command runs in.
    pub database: u16,
    /// The current entry time (see `time.rs`), in Unix milliseconds that never jump. It is read once for the whole
    /// command.
    pub now_ms: u64,
    /// Whether the command is read-only.
    pub only_reads: bool,
    /// The thread that runs the command, unless it is part of a transaction, script or round, which holds its locks.
    pub lone_thread: Option<usize>,
    /// The request's arguments, starting with the command name.
    pub args: Args<'a>,
    /// The request's first key, with its database, slot and hash.
    pub first_key: Option<(&'a [u8], &'a KeyPlace)>,
    /// The writer for the command's reply.
    pub reply: Reply<'a>,
}

impl<'a> CommandContext<'a> {
    /// Returns the argument at `index`, or an empty slice if there is none. The arity check guarantees that required
    /// arguments exist.
    pub fn arg(&self, index: usize) -> &'a [u8] {
        self.args.get(index).unwrap_or_default()
    }

    /// Returns the context for running keyspace code on behalf of this request.
    #[inline]
    pub fn keys(&mut self) -> dcache_keyspace::Context<'_> {
        dcache_keyspace::Context {
            keyspace: &self.node.keyspace,
            namespaces: self.view.by_key(),
            slots: self.view,
            limits: self.client.access.database_limits.as_deref().map(|permissions| permissions as _),
            database: self.database,
            now_ms: self.now_ms,
            // Writer IDs are greater than all client IDs, so this picks the writer ID if there is one.
            client: self.client.context.client.max(self.client.context.writer),
            host: self.client.context.host,
            no_touch: self.client.context.no_touch,
            only_reads: self.only_reads,
            is_quiet: false,
            is_cluster_port: self.listener_kind == ListenerKind::Cluster,
            args: self.args,
            first_key: self.first_key,
            promised: &self.client.promised,
            waits_for: &mut self.client.waits_for,
            reply: self.reply.reborrow(),
        }
    }
}
