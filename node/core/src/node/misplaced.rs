//! Drops the entries that a change of the pins has left in their former slot.
//!
//! Such an entry is unreachable, so writes to its key do not replace it. If the change is undone before the entry has been
//! dropped, the stale value would be served again. The background pass of `upkeep.rs` usually comes first. A further
//! change completes that work before it takes effect.
//!
//! Only a slot's primary drops entries. Replicas follow it, because their view may be older than its writes. Any
//! other node may still receive such entries, from a primary or from its disk, so it checks a slot once it serves it.

use super::Node;
use crate::view::View;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::{Epoch, SLOTS, Slot};
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// A call of [`Misplaced::retry`] stops after the slot in which it reaches this number of entries.
const RETRIED_ENTRIES_MAX: u64 = 50_000;

#[derive(Debug, Default)]
pub(super) struct Misplaced {
    /// The slots that may have misplaced entries. LOCK: taken before the view.
    suspects: Mutex<BTreeSet<u16>>,
    /// The epoch of a view in which this node was the primary of no suspect slot. LOCK: taken before `suspects`.
    clean_in: Mutex<Option<Epoch>>,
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
            *self.clean_in.lock() = None;
        }
    }

    /// Drops the misplaced entries of `slot`. If some may remain, as on a replica, the slot stays suspect.
    pub fn check(&self, node: &Node, slot: u16) {
        let view = node.view();
        let is_clean = drop_entries(node, slot);

        // A newer view may have misplaced other entries.
        let mut suspects = self.suspects.lock();
        if is_clean && node.view().epoch() == view.epoch() {
            suspects.remove(&slot);
        }
    }

    /// Checks slots that a pass could not clean, because this node was not their primary or they accepted no changes.
    pub fn retry(&self, node: &Node) {
        let view = node.view();
        let mut clean_in = self.clean_in.lock();
        if *clean_in == Some(view.epoch()) {
            return;
        }

        let due: Vec<u16> = self.suspects.lock().iter().copied().filter(|slot| is_mine(&view, *slot)).collect();
        *clean_in = due.is_empty().then(|| view.epoch());
        drop(clean_in);

        let mut entries = 0;
        for slot in due {
            self.check(node, slot);

            entries += node.engine().count_in_slot_of_all(slot);
            if entries >= RETRIED_ENTRIES_MAX {
                break;
            }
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
    if !is_mine(&view, slot) {
        return false;
    }

    let keys = node.engine().keys_where(slot, &|database, key| is_misplaced(&view, database, key));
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
