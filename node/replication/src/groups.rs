//! Keeps the writes of an atomic request together if they are all in one partition, without waiting for replicas.
//!
//! While a request has a [`Group`] open, the partition's new log entries are held back. They are then sent in one
//! message, so a promoted replica has all of them or none. Groups that overlap in time are sent together.
//!
//! An open group delays everything else in its partition, so its request must not wait for another. A request that has
//! to, or that is refused a group, logs its undo data instead (`undo.rs`).

use super::Replication;
use dcache_protocol::PartitionId;

/// Number of held entries from which no further request joins them. Otherwise, requests that keep overlapping would
/// stop the partition's replication.
const HELD_ENTRIES_MAX: u64 = 256;

/// One request's hold on a partition's log. It must be passed to [`Replication::close_group`].
#[derive(Debug)]
#[must_use]
pub struct Group {
    /// The partition whose log has the group.
    pub partition: PartitionId,
    /// The partition count when the group was opened, or 0 outside a cluster.
    partitions: u16,
}

impl Replication {
    /// Opens a group. Returns `None` if other groups have held back too many entries.
    #[inline]
    pub fn open_group(&self, number: PartitionId) -> Option<Group> {
        let table = self.partitions.get();
        let group = Group { partition: number, partitions: table.map_or(0, |table| table.count()) };
        let Some(partition) = table.and_then(|table| table.list.get(number.index())) else { return Some(group) };

        let mut state = partition.state.lock();
        if let Some(replica) = state.replica.as_mut() {
            if replica.held_back() >= HELD_ENTRIES_MAX {
                return None;
            }
            replica.open_group();
        }

        state.open_groups += 1;
        Some(group)
    }

    /// Closes a group. The last one to close releases the held entries.
    #[inline]
    pub fn close_group(&self, group: Group) {
        let table = self.partitions.with_count(group.partitions);
        let Some(partition) = table.and_then(|table| table.list.get(group.partition.index())) else { return };

        let mut state = partition.state.lock();
        state.open_groups -= 1;
        let is_last = state.open_groups == 0;
        let Some(replica) = state.replica.as_mut().filter(|_| is_last) else { return };

        let has_entries = replica.held_back() > 0;
        replica.close_group();
        drop(state);

        if has_entries {
            partition.raise(&partition.is_busy);
            self.note_changed(group.partition, partition);
        }
    }
}
