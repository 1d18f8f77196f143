//! Lists all entries of a database in no particular order, for commands such as `KEYS`.
//!
//! Most slots hold few keys, so a cursor scan waits for memory once per key. A listing gathers the entries of several slots
//! of one stripe, and prefetches them together.

use crate::item::Layout;
use crate::table::{self, Word};
use crate::{Engine, Visit, pages};
use std::sync::atomic::Ordering::Relaxed;

/// Number of entries from which a stripe's lock is released. A slot with more than that is scanned with a cursor.
const BATCH_ENTRIES: usize = 128;

/// Number of slots by which the prefetching of tables is ahead.
pub(crate) const SLOTS_AHEAD: usize = 8;

impl Engine {
    /// Visits the keys of `database` in the `wanted` slots that pass `filter`, if their entries are live or stale. An entry
    /// that exists throughout is visited exactly once. `filter` and `visit` run under a lock and must not call the engine.
    pub fn list(
        &self,
        wanted: impl Fn(u16) -> bool,
        filter: impl Fn(u16, &[u8]) -> bool,
        database: u16,
        now_ms: u64,
        visit: &mut dyn FnMut(&[u8]),
    ) {
        let is_candidate = |slot: &u16| self.hints[usize::from(*slot)].load(Relaxed) != 0 && wanted(*slot);
        let mut words: Vec<(u16, Word)> = Vec::new();
        let mut large_slots = Vec::new();

        for (number, stripe) in (0..).zip(&self.stripes) {
            let mut slots = (number..self.slots).step_by(self.stripes.len()).filter(is_candidate).peekable();

            while slots.peek().is_some() {
                let stripe = stripe.lock();
                while words.len() < BATCH_ENTRIES
                    && let Some(slot) = slots.next()
                {
                    self.prefetch_slot(usize::from(slot) + SLOTS_AHEAD * self.stripes.len());

                    if stripe.slot_items_of_all(slot) > BATCH_ENTRIES as u64 {
                        large_slots.push(slot);
                    } else if database == 0 || stripe.slot_items(slot, database) > 0 {
                        stripe.each(slot, |word| words.push((slot, word)));
                    }
                }

                for (_, word) in &words {
                    stripe.prefetch_key(*word);
                }
                for (slot, word) in words.drain(..) {
                    let bytes = stripe.bytes_at(word);
                    let layout = Layout::read(bytes);
                    let key = &bytes[layout.key()];

                    let is_match = layout.database(bytes) == database && filter(slot, key);
                    if is_match && Visit::of(&stripe, slot, word).is_listed(&stripe, now_ms) {
                        visit(key);
                    }
                }
            }
        }

        for slot in large_slots {
            self.list_large_slot(slot, database, now_ms, &mut |seen| {
                if filter(slot, seen.key) {
                    visit(seen.key);
                }
            });
        }
    }

    /// Prefetches the start of a slot's table, if there is such a slot.
    #[inline]
    pub(crate) fn prefetch_slot(&self, slot: usize) {
        let hint = self.hints.get(slot).map_or(0, |hint| hint.load(Relaxed));
        if let Some(address) = table::bucket_address(hint, 0) {
            pages::prefetch(address);
        }
    }

    fn list_large_slot(&self, slot: u16, database: u16, now_ms: u64, visit: &mut dyn FnMut(Visit<'_>)) {
        let mut cursor = Engine::cursor_of(slot);
        loop {
            cursor = self.scan_until(slot + 1, &|_| true, Some(database), (cursor, BATCH_ENTRIES), now_ms, visit);
            if cursor == 0 {
                return;
            }
        }
    }
}
