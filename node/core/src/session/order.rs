//! Request ordering: a client's requests take effect in the order sent, as on a single server, wherever their keys are.
//!
//! A session continues while earlier requests are in progress on other nodes or on script threads. Requests for the
//! same node arrive and run in order, even if one is refused and retried (`gateway/channels.rs`), so they need not wait
//! for each other. A request waits only if other clients could observe a reordering:
//!
//! ```text
//! SET a ─► n2   SET b ─► n2   GET c ─► n2      concurrent
//! GET a ─► n2   GET b ─► n3   GET c ─► local   concurrent in eventual namespaces, whose reads may be stale anyway
//! SET a ─► n2 │ SET b ─► n3 │ GET c ─► local   each waits for the reply to the previous one
//! ```
//!
//! Invalidations go to all nodes, each ordered after the previous ones. Most consecutive requests avoid these
//! waits, because `pipeline.rs` forwards them together.

use super::request::Request;
use crate::handlers::ClientState;
use crate::route;
use crate::transaction;
use dcache_commands::{Command, Flags, InternalFlags, Routing};
use dcache_protocol::Slot;
use dcache_state::clients::order::{OrderedTarget, RequestOrder};
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::view::Owner;
use std::sync::Arc;

impl Request<'_> {
    /// Returns whether the request must wait for the client's earlier requests to complete.
    #[cold]
    pub(super) fn is_out_of_order(&self, state: &ClientState) -> bool {
        let Some(command) = self.parsed.command else { return false };
        let is_queued = state.transaction.as_ref().is_some_and(|transaction| transaction.is_open);
        let is_kept = is_queued && !command.internal_flags.has(InternalFlags::NEVER_QUEUED);
        let admits = |order: &Arc<RequestOrder>| {
            order.admits(self.bound_for(command, state), self.may_pass_reads(command, state))
        };
        !is_kept && !is_of_connection(command) && !state.order.as_ref().is_none_or(admits)
    }

    /// Returns whether the request may run before the client's earlier reads. The node's own sessions need no order.
    fn may_pass_reads(&self, command: &'static Command, state: &ClientState) -> bool {
        let is_strong = || self.node.strong_slot(self.view, command, self.args, state.context.database).is_some();
        command.is_read() && (state.is_own || !(command.lists_keys() || is_strong()))
    }

    fn bound_for(&self, command: &'static Command, state: &ClientState) -> OrderedTarget {
        if let Some(transaction) =
            state.transaction.as_ref().filter(|_| command.internal_flags.has(InternalFlags::EXEC))
        {
            return match transaction::place_of(self.view, self.listener_kind, state.context.database, transaction) {
                Ok(transaction::TransactionPlace::Remote(there)) => OrderedTarget::Node(there.node),
                _ => OrderedTarget::Several,
            };
        }
        if self.is_tracked_script(command, state) {
            return OrderedTarget::Several;
        }
        if command.internal_flags.has(InternalFlags::INVALIDATES) {
            return OrderedTarget::AllNodes;
        }
        if SubscriptionKind::published_by(command).is_some() {
            return OrderedTarget::Subscribers;
        }
        if let Some(place) = self.place(command, state).filter(|_| command.routing == Routing::Single) {
            return match self.view.owner(place.slot) {
                Owner::Other(node) => OrderedTarget::Node(node.id),
                _ => OrderedTarget::Several,
            };
        }

        // This node coordinates such a command, even if another one owns every slot.
        if command.uses_all_slots() && route::implied_slot(command, state.context.database).is_none() {
            return OrderedTarget::Several;
        }

        let slots = route::slots_of(self.view, command, self.args, state.context.database);
        let owner = |slot: &u16| Slot::new(*slot).map(|slot| self.view.owner(slot));
        match (&slots[..], slots.first().and_then(owner)) {
            ([slot, others @ ..], Some(Owner::Me))
                if command.routing == Routing::Script && others.iter().all(|other| other == slot) =>
            {
                OrderedTarget::Slot(*slot)
            }
            (all, Some(first @ Owner::Other(node))) if all.iter().all(|slot| owner(slot) == Some(first)) => {
                OrderedTarget::Node(node.id)
            }
            _ => OrderedTarget::Several,
        }
    }
}

/// Returns whether a command affects only its own connection, so that no other client can observe when it ran.
fn is_of_connection(command: &Command) -> bool {
    let is_plain = command.routing == Routing::Local && !command.flags.has(Flags::ADMIN);
    is_plain && command.docs.group == "connection" || command.internal_flags.has(InternalFlags::TRANSACTION)
}
