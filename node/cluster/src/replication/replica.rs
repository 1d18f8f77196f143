//! The replica's side of replication: appends log entries, and loads chunks during a full sync.

use super::{Body, Entry, Position, Replica, ReplicaData, ReplicaOutput, broken};
use crate::failover::Configuration;
use crate::replication::EffectBytes;
use std::time::Duration;

impl Replica {
    pub(super) fn append(
        &mut self,
        previous: Position,
        entries: Vec<Entry>,
        commit: u64,
        term_start: u64,
        out: &mut Vec<ReplicaOutput>,
    ) -> Body {
        if self.data == ReplicaData::None {
            return self.behind_of(None);
        }

        let term = self.configuration.term;
        if self.cut_term != term {
            self.cut_term = term;
            // An entry is stale if it is from an older term and the new primary never had it.
            let is_stale = |position: Position| position.term < term && position.seq > term_start;
            if is_stale(self.log.last()) && !broken!(self, KeepsConflictingTail) {
                self.discard(term_start);
            }
            if is_stale(self.log.base()) && !broken!(self, KeepsConflictingTail) {
                self.clear(out);
                return self.behind_of(None);
            }
        }

        if self.log.position(previous.seq) != Some(previous)
            && !(broken!(self, KeepsConflictingTail) && previous.seq <= self.log.last().seq)
        {
            return self.behind_of(self.known());
        }

        let through = previous.seq + entries.len() as u64;
        for entry in entries {
            match self.log.position(entry.position.seq) {
                Some(held) if held == entry.position || broken!(self, KeepsConflictingTail) => continue,
                Some(_) => self.discard(entry.position.seq - 1),
                // The entry was already committed, applied and trimmed.
                None if entry.position.seq <= self.log.base().seq => continue,
                None => {}
            }
            self.log.push(entry);
        }
        self.log.groups.add(previous.seq, through);
        if broken!(self, CutsBeyondResend) {
            self.log.cut(through);
        }

        if std::mem::take(&mut self.awaits_sync) {
            // Invalidate the full sync requested earlier: it may still arrive, and would be older than the current
            // data.
            self.attempt += 1;
        }

        self.commit_through(commit.min(through), out);
        self.finish_sync();
        self.ack(through)
    }

    pub(super) fn ack(&self, seq: u64) -> Body {
        let config_version = Some(self.configuration.version);
        Body::Ack { seq, applied: self.applied, attempt: self.attempt, has_data: self.has_data(), config_version }
    }

    /// Reports this replica's configuration version to the primary, if the primary may be waiting for it.
    pub(super) fn ack_config_version(&mut self, now: Duration, out: &mut Vec<ReplicaOutput>) {
        let Configuration { term, primary, ref in_sync, ref moving, backfill, .. } = self.configuration;
        let is_awaited = moving.is_some() || backfill.is_some() || !in_sync.contains(&self.me);
        if let Some(primary) = primary
            && is_awaited
            && self.has_data()
            && !self.is_incomplete
            && self.cut_term == term
            && let Some(ack) = self.limit_response(now, self.ack(self.commit))
        {
            out.push(ReplicaOutput::Send(primary, self.message(ack)));
        }
    }

    /// Returns a position that the primary's log also contains unless it has been trimmed, or `None` if this replica
    /// has no data.
    fn known(&self) -> Option<Position> {
        let known = || self.log.position(self.commit).unwrap_or(self.log.base());
        (self.data != ReplicaData::None && !self.is_incomplete).then(known)
    }

    /// Discards the entries after sequence number `after`.
    fn discard(&mut self, after: u64) {
        self.discarded += self.log.last().seq.saturating_sub(after);
        self.log.cut(after);
        self.cut_on_disk(after);
    }

    pub(super) fn behind_of(&mut self, known: Option<Position>) -> Body {
        self.awaits_sync |= !matches!(self.data, ReplicaData::Some { .. });
        Body::Behind { known, attempt: self.attempt }
    }

    /// Advances the commit point to `seq` and applies the newly committed entries.
    fn commit_through(&mut self, seq: u64, out: &mut Vec<ReplicaOutput>) {
        self.commit = self.commit.max(seq);
        self.apply(self.commit, out);
        self.applied = self.applied.max(self.commit.min(self.log.last().seq));
    }

    pub(super) fn apply(&self, through: u64, out: &mut Vec<ReplicaOutput>) {
        let due: Vec<EffectBytes> = self.due(through).cloned().collect();
        if !due.is_empty() {
            out.push(ReplicaOutput::Apply(due));
        }
    }

    /// Loads one chunk of the primary's store. Only one sync runs at a time, so chunks from other attempts are ignored.
    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn load(
        &mut self,
        attempt: u64,
        index: u64,
        start: Position,
        as_of: u64,
        state: EffectBytes,
        end: Option<u64>,
        out: &mut Vec<ReplicaOutput>,
    ) -> Option<Body> {
        let is_old = attempt != self.attempt;
        if is_old && !(broken!(self, AcceptsOldAttempt) && index == 0) {
            return None;
        }

        let due = match self.data {
            ReplicaData::Some { next, .. } if !is_old => next,
            _ if self.awaits_sync || is_old => 0,
            _ => return None,
        };
        if index < due {
            return Some(Body::Loaded { attempt, index: due - 1 });
        }
        if index > due || (index > 0 && self.is_incomplete) {
            // A chunk was lost, reordered or only partly stored. Chunks are never resent, so restart the sync.
            return self.request_new_sync(out);
        }

        if index == 0 {
            self.clear(out);
            self.attempt = attempt;
            self.applied = start.seq;
            self.cut_term = self.configuration.term;
            self.log.begin(start);
        }

        if as_of < self.applied && !broken!(self, LoadsOldChunk) {
            // The store has applied writes newer than this chunk. Loading it would restore old values, so restart.
            return self.request_new_sync(out);
        }

        out.push(ReplicaOutput::Load(state));
        self.data = ReplicaData::Some { next: index + 1, end };
        self.finish_sync();
        Some(if self.has_data() { self.ack(self.log.last().seq) } else { Body::Loaded { attempt, index } })
    }

    /// Completes the sync once the log is applied up to the last write that any chunk may contain.
    fn finish_sync(&mut self) {
        if let ReplicaData::Some { end: Some(end), .. } = self.data
            && (self.applied >= end || broken!(self, WholeBeforeEnd))
        {
            self.data = ReplicaData::All;
            self.attempt += 1;
        }
    }

    /// Abandons the requested or running sync, if any, and returns the request for a new one.
    pub(super) fn request_new_sync(&mut self, out: &mut Vec<ReplicaOutput>) -> Option<Body> {
        match self.data {
            ReplicaData::Some { .. } => self.clear(out),
            _ if self.awaits_sync => self.attempt += 1,
            _ => return None,
        }
        Some(self.behind_of(self.known()))
    }
}
