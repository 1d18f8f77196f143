//! Apply barrier: delays the reply to a committed metadata change until every node has applied it.
//!
//! The client can then rely on the change everywhere. For example, a function library that it has just loaded is
//! available on the owner of any key.
//!
//! ```text
//! request  dcache.acts EPOCH
//! reply    1: applied; 0: not yet, so the node is polled again
//! ```
//!
//! A node that does not recognize the command is not waited for.

use super::coroutine::{Backoff, Peers};
use crate::node::Node;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use std::time::Duration;

/// Waits until the other nodes have applied what this one has, or until the time for that has passed.
pub(super) async fn await_applied(peers: &Peers) {
    let until = peers.node.now() + peers.node.failure_timeout().apply();
    let mut backoff = Backoff { next: Duration::from_millis(1), max: Duration::from_millis(50) };

    loop {
        let view = peers.view();
        let epoch = view.epoch().0.to_string();
        let others = view.nodes().iter().filter(|node| node.is_up && node.id != view.me);
        let queries =
            others.map(|node| peers.origin().sub_request(node.id, &[PeerCommand::Acts.word(), epoch.as_bytes()]));

        let responses = peers.ask(queries.collect()).await;
        let is_applied = responses.iter().flatten().all(|reply| !reply.starts_with(b":0"));
        if is_applied || peers.node.now() >= until {
            return;
        }
        peers.sleep(backoff.next()).await;
    }
}

/// Handles [`PeerCommand::Acts`]: replies 1 if this node has applied the given metadata epoch, and 0 otherwise.
pub(super) fn respond(node: &Node, version: Version, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
    let epoch = args.get(1).and_then(dcache_keyspace::key::parse_cursor).ok_or(WireError::Syntax)?;
    Reply::new(out, version).integer(i64::from(node.epoch_in_force().0 >= epoch));
    Ok(())
}
