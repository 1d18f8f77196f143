//! Waiters with keys on other nodes: their registrations on the keys' owners, and the messages between nodes.
//!
//! ```text
//! gateway ─ try this request, or register ─► owner     gets an immediate reply (see gateway/blocking.rs)
//! owner   ─ "w": your client's turn ───────► gateway   which retries if its client is still blocked
//! gateway ─ "x": my client is gone ────────► owner     which notifies the next waiter
//! gateway ─ "waits": my waiters on you ────► owner     once a second; the reply lists those that are unknown
//! ```
//!
//! The periodic listing repairs a lost message within a second or two, and the registrations of a failed node expire.
//!
//! A registered waiter is called a requester. Once a requester has been notified, an element is reserved for it, and
//! later waiters on any node cannot take that element. If the requester does not retry in time, it is notified again,
//! and so is the next waiter. A client that waits for both local and remote keys is also a requester on its own node.

use super::serve::{Occasion, Service, WaitedKey};
use super::{Arrival, KeyQueues, QueuePlace, WaiterRef, Waiters};
use crate::node::Node;
use dcache_keyspace::WaitsFor;
use dcache_notifications::BlockedClients;
use dcache_protocol::error::WireError;
use dcache_protocol::{Incarnation, NodeId};
use dcache_state::clients::Wake;
use dcache_state::view::View;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Time for which an element stays reserved for a remote waiter after it is notified of its turn.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(1000);

/// Interval at which a gateway sends each owner the list of its waiters there.
const LIST_INTERVAL: Duration = Duration::from_millis(1000);

/// Time after which a registration expires if its gateway has neither retried nor listed it.
const FORGET_AFTER: Duration = Duration::from_secs(10);

/// Number of keys that the periodic scan checks per background step. The scan pauses for `WALK_INTERVAL` after each
/// full pass.
const WALK_KEYS: usize = 64;
const WALK_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of waiters on one key that are notified of their turns at once.
pub(super) const NOTIFIED_MAX: usize = 128;

/// Maximum number of remote waiters (requesters) that can be registered on this node.
const REQUESTERS_MAX: usize = 1 << 17;

/// The registration of a gateway client that waits for keys on this node.
pub(super) struct Registration {
    incarnation: Incarnation,
    pub age: Arrival,
    pub database: u16,
    pub keys: BTreeSet<Box<[u8]>>,
    /// The time at which the requester was notified of its turn, if it has not retried since.
    pub notified_at: Option<Duration>,
    /// Whether the requester missed [`CLAIM_TIMEOUT`]. No element is reserved for it until it retries.
    is_late: bool,
    /// Whether the requester's last attempt was ahead of older waiters.
    is_early: bool,
    /// Whether its next request can wait here for older waiters. If not, an early one is notified only once it is first.
    pub may_be_parked: bool,
    seen_at: Duration,
}

/// The circumstances of an attempt that has found no data.
#[derive(Clone, Copy)]
pub(crate) struct EmptyAttempt {
    /// Whether there may have been data that is reserved for older waiters.
    pub is_early: bool,
    /// Whether the request is a pop that needs no other node. Any other could be awaited by an older waiter elsewhere.
    pub is_lone_pop: bool,
}

/// The identity of a waiter on a gateway: the gateway's node and process, and the waiter's token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Requester {
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub token: u64,
}

/// The position of the periodic scan over all keys with waiters, and the time of the last listing sent to each node.
#[derive(Default)]
pub(super) struct WaitedKeysWalk {
    behind: Option<WaitedKey>,
    not_before: Duration,
    listed_at: BTreeMap<NodeId, Duration>,
}

impl KeyQueues {
    /// Returns `true` if the waiter can be expected to take its element, so that the element should be reserved for it.
    pub(super) fn comes(&self, who: &WaiterRef, now: Duration) -> bool {
        match who {
            WaiterRef::Own(waiter) => waiter.is_free(),
            WaiterRef::Remote(node, token) => self.requesters.get(&(*node, *token)).is_some_and(|registration| {
                let in_time = |at| now.saturating_sub(at) < CLAIM_TIMEOUT;
                !registration.is_late && registration.notified_at.is_none_or(in_time)
            }),
        }
    }

    fn withdraw(&mut self, registry: &Waiters, at: (NodeId, u64)) -> Option<Registration> {
        let registration = self.requesters.remove(&at)?;
        for key in &registration.keys {
            self.take_out(registry, (registration.database, key), registration.age);
        }
        Some(registration)
    }

    /// Queues a notification for `node` that a local waiter has stopped waiting.
    pub(super) fn is_gone(&mut self, node: NodeId, token: u64) {
        let gone = self.gone.entry(node).or_default();
        // Beyond the limit, drop the message. The registration on that node expires by itself.
        if gone.len() < REQUESTERS_MAX {
            gone.push(token);
        }
    }

    /// Removes a requester and schedules a check of its keys, so that the waiters behind it get their turn.
    pub(super) fn give_up(&mut self, registry: &Waiters, node: NodeId, token: u64) {
        self.silent.remove(&node);
        let Some(gone) = self.withdraw(registry, (node, token)) else { return };
        let keys = gone.keys.into_iter().map(|key| (gone.database, key));
        self.soon.extend(keys.filter(|key| self.keys.contains_key(key)));
    }

    fn withdraw_each(
        &mut self,
        registry: &Waiters,
        is_over: impl Fn(&KeyQueues, &(NodeId, u64), &Registration) -> bool,
    ) {
        let is_over =
            |(at, registration): (&(NodeId, u64), &Registration)| is_over(self, at, registration).then_some(*at);
        let over: Vec<(NodeId, u64)> = self.requesters.iter().filter_map(is_over).collect();
        for at in over {
            drop(self.withdraw(registry, at));
        }
    }
}

impl Waiters {
    /// Returns a remote waiter's position in the order of arrival, which is [`Arrival::LAST`] if it has just arrived.
    pub fn age_of(&self, requester: Requester) -> Arrival {
        let queues = self.queues.lock();
        match queues.requesters.get(&(requester.node, requester.token)) {
            Some(registration) => registration.age,
            None => self.arrivals.restored(requester).unwrap_or(Arrival::LAST),
        }
    }

    /// Returns whether a requester is waiting for keys of this node.
    pub fn is_registered(&self, requester: Requester) -> bool {
        self.queues.lock().requesters.contains_key(&(requester.node, requester.token))
    }

    /// Registers a requester that found no data for each of its keys. A requester that is already registered keeps its
    /// position.
    pub fn register(
        &self,
        node: &Node,
        requester: Requester,
        database: u16,
        waits_for: &WaitsFor,
        EmptyAttempt { is_early, is_lone_pop }: EmptyAttempt,
    ) -> Result<(), WireError> {
        let now = node.now();
        let now_ms = node.unix_ms();
        let at = (requester.node, requester.token);
        let mut queues = self.queues.lock();
        if queues.requesters.len() >= REQUESTERS_MAX && !queues.requesters.contains_key(&at) {
            return Err(WireError::Other("ERR too many blocked clients".into()));
        }

        let arrives = || Arrival::new(self.arrivals.issue(now_ms), node.config.id);
        let mut registration = queues.requesters.remove(&at).unwrap_or_else(|| Registration {
            incarnation: requester.incarnation,
            age: self.arrivals.restored(requester).unwrap_or_else(arrives),
            database,
            keys: BTreeSet::new(),
            notified_at: None,
            is_late: false,
            is_early,
            may_be_parked: false,
            seen_at: now,
        });

        // If it was notified and is still early, the older waiters are slow.
        let was_notified = registration.notified_at.take().is_some();
        registration.may_be_parked = is_lone_pop && !(was_notified && is_early);
        registration.seen_at = now;
        registration.is_late = false;
        registration.is_early = is_early;
        queues.silent.remove(&requester.node);

        // A requester that has found nothing has had its turns.
        for key in registration.keys.iter().filter(|_| !is_early) {
            let key = (database, key.clone());
            if let Some(queue) = queues.keys.get_mut(&key) {
                queue.turns.end(registration.age);
            }
        }

        let mut put = Ok(());
        for (index, key) in waits_for.keys.iter().enumerate() {
            if put.is_err() || registration.keys.contains(key) {
                continue;
            }
            let place = QueuePlace::new(WaiterRef::Remote(requester.node, requester.token), waits_for, index);
            put = queues.put(self, (database, key), registration.age, place);
            if put.is_ok() {
                registration.keys.insert(key.clone());
            }
        }

        queues.requesters.insert(at, registration);
        if put.is_err() {
            queues.withdraw(self, at);
        }
        put
    }

    /// Updates a requester's notification state. Returns whether to notify it now, and whether an element is reserved
    /// for it. `ahead` older waiters have yet to take their elements.
    fn record_notification(&self, node: NodeId, token: u64, ahead: usize, now: Duration) -> (bool, bool) {
        let mut queues = self.queues.lock();
        let Some(registration) = queues.requesters.get_mut(&(node, token)) else { return (false, false) };
        let ahead_max = if registration.is_early && !registration.may_be_parked { 1 } else { NOTIFIED_MAX };

        match registration.notified_at.map(|at| now.saturating_sub(at)) {
            None if ahead >= ahead_max => (false, true),
            Some(since) if since < CLAIM_TIMEOUT => (false, !registration.is_late),
            // This is the first notification, or the requester missed its turn. In the latter case, notify it again but
            // release its element to later waiters.
            late => {
                registration.notified_at = Some(now);
                registration.is_late = late.is_some();
                (true, late.is_none())
            }
        }
    }

    /// Removes the requesters whose gateway has restarted or whose keys have moved away. Those that still wait retry at
    /// the keys' current owners.
    pub(super) fn prune_requesters(&self, next: &View) {
        self.queues.lock().withdraw_each(self, |_, at, registration| {
            let is_other = at.0 != next.me && next.process_of(at.0) != Some(registration.incarnation);
            is_other || registration.keys.iter().any(|key| !next.is_mine(next.slot_in(registration.database, key)))
        });
        // A node that is no longer running has no registrations, so it needs no notifications.
        self.queues.lock().gone.retain(|node, _| next.process_of(*node).is_some());
    }

    /// Returns the keys to check in this background step: the next few of the periodic scan.
    /// Stale registrations are removed at the end of each pass.
    fn due(&self, me: NodeId, now: Duration) -> Vec<WaitedKey> {
        let mut queues = self.queues.lock();
        queues.expire_holds(now);
        if now < queues.walk.not_before {
            return Vec::new();
        }
        let from = queues.walk.behind.take().map_or(Bound::Unbounded, Bound::Excluded);
        let walked = queues.keys.range((from, Bound::Unbounded)).take(WALK_KEYS).map(|(key, _)| key.clone());
        let walked: Vec<WaitedKey> = walked.collect();
        if walked.len() == WALK_KEYS {
            queues.walk.behind = walked.last().cloned();
        } else {
            queues.walk.not_before = now + WALK_INTERVAL;
            queues.withdraw_each(self, |queues, at, registration| match at.0 == me {
                true => !queues.own.contains_key(&at.1),
                false => now.saturating_sub(registration.seen_at) >= FORGET_AFTER,
            });
        }
        walked
    }
}

fn tokens_of(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks::<8>().0.iter().map(|bytes| u64::from_le_bytes(*bytes))
}

impl BlockedClients for Waiters {
    fn set_wake(&self, wake: Wake) {
        let _ = self.interests_wake.set(wake);
    }

    fn withdraw(&self, node: NodeId, token: u64) {
        self.queues.lock().give_up(self, node, token);
    }

    fn has_turn(&self, token: u64, at: NodeId) {
        let mut queues = self.queues.lock();
        match queues.own.get(&token) {
            Some(waiter) => waiter.signal(at),
            None => queues.is_gone(at, token),
        }
    }

    fn may_have_turns(&self, at: NodeId) {
        let queues = self.queues.lock();
        for waiter in queues.own.values() {
            let is_registered = waiter.known_at.lock().contains(&at);
            if is_registered {
                waiter.retry();
            }
        }
    }

    fn take_gone(&self, node: NodeId) -> Vec<u64> {
        self.queues.lock().gone.remove(&node).unwrap_or_default()
    }

    fn listing(&self, node: NodeId, now: Duration) -> Option<Vec<u8>> {
        if self.own_count.load(Relaxed) == 0 {
            return None;
        }
        let mut queues = self.queues.lock();
        let listed_at = queues.walk.listed_at.get(&node);
        if listed_at.is_some_and(|at| now.saturating_sub(*at) < LIST_INTERVAL) {
            return None;
        }
        let there = queues.own.values().filter(|waiter| waiter.known_at.lock().contains(&node));
        let tokens: Vec<u8> = there.flat_map(|waiter| waiter.token.to_le_bytes()).collect();
        queues.walk.listed_at.insert(node, now);
        (!tokens.is_empty()).then_some(tokens)
    }

    fn receive_listing(&self, node: NodeId, incarnation: Incarnation, tokens: &[u8], now: Duration) -> Vec<u8> {
        let mut queues = self.queues.lock();
        queues.silent.remove(&node);

        let mut missing = Vec::new();
        for token in tokens_of(tokens) {
            match queues.requesters.get_mut(&(node, token)).filter(|known| known.incarnation == incarnation) {
                Some(registration) => registration.seen_at = now,
                None => missing.extend(token.to_le_bytes()),
            }
        }
        missing
    }

    fn receive_missing(&self, at: NodeId, tokens: &[u8]) {
        let queues = self.queues.lock();
        for waiter in tokens_of(tokens).filter_map(|token| queues.own.get(&token)) {
            waiter.known_at.lock().remove(&at);
            waiter.retry();
        }
    }
}

impl Node {
    /// Notifies a requester that it is its turn, unless it was notified recently.
    pub(super) fn notify_requester(&self, node: NodeId, token: u64, ahead: usize) -> Service {
        let (should_notify, is_kept) = self.blocking.record_notification(node, token, ahead, self.now());
        if should_notify && node == self.config.id {
            self.blocking.has_turn(token, node);
        } else if should_notify {
            self.notifier().notify_turn(node, token);
        }

        match is_kept {
            true if should_notify => Service::Notified,
            true => Service::Expected,
            false => Service::Done,
        }
    }

    /// Runs one background step, which serves waiters whose wakeup was missed and handles requesters that did not retry
    /// in time.
    #[cold]
    pub(crate) fn maintain_waiters(&self, worker: usize) {
        self.serve_scheduled(worker);

        let due = self.blocking.due(self.config.id, self.now());
        if !due.is_empty() {
            self.serve_waiters(&self.view_of_worker(worker), worker, due, Occasion::Scan);
        }
    }
}
