//! Logs the existing keys that have become replicated, as the state machine's backfill requests them.

use super::apply::CHUNK_BYTES;
use super::write_log::Logging;
use super::{Partition, Replicator, walk};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::{BackfillChunk, Replica};
use dcache_engine::Engine;
use dcache_protocol::PartitionId;
use dcache_state::view::View;
use std::sync::atomic::Ordering::Relaxed;

impl Replicator<'_> {
    /// Advances the partition's backfill until the replicas or the time budget limit it.
    pub(super) fn backfill(&self, number: PartitionId, partition: &Partition, is_over: &dyn Fn() -> bool) {
        while let Some(chunk) = self.next_backfill_chunk(partition) {
            // The view is published after the state machines have been configured.
            let view = self.view();
            let request = view.metadata.table.get(number.index()).and_then(|config| config.backfill);
            if request != Some(chunk.request) || is_over() {
                return;
            }

            let Ok(next) = self.log_chunk(&view, number, partition, chunk) else { return };
            self.step(number, partition, |replica, _, _| replica.backfilled(chunk, next));
        }
    }

    fn next_backfill_chunk(&self, partition: &Partition) -> Option<BackfillChunk> {
        let chunk = partition.state.lock().replica.as_ref().and_then(Replica::backfill_chunk)?;

        // Full logs would push the replicas out of the in-sync set.
        let has_room = self.replication.log_bytes.load(Relaxed) < self.replication.log_bounds.bytes_max / 2;
        (has_room && self.has_invalidations()).then_some(chunk)
    }

    /// Logs one chunk, and returns the cursor of the next.
    fn log_chunk(
        &self,
        view: &View,
        number: PartitionId,
        partition: &Partition,
        chunk: BackfillChunk,
    ) -> Result<Option<u64>, NotServing> {
        let names = &view.metadata.backfilled_namespaces;
        if names.is_empty() || is_broken(Rule::ReplicasAreBackfilled) {
            return Ok(None);
        }

        let wanted = |database, key: &[u8]| {
            let id = view.namespace_of(database, key);
            self.replication.is_replicated(id) && names.contains(&view.namespace(id).name)
        };
        let cursor = chunk.cursor.unwrap_or_else(|| Engine::cursor_of(partition.slots.first.number()));
        let end = partition.slots.last.number() + 1;

        // Each value is one entry, because a replica's file could otherwise begin between its parts.
        let mut is_logged = true;
        let next =
            walk::in_parts_of(usize::MAX, self.engine, (cursor, end), CHUNK_BYTES, &wanted, &mut |is_dead, tagged| {
                if is_dead {
                    return;
                }

                let mut time = Default::default();
                let tagged = (tagged.0.or_time(self.engine.invalidations().newest_retired(), &mut time), tagged.1);
                is_logged &= self.replication.append(number, partition, None, None, Logging::Omitted, tagged).is_some();
            });

        if is_logged { Ok(next) } else { Err(NotServing) }
    }
}

/// The error for a chunk that must be logged again, because the partition accepts no writes at the moment.
struct NotServing;
