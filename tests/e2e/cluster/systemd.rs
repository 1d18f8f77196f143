//! systemd notifications for a `Type=notify` unit: readiness, status and shutdown.

use dcache_harness::*;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Instant;

/// A stand-in for systemd's notification socket.
struct Manager(UnixDatagram);

impl Manager {
    fn new(socket: &Path) -> Manager {
        let socket = UnixDatagram::bind(socket).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        Manager(socket)
    }

    /// Sends datagrams to the socket until it accepts no more.
    fn fill_queue(&self) {
        let address = self.0.local_addr().unwrap();

        // Each datagram needs its own sender, whose buffer could otherwise fill up first.
        loop {
            let sender = UnixDatagram::unbound().unwrap();
            sender.set_nonblocking(true).unwrap();
            if sender.send_to_addr(b"", &address).is_err() {
                return;
            }
        }
    }

    /// Receives notifications until `line` arrives, and returns all lines received.
    fn until(&self, line: &str) -> Vec<String> {
        let until = Instant::now() + DEADLINE;
        let mut lines = Vec::new();
        let mut bytes = [0; 4096];

        while !lines.iter().any(|output| output == line) {
            assert!(Instant::now() < until, "{line} was not sent: {lines:?}");
            let length = self.0.recv(&mut bytes).unwrap_or_else(|error| panic!("{line}: {error}; {lines:?}"));
            lines.extend(String::from_utf8(bytes[..length].to_vec()).unwrap().lines().map(str::to_string));
        }
        lines
    }
}

fn start(home: &Home, name: &str, args: &[&str]) -> (Node, Manager) {
    let socket = home.path().join(format!("{name}.notify"));
    let manager = Manager::new(&socket);
    let mut command = home.dcache();
    command.env("NOTIFY_SOCKET", &socket);
    (Node::start_at(home, name, command, [home.host(); 4], args), manager)
}

#[test]
fn node_notifies_ready_and_stopping() {
    let home = Home::new();
    let (mut node, manager) = start(&home, "n1", &["--persist-timeout", "90s"]);
    let lines = manager.until("READY=1");
    assert!(lines.iter().any(|line| line == "WATCHDOG=1"), "{lines:?}");

    send("TERM", node.process.id());
    let lines = manager.until("STOPPING=1");
    assert!(!lines.iter().any(|line| line == "READY=1"), "READY=1 is sent only once: {lines:?}");
    // The timeout is 10 s for the switchover, 10 s to exit, and 90 s for persistence.
    assert!(lines.iter().any(|line| line == "EXTEND_TIMEOUT_USEC=110000000"), "{lines:?}");
    assert_eq!(node.process.wait(), 0, "{}", node.log());
}

#[test]
fn waiting_node_reports_why_it_is_not_ready() {
    let home = Home::new();
    let first = Node::start(&home, "n1", &[]);
    let (node, manager) = start(&home, "n2", &["--join", &first.peers]);
    manager.until("STATUS=not ready: no partition table yet");

    // The node becomes ready while the queue is full.
    manager.fill_queue();
    let spec = format!("name: c\npartitions: {}\nnodes: ['{}', '{}']\n", partitions(), first.peers, node.peers);
    first.ok(&home, &["cluster", "init", "-f", &home.file("cluster.yaml", spec).to_string_lossy(), "--yes"]);
    wait_until("the node is ready", || node.log().contains("node ready").then_some(()));

    let lines = manager.until("STATUS=ready");
    assert!(lines.iter().any(|line| line == "READY=1"), "{lines:?}");
}
