//! Tests of stale-while-revalidate in virtual time: which readers get the stale value, which one refreshes it, and when
//! it is removed.

use dcache_engine::{
    Cause, Engine, EngineConfig, EntryChange, Freshness, Journal, Kind, NamespaceConfig, NamespaceId, Policy, Refresh,
    SlotRole, ValueRef, charge,
};
use std::sync::{Arc, Mutex};

const NS0: NamespaceId = NamespaceId::DEFAULT;
const REFRESH: Refresh = Refresh { grace_ms: 60_000, lease_ms: 5_000, ahead_ms: 0 };

/// A journal that records both the changes for replicas and the notifications for clients.
#[derive(Debug, Default)]
struct Recorder(Mutex<Vec<String>>);

impl Recorder {
    fn note(&self, what: &str, key: &[u8]) {
        self.0.lock().unwrap().push(format!("{what} {}", String::from_utf8_lossy(key)));
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl Journal for Recorder {
    fn record(&self, _: u16, change: EntryChange<'_>) -> bool {
        match change {
            EntryChange::Set { key, .. } => self.note("set", key),
            EntryChange::Expiry { key, .. } => self.note("expiry", key),
            EntryChange::Remove { key, cause, .. } => self.note(&format!("remove {cause:?}"), key),
            EntryChange::Tags { key, .. } => self.note("tags", key),
            EntryChange::Edit { key, .. }
            | EntryChange::Patch { key, .. }
            | EntryChange::Range { key, .. }
            | EntryChange::Truncate { key, .. }
            | EntryChange::Splice { key, .. } => self.note("edit", key),
        }
        true
    }

    fn gone(&self, _: u16, key: &[u8], cause: Cause) {
        self.note(&format!("gone {cause:?}"), key);
    }

    fn stale(&self, _: u16, key: &[u8]) {
        self.note("stale", key);
    }
}

fn new(refresh: Refresh) -> Engine {
    let config = EngineConfig { memory_bytes: 4 << 20, slots: 4, threads: 1, slot_of: |_, _| 0 };
    let engine = Engine::with_seed(config, 7);
    engine.configure(&[Some(NamespaceConfig { policy: Policy::Lru, refresh, ..NamespaceConfig::default() })]);
    engine
}

fn set(engine: &Engine, key: &[u8], value: &[u8], expires_at_ms: u64, now_ms: u64) {
    let mut guard = engine.reserve_and_lock(0, NS0, charge(key.len(), value.len() as u64), now_ms).unwrap();
    guard.set(0, key, ValueRef::String(value), Some(expires_at_ms), NS0, now_ms).unwrap();
}

fn get(engine: &Engine, key: &[u8], now_ms: u64) -> Option<Vec<u8>> {
    engine.lock(0).get(0, key, NS0, now_ms).map(|entry| entry.value().as_string().unwrap().to_vec())
}

fn is_there(engine: &Engine, key: &[u8], now_ms: u64) -> bool {
    engine.lock(0).peek(0, key, now_ms).is_some()
}

/// Runs ten reads of key `k` every 100 ms and returns the times of the misses.
fn misses(engine: &Engine, until_ms: u64, mut missed: impl FnMut(u64)) -> Vec<u64> {
    let mut misses = Vec::new();
    for now_ms in (0..until_ms).step_by(100) {
        engine.expire_step(0, now_ms, 100);
        for _ in 0..10 {
            if get(engine, b"k", now_ms).is_none() {
                misses.push(now_ms);
            }
        }
        missed(now_ms);
    }
    misses
}

#[test]
fn one_reader_misses_per_lease_with_backoff() {
    let engine = new(REFRESH);
    set(&engine, b"k", b"old", 1_000, 0);
    assert_eq!(misses(&engine, 61_000, |_| ()), [1_000, 6_000, 16_000, 36_000]);
    assert_eq!(misses(&engine, 61_100, |_| ()).len(), 10, "all readers miss after the stale window ends");
    assert_eq!(engine.count(0), 0);
    let stats = engine.stats()[0];
    assert_eq!((stats.leases, stats.expirations), (4, 1));
    assert!(stats.stale_hits > 5_900, "{stats:?}");
}

#[test]
fn only_refresher_misses_in_each_cycle() {
    let engine = new(REFRESH);
    set(&engine, b"k", b"0", 1_000, 0);
    let mut write_at_ms = None;
    let mut misses = Vec::new();
    for now_ms in (0..10_000).step_by(100) {
        if write_at_ms == Some(now_ms) {
            set(&engine, b"k", now_ms.to_string().as_bytes(), now_ms + 1_000, now_ms);
        }
        for _ in 0..10 {
            if get(&engine, b"k", now_ms).is_none() {
                misses.push(now_ms);
                write_at_ms = Some(now_ms + 500);
            }
        }
    }
    assert_eq!(misses, [1_000, 2_500, 4_000, 5_500, 7_000, 8_500]);
}

#[test]
fn only_reads_and_listings_see_stale_value() {
    let engine = new(REFRESH);
    set(&engine, b"k", b"old", 1_000, 0);
    assert_eq!((get(&engine, b"k", 1_000), get(&engine, b"k", 1_000)), (None, Some(b"old".to_vec())));
    assert!(!is_there(&engine, b"k", 1_000));
    assert!(engine.lock(0).get_fresh(0, b"k", NS0, 1_000).is_none());
    assert!(!engine.lock(0).touch(0, b"k", 1_000));
    let mut seen = 0;
    engine.scan(0, 100, 1_000, &mut |_| seen += 1);
    assert_eq!(seen, 1, "a readable value is listed");
    assert_eq!(engine.keys_in_slot(0, 0, 100, 1_000), [b"k"]);
    assert_eq!(get(&engine, b"k", 1_001), Some(b"old".to_vec()), "the other lookups changed nothing");
    // A write, even of another type, starts from scratch.
    let reserve = charge(1, 100);
    let added = engine.reserve_and_lock(0, NS0, reserve, 1_002).unwrap().edit(
        (0, b"k"),
        Kind::List,
        NS0,
        None,
        64,
        1_002,
        |list| list.push_back(b"new"),
    );
    assert!(added.is_ok());
    assert_eq!(engine.lock(0).peek(0, b"k", 1_002).unwrap().value().as_list().unwrap().len(), 1);
}

#[test]
fn deleted_key_is_not_served_stale() {
    let engine = new(REFRESH);
    set(&engine, b"k", b"old", 1_000, 0);
    assert_eq!(engine.lock(0).remove(0, b"k", 2_000), Ok(false), "the key had already expired");
    assert!((0..3).all(|_| get(&engine, b"k", 2_000).is_none()));
}

#[test]
fn journal_reports_staleness_and_removal() {
    let engine = new(REFRESH);
    let recorder = Arc::new(Recorder::default());
    engine.set_journal(Arc::clone(&recorder) as Arc<dyn Journal>);
    engine.set_role(0, SlotRole::Journaled);
    engine.watch_removals(true);
    set(&engine, b"k", b"old", 1_000, 0);
    assert_eq!(recorder.take(), ["set k"]);
    engine.expire_step(0, 2_000, 100);
    assert_eq!(recorder.take(), ["stale k"], "clients must drop their cached value");
    engine.watch_removals(false);
    set(&engine, b"late", b"old", 4_000, 2_000);
    engine.watch_removals(true);
    engine.expire_step(0, 3_500, 100);
    assert_eq!(recorder.take(), ["set late"], "nothing is reported twice");
    engine.expire_step(0, 5_000, 100);
    assert_eq!(recorder.take(), ["stale late"], "entries written before watching began are reported too");
    assert_eq!(engine.lock(0).remove(0, b"late", 5_000), Ok(false));
    assert_eq!(recorder.take(), ["remove Expired late", "gone Expired late"]);
    assert_eq!(get(&engine, b"k", 5_000), None);
    assert_eq!(recorder.take(), [""; 0]);
    assert!(get(&engine, b"k", 5_000).is_some());
    assert_eq!(recorder.take(), ["stale k"], "a client that read the stale value must not cache it");
    engine.expire_step(0, 61_000, 100);
    assert_eq!(recorder.take(), ["remove Expired k", "gone Expired k"]);
}

#[test]
fn promoted_replica_serves_stale_value() {
    let engine = new(REFRESH);
    engine.set_role(0, SlotRole::Kept);
    set(&engine, b"k", b"old", 1_000, 0);
    engine.expire_step(0, 30_000, 100);
    engine.set_role(0, SlotRole::Own);
    assert_eq!((get(&engine, b"k", 30_000), get(&engine, b"k", 30_000)), (None, Some(b"old".to_vec())));
    engine.expire_step(0, 61_000, 100);
    assert_eq!(engine.count(0), 0);
}

#[test]
fn replica_grants_its_own_leases() {
    let engine = new(REFRESH);
    engine.set_role(0, SlotRole::Kept);
    set(&engine, b"k", b"old", 1_000, 0);
    assert_eq!((get(&engine, b"k", 1_000), get(&engine, b"k", 1_000)), (None, Some(b"old".to_vec())));
    // The refresher's write is replicated from the primary, which cancels the lease.
    set(&engine, b"k", b"new", 3_000, 2_000);
    assert_eq!((get(&engine, b"k", 3_000), get(&engine, b"k", 3_000)), (None, Some(b"new".to_vec())));
    assert!((0..3).all(|_| get(&engine, b"k", 63_000).is_none()));
    assert_eq!(engine.count(0), 1, "only the primary removes the entry");
}

#[test]
fn soft_invalidation_makes_entry_stale() {
    let engine = new(REFRESH);
    set(&engine, b"k", b"old", 100_000, 0);
    assert_eq!(engine.lock(0).expire_now(0, b"k", 1_000), Ok(true));
    assert_eq!((get(&engine, b"k", 1_000), get(&engine, b"k", 1_000)), (None, Some(b"old".to_vec())));
    // A second invalidation makes the refresher's data out of date, so a new lease is granted.
    assert_eq!(engine.lock(0).expire_now(0, b"k", 2_000), Ok(false));
    assert_eq!((get(&engine, b"k", 2_000), get(&engine, b"k", 2_000)), (None, Some(b"old".to_vec())));
    assert_eq!(engine.lock(0).expire_now(0, b"x", 2_000), Ok(false));

    let engine = new(Refresh::default());
    set(&engine, b"k", b"old", 100_000, 0);
    assert_eq!(engine.lock(0).expire_now(0, b"k", 1_000), Ok(true));
    assert_eq!((get(&engine, b"k", 1_000), engine.count(0)), (None, 0), "without a stale window the entry is deleted");
}

#[test]
fn refresh_ahead_triggers_before_expiry() {
    let engine = new(Refresh { ahead_ms: 2_000, ..REFRESH });
    set(&engine, b"k", b"old", 10_000, 0);
    assert!(get(&engine, b"k", 7_999).is_some());
    assert_eq!((get(&engine, b"k", 8_000), get(&engine, b"k", 8_000)), (None, Some(b"old".to_vec())));
    assert!(is_there(&engine, b"k", 9_999), "the entry stays live until it expires");
    set(&engine, b"k", b"new", 18_500, 8_500);
    assert!(get(&engine, b"k", 16_499).is_some());
    assert!(get(&engine, b"k", 16_500).is_none());
    // An entry whose TTL is within the refresh-ahead window does not miss right after its write.
    set(&engine, b"short", b"v", 2_000, 0);
    assert!((0..20).all(|tenth| get(&engine, b"short", tenth * 100).is_some()));
    assert!(get(&engine, b"short", 2_000).is_none());
}

#[test]
fn lease_reports_freshness_and_grants_one_token() {
    let engine = new(REFRESH);
    let request = |now_ms| {
        let mut guard = engine.lock(0);
        let leased = guard.lease(0, b"k", NS0, now_ms);
        let value = leased.entry.map(|entry| entry.value().as_string().unwrap().to_vec());
        (value, leased.freshness, leased.token, leased.until_ms)
    };
    let (value, freshness, first, until_ms) = request(0);
    assert_eq!((value, freshness, until_ms), (None, Freshness::Missing, Some(5_000)));
    assert_eq!(request(100), (None, Freshness::Missing, None, Some(5_000)));
    let first = first.expect("the first reader gets the lease");
    assert!(engine.lock(0).lease_logical_time(0, b"k", first).is_some());
    assert_eq!(engine.lock(0).remove(0, b"k", 200), Ok(false));
    assert!(engine.lock(0).lease_logical_time(0, b"k", first).is_none(), "the deletion cancels the lease");
    set(&engine, b"k", b"old", 1_000, 300);
    assert_eq!(request(400), (Some(b"old".to_vec()), Freshness::Fresh, None, Some(1_000)));
    let (value, freshness, second, until_ms) = request(1_000);
    assert_eq!((value, freshness, until_ms), (Some(b"old".to_vec()), Freshness::Stale, Some(6_000)));
    assert!(second.is_some_and(|second| second != first));
    assert_eq!(request(1_001), (Some(b"old".to_vec()), Freshness::Stale, None, Some(6_000)));
    assert_eq!(get(&engine, b"k", 1_002), Some(b"old".to_vec()), "a plain read respects the lease");
}

#[test]
fn stale_entries_are_evicted_before_fresh_ones() {
    let engine = new(REFRESH);
    let config = NamespaceConfig { policy: Policy::Lfu, refresh: REFRESH, ..NamespaceConfig::default() };
    engine.configure(&[Some(config)]);
    let value = [7; 1000];
    for n in 0..1_000_u32 {
        set(&engine, &n.to_be_bytes(), &value, if n % 2 == 0 { 1_000 } else { 1_000_000 }, 0);
    }
    (0..10_000_u32).for_each(|n| assert!(get(&engine, &(n % 1_000).to_be_bytes(), 10).is_some()));
    let is_held = |n: &u32| engine.lock(0).peek(0, &n.to_be_bytes(), 0).is_some();
    let held = || [0, 1].map(|first| (first..1_000).step_by(2).filter(is_held).count());
    for next in 1_000..20_000_u32 {
        set(&engine, &next.to_be_bytes(), &value, 1_000_000, 2_000);
        if next % 20 == 0 && held()[0] < 100 {
            break;
        }
    }
    let [stale, fresh] = held();
    assert!(stale < 100 && fresh > 300, "{stale} stale and {fresh} fresh entries are left");
}
