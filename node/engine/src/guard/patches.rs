//! Guard operations that make and apply changes relative to an entry's previous value: patches and truncations.

use super::{Guard, Tagging};
use crate::item::Draft;
use crate::stripe::Found;
use crate::{Class, NamespaceId, Patch, Refused, ValueRef};

impl Guard<'_> {
    /// Applies a patch from another node or a file. Returns `false`, and changes nothing, if the key has a value other
    /// than the block that the patch was made from. A missing key stays missing.
    pub fn patch(&mut self, database: u16, key: &[u8], patch: Patch<'_>, now_ms: u64) -> Result<bool, Refused> {
        let Some(found) = self.stripe.find(self.slot, self.hash(database, key), database, key) else { return Ok(true) };
        let ValueRef::Packed(old) = self.entry(found).value else { return Ok(false) };
        let Some(new) = patch.apply(old) else { return Ok(false) };

        self.replace_value((database, key), found, ValueRef::Packed(&new), now_ms)?;
        Ok(true)
    }

    /// Shortens a string to `length` bytes by copying them, and gives it `class` if that is known. Does nothing unless
    /// the key has a string that differs in either.
    pub fn truncate(
        &mut self,
        (database, key): (u16, &[u8]),
        length: u64,
        class: Option<Class>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let Some(found) = self.stripe.find(self.slot, self.hash(database, key), database, key) else { return Ok(()) };
        self.class = class.unwrap_or(found.layout.class());

        let value = self.entry(found).value;
        let is_same = value.bytes() <= length && self.class == found.layout.class();
        if is_same || !matches!(value, ValueRef::String(_) | ValueRef::Compressed(_)) {
            return Ok(());
        }

        let mut text = self.stripe.copy_string(&found);
        text.truncate(length as usize);
        self.replace_value((database, key), found, ValueRef::String(&text), now_ms)
    }

    /// Returns the patch that turns the entry `found` into `draft`, if the journal can use one.
    pub(super) fn patch_for<'d>(&self, found: Found, draft: &Draft<'d>, namespace: NamespaceId) -> Option<Patch<'d>> {
        let entry = self.entry(found);
        let ValueRef::Packed(old) = entry.value else { return None };

        let is_same_entry = self.stripe.namespace_of(found.word) == namespace && entry.tags() == draft.tags;
        if is_same_entry { Patch::between(old, draft.value) } else { None }
    }

    /// Stores `value` with the expiry, namespace, tags and invalidation time of `found`.
    fn replace_value(
        &mut self,
        (database, key): (u16, &[u8]),
        found: Found,
        value: ValueRef<'_>,
        now_ms: u64,
    ) -> Result<(), Refused> {
        let entry = self.entry(found);
        let expires_at_ms = entry.expires_at_ms();
        let tags = entry.tags().bytes().to_vec();
        let namespace = self.stripe.namespace_of(found.word);

        self.tagging = if tags.is_empty() { Tagging::Untimed } else { Tagging::As(tags) };
        self.set(database, key, value, expires_at_ms, namespace, now_ms)
    }
}
