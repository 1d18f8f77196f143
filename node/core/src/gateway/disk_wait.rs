//! Delays the reply to a command such as `SAVE` until the disk has done its work. The client's later requests wait too.

use super::{Fanout, FanoutPlan, Origin};
use crate::handlers::saves::DiskWait;
use crate::node::Node;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::Reply;
use std::time::Duration;

/// Initial polling delay. It doubles up to `POLL_INTERVAL_MAX`.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(16);

/// A reply that is being waited for.
#[derive(Debug)]
pub(super) struct AwaitedDisk {
    wait: DiskWait,
    delay: Duration,
}

impl Fanout {
    /// Creates a fan-out that polls `wait` until it has a reply.
    pub(crate) fn awaiting_disk(origin: Origin, wait: DiskWait) -> Fanout {
        AwaitedDisk { wait, delay: POLL_INTERVAL }.into_fanout(origin)
    }
}

impl AwaitedDisk {
    fn into_fanout(self, origin: Origin) -> Fanout {
        Fanout { barrier: true, delay: self.delay, ..Fanout::new(origin, FanoutPlan::Disk(Box::new(self))) }
    }

    /// Writes the reply, or returns the fan-out for the next poll.
    pub(super) fn settle(self, node: &Node, origin: Origin, out: &mut Vec<u8>) -> Result<Option<Fanout>, WireError> {
        let client = origin.client(node);
        if !self.wait.poll(node, client.as_deref(), &mut Reply::new(out, origin.context.version))? {
            let delay = (self.delay * 2).min(POLL_INTERVAL_MAX);
            return Ok(Some(AwaitedDisk { delay, ..self }.into_fanout(origin)));
        }

        if let DiskWait::Stopping(_) = self.wait
            && let Some(client) = client
        {
            client.end();
        }
        Ok(None)
    }
}
