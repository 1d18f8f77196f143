//! Tracks whether the disk has caught up with a change of persistence, so that the control API can wait for that.
//!
//! A change is *pending* from the moment at which the node applies it, until every key that it holds is saved as the new
//! settings require, or deleted from the disk.

use super::Store;
use super::rules::DiskRules;
use dcache_cluster::metadata::{Metadata, Persistence};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::control::Job;
use dcache_replication::saving::Savable;
use std::io;
use std::sync::atomic::Ordering::Relaxed;

/// The latest change of persistence that the disk thread has seen.
#[derive(Debug, Default)]
pub(super) struct Transition {
    /// The settings, or `None` before the thread's first iteration.
    target: Option<Persistence>,
    progress: Progress,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Progress {
    /// The process has yet to save what is due. A change may have preceded its start.
    #[default]
    Starting,
    Pending,
    Done,
}

impl Store {
    /// Returns whether a crash could still recover keys as earlier settings would have.
    pub fn is_change_pending(&self) -> bool {
        let current = self.core.view().metadata.persistence();
        let transition = self.transition.lock();
        let is_pending = transition.progress != Progress::Done || transition.target.as_ref() != Some(&current);

        let log = self.write_log();
        let awaits_log = log.is_on() && !log.is_failing() && !self.is_log_complete();

        (is_pending || awaits_log) && !is_broken(Rule::ChangesAwaitTheDisk)
    }

    /// Begins a transition if `metadata` has changed the persistence.
    pub(super) fn follow_persistence(&self, metadata: &Metadata) {
        let target = metadata.persistence();

        let mut transition = self.transition.lock();
        if *transition.target.get_or_insert_with(|| target.clone()) == target {
            return;
        }
        *transition = Transition { target: Some(target), progress: Progress::Pending };
        drop(transition);

        // An earlier failure says nothing about the new settings.
        self.core.jobs().remove(Job::Persist);
        self.writing.lock().retry_soon();
    }

    /// Ends the transition if the manifest, which has just been committed, follows `rules`.
    pub(super) fn end_transition(&self, metadata: &Metadata, rules: Option<&DiskRules>) -> io::Result<()> {
        let progress = self.transition.lock().progress;
        if progress == Progress::Done || self.unreadable().is_some() {
            return Ok(());
        }

        if progress == Progress::Pending {
            let is_done = match rules {
                Some(rules) => self.has_saved_all(metadata, rules),
                None => self.dir.is_empty() || self.is_load_only.load(Relaxed),
            };
            if !is_done {
                return Ok(());
            }
            self.dir.collect_garbage()?;
        }

        self.transition.lock().progress = Progress::Done;
        Ok(())
    }

    fn has_saved_all(&self, metadata: &Metadata, rules: &DiskRules) -> bool {
        let entries = self.dir.entries(metadata.partitions);
        let needs_file = self.own_interval_ms(metadata, rules).is_some();

        let is_saved = |held: &Savable| match entries.get(&held.partition).filter(|entry| !entry.was_empty) {
            Some(entry) => entry.head.rules == rules.sum,
            None => held.items == 0 || !needs_file,
        };
        let has_right_log = self.write_log().is_on() == metadata.has_write_log()
            && (self.is_log_complete() || !metadata.has_write_log());

        has_right_log && self.core.replicator().savable().iter().all(is_saved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::fixture::{serve, start_on};
    use dcache_fixture::disk::FlakyDisk;
    use dcache_protocol::{Consistency, Persist};
    use std::sync::Arc;

    #[test]
    fn start_is_pending_until_a_save_succeeds() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk = Arc::new(FlakyDisk::default());
        let (store, metadata) = start_on(Some(disk.clone()), dir.path(), 1, Persist::Log, Consistency::Eventual);

        disk.fails_directory_syncs.store(true, Relaxed);
        serve(&store, &metadata, "PING\r\n");
        store.step(&store.core.view().metadata);
        assert!(store.is_change_pending());

        disk.fails_directory_syncs.store(false, Relaxed);
        store.writing.lock().retry_soon();
        store.step(&store.core.view().metadata);
        assert!(!store.is_change_pending());
    }
}
