//! The registry of blocked clients: the keys that they wait for, their order, and how each wait ends.
//!
//! A blocking command that finds no data reports what it would wait for ([`WaitsFor`]), and the session decides whether
//! the client may block. A waiter has a place in a FIFO queue for each of its keys:
//!
//! ```text
//! (database, key) ─► places, oldest first ─┬─ local client, all keys local ─► the thread that made the key ready runs
//!                                          │                                  the request and hands over the reply
//!                                          └─ client with remote keys ─► the key is held while its gateway is notified and retries
//! ```
//!
//! The first case is in [`serve`], and the second in [`turns`] and [`crate::gateway::blocking`].
//!
//! A pop *yields* an element that is reserved for an older waiter, although that waiter may have left. It has then never
//! seen the key empty, so a null would be wrong. At its timeout, it makes a last attempt that ignores reservations.
//!
//! A waiter's connection sleeps until it is woken or times out; only `XREADGROUP … CLAIM` polls. While there are no
//! waiters, a write costs one extra relaxed load. No wakeup is lost, because a waiter joins the queues before it rechecks
//! its keys under their locks, and a writer changes a key under its lock before it checks the queues.
//!
//! LOCK: `serving` is taken before a stripe's lock. `queues` is taken before the lock table and a waiter's own locks,
//! which are leaf locks.
//!
//! The commands themselves are in [`dcache_commands::blocking`], and the protocol between nodes is in
//! `blocking/peers.rs`.

mod arrival;
mod peers;
mod serve;
#[cfg(test)]
mod tests;
mod turns;

use crate::gateway::{Origin, PendingReply};
use crate::node::Node;
use crate::{gateway, route, transaction};
pub(crate) use arrival::Arrival;
use arrival::Arrivals;
use dcache_commands::Command;
use dcache_engine::Kind;
use dcache_keyspace::stream::read::claim_idle_time;
use dcache_keyspace::{StreamWant, WaitsFor};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::{NodeId, Slot, slot_of};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::acl_log::DenialContext;
use dcache_state::access::denied_text;
use dcache_state::access::permissions::Scope;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::traced::TracedRequest;
use dcache_state::clients::{Client, Wake};
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::stats::CommandOutcome;
use dcache_state::view::{Owner, View};
use parking_lot::Mutex;
use peers::Registration;
pub(crate) use peers::{EmptyAttempt, Requester};
pub(crate) use serve::{Occasion, WaitedKey};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use turns::Turns;

/// Maximum number of keys that one request can block on.
pub(crate) const KEYS_MAX: usize = 4096;

/// Maximum total number of entries in a node's per-key wait queues. Each is charged `PLACE_BYTES` plus its key.
const PLACES_MAX: usize = 1 << 20;
const PLACE_BYTES: usize = 128;

/// Number of per-slot counters used to check, without a lock, whether a key might have waiters.
const BUCKETS: usize = 1024;

/// Bounds on the interval at which a blocked `XREADGROUP … CLAIM` looks for entries that have become idle.
const CLAIM_INTERVAL_MIN: Duration = Duration::from_millis(50);
const CLAIM_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A blocked client of this node, shared between its connection and the threads that serve it.
pub(crate) struct Waiter {
    /// A unique ID for this blocked request. It also orders waiters by age ([`arrival`]).
    pub token: u64,
    me: NodeId,
    client: Arc<Client>,
    listener_kind: ListenerKind,
    context: RequestContext,
    /// All the keys of the request.
    keys: Vec<Box<[u8]>>,
    /// Whether the client tracks these keys for client-side caching.
    is_tracked: bool,
    /// The keys whose local queues contain this waiter.
    placed: Mutex<Vec<Box<[u8]>>>,
    /// The nodes that have this waiter registered as a [`Requester`], which they notify when it is its turn on one of
    /// their keys. This node can be one of them.
    known_at: Mutex<BTreeSet<NodeId>>,
    request: Mutex<Arc<[u8]>>,
    state: Mutex<WaiterState>,
}

#[derive(Debug, Default)]
struct WaiterState {
    /// Whether the request is currently running or being forwarded.
    is_busy: bool,
    /// Whether the connection must retry the request.
    again: bool,
    /// The nodes that have signalled the client's turn since its last attempt.
    signals: Vec<NodeId>,
    end: Option<WaitEnd>,
}

/// The way in which a blocked client's wait ended.
#[derive(Debug)]
pub(crate) enum WaitEnd {
    Served(ReplyBuffer),
    TimedOut,
    Failed(WireError),
    /// The client's user has lost access to the keys.
    Refused(WireError),
}

impl Waiter {
    fn arrival(&self) -> Arrival {
        Arrival::new(self.token, self.me)
    }

    /// Claims the exclusive right to run the request, until [`Waiter::release`]. Returns `false` if the waiter is busy
    /// or its wait has ended.
    fn claim(&self) -> bool {
        let mut state = self.state.lock();
        let is_free = !state.is_busy && state.end.is_none();
        state.is_busy |= is_free;
        is_free
    }

    /// Returns `true` if [`Waiter::claim`] would succeed.
    fn is_free(&self) -> bool {
        let state = self.state.lock();
        !state.is_busy && state.end.is_none()
    }

    fn release(&self) {
        self.state.lock().is_busy = false;
        self.client.wake();
    }

    /// Wakes the connection so that it retries the request.
    fn retry(&self) {
        self.state.lock().again = true;
        self.client.wake();
    }

    /// Like [`Waiter::retry`], because node `at` has data for the client.
    fn signal(&self, at: NodeId) {
        let mut state = self.state.lock();
        if !state.signals.contains(&at) {
            state.signals.push(at);
        }

        drop(state);
        self.retry();
    }

    /// Ends the wait with `end`, unless it already has an outcome.
    fn end(&self, end: WaitEnd) {
        self.state.lock().end.get_or_insert(end);
        self.client.wake();
    }

    /// Delivers the reply. It overrides any other pending outcome, because the element has already been popped for this
    /// client.
    fn serve(&self, reply: ReplyBuffer) {
        *self.state.lock() = WaiterState { end: Some(WaitEnd::Served(reply)), ..WaiterState::default() };
        self.client.wake();
    }

    /// Tracks the keys again before the request is repeated, because the write that woke it has invalidated them.
    fn track_keys(&self, node: &Node) {
        if self.is_tracked {
            node.notifier().remember_keys(self.client.id, self.keys.iter().map(|key| &key[..]));
        }
    }

    fn is_waiting(&self) -> bool {
        self.client.is_blocked.load(Relaxed)
    }
}

/// A waiter's entry in the queue of one key.
#[derive(Clone)]
struct QueuePlace {
    waiter: WaiterRef,
    kind: Kind,
    want: Option<StreamWant>,
}

impl QueuePlace {
    fn new(waiter: WaiterRef, waits_for: &WaitsFor, key_index: usize) -> QueuePlace {
        QueuePlace { waiter, kind: waits_for.kind, want: waits_for.wants.get(key_index).cloned() }
    }

    /// Returns whether the wait also ends if the key is deleted or changes its type.
    fn ends_when_gone(&self) -> bool {
        matches!(self.want, Some(StreamWant::Undelivered(_)))
    }
}

#[derive(Clone)]
enum WaiterRef {
    Own(Arc<Waiter>),
    /// A waiter whose keys are not all on the node that its client is connected to. It is identified by that node (its
    /// gateway) and its token. The gateway can be this node.
    Remote(NodeId, u64),
}

#[derive(Default)]
struct WaiterQueue {
    /// The entries of the clients that wait for this key, keyed by order of arrival, oldest first.
    places: BTreeMap<Arrival, QueuePlace>,
    when_gone: usize,
    turns: Turns,
}

/// The registry of this node's blocked clients, and of other nodes' clients that wait for its keys.
pub(crate) struct Waiters {
    places: AtomicUsize,
    /// Maximum size of the wait queues.
    bytes_max: usize,
    arrivals: Arrivals,
    /// The number of wait queue entries per group of hash slots, as a fast filter for keys without waiters.
    buckets: Box<[AtomicU32]>,
    queues: Mutex<KeyQueues>,
    /// A lock that lets only one thread serve waiters at a time, so that they are served in order.
    serving: Mutex<()>,
    own_count: AtomicUsize,
    /// Callback that wakes the task that notifies other nodes of departed waiters.
    interests_wake: OnceLock<Wake>,
}

#[derive(Default)]
struct KeyQueues {
    keys: BTreeMap<(u16, Box<[u8]>), WaiterQueue>,
    /// The number of wait queue entries in each database.
    databases: BTreeMap<u16, usize>,
    own: BTreeMap<u64, Arc<Waiter>>,
    requesters: BTreeMap<(NodeId, u64), Registration>,
    /// For each node, the tokens of the local clients that have stopped waiting and have not been reported to that node
    /// yet.
    gone: BTreeMap<NodeId, Vec<u64>>,
    bytes: usize,
    /// Keys to check in the next background step.
    soon: Vec<(u16, Box<[u8]>)>,
    walk: peers::WaitedKeysWalk,
    /// The keys that may be held for their waiters.
    held: BTreeSet<WaitedKey>,
    /// The gateways whose clients have let a hold expire, and that have not been heard from since.
    silent: BTreeSet<NodeId>,
}

impl fmt::Debug for Waiters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Waiters").field("places", &self.places).finish_non_exhaustive()
    }
}

impl KeyQueues {
    fn put(&mut self, registry: &Waiters, at: (u16, &[u8]), age: Arrival, place: QueuePlace) -> Result<(), WireError> {
        let (database, key) = at;
        if registry.places.load(Relaxed) >= PLACES_MAX || self.bytes + key.len() > registry.bytes_max {
            return Err(WireError::Other("ERR too many blocked clients".into()));
        }
        let queue = self.keys.entry((database, key.into())).or_default();
        let when_gone = usize::from(place.ends_when_gone());
        if queue.places.insert(age, place).is_none() {
            queue.when_gone += when_gone;
            self.bytes += key.len() + PLACE_BYTES;
            *self.databases.entry(database).or_default() += 1;
            registry.buckets[slot_of(key).index() % BUCKETS].fetch_add(1, Relaxed);
            registry.places.fetch_add(1, Relaxed);
        }
        Ok(())
    }

    fn take_out(&mut self, registry: &Waiters, at: (u16, &[u8]), age: Arrival) {
        let (database, key) = at;
        let place_of = (database, Box::from(key));
        let Some(queue) = self.keys.get_mut(&place_of) else { return };
        let Some(place) = queue.places.remove(&age) else { return };
        queue.when_gone -= usize::from(place.ends_when_gone());
        queue.turns.end(age);
        if queue.places.is_empty() {
            self.keys.remove(&place_of);
        }
        self.bytes = self.bytes.saturating_sub(key.len() + PLACE_BYTES);
        if let Some(count) = self.databases.get_mut(&database) {
            *count -= 1;
            if *count == 0 {
                self.databases.remove(&database);
            }
        }
        registry.buckets[slot_of(key).index() % BUCKETS].fetch_sub(1, Relaxed);
        registry.places.fetch_sub(1, Relaxed);
    }
}

impl Waiters {
    pub fn new(bytes_max: usize) -> Waiters {
        Waiters {
            bytes_max,
            places: AtomicUsize::new(0),
            arrivals: Arrivals::default(),
            buckets: (0..BUCKETS).map(|_| AtomicU32::new(0)).collect(),
            queues: Mutex::default(),
            serving: Mutex::default(),
            own_count: AtomicUsize::new(0),
            interests_wake: OnceLock::new(),
        }
    }

    /// Returns `true` if any client is waiting for a key on this node.
    #[inline]
    pub fn has_waiters(&self) -> bool {
        self.places.load(Relaxed) > 0
    }

    fn may_wait_for(&self, slot: Slot) -> bool {
        self.buckets[slot.index() % BUCKETS].load(Relaxed) > 0
    }

    /// Returns the number of keys that have waiters, and how many of those keys also wake a waiter when they are
    /// deleted.
    pub fn key_counts(&self) -> (usize, usize) {
        let queues = self.queues.lock();
        (queues.keys.len(), queues.keys.values().filter(|queue| queue.when_gone > 0).count())
    }

    /// Registers a client that is about to block. The new waiter is marked busy and is not in any queue yet.
    pub fn begin(self: &Arc<Self>, origin: Origin, request: WaitRequest<'_>) -> Result<Blocked, WireError> {
        let keys: Vec<Box<[u8]>> = request.keys;
        if keys.len() > KEYS_MAX {
            return Err(WireError::Other(format!("ERR a client can block on at most {KEYS_MAX} keys")));
        }
        let waiter = Arc::new(Waiter {
            token: self.arrivals.issue(request.now_ms),
            me: request.me,
            client: Arc::clone(request.client),
            listener_kind: request.listener_kind,
            context: origin.context,
            keys,
            is_tracked: request.is_tracked,
            placed: Mutex::default(),
            known_at: Mutex::default(),
            request: Mutex::new(request.request.into()),
            state: Mutex::new(WaiterState { is_busy: true, ..WaiterState::default() }),
        });
        self.queues.lock().own.insert(waiter.token, Arc::clone(&waiter));
        self.own_count.fetch_add(1, Relaxed);
        let registry = Arc::clone(self);
        let poll_interval = poll_interval(origin.command, &waiter.request.lock());
        let retry_at = poll_interval.map(|interval| origin.started + interval);
        Ok(Blocked {
            registry,
            waiter,
            origin,
            until: None,
            retry_at,
            poll_interval,
            has_waited: false,
            has_yielded: false,
            is_last_attempt: false,
        })
    }

    /// Adds a waiter to the queues of its keys, all of which must be local.
    fn place(&self, waiter: &Arc<Waiter>, waits_for: &WaitsFor) -> Result<(), WireError> {
        let mut queues = self.queues.lock();
        let mut placed = waiter.placed.lock();
        for (index, key) in waits_for.keys.iter().enumerate() {
            let place = QueuePlace::new(WaiterRef::Own(Arc::clone(waiter)), waits_for, index);
            queues.put(self, (waiter.context.database, key), waiter.arrival(), place)?;
            placed.push(key.clone());
        }
        Ok(())
    }

    /// Removes a waiter from the queues that [`Self::place`] added it to.
    fn unplace(&self, waiter: &Waiter) {
        let mut queues = self.queues.lock();
        for key in waiter.placed.lock().drain(..) {
            let key = (waiter.context.database, key);
            queues.take_out(self, (key.0, &key.1), waiter.arrival());
            if queues.held.contains(&key) {
                queues.soon.push(key);
            }
        }
    }

    fn forget(&self, waiter: &Waiter) {
        self.unplace(waiter);
        if self.queues.lock().own.remove(&waiter.token).is_some() {
            self.own_count.fetch_sub(1, Relaxed);
        }
        self.unregister(waiter);
    }

    /// Withdraws a waiter from the owners that have registered it, which pass its turns on.
    fn unregister(&self, waiter: &Waiter) {
        let mut queues = self.queues.lock();
        for node in std::mem::take(&mut *waiter.known_at.lock()) {
            match node == waiter.me {
                true => queues.give_up(self, node, waiter.token),
                false => queues.is_gone(node, waiter.token),
            }
        }
        let should_report = !queues.gone.is_empty();
        drop(queues);
        if let Some(wake) = self.interests_wake.get().filter(|_| should_report) {
            wake();
        }
    }

    /// Ends a client's wait for `CLIENT UNBLOCK`. Returns `false` if the client is not blocked.
    pub fn unblock(&self, client: u64, with_error: bool) -> bool {
        let queues = self.queues.lock();
        let waiter = queues.own.values().find(|waiter| waiter.client.id == client && waiter.is_waiting());
        let Some(waiter) = waiter.filter(|waiter| waiter.state.lock().end.is_none()) else { return false };
        let error = || WireError::Other("UNBLOCKED client unblocked via CLIENT UNBLOCK".into());
        waiter.end(if with_error { WaitEnd::Failed(error()) } else { WaitEnd::TimedOut });
        true
    }

    /// Rechecks every waiter's permissions after the users have changed, using the user stored in its [`Client`]. A
    /// waiter that has lost access fails immediately with `NOPERM`.
    pub fn follow_users(&self, node: &Node) {
        let view = node.view();
        let waiters: Vec<Arc<Waiter>> = self.queues.lock().own.values().cloned().collect();
        for waiter in waiters {
            let Some(user) = waiter.client.user.lock().clone() else { continue };
            let request = Arc::clone(&waiter.request.lock());
            transaction::with_request(&request, |command, args| {
                let Err(denied) = user.check(command, args, Scope::new(view.by_key(), waiter.context.database)) else {
                    return;
                };
                node.note_denied(denied, DenialContext::TopLevel, &user, command, args, Some(&waiter.client));
                let text = format!("NOPERM {}", denied_text(denied, &user, command));
                waiter.end(WaitEnd::Refused(WireError::Other(text)));
            });
        }
    }

    /// Prepares for waiters whose keys move to this node. Called before a view is published.
    pub fn about_to_publish(&self, now_ms: u64) {
        self.arrivals.view_changed(now_ms);
    }

    /// Updates the waiters whose slots changed owner. Clients on the cluster port are redirected, and clients on the
    /// gateway port retry at the new owner.
    pub fn follow(&self, before: &View, next: &View) {
        let has_moved = |slot: Slot| before.holder(slot) != next.holder(slot);
        let waiters: Vec<Arc<Waiter>> = self.queues.lock().own.values().cloned().collect();
        for waiter in waiters.iter().filter(|waiter| waiter.slots(next).any(has_moved) || before.pins() != next.pins())
        {
            waiter.moved(next);
        }
        self.prune_requesters(next);
    }
}

impl Waiter {
    fn slots(&self, view: &View) -> impl Iterator<Item = Slot> {
        self.keys.iter().map(|key| view.slot_in(self.context.database, key))
    }

    /// Retries or redirects the request, because some of its keys may have moved to another node.
    fn moved(&self, view: &View) {
        if self.listener_kind != ListenerKind::Cluster || self.keys.iter().any(|key| view.is_pinned(key)) {
            return self.retry();
        }
        let Some(slot) = self.slots(view).next() else { return };
        match view.owner(slot) {
            Owner::Me => {}
            Owner::Other(node) => {
                let address = format!("{}:{}", node.host, node.port);
                self.end(WaitEnd::Failed(WireError::Moved { slot, address }));
            }
            Owner::Down(node) => self.end(WaitEnd::Failed(route::down(view, node))),
            Owner::Unassigned => self.end(WaitEnd::Failed(route::unassigned_slot())),
        }
    }
}

/// The parameters for registering a client that is about to block.
pub(crate) struct WaitRequest<'a> {
    pub me: NodeId,
    pub client: &'a Arc<Client>,
    pub listener_kind: ListenerKind,
    pub keys: Vec<Box<[u8]>>,
    pub request: Vec<u8>,
    pub is_tracked: bool,
    /// The entry time at which the client blocks.
    pub now_ms: u64,
}

/// A handle to a blocked request, owned by the client's connection. Dropping it cancels the wait.
pub struct Blocked {
    registry: Arc<Waiters>,
    waiter: Arc<Waiter>,
    pub(crate) origin: Origin,
    /// The time at which the wait times out, or `None` to wait indefinitely.
    pub(crate) until: Option<Duration>,
    /// The time at which to retry, if a key's owner could not be reached.
    pub(crate) retry_at: Option<Duration>,
    /// The interval between retries of a request that can become ready without a write.
    poll_interval: Option<Duration>,
    /// Whether the request has been tried on all its keys at least once.
    pub(crate) has_waited: bool,
    /// Whether an attempt has left an element to an older waiter.
    pub(crate) has_yielded: bool,
    /// Whether the client's timeout has passed. `until` then limits the retries of the last attempt.
    pub(crate) is_last_attempt: bool,
}

/// The result of polling a [`Blocked`] request.
#[derive(Debug)]
pub enum Waited {
    /// The client is still blocked.
    Pending(Blocked),
    /// The wait is over. Holds the reply and the log entries that must be committed before it is sent.
    Done(ReplyBuffer),
    /// The request must be forwarded to other nodes.
    Forward(PendingReply),
}

impl fmt::Debug for Blocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blocked").field("token", &self.waiter.token).finish_non_exhaustive()
    }
}

impl Blocked {
    /// Closes the client's connection.
    pub(crate) fn hang_up(&self) {
        self.waiter.client.kill();
    }

    pub(crate) fn token(&self) -> u64 {
        self.waiter.token
    }

    pub(crate) fn arrival(&self) -> Arrival {
        self.waiter.arrival()
    }

    /// Attaches a trace span, which is reported when the request gets its reply.
    pub(crate) fn trace(&self, request: TracedRequest) {
        request.waits(&self.waiter.client);
    }

    pub(crate) fn listener_kind(&self) -> ListenerKind {
        self.waiter.listener_kind
    }

    pub(crate) fn request(&self) -> Arc<[u8]> {
        Arc::clone(&self.waiter.request.lock())
    }

    /// Replaces the request that is used for retries. This is needed if the original would mean something else later,
    /// as `$` does in `XREAD`.
    pub(crate) fn rewrite(&self, request: Arc<[u8]>) {
        *self.waiter.request.lock() = request;
    }

    /// Returns the nodes that have signalled the client's turn since the last call.
    pub(crate) fn take_signals(&self) -> Vec<NodeId> {
        std::mem::take(&mut self.waiter.state.lock().signals)
    }

    /// Records that `node` has registered this waiter and must be notified when the wait ends.
    pub(crate) fn is_known_at(&self, node: NodeId) {
        self.waiter.known_at.lock().insert(node);
    }

    /// Records that `node` no longer has this waiter registered.
    pub(crate) fn is_unknown_at(&self, node: NodeId) {
        self.waiter.known_at.lock().remove(&node);
    }

    /// Queues the waiter on keys that are all local.
    pub(crate) fn wait_here(&mut self, waits_for: WaitsFor) -> Result<(), WireError> {
        self.until = waits_for.until;
        self.registry.place(&self.waiter, &waits_for)?;
        if let Some(request) = waits_for.request {
            self.rewrite(request.into());
        }
        self.has_waited = true;
        Ok(())
    }

    /// Marks the client as blocked, so that other threads can serve or unblock it.
    pub(crate) fn park(&self) {
        self.waiter.client.is_blocked.store(true, Relaxed);
        self.waiter.client.is_blocked_with_timeout.store(self.until.is_some(), Relaxed);
        self.waiter.state.lock().is_busy = false;
    }

    /// Returns the latest time, on the node's monotonic clock, at which the request must be polled again.
    pub fn deadline(&self) -> Option<Duration> {
        // The thread that is running the request will wake the connection.
        if self.waiter.state.lock().is_busy {
            return None;
        }
        self.until.into_iter().chain(self.retry_at).min()
    }

    /// Returns the approximate memory used by the blocked request, in bytes.
    pub fn bytes(&self) -> usize {
        let keys: usize = self.waiter.keys.iter().map(|key| 2 * key.len() + PLACE_BYTES).sum();
        keys + self.waiter.request.lock().len()
    }

    /// Checks whether the wait has ended or the request must be retried. Called on the connection's own thread.
    pub fn poll(mut self, node: &Node) -> Waited {
        let now = node.now();
        {
            let mut state = self.waiter.state.lock();
            if state.is_busy {
                drop(state);
                return Waited::Pending(self);
            }

            let has_timed_out = self.until.is_some_and(|until| until <= now);
            let gives_up = has_timed_out && (!self.has_yielded || self.is_last_attempt);
            if let Some(end) = state.end.take().or(gives_up.then_some(WaitEnd::TimedOut)) {
                // The waiter is still in its queues, and no other thread may pop for it from now on.
                state.is_busy = true;
                drop(state);
                return self.over(node, end);
            }

            if has_timed_out {
                self.is_last_attempt = true;
                self.until = Some(now + node.failure_timeout().gateway_retry());
            }

            let is_due = has_timed_out || self.retry_at.is_some_and(|at| at <= now);
            if !state.again && !is_due {
                drop(state);
                return Waited::Pending(self);
            }
            state.again = false;
            state.is_busy = true;
        }
        self.retry_at = self.poll_interval.map(|interval| now + interval);
        // The retry determines again which queues the waiter belongs in.
        self.registry.unplace(&self.waiter);

        // The last attempt waits for held keys like any other command, so none may be held for this waiter.
        if self.is_last_attempt {
            self.registry.unregister(&self.waiter);
            node.serve_scheduled(self.origin.worker);
        }

        self.waiter.track_keys(node);
        gateway::blocking::resume(node, self)
    }

    /// Builds the reply for the outcome `end` and records the request's stats.
    pub(crate) fn over(self, node: &Node, end: WaitEnd) -> Waited {
        debug_assert!(!self.waiter.is_free(), "a waiter that has its outcome cannot be served");

        let origin = self.origin;
        let mut reply = ReplyBuffer::default();
        let mut is_refused = false;
        match end {
            WaitEnd::Served(served) => reply = served,
            // Every blocking command replies with a null array on timeout, as in Redis.
            WaitEnd::TimedOut => Reply::new(&mut reply, origin.context.version).null_array(),
            WaitEnd::Failed(error) => Reply::new(&mut reply, origin.context.version).error(&error),
            WaitEnd::Refused(error) => {
                Reply::new(&mut reply, origin.context.version).error(&error);
                is_refused = true;
            }
        }

        let stats = node.stats().worker(origin.worker);
        let is_error = reply.first() == Some(&b'-');
        if is_error {
            node.record_error(origin.worker, &reply, Some(origin.command), origin.client(node).as_deref());
        }
        if let Some(mut traced) = self.waiter.client.traced.lock().take() {
            traced.on_reply(&reply);
            node.end_span(&traced, Stages::default());
        }

        let outcome = match is_error {
            _ if is_refused => CommandOutcome::Rejected,
            true => CommandOutcome::Failed,
            false => CommandOutcome::Replied,
        };
        // Time spent blocked does not count as execution time.
        stats.record(usize::from(origin.command.id), Duration::ZERO, outcome, 1);
        if node.is_observed(&Stages::default()) {
            origin.finish(node, &self.waiter.request.lock(), Stages::default(), false, true);
        }

        if origin.is_silent {
            reply = ReplyBuffer::default();
        }
        stats.bytes_out.add(reply.len() as u64);
        Waited::Done(reply)
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.waiter.client.is_blocked.store(false, Relaxed);
        self.waiter.client.is_blocked_with_timeout.store(false, Relaxed);
        self.registry.forget(&self.waiter);
    }
}

/// Returns the retry interval of an `XREADGROUP … CLAIM` request, which is a tenth of its idle time.
fn poll_interval(command: &Command, request: &[u8]) -> Option<Duration> {
    let idle = (command.name == "xreadgroup").then(|| transaction::with_args(request, claim_idle_time)?)??;
    Some((idle / 10).clamp(CLAIM_INTERVAL_MIN, CLAIM_INTERVAL_MAX))
}

/// Returns owned copies of all the keys of a request.
pub(crate) fn keys_of(command: &'static Command, args: dcache_protocol::resp::parse::Args<'_>) -> Vec<Box<[u8]>> {
    dcache_commands::keys_of(command, args).map(Box::from).collect()
}
