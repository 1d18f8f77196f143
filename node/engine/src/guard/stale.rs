//! Entries whose time is over, or nearly, and that their namespace keeps for a while: who gets the old value, and who makes it anew.
//!
//! ```text
//!   written          ahead of time    expires             grace is over
//!   ├────────────────┼────────────────┼───────────────────┤
//!   │ all get it     │ one misses, others get it          │ gone
//! ```
//!
//! Only readers see an old value ([`Guard::get`]). To everything else the entry is gone, and a write begins anew. Who misses is
//! decided by leases (`stripe/leases.rs`).

use super::{EntryRef, Guard};
use crate::journal::Cause;
use crate::stripe::{Found, LeaseRole};
use crate::{NamespaceId, Refresh, Refused};

/// Why an entry is looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LookupPurpose {
    /// For its value, which may be an old one.
    Read,
    /// For what it is now.
    Peek,
    /// To be changed: one whose time is over goes first.
    Change,
}

/// What a reader with a lease is told of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    Fresh,
    /// Past its time, or softly invalidated.
    Stale,
    Missing,
}

/// An answer to [`Guard::lease`].
#[derive(Clone, Copy, Debug)]
pub struct Leased<'a> {
    pub entry: Option<EntryRef<'a>>,
    pub freshness: Freshness,
    /// The reader's lease; none: there is nothing to do, or somebody else does it.
    pub token: Option<u64>,
    /// Until when the value is fresh, or the lease lasts, whoever has it; none: for ever.
    pub until_ms: Option<u64>,
}

impl Guard<'_> {
    /// What a look at an entry comes to whose time is over or nearly over; none: as at any other.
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

    /// An entry was written that expires so soon that it would be due at once: it has no refresh ahead of time.
    #[inline]
    pub(super) fn note_expiry(&mut self, hash: u64, namespace: NamespaceId, expires_at_ms: u64, now_ms: u64) {
        if expires_at_ms <= now_ms.saturating_add(self.stripe.leases.ahead_ms()) {
            self.stripe.leases.put_off(hash, namespace, expires_at_ms, now_ms);
        }
    }

    /// A read that says how old the value is, and gives out a lease on one that is old or missing. Counts as [`Guard::get`] does.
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
        Leased { entry: Some(self.entry(found)), freshness, token, until_ms }
    }

    /// Has a reader make a value anew that is due by a rule of its own, unless somebody else does it already.
    pub fn acquire_refresh_lease(&mut self, database: u16, key: &[u8], namespace: NamespaceId, now_ms: u64) -> bool {
        let hash = self.hash(database, key);
        let refresh = self.stripe.leases.refresh_of(namespace);
        let role = self.acquire(hash, &refresh, now_ms, false);
        let is_own = matches!(role, LeaseRole::Refresher { .. });
        self.stripe.stats_of(namespace).leases += u64::from(is_own);
        is_own
    }

    /// Whether somebody makes the key's value anew.
    pub fn is_leased(&mut self, database: u16, key: &[u8], now_ms: u64) -> bool {
        let hash = self.hash(database, key);
        self.stripe.leases.is_held(hash, now_ms)
    }

    fn acquire(&mut self, hash: u64, refresh: &Refresh, now_ms: u64, is_ahead: bool) -> LeaseRole {
        let logical_time = self.stripe.invalidations().clock();
        self.stripe.leases.acquire(hash, refresh, now_ms, is_ahead, logical_time)
    }

    /// The era in which this token was given out for a key ([`Guard::lease`]), if nothing has happened to the key since.
    pub fn lease_logical_time(&mut self, database: u16, key: &[u8], token: u64) -> Option<u64> {
        let hash = self.hash(database, key);
        self.stripe.leases.logical_time_of(hash, token)
    }

    /// Invalidates an entry softly: from now on it is stale, and goes when its namespace's grace is over; at once where there is
    /// none. Whoever is making the key anew has read what is old now, and loses the lease. False: nothing there was fresh.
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
