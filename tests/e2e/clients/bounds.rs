//! Hostile and careless clients use bounded resources and do not affect other clients.

use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, wait_until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

fn resident_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

#[test]
fn non_reading_client_is_closed_at_output_limit() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut other = RespClient::connect(&node.gateway);
    assert_eq!(other.request(&["SET", "big", &"x".repeat(1 << 20)]), "+OK\r\n");
    let before = resident_mib(node.process.id());

    let mut greedy = TcpStream::connect(&node.gateway).unwrap();
    greedy.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
    let requests = request(&["GET", "big"]).repeat(1000);
    let mut peak = 0;
    wait_until("the greedy client is closed", || {
        peak = peak.max(resident_mib(node.process.id()));
        match greedy.write(&requests) {
            Err(error) if !matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut) => {
                Some(())
            }
            _ => None,
        }
    });
    // With this much memory, the output buffer limit is 32 MiB. The margin covers one more reply, allocator slack and
    // the overhead of a debug build.
    assert!(peak < before + 128, "{before} MiB before, {peak} MiB at the peak");
    assert_eq!(other.request(&["PING"]), "+PONG\r\n", "others are served");
    wait_until("the disconnect is logged", || node.log().contains("did not read its replies").then_some(()));
}

#[test]
fn ten_thousand_idle_clients_are_held() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    // The test process may have a lower open file limit than the node.
    let limit = std::fs::read_to_string("/proc/self/limits").unwrap();
    let files = limit.lines().find(|line| line.starts_with("Max open files")).unwrap();
    let files: u64 = files.split_whitespace().nth(3).unwrap().parse().unwrap_or(u64::MAX);
    let wanted = 10_000.min(files.saturating_sub(200)) as usize;
    assert!(wanted >= 500, "too few open files for this test: {files}");
    let mut idle: Vec<TcpStream> = Vec::new();
    for _ in 0..wanted {
        idle.push(TcpStream::connect(&node.gateway).unwrap());
    }
    let mut other = RespClient::connect(&node.gateway);
    wait_until("all are accepted", || {
        let info = other.request(&["INFO", "clients"]);
        info.contains(&format!("connected_clients:{}", wanted + 1)).then_some(())
    });
    for stream in idle.iter_mut().step_by(wanted / 100) {
        stream.write_all(b"PING\r\n").unwrap();
        let mut reply = [0; 7];
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, b"+PONG\r\n");
    }
}

#[test]
fn malformed_requests_get_an_error_and_are_closed() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let hostile: [(&[u8], &str); 5] = [
        (b"*1\r\n$99999999999\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        (b"*99999999\r\n", "-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*1\r\n:5\r\n", "-ERR Protocol error: expected '$', got ':'\r\n"),
        (b"SET a \"b\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", ""),
    ];
    for (bytes, expected) in hostile {
        let mut stream = TcpStream::connect(&node.gateway).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        stream.write_all(bytes).unwrap();
        let mut reply = Vec::new();
        // A connection reset also counts as closed.
        let _ = stream.read_to_end(&mut reply);
        assert!(String::from_utf8_lossy(&reply).ends_with(expected), "{bytes:?}: {}", String::from_utf8_lossy(&reply));
    }
    let mut peers = TcpStream::connect(&node.peers).unwrap();
    peers.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    let mut reply = Vec::new();
    let _ = peers.read_to_end(&mut reply);
    assert!(reply.is_empty(), "the peer port sends nothing to unknown clients");
    assert_eq!(RespClient::connect(&node.gateway).request(&["PING"]), "+PONG\r\n");
}
