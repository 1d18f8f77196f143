//! Tests of the engine's guarantees for replication.
//!
//! Every change to a journaled slot is reported first and in order, and is not applied if the journal rejects it.
//! Entries in replica slots are retained. A slot copy visits every entry.

use dcache_engine::*;
use dcache_test_size::sized;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

const SLOTS: u16 = 8;
const NS0: NamespaceId = NamespaceId(0);

/// A database and a key. `Item` is a value and its expiry.
type Id = (u16, Vec<u8>);
type Item = (Vec<u8>, Option<u64>);

fn slot_of(key: &[u8]) -> u16 {
    u16::from(*key.last().unwrap_or(&0)) % SLOTS
}

/// A replica built only from the journaled changes.
#[derive(Debug, Default)]
struct Replica {
    items: Mutex<BTreeMap<Id, Item>>,
    refuses: AtomicBool,
    evicted_kept: AtomicU64,
}

impl Journal for Replica {
    fn record(&self, slot: u16, change: EntryChange<'_>) -> bool {
        if role_of(slot) == SlotRole::Kept {
            assert!(matches!(change, EntryChange::Remove { cause: Cause::Evicted, .. }), "{change:?}");
            self.evicted_kept.fetch_add(1, Relaxed);
            return true;
        }
        assert_eq!(role_of(slot), SlotRole::Journaled);
        if self.refuses.load(Relaxed) {
            return false;
        }
        let mut items = self.items.lock().unwrap();
        match change {
            EntryChange::Set { database, key, value, expires_at_ms, .. } => {
                items.insert((database, key.to_vec()), (value.as_string().unwrap().to_vec(), expires_at_ms));
            }
            EntryChange::Expiry { database, key, expires_at_ms, .. } => {
                items.get_mut(&(database, key.to_vec())).unwrap().1 = expires_at_ms;
            }
            EntryChange::Splice { database, key, at, bytes, .. } => {
                let value = &mut items.get_mut(&(database, key.to_vec())).unwrap().0;
                let at = at as usize;
                assert!(at <= value.len());
                value.resize(value.len().max(at + bytes.len()), 0);
                value[at..at + bytes.len()].copy_from_slice(bytes);
            }
            EntryChange::Edit { .. } | EntryChange::Patch { .. } => panic!("this test uses no collections"),
            EntryChange::Truncate { .. } => unreachable!("only undo data truncates"),
            EntryChange::Range { .. } => unreachable!("this test moves no value in parts"),
            EntryChange::Tags { .. } => unreachable!("this test uses no tags"),
            EntryChange::Remove { database, key, .. } => assert!(items.remove(&(database, key.to_vec())).is_some()),
        }
        true
    }
}

/// Returns a slot's role. Five of the eight slots are journaled, two are replica slots, and one is unreplicated.
fn role_of(slot: u16) -> SlotRole {
    match slot {
        7 => SlotRole::Own,
        2 | 5 => SlotRole::Kept,
        _ => SlotRole::Journaled,
    }
}

fn new(memory_bytes: u64, policy: Policy) -> (Engine, Arc<Replica>) {
    let engine =
        Engine::with_seed(EngineConfig { memory_bytes, slots: SLOTS, threads: 2, slot_of: |_, key| slot_of(key) }, 7);
    engine.configure(&[Some(NamespaceConfig { policy, ..NamespaceConfig::default() })]);
    let replica = Arc::new(Replica::default());
    engine.set_journal(Arc::clone(&replica) as Arc<dyn Journal>);
    (0..SLOTS).for_each(|slot| engine.set_role(slot, role_of(slot)));
    (engine, replica)
}

fn set(engine: &Engine, id: &Id, value: &[u8], expires_at_ms: Option<u64>, now_ms: u64) -> Result<(), Refused> {
    let needed = charge(id.1.len(), value.len() as u64);
    let mut guard = engine.reserve_and_lock(slot_of(&id.1), NS0, needed, now_ms)?;
    guard.set(id.0, &id.1, ValueRef::String(value), expires_at_ms, NS0, now_ms)
}

/// Returns the stored entries in slots with role `of`, including expired ones.
fn held(engine: &Engine, of: SlotRole) -> BTreeMap<Id, Item> {
    let mut held = BTreeMap::new();
    engine.scan(0, usize::MAX, 0, &mut |visit| {
        if role_of(visit.slot) == of {
            let item = (visit.value.as_string().unwrap().to_vec(), visit.expires_at_ms);
            held.insert((visit.database, visit.key.to_vec()), item);
        }
    });
    held
}

#[derive(Clone, Debug)]
enum Op {
    Set {
        id: Id,
        bytes: usize,
        ttl_ms: Option<u64>,
    },
    /// Appends to a string, or writes into its middle.
    Splice {
        id: Id,
        bytes: usize,
        appends: bool,
    },
    Get {
        id: Id,
    },
    Remove {
        id: Id,
    },
    SetExpiry {
        id: Id,
        ttl_ms: Option<u64>,
    },
    Advance {
        ms: u64,
    },
    Expire {
        stripe: usize,
    },
    Refuse {
        refuses: bool,
    },
}

fn op() -> impl Strategy<Value = Op> {
    let id = || (0u16..2, (0u16..400).prop_map(|n| n.to_be_bytes().to_vec()));
    let ttl = || prop::option::weighted(0.4, prop_oneof![1u64..40, Just(1 << 50)]);
    let bytes = prop_oneof![6 => 0usize..300, 2 => 0usize..3000, 1 => 0usize..40_000];
    prop_oneof![
        50 => (id(), bytes, ttl()).prop_map(|(id, bytes, ttl_ms)| Op::Set { id, bytes, ttl_ms }),
        15 => (id(), prop_oneof![0usize..200, 0usize..9000], prop::bool::ANY)
            .prop_map(|(id, bytes, appends)| Op::Splice { id, bytes, appends }),
        10 => id().prop_map(|id| Op::Get { id }),
        5 => id().prop_map(|id| Op::Remove { id }),
        5 => (id(), ttl()).prop_map(|(id, ttl_ms)| Op::SetExpiry { id, ttl_ms }),
        3 => (0u64..200).prop_map(|ms| Op::Advance { ms }),
        3 => (0usize..8).prop_map(|stripe| Op::Expire { stripe }),
        1 => prop::bool::weighted(0.2).prop_map(|refuses| Op::Refuse { refuses }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    /// Covers writes, expiry and eviction, whether the journal accepts or rejects them.
    #[test]
    fn journal_replay_matches_engine(
        policy in prop::sample::select(Policy::ALL.to_vec()),
        ops in prop::collection::vec(op(), 1..800),
    ) {
        let (engine, replica) = new(1 << 20, policy);
        let mut now_ms = 1000;
        for (number, op) in ops.iter().enumerate() {
            let refuses = replica.refuses.load(Relaxed);
            match op {
                Op::Set { id, bytes, ttl_ms } => {
                    let value = vec![number as u8; *bytes];
                    let result = set(&engine, id, &value, ttl_ms.map(|ttl| now_ms + ttl), now_ms);
                    let is_journaled = role_of(slot_of(&id.1)) == SlotRole::Journaled;
                    prop_assert!(!(refuses && is_journaled) || result.is_err());
                }
                Op::Splice { id, bytes, appends } => {
                    let (slot, patch) = (slot_of(&id.1), vec![!number as u8; *bytes]);
                    let before = engine.lock(slot).peek(id.0, &id.1, now_ms).map_or(0, |found| found.value().bytes());
                    let at = if *appends { before } else { before / 2 } as usize;
                    let splice = |guard: &mut Guard<'_>, has_capacity| guard.splice((id.0, &id.1), at, &patch, has_capacity, now_ms);
                    let mut spliced = splice(&mut engine.lock(slot), false);
                    if let Ok(Spliced::NeedsSpace(bytes)) = spliced {
                        let guard = engine.reserve_and_lock(slot, NS0, charge(id.1.len(), bytes as u64), now_ms);
                        spliced = guard.map_err(Refused::from).and_then(|mut guard| splice(&mut guard, true));
                    }
                    let is_journaled = role_of(slot) == SlotRole::Journaled;
                    prop_assert!(!(refuses && is_journaled) || spliced != Ok(Spliced::Done));
                }
                Op::Get { id } => drop(engine.lock(slot_of(&id.1)).get(id.0, &id.1, NS0, now_ms).map(|_| ())),
                Op::Remove { id } => {
                    let mut guard = engine.lock(slot_of(&id.1));
                    let was_there = guard.peek(id.0, &id.1, now_ms).is_some();
                    match guard.remove(id.0, &id.1, now_ms) {
                        // An expired entry in a replica slot is still stored, so it can be removed.
                        Ok(removed) => prop_assert!(removed == was_there || role_of(slot_of(&id.1)) == SlotRole::Kept),
                        Err(error) => prop_assert!(refuses && error == Refused::Journal),
                    }
                    let is_there = guard.peek(id.0, &id.1, now_ms).is_some();
                    let may_stay = refuses && role_of(slot_of(&id.1)) == SlotRole::Journaled;
                    prop_assert_eq!(is_there, was_there && may_stay);
                }
                Op::SetExpiry { id, ttl_ms } => {
                    let result = engine.lock(slot_of(&id.1)).set_expiry(id.0, &id.1, ttl_ms.map(|ttl| now_ms + ttl), now_ms);
                    prop_assert!(result.is_ok() || refuses);
                }
                Op::Advance { ms } => now_ms += ms,
                Op::Expire { stripe } => {
                    engine.expire_step(stripe % engine.stripes(), now_ms, usize::MAX);
                }
                Op::Refuse { refuses } => replica.refuses.store(*refuses, Relaxed),
            }
            if number % 16 == 0 {
                prop_assert_eq!(&held(&engine, SlotRole::Journaled), &*replica.items.lock().unwrap());
            }
        }
        prop_assert_eq!(&held(&engine, SlotRole::Journaled), &*replica.items.lock().unwrap());
    }
}

fn numbered(numbers: std::ops::Range<u32>, slots: impl Fn(u16) -> bool) -> Vec<Id> {
    numbers.map(|n| (0, n.to_be_bytes().to_vec())).filter(|id| slots(slot_of(&id.1))).collect()
}

#[test]
fn replica_entries_survive_expiry_and_eviction() {
    for policy in Policy::ALL.into_iter().filter(|policy| *policy != Policy::None).take(sized(1, usize::MAX)) {
        let (engine, replica) = new(2 << 20, policy);
        let kept = numbered(0..800, |slot| role_of(slot) == SlotRole::Kept);
        for id in &kept {
            set(&engine, id, &[1; 1000], Some(10), 0).unwrap();
        }
        // Write several times the memory limit, long after the replica entries' expiry.
        for id in numbered(1000..sized(5_000, 12_000), |slot| role_of(slot) != SlotRole::Kept) {
            set(&engine, &id, &[2; 1000], None, 1_000_000).unwrap();
        }
        for stripe in 0..engine.stripes() {
            engine.expire_step(stripe, 1_000_000, usize::MAX);
        }
        assert_eq!(held(&engine, SlotRole::Kept).len(), kept.len(), "{policy:?}");
        assert_eq!(replica.evicted_kept.load(Relaxed), 0, "{policy:?}");
        // An expired entry is hidden even in a replica slot.
        assert!(engine.lock(slot_of(&kept[0].1)).peek(0, &kept[0].1, 11).is_none());
    }
}

#[test]
fn large_write_displaces_replica_entries() {
    let (engine, _) = new(16 << 20, Policy::Lru);
    for id in numbered(0..5200, |slot| role_of(slot) == SlotRole::Kept) {
        set(&engine, &id, &[1; 10_000], None, 0).unwrap();
    }

    assert!(set(&engine, &(0, vec![7]), &vec![2; 8 << 20], None, 0).is_ok());
}

#[test]
#[cfg(feature = "volume")]
fn last_resort_eviction_of_replica_entries_is_journaled() {
    let (engine, replica) = new(2 << 20, Policy::Lru);
    let ids = numbered(0..16_000, |slot| role_of(slot) == SlotRole::Kept);
    for id in &ids {
        set(&engine, id, &[1; 1000], None, 0).unwrap();
    }
    let gone = ids.len() - held(&engine, SlotRole::Kept).len();
    assert!(gone > 0);
    assert_eq!(replica.evicted_kept.load(Relaxed), gone as u64);
}

#[test]
fn copy_visits_all_entries_in_bounded_steps() {
    let (engine, _) = new(64 << 20, Policy::Lru);
    let stays = numbered(0..20_000, |_| true);
    let comes_and_goes = numbered(20_000..40_000, |_| true);
    for id in &stays {
        set(&engine, id, &[1; 100], None, 0).unwrap();
    }
    let (first, end) = (2, 6);
    let mut seen: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
    let (mut cursor, mut turn) = (Some(Engine::cursor_of(first)), 0);
    while let Some(at) = cursor {
        let mut bytes = 0;
        cursor = engine.copy_slots(at, end, (64 << 10, 64 << 10), &|_, _| true, &mut |visit, _| {
            assert!((first..end).contains(&visit.slot));
            bytes += visit.key.len() + visit.value.bytes() as usize;
            *seen.entry(visit.key.to_vec()).or_default() += 1;
        });
        assert!(bytes < 256 << 10, "{bytes} bytes in one step");
        // Make the tables grow during the copy.
        for id in comes_and_goes.iter().skip(turn * 1000).take(1000) {
            set(&engine, id, &[2; 50], None, 0).unwrap();
        }
        turn += 1;
    }
    assert!(turn > 10);
    for id in stays.iter().filter(|id| (first..end).contains(&slot_of(&id.1))) {
        assert!(seen.get(&id.1).is_some_and(|times| *times >= 1), "{id:?}");
    }
    let twice = stays.iter().filter(|id| seen.get(&id.1).is_some_and(|times| *times > 1)).count();
    assert!(twice < stays.len() / 20, "{twice} were sent twice");
}

/// Making space for the new version of an entry can evict the old one, after the change has been journaled.
#[test]
fn entry_that_displaces_itself_stays_on_the_replica() {
    let persisted = (0, vec![0]);
    let (engine, replica) = new(1 << 20, Policy::Lru);
    engine.configure(&[Some(NamespaceConfig { scope: Scope::Expiring, ..NamespaceConfig::default() })]);

    // The last write that fits leaves no space for a second version of the entry.
    let value = vec![7; 200 << 10];
    set(&engine, &persisted, &value, Some(1 << 40), 0).unwrap();
    for other in 1..=3 {
        set(&engine, &(0, vec![other, 0]), &value, None, 0).unwrap();
    }
    assert_eq!(engine.lock(0).set_expiry(persisted.0, &persisted.1, None, 0), Ok(true));

    let replicated = replica.items.lock().unwrap();
    assert!(replicated.contains_key(&persisted));
    assert!(*replicated == held(&engine, SlotRole::Journaled));
}
