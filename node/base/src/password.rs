//! Reads a password or token from a file or a pipe.

use crate::text;
use dcache_protocol::user::PASSWORD_BYTES_MAX;
use std::io::Read;

/// Maximum size of a password file. It allows for UTF-16 and surrounding whitespace.
const FILE_BYTES_MAX: u64 = 4 * PASSWORD_BYTES_MAX as u64;

/// Returns the only line of `source`, without the spaces and blank lines around it. The error never quotes the file.
pub fn read(source: impl Read) -> Result<String, String> {
    let text = text::read(source, FILE_BYTES_MAX).map_err(|error| error.to_string())?;

    match text.trim() {
        "" => Err("the file is empty".into()),
        lines if lines.contains(['\n', '\r']) => Err("the file has more than one line".into()),
        line if line.len() > PASSWORD_BYTES_MAX => {
            Err(format!("the password is longer than {PASSWORD_BYTES_MAX} bytes"))
        }
        line => Ok(line.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whitespace_around_the_password_is_ignored() {
        for file in ["pass word", "pass word\n", "pass word \n", "\npass word\n\n", "\u{feff}pass word\t\r\n"] {
            assert_eq!(read(file.as_bytes()).as_deref(), Ok("pass word"), "{file:?}");
        }

        let utf16: Vec<u8> = "\u{feff}pass word\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&utf16[..]).as_deref(), Ok("pass word"));
    }

    #[test]
    fn password_must_be_one_line_of_text() {
        assert!(read(&[b'x'; PASSWORD_BYTES_MAX][..]).is_ok());

        for file in [&b""[..], b" \n", b"\xef\xbb\xbf", b"a\nb\n", b"a\rb", b"\xff", &[b'x'; PASSWORD_BYTES_MAX + 1]] {
            assert!(read(file).is_err(), "{file:?}");
        }
    }
}
