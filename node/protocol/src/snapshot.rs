//! Snapshots: the keys of a whole cluster in a folder, a file for each partition.
//!
//! ```text
//! DIR/2026-12-24T215500Z/       one snapshot, named by when it began
//!   n1/00000.part               what node n1 wrote
//!   n1/keys.json                the key that its files are sealed with, sealed itself; none: they are plain
//!   n2/00001.part …
//!   manifest.json               a Manifest, written last: without it there is no snapshot
//! ```
//!
//! When one is made is a setting of the cluster, a [`Schedule`] as text.

use crate::size::{format_duration_ms, parse_duration_ms};
use crate::{Incarnation, NamespaceSpec, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

pub const MANIFEST_FILE: &str = "manifest.json";

/// Of [`Manifest`], and of the files that it names.
pub const FORMAT: u32 = 1;

/// Longest path of a folder.
pub const DIR_BYTES_MAX: usize = 1024;

/// `POST /v1/snapshots`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SnapshotRequest {
    /// On each node: where the snapshot gets a folder of its own.
    pub to: String,
    /// Bytes a second that one node writes at most; 0: as many as it can. None: as the cluster has it by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate_bytes: Option<u64>,
}

/// How far one is that is being made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Snapshot {
    /// Its own, on each node.
    #[serde(rename = "folder")]
    pub dir: String,
    /// None any more once it is over.
    pub files: BTreeMap<PartitionId, SnapshotFile>,
    /// Nodes that have written its manifest beside their files.
    #[serde(rename = "toldBy")]
    pub manifest_writers: Vec<NodeId>,
}

/// A partition's file that is whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotFile {
    pub partition: PartitionId,
    /// Below the snapshot's folder: the name of the node that wrote it, and its own.
    pub path: String,
    /// The process that has it in its folder.
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub bytes: u64,
    /// Of the whole file.
    pub crc32: u32,
    /// About how many there are in it.
    pub entries: u64,
    /// The last entry of the partition's log that it has; 0: the partition has no log.
    pub term: u64,
    pub seq: u64,
    /// As of when it has the partition.
    pub at_unix_ms: u64,
}

/// What a snapshot is of.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    pub format: u32,
    /// The cluster, or the node that stood alone.
    pub cluster: NodeId,
    pub name: String,
    /// The release that made it, and what its nodes could say to each other, so what may be in its files.
    pub version: String,
    pub level: u16,
    pub partitions: u16,
    pub begun_unix_ms: u64,
    pub ended_unix_ms: u64,
    pub entries: u64,
    pub bytes: u64,
    pub namespaces: Vec<NamespaceSpec>,
    /// Code of functions, by the names of their libraries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub libraries: BTreeMap<String, String>,
    pub files: Vec<SnapshotFile>,
}

/// When snapshots are made, and how many stay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    pub every_ms: u64,
    pub keep: u16,
    pub to: String,
}

impl Schedule {
    pub const INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 60_000..=365 * 24 * 3_600_000;
    pub const KEEP_MAX: u16 = 10_000;
}

/// `6h 28 /backup/dcache`.
impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Schedule, String> {
        let mut words = text.splitn(3, ' ');
        let (Some(interval), Some(keep), Some(to)) = (words.next(), words.next(), words.next()) else {
            return Err("it says how often, how many stay and where to, as 6h 28 /backup/dcache".into());
        };
        let every_ms = parse_duration_ms(interval).ok().filter(|ms| Schedule::INTERVAL_RANGE_MS.contains(ms));
        let keep = keep.parse().ok().filter(|keep| (1..=Schedule::KEEP_MAX).contains(keep));
        Ok(Schedule {
            every_ms: every_ms.ok_or("snapshots are made every 1m to 365d")?,
            keep: keep.ok_or_else(|| format!("1 to {} snapshots stay", Schedule::KEEP_MAX))?,
            to: check_dir(to)?.into(),
        })
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", format_duration_ms(self.every_ms), self.keep, self.to)
    }
}

/// A folder that means the same to every process: nodes run elsewhere than whoever names it.
pub fn check_dir(path: &str) -> Result<&str, String> {
    let trimmed = path.trim_end_matches('/');
    if !trimmed.starts_with('/') {
        return Err(format!("{path:?} is no folder on the nodes: its path begins with /, and is not / itself"));
    }
    if trimmed.len() > DIR_BYTES_MAX {
        return Err(format!("the path of a folder has at most {DIR_BYTES_MAX} bytes"));
    }
    if trimmed.split('/').any(|part| part == "..") || trimmed.chars().any(char::is_control) {
        return Err(format!("{path:?} goes through .. or has signs that no path should have"));
    }
    Ok(trimmed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_is_what_people_say() {
        let schedule: Schedule = "6h 28 /backup/my caches/".parse().expect("one");
        assert_eq!(schedule, Schedule { every_ms: 6 * 3_600_000, keep: 28, to: "/backup/my caches".into() });
        assert_eq!(schedule.to_string().parse(), Ok(schedule));
        for wrong in ["", "6h", "6h 28", "1s 28 /b", "6h 0 /b", "6h 28 b", "6h 28 /", "6h 28 /a/../b", "x 28 /b"] {
            assert!(wrong.parse::<Schedule>().is_err(), "{wrong}");
        }
    }
}
