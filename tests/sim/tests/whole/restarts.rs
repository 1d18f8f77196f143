//! The restart scenario: nodes persist their keys, and are stopped, killed and restarted with faulty disks.
//!
//! A run consists of a few episodes. In an *absence*, one node misses some changes. In an *outage*, all nodes go down
//! and start again at different times. In a *kill*, nodes die just as an invalidation is acknowledged, or after
//! their disks have failed to record it. After each episode the cluster must become healthy, and every key is compared
//! with the [`Ledger`]. There is one client, and it is idle when a fault begins, so the expected values are exact.

mod retention;

use crate::connection::Connection;
use crate::ledger::Ledger;
use crate::net::{MS, now};
use crate::persistence::stop;
use crate::volume::Contents;
use crate::world::{World, may_wipe};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_protocol::control::{EventKind, Severity};
use dcache_protocol::{NodeState, Persist, slot_of};
use dcache_sim::random::Random;
use futures_util::future::join_all;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const EPISODES: usize = 3;

/// The keys are `NAMESPACE:pGROUP:NUMBER`, for the namespaces `e` (eventual) and `s` (strong).
const GROUPS: u64 = 2;
const KEYS_PER_GROUP: u64 = 6;

/// Time limit for a request, including its retries, and for the cluster to become healthy.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The kinds of invalidation that the client uses, in addition to writes, deletions and flushes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Invalidations {
    pub tags: bool,
    pub prefixes: bool,
    pub keys: bool,
}

/// How all nodes go down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    StopInTurn,
    StopTogether,
    /// One node is killed, and the others are stopped before it is marked down.
    KillThenStop,
    /// The nodes are killed while they write their final files.
    InterruptedStop,
    Kill,
    /// The disks stop in the middle of a write, and lose what was not synced.
    PowerLoss,
}

impl Outage {
    /// Returns whether every node writes its final files.
    fn is_graceful(self) -> bool {
        matches!(self, Outage::StopInTurn | Outage::StopTogether)
    }
}

/// The time within which a node with an empty data directory replaces its namesake, if it may.
const REPLACEMENT_TIME: Duration = Duration::from_secs(10);

/// The fault of the disks during an outage. All but `Unreadable` affect one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    None,
    /// Reads fail for a while, on one node or on all.
    Unreadable,
    MissingFiles,
    DamagedFiles,
    /// The files revert to their state at the start of the episode.
    StaleFiles,
    /// The node joins again with an empty data directory.
    Replaced,
    /// The operator forgets the node, and a new one joins.
    Forgotten,
}

/// One episode of a run.
#[derive(Clone, Copy, Debug)]
pub enum Episode {
    Absence,
    Outage(Plan),
    KillAfterInvalidation,
    FailingDisks,
    KillAfterDatabaseFlush,
    FullDisks,
    KillAfterRestart,
}

/// The course of one outage.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub outage: Outage,
    pub fault: DiskFault,
    /// Whether the node with the faulty disk goes down early, and misses the last changes.
    pub is_victim_behind: bool,
    /// Whether the last changes end with a flush.
    pub flushes: bool,
    /// Whether the last changes delete every key, and are saved.
    pub deletes: bool,
    /// Whether one node starts alone and is stopped again before the others start.
    pub has_false_start: bool,
    /// Whether one node starts several seconds after the others.
    pub has_late_node: bool,
    /// Whether that node is late by minutes instead, which outlasts every time limit of a recovery.
    pub is_long: bool,
}

/// Returns the persistence policy for a seed.
pub fn policy(seed: u64) -> Persist {
    if seed.is_multiple_of(4) { Persist::Stop } else { "1s".parse().expect("a valid interval") }
}

/// Runs the scenario, and reports the first violation to the world.
pub async fn run(world: &Rc<World>, invalidations: Invalidations) {
    let mut scenario = Scenario { world, invalidations, ledger: Ledger::default(), absent: None };
    match scenario.episodes().await {
        Ok(()) => world.was_calm.set(true),
        Err(violation) => world.violate(violation),
    }
}

struct Scenario<'a> {
    world: &'a Rc<World>,
    invalidations: Invalidations,
    ledger: Ledger,
    /// The node that the client avoids.
    absent: Option<usize>,
}

fn keys() -> Vec<String> {
    let groups = ["e", "s"].into_iter().flat_map(|space| (0..GROUPS).map(move |group| format!("{space}:p{group}")));
    groups.flat_map(|group| (0..KEYS_PER_GROUP).map(move |number| format!("{group}:{number}"))).collect()
}

/// Returns the number of the newest event that reports a partition as emptied or returned to an older file.
fn last_reported_loss(world: &World) -> Option<u64> {
    let metadata = world.metadata();
    let recoveries = metadata
        .events
        .after(0)
        .filter(|event| matches!(event.kind, EventKind::RecoveredFromDisk | EventKind::BegunEmpty));

    recoveries.filter(|event| event.level > Severity::Info).map(|event| event.seq).max()
}

fn value_of(reply: &str) -> Option<u64> {
    reply.split("\r\n").nth(1)?.parse().ok()
}

impl Scenario<'_> {
    async fn episodes(&mut self) -> Result<(), String> {
        self.until_healthy().await?;
        for key in keys() {
            self.set(&key).await?;
        }
        sleep(MS * 100).await;
        self.save().await;
        for _ in 0..EPISODES {
            self.world.count_fault();
            let random = || match self.world.random(0..8) {
                0 | 1 => Episode::Absence,
                2 if self.invalidations.keys => Episode::KillAfterInvalidation,
                3 if self.invalidations.keys && self.chance(3) => Episode::FailingDisks,
                4 if self.chance(2) => Episode::KillAfterRestart,
                _ => Episode::Outage(self.random_plan()),
            };
            let episode = self.world.setting.episode.unwrap_or_else(random);
            let last_loss = last_reported_loss(self.world);

            match episode {
                Episode::Absence => self.absence().await?,
                Episode::Outage(plan) => self.outage(plan).await?,
                Episode::KillAfterInvalidation => self.kill_after_invalidation().await?,
                Episode::FailingDisks => self.failing_disks().await?,
                Episode::KillAfterDatabaseFlush => self.kill_after_database_flush().await?,
                Episode::FullDisks => self.full_disks().await?,
                Episode::KillAfterRestart => self.kill_after_restart().await?,
            }
            self.until_healthy().await?;
            self.verify().await?;

            if let Episode::Outage(Plan { outage, fault: DiskFault::None, .. }) = episode
                && outage.is_graceful()
                && last_reported_loss(self.world) > last_loss
            {
                return Err("a graceful restart is reported as a loss".into());
            }
        }
        Ok(())
    }

    /// Kills, stops, pauses or isolates one node while the others take changes.
    async fn absence(&mut self) -> Result<(), String> {
        let (world, node, kind) = (self.world, self.some_node(), self.world.random(0..4));
        world.note(&format!("absence of node {node}, kind {kind}"));
        match kind {
            0 => world.crash(node),
            1 => stop(world, node).await,
            2 => world.net.paused_until[node].set(now() + TIMEOUT * 10),
            _ => world.net.cuts.borrow_mut().extend(world.nodes().flat_map(|other| [(node, other), (other, node)])),
        }
        self.absent = Some(node);
        self.change().await?;
        if kind == 3 {
            self.check_isolated(node).await?;
        }
        if self.invalidations.prefixes && self.chance(8) {
            // Outlast any period for which invalidation records might be kept.
            sleep(Duration::from_secs(65)).await;
        }
        world.net.cuts.borrow_mut().clear();
        world.net.paused_until[node].set(Duration::ZERO);
        if world.process(node).is_none() {
            world.start(node).await;
        }
        self.absent = None;
        Ok(())
    }

    /// Invalidates a saved key while its replica may lag, and immediately kills its primary or all nodes.
    async fn kill_after_invalidation(&mut self) -> Result<(), String> {
        let (world, key) = (self.world, format!("e:p0:{}", self.world.random(0..KEYS_PER_GROUP)));
        self.set(&key).await?;
        sleep(MS * 100).await;
        self.save().await;
        let config = self.metadata().ok_or("no node is running")?.of_slot(slot_of(key.as_bytes())).clone();
        let Some(primary) = config.primary.and_then(|primary| world.index_of(primary.node)) else { return Ok(()) };
        let kills_all = self.chance(2);
        world.note(&format!("kill after invalidating {key}: primary {primary}, all {kills_all}"));
        if !kills_all {
            let backups = config.backups().filter_map(|node| world.index_of(node));
            world.net.cuts.borrow_mut().extend(backups.map(|backup| (primary, backup)));
            let world = world.clone();
            tokio::task::spawn_local(async move {
                sleep(MS * 150).await;
                world.net.cuts.borrow_mut().clear();
            });
        }
        self.request(&["INVALIDATE", "KEY", &key]).await?;
        self.ledger.revoke("INVALIDATE KEY", |name, _| name == key);
        let killed: Vec<usize> = world.nodes().filter(|node| kills_all || *node == primary).collect();
        killed.iter().for_each(|node| world.crash(*node));
        if kills_all {
            self.ledger.permit_incomplete_recovery(self.is_periodic());
        }
        sleep(MS * 200).await;
        for node in killed {
            world.start(node).await;
        }
        Ok(())
    }

    /// Flushes or invalidates saved keys while some disks fail every write, and then kills all nodes.
    async fn failing_disks(&mut self) -> Result<(), String> {
        let (world, mut failing) = (self.world, self.shuffled_nodes());
        for key in keys() {
            self.set(&key).await?;
        }
        sleep(MS * 100).await;
        self.save().await;
        failing.truncate(self.pick(&[1, 1, 2, usize::MAX]));
        failing.iter().for_each(|node| world.volume(*node).lock().changes_left = Some(0));
        let id = world.next_value().to_string();
        let with_id = ["INVALIDATE", "ID", &id, "PREFIX", "e:p0:"];
        let (args, prefix) = self.pick(&[
            (&["FLUSHALL"][..], ""),
            (&["INVALIDATE", "PREFIX", "e:p0:"], "e:p0:"),
            (&with_id, "e:p0:"),
            (&["INVALIDATE", "KEY", "e:p0:0"], "e:p0:0"),
        ]);
        let process = world.process(self.some_node()).expect("the cluster is healthy");
        let reply = Connection::open(process).request(args, TIMEOUT).await.unwrap_or_default();
        world.note(&format!("{args:?} while the disks of {failing:?} fail: {reply:?}"));
        for key in keys().iter().filter(|key| key.starts_with(prefix)) {
            if self.read(key).await?.is_some() {
                return Err(format!("{key} is still in memory after {args:?} replied {reply:?}"));
            }
        }
        if reply != "+OK\r\n" {
            if args[0] == "INVALIDATE" && failing.len() == 1 {
                return Err(format!("{args:?} failed although only one disk did: {reply:?}"));
            }
            failing.iter().for_each(|node| world.volume(*node).lock().changes_left = None);
            self.request(args).await?;
        }
        self.ledger.revoke(args[0], |name, _| name.starts_with(prefix));
        self.go_down(Outage::Kill).await;
        self.ledger.permit_incomplete_recovery(self.is_periodic());
        for node in self.shuffled_nodes() {
            world.start(node).await;
        }
        Ok(())
    }

    fn random_plan(&self) -> Plan {
        use DiskFault::{DamagedFiles, Forgotten, MissingFiles, Replaced, StaleFiles, Unreadable};
        use Outage::{InterruptedStop, Kill, KillThenStop, PowerLoss, StopInTurn, StopTogether};
        let outage =
            self.pick(&[StopInTurn, StopInTurn, StopTogether, KillThenStop, InterruptedStop, Kill, Kill, PowerLoss]);
        let mut fault = self.pick(&[DiskFault::None, DiskFault::None, Unreadable]);
        if (outage.is_graceful() || self.is_periodic() && outage != KillThenStop) && self.chance(2) {
            fault = self.pick(&[MissingFiles, MissingFiles, DamagedFiles, StaleFiles, Replaced, Forgotten]);
        }
        Plan {
            outage,
            fault,
            is_victim_behind: self.chance(3),
            flushes: self.chance(10),
            deletes: self.chance(20),
            has_false_start: self.chance(3),
            // A stale file of an in-sync node looks like an ordinary old file, so other nodes are not waited for.
            has_late_node: fault != StaleFiles && self.chance(2),
            is_long: self.chance(6),
        }
    }

    async fn outage(&mut self, plan: Plan) -> Result<(), String> {
        let (world, victim, Plan { outage, fault, .. }) = (self.world, self.some_node(), plan);
        // One crash loses nothing, because each of the node's partitions has a replica that stops gracefully.
        let (is_graceful, is_periodic) = (outage.is_graceful() || outage == Outage::KillThenStop, self.is_periodic());
        world.note(&format!("{plan:?}, victim {victim}"));
        let (destroys, stale) =
            (!matches!(fault, DiskFault::None | DiskFault::Unreadable), world.volume(victim).lock().contents());
        if plan.is_victim_behind {
            // Only the victim may be behind, or a partition could lose its only current file.
            world.crash(victim);
            self.absent = Some(victim);
        }
        self.change().await?;
        if plan.flushes {
            self.flush().await?;
            sleep(MS * 100).await;
        }
        for key in keys().iter().filter(|_| plan.deletes) {
            self.request(&["DEL", key]).await?;
            self.ledger.write(key, None, None);
            sleep(MS * 100).await;
        }
        if destroys && !is_graceful || plan.deletes || self.chance(3) {
            self.save().await;
        }
        self.absent = None;

        if outage == Outage::KillThenStop {
            world.crash(victim);
        }
        self.go_down(outage).await;
        if is_graceful {
            self.ledger.save();
        }
        if !is_graceful || destroys {
            self.ledger.permit_incomplete_recovery(is_periodic);
        }
        if plan.has_false_start {
            let alone = self.some_node();
            world.start(alone).await;
            sleep(MS * 400).await;
            stop(world, alone).await;
        }
        self.break_disk(fault, victim, stale);
        self.start_all(plan, victim).await
    }

    async fn go_down(&self, outage: Outage) {
        let world = self.world;
        let limit_changes = |most| {
            world.nodes().for_each(|node| world.volume(node).lock().changes_left = Some(world.random(0..most)));
        };
        match outage {
            Outage::StopInTurn | Outage::KillThenStop => {
                for node in self.shuffled_nodes() {
                    stop(world, node).await;
                }
            }
            Outage::StopTogether | Outage::InterruptedStop => {
                if outage == Outage::InterruptedStop {
                    limit_changes(20);
                }
                join_all(world.nodes().map(|node| stop(world, node))).await;
            }
            Outage::Kill => world.nodes().for_each(|node| world.crash(node)),
            Outage::PowerLoss => {
                // With an interval, flushes and invalidations are synced shortly after they are acknowledged.
                if self.is_periodic() {
                    sleep(MS * 200).await;
                    limit_changes(10);
                    sleep(MS * world.random(0..1200) as u32).await;
                }

                let mut random = Random::new(world.random(0..1 << 32));
                for node in world.nodes() {
                    world.crash(node);
                    world.volume(node).lock().lose_power(&mut random);
                }
            }
        }
    }

    fn break_disk(&self, fault: DiskFault, victim: usize, stale: Contents) {
        let (world, volume) = (self.world, self.world.volume(victim));
        let mut contents = volume.lock().contents();
        match fault {
            DiskFault::None => return,
            DiskFault::Replaced | DiskFault::Forgotten => return world.wipe(victim),
            DiskFault::Unreadable => {
                let (end, is_everywhere) = (self.pick(&[".part", ".part", "manifest.1", ""]), self.chance(2));
                for node in world.nodes().filter(|node| is_everywhere || *node == victim) {
                    world.volume(node).lock().unreadable = Some(end);
                }
                return;
            }
            DiskFault::MissingFiles if self.chance(2) => contents.clear(),
            DiskFault::MissingFiles => contents.retain(|path, _| path.extension().is_none_or(|end| end != "part")),
            DiskFault::DamagedFiles => {
                for bytes in contents.values_mut().filter(|bytes| !bytes.is_empty()) {
                    let at = world.random(0..bytes.len() as u64) as usize;
                    if self.chance(2) { bytes.truncate(at) } else { bytes[at] ^= 0x80 }
                }
            }
            DiskFault::StaleFiles => contents = stale,
        }
        volume.lock().restore(contents);
    }

    /// Starts the nodes in random order, often one of them late, and then repairs what an operator would repair.
    async fn start_all(&self, Plan { fault, has_late_node, is_long, .. }: Plan, victim: usize) -> Result<(), String> {
        let (world, mut order) = (self.world, self.shuffled_nodes());
        order.retain(|node| fault != DiskFault::Forgotten || *node != victim);
        for (turn, node) in order.iter().enumerate() {
            let is_late = has_late_node && turn + 1 == order.len();
            let delays_ms = match (is_late, is_long) {
                (true, true) => 90_000..360_000,
                (true, false) => 3000..8000,
                (false, _) => 0..100,
            };
            sleep(MS * world.random(delays_ms) as u32).await;
            world.start(*node).await;
        }
        if fault == DiskFault::Replaced {
            sleep(REPLACEMENT_TIME).await;
        }

        // A replacement is refused while a partition waits for the old disk.
        let is_refused = fault == DiskFault::Replaced && !world.knows(world.id_of(victim));
        if fault == DiskFault::Forgotten || is_refused {
            let is_old = |node: &&dcache_protocol::NodeRecord| world.index_of(node.id).is_none();
            let find =
                || self.metadata()?.nodes.values().find(is_old).filter(|old| old.state == NodeState::Down).cloned();
            self.until("the lost node is marked down", || find().is_some()).await?;
            let forget = Command::RemoveNode { node: find().expect("it was just found").id, loses: true };
            let other = order.iter().find(|node| **node != victim).expect("there are other nodes");
            world.process(*other).expect("it was started").propose(forget).await;

            if !is_refused {
                world.start(victim).await;
            }
        }
        if fault == DiskFault::Unreadable {
            sleep(Duration::from_secs(6)).await;
            world.nodes().for_each(|node| world.volume(node).lock().unreadable = None);
            sleep(MS * 2300).await;
            for node in world.nodes() {
                if world.process(node).and_then(|process| process.store.unreadable()).is_some() {
                    stop(world, node).await;
                    world.start(node).await;
                    sleep(MS * 500).await;
                }
            }
        }
        Ok(())
    }

    /// Makes a few random changes, and gives the replicas time to receive them.
    async fn change(&mut self) -> Result<(), String> {
        let (all, Invalidations { tags, prefixes, keys: by_key }) = (keys(), self.invalidations);
        for _ in 0..self.world.random(1..16) {
            let key = &all[self.world.random(0..all.len() as u64) as usize];
            match self.world.random(0..20) {
                0 if self.chance(2) => self.flush().await?,
                1 | 2 => {
                    self.request(&["DEL", key]).await?;
                    self.ledger.write(key, None, None);
                }
                3 | 4 if tags => {
                    let tag = self.pick(&["t0", "t1"]);
                    self.request(&["INVALIDATE", "TAG", tag]).await?;
                    self.ledger.revoke("INVALIDATE TAG", |_, own| own == Some(tag));
                }
                5 if prefixes => {
                    let prefix = &key[..5];
                    self.request(&["INVALIDATE", "PREFIX", prefix]).await?;
                    self.ledger.revoke("INVALIDATE PREFIX", |name, _| name.starts_with(prefix));
                }
                6 if prefixes && self.chance(4) => {
                    for _ in 0..40 {
                        self.request(&["INVALIDATE", "PREFIX", &format!("x{}:", self.world.next_value())]).await?;
                    }
                }
                7 if by_key => {
                    self.request(&["INVALIDATE", "KEY", key]).await?;
                    self.ledger.revoke("INVALIDATE KEY", |name, _| name == key);
                }
                _ => self.set(key).await?,
            }
        }
        sleep(MS * 100).await;
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), String> {
        self.request(&["FLUSHALL"]).await?;
        self.ledger.revoke("FLUSHALL", |_, _| true);
        // Leave some partitions empty, and keep enough keys for the later checks.
        for key in keys() {
            if self.chance(3) {
                self.set(&key).await?;
            }
        }
        Ok(())
    }

    async fn set(&mut self, key: &str) -> Result<(), String> {
        let (value, tag) = (self.world.next_value(), self.pick(&[None, Some("t0"), Some("t1")]));
        let (text, tag) = (value.to_string(), tag.filter(|_| self.invalidations.tags));
        let mut args = vec!["SET", key, &text];
        args.extend(tag.into_iter().flat_map(|tag| ["TAGS", "1", tag]));
        self.request(&args).await?;

        // An invalidation since an earlier read makes this a late fill. The next one answers the miss that shows it.
        if tag.is_some() && value_of(&self.request(&["GET", key]).await?).is_none() {
            self.ledger.write(key, None, None);
            self.request(&args).await?;
        }

        self.ledger.write(key, Some(value), tag);
        Ok(())
    }

    /// Waits until the files hold every change, if they are written periodically.
    async fn save(&mut self) {
        if self.is_periodic() {
            sleep(MS * 3500).await;
            self.ledger.save();
        }
    }

    async fn verify(&mut self) -> Result<(), String> {
        for key in keys() {
            let seen = self.read(&key).await?;
            self.ledger.check(&key, seen)?;
        }
        Ok(())
    }

    async fn read(&self, key: &str) -> Result<Option<u64>, String> {
        Ok(value_of(&self.request(&["GET", key]).await?))
    }

    /// Checks that a node that is cut off serves no value that has been invalidated.
    async fn check_isolated(&self, node: usize) -> Result<(), String> {
        for key in &keys() {
            let Some(process) = self.world.process(node) else { break };
            let reply = Connection::open(process).request(&["GET", key], MS * 5).await;
            let command = reply.as_deref().and_then(value_of).and_then(|value| self.ledger.revoked_by(value));
            if let Some(command) = command.filter(|command| command.starts_with("INVALIDATE")) {
                return Err(format!("{key} came back at the isolated node {node} after {command}"));
            }
        }
        Ok(())
    }

    /// Sends a request through random nodes until it succeeds.
    async fn request(&self, args: &[&str]) -> Result<String, String> {
        self.request_in(None, args).await
    }

    /// Like [`Scenario::request`], but selects `database` first.
    async fn request_in(&self, database: Option<&str>, args: &[&str]) -> Result<String, String> {
        let (until, mut reply) = (now() + TIMEOUT, None);
        while now() < until {
            let node = self.some_node();
            let Some(process) = self.world.process(node).filter(|_| Some(node) != self.absent) else { continue };
            let mut connection = Connection::open(process);
            if let Some(database) = database {
                connection.request(&["SELECT", database], TIMEOUT).await;
            }

            reply = connection.request(args, TIMEOUT).await;
            self.world.note(&format!("{args:?} at node {node}: {reply:?}"));
            if let Some(reply) = reply.take_if(|reply| !reply.starts_with('-')) {
                return Ok(reply);
            }
            sleep(MS * 200).await;
        }
        Err(format!("{args:?} keeps failing: {reply:?}"))
    }

    /// Waits until all nodes agree that every process is up and every replica is in sync.
    async fn until_healthy(&self) -> Result<(), String> {
        let is_healthy = || {
            let Some(metadata) = self.metadata() else { return false };
            let (registry, mut processes) =
                (metadata.registry(), self.world.nodes().map(|node| self.world.process(node)));
            let is_up = processes.all(|process| {
                process.is_some_and(|it| registry.is_alive(it.member()) && it.core.view().epoch() == metadata.epoch)
            });
            let mut table = metadata.table.iter();
            is_up && table.all(|config| config.primary.is_some() && config.in_sync.len() == 2) && may_wipe(self.world)
        };
        // A failover that is already being proposed shows only a moment later.
        loop {
            self.until("the cluster is healthy", is_healthy).await?;
            sleep(MS * 300).await;
            if is_healthy() {
                return Ok(());
            }
        }
    }

    async fn until(&self, what: &str, is_so: impl Fn() -> bool) -> Result<(), String> {
        let until = now() + TIMEOUT;
        while !is_so() {
            if now() >= until {
                return Err(format!(
                    "timed out waiting until {what}: {:?}",
                    self.metadata().map(|it| it.table.clone())
                ));
            }
            sleep(MS * 50).await;
        }
        Ok(())
    }

    /// Returns the newest metadata on any node.
    fn metadata(&self) -> Option<Arc<Metadata>> {
        let views = self.world.nodes().filter_map(|node| self.world.process(node)).map(|process| process.core.view());
        views.max_by_key(|view| view.epoch()).map(|view| view.metadata.clone())
    }

    fn is_periodic(&self) -> bool {
        policy(self.world.seed).every_ms().is_some()
    }

    /// Returns `true` in one of `cases` calls.
    fn chance(&self, cases: u64) -> bool {
        self.world.random(0..cases) == 0
    }

    fn pick<T: Copy>(&self, options: &[T]) -> T {
        options[self.world.random(0..options.len() as u64) as usize]
    }

    fn some_node(&self) -> usize {
        self.world.random(0..self.world.nodes().len() as u64) as usize
    }

    fn shuffled_nodes(&self) -> Vec<usize> {
        let mut nodes: Vec<usize> = self.world.nodes().collect();
        nodes.sort_by_cached_key(|_| self.world.random(0..1000));
        nodes
    }
}
