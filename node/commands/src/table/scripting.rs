//! Command table rows for Lua scripting: the `EVAL` family and `SCRIPT`. The handlers are in `handlers/scripting.rs`.

use super::row::{command, counted_keys, docs, integer, key_arg, oneof, pure_token, string_arg};
use crate::{Arg, Categories, Command, Dispatch, Flags, Gather, Handler, InternalFlags, KeySpec, Routing};

pub(super) const RUN: Flags =
    Flags::NOSCRIPT.or(Flags::STALE).or(Flags::SKIP_MONITOR).or(Flags::NO_MANDATORY_KEYS).or(Flags::MOVABLE_KEYS);
pub(super) const READ: Flags = RUN.or(Flags::READONLY);
pub(super) const ARGS: [Arg; 3] =
    [integer("numkeys"), key_arg("key").at(0).optional().multiple(), string_arg("arg").optional().multiple()];
const WITH_TEXT: &[Arg] = &[string_arg("script"), ARGS[0], ARGS[1], ARGS[2]];
const WITH_SUM: &[Arg] = &[string_arg("sha1"), ARGS[0], ARGS[1], ARGS[2]];

const fn any_key(flags: &'static [&'static str]) -> KeySpec {
    KeySpec {
        notes: Some("We cannot tell how the keys will be used so we assume the worst, RW and UPDATE"),
        ..counted_keys(2, flags)
    }
}

pub(super) const fn run(
    name: &'static str,
    flags: Flags,
    keys: &'static [KeySpec],
    since: &'static str,
    summary: &'static str,
    args: &'static [Arg],
) -> Command {
    Command {
        keys,
        routing: Routing::Script,
        docs: docs("scripting", since, "Depends on the script that is executed.", summary, args),
        ..command(name, -3, flags, Categories::SCRIPTING, Dispatch::Node(Handler::Eval))
    }
}

pub(super) const CHANGED: &[KeySpec] = &[any_key(&["RW", "access", "update"])];
pub(super) const READ_ONLY: &[KeySpec] = &[KeySpec {
    notes: Some("We cannot tell how the keys will be used so we assume the worst, RO and ACCESS"),
    ..counted_keys(2, &["RO", "access"])
}];

pub(super) const ROWS: &[Command] = &[
    run("eval", RUN, CHANGED, "2.6.0", "Runs a Lua script.", WITH_TEXT),
    run("eval_ro", READ, READ_ONLY, "7.0.0", "Runs a read-only Lua script.", WITH_TEXT),
    Command {
        internal_flags: InternalFlags::BY_DIGEST,
        ..run("evalsha", RUN, CHANGED, "2.6.0", "Runs a cached Lua script, identified by its SHA-1 digest.", WITH_SUM)
    },
    Command {
        internal_flags: InternalFlags::BY_DIGEST,
        ..run(
            "evalsha_ro",
            READ,
            READ_ONLY,
            "7.0.0",
            "Runs a cached read-only Lua script, identified by its SHA-1 digest.",
            WITH_SUM,
        )
    },
    Command {
        is_container: true,
        docs: docs(
            "scripting",
            "2.6.0",
            "Depends on subcommand.",
            "Groups the subcommands that manage Lua scripts.",
            &[],
        ),
        ..command("script", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::ScriptHelp))
    },
    Command {
        docs: docs(
            "scripting",
            "3.2.0",
            "O(1)",
            "Sets the script debugging mode. Debugging is not supported.",
            &[oneof("mode", &[pure_token("yes", "YES"), pure_token("sync", "SYNC"), pure_token("no", "NO")])],
        ),
        ..command("script|debug", 3, Flags::NOSCRIPT, Categories::SCRIPTING, Dispatch::Node(Handler::ScriptDebug))
    },
    Command {
        routing: Routing::Everywhere(Gather::Most),
        tips: &["request_policy:all_shards", "response_policy:agg_logical_and"],
        docs: docs(
            "scripting",
            "2.6.0",
            "O(N) with N being the number of scripts to check.",
            "Checks which SHA-1 digests belong to cached scripts.",
            &[string_arg("sha1").multiple()],
        ),
        ..command("script|exists", -3, Flags::NOSCRIPT, Categories::SCRIPTING, Dispatch::Node(Handler::ScriptExists))
    },
    Command {
        routing: Routing::Everywhere(Gather::Ok),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        docs: docs(
            "scripting",
            "2.6.0",
            "O(N) with N being the number of scripts in cache",
            "Clears the script cache on all nodes.",
            &[oneof("flush-type", &[pure_token("async", "ASYNC"), pure_token("sync", "SYNC")]).optional()],
        ),
        ..command("script|flush", -2, Flags::NOSCRIPT, Categories::SCRIPTING, Dispatch::Node(Handler::ScriptFlush))
    },
    Command {
        docs: docs("scripting", "5.0.0", "O(1)", "Describes the SCRIPT subcommands.", &[]),
        ..command(
            "script|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::SCRIPTING,
            Dispatch::Node(Handler::ScriptHelp),
        )
    },
    Command {
        routing: Routing::Everywhere(Gather::AnyOk),
        tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
        docs: docs(
            "scripting",
            "2.6.0",
            "O(1)",
            "Stops long-running scripts on all nodes, unless they have written data.",
            &[],
        ),
        ..command(
            "script|kill",
            2,
            Flags::NOSCRIPT.or(Flags::ALLOW_BUSY),
            Categories::SCRIPTING,
            Dispatch::Node(Handler::ScriptKill),
        )
    },
    Command {
        routing: Routing::Everywhere(Gather::Any),
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        docs: docs(
            "scripting",
            "2.6.0",
            "O(N) with N being the length in bytes of the script body.",
            "Caches a script on all nodes and returns its SHA-1 digest.",
            &[string_arg("script")],
        ),
        ..command(
            "script|load",
            3,
            Flags::NOSCRIPT.or(Flags::STALE),
            Categories::SCRIPTING,
            Dispatch::Node(Handler::ScriptLoad),
        )
    },
];
