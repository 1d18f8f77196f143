//! Watch commands running as PID 1 of a container. The kernel ignores signals to PID 1 unless the process handles them.

use dcache_harness::{Home, Local, Process, send, wait_until};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

#[test]
fn watch_commands_exit_on_signals_as_pid_1() {
    let home = Home::for_failover();
    let _local = Local::start(&home, "first", 1);
    for watching in [&["events", "--follow"][..], &["cluster", "status", "--watch"], &["stats", "--watch", "1s"]] {
        for (signal, code) in [("INT", 130), ("TERM", 143)] {
            let mut command = home.program("unshare");
            command.args(["--pid", "--fork", "--kill-child", dcache_harness::binary()]).args(watching);
            let mut shell = Process(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
            // The first line of output shows that the watch has started.
            let mut line = String::new();
            let mut output = BufReader::new(shell.0.stdout.take().unwrap());
            output.read_line(&mut line).unwrap();
            let children = format!("/proc/{0}/task/{0}/children", shell.id());
            let first: u32 = wait_until("process 1", || std::fs::read_to_string(&children).ok()?.trim().parse().ok());
            send(signal, first);
            assert_eq!(shell.wait(), code, "{watching:?} at {signal}");
        }
    }
}
