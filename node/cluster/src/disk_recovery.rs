//! Disk recovery: decides which node loads a lost partition from disk, or whether the partition restarts empty.
//!
//! ```text
//! lost ─► the leader lists the nodes' files ─► RecoverFromDisk ─► one node loads its file and serves a new generation
//!                    └─► no usable file: the partition restarts empty
//! ```
//!
//! A file is *complete* if its process wrote it after it stopped serving and was in sync until then. Such a file
//! contains every acknowledged write. It stays complete after it has been loaded, and so do its copies, until the
//! partition accepts a write ([`Configuration::clean`]). The final file of a departed member
//! ([`Configuration::departed`]) is complete too, but may lack the last writes of eventual namespaces.
//!
//! Without a complete file, the leader waits for every node that may have one, without a time limit. It then picks the
//! newest file of any node, unless keys are saved only at shutdown: those are never loaded from an older file.
//!
//! A file together with its records in the write log is complete too, as far as the logged namespaces are concerned. Only
//! the primary's has every write of an eventual namespace, so the leader waits for all up-to-date nodes before it chooses.
//!
//! The complete file of a lossy replica lacks keys that may be evicted, and has no log position. It is used only if no
//! other in-sync node turns out to have a better one.
//!
//! A missing or damaged file says nothing about the other nodes' files. Only a recorded flush rules out the files that
//! are older than it. A file that cannot be read at the moment is waited for without a time limit, and so is an absent
//! node if no other node has a file. The operator ends such a wait by discarding the files or forgetting the node.
//!
//! This module is pure: the caller queries the nodes and proposes the command. The file format and loading are
//! implemented elsewhere.

use crate::failover::{Configuration, DiskRecovery, Member, Registry};
use crate::metadata::{Command, Metadata};
use crate::mutant::{Rule, is_broken};
use crate::replication::Position;
use dcache_protocol::level::{RECORDED_FLUSHES, SAFE_DEFAULTS};
use dcache_protocol::{Incarnation, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time to wait for the nodes of a lost partition that may have a better file, but not its only complete one.
pub const RECOVERY_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of partitions in one command.
const MAX_PER_COMMAND: usize = 4096;

/// A description of a partition's file, or of its absence, on a node's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredPartition {
    /// The partition stored in the file.
    pub partition: PartitionId,
    /// The partition's generation when the file was written.
    pub generation: u64,
    /// The term of the last entry in the file.
    pub term: u64,
    /// The sequence number of the last entry in the file.
    pub seq: u64,
    /// The process that wrote the file.
    pub written_by: Incarnation,
    /// Whether the process wrote the file after it had stopped serving.
    pub is_final: bool,
    /// Whether the partition was empty, in which case no file exists.
    #[serde(default)]
    pub is_empty: bool,
    /// The age of the file, in milliseconds.
    pub age_ms: u64,
    /// The state of the file, or the reason for its absence. Every state other than [`FileState::Intact`] comes with
    /// `is_empty` set and `is_final` unset, so that older releases ignore it.
    #[serde(default)]
    pub state: FileState,
    /// Whether a flush of one database caused this record, or has been applied to this file. A leader that ignores the
    /// field treats the flush as one of all databases.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partly_flushed: bool,
    /// The processes of this node for which the file has every committed entry of the logged namespaces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub logged_by: Vec<Incarnation>,
    /// Whether the file is unreadable only until the node has checked its write log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_folding: bool,
    /// The value of [`Configuration::clean`] when the file was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<Member>,
    /// Whether the file is older than level [`SAFE_DEFAULTS`], when a crash returned `stop` to the last shutdown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_of_earlier_release: bool,
}

impl StoredPartition {
    /// Returns whether this file of `node` has every acknowledged write, because it was written at shutdown.
    pub fn is_final_for(&self, node: NodeId, config: &Configuration) -> bool {
        config.up_to_date().any(|member| self.is_final_of(node, *member)) || self.is_clean_for(node, config)
    }

    /// Returns whether this file of `node` has the state that `member` saved at shutdown.
    pub fn has_state_of(&self, node: NodeId, member: Member) -> bool {
        self.is_final_of(node, member) || self.copy_of == Some(member)
    }

    fn is_final_of(&self, node: NodeId, member: Member) -> bool {
        self.is_final && member == Member { node, incarnation: self.written_by }
    }

    /// Returns whether the partition is clean, and this file of `node` has its state.
    fn is_clean_for(&self, node: NodeId, config: &Configuration) -> bool {
        config.clean.is_some_and(|origin| self.has_state_of(node, origin))
    }

    /// Returns whether this file of `node` has every committed write of the logged namespaces.
    pub fn is_logged_for(&self, node: NodeId, config: &Configuration) -> bool {
        let is_own = |member: &Member| member.node == node && self.logged_by.contains(&member.incarnation);
        config.up_to_date().any(is_own) || (is_broken(Rule::LogsOfInSyncNodesDecide) && !self.logged_by.is_empty())
    }
}

/// The state of a partition's file on one node, or the reason for its absence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FileState {
    /// A file that can be loaded, or a partition that was empty at shutdown.
    #[default]
    Intact,
    /// The partition was flushed or found empty at the reported log position. The node has seen no keys in it since.
    Empty,
    /// The partition was flushed or found empty at the reported log position, and has received keys since.
    Refilled,
    /// A file that cannot be read at the moment, for example without its encryption key. Its log position is unknown.
    Unreadable,
    /// A file that is corrupt. Its log position is unknown.
    Damaged,
}

/// The reason why a lost partition restarts empty, or is loaded from a node that was not in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Shortfall {
    /// The partition was flushed or empty after its newest file was written.
    Flushed,
    /// A file is corrupt.
    Damaged,
    /// No in-sync node has a file.
    Missing,
}

/// The leader's decision on how to recover one lost partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryDecision {
    /// The lost partition.
    pub partition: PartitionId,
    /// The configuration version on which the decision is based.
    pub version: u64,
    /// The process that loads the partition, and the age of its file in milliseconds. If `None`, the partition restarts
    /// empty.
    pub from: Option<(DiskRecovery, u64)>,
    /// The reason why no in-sync node's file is used, for the event log. Always `None` below protocol level
    /// [`RECORDED_FLUSHES`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<Shortfall>,
    /// The new value of [`Configuration::clean`]. Always `None` below protocol level [`SAFE_DEFAULTS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clean: Option<Member>,
}

/// The leader's record of when it first saw each partition as lost.
#[derive(Debug, Default)]
pub struct LostSince {
    since: BTreeMap<PartitionId, Duration>,
}

/// Returns the partitions that have no primary and no live in-sync process. They are unavailable until recovered.
pub fn lost(metadata: &Metadata) -> impl Iterator<Item = (PartitionId, &Configuration)> {
    let registry = metadata.registry();
    let numbered = (0..).map(PartitionId).zip(metadata.table.iter());
    numbered.filter(move |(_, config)| config.is_lost(&registry))
}

/// Counts of one process's partitions that are unavailable, usually because they exist only on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unserved {
    /// Number of partitions that this process is loading from its disk.
    pub reading: usize,
    /// Number of partitions waiting for another node, which is loading the partition or may have a newer file.
    pub waiting: usize,
}

impl Unserved {
    /// Counts the unavailable partitions of the process `me`.
    pub fn of(metadata: &Metadata, me: Member) -> Unserved {
        metadata.table.iter().fold(Unserved::default(), |mut unserved, config| {
            let is_reader = config.disk_recovery.is_some_and(|disk_recovery| disk_recovery.member == me);
            // If an earlier process on this node served the partition, its in-memory data is gone.
            let is_lacking = config.holder() == Some(me.node) && config.primary != Some(me);
            unserved.reading += usize::from(is_reader);
            unserved.waiting += usize::from(is_lacking && !is_reader);
            unserved
        })
    }
}

impl LostSince {
    /// Returns the recovery command to propose, if any. The leader calls this while there are lost partitions. `files`
    /// has an entry for each process that responded.
    pub fn step(
        &mut self,
        now: Duration,
        metadata: &Metadata,
        files: &BTreeMap<Member, Vec<StoredPartition>>,
    ) -> Option<Command> {
        let registry = metadata.registry();
        let mut found: BTreeMap<PartitionId, Vec<Found<'_>>> = BTreeMap::new();
        for (member, stored) in files {
            for file in stored {
                found.entry(file.partition).or_default().push((*member, file));
            }
        }

        let lost: Vec<(PartitionId, &Configuration)> = lost(metadata).collect();
        self.since.retain(|number, _| lost.iter().any(|(lost, _)| lost == number));

        let has_flush_records = metadata.level >= RECORDED_FLUSHES && metadata.persists();
        let tracks_writes = metadata.level >= SAFE_DEFAULTS && metadata.has_stop_namespace();
        let modes = Modes {
            has_log: metadata.has_write_log(),
            is_all_logged: metadata.is_all_logged(),
            saves_only_at_stop: metadata.saves_only_at_stop(),
            has_outdated_defaults: metadata.has_outdated_defaults(),
        };

        let mut recoveries = Vec::new();
        for (partition, config) in lost {
            let since = *self.since.entry(partition).or_insert(now);
            let is_over = now.saturating_sub(since) >= RECOVERY_DELAY;
            let found = found.get(&partition).map_or(&[][..], Vec::as_slice);
            let evidence = Evidence { config, registry: &registry, found, responses: files, is_over, modes };
            if let Some((from, shortfall)) = evidence.choose(has_flush_records) {
                let clean = from.filter(|_| tracks_writes).and_then(|(source, _)| evidence.origin_of(source));
                recoveries.push(RecoveryDecision { partition, version: config.version, from, shortfall, clean });
            }
        }

        recoveries.truncate(MAX_PER_COMMAND);
        (!recoveries.is_empty()).then_some(Command::RecoverFromDisk { recoveries })
    }
}

/// A process, and its report of one partition's file.
type Found<'a> = (Member, &'a StoredPartition);

/// The source of a recovery as in [`RecoveryDecision::from`], and the reason to report.
type Choice = (Option<(DiskRecovery, u64)>, Option<Shortfall>);

/// A summary of the namespaces' persistence modes. [`Metadata`] has a method for each field.
#[derive(Clone, Copy)]
struct Modes {
    has_log: bool,
    is_all_logged: bool,
    saves_only_at_stop: bool,
    has_outdated_defaults: bool,
}

/// Everything that the leader knows about one lost partition.
struct Evidence<'a> {
    config: &'a Configuration,
    registry: &'a Registry,
    found: &'a [Found<'a>],
    responses: &'a BTreeMap<Member, Vec<StoredPartition>>,
    /// Whether the partition has been lost for at least [`RECOVERY_DELAY`].
    is_over: bool,
    modes: Modes,
}

impl Evidence<'_> {
    /// Chooses how to recover the partition. Returns `None` if it is too early to decide or recovery is already in
    /// progress.
    fn choose(&self, has_flush_records: bool) -> Option<Choice> {
        debug_assert!(self.config.is_lost(self.registry), "only a lost partition is recovered from disk");

        let usable: Vec<Found<'_>> = self.found.iter().copied().filter(|found| self.is_usable(*found)).collect();
        if let Some(reader) = self.config.disk_recovery.filter(|reader| self.registry.is_alive(reader.member)) {
            // A node that fails to read its file stops listing it as intact, and another source is chosen.
            if !self.responses.contains_key(&reader.member) || usable.iter().any(|(from, _)| *from == reader.member) {
                return None;
            }
        }

        // Pick the newest complete file: in an eventual namespace, even an in-sync replica may lack the last writes.
        // A primary that restarts first departs, although its file may be the newest.
        let rank = |(member, file): &&Found<'_>| {
            let is_final = file.is_final_for(member.node, self.config);
            (file.term, file.seq, is_final, !file.is_empty, self.was_in_sync(member.node))
        };
        let complete = usable.iter().filter(|found| self.is_complete(**found)).min_by_key(|found| Reverse(rank(found)));
        // A log is complete only for the logged namespaces. Another node may have saved the others at shutdown.
        let has_every_key = complete
            .is_some_and(|(member, file)| self.modes.is_all_logged || file.is_final_for(member.node, self.config));
        let complete = complete
            .map(|(member, file)| (Some((DiskRecovery { member: *member, is_complete: true }, file.age_ms)), None));

        let returned = self.config.in_sync.iter().filter(|member| self.has_responded(member.node)).count();
        let may_be_lossy = |file: &StoredPartition| file.seq == 0 && !file.is_empty;
        let is_decisive = |(from, file): &Found<'_>| {
            let is_of_in_sync = self.config.in_sync.iter().any(|member| file.is_final_of(from.node, *member));
            let is_current = is_of_in_sync || file.is_clean_for(from.node, self.config);
            is_current && (!may_be_lossy(file) || returned == self.config.in_sync.len())
        };
        let is_first_enough = is_broken(Rule::AllLogsAreAwaited) || is_broken(Rule::LogsOfInSyncNodesDecide);
        if (usable.iter().any(is_decisive) && !self.modes.has_log) || (is_first_enough && complete.is_some()) {
            return complete;
        }

        let is_slow = |node: &NodeId| self.registry.alive(*node).is_some() && !self.has_responded(*node);
        let is_absent = |member: &Member| !self.has_responded(member.node);
        let is_early = self.config.up_to_date().any(is_absent) || self.config.replicas.iter().any(is_slow);
        let is_up_to_date = |node| self.config.up_to_date().any(|member| member.node == node);
        let is_blocked = self
            .holders_of(FileState::Unreadable)
            .any(|node| is_up_to_date(node) || self.config.may_be_complete_on(node));
        let is_folding = self.found.iter().any(|(member, file)| file.is_folding && is_up_to_date(member.node));
        if self.modes.has_log && self.is_over && has_every_key && !is_folding {
            return complete;
        }
        if (is_early && !self.is_over) || (is_blocked && !is_broken(Rule::UnreadableFilesAreAwaited)) {
            return None;
        }

        let is_awaited = |node: &NodeId| self.config.may_be_complete_on(*node) && !self.has_responded(*node);
        if !has_every_key && self.config.replicas.iter().any(is_awaited) && !is_broken(Rule::CompleteCopiesAreAwaited) {
            return None;
        }

        if complete.is_some() {
            return complete;
        }

        // Until one of them has restarted, the in-sync nodes may only be unreachable and still have all the data in
        // memory.
        if !self.config.replicas.iter().any(|node| self.has_responded(*node)) || (returned == 0 && usable.is_empty()) {
            return None;
        }

        let has_own_file = usable.iter().any(|(member, _)| self.was_in_sync(member.node));
        let is_record = |(_, entry): &Found<'_>| {
            matches!(entry.state, FileState::Empty | FileState::Refilled) && self.config.is_in_file_of(entry.generation)
        };
        let newest = usable.iter().copied().chain(self.found.iter().copied().filter(is_record));
        let rank = |(member, entry): &Found<'_>| {
            // A replica may record a flush just before it receives the log entry, so in-sync nodes win a tie.
            let position = (entry.generation, Position { term: entry.term, seq: entry.seq });
            (position, self.was_in_sync(member.node), entry.state == FileState::Intact, u64::MAX - entry.age_ms)
        };
        let mut newest = newest.max_by_key(rank);

        // A flush of one database spares the older files to which it was applied. Other nodes may have missed it.
        if newest.is_some_and(|(_, entry)| entry.state != FileState::Intact && entry.is_partly_flushed) {
            let spared = usable.iter().filter(|(member, file)| file.is_partly_flushed && is_up_to_date(member.node));
            newest = spared.copied().max_by_key(rank).or(newest);
        }

        let is_missing_flushed = !has_flush_records || is_broken(Rule::MissingFilesAreNotFlushes);
        let newest = newest.filter(|_| !is_missing_flushed || returned == 0 || has_own_file);
        let is_damaged = self.holders_of(FileState::Damaged).next().is_some();
        let lacking = if is_damaged { Shortfall::Damaged } else { Shortfall::Missing };
        if let Some((member, file)) = newest.filter(|(_, entry)| entry.state == FileState::Intact) {
            debug_assert!(self.is_usable((member, file)), "only a usable file is loaded");
            let shortfall = (has_flush_records && returned > 0 && !has_own_file).then_some(lacking);
            return Some((Some((DiskRecovery { member, is_complete: false }, file.age_ms)), shortfall));
        }

        let uses_older_files = !self.modes.saves_only_at_stop;
        let has_unreadable_file = self.holders_of(FileState::Unreadable).next().is_some();
        if uses_older_files && has_unreadable_file && !is_broken(Rule::UnreadableFilesAreAwaited) {
            return None;
        }

        let is_empty =
            newest.is_some_and(|(from, entry)| entry.state == FileState::Empty && self.was_in_sync(from.node));
        let has_all_disks = !uses_older_files || self.config.replicas.iter().all(|node| self.has_responded(*node));
        let may_give_up = has_all_disks || (is_empty && self.is_over) || is_broken(Rule::AllDisksAreAwaited);
        match has_flush_records {
            true => may_give_up.then_some((None, Some(if is_empty { Shortfall::Flushed } else { lacking }))),
            false => Some((None, None)),
        }
    }

    /// Returns the process whose final state `source` is about to load. Returns `None` if the file may lack writes, or
    /// if there are no keys to keep.
    fn origin_of(&self, source: DiskRecovery) -> Option<Member> {
        let node = source.member.node;
        let is_loaded = |(from, file): &&Found<'_>| {
            *from == source.member && self.is_usable((*from, file)) && file.is_final_for(node, self.config)
        };
        let (_, file) = self.found.iter().find(is_loaded).filter(|(_, file)| !file.is_empty)?;

        match file.is_clean_for(node, self.config) {
            true => self.config.clean,
            false => Some(Member { node, incarnation: file.written_by }),
        }
    }

    fn is_complete(&self, (member, file): Found<'_>) -> bool {
        file.is_final_for(member.node, self.config) || file.is_logged_for(member.node, self.config)
    }

    fn is_usable(&self, (member, file): Found<'_>) -> bool {
        let is_of_it = self.config.is_in_file_of(file.generation) && self.config.replicas.contains(&member.node);
        // A record that the partition was empty at shutdown counts only if its writer has every acknowledged write.
        // Otherwise the partition may have received writes later.
        let follows_old_rule = file.is_of_earlier_release && self.modes.has_outdated_defaults;
        let must_be_complete = file.is_empty || (self.modes.saves_only_at_stop && !follows_old_rule);
        let is_loadable = file.state == FileState::Intact && (!must_be_complete || self.is_complete((member, file)));
        is_of_it && is_loadable && self.registry.is_alive(member)
    }

    fn was_in_sync(&self, node: NodeId) -> bool {
        self.config.in_sync.iter().any(|member| member.node == node)
    }

    fn has_responded(&self, node: NodeId) -> bool {
        self.registry.alive(node).is_some_and(|member| self.responses.contains_key(&member))
    }

    /// Returns the nodes of the replica set whose file is in `state`.
    fn holders_of(&self, state: FileState) -> impl Iterator<Item = NodeId> {
        let nodes = self.found.iter().filter(move |(_, file)| file.state == state).map(|(member, _)| member.node);
        nodes.filter(|node| self.config.replicas.contains(node))
    }
}

#[cfg(test)]
mod tests;
