//! Suggests the dcache equivalent of a command name from another tool. Plain typos are left to clap.

use crate::args::Cli;
use clap::CommandFactory;

/// Suggestions as (parent command, unknown words, hint). The parent is empty for top-level commands, and `WORD` in a
/// hint is replaced with the word that was typed.
const POINTERS: &[(&str, &[&str], &str)] = &[
    ("", &["status", "health", "info", "cluster-info"], "dcache cluster status"),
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
    ("", &["nodes", "members", "ls", "list"], "dcache node list"),
    ("", &["ping"], "check which node responds: dcache version"),
    ("", &["benchmark", "loadtest"], "dcache bench"),
    (
        "",
        &["configure", "settings", "parameter", "parameters"],
        "dcache config get; for key policies and limits: dcache namespace set; for config files: dcache \
             help config",
    ),
    ("", &["slow", "latency"], "dcache slowlog; for latency by command: dcache stats latency commands"),
    ("", &["log", "logs", "history"], "for cluster events: dcache events; each node logs to stderr"),
    ("", &["monitor", "watch", "dashboard", "ui"], "dcache top; to stream every command: redis-cli -p 6379 monitor"),
    ("", &["prometheus", "grafana"], "dcache metrics scrape, dcache metrics alerts, dcache metrics grafana"),
    ("", &["otlp", "otel", "opentelemetry", "spans"], "dcache node start --otlp-endpoint URL; dcache help nodes"),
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
    ("", &["users", "acl"], "dcache user list"),
    ("", &["passwd", "password"], "dcache user passwd NAME"),
    ("", &["auth", "signin"], "dcache login"),
    ("", &["audit", "auditlog"], "see audit.log in each node's data directory, and dcache help security"),
    ("token", &["make", "new", "add", "issue"], "dcache token create NAME"),
    ("token", &["revoke", "remove", "drop"], "dcache token delete ID"),
    ("user", &["create", "add", "new", "update", "edit", "grant"], "dcache user set NAME RULE ..."),
    ("user", &["remove", "rm", "drop"], "dcache user delete NAME"),
    ("user", &["password"], "dcache user passwd NAME"),
    (
        "",
        &["certs", "certificate", "tls", "ssl", "encrypt", "security"],
        "for client connections: dcache help tls; for peer connections: dcache help security",
    ),
    ("", &["cli", "shell", "exec", "connect"], "use any Redis client, such as redis-cli -p 6379"),
    ("", &["use", "switch", "profile"], "dcache context use NAME"),
    ("cluster", &["nodes", "members"], "dcache node list"),
    ("cluster", &["show", "info", "health", "check", "doctor"], "dcache cluster status"),
    ("cluster", &["create", "form", "new", "up"], "dcache cluster init"),
    ("cluster", &["down", "shutdown"], "for a local cluster: dcache cluster stop"),
    ("cluster", &["delete"], "for a local cluster: dcache cluster destroy NAME"),
    ("cluster", &["rebalance", "balance", "reshard"], "dcache rebalance --plan"),
    ("cluster", &["join"], "start the node with --join HOST:PORT, then run: dcache cluster add"),
    ("node", &["stop", "shutdown", "kill", "down"], "press Ctrl-C or send SIGTERM to stop a node gracefully"),
    ("node", &["restart"], "dcache cluster restart NODE"),
    ("node", &["check", "validate", "test"], "dcache node check-config -f node.yaml"),
    (
        "node",
        &["add", "join", "drain", "undrain", "remove", "rm", "forget", "failover", "maintenance", "upgrade"],
        "this is a cluster subcommand: dcache cluster WORD NODE",
    ),
    ("node", &["status", "info", "health"], "dcache node show NODE"),
    ("node", &["run", "up"], "dcache node start"),
    ("namespace", &["create", "add", "new", "update"], "dcache namespace set NAME"),
    ("namespace", &["remove", "rm", "drop"], "dcache namespace delete NAME"),
    ("context", &["set", "switch", "select"], "dcache context use NAME"),
    ("context", &["delete", "unset"], "dcache context remove NAME"),
];

/// Returns a hint for the unrecognized subcommand `unknown` in the command line `args`, if there is one.
pub fn to(args: &[&str], unknown: &str) -> Option<String> {
    let at = args.iter().position(|arg| *arg == unknown)?;
    let tree = Cli::command();
    let noun = args[..at].iter().rev().find(|arg| tree.find_subcommand(arg).is_some()).copied().unwrap_or_default();
    let unknown = unknown.to_lowercase();
    let found = POINTERS.iter().find(|(behind, known, _)| *behind == noun && known.contains(&unknown.as_str()));
    found.map(|(_, _, instead)| instead.replace("WORD", &unknown))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggestions_map_unknown_words_to_real_commands() {
        let tree = crate::help::tree();
        for (noun, args, instead) in POINTERS {
            let command = if noun.is_empty() { Some(&tree) } else { tree.find_subcommand(noun) };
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
        assert_eq!(to(&["dcache", "status"], "status").as_deref(), Some("dcache cluster status"));
        assert_eq!(to(&["dcache", "-q", "node", "status"], "status").as_deref(), Some("dcache node show NODE"));
        assert!(
            to(&["dcache", "node", "drain"], "drain").is_some_and(|text| text.contains("dcache cluster drain NODE"))
        );
        assert_eq!(to(&["dcache", "gte"], "gte"), None);
    }
}
