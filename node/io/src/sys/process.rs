//! Facts about this process and its clocks. The only place of the node that reads them.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Resident memory of this process in bytes; 0 where the system does not tell.
pub fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split_whitespace().nth(1).and_then(|pages| pages.parse::<u64>().ok()));
    pages.unwrap_or_default() * rustix::param::page_size() as u64
}

/// Of the resident memory, what no file is behind: what this process allocated. 0 where the system does not tell.
pub fn anonymous_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let mut pages = text.split_whitespace().skip(1).map_while(|pages| pages.parse::<u64>().ok());
    let (resident, shared) = (pages.next().unwrap_or(0), pages.next().unwrap_or(0));
    resident.saturating_sub(shared) * rustix::param::page_size() as u64
}

/// Has the system give this process no huge pages, whatever it does for others: it would put 2 MiB of memory behind a single page
/// that is in use, and resident memory would grow past what the node counts.
pub fn decline_huge_pages() {
    #[cfg(target_os = "linux")]
    // A kernel without huge pages refuses, and needs no telling.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Files that this process makes are readable by its user alone: hashes of passwords are among what they hold.
pub fn keep_files_private() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
}

/// What this process took of the processors, in the kernel and outside; zero where the system does not tell.
pub fn processor_time() -> [Duration; 2] {
    let read = || {
        let text = std::fs::read_to_string("/proc/self/stat").ok()?;
        // Behind the program's name, which may hold anything: utime is the 12th field, stime the 13th, in ticks.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let ticks = |index: usize| fields.get(index)?.parse::<u64>().ok();
        let a_second = rustix::param::clock_ticks_per_second().max(1);
        Some([ticks(12)?, ticks(11)?].map(|ticks| Duration::from_millis(ticks * 1000 / a_second)))
    };
    read().unwrap_or_default()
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
    let now = boot_time();
    now.saturating_sub(*START.get_or_init(|| now))
}

fn boot_time() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    // Counts suspended time on macOS too; there is no other name for it.
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

/// How much less the calling thread, and those it starts from now on, weigh where processor time is short: 5 steps of niceness
/// are about a third of what a worker gets (sched(7)).
const NICER: i32 = 5;

/// Has the calling thread leave the processor to workers when both want it: clients wait for those. It still goes on beside busy
/// workers, only slower.
pub fn yield_to_workers() {
    use rustix::process::{getpriority_process, setpriority_process};
    // Of the calling thread alone on Linux; of the whole process elsewhere, where it would change nothing between threads.
    #[cfg(target_os = "linux")]
    if let Ok(now) = getpriority_process(None) {
        // Refused, it is as fast as workers are.
        let _ = setpriority_process(None, (now + NICER).min(19));
    }
}

/// Files and connections that are open; none where the system does not tell.
pub fn open_files() -> Option<u64> {
    // One is the folder's own.
    std::fs::read_dir("/proc/self/fd").ok().map(|files| files.count().saturating_sub(1) as u64)
}

/// How many there can be; none: no limit.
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
    let wanted = Rlimit { current: limit.maximum, maximum: limit.maximum };
    match setrlimit(Resource::Nofile, wanted) {
        Ok(()) => limit.maximum.unwrap_or(1 << 20),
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
