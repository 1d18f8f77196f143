//! Request pacing for the clients of one thread: on a fixed schedule (open loop), or after each reply (closed loop).
//!
//! A scheduled request goes to the client that has been idle longest, as in a connection pool. If no client is idle,
//! the request waits, and that wait counts towards its latency. Otherwise a stalled cluster would receive fewer
//! requests and appear faster than it is (coordinated omission).

use super::schedule::RequestSchedule;
use super::tally::Tally;
use dcache_app::os::Alarm;
use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Grace period after the end of a run for sending overdue requests. Their replies get a second period of the same
/// length.
pub const GRACE: Duration = Duration::from_secs(1);

pub struct BenchPace {
    begun: Instant,
    /// The end of the run. No request is scheduled at or after this time.
    end: Cell<Instant>,
    /// The time from which even overdue requests are no longer sent.
    closed: Cell<Instant>,
    schedule: Option<RequestSchedule>,
    /// Number of scheduled requests that clients have taken.
    taken: Cell<u64>,
    /// The timer for the next request. The next client to send holds the lock, and the others queue for it.
    alarm: Mutex<Alarm>,
}

impl BenchPace {
    pub fn new(begun: Instant, duration: Duration, schedule: Option<RequestSchedule>) -> io::Result<BenchPace> {
        let end = begun + duration;
        Ok(BenchPace {
            begun,
            end: Cell::new(end),
            closed: Cell::new(end + GRACE),
            schedule,
            taken: Cell::new(0),
            alarm: Mutex::new(Alarm::new()?),
        })
    }

    /// Waits until requests are due, and fills `due` with the scheduled times of up to `max` of them. Leaves `due`
    /// empty if the run is over.
    pub async fn next(&self, max: usize, due: &mut Vec<Instant>) -> io::Result<()> {
        due.clear();
        let Some(schedule) = &self.schedule else {
            let now = Instant::now();
            if now < self.end.get() {
                due.resize(max, now);
            }
            return Ok(());
        };

        let alarm = self.alarm.lock().await;
        let first = self.begun + schedule.due(self.taken.get());
        if first < self.end.get() {
            alarm.wait(first).await?;
        }

        let now = Instant::now();
        if now >= self.closed.get() {
            return Ok(());
        }
        while due.len() < max {
            let next = self.begun + schedule.due(self.taken.get());
            if next > now || next >= self.end.get() {
                break;
            }
            due.push(next);
            self.taken.set(self.taken.get() + 1);
        }
        Ok(())
    }

    pub fn end(&self) -> Instant {
        self.end.get()
    }

    pub fn closed(&self) -> Instant {
        self.closed.get()
    }

    pub fn end_now(&self) {
        let now = Instant::now();
        self.end.set(self.end.get().min(now));
        self.closed.set(self.closed.get().min(now));
    }

    /// Adds to `tally` the requests that were due but never sent.
    pub fn count_unsent(&self, tally: &mut Tally) {
        let Some(schedule) = &self.schedule else { return };
        let due = schedule.count_before(self.end.get().saturating_duration_since(self.begun));
        if due > self.taken.get() {
            let last = self.begun + schedule.due(due - 1);
            tally.unsent(due - self.taken.get(), last.elapsed(), schedule.step());
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const SCHEDULE: RequestSchedule = RequestSchedule { rate: 1_000, threads: 1, thread: 0 };

    #[tokio::test]
    async fn overdue_requests_keep_their_scheduled_times() {
        // Start in the past, so that all requests are already due.
        let begun = Instant::now().checked_sub(Duration::from_millis(500)).unwrap();
        let pace = BenchPace::new(begun, Duration::from_millis(100), Some(SCHEDULE)).unwrap();
        let mut due = Vec::new();
        pace.next(30, &mut due).await.unwrap();
        assert_eq!(due, (0..30).map(|ms| begun + Duration::from_millis(ms)).collect::<Vec<_>>());
        let mut tally = Tally::default();
        pace.count_unsent(&mut tally);
        assert_eq!(tally.unsent, 70);
        assert!(tally.waits.quantile(0.0).unwrap() >= Duration::from_millis(400));
        pace.next(100, &mut due).await.unwrap();
        assert_eq!(due.len(), 70);
        pace.next(100, &mut due).await.unwrap();
        assert!(due.is_empty(), "nothing is due after the end");
    }

    #[tokio::test]
    async fn requests_are_never_early_or_past_grace() {
        let begun = Instant::now() + Duration::from_millis(20);
        let pace = BenchPace::new(begun, Duration::from_secs(60), Some(SCHEDULE)).unwrap();
        let mut due = Vec::new();
        pace.next(1, &mut due).await.unwrap();
        assert!(due == [begun] && Instant::now() >= begun);
        let long_ago = begun.checked_sub(2 * GRACE).unwrap();
        let over = BenchPace::new(long_ago, Duration::from_millis(100), Some(SCHEDULE)).unwrap();
        over.next(1, &mut due).await.unwrap();
        assert!(due.is_empty());
    }

    #[tokio::test]
    async fn closed_loop_sends_until_the_end() {
        let pace = BenchPace::new(Instant::now(), Duration::from_secs(60), None).unwrap();
        let mut due = Vec::new();
        pace.next(3, &mut due).await.unwrap();
        assert_eq!(due.len(), 3);
        pace.end_now();
        pace.next(3, &mut due).await.unwrap();
        assert!(due.is_empty());
    }
}
