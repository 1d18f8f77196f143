//! What is known of one client while its requests run: its protocol, database, transaction, tracking, and what the request that ran
//! last asks of others. Left out: the client as other clients see it (`clients.rs`).

use crate::access::Access;
use crate::access::permissions::Permissions;
use crate::clients::Client;
use crate::clients::order::RequestOrder;
use crate::clients::traced::TraceParent;
use crate::command::{Command, InternalFlags};
use crate::handlers::invalidate::Invalidates;
use crate::handlers::sync::FileRequest;
use crate::notifications::tracking::Mode;
use crate::replication::written::WrittenPartitions;
use crate::script::job::Ticket;
use crate::sub_request::Broadcast;
use crate::transaction::Transaction;
use crate::transaction::WatchedKeys;
use crate::transaction::steps::UnfinishedExec;
use crate::view::View;
use dcache_keyspace::WaitsFor;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::resp::reply::Version;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// What a command may know and change of the client it runs for.
#[derive(Debug)]
pub struct ClientState {
    /// 0 for a request of another node.
    pub id: u64,
    /// A hash of the client's address without its port; 0: it is not known.
    pub(crate) host: u64,
    /// See [`dcache_protocol::peer::DataHeader::writer`].
    pub(crate) writer: u64,
    pub version: Version,
    pub database: u16,
    /// Reads of this client leave the eviction order alone.
    pub no_touch: bool,
    pub(crate) access: Access,
    /// Copies that are new enough may answer reads of this client: `READONLY`.
    pub reads_replicas: bool,
    pub replies: Replies,
    /// It wants [`crate::notifications::topology`], and has been sent so many.
    pub(crate) topology_pushes: Option<u64>,
    /// The connection ends once the reply is written.
    pub closing: bool,
    /// What it said of the file that SYNC sends.
    pub(crate) file: FileRequest,
    /// It is subscribed, tracks, is in a transaction, or named a parent: look before a request runs.
    pub(crate) is_special: bool,
    pub(crate) tracking: Option<Box<Mode>>,
    /// The span that the next request is a part of.
    pub(crate) parent: Option<Box<TraceParent>>,
    /// What other nodes are to hear of the request that ran last.
    pub(crate) broadcast: Option<Box<Broadcast>>,
    /// What the request that ran last invalidates.
    pub(crate) invalidates: Option<Invalidates>,
    pub(crate) transaction: Option<Box<Transaction>>,
    /// What is to be asked of other nodes for the request that ran last.
    pub(crate) watch_request: Option<Box<WatchedKeys>>,
    /// Keys whose elements are not for the request about to run, since other clients have waited for them longer.
    pub(crate) promised: Vec<Box<[u8]>>,
    /// What the request that ran last would wait for.
    pub(crate) waits_for: Option<Box<WaitsFor>>,
    /// A request that finds nothing may have it wait.
    pub(crate) may_wait: bool,
    /// An EXEC that is not through.
    pub(crate) unfinished_exec: Option<Box<UnfinishedExec>>,
    /// None for a request of another node.
    pub(crate) client: Option<Arc<Client>>,
    /// What `WAIT` is about.
    pub(crate) written: WrittenPartitions,
    /// The next request's place behind scripts.
    pub(crate) ticket: Option<Ticket>,
    /// Its requests that are not answered yet; none for a request of another node.
    pub(crate) order: Option<Arc<RequestOrder>>,
}

/// Which replies a client wants: `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replies {
    #[default]
    All,
    None,
    /// Not the reply of the request after this one.
    SkipNext,
    /// Not the reply of this request.
    Skip,
}

impl Replies {
    pub(crate) fn is_silent(self) -> bool {
        matches!(self, Replies::None | Replies::Skip)
    }

    pub(crate) fn after_request(self) -> Replies {
        match self {
            Replies::SkipNext => Replies::Skip,
            Replies::Skip => Replies::All,
            other => other,
        }
    }
}

impl ClientState {
    /// For a request that another node forwarded, or that runs as if.
    pub(crate) fn of_peer(database: u16, version: Version) -> ClientState {
        ClientState {
            id: 0,
            host: 0,
            writer: 0,
            version,
            database,
            no_touch: false,
            access: Access::default(),
            reads_replicas: false,
            replies: Replies::All,
            topology_pushes: None,
            closing: false,
            file: FileRequest::default(),
            is_special: false,
            tracking: None,
            parent: None,
            broadcast: None,
            invalidates: None,
            transaction: None,
            watch_request: None,
            promised: Vec::new(),
            waits_for: None,
            may_wait: false,
            unfinished_exec: None,
            client: None,
            written: WrittenPartitions::default(),
            ticket: None,
            order: None,
        }
    }

    /// The host as other nodes are told it: only where it is of use, since nodes of the release before cannot read it.
    pub(crate) fn forwarded_host(&self, view: &View) -> u64 {
        if view.by_key().has_fills() { self.host } else { 0 }
    }

    /// Whether a request of it is not answered yet.
    #[inline]
    pub(crate) fn has_open_requests(&self) -> bool {
        self.order.as_ref().is_some_and(|order| order.is_open())
    }

    pub(crate) fn set_tracking(&mut self, mode: Option<Mode>) {
        self.writer = mode.as_ref().map_or(0, |mode| mode.writer);
        self.tracking = mode.map(Box::new);
    }

    /// Forgets what was said since MULTI or WATCH.
    pub(crate) fn end_transaction(&mut self) {
        self.transaction = None;
        if let Some(mode) = &mut self.tracking {
            mode.caching = None;
        }
        if let Some(client) = &self.client {
            client.queued.store(0, Relaxed);
            client.watched.store(0, Relaxed);
        }
    }

    /// A request is answered by an error and never runs. As in Redis, EXEC ends its transaction whatever it is answered, and a
    /// transaction that lacks a request fails.
    pub(crate) fn note_refused(&mut self, command: &Command) {
        match &mut self.transaction {
            Some(_) if command.internal_flags.has(InternalFlags::EXEC) => self.end_transaction(),
            Some(transaction) if transaction.is_open => transaction.has_failed = true,
            _ => {}
        }
    }

    pub(crate) fn set_version(&mut self, version: Version) {
        self.version = version;
        if let Some(client) = &self.client {
            client.resp.store(version.number(), Relaxed);
        }
    }

    pub(crate) fn set_database(&mut self, database: u16) {
        self.database = database;
        if let Some(client) = &self.client {
            client.database.store(database % DATABASES, Relaxed);
        }
    }

    /// Has the client be this user from now on.
    pub(crate) fn log_in(&mut self, user: &Arc<Permissions>) {
        self.access.log_in(user);
        self.show_user();
    }

    /// Has the client be who it was when it connected.
    pub(crate) fn log_out(&mut self, view: &View) {
        self.access = Access::begin(&view.users);
        if let Some(user) = self.client.as_ref().and_then(|client| client.certified_user(&view.users)) {
            self.access.log_in(&user);
        }
        self.show_user();
    }

    fn show_user(&self) {
        if let Some(client) = &self.client {
            *client.user.lock() = self.access.user().cloned();
        }
    }
}
