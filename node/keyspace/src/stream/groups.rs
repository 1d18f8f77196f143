//! Consumer group commands: `XGROUP`, `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.
//!
//! `XREADGROUP` is in `read`.

use super::read::PENDING_OVERHEAD;
use super::{is_evicted, parse_bound, parse_count, parse_end, parse_id, parse_start, put_all, put_entry};
use crate::collection::{EventNames, error, is, when};
use crate::help;
use crate::number::parse_integer;
use crate::{Context, text, unknown_subcommand_or_arity};
use dcache_engine::{Edit, Group, Guard, Kind, PendingEntry, StreamId};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::{Reply, Version};
use std::ops::RangeInclusive;

/// Bytes reserved for a new group or consumer, including the first nodes of its trees.
const GROUP_OVERHEAD: usize = 4096;

/// Maximum number of bytes of a name that are quoted in an error.
const SHOWN: usize = 1024;

/// `XAUTOCLAIM` examines at most this multiple of `COUNT` pending entries.
const ATTEMPTS_PER_CLAIM: usize = 10;

/// Returns the `NOGROUP` error for a missing key or group, with `where_` appended.
pub(super) fn no_group(key: &[u8], group: &[u8], where_: &str) -> WireError {
    let key = text(key, SHOWN);
    let group = text(group, SHOWN);
    WireError::Other(format!("NOGROUP No such key '{key}' or consumer group '{group}'{where_}"))
}

pub(super) fn no_group_of(key: &[u8], group: &[u8]) -> WireError {
    let key = text(key, SHOWN);
    let group = text(group, SHOWN);
    WireError::Other(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// Returns the error of `XGROUP` for a missing key.
fn no_stream() -> WireError {
    error(
        "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option \
         to create an empty stream automatically.",
    )
}

/// Parses the `ENTRIESREAD` argument. Returns `None` for -1, which means unknown.
fn parse_read(text: &[u8]) -> Result<Option<u64>, WireError> {
    match parse_integer(text).ok_or(WireError::NotInteger)? {
        -1 => Ok(None),
        read => {
            let read = u64::try_from(read);
            read.map(Some).map_err(|_| error("value for ENTRIESREAD must be positive or -1"))
        }
    }
}

/// Parses the `MKSTREAM` and `ENTRIESREAD` options. `MKSTREAM` is accepted only if `may_make` is set.
fn group_options(context: &Context<'_>, may_make: bool) -> Result<(bool, Option<u64>), WireError> {
    let mut makes = false;
    let mut read = None;
    let mut args = context.args.iter().skip(5);
    let misfit = || unknown_subcommand_or_arity("XGROUP", context.arg(1));
    while let Some(arg) = args.next() {
        if may_make && is(arg, "mkstream") {
            makes = true;
        } else if is(arg, "entriesread") {
            read = parse_read(args.next().ok_or_else(misfit)?)?;
        } else {
            return Err(misfit());
        }
    }
    Ok((makes, read))
}

impl Context<'_> {
    /// Applies `change` to the stream of an `XGROUP` request. Fails if the key is missing, or if `needs_group` is set
    /// and the group is missing.
    fn change_group<R>(
        &self,
        needs_group: bool,
        reserve: usize,
        events: impl FnOnce(&R) -> EventNames,
        change: impl FnOnce(&mut Edit, &[u8]) -> Result<R, WireError>,
    ) -> Result<R, WireError> {
        let key = self.arg(2);
        let group = self.arg(3);

        let mut guard = if reserve > 0 {
            self.lock_for(key, Kind::Stream, self.namespace_of(key), reserve)?
        } else {
            self.lock(key)
        };
        let stream = self.stream_unread(&mut guard, key)?.ok_or_else(no_stream)?;
        if needs_group && stream.group(group).is_none() {
            return Err(no_group_of(key, group));
        }

        self.edit_in(&mut guard, key, Kind::Stream, reserve, events, |edit| {
            if is_evicted(edit) {
                return Err(no_stream());
            }
            change(edit, group)
        })
    }
}

/// Implements `XGROUP CREATE key group id|$ [MKSTREAM] [ENTRIESREAD count]`.
pub fn xgroup_create(context: &mut Context<'_>) -> Result<(), WireError> {
    let (makes, read) = group_options(context, true)?;
    let text = context.arg(4);

    let events = |()| &["xgroup-create"][..];
    let change = |edit: &mut Edit, group: &[u8]| {
        let id = if text == b"$" { edit.stream().last_id() } else { parse_id(text, 0)? };
        if edit.stream().group(group).is_some() {
            return Err(WireError::Other("BUSYGROUP Consumer Group name already exists".into()));
        }
        edit.put_group(group, id, read);
        Ok(())
    };
    if makes {
        context.edit(
            context.arg(2),
            Kind::Stream,
            GROUP_OVERHEAD,
            |()| events(()),
            |edit| change(edit, context.arg(3)),
        )?;
    } else {
        context.change_group(false, GROUP_OVERHEAD, |()| events(()), change)?;
    }

    context.reply.ok();
    Ok(())
}

/// Implements `XGROUP SETID key group id|$ [ENTRIESREAD count]`.
pub fn xgroup_setid(context: &mut Context<'_>) -> Result<(), WireError> {
    let (_, read) = group_options(context, false)?;
    let text = context.arg(4);
    context.change_group(
        true,
        0,
        |()| &["xgroup-setid"],
        |edit, group| {
            let id = if text == b"$" { edit.stream().last_id() } else { parse_bound(text, 0)? };
            edit.put_group(group, id, read);
            Ok(())
        },
    )?;

    context.reply.ok();
    Ok(())
}

/// Implements `XGROUP DESTROY key group`.
pub fn xgroup_destroy(context: &mut Context<'_>) -> Result<(), WireError> {
    let events = |is_gone: &bool| when(*is_gone, &["xgroup-destroy"]);
    let is_gone = context.change_group(false, 0, events, |edit, group| Ok(edit.remove_group(group)))?;
    context.reply.integer(i64::from(is_gone));
    Ok(())
}

/// Implements `XGROUP CREATECONSUMER key group consumer`.
pub fn xgroup_createconsumer(context: &mut Context<'_>) -> Result<(), WireError> {
    let name = context.arg(4);
    let now_ms = context.now_ms;

    let events = |is_new: &bool| when(*is_new, &["xgroup-createconsumer"]);
    let is_new = context.change_group(true, GROUP_OVERHEAD, events, |edit, group| {
        let is_new = edit.stream().group(group).is_some_and(|group| group.consumer(name).is_none());
        if is_new {
            edit.put_consumer(group, name, now_ms, None);
        }
        Ok(is_new)
    })?;

    context.reply.integer(i64::from(is_new));
    Ok(())
}

/// Implements `XGROUP DELCONSUMER key group consumer`.
pub fn xgroup_delconsumer(context: &mut Context<'_>) -> Result<(), WireError> {
    let name = context.arg(4);
    let events = |pending: &Option<usize>| when(pending.is_some(), &["xgroup-delconsumer"]);
    let pending = context.change_group(true, 0, events, |edit, group| Ok(edit.remove_consumer(group, name)))?;
    context.reply.integer(pending.unwrap_or(0) as i64);
    Ok(())
}

/// Implements `XGROUP HELP`.
pub fn xgroup_help(context: &mut Context<'_>) -> Result<(), WireError> {
    const HELP: [&str; 17] = [
        "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "CREATE <key> <groupname> <id|$> [option]",
        "    Create a new consumer group. Options are:",
        "    * MKSTREAM",
        "      Create the empty stream if it does not exist.",
        "    * ENTRIESREAD entries_read",
        "      Set the group's entries_read counter (internal use).",
        "CREATECONSUMER <key> <groupname> <consumer>",
        "    Create a new consumer in the specified group.",
        "DELCONSUMER <key> <groupname> <consumer>",
        "    Remove the specified consumer.",
        "DESTROY <key> <groupname>",
        "    Remove the specified group.",
        "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
        "    Set the current group ID and entries_read counter.",
        "HELP",
        "    Print this help.",
    ];
    help::lines(&mut context.reply, &HELP);
    Ok(())
}

/// Implements `XACK key group id [id ...]`.
pub fn xack(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let group = context.arg(2);
    let args = context.args;

    let mut guard = context.lock(key);
    let stream = context.stream_unread(&mut guard, key)?;
    if stream.is_none_or(|stream| stream.group(group).is_none()) {
        context.reply.integer(0);
        return Ok(());
    }

    let ids = args.iter().skip(3).map(|text| parse_id(text, 0)).collect::<Result<Vec<StreamId>, _>>()?;
    let acknowledged = context.edit_in(
        &mut guard,
        key,
        Kind::Stream,
        0,
        |_| &[],
        |edit| Ok(ids.iter().filter(|id| edit.remove_pending(group, **id)).count()),
    )?;

    context.reply.integer(acknowledged as i64);
    Ok(())
}

/// The filter arguments of the extended form of `XPENDING`.
struct PendingFilter<'a> {
    idle_ms: u64,
    ids: RangeInclusive<StreamId>,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> PendingFilter<'a> {
    fn parse(context: &Context<'a>) -> Result<Option<PendingFilter<'a>>, WireError> {
        let count = context.args.len();
        if count == 3 {
            return Ok(None);
        }
        if !(6..=9).contains(&count) {
            return Err(WireError::Syntax);
        }

        let mut at = 3;
        let mut idle_ms = 0;
        if is(context.arg(3), "idle") {
            idle_ms = parse_integer(context.arg(4)).ok_or(WireError::NotInteger)?;
            if count < 8 {
                return Err(WireError::Syntax);
            }
            at += 2;
        }

        let shown = parse_count(context.arg(at + 2))?;
        let ids = parse_start(context.arg(at))?..=parse_end(context.arg(at + 1))?;
        let consumer = context.args.get(at + 3);
        Ok(Some(PendingFilter { idle_ms: u64::try_from(idle_ms).unwrap_or(0), ids, count: shown, consumer }))
    }
}

/// Implements `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`.
pub fn xpending(context: &mut Context<'_>) -> Result<(), WireError> {
    let shown = PendingFilter::parse(context)?;
    let key = context.arg(1);
    let name = context.arg(2);
    let now_ms = context.now_ms;

    let mut guard = context.lock(key);
    let stream = context.stream(&mut guard, key)?;
    let group = stream.and_then(|stream| stream.group(name)).ok_or_else(|| no_group(key, name, ""))?;

    match shown {
        None => put_summary(&mut context.reply, group),
        Some(shown) if shown.ids.is_empty() => context.reply.array(0),
        Some(shown) => put_all(&mut context.reply, |reply| {
            let is_shown = |(_, of): &(StreamId, &PendingEntry)| {
                shown.idle_ms == 0 || now_ms.saturating_sub(of.delivered_ms) >= shown.idle_ms
            };
            let mut put = |(id, of): (StreamId, &PendingEntry)| put_pending(reply, id, of, now_ms);
            match shown.consumer {
                Some(name) => {
                    group.pending_of(name, shown.ids).filter(is_shown).take(shown.count).map(&mut put).count()
                }
                None => group.pending(shown.ids).filter(is_shown).take(shown.count).map(&mut put).count(),
            }
        }),
    }
    Ok(())
}

fn put_pending(reply: &mut Reply<'_>, id: StreamId, pending: &PendingEntry, now_ms: u64) {
    reply.array(4);
    reply.bulk_display(&id);
    reply.bulk(&pending.consumer[..]);
    reply.integer(now_ms.saturating_sub(pending.delivered_ms) as i64);
    reply.integer(pending.count as i64);
}

fn put_summary(reply: &mut Reply<'_>, group: &Group) {
    reply.array(4);
    reply.integer(group.pending_len() as i64);

    let ends = group.pending(..).next().zip(group.pending(..).next_back());
    let Some(((first, _), (last, _))) = ends else {
        reply.null();
        reply.null();
        reply.null_array();
        return;
    };

    reply.bulk_display(&first);
    reply.bulk_display(&last);
    put_all(reply, |reply| {
        let busy = group.consumers().filter(|(_, consumer)| consumer.pending_len() > 0);
        busy.map(|(name, consumer)| {
            reply.array(2);
            reply.bulk(name);
            reply.bulk_display(&consumer.pending_len());
        })
        .count()
    });
}

/// The parameters of an `XCLAIM` or `XAUTOCLAIM`, which transfers pending entries to `consumer`.
struct Claim<'a> {
    group: &'a [u8],
    consumer: &'a [u8],
    min_idle_ms: u64,
    delivered_ms: u64,
    retry_count: Option<u64>,
    forces: bool,
    only_ids: bool,
    now_ms: u64,
    version: Version,
}

impl<'a> Claim<'a> {
    /// Creates a claim with default options from a request of the form `command key group consumer …`.
    fn new(context: &Context<'a>, min_idle_ms: u64) -> Claim<'a> {
        Claim {
            group: context.arg(2),
            consumer: context.arg(3),
            min_idle_ms,
            delivered_ms: context.now_ms,
            retry_count: None,
            forces: false,
            only_ids: false,
            now_ms: context.now_ms,
            version: context.reply.version(),
        }
    }
}

/// The outcome of trying to claim one entry.
enum Claimed {
    Taken,
    /// The entry was pending but has been deleted from the stream.
    Gone,
    Left,
}

impl Claim<'_> {
    fn begin(&self, edit: &mut Edit) -> bool {
        let is_new = edit.stream().group(self.group).is_some_and(|group| group.consumer(self.consumer).is_none());
        if is_new {
            edit.put_consumer(self.group, self.consumer, self.now_ms, None);
        }
        edit.note_consumer(self.group, self.consumer, self.now_ms);
        is_new
    }

    fn take(&self, edit: &mut Edit, id: StreamId, reply: &mut Reply<'_>) -> Claimed {
        let stream = edit.stream();
        let pending = stream.group(self.group).and_then(|group| group.pending_at(id));
        let Some(entry) = stream.get(id) else {
            let was_pending = pending.is_some();
            edit.remove_pending(self.group, id);
            return if was_pending { Claimed::Gone } else { Claimed::Left };
        };

        let count = match pending {
            Some(pending) if self.now_ms.saturating_sub(pending.delivered_ms) < self.min_idle_ms => {
                return Claimed::Left;
            }
            Some(pending) => pending.count,
            None if self.forces => 1,
            None => return Claimed::Left,
        };
        let count = self.retry_count.unwrap_or(count.saturating_add(u64::from(!self.only_ids)));

        if self.only_ids {
            reply.bulk_display(&id);
        } else {
            put_entry(reply, entry);
        }

        edit.put_pending(self.group, id, self.consumer, self.delivered_ms, count);
        Claimed::Taken
    }

    fn end(&self, edit: &mut Edit, taken: usize) {
        if taken > 0 {
            edit.put_consumer(self.group, self.consumer, self.now_ms, Some(self.now_ms));
        }
    }
}

fn min_idle(text: &[u8], command: &str) -> Result<u64, WireError> {
    let invalid = || error(format!("Invalid min-idle-time argument for {command}"));
    Ok(u64::try_from(parse_integer(text).ok_or_else(invalid)?).unwrap_or(0))
}

/// Returns the number of bytes to reserve for a new consumer and `count` new pending entries.
fn claim_bytes(count: usize, consumer: &[u8]) -> usize {
    GROUP_OVERHEAD + count * (PENDING_OVERHEAD + consumer.len())
}

/// Locks the stream at `key`. Fails with `NOGROUP` if the stream or `group` does not exist.
fn lock_of_group<'a>(context: &Context<'a>, key: &[u8], group: &[u8]) -> Result<Guard<'a>, WireError> {
    let mut guard = context.lock_for(key, Kind::Stream, context.namespace_of(key), GROUP_OVERHEAD)?;
    let stream = context.stream_unread(&mut guard, key)?;
    stream.and_then(|stream| stream.group(group)).ok_or_else(|| no_group(key, group, ""))?;
    Ok(guard)
}

/// Implements `XCLAIM key group consumer min-idle-time id [id ...] [option ...]`.
pub fn xclaim(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let group = context.arg(2);
    let consumer = context.arg(3);
    let now_ms = context.now_ms;
    let mut guard = lock_of_group(context, key, group)?;

    let min_idle_ms = min_idle(context.arg(4), "XCLAIM")?;
    let mut args = context.args.iter().skip(5).peekable();
    let mut ids = Vec::new();
    while let Some(id) = args.peek().and_then(|text| StreamId::parse(text, 0)) {
        ids.push(id);
        args.next();
    }

    let mut claim = Claim::new(context, min_idle_ms);
    let mut last_id = StreamId::MIN;
    while let Some(arg) = args.next() {
        let number = |text: &[u8], option: &str| {
            parse_integer(text).ok_or_else(|| error(format!("Invalid {option} option argument for XCLAIM")))
        };
        // A delivery time that is negative or in the future is replaced with the current time.
        let latest_ms = if context.keyspace.is_clock_frozen { u64::MAX } else { now_ms };
        let moment = |at: Option<i64>| at.and_then(|at| u64::try_from(at).ok()).filter(|at| *at <= latest_ms);

        if is(arg, "force") {
            claim.forces = true;
        } else if is(arg, "justid") {
            claim.only_ids = true;
        } else if is(arg, "idle") && args.peek().is_some() {
            let idle = number(args.next().unwrap_or_default(), "IDLE")?;
            claim.delivered_ms = moment((now_ms as i64).checked_sub(idle)).unwrap_or(now_ms);
        } else if is(arg, "time") && args.peek().is_some() {
            let time = number(args.next().unwrap_or_default(), "TIME")?;
            claim.delivered_ms = moment(time.checked_add(context.keyspace.unix.epoch_ms())).unwrap_or(now_ms);
        } else if is(arg, "retrycount") && args.peek().is_some() {
            let count = number(args.next().unwrap_or_default(), "RETRYCOUNT")?;
            claim.retry_count = u64::try_from(count).ok();
        } else if is(arg, "lastid") && args.peek().is_some() {
            last_id = parse_id(args.next().unwrap_or_default(), 0)?;
        } else {
            return Err(error(format!("Unrecognized XCLAIM option '{}'", text(arg, SHOWN))));
        }
    }

    if !claim.only_ids {
        check_repeated_ids(context, &mut guard, &ids)?;
    }

    let reserve = claim_bytes(if claim.forces { ids.len() } else { 0 }, consumer);
    let mut bytes = Vec::new();
    let events = |(is_new, _): &(bool, usize)| when(*is_new, &["xgroup-createconsumer"]);
    let (_, taken) = context.edit_in(&mut guard, key, Kind::Stream, reserve, events, |edit| {
        if is_evicted(edit) {
            return Err(no_group(key, group, ""));
        }

        let read = edit.stream().group(group).map(|of| (of.last_delivered(), of.entries_read()));
        if let Some((_, read)) = read.filter(|(last, _)| last_id > *last) {
            edit.put_group(group, last_id, read);
        }

        let is_new = claim.begin(edit);
        let mut reply = Reply::new(&mut bytes, claim.version);
        let taken = ids.iter().filter(|id| matches!(claim.take(edit, **id, &mut reply), Claimed::Taken)).count();
        claim.end(edit, taken);
        Ok((is_new, taken))
    })?;

    context.reply.array(taken);
    context.reply.raw(&bytes);
    Ok(())
}

/// Fails if the reply to `XCLAIM` could be too large because `ids` name an entry again.
fn check_repeated_ids(context: &Context<'_>, guard: &mut Guard<'_>, ids: &[StreamId]) -> Result<(), WireError> {
    let entry = guard.peek(context.database, context.arg(1), context.now_ms);
    let Some(stream) = entry.as_ref().and_then(|entry| entry.value().as_stream()) else { return Ok(()) };

    let mut budget = context.reply_budget();
    let mut seen = std::collections::BTreeSet::new();
    let mut encoded = Vec::new();
    for entry in ids.iter().filter(|id| !seen.insert(**id)).filter_map(|id| stream.get(*id)) {
        encoded.clear();
        put_entry(&mut Reply::new(&mut encoded, context.reply.version()), entry);
        budget.spend(encoded.len())?;
    }
    Ok(())
}

/// Implements `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`.
pub fn xautoclaim(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let group = context.arg(2);
    let consumer = context.arg(3);
    let min_idle_ms = min_idle(context.arg(4), "XAUTOCLAIM")?;
    let start = parse_start(context.arg(5))?;

    let mut count = 100;
    let mut only_ids = false;
    let mut args = context.args.iter().skip(6);
    while let Some(arg) = args.next() {
        if is(arg, "count") && args.len() > 0 {
            let requested =
                args.next().and_then(parse_integer).filter(|requested| (1..=i64::MAX / 16).contains(requested));
            count = requested
                .and_then(|requested| usize::try_from(requested).ok())
                .ok_or_else(|| error("COUNT must be > 0"))?;
        } else if is(arg, "justid") {
            only_ids = true;
        } else {
            return Err(WireError::Syntax);
        }
    }

    let mut guard = lock_of_group(context, key, group)?;
    let claim = Claim { only_ids, ..Claim::new(context, min_idle_ms) };

    let mut bytes = Vec::new();
    let mut taken = 0;
    let mut gone = Vec::new();
    let mut next = StreamId::MIN;
    let reserve = claim_bytes(0, consumer);
    context.edit_in(
        &mut guard,
        key,
        Kind::Stream,
        reserve,
        |is_new| when(*is_new, &["xgroup-createconsumer"]),
        |edit| {
            if is_evicted(edit) {
                return Err(no_group(key, group, ""));
            }

            let is_new = claim.begin(edit);
            let mut reply = Reply::new(&mut bytes, claim.version);

            let pending_from = |edit: &Edit, id: Option<StreamId>| {
                let pending = edit.stream().group(group)?.pending(id?..).next();
                pending.map(|(id, _)| id)
            };
            let mut at = pending_from(edit, Some(start));
            let mut attempts = count.saturating_mul(ATTEMPTS_PER_CLAIM);
            while let Some(id) = at.filter(|_| attempts > 0 && taken + gone.len() < count) {
                match claim.take(edit, id, &mut reply) {
                    Claimed::Taken => taken += 1,
                    Claimed::Gone => gone.push(id),
                    Claimed::Left => {}
                }
                at = pending_from(edit, id.next());
                attempts -= 1;
            }

            next = at.unwrap_or(StreamId::MIN);
            claim.end(edit, taken);
            Ok(is_new)
        },
    )?;

    context.reply.array(3);
    context.reply.bulk_display(&next);
    context.reply.array(taken);
    context.reply.raw(&bytes);
    context.reply.array(gone.len());
    for id in &gone {
        context.reply.bulk_display(id);
    }
    Ok(())
}
