//! Loads snapshot files into a private node, so that the caller can read their contents with ordinary commands.
//!
//! The node is standalone and never evicts, and its clock is frozen at a time before any expiry. Keys are therefore
//! returned with their expiry times, and the caller decides which of them have expired. Chunks have the format written
//! by [`Replicator::save_on`]. The caller reads the files.

use super::Replicator;
use super::apply::Applier;
use super::effect;
use dcache_engine::Tags;
use dcache_protocol::PartitionId;

impl Replicator<'_> {
    /// Loads a chunk. If `only` is set, keys in other namespaces are skipped. Returns `false` if the data did not fit
    /// in memory.
    pub fn load(&self, number: PartitionId, chunk: &[u8], only: Option<&str>) -> bool {
        let view = self.view();
        let Some(partition) = self.replication.of(number) else { return false };

        let now_ms = self.unix_ms();
        let mut applier = Applier::new(self.engine, &view, now_ms, partition, self.config.id);
        let is_wanted = |(database, _, key): (u16, u16, &[u8])| {
            only.is_none_or(|only| view.namespace(view.namespace_of(database, key)).name == only)
        };

        let mut has_capacity = true;
        for (tags, effect) in effect::decode_with_undo(chunk) {
            if effect.place().is_none_or(is_wanted) {
                has_capacity &= applier.apply((tags, effect));
            }
        }
        has_capacity
    }

    /// Removes all of a partition's entries.
    pub fn unload(&self, number: PartitionId) {
        if let Some(partition) = self.replication.of(number) {
            partition.stagings.lock().clear();
            self.drop_everything(partition, false);
        }
    }

    /// Returns whether a key's payload must be marked to keep its class. See [`dcache_keyspace::dump`].
    pub fn needs_mark(&self, database: u16, key: &[u8]) -> bool {
        let view = self.view();
        let database = view.database(database);
        let mut guard = self.engine.lock(view.slot_in(database, key).number());
        guard.peek(database, key, self.unix_ms()).is_some_and(|entry| dcache_keyspace::dump::needs_mark(&entry))
    }

    /// Returns the hashes of a key's tags, in the form that [`dcache_keyspace::dump`] accepts.
    pub fn tags_of(&self, database: u16, key: &[u8]) -> Vec<u64> {
        Tags::of_entry(&self.encoded_tags(database, key)).hashes().map(|hash| hash.0).collect()
    }

    /// Returns the client flags of a memcached item, or 0 for any other key.
    pub fn flags_of(&self, database: u16, key: &[u8]) -> u32 {
        Tags::of_entry(&self.encoded_tags(database, key)).item().unwrap_or_default().flags
    }

    fn encoded_tags(&self, database: u16, key: &[u8]) -> Vec<u8> {
        let view = self.view();
        let database = view.database(database);
        let slot = view.slot_in(database, key).number();
        self.engine.lock(slot).tags(database, key, self.unix_ms())
    }
}
