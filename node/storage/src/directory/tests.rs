//! Tests of the store on a real file system.

use super::*;
use crate::file::FileHead;
use crate::manifest::copies::FILE_NAMES;
use crate::{KEPT_DIR, STORE_DIR};
use dcache_base::disk::LocalDisk;
use dcache_cluster::replication::Position;
use dcache_engine::Tags;
use dcache_protocol::{Incarnation, NodeId};
use dcache_replication::effect::{Effect, decode_with_undo, push_to_chunk};
use std::fs;

const COUNT: u16 = 16;

pub fn head(partition: u16) -> FileHead {
    let partition = PartitionId(partition);
    FileHead { cluster: NodeId(7), partition, partitions: COUNT, written_by: Incarnation(9), ..FileHead::default() }
}

pub fn open(data_dir: &Path) -> Directory {
    open_as(data_dir, Some(NodeId(7)))
}

fn open_as(data_dir: &Path, cluster: Option<NodeId>) -> Directory {
    let node = if cluster.is_some() { NodeId(1) } else { NodeId(7) };
    Directory::open(Arc::new(LocalDisk), data_dir, Owners { node, cluster, earlier_process: None })
}

fn slots(partition: u16) -> SlotRange {
    PartitionId(partition).slots(COUNT)
}

/// Writes a file with `key` in the first slot of database 0 and in the last slot of database 1.
fn draft(dir: &Directory, partition: u16, key: &str) -> Entry {
    dir.prepare().expect("a manifest");
    let mut draft = dir.create(&head(partition)).expect("created");

    let mut frame = Vec::new();
    for (database, slot) in [(0, slots(partition).first), (1, slots(partition).last)] {
        let effect = Effect::Remove { database, slot: slot.number(), key: key.as_bytes() };
        push_to_chunk((Tags::NONE, effect), &mut frame);
    }
    draft.add(&frame).expect("written");

    let (entry, file) = draft.finish(Position { term: 1, seq: key.as_bytes()[0].into() }).expect("finished");
    dir.sync_files(&[file]).expect("synced");
    entry
}

fn save(dir: &Directory, partition: u16, key: &str) {
    let entry = draft(dir, partition, key);
    dir.update(|manifest, _| manifest.entries.insert(slots(partition), entry));

    dir.commit().expect("committed");
    dir.release_drafts();
    dir.collect_garbage().expect("collected");
}

/// Returns the keys of each of `count` partitions that has an entry, each followed by its database.
fn contents(dir: &Directory, count: u16) -> Vec<String> {
    let describe = |(partition, entry): (PartitionId, Entry)| {
        let mut text = format!("{}:", partition.0);
        let show = |frame: &[u8]| {
            for (database, _, key) in decode_with_undo(frame).filter_map(|(_, effect)| effect.place()) {
                text += &format!(" {}{database}", String::from_utf8_lossy(key));
            }
        };

        match entry.fault {
            None => dir.read_file(partition.slots(count), &entry, show).expect("readable"),
            Some(Fault::Damaged(_)) => text += " damaged",
            Some(_) => text += " unreadable",
        }
        text
    };
    dir.entries(count).into_iter().map(describe).collect()
}

fn files(data_dir: &Path) -> Vec<PathBuf> {
    let mut paths = LocalDisk.list(&data_dir.join(STORE_DIR)).expect("listed");
    paths.retain(|path| name_of(path).ends_with(".part"));
    paths.sort();
    paths
}

#[test]
fn only_committed_files_count() {
    let data = tempfile::tempdir().expect("a directory");
    let dir = open(data.path());
    save(&dir, 1, "a");
    save(&dir, 1, "b");

    let entry = draft(&dir, 1, "c");
    dir.update(|manifest, _| manifest.entries.insert(slots(1), entry));
    dir.release_drafts();
    draft(&dir, 2, "d");
    dir.collect_garbage().expect("collected");
    assert_eq!(files(data.path()).len(), 3);

    let dir = open(data.path());
    dir.collect_garbage().expect("collected");
    assert_eq!(contents(&dir, COUNT), ["1: b0 b1"]);
    assert_eq!(files(data.path()).len(), 1);
}

#[test]
fn either_copy_of_the_manifest_is_enough() {
    for name in FILE_NAMES {
        let data = tempfile::tempdir().expect("a directory");
        let dir = open(data.path());
        save(&dir, 1, "a");
        dir.discard(ALL_SLOTS, Some(0));
        dir.commit().expect("committed");

        let path = dir.path().join(name);
        fs::write(&path, "dcache-manifest 1\ntorn").expect("written");
        let dir = open(data.path());
        assert_eq!(contents(&dir, COUNT), ["1: a1"]);

        dir.commit().expect("repaired");
        assert!(fs::metadata(path).expect("it exists").len() > 100);
    }
}

#[test]
fn files_without_a_manifest_are_never_loaded_or_lost() {
    for cluster in [None, Some(NodeId(7))] {
        let data = tempfile::tempdir().expect("a directory");
        save(&open_as(data.path(), cluster), 1, "a");
        let name = name_of(&files(data.path())[0]).to_owned();
        for name in FILE_NAMES {
            fs::remove_file(data.path().join(STORE_DIR).join(name)).expect("removed");
        }

        let dir = open_as(data.path(), cluster);
        dir.collect_garbage().expect("collected");
        if cluster.is_some() {
            assert_eq!(contents(&dir, COUNT), ["1: damaged"]);
            assert!(data.path().join(KEPT_DIR).join("first").join(name).exists());
        } else {
            assert!(dir.unread().is_some() && dir.prepare().is_err());
            assert_eq!(files(data.path()).len(), 1);
        }
    }
}

#[test]
fn missing_corrupt_and_exchanged_files_are_damage() {
    let [data, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    for partition in 0..4 {
        save(&open(data.path()), partition, "a");
        save(&open(other.path()), partition, "b");
    }

    let paths = files(data.path());
    fs::remove_file(&paths[0]).expect("removed");
    fs::write(&paths[1], "dcache-part").expect("written");
    fs::copy(&files(other.path())[2], &paths[2]).expect("copied");

    for _ in 0..2 {
        assert_eq!(contents(&open(data.path()), COUNT), ["0: damaged", "1: damaged", "2: damaged", "3: a0 a1"]);
    }
}

#[test]
fn unreadable_file_is_kept_until_readable() {
    let data = tempfile::tempdir().expect("a directory");
    save(&open(data.path()), 1, "a");

    let path = files(data.path()).remove(0);
    let aside = data.path().join("aside");
    fs::rename(&path, &aside).expect("renamed");
    std::os::unix::fs::symlink(&path, &path).expect("linked");

    let dir = open(data.path());
    assert_eq!(dir.retry_files(), 0);
    assert_eq!(contents(&dir, COUNT), ["1: unreadable"]);

    fs::rename(&aside, &path).expect("renamed");
    assert_eq!(dir.retry_files(), 1);
    assert_eq!(contents(&dir, COUNT), ["1: a0 a1"]);
}

#[test]
fn flush_reaches_a_manifest_that_becomes_readable() {
    let data = tempfile::tempdir().expect("a directory");
    save(&open(data.path()), 1, "a");

    let paths = FILE_NAMES.map(|name| data.path().join(STORE_DIR).join(name));
    let contents_before = paths.each_ref().map(|path| fs::read(path).expect("readable"));
    for path in &paths {
        fs::remove_file(path).and_then(|()| fs::create_dir(path)).expect("replaced");
    }

    let dir = open(data.path());
    dir.discard(ALL_SLOTS, Some(1));
    assert!(dir.commit().is_err());

    for (path, bytes) in paths.iter().zip(contents_before) {
        fs::remove_dir(path).and_then(|()| fs::write(path, bytes)).expect("restored");
    }
    dir.commit().expect("committed");
    assert_eq!(contents(&open(data.path()), COUNT), ["1: a0"]);
}

#[test]
fn discards_apply_only_to_earlier_drafts() {
    let data = tempfile::tempdir().expect("a directory");
    let dir = open(data.path());
    let entry = draft(&dir, 1, "a");

    let before = dir.ticket();
    dir.discard(ALL_SLOTS, Some(3));
    let between = dir.ticket();
    dir.discard(slots(2), None);

    let flushed = |ticket, partition| {
        dir.update(|_, outdatings| outdatings.apply(ticket, slots(partition), entry.clone())).map(|it| it.flushed.len())
    };
    assert_eq!([flushed(before, 1), flushed(between, 1), flushed(between, 2)], [Some(1), Some(0), None]);
}

#[test]
fn children_load_their_own_keys_from_a_shared_file() {
    let data = tempfile::tempdir().expect("a directory");
    let dir = open(data.path());
    save(&dir, 1, "a");
    assert_eq!(contents(&dir, 2 * COUNT), ["2: a0", "3: a1"]);

    for (child, files_left) in [(2, 1), (3, 0)] {
        dir.discard(PartitionId(child).slots(2 * COUNT), None);
        dir.commit().and_then(|()| dir.collect_garbage()).expect("committed");
        assert_eq!(files(data.path()).len(), files_left);
        assert_eq!(contents(&open(data.path()), 2 * COUNT).len(), files_left);
    }
}

#[test]
fn backup_unpacked_over_the_store_is_restored() {
    let data = tempfile::tempdir().expect("a directory");
    let dir = open(data.path());
    save(&dir, 1, "a");

    let paths = LocalDisk.list(dir.path()).expect("listed");
    let backup: Vec<_> = paths.into_iter().map(|path| (fs::read(&path).expect("readable"), path)).collect();
    save(&dir, 1, "b");
    save(&dir, 2, "c");

    for (bytes, path) in backup {
        fs::write(path, bytes).expect("written");
    }
    assert_eq!(contents(&open(data.path()), COUNT), ["1: a0 a1"]);
}

fn contents_of_kept(data_dir: &Path) -> Vec<String> {
    let other = tempfile::tempdir().expect("a directory");
    fs::rename(data_dir.join(KEPT_DIR).join("first"), other.path().join(STORE_DIR)).expect("renamed");

    contents(&open(other.path()), COUNT)
}

#[test]
fn kept_directory_is_a_whole_store() {
    let data = tempfile::tempdir().expect("a directory");
    let dir = open(data.path());
    save(&dir, 1, "a");
    dir.keep().expect("preserved");
    save(&dir, 1, "b");

    assert_eq!(contents_of_kept(data.path()), ["1: a0 a1"]);
}

#[test]
fn store_of_another_cluster_is_preserved() {
    let data = tempfile::tempdir().expect("a directory");
    save(&open(data.path()), 1, "a");

    assert_eq!(contents(&open_as(data.path(), Some(NodeId(8))), COUNT), ["1: damaged"]);
    assert_eq!(contents_of_kept(data.path()), ["1: a0 a1"]);
}

#[test]
fn conversion_gives_up_only_the_unreadable_file() {
    let data = tempfile::tempdir().expect("a directory");
    let dir = open(data.path());
    save(&dir, 1, "a");

    fs::rename(&files(data.path())[0], dir.path().join("00001.part")).expect("renamed");
    for name in FILE_NAMES {
        fs::remove_file(dir.path().join(name)).expect("removed");
    }
    std::os::unix::fs::symlink("00002.part", dir.path().join("00002.part")).expect("linked");

    let dir = open(data.path());
    for _ in 0..3 {
        assert!(dir.retry().is_err());
        assert_eq!(files(data.path()).len(), 3, "a failed attempt leaves only its own link");
    }

    dir.give_up_unread().expect("converted");
    assert_eq!(contents(&open(data.path()), COUNT)[0], "1: a0 a1");
}

#[test]
fn store_with_corrupt_manifests_can_be_given_up() {
    let data = tempfile::tempdir().expect("a directory");
    save(&open_as(data.path(), None), 1, "a");
    for name in FILE_NAMES {
        fs::write(data.path().join(STORE_DIR).join(name), "corrupt").expect("written");
    }

    let dir = open_as(data.path(), None);
    dir.give_up_unread().expect("given up");
    save(&dir, 2, "b");

    assert_eq!(contents(&open_as(data.path(), None), COUNT), ["1: a0 a1", "2: b0 b1"]);
    assert_eq!(contents_of_kept(data.path()), ["1: a0 a1"]);
}

#[test]
fn copy_from_during_a_save_is_refused() {
    let data = tempfile::tempdir().expect("a directory");
    let dir = open_as(data.path(), None);
    save(&dir, 1, "a");

    let earlier = files(data.path()).remove(0);
    let bytes = fs::read(&earlier).expect("readable");
    save(&dir, 1, "b");
    dir.update(|manifest, _| {
        for entry in manifest.entries.values_in(ALL_SLOTS) {
            entry.head.chain = Some(1);
        }
    });
    dir.commit().expect("committed");

    fs::remove_file(&files(data.path())[0]).expect("removed");
    assert!(open_as(data.path(), None).require_one_moment().is_ok(), "a missing file alone waits for the operator");

    fs::write(earlier, bytes).expect("written");
    assert!(open_as(data.path(), None).require_one_moment().is_err());
}

#[test]
fn discard_during_a_commit_needs_another() {
    let data_dir = tempfile::tempdir().expect("a temporary directory");
    let disk = Arc::new(dcache_fixture::disk::FlakyDisk::default());
    let owners = Owners { node: NodeId(7), cluster: None, earlier_process: None };
    let dir = Directory::open(disk.clone(), data_dir.path(), owners);

    save(&dir, 0, "key");
    assert!(dir.discard(ALL_SLOTS, None));

    std::thread::scope(|scope| {
        let _hanging = disk.overwrites.lock();
        let commit = scope.spawn(|| dir.commit().expect("committed"));
        while dir.state.lock().is_changed && !commit.is_finished() {
            std::thread::yield_now();
        }

        assert!(dir.discard(ALL_SLOTS, None));
    });
    assert!(!dir.discard(ALL_SLOTS, None));
}
