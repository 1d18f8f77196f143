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

use crate::events::{EventClass, HELD_MAX};
use crate::number::parse_integer;
use crate::{Context, dump, key, list, set, sorted_set};
use dcache_protocol::error::WireError;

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

/// A value that takes more than this fraction of a node's memory leaves the node only if it needs no eviction.
const TRANSFER_SHARE: u64 = 16;

/// Number of copies of a value that a node can hold during a transfer: the new value, the undo data, and the payload in a
/// request and in the replication log.
const TRANSFER_COPIES: u64 = 4;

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
    run_wrapped(context, false)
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

    let is_rename = events.iter().any(|(name, _)| *name == "rename_to");
    context.is_quiet = true;
    run_wrapped(context, is_rename)?;
    context.is_quiet = false;

    for (name, class) in events {
        context.notify(class, name, key);
    }
    Ok(())
}

/// Fails if the transfer of a value to another node would evict many other keys. Nodes are about equally full, so this
/// node's free memory stands for that of the others.
fn check_transfer(context: &Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let bytes = context.lock(key).peek(context.database, key, context.now_ms).map_or(0, |entry| entry.charged_bytes());

    let engine = &context.keyspace.engine;
    if bytes <= engine.limit_bytes() / TRANSFER_SHARE || bytes * TRANSFER_COPIES <= engine.free_bytes() {
        return Ok(());
    }

    Err(WireError::Other(format!(
        "OOM a value of {} MiB does not fit while it is copied to another node, and nothing was changed: give the keys \
                 the same hash tag, so that they are on one node",
        bytes.div_ceil(1 << 20)
    )))
}

fn event_named(name: &[u8]) -> Option<(&'static str, EventClass)> {
    EVENTS.into_iter().find(|(known, _)| known.as_bytes() == name)
}

/// Runs the request that starts at the second argument. `is_rename` means that it writes the target of a rename.
fn run_wrapped(context: &mut Context<'_>, is_rename: bool) -> Result<(), WireError> {
    context.args = context.args.from(2);
    // A stale value must not be written to another key as a fresh one.
    context.only_reads = false;

    match context.arg(0) {
        b"DUMP" => check_transfer(context).and_then(|()| dump::dump(context)),
        b"EXISTS" => key::exists(context),
        b"PEXPIRETIME" => key::pexpiretime(context),
        b"LINDEX" => list::lindex(context),
        b"SCARD" => set::scard(context),
        b"SISMEMBER" => set::sismember(context),
        b"SAMPLE" => dump::sample::sample(context),
        b"ZRANGE" => sorted_set::zrange(context),
        b"RESTORE" if is_rename => dump::restore_renamed(context),
        b"RESTORE" => dump::restore(context),
        b"DEL" => key::del(context),
        _ => Err(WireError::Syntax),
    }
}
