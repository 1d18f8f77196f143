//! Command table rows for sets.

use super::row::{KEY, counted_keys, docs, integer, key_arg, keys, pattern, row, string_arg};
use crate::collection::SetOperation;
use crate::{Arg, Categories, Command, Dispatch, Docs, Flags, InternalFlags, KeySpec, Routing, set};

const ADD_FAST: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST);
const WRITE_FAST: Flags = Flags::WRITE.or(Flags::FAST);
const READ_FAST: Flags = Flags::READONLY.or(Flags::FAST);
const READ: Flags = Flags::READONLY;
const ADD: Flags = Flags::WRITE.or(Flags::DENYOOM);
const READ_MOVABLE: Flags = Flags::READONLY.or(Flags::MOVABLE_KEYS);

const INSERT: &[KeySpec] = &[keys(1, 0, 1, &["RW", "insert"])];
const DELETE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "delete"])];
const READ_METADATA: &[KeySpec] = &[keys(1, 0, 1, &["RO"])];
const ACCESS: &[KeySpec] = &[keys(1, 0, 1, &["RO", "access"])];
const POP: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "delete"])];
const MOVE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "delete"]), keys(2, 0, 1, &["RW", "insert"])];
const MANY: &[KeySpec] = &[keys(1, -1, 1, &["RO", "access"])];
const STORE: &[KeySpec] = &[keys(1, 0, 1, &["OW", "update"]), keys(2, -1, 1, &["RO", "access"])];
const COUNTED: &[KeySpec] = &[counted_keys(1, &["RO", "access"])];

const MEMBER: Arg = string_arg("member");
const MEMBERS: Arg = MEMBER.multiple();
const TARGET: Arg = key_arg("destination").at(0);
const SOURCES: Arg = key_arg("key").at(1).multiple();

const fn of(
    name: &'static str,
    arity: i16,
    flags: Flags,
    keys: &'static [KeySpec],
    docs: Docs,
    dispatch: Dispatch,
) -> Command {
    row(name, arity, flags, Categories::SET, keys, docs, dispatch)
}

const fn about(since: &'static str, complexity: &'static str, summary: &'static str, args: &'static [Arg]) -> Docs {
    docs("set", since, complexity, summary, args)
}

pub(super) const ROWS: &[Command] = &[
    of(
        "sadd",
        -3,
        ADD_FAST,
        INSERT,
        about("1.0.0", "O(1) for each member", "Adds members to a set.", &[KEY, MEMBERS]),
        Dispatch::Keys(set::sadd),
    ),
    of(
        "srem",
        -3,
        WRITE_FAST,
        DELETE,
        about("1.0.0", "O(N) where N is the number of members", "Removes members from a set.", &[KEY, MEMBERS]),
        Dispatch::Keys(set::srem),
    ),
    of(
        "scard",
        2,
        READ_FAST,
        READ_METADATA,
        about("1.0.0", "O(1)", "Counts the members of a set.", &[KEY]),
        Dispatch::Keys(set::scard),
    ),
    of(
        "sismember",
        3,
        READ_FAST,
        READ_METADATA,
        about("1.0.0", "O(1)", "Checks whether a set contains a member.", &[KEY, MEMBER]),
        Dispatch::Keys(set::sismember),
    ),
    of(
        "smismember",
        -3,
        READ_FAST,
        READ_METADATA,
        about(
            "6.2.0",
            "O(N) where N is the number of members given",
            "Checks which of the given members a set contains.",
            &[KEY, MEMBERS],
        ),
        Dispatch::Keys(set::smismember),
    ),
    Command {
        tips: &["nondeterministic_output_order"],
        ..of(
            "smembers",
            2,
            READ,
            ACCESS,
            about("1.0.0", "O(N) where N is the size of the set", "Lists the members of a set.", &[KEY]),
            Dispatch::Keys(set::smembers),
        )
    },
    Command {
        internal_flags: InternalFlags::SCANS_COLLECTION,
        tips: &["nondeterministic_output"],
        ..of(
            "sscan",
            -3,
            READ,
            ACCESS,
            about(
                "2.8.0",
                "O(1) per call, O(N) for a full iteration",
                "Scans the members of a set with a cursor.",
                &[
                    KEY,
                    integer("cursor"),
                    pattern("pattern").token("MATCH").optional(),
                    integer("count").token("COUNT").optional(),
                ],
            ),
            Dispatch::Keys(set::sscan),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        ..of(
            "srandmember",
            -2,
            READ,
            ACCESS,
            about(
                "1.0.0",
                "O(N) where N is the number of members returned",
                "Returns randomly chosen members of a set.",
                &[KEY, integer("count").since("2.6.0").optional()],
            ),
            Dispatch::Keys(set::srandmember),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        ..of(
            "spop",
            -2,
            WRITE_FAST,
            POP,
            about(
                "1.0.0",
                "O(N) where N is the number of members returned",
                "Pops randomly chosen members from a set.",
                &[KEY, integer("count").since("3.2.0").optional()],
            ),
            Dispatch::Keys(set::spop),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "smove",
            4,
            WRITE_FAST,
            MOVE,
            about(
                "1.0.0",
                "O(1)",
                "Moves a member between two sets.",
                &[key_arg("source").at(0), key_arg("destination").at(1), MEMBER],
            ),
            Dispatch::Keys(set::smove),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        routing: Routing::SameSlot,
        ..of(
            "sunion",
            -2,
            READ,
            MANY,
            about(
                "1.0.0",
                "O(N) where N is the number of members of all sets",
                "Computes the union of sets.",
                &[KEY.multiple()],
            ),
            Dispatch::Keys(|context| set::joined(context, SetOperation::Union)),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        routing: Routing::SameSlot,
        ..of(
            "sinter",
            -2,
            READ,
            MANY,
            about(
                "1.0.0",
                "O(N*M) where N is the size of the smallest set and M the number of sets",
                "Computes the intersection of sets.",
                &[KEY.multiple()],
            ),
            Dispatch::Keys(|context| set::joined(context, SetOperation::Intersection)),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        routing: Routing::SameSlot,
        ..of(
            "sdiff",
            -2,
            READ,
            MANY,
            about(
                "1.0.0",
                "O(N) where N is the number of members of all sets",
                "Computes the difference between the first set and the others.",
                &[KEY.multiple()],
            ),
            Dispatch::Keys(|context| set::joined(context, SetOperation::Difference)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "sunionstore",
            -3,
            ADD,
            STORE,
            about(
                "1.0.0",
                "O(N) where N is the number of members of all sets",
                "Computes the union of sets and stores it.",
                &[TARGET, SOURCES],
            ),
            Dispatch::Keys(|context| set::joined_and_stored(context, SetOperation::Union)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "sinterstore",
            -3,
            ADD,
            STORE,
            about(
                "1.0.0",
                "O(N*M) where N is the size of the smallest set and M the number of sets",
                "Computes the intersection of sets and stores it.",
                &[TARGET, SOURCES],
            ),
            Dispatch::Keys(|context| set::joined_and_stored(context, SetOperation::Intersection)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "sdiffstore",
            -3,
            ADD,
            STORE,
            about(
                "1.0.0",
                "O(N) where N is the number of members of all sets",
                "Computes the difference between the first set and the others and stores it.",
                &[TARGET, SOURCES],
            ),
            Dispatch::Keys(|context| set::joined_and_stored(context, SetOperation::Difference)),
        )
    },
    Command {
        routing: Routing::SameSlot,
        ..of(
            "sintercard",
            -3,
            READ_MOVABLE,
            COUNTED,
            about(
                "7.0.0",
                "O(N*M) where N is the size of the smallest set and M the number of sets",
                "Counts the members in the intersection of sets.",
                &[integer("numkeys"), KEY.multiple(), integer("limit").token("LIMIT").optional()],
            ),
            Dispatch::Keys(set::sintercard),
        )
    },
];
