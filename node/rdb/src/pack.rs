//! The packed encodings of small collections, which servers write to RDB unchanged.
//!
//! A block is decoded one element at a time, so it needs no more memory than its encoded size.
//!
//! ```text
//!   listpack   bytes u32 │ elements u16 │ element … │ 0xff
//!     element  encoding, with the first bits of a length or number │ data │ length of both, for reading backwards
//!   ziplist    bytes u32 │ tail u32 │ elements u16 │ element … │ 0xff                       Redis 6 and KeyDB
//!     element  length of the previous element: u8, or 254 and u32 │ encoding │ data
//!   zipmap     entries u8 │ name, value … │ 0xff                                            Redis 2
//!     string   length: u8, or 254 and u32 │ for a value: the number of unused bytes after it │ bytes
//!   intset     width u32 │ count u32 │ number …
//! ```

use super::bytes::UnreadBytes;
use super::{Interruption, Parsed, whole};
use dcache_protocol::resp::parse::parse_integer;
use dcache_protocol::resp::reply::push_integer;

const HEAD: usize = 6;
const END: u8 = 0xff;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PackedFormat {
    Listpack,
    Ziplist,
    Zipmap,
    Integers,
}

/// A reader for one packed block.
#[derive(Debug)]
pub struct Pack {
    form: PackedFormat,
    bytes: Vec<u8>,
    at: usize,
    /// The number of elements read so far.
    count: u64,
}

impl Pack {
    pub fn new(form: PackedFormat, bytes: Vec<u8>) -> Pack {
        let head = match form {
            PackedFormat::Listpack => HEAD,
            PackedFormat::Ziplist => 10,
            PackedFormat::Zipmap => 1,
            PackedFormat::Integers => 8,
        };
        Pack { form, bytes, at: head, count: 0 }
    }

    /// Returns the next element, or `None` at the end of the block.
    pub fn next(&mut self) -> Parsed<Option<Vec<u8>>> {
        let Some(bytes) = self.bytes.get(self.at..) else {
            return Err(Interruption::Bad("packed block has a truncated header"));
        };

        let mut rest = UnreadBytes(bytes);
        let element = match self.form {
            PackedFormat::Listpack => listpack(&mut rest),
            PackedFormat::Ziplist => ziplist(&mut rest),
            PackedFormat::Zipmap => zipmap(&mut rest, self.count % 2 == 1),
            PackedFormat::Integers => integer(&mut rest, self.bytes[0]),
        };
        let element = whole(element, "packed block is truncated")?;
        if element.is_none() && !rest.0.is_empty() {
            return Err(Interruption::Bad("packed block has trailing data"));
        }

        self.at = self.bytes.len() - rest.0.len();
        self.count += 1;
        Ok(element)
    }

    /// Returns the next element. Fails at the end of the block.
    pub fn text(&mut self) -> Parsed<Vec<u8>> {
        self.next()?.ok_or(Interruption::Bad("packed block has too few elements"))
    }

    pub fn number(&mut self) -> Parsed<i64> {
        parse_integer(&self.text()?).ok_or(Interruption::Bad("expected an integer in a packed block, found a string"))
    }
}

/// An element of a listpack.
#[derive(Clone, Copy)]
pub enum Packed<'a> {
    Text(&'a [u8]),
    Number(i64),
}

impl<'a> Packed<'a> {
    /// Returns the element as a string. A number is written to `digits`.
    #[inline]
    pub fn text(self, digits: &'a mut Vec<u8>) -> &'a [u8] {
        match self {
            Packed::Text(text) => text,
            Packed::Number(number) => {
                digits.clear();
                push_integer(number, digits);
                digits
            }
        }
    }
}

/// A reader for a listpack that borrows its elements.
pub struct Listpack<'a>(UnreadBytes<'a>);

impl<'a> Listpack<'a> {
    pub fn new(bytes: &'a [u8]) -> Parsed<Listpack<'a>> {
        let mut rest = UnreadBytes(bytes);
        rest.bytes(HEAD as u64)?;
        Ok(Listpack(rest))
    }

    /// Returns the next element, or `None` at the end of the block.
    #[inline]
    pub fn next(&mut self) -> Parsed<Option<Packed<'a>>> {
        match listpack_element(&mut self.0)? {
            None if !self.0.0.is_empty() => Err(Interruption::Bad("packed block has trailing data")),
            element => Ok(element),
        }
    }
}

fn decimal(number: i64) -> Vec<u8> {
    number.to_string().into_bytes()
}

fn listpack(rest: &mut UnreadBytes<'_>) -> Parsed<Option<Vec<u8>>> {
    Ok(listpack_element(rest)?.map(|element| match element {
        Packed::Text(text) => text.to_vec(),
        Packed::Number(number) => decimal(number),
    }))
}

#[inline]
fn listpack_element<'a>(rest: &mut UnreadBytes<'a>) -> Parsed<Option<Packed<'a>>> {
    let before = rest.0.len();
    let first = rest.byte()?;
    let element = match first {
        END => return Ok(None),
        0..0x80 => Packed::Number(i64::from(first)),
        0x80..0xc0 => Packed::Text(rest.bytes(u64::from(first & 63))?),
        0xc0..0xe0 => {
            let value = i64::from(first & 31) << 8 | i64::from(rest.byte()?);
            Packed::Number(if value >= 1 << 12 { value - (1 << 13) } else { value })
        }
        0xe0..0xf0 => {
            let length = u64::from(first & 15) << 8 | u64::from(rest.byte()?);
            Packed::Text(rest.bytes(length)?)
        }
        0xf0 => {
            let length = u32::from_le_bytes(rest.array()?);
            Packed::Text(rest.bytes(u64::from(length))?)
        }
        0xf1..=0xf4 => Packed::Number(signed(rest, [2, 3, 4, 8][usize::from(first - 0xf1)])?),
        _ => return Err(Interruption::Bad("unknown listpack element encoding")),
    };
    rest.bytes(back_bytes(before - rest.0.len()) as u64)?;
    Ok(Some(element))
}

/// Reads a signed little-endian integer of `width` bytes.
fn signed(rest: &mut UnreadBytes<'_>, width: u64) -> Parsed<i64> {
    let bytes = rest.bytes(width)?;
    let is_negative = bytes.last().is_some_and(|last| last & 0x80 != 0);
    let mut word = if is_negative { [0xff; 8] } else { [0; 8] };
    word[..bytes.len()].copy_from_slice(bytes);
    Ok(i64::from_le_bytes(word))
}

fn ziplist(rest: &mut UnreadBytes<'_>) -> Parsed<Option<Vec<u8>>> {
    match rest.byte()? {
        END => return Ok(None),
        254 => _ = rest.bytes(4)?,
        _ => {}
    }
    let form = rest.byte()?;
    let length = match form {
        0..0x40 => u64::from(form),
        0x40..0x80 => u64::from(form & 63) << 8 | u64::from(rest.byte()?),
        0x80 => u64::from(u32::from_be_bytes(rest.array()?)),
        0xc0 => return signed(rest, 2).map(decimal).map(Some),
        0xd0 => return signed(rest, 4).map(decimal).map(Some),
        0xe0 => return signed(rest, 8).map(decimal).map(Some),
        0xf0 => return signed(rest, 3).map(decimal).map(Some),
        0xfe => return signed(rest, 1).map(decimal).map(Some),
        0xf1..=0xfd => return Ok(Some(decimal(i64::from(form & 15) - 1))),
        _ => return Err(Interruption::Bad("unknown ziplist element encoding")),
    };
    rest.bytes(length).map(|text| Some(text.to_vec()))
}

fn zipmap(rest: &mut UnreadBytes<'_>, is_value: bool) -> Parsed<Option<Vec<u8>>> {
    let length = match rest.byte()? {
        END if is_value => return Err(Interruption::Bad("zipmap field has no value")),
        END => return Ok(None),
        254 => u64::from(u32::from_le_bytes(rest.array()?)),
        length => u64::from(length),
    };
    let unused = if is_value { u64::from(rest.byte()?) } else { 0 };
    let text = rest.bytes(length)?.to_vec();
    rest.bytes(unused)?;
    Ok(Some(text))
}

fn integer(rest: &mut UnreadBytes<'_>, width: u8) -> Parsed<Option<Vec<u8>>> {
    match width {
        _ if rest.0.is_empty() => Ok(None),
        2 | 4 | 8 => signed(rest, u64::from(width)).map(decimal).map(Some),
        _ => Err(Interruption::Bad("invalid intset width")),
    }
}

/// Returns the size of the backward length field that follows a listpack element of `length` bytes.
fn back_bytes(length: usize) -> usize {
    match length {
        0..=127 => 1,
        128..=16382 => 2,
        16383..=2_097_150 => 3,
        2_097_151..=268_435_454 => 4,
        _ => 5,
    }
}

/// A listpack builder.
#[derive(Debug)]
pub struct PackWriter {
    bytes: Vec<u8>,
    /// The number of elements written.
    pub count: usize,
}

impl PackWriter {
    pub fn new() -> PackWriter {
        PackWriter { bytes: vec![0; HEAD], count: 0 }
    }

    pub fn text(&mut self, text: &[u8]) {
        if let Some(number) = parse_integer(text) {
            return self.number(number);
        }
        match text.len() {
            length @ 0..64 => self.element(&[0x80 | length as u8], text),
            length @ 64..4096 => self.element(&[0xe0 | (length >> 8) as u8, length as u8], text),
            length => {
                let [a, b, c, d] = (length as u32).to_le_bytes();
                self.element(&[0xf0, a, b, c, d], text);
            }
        }
    }

    pub fn number(&mut self, number: i64) {
        let bytes = number.to_le_bytes();
        match number {
            0..=127 => self.element(&[number as u8], &[]),
            -4096..=4095 => self.element(&[0xc0 | (number >> 8) as u8 & 31, number as u8], &[]),
            -0x8000..=0x7fff => self.element(&[0xf1], &bytes[..2]),
            -0x80_0000..=0x7f_ffff => self.element(&[0xf2], &bytes[..3]),
            -0x8000_0000..=0x7fff_ffff => self.element(&[0xf3], &bytes[..4]),
            _ => self.element(&[0xf4], &bytes),
        }
    }

    fn element(&mut self, form: &[u8], rest: &[u8]) {
        self.bytes.extend_from_slice(form);
        self.bytes.extend_from_slice(rest);

        let length = form.len() + rest.len();
        // The backward length has seven bits per byte. The high bit is set on all but the first, to show that another
        // byte precedes it.
        let last = back_bytes(length) - 1;
        for index in (0..=last).rev() {
            let more = if index == last { 0 } else { 0x80 };
            self.bytes.push((length >> (7 * index)) as u8 & 0x7f | more);
        }
        self.count += 1;
    }

    /// Returns the current size in bytes, including the header.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Appends all elements of `other`.
    pub fn append(&mut self, other: &PackWriter) {
        self.bytes.extend_from_slice(&other.bytes[HEAD..]);
        self.count += other.count;
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.push(END);
        let length = self.bytes.len() as u32;
        self.bytes[..4].copy_from_slice(&length.to_le_bytes());
        // The count saturates at `u16::MAX`, which means that a reader must count the elements itself.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        self.bytes[4..HEAD].copy_from_slice(&count.to_le_bytes());
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn elements(form: PackedFormat, bytes: &[u8]) -> Parsed<Vec<Vec<u8>>> {
        let (mut pack, mut elements) = (Pack::new(form, bytes.to_vec()), Vec::new());
        while let Some(element) = pack.next()? {
            elements.push(element);
        }
        Ok(elements)
    }

    #[test]
    fn listpack_decodes_and_rejects_truncation() {
        let pack = b"\0\0\0\0\0\0\x05\x01\x83abc\x04\xdf\xff\x02\xf1\x00\x80\x03\xff";
        let texts: Vec<Vec<u8>> = [&b"5"[..], b"abc", b"-1", b"-32768"].map(<[u8]>::to_vec).into();
        assert_eq!(elements(PackedFormat::Listpack, pack), Ok(texts));
        assert!((0..pack.len()).all(|length| elements(PackedFormat::Listpack, &pack[..length]).is_err()));
    }

    /// The test data is built from the format descriptions, because no available server still writes these encodings.
    #[test]
    fn ziplist_and_zipmap_decode_and_reject_truncation() {
        let long = vec![b'x'; 300];
        let mut list =
            b"\0\0\0\0\0\0\0\0\0\0\x00\x02ab\x04\xf1\x02\xfd\x02\xfe\x80\x03\xc0\x00\x80\x04\xf0\xff\xff\xff".to_vec();
        list.extend_from_slice(b"\x05\xd0\x00\x00\x00\x80\x06\xe0\x00\x00\x00\x00\x00\x00\x00\x80\x0a\x41\x2c");
        list.extend_from_slice(&long);
        list.extend_from_slice(b"\xfe\x2e\x01\x00\x00\x80\x00\x00\x00\x01z\xff");
        let texts = ["ab", "0", "12", "-128", "-32768", "-1", "-2147483648", "-9223372036854775808"];
        let mut texts: Vec<Vec<u8>> = texts.iter().map(|text| text.as_bytes().to_vec()).collect();
        texts.extend([long.clone(), b"z".to_vec()]);
        assert_eq!(elements(PackedFormat::Ziplist, &list), Ok(texts));
        assert!((0..list.len()).all(|length| elements(PackedFormat::Ziplist, &list[..length]).is_err()));

        let mut map = b"\x02\x03foo\x03\x02bar..\x00\xfe\x2c\x01\x00\x00\x00".to_vec();
        map.extend_from_slice(&long);
        map.push(END);
        assert_eq!(elements(PackedFormat::Zipmap, &map), Ok(vec![b"foo".to_vec(), b"bar".to_vec(), Vec::new(), long]));
        assert!((0..map.len()).all(|length| elements(PackedFormat::Zipmap, &map[..length]).is_err()));
    }

    #[test]
    fn listpack_round_trips() {
        let numbers = (0..64).flat_map(|bits| [i64::MAX >> bits, i64::MIN >> bits, 1 << bits >> 1, !(1 << bits >> 1)]);
        let mut texts: Vec<Vec<u8>> = numbers.map(|number| number.to_string().into_bytes()).collect();
        let lengths = [0, 1, 63, 64, 125, 126, 127, 4095, 4096, 16377, 16378, 16379, 2_097_145, 2_097_146];
        texts.extend(lengths.map(|length| vec![b'x'; length]));
        texts.extend([b"007".to_vec(), b"-0".to_vec(), b"9223372036854775808".to_vec()]);
        let mut pack = PackWriter::new();
        texts.iter().for_each(|text| pack.text(text));
        assert!(elements(PackedFormat::Listpack, &pack.finish()).expect("a listpack") == texts);
    }
}
