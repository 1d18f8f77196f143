//! What more memory, less memory or a longer time to live would bring. Nobody changes anything by it.

use crate::misses::Fraction;
use serde::{Deserialize, Serialize};

/// One thing that could be done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Suggestion {
    /// `MEM-A1`: more memory; `MEM-A2`: less; `TTL-A1`: a longer time to live.
    pub id: String,
    pub namespace: String,
    pub message: String,
    /// What to type for it; none: it is not dcache's to change.
    pub command: Option<String>,
}

/// A namespace's miss ratio with another amount of memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CurvePoint {
    /// In parts of the present memory: 0.25 to 4.
    pub times: f64,
    pub memory_bytes: u64,
    /// Of its reads.
    pub miss_ratio: Fraction,
    /// Its misses in parts of the present ones.
    pub misses: Fraction,
}

/// How a namespace's misses depend on its memory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespaceCurve {
    pub namespace: String,
    /// What its entries take at present, on all nodes.
    pub memory_bytes: u64,
    pub reads_a_second: f64,
    /// The last reads, so many, are what the estimates are about. They begin when the sampled stores are full.
    pub reads: u64,
    /// Of those reads, as they were counted.
    pub miss_ratio: f64,
    /// Misses of sampled keys behind the estimates.
    pub sampled: u64,
    /// By size, the smallest first; the present one is among them.
    pub points: Vec<CurvePoint>,
}

/// `GET /v1/advice`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Advice {
    /// What would bring most first.
    pub items: Vec<Suggestion>,
    /// Why nothing can be said of some namespaces.
    pub open: Vec<String>,
    pub curves: Vec<NamespaceCurve>,
    /// Nodes that did not answer.
    pub missing: Vec<String>,
}
