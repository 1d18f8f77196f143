//! Staging for large values that arrive in parts ([`Effect::Part`]). A value is assembled outside the store and
//! inserted when it is complete.
//!
//! The receiver ends up with the sender's value once it has applied all effects, even if the value changes during the
//! transfer. Each part is read under the stripe lock, and every change to the value, including eviction and expiry, is
//! logged under the same lock. A change made between two parts therefore does one of two things:
//!
//! - It reaches the replica between those parts, and cancels the staging.
//! - It arrives after the value was inserted, possibly as a mix of two versions, and overwrites it.
//!
//! This holds because the log's order is the lock order, a full-sync chunk is never older than what the replica has
//! applied, and the replica counts as complete only after it has applied the log up to the last chunk.
//!
//! Three kinds of change do not cancel the staging:
//!
//! - A new expiry time does not affect the bytes. Each part carries the expiry at the time it was read, so by the same
//!   argument the last part has the latest one.
//! - A splice ([`Effect::Splice`]) does not carry the rest of the string, so it is applied to the parts received so
//!   far, and later parts already include it. If it made the string longer, the next part carries the new length and
//!   the staging is resized. If the value was replaced in between, the mix is overwritten as above. The same
//!   holds for [`Effect::Range`].
//! - An edit ([`Effect::Edit`]) of a large collection, which arrives as [`Effect::Elements`], is applied to the
//!   elements received so far. Operations are idempotent, and an element's last operation in the log determines its
//!   state. An element edited before its part arrives is either sent again in that part or changed by a later edit. An
//!   edit that follows the part is newer than it, and the parts supply all unedited elements.
//!
//! A part that does not continue at the staged offset belongs to a value that has since changed. The part and the
//! staging are dropped, because the change carries the new value. A part with `offset` 0 restarts the staging.
//!
//! If namespace settings change during a transfer, the value moves to its key's namespace when the next part arrives.
//! The engine manages the memory of staged values (`staged.rs`).

use super::effect::Effect;
use super::notes::Notes;
use dcache_engine::{Engine, Kind, OutOfMemory, Staged, StagedCollection, Tags};
use dcache_state::view::View;

/// One partition's partially received values.
#[derive(Debug, Default)]
pub(super) struct Stagings {
    collections: Vec<(StagedCollection, u64)>,
    /// Partially received strings. The list is short: it holds only keys with equal hashes from the current scan, and
    /// leftovers from unfinished scans.
    list: Vec<Staging>,
    /// The term of the last applied entry.
    term: u64,
    pub notes: Notes,
}

#[derive(Debug)]
struct Staging {
    staged: Staged,
    /// The value of [`Stagings::term`] when the first part of this value arrived.
    term: u64,
}

impl Staging {
    fn is_of(&self, database: u16, key: &[u8]) -> bool {
        self.staged.database() == database && self.staged.key() == key
    }
}

impl Stagings {
    pub fn clear(&mut self) {
        self.list.clear();
        self.collections.clear();
        self.notes = Notes::default();
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty() && self.collections.is_empty()
    }

    /// Records that effects of `term` or earlier are about to be applied. Drops the partially received values that were
    /// started before the previous term, because their scan was abandoned.
    pub fn note_term(&mut self, term: u64) {
        if term > self.term {
            let before = std::mem::replace(&mut self.term, term);
            self.list.retain(|staging| staging.term >= before);
            self.collections.retain(|staging| staging.1 >= before);
        }
    }

    /// Drops the partially received values that `effect` supersedes.
    pub fn note(&mut self, effect: &Effect<'_>) {
        if self.list.is_empty() && self.collections.is_empty() {
            return;
        }
        match *effect {
            Effect::Set { database, key, .. }
            | Effect::Block { database, key, .. }
            | Effect::Elements { database, key, is_first: true, .. }
            | Effect::Part { database, key, offset: 0, .. }
            | Effect::Remove { database, key, .. } => {
                self.list.retain(|staging| !staging.is_of(database, key));
                self.collections.retain(|(staged, _)| staged.database() != database || staged.key() != key);
            }
            Effect::Clear { database } => {
                let stays = |of: u16| database.is_some_and(|database| of != database);
                self.list.retain(|staging| stays(staging.staged.database()));
                self.collections.retain(|(staged, _)| stays(staged.database()));
            }
            Effect::Expiry { .. }
            | Effect::Tags { .. }
            | Effect::Part { .. }
            | Effect::Elements { .. }
            | Effect::Edit { .. }
            | Effect::Patch { .. }
            | Effect::Truncate { .. }
            | Effect::Range { .. }
            | Effect::Splice { .. } => {}
        }
    }

    /// Applies a splice to the received parts of a staged string.
    pub fn splice(&mut self, database: u16, key: &[u8], at: u64, bytes: &[u8]) {
        let staging = self.list.iter_mut().find(|staging| staging.is_of(database, key));
        if let Some(staging) = staging {
            staging.staged.splice(at, bytes);
        }
    }

    /// Applies operations to a staged collection. Returns `false` if memory ran out, in which case the staging is
    /// dropped.
    pub fn edit(&mut self, database: u16, key: &[u8], ops: &[u8], engine: &Engine, now_ms: u64) -> bool {
        let is_of = |(staged, _): &(StagedCollection, u64)| staged.database() == database && staged.key() == key;
        let Some(index) = self.collections.iter().position(is_of) else { return true };
        let has_capacity = engine.add(&mut self.collections[index].0, ops, now_ms).is_ok();
        if !has_capacity {
            self.collections.swap_remove(index);
        }
        has_capacity
    }

    fn apply_elements(
        &mut self,
        (tags, effect): (Tags<'_>, Effect<'_>),
        engine: &Engine,
        view: &View,
        now_ms: u64,
    ) -> bool {
        let Effect::Elements { database, slot, key, expires_at_ms, kind, is_first, is_last, ops } = effect else {
            return true;
        };
        let is_of = |(staged, _): &(StagedCollection, u64)| staged.database() == database && staged.key() == key;
        let begun = self.collections.iter().position(is_of);
        // Take the staging out of the list, so that any failure below drops it.
        let begun = begun.map(|index| self.collections.swap_remove(index).0);
        let namespace = view.namespace_of(database, key);
        let mut staged = match (begun, Kind::of_number(kind)) {
            (_, Some(kind)) if is_first => engine.stage_collection((slot, database, key), namespace, kind),
            (Some(begun), _) => begun,
            _ => return true,
        };
        staged.move_to(namespace);
        let stored = match engine.add(&mut staged, ops, now_ms) {
            Ok(()) if is_last => engine.enter_collection(staged, expires_at_ms, tags, now_ms).is_ok(),
            Ok(()) => {
                self.collections.push((staged, self.term));
                true
            }
            Err(OutOfMemory) => false,
        };
        if !stored {
            // The write failed, so remove the outdated value.
            let _ = engine.lock(slot).remove(database, key, now_ms);
        }
        stored
    }

    /// Adds a part, and inserts the value once it is complete. Returns `false` if memory ran out, in which case the key
    /// has been removed.
    pub fn apply(&mut self, tagged: (Tags<'_>, Effect<'_>), engine: &Engine, view: &View, now_ms: u64) -> bool {
        let (tags, effect) = tagged;
        if let Effect::Elements { .. } = effect {
            return self.apply_elements(tagged, engine, view, now_ms);
        }
        let Effect::Part { database, slot, key, expires_at_ms, total, class, offset, bytes } = effect else {
            return true;
        };

        let begun = self.list.iter().position(|staging| staging.is_of(database, key));
        // Take the staging out of the list, so that any failure below drops it.
        let begun = begun.map(|index| self.list.swap_remove(index));
        let namespace = view.namespace_of(database, key);
        let staged = match begun {
            begun if offset == 0 => {
                drop(begun);
                engine.stage((slot, database, key), namespace, total, now_ms)
            }
            Some(begun) if begun.staged.filled_bytes() == offset => match begun.staged.value_bytes() == total {
                true => Ok(begun.staged),
                false => engine.restage(begun.staged, total, now_ms),
            },
            _ => return true,
        };

        let added = staged.and_then(|mut staged| {
            staged.move_to(namespace);
            staged.classify(class);
            engine.fill(&mut staged, bytes, now_ms).map(|()| staged)
        });
        let stored = match added {
            Ok(staged) if staged.is_whole() => engine.enter(staged, expires_at_ms, tags, now_ms).is_ok(),
            Ok(staged) => {
                self.list.push(Staging { staged, term: self.term });
                true
            }
            Err(OutOfMemory) => false,
        };

        if !stored {
            // The write failed, so remove the outdated value.
            let _ = engine.lock(slot).remove(database, key, now_ms);
        }
        stored
    }
}
