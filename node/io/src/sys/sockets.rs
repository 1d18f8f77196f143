//! Binds listeners and sets socket options: `TCP_NODELAY`, keepalive, and a timeout for unacknowledged data.

use crate::sys::os;
use dcache_base::error::ConfigError;
use dcache_protocol::FailureTimeout;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::{Duration, Instant};

/// Idle time before the first keepalive probe. A client that has vanished is dropped after [`KEEPALIVE_PROBES`]
/// unanswered probes.
pub const CLIENT_KEEPALIVE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;

/// Binds a listener to `address`. If the port is in use, the error names the process that holds it, when known.
///
/// `listener` and `flag` are the listener's name and command-line flag, for use in error messages.
pub fn bind(listener: &str, flag: &str, address: SocketAddr) -> Result<TcpListener, ConfigError> {
    listen(address, false).map_err(|error| {
        let failed = ConfigError::failed(format!("cannot listen on {address} ({listener} port): {}", plain(&error)));
        if error.kind() != io::ErrorKind::AddrInUse {
            return failed.hint(format!("choose another address; --{flag} 127.0.0.1:0 picks a free port"));
        }
        let holder = os::holder_of(address.port())
            .map_or("another process is using the port".into(), |who| format!("held by {who}"));
        failed.why(holder).hint("if a dcache node is already running there, check it with: dcache stats").hint(
            "or start a second node on free ports by adding: --name NAME --gateway 127.0.0.1:0 --listen \
                 127.0.0.1:0 --control 127.0.0.1:0 --peers 127.0.0.1:0",
        )
    })
}

/// Returns `listener` and, if it is bound to 127.0.0.1, a second listener on the same port of `::1`.
///
/// `localhost` resolves to both addresses, and some clients try only the first. The second listener is omitted if `::1`
/// is unavailable or its port is taken.
pub fn with_beside(listener: TcpListener) -> Vec<TcpListener> {
    let address = listener.local_addr().ok().filter(|address| address.ip() == Ipv4Addr::LOCALHOST);
    let beside = address.and_then(|address| listen((Ipv6Addr::LOCALHOST, address.port()).into(), true).ok());
    [listener].into_iter().chain(beside).collect()
}

/// Returns whether a node could listen on `address` right now.
pub fn is_address_free(address: SocketAddr) -> bool {
    listen(address, false).is_ok()
}

/// Binds a non-blocking listener. With `is_one_family`, an IPv6 wildcard leaves IPv4 to another listener.
pub fn listen(address: SocketAddr, is_one_family: bool) -> io::Result<TcpListener> {
    if os::would_shadow_listener(address) {
        return Err(io::ErrorKind::AddrInUse.into());
    }

    let socket = socket2::Socket::new(socket2::Domain::for_address(address), socket2::Type::STREAM, None)?;
    // Allow a restart while old connections are in `TIME_WAIT`. Two listeners still cannot share a port.
    socket.set_reuse_address(true)?;
    if is_one_family && address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;

    socket.bind(&address.into())?;
    socket.listen(4096)?;
    Ok(socket.into())
}

fn plain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "address in use".into(),
        io::ErrorKind::PermissionDenied => "permission denied".into(),
        io::ErrorKind::AddrNotAvailable => "the address does not belong to this machine".into(),
        _ => error.to_string(),
    }
}

/// A rate-limited log of a listener's accept failures, such as running out of file descriptors.
///
/// The first failure is logged immediately. Later ones are logged at most once per minute, with a count.
pub struct Refusals {
    listener: &'static str,
    logged_at: Option<Instant>,
    unsaid: u64,
}

impl Refusals {
    const REPORT_INTERVAL: Duration = Duration::from_secs(60);

    /// Creates a failure log. `listener` is the name used in messages, such as "the gateway port".
    pub fn of(listener: &'static str) -> Refusals {
        Refusals { listener, logged_at: None, unsaid: 0 }
    }

    /// Counts a failure, and logs it unless one was logged within the last minute.
    pub fn note(&mut self, error: &io::Error) {
        self.unsaid += 1;
        if self.logged_at.is_none_or(|at| at.elapsed() >= Refusals::REPORT_INTERVAL) {
            tracing::warn!(times = self.unsaid, "{} cannot accept a connection: {error}", self.listener);
            self.logged_at = Some(Instant::now());
            self.unsaid = 0;
        }
    }
}

/// Enables `TCP_NODELAY` and keepalive on a client connection. An `idle` time of zero disables keepalive.
pub fn tune_client(stream: &impl std::os::fd::AsFd, idle: Duration) -> io::Result<()> {
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    let keepalive =
        socket2::TcpKeepalive::new().with_time(idle).with_interval(KEEPALIVE_INTERVAL).with_retries(KEEPALIVE_PROBES);
    if idle.is_zero() { Ok(()) } else { socket.set_tcp_keepalive(&keepalive) }
}

/// Enables `TCP_NODELAY` on a peer connection, and sets its keepalive and retransmission timeouts from the failure
/// timeout.
pub fn tune_link(stream: &impl std::os::fd::AsFd, timeout: FailureTimeout) -> io::Result<()> {
    let socket = socket2::SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    os::set_unacknowledged_timeout(&socket, timeout.tcp_user_timeout())?;
    let keepalive =
        socket2::TcpKeepalive::new().with_time(timeout.tcp_user_timeout()).with_interval(Duration::from_secs(1));
    socket.set_tcp_keepalive(&keepalive)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keepalive_detects_dead_client_within_two_minutes() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("free port");
        let stream = tokio::net::TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
        tune_client(&stream, CLIENT_KEEPALIVE).expect("a socket");
        let socket = socket2::SockRef::from(&stream);
        let probes = socket.tcp_keepalive_interval().expect("set") * socket.tcp_keepalive_retries().expect("set");
        assert!(socket.keepalive().expect("set"));
        assert!(socket.tcp_keepalive_time().expect("set") + probes < Duration::from_secs(120));
    }

    #[test]
    fn localhost_listens_on_ipv4_and_ipv6() {
        let here = bind("gateway", "gateway", "127.0.0.1:0".parse().expect("address")).expect("free port");
        let port = here.local_addr().expect("bound").port();
        let mut both = with_beside(here);
        if both.len() == 2 {
            let beside = both.remove(1);
            assert_eq!(beside.local_addr().expect("bound"), (Ipv6Addr::LOCALHOST, port).into());
            std::net::TcpStream::connect((Ipv6Addr::LOCALHOST, port)).expect("connected over IPv6");
            assert_eq!(with_beside(beside).len(), 1, "only 127.0.0.1 gets a second listener");
        } else {
            listen((Ipv6Addr::LOCALHOST, 0).into(), true).expect_err("this machine has no ::1");
        }
    }

    #[test]
    fn port_in_use_error_names_holder() {
        let first = bind("gateway", "gateway", "127.0.0.1:0".parse().expect("address")).expect("free port");
        let taken = first.local_addr().expect("bound");
        let error = bind("gateway", "gateway", taken).expect_err("taken");
        assert!(error.message.contains("address in use"), "{error}");
        assert!(!error.usage);
        #[cfg(target_os = "linux")]
        assert!(error.why.expect("holder").contains(&std::process::id().to_string()));
    }
}
