//! Decodes text files and request bodies.
//!
//! Text is UTF-8, unless a byte order mark selects UTF-16, as `>` writes in Windows PowerShell. No encoding is guessed.

use encoding_rs::UTF_8;
use encoding_rs_io::DecodeReaderBytesBuilder;
use std::borrow::Cow;
use std::fmt;
use std::io::{self, Read};

/// Bytes that are not text. The message never quotes them, because they may be a secret.
pub struct InvalidText {
    why: String,
    /// The text with U+FFFD in place of each invalid sequence.
    lossy: String,
}

/// Decodes `bytes` and removes the byte order mark. Fails on an invalid sequence or a NUL character.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, InvalidText> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);

    let why = if text.contains('\0') {
        "the data is binary, or UTF-16 without a byte order mark; save it as UTF-8".to_owned()
    } else if is_malformed {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        format!("line {} is not valid {}; save it as UTF-8", valid.split('\n').count(), encoding.name())
    } else {
        return Ok(text);
    };

    Err(InvalidText { why, lossy: text.into_owned() })
}

/// Decodes like [`decode`], but replaces invalid sequences with U+FFFD, for formats whose comments may hold any bytes.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    decode(bytes).unwrap_or_else(|invalid| invalid.lossy.into())
}

/// Reads and decodes all of `source`. Fails if it has more than `bytes_max` bytes.
pub fn read(source: impl Read, bytes_max: u64) -> io::Result<String> {
    // Limit the read itself, because pipes and devices report no size.
    let mut bytes = Vec::new();
    source.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("the file is limited to {bytes_max} bytes")));
    }

    decode(&bytes).map(Cow::into_owned).map_err(|invalid| io::Error::new(io::ErrorKind::InvalidData, invalid))
}

/// Returns a reader that converts a large `source` to UTF-8 without a byte order mark. UTF-8 passes unchecked, so that
/// the caller can reject a single row.
pub fn stream(source: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(source)
}

impl fmt::Display for InvalidText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl fmt::Debug for InvalidText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InvalidText").field("why", &self.why).finish_non_exhaustive()
    }
}

impl std::error::Error for InvalidText {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        let text = "name: ä1\n";
        let marked = format!("\u{feff}{text}");
        let wide = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect::<Vec<u8>>();

        for bytes in [text.into(), marked.clone().into_bytes(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
            assert_eq!(decode(&bytes).expect("valid"), text);
            assert_eq!(io::read_to_string(stream(&bytes[..])).expect("valid"), text);
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (bytes, why) in [
            (&b"zone: a\nname: \xe4\n"[..], "line 2 is not valid UTF-8"),
            (b"\xff\xfen", "line 1 is not valid UTF-16LE"),
            (b"a\0b\0", "UTF-16 without a byte order mark"),
        ] {
            let message = decode(bytes).expect_err(why).to_string();
            assert!(message.contains(why), "{message}");
        }

        assert_eq!(decode_lossy(b"# \xe4\na"), "# \u{fffd}\na");
    }

    #[test]
    fn size_limit_is_inclusive() {
        assert_eq!(read(&b"abc"[..], 3).expect("fits"), "abc");
        assert!(read(io::repeat(b'a'), 3).is_err());
    }
}
