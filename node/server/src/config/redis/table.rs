//! The treatment of every Redis and Valkey directive.

use self::Rule::{Applied, Differs, NotNeeded, Only};
use dcache_core::settings::{ACL_LOG_LENGTH_MAX, SLOW_LOG_LENGTH_MAX, bytes_of, check_directive};
use dcache_protocol::NamespaceSpec;
use dcache_protocol::glob::{self, Case};

/// The treatment of one directive with its value. The text explains it to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The directive takes effect.
    Applied(String),
    /// The directive has no effect, and clients cannot notice that.
    NotNeeded(String),
    /// The node starts, but behaves differently from Redis.
    Differs(String),
    /// The node does not start.
    Refused(String),
}

impl Verdict {
    /// Returns the name of the treatment, and its explanation.
    pub fn parts(&self) -> (&'static str, &str) {
        match self {
            Verdict::Applied(text) => ("applied", text),
            Verdict::NotNeeded(text) => ("not needed", text),
            Verdict::Differs(text) => ("differs", text),
            Verdict::Refused(text) => ("refused", text),
        }
    }
}

#[derive(Clone, Copy)]
enum Rule {
    Applied(Syntax),
    NotNeeded,
    /// Not needed with one of these values, and a warning with any other.
    Differs(&'static [&'static str]),
    /// Not needed with one of these values, and refused with any other.
    Only(&'static [&'static str]),
}

#[derive(Clone, Copy)]
enum Syntax {
    Text,
    Words,
    Pair,
    TlsVersions,
    OneOf(&'static [&'static str]),
    Number(u64, u64),
    Memory,
    Octal,
    Policy,
    SavePoints,
    ShutdownOptions,
}

const SWITCH: Rule = Applied(Syntax::OneOf(&["yes", "no"]));
const TEXT: Rule = Applied(Syntax::Text);
/// The last two are Valkey's. A stopping node always switches its partitions over.
const SHUTDOWN_OPTIONS: [&str; 7] = ["default", "save", "nosave", "now", "force", "safe", "failover"];
const UP_TO_16: &[&str] = &["1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16"];

/// Patterns of names, their rule and its explanation. The first match applies. The runtime settings that `CONFIG SET`
/// accepts are not listed.
#[rustfmt::skip]
const RULES: &[(&str, Rule, &str)] = &[
    ("port", Applied(Syntax::Number(0, 65535)), "as --gateway"),
    ("bind", Applied(Syntax::Words), "as --gateway"),
    ("tls-port", Applied(Syntax::Number(0, 65535)), "as a gateway port that requires TLS"),
    ("tls-cert-file", TEXT, "as --tls-cert"),
    ("tls-key-file", TEXT, "as --tls-key"),
    ("tls-ca-cert-file", TEXT, "as --tls-ca"),
    ("tls-ca-cert-dir", TEXT, "to client certificates, like tls-ca-cert-file"),
    ("tls-protocols", Applied(Syntax::TlsVersions), "as the lowest TLS version; 1.3 is always accepted, and none below 1.2"),
    ("tls-auth-clients", Applied(Syntax::OneOf(&["yes", "no", "optional"])), "as --tls-client-certificates"),
    ("unixsocket", TEXT, "as --socket"),
    ("unixsocketperm", Applied(Syntax::Octal), "as --socket-mode"),
    ("protected-mode", SWITCH, "to the gateway port only"),
    ("maxclients", Applied(Syntax::Number(1, u32::MAX as u64)), "up to the limit on open files"),
    ("tcp-keepalive", Applied(Syntax::Number(0, 32767)), "to client connections"),
    ("availability-zone", TEXT, "as --zone"),
    ("dir", TEXT, "as the parent of --data-dir"),
    ("dbfilename", TEXT, "to saves and restores, as in Redis"),
    ("appendfilename appenddirname", TEXT, "to the import of Redis's files; the write log is in the data directory"),
    ("aof-load-truncated", SWITCH, "to the import at the first start"),
    ("rename-command", Applied(Syntax::Pair), "to the Redis clients and scripts of this node"),
    ("loglevel", Applied(Syntax::OneOf(&["debug", "verbose", "notice", "warning", "nothing"])), "as DCACHE_LOG"),
    ("log-format", Applied(Syntax::OneOf(&["legacy", "logfmt", "json"])), "as --log-format text or json"),
    ("logfile pidfile include", TEXT, "as in Redis"),
    ("daemonize", SWITCH, "as in Redis"),
    ("supervised", Applied(Syntax::OneOf(&["no", "systemd", "auto"])), "systemd is notified if NOTIFY_SOCKET is set"),
    ("enable-debug-command", Applied(Syntax::OneOf(&["yes", "no", "local"])), "only yes sets --debug-commands"),
    ("maxmemory", Applied(Syntax::Memory), "as --memory-max of the default namespace"),
    ("maxmemory-policy", Applied(Syntax::Policy), "as --eviction and --evict of the default namespace"),
    ("save", Applied(Syntax::SavePoints), "as in Redis"),
    ("shutdown-on-sigterm shutdown-on-sigint", Applied(Syntax::ShutdownOptions), "as in Redis; safe and failover do nothing, as in Valkey without cluster-enabled"),
    ("stop-writes-on-bgsave-error", SWITCH, "as in Redis"),
    ("appendonly", SWITCH, "as --persist log of the default namespace; the log is not in Redis's format"),
    ("appendfsync", Applied(Syntax::OneOf(&["always", "everysec", "no"])), "always makes the default namespace strong; otherwise the log is synced every second"),
    ("requirepass aclfile", TEXT, "to the users"),
    ("user", Applied(Syntax::Words), "to the users"),
    ("acl-pubsub-default", Applied(Syntax::OneOf(&["allchannels", "resetchannels"])), "to the configured users"),
    ("client-output-buffer-limit", Applied(Syntax::Words), "except that 0 keeps dcache's limit, and there is no replica class"),

    ("replicaof slaveof", Only(&["", "no one"]), "nodes replicate within a cluster (dcache cluster init); to follow a Redis server, run dcache import redis://HOST:PORT --live"),
    ("cluster-enabled", Only(&["no"]), "every node has a port for cluster clients; form a cluster with dcache cluster init"),
    ("sentinel", Only(&[]), "nodes fail over by themselves; serve Sentinel clients with dcache node start --sentinel"),
    ("loadmodule", Only(&[]), "modules are not supported; see dcache help migration"),
    ("databases", Only(UP_TO_16), "there are always 16 databases; separate further keys with dcache namespace set --prefix"),
    ("min-replicas-to-write min-slaves-to-write", Only(&["0"]), "in a cluster, use dcache namespace set --min-in-sync"),
    ("unixsocketgroup", Only(&[""]), "the socket gets the node's group, or that of a set-group-ID directory"),
    ("tls-key-file-pass", Only(&[""]), "the key file must be unencrypted"),
    ("import-mode", Only(&["no"]), "keys always expire; migrate with dcache import"),

    ("tls-ciphers tls-ciphersuites", Differs(&[""]), "the cipher suites are fixed; all have forward secrecy and AEAD"),
    ("tls-auth-clients-user", Differs(&["off"]), "certificate logins are set up per user; see dcache help security"),
    ("syslog-enabled", Differs(&["no"]), "the log goes to stderr or to logfile"),
    ("proto-max-bulk-len", Differs(&["512mb", "536870912"]), "the limit is always 512 MiB"),
    ("client-query-buffer-limit maxmemory-clients", Differs(&["0", "1gb", "1073741824"]), "client buffers are limited in proportion to the node's memory"),
    ("tracking-table-max-keys", Differs(&["1000000"]), "the limit is always 1,000,000"),
    ("lua-enable-insecure-api lua-enable-deprecated-api", Differs(&["no"]), "scripts never have getfenv, setfenv and newproxy"),
    ("locale-collate", Differs(&["", "C", "POSIX"]), "strings are compared by their bytes"),
    ("oom-score-adj *-cpulist *_cpulist socket-mark-id bind-source-addr mptcp rdma-port", Differs(&["", "no", "0"]), "this is left to the operating system"),

    ("io-threads* events-per-io-thread prefetch-batch-max-size lookahead min-*-avoid-copy-reply*", NotNeeded, "there is one worker per core; see --workers"),
    ("lazyfree-*", NotNeeded, "values are always freed in the background"),
    ("hz dynamic-hz lazyexpire-nested-arbitrary-keys active-expire-effort activerehashing activedefrag active-defrag-* jemalloc-bg-thread disable-thp", NotNeeded, "maintenance tunes itself"),
    ("maxmemory-samples maxmemory-eviction-tenacity lfu-log-factor lfu-decay-time", NotNeeded, "eviction tunes itself"),
    ("list-compress-depth list-max-ziplist-* hash-max-zipmap-* hll-sparse-max-bytes stream-node-max-bytes hash-seed", NotNeeded, "dcache has its own memory layout"),
    ("rdb-* rdbcompression rdbchecksum aof-* auto-aof-* no-appendfsync-on-rewrite sanitize-dump-payload key-load-delay loading-process-events-interval-bytes", NotNeeded, "dcache has its own file format"),
    ("repl-* replica-* slave-* masterauth masteruser primaryauth primaryuser min-*-max-lag dual-channel-replication-enabled propagation-error-behavior shutdown-timeout", NotNeeded, "nodes have their own replication"),
    ("cluster-* slot-migration-* tls-cluster tls-replication tls-client-*", NotNeeded, "clusters are configured with dcache cluster"),
    ("tcp-backlog max-new-*connections-per-cycle tls-session-* tls-prefer-server-ciphers tls-dh-params-file tls-auto-reload-interval", NotNeeded, "listeners need no tuning"),
    ("always-show-logo set-proc-title proc-title-template syslog-* crash-* enable-debug-assert debug-context use-exit-on-panic watchdog-period log-timestamp-format hide-user-data-from-log ignore-warnings latency-tracking* slowlog-entry-* key-memory-histograms", NotNeeded, "dcache has its own logs and metrics"),
    ("oom-score-adj-values rdma-* enable-module-command enable-protected-configs extended-redis-compatibility lua-replicate-commands array-* vset-* stream-idmp-*", NotNeeded, "it tunes a feature that dcache does not have"),
];

/// The letters of `notify-keyspace-events` that dcache lacks.
const REDIS_8_EVENT_CLASSES: &str = "ocaSTIV";

/// The explanation of a directive that is a runtime setting.
const AS_SETTING: &str = "as a runtime setting (dcache config)";

/// Returns the treatment of a directive, and its value as `CONFIG GET` shows it. Returns `None` for an unknown name.
pub fn classify(name: &str, args: &[String]) -> Option<(Verdict, String)> {
    let matches = |pattern: &str, text: &str| glob::matches(pattern.as_bytes(), text.as_bytes(), Case::Insensitive);
    let value = args.join(" ");
    let applied = |parsed: Result<String, String>, text: &str| match parsed {
        Ok(value) => (Verdict::Applied(text.into()), value),
        Err(why) => (Verdict::Refused(why), String::new()),
    };

    if let Some((closest, difference)) = closest_supported(name, args) {
        let text = format!("applied as {closest:?}: {difference}");
        return Some((Verdict::Differs(text), closest));
    }

    let number = bytes_of(&value).map_or_else(|| value.clone(), |bytes| bytes.to_string());
    if let Some(checked) = check_directive(name, &number).filter(|_| name != "client-output-buffer-limit") {
        return Some(applied(Syntax::Text.parse(args).and(checked).map(|_| number), AS_SETTING));
    }

    let &(_, rule, text) = RULES.iter().find(|row| row.0.split(' ').any(|pattern| matches(pattern, name)))?;
    let is_neutral = |values: &[&str]| values.iter().any(|neutral| *neutral == value || matches(neutral, &value));
    let verdict = match rule {
        Applied(syntax) => return Some(applied(syntax.parse(args), text)),
        Differs(values) if !is_neutral(values) => Verdict::Differs,
        Only(values) if !is_neutral(values) => Verdict::Refused,
        NotNeeded | Differs(_) | Only(_) => Verdict::NotNeeded,
    };
    Some((verdict(text.into()), value))
}

/// Returns the value that replaces one that only Redis supports, and the difference between them.
pub fn closest_supported(name: &str, args: &[String]) -> Option<(String, &'static str)> {
    let [value] = args else { return None };
    let limited = |max: u64| {
        let is_above = value.parse::<u64>().is_ok_and(|length| length > max);
        is_above.then(|| (max.to_string(), "the log cannot be longer"))
    };

    match name {
        "maxmemory-policy" => {
            let policy = value.to_ascii_lowercase();
            let scope = policy.strip_suffix("-lrm").filter(|scope| ["allkeys", "volatile"].contains(scope))?;
            Some((format!("{scope}-lru"), "reads protect a key from eviction too, not only writes"))
        }
        "notify-keyspace-events" => {
            let supported: String = value.chars().filter(|class| !REDIS_8_EVENT_CLASSES.contains(*class)).collect();
            let is_closest = supported != *value && check_directive(name, &supported)?.is_ok();
            is_closest.then_some((supported, "the event classes that Redis 8 added are not published"))
        }
        "acllog-max-len" => limited(ACL_LOG_LENGTH_MAX),
        "slowlog-max-len" => limited(SLOW_LOG_LENGTH_MAX),
        _ if name.starts_with("commandlog-") && name.ends_with("-max-len") => {
            check_directive(name, value).and(limited(SLOW_LOG_LENGTH_MAX))
        }
        _ => None,
    }
}

/// Returns whether `verdict` refuses a valid directive that matters only if TLS is on.
pub fn is_unsupported_tls(name: &str, verdict: &Verdict) -> bool {
    matches!(verdict, Verdict::Refused(_)) && ["tls-key-file-pass", "tls-protocols"].contains(&name)
}

/// Returns the known directive that an unknown name is probably a misspelling of.
pub fn similar(name: &str) -> Option<&'static str> {
    let names = RULES.iter().flat_map(|row| row.0.split(' ')).filter(|known| !known.contains('*'));
    names.map(|known| (strsim::osa_distance(known, name), known)).min().filter(|best| best.0 <= 2).map(|best| best.1)
}

impl Syntax {
    fn parse(self, args: &[String]) -> Result<String, String> {
        let words: Vec<&str> = args.iter().flat_map(|arg| arg.split_ascii_whitespace()).collect();

        let (value, expected) = match (self, args) {
            (_, []) => (None, "a value".into()),
            (Syntax::Words, _) => return Ok(words.join(" ")),
            (Syntax::Pair, [_, _]) => return Ok(String::new()),
            (Syntax::Pair, _) => (None, "a command and its new name, or \"\" to disable it".into()),
            (Syntax::TlsVersions, _) => {
                let is_supported = |word: &&str| ["tlsv1.2", "tlsv1.3"].contains(&&*word.to_ascii_lowercase());
                let is_valid = words.is_empty() || words.iter().any(is_supported);
                (is_valid.then(|| words.join(" ")), "TLSv1.2 or TLSv1.3; older versions are not supported".into())
            }
            (Syntax::SavePoints, _) => {
                let are_pairs = words.len().is_multiple_of(2) && words.iter().all(|word| word.parse::<u64>().is_ok());
                (are_pairs.then(|| words.join(" ")), "pairs of seconds and changes, or \"\"".into())
            }
            (Syntax::ShutdownOptions, _) => {
                let options = words.join(" ").to_ascii_lowercase();
                let has = |option| options.split(' ').any(|word| word == option);
                let are_known = options.split(' ').all(|word| SHUTDOWN_OPTIONS.contains(&word));
                let is_valid = are_known && !(has("save") && has("nosave"));
                (is_valid.then_some(options), "default, or now, force and one of save and nosave".into())
            }
            (Syntax::Text, [value]) => return Ok(value.clone()),
            (Syntax::OneOf(choices), [value]) => (
                Some(value.to_ascii_lowercase()).filter(|value| choices.contains(&value.as_str())),
                format!("one of {}", choices.join(", ")),
            ),
            (Syntax::Number(min, max), [value]) => (
                value.parse().ok().filter(|number| (min..=max).contains(number)).map(|number: u64| number.to_string()),
                format!("a number from {min} to {max}"),
            ),
            (Syntax::Memory, [value]) => {
                (bytes_of(value).map(|bytes| bytes.to_string()), "a size such as 256mb".into())
            }
            (Syntax::Octal, [value]) => (
                u32::from_str_radix(value, 8).ok().filter(|mode| *mode <= 0o777).map(|mode| format!("{mode:o}")),
                "permissions such as 770".into(),
            ),
            (Syntax::Policy, [value]) => {
                return NamespaceSpec::default_namespace().set_maxmemory_policy(value).map(|()| value.to_lowercase());
            }
            _ => (None, "one value; quote a value with spaces, and put comments on lines of their own".into()),
        };

        value.ok_or_else(|| format!("expected {expected}"))
    }
}
