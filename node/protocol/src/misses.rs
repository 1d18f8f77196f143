//! Cache misses by cause, estimated from a sample of keys that every node tracks continuously.

use crate::usage::share_text;
use serde::{Deserialize, Serialize};

/// The reason why a read found no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MissCause {
    /// The key never existed, or was removed at least 30 minutes ago.
    New,
    /// The key expired.
    Expired,
    /// The key was evicted.
    Evicted,
    /// The key was deleted, invalidated or flushed.
    Deleted,
}

impl MissCause {
    /// All causes.
    pub const ALL: [MissCause; 4] = [MissCause::New, MissCause::Expired, MissCause::Evicted, MissCause::Deleted];

    /// Returns the cause's lowercase name.
    pub fn name(self) -> &'static str {
        match self {
            MissCause::New => "new",
            MissCause::Expired => "expired",
            MissCause::Evicted => "evicted",
            MissCause::Deleted => "deleted",
        }
    }
}

/// Miss counts, extrapolated from the sampled keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MissCounts {
    /// Misses of keys that never existed or were removed at least 30 minutes ago.
    pub new: u64,
    /// Misses of expired keys.
    pub expired: u64,
    /// Misses of evicted keys.
    pub evicted: u64,
    /// Misses of keys that were deleted, invalidated or flushed.
    pub deleted: u64,
    /// The number of keys evicted.
    pub evictions: u64,
    /// The number of evicted keys that were requested again within a minute.
    pub evicted_soon: u64,
    /// Misses of expired keys that would have been hits with twice the TTL.
    pub expired_soon: u64,
}

impl MissCounts {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &MissCounts) {
        self.new += other.new;
        self.expired += other.expired;
        self.evicted += other.evicted;
        self.deleted += other.deleted;
        self.evictions += other.evictions;
        self.evicted_soon += other.evicted_soon;
        self.expired_soon += other.expired_soon;
    }

    /// Returns the number of misses with the given cause.
    pub fn of(&self, cause: MissCause) -> u64 {
        match cause {
            MissCause::New => self.new,
            MissCause::Expired => self.expired,
            MissCause::Evicted => self.evicted,
            MissCause::Deleted => self.deleted,
        }
    }

    /// Returns the total number of misses of all causes.
    pub fn misses(&self) -> u64 {
        MissCause::ALL.iter().map(|cause| self.of(*cause)).sum()
    }
}

/// One node's miss counts for one namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SampledMisses {
    /// The namespace's name.
    pub namespace: String,
    /// The number of sampled misses.
    pub sampled: u64,
    /// The counts since the node started.
    pub total: MissCounts,
    /// The counts for the last 30 to 60 minutes, with one element per subset of the sampled keys.
    pub recent: Vec<MissCounts>,
    /// The exact number of hits in the period that `recent` covers.
    pub hits: u64,
    /// The exact number of misses in the period that `recent` covers.
    pub misses: u64,
    /// The miss ratio curve, or `None` if the node evicts nothing from this namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub curve: Option<SampledCurve>,
}

/// One node's estimate of a namespace's misses at other memory sizes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SampledCurve {
    /// Memory currently used by the namespace's entries.
    pub memory_bytes: u64,
    /// The exact number of reads in the period that the points cover.
    pub reads: u64,
    /// The exact number of misses in the period that the points cover.
    pub misses: u64,
    /// The estimates, one per memory size.
    pub points: Vec<SampledPoint>,
}

/// Sampled misses at one memory size, paired with the misses of the same keys at the current size.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SampledPoint {
    /// The memory size, in quarters of the current size.
    pub quarters: u64,
    /// Misses at this size, with one element per subset of the sampled keys.
    pub misses: Vec<f64>,
    /// Misses of the same subsets at the current size.
    pub at_present: Vec<f64>,
    /// The relative standard error of the memory size that the sampled keys represent.
    pub bytes_error: f64,
}

/// One node's miss counts for all namespaces.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeMisses {
    /// The length of the period that [`SampledMisses::recent`] covers, in milliseconds. It ends now.
    pub window_ms: u64,
    /// The counts for each namespace.
    pub namespaces: Vec<SampledMisses>,
}

/// An estimated fraction with its margin of error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Fraction {
    /// The estimate, from 0 to 1.
    pub share: f64,
    /// The margin of error at 95% confidence.
    pub error: f64,
}

impl Fraction {
    /// Formats the fraction as a percentage, such as `2.1% ± 0.1`. See [`share_text`].
    pub fn text(self, around: &str) -> String {
        share_text(self.share, self.error, around)
    }
}

/// One namespace's misses, broken down by cause.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespaceMisses {
    /// The namespace's name.
    pub namespace: String,
    /// Misses per second.
    pub misses_a_second: f64,
    /// The number of sampled misses.
    pub sampled: u64,
    /// The fraction of misses on keys that never existed or were removed at least 30 minutes ago.
    pub new: Fraction,
    /// The fraction of misses on expired keys.
    pub expired: Fraction,
    /// The fraction of misses on evicted keys.
    pub evicted: Fraction,
    /// The fraction of misses on keys that were deleted, invalidated or flushed.
    pub deleted: Fraction,
    /// The fraction of evicted keys that were requested again within a minute. `None` if nothing was evicted.
    pub evicted_soon: Option<Fraction>,
    /// The fraction of misses on expired keys that would have been hits with twice the TTL. `None` if there were no
    /// such misses.
    pub expired_soon: Option<Fraction>,
}

/// The response to `GET /v1/misses`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Misses {
    /// The length of the period covered, in milliseconds. It ends now.
    pub window_ms: u64,
    /// One item per namespace, in descending order of misses.
    pub items: Vec<NamespaceMisses>,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}
