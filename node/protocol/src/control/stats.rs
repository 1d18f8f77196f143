//! Control API bodies for node and namespace statistics: counters since the node started, and recent rates.

mod jobs;
mod key_counts;
mod lost_keys;

pub use jobs::*;
pub use key_counts::*;
pub use lost_keys::*;

use super::*;
use crate::compression::CompressionStats;

/// One node's statistics, returned by `GET /v1/report` on that node. Kind `NodeReport`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// The node's ID.
    pub id: NodeId,
    /// The incarnation of the reporting process, or 0 if the node does not report it.
    pub incarnation: Incarnation,
    /// The node's name.
    pub name: String,
    /// Time of the report by the cluster's clock, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The offset of the node's wall clock from the cluster's clock, in milliseconds. Negative if the node is behind.
    pub clock_ahead_ms: i64,
    /// Time since the node started, in milliseconds.
    pub uptime_ms: u64,
    /// Whether the node was started with `--insecure`.
    pub insecure: bool,
    /// Problems with the node's flags, environment or configuration file, such as a setting that has no effect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub config_warnings: Vec<String>,
    /// The latest metadata epoch that the node has applied.
    pub epoch: Epoch,
    /// The reason why the node's metadata log stopped, such as a full disk. The node keeps serving but does not vote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_stopped: Option<String>,
    /// Cache memory in use.
    pub memory_used_bytes: u64,
    /// The cache memory limit.
    pub memory_limit_bytes: u64,
    /// The resident set size of the process.
    pub resident_bytes: u64,
    /// The number of entries that the node serves as primary. Replicas are not counted.
    pub items: u64,
    /// The number of open client connections.
    pub connections: u64,
    /// Client connections accepted since the node started.
    pub connections_total: u64,
    /// Client connections rejected since the node started.
    pub connections_rejected: u64,
    /// Clients disconnected because they did not read their replies or stalled during a large request.
    pub connections_cut: u64,
    /// Memory currently held by client buffers.
    pub buffer_bytes: u64,
    /// Request and byte counters.
    pub traffic: Traffic,
    /// Request latency over the last 10 seconds.
    pub latency: Latency,
    /// Statistics for each command that has been called, most frequent first.
    pub commands: Vec<CommandSummary>,
    /// Statistics for each namespace.
    pub namespaces: Vec<NamespaceStats>,
    /// Replication statistics.
    pub replication: ReplicationStats,
    /// The encryption state of the node's peer connections.
    pub links: LinkStats,
    /// The certificate that the node presents to clients, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_certificate: Option<crate::tls::ServerCertificate>,
    /// Statistics of the node's host.
    pub host: HostStats,
    /// Persistence statistics, or `None` if the node is not configured to persist any keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskStats>,
    /// Keys lost since the node started.
    pub lost_keys: LostKeys,
    /// Time at which the node last reported lost keys in its log, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_loss_unix_ms: Option<u64>,
    /// The status of the node's background jobs.
    pub jobs: Vec<JobStatus>,
    /// The latest heartbeats that the followers of sources have sent to this node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub source_heartbeats: Vec<crate::source::ReceivedHeartbeat>,
    /// The scripts that have recently used keys on other nodes, by key prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remote_scripts: Vec<RemoteScripts>,
    /// Progress of this node's primary partitions that are being moved to other nodes.
    pub moves: Vec<MoveProgress>,
    /// Recent rates for the windows `now` (the last 5 s), `1m`, `1h` and `24h`. Except for `now`, a window longer than
    /// the uptime is omitted.
    pub windows: Vec<Window>,
    /// The time taken to serve requests from other nodes over the last 10 seconds, if there were any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_latency: Option<Latency>,
}

impl NodeReport {
    /// Returns the latency of the node's own clients or, if they were idle, of the requests forwarded to it.
    pub fn recent_latency(&self) -> Option<&Latency> {
        if self.latency.count > 0 { Some(&self.latency) } else { self.forwarded_latency.as_ref() }
    }
}

/// The runs of scripts that used keys on other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RemoteScripts {
    /// The first word and colon that all declared keys share, or empty if there is none.
    pub prefix: String,
    /// Number of runs.
    pub runs: u64,
    /// Number of calls to other nodes in those runs.
    pub calls: u64,
}

/// Statistics of the machine that a node runs on. A field is `None` if the OS does not report it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HostStats {
    /// The amount of the node's memory that is swapped out.
    pub swapped_bytes: Option<u64>,
    /// The fraction of CPU time stolen by the hypervisor, measured between the last two reports that were at least a
    /// minute apart.
    pub stolen_share: Option<f64>,
    /// Free space on the disk that holds the data directory.
    pub disk_free_bytes: Option<u64>,
    /// Space that must stay free on the data directory's disk for the metadata log.
    pub disk_reserve_bytes: Option<u64>,
}

/// Statistics of the keys persisted on a node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DiskStats {
    /// The number of partitions that have a file.
    pub partitions: u64,
    /// The total size of the partition files.
    pub bytes: u64,
    /// The age of the oldest file, in milliseconds.
    pub oldest_ms: u64,
    /// The number of partitions loaded from disk since the process started.
    pub partitions_read: u64,
    /// The total size of the files loaded since the process started.
    pub bytes_read: u64,
    /// Bytes written since the node started.
    pub bytes_written: u64,
    /// Disk errors since the node started.
    pub errors: u64,
    /// The reason why the node neither reads nor writes its files: they are encrypted with a key that it was not given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locked: Option<String>,
    /// The size of the write log since its last checkpoint, if the node has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_bytes: Option<u64>,
    /// The time since the write log was last synced, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_synced_ms: Option<u64>,
    /// Whether the node has yet to save or delete keys after a change of their persistence.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pending: bool,
    /// The reason why the node refuses logged writes, if it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_failure: Option<String>,
}

/// Request and byte counters, as totals since the node started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Traffic {
    /// Commands received from clients. Each is counted at the node that the client sent it to.
    pub commands: u64,
    /// Client commands that received an error reply.
    pub errors: u64,
    /// Key lookups: the sum of `hits` and `misses`.
    pub gets: u64,
    /// Entries written.
    pub sets: u64,
    /// Entries deleted.
    pub deletes: u64,
    /// Lookups that found a value.
    pub hits: u64,
    /// Lookups that found no value.
    pub misses: u64,
    /// Entries evicted.
    pub evictions: u64,
    /// Entries that expired.
    pub expirations: u64,
    /// Bytes received.
    pub bytes_in: u64,
    /// Bytes sent.
    pub bytes_out: u64,
    /// Requests that this node forwarded to the key's primary.
    pub forwarded: u64,
    /// Forwarded requests that failed.
    pub forward_errors: u64,
    /// Requests that this node served for other nodes.
    pub served_for_peers: u64,
    /// Waits for other nodes, for forwarded requests and for transactions across nodes.
    #[serde(default)]
    pub round_trips: u64,
    /// Attempts of transactions and scripts that were undone and repeated.
    #[serde(default)]
    pub round_retries: u64,
    /// Reads that this node served from one of its replicas.
    #[serde(rename = "copyReads", default)]
    pub replica_reads: u64,
}

/// Replication statistics of one node. Counters are totals since the node started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicationStats {
    /// The lag of each other node that holds or is building replicas of this node's primary partitions.
    pub links: Vec<LinkLag>,
    /// The size of the replication log retained for replicas.
    pub log_bytes: u64,
    /// The number of partitions for which this node replaced another node as primary.
    pub taken_over: u64,
    /// Entries discarded because only this node had them when another node was promoted. In strong namespaces, none of
    /// them had been acknowledged to a client.
    pub discarded: u64,
    /// Messages to other nodes that were dropped because the send queue was full. They are retransmitted.
    pub overflowed: u64,
    /// Replicas on this node that were loaded from disk and received only the differences from their primary.
    pub compared: u64,
    /// Replicas on this node that received a full sync.
    pub copied: u64,
    /// Bytes transferred for the syncs counted in `compared` and `copied`.
    pub sync_bytes: u64,
    /// The number of replicas on this node that are out of sync because it has no memory for their keys.
    pub out_of_memory: u64,
    /// Lagging replicas of this node's primary partitions, furthest behind first. Limited to [`ReplicaLag::MAX`].
    pub behind: Vec<ReplicaLag>,
}

/// A replica of one partition that lags behind its primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicaLag {
    /// The partition number.
    pub partition: u16,
    /// Name of the node that holds the replica.
    pub node: String,
    /// Whether the replica is in the in-sync set. If not, it is being built.
    pub in_sync: bool,
    /// The number of log entries that the replica has not acknowledged. Until its first acknowledgement, all entries
    /// are counted.
    pub entries: u64,
    /// The age of the oldest unacknowledged entry in milliseconds, accurate to about 10 ms. 0 for a replica that is
    /// being built.
    pub lag_ms: u64,
}

impl ReplicaLag {
    /// Maximum number of lagging replicas listed in a report.
    pub const MAX: usize = 32;
}

/// The replication lag of one other node, over all replicas that it holds of the reporting node's partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkLag {
    /// Name of the node that holds the replicas.
    pub node: String,
    /// The number of the reporting node's partitions that have an in-sync replica on `node`.
    pub in_sync: u16,
    /// The number of replicas being built on that node.
    pub building: u16,
    /// The total number of entries that the in-sync replicas have not acknowledged. In eventual namespaces, these would
    /// be lost if the reporting node failed now.
    pub entries: u64,
    /// The age of the oldest unacknowledged entry in milliseconds, accurate to about 10 ms.
    pub lag_ms: u64,
}

/// A latency summary in microseconds, measured from the receipt of a request until its reply is encoded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Latency {
    /// The number of measurements.
    pub count: u64,
    /// The median.
    pub p50_us: f64,
    /// The 90th percentile.
    pub p90_us: f64,
    /// The 99th percentile.
    pub p99_us: f64,
    /// The 99.9th percentile.
    pub p999_us: f64,
    /// The maximum.
    pub max_us: f64,
}

/// Statistics of one command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CommandSummary {
    /// The command's name.
    pub name: String,
    /// Calls since the node started.
    pub calls: u64,
    /// Calls that returned an error.
    pub errors: u64,
    /// The command's latency over the last 10 seconds.
    pub latency: Latency,
}

/// Statistics of one namespace. Counters are totals since the node started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NamespaceStats {
    /// The namespace's name.
    pub name: String,
    /// The namespace's eviction policy.
    pub eviction: Eviction,
    /// The number of entries in memory. Each replica of an entry is counted separately.
    pub items: u64,
    /// The total size of the keys and values.
    pub stored_bytes: u64,
    /// The total size of the memory pages that the entries occupy.
    pub memory_used_bytes: u64,
    /// Estimate of the memory of keys that are outside the namespace's scope of eviction.
    pub protected_bytes: u64,
    /// Estimate of the memory of keys that the scope `cached` would keep, if the namespace has the scope `all`.
    /// Otherwise it equals the protected bytes.
    pub data_bytes: u64,
    /// The part of `memory_used_bytes` that deleted entries still take. Measured only if the namespace has keys that
    /// must not be evicted.
    pub reclaimable_bytes: u64,
    /// The configured memory maximum, if any.
    pub memory_max_bytes: Option<u64>,
    /// The configured memory minimum, if any.
    pub memory_min_bytes: Option<u64>,
    /// Lookups that found a value.
    pub hits: u64,
    /// Lookups that found no value.
    pub misses: u64,
    /// Entries written.
    pub sets: u64,
    /// Entries deleted.
    pub deletes: u64,
    /// Entries evicted.
    pub evictions: u64,
    /// Entries that expired.
    pub expirations: u64,
    /// Entries removed because their tag or key prefix was invalidated. Removal is lazy, so entries that have not been
    /// accessed since are not counted.
    pub invalidations: u64,
    /// Writes rejected for lack of memory.
    pub refused: u64,
    /// Hits that returned a stale value.
    pub stale_hits: u64,
    /// Refresh leases granted: reads that made the client responsible for recomputing the value.
    pub leases: u64,
    /// The effect and cost of compression, if the namespace uses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression: Option<CompressionStats>,
    /// The policy selected on each node, if the eviction policy is `auto`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chosen: Vec<PolicyChoice>,
}

impl NamespaceStats {
    /// Adds another node's statistics, leaving the eviction policy and the memory limits unchanged.
    pub fn add(&mut self, other: &NamespaceStats) {
        self.compression = CompressionStats::sum([&*self, other].map(|stats| (stats.compression, stats.stored_bytes)));
        self.items += other.items;
        self.stored_bytes += other.stored_bytes;
        self.memory_used_bytes += other.memory_used_bytes;
        self.protected_bytes += other.protected_bytes;
        self.data_bytes += other.data_bytes;
        self.reclaimable_bytes += other.reclaimable_bytes;
        self.hits += other.hits;
        self.misses += other.misses;
        self.sets += other.sets;
        self.deletes += other.deletes;
        self.evictions += other.evictions;
        self.expirations += other.expirations;
        self.refused += other.refused;
        self.invalidations += other.invalidations;
        self.stale_hits += other.stale_hits;
        self.leases += other.leases;
        self.chosen.extend(other.chosen.iter().cloned());
    }
}

/// The eviction policy that `auto` selected for a namespace on one node, and the reason.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyChoice {
    /// The node's name.
    pub node: String,
    /// The selected policy.
    pub policy: Eviction,
    /// Time of the switch to this policy, in Unix milliseconds. `None` if it has been in use since the start.
    pub since_ms: Option<u64>,
    /// The number of policy switches since the node started.
    pub changes: u32,
    /// The number of entries in the sample on which the candidates are simulated.
    pub sampled_entries: u64,
    /// The fraction of keys that are sampled, up to 1.
    pub sample_rate: f64,
    /// The simulated policies and their results.
    pub candidates: Vec<PolicyCandidate>,
    /// A sentence that explains the selection.
    pub reason: String,
}

/// An eviction policy that is simulated on the sample.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyCandidate {
    /// The simulated policy.
    pub policy: Eviction,
    /// The miss ratio of the sampled requests, from 0 to 1. Older requests have less weight.
    pub miss_ratio: f64,
}

/// Average rates over a recent time window.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Window {
    /// The window's name: `now`, `1m`, `1h` or `24h`.
    pub name: String,
    /// The window's length in seconds.
    pub seconds: f64,
    /// Requests per second from the node's own clients.
    pub ops_per_second: f64,
    /// Requests per second that the node served itself, from its own clients or forwarded by other nodes. `None` if the
    /// node does not report it.
    #[serde(rename = "answeredPerSecond", skip_serializing_if = "Option::is_none")]
    pub served_per_second: Option<f64>,
    /// Hits per second.
    pub hits_per_second: f64,
    /// Misses per second.
    pub misses_per_second: f64,
    /// Error replies per second.
    pub errors_per_second: f64,
    /// Evictions per second.
    pub evictions_per_second: f64,
    /// Expirations per second.
    pub expirations_per_second: f64,
    /// Bytes received per second.
    pub bytes_in_per_second: f64,
    /// Bytes sent per second.
    pub bytes_out_per_second: f64,
}

impl Window {
    /// Returns the fraction of lookups that were hits, or `None` if there were no lookups.
    pub fn hit_ratio(&self) -> Option<f64> {
        let lookups = self.hits_per_second + self.misses_per_second;
        (lookups > 0.0).then(|| self.hits_per_second / lookups)
    }
}
