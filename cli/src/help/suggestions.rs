//! Suggests the dcache equivalent of a command or flag from another tool. Plain typos are left to clap.

use crate::args::line::CommandLine;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// The hint for redis-cli's `-h` and `-p`.
pub const ENDPOINT: &str = "pass the control API address, not the Redis port: --endpoint HOST:7401";

/// Suggestions as (parent command, unknown words, hint). The parent is empty for top-level commands, and `WORD` in a
/// hint is replaced with the word that was typed.
const POINTERS: &[(&str, &[&str], &str)] = &[
    ("", &["health", "info", "cluster-info"], "dcache cluster status"),
    ("", &["check", "diagnose", "healthcheck"], "check for problems: dcache cluster status --check --strict"),
    (
        "",
        &["start", "run", "server", "serve", "daemon"],
        "start one node: dcache node start; start a local cluster: dcache cluster init --local 3",
    ),
    (
        "",
        &["stop", "shutdown", "down", "kill", "quit"],
        "press Ctrl-C or send SIGTERM to stop a node gracefully; for a local cluster: dcache cluster stop",
    ),
    ("", &["restart", "reload"], "dcache cluster restart"),
    ("", &["init", "create", "up"], "dcache cluster init"),
    ("", &["destroy", "teardown"], "for a local cluster: dcache cluster destroy NAME"),
    (
        "",
        &["add", "join", "drain", "undrain", "remove", "forget", "failover", "maintenance", "upgrade"],
        "this is a cluster subcommand: dcache cluster WORD --help",
    ),
    ("", &["members", "ls", "list"], "dcache node list"),
    ("", &["ping"], "check which node responds: dcache version"),
    ("", &["benchmark", "loadtest"], "dcache bench"),
    (
        "",
        &["configure", "settings", "parameter", "parameters"],
        "dcache config get; for key policies and limits: dcache namespace set; for config files: dcache \
             help production",
    ),
    ("", &["slow", "latency"], "dcache slowlog; for latency by command: dcache stats latency commands"),
    ("", &["log", "history"], "dcache node logs; for cluster events: dcache events"),
    ("", &["monitor", "watch", "dashboard", "ui"], "for live requests: dcache trace; for the dashboard: dcache top"),
    ("", &["prometheus", "grafana"], "dcache metrics scrape, dcache metrics alerts, dcache metrics grafana"),
    ("", &["otlp", "otel", "opentelemetry", "spans"], "dcache node start --otlp-endpoint URL; dcache help monitoring"),
    ("", &["search", "find"], "dcache scan 'user:*'"),
    ("", &["hot", "hotkeys", "bigkeys", "memkeys"], "dcache keys hot, dcache keys big"),
    (
        "",
        &["where", "locate", "slot"],
        "find the node that serves a key: dcache get KEY -o json, dcache scan --with node",
    ),
    ("", &["put", "store", "write"], "dcache set KEY VALUE"),
    ("", &["read", "fetch", "cat"], "dcache get KEY"),
    ("", &["delete", "unlink", "rm", "unset"], "dcache del KEY"),
    ("", &["flush", "flushall", "flushdb", "clear", "purge"], "dcache del --pattern '*'"),
    ("", &["expire", "pexpire", "persist", "touch"], "dcache ttl KEY --set 10m"),
    ("", &["decr", "decrby", "incrby"], "dcache incr KEY --by -1"),
    ("", &["move", "reshard", "balance", "migrate"], "dcache rebalance --plan"),
    ("", &["operation", "operations", "ops", "jobs"], "dcache op list"),
    ("", &["db", "database", "policy", "eviction"], "dcache namespace list"),
    (
        "",
        &["backup", "restore", "dump", "save", "bgsave"],
        "dcache snapshot create --to DIR, dcache snapshot restore DIR; for an RDB file: dcache export --rdb dump.rdb",
    ),
    (
        "",
        &["load", "migrate"],
        "dcache import dump.rdb; for a file of commands: redis-cli -p 6379 --pipe < commands.txt",
    ),
    ("", &["acl"], "dcache user list"),
    ("", &["passwd", "password"], "dcache user passwd NAME"),
    ("", &["auth", "signin"], "dcache login"),
    ("", &["audit", "auditlog"], "see audit.log in each node's data directory, and dcache help security"),
    ("token", &["make", "new", "add", "issue"], "dcache token create NAME"),
    ("token", &["drop"], "dcache token delete ID"),
    ("user", &["new", "edit", "grant"], "dcache user set NAME RULE ..."),
    ("user", &["drop"], "dcache user delete NAME"),
    ("user", &["password"], "dcache user passwd NAME"),
    (
        "",
        &["certs", "certificate", "tls", "ssl", "encrypt", "security"],
        "for client and peer connections: dcache help security",
    ),
    ("", &["cli", "shell", "connect"], "dcache exec COMMAND, or any Redis client, such as redis-cli -p 6379"),
    ("", &["use", "switch", "profile"], "dcache context use NAME"),
    ("cluster", &["members"], "dcache node list"),
    ("cluster", &["show", "info", "health", "check", "doctor"], "dcache cluster status"),
    ("cluster", &["create", "form", "new", "up"], "dcache cluster init"),
    ("cluster", &["down", "shutdown"], "for a local cluster: dcache cluster stop"),
    ("cluster", &["kill", "crash"], "in a local cluster: dcache cluster stop NODE --kill"),
    ("cluster", &["delete"], "for a local cluster: dcache cluster destroy NAME"),
    ("cluster", &["balance", "reshard"], "dcache rebalance --plan"),
    ("cluster", &["join"], "start the node with --join HOST:PORT, then run: dcache cluster add"),
    (
        "node",
        &["stop", "shutdown", "kill", "down"],
        "press Ctrl-C or send SIGTERM to stop a node gracefully; in a local cluster: dcache cluster stop NODE",
    ),
    ("node", &["restart"], "dcache cluster restart NODE"),
    ("node", &["check", "validate", "test"], "dcache node check-config -f node.yaml"),
    (
        "node",
        &["add", "join", "remove", "rm", "forget", "failover", "maintenance", "upgrade"],
        "this is a cluster subcommand: dcache cluster WORD NODE",
    ),
    ("node", &["status", "info", "health"], "dcache node show NODE"),
    ("node", &["run", "up"], "dcache node start"),
    ("namespace", &["new"], "dcache namespace set NAME"),
    ("namespace", &["drop"], "dcache namespace delete NAME"),
    ("context", &["set", "switch", "select"], "dcache context use NAME"),
    ("context", &["unset"], "dcache context remove NAME"),
    ("", &["describe", "show"], "dcache node show NODE, dcache namespace show NAME, dcache user show NAME"),
    ("set", &["ex", "px", "--ex", "--px", "--expire"], "pass the TTL with a unit: --ttl 10s"),
    ("set", &["nx", "xx", "get"], "pass it as a flag: --WORD"),
    ("set", &["keepttl", "exat", "pxat"], "use the Redis syntax: dcache exec SET KEY VALUE WORD"),
    ("import", &["--db"], "map source databases to target databases: --database FROM=TO"),
    ("namespace set", &["--ttl"], "for writes without a TTL: --default-ttl DUR; to cap all TTLs: --max-ttl DUR"),
    ("namespace set", &["--grace"], "use --stale-while-revalidate"),
    ("namespace set", &["--refresh-timeout"], "use --lease"),
    ("namespace set", &["--ahead"], "use --refresh-ahead"),
    ("namespace set", &["--fills"], "use --fill-guard"),
    ("namespace set", &["--settle"], "use --source-lag"),
    ("node start", &["--persist-within"], "use --persist-timeout"),
    ("node start", &["--cluster"], "use --listen"),
    ("namespace set", &["--maxmemory", "--memory"], "--memory-max SIZE"),
    (
        "node start",
        &["--detach", "-d", "--daemonize"],
        "run a node in the background: dcache cluster init --local 1 --detach; as a service: dcache help install",
    ),
];

/// Returns a hint to replace clap's spelling suggestions, if there is a better one.
pub fn for_error(line: &CommandLine, error: &clap::Error) -> Option<String> {
    match (error.kind(), error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg))?) {
        (ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument, ContextValue::String(word)) => {
            for_word(&line.path, &word.to_lowercase())
        }
        (ErrorKind::MissingRequiredArgument, _) if line.path == "set" => {
            Some("dcache set KEY VALUE; to read the value from stdin: dcache set KEY -".into())
        }
        _ => None,
    }
}

/// Returns whether `-h` is used as in `redis-cli -h HOST`.
pub fn is_host_flag(line: &CommandLine) -> bool {
    let has_value = line.args.windows(2).any(|pair| pair[0] == "-h" && !pair[1].as_encoded_bytes().starts_with(b"-"));
    has_value && (line.path.is_empty() || line.has("-p"))
}

fn for_word(path: &str, word: &str) -> Option<String> {
    if let Some((.., hint)) = POINTERS.iter().find(|(parent, known, _)| *parent == path && known.contains(&word)) {
        return Some(hint.replace("WORD", word));
    }
    match (path, word) {
        ("cluster init" | "namespace set", "--copies") => Some("use --replicas".into()),
        (_, "--moves-at-once") => Some("use --max-concurrent-moves".into()),
        ("node start" | "cluster init", _) => None,
        (_, "-p" | "--port" | "--host") => Some(ENDPOINT.into()),
        ("keys", _) if !word.starts_with('-') => {
            Some("to list keys: dcache scan 'user:*'; for reports: dcache keys hot|big|groups|sample".into())
        }
        ("", _) => {
            dcache_commands::lookup(word.as_bytes()).map(|_| format!("this is a Redis command: dcache exec {word} ..."))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggestions_map_unknown_words_to_real_commands() {
        let tree = crate::help::tree();
        for (noun, args, instead) in POINTERS {
            let command = noun.split_whitespace().try_fold(&tree, |command, name| command.find_subcommand(name));
            let command = command.expect("a noun");
            for arg in *args {
                assert!(command.find_subcommand(arg).is_none(), "{noun} {arg} exists");
                for proposed in instead.replace("WORD", arg).split("dcache ").skip(1) {
                    let verb = proposed.split(|c: char| !c.is_ascii_lowercase()).next().unwrap_or_default();
                    assert!(tree.find_subcommand(verb).is_some(), "{instead}: {verb}");
                }
            }
        }
    }

    #[test]
    fn suggestion_depends_on_parent_command() {
        assert_eq!(for_word("", "health").as_deref(), Some("dcache cluster status"));
        assert_eq!(for_word("node", "health").as_deref(), Some("dcache node show NODE"));
        assert!(for_word("node", "forget").is_some_and(|text| text.contains("dcache cluster forget NODE")));
        assert_eq!(for_word("", "gte"), None);
    }
}
