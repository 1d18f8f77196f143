//! The interface to a node's blocked clients, whose messages travel with the notifications.

use dcache_protocol::{Incarnation, NodeId};
use dcache_state::clients::Wake;
use std::time::Duration;

/// The clients that wait for keys, on this node or for this node's keys. A *token* identifies a waiter on its own node.
pub trait BlockedClients {
    /// Registers `wake` to be called when another node must be notified of a departed waiter.
    fn set_wake(&self, wake: Wake);

    /// Removes a waiter of `node` that has been served or has stopped waiting, so that the next waiter gets its turn.
    fn withdraw(&self, node: NodeId, token: u64);

    /// Handles a notification from node `at` that it is a local waiter's turn. If the waiter no longer exists, that
    /// node is informed.
    fn has_turn(&self, token: u64, at: NodeId);

    /// Retries all waiters registered on node `at`, because a notification from that node was lost.
    fn may_have_turns(&self, at: NodeId);

    /// Removes and returns the tokens of the departed waiters that `node` must be notified of.
    fn take_gone(&self, node: NodeId) -> Vec<u64>;

    /// Returns the encoded tokens of the local waiters that are registered on `node`. Returns `None` if there are none
    /// or the next listing is not due yet.
    fn listing(&self, node: NodeId, now: Duration) -> Option<Vec<u8>>;

    /// Refreshes the registrations of the waiters that another node lists as still blocked. Returns the encoded tokens
    /// of those that are not registered here.
    fn receive_listing(&self, node: NodeId, incarnation: Incarnation, tokens: &[u8], now: Duration) -> Vec<u8>;

    /// Handles node `at`'s reply to this node's listing, by retrying the waiters that `at` does not have registered.
    fn receive_missing(&self, at: NodeId, tokens: &[u8]);
}
