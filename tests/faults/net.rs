//! One network namespace per node, which can be cut off from peers or clients in either direction. Packets are dropped
//! silently.
//!
//! ```text
//! a node's namespace                 the namespace of this process: clients, the proxy (proxy.rs)
//!   c  10.98.N.2  ── clients ──  cN  10.98.N.1
//!   p  10.99.N.2  ── peers ────  pN  10.99.N.1
//! ```
//!
//! Node-to-node packets that are not addressed to the proxy are routed directly. `N` is unique among the nodes of this
//! process, so tests do not interfere with each other.

use dcache_harness::run;
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

/// The priority of routing rules that must be evaluated before the kernel's local delivery rule.
const BEFORE_ARRIVAL: &str = "pref 10";

pub struct Net {
    pub number: u8,
    pub name: String,
}

/// The network that a link belongs to: the node's clients or its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum With {
    Clients,
    Peers,
}

/// The direction of traffic, from the node's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    In,
    Out,
}

pub fn ip(args: &str) {
    let outcome = run(Command::new("ip").args(args.split_whitespace()));
    assert_eq!(outcome.code, 0, "ip {args}: {outcome:?}");
}

/// Sets up this process's network namespace, once. The namespace must have been created for the tests.
fn prepare() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let routes = std::fs::read_to_string("/proc/self/net/route").unwrap();
        assert!(routes.lines().count() <= 1, "this is a network in use: run the tests under `unshare --net`");
        ip("link set lo up");
        arrive_late("");
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
    });
}

/// Lowers the priority of a namespace's local delivery rule, so that blackhole rules can precede it.
fn arrive_late(namespace: &str) {
    ip(&format!("{namespace} rule add pref 100 lookup local"));
    ip(&format!("{namespace} rule del pref 0 lookup local"));
}

impl Net {
    pub fn new() -> Net {
        static NUMBER: AtomicU8 = AtomicU8::new(1);
        prepare();
        let number = NUMBER.fetch_add(1, SeqCst);
        let net = Net { number, name: format!("dcache-{}-{number}", std::process::id()) };
        let name = &net.name;
        ip(&format!("netns add {name}"));
        ip(&format!("-n {name} link set lo up"));
        arrive_late(&format!("-n {name}"));
        for with in [With::Clients, With::Peers] {
            let (there, here) = (with.link(), net.link(with));
            ip(&format!("link add {here} type veth peer name {there} netns {name}"));
            ip(&format!("addr add {}/24 dev {here}", net.gate(with)));
            ip(&format!("-n {name} addr add {}/24 dev {there}", net.host(with)));
            ip(&format!("link set {here} up"));
            ip(&format!("-n {name} link set {there} up"));
        }
        ip(&format!("-n {name} route add default via {}", net.gate(With::Peers)));
        net
    }

    /// Returns the node's IP address on the given network.
    pub fn host(&self, with: With) -> String {
        format!("10.{}.{}.2", with.network(), self.number)
    }

    /// Returns the IP address of the link's other end, in this process's namespace.
    pub fn gate(&self, with: With) -> String {
        format!("10.{}.{}.1", with.network(), self.number)
    }

    fn link(&self, with: With) -> String {
        format!("{}{}", with.link(), self.number)
    }

    pub fn cut(&self, with: With, way: Way) {
        self.rule("add", with, way);
    }

    /// Permanently drops direct traffic between this node and `other`, in both directions.
    pub fn cut_from(&self, other: &Net) {
        for (from, to) in [(self, other), (other, self)] {
            ip(&format!(
                "rule add iif {} to {} blackhole {BEFORE_ARRIVAL}",
                from.link(With::Peers),
                to.host(With::Peers)
            ));
        }
    }

    /// Permanently refuses this node's connections to `other`, as a firewall that rejects them does.
    pub fn reject_connections_to(&self, other: &Net) {
        // Nothing listens at that address in this node's namespace.
        ip(&format!("-n {} route add local {} dev lo", self.name, other.host(With::Peers)));
    }

    /// Permanently limits the rate at which the node sends to its peers. `rate` is in the syntax of `tc`.
    pub fn limit_rate(&self, rate: &str) {
        let link = With::Peers.link();
        ip(&format!("netns exec {} tc qdisc add dev {link} root handle 1: htb default 1", self.name));
        ip(&format!(
            "netns exec {} tc class add dev {link} parent 1: classid 1:1 htb rate {rate} burst 256k",
            self.name
        ));
    }

    pub fn heal(&self, with: With, way: Way) {
        self.rule("del", with, way);
    }

    fn rule(&self, verb: &str, with: With, way: Way) {
        match way {
            Way::In => ip(&format!("-n {} rule {verb} iif {} blackhole {BEFORE_ARRIVAL}", self.name, with.link())),
            Way::Out => ip(&format!("rule {verb} iif {} blackhole {BEFORE_ARRIVAL}", self.link(with))),
        }
    }
}

impl With {
    fn link(self) -> &'static str {
        match self {
            With::Clients => "c",
            With::Peers => "p",
        }
    }

    fn network(self) -> u8 {
        match self {
            With::Clients => 98,
            With::Peers => 99,
        }
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        // The remaining devices and rules are removed along with this process's namespace.
        let _ = Command::new("ip").args(["netns", "del", &self.name]).status();
    }
}
