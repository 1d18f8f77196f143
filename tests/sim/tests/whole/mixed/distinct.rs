//! Merges the states that no reply and no failure can distinguish.

use super::model::{State, hash_of};
use std::collections::HashMap;

/// States that differ in their entries, or in the order of their concurrent changes. Of equal ones, it keeps the first
/// of those in which the fewest connections have lost a write.
#[derive(Clone, Default)]
pub struct Distinct {
    pub states: Vec<State>,
    /// The positions of the states with each hash.
    positions: HashMap<u64, Vec<usize>>,
}

impl Distinct {
    fn insert(&mut self, mut state: State) {
        let order = state.concurrent_order();
        let positions = self.positions.entry(hash_of(&(&state.entries, &order))).or_default();
        let is_same = |other: &State| other.entries == state.entries && other.concurrent_order() == order;

        let Some(&at) = positions.iter().find(|at| is_same(&self.states[**at])) else {
            positions.push(self.states.len());
            return self.states.push(state);
        };

        let kept = &mut self.states[at];
        if state.bereft.len() < kept.bereft.len() {
            std::mem::swap(kept, &mut state);
        }
        kept.note_void_changes(&state);
    }
}

impl Extend<State> for Distinct {
    fn extend<I: IntoIterator<Item = State>>(&mut self, states: I) {
        for state in states {
            self.insert(state);
        }
    }
}

/// Makes `states` [`Distinct`].
pub fn dedup(states: &mut Vec<State>) {
    if states.len() > 1 {
        let mut distinct = Distinct::default();
        distinct.extend(states.drain(..));
        *states = distinct.states;
    }
}
