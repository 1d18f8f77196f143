//! Confirms the slot's position once the changes before it are invalidated durably.

use crate::postgres::{Feedback, Lsn, PgError};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Time by which the nodes have synced an invalidation to disk.
pub const SYNC_DELAY: Duration = Duration::from_secs(1);

/// Interval of the feedback. It also shows the server that the follower is alive.
const FEEDBACK_INTERVAL: Duration = Duration::from_millis(500);

/// The positions that are not confirmed yet, oldest first, each with the time at which it was reached.
#[derive(Default)]
pub struct Confirmations(RefCell<VecDeque<(Instant, Lsn)>>);

impl Confirmations {
    /// Records that all changes before `position` are invalidated.
    pub fn push(&self, position: Lsn) {
        let mut pending = self.0.borrow_mut();

        if pending.back().is_none_or(|(_, last)| *last < position) {
            pending.push_back((Instant::now(), position));
        }
    }

    /// Sends feedback until the connection fails.
    pub async fn send(&self, mut feedback: Feedback) -> Result<!, PgError> {
        let mut confirmed = Lsn::default();

        loop {
            while let Some((_, position)) = self.0.borrow_mut().pop_front_if(|(at, _)| at.elapsed() >= SYNC_DELAY) {
                confirmed = confirmed.max(position);
            }

            feedback.confirm(confirmed).await?;
            tokio::time::sleep(FEEDBACK_INTERVAL).await;
        }
    }
}
