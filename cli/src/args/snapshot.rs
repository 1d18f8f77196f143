//! Arguments of `dcache snapshot`, which backs up and restores the cluster.

use super::operation::WaitFlags;
use clap::{ArgGroup, Args, Subcommand, ValueHint};
use dcache_app::flags::value::{duration, rate};
use dcache_node::KeySource;
use dcache_transfer::args::OnConflict;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum SnapshotVerb {
    /// Write a snapshot of all keys to a directory
    ///
    /// The snapshot's directory is named after the current time. Each node writes the partitions that it serves to a
    /// subdirectory named after the node. If all nodes share DIR, it holds the complete snapshot. If DIR is local to
    /// each node, merge the nodes' snapshot directories into one, for example with `rsync -a`, before you verify or
    /// restore the snapshot. File names never collide.
    Create(SnapshotCreate),
    /// List the complete snapshots in a local directory, newest first
    #[command(visible_alias = "ls")]
    List(SnapshotList),
    /// Verify that a snapshot is complete and intact; does not need a running node
    Verify(SnapshotVerify),
    /// Restore a snapshot into the same cluster or a different one
    Restore(SnapshotRestore),
    /// Show or change the schedule for automatic snapshots
    Schedule(SnapshotSchedule),
}

#[derive(Debug, Args)]
pub struct SnapshotCreate {
    /// Destination directory; must exist on every node and be writable by the node's user
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub to: String,

    /// Maximum write rate per node, such as 40MiB/s, or `unlimited` [default: 64MiB/s]
    #[arg(long, value_name = "SIZE/s", value_parser = rate)]
    pub rate: Option<u64>,

    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Debug, Args)]
pub struct SnapshotList {
    /// Directory that contains the snapshots
    #[arg(value_name = "DIR", default_value = ".", value_hint = ValueHint::DirPath)]
    pub dir: PathBuf,
}

/// Flags that supply the keys for encrypted snapshots.
#[derive(Debug, Args)]
pub struct KeyFlags {
    /// Encryption key that the nodes used for the snapshot: file:PATH, env:NAME or command:LINE; repeat it if they used
    /// different keys
    #[arg(long, env = "DCACHE_PERSIST_KEY", value_name = "WHERE")]
    pub persist_key: Vec<KeySource>,
}

#[derive(Debug, Args)]
pub struct SnapshotVerify {
    /// Snapshot directory
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub dir: PathBuf,

    /// Also load every key, as a restore would
    #[arg(long)]
    pub deep: bool,

    #[command(flatten)]
    pub key: KeyFlags,
}

#[derive(Debug, Args)]
pub struct SnapshotRestore {
    /// Snapshot directory
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub dir: PathBuf,

    /// Restore only keys in this namespace
    #[arg(long)]
    pub namespace: Option<String>,

    /// Action to take if a key already exists in the cluster
    #[arg(long, value_name = "WHAT", default_value = "replace")]
    pub on_conflict: OnConflict,

    /// Read the whole snapshot and report its contents without making changes
    #[arg(long)]
    pub dry_run: bool,

    /// Start from the beginning instead of resuming an interrupted restore
    #[arg(long)]
    pub from_start: bool,

    #[command(flatten)]
    pub key: KeyFlags,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("new").multiple(true).args(["every", "keep", "to"]).conflicts_with("off"))]
pub struct SnapshotSchedule {
    /// Interval between snapshots, such as 6h
    #[arg(long, value_name = "DUR", value_parser = duration, requires_all = ["keep", "to"])]
    pub every: Option<Duration>,

    /// Number of complete snapshots to keep; older ones are deleted once a new one is complete
    #[arg(long, value_name = "N", requires_all = ["every", "to"])]
    pub keep: Option<u16>,

    /// Destination directory; must exist on every node and be writable by the node's user
    #[arg(long, value_name = "DIR", requires_all = ["every", "keep"], value_hint = ValueHint::DirPath)]
    pub to: Option<String>,

    /// Disable automatic snapshots; existing snapshots are kept
    #[arg(long)]
    pub off: bool,
}
