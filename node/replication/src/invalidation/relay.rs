//! Relays invalidations for a node that cannot reach their destination directly.
//!
//! ```text
//! n1 ─✗─► n3        n1 ─ dcache.markvia n3 … ─► n2 ─ dcache.mark … ─► n3
//! ```
//!
//! The relaying node always replies immediately, so the originating node polls until the destination's reply has
//! arrived.

use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of relayed requests kept, and the time for which each is kept.
const KEPT_MAX: usize = 1000;
const KEPT_FOR: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Relay {
    since: Duration,
    is_sent: bool,
    reply: Option<Vec<u8>>,
}

/// The destination node and the encoded request.
type RelayedRequest = (NodeId, Box<[u8]>);

/// The requests that this node is relaying.
#[derive(Debug, Default)]
pub(super) struct Relays(Mutex<BTreeMap<RelayedRequest, Relay>>);

impl Relays {
    /// Returns the destination's reply if it has arrived. Otherwise queues the request, unless it is already queued or
    /// the table is full.
    pub fn request(&self, to: NodeId, request: &[u8], now: Duration) -> Option<Vec<u8>> {
        let mut relays = self.0.lock();
        relays.retain(|_, relay| now.saturating_sub(relay.since) < KEPT_FOR);
        let place = (to, Box::from(request));
        if let Some(reply) = relays.get(&place).and_then(|relay| relay.reply.clone()) {
            relays.remove(&place);
            return Some(reply);
        }
        if relays.len() < KEPT_MAX {
            relays.entry(place).or_insert(Relay { since: now, is_sent: false, reply: None });
        }
        None
    }

    /// Returns the next unsent request for node `to`, and marks it as sent.
    pub fn next(&self, to: NodeId) -> Option<Box<[u8]>> {
        let mut relays = self.0.lock();
        let ((_, request), relay) = relays.iter_mut().find(|((of, _), relay)| *of == to && !relay.is_sent)?;
        relay.is_sent = true;
        Some(request.clone())
    }

    /// Stores the destination's reply. If `reply` is `None`, delivery failed and the request is removed so that it can
    /// be retried.
    pub fn on_reply(&self, to: NodeId, request: Box<[u8]>, reply: Option<&[u8]>) {
        let mut relays = self.0.lock();
        let place = (to, request);
        match (relays.get_mut(&place), reply) {
            (Some(relay), Some(reply)) => relay.reply = Some(reply.to_vec()),
            _ => _ = relays.remove(&place),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_sent_once_and_reply_returned_once() {
        let (relays, to) = (Relays::default(), NodeId(3));
        let at = Duration::from_secs;
        assert_eq!(relays.request(to, b"a", at(1)), None);
        assert_eq!(relays.request(to, b"a", at(2)), None);
        assert_eq!((relays.next(NodeId(4)), relays.next(to)), (None, Some(b"a"[..].into())));
        assert_eq!(relays.next(to), None);
        relays.on_reply(to, b"a"[..].into(), Some(b"+1"));
        assert_eq!(relays.request(to, b"a", at(3)).as_deref(), Some(&b"+1"[..]));
        assert_eq!(relays.request(to, b"a", at(3)), None);
        relays.next(to);
        relays.on_reply(to, b"a"[..].into(), None);
        assert_eq!(
            (relays.request(to, b"a", at(4)), relays.next(to)),
            (None, Some(b"a"[..].into())),
            "a failed request is sent again"
        );
        assert_eq!((relays.request(to, b"b", at(20)), relays.0.lock().len()), (None, 1));
    }
}
