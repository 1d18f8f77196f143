//! Command table rows for diagnostics: `SLOWLOG`, `COMMANDLOG`, `LATENCY`, `MONITOR`, `SYNC` and `DEBUG`.

use super::row::{KEY, command, docs, integer, keys, string_arg};
use crate::{Categories, Command, Dispatch, Flags, Handler, InternalFlags, Routing};

const ADMIN: Flags = Flags::ADMIN.or(Flags::LOADING).or(Flags::STALE);
const LATENCY: Flags = ADMIN.or(Flags::NOSCRIPT);

pub(super) const ROWS: &[Command] = &[
    Command {
        docs: docs("server", "2.2.12", "Depends on the subcommand.", "Groups the slow log subcommands.", &[]),
        ..command("slowlog", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        tips: &["request_policy:all_nodes", "nondeterministic_output"],
        docs: docs(
            "server",
            "2.2.12",
            "O(N) where N is the number of entries",
            "Lists this node's slow requests, newest first.",
            &[integer("count").optional()],
        ),
        internal_flags: InternalFlags::REVEALS_ALL_KEYS,
        ..command("slowlog|get", -2, ADMIN, Categories::NONE, Dispatch::Node(Handler::SlowlogGet))
    },
    Command {
        tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
        docs: docs("server", "2.2.12", "O(1)", "Counts the entries in this node's slow log.", &[]),
        ..command("slowlog|len", 2, ADMIN, Categories::NONE, Dispatch::Node(Handler::SlowlogLen))
    },
    Command {
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        docs: docs("server", "2.2.12", "O(N) where N is the number of entries", "Clears this node's slow log.", &[]),
        ..command("slowlog|reset", 2, ADMIN, Categories::NONE, Dispatch::Node(Handler::SlowlogReset))
    },
    Command {
        docs: docs("server", "6.2.0", "O(1)", "Describes the SLOWLOG subcommands.", &[]),
        ..command(
            "slowlog|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::SlowlogHelp),
        )
    },
    Command {
        docs: docs(
            "server",
            "8.1.0",
            "Depends on the subcommand.",
            "Groups the subcommands for the logs of slow requests, large requests and large replies.",
            &[],
        ),
        ..command("commandlog", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        tips: &["request_policy:all_nodes", "nondeterministic_output"],
        docs: docs(
            "server",
            "8.1.0",
            "O(N) where N is the number of entries",
            "Lists this node's slow or large requests, newest first.",
            &[integer("count"), string_arg("type")],
        ),
        internal_flags: InternalFlags::REVEALS_ALL_KEYS,
        ..command("commandlog|get", 4, ADMIN, Categories::NONE, Dispatch::Node(Handler::CommandlogGet))
    },
    Command {
        tips: &["request_policy:all_nodes", "response_policy:agg_sum", "nondeterministic_output"],
        docs: docs(
            "server",
            "8.1.0",
            "O(1)",
            "Counts the entries in one of this node's command logs.",
            &[string_arg("type")],
        ),
        ..command("commandlog|len", 3, ADMIN, Categories::NONE, Dispatch::Node(Handler::CommandlogLen))
    },
    Command {
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        docs: docs(
            "server",
            "8.1.0",
            "O(N) where N is the number of entries",
            "Clears one of this node's command logs.",
            &[string_arg("type")],
        ),
        ..command("commandlog|reset", 3, ADMIN, Categories::NONE, Dispatch::Node(Handler::CommandlogReset))
    },
    Command {
        docs: docs("server", "8.1.0", "O(1)", "Describes the COMMANDLOG subcommands.", &[]),
        ..command(
            "commandlog|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::CommandlogHelp),
        )
    },
    Command {
        docs: docs("server", "2.8.13", "Depends on the subcommand.", "Groups the latency monitoring subcommands.", &[]),
        ..command("latency", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        docs: docs("server", "2.8.13", "O(1)", "Returns the latest and the maximum latency of each event.", &[]),
        ..command("latency|latest", 2, LATENCY, Categories::NONE, Dispatch::Node(Handler::LatencyLatest))
    },
    Command {
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        docs: docs("server", "2.8.13", "O(1)", "Lists the latency samples of an event.", &[string_arg("event")]),
        ..command("latency|history", 3, LATENCY, Categories::NONE, Dispatch::Node(Handler::LatencyHistory))
    },
    Command {
        tips: &["request_policy:all_nodes", "response_policy:agg_sum"],
        docs: docs(
            "server",
            "2.8.13",
            "O(1)",
            "Clears the latency samples of the given events, or of all events.",
            &[string_arg("event").optional().multiple()],
        ),
        ..command("latency|reset", -2, LATENCY, Categories::NONE, Dispatch::Node(Handler::LatencyReset))
    },
    Command {
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        docs: docs(
            "server",
            "2.8.13",
            "O(1)",
            "Draws a text graph of an event's latency samples.",
            &[string_arg("event")],
        ),
        ..command("latency|graph", 3, LATENCY, Categories::NONE, Dispatch::Node(Handler::LatencyGraph))
    },
    Command {
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        docs: docs("server", "2.8.13", "O(1)", "Summarizes the latency events in plain text.", &[]),
        ..command("latency|doctor", 2, LATENCY, Categories::NONE, Dispatch::Node(Handler::LatencyDoctor))
    },
    Command {
        tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
        docs: docs(
            "server",
            "7.0.0",
            "O(N) where N is the number of commands",
            "Returns a histogram of execution times for each command.",
            &[string_arg("command").optional().multiple()],
        ),
        ..command("latency|histogram", -2, LATENCY, Categories::NONE, Dispatch::Node(Handler::LatencyHistogram))
    },
    Command {
        docs: docs("server", "2.8.13", "O(1)", "Describes the LATENCY subcommands.", &[]),
        ..command(
            "latency|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::LatencyHelp),
        )
    },
    Command {
        internal_flags: InternalFlags::HIDDEN.or(InternalFlags::AUDITED).or(InternalFlags::REVEALS_ALL_KEYS),
        docs: docs("server", "1.0.0", "O(1)", "Streams the requests that this node receives to the connection.", &[]),
        ..command("monitor", 1, LATENCY, Categories::NONE, Dispatch::Node(Handler::Monitor))
    },
    Command {
        internal_flags: InternalFlags::NOT_QUEUED.or(InternalFlags::AUDITED).or(InternalFlags::REVEALS_ALL_KEYS),
        docs: docs(
            "server",
            "1.0.0",
            "O(N) where N is the number of keys",
            "Sends an RDB file of all keys, then closes the connection.",
            &[],
        ),
        ..command("sync", 1, Flags::ADMIN.or(Flags::NOSCRIPT), Categories::NONE, Dispatch::Node(Handler::Sync))
    },
    Command {
        docs: docs("server", "3.0.0", "O(1)", "Declares the client's options for the RDB file that SYNC sends.", &[]),
        ..command("replconf", -1, LATENCY.or(Flags::ALLOW_BUSY), Categories::NONE, Dispatch::Node(Handler::Replconf))
    },
    Command {
        docs: docs(
            "server",
            "1.0.0",
            "Depends on the subcommand.",
            "Groups the subcommands intended for test suites.",
            &[],
        ),
        ..command("debug", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        internal_flags: InternalFlags::AUDITED,
        docs: docs(
            "server",
            "1.0.0",
            "O(1)",
            "Stalls this node's clients for the given time.",
            &[string_arg("seconds")],
        ),
        ..command("debug|sleep", 3, LATENCY, Categories::NONE, Dispatch::Node(Handler::DebugSleep))
    },
    Command {
        internal_flags: InternalFlags::AUDITED,
        docs: docs("server", "1.0.0", "O(1)", "Enables or disables background expiry of keys.", &[integer("on")]),
        ..command(
            "debug|set-active-expire",
            3,
            LATENCY,
            Categories::NONE,
            Dispatch::Node(Handler::DebugSetActiveExpire),
        )
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO"])],
        routing: Routing::Single,
        docs: docs("server", "1.0.0", "O(1)", "Describes how a value is stored.", &[KEY]),
        ..command("debug|object", 3, LATENCY, Categories::NONE, Dispatch::Node(Handler::DebugObject))
    },
    Command {
        docs: docs("server", "1.0.0", "O(1)", "Refused.", &[]),
        ..command("debug|jmap", -2, LATENCY, Categories::NONE, Dispatch::Node(Handler::DebugRefused))
    },
    Command {
        docs: docs("server", "1.0.0", "O(1)", "Describes the DEBUG subcommands.", &[]),
        ..command(
            "debug|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::DebugHelp),
        )
    },
];
