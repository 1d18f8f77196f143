//! Cuts a standalone node's power after each of its disk operations, in every mode and across every change of mode.
//!
//! One script of writes, flushes, saves and a change of mode runs again and again, and the disk stops one operation later
//! each time. The last write is torn, and the node continues for a while with a disk that fails. The next process must then
//! find a state that has existed, and that is no older than the modes promise. `cluster.rs` does the same to clusters.

pub mod cluster;
mod history;
mod migration;
mod node;

use crate::volume::{Contents, Volume};
use dcache_protocol::{Consistency, NamespaceSpec, Persist};
use dcache_sim::random::Random;
use history::History;
use node::Process;
use parking_lot::Mutex;
use std::sync::Arc;

const INTERVAL_MS: u64 = 2000;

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

    fn namespace(self) -> NamespaceSpec {
        let (persist, consistency) = self.settings();

        NamespaceSpec { persist: Some(persist), consistency, inherited: None, ..NamespaceSpec::default_namespace() }
    }

    /// Returns whether this mode returns no old value, from the moment at which it replaces `from`.
    fn is_exact_after(self, from: Mode) -> bool {
        self == Mode::Stop || (self == Mode::SyncedLog && from != Mode::Log)
    }
}

/// Records the outcome of a request, which has emptied the `flushed` databases.
fn note(history: &mut History, process: &Process, is_acknowledged: bool, flushed: &[usize]) {
    history.attempt(process.state().expect("a transaction is atomic"), process.mode());

    if is_acknowledged {
        history.acknowledge(process.mode(), process.is_logging(), flushed);
    }
}

/// Runs one action. Returns `false` if the process has ended.
fn act(action: Action, process: &mut Process, to: Mode, history: &mut History) -> bool {
    match action {
        Action::Write => {
            let is_acknowledged = process.write(history.next_number());
            note(history, process, is_acknowledged, &[]);
        }
        Action::FlushDatabase => note(history, process, process.request("SELECT 1\r\nFLUSHDB\r\n").is_ok(), &[1]),
        Action::FlushAll => note(history, process, process.request("FLUSHALL\r\n").is_ok(), &[0, 1]),
        Action::Pass | Action::Rewrite => {
            let is_saved = process.pass(INTERVAL_MS, matches!(action, Action::Rewrite));

            if is_saved && !matches!(process.mode(), Mode::Off | Mode::Stop) {
                history.protect_all();
            }
        }
        Action::ChangeMode => {
            history.attempt_change(process.mode(), to);
            history.apply_change(process.mode(), to);
            process.set_mode(to);
        }
        Action::Stop => {
            if process.stop() && process.mode() != Mode::Off {
                history.protect_all();
            }
            return false;
        }
    }

    if !process.is_change_pending() {
        history.confirm_change(process.mode());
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

    let mut history = History::new(before.mode());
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

        history.check(next.state()?, seed > 0)?;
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

    break_rule(Some(Rule::ChangesAwaitTheDisk));
    for to in [Mode::Off, Mode::Interval, Mode::Log] {
        assert!(check_change(Mode::Stop, to).is_err(), "an early return is not caught: {to:?}");
    }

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
