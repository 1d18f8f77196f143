//! Reader and writer for RDB, the Redis data format: whole-server files and single-value `DUMP` payloads.
//!
//! ```text
//! file      version │ record …, end │ CRC-64                      [`file::FileReader`], [`write::FileWriter`]
//! record    database │ key with its expiry, type and value │ library │ auxiliary fields
//! payload   type │ value │ version u16 │ CRC-64                   [`payload`]
//! value     lengths, strings and packed blocks                     [`value::ValueReader`], [`write::ValueWriter`]
//! ```
//!
//! This crate does no I/O. Readers take bytes and yield one element at a time, regardless of the value's size. Input is
//! untrusted, so every length is checked against the available data. The readers support Redis 5 to 8.12, Valkey 7.2 to
//! 10 and KeyDB. The writers use plain encodings and the lowest version that can represent a value.
//!
//! This crate does not compress data or build in-memory values.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod bytes;
mod checksum;
pub mod chunk;
pub mod cursor;
pub mod export;
pub mod file;
mod pack;
pub mod payload;
mod stream;
#[cfg(test)]
mod tests;
pub mod value;
pub mod write;

pub use bytes::TEXT_BYTES_MAX;
pub use checksum::checksum;

use std::fmt;

/// The data type of a value, regardless of its encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RdbKind {
    /// A string.
    String,
    /// A list.
    List,
    /// A set.
    Set,
    /// A sorted set.
    SortedSet,
    /// A hash.
    Hash,
    /// A stream.
    Stream,
}

impl RdbKind {
    /// Returns the type's name, as `TYPE` reports it.
    pub fn name(self) -> &'static str {
        match self {
            RdbKind::String => "string",
            RdbKind::List => "list",
            RdbKind::Set => "set",
            RdbKind::SortedSet => "zset",
            RdbKind::Hash => "hash",
            RdbKind::Stream => "stream",
        }
    }
}

/// The ID of a stream entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// The timestamp part, in milliseconds.
    pub ms: u64,
    /// The sequence number within the millisecond.
    pub sequence: u64,
}

impl Id {
    /// Creates an ID from its two parts.
    pub fn new(ms: u64, sequence: u64) -> Id {
        Id { ms, sequence }
    }

    /// Returns the ID in big-endian form, which sorts correctly as bytes.
    fn raw(self) -> [u8; 16] {
        (u128::from(self.ms) << 64 | u128::from(self.sequence)).to_be_bytes()
    }

    fn from_raw(raw: [u8; 16]) -> Id {
        let number = u128::from_be_bytes(raw);
        Id::new((number >> 64) as u64, number as u64)
    }
}

/// The RDB version of a file or payload. Redis and Valkey number their versions separately, and 80 and above are
/// Valkey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RdbVersion(pub u16);

impl RdbVersion {
    /// The version written by Redis 5 and 6.
    pub const REDIS_5: RdbVersion = RdbVersion(9);
    /// The version written by Redis 7.0. Valkey and all later Redis releases can read it.
    pub const REDIS_7: RdbVersion = RdbVersion(10);
    /// The version written by Redis 7.4, the first Redis release with hash field TTLs.
    pub const REDIS_7_4: RdbVersion = RdbVersion(12);
    /// The version written by Valkey 9, the first Valkey release with hash field TTLs.
    pub const VALKEY_9: RdbVersion = RdbVersion(80);
    /// The newest supported versions.
    const REDIS_NEWEST: RdbVersion = RdbVersion(17);
    const VALKEY_NEWEST: RdbVersion = RdbVersion(82);

    /// Returns `true` if this is one of Valkey's version numbers.
    pub fn is_valkey(self) -> bool {
        self >= RdbVersion::VALKEY_9
    }

    /// Returns `true` if this version is not newer than the newest supported one.
    pub fn is_known(self) -> bool {
        self <= if self.is_valkey() { RdbVersion::VALKEY_NEWEST } else { RdbVersion::REDIS_NEWEST }
    }
}

impl fmt::Display for RdbVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = if self.is_valkey() { "Valkey" } else { "Redis" };
        write!(f, "{family} RDB version {}", self.0)
    }
}

/// The result of one parsing step.
pub(crate) type Parsed<T> = Result<T, Interruption>;

/// The reason why parsing stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// At least this many more bytes are needed.
    More(u64),
    /// The input is invalid.
    Bad(&'static str),
}

/// Turns a request for more bytes into the error `why`. Use it for input that must already be complete.
pub(crate) fn whole<T>(parsed: Parsed<T>, why: &'static str) -> Parsed<T> {
    parsed.map_err(|stop| if let Interruption::More(_) = stop { Interruption::Bad(why) } else { stop })
}

/// The type bytes of values.
pub(crate) mod types {
    pub const STRING: u8 = 0;
    pub const LIST: u8 = 1;
    pub const SET: u8 = 2;
    pub const SORTED_SET_TEXT: u8 = 3;
    pub const HASH: u8 = 4;
    pub const SORTED_SET: u8 = 5;
    pub const MODULE_OLD: u8 = 6;
    pub const MODULE: u8 = 7;
    pub const HASH_ZIPMAP: u8 = 9;
    pub const LIST_ZIPLIST: u8 = 10;
    pub const INTEGERS: u8 = 11;
    pub const SORTED_SET_ZIPLIST: u8 = 12;
    pub const HASH_ZIPLIST: u8 = 13;
    pub const LIST_OF_ZIPLISTS: u8 = 14;
    /// Added in Redis 5.
    pub const STREAM: u8 = 15;
    pub const HASH_PACKED: u8 = 16;
    pub const SORTED_SET_PACKED: u8 = 17;
    pub const LIST_PACKED: u8 = 18;
    /// Added in Redis 7.0.
    pub const STREAM_WITH_COUNTS: u8 = 19;
    pub const SET_PACKED: u8 = 20;
    /// Added in Redis 7.2.
    pub const STREAM_WITH_ACTIVITY: u8 = 21;
    pub const HASH_WITH_EXPIRIES: u8 = 24;
    pub const HASH_WITH_EXPIRIES_PACKED: u8 = 25;
    /// Added in Redis 8.6.
    pub const STREAM_WITH_PRODUCERS: u8 = 26;
    /// Added in Redis 8.8.
    pub const STREAM_WITH_REFUSED: u8 = 27;
    pub const ARRAY: u8 = 28;
    pub const HASH_TEMPLATE_PACKED: u8 = 29;
    pub const HASH_TEMPLATE_PACKED_REF: u8 = 30;
    pub const HASH_TEMPLATE: u8 = 31;
    pub const HASH_TEMPLATE_REF: u8 = 32;
    pub const SET_WITH_EXPIRIES_PACKED: u8 = 34;
    pub const SET_WITH_EXPIRIES: u8 = 35;
    /// Valkey reuses some of Redis's type numbers with a different meaning.
    pub const VALKEY_HASH_WITH_EXPIRIES: u8 = 22;
    pub const VALKEY_HASH_OF_PATHS: u8 = 23;
}

/// The opcodes of records other than keys.
pub(crate) mod codes {
    pub const NEVER_EVICTED: u8 = 241;
    /// Used only by Redis, not by Valkey.
    pub const HASH_TEMPLATE: u8 = 242;
    /// In Redis, module metadata for the next key. In Valkey, slots that were being imported.
    pub const KEY_NOTES: u8 = 243;
    pub const SLOT_SIZES: u8 = 244;
    pub const LIBRARY: u8 = 245;
    pub const LIBRARY_OLD: u8 = 246;
    pub const MODULE: u8 = 247;
    pub const IDLE: u8 = 248;
    pub const FREQUENCY: u8 = 249;
    pub const NOTE: u8 = 250;
    pub const SIZES: u8 = 251;
    pub const EXPIRES_MS: u8 = 252;
    pub const EXPIRES_S: u8 = 253;
    pub const DATABASE: u8 = 254;
    pub const END: u8 = 255;
}
