//! Facts about this process and its clocks. System-specific calls are in [`super::os`].

use crate::sys::os;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use os::{anonymous_bytes, cpu_time, decline_huge_pages, open_files, resident_bytes, yield_to_workers};

/// Files that this process makes are readable by its user alone: hashes of passwords are among what they hold.
pub fn keep_files_private() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
}

/// Wall clock, milliseconds since 1970: for expiry and reports, never for timers.
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The same in seconds, as certificates count.
pub fn unix_seconds() -> i64 {
    (unix_ms() / 1000) as i64
}

/// Monotonic time since the first call, which goes on while the machine is suspended: for leases, timers and latencies; never
/// leaves the process.
pub fn monotonic() -> Duration {
    static START: OnceLock<Duration> = OnceLock::new();
    let now = os::boot_time();
    now.saturating_sub(*START.get_or_init(|| now))
}

/// Returns the limit on open files, or `None` if there is no limit.
pub fn open_files_max() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// When this process started, in seconds since 1970.
pub fn started_at() -> u64 {
    static STARTED: OnceLock<u64> = OnceLock::new();
    // Told once, so that it does not move with the clock.
    *STARTED.get_or_init(|| (unix_ms().saturating_sub(monotonic().as_millis() as u64)) / 1000)
}

/// Raises the limit of open files to what the system allows; returns the limit in force.
pub fn raise_open_files() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let wanted = Rlimit { current: os::open_files_ceiling(), maximum: limit.maximum };
    match setrlimit(Resource::Nofile, wanted) {
        Ok(()) => wanted.current.unwrap_or(1 << 20),
        // The limit stays as it was; fewer clients fit.
        Err(_) => limit.current.unwrap_or(1024),
    }
}

/// 64 bits from the system's random source.
pub fn random_u64() -> std::io::Result<u64> {
    let mut bytes = [0; 8];
    std::io::Read::read_exact(&mut std::fs::File::open("/dev/urandom")?, &mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}
