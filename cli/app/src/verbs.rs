//! The names of the top-level commands, grouped as the help page shows them.

/// Groups of the top page; every verb and noun is in exactly one.
pub const GROUPS: &[(&str, &[&str])] = &[
    ("Data", &["get", "mget", "set", "del", "invalidate", "exists", "ttl", "incr", "scan", "import", "export"]),
    ("Node (this machine)", &["node"]),
    ("Cluster (the fleet)", &["cluster", "rebalance", "op", "snapshot", "namespace"]),
    (
        "Observe",
        &["doctor", "advise", "keys", "stats", "slowlog", "trace", "events", "metrics", "bundle", "top", "bench"],
    ),
    ("Admin", &["login", "logout", "user", "token", "cert", "config", "context"]),
    ("Meta", &["completions", "man", "version", "help"]),
];
