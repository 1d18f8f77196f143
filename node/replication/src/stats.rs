//! Replication statistics: each replica's lag in entries and in time, and a digest of a partition's data.

use super::Replicator;
use super::apply::CHUNK_BYTES;
use super::walk::walk;
use dcache_cluster::replication::{Replica, SyncState};
use dcache_engine::Engine;
use dcache_protocol::control::{LinkLag, ReplicaLag, ReplicationStats};
use dcache_protocol::operation::MoveProgress;
use dcache_protocol::{NodeId, PartitionId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Resolution of the replication lag measurement, and maximum number of checkpoints per partition.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(10);
const CHECKPOINTS_MAX: usize = 256;

/// Counters for the full syncs that this node has received.
#[derive(Debug, Default)]
pub(super) struct Syncs {
    compared: AtomicU64,
    copied: AtomicU64,
    /// Bytes of chunks received and inventories sent.
    pub bytes: AtomicU64,
}

impl Syncs {
    pub(super) fn count(&self, chunk: &[u8], is_last: bool) {
        self.bytes.fetch_add(chunk.len() as u64, Relaxed);
        let ended = if super::comparing::split(chunk).is_some() { &self.compared } else { &self.copied };
        ended.fetch_add(u64::from(is_last), Relaxed);
    }
}

/// Records the current time for the end of the log, and drops the checkpoints that all in-sync replicas have
/// acknowledged.
pub(super) fn add_checkpoint(checkpoints: &mut VecDeque<(Duration, u64)>, now: Duration, replica: &Replica) {
    let had = replica.lags().filter(|lag| lag.sync_state == SyncState::InSync).map(|lag| lag.unacknowledged).max();
    let reached = replica.last().seq - had.unwrap_or(0);
    while checkpoints.front().is_some_and(|(_, seq)| *seq <= reached) {
        checkpoints.pop_front();
    }
    let is_full = checkpoints.len() >= CHECKPOINTS_MAX;
    match checkpoints.back_mut() {
        Some((at, seq)) if is_full || now.saturating_sub(*at) < CHECKPOINT_INTERVAL => *seq = replica.last().seq,
        _ if reached < replica.last().seq => checkpoints.push_back((now, replica.last().seq)),
        _ => {}
    }
}

impl Replicator<'_> {
    /// Returns the progress of the partitions that are moving from this node to other nodes.
    pub fn move_progress(&self) -> Vec<MoveProgress> {
        let partitions = self.replication.partitions.get().into_iter().flat_map(|all| &all.list).enumerate();
        let moving = partitions.filter(|(_, partition)| {
            partition.is_moving.load(Relaxed) && partition.role.load(Relaxed) == super::PRIMARY
        });
        let progress = |(number, partition): (usize, &super::Partition)| MoveProgress {
            partition: number as u16,
            percent: partition.progress.load(Relaxed),
        };
        moving.map(progress).collect()
    }

    /// Returns the replica lag of the partitions that this node serves, and this node's promotion and sync counters.
    pub fn replication_stats(&self) -> ReplicationStats {
        let replication = self.replication;
        let view = self.view();
        let now = self.now();
        let mut links: BTreeMap<NodeId, LinkLag> = BTreeMap::new();
        let mut stats = ReplicationStats {
            taken_over: replication.taken_over.load(Relaxed),
            discarded: replication.discarded.load(Relaxed),
            overflowed: replication.queues.lost(),
            compared: replication.syncs.compared.load(Relaxed),
            copied: replication.syncs.copied.load(Relaxed),
            sync_bytes: replication.syncs.bytes.load(Relaxed),
            ..ReplicationStats::default()
        };
        let mut behind = Vec::new();
        let partitions = replication.partitions.get().into_iter().flat_map(|all| &all.list);
        for (number, partition) in partitions.enumerate() {
            let state = partition.state.lock();
            let Some(replica) = &state.replica else { continue };
            stats.log_bytes += replica.log_bytes();

            let is_in_sync = replica.configuration().in_sync.contains(&self.config.member());
            stats.out_of_memory += u64::from(!is_in_sync && state.reservations.has_declined());

            for lag in replica.lags() {
                let link = links.entry(lag.member.node).or_insert_with(|| LinkLag {
                    node: view.node(lag.member.node).map(|node| node.name.clone()).unwrap_or_default(),
                    ..LinkLag::default()
                });
                let in_sync = lag.sync_state == SyncState::InSync;
                let mut other = ReplicaLag {
                    partition: number as u16,
                    node: link.node.clone(),
                    in_sync,
                    entries: lag.unacknowledged,
                    lag_ms: 0,
                };
                if in_sync {
                    link.in_sync += 1;
                    link.entries += lag.unacknowledged;
                    let reached = replica.last().seq - lag.unacknowledged;
                    if let Some((at, _)) =
                        state.checkpoints.iter().find(|(_, seq)| lag.unacknowledged > 0 && *seq > reached)
                    {
                        other.lag_ms = now.saturating_sub(*at).as_millis() as u64;
                        link.lag_ms = link.lag_ms.max(other.lag_ms);
                    }
                } else {
                    link.building += 1;
                }
                if !in_sync || other.entries > 0 {
                    behind.push(other);
                }
            }
        }
        behind.sort_by_key(|other| (other.in_sync, Reverse(other.lag_ms), Reverse(other.entries)));
        behind.truncate(ReplicaLag::MAX);
        stats.behind = behind;
        stats.links = links.into_values().collect();
        stats
    }

    /// Returns a digest of this node's replicated data for a partition, for comparison with the other holders. Returns
    /// `None` if this node does not hold the partition or its data is incomplete.
    pub fn digest(&self, number: PartitionId) -> Option<u64> {
        let partition = self.replication.of(number)?;
        let _order = partition.order.lock();
        if !partition.state.lock().replica.as_ref().is_some_and(Replica::has_data) {
            return None;
        }

        let mut digest = 0u64;
        let end = partition.slots.last.number() + 1;
        let mut next = Some(Engine::cursor_of(partition.slots.first.number()));
        while let Some(cursor) = next {
            let view = self.view();
            let wanted = |database, key: &[u8]| self.replication.is_replicated(view.namespace_of(database, key));
            next = walk(self.engine, cursor, end, CHUNK_BYTES, &wanted, &mut |_, (tags, effect)| {
                let mut hasher = DefaultHasher::new();
                effect.hash(&mut hasher);
                // Hash only the tags, because each node refreshes invalidation times independently.
                for tag in tags.hashes() {
                    tag.low().hash(&mut hasher);
                }
                digest ^= hasher.finish();
            });
        }

        Some(digest)
    }
}
