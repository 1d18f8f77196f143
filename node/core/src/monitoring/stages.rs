//! Where the time goes that a client waits for a reply.

use dcache_protocol::peer::ServedTimes;
use dcache_protocol::usage::StageTimes;
use std::time::Duration;

/// A request's time is the sum of these. Requests of one client that wait for each other count from their own turn on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stages {
    /// It was there and could not run: behind a script on its slot, while its slot changed hands, or in a pause.
    pub queue: Duration,
    pub run: Duration,
    /// On the way to another node and back, with all that the other node does not tell apart.
    pub node: Duration,
    /// Until copies in sync had what the reply tells.
    pub replication: Duration,
}

/// So many microseconds, or as many as there can be.
pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Stages {
    pub fn run(run: Duration) -> Stages {
        Stages { run, ..Stages::default() }
    }

    pub fn total(&self) -> Duration {
        self.queue + self.run + self.node + self.replication
    }

    /// As the node tells them that asked for another node's client. What is longer than an hour is told as that.
    pub fn served_times(&self) -> ServedTimes {
        let us = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        ServedTimes { queue_us: us(self.queue), run_us: us(self.run), replication_us: us(self.replication) }
    }

    /// Of a request that took so long there and back, of which another node has told this.
    pub(crate) fn of_other(took: Duration, served: ServedTimes) -> Stages {
        let time = |us: u32| Duration::from_micros(us.into());
        let (queue, run, replication) = (time(served.queue_us), time(served.run_us), time(served.replication_us));
        Stages { queue, run, replication, node: took.saturating_sub(queue + run + replication) }
    }

    pub(crate) fn shown(&self) -> StageTimes {
        StageTimes {
            queue_us: micros(self.queue),
            run_us: micros(self.run),
            node_us: micros(self.node),
            replication_us: micros(self.replication),
        }
    }
}
