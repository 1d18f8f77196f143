//! Command table rows for server administration: `INFO`, `CONFIG`, `MEMORY`, `COMMAND`, `ACL` and related commands.

use super::row::{KEY, block, command, docs, integer, keys, oneof, pattern, pure_token, string_arg};
use crate::{Categories, Command, Dispatch, Flags, Gather, Handler, InternalFlags, Routing};
use dcache_keyspace::key;

pub(super) const ROWS: &[Command] = &[
    Command {
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        docs: docs(
            "server",
            "1.0.0",
            "O(1)",
            "Reports server information and statistics.",
            &[string_arg("section").optional().multiple()],
        ),
        routing: Routing::Stats,
        ..command("info", -1, Flags::LOADING.or(Flags::STALE), Categories::DANGEROUS, Dispatch::Node(Handler::Info))
    },
    Command {
        docs: docs(
            "server",
            "2.0.0",
            "Depends on the subcommand.",
            "Groups the subcommands that read and change settings.",
            &[],
        ),
        ..command("config", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        docs: docs(
            "server",
            "2.0.0",
            "O(N*M) where N is the number of settings and M the number of patterns",
            "Returns the settings whose names match the given patterns.",
            &[string_arg("parameter").multiple()],
        ),
        ..command(
            "config|get",
            -3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ConfigGet),
        )
    },
    Command {
        internal_flags: InternalFlags::AUDITED,
        routing: Routing::Broadcast,
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        docs: docs(
            "server",
            "2.0.0",
            "O(N) where N is the number of settings given",
            "Changes settings.",
            &[block("data", &[string_arg("parameter"), string_arg("value")]).multiple()],
        ),
        ..command(
            "config|set",
            -4,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ConfigSet),
        )
    },
    Command {
        tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
        routing: Routing::Stats,
        docs: docs("server", "2.0.0", "O(1)", "Resets the counters that INFO reports.", &[]),
        ..command(
            "config|resetstat",
            2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ConfigResetstat),
        )
    },
    Command {
        docs: docs("server", "2.8.0", "O(1)", "Refused: dcache never modifies a node's configuration file.", &[]),
        ..command(
            "config|rewrite",
            2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ConfigRewrite),
        )
    },
    Command {
        docs: docs("server", "5.0.0", "O(1)", "Describes the CONFIG subcommands.", &[]),
        ..command(
            "config|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ConfigHelp),
        )
    },
    Command {
        internal_flags: InternalFlags::OF_DATABASE,
        tips: &["request_policy:all_shards", "response_policy:agg_sum"],
        routing: Routing::Everywhere(Gather::Sum),
        docs: docs("server", "1.0.0", "O(1)", "Counts the keys in the current database.", &[]),
        ..command("dbsize", 1, Flags::READONLY.or(Flags::FAST), Categories::KEYSPACE, Dispatch::Node(Handler::Dbsize))
    },
    Command {
        internal_flags: InternalFlags::OF_DATABASE.or(InternalFlags::AUDITED).or(InternalFlags::FLUSHES),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        routing: Routing::Everywhere(Gather::Ok),
        docs: docs(
            "server",
            "1.0.0",
            "O(N) where N is the number of keys",
            "Deletes every key in the current database.",
            &[oneof(
                "flush-type",
                &[pure_token("async", "ASYNC").since("4.0.0"), pure_token("sync", "SYNC").since("6.2.0")],
            )
            .optional()],
        ),
        ..command(
            "flushdb",
            -1,
            Flags::WRITE,
            Categories::KEYSPACE.or(Categories::DANGEROUS),
            Dispatch::Node(Handler::Flushdb),
        )
    },
    Command {
        internal_flags: InternalFlags::AUDITED.or(InternalFlags::FLUSHES),
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        routing: Routing::Everywhere(Gather::Ok),
        docs: docs(
            "server",
            "1.0.0",
            "O(N) where N is the number of keys",
            "Deletes every key in every database.",
            &[oneof(
                "flush-type",
                &[pure_token("async", "ASYNC").since("4.0.0"), pure_token("sync", "SYNC").since("6.2.0")],
            )
            .optional()],
        ),
        ..command(
            "flushall",
            -1,
            Flags::WRITE,
            Categories::KEYSPACE.or(Categories::DANGEROUS),
            Dispatch::Node(Handler::Flushall),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs("server", "2.6.0", "O(1)", "Returns the current time.", &[]),
        ..command(
            "time",
            1,
            Flags::LOADING.or(Flags::STALE).or(Flags::FAST),
            Categories::NONE,
            Dispatch::Node(Handler::Time),
        )
    },
    Command {
        docs: docs("server", "2.8.12", "O(1)", "Returns this node's replication role.", &[]),
        ..command(
            "role",
            1,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE).or(Flags::FAST),
            Categories::ADMIN.or(Categories::DANGEROUS),
            Dispatch::Node(Handler::Role),
        )
    },
    Command {
        docs: docs(
            "server",
            "4.0.0",
            "Depends on the subcommand.",
            "Groups the subcommands that report memory usage.",
            &[],
        ),
        ..command("memory", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        keys: &[keys(2, 0, 1, &["RO"])],
        routing: Routing::Single,
        docs: docs(
            "server",
            "4.0.0",
            "O(1)",
            "Returns the bytes charged for a key, including its value and overhead.",
            &[KEY, integer("count").token("SAMPLES").optional()],
        ),
        ..command("memory|usage", -3, Flags::READONLY, Categories::NONE, Dispatch::Keys(key::memory_usage))
    },
    Command {
        docs: docs("server", "4.0.0", "O(1)", "Returns a breakdown of memory usage.", &[]),
        ..command("memory|stats", 2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::MemoryStats))
    },
    Command {
        docs: docs("server", "4.0.0", "O(1)", "Summarizes memory usage in plain text.", &[]),
        ..command("memory|doctor", 2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::MemoryDoctor))
    },
    Command {
        docs: docs("server", "4.0.0", "O(1)", "Has no effect, because unused memory is released automatically.", &[]),
        ..command("memory|purge", 2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::MemoryPurge))
    },
    Command {
        docs: docs("server", "4.0.0", "O(1)", "Describes how memory for entries is allocated.", &[]),
        ..command("memory|malloc-stats", 2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::MemoryMallocStats))
    },
    Command {
        docs: docs("server", "4.0.0", "O(1)", "Describes the MEMORY subcommands.", &[]),
        ..command(
            "memory|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::MemoryHelp),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        docs: docs("server", "2.8.13", "O(N) where N is the number of commands", "Describes all commands.", &[]),
        ..command(
            "command",
            -1,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Command),
        )
    },
    Command {
        docs: docs("server", "2.8.13", "O(1)", "Counts the commands.", &[]),
        ..command(
            "command|count",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::CommandCount),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        docs: docs(
            "server",
            "2.8.13",
            "O(N) where N is the number of names given",
            "Describes the given commands, or all commands.",
            &[string_arg("command-name").optional().multiple()],
        ),
        ..command(
            "command|info",
            -2,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::CommandInfo),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        docs: docs(
            "server",
            "7.0.0",
            "O(N) where N is the number of names given",
            "Returns documentation for the given commands, or for all commands.",
            &[string_arg("command-name").optional().multiple()],
        ),
        ..command(
            "command|docs",
            -2,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::CommandDocs),
        )
    },
    Command {
        docs: docs(
            "server",
            "2.8.13",
            "O(N) where N is the number of its arguments",
            "Lists the keys in a request.",
            &[string_arg("command"), string_arg("arg").optional().multiple()],
        ),
        ..command(
            "command|getkeys",
            -3,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::CommandGetkeys),
        )
    },
    Command {
        docs: docs(
            "server",
            "7.0.0",
            "O(N) where N is the number of its arguments",
            "Lists the keys in a request and how each is accessed.",
            &[string_arg("command"), string_arg("arg").optional().multiple()],
        ),
        ..command(
            "command|getkeysandflags",
            -3,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::CommandGetkeysandflags),
        )
    },
    Command {
        tips: &["nondeterministic_output_order"],
        docs: docs(
            "server",
            "7.0.0",
            "O(N) where N is the number of commands",
            "Lists the names of commands.",
            &[oneof(
                "filterby",
                &[
                    string_arg("module-name").token("MODULE"),
                    string_arg("category").token("ACLCAT"),
                    pattern("pattern").token("PATTERN"),
                ],
            )
            .token("FILTERBY")
            .optional()],
        ),
        ..command(
            "command|list",
            -2,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::CommandList),
        )
    },
    Command {
        docs: docs("server", "5.0.0", "O(1)", "Describes the COMMAND subcommands.", &[]),
        ..command(
            "command|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::CONNECTION,
            Dispatch::Node(Handler::CommandHelp),
        )
    },
    Command {
        docs: docs(
            "server",
            "6.0.0",
            "Depends on the subcommand.",
            "Groups the subcommands that manage users and permissions.",
            &[],
        ),
        ..command("acl", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        docs: docs(
            "server",
            "6.0.0",
            "O(N) where N is the number of commands",
            "Lists the command categories, or the commands in one category.",
            &[string_arg("category").optional()],
        ),
        ..command(
            "acl|cat",
            -2,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclCat),
        )
    },
    Command {
        docs: docs("server", "6.0.0", "O(1)", "Returns the name of the connection's user.", &[]),
        ..command(
            "acl|whoami",
            2,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclWhoami),
        )
    },
    Command {
        docs: docs("server", "6.0.0", "O(1)", "Lists the users and their rules.", &[]),
        ..command(
            "acl|list",
            2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclList),
        )
    },
    Command {
        docs: docs("server", "6.0.0", "O(1)", "Lists the user names.", &[]),
        ..command(
            "acl|users",
            2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclUsers),
        )
    },
    Command {
        docs: docs("server", "6.0.0", "O(1)", "Describes a user.", &[string_arg("username")]),
        ..command(
            "acl|getuser",
            3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclGetuser),
        )
    },
    Command {
        docs: docs(
            "server",
            "6.0.0",
            "O(1)",
            "Lists recently denied commands and failed logins.",
            &[string_arg("count").optional()],
        ),
        ..command(
            "acl|log",
            -2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclLog),
        )
    },
    Command {
        internal_flags: InternalFlags::AUDITED,
        docs: docs(
            "server",
            "6.0.0",
            "O(1)",
            "Creates a user or changes its rules on all nodes.",
            &[string_arg("username"), string_arg("rule").optional().multiple()],
        ),
        routing: Routing::Proposed,
        ..command(
            "acl|setuser",
            -3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclChange),
        )
    },
    Command {
        internal_flags: InternalFlags::AUDITED,
        docs: docs(
            "server",
            "6.0.0",
            "O(1)",
            "Deletes users on all nodes and closes their connections.",
            &[string_arg("username").multiple()],
        ),
        routing: Routing::Proposed,
        ..command(
            "acl|deluser",
            -3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclChange),
        )
    },
    Command {
        docs: docs(
            "server",
            "6.0.0",
            "O(1)",
            "Generates a cryptographically secure random password.",
            &[integer("bits").optional()],
        ),
        ..command(
            "acl|genpass",
            -2,
            Flags::NOSCRIPT.or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclGenpass),
        )
    },
    Command {
        docs: docs("server", "6.0.0", "O(N)", "Replaces the users with those in the ACL file.", &[]),
        internal_flags: InternalFlags::AUDITED,
        routing: Routing::Proposed,
        ..command(
            "acl|load",
            2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclChange),
        )
    },
    Command {
        docs: docs("server", "6.0.0", "O(N)", "Writes the users to the ACL file.", &[]),
        internal_flags: InternalFlags::AUDITED,
        routing: Routing::Proposed,
        ..command(
            "acl|save",
            2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclChange),
        )
    },
    Command {
        docs: docs(
            "server",
            "6.0.0",
            "O(1)",
            "Checks whether a user is allowed to run a command, without running it.",
            &[string_arg("username"), string_arg("command"), string_arg("arg").optional().multiple()],
        ),
        ..command(
            "acl|dryrun",
            -4,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::AclDryrun),
        )
    },
    Command {
        docs: docs("server", "6.0.0", "O(1)", "Describes the ACL subcommands.", &[]),
        ..command("acl|help", 2, Flags::LOADING.or(Flags::STALE), Categories::NONE, Dispatch::Node(Handler::AclHelp))
    },
    Command {
        docs: docs(
            "server",
            "5.0.0",
            "O(1)",
            "Returns the server version.",
            &[integer("version").token("VERSION").optional()],
        ),
        ..command("lolwut", -1, Flags::READONLY.or(Flags::FAST), Categories::NONE, Dispatch::Node(Handler::Lolwut))
    },
    Command {
        docs: docs("server", "4.0.0", "Depends on the subcommand.", "Groups the module subcommands.", &[]),
        ..command("module", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        tips: &["nondeterministic_output_order"],
        docs: docs("server", "4.0.0", "O(1)", "Returns an empty list, because modules are not supported.", &[]),
        ..command(
            "module|list",
            2,
            Flags::ADMIN.or(Flags::NOSCRIPT),
            Categories::NONE,
            Dispatch::Node(Handler::ModuleList),
        )
    },
    Command {
        docs: docs("server", "5.0.0", "O(1)", "Describes the MODULE subcommands.", &[]),
        ..command(
            "module|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ModuleHelp),
        )
    },
    Command {
        docs: docs(
            "server",
            "4.0.0",
            "O(1)",
            "Refused: databases are distributed across nodes.",
            &[integer("index1"), integer("index2")],
        ),
        ..command(
            "swapdb",
            3,
            Flags::WRITE.or(Flags::FAST),
            Categories::KEYSPACE.or(Categories::DANGEROUS),
            Dispatch::Node(Handler::Swapdb),
        )
    },
    Command {
        internal_flags: InternalFlags::NOT_QUEUED,
        docs: docs("server", "1.0.0", "O(1)", "Writes the RDB file, and replies once it is complete.", &[]),
        ..command(
            "save",
            1,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::STALE),
            Categories::DANGEROUS,
            Dispatch::Node(Handler::Save),
        )
    },
    Command {
        docs: docs("server", "1.0.0", "O(1)", "Writes the RDB file in the background.", &[]),
        ..command(
            "bgsave",
            -1,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::STALE),
            Categories::DANGEROUS,
            Dispatch::Node(Handler::Bgsave),
        )
    },
    Command {
        docs: docs("server", "1.0.0", "O(1)", "Shortens the write log in the background.", &[]),
        ..command(
            "bgrewriteaof",
            1,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::STALE),
            Categories::DANGEROUS,
            Dispatch::Node(Handler::Bgrewriteaof),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs("server", "1.0.0", "O(1)", "Returns the Unix time of the last successful save.", &[]),
        ..command(
            "lastsave",
            1,
            Flags::LOADING.or(Flags::STALE).or(Flags::FAST),
            Categories::ADMIN.or(Categories::DANGEROUS),
            Dispatch::Node(Handler::Lastsave),
        )
    },
    Command {
        internal_flags: InternalFlags::NOT_QUEUED.or(InternalFlags::AUDITED),
        docs: docs("server", "1.0.0", "O(1)", "Saves the keys, and stops the node.", &[]),
        ..command(
            "shutdown",
            -1,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::DANGEROUS,
            Dispatch::Node(Handler::Shutdown),
        )
    },
    Command {
        docs: docs("server", "5.0.0", "O(1)", "Refused: the cluster manages replication itself.", &[]),
        ..command(
            "replicaof",
            3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::DANGEROUS,
            Dispatch::Node(Handler::Refused),
        )
    },
    Command {
        docs: docs("server", "1.0.0", "O(1)", "Refused: the cluster manages replication itself.", &[]),
        ..command(
            "slaveof",
            3,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::DANGEROUS,
            Dispatch::Node(Handler::Refused),
        )
    },
    Command {
        docs: docs("server", "6.2.0", "O(1)", "Refused: use dcache cluster failover.", &[]),
        ..command(
            "failover",
            -1,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::LOADING).or(Flags::STALE),
            Categories::DANGEROUS,
            Dispatch::Node(Handler::Refused),
        )
    },
];
