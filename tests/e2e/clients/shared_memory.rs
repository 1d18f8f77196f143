//! The memory that clients share: greedy and frozen clients neither exhaust a node nor delay the others.

use super::memory::{allowed_mib, peak_during};
use dcache_harness::history::formed;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, key_of, status, wait_until};
use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::time::Duration;

const MIB: usize = 1 << 20;
const FLAGS: [&str; 4] = ["--memory", "64MiB", "--workers", "2"];

/// Shorter than the timeout after which a client that does not read is disconnected in any case.
const PROMPTLY: Duration = Duration::from_secs(8);

/// A client that sends its requests and never reads.
struct Frozen<'a> {
    stream: TcpStream,
    unsent: &'a [u8],
}

impl<'a> Frozen<'a> {
    fn new(node: &Node, requests: &'a [u8]) -> Frozen<'a> {
        Frozen::at(&node.gateway, requests)
    }

    fn at(address: &str, requests: &'a [u8]) -> Frozen<'a> {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_nonblocking(true).unwrap();
        Frozen { stream, unsent: requests }
    }

    /// Sends as much as the socket accepts. Returns `true` once all is sent or the node has closed the connection.
    fn send(&mut self) -> bool {
        match self.stream.write(self.unsent) {
            Ok(length) => self.unsent = &self.unsent[length..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => self.unsent = &[],
        }
        self.unsent.is_empty()
    }
}

fn stat(client: &mut RespClient, name: &str) -> usize {
    let info = client.request(&["INFO", "everything"]);
    let Some(rest) = info.split(name).nth(1) else { return 0 };
    rest.split(|digit: char| !digit.is_ascii_digit()).next().unwrap().parse().unwrap()
}

fn prompt_client(node: &Node) -> RespClient {
    let client = RespClient::connect(&node.gateway);
    client.be_patient_for(PROMPTLY);
    client
}

/// Writes more than the node holds.
fn fill(client: &mut RespClient) {
    let value = "v".repeat(20_000);
    for number in 0..3500 {
        client.request(&["SET", &format!("filler:{number}"), &value]);
    }
}

#[test]
#[cfg(feature = "volume")]
fn thousand_greedy_clients_stay_within_the_bound() {
    let home = Home::busy();
    let nodes = [Node::start(&home, "n1", &FLAGS)];
    let mut client = prompt_client(&nodes[0]);
    nodes[0].ok(&home, &["namespace", "set", "pages", "--prefix", "page", "--eviction", "none"]);
    let value = "x".repeat(50_000);
    assert_eq!(client.request(&["SET", "page", &value]), "+OK\r\n");
    fill(&mut client);

    let script = "local s, t = ('x'):rep(2^16), {} for i = 1, ARGV[1] do t[i] = s .. i end";
    let watch = |number| request(&["WATCH", &format!("{number:10000}")]);
    let queuing = [request(&["MULTI"]), request(&["SET", "k", &value]).repeat(10)].concat();
    let watching: Vec<u8> = (0..50).flat_map(watch).collect();
    let reading = request(&["GET", "page"]).repeat(2000);
    let [small_script, huge_script] = ["16", "3000"].map(|count| request(&["EVAL", script, "0", count]));
    let mix = [(300, queuing), (300, watching), (190, small_script), (10, huge_script), (200, reading)];

    let mut greedy = Vec::new();
    for (count, requests) in &mix {
        greedy.extend((0..*count).map(|_| Frozen::new(&nodes[0], requests)));
    }

    let peaks = peak_during(&nodes, || {
        wait_until("the requests have run, and frozen clients are evicted", || {
            let sending = greedy.iter_mut().map(Frozen::send).filter(|is_done| !is_done).count();
            assert_eq!(client.request(&["PING"]), "+PONG\r\n");

            let list = client.request(&["CLIENT", "LIST"]);
            let is_settled = |line: &str| line.contains(" qbuf=0 ") || line.contains(" cmd=get ");
            let has_run = list.lines().filter(|line| line.starts_with("id=")).all(is_settled);
            (sending == 0 && has_run && stat(&mut client, "evicted_clients:") > 0).then_some(())
        });
        assert_eq!(client.request(&["EVAL", "return 1", "0"]), ":1\r\n");
    });
    assert!(peaks[0] <= allowed_mib(64), "{peaks:?} MiB");

    assert_eq!(client.request(&["MULTI"]), "+OK\r\n");
    assert_eq!(client.request(&["STRLEN", "page"]), "+QUEUED\r\n");
    assert_eq!(client.request(&["EXEC"]), "*1\r\n:50000\r\n");

    drop(greedy);
    wait_until("the memory is released", || (stat(&mut client, "mem_clients_normal:") < 8 * MIB).then_some(()));
}

#[test]
fn frozen_readers_do_not_delay_others() {
    let home = Home::busy();
    let nodes = formed(&home, ["n1", "n2"].map(|name| Node::start(&home, name, &FLAGS)).into(), 0);
    let status = status(&home, &nodes[0]);

    for owner in ["n1", "n2"] {
        let [large, small] = ["large", "small"].map(|name| key_of(&status, owner, name));
        let mut client = prompt_client(&nodes[0]);
        assert_eq!(client.request(&["SET", &large, &"x".repeat(10 * MIB)]), "+OK\r\n");

        let get = request(&["GET", &large]);
        let mut frozen: Vec<_> = (0..6).map(|_| Frozen::new(&nodes[0], &get)).collect();
        assert!(frozen.iter_mut().all(Frozen::send));
        let has_reply = |reader: &&Frozen<'_>| reader.stream.peek(&mut [0]).is_ok();
        wait_until("the buffers are full", || frozen.iter().filter(has_reply).nth(1).map(drop));

        assert_eq!(client.request(&["PING"]), "+PONG\r\n");
        assert_eq!(client.request(&["GET", &small]), "$-1\r\n");
        assert_eq!(client.request(&["SET", &small, &"y".repeat(MIB)]), "+OK\r\n");
        assert!(client.request(&["GET", &small]).len() > MIB);
    }
}

#[test]
#[cfg(feature = "volume")]
fn partial_replies_count_as_buffers() {
    const CLIENTS: usize = 100;
    const REPLY_MIB: usize = 8;

    let home = Home::busy();
    let flags = [&FLAGS[..], &["--memcached", "127.0.0.1:0"]].concat();
    let nodes = formed(&home, ["n1", "n2"].map(|name| Node::start(&home, name, &flags)).into(), 0);
    let log = nodes[0].log();
    let memcached = log.split_whitespace().skip_while(|word| *word != "memcached").nth(1).unwrap();

    let status = status(&home, &nodes[0]);
    let [local, remote] = ["n1", "n2"].map(|owner| key_of(&status, owner, "value"));
    let mut client = prompt_client(&nodes[0]);
    for key in [&local, &remote] {
        assert_eq!(client.request(&["SET", key, &"x".repeat(MIB / 8)]), "+OK\r\n");
    }

    let keys = [local.as_str(), remote.as_str()].repeat(4 * REPLY_MIB);
    let mget = request(&[&["MGET"], &keys[..]].concat());
    let get = format!("get {}\r\n", keys.join(" ")).into_bytes();

    for (address, request) in [(nodes[0].gateway.as_str(), mget), (memcached, get)] {
        let evicted = stat(&mut client, "evicted_clients:");
        let mut frozen: Vec<_> = (0..CLIENTS).map(|_| Frozen::at(address, &request)).collect();

        let peaks = peak_during(&nodes, || {
            assert!(frozen.iter_mut().all(Frozen::send));
            wait_until("a client is evicted", || (stat(&mut client, "evicted_clients:") > evicted).then_some(()));
        });

        // Only a few of the replies are collected at a time.
        assert!((peaks[0] as usize) < CLIENTS * REPLY_MIB / 4, "{address}: {peaks:?} MiB");

        drop(frozen);
        wait_until("the memory is released", || (stat(&mut client, "mem_clients_normal:") < MIB).then_some(()));
    }
}

#[test]
#[cfg(feature = "slow")]
fn transaction_takes_its_memory_only_from_evictable_keys() {
    let home = Home::busy();
    let value = "x".repeat(MIB);

    for (policy, reply) in [("allkeys-lru", "*24\r\n"), ("noeviction", "-EXECABORT")] {
        let node = Node::start(&home, policy, &FLAGS);
        let mut client = RespClient::connect(&node.gateway);
        assert_eq!(client.request(&["CONFIG", "SET", "maxmemory-policy", policy]), "+OK\r\n");
        fill(&mut client);

        client.request(&["MULTI"]);
        for _ in 0..24 {
            client.request(&["PUBLISH", "news", &value]);
        }
        assert!(client.request(&["EXEC"]).starts_with(reply), "{policy}");
    }
}
