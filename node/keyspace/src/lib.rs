//! What Redis's commands do to the keys of one node.
//!
//! A command is a function of a [`Context`]: it locks its key's slot in the engine, looks or changes, tells by an event what it did, and
//! writes its reply. One file a type of value:
//!
//! ```text
//! string · bitmap · hyperloglog · lcs      values that are strings
//! hash · list · set · sorted_set · geo     collections; what they share is in collection
//! stream                                   streams and their groups
//! key · sort · dump · blocking             any value: names and expiry; SORT; DUMP and RESTORE; BLPOP and its like
//! tag                                      any value: names by which many are invalidated together
//! lease                                    whose turn it is to make a value anew
//! ```
//!
//! Left out: which commands there are, who may run them and where, and whatever is about clients, scripts or other nodes. All that is in
//! the crate above, `core`, which gives each command its context.

pub mod bitmap;
pub mod blocking;
pub mod changes;
pub mod collection;
mod context;
pub mod dump;
pub mod events;
mod fills;
#[cfg(test)]
mod fixture;
pub mod geo;
pub mod hash;
pub mod help;
pub mod hyperloglog;
pub mod key;
pub mod lcs;
pub mod lease;
pub mod list;
pub mod namespaces;
pub mod number;
pub mod set;
pub mod sort;
pub mod sorted_set;
pub mod stream;
pub mod string;
pub mod tag;

pub use context::{
    Context, KeyRestrictions, Slots, VisibleKeys, WaitsFor, refused, string_of, text, unknown_subcommand_or_arity,
    wrong_arity,
};

pub use dcache_protocol::glob;

use changes::Changes;
use dcache_engine::Engine;
use dcache_protocol::{Slot, slot_in};
use events::Events;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// What a node has one of for all commands on keys. What the cluster agrees on comes with each [`Context`].
#[derive(Debug)]
pub struct Keyspace {
    pub engine: Engine,
    /// Shared with the engine's journal, which notes what expired and what was evicted.
    pub events: Arc<Events>,
    pub changes: Changes,
    pub random: SplitMix,
    /// Shared with whatever follows the clocks.
    pub unix: Arc<UnixTime>,
    /// Reads the monotonic clock, by which clients wait.
    pub monotonic: fn() -> Duration,
}

/// Numbers that follow from a seed and from how many were drawn before (splitmix64).
#[derive(Debug)]
pub struct SplitMix(AtomicU64);

impl SplitMix {
    pub fn new(seed: u64) -> SplitMix {
        SplitMix(AtomicU64::new(seed))
    }

    pub fn draw(&self) -> u64 {
        let mut z = self.0.fetch_add(0x9E37_79B9_7F4A_7C15, Relaxed).wrapping_add(0x9E37_79B9_7F4A_7C15);
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
}

/// How far Unix time, which users name and are told, is ahead of entry time, by which entries live. Both are milliseconds since 1970,
/// but entry time never jumps.
#[derive(Debug, Default)]
pub struct UnixTime(AtomicI64);

impl UnixTime {
    pub fn ahead_ms(&self) -> i64 {
        self.0.load(Relaxed)
    }

    pub fn set_ahead_ms(&self, ahead_ms: i64) {
        self.0.store(ahead_ms, Relaxed);
    }

    /// Entry time moves by this much, and Unix time stays what it is.
    pub fn stay(&self, moved_ms: i64) {
        self.0.fetch_sub(moved_ms, Relaxed);
    }

    /// The Unix time of an entry's moment; never before 1970.
    pub fn at(&self, entry_ms: u64) -> u64 {
        entry_ms.saturating_add_signed(self.ahead_ms())
    }

    /// The entry time of the Unix moment 0: what is to be added to a moment that a user names.
    pub fn epoch_ms(&self) -> i64 {
        -self.ahead_ms()
    }
}

/// Where a key is: computed once a request, for routing, prefetching and the command itself.
#[derive(Clone, Copy, Debug)]
pub struct KeyPlace {
    pub slot: Slot,
    pub hash: u64,
    /// The one that `hash` is for.
    pub database: u16,
}

impl KeyPlace {
    #[inline]
    pub fn new(engine: &Engine, database: u16, key: &[u8]) -> KeyPlace {
        KeyPlace { slot: slot_in(database, key), hash: engine.hash(database, key), database }
    }
}
