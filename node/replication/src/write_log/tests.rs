//! Tests of the records that a survey finds in a log.

use super::record;
use super::{EarlierStarts, FileOrigin, Link, Replay, Survey, Wanted};
use crate::effect::Effect;
use crate::fixture::{metadata, node};
use bytes::BufMut;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::replication::Position;
use dcache_protocol::{PartitionId, SlotRange};
use std::collections::BTreeSet;

const FIRST: PartitionId = PartitionId(0);

/// A log of the first of two partitions, whose entries each delete one key.
#[derive(Default)]
struct Log {
    bytes: Vec<u8>,
    /// The offset of the partition's link.
    from: u64,
}

fn slots() -> SlotRange {
    FIRST.slots(2)
}

fn at(term: u64, seq: u64) -> Position {
    Position { term, seq }
}

impl Log {
    fn link(self) -> Log {
        Log { from: self.bytes.len() as u64, ..self }
    }

    fn entry_in(mut self, slot: u16, mini_transaction: Option<u64>, position: Position, key: &str) -> Log {
        let mut bytes = Vec::new();
        Effect::Remove { database: 0, slot, key: key.as_bytes() }.encode(&mut bytes);

        record::put_entry(slots(), mini_transaction, position, &bytes, &mut self.bytes);
        self
    }

    fn entry(self, position: Position, key: &str) -> Log {
        self.entry_in(0, None, position, key)
    }

    fn with(mut self, put: impl FnOnce(&mut Vec<u8>)) -> Log {
        put(&mut self.bytes);
        self
    }

    /// Appends a record of release 0.3.0 up to its save ID.
    fn earlier(self, kind: u8, save: u64) -> Log {
        self.with(|out| {
            out.put_u8(kind);
            out.put_u16_le(slots().first.number());
            out.put_u16_le(slots().last.number());
            out.put_u64_le(save);
        })
    }

    fn start(self, save: u64, is_adopted: bool) -> Log {
        self.earlier(6, save).with(|out| {
            out.put_u8(is_adopted.into());
            out.extend([1, 1, 0, 0].map(u64::to_le_bytes).as_flattened());
        })
    }

    /// Returns the keys in the tail of one of `count` partitions, and its position.
    fn tail_of(&self, number: PartitionId, count: u16) -> (String, Position) {
        let link = Link { from: self.from, position: at(1, 0), is_lossy: false, is_adopted: false };
        let mut survey = Survey::new((0..count).map(|_| Some(link)));
        assert!(node(0, &metadata(1)).replicator().survey_batch(&mut survey, 0, &self.bytes));

        let (results, open) = survey.finish();
        let flushed = &BTreeSet::new();
        let wanted = results.values().map(|it| it.tail.as_ref().map(|tail| Wanted { tail, flushed })).collect();

        let mut keys = String::new();
        Replay { wanted, open: &open, checkpoint: None }.select(&Metadata::empty(), 0, &self.bytes, |due| {
            let place = due.effect.and_then(|(_, effect)| effect.place()).filter(|_| due.partition == number);
            keys.extend(place.map(|(_, _, key)| String::from_utf8_lossy(key)));
        });
        (keys, results[&number].position)
    }

    fn tail(&self) -> (String, Position) {
        self.tail_of(FIRST, 2)
    }
}

#[test]
fn tail_spans_from_the_link_to_a_stop() {
    let log = Log::default().entry(at(1, 1), "x").with(|out| record::put_stop(slots(), out));
    let log = log.link().entry(at(1, 2), "a").with(|out| record::put_stop(slots(), out)).entry(at(2, 9), "b");

    assert_eq!(log.tail(), ("a".into(), at(1, 2)));
}

#[test]
fn cut_drops_only_earlier_entries_beyond_it() {
    let log = Log::default().entry(at(1, 7), "a").entry(at(3, 1), "b").entry(at(3, 2), "x");
    let log = log.with(|out| record::put_cut(slots(), at(3, 1), out));
    assert_eq!(log.tail(), ("ab".into(), at(3, 1)));

    assert_eq!(log.entry(at(4, 2), "c").tail(), ("abc".into(), at(4, 2)));
}

#[test]
fn mini_transactions_count_only_once_they_have_ended() {
    let log = Log::default().entry_in(0, Some(5), at(1, 1), "a").entry_in(0, Some(6), at(1, 2), "x");
    let log = log.with(|out| record::put_end(5, out));
    assert_eq!(log.tail(), ("a".into(), at(1, 1)));

    assert_eq!(log.entry(at(1, 3), "b").tail(), ("ab".into(), at(1, 3)));
}

#[test]
fn children_share_the_stream_of_their_parent() {
    let log = Log::default().entry(at(1, 1), "a").entry_in(5000, None, at(1, 2), "b");

    assert_eq!(log.tail_of(PartitionId(0), 4), ("a".into(), at(1, 2)));
    assert_eq!(log.tail_of(PartitionId(1), 4), ("b".into(), at(1, 2)));
    assert_eq!(log.tail_of(PartitionId(2), 4), (String::new(), at(1, 0)));
}

#[test]
fn earlier_log_continues_the_newest_available_base() {
    let log = Log::default().entry(at(1, 1), "x").start(1, true).entry(at(1, 2), "a");
    let log = log.start(2, false).entry(at(1, 3), "b");

    let keys = |log: &Log, file| {
        let mut starts = EarlierStarts::new(2);
        starts.add(0, &log.bytes);

        let from = starts.base(FIRST, file)?.link.from;
        Some(Log { bytes: log.bytes.clone(), from }.tail().0)
    };

    assert_eq!(keys(&log, FileOrigin::Earlier).as_deref(), Some("ab"));
    assert_eq!(keys(&log, FileOrigin::Saved(2)).as_deref(), Some("b"));
    assert_eq!(keys(&log, FileOrigin::Saved(1)), None);
    assert_eq!(keys(&log, FileOrigin::Missing), None);
    assert_eq!(keys(&log.earlier(7, 2), FileOrigin::Missing).as_deref(), Some("b"));
}
