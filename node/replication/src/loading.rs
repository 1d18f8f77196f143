//! Loads snapshot files of format 1 into a private node, so that the caller can read the final value of each key.
//!
//! The node is standalone and never evicts, and its clock is frozen at a time before any expiry. Keys are therefore
//! returned with their expiry times, and the caller decides which of them have expired. Chunks have the format written
//! by [`Replicator::save_on`]. The caller reads the files.

use super::Replicator;
use super::apply::Applier;
use super::effect;
use dcache_protocol::PartitionId;

impl Replicator<'_> {
    /// Loads a chunk. Returns `false` if the data did not fit in memory.
    pub fn load(&self, number: PartitionId, chunk: &[u8]) -> bool {
        let view = self.view();
        let Some(partition) = self.replication.of(number) else { return false };

        let now_ms = self.unix_ms();
        let mut applier = Applier::new(self.engine, &view, now_ms, partition, self.config.id);

        let mut has_capacity = true;
        for tagged in effect::decode_with_undo(chunk) {
            has_capacity &= applier.apply(tagged);
        }
        has_capacity
    }
}
