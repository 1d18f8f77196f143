//! A weighted semaphore that limits the load that concurrent tests put on the machine.
//!
//! Tests mostly wait, so more of them run at once than there are cores. Without a limit, the few that saturate the CPU
//! would starve the nodes of the others, and healthy clusters would fail over.

use std::cell::RefCell;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};

/// The capacity that one core adds.
const UNITS_PER_CORE: usize = 4;

static UNITS_IN_USE: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static HELD: RefCell<Weak<Permit>> = const { RefCell::new(Weak::new()) };
}

/// A test's share of the machine, released on drop.
pub struct Permit(usize);

impl Permit {
    /// Blocks until `units` are free. A test that already holds a permit shares it, so it cannot wait for itself.
    pub fn acquire(units: usize) -> Arc<Permit> {
        if let Some(held) = HELD.with_borrow(Weak::upgrade) {
            return held;
        }
        let capacity = UNITS_PER_CORE * std::thread::available_parallelism().map_or(1, usize::from);
        let units = units.min(capacity);
        let in_use = UNITS_IN_USE.lock().unwrap_or_else(PoisonError::into_inner);
        let in_use = RELEASED.wait_while(in_use, |in_use| *in_use + units > capacity);
        *in_use.unwrap_or_else(PoisonError::into_inner) += units;
        let permit = Arc::new(Permit(units));
        HELD.set(Arc::downgrade(&permit));
        permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *UNITS_IN_USE.lock().unwrap_or_else(PoisonError::into_inner) -= self.0;
        RELEASED.notify_all();
    }
}
