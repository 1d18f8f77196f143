//! Decides when a namespace's dictionaries are trained and replaced, and recompresses its values afterwards.

use super::Rule;
use super::codec::{Dictionary, Work};
use super::survey::{GROUPS_MAX, GroupSample};
use super::trial::{BETTER_SHARE, BETTER_SHARE_WHEN_GROWN, Trial};
use crate::stripe::StoredString;
use crate::{Engine, NamespaceId};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A survey is due once 1/`CHANGE_DIVISOR` of the namespace's bytes have changed, but at least `CHANGED_BYTES_MIN`.
const CHANGE_DIVISOR: u64 = 32;
const CHANGED_BYTES_MIN: u64 = 64 << 10;

/// Minimum interval between surveys, unless the namespace's size changes quickly or a write is waiting. The longer one
/// applies while none of its groups compresses.
const SURVEY_INTERVAL_MS: u64 = 1000;
const FRUITLESS_INTERVAL_MS: u64 = 5000;

/// Interval, per group in the namespace, after which a changing group is tried again although its ratio is unchanged.
const RETRIAL_INTERVAL_MS: u64 = 10_000;

/// Maximum number of a namespace's dictionaries, including old ones that values still use.
const DICTIONARIES_MAX: u64 = 4 * GROUPS_MAX as u64;

/// Original bytes recompressed per lock acquisition, which takes about 0.1 ms.
const STEP_BYTES: u32 = 16 << 10;

#[derive(Debug)]
pub struct Job {
    namespace: NamespaceId,
    /// The groups, longest prefix first.
    groups: Vec<Group>,
    /// The namespace at the time of the last survey.
    surveyed: Totals,
    /// The samples that await a trial, each with its group's index.
    trials: Vec<(usize, GroupSample)>,
    pass: Option<Pass>,
}

#[derive(Clone, Debug, Default)]
struct Group {
    prefix: Box<[u8]>,
    dictionary: Option<Arc<Dictionary>>,
    /// The namespace, the group's original bytes and its expected stored share at the time of the last trial.
    tried: Totals,
    tried_bytes: u64,
    share: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    at_ms: u64,
    /// The size of the keys and values before compression.
    bytes: u64,
    /// The original bytes of all eligible values written so far.
    written: u64,
}

/// The remaining part of a walk over the namespace's values.
#[derive(Debug, Default)]
struct Pass {
    /// Number of stripes begun. The lists belong to the last of them.
    stripes: usize,
    segments: Vec<(u32, u32)>,
    strings: Vec<StoredString>,
}

impl Group {
    fn has_doubled(&self, sample: &GroupSample) -> bool {
        sample.original_bytes > 2 * self.tried_bytes
    }
}

impl Totals {
    fn has_changed_since(&self, before: &Totals) -> bool {
        let changed = (self.written - before.written).max(self.bytes.abs_diff(before.bytes));
        changed > (self.bytes / CHANGE_DIVISOR).max(CHANGED_BYTES_MIN)
    }
}

impl Job {
    pub fn new(namespace: NamespaceId) -> Job {
        Job { namespace, groups: Vec::new(), surveyed: Totals::default(), trials: Vec::new(), pass: None }
    }

    /// Runs a survey, one trial or a part of the pass. Returns `false` if nothing was due.
    pub fn step(&mut self, engine: &Engine, now_ms: u64, is_urgent: bool) -> bool {
        // A full namespace has space for a dictionary only once that has shrunk some values.
        for group in &self.groups {
            if let Some(dictionary) = &group.dictionary {
                dictionary.try_charge(&engine.budget, self.namespace);
            }
        }

        let usage = engine.compression.usage(self.namespace);
        if let Some((index, sample)) = self.trials.pop() {
            usage.timed(Work::Train, 1, || self.try_group(engine, index, &sample));
        } else if let Some(pass) = &mut self.pass {
            if !engine.compact_headroom(self.namespace, now_ms) && !pass.step(engine, self.namespace, now_ms) {
                self.pass = None;
                engine.release_dictionaries();
            }
        } else {
            let totals = self.totals(engine, now_ms);
            if !self.is_survey_due(&totals, is_urgent) {
                engine.compression.settled_bytes(self.namespace).store(engine.budget.bytes(self.namespace), Relaxed);
                return false;
            }
            usage.timed(Work::Train, 1, || self.survey(engine, totals));
        }

        true
    }

    fn totals(&self, engine: &Engine, at_ms: u64) -> Totals {
        let mut totals = Totals { at_ms, ..Totals::default() };
        for stripe in engine.stripes.iter().map(|stripe| stripe.lock()) {
            totals.bytes += stripe.counters(self.namespace).original_bytes();
            totals.written += stripe.frames.written(self.namespace);
        }
        totals
    }

    fn is_survey_due(&self, now: &Totals, is_urgent: bool) -> bool {
        let is_resized = now.bytes.abs_diff(self.surveyed.bytes) > self.surveyed.bytes / 4;
        let is_fruitless = self.groups.iter().all(|group| group.dictionary.is_none());
        let interval_ms = if is_fruitless { FRUITLESS_INTERVAL_MS } else { SURVEY_INTERVAL_MS };
        let is_allowed = is_urgent || is_resized || now.at_ms >= self.surveyed.at_ms + interval_ms;

        (is_allowed && now.has_changed_since(&self.surveyed))
            || (!is_urgent && self.groups.iter().any(|group| self.is_retrial_due(group, now)))
    }

    fn is_retrial_due(&self, group: &Group, now: &Totals) -> bool {
        now.at_ms >= group.tried.at_ms + RETRIAL_INTERVAL_MS * self.groups.len() as u64
            && now.has_changed_since(&group.tried)
    }

    fn survey(&mut self, engine: &Engine, now: Totals) {
        let known: Vec<&[u8]> = self.groups.iter().map(|group| &*group.prefix).collect();
        let mut groups = Vec::new();
        for (index, sample) in engine.survey(self.namespace, &known).into_iter().enumerate() {
            let mut group = match self.groups.iter().find(|group| sample.prefix.starts_with(&group.prefix)) {
                Some(group) if group.prefix == sample.prefix => group.clone(),
                parent => {
                    let dictionary = parent.and_then(|parent| parent.dictionary.clone());
                    Group { prefix: sample.prefix.clone(), dictionary, ..Group::default() }
                }
            };

            group.tried_bytes = group.tried_bytes.min(sample.original_bytes);
            let has_drifted = sample.stored_bytes as f64 * BETTER_SHARE > sample.original_bytes as f64 * group.share;
            if has_drifted || group.has_doubled(&sample) || self.is_retrial_due(&group, &now) {
                self.trials.push((index, sample));
            }
            groups.push(group);
        }

        self.groups = groups;
        self.surveyed = now;
        self.publish(engine);
    }

    fn try_group(&mut self, engine: &Engine, index: usize, sample: &GroupSample) {
        let group = &mut self.groups[index];
        let usage = engine.compression.usage(self.namespace);
        let better_share = if group.has_doubled(sample) { BETTER_SHARE_WHEN_GROWN } else { BETTER_SHARE };
        let trial = Trial::run(engine, self.namespace, sample, group.dictionary.as_deref(), better_share);

        let stored_share = sample.stored_bytes as f64 / sample.original_bytes as f64;
        group.tried = self.surveyed;
        group.tried_bytes = sample.original_bytes;
        group.share = stored_share.max(trial.share);

        if !trial.is_useful() {
            group.dictionary = None;
        } else if let Some(replacement) = trial.replacement.filter(|_| usage.dictionaries() < DICTIONARIES_MAX) {
            group.dictionary = Some(replacement.adopt(usage));
            group.share = trial.share;
            self.pass = Some(Pass::default());
        } else if trial.share < stored_share * BETTER_SHARE
            && sample.values.iter().any(|(_, string)| string.is_outdated)
        {
            // Values have come from another group or namespace, or moved while the last pass ran.
            self.pass = Some(Pass::default());
        }

        self.publish(engine);
    }

    fn publish(&self, engine: &Engine) {
        let rules: Vec<Rule> =
            self.groups.iter().map(|group| (group.prefix.clone(), group.dictionary.clone())).collect();
        engine.publish_rules(self.namespace, Some(&rules));
    }
}

impl Pass {
    /// Returns `false` at the end.
    fn step(&mut self, engine: &Engine, namespace: NamespaceId, now_ms: u64) -> bool {
        if self.strings.is_empty() && self.segments.is_empty() {
            let Some(stripe) = engine.stripes.get(self.stripes) else { return false };
            self.stripes += 1;
            self.segments = stripe.lock().segments_of(namespace);
            self.segments.reverse();
            return true;
        }

        let mut stripe = engine.stripes[self.stripes - 1].lock();
        if let Some((segment, _)) = self.segments.pop_if(|_| self.strings.is_empty()) {
            stripe.each_string(namespace, segment, 0..usize::MAX, &mut |_, string| self.strings.push(string));
            self.strings.retain(|string| string.is_outdated);
            self.strings.reverse();
        } else {
            let mut bytes = 0;
            while let Some(string) = self.strings.pop_if(|_| bytes < STEP_BYTES) {
                stripe.recompress(namespace, &string);
                bytes += string.original_bytes;
            }
            if self.strings.is_empty() {
                stripe.compact_sparse(namespace, now_ms);
            }
        }

        parking_lot::MutexGuard::unlock_fair(stripe);
        true
    }
}
