//! Text forms of binary keys and values, on the command line and in JSON.

use dcache_protocol::encoding::{from_base64, from_hex, to_base64, trim_base64_padding};

/// A byte string prepared for JSON: text if it is valid UTF-8, and base64 otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded {
    /// The text or its base64 encoding.
    pub text: String,
    /// Either `utf8` or `base64`.
    pub encoding: &'static str,
}

impl Encoded {
    /// Encodes `bytes`, using base64 only if they are not valid UTF-8.
    pub fn new(bytes: &[u8]) -> Encoded {
        match std::str::from_utf8(bytes) {
            Ok(text) => Encoded { text: text.into(), encoding: "utf8" },
            Err(_) => Encoded { text: to_base64(bytes), encoding: "base64" },
        }
    }

    /// Returns the encoding unless it is `utf8`. Keys are nearly always text, so their encoding is usually omitted.
    pub fn unusual(&self) -> Option<&'static str> {
        (self.encoding != "utf8").then_some(self.encoding)
    }
}

/// The encoding of a key on the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum KeyEncoding {
    /// Use the argument's bytes unchanged
    #[default]
    Plain,
    /// Decode the argument as base64
    Base64,
    /// Decode the argument as hexadecimal
    Hex,
}

impl KeyEncoding {
    /// Decodes `text` into the key's bytes, or returns an error message.
    pub fn decode(self, text: &[u8]) -> Result<Vec<u8>, String> {
        let shown = || String::from_utf8_lossy(text).into_owned();
        match self {
            KeyEncoding::Plain => Ok(text.to_vec()),
            KeyEncoding::Base64 => base64_decode(text).ok_or_else(|| format!("{:?} is not valid base64", shown())),
            KeyEncoding::Hex => from_hex(text).ok_or_else(|| format!("{:?} is not valid hex", shown())),
        }
    }
}

/// Decodes base64, but rejects a final group of one symbol, which indicates truncated input.
fn base64_decode(text: &[u8]) -> Option<Vec<u8>> {
    from_base64(text).filter(|_| trim_base64_padding(text).len() % 4 != 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_round_trips() {
        for (bytes, text) in
            [(&b""[..], ""), (b"f", "Zg=="), (b"fo", "Zm8="), (b"foo", "Zm9v"), (&[0xfb, 0xff], "+/8=")]
        {
            assert_eq!(to_base64(bytes), text);
            assert_eq!(base64_decode(text.as_bytes()).as_deref(), Some(bytes));
            assert_eq!(base64_decode(text.trim_end_matches('=').as_bytes()).as_deref(), Some(bytes));
        }
        assert_eq!(base64_decode(b"-_8"), Some(vec![0xfb, 0xff]));
        assert_eq!(base64_decode(b"a"), None);
        assert_eq!(base64_decode(b"a b="), None);
    }

    #[test]
    fn non_utf8_bytes_are_base64_encoded() {
        assert_eq!(Encoded::new(b"hi"), Encoded { text: "hi".into(), encoding: "utf8" });
        assert_eq!(Encoded::new(&[0xff]), Encoded { text: "/w==".into(), encoding: "base64" });
    }

    #[test]
    fn keys_decode_in_every_encoding() {
        assert_eq!(KeyEncoding::Plain.decode(b"a=b"), Ok(b"a=b".to_vec()));
        assert_eq!(KeyEncoding::Hex.decode(b"00fF"), Ok(vec![0, 255]));
        assert!(KeyEncoding::Hex.decode(b"0").is_err() && KeyEncoding::Hex.decode(b"zz").is_err());
        assert_eq!(KeyEncoding::Base64.decode(b"AP8="), Ok(vec![0, 255]));
    }
}
