//! The fill guard: stale-write protection for cache-aside clients.
//!
//! A client misses and reads its data source. The source then changes and the key is invalidated, after which the
//! client writes the old value. To detect this race, a write that follows a miss (a *fill*) is treated as being as old
//! as that miss.
//!
//! ```text
//!  miss ─ miss ─ INVALIDATE ─ write     stale, whichever miss it follows: not stored
//!  miss ─ INVALIDATE ─ miss ─ write     possibly stale: stored for 2 s
//!         INVALIDATE ─ miss ─ write     fresh
//!         INVALIDATE ──────── write     no miss recorded on this node: stored for 2 s
//! ```
//!
//! Dropping every possibly stale value would keep a hot key out of the cache. `stripe/fills.rs` records the misses and
//! deletions.

use super::{EntryRef, Guard, Tagging};
use crate::invalidations::Validity;
use crate::stripe::{KeyMisses, Moment, Stamp};
use crate::tags::{TagHash, Tags, encode};
use crate::{NamespaceId, Refused};

/// TTL of a value that may have been computed before an invalidation.
pub(super) const POSSIBLY_STALE_TTL_MS: u64 = 2_000;

/// A client's read or write of a key, and the stale-write protection of its namespace.
#[derive(Clone, Copy, Debug)]
pub struct Fill<'a> {
    /// The key's database.
    pub database: u16,
    /// The key being read or written.
    pub key: &'a [u8],
    /// The key's namespace.
    pub namespace: NamespaceId,
    /// Hash of the client's address, without the port: the miss and the write may use different connections of a pool.
    pub host: u64,
    /// Maximum time between a miss and its write, in milliseconds. 0 disables the fill guard.
    pub window_ms: u64,
    /// The source lag window: milliseconds after an invalidation during which the data source may still return the old
    /// value.
    pub settle_ms: u64,
    /// The current time in Unix milliseconds.
    pub now_ms: u64,
}

impl Guard<'_> {
    /// Completes a read that was just performed. Returns the entry again after a hit, or records the miss.
    pub fn hit_or_note_miss(&mut self, fill: &Fill<'_>, is_hit: bool) -> Option<EntryRef<'_>> {
        let hash = self.hash(fill.database, fill.key);
        if is_hit {
            return self.stripe.find(self.slot, hash, fill.database, fill.key).map(|found| self.readable(found));
        }
        if fill.window_ms > 0 {
            let logical_time = self.stripe.invalidations().clock();
            self.stripe.fills.note_miss(hash, fill.host, logical_time, fill.window_ms, fill.now_ms);
        } else {
            self.note_open_miss(hash, fill.host, fill.now_ms);
        }
        None
    }

    /// Records that a client deleted or soft-invalidated the key, whether or not the key existed.
    pub fn note_deletion(&mut self, fill: &Fill<'_>, is_soft: bool) {
        let hash = self.hash(fill.database, fill.key);
        self.stripe.fills.note_deletion(hash, is_soft, fill.now_ms);
    }

    /// Records that another process served this slot until now, so that earlier deletions are unknown here.
    pub fn note_takeover(&mut self, now_ms: u64) {
        self.stripe.fills.note_takeover(self.slot, now_ms);
    }

    /// Checks whether the string that this guard is about to write may be stale, using the tags set on the guard.
    ///
    /// Returns the latest time at which the value must expire: `now_ms` if it is known to be stale, or `None` if it is
    /// fresh.
    pub fn check_fill(&mut self, fill: &Fill<'_>) -> Option<u64> {
        let hash = self.hash(fill.database, fill.key);
        let given = if let Tagging::As(tags) = &self.tagging { Tags::of_own(tags) } else { Tags::NONE };
        let given_time = given.logical_time();
        let tags: Vec<TagHash> = given.hashes().collect();

        let misses = self.stripe.fills.resolve_miss(hash, fill.host, fill.window_ms, fill.now_ms);
        if let Some(KeyMisses { newest, .. }) = misses
            && (self.stripe.fills.was_deleted_since(hash, newest.stamp)
                || self.verdict_since(fill, &tags, newest) == Validity::Dead)
        {
            self.stripe.stats_of(fill.namespace).invalidations += 1;
            return Some(fill.now_ms);
        }

        let begun = self.earliest_start(fill, misses);
        let deadline_ms = self.deadline(fill, begun, |since| {
            self.verdict_since(fill, &tags, since) != Validity::Lives
                || self.stripe.fills.may_be_deleted_since(self.slot, hash, since.stamp)
                || (misses.is_some() && self.stripe.fills.was_flushed_since(begun.stamp))
        });
        self.stripe.fills.set_deadline(hash, deadline_ms);

        // Give the value the invalidation time of its miss, so that an invalidation that is being recorded concurrently
        // still applies to it.
        if let Some(misses) = misses.filter(|_| !tags.is_empty() || self.stripe.needs_logical_time(fill.namespace)) {
            let logical_time = if deadline_ms.is_some() { misses.newest.logical_time } else { begun.logical_time };
            self.tagging = Tagging::As(encode(logical_time.min(given_time.unwrap_or(logical_time)), tags));
        }

        deadline_ms
    }

    /// Shortens the TTL of a possibly stale value that is written in several steps: a collection that was just created
    /// (`is_new`), or a value that was just tagged.
    ///
    /// The value is never dropped, because the remaining steps would then store only part of it. Deletions are ignored,
    /// because clients delete a collection before they rebuild it.
    pub fn check_stored_fill(&mut self, fill: &Fill<'_>, is_new: bool) -> Result<(), Refused> {
        let Fill { database, key, host, window_ms, now_ms, .. } = *fill;
        let hash = self.hash(database, key);
        let Some(entry) = self.peek(database, key, now_ms) else { return Ok(()) };
        let expires_at_ms = entry.expires_at_ms();
        let tags: Vec<TagHash> = entry.tags().hashes().collect();

        let misses = match is_new {
            true => self.stripe.fills.resolve_miss(hash, host, window_ms, now_ms),
            false => self.stripe.fills.misses(hash, host, window_ms, now_ms),
        };
        let begun = self.earliest_start(fill, misses);
        let deadline_ms = self.deadline(fill, begun, |since| self.verdict_since(fill, &tags, since) != Validity::Lives);

        if is_new || deadline_ms.is_some() {
            self.stripe.fills.set_deadline(hash, deadline_ms);
        }
        if deadline_ms.is_some_and(|deadline_ms| expires_at_ms.is_none_or(|at| at > deadline_ms)) {
            self.set_expiry(database, key, deadline_ms, now_ms)?;
        }

        Ok(())
    }

    /// Returns the latest time at which the key's current value must expire, regardless of any TTL that a client sets.
    pub fn fill_deadline(&self, database: u16, key: &[u8], now_ms: u64) -> Option<u64> {
        self.stripe.fills.deadline(self.hash(database, key), now_ms)
    }

    /// Returns the earliest moment at which the client may have started to compute the value.
    fn earliest_start(&self, fill: &Fill<'_>, misses: Option<KeyMisses>) -> Moment {
        let horizon_ms = fill.now_ms.saturating_sub(fill.window_ms);
        match misses {
            Some(KeyMisses { oldest, .. }) if oldest.stamp.ms() >= horizon_ms => oldest,
            _ => self.moment_at(horizon_ms),
        }
    }

    fn deadline(&self, fill: &Fill<'_>, begun: Moment, has_changed: impl Fn(Moment) -> bool) -> Option<u64> {
        let is_possibly_stale = fill.window_ms > 0 && has_changed(begun);
        let is_unsettled =
            fill.settle_ms > 0 && has_changed(self.moment_at(begun.stamp.ms().saturating_sub(fill.settle_ms)));
        let lifetimes = [is_possibly_stale.then_some(POSSIBLY_STALE_TTL_MS), is_unsettled.then_some(fill.settle_ms)];
        lifetimes.into_iter().flatten().min().map(|lifetime_ms| fill.now_ms + lifetime_ms)
    }

    fn moment_at(&self, ms: u64) -> Moment {
        Moment { stamp: Stamp::at(ms), logical_time: self.stripe.invalidations().logical_time_before(ms) }
    }

    fn verdict_since(&self, fill: &Fill<'_>, tags: &[TagHash], since: Moment) -> Validity {
        self.stripe.verdict_of(fill.database, fill.key, Tags::of_own(&encode(since.logical_time, tags.iter().copied())))
    }
}
