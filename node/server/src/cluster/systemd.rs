//! Reports the node's state to systemd, so that its unit can use `Type=notify`.
//!
//! Each message is one datagram of `NAME=value` lines, sent to the socket named by `NOTIFY_SOCKET` (see sd_notify(3)).
//! If the variable is not set, nothing is sent. `STATUS` describes what the node is waiting for.
//!
//! - `READY=1` is sent once `/readyz` succeeds, so a script may then restart the next node. A node that is waiting for
//!   other nodes (no quorum, or no cluster yet) also reports ready after a while. Otherwise systemd would kill it, and
//!   a quorum could never form.
//! - `WATCHDOG=1` is sent while `/healthz` succeeds, so systemd restarts a node that has a hung thread.
//! - `STOPPING=1` is sent at shutdown, with the time allowed for the switchover and the final write to disk. That time
//!   is extended while the write makes progress.
//! - `RELOADING=1` is sent before the process re-executes itself. The new process has the same PID and sends `READY=1`.

use crate::cluster::Cluster;
use crate::cluster::readiness::POLL_INTERVAL;
use dcache_node_io::sys::os;
use dcache_node_io::sys::process;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval between watchdog notifications. The unit's `WatchdogSec` must be several times longer.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(5);

/// Time after which a node that is only waiting for other nodes reports `READY=1` anyway.
const OTHERS_WAITED_FOR: Duration = Duration::from_secs(30);

/// Extension of the startup timeout that each message requests. The messages stop if the main thread hangs.
const EXTENDED_BY: Duration = Duration::from_secs(60);

/// Reports readiness and liveness to systemd until the future is dropped.
pub async fn report(cluster: &Arc<Cluster>) -> ! {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { std::future::pending::<!>().await };
    let begun = Instant::now();
    let mut has_reported_ready = false;
    let mut reported_status = None;

    loop {
        let unready = cluster.unready();
        let has_waited_enough = begun.elapsed() >= OTHERS_WAITED_FOR && is_kept_waiting(cluster);
        let is_started = has_reported_ready || unready.is_none() || has_waited_enough;
        let stall = cluster.shared.watchdog.longest_stall(process::monotonic(), cluster.shared.failure_timeout());
        let status = unready.map_or_else(|| "ready".into(), |why| format!("not ready: {why}"));

        let mut lines = Vec::new();
        if is_started && !has_reported_ready {
            lines.push("READY=1".to_string());
        }
        if !is_started {
            lines.push(extended_by(EXTENDED_BY));
        }
        if is_started && stall.is_none() {
            lines.push("WATCHDOG=1".into());
        }
        if reported_status.as_ref() != Some(&status) {
            lines.push(format!("STATUS={status}"));
        }

        // A message is dropped if the socket's queue is full, so a change counts only once it has been sent.
        if send(&socket, &lines) {
            has_reported_ready = is_started;
            reported_status = Some(status);
        }

        tokio::time::sleep(if has_reported_ready { WATCHDOG_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Returns `true` if this node has finished loading from disk and needs other nodes to become ready.
fn is_kept_waiting(cluster: &Cluster) -> bool {
    let unserved = cluster.unserved();
    let lacks_cluster = !cluster.metadata().is_formed() || !cluster.shared.core.has_lease(process::monotonic());
    let is_loading = unserved.reading > 0 || cluster.is_importing.load(std::sync::atomic::Ordering::Acquire);
    !is_loading && (lacks_cluster || unserved.waiting > 0)
}

/// Notifies systemd that the node is stopping and may need up to `timeout` to do so.
pub fn stopping(timeout: Duration) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET") {
        let status = "STATUS=stopping: switching partitions over, then writing keys to disk".to_string();
        send(&socket, &["STOPPING=1".into(), extended_by(timeout), status]);
    }
}

/// Asks systemd to wait for another `timeout` before it kills a process that is stopping.
pub fn extend(timeout: Duration) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET") {
        send(&socket, &[extended_by(timeout), "WATCHDOG=1".into()]);
    }
}

/// Notifies systemd that the process is about to re-execute itself. systemd treats this as a reload, so watchdog
/// notifications continue for up to `timeout`.
pub fn restarting(timeout: Duration) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let now = process::monotonic().as_micros();
    send(&socket, &["RELOADING=1".into(), format!("MONOTONIC_USEC={now}"), "STATUS=restarting".into()]);
    let until = Instant::now() + timeout;
    // The thread ends when the process re-executes.
    std::thread::spawn(move || {
        while Instant::now() < until {
            send(&socket, &["WATCHDOG=1".into()]);
            std::thread::sleep(WATCHDOG_INTERVAL);
        }
    });
}

fn extended_by(time: Duration) -> String {
    format!("EXTEND_TIMEOUT_USEC={}", time.as_micros())
}

/// Sends a notification, and returns whether it was queued.
fn send(socket: &OsStr, lines: &[String]) -> bool {
    let result = send_to(socket, lines.join("\n").as_bytes());
    if let Err(error) = &result {
        tracing::debug!("cannot notify systemd at {}: {error}", socket.display());
    }

    result.is_ok()
}

fn send_to(socket: &OsStr, message: &[u8]) -> std::io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    // The main thread must never block on a slow reader.
    sender.set_nonblocking(true)?;
    // systemd writes an abstract socket address with a leading '@'.
    if let Some(name) = socket.as_bytes().strip_prefix(b"@") {
        return sender.send_to_addr(message, &os::abstract_address(name)?).map(drop);
    }
    sender.send_to(message, socket).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notification_is_one_datagram_of_lines() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).expect("bound");
        send(path.as_os_str(), &["READY=1".into(), extended_by(Duration::from_secs(2))]);
        let mut bytes = [0; 256];
        let length = socket.recv(&mut bytes).expect("a message");
        assert_eq!(&bytes[..length], b"READY=1\nEXTEND_TIMEOUT_USEC=2000000");
        drop(socket);
        assert!(send_to(path.as_os_str(), b"READY=1").is_err(), "the socket has no listener");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn abstract_socket_addresses_are_supported() {
        let name = format!("dcache-test-{}", std::process::id());
        let address = os::abstract_address(name.as_bytes()).expect("a name");
        let socket = UnixDatagram::bind_addr(&address).expect("bound");
        send(OsStr::new(&format!("@{name}")), &["STOPPING=1".into()]);
        let mut bytes = [0; 256];
        let length = socket.recv(&mut bytes).expect("a message");
        assert_eq!(&bytes[..length], b"STOPPING=1");
    }
}
