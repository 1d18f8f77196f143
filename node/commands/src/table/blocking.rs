//! Command table rows for the blocking list and sorted set commands.

use super::row::{KEY, command, counted_keys, docs, double, integer, key_arg, keys, oneof, pure_token};
use crate::{Arg, Categories, Command, Dispatch, Docs, Flags, KeySpec, Routing, blocking};

const WRITE: Flags = Flags::WRITE.or(Flags::BLOCKING);
const ADD: Flags = WRITE.or(Flags::DENYOOM);
const WRITE_FAST: Flags = WRITE.or(Flags::FAST);
const WRITE_MOVABLE: Flags = WRITE.or(Flags::MOVABLE_KEYS);

const POP: &[KeySpec] = &[keys(1, -2, 1, &["RW", "access", "delete"])];
const MOVE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "delete"]), keys(2, 0, 1, &["RW", "insert"])];
const COUNTED_POP: &[KeySpec] = &[counted_keys(2, &["RW", "access", "delete"])];

const TIMEOUT: Arg = double("timeout");
const COUNT: Arg = integer("count").token("COUNT").optional();
const SIDES: &[Arg] = &[pure_token("left", "LEFT"), pure_token("right", "RIGHT")];
const ENDS: &[Arg] = &[pure_token("min", "MIN"), pure_token("max", "MAX")];

#[allow(clippy::too_many_arguments)]
const fn of(
    name: &'static str,
    arity: i16,
    flags: Flags,
    groups: Categories,
    keys: &'static [KeySpec],
    routing: Routing,
    docs: Docs,
    dispatch: Dispatch,
) -> Command {
    Command { keys, docs, routing, ..command(name, arity, flags, groups, dispatch) }
}

const fn list(since: &'static str, complexity: &'static str, summary: &'static str, args: &'static [Arg]) -> Docs {
    docs("list", since, complexity, summary, args)
}

const fn sorted(since: &'static str, complexity: &'static str, summary: &'static str, args: &'static [Arg]) -> Docs {
    docs("sorted-set", since, complexity, summary, args)
}

pub(super) const ROWS: &[Command] = &[
    of(
        "blpop",
        -3,
        WRITE,
        Categories::LIST,
        POP,
        Routing::Sequential,
        list(
            "2.0.0",
            "O(N) where N is the number of keys",
            "Pops the head of the first non-empty list, blocking if all are empty.",
            &[KEY.multiple(), TIMEOUT],
        ),
        Dispatch::Keys(blocking::blpop),
    ),
    of(
        "brpop",
        -3,
        WRITE,
        Categories::LIST,
        POP,
        Routing::Sequential,
        list(
            "2.0.0",
            "O(N) where N is the number of keys",
            "Pops the tail of the first non-empty list, blocking if all are empty.",
            &[KEY.multiple(), TIMEOUT],
        ),
        Dispatch::Keys(blocking::brpop),
    ),
    of(
        "blmove",
        6,
        ADD,
        Categories::LIST,
        MOVE,
        Routing::SameSlot,
        list(
            "6.2.0",
            "O(1)",
            "Moves an element from one list to another, blocking if the source is empty.",
            &[
                key_arg("source").at(0),
                key_arg("destination").at(1),
                oneof("wherefrom", SIDES),
                oneof("whereto", SIDES),
                TIMEOUT,
            ],
        ),
        Dispatch::Keys(blocking::blmove),
    ),
    of(
        "brpoplpush",
        4,
        ADD,
        Categories::LIST,
        MOVE,
        Routing::SameSlot,
        Docs {
            deprecated: Some(("6.2.0", "`BLMOVE` with the `RIGHT` and `LEFT` arguments")),
            ..list(
                "2.2.0",
                "O(1)",
                "Moves the tail of one list to the head of another, blocking if the source is empty.",
                &[key_arg("source").at(0), key_arg("destination").at(1), TIMEOUT],
            )
        },
        Dispatch::Keys(blocking::brpoplpush),
    ),
    of(
        "blmpop",
        -5,
        WRITE_MOVABLE,
        Categories::LIST,
        COUNTED_POP,
        Routing::Sequential,
        list(
            "7.0.0",
            "O(N+M) where N is the number of keys and M the number of elements returned",
            "Pops elements from the first non-empty list, blocking if all are empty.",
            &[TIMEOUT, integer("numkeys"), KEY.multiple(), oneof("where", SIDES), COUNT],
        ),
        Dispatch::Keys(blocking::blmpop),
    ),
    of(
        "bzpopmin",
        -3,
        WRITE_FAST,
        Categories::SORTED_SET,
        POP,
        Routing::Sequential,
        sorted(
            "5.0.0",
            "O(log(N)) where N is the number of elements",
            "Pops the lowest-scoring member of the first non-empty sorted set, blocking if all are empty.",
            &[KEY.multiple(), TIMEOUT],
        ),
        Dispatch::Keys(blocking::bzpopmin),
    ),
    of(
        "bzpopmax",
        -3,
        WRITE_FAST,
        Categories::SORTED_SET,
        POP,
        Routing::Sequential,
        sorted(
            "5.0.0",
            "O(log(N)) where N is the number of elements",
            "Pops the highest-scoring member of the first non-empty sorted set, blocking if all are empty.",
            &[KEY.multiple(), TIMEOUT],
        ),
        Dispatch::Keys(blocking::bzpopmax),
    ),
    of(
        "bzmpop",
        -5,
        WRITE_MOVABLE,
        Categories::SORTED_SET,
        COUNTED_POP,
        Routing::Sequential,
        sorted(
            "7.0.0",
            "O(K) + O(M*log(N)) where K is the number of keys, N the size of the set and M the number of \
                 members returned",
            "Pops members from the first non-empty sorted set, blocking if all are empty.",
            &[TIMEOUT, integer("numkeys"), KEY.multiple(), oneof("where", ENDS), COUNT],
        ),
        Dispatch::Keys(blocking::bzmpop),
    ),
];
