//! Delays the reply to a command such as `SAVE` until the disk has done its work. The client's later requests wait too.

use super::coroutine::{Backoff, Peers};
use crate::handlers::saves::DiskWait;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::Reply;
use std::time::Duration;

/// Polls `wait` until it has a reply.
pub(crate) async fn await_disk(peers: &Peers, wait: DiskWait) -> Result<Vec<u8>, WireError> {
    let origin = peers.origin();
    let client = origin.client(&peers.node);
    let mut backoff = Backoff { next: Duration::from_millis(1), max: Duration::from_millis(16) };
    let mut out = Vec::new();

    loop {
        peers.sleep(backoff.next()).await;
        if wait.poll(&peers.node, client.as_deref(), &mut Reply::new(&mut out, origin.context.version))? {
            break;
        }
    }

    if matches!(wait, DiskWait::Stopping(_))
        && let Some(client) = client
    {
        client.end();
    }
    Ok(out)
}
