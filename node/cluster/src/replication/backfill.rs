//! The backfill: sends the replicas the existing keys that have become replicated, while they stay in sync.
//!
//! ```text
//! requested ─► the replicas have applied that configuration ─► the keys are logged ─► the replicas have applied them ─► ended
//! ```
//!
//! A replica drops its outdated copies of these keys when it learns of the change, so the primary waits for that before it
//! logs any. It logs each key as if a client had rewritten it. When keys become unreplicated, the same steps run without
//! keys, so that no entry for them is left unapplied by the time they are replicated again.
//!
//! A learner may have outdated copies too. It therefore gets nothing during a backfill, and all members trim their logs at
//! its end, which forces the learner into a full sync. So does a primary that has failed meanwhile, and may have keys
//! that its successor lacks. Switchovers and moves wait for the end.

use super::{EffectBytes, Replica};
use crate::failover::{Change, Configuration};
use std::time::Duration;

/// Size of the uncommitted entries at which the backfill pauses.
const AHEAD_BYTES: u64 = 256 << 10;

/// The primary's progress in a backfill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backfill {
    /// Some replicas may not know of the request yet.
    Announcing,
    /// The scan continues at this cursor, or starts if it is `None`.
    Scanning(Option<u64>),
    /// All keys are in the log, up to this sequence number.
    Logged(u64),
}

/// The next chunk of keys that a backfill needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackfillChunk {
    /// The value of [`Configuration::backfill`].
    pub request: u64,
    /// The scan cursor, or `None` to start from the beginning.
    pub cursor: Option<u64>,
    term: u64,
}

impl Replica {
    /// Records that the store may have keys that the other replicas have never received.
    ///
    /// If another member is promoted before the backfill ends, this one is rebuilt, because that primary would ignore the
    /// deletion of these keys.
    pub fn note_surplus(&mut self) {
        self.has_surplus = true;
    }

    /// Returns the chunk that the caller should append to the log now, if any.
    pub fn backfill_chunk(&self) -> Option<BackfillChunk> {
        let Some(Backfill::Scanning(cursor)) = self.backfill else { return None };
        let has_room = self.log.bytes_between(self.commit, self.log.last().seq) < AHEAD_BYTES;

        let request = self.configuration.backfill.filter(|_| has_room)?;
        Some(BackfillChunk { request, cursor, term: self.configuration.term })
    }

    /// Records that `chunk` is in the log. `next` is the cursor of the following chunk, or `None` after the last.
    pub fn backfilled(&mut self, chunk: BackfillChunk, next: Option<u64>) {
        let is_current = (self.configuration.backfill, self.configuration.term) == (Some(chunk.request), chunk.term);
        if !is_current || self.backfill != Some(Backfill::Scanning(chunk.cursor)) {
            return;
        }

        self.backfill = Some(match next {
            Some(_) => Backfill::Scanning(next),
            None => Backfill::Logged(self.log.last().seq),
        });
    }

    /// Advances the backfill. Returns the change that ends it, once that is due.
    pub(super) fn advance_backfill(&mut self, now: Duration) -> Option<Change> {
        self.configuration.backfill?;

        // The empty entry moves the log past every learner's position, and exposes a silent replica.
        if self.backfill.is_none() {
            self.write(now, None, EffectBytes::new()).ok()?;
            self.backfill = Some(Backfill::Announcing);
        }

        let is_known = self.counted().all(|member| self.is_up_to_date(member));
        match self.backfill? {
            Backfill::Logged(end) => {
                let is_applied = self.commit >= end && self.counted().all(|member| self.applied_by(member) >= end);
                return is_applied.then_some(Change::EndBackfill);
            }
            _ if self.counted().next().is_none() => self.backfill = Some(Backfill::Logged(self.log.last().seq)),
            Backfill::Announcing if is_known => self.backfill = Some(Backfill::Scanning(None)),
            Backfill::Announcing | Backfill::Scanning(_) => {}
        }
        None
    }

    /// Follows the change from the configuration `old` to the current one.
    pub(super) fn follow_backfill(&mut self, old: &Configuration) {
        let Configuration { term, primary, backfill, .. } = self.configuration;
        if (term, backfill) != (old.term, old.backfill) {
            self.backfill = None;
        }

        if self.has_surplus && term != old.term && primary.is_some_and(|primary| primary != self.me) {
            self.note_incomplete();
        }

        if old.backfill.is_some() && backfill.is_none() {
            self.has_surplus = false;
            self.log.forget(self.commit.min(self.applied), 0);
        }
    }
}
