//! Tests of the streams that a survey finds in a log.

use super::*;
use crate::effect::Effect;
use crate::fixture::{metadata, node};

const FIRST: PartitionId = PartitionId(0);

/// A log of the first of two partitions, whose entries each delete one key.
#[derive(Default)]
struct Log(Vec<u8>);

fn slots() -> SlotRange {
    FIRST.slots(2)
}

fn at(term: u64, seq: u64) -> Position {
    Position { term, seq }
}

impl Log {
    fn start(mut self, save: u64, base: Base) -> Log {
        let start = Start { save, base, generation: 1, position: at(1, 0), logical_time: 0, is_lossy: false };
        record::put_start(slots(), start, &mut self.0);
        self
    }

    fn entry_in(mut self, slot: u16, mini_transaction: Option<u64>, position: Position, key: &str) -> Log {
        let mut bytes = Vec::new();
        Effect::Remove { database: 0, slot, key: key.as_bytes() }.encode(&mut bytes);

        record::put_entry(slots(), mini_transaction, position, &bytes, &mut self.0);
        self
    }

    fn entry(self, position: Position, key: &str) -> Log {
        self.entry_in(0, None, position, key)
    }

    fn with(mut self, put: impl FnOnce(&mut Vec<u8>)) -> Log {
        put(&mut self.0);
        self
    }

    /// Returns the keys in the tail of one of `count` partitions, and its position.
    fn fold_of(&self, number: PartitionId, count: u16, file: FileOrigin) -> Option<(String, Position)> {
        let mut survey = StreamSurvey::new(count);
        assert!(node(0, &metadata(1)).replicator().survey_streams(&mut survey, 0, &self.0));

        let mut tails = BTreeMap::from([(number, survey.tail(number, file)?)]);
        survey.collect(&Metadata::empty(), Epoch(0), 0, &self.0, &mut tails);

        let mut tail = tails.remove(&number)?;
        let chunk = tail.take_chunk();
        let keys = effect::decode_chunk(&chunk).filter_map(|(_, effect)| effect.place());
        Some((keys.map(|(_, _, key)| String::from_utf8_lossy(key)).collect(), tail.position()))
    }

    fn fold(&self, file: FileOrigin) -> Option<(String, Position)> {
        self.fold_of(FIRST, 2, file)
    }
}

#[test]
fn tail_follows_the_newest_available_base() {
    let log = Log::default().entry(at(1, 1), "x").start(1, Base::Adopted).entry(at(1, 2), "a");
    let log = log.start(2, Base::Saved).entry(at(1, 3), "b");

    assert_eq!(log.fold(FileOrigin::Earlier), Some(("ab".into(), at(1, 3))));
    assert_eq!(log.fold(FileOrigin::Saved(2)), Some(("b".into(), at(1, 3))));
    assert_eq!(log.fold(FileOrigin::Saved(1)), None);
    assert_eq!(log.fold(FileOrigin::Missing), None);

    let log = log.with(|out| record::put_empty(slots(), 2, out));
    assert_eq!(log.fold(FileOrigin::Missing), Some(("b".into(), at(1, 3))));
}

#[test]
fn tail_ends_at_a_stop() {
    let log = Log::default().start(1, Base::Saved).entry(at(1, 1), "a").with(|out| record::put_stop(slots(), out));
    let log = log.start(2, Base::Saved).entry(at(2, 9), "b");

    assert_eq!(log.fold(FileOrigin::Saved(1)), Some(("a".into(), at(1, 1))));
}

#[test]
fn cut_drops_only_earlier_entries_beyond_it() {
    let log = Log::default().start(1, Base::Saved).entry(at(1, 7), "a").entry(at(3, 1), "b").entry(at(3, 2), "x");
    let log = log.with(|out| record::put_cut(slots(), at(3, 1), out));
    assert_eq!(log.fold(FileOrigin::Saved(1)), Some(("ab".into(), at(3, 1))));

    let log = log.entry(at(4, 2), "c");
    assert_eq!(log.fold(FileOrigin::Saved(1)), Some(("abc".into(), at(4, 2))));
}

#[test]
fn mini_transactions_count_only_once_they_have_ended() {
    let log = Log::default().start(1, Base::Saved).entry_in(0, Some(5), at(1, 1), "a");
    let log = log.entry_in(0, Some(6), at(1, 2), "x").entry(at(1, 3), "b").with(|out| record::put_end(5, out));

    assert_eq!(log.fold(FileOrigin::Saved(1)), Some(("ab".into(), at(1, 3))));
}

#[test]
fn children_share_the_stream_of_their_parent() {
    let log = Log::default().start(1, Base::Saved).entry(at(1, 1), "a").entry_in(5000, None, at(1, 2), "b");
    let of_child = |number| log.fold_of(PartitionId(number), 4, FileOrigin::Saved(1));

    assert_eq!(of_child(0), Some(("a".into(), at(1, 2))));
    assert_eq!(of_child(1), Some(("b".into(), at(1, 2))));
    assert_eq!(of_child(2), None);
}
