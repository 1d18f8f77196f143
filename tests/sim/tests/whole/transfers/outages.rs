//! The transfers scenario with a write log: outages of all nodes, after which every check must still pass.
//!
//! | namespace | faults | nodes that return |
//! |---|---|---|
//! | strong | crashes and power failures of one node or of all | all, or all but one if each partition has another in sync |
//! | eventual | crashes of all processes | all |
//!
//! An outage may strike again during the recovery, and a disk may fail shortly before it.

use super::{STUCK_TIMEOUT, Scenario, wait_until};
use crate::audit::Group;
use crate::net::{MS, now};
use crate::persistence::request_checkpoints;
use crate::world::{self, Layout, Setting};
use dcache_cluster::disk_recovery::RECOVERY_DELAY;
use dcache_protocol::{Consistency, NamespaceSpec, Persist};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The name under which outages are counted.
pub const OUTAGES: &str = "outages";

/// Chooses the cluster. `strong` is the namespace of strong runs.
pub fn layout(seed: u64, setting: Setting, strong: NamespaceSpec) -> Layout {
    let is_strong = setting.transfers == Some(Consistency::Strong);
    let default = NamespaceSpec { persist: Some(Persist::Log), ..NamespaceSpec::default_namespace() };

    // Without replicas, an eventual request across nodes has no anchor.
    let replicas = [1, 1, 1, 2, u8::from(!is_strong)][(seed / 2 % 5) as usize];
    let namespaces = if is_strong { vec![default, strong] } else { vec![default] };

    Layout { nodes: 4, founders: 4, partitions: 8, replicas, rebuild_after_ms: 300_000, namespaces }
}

impl Scenario {
    /// Returns whether reads of a group are checked. An eventual outage can tear what a failover can tear, and can
    /// undo a write that was read before it was acknowledged.
    pub(super) fn is_checked(&self, group: Group) -> bool {
        let is_eventual_log = self.world.setting.has_write_log && !self.is_strong;
        !is_eventual_log || (group != Group::Mirrors && self.is_healed.get())
    }

    pub(super) fn is_running(&self) -> bool {
        self.world.nodes().all(|node| self.world.process(node).is_some())
    }

    pub(super) async fn inject_fault_with_log(&self) -> Result<(), String> {
        let world = &self.world;
        request_checkpoints(world);

        match world.random(0..6) {
            0 | 1 if self.is_strong => self.inject_fault(true).await,
            2 if self.is_strong => self.fail_disk().await,
            _ => {}
        }
        if world.random(0..3) == 0 {
            return Ok(());
        }

        let mut ahead = self.stop_all().await;
        while world.random(0..3) == 0 {
            self.start_all_but(None).await;
            self.await_recovery().await;
            ahead = self.stop_all().await;
        }
        self.restart(ahead).await
    }

    /// Makes one node's disk fail, and sometimes repairs it.
    async fn fail_disk(&self) {
        let world = &self.world;
        let node = world.random(0..world.nodes().len() as u64) as usize;
        world.note(&format!("the disk of node {node} fails"));
        world.volume(node).lock().changes_left = Some(world.random(0..10));

        let longest_ms = self.pick(&[100, 100, 3000]);
        self.is_quiet.set(longest_ms > 100);
        sleep(MS * world.random(0..longest_ms) as u32).await;

        world.volume(node).lock().changes_left = None;
        self.is_quiet.set(false);
        sleep(MS * world.random(0..300) as u32).await;
    }

    /// Ends all processes, often in the middle of a commit. Returns the node whose log may be ahead of the others, if any.
    async fn stop_all(&self) -> Option<usize> {
        let world = &self.world;
        if self.pick(&[false, true]) {
            let (observer, coordinator) = oneshot::channel();
            world.on_commit.set(Some(observer));
            let _ = timeout(MS * 100, coordinator).await;
            sleep(MS * world.random(0..12) as u32).await;
        }

        // The disks then differ more than they would by chance.
        let ahead = self.pick(&[false, false, true]).then(|| world.random(0..world.nodes().len() as u64) as usize);
        if let Some(ahead) = ahead {
            let lasts = MS * world.random(1..40) as u32;
            match self.is_strong && self.pick(&[false, true]) {
                true => world.only_disk.set(Some(ahead)),
                false => world::cut(world, |from, _| from == ahead, lasts),
            }
            sleep(lasts).await;
        }

        let loses_power = self.is_strong && self.pick(&[false, true, true]);
        for node in world.nodes() {
            if loses_power { world.lose_power(node) } else { world.crash(node) }
        }

        world.only_disk.set(None);
        world.count_success(OUTAGES.into());
        self.is_quiet.set(true);
        sleep(MS * world.random(1..300) as u32).await;
        ahead
    }

    async fn start_all_but(&self, absent: Option<usize>) {
        let world = &self.world;
        let first = world.random(0..world.nodes().len() as u64) as usize;
        let order = world.nodes().map(|offset| (first + offset) % world.nodes().len());

        for node in order.filter(|node| Some(*node) != absent) {
            world.start(node).await;
            sleep(MS * self.pick(&[0, 0, 0, 20, 2500])).await;
        }
    }

    /// Waits until some moment of the recovery, or shortly after it.
    async fn await_recovery(&self) {
        let world = &self.world;
        let is_loading = || world.metadata().table.iter().any(|config| config.disk_recovery.is_some());

        match self.pick(&[false, true]) {
            true => _ = wait_until(Duration::from_secs(5), is_loading).await,
            false => _ = wait_until(Duration::from_secs(5), || self.is_served()).await,
        }
        sleep(MS * world.random(0..250) as u32).await;
    }

    /// Returns whether a running process is the primary of every partition.
    fn is_served(&self) -> bool {
        let world = &self.world;
        let running: Vec<_> = world.nodes().filter_map(|node| Some(world.process(node)?.member())).collect();
        let metadata = world.metadata();

        metadata.is_formed() && metadata.table.iter().all(|it| it.primary.is_some_and(|it| running.contains(&it)))
    }

    /// Starts the nodes. One of them may return only after the others have recovered without its disk. The
    /// node whose log may be `ahead` returns last.
    async fn restart(&self, ahead: Option<usize>) -> Result<(), String> {
        let world = &self.world;
        let late = ahead.unwrap_or_else(|| world.random(0..world.nodes().len() as u64) as usize);
        let odds = if ahead.is_some() { 2 } else { 12 };
        let is_lost = self.is_strong && world.layout.replicas > 0 && world.random(0..odds) == 0;
        let is_late = is_lost || ahead.is_some();

        if is_lost {
            self.absent_until.set(Duration::MAX);
        }
        self.start_all_but(is_late.then_some(late)).await;
        if is_late {
            sleep(Duration::from_secs(5)).await;
            if is_lost && self.has_others_in_sync(late) {
                wait_until(RECOVERY_DELAY + STUCK_TIMEOUT, || self.is_served()).await;
            }
            world.start(late).await;
            self.absent_until.set(self.absent_until.get().min(now()));
        }

        if !wait_until(STUCK_TIMEOUT, || self.is_served()).await {
            return Err(format!("the cluster did not recover from an outage: {:?}", world.metadata().table));
        }

        self.is_quiet.set(false);
        sleep(MS * world.random(0..600) as u32).await;
        Ok(())
    }

    /// Returns whether every partition has all acknowledged writes on a node other than `node`.
    fn has_others_in_sync(&self, node: usize) -> bool {
        let id = self.world.id_of(node);
        let metadata = self.world.metadata();

        metadata.is_formed() && metadata.table.iter().all(|config| config.up_to_date().any(|member| member.node != id))
    }
}

#[cfg(feature = "sweeps")]
mod sweep;
