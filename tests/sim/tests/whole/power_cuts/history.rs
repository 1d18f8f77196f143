//! The states that the keys have had, and which of them each mode allows a restart to find.

use super::Mode;

/// The number of the last write to databases 0 and 1, or 0 for one that is empty.
pub type State = [u64; 2];

/// The states that have existed, and the promises about them.
#[derive(Debug, Default)]
pub struct History {
    states: Vec<State>,
    /// The last state that a reply has confirmed.
    acknowledged: usize,
    /// The oldest states that may follow a crash and a power failure.
    after_crash: usize,
    after_power_failure: usize,
    /// Whether the node may, or must, start without any keys.
    may_be_empty: bool,
    must_be_empty: bool,
    /// Whether the node must lose its keys rather than return an old value.
    is_exact: bool,
    /// The last acknowledged flush of each database.
    flushes: [usize; 2],
    /// The last acknowledged state before a change of mode that is still pending.
    changed_at: Option<usize>,
}

impl History {
    /// Starts the history after the first write, a graceful stop and a restart.
    pub fn new(mode: Mode) -> History {
        History {
            states: vec![if mode == Mode::Off { [0, 0] } else { [1, 1] }],
            is_exact: matches!(mode, Mode::Stop | Mode::SyncedLog),
            ..History::default()
        }
    }

    /// Returns the latest state.
    pub fn latest(&self) -> State {
        self.states[self.states.len() - 1]
    }

    /// Returns a number that no write has had.
    pub fn next_number(&self) -> u64 {
        self.states.len() as u64 + 1
    }

    /// Records that the acknowledged state must survive anything.
    pub fn protect_all(&mut self) {
        self.protect(self.acknowledged);
    }

    /// Records a request that may have led to `state`.
    pub fn attempt(&mut self, state: State, mode: Mode) {
        self.states.push(state);
        self.may_be_empty |= matches!(mode, Mode::Off | Mode::Stop);
    }

    /// Records the success of the last request, which has emptied the `flushed` databases.
    pub fn acknowledge(&mut self, mode: Mode, is_logging: bool, flushed: &[usize]) {
        self.acknowledged = self.states.len() - 1;

        match mode {
            Mode::SyncedLog if is_logging => self.protect_all(),
            Mode::Log if is_logging => self.after_crash = self.acknowledged,
            _ => {}
        }

        // Only an unsynced log may lose a flush, and only in a power failure.
        for database in flushed.iter().filter(|_| mode == Mode::Interval) {
            self.flushes[*database] = self.acknowledged;
        }
    }

    /// Records that the mode may have changed.
    pub fn attempt_change(&mut self, from: Mode, to: Mode) {
        // A mode that never returns an old value drops the keys that it cannot vouch for yet.
        self.may_be_empty |= to != from && matches!(to, Mode::Off | Mode::Stop | Mode::SyncedLog);
        self.is_exact &= to.is_exact_after(from);
    }

    /// Records that the nodes have the new mode. Their disks may lag.
    pub fn apply_change(&mut self, from: Mode, to: Mode) {
        self.is_exact = to.is_exact_after(from);

        // Only the consistency differs between the logs.
        self.changed_at = (from.settings().0 != to.settings().0).then_some(self.acknowledged);
    }

    /// Records that no node reports the change to `mode` as pending.
    pub fn confirm_change(&mut self, mode: Mode) {
        match (self.changed_at.take(), mode) {
            (None, _) | (_, Mode::Stop) => {}
            (Some(_), Mode::Off) => self.must_be_empty = true,
            (Some(changed_at), _) => self.protect(changed_at),
        }
    }

    /// Checks the state that a restart has `recovered`.
    pub fn check(&self, recovered: State, has_lost_power: bool) -> Result<(), String> {
        if self.must_be_empty && recovered != [0, 0] {
            return Err(format!("recovered {recovered:?} although persistence is off"));
        }

        let promised = if has_lost_power { self.after_power_failure } else { self.after_crash };
        let oldest = if self.is_exact { self.acknowledged } else { promised };

        let is_match = |index: usize| {
            (0..2).all(|database| {
                let is_flushed = self.states[index..].iter().any(|later| later[database] == 0);
                let is_current = index >= self.flushes[database] && recovered[database] == self.states[index][database];

                // Without a log, a flush empties the saved database and leaves the other one at its last save.
                is_current || (is_flushed && recovered[database] == 0)
            })
        };

        match (oldest..self.states.len()).any(is_match) || (self.may_be_empty && recovered == [0, 0]) {
            true => Ok(()),
            false => Err(format!("recovered {recovered:?} after {self:?}")),
        }
    }

    fn protect(&mut self, state: usize) {
        self.after_crash = self.after_crash.max(state);
        self.after_power_failure = self.after_power_failure.max(state);
        self.may_be_empty = false;
    }
}
