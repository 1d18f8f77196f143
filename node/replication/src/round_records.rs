//! The records of rounds in a partition's log, with which a new primary finishes its predecessor's transactions.
//!
//! ```text
//! undo     13 │ 0 │ round │ anchor │ index u32 │ effect      precedes a tentative change; no effect for a read
//! end      13 │ 1 │ round │ 0                                the round's changes are final, or have been undone
//! commit   13 │ 2 │ round │ 0                                in the anchor's log: the round is committed
//! ```
//!
//! Like effects, records are idempotent and are part of a full sync. A file has only the undo effects of open rounds,
//! unless the cluster has a write log. The records then go to disk, except for the undo of keys that are not logged.
//! A primary serves no keys of a partition while it has *inherited* rounds: open ones for which it holds no locks.

use super::commit_wait::CommitWait;
use super::write_log::Logging;
use super::{LOGGED, NOTHING, PRIMARY, Partition, PartitionState, Replication};
use crate::commit::message::{put_bytes, put_round, take_bytes, take_round};
use crate::commit::{Anchor, LaneId, RoundId};
use bytes::{Buf, BufMut, Bytes};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::PartitionId;
use dcache_protocol::error::WireError;
use dcache_state::view::View;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Duration;

/// The first byte of a record, which no effect uses.
const RECORD: u8 = 13;

const UNDO: u8 = 0;
const END: u8 = 1;
const COMMIT: u8 = 2;

/// Returns whether a log entry is a record instead of an effect.
#[inline]
pub(super) fn is_record(bytes: &[u8]) -> bool {
    bytes.first() == Some(&RECORD)
}

/// Iterates over the records in a chunk.
pub(super) fn records_in(mut chunk: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || take_bytes(&mut chunk)).filter(|item| is_record(item))
}

/// Returns the encoded effect of an undo record, which is empty for a read. Returns `None` for any other record.
pub(super) fn undo_effect(record: &[u8]) -> Option<&[u8]> {
    let mut rest = record.strip_prefix(&[RECORD, UNDO])?;
    take_round(&mut rest)?;
    rest.get(size_of::<u32>()..)
}

fn record(kind: u8, id: RoundId, anchor: Option<Anchor>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(48);
    bytes.extend([RECORD, kind]);
    put_round(id, anchor, &mut bytes);
    bytes
}

fn undo_record(id: RoundId, anchor: Option<Anchor>, index: u32, effect: &[u8]) -> Vec<u8> {
    let mut bytes = record(UNDO, id, anchor);
    bytes.put_u32_le(index);
    bytes.extend_from_slice(effect);
    bytes
}

/// The state that one partition's records describe.
#[derive(Debug, Default)]
pub(super) struct RoundRecords {
    open: BTreeMap<RoundId, OpenRound>,
    /// The last committed round of each lane, and the time at which a [`CommitCleanup`] first saw it.
    committed: BTreeMap<LaneId, (u64, Option<Duration>)>,
    /// The term and position of the last record that alone made changes final. Strong reads wait for it.
    pub last_commit: (u64, u64),
    /// The term and position of the last record that this node has logged. A shutdown waits for it.
    last_record: (u64, u64),
}

#[derive(Clone, Debug, Default)]
struct OpenRound {
    anchor: Option<Anchor>,
    undo: BTreeMap<u32, Bytes>,
    is_inherited: bool,
    /// Whether this node, as the primary, has put undo records of the round in the write log.
    is_on_disk: bool,
}

impl RoundRecords {
    fn apply(&mut self, record: &Bytes, is_inherited: bool) -> Option<()> {
        let (&[_, kind], mut rest) = record.split_first_chunk()?;
        let (id, anchor) = take_round(&mut rest)?;
        match kind {
            UNDO => {
                let round = self.open.entry(id).or_insert(OpenRound { anchor, is_inherited, ..OpenRound::default() });
                round.undo.insert(rest.try_get_u32_le().ok()?, record.slice_ref(rest));
            }
            END => drop(self.open.remove(&id)),
            _ => drop(self.committed.insert(id.lane, (id.seq, None))),
        }
        Some(())
    }

    fn has_commit(&self, id: RoundId) -> bool {
        self.committed.get(&id.lane).is_some_and(|(seq, _)| *seq == id.seq)
    }

    /// Returns whether any round has records but no end.
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the state after the log entries `unapplied`.
    pub fn after(&self, unapplied: &[Bytes]) -> RoundRecords {
        let mut after = RoundRecords { open: self.open.clone(), committed: self.committed.clone(), ..*self };

        for record in unapplied.iter().filter(|entry| is_record(entry)) {
            after.apply(record, true);
        }
        after
    }

    /// Iterates over the effects that undo the open rounds, in the order in which to apply them.
    pub fn undo_of_open(&self) -> impl Iterator<Item = &Bytes> {
        self.open.values().flat_map(|round| round.undo.values().rev())
    }

    /// Appends the records to a chunk, after its effects. Leaves out the undo effects for which `is_kept` is false.
    pub fn push_to_chunk(&self, chunk: &mut Vec<u8>, is_kept: impl Fn(&[u8]) -> bool) {
        for (id, round) in &self.open {
            for (index, undo) in round.undo.iter().filter(|(_, undo)| is_kept(undo)) {
                put_bytes(&undo_record(*id, round.anchor, *index, undo), chunk);
            }
        }

        for (&lane, &(seq, _)) in &self.committed {
            put_bytes(&record(COMMIT, RoundId { lane, seq }, None), chunk);
        }
    }
}

impl Partition {
    /// Returns whether this node keeps the records of its own rounds in the partition.
    ///
    /// It does so even without replicas. A move can add one during a round, and the round may then be inherited.
    pub(super) fn keeps_records(&self) -> bool {
        // A partition that gains a replica gets its role before it stops being alone.
        self.is_alone() || self.role.load(Relaxed) == PRIMARY
    }

    /// Returns whether this node has the only copy of the partition, and no log. The node may be marked down.
    fn is_alone(&self) -> bool {
        self.alone.load(Acquire) != 0
    }

    fn change_records(&self, state: &mut PartitionState, change: impl FnOnce(&mut RoundRecords)) {
        change(&mut state.rounds);
        match state.rounds.open.values().any(|round| round.is_inherited) {
            true => self.raise(&self.has_inherited),
            false => self.has_inherited.store(false, Release),
        }
    }

    /// Applies a record from the primary.
    pub(super) fn receive_record(&self, record: &[u8]) {
        self.change_records(&mut self.state.lock(), |records| _ = records.apply(&Bytes::copy_from_slice(record), true));
    }

    /// Applies the records in a full-sync chunk.
    pub(super) fn load_records(&self, chunk: &[u8]) {
        for record in records_in(chunk) {
            self.receive_record(record);
        }
    }

    /// Records that this node is no longer the primary, so its shares may no longer change the partition.
    pub(super) fn end_tenure(&self, keeps_data: bool) {
        self.tenure.fetch_add(1, Release);
        self.change_records(&mut self.state.lock(), |records| match keeps_data {
            true => {
                for round in records.open.values_mut() {
                    round.is_inherited = true;
                }
            }
            false => *records = RoundRecords::default(),
        });
    }
}

/// A pass over all partitions that drops old commit records. It takes several steps, to keep each one short.
#[derive(Clone, Copy, Debug)]
pub struct CommitCleanup {
    before: Duration,
    next: usize,
}

impl CommitCleanup {
    const PARTITIONS_PER_STEP: usize = 128;

    /// Starts a pass that drops the records that are older than `before`.
    pub fn new(before: Duration) -> CommitCleanup {
        CommitCleanup { before, next: 0 }
    }

    fn step(self, partitions: &[Partition], now: Duration) -> Option<CommitCleanup> {
        let next = partitions.len().min(self.next + Self::PARTITIONS_PER_STEP);
        for partition in &partitions[self.next..next] {
            partition.state.lock().rounds.committed.retain(|_, (_, seen)| *seen.get_or_insert(now) >= self.before);
        }
        (next < partitions.len()).then_some(CommitCleanup { next, ..self })
    }
}

/// The entry to wait for, or `None` if the partition has neither replicas nor a write log. Fails if this node is not
/// serving the partition.
type Logged = Result<Option<CommitWait>, WireError>;

/// The conditions under which a record is logged.
#[derive(Clone, Copy, Debug, Default)]
struct RecordOptions {
    only_in_term: Option<u64>,
    /// Whether the record alone makes changes final.
    commits: bool,
    /// Whether the record goes to the write log, if there is one.
    is_for_disk: bool,
}

impl Replication {
    /// Returns a number that changes when this node stops being a partition's primary.
    pub fn tenure(&self, number: PartitionId) -> u64 {
        self.of(number).map_or(0, |partition| partition.tenure.load(Acquire))
    }

    /// Returns whether the engine would accept a change to a partition of which this node is the primary.
    pub fn accepts_changes(&self, number: PartitionId) -> bool {
        self.of(number)
            .is_none_or(|partition| partition.role.load(Relaxed) == NOTHING || partition.serving.load(Acquire) != 0)
    }

    /// Returns whether a round may use a partition that this node owns.
    pub fn is_open(&self, number: PartitionId) -> bool {
        self.accepts_changes(number) && !self.is_blocked(number)
    }

    /// Returns whether a partition still holds the changes of rounds that were open when this node became its primary.
    pub(super) fn has_inherited(&self, number: PartitionId) -> bool {
        self.of(number).is_some_and(|partition| partition.has_inherited.load(Acquire))
    }

    /// Returns whether a partition admits no rounds, because it has inherited rounds or is not on disk yet.
    #[inline]
    pub(super) fn is_blocked(&self, number: PartitionId) -> bool {
        let is_blocked = |it: &Partition| it.has_inherited.load(Acquire) || it.lacks_base.load(Acquire);
        self.of(number).is_some_and(is_blocked)
    }

    /// Like [`Replication::is_blocked`], for a key of a namespace with the flags `kind`. Only logged keys need the
    /// disk.
    #[inline]
    pub(super) fn is_blocked_for(&self, number: PartitionId, kind: u16) -> bool {
        let lacks_base = |it: &Partition| it.lacks_base.load(Acquire) && kind & LOGGED != 0;
        self.of(number).is_some_and(|it| it.has_inherited.load(Acquire) || lacks_base(it))
    }

    /// Fails if a flush would reach a partition that is parked or blocked. A flush that has cleared nothing is retried,
    /// whereas one that stops halfway fails.
    pub fn check_flush(&self, view: &View) -> Result<(), WireError> {
        if !view.is_guarded() {
            return Ok(());
        }

        let is_ready =
            |number| if view.is_replicated(number) { self.is_open(number) } else { !self.is_blocked(number) };
        let are_all_ready = self.is_numbered_as(view) && view.metadata.partitions_of(view.me).all(is_ready);

        if are_all_ready { Ok(()) } else { Err(WireError::NotServing) }
    }

    /// Returns the inherited rounds of the partitions that this node serves.
    pub fn inherited_rounds(&self) -> Vec<(PartitionId, RoundId, Option<Anchor>)> {
        let mut found = Vec::new();
        for (number, partition) in self.partitions.get().iter().flat_map(|all| all.due(0, 1)) {
            if partition.has_inherited.load(Acquire) && partition.serving.load(Acquire) != 0 {
                let state = partition.state.lock();
                let inherited = state.rounds.open.iter().filter(|(_, round)| round.is_inherited);
                found.extend(inherited.map(|(id, round)| (number, *id, round.anchor)));
            }
        }
        found
    }

    /// Returns whether a replica that is promoted now would inherit no round from this node.
    pub fn are_rounds_settled(&self) -> bool {
        let is_settled = |partition: &Partition| {
            let state = partition.state.lock();
            let serving = partition.serving.load(Acquire);
            let (term, seq) = state.rounds.last_record;
            let is_replicated = term != serving || state.replica.as_ref().is_none_or(|replica| replica.commit() >= seq);

            serving == 0 || (is_replicated && !state.rounds.has_open())
        };

        self.partitions.get().is_none_or(|all| all.list.iter().all(is_settled))
    }

    /// Makes an open round inherited, because its locks are about to be released.
    pub(super) fn abandon(&self, number: PartitionId, id: RoundId) {
        let Some(partition) = self.of(number) else { return };
        let inherit =
            |records: &mut RoundRecords| _ = records.open.entry(id).and_modify(|round| round.is_inherited = true);
        partition.change_records(&mut partition.state.lock(), inherit);
    }

    /// Returns the effects that undo an open round, in the order in which to apply them.
    pub(super) fn logged_undo(&self, number: PartitionId, id: RoundId) -> Vec<Bytes> {
        let Some(state) = self.of(number).map(|partition| partition.state.lock()) else { return Vec::new() };
        state.rounds.open.get(&id).iter().flat_map(|round| round.undo.values().rev().cloned()).collect()
    }

    /// Logs one undo effect of a round. `is_for_disk` is set if its key is in a logged namespace.
    pub(super) fn log_undo(
        &self,
        number: PartitionId,
        (id, anchor): (RoundId, Option<Anchor>),
        index: u32,
        effect: &[u8],
        is_for_disk: bool,
    ) -> Logged {
        let options = RecordOptions { is_for_disk, ..RecordOptions::default() };
        self.log(number, id, undo_record(id, anchor, index, effect), options)
    }

    /// Logs the end of a round. `commits` is set if nothing else records that the round is committed.
    pub(super) fn log_end(&self, number: PartitionId, id: RoundId, commits: bool) -> Logged {
        self.log(number, id, record(END, id, None), RecordOptions { commits, ..RecordOptions::default() })
    }

    /// Returns the last entry of a partition's log, and has it sent at once.
    pub(super) fn wait_for_log(&self, number: PartitionId) -> Logged {
        let partition = self.of(number).ok_or(WireError::NotServing)?;

        let state = partition.state.lock();
        let term = partition.serving.load(Relaxed);
        if term == 0 {
            return Err(WireError::NotServing);
        }
        let Some(seq) = state.replica.as_ref().map(|replica| replica.last().seq) else { return Ok(None) };
        drop(state);

        self.pacing.hurry();
        Ok(Some(CommitWait { partition: number, term, seq, start: 0, end: 0, is_read: false, hangs_up: false }))
    }

    /// Commits a round in its anchor's log. Returns the entries that make that final.
    pub fn log_commit(&self, anchor: Anchor, id: RoundId) -> Result<Vec<CommitWait>, WireError> {
        if self.depends_on_own_disk(anchor.partition) && self.write_log.is_unavailable() {
            return Err(self.write_log.refusal());
        }

        let options = RecordOptions { only_in_term: Some(anchor.term), commits: false, is_for_disk: true };
        let wait = self.log(anchor.partition, id, record(COMMIT, id, None), options)?;
        Ok(wait.into_iter().chain(self.wait_for_own_disk(anchor.partition)).collect())
    }

    /// Returns whether a partition's records reach no write log but this node's.
    fn depends_on_own_disk(&self, number: PartitionId) -> bool {
        self.write_log.is_of_member() && self.in_sync(number) < 2
    }

    /// Returns a wait for a commit record that must be on this node's disk. A failing primary commits without it.
    fn wait_for_own_disk(&self, number: PartitionId) -> Option<CommitWait> {
        self.depends_on_own_disk(number).then(|| self.write_log.wait_for_end())
    }

    /// Returns whether this node serves the anchor in its term, and has logged the commit record of a round.
    pub(super) fn has_commit_record(&self, anchor: Anchor, id: RoundId) -> bool {
        self.of(anchor.partition).is_some_and(|partition| {
            let state = partition.state.lock();
            partition.serving.load(Relaxed) == anchor.term && state.rounds.has_commit(id)
        })
    }

    /// Returns whether the anchor's log has the commit record of a round, and the entries that make this answer final.
    pub fn is_committed(&self, anchor: Anchor, id: RoundId) -> Result<(bool, Vec<CommitWait>), WireError> {
        let table = self.table().ok_or(WireError::NotServing)?;
        let number =
            table.splits.successor(anchor.partition, anchor.term, table.count()).ok_or(WireError::NotServing)?;
        let partition = &table.list[number.index()];

        // Only a node that is still the primary can get an empty entry committed.
        let term = partition.serving.load(Acquire).max(anchor.term);
        let options = RecordOptions { only_in_term: Some(term), ..RecordOptions::default() };
        let wait = self.log(number, id, Vec::new(), options)?;

        let state = partition.state.lock();
        let is_committed = state.rounds.has_commit(id);
        let waits = wait.into_iter().chain(self.wait_for_own_disk(number).filter(|_| is_committed)).collect();
        if partition.serving.load(Acquire) == term { Ok((is_committed, waits)) } else { Err(WireError::NotServing) }
    }

    /// Drops the old commit records of a few partitions. Returns the rest of the pass, if any.
    pub fn forget_commits(&self, pass: CommitCleanup, now: Duration) -> Option<CommitCleanup> {
        pass.step(&self.partitions.get()?.list, now)
    }

    fn log(&self, number: PartitionId, id: RoundId, record: Vec<u8>, options: RecordOptions) -> Logged {
        let RecordOptions { only_in_term, commits, .. } = options;
        let partition = self.of(number).ok_or(WireError::NotServing)?;
        let record = Bytes::from(record);

        let mut state = partition.state.lock();
        let term = partition.serving.load(Relaxed);
        // Like changes, records need no term if there is no log.
        let is_writable = term != 0 || (state.replica.is_none() && partition.is_alone());
        if !is_writable || only_in_term.is_some_and(|only| only != term) {
            return Err(WireError::NotServing);
        }

        let written = state.replica.as_mut().map(|replica| replica.write(Duration::ZERO, None, record.clone()));
        let seq = written.transpose().map_err(|_| WireError::NotServing)?;
        let is_on_disk = self.apply_own_record(partition, &mut state, id, &record, options.is_for_disk);

        let Some(seq) = seq else {
            let is_end = is_on_disk && !options.is_for_disk;
            return Ok(is_end.then(|| self.write_log.wait_for_end()));
        };
        if commits {
            state.rounds.last_commit = (term, seq);
        }
        if is_record(&record) {
            state.rounds.last_record = (term, seq);
        }
        partition.is_unsettled.store(true, Relaxed);
        drop(state);

        partition.raise(&partition.is_busy);
        if commits || only_in_term.is_some() {
            self.pacing.hurry();
        }
        self.note_changed(number, partition);
        Ok(Some(CommitWait { partition: number, term, seq, start: 0, end: 0, is_read: false, hangs_up: false }))
    }

    /// Applies a record that this node has logged as the primary. Returns whether it also went to the write log.
    fn apply_own_record(
        &self,
        partition: &Partition,
        state: &mut PartitionState,
        id: RoundId,
        record: &Bytes,
        is_for_disk: bool,
    ) -> bool {
        let has_undo_on_disk = state.rounds.open.get(&id).is_some_and(|round| round.is_on_disk || round.is_inherited);
        let is_for_disk = is_for_disk || (has_undo_on_disk && record.starts_with(&[RECORD, END]));
        partition.change_records(state, |records| _ = records.apply(record, false));

        if let Some(round) = state.rounds.open.get_mut(&id) {
            round.is_on_disk |= is_for_disk;
        }

        let is_logged = is_for_disk && self.write_log.is_of_member() && !is_broken(Rule::RoundRecordsAreLogged);
        if is_logged {
            self.record_entry(partition, state, record, Logging::Round);
        }
        is_logged
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Partitions;
    use dcache_protocol::{Incarnation, NodeId};

    const LANE: LaneId = LaneId { number: 0, node: NodeId(1), incarnation: Incarnation(1) };

    #[test]
    fn cleanup_drops_only_old_commits_in_steps() {
        let all = Partitions::new(512).list;
        all.iter().for_each(|partition| _ = partition.state.lock().rounds.committed.insert(LANE, (1, None)));
        let kept_after_each_step = |before, now| {
            let mut pass = Some(CommitCleanup::new(Duration::from_secs(before)));
            let step = || {
                pass = pass?.step(&all, Duration::from_secs(now));
                Some(all.iter().map(|partition| partition.state.lock().rounds.committed.len()).sum())
            };
            std::iter::from_fn(step).collect::<Vec<usize>>()
        };
        assert_eq!(kept_after_each_step(5, 10), [512; 4]);
        assert_eq!(kept_after_each_step(10, 15), [512; 4]);
        assert_eq!(kept_after_each_step(11, 16), [384, 256, 128, 0]);
    }
}
