//! The parts of the macOS implementation that compile on any Unix system, so that their tests also run on Linux.

use std::io;
use std::mem::MaybeUninit;
use std::time::Instant;

/// Returns whether this process ignores `signal`.
#[allow(unsafe_code)]
pub fn is_signal_ignored(signal: i32) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action the call only writes the current one to `action`, for which all zeros are valid too.
    unsafe {
        libc::sigaction(signal, std::ptr::null(), action.as_mut_ptr()) == 0
            && action.assume_init().sa_sigaction == libc::SIG_IGN
    }
}

/// Extracts the arguments from the result of the `KERN_PROCARGS2` sysctl:
///
/// ```text
///   argc (int) | executable path | one or more NULs | argc arguments, each ending with a NUL | environment
/// ```
pub fn parse_procargs(bytes: &[u8]) -> Option<Vec<String>> {
    let (count, strings) = bytes.split_first_chunk()?;
    let count = usize::try_from(i32::from_ne_bytes(*count)).ok()?;
    let args = strings.split(|&byte| byte == 0).skip(1).skip_while(|padding| padding.is_empty()).take(count);
    Some(args.map(|arg| String::from_utf8_lossy(arg).into_owned()).collect())
}

/// A timer that uses tokio's clock, and so fires up to a millisecond late.
pub struct Alarm;

impl Alarm {
    /// Creates a timer.
    pub fn new() -> io::Result<Alarm> {
        Ok(Alarm)
    }

    /// Waits until `until`.
    pub async fn wait(&self, until: Instant) -> io::Result<()> {
        // tokio rounds a deadline up to its next tick, even if it has just passed.
        if until > Instant::now() {
            tokio::time::sleep_until(until.into()).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn ignored_signals_are_detected() {
        // The Rust runtime ignores SIGPIPE, and SIGKILL cannot be ignored.
        assert!(is_signal_ignored(libc::SIGPIPE));
        assert!(!is_signal_ignored(libc::SIGKILL));
        assert_eq!(is_signal_ignored(libc::SIGHUP), crate::os::is_signal_ignored(libc::SIGHUP));
    }

    #[test]
    fn procargs_keep_spaces_and_exclude_the_environment() {
        let bytes =
            [&4i32.to_ne_bytes()[..], b"/bin/dcache\0\0\0\0dcache\0\0--data-dir\0/my data/n1\0TERM=xterm\0"].concat();
        assert_eq!(parse_procargs(&bytes).expect("valid"), ["dcache", "", "--data-dir", "/my data/n1"]);
    }

    #[test]
    fn malformed_procargs_are_rejected() {
        assert_eq!((parse_procargs(&[1, 0]), parse_procargs(&(-1i32).to_ne_bytes())), (None, None));
    }

    #[tokio::test]
    async fn alarm_never_fires_early() {
        let until = Instant::now() + Duration::from_micros(1500);
        Alarm::new().expect("a timer").wait(until).await.expect("it fires");
        assert!(Instant::now() >= until);
    }
}
