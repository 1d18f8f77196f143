//! Recovers a standalone node from its partition files and its write log.
//!
//! ```text
//! survey the log ─► sync it ─► load every file ─► replay the log ─► resume the chain ─► serve
//! ```
//!
//! The log spans all partitions, so they are served together or not at all.

use super::Chain;
use super::manifest::Manifest;
use super::segment::SegmentId;
use crate::persist::Store;
use crate::persist::dir::KEPT_DIR;
use crate::persist::file::FileSummary;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::PartitionId;
use dcache_protocol::size::format_size;
use dcache_replication::saving::Omissions;
use dcache_replication::write_log::{Replay, Survey};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// The part of the log that can be replayed.
struct IntactLog {
    survey: Survey,
    /// The offset at which it ends.
    end: u64,
    /// Whether no acknowledged write is missing after `end`.
    is_whole: bool,
}

impl Store {
    /// Returns the reason why the write log cannot be replayed, if so.
    pub(in crate::persist) fn unreadable_log(&self) -> Option<String> {
        self.log.unreadable.lock().clone()
    }

    /// Reads an unreadable log again, and lets the recovery resume if that succeeds.
    pub(in crate::persist) fn retry_log(&self) {
        let manifest = self.unreadable_log().and(self.dir.manifest()).filter(|manifest| manifest.member.is_none());

        if manifest.is_some_and(|manifest| self.survey_log(&manifest).is_ok()) {
            *self.log.unreadable.lock() = None;
        }
    }

    /// Lets the recovery resume with the part of the log that can be read.
    pub(in crate::persist) fn discard_rest_of_log(&self) {
        let was_unreadable = self.log.unreadable.lock().take().is_some();
        self.log.is_rest_discarded.fetch_or(was_unreadable, Relaxed);
    }

    /// Loads all partitions, as of the end of the log.
    pub(in crate::persist) fn recover_with_log(&self, metadata: &Metadata, manifest: &Manifest) {
        let begun = Instant::now();
        let replicator = self.core.replicator();
        let all: Vec<PartitionId> = (0..metadata.partitions).map(PartitionId).collect();

        let result = self.survey_log(manifest).and_then(|log| {
            for partition in &all {
                replicator.begin_disk_recovery(*partition);
            }
            self.load_with_log(metadata, manifest, &log, &all).map(|is_loaded| is_loaded.then_some(log.end))
        });

        match &result {
            Ok(Some(end)) => {
                let size = format_size(end - manifest.start);
                tracing::info!("read the files and {size} of the write log in {} ms", begun.elapsed().as_millis());
            }
            Ok(None) => {}
            Err(error) => {
                self.counts.errors.fetch_add(1, Relaxed);
                tracing::error!(
                    "cannot load the saved keys: {error}; no keys are served; restore a backup, or continue with the \
                     intact part: dcache node discard-files"
                );
                *self.log.unreadable.lock() = Some(error.to_string());
            }
        }

        self.publish_sizes();
        for partition in all {
            replicator.end_disk_recovery(partition, matches!(result, Ok(Some(_))));
        }
    }

    fn survey_log(&self, manifest: &Manifest) -> io::Result<IntactLog> {
        // New records must not follow some that exist only in the page cache.
        for segment in self.dir.segments(manifest)? {
            self.dir.forget_cached_segment(segment);
        }

        let mut survey = Survey::default();
        let replicator = self.core.replicator();
        let (end, is_whole) = self.find_end(manifest, |_, batch| replicator.survey_batch(&mut survey, batch))?;

        Ok(IntactLog { survey, end, is_whole })
    }

    /// Passes each intact batch to `survey`, which returns whether it knows all records. Returns the offset of their
    /// end, and whether nothing is missing. Fails if something is, unless the operator has given it up.
    pub(super) fn find_end(
        &self,
        manifest: &Manifest,
        mut survey: impl FnMut(u64, &[u8]) -> bool,
    ) -> io::Result<(u64, bool)> {
        let mut end = manifest.start;

        let read = self.read_log(manifest, u64::MAX, |start, batch| {
            if !survey(start, batch) {
                return Err(io::Error::other("it has a record from a newer release"));
            }
            end = start + batch.len() as u64;
            Ok(())
        });

        let location = self.dir.location().display();
        let read = read.map_err(|error| io::Error::other(format!("the write log in {location}: {error}")));

        match read.and_then(|()| self.dir.check_files(manifest)).and_then(|()| self.check_offsets(manifest, end)) {
            Ok(()) => Ok((end, true)),
            Err(error) if self.log.is_rest_discarded.load(Relaxed) => {
                tracing::warn!("continuing with the intact files and the log up to offset {end}: {error}");
                Ok((end, false))
            }
            Err(error) => Err(error),
        }
    }

    /// Fails if a file is ahead of a log that ends at `end`. A file comes into use only once the log is synced up to it.
    fn check_offsets(&self, manifest: &Manifest, end: u64) -> io::Result<()> {
        let is_ahead = |file: &FileSummary| file.head.chain == Some(manifest.chain) && file.log_offset() > end;
        if !self.dir.files().values().any(is_ahead) {
            return Ok(());
        }

        let location = self.dir.location().display();
        Err(io::Error::other(format!("the write log in {location} ends at offset {end}, before some of the files")))
    }

    /// Calls `visit` with the offset and the records of each batch before `end`. Fails if the log is damaged.
    pub(super) fn read_log(
        &self,
        manifest: &Manifest,
        end: u64,
        mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        if end <= manifest.start {
            return Ok(());
        }

        let segments = self.dir.segments(manifest)?;
        let mut offset = manifest.start;
        let mut is_damaged = false;
        let mut is_torn = false;

        for (index, segment) in segments.iter().enumerate() {
            let mut reader = self.dir.open_segment(*segment)?;

            // A segment that follows a failed write or a restart replaces the torn end of the one before.
            let next = segments.get(index + 1).map_or(u64::MAX, |next| next.start);
            while (segment.start..next.min(end)).contains(&offset)
                && let Some(batch) = reader.read_batch(offset)?
            {
                visit(offset, batch)?;
                offset += batch.len() as u64;
            }

            if offset >= end {
                return Ok(());
            }
            if offset != next
                && let Some(synced) = reader.synced_in_rest()?
            {
                is_damaged |= synced > offset;
                is_torn = true;
            }
        }

        if is_damaged || offset < manifest.synced || (end != u64::MAX && offset < end) {
            return Err(io::Error::other(format!("it is damaged or incomplete at offset {offset}")));
        }
        if is_torn {
            tracing::warn!(
                "the write log is cut off at offset {offset}, where it is incomplete; unless a crash interrupted a write \
                 there, the file was truncated and later writes are lost"
            );
        }
        Ok(())
    }

    /// Returns `false` if a file is unreadable or does not fit in memory, which the directory then reports.
    fn load_with_log(
        &self,
        metadata: &Metadata,
        manifest: &Manifest,
        log: &IntactLog,
        all: &[PartitionId],
    ) -> io::Result<bool> {
        let files = self.dir.files();
        let offsets: Vec<u64> =
            all.iter().map(|number| files.get(number).map_or(0, |file| file.log_offset())).collect();
        let next_offset = offsets.iter().copied().fold(log.end.max(manifest.synced), u64::max);
        self.write_log().resume_at(next_offset);

        let is_complete = manifest.is_live && log.is_whole;
        let checkpoint = manifest.is_live.then_some(manifest.epoch);
        let mut omissions = self.load_files(metadata, &log.survey.renewals, checkpoint.filter(|_| is_complete));
        if !self.dir.unreadable().is_empty() {
            return Ok(false);
        }

        // Damage in the middle of a file shows only now.
        if !self.log.is_rest_discarded.load(Relaxed) {
            self.dir.check_files(manifest)?;
        }

        let replay = Replay { survey: &log.survey, offsets: &offsets, checkpoint, is_complete };
        self.read_log(manifest, log.end, |start, batch| {
            self.counts.bytes_read.fetch_add(batch.len() as u64, Relaxed);
            if omissions != Omissions::NoMemory {
                omissions = omissions.max(self.core.replicator().replay_batch(replay, start, batch));
            }
            Ok(())
        })?;

        if omissions == Omissions::NoMemory {
            self.dir.note_oversized(all[0]);
        }
        self.report_omissions(omissions);
        if omissions == Omissions::NoMemory {
            return Ok(false);
        }

        for database in &manifest.flushed {
            self.core.replicator().clear_loaded(Some(*database), |_| true);
        }

        if (omissions == Omissions::Unverified || !log.is_whole)
            && let Err(error) = self.dir.keep_all()
        {
            tracing::error!("cannot keep the files in {KEPT_DIR}/: {error}");
        }

        let is_intact = omissions == Omissions::None && self.dir.damaged().is_empty() && next_offset == log.end;
        if is_complete && is_intact && manifest.flushed.is_empty() && self.write_log().is_on() {
            self.resume_chain(manifest, log.end);
        }
        Ok(true)
    }

    /// Continues the chain at `end`. If that fails, a checkpoint begins a new one.
    fn resume_chain(&self, manifest: &Manifest, end: u64) {
        // The previous process may have been killed before it synced, and clients are about to see these writes.
        let prepare = |segment: SegmentId| match segment.start < end {
            true if is_broken(Rule::ReplayedSegmentsAreSynced) => Ok(()),
            true => self.dir.sync_segment(segment),
            false => self.dir.remove_segment(segment),
        };
        let prepared = self.dir.segments(manifest).and_then(|segments| segments.into_iter().try_for_each(prepare));

        if let Err(error) = prepared.and_then(|()| self.dir.sync()) {
            return self.report_log_failure(&error);
        }

        self.log.tail.lock().chain = Some(Chain::new(manifest.chain, end));

        // Loading may have left a gap, which has ended the chain again.
        let _ = self.go_live(manifest.chain);
        self.append_to_log();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persist::fixture::{execute, open, serve};
    use crate::persist::recover_standalone;
    use dcache_cluster::metadata::Command;
    use dcache_protocol::{Consistency, Incarnation, Match, NamespaceSpec, NodeId, NodeRecord, Persist};
    use std::path::Path;
    use std::sync::Arc;

    /// Starts process number `count` with the namespaces of `before`, and loads its files.
    fn start(dir: &Path, count: u64, before: &Metadata) -> Arc<Store> {
        let fresh = Metadata::standalone(NodeRecord::new(NodeId(1), Incarnation(count), "n1"));
        let mut metadata = Metadata { nodes: fresh.nodes, table: fresh.table, ..before.clone() };

        let store = open(None, dir, count, &metadata, Persist::Log);
        recover_standalone(&store, &mut metadata, (count > 1).then(|| Incarnation(count - 1)));
        store.core.publish(Arc::new(metadata.clone()), None);
        store.core.maintain(0, 1);
        serve(&store, &metadata, "PING\r\n");
        store
    }

    fn set(metadata: &mut Metadata, name: &str, persist: Persist, consistency: Consistency) {
        let matches = Some(Match::Prefix(name.into()));
        let persist = Some(persist);
        let spec =
            NamespaceSpec { name: name.into(), matches, persist, consistency, ..NamespaceSpec::default_namespace() };

        metadata.apply(&Command::SetNamespace { spec: Box::new(spec) }, 0).expect("the change is valid");
    }

    /// Returns a list that was changed before and after its log was turned on, following a crash before the checkpoint.
    fn list_after_early_crash(consistency: Consistency) -> String {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut metadata = Metadata::standalone(NodeRecord::new(NodeId(1), Incarnation(1), "n1"));
        set(&mut metadata, "other", Persist::Log, Consistency::Eventual);
        set(&mut metadata, "list", Persist::Every(3_600_000), consistency);

        let store = start(dir.path(), 1, &metadata);
        execute(&store, "RPUSH list saved\r\n");
        store.save_now().expect("the keys are saved");
        execute(&store, "RPUSH list unsaved\r\n");

        let mut metadata = Metadata::clone(&store.core.view().metadata);
        set(&mut metadata, "list", Persist::Log, consistency);
        store.core.publish(Arc::new(metadata.clone()), None);
        execute(&store, "RPUSH list logged\r\n");
        store.append_to_log();
        store.sync_log();
        assert!(store.stats().log_pending);

        execute(&start(dir.path(), 2, &metadata), "LRANGE list 0 -1\r\n")
    }

    #[test]
    fn new_log_does_not_vouch_for_old_files() {
        assert_eq!(list_after_early_crash(Consistency::Strong), "*0\r\n");
    }

    #[test]
    fn new_log_does_not_edit_old_values() {
        assert_eq!(list_after_early_crash(Consistency::Eventual), "*1\r\n$5\r\nsaved\r\n");
    }
}
