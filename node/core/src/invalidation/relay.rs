//! Marks that another node has this one bring to a third, which it cannot reach itself.
//!
//! ```text
//! n1 ─✗─► n3        n1 ─ dcache.markvia n3 … ─► n2 ─ dcache.mark … ─► n3
//! ```
//!
//! Whoever asked asks again until the answer has come: this node answers nothing later than at once.

use dcache_protocol::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Requests that are kept at a time, and how long each is.
const KEPT_MAX: usize = 1000;
const KEPT_FOR: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Relay {
    since: Duration,
    is_sent: bool,
    reply: Option<Vec<u8>>,
}

/// A request: its node and its text.
type RelayedRequest = (NodeId, Box<[u8]>);

/// Requests for other nodes.
#[derive(Debug, Default)]
pub(super) struct Relays(Mutex<BTreeMap<RelayedRequest, Relay>>);

impl Relays {
    /// The answer to a request, if it has come; else it is on its way from now on.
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

    /// What is to be sent to a node next.
    pub fn next(&self, to: NodeId) -> Option<Box<[u8]>> {
        let mut relays = self.0.lock();
        let ((_, request), relay) = relays.iter_mut().find(|((of, _), relay)| *of == to && !relay.is_sent)?;
        relay.is_sent = true;
        Some(request.clone())
    }

    /// None: it did not get there.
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
    fn a_request_is_sent_once_and_its_answer_told_once() {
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
        assert_eq!((relays.request(to, b"a", at(4)), relays.next(to)), (None, Some(b"a"[..].into())), "once more");
        assert_eq!((relays.request(to, b"b", at(20)), relays.0.lock().len()), (None, 1));
    }
}
