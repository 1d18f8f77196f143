//! Which keys are asked for, by whom, and which there are: estimates from a random sample of requests that each node keeps, and from keys that
//! nodes look at when somebody asks.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Rows of an answer, at most.
pub const LIMIT_MAX: usize = 1000;

/// Keys that a node tells of when it is asked for a sample.
pub const SAMPLE_KEYS: usize = 2048;

/// Rows that a node tells another one.
pub const ROWS_MAX: usize = 8192;

/// Of a name, the rest is cut off.
pub const NAME_BYTES_MAX: usize = 128;

/// What a row is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UsageBy {
    /// A key.
    Keys,
    /// Keys that differ only in numbers and names, as `user:*:profile`.
    Groups,
    /// Clients of one name, or of one address where they have none.
    Clients,
}

/// `GET /v1/keys/hot`, `/v1/keys/groups`, `/v1/clients/traffic`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    pub by: UsageBy,
    /// The time that it is about, up to now.
    pub window_ms: u64,
    /// All requests of that time, estimated.
    pub requests: u64,
    /// How many of them were sampled.
    pub sampled: u64,
    /// The most requested first.
    pub items: Vec<UsageRow>,
    /// Nodes that did not answer.
    pub missing: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsageRow {
    /// Bytes that are no text are written `\xff`.
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub requests_a_second: f64,
    /// Of all requests, 0 to 1.
    pub share: f64,
    /// The share is right within this in 95 of 100 cases.
    pub share_error: f64,
    /// Of reads that answer with a value; none: there were none.
    pub hit_ratio: Option<f64>,
    pub errors_a_second: f64,
    pub bytes_in_a_second: f64,
    pub bytes_out_a_second: f64,
    /// Which node serves the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Who asks most for it, at most three.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub clients: Vec<String>,
    /// Of a group: how many keys there are, estimated.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub keys: Option<u64>,
    /// Of a group: what they take, estimated.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub memory_bytes: Option<u64>,
    /// Of a group: half of the keys that expire do so within this.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ttl_ms: Option<u64>,
}

/// Which requests of those that stood out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SlowLogReason {
    /// They ran long.
    #[default]
    Slow,
    LargeRequest,
    LargeReply,
    /// They took long and ran only for a part of that.
    Waited,
}

/// Where the time went that a client waited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StageTimes {
    /// Behind a script on its slot, while its slot changed hands, or in a pause.
    pub queue_us: u64,
    pub run_us: u64,
    /// On the way to another node and back.
    pub node_us: u64,
    /// Until copies had it.
    #[serde(rename = "copiesUs")]
    pub replication_us: u64,
}

/// One of them, without values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlowRequest {
    pub at_unix_ms: u64,
    #[serde(default)]
    pub node: String,
    /// Microseconds, or bytes of the request or reply.
    pub value: u64,
    /// None: it stood out by its bytes.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub stages: Option<StageTimes>,
    /// Which copy had it last, where it waited for copies.
    #[serde(rename = "lastCopy", skip_serializing_if = "Option::is_none", default)]
    pub slowest_replica: Option<String>,
    /// What the client calls itself, or its address.
    pub client: String,
    /// The command and its keys; how many bytes the rest has.
    pub request: String,
}

/// `GET /v1/slowlog`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlowRequests {
    /// The newest first.
    pub items: Vec<SlowRequest>,
    /// Nodes that did not answer.
    #[serde(default)]
    pub missing: Vec<String>,
}

/// One key that is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredKey {
    pub name: String,
    pub namespace: String,
    /// As `TYPE` answers.
    #[serde(rename = "type")]
    pub kind: String,
    /// Of key and value; of a large collection with what it takes to be found in.
    pub bytes: u64,
    /// None: it does not expire.
    pub ttl_ms: Option<u64>,
    /// Who serves it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub node: Option<String>,
}

/// `GET /v1/keys/largest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LargestKeys {
    /// The largest first.
    pub items: Vec<StoredKey>,
    /// No other key has more bytes.
    pub others_at_most: u64,
    /// Nodes that did not answer.
    #[serde(default)]
    pub missing: Vec<String>,
}

/// A random sample of a node's keys, and how many it has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SampledKeys {
    pub keys: Vec<StoredKey>,
    /// All that the node serves.
    pub items: u64,
}

/// `GET /v1/keys/sample`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeySample {
    /// Keys that were looked at.
    pub sampled: u64,
    /// By namespace.
    pub items: Vec<NamespaceSample>,
    /// Nodes that did not answer.
    pub missing: Vec<String>,
}

/// What keys are like; all of it estimated.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespaceSample {
    pub namespace: String,
    pub keys: u64,
    pub bytes: u64,
    /// How many of them were looked at.
    pub sampled: u64,
    /// Half of the keys have at most so many bytes.
    pub bytes_p50: u64,
    pub bytes_p99: u64,
    /// Of those that were looked at.
    pub bytes_max: u64,
    /// Which part of them expires, 0 to 1.
    pub expiring: f64,
    /// Half of those that expire do so within this.
    pub ttl_ms_p50: Option<u64>,
    pub ttl_ms_p99: Option<u64>,
    /// Their part of the keys by type, 0 to 1.
    pub types: BTreeMap<String, f64>,
}

/// The sample of one node, added up by key or by client.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SampledUsage {
    pub window_ms: u64,
    pub sampled: u64,
    /// Requests that they stand for, and the variance of that. 0: there are no others.
    pub requests: f64,
    pub variance: f64,
    pub rows: Vec<SampledRow>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SampledRow {
    pub name: String,
    pub namespace: String,
    /// The key's partition; none: it is about no key.
    pub partition: Option<u16>,
    pub counts: RequestCounts,
    /// Requests by client.
    pub clients: BTreeMap<String, f64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RequestCounts {
    pub requests: f64,
    /// Reads that answer with a value if there is one.
    pub reads: f64,
    pub hits: f64,
    pub errors: f64,
    pub bytes_in: f64,
    pub bytes_out: f64,
}

impl RequestCounts {
    pub fn add(&mut self, other: &RequestCounts) {
        self.requests += other.requests;
        self.reads += other.reads;
        self.hits += other.hits;
        self.errors += other.errors;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
    }
}

/// `2.1% ± 0.1`, without the error where there is next to none. `around`: how "more or less" is written.
pub fn share_text(share: f64, error: f64, around: &str) -> String {
    match error * 100.0 {
        error if error < 0.05 => format!("{:.1}%", share * 100.0),
        error => format!("{:.1}% {around} {error:.1}", share * 100.0),
    }
}

impl UsageRow {
    pub fn format_share(&self, around: &str) -> String {
        share_text(self.share, self.share_error, around)
    }

    pub fn format_hits(&self) -> String {
        self.hit_ratio.map_or_else(|| "-".into(), |ratio| format!("{:.0}%", ratio * 100.0))
    }
}

/// Bytes as text, of bounded length. What is no text is written `\xff`.
pub fn name_text(bytes: &[u8]) -> Box<str> {
    let mut end = bytes.len().min(NAME_BYTES_MAX);
    // Not in the middle of a letter.
    while end > 0 && bytes.get(end).is_some_and(|next| next & 0xc0 == 0x80) {
        end -= 1;
    }
    let mut text = String::with_capacity(end);
    for chunk in bytes[..end].utf8_chunks() {
        text.push_str(chunk.valid());
        chunk.invalid().iter().for_each(|byte| text.push_str(&format!("\\x{byte:02x}")));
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
    fn names_are_text_of_bounded_length() {
        assert_eq!((&*name_text(b"a\xffb"), &*name_text("ключ".as_bytes())), ("a\\xffb", "ключ"));
        let long = name_text("ü".repeat(100).as_bytes());
        assert_eq!(long.chars().count(), NAME_BYTES_MAX / 2 + 1);
        let odd = name_text(format!("x{}", "ü".repeat(100)).as_bytes());
        assert!(odd.ends_with("ü…") && !odd.contains('\\'), "{odd}");
    }
}
