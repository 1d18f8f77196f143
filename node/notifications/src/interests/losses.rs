//! Warns listeners that they may have missed something: tracked keys are invalidated, and subscribers are disconnected.
//!
//! A `PUBLISH` completes without the acknowledgement of a peer only if that peer will disconnect its subscribers:
//!
//! | the publisher skips a peer that | the peer notices, even if the publisher has crashed since |
//! |---|---|
//! | is marked down | it sees that in its view, or hears nothing |
//! | has sent no check for longer than a failover | the publisher stays silent, sends a marker, or is marked down too late |
//!
//! Any other crash loses only messages that were not confirmed, so subscribers to them stay connected. For this, a node
//! that may have been marked down must not confirm messages or subscriptions: it needs its lease.

use super::contact::Silence;
use super::interest::prefix_of;
use super::peer::Peer;
use crate::Notifier;
use crate::tracking::CHANNEL;
use dcache_keyspace::events::WatchReason;
use dcache_protocol::{NodeId, Slot};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::view::{Owner, View};

/// The common prefix of the channels of keyspace events.
const EVENT_PREFIX: &[u8] = b"__key";

/// The notifications that subscribers may have missed. Each variant includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Missed {
    /// Keyspace events of other nodes, which the cluster port does not deliver anyway.
    RemoteEvents,
    Events,
    Messages,
}

impl Notifier<'_> {
    /// Returns `true` if other nodes cannot have marked this process down.
    pub fn has_lease(&self, view: &View) -> bool {
        let is_granted = || self.lease.was_granted(self.now());
        let may_serve_before_first = || self.lease.may_serve_before_first(self.views);

        self.is_member(view) && (view.nodes().len() == 1 || is_granted() || may_serve_before_first())
    }

    /// Returns `true` if this process is up in `view`.
    pub(super) fn is_member(&self, view: &View) -> bool {
        view.process_of(view.me) == Some(self.config.incarnation)
    }

    /// Updates the peers after a view change, and handles the losses that the change implies.
    pub(super) fn follow_members(&self, before: &View, next: &View) {
        let now = self.now();
        let epoch = next.epoch_named();
        let was_down = self.may_have_been_down(before, next);
        let mut missed = was_down.then_some(Missed::Messages);

        let mut peers = self.interests.peers.lock();
        for node in next.nodes().iter().filter(|node| node.id != next.me) {
            peers.entry(node.id).or_default();
        }
        for (&id, peer) in peers.iter_mut() {
            let process = next.process_of(id);
            if peer.process != process {
                missed = missed.max(self.missed_from(id, peer, before, next));
                peer.follow(process, epoch, now);
            }

            if was_down {
                peer.epoch = epoch;
                peer.fail_unconfirmed();
                // The present listeners are warned below, so the silence so far must not disconnect later ones.
                peer.contact.stop();
                // The peer has confirmed subscriptions without this node in the meantime.
                if self.is_member(next) {
                    peer.forget_interest();
                }
            }
        }
        peers.retain(|id, _| next.node(*id).is_some());
        drop(peers);

        if was_down {
            self.all_stale_here();
            self.stale_for_targets(None);
        }
        if let Some(missed) = missed {
            self.disconnect_subscribers(missed);
        }
        self.review_tracking();
    }

    /// Sends this node's interest to `peer` again. Until that arrives, the peer reports no key changes.
    pub(super) fn repeat_interest(&self, peer: NodeId) {
        if let Some(peer) = self.interests.peers.lock().get_mut(&peer) {
            peer.unconfirm();
        }

        self.all_stale_here();
        self.stale_for_targets(Some(peer));
        self.interests.wake();
    }

    /// Handles a marker from `peer` for entries that it has dropped.
    pub(super) fn on_loss(&self, peer: NodeId, missed: Missed) {
        self.disconnect_subscribers(missed);
        self.resync(peer);
    }

    /// Makes up for the turns and key changes that `peer` may have dropped.
    pub(super) fn resync(&self, peer: NodeId) {
        self.blocking.may_have_turns(peer);
        self.repeat_interest(peer);
    }

    pub(super) fn on_silence(&self, peer: NodeId, silence: Silence) {
        self.stale_at(peer);
        if silence == Silence::Long {
            self.disconnect_subscribers(Missed::Messages);
        }
    }

    /// Invalidates the tracked keys that `peer` may own, and those that it tracks for clients of this node.
    pub(super) fn stale_at(&self, peer: NodeId) {
        self.stale_for_targets(Some(peer));

        let view = self.view();
        // Without a lease, the view may be outdated even for this node's own slots.
        let may_own_all = !self.has_lease(&view);
        if !may_own_all && view.node(peer).is_none_or(|node| node.slots.is_empty()) {
            return;
        }

        let owns = |slot: Slot| matches!(view.owner(slot), Owner::Other(node) if node.id == peer);
        let may_own_any = may_own_all || view.pinned_slots().any(owns);
        let is_stale = |key: &[u8]| may_own_any || owns(view.pins().slot_by_name(key));
        let notices = self.interests.tracking.lock().changed_where(&is_stale, &|id| self.clients.find(id));
        self.post_all(notices);
    }

    /// Disconnects the clients with a subscription that could have received what was missed.
    pub(super) fn disconnect_subscribers(&self, missed: Missed) {
        if missed != Missed::Messages && !self.keyspace.events.has(WatchReason::PUBLISHED) {
            return;
        }

        let is_affected = |kind: SubscriptionKind, name: &[u8]| match missed {
            // The subscribers of this channel are sent invalidations instead.
            Missed::Messages => name != CHANNEL,
            Missed::Events | Missed::RemoteEvents => may_match_events(kind, name),
        };
        for client in self.interests.subscriptions.subscribers_where(&is_affected) {
            if missed != Missed::RemoteEvents || client.listener_kind != ListenerKind::Cluster {
                client.kill();
            }
        }
    }

    /// Returns `true` if this process may have been marked down in one of the views or between them.
    fn may_have_been_down(&self, before: &View, next: &View) -> bool {
        // A lease takes effect only after its epoch has been applied, so a node that has returned has none yet.
        let has_skipped = next.epoch().0 > before.epoch().0 + 1;
        !self.is_member(before) || !self.is_member(next) || (has_skipped && !self.has_lease(next))
    }

    /// Returns the notifications that may have ended with the process of `peer`.
    fn missed_from(&self, id: NodeId, peer: &Peer, before: &View, next: &View) -> Option<Missed> {
        peer.process?;
        if peer.confirmed.is_none() || peer.contact.has_lapsed(self.now(), self.lease.failure_timeout()) {
            return Some(Missed::Messages);
        }

        // No write waits for its events, so a crash can lose them.
        let is_stopping = |view: &View| view.metadata.nodes.get(&id).is_some_and(|record| record.is_stopping);
        let had_keys = before.node(id).is_some_and(|node| !node.slots.is_empty());
        (had_keys && !is_stopping(before) && !is_stopping(next)).then_some(Missed::RemoteEvents)
    }
}

/// Returns `true` if a subscription to `name` may receive keyspace events.
fn may_match_events(kind: SubscriptionKind, name: &[u8]) -> bool {
    match kind {
        SubscriptionKind::Channel => name.starts_with(EVENT_PREFIX),
        SubscriptionKind::Pattern => name.starts_with(EVENT_PREFIX) || EVENT_PREFIX.starts_with(prefix_of(name)),
        SubscriptionKind::Shard => false,
    }
}
