//! `WATCH` on remote keys: fetches a fingerprint of each key from its owner before replying to the client.

use super::retry::CompletedReply;
use super::{ForwardError, Origin, PendingReply, RETRY_INTERVAL, ReplyPlan};
use crate::node::Node;
use crate::route;
use crate::transaction::WatchedKeys;
use crate::transaction::number_of;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_state::view::{Owner, View};

impl PendingReply {
    pub(crate) fn watched(view: &View, origin: Origin, watched: WatchedKeys) -> Result<PendingReply, WireError> {
        let sub_request = |key: &[u8]| match view.owner(view.slot_in(origin.context.database, key)) {
            Owner::Other(owner) => Ok(origin.sub_request(owner.id, &[PeerCommand::Watch.word(), key])),
            Owner::Down(owner) => Err(route::down(view, owner)),
            // A sub-request to this node is refused, which causes another retry.
            Owner::Me => Ok(origin.sub_request(view.me, &[PeerCommand::Watch.word(), key])),
            Owner::Unassigned => Err(route::unassigned_slot()),
        };
        let sub_requests = watched.keys.iter().map(|key| sub_request(key)).collect::<Result<_, _>>()?;
        Ok(PendingReply { sub_requests, barrier: true, ..PendingReply::new(origin, ReplyPlan::Watched(watched)) })
    }
}

impl CompletedReply<'_> {
    /// Stores the fingerprints that have arrived, and requests those of keys that are changing owner again.
    pub(super) fn settle_watched(
        &self,
        mut watched: WatchedKeys,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut Vec<u8>,
    ) -> Result<Option<PendingReply>, WireError> {
        let parse = |reply: &[u8]| std::str::from_utf8(reply.strip_prefix(b"+")?).ok()?.trim_end().parse::<u64>().ok();
        let failed = || WireError::TryAgain { reason: "not all watched keys could be read".into() };
        for (key, reply) in std::mem::take(&mut watched.keys).into_iter().zip(replies) {
            let fingerprint = match reply {
                Ok(reply) => Some(parse(&reply).ok_or_else(failed)?),
                Err(error) if self.has_time() && (error == ForwardError::NotOwner || self.view.has_replicas()) => {
                    self.local_fingerprint(&key)
                }
                Err(_) => return Err(failed()),
            };
            match fingerprint {
                Some(fingerprint) => {
                    _ = watched.into.lock().entry((self.origin.context.database, key)).or_insert(fingerprint)
                }
                None => watched.keys.push(key),
            }
        }
        if watched.keys.is_empty() {
            out.extend_from_slice(b"+OK\r\n");
            return Ok(None);
        }
        Ok(Some(PendingReply::watched(self.view, self.origin, watched)?.with_barrier(RETRY_INTERVAL)))
    }

    /// Returns the fingerprint of a key that has moved to this node, unless another request holds the key.
    fn local_fingerprint(&self, key: &[u8]) -> Option<u64> {
        let node = self.node;
        let view = self.view;
        let database = self.origin.context.database;

        let _key_guard = node.enter_keys(view, self.origin.worker, database, &[key])?;
        view.is_mine(view.slot_in(database, key)).then(|| number_of(node, view, database, key))
    }
}

/// Handles [`PeerCommand::Watch`] by returning the key's fingerprint. Returns `None` if this node does not own the key.
pub(super) fn respond(node: &Node, view: &View, database: u16, args: Args<'_>) -> Option<String> {
    let key = args.get(1).filter(|key| view.is_mine(view.slot_in(database, key)))?;
    node.keyspace.changes.watch(&node.keyspace);
    Some(number_of(node, view, database, key).to_string())
}
