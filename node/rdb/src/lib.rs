//! Redis's own format of data, RDB: files of a whole server, and single values as `DUMP` tells them.
//!
//! ```text
//! file      version │ record …, end │ CRC-64                      [`file::FileReader`], [`write::FileWriter`]
//! record    database │ key with its expiry, type and value │ library │ notes
//! payload   type │ value │ version u16 │ CRC-64                   [`payload`]
//! value     lengths, texts, and packed blocks of them              [`value::ValueReader`], [`write::ValueWriter`]
//! ```
//!
//! Nothing here does I/O: bytes go in, elements of values come out one at a time, however large a value is. What is read may be
//! anything: each length is checked against what is there. Read is all that Redis writes from 5 to 8.12, Valkey from 7.2 to 10, and
//! KeyDB. Written are plain forms, in the lowest version that holds a value.
//!
//! Left out: compressing, and what a value becomes in memory.

mod bytes;
mod checksum;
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

/// What a value is to commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RdbKind {
    String,
    List,
    Set,
    SortedSet,
    Hash,
    Stream,
}

impl RdbKind {
    /// As `TYPE` answers.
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

/// The ID of a stream's entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    pub ms: u64,
    pub sequence: u64,
}

impl Id {
    pub fn new(ms: u64, sequence: u64) -> Id {
        Id { ms, sequence }
    }

    /// As it is where IDs are compared as bytes.
    fn raw(self) -> [u8; 16] {
        (u128::from(self.ms) << 64 | u128::from(self.sequence)).to_be_bytes()
    }

    fn from_raw(raw: [u8; 16]) -> Id {
        let number = u128::from_be_bytes(raw);
        Id::new((number >> 64) as u64, number as u64)
    }
}

/// The version of a file or payload. Redis and Valkey count apart: what is 80 or more is Valkey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RdbVersion(pub u16);

impl RdbVersion {
    /// Of Redis 5 and 6.
    pub const REDIS_5: RdbVersion = RdbVersion(9);
    /// Of Redis 7.0. Valkey and all later ones of Redis read it too.
    pub const REDIS_7: RdbVersion = RdbVersion(10);
    /// Of Redis 7.4, the first whose hashes have fields that expire.
    pub const REDIS_7_4: RdbVersion = RdbVersion(12);
    /// Of Valkey 9, the first whose hashes have such fields.
    pub const VALKEY_9: RdbVersion = RdbVersion(80);
    /// The newest that are known.
    const REDIS_NEWEST: RdbVersion = RdbVersion(17);
    const VALKEY_NEWEST: RdbVersion = RdbVersion(82);

    pub fn is_valkey(self) -> bool {
        self >= RdbVersion::VALKEY_9
    }

    pub fn is_known(self) -> bool {
        self <= if self.is_valkey() { RdbVersion::VALKEY_NEWEST } else { RdbVersion::REDIS_NEWEST }
    }
}

impl fmt::Display for RdbVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = if self.is_valkey() { "Valkey" } else { "Redis" };
        write!(f, "version {} of {family}'s RDB", self.0)
    }
}

/// One step of reading.
pub(crate) type Parsed<T> = Result<T, Interruption>;

/// Why reading does not go on here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// At least this many bytes more are needed.
    More(u64),
    /// What is there is wrong.
    Bad(&'static str),
}

/// Bytes that should be whole.
pub(crate) fn whole<T>(parsed: Parsed<T>, why: &'static str) -> Parsed<T> {
    parsed.map_err(|stop| if let Interruption::More(_) = stop { Interruption::Bad(why) } else { stop })
}

/// Types of values, by their first byte.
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
    /// Of Redis 5.
    pub const STREAM: u8 = 15;
    pub const HASH_PACKED: u8 = 16;
    pub const SORTED_SET_PACKED: u8 = 17;
    pub const LIST_PACKED: u8 = 18;
    /// Of Redis 7.0.
    pub const STREAM_WITH_COUNTS: u8 = 19;
    pub const SET_PACKED: u8 = 20;
    /// Of Redis 7.2.
    pub const STREAM_WITH_ACTIVITY: u8 = 21;
    pub const HASH_WITH_EXPIRIES: u8 = 24;
    pub const HASH_WITH_EXPIRIES_PACKED: u8 = 25;
    /// Of Redis 8.6.
    pub const STREAM_WITH_PRODUCERS: u8 = 26;
    /// Of Redis 8.8.
    pub const STREAM_WITH_REFUSED: u8 = 27;
    pub const ARRAY: u8 = 28;
    pub const HASH_TEMPLATE_PACKED: u8 = 29;
    pub const HASH_TEMPLATE_PACKED_REF: u8 = 30;
    pub const HASH_TEMPLATE: u8 = 31;
    pub const HASH_TEMPLATE_REF: u8 = 32;
    pub const SET_WITH_EXPIRIES_PACKED: u8 = 34;
    pub const SET_WITH_EXPIRIES: u8 = 35;
    /// Valkey gives three of Redis's numbers to others.
    pub const VALKEY_HASH_WITH_EXPIRIES: u8 = 22;
    pub const VALKEY_HASH_OF_PATHS: u8 = 23;
}

/// What stands before a record that is no key, by its first byte.
pub(crate) mod codes {
    pub const NEVER_EVICTED: u8 = 241;
    /// Of Redis. Valkey's file does not have it.
    pub const HASH_TEMPLATE: u8 = 242;
    /// Of Redis: notes of modules on the next key. Of Valkey: slots that were being moved there.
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
