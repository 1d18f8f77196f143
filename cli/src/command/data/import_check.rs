//! `dcache import redis://HOST --check`: compares a running server with dcache, and changes neither.

use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint, quoted};
use dcache_app::{App, is_describing};
use dcache_client::Value;
use dcache_commands::{self as commands, differences};
use dcache_node::config::redis::{RedisConfig, Verdict, changed_setting, classify, node_memory_for};
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::size::format_size;
use dcache_protocol::{NamespaceSpec, Persist};
use dcache_transfer::args::Import;
use dcache_transfer::import::SourceServer;
use serde::Serialize;
use std::collections::BTreeMap;

const COLUMNS: &[Column] = &[
    Column::new("STATUS", "missing in dcache, differs, or unchecked because the server refused a request"),
    Column::new("KIND", "command, module, setting, user or database"),
    Column::new("NAME", "name on the server"),
    Column::new("DETAIL", "its use on the server, and the alternative in dcache"),
];

/// Commands that replicas, Sentinels and operators send, and that have no use after the migration.
const ADMINISTRATIVE: &str = "psync replconf replicaof slaveof failover cluster migrate restore-asking save bgsave bgrewriteaof \
                              shutdown config debug module";

/// Bytes that dcache needs for a key with a TTL, besides its name and value.
const KEY_OVERHEAD: u64 = 27;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    version: String,
    keys: u64,
    /// Estimated memory for one copy of the keys.
    data_bytes: u64,
    /// The `--memory` of a single node, and of each of three nodes with one replica.
    memory_bytes: u64,
    memory_per_node_bytes: u64,
    findings: Vec<Finding>,
    /// The commands that start an equivalent node.
    configuration: Vec<String>,
}

#[derive(Serialize)]
struct Finding {
    status: &'static str,
    kind: &'static str,
    name: String,
    detail: String,
}

type Fields = BTreeMap<String, String>;

pub async fn run(app: &App, args: &Import) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["version", "keys", "dataBytes", "memoryBytes", "memoryPerNodeBytes", "findings", "configuration"];
        return app.out.describe(COLUMNS, "ImportCheck", &fields).map(|()| Exit::Ok);
    }

    let Some(server) = SourceServer::named(args)? else {
        return Err(
            CliError::usage("--check requires a server, such as redis://HOST:PORT").hint("to check a file: --dry-run")
        );
    };

    let requests = [vec!["INFO", "all"], vec!["CONFIG", "GET", "*"], vec!["MODULE", "LIST"], vec!["ACL", "USERS"]];
    let replies =
        server.connect(app.global.timeout).await?.pipeline(&requests).await.map_err(|error| server.away(&error))?;
    if let Value::Error(text) = &replies[0] {
        return Err(server.refused("INFO", text));
    }

    let report = Report::of(&replies[0], &replies[1], &replies[2], &replies[3]);
    match app.out.is_machine() {
        true => app.out.object("ImportCheck", &report)?,
        false => report.print(app, &server.name)?,
    }
    Ok(if report.findings.iter().all(|finding| finding.status == "differs") { Exit::Ok } else { Exit::Partial })
}

impl Report {
    fn of(info: &Value, config: &Value, modules: &Value, users: &Value) -> Report {
        let info = text(info);
        let counts_commands = info.contains("# Commandstats") || info.contains("cmdstat_");
        let info: Fields = info
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        let version = info.get("valkey_version").or(info.get("redis_version")).cloned().unwrap_or_default();
        let mut report = Report { version, ..Report::default() };

        for (name, stats) in &info {
            if let Some(command) = name.strip_prefix("cmdstat_") {
                report.check_command(&command.to_ascii_lowercase(), count(stats, "calls="));
            } else if let Some(number) = name.strip_prefix("db").and_then(|number| number.parse::<u64>().ok()) {
                report.keys = report.keys.saturating_add(count(stats, "keys="));
                if number >= u64::from(DATABASES) {
                    report.add(
                        "missing",
                        "database",
                        name,
                        &format!("import it with --database {number}=N, N below 16"),
                    );
                }
            }
        }
        if !counts_commands {
            report.add("unchecked", "command", "INFO commandstats", "the server does not report the commands in use");
        }

        // Redis has had users since version 6.
        let lacks_users = report.version.split('.').next().is_some_and(|major| matches!(major.parse(), Ok(..6_u32)));
        let users = if lacks_users { &Value::Null } else { users };
        for (kind, name, reply) in
            [("setting", "CONFIG GET", config), ("module", "MODULE LIST", modules), ("user", "ACL USERS", users)]
        {
            if let Value::Error(why) = reply {
                report.add("unchecked", kind, name, why);
            }
        }

        for name in modules.as_slice().unwrap_or_default().iter().filter_map(|module| pairs(module).remove("name")) {
            // These are built into Redis 8 and Valkey 9. Any use of vector sets shows among the commands.
            if !["vectorset", "lua"].contains(&&*name) {
                report.add("missing", "module", &name, "modules are not supported, and their keys are not imported");
            }
        }

        let mut values = pairs(config);
        for (name, value) in &values {
            report.check_setting(name, value);
        }
        for name in ["maxmemory", "maxmemory_policy"] {
            values.extend(info.get(name).map(|value| (name.replace('_', "-"), value.clone())));
        }
        let redis = RedisConfig { values, ..RedisConfig::default() };

        let used = info.get("used_memory_dataset").or(info.get("used_memory")).and_then(|bytes| bytes.parse().ok());
        report.data_bytes = report.keys.saturating_mul(KEY_OVERHEAD).saturating_add(used.unwrap_or(0));
        let wanted = redis.maxmemory().unwrap_or(0).max(report.data_bytes);
        report.memory_bytes = node_memory_for(wanted);
        report.memory_per_node_bytes = node_memory_for(wanted / 3 * 2);

        report.configure(&redis, users.as_slice().is_some_and(|users| users.len() > 1));
        report
    }

    fn add(&mut self, status: &'static str, kind: &'static str, name: &str, detail: &str) {
        self.findings.push(Finding { status, kind, name: name.into(), detail: detail.into() });
    }

    fn check_command(&mut self, name: &str, calls: u64) {
        let (container, subcommand) = name.split_once('|').unwrap_or((name, ""));
        let found = commands::lookup(container.as_bytes()).and_then(|command| match subcommand {
            "" => Some(command),
            _ => commands::lookup_subcommand(command, subcommand.as_bytes()),
        });
        let why = match found {
            Some(command) => differences::of(command).find(|text| text.starts_with("Refused:")),
            None => differences::why_absent(name).or(Some("dcache does not have this command.")),
        };
        if let Some(why) = why.filter(|_| calls > 0) {
            let status = if ADMINISTRATIVE.split(' ').any(|known| known == container) { "differs" } else { "missing" };
            self.add(status, "command", &commands::manual::title(name), &format!("{why} Calls: {calls}"));
        }
    }

    fn check_setting(&mut self, name: &str, value: &str) {
        // Each has an alias that is reported too.
        if name.contains("slave") {
            return;
        }
        match classify(name, &[value.into()]) {
            Some((Verdict::Refused(why) | Verdict::Differs(why), _)) => self.add("differs", "setting", name, &why),
            // A module has been reported as a whole.
            None if name.contains('.')
                || ["search-", "ts-", "bf-", "cf-"].iter().any(|prefix| name.starts_with(prefix)) => {}
            None => self.add("differs", "setting", name, "dcache does not have this setting"),
            Some(_) => {}
        }
    }

    fn configure(&mut self, redis: &RedisConfig, has_users: bool) {
        let mut start = format!("dcache node start --memory {}MiB", self.memory_bytes.div_ceil(1 << 20));
        let is_set = |name: &str| !matches!(redis.value(name), "" | "0");
        let port = ["port", "tls-port"].into_iter().find(|name| is_set(name)).unwrap_or("port");
        let mut flags = vec![(port, "gateway"), ("unixsocket", "socket"), ("availability-zone", "zone")];
        flags.extend(is_set("unixsocket").then_some(("unixsocketperm", "socket-mode")));
        if is_set("tls-port") {
            flags.extend([("tls-cert-file", "tls-cert"), ("tls-key-file", "tls-key"), ("tls-ca-cert-file", "tls-ca")]);
            start += if is_set("port") { "" } else { " --tls-mode required" };
            start += if redis.value("tls-auth-clients") == "yes" { " --tls-client-certificates required" } else { "" };
        }
        for (name, flag) in flags.into_iter().filter(|(name, _)| is_set(name)) {
            start += &format!(" --{flag} {}", quoted(redis.value(name)));
        }
        start += if redis.value("requirepass").is_empty() { "" } else { " --password-file FILE" };

        let mut spec = NamespaceSpec::default_namespace();
        // `check_setting` has reported an unknown policy.
        let _ = spec.set_maxmemory_policy(redis.value("maxmemory-policy"));
        let mut namespace =
            format!("dcache namespace set default --eviction {} --evict {}", spec.eviction, spec.evict.name());
        namespace.extend(redis.maxmemory().map(|bytes| format!(" --memory-max {bytes}")));
        namespace.extend((redis.persist() != Persist::Off).then(|| format!(" --persist {}", redis.persist())));
        self.configuration = vec![start, namespace];

        let settings: BTreeMap<_, _> =
            redis.values.iter().filter_map(|(name, value)| changed_setting(name, value)).collect();
        let set = |(name, value)| format!("dcache config set {}", quoted(&format!("{name}={value}")));
        self.configuration.extend(settings.into_iter().map(set));
        self.configuration.extend(has_users.then(|| "dcache user import FILE  # the output of ACL LIST".into()));
    }

    fn print(&self, app: &App, server: &str) -> Result<()> {
        let out = &app.out;
        out.line(&format!("{}: version {}, keys: {}\n", clean(server), clean(&self.version), self.keys))?;

        let mut table = Table::new(COLUMNS);
        for Finding { status, kind, name, detail } in &self.findings {
            table.row([*status, *kind, name, detail].map(clean).into());
        }
        match table.rows() {
            0 => out.line("dcache has every command, module and setting in use.")?,
            _ => out.table(&table)?,
        }
        out.line("Commands are counted since the server's start or its last CONFIG RESETSTAT.")?;

        let [data, one, each] = [self.data_bytes, self.memory_bytes, self.memory_per_node_bytes].map(format_size);
        out.line(&format!("\n{}\n  about {data} for the current keys", paint(Style::Bold, "Memory needed")))?;
        out.line(&format!("  {one} on one node, or {each} on each of three nodes with one replica"))?;

        out.line(&format!("\n{}", paint(Style::Bold, "Equivalent configuration")))?;
        self.configuration.iter().try_for_each(|line| out.line(&format!("  {}", clean(line))))
    }
}

fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.as_bytes().unwrap_or_default()).into()
}

fn pairs(value: &Value) -> Fields {
    let (pairs, _) = value.as_slice().unwrap_or_default().as_chunks();

    pairs.iter().map(|[name, value]| (text(name), text(value))).collect()
}

/// Returns a number from a list such as `calls=3,usec=9`.
fn count(stats: &str, prefix: &str) -> u64 {
    stats.split(',').find_map(|field| field.strip_prefix(prefix)?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn array(words: &str) -> Value {
        Value::Array(words.split(' ').map(|word| Value::Bulk(word.into())).collect())
    }

    #[test]
    fn report_lists_gaps_and_never_the_password() {
        let info = "maxmemory:67108864\r\nmaxmemory_policy:volatile-lfu\r\ndb0:keys=3\r\ndb20:keys=1\r\ncmdstat_get:calls=9\r\n\
                    cmdstat_JSON.SET:calls=2\r\ncmdstat_swapdb:calls=1\r\ncmdstat_move:calls=1\r\ncmdstat_psync:calls=1\r\n";
        let config = array("requirepass secret timeout 5 slowlog-max-len 128 appendonly yes hz 10");
        let modules = Value::Array(vec![array("name ReJSON"), array("name vectorset")]);
        let report = Report::of(&Value::Bulk(info.into()), &config, &modules, &array("default"));
        let found: Vec<String> =
            report.findings.iter().map(|found| format!("{} {}", found.status, found.name)).collect();
        let expected = "missing JSON.SET, differs PSYNC, missing SWAPDB, missing db20, missing ReJSON";
        assert_eq!((&*found.join(", "), report.keys), (expected, 4));
        assert_eq!(report.configuration[0], "dcache node start --memory 112MiB --password-file FILE");
        assert!(
            report.configuration[1].ends_with("--eviction lfu --evict expiring --memory-max 67108864 --persist log")
        );
        assert!(report.configuration[2].contains("timeout=5") && report.configuration.len() == 3);
    }

    #[test]
    fn everything_that_the_server_withholds_is_unchecked() {
        let unchecked = |info: &str| {
            let refused = Value::Error("NOPERM".into());
            let findings = Report::of(&Value::Bulk(info.into()), &refused, &refused, &refused).findings.into_iter();
            findings.filter(|found| found.status == "unchecked").map(|found| found.name).collect::<Vec<_>>()
        };
        assert_eq!(unchecked("redis_version:7.2.0"), ["INFO commandstats", "CONFIG GET", "MODULE LIST", "ACL USERS"]);
        assert_eq!(unchecked("redis_version:5.0.7\r\n# Commandstats\r\n"), ["CONFIG GET", "MODULE LIST"]);
    }
}
