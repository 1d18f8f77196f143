//! Process information and clocks. System-specific calls are in [`super::os`].

use crate::sys::os;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use os::{cpu_time, decline_huge_pages, open_files, resident_bytes, separate_heaps, yield_to_workers};

/// Sets the umask so that new files are accessible only to their owner. Some of them contain password hashes.
pub fn keep_files_private() -> InheritedUmask {
    InheritedUmask(rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077)))
}

/// The umask that the process was started with. Dropping it restores the umask, so that a restart inherits it too.
#[must_use]
pub struct InheritedUmask(rustix::fs::Mode);

impl InheritedUmask {
    /// Returns the permissions that a new socket would have under this umask.
    pub fn socket_mode(&self) -> u32 {
        // `mode_t` has 16 bits on macOS.
        #[allow(clippy::useless_conversion)]
        let mask = u32::from(self.0.as_raw_mode());
        0o777 & !mask
    }

    /// Returns the permissions that a new file would have under this umask.
    pub fn file_mode(&self) -> u32 {
        self.socket_mode() & 0o666
    }
}

impl Drop for InheritedUmask {
    fn drop(&mut self) {
        rustix::process::umask(self.0);
    }
}

/// Returns the CPU time of the calling thread.
pub fn thread_cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Returns the wall-clock time in milliseconds since the Unix epoch. Use it for expiry and reports, never for timers.
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Returns the wall-clock time in seconds since the Unix epoch, the unit of certificate validity.
pub fn unix_seconds() -> i64 {
    (unix_ms() / 1000) as i64
}

/// Returns the monotonic time since the first call, including time spent suspended.
///
/// Use it for leases, timers and latencies. The value is meaningless outside this process.
pub fn monotonic() -> Duration {
    static START: OnceLock<Duration> = OnceLock::new();
    let now = os::boot_time();
    now.saturating_sub(*START.get_or_init(|| now))
}

/// Returns the limit on open files, or `None` if there is no limit.
pub fn open_files_max() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// Returns the start time of this process, in seconds since the Unix epoch.
pub fn started_at() -> u64 {
    static STARTED: OnceLock<u64> = OnceLock::new();
    // Computed once, so that it does not change when the wall clock is adjusted.
    *STARTED.get_or_init(|| (unix_ms().saturating_sub(monotonic().as_millis() as u64)) / 1000)
}

/// Raises the soft limit on open files as far as the system allows. Returns the resulting limit.
pub fn raise_open_files() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let wanted = Rlimit { current: os::open_files_ceiling(), maximum: limit.maximum };
    match setrlimit(Resource::Nofile, wanted) {
        Ok(()) => wanted.current.unwrap_or(1 << 20),
        // The old limit still applies, so the node supports fewer clients.
        Err(_) => limit.current.unwrap_or(1024),
    }
}

/// Returns 64 random bits from `/dev/urandom`.
pub fn random_u64() -> std::io::Result<u64> {
    let mut bytes = [0; 8];
    std::io::Read::read_exact(&mut std::fs::File::open("/dev/urandom")?, &mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}
