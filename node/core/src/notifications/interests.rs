//! The peer protocol that carries pub/sub messages, keyspace events and tracking invalidations between nodes.
//!
//! Each node advertises its clients' *interest*, and receives only the notifications that match it:
//!
//! ```text
//! interest   a bitmap of 64 Ki channel name buckets · pattern prefixes · whether any client uses tracking
//! SUBSCRIBE  first in its bucket ─► sent to every node before the reply, so that no later message is missed
//! UNSUBSCRIBE, or a restarted node ─► the whole interest is sent shortly after, and retried until acknowledged
//! PUBLISH    ─► sent to the nodes that may have subscribers, which reply with their subscriber count
//! events, changed keys ─► batched in a bounded queue per node; overflow or a failed send is reported as a loss
//! ```
//!
//! A node that has not advertised its interest yet receives all published messages but no events. Channels can share a
//! bucket, so a node may receive a message for which it has no subscriber, and ignores it. Each subscriber receives a
//! message at most once. If a key change is lost, tracking clients are sent an invalidation of all keys.
//!
//! Notifications about blocked clients (`blocking/peers.rs`) use the same requests.
//!
//! `notify-keyspace-events` is a cluster setting in the metadata log. Among nodes that run older releases, the value
//! with the latest timestamp wins, and it is passed to new nodes together with the interest.
//!
//! This file defines the requests between nodes. `interest.rs` defines interests, `peer.rs` holds the state for each
//! peer, and `delivery.rs` routes notifications to their recipients.

mod delivery;
mod interest;
mod peer;

use super::Notifier;
use crate::clients::push::{OutputLimits, Payload, Push};
use crate::clients::subscribed::SubscriptionKind;
use crate::clients::{Client, Wake, WakeSlot};
use crate::invalidation::Invalidator;
use crate::notifications::pubsub::{Subscriptions, confirmation};
use crate::notifications::tracking::Tracking;
use crate::sub_request::ForwardError;
use crate::sub_request::PeerRequests;
use crate::sub_request::SubRequest;
use crate::view::{Owner, View};
use dcache_cluster::metadata::Metadata;
use dcache_keyspace::events::{EventFilter, WatchReason};
use dcache_keyspace::number::parse_integer;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Incarnation, NodeId, Slot, slot_of};
use interest::{Addition, BUCKETS, Interest, Own, PREFIXES_MAX};
use parking_lot::Mutex;
use peer::{Peer, Sending};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The name of the setting that selects keyspace events.
pub(crate) const EVENTS_SETTING: &str = "notify-keyspace-events";

/// Delay before sending to a node again after a failure.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Delay before asking a node for its invalidation records again. Shorter, because this node cannot serve until it has
/// them.
const INVALIDATIONS_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The notification state for this node's clients and for its peers.
#[derive(Debug, Default)]
pub(crate) struct Interests {
    pub subscriptions: Subscriptions,
    /// LOCK: only the clients' push queues may be locked while this is held.
    pub tracking: Mutex<Tracking>,
    pub monitors: Mutex<BTreeMap<u64, Arc<Client>>>,
    pub limits: OutputLimits,
    /// Number of clients disconnected for exceeding their output buffer limit.
    pub cut: AtomicU64,
    own: Mutex<Own>,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// LOCK: held while events are delivered, to keep them in order. Taken before all other locks in this struct.
    delivery: Mutex<()>,
    /// Wakes the task that calls [`Notifier::interest_requests`].
    wake: WakeSlot,
}

fn others(view: &View) -> impl Iterator<Item = NodeId> + '_ {
    view.nodes().iter().filter(|node| node.is_up && node.id != view.me).map(|node| node.id)
}

impl Interests {
    /// Records that `name` has gained its first local subscriber (`on`) or lost its last one. If this widens the node's
    /// advertised interest, returns the update that peers must receive before the client gets its reply.
    pub fn note(&self, kind: SubscriptionKind, name: &[u8], on: bool) -> Option<(u64, Addition)> {
        let mut own = self.own.lock();
        let addition = own.note(kind, name, on)?;
        Some((own.generation, addition))
    }

    /// Wakes the task that sends requests to peers.
    pub(crate) fn wake(&self) {
        self.wake.wake();
    }
}

impl Notifier<'_> {
    /// Registers `wake` to be called when subscribers or blocked clients may have requests for other nodes.
    pub fn set_wake(&self, wake: Wake) {
        // Only one task sends to peers, so later registrations are ignored.
        let _ = self.blocking.interests_wake.set(Arc::clone(&wake));
        self.interests.wake.set(wake);
    }

    /// Builds the requests that announce `additions` to this node's interest (its summary of subscriptions) to the
    /// other nodes. They must be delivered before a subscription or tracking is confirmed to the client.
    pub(crate) fn announce(&self, view: &View, additions: &[(u64, Addition)]) -> PeerRequests {
        let mut args: Vec<Vec<u8>> = vec![b"add".to_vec(), self.config.incarnation.to_string().into_bytes()];
        for (generation, addition) in additions {
            let (kind, subject) = match addition {
                Addition::Bucket(bucket) => ("b", bucket.to_string().into_bytes()),
                Addition::Prefix(prefix) => ("p", prefix.to_vec()),
                Addition::Tracks => ("t", Vec::new()),
                Addition::Wanted(wanted, at_ms) => ("w", format!("{} {at_ms}", wanted.0).into_bytes()),
            };
            args.extend([generation.to_string().into_bytes(), kind.into(), subject]);
        }
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        others(view).map(|id| (id, self.request(&args))).collect()
    }

    /// Builds the requests that query the other nodes about their subscribers.
    pub(crate) fn subscriber_queries<'a>(
        &self,
        view: &View,
        question: &[&'a [u8]],
        more: impl IntoIterator<Item = &'a [u8]>,
    ) -> PeerRequests {
        let args: Vec<&[u8]> = question.iter().copied().chain(more).collect();
        others(view).map(|id| (id, self.request(&args))).collect()
    }

    fn request(&self, args: &[&[u8]]) -> Vec<u8> {
        let me = self.config.id.to_string();
        let args: Vec<&[u8]> =
            [PeerCommand::PubSub.word(), me.as_bytes()].into_iter().chain(args.iter().copied()).collect();
        let mut request = Vec::new();
        encode_request(&args, &mut request);
        request
    }

    /// Sets the keyspace events to publish, and returns the interest update that announces the change to other nodes.
    pub(crate) fn want_events(&self, wanted: EventFilter) -> (u64, Addition) {
        let mut own = self.interests.own.lock();
        own.wanted_at_ms = self.unix_ms().max(own.wanted_at_ms + 1);
        own.generation += 1;
        self.keyspace.events.want(wanted);
        self.keyspace.engine.watch_removals(self.keyspace.events.has_subscribers());
        (own.generation, Addition::Wanted(wanted, own.wanted_at_ms))
    }

    fn learn_wanted(&self, wanted: EventFilter, at_ms: u64) {
        if has_cluster_events(&self.view().metadata) {
            return;
        }
        let mut own = self.interests.own.lock();
        if at_ms > own.wanted_at_ms {
            own.wanted_at_ms = at_ms;
            own.generation += 1;
            self.keyspace.events.want(wanted);
            self.keyspace.engine.watch_removals(self.keyspace.events.has_subscribers());
        }
    }

    /// Updates key change reporting according to whether any local or remote client uses tracking. Returns the interest
    /// update to announce to peers if this node has just gained its first tracking client.
    pub(crate) fn review_tracking(&self) -> Option<(u64, Addition)> {
        let peers_track = self.interests.peers.lock().values().any(Peer::tracks);
        let tracks = self.interests.tracking.lock().count() > 0;
        self.keyspace.events.set(WatchReason::TRACKED, tracks || peers_track);
        self.keyspace.engine.watch_removals(self.keyspace.events.has_subscribers());
        let mut own = self.interests.own.lock();
        if own.tracks == tracks {
            return None;
        }
        own.tracks = tracks;
        own.generation += 1;
        tracks.then_some((own.generation, Addition::Tracks))
    }

    /// Notifies `node` that it is the turn of its blocked client `token`.
    pub(crate) fn notify_turn(&self, node: NodeId, token: u64) {
        self.interests.peers.lock().entry(node).or_default().put([b"w", &token.to_le_bytes(), b""]);
        self.interests.wake();
    }

    fn wake_if_waiting(&self) {
        if self.interests.peers.lock().values().any(|peer| !peer.waiting.is_empty() || peer.has_lost) {
            self.interests.wake();
        }
    }

    /// Applies a view change: invalidates tracked keys whose slots moved to another process, and unsubscribes cluster
    /// clients from shard channels that this node no longer owns.
    pub(crate) fn interests_of_view(&self, before: &View, next: &View) {
        self.interests.peers.lock().retain(|id, _| next.node(*id).is_some());
        if self.interests.tracking.lock().count() > 0 {
            let is_other = |slot: Slot| before.holder(slot) != next.holder(slot);
            // The tracking table does not record a key's database, so any key may be in a pinned database that moved.
            let is_any_other = next.pinned_slots().any(is_other);
            let has_moved = |key: &[u8]| is_any_other || is_other(slot_of(key));
            if next.slots_where(before, is_other).next().is_some() {
                let notices = self.interests.tracking.lock().changed_where(&has_moved, &|id| self.clients.find(id));
                self.post_all(notices);
            }
        }
        let lost = self.interests.subscriptions.shards_where(&|channel| !next.is_mine(slot_of(channel)));
        for (client, channel) in lost {
            self.end_subscription(&client, SubscriptionKind::Shard, &channel);
            let mut push = Vec::new();
            let count = client.subscriptions_of(SubscriptionKind::Shard);
            confirmation("sunsubscribe", Some(&channel), count, &mut Reply::new(&mut push, Version::Resp3));
            self.post(&client, Push::Versioned(Payload::new(push)));
        }
    }

    /// Schedules a flush of the keys visible to memcached clients on every other node.
    pub(crate) fn have_others_flush(&self, view: &View) {
        let mut peers = self.interests.peers.lock();
        for id in others(view) {
            peers.entry(id).or_default().must_flush = true;
        }
        drop(peers);
        self.interests.wake();
    }

    /// Returns the requests to send to peers now. Each peer has at most one request in flight.
    pub fn interest_requests(&self, invalidator: Invalidator<'_>) -> Vec<SubRequest> {
        let view = self.view();
        let now = self.now();
        let own = self.interests.own.lock();
        let generation = own.generation;
        let mut interest = None;

        let mut peers = self.interests.peers.lock();
        let mut parts = Vec::new();
        for id in others(&view) {
            let peer = peers.entry(id).or_default();
            for token in self.blocking.take_gone(id) {
                peer.put([b"x", &token.to_le_bytes(), b""]);
            }

            let Some(process) = view.process_of(id).filter(|_| peer.sending.is_none() && now >= peer.not_before) else {
                continue;
            };

            let request = if let Some(question) = invalidator.invalidations_request(id) {
                peer.sending = Some(Sending::Invalidations);
                question
            } else if let Some(invalidations) = invalidator.next_relay(id) {
                peer.sending = Some(Sending::Relay(invalidations.clone()));
                invalidations.into()
            } else if peer.must_flush {
                peer.sending = Some(Sending::Flush);
                crate::sub_request::flush_request()
            } else if peer.confirmed != Some((process, generation)) {
                peer.sending = Some(Sending::Interest(process, generation));
                interest.get_or_insert_with(|| self.whole_interest(&own)).clone()
            } else if let Some(tokens) = self.blocking.listing(id, now) {
                peer.sending = Some(Sending::Waiters);
                self.request(&[b"waits", self.config.incarnation.to_string().as_bytes(), &tokens])
            } else if !peer.waiting.is_empty() || peer.has_lost {
                peer.sending = Some(Sending::Batch);
                let lost: &[u8] = if std::mem::take(&mut peer.has_lost) { b"1" } else { b"0" };
                let batch = peer.take_batch();
                let args: Vec<&[u8]> =
                    [b"told", lost].into_iter().chain(batch.iter().flatten().map(AsRef::as_ref)).collect();
                self.request(&args)
            } else {
                continue;
            };

            let epoch = if matches!(peer.sending, Some(Sending::Flush)) { view.epoch_named() } else { 0 };
            parts.push(SubRequest { epoch, ..SubRequest::new(id, RequestContext::default(), request) });
        }

        parts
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

    /// Handles the result of a request from [`Notifier::interest_requests`].
    pub fn on_interests_reply(&self, invalidator: Invalidator<'_>, to: NodeId, reply: &Result<Vec<u8>, ForwardError>) {
        let now = self.now();
        let mut peers = self.interests.peers.lock();
        let Some(peer) = peers.get_mut(&to) else { return };

        let is_new = match (peer.sending.take(), reply) {
            (Some(Sending::Interest(process, generation)), Ok(_)) => {
                let is_new = peer.confirmed.is_none_or(|(known, _)| known != process);
                peer.confirmed = Some((process, generation));
                is_new
            }
            (Some(Sending::Invalidations), reply) => {
                if !invalidator.merge_invalidations(to, reply) {
                    peer.not_before = now + INVALIDATIONS_RETRY_DELAY;
                }
                false
            }
            (Some(Sending::Relay(request)), reply) => {
                invalidator.relayed(to, request, reply);
                false
            }
            (Some(Sending::Batch), Err(_)) => {
                peer.has_lost = true;
                peer.not_before = now + RETRY_AFTER;
                false
            }
            (Some(Sending::Waiters), Ok(reply)) => {
                let missing = reply.iter().position(|byte| *byte == b'\n').map_or(reply.len(), |end| end + 1);
                let tokens = reply[missing..].strip_suffix(b"\r\n").unwrap_or_default();
                self.blocking.receive_missing(to, tokens);
                false
            }
            (Some(Sending::Flush), Ok(_)) => {
                peer.must_flush = false;
                false
            }
            (Some(Sending::Interest(..) | Sending::Waiters | Sending::Flush), Err(_)) => {
                peer.not_before = now + RETRY_AFTER;
                false
            }
            (Some(Sending::Batch), Ok(_)) | (None, _) => false,
        };
        drop(peers);

        if is_new && self.interests.tracking.lock().count() > 0 {
            // The peer's current process has not been reporting key changes until now, so invalidate the tracked keys
            // that it owns.
            let view = self.view();
            let has = |slot: Slot| matches!(view.owner(slot), Owner::Other(node) if node.id == to);
            let has_pinned = view.pinned_slots().any(has);
            let is_there = |key: &[u8]| has_pinned || has(slot_of(key));
            let notices = self.interests.tracking.lock().changed_where(&is_there, &|id| self.clients.find(id));
            self.post_all(notices);
        }
    }

    /// Handles a [`PeerCommand::PubSub`] request from another node.
    pub(crate) fn handle_pubsub(&self, version: Version, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
        let malformed = || WireError::Other("ERR malformed pub/sub request from another node".into());
        let arg = |index: usize| args.get(index).unwrap_or_default();
        let text = |index: usize| std::str::from_utf8(arg(index)).unwrap_or_default();
        let number = |index: usize| parse_integer(arg(index)).and_then(|n| u64::try_from(n).ok()).ok_or_else(malformed);

        let from: NodeId = text(1).parse().map_err(|_| malformed())?;
        let mut reply = Reply::new(out, version);

        match arg(2) {
            b"publish" => {
                let kind = if arg(3) == b"shard" { SubscriptionKind::Shard } else { SubscriptionKind::Channel };
                reply.integer(self.deliver(kind, arg(4), arg(5)) as i64);
                return Ok(());
            }
            question @ (b"names" | b"counts") => {
                let of_kind = |kind: &SubscriptionKind| kind.words().0.as_bytes() == arg(3);
                let kind = SubscriptionKind::ALL.into_iter().find(of_kind).ok_or_else(malformed)?;
                match question {
                    b"names" => self.subscribed_names(kind, args.get(4), &mut reply),
                    _ => self.subscribed_counts(kind, args.iter().skip(4), &mut reply),
                }
                return Ok(());
            }
            b"waits" => {
                let incarnation: Incarnation = text(3).parse().map_err(|_| malformed())?;
                reply.bulk(self.blocking.receive_listing(from, incarnation, arg(4), self.now()));
                return Ok(());
            }
            b"interest" => {
                let incarnation: Incarnation = text(3).parse().map_err(|_| malformed())?;
                let generation = number(4)?;
                let tracks = number(5)? == 1;
                let wanted = EventFilter(u32::try_from(number(6)?).map_err(|_| malformed())?);
                self.learn_wanted(wanted, number(7)?);

                let bits = arg(8);
                if (!bits.is_empty() && bits.len() != BUCKETS / 8) || args.len() > 9 + PREFIXES_MAX {
                    return Err(malformed());
                }

                let prefixes = args.iter().skip(9).map(Box::from).collect();
                let interest = Interest { bits: bits.to_vec(), prefixes, tracks };
                self.interests.peers.lock().entry(from).or_default().learn(incarnation.0, generation, interest);
                self.after_hearing();
            }
            b"add" => {
                let incarnation: Incarnation = text(3).parse().map_err(|_| malformed())?;
                for at in (4..args.len()).step_by(3) {
                    let addition = match arg(at + 1) {
                        b"b" => Addition::Bucket(u16::try_from(number(at + 2)?).map_err(|_| malformed())?),
                        b"p" => Addition::Prefix(arg(at + 2).into()),
                        b"t" => Addition::Tracks,
                        b"w" => {
                            let (wanted, at_ms) = text(at + 2).split_once(' ').ok_or_else(malformed)?;
                            let wanted = EventFilter(wanted.parse().map_err(|_| malformed())?);
                            Addition::Wanted(wanted, at_ms.parse().map_err(|_| malformed())?)
                        }
                        _ => return Err(malformed()),
                    };
                    if let Addition::Wanted(wanted, at_ms) = addition {
                        self.learn_wanted(wanted, at_ms);
                        continue;
                    }
                    self.interests.peers.lock().entry(from).or_default().add(incarnation.0, number(at)?, addition);
                }
                self.after_hearing();
            }
            b"told" => {
                if arg(3) == b"1" {
                    self.all_stale_here();
                    self.blocking.may_have_turns(from);
                }

                let token = |index: usize| arg(index).try_into().map(u64::from_le_bytes).map_err(|_| malformed());
                let mut stale = Vec::new();
                for at in (4..args.len()).step_by(3) {
                    match arg(at) {
                        b"e" => self.deliver_event(arg(at + 1), arg(at + 2)),
                        b"i" => stale.push((arg(at + 1), token(at + 2).unwrap_or(0))),
                        b"f" => self.all_stale_here(),
                        b"w" => {
                            // The woken client tracks its keys again, which an older change must not undo.
                            self.stale_here(&std::mem::take(&mut stale));
                            self.blocking.has_turn(token(at + 1)?, from);
                        }
                        b"x" => self.blocking.withdraw(from, token(at + 1)?),
                        _ => return Err(malformed()),
                    }
                }
                self.stale_here(&stale);
            }
            _ => return Err(malformed()),
        }

        reply.ok();
        Ok(())
    }

    fn after_hearing(&self) {
        // The interest update that this returns can be ignored, because the caller that changes this node's own
        // interest also announces it to peers.
        self.review_tracking();
        self.interests.wake();
    }
}

/// Returns `true` if `notify-keyspace-events` has been set through the metadata log, in which case nodes need not learn
/// it from each other.
fn has_cluster_events(metadata: &Metadata) -> bool {
    let mut changes = metadata.settings.revisions().flat_map(|revision| &revision.changes);
    metadata.settings.get(EVENTS_SETTING).is_some() || changes.any(|change| change.name == EVENTS_SETTING)
}
