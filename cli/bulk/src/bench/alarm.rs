//! Waits until a point in time as exactly as the system can. The runtime's own timers are up to a millisecond late, which would count as
//! latency of the cluster.

#![allow(unsafe_code)]

pub use exact::Alarm;

#[cfg(target_os = "linux")]
mod exact {
    use rustix::fd::OwnedFd;
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
    };
    use std::io;
    use std::time::Instant;
    use tokio::io::unix::AsyncFd;

    pub struct Alarm(AsyncFd<OwnedFd>);

    impl Alarm {
        pub fn new() -> io::Result<Alarm> {
            let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
            let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
            // SAFETY: the descriptor is open, belongs to `timer` alone, and is closed when the alarm is dropped.
            Ok(Alarm(unsafe { AsyncFd::register(timer) }?))
        }

        pub async fn wait(&self, until: Instant) -> io::Result<()> {
            loop {
                let left = until.saturating_duration_since(Instant::now());
                // Zero would switch the timer off.
                if left.is_zero() {
                    return Ok(());
                }
                let it_value = Timespec::try_from(left).map_err(io::Error::other)?;
                let once = Itimerspec { it_interval: Timespec::default(), it_value };
                timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
                let mut ready = self.0.readable().await?;
                // Setting the timer again takes back that it rang, so there is nothing to read.
                ready.clear_ready();
            }
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod exact {
    use std::io;
    use std::time::Instant;

    pub struct Alarm;

    impl Alarm {
        pub fn new() -> io::Result<Alarm> {
            Ok(Alarm)
        }

        pub async fn wait(&self, until: Instant) -> io::Result<()> {
            tokio::time::sleep_until(until.into()).await;
            Ok(())
        }
    }
}
