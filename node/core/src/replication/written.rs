//! Tracks the partitions that a client has written to, so that `WAIT` knows which replicas to wait for.

use dcache_protocol::PartitionId;

/// A bitmap of the partitions that a client has written to.
#[derive(Clone, Debug, Default)]
pub(crate) struct WrittenPartitions(Vec<u64>);

impl WrittenPartitions {
    #[inline]
    pub fn note(&mut self, partition: PartitionId) {
        let word = partition.index() / 64;
        let bit = partition.index() % 64;
        if word >= self.0.len() {
            self.0.resize(word + 1, 0);
        }

        self.0[word] |= 1 << bit;
    }

    pub fn iter(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let is_in = |number: &usize| self.0[number / 64] >> (number % 64) & 1 == 1;
        (0..self.0.len() * 64).filter(is_in).map(|number| PartitionId(number as u16))
    }
}
