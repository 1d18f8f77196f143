//! Command table rows for transactions.

use super::row::{command, docs, key_arg, keys};
use crate::{Categories, Command, Dispatch, Flags, Handler, InternalFlags, Routing};

const FLAGS: Flags = Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE).or(Flags::FAST).or(Flags::ALLOW_BUSY);

pub(super) const ROWS: &[Command] = &[
    Command {
        internal_flags: InternalFlags::NEVER_QUEUED.or(InternalFlags::TRANSACTION),
        docs: docs(
            "transactions",
            "1.2.0",
            "O(1)",
            "Begins a transaction: subsequent commands are queued until EXEC.",
            &[],
        ),
        ..command("multi", 1, FLAGS, Categories::TRANSACTION, Dispatch::Node(Handler::Multi))
    },
    Command {
        internal_flags: InternalFlags::EXEC.or(InternalFlags::NEVER_QUEUED),
        routing: Routing::Broadcast,
        docs: docs(
            "transactions",
            "1.2.0",
            "Depends on the queued commands.",
            "Runs the queued commands atomically.",
            &[],
        ),
        ..command(
            "exec",
            1,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::TRANSACTION,
            Dispatch::Node(Handler::Exec),
        )
    },
    Command {
        internal_flags: InternalFlags::NEVER_QUEUED.or(InternalFlags::TRANSACTION),
        docs: docs(
            "transactions",
            "2.0.0",
            "O(N) where N is the number of queued commands",
            "Cancels the transaction and drops its queued commands.",
            &[],
        ),
        ..command("discard", 1, FLAGS, Categories::TRANSACTION, Dispatch::Node(Handler::Discard))
    },
    Command {
        internal_flags: InternalFlags::NEVER_QUEUED,
        keys: &[keys(1, -1, 1, &["RO"])],
        routing: Routing::Broadcast,
        docs: docs(
            "transactions",
            "2.2.0",
            "O(1) for each key",
            "Aborts the next transaction if any of the keys changes before EXEC.",
            &[key_arg("key").at(0).multiple()],
        ),
        ..command("watch", -2, FLAGS, Categories::TRANSACTION, Dispatch::Node(Handler::Watch))
    },
    Command {
        internal_flags: InternalFlags::TRANSACTION,
        docs: docs("transactions", "2.2.0", "O(1)", "Stops watching all keys.", &[]),
        ..command("unwatch", 1, FLAGS, Categories::TRANSACTION, Dispatch::Node(Handler::Unwatch))
    },
];
