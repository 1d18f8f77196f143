//! Another node as this one talks to it: what it is interested in, what waits for it, and what it has confirmed. Interests themselves
//! are in `interest.rs`, who sends what waits in [`crate::notifications::interests`].

use super::interest::{Addition, Interest};
use crate::clients::subscribed::SubscriptionKind;
use dcache_protocol::Incarnation;
use std::collections::BTreeSet;
use std::time::Duration;

/// Additions to an interest that may come before the whole they are not in.
const LATE_MAX: usize = 4096;

/// What may wait for one node.
const WAITING_BYTES_MAX: usize = 16 << 20;

/// What is sent to one node at once, about.
const BATCH_BYTES: usize = 1 << 20;

/// Another node.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// Of the process that told its interest.
    incarnation: u64,
    generation: u64,
    /// None: not told yet.
    pub(super) interest: Option<Interest>,
    /// Additions with their generations, newest last; those that the whole interest has are gone.
    late: Vec<(u64, Addition)>,
    /// What it has confirmed of this node's interest, and as which process.
    pub(super) confirmed: Option<(Incarnation, u64)>,
    pub(super) sending: Option<Sending>,
    /// Kind, subject, message.
    pub(super) waiting: Vec<[Box<[u8]>; 3]>,
    waiting_bytes: usize,
    /// Something did not fit, or did not arrive.
    pub(super) has_lost: bool,
    /// It has not flushed yet what memcached's clients had flushed later.
    pub(super) must_flush: bool,
    pub(super) not_before: Duration,
}

#[derive(Clone, Debug)]
pub(super) enum Sending {
    Interest(Incarnation, u64),
    Batch,
    /// It is asked for its marks.
    Invalidations,
    /// Another node's marks for it.
    Relay(Box<[u8]>),
    /// Whose clients wait at that node.
    Waiters,
    Flush,
}

impl Peer {
    /// Whether a message may have a receiver there.
    pub(super) fn may_want(&self, kind: SubscriptionKind, bucket: u16, channel: &[u8]) -> bool {
        self.interest.as_ref().is_none_or(|interest| interest.has(kind, bucket, channel))
    }

    pub(super) fn tracks(&self) -> bool {
        self.interest.as_ref().is_some_and(|interest| interest.tracks)
    }

    pub(super) fn learn(&mut self, incarnation: u64, generation: u64, interest: Interest) {
        if self.incarnation != incarnation {
            (self.incarnation, self.generation) = (incarnation, 0);
            self.late.clear();
            self.forget_waiting();
        }
        if self.interest.is_some() && generation < self.generation {
            return;
        }
        self.generation = generation;
        self.late.retain(|(of, _)| *of > generation);
        let mut interest = interest;
        self.late.iter().for_each(|(_, addition)| interest.add(addition));
        self.interest = Some(interest);
    }

    pub(super) fn add(&mut self, incarnation: u64, generation: u64, addition: Addition) {
        if self.incarnation != incarnation || self.late.len() >= LATE_MAX {
            // What the rest is it will say itself; what waited was for the process before.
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
            // Of changes of keys it must not miss one; that it may get messages it has no use for does no harm.
            let mut interest = Interest { prefixes: BTreeSet::from([Box::default()]), ..Interest::default() };
            self.late.iter().for_each(|(_, late)| interest.add(late));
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
