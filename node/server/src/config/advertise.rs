//! Checks of the listen addresses against each other and against the advertised host.

use dcache_base::error::ConfigError;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

/// Fails if two of `listeners`, each given with its flag, cannot be bound at the same time.
pub fn check_distinct(listeners: &[(&str, SocketAddr)]) -> Result<(), ConfigError> {
    for (index, (flag, address)) in listeners.iter().enumerate() {
        let covers = |wide: &SocketAddr, other: &SocketAddr| {
            wide.ip() == other.ip() || (wide.ip().is_unspecified() && wide.is_ipv4() == other.is_ipv4())
        };
        let collides = |other: &SocketAddr| {
            address.port() != 0 && address.port() == other.port() && (covers(address, other) || covers(other, address))
        };
        if let Some((other, _)) = listeners[..index].iter().find(|(_, other)| collides(other)) {
            return Err(ConfigError::usage(format!("--{other} and --{flag} both use port {}", address.port()))
                .hint("give each listener its own port"));
        }
    }
    Ok(())
}

/// Returns a warning if the advertised host does not lead to some of `listeners`.
///
/// Only listeners on a loopback address are checked, because any other may be reachable through NAT.
pub fn unreachable(announce: &str, listeners: &[(&str, SocketAddr)]) -> Option<String> {
    let mut local: Vec<_> = listeners.iter().filter(|(_, address)| address.ip().is_loopback()).collect();
    if local.is_empty() {
        return None;
    }
    // A name that does not resolve yet, such as that of a starting pod, is assumed to be for other machines.
    let resolved = format!("{announce}:0").to_socket_addrs().into_iter().flatten();
    let advertised: Vec<IpAddr> = resolved.map(|address| address.ip()).collect();
    local.retain(|(_, address)| !advertised.contains(&address.ip()));
    let ports: Vec<String> = local.iter().map(|(flag, address)| format!("--{flag} {address}")).collect();
    (!ports.is_empty()).then(|| {
        format!(
            "--announce advertises {announce}, but connections to that host cannot reach the ports that listen on a \
             loopback address ({}); set --bind",
            ports.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listeners(gateway: &str, control: &str) -> [(&'static str, SocketAddr); 2] {
        [("gateway", gateway.parse().expect("an address")), ("control", control.parse().expect("an address"))]
    }

    #[test]
    fn listeners_cannot_share_a_port() {
        assert!(check_distinct(&listeners("127.0.0.1:1", "127.0.0.1:1")).is_err());
        assert!(check_distinct(&listeners("127.0.0.1:1", "0.0.0.0:1")).is_err());
        assert!(check_distinct(&listeners("127.0.0.1:1", "127.0.0.2:1")).is_ok());
        assert!(check_distinct(&listeners("127.0.0.1:0", "127.0.0.1:0")).is_ok());
    }

    #[test]
    fn loopback_listener_is_unreachable_at_other_hosts() {
        let listeners = listeners("127.0.0.1:6379", "0.0.0.0:7401");
        let warning = unreachable("192.0.2.1", &listeners).expect("a warning");
        assert!(warning.contains("(--gateway 127.0.0.1:6379)"), "{warning}");
        assert_eq!(unreachable("127.0.0.1", &listeners), None);
    }
}
