//! One stalled thread in an otherwise running node. The process is alive and could keep sending heartbeats, but it
//! serves no requests.

use crate::ends::leader;
use crate::lab::{Lab, Path, pass};
use dcache_harness::history::{formed, time_to_write, wait_until_healthy};
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::process::Stdio;
use std::time::Duration;

/// A Python script that stops one thread with `ptrace` until its stdin is closed.
const STOPPER: &str = r#"
import ctypes, os, sys
thread = int(sys.argv[1])
libc = ctypes.CDLL(None, use_errno=True)
libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
PTRACE_SEIZE, PTRACE_INTERRUPT, PTRACE_DETACH, WALL = 0x4206, 0x4207, 17, 0x40000000
for request in (PTRACE_SEIZE, PTRACE_INTERRUPT):
    if libc.ptrace(request, thread, None, None) != 0:
        sys.exit(os.strerror(ctypes.get_errno()))
os.waitpid(thread, WALL)
print("stopped", flush=True)
sys.stdin.read()
libc.ptrace(PTRACE_DETACH, thread, None, None)
"#;

pub fn stop_thread(home: &Home, node: &Node, name: &str) -> Process {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", node.process.id())).unwrap();
    let is_named = |task: &std::path::PathBuf| std::fs::read_to_string(task.join("comm")).unwrap().trim() == name;
    let task = tasks.map(|task| task.unwrap().path()).find(is_named).unwrap();
    let mut command = home.program("python3");
    command.args(["-c", STOPPER, &task.file_name().unwrap().to_string_lossy()]);
    let mut stopper = Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
    let mut line = String::new();
    let stdout = stopper.0.stdout.as_mut().unwrap();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut line).unwrap();
    assert_eq!(line, "stopped\n");
    stopper
}

fn health(node: &Node) -> String {
    let mut stream = std::net::TcpStream::connect(&node.control).unwrap();
    std::io::Write::write_all(&mut stream, b"GET /healthz HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
        .unwrap();
    read_all(stream)
}

#[test]
fn stalled_thread_triggers_failover() {
    let lab = Lab::new(3);
    let nodes = (0..3).map(|place| lab.start_with(place, Path::Direct, &[], &["--workers", "2"])).collect();
    let nodes = formed(&lab.home, nodes, 1);
    assert!(health(&nodes[2]).starts_with("HTTP/1.1 200"));
    let key = key_of(&status(&lab.home, &nodes[0]), "n3", "s:");
    for thread in ["worker-0", "worker-1", "control"] {
        let mut stopper = stop_thread(&lab.home, &nodes[2], thread);
        wait_until("its partitions have failed over", || {
            let status = status(&lab.home, &nodes[0]);
            let lost = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == "n3").unwrap().clone();
            (lost["state"] == "down" && status["partitionsServed"] == status["partitions"]).then_some(())
        });
        time_to_write(&nodes[0].gateway, &key);
        let output = wait_until("the node's health check fails", || {
            Some(health(&nodes[2])).filter(|output| output.starts_with("HTTP/1.1 503"))
        });
        assert!(output.contains(&format!("thread {thread} has been stalled")), "{output}");
        drop(stopper.0.stdin.take());
        stopper.wait();
        wait_until_healthy(&lab.home, &nodes[0]);
        assert_eq!(RespClient::connect(&nodes[2].gateway).request(&["PING"]), "+PONG\r\n");
    }
}

#[test]
fn slow_handshakes_cause_no_failover_while_securing() {
    let lab = Lab::new(3);
    let nodes = lab.cluster(Path::Direct, 1);
    // The leader still reaches its followers, but accepts no encrypted link for their heartbeats.
    let mut stopper = stop_thread(&lab.home, &nodes[leader(&lab, &nodes)], "link-tls");

    nodes[0].ok(&lab.home, &["cluster", "secure", "--yes", "--no-wait"]);
    wait_until("the nodes start to replace their links", || {
        let links = std::fs::read_to_string(lab.home.path().join("data/dcache/n1/tls/links.json")).ok()?;
        links.contains("optional").then_some(())
    });
    pass(Duration::from_secs(3), "two leases");

    drop(stopper.0.stdin.take());
    stopper.wait();
    wait_until("the nodes require TLS", || (status(&lab.home, &nodes[0])["links"]["mode"] == "required").then_some(()));
    wait_until_healthy(&lab.home, &nodes[0]);

    let events = nodes[0].ok(&lab.home, &["events", "-o", "json"]);
    assert!(!events.text().contains("node-down"), "{}", events.text());
}
