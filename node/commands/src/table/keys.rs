//! Command table rows for commands that apply to keys of any type.

use super::row::{KEY, command, docs, integer, key_arg, keys, oneof, pattern, pure_token, string_arg, unix_time};
use crate::{Categories, Command, Dispatch, Flags, Gather, Handler, InternalFlags, Merge, Routing, key};

pub(super) const ROWS: &[Command] = &[
    Command {
        keys: &[keys(1, -1, 1, &["RM", "delete"])],
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        routing: Routing::Split(Merge::Sum),
        docs: docs(
            "generic",
            "1.0.0",
            "O(N) where N is the number of keys",
            "Deletes keys and returns how many existed.",
            &[KEY.multiple()],
        ),
        ..command("del", -2, Flags::WRITE, Categories::KEYSPACE, Dispatch::Keys(key::del))
    },
    Command {
        keys: &[keys(1, -1, 1, &["RM", "delete"])],
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        routing: Routing::Split(Merge::Sum),
        docs: docs(
            "generic",
            "4.0.0",
            "O(N) where N is the number of keys",
            "Deletes keys and returns how many existed.",
            &[KEY.multiple()],
        ),
        ..command("unlink", -2, Flags::WRITE.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::unlink))
    },
    Command {
        keys: &[keys(1, -1, 1, &["RO"])],
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        routing: Routing::Split(Merge::Sum),
        docs: docs(
            "generic",
            "1.0.0",
            "O(N) where N is the number of keys",
            "Counts how many of the keys exist. A key given twice counts twice.",
            &[KEY.multiple()],
        ),
        ..command("exists", -2, Flags::READONLY.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::exists))
    },
    Command {
        keys: &[keys(1, -1, 1, &["RO"])],
        tips: &["request_policy:multi_shard", "response_policy:agg_sum"],
        routing: Routing::Split(Merge::Sum),
        docs: docs(
            "generic",
            "3.2.1",
            "O(N) where N is the number of keys",
            "Marks keys as recently used and returns how many exist.",
            &[KEY.multiple()],
        ),
        ..command("touch", -2, Flags::READONLY.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::touch))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO"])],
        routing: Routing::Single,
        docs: docs("generic", "1.0.0", "O(1)", "Returns the type of a key's value.", &[KEY]),
        ..command("type", 2, Flags::READONLY.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::type_of))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "update"])],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "1.0.0",
            "O(1)",
            "Sets a key's TTL in seconds.",
            &[
                KEY,
                integer("seconds"),
                oneof(
                    "condition",
                    &[pure_token("nx", "NX"), pure_token("xx", "XX"), pure_token("gt", "GT"), pure_token("lt", "LT")],
                )
                .since("7.0.0")
                .optional(),
            ],
        ),
        ..command("expire", -3, Flags::WRITE.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::expire))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "update"])],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "2.6.0",
            "O(1)",
            "Sets a key's TTL in milliseconds.",
            &[
                KEY,
                integer("milliseconds"),
                oneof(
                    "condition",
                    &[pure_token("nx", "NX"), pure_token("xx", "XX"), pure_token("gt", "GT"), pure_token("lt", "LT")],
                )
                .since("7.0.0")
                .optional(),
            ],
        ),
        ..command("pexpire", -3, Flags::WRITE.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::pexpire))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "update"])],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "1.2.0",
            "O(1)",
            "Sets the Unix time in seconds at which a key expires.",
            &[
                KEY,
                unix_time("unix-time-seconds"),
                oneof(
                    "condition",
                    &[pure_token("nx", "NX"), pure_token("xx", "XX"), pure_token("gt", "GT"), pure_token("lt", "LT")],
                )
                .since("7.0.0")
                .optional(),
            ],
        ),
        ..command("expireat", -3, Flags::WRITE.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::expireat))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "update"])],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "2.6.0",
            "O(1)",
            "Sets the Unix time in milliseconds at which a key expires.",
            &[
                KEY,
                unix_time("unix-time-milliseconds"),
                oneof(
                    "condition",
                    &[pure_token("nx", "NX"), pure_token("xx", "XX"), pure_token("gt", "GT"), pure_token("lt", "LT")],
                )
                .since("7.0.0")
                .optional(),
            ],
        ),
        ..command("pexpireat", -3, Flags::WRITE.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::pexpireat))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"])],
        tips: &["nondeterministic_output"],
        routing: Routing::Single,
        docs: docs("generic", "1.0.0", "O(1)", "Returns a key's remaining TTL in seconds.", &[KEY]),
        ..command("ttl", 2, Flags::READONLY.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::ttl))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"])],
        tips: &["nondeterministic_output"],
        routing: Routing::Single,
        docs: docs("generic", "2.6.0", "O(1)", "Returns a key's remaining TTL in milliseconds.", &[KEY]),
        ..command("pttl", 2, Flags::READONLY.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::pttl))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"])],
        routing: Routing::Single,
        docs: docs("generic", "7.0.0", "O(1)", "Returns the Unix time in seconds at which a key expires.", &[KEY]),
        ..command(
            "expiretime",
            2,
            Flags::READONLY.or(Flags::FAST),
            Categories::KEYSPACE,
            Dispatch::Keys(key::expiretime),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"])],
        routing: Routing::Single,
        docs: docs("generic", "7.0.0", "O(1)", "Returns the Unix time in milliseconds at which a key expires.", &[KEY]),
        ..command(
            "pexpiretime",
            2,
            Flags::READONLY.or(Flags::FAST),
            Categories::KEYSPACE,
            Dispatch::Keys(key::pexpiretime),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "update"])],
        routing: Routing::Single,
        docs: docs("generic", "2.2.0", "O(1)", "Clears a key's TTL.", &[KEY]),
        ..command("persist", 2, Flags::WRITE.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::persist))
    },
    Command {
        internal_flags: InternalFlags::OF_DATABASE,
        tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
        routing: Routing::Everywhere(Gather::Cursor),
        docs: docs(
            "generic",
            "2.8.0",
            "O(1) per call, O(N) for a full iteration",
            "Scans the keys of the database with a cursor.",
            &[
                integer("cursor"),
                pattern("pattern").token("MATCH").optional(),
                integer("count").token("COUNT").optional(),
                string_arg("type").token("TYPE").since("6.0.0").optional(),
            ],
        ),
        ..command("scan", -2, Flags::READONLY, Categories::KEYSPACE, Dispatch::Node(Handler::Scan))
    },
    Command {
        internal_flags: InternalFlags::OF_DATABASE,
        tips: &["request_policy:all_shards", "nondeterministic_output_order"],
        routing: Routing::Everywhere(Gather::Concat),
        docs: docs(
            "generic",
            "1.0.0",
            "O(N) where N is the number of keys",
            "Lists all keys that match a pattern.",
            &[pattern("pattern")],
        ),
        ..command("keys", 2, Flags::READONLY, Categories::KEYSPACE.or(Categories::DANGEROUS), Dispatch::Keys(key::keys))
    },
    Command {
        internal_flags: InternalFlags::OF_DATABASE,
        tips: &["request_policy:all_shards", "response_policy:special", "nondeterministic_output"],
        routing: Routing::Everywhere(Gather::Any),
        docs: docs("generic", "1.0.0", "O(1)", "Returns a randomly chosen key from the database.", &[]),
        ..command("randomkey", 1, Flags::READONLY, Categories::KEYSPACE, Dispatch::Keys(key::randomkey))
    },
    Command {
        internal_flags: InternalFlags::RENAMES.or(InternalFlags::KEEPS_TAGS),
        keys: &[keys(1, 0, 1, &["RW", "access", "delete"]), keys(2, 0, 1, &["OW", "update"])],
        routing: Routing::SameSlot,
        docs: docs(
            "generic",
            "1.0.0",
            "O(1)",
            "Renames a key, replacing any key that has the new name.",
            &[KEY, key_arg("newkey").at(1)],
        ),
        ..command("rename", 3, Flags::WRITE, Categories::KEYSPACE, Dispatch::Keys(key::rename))
    },
    Command {
        internal_flags: InternalFlags::RENAMES.or(InternalFlags::KEEPS_TAGS),
        keys: &[keys(1, 0, 1, &["RW", "access", "delete"]), keys(2, 0, 1, &["OW", "insert"])],
        routing: Routing::SameSlot,
        docs: docs(
            "generic",
            "1.0.0",
            "O(1)",
            "Renames a key unless the new name already exists.",
            &[KEY, key_arg("newkey").at(1)],
        ),
        ..command("renamenx", 3, Flags::WRITE.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::renamenx))
    },
    Command {
        keys: &[keys(1, 0, 1, &["RO", "access"]), keys(2, 0, 1, &["OW", "update"])],
        routing: Routing::SameSlot,
        docs: docs(
            "generic",
            "6.2.0",
            "O(N) where N is the length of the value",
            "Copies a value to another key.",
            &[
                key_arg("source").at(0),
                key_arg("destination").at(1),
                integer("destination-db").token("DB").optional(),
                pure_token("replace", "REPLACE").optional(),
            ],
        ),
        internal_flags: InternalFlags::KEEPS_TAGS,
        ..command("copy", -3, Flags::WRITE.or(Flags::DENYOOM), Categories::KEYSPACE, Dispatch::Keys(key::copy))
    },
    Command {
        docs: docs(
            "generic",
            "2.2.3",
            "Depends on the subcommand.",
            "Groups the subcommands that inspect how a value is stored.",
            &[],
        ),
        ..command("object", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO"])],
        tips: &["nondeterministic_output"],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "2.2.3",
            "O(1)",
            "Returns the name of the encoding that Redis would use for a value.",
            &[KEY],
        ),
        ..command("object|encoding", 3, Flags::READONLY, Categories::KEYSPACE, Dispatch::Keys(key::object_encoding))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO"])],
        tips: &["nondeterministic_output"],
        routing: Routing::Single,
        docs: docs("generic", "4.0.0", "O(1)", "Returns a key's access frequency under LFU eviction.", &[KEY]),
        ..command("object|freq", 3, Flags::READONLY, Categories::KEYSPACE, Dispatch::Keys(key::object_freq))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO"])],
        tips: &["nondeterministic_output"],
        routing: Routing::Single,
        docs: docs("generic", "2.2.3", "O(1)", "Returns the number of seconds since a key was last accessed.", &[KEY]),
        ..command("object|idletime", 3, Flags::READONLY, Categories::KEYSPACE, Dispatch::Keys(key::object_idletime))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO"])],
        tips: &["nondeterministic_output"],
        routing: Routing::Single,
        docs: docs("generic", "2.2.3", "O(1)", "Returns a value's reference count.", &[KEY]),
        ..command("object|refcount", 3, Flags::READONLY, Categories::KEYSPACE, Dispatch::Keys(key::object_refcount))
    },
    Command {
        docs: docs("generic", "6.2.0", "O(1)", "Describes the OBJECT subcommands.", &[]),
        ..command(
            "object|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::KEYSPACE,
            Dispatch::Keys(key::object_help),
        )
    },
    Command {
        tips: &["request_policy:all_shards", "response_policy:agg_min"],
        docs: docs(
            "generic",
            "3.0.0",
            "O(1)",
            "Waits for replicas to acknowledge this connection's writes and returns how many did.",
            &[integer("numreplicas"), integer("timeout")],
        ),
        routing: Routing::WaitForReplicas,
        ..command(
            "wait",
            3,
            Flags::BLOCKING,
            Categories::BLOCKING.or(Categories::CONNECTION),
            Dispatch::Node(Handler::Wait),
        )
    },
    Command {
        tips: &["request_policy:all_shards", "response_policy:agg_min"],
        docs: docs(
            "generic",
            "7.2.0",
            "O(1)",
            "Waits until this connection's writes are synced to the write log.",
            &[integer("numlocal"), integer("numreplicas"), integer("timeout")],
        ),
        ..command(
            "waitaof",
            4,
            Flags::BLOCKING,
            Categories::BLOCKING.or(Categories::CONNECTION),
            Dispatch::Node(Handler::Waitaof),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs("generic", "2.6.0", "O(1)", "Refused: use the dcache command to move data.", &[]),
        ..command(
            "migrate",
            -6,
            Flags::NONE,
            Categories::KEYSPACE.or(Categories::DANGEROUS),
            Dispatch::Keys(key::migrate),
        )
    },
    Command {
        keys: &[keys(1, 0, 1, &["RW", "access", "delete"])],
        routing: Routing::Single,
        docs: docs("generic", "1.0.0", "O(1)", "Moves a key to another database.", &[KEY, integer("db")]),
        ..command("move", 3, Flags::WRITE.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Keys(key::move_to))
    },
];
