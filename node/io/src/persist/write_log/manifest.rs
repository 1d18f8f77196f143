//! `store/log.json`: the manifest, which says which part of the write log belongs to the partition files.
//!
//! Replacing it commits a checkpoint.

use super::segment::SegmentId;
use crate::persist::dir::STORE_DIR;
use dcache_protocol::{Epoch, Incarnation, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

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
    /// The partitions that have a file on a standalone node. Its checkpoints delete none, so a missing one is damage.
    pub files: BTreeSet<PartitionId>,
    /// The stamp of each of those files, or `None` if the files are not tied to this manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stamps: Option<BTreeMap<PartitionId, u32>>,
    /// Whether a shutdown has ended the log at `synced`, so that a later segment does not belong to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_closed: bool,
    /// The epoch of the node's metadata when the checkpoint began.
    #[serde(default)]
    pub epoch: Epoch,
    /// The process that writes the log, if it is a cluster member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<Incarnation>,
}

/// Returns the chain of the latest checkpoint in `data_dir`, if there is a readable one.
pub fn stored_chain(data_dir: &Path) -> Option<u64> {
    let bytes = std::fs::read(data_dir.join(STORE_DIR).join(MANIFEST_FILE)).ok()?;
    let manifest: Manifest = serde_json::from_slice(&bytes).ok()?;
    Some(manifest.chain)
}

impl Manifest {
    /// Returns whether a restart replays this segment.
    pub fn needs(&self, segment: SegmentId) -> bool {
        segment.chain == self.chain && segment.start >= self.start
    }
}
