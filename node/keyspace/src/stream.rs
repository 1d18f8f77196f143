//! Stream commands that add, read, delete and trim entries, and helpers shared by all stream commands.
//!
//! `XREAD` and `XREADGROUP` are in `read`, consumer groups in `groups`, and `XINFO` in `info`. `delete` has the deletions
//! that take consumer groups into account.

pub mod delete;
pub mod groups;
pub mod info;
pub mod read;

use super::collection::{bytes_needed, error, is, when};
use crate::number::parse_integer;
use crate::{Context, wrong_arity};
use dcache_engine::{Edit, Guard, Keep, Kind, Limit, Precision, Stream, StreamEntry, StreamId};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use delete::References;
use std::ops::RangeInclusive;

/// Maximum size of one entry in bytes, as in Redis.
const ENTRY_BYTES_MAX: usize = 1 << 30;

/// Default number of stream nodes that approximate trimming may remove at once, as in Redis.
const NODES_TRIMMED: u64 = 100;

fn invalid_id() -> WireError {
    error("Invalid stream ID specified as stream command argument")
}

/// Parses an explicit stream ID. The sequence number defaults to `missing`.
pub(super) fn parse_id(text: &[u8], missing: u64) -> Result<StreamId, WireError> {
    StreamId::parse(text, missing).ok_or_else(invalid_id)
}

/// Like `parse_id`, but also accepts `-` and `+` for the minimum and maximum IDs.
pub(super) fn parse_bound(text: &[u8], missing: u64) -> Result<StreamId, WireError> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        text => parse_id(text, missing),
    }
}

/// Parses the start of a range. A leading `(` makes it exclusive.
pub(super) fn parse_start(text: &[u8]) -> Result<StreamId, WireError> {
    match text {
        [b'(', rest @ ..] if !rest.is_empty() => {
            parse_id(rest, 0)?.next().ok_or_else(|| error("invalid start ID for the interval"))
        }
        text => parse_bound(text, 0),
    }
}

pub(super) fn parse_end(text: &[u8]) -> Result<StreamId, WireError> {
    match text {
        [b'(', rest @ ..] if !rest.is_empty() => {
            parse_id(rest, u64::MAX)?.previous().ok_or_else(|| error("invalid end ID for the interval"))
        }
        text => parse_bound(text, u64::MAX),
    }
}

/// Parses a count, treating negative values as 0.
pub(super) fn parse_count(text: &[u8]) -> Result<usize, WireError> {
    let count = parse_integer(text).ok_or(WireError::NotInteger)?;
    Ok(usize::try_from(count).unwrap_or(0))
}

pub(super) fn put_entry(reply: &mut Reply<'_>, entry: StreamEntry<'_>) {
    reply.array(2);
    put_id_and_fields(reply, entry);
}

fn put_id_and_fields(reply: &mut Reply<'_>, entry: StreamEntry<'_>) {
    reply.bulk_display(&entry.id);
    reply.array(2 * entry.fields().count());
    for (name, value) in entry.fields() {
        reply.bulk(name);
        reply.bulk(value);
    }
}

/// Writes an array whose length is not known in advance. `put` writes the elements and returns their number.
pub(super) fn put_all(reply: &mut Reply<'_>, put: impl FnOnce(&mut Reply<'_>) -> usize) {
    let mut bytes = Vec::new();
    let count = put(&mut Reply::new(&mut bytes, reply.version()));
    reply.array(count);
    reply.raw(&bytes);
}

pub(super) fn put_entries<'e>(reply: &mut Reply<'_>, entries: impl Iterator<Item = StreamEntry<'e>>) {
    put_all(reply, |reply| entries.map(|entry| put_entry(reply, entry)).count());
}

impl Context<'_> {
    /// Reads the stream at `key`, counting a hit or a miss. Fails with `WRONGTYPE` if the key holds another type.
    pub(super) fn stream<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8]) -> Result<Option<&'g Stream>, WireError> {
        self.value(guard, key).map(|value| value.as_stream().ok_or(WireError::WrongType)).transpose()
    }

    /// Returns the stream at `key` without counting a read, for a command that is about to modify it.
    pub(super) fn stream_unread<'g>(
        &self,
        guard: &'g mut Guard<'_>,
        key: &[u8],
    ) -> Result<Option<&'g Stream>, WireError> {
        self.value_unread(guard, key).map(|value| value.as_stream().ok_or(WireError::WrongType)).transpose()
    }
}

/// The parsed options of `XADD` and `XTRIM`.
#[derive(Default)]
struct AddOptions {
    trim: Option<(Keep, Precision)>,
    references: Option<References>,
    only_if_there: bool,
    id: NewId,
    /// Index of the first field argument.
    end: usize,
}

/// The ID argument of `XADD`: `*`, an explicit ID, or `<ms>-*`.
#[derive(Clone, Copy, Default)]
enum NewId {
    #[default]
    Any,
    Explicit(StreamId),
    In(u64),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<NewId, WireError> {
        match text {
            [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => parse_id(ms, 0).map(|id| NewId::In(id.ms)),
            text => parse_id(text, 0).map(NewId::Explicit),
        }
    }
}

impl AddOptions {
    fn parse(context: &Context<'_>, is_add: bool) -> Result<AddOptions, WireError> {
        AddOptions::of(context.args, is_add, context.keyspace.engine.limit(Limit::NodeEntries) as u64)
    }

    /// Parses the options for a stream whose nodes hold `node_entries` entries.
    fn of(args: Args<'_>, is_add: bool, node_entries: u64) -> Result<AddOptions, WireError> {
        let mut options = AddOptions::default();
        let mut keep = None;
        let mut is_about = false;
        let mut limit = None;

        let arg = |at: usize| args.get(at).unwrap_or_default();
        let mut at = 2;
        while at < args.len() {
            let argument = arg(at);
            let more = args.len() - 1 - at;
            if is_add && argument == b"*" {
                break;
            }

            if more > 0 && (is(argument, "maxlen") || is(argument, "minid")) {
                if keep.is_some() {
                    return Err(error("syntax error, MAXLEN and MINID options at the same time are not compatible"));
                }
                is_about = more > 1 && arg(at + 1) == b"~";
                at += 1 + usize::from(more > 1 && matches!(arg(at + 1), b"~" | b"="));
                keep = Some(if is(argument, "maxlen") {
                    let length = parse_integer(arg(at)).ok_or(WireError::NotInteger)?;
                    let length = u64::try_from(length);
                    Keep::Length(length.map_err(|_| error("The MAXLEN argument must be >= 0."))?)
                } else {
                    Keep::From(parse_id(arg(at), 0)?)
                });
            } else if more > 0 && is(argument, "limit") {
                at += 1;
                let number = parse_integer(arg(at)).ok_or(WireError::NotInteger)?;
                limit = Some(u64::try_from(number).map_err(|_| error("The LIMIT argument must be >= 0."))?);
            } else if is_add && is(argument, "nomkstream") {
                options.only_if_there = true;
            } else if options.references.is_none()
                && let Some(references) = References::named(argument)
            {
                options.references = Some(references);
            } else if is_add {
                options.id = NewId::parse(argument)?;
                break;
            } else {
                return Err(WireError::Syntax);
            }
            at += 1;
        }

        if keep.is_none() && limit.is_some_and(|limit| limit > 0) {
            return Err(error("syntax error, LIMIT cannot be used without specifying a trimming strategy"));
        }
        if keep.is_none() && !is_add {
            return Err(error("syntax error, XTRIM must be called with a trimming strategy"));
        }
        if limit.is_some() && !is_about {
            return Err(error("syntax error, LIMIT cannot be used without the special ~ option"));
        }

        let precision = match is_about {
            true => Precision::Nodes {
                limit: Some(limit.unwrap_or(NODES_TRIMMED * node_entries)).filter(|limit| *limit > 0),
            },
            false => Precision::Exact,
        };
        options.trim = keep.map(|keep| (keep, precision));
        options.end = at + 1;
        Ok(options)
    }

    /// Trims the stream as requested, and returns the number of entries removed.
    fn trim(&self, edit: &mut Edit) -> u64 {
        self.trim.map_or(0, |(keep, precision)| self.references.unwrap_or_default().trim(edit, keep, precision))
    }
}

fn append(edit: &mut Edit, requested: NewId, now_ms: u64, fields: &[(&[u8], &[u8])]) -> Result<StreamId, WireError> {
    let stream = edit.stream();
    if stream.last_id() == StreamId::MAX {
        return Err(error("The stream has exhausted the last possible ID, unable to add more items"));
    }

    let id = match requested {
        NewId::Any => stream.next_id(now_ms),
        NewId::Explicit(id) => Some(id),
        NewId::In(ms) => stream.next_id_in(ms),
    };
    let too_low = || error("The ID specified in XADD is equal or smaller than the target stream top item");
    let id = id.ok_or_else(too_low)?;
    if id <= stream.last_id() {
        return Err(too_low());
    }

    if fields.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > ENTRY_BYTES_MAX {
        return Err(error("Elements are too large to be stored"));
    }

    edit.append_entry(id, fields);
    Ok(id)
}

/// Returns whether a stream that existed before `edit` began was evicted to make room for that edit. Call it before
/// the first change.
fn is_evicted(edit: &Edit) -> bool {
    edit.is_empty()
}

/// Implements `XADD`, which appends an entry and optionally trims the stream.
pub fn xadd(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let args = context.args;
    let options = AddOptions::parse(context, true)?;
    let texts: Vec<&[u8]> = args.iter().skip(options.end).collect();
    let (pairs, rest) = texts.as_chunks::<2>();
    if pairs.is_empty() || !rest.is_empty() {
        return Err(wrong_arity("xadd"));
    }
    if matches!(options.id, NewId::Explicit(StreamId::MIN)) {
        return Err(error("The ID specified in XADD must be greater than 0-0"));
    }

    let fields: Vec<(&[u8], &[u8])> = pairs.iter().map(|[name, value]| (*name, *value)).collect();
    let namespace = context.namespace_of(key);
    let reserve = bytes_needed(texts.iter().copied());
    let mut guard = context.lock_for(key, Kind::Stream, namespace, reserve)?;
    if options.only_if_there && context.stream_unread(&mut guard, key)?.is_none() {
        context.reply.null();
        return Ok(());
    }

    let events = |added: &Option<(StreamId, u64)>| match added {
        None => &[][..],
        Some((_, 0)) => &["xadd"],
        Some(_) => &["xadd", "xtrim"],
    };
    // Clients interpret IDs as timestamps, so generate them from Unix time.
    let now_ms = context.keyspace.unix.at(context.now_ms);
    let added = context.edit_in(&mut guard, key, Kind::Stream, reserve, events, |edit| {
        if options.only_if_there && is_evicted(edit) {
            return Ok(None);
        }

        let id = append(edit, options.id, now_ms, &fields)?;
        Ok(Some((id, options.trim(edit))))
    })?;

    match added {
        Some((id, _)) => context.reply.bulk_display(&id),
        None => context.reply.null(),
    }
    Ok(())
}

/// Implements `XTRIM key MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]`.
pub fn xtrim(context: &mut Context<'_>) -> Result<(), WireError> {
    let options = AddOptions::parse(context, false)?;
    let events = |trimmed: &u64| when(*trimmed > 0, &["xtrim"]);
    let trimmed = context.shrink(context.arg(1), Kind::Stream, events, |edit| Ok(options.trim(edit)))?;
    context.reply.integer(trimmed as i64);
    Ok(())
}

/// Implements `XLEN key`.
pub fn xlen(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let length = context.stream(&mut context.lock(key), key)?.map_or(0, Stream::len);
    context.reply.integer(length as i64);
    Ok(())
}

/// Implements `XDEL key id [id ...]`.
pub fn xdel(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let args = context.args;

    let mut guard = context.lock(key);
    if context.stream_unread(&mut guard, key)?.is_none() {
        context.reply.integer(0);
        return Ok(());
    }

    let ids = args.iter().skip(2).map(|text| parse_id(text, 0)).collect::<Result<Vec<StreamId>, _>>()?;
    let events = |deleted: &usize| when(*deleted > 0, &["xdel"]);
    let deleted = context.edit_in(&mut guard, key, Kind::Stream, 0, events, |edit| {
        Ok(ids.iter().filter(|id| edit.delete_entry(**id)).count())
    })?;

    context.reply.integer(deleted as i64);
    Ok(())
}

/// Implements `XSETID key last-id [ENTRIESADDED count] [MAXDELETEDID id]`.
pub fn xsetid(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let args = context.args;
    let id = parse_id(context.arg(2), 0)?;

    let mut added = None;
    let mut max_deleted = None;
    let mut argv = args.iter().skip(3);
    while let Some(arg) = argv.next() {
        let value = argv.next().ok_or(WireError::Syntax)?;
        if is(arg, "entriesadded") {
            let number = parse_integer(value).ok_or(WireError::NotInteger)?;
            added = Some(u64::try_from(number).map_err(|_| error("entries_added must be positive"))?);
        } else if is(arg, "maxdeletedid") {
            let deleted = parse_id(value, 0)?;
            if id < deleted {
                let text = "The ID specified in XSETID is smaller than the provided max_deleted_entry_id";
                return Err(error(text));
            }
            max_deleted = Some(deleted).filter(|deleted| *deleted != StreamId::MIN);
        } else {
            return Err(WireError::Syntax);
        }
    }

    let mut guard = context.lock(key);
    context.stream_unread(&mut guard, key)?.ok_or(WireError::NoSuchKey)?;
    context.edit_in(
        &mut guard,
        key,
        Kind::Stream,
        0,
        |()| &["xsetid"],
        |edit| {
            let stream = edit.stream();
            if id < stream.max_deleted_id() {
                return Err(error("The ID specified in XSETID is smaller than current max_deleted_entry_id"));
            }
            let last = stream.range_back(StreamId::MIN..=StreamId::MAX).next().map(|entry| entry.id);
            if last.is_some_and(|last| id < last) {
                return Err(error("The ID specified in XSETID is smaller than the target stream top item"));
            }
            if last.is_some() && added.is_some_and(|added| stream.len() > added) {
                return Err(error("The entries_added specified in XSETID is smaller than the target stream length"));
            }

            let added = added.unwrap_or(stream.entries_added());
            let deleted = max_deleted.unwrap_or(stream.max_deleted_id());
            edit.set_stream(id, added, deleted);
            Ok(())
        },
    )?;

    context.reply.ok();
    Ok(())
}

fn reply_range(context: &mut Context<'_>, ids: RangeInclusive<StreamId>, is_back: bool) -> Result<(), WireError> {
    let key = context.arg(1);
    let mut count = None;
    let mut args = context.args.iter().skip(4);
    while let Some(arg) = args.next() {
        let value = args.next().filter(|_| is(arg, "count")).ok_or(WireError::Syntax)?;
        count = Some(parse_count(value)?);
    }

    let mut guard = context.lock(key);
    let Some(stream) = context.stream(&mut guard, key)? else {
        context.reply.array(0);
        return Ok(());
    };

    let count = count.unwrap_or(usize::MAX);
    if count == 0 {
        context.reply.null_array();
    } else if ids.is_empty() {
        context.reply.array(0);
    } else if is_back {
        put_entries(&mut context.reply, stream.range_back(ids).take(count));
    } else {
        put_entries(&mut context.reply, stream.range(ids).take(count));
    }
    Ok(())
}

/// Implements `XRANGE key start end [COUNT count]`.
pub fn xrange(context: &mut Context<'_>) -> Result<(), WireError> {
    let ids = parse_start(context.arg(2))?..=parse_end(context.arg(3))?;
    reply_range(context, ids, false)
}

/// Implements `XREVRANGE key end start [COUNT count]`.
pub fn xrevrange(context: &mut Context<'_>) -> Result<(), WireError> {
    let ids = parse_start(context.arg(3))?..=parse_end(context.arg(2))?;
    reply_range(context, ids, true)
}

#[cfg(test)]
mod tests {
    use crate::fixture::Keys;

    /// Returns a keyspace in which the stream `s`, with the group `g`, takes most of the memory.
    fn filled_by_one_stream() -> Keys {
        let keys = Keys::with_limit(1 << 20);
        assert_eq!(keys.run_line("XGROUP CREATE s g 0 MKSTREAM"), "+OK\r\n");

        for _ in 0..176 {
            keys.request(&[b"XADD", b"s", b"*", b"field", &[b'e'; 4 << 10]]);
        }
        assert_eq!(keys.run_line("XLEN s"), ":176\r\n");
        keys
    }

    #[test]
    fn write_that_evicts_the_last_key_succeeds() {
        for (key, bytes) in [("s", 128 << 10), ("other", 400 << 10)] {
            let keys = filled_by_one_stream();

            let reply = keys.request(&[b"XADD", key.as_bytes(), b"9999999999999-0", b"field", &vec![b'x'; bytes]]);
            assert_eq!(String::from_utf8_lossy(&reply), "$15\r\n9999999999999-0\r\n", "{key}");
            assert_eq!(keys.run_line(&format!("XLEN {key}")), ":1\r\n");
        }
    }

    #[test]
    fn command_that_evicts_its_stream_finds_it_missing() {
        let name = "n".repeat(4 << 10);
        let large = "x".repeat(128 << 10);
        let ids = (1..=40).map(|id| format!("{id}-0")).collect::<Vec<_>>().join(" ");

        for (command, expected) in [
            (format!("XADD s NOMKSTREAM * field {large}"), "$-1"),
            (format!("XREADGROUP GROUP g {large} COUNT 1 STREAMS s >"), "-NOGROUP"),
            (format!("XCLAIM s g {name} 0 {ids} FORCE"), "-NOGROUP"),
        ] {
            let keys = filled_by_one_stream();

            let args: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
            let reply = String::from_utf8(keys.request(&args)).expect("the reply is text");
            assert!(reply.starts_with(expected), "{command:.20}: {reply:.40}");
            assert_eq!(keys.run_line("XLEN s"), ":0\r\n", "{command:.20}");
        }
    }
}
