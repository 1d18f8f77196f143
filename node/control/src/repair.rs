//! The leader's repair rounds: they recover lost partitions from disk, and replace the voters and replicas of nodes
//! that stay down.
//!
//! The decisions are made in `dcache_cluster::disk_recovery` and `dcache_cluster::repair`.

use crate::Host;
use dcache_cluster::disk_recovery::{LostSince, lost};
use dcache_cluster::failover::Member;
use dcache_cluster::repair::{Repair, Task};
use dcache_node_raft::MetadataLog;
use dcache_protocol::NodeState;
use dcache_protocol::control::Job;
use dcache_protocol::level::PERSIST;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior};

/// Interval between rounds.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a round at each interval while this node is the leader.
pub(crate) async fn run(host: &impl Host) {
    let core = &host.shared().core;
    let clock = &core.config().clock;
    let mut repair = Repair::default();
    let mut lost_since = LostSince::default();
    let mut timer = timer();

    loop {
        timer.tick().await;

        let Some(log) = host.log() else { continue };
        let Some(members) = log.members().filter(|_| log.leadership().borrow().is_me) else {
            lost_since = LostSince::default();
            core.jobs().remove(Job::Repair);
            repair.follow();
            continue;
        };

        recover_from_disk(host, &log, &mut lost_since).await;

        let mut is_complete = true;
        for task in repair.step((clock.monotonic)(), &host.metadata(), &members) {
            is_complete &= perform(&log, task).await;
        }

        // Single failures are routine during elections, so they show only as a last success that stops advancing.
        if is_complete {
            core.jobs().record(Job::Repair, (clock.unix_ms)(), Ok(()));
        }
    }
}

/// Returns a timer that ticks once for each round.
pub(crate) fn timer() -> Interval {
    let mut timer = tokio::time::interval(REPAIR_INTERVAL);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Performs `task`, and returns whether it succeeded.
async fn perform(log: &MetadataLog, task: Task) -> bool {
    let result = match &task {
        Task::Enrol(nodes) => log.add_learners(nodes).await.map_err(|error| error.to_string()),
        Task::Dismiss(node) => log.dismiss(*node).await.map_err(|error| error.to_string()),
        Task::Elect(voters) => log.set_voters(voters).await.map_err(|error| error.to_string()),
        Task::Propose(command) => {
            log.propose(command.clone(), REPAIR_INTERVAL).await.map(drop).map_err(|error| error.to_string())
        }
    };

    match (&task, &result) {
        (Task::Propose(_), Ok(())) => tracing::info!("rebuilding the replicas of a down node on other nodes"),
        (task, Ok(())) => tracing::info!(?task, "metadata log membership changed"),
        (task, Err(error)) => tracing::debug!(?task, "repair task failed: {error}"),
    }
    result.is_ok()
}

/// Asks every node which partitions it has on disk if any is lost, and proposes which node should load each one.
async fn recover_from_disk(host: &impl Host, log: &MetadataLog, lost_since: &mut LostSince) {
    let metadata = host.metadata();
    if metadata.level < PERSIST || lost(&metadata).next().is_none() {
        *lost_since = LostSince::default();
        return;
    }

    let shared = host.shared();
    let timeout = shared.failure_timeout().quick_request();
    let up = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
    let calls = up.map(|node| async move {
        let member = Member { node: node.id, incarnation: node.incarnation };
        let files =
            if node.id == shared.id { shared.store.report() } else { host.stored_partitions(member, timeout).await };
        Some((member, files?))
    });
    let files = join_all(calls).await.into_iter().flatten().collect();

    let now = (shared.core.config().clock.monotonic)();
    if let Some(command) = lost_since.step(now, &metadata, &files)
        && let Err(error) = log.propose(command, timeout).await
    {
        tracing::debug!("disk recovery of lost partitions is not committed yet: {error}");
    }
}
