//! Moves the blocks of large collections to new allocations, which defragments the heap.
//!
//! A few surviving blocks keep a page resident, and the allocator does not reveal which. Every block within a set of
//! address ranges is therefore moved, so that those ranges become free as a whole. Capacities are preserved, so the
//! memory accounts do not change.

/// Size of an address range, as a power of two.
const RANGE_BITS: u32 = 20;

/// Larger blocks are not moved, because they fill whole pages.
const BLOCK_BYTES_MAX: usize = 32 << 10;

/// One pass over all large collections, for [`crate::Engine::relocate_step`].
#[derive(Default)]
pub struct Relocation {
    pass: usize,
    /// The next stripe, collection and position within it. Blocks may be missed if the collection changes meanwhile.
    pub(crate) stripe: usize,
    pub(crate) handle: usize,
    pub(crate) position: usize,
    /// The old allocations. They are not freed at once, or the allocator would reuse them for the next blocks.
    pub retired: Vec<Box<dyn Send>>,
}

impl Relocation {
    /// Number of passes that cover all addresses. A pass needs extra memory only for its own share of the blocks.
    pub const PASSES: usize = 8;

    /// Starts pass number `pass`.
    pub fn new(pass: usize) -> Relocation {
        Relocation { pass, ..Relocation::default() }
    }

    pub(super) fn covers<T>(&self, block: *const T) -> bool {
        (block.addr() >> RANGE_BITS) % Relocation::PASSES == self.pass
    }

    /// Moves a block if this pass covers it.
    pub(super) fn visit<T: Send + 'static>(&mut self, block: &mut Vec<T>) {
        if self.covers(block.as_ptr()) && (1..=BLOCK_BYTES_MAX).contains(&(block.capacity() * size_of::<T>())) {
            let mut old = std::mem::replace(block, Vec::with_capacity(block.capacity()));
            block.append(&mut old);
            self.retired.push(Box::new(old));
        }
    }
}
