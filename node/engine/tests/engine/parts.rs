//! Tests of values that are transferred in parts.
//!
//! A staged value is charged exactly, is filled without a lock, and either becomes an ordinary entry or releases its
//! memory. A slot copy emits long values part by part, despite concurrent changes to them and their neighbours.

use dcache_engine::*;
use dcache_test_size::sized;
use std::collections::BTreeMap;

const SLOTS: u16 = 8;
const NS0: NamespaceId = NamespaceId(0);
const NS1: NamespaceId = NamespaceId(1);
const MIB: u64 = 1 << 20;
const PAGE: u64 = 4096;

/// Returns a key's slot, which its last byte determines.
fn slot_of(key: &[u8]) -> u16 {
    u16::from(*key.last().unwrap_or(&0)) % SLOTS
}

fn new(memory_bytes: u64) -> Engine {
    Engine::with_seed(EngineConfig { memory_bytes, slots: SLOTS, threads: 2, slot_of: |_, key| slot_of(key) }, 7)
}

fn set(engine: &Engine, key: &[u8], value: &[u8], expires_at_ms: Option<u64>) {
    let mut guard = engine.reserve_and_lock(slot_of(key), NS0, charge(key.len(), value.len() as u64), 0).unwrap();
    guard.set(0, key, ValueRef::String(value), expires_at_ms, NS0, 0).unwrap();
}

fn get(engine: &Engine, database: u16, key: &[u8]) -> Option<(Vec<u8>, Option<u64>)> {
    let mut guard = engine.lock(slot_of(key));
    let found = guard.peek(database, key, 0)?;
    Some((found.value().as_string().unwrap().to_vec(), found.expires_at_ms()))
}

/// Returns a value whose bytes depend on their offset and on `seed`.
fn value(length: usize, seed: u8) -> Vec<u8> {
    (0..length).map(|at| (at / 251) as u8 ^ (at as u8).wrapping_mul(31) ^ seed).collect()
}

/// Stages a whole value in parts of `part` bytes, without storing it.
fn staged(engine: &Engine, database: u16, key: &[u8], value: &[u8], part: usize) -> Staged {
    let mut staged = engine.stage((slot_of(key), database, key), NS0, value.len() as u64, 0).unwrap();
    for part in value.chunks(part) {
        assert!(!staged.is_whole());
        engine.fill(&mut staged, part, 0).unwrap();
    }
    staged
}

#[test]
fn staged_value_becomes_ordinary_entry() {
    let engine = new(64 * MIB);
    let mut number = 0u16;
    for length in [0, 1, 300, 5000, 70_000, 300_000, 1_500_000] {
        for expires_at_ms in [None, Some(1 << 40), Some(1 << 50)] {
            for (database, key_len) in [(0, 3), (7, 3), (0, 300)] {
                number += 1;
                let mut key = vec![b'k'; key_len];
                key[..2].copy_from_slice(&number.to_be_bytes());
                let bytes = value(length, number as u8);
                engine.enter(staged(&engine, database, &key, &bytes, 64 << 10), expires_at_ms, Tags::NONE, 0).unwrap();
                assert!(get(&engine, database, &key) == Some((bytes, expires_at_ms)), "{length} {expires_at_ms:?}");
            }
        }
    }
    let stats = engine.stats()[0];
    assert_eq!((stats.items, stats.sets), (u64::from(number), u64::from(number)));
    assert_eq!((engine.count(7), engine.count_expiring(7)), (21, 14));
    // A staged value replaces an existing value of any length.
    for (old, new) in [(10, 300_000), (300_000, 300_000), (300_000, 10)] {
        set(&engine, b"over", &value(old, 1), Some(5));
        let bytes = value(new, 2);
        engine.enter(staged(&engine, 0, b"over", &bytes, 10_000), None, Tags::NONE, 0).unwrap();
        assert!(get(&engine, 0, b"over") == Some((bytes, None)));
        assert_eq!(engine.lock(slot_of(b"over")).set_expiry(0, b"over", Some(9), 0), Ok(true));
        assert!(get(&engine, 0, b"over") == Some((value(new, 2), Some(9))));
    }
    engine.clear();
    assert_eq!(engine.count(0) + engine.count(7), 0);
}

#[test]
fn staged_memory_is_charged_incrementally_and_released() {
    let engine = new(64 * MIB);
    set(&engine, b"a", b"small", None);
    let before = engine.used_bytes();
    let mut staged = engine.stage((1, 0, b"a"), NS0, 10 * MIB, 0).unwrap();
    assert_eq!(engine.used_bytes() - before, PAGE, "only the key's page is charged");
    let part = vec![7; 256 << 10];
    for count in 1..=20 {
        engine.fill(&mut staged, &part, 0).unwrap();
        assert_eq!(staged.filled_bytes(), count * (256 << 10));
        assert_eq!(engine.used_bytes() - before, count * (256 << 10) + PAGE);
    }
    assert_eq!(
        get(&engine, 0, b"a"),
        Some((b"small".to_vec(), None)),
        "the old value stays until the new one is stored"
    );
    drop(staged);
    assert_eq!(engine.used_bytes(), before);
    // Storing and removing the value also releases everything. Bytes beyond the declared length take no memory.
    let bytes = vec![7; (10 * MIB) as usize];
    let mut staged = self::staged(&engine, 0, b"ba", &bytes, 256 << 10);
    engine.fill(&mut staged, &part, 0).unwrap();
    engine.enter(staged, None, Tags::NONE, 0).unwrap();
    let stats = engine.stats()[0];
    assert!(stats.bytes >= 10 * MIB && stats.bytes <= engine.used_bytes());
    assert_eq!(engine.used_bytes() - before, 10 * MIB + PAGE);
    assert_eq!(engine.lock(slot_of(b"ba")).remove(0, b"ba", 0), Ok(true));
    assert_eq!(engine.used_bytes(), before);
    engine.clear();
    assert_eq!(engine.used_bytes(), 0);
}

#[test]
fn filling_takes_no_stripe_lock() {
    let engine = new(64 * MIB);
    // Hold every stripe's lock while the other thread fills the value.
    let guards: Vec<Guard<'_>> = (0..engine.stripes() as u16).map(|slot| engine.lock(slot)).collect();
    let bytes = value(5 << 20, 3);
    std::thread::scope(|threads| {
        let filling = threads.spawn(|| staged(&engine, 0, b"k", &bytes, 256 << 10));
        let staged = filling.join().unwrap();
        assert!(staged.is_whole());
        drop(guards);
        engine.enter(staged, None, Tags::NONE, 0).unwrap();
        assert!(get(&engine, 0, b"k") == Some((bytes.clone(), None)));
    });
}

#[test]
fn staging_evicts_incrementally_and_never_for_oversized_values() {
    let engine = new(16 * MIB);
    for number in 0..20_000u32 {
        set(&engine, &number.to_be_bytes(), &[1; 1000], None);
    }
    let items = engine.stats()[0].items;
    assert_eq!(engine.stage((1, 0, b"a"), NS0, 17 * MIB, 0).unwrap_err(), OutOfMemory);
    assert_eq!(engine.stage((1, 0, b"a"), NS0, u64::MAX, 0).unwrap_err(), OutOfMemory);
    assert_eq!(engine.stats()[0].items, items);
    let mut staged = engine.stage((1, 0, b"a"), NS0, 8 * MIB, 0).unwrap();
    let part = vec![7; 256 << 10];
    while !staged.is_whole() {
        let before = engine.stats()[0].evictions;
        engine.fill(&mut staged, &part, 0).unwrap();
        assert!(engine.used_bytes() <= engine.limit_bytes());
        let evicted = engine.stats()[0].evictions - before;
        assert!(evicted < 2000, "{evicted} entries of 1 kB were evicted for 256 KiB");
    }
    engine.enter(staged, None, Tags::NONE, 0).unwrap();
    assert_eq!(get(&engine, 0, b"a").unwrap().0.len() as u64, 8 * MIB);
}

#[test]
fn staging_fails_and_frees_memory_without_eviction() {
    let engine = new(8 * MIB);
    engine.configure(&[Some(NamespaceConfig { policy: Policy::None, ..NamespaceConfig::default() })]);
    let mut staged = engine.stage((1, 0, b"a"), NS0, 6 * MIB, 0).unwrap();
    let part = vec![7; 256 << 10];
    engine.fill(&mut staged, &part, 0).unwrap();
    // Other writes take the free memory meanwhile.
    let mut number = 0u32;
    while let Ok(mut guard) = engine.reserve_and_lock(slot_of(&number.to_be_bytes()), NS0, charge(4, 50_000), 0) {
        guard.set(0, &number.to_be_bytes(), ValueRef::String(&[1; 50_000]), None, NS0, 0).unwrap();
        number += 1;
    }
    let full = std::iter::repeat_with(|| engine.fill(&mut staged, &part, 0)).take(24).find(Result::is_err);
    assert_eq!(full, Some(Err(OutOfMemory)));
    let held = engine.used_bytes();
    let filled = staged.filled_bytes();
    drop(staged);
    assert!(held - engine.used_bytes() >= filled);
    assert_eq!(engine.stats()[0].items, u64::from(number), "nothing was evicted");
}

#[test]
fn staged_value_can_change_namespace() {
    let engine = new(16 * MIB);
    let bounded = NamespaceConfig { memory_max_bytes: Some(MIB), ..NamespaceConfig::default() };
    engine.configure(&[Some(NamespaceConfig::default()), Some(bounded)]);
    let mut staged = engine.stage((1, 0, b"a"), NS0, 2 * MIB, 0).unwrap();
    engine.fill(&mut staged, &vec![7; (2 * MIB) as usize], 0).unwrap();
    staged.move_to(NS1);
    staged.move_to(NS1);
    engine.enter(staged, None, Tags::NONE, 0).unwrap();
    let stats = engine.stats();
    assert_eq!((stats[0].items, stats[1].items), (0, 1));
    engine.trim_step(1000, 0);
    assert_eq!(engine.stats()[1].evictions, 1, "the namespace exceeded its maximum, as after any reclassification");
    assert_eq!(engine.stats().iter().map(|stats| stats.bytes).sum::<u64>(), 0);
}

/// Reclamation requeues a staged value's segment without copying it, despite the filler before its header.
#[test]
fn staged_value_survives_eviction_of_neighbours() {
    let engine = new(16 * MIB);
    engine.configure(&[Some(NamespaceConfig { policy: Policy::Lru, ..NamespaceConfig::default() })]);
    let bytes = value(3 << 20, 5);
    engine.enter(staged(&engine, 0, b"kept", &bytes, 256 << 10), None, Tags::NONE, 0).unwrap();
    for number in 0..30_000u32 {
        let (key, now_ms) = (numbered(number), u64::from(number));
        let mut guard = engine.reserve_and_lock(slot_of(&key), NS0, charge(4, 1000), now_ms).unwrap();
        guard.set(0, &key, ValueRef::String(&[1; 1000]), None, NS0, now_ms).unwrap();
        drop(guard);
        if number % 50 == 0 {
            engine.lock(slot_of(b"kept")).get(0, b"kept", NS0, now_ms);
        }
    }
    assert!(engine.stats()[0].evictions > 10_000);
    assert!(get(&engine, 0, b"kept") == Some((bytes, None)));
}

const PART: usize = 1000;

/// The parts that a copy emitted for each key, as offset and bytes.
type WalkedParts = BTreeMap<Vec<u8>, Vec<(usize, Vec<u8>)>>;

/// Copies all slots, and calls `between` after each step.
fn walk(engine: &Engine, bytes_max: usize, mut between: impl FnMut(usize)) -> WalkedParts {
    let (mut parts, mut cursor) = (WalkedParts::new(), Some(Engine::cursor_of(0)));
    let mut steps = 0;
    while let Some(at) = cursor {
        let mut bytes = 0;
        cursor = engine.copy_slots(at, SLOTS, (bytes_max, PART), &|_, _| true, &mut |visit, part| {
            let EntryPart::Bytes(range) = part else { panic!("a collection") };
            let value = visit.value.as_string().unwrap();
            assert!(range.len() == PART.min(value.len() - range.start) && range.start % PART == 0);
            bytes += range.len();
            parts.entry(visit.key.to_vec()).or_default().push((range.start, value[range].to_vec()));
        });
        assert!(bytes <= bytes_max + 4 * PART, "{bytes} bytes in one step");
        between(steps);
        steps += 1;
    }
    parts
}

/// Concatenates the parts. Returns `None` if they are not contiguous.
fn whole(parts: &[(usize, Vec<u8>)]) -> Option<Vec<u8>> {
    let mut value = Vec::new();
    for (offset, bytes) in parts {
        if *offset != value.len() {
            return None;
        }
        value.extend_from_slice(bytes);
    }
    Some(value)
}

fn numbered(number: u32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

/// Returns a value length: mostly short, some around one or two parts, and some long. With thousands of keys per slot,
/// many table tags collide.
fn length_of(number: u32) -> usize {
    let lengths = [0, 1, PART - 1, PART, PART + 1, 2 * PART, 2 * PART + 1, 9 * PART + 17];
    if number.is_multiple_of(5) { lengths[number as usize / 5 % lengths.len()] } else { 10 }
}

#[test]
fn copy_emits_long_values_in_ordered_parts() {
    let engine = new(256 * MIB);
    // Enough keys that slots are split and table tags collide.
    let count = sized(1_000, 12_000);
    for number in 0..count {
        set(&engine, &numbered(number), &value(length_of(number), number as u8), None);
    }
    for bytes_max in [1, 64 << 10] {
        let parts = walk(&engine, bytes_max, |_| ());
        for number in 0..count {
            let expected = value(length_of(number), number as u8);
            assert!(whole(&parts[&numbered(number)]) == Some(expected), "{number}");
        }
        assert_eq!(parts.len(), count as usize);
    }
}

#[test]
fn concurrent_changes_do_not_affect_other_copied_keys() {
    for round in 0..6u8 {
        let engine = new(64 * MIB);
        let count = 600;
        let length = |number| if number % 3 == 0 { 5 * PART } else { 10 };
        let changes = |number: u32| number.is_multiple_of(12);
        for number in 0..count {
            set(&engine, &numbered(number), &value(length(number), 1), None);
        }
        let parts = walk(&engine, 1, |step| {
            let number = step as u32 * 7 % count;
            let (key, number) = (numbered(number), number);
            if !changes(number) {
                return;
            }
            match (round, number / 12 % 5) {
                (0, _) | (5, 0) => drop(engine.lock(slot_of(&key)).remove(0, &key, 0)),
                (1, _) | (5, 1) => set(&engine, &key, &value(5 * PART, 9), None),
                (2, _) | (5, 2) => set(&engine, &key, &value(PART + 1, 9), None),
                (3, _) | (5, 3) => set(&engine, &key, &value(20 * PART, 9), Some(1 << 50)),
                _ => drop(engine.lock(slot_of(&key)).set_expiry(0, &key, Some(1 << 40), 0)),
            }
        });
        for number in (0..count).filter(|number| !changes(*number)) {
            assert!(whole(&parts[&numbered(number)]) == Some(value(length(number), 1)), "round {round}: {number}");
        }
    }
}

#[test]
fn copy_skips_unwanted_entries_of_any_size() {
    let engine = new(64 * MIB);
    set(&engine, b"1", &value(10 << 20, 1), None);
    set(&engine, b"2", b"small", None);
    let mut seen = Vec::new();
    let next = engine.copy_slots(0, SLOTS, (10_000, PART), &|_, key| key == b"2", &mut |visit, _| {
        seen.push(visit.key.to_vec());
    });
    assert_eq!((next, seen), (None, vec![b"2".to_vec()]));
}
