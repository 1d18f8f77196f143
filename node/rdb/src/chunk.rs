//! Chunks: the encoding of keys in snapshots, and in the replies to `SNAPSHOT READ`.
//!
//! ```text
//! piece   marks u8 │ database │ key │ [expiry u64] │ memcached flags │ tag count │ tag u64 … │ type u8 │ bytes
//! ```
//!
//! Lengths, strings and values are encoded as in an RDB file. A chunk has either whole keys, or one piece of a large value.
//! Every piece names its key, so a chunk can be filtered, and read after the previous one has been lost.

use super::bytes::{UnreadBytes, put_length, put_text};
use super::write::EncodedValue;
use super::{Interruption, Parsed};
use std::borrow::Cow;
use std::collections::VecDeque;

/// Size from which a chunk is closed.
pub const CHUNK_BYTES: usize = 256 << 10;

/// Maximum number of a value's bytes in one piece.
const PIECE_BYTES: usize = 1 << 20;

const HAS_EXPIRY: u8 = 1;
const HAS_PREVIOUS: u8 = 2;
const HAS_NEXT: u8 = 4;

/// A key with its metadata, and its value or a part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The key's database.
    pub database: u16,
    /// The key's name.
    pub key: Cow<'a, [u8]>,
    /// The expiry time in Unix milliseconds, if any.
    pub expires_at_ms: Option<u64>,
    /// The client flags of a memcached item, or 0.
    pub flags: u32,
    /// The hashes of the key's tags.
    pub tags: Vec<u64>,
    /// The RDB type byte of the value.
    pub number: u8,
    /// The value as Redis 7.4 encodes it.
    pub value: Cow<'a, [u8]>,
}

/// The error for a chunk that cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidChunk;

/// An encoder of keys into a queue of chunks.
#[derive(Debug, Default)]
pub struct ChunkWriter {
    closed: VecDeque<Vec<u8>>,
    closed_bytes: usize,
    open: Vec<u8>,
}

/// A decoder of consecutive chunks, which joins the pieces of large values.
#[derive(Debug, Default)]
pub struct ChunkReader {
    partial: Option<Entry<'static>>,
}

impl std::fmt::Display for InvalidChunk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("invalid chunk of keys")
    }
}

impl<'a> Entry<'a> {
    /// Returns an entry without an expiry, flags or tags.
    pub fn new(database: u16, key: &'a [u8], value: &'a EncodedValue) -> Entry<'a> {
        Entry { database, key: key.into(), number: value.number, value: (&value.value).into(), ..Entry::default() }
    }

    fn encode(&self, marks: u8, bytes: &[u8], out: &mut Vec<u8>) {
        out.push(if self.expires_at_ms.is_some() { marks | HAS_EXPIRY } else { marks });
        put_length(self.database.into(), out);
        put_text(&self.key, out);
        if let Some(at) = self.expires_at_ms {
            out.extend_from_slice(&at.to_le_bytes());
        }

        put_length(self.flags.into(), out);
        put_length(self.tags.len() as u64, out);
        for tag in &self.tags {
            out.extend_from_slice(&tag.to_le_bytes());
        }

        out.push(self.number);
        put_length(bytes.len() as u64, out);
        out.extend_from_slice(bytes);
    }

    /// Returns the marks of the next piece, and its contents.
    fn decode(rest: &mut UnreadBytes<'a>) -> Parsed<(u8, Entry<'a>)> {
        let out_of_range = |_| Interruption::Bad("a number is out of range");

        let marks = rest.byte()?;
        let database = u16::try_from(rest.length()?).map_err(out_of_range)?;
        let key = rest.borrowed_text()?;
        let expires_at_ms = if marks & HAS_EXPIRY != 0 { Some(rest.word()?) } else { None };

        let flags = u32::try_from(rest.length()?).map_err(out_of_range)?;
        let tags = (0..rest.length()?).map(|_| rest.word()).collect::<Parsed<_>>()?;

        let number = rest.byte()?;
        let value = rest.borrowed_text()?;
        Ok((marks, Entry { database, key, expires_at_ms, flags, tags, number, value }))
    }
}

impl ChunkWriter {
    /// Adds a key.
    pub fn add(&mut self, entry: &Entry<'_>) {
        if entry.value.len() <= PIECE_BYTES {
            entry.encode(0, &entry.value, &mut self.open);
            if self.open.len() >= CHUNK_BYTES {
                self.close();
            }
            return;
        }

        self.close();
        let last = (entry.value.len() - 1) / PIECE_BYTES;
        for (index, bytes) in entry.value.chunks(PIECE_BYTES).enumerate() {
            let marks = if index > 0 { HAS_PREVIOUS } else { 0 } | if index < last { HAS_NEXT } else { 0 };
            entry.encode(marks, bytes, &mut self.open);
            self.close();
        }
    }

    /// Returns the size of the chunks that have not been taken.
    pub fn bytes(&self) -> usize {
        self.closed_bytes + self.open.len()
    }

    /// Returns whether a full chunk is waiting.
    pub fn has_full_chunk(&self) -> bool {
        !self.closed.is_empty()
    }

    /// Returns the oldest chunk, which may be short or empty.
    pub fn take(&mut self) -> Vec<u8> {
        let Some(chunk) = self.closed.pop_front() else { return std::mem::take(&mut self.open) };

        self.closed_bytes -= chunk.len();
        chunk
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.closed_bytes += self.open.len();
            self.closed.push_back(std::mem::take(&mut self.open));
        }
    }
}

impl ChunkReader {
    /// Passes each key that `chunk` completes to `visit`.
    pub fn read(&mut self, chunk: &[u8], mut visit: impl FnMut(&Entry<'_>)) -> Result<(), InvalidChunk> {
        let mut rest = UnreadBytes(chunk);

        while !rest.0.is_empty() {
            let (marks, piece) = Entry::decode(&mut rest).map_err(|_| InvalidChunk)?;
            let entry = match self.partial.take() {
                Some(mut entry) if marks & HAS_PREVIOUS != 0 && entry.key == piece.key => {
                    entry.value.to_mut().extend_from_slice(&piece.value);
                    entry
                }
                Some(_) => return Err(InvalidChunk),
                // The start of this value has been lost.
                None if marks & HAS_PREVIOUS != 0 => continue,
                None => piece,
            };

            if marks & HAS_NEXT == 0 {
                visit(&entry);
            } else {
                let key = entry.key.into_owned().into();
                let value = entry.value.into_owned().into();
                self.partial = Some(Entry { key, value, ..entry });
            }
        }
        Ok(())
    }

    /// Returns the number of keys that end in `chunk`.
    pub fn count(chunk: &[u8]) -> Result<u64, InvalidChunk> {
        let mut rest = UnreadBytes(chunk);
        let mut count = 0;

        while !rest.0.is_empty() {
            let (marks, _) = Entry::decode(&mut rest).map_err(|_| InvalidChunk)?;
            count += u64::from(marks & HAS_NEXT == 0);
        }
        Ok(count)
    }

    /// Drops the incomplete value, if any. Call this if a chunk has been lost.
    pub fn skip(&mut self) {
        self.partial = None;
    }
}

/// Returns whether the next chunk of the same source continues a value of `chunk`.
pub fn is_continued(chunk: &[u8]) -> bool {
    chunk.first().is_some_and(|marks| marks & HAS_NEXT != 0)
}

/// Returns `chunk` with only the keys for which `is_wanted` returns `true`.
pub fn filtered(chunk: &[u8], mut is_wanted: impl FnMut(u16, &[u8]) -> bool) -> Result<Vec<u8>, InvalidChunk> {
    let mut kept = Vec::new();
    let mut rest = UnreadBytes(chunk);

    while !rest.0.is_empty() {
        let start = rest.0;
        let (_, piece) = Entry::decode(&mut rest).map_err(|_| InvalidChunk)?;
        if is_wanted(piece.database, &piece.key) {
            kept.extend_from_slice(&start[..start.len() - rest.0.len()]);
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &'static [u8], length: usize) -> Entry<'static> {
        let value = vec![7; length].into();
        Entry { database: 3, key: key.into(), expires_at_ms: Some(9), flags: 5, tags: vec![u64::MAX], number: 1, value }
    }

    fn chunks_of(entries: &[Entry<'_>]) -> Vec<Vec<u8>> {
        let mut writer = ChunkWriter::default();
        for entry in entries {
            writer.add(entry);
        }
        std::iter::from_fn(|| Some(writer.take()).filter(|chunk| !chunk.is_empty())).collect()
    }

    #[test]
    fn keys_round_trip_in_pieces() {
        let entries = [entry(b"12", 0), entry(b"large", 2 * PIECE_BYTES + 1), entry(b"", PIECE_BYTES)];
        let chunks = chunks_of(&entries);
        assert_eq!(chunks.iter().map(|it| is_continued(it)).collect::<Vec<_>>(), [false, true, true, false, false]);

        let mut reader = ChunkReader::default();
        let mut expected = entries.iter();
        for chunk in &chunks {
            reader.read(chunk, |entry| assert!(Some(entry) == expected.next())).expect("valid");
        }
        assert!(expected.next().is_none());
    }

    #[test]
    fn lost_piece_drops_only_its_key() {
        let chunks = chunks_of(&[entry(b"large", 3 * PIECE_BYTES), entry(b"small", 1)]);

        for lost in 0..3 {
            let mut reader = ChunkReader::default();
            let mut keys = Vec::new();
            for (index, chunk) in chunks.iter().enumerate() {
                match index == lost {
                    true => reader.skip(),
                    false => reader.read(chunk, |entry| keys.push(entry.key.to_vec())).expect("valid"),
                }
            }
            assert_eq!(keys, [b"small"]);
        }
    }

    #[test]
    fn truncated_chunk_is_invalid() {
        let chunks = chunks_of(&[entry(b"a", 5)]);

        for length in 1..chunks[0].len() {
            assert_eq!(filtered(&chunks[0][..length], |_, _| true), Err(InvalidChunk));
        }
    }
}
