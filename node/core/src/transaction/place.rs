//! Decides which node runs a transaction, and which of its requests run there.
//!
//! ```text
//! WATCH a · SET a · PUBLISH c · PING · EXEC     a is on n2
//!   atomically on n2   check that a is unchanged · SET a
//!   then locally       PUBLISH c · PING
//! ```
//!
//! Requests without keys therefore do not cost a transaction its atomicity, and none of them has run if `EXEC` fails
//! because a watched key changed.

use super::{Transaction, selected_by, with_request};
use crate::handlers::config::needs_consensus;
use crate::route;
use crate::strategy::LARGE_BYTES;
use dcache_commands::{self as command, Command, Gather, InternalFlags, Routing};
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::view::{Owner, View};

/// The node that runs a transaction's requests with keys: this node, one other node, or several nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TransactionPlace {
    Local,
    Remote(RemoteTarget),
    /// The keys are on several nodes, and this node coordinates a round.
    Round,
}

/// The remote node that owns all of a transaction's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteTarget {
    pub node: NodeId,
    /// One of the transaction's keys, for routing. All the keys are in `database`.
    pub key: Box<[u8]>,
    pub database: u16,
}

/// How one queued request runs during `EXEC`: in the atomic part on the node that owns the keys, afterwards in the
/// client's session, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestPlace {
    /// The request runs in the atomic part, on the node that owns the keys.
    Together,
    /// The request is a `SELECT`, and the atomic part runs outside the client's session. It runs there for the sake of
    /// later requests, and again in the session to update the client.
    Select,
    /// The request runs in the client's session after the atomic part.
    Apart,
}

/// Decides where a transaction runs under the current view. Returns an error if it cannot run at all.
pub(crate) fn place_of(
    view: &View,
    listener_kind: ListenerKind,
    database: u16,
    transaction: &Transaction,
) -> Result<TransactionPlace, WireError> {
    let watched = transaction.watched.lock();
    let mut keys: Vec<(u16, Box<[u8]>)> = watched.keys().cloned().collect();
    // The databases used by requests that may touch any key.
    let mut databases = Vec::new();
    let mut has_sample = false;

    let mut selected_database = database;
    for request in &transaction.requests {
        with_request(request, |command, args| {
            if matches!(command.routing, Routing::Everywhere(_) | Routing::Script) {
                databases.push(selected_database);
            }
            has_sample |= listener_kind != ListenerKind::Cluster && samples_cluster(view, command, selected_database);
            if route::implied_slot(command, selected_database).is_some() {
                keys.push((selected_database, Box::default()));
            } else if command.routing != Routing::Broadcast {
                keys.extend(command::keys_of(command, args).map(|key| (selected_database, Box::from(key))));
            }
            selected_database = selected_by(view, command, args).unwrap_or(selected_database);
        });
    }
    let slots = || keys.iter().map(|(database, key)| view.slot_in(*database, key));
    let first = slots().next();
    if listener_kind == ListenerKind::Cluster
        && slots().any(|slot| Some(slot) != first)
        && !route::share_hash_slot(keys.iter().map(|(_, key)| &key[..]))
    {
        return Err(WireError::CrossSlot);
    }
    // If any key is not served, reject the whole transaction before any of it runs.
    slots().try_for_each(|slot| route::to_owner(view, slot).map(drop))?;
    if listener_kind == ListenerKind::Cluster && !keys.iter().any(|(_, key)| view.is_pinned(key)) {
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
    // `SCAN` and `RANDOMKEY` need the keys of all nodes.
    if !has_sample
        && let Some((database, key)) = keys.first()
        && let Owner::Other(owner) = view.owner(view.slot_in(*database, key))
        && slots().all(|slot| view.owner(slot) == Owner::Other(owner))
        && keys.iter().map(|(of, _)| of).chain(&databases).all(|of| of == database)
    {
        return Ok(TransactionPlace::Remote(RemoteTarget { node: owner.id, key: key.clone(), database: *database }));
    }
    Ok(TransactionPlace::Round)
}

/// Returns whether a request is a `SCAN` or `RANDOMKEY` that covers other nodes. Its transaction runs on a script thread,
/// one request after the other, so that it sees exactly the writes that precede it.
pub(crate) fn samples_cluster(view: &View, command: &Command, database: u16) -> bool {
    matches!(command.routing, Routing::Everywhere(Gather::Cursor | Gather::Any))
        && command.internal_flags.has(InternalFlags::OF_DATABASE)
        && route::is_everywhere(view, command, database)
}

/// Returns whether a write that follows a message may be refused. The transaction is then undone, which a message that
/// has been sent cannot be.
fn may_undo_a_message(view: &View, requests: &[Vec<u8>]) -> bool {
    if !view.may_refuse_writes() && requests.iter().all(|request| request.len() <= LARGE_BYTES) {
        return false;
    }

    let commands = requests.iter().filter_map(|request| with_request(request, |command, _| command));
    commands.skip_while(|command| SubscriptionKind::published_by(command).is_none()).any(Command::is_write)
}

/// Decides where each request of a transaction runs. `is_with_client` is `true` if the atomic part runs in the client's
/// own session.
pub(crate) fn place_requests(
    view: &View,
    listener_kind: ListenerKind,
    place: &TransactionPlace,
    is_with_client: bool,
    database: u16,
    requests: &[Vec<u8>],
) -> Vec<RequestPlace> {
    // A script's messages are sent at the commit, so the others must be too, or they would be overtaken.
    let is_script = |request: &Vec<u8>| with_request(request, |command, _| command.routing == Routing::Script);
    let commits_messages = !is_with_client && requests.iter().any(|request| is_script(request) == Some(true));

    let defers_messages = is_with_client && view.nodes().len() == 1 && may_undo_a_message(view, requests);

    let mut selected_database = database;
    let mut place_request = |command: &'static Command, args: Args<'_>| {
        let of = selected_database;
        selected_database = selected_by(view, command, args).unwrap_or(selected_database);

        match command.routing {
            _ if samples_cluster(view, command, of) => RequestPlace::Together,
            _ if commits_messages && SubscriptionKind::published_by(command).is_some() => RequestPlace::Together,
            _ if defers_messages && SubscriptionKind::published_by(command).is_some() => RequestPlace::Apart,
            Routing::Everywhere(gather)
                if listener_kind != ListenerKind::Cluster && route::is_everywhere(view, command, of) =>
            {
                match gather {
                    Gather::Sum | Gather::Ok | Gather::Concat => RequestPlace::Together,
                    Gather::Cursor | Gather::Any | Gather::Most | Gather::AnyOk => RequestPlace::Apart,
                }
            }
            Routing::Proposed | Routing::WaitForReplicas | Routing::Named => RequestPlace::Apart,
            _ if needs_consensus(command, args, view.metadata.level) => RequestPlace::Apart,
            Routing::Local
                if command.internal_flags.has(InternalFlags::SELECT)
                    && !is_with_client
                    && !matches!(place, TransactionPlace::Remote(_)) =>
            {
                RequestPlace::Select
            }
            Routing::Local if !is_with_client => RequestPlace::Apart,
            // These commands contact other nodes before replying, which the atomic part cannot do.
            Routing::Broadcast | Routing::Stats | Routing::Clients if !is_with_client || view.nodes().len() > 1 => {
                RequestPlace::Apart
            }
            _ => RequestPlace::Together,
        }
    };

    // An unparsable request stays in the atomic part, which replies to it with an error.
    requests.iter().map(|request| with_request(request, &mut place_request).unwrap_or(RequestPlace::Together)).collect()
}
