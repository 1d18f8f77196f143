//! `SCAN` on this node: chooses the slots that one call covers, and checks that the node had their keys.
//!
//! A gateway visits the slots of all nodes in order (`gateway/scan.rs`), so a call for a gateway stops at the first slot
//! of another node. On the cluster port and in a pinned database, a call skips the slots of other nodes instead.

use super::CommandContext;
use crate::isolation::isolates_listings;
use crate::node::Node;
use dcache_keyspace::key::parse_cursor;
use dcache_keyspace::scan::{self as keyspace_scan, Cursor};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::{PartitionId, SLOTS, Slot, slot_in};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::view::{Owner, View};

/// Implements `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]` for this node's keys.
pub(super) fn scan(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let view = context.view;
    let number = parse_cursor(context.arg(1)).ok_or(WireError::InvalidCursor)?;
    let cursor = Cursor::decode(number);
    let is_pinned = context.database & PINNED != 0;
    let skips_other_nodes = is_pinned || context.listener_kind == ListenerKind::Cluster;
    let run = Slot::new(cursor.slot).filter(|_| !skips_other_nodes).and_then(|slot| view.run_at(slot));
    let end_slot = run.map_or(SLOTS, |(_, end_slot)| end_slot);

    // The call was admitted to its first slot. It stops before changes that may be undone, and the next call waits there.
    let locks = &context.node.locks;
    let lone_thread = context.lone_thread.filter(|_| !is_pinned && isolates_listings(view));
    let announced = lone_thread.and_then(|thread| locks.enter(thread, None, std::iter::empty()));
    let limit = announced.as_ref().and_then(|_| locks.first_tentative(cursor.slot + 1)).unwrap_or(SLOTS);

    let next = keyspace_scan::scan(&mut context.keys(), cursor, end_slot, limit)?;
    drop(announced);

    if is_pinned {
        let slot = slot_in(context.database, b"");
        return check_served(context.node, view, slot, slot);
    }
    match (Slot::new(cursor.slot), Slot::new(next.slot.min(SLOTS - 1))) {
        (Some(first), Some(last)) => check_served(context.node, view, first, last),
        _ => Ok(()),
    }
}

/// Fails if the scan may have missed keys in this node's slots from `first` to `last`: the node has not loaded them
/// yet, or has stopped being their primary and may have dropped them.
fn check_served(node: &Node, view: &View, first: Slot, last: Slot) -> Result<(), WireError> {
    let newest = node.view();
    for number in view.partition_of(first).0..=view.partition_of(last).0 {
        let partition = PartitionId(number);
        let slot = partition.slots(view.metadata.partitions).first;
        let is_primary = || !view.is_replicated(partition) || node.replication().is_primary(partition);

        let is_served = match view.owner(slot) {
            Owner::Me => newest.is_mine(slot) && is_primary(),
            Owner::Down(owner) => owner.id != view.me,
            Owner::Other(_) | Owner::Unassigned => true,
        };
        if !is_served {
            return Err(WireError::NotServing);
        }
    }

    if node.replication().is_numbered_as(view) { Ok(()) } else { Err(WireError::NotServing) }
}
