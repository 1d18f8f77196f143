//! Handlers for `SNAPSHOT` on one node. `frozen.rs` in `dcache-replication` keeps the keys.
//!
//! `BEGIN` runs on every owner in one round. `gateway/snapshot.rs` takes `READ` to its node, and applies the ACL.

use super::CommandContext;
use super::server::served_keys;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_replication::frozen::{FrozenError, FrozenId, Selection};
use std::str::FromStr;

/// Handles `SNAPSHOT BEGIN id [DB database] [MATCH pattern]`. Replies with this node's ID and its number of keys.
pub fn begin(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let id = id_of(context)?;
    let selection = selection_of(context)?;

    let databases = selection.database.map_or(0..DATABASES, |database| database..database + 1);
    let keys: u64 = databases.map(|number| served_keys(context, context.view.database(number))).sum();
    context.node.replicator().freeze(id, context.view, context.now_ms, selection).map_err(wire_error)?;

    context.reply.array(1);
    context.reply.array(2);
    context.reply.bulk(context.view.me.to_string());
    context.reply.integer(keys as i64);
    Ok(())
}

/// Handles `SNAPSHOT READ id node number` for this node.
pub fn read(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let number = parsed(context.arg(4))?;

    match context.node.replicator().read_frozen(id_of(context)?, number).map_err(wire_error)? {
        Some(chunk) => context.reply.bulk(chunk),
        None => context.reply.null(),
    }
    Ok(())
}

/// Handles `SNAPSHOT END id`.
pub fn end(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    context.node.replicator().end_frozen(id_of(context)?);
    context.reply.ok();
    Ok(())
}

/// Handles `SNAPSHOT HELP`.
pub fn help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    const LINES: [&str; 9] = [
        "SNAPSHOT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        "BEGIN <id> [DB <database>] [MATCH <pattern>]",
        "    Freeze the keys of all nodes under a random ID, and return the nodes.",
        "READ <id> <node> <number>",
        "    Return the next chunk of a node's keys, counting from 0, or null after the last one.",
        "END <id>",
        "    Release the keys before they have all been read.",
        "HELP",
        "    Print this help.",
    ];

    context.reply.array(LINES.len());
    for line in LINES {
        context.reply.simple(line);
    }
    Ok(())
}

fn id_of(context: &CommandContext<'_>) -> Result<FrozenId, WireError> {
    parsed(context.arg(2)).map(FrozenId::Client)
}

fn selection_of(context: &CommandContext<'_>) -> Result<Selection, WireError> {
    let mut selection = Selection::default();
    let mut args = context.args.iter().skip(3);

    while let Some(option) = args.next() {
        let value = args.next().ok_or(WireError::Syntax)?;
        if option.eq_ignore_ascii_case(b"match") {
            selection.pattern = Some(value.to_vec());
        } else if option.eq_ignore_ascii_case(b"db") {
            let database = Some(parsed(value)?).filter(|database| *database < DATABASES);
            selection.database = Some(database.ok_or_else(|| WireError::Other("ERR DB index is out of range".into()))?);
        } else {
            return Err(WireError::Syntax);
        }
    }
    Ok(selection)
}

fn parsed<T: FromStr>(arg: &[u8]) -> Result<T, WireError> {
    str::from_utf8(arg).ok().and_then(|text| text.parse().ok()).ok_or(WireError::NotInteger)
}

fn wire_error(error: FrozenError) -> WireError {
    WireError::Other(format!("ERR {error}"))
}
