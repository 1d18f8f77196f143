//! One state that the cluster may be in, and the ways in which it may change without a command.

use super::unit::{KeyId, Unit};
use dcache_protocol::PartitionId;
use dcache_protocol::resp::value::Value;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::time::Duration;

/// The bound on the difference between the clocks of two nodes, by which a key may expire early or late.
const CLOCK_ERROR: Duration = Duration::from_millis(30);

/// The time between sending a request and receiving its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub start: Duration,
    pub end: Duration,
}

/// The period in which a key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Expiry {
    earliest: Duration,
    latest: Duration,
    /// The request that has set the TTL, if it is known. Keys with the same origin and period expire at one instant.
    origin: Option<u64>,
}

#[derive(Debug)]
pub struct Entry {
    /// The value in the format of `DUMP`.
    pub payload: Vec<u8>,
    pub contents: Value,
    /// The client flags of a memcached item, or 0.
    pub flags: u32,
    pub expiry: Option<Expiry>,
    /// A hash of everything but the payload.
    digest: u64,
}

/// The deviations from a single server that one key may show. Each is allowed only once its cause has occurred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Permit {
    /// The key may be evicted, or its loss has been reported ("strong writes" in `guarantees.md`).
    pub may_vanish: bool,
    /// The key's primary has failed, so its latest writes may be lost ("eventual writes").
    pub may_lose_latest: bool,
    /// This partition, which holds the key, has returned to its last file ("stopping all nodes").
    pub reloaded: Option<PartitionId>,
    /// A power failure may return the key to any recent state, so it matters whether it expired before it was overwritten.
    pub may_rewind: bool,
    /// A replica or an isolated primary may serve the key ("eventual reads").
    pub may_be_stale: bool,
}

/// A change that a failure may still undo.
#[derive(Clone, Debug)]
pub struct Change {
    /// The number of the unit, or 0 for an expiry or an eviction.
    pub unit: u64,
    pub at: Duration,
    pub connection: Option<u64>,
    /// Whether the change must survive a failover.
    pub is_replicated: bool,
    /// Whether the unit ran concurrently with others. They all have the same number.
    pub is_concurrent: bool,
    /// Whether the unit changed nothing in another history that has led to the same entries.
    pub may_be_void: bool,
    pub before: Rc<[(KeyId, Option<Rc<Entry>>)]>,
}

/// A concurrent change of one key.
#[derive(PartialEq, Hash)]
pub struct Step<'a> {
    key: KeyId,
    number: u64,
    connection: Option<u64>,
    /// The entry that the change left, which may depend on when its unit read another key.
    after: &'a Option<Rc<Entry>>,
}

#[derive(Clone, Debug, Default)]
pub struct State {
    pub entries: Vec<Option<Rc<Entry>>>,
    /// The recent changes, oldest first.
    pub changes: Vec<Change>,
    /// The connections that have lost a write.
    pub bereft: BTreeSet<u64>,
}

impl Expiry {
    pub fn new(span: Span, ttl: Duration) -> Expiry {
        let error = CLOCK_ERROR + ttl / 100;
        Expiry { earliest: (span.start + ttl).saturating_sub(error), latest: span.end + ttl + error, origin: None }
    }

    pub fn set_by(self, unit: &Unit) -> Expiry {
        Expiry { origin: Some(hash_of(&unit.requests)), ..self }
    }

    pub fn may_be_due(self, now: Duration) -> bool {
        self.earliest <= now
    }
}

impl Entry {
    pub fn new(payload: Vec<u8>, contents: Value, flags: u32, expiry: Option<Expiry>) -> Rc<Entry> {
        let digest = hash_of(&(digest_of(&contents), flags, expiry));
        Rc::new(Entry { payload, contents, flags, expiry, digest })
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        let has_same_data =
            || self.expiry == other.expiry && self.flags == other.flags && self.contents == other.contents;

        // States share most of their entries.
        std::ptr::eq(self, other) || (self.digest == other.digest && has_same_data())
    }
}

impl Eq for Entry {}

impl Hash for Entry {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.digest);
    }
}

impl Change {
    pub fn touches(&self, key: KeyId) -> bool {
        self.before.iter().any(|(changed, _)| *changed == key)
    }
}

impl State {
    /// Returns the states that differ from this one by what may have happened to `key` by the time of `span`.
    pub fn variants(self, key: KeyId, span: Span, permits: &[Permit]) -> Vec<State> {
        let permit = permits[key];
        let mut rolled_back = Vec::new();
        for (index, _) in self.changes.iter().enumerate().rev().filter(|(_, change)| change.touches(key)) {
            if permit.reloaded.is_some() {
                rolled_back.extend(self.undo(index, |other| permits[other].reloaded == permit.reloaded, true));
            }
            if permit.may_lose_latest {
                rolled_back.extend(self.undo(index, |_| true, false));
            }
        }

        let mut variants = Vec::new();
        for state in [self].into_iter().chain(rolled_back) {
            let expiry = state.entries[key].as_ref().and_then(|entry| entry.expiry);
            let may_expire = expiry.is_some_and(|expiry| expiry.may_be_due(span.end));
            let may_vanish = state.entries[key].is_some() && (may_expire || permit.may_vanish);
            let vanished = may_vanish.then(|| state.without(key, span, permit.may_rewind));

            if expiry.is_none_or(|expiry| expiry.latest >= span.start) {
                variants.push(state);
            }
            variants.extend(vanished);
        }
        variants
    }

    /// Returns whether one of `keys` has just expired while another with the same deadline has not. `before` is the state
    /// from which this one was derived.
    pub fn splits_a_deadline(&self, before: &State, keys: &BTreeSet<KeyId>, permits: &[Permit]) -> bool {
        let deadline = |state: &State, key: KeyId| state.entries[key].as_ref()?.expiry.filter(|it| it.origin.is_some());
        let is_exact = |key: &KeyId| permits.get(*key) == Some(&Permit::default());

        let exact = || keys.iter().copied().filter(is_exact);
        let mut passed = exact().filter(|key| self.entries[*key].is_none()).filter_map(|key| deadline(before, key));
        passed.any(|passed| exact().any(|key| deadline(self, key) == Some(passed)))
    }

    /// Returns the states that lack some of the changes from index `first` on. Leaves the keys whose primary has failed
    /// to [`State::variants`].
    pub fn with_parts_undone(&self, first: usize, permits: &[Permit]) -> Vec<State> {
        let mut states = Vec::new();

        // Going backwards keeps the remaining indices valid.
        for (index, change) in self.changes.iter().enumerate().skip(first).rev() {
            if change.before.iter().all(|(key, _)| permits[*key].may_lose_latest) {
                continue;
            }

            let known = states.iter().chain([self]);
            let undone: Vec<State> = known.filter_map(|state| state.undo(index, |_| true, false)).collect();
            states.extend(undone);
        }
        states
    }

    /// Returns the order in which concurrent units have changed each key. Two orders can lead to the same entries, but
    /// differ in what a failure leaves of them.
    pub fn concurrent_order(&self) -> Vec<Step<'_>> {
        let mut entries: Vec<_> = self.entries.iter().collect();
        let mut order = Vec::new();

        let first = self.changes.iter().position(|change| change.is_concurrent).unwrap_or(self.changes.len());
        for change in self.changes[first..].iter().rev() {
            // An expiry has no number, so its time stands in.
            let number = if change.unit == 0 { change.at.as_micros() as u64 } else { change.unit };

            for (key, before) in change.before.iter().rev() {
                let after = std::mem::replace(&mut entries[*key], before);
                if change.is_concurrent {
                    order.push(Step { key: *key, number, connection: change.connection, after });
                }
            }
        }

        order.sort_by_key(|step| step.key);
        order
    }

    /// Marks the changes that `other`, which has the same entries, has done without. For example, a write that changes
    /// nothing creates its key if that has been evicted.
    pub fn note_void_changes(&mut self, other: &State) {
        let mut certain = Vec::new();
        for change in other.changes.iter().filter(|change| !change.may_be_void) {
            certain.extend(change.before.iter().map(|(key, _)| (change.unit, *key)));
        }
        certain.sort_unstable();

        for change in &mut self.changes {
            let is_certain = change.before.iter().any(|(key, _)| certain.binary_search(&(change.unit, *key)).is_ok());
            change.may_be_void |= !is_certain;
        }
    }

    /// Returns the state after `key` has vanished. If `stays_distinct` is set, it is not merged with one in which it has not.
    fn without(&self, key: KeyId, span: Span, stays_distinct: bool) -> State {
        let mut state = self.clone();
        let before = [(key, state.entries[key].take())].into();

        state.changes.push(Change {
            unit: 0,
            at: span.end,
            connection: None,
            is_replicated: false,
            is_concurrent: stays_distinct,
            may_be_void: false,
            before,
        });
        state
    }

    /// Undoes a change, and all later ones that build on it, on the keys that are `in_scope`. Returns `None` if one of
    /// them is replicated, unless the replicas are lost too.
    fn undo(&self, index: usize, in_scope: impl Fn(KeyId) -> bool, are_replicas_lost: bool) -> Option<State> {
        let mut keys = BTreeSet::new();
        let mut undone = Vec::new();
        for (at, change) in self.changes.iter().enumerate().skip(index) {
            if at == index || keys.iter().any(|key| change.touches(*key)) {
                keys.extend(change.before.iter().map(|(key, _)| *key).filter(|key| in_scope(*key)));
                undone.push(at);
            }
        }

        let mut state = self.clone();
        for at in undone.into_iter().rev() {
            let change = &mut state.changes[at];
            if change.is_replicated && !are_replicas_lost {
                return None;
            }

            state.bereft.extend(change.connection);
            let (restored, kept): (Vec<_>, Vec<_>) = change.before.iter().cloned().partition(|(key, _)| in_scope(*key));
            for (key, entry) in restored {
                state.entries[key] = entry;
            }
            change.before = kept.into();
        }
        state.changes.retain(|change| !change.before.is_empty());
        Some(state)
    }
}

/// Returns a hash that is the same in every run.
pub fn hash_of(value: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// Returns a hash of the strings and the structure of a key's contents.
fn digest_of(value: &Value) -> u64 {
    let parts: Vec<u64> = match value {
        Value::Map(pairs) => pairs.iter().flat_map(|(name, value)| [name, value]).map(digest_of).collect(),
        other => other.as_slice().into_iter().flatten().map(digest_of).collect(),
    };
    hash_of(&(value.as_bytes(), parts))
}
