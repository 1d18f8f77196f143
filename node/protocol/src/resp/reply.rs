//! Reply encoding for RESP2 and RESP3 through a single API.
//!
//! A command calls the method for the type it means, such as `null`, `map` or `double`, and [`Reply`] encodes it in the
//! version that the client selected with `HELLO`. As in Redis, types that RESP2 lacks are written in their closest
//! RESP2 form. Bytes go directly into the client's output buffer. To write an aggregate, write its header and then each
//! element.

use std::fmt::{self, Display, Write as _};
use std::io::Write as _;

/// The RESP version used by a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    /// RESP2, the default.
    #[default]
    Resp2,
    /// RESP3, selected with `HELLO 3`.
    Resp3,
}

impl Version {
    /// Returns the version with this number, or `None` if `number` is not 2 or 3.
    pub fn from_number(number: u8) -> Option<Version> {
        match number {
            2 => Some(Version::Resp2),
            3 => Some(Version::Resp3),
            _ => None,
        }
    }

    /// Returns the version number: 2 or 3.
    pub fn number(self) -> u8 {
        match self {
            Version::Resp2 => 2,
            Version::Resp3 => 3,
        }
    }
}

/// A reply encoder that appends to an output buffer.
#[derive(Debug)]
pub struct Reply<'a> {
    out: &'a mut Vec<u8>,
    version: Version,
}

impl<'a> Reply<'a> {
    /// Creates an encoder that appends to `out` in the given version.
    pub fn new(out: &'a mut Vec<u8>, version: Version) -> Reply<'a> {
        Reply { out, version }
    }

    /// Returns the RESP version being written.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Changes the version for subsequent output. Used by `HELLO`, which replies in the new version.
    pub fn set_version(&mut self, version: Version) {
        self.version = version;
    }

    /// Returns an encoder with a shorter lifetime that writes to the same buffer.
    pub fn reborrow(&mut self) -> Reply<'_> {
        Reply { out: self.out, version: self.version }
    }

    /// Returns the length of the output buffer, including earlier replies.
    pub fn buffered(&self) -> usize {
        self.out.len()
    }

    /// Discards all output after the first `buffered` bytes.
    pub fn truncate(&mut self, buffered: usize) {
        self.out.truncate(buffered);
    }

    /// Writes a simple string. CR and LF in `text` are replaced with spaces, because they would end the line.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', &text);
    }

    /// Writes `+OK`.
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// Writes an error. `error` must start with its code, such as `ERR` or `MOVED`. CR and LF are replaced with spaces.
    pub fn error(&mut self, error: &impl Display) {
        self.line(b'-', error);
    }

    /// Writes an integer.
    pub fn integer(&mut self, value: i64) {
        self.header(b':', value);
    }

    /// Writes a bulk string.
    pub fn bulk(&mut self, bytes: impl AsRef<[u8]>) {
        let bytes = bytes.as_ref();
        self.out.reserve(bytes.len() + 16);
        self.length(b'$', bytes.len());
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes the `Display` output of `value` as a bulk string.
    pub fn bulk_display(&mut self, value: &impl Display) {
        self.bulk(value.to_string());
    }

    /// Writes a null. In RESP2, this is a null bulk string.
    pub fn null(&mut self) {
        self.out.extend_from_slice(match self.version {
            Version::Resp2 => b"$-1\r\n",
            Version::Resp3 => b"_\r\n",
        });
    }

    /// Writes a null. In RESP2, this is a null array.
    pub fn null_array(&mut self) {
        self.out.extend_from_slice(match self.version {
            Version::Resp2 => b"*-1\r\n",
            Version::Resp3 => b"_\r\n",
        });
    }

    /// Writes an array header. The caller must then write `length` values.
    pub fn array(&mut self, length: usize) {
        self.length(b'*', length);
    }

    /// Writes a map header, or a flat array header in RESP2. The caller must then write `pairs` alternating keys and
    /// values.
    pub fn map(&mut self, pairs: usize) {
        match self.version {
            Version::Resp2 => self.length(b'*', pairs * 2),
            Version::Resp3 => self.length(b'%', pairs),
        }
    }

    /// Writes a set header, or an array header in RESP2. The caller must then write `length` values.
    pub fn set(&mut self, length: usize) {
        self.length(if self.version == Version::Resp3 { b'~' } else { b'*' }, length);
    }

    /// Writes a push message header, or an array header in RESP2. The caller must then write `length` values.
    pub fn push(&mut self, length: usize) {
        self.length(if self.version == Version::Resp3 { b'>' } else { b'*' }, length);
    }

    /// Writes a double in its shortest exact form. In RESP2, this is a bulk string.
    pub fn double(&mut self, value: f64) {
        let mut text = Vec::with_capacity(32);
        write_double(value, &mut text);
        match self.version {
            Version::Resp2 => self.bulk(text),
            Version::Resp3 => self.raw_line(b',', &text),
        }
    }

    /// Writes a boolean. In RESP2, this is the integer 1 or 0.
    pub fn boolean(&mut self, value: bool) {
        self.out.extend_from_slice(match (self.version, value) {
            (Version::Resp2, false) => b":0\r\n",
            (Version::Resp2, true) => b":1\r\n",
            (Version::Resp3, false) => b"#f\r\n",
            (Version::Resp3, true) => b"#t\r\n",
        });
    }

    /// Writes a verbatim string, where `format` is `txt` or `mkd`. In RESP2, this is a bulk string.
    pub fn verbatim(&mut self, format: &'static str, text: &str) {
        match self.version {
            Version::Resp2 => self.bulk(text),
            Version::Resp3 => {
                self.length(b'=', format.len() + 1 + text.len());
                self.out.extend_from_slice(format.as_bytes());
                self.out.push(b':');
                self.out.extend_from_slice(text.as_bytes());
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// Writes an arbitrarily large decimal integer. In RESP2, this is a bulk string.
    pub fn big_number(&mut self, digits: &str) {
        match self.version {
            Version::Resp2 => self.bulk(digits),
            Version::Resp3 => self.line(b'(', &digits),
        }
    }

    /// Appends bytes that are already encoded in this client's RESP version.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    fn line(&mut self, kind: u8, text: &impl Display) {
        self.out.push(kind);
        // Writing to a `Vec` cannot fail. If the `Display` implementation fails, the line is truncated.
        let _ = write!(OneLine(self.out), "{text}");
        self.out.extend_from_slice(b"\r\n");
    }

    fn raw_line(&mut self, kind: u8, text: &[u8]) {
        self.out.push(kind);
        self.out.extend_from_slice(text);
        self.out.extend_from_slice(b"\r\n");
    }

    fn length(&mut self, kind: u8, length: usize) {
        self.header(kind, i64::try_from(length).unwrap_or(i64::MAX));
    }

    #[inline]
    fn header(&mut self, kind: u8, value: i64) {
        // Fast path for up to three digits: append a fixed-size array, then truncate the padding.
        let (line, length) = match u16::try_from(value) {
            Ok(value @ 0..=9) => ([kind, digit(value), b'\r', b'\n', 0, 0], 4),
            Ok(value @ 10..=99) => ([kind, digit(value / 10), digit(value % 10), b'\r', b'\n', 0], 5),
            Ok(value @ 100..=999) => {
                ([kind, digit(value / 100), digit(value / 10 % 10), digit(value % 10), b'\r', b'\n'], 6)
            }
            _ => return self.long_header(kind, value),
        };
        let end = self.out.len() + length;
        self.out.extend_from_slice(&line);
        self.out.truncate(end);
    }

    fn long_header(&mut self, kind: u8, value: i64) {
        // Build the line backwards on the stack, then append it in one call.
        let mut line = [0; 1 + INTEGER_BYTES_MAX + 2];
        let end = line.len() - 2;
        line[end..].copy_from_slice(b"\r\n");
        let first = write_integer(value, &mut line[..end]) - 1;
        line[first] = kind;
        self.out.extend_from_slice(&line[first..]);
    }
}

/// Returns the ASCII character of a decimal digit.
fn digit(value: u16) -> u8 {
    b'0' + value as u8
}

/// Maximum length of an `i64` in decimal, including the sign.
const INTEGER_BYTES_MAX: usize = 20;

/// Appends `value` in decimal.
pub fn push_integer(value: i64, out: &mut Vec<u8>) {
    match u8::try_from(value) {
        Ok(value @ 0..10) => out.push(b'0' + value),
        Ok(value @ 10..100) => out.extend_from_slice(&[b'0' + value / 10, b'0' + value % 10]),
        _ => {
            let mut digits = [0; INTEGER_BYTES_MAX];
            let first = write_integer(value, &mut digits);
            out.extend_from_slice(&digits[first..]);
        }
    }
}

/// Writes `value` in decimal at the end of `line` and returns the offset of its first byte.
fn write_integer(value: i64, line: &mut [u8]) -> usize {
    let mut first = line.len();
    let mut rest = value.unsigned_abs();
    loop {
        first -= 1;
        line[first] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }

    if value < 0 {
        first -= 1;
        line[first] = b'-';
    }
    first
}

/// The largest whole number that is formatted as an integer, as in Redis's `double2ll`.
const WHOLE_MAX: f64 = (i64::MAX / 2) as f64;

/// Appends `value` in the format that Redis 7.2 uses for doubles.
///
/// Whole numbers are written as integers, and non-finite values as `inf`, `-inf` or `nan`. Other values use the
/// shortest digits that round-trip, with an exponent only if they are very large or very small. See `d2string` and
/// `fpconv_dtoa` in the Redis source.
pub fn write_double(value: f64, out: &mut Vec<u8>) {
    if value.is_nan() {
        return out.extend_from_slice(b"nan");
    }
    if value.is_sign_negative() {
        out.push(b'-');
    }
    if value.is_infinite() {
        return out.extend_from_slice(b"inf");
    }
    if value == 0.0 {
        return out.push(b'0');
    }
    if value.abs() <= WHOLE_MAX && value.trunc() == value {
        return push_integer(value.abs() as i64, out);
    }

    let (digits, count, exponent) = shortest_digits(value.abs());
    let digits = &digits[..count];
    let count = count as i32;
    // value = digits × 10^scale
    let scale = exponent - (count - 1);

    if scale >= 0 && exponent < count + 7 {
        out.extend_from_slice(digits);
        out.extend(std::iter::repeat_n(b'0', scale as usize));
    } else if scale < 0 && (scale > -7 || exponent.abs() < 4) {
        let before_point = count + scale;
        if before_point > 0 {
            let (whole, fraction) = digits.split_at(before_point as usize);
            out.extend_from_slice(whole);
            out.push(b'.');
            out.extend_from_slice(fraction);
        } else {
            out.extend_from_slice(b"0.");
            out.extend(std::iter::repeat_n(b'0', -before_point as usize));
            out.extend_from_slice(digits);
        }
    } else {
        out.push(digits[0]);
        if count > 1 {
            out.push(b'.');
            out.extend_from_slice(&digits[1..]);
        }
        out.push(b'e');
        out.push(if exponent < 0 { b'-' } else { b'+' });
        push_integer(i64::from(exponent.abs()), out);
    }
}

/// Returns the shortest significant digits of a positive finite number, their count, and the decimal exponent of the
/// first digit.
fn shortest_digits(value: f64) -> ([u8; 24], usize, i32) {
    let mut text = [0u8; 40];
    let mut rest = &mut text[..];
    // The output has at most 17 digits, a point, `e-` and three exponent digits.
    write!(rest, "{value:e}").expect("the shortest form of a double fits 40 bytes");
    let free = rest.len();
    let text = &text[..40 - free];
    let mark = text.iter().position(|&b| b == b'e').expect("the exponent form of a finite number has an e");
    let mut digits = [0u8; 24];
    let mut count = 0;
    for &digit in text[..mark].iter().filter(|b| b.is_ascii_digit()) {
        digits[count] = digit;
        count += 1;
    }
    let exponent = super::parse::parse_integer(&text[mark + 1..]).expect("Rust prints an exponent as an integer");
    (digits, count, exponent as i32)
}

/// A writer that replaces CR and LF with spaces.
struct OneLine<'a>(&'a mut Vec<u8>);

impl fmt::Write for OneLine<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.extend(text.bytes().map(|b| if matches!(b, b'\r' | b'\n') { b' ' } else { b }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn both(write: impl Fn(&mut Reply<'_>)) -> (String, String) {
        let encode = |version| {
            let mut out = Vec::new();
            write(&mut Reply::new(&mut out, version));
            String::from_utf8(out).expect("test replies are UTF-8")
        };
        (encode(Version::Resp2), encode(Version::Resp3))
    }

    #[track_caller]
    fn check(write: impl Fn(&mut Reply<'_>), resp2: &str, resp3: &str) {
        assert_eq!(both(write), (resp2.to_owned(), resp3.to_owned()));
    }

    #[test]
    fn encodes_every_type_in_both_versions() {
        check(|r| r.simple("PONG"), "+PONG\r\n", "+PONG\r\n");
        check(|r| r.ok(), "+OK\r\n", "+OK\r\n");
        check(|r| r.error(&"ERR no\r\nsuch"), "-ERR no  such\r\n", "-ERR no  such\r\n");
        check(|r| r.integer(i64::MIN), ":-9223372036854775808\r\n", ":-9223372036854775808\r\n");
        check(|r| r.bulk(b"ab"), "$2\r\nab\r\n", "$2\r\nab\r\n");
        check(|r| r.bulk(""), "$0\r\n\r\n", "$0\r\n\r\n");
        check(|r| r.null(), "$-1\r\n", "_\r\n");
        check(|r| r.null_array(), "*-1\r\n", "_\r\n");
        check(|r| r.array(2), "*2\r\n", "*2\r\n");
        check(|r| r.map(2), "*4\r\n", "%2\r\n");
        check(|r| r.set(2), "*2\r\n", "~2\r\n");
        check(|r| r.push(2), "*2\r\n", ">2\r\n");
        check(|r| r.double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n");
        check(|r| r.boolean(true), ":1\r\n", "#t\r\n");
        check(|r| r.boolean(false), ":0\r\n", "#f\r\n");
        check(|r| r.verbatim("txt", "hi"), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n");
        check(|r| r.big_number("12345678901234567890"), "$20\r\n12345678901234567890\r\n", "(12345678901234567890\r\n");
        check(|r| r.bulk_display(&17), "$2\r\n17\r\n", "$2\r\n17\r\n");
    }

    #[test]
    fn truncate_discards_partial_reply() {
        let mut out = b"+OK\r\n".to_vec();
        let mut reply = Reply::new(&mut out, Version::Resp2);
        let before = reply.buffered();
        reply.array(3);
        reply.reborrow().integer(1);
        reply.truncate(before);
        assert_eq!(out, b"+OK\r\n");
    }

    #[test]
    fn double_format_matches_redis() {
        let text = |value| {
            let mut out = Vec::new();
            write_double(value, &mut out);
            String::from_utf8(out).expect("digits are ASCII")
        };
        for (value, expected) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.0, "3"),
            (-2.5, "-2.5"),
            (0.1, "0.1"),
            (0.1 + 0.2, "0.30000000000000004"),
            (100.0, "100"),
            (1e7, "10000000"),
            (1e8, "100000000"),
            (-1.7e18, "-1700000000000000000"),
            (4611686018427387904.0, "4611686018427387904"),
            (9e18, "9e+18"),
            (1e20, "1e+20"),
            (1.5e300, "1.5e+300"),
            (0.001, "0.001"),
            (0.000001, "0.000001"),
            (1e-7, "1e-7"),
            (1.234e-9, "1.234e-9"),
            (5e-324, "5e-324"),
            (1234567.891, "1234567.891"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ] {
            assert_eq!(text(value), expected);
        }
    }

    proptest! {
        #[test]
        fn doubles_round_trip_exactly(bits in any::<u64>()) {
            let value = f64::from_bits(bits);
            let mut out = Vec::new();
            write_double(value, &mut out);
            let back: f64 = String::from_utf8(out).expect("digits are ASCII").parse().expect("output parses as a double");
            prop_assert!(back == value || (back.is_nan() && value.is_nan()));
        }

        #[test]
        fn integer_format_matches_to_string(value in any::<i64>()) {
            let mut out = Vec::new();
            push_integer(value, &mut out);
            prop_assert_eq!(out, value.to_string().into_bytes());
        }
    }
}
