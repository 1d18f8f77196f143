//! The Linux implementation of [`super`]: `/proc` and timerfd.

use rustix::fd::OwnedFd;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::io;
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;

/// Returns the arguments of a process, or `None` if it does not exist. A zombie has no arguments.
pub fn command_line(pid: u32) -> Option<Vec<String>> {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    Some(bytes.split(|&byte| byte == 0).map(|arg| String::from_utf8_lossy(arg).into_owned()).collect())
}

/// Returns the address of `argv[0]`, in the memory from which the system reads the command line of this process.
#[allow(unsafe_code)]
pub(crate) fn first_arg() -> *mut libc::c_char {
    unsafe extern "C" {
        static program_invocation_name: *mut libc::c_char;
    }
    // SAFETY: the C library sets the variable before `main`, and nothing changes it afterwards.
    unsafe { program_invocation_name }
}

/// Returns whether this process ignores `signal`, as it does with SIGHUP under `nohup`.
pub fn is_signal_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
    mask >> (signal - 1) & 1 == 1
}

/// Returns how long the calling thread has run and, if known, how long it has waited for a CPU.
pub fn thread_times() -> (Duration, Option<Duration>) {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let mut times = text.split_whitespace().map_while(|ns| ns.parse().ok()).map(Duration::from_nanos);
    match times.next().zip(times.next()) {
        Some((ran, waited)) => (ran, Some(waited)),
        None => (super::thread_cpu_time(), None),
    }
}

/// The most precise timer that the system offers. tokio's timers fire up to a millisecond late, which a benchmark would count
/// as latency of the cluster.
pub struct Alarm(AsyncFd<OwnedFd>);

impl Alarm {
    /// Creates a timer on the current runtime.
    #[allow(unsafe_code)]
    pub fn new() -> io::Result<Alarm> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // SAFETY: the descriptor is open, belongs to `timer` alone, and is closed when the alarm is dropped.
        Ok(Alarm(unsafe { AsyncFd::register(timer) }?))
    }

    /// Waits until `until`.
    pub async fn wait(&self, until: Instant) -> io::Result<()> {
        loop {
            let left = until.saturating_duration_since(Instant::now());
            // Zero would disarm the timer.
            if left.is_zero() {
                return Ok(());
            }
            let it_value = Timespec::try_from(left).map_err(io::Error::other)?;
            let once = Itimerspec { it_interval: Timespec::default(), it_value };
            timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
            let mut ready = self.0.readable().await?;
            // Arming the timer resets its expiration count, so there is no need to read it.
            ready.clear_ready();
        }
    }
}
