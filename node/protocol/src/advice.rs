//! Response types for tuning advice: the estimated effect of more memory, less memory, compression or a longer TTL.
//!
//! Advice is only reported. It is never applied automatically.

use crate::compression::CompressionForecast;
use crate::misses::Fraction;
use serde::{Deserialize, Serialize};

/// A recommended change to one namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Suggestion {
    /// The type of suggestion: `MEM-A1` (more memory), `MEM-A2` (less memory), `MEM-A3` (compression) or `TTL-A1` (a
    /// longer TTL).
    pub id: String,
    /// The namespace that the suggestion applies to.
    pub namespace: String,
    /// A description of the change and its expected effect.
    pub message: String,
    /// The command that applies the change, or `None` if it must be made outside dcache.
    pub command: Option<String>,
}

/// A namespace's estimated miss ratio at one memory size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CurvePoint {
    /// The memory size as a multiple of the current size, from 0.25 to 4.
    pub times: f64,
    /// The memory size in bytes.
    pub memory_bytes: u64,
    /// The estimated fraction of reads that would miss.
    pub miss_ratio: Fraction,
    /// The estimated number of misses, relative to the number at the current size.
    pub misses: Fraction,
}

/// A namespace's miss ratio curve: its estimated misses at each memory size.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespaceCurve {
    /// The namespace's name.
    pub namespace: String,
    /// Memory currently used by the namespace's entries, summed over all nodes.
    pub memory_bytes: u64,
    /// Reads per second.
    pub reads_a_second: f64,
    /// The number of recent reads that the estimates cover. Counting starts once the sampled caches are full.
    pub reads: u64,
    /// The measured miss ratio of the reads counted in `reads`.
    pub miss_ratio: f64,
    /// The number of sampled misses that the estimates are based on.
    pub sampled: u64,
    /// The points of the curve in ascending order of size, including the current size.
    pub points: Vec<CurvePoint>,
}

/// The response to `GET /v1/advice`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Advice {
    /// The suggestions, largest benefit first.
    pub items: Vec<Suggestion>,
    /// Reasons why no advice is available for some namespaces.
    pub open: Vec<String>,
    /// The miss ratio curves of the namespaces.
    pub curves: Vec<NamespaceCurve>,
    /// The predicted effect of compression on the namespaces that do not use it.
    #[serde(default)]
    pub compression: Vec<CompressionForecast>,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}
