//! The notification state for one peer: its interest, its queue of pending notifications, and what it has acknowledged.
//!
//! `interest.rs` defines interests, and [`crate::notifications::interests`] sends the queued notifications.

use super::interest::{Addition, Interest};
use crate::clients::subscribed::SubscriptionKind;
use dcache_protocol::Incarnation;
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of a peer's incremental interest updates that are kept while waiting for a full copy of its interest
/// that includes them.
const LATE_MAX: usize = 4096;

/// Maximum size of the notifications queued for one peer.
const WAITING_BYTES_MAX: usize = 16 << 20;

/// Approximate size of one batch of notifications.
const BATCH_BYTES: usize = 1 << 20;

/// The notification state for another node.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The incarnation of the process that advertised `interest`.
    incarnation: u64,
    generation: u64,
    /// The peer's interest, or `None` if it has not been advertised yet.
    pub(super) interest: Option<Interest>,
    /// The peer's incremental interest updates that are newer than the last full copy of its interest, with their
    /// generations, oldest first.
    late: Vec<(u64, Addition)>,
    /// The peer's incarnation and the generation of this node's interest that it has acknowledged.
    pub(super) confirmed: Option<(Incarnation, u64)>,
    pub(super) sending: Option<Sending>,
    /// Queued notifications, each consisting of a kind, a subject and a message.
    pub(super) waiting: Vec<[Box<[u8]>; 3]>,
    waiting_bytes: usize,
    /// Set if a notification was lost because the queue overflowed or a send failed.
    pub(super) has_lost: bool,
    /// Set until the peer has run a delayed memcached `flush_all`.
    pub(super) must_flush: bool,
    pub(super) not_before: Duration,
}

#[derive(Clone, Debug)]
pub(super) enum Sending {
    Interest(Incarnation, u64),
    Batch,
    /// A request for the peer's invalidation records.
    Invalidations,
    /// An invalidation relayed on behalf of a third node.
    Relay(Box<[u8]>),
    /// The list of this node's clients that are blocked on the peer's keys.
    Waiters,
    Flush,
}

impl Peer {
    /// Returns `true` if the peer may have a subscriber for `channel`.
    pub(super) fn may_want(&self, kind: SubscriptionKind, bucket: u16, channel: &[u8]) -> bool {
        self.interest.as_ref().is_none_or(|interest| interest.has(kind, bucket, channel))
    }

    pub(super) fn tracks(&self) -> bool {
        self.interest.as_ref().is_some_and(|interest| interest.tracks)
    }

    pub(super) fn learn(&mut self, incarnation: u64, generation: u64, interest: Interest) {
        if self.incarnation != incarnation {
            self.incarnation = incarnation;
            self.generation = 0;
            self.late.clear();
            self.forget_waiting();
        }
        if self.interest.is_some() && generation < self.generation {
            return;
        }

        self.generation = generation;
        self.late.retain(|(of, _)| *of > generation);
        let mut interest = interest;
        for (_, addition) in &self.late {
            interest.add(addition);
        }
        self.interest = Some(interest);
    }

    pub(super) fn add(&mut self, incarnation: u64, generation: u64, addition: Addition) {
        if self.incarnation != incarnation || self.late.len() >= LATE_MAX {
            // Forget the interest until the peer sends all of it again. If the peer has restarted, the queued
            // notifications were meant for its previous process.
            if self.incarnation != incarnation {
                self.forget_waiting();
            }
            *self = Peer { incarnation, interest: None, late: Vec::new(), generation: 0, ..std::mem::take(self) };
        }
        if let Some(interest) = &mut self.interest {
            interest.add(&addition);
        }
        if generation > self.generation {
            self.late.push((generation, addition));
        }
        if self.interest.is_none() && self.late.iter().any(|(_, late)| *late == Addition::Tracks) {
            // A tracking peer must not miss any key change, so assume an interest in everything. Unwanted messages are
            // harmless.
            let mut interest = Interest { prefixes: BTreeSet::from([Box::default()]), ..Interest::default() };
            for (_, late) in &self.late {
                interest.add(late);
            }
            self.interest = Some(interest);
        }
    }

    fn forget_waiting(&mut self) {
        self.waiting.clear();
        self.waiting_bytes = 0;
    }

    pub(super) fn put(&mut self, entry: [&[u8]; 3]) {
        let bytes: usize = entry.iter().map(|part| part.len() + 24).sum();
        if self.waiting_bytes + bytes > WAITING_BYTES_MAX {
            self.forget_waiting();
            self.has_lost = true;
            return;
        }
        self.waiting_bytes += bytes;
        self.waiting.push(entry.map(Box::from));
    }

    pub(super) fn take_batch(&mut self) -> Vec<[Box<[u8]>; 3]> {
        let mut bytes = 0;
        let is_in = |entry: &&[Box<[u8]>; 3]| {
            let fits = bytes < BATCH_BYTES;
            bytes += entry.iter().map(|part| part.len() + 24).sum::<usize>();
            fits
        };
        let count = self.waiting.iter().take_while(is_in).count();
        let batch: Vec<_> = self.waiting.drain(..count).collect();
        self.waiting_bytes -= batch.iter().flatten().map(|part| part.len() + 24).sum::<usize>();
        batch
    }
}
