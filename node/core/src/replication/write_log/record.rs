//! The encoding of the write log's records.
//!
//! ```text
//!  effect       0 │ length u32 │ effect
//!  unit effect  1 │ unit u64 │ length u32 │ effect       counts only if the log has the unit's end
//!  end          2 │ unit u64
//!  clock        3 │ invalidation time u64                applies to the later effects of the batch; initially 0
//! ```
//!
//! Integers are little-endian, and effects are encoded as in `effect.rs`. A unit is identified by the offset of its
//! first record, so no later process can end it.

use crate::commit::message::take_bytes;
use crate::replication::effect::{self, Effect};
use bytes::{Buf, BufMut};
use dcache_engine::Tags;

const EFFECT: u8 = 0;
const UNIT_EFFECT: u8 = 1;
const END: u8 = 2;
const CLOCK: u8 = 3;

/// A decoded record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Record<'a> {
    Effect { unit: Option<u64>, effect: (Tags<'a>, Effect<'a>) },
    End { unit: u64 },
    Clock { logical_time: u64 },
}

#[inline]
pub(super) fn put_effect(unit: Option<u64>, effect: (Tags<'_>, Effect<'_>), out: &mut Vec<u8>) {
    match unit {
        Some(unit) => {
            out.put_u8(UNIT_EFFECT);
            out.put_u64_le(unit);
        }
        None => out.put_u8(EFFECT),
    }
    effect::push_to_chunk(effect, out);
}

pub(super) fn put_end(unit: u64, out: &mut Vec<u8>) {
    out.put_u8(END);
    out.put_u64_le(unit);
}

pub(super) fn put_clock(logical_time: u64, out: &mut Vec<u8>) {
    out.put_u8(CLOCK);
    out.put_u64_le(logical_time);
}

/// Removes the first record from `bytes`. Returns `None` if it is malformed.
#[inline]
pub(super) fn take<'a>(bytes: &mut &'a [u8]) -> Option<Record<'a>> {
    let unit = match bytes.try_get_u8().ok()? {
        EFFECT => None,
        UNIT_EFFECT => Some(bytes.try_get_u64_le().ok()?),
        END => return Some(Record::End { unit: bytes.try_get_u64_le().ok()? }),
        CLOCK => return Some(Record::Clock { logical_time: bytes.try_get_u64_le().ok()? }),
        _ => return None,
    };

    let effect = effect::decode_tagged(take_bytes(bytes)?)?;
    Some(Record::Effect { unit, effect })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_reject_truncation() {
        let effect = (Tags::NONE, Effect::Set { database: 1, slot: 2, key: b"k", value: b"v", expires_at_ms: None });
        let mut bytes = Vec::new();
        put_clock(9, &mut bytes);
        put_effect(Some(7), effect, &mut bytes);
        put_end(7, &mut bytes);
        put_effect(None, effect, &mut bytes);

        let decode = |mut bytes| std::iter::from_fn(move || take(&mut bytes)).collect::<Vec<_>>();
        let expected = [
            Record::Clock { logical_time: 9 },
            Record::Effect { unit: Some(7), effect },
            Record::End { unit: 7 },
            Record::Effect { unit: None, effect },
        ];

        assert_eq!(decode(&bytes[..]), expected);
        for length in 0..bytes.len() {
            let records = decode(&bytes[..length]);
            assert!(records.len() < expected.len() && expected.starts_with(&records), "{length}");
        }
    }
}
