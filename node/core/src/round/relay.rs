//! Queries that travel through a third node, so that one broken link does not keep a round's keys locked.
//!
//! The relaying node does not wait for the decider. It keeps the response until it is asked again. A decider's promise
//! or outcome never changes, so a response is valid however late it arrives.

use super::RETRY_INTERVAL;
use super::tasks::{RemoteCall, RoundContext};
use dcache_protocol::NodeId;
use dcache_replication::commit::message::{Message, Status};
use dcache_replication::commit::{Anchor, RoundId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Time for which deciders are only asked directly, at the default failure timeout.
const RELAY_AFTER: Duration = Duration::from_millis(500);

/// Maximum number of nodes that are asked to relay one query.
const RELAYS_MAX: usize = 3;

/// The relayed queries of one inquiry.
#[derive(Debug)]
pub(super) struct RelayedQueries {
    /// The unanswered requests, each with its decider.
    calls: Vec<(NodeId, Arc<RemoteCall>)>,
    not_before: Duration,
}

impl RelayedQueries {
    pub fn new(cx: &RoundContext<'_>) -> RelayedQueries {
        RelayedQueries { calls: Vec::new(), not_before: cx.now + cx.node.failure_timeout().scale(RELAY_AFTER) }
    }

    /// Passes each decider's response that has arrived to `record`.
    pub fn collect(&mut self, cx: &RoundContext<'_>, mut record: impl FnMut(NodeId, Status)) {
        self.calls.retain(|(decider, call)| {
            let Some(result) = call.take() else { return true };
            if let Ok(response) = result {
                record(*decider, response.status);
            }

            self.not_before = cx.now + 5 * RETRY_INTERVAL;
            false
        });
    }

    /// Asks other nodes to query `decider`, if that is due.
    pub fn send(&mut self, cx: &RoundContext<'_>, id: RoundId, anchor: Option<Anchor>, decider: NodeId) {
        let view = cx.view;
        if cx.now < self.not_before || decider == view.me {
            return;
        }

        let is_usable = |node: &NodeId| *node != view.me && *node != decider && view.process_of(*node).is_some();
        for relay in view.nodes().iter().map(|node| node.id).filter(is_usable).take(RELAYS_MAX) {
            let is_asked = self.calls.iter().any(|(about, call)| *about == decider && call.sub_request.to == relay);
            if !is_asked {
                self.calls.push((decider, cx.send(relay, &Message::Relay(id, anchor, decider))));
            }
        }
    }
}

/// The queries that this node has sent for others, by round and decider.
#[derive(Default)]
pub(super) struct Relays(Mutex<BTreeMap<(RoundId, NodeId), Relayed>>);

struct Relayed {
    call: Arc<RemoteCall>,
    sent: Duration,
}

impl Relays {
    /// Returns the decider's response to an earlier query, or else makes sure that one has been sent.
    pub fn query(&self, cx: &RoundContext<'_>, id: RoundId, anchor: Option<Anchor>, decider: NodeId) -> Status {
        let mut relays = self.0.lock();
        let send = || Relayed { call: cx.send(decider, &Message::Query(id, anchor)), sent: cx.now };
        let Some(result) = relays.entry((id, decider)).or_insert_with(send).call.take() else { return Status::Open };

        relays.remove(&(id, decider));
        result.map_or(Status::NotServing, |response| response.status)
    }

    /// Drops the queries that were sent before `time`.
    pub fn forget_before(&self, time: Duration) {
        self.0.lock().retain(|_, relayed| relayed.sent >= time);
    }
}
