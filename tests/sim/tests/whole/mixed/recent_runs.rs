//! A cache of the reference's latest results.
//!
//! The oracle runs a unit in every possible state, and most of those agree about the unit's keys. The result depends
//! only on the unit, its time and the entries of its keys.

use super::model::{Entry, Span};
use super::reference::Evaluation;
use super::unit::Unit;
use std::collections::VecDeque;
use std::rc::Rc;

const RUNS_MAX: usize = 256;

/// The latest runs, newest first.
#[derive(Default)]
pub struct RecentRuns(VecDeque<Run>);

struct Run {
    entries: Vec<Option<Rc<Entry>>>,
    unit: Unit,
    span: Span,
    evaluation: Evaluation,
}

impl RecentRuns {
    /// Returns the result of an earlier run with the same inputs.
    pub fn find(&self, entries: &[Option<Rc<Entry>>], unit: &Unit, span: Span) -> Option<&Evaluation> {
        let run = self.0.iter().find(|run| run.has_inputs(entries, unit, span))?;
        Some(&run.evaluation)
    }

    /// Records a run, and forgets the oldest one if the cache is full.
    pub fn insert(&mut self, entries: &[Option<Rc<Entry>>], unit: &Unit, span: Span, evaluation: Evaluation) {
        self.0.push_front(Run { entries: entries.to_vec(), unit: unit.clone(), span, evaluation });
        self.0.truncate(RUNS_MAX);
    }
}

impl Run {
    fn has_inputs(&self, entries: &[Option<Rc<Entry>>], unit: &Unit, span: Span) -> bool {
        self.span == span
            && unit.keys.iter().all(|&key| self.entries[key] == entries[key])
            && self.unit.form == unit.form
            && self.unit.is_restricted == unit.is_restricted
            && self.unit.keys == unit.keys
            && self.unit.commands == unit.commands
            && self.unit.requests == unit.requests
    }
}
