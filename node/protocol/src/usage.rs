//! Usage statistics: hot keys, top clients, the slow log and the contents of the keyspace.
//!
//! Request statistics are estimated from a random sample that each node maintains. Keyspace statistics come from keys
//! that the nodes inspect on demand.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of rows in a response.
pub const LIMIT_MAX: usize = 1000;

/// The number of keys that a node returns for a key sample.
pub const SAMPLE_KEYS: usize = 2048;

/// Maximum number of rows that one node sends to another.
pub const ROWS_MAX: usize = 8192;

/// Maximum length of a reported name, in bytes. Longer names are truncated.
pub const NAME_BYTES_MAX: usize = 128;

/// The dimension by which usage is grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UsageBy {
    /// One row per key.
    Keys,
    /// One row per group of keys that differ only in IDs and names, such as `user:*:profile`.
    Groups,
    /// One row per client name, or per address for unnamed clients.
    Clients,
}

/// The response to `GET /v1/keys/hot`, `/v1/keys/groups` and `/v1/clients/traffic`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    /// The dimension by which the rows are grouped.
    pub by: UsageBy,
    /// The length of the period covered, in milliseconds. It ends now.
    pub window_ms: u64,
    /// The estimated total number of requests in the period.
    pub requests: u64,
    /// The number of requests that were sampled.
    pub sampled: u64,
    /// The rows, most requested first.
    pub items: Vec<UsageRow>,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}

/// The estimated traffic of one key, key group or client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsageRow {
    /// The name of the key, group or client. Bytes that are not valid UTF-8 are escaped, such as `\xff`.
    pub name: String,
    /// The namespace of the key or group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Requests per second.
    pub requests_a_second: f64,
    /// This row's fraction of all requests, from 0 to 1.
    pub share: f64,
    /// The margin of error of `share` at 95% confidence.
    pub share_error: f64,
    /// The hit ratio of reads that return a value, or `None` if there were no such reads.
    pub hit_ratio: Option<f64>,
    /// Error replies per second.
    pub errors_a_second: f64,
    /// Request bytes per second.
    pub bytes_in_a_second: f64,
    /// Reply bytes per second.
    pub bytes_out_a_second: f64,
    /// Name of the node that serves the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Up to three clients that sent the most requests.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub clients: Vec<String>,
    /// For a group, the estimated number of keys.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub keys: Option<u64>,
    /// For a group, the estimated memory used by its keys.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub memory_bytes: Option<u64>,
    /// For a group, the median remaining TTL of the keys that have one, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ttl_ms: Option<u64>,
}

/// The reason why a request was recorded in the slow log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SlowLogReason {
    /// The request took a long time to execute.
    #[default]
    Slow,
    /// The request was large.
    LargeRequest,
    /// The reply was large.
    LargeReply,
    /// The request took a long time overall, but only part of that was execution.
    Waited,
}

/// A breakdown of a request's latency by stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StageTimes {
    /// Microseconds spent waiting for a script on the same slot, a change of the slot's primary, or a client pause.
    pub queue_us: u64,
    /// Microseconds spent executing.
    pub run_us: u64,
    /// Microseconds spent on the round trip to another node.
    pub node_us: u64,
    /// Microseconds spent waiting for replicas.
    #[serde(rename = "copiesUs")]
    pub replication_us: u64,
}

/// A request in the slow log or a trace. Values are omitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlowRequest {
    /// Time of the request, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// Name of the node that recorded the request.
    #[serde(default)]
    pub node: String,
    /// The duration in microseconds, or the size in bytes of a large request or reply.
    pub value: u64,
    /// The latency breakdown, or `None` if the request was logged for its size.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub stages: Option<StageTimes>,
    /// The replica that acknowledged last, if the request waited for replicas.
    #[serde(rename = "lastCopy", skip_serializing_if = "Option::is_none", default)]
    pub slowest_replica: Option<String>,
    /// The client's name, or its address if it has no name.
    pub client: String,
    /// The command and its keys, followed by the size of the remaining arguments.
    pub request: String,
}

/// The response to `GET /v1/slowlog`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlowRequests {
    /// The logged requests, newest first.
    pub items: Vec<SlowRequest>,
    /// Names of the nodes that did not respond.
    #[serde(default)]
    pub missing: Vec<String>,
}

/// A description of one stored key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredKey {
    /// The key's name.
    pub name: String,
    /// The key's namespace.
    pub namespace: String,
    /// The value's type, as returned by `TYPE`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The size of the key and its value. For a large collection, this includes its index structures.
    pub bytes: u64,
    /// The remaining TTL in milliseconds, or `None` if the key does not expire.
    pub ttl_ms: Option<u64>,
    /// Name of the node that serves the key.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub node: Option<String>,
}

/// The response to `GET /v1/keys/largest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LargestKeys {
    /// The keys, largest first.
    pub items: Vec<StoredKey>,
    /// An upper bound on the size in bytes of any key that is not listed.
    pub others_at_most: u64,
    /// Names of the nodes that did not respond.
    #[serde(default)]
    pub missing: Vec<String>,
}

/// A random sample of one node's keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SampledKeys {
    /// The sampled keys.
    pub keys: Vec<StoredKey>,
    /// The total number of keys that the node serves.
    pub items: u64,
}

/// The response to `GET /v1/keys/sample`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeySample {
    /// The number of keys that were sampled.
    pub sampled: u64,
    /// The estimates for each namespace.
    pub items: Vec<NamespaceSample>,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}

/// A profile of one namespace's keys, estimated from a sample.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespaceSample {
    /// The namespace's name.
    pub namespace: String,
    /// The estimated number of keys.
    pub keys: u64,
    /// The estimated total size of the keys and their values.
    pub bytes: u64,
    /// The number of keys that were sampled.
    pub sampled: u64,
    /// The median size of a key and its value.
    pub bytes_p50: u64,
    /// The 99th percentile of the size of a key and its value.
    pub bytes_p99: u64,
    /// The largest size in the sample.
    pub bytes_max: u64,
    /// The fraction of keys that have a TTL, from 0 to 1.
    pub expiring: f64,
    /// The median remaining TTL of the keys that have one.
    pub ttl_ms_p50: Option<u64>,
    /// The 99th percentile of the remaining TTL of the keys that have one.
    pub ttl_ms_p99: Option<u64>,
    /// The fraction of keys of each type, from 0 to 1.
    pub types: BTreeMap<String, f64>,
}

/// One node's request sample, aggregated by key or by client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SampledUsage {
    /// The length of the period covered, in milliseconds.
    pub window_ms: u64,
    /// The number of requests that were sampled.
    pub sampled: u64,
    /// The estimated total number of requests that the sample represents.
    pub requests: f64,
    /// The variance of `requests`. 0 if every request was sampled.
    pub variance: f64,
    /// The aggregated rows.
    pub rows: Vec<SampledRow>,
}

/// The sampled traffic of one key or client on one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SampledRow {
    /// The name of the key or client.
    pub name: String,
    /// The key's namespace.
    pub namespace: String,
    /// The key's partition, or `None` if the row is not about a key.
    pub partition: Option<u16>,
    /// The estimated request counts.
    pub counts: RequestCounts,
    /// The estimated number of requests from each client.
    pub clients: BTreeMap<String, f64>,
}

/// Request counts, extrapolated from a sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RequestCounts {
    /// The number of requests.
    pub requests: f64,
    /// The number of reads that return a value if the key exists.
    pub reads: f64,
    /// The number of reads that found a value.
    pub hits: f64,
    /// The number of error replies.
    pub errors: f64,
    /// The total size of the requests.
    pub bytes_in: f64,
    /// The total size of the replies.
    pub bytes_out: f64,
}

impl RequestCounts {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &RequestCounts) {
        self.requests += other.requests;
        self.reads += other.reads;
        self.hits += other.hits;
        self.errors += other.errors;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
    }
}

/// Formats a fraction and its margin of error as a percentage, such as `2.1% ± 0.1`.
///
/// `around` is the plus-minus symbol to use. A margin below 0.05 percentage points is omitted.
pub fn share_text(share: f64, error: f64, around: &str) -> String {
    match error * 100.0 {
        error if error < 0.05 => format!("{:.1}%", share * 100.0),
        error => format!("{:.1}% {around} {error:.1}", share * 100.0),
    }
}

impl UsageRow {
    /// Formats `share` and its margin of error. See [`share_text`].
    pub fn format_share(&self, around: &str) -> String {
        share_text(self.share, self.share_error, around)
    }

    /// Formats the hit ratio as a percentage, or as `-` if there is none.
    pub fn format_hits(&self) -> String {
        self.hit_ratio.map_or_else(|| "-".into(), |ratio| format!("{:.0}%", ratio * 100.0))
    }
}

/// Converts a name to text, truncated to [`NAME_BYTES_MAX`] bytes. Bytes that are not valid UTF-8 are escaped, such as
/// `\xff`.
pub fn name_text(bytes: &[u8]) -> Box<str> {
    let mut end = bytes.len().min(NAME_BYTES_MAX);
    // Do not truncate inside a UTF-8 sequence.
    while end > 0 && bytes.get(end).is_some_and(|next| next & 0xc0 == 0x80) {
        end -= 1;
    }

    let mut text = String::with_capacity(end);
    for chunk in bytes[..end].utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }

    if end < bytes.len() {
        text.push('…');
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped_and_truncated() {
        assert_eq!((&*name_text(b"a\xffb"), &*name_text("ключ".as_bytes())), ("a\\xffb", "ключ"));
        let long = name_text("ü".repeat(100).as_bytes());
        assert_eq!(long.chars().count(), NAME_BYTES_MAX / 2 + 1);
        let odd = name_text(format!("x{}", "ü".repeat(100)).as_bytes());
        assert!(odd.ends_with("ü…") && !odd.contains('\\'), "{odd}");
    }
}
