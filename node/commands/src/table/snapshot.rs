//! Command table rows for reading all keys as of one instant, which Redis does not have.

use super::row::{command, docs, integer, pattern, string_arg};
use crate::{Categories, Command, Dispatch, Flags, Gather, Handler, InternalFlags, Routing};

const ID: crate::Arg = integer("id");
const FLAGS: Flags = Flags::READONLY.or(Flags::NOSCRIPT);

pub(super) const ROWS: &[Command] = &[
    Command {
        docs: docs(
            "generic",
            "0.4.0",
            "Depends on the subcommand.",
            "Groups the subcommands that read all keys as of one instant.",
            &[],
        ),
        ..command("snapshot", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        internal_flags: InternalFlags::FREEZES.or(InternalFlags::NOT_QUEUED),
        routing: Routing::Everywhere(Gather::Concat),
        docs: docs(
            "generic",
            "0.4.0",
            "O(N) where N is the number of nodes",
            "Freezes the keys of all nodes under a random ID, and returns the nodes.",
            &[ID, integer("database").token("DB").optional(), pattern("pattern").token("MATCH").optional()],
        ),
        ..command("snapshot|begin", -3, FLAGS, Categories::KEYSPACE, Dispatch::Node(Handler::SnapshotBegin))
    },
    Command {
        internal_flags: InternalFlags::NOT_QUEUED,
        routing: Routing::Everywhere(Gather::Ok),
        docs: docs("generic", "0.4.0", "O(N) where N is the number of nodes", "Releases frozen keys.", &[ID]),
        ..command("snapshot|end", 3, FLAGS, Categories::KEYSPACE, Dispatch::Node(Handler::SnapshotEnd))
    },
    Command {
        docs: docs("generic", "0.4.0", "O(1)", "Describes the SNAPSHOT subcommands.", &[]),
        ..command(
            "snapshot|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::KEYSPACE,
            Dispatch::Node(Handler::SnapshotHelp),
        )
    },
    Command {
        internal_flags: InternalFlags::NOT_QUEUED,
        routing: Routing::Named,
        docs: docs(
            "generic",
            "0.4.0",
            "O(N) where N is the size of the chunk",
            "Returns the next chunk of one node's frozen keys, or null after the last one.",
            &[ID, string_arg("node"), integer("number")],
        ),
        ..command("snapshot|read", 5, FLAGS, Categories::KEYSPACE, Dispatch::Node(Handler::SnapshotRead))
    },
];
