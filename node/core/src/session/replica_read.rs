//! Serves reads in eventual namespaces from the local replica, or from one in this node's zone (`gateway/zone.rs`).
//!
//! Clients read their own writes: after a write through this node, its slot is read at the primary until the local
//! replica is known to have that write. This holds for all connections to this node, so it covers connection pools.

use super::request::{Executed, Request};
use crate::gateway::PendingReply;
use crate::gateway::zone::ZoneReader;
use crate::handlers::ClientState;
use crate::handlers::run::RunMode;
use crate::route::Route;
use dcache_commands::{self as command, Command, InternalFlags, Routing};
use dcache_protocol::PartitionId;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::monitoring::stats::CommandOutcome;
use std::cell::LazyCell;
use std::time::Duration;

impl Request<'_> {
    /// Serves or forwards a read of other nodes' keys, using replicas. Returns `None` if it must follow `route` instead.
    #[inline(never)]
    pub(super) fn read_nearby(
        &self,
        command: &'static Command,
        route: Route<'_>,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Option<Executed> {
        if !command.is_read() {
            return None;
        }
        let executed = match self.zone_reader(command, state) {
            Some(reader) => self.read_in_zone(&reader, command, route, state, out),
            None if matches!(route, Route::Remote(_)) => self
                .replica_read_partition(command, state)
                .filter(|partition| self.read_from_replica(command, state, *partition, out))
                .map(|_| Executed::Replied { command, outcome: CommandOutcome::Replied }),
            None => None,
        };
        if executed.is_none() {
            let keys = command::keys_of(command, self.args);
            self.node.count_cross_zone_reads(self.view, self.worker, (state.context.database, keys));
        }
        executed
    }

    fn zone_reader(&self, command: &'static Command, state: &ClientState) -> Option<ZoneReader<'_>> {
        // If a replica fails, the primary gets the request next.
        if command.draws_with_repetition(self.args) {
            return None;
        }

        ZoneReader::new(
            self.node,
            self.view,
            state,
            command,
            (state.context.database, command::keys_of(command, self.args)),
        )
    }

    fn read_in_zone(
        &self,
        reader: &ZoneReader<'_>,
        command: &'static Command,
        route: Route<'_>,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> Option<Executed> {
        let pending_reply = match (reader.source(command, self.args), route, command.routing) {
            (Some(source), ..) if source.node == self.view.me => {
                let read = self.invocation(command, state, RunMode::Unowned);
                let has_run = self.node.read_replicas(&read, source.max_lag, state, out);
                return has_run.then_some(Executed::Replied { command, outcome: CommandOutcome::Replied });
            }
            (Some(_), Route::Remote(primary), _) => {
                PendingReply::whole(self.origin(command, state), primary, self.args)
            }
            (.., Routing::Split(merge)) => reader.split(self.origin(command, state), merge, self.args)?,
            _ => return None,
        };
        Some(Executed::Forwarded(Box::new(reader.divert(pending_reply))))
    }

    /// Returns the partition whose local replica may serve this request, subject to a freshness check. The request must
    /// be a read of one partition in eventual namespaces, and either the namespaces or the client must allow replica
    /// reads.
    pub(super) fn replica_read_partition(&self, command: &'static Command, state: &ClientState) -> Option<PartitionId> {
        let replication = self.node.replication();
        let may_be = state.reads_replicas || replication.allows_replica_reads();
        let place = self.place(command, state).filter(|_| may_be && command.is_read() && self.view.has_replicas())?;
        let partition = self.view.partition_of(place.slot);
        let is_zone_read = LazyCell::new(|| self.zone_reader(command, state).is_some());
        let may_be = |key: &[u8]| {
            let namespace = self.view.namespace_of(state.context.database, key);
            self.view.partition_of(self.view.slot_in(state.context.database, key)) == partition
                && replication.may_read_replicas(namespace, state.reads_replicas)
                && (!replication.reads_in_zone(namespace) || *is_zone_read)
        };
        (self.view.is_replicated(partition) && command::keys_of(command, self.args).all(may_be)).then_some(partition)
    }

    /// Serves the read from the local replica. Returns `false`, and writes nothing, if the replica is too stale, may
    /// lack one of the client's writes or hold a part of a transaction, or the read fails, would block or has a cursor.
    pub(super) fn read_from_replica(
        &self,
        command: &'static Command,
        state: &mut ClientState,
        partition: PartitionId,
        out: &mut ReplyBuffer,
    ) -> bool {
        if command.internal_flags.has(InternalFlags::SCANS_COLLECTION) {
            return false;
        }

        let bound =
            |key: &[u8]| self.view.namespace(self.view.namespace_of(state.context.database, key)).max_staleness();
        let max_lag = command::keys_of(command, self.args).map(bound).min().unwrap_or_default();
        let is_fresh = || self.node.replicator().is_fresh(partition, max_lag, self.started);
        let written_until = state.order.as_ref().map_or(Some(Duration::ZERO), |order| order.written_until());
        let has_writes = |until| {
            command::keys_of(command, self.args).all(|key| {
                self.node.replication().has_forwarded_writes(
                    partition,
                    self.view.slot_in(state.context.database, key),
                    until,
                )
            })
        };
        // Check freshness first, because that keeps the polling active.
        if !is_fresh() || state.needs_primary() || !written_until.is_some_and(has_writes) {
            return false;
        }

        let Some(version) = self.node.replication().replica_version(partition) else { return false };
        let start = out.len();
        let result = self.invocation(command, state, RunMode::Unowned).run(state, out);
        // Only the primary can wake a blocked client.
        let would_block = state.waits_for.take().is_some();
        let is_unchanged = self.node.replication().replica_version(partition) == Some(version);
        // Check freshness again, because the replica may have been cleared during the read.
        let is_valid = is_unchanged && is_fresh() && self.node.replication().is_numbered_as(self.view);
        if result.is_ok() && !would_block && is_valid {
            self.stats.replica_reads.add(1);
            return true;
        }
        out.truncate(start);
        false
    }
}
