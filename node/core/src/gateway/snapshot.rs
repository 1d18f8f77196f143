//! Takes `SNAPSHOT READ` to the node that it names, and applies the client's permissions to the keys in the reply.

use super::coroutine::{Coroutine, Peers, Traits};
use super::{Origin, PendingReply, explain};
use crate::node::Node;
use crate::transaction::with_request;
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::resp::parse::{Args, Limits};
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_state::access::permissions::{Permissions, Scope};
use dcache_state::view::View;
use std::sync::Arc;

/// Fails while a node of the previous release may be running.
pub(crate) fn check_level(view: &View) -> Result<(), WireError> {
    match view.metadata.level >= ONE_SERVER {
        true => Ok(()),
        false => Err(WireError::Other("ERR snapshots and exports must wait until every node is upgraded".into())),
    }
}

/// Starts `SNAPSHOT READ`. `permissions` are those of a restricted user. Returns `None` if the reply is already in `out`.
pub(crate) fn read(
    node: &Node,
    origin: Origin,
    permissions: Option<Arc<Permissions>>,
    args: Args<'_>,
    out: &mut Vec<u8>,
) -> Result<Option<PendingReply>, WireError> {
    let source = args.get(3).and_then(|id| str::from_utf8(id).ok()?.parse().ok());
    let source = source.filter(|id| node.view().metadata.nodes.contains_key(id));
    let source = source.ok_or_else(|| WireError::Other("ERR the cluster has no such node".into()))?;
    let args: Vec<Vec<u8>> = args.iter().map(<[u8]>::to_vec).collect();

    Coroutine::reply(node, origin, Traits::default(), out, async move |peers| {
        let reply = ask(peers, source, &args).await?;

        match permissions {
            Some(permissions) => permitted(peers, &permissions, reply),
            None => Ok(reply),
        }
    })
}

async fn ask(peers: &Peers, source: NodeId, args: &[Vec<u8>]) -> Result<Vec<u8>, WireError> {
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let view = peers.view();
    if source == view.me {
        return peers.origin().run_here(&peers.node, &view, &args, &mut peers.commit_waits.borrow_mut());
    }

    let mut responses = peers.ask(vec![peers.origin().sub_request(source, &args)]).await;
    responses.remove(0).map_err(|error| explain(&view, Some(source), error, false))
}

/// Removes the keys of the namespaces that the user cannot see, as `SCAN` does. Fails if `DUMP` would refuse another key.
fn permitted(peers: &Peers, permissions: &Permissions, reply: Vec<u8>) -> Result<Vec<u8>, WireError> {
    let Ok(Some((Value::Bulk(chunk), _))) = parse_value(&reply, &Limits::default()) else { return Ok(reply) };
    let view = peers.view();
    let mut request = Vec::new();
    let mut is_refused = false;

    let kept = dcache_rdb::chunk::filtered(&chunk, |number, key| {
        let database = view.database(number);
        request.clear();
        encode_request(&[b"DUMP", key], &mut request);

        let scope = Scope::new(view.by_key(), database);
        let is_allowed = with_request(&request, |command, args| permissions.check(command, args, scope).is_ok());
        if is_allowed != Some(true) {
            is_refused |= permissions.sees_namespace(&view.namespace(view.namespace_of(database, key)).name);
        }
        is_allowed == Some(true)
    });

    if is_refused {
        return Err(WireError::Other("NOPERM No permissions to DUMP a key of the snapshot".into()));
    }

    let mut out = Vec::new();
    let kept = kept.map_err(|error| WireError::Other(format!("ERR {error}")))?;
    Reply::new(&mut out, peers.origin().context.version).bulk(kept);
    Ok(out)
}
