//! Makes flushes durable on a node that saves by checkpoints.
//!
//! | state | `FLUSHALL` | `FLUSHDB` |
//! |---|---|---|
//! | the log is live | a record, and then a checkpoint to remove the keys from the disk | a record |
//! | otherwise | the directory is discarded | a checkpoint, or else an entry in the manifest |
//!
//! With that entry, a crash would restore the other databases as of the last save, and the flushed one as empty. Such a
//! state has never existed, so the entry is used only if a checkpoint fails or takes too long.

use super::Occasion;
use crate::persist::Store;
use crate::persist::write_log::manifest::Manifest;
use parking_lot::Mutex;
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
}

impl UnsavedFlushes {
    /// Starts with the flushes in the manifest of the previous process.
    pub fn from_manifest(manifest: Option<Manifest>) -> UnsavedFlushes {
        let flushed = manifest.into_iter().flat_map(|manifest| manifest.flushed);
        let state = State { count: 0, databases: flushed.map(|database| (database, 0)).collect() };

        UnsavedFlushes { state: Mutex::new(state), recording: Mutex::default() }
    }

    /// Returns the number of flushes so far.
    pub fn count(&self) -> u64 {
        self.state.lock().count
    }

    fn databases(&self) -> BTreeSet<u16> {
        self.state.lock().databases.keys().copied().collect()
    }
}

impl Store {
    /// Notes a flush of `database`, or of all keys. Returns whether the journal thread has work to do.
    pub(in crate::persist) fn note_flush(&self, database: Option<u16>) -> bool {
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
        let is_recorded = || {
            let recorded = self.dir.manifest().map(|manifest| manifest.flushed).unwrap_or_default();
            self.dir.is_empty() || self.unsaved_flushes.databases().is_subset(&recorded)
        };

        if self.unsaved_flushes.databases().is_empty() {
            return Ok(());
        }

        // A commit in progress may have missed the flush.
        drop(self.unsaved_flushes.recording.lock());
        if is_recorded() {
            return Ok(());
        }
        self.try_checkpoint_for_flush();

        let _recording = self.unsaved_flushes.recording.lock();
        let epoch = self.dir.epoch();
        if is_recorded() {
            return Ok(());
        }

        let before =
            self.dir.manifest().unwrap_or_else(|| Manifest { written_unix_ms: self.unix_ms(), ..Manifest::default() });
        self.dir.write_manifest(epoch, &Manifest { flushed: self.unsaved_flushes.databases(), ..before })
    }

    fn try_checkpoint_for_flush(&self) {
        let metadata = self.core.view().metadata.clone();
        let Some(rules) = self.rules(&metadata).filter(|rules| rules.survives_crash && self.locked.is_none()) else {
            return;
        };

        let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
        let Some(mut written) = self.writing.try_lock_until(deadline) else { return };

        let deadline = (!self.disk.is_simulated()).then_some(deadline);
        if let Err(error) = self.checkpoint(&metadata, &rules, &mut written, Occasion { is_final: false, deadline }) {
            tracing::debug!("cannot save the keys after a flush: {error}");
        }
    }

    /// Commits a staged checkpoint, which includes the first `saved` flushes, and puts a live log into effect.
    pub(in crate::persist) fn commit_staged(&self, epoch: u64, mut manifest: Manifest, saved: u64) -> io::Result<()> {
        let _recording = self.unsaved_flushes.recording.lock();

        // A live chain has the later flushes as records.
        if !manifest.is_live {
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
