//! Pauses the primary so that an in-sync member can be promoted without losing a write.

use super::{Replica, ReplicaOutput};
use crate::failover::Member;
use std::time::Duration;

impl Replica {
    /// Pauses serving until the next configuration, so that `successor` can become primary once all entries are
    /// committed. Returns whether the primary is paused.
    pub fn park(&mut self, now: Duration, successor: Member) -> bool {
        if self.configuration.backfill.is_some() {
            return false;
        }

        if self.drains_first && self.serves(now) {
            self.draining = Some(successor);
            return false;
        }
        self.park_now(now, successor)
    }

    /// Makes every switchover wait for [`Replica::drained`], so that the caller can finish its transactions.
    pub fn drain_before_parking(&mut self) {
        self.drains_first = true;
    }

    /// Returns whether a switchover is waiting for [`Replica::drained`].
    pub fn is_draining(&self) -> bool {
        self.draining.is_some()
    }

    /// Continues a switchover once no transaction uses the partition.
    pub fn drained(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        if self.draining.take().is_some_and(|successor| self.park_now(now, successor)) {
            self.tick(now, out);
        }
    }

    fn park_now(&mut self, now: Duration, successor: Member) -> bool {
        let may = self.serves(now) && self.pending.is_none() && self.configuration.in_sync.contains(&successor);
        if may && successor != self.me {
            self.parked = Some(successor);
            self.proposed_at = None;
        }
        self.parked.is_some()
    }
}
