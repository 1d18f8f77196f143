//! Tags that a new value takes over from other keys: a page from its parts (`TAGSOF`), or a renamed key from its old name on another node.
//!
//! They travel as a *tag dump*: `era:hash:hash…`, the key's tags and an era in which it was seen alive. The new value is as old as the
//! oldest of its dumps, so an invalidation that comes between the dump and the write ends it. The era in which a part was written would
//! not do: a page would then be older than invalidations of its other parts that are long over.

use super::{error, too_many};
use crate::Context;
use dcache_engine::{Guard, TAGS_MAX, TagHash, max_tag_bytes};
use dcache_protocol::error::WireError;

/// The tags of a value that is about to be written.
#[derive(Debug, Default)]
pub(crate) struct NewTags {
    hashes: Vec<TagHash>,
    /// The era in which the value was known to be right; none: the present one.
    logical_time: Option<u64>,
    /// A key that it was made of is gone.
    lacks_part: bool,
}

impl NewTags {
    pub fn add(&mut self, hashes: Vec<TagHash>) {
        if self.hashes.is_empty() { self.hashes = hashes } else { self.hashes.extend(hashes) }
    }

    /// Adds what `TAG DUMP` answered. An empty text stands for its nil.
    pub fn add_dump(&mut self, dump: &[u8]) -> Result<(), WireError> {
        let parse = || {
            let mut numbers = str::from_utf8(dump).ok()?.split(':');
            let logical_time = numbers.next()?.parse().ok()?;
            Some((logical_time, numbers.map(|hash| hash.parse().ok().map(TagHash)).collect::<Option<_>>()?))
        };
        let part = parse();
        if part.is_none() && !dump.is_empty() {
            return Err(error("TAGDUMP takes what TAG DUMP answered"));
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

    /// Adds the tags of keys of this node, and checks that a value can have all of them. No lock may be held.
    #[inline]
    pub fn with_those_of<'k>(
        mut self,
        context: &Context<'_>,
        parts: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<NewTags, WireError> {
        parts.into_iter().for_each(|part| self.add_part(tags_of(context, part)));
        if !self.hashes.is_empty() || self.logical_time.is_some() || self.lacks_part {
            context.may_have_tags()?;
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

    /// Bytes that they take in an entry.
    pub fn bytes_needed(&self) -> usize {
        max_tag_bytes(self.hashes.len())
    }

    /// Gives them to what the guard writes next. False: that would be invalid already.
    #[inline]
    pub fn give(self, context: &Context<'_>, guard: &mut Guard<'_>, key: &[u8]) -> bool {
        match self.logical_time {
            // No entry may be newer than its node, or it would outlive the next mark.
            Some(logical_time) => {
                let logical_time = logical_time.min(context.keyspace.engine.invalidations().clock());
                return guard.tag_since((context.database, key), logical_time, self.hashes) && !self.lacks_part;
            }
            None if self.hashes.is_empty() => guard.untag(),
            None => guard.tag(self.hashes),
        }
        !self.lacks_part
    }
}

fn tags_of(context: &Context<'_>, key: &[u8]) -> Option<(u64, Vec<TagHash>)> {
    let logical_time = context.keyspace.engine.invalidations().settled_clock();
    Some((logical_time, context.lock(key).all_tags(context.database, key, context.now_ms)?))
}

/// `TAG DUMP key`
pub fn dump(context: &mut Context<'_>) -> Result<(), WireError> {
    match tags_of(context, context.arg(2)) {
        Some((logical_time, hashes)) => {
            let hashes: String = hashes.iter().map(|TagHash(hash)| format!(":{hash}")).collect();
            context.reply.bulk(format!("{logical_time}{hashes}"));
        }
        None => context.reply.null(),
    }
    Ok(())
}
