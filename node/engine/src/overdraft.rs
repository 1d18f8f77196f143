//! Overdrafts: memory beyond the limits, for entries that must be neither evicted nor rejected.
//!
//! A limit can reject a client's write, but not one that was already acknowledged, such as a replicated write or a
//! saved key. Neither can it stop an existing entry from being relocated. Such work runs inside [`Overdraft::allow`].
//! It first reclaims memory like any other write, and lifts one limit each time that nothing is left to reclaim:
//!
//! ```text
//!   all limits apply ──► the namespace's maximum is lifted ──► the engine's limit rises to the overdraft's ceiling
//! ```
//!
//! The state is per thread, so that no allocation path needs a parameter for it. The writes of other threads are
//! rejected until the engine is back within its limits.

use std::cell::Cell;

thread_local! {
    static STATE: Cell<Option<(Overdraft, Lifted)>> = const { Cell::new(None) };
}

/// The extent to which the engine's limit may be exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overdraft {
    /// A twelfth of the limit, for input of any size, such as a file.
    Small,
    /// The size of the limit, which is enough to copy any entry. The caller must bound the total.
    Large,
}

/// The limits that this thread has lifted so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lifted {
    Nothing,
    NamespaceMax,
    EngineLimit,
}

impl Overdraft {
    /// Runs `write`, which may exceed the limits once it has reclaimed all the memory that it can.
    pub fn allow<R>(self, write: impl FnOnce() -> R) -> R {
        let _scope = Scope(STATE.replace(Some((self, Lifted::Nothing))));
        write()
    }
}

/// Runs `relocate` with the limits lifted from the start. It must free about as much memory as it allocates.
#[cold]
pub(crate) fn force<R>(relocate: impl FnOnce() -> R) -> R {
    let _scope = Scope(STATE.replace(Some((Overdraft::Large, Lifted::EngineLimit))));
    relocate()
}

/// Lifts the next limit. Returns `false` if this thread has no overdraft, or has lifted both limits.
#[cold]
pub(crate) fn lift_next_limit() -> bool {
    let next = match STATE.get() {
        Some((overdraft, Lifted::Nothing)) => (overdraft, Lifted::NamespaceMax),
        Some((overdraft, Lifted::NamespaceMax)) => (overdraft, Lifted::EngineLimit),
        Some((_, Lifted::EngineLimit)) | None => return false,
    };

    STATE.set(Some(next));
    true
}

/// Returns whether [`lift_next_limit`] would succeed.
pub(crate) fn can_lift() -> bool {
    STATE.get().is_some_and(|(_, lifted)| lifted != Lifted::EngineLimit)
}

pub(crate) fn is_allowed() -> bool {
    STATE.get().is_some()
}

pub(crate) fn lifts_namespace_max() -> bool {
    STATE.get().is_some_and(|(_, lifted)| lifted != Lifted::Nothing)
}

/// Returns whether this thread may raise the engine's usage to `pages`, given its limit.
#[cold]
pub(crate) fn covers(pages: u64, limit_pages: u64) -> bool {
    match STATE.get() {
        Some((Overdraft::Small, Lifted::EngineLimit)) => pages <= limit_pages + limit_pages / 12,
        Some((Overdraft::Large, Lifted::EngineLimit)) => pages <= 2 * limit_pages,
        _ => false,
    }
}

/// A guard that restores the thread's previous state, also after a panic.
struct Scope(Option<(Overdraft, Lifted)>);

impl Drop for Scope {
    fn drop(&mut self) {
        STATE.set(self.0);
    }
}
