//! The peer protocol that carries pub/sub messages, keyspace events and tracking invalidations between nodes.
//!
//! Each node advertises its clients' *interest*, and receives only the notifications that match it:
//!
//! ```text
//! interest       a bitmap of 64 Ki channel name buckets · pattern prefixes · whether any client uses tracking
//!                sent after every change, and retried until acknowledged. SUBSCRIBE waits for that
//! notifications  messages, events and changed keys share one numbered queue per peer, which is sent in batches
//!                and retried until acknowledged. PUBLISH waits for that, and the reply has the subscriber counts
//! ```
//!
//! A node whose interest is unknown receives all messages and events. Channels can share a bucket, so a node may receive
//! a message for which it has no subscriber, and ignores it. A listener receives a node's notifications once and in order,
//! or else learns of the loss.
//!
//! Notifications about blocked clients (`blocking/peers.rs`) use the same requests.
//!
//! `notify-keyspace-events` is a cluster setting in the metadata log. Among nodes that run older releases, the value
//! with the latest timestamp wins, and it is passed to new nodes together with the interest.
//!
//! | file | job |
//! |---|---|
//! | `interest.rs` | defines interests |
//! | `peer.rs`, `queue.rs`, `contact.rs` | hold the state for one peer |
//! | `delivery.rs` | routes notifications to local clients and to the queues |
//! | `sending.rs`, `receiving.rs` | build and serve the requests |
//! | `awaited_events.rs` | holds the replies to writes until their events have arrived |
//! | `losses.rs` | decides when listeners may have missed something |
//! | `redirect.rs` | passes invalidations on to clients of other nodes |

mod awaited_events;
mod contact;
mod delivery;
mod interest;
mod losses;
mod peer;
mod queue;
mod receiving;
mod redirect;
mod sending;

pub use awaited_events::EVENT_TIMEOUT;

use super::Notifier;
use crate::pubsub::{SubscriptionChange, Subscriptions, confirmation};
use crate::receipt::{Purpose, Receipt};
use crate::tracking::Tracking;
use dcache_cluster::metadata::Metadata;
use dcache_keyspace::events::{EventFilter, WatchReason};
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Incarnation, NodeId, Slot, slot_of};
use dcache_state::clients::push::{OutputLimits, Payload, Push};
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::clients::{Client, Wake, WakeSlot};
use dcache_state::sub_request::PeerRequests;
use dcache_state::view::View;
use interest::Own;
use parking_lot::Mutex;
use peer::Peer;
use queue::{Entry, Kind};
use redirect::Targets;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The name of the setting that selects keyspace events.
pub const EVENTS_SETTING: &str = "notify-keyspace-events";

/// The notification state for this node's clients and for its peers.
#[derive(Debug, Default)]
pub struct Interests {
    /// The subscriptions of this node's clients.
    pub subscriptions: Subscriptions,
    /// LOCK: only the clients' push queues may be locked while this is held.
    pub tracking: Mutex<Tracking>,
    /// The clients that have sent `MONITOR`, by ID.
    pub monitors: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The limits on the clients' queued pushes.
    pub limits: OutputLimits,
    /// Number of clients disconnected for exceeding their output buffer limit.
    pub cut: AtomicU64,
    /// LOCK: taken before `peers`, `tracking` and `subscriptions`.
    own: Mutex<Own>,
    /// The other nodes of the current view.
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// LOCK: a leaf lock.
    targets: Mutex<Targets>,
    /// The number of the next entry from each process that has sent a batch.
    ///
    /// LOCK: held while events or batches are delivered, to keep them in order. Taken before all other locks in this struct.
    delivery: Mutex<BTreeMap<(NodeId, Incarnation), u64>>,
    /// Wakes the task that calls [`Notifier::interest_requests`].
    wake: WakeSlot,
}

fn others(view: &View) -> impl Iterator<Item = NodeId> + '_ {
    view.nodes().iter().filter(|node| node.is_up && node.id != view.me).map(|node| node.id)
}

impl Interests {
    /// Creates the state of a node whose first view is `view`.
    pub fn new(view: &View, now: Duration) -> Interests {
        let mut peers = BTreeMap::new();
        for node in view.nodes().iter().filter(|node| node.id != view.me) {
            let mut peer = Peer::default();
            if node.is_up {
                peer.follow(view.process_of(node.id), view.epoch_named(), now);
            }
            peers.insert(node.id, peer);
        }

        Interests { peers: Mutex::new(peers), ..Interests::default() }
    }

    /// Returns `true` if a reply waits for a peer.
    pub fn is_awaited(&self) -> bool {
        let is_awaited = |peer: &Peer| {
            !peer.unconfirmed.is_empty() || peer.queue.awaited_since().is_some() || peer.awaited_events.has_any()
        };
        self.peers.lock().values().any(is_awaited)
    }

    /// Wakes the task that sends requests to peers.
    pub(crate) fn wake(&self) {
        self.wake.wake();
    }
}

impl Notifier<'_> {
    /// Registers `wake` to be called when subscribers or blocked clients may have requests for other nodes.
    pub fn set_wake(&self, wake: Wake) {
        // Only one task sends to peers, so later registrations are ignored.
        self.blocking.set_wake(Arc::clone(&wake));
        self.interests.wake.set(wake);
    }

    /// Subscribes `client` to `name`, and adds the name to this node's interest.
    pub fn subscribe(&self, client: &Arc<Client>, kind: SubscriptionKind, name: &[u8]) -> SubscriptionChange {
        // A second subscriber must not find the name before it is part of the interest.
        let mut own = self.interests.own.lock();
        let change = self.interests.subscriptions.subscribe(self.clients.memory(), client, kind, name);
        if change == SubscriptionChange::Name {
            own.note(kind, name, true);
        }
        change
    }

    /// Returns the receipt that a new listener's reply must wait for, so that it misses nothing later. Returns `None` if
    /// all peers know of this node's interest.
    pub fn await_interest(&self, purpose: Purpose) -> Option<Arc<Receipt>> {
        let needed = self.interests.own.lock().widened;
        let mut receipt: Option<Arc<Receipt>> = None;

        let mut peers = self.interests.peers.lock();
        for peer in peers.values_mut().filter(|peer| peer.process.is_some()) {
            let must_wait = match peer.confirmed {
                Some(generation) => generation < needed,
                // The peer's first acknowledgement invalidates the tracked keys that it owns.
                None => purpose == Purpose::Subscription,
            };
            if must_wait {
                peer.unconfirmed.push((needed, Arc::clone(receipt.get_or_insert_default())));
            }
        }
        drop(peers);

        self.interests.wake();
        receipt
    }

    /// Sets the keyspace events to publish, and returns the requests that announce the change to the other nodes.
    pub fn announce_events(&self, view: &View, wanted: EventFilter) -> PeerRequests {
        let at_ms = self.want_events(wanted);
        let incarnation = self.config.incarnation.to_string();
        let setting = format!("{} {at_ms}", wanted.0);

        // The setting is ordered by its time, so it needs no generation.
        let request = self.request(&[b"add", incarnation.as_bytes(), b"0", b"w", setting.as_bytes()]);
        others(view).map(|id| (id, request.clone())).collect()
    }

    /// Builds the requests that query the other nodes about their subscribers.
    pub fn subscriber_queries<'a>(
        &self,
        view: &View,
        question: &[&'a [u8]],
        more: impl IntoIterator<Item = &'a [u8]>,
    ) -> PeerRequests {
        let args: Vec<&[u8]> = question.iter().copied().chain(more).collect();
        others(view).map(|id| (id, self.request(&args))).collect()
    }

    fn request(&self, args: &[&[u8]]) -> Vec<u8> {
        let me = self.config.id.to_string();
        let args: Vec<&[u8]> =
            [PeerCommand::PubSub.word(), me.as_bytes()].into_iter().chain(args.iter().copied()).collect();
        let mut request = Vec::new();
        encode_request(&args, &mut request);
        request
    }

    /// Sets the keyspace events to publish, and returns the time of the change in Unix milliseconds.
    pub fn want_events(&self, wanted: EventFilter) -> u64 {
        let mut own = self.interests.own.lock();
        own.wanted_at_ms = self.unix_ms().max(own.wanted_at_ms + 1);
        own.generation += 1;
        self.keyspace.events.want(wanted);
        self.keyspace.engine.watch_removals(self.keyspace.events.has_subscribers());
        own.wanted_at_ms
    }

    fn learn_wanted(&self, wanted: EventFilter, at_ms: u64) {
        if has_cluster_events(&self.view().metadata) {
            return;
        }
        let mut own = self.interests.own.lock();
        if at_ms > own.wanted_at_ms {
            own.wanted_at_ms = at_ms;
            own.generation += 1;
            self.keyspace.events.want(wanted);
            self.keyspace.engine.watch_removals(self.keyspace.events.has_subscribers());
        }
    }

    /// Updates key change reporting and this node's interest, according to whether any client uses tracking.
    pub fn review_tracking(&self) {
        // The lock keeps a concurrent review from storing an older result.
        let mut own = self.interests.own.lock();
        let peers_track = self.interests.peers.lock().values().any(Peer::tracks);
        let tracks = self.interests.tracking.lock().count() > 0;

        self.keyspace.events.set(WatchReason::TRACKED, tracks || peers_track);
        self.keyspace.engine.watch_removals(self.keyspace.events.has_subscribers());
        own.set_tracks(tracks);
        drop(own);

        self.interests.wake();
    }

    /// Notifies `node` that it is the turn of its blocked client `token`.
    pub fn notify_turn(&self, node: NodeId, token: u64) {
        let entry = Entry::new(Kind::Turn, &token.to_le_bytes(), b"");
        self.interests.peers.lock().entry(node).or_default().queue.put(entry);
        self.interests.wake();
    }

    fn wake_if_waiting(&self) {
        if self.interests.peers.lock().values().any(|peer| peer.sending.is_none() && !peer.queue.is_empty()) {
            self.interests.wake();
        }
    }

    /// Applies a view change: invalidates tracked keys whose slots moved to another process, and unsubscribes cluster
    /// clients from shard channels that this node no longer owns.
    pub fn interests_of_view(&self, before: &View, next: &View) {
        self.follow_members(before, next);

        if self.interests.tracking.lock().count() > 0 {
            let is_other = |slot: Slot| before.holder(slot) != next.holder(slot);
            // The tracking table does not record a key's database, so any key may be in a pinned database that moved.
            let is_any_other = next.pinned_slots().any(is_other);
            // A key is lost if its slot changes, and no command reports that.
            let is_repinned = before.pins() != next.pins();
            let has_moved = |key: &[u8]| is_any_other || is_repinned || is_other(next.pins().slot_by_name(key));
            if is_repinned || next.slots_where(before, is_other).next().is_some() {
                let notices = self.interests.tracking.lock().changed_where(&has_moved, &|id| self.clients.find(id));
                self.post_all(notices);
            }
        }
        let lost = self.interests.subscriptions.shards_where(&|channel| !next.is_mine(slot_of(channel)));
        for (client, channel) in lost {
            self.end_subscription(&client, SubscriptionKind::Shard, &channel);
            let mut push = Vec::new();
            let count = client.subscriptions_of(SubscriptionKind::Shard);
            confirmation("sunsubscribe", Some(&channel), count, &mut Reply::new(&mut push, Version::Resp3));
            self.post(&client, Push::Versioned(Payload::new(push)));
        }
    }

    /// Schedules a flush of the keys visible to memcached clients on every other node.
    pub fn have_others_flush(&self, view: &View) {
        let mut peers = self.interests.peers.lock();
        for id in others(view) {
            peers.entry(id).or_default().must_flush = true;
        }
        drop(peers);
        self.interests.wake();
    }
}

/// Returns `true` if `notify-keyspace-events` has been set through the metadata log, in which case nodes need not learn
/// it from each other.
fn has_cluster_events(metadata: &Metadata) -> bool {
    let mut changes = metadata.settings.revisions().flat_map(|revision| &revision.changes);
    metadata.settings.get(EVENTS_SETTING).is_some() || changes.any(|change| change.name == EVENTS_SETTING)
}
