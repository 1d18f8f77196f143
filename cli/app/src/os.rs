//! Calls that differ between operating systems. No other code of the CLI uses `cfg(target_os)` or `/proc`.
//!
//! `linux` and `macos` export the same items, which are documented in `linux`. As much of the macOS code as possible is in
//! `portable`, whose tests run on Linux too.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(any(target_os = "macos", test))]
mod portable;

use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;

/// Returns the CPU time of the calling thread.
pub fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
