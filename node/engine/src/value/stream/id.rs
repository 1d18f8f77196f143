//! Stream entry IDs: their ordering, parsing and formatting. `stream.rs` generates new IDs.

use crate::value::packed::integer_of;
use std::fmt;

/// Maximum length of an ID's text, as in Redis, which also ignores everything after a NUL byte.
const TEXT_BYTES_MAX: usize = 127;

/// The ID of a stream entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId {
    /// A time in Unix milliseconds.
    pub ms: u64,
    /// The sequence number among the entries of the same millisecond.
    pub sequence: u64,
}

impl StreamId {
    /// The lowest ID, `0-0`.
    pub const MIN: StreamId = StreamId { ms: 0, sequence: 0 };
    /// The highest ID.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, sequence: u64::MAX };

    /// Creates an ID from its two parts.
    pub fn new(ms: u64, sequence: u64) -> StreamId {
        StreamId { ms, sequence }
    }

    /// Parses `ms-sequence`, or `ms` alone with `missing` as the sequence number.
    pub fn parse(text: &[u8], missing: u64) -> Option<StreamId> {
        if text.len() > TEXT_BYTES_MAX {
            return None;
        }
        let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
        match text.iter().position(|byte| *byte == b'-') {
            Some(at) => Some(StreamId::new(decimal(&text[..at])?, decimal(&text[at + 1..])?)),
            None => Some(StreamId::new(decimal(text)?, missing)),
        }
    }

    /// Returns the next higher ID, or `None` for [`StreamId::MAX`].
    pub fn next(self) -> Option<StreamId> {
        match self.sequence.checked_add(1) {
            Some(sequence) => Some(StreamId { sequence, ..self }),
            None => Some(StreamId::new(self.ms.checked_add(1)?, 0)),
        }
    }

    /// Returns the next lower ID, or `None` for [`StreamId::MIN`].
    pub fn previous(self) -> Option<StreamId> {
        match self.sequence.checked_sub(1) {
            Some(sequence) => Some(StreamId { sequence, ..self }),
            None => Some(StreamId::new(self.ms.checked_sub(1)?, u64::MAX)),
        }
    }
}

/// Parses a number as Redis does in IDs, following C's `strtoull`: leading whitespace, a sign and leading zeros are
/// allowed. A negative number wraps, unless it is in canonical form, which is rejected.
fn decimal(text: &[u8]) -> Option<u64> {
    let blanks = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t'..=b'\r')).count();
    let (digits, is_negative) = match &text[blanks..] {
        [b'-', digits @ ..] => (digits, true),
        [b'+', digits @ ..] => (digits, false),
        digits => (digits, false),
    };
    if !digits.iter().all(u8::is_ascii_digit) || (is_negative && integer_of(text).is_some()) {
        return None;
    }
    let number: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(if is_negative { number.wrapping_neg() } else { number })
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_ids_and_rejects_invalid_ones() {
        assert_eq!(StreamId::parse(b"5", 7), Some(StreamId::new(5, 7)));
        assert_eq!(StreamId::parse(b"5-3", 7), Some(StreamId::new(5, 3)));
        assert_eq!(StreamId::parse(b"18446744073709551615-18446744073709551615", 0), Some(StreamId::MAX));
        for text in ["", "-", "5-", "-5", "5-3-1", "a", "12-1x", "-0-5", "5-*", "5--3", "18446744073709551616"] {
            assert_eq!(StreamId::parse(text.as_bytes(), 0), None, "{text}");
        }
        assert_eq!(StreamId::parse(&[b'0'; 128], 0), None);
    }

    #[test]
    fn parsing_is_as_lenient_as_redis() {
        for text in ["05-3", "+5-3", " 5-3", "5-03", "5-+3", "5- 3", "5-3\0-9"] {
            assert_eq!(StreamId::parse(text.as_bytes(), 0), Some(StreamId::new(5, 3)), "{text}");
        }
        assert_eq!(StreamId::parse(b"5--03", 0), Some(StreamId::new(5, 0u64.wrapping_sub(3))));
    }

    #[test]
    fn next_and_previous_cross_millisecond_boundaries() {
        assert_eq!(StreamId::new(5, u64::MAX).next(), Some(StreamId::new(6, 0)));
        assert_eq!(StreamId::new(6, 0).previous(), Some(StreamId::new(5, u64::MAX)));
        assert_eq!(StreamId::new(6, 1).previous(), Some(StreamId::new(6, 0)));
        assert_eq!((StreamId::MAX.next(), StreamId::MIN.previous()), (None, None));
    }
}
