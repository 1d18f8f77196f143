//! What marks ended goes: a pass over the entries that have an era, or over all while marks may concern any. It also gives living
//! entries a new era when old marks are to be forgotten. What marks are is in `invalidations.rs`.
//!
//! An entry that is moved while a pass is under way may be missed. Then it goes with the next pass, or, if it is older than marks that are
//! forgotten, it is lost. An old value is never shown for that.

use super::*;
use crate::invalidations::Validity;
use crate::tags::Tags;

/// After a pass the next one may begin when so many times as long as it took are over, unless it dropped most of what it saw.
const IDLE_FACTOR: u64 = 9;

/// How soon the next one begins at most without new marks: old ones of beginnings of keys wait to be forgotten.
const RESWEEP_INTERVAL_MS: u64 = 60_000;

/// How far the pass is.
#[derive(Debug, Default)]
pub(super) struct Pass {
    /// None: no pass is under way.
    at: Option<(u32, u32)>,
    /// What [`Invalidations::puts`] said when it began.
    puts: u64,
    renews_to: Option<u64>,
    begun_ms: u64,
    ended_ms: u64,
    /// Entries that it dropped, less those that it found living.
    gain: i64,
}

impl Stripe {
    pub fn set_named_tags(&mut self, named: Option<Arc<NamedTags>>) {
        self.named_tags = named;
        // What is there already may have been invalidated before.
        self.sweep_invalid_again();
    }

    /// Has another pass follow, although there is no new mark.
    pub fn sweep_invalid_again(&mut self) {
        self.invalid.puts = u64::MAX;
    }

    /// Whether marks may concern entries that have neither tags nor an era.
    #[inline]
    pub fn affects_all_entries(&self) -> bool {
        self.named_tags.is_some() || self.invalidations.has_prefixes()
    }

    /// Whether what is written into a namespace needs an era, whatever tags it has.
    #[inline]
    pub fn needs_logical_time(&self, namespace: NamespaceId) -> bool {
        self.invalidations.has_prefixes() || self.named_tags.as_ref().is_some_and(|named| named.has(namespace))
    }

    pub fn named_tags(&self, database: u16, key: &[u8]) -> Vec<TagHash> {
        self.named_tags.as_ref().map(|named| named.of(database, key)).unwrap_or_default()
    }

    /// What marks make of an entry.
    #[inline]
    pub fn verdict(&self, bytes: &[u8], layout: &Layout) -> Validity {
        if !layout.has_tags() && !self.affects_all_entries() {
            return Validity::Lives;
        }
        self.verdict_of(layout.database(bytes), &bytes[layout.key()], layout.tags(bytes))
    }

    /// What they would make of an entry with these tags.
    pub fn verdict_of(&self, database: u16, key: &[u8], tags: Tags<'_>) -> Validity {
        self.invalidations.verdict(database, key, tags, &self.named_tags(database, key))
    }

    #[inline]
    pub fn is_dead(&self, bytes: &[u8], layout: &Layout) -> bool {
        self.verdict(bytes, layout) == Validity::Dead
    }

    /// Whether an entry is not to be shown now, since marks may be missing.
    pub fn is_hidden(&self, bytes: &[u8], layout: &Layout) -> bool {
        let is_tagged = || layout.tags(bytes).hashes().len() > 0;
        self.invalidations.hides()
            && (is_tagged() || !self.named_tags(layout.database(bytes), &bytes[layout.key()]).is_empty())
    }

    /// Whether marks leave nothing of an entry to be seen now.
    #[inline]
    pub fn is_invalid(&self, bytes: &[u8], layout: &Layout) -> bool {
        (layout.has_tags() || self.affects_all_entries())
            && (self.verdict(bytes, layout) != Validity::Lives || self.is_hidden(bytes, layout))
    }

    #[inline]
    pub fn invalidations(&self) -> &Invalidations {
        &self.invalidations
    }

    /// An entry that was appended to a segment may have tags.
    pub(super) fn note_tags(&mut self, word: Word) {
        if Layout::read(self.bytes_at(word)).has_tags() {
            self.segment_mut(word.segment()).has_tags = true;
        }
    }

    /// Gives an entry that was moved the era that its place may have been passed with.
    pub(super) fn renew_moved(&mut self, word: Word) {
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
        let (puts, took_ms) = (self.invalidations.puts(), self.invalid.ended_ms.saturating_sub(self.invalid.begun_ms));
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

    /// Drops entries that marks ended, looking at no more than `max`; (dropped, nothing is left to be looked at now).
    pub fn sweep_invalid(&mut self, now_ms: u64, max: usize) -> (usize, bool) {
        let (mut visited, mut dropped) = (0, 0);
        if self.invalid.at.is_none() && !self.begins_pass(now_ms) {
            return (0, true);
        }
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
            // Dropping the entry may free its segment, and another may begin under its number.
            self.invalid.at = Some((number, at + layout.len() as u32));
            if layout.is_dead() || !layout.has_tags() && !checks_all {
                continue;
            }
            let (database, key) = (layout.database(bytes), &bytes[layout.key()]);
            let (hash, slot) = (self.hasher.hash(database, key), (self.slot_of)(database, key));
            let (verdict, expires_at_ms) = (self.verdict(bytes, &layout), layout.expires_at_ms(bytes));
            if verdict == Validity::Stale && expires_at_ms > now_ms && self.role(slot) != SlotRole::Kept {
                // Its time is over once it is looked at.
                let key = key.to_vec();
                self.due_fields.push((slot, database, key));
                continue;
            }
            let Some((place, word)) = self.tables.find_at(self.local(slot), hash, number, at) else { continue };
            if verdict != Validity::Dead {
                self.invalid.gain -= 1;
                if let Some(logical_time) = self.invalid.renews_to {
                    self.renew(word, logical_time);
                }
            } else if self.may_go(slot, hash, word, Cause::Invalidated) {
                // Dropping costs more than looking.
                visited += 3;
                dropped += 1;
                self.invalid.gain += 1;
                self.count_gone(slot, hash, word, Cause::Invalidated);
                self.remove(slot, &Found { place, word, layout });
            } else if self.role(slot) != SlotRole::Kept {
                // The log takes nothing while the slot changes hands.
                self.sweep_invalid_again();
            }
        }
        let Pass { renews_to, begun_ms, .. } = self.invalid;
        (self.invalid.at, self.invalid.renews_to, self.invalid.ended_ms) = (None, None, now_ms);
        self.invalidations.passed(self.number, renews_to, begun_ms, now_ms);
        (dropped, true)
    }
}
