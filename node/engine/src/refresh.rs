//! A namespace's stale-while-revalidate and refresh-ahead settings. `stripe/leases.rs` selects the reader that
//! refreshes an entry.

use crate::stripe::LEASE_MS_DEFAULT;

/// Settings for serving a namespace's expired entries and refreshing them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refresh {
    /// The stale-while-revalidate window: milliseconds for which an expired entry is still served to all readers except
    /// the refresher. 0 removes the entry on expiry.
    pub grace_ms: u64,
    /// Milliseconds that a reader has to refresh a value before the lease passes to the next reader. 0 selects the
    /// default of 10 s.
    pub lease_ms: u64,
    /// The refresh-ahead window: milliseconds before expiry from which one reader is asked to refresh the value.
    pub ahead_ms: u64,
}

impl Refresh {
    pub(crate) fn lease_ms(&self) -> u64 {
        if self.lease_ms > 0 { self.lease_ms } else { LEASE_MS_DEFAULT }
    }
}
