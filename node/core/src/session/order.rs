//! The order in which a client's requests take effect: that in which they came, as on one server, wherever their keys are.
//!
//! A session goes on while other nodes, or threads for scripts, still answer. What goes to one node gets there in order and runs there
//! in order, so it need not wait; what others could tell apart does:
//!
//! ```text
//! SET a ─► n2   SET b ─► n2   GET c ─► n2     at once
//! GET a ─► n2   GET b ─► n3   GET c ─► here   at once, and not at one moment, as an MGET of these keys
//! SET a ─► n2 │ SET b ─► n3 │ GET c ─► here   each waits until the one before it is answered
//! ```
//!
//! Invalidations go to all nodes, each behind those before it. So a pipeline that changes keys of several nodes takes a round trip for each change of node, and any other one none.

use super::request::Request;
use crate::clients::order::{OrderedTarget, RequestOrder};
use crate::command::{Command, Flags, Gateway, InternalFlags};
use crate::handlers::ClientState;
use crate::route;
use crate::transaction;
use crate::view::Owner;
use dcache_protocol::Slot;
use std::sync::Arc;

impl Request<'_> {
    /// Whether the request has to wait until earlier ones of its client are answered.
    #[cold]
    pub(super) fn is_out_of_order(&self, state: &ClientState) -> bool {
        let Some(command) = self.ahead.command else { return false };
        let is_queued = state.transaction.as_ref().is_some_and(|transaction| transaction.is_open);
        let is_kept = is_queued && !command.internal_flags.has(InternalFlags::NEVER_QUEUED);
        let admits = |order: &Arc<RequestOrder>| order.admits(self.bound_for(command, state), command.is_read());
        !is_kept && !is_of_connection(command) && !state.order.as_ref().is_none_or(admits)
    }

    fn bound_for(&self, command: &'static Command, state: &ClientState) -> OrderedTarget {
        if let Some(transaction) =
            state.transaction.as_ref().filter(|_| command.internal_flags.has(InternalFlags::EXEC))
        {
            return match transaction::place_of(self.view, self.listener_kind, state.database, transaction) {
                Ok(transaction::TransactionPlace::Remote(there)) => OrderedTarget::Node(there.node),
                _ => OrderedTarget::Several,
            };
        }
        if command.internal_flags.has(InternalFlags::INVALIDATES) {
            return OrderedTarget::AllNodes;
        }
        if let Some(place) = self.place(command, state).filter(|_| command.gateway == Gateway::Single) {
            return match self.view.owner(place.slot) {
                Owner::Me => OrderedTarget::Slot(place.slot.number()),
                Owner::Other(node) => OrderedTarget::Node(node.id),
                _ => OrderedTarget::Several,
            };
        }
        let slots = route::slots_of(command, self.args, state.database);
        let owner = |slot: &u16| Slot::new(*slot).map(|slot| self.view.owner(slot));
        match (&slots[..], slots.first().and_then(owner)) {
            ([slot], Some(Owner::Me)) => OrderedTarget::Slot(*slot),
            (all, Some(first @ Owner::Other(node))) if all.iter().all(|slot| owner(slot) == Some(first)) => {
                OrderedTarget::Node(node.id)
            }
            _ => OrderedTarget::Several,
        }
    }
}

/// Whether a command is about its client's connection alone: nobody else can tell when it ran.
fn is_of_connection(command: &Command) -> bool {
    let is_plain = command.gateway == Gateway::Local && !command.flags.has(Flags::ADMIN);
    is_plain && command.docs.group == "connection" || command.internal_flags.has(InternalFlags::TRANSACTION)
}
