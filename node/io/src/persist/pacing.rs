//! Slows the write log down if it would outgrow a checkpoint.
//!
//! The old segments stay until a checkpoint ends. The new ones may grow meanwhile, in step with the files that have been
//! written, until the whole log is about twice as large as the files. The disk thus holds three to four times the data.
//! Replies wait for the log, and clients therefore slow down with it.

use super::Store;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Maximum delay of one batch, so that a checkpoint that is stuck stops no writes.
const DELAY_MAX: Duration = Duration::from_millis(100);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The part of its allowance that the log may use before the first file is written.
const HEAD_START_PERCENT: u64 = 25;

/// The offset beyond which batches are delayed, or 0 outside a checkpoint.
#[derive(Debug, Default)]
pub(super) struct LogLimit(AtomicU64);

/// The limit of the log during one checkpoint. Dropping it lifts the limit.
pub(super) struct Pacer<'a> {
    limit: &'a LogLimit,
    /// The offset at which the checkpoint began.
    start: u64,
    allowance_bytes: u64,
}

impl Pacer<'_> {
    /// Reports that `done` of `all` partitions have been written.
    pub fn advance(&self, done: usize, all: usize) {
        let percent = HEAD_START_PERCENT + (100 - HEAD_START_PERCENT) * done as u64 / all.max(1) as u64;
        self.limit.0.fetch_max(self.start + self.allowance_bytes / 100 * percent, Relaxed);
    }
}

impl Drop for Pacer<'_> {
    fn drop(&mut self) {
        self.limit.0.store(0, Relaxed);
    }
}

impl Store {
    /// Limits the log for a checkpoint that began at the offset `start`.
    pub(super) fn pace_log(&self, start: u64) -> Pacer<'_> {
        let allowance_bytes = allowance_bytes(self.log_bytes(), self.log_bytes_max());

        let pacer = Pacer { limit: &self.log.limit, start, allowance_bytes };
        pacer.advance(0, 1);
        pacer
    }

    /// Sleeps while the log is ahead of a checkpoint.
    pub(super) fn await_checkpoint(&self) {
        let is_ahead = || (1..self.write_log().end()).contains(&self.log.limit.0.load(Relaxed));
        if !is_ahead() {
            return;
        }

        let deadline = Instant::now() + DELAY_MAX;
        while is_ahead() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns how much the log may grow during a checkpoint that begins when it has `log_bytes`.
///
/// Nothing limits the log between checkpoints, so fast clients take it beyond `log_bytes_max`. That excess is deducted.
fn allowance_bytes(log_bytes: u64, log_bytes_max: u64) -> u64 {
    let excess = log_bytes.saturating_sub(log_bytes_max);

    // The minimum lets clients make progress, however long the log is.
    log_bytes_max.saturating_sub(excess).max(log_bytes_max / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_follows_the_checkpoint_and_ends_with_it() {
        let limit = LogLimit::default();
        let pacer = Pacer { limit: &limit, start: 1000, allowance_bytes: 400 };
        let after = |done| {
            pacer.advance(done, 3);
            limit.0.load(Relaxed)
        };
        assert_eq!([0, 1, 0, 3].map(after), [1100, 1200, 1200, 1400]);

        drop(pacer);
        assert_eq!(limit.0.load(Relaxed), 0);
    }

    #[test]
    fn late_checkpoint_leaves_the_log_less_room() {
        let allowances = [0, 400, 500, 700, 5000].map(|log_bytes| allowance_bytes(log_bytes, 400));
        assert_eq!(allowances, [400, 400, 300, 100, 100]);
    }
}
