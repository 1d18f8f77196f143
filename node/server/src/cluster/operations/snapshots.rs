//! Starts cluster snapshots, on request or on a schedule.
//!
//! Once started, a snapshot is an operation in the metadata, where every node sees it. `dcache_cluster::snapshot`
//! decides its steps, and `persist/snapshot.rs` in `node/io` writes the files.

pub mod schedule;
pub mod threads;

use crate::cluster::Cluster;
use crate::cluster::operations::conflict;
use crate::cluster::rpc::{Call, Response};
use dcache_cluster::metadata::Start;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::operation::{Move, MoveState, OperationKind, OperationStatus, Pace};
use dcache_protocol::snapshot::{SnapshotRequest, check_dir};
use dcache_protocol::time::rfc3339_seconds;
use dcache_protocol::{NodeRecord, NodeState, PartitionId};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// Default write rate per node, in bytes per second.
const RATE: u64 = 64 << 20;

impl Cluster {
    /// Checks that every running node can write to the target directory, and starts a snapshot (`POST /v1/snapshots`).
    pub async fn start_snapshot(self: &Arc<Cluster>, request: SnapshotRequest) -> Result<OperationStatus, ApiError> {
        let invalid = |why: String| ApiError { code: ErrorCode::Invalid, message: why, why: None, hints: Vec::new() };
        let dir = check_dir(&request.to).map_err(invalid)?.to_owned();
        let metadata = self.metadata();
        self.expect_none(&metadata)?;

        let up = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
        let tried = join_all(up.map(|node| self.probe_dir(node, &dir))).await;
        tried.into_iter().collect::<Result<(), ApiError>>()?;

        let begins = process::unix_ms();
        let name = rfc3339_seconds(begins).replace(':', "");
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
        self.begin_at_any_topology(start, metadata.last_operation).await
    }

    /// Starts the operation, retrying if the topology changes in the meantime. The metadata refuses an operation that
    /// was planned for an older topology, but a snapshot does not depend on the topology.
    async fn begin_at_any_topology(
        self: &Arc<Cluster>,
        start: Start,
        before: u64,
    ) -> Result<OperationStatus, ApiError> {
        let mut changes = self.watch_metadata();
        let until = Instant::now() + self.shared.failure_timeout().request();

        loop {
            let topology = changes.borrow_and_update().topology;
            match self.begin(Start { topology, ..start.clone() }, before).await {
                Err(refused) if refused.code == ErrorCode::Conflict => {
                    let has_changed = changes.wait_for(|metadata| metadata.topology != topology);
                    if Instant::now() >= until || !timeout_at(until, has_changed).await.is_ok_and(|seen| seen.is_ok()) {
                        return Err(refused);
                    }
                }
                begun => return begun,
            }
        }
    }

    async fn probe_dir(self: &Arc<Cluster>, node: &NodeRecord, dir: &str) -> Result<(), ApiError> {
        let tried = match node.id == self.shared.id {
            true => self.probe_own_dir(dir).await,
            false => match self
                .call(node.id, &Call::ProbeDir { dir: dir.into() }, self.shared.failure_timeout().disk_request())
                .await
            {
                Ok(Response::Failed(error)) => Err(error),
                Ok(_) => Ok(()),
                Err(error) => Err(error.to_api()),
            },
        };
        tried.map_err(|error| {
            let hint = "every node writes its own partitions: create the directory on each node, writable by the \
                     user that runs dcache";
            let exists = matches!(error.code, ErrorCode::Limit | ErrorCode::Timeout);
            let hints = if exists { Vec::new() } else { vec![hint.into()] };
            ApiError { message: format!("{}: {}", node.name, error.message), hints, ..error }
        })
    }
}
