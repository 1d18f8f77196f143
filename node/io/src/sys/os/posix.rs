//! The parts of the macOS implementation that use only calls common to Unix systems, so that their tests also run on Linux.

#![allow(unsafe_code)]

use socket2::{Domain, Socket, Type};
use std::io;
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// Time limit for a connection to this machine, which normally succeeds or fails at once.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// Returns the machine's physical memory in bytes, if known.
pub fn memory_bytes() -> Option<u64> {
    // SAFETY: `sysconf` takes no pointers.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    u64::try_from(pages).ok()?.checked_mul(rustix::param::page_size() as u64)
}

/// Returns the system and user CPU time of this process.
pub fn cpu_time() -> [Duration; 2] {
    let mut usage = MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: `usage` is writable and holds only integers, so it is valid before and after the call. With these arguments
    // the call cannot fail.
    let usage = unsafe {
        libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr());
        usage.assume_init()
    };
    [usage.ru_stime, usage.ru_utime]
        .map(|time| Duration::from_secs(time.tv_sec as u64) + Duration::from_micros(time.tv_usec as u64))
}

/// Returns the number of open file descriptors, if known.
pub fn open_files() -> Option<u64> {
    // The listing includes the descriptor that reads it.
    std::fs::read_dir("/dev/fd").ok().map(|files| files.count().saturating_sub(1) as u64)
}

/// Returns whether another listener already accepts connections to `address`.
///
/// On BSD systems `SO_REUSEADDR` lets a socket bind `127.0.0.1:6379` while another process listens on `0.0.0.0:6379`, and the
/// new socket then receives that process's local clients. A bind without the option detects the conflict, but also fails
/// for connections in `TIME_WAIT`. A connection attempt distinguishes the two.
pub fn would_shadow_listener(mut address: SocketAddr) -> bool {
    let bound =
        Socket::new(Domain::for_address(address), Type::STREAM, None).and_then(|probe| probe.bind(&address.into()));
    if !bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
        return false;
    }
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::os as native;
    use std::net::TcpListener;
    use std::time::Instant;

    #[test]
    fn physical_memory_is_at_least_the_usable_memory() {
        assert!(memory_bytes().expect("known") >= native::memory_bytes().expect("known"));
    }

    #[test]
    fn cpu_time_matches_native() {
        let deadline = Instant::now() + Duration::from_secs(30);
        while native::cpu_time()[1].is_zero() {
            assert!(Instant::now() < deadline, "no user time is reported");
        }
        let (before, times, after) = (native::cpu_time(), cpu_time(), native::cpu_time());
        // `/proc` rounds down to a clock tick.
        let tick = Duration::from_secs(1) / rustix::param::clock_ticks_per_second() as u32;
        for kind in 0..2 {
            assert!((before[kind]..=after[kind] + tick).contains(&times[kind]), "{before:?} {times:?} {after:?}");
        }
    }

    #[test]
    fn open_files_are_counted() {
        let files: Vec<_> = (0..50).map(|_| tempfile::tempfile().expect("a file")).collect();
        assert!(open_files().expect("known") >= files.len() as u64);
    }

    #[test]
    fn existing_listener_is_detected() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let address = listener.local_addr().expect("bound");
        assert!(would_shadow_listener(address));
        assert!(would_shadow_listener((Ipv4Addr::UNSPECIFIED, address.port()).into()));
        assert!(!would_shadow_listener((Ipv4Addr::LOCALHOST, 0).into()));
    }

    #[test]
    fn port_without_a_listener_is_not_shadowed() {
        // Like a connection in `TIME_WAIT`, this socket occupies the port and accepts nothing.
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).expect("a free port");
        assert!(!would_shadow_listener(socket.local_addr().expect("bound").as_socket().expect("an IP address")));
    }
}
