//! The names of the top-level commands, grouped as the help page shows them.

/// The command groups of the top-level help page. Every top-level command is in exactly one group.
pub const GROUPS: &[(&str, &[&str])] = &[
    ("Data", &["get", "mget", "set", "del", "invalidate", "exists", "ttl", "incr", "scan", "exec", "import", "export"]),
    ("Node (this machine)", &["node"]),
    ("Cluster (all nodes)", &["cluster", "rebalance", "op", "snapshot", "namespace", "pin", "source", "apply"]),
    (
        "Observe",
        &["doctor", "advise", "keys", "stats", "slowlog", "trace", "events", "metrics", "bundle", "top", "bench"],
    ),
    ("Admin", &["login", "logout", "whoami", "user", "token", "cert", "config", "context"]),
    ("Meta", &["completions", "man", "version", "help"]),
];
