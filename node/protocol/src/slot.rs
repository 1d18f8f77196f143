//! Hash slots: maps each key to one of 16384 slots by the CRC16 of the key or its hash tag.
//!
//! This follows "Key distribution model" and "Hash tags" in the Redis cluster specification
//! (<https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/>). The CRC16 is the XMODEM variant:
//! polynomial 0x1021, initial value 0, no reflection. Slot ownership is handled elsewhere.

use crate::namespace::{DATABASES, PINNED};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of hash slots, fixed by the Redis cluster protocol.
pub const SLOTS: u16 = 16384;

/// A hash slot. Its number is always below [`SLOTS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Slot(u16);

impl Slot {
    /// The lowest slot.
    pub const FIRST: Slot = Slot(0);

    /// The highest slot.
    pub const LAST: Slot = Slot(SLOTS - 1);

    /// Returns the slot with this number, or `None` if `number` is not below [`SLOTS`].
    pub fn new(number: u16) -> Option<Slot> {
        (number < SLOTS).then_some(Slot(number))
    }

    /// Returns the slot number.
    pub fn number(self) -> u16 {
        self.0
    }

    /// Returns the slot number as an index.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// Returns an iterator over all slots in ascending order.
    pub fn all() -> impl DoubleEndedIterator<Item = Slot> {
        (0..SLOTS).map(Slot)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<'de> Deserialize<'de> for Slot {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Slot, D::Error> {
        let number = u16::deserialize(deserializer)?;
        Slot::new(number)
            .ok_or_else(|| serde::de::Error::custom(format!("slot {number} is out of range: must be below {SLOTS}")))
    }
}

/// An inclusive range of slots, as returned by `CLUSTER SLOTS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SlotRange {
    /// The first slot in the range.
    pub first: Slot,
    /// The last slot in the range.
    pub last: Slot,
}

impl SlotRange {
    /// Returns the number of slots in the range.
    pub fn len(&self) -> usize {
        (self.last.index() + 1).saturating_sub(self.first.index())
    }

    /// Returns `true` if the range contains no slots.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns `true` if the range contains `slot`.
    pub fn contains(&self, slot: Slot) -> bool {
        self.first <= slot && slot <= self.last
    }

    /// Merges adjacent slots or ranges into as few ranges as possible. `parts` must be in ascending order.
    pub fn join<T: Into<SlotRange>>(parts: impl IntoIterator<Item = T>) -> Vec<SlotRange> {
        let mut ranges: Vec<SlotRange> = Vec::new();
        for part in parts {
            SlotRange::push(&mut ranges, part.into());
        }
        ranges
    }

    /// Appends `next` to `ranges`, merging it into the last range if they are adjacent. `next` must come after all
    /// existing ranges.
    pub fn push(ranges: &mut Vec<SlotRange>, next: SlotRange) {
        match ranges.last_mut() {
            Some(range) if range.last.0 + 1 == next.first.0 => range.last = next.last,
            _ => ranges.push(next),
        }
    }
}

impl From<Slot> for SlotRange {
    fn from(slot: Slot) -> SlotRange {
        SlotRange { first: slot, last: slot }
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last { write!(f, "{}", self.first) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

/// Returns the slot of `key`. If the key has a non-empty hash tag between its first `{` and the next `}`, only the tag
/// is hashed.
pub fn slot_of(key: &[u8]) -> Slot {
    let bytes = if has_brace(key) { hash_tag(key).unwrap_or(key) } else { key };
    Slot(crc16(bytes) % SLOTS)
}

/// Returns the slot of `key` in `database`. All keys of a pinned database share one slot, and those slots are spread
/// evenly over the slot range. Pinned prefixes and pin rules are not considered: see [`crate::namespace::Pins`].
#[inline]
pub fn slot_in(database: u16, key: &[u8]) -> Slot {
    if database & PINNED == 0 {
        return slot_of(key);
    }
    let each = SLOTS / DATABASES;
    Slot((database % DATABASES) * each + each / 2)
}

/// Returns whether `key` contains a `{`. Most keys do not, and this is cheaper than looking for its position.
#[inline]
fn has_brace(key: &[u8]) -> bool {
    let (head, words) = split_into_words(key);
    matches_in(b'{', &head) != 0 || words.iter().any(|word| matches_in(b'{', word) != 0)
}

/// Splits `bytes` into words, of which the first is padded with leading zeros.
///
/// The lengths of keys vary, so the CPU would mispredict a loop over the odd bytes.
#[inline(always)]
fn split_into_words(bytes: &[u8]) -> ([u8; 8], &[[u8; 8]]) {
    let (odd, words) = bytes.as_rchunks::<8>();

    let head = if let Some(first) = bytes.first_chunk() {
        u64::from_be_bytes(*first).unbounded_shr(64 - 8 * odd.len() as u32)
    } else if let Some(first) = bytes.first_chunk()
        && let Some(last) = bytes.last_chunk()
    {
        // The two halves may overlap.
        let high = u64::from(u32::from_be_bytes(*first)) << (8 * (odd.len() - 4));
        high | u64::from(u32::from_be_bytes(*last))
    } else {
        odd.iter().fold(0, |head, byte| head << 8 | u64::from(*byte))
    };

    (head.to_be_bytes(), words)
}

/// Returns the hash tag of `key`, if it has one that is not empty.
#[inline(never)]
pub(crate) fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let open = position_of(b'{', key)?;
    let rest = &key[open + 1..];
    let length = position_of(b'}', rest)?;

    (length > 0).then(|| &rest[..length])
}

/// Returns the index of the first `wanted` in `bytes`. Keys are too short to repay the set-up of `memchr`.
#[inline]
fn position_of(wanted: u8, bytes: &[u8]) -> Option<usize> {
    let (words, rest) = bytes.as_chunks::<8>();
    for (index, word) in words.iter().enumerate() {
        let matches = matches_in(wanted, word);
        if matches != 0 {
            return Some(index * 8 + matches.trailing_zeros() as usize / 8);
        }
    }

    let in_rest = rest.iter().position(|&byte| byte == wanted)?;
    Some(words.len() * 8 + in_rest)
}

/// Returns a mask whose lowest set bit is in the first byte of `word` that equals `wanted`, or 0 if none does.
///
/// XOR turns each match into a zero byte, which is detected because subtracting one from it borrows. The borrow may flag
/// later bytes too, but never an earlier one.
#[inline]
fn matches_in(wanted: u8, word: &[u8; 8]) -> u64 {
    const ONES: u64 = u64::MAX / 0xff;

    let differing = u64::from_le_bytes(*word) ^ (ONES * u64::from(wanted));
    differing.wrapping_sub(ONES) & !differing & (ONES << 7)
}

/// Computes the CRC16 with slicing-by-8. The eight table lookups of a step are independent, so the CPU runs them in
/// parallel.
///
/// Most keys are short. The `crc` crate hashes those a byte at a time, which takes three times as long.
#[inline]
fn crc16(bytes: &[u8]) -> u16 {
    // The initial value is 0, so leading zeros do not change the result.
    let (head, words) = split_into_words(bytes);
    words.iter().fold(crc16_step(0, &head), crc16_step)
}

#[inline(always)]
fn crc16_step(crc: u16, word: &[u8; 8]) -> u16 {
    let [high, low] = crc.to_be_bytes();
    let at = |zeros: usize, byte: u8| CRC16_TABLES[zeros][usize::from(byte)];

    at(7, word[0] ^ high)
        ^ at(6, word[1] ^ low)
        ^ at(5, word[2])
        ^ at(4, word[3])
        ^ at(3, word[4])
        ^ at(2, word[5])
        ^ at(1, word[6])
        ^ at(0, word[7])
}

/// Lookup tables for slicing-by-8. `CRC16_TABLES[n][b]` is the CRC of byte `b` followed by `n` zero bytes.
static CRC16_TABLES: [[u16; 256]; 8] = crc16_tables();

const fn crc16_tables() -> [[u16; 256]; 8] {
    let mut tables = [[0u16; 256]; 8];
    let mut i = 0;
    while i < 256 {
        let mut crc = (i as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
            bit += 1;
        }
        tables[0][i] = crc;
        i += 1;
    }
    let mut zeros = 1;
    while zeros < 8 {
        let mut i = 0;
        while i < 256 {
            let crc = tables[zeros - 1][i];
            tables[zeros][i] = (crc << 8) ^ tables[0][(crc >> 8) as usize];
            i += 1;
        }
        zeros += 1;
    }
    tables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc16_matches_specification() {
        assert_eq!(crc16(b"123456789"), 0x31C3);
        assert_eq!(slot_of(b"foo").number(), 12182);
        assert_eq!(slot_of(b"").number(), 0);
    }

    #[test]
    fn crc16_matches_bitwise_reference_at_every_length() {
        let bytes: Vec<u8> = (0..100u8).map(|n| n.wrapping_mul(151) ^ 0x5a).collect();
        for length in 0..bytes.len() {
            let expected = bytes[..length].iter().fold(0u16, |crc, &byte| {
                let step = |crc: u16, _| if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
                (0..8).fold(crc ^ u16::from(byte) << 8, step)
            });
            assert_eq!(crc16(&bytes[..length]), expected, "length {length}");
        }
    }

    #[test]
    fn only_non_empty_hash_tag_is_hashed() {
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"{user1000}.followers"));
        assert_eq!(slot_of(b"foo{bar}{zap}"), slot_of(b"bar"));
        assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
        assert_ne!(slot_of(b"foo{}{bar}"), slot_of(b"bar"));
        assert_ne!(slot_of(b"foo{}{bar}"), slot_of(b""));
        assert_eq!(slot_of(b"foo{bar").number(), crc16(b"foo{bar") % SLOTS);
    }

    #[test]
    fn brace_is_found_anywhere_in_any_length() {
        for length in 0..34 {
            let plain = vec![b'z'; length];
            assert!(!has_brace(&plain), "length {length}");

            for at in 0..length {
                let mut key = plain.clone();
                key[at] = b'{';
                assert!(has_brace(&key), "at {at} of {length}");
            }
        }
    }

    #[test]
    fn position_is_exact_beside_every_other_byte() {
        for filler in (0..=u8::MAX).filter(|&byte| byte != b'{') {
            let mut bytes = [filler; 21];
            assert_eq!(position_of(b'{', &bytes), None);

            for index in (0..bytes.len()).rev() {
                bytes[index] = b'{';
                assert_eq!(position_of(b'{', &bytes), Some(index), "filler {filler}");
            }
        }
    }

    #[test]
    fn join_merges_adjacent_slots() {
        let slots = [0, 1, 2, 5, 7, 8].map(Slot);
        let text: Vec<String> = SlotRange::join(slots).iter().map(ToString::to_string).collect();
        assert_eq!(text, ["0-2", "5", "7-8"]);
    }
}
