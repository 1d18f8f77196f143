//! Invalidates `all` of every table after changes may have been missed.
//!
//! The missed changes are unknown, so a reset is complete only after every transaction that was open at its start has
//! ended, and every standby has replayed them. The stream continues meanwhile. If that takes long, `all` is also
//! invalidated early, so that one long transaction or one absent standby does not keep every value stale.

use super::confirmations::SYNC_DELAY;
use super::progress::Concern;
use super::pump::invalidate_tables;
use super::visibility::Visibility;
use super::{Follower, slot};
use crate::postgres::Lsn;
use dcache_app::error::{CliError, Result};
use dcache_protocol::source::{CompletedReset, SourceIdentity, SourceRecord};
use std::time::{Duration, Instant};

/// Time after which an incomplete reset invalidates `all` early.
const EARLY_DELAY: Duration = Duration::from_secs(1);

/// The reason that the metadata records for a standby. Its details would be of little use in an event.
const ABSENT_STANDBY: &str = "a standby was unreachable, has restarted or is new";

pub struct Resets<'a> {
    follower: &'a Follower,
    identity: &'a SourceIdentity,
    current: Option<Reset>,
    /// The newest revision that has been taken up.
    revision: u64,
}

#[derive(Default)]
struct Reset {
    /// The result of [`Visibility::horizon`], once it has been read.
    horizon: Option<u64>,
    /// The time of the early invalidation, unless it is done or unnecessary.
    early_at: Option<Instant>,
    /// Whether the metadata has recorded this reset for an absent standby.
    covers_absence: bool,
    /// The time of the final invalidation, and the standbys as of then.
    done: Option<(Instant, String)>,
}

impl<'a> Resets<'a> {
    /// Takes up the pending reset, or begins one if something has changed. The caller must be using the slot.
    pub async fn resume(
        follower: &'a Follower,
        identity: &'a SourceIdentity,
        visibility: &mut Visibility<'_>,
    ) -> Result<Resets<'a>> {
        let mut resets = Resets { follower, identity, current: None, revision: 0 };
        visibility.await_replicas(Lsn::default()).await;

        match slot::record(follower).await?.filter(|record| record.identity == *identity) {
            None => resets.begin("the publication, the tables, the templates or the set-up have changed").await?,
            Some(record) if record.pending_reset.is_some() => resets.observe(&record),
            Some(_) if visibility.absence().is_some() => resets.cover_absence(visibility).await?,
            Some(record) if record.standbys != visibility.standbys() => resets.begin(ABSENT_STANDBY).await?,
            Some(_) => {}
        }
        Ok(resets)
    }

    /// Returns whether a reset is in progress.
    pub fn is_pending(&self) -> bool {
        self.current.is_some()
    }

    /// Takes up a reset in `record`, which another follower may have begun.
    pub fn observe(&mut self, record: &SourceRecord) {
        if record.pending_reset.is_some() && record.revision > self.revision {
            self.revision = record.revision;
            self.current = Some(Reset { early_at: Some(Instant::now() + EARLY_DELAY), ..Reset::default() });
        }
    }

    /// Records a reset if a standby is absent. Call this before the slot confirms a change that did not wait for it.
    pub async fn cover_absence(&mut self, visibility: &Visibility<'_>) -> Result<()> {
        if visibility.absence().is_none()
            || self.current.as_ref().is_some_and(|reset| reset.covers_absence && reset.done.is_none())
        {
            return Ok(());
        }

        // Until the standby returns, an early invalidation would only be filled from it again.
        let early_at = self.current.as_ref().and_then(|reset| reset.early_at);
        self.begin(ABSENT_STANDBY).await?;

        self.current = Some(Reset { early_at, covers_absence: true, ..Reset::default() });
        Ok(())
    }

    async fn begin(&mut self, reason: &str) -> Result<()> {
        let record = slot::begin_reset(self.follower, self.identity, reason).await?;
        if record.pending_reset.is_none() || record.revision <= self.revision {
            return Err(CliError::failed("the node has not applied the reset yet"));
        }

        self.observe(&record);
        Ok(())
    }

    /// Takes the next step of the reset, if that is possible now.
    pub async fn advance(&mut self, visibility: &mut Visibility<'_>) -> Result<()> {
        let Follower { source, control, progress, .. } = self.follower;
        let Some(reset) = &mut self.current else { return Ok(()) };

        // The reset stays pending until a power failure can no longer undo its invalidation.
        let Some((done_at, standbys)) = &reset.done else {
            return reset.invalidate_if_due(self.follower, visibility).await;
        };
        if done_at.elapsed() < SYNC_DELAY {
            return Ok(());
        }

        let completed = CompletedReset { revision: self.revision, standbys: standbys.clone() };
        control.end_source_reset(&source.name, &completed).await?;

        self.current = None;
        progress.log("invalidated all values");
        Ok(())
    }
}

impl Reset {
    async fn invalidate_if_due(&mut self, follower: &Follower, visibility: &mut Visibility<'_>) -> Result<()> {
        let horizon = match self.horizon {
            Some(horizon) => horizon,
            None => *self.horizon.insert(visibility.horizon().await?),
        };
        let is_final = visibility.has_passed(horizon).await? && visibility.absence().is_none();

        if is_final || self.early_at.take_if(|at| Instant::now() >= *at).is_some() {
            let position = visibility.position().await?;
            visibility.await_replicas(position).await;
            invalidate_tables(follower, 0..follower.source.tables.len()).await?;
        }

        // The wait may have found a standby absent.
        if is_final && visibility.absence().is_none() {
            self.done = Some((Instant::now(), visibility.standbys()));
        }

        let is_overdue = self.done.is_none() && self.early_at.is_none();
        let open = is_overdue.then_some("a reset waits for the transactions that were open at its start");

        follower.progress.set_concern(Concern::Reset, visibility.absence().or(open).map(String::from));
        Ok(())
    }
}
