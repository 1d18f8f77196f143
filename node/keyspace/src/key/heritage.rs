//! The properties that a value keeps when it is renamed, moved or copied to another key.

use crate::Context;
use dcache_engine::{Class, EntryRef, Guard, Tags};

/// A value's tags and class.
pub(super) struct Heritage {
    /// The tags and the invalidation time, in the engine's encoding.
    pub tags: Vec<u8>,
    class: Class,
}

impl Heritage {
    pub fn of_entry(entry: &EntryRef<'_>) -> Heritage {
        Heritage { tags: entry.tags().bytes().to_vec(), class: entry.class() }
    }

    /// Reads the heritage of `key`. A missing key has no tags.
    pub fn of(context: &Context<'_>, guard: &mut Guard<'_>, key: &[u8]) -> Heritage {
        match guard.peek(context.database, key, context.now_ms) {
            Some(entry) => Heritage::of_entry(&entry),
            None => Heritage { tags: Vec::new(), class: Class::Data },
        }
    }

    /// Gives the heritage to the values that are written through `guard`.
    pub fn pass_to(&self, guard: &mut Guard<'_>) {
        guard.tag_as(Tags::of_entry(&self.tags));
        guard.classify(self.class);
    }
}
