//! Makes primaries reject the writes that a full replica would have to store.
//!
//! A node that is out of memory for a namespace with protected keys reports that to all other nodes. They then answer
//! `-OOM` for that namespace in the partitions that it replicates. A report is repeated while it holds, and expires
//! otherwise, so a lost message or a failed node blocks nothing for long.
//!
//! Reports keep replicas in sync, but no key depends on them: `capacity.rs` handles the writes that arrive regardless.

use super::{Replication, Replicator, wire};
use dcache_cluster::capacity::write_limit;
use dcache_commands::{self as command, Command};
use dcache_engine::{Engine, NamespaceId};
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_state::view::View;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Interval at which a full node repeats its report.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The memory reports that this node has sent and received.
#[derive(Debug, Default)]
pub(super) struct Backpressure {
    own: Mutex<OwnReport>,
    full: RwLock<BTreeMap<(NodeId, NamespaceId), FullReplica>>,
    /// Whether `full` has entries. Requests read this instead of taking the lock.
    is_any_full: AtomicBool,
}

#[derive(Debug, Default)]
struct OwnReport {
    full: Vec<NamespaceId>,
    sent_at: Duration,
}

#[derive(Clone, Copy, Debug)]
struct FullReplica {
    reported_at: Duration,
    /// The namespace's size on this node at the last two reports. If it is smaller now, keys were deleted that the
    /// report may not reflect, so a write that follows a flush succeeds at once.
    local_bytes: [u64; 2],
}

impl Backpressure {
    /// Forgets the received reports, which a change of the namespaces has made obsolete.
    pub fn reset(&self) {
        self.full.write().clear();
        self.own.lock().sent_at = Duration::ZERO;
    }
}

impl Replication {
    /// Fails if the command may add data to a partition that has a replica on a full node. Call this once before a
    /// request, and not between the writes of a transaction or script.
    #[inline(always)]
    pub fn check_replica_memory(
        &self,
        engine: &Engine,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> Result<(), WireError> {
        match self.has_full_replicas() && command.may_allocate() {
            true => self.check_replicas_of_keys(engine, view, command, args, database),
            false => Ok(()),
        }
    }

    #[cold]
    fn check_replicas_of_keys(
        &self,
        engine: &Engine,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> Result<(), WireError> {
        command::keys_of(command, args).try_for_each(|key| self.check_replicas_of(engine, view, database, key))
    }

    /// Returns whether any other node has reported that it is full.
    #[inline]
    pub fn has_full_replicas(&self) -> bool {
        self.backpressure.is_any_full.load(Relaxed)
    }

    /// Fails if a node that replicates `key` has no memory left for its namespace.
    #[cold]
    pub fn check_replicas_of(&self, engine: &Engine, view: &View, database: u16, key: &[u8]) -> Result<(), WireError> {
        let namespace = view.namespace_of(database, key);
        let partition = view.partition_of(view.slot_in(database, key));
        let bytes = engine.namespace_bytes(namespace);

        let full = self.backpressure.full.read();
        for node in view.metadata.table[partition.index()].backups() {
            if let Some(replica) = full.get(&(node, namespace))
                && replica.local_bytes.iter().all(|before| bytes >= before - before / 128)
            {
                engine.count_refused(namespace);
                return Err(view.by_key().out_of_memory(database, key));
            }
        }
        Ok(())
    }
}

impl Replicator<'_> {
    /// Sends this node's report if it has changed or is due again. Returns whether any namespace is full.
    pub(super) fn report_memory(&self) -> bool {
        let view = self.view();
        let mut own = self.replication.backpressure.own.lock();
        let full: Vec<_> =
            view.namespaces().map(|(id, _)| id).filter(|id| self.is_full_for_replicas(&view, *id)).collect();
        if full.is_empty() && own.full.is_empty() {
            return false;
        }

        let now = self.now();
        let is_due = full != own.full || now >= own.sent_at + REPORT_INTERVAL;
        if is_due {
            let names: Vec<&str> = full.iter().map(|id| view.namespace(*id).name.as_str()).collect();
            for node in view.nodes().iter().filter(|node| node.is_up && node.id != view.me) {
                self.replication.queues.of(node.id).push(|out| wire::encode_memory_report(&names, out));
            }
            own.sent_at = now;
        }

        own.full = full;
        !own.full.is_empty()
    }

    fn is_full_for_replicas(&self, view: &View, namespace: NamespaceId) -> bool {
        if !view.has_replicas()
            || !view.namespace(namespace).protects_keys()
            || !self.replication.is_replicated(namespace)
        {
            return false;
        }

        let limit = write_limit(self.engine.limit_bytes());
        let overdrawn = self.engine.overdrawn_bytes(namespace);
        if overdrawn == 0 && self.committed_and_dead_bytes(namespace) <= limit {
            return false;
        }

        let dead_space = &self.replication.dead_space;
        dead_space.refresh(self.engine, self.config.clock, view);
        overdrawn > dead_space.bytes_of(namespace) || self.committed_bytes(namespace) > limit
    }

    /// Replaces the report of node `from` with the given namespaces.
    pub(super) fn receive_memory_report(&self, from: NodeId, names: &[String]) {
        let view = self.view();
        let reported_at = self.now();
        let backpressure = &self.replication.backpressure;
        let mut full = backpressure.full.write();

        for (id, spec) in view.namespaces() {
            let previous = full.remove(&(from, id));
            if names.contains(&spec.name) {
                let bytes = self.engine.namespace_bytes(id);
                let before = previous.map_or(bytes, |previous| previous.local_bytes[1]);
                full.insert((from, id), FullReplica { reported_at, local_bytes: [before, bytes] });
            }
        }

        backpressure.is_any_full.store(!full.is_empty(), Relaxed);
    }

    /// Expires and repeats reports. Returns `true` while any node is full.
    pub(super) fn maintain_backpressure(&self, compact_step: &dyn Fn() -> bool, is_over: &dyn Fn() -> bool) -> bool {
        let backpressure = &self.replication.backpressure;
        let now = self.now();

        if self.replication.has_full_replicas() {
            let mut full = backpressure.full.write();
            full.retain(|_, replica| now < replica.reported_at + self.lease.failure_timeout().lease());
            backpressure.is_any_full.store(!full.is_empty(), Relaxed);
        }

        if !self.replication.has_protected.load(Relaxed) {
            return self.replication.has_full_replicas();
        }
        let is_full = self.report_memory();

        // Repay an overdraft. A write compacts only its own namespace, and none may arrive.
        let engine = self.engine;
        while engine.used_bytes() > engine.limit_bytes()
            && self.replication.dead_space.total_bytes() > 0
            && compact_step()
        {
            if is_over() {
                return true;
            }
        }

        is_full || self.replication.has_full_replicas()
    }
}
