//! Commands about the node, its clients and the cluster, one file a group; and the one place where any command runs (`run`).
//!
//! Rows of the [table](crate::command::table) name these functions. What they may know and change of a client is its [`ClientState`].

pub(crate) mod acl;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod connection;
pub(crate) mod debug;
pub(crate) mod docs;
pub(crate) mod function;
pub(crate) mod info;
pub(crate) mod invalidate;
pub(crate) mod latency;
pub(crate) mod memory;
pub(crate) mod pubsub;
pub(crate) mod run;
pub(crate) mod scripting;
pub(crate) mod server;
mod state;
pub(crate) mod sync;
pub(crate) mod transaction;

pub use state::{ClientState, Replies};

use crate::clients::listener_kind::ListenerKind;
use crate::node::Node;
use crate::view::View;
use dcache_keyspace::KeyPlace;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;

/// What a command about the node, its client or the cluster runs with. Commands on keys have a [`dcache_keyspace::Context`].
pub struct Context<'a> {
    pub node: &'a Node,
    pub view: &'a View,
    pub client: &'a mut ClientState,
    pub listener_kind: ListenerKind,
    pub database: u16,
    /// Entry time (`time.rs`), Unix milliseconds that never jump; one reading for the whole command.
    pub now_ms: u64,
    /// Its command changes nothing.
    pub only_reads: bool,
    /// The whole request, the command's name first.
    pub args: Args<'a>,
    /// The request's first key and where it is.
    pub first_key: Option<(&'a [u8], &'a KeyPlace)>,
    pub reply: Reply<'a>,
}

impl<'a> Context<'a> {
    /// The argument at `index`; empty when there is none, which an arity check rules out.
    pub fn arg(&self, index: usize) -> &'a [u8] {
        self.args.get(index).unwrap_or_default()
    }

    /// What a command on keys would run with.
    #[inline]
    pub fn keys(&mut self) -> dcache_keyspace::Context<'_> {
        dcache_keyspace::Context {
            keyspace: &self.node.keyspace,
            namespaces: self.view.by_key(),
            slots: self.view,
            limits: self.client.access.database_limits.as_deref().map(|permissions| permissions as _),
            level: self.view.level(),
            database: self.database,
            now_ms: self.now_ms,
            // A writer's number is above every id.
            client: self.client.id.max(self.client.writer),
            host: self.client.host,
            no_touch: self.client.no_touch,
            only_reads: self.only_reads,
            is_cluster_port: self.listener_kind == ListenerKind::Cluster,
            args: self.args,
            first_key: self.first_key,
            promised: &self.client.promised,
            waits_for: &mut self.client.waits_for,
            reply: self.reply.reborrow(),
        }
    }
}
