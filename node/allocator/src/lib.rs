//! The process's allocator: the system's, with a cache of small free blocks for each worker.
//!
//! Lua's collector and a completed pipeline each free hundreds of blocks at once. glibc's thread cache holds seven per
//! size, and takes a lock for the rest. Every block still comes from the system allocator, so any thread may free it.
//!
//! This is a separate crate so that dev builds can optimise it.

#![allow(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr::null_mut;

/// Maximum bytes in one thread's cache.
const CACHE_BYTES: usize = 512 << 10;

/// Class `n` holds blocks of `STEP * n + 8` bytes. glibc rounds up to the same sizes, so the classes waste nothing.
const CLASSES: usize = 97;
const STEP: usize = 16;

#[global_allocator]
static ALLOCATOR: CachingAllocator = CachingAllocator;

struct CachingAllocator;

struct Cache {
    /// One list per class. The first word of each block points to the next.
    lists: [Cell<*mut u8>; CLASSES],
    spare_bytes: Cell<usize>,
}

thread_local! {
    static CACHE: Cache = const { Cache { lists: [const { Cell::new(null_mut()) }; CLASSES], spare_bytes: Cell::new(0) } };
}

/// Enables the cache on this thread. Call it once, on a thread that lives as long as the process.
pub fn enable_cache() {
    CACHE.with(|cache| cache.spare_bytes.set(CACHE_BYTES));
}

/// Frees a few of this thread's cached blocks, so that unused ones do not keep their pages resident.
pub fn shrink_cache() {
    for class in 0..CLASSES {
        for block in std::iter::from_fn(|| pop(class)).take(32) {
            // SAFETY: the block is unused and has this layout.
            unsafe { System.dealloc(block, layout_of(class)) }
        }
    }
}

#[inline]
fn class_of(layout: Layout) -> Option<usize> {
    Some(((layout.size() + 7) / STEP).max(1)).filter(|class| *class < CLASSES && layout.align() <= STEP)
}

#[inline]
fn layout_of(class: usize) -> Layout {
    Layout::from_size_align(class * STEP + 8, STEP).unwrap_or_else(|_| std::process::abort())
}

/// Returns the layout with which the system allocates a block.
#[inline]
fn rounded(layout: Layout) -> Layout {
    class_of(layout).map_or(layout, layout_of)
}

#[inline]
fn pop(class: usize) -> Option<*mut u8> {
    CACHE.with(|cache| {
        let block = Some(cache.lists[class].get()).filter(|block| !block.is_null())?;
        // SAFETY: `dealloc` has written the link.
        let next = unsafe { block.cast::<*mut u8>().read() };
        // Lua's garbage has often left the CPU's cache by the time that it is reused.
        dcache_engine::prefetch_address(next.addr());
        cache.lists[class].set(next);
        cache.spare_bytes.set(cache.spare_bytes.get() + class * STEP);
        Some(block)
    })
}

// SAFETY: the system always sees the rounded layout, which satisfies every layout of its class and has room for a link.
// A block is in at most one list, and only after it was freed. The cache has no destructor, so it is always accessible.
unsafe impl GlobalAlloc for CachingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        class_of(layout).and_then(pop).unwrap_or_else(|| unsafe { System.alloc(rounded(layout)) })
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { System.alloc_zeroed(rounded(layout)) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        CACHE.with(|cache| match class_of(layout).filter(|class| class * STEP <= cache.spare_bytes.get()) {
            Some(class) => {
                cache.spare_bytes.set(cache.spare_bytes.get() - class * STEP);
                unsafe { block.cast::<*mut u8>().write(cache.lists[class].replace(block)) }
            }
            None => unsafe { System.dealloc(block, rounded(layout)) },
        });
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe {
            let next = Layout::from_size_align_unchecked(size, layout.align());
            match (class_of(layout), class_of(next)) {
                (None, None) => System.realloc(block, layout, size),
                (old, new) if old == new => block,
                _ => {
                    let moved = self.alloc(next);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};

    #[test]
    fn every_class_satisfies_its_layouts() {
        for (size, align) in (1..2000).flat_map(|size| [1, 8, 16, 64].map(|align| (size, align))) {
            let actual = rounded(Layout::from_size_align(size, align).expect("a valid layout"));
            assert!((size..size + 24).contains(&actual.size()) && actual.align() >= align, "{size}, {align}");
        }
    }

    #[test]
    fn resized_blocks_keep_their_contents() {
        enable_cache();
        let (mut random, mut blocks) = (StdRng::seed_from_u64(1), vec![Vec::new(); 256]);
        for _ in 0..50_000 {
            let (index, length) = (random.next_u32() as u8, random.next_u32() as usize % 2000);
            let block = &mut blocks[usize::from(index)];
            block.resize(length, index);
            block.shrink_to_fit();
            assert_eq!(*block, vec![index; length]);
        }
        assert!(CACHE.with(|cache| cache.spare_bytes.get()) < CACHE_BYTES);
        (0..100).for_each(|_| shrink_cache());
        assert_eq!(CACHE.with(|cache| cache.spare_bytes.get()), CACHE_BYTES);
    }
}
