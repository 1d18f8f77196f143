//! Stale-while-revalidate and refresh-ahead: decides which reader refreshes an entry and which readers get the old
//! value.
//!
//! ```text
//!   written          refresh-ahead    expiry              stale window ends
//!   ├────────────────┼────────────────┼───────────────────┤
//!   │ all reads hit  │ one reader misses, the others hit  │ removed
//! ```
//!
//! Only reads ([`Guard::get`]) see a stale value. All other operations treat the entry as missing, and a write starts
//! from scratch. Leases (`stripe/leases.rs`) select the reader that misses.

use super::{EntryRef, Guard};
use crate::journal::Cause;
use crate::stripe::{Found, LeaseRole};
use crate::{NamespaceId, Refresh, Refused};

/// The purpose of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupPurpose {
    /// Read the value, which may be stale.
    Read,
    /// Inspect the current state, without taking a lease or seeing a stale value.
    Peek,
    /// Modify the entry. An expired entry is removed first.
    Change,
}

/// The state of a key, as reported by [`Guard::lease`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The entry exists and has not expired.
    Fresh,
    /// The entry has expired or was soft-invalidated.
    Stale,
    /// The key does not exist.
    Missing,
}

/// The result of [`Guard::lease`].
#[derive(Clone, Copy, Debug)]
pub struct Leased<'a> {
    /// The entry, whether fresh or stale.
    pub entry: Option<EntryRef<'a>>,
    /// The state of the key.
    pub freshness: Freshness,
    /// The lease token, if this reader should refresh the value. `None` if no refresh is due or another reader holds
    /// the lease.
    pub token: Option<u64>,
    /// Time in Unix milliseconds at which the value stops being fresh or the current lease ends, whichever reader holds
    /// it. `None` means never.
    pub until_ms: Option<u64>,
}

impl Guard<'_> {
    /// Returns the lookup result for an entry that has expired or is about to. Returns `None` if it is an ordinary hit.
    #[cold]
    pub(super) fn check_due(
        &mut self,
        hash: u64,
        found: Found,
        now_ms: u64,
        purpose: LookupPurpose,
    ) -> Option<(u64, Option<Found>, bool)> {
        let namespace = self.stripe.namespace_of(found.word);
        let expires_at_ms = found.layout.expires_at_ms(self.stripe.bytes_at(found.word));
        let refresh = self.stripe.leases.refresh_of(namespace);
        let is_over = expires_at_ms <= now_ms;
        if !is_over && expires_at_ms > now_ms.saturating_add(refresh.ahead_ms) {
            return None;
        }

        let stays = now_ms < expires_at_ms.saturating_add(refresh.grace_ms);
        match purpose {
            LookupPurpose::Read if stays => match self.acquire(hash, &refresh, now_ms, !is_over) {
                LeaseRole::Refresher { .. } => {
                    self.stripe.stats_of(namespace).leases += 1;
                    Some((hash, Some(found), false))
                }
                LeaseRole::Other { .. } if is_over => {
                    self.stripe.stats_of(namespace).stale_hits += 1;
                    self.stripe.notify_stale(found.word);
                    Some((hash, Some(found), true))
                }
                LeaseRole::Other { .. } => None,
            },
            LookupPurpose::Peek if stays => Some((hash, Some(found), false)),
            _ if !self.stripe.may_go(self.slot, hash, found.word, Cause::Expired) => Some((hash, Some(found), false)),
            _ => {
                self.stripe.count_gone(self.slot, hash, found.word, Cause::Expired);
                self.stripe.remove(self.slot, &found);
                Some((hash, None, false))
            }
        }
    }

    /// Disables refresh-ahead for a newly written entry whose TTL is so short that it would be due immediately.
    #[inline]
    pub(super) fn note_expiry(&mut self, hash: u64, namespace: NamespaceId, expires_at_ms: u64, now_ms: u64) {
        if expires_at_ms <= now_ms.saturating_add(self.stripe.leases.ahead_ms()) {
            self.stripe.leases.put_off(hash, namespace, expires_at_ms, now_ms);
        }
    }

    /// Reads an entry and reports its freshness. Grants a lease if the key is missing, stale or due for refresh-ahead.
    ///
    /// Counts hits, misses and accesses like [`Guard::get`].
    pub fn lease(&mut self, database: u16, key: &[u8], namespace: NamespaceId, now_ms: u64) -> Leased<'_> {
        let (hash, found, is_living) = self.lookup(database, key, now_ms, LookupPurpose::Peek);
        let refresh = self.stripe.leases.refresh_of(namespace);
        let expires_at_ms = found.and_then(|found| self.entry(found).expires_at_ms());
        let stays = |at: u64| now_ms < at.saturating_add(refresh.grace_ms);
        let found = found.filter(|_| is_living || expires_at_ms.is_some_and(stays));
        let freshness = match found {
            Some(_) if is_living => Freshness::Fresh,
            Some(_) => Freshness::Stale,
            None => Freshness::Missing,
        };

        let is_ahead = freshness == Freshness::Fresh;
        let is_due = !is_ahead || expires_at_ms.is_some_and(|at| at <= now_ms.saturating_add(refresh.ahead_ms));
        let (token, until_ms) = match is_due.then(|| self.acquire(hash, &refresh, now_ms, is_ahead)) {
            Some(LeaseRole::Refresher { token, until_ms }) => (Some(token), Some(until_ms)),
            Some(LeaseRole::Other { until_ms }) if !is_ahead => (None, Some(until_ms)),
            _ => (None, expires_at_ms),
        };

        let stats = self.stripe.stats_of(namespace);
        stats.leases += u64::from(token.is_some());
        stats.stale_hits += u64::from(freshness == Freshness::Stale);

        let Some(mut found) = found else {
            self.stripe.count_miss(namespace, hash, false, crate::item::tick_of(now_ms));
            return Leased { entry: None, freshness, token, until_ms };
        };

        self.stripe.count_hit(namespace, hash, found.word, crate::item::tick_of(now_ms));
        self.stripe.touch(hash, &mut found, crate::item::tick_of(now_ms));
        if freshness == Freshness::Stale {
            self.stripe.notify_stale(found.word);
        }

        Leased { entry: Some(self.readable(found)), freshness, token, until_ms }
    }

    /// Takes the refresh lease for a key that the caller's own rule considers due. Returns `false` if another reader
    /// holds it.
    pub fn acquire_refresh_lease(&mut self, database: u16, key: &[u8], namespace: NamespaceId, now_ms: u64) -> bool {
        let hash = self.hash(database, key);
        let refresh = self.stripe.leases.refresh_of(namespace);
        let role = self.acquire(hash, &refresh, now_ms, false);
        let is_own = matches!(role, LeaseRole::Refresher { .. });
        self.stripe.stats_of(namespace).leases += u64::from(is_own);
        is_own
    }

    /// Returns whether a reader holds the lease to refresh the key.
    pub fn is_leased(&mut self, database: u16, key: &[u8], now_ms: u64) -> bool {
        let hash = self.hash(database, key);
        self.stripe.leases.is_held(hash, now_ms)
    }

    fn acquire(&mut self, hash: u64, refresh: &Refresh, now_ms: u64, is_ahead: bool) -> LeaseRole {
        let logical_time = self.stripe.invalidations().clock();
        self.stripe.leases.acquire(hash, refresh, now_ms, is_ahead, logical_time)
    }

    /// Returns the invalidation time at which [`Guard::lease`] granted `token`, or `None` if the token is no longer
    /// valid for the key.
    pub fn lease_logical_time(&mut self, database: u16, key: &[u8], token: u64) -> Option<u64> {
        let hash = self.hash(database, key);
        self.stripe.leases.logical_time_of(hash, token)
    }

    /// Soft-invalidates an entry. Returns `false` if there was no fresh entry.
    ///
    /// The entry becomes stale and is removed when its stale-while-revalidate window ends, or immediately if the
    /// namespace has none. Any lease is cancelled, because its holder has read data that is now out of date.
    pub fn expire_now(&mut self, database: u16, key: &[u8], now_ms: u64) -> Result<bool, Refused> {
        let (hash, found, is_living) = self.lookup(database, key, now_ms, LookupPurpose::Peek);
        self.stripe.leases.end(hash);
        let Some(found) = found.filter(|_| is_living) else { return Ok(false) };

        if self.stripe.leases.refresh_of(self.stripe.namespace_of(found.word)).grace_ms == 0 {
            return self.remove(database, key, now_ms);
        }
        self.set_expiry(database, key, Some(now_ms), now_ms)
    }
}
