//! Tokens: passwords that the cluster made for a user, each with a name and an end. Only their hashes are kept.
//!
//! ```text
//! dct_<id>_<secret>      id: 8 hexadecimal digits      secret: 160 bits as 40 of them
//! ```
//!
//! The id says which token it is, so that its user is found without trying all, and so that it can be named where the secret must not be.

use crate::encoding::to_hex;
use crate::user::hash_password;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "dct_";
const ID_DIGITS: usize = 8;
const SECRET_DIGITS: usize = 40;

/// Random bytes that make a token: those of its id, then those of its secret.
pub const RANDOM_BYTES: usize = (ID_DIGITS + SECRET_DIGITS) / 2;

/// How long a token is good unless its maker says otherwise.
pub const LIFE_MS: u64 = 90 * 24 * 3_600_000;

/// The longest life of a token.
pub const LIFE_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// Longest name of a token, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// What the cluster keeps of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Token {
    pub id: String,
    /// What it is for, in its maker's words.
    pub name: String,
    /// SHA-256 of its text, as of passwords.
    pub hash: String,
    pub made_unix_ms: u64,
    /// It lets nobody in from then on.
    pub ends_unix_ms: u64,
}

impl Token {
    pub fn is_over(&self, now_unix_ms: u64) -> bool {
        self.ends_unix_ms <= now_unix_ms
    }
}

/// The text of a new token.
pub fn text_of(random: &[u8; RANDOM_BYTES]) -> String {
    let digits = to_hex(random);
    let (id, secret) = digits.split_at(ID_DIGITS);
    format!("{PREFIX}{id}_{secret}")
}

/// The id in the text of a token; none: this is no token.
pub fn id_in(text: &[u8]) -> Option<&str> {
    let (id, secret) = std::str::from_utf8(text).ok()?.strip_prefix(PREFIX)?.split_once('_')?;
    let are_digits = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let is_token = id.len() == ID_DIGITS && secret.len() == SECRET_DIGITS && are_digits(id) && are_digits(secret);
    is_token.then_some(id)
}

/// Whether a text is that of a token, by its hash; takes as long whichever digit differs.
pub fn is_hash_of(hash: &str, text: &[u8]) -> bool {
    let other = hash_password(text);
    hash.len() == other.len() && hash.bytes().zip(other.bytes()).fold(0, |all, (a, b)| all | (a ^ b)) == 0
}

/// Whether a token may have this name.
pub fn check_name(name: &str) -> Result<(), String> {
    match name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        true => Err(format!("a token's name has 1 to {NAME_BYTES_MAX} bytes and no control characters")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_itself_without_its_secret() {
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
    fn names_are_short_lines() {
        assert!(check_name("deploy of shop").is_ok());
        for wrong in ["", "a\nb", &"x".repeat(65)] {
            assert!(check_name(wrong).is_err(), "{wrong:?}");
        }
    }
}
