//! The registry of connected clients, which backs `CLIENT LIST` and `CLIENT KILL`.
//!
//! A [`Client`] is shared between its session, which updates it, and the code that lists or kills clients. Fields that
//! change with every batch use relaxed stores to the client's own memory. Names are behind a lock because they
//! typically change once per connection. The registry is locked only when a client connects, disconnects, is listed or
//! is killed.

pub mod listener_kind;
pub mod memory;
pub mod order;
pub mod push;
pub mod subscribed;
pub mod tls;
pub mod traced;
mod unsynced;
pub mod wire_format;

use crate::access::permissions::Permissions;
use crate::clients::listener_kind::ListenerKind;
use crate::clients::memory::{ClientMemory, Usage};
use crate::clients::push::PushQueue;
use crate::clients::subscribed::{Subscribed, SubscriptionKind};
use dcache_protocol::usage::name_text;
use dcache_protocol::user::DEFAULT_USER;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tls::ByTls;
use traced::TracedRequest;
use unsynced::UnsyncedWrites;

/// A callback that wakes a connection waiting for input, when its client is killed or has a push to deliver.
pub type Wake = Arc<dyn Fn() + Send + Sync>;

/// A [`Wake`] that is registered after its owner has been created.
#[derive(Default)]
pub struct WakeSlot(std::sync::OnceLock<Wake>);

impl WakeSlot {
    /// Registers `wake`. Only the first registration takes effect.
    pub fn set(&self, wake: Wake) {
        let _ = self.0.set(wake);
    }

    /// Calls the registered function, if there is one.
    pub fn wake(&self) {
        if let Some(wake) = self.0.get() {
            wake();
        }
    }
}

impl std::fmt::Debug for WakeSlot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("WakeSlot").field(&self.0.get().is_some()).finish()
    }
}

/// The connected clients by ID.
type OpenClients = Arc<Mutex<BTreeMap<u64, Arc<Client>>>>;

/// All clients connected to a node.
#[derive(Debug)]
pub struct Clients {
    open: OpenClients,
    memory: Arc<ClientMemory>,
    clients_max: usize,
    /// The node's tag, shifted by [`ID_TAG_SHIFT`], plus a counter.
    next_id: AtomicU64,
    total: AtomicU64,
    rejected: AtomicU64,
}

/// Position of the node's tag in a client ID. IDs stay below 2^52, so they fit every client's number type.
pub const ID_TAG_SHIFT: u32 = 40;

/// A connected client. Aligned so that clients on different workers never share a cache line.
#[repr(align(64))]
pub struct Client {
    /// The client id, unique within this process.
    pub id: u64,
    /// The client's `host:port`.
    pub remote: Arc<str>,
    /// The local `host:port` that the client connected to.
    pub local: String,
    /// The listener that accepted the client.
    pub listener_kind: ListenerKind,
    /// Monotonic time at which the client connected.
    pub since: Duration,
    /// The client's part of the node's [`ClientMemory`].
    pub usage: Usage,
    wake: Wake,
    killed: AtomicBool,
    is_ending: AtomicBool,
    /// The client's user, or `None` if the client must authenticate.
    pub user: Mutex<Option<Arc<Permissions>>>,
    /// The ID of the API token that the client logged in with, if any.
    pub token: Mutex<Option<Box<str>>>,
    /// The time of the last request, in milliseconds.
    pub active_ms: AtomicU64,
    /// The selected database.
    pub database: AtomicU16,
    /// The RESP version.
    pub resp: AtomicU8,
    /// Size of the input that has not been processed yet.
    pub waiting_bytes: AtomicU32,
    /// Id of the last command plus one, or 0 before the first command.
    pub command: AtomicU32,
    /// Whether the client is exempt from the eviction of clients (`CLIENT NO-EVICT`).
    pub no_evict: AtomicBool,
    /// Whether its reads leave the eviction order unchanged (`CLIENT NO-TOUCH`).
    pub no_touch: AtomicBool,
    /// Whether it has asked for pushes about failovers.
    pub wants_topology_pushes: AtomicBool,
    /// The names that the client has given.
    pub names: Mutex<ClientNames>,
    /// The pushes that wait to be sent.
    pub pushes: PushQueue,
    /// The client's subscriptions.
    pub subscribed: Mutex<Subscribed>,
    /// Number of channel, pattern and shard channel subscriptions, indexed by [`SubscriptionKind`].
    pub subscriptions: [AtomicU32; 3],
    /// Whether client tracking is on.
    pub tracks: AtomicBool,
    /// Whether it tracks in broadcast mode.
    pub broadcasts: AtomicBool,
    /// Id of the client that receives this client's tracking invalidations, or 0 if they are not redirected.
    pub redirect: AtomicU64,
    /// Whether the client that receives its invalidations has disconnected.
    pub redirect_broken: AtomicBool,
    /// Whether it has sent `MONITOR`.
    pub is_monitor: AtomicBool,
    /// Set while the client is blocked on keys.
    pub is_blocked: AtomicBool,
    /// Set while the client is blocked, if its request has a timeout.
    pub is_blocked_with_timeout: AtomicBool,
    /// Set while the client's request is delayed by `CLIENT PAUSE`.
    pub is_paused: AtomicBool,
    /// Number of requests queued in the transaction plus one, or 0 outside a transaction.
    pub queued: AtomicU32,
    /// Number of watched keys.
    pub watched: AtomicU32,
    /// The writes for which `WAITAOF` has been sent, until it has confirmed them.
    pub unsynced: UnsyncedWrites,
    /// The client's blocked request, if that request has a trace parent.
    pub traced: Mutex<Option<Box<TracedRequest>>>,
    /// Set if the client connected over TLS.
    pub tls: OnceLock<ByTls>,
}

/// The names that a client reports for itself. They are validated on input as printable ASCII without spaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientNames {
    /// The connection name, from `CLIENT SETNAME`.
    pub name: String,
    /// The client library's name, from `CLIENT SETINFO LIB-NAME`.
    pub library: String,
    /// The client library's version, from `CLIENT SETINFO LIB-VER`.
    pub library_version: String,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("id", &self.id).field("remote", &self.remote).finish_non_exhaustive()
    }
}

impl Client {
    /// Signals the client's session to close before its next request.
    pub fn kill(&self) {
        self.killed.store(true, Relaxed);
        (self.wake)();
    }

    /// Like [`Client::kill`], but pending replies are delivered first.
    pub fn end(&self) {
        self.is_ending.store(true, Relaxed);
        (self.wake)();
    }

    /// Returns `true` after [`Client::end`]. The session must not run further requests.
    #[inline]
    pub fn is_ending(&self) -> bool {
        self.is_ending.load(Relaxed)
    }

    /// Returns the client's name, or its host if it has no name. Connections with the same label count as one
    /// application.
    pub fn label(&self) -> Box<str> {
        let names = self.names.lock();
        match self.remote.rsplit_once(':') {
            _ if !names.name.is_empty() => name_text(names.name.as_bytes()),
            Some((host, _)) => host.into(),
            None => (*self.remote).into(),
        }
    }

    /// Returns the client's name, or its address if it has no name.
    pub fn shown_name(&self) -> String {
        let names = self.names.lock();
        if names.name.is_empty() { self.remote.to_string() } else { names.name.clone() }
    }

    /// Returns the user name for `CLIENT LIST`. As in Redis, this is `default` before authentication.
    pub fn user_name(&self) -> Arc<str> {
        self.user.lock().as_ref().map_or_else(|| DEFAULT_USER.into(), |user| Arc::clone(&user.name))
    }

    /// Returns `true` if [`Client::kill`] has been called.
    #[inline]
    pub fn is_killed(&self) -> bool {
        self.killed.load(Relaxed)
    }

    /// Returns `true` if the client may be disconnected to free memory.
    pub fn is_evictable(&self) -> bool {
        !self.is_killed() && !self.no_evict.load(Relaxed)
    }

    /// Returns the size of the push messages that are queued for the client.
    pub fn push_bytes(&self) -> usize {
        if self.pushes.is_waiting() { self.pushes.size().1 } else { 0 }
    }

    /// Returns whether the client has asked for pushes about failovers.
    pub fn wants_topology_pushes(&self) -> bool {
        self.wants_topology_pushes.load(Relaxed)
    }

    /// Wakes the client's connection task.
    pub fn wake(&self) {
        (self.wake)();
    }

    /// Returns the number of the client's subscriptions of one kind.
    pub fn subscriptions_of(&self, kind: SubscriptionKind) -> usize {
        self.subscriptions[kind as usize].load(Relaxed) as usize
    }

    /// Returns `true` if the client has any subscription.
    pub fn is_subscriber(&self) -> bool {
        self.subscriptions.iter().any(|count| count.load(Relaxed) > 0)
    }

    /// Returns `true` if the client is blocked on keys or delayed by `CLIENT PAUSE`.
    pub fn is_waiting(&self) -> bool {
        self.is_blocked.load(Relaxed) || self.is_paused.load(Relaxed)
    }

    /// Returns the Redis client flags: `N` none, `O` monitor, `P` subscriber, `x` in a transaction, `b` blocked, `t`
    /// tracking, `R` broken tracking redirect, `B` broadcast tracking, `e` no-evict, `T` no-touch.
    fn flags(&self) -> String {
        let flags = [
            (self.is_monitor.load(Relaxed), 'O'),
            (self.is_subscriber(), 'P'),
            (self.queued.load(Relaxed) > 0, 'x'),
            (self.is_waiting(), 'b'),
            (self.tracks.load(Relaxed), 't'),
            (self.redirect_broken.load(Relaxed), 'R'),
            (self.broadcasts.load(Relaxed), 'B'),
            (self.no_evict.load(Relaxed), 'e'),
            (self.no_touch.load(Relaxed), 'T'),
        ];
        let letters: String = flags.iter().filter(|(set, _)| *set).map(|&(_, letter)| letter).collect();
        if letters.is_empty() { "N".into() } else { letters }
    }

    /// Returns the tracking redirect target as Redis reports it: -1 if tracking is off, and 0 if there is no redirect.
    pub fn redirection(&self) -> i64 {
        match self.tracks.load(Relaxed) {
            true => i64::try_from(self.redirect.load(Relaxed)).unwrap_or(i64::MAX),
            false => -1,
        }
    }

    /// Returns the TLS fields that dcache appends to the standard `CLIENT LIST` fields.
    fn by_tls(&self) -> String {
        match (self.is_encrypted(), self.certified_name()) {
            (false, _) => String::new(),
            (true, None) => " tls=yes".into(),
            // A space would start a new field.
            (true, Some(name)) => format!(" tls=yes cert-name={}", name.replace(char::is_whitespace, "_")),
        }
    }

    /// Returns the client's `CLIENT LIST` line, in Redis's field order. This crate does not know the file descriptor,
    /// so `fd` is -1, as in Redis for a client without one.
    pub fn line(&self, now: Duration, command_name: impl Fn(usize) -> String) -> String {
        let names = self.names.lock().clone();
        let idle = now.saturating_sub(Duration::from_millis(self.active_ms.load(Relaxed))).as_secs();
        let command = match self.command.load(Relaxed) {
            0 => "NULL".into(),
            number => command_name(number as usize - 1),
        };
        let (pushes, push_bytes) = self.pushes.size();

        format!(
            "id={} addr={} laddr={} fd=-1 name={} age={} idle={idle} flags={} db={} sub={} psub={} ssub={} multi={} watch={} \
             qbuf={} \
             qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll={pushes} omem={push_bytes} tot-mem={} events=r \
             cmd={command} user={} redir={} resp={} lib-name={} lib-ver={}{}\n",
            self.id,
            self.remote,
            self.local,
            names.name,
            now.saturating_sub(self.since).as_secs(),
            self.flags(),
            self.database.load(Relaxed),
            self.subscriptions_of(SubscriptionKind::Channel),
            self.subscriptions_of(SubscriptionKind::Pattern),
            self.subscriptions_of(SubscriptionKind::Shard),
            i64::from(self.queued.load(Relaxed)) - 1,
            self.watched.load(Relaxed),
            self.waiting_bytes.load(Relaxed),
            self.waiting_bytes.load(Relaxed) as usize + push_bytes,
            self.user_name(),
            self.redirection(),
            self.resp.load(Relaxed),
            names.library,
            names.library_version,
            self.by_tls(),
        )
    }
}

impl Clients {
    /// Creates an empty registry for a node with `memory_bytes` of memory.
    pub fn new(clients_max: usize, memory_bytes: u64) -> Clients {
        let open = OpenClients::default();
        Clients {
            memory: Arc::new(ClientMemory::new(memory_bytes, Arc::clone(&open))),
            open,
            clients_max,
            next_id: AtomicU64::new(1),
            total: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
        }
    }

    /// Returns the total of the memory that is held on behalf of clients.
    pub fn memory(&self) -> &Arc<ClientMemory> {
        &self.memory
    }

    /// Sets the tag that makes the IDs of new clients unique in the cluster.
    pub fn set_tag(&self, tag: u16) {
        let old = self.next_id.load(Relaxed) >> ID_TAG_SHIFT;
        let new = u64::from(tag);
        self.next_id.fetch_xor((old ^ new) << ID_TAG_SHIFT, Relaxed);
    }

    /// Adds a client. `wake` is called when it has something to send.
    pub fn register(
        &self,
        remote: String,
        local: String,
        listener_kind: ListenerKind,
        now: Duration,
        wake: Wake,
    ) -> Arc<Client> {
        let client = Arc::new(Client {
            id: self.next_id.fetch_add(1, Relaxed),
            remote: remote.into(),
            local,
            listener_kind,
            since: now,
            usage: Usage::default(),
            wake,
            killed: AtomicBool::new(false),
            is_ending: AtomicBool::new(false),
            user: Mutex::default(),
            token: Mutex::default(),
            active_ms: AtomicU64::new(millis(now)),
            database: AtomicU16::new(0),
            resp: AtomicU8::new(2),
            waiting_bytes: AtomicU32::new(0),
            command: AtomicU32::new(0),
            no_evict: AtomicBool::new(false),
            no_touch: AtomicBool::new(false),
            wants_topology_pushes: AtomicBool::new(false),
            names: Mutex::default(),
            pushes: PushQueue::default(),
            subscribed: Mutex::default(),
            subscriptions: Default::default(),
            tracks: AtomicBool::new(false),
            broadcasts: AtomicBool::new(false),
            redirect: AtomicU64::new(0),
            redirect_broken: AtomicBool::new(false),
            is_monitor: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            is_blocked_with_timeout: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            queued: AtomicU32::new(0),
            unsynced: UnsyncedWrites::default(),
            watched: AtomicU32::new(0),
            traced: Mutex::default(),
            tls: OnceLock::new(),
        });

        self.open.lock().insert(client.id, Arc::clone(&client));
        self.total.fetch_add(1, Relaxed);
        client
    }

    /// Removes a client that has disconnected.
    pub fn unregister(&self, id: u64) {
        if let Some(client) = self.open.lock().remove(&id) {
            self.memory.forget(&client);
        }
    }

    /// Returns `true` if another client fits within `maxclients`. Otherwise counts a rejected connection.
    pub fn admits(&self) -> bool {
        let fits = self.count() < self.clients_max;
        if !fits {
            self.refuse();
        }
        fits
    }

    /// Counts a rejected connection.
    pub fn refuse(&self) {
        self.rejected.fetch_add(1, Relaxed);
    }

    /// Returns the number of connected clients.
    pub fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// Returns the number of connections accepted since the node started.
    pub fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// Returns the number of connections rejected for lack of capacity since the node started.
    pub fn rejected(&self) -> u64 {
        self.rejected.load(Relaxed)
    }

    /// Returns the maximum number of clients (`maxclients`).
    pub fn limit(&self) -> usize {
        self.clients_max
    }

    /// Returns the connected client with this ID.
    pub fn find(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).cloned()
    }

    /// Returns all connected clients, oldest first.
    pub fn list(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }
}

/// Converts a monotonic time to milliseconds, as stored in [`Client::active_ms`].
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clients_of(most: usize) -> (Clients, Wake, Arc<AtomicU64>) {
        let woken = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&woken);
        let wake: Wake = Arc::new(move || {
            counter.fetch_add(1, Relaxed);
        });
        (Clients::new(most, 64 << 20), wake, woken)
    }

    #[test]
    fn client_is_listed_until_unregistered() {
        let (clients, wake, _) = clients_of(2);
        let register = |remote: &str| {
            clients.register(
                remote.into(),
                "10.0.0.1:6379".into(),
                ListenerKind::Gateway,
                Duration::from_secs(5),
                Arc::clone(&wake),
            )
        };
        let first = register("10.0.0.2:1");
        assert!(clients.admits());
        let second = register("10.0.0.2:2");
        assert!(!clients.admits());
        assert_eq!((clients.count(), clients.total(), clients.rejected()), (2, 2, 1));
        assert_eq!(clients.list().iter().map(|c| c.id).collect::<Vec<_>>(), [first.id, second.id]);
        clients.unregister(first.id);
        assert_eq!(clients.list().iter().map(|c| c.id).collect::<Vec<_>>(), [second.id]);
    }

    #[test]
    fn client_list_line_matches_redis_format() {
        let (clients, wake, _) = clients_of(1);
        let client = clients.register(
            "1.2.3.4:5".into(),
            "6.7.8.9:10".into(),
            ListenerKind::Gateway,
            Duration::from_secs(5),
            wake,
        );
        client.names.lock().name = "worker".into();
        client.no_evict.store(true, Relaxed);
        client.command.store(3, Relaxed);
        client.active_ms.store(7_000, Relaxed);
        assert_eq!(
            client.line(Duration::from_secs(15), |n| format!("c{n}")),
            "id=1 addr=1.2.3.4:5 laddr=6.7.8.9:10 fd=-1 name=worker age=10 idle=8 flags=e db=0 sub=0 psub=0 ssub=0 multi=-1 watch=0 \
             qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r cmd=c2 user=default \
             redir=-1 resp=2 lib-name= lib-ver=\n"
        );
    }

    #[test]
    fn kill_wakes_connection() {
        let (clients, wake, woken) = clients_of(1);
        let client = clients.register(String::new(), String::new(), ListenerKind::Cluster, Duration::ZERO, wake);
        assert!(!client.is_killed());
        client.kill();
        assert!(client.is_killed());
        assert_eq!(woken.load(Relaxed), 1);
    }
}
