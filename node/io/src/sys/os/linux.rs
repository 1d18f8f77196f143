//! The Linux implementation of [`super`]: `/proc`, Linux-only system calls and glibc's allocator settings.

use super::Ticks;
use rustix::time::{ClockId, clock_gettime};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr as UnixAddr;
use std::time::Duration;

pub use super::cgroup::memory_bytes;

/// A monotonic clock that keeps running while the machine is suspended, so that a lease cannot outlive a suspend.
const LEASE_CLOCK: ClockId = ClockId::Boottime;

/// Niceness added to a background thread. Five steps leave it about a third of a worker's share (sched(7)).
const BACKGROUND_NICENESS: i32 = 5;

/// Returns the time since boot, including time spent suspended.
#[inline]
pub fn boot_time() -> Duration {
    Duration::try_from(clock_gettime(LEASE_CLOCK)).unwrap_or_default()
}

/// Returns the resident memory of this process in bytes, or 0 if `/proc` is not mounted.
pub fn resident_bytes() -> u64 {
    resident_and_shared_bytes().0
}

/// Returns the bytes of resident memory that no file backs and the remaining ones, or zeros if `/proc` is not mounted.
pub fn anonymous_and_file_bytes() -> (u64, u64) {
    let (resident, shared) = resident_and_shared_bytes();
    (resident.saturating_sub(shared), shared)
}

/// Returns the bytes of this process that are in swap, if known.
pub fn swapped_bytes() -> Option<u64> {
    parse_swapped(&read("/proc/self/status"))
}

/// Returns the system and user CPU time of this process, or zeros if `/proc` is not mounted.
pub fn cpu_time() -> [Duration; 2] {
    parse_cpu_time(&read("/proc/self/stat")).unwrap_or_default()
}

/// Returns the CPU time of the whole machine, if the system reports stolen time.
pub fn machine_ticks() -> Option<Ticks> {
    parse_ticks(&read("/proc/stat"))
}

/// Returns the number of open file descriptors, if known.
pub fn open_files() -> Option<u64> {
    // The listing includes the descriptor that reads it.
    std::fs::read_dir("/proc/self/fd").ok().map(|files| files.count().saturating_sub(1) as u64)
}

/// Returns the highest soft limit on open files that this process may set, or `None` if there is no bound.
pub fn open_files_ceiling() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum
}

/// Disables transparent huge pages for this process. The kernel would back a single used page with 2 MiB, and resident
/// memory would exceed what the node accounts for.
pub fn decline_huge_pages() {
    // This fails only on a kernel without huge pages.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Lowers the priority of the calling thread, and of threads that it starts later, below that of the workers.
pub fn yield_to_workers() {
    use rustix::process::{getpriority_process, setpriority_process};

    if may_have_fatal_call_filter() {
        return;
    }

    // On Linux, niceness belongs to the thread.
    if let Ok(niceness) = getpriority_process(None) {
        // On failure the thread keeps the priority of a worker, which is harmless.
        let _ = setpriority_process(None, (niceness + BACKGROUND_NICENESS).min(19));
    }
}

/// Returns whether a seccomp filter might kill this process for an optional system call, as the filter of Debian's
/// `redis-server.service` does for `setpriority`. A process cannot read its own filter.
fn may_have_fatal_call_filter() -> bool {
    // The filters of container engines return an error instead. systemd sets the variable for its services.
    let is_container = std::process::id() == 1 && std::env::var_os("INVOCATION_ID").is_none();
    let is_own_unit = std::env::var_os("_DCACHE_FILTER_RETURNS_ERRORS").is_some();
    let is_unfiltered = read("/proc/self/status").lines().any(|line| line == "Seccomp:\t0");

    !is_container && !is_own_unit && !is_unfiltered
}

/// Makes the allocator map blocks of at least `bytes` separately, and keep at most twice that free at the top of a heap.
#[cfg_attr(not(target_env = "gnu"), allow(unused_variables))]
pub fn set_mmap_threshold(bytes: i32) {
    #[cfg(target_env = "gnu")]
    #[allow(unsafe_code)]
    // SAFETY: `mallopt` sets a number under the allocator's lock. Existing blocks are freed the way they were allocated.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, bytes);
        libc::mallopt(libc::M_TRIM_THRESHOLD, bytes * 2);
    }
}

/// Makes the allocator return its free pages to the system.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    #[allow(unsafe_code)]
    // SAFETY: `malloc_trim` takes the allocator's locks and does not touch allocated blocks.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Gives each thread its own heap, which defragmentation relies on. By default, glibc allows eight per core.
pub fn separate_heaps() {
    #[cfg(target_env = "gnu")]
    #[allow(unsafe_code)]
    // SAFETY: `mallopt` sets a number under the allocator's lock.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1024);
    }
}

/// Unmaps the pages of this program's code and constants. They stay in the page cache until the kernel needs the
/// memory, and are mapped again when used. A debugger's breakpoints are lost.
pub fn unmap_code() {
    for range in program_ranges(&read("/proc/self/maps"), unmap_code as *const () as usize) {
        #[allow(unsafe_code)]
        // SAFETY: the pages have never been writable, so the file restores the same contents.
        unsafe {
            libc::madvise(range.start as *mut _, range.len(), libc::MADV_DONTNEED);
        }
    }
}

/// Returns the file mapping that contains the code at `address`, and the read-only start of that file. Later read-only
/// mappings hold relocated data, which the file cannot restore.
fn program_ranges(maps: &str, address: usize) -> Vec<Range<usize>> {
    let mappings = maps.lines().filter_map(|line| {
        let [range, mode, offset, device, inode, _path] = *line.split_whitespace().collect::<Vec<_>>().first_chunk()?;
        let hex = |text| usize::from_str_radix(text, 16).ok();
        let (start, end) = range.split_once('-')?;
        let is_clean = inode != "0" && (mode == "r-xp" || (mode == "r--p" && hex(offset)? == 0));
        is_clean.then_some((hex(start)?..hex(end)?, (device, inode)))
    });

    let program = mappings.clone().find(|(range, _)| range.contains(&address)).map(|(_, file)| file);
    mappings.filter(|(_, file)| Some(*file) == program).map(|(range, _)| range).collect()
}

/// Holds back partial TCP segments, or sends them.
pub fn set_cork(socket: &socket2::Socket, is_on: bool) -> io::Result<()> {
    socket.set_tcp_cork(is_on)
}

/// Makes the connection fail when sent data stays unacknowledged for `timeout`.
pub fn set_unacknowledged_timeout(socket: &socket2::Socket, timeout: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(timeout))
}

/// Returns whether a bind to `address` with `SO_REUSEADDR` would succeed and take connections away from another listener.
/// Linux refuses such a bind.
pub fn would_shadow_listener(_address: SocketAddr) -> bool {
    false
}

/// Returns the ID and name of the process that listens on a TCP port, if known.
pub fn holder_of(port: u16) -> Option<String> {
    let wanted = format!(":{port:04X}");
    let inode = ["/proc/net/tcp", "/proc/net/tcp6"].iter().find_map(|path| {
        let table = std::fs::read_to_string(path).ok()?;
        table.lines().skip(1).find_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let is_listener = fields.get(3) == Some(&"0A") && fields.get(1).is_some_and(|a| a.ends_with(&wanted));
            is_listener.then(|| fields.get(9).map(ToString::to_string)).flatten()
        })
    })?;

    let socket = format!("socket:[{inode}]");
    std::fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        let holds = std::fs::read_dir(entry.path().join("fd"))
            .ok()?
            .flatten()
            .any(|fd| std::fs::read_link(fd.path()).is_ok_and(|target| target.as_os_str() == socket.as_str()));
        let name = std::fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        holds.then(|| format!("process {pid} ({})", name.trim()))
    })
}

/// Returns the address of a Unix socket in the abstract namespace.
pub fn abstract_address(name: &[u8]) -> io::Result<UnixAddr> {
    UnixAddr::from_abstract_name(name)
}

/// Returns the contents of a file, or an empty string if it cannot be read.
fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn resident_and_shared_bytes() -> (u64, u64) {
    let statm = read("/proc/self/statm");
    let pages = statm.split_whitespace().skip(1).map_while(|pages| pages.parse::<u64>().ok());
    let mut bytes = pages.map(|pages| pages * rustix::param::page_size() as u64);
    (bytes.next().unwrap_or(0), bytes.next().unwrap_or(0))
}

fn parse_swapped(status: &str) -> Option<u64> {
    let kib = status.lines().find_map(|line| line.strip_prefix("VmSwap:"))?.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

fn parse_cpu_time(stat: &str) -> Option<[Duration; 2]> {
    // The program name may contain anything. After it, utime is the 12th field and stime the 13th, both in ticks.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |index: usize| fields.get(index)?.parse::<u64>().ok();
    let ticks_per_second = rustix::param::clock_ticks_per_second().max(1);
    Some([ticks(12)?, ticks(11)?].map(|ticks| Duration::from_millis(ticks * 1000 / ticks_per_second)))
}

fn parse_ticks(stat: &str) -> Option<Ticks> {
    // The eighth field is stolen time. Later fields are already included in the first two.
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
    let fields: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
    Some(Ticks { stolen: *fields.get(7)?, all: fields.iter().sum() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_swap_and_stolen_time() {
        assert_eq!(parse_swapped("VmRSS:\t  900 kB\nVmSwap:\t    2048 kB\n"), Some(2 << 20));
        let stat = "cpu  100 0 50 800 0 0 0 50 70 0\ncpu0 1 2 3 4 5 6 7 8\n";
        assert_eq!(parse_ticks(stat), Some(Ticks { stolen: 50, all: 1000 }));
    }

    #[test]
    fn only_unmodified_program_pages_are_unmapped() {
        let maps = "1000-2000 r--p 0000 fe:00 7 /bin/dcache\n2000-5000 r-xp 1000 fe:00 7 /bin/dcache\n\
                    5000-6000 r--p 4000 fe:00 7 /bin/dcache\n6000-7000 rw-p 5000 fe:00 7 /bin/dcache\n\
                    8000-9000 r-xp 0000 fe:00 8 /lib/libc.so\n9000-a000 r-xp 0000 00:00 0 [vdso]\n";
        assert_eq!(program_ranges(maps, 0x3000), [0x1000..0x2000, 0x2000..0x5000]);
        assert_eq!(program_ranges(maps, 0x9000), []);
    }

    #[test]
    fn missing_fields_are_unknown() {
        assert_eq!((parse_swapped(""), parse_ticks(""), parse_ticks("cpu  1 2 3 4\n")), (None, None, None));
    }
}
