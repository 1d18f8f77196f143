//! Drops the entries that a change of the pins has left in their former slot.
//!
//! Such an entry is unreachable, so writes to its key do not replace it. If the change is undone before the entry has been
//! dropped, the stale value would be served again. The background pass of `upkeep.rs` usually comes first. A further
//! change completes that work before it takes effect.
//!
//! Only a slot's primary drops entries. Replicas follow it, because their view may be older than its writes.

use super::Node;
use crate::view::View;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::{SLOTS, Slot};
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// Maximum number of slots that one call of [`Misplaced::retry`] checks.
const RETRIES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Misplaced {
    /// The slots that may have misplaced entries. LOCK: taken before the view.
    suspects: Mutex<BTreeSet<u16>>,
}

impl Misplaced {
    /// Drops the unreachable entries that `next` would make reachable. Called before `next` is published.
    pub fn about_to_publish(&self, node: &Node, before: &View, next: &View) {
        if before.pins() != next.pins() {
            let suspects = std::mem::take(&mut *self.suspects.lock());
            for slot in suspects.into_iter().filter(|slot| is_mine(before, *slot)) {
                drop_entries(node, slot);
            }
        }

        for number in (1..DATABASES).filter(|number| before.database(*number) != next.database(*number)) {
            drop_database(node, before, next.database(number));
        }
    }

    /// Notes that any slot may have misplaced entries if the pins have changed. Called after `next` is published.
    pub fn published(&self, before: &View, next: &View) {
        if before.pins() != next.pins() {
            *self.suspects.lock() = (0..SLOTS).collect();
        }
    }

    /// Drops the misplaced entries of `slot`. If some remain, as on a replica, the slot stays suspect.
    pub fn check(&self, node: &Node, slot: u16) {
        let view = node.view();
        let is_clean = drop_entries(node, slot);

        // A newer view may have misplaced other entries.
        let mut suspects = self.suspects.lock();
        if is_clean && node.view().epoch() == view.epoch() {
            suspects.remove(&slot);
        }
    }

    /// Checks slots that a pass could not clean, because this node was their replica or they accepted no changes.
    pub fn retry(&self, node: &Node) {
        let view = node.view();
        let due: Vec<u16> =
            self.suspects.lock().iter().copied().filter(|slot| is_mine(&view, *slot)).take(RETRIES_MAX).collect();

        for slot in due {
            self.check(node, slot);
        }
    }
}

fn is_mine(view: &View, slot: u16) -> bool {
    Slot::new(slot).is_some_and(|slot| view.is_mine(slot))
}

/// Drops the misplaced entries of `slot` if this node is its primary. Returns `true` if none remain.
fn drop_entries(node: &Node, slot: u16) -> bool {
    let is_misplaced = |view: &View, database, key: &[u8]| view.slot_in(database, key).number() != slot;
    let view = node.view();

    let keys = node.engine().keys_where(slot, &|database, key| is_misplaced(&view, database, key));
    if !is_mine(&view, slot) {
        return keys.is_empty();
    }

    let mut is_clean = true;
    for (database, key) in keys {
        // The key may have been written under a newer view.
        if is_misplaced(&node.view(), database, &key) {
            is_clean &= node.engine().lock(slot).remove(database, &key, node.unix_ms()).is_ok();
        }
    }
    is_clean
}

/// Drops the entries that remain from the last time that a database had the internal id `database`.
fn drop_database(node: &Node, view: &View, database: u16) {
    let engine = node.engine();
    if engine.count(database) == 0 {
        return;
    }

    for slot in (0..SLOTS).filter(|slot| is_mine(view, *slot) && engine.count_in_slot(*slot, database) > 0) {
        for (_, key) in engine.keys_where(slot, &|other, _| other == database) {
            _ = engine.lock(slot).remove(database, &key, node.unix_ms());
        }
    }
}
