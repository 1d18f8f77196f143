//! The base64 and hex variants (RFC 4648) that dcache reads and writes.

use base64::engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD, URL_SAFE_NO_PAD};
use base64::{Engine, alphabet};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

/// Encodes `bytes` as lowercase hex.
pub fn to_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Decodes hex in either case. Returns `None` if `text` is invalid.
pub fn from_hex(text: impl AsRef<[u8]>) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_ref()).ok()
}

/// Encodes `bytes` as base64 with the standard alphabet and padding.
pub fn to_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Encodes `bytes` as base64 with the URL-safe alphabet and no padding.
pub fn to_base64_url(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes base64 in the standard or URL-safe alphabet. Returns `None` if `text` contains any other character.
///
/// Padding is optional, and trailing bits that do not fill a byte are ignored.
pub fn from_base64(text: &[u8]) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose =
        GeneralPurpose::new(&alphabet::STANDARD, NO_PAD.with_decode_allow_trailing_bits(true));
    let standard = |symbol: &u8| match symbol {
        b'-' => b'+',
        b'_' => b'/',
        other => *other,
    };
    let mut symbols: Vec<u8> = trim_base64_padding(text).iter().map(standard).collect();
    let length = symbols.len() * 3 / 4;
    // The decoder rejects a final group of one symbol. Complete the group, then drop the extra byte.
    if symbols.len() % 4 == 1 {
        symbols.push(b'A');
    }
    let mut bytes = LENIENT.decode(symbols).ok()?;
    bytes.truncate(length);
    Some(bytes)
}

/// Returns `text` without trailing `=` characters.
pub fn trim_base64_padding(text: &[u8]) -> &[u8] {
    &text[..text.iter().rposition(|symbol| *symbol != b'=').map_or(0, |last| last + 1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_url_has_no_padding() {
        for (bytes, text) in [(&b""[..], ""), (b"h", "aA"), (b"he", "aGU"), (b"hel", "aGVs"), (&[0xfb, 0xff], "-_8")] {
            assert_eq!(to_base64_url(bytes), text);
        }
    }

    #[test]
    fn base64_decoding_accepts_both_alphabets() {
        for text in ["-_8", "+/8", "-/8="] {
            assert_eq!(from_base64(text.as_bytes()), Some(vec![0xfb, 0xff]), "{text}");
        }
        for text in ["a b", "aG=V", "aGVs*", "aGVs\n"] {
            assert_eq!(from_base64(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn base64_decoding_ignores_padding_and_trailing_bits() {
        for text in ["aGVsbG8=", "aGVsbG8", "aGVsbG8===", "aGVsbG9"] {
            assert_eq!(from_base64(text.as_bytes()), Some(b"hello".to_vec()), "{text}");
        }
        assert_eq!(from_base64(b"aGVsb"), Some(b"hel".to_vec()));
        assert_eq!(from_base64(b"=="), Some(Vec::new()));
    }

    #[test]
    fn hex_is_written_lowercase_and_read_in_either_case() {
        assert_eq!(to_hex(&[0, 0x7f, 0xff]), "007fff");
        assert_eq!(from_hex("007FfF"), Some(vec![0, 0x7f, 0xff]));
        assert!(from_hex("abc").is_none() && from_hex("zz").is_none());
    }
}
