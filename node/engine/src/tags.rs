//! Tags of an entry and the era in which it was written, as they lie in its header, in logs and in messages:
//!
//! ```text
//!  era u40 │ count u8 │ hashes of the tags' names, u32 each           nothing at all: it has neither tags nor an era
//! ```
//!
//! Names are not kept: two tags of one hash share their invalidations, which costs a miss and never shows an old value. The hash is the
//! same on every node and in every release.

use crate::{NAMESPACES, NamespaceId};
use siphasher::sip::SipHasher13;
use std::fmt;
use std::hash::Hasher as _;
use std::sync::Arc;

/// Most tags an entry has.
pub const TAGS_MAX: usize = 128;

/// Eras are below this.
pub const LOGICAL_TIME_END: u64 = 1 << 40;

/// Of a tag's name, as marks and entries have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TagHash(pub u32);

/// Bytes before the first hash.
pub(crate) const HEAD_BYTES: usize = 6;
const HASH_BYTES: usize = 4;

/// Which tags a key of a database has by its name.
pub type TagsOf = dyn Fn(u16, &[u8]) -> Vec<TagHash> + Send + Sync;

/// Namespaces whose keys have tags by their names.
pub(crate) struct NamedTags {
    has: [bool; NAMESPACES],
    tags_of: Arc<TagsOf>,
}

impl NamedTags {
    pub fn new(namespaces: &[NamespaceId], tags_of: Arc<TagsOf>) -> NamedTags {
        let mut has = [false; NAMESPACES];
        namespaces.iter().for_each(|namespace| has[namespace.index()] = true);
        NamedTags { has, tags_of }
    }

    pub fn has(&self, namespace: NamespaceId) -> bool {
        self.has[namespace.index()]
    }

    /// Of any key: an entry that is there may not have been moved to its namespace yet.
    pub fn of(&self, database: u16, key: &[u8]) -> Vec<TagHash> {
        (self.tags_of)(database, key)
    }
}

impl fmt::Debug for NamedTags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.has.iter().filter(|has| **has).count();
        f.debug_struct("NamedTags").field("namespaces", &count).finish_non_exhaustive()
    }
}

/// Tags and era of an entry, borrowed from their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tags<'a>(&'a [u8]);

impl TagHash {
    /// Of a name.
    pub fn of(name: &[u8]) -> TagHash {
        let mut hasher = SipHasher13::new();
        hasher.write(name);
        TagHash((hasher.finish() >> 32) as u32)
    }
}

impl<'a> Tags<'a> {
    /// Neither tags nor an era.
    pub const NONE: Tags<'static> = Tags(&[]);

    /// None: these are not the bytes of tags.
    pub fn decode(bytes: &'a [u8]) -> Option<Tags<'a>> {
        let is_whole = |count: &u8| bytes.len() == HEAD_BYTES + HASH_BYTES * usize::from(*count);
        let fits = |count: &&u8| usize::from(**count) <= TAGS_MAX && is_whole(count);
        (bytes.is_empty() || bytes.get(HEAD_BYTES - 1).filter(fits).is_some()).then_some(Tags(bytes))
    }

    /// What [`crate::Guard::tags`] answered.
    pub fn of_entry(bytes: &'a [u8]) -> Tags<'a> {
        Tags::decode(bytes).unwrap_or_default()
    }

    /// Of bytes that [`encode`] made, or none.
    pub(crate) fn of_own(bytes: &'a [u8]) -> Tags<'a> {
        Tags(bytes)
    }

    /// Those at the start of `bytes`, which are an entry's and hold as many as they say.
    pub(crate) fn at_start(bytes: &'a [u8]) -> Tags<'a> {
        Tags(&bytes[..HEAD_BYTES + HASH_BYTES * usize::from(bytes[HEAD_BYTES - 1])])
    }

    #[inline]
    pub fn is_none(self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// In which the entry was written; none: it is older than every mark.
    pub fn logical_time(self) -> Option<u64> {
        let (low, _) = self.0.split_first_chunk::<5>()?;
        let mut word = [0; 8];
        word[..5].copy_from_slice(low);
        Some(u64::from_le_bytes(word))
    }

    /// Writes another era at the start of an entry's tags.
    pub(crate) fn set_logical_time(bytes: &mut [u8], logical_time: u64) {
        bytes[..5].copy_from_slice(&logical_time.min(LOGICAL_TIME_END - 1).to_le_bytes()[..5]);
    }

    pub fn hashes(self) -> impl ExactSizeIterator<Item = TagHash> + use<'a> {
        let hashes = self.0.get(HEAD_BYTES..).unwrap_or_default().chunks_exact(HASH_BYTES);
        hashes.map(|hash| TagHash(u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]])))
    }
}

/// The bytes of tags; each is there once, and those beyond [`TAGS_MAX`] are left out.
pub(crate) fn encode(logical_time: u64, hashes: impl IntoIterator<Item = TagHash>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEAD_BYTES + 2 * HASH_BYTES);
    bytes.extend_from_slice(&logical_time.min(LOGICAL_TIME_END - 1).to_le_bytes()[..5]);
    bytes.push(0);
    for TagHash(hash) in hashes {
        let hash = hash.to_le_bytes();
        let is_new = !bytes[HEAD_BYTES..].chunks_exact(HASH_BYTES).any(|known| known == hash);
        if is_new && usize::from(bytes[HEAD_BYTES - 1]) < TAGS_MAX {
            bytes.extend_from_slice(&hash);
            bytes[HEAD_BYTES - 1] += 1;
        }
    }
    bytes
}

/// Bytes that so many tags take in an entry, at most.
pub const fn max_tag_bytes(count: usize) -> usize {
    HASH_BYTES * if count < TAGS_MAX { count } else { TAGS_MAX }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_read_back_each_once() {
        let hashes = [7, 9, 7, u32::MAX].map(TagHash);
        let bytes = encode(LOGICAL_TIME_END - 1, hashes);
        let tags = Tags::decode(&bytes).expect("tags");
        assert_eq!(
            (tags.logical_time(), tags.hashes().collect::<Vec<_>>()),
            (Some(LOGICAL_TIME_END - 1), [7, 9, u32::MAX].map(TagHash).into())
        );
        assert_eq!(Tags::at_start(&[&bytes[..], b"more"].concat()), tags);
        let many = encode(0, (0..1000).map(TagHash));
        assert_eq!(Tags::decode(&many).map(|tags| tags.hashes().len()), Some(TAGS_MAX));
        assert_eq!((Tags::NONE.logical_time(), Tags::NONE.hashes().len()), (None, 0));
        for other in [&bytes[..bytes.len() - 1], &[0; 5], &[0, 0, 0, 0, 0, 1], &[&many[..], &[0; 4]].concat()] {
            assert_eq!(Tags::decode(other), None);
        }
    }

    /// Other nodes and later releases must find the same.
    #[test]
    fn a_name_has_the_hash_it_always_had() {
        let hashes = ["", "a", "b", "product:42"].map(|name| TagHash::of(name.as_bytes()).0);
        assert_eq!(hashes, [3522930530, 1081362642, 2334314278, 1792546409]);
    }
}
