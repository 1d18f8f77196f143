//! Runs all I/O on snapshot directories on threads that nothing else waits for.
//!
//! A directory on a network file system can block any call indefinitely. Each directory gets at most one thread that
//! writes and one that probes, so a hung directory delays only the snapshots in it. The threads are never joined, and
//! are not taken from a runtime's blocking pool, which the runtime would wait for at shutdown.

use super::files::NodeFiles;
use crate::cluster::{Cluster, internal};
use dcache_cluster::metadata::{Command, Metadata, OperationStep};
use dcache_node_io::persist::snapshot::SnapshotHost;
use dcache_node_io::persist::snapshot::archive::Source;
use dcache_node_io::sys::threads;
use dcache_protocol::NodeId;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::operation::OperationId;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, parse_value};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum number of directories with a thread of one kind.
const THREADS_MAX: usize = 16;

/// Poll interval while work waits for a directory's previous thread to end.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The directories that currently have a thread.
#[derive(Clone, Debug, Default)]
pub struct DirectoryThreads(Arc<Mutex<BTreeSet<String>>>);

impl DirectoryThreads {
    /// Runs `work` on a new thread. Returns `false` if `dir` already has one, or if no more can be started.
    fn try_spawn(&self, dir: &str, work: impl FnOnce() + Send + 'static) -> bool {
        let mut busy = self.0.lock();
        if busy.len() >= THREADS_MAX || busy.contains(dir) {
            return false;
        }

        let all = self.clone();
        let own = dir.to_owned();
        let spawned = threads::spawn_beside("snapshot", move || {
            work();
            all.0.lock().remove(&own);
        });
        spawned.is_ok() && busy.insert(dir.into())
    }

    /// Runs `work` on a thread for `dir` and returns its result, or an error after `timeout`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        dir: &str,
        timeout: Duration,
        work: impl FnOnce() -> T + Clone + Send + Sync + 'static,
    ) -> Result<T, ApiError> {
        let result = tokio::time::timeout(timeout, async {
            loop {
                let (sender, receiver) = oneshot::channel();
                let work = work.clone();
                // The send fails if the caller has timed out.
                if self.try_spawn(dir, move || drop(sender.send(work()))) {
                    return receiver.await;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });

        let Ok(result) = result.await else {
            let message = format!("directory {dir} is not responding");
            return Err(ApiError { code: ErrorCode::Timeout, message, why: None, hints: Vec::new() });
        };
        result.map_err(|error| internal(error.to_string()))
    }
}

impl Cluster {
    /// Checks that this node can write its part of a snapshot to `dir`.
    pub(crate) async fn probe_own_dir(&self, dir: &str) -> Result<(), ApiError> {
        let shared = self.shared.clone();
        let path = dir.to_owned();
        self.snapshot_probes.run(dir, self.directory_timeout(), move || shared.store.probe_dir(&path)).await?
    }

    /// Returns the time that a directory has to respond. The calling node waits longer, so that it learns the cause.
    pub(super) fn directory_timeout(&self) -> Duration {
        self.shared.failure_timeout().disk_request() * 3 / 4
    }
}

/// Starts a writer thread for each snapshot operation. Runs until the process exits.
///
/// Operations that ended before this process started get one too, which completes their clean-up.
pub async fn run_writers(cluster: Arc<Cluster>) {
    let mut acting = cluster.watch_metadata();
    let me = cluster.shared.core.config().member();
    let writers = DirectoryThreads::default();
    let mut started = BTreeSet::new();

    loop {
        let metadata = acting.borrow_and_update().clone();
        started.retain(|id| metadata.operations.contains_key(id));
        // Until this process's registration is committed, the metadata may be stale.
        let is_registered = metadata.nodes.get(&me.node).is_some_and(|node| node.incarnation == me.incarnation);

        let mut is_waiting = false;
        for operation in metadata.operations.values().rev().filter(|_| is_registered) {
            let Some(snapshot) = operation.snapshot.as_ref().filter(|_| !started.contains(&operation.id)) else {
                continue;
            };
            let parent = snapshot.dir.rsplit_once('/').map_or("", |(parent, _)| parent);
            let cluster = cluster.clone();
            let id = operation.id;
            if writers.try_spawn(parent, move || {
                cluster.shared.store.run_snapshot(id, &Host { cluster: &cluster, operation: id })
            }) {
                started.insert(id);
            } else {
                is_waiting = true;
            }
        }

        if is_waiting {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else {
            // The sender lives as long as the process.
            let _ = acting.changed().await;
        }
    }
}

/// The cluster, as the thread of one snapshot sees it.
struct Host<'a> {
    cluster: &'a Arc<Cluster>,
    operation: OperationId,
}

impl SnapshotHost for Host<'_> {
    fn metadata(&self) -> Arc<Metadata> {
        self.cluster.metadata()
    }

    fn report(&self, step: OperationStep) -> bool {
        let command = Command::StepOperation { operation: self.operation, step };

        self.cluster.runtime.block_on(async {
            let epoch = self.cluster.commit(command).await;
            let epoch =
                epoch.inspect_err(|error| tracing::debug!("cannot report snapshot progress: {}", error.message));
            match epoch {
                Ok(epoch) => self.cluster.metadata_at(epoch).await.epoch >= epoch,
                Err(_) => false,
            }
        })
    }

    fn request(&self, args: &[Vec<u8>]) -> Value {
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let reply = self.cluster.runtime.block_on(self.cluster.shared.requests.request("0", &args));

        match parse_value(&reply.unwrap_or_default(), &Limits::default()) {
            Ok(Some((value, _))) => value,
            _ => Value::Error("ERR the node is busy or stopping".into()),
        }
    }

    fn files_of(&self, node: NodeId) -> Box<dyn Source> {
        Box::new(NodeFiles { cluster: self.cluster.clone(), node })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[test]
    fn hung_directory_delays_only_its_own_work() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let (threads, hang) = (DirectoryThreads::default(), Arc::new(Barrier::new(2)));
        let (short, long, blocked) = (Duration::from_millis(20), Duration::from_secs(30), hang.clone());
        runtime.block_on(async {
            assert!(threads.run("/a", short, move || blocked.wait().is_leader()).await.is_err());
            assert!(threads.run("/a", short, || ()).await.is_err(), "a hung directory gets no second thread");
            assert_eq!(threads.run("/b", long, || 1).await, Ok(1));
            hang.wait();
            assert_eq!(threads.run("/a", long, || 2).await, Ok(2));
        });
    }
}
