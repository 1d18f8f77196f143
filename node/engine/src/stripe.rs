//! One lock stripe: segments of entries, the hash tables that index them, and the state for reclaiming them.
//!
//! ```text
//!   tables:   slot, hash ─► word ─► (segment, offset)
//!   spaces:   namespace ─► policy, queues of segments        oldest ─► … ─► youngest ─► open (receives new entries)
//!   segments: one page run each, with entries back to back; a large entry gets a segment of its own
//! ```
//!
//! A segment belongs to one namespace. Its size grows with the namespace's data in this stripe, so that a small
//! namespace wastes little memory and a large one needs few segments. An entry that is removed or moved is marked dead
//! in place. Reclamation walks a segment from the front, a few entries at a time, copies the entries that survive, and
//! frees the pages. Segments with much dead space are walked first and keep all their live entries (compaction).
//!
//! This file defines the stripe and its lookups. `entries.rs` adds and removes entries, `segments.rs` manages segments,
//! and `slots.rs` operates on whole slots. `budget.rs` decides when to reclaim, and from which namespace.
//!
//! LOCK: everything here is protected by the stripe's mutex.

mod compressed;
mod deadlines;
mod discarded;
mod entries;
mod fills;
mod frames;
mod heap;
mod held;
mod invalid;
mod leases;
mod miss_causes;
mod notes;
mod open_misses;
mod protected;
mod reclaim;
mod sample;
mod segments;
mod slots;

pub use compressed::StoredString;
pub use fills::{KeyMisses, Moment, Stamp};
pub use frames::{FRAME_HEADER_BYTES, Frames};
pub(crate) use heap::value_of;
pub use leases::{LEASE_MS_DEFAULT, LeaseRole};
pub use miss_causes::{GROUPS, KNOWN_MS, MissCauseCounts, MissStats};
pub(crate) use protected::ProtectionRule;
pub use protected::{KeptKeys, Traits};
pub use reclaim::{ReclaimUrgency, Reclaimed};

use crate::budget::Budget;
use crate::guard::EntryUse;
use crate::invalidations::Invalidations;
use crate::item::{self, Draft, Layout, NEVER, SegmentRecord, tick_of};
use crate::journal::{Cause, EntryChange, JournalRoles, SlotRole};
use crate::pages::{self, Need, PAGE, PageRun, pages_for};
use crate::policy::{
    CurveSample, EvenSequence, KeyAccess, Meta, NamespacePolicy, Policy, QUEUES, QueueStats, Replacement, SampledWrite,
    Verdict,
};
use crate::staged::Staged;
use crate::stats::NamespaceCounters;
use crate::table::{BUCKET_BYTES, Place, SEGMENTS_MAX, Tables, Word};
use crate::tags::{NamedTags, TagHash};
use crate::value::Large;
use crate::{NAMESPACES, NamespaceId, TABLE_SHARE};
use discarded::Discarded;
use fills::FillLog;
use heap::Garbage;
use leases::FillLeases;
use miss_causes::{MissTracker, RemovalCause};
use open_misses::OpenMisses;
use protected::{KeptHeap, PROTECTED, Protection};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// The segment number that means "no segment".
const NIL: u32 = 0;

/// Number of entries after which a step of `clear_slot` stops at the next hash order boundary.
const VISITS_PER_STEP: usize = 4096;

/// Target number of segments for a namespace's data in one stripe. Bounds the fraction wasted in an open segment.
const SEGMENTS_PER_SPACE: u64 = 192;

/// A string or collection that outgrows its place is followed by padding of its size divided by this, for further
/// growth.
pub const GROWTH_PADDING_DIVISOR: usize = 8;

/// Maximum number of bytes of an entry to prefetch. The hardware prefetcher handles sequential reads beyond that.
const PREFETCHED_MAX: u32 = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentState {
    Open,
    Sealed,
    /// Being reclaimed, and therefore not in any queue.
    Walked,
}

#[derive(Debug)]
struct Segment {
    run: PageRun,
    namespace: NamespaceId,
    queue: u8,
    state: SegmentState,
    /// Whether the segment is queued for compaction.
    is_sparse: bool,
    /// Whether any entry written to this segment had an invalidation time.
    has_tags: bool,
    /// Number of bytes appended.
    len: u32,
    /// Number of bytes in live entries.
    live: u32,
    items: u32,
    previous: u32,
    next: u32,
    /// Time before which no entry in this segment needs the sweeper, or [`NEVER`] if none expires.
    expires_at_ms: u64,
    /// Time of the next sweep.
    sweep_at_ms: u64,
    /// Start time of the last sweep.
    swept_at_ms: u64,
    /// Tick at which the segment was created, or was last requeued as a whole.
    begun: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct SegmentQueue {
    oldest: u32,
    youngest: u32,
    open: u32,
    stats: QueueStats,
}

/// The position of reclamation within a segment.
#[derive(Clone, Copy, Debug)]
struct ReclaimWalk {
    segment: u32,
    at: u32,
    /// Whether the walk only removes dead space and keeps all live entries.
    compacts: bool,
    /// The time after which an expiry saves its entry from this walk (`deadlines.rs`).
    cutoff_ms: u64,
}

/// One namespace's part of a stripe.
#[derive(Debug)]
struct Space {
    policy: Policy,
    replacement: Box<dyn Replacement>,
    /// The policy's queues, followed by [`PROTECTED`].
    queues: [SegmentQueue; QUEUES + 1],
    protection: Protection,
    sparse: VecDeque<u32>,
    walk: Option<ReclaimWalk>,
    /// A run reserved for the next segment, so that a write with a reservation succeeds whichever queue it goes to.
    spare: Option<PageRun>,
    /// Bytes charged for segments, the spare run and heap pages.
    run_bytes: u64,
    /// Heap bytes of large collections, including deleted ones that are not freed yet. `heap_pages` is the number of
    /// pages charged for them.
    heap_bytes: u64,
    heap_pages: u32,
    live_bytes: u64,
    /// Number of entries that the policy has kept since the last eviction. `kept_max` is its limit.
    kept: u64,
    kept_max: u64,
    /// Number of replica entries and held entries skipped since the last eviction.
    passed: u64,
    /// Number of replica entries that have been evicted since the last full pass.
    replicas_evicted: u8,
    /// Number of skipped held entries that other candidates have not made up for (`held.rs`).
    spared: u64,
    /// Set during [`Stripe::reclaim_held`].
    evicts_held: bool,
    /// The source of the positions that are sampled for the policy.
    sampled: EvenSequence,
    stats: NamespaceCounters,
    /// Sampled causes of misses. `curve` samples the misses at other memory sizes.
    miss_tracker: MissTracker,
    curve: CurveSample,
}

#[derive(Clone, Copy, Debug, Default)]
struct SlotState {
    counts: SlotCounts,
    bytes: u64,
}

/// The number of entries in a slot, and how many of them have an expiry.
#[derive(Clone, Copy, Debug, Default)]
pub struct SlotCounts {
    pub items: u32,
    pub expiring: u32,
}

/// The location of an entry, as returned by a lookup.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    pub place: Place,
    pub word: Word,
    pub layout: Layout,
}

#[derive(Debug)]
pub struct Stripe {
    number: usize,
    budget: Arc<Budget>,
    slot_of: fn(u16, &[u8]) -> u16,
    hasher: Arc<crate::Hasher>,
    watch: Arc<JournalRoles>,
    invalidations: Arc<Invalidations>,
    named_tags: Option<Arc<NamedTags>>,
    tables: Tables,
    segments: Vec<Option<Segment>>,
    /// Large collections, indexed by handle.
    larges: Vec<Option<Box<Large>>>,
    /// The protected part of each large collection, indexed by handle.
    kept_heaps: Vec<KeptHeap>,
    /// Number of changes to entries.
    pub changes: std::cell::Cell<u64>,
    /// The last version stamp assigned to a large collection.
    stamps: u64,
    /// Slot, database and key of the hashes in which the sweeper found expired fields.
    due_fields: Vec<(u16, u16, Vec<u8>)>,
    /// The same for soft-invalidated entries, which need a lookup.
    pub due_stale: Vec<(u16, u16, Vec<u8>)>,
    free_larges: Vec<u32>,
    garbage: VecDeque<Garbage>,
    free_segments: Vec<u32>,
    spaces: Vec<Option<Box<Space>>>,
    policies: Box<[Policy; NAMESPACES]>,
    rules: [ProtectionRule; NAMESPACES],
    pub kept_keys: KeptKeys,
    /// Each namespace's policy state that is shared by all stripes.
    shared: Arc<[Arc<NamespacePolicy>]>,
    /// Tick of the most recent access, write or reclamation.
    now: u32,
    slots: Vec<SlotState>,
    /// Number of stripes in the engine. A slot's index within this stripe is its number divided by this.
    stride: u16,
    segment_bytes_max: usize,
    /// Number of entries, and number of entries with an expiry, per database.
    databases: Vec<(u64, u64)>,
    /// Number of entries per slot and database, for databases other than 0.
    others: BTreeMap<(u16, u16), SlotCounts>,
    sweep: Sweep,
    /// A lower bound on the segments' `sweep_at_ms`, so that they are not visited while nothing is due.
    next_sweep_ms: u64,
    invalid: invalid::Pass,
    /// Refresh leases on this stripe's keys.
    pub leases: FillLeases,
    pub fills: FillLog,
    pub open_misses: OpenMisses,
    pub discarded: Discarded,
    pub frames: Frames,
    /// Remaining number of miss-cause records that namespaces may allocate.
    record_capacity: usize,
    /// Bytes that writes under memory pressure still have to reclaim.
    pub debt: u64,
}

/// The position of the expiry sweeper.
#[derive(Clone, Copy, Debug, Default)]
struct Sweep {
    segment: u32,
    at: u32,
    soonest: u64,
    began_at_ms: u64,
}

pub(crate) struct StripeSetup {
    pub number: usize,
    pub stride: u16,
    pub slots: u32,
    pub segment_bytes_max: usize,
    pub budget: Arc<Budget>,
    pub slot_of: fn(u16, &[u8]) -> u16,
    pub hasher: Arc<crate::Hasher>,
    pub shared: Arc<[Arc<NamespacePolicy>]>,
    pub watch: Arc<JournalRoles>,
    pub invalidations: Arc<Invalidations>,
    pub tables: Tables,
}

impl Stripe {
    pub(crate) fn new(parts: StripeSetup) -> Stripe {
        let bytes = parts.budget.arena().limit_bytes() / u64::from(parts.stride.max(1));

        Stripe {
            number: parts.number,
            budget: parts.budget,
            slot_of: parts.slot_of,
            hasher: parts.hasher,
            watch: parts.watch,
            invalidations: parts.invalidations,
            named_tags: None,
            tables: parts.tables,
            segments: vec![None],
            larges: Vec::new(),
            kept_heaps: Vec::new(),
            changes: Default::default(),
            stamps: 0,
            due_fields: Vec::new(),
            due_stale: Vec::new(),
            free_larges: Vec::new(),
            garbage: VecDeque::new(),
            free_segments: Vec::new(),
            spaces: Vec::new(),
            policies: Box::new([Policy::default(); NAMESPACES]),
            rules: [ProtectionRule::default(); NAMESPACES],
            kept_keys: KeptKeys::default(),
            shared: parts.shared,
            now: 0,
            slots: vec![SlotState::default(); parts.slots as usize],
            stride: parts.stride,
            segment_bytes_max: parts.segment_bytes_max,
            databases: Vec::new(),
            others: BTreeMap::new(),
            sweep: Sweep::default(),
            next_sweep_ms: 0,
            invalid: invalid::Pass::default(),
            leases: FillLeases::new(bytes),
            fills: FillLog::new(bytes),
            open_misses: OpenMisses::new(bytes),
            discarded: Discarded::default(),
            record_capacity: miss_causes::record_capacity(bytes),
            frames: Frames::default(),
            debt: 0,
        }
    }

    #[inline]
    fn local(&self, slot: u16) -> u32 {
        // `stride` is a power of two.
        u32::from(slot) >> self.stride.trailing_zeros()
    }

    /// Finds the entry for a key, even if it has expired.
    #[inline(always)]
    pub fn find(&self, slot: u16, hash: u64, database: u16, key: &[u8]) -> Option<Found> {
        let mut layout = None;
        let (place, word) = self.tables.find(
            self.local(slot),
            hash,
            #[inline(always)]
            |word| {
                let bytes = self.bytes_at(word);
                let read = Layout::read(bytes);
                let is_it = read.key_len() as usize == key.len()
                    && bytes[read.key()] == *key
                    && read.database(bytes) == database;
                if is_it {
                    layout = Some(read);
                }
                is_it
            },
        )?;
        Some(Found { place, word, layout: layout? })
    }

    #[inline]
    pub fn prefetch_table(&self, slot: u16) {
        self.tables.prefetch_record(self.local(slot));
    }

    /// Returns the table word that probably matches `hash`, and prefetches its segment's descriptor.
    #[inline]
    pub fn prefetch_segment(&self, slot: u16, hash: u64) -> Option<Word> {
        let word = self.tables.guess(self.local(slot), hash)?;
        let address = std::ptr::from_ref(self.segments.get(word.segment() as usize)?).addr();
        pages::prefetch(address);
        pages::prefetch(address + size_of::<Segment>() - 1);
        Some(word)
    }

    /// Prefetches the cache lines of an entry, assuming the segment's average entry size. `word` may be out of date.
    #[inline]
    pub fn prefetch_entry(&self, word: Word) {
        let Some(Some(segment)) = self.segments.get(word.segment() as usize) else { return };
        let first = segment.run.address() + word.offset() as usize;
        let end = first + (segment.live / segment.items.max(1)).min(PREFETCHED_MAX) as usize;
        let mut line = first - first % BUCKET_BYTES;
        while line < end {
            pages::prefetch(line);
            line += BUCKET_BYTES;
        }
    }

    /// Prefetches the head of an entry, and the start of its key.
    #[inline]
    pub fn prefetch_key(&self, word: Word) {
        let first = self.bytes_at(word).as_ptr().addr();
        pages::prefetch(first);
        pages::prefetch(first + BUCKET_BYTES / 2);
    }

    /// Returns the segment's bytes from the start of the entry onwards.
    #[inline]
    pub fn bytes_at(&self, word: Word) -> &[u8] {
        let segment = self.segment(word.segment());
        &segment.run.bytes()[word.offset() as usize..]
    }

    #[inline]
    fn bytes_at_mut(&mut self, word: Word) -> &mut [u8] {
        let segment = self.segment_mut(word.segment());
        &mut segment.run.bytes_mut()[word.offset() as usize..]
    }

    #[inline]
    fn segment(&self, number: u32) -> &Segment {
        self.segments[number as usize].as_ref().expect("words and queues only refer to live segments")
    }

    #[inline]
    fn segment_mut(&mut self, number: u32) -> &mut Segment {
        self.segments[number as usize].as_mut().expect("words and queues only refer to live segments")
    }

    #[inline]
    pub fn namespace_of(&self, word: Word) -> NamespaceId {
        self.segment(word.segment()).namespace
    }

    #[inline]
    fn space(&mut self, namespace: NamespaceId) -> &mut Space {
        let index = namespace.index();
        if !matches!(self.spaces.get(index), Some(Some(_))) {
            return self.new_space(index);
        }
        self.spaces[index].as_mut().expect("checked above")
    }

    #[cold]
    fn new_space(&mut self, index: usize) -> &mut Space {
        if self.spaces.len() <= index {
            self.spaces.resize_with(index + 1, || None);
        }

        let policy = self.policies[index];
        let shared = &self.shared[index];
        let budget = &self.budget;
        let miss_tracker = MissTracker::new(usize::from(self.stride));
        self.spaces[index].get_or_insert_with(|| {
            Box::new(Space {
                policy,
                replacement: replacement_of(policy, shared, budget),
                queues: Default::default(),
                protection: Protection::default(),
                sparse: VecDeque::new(),
                walk: None,
                spare: None,
                run_bytes: 0,
                heap_bytes: 0,
                heap_pages: 0,
                live_bytes: 0,
                kept: 0,
                passed: 0,
                replicas_evicted: 0,
                spared: 0,
                evicts_held: false,
                sampled: EvenSequence::default(),
                kept_max: KEPT_MAX,
                stats: NamespaceCounters::default(),
                miss_tracker,
                curve: CurveSample::default(),
            })
        })
    }

    /// Returns whether any namespace derives tags from key names.
    #[inline]
    pub fn has_named_tags(&self) -> bool {
        self.named_tags.is_some()
    }

    /// Returns whether the namespace's policy allows eviction.
    pub fn evicts(&mut self, namespace: NamespaceId) -> bool {
        self.space(namespace).policy != Policy::None
    }

    #[inline]
    pub fn stats_of(&mut self, namespace: NamespaceId) -> &mut NamespaceCounters {
        &mut self.space(namespace).stats
    }

    /// Records an access to an entry.
    #[inline]
    pub fn touch(&mut self, hash: u64, found: &mut Found, now: u32) {
        self.now = now;
        let (namespace, queue, used) = {
            let segment = self.segment_mut(found.word.segment());
            let bytes = &mut segment.run.bytes_mut()[found.word.offset() as usize..];
            let used = found.layout.used(bytes);
            if used != now {
                found.layout.set_used(bytes, now);
            }
            (segment.namespace, segment.queue % PROTECTED, used)
        };

        let heap =
            if found.layout.is_collection() { self.heap_of(self.bytes_at(found.word), &found.layout) } else { 0 };
        let bytes = u32::try_from(found.layout.len() + heap).unwrap_or(u32::MAX);
        let meta = Meta { hash, bytes, used, uses: found.word.uses(), queue };
        let uses = self.space(namespace).replacement.hit(&meta, now);
        if uses != found.word.uses() {
            found.word = found.word.with_uses(uses);
            self.tables.set(found.place, found.word);
        }
    }

    pub fn set_use(&mut self, found: &mut Found, used: EntryUse) {
        match used {
            EntryUse::LastAt(at_ms) => {
                let segment = self.segment_mut(found.word.segment());
                let bytes = &mut segment.run.bytes_mut()[found.word.offset() as usize..];
                found.layout.set_used(bytes, tick_of(at_ms));
            }
            EntryUse::Times(uses) => {
                found.word = found.word.with_uses(uses);
                self.tables.set(found.place, found.word);
            }
        }
    }

    /// Sets each namespace's eviction policy. Existing entries are kept.
    pub(crate) fn configure(&mut self, policies: &[Policy; NAMESPACES], rules: [ProtectionRule; NAMESPACES]) {
        *self.policies = *policies;
        self.rules = rules;

        for index in 0..self.spaces.len() {
            if self.spaces[index].is_some() {
                self.count_protected(NamespaceId(index as u8));
            }
        }

        for ((space, policy), shared) in self.spaces.iter_mut().zip(policies).zip(self.shared.iter()) {
            if let Some(space) = space
                && space.policy != *policy
            {
                space.policy = *policy;
                space.replacement = replacement_of(*policy, shared, &self.budget);
            }
        }
    }

    /// Returns the number of entries in a database, and how many of them have an expiry.
    pub fn items(&self, database: u16) -> (u64, u64) {
        self.databases.get(usize::from(database)).copied().unwrap_or_default()
    }

    /// Returns the number of entries in all databases.
    pub fn items_of_all(&self) -> u64 {
        self.databases.iter().map(|counts| counts.0).sum()
    }

    /// Returns the id and counters of each namespace that has used this stripe.
    pub fn stats(&self) -> impl Iterator<Item = (usize, NamespaceCounters)> {
        let of = |space: &Space| {
            let stored_bytes = space.stats.stored_bytes + space.heap_bytes;
            NamespaceCounters {
                bytes: space.run_bytes,
                stored_bytes,
                protected_bytes: space.protected_bytes(),
                ..space.stats
            }
        };
        self.spaces.iter().enumerate().filter_map(move |(id, space)| Some((id, of(space.as_deref()?))))
    }

    /// Returns the id and miss causes of each namespace that has used this stripe.
    pub fn miss_stats(&mut self, now: u32) -> impl Iterator<Item = (usize, MissStats)> {
        let spaces = self.spaces.iter_mut().enumerate();
        spaces.filter_map(move |(id, space)| {
            let space = space.as_deref_mut()?;
            Some((id, space.miss_tracker.stats(now, (space.stats.hits, space.stats.misses))))
        })
    }

    /// Returns the hits and misses of a namespace that have not been reported to its miss ratio curve yet.
    pub fn unreported_reads(&self, namespace: NamespaceId) -> (u64, u64) {
        let space = self.spaces.get(namespace.index()).and_then(Option::as_deref);
        space.map_or((0, 0), |space| space.curve.unreported((space.stats.hits, space.stats.misses)))
    }

    pub fn run_bytes(&self, namespace: NamespaceId) -> u64 {
        self.spaces.get(namespace.index()).and_then(Option::as_deref).map_or(0, |space| space.run_bytes)
    }
}

/// Maximum number of consecutive entries that a policy may keep while a write waits for space.
///
/// Background reclamation allows up to one full pass over the entries, so that no policy can keep everything.
const KEPT_MAX: u64 = 32;

/// Pages reserved for a write.
#[derive(Debug)]
pub struct Prepared {
    namespace: NamespaceId,
    pub run: Option<PageRun>,
}

/// Creates one stripe's instance of a policy, with its memory charged against the limit.
fn replacement_of(policy: Policy, shared: &Arc<NamespacePolicy>, budget: &Budget) -> Box<dyn Replacement> {
    let mut replacement = policy.replacement(shared);
    replacement.use_arena(budget.shared_arena());
    replacement
}
