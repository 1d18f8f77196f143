//! The checkpoints of a standalone node, which save all keys as one state.

use super::{ATTEMPTS_MAX, WrittenFiles, is_loading, too_busy};
use crate::persist::Store;
use crate::persist::checkpoint::{Checkpoint, Kind, interrupted};
use crate::persist::rules::DiskRules;
use dcache_cluster::metadata::Metadata;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

impl Store {
    /// Runs `load` on a standalone node while no file is written, and then saves the keys, if they are persisted.
    pub fn save_after<T>(&self, load: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let mut written = self.writing.lock();

        // A partial load must not be recovered, and the whole one is cheaper to save as files.
        self.abandon_chain();
        self.write_log().waive();
        let result = load()?;

        let metadata = &self.core.view().metadata;
        written.retry_soon();

        if let Some(rules) = self.rules(metadata).filter(|rules| rules.survives_crash && !metadata.is_formed()) {
            self.persist_invalidations(true);
            let saved = self.save_state(metadata, &rules, &mut written, None);
            saved.map_err(|error| format!("the keys could not be saved: {error}"))?;
        }
        Ok(result)
    }

    /// Saves all keys of a standalone node as one state. `final_until` is set at shutdown.
    pub(in crate::persist) fn save_state(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        final_until: Option<Instant>,
    ) -> io::Result<()> {
        written.follow_split(metadata);

        // The log follows the node's view, which can be newer than the metadata of the disk thread.
        self.core.replication().disk_writes.set_optional(false);

        self.rewrite_log(|| {
            loop {
                let ticket = self.dir.ticket();
                let result = self.attempt_state(metadata, rules, written, final_until);

                if result.is_ok() || !self.dir.has_cleared_since(ticket) || self.is_ending.load(Relaxed) {
                    return result;
                }
            }
        })
    }

    /// Returns whether a standalone node must save its state although its log, if any, is in order.
    pub(super) fn is_state_due(&self, metadata: &Metadata, rules: &DiskRules, written: &mut WrittenFiles) -> bool {
        let was_logged = self.dir.manifest(|manifest| manifest.log.as_ref().is_some_and(|chain| chain.is_live));
        if was_logged && !self.write_log().is_on() {
            return true;
        }

        let every_ms = self.own_interval_ms(metadata, rules);
        !self.due((metadata, rules), written, self.core.replicator().savable(), every_ms).is_empty()
    }

    fn attempt_state(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
        final_until: Option<Instant>,
    ) -> io::Result<()> {
        if is_loading(metadata) {
            return Err(io::Error::other("some partitions have not been loaded"));
        }

        let kind = self.kind_of_new_log();
        let mut checkpoint = Checkpoint::begin(self, (metadata, rules), written, kind, final_until)?;

        // The chain has begun, so the log has every change that this misses.
        let replicator = self.core.replicator();
        let mut due = replicator.savable();
        let written = checkpoint.changed(&due);
        let entries = self.dir.entries(metadata.partitions);

        let is_all_due = self.write_log().has_uncovered_keys();
        let needs_final = final_until.is_some() && rules.has_stop;
        due.retain(|held| {
            let Some(entry) = entries.get(&held.partition).filter(|_| !is_all_due) else { return true };
            let is_kept = entry.is_final() && replicator.is_clean(held.partition);

            self.is_outdated(held.partition, entry, rules, metadata.partitions)
                || !entry.tails.is_empty()
                || (!is_kept && (needs_final || self.has_changed(held, entry, written)))
        });

        for _ in 0..ATTEMPTS_MAX {
            checkpoint.save(&due)?;
            due.retain(|held| !checkpoint.saved().contains(&held.partition));
        }

        match due.first() {
            None => checkpoint.finish(),
            Some(held) if checkpoint.should_continue() => Err(too_busy(held.partition)),
            Some(_) if final_until.is_some() => Err(interrupted("--persist-timeout has passed".into())),
            Some(_) => Err(interrupted("the save was interrupted".into())),
        }
    }

    /// Returns the kind of a standalone node's next checkpoint.
    fn kind_of_new_log(&self) -> Kind {
        // This notices a gap, which ends the chain.
        self.append_to_log();

        match (self.write_log().is_on(), self.live_chain()) {
            (true, Some(_)) => Kind::Rotation,
            (true, None) => Kind::Start,
            (false, _) => Kind::Window,
        }
    }
}
