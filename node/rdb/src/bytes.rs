//! The primitive encodings of the RDB format: lengths, integers and strings.
//!
//! ```text
//!   length   00 + 6 bits │ 01 + 14 bits │ 0x80 + u32 │ 0x81 + u64, big endian │ 11 + the type of an encoded string
//!   string   length, bytes │ type 0: i8 │ 1: i16 │ 2: i32, little endian │ 3: compressed length, length, LZF data
//! ```

use super::{Interruption, Parsed};
use std::borrow::Cow;

/// Maximum length of a string that is read in one piece. Equal to the maximum size of a value.
pub const TEXT_BYTES_MAX: u64 = 512 << 20;

/// The first byte of a length that takes 64 bits.
pub const WIDE_LENGTH: u8 = 0x81;

/// A cursor over the input that has not been parsed yet.
#[derive(Clone, Copy, Debug)]
pub struct UnreadBytes<'a>(pub &'a [u8]);

/// A decoded length field: either a length, or the type of a specially encoded string.
enum LengthPrefix {
    Length(u64),
    Form(u8),
}

impl<'a> UnreadBytes<'a> {
    pub fn bytes(&mut self, count: u64) -> Parsed<&'a [u8]> {
        let there = self.0.len() as u64;
        if there < count {
            return Err(Interruption::More(count - there));
        }
        let (taken, rest) = self.0.split_at(count as usize);
        self.0 = rest;
        Ok(taken)
    }

    pub fn array<const N: usize>(&mut self) -> Parsed<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(Interruption::More((N - self.0.len().min(N)) as u64))?;
        self.0 = rest;
        Ok(*taken)
    }

    pub fn byte(&mut self) -> Parsed<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Reads a little-endian `u64`.
    pub fn word(&mut self) -> Parsed<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn head(&mut self) -> Parsed<LengthPrefix> {
        let first = self.byte()?;
        Ok(match first >> 6 {
            0 => LengthPrefix::Length(u64::from(first)),
            1 => LengthPrefix::Length(u64::from(first & 63) << 8 | u64::from(self.byte()?)),
            2 if first == 0x80 => LengthPrefix::Length(u64::from(u32::from_be_bytes(self.array()?))),
            2 if first == WIDE_LENGTH => LengthPrefix::Length(u64::from_be_bytes(self.array()?)),
            3 => LengthPrefix::Form(first & 63),
            _ => return Err(Interruption::Bad("unknown length encoding")),
        })
    }

    pub fn length(&mut self) -> Parsed<u64> {
        match self.head()? {
            LengthPrefix::Length(length) => Ok(length),
            LengthPrefix::Form(_) => Err(Interruption::Bad("expected a length, found an encoded string")),
        }
    }

    pub fn skip_lengths(&mut self, count: usize) -> Parsed<()> {
        (0..count).try_for_each(|_| self.length().map(|_| ()))
    }

    /// Peeks at the length of the next string. Returns `None` if the string is an integer or is compressed.
    pub fn plain_length(mut self) -> Parsed<Option<u64>> {
        Ok(match self.head()? {
            LengthPrefix::Length(length) => Some(length),
            LengthPrefix::Form(_) => None,
        })
    }

    /// Peeks at whether the next string is [`marked`](crate::payload::marked).
    pub fn is_marked(mut self) -> Parsed<bool> {
        Ok(self.byte()? == WIDE_LENGTH)
    }

    /// Skips a string that is neither an integer nor compressed.
    pub fn skip_text(&mut self) -> Parsed<()> {
        let length = self.length()?;
        self.bytes(length).map(|_| ())
    }

    /// Skips a string in any encoding, and returns an upper bound of its decoded length.
    pub fn skip_any_text(&mut self) -> Parsed<u64> {
        let (stored, decoded) = match self.head()? {
            LengthPrefix::Length(length) => (length, length),
            LengthPrefix::Form(form @ 0..=2) => (1 << form, "-2147483648".len() as u64),
            LengthPrefix::Form(3) => (self.length()?, self.length()?),
            LengthPrefix::Form(_) => return Err(Interruption::Bad("unknown string encoding")),
        };

        self.bytes(bounded(stored)?)?;
        bounded(decoded)
    }

    /// Reads a string, which is copied only if it is an integer or is compressed.
    pub fn borrowed_text(&mut self) -> Parsed<Cow<'a, [u8]>> {
        let mut rest = *self;
        let LengthPrefix::Length(length) = rest.head()? else { return self.text().map(Cow::Owned) };
        let text = rest.bytes(bounded(length)?)?;

        *self = rest;
        Ok(Cow::Borrowed(text))
    }

    pub fn text(&mut self) -> Parsed<Vec<u8>> {
        let number = |number: i64| Ok(number.to_string().into_bytes());
        match self.head()? {
            LengthPrefix::Length(length) => Ok(self.bytes(bounded(length)?)?.to_vec()),
            LengthPrefix::Form(0) => number(i64::from(self.byte()? as i8)),
            LengthPrefix::Form(1) => number(i64::from(i16::from_le_bytes(self.array()?))),
            LengthPrefix::Form(2) => number(i64::from(i32::from_le_bytes(self.array()?))),
            LengthPrefix::Form(3) => {
                let packed = bounded(self.length()?)?;
                let length = bounded(self.length()?)?;
                let text = inflated(self.bytes(packed)?, length as usize);
                text.ok_or(Interruption::Bad("corrupt compressed string"))
            }
            LengthPrefix::Form(_) => Err(Interruption::Bad("unknown string encoding")),
        }
    }
}

fn bounded(length: u64) -> Parsed<u64> {
    if length > TEXT_BYTES_MAX { Err(Interruption::Bad("string is larger than 512 MiB")) } else { Ok(length) }
}

/// Decompresses LZF data. Returns `None` if the data is corrupt or does not expand to exactly `length` bytes.
///
/// A control byte `n` below 32 is followed by `n + 1` literal bytes. Any other control byte starts a back-reference,
/// which has a length and an offset into the output.
fn inflated(packed: &[u8], length: usize) -> Option<Vec<u8>> {
    // LZF expands less than 90 times. Reject a larger claim before allocating memory for it.
    if length / 90 > packed.len() {
        return None;
    }

    let mut out: Vec<u8> = Vec::with_capacity(length);
    let mut rest = UnreadBytes(packed);
    while !rest.0.is_empty() {
        let control = u64::from(rest.byte().ok()?);
        if control < 32 {
            out.extend_from_slice(rest.bytes(control + 1).ok()?);
            continue;
        }

        let mut count = control as usize >> 5;
        if count == 7 {
            count += usize::from(rest.byte().ok()?);
        }
        let back = (control as usize & 31) << 8 | usize::from(rest.byte().ok()?);
        let from = out.len().checked_sub(back + 1)?;
        if out.len() + count + 2 > length {
            return None;
        }

        if count + 2 <= back + 1 {
            out.extend_from_within(from..from + count + 2);
        } else {
            // The source overlaps the destination, so copy one byte at a time.
            for at in from..from + count + 2 {
                out.push(out[at]);
            }
        }
    }
    (out.len() == length).then_some(out)
}

pub fn put_length(length: u64, out: &mut Vec<u8>) {
    match length {
        0..64 => out.push(length as u8),
        64..16384 => out.extend_from_slice(&[0x40 | (length >> 8) as u8, length as u8]),
        _ => match u32::try_from(length) {
            Ok(length) => {
                out.push(0x80);
                out.extend_from_slice(&length.to_be_bytes());
            }
            Err(_) => out.extend(wide_length(length)),
        },
    }
}

/// Returns the 64-bit encoding of a length.
pub fn wide_length(length: u64) -> impl Iterator<Item = u8> {
    [WIDE_LENGTH].into_iter().chain(length.to_be_bytes())
}

pub fn put_text(text: &[u8], out: &mut Vec<u8>) {
    put_length(text.len() as u64, out);
    out.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lzf_expands_valid_input_and_rejects_corrupt_input() {
        assert_eq!(inflated(b"\x00a\xe0\x04\x00", 14).map(|text| text.len()), Some(14));
        assert_eq!(inflated(b"\xe0\x04\x00", 13), None, "back-reference before the start of the output");
        assert_eq!(inflated(b"\x00a\xe0\xff\x00", 1 << 30), None);
    }

    #[test]
    fn lengths_round_trip() {
        for length in [0, 63, 64, 16383, 16384, u64::from(u32::MAX), 1 << 32, u64::MAX] {
            let mut out = Vec::new();
            put_length(length, &mut out);
            let mut rest = UnreadBytes(&out);
            assert_eq!((rest.length(), rest.0.len()), (Ok(length), 0));
            assert!(matches!(UnreadBytes(&out[..out.len() - 1]).length(), Err(Interruption::More(1))));
        }
    }
}
