//! Delivers pub/sub messages, keyspace events and tracking invalidations.
//!
//! Local clients receive them immediately. Notifications for clients of other nodes are queued per peer (`queue.rs`).
//! This module also removes a client's subscriptions and tracking state when the client disconnects or resets.

use super::PeerRequests;
use super::interest::bucket_of;
use super::losses::Missed;
use super::peer::Peer;
use super::queue::{Entry, Kind};
use crate::Notifier;
use crate::receipt::Receipt;
use crate::tracking::{Notice, Notices, WRITER_MIN};
use dcache_commands::{Command, keys_of};
use dcache_keyspace::events::{EventFilter, KeyEvent, WatchReason};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_state::clients::Client;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::push::{Push, PushOutcome};
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::view::View;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl Notifier<'_> {
    /// Queues a push for `client`, and disconnects the client if it exceeds its output buffer limit.
    pub(crate) fn post(&self, client: &Client, push: Push) {
        // A subscriber that has missed a message must not receive a later one before its connection closes.
        if client.is_killed() {
            return;
        }

        match client.pushes.put(
            self.clients.memory(),
            push,
            self.now(),
            self.interests.limits.of(client.is_subscriber()),
        ) {
            PushOutcome::First => client.wake(),
            PushOutcome::More => {}
            PushOutcome::TooMuch => {
                self.interests.cut.fetch_add(1, Relaxed);
                client.kill();
            }
        }
    }

    pub(crate) fn post_all(&self, notices: Notices) {
        for notice in notices {
            match notice {
                Notice::Local(client, push) => self.post(&client, push),
                Notice::Remote(relay) => self.relay(relay),
            }
        }
    }

    /// Fails if a client's `PUBLISH` must be retried later.
    pub fn admit_message(&self, view: &View) -> Result<(), WireError> {
        if !self.has_lease(view) {
            return Err(WireError::NoLease);
        }
        if self.interests.peers.lock().values().any(|peer| peer.queue.has_backlog()) {
            return Err(WireError::NotServing);
        }
        Ok(())
    }

    /// Queues a message for the peers that may have subscribers, and adds their acknowledgements to `receipt`. Delivers it
    /// to the local subscribers, and returns their number.
    pub fn publish(
        &self,
        view: &View,
        kind: SubscriptionKind,
        channel: &[u8],
        message: &[u8],
        receipt: &mut Option<Arc<Receipt>>,
    ) -> usize {
        let bucket = bucket_of(kind, channel);
        let entry_kind = if kind == SubscriptionKind::Shard { Kind::ShardMessage } else { Kind::Message };
        let mut entry: Option<Arc<Entry>> = None;

        // A stopping node is marked down while it still has a lease. New subscriptions then no longer wait for it.
        let is_stopping = view.metadata.nodes.get(&view.me).is_some_and(|record| record.is_stopping);
        let is_recipient =
            |peer: &&mut Peer| peer.may_want(kind, bucket, channel) || (is_stopping && peer.process.is_some());

        let mut peers = self.interests.peers.lock();
        for peer in peers.values_mut().filter(is_recipient) {
            if peer.is_cut_off {
                peer.queue.lose(Kind::LostMessages);
            } else {
                let entry = entry.get_or_insert_with(|| Entry::new(entry_kind, channel, message));
                peer.queue.put_awaited(Arc::clone(entry), receipt.get_or_insert_default(), self.now());
            }
        }
        drop(peers);

        if entry.is_some() {
            self.interests.wake();
        }
        // Local subscribers come last, so that their reactions cannot overtake the message.
        self.deliver(kind, channel, message)
    }

    /// Like [`Notifier::publish`], for the message of a script that can no longer be refused.
    pub fn publish_from_script(
        &self,
        view: &View,
        kind: SubscriptionKind,
        channel: &[u8],
        message: &[u8],
        receipt: &mut Option<Arc<Receipt>>,
    ) {
        if !self.has_lease(view) {
            receipt.get_or_insert_default().fail();
        }
        self.publish(view, kind, channel, message, receipt);
    }

    /// Builds the requests that ask the responsive peers how many of their subscriptions a message would reach.
    pub fn receiver_queries(&self, kind: SubscriptionKind, channel: &[u8]) -> PeerRequests {
        let bucket = bucket_of(kind, channel);
        let peers = self.interests.peers.lock();
        let asked = peers.iter().filter(|(_, peer)| peer.may_want(kind, bucket, channel) && !peer.is_failing);
        asked.map(|(id, _)| (*id, self.request(&[b"receivers", word_of(kind), channel]))).collect()
    }

    pub(crate) fn deliver(&self, kind: SubscriptionKind, channel: &[u8], message: &[u8]) -> usize {
        self.interests.subscriptions.deliver(kind, channel, message, &|client, push| self.post(client, push))
    }

    /// Returns the number of local subscriptions that a message would reach.
    pub fn count_receivers(&self, kind: SubscriptionKind, channel: &[u8]) -> usize {
        self.interests.subscriptions.deliver(kind, channel, b"", &|_, _| {})
    }

    /// Delivers a keyspace event from another node. Clients on the cluster port are skipped: as with Redis Cluster,
    /// they subscribe on every node, and would otherwise receive each event once per node.
    pub(super) fn deliver_event(&self, channel: &[u8], message: &[u8]) {
        self.interests.subscriptions.deliver(SubscriptionKind::Channel, channel, message, &|client, push| {
            if client.listener_kind != ListenerKind::Cluster {
                self.post(client, push);
            }
        });
    }

    /// Writes the names that have local subscribers and match `pattern`.
    pub fn subscribed_names(&self, kind: SubscriptionKind, pattern: Option<&[u8]>, reply: &mut Reply<'_>) {
        let names = self.interests.subscriptions.names(kind, pattern);
        reply.array(names.len());
        for name in &names {
            reply.bulk(name);
        }
    }

    /// Writes each name followed by its number of local subscribers.
    pub fn subscribed_counts<'a>(
        &self,
        kind: SubscriptionKind,
        names: impl Iterator<Item = &'a [u8]> + Clone,
        reply: &mut Reply<'_>,
    ) {
        reply.array(names.clone().count() * 2);
        for name in names {
            reply.bulk(name);
            reply.integer(self.interests.subscriptions.count(kind, name) as i64);
        }
    }

    /// Tracks the keys of a request that a tracking client is about to run.
    pub fn remember(&self, client: u64, command: &'static Command, args: Args<'_>) {
        self.remember_keys(client, keys_of(command, args));
    }

    /// Tracks keys that a tracking client is about to read.
    pub fn remember_keys<'k>(&self, client: u64, keys: impl Iterator<Item = &'k [u8]>) {
        let memory = self.clients.memory();
        let find = |id| self.clients.find(id);
        let notices = self.interests.tracking.lock().remember(memory, client, keys, &find);
        self.post_all(notices);
    }

    /// Reports a finished command's key changes to keyspace event subscribers and tracking clients. Events are
    /// published after the last command of a batch, or earlier if many have accumulated.
    #[cold]
    pub fn after_command(&self, command: &'static Command, args: Args<'_>, is_last: bool) {
        if command.is_write() && !command.reports_own_changes() && self.keyspace.events.has(WatchReason::TRACKED) {
            self.stale(&keys_of(command, args).map(|key| (key, 0)).collect::<Vec<_>>());
        }
        if is_last || self.keyspace.events.are_many() {
            self.publish_key_events();
        }
    }

    /// Publishes the events of tentative changes that have been committed.
    #[inline]
    pub fn publish_held_events(&self, events: impl ExactSizeIterator<Item = KeyEvent>) {
        let count = events.len();
        for (event, number) in events.zip(1..) {
            self.keyspace.events.note_command(event);
            if number == count || self.keyspace.events.are_many() {
                self.publish_key_events();
            }
        }
    }

    /// Publishes the keyspace events and tracking invalidations recorded since the last call.
    #[cold]
    pub fn publish_key_events(&self) {
        let _delivery = self.interests.delivery.lock();
        let (events, has_lost) = self.keyspace.events.take();
        if events.is_empty() && !has_lost {
            return;
        }
        let wanted = self.keyspace.events.wanted();
        if self.keyspace.events.has(WatchReason::TRACKED) {
            let changes = events.iter().filter(|event| event.is_change());
            self.stale(&changes.map(|event| (&*event.key, event.by)).collect::<Vec<_>>());
        }
        for event in &events {
            if self.keyspace.events.has(WatchReason::PUBLISHED) && wanted.has(event.class) {
                self.publish_event(wanted, event);
            }
        }
        if has_lost {
            self.report_lost_events();
        }
        self.wake_if_waiting();
    }

    /// Reports to the listeners of all nodes that this node has dropped key events.
    fn report_lost_events(&self) {
        self.all_stale_here();
        self.disconnect_subscribers(Missed::Events);

        for peer in self.interests.peers.lock().values_mut().filter(|peer| peer.process.is_some()) {
            peer.queue.put(Entry::new(Kind::LostEvents, b"", b""));
        }
    }

    fn publish_event(&self, wanted: EventFilter, event: &KeyEvent) {
        let database = event.database;
        let channel = |prefix: &str, subject: &[u8]| [format!("__{prefix}@{database}__:").as_bytes(), subject].concat();
        if wanted.on_keyspace() {
            self.spread(&channel("keyspace", &event.key), event.name.as_bytes());
        }
        if wanted.on_keyevent() {
            self.spread(&channel("keyevent", event.name.as_bytes()), &event.key);
        }
    }

    /// Queues an event for the interested peers, and delivers it to the local subscribers.
    fn spread(&self, channel: &[u8], message: &[u8]) {
        let bucket = bucket_of(SubscriptionKind::Channel, channel);
        let is_interested = |peer: &&mut Peer| peer.may_want(SubscriptionKind::Channel, bucket, channel);
        let mut number = None;
        for peer in self.interests.peers.lock().values_mut().filter(is_interested) {
            peer.queue.put(Entry::new(Kind::Event, channel, message));
            if peer.keeps_up() {
                let number = *number.get_or_insert_with(|| self.keyspace.events.deliveries.begin());
                peer.await_event(number, self.now());
            }
        }

        self.deliver(SubscriptionKind::Channel, channel, message);
    }

    /// Invalidates changed keys for local tracking clients, and queues the changes for peers that have tracking
    /// clients. Each key is paired with the id of its writer.
    fn stale(&self, keys: &[(&[u8], u64)]) {
        self.stale_here(keys);
        for peer in self.interests.peers.lock().values_mut().filter(|peer| peer.tracks()) {
            for (key, by) in keys {
                let writer = by.to_le_bytes();
                let writer: &[u8] = if *by >= WRITER_MIN { &writer } else { b"" };
                peer.queue.put(Entry::new(Kind::Changed, key, writer));
            }
        }
    }

    /// Invalidates all keys for the tracking clients of this node and its peers.
    fn all_stale(&self) {
        self.all_stale_here();

        for peer in self.interests.peers.lock().values_mut().filter(|peer| peer.tracks()) {
            peer.queue.put(Entry::new(Kind::ChangedAll, b"", b""));
        }
    }

    /// Returns `true` if any local client uses tracking.
    #[inline]
    pub fn has_trackers(&self) -> bool {
        self.keyspace.events.has(WatchReason::TRACKED) && self.interests.tracking.lock().count() > 0
    }

    /// Invalidates a key that another node has written for a local client. That node also reports the change, but only
    /// after its reply.
    pub fn written_elsewhere(&self, key: &[u8], by: u64) {
        let notices = self.interests.tracking.lock().forget(key, by, &|id| self.clients.find(id));
        self.post_all(notices);
    }

    pub(super) fn stale_here(&self, keys: &[(&[u8], u64)]) {
        if keys.is_empty() || self.interests.tracking.lock().count() == 0 {
            return;
        }
        let view = self.view();
        let notices = self.interests.tracking.lock().changed(keys, view.by_key(), &|id| self.clients.find(id));
        self.post_all(notices);
    }

    pub(super) fn all_stale_here(&self) {
        let notices = self.interests.tracking.lock().changed_all(&|id| self.clients.find(id));
        self.post_all(notices);
    }

    /// Invalidates all keys for one client, if it uses tracking.
    pub fn invalidate_cache_of(&self, id: u64) {
        let notices = self.interests.tracking.lock().invalidate_all_for(id, &|id| self.clients.find(id));
        self.post_all(notices);
    }

    /// Invalidates all keys for all tracking clients after a flush.
    pub fn stale_all(&self) {
        if self.keyspace.events.has(WatchReason::TRACKED) {
            self.all_stale();
            self.wake_if_waiting();
        }
    }

    /// Removes one subscription of a client, and updates this node's interest.
    pub fn end_subscription(&self, client: &Client, kind: SubscriptionKind, name: &[u8]) {
        if self.interests.subscriptions.unsubscribe(client, kind, name) == crate::pubsub::SubscriptionChange::Name {
            self.interests.own.lock().note(kind, name, false);
            self.interests.wake();
        }
    }

    /// Removes a client's subscriptions and turns off its tracking and `MONITOR`. Called when the client disconnects or
    /// resets.
    #[cold]
    pub fn forget_client(&self, client: &Client) {
        for kind in SubscriptionKind::ALL {
            let names: Vec<Box<[u8]>> = client.subscribed.lock().names(kind).iter().cloned().collect();
            for name in &names {
                self.end_subscription(client, kind, name);
            }
        }

        self.end_tracking(client);
        self.end_monitor(client);
    }

    /// Turns off a client's tracking.
    pub fn end_tracking(&self, client: &Client) {
        self.interests.tracking.lock().end(client.id);
        client.tracks.store(false, Relaxed);
        client.redirect_broken.store(false, Relaxed);
        client.broadcasts.store(false, Relaxed);
        self.review_tracking();
    }
}

/// Returns the argument that names the kind of a message in a request.
fn word_of(kind: SubscriptionKind) -> &'static [u8] {
    if kind == SubscriptionKind::Shard { b"shard" } else { b"channel" }
}
