//! Decides whether the guarantees explain the cluster's keys after an unknown outcome or a kill.
//!
//! - A unit with an unknown outcome has run completely or not at all.
//! - After a kill, each partition may have returned to an earlier state. Its strong keys keep every acknowledged write.
//! - All partitions agree on whether they have a unit's writes, except as [`Rules::may_tear`] allows.

use crate::reference::{Entry, Reference, State};
use crate::unit::{KeyId, Outcome, Unit};
use crate::workload::Key;
use crate::world::Layout;
use dcache_protocol::namespace::Pins;
use dcache_protocol::{Consistency, NamespaceSpec, PartitionId};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

/// The commands that only set, expire or delete whole values.
const WHOLE_VALUES: &str = "SET SETEX PSETEX MSET MSETEX DEL UNLINK EXPIRE PEXPIRE EXPIREAT PEXPIREAT PERSIST";

/// A unit that was sent to the cluster.
pub struct Exchange {
    pub unit: Unit,
    pub outcome: Outcome,
}

/// The guarantees for the keys of an episode.
pub struct Rules {
    /// The namespace of each key.
    specs: Vec<NamespaceSpec>,
    /// The keys that share a partition and a consistency level, and therefore lose their writes in order.
    groups: Vec<Vec<KeyId>>,
}

/// A search for a history that ends in the observed state.
pub struct Search<'a> {
    pub reference: &'a mut Reference,
    pub rules: &'a Rules,
    pub observed: &'a State,
    pub is_after_kill: bool,
}

/// The effect of one unit.
struct Change {
    before: State,
    /// The states between the unit's commands, if it may be torn.
    stages: Vec<State>,
    after: State,
    may_tear: bool,
    is_acknowledged: bool,
}

/// A state in which some groups have lost changes.
struct Rollback {
    state: State,
    /// Whether these groups have kept each change. `None` if it has not touched them, or may be torn.
    kept: Vec<Option<bool>>,
}

impl Rules {
    pub fn new(layout: &Layout, keys: &[Key]) -> Rules {
        let specs: Vec<NamespaceSpec> = keys.iter().map(|key| layout.namespaces[key.namespace].clone()).collect();
        let pins = Pins::new(layout.namespaces.iter().filter_map(NamespaceSpec::pinned_prefix));

        let mut groups = BTreeMap::<(PartitionId, bool), Vec<KeyId>>::new();
        for (id, (key, spec)) in keys.iter().zip(&specs).enumerate() {
            let partition = PartitionId::of(pins.slot_in(0, key.name.as_bytes()), layout.partitions);
            groups.entry((partition, spec.consistency == Consistency::Strong)).or_default().push(id);
        }

        Rules { specs, groups: groups.into_values().collect() }
    }

    /// Returns whether a failure may leave a part of `unit`.
    pub fn may_tear(&self, unit: &Unit, is_after_kill: bool) -> bool {
        // Such a request runs without undo data ("Atomicity" in `transactions.md`).
        if unit.flushes() {
            return true;
        }

        let has_whole_values = unit.commands.iter().all(|command| WHOLE_VALUES.split(' ').any(|it| it == command[0]));
        let is_evictable = unit.keys.iter().all(|key| !self.is_strong(*key) && !self.specs[*key].protects_keys());
        is_after_kill && unit.watch.is_none() && has_whole_values && is_evictable
    }

    fn is_strong(&self, key: KeyId) -> bool {
        self.specs[key].consistency == Consistency::Strong
    }
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys =
            |filter: &dyn Fn(KeyId) -> bool| (0..self.specs.len()).filter(|key| filter(*key)).collect::<Vec<_>>();
        let strong = keys(&|key| self.is_strong(key));
        let protected = keys(&|key| self.specs[key].protects_keys());

        write!(f, "keys by partition {:?}, strong {strong:?}, never evicted {protected:?}", self.groups)
    }
}

impl Search<'_> {
    /// Returns whether `exchanges`, in this order, can lead from `state` to the observed state.
    pub fn leads_from(&mut self, state: &State, exchanges: &[&Exchange]) -> bool {
        let Some((first, later)) = exchanges.split_first() else { return state == self.observed };

        let has_replied = matches!(first.outcome, Outcome::Replied(_));
        if !has_replied && self.leads_from(state, later) {
            return true;
        }

        let Some(change) = self.change(state, first) else { return false };
        if has_replied || !change.may_tear {
            return self.leads_from(&change.after, later);
        }

        let keys: Vec<KeyId> = first.unit.keys.iter().copied().collect();
        let torn = mixtures(state, &keys, |key| self.fitting(key, change.entries(key), later));
        torn.iter().any(|state| self.leads_from(state, later))
    }

    /// Returns whether a kill can lead to the observed state. All replicas had the state `replicated`. Then the units
    /// in `recent` ran, and `in_flight` was sent.
    pub fn allows_loss(&mut self, replicated: &State, recent: &[Exchange], in_flight: &Exchange) -> bool {
        let mut changes = Vec::new();
        let mut state = replicated.clone();
        for exchange in recent {
            if let Some(change) = self.change(&state, exchange) {
                state = change.after.clone();
                changes.push(change);
            }
        }

        // The last unit may have run after the failover…
        let rollbacks = self.rollbacks(&state, &changes, &[in_flight]);
        if rollbacks.iter().any(|rollback| self.leads_from(&rollback.state, &[in_flight])) {
            return true;
        }

        // …or before it.
        let Some(change) = self.change(&state, in_flight) else { return false };
        state = change.after.clone();
        changes.push(change);
        !self.rollbacks(&state, &changes, &[]).is_empty()
    }

    /// Returns the effect of a unit in `state`, or `None` if its outcome shows that it has not run in that state.
    fn change(&mut self, state: &State, exchange: &Exchange) -> Option<Change> {
        let unit = &exchange.unit;
        let (expected, after) = self.reference.try_in(state, unit);
        let is_acknowledged = match &exchange.outcome {
            Outcome::Unknown => false,
            Outcome::Replied(reply) if self.reference.is_same_reply(unit, &expected, reply) => true,
            _ => return None,
        };

        let may_tear = self.rules.may_tear(unit, self.is_after_kill);
        let stages = if may_tear { self.reference.stages(state, unit) } else { Vec::new() };
        Some(Change { before: state.clone(), stages, after, may_tear, is_acknowledged })
    }

    /// Returns the states that a failover may leave after `changes`, which have led to `latest`. It omits the states
    /// that the `later` units cannot turn into the observed one.
    fn rollbacks(&self, latest: &State, changes: &[Change], later: &[&Exchange]) -> Vec<Rollback> {
        let mut rollbacks = vec![Rollback { state: latest.clone(), kept: vec![None; changes.len()] }];

        for group in &self.rules.groups {
            let touching: Vec<usize> = (0..changes.len()).filter(|at| changes[*at].touches(group)).collect();
            let may_be_lost = |at: &usize| !(self.rules.is_strong(group[0]) && changes[*at].is_acknowledged);
            let losable = touching.iter().copied().rev().take_while(may_be_lost);

            let mut extended = Vec::new();
            for first_lost in std::iter::once(changes.len()).chain(losable) {
                let entries = |key: KeyId| {
                    let entries = match changes.get(first_lost) {
                        None => vec![latest[key].clone()],
                        Some(change) if change.may_tear => change.entries(key),
                        Some(change) => vec![change.before[key].clone()],
                    };
                    self.fitting(key, entries, later)
                };

                for rollback in &rollbacks {
                    let whole = touching.iter().copied().filter(|at| !changes[*at].may_tear);
                    let Some(kept) = rollback.agree(whole, first_lost) else { continue };
                    for state in mixtures(&rollback.state, group, entries) {
                        extended.push(Rollback { state, kept: kept.clone() });
                    }
                }
            }
            rollbacks = extended;
        }
        rollbacks
    }

    /// Returns those entries of `key` that the `later` units could turn into the observed one.
    fn fitting(&self, key: KeyId, mut entries: Vec<Option<Rc<Entry>>>, later: &[&Exchange]) -> Vec<Option<Rc<Entry>>> {
        if !later.iter().any(|exchange| exchange.unit.writes() && exchange.unit.keys.contains(&key)) {
            entries.retain(|entry| *entry == self.observed[key]);
        }
        entries
    }
}

impl Change {
    /// Returns the distinct entries that `key` has before, during and after the change.
    fn entries(&self, key: KeyId) -> Vec<Option<Rc<Entry>>> {
        let mut entries = Vec::new();
        for state in [&self.after, &self.before].into_iter().chain(&self.stages) {
            if !entries.contains(&state[key]) {
                entries.push(state[key].clone());
            }
        }
        entries
    }

    fn touches(&self, keys: &[KeyId]) -> bool {
        keys.iter().any(|key| self.entries(*key).len() > 1)
    }
}

impl Rollback {
    /// Returns `kept` after one more group has kept those of `changes` that precede `first_lost`. Returns `None` if
    /// that would tear one of them.
    fn agree(&self, changes: impl Iterator<Item = usize>, first_lost: usize) -> Option<Vec<Option<bool>>> {
        let mut kept = self.kept.clone();
        for at in changes {
            let is_kept = at < first_lost;
            if *kept[at].get_or_insert(is_kept) != is_kept {
                return None;
            }
        }
        Some(kept)
    }
}

/// Returns `base` with every combination of the `entries` of `keys`.
fn mixtures(base: &State, keys: &[KeyId], entries: impl Fn(KeyId) -> Vec<Option<Rc<Entry>>>) -> Vec<State> {
    let mut states = vec![base.clone()];

    for &key in keys {
        let mut extended = Vec::new();
        for entry in entries(key) {
            for state in &states {
                let mut state = state.clone();
                state[key] = entry.clone();
                extended.push(state);
            }
        }
        states = extended;
    }
    states
}
