//! Tracks whether the disk has caught up with a change of persistence, so that the control API can wait for that.
//!
//! A change is *pending* from the moment at which the node applies it, until every key that it holds is saved as the new
//! settings require, or deleted from the disk. A start counts as a change, because it may have interrupted one.

use super::Store;
use super::rules::DiskRules;
use dcache_cluster::metadata::{Metadata, Persistence};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_replication::saving::Savable;
use std::sync::atomic::Ordering::Relaxed;

/// The latest change of persistence that the disk thread has seen.
#[derive(Debug, Default)]
pub(super) struct Transition {
    /// The settings, or `None` before the thread's first iteration.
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

    /// Begins a transition if `metadata` has changed the persistence. Must precede any I/O for the new settings.
    pub(super) fn begin_transition(&self, metadata: &Metadata) {
        let target = metadata.persistence();

        let mut transition = self.transition.lock();
        let has_changed = transition.target.as_ref() != Some(&target);
        *transition = Transition { target: Some(target), is_pending: transition.is_pending || has_changed };
        drop(transition);

        if has_changed {
            self.writing.lock().retry_soon();
        }
    }

    /// Ends the transition if the manifest, which has just been committed, follows `rules`.
    pub(super) fn end_transition(&self, metadata: &Metadata, rules: Option<&DiskRules>) {
        if !self.transition.lock().is_pending {
            return;
        }

        let is_done = match rules {
            Some(rules) => self.has_saved_all(metadata, rules),
            None => self.dir.is_empty() || self.is_load_only.load(Relaxed),
        };
        if is_done {
            self.collect_garbage();
            self.transition.lock().is_pending = false;
        }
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
