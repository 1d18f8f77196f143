//! The invalidation sweep, which removes invalidated entries in the background.
//!
//! A pass visits the entries that have an invalidation time, or all entries while invalidations can affect untagged
//! ones. Before old invalidation records are discarded, it also advances the invalidation time of valid entries. See
//! `invalidations.rs` for the records.
//!
//! A pass may miss an entry that moves while it runs, so lookups and compaction advance the entries that they touch.

use super::*;
use crate::invalidations::Validity;
use crate::tags::Tags;

/// Pause after a pass, as a multiple of its duration. There is no pause if the pass removed most of the entries that it
/// checked.
const IDLE_FACTOR: u64 = 9;

/// Interval between passes when there are no new invalidations. Prefix records can only be retired after a pass.
const RESWEEP_INTERVAL_MS: u64 = 60_000;

/// Progress of the invalidation sweep.
#[derive(Debug, Default)]
pub(super) struct Pass {
    /// The next segment and offset to visit, or `None` if no pass is in progress.
    at: Option<(u32, u32)>,
    /// The value of [`Invalidations::puts`] when the pass began.
    puts: u64,
    renews_to: Option<u64>,
    begun_ms: u64,
    ended_ms: u64,
    /// Number of entries removed, minus the number found valid.
    gain: i64,
}

impl Stripe {
    pub fn set_named_tags(&mut self, named: Option<Arc<NamedTags>>) {
        self.named_tags = named;
        // Existing entries may now match earlier invalidations.
        self.sweep_invalid_again();
    }

    /// Schedules another pass, even if there are no new invalidations.
    pub fn sweep_invalid_again(&mut self) {
        self.invalid.puts = u64::MAX;
    }

    /// Returns whether invalidations can affect entries that have no tags and no invalidation time.
    #[inline]
    pub fn affects_all_entries(&self) -> bool {
        self.named_tags.is_some() || self.invalidations.has_prefixes()
    }

    /// Returns whether entries written to `namespace` need an invalidation time even if they have no tags.
    #[inline]
    pub fn needs_logical_time(&self, namespace: NamespaceId) -> bool {
        self.invalidations.has_prefixes() || self.named_tags.as_ref().is_some_and(|named| named.has(namespace))
    }

    pub fn named_tags(&self, database: u16, key: &[u8]) -> Vec<TagHash> {
        self.named_tags.as_ref().map(|named| named.of(database, key)).unwrap_or_default()
    }

    /// Returns the validity of an entry according to the invalidation records.
    #[inline]
    pub fn verdict(&self, bytes: &[u8], layout: &Layout) -> Validity {
        if !layout.has_tags() && !self.affects_all_entries() {
            return Validity::Lives;
        }
        self.verdict_of(layout.database(bytes), &bytes[layout.key()], layout.tags(bytes))
    }

    /// Returns the validity that an entry with this key and these tags would have.
    pub fn verdict_of(&self, database: u16, key: &[u8], tags: Tags<'_>) -> Validity {
        self.invalidations.verdict(database, key, tags, &self.named_tags(database, key))
    }

    #[inline]
    pub fn is_dead(&self, bytes: &[u8], layout: &Layout) -> bool {
        self.verdict(bytes, layout) == Validity::Dead
    }

    /// Returns whether an invalid entry must stay as it is, because its slot is being loaded and a later change may remove
    /// the tag that makes it invalid.
    #[cold]
    pub fn may_be_retagged(&self, slot: u16, word: Word) -> bool {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let by_prefixes =
            || self.invalidations.verdict_of_prefixes(layout.database(bytes), &bytes[layout.key()], layout.tags(bytes));

        self.is_loading(slot) && by_prefixes() == Validity::Lives
    }

    /// Returns whether an entry is tagged and must be hidden, because this node may have missed invalidations.
    pub fn is_hidden(&self, bytes: &[u8], layout: &Layout) -> bool {
        let is_tagged = || layout.tags(bytes).hashes().len() > 0;
        self.invalidations.hides()
            && (is_tagged() || !self.named_tags(layout.database(bytes), &bytes[layout.key()]).is_empty())
    }

    /// Returns whether an entry is invalidated or soft-invalidated.
    #[inline]
    pub fn is_invalid(&self, bytes: &[u8], layout: &Layout) -> bool {
        self.verdict(bytes, layout) != Validity::Lives
    }

    #[inline]
    pub fn invalidations(&self) -> &Invalidations {
        &self.invalidations
    }

    /// Flags the segment for the invalidation sweep if the entry at `word` has an invalidation time.
    pub(super) fn note_tags(&mut self, word: Word) {
        if Layout::read(self.bytes_at(word)).has_tags() {
            self.segment_mut(word.segment()).has_tags = true;
        }
    }

    /// Counts an invalid entry that is about to be removed as lost, if no record applies to it.
    pub(super) fn note_invalid_removal(&self, word: Word) {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let database = layout.database(bytes);
        let key = &bytes[layout.key()];
        self.invalidations.note_removal(database, key, layout.tags(bytes), &self.named_tags(database, key));
    }

    /// Advances the invalidation time of an entry that has moved or is about to, because the current pass may already
    /// be past its new location.
    #[inline]
    pub fn renew_moved(&mut self, word: Word) {
        if let Some(logical_time) = self.invalid.renews_to {
            self.renew(word, logical_time);
        }
    }

    fn renew(&mut self, word: Word, logical_time: u64) {
        let bytes = self.bytes_at(word);
        let layout = Layout::read(bytes);
        let is_older = layout.tags(bytes).logical_time().is_some_and(|of_entry| of_entry < logical_time);
        if is_older && self.verdict(bytes, &layout) == Validity::Lives {
            layout.set_logical_time(self.bytes_at_mut(word), logical_time);
        }
    }

    fn begins_pass(&mut self, now_ms: u64) -> bool {
        let puts = self.invalidations.puts();
        let took_ms = self.invalid.ended_ms.saturating_sub(self.invalid.begun_ms);
        let idle_ms = now_ms.saturating_sub(self.invalid.ended_ms);
        let is_due = match puts == self.invalid.puts {
            true => self.affects_all_entries() && idle_ms >= RESWEEP_INTERVAL_MS,
            false => self.invalid.gain > 0 || idle_ms >= took_ms * IDLE_FACTOR,
        };

        if is_due {
            let renews_to = self.invalidations.renews_to();
            self.invalid = Pass { at: Some((1, 0)), puts, renews_to, begun_ms: now_ms, ended_ms: now_ms, gain: 0 };
        }
        is_due
    }

    /// Removes invalidated entries, visiting at most `max`. Returns the number removed, and whether all due work is
    /// done.
    pub fn sweep_invalid(&mut self, now_ms: u64, max: usize) -> (usize, bool) {
        if self.invalid.at.is_none() && !self.begins_pass(now_ms) {
            return (0, true);
        }

        let mut visited = 0;
        let mut dropped = 0;
        let checks_all = self.affects_all_entries();
        while let Some((number, at)) = self.invalid.at {
            if visited >= max {
                return (dropped, false);
            }
            visited += 1;

            let of_number = self.segments.get(number as usize);
            let Some(segment) = of_number else { break };
            let Some(segment) = segment.as_ref().filter(|s| at < s.len && (s.has_tags || checks_all)) else {
                self.invalid.at = Some((number + 1, 0));
                continue;
            };

            let bytes = &segment.run.bytes()[at as usize..];
            let layout = match item::read(bytes) {
                SegmentRecord::Filler(length) => {
                    self.invalid.at = Some((number, at + length as u32));
                    continue;
                }
                SegmentRecord::Entry(layout) => layout,
            };

            // Advance first: removing the entry may free its segment, and the segment number may be reused.
            self.invalid.at = Some((number, at + layout.len() as u32));
            if layout.is_dead() || (!layout.has_tags() && !checks_all) {
                continue;
            }

            let database = layout.database(bytes);
            let key = &bytes[layout.key()];
            let hash = self.hasher.hash(database, key);
            let slot = layout.slot(bytes, self.slot_of);
            let verdict = self.verdict(bytes, &layout);
            let expires_at_ms = layout.expires_at_ms(bytes);
            if verdict == Validity::Stale && expires_at_ms > now_ms && self.role(slot) != SlotRole::Kept {
                // The next lookup sets its expiry to now.
                let key = key.to_vec();
                self.due_stale.push((slot, database, key));
                continue;
            }

            let Some((place, word)) = self.tables.find_at(self.local(slot), hash, number, at) else { continue };
            if verdict != Validity::Dead {
                self.invalid.gain -= 1;
                if let Some(logical_time) = self.invalid.renews_to {
                    self.renew(word, logical_time);
                }
            } else if self.may_go(slot, hash, word, Cause::Invalidated) {
                // A removal costs more than a visit.
                visited += 3;
                dropped += 1;
                self.invalid.gain += 1;
                self.count_gone(slot, hash, word, Cause::Invalidated);
                self.remove(slot, &Found { place, word, layout });
            } else if self.role(slot) != SlotRole::Kept {
                // Entries stay while the slot is being handed over or loaded, so retry in another pass.
                self.sweep_invalid_again();
            }
        }

        let Pass { renews_to, begun_ms, .. } = self.invalid;
        self.invalid.at = None;
        self.invalid.renews_to = None;
        self.invalid.ended_ms = now_ms;
        self.invalidations.passed(self.number, renews_to, begun_ms, now_ms);
        (dropped, true)
    }
}
