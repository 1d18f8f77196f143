//! Command table rows for tags and invalidation, which Redis does not have.

use super::row::{KEY, command, docs, keys, oneof, pure_token, string_arg};
use crate::{Categories, Command, Dispatch, Flags, Handler, InternalFlags, Merge, Routing};
use dcache_keyspace::tag;

const TAG: super::super::Arg = string_arg("tag").multiple();

pub(super) const ROWS: &[Command] = &[
    Command {
        docs: docs(
            "generic",
            "0.1.0",
            "Depends on the subcommand.",
            "Groups the subcommands that manage a key's tags.",
            &[],
        ),
        ..command("tag", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RW", "update"])],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "0.1.0",
            "O(N) where N is the number of tags",
            "Adds tags to a key and returns how many were new.",
            &[KEY, TAG],
        ),
        ..command("tag|add", -4, Flags::WRITE.or(Flags::DENYOOM), Categories::KEYSPACE, Dispatch::Keys(tag::add))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO", "access"])],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "0.1.0",
            "O(N) where N is the number of tags",
            "Serializes a key's tags for the TAGDUMP option of SET.",
            &[KEY],
        ),
        ..command("tag|dump", 3, Flags::READONLY, Categories::KEYSPACE, Dispatch::Keys(tag::dump))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO", "access"])],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "0.1.0",
            "O(N) where N is the number of tags",
            "Counts how many of the given tags a key has.",
            &[KEY, TAG],
        ),
        ..command("tag|has", -4, Flags::READONLY, Categories::KEYSPACE, Dispatch::Keys(tag::has))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RW", "update"])],
        routing: Routing::Single,
        docs: docs(
            "generic",
            "0.1.0",
            "O(N) where N is the number of tags",
            "Removes tags from a key and returns how many were removed.",
            &[KEY, TAG],
        ),
        ..command("tag|remove", -4, Flags::WRITE, Categories::KEYSPACE, Dispatch::Keys(tag::remove))
    },
    Command {
        docs: docs("generic", "0.1.0", "O(1)", "Describes the TAG subcommands.", &[]),
        ..command("tag|help", 2, Flags::LOADING.or(Flags::STALE), Categories::KEYSPACE, Dispatch::Keys(tag::help))
    },
    Command {
        keys: &[keys(1, -1, 1, &["RW", "update"])],
        tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
        routing: Routing::Split(Merge::Ok),
        docs: docs(
            "generic",
            "0.1.0",
            "O(N) where N is the number of keys",
            "Marks values as stale: one reader refreshes each value while the others still get the old one.",
            &[KEY.multiple()],
        ),
        ..command("stale", -2, Flags::WRITE, Categories::KEYSPACE, Dispatch::Keys(tag::stale))
    },
    Command {
        internal_flags: InternalFlags::INVALIDATES.or(InternalFlags::NOT_QUEUED),
        routing: Routing::Broadcast,
        docs: docs(
            "generic",
            "0.1.0",
            "O(N) where N is the number of names, regardless of how many keys they match",
            "Invalidates previously written values by tag, key prefix or key on all nodes.",
            &[
                pure_token("soft", "SOFT").optional(),
                string_arg("id").token("ID").optional(),
                oneof("what", &[pure_token("tag", "TAG"), pure_token("prefix", "PREFIX"), pure_token("key", "KEY")]),
                string_arg("name").multiple(),
            ],
        ),
        ..command(
            "invalidate",
            -3,
            Flags::NOSCRIPT,
            Categories::KEYSPACE.or(Categories::WRITE).or(Categories::DANGEROUS),
            Dispatch::Node(Handler::Invalidate),
        )
    },
];
