//! A timer wheel built from segment queues. Each entry waits in the queue with the longest delay that fits its
//! remaining time.
//!
//! All entries in a queue wait equally long, so each queue is ordered by due time. An access never moves an entry; it
//! is taken into account when the entry becomes due. Delays are fractions of the *horizon*, the longest wait. The
//! policy adjusts the horizon and decides what happens to a due entry.

use super::{QUEUES, QueueStats};

/// Delay of each queue, as a fraction of the horizon.
const DELAYS: [f32; QUEUES] = [1.0, 0.5, 0.25, 0.125];

/// Returns the queue for an entry with `left` horizons remaining, or `None` if the entry is due.
///
/// A queue also accepts entries that become due up to `early` horizons before its delay ends. A smaller `early` is more
/// precise.
pub fn queue_for(left: f32, early: f32) -> Option<u8> {
    DELAYS.iter().position(|delay| left >= *delay - early).map(|queue| queue as u8)
}

/// The queue with the shortest delay.
pub const SHORTEST: u8 = QUEUES as u8 - 1;

/// Returns the queue whose oldest segment is most overdue, and that segment's wait as a multiple of the queue's delay.
/// 1.0 is on time.
pub fn most_overdue(queues: &[QueueStats; QUEUES], horizon: f32, now: u32) -> (u8, f32) {
    let mut most = (0, -1.0);
    for (queue, stats) in queues.iter().enumerate().filter(|(_, stats)| stats.segments > 0) {
        let waited = ticks(now.wrapping_sub(stats.begun));
        let part = waited / (DELAYS[queue] * horizon);
        if part > most.1 {
            most = (queue as u8, part);
        }
    }
    most
}

/// Converts whole ticks to the expected elapsed time by adding half a tick. This matters if many entries arrive within
/// one tick.
pub fn ticks(whole: u32) -> f32 {
    whole as f32 + 0.5
}

/// Returns the age in ticks of the oldest segment in any queue.
pub fn oldest_age(queues: &[QueueStats; QUEUES], now: u32) -> u32 {
    let filled = queues.iter().filter(|stats| stats.segments > 0);
    filled.map(|stats| now.wrapping_sub(stats.begun)).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_never_exceeds_remaining_time() {
        let queues = [1.2, 1.0, 0.8, 0.5, 0.3, 0.19, 0.1, 0.0, -1.0].map(|left| queue_for(left, 0.05));
        assert_eq!(queues, [Some(0), Some(0), Some(1), Some(1), Some(2), Some(3), Some(3), None, None]);
    }

    #[test]
    fn most_overdue_queue_is_selected() {
        let mut queues = [QueueStats::default(); QUEUES];
        queues[0] = QueueStats { segments: 2, begun: 10, ..QueueStats::default() };
        queues[3] = QueueStats { segments: 1, begun: 90, ..QueueStats::default() };
        // At tick 99, the queues have waited 90 of 100 and 10 of 12.5 ticks. At tick 110, about 100 of 100 and 20 of
        // 12.5.
        assert_eq!(most_overdue(&queues, 100.0, 99).0, 0);
        assert_eq!(most_overdue(&queues, 100.0, 110).0, 3);
        assert_eq!(oldest_age(&queues, 110), 100);
    }
}
