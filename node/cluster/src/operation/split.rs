//! Decides when the leader starts and abandons attempts to split the partitions.
//!
//! Clients wait during an attempt, so it has a short timeout. A long script or a slow node then delays the split without
//! making the cluster unavailable.

use crate::metadata::{Metadata, OperationStep, PendingSplit};
use dcache_protocol::Epoch;
use dcache_protocol::operation::{Operation, OperationState};
use std::time::Duration;

/// Timeout of the first attempt, at the default failure timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Number of times that the timeout doubles. It stays well below the time for which gateways hold requests.
const TIMEOUT_DOUBLINGS_MAX: u32 = 2;

/// Delay before an attempt, which doubles with each failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const DELAY_DOUBLINGS_MAX: u32 = 4;

/// The leader's record of its attempts.
#[derive(Debug, Default)]
pub(super) struct SplitAttempts {
    /// The attempt in progress, and the time at which it was first seen.
    current: Option<(Epoch, Duration)>,
    failures: u32,
    not_before: Duration,
}

impl SplitAttempts {
    /// Returns the step to propose now, if any.
    pub fn step(&mut self, now: Duration, metadata: &Metadata, operation: &Operation) -> Option<OperationStep> {
        if let Some(pending) = &metadata.pending_split {
            return self.check_timeout(now, metadata, pending);
        }

        if self.current.take().is_some() {
            self.failures += 1;
            self.not_before = now + RETRY_DELAY * (1 << self.failures.min(DELAY_DOUBLINGS_MAX));
        }
        if operation.state != OperationState::Running {
            return None;
        }

        match metadata.split_obstacle() {
            Some(why) if operation.held.as_ref() == Some(&why) => None,
            Some(why) => Some(OperationStep::Held(Some(why))),
            None => (now >= self.not_before).then_some(OperationStep::PrepareSplit),
        }
    }

    /// Returns the step that ends the attempt, if it has taken too long.
    fn check_timeout(&mut self, now: Duration, metadata: &Metadata, pending: &PendingSplit) -> Option<OperationStep> {
        self.current.take_if(|(attempt, _)| *attempt != pending.attempt);
        let (_, since) = *self.current.get_or_insert((pending.attempt, now));

        let timeout = ATTEMPT_TIMEOUT * (1 << self.failures.min(TIMEOUT_DOUBLINGS_MAX));
        if now.saturating_sub(since) < metadata.failure_timeout().scale(timeout) {
            return None;
        }

        let late = metadata.nodes.values().filter(|node| !pending.ready.contains(&node.id));
        let mut names: Vec<&str> = late.map(|node| node.name.as_str()).collect();
        names.sort();

        let why = format!("{} did not pause for the split in time; retrying", names.join(", "));
        Some(OperationStep::Held(Some(why)))
    }
}
