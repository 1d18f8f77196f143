//! Remembers a client's writes from one `WAITAOF` to the next, if the first has not confirmed them.

use parking_lot::Mutex;

/// The view's count of log changes at the oldest write that `WAITAOF` has not confirmed, for example after a timeout.
#[derive(Debug, Default)]
pub struct UnsyncedWrites(Mutex<Option<u64>>);

impl UnsyncedWrites {
    /// Records that `WAITAOF` has found all of the writes in the log.
    pub fn confirm(&self) {
        *self.0.lock() = None;
    }

    /// Adds later writes, and returns the count of log changes at the oldest write.
    pub fn add(&self, changes_at_write: Option<u64>) -> Option<u64> {
        let mut oldest = self.0.lock();
        *oldest = oldest.or(changes_at_write);
        *oldest
    }
}
