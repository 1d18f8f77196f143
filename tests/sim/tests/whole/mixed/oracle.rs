//! Decides whether a single server could have sent the cluster's replies.
//!
//! The oracle keeps every state that is consistent with the replies so far. There is usually one. An unknown outcome
//! adds another, as does each deviation that a [`Permit`] allows and that no reply has ruled out yet. A unit is run on
//! the reference in each state, and the states that give another reply are dropped. If none is left, the cluster is wrong.

use super::distinct::{Distinct, dedup};
use super::model::{Change, Entry, Permit, Span, State};
use super::reference::{Evaluation, Event, Reference};
use super::unit::{Form, KeyId, Outcome, Unit, show};
use dcache_protocol::resp::value::Value;
use std::collections::HashSet;
use std::rc::Rc;
use std::time::Duration;

/// The number of states beyond which the oracle gives up until the next audit.
const STATES_MAX: usize = 600;

/// The limit for the states after concurrent units, which later reads often cannot distinguish.
const ORDERS_MAX: usize = 24;

/// The most concurrent units: those of a burst.
pub const CONCURRENT_MAX: usize = 8;

/// The time for which a change can be undone by loading a file, and for which an old value can be read.
const HISTORY: Duration = Duration::from_secs(6);

/// The circumstances in which a unit ran.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub span: Span,
    pub connection: u64,
    pub permits: &'a [Permit],
    /// Whether the unit's writes survive a failover once they are acknowledged.
    pub is_strong: bool,
    /// Whether a failover may keep the unit's changes to some keys but not to others.
    pub is_divisible: bool,
}

impl Context<'_> {
    fn without_permits(self) -> Context<'static> {
        let Context { span, connection, is_strong, is_divisible, .. } = self;
        Context { span, connection, permits: &[], is_strong, is_divisible }
    }
}

/// One of several units that ran at about the same time.
#[derive(Clone, Copy)]
pub struct Concurrent<'a> {
    pub unit: &'a Unit,
    pub outcome: &'a Outcome,
    pub context: Context<'a>,
    /// The unit's place in its connection's pipeline, if it must keep it.
    pub position: Option<usize>,
}

impl Concurrent<'_> {
    /// Returns whether the unit had its reply before `other` was sent, or comes first in their pipeline. Two reads of a
    /// pipeline are ordered only if both are strong ("order" in `guarantees.md`).
    fn precedes(&self, other: &Concurrent<'_>) -> bool {
        let are_strong = self.context.is_strong && other.context.is_strong;
        let has_order = are_strong || self.unit.writes() || other.unit.writes();
        let is_ordered = has_order && self.context.connection == other.context.connection;
        let is_ahead = is_ordered && self.position.zip(other.position).is_some_and(|(own, its)| own < its);

        matches!(self.outcome, Outcome::Replied(_)) && (is_ahead || self.context.span.end < other.context.span.start)
    }
}

/// The writes with an unknown outcome after which nothing else has been written.
struct Doubtful {
    /// The states before the first of them.
    states: Vec<State>,
    /// Their contexts have no permits.
    units: Vec<(Unit, Context<'static>)>,
}

pub struct Oracle {
    pub reference: Reference,
    /// Empty once the oracle has given up.
    states: Vec<State>,
    /// The recent entries of each key, in any state, with the time at which they were replaced.
    replaced: Vec<Vec<(Duration, Option<Rc<Entry>>)>>,
    doubtful: Option<Doubtful>,
    /// The number of the latest unit.
    pub units: u64,
    /// The keyspace events of the latest unit, or `None` if the states disagree about them.
    pub events: Option<Vec<Event>>,
}

impl Oracle {
    pub fn new(reference: Reference, keys: usize) -> Oracle {
        let state = State { entries: vec![None; keys], ..State::default() };
        Oracle {
            reference,
            states: vec![state],
            replaced: vec![Vec::new(); keys],
            doubtful: None,
            units: 0,
            events: None,
        }
    }

    /// Returns the number of possible states that a read can distinguish, or 0 if the oracle has given up.
    pub fn uncertainty(&self) -> usize {
        self.states.iter().map(|state| &state.entries).collect::<HashSet<_>>().len()
    }

    /// Returns whether a client-side cache may hold `contents` for `key` at `now`.
    pub fn may_hold(&self, key: KeyId, contents: &Value, now: Duration) -> bool {
        let holds = |state: &State| {
            let Some(entry) = &state.entries[key] else { return tracked_part(contents).is_empty() };
            // A state keeps an expired entry until a reply proves that it is gone.
            let may_have_expired = entry.expiry.is_some_and(|expiry| expiry.may_be_due(now));

            tracked_part(&entry.contents) == tracked_part(contents) || (may_have_expired && *contents == Value::Null)
        };
        self.states.is_empty() || self.states.iter().any(holds)
    }

    /// Returns the contents of `key`, or `None` if the states disagree about them.
    pub fn contents(&self, key: KeyId) -> Option<Value> {
        let of = |state: &State| state.entries[key].as_ref().map_or(Value::Null, |entry| entry.contents.clone());
        let first = of(self.states.first()?);

        self.states.iter().all(|state| of(state) == first).then_some(first)
    }

    /// Returns whether one of the watched keys may have been written, or may have expired.
    pub fn may_have_changed(&self, keys: impl Iterator<Item = KeyId> + Clone, since: Duration) -> bool {
        let has_ttl =
            |state: &State, key: KeyId| state.entries[key].as_ref().is_some_and(|entry| entry.expiry.is_some());
        let has_changed = |state: &State| {
            keys.clone()
                .any(|key| has_ttl(state, key) || state.changes.iter().any(|it| it.at >= since && it.touches(key)))
        };
        self.states.is_empty() || self.states.iter().any(has_changed)
    }

    /// Returns whether a blocking command would find data, or `None` if that is not certain.
    pub fn finds_data(&mut self, unit: &Unit, context: Context<'_>) -> Option<bool> {
        let mut answers = Vec::new();
        for state in self.variants(unit, context)? {
            match self.reference.run(&state.entries, unit, context.span).reply {
                // A client that has blocked already ignores some errors.
                Value::Error(_) => return None,
                reply => answers.push(reply != Value::Null),
            }
        }

        answers.dedup();
        answers.pop().filter(|_| answers.is_empty())
    }

    /// Checks the outcome of a unit, and advances the states.
    pub fn check(&mut self, unit: &Unit, outcome: &Outcome, context: Context<'_>) -> Result<(), String> {
        self.units += 1;
        self.events = matches!(outcome, Outcome::Refused(_)).then(Vec::new);
        if self.states.is_empty() {
            return Ok(());
        }
        if matches!(outcome, Outcome::Refused(_)) {
            self.admit_blocked_attempt(unit, context);
            return Ok(());
        }
        if unit.writes() {
            self.note_write(unit, outcome, context);
        }

        let Some(variants) = self.variants(unit, context) else {
            self.states.clear();
            return Ok(());
        };

        let Outcome::Replied(reply) = outcome else {
            let context = Context { is_strong: false, ..context };
            let has_failed_over = unit.keys.iter().any(|key| context.permits[*key].may_lose_latest);
            for state in variants {
                let earlier_changes = state.changes.len();
                let evaluation = self.reference.run(&state.entries, unit, context.span);
                let mut state = self.advance(state, unit, evaluation, context);
                // A failure can undo later units, and so reveal whether this one has run.
                for change in state.changes.iter_mut().filter(|change| change.unit == self.units) {
                    change.is_concurrent = true;
                }

                // A coordinator that loses a participant undoes the other parts, although that one may have been seen.
                if context.is_divisible && has_failed_over {
                    self.states.extend(state.with_parts_undone(earlier_changes, context.permits));
                }
                self.states.push(state);
            }
            dedup(&mut self.states);
            return Ok(());
        };

        let reply = self.reference.normalized(unit, reply.clone());
        self.keep_matching(variants, unit, &reply, context)
    }

    /// Like [`Oracle::check`], for a few concurrent units. Keeps the states of every serial order that explains their
    /// replies, and in which no unit comes after one that it [precedes](Concurrent::precedes).
    pub fn check_concurrent(&mut self, units: &[Concurrent<'_>]) -> Result<(), String> {
        debug_assert!(units.len() <= CONCURRENT_MAX, "the search takes exponential time");

        let number = self.units + 1;
        let doubtful = self.doubtful_among(units, number);
        let searched = self.search(units, number);
        self.units = number;
        self.events = None;
        self.doubtful = doubtful;

        self.states = searched?;
        if self.states.len() > ORDERS_MAX {
            self.give_up();
        }
        Ok(())
    }

    /// Adds the states in which the latest unknown writes ran at any time up to `until`, after the losses that
    /// `permits` allow ("may still be" applied, in `guarantees.md`).
    pub fn admit_late_writes(&mut self, permits: &[Permit], until: Duration) {
        let Some(Doubtful { states, units }) = self.doubtful.take().filter(|_| !self.states.is_empty()) else { return };
        let early = std::mem::replace(&mut self.states, states);

        for (unit, context) in &units {
            let span = Span { end: until, ..context.span };
            let checked = self.check(unit, &Outcome::Unknown, Context { span, permits, ..*context });
            debug_assert!(checked.is_ok(), "an unknown outcome contradicts nothing");
        }
        self.doubtful = None;

        if !self.states.is_empty() {
            self.states.splice(..0, early);
            dedup(&mut self.states);
        }
    }

    /// Returns the unknown writes among concurrent units, with the states after all the others. Returns `None` if there
    /// are no such writes, or if a reply shows that one has run already.
    fn doubtful_among(&mut self, units: &[Concurrent<'_>], number: u64) -> Option<Doubtful> {
        let is_doubtful = |it: &Concurrent<'_>| *it.outcome == Outcome::Unknown && it.unit.writes();
        let (doubtful, others): (Vec<_>, Vec<_>) = units.iter().copied().partition(is_doubtful);
        if doubtful.is_empty() {
            return None;
        }

        let before = self.states.clone();
        let searched = self.search(&others, number);
        self.states = before;

        let states = searched.ok().filter(|states| (1..=ORDERS_MAX).contains(&states.len()))?;
        let units = doubtful.iter().map(|it| (it.unit.clone(), it.context.without_permits())).collect();
        Some(Doubtful { states, units })
    }

    fn note_write(&mut self, unit: &Unit, outcome: &Outcome, context: Context<'_>) {
        if *outcome != Outcome::Unknown {
            self.doubtful = None;
            return;
        }

        let doubtful = self.doubtful.get_or_insert_with(|| Doubtful { states: self.states.clone(), units: Vec::new() });
        doubtful.units.push((unit.clone(), context.without_permits()));
    }

    /// Merges the states that differ only in the order of concurrent changes, which no failure will undo.
    pub fn forget_orders(&mut self) {
        for change in self.states.iter_mut().flat_map(|state| &mut state.changes) {
            change.is_concurrent = false;
        }
        dedup(&mut self.states);
    }

    /// Records that `WAIT` has confirmed all writes of a connection.
    pub fn confirm(&mut self, connection: u64) -> Result<(), String> {
        if !self.states.is_empty() && self.states.iter().all(|state| state.bereft.contains(&connection)) {
            return Err("WAIT confirmed a write that is lost".into());
        }

        self.states.retain(|state| !state.bereft.contains(&connection));
        for change in self.states.iter_mut().flat_map(|state| &mut state.changes) {
            change.is_replicated |= change.connection == Some(connection);
        }
        Ok(())
    }

    /// Records that all replicas are up to date at `now`, and forgets the changes that are in every file.
    pub fn settle(&mut self, now: Duration) {
        for state in &mut self.states {
            state.changes.retain(|change| change.at + HISTORY > now);
            for change in &mut state.changes {
                change.is_replicated = true;
            }
        }
        for entries in &mut self.replaced {
            entries.retain(|(at, _)| *at + HISTORY > now);
        }
        self.forget_orders();
    }

    /// Accepts every reply until the next call of [`Oracle::adopt`].
    pub fn give_up(&mut self) {
        self.states.clear();
    }

    /// Continues from the entries that the cluster holds.
    pub fn adopt(&mut self, entries: Vec<Option<Rc<Entry>>>) {
        self.states = vec![State { entries, ..State::default() }];
    }

    /// Returns the states after all of `units`, or none if there are too many. Their changes get the given `number`.
    ///
    /// Orders that start with the same units share the rest of the search, so it visits each subset once.
    fn search(&mut self, units: &[Concurrent<'_>], number: u64) -> Result<Vec<State>, String> {
        if self.states.is_empty() {
            return Ok(Vec::new());
        }

        // The states after each subset of the units, indexed by its bit mask.
        let all: usize = (1 << units.len()) - 1;
        let mut reached = vec![Distinct::default(); all + 1];
        reached[0].states = std::mem::take(&mut self.states);
        let mut violations = Vec::new();

        for done in 0..all {
            let states = std::mem::take(&mut reached[done]).states;
            let pending = || units.iter().enumerate().filter(move |(at, _)| done & (1 << *at) == 0);

            for (at, next) in pending() {
                if states.is_empty() || pending().any(|(_, other)| other.precedes(next)) {
                    continue;
                }

                self.states = states.clone();
                self.units = number - 1;
                if let Err(violation) = self.check(next.unit, next.outcome, next.context) {
                    violations.push((done.count_ones(), violation));
                    continue;
                }
                if self.states.is_empty() {
                    return Ok(Vec::new());
                }

                for change in self.states.iter_mut().flat_map(|state| &mut state.changes) {
                    change.is_concurrent |= change.unit == number;
                }
                reached[done | (1 << at)].extend(self.states.drain(..));
            }
        }

        let states = reached.swap_remove(all).states;
        if states.is_empty() {
            let (depth, violation) = violations.into_iter().max().expect("a reply has ended each order");
            let units: Vec<String> = units.iter().map(|concurrent| concurrent.unit.to_string()).collect();
            return Err(format!("unserializable units {}: after {depth} of them, {violation}", units.join(" and ")));
        }
        Ok(states)
    }

    /// Adds the states in which an `XREADGROUP` has blocked. As in Redis, that creates its consumer.
    pub fn admit_blocked_attempt(&mut self, unit: &Unit, context: Context<'_>) {
        if unit.form != Form::Blocking || unit.commands[0][0] != "XREADGROUP" {
            return;
        }
        let Some(variants) = self.variants(unit, context) else { return self.give_up() };

        for state in variants {
            let evaluation = self.reference.run(&state.entries, unit, context.span);
            if evaluation.reply == Value::Null {
                let state = self.advance(state, unit, evaluation, context);
                self.states.push(state);
            }
        }
        dedup(&mut self.states);
    }

    /// Returns the states in which a unit may have started, or `None` if there are too many.
    fn variants(&self, unit: &Unit, context: Context<'_>) -> Option<Vec<State>> {
        let mut all = Distinct::default();
        for state in &self.states {
            let watched = unit.watch.iter().flat_map(|watch| &watch.keys);
            let mut variants = vec![state.clone()];
            for &key in unit.keys.iter().chain(watched) {
                let permits = context.permits;
                variants = variants.into_iter().flat_map(|it| it.variants(key, context.span, permits)).collect();
                dedup(&mut variants);
                if variants.len() > STATES_MAX {
                    return None;
                }
            }

            // A request has one instant. memcached looks up each key separately, and `SCAN` promises nothing about a key
            // that goes away during the iteration.
            let is_bare_scan = unit.form == Form::Command && unit.commands[0][0] == "SCAN";
            if unit.form != Form::Memcached && !is_bare_scan {
                variants.retain(|variant| !variant.splits_a_deadline(state, &unit.keys, context.permits));
            }

            all.extend(variants);
            if all.states.len() > STATES_MAX {
                return None;
            }
        }
        Some(all.states)
    }

    fn keep_matching(
        &mut self,
        variants: Vec<State>,
        unit: &Unit,
        reply: &Value,
        context: Context<'_>,
    ) -> Result<(), String> {
        let mut matching = Vec::new();
        let mut events = Vec::new();
        let mut expected = Vec::new();

        for state in variants {
            if is_watch_broken(&state, unit, context.permits) {
                expected.push("nil, because a watched key has changed".into());
                continue;
            }

            let mut evaluation = self.reference.run(&state.entries, unit, context.span);
            if !is_same_reply(unit, &evaluation.reply, reply) {
                expected.push(show(&evaluation.reply));
                continue;
            }
            events.push(std::mem::take(&mut evaluation.events));
            matching.push(self.advance(state, unit, evaluation, context));
        }

        events.dedup();
        self.events = events.pop().filter(|_| events.is_empty());

        let may_be_stale = !unit.writes() && unit.keys.iter().any(|key| context.permits[*key].may_be_stale);
        if may_be_stale && (!matching.is_empty() || self.is_stale_read(unit, reply, context)) {
            // The reply says nothing about the current state.
            return Ok(());
        }
        if matching.is_empty() {
            expected.dedup();
            expected.truncate(4);
            return Err(format!("{unit} returned {}, but one server returns {}", show(reply), expected.join(" or ")));
        }

        dedup(&mut matching);
        self.states = matching;
        Ok(())
    }

    /// Returns whether a read gives `reply` if some of its keys have an earlier value.
    fn is_stale_read(&mut self, unit: &Unit, reply: &Value, context: Context<'_>) -> bool {
        let mut mixtures: Vec<_> = self.variants(unit, context).into_iter().flatten().map(|it| it.entries).collect();

        for &key in unit.keys.iter().filter(|key| context.permits[**key].may_be_stale) {
            for entries in mixtures.clone() {
                for (_, earlier) in &self.replaced[key] {
                    mixtures.push([&entries[..key], std::slice::from_ref(earlier), &entries[key + 1..]].concat());
                }
            }
            if mixtures.len() > STATES_MAX {
                return true;
            }
        }

        mixtures
            .iter()
            .any(|entries| is_same_reply(unit, &self.reference.run(entries, unit, context.span).reply, reply))
    }

    /// Lets stale reads see the entries between the commands of a unit. Replicas cannot hide them if the unit flushes,
    /// because it then logs no undo data ("These are not isolated" in `transactions.md`).
    fn note_progress(&mut self, state: &State, unit: &Unit, span: Span) {
        for length in 1..unit.commands.len() {
            let part = Unit::transaction(unit.commands[..length].to_vec(), unit.keys.clone());

            for (key, entry) in self.reference.run(&state.entries, &part, span).after {
                self.replaced[key].retain(|(_, known)| *known != entry);
                self.replaced[key].push((span.end, entry));
            }
        }
    }

    /// Applies the changes of a unit to the state in which it ran.
    fn advance(&mut self, mut state: State, unit: &Unit, evaluation: Evaluation, context: Context<'_>) -> State {
        let at = context.span.end;
        let mut before = Vec::new();

        if unit.flushes() && unit.keys.iter().any(|key| context.permits[*key].may_be_stale) {
            self.note_progress(&state, unit, context.span);
        }

        for (key, entry) in evaluation.after {
            if entry == state.entries[key] {
                continue;
            }

            let old = std::mem::replace(&mut state.entries[key], entry);
            for entry in [&old, &state.entries[key]] {
                self.replaced[key].retain(|(_, known)| known != entry);
                self.replaced[key].push((at, entry.clone()));
            }

            // A flush reaches the disk at once, unlike the writes that follow it.
            let is_rewritten = unit.flushes() && old.is_some() && state.entries[key].is_some();
            before.push((key, old));
            if is_rewritten {
                before.push((key, None));
            }
        }

        let connection = Some(context.connection);
        let part_length = if context.is_divisible { 1 } else { usize::MAX };
        for part in before.chunks(part_length) {
            let is_replicated = context.is_strong;
            state.changes.push(Change {
                unit: self.units,
                at,
                connection,
                is_replicated,
                is_concurrent: false,
                may_be_void: false,
                before: part.into(),
            });
        }
        state
    }
}

/// Returns the type and the data in a key's contents. As in Redis, a change of a stream's groups invalidates nothing.
fn tracked_part(contents: &Value) -> &[Value] {
    match contents.as_slice() {
        Some(parts @ [Value::Simple(kind), ..]) if kind == "stream" => &parts[..2],
        parts => parts.unwrap_or_default(),
    }
}

/// Returns whether a watched key is certain to have changed.
fn is_watch_broken(state: &State, unit: &Unit, permits: &[Permit]) -> bool {
    let Some(watch) = &unit.watch else { return false };

    // A command that deletes a key changes nothing if the key has already vanished, and `dedup` merges both states.
    let may_be_void = |key: KeyId, old: &Option<Rc<Entry>>, at: Duration| {
        let may_be_due = |old: &Entry| old.expiry.is_some_and(|expiry| expiry.may_be_due(at));
        let may_vanish = old.as_deref().is_some_and(|old| may_be_due(old) || permits[key].may_vanish);
        may_vanish && state.entries[key].is_none()
    };

    let mut later = state.changes.iter().filter(|change| change.unit > watch.since && !change.may_be_void);
    later.any(|change| {
        change.before.iter().any(|(key, old)| watch.keys.contains(key) && !may_be_void(*key, old, change.at))
    })
}

fn is_same_reply(unit: &Unit, expected: &Value, actual: &Value) -> bool {
    // A client that has blocked already gets another error than a new one, or none.
    let has_failed = matches!((expected, actual), (Value::Error(_), Value::Error(_) | Value::Null));
    expected == actual || (unit.form == Form::Blocking && has_failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mixed::unit::args;
    use crate::net::MS;
    use dcache_protocol::resp::reply::Version;

    /// Checks two increments of a new key, given as their replies and their start times. Each takes 10 ms.
    fn increments(runs: [(i64, u32); 2]) -> Result<(), String> {
        let mut oracle = Oracle::new(Reference::new(vec!["k".into()], Version::Resp2), 1);
        let unit = Unit::command(args(&["INCR", "k"]), [0].into());
        let outcomes = runs.map(|(reply, _)| Outcome::Replied(Value::Integer(reply)));
        let permits = [Permit::default()];

        let mut units = Vec::new();
        for (connection, (outcome, (_, start))) in (1..).zip(outcomes.iter().zip(runs)) {
            let span = Span { start: MS * start, end: MS * (start + 10) };
            let context = Context { span, connection, permits: &permits, is_strong: false, is_divisible: false };
            units.push(Concurrent { unit: &unit, outcome, context, position: None });
        }
        oracle.check_concurrent(&units)
    }

    #[test]
    fn overlapping_units_run_in_either_order() {
        assert_eq!(increments([(1, 0), (2, 5)]), Ok(()));
        assert_eq!(increments([(2, 0), (1, 5)]), Ok(()));
    }

    #[test]
    fn lost_update_has_no_serial_order() {
        assert!(increments([(1, 0), (1, 5)]).is_err());
    }

    #[test]
    fn serial_order_respects_real_time() {
        assert!(increments([(2, 0), (1, 20)]).is_err());
    }
}
