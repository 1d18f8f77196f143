//! Where a transaction runs, and which of its requests run there.
//!
//! ```text
//! WATCH a · SET a · PUBLISH c · DBSIZE · EXEC     a is at n2
//!   n2, together     a is as it was? · SET a · DBSIZE of n2
//!   then here        PUBLISH c · DBSIZE of all others, added to n2's
//! ```
//!
//! So requests without a key cost no transaction its atomicity, and none of them has run when EXEC answers that a watched key changed.

use super::{Transaction, selected_by, with_request};
use crate::clients::listener_kind::ListenerKind;
use crate::command::{self, Command, Gateway, Gather, InternalFlags};
use crate::route;
use crate::view::{Owner, View};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::{NodeId, slot_in};

/// Where the requests with keys run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TransactionPlace {
    Local,
    Remote(RemoteTarget),
    /// On several nodes: one request after the other.
    Split,
}

/// One other node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteTarget {
    pub node: NodeId,
    /// One of the keys, and the one database of all of them.
    pub key: Box<[u8]>,
    pub database: u16,
}

/// Where one request of a transaction runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestPlace {
    /// With the others, where the keys are.
    Together,
    /// With the others for what that node has, and then on all other nodes.
    Everywhere,
    /// SELECT, where the others run without the client: there for those behind it, and then here for the client.
    Select,
    /// Here, once the others have run.
    Apart,
}

/// Where these requests can run together, as things are.
pub(crate) fn place_of(
    view: &View,
    listener_kind: ListenerKind,
    database: u16,
    transaction: &Transaction,
) -> Result<TransactionPlace, WireError> {
    let watched = transaction.watched.lock();
    let mut keys: Vec<(u16, Box<[u8]>)> = watched.iter().map(|(database, key, _)| (*database, key.clone())).collect();
    // Those of requests that may be about any key.
    let mut databases = Vec::new();
    let mut among = database;
    for request in &transaction.requests {
        with_request(request, |command, args| {
            if matches!(command.gateway, Gateway::Everywhere(_) | Gateway::Script) {
                databases.push(among);
            }
            if route::implied_slot(command, among).is_some() {
                keys.push((among, Box::default()));
            } else if command.gateway != Gateway::Broadcast {
                keys.extend(command::keys_of(command, args).map(|key| (among, Box::from(key))));
            }
            among = selected_by(view, command, args).unwrap_or(among);
        });
    }
    let slots = || keys.iter().map(|(database, key)| slot_in(*database, key));
    let first = slots().next();
    if listener_kind == ListenerKind::Cluster && slots().any(|slot| Some(slot) != first) {
        return Err(WireError::CrossSlot);
    }
    // A key that nobody serves refuses all of it, before any of it ran.
    slots().try_for_each(|slot| route::to_owner(view, slot).map(drop))?;
    if listener_kind == ListenerKind::Cluster {
        return match first.map(|slot| (slot, view.owner(slot))) {
            Some((slot, Owner::Other(node))) => {
                Err(WireError::Moved { slot, address: format!("{}:{}", node.host, node.port) })
            }
            _ => Ok(TransactionPlace::Local),
        };
    }
    if slots().all(|slot| view.is_mine(slot)) {
        return Ok(TransactionPlace::Local);
    }
    if let Some((database, key)) = keys.first()
        && let Owner::Other(owner) = view.owner(slot_in(*database, key))
        && slots().all(|slot| view.owner(slot) == Owner::Other(owner))
        && keys.iter().map(|(of, _)| of).chain(&databases).all(|of| of == database)
    {
        return Ok(TransactionPlace::Remote(RemoteTarget { node: owner.id, key: key.clone(), database: *database }));
    }
    if watched.is_empty() {
        return Ok(TransactionPlace::Split);
    }
    Err(WireError::Other(
        "EXECABORT Transaction discarded because of: watched keys and requests are of several nodes; give the keys one hash tag".into(),
    ))
}

/// Where each request runs; `is_with_client`: the others run in the client's own session.
pub(crate) fn shares_of(
    view: &View,
    listener_kind: ListenerKind,
    place: &TransactionPlace,
    is_with_client: bool,
    database: u16,
    requests: &[Vec<u8>],
) -> Vec<RequestPlace> {
    let mut among = database;
    let mut share = |command: &'static Command, args: Args<'_>| {
        let of = among;
        among = selected_by(view, command, args).unwrap_or(among);
        match command.gateway {
            Gateway::Everywhere(gather)
                if listener_kind != ListenerKind::Cluster && route::is_everywhere(view, command, of) =>
            {
                match gather {
                    Gather::Sum | Gather::Ok | Gather::Concat => RequestPlace::Everywhere,
                    Gather::Cursor | Gather::Any | Gather::Most | Gather::AnyOk => RequestPlace::Apart,
                }
            }
            Gateway::Proposed | Gateway::WaitForReplicas => RequestPlace::Apart,
            _ if command.needs_consensus(args, view.metadata.level) => RequestPlace::Apart,
            Gateway::Local
                if command.internal_flags.has(InternalFlags::SELECT)
                    && !is_with_client
                    && *place == TransactionPlace::Local =>
            {
                RequestPlace::Select
            }
            Gateway::Local if !is_with_client => RequestPlace::Apart,
            // Other nodes hear of it before it is answered.
            Gateway::Broadcast | Gateway::Stats if !is_with_client || view.nodes().len() > 1 => RequestPlace::Apart,
            _ => RequestPlace::Together,
        }
    };
    // What is no request is answered where it stands.
    requests.iter().map(|request| with_request(request, &mut share).unwrap_or(RequestPlace::Together)).collect()
}
