//! The in-memory replication log and its size accounting. The caller decides when to trim it.

use super::groups::Groups;
use super::{EffectBytes, Entry, IN_FLIGHT_BYTES, Position};
use std::collections::VecDeque;

/// Memory overhead per entry: its slot in the log, plus its share of the effects' shared allocation.
const ENTRY_BYTES: u64 = (size_of::<Logged>() + 2 * size_of::<usize>()) as u64;

/// Size by which a log must have shrunk, beyond half, before it is compacted.
const SLACK_BYTES: u64 = 4 << 10;

#[derive(Debug)]
struct Logged {
    entry: Entry,
    /// The cumulative size of all entries up to and including this one, since the log was last restarted.
    through: u64,
}

/// A contiguous sequence of entries that follows `base`.
#[derive(Debug, Default)]
pub struct Log {
    base: Position,
    base_through: u64,
    entries: VecDeque<Logged>,
    /// The largest size since the last compaction.
    peak_bytes: u64,
    /// The sequence numbers of the entries that exceed [`IN_FLIGHT_BYTES`] on their own.
    large: Vec<u64>,
    pub(super) groups: Groups,
}

pub fn cost(entry: &Entry) -> u64 {
    entry.effect.len() as u64 + ENTRY_BYTES
}

impl Log {
    /// Returns the position after which the log starts. Entries up to it exist only in the store.
    pub fn base(&self) -> Position {
        self.base
    }

    #[inline]
    pub fn last(&self) -> Position {
        self.entries.back().map_or(self.base, |logged| logged.entry.position)
    }

    /// Returns the address and size of the last entry and the place for the next one.
    #[inline]
    pub fn end_in_memory(&self) -> (usize, usize) {
        self.entries.back().map_or((0, 0), |last| (std::ptr::from_ref(last).addr(), 2 * size_of::<Logged>()))
    }

    #[inline]
    pub fn bytes(&self) -> u64 {
        self.entries.back().map_or(0, |logged| logged.through - self.base_through)
    }

    /// Discards all entries and restarts the log after `base`.
    pub fn begin(&mut self, base: Position) {
        let mut groups = std::mem::take(&mut self.groups);
        groups.restart(base.seq);
        *self = Log { base, groups, ..Log::default() };
    }

    #[inline]
    pub fn push(&mut self, entry: Entry) {
        let before = self.entries.back().map_or(self.base_through, |logged| logged.through);
        if cost(&entry) > IN_FLIGHT_BYTES {
            self.large.push(entry.position.seq);
        }
        self.entries.push_back(Logged { through: before + cost(&entry), entry });
    }

    /// Returns the sizes of the entries after `seq` that exceed [`IN_FLIGHT_BYTES`] on their own.
    #[inline]
    pub fn large_after(&self, seq: u64) -> impl Iterator<Item = u64> {
        self.large.iter().filter(move |large| **large > seq).filter_map(|large| self.get(*large)).map(cost)
    }

    #[inline]
    fn index(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.base.seq + 1)?).ok()
    }

    #[inline]
    pub fn get(&self, seq: u64) -> Option<&Entry> {
        self.entries.get(self.index(seq)?).map(|logged| &logged.entry)
    }

    /// Returns the position at `seq`, which may be the base. Returns `None` if `seq` was trimmed or is beyond the end.
    #[inline]
    pub fn position(&self, seq: u64) -> Option<Position> {
        if seq == self.base.seq {
            return Some(self.base);
        }
        self.get(seq).map(|entry| entry.position)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.after(0)
    }

    #[inline]
    pub fn after(&self, seq: u64) -> impl Iterator<Item = &Entry> {
        let from = seq.saturating_sub(self.base.seq).min(self.entries.len() as u64) as usize;
        self.entries.range(from..).map(|logged| &logged.entry)
    }

    /// Returns the size of the entries after `after`, up to and including `to`.
    pub fn bytes_between(&self, after: u64, to: u64) -> u64 {
        let through = |seq: u64| {
            let index = seq.checked_sub(self.base.seq + 1).map(|index| (index as usize).min(self.entries.len()));
            match (index, self.entries.back()) {
                (Some(index), Some(last)) => self.entries.get(index).unwrap_or(last).through,
                _ => self.base_through,
            }
        };
        through(to).saturating_sub(through(after))
    }

    /// Removes the entries after `seq`.
    pub fn cut(&mut self, seq: u64) {
        self.entries.truncate(seq.saturating_sub(self.base.seq) as usize);
        self.large.retain(|large| *large <= seq);
        self.groups.cut(self.last().seq);
    }

    /// Removes the oldest entries, up to sequence number `up_to`, while the log is larger than `bytes`.
    pub fn forget(&mut self, up_to: u64, bytes: u64) {
        self.peak_bytes = self.peak_bytes.max(self.bytes());
        while self.bytes() > bytes && self.entries.front().is_some_and(|first| first.entry.position.seq <= up_to) {
            if let Some(first) = self.entries.pop_front() {
                self.base = first.entry.position;
                self.base_through = first.through;
            }
        }
        self.large.retain(|large| *large > self.base.seq);
        self.groups.forget(self.base.seq);

        if self.peak_bytes > 2 * self.bytes() + SLACK_BYTES && self.bytes() <= bytes {
            self.compact();
        }
    }

    /// Frees what a burst has left behind: spare capacity, and the messages that the remaining effects are slices of.
    fn compact(&mut self) {
        self.peak_bytes = self.bytes();
        self.entries.shrink_to(2 * self.entries.len() + 8);
        self.groups.compact();
        let mut all = EffectBytes::from(self.iter().map(|entry| &*entry.effect).collect::<Vec<_>>().concat());
        for Logged { entry, .. } in &mut self.entries {
            entry.effect = all.split_to(entry.effect.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(seq: u64, len: usize) -> Entry {
        Entry { position: Position { term: 1, seq }, effect: vec![0; len].into() }
    }

    #[test]
    fn trimming_frees_the_memory_of_a_burst() {
        let (mut log, message) = (Log::default(), (0..=255).flat_map(|byte| [byte; 100]).collect::<EffectBytes>());
        (0..256).for_each(|at| {
            log.push(Entry { effect: message.slice(at * 100..at * 100 + 100), ..entry(at as u64 + 1, 0) })
        });
        log.forget(256, 2 * (100 + ENTRY_BYTES));
        assert!(message.is_unique() && log.entries.capacity() < 32);
        assert!(log.iter().map(|entry| &*entry.effect).eq([&[254; 100], &[255; 100]]));
    }

    #[test]
    fn byte_count_follows_the_retained_entries() {
        let mut log = Log::default();
        (1..=10).for_each(|seq| log.push(entry(seq, 100)));
        let each = 100 + ENTRY_BYTES;
        assert_eq!((log.bytes(), log.bytes_between(2, 5), log.bytes_between(5, 2)), (10 * each, 3 * each, 0));
        log.forget(10, 7 * each);
        assert_eq!((log.bytes(), log.base().seq, log.bytes_between(0, 5)), (7 * each, 3, 2 * each));
        log.forget(4, 0);
        assert_eq!((log.base().seq, log.position(4).is_some(), log.position(3)), (4, true, None));
        log.cut(8);
        log.push(entry(9, 0));
        assert_eq!((log.last().seq, log.bytes()), (9, 4 * each + ENTRY_BYTES));
        assert_eq!(log.after(7).map(|entry| entry.position.seq).collect::<Vec<u64>>(), [8, 9]);
        log.begin(Position { term: 2, seq: 20 });
        assert_eq!((log.bytes(), log.last().seq, log.bytes_between(0, 30)), (0, 20, 0));
    }
}
