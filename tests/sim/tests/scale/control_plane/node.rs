//! One node's control plane. The tasks mirror `heartbeat.rs`, `control_loop.rs` and the RPC handlers of the server.

use super::disk::NullDisk;
use super::layout::{self, CLUSTER_ID};
use super::messages::{Call, PeerIdentity, Response};
use super::world::{SECOND, World};
use dcache_cluster::heartbeat::{AddressHints, HeartbeatOutput, Heartbeats, Input, LeadingTerm};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_cluster::repair::{Repair, Task};
use dcache_node_raft::{LogDirectory, LogOptions, MetadataLog, Transport, TransportError};
use dcache_protocol::clock::ClockReading;
use dcache_protocol::{Epoch, FailureTimeout, NodeId, NodeRecord};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

const TIMEOUT: FailureTimeout = FailureTimeout::DEFAULT;

/// The clock reading in every heartbeat. Only its size matters.
const CLOCK: ClockReading = ClockReading { now_ms: 1_700_000_000_000, kept_ms: 86_400_000, unix_ahead_ms: 0 };

pub struct Node {
    pub record: NodeRecord,
    pub log: MetadataLog,
    pub is_running: Cell<bool>,
    /// The end of this node's lease.
    pub lease: Cell<Duration>,
    inputs: mpsc::UnboundedSender<Input>,
    /// Responders for the heartbeats that await a response, by request ID.
    pending: RefCell<BTreeMap<u64, oneshot::Sender<Option<Epoch>>>>,
    next_request_id: Cell<u64>,
    /// The nodes that have exchanged a heartbeat with this one.
    met: RefCell<BTreeSet<NodeId>>,
    hints: RefCell<AddressHints>,
}

impl Node {
    pub async fn start(world: &Rc<World>, record: NodeRecord) -> Rc<Node> {
        let (rpcs, outgoing) = mpsc::unbounded_channel();
        let (inputs, incoming) = mpsc::unbounded_channel();
        let options = LogOptions {
            id: record.id,
            dir: LogDirectory::open_on(Arc::new(NullDisk::default()), "raft".as_ref()).expect("a disk without faults"),
            transport: Arc::new(SimTransport(rpcs)),
            unix_ms: || CLOCK.now_ms,
            had_write_failure: false,
            failure_timeout: TIMEOUT,
        };
        let node = Rc::new(Node {
            record,
            log: MetadataLog::open(options).await.expect("the disk never fails"),
            is_running: Cell::new(true),
            lease: Cell::default(),
            inputs,
            pending: RefCell::default(),
            next_request_id: Cell::new(0),
            met: RefCell::default(),
            hints: RefCell::default(),
        });
        spawn_local(send_rpcs(node.record.id, world.clone(), outgoing));
        spawn_local(node.clone().run_heartbeats(world.clone(), incoming));
        spawn_local(node.clone().follow_leadership());
        spawn_local(node.clone().sync_replicas(world.clone()));
        spawn_local(node.clone().repair(world.clone()));
        node
    }

    pub async fn crash(&self) {
        self.is_running.set(false);
        self.log.shutdown().await;
    }

    pub fn metadata(&self) -> Arc<Metadata> {
        self.log.committed().borrow().clone()
    }

    pub fn is_voter(&self) -> bool {
        self.log.leadership().borrow().voters.contains(&self.record.id)
    }

    /// Proposes `command` on the leader, and retries until it is committed.
    pub async fn propose(&self, world: &World, command: Command) {
        while self.is_running.get() {
            let (leader, call) = (self.log.leadership().borrow().leader, Call::Propose { command: command.clone() });
            let response = match leader {
                Some(leader) if leader == self.record.id => Some(self.handle(world, call).await),
                Some(leader) => world.call(self.record.id, leader, call, TIMEOUT.proposal()).await,
                None => None,
            };
            if let Some(Response::Proposed { .. } | Response::Refused { .. }) = response {
                return;
            }
            sleep(SECOND / 20).await;
        }
    }

    pub async fn handle(&self, world: &World, call: Call) -> Response {
        match call {
            Call::Raft { rpc } => {
                Response::Raft { rpc: String::from_utf8(self.log.handle(rpc.as_bytes()).await).expect("JSON") }
            }
            Call::Heartbeat { node, .. } => self.on_heartbeat(world, node).await,
            Call::Propose { command } => match self.log.propose(command, TIMEOUT.proposal()).await {
                Ok(Ok(epoch)) => Response::Proposed { epoch },
                Ok(Err(refusal)) => Response::Refused { refusal },
                Err(_) => Response::NotLeader { leader: None },
            },
            Call::Identify => Response::Identity(PeerIdentity {
                node: self.record.clone(),
                cluster_id: Some(CLUSTER_ID),
                cluster_name: self.metadata().name.clone(),
                formed: self.metadata().is_formed(),
                items: 0,
                sentinel: None,
                known: BTreeMap::new(),
            }),
            other => unreachable!("{other:?} is not simulated"),
        }
    }

    async fn on_heartbeat(&self, world: &World, node: NodeRecord) -> Response {
        self.met.borrow_mut().insert(node.id);
        let (responder, lease) = oneshot::channel();
        let request_id = self.next_request_id.replace(self.next_request_id.get() + 1);
        self.pending.borrow_mut().insert(request_id, responder);
        self.input(Input::Heartbeat { request_id, cluster_id: CLUSTER_ID, node });
        let lease = lease.await.unwrap_or(None);
        let leadership = self.log.leadership();
        let leadership = leadership.borrow();
        let leader = leadership.leader.filter(|_| leadership.has_quorum());
        let entry = |id: &NodeId| (*id, world.nodes()[id].record.addresses.clone());
        let addresses = || match leader {
            Some(leader) => BTreeMap::from([entry(&leader)]),
            None => self.met.borrow().iter().map(entry).collect(),
        };
        let voters: Vec<NodeId> = leadership.voters.iter().copied().collect();
        let mut known = self.hints.borrow_mut().select(world.now(), leader, &voters, addresses);
        known.extend([entry(&self.record.id)]);
        Response::Heartbeat { leader, known, lease, clock: Some(CLOCK) }
    }

    fn input(&self, input: Input) {
        // The send fails only after a crash.
        let _ = self.inputs.send(input);
    }

    async fn run_heartbeats(self: Rc<Self>, world: Rc<World>, mut inputs: mpsc::UnboundedReceiver<Input>) {
        // Real nodes start at different times, so their timers are out of phase.
        sleep(world.random_ms(0..200)).await;
        let mut committed = self.log.committed();
        let mut machine = Heartbeats::new(self.record.clone(), self.metadata());
        let mut outputs = Vec::new();
        while self.is_running.get() {
            let input = tokio::select! {
                () = sleep(machine.next_tick().saturating_sub(world.now())) => Input::Tick { is_fit: true },
                Ok(()) = committed.changed() => Input::Committed(self.metadata()),
                Some(input) = inputs.recv() => input,
            };
            machine.step(world.now(), input, &mut outputs);
            for output in outputs.drain(..) {
                spawn_local(self.clone().perform(world.clone(), output));
            }
        }
    }

    async fn perform(self: Rc<Self>, world: Rc<World>, output: HeartbeatOutput) {
        match output {
            HeartbeatOutput::Respond { request_id, lease } => {
                // The requester may have timed out.
                let _ = self.pending.borrow_mut().remove(&request_id).expect("one response each").send(lease);
            }
            HeartbeatOutput::Lease { until } => self.lease.set(until.max(self.lease.get())),
            HeartbeatOutput::Send { to } => {
                let sent = world.now();
                let call = Call::Heartbeat { cluster_id: CLUSTER_ID, node: self.record.clone(), clock: Some(CLOCK) };
                let response = Box::pin(world.call(self.record.id, to, call, TIMEOUT.heartbeat_reply())).await;
                if let Some(Response::Heartbeat { leader, lease, .. }) = response {
                    self.met.borrow_mut().insert(to);
                    self.input(Input::Response { sent, leads: leader == Some(to), lease });
                } else {
                    self.met.borrow_mut().remove(&to);
                }
            }
            HeartbeatOutput::Confirm { round } => {
                let upon = timeout(TIMEOUT.leader_confirmation(), self.log.as_confirmed_leader()).await;
                self.input(Input::Confirmed { round, upon: upon.unwrap_or(None) });
            }
            HeartbeatOutput::Propose(command) => {
                let expired = match &command {
                    Command::Expire { node, .. } => vec![*node],
                    Command::ExpireAll { members } => members.iter().map(|member| member.node).collect(),
                    _ => Vec::new(),
                };
                let running = expired.iter().filter(|id| world.nodes()[id].is_running.get()).count();
                world.false_expiries.update(|count| count + running);
                // The state machine proposes again if necessary.
                let _ = self.log.propose(command, TIMEOUT.membership_proposal()).await;
            }
        }
    }

    async fn follow_leadership(self: Rc<Self>) {
        let mut leadership = self.log.leadership();
        while leadership.changed().await.is_ok() {
            let known = leadership.borrow_and_update();
            let lead = known.is_me.then(|| LeadingTerm { term: known.term, quiet: known.quiet.unwrap_or_default() });
            self.input(Input::Voters(known.voters.clone()));
            self.input(Input::Leadership { leader: known.leader, lead });
        }
    }

    async fn sync_replicas(self: Rc<Self>, world: Rc<World>) {
        let mut committed = self.log.committed();
        while committed.changed().await.is_ok() {
            let command = layout::sync_replicas(&self.metadata(), &self.record);
            if let Some(command) = command {
                self.propose(&world, command).await;
                // Let the result arrive, so that the same change is not proposed twice.
                sleep(SECOND / 2).await;
            }
        }
    }

    async fn repair(self: Rc<Self>, world: Rc<World>) {
        let mut repair = Repair::default();
        while self.is_running.get() {
            sleep(SECOND).await;
            let Some(members) = self.log.members() else {
                repair.follow();
                continue;
            };
            for task in repair.step(world.now(), &self.metadata(), &members) {
                // The next step retries a task that fails.
                match task {
                    Task::Enrol(nodes) => drop(self.log.add_learners(&nodes).await),
                    Task::Dismiss(node) => drop(self.log.dismiss(node).await),
                    Task::Elect(voters) => drop(self.log.set_voters(&voters).await),
                    Task::Propose(command) => drop(self.log.propose(command, SECOND).await),
                }
            }
        }
    }
}

/// A Raft message with its recipient, its deadline and the channel for its response.
type Rpc = (NodeId, Vec<u8>, Duration, oneshot::Sender<Vec<u8>>);

struct SimTransport(mpsc::UnboundedSender<Rpc>);

impl Transport for SimTransport {
    fn call(
        &self,
        to: NodeId,
        rpc: Vec<u8>,
        deadline: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, TransportError>> + Send>> {
        let (responder, response) = oneshot::channel();
        // A failed send drops the responder, which fails the call.
        let _ = self.0.send((to, rpc, deadline, responder));
        Box::pin(async { response.await.map_err(|_| TransportError { why: "no response".into() }) })
    }
}

async fn send_rpcs(from: NodeId, world: Rc<World>, mut outgoing: mpsc::UnboundedReceiver<Rpc>) {
    while let Some((to, rpc, deadline, responder)) = outgoing.recv().await {
        let (world, call) = (world.clone(), Call::Raft { rpc: String::from_utf8(rpc).expect("JSON") });
        spawn_local(async move {
            if let Some(Response::Raft { rpc }) = world.call(from, to, call, deadline).await {
                // The log may have stopped waiting.
                let _ = responder.send(rpc.into_bytes());
            }
        });
    }
}
