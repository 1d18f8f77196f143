//! Node statistics: totals, latencies, and usage per namespace and per partition.

use super::Node;
use super::policies::policy_choice;
use dcache_commands as command;
use dcache_protocol::Slot;
use dcache_protocol::control::{CommandSummary, NamespaceStats, NodeReport, Traffic};
use dcache_protocol::history::HistorySample;
use dcache_state::clients;
use dcache_state::monitoring::history::CounterTotals;
use dcache_state::monitoring::jobs::Jobs;
use dcache_state::monitoring::lost_keys::LostKeyCounters;
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::stats;
use dcache_state::monitoring::stats::Latencies;
use std::collections::BTreeMap;
use std::sync::Arc;

/// This node's per-partition stats. Each vector is indexed by partition number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionStats {
    /// Number of requests served.
    pub ops: Vec<u64>,
    /// Number of entries.
    pub items: Vec<u64>,
    /// Memory used by entries.
    pub memory_bytes: Vec<u64>,
    /// The estimated part of `memory_bytes` that belongs to unreplicated namespaces.
    pub uncopied_bytes: Vec<u64>,
    /// Requests per second over the last minute, or since startup if that is shorter.
    pub ops_a_second: Vec<u64>,
}

impl Node {
    /// Returns the counters of lost keys.
    pub fn lost_keys(&self) -> &Arc<LostKeyCounters> {
        &self.stats.lost_keys
    }

    /// Returns the record of background jobs.
    pub fn jobs(&self) -> &Jobs {
        &self.stats.jobs
    }

    /// Returns this node's metrics for each of the recent seconds.
    pub fn history_samples(&self) -> Vec<HistorySample> {
        self.history.lock().samples(self.now())
    }

    /// Returns this node's stats for the control API.
    pub fn report(&self, resident_bytes: u64, buffer_bytes: u64) -> NodeReport {
        self.process().set_process_memory(resident_bytes, buffer_bytes);
        let view = self.view();
        // Do not move this into the struct literal below. The guard would live until the end of the literal, and
        // `command_stats` takes the same lock.
        let (latency, windows) = {
            let history = self.history.lock();
            (history.latencies_of_all().report(), history.windows())
        };
        let forwarded = self.history.lock().forwarded_latencies().report();

        NodeReport {
            id: self.config.id,
            incarnation: self.config.incarnation,
            name: view.my_node().map(|node| node.name.clone()).unwrap_or_default(),
            at_unix_ms: self.wall_ms(),
            clock_ahead_ms: self.time.wall_ahead_ms(),
            uptime_ms: clients::millis(self.uptime()),
            epoch: view.epoch(),
            insecure: false,
            config_warnings: Vec::new(),
            log_stopped: None,
            memory_used_bytes: self.engine().used_bytes(),
            memory_limit_bytes: self.engine().limit_bytes(),
            resident_bytes,
            items: if view.has_replicas() { self.partition_stats().items.iter().sum() } else { self.items() },
            connections: self.clients.count() as u64,
            connections_total: self.clients.total(),
            connections_rejected: self.clients.rejected(),
            buffer_bytes,
            traffic: self.traffic(),
            latency,
            commands: self.command_stats(),
            namespaces: self.namespace_stats(),
            replication: self.replicator().replication_stats(),
            lost_keys: self.lost_keys().totals(),
            last_loss_unix_ms: self.lost_keys().last_loss(),
            jobs: self.jobs().statuses(),
            source_heartbeats: Vec::new(),
            remote_scripts: self.scripts.remote_calls.report(self.now()),
            // The caller fills in the fields that depend on I/O.
            connections_cut: 0,
            links: Default::default(),
            server_certificate: None,
            host: Default::default(),
            disk: None,
            moves: self.replicator().move_progress(),
            windows,
            forwarded_latency: (forwarded.count > 0).then_some(forwarded),
        }
    }

    /// Returns the totals since startup. Key stats cover the keys held by this node, whichever node received the
    /// request. Command and byte counts cover the clients connected to this node.
    pub fn traffic(&self) -> Traffic {
        let workers = self.stats.totals();
        let mut traffic = Traffic {
            commands: workers.commands,
            errors: workers.errors,
            bytes_in: workers.bytes_in,
            bytes_out: workers.bytes_out,
            forwarded: workers.forwarded,
            forward_errors: workers.forward_errors,
            round_trips: workers.round_trips,
            round_retries: workers.round_retries,
            served_for_peers: workers.served_for_peers,
            replica_reads: workers.replica_reads,
            ..Traffic::default()
        };
        for stats in self.engine().stats() {
            traffic.gets += stats.hits + stats.misses;
            traffic.sets += stats.sets;
            traffic.deletes += stats.deletes;
            traffic.hits += stats.hits;
            traffic.misses += stats.misses;
            traffic.evictions += stats.evictions;
            traffic.expirations += stats.expirations;
        }
        traffic
    }

    /// Returns the stats of each command that has been called, most frequent first. Latencies cover the last ten
    /// seconds.
    pub fn command_stats(&self) -> Vec<CommandSummary> {
        let history = self.history.lock();
        let totals = command::COMMANDS.iter().zip(self.stats.commands());
        let mut stats: Vec<CommandSummary> = totals
            .filter(|(_, totals)| totals.received() > 0)
            .map(|(command, totals)| CommandSummary {
                name: command.name.into(),
                calls: totals.received(),
                errors: totals.errors(),
                latency: history.latencies(usize::from(command.id)).report(),
            })
            .collect();
        stats.sort_by(|a, b| b.calls.cmp(&a.calls).then_with(|| a.name.cmp(&b.name)));
        stats
    }

    /// Returns the stats of each namespace, starting with the default namespace.
    pub fn namespace_stats(&self) -> Vec<NamespaceStats> {
        let view = self.view();
        let by_id = self.engine().stats();
        let node = view.my_node().map(|node| node.name.clone()).unwrap_or_default();
        let stats = view.namespaces().map(|(id, spec)| {
            let mut stats = NamespaceStats {
                name: spec.name.clone(),
                eviction: spec.eviction,
                memory_max_bytes: spec.memory_max_bytes,
                memory_min_bytes: spec.memory_min_bytes,
                ..NamespaceStats::default()
            };
            if let Some(engine) = by_id.get(usize::from(id.0)) {
                stats.items = engine.items;
                stats.stored_bytes = engine.stored_bytes;
                stats.memory_used_bytes = engine.bytes;
                stats.protected_bytes = engine.protected_bytes;
                stats.hits = engine.hits;
                stats.misses = engine.misses;
                stats.sets = engine.sets;
                stats.deletes = engine.deletes;
                stats.evictions = engine.evictions;
                stats.expirations = engine.expirations;
                stats.refused = engine.refused;
                stats.invalidations = engine.invalidations;
                stats.stale_hits = engine.stale_hits;
                stats.leases = engine.leases;
            }
            stats.data_bytes = match spec.evict {
                dcache_protocol::EvictionScope::All => self.engine().data_bytes(id),
                _ => stats.protected_bytes,
            };
            if spec.protects_keys() {
                stats.reclaimable_bytes = self.engine().dead_bytes(id);
            }

            let counters = by_id.get(usize::from(id.0)).copied().unwrap_or_default();
            stats.compression = super::compression::stats_of(spec.compress, &counters);
            let choice = self.engine().choice(id);
            stats.chosen = choice.map(|choice| policy_choice(&node, choice)).into_iter().collect();
            stats
        });
        stats.collect()
    }

    /// Returns the number of error replies since startup, by error code.
    pub fn errors_by_kind(&self) -> BTreeMap<Box<str>, u64> {
        self.stats.errors()
    }

    /// Returns the total time that requests from this node's clients have spent in each stage since startup.
    pub fn stages(&self) -> Stages {
        self.stats.stages()
    }

    /// Returns the name, totals and latency histogram of each command that has run since startup.
    pub fn latencies_by_command(&self) -> Vec<(&'static str, stats::CommandTotals, Latencies)> {
        let of = |command: &'static command::Command| {
            let id = usize::from(command.id);
            Some((command.name, self.stats.command(id), self.stats.latencies(id)?))
        };
        command::COMMANDS.iter().filter_map(of).collect()
    }

    /// Returns the requests, entries and bytes of each partition. Entries and bytes are zero for partitions of which
    /// this node is not the primary.
    pub fn partition_stats(&self) -> PartitionStats {
        let view = self.view();
        let partitions = usize::from(view.metadata.partitions);
        let mut stats = PartitionStats {
            ops: self.stats.partition_ops(partitions),
            items: vec![0; partitions],
            memory_bytes: vec![0; partitions],
            uncopied_bytes: Vec::new(),
            ops_a_second: Vec::new(),
        };

        for (slot, items, bytes) in self.engine().slot_stats() {
            if let Some(slot) = Slot::new(slot).filter(|slot| view.is_mine(*slot)) {
                let partition = view.partition_of(slot).index();
                stats.items[partition] += items;
                stats.memory_bytes[partition] += bytes;
            }
        }

        let mut all = 0;
        let mut uncopied = 0;
        for (id, of) in self.engine().stats().iter().enumerate() {
            all += of.bytes;
            uncopied += of.bytes * u64::from(!self.replication.is_replicated(dcache_engine::NamespaceId(id as u8)));
        }
        let part = |bytes: &u64| (u128::from(*bytes) * u128::from(uncopied) / u128::from(all.max(1))) as u64;
        stats.uncopied_bytes = stats.memory_bytes.iter().map(part).collect();

        stats.ops_a_second = self.history.lock().ops_a_second(self.now(), &stats.ops);
        stats
    }

    /// Returns the number of entries held, including replicas and entries in lost slots that have not been dropped yet.
    pub fn items(&self) -> u64 {
        self.engine().stats().iter().map(|stats| stats.items).sum()
    }

    pub(super) fn totals(&self) -> CounterTotals {
        let traffic = self.traffic();
        CounterTotals {
            commands: traffic.commands,
            forwarded: traffic.forwarded,
            served_for_peers: traffic.served_for_peers,
            errors: traffic.errors,
            hits: traffic.hits,
            misses: traffic.misses,
            evictions: traffic.evictions,
            expirations: traffic.expirations,
            bytes_in: traffic.bytes_in,
            bytes_out: traffic.bytes_out,
        }
    }
}
