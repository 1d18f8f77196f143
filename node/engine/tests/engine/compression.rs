//! Tests of compression: values read back unchanged, dictionaries follow the data, and loading loses nothing.

use dcache_engine::*;
use dcache_test_size::sized;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

const SLOTS: u16 = 64;
const NS: NamespaceId = NamespaceId::DEFAULT;
const MIB: u64 = 1 << 20;

fn slot_of(key: &[u8]) -> u16 {
    key.iter().fold(0u16, |sum, byte| sum.wrapping_mul(31).wrapping_add(u16::from(*byte))) % SLOTS
}

fn engine(memory_bytes: u64, policy: Policy, compresses: bool) -> Engine {
    let engine =
        Engine::with_seed(EngineConfig { memory_bytes, slots: SLOTS, threads: 1, slot_of: |_, key| slot_of(key) }, 5);
    configure(&engine, policy, compresses);
    engine
}

fn configure(engine: &Engine, policy: Policy, compresses: bool) {
    engine.configure(&[Some(NamespaceConfig { policy, compresses, ..NamespaceConfig::default() }); 2]);
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| self.below(256) as u8).collect()
    }

    /// Returns a record whose field names depend only on `schema`, so that it compresses only with a dictionary.
    fn record(&mut self, schema: u64) -> Vec<u8> {
        let mut names = Random(schema);
        (0..10 + self.below(10)).flat_map(|_| [names.bytes(40), self.bytes(5)]).flatten().collect()
    }
}

fn write(engine: &Engine, writer: Writer, namespace: NamespaceId, key: &[u8], value: &[u8]) -> Result<(), Refused> {
    let mut guard = engine.reserve_as(writer, slot_of(key), namespace, charge(key.len(), value.len() as u64), 0)?;
    guard.set(0, key, ValueRef::String(value), None, namespace, 0)
}

/// Writes `count` keys, or stops at the first refusal. Returns the number written.
fn fill(engine: &Engine, prefix: &str, count: usize, mut value: impl FnMut(&mut Random) -> Vec<u8>) -> usize {
    let mut random = Random(99);
    let mut set =
        |number| write(engine, Writer::Client, NS, format!("{prefix}{number}").as_bytes(), &value(&mut random));
    (0..count).take_while(|number| set(*number).is_ok()).count()
}

fn settle(engine: &Engine, now_ms: u64) -> NamespaceCounters {
    assert!((0..100_000).any(|_| !engine.compress_step(now_ms)), "the job does not end");
    engine.release_dictionaries();
    engine.stats()[0]
}

fn ratio(stats: NamespaceCounters) -> f64 {
    stats.original_bytes() as f64 / stats.stored_bytes as f64
}

type Contents = BTreeMap<Vec<u8>, Vec<u8>>;

fn contents(engine: &Engine) -> Contents {
    let mut all = Contents::new();
    engine.copy_slots(0, SLOTS, (usize::MAX, usize::MAX), &|_, _| true, &mut |entry, _| {
        all.insert(entry.key.to_vec(), entry.value.as_string().unwrap().to_vec());
    });
    all
}

#[test]
fn stored_values_shrink_as_predicted() {
    let engine = engine(64 * MIB, Policy::Lru, false);
    fill(&engine, "app:user:", 6000, |random| random.record(1));
    fill(&engine, "app:page:", 3000, |random| random.record(2));
    fill(&engine, "app:image:", 1000, |random| random.bytes(500));
    let (before, plain, estimate) =
        (contents(&engine), engine.stats()[0], engine.estimate_compression(NS, &|| false).unwrap());
    configure(&engine, Policy::Lru, true);
    let stats = settle(&engine, 0);
    assert_eq!((stats.compression.dictionaries, stats.compression.items), (2, 9000));
    assert_eq!((stats.original_bytes(), stats.sets), (plain.stored_bytes, plain.sets));
    assert!(stats.bytes * 2 < plain.bytes, "{stats:?}");
    assert!(
        (plain.stored_bytes - estimate.saved_bytes).abs_diff(stats.stored_bytes) < stats.stored_bytes / 10,
        "{estimate:?}"
    );
    assert!(contents(&engine) == before);
}

#[test]
#[cfg(feature = "volume")]
fn dictionary_follows_drift_and_is_released() {
    let engine = engine(64 * MIB, Policy::Lru, true);
    for schema in 1..=3 {
        fill(&engine, "k:", 4000, |random| random.record(schema));
        let stats = settle(&engine, schema * 2000);
        assert!(ratio(stats) > 3.5, "{stats:?}");
        assert_eq!((stats.compression.trained, stats.compression.dictionaries), (schema, 1));
    }
    fill(&engine, "k:", 4000, |random| random.bytes(600));
    assert_eq!(settle(&engine, 8000).compression.dictionaries, 0, "incompressible values are no longer tried");
    fill(&engine, "k:", 4000, |random| random.record(4));
    settle(&engine, 9000);
    assert!(ratio(settle(&engine, 20_000)) > 3.5, "the group is tried again later");
    engine.clear();
    let charged = engine.used_bytes();
    assert_eq!(settle(&engine, 22_000).compression.dictionaries, 0);
    assert!(charged > engine.used_bytes() + (100 << 10), "the dictionary counted against the limit");
}

#[test]
fn namespaces_share_no_dictionary() {
    let engine = engine(64 * MIB, Policy::Lru, true);
    fill(&engine, "k:", 4000, |random| random.record(1));
    settle(&engine, 0);
    write(&engine, Writer::Client, NamespaceId(1), b"k:other", &Random(3).record(1)).unwrap();
    assert_eq!(engine.stats()[1].compression.items, 0);
    let before = contents(&engine);
    (0..SLOTS).for_each(|slot| _ = engine.reclassify_slot(slot, 0, &|_, _| NamespaceId(1)));
    assert_eq!(settle(&engine, 2000).compression.dictionaries, 0, "moved values get their new namespace's dictionary");
    assert_eq!(engine.stats()[1].compression.items, 4001);
    assert!(contents(&engine) == before);
}

#[test]
fn full_namespace_gains_space_when_compressed() {
    let engine = engine(4 * MIB, Policy::None, false);
    let plain = fill(&engine, "k:", usize::MAX, |random| random.record(1));
    configure(&engine, Policy::None, true);
    let more = fill(&engine, "k:more", usize::MAX, |random| random.record(1));
    assert!(more > plain * 3 / 2, "{plain}, then {more}");
    assert_eq!(engine.count(0), (plain + more) as u64);
}

#[test]
#[cfg(feature = "volume")]
fn namespace_is_full_once_clients_are_refused() {
    let engine = engine(8 * MIB, Policy::None, true);
    let count = fill(&engine, "k:", usize::MAX, |random| random.record(1));
    assert!(engine.is_full(NS, || 0), "a transaction must be refused before its first write");
    for key in (0..count).step_by(4).map(|number| format!("k:{number}")) {
        engine.lock(slot_of(key.as_bytes())).take(0, key.as_bytes(), 0).unwrap();
    }
    assert!(!engine.is_full(NS, || 0));
}

#[test]
#[cfg(feature = "volume")]
fn load_leaves_the_headroom_for_buffers() {
    let load = |writer, count| {
        let (engine, mut random) = (engine(16 * MIB, Policy::None, true), Random(1));
        let mut set = |number: u64| {
            // A second group appears late, and is stored uncompressed at first.
            let group = u64::from(number > 40_000 && number.is_multiple_of(2));
            let key = format!("{}:{number}", ["a", "b"][group as usize]);
            write(&engine, writer, NS, key.as_bytes(), &random.record(group)).ok().map(|()| engine.used_bytes())
        };
        (0..count).map_while(&mut set).fold((0, 0), |(count, peak), used| (count + 1, used.max(peak)))
    };
    let (count, filled) = load(Writer::Client, u64::MAX);
    let (loaded, peak) = load(Writer::Replica, count);
    assert!(
        loaded == count && peak < filled + filled / 20,
        "{loaded} of {count} keys in {peak}, against {filled} bytes"
    );
}

#[test]
#[cfg(feature = "volume")]
fn full_node_loads_without_the_background_thread() {
    let source = engine(8 * MIB, Policy::None, true);
    fill(&source, "a:", 15_000, |random| random.record(1));
    fill(&source, "b:", usize::MAX, |random| random.record(2));
    assert!(source.stats()[0].original_bytes() > 20 * MIB);
    let all = contents(&source);
    for (writer, policy) in
        [(Writer::Replica, Policy::None), (Writer::Import, Policy::None), (Writer::Replica, Policy::Lru)]
    {
        let target = engine(8 * MIB, policy, true);
        target.set_outside_bytes(if policy == Policy::None { 2 * MIB } else { 0 });
        source.copy_slots(0, SLOTS, (usize::MAX, usize::MAX), &|_, _| true, &mut |entry, _| {
            write(&target, writer, NS, entry.key, entry.value.as_string().unwrap()).unwrap();
        });
        assert!(contents(&target) == all, "{writer:?}, {policy:?}: {:?}", target.stats());
    }
}

/// The contents according to the journal.
#[derive(Debug, Default)]
struct Replica(Mutex<Contents>);

impl Journal for Replica {
    fn record(&self, _: u16, change: EntryChange<'_>) -> bool {
        let mut all = self.0.lock().unwrap();
        match change {
            EntryChange::Set { key, value, .. } => _ = all.insert(key.to_vec(), value.as_string().unwrap().to_vec()),
            EntryChange::Splice { key, at, bytes, .. } => patch(all.get_mut(key).unwrap(), at as usize, bytes),
            EntryChange::Remove { key, .. } => assert!(all.remove(key).is_some()),
            _ => {}
        }
        true
    }

    fn save_undo(&self, _: u16, undo: EntryChange<'_>) -> bool {
        let all = self.0.lock().unwrap();
        match undo {
            EntryChange::Set { key, value, .. } => assert_eq!(value.as_string().unwrap(), all[key]),
            EntryChange::Splice { key, at, bytes, .. } => assert!(all[key][at as usize..].starts_with(bytes)),
            _ => {}
        }
        true
    }
}

fn patch(value: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    value.resize(value.len().max(at + bytes.len()), 0);
    value[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Mixes writes, appends, range writes and expiry changes with steps of the job, while the schema drifts.
#[test]
#[cfg(feature = "volume")]
fn values_survive_dictionary_replacement_under_eviction() {
    for seed in 0..sized(3, 12) {
        let policy = [Policy::Auto, Policy::Lru, Policy::S3Fifo][seed as usize % 3];
        let (engine, replica, mut random) = (engine(3 * MIB, policy, true), Arc::new(Replica::default()), Random(seed));
        engine.set_journal(replica.clone());
        (0..SLOTS).for_each(|slot| engine.set_role(slot, SlotRole::Journaled));
        let mut written = Contents::new();
        for now_ms in 0..80_000 {
            let key = &format!("{}:{}", ["a", "b"][random.below(2)], random.below(6000)).into_bytes();
            let read = engine
                .lock(slot_of(key))
                .get(0, key, NS, now_ms)
                .map(|entry| entry.value().as_string().unwrap().to_vec());
            assert_eq!(read.as_ref(), replica.0.lock().unwrap().get(key), "seed {seed} at {now_ms}");
            assert!(read.is_none() || read.as_ref() == written.get(key), "seed {seed} at {now_ms}");
            set_saves_undo(random.below(4) == 0);
            match (random.below(10), read) {
                (choice @ 0..2, Some(old)) => {
                    let (at, bytes) = (if choice == 0 { old.len() } else { random.below(old.len()) }, random.bytes(30));
                    let mut guard = engine.reserve_and_lock(slot_of(key), NS, 2 * old.len() as u64, now_ms).unwrap();
                    guard.splice((0, key), at, &bytes, true, now_ms).unwrap();
                    patch(written.get_mut(key).unwrap(), at, &bytes);
                }
                (2, _) => {
                    let expiry = Some(now_ms + random.below(20_000) as u64).filter(|at| at % 3 > 0);
                    engine.lock(slot_of(key)).set_expiry(0, key, expiry, now_ms).unwrap();
                }
                (3, Some(old)) => {
                    let (taken, _) = engine.lock(slot_of(key)).take(0, key, now_ms).unwrap().unwrap();
                    assert_eq!(taken.as_string().unwrap(), old);
                }
                _ => {
                    let repeats = if random.below(500) == 0 { 1 + random.below(120) } else { 1 };
                    let value: Vec<u8> = (0..repeats).flat_map(|_| random.record(now_ms / 20_000)).collect();
                    write(&engine, Writer::Client, NS, key, &value).unwrap();
                    written.insert(key.clone(), value);
                }
            }
            set_saves_undo(false);
            if random.below(3) == 0 {
                engine.compress_step(now_ms);
            }
        }
        let (stats, all) = (engine.stats()[0], contents(&engine));
        assert!(stats.evictions > 0 && stats.compression.trained >= 4, "seed {seed}: {stats:?}");
        assert!(all == *replica.0.lock().unwrap(), "seed {seed}");
        assert_eq!(stats.original_bytes(), all.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum());
        configure(&engine, policy, false);
        (0..SLOTS).for_each(|slot| _ = engine.clear_slot(slot));
        assert!(!engine.release_dictionaries(), "seed {seed}");
    }
}
