//! Loads partition files after a restart, both for partitions without a primary and for this node's replicas.

use super::Store;
use super::dir::KEPT_DIR;
use super::file::{FileHead, FileSummary};
use super::rules::DiskRules;
use dcache_cluster::disk_recovery::StoredPartition;
use dcache_cluster::failover::DiskRecovery;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_cluster::replication::Position;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::text::counted;
use dcache_protocol::{Epoch, PartitionId};
use dcache_replication::SavedAs;
use dcache_replication::saving::Omissions;
use dcache_replication::write_log::Renewals;
use parking_lot::Mutex;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

impl Store {
    /// Loads the partitions that this node must recover from disk, in parallel.
    pub(super) fn read_due(&self, metadata: &Metadata) {
        let mut due: Vec<(PartitionId, DiskRecovery)> = self.core.replicator().pending_disk_recoveries();
        if !due.is_empty() {
            let unreadable = self.unreadable_partitions();
            due.retain(|(partition, _)| !unreadable.contains(partition));
        }
        if due.is_empty() || !self.core.replication().has_partitions(metadata.partitions) {
            return;
        }

        if !metadata.is_formed() {
            if let Some(manifest) = self.dir.manifest() {
                return self.recover_with_log(metadata, &manifest);
            }

            let complete = self.complete_standalone(metadata);
            for (partition, recovery) in &mut due {
                recovery.is_complete = complete.contains(partition);
            }
        }

        // The log must be able to continue the files.
        let has_log = self.write_log().is_of_member();
        let chain = self.dir.manifest().filter(|_| has_log && self.is_log_live()).map(|manifest| manifest.chain);
        if has_log && chain.is_none() {
            return;
        }

        let files: BTreeMap<_, _> = self.intact().into_iter().map(|file| (file.partition, file)).collect();
        let removals = self.core.replicator().unlogged_removals();
        let loaded = Mutex::new(Vec::new());

        let begun = Instant::now();
        let next = AtomicUsize::new(0);
        let all_omissions = Mutex::new(BTreeSet::new());
        self.in_parallel(due.len(), || {
            while let Some((partition, recovery)) = due.get(next.fetch_add(1, Relaxed)) {
                let file = files.get(partition).filter(|_| recovery.is_complete);
                let Some(omissions) = self.recover(metadata, *partition, file) else { continue };

                all_omissions.lock().insert(omissions);
                if omissions != Omissions::NoMemory {
                    loaded.lock().push((*partition, file));
                }
            }
        });

        let loaded = loaded.into_inner();
        let complete: Vec<&StoredPartition> = loaded.iter().filter_map(|(_, file)| *file).collect();
        let is_ready = chain.is_none_or(|chain| self.adopt_files(chain, &complete, removals).is_ok());
        for (partition, _) in loaded {
            self.core.replicator().end_disk_recovery(partition, is_ready);
        }

        tracing::info!(partitions = due.len(), "read from disk in {} ms", begun.elapsed().as_millis());
        for omissions in all_omissions.into_inner() {
            self.report_omissions(omissions);
        }
    }

    pub(super) fn report_omissions(&self, omissions: Omissions) {
        self.counts.has_omitted_keys.fetch_or(omissions != Omissions::None, Relaxed);

        match omissions {
            Omissions::None => {}
            Omissions::Outdated => tracing::warn!(
                "keys with persist stop were not loaded, because their partitions accepted writes that were never saved"
            ),
            Omissions::Unverified => tracing::warn!(
                "some saved keys may be out of date and were not loaded; their files stay in {} until you delete them or \
                 run FLUSHALL",
                self.data_dir.join(KEPT_DIR).display()
            ),
            Omissions::NoMemory => tracing::error!(
                "saved keys that must not be evicted do not fit in memory; their files are kept, and their partitions \
                 are not served: restart the node with a higher --memory, or maxmemory in redis.conf"
            ),
        }
    }

    /// Loads one partition. If keys are left out, ensures that the next save does not destroy their only copy.
    /// `complete` describes the file, if it has every acknowledged write.
    ///
    /// Unless this returns `None` or [`Omissions::NoMemory`], the caller must end the recovery.
    fn recover(
        &self,
        metadata: &Metadata,
        partition: PartitionId,
        complete: Option<&StoredPartition>,
    ) -> Option<Omissions> {
        let replicator = self.core.replicator();
        if !replicator.begin_disk_recovery(partition) {
            return None;
        }

        let me = self.core.config().id;
        let config = &metadata.table[partition.index()];
        let is_only_logged = complete.is_some_and(|it| it.is_logged_for(me, config) && !it.is_final_for(me, config));
        let is_complete = complete.is_some() && !is_only_logged;
        let complete_log = is_only_logged.then(|| self.dir.log_epoch(partition));

        let Some(omissions) = self.load_file(partition, is_complete, complete_log, &Renewals::default()) else {
            // A standalone node has no replica to fall back on, so it keeps whatever it could read of a corrupt file.
            let is_served = !metadata.is_formed() && !self.dir.unreadable().contains_key(&partition);
            replicator.end_disk_recovery(partition, is_served);
            return None;
        };

        match omissions {
            Omissions::None => {}
            Omissions::Outdated if metadata.saves_only_at_stop() => self.dir.forget(Some(partition)),
            Omissions::Outdated => {}
            Omissions::Unverified => self.keep_copy(partition),
            Omissions::NoMemory => {
                self.dir.note_oversized(partition);
                replicator.end_disk_recovery(partition, false);
            }
        }
        Some(omissions)
    }

    /// Makes complete files that have just been loaded the bases of the log's `chain`, so that they are also complete
    /// after the next crash. `removals` is the count of unlogged removals before they were loaded.
    fn adopt_files(&self, chain: u64, files: &[&StoredPartition], removals: u64) -> io::Result<()> {
        let replicator = self.core.replicator();
        let mut bases = Vec::new();

        for file in files {
            let position = Position { term: file.term, seq: file.seq };
            let Some(base) = replicator.adopt_file(file.partition, file.generation, position) else { continue };
            if file.is_empty {
                replicator.record_empty_base(base);
            }
            bases.push(base);
        }

        if !is_broken(Rule::RecoveredFilesAreAdopted) {
            self.flush_chain(chain, false)?;
        }
        for base in bases {
            replicator.confirm_base(base);
        }

        // A key that is only on disk would come back after the next crash, even if a client has deleted it.
        if replicator.unlogged_removals() != removals {
            for file in files {
                replicator.give_up_base(file.partition);
            }
        }

        // The files have grown by the whole log.
        self.core.saves().request_rewrite();
        Ok(())
    }

    /// Loads all files of a standalone node in parallel, before its log is replayed. The log has the `renewals`.
    pub(super) fn load_files(
        &self,
        metadata: &Metadata,
        renewals: &Renewals,
        complete_log: Option<Epoch>,
    ) -> Omissions {
        let complete = self.complete_standalone(metadata);
        let due: Vec<PartitionId> = self.dir.files().into_keys().collect();
        let next = AtomicUsize::new(0);
        let worst = Mutex::new(Omissions::None);

        self.in_parallel(due.len(), || {
            while let Some(partition) = due.get(next.fetch_add(1, Relaxed)) {
                let loaded = self.load_file(*partition, complete.contains(partition), complete_log, renewals);

                let mut worst = worst.lock();
                *worst = worst.max(loaded.unwrap_or(Omissions::None));
            }
        });
        worst.into_inner()
    }

    /// Loads the file of a partition whose recovery has begun. Returns `None` if it cannot be read to its end.
    fn load_file(
        &self,
        partition: PartitionId,
        is_complete: bool,
        complete_log: Option<Epoch>,
        renewed_later: &Renewals,
    ) -> Option<Omissions> {
        let replicator = self.core.replicator();

        // Most files have no expired or invalidated keys, and need not be read twice.
        let renewed_in_file = LazyCell::new(|| self.renewals_in(partition));
        let is_renewed =
            &|hash| renewed_later.contains(hash) || renewed_in_file.as_ref().is_none_or(|it| it.contains(hash));

        let mut omissions = Omissions::None;
        let read = self.dir.read(partition, |head, frame| {
            self.counts.bytes_read.fetch_add(frame.len() as u64, Relaxed);
            if omissions != Omissions::NoMemory {
                let logical_time = head.logical_time;
                let unlogged = head.log.as_ref().map_or(&[][..], |link| &link.unlogged);
                let is_of_earlier_release = head.level < SAFE_DEFAULTS;
                let saved_as =
                    SavedAs { logical_time, is_complete, complete_log, is_of_earlier_release, unlogged, is_renewed };
                omissions = omissions.max(replicator.load_recovered_chunk(partition, saved_as, frame));
            }
        });

        if let Err(error) = &read {
            self.counts.errors.fetch_add(1, Relaxed);
            tracing::error!("cannot read partition {} from disk: {error}", partition.0);
            return None;
        }

        self.counts.partitions_read.fetch_add(u64::from(omissions != Omissions::NoMemory), Relaxed);
        Some(omissions)
    }

    /// Returns the keys that the partition's file renews, or `None` if it cannot be read.
    fn renewals_in(&self, partition: PartitionId) -> Option<Renewals> {
        let mut renewals = Renewals::default();
        let survey = |_: &FileHead, frame: &[u8]| self.core.replicator().survey_chunk(&mut renewals, frame);

        self.dir.preview(partition, survey).ok()?;
        Some(renewals)
    }

    /// Loads this node's replicas of partitions that other nodes serve, so that only later changes have to be
    /// transferred.
    ///
    /// A replica whose file omits some keys cannot resume from the primary's log, and is compared with the primary
    /// instead.
    pub(super) fn return_due(&self, metadata: &Metadata) {
        let due: Vec<PartitionId> = self.core.replicator().to_return();
        if due.is_empty() {
            return;
        }

        let files = self.dir.files();
        let rules = self.rules(metadata);
        let rules = rules.filter(|rules| !rules.has_off && !rules.has_unlogged);
        let has_all = |known: &&FileSummary| {
            let is_by = |rules: &DiskRules| known.head.rules == rules.sum && (known.head.is_final || !rules.has_stop);
            let is_exact = known.head.any_chain().is_none();
            is_exact && rules.as_ref().is_some_and(is_by) && self.dir.flushed(known.head.partition).is_empty()
        };

        let begun = Instant::now();
        let next = AtomicUsize::new(0);
        let returned = AtomicUsize::new(0);
        self.in_parallel(due.len(), || {
            while let Some(partition) =
                due.get(next.fetch_add(1, Relaxed)).filter(|_| self.core.replicator().may_return_more())
            {
                let known = files.get(partition).filter(|_| {
                    let mut is_of_use = true;
                    let read = self.dir.read(*partition, |head, frame| {
                        is_of_use = is_of_use
                            && self.core.replicator().load_persisted_chunk(*partition, head.logical_time, frame);
                        self.counts.bytes_read.fetch_add(frame.len() as u64, Relaxed);
                    });
                    self.counts.errors.fetch_add(u64::from(read.is_err()), Relaxed);
                    is_of_use && read.is_ok()
                });

                let as_of = known.filter(has_all).map(|known| known.position).filter(|position| position.seq > 0);
                if as_of.is_some() {
                    // The partition now equals its file, so loading it does not count as a change.
                    self.core.replicator().take_changed(*partition);
                }
                self.core.replicator().end_returning(*partition, known.map(|known| known.head.logical_time), as_of);
                returned.fetch_add(usize::from(known.is_some()), Relaxed);
            }
        });

        let returned = returned.into_inner();
        self.counts.partitions_read.fetch_add(returned as u64, Relaxed);
        if returned > 0 {
            tracing::info!("read {} from disk in {} ms", counted(returned, "replica"), begun.elapsed().as_millis());
        }
    }
}
