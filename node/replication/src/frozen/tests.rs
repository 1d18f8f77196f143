//! Tests of frozen sets beside writes, flushes and slow readers.

use super::*;
use crate::fixture::{TestNode, metadata, node};
use dcache_engine::{NamespaceId, ValueRef};
use dcache_rdb::chunk::ChunkReader;

const KEYS: usize = 5000;

fn fill(node: &TestNode, value: &[u8], count: usize) {
    for key in (0..count).map(|number| format!("key{number}").into_bytes()) {
        let mut guard = node.engine().lock(dcache_protocol::slot_of(&key).number());
        guard.set(0, &key, ValueRef::String(value), None, NamespaceId::DEFAULT, node.unix_ms()).expect("room");
    }
}

fn freeze(node: &TestNode, number: u64, is_save: bool) -> FrozenId {
    let id = FrozenId::Client(number);
    let selection = Selection { is_save, ..Selection::default() };

    node.replicator().freeze(id, &node.replicator().view(), node.unix_ms(), selection).expect("there is room");
    id
}

fn filled_node() -> TestNode {
    let node = node(0, &metadata(1));
    fill(&node, b"old", KEYS);
    node
}

/// Reads a set, and calls `between` after each chunk. Returns the number of keys with each encoded value.
fn read(node: &TestNode, id: FrozenId, mut between: impl FnMut()) -> Result<Vec<(Vec<u8>, usize)>, FrozenError> {
    let mut values = BTreeMap::new();
    let mut keys = BTreeSet::new();

    for number in 0.. {
        let Some(chunk) = node.replicator().read_frozen(id, number)? else { break };
        let count = |entry: &Entry<'_>| {
            assert!(keys.insert(entry.key.to_vec()), "a key is read once");
            *values.entry(entry.value[1..].to_vec()).or_default() += 1;
        };
        ChunkReader::default().read(&chunk, count).expect("valid");
        between();
    }
    Ok(values.into_iter().collect())
}

fn all(value: &[u8]) -> Result<Vec<(Vec<u8>, usize)>, FrozenError> {
    Ok(vec![(value.to_vec(), KEYS)])
}

fn cramp(node: &TestNode) {
    for set in node.replication().frozen_keys.sets.lock().iter_mut() {
        set.pending_bytes_max = KEYS * HASH_BYTES + 12_000;
    }
}

#[test]
fn each_set_has_the_values_of_its_instant() {
    let node = filled_node();
    let first = freeze(&node, 1, false);
    fill(&node, b"mid", KEYS);
    let second = freeze(&node, 2, false);

    assert_eq!(read(&node, second, || fill(&node, b"new", 2 * KEYS)), all(b"mid"));
    assert_eq!(read(&node, first, || {}), all(b"old"));
    assert_eq!(node.replicator().read_frozen(first, 0), Err(FrozenError::Missing));
}

#[test]
fn cleared_keys_stay_in_the_set() {
    let clears: [fn(&Engine); 2] = [Engine::clear, |engine| _ = engine.clear_slots_of(None, 0..=SLOTS - 1)];

    for clear in clears {
        let node = filled_node();
        let id = freeze(&node, 1, false);
        clear(node.engine());
        assert_eq!(read(&node, id, || fill(&node, b"new", KEYS)), all(b"old"));
    }
}

#[test]
fn lost_chunk_is_detected() {
    let node = filled_node();
    let id = freeze(&node, 1, false);

    assert!(node.replicator().read_frozen(id, 0).is_ok());
    assert_eq!(node.replicator().read_frozen(id, 0), Err(FrozenError::OutOfOrder));
}

#[test]
fn set_fails_if_its_reader_falls_behind() {
    let node = filled_node();
    let id = freeze(&node, 1, false);
    cramp(&node);

    fill(&node, b"new", KEYS);
    assert_eq!(read(&node, id, || {}), Err(FrozenError::Overflowed));
}

#[test]
fn flush_waits_for_the_save_to_take_its_keys() {
    let node = node(0, &metadata(1));
    fill(&node, &[b'x'; 60], KEYS);
    let id = freeze(&node, 1, true);
    node.replication().frozen_keys.sets.lock()[0].pending_bytes_max = 4 * KEYS * HASH_BYTES;

    std::thread::scope(|scope| {
        let flush = scope.spawn(|| {
            node.replicator().dump_database(0);
            node.engine().clear();
        });
        while !flush.is_finished() && node.replication().frozen_keys.sets.lock()[0].chunks.bytes() < 150_000 {
            std::thread::yield_now();
        }
        assert_eq!(read(&node, id, || {}), all(&[b'x'; 60]));
    });
}
