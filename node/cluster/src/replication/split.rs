//! Brings all members of a partition to the same position, and derives the state machines of its children from there.

use super::{Replica, ReplicaOutput};
use crate::failover::Member;
use std::time::Duration;

impl Replica {
    /// Stops serving until [`Replica::resume`], and has the replicas apply the committed entries without delay.
    pub fn pause(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        self.is_paused = true;
        self.flush(now, out);

        let peers: Vec<Member> = self.lags().map(|lag| lag.member).collect();
        for peer in peers {
            self.announce_commit(peer, now, out);
        }
    }

    /// Serves again after an attempt to split has failed.
    pub fn resume(&mut self) {
        self.is_paused = false;
    }

    /// Returns whether this primary has paused, and all members have applied its whole log.
    pub fn is_ready_to_split(&self) -> bool {
        self.is_paused && self.has_data() && self.is_primary_idle()
    }

    /// Returns the state machine of one child, which must then be given the child's configuration.
    ///
    /// Its log is empty and starts at the applied position. As after any change of term, a member whose position differs
    /// from the primary's needs a full sync.
    pub fn child(&self) -> Replica {
        let mut child = Replica::new(self.me, self.configuration.clone(), self.min_in_sync);
        child.configuration = self.configuration.clone();
        child.failure_timeout = self.failure_timeout;
        child.lease_end = self.lease_end;
        child.in_flight_bytes = self.in_flight_bytes;

        child.data = self.data;
        child.is_lossy = self.is_lossy;
        child.is_incomplete = self.is_incomplete;
        child.has_surplus = self.has_surplus;
        child.is_diverged = self.is_diverged;
        child.attempt = self.attempt;
        child.cut_term = self.cut_term;
        child.on_disk = self.on_disk;
        child.restart = self.restart;

        child.log.begin(self.applied());
        child.applied = child.log.last().seq;
        child.commit = self.commit.min(child.applied);
        child
    }
}
