//! The two operations on mapped memory that differ between operating systems.

use std::ffi::c_void;

#[cfg(target_os = "linux")]
pub use linux::{discard, forbid_huge_pages};
#[cfg(not(target_os = "linux"))]
pub use portable::{discard, forbid_huge_pages};

#[cfg(target_os = "linux")]
mod linux {
    use super::*;
    use rustix::mm::{Advice, madvise};

    /// Excludes a range from transparent huge pages.
    ///
    /// # Safety
    ///
    /// The range must be a mapping that the caller owns.
    pub unsafe fn forbid_huge_pages(start: *mut c_void, bytes: usize) {
        // SAFETY: the caller owns the range, and the advice changes no content. It fails on a kernel without huge pages.
        let _ = unsafe { madvise(start, bytes, Advice::LinuxNoHugepage) };
    }

    /// Returns the memory behind a range to the system. The range stays mapped and reads as zeros.
    ///
    /// # Safety
    ///
    /// The range must be whole pages of a private, anonymous, writable mapping, and no reference into it may exist.
    pub unsafe fn discard(start: *mut c_void, bytes: usize) {
        // SAFETY: guaranteed by the caller.
        let result = unsafe { madvise(start, bytes, Advice::LinuxDontNeed) };
        // The call fails only for addresses that are unmapped or locked in memory.
        debug_assert!(result.is_ok());
    }
}

/// Fallbacks for macOS, with the contracts of the Linux functions.
#[cfg(any(not(target_os = "linux"), test))]
mod portable {
    use super::*;
    use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

    /// macOS has no transparent huge pages.
    #[cfg(not(target_os = "linux"))]
    pub unsafe fn forbid_huge_pages(_start: *mut c_void, _bytes: usize) {}

    /// Maps fresh pages over the range. Outside Linux, `MADV_DONTNEED` is a hint that neither frees nor zeroes pages.
    pub unsafe fn discard(start: *mut c_void, bytes: usize) {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::PRIVATE | MapFlags::FIXED;
        // SAFETY: the caller owns the range and holds no reference into it. `MAP_FIXED` replaces it atomically.
        let result = unsafe { mmap_anonymous(start, bytes, access, flags) };
        // After a failure the range may be unmapped, and must not be handed out again.
        result.expect("cannot remap freed pages");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pages::{Arena, Need, system_page_bytes};

    #[test]
    fn discard_zeroes_exactly_the_given_pages() {
        let page = system_page_bytes();
        for discard in [discard, portable::discard] {
            let arena = Arena::new(1 << 20, 0, page);
            let mut run = arena.take(arena.pages_for(3 * page), Need::Write).expect("free pages");
            run.bytes_mut().fill(7);
            // SAFETY: the run owns the middle page, and the borrow ends before the call.
            unsafe { discard(run.bytes_mut()[page..].as_mut_ptr().cast(), page) };
            assert!(run.bytes() == [vec![7; page], vec![0; page], vec![7; page]].concat());
            run.bytes_mut()[page] = 1;
            assert_eq!(run.bytes()[page], 1, "the page is still writable");
        }
    }
}
