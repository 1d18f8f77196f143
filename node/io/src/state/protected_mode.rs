//! Protected mode, which rejects remote clients until a password is set.
//!
//! A new node serves local clients without authentication. It serves remote clients only once the `default` user has a
//! password, or if it was started with `--allow-anonymous` or `--insecure`.
//!
//! Local clients are rejected too if the node cannot check a login yet, or if it replaces Redis and Redis lacks the port.

use crate::state::Shared;
use dcache_core::ListenerKind;
use std::net::SocketAddr;

/// The error sent to a remote client while no password is set.
pub const NO_PASSWORD: &str = "dcache has no password yet and accepts local connections only. Set one with: dcache user passwd default. \
     On a trusted network, start the node with --allow-anonymous instead";

/// The error sent to a client before the node has opened its metadata log, when it cannot know whether a
/// password is set.
pub const NOT_KNOWN: &str = "dcache is still loading its users. Try again in a moment";

/// The error sent to a client of a Redis replacement's cluster port while no password is set.
const NOT_A_REDIS_PORT: &str =
    "Redis has no such port, so it is closed until a password is set. Use the configured port";

/// Returns `true` if the client is on another machine. A local client that connects to one of this machine's addresses
/// uses that same address as its source.
pub fn is_remote(remote: SocketAddr, local: SocketAddr) -> bool {
    let remote = remote.ip().to_canonical();
    let local = local.ip().to_canonical();
    !remote.is_loopback() && remote != local
}

/// Returns `true` if the node has restarted in a cluster that requires a login, and cannot check one yet.
pub fn awaits_users(shared: &Shared) -> bool {
    shared.needed_login && !shared.core.view().users().are_known()
}

/// Returns the encoded error to send to a new client, or `None` if the client is allowed.
pub fn refusal(shared: &Shared, listener_kind: ListenerKind, is_remote: impl FnOnce() -> bool) -> Option<String> {
    let of_remote = refusal_of_remote(shared, listener_kind).filter(|_| is_remote());
    let (word, why) = of_remote.or_else(|| refusal_of_all(shared, listener_kind))?;

    Some(match listener_kind {
        ListenerKind::Memcached => format!("SERVER_ERROR {why}\r\n"),
        _ => format!("-{word} {why}\r\n"),
    })
}

fn refusal_of_remote(shared: &Shared, listener_kind: ListenerKind) -> Option<(&'static str, &'static str)> {
    match shared.core.view().users() {
        _ if shared.allows_anonymous => None,
        users if !users.are_known() => Some(("LOADING", NOT_KNOWN)),
        _ if shared.is_gateway_open && listener_kind == ListenerKind::Gateway => None,
        users if users.have_no_password() => Some(("DENIED", NO_PASSWORD)),
        _ => None,
    }
}

fn refusal_of_all(shared: &Shared, listener_kind: ListenerKind) -> Option<(&'static str, &'static str)> {
    if awaits_users(shared) {
        return Some(("LOADING", NOT_KNOWN));
    }
    if listener_kind != ListenerKind::Cluster || !shared.guards_extra_ports || shared.allows_anonymous {
        return None;
    }

    // In a cluster, other nodes redirect their clients to this port.
    let view = shared.core.view();
    let is_standalone = view.users().are_known() && !view.metadata.is_formed();
    (is_standalone && view.users().have_no_password()).then_some(("DENIED", NOT_A_REDIS_PORT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_and_own_addresses_are_local() {
        let at = |text: &str| text.parse::<SocketAddr>().expect("an address");
        for (remote, local, elsewhere) in [
            ("127.0.0.1:5", "127.0.0.1:6379", false),
            ("[::1]:5", "[::1]:6379", false),
            ("10.0.0.1:5", "10.0.0.1:6379", false),
            ("[::ffff:10.0.0.1]:5", "10.0.0.1:6379", false),
            ("10.0.0.2:5", "10.0.0.1:6379", true),
            ("[2001:db8::1]:5", "[2001:db8::2]:6379", true),
        ] {
            assert_eq!(is_remote(at(remote), at(local)), elsewhere, "{remote}");
        }
    }
}
