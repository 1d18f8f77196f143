//! The packed encoding: a small collection as one block of consecutive items, stored inline as an entry's value.
//!
//! ```text
//!   block    │ tag │ count u16 │ element │ element │ …
//!   item     │ length: 1 byte below 0xfe, else 0xfe and u16, else 0xff and u32 │ bytes │
//!   element  hash: field item, value item; with tag 2 also the field's expiry, u64, Unix ms, 0: never
//!            list, set: one item
//!            sorted set: a score, then an item;  score │ code │ i8, i16, i32 or f64 │
//!   set of integers only:  │ tag │ width 2, 4 or 8 │ the integers, ascending │
//!   list of integers only: the same, in the order of the list
//! ```
//!
//! A lookup scans the preceding elements, typically a few hundred at most, and a change shifts the following ones.
//! Integers are little-endian. `limits.rs` sets the size at which a collection is converted to the form in `large.rs`.

use std::ops::Range;

/// Tag bytes. The first byte of a block identifies its encoding.
pub const HASH: u8 = 1;
pub const HASH_WITH_EXPIRIES: u8 = 2;
pub const LIST: u8 = 3;
pub const SET: u8 = 4;
pub const INTEGERS: u8 = 5;
pub const SORTED_SET: u8 = 6;
pub const INTEGER_LIST: u8 = 8;

/// Offset of the first element.
pub const HEAD: usize = 3;

const MIDDLE: u8 = 0xfe;
const LONG: u8 = 0xff;

/// Returns an empty block.
pub fn empty(tag: u8) -> Vec<u8> {
    match tag {
        INTEGERS | INTEGER_LIST => vec![tag, 2],
        _ => vec![tag, 0, 0],
    }
}

/// Returns whether a block is a set or a list of integers.
#[inline]
pub fn has_integers(block: &[u8]) -> bool {
    matches!(block.first(), Some(&(INTEGERS | INTEGER_LIST)))
}

/// Returns the number of elements in a block for which [`has_integers`] is false.
#[inline]
pub fn count(block: &[u8]) -> usize {
    usize::from(u16::from_le_bytes([block[1], block[2]]))
}

pub fn set_count(block: &mut [u8], count: usize) {
    block[1..HEAD].copy_from_slice(&(count as u16).to_le_bytes());
}

/// Returns the encoded size of a length.
#[inline]
pub fn length_bytes(length: usize) -> usize {
    match length {
        0..0xfe => 1,
        0xfe..=0xffff => 3,
        _ => 5,
    }
}

#[inline]
pub fn put_length(length: usize, out: &mut Vec<u8>) {
    match length {
        0..0xfe => out.push(length as u8),
        0xfe..=0xffff => {
            out.push(MIDDLE);
            out.extend_from_slice(&(length as u16).to_le_bytes());
        }
        _ => {
            out.push(LONG);
            out.extend_from_slice(&(length as u32).to_le_bytes());
        }
    }
}

#[inline]
pub fn put_item(item: &[u8], out: &mut Vec<u8>) {
    put_length(item.len(), out);
    out.extend_from_slice(item);
}

/// Decodes the length at offset `at`. Returns it and the offset that follows it.
#[inline(always)]
pub fn length_at(bytes: &[u8], at: usize) -> (usize, usize) {
    match bytes[at] {
        MIDDLE | LONG => long_length_at(bytes, at),
        short => (usize::from(short), at + 1),
    }
}

/// Decodes a length of several bytes. It is separate so that scans, which mostly meet short items, stay tight loops.
#[cold]
fn long_length_at(bytes: &[u8], at: usize) -> (usize, usize) {
    if bytes[at] == MIDDLE {
        return (usize::from(u16::from_le_bytes([bytes[at + 1], bytes[at + 2]])), at + 3);
    }

    let word = [bytes[at + 1], bytes[at + 2], bytes[at + 3], bytes[at + 4]];
    (u32::from_le_bytes(word) as usize, at + 5)
}

/// Returns the byte range of the contents of the item at offset `at`.
#[inline(always)]
pub fn item_at(bytes: &[u8], at: usize) -> Range<usize> {
    let (length, start) = length_at(bytes, at);
    start..start + length
}

/// Decodes one item from untrusted bytes and advances `rest`. Returns `None` if the item is truncated.
pub fn take_item<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let needed = match *rest.first()? {
        MIDDLE => 3,
        LONG => 5,
        _ => 1,
    };
    if rest.len() < needed {
        return None;
    }

    let item = item_at(rest, 0);
    let taken = rest.get(item.clone())?;
    let after = &rest[item.end..];
    *rest = after;
    Some(taken)
}

/// Replaces a range of the block with `new`.
pub fn splice(block: &mut Vec<u8>, range: Range<usize>, new: &[u8]) {
    let old = range.len();
    let tail = block.len() - range.end;
    if new.len() > old {
        block.resize(block.len() + new.len() - old, 0);
        block.copy_within(range.end..range.end + tail, range.start + new.len());
    } else {
        block.copy_within(range.end..range.end + tail, range.start + new.len());
        block.truncate(range.start + new.len() + tail);
    }

    block[range.start..range.start + new.len()].copy_from_slice(new);
}

/// Inserts an item at offset `at`.
pub fn insert_item(block: &mut Vec<u8>, at: usize, item: &[u8]) {
    let end = block.len();
    put_item(item, block);
    if at == end {
        return;
    }

    // Shifting the later items overwrites the appended copy, so its length prefix is saved first.
    let length = block.len() - end;
    let prefix_bytes = length - item.len();
    let mut prefix = [0; 5];
    prefix[..prefix_bytes].copy_from_slice(&block[end..end + prefix_bytes]);

    block.copy_within(at..end, at + length);
    block[at..at + prefix_bytes].copy_from_slice(&prefix[..prefix_bytes]);
    block[at + prefix_bytes..at + length].copy_from_slice(item);
}

/// Returns the byte range of the element that starts with `key`, in the block of a hash or of a set of strings.
pub fn find_keyed(block: &[u8], key: &[u8]) -> Option<Range<usize>> {
    let has_values = block[0] != SET;
    let expiry_bytes = if block[0] == HASH_WITH_EXPIRIES { 8 } else { 0 };

    let mut at = HEAD;
    while at < block.len() {
        let found = item_at(block, at);
        let end = if has_values { item_at(block, found.end).end + expiry_bytes } else { found.end };
        if is_same(&block[found], key) {
            return Some(at..end);
        }
        at = end;
    }
    None
}

/// Compares two keys. Those of one collection tend to differ at the end, which saves most calls of `memcmp`.
#[inline(always)]
fn is_same(one: &[u8], other: &[u8]) -> bool {
    one.last() == other.last() && one == other
}

/// Returns the byte range of a member's element in a sorted set block.
pub fn find_scored(block: &[u8], member: &[u8]) -> Option<Range<usize>> {
    let mut at = HEAD;
    while at < block.len() {
        let found = item_at(block, at + score_bytes(block, at));
        let start = std::mem::replace(&mut at, found.end);
        if is_same(&block[found], member) {
            return Some(start..at);
        }
    }
    None
}

/// Returns the encoded size of the score at offset `at`.
#[inline]
pub fn score_bytes(bytes: &[u8], at: usize) -> usize {
    match bytes[at] {
        1 => 2,
        2 => 3,
        4 => 5,
        _ => 9,
    }
}

/// Decodes the score at offset `at`. Returns it and the offset that follows it.
#[inline]
pub fn score_at(bytes: &[u8], at: usize) -> (f64, usize) {
    let part = &bytes[at + 1..];
    match bytes[at] {
        1 => (f64::from(part[0] as i8), at + 2),
        2 => (f64::from(i16::from_le_bytes([part[0], part[1]])), at + 3),
        4 => (f64::from(i32::from_le_bytes([part[0], part[1], part[2], part[3]])), at + 5),
        _ => (f64::from_bits(word(part)), at + 9),
    }
}

pub fn put_score(score: f64, out: &mut Vec<u8>) {
    let whole = score as i32;
    // Negative zero is stored as zero, as in Redis.
    if f64::from(whole) != score {
        out.push(8);
        out.extend_from_slice(&score.to_bits().to_le_bytes());
    } else if let Ok(byte) = i8::try_from(whole) {
        out.extend_from_slice(&[1, byte as u8]);
    } else if let Ok(short) = i16::try_from(whole) {
        out.push(2);
        out.extend_from_slice(&short.to_le_bytes());
    } else {
        out.push(4);
        out.extend_from_slice(&whole.to_le_bytes());
    }
}

/// Reads the first 8 bytes as a little-endian `u64`.
#[inline]
pub fn word(bytes: &[u8]) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[..8]);
    u64::from_le_bytes(word)
}

/// Returns the byte range of each element in a block.
pub fn elements(block: &[u8]) -> impl Iterator<Item = Range<usize>> + Clone + '_ {
    let mut at = HEAD;
    std::iter::from_fn(move || {
        if at >= block.len() {
            return None;
        }
        let start = at;
        at = match block[0] {
            HASH => item_at(block, item_at(block, at).end).end,
            HASH_WITH_EXPIRIES => item_at(block, item_at(block, at).end).end + 8,
            SORTED_SET => item_at(block, at + score_bytes(block, at)).end,
            _ => item_at(block, at).end,
        };
        Some(start..at)
    })
}

/// Returns whether untrusted bytes are a well-formed packed block. Integer sets and sorted sets must be in order.
pub fn is_block(bytes: &[u8]) -> bool {
    checked(bytes).is_some()
}

fn checked(bytes: &[u8]) -> Option<()> {
    if has_integers(bytes) {
        let width = usize::from(*bytes.get(1)?);
        let is_whole = matches!(width, 2 | 4 | 8) && (bytes.len() - 2).is_multiple_of(width);
        let numbers = || (0..integer_count(bytes)).map(|index| integer_at(bytes, index));
        let is_ascending = || numbers().zip(numbers().skip(1)).all(|(one, next)| one < next);
        return (is_whole && (bytes[0] == INTEGER_LIST || is_ascending())).then_some(());
    }

    let mut rest = bytes.get(HEAD..)?;
    let mut last: Option<(f64, &[u8])> = None;
    for _ in 0..count(bytes) {
        match bytes[0] {
            HASH => {
                take_item(&mut rest)?;
                take_item(&mut rest)?;
            }
            HASH_WITH_EXPIRIES => {
                take_item(&mut rest)?;
                take_item(&mut rest)?;
                rest = rest.get(8..)?;
            }
            LIST | SET => _ = take_item(&mut rest)?,
            SORTED_SET => {
                let width = if matches!(rest.first()?, 1 | 2 | 4 | 8) { score_bytes(rest, 0) } else { return None };
                let score = score_at(rest.get(..width)?, 0).0;
                rest = &rest[width..];
                let element = (score, take_item(&mut rest)?);
                if score.is_nan() || last.replace(element).is_some_and(|last| last >= element) {
                    return None;
                }
            }
            _ => return None,
        }
    }

    rest.is_empty().then_some(())
}

/// Returns the number of integers in a set or a list of them.
pub fn integer_count(block: &[u8]) -> usize {
    (block.len() - 2) / usize::from(block[1])
}

/// Returns the integer at `index`.
pub fn integer_at(block: &[u8], index: usize) -> i64 {
    let width = usize::from(block[1]);
    let part = &block[2 + index * width..][..width];
    match *part {
        [a, b] => i64::from(i16::from_le_bytes([a, b])),
        [a, b, c, d] => i64::from(i32::from_le_bytes([a, b, c, d])),
        _ => word(part) as i64,
    }
}

/// Returns the integer at `index` as text.
pub fn digits_at(block: &[u8], index: usize) -> Digits {
    Digits::of(integer_at(block, index))
}

/// Converts a block of integers to one with `tag`, whose items are text.
pub fn spell_integers(block: &[u8], tag: u8) -> Vec<u8> {
    let mut new = empty(tag);
    let count = integer_count(block);
    for index in 0..count {
        put_item(digits_at(block, index).as_bytes(), &mut new);
    }
    set_count(&mut new, count);
    new
}

/// Binary-searches an integer set. Returns the integer's index, or else the index at which to insert it.
pub fn find_integer(block: &[u8], number: i64) -> Result<usize, usize> {
    let mut low = 0;
    let mut high = integer_count(block);
    while low < high {
        let middle = (low + high) / 2;
        match integer_at(block, middle).cmp(&number) {
            std::cmp::Ordering::Equal => return Ok(middle),
            std::cmp::Ordering::Less => low = middle + 1,
            std::cmp::Ordering::Greater => high = middle,
        }
    }
    Err(low)
}

/// Returns the size of a block of integers once it has `count` of them, including `number`.
pub fn integer_bytes_with(block: &[u8], count: usize, number: i64) -> usize {
    2 + count * width_of(number).max(usize::from(block[1]))
}

fn width_of(number: i64) -> usize {
    match number {
        -0x8000..=0x7fff => 2,
        -0x8000_0000..=0x7fff_ffff => 4,
        _ => 8,
    }
}

/// Inserts an integer at `index`, widening the block if necessary. A set must not contain it yet.
pub fn add_integer(block: &mut Vec<u8>, index: usize, number: i64) {
    let wanted = width_of(number);
    if wanted > usize::from(block[1]) {
        let mut wider = vec![block[0], wanted as u8];
        for index in 0..integer_count(block) {
            let bytes = integer_at(block, index).to_le_bytes();
            wider.extend_from_slice(&bytes[..wanted]);
        }
        *block = wider;
    }

    let width = usize::from(block[1]);
    let at = 2 + index * width;
    splice(block, at..at, &number.to_le_bytes()[..width]);
}

pub fn remove_integers(block: &mut Vec<u8>, indexes: Range<usize>) {
    let width = usize::from(block[1]);
    splice(block, 2 + indexes.start * width..2 + indexes.end * width, &[]);
}

/// Parses a member as an integer, but only if it is in canonical decimal form.
pub fn integer_of(member: &[u8]) -> Option<i64> {
    let (digits, negative) = match member {
        [b'-', rest @ ..] => (rest, true),
        _ => (member, false),
    };
    if digits.is_empty() || digits.len() > 19 || (digits[0] == b'0' && (digits.len() > 1 || negative)) {
        return None;
    }

    let mut value: i64 = 0;
    for digit in digits {
        let digit = digit.wrapping_sub(b'0');
        if digit > 9 {
            return None;
        }
        let digit = i64::from(digit);
        value = value.checked_mul(10)?;
        value = if negative { value.checked_sub(digit)? } else { value.checked_add(digit)? };
    }
    Some(value)
}

/// An integer in decimal form, stored on the stack.
#[derive(Clone, Copy, Debug)]
pub struct Digits {
    bytes: [u8; 20],
    first: u8,
}

impl Digits {
    pub fn of(number: i64) -> Digits {
        let mut bytes = [0; 20];
        let mut first = 20;
        let mut rest = number.unsigned_abs();
        loop {
            first -= 1;
            bytes[first] = b'0' + (rest % 10) as u8;
            rest /= 10;
            if rest == 0 {
                break;
            }
        }

        if number < 0 {
            first -= 1;
            bytes[first] = b'-';
        }
        Digits { bytes, first: first as u8 }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[usize::from(self.first)..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn integers_round_trip_through_text(number in any::<i64>()) {
            let text = number.to_string();
            prop_assert_eq!(integer_of(text.as_bytes()), Some(number));
            let digits = Digits::of(number);
            prop_assert_eq!(digits.as_bytes(), text.as_bytes());
        }

        #[test]
        fn scores_round_trip(score in any::<f64>(), whole in any::<i32>()) {
            for score in [score, f64::from(whole), f64::from(whole as i16), f64::from(whole as i8)] {
                let mut bytes = Vec::new();
                put_score(score, &mut bytes);
                prop_assert_eq!(score_bytes(&bytes, 0), bytes.len());
                prop_assert_eq!(score_at(&bytes, 0).0, score);
            }
        }

        #[test]
        fn items_round_trip(lengths in proptest::collection::vec(0usize..70_000, 1..5)) {
            let items: Vec<Vec<u8>> = lengths.iter().map(|length| vec![*length as u8; *length]).collect();
            let mut bytes = Vec::new();
            items.iter().for_each(|item| put_item(item, &mut bytes));
            let mut rest = &bytes[..];
            for item in &items {
                prop_assert_eq!(take_item(&mut rest), Some(&item[..]));
            }
            prop_assert!(rest.is_empty());
            prop_assert_eq!(take_item(&mut &bytes[..bytes.len() - 1]).is_some(), items.len() > 1);
        }
    }

    #[test]
    fn unordered_sorted_set_is_rejected() {
        let is_valid = |elements: [(f64, &str); 2]| {
            let mut block = vec![SORTED_SET, 2, 0];
            for (score, member) in elements {
                put_score(score, &mut block);
                put_item(member.as_bytes(), &mut block);
            }
            is_block(&block)
        };
        assert!(is_valid([(1.0, "b"), (2.0, "a")]) && is_valid([(1.0, "a"), (1.0, "b")]));
        assert!(!is_valid([(2.0, "a"), (1.0, "b")]) && !is_valid([(1.0, "b"), (1.0, "a")]));
        assert!(!is_valid([(1.0, "a"), (1.0, "a")]));
    }

    #[test]
    fn non_canonical_text_is_not_an_integer() {
        for text in ["", "-", "+1", "01", "-0", "1 ", "9223372036854775808", "-9223372036854775809", "1.0", "a"] {
            assert_eq!(integer_of(text.as_bytes()), None, "{text}");
        }
    }
}
