//! The keyspace events for one peer that replies wait for. See [`dcache_keyspace::deliveries`].

use super::peer::Peer;
use crate::Notifier;
use dcache_protocol::NodeId;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Time for which a reply waits for its events, at the default failure timeout. A peer that takes longer is not awaited
/// until it has caught up, so that one stalled subscriber's node cannot slow down all writes.
pub const EVENT_TIMEOUT: Duration = Duration::from_millis(250);

/// The unacknowledged events for one peer, oldest first.
#[derive(Debug, Default)]
pub(super) struct AwaitedEvents {
    events: VecDeque<AwaitedEvent>,
    /// The peer is not awaited until it has acknowledged the entries below this number.
    lags_until: u64,
}

#[derive(Debug)]
struct AwaitedEvent {
    number: u64,
    /// The number of the event's entry in the peer's queue.
    entry: u64,
    sent_at: Duration,
}

impl AwaitedEvents {
    pub fn has_any(&self) -> bool {
        !self.events.is_empty()
    }
}

impl Peer {
    /// Returns whether replies may wait for this peer.
    pub(super) fn keeps_up(&self) -> bool {
        !self.is_failing && self.queue.first() >= self.awaited_events.lags_until
    }

    /// Awaits the newest entry of the queue, which is the event `number`.
    pub(super) fn await_event(&mut self, number: u64, now: Duration) {
        self.awaited_events.events.push_back(AwaitedEvent { number, entry: self.queue.end() - 1, sent_at: now });
    }

    /// Returns the number of the oldest event that is still awaited, unless it was sent before `cutoff`.
    fn oldest_awaited_event(&mut self, cutoff: Duration) -> Option<u64> {
        let awaited = &mut self.awaited_events;
        while awaited.events.pop_front_if(|event| event.entry < self.queue.first()).is_some() {}

        let oldest = awaited.events.front()?;
        if oldest.sent_at >= cutoff && !self.is_failing {
            return Some(oldest.number);
        }

        awaited.events.clear();
        awaited.lags_until = self.queue.end();
        None
    }
}

impl Notifier<'_> {
    /// Releases the replies whose events have been acknowledged by all peers, or are overdue.
    pub(super) fn settle_events(&self, peers: &mut BTreeMap<NodeId, Peer>) {
        let deliveries = &self.keyspace.events.deliveries;
        let Some(newest) = deliveries.pending() else { return };

        let cutoff = self.now().saturating_sub(self.lease.failure_timeout().scale(EVENT_TIMEOUT));
        let oldest = peers.values_mut().filter_map(|peer| peer.oldest_awaited_event(cutoff)).min();
        deliveries.settle(oldest.map_or(newest, |number| number - 1));
    }
}
