//! The limits of a cluster that has a node without rounds, during a rolling upgrade from release 0.1.0.
//!
//! Such a cluster behaves as that release did. Its requests take no intents on other nodes:
//!
//! | request on keys of several nodes | behaviour |
//! |---|---|
//! | `MSET`, `DEL`, `MGET` | split by owner (`gateway/split.rs`) |
//! | `MULTI` without `WATCH` | one command after the other (`transaction/steps.rs`) |
//! | `RENAME`, `COPY`, `*STORE`, and a script's undeclared keys | separate calls (`script/unlocked.rs`) |
//! | anything else | refused |
//!
//! Every place that depends on this asks [`crate::View::has_rounds`].

use crate::command::{Command, Flags, InternalFlags, written_keys};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;

const ADVICE: &str = "keys of several nodes need all nodes upgraded: see dcache cluster upgrade";

/// Returns the error for a command that needs a round.
pub(crate) fn cross_slot() -> WireError {
    WireError::Other(format!("CROSSSLOT {ADVICE}"))
}

/// Returns the error for a transaction that needs a round.
pub(crate) fn exec_abort() -> WireError {
    WireError::Other(format!("EXECABORT Transaction discarded because of: watched {ADVICE}"))
}

/// Returns `true` if a command may run as separate calls. It must not block, must use a single database, and must either
/// write at most one key or be a rename.
pub(crate) fn may_compose(command: &'static Command, args: Args<'_>) -> bool {
    let is_of_two = command.name == "copy" && args.iter().skip(3).any(|arg| arg.eq_ignore_ascii_case(b"db"));
    let writes_few = !command.is_write()
        || command.internal_flags.has(InternalFlags::RENAMES)
        || written_keys(command, args).count() <= 1;
    !command.flags.has(Flags::BLOCKING) && !is_of_two && writes_few
}
