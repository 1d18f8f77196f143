//! A node's interest: a compact summary of its clients' subscriptions and tracking. [`crate::interests`]
//! exchanges interests between nodes.

use dcache_state::clients::subscribed::SubscriptionKind;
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
    /// The generation of the last change that added something.
    pub(super) widened: u64,
    /// Number of subscribed names in each bucket, and one bit per bucket that has any. Empty until the first subscription.
    counts: Vec<i32>,
    bits: Vec<u8>,
    /// Number of set bits.
    buckets: usize,
    prefixes: BTreeMap<Box<[u8]>, i32>,
    tracks: bool,
    /// Time at which `notify-keyspace-events` was last set, in Unix milliseconds.
    pub(super) wanted_at_ms: u64,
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
pub(super) fn prefix_of(pattern: &[u8]) -> &[u8] {
    let end = pattern.iter().position(|byte| b"*?[\\".contains(byte)).unwrap_or(pattern.len());
    &pattern[..end.min(PREFIX_BYTES_MAX)]
}

impl Own {
    /// Records that `name` has gained its first local subscriber (`on`) or lost its last one.
    pub(super) fn note(&mut self, kind: SubscriptionKind, name: &[u8], on: bool) {
        let has_changed = match kind {
            SubscriptionKind::Pattern => self.note_prefix(prefix_of(name), on),
            _ => self.note_bucket(usize::from(bucket_of(kind, name)), on),
        };
        if has_changed {
            self.note_change(on);
        }
    }

    pub(super) fn set_tracks(&mut self, tracks: bool) {
        if std::mem::replace(&mut self.tracks, tracks) != tracks {
            self.note_change(tracks);
        }
    }

    /// Returns `true` if any client subscribes or uses tracking.
    pub(super) fn has_listeners(&self) -> bool {
        self.tracks || self.buckets > 0 || !self.prefixes.is_empty()
    }

    pub(super) fn interest(&self) -> Interest {
        let bits = if self.buckets > 0 { self.bits.clone() } else { Vec::new() };
        let is_short = self.prefixes.len() <= PREFIXES_MAX;
        let prefixes =
            if is_short { self.prefixes.keys().cloned().collect() } else { BTreeSet::from([Box::default()]) };
        Interest { bits, prefixes, tracks: self.tracks }
    }

    /// Counts a pattern. Returns `true` if its prefix has been added or removed.
    fn note_prefix(&mut self, prefix: &[u8], on: bool) -> bool {
        let count = self.prefixes.entry(prefix.into()).or_default();
        *count += if on { 1 } else { -1 };
        let has_changed = *count == i32::from(on);

        if *count == 0 {
            self.prefixes.remove(prefix);
        }
        has_changed
    }

    /// Counts a name. Returns `true` if its bucket has been added or removed.
    fn note_bucket(&mut self, bucket: usize, on: bool) -> bool {
        self.counts.resize(BUCKETS, 0);
        self.bits.resize(BUCKETS / 8, 0);

        self.counts[bucket] += if on { 1 } else { -1 };
        debug_assert!(self.counts[bucket] >= 0, "a name is counted before it is removed");
        if self.counts[bucket] != i32::from(on) {
            return false;
        }

        self.bits[bucket / 8] ^= 1 << (bucket % 8);
        self.buckets = if on { self.buckets + 1 } else { self.buckets - 1 };
        true
    }

    fn note_change(&mut self, is_addition: bool) {
        self.generation += 1;
        if is_addition {
            self.widened = self.generation;
        }
    }
}

impl Interest {
    pub(super) fn has(&self, kind: SubscriptionKind, bucket: u16, channel: &[u8]) -> bool {
        let bucket = usize::from(bucket);
        let has_bucket = self.bits.get(bucket / 8).is_some_and(|byte| byte >> (bucket % 8) & 1 == 1);
        has_bucket
            || kind == SubscriptionKind::Channel && self.prefixes.iter().any(|prefix| channel.starts_with(prefix))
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
