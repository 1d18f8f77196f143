//! Writes this node's part of a cluster snapshot.
//!
//! The node writes the partitions that it serves into the snapshot directory and reports each completed file to the
//! cluster. The manifest is written once all files are complete. `snapshot` in `dcache-cluster` decides what remains to
//! be written.
//!
//! Snapshot files have the same format as those in `store/`, but contain the keys of all namespaces. A cancelled or
//! failed snapshot is removed, starting with its manifest. `snapshot/opened.rs` reads snapshots, and the control plane
//! starts them.
//!
//! The directory is often on a network file system, where any call can block indefinitely. The functions here therefore
//! run on threads of their own, and hold no lock during I/O.

mod loaded;
mod opened;

pub use dcache_core::Class;
pub use loaded::LoadedSnapshot;
pub use opened::{Opened, SnapshotError, list};

use super::Store;
use super::dir::require_free_space_in;
use super::file::{PartitionWriter, WrittenTotals};
use super::seal::SecretKey;
use crate::sys::process;
use dcache_base::disk::{Disk, LocalDisk};
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::{Metadata, OperationStep};
use dcache_cluster::replication::Position;
use dcache_cluster::snapshot::{in_progress, manifest, missing, should_write_manifest};
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::operation::{Operation, OperationId, OperationState};
use dcache_protocol::snapshot::{MANIFEST_FILE, Snapshot, SnapshotFile};
use dcache_protocol::{NodeId, PartitionId};
use dcache_replication::saving::Savable;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Time spent writing files before the thread reports them to the cluster and checks for other work.
const WRITE_SLICE: Duration = Duration::from_secs(1);

/// Poll interval while there is nothing to write.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Retry delay after a disk error or a lack of space.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// Number of attempts to remove a directory, from which other nodes may be deleting files concurrently.
const REMOVALS: u32 = 5;

/// This node's progress on one snapshot.
#[derive(Debug, Default)]
struct SnapshotState {
    /// The files that this process has completed, whether or not the cluster has recorded them.
    files: BTreeMap<PartitionId, SnapshotFile>,
    not_before: Duration,
}

/// This node's view of the snapshot in progress.
struct RunningSnapshot<'a> {
    metadata: &'a Metadata,
    operation: &'a Operation,
    snapshot: &'a Snapshot,
    dir: &'a Path,
    /// The node's name, which is also the name of its subdirectory in `dir`.
    name: &'a str,
    should_continue: &'a dyn Fn() -> bool,
}

impl Store {
    /// Writes this node's part of the snapshot operation `id`, and blocks until the operation is over. Then removes the
    /// snapshot if it is incomplete, or prunes older scheduled snapshots if it is complete.
    ///
    /// `latest` returns the committed metadata. `report` proposes a step; one that does not commit is reported again.
    pub fn run_snapshot(&self, id: OperationId, latest: &dyn Fn() -> Arc<Metadata>, report: &dyn Fn(OperationStep)) {
        let mut memory = SnapshotState::default();
        let is_wanted = || in_progress(&latest()).is_some_and(|(operation, _)| operation.id == id);
        while !self.is_ending.load(Relaxed) {
            let metadata = latest();
            let Some(operation) = metadata.operations.get(&id) else { return };
            let Some(snapshot) = &operation.snapshot else { return };
            let dir = Path::new(&snapshot.dir);

            match operation.state {
                OperationState::Running => {
                    for step in self.take_snapshot(&metadata, &mut memory, &is_wanted).unwrap_or_default() {
                        report(step);
                    }
                }
                OperationState::Paused => {}
                OperationState::Done => self.remove_older(&metadata, dir),
                OperationState::Cancelling | OperationState::Cancelled | OperationState::Failed => remove(dir),
            }

            if operation.state.is_over() {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Writes this node's part of the current snapshot for about one `WRITE_SLICE`. Returns the progress steps to
    /// propose to the cluster.
    fn take_snapshot(
        &self,
        metadata: &Metadata,
        memory: &mut SnapshotState,
        is_wanted: &dyn Fn() -> bool,
    ) -> Option<Vec<OperationStep>> {
        let (operation, snapshot) = in_progress(metadata)?;
        let me = self.core.config().member();
        let now = process::monotonic();
        if now < memory.not_before || self.locked.is_some() {
            return None;
        }

        let should_continue = || !self.is_ending.load(Relaxed) && is_wanted();
        let dir = Path::new(&snapshot.dir);
        let name = &*metadata.nodes.get(&me.node)?.name;
        let target = RunningSnapshot { metadata, operation, snapshot, dir, name, should_continue: &should_continue };

        let mut steps = Vec::new();
        let mut files = Vec::new();
        let mut done = self.write_missing(&target, memory, &mut files);
        if !files.is_empty() {
            done = done.and(LocalDisk.sync_dir(&dir.join(name)));
            steps.push(OperationStep::Wrote(files));
        } else if done.is_ok() && should_write_manifest(metadata, snapshot, me.node) && should_continue() {
            done = target.write_manifest(me.node);
            steps.extend(done.is_ok().then_some(OperationStep::ManifestWritten(me.node)));
        }

        let own = format!("{name}: ");
        let held = operation.held.as_deref();
        match done {
            Err(error) => {
                memory.not_before = now + AGAIN_AFTER;
                let why = format!("{own}{error}");
                steps.extend((held != Some(&why)).then_some(OperationStep::Held(Some(why))));
            }
            Ok(()) => {
                let was_held = !steps.is_empty() && held.is_some_and(|held| held.starts_with(&own));
                steps.extend(was_held.then_some(OperationStep::Held(None)));
            }
        }
        Some(steps)
    }

    /// Writes the missing files of the partitions that this node serves, one at a time, until `WRITE_SLICE` has
    /// elapsed.
    fn write_missing(
        &self,
        target: &RunningSnapshot<'_>,
        memory: &mut SnapshotState,
        files: &mut Vec<SnapshotFile>,
    ) -> io::Result<()> {
        let begun = Instant::now();
        let me = self.core.config().member();
        let table = &target.metadata.table;
        let is_own = |number: &PartitionId| table[number.index()].primary == Some(me);
        let due: Vec<PartitionId> = missing(target.metadata, target.snapshot).filter(is_own).collect();
        if due.is_empty() {
            return Ok(());
        }

        let savable: BTreeMap<PartitionId, Savable> =
            self.core.replicator().savable().into_iter().map(|of| (of.partition, of)).collect();
        // Skip partitions that are not savable yet, because this node is only about to start serving them.
        for part in due.iter().filter_map(|number| savable.get(number)) {
            let file = match target.found(memory, part.partition) {
                Some(file) => Some(SnapshotFile { node: me.node, incarnation: me.incarnation, ..file.clone() }),
                None => self.write_part(target, part)?,
            };
            if let Some(file) = file {
                memory.files.insert(part.partition, file.clone());
                files.push(file);
            }
            if begun.elapsed() >= WRITE_SLICE || !(target.should_continue)() {
                break;
            }
        }
        Ok(())
    }

    /// Writes one partition to the snapshot. Returns `None` if the write was abandoned and must be retried.
    fn write_part(&self, target: &RunningSnapshot<'_>, part: &Savable) -> io::Result<Option<SnapshotFile>> {
        let own = target.dir.join(target.name);
        let number = part.partition;
        let me = self.core.config().member();

        create_dirs(target.dir, &own)?;
        require_free_space_in(&own, part.bytes)?;
        let key = self.dir.key();
        if let Some((_, keys_file)) = &key {
            copy_key(keys_file, &own)?;
        }

        let Some(mut saving) = self.core.replicator().begin_saving_all(number) else { return Ok(None) };
        let mut head = self.head_of(target.metadata, number, 0, false);
        head.salt = key.as_ref().map(|_| SecretKey::salt());
        let fresh = own.join(format!("{:05}.tmp", number.0));
        let written =
            PartitionWriter::create(&fresh, &head, key.as_ref().map(|(key, _)| *key)).and_then(|mut writer| {
                let position = self.save_partition(
                    &mut |frame| writer.add(frame),
                    &mut saving,
                    target.operation.pace.rate_bytes,
                    target.should_continue,
                )?;
                position.map(|position| Ok((position, process::unix_ms(), writer.finish(position)?))).transpose()
            });
        self.core.replicator().end_saving(saving);

        if !matches!(written, Ok(Some(_))) {
            // The temporary file may already have been removed with the directory.
            let _ = fs::remove_file(&fresh);
        }
        let Some((Position { term, seq }, at_unix_ms, WrittenTotals { bytes, crc32 })) = written? else {
            return Ok(None);
        };

        let file_name = format!("{:05}.part", number.0);
        fs::rename(&fresh, own.join(&file_name))?;

        let path = format!("{}/{file_name}", target.name);
        let entries = part.items;
        let Member { node, incarnation } = me;
        Ok(Some(SnapshotFile {
            partition: number,
            path,
            node,
            incarnation,
            bytes,
            crc32,
            entries,
            term,
            seq,
            at_unix_ms,
        }))
    }

    /// Prunes the schedule's directory to the configured number of complete snapshots, if `new` is in that directory.
    fn remove_older(&self, metadata: &Metadata, new: &Path) {
        let Some(schedule) = metadata.snapshot_schedule() else { return };
        let dir = Path::new(&schedule.to);
        if new.parent() != Some(dir) {
            return;
        }

        let cluster = metadata.cluster_id.unwrap_or(self.core.config().id);
        let whole = list(dir).unwrap_or_default().into_iter().filter(|of| of.manifest.cluster == cluster);
        // `list` returns the newest snapshot first.
        for old in whole.skip(usize::from(schedule.keep)).filter(|old| old.dir != new) {
            tracing::info!("removing snapshot {}; keeping the newest {}", old.dir.display(), schedule.keep);
            remove(&old.dir);
        }
    }

    /// Checks that this node could write its part of a snapshot to `dir`. May block indefinitely.
    pub fn probe_dir(&self, dir: &str, node: NodeId) -> Result<(), ApiError> {
        let failed = |code, why: String| ApiError { code, message: why, why: None, hints: Vec::new() };
        if let Some(why) = &self.locked {
            return Err(failed(ErrorCode::Conflict, format!("the node cannot decrypt its persisted data: {why}")));
        }

        let path = Path::new(dir);
        if !path.is_dir() {
            return Err(failed(ErrorCode::NotFound, missing_dir(path).to_string()));
        }

        // A killed process may have left its probe directory behind.
        let probe = path.join(format!(".dcache-{node}"));
        let _ = fs::remove_dir(&probe);
        let tried = DirBuilder::new().mode(0o700).create(&probe).and_then(|()| fs::remove_dir(&probe));
        tried.map_err(|error| failed(ErrorCode::Conflict, format!("cannot write to directory {dir}: {error}")))?;

        let bytes = self.core.partition_stats().memory_bytes.iter().sum();
        require_free_space_in(path, bytes).map_err(|error| failed(ErrorCode::Limit, format!("{dir}: {error}")))
    }
}

fn missing_dir(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("directory {} does not exist", path.display()))
}

impl RunningSnapshot<'_> {
    /// Returns the partition's existing snapshot file if it is still on disk with the expected size. It was written by
    /// this process, or by a previous primary if the directory is shared.
    fn found<'m>(&'m self, memory: &'m SnapshotState, number: PartitionId) -> Option<&'m SnapshotFile> {
        let is_here =
            |file: &&SnapshotFile| fs::metadata(self.dir.join(&file.path)).is_ok_and(|of| of.len() == file.bytes);
        [memory.files.get(&number), self.snapshot.files.get(&number)].into_iter().flatten().find(is_here)
    }

    /// Writes the manifest. Nodes that share a directory write equivalent manifests, so they may overwrite each other.
    fn write_manifest(&self, me: NodeId) -> io::Result<()> {
        let text = serde_json::to_vec_pretty(&manifest(self.metadata, self.operation, self.snapshot, me))?;
        LocalDisk.replace(&self.dir.join(MANIFEST_FILE), &format!("{}.tmp", self.name), &text)
    }
}

/// Creates the snapshot directory and this node's subdirectory. The parent must already exist, because a missing one
/// may indicate an unmounted disk.
fn create_dirs(dir: &Path, own: &Path) -> io::Result<()> {
    if own.is_dir() {
        return Ok(());
    }
    if let Some(parent) = dir.parent().filter(|parent| !parent.is_dir()) {
        return Err(missing_dir(parent));
    }
    DirBuilder::new().recursive(true).mode(0o700).create(own)?;
    dir.parent().map_or(Ok(()), |parent| LocalDisk.sync_dir(parent))
}

fn copy_key(keys_file: &Path, own: &Path) -> io::Result<()> {
    let copy = own.join(super::seal::KEYS_FILE);
    if copy.exists() {
        return Ok(());
    }
    LocalDisk.replace(&copy, "tmp", &fs::read(keys_file)?)
}

fn unless_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

/// Removes a snapshot directory. The manifest is deleted first, so that a partial removal never looks like a valid
/// snapshot.
fn remove(dir: &Path) {
    let try_it = || {
        fs::remove_file(dir.join(MANIFEST_FILE)).or_else(unless_missing)?;
        fs::remove_dir_all(dir).or_else(unless_missing)
    };
    for left in (0..REMOVALS).rev() {
        match try_it() {
            Ok(()) => return,
            Err(error) if left == 0 => tracing::warn!("cannot remove {}: {error}", dir.display()),
            Err(_) => {}
        }
    }
}
