//! Bodies of the control API with what a node and its namespaces do: counters since the node's start, and rates over recent time.

use super::*;

/// One node's own figures. Kind `NodeReport` at `GET /v1/report` of that node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    pub id: NodeId,
    /// Of the process that reports; 0: it does not say.
    pub incarnation: Incarnation,
    pub name: String,
    pub at_unix_ms: u64,
    /// How far the node's own wall clock is ahead of the cluster's time, by which `at_unix_ms` is told; negative: behind it.
    pub clock_ahead_ms: i64,
    pub uptime_ms: u64,
    /// It was started with `--insecure`.
    pub insecure: bool,
    /// Newest metadata epoch this node acts on.
    pub epoch: Epoch,
    /// Its part of the metadata log failed, as when its disk is full: it serves on, but does not vote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_stopped: Option<String>,
    pub memory_used_bytes: u64,
    pub memory_limit_bytes: u64,
    pub resident_bytes: u64,
    /// Entries the node serves; copies that it keeps for others are not counted.
    pub items: u64,
    pub connections: u64,
    pub connections_total: u64,
    pub connections_rejected: u64,
    /// Clients that were closed because they left replies unread, or stood still in a large request.
    pub connections_cut: u64,
    /// Client buffers held now.
    pub buffer_bytes: u64,
    pub traffic: Traffic,
    /// Latency of requests over the last 10 seconds.
    pub latency: Latency,
    /// Per command, those called at least once, most called first.
    pub commands: Vec<CommandSummary>,
    pub namespaces: Vec<NamespaceStats>,
    pub replication: ReplicationStats,
    pub links: LinkStats,
    pub host: HostStats,
    /// None: no keys are to be on its disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskStats>,
    /// Partitions it serves that are on their way to other nodes.
    pub moves: Vec<MoveProgress>,
    /// Rates over recent time: `now` (last 5 s), `1m`, `1h`, `24h`; a window longer than the uptime is left out, save `now`.
    pub windows: Vec<Window>,
}

/// Of the machine that a node runs on; none: the system does not tell.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HostStats {
    /// Of the node's own memory.
    pub swapped_bytes: Option<u64>,
    /// Of all processor time, what the hypervisor gave to others: between the last two reports that were a minute or more apart.
    pub stolen_share: Option<f64>,
    /// On the disk of the data directory, and what is to stay free there for the metadata log.
    pub disk_free_bytes: Option<u64>,
    pub disk_reserve_bytes: Option<u64>,
}

/// Keys on a node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DiskStats {
    /// Partitions that have a file.
    pub partitions: u64,
    pub bytes: u64,
    /// How long ago the oldest file was written.
    pub oldest_ms: u64,
    /// Partitions that this process read after its start, and bytes of their files.
    pub partitions_read: u64,
    pub bytes_read: u64,
    /// Totals since the node's start.
    pub bytes_written: u64,
    pub errors: u64,
    /// Why its files are neither read nor written: they are sealed with a key that the node was not given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locked: Option<String>,
}

/// Totals since the node's start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Traffic {
    /// Commands that came in from clients (at the node they were sent to).
    pub commands: u64,
    /// Of these, answered with an error.
    pub errors: u64,
    pub gets: u64,
    pub sets: u64,
    pub deletes: u64,
    pub hits: u64,
    pub misses: u64,
    pub evictions: u64,
    pub expirations: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Requests this node passed on to their owner.
    pub forwarded: u64,
    pub forward_errors: u64,
    /// Requests of other nodes this one answered.
    pub served_for_peers: u64,
    /// Reads that a copy on this node answered of what another node serves.
    #[serde(rename = "copyReads", default)]
    pub replica_reads: u64,
}

/// Copies, as a node sees them of the partitions it serves; totals since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicationStats {
    /// Each other node that holds or builds copies of partitions served here.
    pub links: Vec<LinkLag>,
    /// Bytes of log kept for copies.
    pub log_bytes: u64,
    /// Partitions taken over from another node.
    pub taken_over: u64,
    /// Entries that only this node had when another one took over, and that were thrown away. Of strong namespaces none of
    /// them was confirmed to a client.
    pub discarded: u64,
    /// Messages to other nodes that found too many waiting; they are sent again.
    pub overflowed: u64,
    /// Copies on this node that were read from disk and got only what differed, and those that got everything.
    pub compared: u64,
    pub copied: u64,
    /// Bytes that went over the network for both.
    pub sync_bytes: u64,
    /// Copies of partitions served here that lack something, the furthest behind first, [`ReplicaLag::MAX`] at most.
    pub behind: Vec<ReplicaLag>,
}

/// One copy of one partition that lacks something its primary has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicaLag {
    pub partition: u16,
    /// Where the copy is.
    pub node: String,
    /// It counts as in sync; else it is being built.
    pub in_sync: bool,
    /// Entries of the log that it has not acknowledged; all there are, while nothing was heard of it.
    pub entries: u64,
    /// Age of the oldest of them, in milliseconds, to about 10 ms; 0 of a copy that is being built.
    pub lag_ms: u64,
}

impl ReplicaLag {
    pub const MAX: usize = 32;
}

/// How far one node's copies are behind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkLag {
    pub node: String,
    /// Partitions of which it holds a copy in sync.
    pub in_sync: u16,
    /// Partitions of which it is building a copy.
    pub building: u16,
    /// Entries that its copies in sync have not acknowledged, of all partitions together: what would be lost of eventual
    /// namespaces if this node were gone now.
    pub entries: u64,
    /// Age of the oldest of them, in milliseconds, to about 10 ms.
    pub lag_ms: u64,
}

/// Latency in microseconds, from a request's bytes at hand to its reply encoded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Latency {
    pub count: u64,
    pub p50_us: f64,
    pub p90_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    pub max_us: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CommandSummary {
    pub name: String,
    pub calls: u64,
    pub errors: u64,
    /// Over the last 10 seconds.
    pub latency: Latency,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NamespaceStats {
    pub name: String,
    /// Its policy.
    pub eviction: Eviction,
    /// Entries in memory: each copy of an entry counts.
    pub items: u64,
    /// Bytes of its keys and values.
    pub stored_bytes: u64,
    /// Bytes of the pages they take.
    pub memory_used_bytes: u64,
    pub memory_max_bytes: Option<u64>,
    pub memory_min_bytes: Option<u64>,
    pub hits: u64,
    pub misses: u64,
    pub sets: u64,
    pub deletes: u64,
    pub evictions: u64,
    pub expirations: u64,
    /// Entries ended since a tag or a beginning of keys was invalidated; those that nobody looked for yet are not counted.
    pub invalidations: u64,
    /// Writes refused for lack of space.
    pub refused: u64,
    /// Hits whose value was past its time.
    pub stale_hits: u64,
    /// Readers that were to make a value anew.
    pub leases: u64,
    /// Where the eviction policy is `auto`: what it chose, node by node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub chosen: Vec<PolicyChoice>,
}

impl NamespaceStats {
    /// Adds another node's figures; the policy and the bounds stay.
    pub fn add(&mut self, other: &NamespaceStats) {
        self.items += other.items;
        self.stored_bytes += other.stored_bytes;
        self.memory_used_bytes += other.memory_used_bytes;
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

/// What `auto` chose for a namespace on one node, and why.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyChoice {
    pub node: String,
    pub policy: Eviction,
    /// Unix milliseconds of the change to it; none: from the start.
    pub since_ms: Option<u64>,
    /// Changes since the node's start.
    pub changes: u32,
    /// Entries in the sample the candidates are tried on.
    pub sampled_entries: u64,
    /// Part of the keys that is sampled, up to 1.
    pub sample_rate: f64,
    pub candidates: Vec<PolicyCandidate>,
    /// A sentence.
    pub reason: String,
}

/// A policy that is tried on the sample.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyCandidate {
    pub policy: Eviction,
    /// Misses of the sampled requests, 0 to 1; older ones count less.
    pub miss_ratio: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Window {
    pub name: String,
    pub seconds: f64,
    /// Of the node's own clients.
    pub ops_per_second: f64,
    /// Requests that the node answered itself, its clients' or those that others passed on to it; none: it does not say.
    #[serde(rename = "answeredPerSecond", skip_serializing_if = "Option::is_none")]
    pub served_per_second: Option<f64>,
    pub hits_per_second: f64,
    pub misses_per_second: f64,
    pub errors_per_second: f64,
    pub evictions_per_second: f64,
    pub expirations_per_second: f64,
    pub bytes_in_per_second: f64,
    pub bytes_out_per_second: f64,
}

impl Window {
    /// Hits over lookups, 0 to 1; none without lookups.
    pub fn hit_ratio(&self) -> Option<f64> {
        let lookups = self.hits_per_second + self.misses_per_second;
        (lookups > 0.0).then(|| self.hits_per_second / lookups)
    }
}
