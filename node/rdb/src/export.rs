//! Converts the chunks of a snapshot into an RDB file for a given version of Redis or Valkey.

use super::chunk::{ChunkReader, Entry};
use super::payload::PayloadReader;
use super::write::{EncodedValue, FileWriter, ValueWriter};
use super::{Interruption, RdbKind, RdbVersion, types};
use std::collections::BTreeMap;

const FIELD_EXPIRY: &str = "expiry of fields";

/// An RDB file that is being written.
#[derive(Debug)]
pub struct Export {
    /// The output. Notes and libraries must be added before the first key.
    pub file: FileWriter,
    /// The version that values are encoded for.
    target: RdbVersion,
    chunks: ChunkReader,
    /// The number of keys written so far.
    pub keys: u64,
    /// The number of keys that were exported incompletely, by the feature that the target version lacks.
    pub partly: BTreeMap<&'static str, u64>,
}

impl Export {
    /// Starts a file of `version`. If that is `None`, Redis 7.0's is used, or Redis 7.4's if the data requires it.
    pub fn new(version: Option<RdbVersion>) -> Export {
        let file = match version {
            Some(version) => FileWriter::new(version),
            None => FileWriter::rising(RdbVersion::REDIS_7, RdbVersion::REDIS_7_4),
        };
        let target = version.unwrap_or(RdbVersion::REDIS_7_4);

        Export { file, target, chunks: ChunkReader::default(), keys: 0, partly: BTreeMap::new() }
    }

    /// Like [`Export::new`] without a version, but uses Valkey 9's format if the data requires more than Redis 7.0's.
    pub fn for_valkey() -> Export {
        let target = RdbVersion::VALKEY_9;
        Export { file: FileWriter::rising(RdbVersion::REDIS_7, target), target, ..Export::new(None) }
    }

    /// Starts a file whose header cannot be rewritten at the end.
    ///
    /// The header always declares Redis 7.0's version. Redis 7.4 and later still load hashes with field TTLs from such
    /// a file, and other servers report an error.
    pub fn streamed() -> Export {
        Export { file: FileWriter::new(RdbVersion::REDIS_7), ..Export::new(None) }
    }

    /// Adds the keys of the next chunk for which `is_wanted` returns `true`.
    pub fn add_chunk(&mut self, chunk: &[u8], mut is_wanted: impl FnMut(&Entry<'_>) -> bool) -> Result<(), String> {
        let mut chunks = std::mem::take(&mut self.chunks);
        let mut added = Ok(());

        let read = chunks.read(chunk, |entry| {
            if added.is_ok() && is_wanted(entry) {
                added = self.add(entry);
            }
        });

        self.chunks = chunks;
        read.map_err(|error| error.to_string()).and(added)
    }

    /// Drops the value that the last chunk has left incomplete. Call this if a chunk has been lost.
    pub fn skip_chunk(&mut self) {
        self.chunks.skip();
    }

    /// Returns the file's final bytes and, if the version had to be raised, a header to write over the start of the
    /// file.
    pub fn finish(self) -> (Vec<u8>, Option<Vec<u8>>) {
        let head = self.file.raised_head();
        (self.file.finish(), head)
    }

    fn add(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        let has_expiring_fields = entry.number == types::HASH_WITH_EXPIRIES;
        let lowest = match entry.number {
            types::STREAM_WITH_COUNTS => RdbVersion::REDIS_7,
            types::HASH_WITH_EXPIRIES => RdbVersion::REDIS_7_4,
            _ => RdbVersion::REDIS_5,
        };
        let database = u64::from(entry.database);

        if lowest <= self.target && !(has_expiring_fields && self.target.is_valkey()) {
            self.file.raise_to(lowest);
            self.file.key_of(database, &entry.key, entry.expires_at_ms, entry.number, &entry.value);
        } else {
            let written = rewritten(entry, self.target).map_err(|why| format!("cannot read a value: {why}"))?;
            self.file.raise_to(written.version);
            self.file.key(database, &entry.key, entry.expires_at_ms, &written);
        }

        if has_expiring_fields && self.target < RdbVersion::REDIS_7_4 {
            *self.partly.entry(FIELD_EXPIRY).or_default() += 1;
        }
        self.keys += 1;
        Ok(())
    }
}

/// Re-encodes a value for the `target` version.
fn rewritten(entry: &Entry<'_>, target: RdbVersion) -> Result<EncodedValue, &'static str> {
    let why = |stop| if let Interruption::Bad(why) = stop { why } else { "truncated value" };
    let body = [&[entry.number], &*entry.value].concat();

    let mut reader = PayloadReader::new(&body, RdbVersion::REDIS_7_4)?;
    let mut writer = ValueWriter::new(reader.kind().unwrap_or(RdbKind::String), target);
    while let Some(element) = reader.next_element().map_err(why)? {
        writer.element(&element);
    }
    Ok(writer.finish())
}
