//! Discards late fills of tagged values. Unlike the fill guard (`fills.rs`), this needs no setting.
//!
//! A tagged write answers the newest open miss of its key from the same host. It is late if one of its tags has been
//! invalidated since that miss.
//!
//! ```text
//!  miss ─ INVALIDATE ─ write                    late
//!  miss ─ INVALIDATE ─ miss ─ write             stored
//!  miss ─ INVALIDATE ─ miss ─ write ─ write     one of the two is stale, so the second removes the value
//!         INVALIDATE ──────── write             stored
//! ```
//!
//! A value that must not be evicted is never discarded. `stripe/open_misses.rs` records the misses.

use super::fills::POSSIBLY_STALE_TTL_MS;
use super::{Fill, Guard, Tagging, saves_undo};
use crate::invalidations::Validity;
use crate::stripe::Traits;
use crate::tags::{TagHash, Tags, encode};
use crate::{Class, Engine, Refused};

/// A miss that a tentative write has answered. If the write is undone, it may run again and must find the same miss.
#[derive(Clone, Copy, Debug)]
pub struct AnsweredMiss {
    slot: u16,
    id: u64,
    logical_time: u64,
}

impl Engine {
    /// Records a miss again, because the write that answered it has been undone.
    pub fn reopen_miss(&self, miss: AnsweredMiss, now_ms: u64) {
        self.lock(miss.slot).stripe.open_misses.note(miss.id, miss.logical_time, now_ms);
    }
}

impl Guard<'_> {
    /// Records that a client on `host` has missed the key with this `hash`.
    #[inline(never)]
    pub(super) fn note_open_miss(&mut self, hash: u64, host: u64, now_ms: u64) {
        let logical_time = self.stripe.invalidations().clock();
        self.stripe.open_misses.note(hash ^ host, logical_time, now_ms);
    }

    /// Returns whether the current atomic request has discarded a late fill of `key`. If it creates the key by changing
    /// that value, the result must be discarded too.
    #[inline]
    pub fn follows_late_fill(&self, database: u16, key: &[u8], now_ms: u64) -> bool {
        let is_by = |request| self.stripe.discarded.contains(request, self.hash(database, key), now_ms);
        self.stripe.discarded.has_any(now_ms) && self.stripe.current_request().is_some_and(is_by)
    }

    /// Returns `false` if the next write through this guard certainly has no tags.
    #[inline]
    pub fn may_write_tags(&self) -> bool {
        matches!(&self.tagging, Tagging::As(tags) if !tags.is_empty()) || self.stripe.has_named_tags()
    }

    /// Returns whether the string that this guard is about to write is a late fill, given the tags set on the guard.
    pub fn is_late_fill(&mut self, fill: &Fill<'_>, has_expiry: bool) -> bool {
        let Fill { database, key, now_ms, .. } = *fill;
        let given = if let Tagging::As(tags) = &self.tagging { tags.clone() } else { Vec::new() };
        let tags = Tags::of_own(&given);

        let traits = Traits { database, key, has_expiry, class: Class::Cached, tags };
        let Some((missed_at, validity)) = self.answer_miss(fill, traits) else { return false };

        // An untagged write has answered the miss without a check.
        let present = self.peek(database, key, now_ms).map(|entry| entry.tags().bytes().to_vec());
        if present.is_some_and(|tags| !self.stripe.is_tagged(database, key, Tags::of_own(&tags))) {
            return false;
        }

        if validity == Validity::Dead {
            self.stripe.stats_of(fill.namespace).invalidations += 1;
            self.note_discarded(fill);
            return true;
        }

        // With the time of its miss, the value is also subject to soft invalidations, and to any that is being recorded.
        let logical_time = missed_at.min(tags.logical_time().unwrap_or(missed_at));
        self.tagging = Tagging::As(encode(logical_time, tags.hashes()));
        false
    }

    /// Returns whether [`Guard::discard_late_fill`] would remove a value with the guard's tags, which the caller must then
    /// not write. Only a late fill answers its miss here, so the caller still checks any value that it then writes.
    pub fn refuse_late_fill(&mut self, fill: &Fill<'_>, has_expiry: bool) -> bool {
        let Fill { database, key, namespace, .. } = *fill;
        let given = if let Tagging::As(tags) = &self.tagging { tags.clone() } else { Vec::new() };
        let traits = Traits { database, key, has_expiry, class: self.class, tags: Tags::of_own(&given) };

        let is_late = self.stripe.is_tagged(database, key, traits.tags)
            && !self.stripe.must_keep(namespace, traits)
            && self.newest_miss(fill, traits.tags).is_some_and(|(_, validity)| validity != Validity::Lives);
        if is_late {
            self.answer_miss(fill, traits);
            self.stripe.stats_of(namespace).invalidations += 1;
            self.note_discarded(fill);
        }
        is_late
    }

    /// Removes the value that a refused fill would have replaced, if it may be the stale one of two racing fills.
    /// Returns whether it did.
    pub fn remove_rival_fill(&mut self, fill: &Fill<'_>) -> Result<bool, Refused> {
        let Fill { database, key, namespace, now_ms, .. } = *fill;
        let Some(entry) = self.peek(database, key, now_ms) else { return Ok(false) };
        let has_expiry = entry.expires_at_ms().is_some();
        let class = entry.class();
        let tags = entry.tags().bytes().to_vec();

        let traits = Traits { database, key, has_expiry, class, tags: Tags::of_own(&tags) };
        if !self.stripe.is_tagged(database, key, traits.tags) || self.stripe.must_keep(namespace, traits) {
            return Ok(false);
        }
        self.remove(database, key, now_ms)
    }

    /// Removes a value that has just been stored whole or has got its first tags, if it is a late fill. Returns whether
    /// it was one.
    pub fn discard_late_fill(&mut self, fill: &Fill<'_>) -> Result<bool, Refused> {
        let Fill { database, key, now_ms, .. } = *fill;
        if !self.is_stored_fill_late(fill) {
            return Ok(false);
        }

        self.note_discarded(fill);
        self.remove(database, key, now_ms)?;
        Ok(true)
    }

    /// Lets a new collection expire soon if it is a late fill. Discarding it now would leave the client's remaining
    /// steps to store a part of it.
    pub fn shorten_late_collection(&mut self, fill: &Fill<'_>) -> Result<(), Refused> {
        let Fill { database, key, now_ms, .. } = *fill;
        if !self.is_stored_fill_late(fill) {
            return Ok(());
        }

        let deadline_ms = now_ms + POSSIBLY_STALE_TTL_MS;
        let hash = self.hash(database, key);
        self.stripe.fills.set_deadline(hash, Some(deadline_ms));

        let expires_at_ms = self.peek(database, key, now_ms).and_then(|entry| entry.expires_at_ms());
        if expires_at_ms.is_none_or(|at| at > deadline_ms) {
            self.set_expiry(database, key, Some(deadline_ms), now_ms)?;
        }
        Ok(())
    }

    fn is_stored_fill_late(&mut self, fill: &Fill<'_>) -> bool {
        let Fill { database, key, now_ms, .. } = *fill;
        let Some(entry) = self.peek(database, key, now_ms) else { return false };
        let has_expiry = entry.expires_at_ms().is_some();
        let class = entry.class();
        let tags = entry.tags().bytes().to_vec();

        let traits = Traits { database, key, has_expiry, class, tags: Tags::of_own(&tags) };
        let is_late = self.answer_miss(fill, traits).is_some_and(|(_, validity)| validity != Validity::Lives);
        self.stripe.stats_of(fill.namespace).invalidations += u64::from(is_late);
        is_late
    }

    fn note_discarded(&mut self, fill: &Fill<'_>) {
        if self.stripe.is_held(self.slot)
            && let Some(request) = self.stripe.current_request()
        {
            let hash = self.hash(fill.database, fill.key);
            self.stripe.discarded.insert(request, hash, fill.now_ms);
        }
    }

    /// Matches a write to its miss. Returns the invalidation time of the miss, and the validity of a value from that
    /// time. Returns `None` if the value is untagged or protected, or if no miss is known.
    fn answer_miss(&mut self, fill: &Fill<'_>, traits: Traits<'_>) -> Option<(u64, Validity)> {
        let Fill { database, key, namespace, host, now_ms, .. } = *fill;
        if !self.stripe.is_tagged(database, key, traits.tags) {
            return None;
        }

        // The deadline of an earlier value does not apply to this one.
        let hash = self.hash(database, key);
        self.stripe.fills.set_deadline(hash, None);

        let (missed_at, validity) = self.newest_miss(fill, traits.tags)?;
        self.stripe.open_misses.answer(hash ^ host, now_ms);
        if saves_undo() {
            self.stripe.save_miss(AnsweredMiss { slot: self.slot, id: hash ^ host, logical_time: missed_at });
        }

        (!self.stripe.must_keep(namespace, traits)).then_some((missed_at, validity))
    }

    /// Returns the invalidation time of the miss that a write would answer, and the validity of a value from that time.
    fn newest_miss(&mut self, fill: &Fill<'_>, tags: Tags<'_>) -> Option<(u64, Validity)> {
        let Fill { database, key, host, now_ms, .. } = *fill;
        let hash = self.hash(database, key);
        let missed_at = self.stripe.open_misses.newest(hash ^ host, now_ms)?;

        let hashes: Vec<TagHash> = tags.hashes().collect();
        let validity = self.stripe.verdict_of(database, key, Tags::of_own(&encode(missed_at, hashes)));
        Some((missed_at, validity))
    }
}
