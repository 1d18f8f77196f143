//! Rows of LEASE, which hands out the right to make a value anew.

use super::row::{KEY, command, docs, integer, keys};
use crate::command::{Categories, Command, Flags, Gateway, Run, lease};
use crate::handlers::docs as about;

pub(super) const ROWS: &[Command] = &[
    Command {
        docs: docs(
            "string",
            "0.1.0",
            "Depends on the subcommand.",
            "Holds the commands about who makes a value anew.",
            &[],
        ),
        ..command("lease", -2, Flags::NONE, Categories::NONE, Run::Node(about::container))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO", "access"])],
        tips: &["nondeterministic_output"],
        gateway: Gateway::InTurn,
        docs: docs(
            "string",
            "0.1.0",
            "O(1)",
            "Answers a value, whether it is fresh, stale or missing, a token for whoever is to make it anew, and for how long that holds.",
            &[KEY, integer("milliseconds").token("WAIT").optional()],
        ),
        // Not marked as a read: no copy may answer, since leases are with the primary.
        ..command("lease|get", -3, Flags::BLOCKING, Categories::STRING.or(Categories::READ), Run::Keys(lease::get))
    },
];
