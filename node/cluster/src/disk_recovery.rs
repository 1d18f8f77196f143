//! Disk recovery: decides which node loads a lost partition from disk, or whether the partition restarts empty.
//!
//! ```text
//! lost ─► the leader lists the nodes' files ─► RecoverFromDisk ─► one node loads its file and serves a new generation
//!                    └─► no usable file: the partition restarts empty
//! ```
//!
//! A file is *complete* if its process wrote it after it stopped serving and was in sync until then. Such a file
//! contains every acknowledged write, so strong namespaces survive. Without a complete file, the leader waits for the
//! nodes that were in sync and then picks the newest file. A flush deletes the files on all in-sync nodes, so if none
//! of them has a file, the files on other nodes are ignored too. A flush goes undetected only if no in-sync node
//! returns in time.
//!
//! This module is pure: the caller queries the nodes and proposes the command. The file format and loading are
//! implemented elsewhere.

use crate::failover::{Configuration, DiskRecovery, Member, Registry};
use crate::metadata::{Command, Metadata};
use crate::replication::Position;
use dcache_protocol::{Incarnation, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum time to wait for the previously in-sync nodes to return.
pub const RECOVERY_DELAY: Duration = Duration::from_secs(60);

/// Maximum number of partitions in one command.
const MAX_PER_COMMAND: usize = 4096;

/// A description of one partition file on a node's disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
}

/// The leader's record of when it first saw each partition as lost.
#[derive(Debug, Default)]
pub struct LostSince {
    since: BTreeMap<PartitionId, Duration>,
}

/// Returns the lost partitions. They remain unavailable until they are recovered.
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
        let mut found: BTreeMap<PartitionId, Vec<(Member, &StoredPartition)>> = BTreeMap::new();
        for (member, stored) in files {
            for file in stored {
                found.entry(file.partition).or_default().push((*member, file));
            }
        }
        let lost: Vec<(PartitionId, &Configuration)> = lost(metadata).collect();
        self.since.retain(|number, _| lost.iter().any(|(lost, _)| lost == number));
        let mut recoveries = Vec::new();
        for (partition, config) in lost {
            let since = *self.since.entry(partition).or_insert(now);
            let is_over = now.saturating_sub(since) >= RECOVERY_DELAY;
            let found = found.get(&partition).map_or(&[][..], Vec::as_slice);
            if let Some(from) = choose(config, &registry, found, files, is_over) {
                recoveries.push(RecoveryDecision { partition, version: config.version, from });
            }
        }
        recoveries.truncate(MAX_PER_COMMAND);
        (!recoveries.is_empty()).then_some(Command::RecoverFromDisk { recoveries })
    }
}

/// Chooses the file from which to recover a lost partition. Returns `Some(None)` to restart it empty, and `None` if it
/// is too early to decide or recovery is already in progress.
fn choose(
    config: &Configuration,
    registry: &Registry,
    found: &[(Member, &StoredPartition)],
    responses: &BTreeMap<Member, Vec<StoredPartition>>,
    is_over: bool,
) -> Option<Option<(DiskRecovery, u64)>> {
    let is_complete = |(member, file): &&(Member, &StoredPartition)| {
        file.is_final && config.in_sync.contains(&Member { node: member.node, incarnation: file.written_by })
    };
    let is_usable = |found: &&(Member, &StoredPartition)| {
        let (member, file) = found;
        let is_of_it = config.is_in_file_of(file.generation) && config.replicas.contains(&member.node);
        // An empty marker counts only if it is complete, because the partition may have received writes later.
        is_of_it && registry.is_alive(*member) && (!file.is_empty || is_complete(found))
    };
    if let Some(disk_recovery) = config.disk_recovery.filter(|disk_recovery| registry.is_alive(disk_recovery.member)) {
        let is_reading = |(member, _): &(Member, &StoredPartition)| *member == disk_recovery.member;
        // A node that fails to read its file stops listing it, and another source is chosen.
        if !responses.contains_key(&disk_recovery.member) || found.iter().filter(is_usable).any(is_reading) {
            return None;
        }
    }
    let usable: Vec<(Member, &StoredPartition)> = found.iter().filter(is_usable).copied().collect();
    if let Some((member, file)) = usable.iter().find(is_complete) {
        return Some(Some((DiskRecovery { member: *member, is_complete: true }, file.age_ms)));
    }
    let was_in_sync = |node: &NodeId| config.in_sync.iter().any(|member| member.node == *node);
    let there = |node: NodeId| registry.alive(node).is_some_and(|member| responses.contains_key(&member));
    let returned = config.in_sync.iter().filter(|member| there(member.node)).count();
    if returned < config.in_sync.len() && !is_over {
        return None;
    }
    // Until an in-sync node has restarted, these nodes may only be unreachable and still have all the data in memory.
    if !config.replicas.iter().any(|node| there(*node)) || returned == 0 && usable.is_empty() {
        return None;
    }
    let is_flushed = returned > 0 && !usable.iter().any(|(member, _)| was_in_sync(&member.node));
    let position = |file: &StoredPartition| (file.generation, Position { term: file.term, seq: file.seq });
    let newest = usable.iter().max_by_key(|(_, file)| (position(file), u64::MAX - file.age_ms));
    let newest = newest.filter(|_| !is_flushed);
    Some(newest.map(|(member, file)| (DiskRecovery { member: *member, is_complete: false }, file.age_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::{cluster, node};
    use dcache_protocol::namespace::DEFAULT;
    use dcache_protocol::persist::Persist;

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
        let metadata = killed(&[1, 2, 3]);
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
        let stored = [(process(&metadata, 2), vec![StoredPartition { generation, ..older[0].clone() }])].into();
        let command = LostSince::default().step(Duration::ZERO, &metadata, &stored);
        let Some(Command::RecoverFromDisk { recoveries }) = command else { panic!("{command:?}") };
        assert!(recoveries[0].from.is_some());
    }
}
