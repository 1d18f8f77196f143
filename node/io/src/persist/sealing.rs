//! The first step of a recovery: checks the write logs of earlier processes, and seals the latest.
//!
//! Sealing reads the log once, to find each partition's records. It changes only the manifest, so the files and the log
//! are then as good as files that were written at the log's end. Until then all partitions count as unreadable, so that
//! the leader waits for them, without a time limit unless the sealing fails.

use super::Store;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::size::format_size;
use dcache_protocol::{Incarnation, PartitionId};
use dcache_replication::write_log::{Survey, Surveyed};
use dcache_storage::manifest::{Chain, Entry, Manifest, SealedChain};
use dcache_storage::{ALL_SLOTS, KEPT_DIR};
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The state of the sealing.
#[derive(Debug, Default)]
pub(super) struct Sealing {
    is_due: AtomicBool,
    /// The reason why the last attempt has failed.
    failure: Mutex<Option<String>>,
    /// Whether the operator has given up what cannot be read.
    is_loss_accepted: AtomicBool,
}

/// The part of a chain that can be replayed.
#[derive(Clone, Copy)]
struct IntactPart {
    end: u64,
    /// Whether no acknowledged write is missing after `end`.
    is_whole: bool,
}

impl Sealing {
    pub fn new(manifest: &Manifest) -> Sealing {
        Sealing { is_due: AtomicBool::new(needs_check(manifest)), ..Sealing::default() }
    }

    /// Returns the reason why the write log cannot be replayed, if so.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Lets the recovery resume with the files and the part of the log that can be read.
    pub fn accept_loss(&self) {
        let has_failed = self.failure.lock().take().is_some();
        self.is_loss_accepted.fetch_or(has_failed, Relaxed);
    }

    pub fn is_loss_accepted(&self) -> bool {
        self.is_loss_accepted.load(Relaxed)
    }

    /// Has the files checked again, because one has turned out to be damaged.
    pub fn repeat(&self) {
        self.is_due.store(true, Release);
    }
}

impl Store {
    /// Returns whether the saved state of an earlier process has yet to be checked and sealed.
    pub(super) fn awaits_seal(&self) -> bool {
        self.sealing.is_due.load(Acquire) && self.dir.manifest(needs_check)
    }

    /// Seals the log if that is due. Returns `false` while the files must be left alone.
    pub(super) fn seal_log(&self, metadata: &Metadata) -> bool {
        if !self.awaits_seal() {
            self.sealing.is_due.store(false, Release);
            *self.sealing.failure.lock() = None;
            return true;
        }
        if self.locked.is_some() {
            return false;
        }

        // LOCK: the shutdown must not write files meanwhile.
        let mut written = self.writing.lock();
        let has_failed = self.sealing.failure().is_some();
        if has_failed && self.monotonic() < written.not_before {
            return false;
        }

        let result = match has_failed && !self.is_log_needed(metadata) {
            true => self.set_log_aside(),
            false => self.link_earlier_log(metadata).and_then(|()| self.seal(metadata)),
        };

        let failure = result.err().map(|error| error.to_string());
        if let Some(why) = failure.as_ref().filter(|_| !has_failed) {
            self.counts.errors.fetch_add(1, Relaxed);
            tracing::error!(
                "cannot load the saved keys: {why}; retrying, unless other nodes have them; restore a backup, or continue \
                 with the intact part: dcache node discard-files"
            );
        }

        let is_sealed = failure.is_none();
        written.not_before = if is_sealed { Duration::ZERO } else { self.monotonic() + RETRY_INTERVAL };
        *self.sealing.failure.lock() = failure;
        self.sealing.is_due.store(!is_sealed, Release);
        is_sealed
    }

    /// Returns whether any partition of this node is not served.
    fn is_log_needed(&self, metadata: &Metadata) -> bool {
        let registry = metadata.registry();
        let mut own = metadata.table.iter().filter(|config| config.replicas.contains(&self.core.config().id));

        !metadata.is_formed() || own.any(|config| config.primary.is_none_or(|primary| !registry.is_alive(primary)))
    }

    fn set_log_aside(&self) -> io::Result<()> {
        tracing::warn!("other nodes serve the partitions of the write log, which is preserved in {KEPT_DIR}/");
        self.dir.keep()?;

        self.dir.update(|manifest, _| {
            manifest.entries.retain(|entry| entry.tails.is_empty());
            manifest.migration.lacks_links = false;
            manifest.set_log(None);
        });
        Ok(())
    }

    fn seal(&self, metadata: &Metadata) -> io::Result<()> {
        let begun = Instant::now();
        let manifest = self.dir.manifest(Manifest::clone);
        let entries = manifest.entries.by_partition(metadata.partitions).unwrap_or_default();
        let partitions = || (0..metadata.partitions).map(PartitionId);

        let damage = entries.values().find_map(Entry::damage);
        let has_all_files = match damage.filter(|_| !metadata.is_formed()) {
            Some(why) => self.tolerate(io::Error::other(why)).map(|()| false)?,
            None => true,
        };

        let mut broken = Vec::new();
        for SealedChain { chain, .. } in &manifest.sealed {
            let intact = self.survey(chain, chain.synced, &mut Survey::new(partitions().map(|_| None)))?;
            broken.extend((!intact.is_whole).then_some((chain.id, intact.end)));
        }

        let mut survey = Survey::new(partitions().map(|partition| entries.get(&partition)?.link));
        let current =
            manifest.log.as_ref().map(|chain| self.survey_current(chain, &manifest, &mut survey)).transpose()?;
        let (surveyed, open) = survey.finish();

        // The records that cannot be replayed would be lost permanently.
        let is_whole = has_all_files && broken.is_empty() && current.is_none_or(|intact| intact.is_whole);
        if (!is_whole || damage.is_some())
            && let Err(error) = self.dir.keep()
        {
            tracing::error!("cannot keep the files in {KEPT_DIR}/: {error}");
        }

        self.dir.update(|manifest, _| {
            for (id, end) in broken {
                cut_chain(manifest, id, end);
            }

            if let Some((chain, intact)) = manifest.log.take().zip(current) {
                for (partition, surveyed) in surveyed {
                    let is_listed =
                        |incarnation| intact.is_whole && self.is_listed(metadata, partition, &chain, incarnation);

                    for entry in manifest.entries.values_in(partition.slots(metadata.partitions)) {
                        extend_entry(entry, &chain, surveyed.clone(), is_listed);
                    }
                }
                manifest.sealed.push(SealedChain { chain: Chain { synced: intact.end, ..chain }, open });
            }

            // The partitions of a standalone node are complete together or not at all.
            if !is_whole && !metadata.is_formed() {
                for entry in manifest.entries.values_in(ALL_SLOTS) {
                    entry.mark_incomplete();
                }
            }
        });

        if let Some((chain, intact)) = manifest.log.zip(current) {
            let size = format_size(intact.end - chain.start);
            tracing::info!("checked {size} of the write log in {} ms", begun.elapsed().as_millis());
        }
        Ok(())
    }

    /// Surveys the chain of the previous process, and makes it durable.
    fn survey_current(&self, chain: &Chain, manifest: &Manifest, survey: &mut Survey) -> io::Result<IntactPart> {
        // Clients are about to see these writes, so none may exist only in the page cache.
        self.dir.forget_cached(chain)?;
        if !is_broken(Rule::ReplayedSegmentsAreSynced) {
            let failed = |error| io::Error::other(format!("the write log in {}: {error}", self.dir.path().display()));
            self.dir.sync_chain(chain).or_else(|error| self.tolerate(failed(error)))?;
        }

        let intact = self.survey(chain, u64::MAX, survey)?;
        if manifest.entries.values().filter_map(|entry| entry.link).all(|link| link.from <= intact.end) {
            return Ok(intact);
        }

        let path = self.dir.path().display();
        let why = format!("the write log in {path} ends at offset {}, before some of the files", intact.end);
        self.tolerate(io::Error::other(why)).map(|()| IntactPart { is_whole: false, ..intact })
    }

    /// Adds the intact batches of `chain` before the offset `limit` to `survey`.
    fn survey(&self, chain: &Chain, limit: u64, survey: &mut Survey) -> io::Result<IntactPart> {
        let mut end = chain.start;

        let read = self.dir.read_chain(chain, limit, |start, batch| {
            if !self.core.replicator().survey_batch(survey, start, batch) {
                return Err(io::Error::other("it has a record from a newer release"));
            }
            end = start + batch.len() as u64;
            Ok(())
        });

        let is_whole = read.is_ok();
        if let Err(error) = read {
            self.tolerate(io::Error::other(format!("the write log in {}: {error}", self.dir.path().display())))?;
        }
        Ok(IntactPart { end, is_whole })
    }

    /// Returns `error`, unless the operator has accepted the loss.
    pub(super) fn tolerate(&self, error: io::Error) -> io::Result<()> {
        if !self.sealing.is_loss_accepted() {
            return Err(error);
        }

        tracing::warn!("continuing with the intact part of the saved keys: {error}");
        Ok(())
    }

    /// Returns whether this node's process `incarnation` has every committed write of a partition.
    fn is_listed(&self, metadata: &Metadata, partition: PartitionId, chain: &Chain, incarnation: Incarnation) -> bool {
        if !chain.is_of_member {
            return chain.is_live && incarnation == chain.writer;
        }

        let member = Member { node: self.core.config().id, incarnation };
        metadata.table[partition.index()].up_to_date().any(|it| *it == member)
            || is_broken(Rule::LogsOfInSyncNodesDecide)
    }
}

fn needs_check(manifest: &Manifest) -> bool {
    manifest.has_log() || manifest.is_one_state()
}

/// Replaces the link of `entry` with its records in `chain`.
fn extend_entry(entry: &mut Entry, chain: &Chain, surveyed: Surveyed, is_listed: impl Fn(Incarnation) -> bool) {
    let Some(link) = entry.link.take() else { return };

    entry.tails.extend(surveyed.tail.map(|tail| (chain.id, tail)));
    entry.position = surveyed.position;

    let log = entry.head.log.get_or_insert_default();
    log.chain = chain.is_of_member.then_some(chain.id);

    // The writer may have crashed before the cluster learned that it had recovered the state.
    log.complete_for.retain(|_| link.is_adopted);
    if log.complete_for.is_empty() {
        log.epoch = chain.epoch;
    }

    log.complete_for.push(chain.writer);
    log.complete_for.retain(|incarnation| is_listed(*incarnation));
}

/// Ends the sealed chain `id` at the offset `end`. The records that follow a lost part are given up too.
fn cut_chain(manifest: &mut Manifest, id: u64, end: u64) {
    for sealed in manifest.sealed.iter_mut().filter(|sealed| sealed.chain.id == id) {
        sealed.chain.synced = end;
    }

    for entry in manifest.entries.values_in(ALL_SLOTS) {
        if let Some(index) = entry.tails.iter().position(|(chain, tail)| *chain == id && tail.to > end) {
            entry.cut_tails(index + 1);
        }
    }
}
