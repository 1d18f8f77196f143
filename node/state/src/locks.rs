//! The locks with which transactions, scripts and multi-key commands isolate their keys on one node. They are logical
//! locks, which a request may hold across round trips, unlike the mutexes of the engine's stripes.
//!
//! A [`Lock`] covers one key or a whole slot. A [`Claim`] is the set of locks that one request holds or waits for;
//! `locks/table.rs` has the queues.
//!
//! Single-key commands take no lock. Their thread *announces* the slot, checks that no lock conflicts, runs the
//! command and withdraws the announcement. A claim is first entered in the table and then waits for the announced
//! commands to finish, so at least one side sees the other. Without locks, this costs two stores and one load.
//!
//! A short request on one free slot takes a *thin* claim, which is a single word (`locks/counts.rs`) and does not use
//! the table. It is *inflated* into an ordinary claim if another request has to wait for it, or if it needs a second slot.
//! A request that writes to a few free slots takes one for each (`locks/thin_set.rs`).
//! A listing or flush on a node without claims takes a *whole* claim, which is one flag until it is inflated likewise.

mod counts;
mod table;
#[cfg(test)]
mod tests;
mod thin_set;

use counts::{Counts, Thin};
use dcache_protocol::SLOTS;
use dcache_protocol::error::WireError;
use parking_lot::{Mutex, MutexGuard};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU32, fence};
use std::time::Duration;
use table::Table;
use thin_set::{HeldSlots, SET_ID, ThinSet};

type Wake = Arc<dyn Fn() + Send + Sync>;

/// The announcement of a command that uses several slots, and the mask for the slot part of an announcement.
const MANY: u32 = 0xffff;

/// Number of a claim's locks in one slot above which it takes the whole slot, to keep the queues short.
const KEYS_PER_SLOT: usize = 8;

/// A lock on one key or one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lock {
    /// The slot of the locked keys.
    pub slot: u16,
    /// The key's hash, or 0 for the whole slot.
    pub key: u64,
    /// Whether other readers are admitted.
    pub is_shared: bool,
}

impl Lock {
    /// Returns an exclusive lock on a whole slot.
    pub fn on_slot(slot: u16) -> Lock {
        Lock { slot, key: 0, is_shared: false }
    }

    /// Returns whether two locks in the same slot exclude each other.
    fn conflicts_with(self, other: Lock) -> bool {
        (self.key == other.key || self.key == 0 || other.key == 0) && !(self.is_shared && other.is_shared)
    }

    fn covers(self, other: Lock) -> bool {
        (self.key == other.key || self.key == 0) && (other.is_shared || !self.is_shared)
    }
}

/// The kind of request that holds a claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Holder {
    /// Never waits for another lock or for a thread once it holds one, so any request may wait for it.
    #[default]
    Brief,
    /// A save that is about to end. It is as brief, and does not delay announced commands while it waits.
    Save,
    /// May wait for locks on other nodes.
    Round,
    /// Keeps a key as it is until the remote waiters that it has woken come for it. See [`Locks::pass_turns`].
    Turn,
    /// A job for a script thread on this node, with a number that identifies it.
    Script(usize),
}

/// The behaviour of a claim that meets a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnConflict {
    /// The request is denied.
    Fail,
    /// Waits in the queue. The claim must be empty, and its round may hold locks only on nodes with lower IDs.
    Queue,
    /// Like `Queue`, for a round that starts again if it fails. It waits only briefly for a [`Holder::Turn`].
    QueueInRound,
    /// Like `Queue`, at the head of the queue. The claim must want only one lock.
    QueueFirst,
    /// Overtakes the queue and waits for [`Holder::Brief`] claims, but fails if another kind is in the way.
    Overtake,
}

/// The reason why a claim did not get its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    /// Another request holds one of the locks.
    Conflict,
    /// The partition is about to be switched over or split, or the node is shutting down.
    Draining,
    /// The wait for the locks has taken too long.
    TimedOut,
    /// A script that holds one of the slots has exceeded the busy limit. Holds the error message.
    Busy(&'static str),
}

impl From<Denial> for WireError {
    fn from(denial: Denial) -> WireError {
        match denial {
            Denial::Draining => WireError::NotServing,
            Denial::Busy(text) => WireError::Other(text.into()),
            Denial::Conflict | Denial::TimedOut => {
                WireError::TryAgain { reason: "keys are held by other transactions: nothing ran".into() }
            }
        }
    }
}

/// The progress of a claim's latest request for locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Grant {
    /// The claim holds the locks.
    #[default]
    Granted,
    /// The claim is queued.
    Waiting,
    /// The claim does not get the locks.
    Denied(Denial),
}

/// A thread's announcement. Only that thread writes it.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Announcement {
    /// The slot plus one, 0 for none, or [`MANY`]. The upper half distinguishes consecutive commands.
    slot: AtomicU32,
    commands: AtomicU32,
    /// The claim that the thread acts for, or 0.
    claim: AtomicU32,
    /// 1 while the thread passes the claims of [`Holder::Turn`].
    passes_turns: AtomicU32,
    thin_set: HeldSlots,
}

impl Announcement {
    /// Withdraws an announcement made by [`Locks::enter_free`].
    #[inline]
    pub fn leave(&self) {
        self.slot.store(0, Release);
    }
}

/// A guard during which a thread may use the keys that it has entered or claimed.
#[must_use]
pub struct KeyGuard<'a> {
    cell: &'a AtomicU32,
    before: u32,
    _holding: Holding<'a>,
}

/// The locks that are released with a [`KeyGuard`].
#[expect(dead_code, reason = "the fields release their locks when they are dropped")]
enum Holding<'a> {
    Nothing,
    Claim(Claim),
    Set(ThinSet<'a>),
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.cell.store(self.before, Release);
    }
}

/// All locks on one node.
#[derive(Debug)]
pub struct Locks {
    counts: Arc<Counts>,
    announcements: Box<[Announcement]>,
    /// A handle for each thread, so that their claims share no reference count.
    handles: Box<[Arc<Handle>]>,
    table: Arc<SharedTable>,
}

/// LOCK: a leaf lock. Waiters are woken after it has been released.
#[derive(Debug)]
#[repr(align(128))]
struct SharedTable(Mutex<Table>);

/// A claim's reference to the node's locks.
#[derive(Debug)]
#[repr(align(128))]
struct Handle {
    counts: Arc<Counts>,
    table: Arc<SharedTable>,
}

impl SharedTable {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.lock();
        let result = change(&mut table);
        let woken = std::mem::take(&mut table.woken);
        drop(table);

        for wake in &woken {
            wake();
        }
        result
    }
}

impl Locks {
    /// Creates an empty table for `threads` threads.
    pub fn new(threads: usize) -> Locks {
        let counts = Arc::new(Counts::new());
        let table = Arc::new(SharedTable(Mutex::new(Table::new(Arc::clone(&counts)))));

        let handle = |_| Arc::new(Handle { counts: Arc::clone(&counts), table: Arc::clone(&table) });
        let handles = (0..threads).map(handle).collect();
        let announcements = (0..threads).map(|_| Announcement::default()).collect();

        Locks { counts, announcements, handles, table }
    }

    /// Returns whether the table has any claim. After [`Locks::close`], that includes the thin ones.
    pub fn are_used(&self) -> bool {
        self.counts.may_be_used() && self.table.lock().has_claims()
    }

    /// Returns whether any claim holds or awaits a lock in `slot`. Takes no mutex.
    #[inline]
    pub fn are_used_in(&self, slot: u16) -> bool {
        self.counts.may_be_used() && self.counts.is_used(slot)
    }

    /// Returns the first slot from `start` on that may hold changes which can still be undone, or a value that a waiter
    /// is about to take. Until the calling thread withdraws its announcement, no earlier slot gets any.
    pub fn first_tentative(&self, start: u16) -> Option<u16> {
        if !self.counts.may_be_used() {
            return None;
        }

        let is_tentative = |slot: &u16| self.counts.thin_in(*slot).is_some() || self.table.lock().is_tentative(*slot);
        (start..SLOTS).filter(|slot| self.counts.is_used(*slot)).find(is_tentative)
    }

    /// Returns an upper bound on the age of the frozen clocks of the requests that hold locks in `slot`.
    pub fn clock_lag(&self, slot: u16, now: Duration) -> Duration {
        match self.counts.thin_in(slot) {
            Some(thin) => table::clock_lag_since(thin.since(), now),
            None => self.table.lock().clock_lag(slot, now),
        }
    }

    /// Returns the place where `thread` announces the key that it is using.
    #[inline]
    pub fn announcement(&self, thread: usize) -> &Announcement {
        &self.announcements[thread.min(self.announcements.len() - 1)]
    }

    /// Announces `slot` and returns whether it has no locks. The caller must call [`Announcement::leave`] either way.
    #[inline]
    pub fn enter_free(&self, announcement: &Announcement, slot: u16) -> bool {
        announcement.slot.store(u32::from(slot) + 1, SeqCst);
        !self.are_used_in(slot)
    }

    /// Announces a command, or returns `None` if one of its `locks` conflicts with a claim other than the one that
    /// the thread acts for. `only_slot` is the command's slot if it has just one. Calls may be nested.
    #[inline]
    pub fn enter(
        &self,
        thread: usize,
        only_slot: Option<u16>,
        locks: impl Iterator<Item = Lock>,
    ) -> Option<KeyGuard<'_>> {
        let own = self.announcement(thread);
        let before = own.slot.load(Relaxed);
        let number = own.commands.load(Relaxed).wrapping_add(1);
        own.commands.store(number, Relaxed);

        let fresh = number << 16 | only_slot.map_or(MANY, |slot| u32::from(slot) + 1);
        own.slot.store(if before == 0 { fresh } else { before | MANY }, SeqCst);
        let key_guard = KeyGuard { cell: &own.slot, before, _holding: Holding::Nothing };

        if !only_slot.map_or_else(|| self.counts.may_be_used(), |slot| self.are_used_in(slot)) {
            return Some(key_guard);
        }

        let mut contended = locks.filter(|lock| self.counts.is_used(lock.slot));
        contended.all(|lock| self.admits_command(own, lock)).then_some(key_guard)
    }

    /// Returns whether an announced command with `lock` may run on the thread that made the announcement.
    fn admits_command(&self, own: &Announcement, lock: Lock) -> bool {
        let id = own.claim.load(Relaxed);
        let is_thin_holder = id == Thin::id_in(lock.slot) || (id == SET_ID && own.thin_set.contains(lock.slot));
        if is_thin_holder || self.counts.whole() == Some(id) {
            return true;
        }

        // A thin claim has no entries in other slots, and no number in the table.
        let id = if Thin::is_id(id) { 0 } else { id };
        let passes_turns = own.passes_turns.load(Relaxed) != 0;
        self.counts.thin_in(lock.slot).is_none() && self.table.lock().admits_command(id, lock, passes_turns)
    }

    /// Creates an empty claim for a request on `thread`.
    #[inline]
    pub fn claim(&self, thread: usize, holder: Holder) -> Claim {
        let handle = Arc::clone(&self.handles[thread.min(self.handles.len() - 1)]);
        let passes_turns = self.announcement(thread).passes_turns.load(Relaxed) != 0 && holder != Holder::Turn;
        Claim { handle, id: 0, thin: None, holder, passes_turns, defers_writes: false }
    }

    /// Lets the commands and new claims of `thread` pass the claims of [`Holder::Turn`], and those that wait behind them.
    /// Commands pass every waiting claim, because it may be waiting for a turn in another slot.
    pub fn pass_turns(&self, thread: usize) -> KeyGuard<'_> {
        let cell = &self.announcement(thread).passes_turns;
        let before = cell.load(Relaxed);
        cell.store(1, Relaxed);

        KeyGuard { cell, before, _holding: Holding::Nothing }
    }

    /// Returns whether `thread` has announced a command.
    pub fn has_announcement(&self, thread: usize) -> bool {
        self.announcement(thread).slot.load(Relaxed) != 0
    }

    /// Lets `thread` use the keys of a granted claim.
    pub fn act_for(&self, thread: usize, claim: &Claim) -> KeyGuard<'_> {
        let cell = &self.announcement(thread).claim;
        let before = cell.load(Relaxed);
        cell.store(claim.thin.map_or(claim.id, |thin| Thin::id_in(thin.slot)), Relaxed);
        KeyGuard { cell, before, _holding: Holding::Nothing }
    }

    /// Waits for announced commands and acts for a granted claim, which is released with the guard.
    pub fn enter_claimed(&self, thread: usize, claim: Claim) -> KeyGuard<'_> {
        self.await_announced(thread);
        let mut key_guard = self.act_for(thread, &claim);
        key_guard._holding = Holding::Claim(claim);
        key_guard
    }

    /// Takes every slot without queueing in each, and waits for announced commands. Returns `None` if the node has
    /// another claim or refuses new ones.
    pub fn enter_whole(&self, thread: usize, is_shared: bool) -> Option<KeyGuard<'_>> {
        let mut claim = self.claim(thread, Holder::Brief);
        let is_granted = self.table.lock().try_whole(&mut claim.id, is_shared);

        is_granted.then(|| self.enter_claimed(thread, claim))
    }

    /// Waits for the commands that other threads may have started before a claim was granted. The calling thread must
    /// have no announcement, or two threads could wait for each other.
    pub fn await_announced(&self, thread: usize) {
        debug_assert_eq!(self.announcement(thread).slot.load(Relaxed), 0);
        self.await_all_announced();
    }

    /// Like [`Locks::await_announced`], for a thread that runs no commands.
    pub fn await_all_announced(&self) {
        const SPINS_MAX: u32 = 64;
        const YIELDS_MAX: u32 = 1024;

        fence(SeqCst);
        for other in &self.announcements {
            let first = other.slot.load(Acquire);
            let is_running = |now: u32| match now & MANY {
                0 => false,
                slot => now >> 16 == first >> 16 && (slot == MANY || self.counts.is_used(slot as u16 - 1)),
            };
            let mut spins = 0u32;
            while first != 0 && is_running(other.slot.load(Acquire)) {
                spins = spins.saturating_add(1);
                match spins {
                    ..SPINS_MAX => std::hint::spin_loop(),
                    SPINS_MAX..YIELDS_MAX => std::thread::yield_now(),
                    // The other thread may be hung. A waiter that used the CPU would look busy to the watchdog.
                    #[expect(clippy::disallowed_methods, reason = "only reached with real threads, like a lock")]
                    _ => std::thread::sleep(Duration::from_micros(100) * (spins - YIELDS_MAX).min(200)),
                }
            }
        }
    }

    /// Denies the waiting claims that have passed their deadline, or that are behind one of the `overdue` scripts.
    pub fn sweep(&self, now: Duration, overdue: &[(Holder, &'static str)]) {
        self.table.change(|table| table.sweep(now, overdue));
    }

    /// Makes `slots` drain before a switchover; call it repeatedly. Returns `true` once they have no locks. None are
    /// granted from then until [`Locks::reopen`].
    pub fn drain(&self, slots: RangeInclusive<u16>, now: Duration) -> bool {
        self.table.lock().drain(slots, now)
    }

    /// Returns whether no request holds or waits for locks on `slots`.
    pub fn are_free(&self, slots: RangeInclusive<u16>) -> bool {
        self.table.lock().are_free(slots)
    }

    /// Ends the effect of [`Locks::drain`].
    pub fn reopen(&self, slots: &RangeInclusive<u16>) {
        self.table.lock().reopen(slots);
    }

    /// Like [`Locks::drain`] for all slots, before a split. No locks are granted until [`Locks::thaw`], whatever
    /// happens to single partitions.
    pub fn freeze(&self, now: Duration) -> bool {
        self.table.lock().freeze(now)
    }

    /// Ends the effect of [`Locks::freeze`].
    pub fn thaw(&self) {
        self.table.lock().thaw();
    }

    /// Permanently denies the claims that hold nothing and are not queued yet. Returns the time of the first call.
    pub fn close(&self, now: Duration) -> Duration {
        self.table.lock().close(now)
    }
}

/// The locks of one request. Dropping the claim releases them.
pub struct Claim {
    handle: Arc<Handle>,
    /// The claim's number in the table, or 0 until it first asks the table for locks.
    id: u32,
    /// Set instead of `id` while the claim is thin, or does not know that it has been inflated.
    thin: Option<Thin>,
    holder: Holder,
    passes_turns: bool,
    defers_writes: bool,
}

impl std::fmt::Debug for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Claim({})", self.id)
    }
}

impl Claim {
    /// Takes a whole slot as a thin claim, which must be the claim's first lock. Returns `false` if that needs the
    /// table. Before the slot is used, call [`Locks::await_announced`].
    #[inline]
    pub fn try_thin(&mut self, slot: u16) -> bool {
        debug_assert!(self.is_released(), "only an empty claim can become thin");

        let counts = &self.handle.counts;
        if counts.bars_thin() {
            return false;
        }

        self.thin = counts.take_thin(slot, self.holder);
        if counts.bars_thin() {
            self.release();
        }
        self.thin.is_some()
    }

    /// Promises that the request writes only after it has committed. Call it before asking for locks.
    pub fn defer_writes(&mut self) {
        self.defers_writes = true;
    }

    /// Asks for more locks. Before their keys are used, call [`Locks::await_announced`].
    pub fn acquire(&mut self, wanted: &[Lock], on_conflict: OnConflict) -> Grant {
        let merged = may_crowd_a_slot(wanted).then(|| merged(wanted));

        self.handle.table.change(|table| {
            if let Some(thin) = self.thin.take() {
                self.id = table.register_thin(thin, self.holder);
            }

            table.register(&mut self.id, self.holder);
            table.describe(self.id, self.passes_turns, self.defers_writes);
            table.acquire(self.id, merged.as_deref().unwrap_or(wanted), on_conflict)
        })
    }

    /// Takes locks in order until one is unavailable, and returns how many it took.
    pub fn acquire_prefix(&mut self, wanted: &[Lock]) -> usize {
        debug_assert!(self.thin.is_none(), "a pipeline's claim is never thin");

        let mut table = self.handle.table.lock();
        table.register(&mut self.id, self.holder);
        table.describe(self.id, self.passes_turns, self.defers_writes);
        if table.is_closed_to(self.id) {
            return 0;
        }

        wanted.iter().take_while(|lock| table.try_hold(self.id, **lock).is_ok()).count()
    }

    /// Returns the progress of the latest request for locks.
    pub fn grant(&self) -> Grant {
        if self.id == 0 { Grant::Granted } else { self.handle.table.lock().grant(self.id) }
    }

    /// Calls `wake` once the claim is no longer waiting, which may be now. The claim is denied at `deadline`. If
    /// `outlasts_scripts` is set, the deadline does not apply while a local script is in the way.
    pub fn wait(&self, deadline: Duration, outlasts_scripts: bool, wake: Wake) {
        self.waiter()(deadline, outlasts_scripts, wake);
    }

    /// Returns [`Claim::wait`] as a function that does not borrow the claim. The claim must exist when it is called.
    pub fn waiter(&self) -> impl FnOnce(Duration, bool, Wake) + use<> {
        let handle = Arc::clone(&self.handle);
        let id = self.id;
        move |deadline, outlasts_scripts, wake| {
            handle.table.change(|table| table.wait(id, deadline, outlasts_scripts, wake))
        }
    }

    /// Returns whether the claim has been released, or has never asked for locks.
    pub fn is_released(&self) -> bool {
        self.id == 0 && self.thin.is_none()
    }

    /// Releases the locks in the slots for which `is_released` is true. The claim must be in the table, and not
    /// waiting.
    pub fn release_where(&mut self, is_released: impl Fn(u16) -> bool) {
        debug_assert!(self.thin.is_none(), "a thin claim has only one slot");

        if self.id != 0 {
            self.handle.table.change(|table| table.drop_held_where(self.id, is_released));
        }
    }

    /// Releases all locks.
    #[inline]
    pub fn release(&mut self) {
        let Handle { counts, table } = &*self.handle;

        if let Some(thin) = self.thin.take().filter(|thin| !counts.release_thin(*thin)) {
            self.id = table.lock().register_thin(thin, self.holder);
        }
        if self.id != 0 {
            table.change(|table| table.release(std::mem::take(&mut self.id)));
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.release();
    }
}

/// Returns `false` if `wanted` has few locks in each slot. This is much cheaper than the sort in [`merged`].
fn may_crowd_a_slot(wanted: &[Lock]) -> bool {
    if wanted.len() <= 2 * KEYS_PER_SLOT {
        return false;
    }

    let mut counts = [0u8; 256];
    wanted.iter().any(|lock| {
        let count = &mut counts[usize::from(lock.slot as u8)];
        *count += 1;
        usize::from(*count) > KEYS_PER_SLOT
    })
}

/// Removes duplicates, and replaces many locks in one slot by a lock on the slot.
fn merged(wanted: &[Lock]) -> Vec<Lock> {
    let mut sorted = wanted.to_vec();
    let mut merged = Vec::new();
    sorted.sort_unstable();
    sorted.dedup();

    for group in sorted.chunk_by(|one, other| one.slot == other.slot) {
        match group.len() > KEYS_PER_SLOT {
            true => merged.push(Lock::on_slot(group[0].slot)),
            false => merged.extend_from_slice(group),
        }
    }
    merged
}
