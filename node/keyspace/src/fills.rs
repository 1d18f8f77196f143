//! Command hooks for stale-write protection.
//!
//! In namespaces with a fill guard or a source lag window, commands report misses, deletions and writes to the engine
//! (see [`Fill`]). If no namespace has either setting, each hook costs one branch.

use crate::{Context, refused};
use dcache_engine::{Fill, Guard};
use dcache_protocol::error::WireError;

impl Context<'_> {
    /// Returns the stale-write protection parameters for `key`, or `None` if its namespace has neither a fill guard nor
    /// a source lag window.
    #[inline]
    pub(crate) fn fill<'k>(&self, key: &'k [u8]) -> Option<Fill<'k>> {
        if self.namespaces.has_fills() { self.fill_by_namespace(key) } else { None }
    }

    #[inline(never)]
    fn fill_by_namespace<'k>(&self, key: &'k [u8]) -> Option<Fill<'k>> {
        let namespace = self.namespace_of(key);
        let spec = self.namespace(namespace);
        (spec.lookback_ms() > 0).then(|| Fill {
            database: self.database,
            key,
            namespace,
            host: self.host,
            window_ms: spec.fills_ms.unwrap_or(0),
            settle_ms: spec.settle_ms.unwrap_or(0),
            now_ms: self.now_ms,
        })
    }

    /// Returns the expiry for a whole string that is about to be written. It is shortened if the value may be stale,
    /// and is the current time if the value is known to be stale.
    #[inline]
    pub fn expiry_of_fill(&self, guard: &mut Guard<'_>, key: &[u8], expires_at_ms: Option<u64>) -> Option<u64> {
        match self.fill(key) {
            Some(fill) => sooner(expires_at_ms, guard.check_fill(&fill)),
            None => expires_at_ms,
        }
    }

    /// Like `expiry_of_fill`, but skips the fill guard, because the lease token identifies when the miss occurred. The
    /// TTL is still shortened if the data source may lag behind an invalidation (`settle_ms`).
    pub(crate) fn expiry_of_leased(
        &self,
        guard: &mut Guard<'_>,
        key: &[u8],
        expires_at_ms: Option<u64>,
    ) -> Option<u64> {
        sooner(expires_at_ms, self.fill(key).and_then(|fill| guard.check_fill(&Fill { window_ms: 0, ..fill })))
    }

    /// Caps `requested_ms` at the key's fill deadline, so that a client cannot extend the life of a possibly stale
    /// value.
    pub(crate) fn expiry_within_deadline(
        &self,
        guard: &Guard<'_>,
        key: &[u8],
        requested_ms: Option<u64>,
    ) -> Option<u64> {
        sooner(requested_ms, self.fill(key).and_then(|fill| guard.fill_deadline(&fill)))
    }

    /// Shortens the TTL of a stored value that may be stale. See [`Guard::check_stored_fill`].
    #[inline]
    pub(crate) fn check_stored_fill(&self, guard: &mut Guard<'_>, key: &[u8], is_new: bool) -> Result<(), WireError> {
        self.fill(key).map_or(Ok(()), |fill| guard.check_stored_fill(&fill, is_new).map_err(refused))
    }

    /// Records the deletion of `key` for stale-write protection. See [`Guard::note_deletion`].
    pub fn note_deletion(&self, guard: &mut Guard<'_>, key: &[u8], is_soft: bool) {
        if let Some(fill) = self.fill(key) {
            guard.note_deletion(&fill, is_soft);
        }
    }
}

fn sooner(one_ms: Option<u64>, other_ms: Option<u64>) -> Option<u64> {
    one_ms.into_iter().chain(other_ms).min()
}
