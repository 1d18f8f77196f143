//! Rate limiting of password guesses, by user name and client address.
//!
//! Each wrong password adds [`DELAY_PER_FAILURE`] to the backlog of its user name and address, and its reply waits
//! until that backlog has passed. Guesses on many connections are therefore no faster than guesses on one, until the
//! backlog reaches [`DELAY_MAX`]. The reply to a correct password waits for the backlog too, without adding to it.
//! Otherwise a guesser could stop waiting as soon as a reply is late.
//!
//! A correct password is never rejected, and failures from one address do not delay logins from another.

use dcache_engine::TagHash;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

const DELAY_PER_FAILURE: Duration = Duration::from_millis(100);

/// Maximum delay of a reply. It bounds the wait of a legitimate client that shares its address with a guesser.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// Maximum number of backlogs. Further sources get only [`DELAY_PER_FAILURE`] until some backlogs have passed.
const SOURCES_MAX: usize = 16_384;

/// The backlogs of recent failed logins on one node.
#[derive(Debug, Default)]
pub(crate) struct FailedLogins(Mutex<Backlogs>);

#[derive(Debug, Default)]
struct Backlogs {
    /// The monotonic time at which each source's backlog ends.
    ends: BTreeMap<Source, Duration>,
    next_prune: Duration,
}

/// A client address and a one-byte hash of a user name. The hash is short so that one address cannot fill the table by
/// inventing names.
type Source = (Option<IpAddr>, u8);

impl FailedLogins {
    /// Records a login attempt, and returns the time for which its reply must be delayed.
    pub fn delay(&self, address: Option<IpAddr>, user: &[u8], is_accepted: bool, now: Duration) -> Duration {
        let source = (address.map(network_of), TagHash::of(user).0.to_le_bytes()[0]);
        let mut backlogs = self.0.lock();
        let known = backlogs.ends.get(&source).copied();
        let backlog = known.unwrap_or_default().saturating_sub(now);
        if is_accepted {
            return backlog;
        }
        if now >= backlogs.next_prune {
            backlogs.ends.retain(|_, end| *end > now);
            backlogs.next_prune = now + DELAY_PER_FAILURE;
        }
        let delay = (backlog + DELAY_PER_FAILURE).min(DELAY_MAX);
        if known.is_some() || backlogs.ends.len() < SOURCES_MAX {
            backlogs.ends.insert(source, now + delay);
        }
        delay
    }
}

/// Reduces an IPv6 address to its /64 prefix, because one host can use any address in it.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    fn delay_ms(logins: &FailedLogins, address: &str, user: &str, is_accepted: bool) -> u128 {
        logins.delay(address.parse().ok(), user.as_bytes(), is_accepted, NOW).as_millis()
    }

    #[test]
    fn failures_delay_only_their_user_and_network() {
        let logins = FailedLogins::default();
        let delays = ["2001:db8::1", "2001:db8::2", "2001:db8::3"].map(|from| delay_ms(&logins, from, "ana", false));
        assert_eq!(delays, [100, 200, 300]);
        assert_eq!(delay_ms(&logins, "2001:db8::1", "ana", true), 300);
        assert_eq!(delay_ms(&logins, "2001:db8::1", "ana", true), 300, "a correct password adds no delay");
        assert_eq!(delay_ms(&logins, "2001:db8:1::1", "ana", true), 0);
        assert_eq!(delay_ms(&logins, "2001:db8::1", "bob", true), 0);
    }

    #[test]
    fn delay_and_table_are_bounded() {
        let logins = FailedLogins::default();
        let longest = (0..100).map(|_| delay_ms(&logins, "192.0.2.1", "ana", false)).max();
        assert_eq!(longest, Some(DELAY_MAX.as_millis()));
        for number in 0..=SOURCES_MAX as u32 {
            logins.delay(Some(number.to_be_bytes().into()), b"ana", false, NOW);
        }
        assert_eq!(logins.0.lock().ends.len(), SOURCES_MAX);
        assert_eq!(logins.delay(None, b"ana", false, NOW + DELAY_MAX), DELAY_PER_FAILURE);
        assert_eq!(logins.0.lock().ends.len(), 1);
    }
}
