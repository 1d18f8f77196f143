//! Selects the keys that represent a namespace, and tracks the namespace's total size.
//!
//! This is spatial sampling (C. Waldspurger et al., "Efficient MRC construction with SHARDS", FAST 2015). A key is
//! sampled if `h` bits of its hash are zero, so either all or none of its requests are seen. A cache with 1/2^h of the
//! memory and 1/2^h of the keys behaves like the full one. `h`, the number of *halvings*, adapts so that at most a few
//! thousand cached entries are sampled.
//!
//! Each stripe reports its size when it reclaims. Before the first report, the total is unknown and is treated as
//! infinite. All atomics are relaxed, because the values are independent.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// Approximate maximum number of sampled entries in a namespace.
pub const HELD_MAX: u64 = 4096;

/// Minimum number of sampled entries for a meaningful result.
pub const HELD_MIN: usize = 200;

/// A namespace's sampling rate and total size.
#[derive(Debug, Default)]
pub struct SampledPart {
    /// One key in 2^`halvings` is sampled.
    halvings: AtomicU32,
    /// Number of stripes that hold part of the namespace. `reported` is the number that have reported their size.
    parts: AtomicU32,
    reported: AtomicU32,
    /// Sum of the reported entry counts. `bytes` is the sum of the reported sizes.
    items: AtomicU64,
    bytes: AtomicU64,
}

/// Remixes a key's hash, so that sampling is independent of other uses of its bits.
pub fn mixed(hash: u64) -> u32 {
    (hash.wrapping_mul(0xd6e8_feb8_6659_fd93) >> 32) as u32
}

/// Returns whether a key is in a sample of one key in 2^`halvings`.
#[inline]
pub fn is_sampled(mixed: u32, halvings: u32) -> bool {
    mixed & ((1 << halvings) - 1) == 0
}

/// Adjusts `halvings` by at most one, towards a sample of between `most / 4` and `most` of the `items`.
pub fn adapted(halvings: u32, items: u64, most: u64) -> u32 {
    match items >> halvings {
        held if held > most && halvings < 31 => halvings + 1,
        held if held < most / 4 && halvings > 0 => halvings - 1,
        _ => halvings,
    }
}

impl SampledPart {
    pub fn halvings(&self) -> u32 {
        self.halvings.load(Relaxed)
    }

    /// Returns whether a key is sampled.
    #[inline]
    pub fn has(&self, hash: u64) -> bool {
        is_sampled(mixed(hash), self.halvings())
    }

    /// Returns the namespace's total entries and bytes, or `None` before the first report. Stripes that have not
    /// reported are assumed to be of average size.
    pub fn whole(&self) -> Option<(u64, u64)> {
        let parts = u64::from(self.parts.load(Relaxed));
        let reported = u64::from(self.reported.load(Relaxed));
        let items = self.items.load(Relaxed);
        let bytes = self.bytes.load(Relaxed);

        (reported > 0 && items > 0).then(|| (items * parts.max(1) / reported, bytes * parts.max(1) / reported))
    }

    /// Sets the sampling rate. Must be called by one thread at a time.
    pub fn set_halvings(&self, halvings: u32) {
        self.halvings.store(halvings, Relaxed);
    }

    pub fn join(&self) -> StripeReport {
        self.parts.fetch_add(1, Relaxed);
        StripeReport::default()
    }

    /// Unregisters a stripe. Returns `true` if it was the last one.
    pub fn leave(&self, part: &mut StripeReport) -> bool {
        if part.has_reported {
            self.items.fetch_sub(part.items, Relaxed);
            self.bytes.fetch_sub(part.bytes, Relaxed);
            self.reported.fetch_sub(1, Relaxed);
        }
        self.parts.fetch_sub(1, Relaxed) == 1
    }

    /// Reports a stripe's current size. Small changes are skipped, to avoid writing to memory that all stripes read.
    pub fn report(&self, part: &mut StripeReport, items: u64, bytes: u64) {
        if part.has_reported && items.abs_diff(part.items) * 32 < items && bytes.abs_diff(part.bytes) * 32 < bytes {
            return;
        }
        if !std::mem::replace(&mut part.has_reported, true) {
            self.reported.fetch_add(1, Relaxed);
        }
        // The differences wrap, so adding them subtracts if the stripe has shrunk.
        self.items.fetch_add(items.wrapping_sub(std::mem::replace(&mut part.items, items)), Relaxed);
        self.bytes.fetch_add(bytes.wrapping_sub(std::mem::replace(&mut part.bytes, bytes)), Relaxed);
    }
}

/// Positions that cover a range more evenly than random ones: the multiples of the golden ratio, modulo 1.
#[derive(Clone, Copy, Debug, Default)]
pub struct EvenSequence(u32);

impl EvenSequence {
    /// Returns the next position below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9);
        ((u64::from(self.0) * bound as u64) >> 32) as usize
    }
}

/// One stripe's last report.
#[derive(Debug, Default)]
pub struct StripeReport {
    items: u64,
    bytes: u64,
    has_reported: bool,
    /// Number of entries inserted, saturating.
    pub inserted: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_is_sum_of_stripe_reports() {
        let sample = SampledPart::default();
        let (mut first, mut second) = (sample.join(), sample.join());
        assert_eq!(sample.whole(), None);
        sample.report(&mut first, 100, 1000);
        assert_eq!(sample.whole(), Some((200, 2000)), "the other stripe is assumed to be the same size");
        sample.report(&mut second, 50, 700);
        sample.report(&mut first, 80, 900);
        assert_eq!(sample.whole(), Some((130, 1600)));
        sample.leave(&mut first);
        assert_eq!(sample.whole(), Some((50, 700)));
    }

    #[test]
    fn sampling_rate_adapts_to_entry_count() {
        let mut halvings = 0;
        for (items, wanted) in [(1000, 0), (1001, 1), (100_000, 2), (1000, 2), (900, 1), (900, 1), (100, 0), (10, 0)] {
            halvings = adapted(halvings, items, 1000);
            assert_eq!(halvings, wanted, "{items}");
        }
    }

    #[test]
    fn smaller_sample_is_subset_of_larger() {
        let hashes = (0..10_000u64).map(|key| key.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let sizes: Vec<usize> =
            (0..4).map(|halvings| hashes.clone().filter(|hash| is_sampled(mixed(*hash), halvings)).count()).collect();
        assert_eq!(sizes[0], 10_000);
        assert!((1000..1500).contains(&sizes[3]), "{sizes:?}");
        assert!(hashes.clone().all(|hash| !is_sampled(mixed(hash), 3) || is_sampled(mixed(hash), 2)));
    }
}
