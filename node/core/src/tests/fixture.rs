//! Test fixture: in-process clusters that forward requests by function call.

mod rounds;

pub use dcache_fixture::*;

use crate::Settled;
use crate::blocking::{Blocked, Waited};
use crate::gateway::Served;
use crate::gateway::{PendingReply, ReplyOutcome};
use crate::node::Node;
use crate::session::{Session, Step};
use dcache_cluster::metadata::{ChangeRefused, Metadata};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::DataStatus;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Epoch, NodeId, slot_of};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::locks::{Claim, Holder, Lock, OnConflict};
use dcache_state::sub_request::ForwardError;
use dcache_state::sub_request::SubRequest;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Returns `metadata` with periodic saves of every namespace.
pub fn saving(mut metadata: Metadata) -> Metadata {
    for spec in metadata.namespaces.values_mut() {
        spec.persist = Some(dcache_protocol::Persist::Every(60_000));
    }
    metadata
}

pub fn node(number: usize, metadata: &Metadata) -> Arc<Node> {
    Node::new(config(number), Arc::new(metadata.clone()))
}

/// Takes a whole slot, or queues for it, until the claim is dropped.
pub fn hold(node: &Node, key: &str) -> Claim {
    let mut claim = node.locks.claim(0, Holder::Round);
    claim.acquire(&[Lock::on_slot(slot_of(key.as_bytes()).number())], OnConflict::Queue);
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

    /// Drives a pending reply to completion. Returns the waiter if the client ends up blocked.
    pub fn finish(&self, node: &Arc<Node>, mut pending_reply: PendingReply, out: &mut Vec<u8>) -> Option<Blocked> {
        for attempt in 0.. {
            pass(pending_reply.delay);
            assert!(attempt == 0 || pending_reply.barrier, "later requests must not overtake a retry");
            let is_late = !pending_reply.delay.is_zero();
            assert!(
                is_late || pending_reply.sub_requests.iter().all(|part| part.to != node.config().id),
                "a sub-request to the node itself must be delayed"
            );
            if let Some(job) = pending_reply.job().filter(|job| !job.reply.is_settled()) {
                self.run_job(node, job);
            }
            let replies = pending_reply.sub_requests.iter().map(|part| self.carry(part)).collect();
            match pending_reply.finish(node, replies, out) {
                ReplyOutcome::Done(..) => return None,
                ReplyOutcome::Wait(blocked) => return Some(blocked),
                ReplyOutcome::HangUp => {
                    out.extend_from_slice(b"(hung up)");
                    return None;
                }
                ReplyOutcome::Again(again) => pending_reply = again,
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
                Step::Forward(pending_reply) => {
                    self.blocked = self.cluster.finish(&self.node, *pending_reply, &mut replies)
                }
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
                Waited::Forward(pending_reply) => match self.cluster.finish(&self.node, pending_reply, &mut out) {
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
