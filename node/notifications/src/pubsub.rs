//! The pub/sub subscriptions of this node's clients. Subscriptions on other nodes are summarized in
//! [`crate::interests`].
//!
//! As in Redis, there are three separate kinds: channels, channel patterns, and shard channels, which belong to a slot.
//! Each client stores its own list of subscriptions, and this module maps names to subscribers. A message is encoded
//! once for all subscribers of a name.
//!
//! LOCK: a client's subscription list first, then the tables, then a client's push queue.

use dcache_keyspace::glob::{self, Case};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_state::clients::Client;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::memory::{Charge, ClientMemory};
use dcache_state::clients::push::{Payload, Push};
use dcache_state::clients::subscribed::SubscriptionKind;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum total number of subscriptions on a node.
const SUBSCRIPTIONS_MAX: usize = 1 << 20;

type Receivers = BTreeMap<u64, Arc<Client>>;

/// The subscribers of each channel, pattern and shard channel.
#[derive(Debug, Default)]
pub struct Subscriptions {
    tables: RwLock<SubscriptionTables>,
}

#[derive(Debug, Default)]
struct SubscriptionTables {
    by_name: [BTreeMap<Box<[u8]>, Receivers>; 3],
    count: usize,
}

/// The result of subscribing or unsubscribing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionChange {
    /// Nothing has changed.
    No,
    /// The client's subscriptions have changed.
    Yes,
    /// The name gained its first subscriber on this node, or lost its last one.
    Name,
    /// The node has reached its limit on the number or the memory of subscriptions.
    Refused,
}

impl Subscriptions {
    /// Subscribes a client to `name`.
    pub fn subscribe(
        &self,
        memory: &Arc<ClientMemory>,
        client: &Arc<Client>,
        kind: SubscriptionKind,
        name: &[u8],
    ) -> SubscriptionChange {
        let mut subscribed = client.subscribed.lock();
        if subscribed.names(kind).contains(name) {
            return SubscriptionChange::No;
        }

        let charge = subscribed.charge.get_or_insert_with(|| Charge::new(memory, Some(client)));
        if charge.try_grow(subscription_bytes(name)).is_err() {
            return SubscriptionChange::Refused;
        }

        let mut tables = self.tables.write();
        if tables.count >= SUBSCRIPTIONS_MAX {
            charge.shrink(subscription_bytes(name));
            return SubscriptionChange::Refused;
        }
        tables.count += 1;
        subscribed.names[kind as usize].insert(name.into());
        client.subscriptions[kind as usize].store(subscribed.names(kind).len() as u32, Relaxed);
        let receivers = tables.by_name[kind as usize].entry(name.into()).or_default();
        receivers.insert(client.id, Arc::clone(client));
        if receivers.len() == 1 { SubscriptionChange::Name } else { SubscriptionChange::Yes }
    }

    /// Removes a client's subscription to `name`.
    pub fn unsubscribe(&self, client: &Client, kind: SubscriptionKind, name: &[u8]) -> SubscriptionChange {
        let mut subscribed = client.subscribed.lock();
        if !subscribed.names[kind as usize].remove(name) {
            return SubscriptionChange::No;
        }
        client.subscriptions[kind as usize].store(subscribed.names(kind).len() as u32, Relaxed);
        if let Some(charge) = &mut subscribed.charge {
            charge.shrink(subscription_bytes(name));
        }

        let mut tables = self.tables.write();
        tables.count -= 1;
        let by_name = &mut tables.by_name[kind as usize];
        let Some(receivers) = by_name.get_mut(name) else { return SubscriptionChange::Yes };
        receivers.remove(&client.id);
        if receivers.is_empty() {
            by_name.remove(name);
            return SubscriptionChange::Name;
        }
        SubscriptionChange::Yes
    }

    /// Passes a message to `post` for each matching subscription, and returns the number of deliveries.
    pub fn deliver(
        &self,
        kind: SubscriptionKind,
        channel: &[u8],
        message: &[u8],
        post: &dyn Fn(&Client, Push),
    ) -> usize {
        let tables = self.tables.read();
        let mut count = 0;
        let mut send = |receivers: &Receivers, args: &[&[u8]]| {
            let push = Push::Versioned(push(args));
            for client in receivers.values() {
                post(client, push.clone());
            }
            count += receivers.len();
        };

        let by_name = |kind: SubscriptionKind| &tables.by_name[kind as usize];
        if kind == SubscriptionKind::Shard {
            if let Some(receivers) = by_name(SubscriptionKind::Shard).get(channel) {
                send(receivers, &[b"smessage", channel, message]);
            }
            return count;
        }
        if let Some(receivers) = by_name(SubscriptionKind::Channel).get(channel) {
            send(receivers, &[b"message", channel, message]);
        }
        for (pattern, receivers) in by_name(SubscriptionKind::Pattern) {
            if glob::matches(pattern, channel, Case::Sensitive) {
                send(receivers, &[b"pmessage", pattern, channel, message]);
            }
        }
        count
    }

    /// Returns the names that have subscribers and match `pattern`.
    pub fn names(&self, kind: SubscriptionKind, pattern: Option<&[u8]>) -> Vec<Box<[u8]>> {
        let tables = self.tables.read();
        let is_requested = |name: &[u8]| pattern.is_none_or(|pattern| glob::matches(pattern, name, Case::Sensitive));
        tables.by_name[kind as usize].keys().filter(|name| is_requested(name)).cloned().collect()
    }

    /// Returns the number of clients that are subscribed to `name`.
    pub fn count(&self, kind: SubscriptionKind, name: &[u8]) -> usize {
        self.tables.read().by_name[kind as usize].get(name).map_or(0, BTreeMap::len)
    }

    /// Returns the number of distinct names that have subscribers.
    pub fn count_names(&self, kind: SubscriptionKind) -> usize {
        self.tables.read().by_name[kind as usize].len()
    }

    /// Returns the clients that have a subscription matching `is_selected`.
    pub fn subscribers_where(&self, is_selected: &dyn Fn(SubscriptionKind, &[u8]) -> bool) -> Vec<Arc<Client>> {
        let tables = self.tables.read();
        let mut selected = Receivers::new();
        for kind in SubscriptionKind::ALL {
            for (name, receivers) in &tables.by_name[kind as usize] {
                if is_selected(kind, name) {
                    selected.extend(receivers.iter().map(|(id, client)| (*id, Arc::clone(client))));
                }
            }
        }
        selected.into_values().collect()
    }

    /// Returns the cluster port clients that are subscribed to a shard channel matching `goes`, each paired with the
    /// channel.
    pub fn shards_where(&self, goes: &dyn Fn(&[u8]) -> bool) -> Vec<(Arc<Client>, Box<[u8]>)> {
        let tables = self.tables.read();
        let lost = tables.by_name[SubscriptionKind::Shard as usize].iter().filter(|(name, _)| goes(name));
        let of_cluster = |client: &&Arc<Client>| client.listener_kind == ListenerKind::Cluster;
        lost.flat_map(|(name, receivers)| {
            receivers.values().filter(of_cluster).map(|client| (Arc::clone(client), name.clone()))
        })
        .collect()
    }
}

/// Returns the approximate memory of a subscription, whose name is stored for its client, this node and its peers.
fn subscription_bytes(name: &[u8]) -> usize {
    3 * name.len() + 320
}

/// Encodes `args` as a RESP3 push of bulk strings.
pub(crate) fn push(args: &[&[u8]]) -> Arc<Payload> {
    let mut bytes = Vec::with_capacity(args.iter().map(|arg| arg.len() + 16).sum());
    let mut reply = Reply::new(&mut bytes, Version::Resp3);
    reply.push(args.len());
    for arg in args {
        reply.bulk(arg);
    }

    Payload::new(bytes)
}

/// Writes the push that confirms a subscribe or unsubscribe.
pub fn confirmation(arg: &str, name: Option<&[u8]>, count: usize, reply: &mut Reply<'_>) {
    reply.push(3);
    reply.bulk(arg);
    match name {
        Some(name) => reply.bulk(name),
        None => reply.null(),
    }
    reply.integer(count as i64);
}
