//! Checks the entries of a partition file against the invalidation records.
//!
//! A file contains no entry that was invalid when the file was started, so only later records apply to it. Those may
//! be in the archive by now. If they may have been discarded, the entry cannot be verified.

use super::{Invalidations, KeyHash, Validity};
use crate::tags::{TagHash, Tags, encode, with_item};
use std::sync::atomic::Ordering::Acquire;

/// The result of checking an entry from a partition file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SavedEntry {
    /// The entry may be loaded, with these encoded tags.
    Valid(Vec<u8>),
    /// One of the entry's tags has been invalidated. If a later change may remove that tag, the entry must be loaded with
    /// these encoded tags, which keep it invalid otherwise.
    TagInvalidated(Vec<u8>),
    /// The entry has been invalidated, whatever its tags.
    Invalidated,
    /// Records that could apply to the entry have been discarded.
    Unverified,
}

impl Invalidations {
    /// Checks an entry from a file that was started at the invalidation time `saved_at`. `named` holds the tags derived
    /// from the key's name. Key records apply only if `may_lack_deletions` is set.
    pub(crate) fn check_saved(
        &self,
        (slot, database, key): (u16, u16, &[u8]),
        tags: Tags<'_>,
        named: &[TagHash],
        saved_at: u64,
        may_lack_deletions: bool,
    ) -> SavedEntry {
        let own = tags.logical_time().unwrap_or(saved_at);
        let valid_at = own.max(saved_at);
        let is_tagged = tags.hashes().len() + named.len() > 0;
        let by_tags = if is_tagged { self.verdict_since(own, tags, named) } else { Validity::Lives };
        let (by_prefixes, has_active_prefix) = {
            let prefixes = self.prefixes.read();
            (prefixes.verdict(database, key, valid_at), prefixes.verdict(database, key, 0) != Validity::Lives)
        };

        let archive = self.archive.read();
        if by_prefixes == Validity::Dead
            || archive.has_prefix_of(database, key, valid_at)
            || (may_lack_deletions && archive.has_key(|| KeyHash::of(slot, database, key), saved_at))
        {
            return SavedEntry::Invalidated;
        }

        let is_unverified = valid_at < archive.prefix_floor() || (is_tagged && valid_at < self.floor.load(Acquire));
        match (by_tags, is_unverified) {
            (Validity::Dead, false) => {
                return SavedEntry::TagInvalidated(with_item(encode(own, tags.hashes()), tags.item()));
            }
            (Validity::Dead, true) => return SavedEntry::Invalidated,
            (_, true) => return SavedEntry::Unverified,
            (_, false) => {}
        }

        let checked = match () {
            // An entry gets no invalidation time that it does not need, so that it fits in the memory that it came
            // from.
            () if !is_tagged && !has_active_prefix => Vec::new(),
            // Advancing the time would undo a soft invalidation.
            () if by_tags == Validity::Stale => encode(own, tags.hashes()),
            () => encode(valid_at, tags.hashes()),
        };
        SavedEntry::Valid(with_item(checked, tags.item()))
    }

    /// Returns the invalidation time below which files must be rewritten, because records that could apply to them are
    /// about to be discarded.
    pub fn oldest_safe_file(&self) -> u64 {
        let aside_since = self.forgetting.lock().aside_since.unwrap_or(0);
        aside_since.max(self.floor.load(Acquire)).max(self.archive.read().discards_until())
    }
}
