//! Snapshot coordination: decides what each node writes, when a snapshot starts again, and when it is complete.
//!
//! ```text
//! one node freezes the cluster ─► each writes its file ─► another copies it ─► the holders write the manifest ─► done
//! ```
//!
//! A capture cannot continue without one of its nodes, so it is then replaced by one of a later instant. Only files in
//! the nodes' directories are copied. All state is in the metadata, so the leader may change at any time. File I/O is
//! implemented outside this crate.

pub mod schedule;

use crate::metadata::{Metadata, OperationStep};
use dcache_protocol::operation::{MoveState, Operation, OperationState};
use dcache_protocol::snapshot::{Capture, CaptureShare, FORMAT, Manifest, ManifestFile, S3_SCHEME, Snapshot};
use dcache_protocol::{NodeId, NodeRecord, NodeState, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time without progress after which a snapshot fails.
pub const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

/// Number of failed captures after which a snapshot fails.
const RESTARTS_MAX: u32 = 10;

/// Time without progress after which a snapshot is reported as waiting. A node that is blocked in a system call cannot
/// report that itself.
const STALLED_AFTER: Duration = Duration::from_secs(60);

const STALLED: &str = "nothing has been written for a minute; the destination may be slow or unresponsive";

/// A change to the snapshot in progress. A step for another capture than the present one changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SnapshotStep {
    /// Adopts a capture, unless the snapshot has one.
    Capture(Capture),
    /// Records that a node is making progress.
    Progress {
        /// The ID of the capture.
        capture: u64,
        /// The partitions that it has completed.
        partitions: Vec<PartitionId>,
    },
    /// Records that a node's file, or its copy, is complete.
    File {
        /// The ID of the capture.
        capture: u64,
        /// The node whose keys the file has.
        node: NodeId,
        /// The file.
        file: ManifestFile,
    },
    /// Records that a node has written the manifest.
    Manifest {
        /// The ID of the capture.
        capture: u64,
        /// The node.
        node: NodeId,
    },
    /// Gives up a capture.
    Restart {
        /// The ID of the capture.
        capture: u64,
        /// The reason, for the operation's notes.
        why: String,
    },
}

/// The leader's record of when the snapshot last made progress.
#[derive(Debug, Default)]
pub struct SnapshotWatch {
    seen: Option<(Duration, [u64; 3])>,
}

impl SnapshotStep {
    /// Applies the step, and returns whether it has changed anything.
    pub(crate) fn apply(&self, operation: &mut Operation) -> bool {
        let Some(snapshot) = operation.snapshot.as_mut().filter(|_| operation.state == OperationState::Running) else {
            return false;
        };

        let present = match (self, &mut snapshot.capture) {
            (SnapshotStep::Capture(capture), vacant @ None) => {
                *vacant = Some(capture.clone());
                return true;
            }
            (_, Some(present)) if self.capture() == Some(present.id) => present,
            _ => return false,
        };
        present.reports += 1;

        match self {
            SnapshotStep::Capture(_) => unreachable!("a new capture refers to no other"),
            SnapshotStep::Progress { partitions, .. } => {
                for partition in partitions {
                    if let Some(part) = operation.moves.get_mut(partition.index()) {
                        part.state = MoveState::Done;
                    }
                }
            }
            SnapshotStep::File { node, file, .. } => {
                // A late repetition of the first report must not hide the copy.
                if let Some(share) = present.shares.get_mut(node).filter(|it| it.file.is_none() || file.copy.is_some())
                {
                    share.file = Some(file.clone());
                }
            }
            SnapshotStep::Manifest { node, .. } => {
                snapshot.manifest_writers.retain(|writer| writer != node);
                snapshot.manifest_writers.push(*node);
                for part in &mut operation.moves {
                    part.state = MoveState::Done;
                }
            }
            SnapshotStep::Restart { .. } => {
                snapshot.restarts += 1;
                drop_capture(operation);
            }
        }
        true
    }

    fn capture(&self) -> Option<u64> {
        match self {
            SnapshotStep::Capture(_) => None,
            SnapshotStep::Progress { capture, .. }
            | SnapshotStep::File { capture, .. }
            | SnapshotStep::Manifest { capture, .. }
            | SnapshotStep::Restart { capture, .. } => Some(*capture),
        }
    }
}

impl SnapshotWatch {
    /// Returns the next step to propose for the snapshot `operation`, if any.
    pub fn step(&mut self, now: Duration, metadata: &Metadata, operation: &Operation) -> Option<OperationStep> {
        let snapshot = operation.snapshot.as_ref()?;
        let end = |state, why| Some(OperationStep::End { state, why });

        match operation.state {
            OperationState::Running => {}
            OperationState::Cancelling => return end(OperationState::Cancelled, Some("by an operator".into())),
            _ => {
                self.seen = None;
                return None;
            }
        }

        if let Some(capture) = &snapshot.capture {
            if let Some(why) = why_lost(metadata, capture) {
                return Some(OperationStep::Snapshot(SnapshotStep::Restart { capture: capture.id, why }));
            }
            if has_all_files(capture) && manifest_writers(snapshot, capture).is_empty() {
                return end(OperationState::Done, None);
            }
        } else if snapshot.restarts >= RESTARTS_MAX {
            return end(
                OperationState::Failed,
                operation.notes.last().map(|note| note.text.replace("starting again: ", "")),
            );
        }

        let reports = snapshot.capture.as_ref().map_or(0, |capture| capture.reports + 1);
        let progress = [operation.id.0, snapshot.restarts.into(), reports];
        let since = self.seen.filter(|(_, seen)| *seen == progress).map_or(now, |(since, _)| since);
        self.seen = Some((since, progress));

        let stalled = (now.saturating_sub(since) >= STALLED_AFTER).then(|| STALLED.to_owned());
        if now.saturating_sub(since) >= GIVE_UP_AFTER {
            return end(OperationState::Failed, operation.held.clone().or(stalled));
        }

        // Nodes report their own reasons for waiting, and those must not be overwritten.
        let is_own = operation.held.as_ref().is_none_or(|held| held == STALLED);
        (is_own && operation.held != stalled).then_some(OperationStep::Held(stalled))
    }
}

/// Returns the snapshot that nodes should be writing, if one is running and not paused.
pub fn in_progress(metadata: &Metadata) -> Option<(&Operation, &Snapshot)> {
    let operation = metadata.snapshot_operation().filter(|operation| operation.state == OperationState::Running)?;
    Some((operation, operation.snapshot.as_ref()?))
}

/// Returns the node that does what only one should: freezing the cluster, and deleting old snapshots from a bucket.
pub fn first_node(metadata: &Metadata) -> Option<NodeId> {
    up_nodes(metadata).next().map(|node| node.id)
}

/// Returns whether the snapshot has no capture and may take one.
pub fn needs_capture(snapshot: &Snapshot) -> bool {
    snapshot.capture.is_none() && snapshot.restarts < RESTARTS_MAX
}

/// Returns the capture `id`, for which `owners` have frozen their keys.
pub fn capture(
    metadata: &Metadata,
    snapshot: &Snapshot,
    id: u64,
    at_unix_ms: u64,
    owners: &[NodeId],
) -> Option<Capture> {
    let mut copies: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut shares = BTreeMap::new();

    for owner in owners {
        let owner = metadata.nodes.get(owner)?;
        let others = up_nodes(metadata).filter(|other| other.id != owner.id && !snapshot.dir.starts_with(S3_SCHEME));

        // The order after the owner makes a ring, in which no node is left to copy itself.
        let backup = others.min_by_key(|other| {
            let load = copies.get(&other.id).copied().unwrap_or(0);
            (host_of(other) == host_of(owner), other.zone == owner.zone, load, other.id < owner.id)
        });

        let backup = backup.map(|backup| backup.id);
        if let Some(backup) = backup {
            *copies.entry(backup).or_default() += 1;
        }
        shares.insert(owner.id, CaptureShare { incarnation: owner.incarnation, backup, file: None });
    }
    Some(Capture { id, at_unix_ms, shares, reports: 0 })
}

/// Returns whether every file and every copy is complete.
pub fn has_all_files(capture: &Capture) -> bool {
    capture
        .shares
        .values()
        .all(|share| share.file.as_ref().is_some_and(|it| it.copy.is_some() == share.backup.is_some()))
}

/// Returns the nodes that have yet to write the manifest. Each that may have a disk of its own needs it.
pub fn manifest_writers(snapshot: &Snapshot, capture: &Capture) -> BTreeSet<NodeId> {
    let holders = capture.shares.iter().flat_map(|(node, share)| [Some(*node), share.backup]).flatten();
    let count = if snapshot.dir.starts_with(S3_SCHEME) { 1 } else { usize::MAX };

    holders.take(count).filter(|node| !snapshot.manifest_writers.contains(node)).collect()
}

/// Builds the manifest. It contains no users or secrets. `alone` stands in for the cluster ID on a standalone node.
pub fn manifest(metadata: &Metadata, capture: &Capture, alone: NodeId, unix_ms: u64) -> Manifest {
    let files: Vec<ManifestFile> = capture.shares.values().filter_map(|share| share.file.clone()).collect();

    Manifest {
        format: FORMAT,
        cluster: metadata.cluster_id.unwrap_or(alone),
        name: metadata.name.clone(),
        version: dcache_protocol::VERSION.into(),
        level: metadata.level,
        partitions: metadata.partitions,
        begun_unix_ms: capture.at_unix_ms,
        ended_unix_ms: unix_ms,
        entries: files.iter().map(|file| file.entries).sum(),
        bytes: files.iter().map(|file| file.bytes).sum(),
        namespaces: metadata.namespaces.values().cloned().collect(),
        pin_rules: metadata.pin_rules.iter().cloned().collect(),
        libraries: metadata.libraries.iter().map(|(name, library)| (name.clone(), library.code.to_string())).collect(),
        files,
    }
}

/// Forgets the capture of a snapshot, if it has one, and its progress.
pub(crate) fn drop_capture(operation: &mut Operation) {
    let Some(snapshot) = &mut operation.snapshot else { return };

    if snapshot.capture.take().is_some() {
        snapshot.manifest_writers.clear();
        for part in &mut operation.moves {
            part.state = MoveState::Waiting;
        }
    }
}

/// Returns the reason why a capture cannot be completed, if one of its nodes has been lost.
fn why_lost(metadata: &Metadata, capture: &Capture) -> Option<String> {
    let up = |node: &NodeId| metadata.nodes.get(node).filter(|node| node.state == NodeState::Up);

    let lost = capture.shares.iter().find_map(|(node, share)| {
        let is_there = up(node).is_some_and(|node| node.incarnation == share.incarnation);
        if is_there { share.backup.filter(|backup| up(backup).is_none()) } else { Some(*node) }
    })?;
    Some(format!("{} has stopped", metadata.nodes.get(&lost).map_or("a node", |node| &node.name)))
}

fn up_nodes(metadata: &Metadata) -> impl Iterator<Item = &NodeRecord> {
    metadata.nodes.values().filter(|node| node.state == NodeState::Up)
}

fn host_of(node: &NodeRecord) -> &str {
    node.addresses.peers.rsplit_once(':').map_or("", |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};
    use crate::metadata::{Command, OPERATIONS_MAX, Start};
    use dcache_protocol::operation::{OperationId, OperationKind, Pace};

    const OWNERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn start(metadata: &mut Metadata, kind: OperationKind, to: Option<&str>) {
        let start = Start {
            kind,
            nodes: Vec::new(),
            plan: "2026".into(),
            topology: metadata.topology,
            pace: Pace::default(),
            moves: Vec::new(),
            to: to.map(str::to_owned),
        };
        metadata.apply(&Command::StartOperation { start }, 0).expect("it may start");
    }

    fn step(metadata: &mut Metadata, step: OperationStep) -> bool {
        let operation = OperationId(metadata.last_operation);
        metadata.apply(&Command::StepOperation { operation, step }, 5).is_ok()
    }

    fn begun(dir: &str) -> Metadata {
        let mut metadata = cluster(3);
        start(&mut metadata, OperationKind::Snapshot, Some(dir));
        metadata
    }

    fn freeze(metadata: &mut Metadata, id: u64) -> Capture {
        let (_, snapshot) = in_progress(metadata).expect("one");
        let capture = capture(metadata, snapshot, id, 4, &OWNERS).expect("the nodes exist");

        assert!(step(metadata, OperationStep::Snapshot(SnapshotStep::Capture(capture.clone()))));
        capture
    }

    fn write(metadata: &mut Metadata, capture: u64, copy: Option<&str>) -> bool {
        let copy = copy.map(str::to_owned);
        let file = ManifestFile { partition: None, path: "a".into(), copy, bytes: 7, crc32: 1, entries: 2 };

        OWNERS.iter().all(|&node| {
            step(metadata, OperationStep::Snapshot(SnapshotStep::File { capture, node, file: file.clone() }))
        })
    }

    fn watch(watch: &mut SnapshotWatch, metadata: &Metadata, seconds: u64) -> Option<OperationStep> {
        watch.step(Duration::from_secs(seconds), metadata, metadata.snapshot_operation().expect("one"))
    }

    fn next_step(metadata: &Metadata) -> Option<OperationStep> {
        watch(&mut SnapshotWatch::default(), metadata, 0)
    }

    #[test]
    fn snapshot_in_directories_needs_copies_and_manifests() {
        let mut metadata = begun("/b/2026");
        let backups: Vec<_> = freeze(&mut metadata, 1).shares.values().map(|share| share.backup).collect();
        assert_eq!(backups, [2, 3, 1].map(|id| Some(NodeId(id))));

        for copy in [None, Some("b"), None] {
            assert!(write(&mut metadata, 1, copy));
            assert_eq!(next_step(&metadata), None);
        }
        for node in OWNERS {
            assert_eq!(next_step(&metadata), None);
            step(&mut metadata, OperationStep::Snapshot(SnapshotStep::Manifest { capture: 1, node }));
        }
        assert_eq!(next_step(&metadata), Some(OperationStep::End { state: OperationState::Done, why: None }));
    }

    #[test]
    fn snapshot_in_a_bucket_needs_one_manifest() {
        let mut metadata = begun("s3://b/2026");
        freeze(&mut metadata, 1);
        write(&mut metadata, 1, None);

        step(&mut metadata, OperationStep::Snapshot(SnapshotStep::Manifest { capture: 1, node: OWNERS[0] }));
        assert_eq!(next_step(&metadata), Some(OperationStep::End { state: OperationState::Done, why: None }));
    }

    #[test]
    fn restarted_node_ends_the_capture() {
        let mut metadata = begun("/b/2026");
        freeze(&mut metadata, 1);

        let gone = node(2, 1);
        metadata.apply(&Command::Expire { node: gone.id, incarnation: gone.incarnation }, 0).expect("it was up");
        metadata.apply(&Command::Register { node: node(2, 9) }, 0).expect("another process");
        let restart = next_step(&metadata).expect("a restart");
        assert!(step(&mut metadata, restart));

        freeze(&mut metadata, 2);
        assert!(!write(&mut metadata, 1, None), "files of two instants are never mixed");
    }

    #[test]
    fn snapshot_fails_after_repeated_restarts() {
        let mut metadata = begun("/b/2026");
        for capture in 0..RESTARTS_MAX.into() {
            freeze(&mut metadata, capture);
            step(&mut metadata, OperationStep::Snapshot(SnapshotStep::Restart { capture, why: "slow".into() }));
        }

        let why = Some("slow".into());
        assert_eq!(next_step(&metadata), Some(OperationStep::End { state: OperationState::Failed, why }));
    }

    #[test]
    fn rebalance_outlives_many_snapshots() {
        let mut metadata = cluster(3);
        start(&mut metadata, OperationKind::Rebalance, None);

        for _ in 0..2 * OPERATIONS_MAX {
            start(&mut metadata, OperationKind::Snapshot, Some("/b/2026"));
            assert!(step(&mut metadata, OperationStep::End { state: OperationState::Done, why: None }));
        }
        assert_eq!(metadata.operation().map(|operation| operation.kind), Some(OperationKind::Rebalance));
    }

    #[test]
    fn silent_stall_is_reported_as_waiting() {
        let (metadata, mut progress) = (begun("/b/2026"), SnapshotWatch::default());
        assert_eq!(watch(&mut progress, &metadata, 0), None);
        let held = watch(&mut progress, &metadata, STALLED_AFTER.as_secs());
        assert_eq!(held, Some(OperationStep::Held(Some(STALLED.into()))));
    }

    #[test]
    fn stalled_snapshot_fails_unless_paused() {
        let (mut metadata, mut progress) = (begun("/b/2026"), SnapshotWatch::default());
        let why = Some("n1: the disk is full".to_owned());
        step(&mut metadata, OperationStep::Held(why.clone()));
        assert_eq!(watch(&mut progress, &metadata, 0), None);
        assert_eq!(watch(&mut progress, &metadata, GIVE_UP_AFTER.as_secs() - 1), None);

        step(&mut metadata, OperationStep::Pause);
        assert_eq!(watch(&mut progress, &metadata, 10_000), None);
        step(&mut metadata, OperationStep::Resume);
        step(&mut metadata, OperationStep::Held(why.clone()));
        assert_eq!(watch(&mut progress, &metadata, 20_000), None);

        let given_up = watch(&mut progress, &metadata, 20_000 + GIVE_UP_AFTER.as_secs());
        assert_eq!(given_up, Some(OperationStep::End { state: OperationState::Failed, why }));
    }
}
