//! Calls that differ between operating systems. No other production code of the server uses `cfg(target_os)` or `/proc`.
//!
//! `linux` and `macos` export the same functions, which are documented in `linux`. dcache is tested on Linux only. The
//! macOS code is type-checked by `tests/portability/check-macos`, and as much of it as possible is in `posix`, whose tests
//! run on Linux too.
//!
//! Two differences need no code here. On macOS the standard library syncs files with `F_FULLFSYNC`, and socket2 sets
//! `SO_NOSIGPIPE`.

#[cfg(target_os = "linux")]
mod cgroup;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(any(target_os = "macos", test))]
mod posix;
mod thread_clock;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;
pub use thread_clock::ThreadClock;

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("dcache supports Linux and macOS only");

/// CPU time of the whole machine since boot, in clock ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticks {
    /// Time that the hypervisor gave to other guests.
    pub stolen: u64,
    /// All time, including idle and stolen time.
    pub all: u64,
}
