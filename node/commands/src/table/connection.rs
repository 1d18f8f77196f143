//! Command table rows for connection management: `HELLO`, `AUTH`, `SELECT`, `CLIENT` and related commands.

use super::row::{block, command, docs, integer, oneof, pure_token, string_arg};
use crate::{Categories, Command, Dispatch, Docs, Flags, Handler, InternalFlags, Routing};

pub(super) const ROWS: &[Command] = &[
    Command {
        internal_flags: InternalFlags::HIDDEN,
        docs: docs(
            "connection",
            "6.0.0",
            "O(1)",
            "Selects the protocol version, and optionally authenticates and names the connection.",
            &[block(
                "arguments",
                &[
                    integer("protover"),
                    block("auth", &[string_arg("username"), string_arg("password")]).token("AUTH").optional(),
                    string_arg("clientname").token("SETNAME").optional(),
                ],
            )
            .optional()],
        ),
        ..command(
            "hello",
            -1,
            Flags::NOSCRIPT
                .or(Flags::LOADING)
                .or(Flags::STALE)
                .or(Flags::FAST)
                .or(Flags::NO_AUTH)
                .or(Flags::ALLOW_BUSY),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Hello),
        )
    },
    Command {
        internal_flags: InternalFlags::HIDDEN,
        docs: docs(
            "connection",
            "1.0.0",
            "O(1)",
            "Authenticates the connection.",
            &[string_arg("username").since("6.0.0").optional(), string_arg("password")],
        ),
        ..command(
            "auth",
            -2,
            Flags::NOSCRIPT
                .or(Flags::LOADING)
                .or(Flags::STALE)
                .or(Flags::FAST)
                .or(Flags::NO_AUTH)
                .or(Flags::ALLOW_BUSY),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Auth),
        )
    },
    Command {
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        docs: docs(
            "connection",
            "1.0.0",
            "O(1)",
            "Returns PONG, or the message if one is given.",
            &[string_arg("message").optional()],
        ),
        ..command("ping", -1, Flags::FAST, Categories::CONNECTION, Dispatch::Node(Handler::Ping))
    },
    Command {
        docs: docs("connection", "1.0.0", "O(1)", "Replies with its argument.", &[string_arg("message")]),
        ..command(
            "echo",
            2,
            Flags::LOADING.or(Flags::STALE).or(Flags::FAST),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Echo),
        )
    },
    Command {
        internal_flags: InternalFlags::NEVER_QUEUED,
        docs: Docs {
            deprecated: Some(("7.2.0", "just closing the connection")),
            ..docs("connection", "1.0.0", "O(1)", "Closes the connection.", &[])
        },
        ..command(
            "quit",
            -1,
            Flags::NOSCRIPT
                .or(Flags::LOADING)
                .or(Flags::STALE)
                .or(Flags::FAST)
                .or(Flags::NO_AUTH)
                .or(Flags::ALLOW_BUSY),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Quit),
        )
    },
    Command {
        internal_flags: InternalFlags::NEVER_QUEUED,
        docs: docs("connection", "6.2.0", "O(1)", "Restores the connection to its initial state.", &[]),
        ..command(
            "reset",
            1,
            Flags::NOSCRIPT
                .or(Flags::LOADING)
                .or(Flags::STALE)
                .or(Flags::FAST)
                .or(Flags::NO_AUTH)
                .or(Flags::ALLOW_BUSY),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Reset),
        )
    },
    Command {
        internal_flags: InternalFlags::SELECT,
        docs: docs("connection", "1.0.0", "O(1)", "Selects the database for this connection.", &[integer("index")]),
        ..command(
            "select",
            2,
            Flags::LOADING.or(Flags::STALE).or(Flags::FAST),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Select),
        )
    },
    Command {
        docs: docs(
            "connection",
            "2.4.0",
            "Depends on the subcommand.",
            "Groups the subcommands that manage client connections.",
            &[],
        ),
        ..command("client", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        docs: docs("connection", "5.0.0", "O(1)", "Returns the connection's ID.", &[]),
        ..command(
            "client|id",
            2,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientId),
        )
    },
    Command {
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        docs: docs("connection", "2.6.9", "O(1)", "Sets the connection's name.", &[string_arg("connection-name")]),
        ..command(
            "client|setname",
            3,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientSetname),
        )
    },
    Command {
        docs: docs("connection", "2.6.9", "O(1)", "Returns the connection's name.", &[]),
        ..command(
            "client|getname",
            2,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientGetname),
        )
    },
    Command {
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        docs: docs(
            "connection",
            "7.2.0",
            "O(1)",
            "Records the client library's name or version.",
            &[oneof("attr", &[string_arg("libname").token("LIB-NAME"), string_arg("libver").token("LIB-VER")])],
        ),
        ..command(
            "client|setinfo",
            4,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientSetinfo),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs(
            "connection",
            "2.4.0",
            "O(N) where N is the number of connections",
            "Lists this node's client connections.",
            &[
                oneof(
                    "client-type",
                    &[
                        pure_token("normal", "NORMAL"),
                        pure_token("master", "MASTER"),
                        pure_token("replica", "REPLICA"),
                        pure_token("pubsub", "PUBSUB"),
                    ],
                )
                .token("TYPE")
                .since("5.0.0")
                .optional(),
                integer("client-id").token("ID").since("6.2.0").optional().multiple(),
            ],
        ),
        routing: Routing::Clients,
        ..command(
            "client|list",
            -2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientList),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs("connection", "6.2.0", "O(1)", "Describes this connection.", &[]),
        ..command(
            "client|info",
            2,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientInfo),
        )
    },
    Command {
        internal_flags: InternalFlags::AUDITED,
        docs: docs(
            "connection",
            "2.4.0",
            "O(N) where N is the number of connections",
            "Closes matching client connections on this node.",
            &[oneof(
                "filter",
                &[
                    string_arg("old-format"),
                    oneof(
                        "new-format",
                        &[
                            integer("client-id").token("ID").since("2.8.12").optional(),
                            oneof(
                                "client-type",
                                &[
                                    pure_token("normal", "NORMAL"),
                                    pure_token("master", "MASTER").since("3.2.0"),
                                    pure_token("slave", "SLAVE"),
                                    pure_token("replica", "REPLICA").since("5.0.0"),
                                    pure_token("pubsub", "PUBSUB"),
                                ],
                            )
                            .token("TYPE")
                            .since("2.8.12")
                            .optional(),
                            string_arg("username").token("USER").optional(),
                            string_arg("addr").token("ADDR").optional(),
                            string_arg("laddr").token("LADDR").since("6.2.0").optional(),
                            oneof("skipme", &[pure_token("yes", "YES"), pure_token("no", "NO")])
                                .token("SKIPME")
                                .optional(),
                        ],
                    )
                    .multiple(),
                ],
            )],
        ),
        routing: Routing::Clients,
        ..command(
            "client|kill",
            -3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientKill),
        )
    },
    Command {
        docs: docs(
            "connection",
            "7.0.0",
            "O(1)",
            "Marks the connection as exempt from client eviction.",
            &[oneof("enabled", &[pure_token("on", "ON"), pure_token("off", "OFF")])],
        ),
        ..command(
            "client|no-evict",
            3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientNoEvict),
        )
    },
    Command {
        docs: docs(
            "connection",
            "7.2.0",
            "O(1)",
            "Stops the connection's reads from counting as key accesses for eviction.",
            &[oneof("enabled", &[pure_token("on", "ON"), pure_token("off", "OFF")])],
        ),
        ..command(
            "client|no-touch",
            3,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientNoTouch),
        )
    },
    Command {
        docs: docs(
            "connection",
            "3.2.0",
            "O(1)",
            "Turns replies to this connection on or off, or skips the next one.",
            &[oneof("action", &[pure_token("on", "ON"), pure_token("off", "OFF"), pure_token("skip", "SKIP")])],
        ),
        ..command(
            "client|reply",
            3,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientReply),
        )
    },
    Command {
        docs: docs(
            "connection",
            "8.4.0",
            "O(1)",
            "Enables or disables notifications of where a failed node's slots have moved.",
            &[
                oneof("enabled", &[pure_token("on", "ON"), pure_token("off", "OFF")]),
                string_arg("option").optional().multiple(),
            ],
        ),
        ..command(
            "client|maint_notifications",
            -3,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientMaintNotifications),
        )
    },
    Command {
        docs: docs(
            "connection",
            "8.0.0",
            "O(1)",
            "Declares the client's capabilities.",
            &[string_arg("capability").multiple()],
        ),
        ..command(
            "client|capa",
            -3,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE).or(Flags::FAST),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientCapa),
        )
    },
    Command {
        routing: Routing::Clients,
        docs: docs(
            "connection",
            "3.0.0",
            "O(1)",
            "Suspends requests from clients.",
            &[
                integer("timeout"),
                oneof("mode", &[pure_token("write", "WRITE"), pure_token("all", "ALL")]).since("6.2.0").optional(),
            ],
        ),
        ..command(
            "client|pause",
            -3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientPause),
        )
    },
    Command {
        routing: Routing::Clients,
        internal_flags: InternalFlags::ENDS_PAUSE,
        docs: docs(
            "connection",
            "6.2.0",
            "O(N) where N is the number of paused clients",
            "Resumes clients that were suspended by CLIENT PAUSE.",
            &[],
        ),
        ..command(
            "client|unpause",
            2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientUnpause),
        )
    },
    Command {
        docs: docs(
            "connection",
            "5.0.0",
            "O(log N) where N is the number of connections",
            "Wakes a client that is waiting in a blocking command.",
            &[
                integer("client-id"),
                oneof("unblock-type", &[pure_token("timeout", "TIMEOUT"), pure_token("error", "ERROR")]).optional(),
            ],
        ),
        routing: Routing::Clients,
        ..command(
            "client|unblock",
            -3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientUnblock),
        )
    },
    Command {
        routing: Routing::Broadcast,
        docs: docs(
            "connection",
            "6.0.0",
            "O(1)",
            "Enables or disables invalidation messages for the keys that this connection reads.",
            &[
                oneof("status", &[pure_token("on", "ON"), pure_token("off", "OFF")]),
                integer("client-id").token("REDIRECT").optional(),
                string_arg("prefix").token("PREFIX").optional().repeated(),
                pure_token("bcast", "BCAST").optional(),
                pure_token("optin", "OPTIN").optional(),
                pure_token("optout", "OPTOUT").optional(),
                pure_token("noloop", "NOLOOP").optional(),
            ],
        ),
        ..command(
            "client|tracking",
            -3,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientTracking),
        )
    },
    Command {
        docs: docs(
            "connection",
            "6.0.0",
            "O(1)",
            "Controls whether the keys of the next request are tracked.",
            &[oneof("mode", &[pure_token("yes", "YES"), pure_token("no", "NO")])],
        ),
        ..command(
            "client|caching",
            3,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientCaching),
        )
    },
    Command {
        internal_flags: InternalFlags::NOT_QUEUED,
        docs: docs(
            "connection",
            "0.1.0",
            "O(1)",
            "Sets the parent trace span for the next request.",
            &[string_arg("traceparent")],
        ),
        ..command(
            "client|traceparent",
            3,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE).or(Flags::FAST),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientTraceparent),
        )
    },
    Command {
        docs: docs(
            "connection",
            "6.0.0",
            "O(1)",
            "Returns the ID of the client that receives this connection's invalidation messages.",
            &[],
        ),
        ..command(
            "client|getredir",
            2,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientGetredir),
        )
    },
    Command {
        docs: docs("connection", "6.2.0", "O(1)", "Reports this connection's tracking settings.", &[]),
        ..command(
            "client|trackinginfo",
            2,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientTrackinginfo),
        )
    },
    Command {
        docs: docs("connection", "5.0.0", "O(1)", "Describes the CLIENT subcommands.", &[]),
        ..command(
            "client|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::ClientHelp),
        )
    },
];
