//! The page allocator, which supplies all memory for entries and enforces the memory limit to the page.
//!
//! An [`Arena`] reserves an address range several times as large as its limit, which uses no memory. It hands out
//! [`PageRun`]s: contiguous whole pages, which are zeroed if they come fresh from the OS. Address space is plentiful,
//! so a run of any length can be found despite fragmentation. Only pages backed by memory are limited.
//!
//! Lengths are always counted in 4 KiB pages. If the kernel's pages are larger (16 KiB or 64 KiB on arm64 and POWER),
//! every run is aligned to them at both ends, because the OS only takes back whole pages.
//!
//! Addresses are accessible only up to a frontier, which advances on demand. Under strict overcommit accounting
//! (`vm.overcommit_memory=2`), the rest of the range is therefore not charged. Huge pages are disabled: they would back
//! unowned addresses with memory, and collapsing a fully used range (`MADV_COLLAPSE`) can take milliseconds.
//!
//! ```text
//!   granted      pages in runs that have an owner         ≤ soft limit for writes, ≤ limit for reclamation
//!   kept         freed pages, still backed by memory      reused first, without a system call
//!   clean        addresses not backed by memory           best fit, lowest address first
//!   granted + kept ≤ limit, but for overdrafts: kept pages are returned to the OS before a fresh page would exceed it
//! ```
//!
//! A run can also start as reserved addresses and grow into them, for data that arrives in chunks.
//!
//! All of the engine's `unsafe` code is in this module. Other modules work on the slices that a run exposes, and this
//! module does not interpret their contents.

#![allow(unsafe_code)]

#[cfg(not(miri))]
mod os;

use crate::overdraft;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The unit in which lengths are counted, in bytes. The kernel's page size is a multiple of it.
pub const PAGE: usize = 4096;

/// Minimum number of bytes by which the frontier advances.
const FRONTIER_STEP: usize = 8 << 20;

/// Returns the kernel's page size in bytes.
pub fn system_page_bytes() -> usize {
    if cfg!(miri) { PAGE } else { rustix::param::page_size() }
}

/// Ratio of reserved address space to the memory limit. Runs of very different lengths fragment the range; keeping
/// three quarters of it free leaves a hole for any length.
const ADDRESSES_PER_PAGE: u64 = 4;

/// Maximum number of pages returned to the OS in one call. The call takes time proportional to the pages, under a
/// global lock.
const PURGED_MAX: u32 = 256;

/// Returns the number of pages to charge for `bytes` of heap memory. For a run, use [`Arena::pages_for`].
pub fn pages_for(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(PAGE)).unwrap_or(u32::MAX)
}

/// A reserved address range, unmapped when its last owner is dropped.
#[derive(Debug)]
struct Mapping {
    /// Start of the usable range, aligned to `page_bytes`.
    base: NonNull<u8>,
    bytes: usize,
    /// The kernel's page size, or a larger one that a test emulates.
    page_bytes: usize,
    /// Address and length of the whole mapping, before alignment.
    whole: (NonNull<u8>, usize),
}

// SAFETY: a mapping is only an address and a length. All memory access goes through runs, which own disjoint parts of
// it.
unsafe impl Send for Mapping {}
// SAFETY: `&Mapping` gives no access to the memory; all access goes through runs, which own disjoint parts of it.
unsafe impl Sync for Mapping {}

#[cfg(not(miri))]
impl Mapping {
    /// Reserves address space. It is inaccessible until `open` is called.
    fn reserve(bytes: usize, page_bytes: usize) -> Option<Mapping> {
        use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};
        // The kernel only aligns to its own page size, so reserve extra space to align to a larger one.
        let extra = if page_bytes > system_page_bytes() { page_bytes } else { 0 };
        let whole_bytes = bytes.checked_add(extra)?;
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        // SAFETY: a new anonymous mapping at an address chosen by the kernel does not affect existing memory.
        let start = unsafe { mmap_anonymous(std::ptr::null_mut(), whole_bytes, ProtFlags::empty(), flags) };
        let start = NonNull::new(start.ok()?.cast::<u8>())?;
        // SAFETY: the range is the mapping created above.
        unsafe { os::forbid_huge_pages(start.as_ptr().cast(), whole_bytes) };
        let gap = start.as_ptr().addr().next_multiple_of(page_bytes) - start.as_ptr().addr();
        // SAFETY: `gap` is at most `extra`, so the `bytes` that follow it lie within the mapping.
        let base = unsafe { start.add(gap) };
        Some(Mapping { base, bytes, page_bytes, whole: (start, whole_bytes) })
    }

    /// Makes a range readable and writable. Returns `false` if the OS cannot commit memory for it.
    fn open(&self, first: u32, pages: u32) -> bool {
        use rustix::mm::{MprotectFlags, mprotect};
        let flags = MprotectFlags::READ | MprotectFlags::WRITE;
        // SAFETY: the range lies within the mapping, and granting more access invalidates no reference.
        unsafe { mprotect(self.address(first).as_ptr().cast(), bytes_of(pages), flags) }.is_ok()
    }

    /// Returns a range's memory to the OS. The range then reads as zeros.
    ///
    /// SAFETY: no reference into the range may exist.
    unsafe fn purge(&self, first: u32, pages: u32) {
        let start = self.address(first);
        let bytes = bytes_of(pages);
        assert!(
            start.as_ptr().addr().is_multiple_of(self.page_bytes),
            "a purged range must be aligned to the kernel's page size"
        );

        // The kernel rounds the length up to its page size. Do the same for an emulated page size.
        let bytes = bytes.next_multiple_of(self.page_bytes);
        // SAFETY: the range lies within the mapping, like every run and hole, and no reference into it exists.
        unsafe { os::discard(start.as_ptr().cast(), bytes) };
    }
}

#[cfg(not(miri))]
impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `whole` is the mapping created in `reserve`. Every run keeps it alive through an `Arc`, so no run
        // remains.
        let _ = unsafe { rustix::mm::munmap(self.whole.0.as_ptr().cast(), self.whole.1) };
    }
}

/// Miri does not support these mappings, so a heap allocation with the same contract replaces them.
#[cfg(miri)]
impl Mapping {
    fn layout(bytes: usize) -> std::alloc::Layout {
        std::alloc::Layout::from_size_align(bytes, 64 << 10).expect("the alignment is a power of two")
    }

    fn reserve(bytes: usize, page_bytes: usize) -> Option<Mapping> {
        // SAFETY: the layout has a non-zero size, because an arena has at least one page.
        let base = NonNull::new(unsafe { std::alloc::alloc_zeroed(Mapping::layout(bytes)) })?;
        Some(Mapping { base, bytes, page_bytes, whole: (base, bytes) })
    }

    fn open(&self, _first: u32, _pages: u32) -> bool {
        true
    }

    unsafe fn purge(&self, first: u32, pages: u32) {
        let bytes = bytes_of(pages).next_multiple_of(self.page_bytes);
        // SAFETY: the range lies within the allocation, and no reference into it exists.
        unsafe { self.address(first).as_ptr().write_bytes(0, bytes) };
    }
}

#[cfg(miri)]
impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: allocated in `reserve` with the same layout.
        unsafe { std::alloc::dealloc(self.whole.0.as_ptr(), Mapping::layout(self.whole.1)) };
    }
}

impl Mapping {
    fn address(&self, page: u32) -> NonNull<u8> {
        let offset = bytes_of(page);
        debug_assert!(offset < self.bytes);
        // SAFETY: allocated page numbers are below `bytes / PAGE`, so the result lies within the mapping.
        unsafe { self.base.add(offset) }
    }
}

fn bytes_of(pages: u32) -> usize {
    pages as usize * PAGE
}

/// An allocator of page runs that enforces a memory limit.
#[derive(Debug)]
pub struct Arena {
    mapping: Arc<Mapping>,
    /// Number of 4 KiB pages in one kernel page. Run lengths are multiples of this; heap charges need not be.
    unit_pages: u32,
    limit_pages: AtomicU64,
    /// The highest limit for which address space is reserved.
    ceiling_pages: u64,
    /// Limit for writes. The pages above it are reserved, so that reclamation can always copy the entries that it
    /// keeps.
    soft_limit_pages: AtomicU64,
    /// The distance between the two limits.
    reserve_pages: u64,
    /// The part of the limit that is currently used outside the engine.
    outside_pages: AtomicU64,
    granted_pages: AtomicU64,
    /// LOCK: a leaf lock; may be taken under a stripe lock, never the reverse.
    holes: Mutex<Holes>,
}

/// The free address ranges.
#[derive(Debug, Default)]
struct Holes {
    /// Ranges that are still backed by memory: start pages, indexed by length.
    kept: BTreeMap<u32, Vec<u32>>,
    kept_pages: u64,
    /// Ranges that are not backed by memory: length by start page, with neighbours merged. `clean_by_length` indexes
    /// the same ranges by length.
    clean: BTreeMap<u32, u32>,
    clean_by_length: BTreeSet<(u32, u32)>,
    /// The first page that has not been made accessible yet.
    frontier: u32,
}

/// The purpose of an allocation, which determines its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A new write. May allocate up to the soft limit.
    Write,
    /// Reclamation, or the completion of a write. May allocate up to the hard limit.
    Reclaim,
}

/// Contiguous pages with a single owner. Dropping the run returns them to the arena.
#[derive(Debug)]
pub struct PageRun {
    arena: Arc<Arena>,
    base: NonNull<u8>,
    first: u32,
    pages: u32,
    /// Number of pages after the run that it may grow into. They are not backed by memory.
    reserved: u32,
}

// SAFETY: a run exclusively owns its pages, as a `Box<[u8]>` owns its bytes.
unsafe impl Send for PageRun {}
// SAFETY: `&PageRun` exposes only shared slices.
unsafe impl Sync for PageRun {}

impl Arena {
    /// Creates an arena whose limit cannot be raised.
    #[cfg(test)]
    pub fn new(bytes: u64, reserve_bytes: u64, page_bytes: usize) -> Arc<Arena> {
        Arena::with_ceiling(bytes, bytes, reserve_bytes, page_bytes)
    }

    /// Creates an arena with a limit of `bytes`, rounded down to pages. Writes cannot use the last `reserve_bytes`. The
    /// limit can be raised up to `ceiling_bytes` if there is enough address space.
    ///
    /// Panics if the address space for `bytes` cannot be reserved.
    pub fn with_ceiling(bytes: u64, ceiling_bytes: u64, reserve_bytes: u64, page_bytes: usize) -> Arc<Arena> {
        let page_bytes = page_bytes.max(system_page_bytes()).next_power_of_two().max(PAGE);
        let unit_pages = (page_bytes / PAGE) as u32;
        let units_max = u64::from(u32::MAX / unit_pages) / ADDRESSES_PER_PAGE;
        let pages_of = |bytes: u64| (bytes / page_bytes as u64).clamp(1, units_max) * u64::from(unit_pages);
        let limit_pages = pages_of(bytes);
        let reserve_pages = (reserve_bytes.div_ceil(PAGE as u64)).min(limit_pages / 2);

        // If address space is limited (`ulimit -v`), fall back to a smaller reservation.
        let factor_max = if cfg!(miri) { 2 } else { ADDRESSES_PER_PAGE };
        let smaller = (1..=factor_max).rev().map(|factor| (limit_pages, factor));
        let mut sizes = std::iter::once((pages_of(ceiling_bytes.max(bytes)), factor_max)).chain(smaller);
        let reserved = sizes.find_map(|(pages, factor)| {
            let bytes = usize::try_from(pages * factor).ok()?.checked_mul(PAGE)?;
            Some((Mapping::reserve(bytes, page_bytes)?, pages))
        });
        let (mapping, ceiling_pages) = reserved.expect("cannot reserve address space for the memory limit");

        let mut holes = Holes::default();
        holes.add_clean(0, pages_for(mapping.bytes));
        Arc::new(Arena {
            mapping: Arc::new(mapping),
            unit_pages,
            limit_pages: AtomicU64::new(limit_pages),
            ceiling_pages,
            soft_limit_pages: AtomicU64::new(limit_pages - reserve_pages),
            reserve_pages,
            outside_pages: AtomicU64::new(0),
            granted_pages: AtomicU64::new(0),
            holes: Mutex::new(holes),
        })
    }

    /// Returns the length in pages of a run that holds `bytes`, rounded up to the kernel's page size.
    pub fn pages_for(&self, bytes: usize) -> u32 {
        self.whole(pages_for(bytes))
    }

    fn whole(&self, pages: u32) -> u32 {
        pages.max(1).checked_next_multiple_of(self.unit_pages).unwrap_or(u32::MAX)
    }

    /// Returns the size of the smallest run in bytes.
    pub fn run_bytes_min(&self) -> usize {
        bytes_of(self.unit_pages)
    }

    /// Returns the current limit on granted pages. Reclamation ignores memory used outside the engine, because it must
    /// allocate briefly in order to free anything.
    fn bound(&self, need: Need) -> u64 {
        match need {
            Need::Write => self.soft_limit_pages.load(Relaxed).saturating_sub(self.outside_pages.load(Relaxed)),
            Need::Reclaim => self.limit_pages.load(Relaxed),
        }
    }

    /// Returns whether the granted pages may rise to `pages`.
    fn may_grant(&self, pages: u64, need: Need) -> bool {
        pages <= self.bound(need) || overdraft::covers(pages, self.limit_pages.load(Relaxed))
    }

    /// Returns the limit on granted and kept pages, except for reclamation's temporary allocations.
    fn lasting_pages(&self) -> u64 {
        self.limit_pages.load(Relaxed).saturating_sub(self.outside_pages.load(Relaxed))
    }

    /// Sets how much of the limit is used outside the engine, capped at three quarters. Granted runs are unaffected;
    /// excess kept pages are returned to the OS.
    pub fn set_outside_bytes(&self, bytes: u64) {
        let outside = bytes.div_ceil(PAGE as u64).min(self.soft_limit_pages.load(Relaxed) / 4 * 3);
        self.outside_pages.store(outside, Relaxed);
        let mut holes = self.holes.lock();
        while holes.kept_pages > 0
            && self.granted_pages.load(Relaxed) + holes.kept_pages + outside > self.limit_pages.load(Relaxed)
        {
            holes.purge_one(&self.mapping);
        }
    }

    pub fn limit_bytes(&self) -> u64 {
        self.limit_pages.load(Relaxed) * PAGE as u64
    }

    /// Returns the highest limit that [`Arena::resize`] can set, in bytes.
    pub fn ceiling_bytes(&self) -> u64 {
        self.ceiling_pages * PAGE as u64
    }

    /// Sets the limit to `bytes`, or to the ceiling if that is lower. Granted runs are unaffected.
    pub fn resize(&self, bytes: u64) {
        let unit_pages = u64::from(self.unit_pages);
        let pages = (bytes / PAGE as u64 / unit_pages * unit_pages).min(self.ceiling_pages);
        debug_assert!(pages >= self.reserve_pages, "the limit includes the reserve for reclamation");

        self.limit_pages.store(pages, Relaxed);
        self.soft_limit_pages.store(pages.saturating_sub(self.reserve_pages), Relaxed);
    }

    /// Returns the bytes in granted runs and heap charges.
    pub fn granted_bytes(&self) -> u64 {
        self.granted_pages.load(Relaxed) * PAGE as u64
    }

    /// Returns whether granted memory exceeds the limit because usage outside the engine has grown.
    pub fn is_above_limit(&self) -> bool {
        self.granted_pages.load(Relaxed) > self.lasting_pages()
    }

    /// Returns the bytes that writes can still allocate.
    pub fn free_bytes(&self) -> u64 {
        self.bound(Need::Write).saturating_sub(self.granted_pages.load(Relaxed)) * PAGE as u64
    }

    /// Returns the bytes that writes could still allocate if nothing were used outside the engine.
    pub fn free_with_outside_bytes(&self) -> u64 {
        self.soft_limit_pages.load(Relaxed).saturating_sub(self.granted_pages.load(Relaxed)) * PAGE as u64
    }

    /// Returns the bytes backed by memory: granted pages, including heap charges, plus kept pages.
    pub fn resident_bytes(&self) -> u64 {
        self.holes.lock().kept_pages * PAGE as u64 + self.granted_bytes()
    }

    /// Allocates a run of `pages`, rounded up as by [`Arena::pages_for`]. Returns `None` if the limit is reached or no
    /// address range is free. The run may contain old data.
    pub fn take(self: &Arc<Self>, pages: u32, need: Need) -> Option<PageRun> {
        let pages = self.whole(pages);
        let mut holes = self.holes.lock();

        // `granted_pages` only changes under this lock. It is atomic so that readers need no lock.
        let granted = self.granted_pages.load(Relaxed) + u64::from(pages);
        if !self.may_grant(granted, need) {
            return None;
        }

        let first = match holes.take_kept(pages) {
            Some(first) => first,
            None => {
                while holes.kept_pages > 0 && granted + holes.kept_pages > self.lasting_pages() {
                    holes.purge_one(&self.mapping);
                }
                match holes.take_clean(pages, &self.mapping) {
                    Some(first) => first,
                    None => {
                        while holes.kept_pages > 0 {
                            holes.purge_one(&self.mapping);
                        }
                        holes.take_clean(pages, &self.mapping)?
                    }
                }
            }
        };

        self.granted_pages.store(granted, Relaxed);
        drop(holes);
        Some(PageRun { arena: Arc::clone(self), base: self.mapping.address(first), first, pages, reserved: 0 })
    }

    /// Reserves addresses for an empty run that can grow to `pages`.
    pub fn reserve(self: &Arc<Self>, pages: u32) -> Option<PageRun> {
        let pages = self.whole(pages);
        let mut holes = self.holes.lock();
        let first = holes.take_clean(pages, &self.mapping).or_else(|| {
            while holes.kept_pages > 0 {
                holes.purge_one(&self.mapping);
            }
            holes.take_clean(pages, &self.mapping)
        })?;
        drop(holes);
        Some(PageRun { arena: Arc::clone(self), base: self.mapping.address(first), first, pages: 0, reserved: pages })
    }

    /// Charges memory allocated outside the arena against the soft limit, until the returned charge is dropped.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Option<Charge> {
        let pages = u64::from(pages_for(bytes));
        self.charge_pages(pages, Need::Write).then(|| Charge { arena: Arc::clone(self), pages })
    }

    /// Charges `pages` against the limit until [`Arena::discharge_pages`] is called. Returns `false` if the limit would
    /// be exceeded.
    pub fn charge_pages(&self, pages: u64, need: Need) -> bool {
        let mut holes = self.holes.lock();
        let granted = self.granted_pages.load(Relaxed) + pages;
        if !self.may_grant(granted, need) {
            return false;
        }

        while holes.kept_pages > 0 && granted + holes.kept_pages > self.lasting_pages() {
            holes.purge_one(&self.mapping);
        }

        self.granted_pages.store(granted, Relaxed);
        true
    }

    /// Releases a charge made by [`Arena::charge_pages`].
    pub fn discharge_pages(&self, pages: u64) {
        let _holes = self.holes.lock();
        let granted = self.granted_pages.load(Relaxed);
        debug_assert!(granted >= pages, "discharged {pages} pages of {granted} granted");
        self.granted_pages.store(granted - pages, Relaxed);
    }

    /// Returns up to `times` batches of [`PURGED_MAX`] kept pages to the OS. Returns `false` once no kept pages remain.
    pub fn purge_step(&self, times: usize) -> bool {
        let mut holes = self.holes.lock();
        for _ in 0..times {
            if holes.kept_pages == 0 {
                return false;
            }
            holes.purge_one(&self.mapping);
        }
        true
    }

    fn release(&self, first: u32, pages: u32, reserved: u32) {
        let mut holes = self.holes.lock();
        let granted = self.granted_pages.load(Relaxed);
        debug_assert!(granted >= u64::from(pages), "released {pages} pages of {granted} granted");
        self.granted_pages.store(granted - u64::from(pages), Relaxed);

        if pages > 0 {
            holes.add_kept(first, pages);
        }
        if reserved > 0 {
            holes.add_clean(first + pages, reserved);
        }
    }
}

/// Memory allocated outside the arena that counts against its limit.
#[derive(Debug)]
pub struct Charge {
    arena: Arc<Arena>,
    pages: u64,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.arena.discharge_pages(self.pages);
    }
}

impl Holes {
    fn add_kept(&mut self, first: u32, pages: u32) {
        self.kept.entry(pages).or_default().push(first);
        self.kept_pages += u64::from(pages);
    }

    /// Takes `pages` from the shortest kept range that is long enough, splitting it if necessary.
    fn take_kept(&mut self, pages: u32) -> Option<u32> {
        let (&length, starts) = self.kept.range_mut(pages..).next()?;
        let first = starts.pop()?;
        if starts.is_empty() {
            self.kept.remove(&length);
        }
        self.kept_pages -= u64::from(length);
        if length > pages {
            self.add_kept(first + pages, length - pages);
        }
        Some(first)
    }

    /// Returns the longest kept range to the OS, or only its last [`PURGED_MAX`] pages.
    fn purge_one(&mut self, mapping: &Mapping) {
        let Some(mut entry) = self.kept.last_entry() else { return };
        let length = *entry.key();
        let first = entry.get_mut().pop();
        if entry.get().is_empty() {
            entry.remove();
        }

        let Some(mut first) = first else { return };
        self.kept_pages -= u64::from(length);
        let pages = length.min(PURGED_MAX);
        if length > pages {
            self.add_kept(first, length - pages);
            first += length - pages;
        }

        // SAFETY: a kept range has no owner, so no reference into it exists.
        unsafe { mapping.purge(first, pages) };
        self.add_clean(first, pages);
    }

    fn add_clean(&mut self, mut first: u32, mut pages: u32) {
        if let Some((&before, &length)) = self.clean.range(..first).next_back()
            && before + length == first
        {
            self.remove_clean(before, length);
            first = before;
            pages += length;
        }
        if let Some((&after, &length)) = self.clean.range(first..).next()
            && first + pages == after
        {
            self.remove_clean(after, length);
            pages += length;
        }

        self.clean.insert(first, pages);
        self.clean_by_length.insert((pages, first));
    }

    fn remove_clean(&mut self, first: u32, pages: u32) {
        self.clean.remove(&first);
        self.clean_by_length.remove(&(pages, first));
    }

    fn take_clean(&mut self, pages: u32, mapping: &Mapping) -> Option<u32> {
        let (length, first) = *self.clean_by_length.range((pages, 0)..).next()?;
        self.open_up_to(first + pages, mapping).then_some(())?;
        self.remove_clean(first, length);
        if length > pages {
            self.add_clean(first + pages, length - pages);
        }
        Some(first)
    }
}

impl Holes {
    /// Advances the frontier to at least `end`. Returns `false` if the OS cannot commit memory for the new range.
    fn open_up_to(&mut self, end: u32, mapping: &Mapping) -> bool {
        let Some(missing) = end.checked_sub(self.frontier).filter(|missing| *missing > 0) else { return true };
        let most = pages_for(mapping.bytes) - self.frontier;
        let ahead = missing.max(pages_for(FRONTIER_STEP)).min(most);
        let opened = [ahead, missing].into_iter().find(|pages| mapping.open(self.frontier, *pages));
        self.frontier += opened.unwrap_or(0);
        opened.is_some()
    }
}

impl PageRun {
    pub fn len(&self) -> usize {
        bytes_of(self.pages)
    }

    pub fn bytes(&self) -> &[u8] {
        // SAFETY: the run owns these pages. They stay mapped and initialized (with zeros or earlier contents) while the
        // arena lives, and the run keeps the arena alive. `&self` excludes writers.
        unsafe { std::slice::from_raw_parts(self.base.as_ptr(), self.len()) }
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `bytes`, and `&mut self` excludes any other reference.
        unsafe { std::slice::from_raw_parts_mut(self.base.as_ptr(), self.len()) }
    }

    /// Returns the run's memory as 64-bit words.
    pub fn words(&self) -> &[u64] {
        // SAFETY: as in `bytes`. A page is aligned for `u64`, and every bit pattern is a valid `u64`.
        unsafe { std::slice::from_raw_parts(self.base.as_ptr().cast(), self.len() / 8) }
    }

    pub fn words_mut(&mut self) -> &mut [u64] {
        // SAFETY: as in `words`, and `&mut self` excludes any other reference.
        unsafe { std::slice::from_raw_parts_mut(self.base.as_ptr().cast(), self.len() / 8) }
    }

    /// Returns the run's start address, for use with [`prefetch`] only.
    pub fn address(&self) -> usize {
        self.base.as_ptr().addr()
    }

    /// Shortens the run to `pages` and returns the rest to the arena.
    pub fn truncate(&mut self, pages: u32) {
        let pages = self.arena.whole(pages);
        if pages < self.pages {
            self.arena.release(self.first + pages, self.pages - pages, self.reserved);
            self.pages = pages;
            self.reserved = 0;
        }
    }

    /// Grows the run by `pages` into its reserved addresses. Returns `false` if that would exceed the limit or the
    /// reservation.
    ///
    /// The OS zeroes the new pages when they are first touched.
    pub fn grow(&mut self, pages: u32, need: Need) -> bool {
        let arena = &self.arena;
        let pages = arena.whole(pages);
        let mut holes = arena.holes.lock();
        let granted = arena.granted_pages.load(Relaxed) + u64::from(pages);
        if !arena.may_grant(granted, need) || pages > self.reserved {
            return false;
        }

        while holes.kept_pages > 0 && granted + holes.kept_pages > arena.lasting_pages() {
            holes.purge_one(&arena.mapping);
        }

        arena.granted_pages.store(granted, Relaxed);
        self.pages += pages;
        self.reserved -= pages;
        true
    }
}

impl Drop for PageRun {
    fn drop(&mut self) {
        self.arena.release(self.first, self.pages, self.reserved);
    }
}

/// Prefetches the cache line at `address`. Any address is allowed, because nothing is dereferenced.
#[inline]
pub fn prefetch(address: usize) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch is a hint that never faults and has no observable effect.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(std::ptr::without_provenance(address));
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn runs_are_disjoint_and_counted() {
        let arena = Arena::new(MIB, 0, PAGE);
        let mut runs: Vec<PageRun> = (1..=20).map(|pages| arena.take(pages, Need::Write).expect("room")).collect();
        for (fill, run) in (0u8..).zip(&mut runs) {
            run.bytes_mut().fill(fill);
        }
        for (fill, run) in (0u8..).zip(&runs) {
            assert!(run.bytes().iter().all(|byte| *byte == fill));
        }
        assert_eq!(arena.granted_bytes(), 210 * PAGE as u64);
        drop(runs);
        assert_eq!((arena.granted_bytes(), arena.resident_bytes()), (0, 210 * PAGE as u64));
        while arena.purge_step(1) {}
        assert_eq!(arena.resident_bytes(), 0);
        assert_eq!(arena.holes.lock().clean.len(), 1, "free ranges are merged again");
    }

    #[test]
    fn only_reclamation_uses_the_reserve() {
        let arena = Arena::new(MIB, 64 << 10, PAGE);
        assert!(arena.take(241, Need::Write).is_none());
        let run = arena.take(240, Need::Write).expect("room");
        assert_eq!(arena.free_bytes(), 0);
        assert!(arena.take(1, Need::Write).is_none());
        let spare = arena.take(16, Need::Reclaim).expect("the reserve");
        assert!(arena.take(1, Need::Reclaim).is_none());
        drop((run, spare));
    }

    #[test]
    fn resident_memory_stays_within_limit() {
        let arena = Arena::new(MIB, 0, PAGE);
        let mut state = 7u64;
        let mut runs: Vec<PageRun> = Vec::new();
        for _ in 0..if cfg!(miri) { 50 } else { 5000 } {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let pages = (state >> 33) as u32 % 60 + 1;
            match arena.take(pages, Need::Write) {
                Some(mut run) => {
                    run.bytes_mut()[0] = 1;
                    runs.push(run);
                }
                None => drop(runs.swap_remove((state >> 40) as usize % runs.len())),
            }
            assert!(arena.resident_bytes() <= MIB);
            assert_eq!(arena.granted_bytes(), runs.iter().map(|run| run.len() as u64).sum::<u64>());
        }
    }

    /// Fills runs and frees some at random. Checks that purging the freed pages leaves the remaining runs intact.
    fn neighbours_stay_when_memory_goes_back(page_bytes: usize) {
        let arena = Arena::new(4 * MIB, 0, page_bytes);
        let mut state = 7u64;
        let mut runs: Vec<(u8, PageRun)> = Vec::new();
        for round in 0..if cfg!(miri) { 20 } else { 3000u32 } {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let bytes = (state >> 33) as usize % (200 << 10) + 1;
            match arena.take(arena.pages_for(bytes), Need::Write) {
                Some(mut run) => {
                    assert!(run.len() >= bytes && run.len().is_multiple_of(page_bytes));
                    assert!(run.address().is_multiple_of(page_bytes));
                    run.bytes_mut().fill(round as u8);
                    if round % 3 == 0 {
                        run.truncate(arena.pages_for(bytes / 2));
                    }
                    runs.push((round as u8, run));
                }
                None => drop(runs.swap_remove((state >> 40) as usize % runs.len())),
            }
            if round % 100 == 0 {
                while arena.purge_step(1) {}
                let is_whole = |(fill, run): &(u8, PageRun)| run.bytes().iter().all(|byte| byte == fill);
                assert!(runs.iter().all(is_whole), "pages of {page_bytes} bytes, round {round}");
            }
            assert!(arena.resident_bytes() <= 4 * MIB);
        }
    }

    #[test]
    #[cfg(feature = "volume")]
    fn purging_respects_kernel_page_size() {
        [4 << 10, 16 << 10, 64 << 10].into_iter().for_each(neighbours_stay_when_memory_goes_back);
    }

    #[cfg(all(target_os = "linux", not(miri)))]
    #[test]
    fn unused_addresses_are_uncommitted_and_huge_pages_disabled() {
        let arena = Arena::new(1 << 30, 0, PAGE);
        let run = arena.take(1, Need::Write).expect("room");
        let maps = std::fs::read_to_string("/proc/self/smaps").expect("smaps is readable");
        // Each mapping starts with a line of addresses and permissions, followed by statistics and finally its flags.
        let mut of_arena = Vec::new();
        let mut is_within = false;
        for line in maps.lines() {
            if let Some((from, to)) = line.split(' ').next().and_then(|range| range.split_once('-'))
                && let [Ok(from), Ok(to)] = [from, to].map(|address| usize::from_str_radix(address, 16))
            {
                let base = arena.mapping.base.as_ptr().addr();
                is_within = from < base + arena.mapping.bytes && base < to;
                if is_within {
                    of_arena.push((to - from, line.contains("rw-p"), false));
                }
            } else if is_within && line.starts_with("VmFlags:") {
                of_arena.last_mut().expect("the mapping's header line came first").2 = line.contains(" nh");
            }
        }
        assert!(of_arena.iter().all(|(.., is_without_huge_pages)| *is_without_huge_pages), "{of_arena:?}");
        let usable: usize = of_arena.iter().filter(|(_, is_usable, _)| *is_usable).map(|(bytes, ..)| bytes).sum();
        assert!(usable >= run.len() && usable <= 64 << 20, "{usable} bytes are writable");
    }

    #[test]
    fn outside_memory_reduces_the_limit() {
        let arena = Arena::new(MIB, 0, PAGE);
        let run = arena.take(100, Need::Write).expect("room");
        drop(arena.take(100, Need::Write));
        arena.set_outside_bytes(80 * PAGE as u64);
        assert!(arena.resident_bytes() <= MIB - 80 * PAGE as u64, "kept pages were released");
        assert!(arena.take(77, Need::Write).is_none() && arena.take(76, Need::Write).is_some());
        assert!(arena.take(77, Need::Reclaim).is_some(), "reclamation may exceed the reduced limit");
        arena.set_outside_bytes(u64::MAX);
        drop(run);
        assert!(
            arena.take(65, Need::Write).is_none() && arena.take(64, Need::Write).is_some(),
            "a quarter of the limit remains"
        );
        arena.set_outside_bytes(0);
        assert!(arena.take(256, Need::Write).is_some());
    }

    #[test]
    fn heap_charges_count_against_the_limit() {
        let arena = Arena::new(10 * PAGE as u64, 0, PAGE);
        drop(arena.take(6, Need::Write));
        let charge = arena.charge(5 * PAGE - 100).expect("enough free pages");
        assert_eq!(
            (arena.granted_bytes(), arena.resident_bytes()),
            (5 * PAGE as u64, 5 * PAGE as u64),
            "kept pages were released"
        );
        assert!(arena.take(6, Need::Write).is_none() && arena.charge(6 * PAGE).is_none());
        drop(charge);
        assert!(arena.take(6, Need::Write).is_some());
    }

    #[test]
    fn run_grows_within_reservation_and_limit() {
        let arena = Arena::new(MIB, 64 << 10, PAGE);
        let mut run = arena.reserve(100).expect("addresses");
        assert_eq!((run.len(), arena.granted_bytes()), (0, 0));
        let other = arena.take(200, Need::Write).expect("room");
        assert!(run.grow(40, Need::Write) && !run.grow(1, Need::Write), "the rest is reserved for reclamation");
        assert!(run.grow(16, Need::Reclaim) && !run.grow(1, Need::Reclaim));
        run.bytes_mut().fill(7);
        drop(other);
        assert!(run.grow(44, Need::Write) && !run.grow(1, Need::Write), "the reservation is exhausted");
        assert!(run.bytes()[..56 * PAGE].iter().all(|byte| *byte == 7), "growing preserves the contents");
        assert!(run.bytes()[56 * PAGE..].iter().all(|byte| *byte == 0));
        assert!(arena.resident_bytes() <= MIB);
        drop(run);
        let mut run = arena.reserve(10).expect("addresses");
        assert!(run.grow(4, Need::Write));
        drop(run);
        assert_eq!(arena.granted_bytes(), 0);
        while arena.purge_step(1) {}
        assert_eq!(arena.holes.lock().clean.len(), 1, "free ranges are merged again");
    }

    #[test]
    fn truncating_a_run_releases_its_tail() {
        let arena = Arena::new(MIB, 0, PAGE);
        let mut run = arena.take(10, Need::Write).expect("room");
        run.truncate(3);
        assert_eq!((run.len(), arena.granted_bytes()), (3 * PAGE, 3 * PAGE as u64));
    }
}
