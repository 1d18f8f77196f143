//! Command table rows for `LEASE`, which grants one client the right to recompute a value.

use super::row::{KEY, command, docs, integer, keys};
use crate::{Categories, Command, Dispatch, Flags, Handler, Routing, lease};

pub(super) const ROWS: &[Command] = &[
    Command {
        docs: docs(
            "string",
            "0.1.0",
            "Depends on the subcommand.",
            "Groups the subcommands that decide which client recomputes a value.",
            &[],
        ),
        ..command("lease", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO", "access"])],
        tips: &["nondeterministic_output"],
        routing: Routing::Sequential,
        docs: docs(
            "string",
            "0.1.0",
            "O(1)",
            "Returns a value, its state (fresh, stale or missing), a lease token if the caller should \
                 recompute it, and the milliseconds until the value or the lease expires.",
            &[KEY, integer("milliseconds").token("WAIT").optional()],
        ),
        // The `readonly` flag is omitted so that replicas never serve this command: only the primary tracks leases.
        ..command("lease|get", -3, Flags::BLOCKING, Categories::STRING.or(Categories::READ), Dispatch::Keys(lease::get))
    },
];
