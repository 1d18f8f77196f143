//! The slot for which many clients' transactions compete, such as that of a shared counter.
//!
//! The rounds of all gateways take turns with that slot, so each round must hold it as briefly as possible. Runs that use it
//! therefore skip the attempt that would fail, and their round queues for no other slot.

use super::Run;
use crate::route;
use crate::transaction::with_call;
use dcache_protocol::Slot;
use dcache_replication::commit::message::calls_in;
use dcache_state::view::View;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Time for which a slot stays hot after several runs last waited for it together.
const HOT_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of a round's runs that are compared to find a slot in common.
const RUNS_COMPARED: usize = 4;

/// The slot in the low 16 bits, and the end of its time in milliseconds above them. 0 if there is none.
#[derive(Debug, Default)]
pub(in crate::round) struct HotSlot(AtomicU64);

impl HotSlot {
    /// Returns the hot slot. Reads the clock only if there may be one.
    #[inline]
    pub fn get(&self, now: impl FnOnce() -> Duration) -> Option<Slot> {
        let word = self.0.load(Relaxed);
        if word == 0 {
            return None;
        }

        if now() >= Duration::from_millis(word >> 16) {
            _ = self.0.compare_exchange(word, 0, Relaxed, Relaxed);
            return None;
        }
        Slot::new(word as u16)
    }

    /// Learns from the runs of a queued round.
    pub(super) fn observe(&self, view: &View, runs: &[Run], now: Duration) {
        let compared = &runs[..runs.len().min(RUNS_COMPARED)];
        if compared.len() < 2 {
            return;
        }

        if let Some(slot) = shared_by(compared).or_else(|| find_common_slot(view, compared)) {
            let until_ms = (now + HOT_TIMEOUT).as_millis() as u64;
            self.0.store(until_ms << 16 | u64::from(slot.number()), Relaxed);
        }
    }
}

/// Returns the hot slot if all of the runs use it.
pub(super) fn shared_by(runs: &[Run]) -> Option<Slot> {
    let slot = runs.first()?.needs.hot_slot?;
    runs.iter().all(|run| run.needs.hot_slot == Some(slot)).then_some(slot)
}

fn find_common_slot(view: &View, runs: &[Run]) -> Option<Slot> {
    let (first, others) = runs.split_first()?;
    let mut common = sorted_slots(view, first);

    for run in others {
        let slots = sorted_slots(view, run);
        common.retain(|slot| slots.binary_search(slot).is_ok());
        if common.is_empty() {
            return None;
        }
    }
    Slot::new(*common.first()?)
}

fn sorted_slots(view: &View, run: &Run) -> Vec<u16> {
    let mut slots = Vec::new();
    for call in run.parts.iter().flat_map(|part| calls_in(&part.work.calls)) {
        let used = with_call(call.request, |command, args| route::slots_of(view, command, args, call.database));
        slots.extend(used.into_iter().flatten());
    }

    slots.sort_unstable();
    slots
}
