//! Namespaces that evict only cached values, and those that evict by deadline.

use dcache_engine::*;
use std::sync::{Arc, Mutex};

const NAMESPACE: NamespaceId = NamespaceId(0);
const LATER: Option<u64> = Some(1 << 40);
const MEMORY_BYTES: u64 = 4 << 20;

fn config(scope: Scope) -> NamespaceConfig {
    NamespaceConfig { policy: Policy::Fifo, scope, ..NamespaceConfig::default() }
}

fn engine(config: NamespaceConfig) -> Engine {
    let engine = Engine::new(EngineConfig { memory_bytes: MEMORY_BYTES, slots: 1, threads: 1, slot_of: |_, _| 0 });
    engine.configure(&[Some(config)]);
    engine.set_kept_keys(&KeptKeys::new(*b"q", |key| key.starts_with(b"queue")));
    engine
}

fn set(engine: &Engine, key: &str, class: Class, expiry: Option<u64>) -> Result<(), Refused> {
    let mut guard = engine.reserve_and_lock(0, NAMESPACE, charge(key.len(), 1000), 0)?;
    guard.classify(class);
    guard.set(0, key.as_bytes(), ValueRef::String(&[7; 1000]), expiry, NAMESPACE, 0)
}

fn push(engine: &Engine, key: &str, items: usize) {
    for _ in 0..items {
        let mut guard = engine.reserve_and_lock(0, NAMESPACE, 16 << 10, 0).unwrap();
        let push = |edit: &mut Edit| edit.push_back(&[7; 1000]);
        guard.edit((0, key.as_bytes()), Kind::List, NAMESPACE, None, 1064, 0, push).unwrap();
    }
}

fn tag(engine: &Engine, key: &str, tags: &[TagHash]) {
    assert_eq!(engine.lock(0).set_tags(0, key.as_bytes(), tags.iter().copied(), 0), Ok(true));
}

fn has(engine: &Engine, key: &str) -> bool {
    engine.lock(0).peek(0, key.as_bytes(), 0).is_some()
}

fn flood(engine: &Engine, expiry: Option<u64>) {
    for number in 0..3 * MEMORY_BYTES / 1000 {
        set(engine, &format!("page:{number}"), Class::Cached, expiry).unwrap();
    }
}

/// Writes a key for each row of the scope's table, fills the memory, and returns the keys that are left.
fn survivors(config: NamespaceConfig) -> Vec<&'static str> {
    let engine = engine(config);
    set(&engine, "queue-lock", Class::Cached, LATER).unwrap();
    set(&engine, "expiring", Class::Data, LATER).unwrap();
    set(&engine, "whole", Class::Cached, None).unwrap();
    set(&engine, "counter", Class::Data, None).unwrap();
    push(&engine, "list", 50);

    push(&engine, "tagged", 50);
    tag(&engine, "tagged", &[TagHash(1)]);

    set(&engine, "spliced", Class::Cached, None).unwrap();
    assert_eq!(engine.lock(0).splice((0, b"spliced"), 0, b"x", false, 0), Ok(Spliced::Done));

    set(&engine, "persisted", Class::Data, LATER).unwrap();
    assert_eq!(engine.lock(0).set_expiry(0, b"persisted", None, 0), Ok(true));

    set(&engine, "replaced", Class::Data, None).unwrap();
    set(&engine, "replaced", Class::Cached, None).unwrap();

    flood(&engine, LATER);
    let keys = ["queue-lock", "expiring", "whole", "counter", "list", "tagged", "spliced", "persisted", "replaced"];
    keys.into_iter().filter(|key| has(&engine, key)).collect()
}

#[test]
fn data_is_kept_and_cached_values_go() {
    assert_eq!(survivors(config(Scope::Cached)), ["queue-lock", "counter", "list", "spliced", "persisted"]);
    assert_eq!(survivors(config(Scope::All)), [""; 0]);
}

#[test]
fn durable_namespace_evicts_only_expiring_entries() {
    let kept = survivors(NamespaceConfig { is_durable: true, ..config(Scope::Cached) });

    assert_eq!(kept, ["queue-lock", "whole", "counter", "list", "tagged", "spliced", "persisted", "replaced"]);
}

#[test]
fn tag_rule_makes_existing_data_evictable() {
    let engine = engine(config(Scope::Cached));
    push(&engine, "named", 500);
    push(&engine, "list", 5);

    let tags_of = |_, key: &[u8]| if key == b"named" { vec![TagHash(1)] } else { Vec::new() };
    engine.set_named_tags(&[NAMESPACE], Arc::new(tags_of));
    engine.reclassify_slot(0, 0, &|_, _| NAMESPACE);
    assert!(engine.stats()[0].protected_bytes < 50_000);

    flood(&engine, None);
    assert_eq!((has(&engine, "named"), has(&engine, "list")), (false, true));
}

#[test]
fn losing_protection_is_no_unsaved_change() {
    let engine = engine(NamespaceConfig { is_durable: true, ..config(Scope::Cached) });
    set(&engine, "whole", Class::Cached, None).unwrap();
    let changes = engine.changes();

    engine.configure(&[Some(config(Scope::Cached))]);
    engine.reclassify_slot(0, 0, &|_, _| NAMESPACE);

    assert_eq!((engine.stats()[0].protected_bytes, engine.changes()), (0, changes));
}

#[test]
fn large_collections_count_as_protected_immediately() {
    let engine = engine(config(Scope::Cached));
    flood(&engine, None);
    let protected_kb = || engine.stats()[0].protected_bytes / 1000;

    push(&engine, "list", 1000);
    assert!((990..1200).contains(&protected_kb()), "{}", protected_kb());

    engine.lock(0).set_expiry(0, b"list", LATER, 0).unwrap();
    assert_eq!(protected_kb(), 0);

    engine.lock(0).set_expiry(0, b"list", None, 0).unwrap();
    assert!(protected_kb() >= 990);

    engine.lock(0).remove(0, b"list", 0).unwrap();
    assert_eq!(protected_kb(), 0);
}

#[test]
fn data_is_measured_before_it_is_protected() {
    let engine = engine(config(Scope::All));
    push(&engine, "list", 500);
    for number in 0..2000 {
        let class = if number % 4 == 0 { Class::Data } else { Class::Cached };
        set(&engine, &format!("key:{number}"), class, None).unwrap();
    }

    let data_kb = engine.data_bytes(NAMESPACE) / 1000;
    assert!((850..1250).contains(&data_kb), "{data_kb}");
}

/// Collects the keys that are journaled whole.
#[derive(Debug, Default)]
struct WholeValues(Mutex<Vec<Vec<u8>>>);

impl Journal for WholeValues {
    fn record(&self, _: u16, change: EntryChange<'_>) -> bool {
        if let EntryChange::Set { key, .. } = change {
            self.0.lock().unwrap().push(key.to_vec());
        }
        true
    }
}

/// A replica may have evicted the entry, and could then not apply a change to it.
#[test]
fn entry_that_becomes_data_is_journaled_whole() {
    let engine = engine(config(Scope::Cached));
    set(&engine, "patched", Class::Cached, None).unwrap();
    set(&engine, "appended", Class::Cached, None).unwrap();
    set(&engine, "persisted", Class::Data, LATER).unwrap();
    push(&engine, "untagged", 1);
    tag(&engine, "untagged", &[TagHash(1)]);

    let journal = Arc::new(WholeValues::default());
    engine.set_journal(journal.clone());
    engine.set_role(0, SlotRole::Journaled);
    for _ in 0..2 {
        engine.lock(0).splice((0, b"patched"), 0, b"x", false, 0).unwrap();
        engine.lock(0).splice((0, b"appended"), 1000, &[7; 100], false, 0).unwrap();
        engine.lock(0).set_expiry(0, b"persisted", None, 0).unwrap();
        tag(&engine, "untagged", &[]);
    }

    assert_eq!(*journal.0.lock().unwrap(), ["patched", "appended", "persisted", "untagged"].map(str::as_bytes));
}

#[test]
fn earliest_deadline_is_evicted_first() {
    const SESSIONS: u64 = 2500;

    // The sessions take most of the memory. They are written first, or among the pages.
    for pages_per_session in [0, 1, 4] {
        let engine = engine(config(Scope::Expiring));
        let mut pages = 0..;
        let mut write_pages = |count| {
            for page in pages.by_ref().take(count) {
                set(&engine, &format!("page:{page}"), Class::Cached, Some(300_000 + page * 7919 % 60_000)).unwrap();
            }
        };

        for session in 0..SESSIONS {
            set(&engine, &format!("session:{session}"), Class::Cached, Some(86_400_000 + session)).unwrap();
            write_pages(pages_per_session);
        }
        write_pages(10_000);

        let left = (0..SESSIONS).filter(|session| has(&engine, &format!("session:{session}"))).count();
        assert_eq!(left as u64, SESSIONS, "with {pages_per_session} pages per session");
    }
}
