//! A node's interest: a compact summary of its clients' subscriptions and tracking. [`crate::notifications::interests`]
//! exchanges interests between nodes.

use crate::clients::subscribed::SubscriptionKind;
use dcache_keyspace::events::EventFilter;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const BUCKETS: usize = 1 << 16;

/// Maximum number of distinct pattern prefixes in an interest. With more, the node asks for all messages.
pub(super) const PREFIXES_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 64;

/// This node's own interest, with the reference counts needed to maintain it.
#[derive(Debug, Default)]
pub(super) struct Own {
    /// Incremented on every change.
    pub(super) generation: u64,
    /// Number of subscribed names in each bucket. Empty until the first subscription.
    counts: Vec<i32>,
    prefixes: BTreeMap<Box<[u8]>, i32>,
    pub(super) tracks: bool,
    /// Time at which `notify-keyspace-events` was last set, in Unix milliseconds.
    pub(super) wanted_at_ms: u64,
}

/// An incremental addition to a node's interest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Addition {
    Bucket(u16),
    Prefix(Box<[u8]>),
    Tracks,
    Wanted(EventFilter, u64),
}

/// A node's interest, as advertised to its peers.
#[derive(Clone, Debug, Default)]
pub(super) struct Interest {
    /// One bit per bucket. Empty if no bucket is set.
    pub(super) bits: Vec<u8>,
    pub(super) prefixes: BTreeSet<Box<[u8]>>,
    pub(super) tracks: bool,
}

/// Hashes a channel name to its bucket with FNV-1a. The result must be the same on every node.
pub(super) fn bucket_of(kind: SubscriptionKind, name: &[u8]) -> u16 {
    let salt = [kind as u8];
    let hash = salt
        .iter()
        .chain(name)
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    (hash ^ hash >> 32) as u16
}

/// Returns a literal prefix shared by all channels that match `pattern`.
fn prefix_of(pattern: &[u8]) -> &[u8] {
    let end = pattern.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(pattern.len());
    &pattern[..end.min(PREFIX_BYTES_MAX)]
}

impl Own {
    /// Records that `name` has gained its first local subscriber (`on`) or lost its last one. If this widens the node's
    /// interest, returns the update to announce to peers.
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
