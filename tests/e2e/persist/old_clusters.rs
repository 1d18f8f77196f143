//! Three-node clusters written by earlier releases must open without loss, even if a member starts late.
//!
//! `tests/fixtures/clusters/record` made each fixture with the release's own binary. The cluster has 16 partitions and
//! one replica. Its persisted namespace holds `disk:N` with the value `value N`, and its nodes were stopped gracefully.
//! Those of [`WITH_LOG`] were killed instead.
//!
//! The metadata stores the members' addresses, so the nodes restart at those addresses, as in a real upgrade. Each
//! fixture has its own subnet of 127.0.0.0/16, which no [`Home`] uses. Listeners differ by host and share [`PORT`].

use super::old_formats::copy;
use dcache_harness::history::wait_until_healthy;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, status, wait_until};
use dcache_protocol::LEVEL;
use std::net::TcpListener;
use std::path::Path;

/// The port with which a [`Home`] reserves its host. No test can run while a foreign process listens on this port on
/// all addresses, so the fixtures need no additional free port.
const PORT: u16 = 21_000;

/// The number of persisted keys in each fixture.
const KEYS: usize = 48;

const FIXTURES: [Fixture; 2] = [
    Fixture { name: "release-0.1.0", subnet: "127.0.101", level: 3 },
    Fixture { name: "release-0.2.0", subnet: "127.0.102", level: 9 },
];

const WITH_LOG: Fixture = Fixture { name: "write-log", subnet: "127.0.103", level: 10 };

const WITH_BACKFILL: Fixture = Fixture { name: "backfill", subnet: "127.0.104", level: 11 };

#[test]
fn old_cluster_opens_with_all_keys() {
    for fixture in FIXTURES.iter().chain([&WITH_LOG, &WITH_BACKFILL]) {
        let cluster = OldCluster::from_fixture(fixture);
        let nodes = [1, 2, 3].map(|member| cluster.start(member));

        cluster.assert_fully_upgraded(&nodes);
        if fixture.level < WITH_LOG.level {
            let rules = nodes[0].ok(&cluster.home, &["pin", "list", "-o", "name"]);
            assert_eq!(rules.text(), "", "no key changes its slot");
        }
    }
}

#[test]
#[cfg(feature = "slow")]
fn old_cluster_serves_with_a_member_missing() {
    for fixture in &FIXTURES {
        let cluster = OldCluster::from_fixture(fixture);
        let mut nodes = vec![cluster.start(1), cluster.start(2)];

        // The missing member's partitions wait for it, because it may have the only copy of their keys.
        for node in &nodes {
            cluster.wait_for_quorum(node);
            wait_until("a write succeeds", || (accepted_writes(node) > 0).then_some(()));
            wait_until("a persisted key is served", || (served_keys(node) > 0).then_some(()));

            assert!(served_keys(node) < KEYS, "{}: no partition waits for n3", fixture.name);
            assert_eq!(status(&cluster.home, node)["level"], fixture.level, "{}", fixture.name);
        }

        nodes.push(cluster.start(3));
        cluster.assert_fully_upgraded(&nodes);
    }
}

/// A directory of `tests/fixtures/clusters`.
struct Fixture {
    name: &'static str,
    /// The first three octets of the members' addresses.
    subnet: &'static str,
    /// The protocol level of the release that wrote the fixture.
    level: u16,
}

/// A private copy of a fixture, with exclusive use of its subnet. It must outlive its nodes.
struct OldCluster {
    home: Home,
    subnet: &'static str,
    _reservation: TcpListener,
}

impl OldCluster {
    /// Copies the fixture, and waits until no other test, in this process or another, is using its subnet.
    fn from_fixture(fixture: &Fixture) -> OldCluster {
        // Creating a home may block, so it must not happen while other tests wait for the subnet.
        let home = Home::for_failover();
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/clusters");
        copy(&fixtures.join(fixture.name), &home.path().join("kept"));

        let marker = format!("{}.1:{PORT}", fixture.subnet);
        let reservation = wait_until("the fixture's subnet is free", || TcpListener::bind(&marker).ok());

        OldCluster { home, subnet: fixture.subnet, _reservation: reservation }
    }

    /// Starts member 1, 2 or 3 with this build, at its recorded addresses.
    fn start(&self, member: u8) -> Node {
        let name = format!("n{member}");
        let dir = self.home.path().join("kept").join(&name);
        let addresses = [1, 2, 3, 4].map(|listener| format!("{}.{member}{listener}:{PORT}", self.subnet));
        let addresses = addresses.each_ref().map(String::as_str);

        Node::start_at(&self.home, &name, self.home.dcache(), addresses, &["--data-dir", dir.to_str().unwrap()])
    }

    fn wait_for_quorum(&self, node: &Node) {
        wait_until("the node has a quorum", || {
            let outcome = node.run(&self.home, &["cluster", "status", "-o", "json"]);
            (outcome.code == 0 && outcome.json()["quorum"] == true).then_some(())
        });
    }

    /// Asserts that every node becomes healthy, reaches this build's level and serves all keys.
    fn assert_fully_upgraded(&self, nodes: &[Node]) {
        for node in nodes {
            self.wait_for_quorum(node);
            wait_until_healthy(&self.home, node);
            wait_until("the level rises", || (status(&self.home, node)["level"] == LEVEL).then_some(()));

            wait_until("all persisted keys are served", || (served_keys(node) == KEYS).then_some(()));
            wait_until("all writes succeed", || (accepted_writes(node) == KEYS).then_some(()));
        }
    }
}

/// Reads the persisted keys through `node`, and returns how many it served. Panics on a miss or a wrong value: a
/// partition that is not served must return an error.
fn served_keys(node: &Node) -> usize {
    let mut client = RespClient::connect(&node.gateway);
    let mut served = 0;

    for number in 0..KEYS {
        let key = format!("disk:{number}");
        let reply = client.request(&["GET", &key]);
        if reply.starts_with('-') {
            continue;
        }

        let value = format!("value {number}");
        assert_eq!(reply, format!("${}\r\n{value}\r\n", value.len()), "{key} through {}", node.gateway);
        served += 1;
    }

    served
}

/// Writes [`KEYS`] keys outside the persisted namespace through `node`, and returns how many it accepted.
fn accepted_writes(node: &Node) -> usize {
    let mut client = RespClient::connect(&node.gateway);
    (0..KEYS).filter(|number| client.request(&["SET", &format!("key{number}"), "1"]) == "+OK\r\n").count()
}
