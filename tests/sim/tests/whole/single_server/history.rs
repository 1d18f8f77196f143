//! The states that the keys have had in one process, and the oldest that a restart may bring back.

use super::{Mode, NOW, UNSYNCED_MAX};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A hash of each key's value, and its expiry time in Unix milliseconds, by database and name.
pub type Keys = BTreeMap<(u8, &'static str), (u64, Option<u64>)>;

#[derive(Debug)]
pub struct History {
    states: Vec<Keys>,
    /// The states after the requests that have had a successful reply, each with the time of that reply.
    pub acknowledged: Vec<(usize, Duration)>,
    /// The oldest state that may follow a crash of the process.
    pub survives_crash: usize,
    /// The newest state that is known to be synced.
    durable: usize,
}

impl Default for History {
    fn default() -> History {
        History { states: vec![Keys::new()], acknowledged: Vec::new(), survives_crash: 0, durable: 0 }
    }
}

impl History {
    /// Returns the number of the current state.
    pub fn current(&self) -> usize {
        self.states.len() - 1
    }

    pub fn push(&mut self, keys: Keys) {
        self.states.push(keys);
    }

    /// Records a successful reply that depends on `state`.
    pub fn acknowledge(&mut self, state: usize, is_on_disk: bool) {
        self.acknowledged.push((state, NOW.get()));
        if is_on_disk {
            self.survives_crash = self.survives_crash.max(state);
        }
    }

    /// Records that a save has succeeded which began in `state`.
    pub fn saved(&mut self, state: usize) {
        self.durable = self.durable.max(state);
        self.survives_crash = self.survives_crash.max(state);
    }

    pub fn all_durable(&mut self) {
        self.saved(self.current());
    }

    /// Returns the oldest state that may follow a power failure at `now`.
    pub fn survives_power_failure(&self, mode: Mode, now: Duration) -> usize {
        let is_synced = |at: Duration| mode == Mode::Always || (mode == Mode::EverySecond && at + UNSYNCED_MAX < now);
        let synced = self.acknowledged.iter().filter(|(_, at)| is_synced(*at)).map(|(state, _)| *state);

        synced.fold(self.durable, usize::max)
    }

    /// Checks the keys that a new process has recovered, and makes them its first state.
    pub fn restart(&mut self, recovered: Keys, oldest: usize) -> Result<(), String> {
        let now_ms = super::server::unix_ms();
        let differences = |state: &Keys| {
            let live = |key| state.get(key).filter(|(_, expires_at_ms)| expires_at_ms.is_none_or(|at| at > now_ms));
            let keys = state.keys().chain(recovered.keys());
            keys.filter(|key| live(key) != recovered.get(key)).copied().collect::<BTreeSet<_>>()
        };

        let all = self.states.iter().map(differences).enumerate().rev();
        let (state, keys) = all.min_by_key(|(_, keys)| keys.len()).expect("there is a first state");
        if !keys.is_empty() {
            return Err(format!("a state that never existed: state {state}, except for {keys:?}"));
        }
        if state < oldest {
            return Err(format!("lost writes: state {state} instead of {oldest}"));
        }

        *self = History { states: vec![recovered], ..History::default() };
        Ok(())
    }
}
