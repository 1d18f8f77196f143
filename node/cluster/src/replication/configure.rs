//! Applies a committed configuration, including a change of term or generation.

use super::{Position, Replica, ReplicaData, ReplicaOutput, Restart, broken};
use crate::failover::{Configuration, Member};
use std::time::Duration;

impl Replica {
    /// Applies the committed configuration `new`. `learners` are the live members of the replica set that are not in
    /// sync.
    pub fn configure(
        &mut self,
        now: Duration,
        new: &Configuration,
        learners: Vec<Member>,
        out: &mut Vec<ReplicaOutput>,
    ) {
        if new.version < self.configuration.version {
            return;
        }

        self.learners = if new.backfill.is_none() { learners } else { Vec::new() };
        let is_newer = new.version > self.configuration.version;
        if is_newer {
            self.adopt(new, out);
        }

        if self.is_primary() {
            self.begin_alone();
            self.keep_peers(now);
            self.advance();
            if self.configuration.moving.is_some() || !self.configuration.departed.is_empty() {
                self.propose_next(now, out);
            }
        } else if is_newer {
            self.ack_config_version(now, out);
        }
    }

    fn adopt(&mut self, new: &Configuration, out: &mut Vec<ReplicaOutput>) {
        debug_assert!(new.version > self.configuration.version, "configuration versions only increase");

        let old = std::mem::replace(&mut self.configuration, new.clone());
        self.pending = None;
        self.parked = None;
        self.draining = None;
        self.proposed_at = None;
        self.keep_carry(new.version > old.version + 1);

        if new.generation != old.generation {
            self.clear(out);
            self.commit = 0;
            // A member that is already in sync when it first sees a generation must be its initial member, even if it
            // is no longer the primary. Its empty store is therefore complete.
            self.data =
                if self.configuration.in_sync.contains(&self.me) { ReplicaData::All } else { ReplicaData::None };
        }

        let is_departed = new.departed.contains(&self.me);
        if self.is_diverged && !is_departed {
            self.clear(out);
        }

        self.follow_backfill(&old);
        if new.term == old.term {
            return;
        }

        self.peers.clear();
        self.dirty.clear();
        self.withheld = None;
        if matches!(self.data, ReplicaData::Some { .. }) {
            // The chunks may contain effects that the new primary never received.
            if broken!(self, ServesHalfInNewTerm) {
                self.data = ReplicaData::All;
            } else {
                self.clear(out);
            }
        }

        // A sync requested from the previous primary is obsolete.
        self.attempt += 1;
        self.awaits_sync = false;

        if self.is_primary() {
            // Entries not known to be committed may still have been acknowledged, so apply all of them.
            self.apply(u64::MAX, out);
            self.applied = self.log.last().seq;
            self.term_start = self.applied;
            self.sent_through = self.applied;
        } else if self.applied > self.commit && !self.configuration.in_sync.contains(&self.me) && old.version > 0 {
            // The store contains writes that the others may never receive. An in-sync member keeps its store, because
            // it may become primary again. A departed member keeps it, because the new primary may have crashed.
            match is_departed {
                true => self.is_diverged = true,
                false => self.clear(out),
            }
        }
    }

    /// Makes a lossy primary's store authoritative once it is the only in-sync member. The log restarts at a position
    /// that no other replica has, which forces them into a full sync.
    pub(super) fn begin_alone(&mut self) {
        let is_alone = self.configuration.up_to_date().eq([&self.me]) && self.pending.is_none();
        if !self.must_be_alone() || !is_alone || !self.is_primary() || !self.has_data() {
            return;
        }

        let restart = if self.is_incomplete { Restart::AfterLoss } else { Restart::AfterEvictions };
        self.restart = self.restart.max(Some(restart));
        self.is_incomplete = false;
        self.has_surplus = false;
        if broken!(self, LossyResumesFromLog) {
            self.is_lossy = false;
            return;
        }

        let seq = self.log.last().seq + 1;
        self.log.begin(Position { term: self.configuration.term, seq });
        self.applied = seq;
        self.commit = seq;
        self.term_start = seq;
        self.is_lossy = false;
        self.sent_through = seq;

        for peer in &mut self.peers {
            peer.lose();
        }
    }
}
