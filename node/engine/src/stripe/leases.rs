//! Refresh leases, which select one reader to recompute a key that is stale or missing.
//!
//! The first reader of such a key gets the lease and becomes the *refresher*. Other readers get the stale value, if
//! there is one, until the key is written or the lease expires. The next reader then gets a new lease. A lease that
//! expires unused doubles the length of the next one, so that requests to a failed data source back off.
//!
//! The table is bounded and is not replicated. If it is full, the lease that expires first is evicted, and its key may
//! get a second refresher. After a failover, every key gets a new refresher. `guard/stale.rs` decides when an entry is
//! stale.

use crate::{NAMESPACES, NamespaceId, Refresh};

/// Lease duration for namespaces that do not configure one.
pub const LEASE_MS_DEFAULT: u64 = 10_000;

/// Associativity of the table: the number of leases searched for a key.
const WAYS: usize = 8;

/// The table holds one lease per this many bytes of the stripe's memory, so it takes less than 1% of it.
const BYTES_PER_LEASE: u64 = 4096;

const LEASES_MIN: u64 = 64;
const LEASES_MAX: u64 = 1 << 16;

/// One key's lease. After a write it has no token, and only delays the next refresh-ahead lease.
#[derive(Clone, Copy, Debug, Default)]
struct Lease {
    hash: u64,
    /// The lease token, or 0 once the lease is cancelled.
    token: u64,
    until_ms: u64,
    length_ms: u64,
    /// Invalidation time at which the lease was granted.
    logical_time: u64,
}

/// A reader's role in refreshing a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseRole {
    /// This reader holds the lease.
    Refresher { token: u64, until_ms: u64 },
    /// Another reader holds the lease.
    Other { until_ms: u64 },
}

#[derive(Debug)]
pub struct FillLeases {
    /// Settings by namespace, or `None` if no namespace has a stale-while-revalidate window.
    refreshes: Option<Box<[Refresh; NAMESPACES]>>,
    /// The longest refresh-ahead window of any namespace.
    ahead_ms: u64,
    /// Sets of [`WAYS`] leases each. Allocated on first use.
    table: Vec<Lease>,
    most: usize,
    /// Number of lease requests so far, used to generate tokens.
    count: u64,
}

impl FillLeases {
    pub fn new(stripe_bytes: u64) -> FillLeases {
        let most = (stripe_bytes / BYTES_PER_LEASE).clamp(LEASES_MIN, LEASES_MAX) as usize;
        FillLeases { refreshes: None, ahead_ms: 0, table: Vec::new(), most: most / WAYS * WAYS, count: 0 }
    }

    pub fn configure(&mut self, refreshes: &[Refresh; NAMESPACES]) {
        let has_any = refreshes.iter().any(|refresh| refresh.grace_ms > 0);
        self.refreshes = has_any.then(|| Box::new(*refreshes));
        self.ahead_ms = refreshes.iter().map(|refresh| refresh.ahead_ms).max().unwrap_or(0);
    }

    /// Returns the longest refresh-ahead window of any namespace.
    #[inline]
    pub fn ahead_ms(&self) -> u64 {
        self.ahead_ms
    }

    pub fn refresh_of(&self, namespace: NamespaceId) -> Refresh {
        self.refreshes.as_ref().map_or_else(Refresh::default, |refreshes| refreshes[namespace.index()])
    }

    /// Returns when an entry with this expiry is removed, at the end of its stale-while-revalidate window.
    pub fn stays_until(&self, namespace: NamespaceId, expires_at_ms: u64) -> u64 {
        expires_at_ms.saturating_add(self.refresh_of(namespace).grace_ms)
    }

    /// Tries to take the lease on a key that is due for a refresh, and returns the reader's role.
    ///
    /// `is_ahead` means that the value is still fresh, in which case a write since the last lease counts as the
    /// refresh. `logical_time` is the current invalidation time.
    pub fn acquire(
        &mut self,
        hash: u64,
        refresh: &Refresh,
        now_ms: u64,
        is_ahead: bool,
        logical_time: u64,
    ) -> LeaseRole {
        self.make_table();
        let first = refresh.lease_ms();
        self.count += 1;
        let token = token_of(hash, self.count);
        let set = self.set_of(hash);
        let known = set.iter().position(|lease| lease.hash == hash && lease.until_ms > 0);
        let length_ms = match known.map(|index| set[index]) {
            Some(lease) if lease.until_ms > now_ms && (lease.token != 0 || is_ahead) => {
                return LeaseRole::Other { until_ms: lease.until_ms };
            }
            // The last lease expired unused a short time ago, so back off.
            Some(lease) if lease.token != 0 && now_ms - lease.until_ms <= lease.length_ms => {
                (lease.length_ms * 2).min(refresh.grace_ms.max(first))
            }
            _ => first,
        };
        let until_ms = now_ms.saturating_add(length_ms);
        put(set, Lease { hash, token, until_ms, length_ms, logical_time });
        LeaseRole::Refresher { token, until_ms }
    }

    /// Suppresses refresh-ahead leases for a new entry whose TTL is within the refresh-ahead window. Otherwise the
    /// first reader after every write would get a lease.
    #[cold]
    pub fn put_off(&mut self, hash: u64, namespace: NamespaceId, expires_at_ms: u64, now_ms: u64) {
        if expires_at_ms <= now_ms.saturating_add(self.refresh_of(namespace).ahead_ms) {
            self.make_table();
            put(self.set_of(hash), Lease { hash, token: 0, until_ms: expires_at_ms, length_ms: 0, logical_time: 0 });
        }
    }

    fn make_table(&mut self) {
        if self.table.is_empty() {
            self.table = vec![Lease::default(); self.most];
        }
    }

    /// Returns whether a reader currently holds the lease on the key.
    pub fn is_held(&mut self, hash: u64, now_ms: u64) -> bool {
        self.find(hash).is_some_and(|lease| lease.token != 0 && lease.until_ms > now_ms)
    }

    /// Returns the invalidation time at which `token` was granted, or `None` if the key has changed since. An expired
    /// lease stays valid until the next one is granted.
    pub fn logical_time_of(&mut self, hash: u64, token: u64) -> Option<u64> {
        self.find(hash).filter(|lease| token != 0 && lease.token == token).map(|lease| lease.logical_time)
    }

    /// Cancels the lease on a key that is being written, deleted or invalidated.
    #[inline]
    pub fn end(&mut self, hash: u64) {
        if !self.table.is_empty() {
            self.end_if_known(hash);
        }
    }

    #[cold]
    fn end_if_known(&mut self, hash: u64) {
        if let Some(lease) = self.find(hash) {
            lease.token = 0;
        }
    }

    /// Cancels all leases, after a flush that may have deleted any key.
    pub fn end_all(&mut self) {
        self.table = Vec::new();
    }

    fn find(&mut self, hash: u64) -> Option<&mut Lease> {
        if self.table.is_empty() {
            return None;
        }
        self.set_of(hash).iter_mut().find(|lease| lease.hash == hash && lease.until_ms > 0)
    }

    fn set_of(&mut self, hash: u64) -> &mut [Lease] {
        let sets = self.table.len() / WAYS;
        // Other hash bits select positions in other tables; these bits are equally well distributed.
        let set = (hash >> 20) as usize % sets;
        &mut self.table[set * WAYS..][..WAYS]
    }
}

/// Inserts a lease. If the set is full, replaces a cancelled lease, or else the one that expires first.
fn put(set: &mut [Lease], lease: Lease) {
    let ends = |of: &Lease| if of.token == 0 { 0 } else { of.until_ms };
    let known = set.iter().position(|of| of.hash == lease.hash);
    let place = known.or_else(|| (0..set.len()).min_by_key(|index| ends(&set[*index])));
    set[place.unwrap_or(0)] = lease;
}

/// Returns a positive token that fits in an `i64`. Each engine seeds its own hash, so other nodes generate different
/// tokens for the same key.
fn token_of(hash: u64, count: u64) -> u64 {
    let mut mixed = hash ^ count.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    (mixed ^ (mixed >> 31)) >> 1 | 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFRESH: Refresh = Refresh { grace_ms: 60_000, lease_ms: 5_000, ahead_ms: 0 };

    fn until(role: LeaseRole) -> Option<u64> {
        match role {
            LeaseRole::Refresher { until_ms, .. } => Some(until_ms),
            LeaseRole::Other { .. } => None,
        }
    }

    #[test]
    fn expired_lease_doubles_the_next_one() {
        let mut leases = FillLeases::new(1 << 20);
        for (at_ms, ends_ms) in [(1_000, 6_000), (6_000, 16_000), (16_000, 36_000), (36_000, 76_000)] {
            assert_eq!(until(leases.acquire(7, &REFRESH, at_ms, false, 3)), Some(ends_ms));
            assert_eq!(leases.acquire(7, &REFRESH, ends_ms - 1, false, 3), LeaseRole::Other { until_ms: ends_ms });
        }
        assert_eq!(
            until(leases.acquire(7, &REFRESH, 76_000, false, 3)),
            Some(136_000),
            "capped at the stale-while-revalidate window"
        );
        assert_eq!(
            until(leases.acquire(7, &REFRESH, 500_000, false, 3)),
            Some(505_000),
            "the backoff resets after a long gap"
        );
    }

    #[test]
    fn token_is_valid_until_the_key_changes() {
        let mut leases = FillLeases::new(1 << 20);
        let LeaseRole::Refresher { token, .. } = leases.acquire(7, &REFRESH, 1_000, false, 3) else {
            panic!("the first reader gets the lease")
        };
        assert!(
            leases.logical_time_of(7, token) == Some(3)
                && [(7, token ^ 2), (8, token), (7, 0)]
                    .iter()
                    .all(|(hash, token)| leases.logical_time_of(*hash, *token).is_none())
        );
        leases.end(7);
        assert_eq!(leases.logical_time_of(7, token), None);
        assert_eq!(until(leases.acquire(7, &REFRESH, 1_001, true, 3)), None, "the key was just written");
        assert_eq!(until(leases.acquire(7, &REFRESH, 1_001, false, 3)), Some(6_001));
    }

    #[test]
    fn full_table_evicts_the_earliest_expiring_lease() {
        let mut leases = FillLeases::new(0);
        for hash in 1..=10 * LEASES_MIN {
            let role = leases.acquire(hash << 20, &REFRESH, 1_000 + hash, false, 3);
            assert_eq!(until(role), Some(6_000 + hash));
        }
        assert_eq!(leases.table.len() as u64, LEASES_MIN);
        assert_eq!(until(leases.acquire((10 * LEASES_MIN) << 20, &REFRESH, 2_000, false, 3)), None);
        assert_eq!(until(leases.acquire(1 << 20, &REFRESH, 2_000, false, 3)), Some(7_000), "forgotten");
    }
}
