//! Tests that encrypting a file hides its values, loses none of its bytes, and changes nothing for its readers.

use super::*;
use crate::directory::tests::{head, open};
use crate::file::read_framed;
use dcache_base::disk::{Disk, LocalDisk};
use dcache_cluster::replication::Position;
use std::fs;

const FRAMES: [&[u8]; 3] = [b"secret one", b"secret two", b"secret three"];
const SEGMENT: SegmentId = SegmentId { chain: 7, start: 100 };

fn key() -> SecretKey {
    SecretKey::of(&[7; 32]).expect("a key")
}

fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut paths = LocalDisk.list(dir).expect("listed");
    paths.sort();
    paths.into_iter().map(|path| (path.clone(), fs::read(path).expect("readable"))).collect()
}

fn decrypted(bytes: &[u8]) -> Vec<u8> {
    let (salt, mut rest) = bytes.strip_prefix(FIRST).expect("the first line").split_at(64);
    let mut seals = key().frames(std::str::from_utf8(salt).expect("hex"), FIRST).expect("a salt");

    let mut original = Vec::new();
    let mut frame = Vec::new();
    while !rest.is_empty() {
        assert!(read_framed(&mut rest, u32::MAX, &mut frame).expect("intact"));
        original.extend_from_slice(seals.open(&mut frame, rest.is_empty()).expect("authentic"));
    }
    original
}

/// Returns a file, and versions of it that are cut or have a flipped bit.
fn variants(whole: &[u8]) -> Vec<Vec<u8>> {
    let mut variants = vec![whole.to_vec()];
    for place in (0..whole.len()).step_by(11) {
        let mut flipped = whole.to_vec();
        flipped[place] ^= 1;
        variants.extend([flipped, whole[..place].to_vec()]);
    }
    variants
}

/// Encrypts each variant of the file `whole` under the relative path `name`, and compares what `read` returns.
fn check<T: PartialEq + std::fmt::Debug>(name: &str, whole: &[u8], read: impl Fn(&Path) -> T) {
    for (number, original) in variants(whole).into_iter().enumerate() {
        let data_dir = tempfile::tempdir().expect("a directory");
        let store = open(data_dir.path());
        let store = store.with_key(Some(key()));

        let path = data_dir.path().join(name);
        let dir = path.parent().expect("a directory");
        fs::create_dir_all(dir).expect("created");
        fs::write(&path, &original).expect("written");
        let before = read(&path);

        store.encrypt_all();
        assert_eq!(read(&path), before, "{name}, variant {number}");

        let files = contents(dir);
        let has_value = |bytes: &[u8]| bytes.windows(6).any(|window| window == b"secret");
        assert!(!files.iter().any(|(_, bytes)| has_value(bytes)), "{name}, variant {number}");

        let others = files.iter().filter(|(other, _)| *other != path);
        let preserved: Vec<Vec<u8>> = others.map(|(_, bytes)| decrypted(bytes)).collect();
        let is_needed = number > 0 && original.len() == whole.len();
        match &preserved[..] {
            [] => assert!(!is_needed, "{name}, variant {number}"),
            _ => assert!(number > 0 && preserved == [original], "{name}, variant {number}"),
        }

        store.note_kept();
        store.encrypt_all();
        assert!(contents(dir) == files, "{name}, variant {number} was encrypted again");
    }
}

#[test]
fn partition_files_read_the_same_once_encrypted() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("whole");
    let mut writer = PartitionWriter::new(LocalDisk.create(&path).expect("created"), &head(1), None).expect("created");
    for frame in FRAMES {
        writer.add(frame).expect("written");
    }
    writer.finish(Position { term: 1, seq: 2 }).expect("finished");

    let read = |path: &Path| {
        let mut frames = Vec::new();
        let ended = read_from(&LocalDisk, path, Some(&key()), |_, frame| frames.push(frame.to_vec()));
        let is_intact = unless_corrupt(ended).expect("readable").is_some();

        let head = inspect_head(&LocalDisk, path).ok().map(|head| FileHead { salt: None, ..head });
        let position = inspect(&LocalDisk, path).ok().map(|file| file.position);
        ((head, position), (frames, is_intact))
    };
    for name in ["kept/first/00001.part", "store/00001.bad"] {
        check(name, &fs::read(&path).expect("readable"), read);
    }
}

#[test]
fn segments_read_the_same_once_encrypted() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("whole");
    let mut writer = SegmentWriter::new(LocalDisk.create(&path).expect("created"), SEGMENT, None).expect("started");

    let mut start = SEGMENT.start;
    for (bytes, synced) in FRAMES.into_iter().zip([90, 90, 110]) {
        let batch = Batch { start, bytes: bytes.to_vec(), has_gap: false };
        writer.append(&batch, synced).expect("written");
        start = batch.end();
    }

    let read = |path: &Path| {
        let open = || SegmentReader::open(&LocalDisk, path, SEGMENT, Some(&key())).expect("readable");
        let mut reader = open();
        let mut records = Vec::new();
        while let Some(batch) = reader.read_batch(SEGMENT.start + records.len() as u64).expect("readable") {
            records.extend_from_slice(batch);
        }

        let is_damaged = reader.synced_in_rest().expect("readable") > Some(SEGMENT.start + records.len() as u64);
        let proofs = [89, 90, 109, 110].map(|offset| open().synced_in_rest().expect("readable") > Some(offset));
        (records, is_damaged, proofs)
    };
    check(&format!("kept/first/{}", SEGMENT.file_name()), &fs::read(&path).expect("readable"), read);
}
