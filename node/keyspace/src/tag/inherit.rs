//! Tag inheritance: a page inherits the tags of its parts (`TAGSOF`), and a key renamed across nodes keeps its tags.
//!
//! Tags are transferred as a *tag dump*, `time:hash:hash…`, which holds a key's tag hashes and an invalidation time at
//! which the key was still valid. The new value gets the oldest time among its dumps, so an invalidation between a dump
//! and the write also invalidates it. The time at which a part was written would not work: the page could then predate
//! old invalidations of its other parts, and would be invalid from the start.

use super::{error, too_many};
use crate::Context;
use dcache_engine::{Guard, TAGS_MAX, TagHash, max_tag_bytes};
use dcache_protocol::error::WireError;

/// The tags of a value that is about to be written.
#[derive(Clone, Debug, Default)]
pub(crate) struct NewTags {
    hashes: Vec<TagHash>,
    /// The invalidation time at which the value was known to be valid. `None` means the current time.
    logical_time: Option<u64>,
    /// Whether one of the keys to inherit from does not exist.
    lacks_part: bool,
}

impl NewTags {
    pub fn add(&mut self, hashes: Vec<TagHash>) {
        if self.hashes.is_empty() { self.hashes = hashes } else { self.hashes.extend(hashes) }
    }

    /// Adds the tags from a `TAG DUMP` reply. An empty string stands for a null reply, which means that the key did not
    /// exist.
    pub fn add_dump(&mut self, dump: &[u8]) -> Result<(), WireError> {
        let parse = || {
            let mut numbers = str::from_utf8(dump).ok()?.split(':');
            let logical_time = numbers.next()?.parse().ok()?;
            Some((logical_time, numbers.map(|hash| hash.parse().ok().map(TagHash)).collect::<Option<_>>()?))
        };
        let part = parse();
        if part.is_none() && !dump.is_empty() {
            return Err(error("TAGDUMP argument must be a reply from TAG DUMP"));
        }

        self.add_part(part);
        Ok(())
    }

    fn add_part(&mut self, part: Option<(u64, Vec<TagHash>)>) {
        self.lacks_part |= part.is_none();
        if let Some((logical_time, hashes)) = part {
            *self = std::mem::take(self).dated(logical_time);
            self.add(hashes);
        }
    }

    /// Adds the tags of the local keys `parts`, and checks that the value may have the resulting tags. The caller must
    /// not hold a slot lock.
    #[inline]
    pub fn with_those_of<'k>(
        mut self,
        context: &Context<'_>,
        parts: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<NewTags, WireError> {
        for part in parts {
            self.add_part(tags_of(context, part));
        }

        if self.hashes.len() > TAGS_MAX {
            self.hashes.sort_unstable();
            self.hashes.dedup();
        }
        if self.hashes.len() > TAGS_MAX { Err(too_many()) } else { Ok(self) }
    }

    pub fn dated(self, logical_time: u64) -> NewTags {
        NewTags { logical_time: Some(self.logical_time.map_or(logical_time, |known| known.min(logical_time))), ..self }
    }

    /// Returns the maximum number of bytes that these tags occupy in an entry.
    pub fn bytes_needed(&self) -> usize {
        max_tag_bytes(self.hashes.len())
    }

    /// Attaches the tags to the guard's next write. Returns `false` if that value would already be invalid.
    #[inline]
    pub fn give(self, context: &Context<'_>, guard: &mut Guard<'_>, key: &[u8]) -> bool {
        let has_tags = !self.hashes.is_empty();
        let hashes = self.hashes.into_iter().map(|hash| context.keyspace.engine.shared_tag(hash));

        match self.logical_time {
            // An entry must not be newer than this node's invalidation clock, or it would survive the next
            // invalidation.
            Some(logical_time) => {
                let logical_time = logical_time.min(context.keyspace.engine.invalidations().clock());
                return guard.tag_since((context.database, key), logical_time, hashes) && !self.lacks_part;
            }
            None if has_tags => guard.tag(hashes),
            None => guard.untag(),
        }
        !self.lacks_part
    }
}

fn tags_of(context: &Context<'_>, key: &[u8]) -> Option<(u64, Vec<TagHash>)> {
    context.lock(key).verified_tags(context.database, key, context.now_ms)
}

/// Implements `TAG DUMP key`.
pub fn dump(context: &mut Context<'_>) -> Result<(), WireError> {
    match tags_of(context, context.arg(2)) {
        Some((logical_time, hashes)) => {
            let shared = hashes.into_iter().map(|hash| context.keyspace.engine.shared_tag(hash));
            let hashes: String = shared.map(|TagHash(hash)| format!(":{hash}")).collect();
            context.reply.bulk(format!("{logical_time}{hashes}"));
        }
        None => context.reply.null(),
    }
    Ok(())
}
