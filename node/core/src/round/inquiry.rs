//! Questions to other nodes: the outcome of a round, and whether a node is alive.

use super::relay::RelayedQueries;
use super::tasks::{RemoteCall, RoundContext};
use super::{PROBE_TIMEOUT, RETRY_INTERVAL};
use dcache_protocol::NodeId;
use dcache_replication::commit::message::Message;
use dcache_replication::commit::{Anchor, Cut, Deciders, RoundId, Tally};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Asks a round's deciders for its outcome until it is known.
#[derive(Debug)]
pub(super) struct Inquiry {
    id: RoundId,
    anchor: Option<Anchor>,
    pub tally: Tally,
    /// The unanswered requests.
    pub calls: Vec<Arc<RemoteCall>>,
    relayed: RelayedQueries,
    not_before: Duration,
}

impl Inquiry {
    /// The caller must have promised not to commit, if it is a decider itself.
    pub fn new(cx: &RoundContext<'_>, id: RoundId, deciders: &Deciders) -> Inquiry {
        let others = match deciders {
            Deciders::Nodes(nodes) => nodes.iter().copied().filter(|node| *node != cx.view.me).collect(),
            Deciders::Anchor(_) => Vec::new(),
        };
        Inquiry {
            id,
            anchor: deciders.anchor(),
            tally: Tally::new(others),
            calls: Vec::new(),
            relayed: RelayedQueries::new(cx),
            not_before: cx.now,
        }
    }

    /// Returns the outcome once it is known. Nodes for which `is_asked` is true get no direct query for now.
    pub fn poll(&mut self, cx: &RoundContext<'_>, is_asked: impl Fn(NodeId) -> bool) -> Option<Cut> {
        let mut known = None;
        self.calls.retain(|call| {
            let Some(result) = call.take() else { return true };
            if let Ok(response) = result {
                known = known.or(response.status.outcome());
                self.tally.record(call.sub_request.to, response.status);
            }
            self.not_before = cx.now + RETRY_INTERVAL;
            false
        });
        self.relayed.collect(cx, |decider, status| {
            known = known.or(status.outcome());
            self.tally.record(decider, status);
        });

        self.tally.waiting.retain(|node| cx.view.process_of(*node).is_some());
        let outcome = if self.anchor.is_some() { known } else { self.tally.outcome() };
        if outcome.is_some() {
            return outcome;
        }

        let holder = self.anchor.and_then(|anchor| holder_of(cx, anchor));
        for node in self.tally.waiting.iter().copied().chain(holder) {
            let is_due = cx.now >= self.not_before && !is_asked(node);
            if is_due && self.calls.iter().all(|call| call.sub_request.to != node) {
                self.calls.push(cx.send(node, &Message::Query(self.id, self.anchor)));
            }
            self.relayed.send(cx, self.id, self.anchor, node);
        }
        None
    }
}

/// Returns the current primary of an anchor's partition.
pub(super) fn holder_of(cx: &RoundContext<'_>, anchor: Anchor) -> Option<NodeId> {
    let metadata = &cx.view.metadata;
    let partition = metadata.splits.successor(anchor.partition, anchor.term, metadata.partitions)?;

    metadata.table[partition.index()].primary.map(|primary| primary.node)
}

/// The nodes that coordinators on this node have recently waited for.
#[derive(Default)]
pub(super) struct Pings(Mutex<BTreeMap<NodeId, Ping>>);

struct Ping {
    message: Message<'static>,
    call: Option<Arc<RemoteCall>>,
    sent: Duration,
    /// Time of the first ping since the last answer.
    silent_since: Option<Duration>,
}

impl Ping {
    fn collect(&mut self) {
        if let Some(result) = self.call.as_ref().and_then(|call| call.take()) {
            (self.call, self.silent_since) = (None, self.silent_since.filter(|_| result.is_err()));
        }
    }

    fn repeat(&mut self, cx: &RoundContext<'_>, node: NodeId) -> Duration {
        if self.call.is_none() && cx.since(self.sent) >= RETRY_INTERVAL {
            (self.call, self.sent) = (Some(cx.send(node, &self.message)), cx.now);
            self.silent_since.get_or_insert(cx.now);
        }
        self.silent_since.map_or(Duration::ZERO, |since| cx.since(since))
    }
}

impl Pings {
    /// Keeps pinging `node`, and returns for how long it has not answered. Any round's ID serves as the payload.
    pub fn silence(&self, cx: &RoundContext<'_>, node: NodeId, id: RoundId) -> Duration {
        let mut pings = self.0.lock();
        let fresh = Ping { message: Message::Probe(id), call: None, sent: Duration::ZERO, silent_since: None };
        let ping = pings.entry(node).or_insert(fresh);
        ping.collect();
        ping.repeat(cx, node)
    }

    /// Returns whether `node` has stopped answering. New rounds wait for it before they take any lock.
    pub fn is_silent(&self, cx: &RoundContext<'_>, node: NodeId) -> bool {
        self.0.lock().get_mut(&node).is_some_and(|ping| {
            ping.collect();
            ping.silent_since.is_some() && ping.repeat(cx, node) >= cx.node.failure_timeout().scale(PROBE_TIMEOUT)
        })
    }
}
