//! Command table rows for hashes.

use super::row::{KEY, block, docs, double, integer, keys, oneof, pattern, pure_token, row, string_arg, unix_time};
use crate::{Arg, Categories, Command, Dispatch, Docs, Flags, InternalFlags, KeySpec, hash};

const WRITE_FAST: Flags = Flags::WRITE.or(Flags::FAST);
const ADD_FAST: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST);
const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = Flags::READONLY.or(Flags::FAST);

const ACCESS: &[KeySpec] = &[keys(1, 0, 1, &["RO", "access"])];
const READ_METADATA: &[KeySpec] = &[keys(1, 0, 1, &["RO"])];
const UPDATE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "update"])];
const INSERT: &[KeySpec] = &[keys(1, 0, 1, &["RW", "insert"])];
const DELETE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "delete"])];
const CHANGE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "update"])];

const FIELD: Arg = string_arg("field");
const VALUE: Arg = string_arg("value");
const PAIRS: Arg = block("data", &[FIELD, VALUE]).multiple();
const FIELDS: Arg = block("fields", &[integer("numfields"), FIELD.multiple()]).token("FIELDS");
const CONDITION: Arg = oneof(
    "condition",
    &[pure_token("nx", "NX"), pure_token("xx", "XX"), pure_token("gt", "GT"), pure_token("lt", "LT")],
)
.optional();

const fn of(
    name: &'static str,
    arity: i16,
    flags: Flags,
    keys: &'static [KeySpec],
    docs: Docs,
    dispatch: Dispatch,
) -> Command {
    row(name, arity, flags, Categories::HASH, keys, docs, dispatch)
}

const fn about(since: &'static str, complexity: &'static str, summary: &'static str, args: &'static [Arg]) -> Docs {
    docs("hash", since, complexity, summary, args)
}

const EACH: &str = "O(N) where N is the number of specified fields";

pub(super) const ROWS: &[Command] = &[
    of(
        "hset",
        -4,
        ADD_FAST,
        &[keys(1, 0, 1, &["RW", "update"])],
        about("2.0.0", "O(N) where N is the number of pairs", "Sets one or more fields in a hash.", &[KEY, PAIRS]),
        Dispatch::Keys(hash::hset),
    ),
    Command {
        docs: Docs {
            deprecated: Some(("4.0.0", "`HSET` with multiple field-value pairs")),
            ..about(
                "2.0.0",
                "O(N) where N is the number of fields",
                "Sets one or more fields in a hash.",
                &[KEY, PAIRS],
            )
        },
        ..of("hmset", -4, ADD_FAST, UPDATE, about("", "", "", &[]), Dispatch::Keys(hash::hmset))
    },
    of(
        "hsetnx",
        4,
        ADD_FAST,
        INSERT,
        about("2.0.0", "O(1)", "Sets a hash field if it does not exist yet.", &[KEY, FIELD, VALUE]),
        Dispatch::Keys(hash::hsetnx),
    ),
    of(
        "hget",
        3,
        READ_FAST,
        ACCESS,
        about("2.0.0", "O(1)", "Returns the value of one hash field.", &[KEY, FIELD]),
        Dispatch::Keys(hash::hget),
    ),
    of(
        "hmget",
        -3,
        READ_FAST,
        ACCESS,
        about("2.0.0", EACH, "Returns the values of the given hash fields.", &[KEY, FIELD.multiple()]),
        Dispatch::Keys(hash::hmget),
    ),
    Command {
        tips: &["nondeterministic_output_order"],
        ..of(
            "hgetall",
            2,
            READ,
            ACCESS,
            about(
                "2.0.0",
                "O(N) where N is the size of the hash",
                "Returns every field of a hash with its value.",
                &[KEY],
            ),
            Dispatch::Keys(hash::hgetall),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        ..of(
            "hkeys",
            2,
            READ,
            ACCESS,
            about("2.0.0", "O(N) where N is the size of the hash", "Lists the field names of a hash.", &[KEY]),
            Dispatch::Keys(hash::hkeys),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        ..of(
            "hvals",
            2,
            READ,
            ACCESS,
            about("2.0.0", "O(N) where N is the size of the hash", "Lists the values of a hash.", &[KEY]),
            Dispatch::Keys(hash::hvals),
        )
    },
    of(
        "hlen",
        2,
        READ_FAST,
        READ_METADATA,
        about("2.0.0", "O(1)", "Counts the fields in a hash.", &[KEY]),
        Dispatch::Keys(hash::hlen),
    ),
    of(
        "hexists",
        3,
        READ_FAST,
        READ_METADATA,
        about("2.0.0", "O(1)", "Checks whether a hash contains a field.", &[KEY, FIELD]),
        Dispatch::Keys(hash::hexists),
    ),
    of(
        "hstrlen",
        3,
        READ_FAST,
        READ_METADATA,
        about("3.2.0", "O(1)", "Returns the length of a hash field's value.", &[KEY, FIELD]),
        Dispatch::Keys(hash::hstrlen),
    ),
    of(
        "hdel",
        -3,
        WRITE_FAST,
        DELETE,
        about("2.0.0", EACH, "Removes fields from a hash.", &[KEY, FIELD.multiple()]),
        Dispatch::Keys(hash::hdel),
    ),
    of(
        "hincrby",
        4,
        ADD_FAST,
        CHANGE,
        about("2.0.0", "O(1)", "Adds an integer to the value of a hash field.", &[KEY, FIELD, integer("increment")]),
        Dispatch::Keys(hash::hincrby),
    ),
    of(
        "hincrbyfloat",
        4,
        ADD_FAST,
        CHANGE,
        about(
            "2.6.0",
            "O(1)",
            "Adds a floating-point number to the value of a hash field.",
            &[KEY, FIELD, double("increment")],
        ),
        Dispatch::Keys(hash::hincrbyfloat),
    ),
    Command {
        tips: &["nondeterministic_output"],
        ..of(
            "hrandfield",
            -2,
            READ,
            ACCESS,
            about(
                "6.2.0",
                "O(N) where N is the number of fields returned",
                "Returns randomly chosen fields of a hash.",
                &[
                    KEY,
                    block("options", &[integer("count"), pure_token("withvalues", "WITHVALUES").optional()]).optional(),
                ],
            ),
            Dispatch::Keys(hash::hrandfield),
        )
    },
    Command {
        internal_flags: InternalFlags::SCANS_COLLECTION,
        tips: &["nondeterministic_output"],
        ..of(
            "hscan",
            -3,
            READ,
            ACCESS,
            about(
                "2.8.0",
                "O(1) per call, O(N) for a full iteration",
                "Scans the fields and values of a hash with a cursor.",
                &[
                    KEY,
                    integer("cursor"),
                    pattern("pattern").token("MATCH").optional(),
                    integer("count").token("COUNT").optional(),
                    pure_token("novalues", "NOVALUES").since("7.4.0").optional(),
                ],
            ),
            Dispatch::Keys(hash::hscan),
        )
    },
    of(
        "hexpire",
        -6,
        ADD_FAST,
        UPDATE,
        about("7.4.0", EACH, "Sets the TTL of hash fields in seconds.", &[KEY, integer("seconds"), CONDITION, FIELDS]),
        Dispatch::Keys(hash::hexpire),
    ),
    of(
        "hpexpire",
        -6,
        ADD_FAST,
        UPDATE,
        about(
            "7.4.0",
            EACH,
            "Sets the TTL of hash fields in milliseconds.",
            &[KEY, integer("milliseconds"), CONDITION, FIELDS],
        ),
        Dispatch::Keys(hash::hpexpire),
    ),
    of(
        "hexpireat",
        -6,
        ADD_FAST,
        UPDATE,
        about(
            "7.4.0",
            EACH,
            "Sets the Unix time in seconds at which fields expire.",
            &[KEY, unix_time("unix-time-seconds"), CONDITION, FIELDS],
        ),
        Dispatch::Keys(hash::hexpireat),
    ),
    of(
        "hpexpireat",
        -6,
        ADD_FAST,
        UPDATE,
        about(
            "7.4.0",
            EACH,
            "Sets the Unix time in milliseconds at which fields expire.",
            &[KEY, unix_time("unix-time-milliseconds"), CONDITION, FIELDS],
        ),
        Dispatch::Keys(hash::hpexpireat),
    ),
    of(
        "httl",
        -5,
        READ_FAST,
        ACCESS,
        about("7.4.0", EACH, "Returns the remaining TTL of hash fields in seconds.", &[KEY, FIELDS]),
        Dispatch::Keys(hash::httl),
    ),
    of(
        "hpttl",
        -5,
        READ_FAST,
        ACCESS,
        about("7.4.0", EACH, "Returns the remaining TTL of hash fields in milliseconds.", &[KEY, FIELDS]),
        Dispatch::Keys(hash::hpttl),
    ),
    of(
        "hexpiretime",
        -5,
        READ_FAST,
        ACCESS,
        about("7.4.0", EACH, "Returns the Unix time in seconds at which fields expire.", &[KEY, FIELDS]),
        Dispatch::Keys(hash::hexpiretime),
    ),
    of(
        "hpexpiretime",
        -5,
        READ_FAST,
        ACCESS,
        about("7.4.0", EACH, "Returns the Unix time in milliseconds at which fields expire.", &[KEY, FIELDS]),
        Dispatch::Keys(hash::hpexpiretime),
    ),
    of(
        "hpersist",
        -5,
        WRITE_FAST,
        UPDATE,
        about("7.4.0", EACH, "Clears the TTL of hash fields.", &[KEY, FIELDS]),
        Dispatch::Keys(hash::hpersist),
    ),
    of(
        "hgetex",
        -5,
        WRITE_FAST,
        CHANGE,
        about(
            "8.0.0",
            EACH,
            "Returns the values of hash fields and optionally changes their TTL.",
            &[
                KEY,
                oneof(
                    "expiration",
                    &[
                        integer("seconds").token("EX"),
                        integer("milliseconds").token("PX"),
                        unix_time("unix-time-seconds").token("EXAT"),
                        unix_time("unix-time-milliseconds").token("PXAT"),
                        pure_token("persist", "PERSIST"),
                    ],
                )
                .optional(),
                FIELDS,
            ],
        ),
        Dispatch::Keys(hash::hgetex),
    ),
    of(
        "hsetex",
        -6,
        ADD_FAST,
        UPDATE,
        about(
            "8.0.0",
            EACH,
            "Sets hash fields, optionally with a TTL.",
            &[
                KEY,
                oneof("condition", &[pure_token("fnx", "FNX"), pure_token("fxx", "FXX")]).optional(),
                oneof(
                    "expiration",
                    &[
                        integer("seconds").token("EX"),
                        integer("milliseconds").token("PX"),
                        unix_time("unix-time-seconds").token("EXAT"),
                        unix_time("unix-time-milliseconds").token("PXAT"),
                        pure_token("keepttl", "KEEPTTL"),
                    ],
                )
                .optional(),
                block("fields", &[integer("numfields"), PAIRS]).token("FIELDS"),
            ],
        ),
        Dispatch::Keys(hash::hsetex),
    ),
    of(
        "hgetdel",
        -5,
        WRITE_FAST,
        &[keys(1, 0, 1, &["RW", "access", "delete"])],
        about("8.0.0", EACH, "Removes fields from a hash and returns their values.", &[KEY, FIELDS]),
        Dispatch::Keys(hash::hgetdel),
    ),
];
