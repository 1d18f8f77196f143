//! Starts cluster snapshots, on request or on a schedule.
//!
//! Once started, a snapshot is an operation in the metadata, where every node sees it. `dcache_cluster::snapshot`
//! decides its steps, and `persist/snapshot/writer.rs` in `node/io` writes the files.

pub mod files;
pub mod schedule;
pub mod threads;

use crate::cluster::Cluster;
use crate::cluster::operations::{conflict, runs};
use crate::cluster::rpc::Call;
use dcache_cluster::metadata::Start;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::operation::{Move, MoveState, OperationKind, OperationStatus, Pace};
use dcache_protocol::snapshot::{S3_SCHEME, SnapshotRequest, check_dir, dir_name};
use dcache_protocol::{NodeRecord, NodeState, PartitionId};
use std::sync::Arc;

/// Default write rate per node, in bytes per second.
const RATE: u64 = 64 << 20;

impl Cluster {
    /// Checks that every running node can write to the target directory, and starts a snapshot (`POST /v1/snapshots`).
    pub async fn start_snapshot(self: &Arc<Cluster>, request: SnapshotRequest) -> Result<OperationStatus, ApiError> {
        let invalid = |why: String| ApiError { code: ErrorCode::Invalid, message: why, why: None, hints: Vec::new() };
        let dir = check_dir(&request.to).map_err(invalid)?.to_owned();
        let metadata = self.metadata();
        if metadata.level < ONE_SERVER {
            let message = "snapshots must wait until every node is upgraded".into();
            return Err(conflict(message, "finish the upgrade: dcache cluster upgrade"));
        }
        if let Some(running) = metadata.snapshot_operation() {
            return Err(runs(running.id, running.kind));
        }

        let up = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
        let tried = join_all(up.map(|node| self.probe_dir(node, &dir))).await;
        tried.into_iter().collect::<Result<(), ApiError>>()?;

        let name = dir_name(process::unix_ms());
        let directory = format!("{dir}/{name}");
        let is_taken = |of: &dcache_protocol::snapshot::Snapshot| of.dir == directory;
        if metadata.operations.values().any(|operation| operation.snapshot.as_ref().is_some_and(is_taken)) {
            return Err(conflict(
                format!("snapshot {directory} was already started in this second"),
                "run the command again",
            ));
        }
        let bytes = self.partition_table().await.memory_bytes;

        let part = |number: u16| Move {
            partition: PartitionId(number),
            from: Vec::new(),
            to: Vec::new(),
            bytes: bytes.get(usize::from(number)).copied().unwrap_or_default(),
            state: MoveState::Waiting,
        };
        let rate_bytes = request.rate_bytes.unwrap_or(RATE);
        let start = Start {
            kind: OperationKind::Snapshot,
            nodes: Vec::new(),
            plan: name,
            topology: metadata.topology,
            pace: Pace { rate_bytes, moves_at_once: 1, guard_p99_us: 0 },
            moves: (0..metadata.partitions).map(part).collect(),
            to: Some(directory),
        };
        self.begin(start, metadata.last_operation).await
    }

    async fn probe_dir(self: &Arc<Cluster>, node: &NodeRecord, dir: &str) -> Result<(), ApiError> {
        let tried = match node.id == self.shared.id {
            true => self.probe_own_dir(dir).await,
            false => self.ask_about_disk(node.id, &Call::ProbeDir { dir: dir.into() }).await.map(drop),
        };
        tried.map_err(|error| {
            let hint = match dir.starts_with(S3_SCHEME) {
                true => {
                    "every node uploads its own keys: give each one the bucket's credentials; see dcache help backup"
                }
                false => {
                    "every node writes its own keys: create the directory on each node, writable by the user that \
                          runs dcache, or use --download"
                }
            };
            let exists = matches!(error.code, ErrorCode::Limit | ErrorCode::Timeout);
            let hints = if exists { Vec::new() } else { vec![hint.into()] };
            ApiError { message: format!("{}: {}", node.name, error.message), hints, ..error }
        })
    }
}
