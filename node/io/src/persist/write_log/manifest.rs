//! `store/log.json`: the manifest, which says which part of the write log belongs to the partition files.
//!
//! Replacing it commits a checkpoint.

use super::segment::SegmentId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The name of the file in `store/`.
pub const MANIFEST_FILE: &str = "log.json";

/// The contents of [`MANIFEST_FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The chain whose segments are replayed.
    pub chain: u64,
    /// The offset before which the files have all changes.
    pub start: u64,
    /// An offset up to which the log is known to be durable. A log that ends earlier is damaged.
    pub synced: u64,
    /// Whether the chain has every acknowledged write of the logged namespaces.
    pub is_live: bool,
    /// Whether the segments are encrypted.
    pub is_encrypted: bool,
    /// Checksum of the persistence rules at the checkpoint.
    pub rules: u32,
    /// The invalidation time at `start`.
    pub logical_time: u64,
    /// The time of the checkpoint.
    pub written_unix_ms: u64,
    /// The databases that were flushed after the end of the log.
    pub flushed: BTreeSet<u16>,
}

impl Manifest {
    /// Returns whether a restart replays this segment.
    pub fn needs(&self, segment: SegmentId) -> bool {
        segment.chain == self.chain && segment.start >= self.start
    }
}
