//! Command table rows for streams.

use super::row::{KEY, arg, block, command, docs, integer, key_arg, keys, oneof, pure_token, row, string_arg};
use crate::stream::{self, delete, groups, info, read};
use crate::{Arg, Categories, Command, Dispatch, Docs, Find, Flags, Handler, KeySpec, Routing};

const WRITE: Flags = Flags::WRITE;
const WRITE_FAST: Flags = WRITE.or(Flags::FAST);
const ADD: Flags = WRITE.or(Flags::DENYOOM);
const ADD_FAST: Flags = ADD.or(Flags::FAST);
const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.or(Flags::FAST);
const WAIT: Flags = Flags::BLOCKING.or(Flags::MOVABLE_KEYS);
const HELP: Flags = Flags::LOADING.or(Flags::STALE);

const READ_METADATA: &[KeySpec] = &[keys(1, 0, 1, &["RO"])];
const ACCESS: &[KeySpec] = &[keys(1, 0, 1, &["RO", "access"])];
const UPDATE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "update"])];
const DELETE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "delete"])];
const CLAIM: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "delete"])];
pub(super) const STREAMS: &[KeySpec] =
    &[KeySpec { find: Find::Streams, first: 1, last: -1, step: 1, flags: &["RO", "access"], notes: None }];

const ID: Arg = string_arg("id");
const GROUP: Arg = string_arg("group");
const CONSUMER: Arg = string_arg("consumer");
const COUNT: Arg = integer("count").token("COUNT").optional();
const BLOCK: Arg = integer("milliseconds").token("BLOCK").optional();
const ENTRIES_READ: Arg = integer("entries-read").token("ENTRIESREAD").optional();
const NEW_ID: Arg = oneof("id-selector", &[string_arg("id"), pure_token("new-id", "$")]);
const OPERATOR: Arg = oneof("operator", &[pure_token("equal", "="), pure_token("approximately", "~")]).optional();
const TRIM: &[Arg] = &[
    oneof("strategy", &[pure_token("maxlen", "MAXLEN"), pure_token("minid", "MINID")]),
    OPERATOR,
    string_arg("threshold"),
    integer("count").token("LIMIT").optional(),
];
const REFERENCES: Arg = oneof(
    "condition",
    &[pure_token("keepref", "KEEPREF"), pure_token("delref", "DELREF"), pure_token("acked", "ACKED")],
)
.optional();
const IDS: Arg = block("ids", &[integer("numids"), ID.multiple()]).token("IDS");
const READ_FROM: Arg = block("streams", &[key_arg("key").at(0).multiple(), ID.multiple()]).token("STREAMS");

const fn of(
    name: &'static str,
    arity: i16,
    flags: Flags,
    keys: &'static [KeySpec],
    docs: Docs,
    dispatch: Dispatch,
) -> Command {
    row(name, arity, flags, Categories::STREAM, keys, docs, dispatch)
}

const fn about(since: &'static str, complexity: &'static str, summary: &'static str, args: &'static [Arg]) -> Docs {
    docs("stream", since, complexity, summary, args)
}

/// Builds the command table entry for a subcommand whose key follows the subcommand name.
const fn sub(
    name: &'static str,
    arity: i16,
    flags: Flags,
    how: &'static [KeySpec],
    docs: Docs,
    dispatch: Dispatch,
) -> Command {
    row(name, arity, flags, Categories::STREAM, how, docs, dispatch)
}

const SUB_READ: &[KeySpec] = &[keys(2, 0, 1, &["RO", "access"])];
const SUB_INSERT: &[KeySpec] = &[keys(2, 0, 1, &["RW", "insert"])];
const SUB_UPDATE: &[KeySpec] = &[keys(2, 0, 1, &["RW", "update"])];
const SUB_DELETE: &[KeySpec] = &[keys(2, 0, 1, &["RW", "delete"])];

const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

pub(super) const ROWS: &[Command] = &[
    Command {
        tips: NONDETERMINISTIC,
        ..of(
            "xadd",
            -5,
            ADD_FAST,
            UPDATE,
            about(
                "5.0.0",
                "O(1) when adding an entry, O(N) when trimming where N is the number of entries evicted",
                "Appends an entry to a stream, creating the stream if needed.",
                &[
                    KEY,
                    pure_token("nomkstream", "NOMKSTREAM").optional(),
                    REFERENCES.since("8.2.0"),
                    block("trim", TRIM).optional(),
                    oneof("id-selector", &[pure_token("auto-id", "*"), string_arg("id")]),
                    block("data", &[string_arg("field"), string_arg("value")]).multiple(),
                ],
            ),
            Dispatch::Keys(stream::xadd),
        )
    },
    of(
        "xlen",
        2,
        READ_FAST,
        READ_METADATA,
        about("5.0.0", "O(1)", "Counts the entries in a stream.", &[KEY]),
        Dispatch::Keys(stream::xlen),
    ),
    of(
        "xrange",
        -4,
        READ,
        ACCESS,
        about(
            "5.0.0",
            "O(N) where N is the number of entries returned",
            "Returns the stream entries in an ID range.",
            &[KEY, string_arg("start"), string_arg("end"), COUNT],
        ),
        Dispatch::Keys(stream::xrange),
    ),
    of(
        "xrevrange",
        -4,
        READ,
        ACCESS,
        about(
            "5.0.0",
            "O(N) where N is the number of entries returned",
            "Returns the stream entries in an ID range, newest first.",
            &[KEY, string_arg("end"), string_arg("start"), COUNT],
        ),
        Dispatch::Keys(stream::xrevrange),
    ),
    Command {
        keys: STREAMS,
        routing: Routing::Sequential,
        docs: about(
            "5.0.0",
            "O(N) where N is the number of entries returned",
            "Reads the entries after a given ID from each stream, optionally blocking until there are some.",
            &[COUNT, BLOCK, READ_FROM],
        ),
        ..command("xread", -4, READ.or(WAIT), Categories::STREAM, Dispatch::Keys(read::xread))
    },
    Command {
        keys: STREAMS,
        routing: Routing::Sequential,
        docs: about(
            "5.0.0",
            "O(N) where N is the number of entries returned",
            "Delivers new or pending entries to a consumer in a group, optionally blocking until there are \
                 some.",
            &[
                block("group-block", &[GROUP, CONSUMER]).token("GROUP"),
                COUNT,
                BLOCK,
                integer("min-idle-time").token("CLAIM").since("8.4.0").optional(),
                pure_token("noack", "NOACK").optional(),
                READ_FROM,
            ],
        ),
        ..command("xreadgroup", -7, WRITE.or(WAIT), Categories::STREAM, Dispatch::Keys(read::xreadgroup))
    },
    Command {
        tips: NONDETERMINISTIC,
        ..of(
            "xtrim",
            -4,
            WRITE,
            DELETE,
            about(
                "5.0.0",
                "O(N), with N being the number of evicted entries",
                "Removes the oldest entries from a stream.",
                &[KEY, block("trim", TRIM), REFERENCES.since("8.2.0")],
            ),
            Dispatch::Keys(stream::xtrim),
        )
    },
    of(
        "xdel",
        -3,
        WRITE_FAST,
        DELETE,
        about("5.0.0", "O(1) for each entry", "Removes entries from a stream by ID.", &[KEY, ID.multiple()]),
        Dispatch::Keys(stream::xdel),
    ),
    of(
        "xdelex",
        -5,
        WRITE_FAST,
        DELETE,
        about(
            "8.2.0",
            "O(N) for each ID, where N is the number of consumer groups",
            "Removes entries from a stream, taking its consumer groups into account.",
            &[KEY, REFERENCES, IDS],
        ),
        Dispatch::Keys(delete::xdelex),
    ),
    of(
        "xackdel",
        -6,
        WRITE_FAST,
        &[keys(1, 0, 1, &["RW", "update", "delete"])],
        about(
            "8.2.0",
            "O(N) for each ID, where N is the number of consumer groups",
            "Acknowledges entries for a consumer group and removes them from the stream.",
            &[KEY, GROUP, REFERENCES, IDS],
        ),
        Dispatch::Keys(delete::xackdel),
    ),
    of(
        "xsetid",
        -3,
        ADD_FAST,
        UPDATE,
        about(
            "5.0.0",
            "O(1)",
            "Sets a stream's last ID.",
            &[
                KEY,
                string_arg("last-id"),
                integer("entries-added").token("ENTRIESADDED").optional(),
                string_arg("max-deleted-id").token("MAXDELETEDID").optional(),
            ],
        ),
        Dispatch::Keys(stream::xsetid),
    ),
    of(
        "xack",
        -4,
        WRITE_FAST,
        UPDATE,
        about(
            "5.0.0",
            "O(1) for each ID",
            "Acknowledges entries that were delivered to a consumer group.",
            &[KEY, GROUP, ID.multiple()],
        ),
        Dispatch::Keys(groups::xack),
    ),
    Command {
        tips: NONDETERMINISTIC,
        ..of(
            "xpending",
            -3,
            READ,
            ACCESS,
            about(
                "5.0.0",
                "O(N) with N being the number of pending entries in the range",
                "Lists a consumer group's delivered but unacknowledged entries.",
                &[
                    KEY,
                    GROUP,
                    block(
                        "filters",
                        &[
                            integer("min-idle-time").token("IDLE").optional(),
                            string_arg("start"),
                            string_arg("end"),
                            integer("count"),
                            CONSUMER.optional(),
                        ],
                    )
                    .optional(),
                ],
            ),
            Dispatch::Keys(groups::xpending),
        )
    },
    Command {
        tips: NONDETERMINISTIC,
        ..of(
            "xclaim",
            -6,
            WRITE_FAST,
            UPDATE,
            about(
                "5.0.0",
                "O(log N) with N being the number of pending entries",
                "Transfers pending entries to another consumer in the group.",
                &[
                    KEY,
                    GROUP,
                    CONSUMER,
                    string_arg("min-idle-time"),
                    ID.multiple(),
                    integer("ms").token("IDLE").optional(),
                    arg("unix-time-milliseconds", "unix-time", &[]).token("TIME").optional(),
                    integer("count").token("RETRYCOUNT").optional(),
                    pure_token("force", "FORCE").optional(),
                    pure_token("justid", "JUSTID").optional(),
                    string_arg("lastid").token("LASTID").optional(),
                ],
            ),
            Dispatch::Keys(groups::xclaim),
        )
    },
    Command {
        tips: NONDETERMINISTIC,
        ..of(
            "xautoclaim",
            -6,
            WRITE_FAST,
            CLAIM,
            about(
                "6.2.0",
                "O(1) if COUNT is small",
                "Scans for idle pending entries and transfers them to another consumer.",
                &[
                    KEY,
                    GROUP,
                    CONSUMER,
                    string_arg("min-idle-time"),
                    string_arg("start"),
                    COUNT,
                    pure_token("justid", "JUSTID").optional(),
                ],
            ),
            Dispatch::Keys(groups::xautoclaim),
        )
    },
    Command {
        docs: about("5.0.0", "Depends on subcommand.", "Groups the subcommands that manage consumer groups.", &[]),
        ..command("xgroup", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    sub(
        "xgroup|create",
        -5,
        ADD,
        SUB_INSERT,
        about(
            "5.0.0",
            "O(1)",
            "Adds a consumer group to a stream.",
            &[KEY, GROUP, NEW_ID, pure_token("mkstream", "MKSTREAM").optional(), ENTRIES_READ],
        ),
        Dispatch::Keys(groups::xgroup_create),
    ),
    sub(
        "xgroup|setid",
        -5,
        WRITE,
        SUB_UPDATE,
        about(
            "5.0.0",
            "O(1)",
            "Sets the ID of the last entry delivered to a group.",
            &[KEY, GROUP, NEW_ID, ENTRIES_READ],
        ),
        Dispatch::Keys(groups::xgroup_setid),
    ),
    sub(
        "xgroup|destroy",
        4,
        WRITE,
        SUB_DELETE,
        about("5.0.0", "O(N) where N is the number of pending entries", "Deletes a consumer group.", &[KEY, GROUP]),
        Dispatch::Keys(groups::xgroup_destroy),
    ),
    sub(
        "xgroup|createconsumer",
        5,
        ADD,
        SUB_INSERT,
        about("6.2.0", "O(1)", "Adds a consumer to a group.", &[KEY, GROUP, CONSUMER]),
        Dispatch::Keys(groups::xgroup_createconsumer),
    ),
    sub(
        "xgroup|delconsumer",
        5,
        WRITE,
        SUB_DELETE,
        about("5.0.0", "O(1)", "Removes a consumer and its pending entries from a group.", &[KEY, GROUP, CONSUMER]),
        Dispatch::Keys(groups::xgroup_delconsumer),
    ),
    Command {
        docs: about("5.0.0", "O(1)", "Describes the XGROUP subcommands.", &[]),
        ..command("xgroup|help", 2, HELP, Categories::STREAM, Dispatch::Keys(groups::xgroup_help))
    },
    Command {
        docs: about("5.0.0", "Depends on subcommand.", "Groups the subcommands that inspect streams.", &[]),
        ..command("xinfo", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        tips: NONDETERMINISTIC,
        ..sub(
            "xinfo|consumers",
            4,
            READ,
            SUB_READ,
            about("5.0.0", "O(1)", "Describes the consumers in a group.", &[KEY, GROUP]),
            Dispatch::Keys(info::xinfo_consumers),
        )
    },
    sub(
        "xinfo|groups",
        3,
        READ,
        SUB_READ,
        about("5.0.0", "O(1)", "Describes a stream's consumer groups.", &[KEY]),
        Dispatch::Keys(info::xinfo_groups),
    ),
    sub(
        "xinfo|stream",
        -3,
        READ,
        SUB_READ,
        about(
            "5.0.0",
            "O(1)",
            "Describes a stream.",
            &[KEY, block("full-block", &[pure_token("full", "FULL"), COUNT]).optional()],
        ),
        Dispatch::Keys(info::xinfo_stream),
    ),
    Command {
        docs: about("5.0.0", "O(1)", "Describes the XINFO subcommands.", &[]),
        ..command("xinfo|help", 2, HELP, Categories::STREAM, Dispatch::Keys(info::xinfo_help))
    },
];
