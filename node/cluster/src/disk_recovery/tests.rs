//! Tests of the leader's choice of a file for a lost partition.

use super::*;
use crate::metadata::tests::{cluster, node};
use dcache_protocol::namespace::DEFAULT;
use dcache_protocol::persist::Persist;
use dcache_protocol::{NamespaceSpec, NodeRecord};

/// Returns metadata in which all nodes were killed at once. Nodes 1 and 2 were in sync for partition 0, and node 3
/// was behind. The nodes in `back` have restarted, with their incarnation increased by 10.
fn killed(back: &[u64]) -> Metadata {
    killed_with(Persist::Every(60_000), back)
}

fn killed_with(persist: Persist, back: &[u64]) -> Metadata {
    let mut metadata = cluster(3);
    let mut spec = metadata.namespaces[DEFAULT].clone();
    spec.persist = Some(persist);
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
    of.iter().map(|(id, one)| (process(metadata, *id), one.map(|one| file(*id, one)).into_iter().collect())).collect()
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
    let Command::RecoverFromDisk { mut recoveries } = waiting.step(Duration::from_secs(after), metadata, &stored)?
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
    let remove = Command::RemoveNode { node: NodeId(2), loses: true };

    // Only the previous level lets a namesake take the place of such a node.
    for (removal, level) in [(replace, SAFE_DEFAULTS - 1), (remove, SAFE_DEFAULTS)] {
        let mut metadata = Metadata { level, ..killed(&[1, 3]) };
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
    assert_eq!(decided(&some, 9999, &missing), None, "node 2 may have a complete file");
}

#[test]
fn partition_is_unserved_until_its_file_is_loaded() {
    let unserved = |metadata: &Metadata, id| {
        let Unserved { reading, waiting } = Unserved::of(metadata, process(metadata, id));
        (reading, waiting)
    };
    let mut metadata = killed(&[1, 2]);
    metadata.table = std::iter::once(metadata.table[0].clone()).collect();
    assert_eq!([1, 2, 3].map(|id| unserved(&metadata, id)), [(0, 1), (0, 0), (0, 0)], "no reader has been chosen yet");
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
    assert_eq!(decided(&last, 9999, &[(3, Some((true, 99)))]), None);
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
    let mut metadata = killed(&[2, 3]);
    let (mut waiting, files) = (LostSince::default(), files(&metadata, &[(2, Some((true, 5))), (3, None)]));
    waiting.step(Duration::ZERO, &metadata, &BTreeMap::new());
    let command = waiting.step(RECOVERY_DELAY, &metadata, &files).expect("node 2 has a complete file");
    metadata.apply(&command, 0).expect("the partition is lost");
    let (reader, cut_off) = (process(&metadata, 2), process(&metadata, 1));
    assert_eq!(metadata.table[0].disk_recovery, Some(DiskRecovery { member: reader, is_complete: true }));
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

#[test]
fn only_the_operator_gives_up_a_complete_copy() {
    for persist in [Persist::Stop, Persist::Every(60_000), Persist::Log] {
        let mut metadata = killed_with(persist, &[2, 3]);
        metadata.table[0].in_sync.truncate(1);
        let stale = [(2, Some((true, 5))), (3, None)];

        assert_eq!(decided(&metadata, 9999, &stale), None, "{persist}");
        let awaited: Vec<NodeId> = metadata.awaited_by(&metadata.table[0]).iter().map(|node| node.id).collect();
        assert_eq!(awaited, [NodeId(1)]);

        metadata.apply(&Command::RemoveNode { node: NodeId(1), loses: true }, 0).expect("node 1 is down");
        let source = (persist != Persist::Stop).then_some((NodeId(2), false));
        assert_eq!(decided(&metadata, 1, &stale), Some(source), "{persist}");
    }
}

#[test]
fn log_does_not_replace_an_absent_final_file() {
    let mut metadata = killed_with(Persist::Log, &[2, 3]);
    let mut stored = files(&metadata, &[(2, Some((false, 5))), (3, None)]);
    for file in stored.values_mut().flatten() {
        file.logged_by = vec![file.written_by];
    }

    let is_recovered = |metadata: &Metadata| {
        let mut waiting = LostSince::default();
        waiting.step(Duration::ZERO, metadata, &BTreeMap::new());

        let Some(Command::RecoverFromDisk { recoveries }) = waiting.step(RECOVERY_DELAY, metadata, &stored) else {
            return false;
        };
        recoveries.iter().any(|recovery| recovery.partition == PartitionId(0))
    };
    assert!(is_recovered(&metadata));

    let other = NamespaceSpec { persist: Some(Persist::Stop), ..NamespaceSpec::default_namespace() };
    metadata.namespaces.insert("other".into(), other);
    assert!(!is_recovered(&metadata));
}

#[test]
fn stop_does_not_wait_for_outdated_disks() {
    let metadata = killed_with(Persist::Stop, &[1, 2]);
    assert_eq!(decided(&metadata, 1, &[(1, Some((false, 7))), (2, None)]), Some(None));
}

#[test]
fn loaded_file_is_complete_until_marked_dirty() {
    use crate::failover::Change;

    for is_written in [false, true] {
        let mut metadata = killed_with(Persist::Stop, &[1, 2, 3]);
        let stored = files(&metadata, &[(1, Some((true, 7))), (2, None), (3, None)]);
        let command = LostSince::default().step(Duration::ZERO, &metadata, &stored).expect("a file is complete");
        metadata.apply(&command, 0).expect("the partition is lost");

        let reader = process(&metadata, 1);
        let version = metadata.table[0].version;
        for change in [Change::RecoverFromDisk].into_iter().chain(is_written.then_some(Change::MarkDirty)) {
            let changes = vec![(PartitionId(0), version, change)];
            metadata.apply(&Command::Change { from: reader, changes }, 0).expect("node 1 has loaded the file");
        }

        let again = NodeRecord { incarnation: Incarnation(reader.incarnation.0 + 10), ..node(1, 0) };
        metadata.apply(&Command::Register { node: again }, 0).expect("the node restarted");
        let stored = stored.into_iter().map(|(member, files)| (process(&metadata, member.node.0), files)).collect();

        let command = LostSince::default().step(Duration::ZERO, &metadata, &stored);
        let Some(Command::RecoverFromDisk { recoveries }) = command else { panic!("{command:?}") };
        assert_eq!(recoveries[0].from.map(|(source, _)| source.is_complete), (!is_written).then_some(true));
    }
}
