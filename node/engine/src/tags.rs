//! The encoding of an entry's tags, invalidation time and memcached metadata, as used in entry headers, logs and messages.
//!
//! ```text
//!  invalidation time u40 │ 0xfd │ count u8 │ tag name hashes, u64 each
//!  invalidation time u40 │ count u8 │ narrow hashes, u32 each           empty: no tags and no invalidation time
//! ```
//!
//! The metadata of a memcached item ([`ItemMeta`]) comes first, if there is any. Its marker takes the place of the count:
//!
//! ```text
//!  flags u32 │ state u8 │ marker u8 │ CAS ID u64        marker 0xfe: nothing follows; 0xff: the above follows
//! ```
//!
//! Tag names are not stored. The hash is the same on every node and in every release, except that releases up to 0.3.0
//! know only its low 32 bits. Such a *narrow* hash matches every hash with those bits.

use crate::{ItemMeta, NAMESPACES, NamespaceId};
use siphasher::sip::SipHasher13;
use std::fmt;
use std::hash::Hasher as _;
use std::sync::Arc;

/// Maximum number of tags on an entry.
pub const TAGS_MAX: usize = 128;

/// Exclusive upper bound of invalidation times.
pub const LOGICAL_TIME_END: u64 = 1 << 40;

/// The hash of a tag's name, as stored in entries and invalidation records. It is narrow if its high 32 bits are 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TagHash(pub u64);

/// The hash of a database number and a key, as stored in invalidation records. The top 14 bits are the key's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64);

const SLOT_BITS: u32 = 14;

/// Number of bytes before the first hash.
pub(crate) const HEAD_BYTES: usize = 6;
const HASH_BYTES: usize = 8;
const NARROW_HASH_BYTES: usize = 4;

/// Number of bytes that an [`ItemMeta`] adds to an entry's tags.
pub const ITEM_BYTES: usize = HEAD_BYTES + 8;

const WIDE: u8 = 0xfd;
const ITEM_ALONE: u8 = 0xfe;
const ITEM_WITH_TAGS: u8 = 0xff;
const _: () = assert!(TAGS_MAX < WIDE as usize, "a marker is not a count");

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

/// An entry's tags, invalidation time and memcached metadata, borrowed in encoded form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Tags<'a>(&'a [u8]);

impl TagHash {
    /// Hashes a tag's name.
    pub fn of(name: &[u8]) -> TagHash {
        let mut hasher = SipHasher13::new();
        hasher.write(name);
        TagHash(hasher.finish().rotate_left(32))
    }

    /// Returns the part of the hash that every release knows.
    pub fn low(self) -> u32 {
        self.0 as u32
    }

    /// Returns the narrow form of the hash.
    pub fn narrow(self) -> TagHash {
        TagHash(self.low().into())
    }

    /// Returns whether only the low 32 bits are known.
    pub fn is_narrow(self) -> bool {
        self == self.narrow()
    }

    /// Returns whether every tag that `other` may stand for has this hash.
    pub fn covers(self, other: TagHash) -> bool {
        self == other || self == other.narrow()
    }

    /// Returns whether both hashes may stand for the same tag.
    pub fn matches(self, other: TagHash) -> bool {
        self.covers(other) || other.covers(self)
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
        let (marker, tags) = match bytes.get(HEAD_BYTES - 1) {
            Some(&marker @ ITEM_ALONE..) => (Some(marker), bytes.get(ITEM_BYTES..)?),
            _ => (None, bytes),
        };

        let is_valid = match HashList::of(tags) {
            Some(list) => marker != Some(ITEM_ALONE) && list.count <= TAGS_MAX && tags.len() == list.end(),
            None => marker != Some(ITEM_WITH_TAGS) && tags.is_empty(),
        };
        is_valid.then_some(Tags(bytes))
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
        let with_hashes = |tags| HashList::of(tags).map_or(0, HashList::end);
        let length = match bytes[HEAD_BYTES - 1] {
            ..ITEM_ALONE => with_hashes(bytes),
            ITEM_ALONE => ITEM_BYTES,
            ITEM_WITH_TAGS => ITEM_BYTES + with_hashes(&bytes[ITEM_BYTES..]),
        };
        Tags(&bytes[..length])
    }

    /// Returns these tags, with the invalidation time `logical_time` if they have none and it is not 0.
    #[inline]
    pub fn or_time<'b>(self, logical_time: u64, buffer: &'b mut [u8; ITEM_BYTES + HEAD_BYTES]) -> Tags<'b>
    where
        'a: 'b,
    {
        if logical_time == 0 || self.logical_time().is_some() {
            return self;
        }

        let at = self.0.len();
        buffer.fill(0);
        if at > 0 {
            buffer[..at].copy_from_slice(self.0);
            buffer[HEAD_BYTES - 1] = ITEM_WITH_TAGS;
        }

        Tags::set_logical_time(buffer, logical_time);
        Tags(&buffer[..at + HEAD_BYTES])
    }

    /// Returns the metadata of a memcached item, if there is any.
    pub fn item(self) -> Option<ItemMeta> {
        let (&[flags @ .., state, ITEM_ALONE | ITEM_WITH_TAGS], rest) = self.0.split_first_chunk::<HEAD_BYTES>()?
        else {
            return None;
        };
        Some(ItemMeta { flags: u32::from_le_bytes(flags), id: u64::from_le_bytes(*rest.first_chunk()?), state })
    }

    /// Returns only the tags and the invalidation time.
    #[inline]
    pub fn without_item(self) -> Tags<'a> {
        match self.0.get(HEAD_BYTES - 1) {
            Some(ITEM_ALONE..) => Tags(&self.0[ITEM_BYTES..]),
            _ => self,
        }
    }

    /// Returns whether there are no tags, no invalidation time and no metadata.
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
        let (low, _) = self.without_item().0.split_first_chunk::<5>()?;
        let mut word = [0; 8];
        word[..5].copy_from_slice(low);
        Some(u64::from_le_bytes(word))
    }

    /// Overwrites the invalidation time, if there is one, in the tags at the start of `bytes`.
    pub(crate) fn set_logical_time(bytes: &mut [u8], logical_time: u64) {
        let at = match bytes[HEAD_BYTES - 1] {
            ..ITEM_ALONE => 0,
            ITEM_ALONE => return,
            ITEM_WITH_TAGS => ITEM_BYTES,
        };
        bytes[at..at + 5].copy_from_slice(&logical_time.min(LOGICAL_TIME_END - 1).to_le_bytes()[..5]);
    }

    /// Returns the hashes of the tags.
    pub fn hashes(self) -> impl ExactSizeIterator<Item = TagHash> + use<'a> {
        let tags = self.without_item().0;
        let list = HashList::of(tags).unwrap_or(HashList { start: 0, count: 0, width: HASH_BYTES });

        tags[list.start..].chunks_exact(list.width).map(|bytes| {
            let mut hash = [0; HASH_BYTES];
            hash[..bytes.len()].copy_from_slice(bytes);
            TagHash(u64::from_le_bytes(hash))
        })
    }
}

/// The position of the hashes in encoded tags without an item.
#[derive(Clone, Copy)]
struct HashList {
    start: usize,
    count: usize,
    /// Bytes per hash.
    width: usize,
}

impl HashList {
    /// Returns `None` if `tags` ends before the count.
    #[inline]
    fn of(tags: &[u8]) -> Option<HashList> {
        Some(match *tags.get(HEAD_BYTES - 1)? {
            WIDE => HashList { start: HEAD_BYTES + 1, count: usize::from(*tags.get(HEAD_BYTES)?), width: HASH_BYTES },
            count => HashList { start: HEAD_BYTES, count: count.into(), width: NARROW_HASH_BYTES },
        })
    }

    fn end(self) -> usize {
        self.start + self.count * self.width
    }
}

/// Encodes tags. Drops duplicates, and any tags beyond [`TAGS_MAX`].
pub(crate) fn encode(logical_time: u64, hashes: impl IntoIterator<Item = TagHash>) -> Vec<u8> {
    let mut distinct: Vec<TagHash> = Vec::new();
    for hash in hashes {
        if distinct.len() < TAGS_MAX && !distinct.contains(&hash) {
            distinct.push(hash);
        }
    }

    let is_narrow = distinct.iter().all(|hash| hash.is_narrow());
    let width = if is_narrow { NARROW_HASH_BYTES } else { HASH_BYTES };

    let mut bytes = Vec::with_capacity(HEAD_BYTES + max_tag_bytes(distinct.len()));
    bytes.extend_from_slice(&logical_time.min(LOGICAL_TIME_END - 1).to_le_bytes()[..5]);
    bytes.extend((!is_narrow).then_some(WIDE));
    bytes.push(distinct.len() as u8);
    for TagHash(hash) in distinct {
        bytes.extend_from_slice(&hash.to_le_bytes()[..width]);
    }
    bytes
}

/// Adds `item`, if there is one, to encoded tags that have none.
#[inline]
pub(crate) fn with_item(tags: Vec<u8>, item: Option<ItemMeta>) -> Vec<u8> {
    debug_assert_eq!(Tags(&tags).item(), None, "an entry is one item");

    let Some(ItemMeta { flags, id, state }) = item else { return tags };
    let marker = if tags.is_empty() { ITEM_ALONE } else { ITEM_WITH_TAGS };
    [&flags.to_le_bytes()[..], &[state, marker], &id.to_le_bytes(), &tags].concat()
}

/// Returns the maximum bytes that the hashes of `count` tags take in an entry.
pub const fn max_tag_bytes(count: usize) -> usize {
    match count {
        0 => 0,
        1..TAGS_MAX => 1 + HASH_BYTES * count,
        _ => 1 + HASH_BYTES * TAGS_MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_round_trip_without_duplicates() {
        let hashes = [7, 9, 7, u64::MAX].map(TagHash);
        let bytes = encode(LOGICAL_TIME_END - 1, hashes);
        let tags = Tags::decode(&bytes).expect("tags");
        assert_eq!(
            (tags.logical_time(), tags.hashes().collect::<Vec<_>>()),
            (Some(LOGICAL_TIME_END - 1), [7, 9, u64::MAX].map(TagHash).into())
        );
        assert_eq!(Tags::at_start(&[&bytes[..], b"more"].concat()), tags);
        let many = encode(0, (0..1000).map(TagHash));
        assert_eq!(Tags::decode(&many).map(|tags| tags.hashes().len()), Some(TAGS_MAX));
        assert_eq!((Tags::NONE.logical_time(), Tags::NONE.hashes().len()), (None, 0));
        for other in [&bytes[..bytes.len() - 1], &[0; 5], &[0, 0, 0, 0, 0, 1], &[&many[..], &[0; 4]].concat()] {
            assert_eq!(Tags::decode(other), None);
        }
    }

    #[test]
    fn item_is_independent_of_tags() {
        let item = ItemMeta { flags: u32::MAX, id: 1 << 63 | 5, state: 2 };

        for plain in [
            Vec::new(),
            encode(7, []),
            encode(7, (0..128).map(TagHash)),
            encode(7, (0..128).map(|low| TagHash(low << 31))),
        ] {
            let mut bytes = with_item(plain.clone(), Some(item));
            let tags = Tags::decode(&bytes).expect("tags");

            assert_eq!((tags.item(), Tags(&plain).item()), (Some(item), None));
            assert_eq!((tags.without_item(), tags.logical_time()), (Tags(&plain), Tags(&plain).logical_time()));
            assert!(tags.hashes().eq(Tags(&plain).hashes()));
            assert_eq!(Tags::at_start(&[&bytes[..], b"more"].concat()), tags);
            assert!((1..bytes.len()).all(|length| Tags::decode(&bytes[..length]).is_none()));

            let mut buffer = Default::default();
            let timed = tags.or_time(9, &mut buffer);
            assert_eq!((timed.item(), timed.logical_time()), (Some(item), tags.logical_time().or(Some(9))));

            Tags::set_logical_time(&mut bytes, 8);
            let renewed = Tags(&bytes);
            assert_eq!((renewed.item(), renewed.logical_time()), (Some(item), (!plain.is_empty()).then_some(8)));
        }
    }

    /// Other nodes and later releases must compute the same hashes.
    #[test]
    fn tag_hashes_are_stable() {
        let hashes = ["", "a", "b", "product:42"].map(|name| TagHash::of(name.as_bytes()).low());
        assert_eq!(hashes, [3522930530, 1081362642, 2334314278, 1792546409]);
        assert_eq!(TagHash::of(b"a"), TagHash(13302252395333699794));
        assert_eq!(KeyHash::of(16383, 2, b"product:42"), KeyHash(0xffff8cdc933cf8df));
    }
}
