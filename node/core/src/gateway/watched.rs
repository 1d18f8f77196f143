//! `WATCH` on remote keys: fetches a fingerprint of each key from its owner before replying to the client.

use super::{Fanout, FanoutPlan, ForwardError, Origin};
use crate::node::Node;
use crate::route;
use crate::transaction::WatchedKeys;
use crate::transaction::number_of;
use crate::view::{Owner, View};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;

impl Fanout {
    pub(crate) fn watched(view: &View, origin: Origin, watched: WatchedKeys) -> Result<Fanout, WireError> {
        let sub_request = |key: &[u8]| match view.owner(view.slot_in(origin.database, key)) {
            Owner::Other(owner) => Ok(origin.sub_request(owner.id, &[PeerCommand::Watch.word(), key])),
            Owner::Down(owner) => Err(route::down(owner)),
            Owner::Me | Owner::Unassigned => Err(route::unassigned_slot()),
        };
        let sub_requests = watched.keys.iter().map(|key| sub_request(key)).collect::<Result<_, _>>()?;
        Ok(Fanout { sub_requests, barrier: true, ..Fanout::new(origin, FanoutPlan::Watched(watched)) })
    }
}

impl WatchedKeys {
    pub(super) fn settle(
        self,
        database: u16,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let number = |reply: &Result<Vec<u8>, ForwardError>| {
            let text = std::str::from_utf8(reply.as_ref().ok()?.strip_prefix(b"+")?).ok()?;
            text.trim_end().parse::<u64>().ok()
        };
        let numbers: Option<Vec<u64>> = replies.iter().map(number).collect();
        let Some(numbers) = numbers else {
            return Err(WireError::TryAgain { reason: "not all watched keys could be read".into() });
        };
        let found = self.keys.into_iter().zip(numbers).map(|(key, number)| (database, key, number));
        self.into.lock().extend(found);
        out.extend_from_slice(b"+OK\r\n");
        Ok(())
    }
}

/// Handles [`PeerCommand::Watch`] by returning the key's fingerprint. Returns `None` if this node does not own the key.
pub(super) fn respond(node: &Node, view: &View, database: u16, args: Args<'_>) -> Option<String> {
    let key = args.get(1).filter(|key| view.is_mine(view.slot_in(database, key)))?;
    node.keyspace.changes.watch(&node.keyspace);
    Some(number_of(node, view, database, key).to_string())
}
