//! Decides which locks a request needs on this node, and admits it.
//!
//! | request | admission |
//! |---|---|
//! | one key; `MGET`, `EXISTS` and `TOUCH` in eventual namespaces; a listing or flush that no other worker can overlap | announced; queued only after a conflict |
//! | any other request with several keys; a flush that the write log records | claims its keys |
//! | the same, if a failover could split it ([`crate::strategy`]) | runs as a round |

use crate::node::Node;
use crate::route;
use dcache_commands::{Command, Gather, InternalFlags, Routing, key_indexes, keys_of};
use dcache_protocol::SLOTS;
use dcache_protocol::error::WireError;
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::namespace::{DATABASES, Relocated};
use dcache_protocol::resp::parse::Args;
use dcache_state::locks::{Claim, Denial, Grant, Holder, KeyGuard, Lock, OnConflict};
use dcache_state::view::View;
use std::ops::Range;

/// The result of requesting access to a request's keys.
pub(crate) enum Admission<'a> {
    Now(KeyGuard<'a>),
    /// The claim is queued. Pass it to [`Node::resume`] when it is woken.
    Queued(Claim),
    Denied(Denial),
}

/// Returns whether `error` is the node's refusal of a write, which undoes the whole atomic request. A command's own
/// error does not, as in Redis.
pub(crate) fn is_refusal(error: &WireError) -> bool {
    matches!(
        error,
        WireError::OutOfMemory
            | WireError::OnlyDataLeft
            | WireError::TooFewReplicas
            | WireError::PinsChanging
            | WireError::LogUnavailable { .. }
    )
}

/// Returns whether commands that list keys wait for locks. A script on a 0.3.0 node sends them outside its round, so
/// they would wait for that script.
pub(crate) fn isolates_listings(view: &View) -> bool {
    view.metadata.level >= ONE_SERVER
}

/// Fails if the command may write a key that a change of the pins is about to relocate.
#[inline(always)]
pub(crate) fn check_pin_fence(
    view: &View,
    command: &'static Command,
    args: Args<'_>,
    database: u16,
) -> Result<(), WireError> {
    match view.fenced() {
        Some(fenced) if writes_fenced_key(view, fenced, command, args, database) => Err(WireError::PinsChanging),
        _ => Ok(()),
    }
}

#[cold]
fn writes_fenced_key(
    view: &View,
    fenced: &Relocated,
    command: &'static Command,
    args: Args<'_>,
    database: u16,
) -> bool {
    let may_write_other_database = matches!(command.name, "move" | "copy");
    let is_fenced = |key| match may_write_other_database {
        true => (0..DATABASES).any(|number| fenced.contains(view.database(number), key)),
        false => fenced.contains(database, key),
    };

    command.is_write() && dcache_commands::keys_of(command, args).any(is_fenced)
}

/// Qualifies an error which by itself would mean that the whole request has had no effect.
pub(crate) fn after_partial_run(error: &WireError) -> WireError {
    WireError::Other(format!("{error} Part of the request may have run."))
}

/// Returns the slots that a command locks whole, besides its keys.
fn locked_slots(view: &View, command: &'static Command, args: Args<'_>, database: u16) -> Range<u16> {
    match route::implied_slot(command, database) {
        Some(slot) => slot.number()..slot.number() + 1,
        None if command.lists_keys() && !isolates_listings(view) => 0..0,
        None if command.uses_all_slots() => 0..SLOTS,
        None => route::pattern_slots(view, command, args, database),
    }
}

impl Node {
    /// Returns the lock on a key. It covers the same name in every database, as `MOVE` and `COPY` need.
    #[inline]
    pub(crate) fn lock_on(&self, view: &View, database: u16, key: &[u8], is_shared: bool) -> Lock {
        Lock { slot: view.slot_in(database, key).number(), key: self.engine().hash(0, key), is_shared }
    }

    /// Returns the locks that a command needs.
    pub(crate) fn locks_of<'a>(
        &'a self,
        view: &'a View,
        command: &'static Command,
        args: Args<'a>,
        database: u16,
    ) -> impl Iterator<Item = Lock> + 'a {
        let slots = locked_slots(view, command, args, database);
        let is_shared = command.lists_keys() || command.internal_flags.has(InternalFlags::BY_PATTERN);
        let slots = slots.map(move |slot| Lock { is_shared, ..Lock::on_slot(slot) });
        let keys = keys_of(command, args).map(move |key| self.lock_on(view, database, key, command.is_read()));
        slots.chain(keys)
    }

    /// Announces a command. Returns `None` if another request holds one of its keys.
    pub(crate) fn enter(
        &self,
        view: &View,
        thread: usize,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> Option<KeyGuard<'_>> {
        let key = command.first_key(args).filter(|_| command.routing == Routing::Single);
        let only_slot = key.map(|key| view.slot_in(database, key).number());
        self.locks.enter(thread, only_slot, self.locks_of(view, command, args, database))
    }

    /// Like [`Node::enter`], for a write to each of `keys`.
    pub(crate) fn enter_keys(&self, view: &View, thread: usize, database: u16, keys: &[&[u8]]) -> Option<KeyGuard<'_>> {
        self.locks.enter(thread, None, keys.iter().map(|key| self.lock_on(view, database, key, false)))
    }

    /// Like [`Node::enter`], for a flush.
    pub(crate) fn enter_all(&self, thread: usize) -> Option<KeyGuard<'_>> {
        let all = || (0..SLOTS).map(Lock::on_slot);

        let key_guard = self.locks.enter(thread, None, all())?;
        if !self.replication().write_log.is_recording() && !self.has_other_workers() {
            return Some(key_guard);
        }
        drop(key_guard);
        if let Some(key_guard) = self.locks.enter_whole(thread, false) {
            return Some(key_guard);
        }

        let mut claim = self.locks.claim(thread, Holder::Brief);
        let grant = claim.acquire(&all().collect::<Vec<_>>(), OnConflict::Fail);
        (grant == Grant::Granted).then(|| self.locks.enter_claimed(thread, claim))
    }

    /// Admits a command that will run on the calling thread.
    pub(crate) fn admit(
        &self,
        view: &View,
        thread: usize,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> Admission<'_> {
        let is_atomic = match command.routing {
            Routing::Everywhere(Gather::Cursor) if route::implied_slot(command, database).is_none() => {
                return self.admit_scan(view, thread, args);
            }
            Routing::Split(_) if command.is_read() => self.is_strong_read(view, command, args, database),
            gateway => matches!(gateway, Routing::Split(_) | Routing::SameSlot | Routing::Sequential),
        };
        let needs_claim = match command.routing {
            Routing::Everywhere(gather) => command.uses_all_slots() && self.may_be_overlapped(view, gather),
            _ if !route::pattern_slots(view, command, args, database).is_empty() && self.has_other_workers() => true,
            _ => is_atomic && key_indexes(command, args).nth(1).is_some(),
        };

        // This is checked after the announcement, for which a log that starts to record waits.
        let is_recorded_flush =
            || command.internal_flags.has(InternalFlags::FLUSHES) && self.replication().write_log.is_recording();
        if !needs_claim
            && let Some(key_guard) = self.enter(view, thread, command, args, database)
            && !is_recorded_flush()
        {
            return Admission::Now(key_guard);
        }

        if locked_slots(view, command, args, database) == (0..SLOTS)
            && let Some(key_guard) = self.locks.enter_whole(thread, !command.is_write())
        {
            return Admission::Now(key_guard);
        }

        let mut locks = Vec::with_capacity(args.len());
        locks.extend(self.locks_of(view, command, args, database));
        self.admit_with(thread, &locks)
    }

    /// Returns whether a command that is only announced can run beside the writes of other workers.
    fn has_other_workers(&self) -> bool {
        self.config.workers > 1
    }

    /// Returns whether a read of several keys must keep single-key writes out.
    fn is_strong_read(&self, view: &View, command: &'static Command, args: Args<'_>, database: u16) -> bool {
        let is_strong = |key| self.replication().is_strong(view.namespace_of(database, key));

        match self.has_other_workers() {
            true => self.replication().has_strong() && keys_of(command, args).any(is_strong),
            false => self.strong_slot(view, command, args, database).is_some(),
        }
    }

    /// Returns whether another worker could write between the slots that a listing or a flush visits.
    fn may_be_overlapped(&self, view: &View, gather: Gather) -> bool {
        // `RANDOMKEY` needs only one key, and the engine counts all of its keys at one instant.
        let is_instant = gather == Gather::Any || (gather == Gather::Sum && view.owns_everything());
        self.has_other_workers() && !is_instant
    }

    /// Admits a `SCAN` to the slot of its cursor. It checks the later ones itself.
    fn admit_scan(&self, view: &View, thread: usize, args: Args<'_>) -> Admission<'_> {
        let slot = route::scanned_slot(args).filter(|_| isolates_listings(view));
        let lock = slot.map(|slot| Lock { is_shared: true, ..Lock::on_slot(slot.number()) });

        match self.locks.enter(thread, None, lock.into_iter()) {
            Some(key_guard) => Admission::Now(key_guard),
            None => self.admit_with(thread, lock.as_slice()),
        }
    }

    /// Admits a request that needs `locks`.
    pub(crate) fn admit_with(&self, thread: usize, locks: &[Lock]) -> Admission<'_> {
        if let Some(key_guard) = self.locks.enter_thin_set(thread, locks) {
            return Admission::Now(key_guard);
        }

        let mut claim = self.locks.claim(thread, Holder::Brief);
        match claim.acquire(locks, OnConflict::Queue) {
            Grant::Granted => Admission::Now(self.locks.enter_claimed(thread, claim)),
            _ => self.resume(thread, claim),
        }
    }

    /// Checks a queued claim again.
    pub(crate) fn resume(&self, thread: usize, claim: Claim) -> Admission<'_> {
        match claim.grant() {
            Grant::Granted => Admission::Now(self.locks.enter_claimed(thread, claim)),
            Grant::Waiting => Admission::Queued(claim),
            Grant::Denied(denial) => Admission::Denied(denial),
        }
    }
}
