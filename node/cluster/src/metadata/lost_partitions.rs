//! Counts the partitions that restart empty because no node has their data any more.
//!
//! No node can count the keys that were only in the memory of a dead process, or in a missing file. The cluster counts
//! the partitions instead.

use super::{Command, Metadata};
use crate::disk_recovery::Shortfall;
use crate::events::NewEvent;
use crate::failover::Configuration;
use dcache_protocol::control::{EventKind, Severity};
use dcache_protocol::level::INCIDENTS;
use serde::{Deserialize, Serialize};

/// The number of partition losses since the cluster was formed, and the time of the latest one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LostPartitions {
    /// The number of times that a partition restarted empty.
    pub count: u64,
    /// The time of the latest loss, in milliseconds since the Unix epoch.
    pub last_unix_ms: u64,
}

impl Metadata {
    /// Returns the generation of each partition if `command` can make partitions restart empty, and nothing otherwise.
    pub(super) fn generations_before(&self, command: &Command) -> Vec<u64> {
        use Command::{Expire, ExpireAll, RecoverFromDisk, Register, RemoveNode};
        let may_reset = matches!(
            command,
            Register { .. } | Expire { .. } | ExpireAll { .. } | RecoverFromDisk { .. } | RemoveNode { .. }
        );
        if may_reset && self.level >= INCIDENTS {
            self.table.iter().map(|it| it.generation).collect()
        } else {
            Vec::new()
        }
    }

    /// Counts the partitions that `command` has emptied. `before` is the result of [`Metadata::generations_before`].
    pub(super) fn count_lost_partitions(&mut self, command: &Command, mut before: Vec<u64>, at_unix_ms: u64) {
        if let Command::RecoverFromDisk { recoveries } = command {
            // A flushed partition had no keys to lose. Set its entry in `before` to 0, which is not counted below.
            for recovery in recoveries {
                if recovery.shortfall == Some(Shortfall::Flushed)
                    && let Some(generation) = before.get_mut(recovery.partition.index())
                {
                    *generation = 0;
                }
            }
        }

        let is_lost = |(before, now): &(u64, &Configuration)| *before > 0 && now.generation > *before;
        let count = before.into_iter().zip(self.table.iter()).filter(is_lost).count() as u64;
        if count == 0 {
            return;
        }

        let total = self.lost_partitions.map_or(0, |lost| lost.count) + count;
        self.lost_partitions = Some(LostPartitions { count: total, last_unix_ms: at_unix_ms });

        // A recovery has its own events, which give the reason.
        if !matches!(command, Command::RecoverFromDisk { .. }) {
            let detail = "all nodes that held them have restarted or were removed".into();
            let event = NewEvent::of_node(EventKind::BegunEmpty, "");
            self.events.record(at_unix_ms, NewEvent { level: Severity::Critical, node: None, count, detail, ..event });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};
    use dcache_protocol::NodeId;

    #[test]
    fn restart_of_the_only_holder_is_counted() {
        // No replica is in sync yet.
        let mut metadata = cluster(3);
        let count = metadata.partitions_of(NodeId(1)).count() as u64;
        metadata.apply(&Command::Register { node: node(4, 1) }, 5).expect("a new node");
        assert_eq!(metadata.lost_partitions, None);
        metadata.apply(&Command::Register { node: node(1, 2) }, 7).expect("a new process");
        assert_eq!(metadata.lost_partitions, Some(LostPartitions { count, last_unix_ms: 7 }));
    }
}
