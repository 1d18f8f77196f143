//! Tests each replication rule with replicas that exchange messages in memory. Fault injection tests are in
//! `tests/sim`.

mod transfers;

use super::*;
use crate::failover::Change;
use dcache_protocol::{Incarnation, NodeId};
use std::collections::BTreeMap;

/// Size of a full-sync chunk, in bytes.
const CHUNK: usize = 3;

fn member(node: u64) -> Member {
    Member { node: NodeId(node), incarnation: Incarnation(node) }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn configuration(generation: u64, term: u64, version: u64, primary: Option<u64>, in_sync: &[u64]) -> Configuration {
    Configuration {
        generation,
        term,
        switchovers: 0,
        version,
        primary: primary.map(member),
        in_sync: in_sync.iter().copied().map(member).collect(),
        replicas: (1..=3).map(NodeId).collect(),
        moving: None,
        disk_recovery: None,
        files_from: None,
        departed: Vec::new(),
        clean: None,
        backfill: None,
    }
}

fn effect(byte: u8) -> EffectBytes {
    EffectBytes::copy_from_slice(&[byte])
}

/// A group of replicas with instant message delivery. Each store is the concatenation of its applied effects.
struct Pair {
    replicas: BTreeMap<Member, (Replica, Vec<u8>)>,
    proposed: Vec<Change>,
    /// The requested chunks of unreplicated keys.
    unreplicated: Vec<(Member, Option<u64>)>,
}

impl Pair {
    fn new(nodes: &[u64]) -> Pair {
        let replica = |node: &u64| {
            let mut replica = Replica::new(member(*node), configuration(0, 0, 0, None, &[]), 1);
            replica.renew(ms(1000));
            (member(*node), (replica, Vec::new()))
        };
        Pair { replicas: nodes.iter().map(replica).collect(), proposed: Vec::new(), unreplicated: Vec::new() }
    }

    fn of(&mut self, node: u64) -> &mut Replica {
        &mut self.replicas.get_mut(&member(node)).expect("a replica").0
    }

    fn store(&self, node: u64) -> &[u8] {
        &self.replicas[&member(node)].1
    }

    fn configure(&mut self, configuration: &Configuration, learners: &[u64]) {
        let learners: Vec<Member> = learners.iter().copied().map(member).collect();
        for node in self.replicas.keys().copied().collect::<Vec<Member>>() {
            let mut out = Vec::new();
            let replica = self.replicas.get_mut(&node).expect("a replica");
            replica.0.configure(ms(0), configuration, learners.clone(), &mut out);
            self.carry_out(node, out);
        }
    }

    fn write(&mut self, node: u64, byte: u8) -> u64 {
        let (replica, store) = self.replicas.get_mut(&member(node)).expect("a replica");
        let seq = replica.write(ms(0), Some(u64::from(byte)), effect(byte)).expect("serves");
        store.push(byte);
        seq
    }

    /// Ticks `node` at `now` and processes all resulting messages.
    fn tick(&mut self, node: u64, now: Duration) {
        let mut out = Vec::new();
        self.of(node).tick(now, &mut out);
        self.carry_out(member(node), out);
    }

    fn carry_out(&mut self, from: Member, out: Vec<ReplicaOutput>) {
        for output in out {
            let mut follows = Vec::new();
            let mut whose = from;
            let (replica, store) = self.replicas.get_mut(&from).expect("a replica");
            match output {
                ReplicaOutput::Send(to, message) => {
                    whose = to;
                    let Some(other) = self.replicas.get_mut(&to) else { continue };
                    other.0.receive(ms(100), message, &mut follows);
                }
                ReplicaOutput::Propose { change, .. } => self.proposed.push(change),
                ReplicaOutput::Apply(effects) => store.extend(effects.iter().flatten()),
                ReplicaOutput::Clear => store.clear(),
                ReplicaOutput::Load(state) => store.extend(state.iter()),
                ReplicaOutput::ReadChunk { to, attempt, cursor } => {
                    let from = cursor.unwrap_or(0) as usize;
                    let chunk = &store[from..(from + CHUNK).min(store.len())];
                    let next = (from + CHUNK < store.len()).then_some((from + CHUNK) as u64);
                    replica.send_chunk(ms(100), to, attempt, EffectBytes::copy_from_slice(chunk), next, &mut follows);
                }
                ReplicaOutput::ReadUnreplicated { to, cursor } => self.unreplicated.push((to, cursor)),
                ReplicaOutput::FetchConfiguration => {}
            }
            self.carry_out(whose, follows);
        }
    }
}

#[test]
fn write_commits_once_all_in_sync_replicas_acknowledge() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    let seq = pair.write(1, 7);
    let primary = pair.of(1);
    assert_eq!(
        (primary.watermark(ms(0), 1), primary.read(ms(0), 7)),
        (Some(0), Ok(seq)),
        "no replica has the entry yet"
    );
    assert_eq!(primary.read(ms(0), 8), Ok(0), "other keys need not wait");
    pair.tick(1, ms(100));
    let primary = pair.of(1);
    assert_eq!(primary.watermark(ms(0), 1), Some(seq));
    assert!(primary.read(ms(0), 7).is_ok_and(|seq| seq <= primary.commit()));
    // The replica learns of the commit from the next message, and only then applies the entry.
    assert!(pair.store(2).is_empty());
    pair.tick(1, ms(200));
    assert_eq!(pair.store(2), [7]);
}

/// Flushes the log of node 1, and returns the number of entries in each message.
fn flushed_batches(pair: &mut Pair) -> Vec<usize> {
    let mut out = Vec::new();
    pair.of(1).flush(ms(100), &mut out);

    let batch = |output: &ReplicaOutput| match output {
        ReplicaOutput::Send(_, Message { body: Body::Append { entries, .. }, .. }) => Some(entries.len()),
        _ => None,
    };
    let batches = out.iter().filter_map(batch).collect();
    pair.carry_out(member(1), out);
    batches
}

#[test]
fn group_is_held_back_and_sent_whole() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    pair.tick(1, ms(100));

    pair.write(1, 1);
    pair.of(1).open_group();
    for _ in 0..2 * BATCH {
        pair.write(1, 2);
    }
    assert_eq!(flushed_batches(&mut pair), [1]);

    pair.tick(1, ms(10_000));
    assert_eq!(pair.proposed, [], "the replica is not silent");

    pair.of(1).close_group();
    pair.write(1, 3);
    assert_eq!(flushed_batches(&mut pair), [2 * BATCH, 1]);
}

#[test]
fn learner_is_not_admitted_inside_a_group() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1]), &[]);
    pair.of(1).open_group();
    pair.write(1, 1);
    pair.tick(1, ms(10));
    pair.of(1).trim(0, 10_000);

    pair.configure(&configuration(1, 1, 1, Some(1), &[1]), &[2]);
    pair.tick(1, ms(100));
    assert_eq!(pair.store(2), [1]);
    assert_eq!(pair.proposed, []);

    pair.write(1, 2);
    pair.of(1).close_group();
    pair.tick(1, ms(200));
    assert_eq!(pair.proposed, [Change::Expand(member(2))]);
}

#[test]
fn resends_wait_only_while_their_link_is_congested() {
    let mut pair = Pair::new(&[1, 2, 3]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2, 3]), &[]);
    pair.tick(1, ms(100));
    let seq = pair.write(1, 7);
    let mut receivers = |now| {
        let mut lost = Vec::new();
        pair.of(1).defer_resends(ms(now), |peer| peer == member(2));
        pair.of(1).flush(ms(now), &mut lost);
        [2, 3].map(|node| lost.iter().any(|output| matches!(output, ReplicaOutput::Send(to, _) if *to == member(node))))
    };
    assert_eq!(receivers(200), [true, true], "new entries are always sent");
    assert_eq!(receivers(300), [false, true]);
    pair.tick(1, ms(301));
    assert_eq!(pair.of(1).acked_by(member(2)), seq);
}

#[test]
fn replica_is_silent_only_once_its_transfer_stalls() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    pair.tick(1, ms(100));

    let primary = pair.of(1);
    primary.write(ms(100), None, vec![0; 2 << 20].into()).expect("serves");
    primary.flush(ms(100), &mut Vec::new());
    assert_eq!(primary.large_writes().count(), 1);

    let mut outputs_at = |now: u64, progress_at: u64| {
        let mut out = Vec::new();
        primary.note_transfers(|_| ms(progress_at));
        primary.tick(ms(now), &mut out);
        out
    };
    for now in (150..5000).step_by(50) {
        assert!(outputs_at(now, now - 25).is_empty(), "neither resent nor dropped at {now} ms");
    }

    let is_shrink = |output: &ReplicaOutput| matches!(output, ReplicaOutput::Propose { change: Change::Shrink(_), .. });
    assert!(outputs_at(5500, 4925).iter().any(is_shrink));
}

#[test]
fn learner_syncs_in_chunks_and_counts_while_pending() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1]), &[]);
    for byte in 1..=20 {
        pair.write(1, byte);
    }
    pair.tick(1, ms(10));
    pair.of(1).trim(300, 10_000);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1]), &[2]);
    pair.tick(1, ms(100));
    assert_eq!(pair.store(2), (1..=20).collect::<Vec<u8>>());
    assert_eq!(pair.proposed, [Change::Expand(member(2))]);
    // Another change was committed first. The proposal is repeated even without new writes.
    pair.configure(&configuration(1, 1, 2, Some(1), &[1]), &[2]);
    pair.tick(1, ms(150));
    assert_eq!(pair.proposed, [Change::Expand(member(2)), Change::Expand(member(2))]);
    pair.replicas.retain(|replica, _| *replica == member(1));
    let seq = pair.write(1, 21);
    pair.tick(1, ms(200));
    assert!(pair.of(1).commit() < seq, "commits wait for the unresponsive pending member");
    pair.tick(1, ms(900));
    assert_eq!(pair.proposed.last(), Some(&Change::Shrink(member(2))));
}

#[test]
fn requests_are_refused_without_lease_or_during_switchover() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    assert_eq!(pair.of(2).read(ms(0), 7), Err(Refusal::NotPrimary));
    let primary = pair.of(1);
    assert_eq!(primary.write(ms(1000), Some(7), effect(7)), Err(Refusal::NoLease));
    assert_eq!(primary.watermark(ms(1000), 1), None, "held replies have an unknown outcome");
    assert!(!primary.park(ms(0), member(3)), "the successor must be in sync");
    assert!(primary.park(ms(0), member(2)));
    assert_eq!(primary.read(ms(0), 7), Err(Refusal::Parked));
    pair.tick(1, ms(100));
    pair.tick(1, ms(300));
    assert_eq!(pair.proposed.last(), Some(&Change::Transfer(member(2))));
    pair.configure(&configuration(1, 2, 2, Some(2), &[1, 2]), &[]);
    assert!(pair.of(2).serves(ms(0)) && !pair.of(1).serves(ms(0)));
}

#[test]
fn new_primary_holds_reads_until_its_log_commits() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2, 3]), &[]);
    let seq = pair.write(1, 7);
    pair.tick(1, ms(100));
    pair.configure(&configuration(1, 2, 2, Some(2), &[2, 3]), &[]);
    assert_eq!(pair.store(2), [7], "it may have been acknowledged");
    assert_eq!(pair.of(2).read(ms(0), 7), Ok(seq), "node 3 must have it first");
    assert!(pair.of(2).commit() < seq);
}

#[test]
fn learner_needs_all_possibly_acknowledged_entries() {
    let mut pair = Pair::new(&[1, 2, 3]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2, 3]), &[]);
    pair.write(1, 1);
    pair.tick(1, ms(100));
    pair.tick(1, ms(200));
    pair.configure(&configuration(1, 1, 2, Some(1), &[1, 2]), &[]);
    let learner = pair.replicas.remove(&member(3)).expect("a replica");
    let seq = pair.write(1, 2);
    pair.tick(1, ms(300));
    assert_eq!(pair.of(1).commit(), seq, "the entry is committed, but node 2 does not know it");
    pair.replicas.insert(member(3), learner);
    pair.replicas.remove(&member(1));
    pair.configure(&configuration(1, 2, 3, Some(2), &[1, 2]), &[3]);
    let known = Some(Position { term: 1, seq: 1 });
    let body = Body::Behind { known, attempt: 1 };
    let mut out = Vec::new();
    pair.of(2).receive(ms(400), Message { from: member(3), generation: 1, term: 2, body }, &mut out);
    pair.of(2).tick(ms(410), &mut out);
    let expands = |out: &[ReplicaOutput]| {
        out.iter().any(|output| matches!(output, ReplicaOutput::Propose { change: Change::Expand(_), .. }))
    };
    assert!(!expands(&out), "{out:?}");
    let body = Body::Ack { seq, applied: 1, attempt: 1, has_data: true, config_version: None };
    pair.of(2).receive(ms(420), Message { from: member(3), generation: 1, term: 2, body }, &mut out);
    assert!(expands(&out));
}

#[test]
fn pending_learner_is_dropped_when_it_disappears() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1]), &[2]);
    pair.tick(1, ms(100));
    assert_eq!(pair.proposed, [Change::Expand(member(2))]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1]), &[]);
    pair.tick(1, ms(300));
    assert_eq!(pair.proposed[1..], [Change::Shrink(member(2))]);
}

#[test]
fn last_in_sync_member_keeps_data_without_primary() {
    let mut pair = Pair::new(&[1]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    pair.write(1, 7);
    pair.configure(&configuration(1, 2, 2, None, &[1]), &[]);
    pair.configure(&configuration(1, 3, 3, Some(1), &[1]), &[]);
    assert!(pair.of(1).serves(ms(0)));
    assert_eq!(pair.store(1), [7]);
    // Once replaced, the node discards its store, because the new primary may lack its last write.
    pair.write(1, 8);
    pair.configure(&configuration(1, 3, 4, Some(1), &[1, 2]), &[]);
    pair.write(1, 9);
    pair.configure(&configuration(1, 4, 5, Some(2), &[2]), &[]);
    assert!(pair.store(1).is_empty());
}

#[test]
fn initial_member_serves_after_late_config() {
    let mut pair = Pair::new(&[1]);
    pair.configure(&configuration(2, 7, 16, None, &[1]), &[]);
    assert!(!pair.of(1).serves(ms(0)));
    pair.configure(&configuration(2, 8, 17, Some(1), &[1]), &[]);
    assert!(pair.of(1).serves(ms(0)));
}

#[test]
fn older_term_is_rejected_and_newer_triggers_fetch() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 2, 2, Some(1), &[1, 2]), &[]);
    let append = Body::Append { previous: Position::default(), entries: Vec::new(), commit: 0, term_start: 0 };
    let message = |term| Message { from: member(1), generation: 1, term, body: append.clone() };
    let mut out = Vec::new();
    pair.of(2).receive(ms(0), message(1), &mut out);
    assert!(
        matches!(&out[..], [ReplicaOutput::Send(to, Message { body: Body::Newer, .. })] if *to == member(1)),
        "{out:?}"
    );
    out.clear();
    pair.of(2).receive(ms(0), message(3), &mut out);
    assert_eq!(out, [ReplicaOutput::FetchConfiguration]);
}

/// A primary whose peers are simulated by the test.
struct Primary {
    replica: Replica,
    out: Vec<ReplicaOutput>,
}

impl Primary {
    fn new(in_sync: &[u64], learners: &[u64]) -> Primary {
        let mut replica = Replica::new(member(1), configuration(0, 0, 0, None, &[]), 1);
        replica.renew(ms(100_000));
        let mut primary = Primary { replica, out: Vec::new() };
        primary.commit(&configuration(1, 1, 1, Some(1), in_sync), learners);
        primary
    }

    fn commit(&mut self, configuration: &Configuration, learners: &[u64]) {
        let learners = learners.iter().copied().map(member).collect();
        self.replica.configure(ms(0), configuration, learners, &mut self.out);
    }

    fn write(&mut self, bytes: usize) -> u64 {
        self.replica.write(ms(0), None, vec![0; bytes].into()).expect("serves")
    }

    fn receive(&mut self, now: u64, from: u64, body: Body) -> Vec<ReplicaOutput> {
        let Configuration { generation, term, .. } = *self.replica.configuration();
        let message = Message { from: member(from), generation, term, body };
        self.replica.receive(ms(now), message, &mut self.out);
        self.replica.flush(ms(now), &mut self.out);
        std::mem::take(&mut self.out)
    }

    fn tick(&mut self, now: u64) -> Vec<ReplicaOutput> {
        self.replica.tick(ms(now), &mut self.out);
        std::mem::take(&mut self.out)
    }

    fn chunk(&mut self, now: u64, to: u64, attempt: u64, next: Option<u64>) -> Vec<ReplicaOutput> {
        self.replica.send_chunk(ms(now), member(to), attempt, effect(9), next, &mut self.out);
        std::mem::take(&mut self.out)
    }
}

fn bodies(out: &[ReplicaOutput]) -> Vec<&Body> {
    let sent =
        out.iter().filter_map(|output| if let ReplicaOutput::Send(_, message) = output { Some(message) } else { None });
    sent.map(|message| &message.body).collect()
}

/// Returns the sequence numbers of the entries in each `Append`.
fn appended(out: &[ReplicaOutput]) -> Vec<Vec<u64>> {
    let entries = |body: &&Body| match body {
        Body::Append { entries, .. } => Some(entries.iter().map(|entry| entry.position.seq).collect()),
        _ => None,
    };
    bodies(out).iter().filter_map(entries).collect()
}

fn reads(out: &[ReplicaOutput]) -> Vec<Option<u64>> {
    let cursor = |output: &ReplicaOutput| {
        if let ReplicaOutput::ReadChunk { cursor, .. } = output { Some(*cursor) } else { None }
    };
    out.iter().filter_map(cursor).collect()
}

fn proposals(out: &[ReplicaOutput]) -> Vec<Change> {
    let change =
        |output: &ReplicaOutput| if let ReplicaOutput::Propose { change, .. } = output { Some(*change) } else { None };
    out.iter().filter_map(change).collect()
}

fn behind(attempt: u64) -> Body {
    Body::Behind { known: None, attempt }
}

fn ack(seq: u64, attempt: u64, has_data: bool) -> Body {
    Body::Ack { seq, applied: seq, attempt, has_data, config_version: None }
}

/// A learner that has requested a full sync, with its primary simulated by the test.
struct Learner {
    replica: Replica,
    attempt: u64,
}

impl Learner {
    fn new() -> Learner {
        let mut replica = Replica::new(member(2), configuration(0, 0, 0, None, &[]), 1);
        replica.configure(ms(0), &configuration(1, 1, 1, Some(1), &[1]), vec![member(2)], &mut Vec::new());
        let mut learner = Learner { replica, attempt: 0 };
        let out = learner.append(0, 0..0, 0);
        learner.attempt = match bodies(&out)[..] {
            [Body::Behind { known: None, attempt }] => *attempt,
            _ => panic!("{out:?}"),
        };
        learner
    }

    fn receive(&mut self, body: Body) -> Vec<ReplicaOutput> {
        let mut out = Vec::new();
        let Configuration { generation, term, .. } = *self.replica.configuration();
        self.replica.receive(ms(0), Message { from: member(1), generation, term, body }, &mut out);
        out
    }

    fn append(&mut self, previous: u64, seqs: std::ops::Range<u64>, commit: u64) -> Vec<ReplicaOutput> {
        let position = |seq| Position { term: u64::from(seq > 0), seq };
        let entry = |seq| Entry { position: position(seq), effect: effect(seq as u8) };
        let entries = seqs.map(entry).collect();
        self.receive(Body::Append { previous: position(previous), entries, commit, term_start: 0 })
    }

    fn chunk(&mut self, index: u64, as_of: u64, end: Option<u64>) -> Vec<ReplicaOutput> {
        let start = Position { term: 1, seq: 10 };
        self.receive(Body::Chunk { attempt: self.attempt, index, start, as_of, state: effect(100 + index as u8), end })
    }
}

// Lossy replicas.

#[test]
fn lossy_replica_saves_without_a_log_position() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    let seq = pair.write(1, 7);
    pair.tick(1, ms(100));
    assert_eq!(pair.of(2).final_position(), Some(Position { term: 1, seq }));

    pair.of(2).note_lossy();
    assert_eq!(pair.of(2).final_position(), Some(Position { term: 1, seq: 0 }));

    pair.of(2).note_incomplete();
    assert_eq!(pair.of(2).final_position(), None);
}

#[test]
fn lossy_primary_serves_only_once_alone_in_sync() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2, 3]), &[]);
    pair.write(1, 7);
    pair.tick(1, ms(100));
    pair.of(2).note_lossy();
    pair.configure(&configuration(1, 2, 2, Some(2), &[2, 3]), &[]);
    assert_eq!(pair.of(2).read(ms(0), 7), Err(Refusal::AloneFirst));
    pair.tick(2, ms(110));
    assert_eq!(pair.proposed.last(), Some(&Change::Shrink(member(3))));
    let last = pair.of(2).last();
    pair.configure(&configuration(1, 2, 3, Some(2), &[2]), &[3]);
    assert!(pair.of(2).serves(ms(0)) && !pair.of(2).is_lossy());
    assert_eq!(pair.of(2).read(ms(0), 7), Ok(pair.of(2).commit()), "reads wait for no other member");
    // Even a fully caught-up replica cannot resume from the log, and needs a full sync.
    let mut out = Vec::new();
    let body = Body::Behind { known: Some(last), attempt: 1 };
    pair.of(2).receive(ms(120), Message { from: member(3), generation: 1, term: 2, body }, &mut out);
    assert_eq!(reads(&out), [None]);
}

#[test]
fn incomplete_replica_of_an_idle_primary_is_rebuilt() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    pair.write(1, 7);
    pair.tick(1, ms(100));

    pair.of(2).note_incomplete();
    pair.tick(2, ms(100));
    pair.tick(1, ms(500));
    assert_eq!(pair.proposed, [Change::Shrink(member(2))]);

    pair.configure(&configuration(1, 1, 2, Some(1), &[1]), &[2]);
    pair.tick(1, ms(600));
    assert!(!pair.of(2).is_incomplete());
    assert_eq!((pair.store(2), pair.proposed.last()), (&[7][..], Some(&Change::Expand(member(2)))));
}

#[test]
fn incomplete_primary_steps_down() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    pair.write(1, 7);
    pair.tick(1, ms(100));

    pair.of(2).note_incomplete();
    pair.configure(&configuration(1, 2, 2, Some(2), &[1, 2]), &[]);
    pair.tick(2, ms(100));
    pair.tick(2, ms(200));

    assert!(!pair.of(2).serves(ms(0)));
    assert_eq!(pair.proposed, [Change::Transfer(member(1))]);
}

#[test]
fn clearing_the_store_resets_the_lossy_flag() {
    let mut learner = Learner::new();
    learner.replica.note_lossy();
    learner.chunk(0, 10, None);
    assert!(!learner.replica.is_lossy());
    learner.replica.note_lossy();
    learner.chunk(1, 10, Some(10));
    assert!(learner.replica.has_data() && learner.replica.is_lossy(), "the learner evicted during the sync");
}

#[test]
fn read_is_confirmed_by_a_previously_unsent_entry() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    pair.write(1, 7);
    pair.tick(1, ms(100));
    let primary = pair.of(1);
    let committed = primary.commit();
    let seq = primary.confirm(ms(0)).expect("serves");
    assert_eq!((committed, seq), (1, 2), "an entry committed before the read proves nothing");
    assert_eq!(primary.confirm(ms(0)), Ok(2), "reads share the entry until it is sent");
    let mut sent = Vec::new();
    primary.flush(ms(101), &mut sent);
    assert_eq!(primary.confirm(ms(0)), Ok(3), "an entry in flight may have been acknowledged before the read");
    pair.carry_out(member(1), sent);
    pair.tick(1, ms(102));
    assert_eq!((pair.of(1).commit(), pair.store(2)), (3, &[7][..]), "the entry is a no-op");
    // Node 2 has been promoted, but node 1 does not know it yet.
    let (mut out, mut responses) = (Vec::new(), Vec::new());
    pair.of(2).configure(ms(103), &configuration(1, 2, 2, Some(2), &[1, 2]), Vec::new(), &mut out);
    let seq = pair.of(1).confirm(ms(0)).expect("node 1 still considers itself the primary");
    pair.of(1).flush(ms(103), &mut responses);
    for output in responses {
        if let ReplicaOutput::Send(_, message) = output {
            pair.of(2).receive(ms(103), message, &mut out);
        }
    }
    assert!(
        out.iter().all(|output| !matches!(output, ReplicaOutput::Send(_, Message { body: Body::Ack { .. }, .. }))),
        "{out:?}"
    );
    assert!(pair.of(1).commit() < seq);
    pair.configure(&configuration(1, 3, 3, Some(1), &[1]), &[]);
    let alone = pair.of(1).confirm(ms(0)).expect("serves");
    assert_eq!(alone, pair.of(1).commit(), "no other member can be promoted");
}

/// Returns the configuration of a move from node 1 to node 2, without replicas.
fn on_its_way(version: u64, primary: u64, in_sync: &[u64]) -> Configuration {
    let moving = crate::failover::Moving { from: vec![NodeId(1)], to: vec![NodeId(2)] };
    let replicas = vec![NodeId(1), NodeId(2)];
    Configuration { replicas, moving: Some(moving), ..configuration(1, primary, version, Some(primary), in_sync) }
}

#[test]
fn move_transfers_unreplicated_keys_before_switchover() {
    let mut pair = Pair::new(&[2]);
    let alone = Configuration { replicas: vec![NodeId(1)], ..configuration(1, 1, 1, Some(1), &[1]) };
    let mut primary = Replica::alone(member(1), &alone, 0);
    primary.renew(ms(1000));
    assert!(primary.serves(ms(0)), "serving continues without interruption");
    // The store already contains two effects.
    pair.replicas.insert(member(1), (primary, vec![1, 2]));
    pair.configure(&on_its_way(2, 1, &[1]), &[2]);
    assert_eq!(pair.of(1).addressee(), Some(NodeId(2)));
    pair.tick(1, ms(100));
    assert_eq!((&pair.proposed[..], &pair.unreplicated[..]), (&[Change::Expand(member(2))][..], &[][..]));
    pair.configure(&on_its_way(3, 1, &[1, 2]), &[]);
    pair.tick(1, ms(200));
    assert_eq!(pair.unreplicated, [(member(2), None)]);
    pair.write(1, 7);
    let mut out = Vec::new();
    pair.of(1).carried(member(2), Some(9), &mut out);
    assert_eq!(out, [ReplicaOutput::ReadUnreplicated { to: member(2), cursor: Some(9) }]);
    pair.write(1, 8);
    pair.tick(1, ms(210));
    assert!(pair.of(1).serves(ms(210)), "chunks remain to be read");
    out.clear();
    pair.of(1).carried(member(2), None, &mut out);
    pair.proposed.clear();
    pair.tick(1, ms(320));
    assert!(!pair.of(1).serves(ms(320)), "parked");
    assert_eq!(pair.proposed, [Change::Transfer(member(2))]);
    pair.configure(&on_its_way(4, 2, &[1, 2]), &[]);
    assert_eq!(pair.store(2), [1, 2, 7, 8]);
    pair.tick(2, ms(200));
    assert_eq!(pair.proposed.last(), Some(&Change::Settle));
}

#[test]
fn unreplicated_transfer_restarts_if_successor_falls_behind() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&on_its_way(2, 1, &[1, 2]), &[]);
    pair.tick(1, ms(100));
    pair.of(1).carried(member(2), None, &mut Vec::new());
    // The successor leaves and rejoins the in-sync set, possibly through a full sync that cleared its store.
    pair.configure(&on_its_way(3, 1, &[1]), &[2]);
    pair.configure(&on_its_way(4, 1, &[1, 2]), &[]);
    pair.tick(1, ms(300));
    assert_eq!(pair.unreplicated, [(member(2), None), (member(2), None)]);
    assert!(pair.of(1).serves(ms(300)));
}

/// Returns an acknowledgement from a caught-up peer at configuration `version`.
fn ack_with_version(version: u64) -> Body {
    Body::Ack { seq: 0, applied: 0, attempt: 1, has_data: true, config_version: Some(version) }
}

#[test]
fn learner_is_admitted_only_with_current_config() {
    let mut primary = Primary::new(&[1], &[2]);
    primary.commit(&configuration(1, 1, 5, Some(1), &[1]), &[2]);
    assert_eq!(proposals(&primary.receive(0, 2, ack_with_version(3))), []);
    assert!(!bodies(&primary.tick(100)).is_empty(), "the learner is probed again");
    assert_eq!(proposals(&primary.receive(101, 2, ack_with_version(5))), [Change::Expand(member(2))]);
}

#[test]
fn late_ack_from_dropped_replica_is_ignored() {
    let mut primary = Primary::new(&[1], &[2]);
    primary.commit(&configuration(1, 1, 5, Some(1), &[1]), &[2]);
    assert_eq!(reads(&primary.receive(0, 2, behind(0))), [None]);
    let syncing = Body::Ack { seq: 0, applied: 0, attempt: 0, has_data: false, config_version: Some(5) };
    primary.receive(1, 2, syncing);
    assert_eq!(proposals(&primary.receive(2, 2, ack_with_version(3))), []);
    assert_eq!(proposals(&primary.tick(100)), []);
}

#[test]
fn unreplicated_transfer_waits_for_successor_config() {
    let mut primary = Primary::new(&[1, 2], &[]);
    primary.commit(&on_its_way(5, 1, &[1, 2]), &[]);
    let unreplicated = |out: Vec<ReplicaOutput>| {
        out.iter().filter(|output| matches!(output, ReplicaOutput::ReadUnreplicated { .. })).count()
    };
    assert_eq!(unreplicated(primary.receive(0, 2, ack_with_version(3))), 0);
    assert_eq!(unreplicated(primary.receive(1, 2, ack_with_version(5))), 1);
    // The primary missed the configuration between the end of that move and the start of the next.
    primary.commit(&on_its_way(7, 1, &[1, 2]), &[]);
    assert_eq!(unreplicated(primary.receive(2, 2, ack_with_version(7))), 1);
}

#[test]
fn commits_wait_until_departed_members_are_cleared() {
    let mut pair = Pair::new(&[1]);
    pair.configure(&Configuration { departed: vec![member(2)], ..configuration(1, 1, 1, Some(1), &[1]) }, &[]);
    assert_eq!(pair.proposed, [Change::ClearDeparted]);
    let seq = pair.write(1, 7);
    pair.of(1).flush(ms(0), &mut Vec::new());
    assert!(pair.of(1).commit() < seq && !pair.of(1).is_idle());
    pair.configure(&configuration(1, 1, 2, Some(1), &[1]), &[]);
    assert_eq!(pair.of(1).commit(), seq);
}

#[test]
fn departed_primary_keeps_its_store_until_cleared() {
    let mut pair = Pair::new(&[1, 2]);
    pair.configure(&configuration(1, 1, 1, Some(1), &[1, 2]), &[]);
    let (replica, store) = pair.replicas.get_mut(&member(1)).expect("a replica");
    replica.write(ms(0), None, effect(7)).expect("serves");
    store.push(7);
    pair.configure(&Configuration { departed: vec![member(1)], ..configuration(1, 2, 2, Some(2), &[2]) }, &[]);
    assert!(pair.of(1).has_data() && pair.store(1) == [7]);
    pair.configure(&configuration(1, 2, 3, Some(2), &[2]), &[]);
    assert!(!pair.of(1).has_data() && pair.store(1).is_empty());
}
