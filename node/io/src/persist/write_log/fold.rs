//! Folds the write log of a cluster member's previous process into its partition files.
//!
//! ```text
//! survey the log ─► for each partition: copy its file, append its records ─► sync and rename ─► delete the log
//! ```
//!
//! A folded file has every committed write of the logged namespaces, much like one that was written at shutdown. The
//! partitions are then recovered separately, as without a log. Until then they count as unreadable, so that the leader
//! waits for them, without a time limit unless the fold fails. A fold that is interrupted resumes with the files that
//! it has not replaced.

use super::bases::METADATA_RESERVE;
use super::manifest::Manifest;
use crate::persist::Store;
use crate::persist::dir::KEPT_DIR;
use crate::persist::dir::checkpoint::{NewFile, Publication, sync_together};
use crate::persist::file::{FileHead, FileSummary, LogLink};
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::size::format_size;
use dcache_protocol::{Incarnation, PartitionId};
use dcache_replication::write_log::{FileOrigin, StreamSurvey, Tail};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

/// Maximum number of files that are written in one pass over the log.
const FILES_PER_PASS: usize = 256;

/// Size from which a partition's collected records are written.
const CHUNK_BYTES: usize = 64 << 10;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A fold in progress.
struct Fold<'a> {
    store: &'a Store,
    metadata: &'a Metadata,
    manifest: &'a Manifest,
    /// The process that wrote the log.
    writer: Incarnation,
    survey: StreamSurvey,
    /// The offset at which the intact part of the log ends.
    end: u64,
    /// Whether nothing is missing after `end`.
    is_whole: bool,
}

impl Store {
    /// Returns whether the files lack the write log of the previous process.
    pub(in crate::persist) fn awaits_fold(&self) -> bool {
        self.log.awaits_fold.load(Acquire) && self.dir.has_log()
    }

    /// Folds the log if that is due. Returns `false` while the files must be left alone.
    pub(in crate::persist) fn fold_log(&self, metadata: &Metadata) -> bool {
        if !self.awaits_fold() {
            self.log.awaits_fold.store(false, Release);
            return true;
        }

        let manifest = self.dir.manifest().filter(|_| self.locked.is_none());
        let Some((writer, manifest)) = manifest.and_then(|manifest| Some((manifest.member?, manifest))) else {
            return false;
        };

        // LOCK: the shutdown must not write files meanwhile.
        let mut written = self.writing.lock();
        let has_failed = self.unreadable_log().is_some();
        if has_failed && self.monotonic() < written.not_before {
            return false;
        }

        let result = match has_failed && !self.is_log_needed(metadata) {
            true => self.set_log_aside(),
            false => self.fold(metadata, &manifest, writer),
        };

        if let Err(error) = result.and_then(|()| self.drop_log()) {
            if !has_failed && !self.is_ending.load(Relaxed) {
                self.counts.errors.fetch_add(1, Relaxed);
                let hint = match dcache_base::disk::is_full(&error) {
                    true => "free some disk space",
                    false => "to continue with the intact part: dcache node discard-files",
                };
                tracing::error!(
                    "cannot recover the write log: {error}; retrying, unless other nodes have its partitions; {hint}"
                );
            }
            *self.log.unreadable.lock() = Some(error.to_string());
            written.not_before = self.monotonic() + RETRY_INTERVAL;
            return false;
        }

        *self.log.unreadable.lock() = None;
        self.log.awaits_fold.store(false, Release);
        written.retry_soon();
        true
    }

    /// Returns whether any partition of this node is not served.
    fn is_log_needed(&self, metadata: &Metadata) -> bool {
        let registry = metadata.registry();
        let mut own = metadata.table.iter().filter(|config| config.replicas.contains(&self.core.config().id));

        own.any(|config| config.primary.is_none_or(|primary| !registry.is_alive(primary)))
    }

    fn set_log_aside(&self) -> io::Result<()> {
        tracing::warn!("other nodes serve the partitions of the write log, which is preserved in {KEPT_DIR}/");
        self.dir.keep_all()
    }

    /// Deletes the log of a cluster member. Its files stay.
    pub(in crate::persist) fn drop_log(&self) -> io::Result<()> {
        self.void_manifest()?;
        self.dir.settle()
    }

    /// Makes a restart ignore the log of a cluster member. Unlike a missing manifest, this is not taken for damage.
    pub(in crate::persist) fn void_manifest(&self) -> io::Result<()> {
        let epoch = self.dir.epoch();
        let Some(member) = self.dir.manifest().and_then(|manifest| manifest.member) else { return Ok(()) };

        self.dir.write_manifest(epoch, &Manifest { member: Some(member), ..Manifest::default() })
    }

    fn fold(&self, metadata: &Metadata, manifest: &Manifest, writer: Incarnation) -> io::Result<()> {
        let begun = Instant::now();
        if let Some(why) = self.dir.unreadable().into_values().next() {
            return Err(io::Error::other(why));
        }

        let mut survey = StreamSurvey::new(metadata.partitions);
        let (end, is_whole) =
            self.find_end(manifest, |start, batch| self.core.replicator().survey_streams(&mut survey, start, batch))?;

        let fold = Fold { store: self, metadata, manifest, writer, survey, end, is_whole };
        let mut tails = fold.tails();

        // The records of a damaged or missing file would be lost permanently.
        if (!is_whole || !self.dir.damaged().is_empty())
            && let Err(error) = self.dir.keep_all()
        {
            tracing::error!("cannot keep the files in {KEPT_DIR}/: {error}");
        }

        while !tails.is_empty() {
            let count = fold.files_that_fit(&tails)?;
            let rest = tails.keys().nth(count).copied().map(|first| tails.split_off(&first));

            if let Err(error) = fold.write_files(std::mem::replace(&mut tails, rest.unwrap_or_default())) {
                // The unfinished files may have filled the disk. The next attempt reports a failure to remove them.
                let _ = self.dir.settle();
                return Err(error);
            }
        }

        let size = format_size(end - manifest.start);
        tracing::info!("added {size} of the write log to the files in {} ms", begun.elapsed().as_millis());
        Ok(())
    }
}

impl Fold<'_> {
    /// Returns the streams that continue the files of this node's partitions.
    fn tails(&self) -> BTreeMap<PartitionId, Tail> {
        let files = self.store.dir.files();
        let damaged = self.store.dir.damaged();
        let mut tails = BTreeMap::new();

        for (partition, config) in (0..).map(PartitionId).zip(self.metadata.table.iter()) {
            let origin = self.origin_of(files.get(&partition));
            let Some(tail) = origin.and_then(|origin| self.survey.tail(partition, origin)) else { continue };

            // The damaged file may be the base of a later stream.
            if tail.is_stopped && damaged.contains(&partition) {
                continue;
            }

            if config.replicas.contains(&self.store.core.config().id) && config.is_in_file_of(tail.generation()) {
                tails.insert(partition, tail);
            }
        }
        tails
    }

    /// Returns how many of the first `tails` the next pass has room for. The old files stay until it ends.
    fn files_that_fit(&self, tails: &BTreeMap<PartitionId, Tail>) -> io::Result<usize> {
        let dir = &self.store.dir;
        let files = dir.files();
        let mut bytes = 0;

        for (count, (partition, tail)) in tails.iter().take(FILES_PER_PASS).enumerate() {
            bytes += files.get(partition).map_or(0, |file| file.bytes) + tail.bytes_max;

            if let Err(error) = dir.require_free_space(bytes, METADATA_RESERVE) {
                return if count == 0 { Err(error) } else { Ok(count) };
            }
        }
        Ok(tails.len().min(FILES_PER_PASS))
    }

    /// Returns the relation of a file to the log, or `None` if the file is newer than all of the log.
    fn origin_of(&self, file: Option<&FileSummary>) -> Option<FileOrigin> {
        let Some(FileSummary { head, .. }) = file else { return Some(FileOrigin::Missing) };

        match &head.log {
            Some(link) if link.chain == Some(self.manifest.chain) => link.save.map(FileOrigin::Saved),
            link if head.written_by == self.writer && (link.is_none() || head.is_final) => None,
            _ => Some(FileOrigin::Earlier),
        }
    }

    fn write_files(&self, mut tails: BTreeMap<PartitionId, Tail>) -> io::Result<()> {
        let store = self.store;
        let known = store.dir.files();

        let mut writers = BTreeMap::new();
        for (partition, tail) in &tails {
            let file = known.get(partition).filter(|_| tail.has_file);
            writers.extend(self.copy_base(*partition, tail, file)?.map(|writer| (*partition, writer)));
        }
        tails.retain(|partition, _| writers.contains_key(partition));

        if tails.values().any(Tail::has_entries) {
            self.append_entries(&mut tails, &mut writers)?;
        }

        let mut files = Vec::new();
        for (mut writer, tail) in writers.into_values().zip(tails.values_mut()) {
            writer.add(&tail.take_chunk())?;
            files.push(writer.finish(tail.position())?);
        }

        if !is_broken(Rule::ReplayedSegmentsAreSynced) {
            sync_together(&files)?;
        }
        files.iter().try_for_each(|file| store.dir.publish(file))
    }

    /// Starts a partition's new file with the contents of its old one. Returns `None` if that turns out to be damaged.
    fn copy_base(
        &self,
        partition: PartitionId,
        tail: &Tail,
        file: Option<&FileSummary>,
    ) -> io::Result<Option<NewFile>> {
        let dir = &self.store.dir;
        if self.store.is_ending.load(Relaxed) {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the node is stopping"));
        }

        let mut writer = dir.create_for(Publication::Single, &self.head_of(partition, tail, file))?;
        if file.is_none() {
            return Ok(Some(writer));
        }

        let mut copied = Ok(());
        let read = dir.read(partition, |_, frame| {
            if copied.is_ok() {
                copied = writer.add(frame);
            }
        });

        match read {
            Err(_) if dir.damaged().contains(&partition) => dir.keep_all().map(|()| None),
            read => read.and(copied).map(|()| Some(writer)),
        }
    }

    fn head_of(&self, partition: PartitionId, tail: &Tail, file: Option<&FileSummary>) -> FileHead {
        let fresh = self.store.head_of(self.metadata, partition, self.manifest.rules, false);
        let head = match file {
            Some(FileSummary { head, .. }) => FileHead { partitions: fresh.partitions, ..head.clone() },
            None => {
                FileHead { written_by: self.writer, logical_time: tail.logical_time(), copy_of: None, ..fresh.clone() }
            }
        };

        // The previous process may have crashed before the cluster learned that it had recovered the file.
        let mut link = head.log.clone().unwrap_or_default();
        link.complete_for.retain(|_| tail.is_adopted());
        link.complete_for.push(self.writer);

        let config = &self.metadata.table[partition.index()];
        let node = self.store.core.config().id;
        let is_listed = |incarnation| config.up_to_date().any(|member| *member == Member { node, incarnation });
        link.complete_for.retain(|it| self.is_whole && (is_listed(*it) || is_broken(Rule::LogsOfInSyncNodesDecide)));

        let link = LogLink { chain: Some(self.manifest.chain), save: None, epoch: self.manifest.epoch, ..link };
        FileHead { generation: tail.generation(), written_unix_ms: fresh.written_unix_ms, log: Some(link), ..head }
    }

    fn append_entries(
        &self,
        tails: &mut BTreeMap<PartitionId, Tail>,
        writers: &mut BTreeMap<PartitionId, NewFile>,
    ) -> io::Result<()> {
        let mut unchecked_bytes = 0;

        self.store.read_log(self.manifest, self.end, |start, batch| {
            self.store.counts.bytes_read.fetch_add(batch.len() as u64, Relaxed);
            self.survey.collect(self.metadata, self.manifest.epoch, start, batch, tails);

            unchecked_bytes += batch.len();
            if unchecked_bytes < CHUNK_BYTES {
                return Ok(());
            }

            unchecked_bytes = 0;
            for (writer, tail) in writers.values_mut().zip(tails.values_mut()) {
                if tail.collected_bytes() >= CHUNK_BYTES {
                    writer.add(&tail.take_chunk())?;
                }
            }
            Ok(())
        })
    }
}
