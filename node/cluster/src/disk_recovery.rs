//! Disk recovery: decides which node loads a lost partition from disk, or whether the partition restarts empty.
//!
//! ```text
//! lost ─► the leader lists the nodes' files ─► RecoverFromDisk ─► one node loads its file and serves a new generation
//!                    └─► no usable file: the partition restarts empty
//! ```
//!
//! A file is *complete* if its process wrote it after it stopped serving and was in sync until then. Such a file
//! contains every acknowledged write, so strong namespaces survive. Without a complete file, the leader waits for the
//! nodes that were in sync and then picks the newest file of any node. It prefers the final file of a departed member
//! ([`Configuration::departed`]), which is complete too, but may lack the last writes of eventual namespaces.
//!
//! A file into which a node has folded its write log is complete too, as far as the logged namespaces are concerned. Only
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
use dcache_protocol::level::RECORDED_FLUSHES;
use dcache_protocol::{Incarnation, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time to wait for a lost partition's other nodes before recovering it from a file that may lack writes.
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
    /// Whether the file is unreadable only until the node has added its write log to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_folding: bool,
}

impl StoredPartition {
    /// Returns whether this file of `node` has every acknowledged write, because it was written at shutdown.
    pub fn is_final_for(&self, node: NodeId, config: &Configuration) -> bool {
        self.is_final && config.up_to_date().any(|member| *member == Member { node, incarnation: self.written_by })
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
        let has_log = metadata.has_write_log();
        let mut recoveries = Vec::new();
        for (partition, config) in lost {
            let since = *self.since.entry(partition).or_insert(now);
            let is_over = now.saturating_sub(since) >= RECOVERY_DELAY;
            let found = found.get(&partition).map_or(&[][..], Vec::as_slice);
            let evidence = Evidence { config, registry: &registry, found, responses: files, is_over, has_log };
            if let Some((from, shortfall)) = evidence.choose(has_flush_records) {
                recoveries.push(RecoveryDecision { partition, version: config.version, from, shortfall });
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

/// Everything that the leader knows about one lost partition.
struct Evidence<'a> {
    config: &'a Configuration,
    registry: &'a Registry,
    found: &'a [Found<'a>],
    responses: &'a BTreeMap<Member, Vec<StoredPartition>>,
    /// Whether the partition has been lost for at least [`RECOVERY_DELAY`].
    is_over: bool,
    has_log: bool,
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
        let complete = complete
            .map(|(member, file)| (Some((DiskRecovery { member: *member, is_complete: true }, file.age_ms)), None));

        let returned = self.config.in_sync.iter().filter(|member| self.has_responded(member.node)).count();
        let may_be_lossy = |file: &StoredPartition| file.seq == 0 && !file.is_empty;
        let is_decisive = |found: &Found<'_>| {
            is_final_of(&self.config.in_sync, *found)
                && (!may_be_lossy(found.1) || returned == self.config.in_sync.len())
        };
        let is_first_enough = is_broken(Rule::AllLogsAreAwaited) || is_broken(Rule::LogsOfInSyncNodesDecide);
        if (usable.iter().any(is_decisive) && !self.has_log) || (is_first_enough && complete.is_some()) {
            return complete;
        }

        let is_slow = |node: &NodeId| self.registry.alive(*node).is_some() && !self.has_responded(*node);
        let is_absent = |member: &Member| !self.has_responded(member.node);
        let is_early = self.config.up_to_date().any(is_absent) || self.config.replicas.iter().any(is_slow);
        let is_up_to_date = |node| self.config.up_to_date().any(|member| member.node == node);
        let is_blocked = self.holders_of(FileState::Unreadable).any(is_up_to_date);
        let is_folding = self.found.iter().any(|(member, file)| file.is_folding && is_up_to_date(member.node));
        if self.has_log && self.is_over && complete.is_some() && !is_folding {
            return complete;
        }
        if (is_early && !self.is_over) || (is_blocked && !is_broken(Rule::UnreadableFilesAreAwaited)) {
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

        if self.holders_of(FileState::Unreadable).next().is_some() && !is_broken(Rule::UnreadableFilesAreAwaited) {
            return None;
        }

        let is_empty =
            newest.is_some_and(|(from, entry)| entry.state == FileState::Empty && self.was_in_sync(from.node));
        let has_all_disks = self.config.replicas.iter().all(|node| self.has_responded(*node));
        let may_give_up = has_all_disks || (is_empty && self.is_over) || is_broken(Rule::AllDisksAreAwaited);
        match has_flush_records {
            true => may_give_up.then_some((None, Some(if is_empty { Shortfall::Flushed } else { lacking }))),
            false => Some((None, None)),
        }
    }

    fn is_complete(&self, (member, file): Found<'_>) -> bool {
        file.is_final_for(member.node, self.config) || file.is_logged_for(member.node, self.config)
    }

    fn is_usable(&self, (member, file): Found<'_>) -> bool {
        let is_of_it = self.config.is_in_file_of(file.generation) && self.config.replicas.contains(&member.node);
        // A record that the partition was empty at shutdown counts only if its writer has every acknowledged write.
        // Otherwise the partition may have received writes later.
        let is_loadable = file.state == FileState::Intact && (!file.is_empty || self.is_complete((member, file)));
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

/// Returns whether `file` was written at shutdown by one of `members`.
fn is_final_of(members: &[Member], (from, file): Found<'_>) -> bool {
    file.is_final && members.contains(&Member { node: from.node, incarnation: file.written_by })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};
    use dcache_protocol::namespace::DEFAULT;
    use dcache_protocol::persist::Persist;
    use dcache_protocol::{NamespaceSpec, NodeRecord};

    /// Returns metadata in which all nodes were killed at once. Nodes 1 and 2 were in sync for partition 0, and node 3
    /// was behind. The nodes in `back` have restarted, with their incarnation increased by 10.
    fn killed(back: &[u64]) -> Metadata {
        let mut metadata = cluster(3);
        let mut spec = metadata.namespaces[DEFAULT].clone();
        spec.persist = Some(Persist::Stop);
        metadata.apply(&Command::SetNamespace { spec: Box::new(spec) }, 0).expect("the spec changed");
        let members: Vec<Member> =
            metadata.nodes.values().map(|node| Member { node: node.id, incarnation: node.incarnation }).collect();
        let partition = &mut metadata.table[0];
        partition.replicas = members.iter().map(|member| member.node).collect();
        (partition.primary, partition.in_sync) = (Some(members[0]), members[..2].to_vec());
        metadata.apply(&Command::ExpireAll { members }, 0).expect("the nodes were up");
        for id in back {
            let mut record = node(*id, 0);
            record.incarnation = Incarnation(metadata.nodes[&NodeId(*id)].incarnation.0 + 10);
            metadata.apply(&Command::Register { node: record }, 0).expect("the node restarted");
        }
        metadata
    }

    fn process(metadata: &Metadata, id: u64) -> Member {
        Member { node: NodeId(id), incarnation: metadata.nodes[&NodeId(id)].incarnation }
    }

    /// Builds the nodes' responses. `of` gives each node's file as `(is_final, seq)`, written by its previous process,
    /// or `None` if it has no file.
    fn files(metadata: &Metadata, of: &[(u64, Option<(bool, u64)>)]) -> BTreeMap<Member, Vec<StoredPartition>> {
        let file = |id: u64, (is_final, seq): (bool, u64)| StoredPartition {
            partition: PartitionId(0),
            generation: metadata.table[0].generation,
            term: 1,
            seq,
            written_by: Incarnation(process(metadata, id).incarnation.0 - 10),
            is_final,
            is_empty: false,
            age_ms: 5,
            ..StoredPartition::default()
        };
        of.iter()
            .map(|(id, one)| (process(metadata, *id), one.map(|one| file(*id, one)).into_iter().collect()))
            .collect()
    }

    fn decided(metadata: &Metadata, after: u64, of: &[(u64, Option<(bool, u64)>)]) -> Option<Option<(NodeId, bool)>> {
        let (mut waiting, files) = (LostSince::default(), files(metadata, of));
        waiting.step(Duration::ZERO, metadata, &BTreeMap::new());
        match waiting.step(Duration::from_secs(after), metadata, &files)? {
            Command::RecoverFromDisk { recoveries } => {
                recoveries.into_iter().find(|recovery| recovery.partition == PartitionId(0)).map(|recovery| {
                    recovery.from.map(|(disk_recovery, _)| (disk_recovery.member.node, disk_recovery.is_complete))
                })
            }
            other => panic!("{other:?}"),
        }
    }

    /// Returns the command for partition 0, given each node's entry as `(state, seq)`.
    fn command(metadata: &Metadata, after: u64, of: &[(u64, Option<(FileState, u64)>)]) -> Option<Command> {
        let periodic: Vec<_> = of.iter().map(|(id, entry)| (*id, entry.map(|(_, seq)| (false, seq)))).collect();
        let (mut waiting, mut stored) = (LostSince::default(), files(metadata, &periodic));
        for (entries, (_, entry)) in stored.values_mut().zip(of) {
            if let Some((state, _)) = *entry {
                (entries[0].state, entries[0].is_empty) = (state, state != FileState::Intact);
            }
        }
        waiting.step(Duration::ZERO, metadata, &BTreeMap::new());
        let Command::RecoverFromDisk { mut recoveries } =
            waiting.step(Duration::from_secs(after), metadata, &stored)?
        else {
            return None;
        };
        recoveries.retain(|recovery| recovery.partition == PartitionId(0));
        (!recoveries.is_empty()).then_some(Command::RecoverFromDisk { recoveries })
    }

    /// Returns the node that loads partition 0, `Some(None)` if it restarts empty, or `None` if it waits.
    fn source(metadata: &Metadata, after: u64, of: &[(u64, Option<(FileState, u64)>)]) -> Option<Option<NodeId>> {
        let Command::RecoverFromDisk { recoveries } = command(metadata, after, of)? else { return None };
        Some(recoveries[0].from.map(|(source, _)| source.member.node))
    }

    #[test]
    fn slow_fold_is_awaited_unlike_a_damaged_log() {
        let mut metadata = killed(&[1, 2, 3]);
        let spec = NamespaceSpec { persist: Some(Persist::Log), ..metadata.namespaces[DEFAULT].clone() };
        metadata.apply(&Command::SetNamespace { spec: Box::new(spec) }, 0).expect("the spec changed");

        for is_folding in [true, false] {
            let mut stored = files(&metadata, &[(1, Some((false, 0))), (2, Some((false, 5))), (3, None)]);
            let mut entries = stored.values_mut().flatten();

            let primary = entries.next().expect("node 1 has an entry");
            *primary = StoredPartition { state: FileState::Unreadable, is_folding, ..StoredPartition::default() };
            let replica = entries.next().expect("node 2 has an entry");
            replica.logged_by = vec![replica.written_by];

            let mut waiting = LostSince::default();
            waiting.step(Duration::ZERO, &metadata, &BTreeMap::new());
            let recoveries = match waiting.step(2 * RECOVERY_DELAY, &metadata, &stored) {
                Some(Command::RecoverFromDisk { recoveries }) => recoveries,
                _ => Vec::new(),
            };

            assert_eq!(recoveries.iter().any(|recovery| recovery.partition == PartitionId(0)), !is_folding);
        }
    }

    #[test]
    fn missing_or_damaged_files_do_not_hide_others() {
        let (metadata, intact) = (killed(&[1, 2, 3]), Some((FileState::Intact, 5)));
        for lost in [None, Some((FileState::Damaged, 0))] {
            assert_eq!(source(&metadata, 1, &[(1, lost), (2, lost), (3, intact)]), Some(Some(NodeId(3))));
        }
    }

    #[test]
    fn lossy_file_is_the_last_complete_choice() {
        let (lossy, full) = (Some((true, 0)), Some((true, 5)));
        let from = |node| Some(Some((NodeId(node), true)));

        let one_absent = killed(&[1, 3]);
        assert_eq!(decided(&one_absent, 1, &[(1, lossy), (3, None)]), None);
        assert_eq!(decided(&one_absent, 60, &[(1, lossy), (3, None)]), from(1));

        let all = killed(&[1, 2, 3]);
        assert_eq!(decided(&all, 1, &[(1, lossy), (2, full), (3, None)]), from(2));
        assert_eq!(decided(&all, 1, &[(1, lossy), (2, None), (3, full)]), from(1));
    }

    #[test]
    fn departed_member_is_awaited_and_complete() {
        let departed = |back: &[u64]| {
            let mut metadata = killed(back);
            let partition = &mut metadata.table[0];
            partition.departed = partition.in_sync.split_off(1);
            metadata
        };
        let (periodic, last) = (Some((false, 9)), Some((true, 5)));
        assert_eq!(decided(&departed(&[1, 3]), 1, &[(1, periodic), (3, None)]), None);
        let all = departed(&[1, 2, 3]);
        assert_eq!(decided(&all, 1, &[(1, periodic), (2, last), (3, None)]), Some(Some((NodeId(2), true))));
        assert_eq!(decided(&all, 1, &[(1, last), (2, last), (3, None)]), Some(Some((NodeId(1), true))));

        let later = Some((true, 6));
        assert_eq!(decided(&all, 1, &[(1, last), (2, later), (3, None)]), Some(Some((NodeId(2), true))));
    }

    #[test]
    fn unreadable_file_is_awaited_indefinitely() {
        let metadata = killed(&[1, 2, 3]);
        let (unreadable, intact) = (Some((FileState::Unreadable, 0)), Some((FileState::Intact, 5)));
        assert_eq!(source(&metadata, 9999, &[(1, unreadable), (2, None), (3, intact)]), None);
        assert_eq!(source(&metadata, 9999, &[(1, None), (2, None), (3, unreadable)]), None);
        let behind = [(1, intact), (2, None), (3, unreadable)];
        assert_eq!(source(&metadata, 1, &behind), Some(Some(NodeId(1))), "node 3 was not in sync");
    }

    #[test]
    fn live_node_is_awaited_until_it_responds() {
        let (metadata, of) = (killed(&[1, 2, 3]), [(1, Some((FileState::Intact, 5))), (2, None)]);
        assert_eq!([59, 60].map(|after| source(&metadata, after, &of)), [None, Some(Some(NodeId(1)))]);
    }

    #[test]
    fn empty_restart_waits_for_every_disk() {
        let (some, all) = (killed(&[1, 2]), killed(&[1, 2, 3]));
        assert_eq!(source(&some, 9999, &[(1, None), (2, None)]), None, "node 3 may have a file");
        assert_eq!(source(&some, 9999, &[(1, Some((FileState::Refilled, 5))), (2, None)]), None);
        let empty = [(1, Some((FileState::Empty, 5))), (2, None)];
        assert_eq!([59, 60].map(|after| source(&some, after, &empty)), [None, Some(None)]);
        assert_eq!(source(&all, 1, &[(1, None), (2, None), (3, None)]), Some(None));
    }

    #[test]
    fn events_name_the_cause_of_an_empty_restart() {
        for (entry, expected) in [
            (None, "no node has them on disk"),
            (Some((FileState::Damaged, 0)), "their files are damaged"),
            (Some((FileState::Empty, 5)), "flushed or empty"),
        ] {
            let mut metadata = killed(&[1, 2, 3]);
            let command = command(&metadata, 1, &[(1, entry), (2, None), (3, None)]).expect("all nodes are back");
            metadata.apply(&command, 0).expect("the partition is lost");
            let message = metadata.events.after(0).last().expect("an event").message();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn files_outlive_the_last_in_sync_node() {
        let replace = Command::Register { node: NodeRecord { id: NodeId(9), ..node(2, 7) } };
        for removal in [replace, Command::RemoveNode { node: NodeId(2), loses: true }] {
            let mut metadata = killed(&[1, 3]);
            metadata.table[0].in_sync.retain(|member| member.node == NodeId(2));
            let generation = metadata.table[0].generation;
            metadata.apply(&removal, 0).expect("node 2 is down");
            assert_eq!((metadata.table[0].primary, metadata.table[0].generation), (None, generation));
            metadata.table[0].check().expect("sound");
            let of = [(1, Some((FileState::Intact, 5))), (3, None)];
            assert_eq!(source(&metadata, 60, &of), Some(Some(NodeId(1))));
        }
    }

    #[test]
    fn newest_file_wins_once_in_sync_nodes_return() {
        let (all, some) = (killed(&[1, 2, 3]), killed(&[1, 3]));
        let of = [(1, Some((false, 7))), (2, Some((false, 9))), (3, Some((false, 5)))];
        assert_eq!(decided(&all, 1, &of), Some(Some((NodeId(2), false))));
        assert_eq!(decided(&all, 1, &[of[0], of[1], (3, Some((false, 10)))]), Some(Some((NodeId(3), false))));
        let missing = [(1, Some((false, 7))), (3, None)];
        assert_eq!(decided(&some, 59, &missing), None, "node 2 may have a newer file");
        assert_eq!(decided(&some, 60, &missing), Some(Some((NodeId(1), false))));
    }

    #[test]
    fn partition_is_unserved_until_its_file_is_loaded() {
        let unserved = |metadata: &Metadata, id| {
            let Unserved { reading, waiting } = Unserved::of(metadata, process(metadata, id));
            (reading, waiting)
        };
        let mut metadata = killed(&[1, 2]);
        metadata.table = std::iter::once(metadata.table[0].clone()).collect();
        assert_eq!(
            [1, 2, 3].map(|id| unserved(&metadata, id)),
            [(0, 1), (0, 0), (0, 0)],
            "no reader has been chosen yet"
        );
        let files = files(&metadata, &[(1, Some((false, 7))), (2, Some((false, 9)))]);
        let command = LostSince::default().step(Duration::ZERO, &metadata, &files).expect("all in-sync nodes are back");
        metadata.apply(&command, 0).expect("the partition is lost");
        assert_eq!([1, 2, 3].map(|id| unserved(&metadata, id)), [(0, 1), (1, 0), (0, 0)], "node 2 reads");
        let (reader, version) = (process(&metadata, 2), metadata.table[0].version);
        let changes = vec![(PartitionId(0), version, crate::failover::Change::RecoverFromDisk)];
        metadata.apply(&Command::Change { from: reader, changes }, 0).expect("the file was loaded");
        assert_eq!([1, 2, 3].map(|id| unserved(&metadata, id)), [(0, 0); 3]);
    }

    #[test]
    fn complete_file_is_used_without_waiting() {
        let metadata = killed(&[2, 3]);
        assert_eq!(decided(&metadata, 1, &[(2, Some((true, 3))), (3, None)]), Some(Some((NodeId(2), true))));
        let behind = [(2, None), (3, Some((true, 99)))];
        assert_eq!(decided(&metadata, 1, &behind), None, "node 3 may lack writes");
    }

    #[test]
    fn flushed_data_is_not_recovered() {
        let mut metadata = killed(&[1, 2, 3]);
        for (flushed_at, expected) in [(100, None), (99, None), (98, Some(NodeId(3)))] {
            let of = [(1, Some((FileState::Empty, flushed_at))), (2, None), (3, Some((FileState::Intact, 99)))];
            assert_eq!(source(&metadata, 1, &of), Some(expected), "flushed at {flushed_at}");
        }
        // Nodes of older releases do not record flushes, so a missing file counts as a flush.
        metadata.level = RECORDED_FLUSHES - 1;
        assert_eq!(decided(&metadata, 1, &[(1, None), (2, None), (3, Some((true, 99)))]), Some(None));
        let last = killed(&[3]);
        assert_eq!(decided(&last, 59, &[(3, Some((true, 99)))]), None);
        assert_eq!(decided(&last, 60, &[(3, Some((true, 99)))]), Some(Some((NodeId(3), false))));
    }

    #[test]
    fn empty_marker_counts_only_if_complete() {
        let metadata = killed(&[1, 2]);
        let mut stored = files(&metadata, &[(1, Some((true, 7))), (2, Some((false, 5)))]);
        let empty = stored.get_mut(&process(&metadata, 1)).expect("the node responded");
        empty[0].is_empty = true;
        let decided = |stored: &BTreeMap<Member, Vec<StoredPartition>>| {
            let command = LostSince::default().step(Duration::ZERO, &metadata, stored);
            let Some(Command::RecoverFromDisk { recoveries }) = command else { panic!("{command:?}") };
            recoveries[0].from.map(|(disk_recovery, _)| (disk_recovery.member.node, disk_recovery.is_complete))
        };
        assert_eq!(decided(&stored), Some((NodeId(1), true)));
        stored.get_mut(&process(&metadata, 1)).expect("the node responded")[0].written_by = Incarnation(99);
        assert_eq!(decided(&stored), Some((NodeId(2), false)), "the partition received writes later");
    }

    #[test]
    fn returning_in_sync_node_cancels_disk_recovery() {
        let mut metadata = killed(&[3]);
        let (mut waiting, files) = (LostSince::default(), files(&metadata, &[(3, Some((false, 5)))]));
        waiting.step(Duration::ZERO, &metadata, &BTreeMap::new());
        let command = waiting.step(RECOVERY_DELAY, &metadata, &files).expect("no other node returned");
        metadata.apply(&command, 0).expect("the partition is lost");
        let (reader, cut_off) = (process(&metadata, 3), process(&metadata, 1));
        assert_eq!(metadata.table[0].disk_recovery, Some(DiskRecovery { member: reader, is_complete: false }));
        let mut record = node(1, 0);
        record.incarnation = cut_off.incarnation;
        metadata.apply(&Command::Register { node: record }, 0).expect("the node was down");
        let config = &metadata.table[0];
        assert_eq!((config.primary, config.disk_recovery), (Some(cut_off), None));
        let change = crate::failover::Change::RecoverFromDisk;
        let ended = Command::Change { from: reader, changes: vec![(PartitionId(0), config.version, change)] };
        assert!(metadata.apply(&ended, 0).is_err());
    }

    #[test]
    fn reader_is_replaced_only_if_it_fails() {
        let mut metadata = killed(&[1, 2]);
        let of = [(1, Some((false, 7))), (2, Some((false, 9)))];
        let command = LostSince::default().step(Duration::ZERO, &metadata, &files(&metadata, &of)).expect("decided");
        metadata.apply(&command, 0).expect("the partition is lost");
        assert_eq!(decided(&metadata, 1, &of), None, "node 2 reads");
        assert_eq!(decided(&metadata, 1, &[of[0], (2, None)]), Some(Some((NodeId(1), false))));
        let (reader, version) = (process(&metadata, 2), metadata.table[0].version);
        let generation = metadata.table[0].generation;
        let change = crate::failover::Change::RecoverFromDisk;
        let ended = |from| Command::Change { from, changes: vec![(PartitionId(0), version, change)] };
        assert!(metadata.apply(&ended(process(&metadata, 1)), 0).is_err(), "another node was chosen as the reader");
        metadata.apply(&ended(reader), 0).expect("the file was loaded");
        let config = &metadata.table[0];
        assert_eq!((config.primary, config.generation, config.disk_recovery), (Some(reader), generation + 1, None));
        assert_eq!(config.in_sync, [reader]);
        // The node is killed again before it writes a new file, so the file that it loaded is still usable.
        let older = files(&metadata, &[(2, Some((false, 9)))]).into_values().next().expect("the node responded");
        metadata.apply(&Command::ExpireAll { members: vec![reader] }, 0).expect("the node was up");
        let mut again = node(2, 0);
        again.incarnation = Incarnation(reader.incarnation.0 + 10);
        metadata.apply(&Command::Register { node: again }, 0).expect("the node restarted");
        let file = StoredPartition { generation, ..older[0].clone() };
        let stored = [(process(&metadata, 1), Vec::new()), (process(&metadata, 2), vec![file])].into();
        let command = LostSince::default().step(Duration::ZERO, &metadata, &stored);
        let Some(Command::RecoverFromDisk { recoveries }) = command else { panic!("{command:?}") };
        assert!(recoveries[0].from.is_some());
    }
}
