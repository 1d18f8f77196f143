//! The encoding of an entry's tags and invalidation time, as used in entry headers, logs and messages.
//!
//! ```text
//!  invalidation time u40 │ count u8 │ tag name hashes, u32 each        empty: no tags and no invalidation time
//! ```
//!
//! Tag names are not stored. Two tags with the same hash share their invalidations, which can cause a miss but never a
//! stale read. The hash is the same on every node and in every release.

use crate::{NAMESPACES, NamespaceId};
use siphasher::sip::SipHasher13;
use std::fmt;
use std::hash::Hasher as _;
use std::sync::Arc;

/// Maximum number of tags on an entry.
pub const TAGS_MAX: usize = 128;

/// Exclusive upper bound of invalidation times.
pub const LOGICAL_TIME_END: u64 = 1 << 40;

/// The hash of a tag's name, as stored in entries and invalidation records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TagHash(pub u32);

/// The hash of a database number and a key, as stored in invalidation records. The top 14 bits are the key's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64);

const SLOT_BITS: u32 = 14;

/// Number of bytes before the first hash.
pub(crate) const HEAD_BYTES: usize = 6;
const HASH_BYTES: usize = 4;

/// A function that derives tags from a database and a key name.
pub type TagsOf = dyn Fn(u16, &[u8]) -> Vec<TagHash> + Send + Sync;

/// The namespaces whose keys have tags derived from their names, and the function that derives them.
pub(crate) struct NamedTags {
    has: [bool; NAMESPACES],
    tags_of: Arc<TagsOf>,
}

impl NamedTags {
    pub fn new(namespaces: &[NamespaceId], tags_of: Arc<TagsOf>) -> NamedTags {
        let mut has = [false; NAMESPACES];
        for namespace in namespaces {
            has[namespace.index()] = true;
        }
        NamedTags { has, tags_of }
    }

    pub fn has(&self, namespace: NamespaceId) -> bool {
        self.has[namespace.index()]
    }

    /// Returns the tags derived from a key's name. Does not check the namespace, because an existing entry may not have
    /// been reclassified yet.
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

/// An entry's tags and invalidation time, borrowed in encoded form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tags<'a>(&'a [u8]);

impl TagHash {
    /// Hashes a tag's name.
    pub fn of(name: &[u8]) -> TagHash {
        let mut hasher = SipHasher13::new();
        hasher.write(name);
        TagHash((hasher.finish() >> 32) as u32)
    }
}

impl KeyHash {
    /// Hashes a key. The result is the same on every node and in every release.
    pub fn of(slot: u16, database: u16, key: &[u8]) -> KeyHash {
        let mut hasher = SipHasher13::new();
        hasher.write(&database.to_le_bytes());
        hasher.write(key);
        KeyHash(u64::from(slot) << (u64::BITS - SLOT_BITS) | hasher.finish() >> SLOT_BITS)
    }

    /// Returns the key's slot.
    pub fn slot(self) -> u16 {
        (self.0 >> (u64::BITS - SLOT_BITS)) as u16
    }
}

impl<'a> Tags<'a> {
    /// No tags and no invalidation time.
    pub const NONE: Tags<'static> = Tags(&[]);

    /// Validates encoded tags. Returns `None` if they are malformed.
    pub fn decode(bytes: &'a [u8]) -> Option<Tags<'a>> {
        let is_whole = |count: &u8| bytes.len() == HEAD_BYTES + HASH_BYTES * usize::from(*count);
        let fits = |count: &&u8| usize::from(**count) <= TAGS_MAX && is_whole(count);
        (bytes.is_empty() || bytes.get(HEAD_BYTES - 1).filter(fits).is_some()).then_some(Tags(bytes))
    }

    /// Wraps the bytes returned by [`crate::Guard::tags`]. Malformed bytes yield no tags.
    pub fn of_entry(bytes: &'a [u8]) -> Tags<'a> {
        Tags::decode(bytes).unwrap_or_default()
    }

    /// Wraps bytes that are empty or were produced by [`encode`], without validating them.
    pub(crate) fn of_own(bytes: &'a [u8]) -> Tags<'a> {
        Tags(bytes)
    }

    /// Returns the tags at the start of `bytes`, which must come from an entry's header.
    pub(crate) fn at_start(bytes: &'a [u8]) -> Tags<'a> {
        Tags(&bytes[..HEAD_BYTES + HASH_BYTES * usize::from(bytes[HEAD_BYTES - 1])])
    }

    /// Returns these tags, or just the invalidation time `logical_time` if there are none and it is not 0.
    #[inline]
    pub fn or_time<'b>(self, logical_time: u64, buffer: &'b mut [u8; HEAD_BYTES]) -> Tags<'b>
    where
        'a: 'b,
    {
        if logical_time == 0 || !self.is_none() {
            return self;
        }
        *buffer = [0; HEAD_BYTES];
        Tags::set_logical_time(buffer, logical_time);
        Tags(buffer)
    }

    /// Returns whether there are no tags and no invalidation time.
    #[inline]
    pub fn is_none(self) -> bool {
        self.0.is_empty()
    }

    /// Returns the encoded form.
    #[inline]
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// Returns the invalidation time at which the entry was written. `None` means older than every invalidation record.
    pub fn logical_time(self) -> Option<u64> {
        let (low, _) = self.0.split_first_chunk::<5>()?;
        let mut word = [0; 8];
        word[..5].copy_from_slice(low);
        Some(u64::from_le_bytes(word))
    }

    /// Overwrites the invalidation time in encoded tags.
    pub(crate) fn set_logical_time(bytes: &mut [u8], logical_time: u64) {
        bytes[..5].copy_from_slice(&logical_time.min(LOGICAL_TIME_END - 1).to_le_bytes()[..5]);
    }

    /// Returns the hashes of the tags.
    pub fn hashes(self) -> impl ExactSizeIterator<Item = TagHash> + use<'a> {
        let (hashes, _) = self.0.get(HEAD_BYTES..).unwrap_or_default().as_chunks::<HASH_BYTES>();
        hashes.iter().map(|hash| TagHash(u32::from_le_bytes(*hash)))
    }
}

/// Encodes tags. Drops duplicates, and any tags beyond [`TAGS_MAX`].
pub(crate) fn encode(logical_time: u64, hashes: impl IntoIterator<Item = TagHash>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEAD_BYTES + 2 * HASH_BYTES);
    bytes.extend_from_slice(&logical_time.min(LOGICAL_TIME_END - 1).to_le_bytes()[..5]);
    bytes.push(0);
    for TagHash(hash) in hashes {
        let hash = hash.to_le_bytes();
        let is_new = !bytes[HEAD_BYTES..].as_chunks::<HASH_BYTES>().0.contains(&hash);
        if is_new && usize::from(bytes[HEAD_BYTES - 1]) < TAGS_MAX {
            bytes.extend_from_slice(&hash);
            bytes[HEAD_BYTES - 1] += 1;
        }
    }
    bytes
}

/// Returns the maximum bytes that the hashes of `count` tags take in an entry.
pub const fn max_tag_bytes(count: usize) -> usize {
    HASH_BYTES * if count < TAGS_MAX { count } else { TAGS_MAX }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_round_trip_without_duplicates() {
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

    /// Other nodes and later releases must compute the same hashes.
    #[test]
    fn tag_hashes_are_stable() {
        let hashes = ["", "a", "b", "product:42"].map(|name| TagHash::of(name.as_bytes()).0);
        assert_eq!(hashes, [3522930530, 1081362642, 2334314278, 1792546409]);
        assert_eq!(KeyHash::of(16383, 2, b"product:42"), KeyHash(0xffff8cdc933cf8df));
    }
}
