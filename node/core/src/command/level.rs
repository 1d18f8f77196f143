//! Keeps requests away from older nodes that would not understand them.
//!
//! Such a node would reject a whole batch, or one command of a transaction after the others have run. A request that
//! runs on this node is checked by its handler instead, which keeps the check off the path of `GET` and `SET`.

use super::{Command, stream, string};
use dcache_keyspace::require_redis_8;
use dcache_protocol::error::WireError;
use dcache_protocol::level::REDIS_8_COMMANDS;
use dcache_protocol::resp::parse::Args;

/// Maximum number of arguments that a node below [`REDIS_8_COMMANDS`] parses.
const OLD_ARGS_MAX: usize = 1 << 20;

/// Fails unless every node of a cluster at protocol level `level` understands the request.
#[inline]
pub(crate) fn check(level: u16, command: &Command, args: Args<'_>) -> Result<(), WireError> {
    if level >= REDIS_8_COMMANDS { Ok(()) } else { check_older(level, command, args) }
}

#[cold]
fn check_older(level: u16, command: &Command, args: Args<'_>) -> Result<(), WireError> {
    if args.len() > OLD_ARGS_MAX {
        let text =
            format!("ERR more than {OLD_ARGS_MAX} arguments need all nodes upgraded: see dcache cluster upgrade");
        return Err(WireError::Other(text));
    }
    let needs_redis_8 = match command.name {
        "set" => string::set_needs_redis_8(args),
        "xadd" | "xtrim" => stream::has_reference_option(args, command.name == "xadd"),
        "xreadgroup" => stream::read::claim_idle_time(args).is_some(),
        name => matches!(name, "msetex" | "delex" | "digest" | "increx" | "xackdel" | "xdelex"),
    };
    if needs_redis_8 { require_redis_8(level) } else { Ok(()) }
}
