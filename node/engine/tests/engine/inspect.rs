//! Tests of the largest-entries search and random sampling, checked against the full set of entries.

use dcache_engine::*;
use proptest::prelude::*;

const SLOTS: u16 = 64;
const NS: NamespaceId = NamespaceId::DEFAULT;

fn slot_of(key: &[u8]) -> u16 {
    key.iter().fold(0, |sum: u16, byte| sum.wrapping_mul(31).wrapping_add(u16::from(*byte))) % SLOTS
}

fn filled(sizes: &[usize]) -> Engine {
    let engine =
        Engine::new(EngineConfig { memory_bytes: 64 << 20, slots: SLOTS, threads: 2, slot_of: |_, key| slot_of(key) });
    for (number, size) in sizes.iter().enumerate() {
        let (key, value) = (format!("key:{number}"), vec![b'v'; *size]);
        let slot = slot_of(key.as_bytes());
        let mut guard = engine.reserve_and_lock(slot, NS, charge(key.len(), *size as u64), 0).unwrap();
        let expires_at_ms = number.is_multiple_of(4).then_some(1000 + number as u64);
        guard.set(0, key.as_bytes(), ValueRef::String(&value), expires_at_ms, NS, 0).unwrap();
    }
    engine
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    #[test]
    fn largest_entries_are_found_in_order(
        sizes in proptest::collection::vec(prop_oneof![9 => 0..200usize, 1 => 0..40_000usize], 1..400),
        count in 1..30usize,
        is_late: bool,
    ) {
        let engine = filled(&sizes);
        // At time 5000, a quarter of the entries have expired but are still stored.
        let now_ms = if is_late { 5000 } else { 0 };
        let wanted = |slot: u16| slot != 3;
        let mut expected: Vec<u64> = (0..sizes.len())
            .filter(|number| !is_late || number % 4 != 0)
            .map(|number| (format!("key:{number}"), sizes[number]))
            .filter(|(key, _)| wanted(slot_of(key.as_bytes())))
            .map(|(key, size)| (key.len() + size) as u64)
            .collect();
        expected.sort_unstable_by(|a, b| b.cmp(a));
        let largest = engine.largest(count, now_ms, wanted);
        let found: Vec<u64> = largest.entries.iter().map(|entry| entry.bytes).collect();
        prop_assert_eq!(&found[..], &expected[..count.min(expected.len())]);
        prop_assert!(expected.get(count).is_none_or(|next| *next <= largest.others_at_most));
    }

    #[test]
    fn sample_returns_distinct_existing_entries(
        sizes in proptest::collection::vec(0..50usize, 1..600),
        count in 1..200usize,
        seed: u64,
    ) {
        let engine = filled(&sizes);
        let some = engine.sample(count, seed, 0, |_| true);
        prop_assert!(some.len() >= count.min(sizes.len()) && some.len() <= count * 2);
        let mut keys: Vec<&[u8]> = some.iter().map(|entry| &entry.key[..]).collect();
        keys.sort_unstable();
        keys.dedup();
        prop_assert_eq!(keys.len(), some.len());
        for entry in &some {
            let number: usize = std::str::from_utf8(&entry.key[4..]).unwrap().parse().unwrap();
            prop_assert_eq!(entry.bytes, (entry.key.len() + sizes[number]) as u64);
            prop_assert_eq!(entry.expires_at_ms, number.is_multiple_of(4).then_some(1000 + number as u64));
        }
    }
}

#[test]
fn large_collection_size_includes_heap_memory() {
    let engine = filled(&[100; 500]);
    let slot = slot_of(b"hash");
    let fill = |hash: &mut Edit| {
        (0..5000).for_each(|n| {
            hash.put_field(format!("field:{n}").as_bytes(), &[b'x'; 100], None);
        })
    };
    engine
        .reserve_and_lock(slot, NS, 1000, 0)
        .unwrap()
        .edit((0, b"hash"), Kind::Hash, NS, None, 600_000, 0, fill)
        .unwrap();
    let largest = engine.largest(1, 0, |_| true);
    assert_eq!((&largest.entries[0].key[..], largest.entries[0].kind), (&b"hash"[..], Kind::Hash));
    assert!(largest.entries[0].bytes > 500_000, "{}", largest.entries[0].bytes);
}
