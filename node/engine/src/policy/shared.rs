//! Policy state that all stripes of a namespace share: the key sample, the LHD learner, `auto`'s shadows and the miss
//! ratio curve.
//!
//! Nothing is allocated until a stripe has received a few hundred inserts, and the state is freed when the last stripe
//! switches to another policy. It takes about 290 KiB for `lhd` and 740 KiB for `auto`, regardless of the namespace's
//! size, and counts against the memory limit.
//!
//! LOCK: the order is stripe lock, `state`, `lessons`. Requests take `state` only for sampled keys, and only with
//! `try_lock`. A skipped request is just a lost sample, which is harmless.

use super::auto::{Choice, Shadows};
use super::curve::Curve;
use super::lhd::{Densities, Learner};
use super::sample::{HELD_MAX, SampledPart, StripeReport, adapted, mixed};
use super::{Meta, auto};
use crate::item::{TICK_MS, tick_of};
use crate::pages::{Arena, Charge};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};

/// Number of inserts into a stripe after which its namespace starts sampling.
const AWAKE: u32 = 256;

/// A structure is only allocated if the memory limit is at least this many times its size. Otherwise the memory is
/// better used for entries.
const LIMIT_SHARE: u64 = 24;

/// Maximum age of the reference time for ticks. Well below the period after which ticks wrap.
const CLOCK_STEP_MS: u64 = 1 << 30;

/// One namespace's policy state that is shared by all stripes.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct NamespacePolicy {
    sample: SampledPart,
    is_awake: AtomicBool,
    /// Number of times that `auto`'s choice has changed. `version` counts the updates of the hit densities.
    generation: AtomicU32,
    version: AtomicU32,
    /// A recent time in Unix milliseconds, used to convert ticks to timestamps.
    clock_ms: AtomicU64,
    state: Mutex<Option<Box<LearnedState>>>,
    lessons: Mutex<Option<Arc<Densities>>>,
    curve: Curve,
    /// The arena that this state's memory is charged to.
    arena: Option<Arc<Arena>>,
}

#[derive(Debug)]
struct LearnedState {
    learner: Learner,
    shadows: Option<(Shadows, Option<Charge>)>,
    _charge: Option<Charge>,
}

impl NamespacePolicy {
    /// Creates the state with its memory charged to `arena`. Nothing is sampled while that memory is unavailable.
    pub fn in_arena(arena: &Arc<Arena>) -> NamespacePolicy {
        NamespacePolicy { arena: Some(Arc::clone(arena)), ..NamespacePolicy::default() }
    }

    /// Charges `bytes` to the arena, if there is one. Returns `None` if the limit is too small or would be exceeded.
    fn charge(&self, bytes: usize) -> Option<Option<Charge>> {
        let Some(arena) = &self.arena else { return Some(None) };
        let is_worth_it = bytes as u64 * LIMIT_SHARE <= arena.limit_bytes();
        if is_worth_it { arena.charge(bytes).map(Some) } else { None }
    }

    pub fn curve(&self) -> &Curve {
        &self.curve
    }

    pub fn sample(&self) -> &SampledPart {
        &self.sample
    }

    /// Registers a stripe.
    pub fn join(&self) -> StripeReport {
        self.sample.join()
    }

    /// Unregisters a stripe. The learned state is dropped with the last one.
    pub fn leave(&self, part: &mut StripeReport) {
        if self.sample.leave(part) {
            let mut state = self.state.lock();
            *state = None;
            *self.lessons.lock() = None;
            self.is_awake.store(false, Relaxed);
            self.sample.set_halvings(0);
        }
    }

    pub fn count_insert(&self, part: &mut StripeReport) {
        part.inserted = part.inserted.saturating_add(1);
        if part.inserted == AWAKE {
            self.is_awake.store(true, Relaxed);
        }
    }

    /// Feeds a request for a sampled key to the learner.
    pub fn learn(&self, hash: u64, now: u32) {
        self.with_state(|state| self.teach(state, hash, now));
    }

    /// Feeds a request for a sampled key to the learner and to `auto`'s shadows.
    pub fn observe(&self, meta: &Meta, now: u32) {
        self.with_state(|state| {
            self.teach(state, meta.hash, now);
            if state.shadows.is_none() {
                state.shadows = self.charge(Shadows::MEMORY_MAX).map(|charge| (Shadows::new(), charge));
            }
            let Some((shadows, _)) = &mut state.shadows else { return };
            shadows.request(meta, now, self.sample.halvings(), self.sample.whole());
            if shadows.generation() != self.generation.load(Relaxed) {
                self.generation.store(shadows.generation(), Relaxed);
            }
        });
    }

    fn with_state(&self, act: impl FnOnce(&mut LearnedState)) {
        if self.is_awake.load(Relaxed)
            && let Some(mut state) = self.state.try_lock()
        {
            if state.is_none() {
                let charge = self.charge(size_of::<LearnedState>() + Learner::MEMORY_BYTES);
                *state = charge
                    .map(|charge| Box::new(LearnedState { learner: Learner::new(), shadows: None, _charge: charge }));
            }
            if let Some(state) = state.as_mut() {
                act(state);
            }
        }
    }

    fn teach(&self, state: &mut LearnedState, hash: u64, now: u32) {
        state.learner.observe(mixed(hash), now);
        if let Some(densities) = state.learner.update(now, self.sample.whole().is_some()) {
            if let Some((shadows, _)) = &mut state.shadows {
                shadows.learn(&densities);
            }
            *self.lessons.lock() = Some(densities);
            self.version.fetch_add(1, Relaxed);
        }
        // Before the first eviction, every key seen so far is still cached.
        let items = self.sample.whole().map_or(state.learner.tracked() << self.sample.halvings(), |whole| whole.0);
        let halvings = adapted(self.sample.halvings(), items, HELD_MAX);
        if halvings != self.sample.halvings() {
            self.sample.set_halvings(halvings);
            state.learner.retain(halvings, now);
        }
    }

    /// Returns the hit densities if they are newer than `version`, and updates `version`.
    pub fn densities_since(&self, version: &mut u32) -> Option<Arc<Densities>> {
        let newest = self.version.load(Relaxed);
        if std::mem::replace(version, newest) == newest {
            return None;
        }
        self.lessons.lock().clone()
    }

    /// Returns the number of times that `auto`'s choice has changed.
    #[inline]
    pub fn generation(&self) -> u32 {
        self.generation.load(Relaxed)
    }

    /// Returns a copy of the policy that `auto` has chosen, ready to take over an existing store.
    pub fn chosen(&self, now: u32) -> auto::CandidatePolicy {
        let state = self.state.lock();
        let shadows = state.as_ref().and_then(|state| state.shadows.as_ref());
        shadows.map_or_else(auto::CandidatePolicy::default, |(shadows, _)| shadows.chosen(now))
    }

    /// Returns `auto`'s choice and the evidence for it.
    pub fn choice(&self) -> Choice {
        let state = self.state.lock();
        let shadows = state.as_ref().and_then(|state| state.shadows.as_ref());
        let Some((shadows, _)) = shadows else { return Choice::of_nothing() };
        let since_ms = shadows.since().map_or(0, |tick| self.ms_of(tick));
        Choice { since_ms, ..shadows.choice() }
    }

    /// Updates the reference time that converts wrapping ticks to timestamps.
    #[inline]
    pub fn note_time(&self, now_ms: u64) {
        if now_ms.abs_diff(self.clock_ms.load(Relaxed)) > CLOCK_STEP_MS {
            self.clock_ms.store(now_ms, Relaxed);
        }
    }

    fn ms_of(&self, tick: u32) -> u64 {
        let clock_ms = self.clock_ms.load(Relaxed);
        let ahead = tick.wrapping_sub(tick_of(clock_ms)).cast_signed();
        (clock_ms / TICK_MS).saturating_add_signed(i64::from(ahead)) * TICK_MS
    }

    /// Returns the memory used by `auto`'s shadows, in bytes.
    #[cfg(test)]
    pub fn memory_bytes(&self) -> usize {
        let state = self.state.lock();
        state.as_ref().and_then(|state| state.shadows.as_ref()).map_or(0, |(shadows, _)| shadows.memory_bytes())
    }
}
