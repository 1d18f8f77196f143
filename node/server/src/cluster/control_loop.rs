//! The control loop: receives one input at a time, steps the [`ControlMachine`], and performs its outputs.
//!
//! The loop has its own thread and sockets, and takes the engine's locks only on other threads, so a busy data plane
//! cannot delay the metadata log. Heartbeats run on a separate thread (`heartbeat.rs`).

use crate::cluster::Cluster;
use crate::cluster::event_log::{EventLogger, log_event};
use crate::cluster::namespaces::{defaults, pin_fence};
use dcache_cluster::control::ControlInput;
use dcache_cluster::control::{ControlEvent, ControlMachine, ControlOutput};
use dcache_cluster::disk_recovery::LostSince;
use dcache_cluster::metadata::Command;
use dcache_cluster::repair::{Repair, Task};
use dcache_node_io::state::watchdog::Thread;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks;
use dcache_node_io::telemetry::filter;
use dcache_protocol::control::{Job, ReplicationStats};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify, Semaphore, mpsc};

/// Sampling interval for the counters from which rates are computed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between the leader's repair rounds.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of replica set proposals in flight. Each proposal batches all changes that are pending when it is
/// sent. Clients may be waiting on a proposal, and changes that arrive while the limit is reached wait for the next
/// one.
const PROPOSALS_MAX: usize = 1;

/// Runs the control loop until the process exits.
pub async fn run(cluster: Arc<Cluster>, mut inputs: mpsc::UnboundedReceiver<ControlInput>) {
    let mut control = ControlMachine::new(cluster.metadata());
    let mut outputs = Vec::new();
    let mut discarded = 0;
    let mut logger = EventLogger::new(process::unix_ms());

    let proposing = Arc::new(Semaphore::new(PROPOSALS_MAX));
    let proposals = Arc::new(Notify::new());
    let notify = proposals.clone();
    cluster.shared.core.replication().on_proposal(Arc::new(move || notify.notify_one()));

    let repair = Arc::new(Mutex::new((Repair::default(), LostSince::default())));
    let interval = [SAMPLE_INTERVAL, REPAIR_INTERVAL];
    let [mut sample, mut repairing] = interval.map(|interval| {
        let mut timer = tokio::time::interval(interval);
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        timer
    });

    loop {
        let input = tokio::select! {
            input = inputs.recv() => match input {
                Some(input) => input,
                None => return,
            },
            _ = sample.tick() => {
                cluster.shared.watchdog.record_progress(Thread::Control, process::monotonic());

                let stats = cluster.with_engine(sample_stats).await;
                let metadata = cluster.metadata();
                for event in logger.events(metadata.cluster_id, &metadata.events, process::unix_ms()) {
                    log_event(event);
                }
                if stats.discarded > discarded {
                    let entries = stats.discarded - discarded;
                    tracing::warn!(entries, "discarded entries because another node was promoted without them");
                    discarded = stats.discarded;
                }
                continue;
            }
            () = proposals.notified() => {
                propose_changes(&cluster, &proposing, &proposals);
                continue;
            }
            _ = repairing.tick() => {
                filter::go_back_when_due();
                extend_invalidation_clock(&cluster);
                tasks::spawn(defaults::adopt_if_due(cluster.clone()));
                tasks::spawn(pin_fence::lower_if_abandoned(cluster.clone()));
                tasks::spawn(run_repair(cluster.clone(), repair.clone()));
                continue;
            }
        };

        control.step(input, &mut outputs);
        for output in outputs.drain(..) {
            perform(&cluster, output).await;
        }
    }
}

/// Samples the node's counters, and returns its replication statistics.
fn sample_stats(cluster: &Cluster) -> ReplicationStats {
    let core = &cluster.shared.core;
    let [system, user] = process::cpu_time();

    core.process().set_process_memory(process::resident_bytes(), cluster.shared.buffers.held());
    core.process().set_cpu_time(system, user);
    core.sample();
    core.replicator().replication_stats()
}

async fn perform(cluster: &Arc<Cluster>, output: ControlOutput) {
    match output {
        ControlOutput::Publish { metadata, leader } => {
            let published = Arc::clone(&metadata);
            cluster.with_engine(move |cluster| cluster.shared.core.publish(published, leader)).await;
            cluster.acts_on(metadata);
        }
        ControlOutput::Report(event) => report(event),
    }
}

/// Proposes the pending replica set changes. If [`PROPOSALS_MAX`] proposals are already in flight, the changes are sent
/// when one of them completes.
fn propose_changes(cluster: &Arc<Cluster>, proposing: &Arc<Semaphore>, proposals: &Arc<Notify>) {
    let replication = cluster.shared.core.replication();
    if let Some(report) = replication.take_split_report() {
        propose_in_background(cluster, report, "report readiness for a split");
    }

    let Ok(permit) = proposing.clone().try_acquire_owned() else { return };
    if !replication.has_proposals() {
        return;
    }

    let view = cluster.shared.core.view();
    let mut changes = replication.take_proposals();
    changes.retain(|(partition, _, change)| !cluster.shared.store.must_defer(&view.metadata, *partition, change));
    if changes.is_empty() {
        return;
    }

    let command = Command::Change { from: cluster.shared.core.config().member(), changes };
    let cluster = cluster.clone();
    let proposals = proposals.clone();
    tasks::spawn(async move {
        if let Err(error) = cluster.propose(command).await {
            tracing::debug!("failed to commit a replica set change: {}", error.message);
        }
        drop(permit);
        proposals.notify_one();
    });
}

/// Proposes a larger range of invalidation times, if this node's clock is approaching the end of the current one.
fn extend_invalidation_clock(cluster: &Arc<Cluster>) {
    let clock = cluster.shared.core.engine().invalidations().clock();
    let Some(command) = cluster.metadata().invalidation_clock_extension(clock) else { return };
    propose_in_background(cluster, command, "extend the invalidation clock");
}

/// Proposes a command that is proposed again if it fails. `purpose` is for the log.
fn propose_in_background(cluster: &Arc<Cluster>, command: Command, purpose: &'static str) {
    let cluster = cluster.clone();
    tasks::spawn(async move {
        if let Err(error) = cluster.propose(command).await {
            tracing::debug!("failed to {purpose}: {}", error.message);
        }
    });
}

fn report(event: ControlEvent) {
    match event {
        ControlEvent::Leader { name: Some(name) } => tracing::info!(leader = name, "metadata leader elected"),
        ControlEvent::Leader { name: None } => tracing::warn!("no metadata leader is known"),
    }
}

/// Runs one round of disk recovery and repair if this node is the leader. Does nothing if the previous round is still
/// running.
async fn run_repair(cluster: Arc<Cluster>, repair: Arc<Mutex<(Repair, LostSince)>>) {
    let Ok(mut leading) = repair.try_lock() else { return };
    let (repair, waiting) = &mut *leading;
    let Some(log) = cluster.log() else { return };
    let Some(members) = log.members().filter(|_| log.leadership().borrow().is_me) else {
        *waiting = LostSince::default();
        cluster.shared.core.jobs().remove(Job::Repair);
        return repair.follow();
    };

    super::disk_recovery::decide(&cluster, &log, waiting).await;

    let mut is_complete = true;
    for task in repair.step(process::monotonic(), &cluster.metadata(), &members) {
        let result = match &task {
            Task::Enrol(nodes) => log.add_learners(nodes).await.map_err(|error| error.to_string()),
            Task::Dismiss(node) => log.dismiss(*node).await.map_err(|error| error.to_string()),
            Task::Elect(voters) => log.set_voters(voters).await.map_err(|error| error.to_string()),
            Task::Propose(command) => {
                log.propose(command.clone(), REPAIR_INTERVAL).await.map(drop).map_err(|error| error.to_string())
            }
        };
        is_complete &= result.is_ok();
        match (&task, result) {
            (Task::Propose(_), Ok(())) => tracing::info!("rebuilding the replicas of a down node on other nodes"),
            (task, Ok(())) => tracing::info!(?task, "metadata log membership changed"),
            (task, Err(error)) => tracing::debug!(?task, "repair task failed: {error}"),
        }
    }

    // Single failures are routine during elections, so they show only as a last success that stops advancing.
    if is_complete {
        cluster.shared.core.jobs().record(Job::Repair, process::unix_ms(), Ok(()));
    }
}
