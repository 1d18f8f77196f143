//! A node whose log cannot be written, because its reader has exited or stalled, drops log lines and otherwise keeps
//! working.

use dcache_harness::history::{cluster, time_to_write, wait_until_healthy};
use dcache_harness::*;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

#[test]
#[cfg(feature = "slow")]
fn unwritable_log_does_not_affect_the_node() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    // `cat` reads the log until the node has started, and is then killed or paused.
    for signal in ["KILL", "STOP"] {
        send("TERM", nodes[0].process.id());
        assert_eq!(nodes[0].process.wait(), 0);
        let mut command = home.dcache();
        command.args(["node", "start", "--name", "n1", "--memory", "256MiB", "--log-format", "text"]);
        for (flag, address) in ["--gateway", "--listen", "--control", "--peers"].iter().zip(nodes[0].addresses()) {
            command.args([*flag, address.as_str()]);
        }
        // Debug logging fills an unread pipe immediately.
        command.env("DCACHE_LOG", "debug,openraft=off");
        let mut reader = Process(home.program("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let log: std::fs::File = std::os::fd::OwnedFd::from(reader.0.stdin.take().unwrap()).into();
        nodes[0].process = Process(command.stdout(Stdio::null()).stderr(log).spawn().unwrap());
        let mut lines = BufReader::new(reader.0.stdout.take().unwrap()).lines();
        lines.find(|line| line.as_ref().unwrap().contains("node started")).unwrap().unwrap();
        send(signal, reader.id());
        wait_until_healthy(&home, &nodes[1]);
        // A node failure makes every node log, and needs this node's vote to be committed.
        let key = key_of(&status(&home, &nodes[1]), "n3", "s:");
        send("KILL", nodes[2].process.id());
        nodes[2].process.wait();
        time_to_write(&nodes[0].gateway, &key);
        let name = nodes[2].name.clone();
        nodes[2] = Node::start(&home, &name, &[]);
        nodes.iter().skip(1).for_each(|node| wait_until_healthy(&home, node));
    }
    send("TERM", nodes[0].process.id());
    assert_eq!(nodes[0].process.wait(), 0, "the node shuts down gracefully");
}
