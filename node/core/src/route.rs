//! Request routing: decides from a request's keys whether to run it locally, forward it or reject it.
//!
//! Each listener has its own rule:
//!
//! - *Cluster*: as in Redis Cluster, all keys must be in one slot that this node owns. Otherwise the reply is
//!   `CROSSSLOT`, `MOVED` or `CLUSTERDOWN`.
//! - *Gateway*: the command table ([`Routing`]) determines the route, and requests for other nodes' keys are forwarded.
//! - *Peer*: a request from another node is never forwarded again. If this node does not own its keys, the request does
//!   not run and the sender is notified.
//!
//! The cluster port forwards two kinds of request:
//!
//! - A request for a slot that was just switched over. The new primary may not know of the switchover yet, and would
//!   redirect the client back more often than clients tolerate. This does not apply to slots that were failed over
//!   while this node was stalled, because the sender gave up long ago and may have written the key again since.
//! - A request for a pinned key, because the client computes another slot for it and cannot be redirected.
//!
//! Forwarding is implemented in [`crate::gateway`].

use dcache_commands::{Command, Flags, Gather, InternalFlags, Merge, Routing, keys_of, sort};
use dcache_keyspace::key::parse_cursor;
use dcache_keyspace::scan::Cursor;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::{SLOTS, Slot, slot_in, slot_of};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::view::{Owner, View, ViewNode};
use std::ops::Range;
use std::time::Duration;

/// The routing decision for a request: the node or nodes that run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route<'a> {
    /// Runs on this node.
    Local,
    /// Is forwarded unchanged to another node.
    Remote(&'a ViewNode),
    /// Is split across several nodes, each of which handles its own keys.
    Split(Merge),
    /// Runs on every node that owns slots.
    Everywhere(Gather),
    /// Runs on the owner of each key in turn.
    Sequential,
    /// Carries data between keys on several nodes.
    Together,
}

/// Routes a client's request. `first` is the slot of its first key, if it has keys. An error is sent to the client as
/// the reply.
#[inline]
pub fn route<'a>(
    view: &'a View,
    listener_kind: ListenerKind,
    command: &'static Command,
    args: Args<'_>,
    (database, first): (u16, Option<Slot>),
    now: Duration,
) -> Result<Route<'a>, WireError> {
    match listener_kind {
        ListenerKind::Cluster => route_cluster(view, command, args, first, now),
        ListenerKind::Gateway | ListenerKind::Memcached => route_gateway(view, command, args, database, first),
        ListenerKind::Peer => Ok(Route::Local),
    }
}

/// Returns the slot that a request in a pinned database targets regardless of its keys. This applies to scripts, which
/// may use any key, and to database-wide requests.
#[inline]
pub fn implied_slot(command: &Command, database: u16) -> Option<Slot> {
    if database & PINNED == 0 {
        return None;
    }
    let is_of_database = || command.internal_flags.has(InternalFlags::OF_DATABASE);
    (command.routing == Routing::Script || is_of_database()).then(|| slot_in(database, b""))
}

/// Returns `true` if a request must be fanned out to every node that owns slots.
pub fn is_everywhere(view: &View, command: &Command, database: u16) -> bool {
    let is_everywhere = matches!(command.routing, Routing::Everywhere(_)) && !view.owns_everything();
    is_everywhere && implied_slot(command, database).is_none()
}

/// Returns the slots that a request touches. A flush or a listing touches all slots.
pub fn slots_of(view: &View, command: &'static Command, args: Args<'_>, database: u16) -> Vec<u16> {
    if let Some(slot) = implied_slot(command, database) {
        return vec![slot.number()];
    }
    if command.uses_all_slots() {
        return (0..SLOTS).collect();
    }
    keys_of(command, args).map(|key| view.slot_in(database, key).number()).collect()
}

/// Returns the slot at which a `SCAN` starts, or `None` if its cursor is invalid or at the end.
pub(crate) fn scanned_slot(args: Args<'_>) -> Option<Slot> {
    Slot::new(Cursor::decode(parse_cursor(args.get(1)?)?).slot)
}

/// Returns `true` if this node owns every key of the request, so that it may run the request for a peer.
pub fn is_all_mine(view: &View, command: &'static Command, args: Args<'_>, database: u16) -> bool {
    if command.routing == Routing::Single {
        return command.first_key(args).is_none_or(|key| view.is_mine(view.slot_in(database, key)));
    }

    let is_mine = implied_slot(command, database).is_none_or(|slot| view.is_mine(slot));
    is_mine && keys_of(command, args).all(|key| view.is_mine(view.slot_in(database, key)))
}

/// Returns `true` if a prefix or a pin rule determines the slot of any of the request's keys in database 0.
#[inline]
pub(crate) fn has_pinned_key(view: &View, command: &'static Command, args: Args<'_>) -> bool {
    if command.routing == Routing::Single {
        return command.first_key(args).is_some_and(|key| view.is_pinned(key));
    }
    keys_of(command, args).any(|key| view.is_pinned(key))
}

/// Returns `true` if a cluster-aware client computes the same slot for all `keys`. It may then send them in one
/// request, as clients do that split an `MGET` by slot.
pub(crate) fn share_hash_slot<'a>(keys: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut slots = keys.map(slot_of);
    let first = slots.next();
    slots.all(|slot| Some(slot) == first)
}

fn route_cluster<'a>(
    view: &'a View,
    command: &'static Command,
    args: Args<'_>,
    first: Option<Slot>,
    now: Duration,
) -> Result<Route<'a>, WireError> {
    let Some(mut slot) = first else { return Ok(Route::Local) };
    if has_pinned_key(view, command, args) {
        // Pins do not apply to channels.
        if !command.flags.has(Flags::PUBSUB) {
            return route_pinned(view, command, args, slot);
        }
        slot = command.first_key(args).map_or(slot, slot_of);
    }

    let has_one_key = command.routing == Routing::Single;
    if !has_one_key && keys_of(command, args).skip(1).any(|key| slot_of(key) != slot) {
        return Err(WireError::CrossSlot);
    }

    match view.owner(slot) {
        Owner::Me => Ok(Route::Local),
        Owner::Other(node) if view.has_handed_over(slot, now) => Ok(Route::Remote(node)),
        Owner::Other(node) => Err(WireError::Moved { slot, address: format!("{}:{}", node.host, node.port) }),
        Owner::Down(node) => Err(down(view, node)),
        Owner::Unassigned => Err(unassigned_slot()),
    }
}

/// Routes a request for a pinned key on the cluster port. `first` is the slot of its first key.
fn route_pinned<'a>(
    view: &'a View,
    command: &'static Command,
    args: Args<'_>,
    first: Slot,
) -> Result<Route<'a>, WireError> {
    let is_together = keys_of(command, args).all(|key| view.slot_in(0, key) == first);
    if is_together {
        return to_owner(view, first);
    }

    if !share_hash_slot(keys_of(command, args)) {
        return Err(WireError::CrossSlot);
    }
    route_gateway(view, command, args, 0, Some(first))
}

#[inline]
fn route_gateway<'a>(
    view: &'a View,
    command: &'static Command,
    args: Args<'_>,
    database: u16,
    first: Option<Slot>,
) -> Result<Route<'a>, WireError> {
    match command.routing {
        Routing::Local
        | Routing::Named
        | Routing::WaitForReplicas
        | Routing::Broadcast
        | Routing::Stats
        | Routing::Clients
        | Routing::Proposed => Ok(Route::Local),
        Routing::Everywhere(_) if view.owns_everything() => Ok(Route::Local),
        Routing::Everywhere(gather) => match implied_slot(command, database) {
            Some(slot) => to_owner(view, slot),
            None => Ok(Route::Everywhere(gather)),
        },
        Routing::Single => first.map_or(Ok(Route::Local), |slot| to_owner(view, slot)),
        Routing::Split(merge) => Ok(to_common_owner(view, command, args, database)?.unwrap_or(Route::Split(merge))),
        Routing::Sequential => Ok(to_common_owner(view, command, args, database)?.unwrap_or(Route::Sequential)),
        Routing::Script if view.owns_everything() => Ok(Route::Local),
        Routing::Script => match first.or(implied_slot(command, database)) {
            None => Ok(Route::Local),
            Some(first) if keys_of(command, args).skip(1).all(|key| view.slot_in(database, key) == first) => {
                to_owner(view, first)
            }
            Some(_) => to_main_owner(view, command, args, database),
        },
        Routing::SameSlot => match to_common_owner(view, command, args, database)? {
            Some(route) if !reads_other_nodes(view, command, args, database) => Ok(route),
            _ => Ok(Route::Together),
        },
    }
}

/// Returns `true` if the patterns of a `SORT` may refer to keys on other nodes.
pub(crate) fn reads_other_nodes(view: &View, command: &Command, args: Args<'_>, database: u16) -> bool {
    command.internal_flags.has(InternalFlags::BY_PATTERN)
        && !view.owns_everything()
        && sort::reads_other_slots(args, |key| view.slot_in(database, key))
}

/// Returns the slots in which the patterns of a `SORT` read keys directly. Across nodes, it locks each key as it fetches it.
#[inline]
pub(crate) fn pattern_slots(view: &View, command: &Command, args: Args<'_>, database: u16) -> Range<u16> {
    if !command.internal_flags.has(InternalFlags::BY_PATTERN) || sort::lookups(args).is_empty() {
        return 0..0;
    }

    let own = view.slot_in(database, &args[1]).number();
    match sort::reads_other_slots(args, |key| view.slot_in(database, key)) {
        false => own..own + 1,
        true if view.owns_everything() => 0..SLOTS,
        true => 0..0,
    }
}

/// Returns the route to the node that owns the most keys. On a tie the earlier key wins, so that all gateways agree and
/// the requests queue on one node.
pub(crate) fn to_main_owner<'a>(
    view: &'a View,
    command: &'static Command,
    args: Args<'_>,
    database: u16,
) -> Result<Route<'a>, WireError> {
    let id_of = |route: Route<'_>| if let Route::Remote(node) = route { node.id } else { view.me };
    let mut owners: Vec<(Route<'a>, usize)> = Vec::new();
    for key in keys_of(command, args) {
        let route = to_owner(view, view.slot_in(database, key))?;
        match owners.iter_mut().find(|(known, _)| id_of(*known) == id_of(route)) {
            Some((_, count)) => *count += 1,
            None => owners.push((route, 1)),
        }
    }

    Ok(owners.into_iter().rev().max_by_key(|(_, count)| *count).map_or(Route::Local, |(route, _)| route))
}

/// Returns the route to the owner of `slot`, or an error if no node serves it.
#[inline]
pub(crate) fn to_owner(view: &View, slot: Slot) -> Result<Route<'_>, WireError> {
    match view.owner(slot) {
        Owner::Me => Ok(Route::Local),
        Owner::Other(node) => Ok(Route::Remote(node)),
        Owner::Down(node) => Err(down(view, node)),
        Owner::Unassigned => Err(unassigned_slot()),
    }
}

/// Returns the route to the node that owns all the keys, or `None` if they are on different nodes. If any key is not
/// served, the whole request is rejected before any of it runs.
fn to_common_owner<'a>(
    view: &'a View,
    command: &'static Command,
    args: Args<'_>,
    database: u16,
) -> Result<Option<Route<'a>>, WireError> {
    if view.owns_everything() {
        return Ok(Some(Route::Local));
    }

    let mut common: Option<Route<'a>> = None;
    let mut differ = false;
    for key in keys_of(command, args) {
        let route = to_owner(view, view.slot_in(database, key))?;
        match (common, route) {
            (None, route) => common = Some(route),
            (Some(Route::Local), Route::Local) => {}
            (Some(Route::Remote(one)), Route::Remote(other)) if one.id == other.id => {}
            _ => differ = true,
        }
    }

    Ok(if differ { None } else { Some(common.unwrap_or(Route::Local)) })
}

/// Returns the error for a slot whose owner is marked down or is not ready.
#[cold]
pub fn down(view: &View, node: &ViewNode) -> WireError {
    WireError::ClusterDown { reason: format!("Hash slot not served: {}", view.why_unavailable(node)) }
}

/// Returns the error for a slot that is not assigned to any node.
pub fn unassigned_slot() -> WireError {
    WireError::ClusterDown { reason: "Hash slot not served: it has no owner yet".into() }
}
