//! Implementations of the Redis commands that operate on the keys of one node.
//!
//! A command is a function that takes a [`Context`]. It locks its key's slot in the engine, reads or modifies the
//! value, emits a keyspace event and writes its reply. There is one module per data type:
//!
//! ```text
//! string · bitmap · hyperloglog · lcs      string values
//! hash · list · set · sorted_set · geo     collections, with shared helpers in collection
//! stream                                   streams and consumer groups
//! key · sort · dump · blocking             generic commands; SORT; DUMP and RESTORE; BLPOP and similar
//! scan                                     SCAN and its cursor
//! tag                                      tags, which invalidate many keys at once
//! lease                                    leases, which elect one client to recompute a value
//! internal                                 one node's part of a command whose keys are on several nodes
//! ```
//!
//! The command table, access control, routing, clients, scripts and clustering are in the `core` crate, which builds
//! the context of each command.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod bitmap;
pub mod blocking;
pub mod changes;
pub mod collection;
mod context;
pub mod deliveries;
pub mod dump;
pub mod events;
mod fills;
#[cfg(test)]
mod fixture;
pub mod geo;
pub mod hash;
pub mod help;
pub mod hyperloglog;
pub mod internal;
mod intersection;
pub mod key;
pub mod lcs;
pub mod lease;
pub mod list;
pub mod namespaces;
pub mod number;
pub mod reply_budget;
pub mod scan;
pub mod set;
pub mod sort;
pub mod sorted_set;
pub mod stream;
pub mod string;
pub mod tag;
pub mod transfer;

pub use context::{
    Context, KeyRestrictions, Slots, StreamWant, VisibleKeys, WaitsFor, refused, string_of, text,
    unknown_subcommand_or_arity, wrong_arity,
};

pub use dcache_protocol::glob;
pub use fills::late_fill_error;

use changes::Changes;
use dcache_engine::Engine;
use dcache_protocol::Slot;
use dcache_protocol::namespace::Pins;
use events::Events;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The node-wide state shared by all key commands. Committed cluster configuration is passed in each [`Context`]
/// instead.
#[derive(Debug)]
pub struct Keyspace {
    /// The storage engine.
    pub engine: Engine,
    /// The keyspace event queue. Shared with the engine's journal, which reports expirations and evictions.
    pub events: Arc<Events>,
    /// Modification counters for `WATCH`.
    pub changes: Changes,
    /// The random number generator for commands such as `SPOP`, and for TTL jitter.
    pub random: SplitMix,
    /// The offset between Unix time and entry time. Shared with the code that monitors the clocks.
    pub unix: Arc<UnixTime>,
    /// A function that reads the monotonic clock, which is used for the deadlines of blocked clients.
    pub monotonic: fn() -> Duration,
    /// Whether the clock is fixed in the past while a file is replayed, so that any timestamp is plausible.
    pub is_clock_frozen: bool,
    /// The size at which a reply stops growing, and its request fails. See [`reply_budget`].
    pub reply_bytes_max: usize,
}

/// A deterministic, thread-safe pseudorandom number generator (splitmix64).
#[derive(Debug)]
pub struct SplitMix(AtomicU64);

impl SplitMix {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> SplitMix {
        SplitMix(AtomicU64::new(seed))
    }

    /// Returns the next pseudorandom number.
    pub fn draw(&self) -> u64 {
        let mut z = self.0.fetch_add(0x9E37_79B9_7F4A_7C15, Relaxed).wrapping_add(0x9E37_79B9_7F4A_7C15);
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
}

/// The offset of Unix time, which clients use, from entry time, which the engine uses for expiry.
///
/// Both count milliseconds since 1970, but entry time never jumps.
#[derive(Debug, Default)]
pub struct UnixTime(AtomicI64);

impl UnixTime {
    /// Returns Unix time minus entry time, in milliseconds.
    pub fn ahead_ms(&self) -> i64 {
        self.0.load(Relaxed)
    }

    /// Sets the offset to `ahead_ms`, which is Unix time minus entry time.
    pub fn set_ahead_ms(&self, ahead_ms: i64) {
        self.0.store(ahead_ms, Relaxed);
    }

    /// Compensates for a shift of entry time by `moved_ms`, so that Unix time is unaffected.
    pub fn stay(&self, moved_ms: i64) {
        self.0.fetch_sub(moved_ms, Relaxed);
    }

    /// Converts an entry time to Unix time, saturating at 0.
    pub fn at(&self, entry_ms: u64) -> u64 {
        entry_ms.saturating_add_signed(self.ahead_ms())
    }

    /// Returns the entry time of the Unix epoch. Add it to a client's Unix timestamp to get entry time.
    pub fn epoch_ms(&self) -> i64 {
        -self.ahead_ms()
    }
}

/// The slot and hash of a key. Computed once per request, and used for routing, prefetching and the command itself.
#[derive(Clone, Copy, Debug)]
pub struct KeyPlace {
    /// The key's slot.
    pub slot: Slot,
    /// The key's hash in the engine.
    pub hash: u64,
    /// The database that `hash` was computed for.
    pub database: u16,
}

impl KeyPlace {
    /// Computes the slot and hash of `key` in `database`.
    #[inline]
    pub fn new(engine: &Engine, pins: &Pins, database: u16, key: &[u8]) -> KeyPlace {
        KeyPlace { slot: pins.slot_in(database, key), hash: engine.hash(database, key), database }
    }
}
