//! Loads saved states after a restart, both for partitions without a primary and for this node's replicas.
//!
//! ```text
//! seal the log (`sealing.rs`) ─► load the files, in parallel ─► replay their tails ─► link them to the new log ─► serve
//! ```
//!
//! A cluster member loads the partitions for which the leader has chosen it. A standalone node loads all of its own, and
//! serves the parts of one state together or not at all.

mod omissions;
mod replicas;

use super::Store;
use super::report::describe;
use dcache_cluster::failover::DiskRecovery;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::{Epoch, PartitionId, SlotRange};
use dcache_replication::SavedAs;
use dcache_replication::saving::Omissions;
use dcache_replication::write_log::{Renewals, Replay, Wanted};
use dcache_storage::manifest::{Entry, Fault, Manifest};
use dcache_storage::segment::SegmentId;
use parking_lot::Mutex;
use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// The recovery of one partition.
struct Load {
    partition: PartitionId,
    entry: Entry,
    /// Whether the state has every acknowledged write.
    is_complete: bool,
    /// The epoch since which it has every acknowledged write of the logged namespaces, if it is not complete otherwise.
    complete_log: Option<Epoch>,
}

/// The keys that were left out of each partition that has been read to its end.
type Outcomes = BTreeMap<PartitionId, Omissions>;

impl Load {
    fn state(&self) -> (PartitionId, &Entry) {
        (self.partition, &self.entry)
    }

    fn saved_as<'a>(&'a self, is_renewed: &'a dyn Fn(u64) -> bool) -> SavedAs<'a> {
        let head = &self.entry.head;

        SavedAs {
            logical_time: head.logical_time,
            is_complete: self.is_complete,
            complete_log: self.complete_log,
            is_of_earlier_release: head.level < SAFE_DEFAULTS,
            unlogged: head.log.as_ref().map_or(&[], |log| &log.unlogged),
            is_renewed,
        }
    }

    /// Returns whether a new log could continue the state, if loading leaves nothing out.
    fn is_continuable(&self, metadata: &Metadata) -> bool {
        let has_same_keys = self.complete_log.is_none_or(|epoch| metadata.log_history.latest() <= epoch);

        has_same_keys && self.entry.flushed.is_empty() && self.entry.fault.is_none()
    }
}

impl Store {
    /// Loads the partitions that this node must recover from disk.
    pub(super) fn read_due(&self, metadata: &Metadata) {
        let mut due: Vec<(PartitionId, DiskRecovery)> = self.core.replicator().pending_disk_recoveries();
        if !due.is_empty() {
            let unreadable = self.unreadable_partitions(metadata.partitions);
            due.retain(|(partition, _)| !unreadable.contains(partition));
        }

        // A member's log must be able to continue the states.
        let awaits_log = self.write_log().is_of_member() && !self.is_log_live();
        if due.is_empty() || awaits_log || !self.core.replication().has_partitions(metadata.partitions) {
            return;
        }

        let begun = Instant::now();
        let mut entries = self.dir.entries(metadata.partitions);
        let mut loads = Vec::new();

        for (partition, recovery) in due {
            // If a member has lost the state meanwhile, the leader chooses again.
            let entry = entries.remove(&partition).filter(|entry| entry.fault.is_none() || !metadata.is_formed());
            let Some(entry) = entry.or_else(|| (!metadata.is_formed()).then(Entry::default)) else { continue };

            if self.core.replicator().begin_disk_recovery(partition) {
                loads.push(self.plan_load(metadata, partition, entry, recovery));
            }
        }
        if loads.is_empty() {
            return;
        }

        let outcomes = match metadata.is_formed() {
            true => self.recover_member(metadata, &loads),
            false => self.recover_alone(metadata, &loads),
        };

        tracing::info!(partitions = loads.len(), "read from disk in {} ms", begun.elapsed().as_millis());
        self.handle_omissions(metadata, &loads, &outcomes);
        self.publish_sizes();
    }

    fn plan_load(&self, metadata: &Metadata, partition: PartitionId, entry: Entry, recovery: DiskRecovery) -> Load {
        let (is_final, is_logged) = if metadata.is_formed() {
            let me = self.core.config().id;
            let config = &metadata.table[partition.index()];
            let stored = describe(partition, &entry, self.unix_ms());

            let is_only_logged = stored.is_logged_for(me, config) && !stored.is_final_for(me, config);
            (recovery.is_complete && !is_only_logged, recovery.is_complete && is_only_logged)
        } else {
            (entry.is_final(), !entry.logged_by().is_empty())
        };

        let complete_log = entry.head.log.as_ref().filter(|_| is_logged).map(|log| log.epoch);
        Load { partition, entry, is_complete: is_final, complete_log }
    }

    fn recover_member(&self, metadata: &Metadata, loads: &[Load]) -> Outcomes {
        let replicator = self.core.replicator();
        let removals = replicator.unlogged_removals();
        let outcomes = self.load(metadata, loads);

        let is_loaded = |load: &Load| outcomes.get(&load.partition).is_some_and(|it| *it != Omissions::NoMemory);
        let is_complete = |load: &&Load| load.is_complete || load.complete_log.is_some();
        let complete: Vec<&Load> = loads.iter().filter(|load| is_loaded(load)).filter(is_complete).collect();
        let is_ready = !self.write_log().is_of_member() || self.adopt(metadata, &complete).is_ok();

        // A key that is only on disk would come back after the next crash, even if a client has deleted it.
        let has_lost_keys = replicator.unlogged_removals() != removals;
        for load in complete.iter().filter(|load| has_lost_keys || !load.is_continuable(metadata)) {
            replicator.give_up_base(load.partition);
        }

        self.keep_unverified(loads, &outcomes);
        for load in loads {
            replicator.end_disk_recovery(load.partition, is_ready && is_loaded(load));
        }
        outcomes
    }

    /// Links complete states that a member has just loaded to its log, so that they are complete after the next crash too.
    fn adopt(&self, metadata: &Metadata, loads: &[&Load]) -> io::Result<()> {
        let chain = self.live_chain().ok_or(io::ErrorKind::Interrupted)?;
        let adopt = |load: &&Load| {
            Some((load.partition, self.core.replicator().adopt_state(load.partition, load.entry.position)?))
        };
        let bases: Vec<_> = loads.iter().filter_map(adopt).collect();

        self.record_synced(self.flush_chain(chain.id, false)?);
        self.dir.update(|manifest, _| {
            for (partition, base) in bases.iter().filter(|_| !is_broken(Rule::RecoveredFilesAreAdopted)) {
                for entry in manifest.entries.values_in(partition.slots(metadata.partitions)) {
                    entry.link = Some(base.link);
                    entry.was_empty = false;
                }
            }
        });
        self.dir.commit()?;

        self.confirm_bases(bases.into_iter().map(|(_, base)| base).collect());
        Ok(())
    }

    fn recover_alone(&self, metadata: &Metadata, loads: &[Load]) -> Outcomes {
        let is_one_state = self.dir.manifest(Manifest::is_one_state);

        // The chain begins first, so that a key which loading evicts leaves a gap in it.
        let is_continuable = |load: &Load| load.complete_log.is_some() && load.is_continuable(metadata);
        let is_all = loads.len() == usize::from(metadata.partitions);
        let first =
            (self.write_log().is_on() && is_all && loads.iter().all(is_continuable)).then(|| self.begin_chain());

        let outcomes = self.load(metadata, loads);
        let entries = self.dir.entries(metadata.partitions);
        let has_damage = entries.values().any(|entry| entry.damage().is_some());

        // Without a replica to fall back on, the intact part of a corrupt file is served.
        let is_loaded = |load: &Load| match outcomes.get(&load.partition) {
            Some(omissions) => *omissions != Omissions::NoMemory,
            None => entries.get(&load.partition).is_none_or(|entry| entry.unreadable().is_none()),
        };

        let needs_operator = is_one_state && has_damage && !self.sealing.is_loss_accepted();
        if needs_operator {
            self.sealing.repeat();
        }
        let is_blocked = needs_operator || (is_one_state && !loads.iter().all(is_loaded));

        if let Some(first) = first {
            let is_intact = outcomes.len() == loads.len() && outcomes.values().all(|it| *it == Omissions::None);

            // Otherwise a checkpoint begins the log.
            if !is_intact || self.continue_state(metadata, first).is_err() {
                self.abandon_chain();
            }
        }

        self.keep_unverified(loads, &outcomes);
        for load in loads {
            self.core.replicator().end_disk_recovery(load.partition, !is_blocked && is_loaded(load));
        }
        outcomes
    }

    /// Links the state of a standalone node to the chain that begins at `first`, and puts that into effect.
    fn continue_state(&self, metadata: &Metadata, first: SegmentId) -> io::Result<()> {
        let epoch = self.core.view().epoch();
        let rules = self.rules(metadata).map_or(0, |rules| rules.sum);
        let chain = self.new_chain(first, self.flush_chain(first.chain, false)?, rules, epoch);

        self.dir.update(|manifest, _| {
            manifest.set_log(Some(chain));
            manifest.link_all();
        });
        self.dir.commit()?;

        self.write_log().note_checkpoint(epoch);
        self.go_live(first.chain)
    }

    /// Loads the files and then the tails of partitions whose recovery has begun.
    fn load(&self, metadata: &Metadata, loads: &[Load]) -> Outcomes {
        let replicator = self.core.replicator();
        let count = metadata.partitions;

        // Most states have no expired or invalidated keys, and need not be read twice.
        let renewed_in_log = LazyLock::new(|| {
            let mut renewals = Renewals::default();
            let survey = |replay: &Replay<'_>, start, batch: &[u8]| {
                replicator.survey_renewals(&mut renewals, replay, start, batch)
            };

            self.read_tails(count, &Vec::from_iter(loads.iter().map(Load::state)), survey).ok().map(|()| renewals)
        });
        let is_renewed = |hash| renewed_in_log.as_ref().is_none_or(|renewals| renewals.contains(hash));

        let outcomes = Mutex::new(Outcomes::new());
        self.in_parallel(loads, |load| {
            let omissions = self.load_file(count, load, &is_renewed);
            outcomes.lock().extend(omissions.map(|omissions| (load.partition, omissions)));
        });
        let mut outcomes = outcomes.into_inner();

        let is_due = |load: &&Load| !load.entry.tails.is_empty() && outcomes.contains_key(&load.partition);
        let due: Vec<&Load> = loads.iter().filter(is_due).collect();

        let mut states = vec![None; usize::from(count)];
        for load in &due {
            states[load.partition.index()] = Some((load.saved_as(&is_renewed), outcomes[&load.partition]));
        }

        let read =
            self.read_tails(count, &Vec::from_iter(due.iter().copied().map(Load::state)), |replay, start, batch| {
                self.counts.bytes_read.fetch_add(batch.len() as u64, Relaxed);
                replicator.replay_batch(replay, start, batch, &mut states);
            });

        for load in due {
            match (&read, states[load.partition.index()]) {
                (Ok(()), Some((_, omissions))) => _ = outcomes.insert(load.partition, omissions),
                (read, _) => {
                    let fault = read.as_ref().err().map(|error| Fault::UnreadableTail(error.to_string()));
                    self.dir.set_fault(load.partition.slots(count), &load.entry, fault);
                    outcomes.remove(&load.partition);
                }
            }
        }
        outcomes
    }

    /// Loads a partition's file. Returns `None` if it cannot be read to its end.
    fn load_file(&self, count: u16, load: &Load, is_renewed_later: &dyn Fn(u64) -> bool) -> Option<Omissions> {
        let replicator = self.core.replicator();
        let Load { partition, entry, .. } = load;
        let slots = partition.slots(count);

        if entry.file.is_none() || entry.damage().is_some() {
            return Some(Omissions::None);
        }

        let renewed_in_file = LazyCell::new(|| {
            let mut renewals = Renewals::default();
            self.dir
                .read_file(slots, entry, |frame| replicator.survey_chunk(&mut renewals, frame))
                .ok()
                .map(|()| renewals)
        });
        let is_renewed = |hash| {
            (!entry.tails.is_empty() && is_renewed_later(hash))
                || renewed_in_file.as_ref().is_none_or(|it| it.contains(hash))
        };

        let mut omissions = Omissions::None;
        let is_read = self.read_file(slots, entry, |frame| {
            if omissions != Omissions::NoMemory {
                omissions =
                    omissions.max(replicator.load_recovered_chunk(*partition, load.saved_as(&is_renewed), frame));
            }
        });

        self.counts.partitions_read.fetch_add(u64::from(is_read && omissions != Omissions::NoMemory), Relaxed);
        is_read.then_some(omissions)
    }

    /// Calls `show` with each frame of an entry's file. Returns `false` if that fails, which the entry then reports.
    fn read_file(&self, slots: SlotRange, entry: &Entry, mut show: impl FnMut(&[u8])) -> bool {
        let read = self.dir.read_file(slots, entry, |frame| {
            self.counts.bytes_read.fetch_add(frame.len() as u64, Relaxed);
            show(frame);
        });

        if let Err(error) = &read {
            self.counts.errors.fetch_add(1, Relaxed);
            self.dir.note_failure(slots, entry, error);
        }
        read.is_ok()
    }

    /// Calls `visit` with each batch of the sealed chains in which `entries` have tails, oldest first.
    fn read_tails(
        &self,
        count: u16,
        entries: &[(PartitionId, &Entry)],
        mut visit: impl FnMut(&Replay<'_>, u64, &[u8]),
    ) -> io::Result<()> {
        let sealed = self.dir.manifest(|manifest| manifest.sealed.clone());

        for sealed in &sealed {
            let chain = &sealed.chain;
            let mut wanted = vec![None; usize::from(count)];
            for (partition, entry) in entries {
                let tail = entry.tails.iter().find(|(id, _)| *id == chain.id);
                wanted[partition.index()] = tail.map(|(_, tail)| Wanted { tail, flushed: &entry.flushed });
            }

            let end = wanted.iter().flatten().map(|wanted| wanted.tail.to).max().unwrap_or(0).min(chain.synced);
            let replay = Replay { wanted, open: &sealed.open, checkpoint: chain.is_live.then_some(chain.epoch) };

            let read = self.dir.read_chain(chain, end, |start, batch| {
                visit(&replay, start, batch);
                Ok(())
            });

            if let Err(error) = read {
                let why = format!("the write log in {}: {error}", self.dir.path().display());
                self.counts.errors.fetch_add(1, Relaxed);
                tracing::error!("cannot read {why}");
                return Err(io::Error::other(why));
            }
        }
        Ok(())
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
        recover_standalone(&store, &mut metadata);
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
        assert!(store.is_change_pending());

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
