//! The encoding of the write log's records.
//!
//! ```text
//!  effect       0 │ length u32 │ effect
//!  held effect  1 │ id u64 │ length u32 │ effect         counts only if the log has the end of that mini-transaction
//!  end          2 │ id u64
//!  clock        3 │ invalidation time u64                applies to the later effects of the batch; initially 0
//! ```
//!
//! A cluster member logs the following instead of effects (`member.rs`). `slots` are a partition's first and last, each
//! a u16, and a `position` is a term and a sequence number, each a u64.
//!
//! ```text
//!  entry  4 │ slots │ id u64, or all ones │ position │ length u32 │ an effect, or a record of a round
//!  cut    5 │ slots │ position                           the earlier entries beyond this position are void
//!  stop   8 │ slots                                      later entries do not continue the earlier ones
//! ```
//!
//! Release 0.3.0 also wrote these (`earlier.rs`):
//!
//! ```text
//!  start  6 │ slots │ save u64 │ flags u8 │ generation u64 │ position │ invalidation time u64
//!  empty  7 │ slots │ save u64                           that save has no keys, and no file
//! ```
//!
//! Integers are little-endian, and effects are encoded as in `effect.rs`. The `id` of a mini-transaction is the offset
//! of its first record, so no later process can end it.

use crate::commit::message::{put_bytes, take_bytes};
use crate::effect::{self, Effect};
use bytes::{Buf, BufMut};
use dcache_cluster::replication::Position;
use dcache_engine::Tags;
use dcache_protocol::{Slot, SlotRange};

const EFFECT: u8 = 0;
const MINI_TRANSACTION_EFFECT: u8 = 1;
const END: u8 = 2;
const CLOCK: u8 = 3;
const ENTRY: u8 = 4;
const CUT: u8 = 5;
const START: u8 = 6;
const EMPTY: u8 = 7;
const STOP: u8 = 8;

const NO_MINI_TRANSACTION: u64 = u64::MAX;

/// The flags of a start record.
const ADOPTED: u8 = 1;
const LOSSY: u8 = 2;

/// A decoded record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Record<'a> {
    Effect { mini_transaction: Option<u64>, bytes: &'a [u8] },
    End { mini_transaction: u64 },
    Clock { logical_time: u64 },
    Stream { slots: SlotRange, record: StreamRecord<'a> },
}

/// A record of one partition on a cluster member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamRecord<'a> {
    Entry { mini_transaction: Option<u64>, position: Position, bytes: &'a [u8] },
    Cut { after: Position },
    Start(Start),
    Empty { save: u64 },
    Stop,
}

/// The saved state that a partition's later entries continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Start {
    /// The ID of the save, which its file repeats.
    pub save: u64,
    pub base: Base,
    pub generation: u64,
    pub position: Position,
    pub logical_time: u64,
    /// Whether the replica may have evicted logged keys on its own.
    pub is_lossy: bool,
}

/// The origin of a saved state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Base {
    /// This process has saved it.
    Saved,
    /// This process has recovered the partition from it.
    Adopted,
}

#[inline]
pub(super) fn put_effect(mini_transaction: Option<u64>, effect: (Tags<'_>, Effect<'_>), out: &mut Vec<u8>) {
    match mini_transaction {
        Some(mini_transaction) => {
            out.put_u8(MINI_TRANSACTION_EFFECT);
            out.put_u64_le(mini_transaction);
        }
        None => out.put_u8(EFFECT),
    }
    effect::push_to_chunk(effect, out);
}

pub(super) fn put_end(mini_transaction: u64, out: &mut Vec<u8>) {
    out.put_u8(END);
    out.put_u64_le(mini_transaction);
}

pub(super) fn put_clock(logical_time: u64, out: &mut Vec<u8>) {
    out.put_u8(CLOCK);
    out.put_u64_le(logical_time);
}

/// Appends an entry up to its length, which the caller appends together with the contents.
#[inline]
pub(super) fn put_entry_head(slots: SlotRange, mini_transaction: Option<u64>, position: Position, out: &mut Vec<u8>) {
    put_head(ENTRY, slots, out);
    out.put_u64_le(mini_transaction.unwrap_or(NO_MINI_TRANSACTION));
    put_position(position, out);
}

#[inline]
pub(super) fn put_entry(
    slots: SlotRange,
    mini_transaction: Option<u64>,
    position: Position,
    bytes: &[u8],
    out: &mut Vec<u8>,
) {
    put_entry_head(slots, mini_transaction, position, out);
    put_bytes(bytes, out);
}

pub(super) fn put_cut(slots: SlotRange, after: Position, out: &mut Vec<u8>) {
    put_head(CUT, slots, out);
    put_position(after, out);
}

pub(super) fn put_stop(slots: SlotRange, out: &mut Vec<u8>) {
    put_head(STOP, slots, out);
}

#[inline]
fn put_head(kind: u8, slots: SlotRange, out: &mut Vec<u8>) {
    out.put_u8(kind);
    out.put_u16_le(slots.first.number());
    out.put_u16_le(slots.last.number());
}

#[inline]
fn put_position(position: Position, out: &mut Vec<u8>) {
    out.put_u64_le(position.term);
    out.put_u64_le(position.seq);
}

/// Iterates over the records of the batch at the offset `start`, each with the offset of its end. A malformed one is
/// `None`, and is the last.
pub(super) fn records(start: u64, batch: &[u8]) -> impl Iterator<Item = (u64, Option<Record<'_>>)> {
    let mut rest = batch;

    std::iter::from_fn(move || {
        let record = (!rest.is_empty()).then(|| take(&mut rest))?;
        if record.is_none() {
            rest = &[];
        }
        Some((start + (batch.len() - rest.len()) as u64, record))
    })
}

/// Removes the first record from `bytes`. Returns `None` if it is malformed.
#[inline]
pub(super) fn take<'a>(bytes: &mut &'a [u8]) -> Option<Record<'a>> {
    let mini_transaction = match bytes.try_get_u8().ok()? {
        EFFECT => None,
        MINI_TRANSACTION_EFFECT => Some(bytes.try_get_u64_le().ok()?),
        END => return Some(Record::End { mini_transaction: bytes.try_get_u64_le().ok()? }),
        CLOCK => return Some(Record::Clock { logical_time: bytes.try_get_u64_le().ok()? }),
        kind => return take_stream_record(kind, bytes),
    };

    Some(Record::Effect { mini_transaction, bytes: take_bytes(bytes)? })
}

fn take_stream_record<'a>(kind: u8, bytes: &mut &'a [u8]) -> Option<Record<'a>> {
    let first = Slot::new(bytes.try_get_u16_le().ok()?)?;
    let last = Slot::new(bytes.try_get_u16_le().ok()?).filter(|last| *last >= first)?;

    let record = match kind {
        ENTRY => {
            let mini_transaction =
                Some(bytes.try_get_u64_le().ok()?).filter(|mini_transaction| *mini_transaction != NO_MINI_TRANSACTION);
            let position = take_position(bytes)?;
            StreamRecord::Entry { mini_transaction, position, bytes: take_bytes(bytes)? }
        }
        CUT => StreamRecord::Cut { after: take_position(bytes)? },
        START => StreamRecord::Start(take_start(bytes)?),
        EMPTY => StreamRecord::Empty { save: bytes.try_get_u64_le().ok()? },
        STOP => StreamRecord::Stop,
        _ => return None,
    };
    Some(Record::Stream { slots: SlotRange { first, last }, record })
}

fn take_start(bytes: &mut &[u8]) -> Option<Start> {
    let save = bytes.try_get_u64_le().ok()?;
    let flags = bytes.try_get_u8().ok()?;
    let generation = bytes.try_get_u64_le().ok()?;
    let position = take_position(bytes)?;
    let logical_time = bytes.try_get_u64_le().ok()?;

    let base = if flags & ADOPTED == 0 { Base::Saved } else { Base::Adopted };
    Some(Start { save, base, generation, position, logical_time, is_lossy: flags & LOSSY != 0 })
}

fn take_position(bytes: &mut &[u8]) -> Option<Position> {
    let term = bytes.try_get_u64_le().ok()?;
    Some(Position { term, seq: bytes.try_get_u64_le().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_reject_truncation() {
        let effect = (
            Tags::NONE,
            Effect::Set { database: 1, slot: 2, key: b"k", value: b"v", class: None, expires_at_ms: None },
        );
        let mut encoded = Vec::new();
        effect.1.encode(&mut encoded);

        let mut bytes = Vec::new();
        put_clock(9, &mut bytes);
        put_effect(Some(7), effect, &mut bytes);
        put_end(7, &mut bytes);
        put_effect(None, effect, &mut bytes);

        let slots = dcache_protocol::PartitionId(1).slots(4);
        let position = Position { term: 2, seq: 3 };
        put_entry(slots, Some(0), position, b"entry", &mut bytes);
        put_cut(slots, position, &mut bytes);
        put_stop(slots, &mut bytes);

        let decode = |mut bytes| std::iter::from_fn(move || take(&mut bytes)).collect::<Vec<_>>();
        let expected = [
            Record::Clock { logical_time: 9 },
            Record::Effect { mini_transaction: Some(7), bytes: &encoded },
            Record::End { mini_transaction: 7 },
            Record::Effect { mini_transaction: None, bytes: &encoded },
            Record::Stream {
                slots,
                record: StreamRecord::Entry { mini_transaction: Some(0), position, bytes: b"entry" },
            },
            Record::Stream { slots, record: StreamRecord::Cut { after: position } },
            Record::Stream { slots, record: StreamRecord::Stop },
        ];

        assert_eq!(decode(&bytes[..]), expected);
        for length in 0..bytes.len() {
            let records = decode(&bytes[..length]);
            assert!(records.len() < expected.len() && expected.starts_with(&records), "{length}");
        }
    }
}
