//! Test fixture: a manual clock, metadata builders, and in-process clusters that forward requests by function call.

mod rounds;

use crate::Settled;
use crate::blocking::{Blocked, Waited};
use crate::clients::listener_kind::ListenerKind;
use crate::config::Config;
use crate::gateway::Served;
use crate::gateway::{Fanout, FanoutOutcome};
use crate::intent::{Claim, Holder, Intent, OnConflict};
use crate::node::Node;
use crate::session::{Session, Step};
use crate::sub_request::ForwardError;
use crate::sub_request::SubRequest;
use crate::time::Clock;
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::metadata::{ChangeRefused, Metadata};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::DataStatus;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Addresses, Epoch, Incarnation, NodeId, NodeRecord, slot_of};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Initial wall clock time of every test, in Unix milliseconds.
pub const UNIX_MS: u64 = 1_700_000_000_000;

pub const PARTITIONS: u16 = 16;

thread_local! {
    static ELAPSED: Cell<Duration> = const { Cell::new(Duration::from_secs(100)) };
    static WALL_AHEAD_MS: Cell<i64> = const { Cell::new(0) };
}

/// Advances this test's monotonic and wall clocks.
pub fn pass(time: Duration) {
    ELAPSED.set(ELAPSED.get() + time);
}

/// Offsets this test's wall clock by `ms`, leaving its monotonic clock unchanged.
pub fn set_clock_ahead(ms: i64) {
    WALL_AHEAD_MS.set(ms);
}

pub fn clock() -> Clock {
    let unix_ms = || (UNIX_MS + ELAPSED.get().as_millis() as u64 - 100_000).saturating_add_signed(WALL_AHEAD_MS.get());
    Clock { monotonic: || ELAPSED.get(), unix_ms }
}

pub fn id(number: usize) -> NodeId {
    NodeId(0x1111 * (number as u64 + 1))
}

pub fn record(number: usize) -> NodeRecord {
    let address = |port: u16| format!("10.0.0.{}:{port}", number + 1);
    NodeRecord {
        zone: "z1".into(),
        addresses: Addresses {
            gateway: address(6379),
            cluster: address(7400),
            control: address(7401),
            peers: address(7402),
        },
        memory_bytes: 64 << 20,
        ..NodeRecord::new(id(number), Incarnation(77 + number as u64), format!("n{}", number + 1))
    }
}

pub fn member(number: usize) -> Member {
    Member { node: id(number), incarnation: record(number).incarnation }
}

/// Returns a partition with node `number` as its primary and no replicas.
pub fn held_by(number: usize) -> Configuration {
    let member = member(number);
    let config = Configuration::new(vec![member.node]);
    Configuration { generation: 1, term: 1, version: 1, primary: Some(member), in_sync: vec![member], ..config }
}

/// Returns a partition with one in-sync replica, whose primary has not started serving yet.
pub fn copied(primary: usize, other: usize) -> Configuration {
    let config = Configuration::new(vec![id(primary), id(other)]);
    let in_sync = vec![member(primary), member(other)];
    Configuration { generation: 2, term: 2, version: 2, primary: Some(member(primary)), in_sync, ..config }
}

/// Returns the metadata of a cluster whose `nodes` nodes own contiguous, nearly equal blocks of partitions.
pub fn metadata(nodes: usize) -> Metadata {
    let held = |partition: usize| held_by(partition * nodes / usize::from(PARTITIONS));
    Metadata {
        cluster_id: Some(NodeId(0xc1)),
        name: "test".into(),
        partitions: PARTITIONS,
        epoch: Epoch(5),
        nodes: (0..nodes).map(|number| (id(number), record(number))).collect(),
        table: (0..usize::from(PARTITIONS)).map(held).collect(),
        ..Metadata::standalone(record(0))
    }
}

pub fn config(number: usize) -> Config {
    Config {
        id: id(number),
        incarnation: record(number).incarnation,
        workers: 1,
        replication_streams: 1,
        memory_bytes: 64 << 20,
        clock: clock(),
        clients_max: 100,
        seed: number as u64,
        hash_seed: None,
        fill_secret,
        process_id: 4242,
        memory_ceiling_bytes: None,
        renames: Default::default(),
    }
}

/// Fills `bytes` with values that differ between calls but are the same in every test run.
fn fill_secret(bytes: &mut [u8]) {
    thread_local!(static FILLED: Cell<u8> = const { Cell::new(0) });
    bytes.iter_mut().for_each(|byte| *byte = FILLED.replace(FILLED.get().wrapping_add(101)));
}

pub fn node(number: usize, metadata: &Metadata) -> Arc<Node> {
    Arc::new(Node::new(config(number), Arc::new(metadata.clone())))
}

/// Returns a key owned by node `number` in a cluster of `nodes`. Each `salt` gives a different key.
pub fn key_of(number: usize, nodes: usize, salt: usize) -> String {
    let metadata = metadata(nodes);
    let owned = |key: &String| metadata.holder_of(slot_of(key.as_bytes())).is_some_and(|node| node.id == id(number));
    (0..).map(|n| format!("key:{n}")).filter(owned).nth(salt).expect("the key sequence is infinite")
}

/// Takes a whole slot, or queues for it, until the claim is dropped.
pub fn hold(node: &Node, key: &str) -> Claim {
    let mut claim = node.intents.claim(0, Holder::Round);
    claim.acquire(&[Intent::on_slot(slot_of(key.as_bytes()).number())], OnConflict::Queue);
    claim
}

/// Commits the pending proposals of `node` and publishes the result to all nodes.
fn commit(nodes: &[Arc<Node>], node: &Arc<Node>) {
    for proposal in node.scripts().take_proposals() {
        let mut metadata = (*node.view().metadata).clone();
        match metadata.apply(&proposal.change, 0) {
            Ok(epoch) => {
                let metadata = Arc::new(metadata);
                nodes.iter().for_each(|node| node.publish(metadata.clone(), None));
                node.on_committed(proposal, epoch);
            }
            Err(ChangeRefused::NoChange) => node.on_committed(proposal, Epoch(0)),
            Err(refusal) => node.scripts().refused(proposal, &WireError::Other(format!("ERR {refusal}"))),
        }
    }
}

/// Gives the node a lease and skips its catch-up on invalidation records, because no peers exist to send them.
pub fn lease(node: &Node) {
    lease_for(node, Duration::from_secs(600));
}

/// Like [`lease`], but for the given time.
pub fn lease_for(node: &Node, duration: Duration) {
    node.renew_lease(node.monotonic() + duration);
    node.invalidator().finish_catch_up();
}

/// An in-process cluster whose nodes communicate by function call.
#[derive(Clone, Default)]
pub struct Cluster {
    pub nodes: Vec<Arc<Node>>,
    /// Unreachable nodes, each with the error that requests to it return.
    pub broken: Rc<RefCell<BTreeMap<NodeId, ForwardError>>>,
    /// Number of sub-requests sent so far.
    pub carried: Rc<Cell<usize>>,
    network: Rc<rounds::Network>,
}

impl Cluster {
    pub fn new(count: usize) -> Cluster {
        let metadata = metadata(count);
        let nodes: Vec<Arc<Node>> = (0..count).map(|number| node(number, &metadata)).collect();
        Cluster::of(nodes)
    }

    pub fn of(nodes: Vec<Arc<Node>>) -> Cluster {
        Cluster { nodes, ..Cluster::default() }
    }

    pub fn publish(&self, metadata: &Metadata) {
        self.nodes.iter().for_each(|node| node.publish(Arc::new(metadata.clone()), None));
    }

    /// Connects a new client to node `number`.
    pub fn client(&self, number: usize, listener_kind: ListenerKind) -> Caller<'_> {
        self.client_of_host("192.0.2.1", number, listener_kind)
    }

    pub fn client_of_host(&self, host: &str, number: usize, listener_kind: ListenerKind) -> Caller<'_> {
        Caller::new(self, host, number, listener_kind)
    }

    /// Delivers a sub-request to its target node and returns the reply.
    pub fn carry(&self, part: &SubRequest) -> Result<Vec<u8>, ForwardError> {
        self.carried.set(self.carried.get() + 1);
        if let Some(error) = self.broken.borrow().get(&part.to) {
            return Err(*error);
        }
        let node = self
            .nodes
            .iter()
            .find(|node| node.config().id == part.to)
            .expect("sub-requests go to nodes of the cluster");
        let header = part.header(9);
        let mut reply = Vec::new();
        let served = match node.serve_peer(0, header, &part.request, &mut reply, &mut Vec::new()) {
            Served::Now(status) => status,
            Served::Later(mut job) => loop {
                self.run_job(node, &job);
                match node.settled(0, &job) {
                    Settled::Again(again) => job = again,
                    Settled::Replied(status, bytes, _) => {
                        reply = bytes;
                        break status;
                    }
                }
            },
        };
        match served {
            DataStatus::Replied => Ok(reply),
            DataStatus::NotOwner => {
                assert!(reply.is_empty());
                Err(ForwardError::NotOwner)
            }
        }
    }

    /// Commits the pending proposals of all nodes, such as those that no client waits for.
    pub fn commit(&self) {
        self.nodes.iter().for_each(|node| commit(&self.nodes, node));
    }

    /// Runs maintenance, then delivers interest messages between the nodes until none remain.
    pub fn exchange_interests(&self) {
        self.nodes.iter().for_each(|node| _ = node.maintain(0, 1));
        loop {
            let parts: Vec<_> = self
                .nodes
                .iter()
                .flat_map(|node| node.interest_requests().into_iter().map(move |part| (node, part)))
                .collect();
            if parts.is_empty() {
                return;
            }
            for (node, part) in parts {
                node.on_interests_reply(part.to, &self.carry(&part));
            }
        }
    }

    /// Drives a fan-out to completion. Returns the waiter if the client ends up blocked.
    pub fn finish(&self, node: &Arc<Node>, mut fanout: Fanout, out: &mut Vec<u8>) -> Option<Blocked> {
        for attempt in 0.. {
            pass(fanout.delay);
            assert!(attempt == 0 || fanout.barrier, "later requests must not overtake a retry");
            let is_late = !fanout.delay.is_zero();
            assert!(
                is_late || fanout.sub_requests.iter().all(|part| part.to != node.config().id),
                "a sub-request to the node itself must be delayed"
            );
            if let Some(job) = fanout.job().filter(|job| !job.reply.is_settled()) {
                self.run_job(node, job);
            }
            let replies = fanout.sub_requests.iter().map(|part| self.carry(part)).collect();
            match fanout.finish(node, replies, out) {
                FanoutOutcome::Done(..) => return None,
                FanoutOutcome::Wait(blocked) => return Some(blocked),
                FanoutOutcome::HangUp => {
                    out.extend_from_slice(b"(hung up)");
                    return None;
                }
                FanoutOutcome::Again(again) => fanout = again,
            }
        }
        None
    }
}

/// A test client and its session.
pub struct Caller<'a> {
    pub cluster: &'a Cluster,
    pub node: Arc<Node>,
    pub session: Session,
    pub closed: bool,
    pub woken: Arc<AtomicUsize>,
    /// Set while the client is blocked on keys.
    pub blocked: Option<Blocked>,
    waiting: Vec<u8>,
}

impl<'a> Caller<'a> {
    fn new(cluster: &'a Cluster, host: &str, number: usize, listener_kind: ListenerKind) -> Caller<'a> {
        let node = Arc::clone(&cluster.nodes[number]);
        let woken = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&woken);
        let wake = Arc::new(move || {
            counter.fetch_add(1, Relaxed);
        });
        let port = 40_000 + node.clients().total();
        let local = if listener_kind == ListenerKind::Gateway { "10.0.0.1:6379" } else { "10.0.0.1:7400" };
        let session = Session::new(&node, listener_kind, 0, format!("{host}:{port}"), local.into(), wake);
        Caller { cluster, node, session, closed: false, woken, blocked: None, waiting: Vec::new() }
    }

    /// Sends raw bytes and returns all resulting replies.
    pub fn send(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut replies = Vec::new();
        self.waiting.extend_from_slice(bytes);
        while self.blocked.is_none() {
            let mut out = Vec::new();
            let advance = self.session.advance(&self.node, &self.waiting, &mut out);
            self.waiting.drain(..advance.consumed);
            replies.append(&mut out);
            match advance.step {
                Step::NeedInput { wanted } => {
                    assert!(wanted > 0);
                    return replies;
                }
                Step::OutputFull => {}
                Step::Pause => pass(crate::session::PAUSE),
                Step::Forward(fanout) => self.blocked = self.cluster.finish(&self.node, *fanout, &mut replies),
                Step::Wait(blocked) => self.blocked = Some(blocked),
                Step::Waiting => {
                    let before = self.woken.load(Relaxed);
                    self.cluster.run_until(|| self.woken.load(Relaxed) > before);
                }
                Step::Close | Step::SendFile => {
                    self.closed = true;
                    return replies;
                }
            }
        }
        replies
    }

    /// Polls a blocked client. Returns its reply and those of any requests behind it, with `|` for each CRLF, or an
    /// empty string if it is still blocked.
    pub fn received(&mut self) -> String {
        let Some(mut blocked) = self.blocked.take() else { return String::new() };
        let mut out = Vec::new();
        loop {
            blocked = match blocked.poll(&self.node) {
                Waited::Pending(blocked) => {
                    self.blocked = Some(blocked);
                    return String::new();
                }
                Waited::Done(reply) => {
                    out.extend(reply.bytes);
                    break;
                }
                Waited::Forward(fanout) => match self.cluster.finish(&self.node, fanout, &mut out) {
                    Some(blocked) => blocked,
                    None => break,
                },
            };
        }
        out.extend(self.send(b""));
        String::from_utf8(out).expect("replies in these tests are UTF-8").replace("\r\n", "|")
    }

    /// Returns the push messages since the last call, with `|` for each CRLF.
    pub fn pushes(&mut self) -> String {
        let mut out = Vec::new();
        while self.session.has_pushes(&self.node) {
            self.session.write_pushes(&self.node, &mut out);
        }
        self.closed |= self.session.is_killed() || self.session.is_ending();
        String::from_utf8(out).expect("push messages in these tests are UTF-8").replace("\r\n", "|")
    }

    /// Sends an inline command and returns its reply, with `|` for each CRLF.
    pub fn request(&mut self, line: &str) -> String {
        self.run(line).replace("\r\n", "|")
    }

    /// Sends memcached commands and returns the replies. `|` stands for CRLF in both.
    pub fn memcached(&mut self, lines: &str) -> String {
        let reply = self.send(lines.replace('|', "\r\n").as_bytes());
        String::from_utf8(reply).expect("replies in these tests are UTF-8").replace("\r\n", "|")
    }

    /// Sends one RESP request and returns its reply as text.
    pub fn call(&mut self, args: &[&str]) -> String {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        String::from_utf8(self.send(&request)).expect("replies in these tests are UTF-8")
    }

    /// Sends an inline command and returns its reply as text.
    pub fn run(&mut self, line: &str) -> String {
        String::from_utf8(self.send(format!("{line}\r\n").as_bytes())).expect("replies in these tests are UTF-8")
    }
}
