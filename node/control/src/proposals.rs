//! Commits commands through the metadata log, and proposes the changes that the data plane waits for.

use crate::{Host, Verdict};
use dcache_cluster::metadata::Command;
use dcache_node_raft::{MetadataLog, ProposeError};
use dcache_protocol::control::{ApiError, ErrorCode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// Delay between attempts to reach the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Time after which a proposal from the data plane is replaced, for the default failure timeout. If its message was lost,
/// it delays all later changes, including those that paused partitions wait for.
const REPLACE_AFTER: Duration = Duration::from_secs(1);

/// Proposes `command` to `log`, forwarding it to the leader if necessary, and waits for it to commit.
pub async fn commit(
    host: &impl Host,
    log: &MetadataLog,
    command: Command,
    timeout: Duration,
) -> Result<Verdict, ApiError> {
    let until = Instant::now() + timeout;
    let mut reason = String::from("no leader is known");

    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ApiError {
                code: ErrorCode::Unavailable,
                message: "timed out waiting for the change to commit; it may or may not have been applied".into(),
                why: Some(reason),
                hints: vec!["check which nodes are up: dcache cluster status".into()],
            });
        }

        let error = match log.propose(command.clone(), left).await {
            Ok(verdict) => return Ok(verdict),
            Err(error) => error,
        };
        reason = error.to_string();

        let leader = match error {
            ProposeError::NotLeader { leader } => leader,
            // The command may have committed just before the log stopped. If so, proposing it again has no effect.
            ProposeError::Stopped(_) => host.lead().leader,
            ProposeError::NoQuorum | ProposeError::TimedOut => None,
        };
        if let Some(leader) = leader.filter(|leader| *leader != host.shared().id) {
            match host.forward(leader, command.clone(), left).await {
                Ok(verdict) => return Ok(verdict),
                Err(why) => reason = why,
            }
        }

        sleep(RETRY_INTERVAL).await;
    }
}

/// Proposes replica set changes, split reports and extensions of the invalidation clock. None waits for another.
pub(crate) async fn run(host: &impl Host) {
    let due = Arc::new([Notify::new(), Notify::new()]);
    let notified = due.clone();
    let notify = move || {
        for due in notified.iter() {
            due.notify_one();
        }
    };
    host.shared().core.replication().on_proposal(Arc::new(notify));

    let [changes_due, report_due] = &*due;
    tokio::join!(biased; propose_changes(host, changes_due), report_splits(host, report_due), extend_invalidation_clock(host));
}

/// Proposes replica set changes. One proposal is in flight at a time, and batches all changes that were pending.
async fn propose_changes(host: &impl Host, due: &Notify) {
    let shared = host.shared();

    loop {
        let metadata = shared.core.view().metadata.clone();
        let mut changes = shared.core.replication().take_proposals();
        changes.retain(|(partition, _, change)| !shared.store.must_defer(&metadata, *partition, change));

        if !changes.is_empty() {
            let command = Command::Change { from: shared.core.config().member(), changes };
            propose(host, command, "commit a replica set change").await;
        }
        due.notified().await;
    }
}

async fn report_splits(host: &impl Host, due: &Notify) {
    loop {
        if let Some(report) = host.shared().core.replication().take_split_report() {
            propose(host, report, "report readiness for a split").await;
        }
        due.notified().await;
    }
}

/// Proposes a larger range of invalidation times whenever this node's clock approaches the end of the current one.
async fn extend_invalidation_clock(host: &impl Host) {
    let mut timer = crate::repair::timer();

    loop {
        timer.tick().await;

        let clock = host.shared().core.engine().invalidations().clock();
        if let Some(command) = host.metadata().invalidation_clock_extension(clock) {
            propose(host, command, "extend the invalidation clock").await;
        }
    }
}

/// Proposes a command that its source produces again if it fails. `purpose` is for the log.
async fn propose(host: &impl Host, command: Command, purpose: &str) {
    if let Err(error) = host.commit(command, host.shared().failure_timeout().scale(REPLACE_AFTER)).await {
        tracing::debug!("failed to {purpose}: {}", error.message);
    }
}
