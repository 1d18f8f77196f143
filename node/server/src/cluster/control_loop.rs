//! The control loop: receives one input at a time, steps the [`ControlMachine`], and performs its outputs.
//!
//! The loop has its own thread and sockets, and takes the engine's locks only on other threads, so a busy data plane
//! cannot delay the metadata log. Heartbeats run on a separate thread (`heartbeat.rs`), and the other control tasks
//! beside this loop (`control_host.rs`).

use crate::cluster::Cluster;
use crate::cluster::event_log::{EventLogger, log_event};
use crate::cluster::namespaces::{defaults, pin_fence};
use dcache_cluster::control::ControlInput;
use dcache_cluster::control::{ControlEvent, ControlMachine, ControlOutput};
use dcache_node_io::state::watchdog::Thread;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks;
use dcache_node_io::telemetry::filter;
use dcache_protocol::control::ReplicationStats;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Interval between samples of the counters from which rates are computed, and between checks for due work.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the control loop until the process exits.
pub async fn run(cluster: Arc<Cluster>, mut inputs: mpsc::UnboundedReceiver<ControlInput>) {
    let mut control = ControlMachine::new(cluster.metadata());
    let mut outputs = Vec::new();
    let mut discarded = 0;
    let mut logger = EventLogger::new(process::unix_ms());

    let mut sample = tokio::time::interval(SAMPLE_INTERVAL);
    sample.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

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

                filter::go_back_when_due();
                tasks::spawn(defaults::adopt_if_due(cluster.clone()));
                tasks::spawn(pin_fence::lower_if_abandoned(cluster.clone()));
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

fn report(event: ControlEvent) {
    match event {
        ControlEvent::Leader { name: Some(name) } => tracing::info!(leader = name, "metadata leader elected"),
        ControlEvent::Leader { name: None } => tracing::warn!("no metadata leader is known"),
    }
}
