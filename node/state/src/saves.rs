//! Redis's saves as clients see them: save points, requests for saves and shutdowns, and their outcomes.
//!
//! ```text
//! SAVE, BGSAVE, SHUTDOWN, a save point ─► next_task ─► the `save` thread writes the files ─► end_save ─► INFO, LASTSAVE
//! ```
//!
//! Only a standalone node that was started with a Redis configuration has [`SaveSettings`]. Any node with a write log
//! has rewrites, which are its checkpoints. Without a log, the `save` thread takes the checkpoint for `BGREWRITEAOF`.

#[cfg(test)]
mod tests;

use crate::clients::Wake;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

/// Time after a failed save before a save point applies again, as in Redis.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The directives that control saves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SaveSettings {
    /// The value of `save`.
    pub points: Vec<SavePoint>,
    /// The value of `stop-writes-on-bgsave-error`.
    pub stops_writes: bool,
    /// The value of `appendfsync`.
    pub fsync: String,
    /// The `--persist` interval that stands for the save points in the default namespace, in milliseconds.
    pub interval_ms: u64,
    /// The reason why no RDB file may be written, if so.
    pub without_dump: Option<&'static str>,
    /// Whether the data directory is removed when the node stops, so that nothing can be saved.
    pub is_temporary: bool,
}

/// A rule that saves the keys after this much time, if they have changed this often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavePoint {
    /// Time since the last save.
    pub seconds: u64,
    /// Number of changes since the last save.
    pub changes: u64,
}

impl SavePoint {
    /// Parses the value of `save`.
    pub fn parse_all(text: &str) -> Option<Vec<SavePoint>> {
        let numbers: Vec<u64> = text.split_ascii_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let (pairs, rest) = numbers.as_chunks();

        rest.is_empty().then(|| pairs.iter().map(|&[seconds, changes]| SavePoint { seconds, changes }).collect())
    }
}

/// The options of `SHUTDOWN`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shutdown {
    /// Whether to save the keys. By default they are saved if there is a save point.
    pub saves: Option<bool>,
    /// Whether to stop even if the save fails.
    pub is_forced: bool,
}

/// The cause of a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SaveCause {
    /// `FLUSHALL`. Redis would have saved before it replied, so clients must not see this save as in progress.
    Flush,
    /// `SAVE` or `SHUTDOWN`, whose client gets the error.
    Foreground,
    /// `BGSAVE` or a save point.
    Background,
}

/// The next work of the `save` thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SaveTask {
    /// Call [`Saves::begin_save`], and save the keys.
    Save(SaveCause),
    /// Call [`Saves::begin_checkpoint`], and save the node's own files but not the RDB file.
    Checkpoint,
    /// Stop the node, or call [`Saves::refuse_shutdown`].
    Stop(Shutdown),
}

/// The history of one kind of background work.
#[derive(Clone, Debug, Default)]
pub struct WorkHistory {
    /// Number of attempts that have ended.
    pub count: u64,
    /// The monotonic time at which the current attempt began.
    pub running_since: Option<Duration>,
    /// The duration of the last attempt.
    pub last_duration: Option<Duration>,
    /// Whether the last attempt has failed.
    pub has_failed: bool,
}

impl WorkHistory {
    fn end(&mut self, now: Duration) {
        self.count += 1;
        self.last_duration = self.running_since.take().map(|since| now.saturating_sub(since));
    }
}

/// The state of a node's saves.
#[derive(Clone, Debug, Default)]
pub struct SaveState {
    /// The save parameters, if the node has a Redis configuration.
    pub settings: Option<SaveSettings>,
    /// The results of the saves.
    pub saves: WorkHistory,
    /// The cause of the save that has yet to start.
    pub requested: Option<SaveCause>,
    /// The cause of the save in progress.
    pub running: Option<SaveCause>,
    /// Number of saves that have fixed their point in time.
    pub frozen: u64,
    /// Whether `BGSAVE` was refused, and no RDB file has been written since.
    pub is_bgsave_refused: bool,
    /// The error of the last save, if it failed.
    pub error: Option<String>,
    /// The monotonic time and the Unix time of the last successful save, or of the start.
    pub saved_at: Duration,
    /// The time of the last successful save, in Unix milliseconds.
    pub saved_unix_ms: Option<u64>,
    /// The engine's count of changes at the point in time of the last successful save.
    pub saved_changes: u64,
    failed_at: Option<Duration>,
    /// The results of the rewrites of the log.
    pub rewrites: WorkHistory,
    /// Whether a rewrite has yet to start.
    pub is_rewrite_requested: bool,
    /// Whether a rewrite has been requested while there is no write log.
    pub is_checkpoint_requested: bool,
    /// The size of the partition files, and the offset from which the write log is needed.
    pub base_bytes: u64,
    /// The offset at which the write log starts.
    pub log_start: u64,
    /// Whether `SHUTDOWN` is available.
    pub may_stop: bool,
    /// The shutdown that a client has requested.
    pub shutdown: Option<Shutdown>,
    /// Number of shutdowns that have failed or were aborted.
    pub refused_shutdowns: u64,
}

impl SaveState {
    /// Returns whether clients see a save as being in progress.
    pub fn is_saving(&self) -> bool {
        self.requested.max(self.running) > Some(SaveCause::Flush)
    }

    /// Returns whether any save point is configured.
    pub fn has_points(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| !settings.points.is_empty())
    }

    /// Returns whether `stop-writes-on-bgsave-error` is in effect.
    pub fn stops_writes(&self) -> bool {
        self.saves.has_failed && self.has_points() && self.settings.as_ref().is_some_and(|it| it.stops_writes)
    }

    /// Ends a save. A successful `result` has the engine's count of changes at its point in time.
    pub fn end_save(&mut self, now: Duration, unix_ms: u64, result: Result<u64, String>) {
        let cause = self.running.take();
        self.saves.end(now);
        self.frozen = self.saves.count;
        self.error = result.as_ref().err().cloned();
        self.failed_at = result.is_err().then_some(now);

        match result {
            Ok(changes) => {
                self.saves.has_failed = false;
                self.is_bgsave_refused &= self.settings.as_ref().is_none_or(|it| it.without_dump.is_some());
                self.saved_at = now;
                self.saved_unix_ms = Some(unix_ms);
                self.saved_changes = changes;
            }
            Err(_) => self.saves.has_failed |= cause == Some(SaveCause::Background),
        }
    }

    fn has_reached_point(&self, now: Duration, changes: u64) -> bool {
        let changes = changes.saturating_sub(self.saved_changes);
        let seconds = now.saturating_sub(self.saved_at).as_secs();
        let is_reached = |point: &SavePoint| changes >= point.changes && seconds >= point.seconds.max(1);

        self.failed_at.is_none_or(|failed_at| now >= failed_at + RETRY_DELAY)
            && self.settings.iter().flat_map(|settings| &settings.points).any(is_reached)
    }
}

/// A node's saves. Commands make requests here, and the persistence layer reports its progress.
#[derive(Default)]
pub struct Saves {
    /// LOCK: taken before the lock of the write log's progress.
    state: Mutex<SaveState>,
    is_loading: AtomicBool,
    is_stopping: AtomicBool,
    wake: OnceLock<Wake>,
    /// The start time in Unix milliseconds. It is computed once, because scripts take any change of `LASTSAVE` for a
    /// save.
    pub started_unix_ms: OnceLock<u64>,
}

impl std::fmt::Debug for Saves {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Saves").field("state", &self.state).finish_non_exhaustive()
    }
}

impl Saves {
    /// Makes `SHUTDOWN` available, and with `settings` the commands that save.
    pub fn stand_in_for_redis(&self, settings: Option<SaveSettings>) {
        let mut state = self.state.lock();
        state.may_stop = true;
        state.settings = settings;
    }

    /// Registers `wake` to be called when there may be a new task. Only the first call takes effect.
    pub fn on_task(&self, wake: Wake) {
        self.wake.get_or_init(|| wake);
    }

    /// Returns the current settings, if the node has any.
    pub fn settings(&self) -> Option<SaveSettings> {
        self.state.lock().settings.clone()
    }

    /// Returns [`SaveSettings::interval_ms`], if the node has settings.
    pub fn interval_ms(&self) -> Option<u64> {
        self.state.lock().settings.as_ref().map(|settings| settings.interval_ms)
    }

    /// Returns a copy of the current state.
    pub fn state(&self) -> SaveState {
        self.state.lock().clone()
    }

    /// Changes the state, and has the `save` thread look for a task.
    pub fn update<T>(&self, change: impl FnOnce(&mut SaveState) -> T) -> T {
        let result = change(&mut self.state.lock());
        if let Some(wake) = self.wake.get() {
            wake();
        }
        result
    }

    /// Returns whether clients get `-LOADING`.
    #[inline]
    pub fn is_loading(&self) -> bool {
        self.is_loading.load(Acquire)
    }

    /// Has clients get `-LOADING`, until [`Saves::end_loading`]. No client may have connected yet.
    pub fn begin_loading(&self) {
        self.is_loading.store(true, Release);
    }

    /// Records that the keys are loaded. `changes` is the engine's count of changes.
    pub fn end_loading(&self, now: Duration, changes: u64) {
        self.update(|state| {
            // A later call must not count the first writes of clients as saved.
            if self.is_loading() {
                state.saved_at = now;
                state.saved_changes = changes;
                self.is_loading.store(false, Release);
            }
        });
    }

    /// Returns the work that is due, if any. `changes` returns the engine's count of changes.
    pub fn next_task(&self, now: Duration, changes: impl FnOnce() -> u64) -> Option<SaveTask> {
        let state = self.state();
        if let Some(shutdown) = state.shutdown {
            return Some(SaveTask::Stop(shutdown));
        }

        let is_due = || state.has_points() && !self.is_loading() && state.has_reached_point(now, changes());
        let cause = state.requested.or_else(|| is_due().then_some(SaveCause::Background));
        let checkpoint = state.is_checkpoint_requested.then_some(SaveTask::Checkpoint);

        // Failing or frequent saves must not starve the checkpoint.
        checkpoint.or(cause.map(SaveTask::Save))
    }

    /// Returns whether there is a save point.
    pub fn has_points(&self) -> bool {
        self.state.lock().has_points()
    }

    /// Returns whether the keys have changed since the last save. `changes` is the engine's count of changes.
    pub fn has_unsaved(&self, changes: u64) -> bool {
        self.state.lock().saved_changes != changes
    }

    /// Starts a save, which serves all requests so far.
    pub fn begin_save(&self, cause: SaveCause, now: Duration) {
        let mut state = self.state.lock();
        state.running = state.requested.take().max(Some(cause));
        state.saves.running_since = Some(now);
    }

    /// Records that the current save has fixed its point in time, so later writes are not part of it.
    pub fn on_frozen(&self) {
        let mut state = self.state.lock();
        state.frozen = state.saves.count + 1;
    }

    /// Asks for a shutdown. Returns the number of earlier ones that were refused.
    pub fn request_shutdown(&self, shutdown: Shutdown) -> u64 {
        self.update(|state| {
            state.shutdown = Some(shutdown);
            state.refused_shutdowns
        })
    }

    /// Returns the shutdown that was asked for, unless it has been refused.
    pub fn shutdown(&self) -> Option<Shutdown> {
        self.state.lock().shutdown
    }

    /// Cancels the shutdown. Returns `false` if there is none.
    pub fn refuse_shutdown(&self) -> bool {
        let mut state = self.state.lock();
        let is_refused = !self.is_stopping() && state.shutdown.take().is_some();

        state.refused_shutdowns += u64::from(is_refused);
        is_refused
    }

    /// Makes the shutdown final. Returns `false` if it has been aborted.
    pub fn accept_shutdown(&self) -> bool {
        let state = self.state.lock();
        self.is_stopping.store(state.shutdown.is_some(), Release);
        state.shutdown.is_some()
    }

    /// Returns whether a shutdown has been accepted.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Acquire)
    }

    /// Asks for a checkpoint of the write log.
    pub fn request_rewrite(&self) {
        self.state.lock().is_rewrite_requested = true;
    }

    /// Returns whether a checkpoint has been asked for.
    pub fn is_rewrite_requested(&self) -> bool {
        self.state.lock().is_rewrite_requested
    }

    /// Records the start of a [`SaveTask::Checkpoint`], which ends with [`Saves::end_rewrite`].
    pub fn begin_checkpoint(&self, now: Duration) {
        let mut state = self.state.lock();
        state.is_checkpoint_requested = false;
        state.rewrites.running_since = Some(now);
    }

    /// Records the start of a checkpoint of the write log.
    pub fn begin_rewrite(&self, now: Duration) {
        let mut state = self.state.lock();
        state.is_rewrite_requested = false;
        state.rewrites.running_since = Some(now);
    }

    /// Records its end.
    pub fn end_rewrite(&self, now: Duration, is_success: bool) {
        let mut state = self.state.lock();
        state.rewrites.end(now);
        state.rewrites.has_failed = !is_success;
    }

    /// Records the size of the partition files, and the offset from which the write log is needed.
    pub fn set_checkpoint(&self, base_bytes: u64, log_start: u64) {
        let mut state = self.state.lock();
        state.base_bytes = base_bytes;
        state.log_start = log_start;
    }
}
