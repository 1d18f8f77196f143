//! `XREAD` and `XREADGROUP`, which read the entries after an ID from one or more streams, and may block.
//!
//! `XREADGROUP` is a write, because it marks the delivered entries as pending and advances the group. If it delivers
//! nothing, it updates the consumer's seen time on this node only and does not replicate it. The other group commands
//! are in `groups`.

use super::groups::no_group;
use super::{is_evicted, parse_count, parse_id, put_entries, put_entry, put_id_and_fields};
use crate::collection::{error, is, when};
use crate::number::parse_integer;
use crate::{Context, StreamWant, WaitsFor};
use dcache_engine::{Edit, Kind, StreamEntry, StreamId};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

/// The end of the `NOGROUP` error of `XREADGROUP`.
const IN_XREADGROUP: &str = " in XREADGROUP with GROUP option";

/// Bytes reserved per pending entry, covering both the group's tree and the consumer's.
pub(super) const PENDING_OVERHEAD: usize = 192;

const ONLY_NEW: &str = "The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
                        specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty \
                        result set.";

/// The position from which one stream is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum From {
    Behind(StreamId),
    /// Entries that were never delivered to the group (`>`).
    New,
}

struct ReadOptions<'a> {
    /// The `BLOCK` deadline. `None` does not block, and `Some(None)` blocks indefinitely.
    until: Option<Option<Duration>>,
    count: usize,
    no_ack: bool,
    /// The idle time from which pending entries are claimed (`CLAIM`).
    min_idle_ms: Option<u64>,
    group: Option<(&'a [u8], &'a [u8])>,
    keys: Vec<&'a [u8]>,
    ids: Vec<&'a [u8]>,
    /// Index of the first ID argument.
    ids_at: usize,
}

impl<'a> ReadOptions<'a> {
    fn parse(context: &Context<'a>, of_group: bool) -> Result<ReadOptions<'a>, WireError> {
        let args: Args<'a> = context.args;
        let arg = |at: usize| args.get(at).unwrap_or_default();
        let mut options = ReadOptions {
            until: None,
            count: 0,
            no_ack: false,
            min_idle_ms: None,
            group: None,
            keys: Vec::new(),
            ids: Vec::new(),
            ids_at: 0,
        };
        let only = |option: &str| {
            error(format!("The {option} option is only supported by XREADGROUP. You called XREAD instead."))
        };

        let mut at = 1;
        while at < args.len() {
            let argument = arg(at);
            let more = args.len() - 1 - at;
            if is(argument, "block") && more > 0 {
                at += 1;
                options.until = Some(until(context, arg(at))?);
            } else if is(argument, "count") && more > 0 {
                at += 1;
                options.count = parse_count(arg(at))?;
            } else if is(argument, "streams") && more > 0 {
                if !more.is_multiple_of(2) {
                    let (name, ids) =
                        if of_group { ("xreadgroup", "an ID or '>'") } else { ("xread", "an ID, '+', or '$'") };
                    return Err(error(format!(
                        "Unbalanced '{name}' list of streams: for each stream key {ids} must be specified."
                    )));
                }
                options.ids_at = at + 1 + more / 2;
                options.keys = (at + 1..options.ids_at).map(arg).collect();
                options.ids = (options.ids_at..args.len()).map(arg).collect();
                break;
            } else if is(argument, "group") && more > 1 {
                if !of_group {
                    return Err(only("GROUP"));
                }
                options.group = Some((arg(at + 1), arg(at + 2)));
                at += 2;
            } else if is(argument, "claim") && more > 0 {
                if !of_group {
                    return Err(only("CLAIM"));
                }
                at += 1;
                let ms =
                    parse_integer(arg(at)).ok_or_else(|| error("min-idle-time is not an integer or out of range"))?;
                options.min_idle_ms =
                    Some(u64::try_from(ms).map_err(|_| error("min-idle-time must be a positive integer"))?);
            } else if is(argument, "noack") {
                if !of_group {
                    return Err(only("NOACK"));
                }
                options.no_ack = true;
            } else {
                return Err(WireError::Syntax);
            }
            at += 1;
        }

        if options.keys.is_empty() {
            return Err(WireError::Syntax);
        }
        if of_group && options.group.is_none() {
            return Err(error("Missing GROUP option for XREADGROUP"));
        }

        if options.count == 0 {
            options.count = usize::MAX;
        }
        Ok(options)
    }

    /// Validates every key, group and ID, and returns the position from which to read each stream.
    fn froms(&self, context: &Context<'_>) -> Result<Vec<From>, WireError> {
        let mut froms = Vec::with_capacity(self.keys.len());
        for (key, id) in self.keys.iter().zip(&self.ids) {
            let mut guard = context.lock(key);
            let stream = context.stream_unread(&mut guard, key)?;
            if let Some((group, _)) = self.group
                && stream.is_none_or(|stream| stream.group(group).is_none())
            {
                return Err(no_group(key, group, IN_XREADGROUP));
            }

            froms.push(match *id {
                b"$" if self.group.is_some() => return Err(error(ONLY_NEW)),
                b"$" => From::Behind(stream.map_or(StreamId::MIN, |stream| stream.last_id())),
                // Start at the last entry, or at the next one to be added if the stream is empty.
                b"+" if self.group.is_none() => From::Behind(stream.map_or(StreamId::MIN, |stream| {
                    let last = stream.range_back(StreamId::MIN..=StreamId::MAX).next();
                    last.and_then(|last| last.id.previous()).unwrap_or(stream.last_id())
                })),
                b">" if self.group.is_none() => {
                    let text = "The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
                                <consumer> option.";
                    return Err(error(text));
                }
                b">" => From::New,
                text => match parse_id(text, 0)? {
                    StreamId::MAX if self.group.is_some() => From::New,
                    id => From::Behind(id),
                },
            });
        }
        Ok(froms)
    }

    /// Returns whether reading `key` with the ID `>` would deliver or claim an entry.
    fn would_deliver(&self, context: &Context<'_>, key: &[u8]) -> Result<bool, WireError> {
        let mut guard = context.lock(key);
        let Some(stream) = context.stream_unread(&mut guard, key)? else { return Ok(false) };
        let Some(group) = self.group.and_then(|(group, _)| stream.group(group)) else { return Ok(false) };

        if let Some(next) = group.last_delivered().next()
            && stream.range(next..=StreamId::MAX).next().is_some()
        {
            return Ok(true);
        }

        let Some(min_idle_ms) = self.min_idle_ms else { return Ok(false) };
        let mut idle =
            group.pending(..).filter(|(_, of)| context.now_ms.saturating_sub(of.delivered_ms) >= min_idle_ms);
        Ok(idle.any(|(id, _)| stream.get(id).is_some()))
    }

    /// Returns the distinct keys of a read that has found nothing, and the entries that it waits for in each.
    fn wants(&self, froms: &[From]) -> (Vec<Box<[u8]>>, Vec<StreamWant>) {
        let mut earliest = BTreeMap::new();
        for (key, from) in self.keys.iter().zip(froms) {
            let id = if let From::Behind(id) = from { *id } else { StreamId::MAX };
            earliest.entry(*key).and_modify(|known| *known = id.min(*known)).or_insert(id);
        }

        let want = |id| self.group.map_or(StreamWant::After(id), |(group, _)| StreamWant::Undelivered(group.into()));
        earliest.into_iter().map(|(key, id)| (Box::from(key), want(id))).unzip()
    }

    /// Returns the request to retry after blocking, with `$` and `+` replaced by concrete IDs. Returns `None` if it
    /// contains neither.
    fn rewritten(&self, args: Args<'_>, froms: &[From]) -> Option<Vec<u8>> {
        if !self.ids.iter().any(|id| matches!(*id, b"$" | b"+")) {
            return None;
        }

        let text = |from: &From| match from {
            From::Behind(id) => id.to_string().into_bytes(),
            From::New => b">".to_vec(),
        };
        let ids: Vec<Vec<u8>> = froms.iter().map(text).collect();
        let argv: Vec<&[u8]> = args.iter().take(self.ids_at).chain(ids.iter().map(Vec::as_slice)).collect();

        let mut request = Vec::new();
        encode_request(&argv, &mut request);
        Some(request)
    }
}

/// Calls `visit` with the index of each option up to `STREAMS`. Returns the index after `STREAMS`, or `None` if the
/// options are invalid.
fn each_option(args: Args<'_>, mut visit: impl FnMut(usize)) -> Option<usize> {
    let mut at = 1;
    while let Some(arg) = args.get(at) {
        visit(at);
        at += match () {
            () if is(arg, "streams") => return Some(at + 1),
            () if is(arg, "block") || is(arg, "count") || is(arg, "claim") => 2,
            () if is(arg, "group") => 3,
            () if is(arg, "noack") => 1,
            () => return None,
        };
    }
    None
}

/// Returns the index of the first key of an `XREAD` or `XREADGROUP` request, or `None` if the request is invalid.
pub fn streams_at(args: Args<'_>) -> Option<usize> {
    each_option(args, |_| {})
}

/// Returns whether an `XREAD` or `XREADGROUP` request has the `BLOCK` option.
pub fn has_block_option(args: Args<'_>) -> bool {
    let mut is_found = false;
    each_option(args, |at| is_found |= is(&args[at], "block"));
    is_found
}

/// Returns the idle time in the `CLAIM` option of an `XREADGROUP` request, if it has a valid one.
pub fn claim_idle_time(args: Args<'_>) -> Option<Duration> {
    let mut operand = None;
    each_option(args, |at| operand = args.get(at + 1).filter(|_| is(&args[at], "claim")).or(operand));
    u64::try_from(parse_integer(operand?)?).ok().map(Duration::from_millis)
}

/// Parses a timeout in milliseconds and returns its deadline on the monotonic clock, or `None` to block indefinitely.
fn until(context: &Context<'_>, text: &[u8]) -> Result<Option<Duration>, WireError> {
    let ms = parse_integer(text).ok_or_else(|| error("timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| error("timeout is negative"))?;
    if ms == 0 {
        return Ok(None);
    }

    // Redis rejects a deadline that overflows `i64` Unix milliseconds.
    let ends = context.now_ms.checked_add(ms).and_then(|end| i64::try_from(end).ok());
    ends.ok_or_else(|| error("timeout is out of range"))?;
    Ok((context.keyspace.monotonic)().checked_add(Duration::from_millis(ms)))
}

/// Implements `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]`.
pub fn xread(context: &mut Context<'_>) -> Result<(), WireError> {
    let options = ReadOptions::parse(context, false)?;
    let froms = options.froms(context)?;

    let mut budget = context.reply_budget();
    let mut found = Vec::new();
    for (key, from) in options.keys.iter().zip(&froms) {
        let From::Behind(id) = from else { continue };
        let Some(start) = id.next() else { continue };
        let mut guard = context.lock(key);
        let Some(stream) = context.stream(&mut guard, key)? else { continue };
        if stream.range(start..=StreamId::MAX).next().is_none() {
            continue;
        }

        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, context.reply.version());
        put_entries(&mut reply, stream.range(start..=StreamId::MAX).take(options.count));
        budget.spend(bytes.len())?;
        found.push((*key, bytes));
    }

    write_reply(context, &options, &froms, &found);
    Ok(())
}

fn write_reply(context: &mut Context<'_>, options: &ReadOptions<'_>, froms: &[From], found: &[(&[u8], Vec<u8>)]) {
    if found.is_empty() {
        context.reply.null_array();
        if let Some(until) = options.until {
            let request = options.rewritten(context.args, froms);
            let (keys, wants) = options.wants(froms);
            *context.waits_for = Some(Box::new(WaitsFor { kind: Kind::Stream, keys, until, wants, request }));
        }
        return;
    }

    let is_flat = context.reply.version() == Version::Resp2;
    if is_flat {
        context.reply.array(found.len());
    } else {
        context.reply.map(found.len());
    }

    for (key, entries) in found {
        if is_flat {
            context.reply.array(2);
        }
        context.reply.bulk(key);
        context.reply.raw(entries);
    }
}

/// Implements `XREADGROUP GROUP group consumer [option ...] STREAMS key [key ...] id [id ...]`.
pub fn xreadgroup(context: &mut Context<'_>) -> Result<(), WireError> {
    let options = ReadOptions::parse(context, true)?;
    let froms = options.froms(context)?;
    let Some((group, consumer)) = options.group else { return Err(WireError::Syntax) };
    check_repeated_streams(context, &options.keys)?;

    let mut found = Vec::new();
    let mut missing = None;
    for (key, from) in options.keys.iter().zip(&froms) {
        let mut guard = context.lock(key);
        let Some((stream, of)) =
            context.stream(&mut guard, key)?.and_then(|stream| Some((stream, stream.group(group)?)))
        else {
            missing = Some(*key);
            continue;
        };
        let last = of.last_delivered();
        let is_new = of.consumer(consumer).is_none();

        // Only new pending entries and a new consumer need memory. Redelivery does not.
        let added = match (from, last.next()) {
            (From::New, Some(next)) if !options.no_ack => {
                let count = usize::try_from(stream.len()).unwrap_or(usize::MAX).min(options.count);
                stream.range(next..=StreamId::MAX).take(count).count()
            }
            _ => 0,
        };
        let reserve = (added + usize::from(is_new)) * (PENDING_OVERHEAD + consumer.len());

        let version = context.reply.version();
        let now_ms = context.now_ms;
        let ReadOptions { count, no_ack, min_idle_ms, .. } = options;
        let reading = Reading { group, consumer, count, no_ack, min_idle_ms, now_ms, version };
        let events = |read: &Option<_>| when(is_new && read.is_some(), &["xgroup-createconsumer"]);
        let read = context.edit_in(&mut guard, key, Kind::Stream, reserve, events, |edit| {
            if is_evicted(edit) {
                return Ok(None);
            }

            if is_new {
                edit.put_consumer(group, consumer, now_ms, None);
            }
            edit.note_consumer(group, consumer, now_ms);
            Ok(Some(match from {
                From::New => reading.give_new(edit),
                From::Behind(id) => Some(reading.give_pending(edit, *id)),
            }))
        })?;

        match read {
            Some(entries) => found.extend(entries.map(|entries| (*key, entries))),
            None => missing = Some(*key),
        }
    }

    // An error would hide the entries that were delivered from other streams. The next read reports it instead.
    if let Some(key) = missing.filter(|_| found.is_empty()) {
        return Err(no_group(key, group, IN_XREADGROUP));
    }

    write_reply(context, &options, &froms, &found);
    Ok(())
}

/// Fails if the reply could be too large because `keys` name a stream again, which may return all of it each time. A group
/// read cannot fail once it has delivered entries.
fn check_repeated_streams(context: &Context<'_>, keys: &[&[u8]]) -> Result<(), WireError> {
    let mut budget = context.reply_budget();
    let mut seen = BTreeSet::new();

    for key in keys.iter().filter(|key| keys.len() > 1 && !seen.insert(**key)) {
        let mut guard = context.lock(key);
        let entry = guard.peek(context.database, key, context.now_ms);
        budget.spend(entry.map_or(0, |entry| entry.kind_and_bytes().1 as usize))?;
    }
    Ok(())
}

/// Implements the internal command `dcache.xprobe`, which takes the arguments of `XREADGROUP` and changes nothing.
///
/// Replies with 1 if `XREADGROUP` would have a result. Otherwise it fails, blocks or replies with a null as that would.
pub fn probe(context: &mut Context<'_>) -> Result<(), WireError> {
    let options = ReadOptions::parse(context, true)?;
    let froms = options.froms(context)?;

    for (key, from) in options.keys.iter().zip(&froms) {
        // A read of pending entries always has a result, even if it is empty.
        if *from != From::New || options.would_deliver(context, key)? {
            context.reply.integer(1);
            return Ok(());
        }
    }

    write_reply(context, &options, &froms, &[]);
    Ok(())
}

struct Reading<'a> {
    group: &'a [u8],
    consumer: &'a [u8],
    count: usize,
    no_ack: bool,
    min_idle_ms: Option<u64>,
    now_ms: u64,
    version: Version,
}

impl Reading<'_> {
    /// Writes an entry. With `CLAIM`, adds its idle time and the number of its earlier deliveries.
    fn put(&self, reply: &mut Reply<'_>, entry: StreamEntry<'_>, idle_ms: u64, deliveries: u64) {
        if self.min_idle_ms.is_none() {
            return put_entry(reply, entry);
        }

        reply.array(4);
        put_id_and_fields(reply, entry);
        reply.integer(idle_ms as i64);
        reply.integer(deliveries as i64);
    }

    /// Claims and writes idle pending entries, longest idle first. Returns their number.
    fn claim_idle(&self, edit: &mut Edit, reply: &mut Reply<'_>) -> usize {
        let Some(min_idle_ms) = self.min_idle_ms else { return 0 };
        let Some(group) = edit.stream().group(self.group) else { return 0 };

        let pending =
            group.pending(..).map(|(id, of)| (self.now_ms.saturating_sub(of.delivered_ms), Reverse(id), of.count));
        let mut idle: BinaryHeap<_> = pending.filter(|(idle_ms, ..)| *idle_ms >= min_idle_ms).collect();

        let mut claimed = 0;
        while claimed < self.count
            && let Some((idle_ms, Reverse(id), deliveries)) = idle.pop()
        {
            let Some(entry) = edit.stream().get(id) else { continue };
            self.put(reply, entry, idle_ms, deliveries);
            edit.put_pending(self.group, id, self.consumer, self.now_ms, deliveries.saturating_add(1));
            claimed += 1;
        }
        claimed
    }

    /// Delivers claimed entries, then those that the group has not yet received. Returns the encoded reply, or `None`
    /// if there are none.
    fn give_new(&self, edit: &mut Edit) -> Option<Vec<u8>> {
        let mut ids = Vec::new();
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, self.version);
        let claimed = self.claim_idle(edit, &mut reply);

        let stream = edit.stream();
        let group = stream.group(self.group)?;
        let mut last = group.last_delivered();
        let mut read = group.entries_read();
        let (first, count) = last.next().map_or((last, 0), |next| (next, self.count - claimed));
        for entry in stream.range(first..=StreamId::MAX).take(count) {
            read = match read {
                Some(read) if last >= stream.first_id() && !stream.has_holes_from(last) => Some(read.saturating_add(1)),
                read if stream.entries_added() == 0 => read,
                _ => stream.entries_up_to(entry.id),
            };
            last = entry.id;
            ids.push(entry.id);
            self.put(&mut reply, entry, 0, 0);
        }

        if !ids.is_empty() {
            edit.put_group(self.group, last, read);
        } else if claimed == 0 {
            return None;
        }
        if !self.no_ack {
            for id in &ids {
                edit.put_pending(self.group, *id, self.consumer, self.now_ms, 1);
            }
        }
        if !self.no_ack || claimed > 0 {
            edit.put_consumer(self.group, self.consumer, self.now_ms, Some(self.now_ms));
        }

        let mut whole = Vec::with_capacity(bytes.len() + 16);
        let mut reply = Reply::new(&mut whole, self.version);
        reply.array(claimed + ids.len());
        reply.raw(&bytes);
        Some(whole)
    }

    /// Redelivers the consumer's pending entries with IDs greater than `behind`. Returns the encoded reply.
    fn give_pending(&self, edit: &mut Edit, behind: StreamId) -> Vec<u8> {
        let stream = edit.stream();
        let mut given = Vec::new();
        let mut bytes = Vec::new();
        let mut count = 0;
        let mut reply = Reply::new(&mut bytes, self.version);

        let group = stream.group(self.group).zip(behind.next());
        let pending =
            group.into_iter().flat_map(|(group, start)| group.pending_of(self.consumer, start..).take(self.count));
        for (id, pending) in pending {
            count += 1;
            match stream.get(id) {
                Some(entry) => {
                    put_entry(&mut reply, entry);
                    given.push((id, pending.count.saturating_add(1)));
                }
                None => {
                    reply.array(2);
                    reply.bulk_display(&id);
                    reply.null_array();
                }
            }
        }

        for (id, times) in given {
            edit.put_pending(self.group, id, self.consumer, self.now_ms, times);
        }

        let mut whole = Vec::with_capacity(bytes.len() + 16);
        let mut reply = Reply::new(&mut whole, self.version);
        reply.array(count);
        reply.raw(&bytes);
        whole
    }
}
