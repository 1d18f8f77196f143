//! Redis commands on strings.
//!
//! Each command locks its key's slot itself. `MSET` and `MSETNX` lock one slot after another, so they are not atomic
//! across slots. A write reserves memory before it locks, so a write that is rejected with `-OOM` changes nothing.
//!
//! A write that replaces a value gets the namespace's default TTL unless it specifies one, and has only the tags that
//! it specifies. A write that modifies a value in place (`INCR`, `APPEND`, `SETRANGE`) keeps the key's TTL and tags.

mod compare;
mod increx;
mod many;

pub use compare::{delex, digest, is_comparison};
pub use increx::increx;
pub use many::{Msetex, msetex, msetnx};

use crate::events::EventClass;
use crate::fills::late_fill_error;
use crate::number::{Extended, parse_integer};
use crate::tag::NewTags;
use crate::{Context, Keyspace, string_of as string, tag};
use compare::Comparison;
use dcache_engine::{Guard, NamespaceId, Spliced, ValueRef};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use std::ops::Range;

/// Maximum length of a string value. Equal to Redis's default `proto-max-bulk-len`.
pub const STRING_BYTES_MAX: usize = 512 << 20;

/// Maximum printed length of an `i64`, including its sign.
const INTEGER_BYTES: usize = 20;

/// Bytes reserved for a typical `INCRBYFLOAT` result: an integer part and 17 decimals.
const FLOAT_BYTES: usize = 40;

/// Index of the first option of `SET`.
const SET_OPTIONS: usize = 3;

/// Implements `GET key`.
pub fn get(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let namespace = context.namespace_of(key);
    let mut guard = context.lock(key);
    match context.read(&mut guard, key, namespace) {
        Some(entry) => context.reply.bulk(string(entry.value())?),
        None => context.reply.null(),
    }
    Ok(())
}

/// Implements `STRLEN key`.
pub fn strlen(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let namespace = context.namespace_of(key);
    let mut guard = context.lock(key);
    let length = match context.read(&mut guard, key, namespace).map(|entry| entry.kind_and_bytes()) {
        Some((dcache_engine::Kind::String, length)) => length,
        Some(_) => return Err(WireError::WrongType),
        None => 0,
    };

    context.reply.integer(length as i64);
    Ok(())
}

/// Implements `GETRANGE key start end`.
pub fn getrange(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let first = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)?;
    let last = parse_integer(context.arg(3)).ok_or(WireError::NotInteger)?;

    let namespace = context.namespace_of(key);
    let mut guard = context.lock(key);
    match context.read(&mut guard, key, namespace) {
        Some(entry) => context.reply.bulk(part(string(entry.value())?, first, last)),
        None => context.reply.bulk(b""),
    }
    Ok(())
}

/// Implements `SUBSTR`, the old name of `GETRANGE`.
pub fn substr(context: &mut Context<'_>) -> Result<(), WireError> {
    getrange(context)
}

/// Returns the bytes from `first` to `last` inclusive. Negative indexes count from the end.
fn part(value: &[u8], first: i64, last: i64) -> &[u8] {
    let length = value.len() as i64;
    if (first < 0 && last < 0 && first > last) || length == 0 {
        return b"";
    }

    let from_end = |index: i64| if index < 0 { index.saturating_add(length).max(0) } else { index };
    let first = from_end(first);
    let last = from_end(last).min(length - 1);
    if first > last { b"" } else { &value[first as usize..=last as usize] }
}

/// Implements `MGET key [key ...]`.
pub fn mget(context: &mut Context<'_>) -> Result<(), WireError> {
    let mut budget = context.reply_budget();
    context.reply.array(context.args.len() - 1);
    for key in context.args.iter().skip(1) {
        let namespace = context.namespace_of(key);
        let mut guard = context.lock(key);
        // `MGET` replies with null for a key of another type, instead of failing.
        match context.read(&mut guard, key, namespace).as_ref().map(|entry| string(entry.value())) {
            Some(Ok(value)) => {
                budget.spend(value.len())?;
                context.reply.bulk(value);
            }
            Some(Err(_)) | None => context.reply.null(),
        }
    }
    Ok(())
}

/// Implements `SET key value [option ...]`, including dcache's `LEASE`, `TAGS`, `TAGSOF` and `TAGDUMP` options.
pub fn set(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let value = context.arg(2);
    if context.args.len() == 3 {
        store(context, key, value, None)?;
        context.reply.ok();
        return Ok(());
    }

    let options = SetOptions::parse(context.args.from(SET_OPTIONS), OptionsOf::Set)?;
    let requested_ms = options.expiry.at_ms(context, "set")?;
    let tags = options.tags.with_those_of(context, options.parts.map(|at| context.arg(SET_OPTIONS + at)))?;

    let namespace = context.namespace_of(key);
    let mut guard = context.reserve_and_lock(key, namespace, value.len() + tags.bytes_needed())?;

    // A value computed under a lease gets the invalidation time at which the lease was granted.
    let since = options.lease.map(|token| guard.lease_logical_time(context.database, key, token));
    let is_valid = match since {
        Some(None) => false,
        Some(Some(logical_time)) => tags.dated(logical_time).give(context, &mut guard, key),
        None => tags.give(context, &mut guard, key),
    };

    let before = if options.returns_old {
        context.read_replaced(&mut guard, key, namespace)
    } else if matches!(options.condition, Condition::None)
        && options.comparison.is_none()
        && !matches!(options.expiry, Expiry::Keep)
    {
        None
    } else {
        guard.peek(context.database, key, context.now_ms)
    };
    let is_condition_met = match (&options.condition, &before) {
        (Condition::None, _) | (Condition::Absent, None) | (Condition::Present, Some(_)) => match options.comparison {
            Some((comparison, operand)) => comparison.holds(before.as_ref().map(|entry| entry.value()), operand)?,
            None => true,
        },
        _ => false,
    };
    let is_met = is_condition_met && is_valid;

    let kept_ms = before.as_ref().map(|entry| entry.expires_at_ms());
    if options.returns_old
        && let Some(entry) = &before
    {
        context.reply.bulk(string(entry.value())?);
    }

    if is_met {
        let expires_at_ms = match (&options.expiry, kept_ms) {
            (Expiry::Keep, Some(kept_ms)) => kept_ms,
            _ => context.expiry_of_write(namespace, requested_ms),
        };
        let is_claim = matches!(options.condition, Condition::Absent);
        let checked_ms = match options.lease {
            Some(_) => Some(context.expiry_of_leased(&mut guard, key, expires_at_ms)),
            None if is_claim => context.expiry_of_claim(&mut guard, key, expires_at_ms),
            None => Some(context.expiry_of_fill(&mut guard, key, expires_at_ms)),
        };
        let Some(expires_at_ms) = checked_ms else {
            // With `GET`, null would mean that the value was stored.
            if options.returns_old {
                return Err(late_fill_error());
            }
            context.reply.null();
            return Ok(());
        };

        put(context, &mut guard, key, value, expires_at_ms, namespace, "set")?;
        if !matches!(options.expiry, Expiry::None | Expiry::Keep) {
            context.notify(EventClass::GENERIC, "expire", key);
        }
    }

    match options.returns_old {
        true if kept_ms.is_some() => {}
        false if is_met => context.reply.ok(),
        _ => context.reply.null(),
    }
    Ok(())
}

/// Returns the argument indexes of the `TAGSOF` keys of a `SET` request. The range is empty if there are none or the
/// request is invalid.
pub fn parts_of_set(args: Args<'_>) -> Range<usize> {
    if !args.iter().skip(SET_OPTIONS).any(|arg| arg.eq_ignore_ascii_case(b"tagsof")) {
        return 0..0;
    }
    let parts = SetOptions::parse(args.from(SET_OPTIONS), OptionsOf::Set).map_or(0..0, |options| options.parts);
    SET_OPTIONS + parts.start..SET_OPTIONS + parts.end
}

/// Implements `SETEX key seconds value`.
pub fn setex(context: &mut Context<'_>) -> Result<(), WireError> {
    set_for(context, TimeUnit::Seconds, "setex")
}

/// Implements `PSETEX key milliseconds value`.
pub fn psetex(context: &mut Context<'_>) -> Result<(), WireError> {
    set_for(context, TimeUnit::Milliseconds, "psetex")
}

fn set_for(context: &mut Context<'_>, unit: TimeUnit, command: &'static str) -> Result<(), WireError> {
    let requested_ms = Expiry::In(unit, context.arg(2)).at_ms(context, command)?;
    store(context, context.arg(1), context.arg(3), requested_ms)?;
    context.notify(EventClass::GENERIC, "expire", context.arg(1));
    context.reply.ok();
    Ok(())
}

/// Implements `SETNX key value`.
pub fn setnx(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let value = context.arg(2);
    let namespace = context.namespace_of(key);
    let mut guard = context.reserve_and_lock(key, namespace, value.len())?;

    let is_absent = guard.peek(context.database, key, context.now_ms).is_none();
    let expires_at_ms = context.expiry_of_write(namespace, None);
    let is_stored = is_absent && put_claim(context, &mut guard, key, value, expires_at_ms, namespace)?;

    context.reply.integer(i64::from(is_stored));
    Ok(())
}

/// Size from which `MSET` checks that all of its values fit before it evicts anything.
const LARGE_MSET_BYTES: usize = 16 << 10;

/// Implements `MSET key value [key value ...]`.
pub fn mset(context: &mut Context<'_>) -> Result<(), WireError> {
    let pairs = || (1..context.args.len()).step_by(2).map(|at| (context.arg(at), context.arg(at + 1)));
    if context.args.iter().map(<[u8]>::len).sum::<usize>() >= LARGE_MSET_BYTES {
        context.check_room(pairs())?;
    }

    for (key, value) in pairs() {
        store(context, key, value, None)?;
    }
    context.reply.ok();
    Ok(())
}

/// Implements `GETSET key value`.
pub fn getset(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let value = context.arg(2);
    let namespace = context.namespace_of(key);

    let mut guard = context.reserve_and_lock(key, namespace, value.len())?;
    match context.read_replaced(&mut guard, key, namespace) {
        Some(entry) => context.reply.bulk(string(entry.value())?),
        None => context.reply.null(),
    }

    let expires_at_ms = context.expiry_of_write(namespace, None);
    guard.untag();
    put_whole(context, &mut guard, key, value, expires_at_ms, namespace)?;
    Ok(())
}

/// Implements `GETDEL key`.
pub fn getdel(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let namespace = context.namespace_of(key);
    let mut guard = context.lock(key);
    match context.read(&mut guard, key, namespace) {
        Some(entry) => context.reply.bulk(string(entry.value())?),
        None => {
            context.remove_stale(&mut guard, key)?;
            context.reply.null();
            return Ok(());
        }
    }

    context.remove(&mut guard, key)?;
    context.notify(EventClass::GENERIC, "del", key);
    Ok(())
}

/// Implements `GETEX key [EX|PX|EXAT|PXAT time | PERSIST]`.
pub fn getex(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let options = SetOptions::parse(context.args.from(2), OptionsOf::Getex)?;

    let namespace = context.namespace_of(key);
    let mut guard = context.lock(key);
    let Some(entry) = context.read(&mut guard, key, namespace) else {
        if matches!(options.expiry.at_ms(context, "getex"), Ok(Some(at_ms)) if at_ms <= context.now_ms) {
            context.remove_stale(&mut guard, key)?;
        }
        context.reply.null();
        return Ok(());
    };

    let value = string(entry.value())?;
    // Redis validates the expiry only if the key exists.
    let requested_ms = options.expiry.at_ms(context, "getex")?;
    context.reply.bulk(value);

    let expires_at_ms = context.expiry_within(namespace, requested_ms);
    let stays_persistent = expires_at_ms.is_none() && entry.expires_at_ms().is_none();
    if !matches!(options.expiry, Expiry::None) && !stays_persistent {
        context.expire(&mut guard, key, expires_at_ms)?;
        let event = if expires_at_ms.is_none() { "persist" } else { "expire" };
        context.notify(EventClass::GENERIC, context.event_of_expiry(expires_at_ms, event), key);
    }
    Ok(())
}

/// Implements `DELIFEQ key value`, which deletes the key if it holds `value`.
pub fn delifeq(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let wanted = context.arg(2);

    let mut guard = context.lock(key);
    let is_equal = match guard.peek(context.database, key, context.now_ms) {
        Some(entry) => string(entry.value())? == wanted,
        None => false,
    };

    if is_equal {
        context.remove(&mut guard, key)?;
        context.notify(EventClass::GENERIC, "del", key);
    } else if guard.peek_held(context.database, key, context.now_ms).and_then(|stale| stale.value().as_string())
        == Some(wanted)
    {
        context.remove(&mut guard, key)?;
    }

    context.reply.integer(i64::from(is_equal));
    Ok(())
}

/// Implements `INCR key`.
pub fn incr(context: &mut Context<'_>) -> Result<(), WireError> {
    add(context, 1)
}

/// Implements `DECR key`.
pub fn decr(context: &mut Context<'_>) -> Result<(), WireError> {
    add(context, -1)
}

/// Implements `INCRBY key increment`.
pub fn incrby(context: &mut Context<'_>) -> Result<(), WireError> {
    let by = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)?;
    add(context, by)
}

/// Implements `DECRBY key decrement`.
pub fn decrby(context: &mut Context<'_>) -> Result<(), WireError> {
    let by = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)?;
    let by = by.checked_neg().ok_or_else(|| WireError::Other("ERR decrement would overflow".into()))?;
    add(context, by)
}

fn add(context: &mut Context<'_>, by: i64) -> Result<(), WireError> {
    let key = context.arg(1);
    let namespace = context.namespace_of(key);
    let mut guard = context.reserve_and_lock(key, namespace, INTEGER_BYTES)?;
    let (value, expires_at_ms) = match guard.peek(context.database, key, context.now_ms) {
        Some(entry) => (parse_integer(string(entry.value())?).ok_or(WireError::NotInteger)?, entry.expires_at_ms()),
        None => (0, context.expiry_of_write(namespace, None)),
    };

    let sum = value.checked_add(by).ok_or(WireError::Overflow)?;
    put_computed(context, &mut guard, key, sum.to_string().as_bytes(), expires_at_ms, namespace, "incrby")?;
    context.reply.integer(sum);
    Ok(())
}

/// Implements `INCRBYFLOAT key increment`.
pub fn incrbyfloat(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let namespace = context.namespace_of(key);
    let mut reserve = FLOAT_BYTES;
    loop {
        let mut guard = context.reserve_and_lock(key, namespace, reserve)?;
        let (value, expires_at_ms) = match guard.peek(context.database, key, context.now_ms) {
            Some(entry) => (Some(string(entry.value())?), entry.expires_at_ms()),
            None => (None, context.expiry_of_write(namespace, None)),
        };

        let value = Extended::parse(value.unwrap_or(b"0")).ok_or(WireError::NotFloat)?;
        let by = Extended::parse(context.arg(2)).ok_or(WireError::NotFloat)?;
        let sum = value.plus(by);
        if sum.is_infinite() {
            return Err(WireError::NanOrInfinity);
        }
        let text = sum.to_text();

        if text.len() <= reserve {
            put_computed(context, &mut guard, key, text.as_bytes(), expires_at_ms, namespace, "incrbyfloat")?;
            context.reply.bulk(text);
            return Ok(());
        }
        // The result is unusually long. Retry with enough memory for the longest possible one.
        reserve = crate::number::PRINTED_BYTES_MAX;
    }
}

/// Patches an existing string in place, at a cost proportional to the patch rather than to the string.
///
/// `change` inspects the string and returns an offset, the bytes to write there (possibly none) and a result. It may be
/// called more than once. Returns the new length and that result, or `None` if the key does not exist.
pub(super) fn splice<R>(
    context: &Context<'_>,
    key: &[u8],
    namespace: NamespaceId,
    change: impl Fn(&[u8]) -> Result<(usize, Vec<u8>, R), WireError>,
) -> Result<Option<(usize, R)>, WireError> {
    let mut reserve = None;
    loop {
        let mut guard = match reserve {
            None => context.lock(key),
            Some(bytes) => context.reserve_and_lock(key, namespace, bytes)?,
        };

        let Some(entry) = guard.peek(context.database, key, context.now_ms) else { return Ok(None) };
        let value = string(entry.value())?;
        let (at, mut patch, result) = change(value)?;
        let before = value.len();
        let after = before.max(at + patch.len());
        if patch.is_empty() {
            return Ok(Some((before, result)));
        }

        if at > before {
            // Pad the gap before the offset with zeros.
            patch.splice(0..0, std::iter::repeat_n(0, at - before));
        }

        let place = (context.database, key);
        match guard
            .splice(place, at.min(before), &patch, reserve.is_some(), context.now_ms)
            .map_err(|why| context.refusal(why, key))?
        {
            Spliced::Done => return Ok(Some((after, result))),
            Spliced::Missing => return Ok(None),
            Spliced::NeedsSpace(bytes) => reserve = Some(bytes),
        }
    }
}

/// Implements `APPEND key value`.
pub fn append(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let more = context.arg(2);
    let namespace = context.namespace_of(key);

    let behind = |value: &[u8]| match value.len() + more.len() > STRING_BYTES_MAX {
        true => Err(WireError::ValueTooLarge),
        false => Ok((value.len(), more.to_vec(), ())),
    };
    // Appending an empty string still counts as a write, so it takes the path below.
    if !more.is_empty()
        && let Some((length, ())) = splice(context, key, namespace, behind)?
    {
        context.notify(EventClass::STRING, "append", key);
        context.reply.integer(length as i64);
        return Ok(());
    }

    let mut guard = context.reserve_and_lock(key, namespace, more.len())?;
    let (value, expires_at_ms) = match guard.peek(context.database, key, context.now_ms) {
        Some(entry) => {
            let value = string(entry.value())?;
            if value.len() + more.len() > STRING_BYTES_MAX {
                return Err(WireError::ValueTooLarge);
            }
            ([value, more].concat(), entry.expires_at_ms())
        }
        None => (more.to_vec(), context.expiry_of_write(namespace, None)),
    };

    let length = value.len();
    put_computed(context, &mut guard, key, &value, expires_at_ms, namespace, "append")?;
    context.reply.integer(length as i64);
    Ok(())
}

/// Implements `SETRANGE key offset value`.
pub fn setrange(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let patch = context.arg(3);
    let offset = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)?;
    let offset = usize::try_from(offset).map_err(|_| WireError::Other("ERR offset is out of range".into()))?;

    let namespace = context.namespace_of(key);
    let length_before = match context.lock(key).peek(context.database, key, context.now_ms) {
        Some(entry) => string(entry.value())?.len(),
        None => 0,
    };
    if patch.is_empty() {
        context.reply.integer(length_before as i64);
        return Ok(());
    }

    let end = offset.saturating_add(patch.len());
    if end > STRING_BYTES_MAX {
        return Err(WireError::ValueTooLarge);
    }

    if let Some((length, ())) = splice(context, key, namespace, |_| Ok((offset, patch.to_vec(), ())))? {
        context.notify(EventClass::STRING, "setrange", key);
        context.reply.integer(length as i64);
        return Ok(());
    }

    let mut reserve = end.saturating_sub(length_before);
    loop {
        let mut guard = context.reserve_for_built(key, end, reserve)?;
        let (mut value, expires_at_ms) = match guard.peek(context.database, key, context.now_ms) {
            Some(entry) if end.saturating_sub(string(entry.value())?.len()) <= reserve => {
                (string(entry.value())?.to_vec(), entry.expires_at_ms())
            }
            None if end <= reserve => (Vec::new(), context.expiry_of_write(namespace, None)),
            // The string shrank or was evicted after its length was read. Retry with enough memory for the whole value.
            _ => {
                reserve = end;
                continue;
            }
        };

        value.resize(value.len().max(end), 0);
        value[offset..end].copy_from_slice(patch);
        let length = value.len();
        put_computed(context, &mut guard, key, &value, expires_at_ms, namespace, "setrange")?;

        context.reply.integer(length as i64);
        return Ok(());
    }
}

/// Locks `key` and replaces its value, clearing its tags.
fn store(context: &Context<'_>, key: &[u8], value: &[u8], requested_ms: Option<u64>) -> Result<(), WireError> {
    let namespace = context.namespace_of(key);
    let expires_at_ms = context.expiry_of_write(namespace, requested_ms);
    let mut guard = context.reserve_and_lock(key, namespace, value.len())?;
    guard.untag();
    put_whole(context, &mut guard, key, value, expires_at_ms, namespace)?;
    Ok(())
}

/// Stores a value that the client supplied, rather than one derived from the previous value. Applies stale-write
/// protection.
#[inline]
fn put_whole(
    context: &Context<'_>,
    guard: &mut Guard<'_>,
    key: &[u8],
    value: &[u8],
    expires_at_ms: Option<u64>,
    namespace: NamespaceId,
) -> Result<(), WireError> {
    let expires_at_ms = context.expiry_of_fill(guard, key, expires_at_ms);
    put(context, guard, key, value, expires_at_ms, namespace, "set")
}

/// Like [`put_whole`], for a write that requires the key to be absent. Returns `false` if it is a late fill.
fn put_claim(
    context: &Context<'_>,
    guard: &mut Guard<'_>,
    key: &[u8],
    value: &[u8],
    expires_at_ms: Option<u64>,
    namespace: NamespaceId,
) -> Result<bool, WireError> {
    let Some(expires_at_ms) = context.expiry_of_claim(guard, key, expires_at_ms) else { return Ok(false) };

    put(context, guard, key, value, expires_at_ms, namespace, "set")?;
    Ok(true)
}

/// Stores a value that was derived from the previous one, which makes it data.
fn put_computed(
    context: &Context<'_>,
    guard: &mut Guard<'_>,
    key: &[u8],
    value: &[u8],
    expires_at_ms: Option<u64>,
    namespace: NamespaceId,
    event: &'static str,
) -> Result<(), WireError> {
    context.put_data(guard, key, value, expires_at_ms, namespace)?;
    context.notify(EventClass::STRING, event, key);
    Ok(())
}

fn put(
    context: &Context<'_>,
    guard: &mut Guard<'_>,
    key: &[u8],
    value: &[u8],
    expires_at_ms: Option<u64>,
    namespace: NamespaceId,
    event: &'static str,
) -> Result<(), WireError> {
    context.put(guard, key, ValueRef::String(value), expires_at_ms, namespace)?;
    context.notify(EventClass::STRING, event, key);
    Ok(())
}

/// The command whose options are being parsed. Each accepts some options that the others do not.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OptionsOf {
    Set,
    Getex,
    Msetex,
}

/// The parsed options of `SET`, `GETEX` and `MSETEX`.
struct SetOptions<'a> {
    condition: Condition,
    /// A test of the current value, and its operand.
    comparison: Option<(Comparison, &'a [u8])>,
    /// Whether to reply with the previous value (`GET`).
    returns_old: bool,
    expiry: Expiry<'a>,
    tags: NewTags,
    /// The indexes of the `TAGSOF` keys, relative to the first option.
    parts: Range<usize>,
    /// A token from `LEASE GET`. The write is applied only if the lease is still valid.
    lease: Option<u64>,
}

/// The `NX` or `XX` condition.
enum Condition {
    None,
    Absent,
    Present,
}

/// The expiry option of `SET` or `GETEX`. Numbers stay unparsed, because `GETEX` validates them only if the key exists.
enum Expiry<'a> {
    /// No option. `SET` uses the namespace's default TTL, and `GETEX` leaves the TTL unchanged.
    None,
    /// `KEEPTTL`: keep the key's current expiry.
    Keep,
    /// `PERSIST`: remove the expiry.
    Persist,
    /// `EX` or `PX`: a TTL relative to now.
    In(TimeUnit, &'a [u8]),
    /// `EXAT` or `PXAT`: an absolute Unix time.
    At(TimeUnit, &'a [u8]),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TimeUnit {
    Seconds,
    Milliseconds,
}

impl<'a> SetOptions<'a> {
    fn parse(args: Args<'a>, form: OptionsOf) -> Result<SetOptions<'a>, WireError> {
        let mut options = SetOptions {
            condition: Condition::None,
            comparison: None,
            returns_old: false,
            expiry: Expiry::None,
            tags: NewTags::default(),
            parts: 0..0,
            lease: None,
        };

        let total = args.len();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
            let is_set = form == OptionsOf::Set;
            let stores = form != OptionsOf::Getex;

            // Redis allows an option to be repeated, but rejects conflicting options.
            let condition = &options.condition;
            let expiry = &options.expiry;
            if is("nx") && stores && !matches!(condition, Condition::Present) {
                options.condition = Condition::Absent;
            } else if is("xx") && stores && !matches!(condition, Condition::Absent) {
                options.condition = Condition::Present;
            } else if let Some(comparison) = Comparison::named(arg)
                && is_set
                // Redis accepts `NX` and `XX` after a comparison, but not before it.
                && matches!(condition, Condition::None)
                && options.comparison.is_none_or(|(earlier, _)| earlier == comparison)
            {
                options.comparison = Some((comparison, args.next().ok_or(WireError::Syntax)?));
            } else if is("get") && is_set {
                options.returns_old = true;
            } else if is("lease") && is_set && options.lease.is_none() {
                let token = parse_integer(args.next().ok_or(WireError::Syntax)?).ok_or(WireError::NotInteger)?;
                // Map negative tokens to 0, which matches no lease.
                options.lease = Some(u64::try_from(token).unwrap_or(0));
            } else if is("keepttl") && stores && matches!(expiry, Expiry::None | Expiry::Keep) {
                options.expiry = Expiry::Keep;
            } else if is("tags") && is_set {
                let count = tag::count_of(args.next())?;
                if args.len() < count {
                    return Err(WireError::Syntax);
                }
                options.tags.add(tag::hashes_of(args.by_ref().take(count))?);
            } else if is("tagsof") && is_set && options.parts.is_empty() {
                let count = tag::count_of_parts(args.next())?;
                let first = total - args.len();
                options.parts = first..first + count;
                if args.by_ref().take(count).count() < count {
                    return Err(WireError::Syntax);
                }
            } else if is("tagdump") && is_set {
                options.tags.add_dump(args.next().ok_or(WireError::Syntax)?)?;
            } else if is("persist") && !stores && matches!(expiry, Expiry::None | Expiry::Persist) {
                options.expiry = Expiry::Persist;
            } else {
                let next = expiry.successor(arg, args.next().ok_or(WireError::Syntax)?);
                options.expiry = next.ok_or(WireError::Syntax)?;
            }
        }
        Ok(options)
    }
}

impl<'a> Expiry<'a> {
    /// Applies an `EX`, `PX`, `EXAT` or `PXAT` option. Returns `None` if `arg` is none of these or conflicts with an
    /// earlier option.
    fn successor(&self, arg: &[u8], number: &'a [u8]) -> Option<Expiry<'a>> {
        let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
        let next = match () {
            _ if is("ex") => Expiry::In(TimeUnit::Seconds, number),
            _ if is("px") => Expiry::In(TimeUnit::Milliseconds, number),
            _ if is("exat") => Expiry::At(TimeUnit::Seconds, number),
            _ if is("pxat") => Expiry::At(TimeUnit::Milliseconds, number),
            _ => return None,
        };
        let may_follow = match (self, &next) {
            (Expiry::None, _) => true,
            (Expiry::In(given, _), Expiry::In(unit, _)) | (Expiry::At(given, _), Expiry::At(unit, _)) => given == unit,
            _ => false,
        };
        may_follow.then_some(next)
    }

    /// Returns the requested expiry in entry time, if there is one. Fails if the number is not positive or overflows
    /// `i64`.
    fn at_ms(&self, context: &Context<'_>, command: &'static str) -> Result<Option<u64>, WireError> {
        self.resolve(context.keyspace, context.now_ms, command)
    }

    /// Like `at_ms`, for a caller that has no context.
    fn resolve(&self, keyspace: &Keyspace, now_ms: u64, command: &'static str) -> Result<Option<u64>, WireError> {
        let (unit, number, base_ms) = match self {
            Expiry::None | Expiry::Keep | Expiry::Persist => return Ok(None),
            Expiry::In(unit, number) => (unit, number, now_ms as i64),
            Expiry::At(unit, number) => (unit, number, keyspace.unix.epoch_ms()),
        };

        let invalid = WireError::InvalidExpire { command };
        let number = parse_integer(number).ok_or(WireError::NotInteger)?;
        let factor = if *unit == TimeUnit::Seconds { 1000 } else { 1 };
        let at_ms = number.checked_mul(factor).filter(|ms| *ms > 0).and_then(|ms| ms.checked_add(base_ms));
        Ok(Some(u64::try_from(at_ms.ok_or(invalid)?).unwrap_or(0)))
    }
}
