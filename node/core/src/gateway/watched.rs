//! `WATCH` on remote keys: fetches a fingerprint of each key from its owner before replying to the client.

use super::coroutine::Peers;
use super::{ForwardError, RETRY_INTERVAL};
use crate::node::Node;
use crate::round::plan::owner_of;
use crate::transaction::WatchedKeys;
use crate::transaction::number_of;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_state::view::View;

/// Fetches and stores the fingerprints. Asks again for those of keys that are changing owner.
pub(crate) async fn watch(peers: &Peers, mut watched: WatchedKeys) -> Result<Vec<u8>, WireError> {
    let parse = |reply: &[u8]| std::str::from_utf8(reply.strip_prefix(b"+")?).ok()?.trim_end().parse::<u64>().ok();
    let failed = || WireError::TryAgain { reason: "not all watched keys could be read".into() };

    loop {
        let view = peers.view();
        let origin = peers.origin();
        let mut queries = Vec::new();
        for key in &watched.keys {
            let owner = owner_of(&view, view.slot_in(origin.context.database, key))?;
            queries.push(origin.sub_request(owner, &[PeerCommand::Watch.word(), key]));
        }

        let responses = peers.ask_owners(queries).await;
        for (key, response) in std::mem::take(&mut watched.keys).into_iter().zip(responses) {
            match response {
                Ok(reply) => {
                    let fingerprint = parse(&reply).ok_or_else(failed)?;
                    watched.into.lock().entry((origin.context.database, key)).or_insert(fingerprint);
                }
                Err(error) if peers.has_time() && (error == ForwardError::NotOwner || view.has_replicas()) => {
                    watched.keys.push(key);
                }
                Err(_) => return Err(failed()),
            }
        }

        if watched.keys.is_empty() {
            return Ok(b"+OK\r\n".to_vec());
        }
        peers.sleep(RETRY_INTERVAL).await;
    }
}

/// Handles [`PeerCommand::Watch`] by returning the key's fingerprint. Returns `None` if this node does not own the key.
pub(super) fn respond(node: &Node, view: &View, database: u16, args: Args<'_>) -> Option<String> {
    let key = args.get(1).filter(|key| view.is_mine(view.slot_in(database, key)))?;
    node.keyspace.changes.watch(&node.keyspace);
    Some(number_of(node, view, database, key).to_string())
}
