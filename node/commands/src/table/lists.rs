//! Command table rows for lists.

use super::row::{KEY, counted_keys, docs, integer, key_arg, keys, oneof, pure_token, row, string_arg};
use crate::{Arg, Categories, Command, Dispatch, Docs, Flags, KeySpec, Routing, list};

const ADD_FAST: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST);
const WRITE_FAST: Flags = Flags::WRITE.or(Flags::FAST);
const READ_FAST: Flags = Flags::READONLY.or(Flags::FAST);
const READ: Flags = Flags::READONLY;
const ADD: Flags = Flags::WRITE.or(Flags::DENYOOM);
const WRITE: Flags = Flags::WRITE;
const WRITE_MOVABLE: Flags = Flags::WRITE.or(Flags::MOVABLE_KEYS);

const INSERT: &[KeySpec] = &[keys(1, 0, 1, &["RW", "insert"])];
const POP: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "delete"])];
const READ_METADATA: &[KeySpec] = &[keys(1, 0, 1, &["RO"])];
const ACCESS: &[KeySpec] = &[keys(1, 0, 1, &["RO", "access"])];
const UPDATE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "update"])];
const DELETE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "delete"])];
const MOVE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "delete"]), keys(2, 0, 1, &["RW", "insert"])];
const COUNTED_POP: &[KeySpec] = &[counted_keys(1, &["RW", "access", "delete"])];

const ELEMENT: Arg = string_arg("element");
const ELEMENTS: Arg = ELEMENT.multiple();
const WHERE: &[Arg] = &[pure_token("left", "LEFT"), pure_token("right", "RIGHT")];

const fn of(
    name: &'static str,
    arity: i16,
    flags: Flags,
    keys: &'static [KeySpec],
    docs: Docs,
    dispatch: Dispatch,
) -> Command {
    row(name, arity, flags, Categories::LIST, keys, docs, dispatch)
}

const fn about(since: &'static str, complexity: &'static str, summary: &'static str, args: &'static [Arg]) -> Docs {
    docs("list", since, complexity, summary, args)
}

pub(super) const ROWS: &[Command] = &[
    of(
        "lpush",
        -3,
        ADD_FAST,
        INSERT,
        about("1.0.0", "O(1) for each element", "Inserts elements at the head of a list.", &[KEY, ELEMENTS]),
        Dispatch::Keys(list::lpush),
    ),
    of(
        "rpush",
        -3,
        ADD_FAST,
        INSERT,
        about("1.0.0", "O(1) for each element", "Inserts elements at the tail of a list.", &[KEY, ELEMENTS]),
        Dispatch::Keys(list::rpush),
    ),
    of(
        "lpushx",
        -3,
        ADD_FAST,
        INSERT,
        about(
            "2.2.0",
            "O(1) for each element",
            "Inserts elements at the head of a list if the list exists.",
            &[KEY, ELEMENTS],
        ),
        Dispatch::Keys(list::lpushx),
    ),
    of(
        "rpushx",
        -3,
        ADD_FAST,
        INSERT,
        about(
            "2.2.0",
            "O(1) for each element",
            "Inserts elements at the tail of a list if the list exists.",
            &[KEY, ELEMENTS],
        ),
        Dispatch::Keys(list::rpushx),
    ),
    of(
        "lpop",
        -2,
        WRITE_FAST,
        POP,
        about(
            "1.0.0",
            "O(N) where N is the number of elements returned",
            "Pops elements from the head of a list.",
            &[KEY, integer("count").since("6.2.0").optional()],
        ),
        Dispatch::Keys(list::lpop),
    ),
    of(
        "rpop",
        -2,
        WRITE_FAST,
        POP,
        about(
            "1.0.0",
            "O(N) where N is the number of elements returned",
            "Pops elements from the tail of a list.",
            &[KEY, integer("count").since("6.2.0").optional()],
        ),
        Dispatch::Keys(list::rpop),
    ),
    of(
        "llen",
        2,
        READ_FAST,
        READ_METADATA,
        about("1.0.0", "O(1)", "Counts the elements in a list.", &[KEY]),
        Dispatch::Keys(list::llen),
    ),
    of(
        "lrange",
        4,
        READ,
        ACCESS,
        about(
            "1.0.0",
            "O(S+N) where S is the distance of the start from the end and N the number of elements",
            "Returns the list elements in an index range.",
            &[KEY, integer("start"), integer("stop")],
        ),
        Dispatch::Keys(list::lrange),
    ),
    of(
        "lindex",
        3,
        READ,
        ACCESS,
        about("1.0.0", "O(log N)", "Returns the list element at an index.", &[KEY, integer("index")]),
        Dispatch::Keys(list::lindex),
    ),
    of(
        "lset",
        4,
        ADD,
        UPDATE,
        about("1.0.0", "O(log N)", "Replaces the list element at an index.", &[KEY, integer("index"), ELEMENT]),
        Dispatch::Keys(list::lset),
    ),
    of(
        "linsert",
        5,
        ADD,
        INSERT,
        about(
            "2.2.0",
            "O(N) where N is the number of elements before the pivot",
            "Inserts an element before or after a pivot element.",
            &[
                KEY,
                oneof("where", &[pure_token("before", "BEFORE"), pure_token("after", "AFTER")]),
                string_arg("pivot"),
                ELEMENT,
            ],
        ),
        Dispatch::Keys(list::linsert),
    ),
    of(
        "lrem",
        4,
        WRITE,
        DELETE,
        about(
            "1.0.0",
            "O(N) where N is the number of elements",
            "Removes occurrences of an element from a list.",
            &[KEY, integer("count"), ELEMENT],
        ),
        Dispatch::Keys(list::lrem),
    ),
    of(
        "ltrim",
        4,
        WRITE,
        DELETE,
        about(
            "1.0.0",
            "O(N) where N is the number of elements removed",
            "Trims a list to an index range.",
            &[KEY, integer("start"), integer("stop")],
        ),
        Dispatch::Keys(list::ltrim),
    ),
    of(
        "lpos",
        -3,
        READ,
        ACCESS,
        about(
            "6.0.6",
            "O(N) where N is the number of elements",
            "Finds the positions of an element in a list.",
            &[
                KEY,
                ELEMENT,
                integer("rank").token("RANK").optional(),
                integer("num-matches").token("COUNT").optional(),
                integer("len").token("MAXLEN").optional(),
            ],
        ),
        Dispatch::Keys(list::lpos),
    ),
    Command {
        routing: Routing::SameSlot,
        ..of(
            "lmove",
            5,
            ADD,
            MOVE,
            about(
                "6.2.0",
                "O(1)",
                "Moves an element from either end of one list to either end of another.",
                &[
                    key_arg("source").at(0),
                    key_arg("destination").at(1),
                    oneof("wherefrom", WHERE),
                    oneof("whereto", WHERE),
                ],
            ),
            Dispatch::Keys(list::lmove),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "rpoplpush",
            3,
            ADD,
            MOVE,
            Docs {
                deprecated: Some(("6.2.0", "`LMOVE` with the `RIGHT` and `LEFT` arguments")),
                ..about(
                    "1.2.0",
                    "O(1)",
                    "Moves the tail of one list to the head of another.",
                    &[key_arg("source").at(0), key_arg("destination").at(1)],
                )
            },
            Dispatch::Keys(list::rpoplpush),
        )
    },
    Command {
        routing: Routing::Sequential,
        ..of(
            "lmpop",
            -4,
            WRITE_MOVABLE,
            COUNTED_POP,
            about(
                "7.0.0",
                "O(N+M) where N is the number of keys and M the number of elements returned",
                "Pops elements from the first non-empty list.",
                &[
                    integer("numkeys"),
                    KEY.multiple(),
                    oneof("where", WHERE),
                    integer("count").token("COUNT").optional(),
                ],
            ),
            Dispatch::Keys(list::lmpop),
        )
    },
];
