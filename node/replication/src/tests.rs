//! Tests the replication of large values and collections.
//!
//! The first tests check the staging rules one at a time. The randomized tests check that a target fed by a scan and a
//! log ends up equal to the source, despite concurrent writes, edits, removals, evictions and expiry.

mod memcached;

use super::apply::Applier;
use super::comparing::{Comparison, Inventory};
use super::effect::{Effect, decode_tagged, put_tags};
use super::queue::Queues;
use super::{Partition, walk};
use crate::fixture::{TestNode, member, metadata, node};
use dcache_cluster::replication::ReplicaOutput;
use dcache_engine::{
    Class, Edit, Engine, EngineConfig, EntryChange, InvalidationTarget, Journal, Keep, Kind, NamespaceId, Op,
    Precision, SlotRole, Spliced, StreamId, TagHash, Tags, ValueRef, charge,
};
use dcache_protocol::{PartitionId, Slot, SlotRange};
use dcache_state::view::View;
use dcache_test_size::sized;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

const SLOTS: u16 = 4;
const PART: usize = 4000;
const NS: NamespaceId = NamespaceId::DEFAULT;

/// The value, expiry and tags of each entry, by database and key.
type Items = BTreeMap<(u16, Vec<u8>), (Vec<u8>, Option<u64>, Vec<u8>)>;

fn slot_of(_: u16, key: &[u8]) -> u16 {
    u16::from(key.first().copied().unwrap_or(0)) % SLOTS
}

fn engine(memory_bytes: u64) -> Engine {
    Engine::with_seed(EngineConfig { memory_bytes, slots: SLOTS, threads: 1, slot_of }, 5)
}

fn items(engine: &Engine) -> Items {
    let mut items = Items::new();
    engine.scan(0, usize::MAX, 0, &mut |entry| {
        let value = content(entry.value);
        items.insert((entry.database, entry.key.to_vec()), (value, entry.expires_at_ms, entry.tags.bytes().to_vec()));
    });
    items
}

/// Returns a value in comparable form: a string's bytes, or a collection's elements, sorted unless their order matters.
fn content(value: ValueRef<'_>) -> Vec<u8> {
    if let Some(text) = value.as_string() {
        return text.to_vec();
    }
    let mut elements: Vec<Vec<u8>> = Vec::new();
    value.each_op(&mut |op| {
        let mut bytes = Vec::new();
        // List item numbers may differ between nodes; only the order matters.
        let op = match op {
            Op::At { item, .. } => Op::Add { member: item },
            // The division of a stream's entries into nodes may differ too.
            Op::Entry { id, fields, .. } => Op::Entry { id, begins: false, added: None, fields },
            op => op,
        };
        op.encode(&mut bytes);
        elements.push(bytes);
    });
    if value.kind() != Kind::List {
        elements.sort();
    }
    [vec![value.kind().number()], elements.concat()].concat()
}

fn value(length: usize, seed: u64) -> Vec<u8> {
    (0..length as u64).map(|at| ((at / 13) ^ at ^ seed.wrapping_mul(41)) as u8).collect()
}

/// A replica that receives effects.
struct Target {
    engine: Engine,
    partition: Partition,
    node: TestNode,
}

impl Target {
    fn new(memory_bytes: u64) -> Target {
        let engine = engine(memory_bytes);
        (0..SLOTS).for_each(|slot| engine.set_role(slot, SlotRole::Kept));
        let slot = |number| Slot::new(number).expect("the slot number is below 16384");
        let partition = Partition::new(SlotRange { first: slot(0), last: slot(SLOTS - 1) });
        Target { engine, partition, node: node(0, &metadata(1)) }
    }

    fn apply(&self, effect: Effect<'_>) -> bool {
        self.receive((Tags::NONE, effect))
    }

    fn receive(&self, tagged: (Tags<'_>, Effect<'_>)) -> bool {
        self.with_applier(|applier| applier.apply(tagged))
    }

    fn with_applier(&self, run: impl FnOnce(&mut Applier<'_>) -> bool) -> bool {
        let view: &View = &self.node.view();
        run(&mut Applier::new(&self.engine, view, 0, &self.partition, dcache_protocol::NodeId(1)))
    }

    /// Applies state machine outputs to the store in the same way as a node.
    fn carry_out(&self, changes: Vec<ReplicaOutput>, inventory: &mut Option<Inventory>) {
        for (change, next) in changes.iter().zip(changes.iter().skip(1).map(Some).chain([None])) {
            match Inventory::follow(inventory, &self.engine, change.clone(), next) {
                Some(ReplicaOutput::Apply(effects)) => {
                    effects
                        .iter()
                        .for_each(|effect| assert!(self.receive(decode_tagged(effect).expect("the effect is valid"))));
                }
                Some(ReplicaOutput::Load(chunk)) => {
                    assert!(self.with_applier(|applier| applier.load(&chunk, inventory) == super::apply::Stored::All))
                }
                other => assert_eq!(other, None),
            }
        }
    }

    /// Applies the part at `offset` of a ten-byte value.
    fn part(&self, key: &[u8], offset: u64, bytes: &[u8]) -> bool {
        self.apply(Effect::Part {
            class: None,
            database: 0,
            slot: slot_of(0, key),
            key,
            expires_at_ms: Some(offset + 1),
            total: 10,
            offset,
            bytes,
        })
    }

    fn get(&self, key: &[u8]) -> Option<(Vec<u8>, Option<u64>)> {
        items(&self.engine).remove(&(0, key.to_vec())).map(|(value, expires_at_ms, _)| (value, expires_at_ms))
    }
}

const KEY: &[u8] = b"key";

fn set(value: &'static [u8]) -> Effect<'static> {
    Effect::Set { database: 0, slot: slot_of(0, KEY), key: KEY, value, class: None, expires_at_ms: None }
}

#[test]
fn old_value_stays_until_last_part_arrives() {
    let target = Target::new(16 << 20);
    target.apply(set(b"old"));
    for (offset, bytes) in [(0, &b"0123"[..]), (4, b""), (4, b"45678")] {
        assert!(target.part(KEY, offset, bytes));
        assert_eq!(target.get(KEY), Some((b"old".to_vec(), None)));
    }
    // Parts of another key, and clearing another database, do not affect the staging.
    assert!(target.part(b"other", 0, b"abcde"));
    assert!(target.apply(Effect::Clear { database: Some(3) }));
    assert!(target.apply(Effect::Expiry { database: 0, slot: slot_of(0, KEY), key: KEY, expires_at_ms: Some(77) }));
    assert!(target.part(KEY, 9, b"9"));
    assert_eq!(target.get(KEY), Some((b"0123456789".to_vec(), Some(10))), "the last part's expiry wins");
    assert!(target.part(b"other", 5, b"fghij"));
    assert_eq!(target.get(b"other").map(|item| item.0), Some(b"abcdefghij".to_vec()));
}

#[test]
fn overwrite_or_out_of_order_part_cancels_staging() {
    type Ends = fn(&Target) -> bool;
    let ends: [Ends; 6] = [
        |target| target.apply(set(b"new")),
        |target| target.apply(Effect::Remove { database: 0, slot: slot_of(0, KEY), key: KEY }),
        |target| target.apply(Effect::Clear { database: None }),
        |target| target.apply(Effect::Clear { database: Some(0) }),
        |target| target.part(KEY, 5, b"56"),
        |target| target.part(KEY, 3, b"34"),
    ];
    for (number, end) in ends.iter().enumerate() {
        let target = Target::new(16 << 20);
        let empty = target.engine.used_bytes();
        assert!(target.part(KEY, 0, b"0123"));
        assert!(target.engine.used_bytes() > empty);
        assert!(end(&target));
        let after = items(&target.engine);
        assert!(target.part(KEY, 4, b"456789"), "an ignored part is not an out-of-memory failure");
        assert_eq!(items(&target.engine), after, "{number}");
        assert_eq!(after.len(), usize::from(number == 0));
        assert!(target.partition.stagings.lock().is_empty());
        // A part at offset 0 restarts the transfer, even if the previous one is incomplete.
        assert!(target.part(KEY, 0, b"012345") && target.part(KEY, 0, b"xx") && target.part(KEY, 2, b"23456789"));
        assert_eq!(target.get(KEY).map(|item| item.0), Some(b"xx23456789".to_vec()));
    }
}

#[test]
fn oversized_value_is_dropped_along_with_old_value() {
    let target = Target::new(1 << 20);
    target.apply(set(b"old"));
    let part = Effect::Part {
        class: None,
        database: 0,
        slot: slot_of(0, KEY),
        key: KEY,
        expires_at_ms: None,
        total: 2 << 20,
        offset: 0,
        bytes: &[1; 1000],
    };
    assert!(!target.apply(part));
    assert_eq!(target.get(KEY), None);
    assert!(target.partition.stagings.lock().is_empty());
}

#[test]
fn abandoned_staging_is_dropped_after_two_terms() {
    let target = Target::new(16 << 20);
    target.partition.stagings.lock().note_term(3);
    target.part(KEY, 0, b"0123");
    // Entries from the staging's own term may still arrive together with the first entry of the next term.
    target.partition.stagings.lock().note_term(4);
    assert!(!target.partition.stagings.lock().is_empty());
    target.partition.stagings.lock().note_term(6);
    assert!(target.partition.stagings.lock().is_empty());
}

/// The sample has a list of 100 integers, a patch that appends -7, and a string whose growth is undone.
#[test]
fn stored_chunk_with_compact_encodings_loads() {
    let chunk = include_bytes!("../../../tests/fixtures/partition-files/compact.chunk");
    let target = Target::new(16 << 20);
    for (_, effect) in super::effect::decode_with_undo(chunk) {
        assert!(target.apply(effect));
    }

    let mut ids = vec![Kind::List.number()];
    for number in (0..100).chain([-7]) {
        Op::Add { member: number.to_string().as_bytes() }.encode(&mut ids);
    }
    assert_eq!(target.get(b"ids").map(|item| item.0), Some(ids));
    assert_eq!(target.get(b"log").map(|item| item.0), Some(b"committed".to_vec()));
}

/// The sample's strings have the class that their content does not suggest, except for the old ones, which have none.
#[test]
fn stored_chunk_with_classes_loads() {
    let chunk = include_bytes!("../../../tests/fixtures/partition-files/classes.chunk");
    let target = Target::new(16 << 20);
    for (_, effect) in super::effect::decode_with_undo(chunk) {
        assert!(target.apply(effect));
    }

    let class_of = |key: &str| Some(target.engine.lock(slot_of(0, key.as_bytes())).peek(0, key.as_bytes(), 0)?.class());
    assert_eq!(["number", "undone", "old page"].map(class_of), [Some(Class::Cached); 3]);
    assert_eq!(["log", "parts", "old counter", "old bitmap"].map(class_of), [Some(Class::Data); 4]);
}

#[test]
fn scan_carries_classes_once_all_nodes_read_them() {
    for (is_shared, expected) in [(true, Class::Data), (false, Class::Cached)] {
        let source = engine(16 << 20);
        source.share_classes(is_shared);

        let values = [(&b"whole"[..], vec![b'v'; 10]), (b"parts", vec![b'v'; 3 * PART])];
        for (key, value) in &values {
            let mut guard = source.lock(slot_of(0, key));
            guard.classify(Class::Data);
            guard.set(0, key, ValueRef::String(value), None, NS, 0).expect("room");
        }

        let target = Target::new(16 << 20);
        let mut apply = |_, tagged: (Tags<'_>, Effect<'_>)| assert!(target.receive(tagged));
        let mut cursor = Some(Engine::cursor_of(0));
        while let Some(at) = cursor {
            cursor = walk::in_parts_of(PART, &source, (at, SLOTS), PART, &|_, _| true, &mut apply);
        }

        for (key, _) in values {
            assert_eq!(target.engine.lock(slot_of(0, key)).peek(0, key, 0).map(|entry| entry.class()), Some(expected));
        }
    }
}

#[test]
fn edit_of_packed_value_logs_only_the_change() {
    let source = Source::new(1);
    let target = Target::new(16 << 20);
    for number in 0..100u64 {
        let mut guard = source.engine.lock(slot_of(0, KEY));
        let put = |edit: &mut Edit| edit.put_field(&(number * 7 % 60).to_be_bytes(), &value(20, number), None);
        guard.edit((0, KEY), Kind::Hash, NS, None, 100, 0, put).expect("room");
    }

    for bytes in source.log.0.lock().iter() {
        assert!(bytes.len() < 250, "{}", bytes.len());
        assert!(target.apply(decode_tagged(bytes).expect("an effect").1));
    }
    assert_eq!(target.get(KEY).map(|item| item.0), items(&source.engine).pop_first().map(|(_, item)| item.0));
}

#[test]
fn contradicting_patch_removes_key_from_complete_replica() {
    let source = Source::new(1);
    let target = Target::new(16 << 20);
    for field in [b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"h"] {
        let mut guard = source.engine.lock(slot_of(0, KEY));
        let put = |edit: &mut Edit| edit.put_field(field, &value(40, 1), None);
        guard.edit((0, KEY), Kind::Hash, NS, None, 100, 0, put).expect("room");
    }
    let log = source.log.0.lock();
    let first = decode_tagged(&log[0]).expect("an effect");
    let last = decode_tagged(&log[log.len() - 1]).expect("an effect");
    assert!(matches!(last.1, Effect::Patch { .. }));
    assert!(target.receive(first));

    // During a sync, the value may be newer than the patch.
    assert!(target.receive(last));
    assert!(target.get(KEY).is_some());

    let is_stored = target.with_applier(|applier| {
        applier.is_exact = true;
        applier.apply(last)
    });
    assert!(!is_stored);
    assert_eq!(target.get(KEY), None);
}

/// Records all of the source's changes, like a partition's log.
#[derive(Debug, Default)]
struct Log(Mutex<Vec<Vec<u8>>>);

impl Log {
    fn push(&self, (tags, effect): (Tags<'_>, Effect<'_>)) {
        let mut bytes = Vec::new();
        put_tags(tags, &mut bytes);
        effect.encode(&mut bytes);
        self.0.lock().push(bytes);
    }

    fn len(&self) -> usize {
        self.0.lock().len()
    }
}

impl Journal for Log {
    fn record(&self, slot: u16, change: EntryChange<'_>) -> bool {
        let (mut ops, mut of_value) = (Vec::new(), Tags::NONE);
        let effect = match change {
            EntryChange::Set { database, key, value, class, expires_at_ms, tags, .. } => {
                of_value = tags;
                Effect::set((database, slot), key, value, class, expires_at_ms, &mut ops)
            }
            EntryChange::Tags { database, key, tags, .. } => Effect::Tags { database, slot, key, tags },
            EntryChange::Edit { database, key, ops, .. } => Effect::Edit { database, slot, key, ops },
            EntryChange::Splice { database, key, at, bytes, .. } => Effect::Splice { database, slot, key, at, bytes },
            EntryChange::Patch { database, key, patch, .. } => Effect::Patch { database, slot, key, patch },
            EntryChange::Range { database, key, range, .. } => Effect::Range { database, slot, key, range },
            EntryChange::Truncate { .. } => unreachable!("only undo data truncates"),
            EntryChange::Expiry { database, key, expires_at_ms, .. } => {
                Effect::Expiry { database, slot, key, expires_at_ms }
            }
            EntryChange::Remove { database, key, .. } => Effect::Remove { database, slot, key },
        };
        self.push((of_value, effect));
        true
    }
}

/// Applies an `Elements` effect that adds `numbers` to a set.
fn members(numbers: std::ops::Range<u64>, is_first: bool, is_last: bool, apply: &dyn Fn(Effect<'_>) -> bool) {
    let mut ops = Vec::new();
    numbers.for_each(|number| Op::Add { member: &number.to_be_bytes() }.encode(&mut ops));
    let (slot, kind) = (slot_of(0, KEY), Kind::Set.number());
    let ops = &ops[..];
    assert!(apply(Effect::Elements { database: 0, slot, key: KEY, expires_at_ms: None, kind, is_first, is_last, ops }));
}

#[test]
fn edits_apply_to_partially_received_collection() {
    let target = Target::new(16 << 20);
    let apply = |effect: Effect<'_>| target.apply(effect);
    let edit = |op: Op<'_>| {
        let mut ops = Vec::new();
        op.encode(&mut ops);
        assert!(target.apply(Effect::Edit { database: 0, slot: slot_of(0, KEY), key: KEY, ops: &ops }));
    };
    // An edit has no effect if the collection does not exist.
    edit(Op::Add { member: b"early" });
    assert_eq!(target.get(KEY), None);
    target.apply(set(b"old"));
    members(0..10, true, false, &apply);
    edit(Op::Drop { key: &3u64.to_be_bytes() });
    edit(Op::Add { member: b"new" });
    assert_eq!(target.get(KEY).map(|item| item.0), Some(b"old".to_vec()));
    members(10..12, false, true, &apply);
    assert!(target.partition.stagings.lock().is_empty());
    let set_of = |numbers: &[u64]| {
        let mut ops: Vec<Vec<u8>> = Vec::new();
        let mut put = |member: &[u8]| {
            let mut bytes = Vec::new();
            Op::Add { member }.encode(&mut bytes);
            ops.push(bytes);
        };
        numbers.iter().for_each(|number| put(&number.to_be_bytes()));
        put(b"new");
        ops.sort();
        [vec![Kind::Set.number()], ops.concat()].concat()
    };
    assert_eq!(target.get(KEY).map(|item| item.0), Some(set_of(&[0, 1, 2, 4, 5, 6, 7, 8, 9, 10, 11])));
    // If the key is removed during a transfer, the remaining elements are ignored.
    members(20..30, true, false, &apply);
    assert!(target.apply(Effect::Remove { database: 0, slot: slot_of(0, KEY), key: KEY }));
    members(30..40, false, true, &apply);
    assert_eq!(target.get(KEY), None);
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

struct Source {
    engine: Engine,
    log: Arc<Log>,
    random: Random,
    now_ms: u64,
}

impl Source {
    /// Creates a source with so little memory that large values cause evictions.
    fn new(seed: u64) -> Source {
        let engine = engine(1 << 20);
        let log = Arc::new(Log::default());
        engine.set_journal(Arc::clone(&log) as Arc<dyn Journal>);
        (0..SLOTS).for_each(|slot| engine.set_role(slot, SlotRole::Journaled));
        Source { engine, log, random: Random(seed ^ 0x9e37_79b9), now_ms: 1000 }
    }

    /// Applies a random batch of between 1 and 300 operations to a collection.
    fn change(&mut self) {
        let Source { engine, random, now_ms, .. } = self;
        let (database, key) = (random.below(2) as u16, vec![random.below(8) as u8, 100 + random.below(10) as u8]);
        let kind = [Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Stream][usize::from(key[1] % 5)];
        let (count, seed) = ([1, 3, 40, 300][random.below(4) as usize], random.below(1 << 20));
        let expires_at_ms = (random.below(6) == 0).then(|| *now_ms + random.below(500));
        let reserve = count as usize * 100;
        let Ok(mut guard) = engine.reserve_and_lock(slot_of(0, &key), NS, reserve as u64, *now_ms) else { return };
        let mut random = Random(seed);
        // The edit is skipped if memory runs out.
        let _ = guard.edit((database, &key), kind, NS, expires_at_ms, reserve, *now_ms, |edit| {
            for _ in 0..count {
                change_one(edit, kind, &mut random);
            }
        });
    }

    /// Performs one random operation: a write, removal, expiry change, invalidation, clock advance or, rarely, a flush.
    fn live(&mut self) {
        if self.random.below(3) == 0 {
            return self.change();
        }
        let Source { engine, random, now_ms, log } = self;
        let (database, key) = (random.below(2) as u16, vec![random.below(8) as u8, random.below(12) as u8]);
        let slot = slot_of(0, &key);
        let expires_at_ms = (random.below(3) == 0).then(|| *now_ms + random.below(300));
        match random.below(23) {
            0..8 => {
                let lengths = [0, 10, PART - 1, PART, PART + 1, 2 * PART, 3 * PART, 12 * PART];
                let length = lengths[random.below(8) as usize];
                let value = value(length, random.below(1 << 20));
                let reserve = charge(key.len(), length as u64);
                if let Ok(mut guard) = engine.reserve_and_lock(slot, NS, reserve + 40, *now_ms) {
                    match random.below(4) {
                        0 => guard.untag(),
                        1 => guard.tag((0..random.below(4)).map(|_| TagHash(random.below(9)))),
                        _ => {}
                    }
                    guard.set(database, &key, ValueRef::String(&value), expires_at_ms, NS, *now_ms).expect("room");
                }
            }
            8..11 => drop(engine.lock(slot).remove(database, &key, *now_ms).expect("taken")),
            11..15 => drop(engine.lock(slot).set_expiry(database, &key, expires_at_ms, *now_ms).expect("taken")),
            15 => {
                // Append or overwrite. The value is unchanged if memory runs out.
                let length = engine.lock(slot).peek(database, &key, *now_ms).map_or(0, |found| found.value().bytes());
                let at = if random.below(2) == 0 { length } else { random.below(length + 1) } as usize;
                let patch = value([3, PART, 4 * PART][random.below(3) as usize], random.below(1 << 20));
                let place = (database, &key[..]);
                let spliced = engine.lock(slot).splice(place, at, &patch, false, *now_ms);
                if let Ok(Spliced::NeedsSpace(bytes)) = spliced
                    && let Ok(mut guard) = engine.reserve_and_lock(slot, NS, charge(key.len(), bytes as u64), *now_ms)
                {
                    let _ = guard.splice(place, at, &patch, true, *now_ms);
                }
            }
            16 => *now_ms += random.below(100),
            17 => drop(engine.expire_step(0, *now_ms, usize::MAX)),
            20..22 => {
                let tags = (0..random.below(4)).map(|_| TagHash(random.below(9)));
                engine.lock(slot).set_tags(database, &key, tags, *now_ms).expect("taken");
            }
            22 => {
                let invalidations = engine.invalidations();
                let subject = match random.below(4) {
                    0 => InvalidationTarget::Prefix(database, key[..1].into()),
                    _ => InvalidationTarget::Tag(TagHash(random.below(9))),
                };
                invalidations
                    .put(&[subject], invalidations.clock() + 1, false, *now_ms)
                    .expect("the invalidation table has room");
            }
            18 if random.below(40) == 0 => {
                log.push((Tags::NONE, Effect::Clear { database: Some(database) }));
                engine.clear_database(database);
            }
            _ => drop(engine.lock(slot).get(database, &key, NS, *now_ms).map(|_| ())),
        }
    }

    fn live_for(&mut self, steps: u64) {
        (0..steps).for_each(|_| self.live());
    }

    fn step(&self, cursor: u64, bytes_max: usize, emit: &mut dyn FnMut((Tags<'_>, Effect<'_>))) -> Option<u64> {
        walk::in_parts_of(PART, &self.engine, (cursor, SLOTS), bytes_max, &|_, _| true, &mut |_, tagged| emit(tagged))
    }
}

fn change_one(edit: &mut Edit, kind: Kind, random: &mut Random) {
    let member = format!("member:{}", random.below(900)).into_bytes();
    let adds = random.below(4) > 0;
    let length = || edit.value().as_list().map_or(0, |list| list.len());
    match kind {
        Kind::Hash if adds => {
            let expires_at_ms = (random.below(4) == 0).then(|| edit.now_ms() + 1 + random.below(2000));
            edit.put_field(&member, &value(random.below(40) as usize, random.below(99)), expires_at_ms);
        }
        Kind::Hash => _ = edit.remove_field(&member),
        Kind::Set if adds => _ = edit.add(&member),
        Kind::Set => _ = edit.remove_member(&member),
        Kind::SortedSet if adds => _ = edit.put_score(&member, random.below(50) as f64 / 4.0),
        Kind::SortedSet => _ = edit.remove_scored(&member),
        Kind::Stream => change_stream(edit, random),
        _ if length() == 0 => edit.push_back(&member),
        _ => {
            let length = length();
            let at = random.below(length as u64) as usize;
            match random.below(12) {
                0..3 => edit.push_front(&member),
                3..6 => edit.push_back(&member),
                6 => edit.insert(at, &member),
                7 => edit.set_item(at, &member),
                8 => edit.remove_items(0..1, |_| {}),
                9 => edit.remove_items(length - 1..length, |_| {}),
                10 => edit.remove_items(at..(at + 3).min(length), |_| {}),
                _ => edit.remove_each(&(at..length).step_by(7).take(5).collect::<Vec<usize>>()),
            }
        }
    }
}

fn change_stream(edit: &mut Edit, random: &mut Random) {
    let name = |random: &mut Random| format!("name{}", random.below(3)).into_bytes();
    let (group, consumer) = (name(random), name(random));
    let last = edit.stream().last_id();
    let id = StreamId::new(1, random.below(last.sequence + 1));
    let has_group = edit.stream().group(&group).is_some();
    match random.below(24) {
        0..12 => {
            let value = value(random.below(60) as usize, random.below(99));
            edit.append_entry(StreamId::new(1, last.sequence + 1), &[(&consumer, &value), (b"f", &group)]);
        }
        12 => _ = edit.delete_entry(id),
        13 => {
            let keep = Keep::Length(edit.stream().len().saturating_sub(random.below(60)));
            let precision = if random.below(2) == 0 { Precision::Exact } else { Precision::Nodes { limit: None } };
            edit.trim_entries(keep, precision);
        }
        14 => edit.set_stream(last, edit.stream().entries_added() + 1, id),
        15 | 16 => edit.put_group(&group, id, Some(random.below(5)).filter(|read| *read > 0)),
        17 if random.below(6) == 0 => _ = edit.remove_group(&group),
        18 if has_group => edit.put_consumer(&group, &consumer, random.below(9), None),
        19 if random.below(4) == 0 => _ = edit.remove_consumer(&group, &consumer),
        20..23 if has_group => edit.put_pending(&group, id, &consumer, 7, random.below(9)),
        _ => _ = edit.remove_pending(&group, id),
    }
}

fn check(source: &Source, target: &Target, seed: u64) {
    target.engine.invalidations().merge(&source.engine.invalidations().all(), Default::default(), 0);
    let (expected, held) = (items(&source.engine), items(&target.engine));
    let differ = expected.iter().filter(|(id, item)| held.get(*id) != Some(*item)).map(|(id, _)| id);
    assert_eq!(differ.collect::<Vec<_>>(), Vec::<&(u16, Vec<u8>)>::new(), "seed {seed}");
    assert_eq!(held.len(), expected.len(), "seed {seed}");
}

/// Returns the number of seeds for a test that has `all` at its full size.
fn seeds(all: u64) -> u64 {
    sized(8, all)
}

#[test]
fn scan_interleaved_with_log_reproduces_source() {
    let mut evicted = 0;
    for seed in 0..seeds(60) {
        let mut source = Source::new(seed);
        source.live_for(300);
        // The target does not receive the changes made before the scan.
        source.log.0.lock().clear();
        let mut cursor = Some(Engine::cursor_of(0));
        while let Some(at) = cursor {
            cursor = source.step(at, 1000, &mut |tagged| source.log.push(tagged));
            let steps = source.random.below(4);
            source.live_for(steps);
        }
        source.live_for(20);
        let target = Target::new(64 << 20);
        for effect in source.log.0.lock().iter() {
            assert!(target.receive(decode_tagged(effect).expect("the effect is valid")));
        }
        check(&source, &target, seed);
        assert!(target.partition.stagings.lock().is_empty(), "seed {seed}");
        evicted += source.engine.stats()[0].evictions;
    }
    assert!(evicted > 100 * seeds(60) / 60, "{evicted}");
}

/// Runs a full sync while the source keeps changing. Given an inventory and its invalidation time, skips the entries
/// that the target already has. Returns the number of entries skipped.
fn sync(source: &mut Source, target: &Target, inventory: Option<(Inventory, u64)>) -> usize {
    let mut comparison = inventory
        .as_ref()
        .map(|(inventory, logical_time)| Comparison::new(member(1), *logical_time, inventory.fingerprints.clone()));
    let mut inventory = inventory.map(|(inventory, _)| inventory);
    let (mut applied, mut kept) = (source.log.len(), 0);
    let mut chunks: Vec<(usize, Vec<u8>)> = Vec::new();
    let mut cursor = Some(Engine::cursor_of(0));
    let mut first = Vec::from_iter(inventory.is_some().then_some(ReplicaOutput::Clear));
    let entries = |source: &Source, applied: &mut usize, to: usize| {
        let effects = source.log.0.lock()[*applied..to.max(*applied)].to_vec();
        *applied = to.max(*applied);
        vec![ReplicaOutput::Apply(effects.into_iter().map(Into::into).collect())]
    };
    // Delay chunks and log entries randomly, but never load a chunk that is older than the applied log.
    while cursor.is_some() || !chunks.is_empty() {
        if let Some(at) = cursor.filter(|_| chunks.len() < 4) {
            let (mut chunk, as_of) = (Vec::new(), source.log.len());
            cursor =
                walk::in_parts_of(PART, &source.engine, (at, SLOTS), 1000, &|_, _| true, &mut |is_dead, tagged| {
                    match !is_dead && comparison.as_mut().is_some_and(|comparison| comparison.keeps(tagged)) {
                        _ if is_dead => {}
                        true => kept += 1,
                        false => super::effect::push_to_chunk(tagged, &mut chunk),
                    }
                });
            let steps = source.random.below(3);
            source.live_for(steps);
            let compared = comparison.as_ref().map(|comparison| comparison.chunk(&chunk, cursor.is_none()));
            chunks.push((as_of, compared.unwrap_or(chunk)));
        }
        if first.is_empty() {
            let oldest = chunks.first().map_or(applied, |(as_of, _)| *as_of);
            let to = applied + source.random.below((oldest.saturating_sub(applied) + 1) as u64) as usize;
            target.carry_out(entries(source, &mut applied, to), &mut inventory);
        }
        if !chunks.is_empty() && (cursor.is_none() || source.random.below(2) == 0) {
            first.push(ReplicaOutput::Load(chunks.remove(0).1.into()));
            target.carry_out(std::mem::take(&mut first), &mut inventory);
        }
    }
    target.carry_out(entries(source, &mut applied, source.log.len()), &mut inventory);
    kept
}

#[test]
fn full_sync_and_log_reproduce_source() {
    for seed in 0..seeds(60) {
        let mut source = Source::new(seed);
        source.live_for(300);
        let target = Target::new(64 << 20);
        sync(&mut source, &target, None);
        check(&source, &target, seed);
    }
}

#[test]
fn differential_sync_reproduces_source() {
    let mut kept = 0;
    for seed in 0..seeds(200) {
        let mut source = Source::new(seed);
        source.live_for(300);
        // Populate the target as if from a file.
        let (target, logical_time) = (Target::new(64 << 20), source.engine.invalidations().clock());
        target.engine.invalidations().merge(&source.engine.invalidations().all(), Default::default(), 0);
        walk::walk(
            &source.engine,
            Engine::cursor_of(0),
            SLOTS,
            usize::MAX,
            &|_, _| true,
            &mut |is_dead, (tags, effect)| {
                let Some((database, slot, key)) = effect.place().filter(|_| !is_dead) else { return };
                let saved = target.engine.lock(slot).check_saved(database, key, tags, logical_time, false);
                let dcache_engine::SavedEntry::Valid(tags) = saved else { panic!("{saved:?}") };
                assert!(target.receive((Tags::of_entry(&tags), effect)));
            },
        );
        source.live_for(seed % 8 * 20);
        let Some(inventory) = Inventory::take(&target.engine, &target.partition, member(1), logical_time) else {
            continue;
        };
        kept += sync(&mut source, &target, Some((inventory, logical_time)));
        target.engine.invalidations().merge(&source.engine.invalidations().all(), Default::default(), 0);
        let [expected, held] = [&source.engine, &target.engine].map(|engine| {
            let hashes = |tags: &[u8]| Tags::of_entry(tags).hashes().collect::<Vec<TagHash>>();
            let without_logical_time =
                items(engine).into_iter().map(|(id, (value, at, tags))| (id, value, at, hashes(&tags)));
            without_logical_time.collect::<Vec<_>>()
        });
        let differs = expected.iter().zip(&held).find(|(expected, held)| expected != held);
        assert_eq!(differs.map(|(expected, held)| (&expected.0, &held.0)), None, "seed {seed}");
        assert_eq!(held.len(), expected.len(), "seed {seed}");
    }
    assert!(kept as u64 > 5 * seeds(200), "{kept}");
}

#[test]
fn inventory_is_resent_only_when_possibly_lost() {
    let target = Target::new(64 << 20);
    assert!(target.part(KEY, 0, b"0123456789"));
    let inventory = Inventory::take(&target.engine, &target.partition, member(1), 0);
    let mut inventory = inventory.expect("the partition has an entry");
    let queue = Queues::new(0, 1).of(member(2).node);
    let mut send = |to, attempt| inventory.send(&queue, PartitionId(0), member(to), attempt);
    assert_eq!([send(2, 0), send(2, 0)], [8, 0]);
    queue.clear();
    assert_eq!([send(2, 0), send(2, 0)], [8, 0], "the connection failed");
    assert_eq!([send(2, 1), send(2, 1)], [8, 0], "the first chunk was lost");
    queue.push(|out| out.resize(5 << 20, 0));
    assert_eq!(send(3, 1), 0, "the queue is full");
    queue.drain_into(&mut Vec::new());
    assert_eq!([send(3, 1), send(3, 1)], [8, 0], "the primary changed");

    let chunk = Comparison::new(member(1), 0, inventory.fingerprints.clone()).chunk(&[], false);
    let mut inventory = Some(inventory);
    target.carry_out(vec![ReplicaOutput::Clear, ReplicaOutput::Load(chunk.into())], &mut inventory);
    queue.clear();
    let sent = inventory.map(|mut inventory| inventory.send(&queue, PartitionId(0), member(3), 2));
    assert_eq!(sent, Some(0), "the sync has started");
}
