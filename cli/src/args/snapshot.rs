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
    /// Write a snapshot of all keys as of one instant
    ///
    /// The snapshot's directory is named after the current time. With --to, the nodes write it: to an S3 bucket, or to a
    /// directory that they share or each have on their own disk. In a directory, the keys of each node are also copied to
    /// another node. With --download, this command writes the whole snapshot.
    Create(SnapshotCreate),
    /// List complete snapshots, newest first
    #[command(visible_alias = "ls")]
    List(SnapshotList),
    /// Verify that a snapshot is complete and intact
    ///
    /// Files that are not on this machine are read from the cluster's nodes.
    Verify(SnapshotVerify),
    /// Restore a snapshot into the same cluster or a different one
    Restore(SnapshotRestore),
    /// Show or change the schedule for automatic snapshots
    Schedule(SnapshotSchedule),
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").args(["to", "download"]).required(true))]
pub struct SnapshotCreate {
    /// Destination of the nodes: s3://BUCKET/PREFIX, or a directory that exists on every node
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub to: Option<String>,

    /// Destination on this machine, to which the keys are streamed; may also be s3://BUCKET/PREFIX
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, conflicts_with_all = ["rate", "no_wait"])]
    pub download: Option<PathBuf>,

    /// Number of complete snapshots to keep in the directory of --download; older ones are deleted
    #[arg(long, value_name = "N", conflicts_with = "to", value_parser = clap::value_parser!(u16).range(1..))]
    pub keep: Option<u16>,

    /// Key that encrypts a download: file:PATH, env:NAME or command:LINE; nodes use their own
    #[arg(long, env = "DCACHE_PERSIST_KEY", value_name = "WHERE")]
    pub persist_key: Option<KeySource>,

    /// Maximum write rate per node with --to, such as 40MiB/s, or `unlimited` [default: 64MiB/s]
    #[arg(long, value_name = "SIZE/s", value_parser = rate)]
    pub rate: Option<u64>,

    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Debug, Args)]
pub struct SnapshotList {
    /// Directory on this machine, or s3://BUCKET/PREFIX [default: the destinations that the cluster uses]
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub dir: Option<PathBuf>,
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
    /// Snapshot directory, or s3://BUCKET/PREFIX/NAME
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub dir: PathBuf,

    /// Also decode every key, as a restore would
    #[arg(long)]
    pub deep: bool,

    #[command(flatten)]
    pub key: KeyFlags,
}

#[derive(Debug, Args)]
pub struct SnapshotRestore {
    /// Snapshot directory, or s3://BUCKET/PREFIX/NAME
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub dir: PathBuf,

    /// Restore only keys in this namespace
    #[arg(long)]
    pub namespace: Option<String>,

    /// Action to take if a key already exists in the cluster
    #[arg(long, value_name = "WHAT", default_value = "replace")]
    pub on_conflict: OnConflict,

    /// Restore the intact keys of a damaged snapshot, and exit with code 9
    #[arg(long)]
    pub partial: bool,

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
#[command(group = ArgGroup::new("destination").args(["to", "download"]))]
#[command(group = ArgGroup::new("new").multiple(true).args(["every", "keep", "to", "download"]).conflicts_with("off"))]
pub struct SnapshotSchedule {
    /// Interval between snapshots, such as 6h; at least 1m with --to
    #[arg(long, value_name = "DUR", value_parser = duration, requires_all = ["keep", "destination"])]
    pub every: Option<Duration>,

    /// Number of complete snapshots to keep; older ones are deleted once a new one is complete
    #[arg(long, value_name = "N", requires_all = ["every", "destination"])]
    pub keep: Option<u16>,

    /// Destination of the nodes: s3://BUCKET/PREFIX, or a directory that exists on every node
    #[arg(long, value_name = "DIR", requires_all = ["every", "keep"], value_hint = ValueHint::DirPath)]
    pub to: Option<String>,

    /// Destination on this machine; the command keeps running, and takes the snapshots itself
    #[arg(long, value_name = "DIR", requires_all = ["every", "keep"], value_hint = ValueHint::DirPath)]
    pub download: Option<PathBuf>,

    /// Key that encrypts the downloads: file:PATH, env:NAME or command:LINE; nodes use their own
    #[arg(long, env = "DCACHE_PERSIST_KEY", value_name = "WHERE")]
    pub persist_key: Option<KeySource>,

    /// Disable automatic snapshots; existing snapshots are kept
    #[arg(long)]
    pub off: bool,
}
