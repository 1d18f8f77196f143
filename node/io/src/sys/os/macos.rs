//! The macOS implementation of [`super`]. `linux.rs` documents each function; the comments here explain the differences.

#![allow(unsafe_code)]

use super::Ticks;
use rustix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::SocketAddr as UnixAddr;
use std::time::Duration;

pub use super::posix::{cpu_time, memory_bytes, open_files, would_shadow_listener};

/// From `<netinet/tcp.h>`: the seconds after which TCP stops retransmitting and drops the connection.
const TCP_RXT_CONNDROPTIME: libc::c_int = 0x80;

/// From `<sys/syslimits.h>`: a limit on open files that `setrlimit` accepts on every release.
const OPEN_MAX: u64 = 10_240;

/// Unlike on Linux, `CLOCK_MONOTONIC` keeps running while the machine sleeps (clock_gettime(3)).
#[inline]
pub fn boot_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

pub fn resident_bytes() -> u64 {
    resource_usage().ri_resident_size
}

/// The physical footprint is the process's dirty memory, including pages that the system has compressed.
pub fn anonymous_and_file_bytes() -> (u64, u64) {
    (resource_usage().ri_phys_footprint, 0)
}

/// macOS does not report swap per process.
pub fn swapped_bytes() -> Option<u64> {
    None
}

/// macOS does not report stolen time.
pub fn machine_ticks() -> Option<Ticks> {
    None
}

/// The hard limit is usually infinite, but the kernel enforces `kern.maxfilesperproc`. A request for more may fail and leave
/// the soft limit at its default of 256.
pub fn open_files_ceiling() -> Option<u64> {
    let mut files: libc::c_int = 0;
    let mut size = size_of::<libc::c_int>();
    let name = c"kern.maxfilesperproc";
    // SAFETY: `name` ends with a NUL, and `files` is writable for `size` bytes. No new value is passed.
    let status =
        unsafe { libc::sysctlbyname(name.as_ptr(), (&raw mut files).cast(), &mut size, std::ptr::null_mut(), 0) };

    let kernel = u64::try_from(files).ok().filter(|_| status == 0).unwrap_or(OPEN_MAX);
    let hard = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    Some(hard.map_or(kernel, |hard| hard.min(kernel)))
}

/// macOS has no transparent huge pages.
pub fn decline_huge_pages() {}

/// Niceness applies to the whole process. A lower QoS class would also delay the thread's timers and throttle its disk I/O,
/// which the metadata log cannot afford, so all threads keep the same priority.
pub fn yield_to_workers() {}

/// The system allocator has no such setting.
pub fn set_mmap_threshold(_bytes: i32) {}

/// The system allocator returns free pages without being asked.
pub fn trim_heap() {}

/// The system allocator has no such setting.
pub fn separate_heaps() {}

/// Mapped code does not count towards the footprint of a process.
pub fn unmap_code() {}

pub fn set_cork(_socket: &socket2::Socket, _is_on: bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn set_unacknowledged_timeout(socket: &socket2::Socket, timeout: Duration) -> io::Result<()> {
    // The option takes whole seconds, and zero would disable it.
    let seconds = libc::c_int::try_from(timeout.as_millis().div_ceil(1000).max(1)).map_err(io::Error::other)?;
    let value = (&raw const seconds).cast();
    let size = size_of_val(&seconds) as libc::socklen_t;

    // SAFETY: the descriptor stays open while `socket` is borrowed, and `value` is readable for `size` bytes.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, TCP_RXT_CONNDROPTIME, value, size) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// macOS has no public table of sockets by process.
pub fn holder_of(_port: u16) -> Option<String> {
    None
}

pub fn abstract_address(_name: &[u8]) -> io::Result<UnixAddr> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "abstract socket addresses exist only on Linux"))
}

fn resource_usage() -> libc::rusage_info_v0 {
    let mut usage = MaybeUninit::<libc::rusage_info_v0>::zeroed();
    // SAFETY: despite its declared type, the last argument is the buffer itself, and `RUSAGE_INFO_V0` fills exactly one
    // `rusage_info_v0`. The struct holds only integers, so it is valid even if the call leaves it zeroed.
    unsafe {
        // A process may always inspect itself.
        libc::proc_pid_rusage(libc::getpid(), libc::RUSAGE_INFO_V0, usage.as_mut_ptr().cast());
        usage.assume_init()
    }
}
