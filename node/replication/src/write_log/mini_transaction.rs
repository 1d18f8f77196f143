//! Mini-transactions: the effects of one atomic request, of which replay applies all or none.
//!
//! A request runs its commands inside [`MiniTransaction::enter`], on any number of threads, and calls
//! [`WriteLog::end_mini_transaction`] before it releases its keys. No later change to those keys can thus precede the
//! end record. A request that was undone ends like any other, because the undo is among its effects.
//!
//! A round with an anchor is no mini-transaction. It may commit before it ends on this node, so its own records keep it
//! whole.

use super::{WriteLog, record};
use crate::commit_wait::CommitWait;
use dcache_cluster::mutant::{Rule, is_broken};
use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The next value of [`MiniTransaction::request`]. It is always odd, so it never wraps to 0.
static NEXT_REQUEST: AtomicU32 = AtomicU32::new(1);

thread_local! {
    /// The mini-transaction for which this thread is running commands.
    static CURRENT: Cell<Option<MiniTransaction>> = const { Cell::new(None) };
}

/// The state of one atomic request in the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct MiniTransaction {
    /// The offset of the mini-transaction's first record, if it has one.
    id: Option<u64>,
    /// Whether the mini-transaction's first write was allowed to run. A failure of the disk must not split it.
    is_admitted: Option<bool>,
    /// Whether each further effect counts on its own.
    is_dissolved: bool,
    /// The number of the request that is running, or 0 until [`current_request`] needs one.
    request: u32,
}

impl MiniTransaction {
    /// Attributes the changes that `run` makes to this mini-transaction.
    #[inline]
    pub fn enter<T>(&mut self, run: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Some(*self));
        let result = run();

        *self = CURRENT.replace(outer).unwrap_or_default();
        result
    }

    /// Attributes later commands to another request. The requests of a pipeline share a mini-transaction if they share
    /// a round.
    #[inline]
    pub fn begin_next_request(&mut self) {
        self.request = 0;
    }
}

/// Returns a number that identifies the atomic request for which this thread is running commands, if there is one.
pub(crate) fn current_request() -> Option<u32> {
    let mut mini_transaction = CURRENT.get()?;
    if mini_transaction.request == 0 {
        mini_transaction.request = NEXT_REQUEST.fetch_add(2, Relaxed);
        CURRENT.set(Some(mini_transaction));
    }
    Some(mini_transaction.request)
}

/// Returns whether this thread is running commands for a mini-transaction.
#[inline]
pub(super) fn is_entered() -> bool {
    CURRENT.get().is_some()
}

/// Returns whether a write may run. The first result of `decide` applies to the whole mini-transaction.
pub(super) fn admit(decide: impl FnOnce() -> bool) -> bool {
    let Some(mut mini_transaction) = CURRENT.get() else { return decide() };
    let is_admitted = *mini_transaction.is_admitted.get_or_insert_with(decide);

    CURRENT.set(Some(mini_transaction));
    is_admitted
}

impl WriteLog {
    /// Returns the ID of the current mini-transaction, if any, for an effect that is about to be appended at `offset`.
    #[inline]
    pub(super) fn join_mini_transaction(&self, offset: u64) -> Option<u64> {
        let mini_transaction = CURRENT.get().filter(|mini_transaction| {
            !mini_transaction.is_dissolved && !is_broken(Rule::MiniTransactionsReplayWhole)
        })?;
        if mini_transaction.id.is_some() {
            return mini_transaction.id;
        }

        self.open_mini_transactions.fetch_add(1, Relaxed);
        CURRENT.set(Some(MiniTransaction { id: Some(offset), ..mini_transaction }));
        Some(offset)
    }

    /// Records that a write runs without a check of the disk, so that a later failure does not refuse the rest of its request.
    #[inline]
    pub fn admit_mini_transaction(&self) {
        admit(|| true);
    }

    /// Returns whether no logged request is half done, except for anchored rounds, and none can begin.
    pub(crate) fn is_halted(&self) -> bool {
        self.is_unavailable() && self.open_mini_transactions.load(Relaxed) == 0
    }

    /// Runs a request that completes on this thread as a mini-transaction, unless it is part of another.
    #[inline]
    pub fn as_mini_transaction<T>(&self, run: impl FnOnce() -> T) -> T {
        self.run_as(MiniTransaction::default(), run)
    }

    /// Like [`WriteLog::as_mini_transaction`], for a committed request, whose writes can no longer be refused.
    #[inline]
    pub fn as_admitted_mini_transaction<T>(&self, run: impl FnOnce() -> T) -> T {
        self.run_as(MiniTransaction { is_admitted: Some(true), ..MiniTransaction::default() }, run)
    }

    #[inline]
    fn run_as<T>(&self, mut mini_transaction: MiniTransaction, run: impl FnOnce() -> T) -> T {
        if is_entered() {
            return run();
        }

        let result = mini_transaction.enter(run);
        self.end_mini_transaction(&mut mini_transaction);
        result
    }

    /// Makes the mini-transaction's past and future effects count, because its round has logged their undo.
    pub fn dissolve_mini_transaction(&self, mini_transaction: &mut MiniTransaction) {
        let dissolved = MiniTransaction { id: None, is_dissolved: true, ..*mini_transaction };

        self.end_mini_transaction(mini_transaction);
        *mini_transaction = dissolved;
    }

    /// Ends the mini-transaction of a round's participant. In a cluster, returns a wait for its end record, because the
    /// waits for its effects have left with the replies to earlier steps.
    pub fn end_round_mini_transaction(&self, mini_transaction: &mut MiniTransaction) -> Option<CommitWait> {
        let has_effects = mini_transaction.id.is_some();
        self.end_mini_transaction(mini_transaction);

        (has_effects && self.is_of_member()).then(|| self.wait_for_eventual_writes())
    }

    /// Makes the mini-transaction's effects count. The mini-transaction can then be used for another request.
    #[inline]
    pub(crate) fn end_mini_transaction(&self, mini_transaction: &mut MiniTransaction) {
        if let Some(id) = std::mem::take(mini_transaction).id {
            self.append(self.has_strong.load(Relaxed), |buffer| record::put_end(id, &mut buffer.bytes));
            self.open_mini_transactions.fetch_sub(1, Relaxed);
        }
    }
}
