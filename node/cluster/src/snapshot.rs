//! Snapshot coordination: decides which partitions remain to be written, when to write the manifest, and when the
//! snapshot is complete.
//!
//! ```text
//! each primary writes its partitions ─► every partition has a file on a live node ─► those nodes write the manifest ─► done
//! ```
//!
//! If a node fails, its files become unavailable unless the directory is shared. The new primaries look for those files
//! and rewrite any that they cannot find. All state is in the metadata, so nodes and leaders may change at any time.
//! File I/O is implemented outside this crate.

pub mod schedule;

use crate::metadata::{Metadata, OperationStep};
use dcache_protocol::operation::{Operation, OperationState};
use dcache_protocol::snapshot::{FORMAT, Manifest, Snapshot, SnapshotFile};
use dcache_protocol::{NodeId, NodeState, PartitionId};
use std::time::Duration;

/// Time without progress after which a snapshot fails. A running snapshot blocks all other operations.
pub const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

/// Time without progress after which a snapshot is reported as waiting. A node that is blocked in a system call cannot
/// report that itself.
const STALLED_AFTER: Duration = Duration::from_secs(60);

const STALLED: &str = "no partition has been completed for a minute; the directory may be slow or unresponsive";

const LOST: &str = "nobody serves partition";

/// Returns the snapshot that nodes should be writing, if one is running and not paused.
pub fn in_progress(metadata: &Metadata) -> Option<(&Operation, &Snapshot)> {
    let operation = metadata.operation().filter(|operation| operation.state == OperationState::Running)?;
    Some((operation, operation.snapshot.as_ref()?))
}

/// Returns whether `file` is available, meaning that the process that wrote it is still up.
pub fn is_there(metadata: &Metadata, file: &SnapshotFile) -> bool {
    let holder = metadata.nodes.get(&file.node);
    holder.is_some_and(|node| node.state == NodeState::Up && node.incarnation == file.incarnation)
}

/// Returns the partitions that have no available file, in ascending order.
pub fn missing<'a>(metadata: &'a Metadata, snapshot: &'a Snapshot) -> impl Iterator<Item = PartitionId> + 'a {
    let has_file = |number: &PartitionId| snapshot.files.get(number).is_some_and(|file| is_there(metadata, file));
    (0..metadata.partitions).map(PartitionId).filter(move |number| !has_file(number))
}

/// Returns whether `node` should write the manifest now.
pub fn should_write_manifest(metadata: &Metadata, snapshot: &Snapshot, node: NodeId) -> bool {
    snapshot.files.values().any(|file| file.node == node)
        && !snapshot.manifest_writers.contains(&node)
        && missing(metadata, snapshot).next().is_none()
}

/// Builds the manifest, which is the same on every node. It contains no users or secrets. `alone` stands in for the
/// cluster ID on a standalone node.
pub fn manifest(metadata: &Metadata, operation: &Operation, snapshot: &Snapshot, alone: NodeId) -> Manifest {
    let files: Vec<SnapshotFile> = snapshot.files.values().cloned().collect();
    Manifest {
        format: FORMAT,
        cluster: metadata.cluster_id.unwrap_or(alone),
        name: metadata.name.clone(),
        version: dcache_protocol::VERSION.into(),
        level: metadata.level.max(dcache_protocol::LEVEL_OLDEST),
        partitions: metadata.partitions,
        begun_unix_ms: operation.started_unix_ms,
        ended_unix_ms: files.iter().map(|file| file.at_unix_ms).max().unwrap_or(operation.started_unix_ms),
        entries: files.iter().map(|file| file.entries).sum(),
        bytes: files.iter().map(|file| file.bytes).sum(),
        namespaces: metadata.namespaces.values().cloned().collect(),
        pin_rules: metadata.pin_rules.iter().cloned().collect(),
        libraries: metadata.libraries.iter().map(|(name, library)| (name.clone(), library.code.to_string())).collect(),
        files,
    }
}

/// The leader's record of when the snapshot last made progress.
#[derive(Debug, Default)]
pub struct SnapshotWatch {
    seen: Option<(Duration, usize)>,
}

impl SnapshotWatch {
    /// Returns the next step to propose, if any.
    pub fn step(&mut self, now: Duration, metadata: &Metadata, operation: &Operation) -> Option<OperationStep> {
        let snapshot = operation.snapshot.as_ref()?;
        if operation.state != OperationState::Running {
            self.seen = None;
            return None;
        }
        let mut missing = missing(metadata, snapshot);
        let first = missing.next();
        let all_reported = snapshot.files.values().all(|file| snapshot.manifest_writers.contains(&file.node));
        if first.is_none() && all_reported {
            return Some(OperationStep::End { state: OperationState::Done, why: None });
        }
        let left = missing.count() + usize::from(first.is_some());
        let done = usize::from(metadata.partitions) - left + snapshot.manifest_writers.len();
        let since = self.seen.filter(|(_, seen)| *seen == done).map_or(now, |(since, _)| since);
        self.seen = Some((since, done));
        let is_lost = |number: &PartitionId| metadata.table[number.index()].primary.is_none();
        let lost = first.filter(is_lost).map(|number| format!("{LOST} {number}"));
        let lost = lost.or_else(|| (now.saturating_sub(since) >= STALLED_AFTER).then(|| STALLED.into()));
        if now.saturating_sub(since) < GIVE_UP_AFTER {
            // Nodes report their own reasons for waiting, and those must not be overwritten.
            let is_own = operation.held.as_ref().is_none_or(|held| held.starts_with(LOST) || held == STALLED);
            return (is_own && operation.held != lost).then_some(OperationStep::Held(lost));
        }
        let why = operation.held.clone().or(lost);
        Some(OperationStep::End { state: OperationState::Failed, why })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};
    use crate::metadata::{Command, Start};
    use dcache_protocol::operation::{Move, MoveState, OperationId, OperationKind, Pace};

    fn step(metadata: &mut Metadata, step: OperationStep) {
        metadata
            .apply(&Command::StepOperation { operation: OperationId(1), step }, 5)
            .expect("the snapshot is in progress");
    }

    fn begun() -> Metadata {
        let mut metadata = cluster(3);
        let part = |number| Move {
            partition: PartitionId(number),
            from: Vec::new(),
            to: Vec::new(),
            bytes: 1,
            state: MoveState::Waiting,
        };
        let start = Start {
            kind: OperationKind::Snapshot,
            nodes: Vec::new(),
            plan: "2026".into(),
            topology: metadata.topology,
            pace: Pace::default(),
            moves: (0..metadata.partitions).map(part).collect(),
            to: Some("/b/2026".into()),
        };
        metadata.apply(&Command::StartOperation { start }, 0).expect("no operation is in progress");
        metadata
    }

    /// Records a file for every missing partition, written by its primary. Returns the number of files.
    fn write(metadata: &mut Metadata) -> usize {
        let (_, snapshot) = in_progress(metadata).expect("one");
        let file = |partition: PartitionId| {
            let by = metadata.table[partition.index()].primary.expect("served");
            SnapshotFile {
                partition,
                path: format!("n/{partition}.part"),
                node: by.node,
                incarnation: by.incarnation,
                bytes: 7,
                crc32: 1,
                entries: 2,
                term: 1,
                seq: 3,
                at_unix_ms: 4,
            }
        };
        let files: Vec<SnapshotFile> = missing(metadata, snapshot).map(file).collect();
        let count = files.len();
        step(metadata, OperationStep::Wrote(files));
        count
    }

    #[test]
    fn lost_files_are_rewritten_before_the_manifest() {
        let (mut metadata, mut progress) = (begun(), SnapshotWatch::default());
        let partitions = usize::from(metadata.partitions);
        let writes_manifest = |metadata: &Metadata, number| {
            in_progress(metadata).is_some_and(|(_, snapshot)| should_write_manifest(metadata, snapshot, NodeId(number)))
        };
        assert!(!writes_manifest(&metadata, 1));
        assert_eq!(write(&mut metadata), partitions);
        assert!(writes_manifest(&metadata, 1) && writes_manifest(&metadata, 2));
        step(&mut metadata, OperationStep::ManifestWritten(NodeId(1)));
        assert!(!writes_manifest(&metadata, 1));

        let (gone, had) = (node(2, 1), metadata.partitions_of(NodeId(2)).count());
        metadata.apply(&Command::Expire { node: gone.id, incarnation: gone.incarnation }, 0).expect("it was up");
        assert!(!writes_manifest(&metadata, 1) && had > 0);
        let served = |metadata: &Metadata| metadata.table.iter().all(|partition| partition.primary.is_some());
        if !served(&metadata) {
            // Without an in-sync replica, the partitions and the snapshot wait for the node to return.
            let lost = progress.step(Duration::ZERO, &metadata, metadata.operation().expect("one"));
            assert!(matches!(lost, Some(OperationStep::Held(Some(_)))), "{lost:?}");
            metadata.apply(&Command::Register { node: node(2, 9) }, 0).expect("another process");
        }
        assert_eq!(write(&mut metadata), had);
        assert!(writes_manifest(&metadata, 1), "its earlier manifest lists files that are gone");
        let operation = metadata.operation().expect("one");
        let reported = manifest(&metadata, operation, operation.snapshot.as_ref().expect("one"), NodeId(0));
        assert_eq!((reported.files.len(), reported.bytes), (partitions, 7 * partitions as u64));
        for number in 1..=3 {
            if writes_manifest(&metadata, number) {
                assert_eq!(progress.step(Duration::ZERO, &metadata, metadata.operation().expect("one")), None);
                step(&mut metadata, OperationStep::ManifestWritten(NodeId(number)));
            }
        }
        let end = progress
            .step(Duration::ZERO, &metadata, metadata.operation().expect("one"))
            .expect("the snapshot is complete");
        step(&mut metadata, end);
        let over = &metadata.operations[&OperationId(1)];
        assert_eq!((over.state, over.totals.done), (OperationState::Done, partitions as u64));
    }

    #[test]
    fn silent_stall_is_reported_as_waiting() {
        let (metadata, mut progress) = (begun(), SnapshotWatch::default());
        let operation = metadata.operation().expect("one");
        assert_eq!(progress.step(Duration::ZERO, &metadata, operation), None);
        assert_eq!(progress.step(STALLED_AFTER, &metadata, operation), Some(OperationStep::Held(Some(STALLED.into()))));
    }

    #[test]
    fn stalled_snapshot_fails_unless_paused() {
        let (mut metadata, mut progress) = (begun(), SnapshotWatch::default());
        step(&mut metadata, OperationStep::Held(Some("n1: the disk is full".into())));
        let mut at = |metadata: &Metadata, seconds| {
            progress.step(Duration::from_secs(seconds), metadata, metadata.operation().expect("one"))
        };
        assert_eq!(at(&metadata, 0), None);
        assert_eq!(at(&metadata, GIVE_UP_AFTER.as_secs() - 1), None);
        step(&mut metadata, OperationStep::Pause);
        assert_eq!(at(&metadata, 10_000), None);
        step(&mut metadata, OperationStep::Resume);
        step(&mut metadata, OperationStep::Held(Some("n1: the disk is full".into())));
        assert_eq!(at(&metadata, 20_000), None);
        let why = Some("n1: the disk is full".into());
        let given_up = at(&metadata, 20_000 + GIVE_UP_AFTER.as_secs());
        assert_eq!(given_up, Some(OperationStep::End { state: OperationState::Failed, why }));
    }
}
