//! An incremental scan that emits a partition's entries as effects, for full syncs, moves and saves.
//!
//! A string longer than [`PART_BYTES`] is emitted in parts of that size over several steps, and a large collection is
//! emitted in batches of elements. No step therefore holds a stripe lock or fills a message for longer than one part
//! takes. `staging.rs` reassembles the parts. The scan's only state is its cursor (`scan.rs` in the engine), and the
//! caller decides where the effects go.

use super::effect::Effect;
use dcache_engine::{Engine, EntryPart, NOTES_DATABASE, Note, Tags, ValueRef};

/// Maximum number of bytes of a value in one effect.
pub(super) const PART_BYTES: usize = 256 << 10;

/// Runs one step of a scan from `cursor` up to, but excluding, `end_slot`. Returns the cursor for the next step, or
/// `None` after the last step.
///
/// The step emits entries until their keys and values total `bytes_max` bytes, and may exceed that by one entry or
/// part. `wanted` selects them by database and key, because an entry's stored namespace lags behind a namespace change.
///
/// The first argument of `emit` is `true` if the entry has been invalidated. `emit` runs under the entry's stripe lock
/// and must not call the engine. Anything that it logs is therefore ordered correctly with the entry's other changes.
pub(super) fn walk(
    engine: &Engine,
    cursor: u64,
    end_slot: u16,
    bytes_max: usize,
    wanted: &dyn Fn(u16, &[u8]) -> bool,
    emit: &mut dyn FnMut(bool, (Tags<'_>, Effect<'_>)),
) -> Option<u64> {
    in_parts_of(PART_BYTES, engine, (cursor, end_slot), bytes_max, wanted, emit)
}

/// Like [`walk`], but with a custom part size.
pub(super) fn in_parts_of(
    part_bytes: usize,
    engine: &Engine,
    (cursor, end_slot): (u64, u16),
    bytes_max: usize,
    wanted: &dyn Fn(u16, &[u8]) -> bool,
    emit: &mut dyn FnMut(bool, (Tags<'_>, Effect<'_>)),
) -> Option<u64> {
    engine.copy_slots(cursor, end_slot, (bytes_max, part_bytes), wanted, &mut |entry, part| {
        let database = entry.database;
        let slot = entry.slot;
        let key = entry.key;
        let expires_at_ms = entry.expires_at_ms;
        let class = engine.shared_class(entry.class);

        let effect = match (entry.value, part) {
            (ValueRef::String(value), EntryPart::Bytes(range)) if range.len() != value.len() => {
                let total = value.len() as u64;
                let offset = range.start as u64;
                Effect::Part { database, slot, key, expires_at_ms, total, class, offset, bytes: &value[range] }
            }
            (ValueRef::String(value), _) => Effect::Set { database, slot, key, value, class, expires_at_ms },
            (ValueRef::Packed(block), _) => Effect::Block { database, slot, key, block, expires_at_ms },
            (value, EntryPart::Elements { ops, is_first, is_last }) => {
                let kind = value.kind().number();
                Effect::Elements { database, slot, key, expires_at_ms, kind, is_first, is_last, ops }
            }
            (_, EntryPart::Bytes(_)) => return,
        };
        if class.is_some() {
            return emit(entry.is_dead, (entry.tags, effect));
        }

        // Release 0.3.0 takes a memcached item's metadata as an entry of its own.
        let tags = entry.tags.without_item();
        emit(entry.is_dead, (tags, effect));

        if let Some(item) = entry.tags.item()
            && let ValueRef::String(value) = entry.value
            && effect.ends_value()
        {
            let value = &Note::new(item, value).encode();
            let note = Effect::Set { database: NOTES_DATABASE, slot, key, value, class, expires_at_ms };
            emit(entry.is_dead, (tags, note));
        }
    })
}
