//! Prefetches the replication state of several partitions.
//!
//! Writes to random keys spread over all partitions, so each write and each message finds its partition's state outside
//! the CPU cache. Prefetching lets those misses overlap.

use super::{Partition, PartitionState, Replication};
use dcache_engine::prefetch_address;
use dcache_protocol::PartitionId;

const CACHE_LINE_BYTES: usize = 64;

/// A set of partitions. It confuses numbers that are equal modulo 256, which at worst omits a prefetch.
#[derive(Clone, Copy, Default)]
struct SeenPartitions([u64; 4]);

impl SeenPartitions {
    /// Returns `false` if the partition was already in the set.
    #[inline]
    fn insert(&mut self, partition: PartitionId) -> bool {
        let word = &mut self.0[partition.index() / 64 % 4];
        let bit = 1 << (partition.index() % 64);

        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

impl Replication {
    /// Prefetches the state that requests for these slots use.
    pub fn prefetch_slots(&self, slots: impl Iterator<Item = u16> + Clone, writes: bool) {
        let mut seen = SeenPartitions::default();
        let partitions = slots.filter_map(move |slot| {
            let (number, partition) = self.of_slot(slot)?;
            seen.insert(number).then_some(partition)
        });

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
