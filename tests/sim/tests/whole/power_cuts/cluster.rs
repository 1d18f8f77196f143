//! Cuts the power of a whole cluster after each disk operation of any of its nodes.
//!
//! The nodes share one budget of operations, so all disks stop at the same moment. The nodes run on for a while, and
//! then lose what was not synced. Their metadata logs are not affected.

use super::history::{History, State};
use super::node::KEYS;
use super::{Action, INTERVAL_MS, MODES, Mode};
use crate::connection::Connection;
use crate::net::{MS, now};
use crate::persistence::stop;
use crate::runs::number;
use crate::world::{self, Layout, Setting, World};
use dcache_cluster::failover::Configuration;
use dcache_cluster::metadata::Command;
use dcache_protocol::PartitionId;
use dcache_protocol::resp::value::Value;
use futures_util::future::join_all;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

const SCRIPT: [Action; 11] = {
    use Action::*;
    [Write, ChangeMode, Write, Pass, FlushDatabase, Write, Rewrite, Write, FlushAll, Write, Stop]
};

/// Time limit of a request, and of a recovery.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The name under which a run reports that it has used up its operations.
const WAS_CUT: &str = "cut";

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    nodes: usize,
    from: Mode,
    to: Mode,
    /// The number of disk operations that succeed.
    operations: u64,
    /// The number of actions of the script after which the power is cut in any case.
    actions: usize,
}

impl Cut {
    pub fn layout(&self) -> Layout {
        Layout {
            nodes: self.nodes,
            founders: self.nodes,
            partitions: 4,
            replicas: u8::from(self.nodes > 1),
            rebuild_after_ms: 300_000,
            namespaces: vec![self.from.namespace()],
        }
    }
}

struct Scenario<'a> {
    world: &'a Rc<World>,
    cut: Cut,
    history: RefCell<History>,
}

/// Runs the scenario, and reports the first violation to the world.
pub async fn run(world: &Rc<World>, cut: Cut) {
    let scenario = Scenario { world, cut, history: RefCell::new(History::new(cut.from)) };

    match scenario.run().await {
        Ok(()) => world.was_calm.set(true),
        Err(violation) => world.violate(violation),
    }
}

impl Scenario<'_> {
    async fn run(&self) -> Result<(), String> {
        let world = self.world;

        self.until_healthy().await?;
        self.write(1).await?;
        self.stop_all().await;

        let budget = Arc::new(AtomicU64::new(self.cut.operations));
        for node in world.nodes() {
            world.start(node).await;
            world.volume(node).lock().shared_changes_left = Some(budget.clone());
        }

        let is_cut = || budget.load(Relaxed) == 0;
        let power = async {
            while !is_cut() {
                sleep(MS).await;
            }
            sleep(MS * 150 * (self.cut.operations % 3) as u32).await;
        };
        tokio::select! {
            biased;
            () = power => {}
            result = self.run_script() => result.or_else(|why| if is_cut() { Ok(()) } else { Err(why) })?,
        }
        if is_cut() {
            world.count_success(WAS_CUT.into());
        }

        for node in world.nodes() {
            world.lose_power(node);
        }
        for node in world.nodes() {
            world.start(node).await;
        }
        self.until_healthy().await?;
        self.verify().await
    }

    async fn run_script(&self) -> Result<(), String> {
        let mut mode = self.cut.from;
        self.until_healthy().await?;

        for action in &SCRIPT[..self.cut.actions] {
            self.world.note(&format!("{action:?}"));
            let [first, _] = self.history.borrow().latest();
            let number = self.history.borrow().next_number();

            let flush_database = [vec!["SELECT", "1"], vec!["FLUSHDB"]];
            match action {
                Action::Write => self.change(mode, [number; 2], &[], self.write(number)).await?,
                Action::FlushDatabase => self.change(mode, [first, 0], &[1], self.send(&flush_database)).await?,
                Action::FlushAll => self.change(mode, [0, 0], &[0, 1], self.send(&[vec!["FLUSHALL"]])).await?,
                Action::Pass | Action::Rewrite => self.pass(mode, matches!(action, Action::Rewrite)).await,
                Action::ChangeMode => {
                    self.change_mode().await?;
                    mode = self.cut.to;
                }
                Action::Stop => {
                    self.stop_all().await;
                    self.protect_unless_cut(mode != Mode::Off);
                }
            }
        }
        Ok(())
    }

    /// Runs a `request` that leads to `state`.
    async fn change<T>(
        &self,
        mode: Mode,
        state: State,
        flushed: &[usize],
        request: impl Future<Output = Result<T, String>>,
    ) -> Result<(), String> {
        self.history.borrow_mut().attempt(state, mode);
        request.await?;

        self.history.borrow_mut().acknowledge(mode, true, flushed);
        Ok(())
    }

    /// Waits until the interval has passed, and the logs are synced.
    async fn pass(&self, mode: Mode, rewrites: bool) {
        for process in self.world.nodes().filter_map(|node| self.world.process(node)) {
            if rewrites && process.store.is_log_live() {
                process.core.saves().request_rewrite();
            }
        }

        sleep(MS * (INTERVAL_MS as u32 + 1500)).await;
        self.protect_unless_cut(!matches!(mode, Mode::Off | Mode::Stop));
    }

    fn protect_unless_cut(&self, is_saved: bool) {
        let budget = self.world.volume(0).lock().shared_changes_left.clone();

        if is_saved && budget.is_some_and(|budget| budget.load(Relaxed) > 0) {
            self.history.borrow_mut().protect_all();
        }
    }

    /// Changes the mode, and waits as the control API does.
    async fn change_mode(&self) -> Result<(), String> {
        let Cut { from, to, .. } = self.cut;
        let processes = Vec::from_iter(self.world.nodes().filter_map(|node| self.world.process(node)));

        self.history.borrow_mut().attempt_change(from, to);
        if !processes[0].propose(Command::SetNamespace { spec: Box::new(to.namespace()) }).await {
            return Err("the change of mode was refused".into());
        }
        self.history.borrow_mut().apply_change(from, to);

        let epoch = processes[0].log.committed().borrow().epoch;
        let is_done = || processes.iter().all(|it| it.core.view().epoch() >= epoch && !it.store.is_change_pending());
        self.until("the disks follow the change", is_done).await?;

        self.history.borrow_mut().confirm_change(to);
        Ok(())
    }

    async fn stop_all(&self) {
        // The replicas must have the last write.
        sleep(MS * 100).await;
        join_all(self.world.nodes().map(|node| stop(self.world, node))).await;
    }

    /// Sets all keys of both databases to `number`, in one transaction.
    async fn write(&self, number: u64) -> Result<(), String> {
        let number = number.to_string();
        let set = Vec::from_iter(["MSET"].into_iter().chain(KEYS.into_iter().flat_map(|key| [key, &number])));

        self.send(&[vec!["MULTI"], set.clone(), vec!["SELECT", "1"], set, vec!["EXEC"]]).await.map(drop)
    }

    async fn verify(&self) -> Result<(), String> {
        let mut states = Vec::new();

        for key in KEYS {
            let replies = self.send(&[vec!["GET", key], vec!["SELECT", "1"], vec!["GET", key]]).await?;
            let state = [&replies[0], &replies[2]].map(|reply| match reply {
                Value::Bulk(digits) => String::from_utf8_lossy(digits).parse().expect("a number"),
                _ => 0,
            });

            self.history.borrow().check(state, true).map_err(|why| format!("key {key}: {why}"))?;
            states.push(state);
        }

        let is_atomic = (self.cut.from, self.cut.to) == (Mode::SyncedLog, Mode::SyncedLog);
        let is_torn = |database: usize| {
            let written = states.iter().map(|state| state[database]).filter(|number| *number > 0);
            written.clone().min() != written.max()
        };
        match is_atomic && (0..2).any(is_torn) {
            true => Err(format!("a transaction is torn: {states:?}")),
            false => Ok(()),
        }
    }

    /// Sends requests to the first node. Fails unless all succeed.
    async fn send(&self, requests: &[Vec<&str>]) -> Result<Vec<Value>, String> {
        let process = self.world.process(0).expect("the nodes are running");
        let replies = Connection::open(process).pipeline(self.world, requests, TIMEOUT).await.ok_or("no reply")?;

        let mut parts = replies.iter().flat_map(|reply| reply.as_slice().unwrap_or(std::slice::from_ref(reply)));
        match parts.find(|part| matches!(part, Value::Error(_))) {
            Some(error) => Err(format!("{requests:?} failed: {error:?}")),
            None => Ok(replies),
        }
    }

    /// Waits until every process is registered, every replica is in sync, and every primary serves.
    async fn until_healthy(&self) -> Result<(), String> {
        let world = self.world;
        let is_healthy = || {
            let metadata = world.metadata();
            let processes = Vec::from_iter(world.nodes().filter_map(|node| world.process(node)));
            let registry = metadata.registry();

            let is_up = processes.iter().all(|process| {
                registry.is_alive(process.member())
                    && process.core.view().epoch() == metadata.epoch
                    && !process.store.is_change_pending()
            });
            let is_served = |(number, config): (u16, &Configuration)| {
                let partition = PartitionId(number);
                config.in_sync.len() == config.replicas.len()
                    && config.in_sync.iter().all(|member| registry.is_alive(*member))
                    && processes.iter().any(|process| process.with(|core| core.serves(partition)))
            };
            metadata.is_formed() && is_up && (0..).zip(metadata.table.iter()).all(is_served)
        };

        self.until("the cluster is healthy", is_healthy).await
    }

    async fn until(&self, what: &str, is_so: impl Fn() -> bool) -> Result<(), String> {
        let deadline = now() + TIMEOUT;

        while !is_so() {
            if now() >= deadline {
                return Err(format!("timed out waiting until {what}: {:?}", self.world.metadata().table));
            }
            sleep(MS * 5).await;
        }
        Ok(())
    }
}

/// Runs one cut. Returns whether the disks have stopped before the script's end.
fn try_cut(cut: Cut) -> Result<bool, String> {
    let is_traced = std::env::var("DCACHE_SIM_TRACE").is_ok_and(|traced| traced == format!("{cut:?}"));
    let seed = number("DCACHE_SIM_FIRST", 1);
    let outcome = world::run(seed, Setting { power_cut: Some(cut), is_traced, ..Setting::default() });

    match outcome.violation {
        Some(why) => Err(format!("{why}\n  DCACHE_SIM_TRACE='{cut:?}'")),
        None => Ok(outcome.successes.contains_key(WAS_CUT)),
    }
}

/// Cuts the power after every `step`th operation of one change of mode, and after each action.
fn check_change(nodes: usize, from: Mode, to: Mode, step: u64) -> Result<(), String> {
    let mut cut = Cut { nodes, from, to, operations: 0, actions: SCRIPT.len() };

    while try_cut(cut)? {
        cut.operations += step;
    }
    assert!(cut.operations > 10 || (from, to) == (Mode::Off, Mode::Off), "{cut:?} hardly uses the disk");

    (1..SCRIPT.len()).try_for_each(|actions| try_cut(Cut { actions, ..cut }).map(drop))
}

/// Checks every change of mode. The sweeps cut after every `step`th operation, unless `DCACHE_SIM_STEP` is set.
fn check_all_changes(nodes: usize, step: u64) {
    let mut changes = vec![(Mode::Stop, Mode::SyncedLog, 40)];
    if cfg!(feature = "sweeps") {
        let step = number("DCACHE_SIM_STEP", step);
        changes = MODES.into_iter().flat_map(|from| MODES.map(|to| (from, to, step))).collect();
    }

    let failures = changes.into_iter().filter_map(|(from, to, step)| check_change(nodes, from, to, step).err());
    let failures = Vec::from_iter(failures);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn power_cut_of_one_member_keeps_a_promised_state() {
    check_all_changes(1, 1);
}

#[test]
#[cfg(feature = "sweeps")]
fn power_cut_of_three_members_keeps_a_promised_state() {
    check_all_changes(3, 7);
}

#[test]
#[cfg(feature = "sweeps")]
fn power_cut_of_a_cluster_catches_mutants() {
    use dcache_cluster::mutant::{Rule, break_rule};

    // With replicas, another node's files make up for a checkpoint that is cut.
    for (rule, nodes, from, to) in [
        (Rule::ChangesAwaitTheDisk, 3, Mode::Stop, Mode::Interval),
        (Rule::RepliesAwaitTheDisk, 3, Mode::Interval, Mode::Interval),
        (Rule::SegmentsAwaitTheFiles, 1, Mode::SyncedLog, Mode::SyncedLog),
        (Rule::StrongRepliesAwaitTheSync, 3, Mode::SyncedLog, Mode::SyncedLog),
    ] {
        break_rule(Some(rule));
        assert!(check_change(nodes, from, to, 1).is_err(), "not caught: {rule:?}");
    }
}
