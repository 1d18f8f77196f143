//! Internal commands that read and write a value in parts, so that it can move to another node.
//!
//! ```text
//! source   dcache.peek 0 START key bytes    the DUMP payload, or the size and the stub of a larger value
//!          dcache.peek 0 PART key cursor bytes, or dcache.take key cursor bytes replies
//! target   dcache.put events RESTORE key ttl stub STUB …, then dcache.append key cursor size part
//! ```
//!
//! A *stub* is two bytes that name a value's type and class. `RESTORE` stores it as an empty value, with the expiry, tags
//! and checks of the whole one. The parts emit no events. These commands need protocol level 11.

use crate::number::parse_integer;
use crate::{Context, dump, refused};
use dcache_engine::{Class, Kind, Overdraft, StringRange, Value, ValuePart, ValueRef, Writer};
use dcache_protocol::error::WireError;

/// The name of [`take`].
pub const TAKE: &str = "dcache.take";

/// The name of [`append`].
pub const APPEND: &str = "dcache.append";

/// Returns the error of a `RESTORE` that would replace a value of more than `MAXREPLACED` bytes.
pub fn large_target_error() -> WireError {
    WireError::Other("ERR the target must first be removed in parts".into())
}

/// Implements the internal request `START key bytes`.
pub(crate) fn start(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let part_bytes = number_at(context, 2)?;

    let mut guard = context.lock(key);
    let entry = guard.peek(context.database, key, context.now_ms);
    let is_large = |value: ValueRef<'_>| value.bytes() > part_bytes && !matches!(value, ValueRef::Packed(_));
    let Some(entry) = entry.filter(|entry| is_large(entry.value())) else {
        drop(guard);
        return dump::dump(context);
    };

    let (kind, bytes) = entry.kind_and_bytes();
    context.reply.array(2);
    context.reply.integer(bytes as i64);
    context.reply.bulk([kind.number(), u8::from(entry.class() == Class::Data)]);
    Ok(())
}

/// Returns the empty value and the class that a stub stands for.
pub(crate) fn value_of_stub(context: &Context<'_>, stub: &[u8]) -> Result<(Value, Class), WireError> {
    let [kind, is_data] = *stub else { return Err(WireError::Syntax) };

    let value = context.keyspace.engine.empty_value(Kind::of_number(kind).unwrap_or(Kind::String));
    Ok((value, if is_data == 1 { Class::Data } else { Class::Cached }))
}

/// Implements the internal request `PART key cursor bytes`.
///
/// Replies with the next cursor and the part, or with null if the key does not exist.
pub(crate) fn part(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let cursor = number_at(context, 2)?;
    let bytes = number_at(context, 3)? as usize;

    let mut guard = context.lock(key);
    let part = guard.peek(context.database, key, context.now_ms).map(|entry| entry.value().part(cursor, bytes));
    drop(guard);

    reply_with(context, part, true);
    Ok(())
}

/// Implements `dcache.take key cursor bytes replies`.
///
/// Like [`part`], but removes the part, and the key with the last one. Unless `replies` is 1, the reply's part is empty.
pub fn take(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let cursor = number_at(context, 2)?;
    let bytes = number_at(context, 3)? as usize;

    let part = context.lock(key).take_part((context.database, key), cursor, bytes, context.now_ms).map_err(refused)?;
    reply_with(context, part, context.arg(4) == b"1");
    Ok(())
}

/// Implements `dcache.append key cursor size part`. Replies with 0 if the key does not exist, and otherwise with 1.
pub fn append(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let cursor = number_at(context, 2)?;
    let size = number_at(context, 3)?;
    let part = context.arg(4);

    let Context { database, now_ms, .. } = *context;
    let kind = context.lock(key).peek(database, key, now_ms).map(|entry| entry.kind_and_bytes().0);
    let place = (context.slot_of(key).number(), database, key);

    // The whole value is known to fit, but a part reserves more than it keeps.
    let appended = Overdraft::Small.allow(|| match (kind, StringRange::new(size, cursor, part)) {
        (None, _) | (Some(Kind::String), None) => Ok(false),
        (Some(Kind::String), Some(range)) => context.keyspace.engine.write_range(Writer::Client, place, range, now_ms),
        (Some(_), _) => context.lock(key).append_elements(database, key, part, now_ms),
    });

    let is_appended = appended.map_err(|why| context.refusal(why, key))?;
    context.reply.integer(is_appended.into());
    Ok(())
}

/// Parses an argument. A cursor uses all 64 bits, so it may be negative on the wire.
fn number_at(context: &Context<'_>, index: usize) -> Result<u64, WireError> {
    parse_integer(context.arg(index)).map(i64::cast_unsigned).ok_or(WireError::NotInteger)
}

fn reply_with(context: &mut Context<'_>, part: Option<ValuePart>, has_bytes: bool) {
    let Some(ValuePart { bytes, next }) = part else { return context.reply.null() };

    context.reply.array(2);
    context.reply.integer(next.cast_signed());
    context.reply.bulk(if has_bytes { &bytes[..] } else { &[] });
}
