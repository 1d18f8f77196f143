//! Snapshots: a backup of all keys in a cluster as of one instant, in a directory or under a prefix of an S3 bucket.
//!
//! ```text
//! DIR/2026-12-24T215500Z/       one snapshot, named after its start time
//!   n1/n1-0a1b2c3d.part         the keys of node n1
//!   n2/n1-0a1b2c3d.part         their second copy, which node n2 has written; only in directories
//!   manifest.json               the Manifest, written last; a snapshot without it is incomplete
//! ```
//!
//! Format 1 has one file per partition instead, such as `n1/00000.part`, and the wrapped encryption key in `n1/keys.json`.
//! Automatic snapshots are configured by a cluster setting that holds a [`Schedule`] as text.

use crate::size::{format_duration_ms, parse_duration_ms};
use crate::{Incarnation, NamespaceSpec, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The file name of a snapshot's [`Manifest`].
pub const MANIFEST_FILE: &str = "manifest.json";

/// The format version of the [`Manifest`] and the files that it lists.
pub const FORMAT: u32 = 2;

/// The start of a location in an S3 bucket.
pub const S3_SCHEME: &str = "s3://";

/// Maximum number of bytes in a [`FileRange`].
pub const RANGE_BYTES_MAX: u64 = 512 << 10;

/// Maximum length of a snapshot directory's path, in bytes.
pub const DIR_BYTES_MAX: usize = 1024;

/// The body of `POST /v1/snapshots`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SnapshotRequest {
    /// The directory on each node, or the `s3://` prefix, in which the snapshot's own directory is created.
    pub to: String,
    /// The maximum bytes per second that one node writes. 0 means no limit, and `None` selects the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_bytes: Option<u64>,
}

/// Progress of a snapshot that is being written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Snapshot {
    /// The snapshot's own directory on each node.
    #[serde(rename = "folder")]
    pub dir: String,
    /// The files that nodes of release 0.3.0 or earlier have reported. Only the replay of their log needs them.
    pub files: BTreeMap<PartitionId, SnapshotFile>,
    /// The nodes that have written the manifest next to their files.
    #[serde(rename = "toldBy")]
    pub manifest_writers: Vec<NodeId>,
    /// The present attempt. Cleared when the operation is paused or ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capture: Option<Capture>,
    /// The number of attempts that have failed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restarts: u32,
}

/// One attempt at a snapshot: the keys that the nodes have frozen at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Capture {
    /// The random ID of the frozen keys.
    pub id: u64,
    /// The instant, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The share of each node that had slots.
    pub shares: BTreeMap<NodeId, CaptureShare>,
    /// The number of reports of progress so far.
    pub reports: u64,
}

/// One node's share of a [`Capture`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CaptureShare {
    /// The process that has the frozen keys.
    pub incarnation: Incarnation,
    /// The node that writes the second copy, if the destination needs one.
    pub backup: Option<NodeId>,
    /// The file, once it is complete.
    pub file: Option<ManifestFile>,
}

/// A file in a [`Manifest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ManifestFile {
    /// The partition that the file contains. Only format 1 has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<PartitionId>,
    /// The path relative to the snapshot's directory.
    pub path: String,
    /// The path of an identical file that another node has written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<String>,
    /// The file's size.
    pub bytes: u64,
    /// The CRC-32 of the whole file.
    pub crc32: u32,
    /// The number of keys in the file. In format 1, it is approximate.
    pub entries: u64,
}

impl ManifestFile {
    /// Returns the paths of the file and of its copy.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        [&self.path].into_iter().chain(&self.copy).map(String::as_str)
    }
}

/// A complete snapshot, as `GET /v1/snapshots` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotSummary {
    /// The snapshot's own directory.
    pub folder: String,
    /// The name of the cluster.
    pub cluster: String,
    /// The dcache version that wrote the snapshot.
    pub version: String,
    /// The instant of the snapshot, in Unix milliseconds.
    pub begun_unix_ms: u64,
    /// Completion time, in Unix milliseconds.
    pub ended_unix_ms: u64,
    /// The cluster's partition count.
    pub partitions: u16,
    /// The number of keys.
    pub entries: u64,
    /// The total size of the files, without their copies.
    pub bytes: u64,
    /// The names of the namespaces.
    pub namespaces: Vec<String>,
    /// The names of the function libraries.
    pub libraries: Vec<String>,
    /// The number of files of which no copy was found.
    pub missing_files: usize,
}

/// The query of `GET /v1/snapshots/file`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FileQuery {
    /// The absolute path of a manifest or of a file that it lists.
    pub path: String,
    /// The offset of the first byte to read.
    pub offset: u64,
    /// The node that has the file. If this is omitted, all nodes are asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
}

/// A part of a snapshot's file on a node's disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FileRange {
    /// The node that has the file.
    pub node: NodeId,
    /// The size of the whole file.
    pub file_bytes: u64,
    /// Up to 512 KiB of the file, in base64.
    pub data: String,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// A partition file that a node of release 0.3.0 or earlier has completed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotFile {
    /// The partition that the file contains.
    pub partition: PartitionId,
    /// The path relative to the snapshot's directory: the writing node's name, then the file name.
    pub path: String,
    /// The node that wrote the file.
    pub node: NodeId,
    /// The incarnation of the process that wrote the file.
    pub incarnation: Incarnation,
    /// The file's size.
    pub bytes: u64,
    /// The CRC-32 of the whole file.
    pub crc32: u32,
    /// The approximate number of entries in the file.
    pub entries: u64,
    /// The term of the last replication log entry that the file includes, or 0 if the partition has no log.
    pub term: u64,
    /// The position of the last replication log entry that the file includes.
    pub seq: u64,
    /// The point in time that the file's contents reflect, in Unix milliseconds.
    pub at_unix_ms: u64,
}

/// A description of a snapshot's origin and contents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The format version. See [`FORMAT`].
    pub format: u32,
    /// The ID of the cluster, or of the node if it was standalone.
    pub cluster: NodeId,
    /// The cluster's name.
    pub name: String,
    /// The dcache version that wrote the snapshot.
    pub version: String,
    /// The cluster's protocol level, which determines what the files may contain.
    pub level: u16,
    /// The cluster's partition count.
    pub partitions: u16,
    /// The instant of the snapshot, in Unix milliseconds. In format 1, its start time.
    pub begun_unix_ms: u64,
    /// Completion time, in Unix milliseconds.
    pub ended_unix_ms: u64,
    /// The number of keys in all files.
    pub entries: u64,
    /// The total size of the files, without their copies.
    pub bytes: u64,
    /// The cluster's namespaces.
    pub namespaces: Vec<NamespaceSpec>,
    /// The patterns of the cluster's pin rules, which are needed to find the keys in files of format 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pin_rules: Vec<String>,
    /// The source code of each function library, by library name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub libraries: BTreeMap<String, String>,
    /// The files.
    pub files: Vec<ManifestFile>,
}

impl Manifest {
    /// Returns the summary of the snapshot in `folder`.
    pub fn summary(&self, folder: String, missing_files: usize) -> SnapshotSummary {
        SnapshotSummary {
            folder,
            cluster: self.name.clone(),
            version: self.version.clone(),
            begun_unix_ms: self.begun_unix_ms,
            ended_unix_ms: self.ended_unix_ms,
            partitions: self.partitions,
            entries: self.entries,
            bytes: self.bytes,
            namespaces: self.namespaces.iter().map(|spec| spec.name.clone()).collect(),
            libraries: self.libraries.keys().cloned().collect(),
            missing_files,
        }
    }
}

/// Returns the name of the directory of a snapshot that starts at `unix_ms`.
pub fn dir_name(unix_ms: u64) -> String {
    crate::time::rfc3339_seconds(unix_ms).replace(':', "")
}

/// The interval, retention and destination of automatic snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// The interval between snapshots, in milliseconds.
    pub every_ms: u64,
    /// The number of snapshots to retain.
    pub keep: u16,
    /// The directory on each node, or the `s3://` prefix, that has the snapshots.
    pub to: String,
}

impl Schedule {
    /// Allowed range of `every_ms`.
    pub const INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 60_000..=365 * 24 * 3_600_000;
    /// Maximum for `keep`.
    pub const KEEP_MAX: u16 = 10_000;
}

/// Parses an interval, a retention count and a directory, such as `6h 28 /backup/dcache`.
impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Schedule, String> {
        let words: Vec<&str> = text.splitn(3, ' ').collect();
        let [interval, keep, to] = words[..] else {
            return Err("expected an interval, a number of snapshots to keep and a directory, such as 6h 28 \
                 /backup/dcache"
                .into());
        };

        let every_ms = parse_duration_ms(interval).ok().filter(|ms| Schedule::INTERVAL_RANGE_MS.contains(ms));
        let keep = keep.parse().ok().filter(|keep| (1..=Schedule::KEEP_MAX).contains(keep));
        Ok(Schedule {
            every_ms: every_ms.ok_or("the snapshot interval must be 1m to 365d")?,
            keep: keep.ok_or_else(|| format!("the number of snapshots to keep must be 1 to {}", Schedule::KEEP_MAX))?,
            to: check_dir(to)?.into(),
        })
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", format_duration_ms(self.every_ms), self.keep, self.to)
    }
}

/// Validates a destination of snapshots and returns it without trailing slashes. A path must be absolute, because the nodes
/// do not share the caller's working directory.
pub fn check_dir(path: &str) -> Result<&str, String> {
    let trimmed = path.trim_end_matches('/');
    if !trimmed.starts_with('/') && trimmed.strip_prefix(S3_SCHEME).is_none_or(|rest| rest.starts_with('/')) {
        return Err(format!(
            "invalid directory {path:?}: must be an absolute path on the nodes, other than /, or s3://BUCKET/PREFIX"
        ));
    }
    if trimmed.len() > DIR_BYTES_MAX {
        return Err(format!("the directory path must not exceed {DIR_BYTES_MAX} bytes"));
    }
    if trimmed.split('/').any(|part| part == "..") || trimmed.chars().any(char::is_control) {
        return Err(format!("invalid directory {path:?}: must not contain .. or control characters"));
    }
    Ok(trimmed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_round_trips_and_rejects_invalid_text() {
        let schedule: Schedule = "6h 28 /backup/my caches/".parse().expect("valid schedule");
        assert_eq!(schedule, Schedule { every_ms: 6 * 3_600_000, keep: 28, to: "/backup/my caches".into() });
        assert_eq!(schedule.to_string().parse(), Ok(schedule));
        for wrong in
            ["", "6h", "6h 28", "1s 28 /b", "6h 0 /b", "6h 28 b", "6h 28 /", "6h 28 /a/../b", "x 28 /b", "6h 28 s3://"]
        {
            assert!(wrong.parse::<Schedule>().is_err(), "{wrong}");
        }
    }
}
