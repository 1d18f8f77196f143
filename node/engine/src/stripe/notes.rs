//! Reports changes to memcached items in the form of release 0.3.0: one change to the value, and one to its [`Note`].

use super::*;
use crate::memcached::{NOTE_BYTES, NOTES_DATABASE, Note};
use crate::tags::Tags;
use crate::value::ValueRef;

impl Stripe {
    /// Like [`Stripe::record`], with the item's metadata as a change of its own.
    #[cold]
    pub(super) fn record_with_note(&self, slot: u16, mut change: EntryChange<'_>) -> bool {
        let mut buffer = [0; NOTE_BYTES];
        let note = self.split_off_note(slot, &mut change, &mut buffer);

        let is_accepted = self.watch.record(slot, change);
        if is_accepted && let Some(note) = note {
            // The journal has accepted the first change under this same lock, so it also accepts this one.
            self.watch.record(slot, note);
        }
        is_accepted
    }

    /// Like [`Stripe::save_undo`], with the item's metadata as a change of its own.
    #[cold]
    pub(super) fn save_undo_with_note(&self, slot: u16, mut undo: EntryChange<'_>) -> bool {
        let mut buffer = [0; NOTE_BYTES];
        let note = self.split_off_note(slot, &mut undo, &mut buffer);

        // Undo data is applied in reverse order, and a note must follow its value.
        note.into_iter().chain([undo]).all(|undo| self.watch.save_undo(slot, undo))
    }

    /// Removes the item's metadata from a change that has not been applied yet. Returns the change to the key's note, if
    /// there is one.
    fn split_off_note<'c: 'a, 'a>(
        &self,
        slot: u16,
        change: &mut EntryChange<'c>,
        buffer: &'a mut [u8; NOTE_BYTES],
    ) -> Option<EntryChange<'a>> {
        let (EntryChange::Set { database: 0, key, hash, namespace, .. }
        | EntryChange::Tags { database: 0, key, hash, namespace, .. }
        | EntryChange::Expiry { database: 0, key, hash, namespace, .. }
        | EntryChange::Remove { database: 0, key, hash, namespace, .. }) = *change
        else {
            return None;
        };

        let found = self.find(slot, hash, 0, key);
        let had_item = found.is_some_and(|found| found.layout.tags(self.bytes_at(found.word)).item().is_some());

        let database = NOTES_DATABASE;
        let hash = self.hasher.hash(database, key);
        let remove = |cause| had_item.then_some(EntryChange::Remove { database, key, hash, namespace, cause });

        // A note has the expiry and the tags of its value, so that both end together.
        let set = |note: Note, expires_at_ms, tags: &mut Tags<'c>| {
            let buffer = buffer;
            *buffer = note.encode();
            *tags = tags.without_item();

            let value = ValueRef::String(buffer);
            EntryChange::Set { database, key, hash, value, class: None, expires_at_ms, tags: *tags, namespace }
        };

        match change {
            EntryChange::Set { value: ValueRef::String(value), expires_at_ms, tags, .. }
                if let Some(item) = tags.item() =>
            {
                Some(set(Note::new(item, value), *expires_at_ms, tags))
            }
            EntryChange::Tags { tags, .. } if let Some((item, found)) = tags.item().zip(found) => {
                let expires_at_ms = Some(found.layout.expires_at_ms(self.bytes_at(found.word)));
                Some(set(Note::new(item, &self.copy_string(&found)), expires_at_ms.filter(|at| *at != NEVER), tags))
            }
            &mut EntryChange::Expiry { expires_at_ms, .. } => {
                had_item.then_some(EntryChange::Expiry { database, key, hash, expires_at_ms, namespace })
            }
            EntryChange::Remove { cause, .. } => remove(*cause),
            _ => remove(Cause::Deleted),
        }
    }
}
