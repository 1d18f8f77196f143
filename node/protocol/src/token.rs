//! API tokens: named, expiring passwords that the cluster generates for a user. Only their hashes are stored.
//!
//! ```text
//! dct_<id>_<secret>      id: 8 hex digits      secret: 40 hex digits (160 bits)
//! ```
//!
//! The ID identifies the token, so its user can be found without checking every hash, and the token can be referred to
//! without revealing its secret.

use crate::encoding::to_hex;
use crate::user::hash_password;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "dct_";
const ID_DIGITS: usize = 8;
const SECRET_DIGITS: usize = 40;

/// The number of random bytes needed to generate a token: the ID followed by the secret.
pub const RANDOM_BYTES: usize = (ID_DIGITS + SECRET_DIGITS) / 2;

/// The default lifetime of a token, in milliseconds.
pub const LIFE_MS: u64 = 90 * 24 * 3_600_000;

/// The maximum lifetime of a token, in milliseconds.
pub const LIFE_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// Maximum length of a token's name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// The stored form of a token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Token {
    /// The token's public ID.
    pub id: String,
    /// A label chosen by the token's creator that describes its purpose.
    pub name: String,
    /// The SHA-256 hash of the full token, in the same form as a password hash.
    pub hash: String,
    /// Creation time, in Unix milliseconds.
    pub made_unix_ms: u64,
    /// Expiry time, in Unix milliseconds. The token is rejected from then on.
    pub ends_unix_ms: u64,
}

impl Token {
    /// Returns `true` if the token has expired at `now_unix_ms`.
    pub fn is_over(&self, now_unix_ms: u64) -> bool {
        self.ends_unix_ms <= now_unix_ms
    }
}

/// Formats a new token from random bytes.
pub fn text_of(random: &[u8; RANDOM_BYTES]) -> String {
    let digits = to_hex(random);
    let (id, secret) = digits.split_at(ID_DIGITS);
    format!("{PREFIX}{id}_{secret}")
}

/// Returns the ID part of a token, or `None` if `text` is not a well-formed token.
pub fn id_in(text: &[u8]) -> Option<&str> {
    let (id, secret) = std::str::from_utf8(text).ok()?.strip_prefix(PREFIX)?.split_once('_')?;
    let are_digits = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let is_token = id.len() == ID_DIGITS && secret.len() == SECRET_DIGITS && are_digits(id) && are_digits(secret);
    is_token.then_some(id)
}

/// Returns `true` if `hash` is the hash of the token `text`. The comparison takes constant time.
pub fn is_hash_of(hash: &str, text: &[u8]) -> bool {
    let other = hash_password(text);
    hash.len() == other.len() && hash.bytes().zip(other.bytes()).fold(0, |all, (a, b)| all | (a ^ b)) == 0
}

/// Checks that `name` is a valid token name.
pub fn check_name(name: &str) -> Result<(), String> {
    match name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        true => Err(format!("a token name must be 1 to {NAME_BYTES_MAX} bytes long and contain no control characters")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_extracted_only_from_valid_tokens() {
        let text = text_of(&std::array::from_fn(|index| index as u8));
        assert_eq!(text, "dct_00010203_0405060708090a0b0c0d0e0f1011121314151617");
        assert_eq!(id_in(text.as_bytes()), Some("00010203"));
        let hash = hash_password(text.as_bytes());
        assert!(is_hash_of(&hash, text.as_bytes()) && !is_hash_of(&hash, b"dct_00010203_") && !is_hash_of("", b""));
        for other in
            ["", "secret", "dct_00010203", "dct_00010203_04", &text[1..], &text.to_uppercase(), &format!("{text}0")]
        {
            assert_eq!(id_in(other.as_bytes()), None, "{other}");
        }
        assert_eq!(id_in(b"dct_\xff"), None);
    }

    #[test]
    fn token_name_must_be_one_short_line() {
        assert!(check_name("deploy of shop").is_ok());
        for wrong in ["", "a\nb", &"x".repeat(65)] {
            assert!(check_name(wrong).is_err(), "{wrong:?}");
        }
    }
}
