//! Applies the effects of release 0.3.0, which stores a memcached item's metadata in a second entry, a [`Note`].
//!
//! Those effects come from older files, and from every node until the cluster has reached level 11. They are recognized
//! by strings that have no class. A note becomes the metadata of its key's entry, if that has the value that the note was
//! made for. Otherwise the note waits here, because a scan emits the two in any order, and a rollback restores only the
//! value.
//!
//! The opposite translation is in `walk.rs` and in the engine's `stripe/notes.rs`.

use super::apply::Applier;
use super::effect::Effect;
use dcache_engine::{NOTES_DATABASE, Note, Tags};
use std::collections::BTreeMap;

/// One partition's notes that match no stored value.
#[derive(Debug, Default)]
pub(super) struct Notes {
    waiting: BTreeMap<Vec<u8>, Note>,
    /// Whether the last string had no class.
    is_in_use: bool,
}

impl Notes {
    /// Returns whether `effect` may have been written for release 0.3.0.
    #[inline]
    pub fn may_concern(&mut self, effect: &Effect<'_>, shares_classes: bool) -> bool {
        let (Effect::Set { class, .. } | Effect::Part { class, .. }) = effect else {
            return self.is_in_use || !shares_classes || effect.place().is_some_and(|place| place.0 == NOTES_DATABASE);
        };

        if self.is_in_use && class.is_some() {
            self.waiting.clear();
        }
        self.is_in_use = class.is_none();
        self.is_in_use || effect.place().is_some_and(|place| place.0 == NOTES_DATABASE)
    }
}

impl Applier<'_> {
    /// Like [`Applier::store_entry`], for an effect of release 0.3.0.
    #[cold]
    pub(super) fn store_with_notes(&mut self, (tags, effect): (Tags<'_>, Effect<'_>)) -> bool {
        match (effect, effect.place()) {
            (Effect::Set { value, .. }, Some((NOTES_DATABASE, slot, key))) => {
                self.set_note(slot, key, Note::decode(value));
                true
            }
            (Effect::Remove { .. }, Some((NOTES_DATABASE, slot, key))) => {
                self.set_note(slot, key, None);
                true
            }
            (Effect::Clear { database: None | Some(0 | NOTES_DATABASE) }, _) => {
                self.stagings.notes.waiting.clear();
                self.store_entry((tags, effect))
            }
            (Effect::Part { .. }, _) if !effect.ends_value() => self.store_entry((tags, effect)),
            (_, Some((0, slot, key))) => {
                let note = self.stored_note(slot, key).or_else(|| self.stagings.notes.waiting.remove(key));
                let is_stored = self.store_entry((tags, effect));

                if note.is_some() && self.stored_note(slot, key).is_none() {
                    self.set_note(slot, key, note);
                }
                is_stored
            }
            _ => self.store_entry((tags, effect)),
        }
    }

    /// Returns the metadata of a key's entry as a note.
    fn stored_note(&self, slot: u16, key: &[u8]) -> Option<Note> {
        let mut guard = self.engine.lock(slot);
        // Peek as of time 0, because a later effect may extend the TTL.
        let entry = guard.peek_held(0, key, 0)?;

        Some(Note::new(entry.tags().item()?, entry.value().as_string()?))
    }

    /// Replaces or removes a key's note.
    fn set_note(&mut self, slot: u16, key: &[u8], note: Option<Note>) {
        let mut guard = self.engine.lock(slot);
        let value = guard.peek_held(0, key, 0).and_then(|entry| entry.value().as_string());
        let item = note.filter(|note| value.is_some_and(|value| note.is_for(value))).map(|note| note.item);

        // The key may be missing, as for any other effect.
        let _ = guard.set_item(0, key, item, self.now_ms);

        let waiting = &mut self.stagings.notes.waiting;
        match note.filter(|_| item.is_none()) {
            Some(note) => waiting.insert(key.to_vec(), note),
            None => waiting.remove(key),
        };
    }
}
