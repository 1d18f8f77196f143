//! Chooses the next request for each peer, and handles its reply.

use super::contact::{Check, Silence};
use super::interest::Own;
use super::peer::{Peer, Sending};
use super::queue::{Entry, Kind};
use crate::Notifier;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, parse_value};
use dcache_protocol::{Incarnation, NodeId};
use dcache_replication::invalidation::Invalidator;
use dcache_state::sub_request::{ForwardError, SubRequest};
use dcache_state::view::View;
use std::time::Duration;

/// Delay before sending to a node again after a failure.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Delay before repeating a request that a node could not serve with its view. Shorter, because clients wait for it.
const BEHIND_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The state that the requests for all peers are built from.
struct Sender<'a> {
    notifier: Notifier<'a>,
    invalidator: Invalidator<'a>,
    view: &'a View,
    own: &'a Own,
    now: Duration,
    /// The encoded interest, once a peer has needed it.
    interest: Option<Vec<u8>>,
}

/// The reply to a batch.
struct Acknowledgement {
    /// See [`Check::end`]. `None` if the peer does not send this node its notifications.
    queued: Option<u64>,
    /// The entries that have reached clients, by number, and how many they have reached.
    counts: Vec<(u64, usize)>,
}

impl Notifier<'_> {
    /// Handles the timeouts, and returns the requests to send to peers now. Each peer has at most one request in flight.
    /// `allowance` returns the extra time that a busy peer gets.
    pub fn interest_requests(
        &self,
        invalidator: Invalidator<'_>,
        allowance: &dyn Fn(NodeId) -> Duration,
    ) -> Vec<SubRequest> {
        let view = self.view();
        let timeout = self.lease.failure_timeout();
        let has_lease = self.has_lease(&view);

        self.disconnect_orphaned_targets(&view);
        let has_targets = self.interests.targets.lock().has_any();

        let own = self.interests.own.lock();
        let mut peers = self.interests.peers.lock();
        let now = self.now();
        let sends_checks = own.has_listeners() || has_targets;
        let mut sender = Sender { notifier: *self, invalidator, view: &view, own: &own, now, interest: None };

        let mut requests = Vec::new();
        let mut silent = Vec::new();
        for (&id, peer) in peers.iter_mut() {
            let Some(process) = peer.process else { continue };
            let extra = allowance(id);
            peer.expire_waits(now, timeout, extra, has_lease);

            if !sends_checks && peer.unconfirmed.is_empty() {
                peer.contact.stop();
            } else if let Some(silence) = peer.contact.watch(now, timeout, extra) {
                if silence == Silence::Long {
                    peer.fail_unconfirmed();
                }
                // A node that is still catching up on the metadata has nothing to publish.
                let is_harmless = peer.is_behind && has_lease;
                silent.push((id, if is_harmless { Silence::Short } else { silence }));
            }

            requests.extend(sender.next_request(id, process, peer));
        }
        drop(sender);
        self.settle_events(&mut peers);
        drop(peers);
        drop(own);

        for (id, silence) in silent {
            self.on_silence(id, silence);
        }
        requests
    }

    /// Handles the result of a request from [`Notifier::interest_requests`].
    pub fn on_interests_reply(&self, invalidator: Invalidator<'_>, to: NodeId, reply: &Result<Vec<u8>, ForwardError>) {
        let now = self.now();
        let mut peers = self.interests.peers.lock();
        let Some(peer) = peers.get_mut(&to) else { return };
        let was_confirmed = peer.confirmed.is_some();

        match (peer.sending.take(), reply) {
            (Some(Sending::Interest(generation)), reply) => on_interest_reply(peer, generation, reply, now),
            (Some(Sending::Batch { end, sent_at }), reply) => match Acknowledgement::decode(reply) {
                Some(acknowledgement) => acknowledgement.apply(peer, end, sent_at),
                None => note_failure(peer, now),
            },
            (Some(Sending::Invalidations), reply) => {
                let is_merged = invalidator.merge_invalidations(to, reply);
                peer.not_before = if is_merged { now } else { now + BEHIND_RETRY_DELAY };
            }
            (Some(Sending::Relay(request)), reply) => {
                invalidator.relayed(to, request, reply);
            }
            (Some(Sending::Waiters), Ok(reply)) => {
                let missing = reply.iter().position(|byte| *byte == b'\n').map_or(reply.len(), |end| end + 1);
                let tokens = reply[missing..].strip_suffix(b"\r\n").unwrap_or_default();
                self.blocking.receive_missing(to, tokens);
            }
            (Some(Sending::Flush), Ok(_)) => peer.must_flush = false,
            (Some(Sending::Waiters | Sending::Flush), Err(_)) => peer.not_before = now + RETRY_AFTER,
            (Some(Sending::Outdated) | None, _) => {}
        }

        let is_new = !was_confirmed && peer.confirmed.is_some();
        self.settle_events(&mut peers);
        drop(peers);

        if is_new {
            // The peer may not have reported key changes until now.
            self.stale_at(to);
        }
    }

    fn whole_interest(&self, own: &Own) -> Vec<u8> {
        let interest = own.interest();
        let numbers =
            [own.generation, u64::from(interest.tracks), u64::from(self.keyspace.events.wanted().0), own.wanted_at_ms];
        let numbers: Vec<String> = numbers.iter().map(u64::to_string).collect();
        let incarnation = self.config.incarnation.to_string();
        let mut args: Vec<&[u8]> = vec![b"interest", incarnation.as_bytes()];
        args.extend(numbers.iter().map(String::as_bytes));
        args.push(&interest.bits);
        args.extend(interest.prefixes.iter().map(AsRef::as_ref));
        self.request(&args)
    }
}

impl Sender<'_> {
    fn next_request(&mut self, id: NodeId, process: Incarnation, peer: &mut Peer) -> Option<SubRequest> {
        let notifier = self.notifier;
        for token in notifier.blocking.take_gone(id) {
            peer.queue.put(Entry::new(Kind::Gone, &token.to_le_bytes(), b""));
        }

        if peer.sending.is_some() || self.now < peer.not_before {
            return None;
        }

        let is_batch_due = self.is_batch_due(peer);
        let mut epoch = 0;
        let (sending, request): (Sending, Vec<u8>) = if let Some(question) = self.invalidator.invalidations_request(id)
        {
            (Sending::Invalidations, question)
        } else if let Some(invalidations) = self.invalidator.next_relay(id) {
            (Sending::Relay(invalidations.clone()), invalidations.into())
        } else if peer.must_flush {
            epoch = self.view.epoch_named();
            (Sending::Flush, dcache_state::sub_request::flush_request())
        } else if self.is_interest_due(peer) && !(is_batch_due && peer.is_batch_next) {
            epoch = peer.epoch;
            let own = self.own;
            let request = self.interest.get_or_insert_with(|| notifier.whole_interest(own));
            (Sending::Interest(own.generation), request.clone())
        } else if let Some(tokens) = notifier.blocking.listing(id, self.now) {
            let incarnation = notifier.config.incarnation.to_string();
            (Sending::Waiters, notifier.request(&[b"waits", incarnation.as_bytes(), &tokens]))
        } else if is_batch_due {
            peer.is_batch_next = false;
            peer.contact.note_sent(self.now);
            self.batch(process, peer)
        } else {
            return None;
        };

        peer.sending = Some(sending);
        Some(SubRequest { epoch, ..SubRequest::new(id, RequestContext::default(), request) })
    }

    fn is_interest_due(&self, peer: &Peer) -> bool {
        peer.confirmed != Some(self.own.generation)
            && self.now >= peer.interest_not_before
            && self.notifier.is_member(self.view)
    }

    fn is_batch_due(&self, peer: &Peer) -> bool {
        let timeout = self.notifier.lease.failure_timeout();
        let is_check_due = peer.confirmed.is_some() && peer.contact.is_check_due(self.now, timeout);

        self.now >= peer.batch_not_before && (is_check_due || !peer.queue.is_empty())
    }

    /// Encodes the oldest entries in the queue of `peer`, whose process is `process`.
    fn batch(&self, process: Incarnation, peer: &Peer) -> (Sending, Vec<u8>) {
        let entries = peer.queue.batch();
        let end = peer.queue.first() + entries.len() as u64;

        let header =
            [self.notifier.config.incarnation.to_string(), process.to_string(), peer.queue.first().to_string()];
        let mut args: Vec<&[u8]> = vec![&b"batch"[..]];
        args.extend(header.iter().map(String::as_bytes));
        args.extend(entries.iter().flat_map(|entry| entry.args()));
        (Sending::Batch { end, sent_at: self.now }, self.notifier.request(&args))
    }
}

impl Acknowledgement {
    /// Decodes an array of `queued`, which is -1 for `None`, and of the pairs of `counts`.
    fn decode(reply: &Result<Vec<u8>, ForwardError>) -> Option<Acknowledgement> {
        let bytes = reply.as_ref().ok()?;
        let Ok(Some((Value::Array(values), _))) = parse_value(bytes, &Limits::default()) else { return None };
        let number = |value: &Value| match value {
            Value::Integer(number) => u64::try_from(*number).ok(),
            _ => None,
        };

        let (queued, pairs) = values.split_first()?;
        let mut counts = Vec::new();
        for [entry, count] in pairs.as_chunks::<2>().0 {
            counts.push((number(entry)?, usize::try_from(number(count)?).ok()?));
        }
        Some(Acknowledgement { queued: number(queued), counts })
    }

    fn apply(self, peer: &mut Peer, end: u64, sent_at: Duration) {
        peer.queue.acknowledge(end, &self.counts);
        peer.is_failing = false;
        peer.is_cut_off = false;

        if let Some(end) = self.queued
            && peer.confirmed.is_some()
        {
            peer.contact.note_check(Check { sent_at, end });
        }
    }
}

/// Handles the reply to `generation` of this node's interest.
fn on_interest_reply(peer: &mut Peer, generation: u64, reply: &Result<Vec<u8>, ForwardError>, now: Duration) {
    let is_accepted = reply.as_ref().is_ok_and(|reply| reply.starts_with(b"+"));
    peer.is_behind = matches!(reply, Err(ForwardError::NotOwner));
    // After a failure, the interest goes first again. Successful checks would hide that it does not arrive.
    peer.is_batch_next = is_accepted || peer.is_behind;

    if is_accepted {
        peer.confirm(generation);
        peer.is_failing = false;
    } else if peer.is_behind {
        peer.interest_not_before = now + BEHIND_RETRY_DELAY;
    } else {
        note_failure(peer, now);
    }
}

fn note_failure(peer: &mut Peer, now: Duration) {
    peer.is_failing = true;
    peer.batch_not_before = now + RETRY_AFTER;
    peer.interest_not_before = now + RETRY_AFTER;
}
