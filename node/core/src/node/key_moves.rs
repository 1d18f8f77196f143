//! Counts the keys that a change of the namespaces or the pins would affect, before that change is made.

use super::Node;
use dcache_engine::NamespaceId;
use dcache_keyspace::namespaces::Namespaces;
use dcache_protocol::namespace::{KeyMove, KeyMoves, NamespaceSpecs, Pinning, Relocated};
use dcache_protocol::{PartitionId, SLOTS, Slot};
use dcache_state::view::View;
use std::collections::BTreeMap;

/// Number of entries that are visited under one lock.
const STEP_ENTRIES: usize = 512;

/// Waits for the requests that have started with an earlier view, and may therefore ignore a pin fence.
///
/// Returns the slots that still have locks. Pass them to [`retain_locked`] until none are left.
pub fn await_earlier_batches(node: &Node) -> Vec<u16> {
    node.view.await_workers();

    let mut slots = (0..SLOTS).collect();
    retain_locked(node, &mut slots);
    slots
}

/// Removes the slots that have no locks now. The transactions and scripts that held them have ended.
pub fn retain_locked(node: &Node, slots: &mut Vec<u16>) {
    slots.retain(|slot| node.locks.are_used_in(*slot));
}

/// Counts the keys of this node's partitions by the namespace and the place that they would have under `specs` and
/// `pinning`. This visits every key, so it must not run on a worker.
pub fn count(node: &Node, specs: &NamespaceSpecs, pinning: &Pinning) -> KeyMoves {
    let view = node.view();
    let engine = node.engine();

    let relocated = Relocated::new(&view.metadata.pinning(), pinning);
    let next = Namespaces::new(specs, &ids_of(specs));
    let is_mine = |slot| Slot::new(slot).is_some_and(|slot| view.is_mine(slot));

    let mut moves = KeyMoves::default();
    let mut counts: BTreeMap<(u8, u8), u64> = BTreeMap::new();
    let mut cursor = 0;
    loop {
        cursor = engine.scan_slots(&is_mine, None, cursor, STEP_ENTRIES, node.unix_ms(), &mut |entry| {
            let from = view.namespace_of(entry.database, entry.key);
            let to = next.of(entry.database, entry.key);
            *counts.entry((from.0, to.0)).or_default() += 1;
            moves.relocated += u64::from(relocated.contains(entry.database, entry.key));
        });
        if cursor == 0 {
            break;
        }
    }

    for ((from, to), keys) in counts {
        let from = view.namespace(NamespaceId(from)).name.clone();
        let to = next.spec(NamespaceId(to)).name.clone();
        moves.between.push(KeyMove { from, to, keys });
    }

    moves.partitions = served_throughout(node, &view);
    moves
}

/// Numbers the namespaces, with 0 for `default`.
fn ids_of(specs: &NamespaceSpecs) -> BTreeMap<String, NamespaceId> {
    let others = specs.values().filter(|spec| spec.matches.is_some());

    others.zip(1..=u8::MAX).map(|(spec, id)| (spec.name.clone(), NamespaceId(id))).collect()
}

/// Returns the partitions whose keys this node has had in memory, as their primary, ever since `earlier`.
fn served_throughout(node: &Node, earlier: &View) -> Vec<PartitionId> {
    let view = node.view();
    if view.metadata.partitions != earlier.metadata.partitions {
        return Vec::new();
    }

    let me = Some(node.config().member());
    let is_served = |partition: &PartitionId| {
        let then = &earlier.metadata.table[partition.index()];
        let now = &view.metadata.table[partition.index()];

        then.primary == me && then.disk_recovery.is_none() && now.primary == me && now.term == then.term
    };
    (0..view.metadata.partitions).map(PartitionId).filter(is_served).collect()
}
