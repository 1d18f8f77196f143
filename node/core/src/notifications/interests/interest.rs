//! What clients of a node are interested in: what this node says of its own, and what it knows of another's. How that is told is in
//! [`crate::notifications::interests`].

use crate::clients::subscribed::SubscriptionKind;
use dcache_keyspace::events::EventFilter;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const BUCKETS: usize = 1 << 16;

/// Beginnings of patterns told apart; with more, every message is of interest.
pub(super) const PREFIXES_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 64;

/// This node's own interest.
#[derive(Debug, Default)]
pub(super) struct Own {
    /// Grows with each change.
    pub(super) generation: u64,
    /// Names by bucket; empty while there were none yet.
    counts: Vec<i32>,
    prefixes: BTreeMap<Box<[u8]>, i32>,
    pub(super) tracks: bool,
    /// When the events wanted were set, in Unix milliseconds.
    pub(super) wanted_at_ms: u64,
}

/// An addition to an interest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Addition {
    Bucket(u16),
    Prefix(Box<[u8]>),
    Tracks,
    Wanted(EventFilter, u64),
}

/// What another node is interested in.
#[derive(Clone, Debug, Default)]
pub(super) struct Interest {
    /// Empty: no bucket.
    pub(super) bits: Vec<u8>,
    pub(super) prefixes: BTreeSet<Box<[u8]>>,
    pub(super) tracks: bool,
}

/// FNV-1a, the same on every node.
pub(super) fn bucket_of(kind: SubscriptionKind, name: &[u8]) -> u16 {
    let salt = [kind as u8];
    let hash = salt
        .iter()
        .chain(name)
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    (hash ^ hash >> 32) as u16
}

/// What every channel that matches the pattern begins with.
fn prefix_of(pattern: &[u8]) -> &[u8] {
    let end = pattern.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(pattern.len());
    &pattern[..end.min(PREFIX_BYTES_MAX)]
}

impl Own {
    /// A name has its first subscriber here, or its last one is gone. The addition, if others do not know of it.
    pub(super) fn note(&mut self, kind: SubscriptionKind, name: &[u8], on: bool) -> Option<Addition> {
        let by = if on { 1 } else { -1 };
        if kind == SubscriptionKind::Pattern {
            let prefix: Box<[u8]> = prefix_of(name).into();
            let count = self.prefixes.entry(prefix.clone()).or_default();
            *count += by;
            let now = *count;
            if now == 0 {
                self.prefixes.remove(&prefix);
            }
            self.generation += u64::from(now == i32::from(on));
            return (on && now == 1).then_some(Addition::Prefix(prefix));
        }
        if self.counts.is_empty() {
            self.counts = vec![0; BUCKETS];
        }
        let bucket = bucket_of(kind, name);
        let count = &mut self.counts[usize::from(bucket)];
        *count += by;
        self.generation += u64::from(*count == i32::from(on));
        (on && *count == 1).then_some(Addition::Bucket(bucket))
    }

    pub(super) fn interest(&self) -> Interest {
        let mut bits = Vec::new();
        if self.counts.iter().any(|count| *count > 0) {
            bits = vec![0_u8; BUCKETS / 8];
            for (bucket, _) in self.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
                bits[bucket / 8] |= 1 << (bucket % 8);
            }
        }
        let is_short = self.prefixes.len() <= PREFIXES_MAX;
        let prefixes =
            if is_short { self.prefixes.keys().cloned().collect() } else { BTreeSet::from([Box::default()]) };
        Interest { bits, prefixes, tracks: self.tracks }
    }
}

impl Interest {
    pub(super) fn has(&self, kind: SubscriptionKind, bucket: u16, channel: &[u8]) -> bool {
        let bucket = usize::from(bucket);
        let has_bucket = self.bits.get(bucket / 8).is_some_and(|byte| byte >> (bucket % 8) & 1 == 1);
        has_bucket
            || kind == SubscriptionKind::Channel && self.prefixes.iter().any(|prefix| channel.starts_with(prefix))
    }

    pub(super) fn add(&mut self, addition: &Addition) {
        match addition {
            Addition::Bucket(bucket) => {
                self.bits.resize(BUCKETS / 8, 0);
                self.bits[usize::from(*bucket) / 8] |= 1 << (bucket % 8);
            }
            Addition::Prefix(prefix) => drop(self.prefixes.insert(prefix.clone())),
            Addition::Tracks => self.tracks = true,
            Addition::Wanted(..) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_match_those_of_released_nodes() {
        assert_eq!(bucket_of(SubscriptionKind::Channel, b"news"), 33117);
        assert_eq!(bucket_of(SubscriptionKind::Shard, b"news"), 42001);
    }
}
