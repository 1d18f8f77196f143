//! Other processes of this machine: is that id still the node we started, and how to end it.

use dcache_app::os::command_line;
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;

/// Whether process `pid` is a node that was started with this data directory. An id may since belong to somebody else, so the
/// command line is looked at; a process that ended and was not yet collected has none.
pub fn is_node(pid: u32, data_dir: &Path) -> bool {
    let Some(args) = command_line(pid) else { return false };
    let dir = data_dir.to_string_lossy();
    args.iter().any(|arg| arg == "start") && args.iter().any(|arg| *arg == dir)
}

/// Asks a process to end in order.
pub fn terminate(pid: u32) {
    send(pid, Signal::TERM);
}

/// Ends a process at once.
pub fn kill(pid: u32) {
    send(pid, Signal::KILL);
}

fn send(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // A process that is gone meanwhile is what was wanted.
        let _ = kill_process(pid, signal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_told_by_its_command_line() {
        let me = std::process::id();
        assert!(command_line(me).is_some_and(|args| !args.is_empty()));
        assert!(!is_node(me, Path::new("/nowhere")), "this is a test, not a node");
        assert!(!is_node(u32::MAX, Path::new("/nowhere")));
    }
}
