//! Command table rows for sorted sets.

use super::row::{
    KEY, block, counted_keys, docs, double, integer, key_arg, keys, oneof, pattern, pure_token, row, string_arg,
};
use crate::collection::SetOperation;
use crate::{
    Arg, Categories, Command, Dispatch, Docs, Flags, InternalFlags, KeySpec, Routing, sorted_set, sorted_set::combine,
};

const ADD_FAST: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST);
const WRITE_FAST: Flags = Flags::WRITE.or(Flags::FAST);
const READ_FAST: Flags = Flags::READONLY.or(Flags::FAST);
const READ: Flags = Flags::READONLY;
const ADD: Flags = Flags::WRITE.or(Flags::DENYOOM);
const WRITE: Flags = Flags::WRITE;
const WRITE_MOVABLE: Flags = Flags::WRITE.or(Flags::MOVABLE_KEYS);
const READ_MOVABLE: Flags = Flags::READONLY.or(Flags::MOVABLE_KEYS);
const ADD_MOVABLE: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::MOVABLE_KEYS);

const UPDATE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "update"])];
const CHANGE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "update"])];
const DELETE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "delete"])];
const READ_METADATA: &[KeySpec] = &[keys(1, 0, 1, &["RO"])];
const ACCESS: &[KeySpec] = &[keys(1, 0, 1, &["RO", "access"])];
const STORE_ONE: &[KeySpec] = &[keys(1, 0, 1, &["OW", "update"]), keys(2, 0, 1, &["RO", "access"])];
const POP: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "delete"])];
const COUNTED_POP: &[KeySpec] = &[counted_keys(1, &["RW", "access", "delete"])];
const COUNTED: &[KeySpec] = &[counted_keys(1, &["RO", "access"])];
const STORE_COUNTED: &[KeySpec] = &[keys(1, 0, 1, &["OW", "update"]), counted_keys(2, &["RO", "access"])];

const MEMBER: Arg = string_arg("member");
const MEMBERS: Arg = MEMBER.multiple();
const TARGET: Arg = key_arg("destination").at(0);
const SOURCES: Arg = key_arg("key").at(1).multiple();
const WITH_SCORES: Arg = pure_token("withscores", "WITHSCORES").optional();
const LIMIT: Arg = block("limit", &[integer("offset"), integer("count")]).token("LIMIT").optional();
const SORT_BY: Arg = oneof("sortby", &[pure_token("byscore", "BYSCORE"), pure_token("bylex", "BYLEX")]).optional();
const REV: Arg = pure_token("rev", "REV").optional();
const WEIGHTS: Arg = integer("weight").token("WEIGHTS").optional().multiple();
const AGGREGATE: Arg =
    oneof("aggregate", &[pure_token("sum", "SUM"), pure_token("min", "MIN"), pure_token("max", "MAX")])
        .token("AGGREGATE")
        .optional();
const ENDS: &[Arg] = &[pure_token("min", "MIN"), pure_token("max", "MAX")];

const fn of(
    name: &'static str,
    arity: i16,
    flags: Flags,
    keys: &'static [KeySpec],
    docs: Docs,
    dispatch: Dispatch,
) -> Command {
    row(name, arity, flags, Categories::SORTED_SET, keys, docs, dispatch)
}

const fn about(since: &'static str, complexity: &'static str, summary: &'static str, args: &'static [Arg]) -> Docs {
    docs("sorted-set", since, complexity, summary, args)
}

pub(super) const ROWS: &[Command] = &[
    of(
        "zadd",
        -4,
        ADD_FAST,
        UPDATE,
        about(
            "1.2.0",
            "O(log(N)) for each element",
            "Adds members to a sorted set or changes their scores.",
            &[
                KEY,
                oneof("condition", &[pure_token("nx", "NX"), pure_token("xx", "XX")]).since("3.0.2").optional(),
                oneof("comparison", &[pure_token("gt", "GT"), pure_token("lt", "LT")]).since("6.2.0").optional(),
                pure_token("change", "CH").since("3.0.2").optional(),
                pure_token("increment", "INCR").since("3.0.2").optional(),
                block("data", &[double("score"), MEMBER]).multiple(),
            ],
        ),
        Dispatch::Keys(sorted_set::zadd),
    ),
    of(
        "zincrby",
        4,
        ADD_FAST,
        CHANGE,
        about("1.2.0", "O(log(N))", "Adds a number to a member's score.", &[KEY, integer("increment"), MEMBER]),
        Dispatch::Keys(sorted_set::zincrby),
    ),
    of(
        "zrem",
        -3,
        WRITE_FAST,
        DELETE,
        about(
            "1.2.0",
            "O(M*log(N)) where M is the number of members",
            "Removes members from a sorted set.",
            &[KEY, MEMBERS],
        ),
        Dispatch::Keys(sorted_set::zrem),
    ),
    of(
        "zcard",
        2,
        READ_FAST,
        READ_METADATA,
        about("1.2.0", "O(1)", "Counts the members of a sorted set.", &[KEY]),
        Dispatch::Keys(sorted_set::zcard),
    ),
    of(
        "zscore",
        3,
        READ_FAST,
        ACCESS,
        about("1.2.0", "O(1)", "Returns a member's score.", &[KEY, MEMBER]),
        Dispatch::Keys(sorted_set::zscore),
    ),
    of(
        "zmscore",
        -3,
        READ_FAST,
        ACCESS,
        about(
            "6.2.0",
            "O(N) where N is the number of members given",
            "Returns the scores of the given members.",
            &[KEY, MEMBERS],
        ),
        Dispatch::Keys(sorted_set::zmscore),
    ),
    of(
        "zrank",
        -3,
        READ_FAST,
        ACCESS,
        about(
            "2.0.0",
            "O(log(N))",
            "Returns a member's rank, counting from the lowest score.",
            &[KEY, MEMBER, pure_token("withscore", "WITHSCORE").since("7.2.0").optional()],
        ),
        Dispatch::Keys(sorted_set::zrank),
    ),
    of(
        "zrevrank",
        -3,
        READ_FAST,
        ACCESS,
        about(
            "2.0.0",
            "O(log(N))",
            "Returns a member's rank, counting from the highest score.",
            &[KEY, MEMBER, pure_token("withscore", "WITHSCORE").since("7.2.0").optional()],
        ),
        Dispatch::Keys(sorted_set::zrevrank),
    ),
    of(
        "zcount",
        4,
        READ_FAST,
        ACCESS,
        about("2.0.0", "O(log(N))", "Counts the members in a score range.", &[KEY, double("min"), double("max")]),
        Dispatch::Keys(sorted_set::zcount),
    ),
    of(
        "zlexcount",
        4,
        READ_FAST,
        ACCESS,
        about(
            "2.8.9",
            "O(log(N))",
            "Counts the members in a lexicographic range.",
            &[KEY, string_arg("min"), string_arg("max")],
        ),
        Dispatch::Keys(sorted_set::zlexcount),
    ),
    of(
        "zrange",
        -4,
        READ,
        ACCESS,
        about(
            "1.2.0",
            "O(log(N)+M) where N is the size of the set and M the number of elements returned",
            "Returns the members in a rank, score or lexicographic range.",
            &[KEY, string_arg("start"), string_arg("stop"), SORT_BY, REV, LIMIT, WITH_SCORES],
        ),
        Dispatch::Keys(sorted_set::zrange),
    ),
    of(
        "zrevrange",
        -4,
        READ,
        ACCESS,
        Docs {
            deprecated: Some(("6.2.0", "`ZRANGE` with the `REV` argument")),
            ..about(
                "1.2.0",
                "O(log(N)+M) where N is the size of the set and M the number of elements returned",
                "Returns the members in a rank range, highest score first.",
                &[KEY, integer("start"), integer("stop"), WITH_SCORES],
            )
        },
        Dispatch::Keys(sorted_set::zrevrange),
    ),
    of(
        "zrangebyscore",
        -4,
        READ,
        ACCESS,
        Docs {
            deprecated: Some(("6.2.0", "`ZRANGE` with the `BYSCORE` argument")),
            ..about(
                "1.0.5",
                "O(log(N)+M) where N is the size of the set and M the number of elements returned",
                "Returns the members in a score range.",
                &[KEY, double("min"), double("max"), WITH_SCORES, LIMIT],
            )
        },
        Dispatch::Keys(sorted_set::zrangebyscore),
    ),
    of(
        "zrevrangebyscore",
        -4,
        READ,
        ACCESS,
        Docs {
            deprecated: Some(("6.2.0", "`ZRANGE` with the `REV` and `BYSCORE` arguments")),
            ..about(
                "2.2.0",
                "O(log(N)+M) where N is the size of the set and M the number of elements returned",
                "Returns the members in a score range, highest score first.",
                &[KEY, double("max"), double("min"), WITH_SCORES, LIMIT],
            )
        },
        Dispatch::Keys(sorted_set::zrevrangebyscore),
    ),
    of(
        "zrangebylex",
        -4,
        READ,
        ACCESS,
        Docs {
            deprecated: Some(("6.2.0", "`ZRANGE` with the `BYLEX` argument")),
            ..about(
                "2.8.9",
                "O(log(N)+M) where N is the size of the set and M the number of elements returned",
                "Returns the members in a lexicographic range.",
                &[KEY, string_arg("min"), string_arg("max"), LIMIT],
            )
        },
        Dispatch::Keys(sorted_set::zrangebylex),
    ),
    of(
        "zrevrangebylex",
        -4,
        READ,
        ACCESS,
        Docs {
            deprecated: Some(("6.2.0", "`ZRANGE` with the `REV` and `BYLEX` arguments")),
            ..about(
                "2.8.9",
                "O(log(N)+M) where N is the size of the set and M the number of elements returned",
                "Returns the members in a lexicographic range, in descending order.",
                &[KEY, string_arg("max"), string_arg("min"), LIMIT],
            )
        },
        Dispatch::Keys(sorted_set::zrevrangebylex),
    ),
    Command {
        routing: Routing::SameSlot,
        ..of(
            "zrangestore",
            -5,
            ADD,
            STORE_ONE,
            about(
                "6.2.0",
                "O(log(N)+M) where M is the number of elements stored",
                "Copies a range of members to another key.",
                &[TARGET, key_arg("source").at(1), string_arg("min"), string_arg("max"), SORT_BY, REV, LIMIT],
            ),
            Dispatch::Keys(sorted_set::zrangestore),
        )
    },
    of(
        "zremrangebyrank",
        4,
        WRITE,
        DELETE,
        about(
            "2.0.0",
            "O(log(N)+M) where M is the number of elements removed",
            "Removes the members in a rank range.",
            &[KEY, integer("start"), integer("stop")],
        ),
        Dispatch::Keys(sorted_set::zremrangebyrank),
    ),
    of(
        "zremrangebyscore",
        4,
        WRITE,
        DELETE,
        about(
            "1.2.0",
            "O(log(N)+M) where M is the number of elements removed",
            "Removes the members in a score range.",
            &[KEY, double("min"), double("max")],
        ),
        Dispatch::Keys(sorted_set::zremrangebyscore),
    ),
    of(
        "zremrangebylex",
        4,
        WRITE,
        DELETE,
        about(
            "2.8.9",
            "O(log(N)+M) where M is the number of elements removed",
            "Removes the members in a lexicographic range.",
            &[KEY, string_arg("min"), string_arg("max")],
        ),
        Dispatch::Keys(sorted_set::zremrangebylex),
    ),
    of(
        "zpopmin",
        -2,
        WRITE_FAST,
        POP,
        about(
            "5.0.0",
            "O(log(N)*M) where M is the number of elements returned",
            "Pops the members with the lowest scores.",
            &[KEY, integer("count").optional()],
        ),
        Dispatch::Keys(sorted_set::zpopmin),
    ),
    of(
        "zpopmax",
        -2,
        WRITE_FAST,
        POP,
        about(
            "5.0.0",
            "O(log(N)*M) where M is the number of elements returned",
            "Pops the members with the highest scores.",
            &[KEY, integer("count").optional()],
        ),
        Dispatch::Keys(sorted_set::zpopmax),
    ),
    Command {
        routing: Routing::Sequential,
        ..of(
            "zmpop",
            -4,
            WRITE_MOVABLE,
            COUNTED_POP,
            about(
                "7.0.0",
                "O(K)+O(M*log(N)) where K is the number of keys and M the number of elements returned",
                "Pops members from the first non-empty sorted set.",
                &[integer("numkeys"), KEY.multiple(), oneof("where", ENDS), integer("count").token("COUNT").optional()],
            ),
            Dispatch::Keys(sorted_set::zmpop),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "zunion",
            -3,
            READ_MOVABLE,
            COUNTED,
            about(
                "6.2.0",
                "O(N)+O(M*log(M)) where N is the total size of the sets and M the size of the result",
                "Computes the union of sorted sets.",
                &[integer("numkeys"), KEY.multiple(), WEIGHTS, AGGREGATE, WITH_SCORES],
            ),
            Dispatch::Keys(|context| combine::joined(context, SetOperation::Union)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "zinter",
            -3,
            READ_MOVABLE,
            COUNTED,
            about(
                "6.2.0",
                "O(N*K)+O(M*log(M)) where N is the smallest size, K the number of sets and M the size of the result",
                "Computes the intersection of sorted sets.",
                &[integer("numkeys"), KEY.multiple(), WEIGHTS, AGGREGATE, WITH_SCORES],
            ),
            Dispatch::Keys(|context| combine::joined(context, SetOperation::Intersection)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "zdiff",
            -3,
            READ_MOVABLE,
            COUNTED,
            about(
                "6.2.0",
                "O(L + (N-K)log(N)) where L is the total size of the sets, N the size of the first and K \
                     the size of the result",
                "Computes the difference between the first sorted set and the others.",
                &[integer("numkeys"), KEY.multiple(), WITH_SCORES],
            ),
            Dispatch::Keys(|context| combine::joined(context, SetOperation::Difference)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "zunionstore",
            -4,
            ADD_MOVABLE,
            STORE_COUNTED,
            about(
                "2.0.0",
                "O(N)+O(M*log(M)) where N is the total size of the sets and M the size of the result",
                "Computes the union of sorted sets and stores it.",
                &[TARGET, integer("numkeys"), SOURCES, WEIGHTS, AGGREGATE],
            ),
            Dispatch::Keys(|context| combine::joined_and_stored(context, SetOperation::Union)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "zinterstore",
            -4,
            ADD_MOVABLE,
            STORE_COUNTED,
            about(
                "2.0.0",
                "O(N*K)+O(M*log(M)) where N is the smallest size, K the number of sets and M the size of the result",
                "Computes the intersection of sorted sets and stores it.",
                &[TARGET, integer("numkeys"), SOURCES, WEIGHTS, AGGREGATE],
            ),
            Dispatch::Keys(|context| combine::joined_and_stored(context, SetOperation::Intersection)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "zdiffstore",
            -4,
            ADD_MOVABLE,
            STORE_COUNTED,
            about(
                "6.2.0",
                "O(L + (N-K)log(N)) where L is the total size of the sets, N the size of the first and K \
                     the size of the result",
                "Computes the difference between the first sorted set and the others and stores it.",
                &[TARGET, integer("numkeys"), SOURCES],
            ),
            Dispatch::Keys(|context| combine::joined_and_stored(context, SetOperation::Difference)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "zintercard",
            -3,
            READ_MOVABLE,
            COUNTED,
            about(
                "7.0.0",
                "O(N*K) where N is the smallest size and K the number of sets",
                "Counts the members in the intersection of sorted sets.",
                &[integer("numkeys"), KEY.multiple(), integer("limit").token("LIMIT").optional()],
            ),
            Dispatch::Keys(combine::zintercard),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        ..of(
            "zrandmember",
            -2,
            READ,
            ACCESS,
            about(
                "6.2.0",
                "O(N) where N is the number of elements returned",
                "Returns randomly chosen members of a sorted set.",
                &[
                    KEY,
                    block("options", &[integer("count"), pure_token("withscores", "WITHSCORES").optional()]).optional(),
                ],
            ),
            Dispatch::Keys(sorted_set::zrandmember),
        )
    },
    Command {
        internal_flags: InternalFlags::SCANS_COLLECTION,
        tips: &["nondeterministic_output"],
        ..of(
            "zscan",
            -3,
            READ,
            ACCESS,
            about(
                "2.8.0",
                "O(1) per call, O(N) for a full iteration",
                "Scans the members and scores of a sorted set with a cursor.",
                &[
                    KEY,
                    integer("cursor"),
                    pattern("pattern").token("MATCH").optional(),
                    integer("count").token("COUNT").optional(),
                ],
            ),
            Dispatch::Keys(sorted_set::zscan),
        )
    },
];
