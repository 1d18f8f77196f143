//! Keeps a node from acknowledging protected keys that it has no memory for. A key is *protected* if its namespace must
//! not evict it.
//!
//! A replica acknowledges an entry before it applies it, so it decides on receipt. Whatever it has acknowledged, it
//! stores, with an overdraft if necessary. A node's unevictable memory passes these marks as it grows:
//!
//! | share of the node's limit | effect |
//! |---|---|
//! | 31/32 | primaries reject further writes (`backpressure.rs`) |
//! | 33/32 | full syncs are declined |
//! | 34/32 | log entries are declined, so their replicas leave the in-sync set |
//!
//! The first gap takes the writes in flight, and lets a full node get all its keys back after a restart. The second
//! keeps the replicas that are being built from displacing those that are in sync.

use super::effect::{self, Effect};
use super::{Replicator, comparing, round_records};
use dcache_cluster::capacity::{log_limit, sync_limit};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::{Body, Entry, Replica};
use dcache_engine::{Class, NamespaceId};
use dcache_protocol::{Eviction, EvictionScope};
use dcache_state::view::View;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Time after a declined message during which a partition also declines full syncs. Otherwise a sync that cannot fit
/// would start again at once.
const SYNC_BACKOFF: Duration = Duration::from_secs(1);

/// One partition's claim on this node's memory.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The last sequence number and the protected bytes of each `Append` that is acknowledged but not applied yet.
    unapplied: VecDeque<(u64, u64)>,
    /// The time of the last declined message, until the replica has caught up.
    declined_at: Option<Duration>,
}

impl Reservations {
    /// Subtracts the entries that have been applied or discarded from `total`. `replica` is `None` if the node has
    /// dropped the partition.
    #[inline]
    pub fn release(&mut self, replica: Option<&Replica>, total: &AtomicU64) {
        if !self.unapplied.is_empty() {
            let pending = replica.map_or(0..0, |replica| replica.applied().seq + 1..replica.last().seq + 1);
            while let Some((_, bytes)) = self.unapplied.pop_front_if(|(seq, _)| *seq < pending.start) {
                total.fetch_sub(bytes, Relaxed);
            }
            while let Some((_, bytes)) = self.unapplied.pop_back_if(|(seq, _)| *seq >= pending.end) {
                total.fetch_sub(bytes, Relaxed);
            }
        }

        if replica.is_none() {
            self.declined_at = None;
        }
    }

    /// Records that the replica is in sync again.
    pub fn on_caught_up(&mut self) {
        self.declined_at = None;
    }

    /// Returns whether the replica has declined data since it was last added to the in-sync set.
    pub fn has_declined(&self) -> bool {
        self.declined_at.is_some()
    }
}

/// Returns the namespace of the key to which `effect` may add data, unless that key is certainly evictable.
pub(super) fn protected_namespace(view: &View, effect: &Effect<'_>) -> Option<NamespaceId> {
    if matches!(effect, Effect::Remove { .. } | Effect::Expiry { .. }) {
        return None;
    }

    let (database, _, key) = effect.place()?;
    let namespace = view.namespace_of(database, key);
    let spec = view.namespace(namespace);

    // An effect that changes part of a value carries neither its TTL nor its class, and none carries its tags.
    let has_ttl = effect.value_expires_at_ms().is_some();
    let is_cached =
        matches!(effect, Effect::Set { class, .. } | Effect::Part { class, .. } if *class == Some(Class::Cached));

    let is_protected = match spec.evict {
        _ if spec.eviction == Eviction::None => true,
        EvictionScope::All => false,
        EvictionScope::Expiring => !has_ttl,
        EvictionScope::Cached if view.by_key().pins.has_rule_for(key) => true,
        EvictionScope::Cached => !has_ttl && (!is_cached || view.metadata.is_logged(spec)),
    };
    (is_protected && !is_broken(Rule::ReplicasKeepProtectedKeys)).then_some(namespace)
}

impl Replicator<'_> {
    /// Reserves memory for the protected keys in a message. Returns `false` if the message must be declined.
    pub(super) fn reserve_for(&self, reservations: &mut Reservations, replica: &Replica, body: &Body) -> bool {
        match body {
            Body::Append { entries, .. } if !replica.holds_nothing() && !replica.is_incomplete() => {
                // A resent entry already has its reservation.
                let known = entries.partition_point(|entry| entry.position <= replica.last());
                self.reserve_for_entries(reservations, &entries[known..])
            }
            Body::Chunk { state, .. } => self.has_room_for_chunk(reservations, state),
            _ => true,
        }
    }

    fn reserve_for_entries(&self, reservations: &mut Reservations, entries: &[Entry]) -> bool {
        let view = self.view();
        let mut bytes = 0;
        let mut last = None;
        for entry in entries.iter().filter(|entry| !round_records::is_record(&entry.effect)) {
            let (addressee, encoded) = effect::addressed(&entry.effect);
            if addressee.is_none_or(|node| node == view.me)
                && let Some((_, effect)) = effect::decode_tagged(encoded)
                && let Some(namespace) = protected_namespace(&view, &effect)
            {
                bytes += encoded.len() as u64;
                last = Some((entry.position.seq, namespace));
            }
        }

        let Some((seq, namespace)) = last else { return true };
        if self.committed_bytes(namespace) + bytes > log_limit(self.engine.limit_bytes()) {
            reservations.declined_at = Some(self.now());
            return false;
        }

        reservations.unapplied.push_back((seq, bytes));
        self.replication.reserved_bytes.fetch_add(bytes, Relaxed);
        true
    }

    fn has_room_for_chunk(&self, reservations: &mut Reservations, chunk: &[u8]) -> bool {
        let view = self.view();
        let effects = comparing::split(chunk).map_or(chunk, |(_, effects)| effects);
        let protected = effect::decode_chunk(effects).find_map(|(_, effect)| protected_namespace(&view, &effect));

        let now = self.now();
        if protected.is_some_and(|namespace| self.committed_bytes(namespace) > sync_limit(self.engine.limit_bytes())) {
            reservations.declined_at = Some(now);
        }

        reservations.declined_at.is_none_or(|at| now >= at + SYNC_BACKOFF)
    }

    /// Returns the memory that a write to `namespace` cannot use: the unevictable entries, and those about to be applied.
    pub(super) fn committed_bytes(&self, namespace: NamespaceId) -> u64 {
        self.committed_and_dead_bytes(namespace).saturating_sub(self.replication.dead_space.total_bytes())
    }

    /// Returns the bytes that writes to `namespace` could add if they evicted all that they may: within the node's limit,
    /// and within the namespace's maximum. The caller must hold no lock of the engine.
    pub fn room_for(&self, namespace: NamespaceId) -> (u64, u64) {
        let engine = self.engine;
        let dead_space = &self.replication.dead_space;
        dead_space.refresh(engine, self.config.clock, &self.view());

        let in_node = (engine.used_bytes() + engine.free_bytes()).saturating_sub(self.committed_bytes(namespace));
        let in_namespace = engine.bytes_below_max(namespace).saturating_add(dead_space.bytes_of(namespace));
        (in_node, in_namespace)
    }

    /// Limits the memory of clients to what the protected keys leave. The caller must hold no lock of the engine.
    pub fn update_client_limits(&self) {
        let limit = self.engine.limit_bytes();
        let is_scarce = self.replication.has_protected.load(Relaxed)
            && self.committed_and_dead_bytes(NamespaceId::DEFAULT) > limit / 2;

        let spare_bytes = is_scarce.then(|| {
            self.replication.dead_space.refresh(self.engine, self.config.clock, &self.view());
            limit.saturating_sub(self.committed_bytes(NamespaceId::DEFAULT))
        });
        self.clients.memory().follow_cache(spare_bytes);
    }

    pub(super) fn committed_and_dead_bytes(&self, namespace: NamespaceId) -> u64 {
        self.engine.unevictable_bytes(namespace) + self.replication.reserved_bytes.load(Relaxed)
    }
}
