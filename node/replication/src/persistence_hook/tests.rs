//! Tests that a replica does not save flushed keys between acknowledging a flush and applying it.

use super::PersistenceHook;
use crate::effect::Effect;
use crate::fixture::{self, TestNode, member};
use crate::saving::SavingStep;
use crate::wire;
use dcache_cluster::replication::{Body, Entry, Message, Position};
use dcache_protocol::PartitionId;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const PARTITION: PartitionId = PartitionId(0);

/// Counts the times that the partition's file is discarded.
struct DiscardCounter(Arc<AtomicUsize>);

impl PersistenceHook for DiscardCounter {
    fn discard(&self, slots: Option<dcache_protocol::SlotRange>, _: Option<u16>) {
        self.0.fetch_add(usize::from(slots == Some(PARTITION.slots(crate::fixture::PARTITIONS))), Relaxed);
    }

    fn record_invalidation(&self, _: &[u8]) {}
}

/// Delivers an append from the primary that carries `entries` and commits everything before them.
fn receive(replica: &TestNode, previous: Position, entries: Vec<Entry>) {
    let body = Body::Append { previous, entries, commit: previous.seq, term_start: 0 };
    let mut frame = Vec::new();
    wire::encode(PARTITION, &Message { from: member(0), generation: 2, term: 2, body }, None, &mut frame);
    assert!(replica.replicator().receive_replication_frames(member(0), &[&frame]));
}

fn save(replica: &TestNode) -> SavingStep {
    let mut saving = replica.replicator().begin_saving(PARTITION, false).expect("the replica has all data");
    let end = (0..1000)
        .map(|_| replica.replicator().save_on(&mut saving, &mut Vec::new()))
        .find(|step| *step != SavingStep::More);
    replica.replicator().end_saving(saving);
    end.expect("the partition is small")
}

#[test]
fn replica_saves_no_file_between_flush_and_commit() {
    let mut metadata = fixture::metadata(2);
    metadata.table.iter_mut().for_each(|partition| *partition = fixture::copied(0, 1));
    let (replica, discards) = (fixture::node(1, &metadata), Arc::new(AtomicUsize::new(0)));
    replica.publish(Arc::new(metadata), None);
    let start = Position { term: 0, seq: 0 };
    replica.replication().keep(Box::new(DiscardCounter(discards.clone())));
    assert_eq!(save(&replica), SavingStep::All(start));

    let (flush, mut effect) = (Position { term: 2, seq: 1 }, Vec::new());
    Effect::Clear { database: None }.encode(&mut effect);
    receive(&replica, start, vec![Entry { position: flush, effect: effect.into() }]);
    assert_eq!((discards.load(Relaxed), save(&replica)), (1, SavingStep::Discarded));
    receive(&replica, flush, Vec::new());
    assert_eq!(save(&replica), SavingStep::All(flush));
}

#[test]
fn concurrent_saves_of_a_partition_are_independent() {
    let node = fixture::node(0, &fixture::metadata(1));
    node.publish(Arc::new(fixture::metadata(1)), None);
    let mut stalled = node.replicator().begin_saving(PARTITION, false).expect("the node has all data");
    assert!(matches!(save(&node), SavingStep::All(_)));
    assert_eq!(node.replicator().save_on(&mut stalled, &mut Vec::new()), SavingStep::More);
}
