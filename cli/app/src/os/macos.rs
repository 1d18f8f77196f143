//! The macOS implementation of [`super`]. `linux.rs` documents each item; the comments here explain the differences.

#![allow(unsafe_code)]

use super::portable::parse_procargs;
use std::time::Duration;

pub use super::portable::{Alarm, is_signal_ignored};

/// Asks the kernel, because the output of `ps` is ambiguous if an argument contains a space. The call fails for a zombie.
pub fn command_line(pid: u32) -> Option<Vec<String>> {
    // SAFETY: `sysconf` takes no pointers.
    let mut size = usize::try_from(unsafe { libc::sysconf(libc::_SC_ARG_MAX) }).ok()?;
    let mut buffer = vec![0u8; size];
    let mut name = [libc::CTL_KERN, libc::KERN_PROCARGS2, i32::try_from(pid).ok()?];
    // SAFETY: `name` has three elements, and `buffer` is writable for `size` bytes. No new value is passed.
    let status =
        unsafe { libc::sysctl(name.as_mut_ptr(), 3, buffer.as_mut_ptr().cast(), &mut size, std::ptr::null_mut(), 0) };
    if status != 0 {
        return None;
    }
    parse_procargs(buffer.get(..size)?)
}

pub(crate) fn first_arg() -> *mut libc::c_char {
    // SAFETY: the loader sets `argv` before `main`, and the array has at least its terminating element.
    unsafe { **libc::_NSGetArgv() }
}

/// macOS does not report how long a single thread has waited for a CPU.
pub fn thread_times() -> (Duration, Option<Duration>) {
    (super::thread_cpu_time(), None)
}
