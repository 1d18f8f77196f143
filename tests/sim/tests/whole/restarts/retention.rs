//! Episodes in which saved keys must survive an event that does not concern them.

use super::{Outage, Scenario, keys, value_of};
use crate::net::MS;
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

    async fn crash_all(&mut self) {
        self.go_down(self.pick(&[Outage::Kill, Outage::PowerLoss])).await;
        self.ledger.permit_incomplete_recovery(self.is_periodic());

        for node in self.shuffled_nodes() {
            self.world.start(node).await;
        }
    }
}
