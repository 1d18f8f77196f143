//! Command table rows for bitmaps and HyperLogLog.

use super::row::{KEY, block, docs, integer, key_arg, keys, oneof, pure_token, row, string_arg};
use crate::{Arg, Categories, Command, Dispatch, Flags, InternalFlags, Routing, bitmap, hyperloglog};

const ADD: Flags = Flags::WRITE.or(Flags::DENYOOM);
const READ_FAST: Flags = Flags::READONLY.or(Flags::FAST);
const READ: Flags = Flags::READONLY;
const ADD_FAST: Flags = Flags::WRITE.or(Flags::DENYOOM).or(Flags::FAST);

const OFFSET: Arg = integer("offset");
const KIND: Arg = string_arg("encoding");
const UNIT: Arg = oneof("unit", &[pure_token("byte", "BYTE"), pure_token("bit", "BIT")]).since("7.0.0").optional();
const GET: Arg = block("get-block", &[KIND, OFFSET]).token("GET");
const ELEMENTS: Arg = string_arg("element").optional().multiple();

pub(super) const ROWS: &[Command] = &[
    row(
        "setbit",
        4,
        ADD,
        Categories::BITMAP,
        &[keys(1, 0, 1, &["RW", "access", "update"])],
        docs(
            "bitmap",
            "2.2.0",
            "O(N) where N is the length of the string",
            "Sets or clears one bit of a string.",
            &[KEY, OFFSET, integer("value")],
        ),
        Dispatch::Keys(bitmap::setbit),
    ),
    row(
        "getbit",
        3,
        READ_FAST,
        Categories::BITMAP,
        &[keys(1, 0, 1, &["RO", "access"])],
        docs("bitmap", "2.2.0", "O(1)", "Returns one bit of a string.", &[KEY, OFFSET]),
        Dispatch::Keys(bitmap::getbit),
    ),
    row(
        "bitcount",
        -2,
        READ,
        Categories::BITMAP,
        &[keys(1, 0, 1, &["RO", "access"])],
        docs(
            "bitmap",
            "2.6.0",
            "O(N)",
            "Returns the number of 1 bits in a string.",
            &[KEY, block("range", &[integer("start"), integer("end"), UNIT]).optional()],
        ),
        Dispatch::Keys(bitmap::bitcount),
    ),
    row(
        "bitpos",
        -3,
        READ,
        Categories::BITMAP,
        &[keys(1, 0, 1, &["RO", "access"])],
        docs(
            "bitmap",
            "2.8.7",
            "O(N)",
            "Returns the position of the first 1 or 0 bit in a string.",
            &[
                KEY,
                integer("bit"),
                block("range", &[integer("start"), block("end-unit-block", &[integer("end"), UNIT]).optional()])
                    .optional(),
            ],
        ),
        Dispatch::Keys(bitmap::bitpos),
    ),
    Command {
        routing: Routing::SameSlot,
        ..row(
            "bitop",
            -4,
            ADD,
            Categories::BITMAP,
            &[keys(2, 0, 1, &["OW", "update"]), keys(3, -1, 1, &["RO", "access"])],
            docs(
                "bitmap",
                "2.6.0",
                "O(N)",
                "Combines strings with a bitwise operation and stores the result.",
                &[
                    oneof(
                        "operation",
                        &[
                            pure_token("and", "AND"),
                            pure_token("or", "OR"),
                            pure_token("xor", "XOR"),
                            pure_token("not", "NOT"),
                        ],
                    ),
                    key_arg("destkey").at(0),
                    key_arg("key").at(1).multiple(),
                ],
            ),
            Dispatch::Keys(bitmap::bitop),
        )
    },
    row(
        "bitfield",
        -2,
        ADD,
        Categories::BITMAP,
        &[keys(1, 0, 1, &["RW", "access", "update", "variable_flags"])],
        docs(
            "bitmap",
            "3.2.0",
            "O(1) for each operation",
            "Reads and modifies integer fields of arbitrary bit width in a string.",
            &[
                KEY,
                oneof(
                    "operation",
                    &[
                        GET,
                        block(
                            "write",
                            &[
                                oneof(
                                    "overflow-block",
                                    &[pure_token("wrap", "WRAP"), pure_token("sat", "SAT"), pure_token("fail", "FAIL")],
                                )
                                .token("OVERFLOW")
                                .optional(),
                                oneof(
                                    "write-operation",
                                    &[
                                        block("set-block", &[KIND, OFFSET, integer("value")]).token("SET"),
                                        block("incrby-block", &[KIND, OFFSET, integer("increment")]).token("INCRBY"),
                                    ],
                                ),
                            ],
                        ),
                    ],
                )
                .optional()
                .multiple(),
            ],
        ),
        Dispatch::Keys(bitmap::bitfield),
    ),
    row(
        "bitfield_ro",
        -2,
        READ_FAST,
        Categories::BITMAP,
        &[keys(1, 0, 1, &["RO", "access"])],
        docs(
            "bitmap",
            "6.0.0",
            "O(1) for each operation",
            "Reads integer fields of arbitrary bit width from a string.",
            &[KEY, GET.optional().multiple()],
        ),
        Dispatch::Keys(bitmap::bitfield_ro),
    ),
    row(
        "pfadd",
        -2,
        ADD_FAST,
        Categories::HYPERLOGLOG,
        &[keys(1, 0, 1, &["RW", "insert"])],
        docs("hyperloglog", "2.8.9", "O(1) for each element", "Records elements in a HyperLogLog.", &[KEY, ELEMENTS]),
        Dispatch::Keys(hyperloglog::pfadd),
    ),
    Command {
        internal_flags: InternalFlags::PASSED_ON,
        routing: Routing::SameSlot,
        ..row(
            "pfcount",
            -2,
            READ,
            Categories::HYPERLOGLOG,
            &[keys(1, -1, 1, &["RW", "access"])],
            docs(
                "hyperloglog",
                "2.8.9",
                "O(N) where N is the number of keys",
                "Estimates the number of distinct elements across one or more HyperLogLogs.",
                &[KEY.multiple()],
            ),
            Dispatch::Keys(hyperloglog::pfcount),
        )
    },
    Command {
        routing: Routing::SameSlot,
        internal_flags: InternalFlags::KEEPS_TAGS,
        ..row(
            "pfmerge",
            -2,
            ADD,
            Categories::HYPERLOGLOG,
            &[keys(1, 0, 1, &["RW", "access", "insert"]), keys(2, -1, 1, &["RO", "access"])],
            docs(
                "hyperloglog",
                "2.8.9",
                "O(N) where N is the number of keys",
                "Merges HyperLogLogs into a destination key.",
                &[key_arg("destkey").at(0), key_arg("sourcekey").at(1).optional().multiple()],
            ),
            Dispatch::Keys(hyperloglog::pfmerge),
        )
    },
];
