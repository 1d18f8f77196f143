//! Client requests on the primary: whether it may serve, and which commit each reply must wait for.

use super::{EffectBytes, Entry, Position, Refusal, Replica, broken};
use std::time::Duration;

impl Replica {
    #[inline]
    fn refusal(&self, now: Duration) -> Option<Refusal> {
        if !self.is_primary() || !self.has_data() {
            return Some(Refusal::NotPrimary);
        }
        if now >= self.lease_end && !broken!(self, ReadsWithoutLease) {
            return Some(Refusal::NoLease);
        }
        if self.must_be_alone() {
            return Some(Refusal::AloneFirst);
        }

        let is_parked = self.parked.is_some() && !broken!(self, TransferWithoutParking);
        (is_parked || self.is_paused).then_some(Refusal::Parked)
    }

    /// Returns whether this replica can serve clients at `now`. At most one holder of a partition serves at any time.
    pub fn serves(&self, now: Duration) -> bool {
        self.refusal(now).is_none()
    }

    /// Appends a write's effect to the log and returns its sequence number. The reply may be sent once that number is
    /// committed.
    ///
    /// The write must already be in the store, or be applied before any other. `key` is the hash of the written key, so
    /// that reads of it wait for the commit too. If it is `None`, reads do not wait.
    pub fn write(&mut self, now: Duration, key: Option<u64>, effect: EffectBytes) -> Result<u64, Refusal> {
        if let Some(refusal) = self.refusal(now) {
            return Err(refusal);
        }
        if self.configuration.in_sync.len() < self.min_in_sync {
            return Err(Refusal::TooFewInSync);
        }

        debug_assert_eq!(self.applied, self.log.last().seq, "a primary has applied its whole log");

        let seq = self.log.last().seq + 1;
        self.log.push(Entry { position: Position { term: self.configuration.term, seq }, effect });
        self.applied = seq;

        if let Some(key) = key {
            self.dirty.note(key, seq, self.commit);
        }
        Ok(seq)
    }

    /// Returns the sequence number that must be committed before a read of `key` is answered. If it is at most
    /// [`Replica::commit`], the reply can be sent immediately.
    pub fn read(&self, now: Duration, key: u64) -> Result<u64, Refusal> {
        if let Some(refusal) = self.refusal(now) {
            return Err(refusal);
        }
        if broken!(self, ReadsUncommitted) {
            return Ok(0);
        }
        Ok(self.dirty.seq(key).max(self.term_start))
    }

    /// Returns the sequence number whose commit proves that earlier reads were up to date, without relying on clocks.
    ///
    /// If every in-sync member acknowledges an entry that was first sent after the read, none of them had been promoted
    /// at the time of the read. An unsent entry is used if there is one; otherwise a no-op is appended. If the result
    /// is at most [`Replica::commit`], no other member could have been promoted.
    pub fn confirm(&mut self, now: Duration) -> Result<u64, Refusal> {
        if let Some(refusal) = self.refusal(now) {
            return Err(refusal);
        }

        let last = self.log.last().seq;
        if self.counted().next().is_none() || last > self.sent_through {
            return Ok(last);
        }

        debug_assert_eq!(self.applied, last, "a primary has applied its whole log");
        self.log.push(Entry {
            position: Position { term: self.configuration.term, seq: last + 1 },
            effect: EffectBytes::new(),
        });
        self.applied = last + 1;
        Ok(last + 1)
    }

    /// Returns the sequence number up to which client replies held back during `term` may be sent. Returns `None` if
    /// they must never be sent, in which case the outcome of their requests is unknown.
    pub fn watermark(&self, now: Duration, term: u64) -> Option<u64> {
        if self.configuration.term != term
            || !self.is_primary()
            || (now >= self.lease_end && !broken!(self, ReadsWithoutLease))
        {
            return None;
        }
        Some(if broken!(self, AckBeforeAll) { self.log.last().seq } else { self.commit })
    }
}
