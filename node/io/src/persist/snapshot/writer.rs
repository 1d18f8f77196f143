//! Does this node's share of a snapshot operation. `snapshot` in `dcache-cluster` decides what that is.

use super::catalog::{prune, remove, write_manifest};
use super::opened::Opened;
use super::part::{PartKey, PartWriter, Window};
use crate::persist::Store;
use crate::sys::process;
use dcache_archive::{Destination, Directory, Source, is_in_bucket};
use dcache_cluster::metadata::{Metadata, OperationStep};
use dcache_cluster::snapshot::{self, SnapshotStep, first_node, has_all_files, in_progress, manifest_writers};
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::operation::{Operation, OperationId, OperationState};
use dcache_protocol::resp::value::Value;
use dcache_protocol::snapshot::{Capture, MANIFEST_FILE, ManifestFile, Snapshot};
use dcache_protocol::{NodeId, PartitionId, SLOTS};
use dcache_rdb::cursor::Cursor;
use dcache_replication::frozen::{FrozenError, FrozenId};
use dcache_storage::space::require_free_space_in;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Interval between reports of progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Poll interval while there is nothing to write.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Delay after an error.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Number of bytes that a copy takes at a time.
const COPIED_BYTES: usize = 512 << 10;

/// The cluster, as the thread of a snapshot needs it. Every call may block.
pub trait SnapshotHost {
    /// Returns the latest committed metadata.
    fn metadata(&self) -> Arc<Metadata>;

    /// Proposes a step of the operation, and returns whether this node has applied it.
    fn report(&self, step: OperationStep) -> bool;

    /// Runs a request like a client of the gateway.
    fn request(&self, args: &[Vec<u8>]) -> Value;

    /// Returns the snapshot files of another node.
    fn files_of(&self, node: NodeId) -> Box<dyn Source>;
}

/// This node's view of the snapshot in progress.
struct Writer<'a> {
    store: &'a Store,
    host: &'a dyn SnapshotHost,
    metadata: &'a Metadata,
    operation: &'a Operation,
    snapshot: &'a Snapshot,
    /// The destination, and the snapshot's own directory in it.
    root: &'a Path,
    dir: &'a Path,
    me: NodeId,
    /// The node's name, which is also the name of its subdirectory.
    name: &'a str,
}

/// The reason why a node has stopped working on a capture.
enum Stop {
    /// The capture has been replaced, or the operation has been paused or has ended.
    Superseded,
    Lost(FrozenError),
    Failed(io::Error),
}

/// Limits the rate of writing one file, and reports its progress.
struct Pacer {
    due: Instant,
    reported: Instant,
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Stop {
        Stop::Failed(error)
    }
}

impl From<FrozenError> for Stop {
    fn from(error: FrozenError) -> Stop {
        Stop::Lost(error)
    }
}

impl Store {
    /// Does this node's share of the snapshot operation `id`, and blocks until the operation is over. Then removes the
    /// snapshot if it is incomplete, or older scheduled snapshots if it is complete.
    pub fn run_snapshot(&self, id: OperationId, host: &dyn SnapshotHost) {
        let me = self.core.config().id;
        let mut unreported = None;
        let mut not_before = Instant::now();

        while !self.is_ending.load(Relaxed) {
            let metadata = host.metadata();
            let Some(operation) = metadata.operations.get(&id) else { return };
            let Some(snapshot) = &operation.snapshot else { return };
            let Some(node) = metadata.nodes.get(&me) else { return };

            let dir = Path::new(&snapshot.dir);
            let root = dir.parent().unwrap_or(dir);
            let name = &node.name;
            let writer = Writer { store: self, host, metadata: &metadata, operation, snapshot, root, dir, me, name };

            if operation.state.is_over() {
                if let Err(error) = writer.clean_up() {
                    tracing::warn!("cannot remove old or incomplete snapshots from {}: {error}", root.display());
                }
                return;
            }

            if operation.state == OperationState::Running && Instant::now() >= not_before {
                match unreported.take().map_or_else(|| writer.next_step(), |step| Ok(Some(step))) {
                    Ok(Some(step)) => unreported = writer.report(step),
                    Ok(None) => {}
                    Err(error) => {
                        writer.hold(&error);
                        not_before = Instant::now() + RETRY_DELAY;
                    }
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Checks that this node could write its share of a snapshot to `dir`.
    pub fn probe_dir(&self, dir: &str) -> Result<(), ApiError> {
        let dir = Path::new(dir);

        dcache_archive::open(dir).and_then(|place| self.probe(&*place, dir)).map_err(|error| {
            let code = match error.kind() {
                io::ErrorKind::NotFound => ErrorCode::NotFound,
                io::ErrorKind::StorageFull => ErrorCode::Limit,
                _ => ErrorCode::Conflict,
            };
            ApiError { code, message: error.to_string(), why: None, hints: Vec::new() }
        })
    }

    fn probe(&self, place: &dyn Destination, dir: &Path) -> io::Result<()> {
        if let Some(why) = &self.locked {
            return Err(io::Error::other(format!("the node cannot decrypt its persisted data: {why}")));
        }

        place.probe(dir, &self.core.config().id.to_string())?;
        if is_in_bucket(dir) {
            return Ok(());
        }

        require_free_space_in(dir, self.served_bytes())
            .map_err(|error| io::Error::new(io::ErrorKind::StorageFull, format!("{}: {error}", dir.display())))
    }

    fn served_bytes(&self) -> u64 {
        self.core.partition_stats().memory_bytes.iter().sum()
    }

    /// Returns the key of this node's files, if they are encrypted.
    fn part_key(&self) -> io::Result<Option<PartKey>> {
        let Some((data_key, path)) = self.dir.key() else { return Ok(None) };
        let wrapped = serde_json::from_slice(&std::fs::read(path)?)?;

        Ok(Some(PartKey { data_key: data_key.clone(), wrapped }))
    }
}

impl Writer<'_> {
    /// Does the next piece of work, if there is one, and returns the step that reports it.
    fn next_step(&self) -> io::Result<Option<OperationStep>> {
        if self.metadata.level < ONE_SERVER {
            let why = Some("snapshots must wait until every node is upgraded".into());
            return Ok(Some(OperationStep::End { state: OperationState::Failed, why }));
        }

        let Some(capture) = &self.snapshot.capture else {
            let is_due = snapshot::needs_capture(self.snapshot) && first_node(self.metadata) == Some(self.me);
            return is_due.then(|| self.freeze()).transpose();
        };

        let step = match self.work_on(capture) {
            Ok(step) => step,
            Err(Stop::Superseded) => None,
            Err(Stop::Lost(error)) => {
                Some(SnapshotStep::Restart { capture: capture.id, why: format!("{}: {error}", self.name) })
            }
            Err(Stop::Failed(error)) => return Err(error),
        };
        Ok(step.map(OperationStep::Snapshot))
    }

    fn freeze(&self) -> io::Result<OperationStep> {
        let id = process::random_u64()?;
        let at_unix_ms = process::unix_ms();

        let capture = Cursor::new(id, &self.host.request(&Cursor::begin_request(id))).and_then(|cursor| {
            let owners: Vec<NodeId> = cursor.nodes().collect();
            let capture = snapshot::capture(&self.host.metadata(), self.snapshot, id, at_unix_ms, &owners);
            capture.ok_or_else(|| "a node has been removed".into())
        });

        let capture = capture.inspect_err(|_| _ = self.host.request(&Cursor::end_request(id)));
        Ok(OperationStep::Snapshot(SnapshotStep::Capture(capture.map_err(io::Error::other)?)))
    }

    fn work_on(&self, capture: &Capture) -> Result<Option<SnapshotStep>, Stop> {
        let file_step = |node, file| Ok(Some(SnapshotStep::File { capture: capture.id, node, file }));

        if capture.shares.get(&self.me).is_some_and(|share| share.file.is_none()) {
            let file = self.write_own_file(capture);
            self.store.core.replicator().end_frozen(FrozenId::Client(capture.id));
            return file_step(self.me, file?);
        }

        for (node, share) in capture.shares.iter().filter(|(_, share)| share.backup == Some(self.me)) {
            if let Some(file) = share.file.as_ref().filter(|file| file.copy.is_none()) {
                return file_step(*node, self.copy(capture, *node, file)?);
            }
        }

        if !has_all_files(capture) || !manifest_writers(self.snapshot, capture).contains(&self.me) {
            return Ok(None);
        }

        let manifest = snapshot::manifest(self.metadata, capture, self.me, process::unix_ms());
        write_manifest(&*dcache_archive::open(self.dir)?, self.dir, &manifest)?;
        Ok(Some(SnapshotStep::Manifest { capture: capture.id, node: self.me }))
    }

    fn write_own_file(&self, capture: &Capture) -> Result<ManifestFile, Stop> {
        let replicator = self.store.core.replicator();
        let id = FrozenId::Client(capture.id);
        let place = dcache_archive::open(self.dir)?;

        // The files of an earlier capture are useless. They are removed again at the end, where a failure is reported.
        let _ = place.remove_file(&self.dir.join(MANIFEST_FILE));
        let _ = place.remove_dir(&self.dir.join(self.name));
        self.store.probe(&*place, self.root)?;

        let path = format!("{0}/{0}-{1:08x}.part", self.name, capture.id as u32);
        let upload = place.create(self.root, &self.dir.join(&path), self.store.served_bytes())?;
        let mut file = PartWriter::new(upload, self.store.part_key()?.as_ref())?;
        let mut pacer = Pacer::new();

        for number in 0.. {
            let Some(chunk) = replicator.read_frozen(id, number)? else { break };
            file.add(&chunk)?;

            // The rate limits only the scan. Keys that writes have copied take memory until they are in the file.
            pacer.spend(chunk.len(), self.pace_of(capture)?);
            loop {
                let progress = replicator.frozen_progress(id)?;
                pacer.report_if_due(|| self.report_progress(capture, progress.next_slot));
                if progress.has_backlog {
                    pacer.forgive();
                }
                if !pacer.sleep() {
                    break;
                }
                self.pace_of(capture)?;
            }
        }

        self.report_progress(capture, SLOTS);
        Ok(file.finish(path)?)
    }

    /// Stores a second copy of the `file` that `node` has written.
    fn copy(&self, capture: &Capture, node: NodeId, file: &ManifestFile) -> Result<ManifestFile, Stop> {
        let copy = format!("{}/{}", self.name, file.path.rsplit('/').next().unwrap_or_default());
        let original = self.dir.join(&file.path);
        let target = self.dir.join(&copy);
        let copied = ManifestFile { copy: Some(copy), ..file.clone() };

        // On shared storage, a second name serves as well.
        if Directory.link(self.root, &original, &target).is_ok() {
            return Ok(copied);
        }

        require_free_space_in(self.root, file.bytes)?;
        let source = self.host.files_of(node);
        let mut window = Window::open(&*source, &original)?;
        let mut upload = Directory.create(self.root, &target, file.bytes)?;
        let mut sum = crc32fast::Hasher::new();
        let mut pacer = Pacer::new();

        for offset in (0..window.size).step_by(COPIED_BYTES) {
            let bytes = window.get(offset, COPIED_BYTES)?;
            sum.update(bytes);
            upload.write_all(bytes)?;

            pacer.spend(bytes.len(), self.pace_of(capture)?);
            loop {
                pacer.report_if_due(|| self.report_progress(capture, 0));
                if !pacer.sleep() {
                    break;
                }
                self.pace_of(capture)?;
            }
        }

        if sum.finalize() != file.crc32 {
            return Err(io::Error::other(format!("{} has changed since it was written", original.display())).into());
        }
        upload.finish()?;
        Ok(copied)
    }

    /// Returns the present limit in bytes per second, where 0 is none. Fails unless `capture` is still being written.
    fn pace_of(&self, capture: &Capture) -> Result<u64, Stop> {
        let metadata = self.host.metadata();
        let (operation, snapshot) = in_progress(&metadata).ok_or(Stop::Superseded)?;

        let is_current = snapshot.capture.as_ref().is_some_and(|present| present.id == capture.id);
        match is_current && !self.store.is_ending.load(Relaxed) {
            true => Ok(operation.pace.rate_bytes),
            false => Err(Stop::Superseded),
        }
    }

    /// Reports that this node has written its partitions before `next_slot`.
    fn report_progress(&self, capture: &Capture, next_slot: u16) {
        let count = self.operation.moves.len().max(1);
        let finished = usize::from(next_slot) * count / usize::from(SLOTS);
        let is_own = |number: &usize| {
            let primary = self.metadata.table[number * self.metadata.table.len() / count].primary;
            primary.is_some_and(|primary| primary.node == self.me)
        };

        let partitions = (0..finished).filter(is_own).map(|number| PartitionId(number as u16)).collect();
        self.host.report(OperationStep::Snapshot(SnapshotStep::Progress { capture: capture.id, partitions }));
        self.release_hold();
    }

    /// Proposes `step`. Returns it if it must be proposed again.
    fn report(&self, step: OperationStep) -> Option<OperationStep> {
        if self.host.report(step.clone()) {
            self.release_hold();
            return None;
        }

        match &step {
            OperationStep::Snapshot(SnapshotStep::Capture(capture)) => {
                self.host.request(&Cursor::end_request(capture.id));
                None
            }
            OperationStep::Snapshot(SnapshotStep::File { capture, .. }) => {
                self.snapshot.capture.as_ref().is_some_and(|present| present.id == *capture).then_some(step)
            }
            _ => None,
        }
    }

    fn hold(&self, error: &io::Error) {
        // One reason is enough. Messages differ in details, and each change would be an entry of the metadata log.
        if !self.is_holding() {
            self.host.report(OperationStep::Held(Some(format!("{}: {error}", self.name))));
        }
    }

    fn release_hold(&self) {
        if self.is_holding() {
            self.host.report(OperationStep::Held(None));
        }
    }

    fn is_holding(&self) -> bool {
        let metadata = self.host.metadata();
        let held = metadata.snapshot_operation().and_then(|operation| operation.held.as_deref());

        held.and_then(|held| held.strip_prefix(self.name)).is_some_and(|rest| rest.starts_with(": "))
    }

    /// Removes the snapshot unless it is complete. Otherwise, removes the files of failed captures and old snapshots.
    fn clean_up(&self) -> io::Result<()> {
        let is_complete = self.operation.state == OperationState::Done;
        if is_complete && is_in_bucket(self.dir) && first_node(self.metadata) != Some(self.me) {
            return Ok(());
        }

        let place = dcache_archive::open(self.dir)?;
        if !is_complete {
            return remove(&*place, self.dir);
        }

        let Ok(Opened { manifest, .. }) = Opened::read(place.clone(), self.dir) else { return Ok(()) };
        for dir in place.subdirectories(self.dir)? {
            let mut paths = manifest.files.iter().flat_map(ManifestFile::paths);
            let is_of_node = self.metadata.nodes.values().any(|node| dir.ends_with(&node.name));
            if is_of_node && !paths.any(|path| self.dir.join(path).starts_with(&dir)) {
                place.remove_dir(&dir)?;
            }
        }

        match self.metadata.snapshot_schedule().filter(|schedule| Path::new(&schedule.to) == self.root) {
            Some(schedule) => prune(&place, self.dir, manifest.cluster, schedule.keep.into()),
            None => Ok(()),
        }
    }
}

impl Pacer {
    fn new() -> Pacer {
        Pacer { due: Instant::now(), reported: Instant::now() }
    }

    /// Notes that `bytes` have been written under a limit of `rate` bytes per second, where 0 is none.
    fn spend(&mut self, bytes: usize, rate: u64) {
        // A slow disk earns no right to a later burst.
        let earliest = Instant::now().checked_sub(POLL_INTERVAL).unwrap_or(self.due);
        let cost = Duration::from_micros((bytes as u64 * 1_000_000).checked_div(rate).unwrap_or(0));

        self.due = self.due.max(earliest) + cost;
    }

    fn forgive(&mut self) {
        self.due = Instant::now();
    }

    /// Sleeps briefly if the next write is not due yet. Returns `false` if it is.
    fn sleep(&self) -> bool {
        let left = self.due.saturating_duration_since(Instant::now());
        std::thread::sleep(left.min(POLL_INTERVAL));
        !left.is_zero()
    }

    fn report_if_due(&mut self, report: impl FnOnce()) {
        if self.reported.elapsed() >= REPORT_INTERVAL {
            report();
            self.reported = Instant::now();
        }
    }
}
