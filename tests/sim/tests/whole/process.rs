//! One run of a node's process.
//!
//! The engine, the worker, replication, heartbeats, control tasks and metadata log are production code. Tasks and the
//! simulated network replace the threads and sockets that connect them in a real node.
//!
//! A paused process neither sends nor receives messages, and its state machines are not stepped. openraft's own timers
//! keep running.

use crate::mixed::features::Feature;
use crate::net::{self, MS, NodeClock, now};
use crate::persistence::{run_disk, run_log, run_log_sync, run_recorder};
use crate::script_threads;
use crate::volume::{DATA_DIR, Mount};
use crate::worker::{self, WorkerThread};
use crate::world::{CLUSTER_ID, World};
use dcache_cluster::control::{ControlInput, ControlMachine, ControlOutput};
use dcache_cluster::failover::Member;
use dcache_cluster::heartbeat::{HeartbeatOutput, Heartbeats, Input, LeadingTerm};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_cluster::operation::{Operations, Pressure};
use dcache_core::{Clock, Config, Node};
use dcache_node_control::{ControlState, Host};
use dcache_node_io::persist::Store;
use dcache_node_io::state::Shared;
use dcache_node_raft::{LogDirectory, LogOptions, MetadataLog, Transport, TransportError};
use dcache_protocol::{Epoch, NodeId, NodeRecord};
use dcache_state::clients::Wake;
use dcache_storage::directory::Owners;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

pub struct Process {
    pub index: usize,
    pub record: NodeRecord,
    pub core: Arc<Node>,
    pub log: MetadataLog,
    clock: Rc<Cell<NodeClock>>,
    pub shared: Arc<Shared>,
    pub worker: WorkerThread,
    pub store: Arc<Store>,
    pub is_alive: Cell<bool>,
    death: Notify,
    /// Set if the process has died together with its host's network.
    pub is_host_offline: Cell<bool>,
    pub control: ControlState,
    /// The metadata that is in effect.
    pub acting: watch::Sender<Arc<Metadata>>,
    beats: RefCell<Heartbeats>,
    machine: RefCell<ControlMachine>,
    /// Responders for other nodes' heartbeats that are awaiting a response, by request id.
    pending: RefCell<BTreeMap<u64, oneshot::Sender<Option<Epoch>>>>,
    next_request_id: Cell<u64>,
    /// Notified when a script thread may be able to continue.
    pub scripts_due: Signal,
    /// Notified when a reply waits for a sync of the write log.
    pub sync_due: Signal,
    world: Weak<World>,
}

/// A wake-up for one task. It is remembered if the task is not waiting.
#[derive(Default)]
pub struct Signal(Arc<Notify>);

impl Signal {
    pub fn notify(&self) {
        self.0.notify_one();
    }

    pub fn waker(&self) -> Wake {
        let notify = self.0.clone();
        Arc::new(move || notify.notify_one())
    }

    pub async fn wait(&self) {
        self.0.notified().await;
    }
}

/// A metadata log request, and the channel for its response.
struct Rpc {
    to: NodeId,
    rpc: Vec<u8>,
    deadline: Duration,
    responder: oneshot::Sender<Vec<u8>>,
}

struct SimTransport(mpsc::UnboundedSender<Rpc>);

impl Transport for SimTransport {
    fn call(
        &self,
        to: NodeId,
        rpc: Vec<u8>,
        deadline: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, TransportError>> + Send>> {
        let (responder, receiver) = oneshot::channel();
        let sent = self.0.send(Rpc { to, rpc, deadline, responder });
        Box::pin(async move {
            let lost = || TransportError { why: "no response".into() };
            sent.map_err(|_| lost())?;
            receiver.await.map_err(|_| lost())
        })
    }
}

impl Process {
    pub async fn start(
        world: &Rc<World>,
        index: usize,
        record: NodeRecord,
        log_dir: LogDirectory,
        clock: Rc<Cell<NodeClock>>,
    ) -> Rc<Process> {
        net::use_clock(clock.get());
        let metadata = Arc::new(Metadata::empty());
        let has_streams = world.setting.mixed.is_some_and(|features| features.has(Feature::Streams));
        let streams = if has_streams { 1 + (index + 1) % 3 } else { 1 };
        let config = Config {
            id: record.id,
            incarnation: record.incarnation,
            workers: 1,
            replication_streams: streams,
            memory_bytes: record.memory_bytes,
            clock: Clock { monotonic: net::monotonic, unix_ms: net::unix_ms },
            clients_max: 1000,
            seed: record.incarnation.0,
            hash_seed: Some(world.seed ^ record.incarnation.0),
            fill_secret: |bytes| bytes.fill(7),
            process_id: 1,
            memory_ceiling_bytes: None,
            renames: Default::default(),
        };
        let core = Node::new(config, metadata.clone());
        core.set_failure_timeout(world.setting.failure_timeout);
        if let Some(features) = world.setting.mixed.filter(|features| features.has(Feature::SmallParts)) {
            // The longest values of a run take at most a few dozen parts.
            let has_long_values = [Feature::HugeValues, Feature::Eviction, Feature::MemoryLimit, Feature::Compression];
            let bytes = match has_long_values.into_iter().any(|feature| features.has(feature)) {
                true => 2048,
                false if features.has(Feature::LargeValues) => 256,
                false => 2,
            };
            core.set_part_bytes(bytes << (world.seed % 3));
        }
        let disk = Mount::attach(&world.volume(index));
        let owners = Owners { node: core.config().id, cluster: Some(CLUSTER_ID), earlier_process: None };
        let store = Store::open_on(disk, core.clone(), DATA_DIR.as_ref(), owners, &[]);
        let store = store.expect("a disk accepts writes when a process starts");
        let (rpcs, mut outgoing) = mpsc::unbounded_channel::<Rpc>();
        let options = LogOptions {
            id: record.id,
            dir: log_dir,
            transport: Arc::new(SimTransport(rpcs)),
            unix_ms: net::unix_ms,
            had_write_failure: false,
            failure_timeout: world.setting.failure_timeout,
        };
        let log = MetadataLog::open(options).await.expect("the disk keeps what it acknowledged");

        net::use_clock(clock.get());
        let worker = WorkerThread::new(world, index, core.clone(), store.clone());
        let process = Rc::new(Process {
            index,
            shared: worker.shared().clone(),
            worker,
            scripts_due: Signal::default(),
            sync_due: Signal::default(),
            core,
            log,
            clock,
            store,
            is_alive: Cell::new(true),
            death: Notify::new(),
            is_host_offline: Cell::new(false),
            control: control_state(world),
            acting: watch::Sender::new(metadata.clone()),
            beats: RefCell::new(Heartbeats::new(record.clone(), metadata.clone())),
            machine: RefCell::new(ControlMachine::new(metadata)),
            pending: RefCell::default(),
            next_request_id: Cell::new(0),
            world: Rc::downgrade(world),
            record,
        });
        process.task(|process, world| async move {
            while let Some(rpc) = outgoing.recv().await {
                process.task(|process, world| carry_rpc(process, world, rpc));
            }
            drop(world);
        });
        process.task(|process, _| follow_log(process));
        process.task(worker::give_turns);
        process.task(script_threads::run);
        process.task(|process, world| async move {
            loop {
                sleep(MS * 10).await;
                world.net.awake(process.index).await;
                world.probes.borrow_mut().on_tick(&world, &process);
                if !process.control.is_leaving.load(Relaxed) {
                    process.beat(Input::Tick { is_fit: true });
                }
            }
        });
        process.task(|process, _| async move { _ = process.run(dcache_node_control::run(&*process)).await });
        process.task(operate);
        process.task(run_disk);
        process.task(run_recorder);
        if world.layout.has_write_log() || world.setting.power_cut.is_some() {
            process.task(run_log);
            process.task(run_log_sync);
        }
        process
    }

    /// Retries registering this node until the cluster has accepted it.
    pub fn join(self: &Rc<Self>) {
        self.task(|process, world| async move {
            while !world.knows(process.record.id) {
                sleep(MS * 200).await;
                let other = world.process(world.random(0..world.nodes().len() as u64) as usize);
                let other = other.filter(|other| other.core.view().metadata.is_formed());
                let way =
                    other.filter(|other| other.index != process.index && !world.net.is_cut(process.index, other.index));
                if let Some(other) = way {
                    other.propose(Command::Register { node: process.record.clone() }).await;
                }
            }
        });
    }

    /// Spawns a task that is cancelled when the process dies.
    pub fn task<F: Future<Output = ()> + 'static>(self: &Rc<Self>, task: impl FnOnce(Rc<Process>, Rc<World>) -> F) {
        let Some(world) = self.world.upgrade() else { return };
        let process = self.clone();
        let task = task(self.clone(), world);
        tokio::task::spawn_local(async move { process.while_alive(task).await });
    }

    /// Runs `future`. Cancels it and returns `None` if the process dies.
    pub async fn while_alive<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.died() => None,
            output = future => Some(output),
        }
    }

    /// Ends the process and cancels its tasks.
    pub fn kill(&self) {
        self.is_alive.set(false);
        self.death.notify_waiters();
        self.with(|_| self.worker.kill());
    }

    async fn died(&self) {
        if self.is_alive.get() {
            self.death.notified().await;
        }
    }

    pub fn with<T>(&self, run: impl FnOnce(&Arc<Node>) -> T) -> T {
        net::use_clock(self.clock.get());
        run(&self.core)
    }

    pub fn world(&self) -> Option<Rc<World>> {
        self.world.upgrade()
    }

    pub fn member(&self) -> Member {
        Member { node: self.record.id, incarnation: self.record.incarnation }
    }

    pub fn beat(self: &Rc<Self>, input: Input) {
        let mut out = Vec::new();
        self.with(|_| self.beats.borrow_mut().step(net::monotonic(), input, &mut out));
        for output in out {
            match output {
                HeartbeatOutput::Respond { request_id, lease } => {
                    if let Some(responder) = self.pending.borrow_mut().remove(&request_id) {
                        // The requester may have timed out.
                        let _ = responder.send(lease);
                    }
                }
                HeartbeatOutput::Lease { until } => self.core.renew_lease(until),
                HeartbeatOutput::Send { to } => self.task(move |process, world| send_heartbeat(process, world, to)),
                HeartbeatOutput::Confirm { round } => self.task(move |process, _| async move {
                    let upon = timeout(Duration::from_secs(1), process.log.as_confirmed_leader()).await;
                    process.beat(Input::Confirmed { round, upon: upon.unwrap_or(None) });
                }),
                HeartbeatOutput::Propose(command) => self.task(move |process, _| async move {
                    // Ignore the result, because the state machine proposes again if needed.
                    let _ = process.log.propose(command, MS * 500).await;
                }),
            }
        }
    }

    fn step_machine(self: &Rc<Self>, input: ControlInput) {
        let mut out = Vec::new();
        self.machine.borrow_mut().step(input, &mut out);
        for output in out {
            if let ControlOutput::Publish { metadata, leader } = output {
                self.trace_changes(&metadata);
                self.with(|core| core.publish(metadata.clone(), leader));

                let others = metadata.nodes.values().filter(|node| node.id != self.record.id);
                self.shared.book.follow(others.map(|node| (node.id, &node.addresses)));
                self.acting.send_replace(metadata.clone());
                self.beat(Input::Committed(metadata));
            }
        }
    }

    fn trace_changes(&self, next: &Metadata) {
        let Some(world) = self.world.upgrade().filter(|world| world.setting.is_traced) else { return };
        let index = |member: &Member| world.index_of(member.node);

        let view = self.core.view();
        for (number, (old, new)) in view.metadata.table.iter().zip(&next.table).enumerate() {
            if old != new {
                let primary = new.primary.as_ref().and_then(index);
                let in_sync: Vec<usize> = new.in_sync.iter().filter_map(index).collect();
                let tenure = format!("generation {} term {}", new.generation, new.term);
                eprintln!("{:?} view {}: partition {number}: {tenure}, {primary:?} of {in_sync:?}", now(), self.index);
            }
        }
    }

    /// Proposes `command`. Returns `false` if it is not committed in time.
    pub async fn propose(&self, command: Command) -> bool {
        let committed = self.run(self.commit(command, self.shared.failure_timeout().proposal())).await;
        committed.is_some_and(|result| result.is_ok())
    }
}

/// Feeds committed metadata and leadership changes to the state machines.
async fn follow_log(process: Rc<Process>) {
    let (mut committed, mut leadership) = (process.log.committed(), process.log.leadership());
    loop {
        if let Some(world) = process.world.upgrade() {
            let primaries = |metadata: &Metadata| {
                metadata.table.iter().filter(|partition| partition.primary == Some(process.member())).count()
            };
            let is_deposed = primaries(&committed.borrow()) < primaries(&process.core.view().metadata);
            if let Some(lag) = world.metadata_lag(is_deposed) {
                sleep(lag).await;
            }
            world.net.awake(process.index).await;
        }
        let (metadata, known) = (committed.borrow_and_update().clone(), leadership.borrow_and_update().clone());
        if metadata.is_formed() {
            process.step_machine(ControlInput::Committed(metadata));
        }
        process.step_machine(ControlInput::Leadership { leader: known.leader });
        if let Some(world) = process.world.upgrade() {
            world.note(&format!("node {} sees {:?} as the leader of term {}", process.index, known.leader, known.term));
        }
        process.core.invalidator().set_voters(known.voters.iter().copied());
        let lead = known.is_me.then(|| LeadingTerm { term: known.term, quiet: known.quiet.unwrap_or_default() });
        process.beat(Input::Voters(known.voters.clone()));
        process.beat(Input::Leadership { leader: known.leader, lead });
        tokio::select! {
            biased;
            changed = committed.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

async fn carry_rpc(process: Rc<Process>, world: Rc<World>, Rpc { to, rpc, deadline, responder }: Rpc) {
    let Some(to) = world.index_of(to) else { return };
    let receiver = timeout(deadline, async {
        if !world.net.carry(process.index, to).await {
            // A lost message gets no response, so the caller times out.
            std::future::pending::<()>().await;
        }
        let there = world.process(to)?;
        let responder = there.log.handle(&rpc).await;
        (there.is_alive.get() && world.net.carry(to, process.index).await).then_some(responder)
    });
    if let Ok(Some(bytes)) = receiver.await {
        // The log may have stopped waiting.
        let _ = responder.send(bytes);
    }
}

async fn send_heartbeat(process: Rc<Process>, world: Rc<World>, to: NodeId) {
    let Some(to) = world.index_of(to) else { return };
    let (sent, reading) = process.with(|core| (net::monotonic(), core.clock_reading()));
    let receiver = timeout(Duration::from_secs(1), async {
        if !world.net.carry(process.index, to).await {
            return None;
        }
        let there = world.process(to)?;
        there.with(|core| core.receive_clock(process.record.id, &reading));
        let (responder, lease) = oneshot::channel();
        there.next_request_id.set(there.next_request_id.get() + 1);
        let request_id = there.next_request_id.get();
        there.pending.borrow_mut().insert(request_id, responder);
        let cluster_id = process.core.view().metadata.cluster_id?;
        there.beat(Input::Heartbeat { request_id, cluster_id, node: process.record.clone() });
        let lease = lease.await.ok()?;
        let leads = there.log.leadership().borrow().is_me;
        let clock = there.with(|core| core.clock_response());
        world.net.carry(to, process.index).await.then_some((leads, lease, clock))
    });
    if let Ok(Some((leads, lease, clock))) = receiver.await {
        if leads {
            process.with(|core| core.follow_clock(&clock, sent));
        }
        process.beat(Input::Response { sent, leads, lease });
    }
}

fn control_state(world: &World) -> ControlState {
    let has = |feature| world.setting.mixed.is_some_and(|features| features.has(feature));

    let mut state = ControlState { wants_failback: has(Feature::Failback).into(), ..ControlState::default() };
    if has(Feature::GradualSwitchovers) {
        state.switchover_batch = 1;
    }
    state
}

/// Drives the current operation while this node is the leader.
async fn operate(process: Rc<Process>, world: Rc<World>) {
    let mut operations = Operations::default();
    loop {
        sleep(MS * 50).await;
        world.net.awake(process.index).await;
        let Some(members) = process.log.members().filter(|_| process.log.leads_with_quorum()) else {
            operations.follow();
            continue;
        };
        let metadata = process.core.view().metadata.clone();
        let mut pressure = Pressure::default();
        if world.setting.fills_nodes {
            pressure.full_nodes = crate::full_nodes::out_of_memory(&world);
        }

        let now = process.with(|_| net::monotonic());
        for command in operations.step(now, &metadata, &members, &pressure) {
            world.note(&format!("{command:?}"));
            // Ignore failures, because the next step re-evaluates the operation.
            let _ = process.log.propose(command, Duration::from_secs(1)).await;
        }
    }
}
