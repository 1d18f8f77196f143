//! The layout of an entry in a segment: a short header, the key and the value, without padding.
//!
//! ```text
//!   byte 0          1, 3 or 7      1, 2 or 4      4         0 or 2      0, 6 or 8       0, or 6 + 4 per tag
//! ┌────────┬──────────────┬──────────────┬─────────┬────────────┬──────────────┬───────────────────┬───────┬─────────┐
//! │ shape  │ key length   │ value length │ used    │ database   │ expires at   │ invalidation time │ key   │ value   │
//! │        │              │              │ (ticks) │ (if not 0) │ (optional)   │ and tags (if any) │       │         │
//! └────────┴──────────────┴──────────────┴─────────┴────────────┴──────────────┴───────────────────┴───────┴─────────┘
//! shape, from the lowest bit:  2 bits  width of the value length: 1, 2 or 4 bytes; 3: a filler, not an entry
//!                              2 bits  width of the expiry: 0, 6 or 8 bytes (Unix milliseconds); 3: no expiry, and the
//!                                      string has been spliced
//!                              1 bit   the value is data, not a cached string (`class.rs`)
//!                              1 bit   dead: no table word refers to the entry
//!                              1 bit   the database field is present; its top bit means that tags follow (`tags.rs`)
//!                              1 bit   the value is a collection or compressed (`value.rs`), not a plain string
//! key length:  one byte; if that is 0, two more; if those are 0, four more
//! filler:  shape 0x03: one byte;  shape 0x07: the next 4 bytes hold its total length
//! ```
//!
//! With a key and value of up to 255 bytes each, the header takes 7 bytes, or 13 with an expiry. Two tags add 16 more,
//! and so does the metadata of a memcached item, which is stored with the tags.
//!
//! Integers are little-endian. Other metadata is not stored here: the slot is computed from the key, the namespace
//! belongs to the segment, and the access counter is in the hash table. Entries in the 63 slots that pinned keys can
//! use record their slot in the database field.
//!
//! `used` is the time of the last access, in *ticks* of [`TICK_MS`] ms. It wraps after 49 days, so an entry that has
//! been idle for that long appears recently used.

use crate::Class;
use crate::tags::{self, Tags};
use std::ops::Range;

/// Length of a tick in milliseconds.
pub const TICK_MS: u64 = 1;

/// Maximum size of a header's numeric fields, in bytes.
const NUMBERS_MAX: usize = 1 + 7 + 4 + 4 + 2 + 8;

/// Maximum size of a header, excluding the tag hashes and a memcached item's metadata.
pub const HEADER_MAX: usize = NUMBERS_MAX + tags::HEAD_BYTES;

/// The expiry time of an entry that does not expire.
pub const NEVER: u64 = u64::MAX;

const VALUE_WIDTH: u8 = 0b11;
const FILLER: u8 = 0b11;
const LONG_FILLER: u8 = 0b111;
const LONG_FILLER_BYTES: usize = 5;
const EXPIRY_SHIFT: u32 = 2;
const CHANGED_IN_PARTS: u8 = 0b11;
const IS_DATA: u8 = 1 << 4;
const DEAD: u8 = 1 << 5;
const HAS_DATABASE: u8 = 1 << 6;
const IS_COLLECTION: u8 = 1 << 7;

/// Flag in the database field: the entry has [`Tags`].
const HAS_TAGS: u16 = 1 << 15;

/// The bits of the database field that hold the entry's slot divided by 257, or 0 if the slot is computed from the key.
const PIN: u16 = 0x3f << PIN_SHIFT;
const PIN_SHIFT: u32 = 9;

/// Returns the bits that an entry in `slot` adds to its database field.
#[inline]
pub fn pin_of(slot: u16) -> u16 {
    let [low, high] = slot.to_le_bytes();
    if low == high && high < 64 { slot << PIN_SHIFT } else { 0 }
}

/// Converts Unix milliseconds to a wrapping tick.
pub fn tick_of(now_ms: u64) -> u32 {
    (now_ms / TICK_MS) as u32
}

/// An entry that is about to be written.
#[derive(Clone, Copy, Debug)]
pub struct Draft<'a> {
    pub database: u16,
    /// See [`pin_of`].
    pub pin: u16,
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Whether the value is a collection or a compressed string.
    pub is_collection: bool,
    pub class: Class,
    /// Whether the value has just grown, and is therefore likely to grow again.
    pub grows: bool,
    /// Expiry time in Unix milliseconds, or [`NEVER`].
    pub expires_at_ms: u64,
    pub used: u32,
    pub tags: Tags<'a>,
}

/// The header that precedes an entry's key and value.
#[derive(Clone, Copy, Debug)]
pub struct Head<'a> {
    /// The database, together with the bits of [`pin_of`].
    pub database: u16,
    pub key_len: usize,
    pub value_len: usize,
    /// Whether the value is a collection or a compressed string.
    pub is_collection: bool,
    pub class: Class,
    /// Expiry time in Unix milliseconds, or [`NEVER`].
    pub expires_at_ms: u64,
    pub used: u32,
    pub tags: Tags<'a>,
}

impl<'a> Draft<'a> {
    #[inline]
    fn head(&self) -> Head<'a> {
        let Draft { database, pin, key, value, is_collection, class, expires_at_ms, used, tags, grows: _ } = *self;
        Head {
            database: database | pin,
            key_len: key.len(),
            value_len: value.len(),
            is_collection,
            class,
            expires_at_ms,
            used,
            tags,
        }
    }

    /// Returns the encoded size of the entry in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.head().len() + self.key.len() + self.value.len()
    }

    /// Writes the entry at the start of `to` and returns its length. `to` must be large enough, and bytes after the
    /// entry may be overwritten.
    pub fn write(&self, to: &mut [u8]) -> usize {
        let key_at = self.head().write(to);
        let value_at = key_at + self.key.len();
        to[key_at..value_at].copy_from_slice(self.key);
        to[value_at..value_at + self.value.len()].copy_from_slice(self.value);
        if self.grows && !self.is_collection {
            note_changed_in_parts(to);
        }
        value_at + self.value.len()
    }
}

impl Head<'_> {
    /// Returns the database field with its tag flag. The field is omitted if this is 0.
    #[inline]
    fn database_word(&self) -> u16 {
        if self.tags.is_none() { self.database } else { self.database | HAS_TAGS }
    }

    fn expiry_code(&self) -> u8 {
        match self.expires_at_ms {
            NEVER => 0,
            at if at < 1 << 48 => 1,
            _ => 2,
        }
    }

    /// Returns the encoded size of the header in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        let key = match self.key_len {
            1..=0xff => 1,
            0x100..=0xffff => 3,
            _ => 7,
        };
        let value = [1, 2, 4][usize::from(value_code(self.value_len))];
        let database = if self.database_word() != 0 { 2 } else { 0 };
        let expiry = [0, 6, 8][usize::from(self.expiry_code())];
        1 + key + value + 4 + database + expiry + self.tags.bytes().len()
    }

    /// Writes the header at the start of `to` and returns its length. `to` must be large enough, and bytes after the
    /// header may be overwritten.
    #[inline]
    pub fn write(&self, to: &mut [u8]) -> usize {
        let mut at = if let Some(head) = to.first_chunk_mut() {
            self.write_numbers(head)
        } else {
            let mut head = [0; NUMBERS_MAX];
            let at = self.write_numbers(&mut head);
            to[..at].copy_from_slice(&head[..at]);
            at
        };
        if !self.tags.is_none() {
            let tags = self.tags.bytes();
            to[at..at + tags.len()].copy_from_slice(tags);
            at += tags.len();
        }
        at
    }

    /// Writes all header fields except the tags.
    ///
    /// Each integer is stored at full width, and the next field overwrites the excess. A fixed-length copy is one
    /// instruction, whereas a variable-length copy is a function call.
    #[inline]
    fn write_numbers(&self, head: &mut [u8; NUMBERS_MAX]) -> usize {
        let value = value_code(self.value_len);
        let expiry = self.expiry_code();
        let mut shape = value | expiry << EXPIRY_SHIFT;
        if self.is_collection {
            shape |= IS_COLLECTION;
        }

        if self.class == Class::Data {
            shape |= IS_DATA;
        }

        let mut at = match self.key_len {
            1..=0xff => {
                head[1] = self.key_len as u8;
                2
            }
            0x100..=0xffff => {
                head[1..5].copy_from_slice(&((self.key_len as u32) << 8).to_le_bytes());
                4
            }
            _ => {
                head[1..9].copy_from_slice(&((self.key_len as u64) << 24).to_le_bytes());
                8
            }
        };

        head[at..at + 4].copy_from_slice(&(self.value_len as u32).to_le_bytes());
        at += 1 << value;
        head[at..at + 4].copy_from_slice(&self.used.to_le_bytes());
        at += 4;

        let database = self.database_word();
        if database != 0 {
            shape |= HAS_DATABASE;
            head[at..at + 2].copy_from_slice(&database.to_le_bytes());
            at += 2;
        }
        if expiry != 0 {
            head[at..at + 8].copy_from_slice(&self.expires_at_ms.to_le_bytes());
            at += if expiry == 1 { 6 } else { 8 };
        }

        head[0] = shape;
        at
    }
}

fn value_code(length: usize) -> u8 {
    match length {
        0..=0xff => 0,
        0x100..=0xffff => 1,
        _ => 2,
    }
}

/// The positions of an entry's fields, relative to its first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    shape: u8,
    has_tags: bool,
    used_at: u32,
    key_at: u32,
    key_len: u32,
    value_len: u32,
}

/// The record at some offset in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentRecord {
    Entry(Layout),
    /// Unused space of this many bytes.
    Filler(usize),
}

/// Decodes the record at the start of `bytes`.
#[inline]
pub fn read(bytes: &[u8]) -> SegmentRecord {
    match bytes[0] {
        FILLER => SegmentRecord::Filler(1),
        LONG_FILLER => SegmentRecord::Filler(word(bytes, 1) as usize),
        _ => SegmentRecord::Entry(Layout::read(bytes)),
    }
}

/// Returns `true` if the first byte alone shows that the entry is a string without tags. May return `false` for such an
/// entry.
#[inline]
pub fn is_plain(bytes: &[u8]) -> bool {
    bytes[0] & (IS_COLLECTION | HAS_DATABASE) == 0
}

/// Flags the entry at the start of `bytes` as data and, unless it has an expiry, which uses the same bits, as spliced.
pub fn note_changed_in_parts(bytes: &mut [u8]) {
    bytes[0] |= IS_DATA;
    if bytes[0] >> EXPIRY_SHIFT & 0b11 == 0 {
        bytes[0] |= CHANGED_IN_PARTS << EXPIRY_SHIFT;
    }
}

/// Marks `bytes` as unused space.
pub fn fill(bytes: &mut [u8]) {
    if bytes.len() >= LONG_FILLER_BYTES {
        bytes[0] = LONG_FILLER;
        let length = bytes.len() as u32;
        bytes[1..LONG_FILLER_BYTES].copy_from_slice(&length.to_le_bytes());
    } else {
        bytes.fill(FILLER);
    }
}

#[inline]
fn word(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

/// Returns a key length that does not fit in one byte, and the offset of the next field.
#[inline]
fn long_key_len(bytes: &[u8]) -> (u32, usize) {
    match u16::from_le_bytes([bytes[2], bytes[3]]) {
        0 => (word(bytes, 4), 8),
        length => (u32::from(length), 4),
    }
}

impl Layout {
    /// Decodes the layout of the entry at the start of `bytes`, which must not be a filler.
    #[inline(always)]
    pub fn read(bytes: &[u8]) -> Layout {
        let shape = bytes[0];
        let (key_len, at) = if bytes[1] != 0 { (u32::from(bytes[1]), 2) } else { long_key_len(bytes) };
        let (value_len, used_at) = match shape & VALUE_WIDTH {
            0 => (u32::from(bytes[at]), at + 1),
            1 => (u32::from(u16::from_le_bytes([bytes[at], bytes[at + 1]])), at + 2),
            _ => (word(bytes, at), at + 4),
        };
        let mut layout = Layout { shape, has_tags: false, used_at: used_at as u32, key_at: 0, key_len, value_len };
        layout.key_at = layout.tags_at();
        if shape & HAS_DATABASE != 0 { layout.with_tags(bytes) } else { layout }
    }

    /// Completes the layout of an entry that has a database field, and may therefore have tags.
    #[inline(never)]
    fn with_tags(mut self, bytes: &[u8]) -> Layout {
        if bytes[self.used_at as usize + 5] >= 1 << 7 {
            self.has_tags = true;
            self.key_at += Tags::at_start(&bytes[self.key_at as usize..]).bytes().len() as u32;
        }
        self
    }

    #[inline]
    fn tags_at(&self) -> u32 {
        self.expiry_at() + [0, 6, 8, 0][usize::from(self.shape >> EXPIRY_SHIFT & 0b11)]
    }

    #[inline]
    fn expiry_at(&self) -> u32 {
        self.used_at + if self.shape & HAS_DATABASE == 0 { 4 } else { 6 }
    }

    /// Returns the size of the whole entry in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        (self.key_at + self.key_len + self.value_len) as usize
    }

    pub fn key(&self) -> Range<usize> {
        self.key_at as usize..(self.key_at + self.key_len) as usize
    }

    pub fn value(&self) -> Range<usize> {
        (self.key_at + self.key_len) as usize..self.len()
    }

    pub fn key_len(&self) -> u32 {
        self.key_len
    }

    pub fn value_len(&self) -> u32 {
        self.value_len
    }

    /// Returns whether the value is a collection or a compressed string.
    #[inline]
    pub fn is_collection(&self) -> bool {
        self.shape & IS_COLLECTION != 0
    }

    #[inline]
    pub fn class(&self) -> Class {
        if self.shape & IS_DATA == 0 { Class::Cached } else { Class::Data }
    }

    pub fn is_dead(&self) -> bool {
        self.shape & DEAD != 0
    }

    #[inline]
    pub fn has_expiry(&self) -> bool {
        matches!(self.shape >> EXPIRY_SHIFT & 0b11, 1 | 2)
    }

    /// Returns whether the string has been spliced since it was last written whole. Always `false` for an entry with an
    /// expiry.
    pub fn is_changed_in_parts(&self) -> bool {
        self.shape >> EXPIRY_SHIFT & 0b11 == CHANGED_IN_PARTS
    }

    #[inline]
    pub fn database(&self, bytes: &[u8]) -> u16 {
        self.database_word(bytes) & !(HAS_TAGS | PIN)
    }

    /// Returns the entry's slot, which `slot_of` computes unless the entry records it.
    #[inline]
    pub fn slot(&self, bytes: &[u8], slot_of: fn(u16, &[u8]) -> u16) -> u16 {
        let word = self.database_word(bytes) & !HAS_TAGS;
        if word & PIN == 0 { slot_of(word, &bytes[self.key()]) } else { (word >> PIN_SHIFT) * 257 }
    }

    #[inline]
    fn database_word(&self, bytes: &[u8]) -> u16 {
        if self.shape & HAS_DATABASE == 0 {
            return 0;
        }
        let at = self.used_at as usize + 4;
        u16::from_le_bytes([bytes[at], bytes[at + 1]])
    }

    /// Returns whether the entry has an invalidation time or a memcached item's metadata.
    #[inline]
    pub fn has_tags(&self) -> bool {
        self.has_tags
    }

    #[inline]
    pub fn tags<'a>(&self, bytes: &'a [u8]) -> Tags<'a> {
        if self.has_tags { Tags::at_start(&bytes[self.tags_at() as usize..]) } else { Tags::NONE }
    }

    /// Overwrites the entry's invalidation time, if it has one.
    pub fn set_logical_time(&self, bytes: &mut [u8], logical_time: u64) {
        if self.has_tags {
            Tags::set_logical_time(&mut bytes[self.tags_at() as usize..], logical_time);
        }
    }

    #[inline]
    pub fn used(&self, bytes: &[u8]) -> u32 {
        word(bytes, self.used_at as usize)
    }

    #[inline]
    pub fn set_used(&self, bytes: &mut [u8], tick: u32) {
        let at = self.used_at as usize;
        bytes[at..at + 4].copy_from_slice(&tick.to_le_bytes());
    }

    /// Returns the expiry time in Unix milliseconds, or [`NEVER`].
    #[inline]
    pub fn expires_at_ms(&self, bytes: &[u8]) -> u64 {
        let at = self.expiry_at() as usize;
        let mut word = [0; 8];
        match self.shape >> EXPIRY_SHIFT & 0b11 {
            0 | CHANGED_IN_PARTS => return NEVER,
            1 => word[..6].copy_from_slice(&bytes[at..at + 6]),
            _ => word.copy_from_slice(&bytes[at..at + 8]),
        }
        u64::from_le_bytes(word)
    }

    /// Overwrites the expiry in place. Returns `false` if the new expiry does not fit the field's width.
    pub fn set_expiry(&self, bytes: &mut [u8], expires_at_ms: u64) -> bool {
        let at = self.expiry_at() as usize;
        let word = expires_at_ms.to_le_bytes();
        match self.shape >> EXPIRY_SHIFT & 0b11 {
            0 | CHANGED_IN_PARTS => expires_at_ms == NEVER,
            1 if expires_at_ms < 1 << 48 => {
                bytes[at..at + 6].copy_from_slice(&word[..6]);
                true
            }
            2 if expires_at_ms != NEVER => {
                bytes[at..at + 8].copy_from_slice(&word);
                true
            }
            _ => false,
        }
    }

    /// Returns whether `value_len` fits in the header's value length field.
    pub fn has_width_for(&self, value_len: usize) -> bool {
        value_code(value_len) <= self.shape & VALUE_WIDTH
    }

    /// Overwrites the value length in place. The new length must fit the field's width.
    pub fn set_value_len(&self, bytes: &mut [u8], value_len: usize) {
        let width = [1, 2, 4][usize::from(self.shape & VALUE_WIDTH)];
        let at = self.used_at as usize - width;
        bytes[at..at + width].copy_from_slice(&(value_len as u32).to_le_bytes()[..width]);
    }

    /// Marks the entry at the start of `bytes` as dead.
    pub fn kill(&self, bytes: &mut [u8]) {
        bytes[0] |= DEAD;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tags::TagHash;

    fn written(draft: Draft<'_>) -> Vec<u8> {
        let mut bytes = vec![0xaa; draft.len() + 3];
        assert_eq!(draft.write(&mut bytes), draft.len());
        assert_eq!(&bytes[draft.len()..], [0xaa; 3]);
        bytes.truncate(draft.len());
        bytes
    }

    /// Checks the diagram in the module header, byte for byte.
    #[test]
    fn encoding_matches_documented_layout() {
        let plain = Draft {
            database: 0,
            pin: 0,
            key: b"key",
            value: b"value",
            is_collection: false,
            class: Class::Cached,
            grows: false,
            expires_at_ms: NEVER,
            used: 0x0403_0201,
            tags: Tags::NONE,
        };
        assert_eq!(written(plain), [&[0, 3, 5, 1, 2, 3, 4][..], b"key", b"value"].concat());
        let expiring = Draft { expires_at_ms: 0x0605_0403_0201, ..plain };
        assert_eq!(written(expiring), [&[0b0100, 3, 5, 1, 2, 3, 4, 1, 2, 3, 4, 5, 6][..], b"key", b"value"].concat());
        let everything = Draft {
            database: 0x0007,
            pin: pin_of(4 * 257),
            key: &[b'k'; 300],
            value: &[b'v'; 70_000],
            is_collection: false,
            class: Class::Cached,
            grows: false,
            expires_at_ms: 1 << 50,
            used: 0x0403_0201,
            tags: Tags::NONE,
        };
        let header = [0b100_1010, 0, 0x2c, 1, 0x70, 0x11, 1, 0, 1, 2, 3, 4, 7, 8, 0, 0, 0, 0, 0, 0, 4, 0];
        assert_eq!(written(everything), [&header[..], &[b'k'; 300], &[b'v'; 70_000]].concat());
        let tags = tags::encode(0x05_0403_0201, [TagHash(0x0d0c_0b0a)]);
        let tags = Tags::decode(&tags).expect("tags");
        let tagged = Draft { tags, ..plain };
        let header = [0b100_0000, 3, 5, 1, 2, 3, 4, 0, 0x80, 1, 2, 3, 4, 5, 1, 0x0a, 0x0b, 0x0c, 0x0d];
        assert_eq!(written(tagged), [&header[..], b"key", b"value"].concat());
        let untagged = Draft { tags: Tags::decode(&[0; 6]).expect("an invalidation time without tags"), ..everything };
        assert_eq!(Draft { key: &[b'k'; 70_000], ..untagged }.head().len(), HEADER_MAX);
        let counter = Draft { class: Class::Data, ..plain };
        assert_eq!(written(counter), [&[0x10, 3, 5, 1, 2, 3, 4][..], b"key", b"value"].concat());
        let collection = Draft { is_collection: true, ..plain };
        assert_eq!(written(collection), [&[0x80, 3, 5, 1, 2, 3, 4][..], b"key", b"value"].concat());
        let middle = Draft { value: &[b'v'; 256], ..plain };
        assert_eq!(written(middle)[..8], [1, 3, 0, 1, 1, 2, 3, 4]);
    }

    #[test]
    fn entries_round_trip() {
        let tags = tags::encode(9, [7, 8, 9].map(TagHash));
        let tags = Tags::decode(&tags).expect("tags");
        for (database, tags) in [0, 1, 511].into_iter().flat_map(|of| [(of, Tags::NONE), (of, tags)]) {
            for key_len in [0, 1, 255, 256, 65_535, 65_536] {
                for value_len in [0, 1, 255, 256, 65_535, 65_536] {
                    for expires_at_ms in [NEVER, 0, (1 << 48) - 1, 1 << 48, NEVER - 1] {
                        let (key, value) = (vec![1; key_len], vec![2; value_len]);
                        let draft = Draft {
                            database,
                            pin: pin_of(database % 64 * 257),
                            key: &key,
                            value: &value,
                            is_collection: false,
                            class: Class::Cached,
                            grows: false,
                            expires_at_ms,
                            used: 77,
                            tags,
                        };
                        let mut bytes = written(draft);
                        let SegmentRecord::Entry(layout) = read(&bytes) else { panic!("a filler") };
                        assert_eq!(layout.len(), bytes.len());
                        assert_eq!((&bytes[layout.key()], &bytes[layout.value()]), (&key[..], &value[..]));
                        assert_eq!((layout.database(&bytes), layout.used(&bytes)), (database, 77));
                        assert_eq!(layout.slot(&bytes, |_, _| 0), database % 64 * 257);
                        assert_eq!(layout.expires_at_ms(&bytes), expires_at_ms);
                        assert_eq!((layout.has_expiry(), layout.tags(&bytes)), (expires_at_ms != NEVER, tags));
                        layout.set_used(&mut bytes, 78);
                        assert_eq!((layout.used(&bytes), &bytes[layout.key()]), (78, &key[..]));
                        assert!(!layout.is_dead());
                        layout.kill(&mut bytes);
                        let SegmentRecord::Entry(layout) = read(&bytes) else { panic!("a filler") };
                        assert!(layout.is_dead() && layout.len() == bytes.len());
                    }
                }
            }
        }
    }

    #[test]
    fn expiry_is_overwritten_in_place_if_it_fits() {
        let widths = [NEVER, 5, 1 << 50];
        for before in widths {
            for after in [NEVER, 6, 1 << 51] {
                let draft = Draft {
                    database: 0,
                    pin: 0,
                    key: b"k",
                    value: b"v",
                    is_collection: false,
                    class: Class::Cached,
                    grows: false,
                    expires_at_ms: before,
                    used: 0,
                    tags: Tags::NONE,
                };
                let mut bytes = written(draft);
                let layout = Layout::read(&bytes);
                let fits =
                    Draft { expires_at_ms: after, ..draft }.len() == draft.len() || (before, after) == (1 << 50, 6);
                assert_eq!(layout.set_expiry(&mut bytes, after), fits, "{before} to {after}");
                assert_eq!(layout.expires_at_ms(&bytes), if fits { after } else { before });
                assert_eq!((&bytes[layout.key()], &bytes[layout.value()]), (&b"k"[..], &b"v"[..]));
            }
        }
    }

    #[test]
    fn fillers_of_any_length_are_skipped() {
        for length in 1..40 {
            let mut bytes = vec![0xaa; length + 1];
            fill(&mut bytes[..length]);
            let mut at = 0;
            while at < length {
                let SegmentRecord::Filler(step) = read(&bytes[at..]) else { panic!("an entry") };
                at += step;
            }
            assert_eq!((at, bytes[length]), (length, 0xaa));
        }
    }
}
