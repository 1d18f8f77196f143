//! Readiness (`/readyz`): whether this node can take traffic, and whether a rolling restart may move on to the next
//! node.
//!
//! A node is ready when it serves all of its partitions, including those that it must first load from disk. After
//! startup its replicas must also be in sync, so that another node can be stopped without losing data. Replicas that
//! fall behind later appear as a finding in the cluster status, but do not make the node unready.

use crate::cluster::Cluster;
use dcache_cluster::disk_recovery::Unserved;
use dcache_cluster::metadata::Metadata;
use dcache_node_io::sys::{os, process};
use dcache_protocol::NodeState;
use dcache_protocol::text::counted_as;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

/// Interval between readiness checks during startup.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time that clients are kept waiting while a restarted node rejoins its cluster.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(3);
const REJOIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// If the number of in-sync replicas does not change for this long, the node stops waiting for the rest. It is useful
/// without them.
const REPLICA_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Tracks the initial sync of this node's replicas after startup.
#[derive(Debug, Default)]
pub struct FirstSync(Mutex<SyncProgress>);

#[derive(Debug, Default)]
struct SyncProgress {
    is_over: bool,
    in_sync: usize,
    /// Time at which `in_sync` last changed.
    since: Duration,
}

/// The number of partitions that this process has in sync, and the number assigned to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplicaCount {
    in_sync: usize,
    wanted: usize,
}

impl FirstSync {
    /// Returns `held` while the initial sync is in progress, or `None` once it has completed or stalled.
    fn missing(&self, now: Duration, held: ReplicaCount) -> Option<ReplicaCount> {
        let mut progress = self.0.lock();
        if held.in_sync != progress.in_sync {
            progress.in_sync = held.in_sync;
            progress.since = now;
        }
        progress.is_over |= held.in_sync >= held.wanted || now.saturating_sub(progress.since) >= REPLICA_STALL_TIMEOUT;
        (!progress.is_over).then_some(held)
    }
}

impl Cluster {
    /// Waits until the metadata lists this process as up, for at most [`REJOIN_TIMEOUT`].
    ///
    /// Before then, the node would report partitions that failed over in its absence as unserved, so clients wait in
    /// the listen backlog instead. The wait is bounded because the node cannot rejoin without a quorum.
    pub async fn until_in_place(&self) {
        let me = self.shared.core.config().member();
        let until = Instant::now() + REJOIN_TIMEOUT;
        let is_in_place = || {
            let view = self.shared.core.view();
            let known = view.metadata.nodes.get(&me.node);
            view.metadata.is_formed()
                && !self.has_pending_users.load(Acquire)
                && known.is_some_and(|known| known.incarnation == me.incarnation && known.state == NodeState::Up)
        };
        while self.is_member() && !is_in_place() && Instant::now() < until {
            tokio::time::sleep(REJOIN_POLL_INTERVAL).await;
        }
    }

    /// Returns the reason that this node is not ready, or `None` if it is ready.
    pub fn unready(&self) -> Option<String> {
        let metadata = self.metadata();
        let lead = self.lead();
        let now = process::monotonic();

        if let Some((thread, pause)) = self.shared.watchdog.longest_stall(now, self.shared.failure_timeout()) {
            return Some(format!("thread {thread} has been stalled for {} s", pause.as_secs()));
        }
        if metadata.table.iter().any(|partition| partition.holder().is_none()) || metadata.table.is_empty() {
            return Some("no partition table yet".into());
        }
        if let Some(why) = self.shared.store.unreadable().filter(|_| self.shared.store.is_in_use(&metadata)) {
            return Some(format!("cannot read the persisted files: {why}"));
        }
        if self.is_importing.load(Acquire) {
            return Some("importing the keys of Redis".into());
        }

        if lead.leader.is_none() {
            return Some("no metadata leader".into());
        }
        if metadata.is_formed() && !lead.quorum {
            return Some("the metadata log has no quorum".into());
        }

        if self.has_pending_users.load(Acquire) {
            return Some("applying the configured users".into());
        }

        let awaited = self.shared.core.invalidator().awaited_for_invalidations().join(", ");
        if !awaited.is_empty() {
            return Some(format!(
                "waiting for the invalidations that may only be on the disks of {awaited}; repair and start those \
                 nodes, or remove them with `dcache cluster forget`"
            ));
        }
        if metadata.is_formed() && !self.shared.core.has_lease(now) {
            return Some("no lease: the metadata leader has not responded yet, or considers this node down".into());
        }

        match self.unserved() {
            Unserved { reading: 0, waiting: 0 } => {}
            Unserved { reading: 0, waiting } => {
                return Some(format!(
                    "{} not served yet: other nodes may have them on disk",
                    counted_as(waiting, "partition is", "partitions are")
                ));
            }
            Unserved { reading, .. } => {
                return Some(format!("{} loading from disk", counted_as(reading, "partition is", "partitions are")));
            }
        }

        if !metadata.is_formed() {
            return self.poll_loading().then(|| "starting the write log".into());
        }
        let ReplicaCount { in_sync, wanted } = self.first_sync.missing(now, self.held(&metadata))?;
        Some(format!("{in_sync} of {wanted} replicas are in sync"))
    }

    /// Returns whether clients still get `-LOADING`. Ends that state once the keys are loaded.
    pub fn poll_loading(&self) -> bool {
        let core = &self.shared.core;
        if core.saves().is_loading() && !self.is_loading_keys() {
            // The first client may arrive before the disk thread reports this.
            core.view().note_unreadable_files(self.shared.store.unreadable().is_some());

            dcache_core::maxmemory::end_load(core);
            core.saves().end_loading(process::monotonic(), core.engine().changes());
        }
        core.saves().is_loading()
    }

    /// Returns whether keys are being imported, loaded from files that can be read, or saved to start the write log.
    fn is_loading_keys(&self) -> bool {
        let store = &self.shared.store;
        let is_reading = self.unserved().reading > 0 && store.unreadable().is_none();

        self.is_importing.load(Acquire) || is_reading || store.is_log_starting()
    }

    pub fn unserved(&self) -> Unserved {
        Unserved::of(&self.metadata(), self.shared.core.config().member())
    }

    /// Logs when the node has started and when it becomes ready. Restarts the node if it is waiting for files that it
    /// can open only at startup, and they have become readable. Never returns.
    pub async fn log_readiness(&self, begun: Instant) -> ! {
        let name = self.me.read().name.clone();
        if let Some(why) = self.unready() {
            tracing::info!(node = name, "node started in {} ms, not ready yet: {why}", begun.elapsed().as_millis());
            while self.unready().is_some() {
                let metadata = self.metadata();
                if self.shared.store.is_in_use(&metadata) && self.shared.store.should_restart(&metadata) {
                    tracing::info!("the persisted files have become readable; restarting to load them");
                    self.start_again(self.shared.core.config().incarnation);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let partitions = self.metadata().partitions_of(self.shared.id).count();
        tracing::info!(node = name, partitions, "node ready in {} ms", begun.elapsed().as_millis());

        // Much of the mapped code runs only during startup. A dev build keeps it, and with it a debugger's breakpoints.
        if !cfg!(debug_assertions) {
            os::unmap_code();
        }

        std::future::pending().await
    }

    fn held(&self, metadata: &Metadata) -> ReplicaCount {
        let me = self.shared.core.config().member();
        let mine = metadata.table.iter().filter(|partition| partition.replicas.contains(&me.node));
        mine.fold(ReplicaCount { in_sync: 0, wanted: 0 }, |held, partition| ReplicaCount {
            in_sync: held.in_sync + usize::from(partition.in_sync.contains(&me)),
            wanted: held.wanted + 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(in_sync: usize) -> ReplicaCount {
        ReplicaCount { in_sync, wanted: 9 }
    }

    #[test]
    fn initial_sync_ends_when_complete_or_stalled() {
        let (at, sync) = (Duration::from_secs, FirstSync::default());
        assert_eq!(sync.missing(at(1), held(0)), Some(held(0)));
        assert_eq!(sync.missing(at(59), held(4)), Some(held(4)));
        assert_eq!(sync.missing(at(118), held(8)), Some(held(8)));
        assert_eq!(sync.missing(at(119), held(9)), None);
        assert_eq!(sync.missing(at(120), held(3)), None, "losing a replica later does not affect readiness");

        let sync = FirstSync::default();
        assert_eq!(sync.missing(at(10), held(4)), Some(held(4)));
        assert_eq!(sync.missing(at(69), held(4)), Some(held(4)));
        assert_eq!(sync.missing(at(70), held(4)), None, "the sync has stalled");
    }
}
