//! Counts a stripe's compressed strings, and lets the background job sample and recompress them.

use super::frames::{dictionary_of, original_length};
use super::*;
use crate::compression::codec::is_eligible;
use crate::tags::Tags;

/// Number of entries that compaction visits after a segment was recompressed.
const COMPACTED_MAX: usize = 512;

/// A string that is or could be compressed. It may have moved by the time that the stripe is locked again.
#[derive(Clone, Copy, Debug)]
pub struct StoredString {
    pub hash: u64,
    slot: u16,
    segment: u32,
    offset: u32,
    pub original_bytes: u32,
    pub stored_bytes: u32,
    /// Whether the key's group has a dictionary that the value does not use.
    pub is_outdated: bool,
}

impl Stripe {
    /// Updates the counters for an entry that was added (1) or is being removed (-1), if it is compressed.
    #[inline]
    pub(super) fn count_frame(&mut self, word: Word, layout: Layout, change: i64) {
        if self.is_compressed(word, layout) {
            self.count_compressed(word, change);
        }
    }

    #[inline(always)]
    pub fn is_compressed(&self, word: Word, layout: Layout) -> bool {
        layout.is_collection()
            && self.frames.is_used()
            && original_length(&self.bytes_at(word)[layout.value()]).is_some()
    }

    #[inline(never)]
    fn count_compressed(&mut self, word: Word, change: i64) {
        let Some(segment) = &self.segments[word.segment() as usize] else { return };
        let bytes = &segment.run.bytes()[word.offset() as usize..];
        let frame = &bytes[Layout::read(bytes).value()];
        let Some(original) = original_length(frame) else { return };
        let stored = frame.len();

        self.frames.count(frame, change);
        let stats = &mut self.space(segment.namespace).stats.compression;
        for (total, amount) in
            [(&mut stats.items, 1), (&mut stats.original_bytes, original), (&mut stats.compressed_bytes, stored)]
        {
            let delta = change * amount as i64;
            debug_assert!(total.checked_add_signed(delta).is_some(), "a compression counter would wrap");
            *total = total.wrapping_add_signed(delta);
        }
    }

    /// Returns a namespace's counters, without its heap memory.
    pub fn counters(&self, namespace: NamespaceId) -> NamespaceCounters {
        self.spaces.get(namespace.index()).and_then(Option::as_deref).map(|space| space.stats).unwrap_or_default()
    }

    /// Returns the number of each of a namespace's segments and of its entries, oldest first in each queue.
    pub fn segments_of(&self, namespace: NamespaceId) -> Vec<(u32, u32)> {
        let Some(Some(space)) = self.spaces.get(namespace.index()) else { return Vec::new() };
        let some = |number: u32| (number != NIL).then_some(number);
        let queued = space.queues.iter().flat_map(|queue| {
            std::iter::successors(some(queue.oldest), |number| some(self.segment(*number).next)).chain(some(queue.open))
        });
        let all = space.walk.map(|walk| walk.segment).into_iter().chain(queued);
        all.map(|number| (number, self.segment(number).items)).collect()
    }

    /// Visits the keys and eligible strings among a `range` of a segment's live entries. Returns the size of the keys
    /// and values of all entries in that range.
    pub fn each_string(
        &self,
        namespace: NamespaceId,
        number: u32,
        range: Range<usize>,
        visit: &mut dyn FnMut(&[u8], StoredString),
    ) -> u64 {
        let Some(Some(segment)) = self.segments.get(number as usize) else { return 0 };

        let mut offset = 0;
        let mut index = 0;
        let mut stored = 0;
        while segment.namespace == namespace && offset < segment.len && index < range.end {
            let bytes = &segment.run.bytes()[offset as usize..];
            offset += match item::read(bytes) {
                SegmentRecord::Filler(length) => length,
                SegmentRecord::Entry(layout) if layout.is_dead() => layout.len(),
                SegmentRecord::Entry(layout) => {
                    if range.contains(&index) {
                        stored += u64::from(layout.key_len() + layout.value_len());
                        if let Some(string) = self.string_at(number, offset) {
                            visit(&bytes[layout.key()], string);
                        }
                    }
                    index += 1;
                    layout.len()
                }
            } as u32;
        }

        stored
    }

    /// Describes a live entry, if it is eligible. A string that is changed in parts is not.
    fn string_at(&self, segment: u32, offset: u32) -> Option<StoredString> {
        let bytes = &self.segment(segment).run.bytes()[offset as usize..];
        let layout = Layout::read(bytes);
        let key = &bytes[layout.key()];
        let value = &bytes[layout.value()];
        let (length, dictionary) = match layout.is_collection() {
            true => (original_length(value)?, Some(dictionary_of(value))),
            false => (is_eligible(value) && !layout.is_changed_in_parts()).then_some((value.len(), None))?,
        };

        let wanted = self.frames.dictionary_for(self.segment(segment).namespace, key);
        Some(StoredString {
            hash: self.hasher.hash(layout.database(bytes), key),
            slot: layout.slot(bytes, self.slot_of),
            segment,
            offset,
            original_bytes: length as u32,
            stored_bytes: layout.value_len(),
            is_outdated: wanted.is_some() && wanted != dictionary,
        })
    }

    /// Finds a string again. Its place may since have been given to another key, type or namespace.
    fn find_string(&self, namespace: NamespaceId, string: &StoredString) -> Option<Found> {
        let (place, word) = self.tables.find_at(self.local(string.slot), string.hash, string.segment, string.offset)?;
        let is_same =
            self.namespace_of(word) == namespace && self.string_at(string.segment, string.offset)?.hash == string.hash;
        is_same.then(|| Found { place, word, layout: Layout::read(self.bytes_at(word)) })
    }

    /// Returns a copy of a string's original bytes, unless it has moved.
    pub fn read_string(&self, namespace: NamespaceId, string: &StoredString) -> Option<Vec<u8>> {
        self.find_string(namespace, string).map(|found| self.copy_string(&found))
    }

    /// Returns a copy of a string's original bytes.
    pub fn copy_string(&self, found: &Found) -> Vec<u8> {
        let stored = &self.bytes_at(found.word)[found.layout.value()];
        if found.layout.is_collection() { self.frames.decompress(stored) } else { stored.to_vec() }
    }

    /// Compresses a string with its group's dictionary, if there is space without evicting. This is neither a change nor
    /// an access.
    pub fn recompress(&mut self, namespace: NamespaceId, string: &StoredString) {
        let Some(mut found) = self.find_string(namespace, string) else { return };
        let bytes = self.bytes_at(found.word);
        let layout = found.layout;
        let dictionary = self.frames.dictionary_for(namespace, &bytes[layout.key()]);
        let Some(frame) = dictionary.and_then(|number| self.frames.compress(number, &self.copy_string(&found))) else {
            return;
        };

        let key = bytes[layout.key()].to_vec();
        let tags = layout.tags(bytes).bytes().to_vec();
        let draft = Draft {
            database: layout.database(bytes),
            pin: item::pin_of(string.slot),
            key: &key,
            value: &frame,
            is_collection: true,
            class: layout.class(),
            grows: false,
            expires_at_ms: layout.expires_at_ms(bytes),
            used: layout.used(bytes),
            tags: Tags::of_own(&tags),
        };

        // Moving a segment's only entry frees that segment, so it may use the reserve of reclamation.
        let frees = self.segment(string.segment).items == 1 && draft.len() < layout.len();
        let need = if frees { Need::Reclaim } else { Need::Write };
        let target = self.present_target(&found);

        // The sweeper for invalidations may already have passed the new place, so a dead entry stays where it is.
        let may_move = !self.is_invalid(bytes, &layout);
        let moved = if may_move {
            self.append(namespace, target, (string.slot, string.hash), &draft, need, &mut None)
        } else {
            None
        };

        match moved {
            Some(word) => {
                self.renew_moved(word);
                // Allocating may have moved the hash table.
                let found = self.find_string(namespace, string).expect("appending removes no entry");
                self.move_word(&found, word);
            }
            None => _ = self.overwrite(string.slot, &mut found, &draft, namespace),
        }
    }

    /// Reclaims some of the dead space in a namespace's sparse segments.
    pub fn compact_sparse(&mut self, namespace: NamespaceId, now_ms: u64) {
        for _ in 0..COMPACTED_MAX / 16 {
            let space = self.space(namespace);
            if !space.sparse.is_empty() || space.walk.is_some() {
                self.reclaim(namespace, now_ms, 16, ReclaimUrgency::DeadSpace);
            }
        }
    }
}
