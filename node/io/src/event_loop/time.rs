//! The event loop's timers. Deadlines are rounded up to whole milliseconds, so that timers expire together.

use super::with_current;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::time::Instant;

/// A future that completes at a deadline.
pub struct Sleep {
    /// The deadline, and a number that makes it unique.
    key: (Instant, u64),
    is_registered: bool,
}

/// A timer that restarts whenever its tick is observed.
pub struct Interval {
    period: Duration,
    next: Sleep,
}

impl Interval {
    pub fn new(period: Duration) -> Interval {
        Interval { period, next: sleep(period) }
    }

    pub async fn tick(&mut self) {
        (&mut self.next).await;
        self.next = sleep(self.period);
    }
}

pub(super) struct Timers {
    start: Instant,
    created: u64,
    pending: BTreeMap<(Instant, u64), Waker>,
}

pub fn sleep(time: Duration) -> Sleep {
    sleep_until(Instant::now() + time)
}

pub fn sleep_until(deadline: Instant) -> Sleep {
    with_current(|event_loop| {
        let mut timers = event_loop.timers.borrow_mut();
        let nanos = deadline.saturating_duration_since(timers.start).subsec_nanos();
        let rounded = deadline.checked_add(Duration::new(0, nanos.next_multiple_of(1_000_000) - nanos));
        timers.created += 1;
        Sleep { key: (rounded.unwrap_or(deadline), timers.created), is_registered: false }
    })
}

/// Runs `future`, and fails with `TimedOut` after `time`.
pub fn timeout<T>(time: Duration, future: impl Future<Output = T>) -> impl Future<Output = io::Result<T>> {
    timeout_at(Instant::now() + time, future)
}

/// Runs `future`, and fails with `TimedOut` at `deadline`.
pub async fn timeout_at<T>(deadline: Instant, future: impl Future<Output = T>) -> io::Result<T> {
    let mut future = pin!(future);
    let mut timer = sleep_until(deadline);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(value) => Poll::Ready(Ok(value)),
        Poll::Pending => Pin::new(&mut timer).poll(context).map(|()| Err(io::ErrorKind::TimedOut.into())),
    })
    .await
}

/// The first poll is always pending, so a loop around an expired timer lets other tasks run.
impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        with_current(|event_loop| {
            let pending = &mut event_loop.timers.borrow_mut().pending;
            match pending.get_mut(&self.key) {
                Some(waker) => waker.clone_from(context.waker()),
                None if std::mem::replace(&mut self.is_registered, true) => return Poll::Ready(()),
                None => _ = pending.insert(self.key, context.waker().clone()),
            }
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if self.is_registered {
            with_current(|event_loop| event_loop.timers.borrow_mut().pending.remove(&self.key));
        }
    }
}

impl Default for Timers {
    fn default() -> Timers {
        Timers { start: Instant::now(), created: 0, pending: BTreeMap::new() }
    }
}

impl Timers {
    /// Wakes the tasks whose deadline has passed, and returns the time until the next one.
    pub fn expire(&mut self) -> Option<Duration> {
        let now = Instant::now();
        loop {
            let first = self.pending.first_entry()?;
            if first.key().0 > now {
                return Some(first.key().0 - now);
            }
            first.remove().wake();
        }
    }
}
