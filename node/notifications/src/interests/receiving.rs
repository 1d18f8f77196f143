//! Serves the requests of other nodes: their interests, their notifications, and their questions about subscribers.

use super::interest::{BUCKETS, Interest, PREFIXES_MAX};
use super::losses::Missed;
use super::queue::Kind;
use crate::Notifier;
use crate::tracking::Invalidated;
use dcache_keyspace::events::EventFilter;
use dcache_keyspace::number::parse_integer;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::{Incarnation, NodeId};
use dcache_state::clients::subscribed::SubscriptionKind;
use std::str::FromStr;

/// Number of senders at which the positions of processes that are no longer up are forgotten.
const SENDERS_MAX: usize = 16 << 10;

/// An entry of a batch.
#[derive(Clone, Copy)]
struct Received<'a> {
    kind: Kind,
    subject: &'a [u8],
    payload: &'a [u8],
}

impl Notifier<'_> {
    /// Handles a [`dcache_protocol::peer::PeerCommand::PubSub`] request from another node.
    pub fn handle_pubsub(&self, version: Version, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
        let arg = |index: usize| args.get(index).unwrap_or_default();
        let from: NodeId = parse(args, 1)?;
        let kind = if arg(3) == b"shard" { SubscriptionKind::Shard } else { SubscriptionKind::Channel };
        let mut reply = Reply::new(out, version);

        match arg(2) {
            b"receivers" => reply.integer(self.count_receivers(kind, arg(4)) as i64),
            question @ (b"names" | b"counts") => {
                let of_kind = |kind: &SubscriptionKind| kind.words().0.as_bytes() == arg(3);
                let kind = SubscriptionKind::ALL.into_iter().find(of_kind).ok_or_else(malformed)?;
                match question {
                    b"names" => self.subscribed_names(kind, args.get(4), &mut reply),
                    _ => self.subscribed_counts(kind, args.iter().skip(4), &mut reply),
                }
            }
            b"waits" => reply.bulk(self.blocking.receive_listing(from, parse(args, 3)?, arg(4), self.now())),
            b"interest" => {
                self.receive_interest(from, args)?;
                reply.ok();
            }
            b"batch" => self.receive_batch(from, args, &mut reply)?,
            _ => return Err(malformed()),
        }
        Ok(())
    }

    /// Stores a peer's interest. Refuses it if the sender's process is not up in this node's view, because a later view
    /// would discard what this node has acknowledged.
    fn receive_interest(&self, from: NodeId, args: Args<'_>) -> Result<(), WireError> {
        let process: Incarnation = parse(args, 3)?;
        let generation = number(args, 4)?;
        let tracks = number(args, 5)? == 1;
        self.learn_wanted(EventFilter(parse(args, 6)?), number(args, 7)?);

        let bits = args.get(8).unwrap_or_default();
        if (!bits.is_empty() && bits.len() != BUCKETS / 8) || args.len() > 9 + PREFIXES_MAX {
            return Err(malformed());
        }
        let prefixes = args.iter().skip(9).map(Box::from).collect();
        let interest = Interest { bits: bits.to_vec(), prefixes, tracks };

        let mut peers = self.interests.peers.lock();
        let peer = peers.get_mut(&from).filter(|peer| peer.process == Some(process)).ok_or(WireError::NotServing)?;
        peer.advertised.learn(generation, interest);
        peer.vouch(self.now());
        drop(peers);

        self.review_tracking();
        Ok(())
    }

    /// Applies the entries of a batch that have not arrived before, and writes the acknowledgement.
    ///
    /// A batch that has timed out can still arrive, even after later ones or at the same time on another worker.
    fn receive_batch(&self, from: NodeId, args: Args<'_>, reply: &mut Reply<'_>) -> Result<(), WireError> {
        let sender: Incarnation = parse(args, 3)?;
        let recipient: Incarnation = parse(args, 4)?;
        let first = number(args, 5)?;
        let entries = entries_of(args, 6)?;

        let mut positions = self.interests.delivery.lock();
        if positions.len() >= SENDERS_MAX {
            let view = self.view();
            positions.retain(|(node, process), _| view.process_of(*node) == Some(*process));
        }
        let position = positions.entry((from, sender)).or_default();
        let repeated = position.saturating_sub(first).min(entries.len() as u64) as usize;
        let received = (*position).max(first + entries.len() as u64);
        *position = received;

        let mut counts: Vec<usize> = entries[..repeated].iter().map(|entry| self.count_again(entry)).collect();
        counts.extend(self.apply_entries(from, &entries[repeated..]));

        let mut queued = -1;
        let mut peers = self.interests.peers.lock();
        if let Some(peer) = peers.get_mut(&from).filter(|peer| peer.process == Some(sender)) {
            peer.contact.note_received(received);
            // A new process cannot speak for the queue of the one that the sender means.
            if recipient == self.config.incarnation && peer.vouch(self.now()) {
                queued = if peer.queue.is_empty() { 0 } else { peer.queue.end() as i64 };
            }
        }
        drop(peers);
        drop(positions);

        let reached: Vec<(u64, usize)> = (first..).zip(counts).filter(|(_, count)| *count > 0).collect();
        reply.array(1 + 2 * reached.len());
        reply.integer(queued);
        for (entry, count) in reached {
            reply.integer(entry as i64);
            reply.integer(count as i64);
        }
        Ok(())
    }

    /// Applies entries in order. Returns the number of clients that each has reached, if its sender waits for that.
    fn apply_entries(&self, from: NodeId, entries: &[Received<'_>]) -> Vec<usize> {
        let mut counts = Vec::with_capacity(entries.len());

        // A broadcast client gets one invalidation for consecutive changes.
        for run in entries.chunk_by(|one, next| one.kind == Kind::Changed && next.kind == Kind::Changed) {
            if run[0].kind == Kind::Changed {
                let changes: Vec<(&[u8], u64)> =
                    run.iter().map(|entry| (entry.subject, id_of(entry.payload))).collect();
                self.stale_here(&changes);
                counts.resize(counts.len() + run.len(), 0);
            } else {
                counts.push(self.apply_entry(from, run[0]));
            }
        }
        counts
    }

    fn apply_entry(&self, from: NodeId, entry: Received<'_>) -> usize {
        let Received { kind, subject, payload } = entry;

        match kind {
            Kind::Message => return self.deliver(SubscriptionKind::Channel, subject, payload),
            Kind::ShardMessage => return self.deliver(SubscriptionKind::Shard, subject, payload),
            Kind::Event => self.deliver_event(subject, payload),
            Kind::Changed => self.stale_here(&[(subject, id_of(payload))]),
            Kind::ChangedAll => self.all_stale_here(),
            Kind::Turn => self.blocking.has_turn(id_of(subject), from),
            Kind::Gone => self.blocking.withdraw(from, id_of(subject)),
            Kind::Redirect => return usize::from(self.add_target(from, id_of(subject))),
            Kind::RedirectedKey => self.notify_target(from, id_of(subject), Invalidated::Keys(&[payload])),
            Kind::RedirectedAll => self.notify_target(from, id_of(subject), Invalidated::Everything),
            Kind::RedirectBroken => self.on_broken_redirect(from, id_of(subject)),
            Kind::InterestForgotten => self.repeat_interest(from),
            Kind::LostEvents => self.on_loss(from, Missed::RemoteEvents),
            // This node has warned its listeners when it learned that it had been marked down. Later ones have missed nothing.
            Kind::LostMessages if !subject.is_empty() && self.view().epoch_named() >= id_of(subject) => {
                self.resync(from)
            }
            Kind::LostMessages => self.on_loss(from, Missed::Messages),
        }
        0
    }

    /// Estimates the count of an entry whose first acknowledgement was lost.
    fn count_again(&self, entry: &Received<'_>) -> usize {
        match entry.kind {
            Kind::Message => self.count_receivers(SubscriptionKind::Channel, entry.subject),
            Kind::ShardMessage => self.count_receivers(SubscriptionKind::Shard, entry.subject),
            Kind::Redirect => usize::from(self.clients.find(id_of(entry.subject)).is_some()),
            _ => 0,
        }
    }
}

/// Parses the entries that begin at the argument `start`.
fn entries_of(args: Args<'_>, start: usize) -> Result<Vec<Received<'_>>, WireError> {
    let mut entries = Vec::new();
    for at in (start..args.len()).step_by(3) {
        let kind = args.get(at).and_then(Kind::from_code).ok_or_else(malformed)?;
        let subject = args.get(at + 1).ok_or_else(malformed)?;
        let payload = args.get(at + 2).ok_or_else(malformed)?;
        entries.push(Received { kind, subject, payload });
    }
    Ok(entries)
}

/// Decodes a token or an ID. Returns 0, which is neither, if there is none.
fn id_of(bytes: &[u8]) -> u64 {
    <[u8; 8]>::try_from(bytes).map_or(0, u64::from_le_bytes)
}

/// Parses a number below 2^63.
fn number(args: Args<'_>, index: usize) -> Result<u64, WireError> {
    let number = args.get(index).and_then(parse_integer);
    number.and_then(|number| u64::try_from(number).ok()).ok_or_else(malformed)
}

fn parse<T: FromStr>(args: Args<'_>, index: usize) -> Result<T, WireError> {
    let text = args.get(index).and_then(|arg| std::str::from_utf8(arg).ok());
    text.and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

fn malformed() -> WireError {
    WireError::Other("ERR malformed pub/sub request from another node".into())
}
