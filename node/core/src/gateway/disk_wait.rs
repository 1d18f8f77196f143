//! Delays the reply to a command such as `SAVE` until the disk has done its work. The client's later requests wait too.

use super::{Origin, PendingReply, ReplyPlan};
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

impl PendingReply {
    /// Creates a pending reply that polls `wait` until it has a reply.
    pub(crate) fn awaiting_disk(origin: Origin, wait: DiskWait) -> PendingReply {
        AwaitedDisk { wait, delay: POLL_INTERVAL }.into_pending_reply(origin)
    }
}

impl AwaitedDisk {
    fn into_pending_reply(self, origin: Origin) -> PendingReply {
        PendingReply { barrier: true, delay: self.delay, ..PendingReply::new(origin, ReplyPlan::Disk(Box::new(self))) }
    }

    /// Writes the reply, or returns the pending reply for the next poll.
    pub(super) fn settle(
        self,
        node: &Node,
        origin: Origin,
        out: &mut Vec<u8>,
    ) -> Result<Option<PendingReply>, WireError> {
        let client = origin.client(node);
        if !self.wait.poll(node, client.as_deref(), &mut Reply::new(out, origin.context.version))? {
            let delay = (self.delay * 2).min(POLL_INTERVAL_MAX);
            return Ok(Some(AwaitedDisk { delay, ..self }.into_pending_reply(origin)));
        }

        if let DiskWait::Stopping(_) = self.wait
            && let Some(client) = client
        {
            client.end();
        }
        Ok(None)
    }
}
