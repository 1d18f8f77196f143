//! The notification state for one peer: its interest, its queue, and what it has acknowledged.
//!
//! The state follows the peer's process in this node's view, and never the requests that arrive.

use super::awaited_events::AwaitedEvents;
use super::contact::{Contact, lapse_timeout};
use super::interest::Interest;
use super::queue::{Entry, Kind, Queue};
use crate::receipt::Receipt;
use dcache_protocol::{FailureTimeout, Incarnation};
use dcache_state::clients::subscribed::SubscriptionKind;
use std::sync::Arc;
use std::time::Duration;

/// The notification state for another node.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The peer's process, or `None` while it is marked down.
    pub process: Option<Incarnation>,
    /// The last process that was up.
    last_process: Option<Incarnation>,
    /// The epoch since which both processes have been up. The peer must have applied it to accept this node's interest.
    pub epoch: u64,
    pub advertised: Advertised,
    /// The generation of this node's interest that the peer has acknowledged.
    pub confirmed: Option<u64>,
    /// The clients that wait for the peer to acknowledge this node's interest, each with the generation that it needs.
    pub unconfirmed: Vec<(u64, Arc<Receipt>)>,
    pub queue: Queue,
    pub awaited_events: AwaitedEvents,
    pub contact: Contact,
    /// The time of the peer's last request that can have made it current (`contact.rs`).
    vouched_at: Duration,
    /// Set if messages are dropped, because the peer will disconnect its subscribers anyway.
    pub is_cut_off: bool,
    /// Set if the last interest or batch got no reply.
    pub is_failing: bool,
    /// Set if the peer has refused this node's interest, because its view is too old.
    pub is_behind: bool,
    /// Set if a batch has precedence over the interest, so that frequent subscriptions cannot starve the queue.
    pub is_batch_next: bool,
    /// Set until the peer has run a delayed memcached `flush_all`.
    pub must_flush: bool,
    pub sending: Option<Sending>,
    /// The earliest times for the next request of any kind, for the next batch, and for the next interest.
    pub not_before: Duration,
    pub batch_not_before: Duration,
    pub interest_not_before: Duration,
}

/// The interest that a peer has advertised.
#[derive(Debug, Default)]
pub(super) struct Advertised {
    generation: u64,
    /// `None` if it is unknown.
    interest: Option<Interest>,
}

/// The request that is in flight to a peer.
#[derive(Clone, Debug)]
pub(super) enum Sending {
    /// A generation of this node's interest.
    Interest(u64),
    /// The entries below the number `end`.
    Batch {
        end: u64,
        sent_at: Duration,
    },
    /// A request whose reply no longer matters.
    Outdated,
    /// A request for the peer's invalidation records.
    Invalidations,
    /// An invalidation relayed on behalf of a third node.
    Relay(Box<[u8]>),
    /// The list of this node's clients that are blocked on the peer's keys.
    Waiters,
    Flush,
}

impl Peer {
    /// Returns `true` if the peer is up and may have a subscriber for `channel`.
    pub fn may_want(&self, kind: SubscriptionKind, bucket: u16, channel: &[u8]) -> bool {
        let interest = self.advertised.interest.as_ref();
        self.process.is_some() && interest.is_none_or(|interest| interest.has(kind, bucket, channel))
    }

    /// Returns `true` if the peer is up and has tracking clients.
    pub fn tracks(&self) -> bool {
        self.process.is_some() && self.advertised.interest.as_ref().is_some_and(|interest| interest.tracks)
    }

    /// Records that the peer has been marked down, or that `process` has been up since `epoch`. All waits for the peer end.
    pub fn follow(&mut self, process: Option<Incarnation>, epoch: u64, now: Duration) {
        let mut old = std::mem::take(self);
        let last_process = process.or(old.last_process);
        let is_same = last_process == old.last_process;

        if old.process.is_some() {
            old.queue.acknowledge(old.queue.end(), &[]);
        } else if is_same {
            // The process has returned, and may receive a batch before it learns that it was down.
            old.queue.lose_until(epoch);
        }

        let sending = match old.sending {
            Some(Sending::Interest(_) | Sending::Batch { .. }) => Some(Sending::Outdated),
            sending => sending,
        };
        *self = Peer {
            process,
            last_process,
            epoch,
            advertised: if is_same { old.advertised } else { Advertised::default() },
            queue: old.queue,
            vouched_at: now,
            must_flush: old.must_flush,
            sending,
            ..Peer::default()
        };
    }

    /// Records that the peer has acknowledged `generation` of this node's interest.
    pub fn confirm(&mut self, generation: u64) {
        self.confirmed = Some(generation);
        self.unconfirmed.retain(|(needed, _)| *needed > generation);
    }

    /// Schedules this node's interest to be sent again, because the peer may not have it.
    pub fn unconfirm(&mut self) {
        self.confirmed = None;
        if matches!(self.sending, Some(Sending::Interest(_))) {
            self.sending = Some(Sending::Outdated);
        }
    }

    /// Like [`Peer::unconfirm`], but also fails the clients that wait for the peer's acknowledgement.
    pub fn fail_unconfirmed(&mut self) {
        self.unconfirm();
        for (_, receipt) in self.unconfirmed.drain(..) {
            receipt.fail();
        }
    }

    /// Forgets the peer's interest, and asks for it again. Until it arrives, the peer gets all messages and events.
    pub fn forget_interest(&mut self) {
        if std::mem::take(&mut self.advertised).interest.is_some() {
            self.queue.put(Entry::new(Kind::InterestForgotten, b"", b""));
        }
    }

    /// Promises to wait for the peer's acknowledgements for a while. Returns `false` if its interest is unknown.
    pub fn vouch(&mut self, now: Duration) -> bool {
        let is_known = self.advertised.interest.is_some();
        if is_known {
            self.vouched_at = now;
            self.is_cut_off = false;
            self.is_failing = false;
        }
        is_known
    }

    /// Ends the waits for the queued entries if the oldest is overdue. `allowance` is the extra time for a busy node.
    ///
    /// They succeed only if the peer has lapsed while this node was still up, because only then is the peer sure to
    /// disconnect its subscribers, whatever becomes of this node.
    pub fn expire_waits(&mut self, now: Duration, timeout: FailureTimeout, allowance: Duration, has_lease: bool) {
        let lapse = lapse_timeout(timeout);
        if self.queue.awaited_since().is_some_and(|since| now >= since + lapse + allowance) {
            self.is_cut_off = now >= self.vouched_at + lapse;
            self.queue.give_up(!self.is_cut_off || !has_lease);
        }
    }
}

impl Advertised {
    /// Stores a full copy of the interest, unless it is older than the known one.
    pub fn learn(&mut self, generation: u64, interest: Interest) {
        if self.interest.is_some() && generation < self.generation {
            return;
        }

        self.generation = generation;
        self.interest = Some(interest);
    }
}
