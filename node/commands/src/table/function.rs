//! Command table rows for `FCALL` and the `FUNCTION` subcommands.

use super::row::{command, docs, oneof, pure_token, string_arg};
use super::scripting::{ARGS, CHANGED, READ, READ_ONLY, RUN, run};
use crate::{Arg, Categories, Command, Dispatch, Flags, Gather, Handler, InternalFlags, Routing};

const CALL: &[Arg] = &[string_arg("function"), ARGS[0], ARGS[1], ARGS[2]];
const FLAGS: Flags = Flags::NOSCRIPT;
const ALL_SHARDS: &[&str] = &["request_policy:all_shards", "response_policy:all_succeeded"];

const fn fcall(row: Command) -> Command {
    let mut row = row;
    row.internal_flags = InternalFlags::FUNCTION;
    row.docs.complexity = "Depends on the function that is executed.";
    row
}

/// Builds the command table entry for a subcommand whose change is committed to the metadata log.
const fn change(
    name: &'static str,
    arity: i16,
    flags: Flags,
    complexity: &'static str,
    summary: &'static str,
    args: &'static [Arg],
) -> Command {
    Command {
        internal_flags: InternalFlags::AUDITED,
        routing: Routing::Proposed,
        tips: ALL_SHARDS,
        docs: docs("scripting", "7.0.0", complexity, summary, args),
        ..command(
            name,
            arity,
            FLAGS.or(Flags::WRITE).or(flags),
            Categories::SCRIPTING,
            Dispatch::Node(Handler::FunctionChange),
        )
    }
}

/// Builds the command table entry for a subcommand that runs on the receiving node and does not change any library.
const fn read_only(
    name: &'static str,
    arity: i16,
    complexity: &'static str,
    summary: &'static str,
    dispatch: Dispatch,
) -> Command {
    Command {
        docs: docs("scripting", "7.0.0", complexity, summary, &[]),
        ..command(name, arity, FLAGS, Categories::SCRIPTING, dispatch)
    }
}

pub(super) const ROWS: &[Command] = &[
    fcall(run("fcall", RUN, CHANGED, "7.0.0", "Calls a library function.", CALL)),
    fcall(run("fcall_ro", READ, READ_ONLY, "7.0.0", "Calls a read-only library function.", CALL)),
    Command {
        is_container: true,
        docs: docs(
            "scripting",
            "7.0.0",
            "Depends on subcommand.",
            "Groups the subcommands that manage function libraries.",
            &[],
        ),
        ..command("function", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::FunctionHelp))
    },
    change(
        "function|delete",
        3,
        Flags::NONE,
        "O(1)",
        "Deletes a library from all nodes.",
        &[string_arg("library-name")],
    ),
    read_only(
        "function|dump",
        2,
        "O(N) where N is the number of functions",
        "Serializes all libraries for FUNCTION RESTORE.",
        Dispatch::Node(Handler::FunctionDump),
    ),
    change(
        "function|flush",
        -2,
        Flags::NONE,
        "O(N) where N is the number of functions deleted",
        "Deletes all libraries from all nodes.",
        &[oneof("flush-type", &[pure_token("async", "ASYNC"), pure_token("sync", "SYNC")]).optional()],
    ),
    Command {
        flags: Flags::LOADING.or(Flags::STALE),
        ..read_only(
            "function|help",
            2,
            "O(1)",
            "Describes the FUNCTION subcommands.",
            Dispatch::Node(Handler::FunctionHelp),
        )
    },
    Command {
        flags: FLAGS.or(Flags::ALLOW_BUSY),
        routing: Routing::Everywhere(Gather::AnyOk),
        tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
        ..read_only(
            "function|kill",
            2,
            "O(1)",
            "Stops long-running functions on all nodes, unless they have written data.",
            Dispatch::Node(Handler::FunctionKill),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        docs: docs(
            "scripting",
            "7.0.0",
            "O(N) where N is the number of functions",
            "Lists the libraries and their functions.",
            &[
                string_arg("library-name-pattern").token("LIBRARYNAME").optional(),
                pure_token("withcode", "WITHCODE").optional(),
            ],
        ),
        ..read_only("function|list", -2, "", "", Dispatch::Node(Handler::FunctionList))
    },
    change(
        "function|load",
        -3,
        Flags::DENYOOM,
        "O(1), not counting compilation",
        "Loads a function library on all nodes.",
        &[pure_token("replace", "REPLACE").optional(), string_arg("function-code")],
    ),
    change(
        "function|restore",
        -3,
        Flags::DENYOOM,
        "O(N) where N is the number of functions in the payload",
        "Loads the libraries from a FUNCTION DUMP payload on all nodes.",
        &[
            string_arg("serialized-value"),
            oneof(
                "policy",
                &[pure_token("flush", "FLUSH"), pure_token("append", "APPEND"), pure_token("replace", "REPLACE")],
            )
            .optional(),
        ],
    ),
    Command {
        flags: FLAGS.or(Flags::ALLOW_BUSY),
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        ..read_only(
            "function|stats",
            2,
            "O(1)",
            "Reports the running function and the number of libraries and functions.",
            Dispatch::Node(Handler::FunctionStats),
        )
    },
];
