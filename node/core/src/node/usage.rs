//! This node's data for the key, miss and error reports. [`dcache_state::monitoring::usage`] merges the data of all
//! nodes.

use super::Node;
use dcache_engine::{EntrySummary, KNOWN_MS, MissesAtSize};
use dcache_protocol::Slot;
use dcache_protocol::client_errors::ClientErrors;
use dcache_protocol::misses::{MissCounts, NodeMisses, SampledCurve, SampledMisses, SampledPoint};
use dcache_protocol::usage::{LargestKeys, SAMPLE_KEYS, SampledKeys, SampledUsage, StoredKey, UsageBy, name_text};
use dcache_state::monitoring::usage;
use dcache_state::monitoring::usage::sampler::WINDOW;
use dcache_state::view::View;

impl Node {
    /// Summarizes the sampled requests of this node's clients over the last minute.
    pub fn sampled_usage(&self, by: UsageBy) -> SampledUsage {
        let now = self.now();
        let sample = self.sampler.since(now.saturating_sub(WINDOW));
        let rows = usage::rows_of_a_node(self.view().metadata.nodes.len());
        usage::sum(sample, by, now.saturating_sub(self.started), rows)
    }

    /// Moves the sampled requests to memory that this thread allocates. Dropping the result frees their old memory.
    pub fn relocate_samples(&self) -> Box<dyn Send> {
        Box::new(self.sampler.relocate())
    }

    /// Returns the `count` largest keys that this node serves.
    pub fn largest_keys(&self, count: usize) -> LargestKeys {
        let view = self.view();
        let now_ms = self.time.entry_ms(self.now());
        let largest = self.engine().largest(count, now_ms, |slot| is_mine(&view, slot));
        let items = largest.entries.iter().map(|entry| stored_key(&view, entry, now_ms)).collect();
        LargestKeys { items, others_at_most: largest.others_at_most, missing: Vec::new() }
    }

    /// Returns a random sample of the keys that this node serves.
    pub fn sampled_keys(&self) -> SampledKeys {
        let view = self.view();
        let now_ms = self.time.entry_ms(self.now());
        let entries = self.engine().sample(SAMPLE_KEYS, self.random(), now_ms, |slot| is_mine(&view, slot));
        let stats = self.engine().slot_stats();
        let items = stats.iter().filter(|(slot, ..)| is_mine(&view, *slot)).map(|(_, items, _)| items).sum();
        SampledKeys { keys: entries.iter().map(|entry| stored_key(&view, entry, now_ms)).collect(), items }
    }

    /// Returns this node's miss causes and miss ratio curves, by namespace.
    pub fn misses(&self) -> NodeMisses {
        let view = self.view();
        let now_ms = self.time.entry_ms(self.now());
        let by_id = self.engine().miss_stats(now_ms);

        let of = |stats: &dcache_engine::MissCauseCounts| {
            let dcache_engine::MissCauseCounts {
                new,
                expired,
                evicted,
                deleted,
                evictions,
                evicted_soon,
                expired_soon,
            } = *stats;
            MissCounts { new, expired, evicted, deleted, evictions, evicted_soon, expired_soon }
        };

        let namespaces = view.namespaces().filter_map(|(id, spec)| {
            let stats = by_id.get(usize::from(id.0))?;
            Some(SampledMisses {
                namespace: spec.name.to_string(),
                sampled: stats.sampled,
                total: of(&stats.total),
                recent: stats.recent.iter().map(of).collect(),
                hits: stats.hits,
                misses: stats.misses,
                curve: self.engine().curve(id).map(|curve| SampledCurve {
                    memory_bytes: curve.memory_bytes,
                    reads: curve.reads,
                    misses: curve.misses,
                    points: curve.points.iter().map(point).collect(),
                }),
            })
        });

        let uptime_ms = self.uptime().as_millis() as u64;
        NodeMisses { window_ms: uptime_ms.min(KNOWN_MS + now_ms % KNOWN_MS), namespaces: namespaces.collect() }
    }

    /// Returns the errors sent to this node's clients since startup.
    pub fn client_errors(&self) -> ClientErrors {
        self.errors.sum()
    }
}

fn is_mine(view: &View, slot: u16) -> bool {
    Slot::new(slot).is_some_and(|slot| view.is_mine(slot))
}

fn stored_key(view: &View, entry: &EntrySummary, now_ms: u64) -> StoredKey {
    StoredKey {
        name: name_text(&entry.key).into(),
        namespace: view.namespace(entry.namespace).name.as_str().into(),
        kind: entry.kind.name().into(),
        bytes: entry.bytes,
        ttl_ms: entry.expires_at_ms.map(|at| at.saturating_sub(now_ms)),
        node: None,
    }
}

fn point(point: &MissesAtSize) -> SampledPoint {
    let of = |parts: &[f32]| parts.iter().map(|misses| f64::from(*misses)).collect();
    SampledPoint {
        quarters: point.quarters,
        misses: of(&point.misses),
        at_present: of(&point.at_present),
        bytes_error: f64::from(point.bytes_error),
    }
}
