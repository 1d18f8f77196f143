//! The class of a value, which decides whether the scope [`Cached`](crate::Scope::Cached) may evict it.
//!
//! The class follows from the last write, so it is stored with the entry and travels with its value. Sources that do not
//! record it, such as Redis, leave it to [`Class::guess`].

/// Number of leading bytes that [`Class::guess`] examines.
const EXAMINED_BYTES: usize = 256;

/// The way in which a value came about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// A string that a client supplied whole, and can therefore supply again.
    Cached,
    /// A value that commands have built up: a collection, a counter, a bitmap or an appended string.
    Data,
}

impl Class {
    /// Returns the class of a string whose history is unknown. Only text counts as cached, because a number may be a
    /// counter, and binary content may be a bitmap.
    ///
    /// `DUMP` payloads and RDB files record their class relative to this result, so it must be the same in every release.
    pub fn guess(value: &[u8]) -> Class {
        let head = &value[..value.len().min(EXAMINED_BYTES)];
        let is_number = head.iter().all(|byte| byte.is_ascii_digit() || b"-.".contains(byte));
        let is_text = !head.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());

        // The examined bytes may end within a character.
        let is_utf8 = match str::from_utf8(head) {
            Ok(_) => true,
            Err(error) => error.error_len().is_none() && head.len() < value.len(),
        };

        if is_text && is_utf8 && (head.is_empty() || !is_number) { Class::Cached } else { Class::Data }
    }

    /// Returns whether a string of this class must be marked in a payload or an RDB file, because the guess is wrong.
    pub fn needs_mark(self, value: &[u8]) -> bool {
        Class::guess(value) != self
    }

    /// Returns the class of a string from a payload or an RDB file.
    pub fn of_loaded(value: &[u8], is_marked: bool) -> Class {
        if Class::Cached.needs_mark(value) == is_marked { Class::Cached } else { Class::Data }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_is_guessed_to_be_cached() {
        let long = "a".to_owned() + &"é".repeat(EXAMINED_BYTES);
        for text in ["", "<html>\n", "{\"id\": 7}", "7 apples", &long] {
            assert_eq!(Class::guess(text.as_bytes()), Class::Cached, "{text:?}");
        }

        for data in [&b"0"[..], b"-17", b"3.25", b"\0\0\x01", b"\xff\xff", b"\xc3", b"HYLL\x01\0\0\0"] {
            assert_eq!(Class::guess(data), Class::Data, "{data:?}");
        }
    }
}
