//! Stops a node: handles signals, switches its partitions over, ends open rounds, and writes persisted keys.

use crate::cluster::systemd;
use crate::cluster::{Cluster, ShutdownReason};
use crate::config::redis::RedisConfig;
use anyhow::Context as _;
use dcache_node_control::leave::{LEAVE_TIMEOUT, leave};
use dcache_node_io::net::tls::ListenerTls;
use dcache_node_io::state::StopPhase;
use dcache_node_io::telemetry;
use dcache_state::saves::Shutdown;
use std::io::IsTerminal;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

/// Poll interval while the last scripts finish.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Time allowed for the rest of a graceful shutdown: ending rounds, sending final replies, flushing logs and joining
/// threads.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for which systemd waits for a final save that makes no progress, unless `--persist-timeout` is set.
const SAVE_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between checks of the final save's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The time limit of a final save that has none.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The node's signal handlers.
///
/// SIGTERM and SIGINT stop the node. SIGHUP, SIGUSR1 and SIGUSR2 are also handled, because by default they would kill
/// the process. They may come from a closed terminal, from log rotation, or from a systemd unit that was written for
/// another server.
pub struct StopSignals {
    stop: [Signal; 2],
    hangup: Signal,
    other: [Signal; 2],
    /// Whether stderr is a terminal. If so, SIGHUP means that the terminal was closed, and stops the node.
    is_on_terminal: bool,
    /// The TLS configuration to reload on SIGHUP.
    tls: Option<Arc<ListenerTls>>,
    /// The options of the `SHUTDOWN` that SIGTERM and SIGINT stand for, if the node has a Redis configuration.
    as_redis: Option<[Shutdown; 2]>,
}

/// A signal that stops the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopSignal {
    Terminate,
    Interrupt,
}

impl StopSignals {
    pub fn listen(tls: Option<Arc<ListenerTls>>, redis: &RedisConfig) -> anyhow::Result<StopSignals> {
        let listen = |kind, name| signal(kind).with_context(|| format!("cannot install the {name} handler"));
        Ok(StopSignals {
            stop: [listen(SignalKind::terminate(), "SIGTERM")?, listen(SignalKind::interrupt(), "SIGINT")?],
            hangup: listen(SignalKind::hangup(), "SIGHUP")?,
            other: [listen(SignalKind::user_defined1(), "SIGUSR1")?, listen(SignalKind::user_defined2(), "SIGUSR2")?],
            is_on_terminal: std::io::stderr().is_terminal(),
            tls,
            as_redis: redis.is_given().then(|| ["sigterm", "sigint"].map(|signal| redis.shutdown_on(signal))),
        })
    }

    /// Returns whether a signal ends a shutdown at once. As in Redis, a repeated SIGTERM must not abort the last save.
    fn forces(&self, signal: StopSignal) -> bool {
        self.as_redis.is_none() || signal == StopSignal::Interrupt
    }

    async fn until_forced(&mut self) {
        loop {
            let signal = self.recv().await;
            if self.forces(signal) {
                return;
            }
        }
    }

    async fn recv(&mut self) -> StopSignal {
        let [terminate, interrupt] = &mut self.stop;
        let [first, second] = &mut self.other;
        loop {
            let ignored = tokio::select! {
                _ = terminate.recv() => return StopSignal::Terminate,
                _ = interrupt.recv() => return StopSignal::Interrupt,
                _ = self.hangup.recv() => match self.is_on_terminal {
                    true => return StopSignal::Terminate,
                    false => {
                        if let Some(tls) = &self.tls {
                            tls.schedule_check();
                            continue;
                        }
                        "SIGHUP"
                    }
                },
                _ = first.recv() => "SIGUSR1",
                _ = second.recv() => "SIGUSR2",
            };
            tracing::info!("ignoring {ignored}; send SIGTERM to stop the node");
        }
    }
}

/// Waits for a stop signal or a [`ShutdownReason`], then shuts the node down gracefully. A second signal exits the
/// process immediately, unless it is SIGTERM and the node has a Redis configuration. Also returns the result of saving
/// the persisted keys.
pub async fn wait_and_stop(
    mut signals: StopSignals,
    stop: watch::Sender<StopPhase>,
    cluster: &Arc<Cluster>,
    threads: Vec<JoinHandle<()>>,
    finish_dump: Option<impl FnOnce() -> std::io::Result<()> + Send + 'static>,
    persist_timeout: Option<Duration>,
    begun: Instant,
) -> (Option<ShutdownReason>, std::io::Result<()>) {
    let mut parts = cluster.shutdown_reason.subscribe();
    let shutdown_reason = tokio::select! {
        () = until_signalled(&mut signals, cluster) => None,
        // This cannot fail, because the sender lives as long as `cluster`.
        shutdown_reason = parts.wait_for(Option::is_some) => shutdown_reason.ok().and_then(|shutdown_reason| shutdown_reason.clone()),
        never = systemd::report(cluster) => match never {},
        never = cluster.log_readiness(begun) => match never {},
    };

    let timeout = LEAVE_TIMEOUT + persist_timeout.unwrap_or(SAVE_STALL_TIMEOUT) + SHUTDOWN_TIMEOUT;
    match &shutdown_reason {
        Some(ShutdownReason::Restart) => systemd::restarting(timeout),
        _ => systemd::stopping(timeout),
    }

    let clients = cluster.shared.core.clients().count();
    match &shutdown_reason {
        Some(ShutdownReason::Removed) => tracing::info!(clients, "this node was removed from the cluster: stopping"),
        Some(ShutdownReason::Outdated { .. }) => {
            tracing::error!(clients, "this build is too old for its cluster: stopping")
        }
        Some(ShutdownReason::OlderPeer(error)) => tracing::error!(clients, "{error}: stopping"),
        None | Some(ShutdownReason::Restart | ShutdownReason::Requested { .. }) => {
            let how = if signals.forces(StopSignal::Terminate) { "SIGTERM or Ctrl-C" } else { "Ctrl-C" };
            tracing::info!(clients, "stopping ({how} again to force)");
            tokio::select! {
                () = leave(&**cluster) => {}
                () = signals.until_forced() => force(),
            }
        }
    }

    stop.send_replace(StopPhase::Orderly);
    let last = cluster.clone();
    let is_removed = matches!(shutdown_reason, Some(ShutdownReason::Removed));
    let keeps_files = shutdown_reason == Some(ShutdownReason::Requested { keeps_files: true });
    let ended = tokio::task::spawn_blocking(move || {
        for thread in threads {
            // A thread that panicked has already printed its message to stderr.
            let _ = thread.join();
        }
        if is_removed {
            last.shared.store.drop_all();
            return Ok(());
        }

        // The workers have stopped, so only script threads can still change the data.
        while !last.shared.core.end_rounds() {
            std::thread::sleep(POLL_INTERVAL);
        }
        if keeps_files {
            return last.shared.store.write_last(&last.metadata(), Duration::ZERO);
        }

        let dumped = finish_dump.map_or(Ok(()), |finish| finish());
        last.shared.store.write_last(&last.metadata(), persist_timeout.unwrap_or(UNLIMITED)).and(dumped)
    });

    let saved = tokio::select! {
        joined = ended => joined.unwrap_or_else(|error| Err(error.into())),
        () = signals.until_forced() => force(),
        never = report_progress(cluster) => match never {},
    };
    if let Err(error) = &saved {
        tracing::error!("cannot save all keys: {error}");
    }

    (shutdown_reason, saved)
}

/// Keeps systemd from killing the process while its final save makes progress.
async fn report_progress(cluster: &Cluster) -> ! {
    let mut reported = cluster.shared.store.bytes_written();

    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;

        let written = cluster.shared.store.bytes_written();
        if std::mem::replace(&mut reported, written) != written {
            systemd::extend(SAVE_STALL_TIMEOUT);
        }
    }
}

/// Waits for a stop signal. On a node with a Redis configuration, the signal acts like `SHUTDOWN` instead.
async fn until_signalled(signals: &mut StopSignals, cluster: &Cluster) {
    let saves = cluster.shared.core.saves();

    loop {
        let signal = signals.recv().await;
        let Some(options) = signals.as_redis else { return };

        if saves.shutdown().is_none() {
            saves.request_shutdown(options[signal as usize]);
        } else if signals.forces(signal) {
            force();
        }
    }
}

fn force() -> ! {
    tracing::warn!("received a second signal: exiting immediately");
    telemetry::finish();
    std::process::exit(130);
}
