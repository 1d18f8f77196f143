//! A set of prefix invalidation records that finds the records for a key in logarithmic time.

use super::{InvalidationTarget, Validity};
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

/// The invalidation times of one prefix. A time of 0 means that there is no such record.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PrefixRecord {
    pub hard: u64,
    pub soft: u64,
    /// The time of the last update, in Unix milliseconds.
    pub put_at_ms: u64,
    /// Set if a client issued the invalidation while this node was up. Only these count towards the rate limit.
    pub is_direct: bool,
}

/// Prefix records by database and prefix.
#[derive(Debug, Default)]
pub(super) struct PrefixRecords(BTreeMap<u16, BTreeMap<Box<[u8]>, PrefixRecord>>);

impl PrefixRecord {
    pub fn time(&self, is_soft: bool) -> u64 {
        if is_soft { self.soft } else { self.hard }
    }

    pub fn advance(&mut self, is_soft: bool, logical_time: u64) {
        let time = if is_soft { &mut self.soft } else { &mut self.hard };
        *time = logical_time.max(*time);
    }
}

impl PrefixRecords {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn records(&self) -> impl Iterator<Item = &PrefixRecord> {
        self.0.values().flat_map(BTreeMap::values)
    }

    pub fn get(&self, database: u16, prefix: &[u8]) -> Option<&PrefixRecord> {
        self.0.get(&database)?.get(prefix)
    }

    pub fn entry(&mut self, database: u16, prefix: &[u8]) -> &mut PrefixRecord {
        self.0.entry(database).or_default().entry(prefix.into()).or_default()
    }

    /// Returns the validity of a key that was written at `logical_time`.
    pub fn verdict(&self, database: u16, key: &[u8], logical_time: u64) -> Validity {
        let Some(records) = self.0.get(&database) else { return Validity::Lives };

        let mut verdict = Validity::Lives;
        let mut rest = key;
        // Every prefix of `rest` sorts at or before it, and is also a prefix of anything that sorts between the two.
        while let Some((prefix, record)) = records.range::<[u8], _>((Unbounded, Included(rest))).next_back() {
            let common = prefix.iter().zip(rest).take_while(|(one, other)| one == other).count();
            if common < prefix.len() {
                rest = &rest[..common];
                continue;
            }

            if record.hard > logical_time {
                return Validity::Dead;
            }
            if record.soft > logical_time {
                verdict = Validity::Stale;
            }

            let Some(shorter) = common.checked_sub(1) else { break };
            rest = &rest[..shorter];
        }

        verdict
    }

    /// Removes the records that `is_due` selects.
    pub fn remove(&mut self, is_due: impl Fn(&PrefixRecord) -> bool) {
        for records in self.0.values_mut() {
            records.retain(|_, record| !is_due(record));
        }
        self.0.retain(|_, records| !records.is_empty());
    }

    /// Returns the records that `is_wanted` selects, as targets with their invalidation times.
    pub fn targets(&self, is_wanted: impl Fn(&PrefixRecord) -> bool) -> Vec<(InvalidationTarget, u64)> {
        let mut targets = Vec::new();
        for (database, records) in &self.0 {
            for (prefix, record) in records.iter().filter(|(_, record)| is_wanted(record)) {
                if record.hard > 0 {
                    targets.push((InvalidationTarget::Prefix(*database, prefix.clone()), record.hard));
                }
                if record.soft > 0 {
                    targets.push((InvalidationTarget::SoftPrefix(*database, prefix.clone()), record.soft));
                }
            }
        }
        targets
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn word() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..3u8, 0..5)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn lookup_agrees_with_a_linear_scan(
            all in prop::collection::vec((word(), any::<bool>(), 1..6u64), 0..12),
            key in word(),
            written_at in 0..6u64,
        ) {
            let mut records = PrefixRecords::default();
            all.iter().for_each(|(prefix, is_soft, time)| records.entry(1, prefix).advance(*is_soft, *time));
            let applies = all.iter().filter(|(prefix, _, time)| key.starts_with(prefix) && *time > written_at);
            let expected = applies.map(|(_, is_soft, _)| if *is_soft { Validity::Stale } else { Validity::Dead }).max();
            prop_assert_eq!(records.verdict(1, &key, written_at), expected.unwrap_or(Validity::Lives));
            prop_assert_eq!(records.verdict(0, &key, written_at), Validity::Lives);
        }
    }
}
