//! Command table rows for `CLUSTER`, `READONLY`, `READWRITE` and `ASKING`.

use super::row::{command, docs, integer, string_arg};
use crate::{Categories, Command, Dispatch, Docs, Flags, Handler};

pub(super) const ROWS: &[Command] = &[
    Command {
        docs: docs(
            "cluster",
            "3.0.0",
            "O(1)",
            "Allows sufficiently up-to-date replicas to serve this connection's reads.",
            &[],
        ),
        ..command(
            "readonly",
            1,
            Flags::LOADING.or(Flags::STALE).or(Flags::FAST),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Readonly),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Reverts READONLY for this connection.", &[]),
        ..command(
            "readwrite",
            1,
            Flags::LOADING.or(Flags::STALE).or(Flags::FAST),
            Categories::CONNECTION,
            Dispatch::Node(Handler::Readwrite),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Marks the next command as following an ASK redirection.", &[]),
        ..command("asking", 1, Flags::FAST, Categories::CONNECTION, Dispatch::Node(Handler::Asking))
    },
    Command {
        docs: docs(
            "cluster",
            "3.0.0",
            "Depends on the subcommand.",
            "Groups the subcommands that inspect the cluster.",
            &[],
        ),
        ..command("cluster", -2, Flags::NONE, Categories::NONE, Dispatch::Node(Handler::Container))
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: Docs {
            deprecated: Some(("7.0.0", "`CLUSTER SHARDS`")),
            ..docs(
                "cluster",
                "3.0.0",
                "O(N) where N is the number of slot ranges",
                "Lists the slot ranges and the node that serves each.",
                &[],
            )
        },
        ..command(
            "cluster|slots",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterSlots),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs(
            "cluster",
            "7.0.0",
            "O(N) where N is the number of nodes",
            "Lists the nodes and the slot ranges that each serves.",
            &[],
        ),
        ..command(
            "cluster|shards",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterShards),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs(
            "cluster",
            "3.0.0",
            "O(N) where N is the number of nodes",
            "Lists the cluster's nodes as seen by this node.",
            &[],
        ),
        ..command("cluster|nodes", 2, Flags::STALE, Categories::NONE, Dispatch::Node(Handler::ClusterNodes))
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs("cluster", "3.0.0", "O(1)", "Reports the state of the cluster.", &[]),
        ..command("cluster|info", 2, Flags::STALE, Categories::NONE, Dispatch::Node(Handler::ClusterInfo))
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Returns this node's ID.", &[]),
        ..command("cluster|myid", 2, Flags::STALE, Categories::NONE, Dispatch::Node(Handler::ClusterMyid))
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs("cluster", "7.2.0", "O(1)", "Returns the ID of this node's shard.", &[]),
        ..command("cluster|myshardid", 2, Flags::STALE, Categories::NONE, Dispatch::Node(Handler::ClusterMyshardid))
    },
    Command {
        docs: docs(
            "cluster",
            "3.0.0",
            "O(N) where N is the length of the key",
            "Computes the hash slot of a key.",
            &[string_arg("key")],
        ),
        ..command("cluster|keyslot", 3, Flags::STALE, Categories::NONE, Dispatch::Node(Handler::ClusterKeyslot))
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Counts this node's keys in a slot.", &[integer("slot")]),
        ..command(
            "cluster|countkeysinslot",
            3,
            Flags::STALE,
            Categories::NONE,
            Dispatch::Node(Handler::ClusterCountkeysinslot),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs(
            "cluster",
            "3.0.0",
            "O(N) where N is the number of keys requested",
            "Lists this node's keys in a slot.",
            &[integer("slot"), integer("count")],
        ),
        ..command(
            "cluster|getkeysinslot",
            4,
            Flags::STALE,
            Categories::NONE,
            Dispatch::Node(Handler::ClusterGetkeysinslot),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs(
            "cluster",
            "5.0.0",
            "O(1)",
            "Returns an empty list, because replicas are not exposed to clients.",
            &[string_arg("node-id")],
        ),
        ..command(
            "cluster|replicas",
            3,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterReplicas),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs("cluster", "3.0.0", "O(1)", "Behaves like CLUSTER REPLICAS.", &[string_arg("node-id")]),
        ..command(
            "cluster|slaves",
            3,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterReplicas),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|meet",
            -4,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|forget",
            3,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|addslots",
            -3,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "7.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|addslotsrange",
            -4,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|delslots",
            -3,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "7.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|delslotsrange",
            -4,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|setslot",
            -4,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|replicate",
            3,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|failover",
            -2,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|reset",
            -2,
            Flags::ADMIN.or(Flags::NOSCRIPT).or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|flushslots",
            2,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|saveconfig",
            2,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        tips: &["nondeterministic_output"],
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|bumpepoch",
            2,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "3.0.0", "O(1)", "Refused: use the dcache command to change the cluster.", &[]),
        ..command(
            "cluster|set-config-epoch",
            3,
            Flags::ADMIN.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterOperator),
        )
    },
    Command {
        docs: docs("cluster", "5.0.0", "O(1)", "Describes the CLUSTER subcommands.", &[]),
        ..command(
            "cluster|help",
            2,
            Flags::LOADING.or(Flags::STALE),
            Categories::NONE,
            Dispatch::Node(Handler::ClusterHelp),
        )
    },
];
