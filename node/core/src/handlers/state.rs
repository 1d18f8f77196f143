//! The per-client state that commands use: protocol version, database, transaction, tracking, and follow-up work left
//! by the last request.
//!
//! The information that other clients can see about a client is in `clients.rs`.

use super::saves::DiskWait;
use crate::handlers::invalidate::Invalidates;
use crate::handlers::sync::FileRequest;
use crate::node::Node;
use crate::transaction::Transaction;
use crate::transaction::WatchedKeys;
use crate::transaction::steps::UnfinishedExec;
use dcache_commands::{Command, InternalFlags, Routing};
use dcache_keyspace::{SplitMix, WaitsFor};
use dcache_notifications::receipt::Awaited;
use dcache_notifications::tracking::{Mode, WRITER_MIN};
use dcache_protocol::Slot;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::token;
use dcache_replication::written::WrittenPartitions;
use dcache_state::access::acl_log::{DenialContext, DenialReason};
use dcache_state::access::permissions::Permissions;
use dcache_state::access::{Access, LoginAttempt, LoginDelay};
use dcache_state::clients::Client;
use dcache_state::clients::order::RequestOrder;
use dcache_state::clients::traced::TraceParent;
use dcache_state::locks::Claim;
use dcache_state::sub_request::Broadcast;
use dcache_state::view::View;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The state of a client that its commands can read and modify.
#[derive(Debug)]
pub struct ClientState {
    /// The state that the client's requests take along. Use [`ClientState::request_context`] to pass it on, which adds the
    /// current user.
    pub context: RequestContext,
    pub(crate) access: Access,
    /// Whether sufficiently up-to-date replicas may serve the client's reads (`READONLY`).
    pub reads_replicas: bool,
    /// The reply mode set by `CLIENT REPLY`.
    pub replies: Replies,
    /// The number of the last [`dcache_notifications::topology`] push sent to the client, or `None` if it has not
    /// enabled them.
    pub(crate) topology_pushes: Option<u64>,
    /// Whether to close the connection after the reply is written.
    pub closing: bool,
    /// Whether the session belongs to the node itself. It has all permissions, and always gets a reply.
    pub(crate) is_own: bool,
    /// The `REPLCONF` options and the state of the client's `SYNC` request.
    pub(crate) file: FileRequest,
    /// Whether requests need extra checks before they run, because the client may be subscribed, tracking, in a
    /// transaction or traced.
    pub(crate) is_special: bool,
    pub(crate) tracking: Option<Box<Mode>>,
    /// The parent span for the next request.
    pub(crate) parent: Option<Box<TraceParent>>,
    /// The requests to send to other nodes on behalf of the last request.
    pub(crate) broadcast: Option<Box<Broadcast>>,
    /// The acknowledgements that the reply to the last request waits for.
    pub(crate) awaited: Option<Box<Awaited>>,
    /// The event that the reply to the last request waits for.
    pub(crate) disk_wait: Option<Box<DiskWait>>,
    /// Whether the node was loading its keys when the client last made a request.
    pub(crate) awaits_keys: bool,
    /// The invalidation that the last request asked for.
    pub(crate) invalidates: Option<Invalidates>,
    pub(crate) transaction: Option<Box<Transaction>>,
    /// The remote keys from the last `WATCH`, whose fingerprints must be fetched from their owners.
    pub(crate) watch_request: Option<Box<WatchedKeys>>,
    /// Keys whose elements the next request must not take, because they are reserved for clients that have waited
    /// longer.
    pub(crate) promised: Vec<Box<[u8]>>,
    /// The keys with blocked clients that commands have changed, until [`Node::wake_blocked`] serves them.
    pub(crate) ready: Vec<(u16, Box<[u8]>)>,
    /// The keys and deadline that the last request would block on.
    pub(crate) waits_for: Option<Box<WaitsFor>>,
    /// Whether a blocking command that finds no data may block the client.
    pub(crate) may_wait: bool,
    /// The remaining steps of an `EXEC` in progress.
    pub(crate) unfinished_exec: Option<Box<UnfinishedExec>>,
    /// The client's registry entry, or `None` for a request from another node.
    pub(crate) client: Option<Arc<Client>>,
    /// The partitions that the client has written to, for `WAIT`.
    pub(crate) written: WrittenPartitions,
    /// The next request's place in the queues for its keys.
    pub(crate) queued_claim: Option<Claim>,
    /// The client's outstanding requests, or `None` for a request from another node.
    pub(crate) order: Option<Arc<RequestOrder>>,
}

/// The reply mode of a client, set by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replies {
    /// Every reply is sent.
    #[default]
    All,
    /// No replies are sent.
    None,
    /// The reply to the next request is suppressed.
    SkipNext,
    /// The reply to the current request is suppressed.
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
    /// Creates the state for a request that has no local connection and no restrictions.
    pub(crate) fn new(context: RequestContext) -> ClientState {
        ClientState {
            context,
            access: Access::default(),
            reads_replicas: false,
            replies: Replies::All,
            topology_pushes: None,
            closing: false,
            is_own: false,
            file: FileRequest::default(),
            is_special: false,
            tracking: None,
            parent: None,
            broadcast: None,
            awaited: None,
            disk_wait: None,
            awaits_keys: false,
            invalidates: None,
            transaction: None,
            watch_request: None,
            promised: Vec::new(),
            ready: Vec::new(),
            waits_for: None,
            may_wait: false,
            unfinished_exec: None,
            client: None,
            written: WrittenPartitions::default(),
            queued_claim: None,
            order: None,
        }
    }

    /// Creates the state for a forwarded request. Returns `None` if this node has not learned of its user yet.
    #[inline]
    pub(crate) fn for_peer(context: RequestContext, view: &View) -> Option<ClientState> {
        let mut state = ClientState::new(context);
        if context.user != 0 {
            state.access = Access::checked(Some(view.users.numbered(context.user)?));
        }
        Some(state)
    }

    /// Returns the context for a request that continues outside the client's session.
    #[inline]
    pub(crate) fn request_context(&self) -> RequestContext {
        RequestContext { user: self.access.number(), ..self.context }
    }

    /// Returns `true` if any of the client's requests is still waiting for its reply.
    #[inline]
    pub(crate) fn has_open_requests(&self) -> bool {
        self.order.as_ref().is_some_and(|order| order.is_open())
    }

    /// Returns whether the client is in a special mode. [`ClientState::is_special`] stays set until the next request
    /// after the mode has ended.
    pub(crate) fn has_special_mode(&self) -> bool {
        let is_subscriber = self.client.as_ref().is_some_and(|client| client.is_subscriber());
        self.tracking.is_some()
            || is_subscriber
            || self.transaction.is_some()
            || self.parent.is_some()
            || self.awaits_keys
    }

    /// Returns whether replicas must not serve the client's reads. A stale value would stay in a tracking client's cache,
    /// and would not abort a transaction after `WATCH`.
    pub(crate) fn needs_primary(&self) -> bool {
        self.tracking.is_some() || self.transaction.is_some() || self.unfinished_exec.is_some()
    }

    /// Returns whether the reads of the running request are tracked.
    pub(crate) fn tracks_request(&self) -> bool {
        self.tracking.as_ref().is_some_and(|mode| mode.tracks_request)
    }

    pub(crate) fn set_tracking(&mut self, mode: Option<Mode>) {
        self.tracking = mode.map(Box::new);
    }

    /// Returns the ID by which other nodes know the client's writes. Assigns it on first use, because it makes forwarded
    /// requests longer and keeps them from sharing a round with those of other clients.
    pub(crate) fn writer_id(&mut self, node: &Node) -> u64 {
        if self.context.writer == 0 {
            let seed = node.config().incarnation.0 ^ node.random();
            self.context.writer = SplitMix::new(seed).draw() | WRITER_MIN;
        }
        self.context.writer
    }

    /// Records what a request may write, for `WAIT` and `WAITAOF`. Must be called before the request is sent or run.
    #[inline]
    pub(crate) fn note_writes(
        &mut self,
        node: &Node,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        target: (u16, Option<Slot>),
    ) {
        self.written.note(view, command, args, target);
        if view.is_partly_logged() && command.routing == Routing::Script {
            self.writer_id(node);
        }
    }

    /// Discards the queued commands and the watched keys.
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

    /// Updates the transaction state after a request was rejected without running. As in Redis, a rejected `EXEC` still
    /// ends the transaction, and any other rejection makes an open transaction fail.
    pub(crate) fn note_refused(&mut self, command: &Command) {
        match &mut self.transaction {
            Some(_) if command.internal_flags.has(InternalFlags::EXEC) => self.end_transaction(),
            Some(transaction) if transaction.is_open => transaction.has_failed = true,
            _ => {}
        }
    }

    pub(crate) fn set_version(&mut self, version: Version) {
        self.context.version = version;
        if let Some(client) = &self.client {
            client.resp.store(version.number(), Relaxed);
        }
    }

    pub(crate) fn set_database(&mut self, database: u16) {
        self.context.database = database;
        if let Some(client) = &self.client {
            client.database.store(database % DATABASES, Relaxed);
        }
    }

    /// Logs the client in as `name` if `password` is one of that user's passwords or tokens, and returns whether it is.
    /// `command` names the request in the ACL log. The caller must delay the reply by [`Access::login_delay`].
    pub(crate) fn authenticate(
        &mut self,
        node: &Node,
        view: &View,
        command: &[u8],
        name: &[u8],
        password: &[u8],
    ) -> bool {
        let now_ms = node.unix_ms();

        // The logins in a transaction share one reply and one delay, so the transaction gets only one guess.
        let has_failed = self.access.login_delay.is_some_and(|delay| delay.has_failed);
        let user = std::str::from_utf8(name).ok().and_then(|name| view.users.find(name));
        let user = user.filter(|user| !has_failed && user.account.accepts(password, now_ms));
        let token = user.filter(|user| user.account.accepts_token(password, now_ms)).and(token::id_in(password));

        // A token is too long to guess, and a `nopass` user has no secret to protect.
        if token.is_none() && !user.is_some_and(|user| user.account.rules.is_open) {
            let remote = self.client.as_ref().and_then(|client| client.remote.parse::<SocketAddr>().ok());
            let address = remote.map(|remote| remote.ip());
            let duration =
                node.login_delay(LoginAttempt { address, user: name, password, is_accepted: user.is_some() });
            let duration = self.access.login_delay.map_or(duration, |earlier| earlier.duration.max(duration));
            self.access.login_delay =
                (!duration.is_zero()).then_some(LoginDelay { duration, has_failed: user.is_none() });
        }

        match user {
            Some(user) => {
                self.access.log_in(user);
                self.show_user(token);
            }
            None => {
                let name = String::from_utf8_lossy(name);
                let client = self.client.as_deref();
                node.note_refused_user(DenialReason::Auth, DenialContext::TopLevel, &name, command, client);
            }
        }

        user.is_some()
    }

    /// Switches the client to `user`, whose identity has already been verified.
    pub(crate) fn log_in(&mut self, user: &Arc<Permissions>) {
        self.access.log_in(user);
        self.show_user(None);
    }

    /// Restores the identity that the client had when it connected: the default one, or the user named by its
    /// certificate.
    pub(crate) fn log_out(&mut self, view: &View) {
        self.access = Access::begin(&view.users);
        if let Some(user) = self.client.as_ref().and_then(|client| client.certified_user(&view.users)) {
            self.access.log_in(&user);
        }
        self.show_user(None);
    }

    /// Publishes the client's user, and the ID of the token that it logged in with, in the client registry.
    fn show_user(&self, token: Option<&str>) {
        if let Some(client) = &self.client {
            let mut user = client.user.lock();
            *user = self.access.user().cloned();
            *client.token.lock() = token.map(Into::into);
        }
    }
}
