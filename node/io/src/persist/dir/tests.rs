//! Tests of the partition file directory on a real file system.

use super::*;
use crate::persist::last::LastPartition;
use dcache_protocol::{Incarnation, NodeId};
use dcache_replication::effect::{Effect, decode_with_undo, push_to_chunk};
use std::fs;

#[test]
fn disk_reserve_is_capped_at_one_gib() {
    assert_eq!(kept_free(4 << 40), 1 << 30);
    assert_eq!(kept_free(252 << 30), 1 << 30);
    assert_eq!(kept_free(2_000_000_000), 100_000_000);
}

pub(super) fn head(partition: u16) -> FileHead {
    FileHead {
        cluster: NodeId(7),
        partition: PartitionId(partition),
        partitions: 16,
        generation: 1,
        written_by: Incarnation(9),
        written_unix_ms: 1,
        is_final: false,
        logical_time: 1,
        level: 3,
        rules: 5,
        keys: 0,
        chain: None,
        log: None,
        salt: None,
        copy_of: None,
    }
}

fn write(dir: &StoreDir, partition: u16) {
    let mut draft = dir.create(head(partition)).expect("created");
    draft.writer.add(b"frame").expect("written");
    assert!(dir.finish(draft, Position { term: 1, seq: 2 }).expect("renamed"));
}

fn names(dir: &StoreDir) -> Vec<u16> {
    dir.files().keys().map(|partition| partition.0).collect()
}

#[test]
fn reopening_finds_only_complete_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let directory = StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
    assert!(directory.is_empty());
    (1..=4).for_each(|partition| write(&directory, partition));
    let mut half = directory.create(head(5)).expect("created");
    half.writer.add(b"frame").expect("written");
    drop(half);
    let damaged = dir.path().join("store/00004.part");
    let bytes = fs::read(&damaged).expect("there");
    fs::write(&damaged, &bytes[..bytes.len() - 3]).expect("written");
    directory.forget(Some(PartitionId(1)));
    directory.remove_forgotten().expect("removed");
    let last = Last {
        written_by: Incarnation(9),
        written_unix_ms: 1,
        partitions: vec![LastPartition { partition: PartitionId(7), generation: 1, term: 1, seq: 2, is_empty: true }],
        earlier: Vec::new(),
    };
    directory.write_last(&last).expect("written");
    directory.sync().expect("synced");
    let again = StoreDir::open(Arc::new(LocalDisk), dir.path(), |head| head.partition.0 != 2).expect("opened");
    again.load_last().expect("readable");
    assert_eq!(names(&again), [3]);
    let left: usize = fs::read_dir(dir.path().join("store")).expect("there").count();
    assert_eq!(left, 4, "the valid, the foreign and the damaged file, and last.json");
    assert_eq!(again.last(), Some(last));
    again.read(PartitionId(7), |_, _| panic!("an empty partition has no frames")).expect("recorded as empty");
    assert!(again.read(PartitionId(8), |_, _| ()).is_err());
    assert!(dir.path().join("store/00004.bad").exists());
}

#[test]
fn unreadable_file_is_kept_until_readable() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
    write(&open(), 1);
    // Reading a directory fails even for root.
    let (path, aside) = (dir.path().join("store/00001.part"), dir.path().join("aside"));
    fs::rename(&path, &aside).and_then(|()| fs::create_dir(&path)).expect("replaced");
    let directory = open();
    assert!(directory.retry(PartitionId(1)).is_none() && path.exists());
    assert_eq!((directory.unreadable().len(), directory.damaged().len()), (1, 0));
    fs::remove_dir(&path).and_then(|()| fs::rename(&aside, &path)).expect("restored");
    assert!(directory.retry(PartitionId(1)).is_some() && directory.unreadable().is_empty());
    assert_eq!(names(&directory), [1]);
}

#[test]
fn discard_removes_files_and_unfinished_drafts() {
    let dir = tempfile::tempdir().expect("a directory");
    let directory = StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
    write(&directory, 1);
    let drafts = [2, 3].map(|partition| directory.create(head(partition)).expect("created"));
    directory.forget(Some(PartitionId(2)));
    directory.remove_forgotten().expect("removed");
    let [second, third] = drafts;
    assert!(!directory.finish(second, Position::default()).expect("discarded"));
    directory.forget(None);
    directory.remove_forgotten().expect("removed");
    assert!(directory.is_empty() && !directory.finish(third, Position::default()).expect("discarded"));
    write(&directory, 4);
    directory.sweep().expect("swept");
    assert_eq!(fs::read_dir(dir.path()).expect("there").count(), 1);
    assert_eq!(names(&StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened")), [4]);
}

#[test]
fn deferred_removal_spares_a_later_file() {
    for forgotten in [Some(PartitionId(1)), None] {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
        let directory = open();
        write(&directory, 1);
        directory.forget(forgotten);
        assert!(directory.is_empty() && dir.path().join("store/00001.part").exists());
        write(&directory, 1);
        directory.remove_forgotten().expect("removed");
        assert_eq!(names(&open()), [1]);
    }
}

#[test]
fn database_flush_applies_only_to_earlier_drafts() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
    let name_on_disk = || open().path(PartitionId(1));
    let directory = open();
    write(&directory, 1);

    directory.discard(None, 4, Some(3));
    let draft = directory.create(head(1)).expect("created");
    directory.discard(None, 4, Some(5));
    directory.rename_flushed().expect("renamed");
    assert!(dir.path().join("store/00001.flushed-3-5.part").exists());

    assert!(directory.finish(draft, Position::default()).expect("finished"));
    assert!(name_on_disk().ends_with("00001.flushed-5.part"));

    write(&directory, 1);
    assert_eq!(fs::read_dir(dir.path().join("store")).expect("there").count(), 1);
    assert!(name_on_disk().ends_with("00001.part"));
}

#[test]
fn concurrent_sweeps_both_wait_for_the_deletion() {
    let dir = tempfile::tempdir().expect("a directory");
    let directory = StoreDir::open(Arc::new(LocalDisk), dir.path(), |_| true).expect("opened");
    write(&directory, 1);
    for number in 0..500 {
        fs::write(dir.path().join(format!("store/{number}.bad")), "").expect("written");
    }
    directory.forget(None);
    directory.remove_forgotten().expect("renamed");

    let start = std::sync::Barrier::new(2);
    let sweep = || {
        start.wait();
        directory.sweep().expect("swept");
        assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 1);
        assert_eq!(fs::read_dir(dir.path().join("store")).expect("listed").count(), 0);
    };
    std::thread::scope(|scope| {
        scope.spawn(sweep);
        scope.spawn(sweep);
    });
}

fn open(dir: &Path) -> StoreDir {
    StoreDir::open(Arc::new(LocalDisk), dir, |_| true).expect("opened")
}

/// Writes the file of a partition with one key in its first slot, and one in its last.
fn write_two_keys(dir: &StoreDir, partition: u16) {
    let slots = PartitionId(partition).slots(16);
    let mut frame = Vec::new();
    for slot in [slots.first, slots.last] {
        let effect =
            Effect::Set { database: 0, slot: slot.number(), key: b"k", value: b"v", class: None, expires_at_ms: None };
        push_to_chunk((Default::default(), effect), &mut frame);
    }

    let mut draft = dir.create(head(partition)).expect("created");
    draft.writer.add(&frame).expect("written");
    assert!(dir.finish(draft, Position { term: 1, seq: 2 }).expect("renamed"));
}

fn slots_in_file(dir: &StoreDir, partition: u16) -> Vec<u16> {
    let mut slots = Vec::new();
    let collect = |_: &FileHead, frame: &[u8]| {
        slots.extend(decode_with_undo(frame).filter_map(|(_, effect)| Some(effect.place()?.1)));
    };

    dir.read(PartitionId(partition), collect).expect("the file is intact");
    slots
}

#[test]
fn children_load_their_own_keys_from_a_shared_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    write_two_keys(&store, 1);

    store.split(16, 32).expect("the files are linked");
    store.split(32, 64).expect("the files are linked again");

    for store in [store, open(dir.path())] {
        assert_eq!((store.partitions(), names(&store)), (Some(64), vec![4, 5, 6, 7]));
        assert_eq!([4, 5, 6, 7].map(|child| slots_in_file(&store, child)), [vec![1024], vec![], vec![], vec![2047]]);
    }
    assert_eq!(fs::read_dir(dir.path().join("store")).expect("listed").count(), 1, "the older files are deleted");
}

#[test]
fn flushes_around_a_split_reach_the_right_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    for partition in 0..3 {
        write_two_keys(&store, partition);
    }

    // These slots are of a child, but the files still have the old numbers.
    store.discard(Some(PartitionId(0).slots(32)), 16, None);
    store.discard(Some(PartitionId(1).slots(16)), 16, Some(0));
    store.split(16, 32).expect("the files are linked");
    store.discard(Some(PartitionId(4).slots(32)), 16, None);

    store.rename_flushed().expect("renamed");
    store.remove_forgotten().expect("removed");

    let store = open(dir.path());
    assert_eq!(names(&store), [2, 3, 5]);
    assert_eq!([2, 3, 5].map(|child| slots_in_file(&store, child)), [vec![], vec![], vec![3071]]);
}

#[test]
fn interrupted_split_keeps_one_complete_set_of_files() {
    let dir = tempfile::tempdir().expect("a directory");
    write_two_keys(&open(dir.path()), 1);

    let store = dir.path().join("store");
    let link = |subdirectory: &str, name: &str| {
        fs::create_dir_all(store.join(subdirectory)).expect("created");
        fs::hard_link(store.join("00001.part"), store.join(subdirectory).join(name)).expect("linked");
    };

    link("next", "00002.part");
    assert_eq!(names(&open(dir.path())), [1]);
    assert!(!store.join("next").exists());

    link("32", "00002.part");
    link("32", "00003.part");
    assert_eq!(names(&open(dir.path())), [2, 3]);
    assert!(!store.join("00001.part").exists());
}
