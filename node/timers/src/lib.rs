//! Timers of tasks that look at something from time to time. Those of one thread end together, and what an idle node costs is how
//! often its threads wake up.
//!
//! They end at multiples of 64 ms since the runtime's start. tokio keeps what is further away than that in slots of 64 ms, and wakes up
//! twice for a timer that ends within one: for the slot, and for the timer.

use std::cell::Cell;
use std::io;
use std::time::Duration;
use tokio::time::Instant;

const SLOT: Duration = Duration::from_millis(64);

/// How far the moments lie apart at which what has time is done.
const COARSE_INTERVAL: Duration = SLOT.saturating_mul(8);

thread_local! {
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// A runtime of one thread.
pub struct Runtime {
    tokio: tokio::runtime::Runtime,
    began: Instant,
}

impl Runtime {
    pub fn new() -> io::Result<Runtime> {
        let began = Instant::now();
        Ok(Runtime { tokio: tokio::runtime::Builder::new_current_thread().enable_all().build()?, began })
    }

    pub fn handle(&self) -> &tokio::runtime::Handle {
        self.tokio.handle()
    }

    pub fn block_on<T>(&self, task: impl Future<Output = T>) -> T {
        begin(self.began);
        self.tokio.block_on(task)
    }
}

/// From now on the timers of this thread are those of a runtime that began then.
pub fn begin(began: Instant) {
    BEGAN.set(Some(began));
}

/// So long after that moment, or up to 64 ms later.
pub fn after(then: Instant, time: Duration) -> Instant {
    let Some(began) = BEGAN.get() else { return then + time };
    let due = then.saturating_duration_since(began) + time;
    let slots = due.as_millis().div_ceil(SLOT.as_millis());
    began + SLOT * u32::try_from(slots).unwrap_or(u32::MAX)
}

/// Then, or up to 512 ms later, together with all of the thread that has as much time.
pub fn unhurried(then: Instant) -> Instant {
    let Some(began) = BEGAN.get() else { return then };
    let times = then.saturating_duration_since(began).as_millis().div_ceil(COARSE_INTERVAL.as_millis());
    began + COARSE_INTERVAL * u32::try_from(times).unwrap_or(u32::MAX)
}

/// Then, or up to so much earlier where other timers end.
pub fn before(then: Instant, early: Duration) -> Instant {
    let Some(began) = BEGAN.get() else { return then };
    let slots = then.saturating_duration_since(began).as_millis() / SLOT.as_millis();
    let shared = began + SLOT * u32::try_from(slots).unwrap_or(u32::MAX);
    if shared + early >= then { shared } else { then }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_end_together_and_none_too_early() {
        let now = Instant::now();
        begin(now);
        let ends = |since: u64, time: u64| {
            let (since, time) = (Duration::from_millis(since), Duration::from_millis(time));
            after(now + since, time).duration_since(now).as_millis()
        };
        assert_eq!([ends(0, 64), ends(0, 65), ends(10, 180), ends(63, 100)], [64, 128, 192, 192]);
        assert_eq!(ends(0, 0), 0);
        let late = |ms: u64| unhurried(now + Duration::from_millis(ms)).duration_since(now).as_millis();
        assert_eq!([late(0), late(1), late(512), late(600)], [0, 512, 512, 1024]);
        let early = |ms: u64| before(now + Duration::from_millis(ms), Duration::from_millis(10)) - now;
        assert_eq!([early(200), early(202), early(203)].map(|time| time.as_millis()), [192, 192, 203]);
    }
}
