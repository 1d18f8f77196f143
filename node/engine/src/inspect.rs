//! Entries as an operator asks for them: the largest, and a random sample. Neither is a scan of all. And why reads found none.

use crate::scan::Visit;
use crate::value::{Kind, ValueRef};
use crate::{CurveStats, Engine, MissStats, NamespaceId, item};

/// Entries that a search for the largest looks at, at most.
const VISITS_MAX: u64 = 2_000_000;

/// An entry without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntrySummary {
    pub slot: u16,
    pub database: u16,
    pub key: Vec<u8>,
    pub namespace: NamespaceId,
    pub kind: Kind,
    /// Of key and value, with what a collection takes to be found in.
    pub bytes: u64,
    pub expires_at_ms: Option<u64>,
}

/// The largest entries, and what is known of all others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Largest {
    /// The largest first.
    pub entries: Vec<EntrySummary>,
    /// No other entry has more bytes than this.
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
            bytes: bytes_of(seen),
            expires_at_ms: seen.expires_at_ms,
        }
    }
}

fn bytes_of(seen: &Visit<'_>) -> u64 {
    let value = match seen.value {
        ValueRef::String(bytes) | ValueRef::Packed(bytes) => bytes.len(),
        ValueRef::Large(large) => large.heap_bytes(),
    };
    (seen.key.len() + value) as u64
}

impl Engine {
    /// What a namespace would miss with other amounts of memory; none as long as it evicts nothing. Takes every stripe's lock once.
    pub fn curve(&self, namespace: NamespaceId) -> Option<CurveStats> {
        let mut stats = self.shared[namespace.index()].curve_stats().filter(|stats| !stats.points.is_empty())?;
        for stripe in &self.stripes {
            let (hits, misses) = stripe.lock().unreported_reads(namespace);
            stats.reads += hits + misses;
            stats.misses += misses;
        }
        Some(stats)
    }

    /// Why reads missed, by namespace id, up to the highest that was ever used. Takes every stripe's lock once.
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

    /// The `count` largest entries of the slots that are `wanted`. No entry has more bytes than its slot, so it looks at the slots
    /// with the most, until none is left that could have a larger one than those found, or until it has looked at [`VISITS_MAX`] entries.
    pub fn largest(&self, count: usize, now_ms: u64, wanted: impl Fn(u16) -> bool) -> Largest {
        let mut slots: Vec<(u64, u16)> = Vec::new();
        for stripe in &self.stripes {
            slots.extend(
                stripe.lock().slot_stats().filter(|(slot, ..)| wanted(*slot)).map(|(slot, _, bytes)| (bytes, slot)),
            );
        }
        slots.sort_unstable_by(|a, b| b.cmp(a));
        let (mut found, mut visited): (Vec<EntrySummary>, u64) = (Vec::new(), 0);
        // The least of what is kept: who is smaller need not be copied.
        let mut least = 0;
        for (bytes, slot) in slots {
            let is_full = found.len() >= count;
            if is_full && bytes <= least || visited >= VISITS_MAX {
                return Largest { entries: found, others_at_most: bytes.max(least) };
            }
            let stripe = self.stripes[self.stripe_of(slot)].lock();
            stripe.each(slot, |word| {
                visited += 1;
                let seen = Visit::of(&stripe, slot, word);
                if (found.len() < count || bytes_of(&seen) > least) && !seen.is_over(now_ms) {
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

    /// About `count` entries of the slots that are `wanted`, each as likely as any other: all of some slots, which are chosen by `seed`.
    pub fn sample(&self, count: usize, seed: u64, now_ms: u64, wanted: impl Fn(u16) -> bool) -> Vec<EntrySummary> {
        let mut slots: Vec<(u64, u16)> = Vec::new();
        for stripe in &self.stripes {
            let filled =
                stripe.lock().slot_stats().map(|(slot, ..)| slot).filter(|slot| wanted(*slot)).collect::<Vec<_>>();
            // Keys are spread over slots as if by chance, and this order has nothing to do with them.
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
                // A slot that has more than were asked for, as that of a hash tag, is not copied whole.
                if some.len() < count * 2 && !seen.is_over(now_ms) {
                    some.push(EntrySummary::of(&seen));
                }
            });
        }
        some
    }
}

/// Keeps the `count` largest, in order; the bytes of the last one, 0 while there are fewer.
fn keep_largest(found: &mut Vec<EntrySummary>, count: usize) -> u64 {
    found.sort_by(|a, b| b.bytes.cmp(&a.bytes).then_with(|| a.key.cmp(&b.key)));
    found.truncate(count);
    found.last().filter(|_| found.len() == count).map_or(0, |last| last.bytes)
}
