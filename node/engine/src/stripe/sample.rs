//! Samples a namespace's evictable entries for its policy.
//!
//! A segment can only be read from its start, so each sample is one of the first entries of a segment, and stands for all
//! of its entries.

use super::*;

/// Number of entries at the start of a segment among which a sample is chosen.
const CANDIDATES: usize = 4;

/// Maximum number of records read in one segment.
const RECORDS_MAX: usize = 24;

/// Maximum number of segments tried per sample. Most may belong to other namespaces.
const PROBES_PER_SAMPLE: usize = 64;

impl Stripe {
    /// Passes the namespace's policy the samples that it asks for, as far as they can be found.
    pub(super) fn sample_for_policy(&mut self, namespace: NamespaceId, now: u32) {
        let space = self.space(namespace);
        let mut wanted = space.replacement.samples_wanted();
        let mut positions = space.sampled;

        let mut probes = 0..wanted * PROBES_PER_SAMPLE;
        while wanted > 0 && probes.next().is_some() {
            let position = positions.below(self.segments.len() * CANDIDATES);
            let segment = self.segments.get(position / CANDIDATES).and_then(Option::as_ref);
            let Some(segment) = segment.filter(|it| it.namespace == namespace && it.queue != PROTECTED) else {
                continue;
            };

            wanted -= 1;
            let items = segment.items;
            let number = (position / CANDIDATES) as u32;
            if let Some(meta) = self.evictable_entry(number, position % CANDIDATES) {
                self.space(namespace).replacement.sample(&meta, items, now);
            }
        }

        self.space(namespace).sampled = positions;
    }

    /// Returns the segment's evictable entry with this index, or the last one before it.
    fn evictable_entry(&self, number: u32, index: usize) -> Option<Meta> {
        let segment = self.segment(number);
        let mut next = 0;
        let records = std::iter::from_fn(|| {
            let at = next;
            let bytes = segment.run.bytes().get(next..).filter(|_| next < segment.len as usize)?;
            let (length, layout) = match item::read(bytes) {
                SegmentRecord::Filler(length) => (length, None),
                SegmentRecord::Entry(layout) => (layout.len(), Some(layout).filter(|layout| !layout.is_dead())),
            };
            next += length;
            Some(layout.map(|layout| (at as u32, bytes, layout, layout.slot(bytes, self.slot_of))))
        });

        let evictable = records.take(RECORDS_MAX).flatten().filter(|(.., slot)| self.role(*slot) != SlotRole::Kept);
        let (at, bytes, layout, slot) = evictable.take(index + 1).last()?;

        let hash = self.hasher.hash(layout.database(bytes), &bytes[layout.key()]);
        let (_, word) = self.tables.find_at(self.local(slot), hash, number, at)?;
        let size = u32::try_from(layout.len() + self.heap_of(bytes, &layout)).unwrap_or(u32::MAX);
        Some(Meta { hash, bytes: size, used: layout.used(bytes), uses: word.uses(), queue: segment.queue })
    }
}
