//! Prefetches the replication state of several partitions.
//!
//! Writes to random keys spread over all partitions, so each write and each message finds its partition's state outside
//! the CPU cache. Prefetching lets those misses overlap.

use super::{Partition, PartitionState, Replication};
use dcache_engine::prefetch_address;

const CACHE_LINE_BYTES: usize = 64;

impl Replication {
    /// Prefetches the state that requests for these slots use.
    pub(crate) fn prefetch_slots(&self, slots: impl Iterator<Item = u16> + Clone, writes: bool) {
        let partitions = slots.filter_map(|slot| Some(self.of_slot(slot)?.1));
        match writes {
            true => prefetch(partitions),
            false => {
                for partition in partitions {
                    prefetch_address(std::ptr::from_ref(partition).addr());
                }
            }
        }
    }
}

/// Prefetches the partitions, and then the heap memory that they point to.
pub(super) fn prefetch<'a>(partitions: impl Iterator<Item = &'a Partition> + Clone) {
    for partition in partitions.clone() {
        prefetch_bytes(std::ptr::from_ref(partition).addr(), size_of::<Partition>());
    }

    for state in partitions.filter_map(|partition| partition.state.try_lock()) {
        let PartitionState { replica: Some(replica), checkpoints, buffer, .. } = &*state else { continue };
        for (address, bytes) in replica.hot_memory() {
            prefetch_bytes(address, bytes);
        }
        if replica.is_primary() {
            prefetch_address(checkpoints.as_slices().0.as_ptr().addr());
            // The newest effect ends here, and the next one starts here.
            prefetch_bytes(buffer.as_ptr().addr().saturating_sub(2 * CACHE_LINE_BYTES), 4 * CACHE_LINE_BYTES);
        }
    }
}

#[inline]
pub(super) fn prefetch_bytes(address: usize, bytes: usize) {
    let first_line = address & !(CACHE_LINE_BYTES - 1);
    for line in (first_line..address + bytes).step_by(CACHE_LINE_BYTES) {
        prefetch_address(line);
    }
}
