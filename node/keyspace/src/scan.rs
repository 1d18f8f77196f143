//! `SCAN` on the keys of one node, and the cursor that it shares with all other nodes.
//!
//! A scan visits the slots in ascending order, which is the same on every node. A [`Cursor`] therefore stays valid if a
//! slot changes its primary; at worst, the slot that was in progress starts again (see [`Position`]).
//!
//! ```text
//!   │ slot, 14 bits │ offset in the slot, 18 │ restarts, 3 │ order ID, 16 │      with a 1 inserted at bit 38
//! ```
//!
//! The 52 bits fit in a double. A scan with any number in which bit 38 is clear starts from the first
//! slot. `gateway/scan.rs` in the `core` crate combines the scans of several nodes.

use crate::Context;
use crate::glob::{self, Case};
use crate::key::walk;
use crate::number::parse_integer;
use dcache_engine::{Engine, Position};
use dcache_protocol::SLOTS;
use dcache_protocol::error::WireError;

/// Upper limit on the `COUNT` of one `SCAN` step. Redis also treats `COUNT` as a hint.
pub const COUNT_MAX: usize = 10_000;

/// Redis's default for `COUNT`.
pub const COUNT_DEFAULT: usize = 10;

/// Number of bits in the encoded position within a slot.
const POSITION_BITS: u32 = Engine::SLOT_OFFSET_BITS + Position::STAMP_BITS;

/// The bit that is set in every encoded [`Cursor`] except the end.
const MARKER_BIT: u32 = 38;

/// The progress of a scan over all slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The first slot that has not been scanned completely, or [`SLOTS`] at the end.
    pub slot: u16,
    position: Position,
}

impl Cursor {
    /// Returns the cursor at the start of `slot`.
    pub fn at(slot: u16) -> Cursor {
        debug_assert!(slot <= SLOTS, "a cursor ends after the last slot");
        Cursor { slot, position: Position::default() }
    }

    /// Returns whether `number` is an encoded cursor other than the end.
    pub fn is_encoded(number: u64) -> bool {
        number & (1 << MARKER_BIT) != 0
    }

    /// Decodes the cursor of a request. A number that is not an encoded cursor, such as 0, is the start.
    pub fn decode(number: u64) -> Cursor {
        if !Cursor::is_encoded(number) {
            return Cursor::at(0);
        }

        let bits = (number >> (MARKER_BIT + 1)) << MARKER_BIT | low_bits(number, MARKER_BIT);
        match u16::try_from(bits >> POSITION_BITS) {
            Ok(slot) if slot < SLOTS => Cursor { slot, position: Position::from_bits(low_bits(bits, POSITION_BITS)) },
            _ => Cursor::at(SLOTS),
        }
    }

    /// Encodes the cursor. The end is 0.
    pub fn encode(self) -> u64 {
        if self.slot >= SLOTS {
            return 0;
        }

        let bits = u64::from(self.slot) << POSITION_BITS | self.position.to_bits();
        (bits >> MARKER_BIT) << (MARKER_BIT + 1) | 1 << MARKER_BIT | low_bits(bits, MARKER_BIT)
    }
}

/// Implements `SCAN` from `cursor` for this node's slots below `end_slot`, and returns the cursor of the reply.
///
/// That cursor skips the slots in which this node has no keys, even beyond `end_slot`. Neither the scan nor its cursor
/// passes `limit`.
pub fn scan(context: &mut Context<'_>, cursor: Cursor, end_slot: u16, limit: u16) -> Result<Cursor, WireError> {
    let end_slot = end_slot.min(limit);
    let options = Options::parse(context)?;
    let keyspace = context.keyspace;
    let position = cursor.position.resume_in(context.order_id(cursor.slot));

    // An enlarged page only has to finish its slot.
    let count = position.page_size(options.count);
    let end_slot = if count > options.count { end_slot.min(cursor.slot + 1) } else { end_slot };

    let start = Engine::cursor_at(cursor.slot, position.offset());
    let (stop, keys) = options.collect(context, start, end_slot, count);

    let (slot, offset) = if stop == 0 { (end_slot, 0) } else { Engine::split_cursor(stop) };
    let next = if offset == 0 {
        let filled = keyspace.engine.first_filled_slot(&|slot| context.is_mine(slot), context.database, slot);
        Cursor::at(filled.unwrap_or(SLOTS).min(limit))
    } else if slot == cursor.slot {
        Cursor { slot, position: position.advance_to(offset) }
    } else {
        Cursor { slot, position: Position::default().resume_in(context.order_id(slot)).advance_to(offset) }
    };

    write_page(context, next.encode(), &keys);
    Ok(next)
}

/// The options of `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
struct Options<'a> {
    count: usize,
    pattern: Option<&'a [u8]>,
    kind: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    fn parse(context: &Context<'a>) -> Result<Options<'a>, WireError> {
        let mut options = Options { count: COUNT_DEFAULT, pattern: None, kind: None };
        let mut args = context.args.iter().skip(2);
        while let Some(arg) = args.next() {
            let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
            let value = args.next().ok_or(WireError::Syntax)?;
            if is("count") {
                let requested = parse_integer(value).ok_or(WireError::NotInteger)?;
                let requested =
                    usize::try_from(requested).ok().filter(|requested| *requested > 0).ok_or(WireError::Syntax)?;
                options.count = requested.min(COUNT_MAX);
            } else if is("match") {
                options.pattern = Some(value);
            } else if is("type") {
                options.kind = Some(value);
            } else {
                return Err(WireError::Syntax);
            }
        }
        Ok(options)
    }

    /// Scans `count` entries from the engine's cursor `start`. Returns the engine's next cursor and the matching keys.
    fn collect(&self, context: &Context<'_>, start: u64, end_slot: u16, count: usize) -> (u64, Vec<Vec<u8>>) {
        let mut keys = Vec::new();
        let next = walk(context, start, end_slot, count, &mut |key, value| {
            let is_kind = self.kind.is_none_or(|kind| value.kind().name().as_bytes().eq_ignore_ascii_case(kind));
            if is_kind && self.pattern.is_none_or(|pattern| glob::matches(pattern, key, Case::Sensitive)) {
                keys.push(key.to_vec());
            }
        });
        (next, keys)
    }
}

fn write_page(context: &mut Context<'_>, cursor: u64, keys: &[Vec<u8>]) {
    context.reply.array(2);
    context.reply.bulk_display(&cursor);
    context.reply.array(keys.len());
    for key in keys {
        context.reply.bulk(key);
    }
}

fn low_bits(number: u64, count: u32) -> u64 {
    number & ((1 << count) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_round_trip_within_52_bits() {
        let last = Position::from_bits((1 << POSITION_BITS) - 1);
        for cursor in [Cursor::at(0), Cursor::at(1), Cursor::at(2), Cursor { slot: SLOTS - 1, position: last }] {
            let number = cursor.encode();
            assert!(Cursor::is_encoded(number) && number < 1 << 52, "{cursor:?}");
            assert_eq!(Cursor::decode(number), cursor);
        }

        assert_eq!(Cursor::at(SLOTS).encode(), 0);
        assert_eq!(Cursor::decode(u64::MAX), Cursor::at(SLOTS));
    }

    #[test]
    fn foreign_cursor_restarts_the_scan() {
        let engine_cursor: u64 = (1 << 38) - 1;
        for number in [0, engine_cursor, 4095 << 40 | engine_cursor] {
            assert_eq!(Cursor::decode(number), Cursor::at(0));
        }
    }
}
