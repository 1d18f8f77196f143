//! Translates a `redis.conf` and `redis-server` arguments into a node's configuration.
//!
//! ```text
//! syntax.rs ─ directives ─► table.rs ─ values ─┬─► options.rs: listeners, directories and the log
//!                                              └─► this file: the default namespace, users and settings
//! ```
//!
//! A directive that is absent has Redis's default, not dcache's. `startup/redis.rs` puts the result into effect.

mod options;
mod syntax;
mod table;
#[cfg(test)]
mod tests;
mod users;

pub use dcache_core::maxmemory::node_memory_for;
pub use options::ExtraGateway;
pub use table::{Verdict, classify};
pub use users::{UserSources, check_command_names};

use super::StartOptions;
use super::data_dir::Identity;
use dcache_base::error::ConfigError;
use dcache_base::paths::expand_dir;
use dcache_commands::Renames;
use dcache_core::settings::{bytes_of, check_directive};
use dcache_core::tuning;
use dcache_protocol::Persist;
use dcache_state::saves::Shutdown;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use syntax::{Directive, Reader};

/// Redis's defaults for the directives whose absence matters.
const DEFAULTS: [(&str, &str); 20] = [
    ("aof-load-truncated", "yes"),
    ("appenddirname", "appendonlydir"),
    ("appendfilename", "appendonly.aof"),
    ("appendfsync", "everysec"),
    ("appendonly", "no"),
    ("bind", "* -::*"),
    ("daemonize", "no"),
    ("dbfilename", "dump.rdb"),
    ("logfile", ""),
    ("loglevel", "notice"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("port", "6379"),
    ("protected-mode", "yes"),
    ("save", "3600 1 300 100 60 10000"),
    ("stop-writes-on-bgsave-error", "yes"),
    ("tcp-keepalive", "300"),
    ("tls-auth-clients", "yes"),
    ("tls-port", "0"),
    ("unixsocket", ""),
];

/// The longest persistence interval, in seconds.
const INTERVAL_MAX: u64 = 30 * 24 * 3600;

/// The directives, besides runtime settings, that concern the whole cluster.
const CLUSTER_WIDE: &str = "maxmemory maxmemory-policy save appendonly dbfilename \
                            appendfilename appenddirname appendfsync stop-writes-on-bgsave-error";

const OUTPUT_LIMITS: &str = "client-output-buffer-limit";

/// The file in the data directory that records the effects of the configuration.
pub(crate) const RECORD_FILE: &str = "redis-conf.json";

/// The parts of a Redis configuration that have no flag. Empty if the node was started without one.
#[derive(Clone, Debug, Default)]
pub struct RedisConfig {
    /// The value of each applied directive that is not a runtime setting, as `CONFIG GET` shows it.
    pub values: BTreeMap<String, String>,
    /// The treatment of each directive that was given.
    pub report: BTreeMap<String, Verdict>,
    /// The runtime settings, by their dcache names.
    pub settings: BTreeMap<String, String>,
    /// The rules of each user.
    pub users: BTreeMap<String, Vec<String>>,
    /// The directives that define those users.
    pub user_sources: UserSources,
    /// The commands that `rename-command` has renamed or disabled.
    pub renames: Renames,
    /// The size up to which the node's memory follows `maxmemory`. `None` if `--memory` is set.
    pub memory_ceiling_bytes: Option<u64>,
    /// Whether the umask determines the permissions of the `unixsocket`.
    pub socket_follows_umask: bool,
    /// Gateway listeners besides the advertised one.
    pub extra_gateways: Vec<ExtraGateway>,
    /// The flags of the ports that take a free number if their default is in use, so that servers can share a host.
    pub movable_ports: Vec<&'static str>,
    /// Whether the node has its own metadata. The members of a cluster share theirs, so no file may change it.
    pub is_standalone: bool,
    /// Whether the node has no peer port, because it runs as `redis-server` and nothing has asked for one.
    pub is_peer_port_off: bool,
    /// Whether the ports that Redis would not have refuse even local callers that have no credential.
    pub guards_extra_ports: bool,
    /// Whether Redis clients are served on the Unix socket only.
    pub is_tcp_off: bool,
    /// Whether the data directory is removed when the node stops.
    pub is_data_dir_temporary: bool,
    /// The absolute path of the redis.conf, if there is one.
    pub file: Option<PathBuf>,
    /// The permissions of the RDB file.
    pub dump_mode: u32,
    /// Idle time before the first TCP keepalive probe.
    pub keepalive: Option<Duration>,
}

impl RedisConfig {
    /// Reads the Redis configuration that `options` name, and fills in the options that are not set.
    pub(super) fn load(options: &mut StartOptions) -> Result<RedisConfig, ConfigError> {
        let mut config = RedisConfig::default();
        if options.redis_conf.is_none() && options.redis_args.is_none() {
            return Ok(config);
        }
        if options.file.is_some() {
            return Err(ConfigError::usage("a node cannot read both a node.yaml and a Redis configuration")
                .hint("give the settings that Redis lacks as flags or environment variables"));
        }

        let mut reader = Reader::default();
        options.redis_conf.iter().try_for_each(|path| reader.read_file(path, 0))?;
        options.redis_args.iter().try_for_each(|args| reader.read_args(args))?;
        config.add_all(&reader.directives)?;
        config.file = reader.main_file;

        let dir = PathBuf::from(".").join(&reader.dir).canonicalize().map_err(|error| {
            ConfigError::usage(format!("cannot use dir {}", reader.dir.display())).why(error.to_string())
        })?;
        config.values.insert("dir".into(), dir.to_string_lossy().into());
        for (name, value) in DEFAULTS {
            config.values.entry(name.into()).or_insert_with(|| value.into());
        }

        if options.password_file.is_some() && !config.value("requirepass").is_empty() {
            return Err(ConfigError::usage("both requirepass and --password-file set the default user's password")
                .hint("remove one of them"));
        }
        config.read_output_limits()?;
        config.read_users(&reader.directives)?;

        let wants_peers = options.peers.is_some() || options.cluster_secret_file.is_some();
        config.fill_in(options)?;
        let state = options.data_dir.clone().and_then(|dir| Identity::peek(&expand_dir(dir).ok()?).ok()?);
        config.is_standalone = options.join.is_empty() && state.is_none_or(|state| state.cluster.is_none());
        if !config.is_standalone {
            config.defer_to_cluster();
        }

        let is_redis_server = options.redis_args.is_some();
        config.is_peer_port_off = is_redis_server && config.is_standalone && !wants_peers;
        config.guards_extra_ports = is_redis_server || config.is_tcp_off;
        Ok(config)
    }

    /// Returns whether the node has a Redis configuration.
    pub fn is_given(&self) -> bool {
        !self.values.is_empty()
    }

    /// Returns the value of a directive, or an empty string if it has none.
    pub fn value(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    /// Returns the path that a directive names, if any.
    pub fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.value(name)).filter(|path| !path.is_empty()).map(|path| PathBuf::from(self.value("dir")).join(path))
    }

    /// Returns the memory limit for keys in bytes, if there is one.
    pub fn maxmemory(&self) -> Option<u64> {
        self.value("maxmemory").parse().ok().filter(|bytes| *bytes > 0)
    }

    /// Returns the persistence of the default namespace.
    pub fn persist(&self) -> Persist {
        match (self.value("appendonly"), self.value("save")) {
            ("yes", _) => Persist::Log,
            (_, "") => Persist::Off,
            _ => Persist::Every(self.save_interval_ms()),
        }
    }

    /// Returns the interval that saves at least as often as any save point. It applies once the node is in a cluster.
    pub fn save_interval_ms(&self) -> u64 {
        let seconds = self.value("save").split(' ').step_by(2).filter_map(|seconds| seconds.parse().ok());
        seconds.min().unwrap_or(INTERVAL_MAX).clamp(1, INTERVAL_MAX) * 1000
    }

    /// Returns the name under which Redis would keep its append-only file, if it had one.
    pub fn log_name(&self) -> Option<String> {
        let name = || format!("{}/{}", self.value("appenddirname"), self.value("appendfilename"));
        (self.persist() == Persist::Log).then(name)
    }

    /// Returns whether every write is synced before its reply.
    pub fn is_always_synced(&self) -> bool {
        self.value("appendonly") == "yes" && self.value("appendfsync") == "always"
    }

    /// Returns the options of the `SHUTDOWN` that `sigterm` or `sigint` stands for.
    pub fn shutdown_on(&self, signal: &str) -> Shutdown {
        let has = |option| self.value(&format!("shutdown-on-{signal}")).split(' ').any(|word| word == option);
        let saves = (has("save") || has("nosave")).then(|| has("save"));

        Shutdown { saves, is_forced: has("force") }
    }

    /// Returns the path of the file that lists the parts of Redis's append-only file.
    pub fn manifest(&self) -> Option<PathBuf> {
        Some(self.path("appenddirname")?.join(format!("{}.manifest", self.value("appendfilename"))))
    }

    /// Returns the file or directory with the keys of the Redis server, if it exists.
    pub fn dump(&self) -> Option<PathBuf> {
        let logs = [self.manifest(), self.path("appendfilename")];
        let logs = logs.into_iter().filter(|_| self.value("appendonly") == "yes");
        // A file that cannot be examined must fail the import, not be skipped.
        logs.chain([self.path("dbfilename")]).flatten().find(|path| path.try_exists().unwrap_or(true))
    }

    /// Returns the log filter that `loglevel` selects, unless it is the default.
    pub fn log_filter(&self) -> Option<&'static str> {
        match self.value("loglevel") {
            "debug" | "verbose" => Some("info,dcache_node=debug,dcache_node_io=debug"),
            "warning" => Some("warn"),
            "nothing" => Some("off"),
            _ => None,
        }
    }

    /// Returns a line for each directive, and whether it is a warning.
    pub fn report_lines(&self) -> Vec<(String, bool)> {
        let line = |(name, verdict): (&String, &Verdict)| {
            let (treatment, text) = verdict.parts();
            (format!("directive {name}: {treatment}: {text}"), matches!(verdict, Verdict::Differs(_)))
        };
        self.report.iter().map(line).collect()
    }

    /// Applies the directives in order. Reports all refused ones together, unless a later line overrides them.
    fn add_all(&mut self, directives: &[Directive]) -> Result<(), ConfigError> {
        let mut refusals = BTreeMap::new();
        let tls_port = directives.iter().rfind(|directive| directive.name == "tls-port");
        let has_tls = tls_port.is_some_and(|directive| directive.args != ["0"]);

        for Directive { name, args, place } in directives {
            let (mut verdict, value) = classify(name, args).unwrap_or_else(|| {
                let hint = table::similar(name).map(|known| format!("; did you mean {known}?")).unwrap_or_default();
                (Verdict::Refused(format!("unknown directive{hint}")), String::new())
            });
            if !has_tls && table::is_unsupported_tls(name, &verdict) {
                verdict = Verdict::NotNeeded("tls-port is not set".into());
            }
            if name == "rename-command"
                && let [from, to] = &args[..]
                && let Err(why) = self.renames.rename(from, to)
            {
                verdict = Verdict::Refused(why.to_string());
            }

            match &verdict {
                Verdict::Refused(why) => _ = refusals.insert(name, format!("{place}: {name}: {why}")),
                Verdict::Applied(_) => self.add(name, value),
                Verdict::Differs(_) if table::closest_supported(name, args).is_some() => self.add(name, value),
                _ => {
                    refusals.remove(name);
                    self.remember_tuning(name, &value);
                }
            }
            self.report.insert(name.clone(), verdict);
        }
        if refusals.is_empty() {
            return Ok(());
        }
        Err(ConfigError::usage("cannot start with this Redis configuration")
            .why(refusals.into_values().collect::<Vec<_>>().join("\n"))
            .hint("change or remove these directives; see dcache help migration"))
    }

    /// Keeps the value of a parameter that has no effect, if `CONFIG GET` shows it.
    fn remember_tuning(&mut self, name: &str, value: &str) {
        if let Some(parameter) = tuning::PARAMETERS.iter().find(|parameter| parameter.name == name)
            && let Ok(value) = parameter.parse(value)
        {
            self.values.insert(name.into(), value);
        }
    }

    fn defer_to_cluster(&mut self) {
        self.memory_ceiling_bytes = None;
        let is_shared =
            |name: &str| CLUSTER_WIDE.split(' ').any(|shared| shared == name) || check_directive(name, "").is_some();
        self.values.retain(|name, _| !is_shared(name));
        for (_, verdict) in self.report.iter_mut().filter(|(name, _)| is_shared(name)) {
            *verdict =
                Verdict::Differs("the cluster's own value applies; use dcache namespace, config or import".into());
        }
    }

    fn add(&mut self, name: &str, value: String) {
        match (name, check_directive(name, &value)) {
            ("user" | "include" | "rename-command", _) => {}
            ("save" | OUTPUT_LIMITS, _) if !value.is_empty() => {
                let all = self.values.entry(name.into()).or_default();
                all.extend([if all.is_empty() { "" } else { " " }, &value]);
            }
            (_, Some(Ok((setting, _)))) => _ = self.settings.insert(setting.into(), value),
            _ => _ = self.values.insert(name.into(), value),
        }
    }

    fn read_output_limits(&mut self) -> Result<(), ConfigError> {
        let limited = limited_classes(&self.values.remove(OUTPUT_LIMITS).unwrap_or_default());
        match check_directive(OUTPUT_LIMITS, &limited) {
            _ if limited.is_empty() => {}
            Some(Err(why)) => return Err(ConfigError::usage(format!("invalid {OUTPUT_LIMITS}")).why(why)),
            _ => _ = self.settings.insert(OUTPUT_LIMITS.into(), limited),
        }
        Ok(())
    }

    fn read_users(&mut self, directives: &[Directive]) -> Result<(), ConfigError> {
        self.user_sources = UserSources::new(self, directives);
        let file = self.user_sources.read()?;

        // The command may belong to a module, so it does not stop the start.
        if let Err(why) = check_command_names(&file.users) {
            self.report.insert("user".into(), Verdict::Differs(format!("a rule has no effect: {why}")));
        }
        self.report.extend(file.warnings.into_iter().map(|text| ("requirepass".into(), Verdict::Differs(text))));
        self.users = file.users;
        Ok(())
    }
}

/// Returns the runtime setting that a directive changes from dcache's default, and its value.
pub fn changed_setting(name: &str, value: &str) -> Option<(&'static str, String)> {
    let value = if name == OUTPUT_LIMITS { limited_classes(value) } else { value.into() };
    let (setting, default) = check_directive(name, &value)?.ok()?;
    (default != value && !(name == OUTPUT_LIMITS && default.ends_with(&value))).then_some((setting, value))
}

/// Returns the last output limit of each client class, except for unlimited classes and replicas.
fn limited_classes(limits: &str) -> String {
    let limits = limits.to_ascii_lowercase();
    let words: Vec<&str> = limits.split_ascii_whitespace().collect();
    let mut classes: BTreeMap<&str, &[&str]> = words.chunks(4).map(|class| (class[0], class)).collect();
    classes.retain(|name, class| {
        class.len() < 4 || (bytes_of(class[1]) != Some(0) && !["slave", "replica"].contains(name))
    });
    classes.into_values().collect::<Vec<_>>().concat().join(" ")
}
