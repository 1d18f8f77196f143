//! Runs a local cluster in the foreground: relays node logs, reports node exits, and stops all nodes on a signal.

use crate::local::process;
use crate::local::record::{LocalCluster, LocalNode, lock};
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::signals::CliSignals;
use dcache_node::UNSAVED_KEYS;
use dcache_node::config::data_dir::Identity;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

/// Time after which nodes that need not save their keys are killed. A graceful stop waits until the user interrupts it.
const STOP_DEADLINE: Duration = Duration::from_secs(45);

/// Maximum time to wait for the ports of stopped nodes to be free. Another process may have taken one by then.
const PORTS_DEADLINE: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Poll interval for the nodes' logs and processes.
const MONITOR_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the last `count` lines of a file, for use in an error message.
pub(super) fn last_lines(path: &Path, count: usize) -> String {
    const TAIL_BYTES: u64 = 8 << 10;
    let read = || -> std::io::Result<String> {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// The way in which [`stop`] ends a node's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopMode {
    /// One SIGTERM: the node switches its partitions over and saves its persisted keys.
    Graceful,
    /// Repeated SIGTERM: the node exits without waiting for either.
    Immediate,
    /// SIGKILL, as in a crash.
    Kill,
}

impl StopMode {
    /// Returns the mode for nodes whose data is kept, or is about to be deleted.
    pub(super) fn keeping_data(keeps_data: bool) -> StopMode {
        if keeps_data { StopMode::Graceful } else { StopMode::Immediate }
    }
}

/// Stops `nodes`, killing any that are still running at the deadline or when another signal arrives. Returns the names
/// of the nodes that may not have saved their persisted keys.
pub(super) async fn stop(nodes: &[LocalNode], mode: StopMode, signals: &mut CliSignals) -> Vec<String> {
    let running = || nodes.iter().filter(|node| LocalCluster::is_running(node));
    let stopping: Vec<&LocalNode> = running().collect();
    let signal_all = |signal: fn(u32)| {
        for pid in running().filter_map(|node| node.pid) {
            signal(pid);
        }
    };

    signal_all(if mode == StopMode::Kill { process::kill } else { process::terminate });

    let until = Instant::now() + STOP_DEADLINE;
    let mut killed = Vec::new();
    while running().next().is_some() {
        if mode == StopMode::Immediate {
            signal_all(process::terminate);
        }

        let must_kill = tokio::select! {
            _ = signals.next() => true,
            () = tokio::time::sleep(POLL_INTERVAL) => mode != StopMode::Graceful && Instant::now() >= until,
        };
        if must_kill {
            killed.extend(running());
            signal_all(process::kill);
        }
    }

    // An exiting process loses its command line before it closes its sockets. Wait for the ports, or a cluster started
    // right afterwards would choose different ones.
    let until = Instant::now() + PORTS_DEADLINE;
    while !stopping.iter().all(|node| node.ports.are_free()) && Instant::now() < until {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // The nodes are not children of this process, so their logs stand in for their exit codes.
    let is_unsaved = |node: &&LocalNode| killed.contains(node) || last_lines(&node.log, 3).contains(UNSAVED_KEYS);
    stopping.into_iter().filter(is_unsaved).map(|node| node.name.clone()).collect()
}

/// Returns an error if a graceful [`stop`] has reported any node as `unsaved`.
pub(super) fn require_saved(cluster: &LocalCluster, unsaved: &[String]) -> Result<()> {
    if unsaved.is_empty() {
        return Ok(());
    }

    let message = format!("{} stopped, but may not have saved all persisted keys", unsaved.join(", "));
    let mut error = CliError::new(Exit::Partial, message);
    for node in cluster.nodes.iter().filter(|node| unsaved.contains(&node.name)) {
        error = error.hint(format!("see the log of {}: {}", node.name, node.log.display()));
    }

    Err(error)
}

/// Relays the nodes' logs until a signal arrives, then stops the nodes.
pub(super) async fn stay(
    app: &App,
    cluster: LocalCluster,
    mut children: BTreeMap<usize, Child>,
    mut signals: CliSignals,
) -> Result<Exit> {
    let how = if cluster.nodes.len() == 1 { "it".into() } else { format!("all {} nodes", cluster.nodes.len()) };
    let data_note = match cluster.keeps_data {
        true => format!("data is kept in {}", cluster.data_dir.display()),
        false => "data will be deleted; use --data-dir to keep it".into(),
    };
    app.out.status(&format!("Running in this terminal; Ctrl-C stops {how} ({data_note})."));
    app.out.next("dcache set hello world        dcache top");

    let mut tails: Vec<Tail> = cluster.nodes.iter().map(Tail::at_end).collect();
    let relay = |tails: &mut Vec<Tail>| {
        for tail in tails.iter_mut() {
            tail.lines(&mut |node, line| app.out.status(&format!("{node} {line}")));
        }
    };
    let mut running = cluster.nodes.clone();

    loop {
        relay(&mut tails);
        let Some(current) = LocalCluster::load(&cluster.name)? else {
            app.out.status("the cluster was destroyed by another command");
            return Ok(Exit::Ok);
        };

        // Other commands add and restart nodes, so not every node is a child of this process.
        follow_new_nodes(&mut tails, &current);
        for node in &current.nodes {
            if !running.contains(node) && LocalCluster::is_running(node) {
                running.push(node.clone());
            }
        }
        running.retain(|node| !report_if_exited(app, &current, node, &mut children));

        if running.is_empty() {
            return Err(CliError::failed("all nodes have exited")
                .hint(format!("restart them: dcache cluster start {}", cluster.name))
                .hint(format!("or remove the cluster: dcache cluster destroy {}", cluster.name)));
        }
        tokio::select! {
            _ = signals.next() => break,
            () = tokio::time::sleep(MONITOR_INTERVAL) => {}
        }
    }

    app.out.status("stopping (Ctrl-C again to force)");
    let _guard = await_lock(&cluster.name, &mut signals).await?;
    // Reload the record, because another command may have restarted a node.
    let current = LocalCluster::load(&cluster.name)?.unwrap_or(cluster);
    follow_new_nodes(&mut tails, &current);

    let unsaved = stop(&current.nodes, StopMode::keeping_data(current.keeps_data), &mut signals).await;
    for child in children.values_mut() {
        // Reap the process, which has already exited.
        let _ = child.wait();
    }
    relay(&mut tails);

    if current.keeps_data {
        require_saved(&current, &unsaved)?;
        app.out.status(&format!("stopped; data is kept in {}", current.data_dir.display()));
        app.out
            .next(&format!("dcache cluster start {0}        to delete it: dcache cluster destroy {0}", current.name));
    } else {
        current.remove()?;
        app.out.status("stopped, data deleted");
    }
    Ok(Exit::Ok)
}

/// Adds a tail for each node of `cluster` that has none.
fn follow_new_nodes(tails: &mut Vec<Tail>, cluster: &LocalCluster) {
    for node in &cluster.nodes {
        if !tails.iter().any(|tail| tail.node == node.name) {
            tails.push(Tail::at_end(node));
        }
    }
}

/// Returns whether the process of `node` has exited, and reports the exit if so.
fn report_if_exited(
    app: &App,
    cluster: &LocalCluster,
    node: &LocalNode,
    children: &mut BTreeMap<usize, Child>,
) -> bool {
    let child = children.values_mut().find(|child| Some(child.id()) == node.pid);
    let status = match child.map(Child::try_wait) {
        Some(Ok(Some(status))) => format!(" ({status})"),
        None if !LocalCluster::is_running(node) => String::new(),
        _ => return false,
    };

    let name = &node.name;
    if Identity::is_removed(&node.data_dir) {
        app.out.status(&format!("{name} exited, because it was removed from the cluster"));
        return true;
    }

    app.out.status(&format!("{name} exited{status}; see its log: {}", node.log.display()));
    if cluster.nodes.iter().any(LocalCluster::is_running) {
        app.out.status(&format!("  restart it from another terminal: dcache cluster start {}", cluster.name));
    }
    true
}

/// Waits for the cluster's lock, so that nodes which another command is starting are stopped too. A signal ends the wait.
async fn await_lock(name: &str, signals: &mut CliSignals) -> Result<File> {
    loop {
        let conflict = match lock(name) {
            Err(error) if error.exit == Exit::Conflict => error,
            result => return result,
        };

        tokio::select! {
            _ = signals.next() => return Err(conflict.hint(format!("to stop the nodes: dcache cluster stop {name}"))),
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// A reader that follows new lines in a node's log file.
pub(super) struct Tail {
    node: String,
    path: PathBuf,
    position: u64,
    rest: Vec<u8>,
}

impl Tail {
    pub(super) fn at_end(node: &LocalNode) -> Tail {
        let position = fs::metadata(&node.log).map_or(0, |metadata| metadata.len());
        Tail { node: node.name.clone(), path: node.log.clone(), position, rest: Vec::new() }
    }

    /// Calls `each` with the node name and every new line. Reads at most 64 KiB per call, so that one noisy node cannot
    /// starve the others.
    pub(super) fn lines(&mut self, each: &mut dyn FnMut(&str, &str)) {
        const READ_BYTES: u64 = 64 << 10;
        let Ok(mut file) = File::open(&self.path) else { return };
        if file.seek(SeekFrom::Start(self.position)).is_err() {
            return;
        }
        let Ok(read) = file.take(READ_BYTES).read_to_end(&mut self.rest) else { return };
        self.position += read as u64;

        let whole = match self.rest.iter().rposition(|&byte| byte == b'\n') {
            Some(last) => last + 1,
            // Emit a line that is longer than one read in chunks.
            None if self.rest.len() as u64 >= READ_BYTES => self.rest.len(),
            None => return,
        };

        let lines: Vec<u8> = self.rest.drain(..whole).collect();
        for line in String::from_utf8_lossy(&lines).lines() {
            each(&self.node, &dcache_app::output::clean(line));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::local::ports::Ports;
    use std::io::Write;

    #[test]
    fn tail_emits_only_new_complete_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n1.log");
        fs::write(&path, "old\n").unwrap();
        let ports = Ports { gateway: 1, cluster: 2, control: 3, peers: 4 };
        let node = LocalNode { name: "n1".into(), pid: None, ports, data_dir: dir.path().into(), log: path.clone() };
        let mut tail = Tail::at_end(&node);
        let mut seen = Vec::new();
        let mut file = File::options().append(true).open(&path).unwrap();
        file.write_all(b"one\ntw").unwrap();
        tail.lines(&mut |node, line| seen.push(format!("{node} {line}")));
        file.write_all(b"o\x1b[31m\n").unwrap();
        tail.lines(&mut |node, line| seen.push(format!("{node} {line}")));
        assert_eq!(seen, ["n1 one", "n1 two\\u{1b}[31m"]);
        assert_eq!(last_lines(&path, 2), "one\ntwo\x1b[31m");
    }
}
