//! Rate limiting of password guesses, by user name and client address.
//!
//! Each wrong password adds [`DELAY_PER_FAILURE`] to the backlog of its user name and address, and its reply waits
//! until that backlog has passed. Guesses on many connections are therefore no faster than guesses on one, until the
//! backlog reaches [`DELAY_MAX`]. The reply to a correct password waits for the backlog too, without adding to it.
//! Otherwise a guesser could stop waiting as soon as a reply is late.
//!
//! Repeating a recent wrong password is not a new guess, so it adds nothing to the backlog. Clients that keep retrying
//! an old password therefore do not delay the others on their host.
//!
//! A correct password is never rejected, and failures from one address do not delay logins from another.

use dcache_engine::TagHash;
use dcache_protocol::user::hash_password;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

const DELAY_PER_FAILURE: Duration = Duration::from_millis(100);

/// Maximum delay of a reply. It bounds the wait of a legitimate client that shares its address with a guesser.
const DELAY_MAX: Duration = Duration::from_secs(5);

/// Maximum number of backlogs. Further sources get only [`DELAY_PER_FAILURE`] until some backlogs have passed.
const SOURCES_MAX: usize = 16_384;

/// Number of wrong passwords remembered for each source. It is small because a guesser can repeat these at no cost.
const REMEMBERED_MAX: usize = 16;

/// Time for which wrong passwords are remembered after their backlog has passed, unless the table is full.
const RETENTION: Duration = Duration::from_secs(600);

/// A login with a password.
#[derive(Clone, Copy)]
pub struct LoginAttempt<'a> {
    /// The client's address, or `None` on a Unix socket.
    pub address: Option<IpAddr>,
    /// The user name that the client sent.
    pub user: &'a [u8],
    /// The password that the client sent.
    pub password: &'a [u8],
    /// Whether the login succeeded.
    pub is_accepted: bool,
}

impl LoginAttempt<'_> {
    /// Returns a hash of the credentials. It is cryptographic, so that a new guess cannot pass for a repetition.
    fn fingerprint(&self) -> u64 {
        let parts = hash_password(self.user) + &hash_password(self.password);
        let digest = hash_password(parts.as_bytes());
        u64::from_str_radix(&digest[..16], 16).expect("a hash is hexadecimal")
    }
}

/// The backlogs of recent failed logins on one node.
#[derive(Debug, Default)]
pub struct FailedLogins(Mutex<Backlogs>);

#[derive(Debug, Default)]
struct Backlogs {
    by_source: BTreeMap<Source, Backlog>,
    next_prune: Duration,
}

#[derive(Debug, Default)]
struct Backlog {
    /// The monotonic time at which the backlog has passed.
    end: Duration,
    /// The fingerprints of the latest wrong passwords, oldest first.
    failures: VecDeque<u64>,
}

/// A client address and a one-byte hash of a user name. The hash is short so that one address cannot fill the table by
/// inventing names.
type Source = (Option<IpAddr>, u8);

impl FailedLogins {
    /// Records a login attempt, and returns the time for which its reply must be delayed.
    pub fn delay(&self, attempt: LoginAttempt<'_>, now: Duration) -> Duration {
        let source = (attempt.address.map(network_of), TagHash::of(attempt.user).low().to_le_bytes()[0]);
        if attempt.is_accepted {
            let backlogs = self.0.lock();
            return backlogs.by_source.get(&source).map_or(Duration::ZERO, |backlog| backlog.end.saturating_sub(now));
        }

        let fingerprint = attempt.fingerprint();
        let mut backlogs = self.0.lock();
        backlogs.prune(now);
        if backlogs.is_full() && !backlogs.by_source.contains_key(&source) {
            return DELAY_PER_FAILURE;
        }

        backlogs.by_source.entry(source).or_default().add_failure(fingerprint, now)
    }
}

impl Backlogs {
    fn is_full(&self) -> bool {
        self.by_source.len() >= SOURCES_MAX
    }

    fn prune(&mut self, now: Duration) {
        if now < self.next_prune {
            return;
        }

        let retention = if self.is_full() { Duration::ZERO } else { RETENTION };
        self.by_source.retain(|_, backlog| backlog.end + retention > now);
        self.next_prune = now + DELAY_PER_FAILURE;
    }
}

impl Backlog {
    /// Records a wrong password, and returns the delay of its reply.
    fn add_failure(&mut self, fingerprint: u64, now: Duration) -> Duration {
        let delay = (self.end.saturating_sub(now) + DELAY_PER_FAILURE).min(DELAY_MAX);
        if self.failures.contains(&fingerprint) {
            return delay;
        }

        if self.failures.len() == REMEMBERED_MAX {
            self.failures.pop_front();
        }
        self.failures.push_back(fingerprint);
        self.end = now + delay;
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
    use std::sync::atomic::{AtomicU64, Ordering};

    const NOW: Duration = Duration::from_secs(100);

    const STALE: LoginAttempt<'_> = LoginAttempt { address: None, user: b"ana", password: b"old", is_accepted: false };

    /// Logs in with a password that has not been used before.
    fn delay_ms(logins: &FailedLogins, address: &str, user: &str, is_accepted: bool) -> u128 {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let password = &NEXT.fetch_add(1, Ordering::Relaxed).to_le_bytes();
        let attempt = LoginAttempt { address: address.parse().ok(), user: user.as_bytes(), password, is_accepted };
        logins.delay(attempt, NOW).as_millis()
    }

    #[test]
    fn repeated_old_password_delays_only_itself() {
        let logins = FailedLogins::default();
        logins.delay(STALE, NOW);

        let later = NOW + Duration::from_secs(1);
        for _ in 0..100 {
            assert_eq!(logins.delay(STALE, later), DELAY_PER_FAILURE);
        }

        let correct = LoginAttempt { password: b"new", is_accepted: true, ..STALE };
        assert_eq!(logins.delay(correct, later), Duration::ZERO);
    }

    #[test]
    fn replaying_many_guesses_is_still_limited() {
        let logins = FailedLogins::default();
        for now in [NOW, NOW + DELAY_MAX] {
            let delays = (0..100).map(|guess| logins.delay(LoginAttempt { password: &[guess], ..STALE }, now));
            assert_eq!(delays.max(), Some(DELAY_MAX));
        }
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
            logins.delay(LoginAttempt { address: Some(number.to_be_bytes().into()), ..STALE }, NOW);
        }
        assert_eq!(logins.0.lock().by_source.len(), SOURCES_MAX);
        assert_eq!(logins.delay(STALE, NOW + DELAY_MAX), DELAY_PER_FAILURE);
        assert_eq!(logins.0.lock().by_source.len(), 1);
    }
}
