//! Tells systemd how this node is, so that a unit can be `Type=notify`: ready, healthy, stopping, and in words what it waits for.
//!
//! Each message is one datagram of `NAME=value` lines to the socket that `NOTIFY_SOCKET` names (sd_notify(3)). Without that variable
//! nothing is sent.
//!
//! ```text
//! started   READY=1 when `/readyz` is green: a script may restart the next node. A node that others keep waiting (no majority,
//!           no cluster yet) counts as started too after a while: otherwise systemd would end it, and no majority would come.
//! healthy   WATCHDOG=1 while `/healthz` is green; a node with a thread that hangs is ended and started again.
//! stopping  STOPPING=1, and how long the hand-over and the last write to disk may take.
//! restart   RELOADING=1 while the process makes room for its successor, which has its id and says READY=1.
//! ```

use crate::cluster::Cluster;
use crate::cluster::readiness::POLL_INTERVAL;
use dcache_node_io::sys::os;
use dcache_node_io::sys::process;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a node that runs says so. `WatchdogSec` of the unit must be several times as long.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(5);

/// How long other nodes may keep a start waiting.
const OTHERS_WAITED_FOR: Duration = Duration::from_secs(30);

/// A start may take this long after each message. Messages end when the main thread hangs.
const EXTENDED_BY: Duration = Duration::from_secs(60);

/// Tells what changes until it is dropped.
pub async fn report(cluster: &Arc<Cluster>) -> Infallible {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return std::future::pending().await };
    let begun = Instant::now();
    let (mut is_started, mut reported) = (false, None);
    loop {
        let unready = cluster.unready();
        let was_started = is_started;
        is_started |= unready.is_none() || (begun.elapsed() >= OTHERS_WAITED_FOR && is_kept_waiting(cluster));
        let mut lines = Vec::new();
        if is_started && !was_started {
            lines.push("READY=1".to_string());
        }
        if !is_started {
            lines.push(extended_by(EXTENDED_BY));
        }
        if is_started
            && cluster.shared.watchdog.longest_stall(process::monotonic(), cluster.shared.failure_timeout()).is_none()
        {
            lines.push("WATCHDOG=1".into());
        }
        let status = unready.map_or_else(|| "ready".into(), |why| format!("not ready: {why}"));
        if reported.as_ref() != Some(&status) {
            lines.push(format!("STATUS={status}"));
            reported = Some(status);
        }
        send(&socket, &lines);
        tokio::time::sleep(if is_started { WATCHDOG_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Whether this node does its part, and others have to come before it can be ready.
fn is_kept_waiting(cluster: &Cluster) -> bool {
    let unserved = cluster.unserved();
    let lacks_cluster = !cluster.metadata().is_formed() || !cluster.shared.core.has_lease(process::monotonic());
    unserved.reading == 0 && (lacks_cluster || unserved.waiting > 0)
}

/// The node begins to stop, and is to be left alone for that long.
pub fn stopping(timeout: Duration) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET") {
        let status = "STATUS=stopping: hands over what it serves, then writes keys to disk".to_string();
        send(&socket, &["STOPPING=1".into(), extended_by(timeout), status]);
    }
}

/// The process is about to be another one under the same id. To systemd that is a unit that reloads, and is still alive.
pub fn restarting(timeout: Duration) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let now = process::monotonic().as_micros();
    send(&socket, &["RELOADING=1".into(), format!("MONOTONIC_USEC={now}"), "STATUS=starting again".into()]);
    let until = Instant::now() + timeout;
    // It ends with the process.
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

/// A message that does not arrive changes nothing for the node: systemd then goes by its own time limits.
fn send(socket: &OsStr, lines: &[String]) {
    if let Err(error) = send_to(socket, lines.join("\n").as_bytes()) {
        tracing::debug!("systemd is not told: {}: {error}", socket.display());
    }
}

fn send_to(socket: &OsStr, message: &[u8]) -> std::io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    // The main thread never waits for a reader that is slow.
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
    fn a_message_is_one_datagram_of_lines() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).expect("bound");
        send(path.as_os_str(), &["READY=1".into(), extended_by(Duration::from_secs(2))]);
        let mut bytes = [0; 256];
        let length = socket.recv(&mut bytes).expect("a message");
        assert_eq!(&bytes[..length], b"READY=1\nEXTEND_TIMEOUT_USEC=2000000");
        drop(socket);
        assert!(send_to(path.as_os_str(), b"READY=1").is_err(), "nobody listens");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_socket_may_have_a_name_and_no_file() {
        let name = format!("dcache-test-{}", std::process::id());
        let address = os::abstract_address(name.as_bytes()).expect("a name");
        let socket = UnixDatagram::bind_addr(&address).expect("bound");
        send(OsStr::new(&format!("@{name}")), &["STOPPING=1".into()]);
        let mut bytes = [0; 256];
        let length = socket.recv(&mut bytes).expect("a message");
        assert_eq!(&bytes[..length], b"STOPPING=1");
    }
}
