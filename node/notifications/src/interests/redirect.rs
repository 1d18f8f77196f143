//! `CLIENT TRACKING … REDIRECT` to a client of another node.
//!
//! The tracking client's node records the keys as usual, and queues each invalidation for the target's node. That node
//! counts the target as a listener, and sends it an invalidation of all keys if it may have missed one. It
//! disconnects the target if the tracking client's node is marked down.

use super::queue::{Entry, Kind};
use crate::Notifier;
use crate::receipt::Receipt;
use crate::tracking::{Invalidated, Relay, RemoteTarget, push_for, report_broken};
use dcache_protocol::NodeId;
use dcache_state::clients::{Client, ID_TAG_SHIFT};
use dcache_state::view::View;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The local clients that receive the invalidations of other nodes' clients, by that node and their own ID.
#[derive(Debug, Default)]
pub(super) struct Targets(BTreeMap<(NodeId, u64), Weak<Client>>);

impl Targets {
    /// Returns `true` if any target is still connected.
    pub fn has_any(&mut self) -> bool {
        while self.0.first_key_value().is_some_and(|(_, client)| client.strong_count() == 0) {
            self.0.pop_first();
        }
        !self.0.is_empty()
    }

    /// Removes and returns the targets of the nodes that are not up in `view`.
    fn take_orphans(&mut self, view: &View) -> Vec<Arc<Client>> {
        let orphans = self.0.extract_if(.., |(node, _), _| view.process_of(*node).is_none());
        orphans.filter_map(|(_, client)| client.upgrade()).collect()
    }
}

impl Notifier<'_> {
    /// Returns the process of another node that the client `id` would be connected to.
    pub fn remote_target(&self, view: &View, id: u64) -> Option<RemoteTarget> {
        let tag = id >> ID_TAG_SHIFT;
        if tag == 0 {
            return None;
        }

        let node = view.nodes().iter().find(|node| u64::from(node.tag) == tag && node.id != view.me)?;
        Some(RemoteTarget { node: node.id, process: view.process_of(node.id)?, id })
    }

    /// Registers `target` at its node. The receipt counts 1 if the target exists.
    pub fn register_target(&self, target: RemoteTarget, receipt: &Arc<Receipt>) {
        let entry = Entry::new(Kind::Redirect, &target.id.to_le_bytes(), b"");

        let mut peers = self.interests.peers.lock();
        if let Some(peer) = peers.get_mut(&target.node).filter(|peer| peer.process == Some(target.process)) {
            peer.queue.put_awaited(entry, receipt, self.now());
        }
        drop(peers);

        self.interests.wake();
    }

    /// Queues an invalidation for a client of another node, or reports the redirect as broken if that process is down.
    pub(super) fn relay(&self, relay: Relay) {
        let Relay { tracker, target, keys } = relay;
        let id = target.id.to_le_bytes();

        let mut peers = self.interests.peers.lock();
        let Some(peer) = peers.get_mut(&target.node).filter(|peer| peer.process == Some(target.process)) else {
            drop(peers);
            return self.post_all(report_broken(&tracker, target.id).into_iter().collect());
        };

        match keys {
            Some(keys) => {
                for key in &keys {
                    peer.queue.put(Entry::new(Kind::RedirectedKey, &id, key));
                }
            }
            None => peer.queue.put(Entry::new(Kind::RedirectedAll, &id, b"")),
        }
        drop(peers);

        self.interests.wake();
    }

    /// Makes the client `id` a target of node `from`. Returns `false` if there is no such client.
    pub(super) fn add_target(&self, from: NodeId, id: u64) -> bool {
        let Some(client) = self.clients.find(id) else { return false };

        let mut targets = self.interests.targets.lock();
        targets.0.retain(|_, client| client.strong_count() > 0);
        targets.0.insert((from, id), Arc::downgrade(&client));
        true
    }

    /// Sends the target `id` an invalidation from node `from`, or notifies that node that the target has disconnected.
    pub(super) fn notify_target(&self, from: NodeId, id: u64, stale: Invalidated<'_>) {
        let target = self.interests.targets.lock().0.get(&(from, id)).and_then(Weak::upgrade);
        if let Some(target) = target.filter(|target| !target.is_killed()) {
            if let Some(push) = push_for(&target, stale) {
                self.post(&target, push);
            }
            return;
        }

        if let Some(peer) = self.interests.peers.lock().get_mut(&from) {
            peer.queue.put(Entry::new(Kind::RedirectBroken, &id.to_le_bytes(), b""));
        }
        self.interests.wake();
    }

    /// Reports to the local tracking clients that their target `id` on node `at` has disconnected.
    pub(super) fn on_broken_redirect(&self, at: NodeId, id: u64) {
        let notices = self.interests.tracking.lock().break_redirects(at, id);
        self.post_all(notices);
    }

    /// Disconnects the targets of the nodes that are down. Such a node may still be running and have tracking clients,
    /// but this node no longer checks that its invalidations arrive.
    pub(super) fn disconnect_orphaned_targets(&self, view: &View) {
        let orphans = self.interests.targets.lock().take_orphans(view);
        for client in orphans {
            client.kill();
        }
    }

    /// Sends an invalidation of all keys to the targets of node `of`, or to those of all nodes.
    pub(super) fn stale_for_targets(&self, of: Option<NodeId>) {
        let targets = self.interests.targets.lock();
        let selected = targets.0.iter().filter(|((node, _), _)| of.is_none_or(|of| of == *node));
        let clients: Vec<Arc<Client>> = selected.filter_map(|(_, client)| client.upgrade()).collect();
        drop(targets);

        for client in clients {
            if let Some(push) = push_for(&client, Invalidated::Everything) {
                self.post(&client, push);
            }
        }
    }
}
