//! Cuts a standalone node's power after each of its disk operations, in every mode and across every change of mode.
//!
//! One script of writes, flushes, saves and a change of mode runs again and again, and the disk stops one operation later
//! each time. The last write is torn, and the node continues for a while with a disk that fails. The next process must then
//! find a state that has existed, and that is no older than the modes promise.

mod migration;
mod node;

use crate::volume::{Contents, Volume};
use dcache_protocol::{Consistency, Persist};
use dcache_sim::random::Random;
use node::{Process, State};
use parking_lot::Mutex;
use std::sync::Arc;

const INTERVAL_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Off,
    Stop,
    Interval,
    Log,
    SyncedLog,
}

const MODES: [Mode; 5] = [Mode::Off, Mode::Stop, Mode::Interval, Mode::Log, Mode::SyncedLog];

#[derive(Clone, Copy, Debug)]
enum Action {
    Write,
    FlushDatabase,
    FlushAll,
    /// Lets the interval pass, and all background work run.
    Pass,
    Rewrite,
    ChangeMode,
    Stop,
}

const SCRIPT: [Action; 14] = {
    use Action::*;
    [Write, Pass, FlushDatabase, Write, ChangeMode, Write, Pass, Write, Rewrite, Write, FlushAll, Write, Pass, Stop]
};

/// The states that have existed, and the promises about them.
#[derive(Debug)]
struct History {
    states: Vec<State>,
    /// The last state that a reply has confirmed.
    acknowledged: usize,
    /// The oldest states that may follow a crash and a power failure.
    after_crash: usize,
    after_power_failure: usize,
    /// Whether the node may start without any keys.
    may_be_empty: bool,
    /// Whether the node must lose its keys rather than return an old value.
    is_exact: bool,
    /// The last acknowledged flush of each database.
    flushes: [usize; 2],
}

impl Mode {
    fn settings(self) -> (Persist, Consistency) {
        match self {
            Mode::Off => (Persist::Off, Consistency::Eventual),
            Mode::Stop => (Persist::Stop, Consistency::Eventual),
            Mode::Interval => (Persist::Every(INTERVAL_MS), Consistency::Eventual),
            Mode::Log => (Persist::Log, Consistency::Eventual),
            Mode::SyncedLog => (Persist::Log, Consistency::Strong),
        }
    }
}

impl History {
    fn protect_all(&mut self) {
        self.after_crash = self.acknowledged;
        self.after_power_failure = self.acknowledged;
        self.may_be_empty = false;
    }

    /// Records the outcome of a request, which has emptied the `flushed` databases.
    fn note(&mut self, process: &Process, is_acknowledged: bool, flushed: &[usize]) {
        self.states.push(process.state().expect("a transaction is atomic"));
        if !is_acknowledged {
            self.may_be_empty |= process.mode() == Mode::Stop;
            return;
        }
        self.acknowledged = self.states.len() - 1;

        match process.mode() {
            Mode::Off | Mode::Stop => self.may_be_empty = true,
            Mode::SyncedLog if process.is_logging() => self.protect_all(),
            Mode::Log if process.is_logging() => self.after_crash = self.acknowledged,
            _ => {}
        }

        // Only an unsynced log may lose a flush, and only in a power failure.
        for database in flushed.iter().filter(|_| process.mode() == Mode::Interval) {
            self.flushes[*database] = self.acknowledged;
        }
    }

    fn check(&self, recovered: State, has_lost_power: bool) -> Result<(), String> {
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
}

/// Runs one action. Returns `false` if the process has ended.
fn act(action: Action, process: &mut Process, to: Mode, history: &mut History) -> bool {
    match action {
        Action::Write => history.note(process, process.write(history.states.len() as u64 + 1), &[]),
        Action::FlushDatabase => history.note(process, process.request("SELECT 1\r\nFLUSHDB\r\n").is_ok(), &[1]),
        Action::FlushAll => history.note(process, process.request("FLUSHALL\r\n").is_ok(), &[0, 1]),
        Action::Pass | Action::Rewrite => {
            let is_saved = process.pass(INTERVAL_MS, matches!(action, Action::Rewrite));

            if is_saved && !matches!(process.mode(), Mode::Off | Mode::Stop) {
                history.protect_all();
            }
        }
        Action::ChangeMode => {
            // A mode that never returns an old value drops the keys that it cannot vouch for yet.
            history.may_be_empty |= to != process.mode() && matches!(to, Mode::Off | Mode::Stop | Mode::SyncedLog);
            history.is_exact = to == Mode::Stop || (to == Mode::SyncedLog && process.mode() != Mode::Log);
            process.set_mode(to);
        }
        Action::Stop => {
            if process.stop() && process.mode() != Mode::Off {
                history.protect_all();
            }
            return false;
        }
    }
    true
}

/// Returns the files and the settings of a node that has written once and stopped.
fn stopped_node(mode: Mode) -> (Contents, Process) {
    let volume = Arc::default();
    let mut process = Process::first(&volume, mode);

    process.pass(INTERVAL_MS, false);
    assert!(process.write(1) && process.stop());
    (volume.lock().contents(), process)
}

/// Runs `script` on a disk that stops after `operations`. Returns whether it has stopped.
fn run((contents, before): &(Contents, Process), to: Mode, script: &[Action], operations: u64) -> Result<bool, String> {
    let volume = Arc::<Mutex<Volume>>::default();
    volume.lock().restore(contents.clone());

    let is_off = before.mode() == Mode::Off;
    let states = vec![if is_off { [0, 0] } else { [1, 1] }];
    let mut history = History {
        states,
        acknowledged: 0,
        after_crash: 0,
        after_power_failure: 0,
        may_be_empty: false,
        is_exact: matches!(before.mode(), Mode::Stop | Mode::SyncedLog),
        flushes: [0; 2],
    };

    let mut process = before.restart(&volume, Some(operations));
    let has_stopped = || volume.lock().changes_left == Some(0);

    if let Some(process) = process.as_mut().filter(|process| process.is_serving()) {
        let mut actions_with_failures = operations % 3;

        for action in script {
            if has_stopped() && actions_with_failures == 0 {
                break;
            }
            actions_with_failures -= u64::from(has_stopped());

            if !act(*action, process, to, &mut history) {
                break;
            }
        }
    }

    let is_cut = has_stopped();
    let last = process.as_ref().unwrap_or(before);
    let crashed = volume.lock().clone_files();

    for seed in 0..3 {
        let volume = Arc::new(Mutex::new(crashed.clone_files()));
        if seed > 0 {
            volume.lock().lose_power_unordered(&mut Random::new(operations * 3 + seed));
        }

        let next = last.restart(&volume, None).filter(Process::is_serving).ok_or("the next process does not serve")?;

        // Without persistence, a node still loads the files that it has not had time to delete.
        if last.mode() != Mode::Off {
            history.check(next.state()?, seed > 0)?;
        }
    }
    Ok(is_cut)
}

/// Cuts the power after each operation of one change of mode.
fn check_change(from: Mode, to: Mode) -> Result<(), String> {
    let stopped = stopped_node(from);
    let mut operations = 0;

    while run(&stopped, to, &SCRIPT, operations)
        .map_err(|why| format!("{from:?} to {to:?}, cut after {operations}: {why}"))?
    {
        operations += 1;
    }

    // An action that does not use the disk has no operation to cut at.
    for length in 0..SCRIPT.len() {
        run(&stopped, to, &SCRIPT[..length], operations)
            .map_err(|why| format!("{from:?} to {to:?}, {length} actions: {why}"))?;
    }

    assert!(operations > 10 || (from, to) == (Mode::Off, Mode::Off), "{from:?} to {to:?} hardly uses the disk");
    Ok(())
}

#[test]
fn power_cut_keeps_a_promised_state() {
    let mut changes = vec![(Mode::Stop, Mode::SyncedLog)];
    if cfg!(feature = "sweeps") {
        changes = MODES.into_iter().flat_map(|from| MODES.map(|to| (from, to))).collect();
    }

    for (from, to) in changes {
        assert_eq!(check_change(from, to), Ok(()));
    }
}

#[test]
#[cfg(feature = "sweeps")]
fn power_cut_catches_mutants() {
    use dcache_cluster::mutant::{Rule, break_rule};

    for (rule, mode) in [
        (Rule::WritesAwaitTheDirtyMark, Mode::Stop),
        (Rule::RepliesAwaitTheDisk, Mode::Interval),
        (Rule::SavesAreAtomic, Mode::Interval),
        (Rule::RepliesAwaitTheLog, Mode::Log),
        (Rule::SegmentsAwaitTheFiles, Mode::Log),
        (Rule::StrongRepliesAwaitTheSync, Mode::SyncedLog),
    ] {
        break_rule(Some(rule));
        assert!(check_change(mode, mode).is_err(), "not caught: {rule:?}");
    }
}
