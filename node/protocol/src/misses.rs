//! Why reads miss: estimates from misses of sampled keys, which nodes always keep.

use crate::usage::share_text;
use serde::{Deserialize, Serialize};

/// Why a read found nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MissCause {
    /// The key was never there, or went half an hour ago or longer.
    New,
    Expired,
    Evicted,
    /// Deleted, invalidated or flushed.
    Deleted,
}

impl MissCause {
    pub const ALL: [MissCause; 4] = [MissCause::New, MissCause::Expired, MissCause::Evicted, MissCause::Deleted];

    pub fn name(self) -> &'static str {
        match self {
            MissCause::New => "new",
            MissCause::Expired => "expired",
            MissCause::Evicted => "evicted",
            MissCause::Deleted => "deleted",
        }
    }
}

/// Misses that sampled ones stand for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MissCounts {
    pub new: u64,
    pub expired: u64,
    pub evicted: u64,
    pub deleted: u64,
    /// Keys that were evicted, and those of them that were asked for again within a minute.
    pub evictions: u64,
    pub evicted_soon: u64,
    /// Misses of expired keys that twice the time to live would have made hits.
    pub expired_soon: u64,
}

impl MissCounts {
    pub fn add(&mut self, other: &MissCounts) {
        self.new += other.new;
        self.expired += other.expired;
        self.evicted += other.evicted;
        self.deleted += other.deleted;
        self.evictions += other.evictions;
        self.evicted_soon += other.evicted_soon;
        self.expired_soon += other.expired_soon;
    }

    pub fn of(&self, cause: MissCause) -> u64 {
        match cause {
            MissCause::New => self.new,
            MissCause::Expired => self.expired,
            MissCause::Evicted => self.evicted,
            MissCause::Deleted => self.deleted,
        }
    }

    /// Of all causes.
    pub fn misses(&self) -> u64 {
        MissCause::ALL.iter().map(|cause| self.of(*cause)).sum()
    }
}

/// What one node counted of one namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SampledMisses {
    pub namespace: String,
    /// Misses that were looked at.
    pub sampled: u64,
    /// Since the node's start.
    pub total: MissCounts,
    /// Of the last half hour, or up to twice that, by parts of the sampled keys.
    pub recent: Vec<MissCounts>,
    /// Reads of that time, all counted.
    pub hits: u64,
    pub misses: u64,
    /// None: the node evicts nothing of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub curve: Option<SampledCurve>,
}

/// What a namespace would miss on a node with other amounts of memory.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SampledCurve {
    /// What its entries take at present.
    pub memory_bytes: u64,
    /// Reads of the time that the points are about, all counted, and those of them that missed.
    pub reads: u64,
    pub misses: u64,
    pub points: Vec<SampledPoint>,
}

/// Misses at one size by parts of the sampled keys, and those at the present size on the same keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SampledPoint {
    /// In quarters of the present size.
    pub quarters: u64,
    pub misses: Vec<f64>,
    pub at_present: Vec<f64>,
    /// The standard error of the memory that the sampled keys stand for, in parts of it.
    pub bytes_error: f64,
}

/// What one node counted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeMisses {
    /// The time that `recent` is about, up to now.
    pub window_ms: u64,
    pub namespaces: Vec<SampledMisses>,
}

/// A part of a whole, 0 to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fraction {
    pub share: f64,
    /// The share is right within this in 95 of 100 cases.
    pub error: f64,
}

impl Fraction {
    /// `2.1% ± 0.1`; see [`share_text`].
    pub fn text(self, around: &str) -> String {
        share_text(self.share, self.error, around)
    }
}

/// One namespace's misses by cause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespaceMisses {
    pub namespace: String,
    pub misses_a_second: f64,
    /// Misses that were looked at.
    pub sampled: u64,
    /// Of keys that were never there, or went half an hour ago or longer.
    pub new: Fraction,
    pub expired: Fraction,
    pub evicted: Fraction,
    /// Of keys that were deleted, invalidated or flushed.
    pub deleted: Fraction,
    /// Of the evicted keys, those that were asked for again within a minute; none: nothing was evicted.
    pub evicted_soon: Option<Fraction>,
    /// Of the misses of expired keys, those that twice the time to live would make hits; none: there are no such misses.
    pub expired_soon: Option<Fraction>,
}

/// `GET /v1/misses`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Misses {
    /// The time that it is about, up to now.
    pub window_ms: u64,
    /// By namespace, those with the most misses first.
    pub items: Vec<NamespaceMisses>,
    /// Nodes that did not answer.
    pub missing: Vec<String>,
}
