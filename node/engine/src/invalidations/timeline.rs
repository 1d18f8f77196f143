//! Arrival times of invalidation records. Translates "invalidated in the last 30 s" into "invalidated since
//! invalidation time 7".

use std::collections::VecDeque;

/// Resolution of the timeline. Records that arrive within one tick share an element.
const TICK_MS: u64 = 50;

/// Pairs of a tick and the lowest invalidation time of any record that arrived in or after it. Both ascend.
#[derive(Debug, Default)]
pub(super) struct Timeline(VecDeque<(u64, u64)>);

impl Timeline {
    /// Notes the arrival of a record, and drops arrivals older than `kept_ms`.
    pub fn note(&mut self, logical_time: u64, now_ms: u64, kept_ms: u64) {
        let tick = (now_ms / TICK_MS).max(self.0.back().map_or(0, |(tick, _)| *tick));
        while self.0.back().is_some_and(|(_, lowest)| *lowest >= logical_time) {
            self.0.pop_back();
        }
        if self.0.back().is_none_or(|(last, _)| *last < tick) {
            self.0.push_back((tick, logical_time));
        }
        self.0.drain(..self.first_since(now_ms.saturating_sub(kept_ms)));
    }

    /// Returns the lowest invalidation time of the records that arrived at or after `since_ms`.
    pub fn lowest_since(&self, since_ms: u64) -> Option<u64> {
        self.0.get(self.first_since(since_ms)).map(|(_, logical_time)| *logical_time)
    }

    fn first_since(&self, since_ms: u64) -> usize {
        self.0.partition_point(|(tick, _)| *tick < since_ms / TICK_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_records_count_and_old_ones_are_dropped() {
        let mut timeline = Timeline::default();
        for (logical_time, at_ms) in [(5, 1_000), (6, 1_001), (9, 2_000), (7, 3_000), (12, 4_000)] {
            timeline.note(logical_time, at_ms, 60_000);
        }
        let lowest = [0, 1_500, 3_000, 3_500, 5_000].map(|since_ms| timeline.lowest_since(since_ms));
        assert_eq!(lowest, [Some(5), Some(7), Some(7), Some(12), None]);
        (0..100_000).for_each(|step| timeline.note(20 + step, 5_000 + step, 1_000));
        assert!(timeline.0.len() <= 21, "{}", timeline.0.len());
    }
}
