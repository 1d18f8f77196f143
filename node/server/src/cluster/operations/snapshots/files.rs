//! Lists and reads the snapshots that are spread over the nodes' own disks, for other nodes and for the CLI.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, internal};
use dcache_node_io::persist::snapshot::archive::{self, Directory, Source};
use dcache_node_io::persist::snapshot::{Listed, list};
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::encoding::{from_base64, to_base64};
use dcache_protocol::operation::OperationState;
use dcache_protocol::snapshot::{FileQuery, FileRange, MANIFEST_FILE, S3_SCHEME, SnapshotSummary, check_dir};
use dcache_protocol::{NodeId, NodeState};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

/// The snapshot files of one node. Its calls block, so it must not be used from a task.
pub(super) struct NodeFiles {
    pub cluster: Arc<Cluster>,
    pub node: NodeId,
}

impl Cluster {
    /// Returns the complete snapshots in the destinations of the schedule and of recent snapshots, newest first
    /// (`GET /v1/snapshots`).
    pub async fn snapshots(self: &Arc<Cluster>) -> Result<Vec<SnapshotSummary>, ApiError> {
        let metadata = self.metadata();

        // This node may not have learned yet that the latest snapshot is done.
        let is_of_use = |state: OperationState| state == OperationState::Done || !state.is_over();
        let operations = metadata.operations.values().filter(|operation| is_of_use(operation.state));
        let recent =
            operations.filter_map(|operation| Some(operation.snapshot.as_ref()?.dir.rsplit_once('/')?.0.to_owned()));
        let dirs: BTreeSet<String> = recent.chain(metadata.snapshot_schedule().map(|schedule| schedule.to)).collect();

        let mut found: BTreeMap<String, Listed> = BTreeMap::new();
        for dir in dirs {
            let nodes = if dir.starts_with(S3_SCHEME) { vec![self.shared.id] } else { self.up_nodes() };
            let lists = join_all(nodes.into_iter().map(|node| self.snapshots_of(node, &dir))).await;

            // The files of a node that does not respond count as missing.
            if lists.iter().all(Result::is_err) {
                return lists.into_iter().try_for_each(|list| list.map(drop)).map(|()| Vec::new());
            }
            for listed in lists.into_iter().flatten().flatten() {
                let known = found.entry(listed.summary.folder.clone()).or_insert_with(|| listed.clone());
                known.missing.retain(|path| listed.missing.contains(path));
            }
        }

        let summary = |listed: Listed| SnapshotSummary { missing_files: listed.missing.len(), ..listed.summary };
        let mut all: Vec<SnapshotSummary> = found.into_values().map(summary).collect();
        all.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.begun_unix_ms));
        Ok(all)
    }

    /// Returns a part of a snapshot's file from a node that has it (`GET /v1/snapshots/file`).
    pub async fn snapshot_file(self: &Arc<Cluster>, query: FileQuery) -> Result<FileRange, ApiError> {
        let mut failure = not_found(&query.path);
        if query.node.is_some_and(|node| !self.metadata().nodes.contains_key(&node)) {
            return Err(failure);
        }

        for node in query.node.map_or_else(|| self.up_nodes(), |node| vec![node]) {
            let range = match node == self.shared.id {
                true => self.own_snapshot_file(query.clone()).await,
                false => match self.ask_about_disk(node, &Call::ReadSnapshotFile(query.clone())).await {
                    Ok(Response::SnapshotFile(range)) => Ok(range),
                    other => other.and_then(|_| Err(internal("unexpected response".into()))),
                },
            };

            match range {
                Ok(range) => return Ok(range),
                Err(error) if error.code == ErrorCode::NotFound => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Returns the complete snapshots that this node finds in `dir`.
    pub(crate) async fn own_snapshots(&self, dir: &str) -> Result<Vec<Listed>, ApiError> {
        let path = dir.to_owned();
        let listed = self.in_directory(dir, move || list(&archive::open(Path::new(&path))?, Path::new(&path))).await;

        listed.or_else(|error| if error.code == ErrorCode::NotFound { Ok(Vec::new()) } else { Err(error) })
    }

    /// Reads a part of a snapshot's file on this node's disk.
    pub(crate) async fn own_snapshot_file(&self, query: FileQuery) -> Result<FileRange, ApiError> {
        let FileQuery { path, offset, .. } = query;
        if !is_of_snapshot(&path) {
            return Err(not_found(&path));
        }

        let node = self.shared.id;
        let name = path.clone();
        let read = move || {
            let file_bytes = Directory.size(Path::new(&path))?;
            Ok(FileRange { node, file_bytes, data: to_base64(&Directory.read_at(Path::new(&path), offset)?) })
        };
        self.in_directory(&name, read).await
    }

    /// Calls another node, which needs its disk to respond.
    pub(super) async fn ask_about_disk(self: &Arc<Cluster>, node: NodeId, call: &Call) -> Result<Response, ApiError> {
        match self.call(node, call, self.shared.failure_timeout().disk_request()).await {
            Ok(Response::Failed(error)) => Err(error),
            Ok(response) => Ok(response),
            Err(error) => Err(error.to_api()),
        }
    }

    async fn snapshots_of(self: &Arc<Cluster>, node: NodeId, dir: &str) -> Result<Vec<Listed>, ApiError> {
        if node == self.shared.id {
            return self.own_snapshots(dir).await;
        }

        match self.ask_about_disk(node, &Call::ListSnapshots { dir: dir.into() }).await? {
            Response::Snapshots { listed } => Ok(listed),
            _ => Err(internal("unexpected response".into())),
        }
    }

    /// Runs `work` on the thread of `path`.
    async fn in_directory<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce() -> io::Result<T> + Clone + Send + Sync + 'static,
    ) -> Result<T, ApiError> {
        let result = self.snapshot_probes.run(path, self.directory_timeout(), work).await?;

        result.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => not_found(path),
            _ => ApiError { code: ErrorCode::Conflict, ..internal(format!("cannot read {path}: {error}")) },
        })
    }

    fn up_nodes(&self) -> Vec<NodeId> {
        self.metadata().nodes.values().filter(|node| node.state == NodeState::Up).map(|node| node.id).collect()
    }
}

impl NodeFiles {
    fn range(&self, path: &Path, offset: u64) -> io::Result<FileRange> {
        let query = FileQuery { path: path.display().to_string(), offset, node: Some(self.node) };

        self.cluster
            .runtime
            .block_on(self.cluster.snapshot_file(query))
            .map_err(|error| io::Error::other(error.message))
    }
}

impl Source for NodeFiles {
    fn size(&self, path: &Path) -> io::Result<u64> {
        Ok(self.range(path, 0)?.file_bytes)
    }

    fn read_at(&self, path: &Path, offset: u64) -> io::Result<Vec<u8>> {
        from_base64(self.range(path, offset)?.data.as_bytes()).ok_or_else(|| io::Error::other("invalid response"))
    }
}

impl fmt::Debug for NodeFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeFiles").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Returns whether `path` has the form of a snapshot's file. No other file of the machine may be read.
fn is_of_snapshot(path: &str) -> bool {
    let is_time = |name: &str| {
        name.len() == 18 && name.ends_with('Z') && name.bytes().all(|it| it.is_ascii_digit() || b"-TZ".contains(&it))
    };

    let names: Vec<&str> = path.rsplit('/').take(3).collect();
    let has_form = match names[..] {
        [MANIFEST_FILE, snapshot, _] => is_time(snapshot),
        [file, _, snapshot] => Path::new(file).extension().is_some_and(|it| it == "part") && is_time(snapshot),
        _ => false,
    };
    has_form && path.starts_with('/') && check_dir(path).is_ok()
}

fn not_found(path: &str) -> ApiError {
    ApiError { code: ErrorCode::NotFound, message: format!("no node has {path}"), why: None, hints: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_snapshots_may_be_read() {
        for path in ["/b/2026-12-24T215500Z/manifest.json", "/b/2026-12-24T215500Z/n1/n1-0a.part"] {
            assert!(is_of_snapshot(path), "{path}");
        }
        for path in [
            "/data/store/00001.part",
            "/data/keys.json",
            "/b/2026-12-24T215500Z/../x.part",
            "/b/2026-12-24T215500Z/n1/keys.json",
            "s3://b/2026-12-24T215500Z/manifest.json",
        ] {
            assert!(!is_of_snapshot(path), "{path}");
        }
    }
}
