//! `DUMP` and `RESTORE`, which serialize values in Redis's own format so that they can move between Redis and dcache.
//!
//! `RESTORE` has three dcache extensions. `TAGHASHES n hash…` restores tags from a snapshot, which stores their hashes
//! but not their names. `FLAGS n` restores the client flags of a memcached item. `TAGDUMP` is described in `tag/inherit.rs`.
//! Nodes also use `STUB` and `MAXREPLACED bytes` (`transfer.rs`).
//!
//! A restored string's class is guessed from its content. `DUMP` marks the payload if that guess would be wrong.
//!
//! `dcache_rdb` encodes and decodes the bytes. This module converts between its elements and engine values, with
//! streams handled in `stream`.

pub mod sample;
mod stream;

use super::collection::{error, is};
use crate::Context;
use crate::events::EventClass;
use crate::fills::late_fill_error;
use crate::number::parse_integer;
use crate::refused;
use crate::tag::{NewTags, count_of};
use crate::transfer::{large_target_error, value_of_stub};
use dcache_engine::{Class, Edit, EntryRef, EntryUse, Guard, ITEM_BYTES, ItemMeta, Kind, Op, TagHash, Value, ValueRef};
use dcache_protocol::error::WireError;
use dcache_rdb;
use dcache_rdb::RdbVersion;
use dcache_rdb::payload::{ElementRef, PayloadReader, body_of, is_marked, marked, of_value, visit_elements};
use dcache_rdb::value::Element;
use dcache_rdb::write::{EncodedValue, ValueWriter};

/// Returns the `DUMP` payload of `value`.
fn dumped(value: ValueRef<'_>, ahead_ms: i64) -> Vec<u8> {
    of_value(encode(value, ahead_ms).1)
}

/// Returns the type and the RDB encoding of `value`. Unix time is `ahead_ms` ahead of entry time.
pub fn encode(value: ValueRef<'_>, ahead_ms: i64) -> (dcache_rdb::RdbKind, EncodedValue) {
    let kind = match value.kind() {
        Kind::List => dcache_rdb::RdbKind::List,
        Kind::Set => dcache_rdb::RdbKind::Set,
        Kind::SortedSet => dcache_rdb::RdbKind::SortedSet,
        Kind::Hash => dcache_rdb::RdbKind::Hash,
        Kind::Stream => dcache_rdb::RdbKind::Stream,
        _ => dcache_rdb::RdbKind::String,
    };

    let mut writer = ValueWriter::new(kind, RdbVersion::REDIS_7_4);
    if let Some(text) = value.as_string() {
        writer.text(text);
    } else if let Some(stream) = value.as_stream() {
        stream::write(stream, &mut writer);
    } else {
        value.each_op(&mut |op| match op {
            // Include expired fields too. The reader filters them by its own clock.
            Op::Put { field, value, expires_at_ms } => {
                writer.field(field, value, expires_at_ms.map(|at| at.saturating_add_signed(ahead_ms)));
            }
            Op::Add { member: text } | Op::At { item: text, .. } => writer.text(text),
            Op::Score { member, score } => writer.scored(member, score),
            _ => {}
        });
    }

    (kind, writer.finish())
}

/// Implements `DUMP key`.
pub fn dump(context: &mut Context<'_>) -> Result<(), WireError> {
    // Never dump a stale value, because it would be restored elsewhere as a fresh one.
    context.only_reads = false;

    let key = context.arg(1);
    let mut guard = context.lock(key);
    let Some(entry) = context.read(&mut guard, key, context.namespace_of(key)) else {
        context.reply.null();
        return Ok(());
    };

    // For clients, a number has the same payload however it was written, and is restored as a counter.
    let is_number = entry.value().as_string().and_then(parse_integer).is_some();
    let needs_mark = needs_mark(&entry) && (context.is_quiet || !is_number);

    let (_, encoded) = encode(entry.value(), context.keyspace.unix.ahead_ms());
    context.reply.bulk(of_value(if needs_mark { marked(encoded) } else { encoded }));
    Ok(())
}

/// Returns whether an entry is a string that only a marked payload restores with its class.
pub fn needs_mark(entry: &EntryRef<'_>) -> bool {
    entry.value().as_string().is_some_and(|text| entry.class().needs_mark(text))
}

/// Decodes a payload into a value and its class. Returns `None` if all its fields have expired.
fn value_of_payload(context: &Context<'_>, payload: &[u8]) -> Result<Option<(Value, Class)>, WireError> {
    let (body, version) = body_of(payload).map_err(error)?;
    let Some(value) = restored(context, body, version).ok_or_else(|| error("Bad data format"))? else {
        return Ok(None);
    };

    let class = value.as_string().map_or(Class::Data, |text| Class::of_loaded(text, is_marked(body)));
    Ok(Some((value, class)))
}

/// Decodes a payload body into a value. Returns `None` if it is invalid, and `Some(None)` if all its fields have
/// expired.
fn restored(context: &Context<'_>, body: &[u8], version: RdbVersion) -> Option<Option<Value>> {
    let mut reader = PayloadReader::new(body, version).ok()?;
    let kind = match reader.kind()? {
        dcache_rdb::RdbKind::String => {
            let Some(Element::Text(text)) = reader.next_element().ok()? else { return None };
            return reader.next_element().ok()?.is_none().then(|| Some(Value::string(text)));
        }
        dcache_rdb::RdbKind::List => Kind::List,
        dcache_rdb::RdbKind::Set => Kind::Set,
        dcache_rdb::RdbKind::SortedSet => Kind::SortedSet,
        dcache_rdb::RdbKind::Hash => Kind::Hash,
        dcache_rdb::RdbKind::Stream => Kind::Stream,
    };

    let mut is_whole = true;
    let epoch_ms = context.keyspace.unix.epoch_ms();
    let value = context.build(kind, |edit| {
        is_whole = match kind {
            Kind::Stream => stream::fill(edit, &mut reader, body.len()).is_some(),
            _ => fill_borrowed(edit, body).unwrap_or_else(|| fill(edit, &mut reader, epoch_ms).is_some()),
        };
    });
    is_whole.then_some(value)
}

/// Returns the result of [`fill`] without copying the elements, or `None` if the encoding of `body` does not allow that.
fn fill_borrowed(edit: &mut Edit, body: &[u8]) -> Option<bool> {
    let is_valid = visit_elements(body, |element| match element {
        ElementRef::Item(item) => {
            edit.push_back(item);
            true
        }
        ElementRef::Member(member) => edit.add(member),
        ElementRef::Scored(member, score) => edit.put_score(member, score),
        ElementRef::Field(field, value) => edit.put_field(field, value, None),
    })?;

    Some(is_valid && !edit.is_empty())
}

fn fill(edit: &mut Edit, reader: &mut PayloadReader<'_>, epoch_ms: i64) -> Option<()> {
    let mut has_expired = false;
    while let Some(element) = reader.next_element().ok()? {
        match element {
            Element::Item(item) => edit.push_back(&item),
            // A duplicate member or field makes the payload invalid.
            Element::Member(member) => edit.add(&member).then_some(())?,
            Element::Scored { member, score } => edit.put_score(&member, score).then_some(())?,
            Element::Field { field, value, expires_at_ms } => {
                let expires_at_ms = expires_at_ms.map(|at| at.saturating_add_signed(epoch_ms));
                if expires_at_ms.is_none_or(|at| at > edit.now_ms()) {
                    edit.put_field(&field, &value, expires_at_ms).then_some(())?;
                } else {
                    has_expired = true;
                }
            }
            _ => return None,
        }
    }

    // An empty collection is invalid, unless it is a hash whose fields have all expired.
    (!edit.is_empty() || has_expired).then_some(())
}

/// Maximum idle time that `RESTORE` can set, in milliseconds.
const IDLE_MS_MAX: u64 = u32::MAX as u64;

/// The options of a `RESTORE` request.
struct RestoreOptions {
    replaces: bool,
    is_absolute: bool,
    used: Option<EntryUse>,
    tags: NewTags,
    item: Option<ItemMeta>,
    is_stub: bool,
    replaced_bytes_max: Option<u64>,
}

impl RestoreOptions {
    fn parse(context: &Context<'_>) -> Result<RestoreOptions, WireError> {
        let mut replaces = false;
        let mut is_absolute = false;
        let mut used = None;
        let mut tags = NewTags::default();
        let mut item = None;
        let mut is_stub = false;
        let mut replaced_bytes_max = None;
        let mut args = context.args.iter().skip(4);
        while let Some(arg) = args.next() {
            if is(arg, "replace") {
                replaces = true;
            } else if is(arg, "absttl") {
                is_absolute = true;
            } else if (is(arg, "idletime") || is(arg, "freq")) && args.len() > 0 && used.is_none() {
                let number = args.next().and_then(parse_integer).ok_or(WireError::NotInteger)?;
                if is(arg, "idletime") && number < 0 {
                    return Err(error("Invalid IDLETIME value, must be >= 0"));
                }
                if is(arg, "freq") && !(0..=255).contains(&number) {
                    return Err(error("Invalid FREQ value, must be >= 0 and <= 255"));
                }
                used = Some(match is(arg, "freq") {
                    true => EntryUse::Times(super::key::uses_of_frequency(number as u64)),
                    false => EntryUse::LastAt(
                        context.now_ms.saturating_sub((number.unsigned_abs().saturating_mul(1000)).min(IDLE_MS_MAX)),
                    ),
                });
            } else if is(arg, "taghashes") {
                let count = count_of(args.next())?;
                let hash = |arg: &[u8]| str::from_utf8(arg).ok()?.parse().ok().map(TagHash);
                let hashes: Vec<TagHash> = args.by_ref().take(count).filter_map(hash).collect();
                if hashes.len() < count {
                    return Err(WireError::Syntax);
                }
                tags.add(hashes);
            } else if is(arg, "flags") && context.database == 0 {
                let flags = args.next().and_then(parse_integer).and_then(|flags| u32::try_from(flags).ok());
                item = Some(ItemMeta { flags: flags.ok_or(WireError::Syntax)?, ..ItemMeta::default() });
            } else if is(arg, "tagdump") {
                tags.add_dump(args.next().filter(|dump| !dump.is_empty()).ok_or(WireError::Syntax)?)?;
            } else if context.is_quiet && is(arg, "stub") {
                is_stub = true;
            } else if context.is_quiet && is(arg, "maxreplaced") {
                replaced_bytes_max = Some(args.next().and_then(parse_integer).ok_or(WireError::Syntax)?.unsigned_abs());
            } else {
                return Err(WireError::Syntax);
            }
        }

        let tags = tags.with_those_of(context, [])?;
        Ok(RestoreOptions { replaces, is_absolute, used, tags, item, is_stub, replaced_bytes_max })
    }
}

/// Implements `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds | FREQ frequency]`, plus dcache's
/// `TAGHASHES`, `FLAGS` and `TAGDUMP` options.
pub fn restore(context: &mut Context<'_>) -> Result<(), WireError> {
    restore_value(context, Purpose::Store)
}

/// The command for which a value is restored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Store,
    /// The value keeps its expiry, and gets no default TTL.
    Copy,
    /// Like `Copy`. A late fill fails even with `REPLACE`, so that the source is not deleted.
    Rename,
}

pub(crate) fn restore_value(context: &mut Context<'_>, purpose: Purpose) -> Result<(), WireError> {
    let key = context.arg(1);
    let payload = context.arg(3);
    let RestoreOptions { replaces, is_absolute, used, tags, item, is_stub, replaced_bytes_max } =
        RestoreOptions::parse(context)?;

    let require_absent = |context: &Context<'_>, guard: &mut Guard<'_>| match replaces
        || guard.peek(context.database, key, context.now_ms).is_none()
    {
        true => Ok(()),
        false => Err(WireError::Other("BUSYKEY Target key name already exists.".into())),
    };
    require_absent(context, &mut context.lock(key))?;

    let ttl = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)?;
    let ttl = u64::try_from(ttl).map_err(|_| error("Invalid TTL value, must be >= 0"))?;
    let value = if is_stub { Some(value_of_stub(context, payload)?) } else { value_of_payload(context, payload)? };
    let requested_ms = match (ttl, is_absolute) {
        (0, _) => None,
        (at_ms, true) => Some(at_ms.saturating_add_signed(context.keyspace.unix.epoch_ms())),
        (ttl, false) => Some(context.now_ms.saturating_add(ttl)),
    };

    // A value that is carried between nodes was alive by its source's clock, so it must outlive the request.
    let requested_ms = requested_ms.map(|at| if context.is_quiet { at.max(context.now_ms + 1) } else { at });

    let Some((value, class)) = value.filter(|_| requested_ms.is_none_or(|at| at > context.now_ms)) else {
        if replaces {
            context.delete_for_nothing(key)?;
        }
        context.reply.ok();
        return Ok(());
    };
    if purpose == Purpose::Rename || !replaces {
        refuse_late_fill(context, key, &tags, requested_ms)?;
    }

    if let Some(bytes_max) = replaced_bytes_max
        && let Some(replaced) = context.keyspace.engine.entry_size(context.slot_of(key).number(), context.database, key)
        && replaced.bytes > bytes_max
    {
        return Err(large_target_error());
    }

    let namespace = context.namespace_of(key);
    let bytes = match &value {
        Value::String(text) => text.len() + item.map_or(0, |_| ITEM_BYTES),
        collection => ValueRef::from(collection).bytes_to_reserve(),
    };
    let mut guard = context.reserve_and_lock(key, namespace, bytes + tags.bytes_needed())?;

    // Another worker may have created the key while the payload was decoded.
    require_absent(context, &mut guard)?;

    match value {
        Value::String(text) => {
            let expires_at_ms = context.expiry_of_write(namespace, requested_ms);
            // If the tags have been invalidated since, the value is stored as invalid, just like its source.
            tags.give(context, &mut guard, key);
            if let Some(item) = item {
                guard.describe((context.database, key), namespace, item, context.now_ms);
            }

            guard.classify(class);
            context.put(&mut guard, key, ValueRef::String(&text), expires_at_ms, namespace)?;
            context.check_derived_value(&mut guard, key)?;
        }
        collection => context.put_collection(&mut guard, key, collection, requested_ms, tags)?,
    }
    context.notify(EventClass::GENERIC, "restore", key);

    // An absolute expiry belongs to a value that already existed, so remove the jitter. `EXPIRE` applies none either.
    let spec = context.namespace(namespace);
    let is_altered = match requested_ms {
        Some(_) => is_absolute && spec.ttl_jitter_percent.is_some(),
        None => purpose != Purpose::Store && (spec.default_ttl_ms.is_some() || spec.ttl_jitter_percent.is_some()),
    };
    if is_altered {
        let expires_at_ms = context.expiry_within(namespace, requested_ms);
        guard.set_expiry(context.database, key, expires_at_ms, context.now_ms).map_err(refused)?;
    }
    if let Some(used) = used {
        guard.set_use(context.database, key, used, context.now_ms);
    }

    context.reply.ok();
    Ok(())
}

/// Fails if a value with `tags` would be a late fill of `key`.
fn refuse_late_fill(
    context: &mut Context<'_>,
    key: &[u8],
    tags: &NewTags,
    requested_ms: Option<u64>,
) -> Result<(), WireError> {
    let has_expiry = context.expiry_of_write(context.namespace_of(key), requested_ms).is_some();
    let mut guard = context.lock(key);
    tags.clone().give(context, &mut guard, key);

    // A failed internal command emits no events for its caller, but the refusal may delete the key.
    let was_quiet = std::mem::take(&mut context.is_quiet);
    let is_late = context.refuses_derived_value(&mut guard, context.database, key, has_expiry);
    context.is_quiet = was_quiet;

    if is_late? { Err(late_fill_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use crate::fixture::Keys;
    use dcache_rdb::RdbVersion;
    use dcache_rdb::payload::seal;

    #[test]
    fn only_one_concurrent_restore_creates_the_key() {
        let keys = Keys::new();
        let members: Vec<String> = (0..500).map(|member| format!("m{member}")).collect();
        keys.run_line(&format!("SADD source {}", members.join(" ")));

        let dump = keys.request(&[b"DUMP", b"source"]);
        let start = dump.iter().position(|byte| *byte == b'\n').expect("a length") + 1;
        let payload = &dump[start..dump.len() - 2];

        let restore_all = || {
            let restore = |key: &u8| keys.request(&[b"RESTORE", &[*key], b"0", payload]) == b"+OK\r\n";
            (0..100).filter(restore).count()
        };
        let created = std::thread::scope(|scope| {
            let other = scope.spawn(restore_all);
            restore_all() + other.join().expect("the thread ends")
        });
        assert_eq!(created, 100);
    }

    #[test]
    fn small_hash_with_field_ttl_is_restored() {
        const PLAIN_WITH_TTLS: u8 = 24;
        const PACKED_WITH_TTLS: u8 = 25;

        // The soonest expiry, then a listpack of 23 bytes with a field, its value and its expiry.
        let expiry = 4_000_000_000_000u64.to_le_bytes();
        let mut payload = vec![PACKED_WITH_TTLS];
        payload.extend(expiry);
        payload.extend([23, 23, 0, 0, 0, 3, 0, 0x81, b'f', 2, 0x81, b'v', 2, 0xf4]);
        payload.extend(expiry);
        payload.extend([9, 0xff]);
        seal(&mut payload, RdbVersion::REDIS_7_4);

        let keys = Keys::new();
        assert_eq!(keys.request(&[b"RESTORE", b"h", b"0", &payload]), b"+OK\r\n");

        let dump = keys.request(&[b"DUMP", b"h"]);
        let kind = dump.iter().skip_while(|byte| **byte != b'\n').nth(1);
        assert_eq!(kind, Some(&PLAIN_WITH_TTLS));
    }
}
