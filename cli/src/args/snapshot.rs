//! `snapshot`: all keys of the cluster in a folder, and back.

use super::operation::WaitFlags;
use clap::{ArgGroup, Args, Subcommand, ValueHint};
use dcache_app::flags::value::{duration, rate};
use dcache_bulk::args::OnConflict;
use dcache_node::KeySource;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum SnapshotVerb {
    /// Write all keys of the cluster into a folder
    ///
    /// Each node writes the partitions that it serves, below its own name in a folder that is named by the time. When DIR is one that all
    /// nodes share, the snapshot is whole there. When it is on a disk of each node, copy the snapshot's folders of all nodes into one, as with
    /// `rsync -a`, before you check or restore it; none of their files have the same name.
    Create(SnapshotCreate),
    /// List the whole snapshots in a folder of this machine, the newest first
    #[command(visible_alias = "ls")]
    List(SnapshotList),
    /// Check that a snapshot is whole; no node is needed
    Verify(SnapshotVerify),
    /// Bring the keys of a snapshot into the cluster, which may be another one
    Restore(SnapshotRestore),
    /// Have the cluster make snapshots by itself, or show when it does
    Schedule(SnapshotSchedule),
}

#[derive(Debug, Args)]
pub struct SnapshotCreate {
    /// Folder that is there on every node, and that its user can write to
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub to: String,

    /// Bytes a second that one node writes at most, as 40MiB/s; `unlimited` [default: 64MiB/s]
    #[arg(long, value_name = "SIZE/s", value_parser = rate)]
    pub rate: Option<u64>,

    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Debug, Args)]
pub struct SnapshotList {
    /// Where snapshots were written to
    #[arg(value_name = "DIR", default_value = ".", value_hint = ValueHint::DirPath)]
    pub dir: PathBuf,
}

/// With which sealed files are opened.
#[derive(Debug, Args)]
pub struct KeyFlags {
    /// Key of sealed snapshots, as the nodes had it: file:PATH, env:NAME or command:LINE; repeat it if nodes had others
    #[arg(long, env = "DCACHE_PERSIST_KEY", value_name = "WHERE")]
    pub persist_key: Vec<KeySource>,
}

#[derive(Debug, Args)]
pub struct SnapshotVerify {
    /// Folder of the snapshot
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub dir: PathBuf,

    /// Read every key too, as restoring it would
    #[arg(long)]
    pub deep: bool,

    #[command(flatten)]
    pub key: KeyFlags,
}

#[derive(Debug, Args)]
pub struct SnapshotRestore {
    /// Folder of the snapshot
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub dir: PathBuf,

    /// Only keys of this namespace
    #[arg(long)]
    pub namespace: Option<String>,

    /// What becomes of a key that is in the cluster already
    #[arg(long, value_name = "WHAT", default_value = "replace")]
    pub on_conflict: OnConflict,

    /// Read the whole snapshot and tell what is in it; change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Begin anew, even if restoring this snapshot was interrupted
    #[arg(long)]
    pub from_start: bool,

    #[command(flatten)]
    pub key: KeyFlags,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("new").multiple(true).args(["every", "keep", "to"]).conflicts_with("off"))]
pub struct SnapshotSchedule {
    /// How often one is made, as 6h
    #[arg(long, value_name = "DUR", value_parser = duration, requires_all = ["keep", "to"])]
    pub every: Option<Duration>,

    /// How many whole ones stay in the folder; older ones are removed once a new one is whole
    #[arg(long, value_name = "N", requires_all = ["every", "to"])]
    pub keep: Option<u16>,

    /// Folder that is there on every node, and that its user can write to
    #[arg(long, value_name = "DIR", requires_all = ["every", "keep"], value_hint = ValueHint::DirPath)]
    pub to: Option<String>,

    /// Make none any more; those that there are stay
    #[arg(long)]
    pub off: bool,
}
