//! Episodes in which saved keys must survive an event that does not concern them.

use super::{Outage, Scenario, keys, value_of};
use crate::net::MS;
use dcache_protocol::{PartitionId, slot_of};
use std::collections::BTreeSet;
use tokio::time::sleep;

/// The database that is flushed. The ledger's keys are in database 0.
const FLUSHED: Option<&str> = Some("1");

impl Scenario<'_> {
    /// Flushes a database with saved keys, often while one node is absent, and then kills all nodes.
    pub(super) async fn kill_after_database_flush(&mut self) -> Result<(), String> {
        for key in keys() {
            self.request_in(FLUSHED, &["SET", &key, "1"]).await?;
            self.set(&key).await?;
        }
        self.save().await;

        if self.chance(2) {
            let node = self.some_node();
            self.world.crash(node);
            self.absent = Some(node);
        }
        self.request_in(FLUSHED, &["FLUSHDB"]).await?;
        self.absent = None;

        self.crash_all().await;
        self.until_healthy().await?;
        for key in keys() {
            if value_of(&self.request_in(FLUSHED, &["GET", &key]).await?).is_some() {
                return Err(format!("{key} came back after FLUSHDB"));
            }
        }
        Ok(())
    }

    /// Lets other programs fill all disks for a while, and then kills all nodes.
    pub(super) async fn full_disks(&mut self) -> Result<(), String> {
        let world = self.world;
        let set_space = |space| world.nodes().for_each(|node| world.volume(node).lock().space = space);
        self.save().await;

        set_space(Some((0, 1 << 30)));
        self.change().await?;
        sleep(MS * 12_000).await;

        set_space(None);
        self.crash_all().await;
        Ok(())
    }

    /// Restarts all nodes gracefully, writes to a few partitions, and then kills all nodes. The others lose nothing.
    pub(super) async fn kill_after_restart(&mut self) -> Result<(), String> {
        self.change().await?;
        self.go_down(self.pick(&[Outage::StopInTurn, Outage::StopTogether])).await;
        self.ledger.save();
        for node in self.shuffled_nodes() {
            self.world.start(node).await;
        }
        self.until_healthy().await?;

        let count = self.metadata().ok_or("no node is running")?.partitions;
        let partition_of = |key: &str| PartitionId::of(slot_of(key.as_bytes()), count);
        let all = keys();

        // The files must also outlive a recovery from them.
        for _ in 0..2 {
            let mut written = BTreeSet::new();
            for _ in 0..self.world.random(0..3) {
                let key = &all[self.world.random(0..all.len() as u64) as usize];
                self.set(key).await?;
                written.insert(partition_of(key));
            }

            if self.chance(3) {
                self.restart_one().await?;
            }

            self.go_down(self.pick(&[Outage::Kill, Outage::PowerLoss])).await;
            self.ledger.permit_incomplete_recovery_of(self.is_periodic(), |key| written.contains(&partition_of(key)));
            for node in self.shuffled_nodes() {
                self.world.start(node).await;
            }

            self.until_healthy().await?;
            self.verify().await?;
        }
        Ok(())
    }

    /// Kills one node, and waits until it has synced its replicas again and has had time to save them.
    async fn restart_one(&self) -> Result<(), String> {
        let node = self.some_node();
        self.world.crash(node);
        self.world.start(node).await;

        self.until_healthy().await?;
        sleep(MS * 1500).await;
        Ok(())
    }

    async fn crash_all(&mut self) {
        self.go_down(self.pick(&[Outage::Kill, Outage::PowerLoss])).await;
        self.ledger.permit_incomplete_recovery(self.is_periodic());

        for node in self.shuffled_nodes() {
            self.world.start(node).await;
        }
    }
}
