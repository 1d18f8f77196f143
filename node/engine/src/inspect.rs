//! Inspection for operators: the largest entries, a random sample, miss causes and the miss ratio curve. None of these
//! scans the whole keyspace.

use crate::scan::Visit;
use crate::value::Kind;
use crate::{CurveStats, Engine, MissStats, NamespaceId, item};

/// Maximum number of entries visited in a search for the largest ones.
const VISITS_MAX: u64 = 2_000_000;

/// An entry's metadata, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntrySummary {
    /// The key's slot.
    pub slot: u16,
    /// The key's database.
    pub database: u16,
    /// The key.
    pub key: Vec<u8>,
    /// The namespace that the entry is charged to.
    pub namespace: NamespaceId,
    /// The type of the value.
    pub kind: Kind,
    /// Stored size of the key and value in bytes, including a collection's index structures.
    pub bytes: u64,
    /// Expiry time in Unix milliseconds, if any.
    pub expires_at_ms: Option<u64>,
}

/// The largest entries, and a size bound for all others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Largest {
    /// The entries, largest first.
    pub entries: Vec<EntrySummary>,
    /// Upper bound on the size of any other entry, in bytes.
    pub others_at_most: u64,
}

impl EntrySummary {
    fn of(seen: &Visit<'_>) -> EntrySummary {
        EntrySummary {
            slot: seen.slot,
            database: seen.database,
            key: seen.key.to_vec(),
            namespace: seen.namespace,
            kind: seen.value.kind(),
            bytes: seen.stored_bytes(),
            expires_at_ms: seen.expires_at_ms,
        }
    }
}

impl Engine {
    /// Returns a namespace's estimated misses at other memory sizes, or `None` until it starts evicting. Locks each
    /// stripe once.
    pub fn curve(&self, namespace: NamespaceId) -> Option<CurveStats> {
        let mut stats = self.shared[namespace.index()].curve_stats().filter(|stats| !stats.points.is_empty())?;
        for stripe in &self.stripes {
            let (hits, misses) = stripe.lock().unreported_reads(namespace);
            stats.reads += hits + misses;
            stats.misses += misses;
        }
        Some(stats)
    }

    /// Returns the causes of misses, indexed by namespace id up to the highest id ever used. Locks each stripe once.
    pub fn miss_stats(&self, now_ms: u64) -> Vec<MissStats> {
        let mut stats: Vec<MissStats> = Vec::new();
        for stripe in &self.stripes {
            for (id, part) in stripe.lock().miss_stats(item::tick_of(now_ms)) {
                if stats.len() <= id {
                    stats.resize(id + 1, MissStats::default());
                }
                stats[id].add(&part);
            }
        }
        stats
    }

    /// Returns the `count` largest entries in the `wanted` slots.
    ///
    /// No entry is larger than its slot, so slots are searched from the largest down. The search stops when no
    /// remaining slot can hold a larger entry, or after [`VISITS_MAX`] entries.
    pub fn largest(&self, count: usize, now_ms: u64, wanted: impl Fn(u16) -> bool) -> Largest {
        let mut slots: Vec<(u64, u16)> = Vec::new();
        for stripe in &self.stripes {
            slots.extend(
                stripe.lock().slot_stats().filter(|(slot, ..)| wanted(*slot)).map(|(slot, _, bytes)| (bytes, slot)),
            );
        }
        slots.sort_unstable_by(|a, b| b.cmp(a));

        let mut found: Vec<EntrySummary> = Vec::new();
        let mut visited: u64 = 0;
        // Size of the smallest entry kept so far. Smaller entries need not be copied.
        let mut least = 0;
        for (bytes, slot) in slots {
            let is_full = found.len() >= count;
            if (is_full && bytes <= least) || visited >= VISITS_MAX {
                return Largest { entries: found, others_at_most: bytes.max(least) };
            }

            let stripe = self.stripes[self.stripe_of(slot)].lock();
            stripe.each(slot, |word| {
                visited += 1;
                let seen = Visit::of(&stripe, slot, word);
                if (found.len() < count || seen.stored_bytes() > least) && !seen.is_over(now_ms) {
                    found.push(EntrySummary::of(&seen));
                    if found.len() >= count * 2 {
                        least = keep_largest(&mut found, count);
                    }
                }
            });
            drop(stripe);
            least = keep_largest(&mut found, count);
        }

        Largest { entries: found, others_at_most: least }
    }

    /// Returns a uniform sample of about `count` entries from the `wanted` slots. Samples whole slots, chosen by
    /// `seed`.
    pub fn sample(&self, count: usize, seed: u64, now_ms: u64, wanted: impl Fn(u16) -> bool) -> Vec<EntrySummary> {
        let mut slots: Vec<(u64, u16)> = Vec::new();
        for stripe in &self.stripes {
            let filled =
                stripe.lock().slot_stats().map(|(slot, ..)| slot).filter(|slot| wanted(*slot)).collect::<Vec<_>>();
            // Keys are spread randomly over the slots, and this order is independent of the keys.
            slots.extend(
                filled.into_iter().map(|slot| ((u64::from(slot) ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15), slot)),
            );
        }
        slots.sort_unstable();

        let mut some = Vec::with_capacity(count);
        for (_, slot) in slots {
            if some.len() >= count {
                break;
            }
            let stripe = self.stripes[self.stripe_of(slot)].lock();
            stripe.each(slot, |word| {
                let seen = Visit::of(&stripe, slot, word);
                // Do not copy all of an oversized slot, such as one that is filled through a hash tag.
                if some.len() < count * 2 && !seen.is_over(now_ms) {
                    some.push(EntrySummary::of(&seen));
                }
            });
        }

        some
    }
}

/// Sorts `found` and keeps the `count` largest. Returns the size of the smallest one kept, or 0 if there are fewer than
/// `count`.
fn keep_largest(found: &mut Vec<EntrySummary>, count: usize) -> u64 {
    found.sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| a.key.cmp(&b.key)));
    found.truncate(count);
    found.last().filter(|_| found.len() == count).map_or(0, |last| last.bytes)
}
