//! Tests that the metadata of memcached items reaches a replica, with and without the notes of release 0.3.0.

use super::*;
use crate::effect::decode_with_undo;
use dcache_engine::{ItemMeta, NOTES_DATABASE, Note};

const ITEM: ItemMeta = ItemMeta { flags: 7, id: 99, state: 1 };

/// A primary and the log of its changes.
struct Primary {
    engine: Engine,
    log: Arc<Log>,
}

impl Primary {
    fn new(shares_classes: bool) -> Primary {
        let engine = engine(16 << 20);
        let log = Arc::new(Log::default());

        engine.share_classes(shares_classes);
        engine.set_journal(log.clone());
        (0..SLOTS).for_each(|slot| engine.set_role(slot, SlotRole::Journaled));
        Primary { engine, log }
    }

    fn lock(&self) -> dcache_engine::Guard<'_> {
        self.engine.lock(slot_of(0, KEY))
    }

    fn store(&self, value: &[u8], item: Option<ItemMeta>) {
        let mut guard = self.lock();
        if let Some(item) = item {
            guard.describe((0, KEY), NS, item, 0);
        }
        guard.set(0, KEY, ValueRef::String(value), None, NS, 0).expect("room");
    }

    /// Returns the encoded effects of a scan.
    fn scan(&self) -> Vec<Vec<u8>> {
        let log = Log::default();
        let mut cursor = Some(Engine::cursor_of(0));
        while let Some(at) = cursor {
            cursor = walk::in_parts_of(PART, &self.engine, (at, SLOTS), PART, &|_, _| true, &mut |_, it| log.push(it));
        }
        log.0.into_inner()
    }
}

/// The entries of a node of release 0.3.0: the value and the expiry of [`KEY`] in each database.
#[derive(Default)]
struct OlderReplica(BTreeMap<u16, (Vec<u8>, Option<u64>)>);

impl OlderReplica {
    fn receive(&mut self, (tags, effect): (Tags<'_>, Effect<'_>)) {
        assert_eq!(tags.item(), None, "release 0.3.0 cannot decode it");

        match effect {
            Effect::Set { database, value, class: None, expires_at_ms, .. } => {
                self.0.insert(database, (value.to_vec(), expires_at_ms));
            }
            Effect::Part { database, class: None, bytes, .. } => self.0.entry(database).or_default().0.extend(bytes),
            Effect::Expiry { database, expires_at_ms, .. } => {
                self.0.get_mut(&database).expect("a key").1 = expires_at_ms
            }
            Effect::Remove { database, .. } => _ = self.0.remove(&database),
            Effect::Tags { tags, .. } => assert_eq!(tags.item(), None, "release 0.3.0 cannot decode it"),
            effect => panic!("unexpected {effect:?}"),
        }
    }

    fn item(&self) -> Option<ItemMeta> {
        let (note, note_expiry) = self.0.get(&NOTES_DATABASE)?;
        let (value, expiry) = self.0.get(&0).expect("a note does not outlive its value");
        let note = Note::decode(note).expect("a note");

        assert!(note.is_for(value) && note_expiry == expiry);
        Some(note.item)
    }
}

fn item_of(engine: &Engine, key: &[u8]) -> Option<ItemMeta> {
    engine.lock(slot_of(0, key)).peek(0, key, 0)?.tags().item()
}

fn note(encoded: &[u8]) -> Effect<'_> {
    let slot = slot_of(0, KEY);
    Effect::Set { database: NOTES_DATABASE, slot, key: KEY, value: encoded, class: None, expires_at_ms: None }
}

#[test]
fn replicas_of_both_releases_follow_an_item() {
    type Change = fn(&Primary);
    let changes: [(Change, Option<ItemMeta>); 10] = [
        (|primary| primary.store(b"a", Some(ITEM)), Some(ITEM)),
        (|primary| _ = primary.lock().set_expiry(0, KEY, Some(77), 0), Some(ITEM)),
        (|primary| _ = primary.lock().set_tags(0, KEY, [TagHash(1)], 0), Some(ITEM)),
        (|primary| primary.store(b"a", None), None),
        (|primary| _ = primary.lock().set_item(0, KEY, Some(ITEM), 0), Some(ITEM)),
        (|primary| _ = primary.lock().splice((0, KEY), 0, b"a", true, 0), None),
        (|primary| primary.store(b"b", Some(ITEM)), Some(ITEM)),
        (|primary| primary.store(b"b", Some(ItemMeta::default())), Some(ItemMeta::default())),
        (|primary| _ = primary.lock().remove(0, KEY, 0), None),
        (|primary| primary.store(b"b", None), None),
    ];

    for shares_classes in [true, false] {
        let primary = Primary::new(shares_classes);
        let target = Target::new(16 << 20);
        let mut older = OlderReplica::default();

        for (step, (change, expected)) in changes.iter().enumerate() {
            change(&primary);
            assert_eq!(item_of(&primary.engine, KEY), *expected, "step {step}");

            let effects = std::mem::take(&mut *primary.log.0.lock());
            let effects = effects.iter().map(|bytes| decode_tagged(bytes).expect("an effect"));
            effects.clone().for_each(|effect| assert!(target.receive(effect)));
            assert_eq!(items(&target.engine), items(&primary.engine), "step {step}");

            if !shares_classes {
                effects.for_each(|effect| older.receive(effect));
                assert_eq!(older.item(), *expected, "step {step}");
            }
        }
    }
}

#[test]
fn scan_carries_items_of_any_size() {
    for (shares_classes, length) in [(true, 10), (true, 3 * PART), (false, 10), (false, 3 * PART)] {
        let primary = Primary::new(shares_classes);
        primary.store(&value(length, 1), Some(ITEM));

        let target = Target::new(16 << 20);
        let mut older = OlderReplica::default();
        for bytes in primary.scan() {
            let effect = decode_tagged(&bytes).expect("an effect");
            assert!(target.receive(effect));
            if !shares_classes {
                older.receive(effect);
            }
        }

        assert_eq!(items(&target.engine), items(&primary.engine));
        assert_eq!(older.item(), (!shares_classes).then_some(ITEM));
    }
}

/// The hash is the CAS ID that release 0.3.0 reports for this value.
#[test]
fn note_has_the_encoding_of_the_previous_release() {
    let stored = [&[7, 0, 0, 0][..], &[99, 0, 0, 0, 0, 0, 0, 0], &[1], &5758987431382177385_u64.to_le_bytes()].concat();
    let note = Note::new(ITEM, b"hello world");

    assert_eq!(note.encode()[..], stored);
    assert_eq!(Note::decode(&stored), Some(note));
}

#[test]
fn note_applies_whenever_its_value_is_stored() {
    let encoded = Note::new(ITEM, b"0123456789").encode();
    let target = Target::new(16 << 20);
    let item_after = |effect| {
        assert!(target.apply(effect));
        item_of(&target.engine, KEY)
    };

    assert_eq!(item_after(note(&encoded)), None);
    assert!(target.part(KEY, 0, b"01234") && target.part(KEY, 5, b"56789"));
    assert_eq!(item_of(&target.engine, KEY), Some(ITEM), "a scan may send the note first");
    assert_eq!(item_after(set(b"0123456789")), Some(ITEM), "a scan may repeat the value");

    assert_eq!(item_after(set(b"tentative")), None);
    assert_eq!(item_after(set(b"0123456789")), Some(ITEM), "a rollback restores only the value");
    assert_eq!(items(&target.engine).len(), 1, "a note is not an entry");

    assert_eq!(item_after(Effect::Clear { database: Some(0) }), None);
    assert_eq!(item_after(set(b"0123456789")), None);
}

#[test]
fn differential_sync_notices_a_new_cas_id() {
    let primary = Primary::new(true);
    let learner = Target::new(16 << 20);

    for item in [Some(ITEM), Some(ItemMeta { id: 100, ..ITEM }), None] {
        primary.store(b"same", item);
        let inventory = Inventory::take(&learner.engine, &learner.partition, member(1), 0);
        let fingerprints = inventory.map(|inventory| inventory.fingerprints).unwrap_or_default();
        let mut comparison = Comparison::new(member(1), 0, fingerprints);

        for bytes in primary.scan() {
            let effect = decode_tagged(&bytes).expect("an effect");
            assert!(!comparison.keeps(effect), "{item:?}");
            assert!(learner.receive(effect));
        }
        assert_eq!(item_of(&learner.engine, KEY), item);
    }
}

#[test]
fn notes_require_an_ordinary_full_sync() {
    let learner = Target::new(16 << 20);
    learner.engine.share_classes(false);
    let has_inventory = || Inventory::take(&learner.engine, &learner.partition, member(1), 0).is_some();

    assert!(learner.apply(set(b"same")) && has_inventory());
    assert!(learner.apply(note(&Note::new(ITEM, b"same").encode())) && !has_inventory());
}

/// The sample has an item, one with a tag, and a string that got its CAS ID later.
#[test]
fn stored_chunk_with_items_loads() {
    let chunk = include_bytes!("../../../../tests/fixtures/partition-files/items.chunk");
    let target = Target::new(16 << 20);
    for effect in decode_with_undo(chunk) {
        assert!(target.receive(effect));
    }

    let read = ItemMeta { flags: 0, id: 100, state: 0 };
    assert_eq!(
        [&b"item"[..], b"tagged", b"read"].map(|key| item_of(&target.engine, key)),
        [ITEM, ITEM, read].map(Some)
    );

    let tags = target.engine.lock(slot_of(0, b"tagged")).tags(0, b"tagged", 0);
    assert!(Tags::of_entry(&tags).hashes().eq([TagHash(5)]));
}
