//! The simulated world: four nodes with replicas of one partition, their network, clients and the metadata leader. It
//! runs on one clock in one thread, driven by one seed.
//!
//! The replicas ([`Replica`]), the configuration rules ([`Configuration`]) and the leases ([`Leases`]) are production
//! code. The rest is modelled:
//!
//! - The metadata log is a leader among three voters that acts while it reaches a quorum. A deposed leader may not know
//!   that it was deposed.
//! - The store is a map of numbers.
//! - The network delays, drops, duplicates and reorders messages, and can be partitioned.
//! - Nodes pause, crash, and restart either empty or from their disk. Their clocks drift.
//!
//! openraft and the rest of a node are not included.

use crate::invariants::{Invariants, ReplicaView};
use dcache_cluster::failover::{Change, Configuration, Member, Registry};
use dcache_cluster::lease::{Leases, lease_end};
use dcache_cluster::membership;
use dcache_cluster::replication::{EffectBytes, Message, Position, Replica, ReplicaOutput};
use dcache_protocol::{FailureTimeout, Incarnation, NodeId};
use dcache_sim::linearizable::{Kind, Operation};
use dcache_sim::random::Random;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

pub const NODES: usize = 4;
/// The number of voters, which are the first nodes.
const VOTERS: usize = 3;
const CLIENTS: usize = 6;
const KEYS: u64 = 8;
/// The number of keys in one chunk of a full sync.
const CHUNK: usize = 2;

/// One millisecond. All simulated times are in microseconds of the world clock.
const MS: u64 = 1000;
const TICK_INTERVAL: u64 = 20 * MS;
const ELECTION: u64 = 700 * MS;
const CLIENT_GIVES_UP: u64 = 400 * MS;
/// The time at which faults stop. A run lasts 30 seconds.
const CALM_FROM: u64 = 24_000 * MS;
const END: u64 = 30_000 * MS;
/// The log keeps about 20 entries as a backlog, and up to about 150 while they are needed.
const BACKLOG_BYTES: u64 = 1800;
const LOG_BYTES_MAX: u64 = 13_000;
const IN_FLIGHT_BYTES: u64 = 900;

/// A rule of the simulated world that a mutant breaks. Mutants of a replica are in `dcache_cluster::replication`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(debug_assertions), allow(dead_code, reason = "used only by the mutant test"))]
pub enum Broken {
    FailoverWithoutLease,
    RestartKeepsIncarnation,
    DeposedLeaderGrants,
    EvictionNotLogged,
}

/// The parameters of a run, other than its seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setting {
    pub broken: Option<Broken>,
    #[cfg(debug_assertions)]
    pub mutant: Option<dcache_cluster::replication::Mutant>,
    /// Whether the partition has two holders and repeatedly moves to other nodes.
    pub moves: bool,
    /// Whether to repeatedly cut the primary off from its successor and kill it a moment later.
    pub is_aimed: bool,
    /// Whether replicas decline messages, and become incomplete instead of lossy.
    pub protects_keys: bool,
    pub is_traced: bool,
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The first violation found.
    pub violation: Option<String>,
    pub histories: BTreeMap<u64, Vec<Operation>>,
    /// A hash of all events.
    pub trace: u64,
    pub events: u64,
    pub terms: u64,
    pub generations: u64,
    pub completed: u64,
    /// The number of full syncs started. `synced` counts those that finished, and `lossy` counts entries that replicas
    /// evicted on their own.
    pub syncs: u64,
    pub synced: u64,
    pub lossy: u64,
    /// The number of replicas that were restored from disk.
    pub returned: u64,
    /// The number of moves started. `settled` counts those that completed.
    pub moves: u64,
    pub settled: u64,
}

#[derive(Clone, Debug)]
enum Event {
    Tick,
    Heartbeat,
    Message(Message),
    ReadChunk {
        to: Member,
        attempt: u64,
        cursor: Option<u64>,
    },
    /// A request for unreplicated keys, of which this model has none.
    ReadUnreplicated {
        to: Member,
    },
    Committed {
        lease_end: Option<Duration>,
        configuration: Configuration,
        learners: Vec<Member>,
    },
    Request {
        client: usize,
        key: u64,
        write: Option<u64>,
        number: u64,
    },
    Crash,
    Restart,
    // The remaining events are not delivered to a node's process.
    Beat {
        from: usize,
        member: Member,
        sent: Duration,
        to: usize,
    },
    Proposal {
        from: Member,
        version: u64,
        change: Change,
    },
    Fetch {
        from: usize,
    },
    Response {
        client: usize,
        number: u64,
        response: Response,
    },
    GiveUp {
        client: usize,
        number: u64,
    },
    Think {
        client: usize,
    },
    Lead,
    Fault,
}

#[derive(Clone, Copy, Debug)]
enum Response {
    Done(Option<u64>),
    /// The request was definitely not executed.
    Refused,
    Unknown,
}

/// A reply that is held until its entry is committed.
#[derive(Debug)]
struct Held {
    seq: u64,
    term: u64,
    client: usize,
    number: u64,
    /// The value that a read returned.
    value: Option<u64>,
    is_write: bool,
}

struct Node {
    member: Member,
    is_up: bool,
    /// The process's crash count. Events addressed to an earlier process are dropped.
    life: u64,
    paused_until: u64,
    /// The node clock's reading at world time zero.
    offset: u64,
    per_mille: u64,
    replica: Replica,
    store: BTreeMap<u64, u64>,
    /// The replica saved on disk: its generation, its last applied entry, and the store as of that entry.
    file: Option<(u64, Position, BTreeMap<u64, u64>)>,
    held: Vec<Held>,
    /// The version of the newest configuration that the node has received.
    knows: u64,
    /// The earliest time at which committed configurations are delivered to this node.
    notified_from: u64,
}

impl Node {
    fn clock(&self, now: u64) -> Duration {
        Duration::from_micros(self.offset + now * self.per_mille / 1000)
    }

    fn apply(&mut self, effect: &EffectBytes) {
        for (key, value) in pairs(effect) {
            match value {
                0 => self.store.remove(&key),
                value => self.store.insert(key, value),
            };
        }
    }

    /// Returns a chunk of the store starting at key `from`, and the first key of the next chunk.
    fn chunk(&self, from: u64) -> (EffectBytes, Option<u64>) {
        let bytes = self.store.range(from..).take(CHUNK).flat_map(|(key, value)| effect(*key, *value).to_vec());
        (bytes.collect(), self.store.range(from..).nth(CHUNK).map(|(key, _)| *key))
    }
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

fn replica_view(node: &Node, now: u64) -> ReplicaView<'_> {
    ReplicaView { member: node.member, replica: &node.replica, clock: node.clock(now), store: &node.store }
}

/// Encodes a write of `key`. A value of 0 deletes the key.
fn effect(key: u64, value: u64) -> EffectBytes {
    [key.to_be_bytes(), value.to_be_bytes()].concat().into()
}

fn pairs(effect: &EffectBytes) -> impl Iterator<Item = (u64, u64)> + '_ {
    let number = |bytes: &[u8]| bytes.iter().fold(0u64, |sum, byte| sum << 8 | u64::from(*byte));
    effect.chunks(16).map(move |pair| (number(&pair[..8]), number(&pair[8..])))
}

struct Client {
    /// The operation in progress, with its request number and key.
    open: Option<(u64, u64, Operation)>,
    believes: usize,
}

/// The metadata leader, which decides the partition's configuration.
struct Leader {
    node: usize,
    /// The time since which the leader has not reached a quorum.
    lost_since: Option<u64>,
    deposed: Option<usize>,
    leases: Leases,
}

pub struct World {
    setting: Setting,
    random: Random,
    now: u64,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, (Option<(usize, u64)>, Event)>,
    scheduled: u64,
    nodes: Vec<Node>,
    clients: Vec<Client>,
    cuts: BTreeSet<(usize, usize)>,
    loss_per_mille: u64,
    /// The maximum time that a node takes to read a chunk. `loses_per_mille` is the chance per tick that a replica
    /// evicts a key.
    max_read_time: u64,
    loses_per_mille: u64,
    leader: Leader,
    registry: Registry,
    committed: Configuration,
    /// Every committed configuration with its learners. Nodes receive them in order.
    log: Vec<(Configuration, Vec<Member>)>,
    invariants: Invariants,
    numbers: u64,
    incarnations: u64,
    outcome: Outcome,
    hasher: DefaultHasher,
}

impl World {
    pub fn run(seed: u64, setting: Setting) -> Outcome {
        let mut world = World::new(seed, setting);
        while let Some(Reverse((at, number))) = world.queue.pop() {
            if at > END || world.outcome.violation.is_some() {
                break;
            }
            let Some((whom, event)) = world.events.remove(&number) else { continue };
            world.now = at;
            world.happen(number, whom, event);
        }
        world.finish()
    }

    fn new(seed: u64, setting: Setting) -> World {
        let mut random = Random::new(seed);
        let replicas = if setting.moves { 2 } else { NODES as u64 };
        let committed = Configuration::new((0..replicas).map(NodeId).collect());
        let mut world = World {
            setting,
            now: 0,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            scheduled: 0,
            nodes: Vec::new(),
            clients: Vec::new(),
            cuts: BTreeSet::new(),
            loss_per_mille: 0,
            max_read_time: [3 * MS, 8 * MS, 60 * MS, 150 * MS][(seed / 2 % 4) as usize],
            loses_per_mille: [0, 1, 4][(seed % 3) as usize],
            leader: Leader { node: 0, lost_since: None, deposed: None, leases: Leases::lead(Duration::ZERO) },
            registry: Registry::default(),
            committed: committed.clone(),
            log: Vec::new(),
            invariants: Invariants::default(),
            numbers: 0,
            incarnations: 0,
            outcome: Outcome::default(),
            hasher: DefaultHasher::new(),
            random: Random::new(seed ^ 0x5eed),
        };
        for index in 0..NODES {
            let member = world.new_member(index);
            world.nodes.push(Node {
                member,
                is_up: true,
                life: 0,
                paused_until: 0,
                offset: random.within(0..1_000_000_000),
                per_mille: random.within(980..1021),
                replica: world.new_replica(member, None),
                store: BTreeMap::new(),
                file: None,
                held: Vec::new(),
                knows: 0,
                notified_from: 0,
            });
            world.start(index);
        }
        world.leader.leases = Leases::lead(world.nodes[0].clock(0));
        for client in 0..CLIENTS {
            world.clients.push(Client { open: None, believes: 0 });
            let delay = world.random.within(100 * MS..200 * MS);
            world.later(delay, None, Event::Think { client });
        }
        world.later(0, None, Event::Lead);
        world.later(500 * MS, None, Event::Fault);
        world
    }

    fn new_member(&mut self, index: usize) -> Member {
        self.incarnations += 1;
        Member { node: NodeId(index as u64), incarnation: Incarnation(self.incarnations) }
    }

    /// Creates a replica. `file` is the generation and last entry restored from the node's disk, if any.
    fn new_replica(&self, member: Member, file: Option<(u64, Position)>) -> Replica {
        let replicas = Configuration::new(self.committed.replicas.clone());
        let mut replica = match file {
            Some((generation, as_of)) => Replica::returned(member, &replicas, generation, Some(as_of)),
            None => Replica::new(member, replicas, 1),
        };
        replica.limit_in_flight(IN_FLIGHT_BYTES);
        #[cfg(debug_assertions)]
        {
            replica.mutant = self.setting.mutant;
        }
        replica
    }

    fn start(&mut self, index: usize) {
        let life = self.nodes[index].life;
        let whom = Some((index, life));
        let delay = self.random.within(0..TICK_INTERVAL);
        self.later(delay, whom, Event::Tick);
        self.later(delay, whom, Event::Heartbeat);
    }

    fn later(&mut self, delay: u64, whom: Option<(usize, u64)>, event: Event) {
        self.scheduled += 1;
        self.queue.push(Reverse((self.now + delay, self.scheduled)));
        self.events.insert(self.scheduled, (whom, event));
    }

    fn is_broken(&self, rule: Broken) -> bool {
        self.setting.broken == Some(rule)
    }

    fn happen(&mut self, number: u64, whom: Option<(usize, u64)>, event: Event) {
        if let Some((index, life)) = whom {
            let node = &self.nodes[index];
            let is_lost = node.life != life || (!node.is_up && !matches!(event, Event::Restart));
            if is_lost {
                return;
            }
            if node.paused_until > self.now {
                let delay = node.paused_until - self.now;
                return self.later(delay, whom, event);
            }
        }
        self.outcome.events += 1;
        (self.now, number, whom, std::mem::discriminant(&event)).hash(&mut self.hasher);
        if self.setting.is_traced {
            eprintln!("{} {whom:?} {event:?}", self.now);
        }
        match whom {
            Some((index, _)) => self.at_node(index, event),
            None => self.elsewhere(event),
        }
        self.check(whom.map(|whom| whom.0));
    }

    fn check(&mut self, touched: Option<usize>) {
        let up = self.nodes.iter().filter(|node| node.is_up);
        let replica = |node| replica_view(node, self.now);
        let replicas: Vec<ReplicaView> = up.map(replica).collect();
        let touched = touched.map(|index| self.nodes[index].member);
        if let Err(wrong) = self.invariants.check(&self.committed, &replicas, touched) {
            self.violate(wrong);
        }
    }

    fn violate(&mut self, wrong: String) {
        self.outcome.violation.get_or_insert(format!("at {} ms: {wrong}", self.now / MS));
    }

    // ---- Nodes.

    fn at_node(&mut self, index: usize, event: Event) {
        let now = self.nodes[index].clock(self.now);
        let mut out = Vec::new();
        match event {
            Event::Tick => {
                self.save(index);
                self.evict(index, now);
                let node = &mut self.nodes[index];
                if !node.replica.is_idle() {
                    node.replica.tick(now, &mut out);
                }
                let whom = Some((index, node.life));
                self.later(TICK_INTERVAL, whom, Event::Tick);
            }
            Event::Heartbeat => self.heartbeat(index, now),
            Event::Message(message) => {
                let replica = &mut self.nodes[index].replica;
                let had_data = replica.has_data();
                match self.setting.protects_keys && self.now < CALM_FROM && self.random.chance(3) {
                    true => replica.decline(&message, &mut out),
                    false => replica.receive(now, message, &mut out),
                }
                self.outcome.synced += u64::from(!had_data && replica.has_data());
            }
            Event::ReadChunk { to, attempt, cursor } => {
                let node = &mut self.nodes[index];
                let (state, next) = node.chunk(cursor.unwrap_or(0));
                node.replica.send_chunk(now, to, attempt, state, next, &mut out);
                if self.now < CALM_FROM && self.random.chance(40) {
                    self.disturb(index, to.node.0 as usize);
                }
            }
            Event::ReadUnreplicated { to } => self.nodes[index].replica.carried(to, None, &mut out),
            Event::Committed { lease_end, configuration, learners } => {
                let Node { knows, notified_from, life, .. } = self.nodes[index];
                if notified_from > self.now {
                    let again = Event::Committed { lease_end, configuration, learners };
                    return self.later(notified_from - self.now, Some((index, life)), again);
                }
                if configuration.version < knows {
                    return;
                }
                // Replay the missed configurations in order. A node that has just started gets only the newest.
                let is_next = |(known, _): &&(Configuration, _)| {
                    knows > 0 && (knows + 1..configuration.version).contains(&known.version)
                };
                for (before, learners) in self.log.iter().filter(is_next).cloned().collect::<Vec<_>>() {
                    self.configure(index, now, &before, learners, &mut out);
                    self.carry_out(index, std::mem::take(&mut out));
                }
                self.configure(index, now, &configuration, learners, &mut out);
                let node = &mut self.nodes[index];
                if let Some(lease_end) = lease_end {
                    node.replica.renew(lease_end);
                }
            }
            Event::Request { client, key, write, number } => self.serve(index, now, client, key, write, number),
            Event::Crash => return self.crash(index),
            Event::Restart => self.restart(index),
            _ => {}
        }
        self.carry_out(index, out);
        let mut out = Vec::new();
        self.nodes[index].replica.flush(now, &mut out);
        self.carry_out(index, out);
        self.release(index, now);
        self.nodes[index].replica.trim(BACKLOG_BYTES, LOG_BYTES_MAX);
    }

    fn configure(
        &mut self,
        index: usize,
        now: Duration,
        configuration: &Configuration,
        learners: Vec<Member>,
        out: &mut Vec<ReplicaOutput>,
    ) {
        self.nodes[index].knows = configuration.version;
        let member = self.nodes[index].member;
        if configuration.concerns(member) {
            self.nodes[index].replica.configure(now, configuration, learners, out);
        } else if self.nodes[index].replica.configuration().version > 0 {
            // The node no longer holds the partition.
            self.nodes[index].replica = self.new_replica(member, None);
            self.nodes[index].store.clear();
            self.invariants.forget(member);
        }
    }

    fn heartbeat(&mut self, index: usize, now: Duration) {
        let Node { member, life, .. } = self.nodes[index];
        self.later(micros(membership::HEARTBEAT_INTERVAL), Some((index, life)), Event::Heartbeat);
        // Send to the current leader and the last deposed one, because a real node may still contact either.
        let leaders = [Some(self.leader.node), self.leader.deposed];
        for to in leaders.into_iter().flatten() {
            self.send(index, to, None, Event::Beat { from: index, member, sent: now, to });
        }
    }

    fn serve(&mut self, index: usize, now: Duration, client: usize, key: u64, write: Option<u64>, number: u64) {
        let node = &mut self.nodes[index];
        let term = node.replica.configuration().term;
        let held = match write {
            Some(value) => node.replica.write(now, Some(key), effect(key, value)).map(|seq| {
                node.store.insert(key, value);
                Held { seq, term, client, number, value: None, is_write: true }
            }),
            None => node.replica.read(now, key).map(|seq| {
                let value = node.store.get(&key).copied();
                Held { seq, term, client, number, value, is_write: false }
            }),
        };
        match held {
            Ok(held) => node.held.push(held),
            Err(_) => self.reply(index, client, number, Response::Refused),
        }
    }

    /// Randomly evicts keys, as a node with full memory does.
    fn evict(&mut self, index: usize, now: Duration) {
        // The loss of a protected key is a fault: the replica must leave the in-sync set.
        let may_lose = !self.setting.protects_keys || self.now < CALM_FROM;

        let node = &mut self.nodes[index];
        let is_replica = node.replica.has_data() && !node.replica.is_primary();
        if may_lose && is_replica && self.random.chance(self.loses_per_mille) {
            let nth = self.random.within(0..node.store.len() as u64) as usize;
            if let Some(key) = node.store.keys().nth(nth).copied() {
                self.outcome.lossy += 1;
                match self.setting.protects_keys {
                    true => node.replica.note_incomplete(),
                    false => node.replica.note_lossy(),
                }
                node.store.remove(&key);
            }
        }
        if !self.random.chance(20) {
            return;
        }
        let logs = !self.is_broken(Broken::EvictionNotLogged);
        let node = &mut self.nodes[index];
        let Some(key) = node.store.keys().next().copied() else { return };
        if node.replica.serves(now) && (!logs || node.replica.write(now, Some(key), effect(key, 0)).is_ok()) {
            node.store.remove(&key);
        }
    }

    fn release(&mut self, index: usize, now: Duration) {
        for held in std::mem::take(&mut self.nodes[index].held) {
            let node = &mut self.nodes[index];
            match node.replica.watermark(now, held.term) {
                Some(watermark) if watermark >= held.seq => {
                    if held.is_write
                        && let Some(entry) = node.replica.entry(held.seq)
                    {
                        let generation = node.replica.configuration().generation;
                        self.invariants.acknowledge(generation, entry.clone());
                    }
                    self.reply(index, held.client, held.number, Response::Done(held.value));
                }
                Some(_) => node.held.push(held),
                None => self.reply(index, held.client, held.number, Response::Unknown),
            }
        }
    }

    fn reply(&mut self, _index: usize, client: usize, number: u64, response: Response) {
        let delay = self.random.within(100..2 * MS);
        self.later(delay, None, Event::Response { client, number, response });
    }

    fn carry_out(&mut self, index: usize, out: Vec<ReplicaOutput>) {
        for output in out {
            let node = &mut self.nodes[index];
            match output {
                ReplicaOutput::Send(to, message) => {
                    let to = to.node.0 as usize;
                    let whom = (to, self.nodes[to].life);
                    self.send(index, to, Some(whom), Event::Message(message));
                }
                ReplicaOutput::Propose { version, change } => {
                    let from = node.member;
                    if let Change::Shrink(member) = change {
                        self.check_removal(index, member);
                    }

                    let to = self.leader.node;
                    self.send(index, to, None, Event::Proposal { from, version, change });
                }
                ReplicaOutput::Apply(effects) => effects.iter().for_each(|effect| node.apply(effect)),
                ReplicaOutput::Clear => node.store.clear(),
                ReplicaOutput::Load(state) => node.apply(&state),
                ReplicaOutput::ReadChunk { to, attempt, cursor } => {
                    self.outcome.syncs += u64::from(cursor.is_none());
                    let whom = Some((index, node.life));
                    let delay = self.random.within(MS..self.max_read_time);
                    self.later(delay, whom, Event::ReadChunk { to, attempt, cursor });
                }
                ReplicaOutput::ReadUnreplicated { to, .. } => {
                    let whom = Some((index, node.life));
                    let delay = self.random.within(MS..self.max_read_time);
                    self.later(delay, whom, Event::ReadUnreplicated { to });
                }
                ReplicaOutput::FetchConfiguration => {
                    let to = self.leader.node;
                    self.send(index, to, None, Event::Fetch { from: index });
                }
            }
        }
    }

    /// Checks that an incomplete primary removes no complete replica from the in-sync set.
    fn check_removal(&mut self, primary: usize, removed: Member) {
        let primary = &self.nodes[primary].replica;
        let replica = &self.nodes[removed.node.0 as usize].replica;

        let is_complete = replica.has_data() && !replica.is_incomplete();
        if primary.is_incomplete() && is_complete && replica.configuration() == primary.configuration() {
            self.outcome.violation.get_or_insert(format!("an incomplete primary removes {removed:?}"));
        }
    }

    fn crash(&mut self, index: usize) {
        let down = self.random.within(50 * MS..2500 * MS);
        let node = &mut self.nodes[index];
        if !node.is_up {
            return;
        }
        (node.is_up, node.life, node.paused_until) = (false, node.life + 1, 0);
        let whom = Some((index, node.life));
        self.later(down, whom, Event::Restart);
    }

    /// Occasionally saves the replica to the node's disk, as of its last applied entry.
    fn save(&mut self, index: usize) {
        let is_due = self.random.chance(10);
        let Node { replica, store, file, .. } = &mut self.nodes[index];
        if is_due && replica.has_data() && !replica.is_lossy() {
            *file = Some((replica.configuration().generation, replica.applied(), store.clone()));
        }
    }

    fn restart(&mut self, index: usize) {
        let keeps = self.is_broken(Broken::RestartKeepsIncarnation);
        let member = if keeps { self.nodes[index].member } else { self.new_member(index) };
        let file = self.nodes[index].file.clone().filter(|_| self.random.chance(700));
        let replica = self.new_replica(member, file.as_ref().map(|(generation, as_of, _)| (*generation, *as_of)));
        self.outcome.returned += u64::from(file.is_some());
        let node = &mut self.nodes[index];
        (node.member, node.replica, node.is_up) = (member, replica, true);
        node.store = file.map(|(.., store)| store).unwrap_or_default();
        node.held.clear();
        node.knows = 0;
        self.start(index);
    }

    // ---- The network.

    fn is_cut(&self, from: usize, to: usize) -> bool {
        from != to && self.cuts.contains(&(from, to))
    }

    fn send(&mut self, from: usize, to: usize, whom: Option<(usize, u64)>, event: Event) {
        if self.is_cut(from, to) || self.random.chance(self.loss_per_mille) {
            return;
        }
        if self.random.chance(10) {
            let delay = self.delay();
            self.later(delay, whom, event.clone());
        }
        let delay = self.delay();
        self.later(delay, whom, event);
    }

    fn delay(&mut self) -> u64 {
        match self.random.within(0..100) {
            0..90 => self.random.within(100..2 * MS),
            90..99 => self.random.within(2 * MS..30 * MS),
            _ => self.random.within(30 * MS..400 * MS),
        }
    }

    // ---- The metadata leader.

    /// Returns whether a voter is running and can exchange messages with a quorum.
    fn leads(&self, index: usize) -> bool {
        let acts = |index: usize| self.nodes[index].is_up && self.nodes[index].paused_until <= self.now;
        let reached = (0..VOTERS)
            .filter(|other| acts(*other) && !self.is_cut(index, *other) && !self.is_cut(*other, index))
            .count();
        acts(index) && reached * 2 > VOTERS
    }

    /// Runs the leader's periodic work, every 50 ms: elections, lease expiry and recovery.
    fn lead(&mut self) {
        self.later(50 * MS, None, Event::Lead);
        if !self.leads(self.leader.node) {
            let since = *self.leader.lost_since.get_or_insert(self.now);
            if self.now - since >= ELECTION
                && let Some(node) =
                    (0..VOTERS).filter(|voter| self.leads(*voter)).max_by_key(|voter| *voter != self.leader.node)
            {
                let deposed = Some(self.leader.node).filter(|old| *old != node);
                let leases = Leases::lead(self.nodes[node].clock(self.now));
                self.leader = Leader { node, lost_since: None, deposed, leases };
            }
            return;
        }
        self.leader.lost_since = None;
        // The mutant acts as if most of the lease had already passed.
        let ahead = if self.is_broken(Broken::FailoverWithoutLease) {
            FailureTimeout::DEFAULT.lease() * 4 / 5
        } else {
            Duration::ZERO
        };
        let clock = self.nodes[self.leader.node].clock(self.now) + ahead;
        let silent = |member: &Member| {
            self.leader.leases.is_over((member.node, member.incarnation), clock, FailureTimeout::DEFAULT)
        };
        let known = (0..NODES as u64).filter_map(|node| self.registry.alive(NodeId(node)));
        for member in known.filter(silent).collect::<Vec<Member>>() {
            self.expire(member);
        }
        if self.committed.recover(&self.registry) {
            self.publish();
        }
    }

    fn expire(&mut self, member: Member) {
        if !self.is_broken(Broken::FailoverWithoutLease)
            && let Err(wrong) = self.invariants.expire(member, self.now)
        {
            self.violate(wrong);
        }
        if self.registry.expire(member) {
            self.committed.expire(&[member], &self.registry);
            self.publish();
        }
    }

    fn publish(&mut self) {
        self.outcome.terms = self.committed.term;
        self.outcome.generations = self.committed.generation;
        self.log.push((self.committed.clone(), self.committed.learners(&self.registry)));
        for to in 0..NODES {
            self.notify(to, None);
        }
    }

    fn notify(&mut self, to: usize, lease_end: Option<Duration>) {
        self.notify_from(self.leader.node, to, lease_end);
    }

    fn notify_from(&mut self, from: usize, to: usize, lease_end: Option<Duration>) {
        let configuration = self.committed.clone();
        let learners = configuration.learners(&self.registry);
        let whom = (to, self.nodes[to].life);
        self.send(from, to, Some(whom), Event::Committed { lease_end, configuration, learners });
    }

    fn beat(&mut self, from: usize, member: Member, sent: Duration, to: usize) {
        let is_confirmed = to == self.leader.node && self.leads(to);
        let grants_anyway = self.is_broken(Broken::DeposedLeaderGrants)
            && self.leader.deposed == Some(to)
            && self.nodes[to].is_up
            && self.nodes[to].paused_until <= self.now;
        if !is_confirmed {
            if grants_anyway {
                // The deposed leader does not know that its state is stale.
                self.grant(to, from, member, sent);
            }
            return;
        }
        let known = self.registry.member(member.node);
        let clock = self.nodes[to].clock(self.now);
        let is_over = |process: Member| {
            self.leader.leases.is_over((process.node, process.incarnation), clock, FailureTimeout::DEFAULT)
        };
        match known {
            Some(known) if known == member => {}
            Some(known) if self.registry.is_alive(known) && !is_over(known) => return,
            // Ignore a delayed heartbeat from an earlier process.
            Some(known) if known.incarnation > member.incarnation => return,
            Some(known) => self.expire(known),
            None => {}
        }
        self.leader.leases.renew((member.node, member.incarnation), clock);
        if !self.registry.is_alive(member) {
            self.registry.register(member);
            self.committed.recover(&self.registry);
            self.publish();
        }
        self.grant(to, from, member, sent);
    }

    fn grant(&mut self, by: usize, to: usize, member: Member, sent: Duration) {
        let end = lease_end(sent, FailureTimeout::DEFAULT);
        let node = &self.nodes[to];
        if node.member == member && !self.is_broken(Broken::DeposedLeaderGrants) {
            let until = micros(end).saturating_sub(node.offset);
            self.invariants.grant(member, until * 1000 / node.per_mille);
        }
        self.notify_from(by, to, Some(end));
    }

    fn elsewhere(&mut self, event: Event) {
        match event {
            Event::Lead => self.lead(),
            Event::Beat { from, member, sent, to } => self.beat(from, member, sent, to),
            Event::Proposal { from, version, change }
                if self.leads(self.leader.node)
                    && self.committed.change(version, from, change, &self.registry).is_ok() =>
            {
                self.outcome.settled += u64::from(change == Change::Settle);
                self.publish();
            }
            Event::Fetch { from } if self.leads(self.leader.node) => self.notify(from, None),
            Event::Think { client } => self.think(client),
            Event::Response { client, number, response } => self.on_response(client, number, response),
            Event::GiveUp { client, number } => self.on_response(client, number, Response::Unknown),
            Event::Fault => self.fault(),
            _ => {}
        }
    }

    // ---- Clients.

    fn think(&mut self, client: usize) {
        self.numbers += 1;
        let number = self.numbers;
        let key = self.random.within(0..KEYS);
        // Each value is written once.
        let write = self.random.chance(450).then_some(number);
        if self.random.chance(150) {
            self.clients[client].believes = self.random.within(0..NODES as u64) as usize;
        } else if let Some(primary) = self.committed.primary.filter(|_| self.random.chance(500)) {
            self.clients[client].believes = primary.node.0 as usize;
        }
        let kind = write.map_or(Kind::Read(None), Kind::Write);
        self.clients[client].open = Some((number, key, Operation { begin: self.now, end: u64::MAX, kind }));
        let to = self.clients[client].believes;
        let delay = self.delay();
        let whom = (to, self.nodes[to].life);
        self.later(delay, Some(whom), Event::Request { client, key, write, number });
        self.later(CLIENT_GIVES_UP, None, Event::GiveUp { client, number });
    }

    fn on_response(&mut self, client: usize, number: u64, response: Response) {
        let Some((_, key, mut operation)) = self.clients[client].open.take_if(|open| open.0 == number) else { return };
        let is_known = match response {
            Response::Done(value) => {
                operation.end = self.now;
                if let Kind::Read(seen) = &mut operation.kind {
                    *seen = value;
                }
                self.outcome.completed += 1;
                true
            }
            Response::Unknown => matches!(operation.kind, Kind::Write(_)),
            Response::Refused => false,
        };
        if is_known {
            self.outcome.histories.entry(key).or_default().push(operation);
        }
        let delay = self.random.within(MS..25 * MS);
        self.later(delay, None, Event::Think { client });
    }

    // ---- Faults.

    fn fault(&mut self) {
        if self.now >= CALM_FROM {
            self.cuts.clear();
            self.loss_per_mille = 0;
            return;
        }
        let delay = self.random.within(100 * MS..1500 * MS);
        self.later(delay, None, Event::Fault);
        let victim = self.random.within(0..NODES as u64) as usize;
        let primary = self.committed.primary.map_or(victim, |primary| primary.node.0 as usize);
        let victim = if self.random.chance(500) { primary } else { victim };
        if self.setting.moves && self.random.chance(400) {
            return self.move_or_end();
        }
        if self.setting.is_aimed && self.random.chance(600) {
            return self.aimed(primary);
        }
        match self.random.within(0..10) {
            0 | 1 => self.crash(victim),
            2 | 3 => {
                let span = self.random.within(10 * MS..3000 * MS);
                self.nodes[victim].paused_until = self.now + span;
            }
            4 => {
                let other = self.random.within(0..NODES as u64) as usize;
                self.cuts.insert((victim, other));
                if self.random.chance(600) {
                    self.cuts.insert((other, victim));
                }
            }
            5 => {
                for other in 0..NODES {
                    self.cuts.extend([(victim, other), (other, victim)]);
                }
            }
            6 => self.loss_per_mille = [0, 20, 100, 300][self.random.within(0..4) as usize],
            7 | 8 => {
                self.cuts.clear();
                self.loss_per_mille = self.loss_per_mille.min(100);
            }
            _ => self.transfer(primary),
        }
    }

    /// Starts moving the partition. If a move is in progress, may cancel it instead.
    fn move_or_end(&mut self) {
        if !self.leads(self.leader.node) {
            return;
        }
        let version = self.committed.version;
        let changed = if let Some(to) = self.committed.moving.as_ref().map(|moving| moving.to.clone()) {
            let is_ended = self.random.chance(300) && self.committed.end_move(version, &self.registry).is_ok();
            if is_ended && self.random.chance(500) {
                // Restart the move before one of the targets has learned that it was cancelled.
                let late = to[self.random.within(0..to.len() as u64) as usize].0 as usize;
                self.nodes[late].notified_from = self.now + self.random.within(MS..500 * MS);
                self.publish();
                let _ = self.committed.begin_move(version + 1, &to);
            }
            is_ended
        } else {
            let first = self.random.within(0..NODES as u64);
            let second = (first + self.random.within(1..NODES as u64)) % NODES as u64;
            self.committed.begin_move(version, &[first, second].map(NodeId)).is_ok()
        };
        self.outcome.moves += u64::from(changed && self.committed.moving.is_some());
        if changed {
            self.publish();
        }
    }

    /// Disrupts a full sync: crashes or pauses one side, or cuts one direction between them.
    fn disturb(&mut self, primary: usize, learner: usize) {
        let victim = if self.random.chance(500) { primary } else { learner };
        match self.random.within(0..4) {
            0 => {
                let (delay, life) = (self.random.within(0..10 * MS), self.nodes[victim].life);
                self.later(delay, Some((victim, life)), Event::Crash);
            }
            1 => {
                let span = self.random.within(5 * MS..2000 * MS);
                self.nodes[victim].paused_until = self.nodes[victim].paused_until.max(self.now + span);
            }
            2 => {
                self.cuts.insert((primary, learner));
            }
            _ => {
                self.cuts.insert((learner, primary));
            }
        }
    }

    /// Cuts the primary off from its successor and crashes it shortly afterwards, so that the successor is promoted
    /// without the end of the log.
    fn aimed(&mut self, primary: usize) {
        let backup = self.committed.in_sync.iter().map(|member| member.node.0 as usize).find(|node| *node != primary);
        let Some(backup) = backup else { return };
        self.cuts.insert((primary, backup));
        let life = self.nodes[primary].life;
        let delay = self.random.within(2 * MS..60 * MS);
        self.later(delay, Some((primary, life)), Event::Crash);
    }

    fn transfer(&mut self, primary: usize) {
        let others: Vec<Member> =
            self.committed.in_sync.iter().copied().filter(|member| member.node.0 as usize != primary).collect();
        if others.is_empty() || !self.nodes[primary].is_up || self.nodes[primary].paused_until > self.now {
            return;
        }
        let successor = others[self.random.within(0..others.len() as u64) as usize];
        let now = self.nodes[primary].clock(self.now);
        self.nodes[primary].replica.park(now, successor);
        self.at_node(primary, Event::Heartbeat);
    }

    // ---- Final checks.

    /// Checks, six seconds after the last fault, that a primary serves and that all replicas are in sync.
    fn finish(mut self) -> Outcome {
        if self.outcome.violation.is_none() {
            let up: Vec<&Node> = self.nodes.iter().filter(|node| node.is_up).collect();
            let serving = up.iter().find(|node| node.replica.serves(node.clock(self.now)));
            let wrong = match serving {
                None => {
                    let why: Vec<_> = up.iter().map(|node| node.replica.read(node.clock(self.now), 0)).collect();
                    Some(format!("no node serves at the end: {why:?}, {:?}", self.committed))
                }
                Some(_)
                    if self.committed.in_sync.len() < self.committed.replicas.len()
                        || self.committed.moving.is_some() =>
                {
                    Some(format!("not all replicas are in sync at the end: {:?}", self.committed))
                }
                Some(primary) => {
                    let is_replica = |node: &&&Node| self.committed.replicas.contains(&node.member.node);
                    let is_behind = |node: &&&Node| node.replica.last() < primary.replica.last();
                    let behind =
                        up.iter().filter(is_replica).filter(is_behind).map(|node| node.replica.last().seq).min();
                    // Allow for entries that are still in flight.
                    behind
                        .filter(|last| last + 30 < primary.replica.last().seq)
                        .map(|last| format!("a replica is at {last}, behind {:?}", primary.replica.last()))
                }
            };
            self.outcome.violation = wrong;
        }
        for client in std::mem::take(&mut self.clients) {
            if let Some((_, key, operation)) = client.open {
                self.outcome.histories.entry(key).or_default().push(operation);
            }
        }
        self.outcome.trace = self.hasher.finish();
        self.outcome
    }
}
