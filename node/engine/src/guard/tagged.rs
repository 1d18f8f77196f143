//! Guard operations on tags: attaches tags to written values and checks entries against invalidations during lookups.
//!
//! See `invalidations.rs` for invalidation records.

use super::{Guard, LookupPurpose, Tagging};
use crate::invalidations::{SavedEntry, Validity};
use crate::journal::{Cause, EntryChange, SlotRole};
use crate::stripe::Found;
use crate::tags::{TagHash, Tags, encode, with_item};
use crate::{ItemMeta, NamespaceId, Refused};

impl Guard<'_> {
    /// Attaches exactly these tags, and the current invalidation time, to later writes through this guard. By default,
    /// a write keeps the key's existing tags.
    pub fn tag(&mut self, hashes: impl IntoIterator<Item = TagHash>) {
        self.tagging = Tagging::As(self.stripe.invalidations().stamp(hashes));
    }

    /// Like [`Guard::tag`], but with the earlier invalidation time at which the value was read from its source. Returns
    /// `false` if the value has been invalidated since.
    pub fn tag_since(
        &mut self,
        (database, key): (u16, &[u8]),
        logical_time: u64,
        hashes: impl IntoIterator<Item = TagHash>,
    ) -> bool {
        let tags = encode(logical_time, hashes);
        let lives = self.stripe.verdict_of(database, key, Tags::of_own(&tags)) == Validity::Lives;
        self.tagging = Tagging::As(tags);
        lives
    }

    /// Makes later writes through this guard store no tags.
    #[inline]
    pub fn untag(&mut self) {
        self.tagging = Tagging::As(Vec::new());
    }

    /// Attaches the tags and invalidation time that the value had elsewhere to later writes through this guard.
    /// Those are new versions, so they do not get its memcached metadata.
    #[inline]
    pub fn tag_as(&mut self, tags: Tags<'_>) {
        let tags = tags.without_item();
        let tags = if tags.is_none() { Vec::new() } else { self.stripe.invalidations().admit(tags) };
        self.tagging = Tagging::As(tags);
    }

    /// Attaches the tags of an entry from another node or from a file to later writes through this guard. Unlike a new
    /// value, the entry never gets the current invalidation time.
    #[inline]
    pub fn tag_as_received(&mut self, database: u16, key: &[u8], tags: Tags<'_>) {
        self.tagging = Tagging::Untimed;
        if !tags.is_none() {
            let tags =
                self.stripe.invalidations().admit_key(database, key, tags, &self.stripe.named_tags(database, key));
            if !tags.is_empty() {
                self.tagging = Tagging::As(tags);
            }
        }
    }

    /// Makes the next string that this guard writes to `key` a memcached item. Must follow any choice of its tags.
    pub fn describe(&mut self, (database, key): (u16, &[u8]), namespace: NamespaceId, item: ItemMeta, now_ms: u64) {
        let (_, found) = self.present(database, key, now_ms);
        let tags = self.tags_beside(&found, namespace);
        self.tagging = Tagging::As(with_item(tags, Some(item)));
    }

    /// Replaces or removes the memcached metadata of a stored string, even an expired one. Its value does not change, so
    /// its lease continues.
    pub fn set_item(&mut self, database: u16, key: &[u8], item: Option<ItemMeta>, now_ms: u64) -> Result<(), Refused> {
        let hash = self.hash(database, key);
        let Some(found) = self.stripe.find(self.slot, hash, database, key) else { return Ok(()) };

        let tags = self.entry(found).tags();
        if tags.item() == item {
            return Ok(());
        }

        let tags = with_item(tags.without_item().bytes().to_vec(), item);
        self.write_tags((database, key, hash), &found, Tags::of_own(&tags), now_ms)
    }

    /// Checks an entry from a partition file that was started at the invalidation time `saved_at`.
    ///
    /// A key record cannot distinguish the invalidated value from one that was written just afterwards, so key records
    /// apply only if `may_lack_deletions` is set.
    pub fn check_saved(
        &self,
        database: u16,
        key: &[u8],
        tags: Tags<'_>,
        saved_at: u64,
        may_lack_deletions: bool,
    ) -> SavedEntry {
        let named = self.stripe.named_tags(database, key);
        self.stripe.invalidations().check_saved((self.slot, database, key), tags, &named, saved_at, may_lack_deletions)
    }

    /// Returns the encoded tags and invalidation time for a value that is about to replace `found`.
    #[inline]
    pub(super) fn tags_beside(&self, found: &Option<Found>, namespace: NamespaceId) -> Vec<u8> {
        let has_tags = match &self.tagging {
            Tagging::Untimed => return Vec::new(),
            Tagging::As(tags) => !tags.is_empty(),
            Tagging::Kept => {
                found.as_ref().is_some_and(|found| found.layout.has_tags() && !self.kept_tags(found).is_none())
            }
        };
        if has_tags || self.stripe.needs_logical_time(namespace) {
            self.tags_and_logical_time(found)
        } else {
            Vec::new()
        }
    }

    /// Returns the tags that a value inherits from the one that it replaces.
    pub(super) fn kept_tags(&self, found: &Found) -> Tags<'_> {
        found.layout.tags(self.stripe.bytes_at(found.word)).without_item()
    }

    fn tags_and_logical_time(&self, found: &Option<Found>) -> Vec<u8> {
        let tags = match (&self.tagging, found) {
            (Tagging::As(tags), _) => tags.clone(),
            (Tagging::Kept, Some(found)) => self.kept_tags(found).bytes().to_vec(),
            (Tagging::Kept, None) | (Tagging::Untimed, _) => Vec::new(),
        };
        // Some invalidations apply to untagged entries too. The invalidation time shows that this entry was written
        // after them.
        if tags.is_empty() && self.counts() == 1 { self.stripe.invalidations().stamp([]) } else { tags }
    }

    /// Returns an entry's tags and invalidation time in their stored encoding. Empty if there are none or the key does
    /// not exist.
    pub fn tags(&mut self, database: u16, key: &[u8], now_ms: u64) -> Vec<u8> {
        self.peek(database, key, now_ms).map(|entry| entry.tags().bytes().to_vec()).unwrap_or_default()
    }

    /// Returns the tags of a live entry, including those derived from its key name.
    fn all_tags(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<Vec<TagHash>> {
        let mut tags: Vec<TagHash> = self.peek(database, key, now_ms)?.tags().hashes().collect();
        tags.extend(self.stripe.named_tags(database, key));
        Some(tags)
    }

    /// Returns the latest invalidation time at which a live entry is known to be valid, and all its tags. Any
    /// invalidation of the entry that is still in progress will have a later time.
    pub fn verified_tags(&mut self, database: u16, key: &[u8], now_ms: u64) -> Option<(u64, Vec<TagHash>)> {
        let tags = self.all_tags(database, key, now_ms)?;
        let logical_time = self.stripe.invalidations().settled_clock_of(database, key, &tags);
        // Check again, because a record up to that time may have arrived since the first lookup.
        self.peek(database, key, now_ms).map(|_| (logical_time, tags))
    }

    /// Replaces an entry's tags and advances its invalidation time. Returns `false` if the key does not exist. Does not
    /// count as an access.
    pub fn set_tags(
        &mut self,
        database: u16,
        key: &[u8],
        hashes: impl IntoIterator<Item = TagHash>,
        now_ms: u64,
    ) -> Result<bool, Refused> {
        let Some((logical_time, _)) = self.verified_tags(database, key, now_ms) else { return Ok(false) };
        let item = self.peek(database, key, now_ms).and_then(|entry| entry.tags().item());
        let tags = with_item(encode(logical_time, hashes), item);
        self.set_tags_as(database, key, Tags::of_own(&tags), now_ms)
    }

    /// Like [`Guard::set_tags`], but takes the invalidation time and the memcached metadata from `tags`.
    pub fn set_tags_as(&mut self, database: u16, key: &[u8], tags: Tags<'_>, now_ms: u64) -> Result<bool, Refused> {
        let (hash, Some(found)) = self.present(database, key, now_ms) else { return Ok(false) };
        self.write_tags((database, key, hash), &found, tags, now_ms)?;
        Ok(true)
    }

    fn write_tags(
        &mut self,
        (database, key, hash): (u16, &[u8], u64),
        found: &Found,
        tags: Tags<'_>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        self.save_entry((database, key, hash), found)?;
        if self.stripe.begin_change(self.slot) {
            let namespace = self.stripe.namespace_of(found.word);
            if !self.stripe.record(self.slot, EntryChange::Tags { database, key, hash, tags, namespace }) {
                return Err(Refused::Journal);
            }
        }
        let expires_at_ms = found.layout.expires_at_ms(self.stripe.bytes_at(found.word));
        self.rewrite((database, key, hash), found, expires_at_ms, tags, now_ms);
        Ok(())
    }

    /// Returns whether `key` has an entry that must not be served, because this node may have missed its invalidation.
    ///
    /// Lookups still find such an entry. The caller refuses the request instead, so that it never runs as if the key
    /// were absent.
    pub fn is_hidden(&mut self, database: u16, key: &[u8]) -> bool {
        let hash = self.hash(database, key);
        let Some(found) = self.stripe.find(self.slot, hash, database, key) else { return false };

        let bytes = self.stripe.bytes_at(found.word);
        self.stripe.is_hidden(bytes, &found.layout) && !self.stripe.is_dead(bytes, &found.layout)
    }

    /// Checks an entry against the invalidation records. Returns its current location if the lookup should continue, or
    /// else the final lookup result.
    ///
    /// A soft-invalidated entry has its expiry set to now.
    #[cold]
    pub(super) fn check_invalidations(
        &mut self,
        (database, key, hash): (u16, &[u8], u64),
        found: Found,
        now_ms: u64,
        purpose: LookupPurpose,
    ) -> Result<Found, (u64, Option<Found>, bool)> {
        let bytes = self.stripe.bytes_at(found.word);
        // Only a write needs an entry that is stored but invisible.
        let there = (purpose == LookupPurpose::Change).then_some(found);
        let expires_at_ms = found.layout.expires_at_ms(bytes);
        match self.stripe.verdict(bytes, &found.layout) {
            Validity::Lives => {
                self.stripe.renew_moved(found.word);
                Ok(found)
            }
            Validity::Stale if expires_at_ms <= now_ms => Ok(found),
            Validity::Stale if self.stripe.may_be_retagged(self.slot, found.word) => Err((hash, there, false)),
            Validity::Stale if self.stripe.role(self.slot) != SlotRole::Kept => {
                let written = self.write_expiry((database, key, hash), &found, Some(now_ms), now_ms);
                self.stripe.leases.end(hash);
                let found = written.ok().and_then(|()| self.stripe.find(self.slot, hash, database, key));
                found.ok_or((hash, there, false))
            }
            Validity::Dead if self.stripe.may_go(self.slot, hash, found.word, Cause::Invalidated) => {
                self.stripe.count_gone(self.slot, hash, found.word, Cause::Invalidated);
                self.stripe.leases.end(hash);
                self.stripe.remove(self.slot, &found);
                Err((hash, None, false))
            }
            _ => Err((hash, there, false)),
        }
    }
}
