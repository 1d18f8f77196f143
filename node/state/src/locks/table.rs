//! The queues of locks, one per slot.
//!
//! ```text
//! slot 7 ─► [ held ] [ held ] [ overtaking ] [ queued ] [ queued ]
//! ```
//!
//! A waiting claim is granted when none of its entries has a conflicting entry ahead of it. A claim joins all of its
//! queues at once, so two queued claims have the same order in every queue and cannot deadlock.

use super::counts::{Counts, Thin};
use super::{Denial, Grant, Holder, KEYS_PER_SLOT, Lock, OnConflict, Wake};
use dcache_protocol::SLOTS;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// A draining partition refuses new claims for this part of every second. A long script therefore delays a switchover
/// without making the partition unavailable.
const DRAIN_MS_PER_SECOND: u32 = 250;

/// Time after the last call to [`Table::drain`] at which its switchover counts as cancelled.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Time by which a local request may have read the clock before it asked for its locks.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// Time for which a round waits behind a [`Holder::Turn`]. The waiter may need a lock that the round has on another node.
const TURN_TIMEOUT: Duration = Duration::from_millis(20);

const ALL_SLOTS: RangeInclusive<u16> = 0..=SLOTS - 1;

/// Capacity that an unused queue or claim keeps allocated.
const ENTRIES_KEPT: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Held,
    Overtaking,
    Queued,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    lock: Lock,
    claim: u32,
    stage: Stage,
}

#[derive(Default)]
struct ClaimState {
    holder: Holder,
    /// Whether the claims of [`Holder::Turn`] do not conflict with this one.
    passes_turns: bool,
    /// Whether the request writes only after it has committed.
    defers_writes: bool,
    /// Whether the claim waits with [`OnConflict::QueueInRound`].
    yields_to_turns: bool,
    /// Time of the sweep that first found it behind a turn.
    met_turn_at: Option<Duration>,
    /// Time of the last sweep before the claim first asked for locks.
    since: Duration,
    grant: Grant,
    /// The slot of each held entry.
    held: Vec<u16>,
    /// The locks of the waiting entries, and the index of the one that was last found blocked.
    wanted: Vec<Lock>,
    blocked_at: usize,
    waiter: Option<Waiter>,
    /// The error for requests behind this claim, once its script has exceeded the busy limit.
    busy: Option<&'static str>,
}

struct Waiter {
    deadline: Duration,
    outlasts_scripts: bool,
    wake: Wake,
}

/// A claim that holds every slot, but has no entries.
#[derive(Clone, Copy, Debug)]
struct Whole {
    claim: u32,
    is_shared: bool,
}

#[derive(Debug)]
struct Drain {
    slots: RangeInclusive<u16>,
    since: Duration,
    renewed: Duration,
    is_empty: bool,
}

pub(super) struct Table {
    counts: Arc<Counts>,
    /// Each slot's index in `queues`. Slots without entries share queue 0, which is always empty.
    queue_of: Vec<u16>,
    queues: Vec<VecDeque<Entry>>,
    spare_queues: Vec<u16>,
    /// The claims by number. Number 0 is not used.
    claims: Vec<ClaimState>,
    spare_claims: Vec<u32>,
    /// The slot and number of each thin claim that has been inflated, until its owner learns of that.
    inflated: Vec<(u16, u32)>,
    /// The whole claim, until it is inflated.
    whole: Option<Whole>,
    drains: Vec<Drain>,
    /// Whether all slots have been drained for a split.
    is_frozen: bool,
    swept_at: Duration,
    /// Time at which the node began to shut down.
    closed_at: Option<Duration>,
    /// The callbacks to run once the table is unlocked.
    pub woken: Vec<Wake>,
}

impl std::fmt::Debug for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.queues.iter().flatten()).finish()
    }
}

impl Table {
    pub fn new(counts: Arc<Counts>) -> Table {
        Table {
            counts,
            queue_of: vec![0; SLOTS.into()],
            queues: vec![VecDeque::new()],
            spare_queues: Vec::new(),
            claims: vec![ClaimState::default()],
            spare_claims: Vec::new(),
            inflated: Vec::new(),
            whole: None,
            drains: Vec::new(),
            is_frozen: false,
            swept_at: Duration::ZERO,
            closed_at: None,
            woken: Vec::new(),
        }
    }

    /// Gives a claim a number, unless it has one.
    pub fn register(&mut self, id: &mut u32, holder: Holder) {
        if *id == 0 {
            *id = self.spare_claims.pop().unwrap_or_else(|| {
                self.claims.push(ClaimState::default());
                self.claims.len() as u32 - 1
            });

            let claim = &mut self.claims[*id as usize];
            claim.holder = holder;
            claim.since = self.swept_at;
            self.counts.note_claim();
        }
    }

    /// Inflates a thin claim on behalf of its owner, unless that has happened already. Returns the claim's number.
    pub fn register_thin(&mut self, thin: Thin, holder: Holder) -> u32 {
        self.inflate_in(thin.slot..=thin.slot);

        let at = self.inflated.iter().position(|(slot, _)| *slot == thin.slot);
        let (_, id) = self.inflated.swap_remove(at.expect("a thin claim holds its slot until it is released"));
        self.claims[id as usize].holder = holder;
        id
    }

    /// Makes a new claim the whole one, if it is the only claim and no slot refuses it.
    pub fn try_whole(&mut self, id: &mut u32, is_shared: bool) -> bool {
        if self.has_claims() || self.counts.bars_thin() {
            return false;
        }

        self.register(id, Holder::Brief);
        self.whole = self.counts.take_whole(*id).then_some(Whole { claim: *id, is_shared });
        self.whole.is_some()
    }

    pub fn has_claims(&self) -> bool {
        self.claims.len() - self.spare_claims.len() > 1
    }

    pub fn grant(&self, id: u32) -> Grant {
        self.claims[id as usize].grant
    }

    /// Sets the properties of a claim that [`ClaimState`] describes.
    pub fn describe(&mut self, id: u32, passes_turns: bool, defers_writes: bool) {
        let claim = &mut self.claims[id as usize];
        claim.passes_turns = passes_turns;
        claim.defers_writes = defers_writes;
    }

    /// Returns whether a holder of `slot` may have made changes that it can still undo, or keeps a value for a waiter.
    pub fn is_tentative(&self, slot: u16) -> bool {
        let held = self.queue(slot).iter().take_while(|entry| entry.stage == Stage::Held);
        let mut writers = held.filter(|entry| !entry.lock.is_shared).map(|entry| &self.claims[entry.claim as usize]);

        writers.any(|claim| !claim.defers_writes)
    }

    /// Returns whether a command with `lock` may run now, on a thread that acts for claim `id`.
    pub fn admits_command(&self, id: u32, lock: Lock, passes_turns: bool) -> bool {
        if let Some(whole) = self.whole {
            return whole.is_shared && lock.is_shared;
        }

        self.blocking_entries(id, lock).all(|entry| {
            let holder = self.claims[entry.claim as usize].holder;
            match entry.stage {
                Stage::Held => passes_turns && holder == Holder::Turn,
                Stage::Overtaking | Stage::Queued => passes_turns || holder == Holder::Save,
            }
        })
    }

    pub fn clock_lag(&self, slot: u16, now: Duration) -> Duration {
        let lag_of = |entry: &Entry| {
            let claim = &self.claims[entry.claim as usize];
            match claim.holder {
                // A script on another node may have run for any time before it came here.
                Holder::Round => Duration::MAX,
                Holder::Turn => Duration::ZERO,
                _ => clock_lag_since(claim.since, now),
            }
        };

        let held = self.queue(slot).iter().take_while(|entry| entry.stage == Stage::Held);
        let thin_lag = self.counts.thin_in(slot).map(|thin| clock_lag_since(thin.since(), now));
        let whole_lag = self.whole.map(|whole| clock_lag_since(self.claims[whole.claim as usize].since, now));
        held.map(lag_of).chain(thin_lag).chain(whole_lag).max().unwrap_or_default()
    }

    /// Takes a lock if no other claim holds or awaits a conflicting one.
    #[inline]
    pub fn try_hold(&mut self, id: u32, lock: Lock) -> Result<(), Denial> {
        if let Some(whole) = self.whole.take() {
            self.inflate_whole(whole);
        }

        let queue = self.queue(lock.slot);
        let mut own = 0;
        for entry in queue {
            match entry.claim == id {
                true if entry.lock.covers(lock) => return Ok(()),
                true => own += 1,
                false if self.conflicts(id, lock, entry) => return Err(Denial::Conflict),
                false => {}
            }
        }
        if self.is_draining(lock.slot) {
            return Err(Denial::Draining);
        }

        let takes_slot = own >= KEYS_PER_SLOT && own == queue.len();
        if queue.is_empty() && !self.open_queue(lock.slot) {
            return Err(Denial::Conflict);
        }

        self.insert(id, if takes_slot { Lock::on_slot(lock.slot) } else { lock }, Stage::Held);
        Ok(())
    }

    /// Returns whether a shutdown denies the claim. A request that has begun on this node may finish.
    pub fn is_closed_to(&self, id: u32) -> bool {
        let is_new = |claim: &ClaimState| claim.held.is_empty() && claim.holder != Holder::Save;
        self.closed_at.is_some() && is_new(&self.claims[id as usize])
    }

    pub fn acquire(&mut self, id: u32, wanted: &[Lock], on_conflict: OnConflict) -> Grant {
        if self.is_closed_to(id) {
            self.deny(id, Denial::Draining);
            return self.grant(id);
        }

        let result = match (wanted.iter().try_for_each(|lock| self.try_hold(id, *lock)), on_conflict) {
            (Err(_), OnConflict::Overtake) => wanted.iter().try_for_each(|lock| self.overtake(id, *lock)),
            (Err(_), OnConflict::Queue | OnConflict::QueueInRound) => self.enqueue(id, wanted, false),
            (Err(_), OnConflict::QueueFirst) => self.enqueue(id, wanted, true),
            (result, _) => result,
        };
        let claim = &mut self.claims[id as usize];
        claim.yields_to_turns = on_conflict == OnConflict::QueueInRound;
        claim.met_turn_at = None;
        claim.grant = if claim.wanted.is_empty() { Grant::Granted } else { Grant::Waiting };
        if let Err(denial) = result {
            self.deny(id, denial);
        }
        self.grant(id)
    }

    fn enqueue(&mut self, id: u32, wanted: &[Lock], is_first: bool) -> Result<(), Denial> {
        self.drop_held(id);

        // The claims in the queue may be waiting for a turn, which in turn waits for this claim.
        let overtakes = self.claims[id as usize].passes_turns && wanted.iter().any(|lock| self.has_turn(lock.slot));
        let stage = if overtakes || is_first { Stage::Overtaking } else { Stage::Queued };

        for lock in wanted {
            if let Some(text) = self.blocker(id, *lock).and_then(|blocker| blocker.busy) {
                return Err(Denial::Busy(text));
            }
            if self.is_draining(lock.slot) && !(overtakes && self.has_turn(lock.slot)) {
                return Err(Denial::Draining);
            }
            self.open_queue(lock.slot);
            self.insert(id, *lock, stage);
        }

        if stage == Stage::Overtaking {
            self.grant_if_free(id);
        }
        Ok(())
    }

    fn overtake(&mut self, id: u32, lock: Lock) -> Result<(), Denial> {
        let mut stage = Stage::Held;
        for entry in self.queue(lock.slot).iter().take_while(|entry| entry.stage != Stage::Queued) {
            if entry.claim == id && entry.lock.covers(lock) {
                return Ok(());
            }
            if self.conflicts(id, lock, entry) {
                if !matches!(self.claims[entry.claim as usize].holder, Holder::Brief | Holder::Save) {
                    return Err(Denial::Conflict);
                }
                stage = Stage::Overtaking;
            }
        }

        // A request that is already in the partition may finish there.
        let held = &self.claims[id as usize].held;
        let is_inside = |drain: &Drain| held.iter().any(|slot| drain.slots.contains(slot));
        if self.is_draining(lock.slot) && !self.drain_of(lock.slot).is_some_and(is_inside) {
            return Err(Denial::Draining);
        }
        if !self.open_queue(lock.slot) {
            return self.overtake(id, lock);
        }

        self.insert(id, lock, stage);
        Ok(())
    }

    pub fn wait(&mut self, id: u32, deadline: Duration, outlasts_scripts: bool, wake: Wake) {
        let claim = &mut self.claims[id as usize];
        match (claim.grant, &claim.waiter) {
            (Grant::Waiting, Some(_)) => {}
            (Grant::Waiting, None) => claim.waiter = Some(Waiter { deadline, outlasts_scripts, wake }),
            _ => self.woken.push(wake),
        }
    }

    pub fn release(&mut self, id: u32) {
        if self.grant(id) == Grant::Waiting {
            self.deny(id, Denial::Conflict);
        }
        self.drop_held(id);
        if self.counts.whole() == Some(id) {
            self.whole = None;
            self.counts.release_whole();
        }

        let claim = &mut self.claims[id as usize];
        debug_assert!(claim.held.is_empty() && claim.wanted.is_empty(), "a released claim has no entries");

        claim.held.shrink_to(ENTRIES_KEPT);
        claim.holder = Holder::default();
        claim.grant = Grant::default();
        claim.busy = None;
        claim.passes_turns = false;
        claim.defers_writes = false;

        self.spare_claims.push(id);
    }

    pub fn sweep(&mut self, now: Duration, overdue: &[(Holder, &'static str)]) {
        self.swept_at = now;
        self.drains.retain(|drain| drain.is_empty || now.saturating_sub(drain.renewed) < DRAIN_TIMEOUT);
        self.update_bar();
        self.counts.sweep(now, self.has_claims());

        for (holder, text) in overdue {
            for claim in &mut self.claims {
                if claim.holder == *holder {
                    claim.busy = Some(text);
                }
            }
        }

        for id in 1..self.claims.len() as u32 {
            self.yield_to_turns(id, now);

            let claim = &self.claims[id as usize];
            let Some(waiter) = claim.waiter.as_ref().filter(|waiter| now >= waiter.deadline || !overdue.is_empty())
            else {
                continue;
            };

            let blockers = || claim.wanted.iter().filter_map(|lock| self.blocker(id, *lock));
            let is_behind_script = || blockers().any(|blocker| matches!(blocker.holder, Holder::Script(_)));
            if let Some(text) = blockers().find_map(|blocker| blocker.busy) {
                self.deny(id, Denial::Busy(text));
            } else if now >= waiter.deadline && !(waiter.outlasts_scripts && is_behind_script()) {
                self.deny(id, Denial::TimedOut);
            }
        }
    }

    /// Denies a round's claim if it has waited behind a turn for too long.
    fn yield_to_turns(&mut self, id: u32, now: Duration) {
        let claim = &self.claims[id as usize];
        let is_behind_turn = |lock: &Lock| self.blockers(id, *lock).any(|blocker| blocker.holder == Holder::Turn);
        if !claim.yields_to_turns || !claim.wanted.iter().any(is_behind_turn) {
            return;
        }

        if now >= *self.claims[id as usize].met_turn_at.get_or_insert(now) + TURN_TIMEOUT {
            self.deny(id, Denial::Conflict);
        }
    }

    pub fn drain(&mut self, slots: RangeInclusive<u16>, now: Duration) -> bool {
        let since = self.drain_of(*slots.start()).map_or(now, |drain| drain.since);

        // Once the slots have been found empty, a thin claim can only be one that is about to notice the bar.
        self.counts.set_bars_thin(true);
        if !self.drains.iter().any(|drain| drain.slots == slots && drain.is_empty) {
            self.inflate_in(slots.clone());
        }

        let is_empty = self.are_free(slots.clone());
        self.drains.retain(|drain| drain.slots != slots);
        self.drains.push(Drain { slots, since, renewed: now, is_empty });
        is_empty
    }

    pub fn are_free(&self, mut slots: RangeInclusive<u16>) -> bool {
        self.whole.is_none() && slots.all(|slot| self.queue(slot).is_empty())
    }

    pub fn reopen(&mut self, slots: &RangeInclusive<u16>) {
        self.drains.retain(|drain| drain.slots != *slots);
        self.update_bar();
    }

    pub fn freeze(&mut self, now: Duration) -> bool {
        self.is_frozen = self.is_frozen || self.drain(ALL_SLOTS, now);
        self.is_frozen
    }

    pub fn thaw(&mut self) {
        self.is_frozen = false;
        self.reopen(&ALL_SLOTS);
    }

    pub fn close(&mut self, now: Duration) -> Duration {
        if self.closed_at.is_none() {
            self.counts.set_bars_thin(true);
            self.inflate_in(ALL_SLOTS);
        }
        *self.closed_at.get_or_insert(now)
    }

    pub fn drop_held_where(&mut self, id: u32, is_dropped: impl Fn(u16) -> bool) {
        debug_assert_ne!(self.grant(id), Grant::Waiting, "a waiting claim keeps its locks");

        let held = &mut self.claims[id as usize].held;
        let mut slots: Vec<u16> = held.extract_if(.., |slot| is_dropped(*slot)).collect();

        slots.retain(|slot| self.remove(id, *slot, true));
        for slot in slots {
            self.advance(slot);
        }
    }

    fn update_bar(&self) {
        self.counts.set_bars_thin(self.is_frozen || self.closed_at.is_some() || !self.drains.is_empty());
    }

    /// Prepares a slot for an entry. Returns `false` if a thin claim has just become the queue's first entry; otherwise
    /// the caller must insert one.
    #[inline]
    fn open_queue(&mut self, slot: u16) -> bool {
        if self.queue_of[usize::from(slot)] != 0 {
            return true;
        }

        let Some(thin) = self.counts.take_for_table(slot) else { return true };
        self.inflate(thin);
        false
    }

    fn inflate_in(&mut self, slots: RangeInclusive<u16>) {
        for slot in slots {
            if let Some(thin) = self.counts.take_if_thin(slot) {
                self.inflate(thin);
            }
        }
    }

    /// Turns a thin claim into an ordinary one, for which others can wait.
    #[cold]
    fn inflate(&mut self, thin: Thin) {
        debug_assert!(self.queue(thin.slot).is_empty(), "a thin claim has its slot to itself");

        let mut id = 0;
        self.register(&mut id, thin.holder());
        self.claims[id as usize].since = thin.since();

        self.insert(id, Lock::on_slot(thin.slot), Stage::Held);
        self.inflated.push((thin.slot, id));
    }

    /// Gives the whole claim its entries, behind which others can queue. Its flag stays set until it is released.
    #[cold]
    fn inflate_whole(&mut self, Whole { claim, is_shared }: Whole) {
        for slot in ALL_SLOTS {
            // A thin claim can only be one that is about to notice the flag, and never uses its slot before the release.
            self.open_queue(slot);
            self.insert(claim, Lock { is_shared, ..Lock::on_slot(slot) }, Stage::Held);
        }
    }

    fn drain_of(&self, slot: u16) -> Option<&Drain> {
        self.drains.iter().find(|drain| drain.slots.contains(&slot))
    }

    fn is_draining(&self, slot: u16) -> bool {
        let phase = |drain: &Drain| drain.renewed.saturating_sub(drain.since).subsec_millis();
        let is_closed = |drain: &Drain| drain.is_empty || phase(drain) < DRAIN_MS_PER_SECOND;
        self.is_frozen || self.drain_of(slot).is_some_and(is_closed)
    }

    fn queue(&self, slot: u16) -> &VecDeque<Entry> {
        &self.queues[usize::from(self.queue_of[usize::from(slot)])]
    }

    /// Returns whether `entry` excludes claim `id` from `lock`.
    #[inline]
    fn conflicts(&self, id: u32, lock: Lock, entry: &Entry) -> bool {
        let passes = |claim: u32, other: u32| {
            self.claims[claim as usize].passes_turns && self.claims[other as usize].holder == Holder::Turn
        };

        entry.claim != id && entry.lock.conflicts_with(lock) && !passes(id, entry.claim) && !passes(entry.claim, id)
    }

    fn has_turn(&self, slot: u16) -> bool {
        self.queue(slot).iter().any(|entry| self.claims[entry.claim as usize].holder == Holder::Turn)
    }

    /// Returns the entries of other claims that conflict with `lock` and are ahead of the entry of claim `id` for it.
    fn blocking_entries(&self, id: u32, lock: Lock) -> impl Iterator<Item = &Entry> {
        let queue = self.queue(lock.slot).iter();
        let ahead = queue.take_while(move |entry| entry.claim != id || !entry.lock.covers(lock));
        ahead.filter(move |entry| self.conflicts(id, lock, entry))
    }

    fn blockers(&self, id: u32, lock: Lock) -> impl Iterator<Item = &ClaimState> {
        self.blocking_entries(id, lock).map(|entry| &self.claims[entry.claim as usize])
    }

    fn blocker(&self, id: u32, lock: Lock) -> Option<&ClaimState> {
        self.blockers(id, lock).next()
    }

    /// Returns whether a claim other than `id` holds a lock that conflicts with `lock`.
    fn has_conflicting_holder(&self, id: u32, lock: Lock) -> bool {
        let mut held = self.queue(lock.slot).iter().take_while(|entry| entry.stage == Stage::Held);
        held.any(|entry| self.conflicts(id, lock, entry))
    }

    #[inline]
    fn insert(&mut self, claim: u32, lock: Lock, stage: Stage) {
        debug_assert!(
            stage != Stage::Held || self.counts.whole() == Some(claim) || !self.has_conflicting_holder(claim, lock),
            "holders never conflict"
        );
        debug_assert!(
            stage != Stage::Queued || self.claims[claim as usize].held.is_empty(),
            "a claim holds nothing while it queues"
        );

        let index = &mut self.queue_of[usize::from(lock.slot)];
        if *index == 0 {
            *index = self.spare_queues.pop().unwrap_or_else(|| {
                self.queues.push(VecDeque::new());
                self.queues.len() as u16 - 1
            });
        }

        let queue = &mut self.queues[usize::from(*index)];
        let entry = Entry { lock, claim, stage };
        match stage {
            Stage::Held => queue.push_front(entry),
            Stage::Overtaking => queue.insert(queue.partition_point(|other| other.stage != Stage::Queued), entry),
            Stage::Queued => queue.push_back(entry),
        }
        self.counts.set_entries(lock.slot, queue.len());

        let claim = &mut self.claims[claim as usize];
        if stage == Stage::Held { claim.held.push(lock.slot) } else { claim.wanted.push(lock) }
    }

    /// Removes one held or waiting entry of a claim. Returns whether other entries in the slot are waiting.
    #[inline]
    fn remove(&mut self, id: u32, slot: u16, is_held: bool) -> bool {
        let index = &mut self.queue_of[usize::from(slot)];
        let queue = &mut self.queues[usize::from(*index)];
        match queue.iter().position(|entry| entry.claim == id && (entry.stage == Stage::Held) == is_held) {
            Some(0) => queue.pop_front(),
            Some(at) => queue.remove(at),
            None => unreachable!("a claim lists exactly its entries"),
        };
        self.counts.set_entries(slot, queue.len());

        if queue.is_empty() {
            if queue.capacity() > ENTRIES_KEPT {
                *queue = VecDeque::new();
            }
            self.spare_queues.push(std::mem::take(index));
        }
        queue.back().is_some_and(|last| last.stage != Stage::Held)
    }

    fn drop_held(&mut self, id: u32) {
        let mut slots = std::mem::take(&mut self.claims[id as usize].held);
        slots.retain(|slot| self.remove(id, *slot, true));
        for slot in slots.drain(..) {
            self.advance(slot);
        }
        self.claims[id as usize].held = slots;
    }

    fn deny(&mut self, id: u32, denial: Denial) {
        let mut wanted = self.stop_waiting(id, Grant::Denied(denial));
        wanted.retain(|lock| self.remove(id, lock.slot, false));
        for lock in &wanted {
            self.advance(lock.slot);
        }
    }

    /// Wakes a waiting claim and returns the locks that it waited for.
    fn stop_waiting(&mut self, id: u32, grant: Grant) -> Vec<Lock> {
        let claim = &mut self.claims[id as usize];
        claim.grant = grant;
        claim.blocked_at = 0;

        self.woken.extend(claim.waiter.take().map(|waiter| waiter.wake));
        std::mem::take(&mut claim.wanted)
    }

    /// Grants the claims in a slot's queue that are no longer blocked.
    fn advance(&mut self, slot: u16) {
        let mut at = 0;
        while let Some(entry) = self.queue(slot).get(at).copied() {
            if entry.stage != Stage::Held {
                self.grant_if_free(entry.claim);
            }
            if entry.lock == Lock::on_slot(slot) && !self.claims[entry.claim as usize].passes_turns {
                return;
            }
            at += 1;
        }
    }

    fn grant_if_free(&mut self, id: u32) {
        let ClaimState { wanted, blocked_at, .. } = &self.claims[id as usize];
        // Resuming at the last conflict keeps the total work linear for a claim with many locks.
        let mut indexes = (*blocked_at..wanted.len()).chain(0..*blocked_at);
        if let Some(index) = indexes.find(|index| self.blocker(id, wanted[*index]).is_some()) {
            self.claims[id as usize].blocked_at = index;
            return;
        }

        for lock in self.stop_waiting(id, Grant::Granted) {
            // Insert first, so that the slot never appears to be free.
            self.insert(id, lock, Stage::Held);
            self.remove(id, lock.slot, false);
        }
    }
}

/// Returns an upper bound on the age of the frozen clock of a local request that took its locks after `since`.
pub(super) fn clock_lag_since(since: Duration, now: Duration) -> Duration {
    now.saturating_sub(since) + CLOCK_MARGIN
}
