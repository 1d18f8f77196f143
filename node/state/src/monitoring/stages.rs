//! The breakdown of a request's latency into stages.

use dcache_protocol::peer::ServedTimes;
use dcache_protocol::usage::StageTimes;
use std::time::Duration;

/// The time that a request spent in each stage. The stages sum to its latency. If a request waits for an earlier
/// request from the same client, timing starts when its own turn begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stages {
    /// Time spent waiting to run: behind a script on the same slot, during a switchover, or in a `CLIENT PAUSE`.
    pub queue: Duration,
    /// Time spent executing.
    pub run: Duration,
    /// Round-trip time to another node, including any time there that the other node does not report separately.
    pub node: Duration,
    /// Time spent waiting for the in-sync replicas to acknowledge the state that the reply reflects.
    pub replication: Duration,
}

/// Converts a duration to microseconds, saturating at `u64::MAX`.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Stages {
    /// Returns the stages of a request that only executed and never waited.
    pub fn run(run: Duration) -> Stages {
        Stages { run, ..Stages::default() }
    }

    /// Returns the sum of all stages.
    pub fn total(&self) -> Duration {
        self.queue + self.run + self.node + self.replication
    }

    /// Converts the stages to the form reported to the node that forwarded the request. Each saturates at `u32::MAX`
    /// microseconds, just over an hour.
    pub fn served_times(&self) -> ServedTimes {
        let us = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        ServedTimes { queue_us: us(self.queue), run_us: us(self.run), replication_us: us(self.replication) }
    }

    /// Returns the stages of a forwarded request, given its round-trip time and the times that the serving node
    /// reported.
    pub fn of_other(took: Duration, served: ServedTimes) -> Stages {
        let time = |us: u32| Duration::from_micros(us.into());
        let queue = time(served.queue_us);
        let run = time(served.run_us);
        let replication = time(served.replication_us);
        Stages { queue, run, replication, node: took.saturating_sub(queue + run + replication) }
    }

    /// Returns the times as the control API reports them.
    pub fn shown(&self) -> StageTimes {
        StageTimes {
            queue_us: micros(self.queue),
            run_us: micros(self.run),
            node_us: micros(self.node),
            replication_us: micros(self.replication),
        }
    }
}
