//! Makes flushes durable on a node that saves by checkpoints.
//!
//! | state | `FLUSHALL` | `FLUSHDB` |
//! |---|---|---|
//! | the log is live | a record, and then a checkpoint to remove the keys from the disk | a record |
//! | the node stands in for Redis without a log | the directory is discarded | nothing, until the next save |
//! | keys are saved periodically | the directory is discarded | a checkpoint |
//! | otherwise | the directory is discarded | an entry in the manifest |
//!
//! With periodic saves, that entry would restore the other databases as of the last save and the flushed one as empty,
//! a state that has never existed. If the checkpoint takes too long, the reply is therefore sent before the flush is
//! durable, as in Redis, and the `disk` thread takes the checkpoint.

use super::Occasion;
use crate::persist::Store;
use crate::persist::rules::DiskRules;
use crate::persist::write_log::manifest::Manifest;
use dcache_cluster::metadata::Metadata;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

/// Time for which the reply to `FLUSHDB` waits for a checkpoint.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(2);

/// The flushes of single databases that no checkpoint includes yet.
#[derive(Debug, Default)]
pub(in crate::persist) struct UnsavedFlushes {
    /// LOCK: never held during I/O, because workers take it.
    state: Mutex<State>,
    /// LOCK: held while the manifest is written with these flushes; taken before `state`.
    recording: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    count: u64,
    /// The value of `count` after the last flush of each database.
    databases: BTreeMap<u16, u64>,
    /// The value of `count` when the recorder thread last attempted a checkpoint, and the reason why that is
    /// outstanding.
    attempted: u64,
    delay: Option<Delay>,
}

/// The reason why a flush has not been saved.
#[derive(Debug)]
enum Delay {
    Slow,
    Failed(String),
}

impl State {
    /// Returns the delay of the last attempt, unless its flushes have been saved since.
    fn current_delay(&self) -> Option<&Delay> {
        let is_outstanding = self.databases.values().any(|count| *count <= self.attempted);
        self.delay.as_ref().filter(|_| is_outstanding)
    }
}

impl UnsavedFlushes {
    /// Starts with the flushes in the manifest of the previous process.
    pub fn from_manifest(manifest: Option<Manifest>) -> UnsavedFlushes {
        let flushed = manifest.into_iter().flat_map(|manifest| manifest.flushed);
        let state = State { databases: flushed.map(|database| (database, 0)).collect(), ..State::default() };

        UnsavedFlushes { state: Mutex::new(state), recording: Mutex::default() }
    }

    /// Returns the number of flushes so far.
    pub fn count(&self) -> u64 {
        self.state.lock().count
    }

    /// Returns whether the recorder thread has left the checkpoint for a flush to the `disk` thread.
    pub fn is_checkpoint_overdue(&self) -> bool {
        self.state.lock().current_delay().is_some()
    }

    fn databases(&self) -> BTreeSet<u16> {
        self.state.lock().databases.keys().copied().collect()
    }
}

impl Store {
    /// Notes a flush of `database`, or of all keys. Returns whether the recorder thread has work to do.
    pub(in crate::persist) fn note_flush(&self, database: Option<u16>) -> bool {
        // Operators undo a `FLUSHDB` by stopping Redis without a save.
        if database.is_some() && self.core.saves().interval_ms().is_some() && !self.write_log().is_on() {
            return false;
        }

        let mut state = self.unsaved_flushes.state.lock();
        let is_logged = self.is_log_live() && self.write_log().is_on();

        match database {
            Some(_) if is_logged => {}
            None if is_logged => self.core.saves().request_rewrite(),
            Some(database) => {
                state.count += 1;
                let count = state.count;
                state.databases.insert(database, count);
            }
            None => {
                state.databases.clear();
                self.dir.forget(None);
            }
        }
        !is_logged
    }

    /// Ensures that a restart brings back no key of a flushed database. After a failure, the next call tries again.
    pub(in crate::persist) fn record_flushed_databases(&self) -> io::Result<()> {
        if self.unsaved_flushes.databases().is_empty() {
            return Ok(());
        }

        let metadata = self.core.view().metadata.clone();
        match self.periodic_rules(&metadata) {
            Some(rules) => self.save_flushes(&metadata, &rules),
            None => self.list_flushes_in_manifest(),
        }
    }

    /// Returns the rules if keys are saved while the node is running.
    fn periodic_rules(&self, metadata: &Metadata) -> Option<DiskRules> {
        self.rules(metadata).filter(|rules| rules.survives_crash && self.locked.is_none())
    }

    /// Returns whether the directory has no key of a flushed database that a restart would load.
    fn are_flushes_recorded(&self) -> bool {
        let listed = self.dir.manifest().map(|manifest| manifest.flushed).unwrap_or_default();
        self.dir.is_empty() || self.unsaved_flushes.databases().is_subset(&listed)
    }

    fn list_flushes_in_manifest(&self) -> io::Result<()> {
        let _recording = self.unsaved_flushes.recording.lock();
        let epoch = self.dir.epoch();
        if self.are_flushes_recorded() {
            return Ok(());
        }

        let before =
            self.dir.manifest().unwrap_or_else(|| Manifest { written_unix_ms: self.unix_ms(), ..Manifest::default() });
        self.dir.write_manifest(epoch, &Manifest { flushed: self.unsaved_flushes.databases(), ..before })
    }

    /// Attempts one checkpoint for the new flushes. Returns its error until a later checkpoint has succeeded.
    fn save_flushes(&self, metadata: &Metadata, rules: &DiskRules) -> io::Result<()> {
        let mut state = self.unsaved_flushes.state.lock();
        let count = state.count;

        if count > state.attempted {
            let delay = MutexGuard::unlocked(&mut state, || self.checkpoint_for_flush(metadata, rules).err());
            state.attempted = count;
            state.delay = delay;
        }

        match state.current_delay() {
            Some(Delay::Failed(why)) => Err(io::Error::other(why.clone())),
            Some(Delay::Slow) | None => Ok(()),
        }
    }

    fn checkpoint_for_flush(&self, metadata: &Metadata, rules: &DiskRules) -> Result<(), Delay> {
        let deadline = Instant::now() + CHECKPOINT_TIMEOUT;

        // A checkpoint in progress may have missed the flush.
        let mut written = self.writing.try_lock_until(deadline).ok_or(Delay::Slow)?;
        if self.are_flushes_recorded() {
            return Ok(());
        }

        let deadline = (!self.disk.is_simulated()).then_some(deadline);
        match self.checkpoint(metadata, rules, &mut written, Occasion { is_final: false, deadline }) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Err(Delay::Slow),
            Err(error) => Err(Delay::Failed(error.to_string())),
        }
    }

    /// Commits a staged checkpoint, which includes the first `saved` flushes, and puts a live log into effect.
    pub(in crate::persist) fn commit_staged(&self, epoch: u64, mut manifest: Manifest, saved: u64) -> io::Result<()> {
        let _recording = self.unsaved_flushes.recording.lock();

        // A live chain has the later flushes as records, and periodic saves take another checkpoint for them.
        if !manifest.is_live && self.periodic_rules(&self.core.view().metadata).is_none() {
            let state = self.unsaved_flushes.state.lock();
            manifest
                .flushed
                .extend(state.databases.iter().filter(|(_, count)| **count > saved).map(|(database, _)| database));
        }
        self.dir.write_manifest(epoch, &manifest)?;

        if !manifest.is_live {
            self.unsaved_flushes.state.lock().databases.retain(|_, count| *count > saved);
            return Ok(());
        }

        self.go_live(manifest.chain)?;

        // From here on, no flush discards the directory. One that came just before has taken the log with it.
        let mut state = self.unsaved_flushes.state.lock();
        state.databases.clear();
        match self.dir.epoch() == epoch {
            true => Ok(()),
            false => Err(io::ErrorKind::Interrupted.into()),
        }
    }
}
