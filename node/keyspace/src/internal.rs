//! Internal commands, which carry out one node's part of a command whose keys are on several nodes.
//!
//! Such a command runs as a sequence of simpler requests. Wrapping them in these commands hides that from subscribers,
//! `WATCH`, tracking clients and the stats, which see the events and reads of the original command instead:
//!
//! ```text
//! RENAME a b    dcache.peek 0 DUMP a ─► dcache.put "new rename_to" RESTORE b … ─► dcache.remove rename_from DEL a
//! ```
//!
//! Only nodes send these commands. Their names and arguments are part of the peer protocol.

use crate::dump::Purpose;
use crate::events::{EventClass, HELD_MAX};
use crate::number::parse_integer;
use crate::{Context, dump, key, list, set, sorted_set, transfer};
use dcache_protocol::error::WireError;
use dcache_protocol::size::format_size;

/// The name of [`peek`].
pub const PEEK: &str = "dcache.peek";

/// The name of [`miss`].
pub const MISS: &str = "dcache.miss";

/// The name of [`write()`] for a request that may allocate memory.
pub const PUT: &str = "dcache.put";

/// The name of [`write()`] for a deletion.
pub const REMOVE: &str = "dcache.remove";

/// The name of [`crate::stream::read::probe`].
pub const XPROBE: &str = "dcache.xprobe";

/// The whole values that one command fetches may take 1/8 of a node's memory limit, clamped to `FETCHED_BYTES`.
const FETCHED_SHARE: u64 = 8;
const FETCHED_BYTES: std::ops::RangeInclusive<u64> = (16 << 20)..=(256 << 20);

/// The events that [`write()`] can emit.
const EVENTS: [(&str, EventClass); 17] = [
    ("new", EventClass::NEW),
    ("del", EventClass::GENERIC),
    ("rename_from", EventClass::GENERIC),
    ("rename_to", EventClass::GENERIC),
    ("copy_to", EventClass::GENERIC),
    ("set", EventClass::STRING),
    ("pfadd", EventClass::STRING),
    ("sortstore", EventClass::LIST),
    ("sunionstore", EventClass::SET),
    ("sinterstore", EventClass::SET),
    ("sdiffstore", EventClass::SET),
    ("zunionstore", EventClass::SORTED_SET),
    ("zinterstore", EventClass::SORTED_SET),
    ("zdiffstore", EventClass::SORTED_SET),
    ("zrangestore", EventClass::SORTED_SET),
    ("geosearchstore", EventClass::SORTED_SET),
    ("georadiusstore", EventClass::SORTED_SET),
];

/// Implements `dcache.peek counts-hit command key [arg ...]`.
///
/// Runs a read that never counts a miss. If `counts-hit` is 1 and the key exists, it counts a hit and an access.
pub fn peek(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(3);
    let counts_hit = context.arg(1) == b"1";
    let is_hit = counts_hit && context.value_unread(&mut context.lock(key), key).is_some();

    context.is_quiet = !is_hit;
    run_wrapped(context, Purpose::Store)
}

/// Implements `dcache.miss key count`, which reports `count` reads of a missing key.
pub fn miss(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let count = parse_integer(context.arg(2)).and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count <= HELD_MAX).ok_or(WireError::NotInteger)?;

    // The original command did not see a stale value either.
    context.only_reads = false;
    for _ in 0..count {
        context.value(&mut context.lock(key), key);
    }

    context.reply.ok();
    Ok(())
}

/// Implements `dcache.put events command key [arg ...]` and `dcache.remove`.
///
/// Runs a write. If it succeeds, emits the space-separated `events` in place of its own.
pub fn write(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(3);
    let names = context.arg(1).split(|byte| *byte == b' ');
    let events: Option<Vec<_>> = names.map(event_named).collect();
    let events = events.ok_or(WireError::Syntax)?;

    let purpose = match events.last() {
        Some(("rename_to", _)) => Purpose::Rename,
        Some(("copy_to", _)) => Purpose::Copy,
        _ => Purpose::Store,
    };

    context.is_quiet = true;
    run_wrapped(context, purpose)?;
    context.is_quiet = false;

    for (name, class) in events {
        context.notify(class, name, key);
    }
    Ok(())
}

/// Returns the maximum size of the whole values that one command fetches, on nodes with `memory_bytes`.
pub fn fetched_bytes_max(memory_bytes: u64) -> u64 {
    (memory_bytes / FETCHED_SHARE).clamp(*FETCHED_BYTES.start(), *FETCHED_BYTES.end())
}

/// Runs `DUMP`, unless the value is too large to be fetched whole.
fn dump_whole(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let size = context.lock(key).peek(context.database, key, context.now_ms).map(|entry| entry.kind_and_bytes().1);

    let bytes_max = fetched_bytes_max(context.keyspace.engine.limit_bytes());
    if size.is_none_or(|bytes| bytes <= bytes_max) {
        return dump::dump(context);
    }

    Err(WireError::Other(format!(
        "OOM the command would have to fetch a value of more than {} whole from another node, and has changed nothing. \
         Use one hash tag or a pinned namespace",
        format_size(bytes_max)
    )))
}

fn event_named(name: &[u8]) -> Option<(&'static str, EventClass)> {
    EVENTS.into_iter().find(|(known, _)| known.as_bytes() == name)
}

/// Runs the request that starts at the second argument.
fn run_wrapped(context: &mut Context<'_>, purpose: Purpose) -> Result<(), WireError> {
    context.args = context.args.from(2);
    // A stale value must not be written to another key as a fresh one.
    context.only_reads = false;

    match context.arg(0) {
        b"DUMP" => dump_whole(context),
        b"START" => transfer::start(context),
        b"PART" => transfer::part(context),
        b"EXISTS" => key::exists(context),
        b"PEXPIRETIME" => key::pexpiretime(context),
        b"LINDEX" => list::lindex(context),
        b"SCARD" => set::scard(context),
        b"SISMEMBER" => set::sismember(context),
        b"SAMPLE" => dump::sample::sample(context),
        b"ZRANGE" => sorted_set::zrange(context),
        b"RESTORE" => dump::restore_value(context, purpose),
        b"DEL" => key::del(context),
        _ => Err(WireError::Syntax),
    }
}
