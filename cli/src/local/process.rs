//! Identifies and signals the node processes of local clusters.

use dcache_app::os::command_line;
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;

/// Returns whether process `pid` is a node that was started with `data_dir`.
///
/// This checks the command line, because the process id may have been reused. A zombie process has no command line, so
/// it does not count as running.
pub fn is_node(pid: u32, data_dir: &Path) -> bool {
    let Some(args) = command_line(pid) else { return false };
    let dir = data_dir.to_string_lossy();
    args.iter().any(|arg| arg == "start") && args.iter().any(|arg| *arg == dir)
}

/// Sends SIGTERM to a process to request a graceful shutdown.
pub fn terminate(pid: u32) {
    send(pid, Signal::TERM);
}

/// Sends SIGKILL to a process.
pub fn kill(pid: u32) {
    send(pid, Signal::KILL);
}

fn send(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // Ignore errors, because the process may have exited already.
        let _ = kill_process(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_process_is_identified_by_command_line() {
        let me = std::process::id();
        assert!(command_line(me).is_some_and(|args| !args.is_empty()));
        assert!(!is_node(me, Path::new("/nowhere")), "the test process is not a node");
        assert!(!is_node(u32::MAX, Path::new("/nowhere")));
    }
}
