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
    /// The settings, or `None` until the thread's first iteration has ended.
    target: Option<Persistence>,
    is_pending: bool,
}

impl Store {
    /// Returns whether a crash could still recover keys as earlier settings would have.
    pub fn is_change_pending(&self) -> bool {
        let current = self.core.view().metadata.persistence();
        let transition = self.transition.lock();
        let is_pending = transition.is_pending || transition.target.as_ref() != Some(&current);

        let log = self.write_log();
        let awaits_log = log.is_on() && !log.is_failing() && !self.is_log_complete();

        (is_pending || awaits_log) && !is_broken(Rule::ChangesAwaitTheDisk)
    }

    /// Runs an `iteration` of the disk thread, after beginning a transition if `metadata` has changed the persistence.
    pub(super) fn follow_persistence<T>(&self, metadata: &Metadata, iteration: impl FnOnce() -> T) -> T {
        let target = metadata.persistence();

        let mut transition = self.transition.lock();
        let has_changed = transition.target.as_ref().is_some_and(|before| *before != target);
        if has_changed {
            *transition = Transition { target: Some(target.clone()), is_pending: true };
        }
        drop(transition);

        // An earlier failure says nothing about the new settings.
        if has_changed {
            self.core.jobs().remove(Job::Persist);
            self.writing.lock().retry_soon();
        }

        // The node reports a pending change until its first iteration has ended, because one may have preceded it.
        let result = iteration();
        self.transition.lock().target.get_or_insert(target);
        result
    }

    /// Ends the transition if the manifest, which has just been committed, follows `rules`.
    pub(super) fn end_transition(&self, metadata: &Metadata, rules: Option<&DiskRules>) -> io::Result<()> {
        if !self.transition.lock().is_pending || self.unreadable().is_some() {
            return Ok(());
        }

        let is_done = match rules {
            Some(rules) => self.has_saved_all(metadata, rules),
            None => self.dir.is_empty() || self.is_load_only.load(Relaxed),
        };
        if is_done {
            self.dir.collect_garbage()?;
            self.transition.lock().is_pending = false;
        }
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
