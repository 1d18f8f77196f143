//! A fast path for small keys of the common types, which yields a key without decoding its elements.
//!
//! Only the lengths in a value are read. The consumer passes the value on to `RESTORE`, which validates the rest.

use super::{FileReader, LastUse, ReaderState};
use crate::bytes::{UnreadBytes, put_length, wide_length};
use crate::payload::seal;
use crate::{Interruption, Parsed, RdbKind, RdbVersion, checksum, codes, types};
use std::borrow::Cow;

/// Maximum decoded size of a value that is read whole.
pub const WHOLE_BYTES_MAX: usize = 8 << 20;

/// The result of [`FileReader::next_whole_key`].
#[derive(Debug)]
pub enum NextKey<'a> {
    /// A key has been read.
    Whole(WholeKey<'a>),
    /// More input is needed to decide.
    Incomplete,
    /// The next record must be read with [`FileReader::next_record`], which also reports any damage.
    Other,
}

/// A key with its complete value.
#[derive(Debug)]
pub struct WholeKey<'a> {
    /// The key's database.
    pub database: u64,
    /// The key's name.
    pub name: Cow<'a, [u8]>,
    /// The expiry time in Unix milliseconds, if any.
    pub expires_at_ms: Option<u64>,
    /// Access information, which servers with an LRU or LFU eviction policy write.
    pub used: Option<LastUse>,
    /// The value's type.
    pub kind: RdbKind,
    /// The value.
    pub value: WholeValue<'a>,
}

/// The value of a [`WholeKey`].
#[derive(Debug)]
pub enum WholeValue<'a> {
    /// A decoded string.
    Text {
        /// The content.
        text: Cow<'a, [u8]>,
        /// Whether the string is [`marked`](crate::payload::marked).
        is_marked: bool,
    },
    /// A collection in its RDB encoding.
    Encoded {
        /// The type byte.
        number: u8,
        /// The bytes that follow the type byte.
        bytes: &'a [u8],
        /// An RDB version that has this type.
        version: RdbVersion,
    },
}

impl WholeValue<'_> {
    /// Returns whether the value is a [`marked`](crate::payload::marked) string.
    pub fn is_marked(&self) -> bool {
        matches!(self, WholeValue::Text { is_marked: true, .. })
    }

    /// Replaces the contents of `payload` with the value's `RESTORE` payload.
    pub fn write_payload(&self, payload: &mut Vec<u8>) {
        payload.clear();

        match self {
            WholeValue::Text { text, is_marked } => {
                payload.push(types::STRING);
                match is_marked {
                    true => payload.extend(wide_length(text.len() as u64)),
                    false => put_length(text.len() as u64, payload),
                }

                payload.extend_from_slice(text);
                seal(payload, RdbVersion::REDIS_7);
            }
            WholeValue::Encoded { number, bytes, version } => {
                payload.push(*number);
                payload.extend_from_slice(bytes);
                seal(payload, *version);
            }
        }
    }
}

impl FileReader {
    /// Reads the next key with its value, if it is small and of a common type. Otherwise consumes nothing.
    pub fn next_whole_key(&mut self) -> NextKey<'_> {
        if !matches!(self.state, ReaderState::Between) || self.expires_at_ms.is_some() || self.used.is_some() {
            return NextKey::Other;
        }

        let unread = &self.received[self.read..];
        let mut rest = UnreadBytes(unread);
        let key = match read_key(&mut rest, self.database, self.version) {
            Ok(Some(key)) => key,
            Err(Interruption::More(more)) if unread.len() as u64 + more <= WHOLE_BYTES_MAX as u64 => {
                return NextKey::Incomplete;
            }
            Ok(None) | Err(_) => return NextKey::Other,
        };

        let taken = &unread[..unread.len() - rest.0.len()];
        self.checksum = checksum(self.checksum, taken);
        self.at += taken.len() as u64;
        self.read += taken.len();
        NextKey::Whole(key)
    }
}

/// Reads a key, or returns `None` if the next record does not qualify.
fn read_key<'a>(rest: &mut UnreadBytes<'a>, database: u64, version: RdbVersion) -> Parsed<Option<WholeKey<'a>>> {
    let mut expires_at_ms = None;
    let mut used = None;
    let number = loop {
        match rest.byte()? {
            codes::EXPIRES_MS => expires_at_ms = Some(rest.word()?),
            codes::IDLE => used = Some(LastUse::SecondsAgo(rest.length()?)),
            codes::FREQUENCY => used = Some(LastUse::Frequency(rest.byte()?)),
            number => break number,
        }
    };

    let Some((kind, layout)) = layout_of(number) else { return Ok(None) };
    let name = rest.borrowed_text()?;

    let mut start = *rest;
    if !skip_value(layout, rest)? {
        return Ok(None);
    }

    let value = match kind {
        RdbKind::String => WholeValue::Text { is_marked: start.is_marked()?, text: start.borrowed_text()? },
        _ => WholeValue::Encoded { number, bytes: &start.0[..start.0.len() - rest.0.len()], version },
    };
    Ok(Some(WholeKey { database, name, expires_at_ms, used, kind, value }))
}

/// The framing of a value. All but the first start with a count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    OneText,
    Texts,
    Pairs,
    /// Each string is followed by a binary score.
    Scored,
    /// Each string follows its container type.
    Containers,
}

fn layout_of(number: u8) -> Option<(RdbKind, Layout)> {
    Some(match number {
        types::STRING => (RdbKind::String, Layout::OneText),
        types::LIST | types::LIST_OF_ZIPLISTS => (RdbKind::List, Layout::Texts),
        types::LIST_PACKED => (RdbKind::List, Layout::Containers),
        types::SET => (RdbKind::Set, Layout::Texts),
        types::INTEGERS | types::SET_PACKED => (RdbKind::Set, Layout::OneText),
        types::SORTED_SET => (RdbKind::SortedSet, Layout::Scored),
        types::SORTED_SET_ZIPLIST | types::SORTED_SET_PACKED => (RdbKind::SortedSet, Layout::OneText),
        types::HASH => (RdbKind::Hash, Layout::Pairs),
        types::HASH_ZIPLIST | types::HASH_PACKED => (RdbKind::Hash, Layout::OneText),
        _ => return None,
    })
}

/// Skips a value. Returns `false` as soon as it exceeds [`WHOLE_BYTES_MAX`].
fn skip_value(layout: Layout, rest: &mut UnreadBytes<'_>) -> Parsed<bool> {
    let count = if layout == Layout::OneText { 1 } else { rest.length()? };
    let mut decoded = 0;

    for _ in 0..count {
        match layout {
            Layout::Containers => rest.skip_lengths(1)?,
            Layout::Pairs => decoded += rest.skip_any_text()?,
            Layout::OneText | Layout::Texts | Layout::Scored => {}
        }

        decoded += rest.skip_any_text()?;
        if layout == Layout::Scored {
            rest.word()?;
        }
        if decoded > WHOLE_BYTES_MAX as u64 {
            return Ok(false);
        }
    }

    Ok(true)
}
