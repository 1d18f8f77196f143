//! Command hooks for stale-write protection.
//!
//! Commands report misses, deletions and writes to the engine (see [`Fill`]). Late fills of tagged values are always
//! discarded. A namespace's fill guard takes the place of that check, and extends it to all values.

use crate::events::EventClass;
use crate::{Context, refused};
use dcache_engine::{Fill, Guard};
use dcache_protocol::error::WireError;

/// Returns the error for a late fill whose command has no reply that means "not stored".
pub fn late_fill_error() -> WireError {
    WireError::Other("ERR the value was not stored, because it was invalidated after the miss; compute it again".into())
}

impl Context<'_> {
    /// Returns the stale-write protection parameters for `key`.
    pub(crate) fn fill<'k>(&self, key: &'k [u8]) -> Fill<'k> {
        self.fill_in(self.database, key)
    }

    /// Like [`Context::fill`], for a key in any `database`.
    fn fill_in<'k>(&self, database: u16, key: &'k [u8]) -> Fill<'k> {
        let namespace = self.namespaces.of(database, key);
        let spec = self.namespace(namespace);
        Fill {
            database,
            key,
            namespace,
            host: self.host,
            window_ms: spec.fills_ms.unwrap_or(0),
            settle_ms: spec.settle_ms.unwrap_or(0),
            now_ms: self.now_ms,
        }
    }

    /// Like [`Context::fill`], but returns `None` if the namespace has neither a fill guard nor a source lag window.
    #[inline]
    fn guarded_fill<'k>(&self, key: &'k [u8]) -> Option<Fill<'k>> {
        self.namespaces.has_fills().then(|| self.fill(key)).filter(|fill| fill.window_ms > 0 || fill.settle_ms > 0)
    }

    /// Returns the expiry for a whole string that is about to be written. It is shortened if the value may be stale,
    /// and is the current time if the value is known to be stale.
    #[inline]
    pub fn expiry_of_fill(&self, guard: &mut Guard<'_>, key: &[u8], expires_at_ms: Option<u64>) -> Option<u64> {
        match self.namespaces.has_fills() || guard.may_write_tags() {
            true => self.expiry_of_checked_fill(guard, key, expires_at_ms),
            false => expires_at_ms,
        }
    }

    /// Like `expiry_of_fill`, for a write that requires the key to be absent. Clients take the success of such a write
    /// for ownership of the key, so one that is known to be stale gets `None` and must report that it stored nothing.
    #[inline]
    pub fn expiry_of_claim(
        &self,
        guard: &mut Guard<'_>,
        key: &[u8],
        expires_at_ms: Option<u64>,
    ) -> Option<Option<u64>> {
        let checked_ms = self.expiry_of_fill(guard, key, expires_at_ms);
        let is_stale = checked_ms != expires_at_ms && checked_ms.is_some_and(|at_ms| at_ms <= self.now_ms);

        (!is_stale).then_some(checked_ms)
    }

    #[inline(never)]
    fn expiry_of_checked_fill(&self, guard: &mut Guard<'_>, key: &[u8], expires_at_ms: Option<u64>) -> Option<u64> {
        let fill = self.fill(key);
        if fill.window_ms == 0 && guard.is_late_fill(&fill, expires_at_ms.is_some()) {
            return Some(self.now_ms);
        }

        sooner(expires_at_ms, self.guarded_fill(key).and_then(|fill| guard.check_fill(&fill)))
    }

    /// Like `expiry_of_fill`, but skips the fill guard, because the lease token identifies when the miss occurred. The
    /// TTL is still shortened if the data source may lag behind an invalidation (`settle_ms`).
    pub(crate) fn expiry_of_leased(
        &self,
        guard: &mut Guard<'_>,
        key: &[u8],
        expires_at_ms: Option<u64>,
    ) -> Option<u64> {
        sooner(expires_at_ms, self.guarded_fill(key).and_then(|fill| guard.check_fill(&Fill { window_ms: 0, ..fill })))
    }

    /// Caps `requested_ms` at the key's fill deadline, so that a client cannot extend the life of a possibly stale
    /// value.
    pub(crate) fn expiry_within_deadline(
        &self,
        guard: &Guard<'_>,
        key: &[u8],
        requested_ms: Option<u64>,
    ) -> Option<u64> {
        sooner(requested_ms, guard.fill_deadline(self.database, key, self.now_ms))
    }

    /// Shortens the TTL of a new collection that may be stale, or discards the rest of one that was.
    #[inline]
    pub(crate) fn check_new_collection(&self, guard: &mut Guard<'_>, key: &[u8]) -> Result<(), WireError> {
        if guard.follows_late_fill(self.database, key, self.now_ms) {
            return guard.remove(self.database, key, self.now_ms).map(drop).map_err(refused);
        }
        if !self.namespaces.has_fills() && !guard.may_write_tags() {
            return Ok(());
        }

        let fill = self.fill(key);
        if fill.window_ms == 0 {
            guard.shorten_late_collection(&fill).map_err(refused)?;
        }
        self.guarded_fill(key).map_or(Ok(()), |fill| guard.check_stored_fill(&fill, true).map_err(refused))
    }

    /// Returns whether a value from another key or a payload is a late fill, given the tags set on `guard`. The command
    /// must then store nothing and report that.
    ///
    /// Clients take the success of a write that requires an absent key for ownership, and a rename would lose its source,
    /// so these commands ask first. They still call [`Context::check_derived_value`] after the write.
    pub(crate) fn refuses_derived_value(
        &self,
        guard: &mut Guard<'_>,
        database: u16,
        key: &[u8],
        has_expiry: bool,
    ) -> Result<bool, WireError> {
        let fill = self.fill_in(database, key);
        if fill.window_ms > 0 || !guard.refuse_late_fill(&fill, has_expiry) {
            return Ok(false);
        }

        if guard.remove_rival_fill(&fill).map_err(refused)? && self.keyspace.events.are_watched() {
            self.note(EventClass::GENERIC, "del", database, key);
        }
        Ok(true)
    }

    /// Discards a late fill that a command has stored in one step from other keys or a payload, as `SUNIONSTORE` does.
    pub(crate) fn check_derived_value(&self, guard: &mut Guard<'_>, key: &[u8]) -> Result<(), WireError> {
        self.check_derived_value_in(guard, self.database, key)
    }

    /// Like [`Context::check_derived_value`], for a key in any `database`.
    pub(crate) fn check_derived_value_in(
        &self,
        guard: &mut Guard<'_>,
        database: u16,
        key: &[u8],
    ) -> Result<(), WireError> {
        let fill = self.fill_in(database, key);
        if fill.window_ms == 0 {
            guard.discard_late_fill(&fill).map_err(refused)?;
        }
        Ok(())
    }

    /// Checks a value to which tags have been added. `are_first` means that it had none before. Returns `false` if the
    /// value was a late fill and has been removed.
    pub(crate) fn check_added_tags(
        &self,
        guard: &mut Guard<'_>,
        key: &[u8],
        are_first: bool,
    ) -> Result<bool, WireError> {
        let fill = self.fill(key);
        if fill.window_ms == 0 && are_first && guard.discard_late_fill(&fill).map_err(refused)? {
            return Ok(false);
        }

        if let Some(fill) = self.guarded_fill(key) {
            guard.check_stored_fill(&fill, false).map_err(refused)?;
        }
        Ok(true)
    }

    /// Records the deletion of `key` for stale-write protection. See [`Guard::note_deletion`].
    pub fn note_deletion(&self, guard: &mut Guard<'_>, key: &[u8], is_soft: bool) {
        if let Some(fill) = self.guarded_fill(key) {
            guard.note_deletion(&fill, is_soft);
        }
    }
}

fn sooner(one_ms: Option<u64>, other_ms: Option<u64>) -> Option<u64> {
    one_ms.into_iter().chain(other_ms).min()
}
