//! The CPU clock of one thread, which any other thread can read.

#![allow(unsafe_code)]

use std::time::Duration;

/// A handle to the CPU clock of a thread.
#[derive(Clone, Copy, Debug)]
pub struct ThreadClock {
    #[cfg(target_os = "linux")]
    id: libc::clockid_t,
    #[cfg(target_os = "macos")]
    port: libc::mach_port_t,
}

#[cfg(target_os = "linux")]
impl ThreadClock {
    /// Returns the clock of the calling thread, or `None` if the system has none.
    pub fn current() -> Option<ThreadClock> {
        let mut id = 0;
        // SAFETY: the calling thread is alive, and `id` is valid for writes.
        let result = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &mut id) };
        (result == 0).then_some(ThreadClock { id })
    }

    /// Returns the CPU time that the thread has used, or `None` if it has exited.
    pub fn read(self) -> Option<Duration> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `time` is valid for writes. The call fails if the clock no longer exists.
        let result = unsafe { libc::clock_gettime(self.id, &mut time) };
        (result == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
    }
}

#[cfg(target_os = "macos")]
impl ThreadClock {
    /// Returns the clock of the calling thread.
    pub fn current() -> Option<ThreadClock> {
        // SAFETY: the calling thread is alive.
        Some(ThreadClock { port: unsafe { libc::pthread_mach_thread_np(libc::pthread_self()) } })
    }

    /// Returns the CPU time that the thread has used, or `None` if it has exited.
    pub fn read(self) -> Option<Duration> {
        // SAFETY: the structure consists of integers.
        let mut info: libc::thread_basic_info = unsafe { std::mem::zeroed() };
        let mut count = libc::THREAD_BASIC_INFO_COUNT;
        let flavor = libc::THREAD_BASIC_INFO as libc::thread_flavor_t;

        // SAFETY: `info` has room for `count` integers. The call fails if the port is no longer valid.
        let result = unsafe { libc::thread_info(self.port, flavor, (&raw mut info).cast(), &mut count) };

        let duration = |time: libc::time_value_t| Duration::new(time.seconds as u64, time.microseconds as u32 * 1000);
        (result == libc::KERN_SUCCESS).then(|| duration(info.user_time) + duration(info.system_time))
    }
}
