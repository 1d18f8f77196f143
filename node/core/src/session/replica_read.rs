//! Serves reads in eventual namespaces from the local replica.
//!
//! Clients read their own writes: after a write through this node, its slot is read at the primary until the local
//! replica is known to have that write. This holds for all connections to this node, so it covers connection pools.

use super::request::Request;
use crate::command::{self, Command};
use crate::handlers::ClientState;
use dcache_protocol::PartitionId;
use std::time::Duration;

impl Request<'_> {
    /// Returns the partition whose local replica may serve this request, subject to a freshness check. The request must
    /// be a read of one partition in eventual namespaces, and either the namespaces or the client must allow replica
    /// reads.
    pub(super) fn replica_read_partition(&self, command: &'static Command, state: &ClientState) -> Option<PartitionId> {
        let replication = self.node.replication();
        let may_be = state.reads_replicas || replication.allows_replica_reads();
        let place = self.place(command, state).filter(|_| may_be && command.is_read() && self.view.has_replicas())?;
        let partition = self.view.partition_of(place.slot);
        let may_be = |key: &[u8]| {
            let namespace = self.view.namespace_of(state.database, key);
            self.view.partition_of(self.view.slot_in(state.database, key)) == partition
                && replication.may_read_replicas(namespace, state.reads_replicas)
        };
        (self.view.is_replicated(partition) && command::keys_of(command, self.args).all(may_be)).then_some(partition)
    }

    /// Serves the read from the local replica. Returns `false`, and writes nothing, if the replica is too stale, may
    /// lack one of the client's writes, or the read fails.
    pub(super) fn read_from_replica(
        &self,
        command: &'static Command,
        state: &mut ClientState,
        partition: PartitionId,
        out: &mut Vec<u8>,
    ) -> bool {
        let bound = |key: &[u8]| self.view.namespace(self.view.namespace_of(state.database, key)).max_staleness();
        let max_lag = command::keys_of(command, self.args).map(bound).min().unwrap_or_default();
        let is_fresh = || self.node.is_fresh(partition, max_lag, self.started);
        let written_until = state.order.as_ref().map_or(Some(Duration::ZERO), |order| order.written_until());
        let has_writes = |until| {
            command::keys_of(command, self.args)
                .all(|key| self.node.has_forwarded_writes(partition, self.view.slot_in(state.database, key), until))
        };
        // Check freshness first, because that keeps the polling active.
        if !is_fresh() || !written_until.is_some_and(has_writes) {
            return false;
        }
        let start = out.len();
        // Check freshness again afterwards, because the replica may have been cleared during the read.
        if self.invocation(command, state).run_unguarded(state, out).is_ok() && is_fresh() {
            self.stats.replica_reads.add(1);
            return true;
        }
        out.truncate(start);
        false
    }
}
