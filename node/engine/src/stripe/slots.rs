//! Stripe operations on whole slots, or on all entries: clearing, reclassifying and counting.

use super::*;
use crate::Selector;

impl Stripe {
    /// Removes all entries and returns their number.
    pub fn clear(&mut self) -> u64 {
        for (slot, ..) in self.slot_stats() {
            self.begin_change(slot);
            if self.is_preserving() {
                self.preserve_slot(slot);
            }
        }

        let mut items = 0;
        self.discard_all();
        for number in 1..self.segments.len() as u32 {
            if let Some(segment) = self.segments[number as usize].take() {
                items += u64::from(segment.items);
                self.release_segment(segment);
            }
        }

        for id in (0..self.spaces.len()).map(|id| NamespaceId(id as u8)) {
            if self.spaces[id.index()].is_some() {
                self.shared[id.index()].empty_curve();
                self.release_spare(id);
                // Reset the policy too, because its history of keys takes memory.
                let replacement = replacement_of(self.policies[id.index()], &self.shared[id.index()], &self.budget);
                let space = self.space(id);
                space.replacement = replacement;
                space.queues = Default::default();
                space.curve.sleep();
                space.sparse.clear();
                space.walk = None;
                space.live_bytes = 0;
                space.stats.items = 0;
                space.stats.stored_bytes = 0;
                space.stats.compression = Default::default();
                self.report_protected(id);
            }
        }

        self.segments = vec![None];
        self.free_segments.clear();
        self.tables.clear();
        self.frames.clear();
        self.slots.fill(SlotState::default());
        self.databases.clear();
        self.others.clear();
        self.sweep = Sweep::default();
        self.leases.end_all();
        self.fills.note_flush();
        self.debt = 0;

        items
    }

    /// Removes up to `max` of a slot's entries that `goes` selects. Returns the number removed and the next cursor, or
    /// `None` when done. Start with `from` = 0.
    ///
    /// Visits about [`VISITS_PER_STEP`] entries at most, so that a step stays short even if few entries match.
    pub fn clear_slot(&mut self, slot: u16, from: u8, goes: &Selector<'_>, max: usize) -> (usize, Option<u8>) {
        self.leases.end_all();
        self.fills.note_flush();

        let mut dropped = 0;
        let mut visited = 0;
        let mut next = Some(from);
        let local = self.local(slot);
        while let Some(order) = next.filter(|_| dropped < max && visited < VISITS_PER_STEP) {
            let mut words = Vec::new();
            let orders = self.tables.each_of_order(local, order, |word| {
                visited += 1;
                if dropped + words.len() < max && self.is_selected(word, goes) {
                    words.push(word);
                }
            });
            dropped += words.len();
            if dropped < max {
                next = order.checked_add(1).filter(|next| u32::from(*next) < orders);
            }

            // Remove these before visiting the next order, because one table may cover several orders.
            for word in words {
                let bytes = self.bytes_at(word);
                let layout = Layout::read(bytes);
                let hash = self.hasher.hash(layout.database(bytes), &bytes[layout.key()]);
                if let Some((place, word)) = self.tables.find_at(local, hash, word.segment(), word.offset()) {
                    if self.is_preserving() {
                        self.preserve(slot, hash, Some(word));
                    }
                    self.remove(slot, &Found { place, word, layout });
                }
            }
        }

        (dropped, next)
    }

    /// Offers every entry of a slot to the journal.
    fn preserve_slot(&self, slot: u16) {
        let mut order = 0;
        while let Ok(number) = u8::try_from(order) {
            let orders = self.tables.each_of_order(self.local(slot), number, |word| {
                let bytes = self.bytes_at(word);
                let layout = Layout::read(bytes);
                self.preserve(slot, self.hasher.hash(layout.database(bytes), &bytes[layout.key()]), Some(word));
            });

            order += 1;
            if order >= orders {
                return;
            }
        }
    }

    fn is_selected(&self, word: Word, selector: &Selector<'_>) -> bool {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);

        selector(layout.database(bytes), &bytes[layout.key()], self.namespace_of(word))
    }

    /// Recomputes the namespace of every entry in a slot, and moves the entries whose namespace changed or whose
    /// protection has ended. Returns the number visited.
    pub fn reclassify(&mut self, slot: u16, now: u32, classify: &dyn Fn(u16, &[u8]) -> NamespaceId) -> usize {
        let local = self.local(slot);
        let mut visited = 0;
        let mut moving = Vec::new();
        let mut collections = Vec::new();
        self.tables.each(local, |word| {
            visited += 1;
            let bytes = self.bytes_at(word);
            let layout = Layout::read(bytes);
            let database = layout.database(bytes);
            let key = &bytes[layout.key()];
            let namespace = classify(database, key);
            if namespace != self.namespace_of(word) || self.has_lost_protection(word) {
                moving.push((word, self.hasher.hash(database, key), namespace));
            } else if layout.is_collection() {
                collections.push(word);
            }
        });

        for word in collections {
            self.count_kept_heap(word);
        }

        for (word, hash, namespace) in moving {
            if let Some((place, word)) = self.tables.find_at(local, hash, word.segment(), word.offset()) {
                let layout = Layout::read(self.bytes_at(word));

                // A move to another queue of the same namespace changes nothing that a save contains.
                if namespace != self.namespace_of(word) {
                    self.begin_change(slot);
                }
                self.move_to(slot, hash, &Found { place, word, layout }, namespace, now);
            }
        }

        visited
    }

    /// Visits the table words of a slot whose hash order starts with the 8 bits `order8`. See
    /// [`Tables::each_of_order`].
    pub fn each_of_order(&self, slot: u16, order8: u8, visit: impl FnMut(Word)) -> u32 {
        self.tables.each_of_order(self.local(slot), order8, visit)
    }

    pub fn each(&self, slot: u16, visit: impl FnMut(Word)) {
        self.tables.each(self.local(slot), visit);
    }

    /// Returns the number of entries in one slot and database.
    pub fn slot_items(&self, slot: u16, database: u16) -> u64 {
        u64::from(self.slot_counts(slot, database).items)
    }

    /// Returns the counts of one slot and database.
    pub fn slot_counts(&self, slot: u16, database: u16) -> SlotCounts {
        if database != 0 {
            return self.others.get(&(slot, database)).copied().unwrap_or_default();
        }

        let mut counts = self.slots[usize::from(slot / self.stride)].counts;
        for (_, other) in self.others.range((slot, 0)..=(slot, u16::MAX)) {
            counts.items -= other.items;
            counts.expiring -= other.expiring;
        }
        counts
    }

    /// Returns the number of entries in one slot, across all databases.
    pub fn slot_items_of_all(&self, slot: u16) -> u64 {
        u64::from(self.slots[usize::from(slot / self.stride)].counts.items)
    }

    /// Returns `(slot, items, bytes)` for every non-empty slot.
    pub fn slot_stats(&self) -> impl Iterator<Item = (u16, u64, u64)> {
        let stride = self.stride;
        let offset = self.number as u16;
        let filled = (0u16..).zip(&self.slots).filter(|(_, slot)| slot.counts.items > 0);
        filled.map(move |(number, slot)| (number * stride + offset, u64::from(slot.counts.items), slot.bytes))
    }
}
