//! Units: the effects of one atomic request, of which replay applies all or none.
//!
//! A request runs its commands inside [`Unit::enter`], on any number of threads, and calls [`WriteLog::end_unit`] before
//! it releases its keys. No later change to those keys can thus precede the end record. A request that was undone ends
//! like any other, because the undo is among its effects.
//!
//! A round with an anchor is no unit. It may commit before it ends on this node, so its own records keep it whole.

use super::{WriteLog, record};
use crate::commit_wait::CommitWait;
use dcache_cluster::mutant::{Rule, is_broken};
use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The next value of [`Unit::request`]. It is always odd, so it never wraps to 0.
static NEXT_REQUEST: AtomicU32 = AtomicU32::new(1);

thread_local! {
    /// The unit for which this thread is running commands.
    static CURRENT: Cell<Option<Unit>> = const { Cell::new(None) };
}

/// The state of one atomic request in the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unit {
    /// The offset of the unit's first record, if it has one.
    id: Option<u64>,
    /// Whether the unit's first write was allowed to run. A failure of the disk must not split the unit.
    is_admitted: Option<bool>,
    /// Whether each further effect counts on its own.
    is_dissolved: bool,
    /// The number of the request that is running, or 0 until [`current_request`] needs one.
    request: u32,
}

impl Unit {
    /// Attributes the changes that `run` makes to this unit.
    #[inline]
    pub fn enter<T>(&mut self, run: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Some(*self));
        let result = run();

        *self = CURRENT.replace(outer).unwrap_or_default();
        result
    }

    /// Attributes later commands to another request. The requests of a pipeline share a unit if they share a round.
    #[inline]
    pub fn begin_next_request(&mut self) {
        self.request = 0;
    }
}

/// Returns a number that identifies the atomic request for which this thread is running commands, if there is one.
pub(crate) fn current_request() -> Option<u32> {
    let mut unit = CURRENT.get()?;
    if unit.request == 0 {
        unit.request = NEXT_REQUEST.fetch_add(2, Relaxed);
        CURRENT.set(Some(unit));
    }
    Some(unit.request)
}

/// Returns whether this thread is running commands for a unit.
#[inline]
pub(super) fn is_entered() -> bool {
    CURRENT.get().is_some()
}

/// Returns whether a write may run. The first result of `decide` applies to the whole unit.
pub(super) fn admit(decide: impl FnOnce() -> bool) -> bool {
    let Some(mut unit) = CURRENT.get() else { return decide() };
    let is_admitted = *unit.is_admitted.get_or_insert_with(decide);

    CURRENT.set(Some(unit));
    is_admitted
}

impl WriteLog {
    /// Returns the ID of the current unit, if any, for an effect that is about to be appended at `offset`.
    #[inline]
    pub(super) fn join_unit(&self, offset: u64) -> Option<u64> {
        let unit = CURRENT.get().filter(|unit| !unit.is_dissolved && !is_broken(Rule::UnitsReplayWhole))?;
        if unit.id.is_some() {
            return unit.id;
        }

        self.open_units.fetch_add(1, Relaxed);
        CURRENT.set(Some(Unit { id: Some(offset), ..unit }));
        Some(offset)
    }

    /// Returns whether no logged request is half done, except for anchored rounds, and none can begin.
    pub(crate) fn is_halted(&self) -> bool {
        self.is_unavailable() && self.open_units.load(Relaxed) == 0
    }

    /// Runs a request that completes on this thread as a unit, unless it is part of another.
    #[inline]
    pub fn as_unit<T>(&self, run: impl FnOnce() -> T) -> T {
        self.run_as(Unit::default(), run)
    }

    /// Like [`WriteLog::as_unit`], for a committed request, whose writes can no longer be refused.
    #[inline]
    pub fn as_admitted_unit<T>(&self, run: impl FnOnce() -> T) -> T {
        self.run_as(Unit { is_admitted: Some(true), ..Unit::default() }, run)
    }

    #[inline]
    fn run_as<T>(&self, mut unit: Unit, run: impl FnOnce() -> T) -> T {
        if is_entered() {
            return run();
        }

        let result = unit.enter(run);
        self.end_unit(&mut unit);
        result
    }

    /// Makes the unit's past and future effects count, because its round has logged their undo.
    pub fn dissolve_unit(&self, unit: &mut Unit) {
        let dissolved = Unit { id: None, is_dissolved: true, ..*unit };

        self.end_unit(unit);
        *unit = dissolved;
    }

    /// Ends the unit of a round's participant. In a cluster, returns a wait for its end record, because the waits for its
    /// effects have left with the replies to earlier steps.
    pub fn end_round_unit(&self, unit: &mut Unit) -> Option<CommitWait> {
        let has_effects = unit.id.is_some();
        self.end_unit(unit);

        (has_effects && self.is_of_member()).then(|| self.wait_for_eventual_writes())
    }

    /// Makes the unit's effects count. The unit can then be used for another request.
    #[inline]
    pub(crate) fn end_unit(&self, unit: &mut Unit) {
        if let Some(id) = std::mem::take(unit).id {
            self.append(self.has_strong.load(Relaxed), |buffer| record::put_end(id, &mut buffer.bytes));
            self.open_units.fetch_sub(1, Relaxed);
        }
    }
}
