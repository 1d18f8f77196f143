//! Command table rows for strings.

use super::row::{
    KEY, block, command, counted_keys, docs, double, integer, keys, oneof, pure_token, string_arg, unix_time,
};
use crate::{Arg, Categories, Command, Dispatch, Docs, Flags, KeySpec, Merge, Routing, string};

const EX: Arg = integer("seconds").token("EX");
const PX: Arg = integer("milliseconds").token("PX");
const EXAT: Arg = unix_time("unix-time-seconds").token("EXAT");
const PXAT: Arg = unix_time("unix-time-milliseconds").token("PXAT");
const IFNE: Arg = string_arg("ifne-value").token("IFNE");
const IFDEQ: Arg = string_arg("ifdeq-digest").token("IFDEQ");
const IFDNE: Arg = string_arg("ifdne-digest").token("IFDNE");

pub(super) const ROWS: &[Command] = &[
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"])],
        routing: Routing::Single,
        docs: docs("string", "1.0.0", "O(1)", "Returns the string stored at a key.", &[KEY]),
        ..command("get", 2, Flags::READONLY.or(Flags::FAST), Categories::STRING, Dispatch::Keys(string::get))
    },
    Command {
        keys: &[KeySpec {
            notes: Some("RW and ACCESS due to the optional `GET` argument"),
            ..keys(1, 0, 1, &["RW", "access", "update", "variable_flags"])
        }],
        routing: Routing::Single,
        docs: docs(
            "string",
            "1.0.0",
            "O(1)",
            "Stores a string at a key, with an optional expiry and condition.",
            &[
                KEY,
                string_arg("value"),
                oneof(
                    "condition",
                    &[
                        pure_token("nx", "NX"),
                        pure_token("xx", "XX"),
                        string_arg("comparison-value").token("IFEQ").since("8.1.0"),
                        IFNE.since("8.4.0"),
                        IFDEQ.since("8.4.0"),
                        IFDNE.since("8.4.0"),
                    ],
                )
                .since("2.6.12")
                .optional(),
                pure_token("get", "GET").since("6.2.0").optional(),
                oneof(
                    "expiration",
                    &[
                        integer("seconds").token("EX").since("2.6.12"),
                        integer("milliseconds").token("PX").since("2.6.12"),
                        unix_time("unix-time-seconds").token("EXAT").since("6.2.0"),
                        unix_time("unix-time-milliseconds").token("PXAT").since("6.2.0"),
                        pure_token("keepttl", "KEEPTTL").since("6.0.0"),
                    ],
                )
                .optional(),
                block("tags", &[integer("numtags").token("TAGS"), string_arg("tag").multiple()]).optional(),
                block("tagsof", &[integer("numparts").token("TAGSOF"), string_arg("part").multiple()]).optional(),
                string_arg("dump").token("TAGDUMP").optional(),
                integer("token").token("LEASE").optional(),
            ],
        ),
        ..command("set", -3, Flags::WRITE.or(Flags::DENYOOM), Categories::STRING, Dispatch::Keys(string::set))
    },
    Command {
        keys: &[KeySpec {
            notes: Some("RW and UPDATE because it changes the TTL"),
            ..keys(1, 0, 1, &["RW", "access", "update"])
        }],
        routing: Routing::Single,
        docs: docs(
            "string",
            "6.2.0",
            "O(1)",
            "Returns a key's value and optionally changes its expiry.",
            &[KEY, oneof("expiration", &[EX, PX, EXAT, PXAT, pure_token("persist", "PERSIST")]).optional()],
        ),
        ..command("getex", -2, Flags::WRITE.or(Flags::FAST), Categories::STRING, Dispatch::Keys(string::getex))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "delete"])],
        routing: Routing::Single,
        docs: docs("string", "6.2.0", "O(1)", "Deletes a key and returns its value.", &[KEY]),
        ..command("getdel", 2, Flags::WRITE.or(Flags::FAST), Categories::STRING, Dispatch::Keys(string::getdel))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "update"])],
        routing: Routing::Single,
        docs: Docs {
            deprecated: Some(("6.2.0", "`SET` with the `!GET` argument")),
            ..docs(
                "string",
                "1.0.0",
                "O(1)",
                "Replaces a key's value and returns the old value.",
                &[KEY, string_arg("value")],
            )
        },
        ..command(
            "getset",
            3,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::getset),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["OW", "update"])],
        routing: Routing::Single,
        docs: Docs {
            deprecated: Some(("2.6.12", "`SET` with the `EX` argument")),
            ..docs(
                "string",
                "2.0.0",
                "O(1)",
                "Sets a key's value with a TTL in seconds.",
                &[KEY, integer("seconds"), string_arg("value")],
            )
        },
        ..command("setex", 4, Flags::WRITE.or(Flags::DENYOOM), Categories::STRING, Dispatch::Keys(string::setex))
    },
    Command {
        keys: &[keys(1, 0, 1, &["OW", "update"])],
        routing: Routing::Single,
        docs: Docs {
            deprecated: Some(("2.6.12", "`SET` with the `PX` argument")),
            ..docs(
                "string",
                "2.6.0",
                "O(1)",
                "Sets a key's value with a TTL in milliseconds.",
                &[KEY, integer("milliseconds"), string_arg("value")],
            )
        },
        ..command("psetex", 4, Flags::WRITE.or(Flags::DENYOOM), Categories::STRING, Dispatch::Keys(string::psetex))
    },
    Command {
        keys: &[keys(1, 0, 1, &["OW", "insert"])],
        routing: Routing::Single,
        docs: Docs {
            deprecated: Some(("2.6.12", "`SET` with the `NX` argument")),
            ..docs(
                "string",
                "1.0.0",
                "O(1)",
                "Sets a key's value if the key does not exist.",
                &[KEY, string_arg("value")],
            )
        },
        ..command(
            "setnx",
            3,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::setnx),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RM", "delete", "access"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "9.0.0",
            "O(1)",
            "Deletes a key if it holds the given value.",
            &[KEY, string_arg("value")],
        ),
        ..command("delifeq", 3, Flags::WRITE.or(Flags::FAST), Categories::STRING, Dispatch::Keys(string::delifeq))
    },
    Command {
        keys: &[keys(1, -1, 1, &["RO", "access"])],
        tips: &["request_policy:multi_shard"],
        routing: Routing::Split(Merge::InOrder),
        docs: docs(
            "string",
            "1.0.0",
            "O(N) where N is the number of keys",
            "Returns the values of several keys.",
            &[KEY.multiple()],
        ),
        ..command("mget", -2, Flags::READONLY.or(Flags::FAST), Categories::STRING, Dispatch::Keys(string::mget))
    },
    Command {
        keys: &[keys(1, -1, 2, &["OW", "update"])],
        tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
        routing: Routing::Split(Merge::Ok),
        docs: docs(
            "string",
            "1.0.1",
            "O(N) where N is the number of keys",
            "Sets the values of several keys.",
            &[block("data", &[KEY, string_arg("value")]).multiple()],
        ),
        ..command("mset", -3, Flags::WRITE.or(Flags::DENYOOM), Categories::STRING, Dispatch::Keys(string::mset))
    },
    Command {
        keys: &[keys(1, -1, 2, &["OW", "insert"])],
        routing: Routing::SameSlot,
        docs: docs(
            "string",
            "1.0.1",
            "O(N) where N is the number of keys",
            "Sets the values of several keys if none of them exists.",
            &[block("data", &[KEY, string_arg("value")]).multiple()],
        ),
        ..command("msetnx", -3, Flags::WRITE.or(Flags::DENYOOM), Categories::STRING, Dispatch::Keys(string::msetnx))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "update"])],
        routing: Routing::Single,
        docs: docs("string", "1.0.0", "O(1)", "Adds one to a key's integer value. A missing key counts as 0.", &[KEY]),
        ..command(
            "incr",
            2,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::incr),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "update"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "1.0.0",
            "O(1)",
            "Adds an integer to a key's value. A missing key counts as 0.",
            &[KEY, integer("increment")],
        ),
        ..command(
            "incrby",
            3,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::incrby),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "update"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "2.6.0",
            "O(1)",
            "Adds a floating-point number to a key's value. A missing key counts as 0.",
            &[KEY, double("increment")],
        ),
        ..command(
            "incrbyfloat",
            3,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::incrbyfloat),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "update"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "1.0.0",
            "O(1)",
            "Subtracts one from a key's integer value. A missing key counts as 0.",
            &[KEY],
        ),
        ..command(
            "decr",
            2,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::decr),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "update"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "1.0.0",
            "O(1)",
            "Subtracts an integer from a key's value. A missing key counts as 0.",
            &[KEY, integer("decrement")],
        ),
        ..command(
            "decrby",
            3,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::decrby),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "insert"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "2.0.0",
            "O(N) where N is the length of the new value",
            "Appends bytes to a key's value.",
            &[KEY, string_arg("value")],
        ),
        ..command(
            "append",
            3,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::append),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO"])],
        routing: Routing::Single,
        docs: docs("string", "2.2.0", "O(1)", "Returns the length of a key's value in bytes.", &[KEY]),
        ..command("strlen", 2, Flags::READONLY.or(Flags::FAST), Categories::STRING, Dispatch::Keys(string::strlen))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "2.4.0",
            "O(N) where N is the length of the range",
            "Returns a byte range of a key's value.",
            &[KEY, integer("start"), integer("end")],
        ),
        ..command("getrange", 4, Flags::READONLY, Categories::STRING, Dispatch::Keys(string::getrange))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"])],
        routing: Routing::Single,
        docs: Docs {
            deprecated: Some(("2.0.0", "`GETRANGE`")),
            ..docs(
                "string",
                "1.0.0",
                "O(N) where N is the length of the range",
                "Returns a byte range of a key's value.",
                &[KEY, integer("start"), integer("end")],
            )
        },
        ..command("substr", 4, Flags::READONLY, Categories::STRING, Dispatch::Keys(string::substr))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "update"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "2.2.0",
            "O(N) where N is the length of the new value",
            "Overwrites a key's value starting at an offset, padding with zero bytes if needed.",
            &[KEY, integer("offset"), string_arg("value")],
        ),
        ..command("setrange", 4, Flags::WRITE.or(Flags::DENYOOM), Categories::STRING, Dispatch::Keys(string::setrange))
    },
    Command {
        keys: &[KeySpec { step: 2, ..counted_keys(1, &["OW", "update"]) }],
        tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
        routing: Routing::SameSlot,
        docs: docs(
            "string",
            "8.4.0",
            "O(N) where N is the number of keys",
            "Sets the values of several keys, with an optional expiry and condition.",
            &[
                integer("numkeys"),
                block("data", &[KEY, string_arg("value")]).multiple(),
                oneof("condition", &[pure_token("nx", "NX"), pure_token("xx", "XX")]).optional(),
                oneof("expiration", &[EX, PX, EXAT, PXAT, pure_token("keepttl", "KEEPTTL")]).optional(),
            ],
        ),
        ..command(
            "msetex",
            -4,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::MOVABLE_KEYS),
            Categories::STRING,
            Dispatch::Keys(string::msetex),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "delete", "variable_flags"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "8.4.0",
            "O(N) where N is the length of the compared value",
            "Deletes a key, optionally depending on its value or digest.",
            &[KEY, oneof("condition", &[string_arg("ifeq-value").token("IFEQ"), IFNE, IFDEQ, IFDNE]).optional()],
        ),
        ..command("delex", -2, Flags::WRITE.or(Flags::FAST), Categories::STRING, Dispatch::Keys(string::delex))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "8.4.0",
            "O(N) where N is the length of the value",
            "Returns the XXH3 hash of a key's value.",
            &[KEY],
        ),
        ..command("digest", 2, Flags::READONLY.or(Flags::FAST), Categories::STRING, Dispatch::Keys(string::digest))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "update"])],
        routing: Routing::Single,
        docs: docs(
            "string",
            "8.8.0",
            "O(1)",
            "Adds a number to a key's value, with optional bounds and expiry. A missing key counts as 0.",
            &[
                KEY,
                oneof("increment", &[double("float").token("BYFLOAT"), integer("integer").token("BYINT")]).optional(),
                pure_token("saturate", "SATURATE").optional(),
                string_arg("lowerbound").token("LBOUND").optional(),
                string_arg("upperbound").token("UBOUND").optional(),
                oneof("expiration", &[EX, PX, EXAT, PXAT, pure_token("persist", "PERSIST")]).optional(),
                pure_token("enx", "ENX").optional(),
            ],
        ),
        ..command(
            "increx",
            -2,
            Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST),
            Categories::STRING,
            Dispatch::Keys(string::increx),
        )
    },
];
