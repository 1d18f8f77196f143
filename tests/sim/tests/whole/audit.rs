//! The checks of the transfers scenario. Each read of a group of keys must show a state that one server could have had.
//!
//! | group | write number `n` | invariant |
//! |---|---|---|
//! | accounts | appends `-n` to one key and `n` to another | the entries cancel out in pairs |
//! | mirrors | sets all keys to `n` | all keys are equal |
//! | queues | moves the head of the second list to the tail of the first | together, the lists are `1..=JOBS` |
//! | logs | appends `n` to one key, as part of a pipeline | no write is visible before its predecessor |
//!
//! In every group, a refused write is never visible, and one that was acknowledged or read stays visible.

use crate::net::now;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of elements in the queues.
pub const JOBS: i64 = 48;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Accounts,
    Mirrors,
    Queues,
    Logs,
}

/// The result of a write, as reported to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    Acknowledged,
    Refused,
    Unknown,
}

/// A successful read of all keys of a group.
#[derive(Debug)]
pub struct Read {
    pub group: Group,
    pub began: Duration,
    pub ended: Duration,
    /// Whether the read must respect the order of separate writes. An eventual `MGET` need not.
    pub is_ordered: bool,
    /// The numbers in each key.
    pub values: Vec<Vec<i64>>,
}

#[derive(Debug)]
struct Write {
    group: Group,
    began: Duration,
    outcome: WriteOutcome,
    /// The time of the acknowledgement, or `Duration::MAX`. Until then, an eventual `MSET` may run again.
    acknowledged_at: Duration,
    /// The time at which the write was first acknowledged or read, or `Duration::MAX`.
    visible_from: Duration,
    /// The preceding write of the same pipeline.
    follows: Option<i64>,
}

/// The history of a run.
#[derive(Debug, Default)]
pub struct Audit {
    writes: BTreeMap<i64, Write>,
    pub reads: Vec<Read>,
}

impl Audit {
    /// Records the start of a write and returns its number.
    pub fn begin(&mut self, group: Group, follows: Option<i64>) -> i64 {
        let number = self.writes.len() as i64 + 1;
        let (acknowledged_at, visible_from) = (Duration::MAX, Duration::MAX);
        let write =
            Write { group, began: now(), outcome: WriteOutcome::Unknown, acknowledged_at, visible_from, follows };
        self.writes.insert(number, write);
        number
    }

    pub fn end(&mut self, number: i64, outcome: WriteOutcome) {
        let write = self.writes.get_mut(&number).expect("the write has begun");
        write.outcome = outcome;
        if outcome == WriteOutcome::Acknowledged {
            (write.acknowledged_at, write.visible_from) = (now(), now());
        }
    }

    /// Checks all reads, which must be in the order in which they ended.
    pub fn check(mut self) -> Result<(), String> {
        for read in std::mem::take(&mut self.reads) {
            let checked = match read.group {
                Group::Accounts | Group::Logs => self.check_entries(&read),
                Group::Mirrors => self.check_mirrors(&read),
                Group::Queues => self.check_queues(&read),
            };
            checked.map_err(|what| format!("{what} in {read:?}"))?;
        }
        Ok(())
    }

    fn check_entries(&mut self, read: &Read) -> Result<(), String> {
        let mut entries = BTreeSet::new();
        if let Some(entry) = read.values.iter().flatten().find(|entry| !entries.insert(**entry)) {
            return Err(format!("write {} ran twice", entry.abs()));
        }
        for entry in &entries {
            if read.group == Group::Accounts && !entries.contains(&-entry) {
                return Err(format!("half of write {} is visible", entry.abs()));
            }
            if let Some(earlier) = self.observe(entry.abs(), read)?.follows
                && read.is_ordered
                && self.writes[&earlier].outcome == WriteOutcome::Acknowledged
                && !entries.contains(&earlier)
            {
                return Err(format!("write {entry} overtook write {earlier}"));
            }
        }
        let lost = self.visible_before(read).find(|(number, _)| !entries.contains(number));
        lost.map_or(Ok(()), |(number, _)| Err(format!("write {number} is lost")))
    }

    fn check_mirrors(&mut self, read: &Read) -> Result<(), String> {
        if read.values.iter().any(|value| *value != read.values[0]) {
            return Err("half of an MSET is visible".into());
        }
        let seen = read.values[0].first().map(|number| self.observe(*number, read)).transpose()?;
        let ended = seen.map_or(Duration::ZERO, |write| write.acknowledged_at);
        let lost = self.visible_before(read).find(|(_, write)| write.began > ended);
        lost.map_or(Ok(()), |(number, _)| Err(format!("write {number} is lost")))
    }

    fn check_queues(&self, read: &Read) -> Result<(), String> {
        if !read.values.iter().flatten().copied().eq(1..=JOBS) {
            return Err("half of an LMOVE is visible".into());
        }
        let may_have_run = |write: &&Write| {
            write.group == read.group && write.began <= read.ended && write.outcome != WriteOutcome::Refused
        };
        let expected = self.visible_before(read).count()..=self.writes.values().filter(may_have_run).count();
        match expected.contains(&read.values[0].len()) {
            true => Ok(()),
            false => Err(format!("the number of moved jobs is outside {expected:?}")),
        }
    }

    /// Records that `read` saw a write. Fails if that write must not have run.
    fn observe(&mut self, number: i64, read: &Read) -> Result<&Write, String> {
        let write = self.writes.get_mut(&number).filter(|write| write.outcome != WriteOutcome::Refused);
        let write = write.ok_or_else(|| format!("refused write {number} is visible"))?;
        write.visible_from = write.visible_from.min(read.ended);
        Ok(write)
    }

    fn visible_before(&self, read: &Read) -> impl Iterator<Item = (&i64, &Write)> {
        self.writes.iter().filter(|(_, write)| write.group == read.group && write.visible_from < read.began)
    }
}
