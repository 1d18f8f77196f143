//! The transfers scenario: atomic requests on keys of several nodes, under faults. `audit.rs` checks the results.
//!
//! Clients on all gateways write and read a few groups of keys while nodes stall, links fail and partitions move. In a
//! strong namespace, nodes also crash and fail over.
//!
//! Two events void the guarantees, so later reads are not checked: a failover in an eventual namespace, and the loss of
//! all in-sync nodes of a partition. The cluster must still release its locks and serve all keys again.
//! With a write log, the latter voids nothing; see `transfers/outages.rs`.

pub mod outages;
mod snapshots;

use crate::audit::{Audit, Group, JOBS, Read, WriteOutcome};
use crate::connection::Connection;
use crate::net::{MS, now};
use crate::operator;
use crate::world::{self, World};
use dcache_cluster::disk_recovery::RECOVERY_DELAY;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::resp::value::Value;
use dcache_protocol::{Consistency, NodeState};
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The name under which the runs are counted whose reads were all checked.
pub const CHECKED_TO_THE_END: &str = "checked to the end";

pub const WRITERS: [Writer; 7] = [
    Writer::Multi,
    Writer::Watch,
    Writer::DeclaredScript,
    Writer::ComputedScript,
    Writer::Mset,
    Writer::Lmove,
    Writer::Pipeline,
];
pub const READERS: [Reader; 3] = [Reader::Mget, Reader::Transaction, Reader::Script];

/// The number of clients that send all kinds of requests, and of those that send only eventual `MGET`s.
const CLIENTS: usize = 6;
const MGET_CLIENTS: usize = 2;

const FAULTS: usize = 4;

/// Time after healing by which all locks must be released.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which a request or the cluster's recovery counts as stuck.
const STUCK_TIMEOUT: Duration = Duration::from_secs(20);

const DECLARED_SCRIPT: &str = "local old = redis.call('GET', KEYS[1]) or '' \
    redis.call('SET', KEYS[1], old .. '-' .. ARGV[1]) \
    return redis.call('APPEND', KEYS[2], ARGV[1])";
const COMPUTED_SCRIPT: &str = "redis.call('APPEND', ARGV[1], '-' .. ARGV[3]) \
    return redis.call('APPEND', ARGV[2], ARGV[3])";
const READ_SCRIPT: &str = "local all = {} \
    for i, key in ipairs(KEYS) do all[i] = redis.call(ARGV[1], key, unpack(ARGV, 2)) end \
    return all";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    Multi,
    Watch,
    DeclaredScript,
    ComputedScript,
    Mset,
    Lmove,
    Pipeline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    Mget,
    Transaction,
    Script,
    Snapshot,
}

/// Runs the scenario in a namespace with the given consistency.
pub async fn run(world: &Rc<World>, consistency: Consistency) {
    let (audit, is_quiet, is_healed, is_void, absent_until) = Default::default();
    let (is_strong, generations) = (consistency == Consistency::Strong, generations(&world.metadata()));
    let scenario = Rc::new(Scenario {
        world: world.clone(),
        is_strong,
        generations,
        audit,
        is_quiet,
        is_healed,
        is_void,
        absent_until,
    });
    // The scenario task is woken in order with the nodes' tasks, which the aimed faults rely on.
    let ran = tokio::task::spawn_local(scenario.clone().run()).await.expect("no task panics");
    match scenario.audit.take().check().and(ran) {
        Ok(()) => world.was_calm.set(true),
        Err(what) => world.violate(what),
    }
}

struct Scenario {
    world: Rc<World>,
    is_strong: bool,
    /// The sum of the partitions' generations at the start.
    generations: u64,
    audit: RefCell<Audit>,
    /// Whether clients slow down, to save CPU time during a long fault.
    is_quiet: Cell<bool>,
    is_healed: Cell<bool>,
    /// Whether an event has voided the guarantees.
    is_void: Cell<bool>,
    /// The time at which the last node returned that was kept out of a recovery, or `Duration::MAX` while it is absent.
    absent_until: Cell<Duration>,
}

impl Scenario {
    async fn run(self: Rc<Self>) -> Result<(), String> {
        let world = &self.world;
        self.fill_queue().await?;
        let count = if self.is_strong { CLIENTS } else { CLIENTS + MGET_CLIENTS };
        let clients: Vec<_> = (0..count).map(|number| tokio::task::spawn_local(self.clone().client(number))).collect();
        tokio::task::spawn_local(self.clone().watch_guarantees());
        let operator = tokio::task::spawn_local(self.clone().move_partitions());
        for remaining in (0..FAULTS).rev() {
            // Partitions move fastest before the first fault.
            let calm = if remaining == FAULTS - 1 && world.moves() { 20..500 } else { 20..120 };
            sleep(MS * world.random(calm) as u32).await;
            match world.setting.has_write_log {
                true => self.inject_fault_with_log().await?,
                false => self.inject_fault(self.is_strong || remaining == 0 && world.seed.is_multiple_of(5)).await,
            }
            self.is_quiet.set(false);
        }
        world.heal().await;
        self.is_healed.set(true);

        let processes = || world.nodes().filter_map(|node| world.process(node));
        let is_idle = || processes().all(|process| !process.core.has_locks() && !process.core.has_open_rounds(0));
        wait_until(RELEASE_TIMEOUT, || clients.iter().all(|client| client.is_finished()) && is_idle()).await;
        if let Some(process) = processes().find(|process| process.core.has_locks()) {
            world.violate(format!("node {} has locks {RELEASE_TIMEOUT:?} after healing", process.index));
        }
        for task in join_all(clients.into_iter().chain([operator])).await {
            task.expect("no task panics");
        }
        if !wait_until(STUCK_TIMEOUT, || self.is_stable() && is_idle()).await {
            return Err(format!("the cluster did not recover (idle: {}): {:?}", is_idle(), world.metadata().table));
        }
        for (group, process) in
            [Group::Accounts, Group::Mirrors, Group::Queues, Group::Logs].into_iter().zip(processes())
        {
            let read = self.read(&mut Connection::open(process), group, Reader::Transaction).await;
            read.ok_or_else(|| format!("{group:?} cannot be read after healing"))?;
        }
        if !wait_until(STUCK_TIMEOUT, || self.is_stable() && (self.copies() == 1 || world.diverged().is_empty())).await
        {
            return Err(format!("replicas of {:?} differ after healing", world.diverged()));
        }
        if self.has_guarantees() {
            world.count_success(CHECKED_TO_THE_END.into());
        }
        Ok(())
    }

    /// Returns a group's keys. Their names include the seed, so that their placement varies.
    fn keys(&self, group: Group) -> Vec<String> {
        let count = match group {
            Group::Accounts => 5,
            Group::Logs => 4,
            Group::Mirrors => 3,
            Group::Queues => 2,
        };
        let (prefix, seed) = (if self.is_strong { "s" } else { "e" }, self.world.seed);
        (1..=count).map(|index| format!("{prefix}:{group:?}:{index}:{}", seed * index)).collect()
    }

    fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.world.random(0..choices.len() as u64) as usize]
    }

    async fn fill_queue(&self) -> Result<(), String> {
        wait_until(STUCK_TIMEOUT, || self.is_stable()).await;
        let (keys, jobs) = (self.keys(Group::Queues), Vec::from_iter((1..=JOBS).map(|job| job.to_string())));
        let push = ["RPUSH", &keys[1]].into_iter().chain(jobs.iter().map(String::as_str)).collect();
        let mut connection = Connection::open(self.world.process(0).expect("no node has crashed yet"));
        match self.send(&mut connection, &[push]).await.as_deref() {
            Some([Value::Integer(JOBS)]) => Ok(()),
            other => Err(format!("the queue cannot be filled: {other:?}")),
        }
    }

    async fn client(self: Rc<Self>, number: usize) {
        let (world, mut connection) = (&self.world, None);
        while !self.is_healed.get() {
            connection = connection.or_else(|| world.process(number % world.nodes().len()).map(Connection::open));
            if let Some(open) = &mut connection {
                let writer = self.pick(&WRITERS);
                let completed = match world.random(0..5) {
                    _ if world.setting.has_snapshots && number % 2 == 1 => {
                        self.read(open, writer.group(), Reader::Snapshot).await
                    }
                    // Unlocked reads are cheap, and rarely meet a commit.
                    _ if number >= CLIENTS => {
                        self.read(open, self.pick(&[Group::Accounts, Group::Mirrors]), Reader::Mget).await
                    }
                    0 | 1 => self.read(open, writer.group(), self.pick(&READERS)).await,
                    _ => self.write(open, writer).await,
                };
                connection = completed.and(connection);
            }
            wait_until(MS * 300, || !self.is_quiet.get()).await;
            sleep(MS * world.random(1..30) as u32).await;
        }
    }

    /// Sends a pipeline. Returns `None` if the gateway has crashed or is stuck.
    async fn send(&self, connection: &mut Connection, requests: &[Vec<&str>]) -> Option<Vec<Value>> {
        let (world, began, node) = (&self.world, now(), connection.process.index);
        let grace = if world.setting.has_write_log { RECOVERY_DELAY } else { Duration::ZERO };
        let replies = connection.pipeline(world, requests, STUCK_TIMEOUT + grace).await;

        // Only a recovery that waits for an absent disk may hold a request for longer.
        let is_late = now() - began.max(self.absent_until.get().min(now())) > STUCK_TIMEOUT;
        if (replies.is_none() || is_late) && connection.process.is_alive.get() {
            world.violate(format!("node {node} has not replied in time to {requests:?}, sent at {began:?}"));
        }

        replies.iter().flatten().filter_map(error_in).for_each(|error| world.count_error(error));
        replies
    }

    /// Sends one write and records its outcome. Returns `None` if the connection must not be used again.
    async fn write(&self, connection: &mut Connection, writer: Writer) -> Option<()> {
        let mut keys = self.keys(writer.group());
        if writer != Writer::Lmove {
            (1..keys.len()).for_each(|index| keys.swap(index, self.world.random(0..index as u64 + 1) as usize));
        }
        let mut numbers = Vec::new();
        for _ in 0..if writer == Writer::Pipeline { keys.len() } else { 1 } {
            numbers.push(self.audit.borrow_mut().begin(writer.group(), numbers.last().copied()));
        }
        let entries: Vec<String> = numbers.iter().map(|number| format!("{number} ")).collect();
        let (to, from) = (keys[0].as_str(), keys[1].as_str());
        let (mut credit, mut debit) = (entries[0].clone(), format!("-{}", entries[0]));
        let requests = match writer {
            Writer::Multi => transaction([vec!["APPEND", from, &debit], vec!["APPEND", to, &credit]]),
            Writer::Watch => {
                let old = self.send(connection, &[vec!["WATCH", from, to], vec!["GET", from], vec!["GET", to]]).await;
                let old = old.filter(|replies| replies.iter().all(|reply| error_in(reply).is_none()))?;
                debit.insert_str(0, text_of(&old[1]));
                credit.insert_str(0, text_of(&old[2]));
                transaction([vec!["SET", from, &debit], vec!["SET", to, &credit]])
            }
            Writer::DeclaredScript => vec![vec!["EVAL", DECLARED_SCRIPT, "2", from, to, &credit]],
            Writer::ComputedScript => vec![vec!["EVAL", COMPUTED_SCRIPT, "0", from, to, &credit]],
            Writer::Mset => {
                vec![["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key.as_str(), &credit])).collect()]
            }
            Writer::Lmove => vec![vec!["LMOVE", from, to, "LEFT", "RIGHT"]],
            Writer::Pipeline => keys.iter().zip(&entries).map(|(key, entry)| vec!["APPEND", key, entry]).collect(),
        };
        let replies = self.send(connection, &requests).await?;
        for (number, reply) in numbers.iter().rev().zip(replies.iter().rev()) {
            let outcome = outcome_of(reply);
            self.audit.borrow_mut().end(*number, outcome);
            if outcome == WriteOutcome::Acknowledged {
                self.world.count_success(format!("{writer:?}"));
            }
        }
        Some(())
    }

    /// Reads all keys of a group and records the result. Returns `None` if the read has failed.
    async fn read(&self, connection: &mut Connection, group: Group, reader: Reader) -> Option<()> {
        let (keys, began) = (self.keys(group), now());
        let (count, keys) = (keys.len().to_string(), Vec::from_iter(keys.iter().map(String::as_str)));
        let (command, range) = if group == Group::Queues { ("LRANGE", &["0", "-1"][..]) } else { ("GET", &[][..]) };
        let reader = if (group, reader) == (Group::Queues, Reader::Mget) { Reader::Transaction } else { reader };
        let requests = match reader {
            Reader::Mget => Some(vec![[&["MGET"], &keys[..]].concat()]),
            Reader::Transaction => Some(transaction(keys.iter().map(|key| [&[command, key], range].concat()))),
            Reader::Script => Some(vec![[&["EVAL", READ_SCRIPT, &count], &keys[..], &[command], range].concat()]),
            Reader::Snapshot => None,
        };
        let reply = match requests {
            Some(requests) => {
                self.send(connection, &requests).await?.pop().filter(|reply| error_in(reply).is_none())?
            }
            None => self.read_snapshot(connection, &keys).await?,
        };
        let values = reply.as_slice().expect("a read returns an array").iter().map(numbers_in).collect();
        if self.has_guarantees() && self.is_checked(group) {
            let is_ordered = self.is_strong || reader != Reader::Mget;
            self.audit.borrow_mut().reads.push(Read { group, began, ended: now(), is_ordered, values });
            self.world.count_success(format!("{reader:?}"));
        }
        Some(())
    }

    async fn inject_fault(&self, may_fail_over: bool) {
        let world = &self.world;
        let [mut node, other] = [(); 2].map(|()| world.random(0..world.nodes().len() as u64) as usize);
        world.count_fault();
        // Half of the faults strike during a commit, and most of those hit the coordinator.
        if self.pick(&[false, true]) {
            let (observer, coordinator) = oneshot::channel();
            world.on_commit.set(Some(observer));
            if let Ok(Ok(coordinator)) = timeout(MS * 100, coordinator).await {
                if world.random(0..3) == 0 {
                    return self.delay_commit(coordinator).await;
                }
                node = self.pick(&[coordinator, coordinator, node]);
                sleep(MS * self.pick(&[0, 0, 0, 1, 2, 4])).await;
            }
        }
        let outlasts_lease = may_fail_over && world.random(0..6) == 0;
        let lasts = MS * world.random(if outlasts_lease { 1500..3000 } else { 30..300 }) as u32;
        self.is_quiet.set(outlasts_lease);
        if world.random(0..3) == 0 {
            world::disturb(world, lasts.min(MS * 300));
        }
        match world.random(0..if may_fail_over { 10 } else { 7 }) {
            0 => world::cut(world, |from, to| from == node || to == node, lasts),
            1 => world::cut(world, |from, _| from == node, lasts),
            2 => world::cut(world, |_, to| to == node, lasts),
            3 | 4 => world::cut(world, |from, to| (from, to) == (node, other) || (from, to) == (other, node), lasts),
            5 => world::disturb(world, lasts.min(MS * 300)),
            7.. if self.is_redundant(&world.metadata()) => {
                world.crash(node);
                sleep(lasts).await;
                world.start(node).await;
                self.is_quiet.set(true);
                wait_until(MS * world.random(0..3000) as u32, || self.is_redundant(&world.metadata())).await;
                return;
            }
            _ => world::pause(world, node, lasts),
        }
        // Some faults overlap with the next one.
        sleep(lasts / self.pick(&[1, 1, 1, 8])).await;
    }

    /// Holds back a commit until the deciders have promised to refuse it, and keeps one node from learning that.
    async fn delay_commit(&self, coordinator: usize) {
        let (world, nodes) = (&self.world, self.world.nodes().len());
        let (other, lasts) =
            ((coordinator + world.random(1..nodes as u64) as usize) % nodes, MS * world.random(80..200) as u32);
        world::pause(world, coordinator, lasts);
        world.note(&format!("the requests of node {other} are delayed"));
        world.net.congested_until[other].set(now() + lasts + MS * 20);
        sleep(lasts + MS * 20).await;
    }

    async fn move_partitions(self: Rc<Self>) {
        while self.world.moves() && !self.is_healed.get() {
            if self.is_running() && self.world.metadata().operation().is_none() {
                operator::act(&self.world).await;
            }
            wait_until(MS * 1000, || !self.is_quiet.get()).await;
            sleep(MS * 10).await;
        }
    }

    /// Notices a node that is marked down only between two reads.
    async fn watch_guarantees(self: Rc<Self>) {
        while self.has_guarantees() && !self.world.setting.has_write_log {
            sleep(MS * 10).await;
        }
    }

    fn has_guarantees(&self) -> bool {
        if self.world.setting.has_write_log {
            return !self.is_void.get();
        }

        let metadata = self.world.metadata();
        let has_failed_over =
            self.world.has_restarted() || metadata.nodes.values().any(|node| node.state != NodeState::Up);
        let is_void = generations(&metadata) != self.generations || has_failed_over && !self.is_strong;
        if is_void && !self.is_void.replace(true) {
            self.world.note("the guarantees are void");
        }
        !self.is_void.get()
    }

    /// Returns the number of nodes that hold each partition.
    fn copies(&self) -> usize {
        usize::from(self.world.layout.replicas) + 1
    }

    /// Returns whether every partition is in sync on as many running processes as it should be.
    fn is_redundant(&self, metadata: &Metadata) -> bool {
        let running: Vec<_> = self.world.nodes().filter_map(|node| Some(self.world.process(node)?.member())).collect();
        metadata.table.iter().all(|partition| {
            partition.in_sync.iter().filter(|member| running.contains(member)).count() >= self.copies()
        })
    }

    /// Returns whether all nodes see a redundant cluster in which no partition is moving.
    fn is_stable(&self) -> bool {
        self.world.nodes().filter_map(|node| self.world.process(node)).all(|process| {
            let metadata = &process.core.view().metadata;
            metadata.is_formed()
                && metadata.operation().is_none()
                && metadata.table.iter().all(|partition| partition.in_sync.len() == self.copies())
                && metadata.table.iter().all(|partition| partition.primary.is_some())
                && self.is_redundant(metadata)
        })
    }
}

impl Writer {
    fn group(self) -> Group {
        match self {
            Writer::Multi | Writer::Watch | Writer::DeclaredScript | Writer::ComputedScript => Group::Accounts,
            Writer::Mset => Group::Mirrors,
            Writer::Lmove => Group::Queues,
            Writer::Pipeline => Group::Logs,
        }
    }
}

/// Returns `false` if `condition` does not hold within `time_limit`.
async fn wait_until(time_limit: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = now() + time_limit;
    while !condition() {
        if now() >= deadline {
            return false;
        }
        sleep(MS * 20).await;
    }
    true
}

fn generations(metadata: &Metadata) -> u64 {
    metadata.table.iter().map(|partition| partition.generation).sum()
}

fn transaction<'a>(requests: impl IntoIterator<Item = Vec<&'a str>>) -> Vec<Vec<&'a str>> {
    [vec!["MULTI"]].into_iter().chain(requests).chain([vec!["EXEC"]]).collect()
}

/// Interprets the reply to a write. Any error other than `TIMEOUT` promises that nothing ran.
fn outcome_of(reply: &Value) -> WriteOutcome {
    match error_in(reply) {
        Some(error) if error.starts_with("TIMEOUT") => WriteOutcome::Unknown,
        None if *reply != Value::Null => WriteOutcome::Acknowledged,
        _ => WriteOutcome::Refused,
    }
}

fn error_in(reply: &Value) -> Option<&str> {
    match reply {
        Value::Error(text) => Some(text),
        _ => reply.as_slice()?.iter().find_map(error_in),
    }
}

fn text_of(value: &Value) -> &str {
    std::str::from_utf8(value.as_bytes().unwrap_or_default()).expect("clients write only text")
}

fn numbers_in(value: &Value) -> Vec<i64> {
    let texts = value.as_slice().unwrap_or(std::slice::from_ref(value)).iter().map(text_of);
    texts.flat_map(str::split_whitespace).map(|word| word.parse().expect("clients write only numbers")).collect()
}
