//! Makes acknowledgements and commits wait for a node's write log.
//!
//! The caller reports how much of the partition is [on disk](OnDisk). A replica acknowledges no more than that, and a
//! primary commits no more. A committed entry is therefore on the disk of every in-sync member, and a learner is admitted
//! only once its data is on disk.

use super::{Body, Message, Replica, ReplicaOutput};
use std::time::Duration;

/// Time for which a replica whose disk makes no progress keeps responding. It is then dropped like a silent one.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// The part of a partition that a node would recover from its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnDisk {
    /// Nothing waits for the disk.
    #[default]
    Unlimited,
    /// The entries up to this sequence number.
    Through(u64),
    /// Not even the store.
    Nothing,
}

/// The reason why a log does not continue where it ended, in order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Restart {
    /// A primary has made the keys that it evicted as a replica count as deleted.
    AfterEvictions,
    /// The store was cleared, or lacks keys that must not be evicted.
    AfterLoss,
}

/// An acknowledgement that waits for the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct WithheldAck {
    seq: u64,
    since: Duration,
}

impl Replica {
    /// Returns the value that was last passed to [`Replica::set_on_disk`], less the entries that have been discarded since.
    #[inline]
    pub fn on_disk(&self) -> OnDisk {
        self.on_disk
    }

    /// Returns the reason why the log has restarted since the previous call, if it has.
    pub fn take_restart(&mut self) -> Option<Restart> {
        self.restart.take()
    }

    /// Keeps a primary from committing the entry `seq` until the next [`Replica::set_on_disk`].
    pub fn await_disk(&mut self, seq: u64) {
        debug_assert!(self.is_primary(), "a replica waits for its disk at all times");

        if self.on_disk == OnDisk::Unlimited {
            self.on_disk = OnDisk::Through(seq - 1);
        }
    }

    /// Reports the progress of the disk, and commits or acknowledges the entries that have waited for it.
    pub fn set_on_disk(&mut self, now: Duration, on_disk: OnDisk, out: &mut Vec<ReplicaOutput>) {
        if std::mem::replace(&mut self.on_disk, on_disk) == on_disk {
            return;
        }

        if !self.is_primary() {
            return self.release_ack(now, out);
        }

        self.advance();
        if self.parked.is_some() || self.configuration.moving.is_some() {
            self.propose_next(now, out);
        }
    }

    /// Returns the highest sequence number that a primary may commit.
    #[inline]
    pub(super) fn commit_limit(&self) -> u64 {
        match self.on_disk {
            OnDisk::Unlimited => u64::MAX,
            OnDisk::Through(seq) => seq,
            OnDisk::Nothing => 0,
        }
    }

    /// Returns the response that may be sent in place of `response`, if any.
    #[inline]
    pub(super) fn limit_response(&mut self, now: Duration, response: Body) -> Option<Body> {
        match (&response, self.on_disk) {
            (_, OnDisk::Unlimited) => Some(response),
            (Body::Ack { seq, has_data: true, .. }, _) => self.limit_ack(now, *seq),
            // The primary takes this position for an acknowledgement. It asks again.
            (Body::Behind { known: Some(known), .. }, OnDisk::Through(limit)) if known.seq > limit => None,
            _ => Some(response),
        }
    }

    fn limit_ack(&mut self, now: Duration, seq: u64) -> Option<Body> {
        if self.on_disk != OnDisk::Nothing && seq <= self.commit_limit() {
            return Some(self.ack(seq));
        }

        let withheld = self.withheld.get_or_insert(WithheldAck { seq, since: now });
        withheld.seq = withheld.seq.max(seq);

        let is_patient = now.saturating_sub(withheld.since) < DISK_TIMEOUT;
        match self.on_disk {
            OnDisk::Through(limit) if is_patient => Some(self.ack(limit)),
            _ => None,
        }
    }

    fn release_ack(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        let is_usable = self.has_data() && !self.is_incomplete && !self.is_diverged;
        let withheld = self.withheld.take().filter(|_| is_usable);
        let Some((withheld, primary)) = withheld.zip(self.configuration.primary) else { return };
        let Some(ack) = self.limit_ack(now, withheld.seq) else { return };

        // This one supersedes an acknowledgement from the same step.
        out.pop_if(|last| matches!(last, ReplicaOutput::Send(_, Message { body: Body::Ack { .. }, .. })));
        out.push(ReplicaOutput::Send(primary, self.message(ack)));
    }

    /// Forgets that the entries after `seq` are on disk, because the log has lost them.
    pub(super) fn cut_on_disk(&mut self, seq: u64) {
        self.withheld = None;
        if let OnDisk::Through(limit) = &mut self.on_disk {
            *limit = seq.min(*limit);
        }
    }

    /// Forgets that anything is on disk, because the store has been cleared.
    pub(super) fn clear_on_disk(&mut self) {
        self.restart = Some(Restart::AfterLoss);
        self.withheld = None;
        if self.on_disk != OnDisk::Unlimited {
            self.on_disk = OnDisk::Nothing;
        }
    }
}
