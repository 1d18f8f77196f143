//! Replays a trace through one of the engine's policies, on a metadata-only store.
//!
//! Unlike in a node, entries have no overhead beyond their key and value, there is only one stripe, and nothing
//! expires.

use super::exact::Score;
use super::trace::{Trace, TraceOp};
use crate::Choice;
use crate::policy::mini::Mini;
use crate::policy::{NamespacePolicy, Policy};
use std::sync::Arc;

/// Number of segments in the store, roughly as many as a namespace has per stripe in the engine.
const SEGMENTS: u64 = 128;

/// The clock rate and hash seed of a replay.
#[derive(Clone, Copy, Debug)]
pub struct ReplayClock {
    /// Number of requests per tick.
    pub requests_per_tick: u32,
    /// Seed for hashing keys.
    pub seed: u64,
}

impl Default for ReplayClock {
    fn default() -> ReplayClock {
        ReplayClock { requests_per_tick: 1, seed: 0 }
    }
}

/// The result of a replay.
#[derive(Clone, Debug)]
pub struct ReplayResult {
    /// The gets and misses.
    pub score: Score,
    /// Bytes copied by reclamation per byte evicted.
    pub copied: f64,
    /// The final choice, if the policy is `auto`.
    pub choice: Option<Choice>,
}

/// Replays a trace through a policy, in a cache that holds `capacity` bytes of keys and values.
pub fn replay(trace: &Trace, capacity: u64, policy: Policy, clock: ReplayClock) -> ReplayResult {
    let shared = Arc::new(NamespacePolicy::default());
    let mut replacement = policy.replacement(&shared);
    let mut store = Mini::new(capacity, SEGMENTS);
    let mut score = Score::default();
    for (index, request) in trace.requests.iter().enumerate() {
        let hash = hash(u64::from(request.key) ^ clock.seed << 32);
        let now = index as u32 / clock.requests_per_tick.max(1);
        if request.op == TraceOp::Delete {
            store.remove(hash);
            continue;
        }
        let is_hit = store.request(replacement.as_mut(), hash, request.bytes, now);
        if request.op == TraceOp::Get {
            score.count(is_hit);
        }
    }
    score.held = store.len();
    let copied = store.work.copied as f64 / store.work.evicted.max(1) as f64;
    ReplayResult { score, copied, choice: (policy == Policy::Auto).then(|| shared.choice()) }
}

/// Hashes a key with SplitMix64.
pub(super) fn hash(key: u64) -> u64 {
    let mut value = (key + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
