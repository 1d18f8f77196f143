//! The in-memory storage engine: entries grouped by slot, protected by lock stripes, within a memory budget.
//!
//! The engine knows nothing about networks, protocols or clusters. A *slot* and a *database* are plain numbers, and a
//! *namespace* is an id with an eviction policy and memory bounds. The engine does no I/O, starts no threads and has no
//! clock: callers pass the time as `now_ms`, in Unix milliseconds. Background work ([`Engine::expire_step`],
//! [`Engine::trim_step`]) runs in bounded steps when the caller asks for it.
//!
//! A command takes one lock and works through the [`Guard`]:
//!
//! ```
//! use dcache_engine::{Engine, EngineConfig, NamespaceId, ValueRef, charge};
//! let config = EngineConfig { memory_bytes: 1 << 20, slots: 16384, threads: 2, slot_of: |_, key| u16::from(key[0]) };
//! let engine = Engine::new(config);
//! let slot = u16::from(b'k');
//! let database = 0;
//! let namespace = NamespaceId::DEFAULT;
//! let now_ms = 1_000;
//!
//! let mut guard = engine.reserve_and_lock(slot, namespace, charge(3, 5), now_ms)?;
//! guard.set(database, b"key", ValueRef::String(b"value"), Some(2_000), namespace, now_ms)?;
//! drop(guard);
//!
//! let mut guard = engine.lock(slot);
//! assert_eq!(guard.get(database, b"key", namespace, 1_999).and_then(|entry| entry.value().as_string()), Some(&b"value"[..]));
//! assert!(guard.get(database, b"key", namespace, 2_000).is_none());
//! # Ok::<(), dcache_engine::Refused>(())
//! ```
//!
//! The main modules are:
//!
//! ```text
//!   lib       maps slots to stripes                 │ pages          page allocation and the memory limit
//!   guard     a command's lock on one stripe        │ item           entry layout within a segment
//!   staged    values that arrive in chunks          │ value          packed and large collections
//!   stripe    segments of entries, one lock each    │ table          per-slot hash tables
//!   budget    memory accounts, victim selection     │ policy         eviction policies
//!   journal   slot roles and change reporting       │ sim            policy evaluation on traces
//!   tags      tag encoding                          │ invalidations  invalidation by tag or prefix
//!   prefetch  prefetching for batches of lookups    │ compression    dictionaries and their training
//! ```
//!
//! The engine guarantees:
//!
//! - [`Engine::used_bytes`] exceeds the limit only to keep an entry that must not be evicted ([`Overdraft`]). It counts
//!   all pages of segments and tables, so it bounds resident memory. Not counted are about 100 bytes per slot and
//!   segment, and the leases and miss-cause records, which each take at most 1% of the limit.
//! - An operation's cost depends only on its own key and value, unless its documentation says otherwise.
//!
//! | state | synchronization |
//! |---|---|
//! | a `stripe` | its lock; a thread holds one stripe lock at a time, except through `try_lock`, or if it takes all of them in order |
//! | budgets, prefetch hints | atomics |
//! | a namespace's policy state, shared by all stripes | a leaf lock, taken after a stripe lock |
//! | the arena's free ranges | a leaf lock, taken after a stripe lock |

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]
#![cfg_attr(all(test, not(feature = "volume")), allow(dead_code, reason = "the volume tests use the rest"))]

mod budget;
mod class;
mod compression;
mod guard;
mod inspect;
mod invalidations;
mod item;
mod journal;
mod listing;
mod memcached;
mod overdraft;
mod pages;
mod policy;
mod position;
mod prefetch;
mod refresh;
mod scan;
pub mod sim;
mod staged;
mod stats;
mod stripe;
mod table;
mod tags;
mod value;

pub use budget::{BURST_BYTES_MAX, Writer, burst_bytes_max};
pub use class::Class;
pub use compression::CompressionEstimate;
pub use guard::{
    AnsweredMiss, ELEMENT_OVERHEAD, EntryRef, EntrySize, EntryUse, Fill, Freshness, Guard, Leased, Spliced,
    StringRange, Unedited, ValuePart, is_taking_part, saves_undo, set_saves_undo,
};
pub use inspect::{EntrySummary, Largest};
pub use invalidations::{
    InvalidationTarget, Invalidations, InvalidationsFull, KnownInvalidations, MergeOptions, Merged, PREFIXES_MAX,
    SavedEntry,
};
pub use journal::{Cause, EntryChange, Journal, SlotRole};
pub use memcached::{ItemMeta, NOTES_DATABASE, Note};
pub use overdraft::Overdraft;
pub use pages::prefetch as prefetch_address;
pub use policy::{CURVE_MISSES_MIN, Choice, CurveStats, MissesAtSize, Policy, UnknownPolicy};
pub use position::Position;
pub use refresh::Refresh;
pub use scan::{EntryPart, Visit};
pub use staged::{Staged, StagedCollection};
pub use stats::{CompressionCounters, NamespaceCounters};
pub use stripe::{GROUPS as MISS_GROUPS, KNOWN_MS, KeptKeys, MissCauseCounts, MissStats};
pub use tags::{ITEM_BYTES, KeyHash, LOGICAL_TIME_END, TAGS_MAX, TagHash, Tags, TagsOf, max_tag_bytes};
pub use value::packed::is_block;
pub use value::{
    Consumer, Edit, Group, HashRef, Keep, Kind, Large, Limit, ListRef, Op, Patch, PendingEntry, Precision, Relocation,
    ScannedElement, SetRef, SortedSetRef, Stream, StreamEntry, StreamId, Value, ValueRef, ops_in,
};

use budget::Budget;
use foldhash::SharedSeed;
use foldhash::quality::SeedableRandomState;
use journal::JournalRoles;
use pages::Arena;
use parking_lot::Mutex;
use policy::NamespacePolicy;
use std::hash::{BuildHasher, Hasher as _};
use std::ops::Deref;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use stripe::{ProtectionRule, Stripe, StripeSetup};
use table::{CHUNK_BYTES, SEGMENT_BYTES_MAX, Tables};
use tags::NamedTags;

/// Number of possible namespace ids.
pub const NAMESPACES: usize = 256;

/// Maximum number of lock stripes.
const STRIPES_MAX: usize = 64;

/// Minimum memory per stripe. Each stripe has its own partly filled segments, so smaller stripes waste more than they
/// help.
const STRIPE_BYTES_MIN: u64 = 16 << 20;

/// Minimum number of segments that fit in a stripe's share of the memory limit.
const SEGMENTS_PER_STRIPE: u64 = 256;

/// Approximate hash table bytes per entry: 8 bytes at a load factor of 0.8.
pub(crate) const TABLE_SHARE: u64 = 10;

/// Maximum header size of an entry in bytes, excluding tag hashes and its hash table word. Typically 7, or 13 with an
/// expiry.
pub const ENTRY_OVERHEAD: u64 = item::HEADER_MAX as u64;

/// Returns the bytes to request from [`Engine::reserve_and_lock`] for an entry with this key and value size.
pub fn charge(key_bytes: usize, value_bytes: u64) -> u64 {
    key_bytes as u64 + value_bytes + ENTRY_OVERHEAD
}

/// The key hasher. Seeded per engine, because clients choose the keys and could otherwise force collisions.
#[derive(Clone, Debug)]
pub(crate) struct Hasher(SeedableRandomState);

impl Hasher {
    #[inline]
    pub fn hash(&self, database: u16, key: &[u8]) -> u64 {
        let mut hasher = self.0.build_hasher();
        hasher.write(key);
        hasher.write_u16(database);
        hasher.finish()
    }

    /// Returns the ID of the order in which this hasher puts keys, for a [`Position`]. It is never 0.
    pub fn order_id(&self) -> u16 {
        (self.hash(u16::MAX, b"order") as u16).max(1)
    }
}

/// The engine's identifier for a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespaceId(pub u8);

impl NamespaceId {
    /// The namespace of all keys that are not assigned to another one.
    pub const DEFAULT: NamespaceId = NamespaceId(0);

    pub(crate) fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// Settings that are fixed when an [`Engine`] is created.
#[derive(Clone, Copy, Debug)]
pub struct EngineConfig {
    /// Memory limit for entries and hash tables, in bytes. Rounded down to the system's page size.
    pub memory_bytes: u64,
    /// Number of slots, from 1 to 16384.
    pub slots: u16,
    /// Number of threads that will use the engine. Determines the number of lock stripes.
    pub threads: usize,
    /// Function that maps a database and key to its slot. Used to find an entry's hash table when scanning a segment.
    ///
    /// The slots 257, 514, …, 16,191 are an exception and accept any key. Database numbers must be below 512.
    pub slot_of: fn(u16, &[u8]) -> u16,
}

/// The entries that a namespace's policy may evict. The others are *protected*.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// Any entry.
    #[default]
    All,
    /// Entries with an expiry. [`Policy::Fifo`] then evicts those first that expire first.
    Expiring,
    /// Cached values. The first row that matches an entry decides:
    ///
    /// | entry | |
    /// |---|---|
    /// | one of the [`KeptKeys`] | protected |
    /// | has an expiry | evictable |
    /// | in a namespace with [`NamespaceConfig::is_durable`] | protected |
    /// | tagged, or of [`Class::Cached`] | evictable |
    /// | anything else | protected |
    Cached,
}

impl Scope {
    /// All scopes.
    pub const ALL: [Scope; 3] = [Scope::All, Scope::Expiring, Scope::Cached];
}

/// The operator's settings for a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamespaceConfig {
    /// The eviction policy.
    pub policy: Policy,
    /// The entries that the policy may evict.
    pub scope: Scope,
    /// Whether every entry without an expiry counts as data under [`Scope::Cached`].
    pub is_durable: bool,
    /// Whether strings are compressed.
    pub compresses: bool,
    /// Memory limit for the namespace's entries, in bytes. If `None`, only the engine's limit applies.
    pub memory_max_bytes: Option<u64>,
    /// Guaranteed memory in bytes. Other namespaces cannot evict this one's entries below it.
    pub memory_min_bytes: u64,
    /// Stale-while-revalidate and refresh-ahead settings.
    pub refresh: Refresh,
}

/// Error returned when a write does not fit: it exceeds the memory limit, or too little can be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the write does not fit within the memory limit, and nothing more can be evicted")]
pub struct OutOfMemory;

/// The reason why a change to an entry was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The write does not fit in memory.
    #[error(transparent)]
    OutOfMemory(#[from] OutOfMemory),
    /// The [`Journal`] rejected the change.
    #[error("the journal is not accepting changes to this slot")]
    Journal,
}

/// The store that holds all entries of one node.
#[derive(Debug)]
pub struct Engine {
    slots: u16,
    watch: Arc<JournalRoles>,
    invalidations: Arc<Invalidations>,
    stripes: Vec<Locked>,
    budget: Arc<Budget>,
    hasher: Arc<Hasher>,
    limits: value::PackingLimits,
    compression: compression::Compression,
    /// Location of each slot's hash table, for prefetching, or 0 if it has none. Written under the stripe lock and read
    /// without it.
    hints: Arc<[AtomicU64]>,
    /// Each namespace's policy state that is shared by all stripes.
    shared: Arc<[Arc<NamespacePolicy>]>,
    /// Whether each namespace's policy is `auto`.
    is_auto: [AtomicBool; NAMESPACES],
    /// The configuration last passed to [`Engine::configure`]. LOCK: serializes those calls; taken before the stripe
    /// locks.
    configuring: Mutex<Option<Box<[NamespaceConfig; NAMESPACES]>>>,
    /// Changed only while `configuring` is locked.
    is_default_max_suspended: AtomicBool,
}

/// A stripe behind its lock. Aligned so that no two locks share a cache line.
#[derive(Debug)]
#[repr(align(128))]
struct Locked(Mutex<Stripe>);

impl Deref for Locked {
    type Target = Mutex<Stripe>;

    fn deref(&self) -> &Mutex<Stripe> {
        &self.0
    }
}

/// A predicate on an entry's database, key and namespace.
pub type Selector<'a> = dyn Fn(u16, &[u8], NamespaceId) -> bool + 'a;

/// Maximum number of entries cleared per lock acquisition.
const CLEAR_STEP: usize = 256;

impl Engine {
    /// Creates an empty engine in which every namespace has the default policy and no memory bounds.
    ///
    /// Panics if address space for the memory limit cannot be reserved.
    pub fn new(config: EngineConfig) -> Engine {
        Engine::with_ceiling(config, config.memory_bytes)
    }

    /// Like [`Engine::new`], but [`Engine::resize`] can raise the memory limit up to `ceiling_bytes`. The sizes of
    /// segments and auxiliary tables still follow the initial limit.
    pub fn with_ceiling(config: EngineConfig, ceiling_bytes: u64) -> Engine {
        Engine::made(config, SeedableRandomState::random(), 0, ceiling_bytes)
    }

    /// Like [`Engine::new`], but with a fixed hash seed, so that runs are reproducible. For tests and benchmarks only:
    /// a client that knows the seed can choose colliding keys.
    pub fn with_seed(config: EngineConfig, seed: u64) -> Engine {
        Engine::made(config, SeedableRandomState::with_seed(seed, SharedSeed::global_fixed()), 0, config.memory_bytes)
    }

    /// Like [`Engine::new`], but emulates a kernel with a page size of `page_bytes`, for tests. Sizes below the real
    /// page size are ignored.
    pub fn with_pages(config: EngineConfig, page_bytes: usize) -> Engine {
        Engine::made(config, SeedableRandomState::random(), page_bytes, config.memory_bytes)
    }

    fn made(config: EngineConfig, hashing: SeedableRandomState, page_bytes: usize, ceiling_bytes: u64) -> Engine {
        let page_bytes = page_bytes.max(pages::system_page_bytes());
        let slots = config.slots.clamp(1, 1 << 14);

        let by_memory = (config.memory_bytes / STRIPE_BYTES_MIN).max(1);
        let by_threads = (config.threads.max(1) * 4).next_power_of_two();
        let most = STRIPES_MAX.min(usize::from(slots)) as u64;
        let count = prev_power_of_two(by_memory.min(by_threads as u64).min(most)) as usize;

        let share = config.memory_bytes / count as u64 / SEGMENTS_PER_STRIPE;
        let segment_bytes_max = (prev_power_of_two(share.max(1)) as usize).clamp(page_bytes, SEGMENT_BYTES_MAX);

        // Reserve, per stripe, one segment for reclamation to copy into before it frees the source, plus the next hash
        // table chunks.
        let chunks = 2 * page_bytes.max(CHUNK_BYTES);
        let reserve = count * (segment_bytes_max + chunks.min(segment_bytes_max * 2));

        // A stripe can number only a limited count of segments.
        let addressable = (count * segment_bytes_max) as u64 * u64::from(table::SEGMENTS_MAX / 2);
        let arena =
            Arena::with_ceiling(config.memory_bytes, ceiling_bytes.min(addressable), reserve as u64, page_bytes);
        let budget = Arc::new(Budget::new(Arc::clone(&arena), count, segment_bytes_max));

        let hasher = Arc::new(Hasher(hashing));
        let hints: Arc<[AtomicU64]> = (0..slots).map(|_| AtomicU64::new(0)).collect();
        let watch = Arc::new(JournalRoles::new(slots));
        let invalidations = Arc::new(Invalidations::new(config.memory_bytes, count));
        let shared: Arc<[Arc<NamespacePolicy>]> =
            (0..NAMESPACES).map(|_| Arc::new(NamespacePolicy::in_arena(&arena))).collect();

        let stripe = |number: usize| {
            let own_slots = (u32::from(slots) - number as u32).div_ceil(count as u32);
            let parts = StripeSetup {
                number,
                stride: count as u16,
                slots: own_slots,
                segment_bytes_max,
                budget: Arc::clone(&budget),
                slot_of: config.slot_of,
                hasher: Arc::clone(&hasher),
                shared: Arc::clone(&shared),
                watch: Arc::clone(&watch),
                invalidations: Arc::clone(&invalidations),
                tables: Tables::new(Arc::clone(&arena), Arc::clone(&hints), own_slots, number, count),
            };
            Locked(Mutex::new(Stripe::new(parts)))
        };
        let stripes = (0..count).map(stripe).collect();

        Engine {
            slots,
            watch,
            invalidations,
            stripes,
            budget,
            hasher,
            limits: value::PackingLimits::default(),
            compression: compression::Compression::new(),
            hints,
            shared,
            is_auto: std::array::from_fn(|_| AtomicBool::new(Policy::default() == Policy::Auto)),
            configuring: Mutex::default(),
            is_default_max_suspended: AtomicBool::new(false),
        }
    }

    /// Sets the policy and memory bounds of all namespaces, indexed by id.
    ///
    /// An id that is `None` or missing gets the policy of id 0 and no bounds, until its entries are reclassified. This
    /// call never removes entries: later writes and [`Engine::trim_step`] enforce a lowered maximum.
    pub fn configure(&self, namespaces: &[Option<NamespaceConfig>]) {
        let mut configured = self.configuring.lock();
        let of = |id: usize| namespaces.get(id).copied().flatten();
        let other = NamespaceConfig {
            memory_max_bytes: None,
            memory_min_bytes: 0,
            compresses: false,
            ..of(0).unwrap_or_default()
        };
        let configs: [NamespaceConfig; NAMESPACES] = std::array::from_fn(|id| of(id).unwrap_or(other));
        if configured.as_deref() == Some(&configs) {
            return;
        }

        self.budget.configure(&configs, self.is_default_max_suspended.load(Relaxed));
        let policies = configs.map(|config| config.policy);
        let rules = configs.map(|config| ProtectionRule { scope: config.scope, is_durable: config.is_durable });
        let refreshes = configs.map(|config| config.refresh);
        for stripe in &self.stripes {
            let mut stripe = stripe.lock();
            stripe.configure(&policies, rules);
            stripe.leases.configure(&refreshes);
        }

        for (is_auto, policy) in self.is_auto.iter().zip(policies) {
            is_auto.store(policy == Policy::Auto, Relaxed);
        }
        self.configure_compression(configs.map(|config| config.compresses));

        *configured = Some(Box::new(configs));
    }

    /// Sets the keys that [`Scope::Cached`] keeps even if they have an expiry. Entries that are no longer among them
    /// become evictable in [`Engine::reclassify_slot`].
    pub fn set_kept_keys(&self, keys: &KeptKeys) {
        for stripe in &self.stripes {
            stripe.lock().kept_keys = keys.clone();
        }
    }

    /// Estimates the memory that [`Scope::Cached`] would protect in a namespace that has [`Scope::All`]. Reads a few
    /// thousand entries in each stripe.
    pub fn data_bytes(&self, namespace: NamespaceId) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().data_bytes(namespace)).sum()
    }

    /// Sets the function that derives tags from key names in `namespaces`, in addition to explicit tags. Also applies
    /// to existing keys.
    pub fn set_named_tags(&self, namespaces: &[NamespaceId], tags_of: Arc<TagsOf>) {
        let named = (!namespaces.is_empty()).then(|| Arc::new(NamedTags::new(namespaces, tags_of)));
        for stripe in &self.stripes {
            stripe.lock().set_named_tags(named.clone());
        }
    }

    /// Sets the journal that receives changes to [`SlotRole::Journaled`] slots. May only be called once.
    pub fn set_journal(&self, journal: Arc<dyn Journal>) {
        // A second journal is ignored, because only the first has seen the earlier changes.
        let is_first = self.watch.journal.set(journal).is_ok();
        debug_assert!(is_first, "the journal is already set");
    }

    /// Returns the records of invalidated tags and key prefixes.
    pub fn invalidations(&self) -> &Invalidations {
        &self.invalidations
    }

    /// Returns a shared handle to the invalidation records, which can be held independently of the engine.
    pub fn shared_invalidations(&self) -> Arc<Invalidations> {
        Arc::clone(&self.invalidations)
    }

    /// Turns the reporting of expirations and evictions to the journal on or off.
    #[inline]
    pub fn watch_removals(&self, on: bool) {
        if self.watch.is_watched() != on {
            self.watch.set_watched(on);
            if on {
                for stripe in &self.stripes {
                    stripe.lock().restart_sweep();
                }
            }
        }
    }

    /// Sets the role of a slot. Changes in progress complete under the old role.
    pub fn set_role(&self, slot: u16, role: SlotRole) {
        // LOCK: the stripe lock keeps the role from changing in the middle of a write.
        let mut stripe = self.stripes[self.stripe_of(slot)].lock();
        if self.watch.role(slot) == SlotRole::Kept && stripe.invalidations().are_used() {
            // A replica leaves the removal of invalidated entries to its primary, which may have failed before removing
            // them.
            stripe.sweep_invalid_again();
        }
        self.watch.set_role(slot, role);
    }

    /// Returns the role of a slot.
    pub fn role(&self, slot: u16) -> SlotRole {
        self.watch.role(slot)
    }

    /// Returns the policy that `auto` has chosen for a namespace, and why. Returns `None` if the namespace does not use
    /// `auto`. Takes no stripe lock.
    pub fn choice(&self, namespace: NamespaceId) -> Option<Choice> {
        let is_auto = self.is_auto[namespace.index()].load(Relaxed);
        is_auto.then(|| self.shared[namespace.index()].choice())
    }

    pub(crate) fn hasher(&self) -> &Hasher {
        &self.hasher
    }

    /// Sets a threshold up to which collections use the packed encoding, to the supported value closest to `value`.
    /// Affects later writes only.
    pub fn set_limit(&self, limit: Limit, value: i64) {
        self.limits.set(limit, value);
    }

    /// Returns a threshold up to which collections use the packed encoding.
    pub fn limit(&self, limit: Limit) -> i32 {
        self.limits.get(limit)
    }

    /// Sets whether strings leave the engine with their [`Class`] and their [`ItemMeta`], which release 0.3.0 cannot read.
    /// Otherwise the metadata leaves as a [`Note`].
    pub fn share_classes(&self, on: bool) {
        self.watch.shares_classes.store(on, Relaxed);
    }

    /// Returns the form of `hash` that may leave the engine. It is narrow unless the engine shares classes.
    #[inline]
    pub fn shared_tag(&self, hash: TagHash) -> TagHash {
        if self.shares_classes() { hash } else { hash.narrow() }
    }

    /// Returns the value last passed to [`Engine::share_classes`].
    #[inline]
    pub fn shares_classes(&self) -> bool {
        self.watch.shares_classes.load(Relaxed)
    }

    /// Returns `class` if it may be sent to other nodes and written to files.
    #[inline]
    pub fn shared_class(&self, class: Class) -> Option<Class> {
        self.shares_classes().then_some(class)
    }

    #[inline]
    fn fits(&self, kind: Kind) -> value::Fits {
        self.limits.of(kind)
    }

    /// Builds a collection that is not stored under any key. Returns `None` if `change` leaves it empty.
    pub fn build(&self, kind: Kind, now_ms: u64, change: impl FnOnce(&mut Edit)) -> Option<Value> {
        let mut edit = Edit::new(value::EditedCollection::empty(kind), &self.hasher, self.fits(kind), now_ms, false);
        edit.is_new = true;
        change(&mut edit);

        if edit.is_empty() {
            return None;
        }

        Some(match edit.into_body() {
            value::EditedCollection::Packed(block) => Value::Packed(block.into()),
            value::EditedCollection::Large(large) => Value::Large(large),
        })
    }

    /// Frees part of the memory of a stripe's deleted collections. Returns `true` if nothing is left to free.
    pub fn free_step(&self, stripe: usize) -> bool {
        // Each of a collection's last blocks can take the allocator several microseconds.
        const BLOCKS: usize = 4;
        const UNCACHED_BYTES: usize = 2048;
        let is_done = self.stripes.get(stripe).is_none_or(|stripe| stripe.lock().free_some(BLOCKS).is_none());
        if !is_done {
            // glibc merges and sorts freed blocks only at the next allocation that no cache can serve. Make one now, or
            // that work would pile up and delay a later request by milliseconds.
            drop(std::hint::black_box(Vec::<u8>::with_capacity(UNCACHED_BYTES)));
        }
        is_done
    }

    /// Returns the number of deleted collections that are waiting for [`Engine::free_step`]. Locks each stripe once.
    pub fn pending_frees(&self) -> usize {
        self.stripes.iter().map(|stripe| stripe.lock().pending_frees()).sum()
    }

    /// Returns the heap bytes of all large collections.
    pub fn collection_bytes(&self) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().collection_bytes()).sum()
    }

    /// Moves a few blocks of large collections to memory that this thread allocates. Returns `false` at the end of the
    /// pass.
    pub fn relocate_step(&self, relocation: &mut Relocation) -> bool {
        let Some(mut stripe) = self.stripes.get(relocation.stripe).map(|stripe| stripe.lock()) else { return false };
        stripe.relocate_step(relocation);
        // The caller locks again at once, so a waiting request goes first.
        parking_lot::MutexGuard::unlock_fair(stripe);
        true
    }

    /// Returns the hash that the tables use for a key. Compute it once per command and pass it to [`Guard::knows`].
    #[inline]
    pub fn hash(&self, database: u16, key: &[u8]) -> u64 {
        self.hasher.hash(database, key)
    }

    /// Locks a slot's stripe, for reads and for changes that need no additional memory.
    ///
    /// Do not call other engine methods while holding the guard: many slots share a stripe, so that can deadlock.
    /// Panics if `slot` is not below [`EngineConfig::slots`].
    #[inline]
    pub fn lock(&self, slot: u16) -> Guard<'_> {
        let number = self.stripe_of(slot);
        Guard::new(self, number, self.stripes[number].lock(), slot, None)
    }

    /// Reserves `bytes` in `namespace`, evicting if necessary, then locks the slot's stripe like [`Engine::lock`].
    ///
    /// `bytes` is an upper bound on the data to be stored: the sum of [`charge`] over the entries written. Eviction may
    /// remove the entry that the caller is about to change, so read it after this call, not before. Under memory
    /// pressure, a call visits a few dozen entries, and more only if that does not free enough space.
    #[inline]
    pub fn reserve_and_lock(
        &self,
        slot: u16,
        namespace: NamespaceId,
        bytes: u64,
        now_ms: u64,
    ) -> Result<Guard<'_>, OutOfMemory> {
        self.reserve_for_command(|| Writer::Client, slot, namespace, bytes, now_ms)
    }

    /// Returns the size of all pages allocated for entries and tables, including their unused parts.
    pub fn used_bytes(&self) -> u64 {
        self.budget.arena().granted_bytes()
    }

    /// Returns the engine's resident memory in bytes, including free pages that it has not yet returned to the OS.
    pub fn resident_bytes(&self) -> u64 {
        self.budget.arena().resident_bytes()
    }

    /// Sets how much of the memory limit is used outside the engine, capped at three quarters. Later writes evict to
    /// leave space for it.
    pub fn set_outside_bytes(&self, bytes: u64) {
        self.budget.arena().set_outside_bytes(bytes);
    }

    /// Returns the memory that is available without eviction.
    pub fn free_bytes(&self) -> u64 {
        self.budget.arena().free_bytes()
    }

    /// Returns the upper bound of [`Engine::used_bytes`].
    pub fn limit_bytes(&self) -> u64 {
        self.budget.arena().limit_bytes()
    }

    /// Returns the highest limit that [`Engine::resize`] can set, in bytes.
    pub fn ceiling_bytes(&self) -> u64 {
        self.budget.arena().ceiling_bytes()
    }

    /// Sets the memory limit to `bytes`, or to the ceiling if that is lower. `bytes` must be at least the initial limit.
    /// Calls must not overlap.
    pub fn resize(&self, bytes: u64) {
        self.budget.arena().resize(bytes);
    }

    /// Suspends the maximum of the default namespace, or enforces it again.
    pub fn suspend_default_max(&self, is_suspended: bool) {
        let configured = self.configuring.lock();
        self.is_default_max_suspended.store(is_suspended, Relaxed);

        if let Some(configs) = configured.as_deref() {
            self.budget.configure(configs, is_suspended);
        }
    }

    /// Returns the number of lock stripes, which bounds the `stripe` argument of [`Engine::expire_step`].
    pub fn stripes(&self) -> usize {
        self.stripes.len()
    }

    /// Removes expired and invalidated entries from one stripe, visiting about `max` entries for each of the two.
    /// Returns the number removed, and whether all due work is done.
    ///
    /// A segment is scanned for expiry only if something in it has expired, and at most once per second.
    pub fn expire_step(&self, stripe: usize, now_ms: u64, max: usize) -> (usize, bool) {
        let Some(of_number) = self.stripes.get(stripe) else { return (0, true) };

        let mut locked = of_number.lock();
        let (expired, is_expiry_done) = locked.sweep(now_ms, max);
        let (invalid, is_invalid_done) = locked.sweep_invalid(now_ms, max);
        let due_fields = locked.take_due_fields();
        let due_stale = std::mem::take(&mut locked.due_stale);
        drop(locked);

        for (slot, database, key) in &due_fields {
            self.lock(*slot).expire_fields(*database, key, now_ms);
        }
        for (slot, database, key) in &due_stale {
            _ = self.lock(*slot).peek(*database, key, now_ms);
        }

        (expired + invalid, is_expiry_done && is_invalid_done)
    }

    /// Returns the number of entries in one slot and database, including expired ones that have not been removed yet.
    pub fn count_in_slot(&self, slot: u16, database: u16) -> u64 {
        self.stripes[self.stripe_of(slot)].lock().slot_items(slot, database)
    }

    /// Returns the number of entries in one slot, across all databases.
    #[inline]
    pub fn count_in_slot_of_all(&self, slot: u16) -> u64 {
        if self.hints[usize::from(slot)].load(std::sync::atomic::Ordering::Relaxed) == 0 {
            return 0;
        }
        self.stripes[self.stripe_of(slot)].lock().slot_items_of_all(slot)
    }

    /// Returns the number of entries in a database, including expired ones that have not been removed yet.
    pub fn count(&self, database: u16) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().items(database).0).sum()
    }

    /// Like [`Engine::count`], for one instant. Stops all writes meanwhile.
    pub fn count_atomically(&self, database: u16) -> u64 {
        let stripes: Vec<_> = self.stripes.iter().map(|stripe| stripe.lock()).collect();
        stripes.iter().map(|stripe| stripe.items(database).0).sum()
    }

    /// Returns the number of entries in a database that have an expiry.
    pub fn count_expiring(&self, database: u16) -> u64 {
        self.stripes.iter().map(|stripe| stripe.lock().items(database).1).sum()
    }

    /// Returns the number of entries of `database` in the slots selected by `counts`. Visits every non-empty slot.
    pub fn count_where(&self, database: u16, counts: &dyn Fn(u16) -> bool) -> u64 {
        let of_stripe = |number: usize| -> u64 {
            self.filled_slots(number, database)
                .into_iter()
                .filter(|(slot, _)| counts(*slot))
                .map(|(_, items)| items)
                .sum()
        };
        (0..self.stripes.len()).map(of_stripe).sum()
    }

    /// Like [`Engine::count_where`], for the entries that have an expiry.
    pub fn count_expiring_where(&self, database: u16, counts: &dyn Fn(u16) -> bool) -> u64 {
        let mut sum = 0;

        for stripe in &self.stripes {
            let stripe = stripe.lock();
            let slots = stripe.slot_stats().map(|(slot, ..)| slot).filter(|slot| counts(*slot));
            sum += slots.map(|slot| u64::from(stripe.slot_counts(slot, database).expiring)).sum::<u64>();
        }
        sum
    }

    /// Removes a slot's entries from all databases and returns their number.
    ///
    /// Takes time proportional to the slot's size, and releases the lock between steps. The removals are not journaled;
    /// the caller records the operation as a whole.
    pub fn clear_slot(&self, slot: u16) -> u64 {
        self.clear_part(slot, &|_, _, _| true)
    }

    /// Performs one step of [`Engine::clear_slot`] under a single lock acquisition. Start with `from` = 0. Returns the
    /// next cursor, or `None` when done.
    pub fn clear_slot_step(&self, slot: u16, from: u8) -> Option<u8> {
        self.clear_slot_step_where(slot, from, &|_, _, _| true)
    }

    /// Like [`Engine::clear_slot_step`], but only for the entries selected by `goes`.
    pub fn clear_slot_step_where(&self, slot: u16, from: u8, goes: &Selector<'_>) -> Option<u8> {
        self.stripes[self.stripe_of(slot)].lock().clear_slot(slot, from, goes, CLEAR_STEP).1
    }

    /// Clears one database, or all if `None`, in the slots selected by `clears`. Returns the number of entries removed.
    pub fn clear_slots_where(&self, database: Option<u16>, clears: &dyn Fn(u16) -> bool) -> u64 {
        let goes = |of: u16, _: &[u8], _| database.is_none_or(|database| of == database);
        (0..self.slots).filter(|slot| clears(*slot)).map(|slot| self.clear_part(slot, &goes)).sum()
    }

    /// Clears one database, or all if `None`, in a range of slots without visiting the others. Returns the number of
    /// entries removed.
    pub fn clear_slots_of(&self, database: Option<u16>, slots: RangeInclusive<u16>) -> u64 {
        let goes = |of: u16, _: &[u8], _| database.is_none_or(|database| of == database);
        slots.filter(|slot| *slot < self.slots).map(|slot| self.clear_part(slot, &goes)).sum()
    }

    fn clear_part(&self, slot: u16, goes: &Selector<'_>) -> u64 {
        let mut dropped = 0;
        let mut next = Some(0);

        while let Some(from) = next {
            let step = self.stripes[self.stripe_of(slot)].lock().clear_slot(slot, from, goes, CLEAR_STEP);
            dropped += step.0 as u64;
            next = step.1;
        }

        dropped
    }

    /// Removes all entries of a database and returns their number. Takes time proportional to the engine's size, in
    /// steps. The removals are not journaled.
    pub fn clear_database(&self, database: u16) -> u64 {
        let mut dropped = 0;
        for (number, stripe) in self.stripes.iter().enumerate() {
            let slots: Vec<u16> = {
                let mut stripe = stripe.lock();
                stripe.leases.end_all();
                stripe.fills.note_flush();

                let items = stripe.items(database).0;
                if items == stripe.items_of_all() {
                    dropped += stripe.clear();
                    continue;
                }
                if items == 0 {
                    continue;
                }

                let filled = (number..usize::from(self.slots)).step_by(self.stripes.len()).map(|slot| slot as u16);
                filled.filter(|slot| stripe.slot_items(*slot, database) > 0).collect()
            };
            dropped += slots.into_iter().map(|slot| self.clear_part(slot, &|of, _, _| of == database)).sum::<u64>();
        }

        self.purge();
        dropped
    }

    /// Removes all entries and returns their memory to the OS. Event counters are kept. The removals are not journaled.
    pub fn clear(&self) {
        for stripe in &self.stripes {
            stripe.lock().clear();
        }
        self.purge();
    }

    fn purge(&self) {
        while self.budget.arena().purge_step(16) {}
    }

    /// Recomputes the namespace of every entry in a slot, and moves the entries whose namespace changed or
    /// whose protection has ended. Returns the
    /// number visited.
    ///
    /// Access counts and times are preserved. `classify` receives the database and key, and must not call the engine.
    pub fn reclassify_slot(&self, slot: u16, now_ms: u64, classify: &dyn Fn(u16, &[u8]) -> NamespaceId) -> usize {
        let visited = self.stripes[self.stripe_of(slot)].lock().reclassify(slot, item::tick_of(now_ms), classify);

        // Protected entries move even if the engine is full, so the space that they left must be freed as they go.
        while visited > 0 && self.used_bytes() > self.limit_bytes() && self.compact_step(now_ms) {}

        visited
    }

    /// Returns the counters, indexed by namespace id up to the highest id ever used. Locks each stripe once.
    pub fn stats(&self) -> Vec<NamespaceCounters> {
        let mut stats: Vec<NamespaceCounters> = Vec::new();
        for stripe in &self.stripes {
            for (id, part) in stripe.lock().stats() {
                if stats.len() <= id {
                    stats.resize(id + 1, NamespaceCounters::default());
                }
                stats[id].add(&part);
            }
        }

        self.budget.add_refused(&mut stats);
        self.compression.add_usage(&mut stats);
        stats
    }

    /// Returns `(slot, items, bytes)` for every non-empty slot, in no particular order. Does not visit any entry.
    pub fn slot_stats(&self) -> Vec<(u16, u64, u64)> {
        self.stripes.iter().flat_map(|stripe| stripe.lock().slot_stats().collect::<Vec<_>>()).collect()
    }

    #[inline]
    fn stripe_of(&self, slot: u16) -> usize {
        assert!(slot < self.slots, "slot {slot} is out of range for {} slots", self.slots);
        // The number of stripes is a power of two.
        usize::from(slot) & (self.stripes.len() - 1)
    }
}

fn prev_power_of_two(n: u64) -> u64 {
    1 << n.max(1).ilog2()
}
