//! Handlers for `CONFIG`, which exposes settings under their Redis names.
//!
//! A change made by a client is committed to the metadata log and applies to all nodes. `maxmemory` and
//! `maxmemory-policy` apply to the namespace of the client's database. For a setting that only operators can change,
//! `CONFIG SET` returns an error that names the `dcache` command to use.

mod saves;

use super::CommandContext;
use super::client::is_cluster;
use super::pubsub::broadcast;
use super::saves::DiskWait;
use crate::node::settings::{self, New, SettingKind, SettingRow, bytes_of};
use crate::node::tuning::{self, TuningParameter};
use crate::node::{Node, maxmemory};
use dcache_cluster::metadata::Command as ClusterCommand;
use dcache_commands::{COMMANDS, Command, Routing};
use dcache_keyspace::glob::{self, Case};
use dcache_keyspace::help;
use dcache_protocol::error::WireError;
use dcache_protocol::level::SETTINGS;
use dcache_protocol::namespace::{DATABASES, NamespaceSpec};
use dcache_protocol::resp::parse::{Args, Limits};
use dcache_protocol::settings::SettingValues;
use dcache_protocol::size::parse_size;
use dcache_protocol::user::DEFAULT_USER;
use dcache_state::sub_request::Broadcast;
use dcache_state::sub_request::ReplyPolicy;
use dcache_state::view::View;
use saves::SaveParameters;

/// A setting that `CONFIG GET` reports, and the way to change it.
struct ConfigParameter<'a> {
    name: &'a str,
    value: String,
    change: ChangedBy,
}

#[derive(Clone, Copy)]
enum ChangedBy {
    /// An operator changes the setting with this command.
    Operator(&'static str),
    /// A client can change the setting for all nodes.
    Cluster(&'static SettingRow),
    /// A client can change the setting for this node, where it has no effect.
    Tuning(&'static TuningParameter),
    /// A client can change the setting for this node, as in Redis.
    Saves,
}

const NODE_START: &str = "dcache node start";
const NOT_ON_DISK: &str = "dcache namespace set NAME --persist, or dcache snapshot schedule";
const BY_ITSELF: &str = "a separate CONFIG SET request with only this setting, or dcache user passwd default";
const ALWAYS: &str = "dcache node start (values are always freed in the background)";

/// Returns all the settings that `CONFIG GET` supports, sorted by name.
fn settings<'a>(context: &CommandContext<'a>) -> Vec<ConfigParameter<'a>> {
    use ChangedBy::Operator;
    let (host, port) = super::info::my_address(context);
    let node = context.node;
    let is_cluster = is_cluster(context);
    let setting = |name, value: String, verb| ConfigParameter { name, value, change: Operator(verb) };
    let yes = |is| if is { "yes" } else { "no" }.to_string();

    let spec = context.view.namespace(context.view.namespace_of(context.database, b""));
    let is_logged = context.view.metadata.persist_of(spec) == dcache_protocol::Persist::Log;

    let mut settings = vec![
        setting("appendonly", yes(is_logged), NOT_ON_DISK),
        setting("bind", host.trim_start_matches('[').trim_end_matches(']').into(), NODE_START),
        setting("cluster-enabled", yes(is_cluster), "dcache cluster init"),
        setting("cluster-require-full-coverage", "no".into(), "dcache cluster status"),
        setting("databases", if is_cluster { "1".into() } else { DATABASES.to_string() }, NODE_START),
        setting("io-threads", node.config().workers.to_string(), "dcache node start --workers COUNT"),
        setting("latency-tracking", "yes".into(), "dcache top (latency tracking is always on)"),
        setting("lazyfree-lazy-eviction", "yes".into(), ALWAYS),
        setting("lazyfree-lazy-expire", "yes".into(), ALWAYS),
        setting("lazyfree-lazy-server-del", "yes".into(), ALWAYS),
        setting("lazyfree-lazy-user-del", "yes".into(), ALWAYS),
        setting("maxclients", node.clients().limit().to_string(), NODE_START),
        setting("maxmemory", maxmemory_of(context).to_string(), "dcache namespace set default --memory-max SIZE"),
        setting(
            "maxmemory-policy",
            super::info::policy(context).into(),
            "dcache namespace set default --eviction POLICY",
        ),
        setting("port", port.into(), "dcache node start --gateway ADDRESS --listen ADDRESS"),
        setting("proto-max-bulk-len", Limits::default().bulk_bytes_max.to_string(), NODE_START),
        setting("replica-read-only", "yes".into(), "dcache cluster status"),
        setting("requirepass", password_of(context.view), BY_ITSELF),
        setting("replicaof", String::new(), "dcache cluster init"),
        setting("save", String::new(), NOT_ON_DISK),
        setting("slave-read-only", "yes".into(), "dcache cluster status"),
        setting("tracking-table-max-keys", dcache_notifications::tracking::KEYS_MAX.to_string(), NODE_START),
    ];

    for parameter in tuning::PARAMETERS {
        let name = parameter.name;
        let configured = || node.directives.get()?.get(name).cloned();
        let value = node.tuning.lock().get(name).cloned().or_else(configured);
        let value = value.unwrap_or_else(|| parameter.default.into());
        settings.push(ConfigParameter { name, value, change: ChangedBy::Tuning(parameter) });
    }

    for (name, value) in node.directives.get().into_iter().flatten() {
        match settings.iter_mut().find(|setting| setting.name == name) {
            Some(setting) if is_current(context, name, value) => setting.value.clone_from(value),
            Some(_) => {}
            None => settings.push(setting(name, value.clone(), "the node's redis.conf, and a restart")),
        }
    }

    if let Some(parameters) = SaveParameters::of(context) {
        settings.retain(|setting| !saves::NAMES.contains(&setting.name));
        for name in saves::NAMES {
            settings.push(ConfigParameter { name, value: parameters.get(name), change: ChangedBy::Saves });
        }
    }

    // Skip the settings that have no Redis equivalent. Only operators can access those.
    for row in settings::ROWS.iter().filter(|row| !matches!(row.kind, SettingKind::Cluster(_))) {
        let value = row.read(node, &context.view.metadata);
        let names = [row.name].into_iter().chain(row.aliases.iter().copied());
        settings.extend(names.map(|name| ConfigParameter {
            name,
            value: value.clone(),
            change: ChangedBy::Cluster(row),
        }));
    }

    settings.sort_by_key(|setting| setting.name);
    settings
}

/// Returns the value to report for `maxmemory`. On a node that stands in for Redis, 0 means that none is set.
fn maxmemory_of(context: &CommandContext<'_>) -> u64 {
    let view = context.view;
    let spec = view.namespace(view.namespace_of(context.database, b""));
    let configured = context.node.directives.get().and_then(|directives| directives.get("maxmemory"));

    if maxmemory::is_followed(&context.node.config, view, &spec.name) {
        return spec.memory_max_bytes.unwrap_or(0);
    }
    if spec.memory_max_bytes.is_none() && configured.is_some_and(|value| value == "0") {
        return 0;
    }
    super::info::memory_limit(context)
}

/// Returns whether a directive's value from the start still describes the node.
fn is_current(context: &CommandContext<'_>, name: &str, value: &str) -> bool {
    let view = context.view;
    match name {
        "requirepass" => view.users.find(DEFAULT_USER).is_some_and(|user| {
            !user.account.rules.is_open && user.account.accepts(value.as_bytes(), context.node.unix_ms())
        }),
        "save" => view.metadata.persists(),
        "bind" | "port" => !is_cluster(context),
        _ => false,
    }
}

/// Returns the value to report for `requirepass`: a placeholder if a password is set, because nodes store only password
/// hashes.
fn password_of(view: &View) -> String {
    let default = view.users.find(DEFAULT_USER);
    if default.is_some_and(|user| !user.account.rules.passwords.is_empty()) { "(set)".into() } else { String::new() }
}

/// Handles `CONFIG GET pattern [pattern ...]`.
pub fn config_get(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let is_requested = |setting: &ConfigParameter<'_>| {
        context.args.iter().skip(2).any(|pattern| glob::matches(pattern, setting.name.as_bytes(), Case::Insensitive))
    };
    let found: Vec<ConfigParameter<'_>> = settings(context).into_iter().filter(is_requested).collect();
    context.reply.map(found.len());
    for setting in &found {
        context.reply.bulk(setting.name.as_bytes());
        context.reply.bulk(setting.value.as_bytes());
    }
    Ok(())
}

/// Handles `CONFIG SET name value [name value ...]`. If any setting is invalid, none is changed. An operator-only
/// setting is accepted if the value equals its current value.
pub fn config_set(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if !context.args.len().is_multiple_of(2) {
        return Err(WireError::Syntax);
    }

    let settings = settings(context);
    let mut found = Vec::new();
    for index in (2..context.args.len()).step_by(2) {
        let name = String::from_utf8_lossy(context.arg(index)).to_ascii_lowercase();
        let Some(setting) = settings.iter().find(|setting| setting.name == name) else {
            let text = format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'");
            return Err(WireError::Other(text));
        };
        found.push((setting, context.arg(index + 1)));
    }

    let is_of_namespace = |setting: &ConfigParameter<'_>| OF_NAMESPACE.contains(&setting.name);
    let of_namespace = found.iter().filter(|(setting, _)| is_of_namespace(setting));
    let of_namespace: Vec<&[u8]> =
        of_namespace.flat_map(|(setting, value)| [setting.name.as_bytes(), *value]).collect();
    let namespace = namespace_with(context.node, context.database, &of_namespace);
    let namespace = namespace.map_err(|why| WireError::Other(format!("ERR {why}")))?;

    let mut changes = Vec::new();
    let mut tuned = Vec::new();
    let mut saves = None;
    let mut committed = SettingValues::new();
    for (index, (setting, value)) in found.iter().enumerate() {
        let failed = |why: &str| WireError::Other(format!("ERR {}", failed(setting.name, why)));
        if found[..index].iter().any(|(before, _)| before.name == setting.name) {
            return Err(failed("duplicate parameter"));
        }

        match setting.change {
            ChangedBy::Cluster(row) => {
                let value = String::from_utf8_lossy(value);
                changes.extend(row.parse(&value).map_err(|why| failed(&why))?);
                committed.insert(
                    row.name.into(),
                    Some(row.proposed_value(context.node, &value).map_err(|why| failed(&why))?),
                );
            }
            ChangedBy::Tuning(parameter) => {
                let value = parameter.parse(&String::from_utf8_lossy(value)).map_err(|why| failed(&why))?;
                tuned.push((parameter.name, value));
            }
            ChangedBy::Saves => {
                saves = saves.or_else(|| SaveParameters::of(context));
                if let Some(saves) = &mut saves {
                    saves.set(setting.name, &String::from_utf8_lossy(value)).map_err(failed)?;
                }
            }
            ChangedBy::Operator(_) if is_of_namespace(setting) || is_already(setting, value) => {}
            ChangedBy::Operator(verb) => {
                return Err(WireError::UseVerb { what: format!("CONFIG SET {}", setting.name), verb });
            }
        }
    }

    // This handler cannot wait for a commit. The changes apply on this node immediately, and on the other nodes once
    // the proposal is committed.
    let node = context.node;
    let now = node.now();
    let user = context.client.access.user().map(|user| user.name.to_string()).unwrap_or_default();
    node.tuning.lock().extend(tuned);
    for change in changes {
        match change {
            New::Events(wanted) => {
                let requests = node.notifier().announce_events(context.view, wanted);
                broadcast(context, Broadcast { requests, policy: ReplyPolicy::Awaited });
            }
            change => node.set(change),
        }
    }

    if !committed.is_empty() && context.view.metadata.level >= SETTINGS {
        node.scripts.propose_detached(changed_settings(committed, &user), now);
    }
    if let Some(spec) = saves.map_or(namespace.clone(), |saves| change_saves(context, saves, namespace)) {
        node.scripts.propose_detached(ClusterCommand::SetNamespace { spec: Box::new(spec) }, now);
    }

    context.reply.ok();
    Ok(())
}

/// Puts new save parameters into effect. Returns `namespace`, unless it has been merged into the change that they need.
fn change_saves(
    context: &mut CommandContext<'_>,
    saves: SaveParameters,
    mut namespace: Option<NamespaceSpec>,
) -> Option<NamespaceSpec> {
    let node = context.node;
    let before = context.view.namespace(dcache_engine::NamespaceId::DEFAULT);
    let mut spec = namespace.take_if(|spec| spec.name == before.name).unwrap_or_else(|| before.clone());

    saves.apply_to(&mut spec);
    crate::node::saving::update_saves(node, |state| state.settings = Some(saves.settings));

    if spec != *before {
        let until = node.now() + node.failure_timeout().client_change();
        let wait = DiskWait::Configured { persist: spec.persist, consistency: spec.consistency, until };
        context.client.disk_wait = Some(Box::new(wait));
        node.scripts.propose_detached(ClusterCommand::SetNamespace { spec: Box::new(spec) }, node.now());
    }
    namespace
}

fn changed_settings(values: SettingValues, by: &str) -> ClusterCommand {
    ClusterCommand::ChangeSettings { values, by: by.into(), revision: None }
}

/// Formats Redis's error for a rejected value, without the `ERR ` prefix.
fn failed(name: &str, why: &str) -> String {
    format!("CONFIG SET failed (possibly related to argument '{name}') - {why}")
}

/// The settings that apply to the namespace of the client's database.
const OF_NAMESPACE: [&str; 2] = ["maxmemory", "maxmemory-policy"];

/// Returns `true` if the request's change must be committed to the metadata log in a cluster at protocol level `level`.
pub(crate) fn needs_consensus(command: &Command, args: Args<'_>, level: u16) -> bool {
    command.routing == Routing::Proposed || is_one_change(command, args, level)
}

/// Returns `true` if the request is a `CONFIG SET` that maps to a single metadata change, so that its reply can wait
/// for the commit. A request that mixes different kinds of settings cannot wait, and runs through [`config_set`].
fn is_one_change(command: &Command, args: Args<'_>, level: u16) -> bool {
    let names = || args.iter().skip(2).step_by(2);
    let is_of_namespace = |name: &[u8]| OF_NAMESPACE.iter().any(|of| name.eq_ignore_ascii_case(of.as_bytes()));
    command.name == "config|set"
        && args.len() >= 4
        && (names().all(is_of_namespace)
            || is_of_password(args)
            || level >= SETTINGS && names().all(|name| row_of(name).is_some()))
}

/// Looks up a cluster-wide setting that `CONFIG` exposes under `name`.
fn row_of(name: &[u8]) -> Option<&'static SettingRow> {
    let row = std::str::from_utf8(name).ok().and_then(settings::find)?;
    (!matches!(row.kind, SettingKind::Cluster(_))).then_some(row)
}

/// Returns `true` if the request sets `requirepass` and nothing else.
fn is_of_password(args: Args<'_>) -> bool {
    args.len() == 4 && args.get(2).is_some_and(|name| name.eq_ignore_ascii_case(b"requirepass"))
}

/// Builds the metadata change for a `CONFIG SET` that [`is_one_change`]. Returns `None` if nothing would change. An
/// error message does not include the `ERR ` prefix.
pub(crate) fn proposed_change(
    node: &Node,
    database: u16,
    args: Args<'_>,
    by: &str,
) -> Result<Option<ClusterCommand>, String> {
    if is_of_password(args) {
        return Ok(Some(super::acl::change_of_password(args.get(3).unwrap_or_default())));
    }
    if args.get(2).is_none_or(|name| row_of(name).is_none()) {
        return Ok(
            changed_namespace(node, database, args)?.map(|spec| ClusterCommand::SetNamespace { spec: Box::new(spec) })
        );
    }
    let argv: Vec<&[u8]> = args.iter().skip(2).collect();
    if !argv.len().is_multiple_of(2) {
        return Err("syntax error".into());
    }
    let mut values = SettingValues::new();
    for (index, pair) in argv.chunks(2).enumerate() {
        let name = String::from_utf8_lossy(pair[0]).to_ascii_lowercase();
        let is_double = argv[..2 * index].chunks(2).any(|before| before[0].eq_ignore_ascii_case(pair[0]));
        let row = row_of(pair[0]).filter(|_| !is_double).ok_or_else(|| failed(&name, "duplicate parameter"))?;
        let value = String::from_utf8_lossy(pair[1]).into_owned();
        values.insert(row.name.into(), Some(row.proposed_value(node, &value).map_err(|why| failed(&name, &why))?));
    }
    Ok(Some(changed_settings(values, by)))
}

/// Returns the spec of the database's namespace with the arguments of a `CONFIG SET` request applied, or `None` if they
/// change nothing. See [`namespace_with`].
fn changed_namespace(node: &Node, database: u16, args: Args<'_>) -> Result<Option<NamespaceSpec>, String> {
    let argv: Vec<&[u8]> = args.iter().skip(2).collect();
    if !argv.len().is_multiple_of(2) {
        return Err("syntax error".into());
    }
    namespace_with(node, database, &argv)
}

/// Returns the spec of the database's namespace with the name-value pairs in `args` applied, or `None` if they change
/// nothing.
fn namespace_with(node: &Node, database: u16, args: &[&[u8]]) -> Result<Option<NamespaceSpec>, String> {
    let view = node.view();
    let before = view.namespace(view.namespace_of(database, b""));
    let mut after = before.clone();
    for (index, pair) in args.chunks(2).enumerate() {
        let name = String::from_utf8_lossy(pair[0]).to_ascii_lowercase();
        let value = String::from_utf8_lossy(pair[1]);
        let failed = |why: &str| failed(&name, why);
        if args[..2 * index].chunks(2).any(|before| before[0].eq_ignore_ascii_case(pair[0])) {
            return Err(failed("duplicate parameter"));
        }

        match name.as_str() {
            "maxmemory" => {
                let bytes = bytes_of(&value).or_else(|| parse_size(&value).ok());
                let bytes = bytes.ok_or_else(|| failed("argument must be a memory value"))?;
                if maxmemory::is_followed(&node.config, &view, &after.name) {
                    after.memory_max_bytes = Some(bytes).filter(|bytes| *bytes > 0);
                    continue;
                }

                let most = node.engine().limit_bytes();
                if bytes > most {
                    let why = format!(
                        "this node has {most} bytes for entries; to raise the limit, use dcache node start \
                         --memory SIZE"
                    );
                    return Err(failed(&why));
                }
                after.memory_max_bytes = Some(bytes).filter(|bytes| (1..most).contains(bytes));
            }
            "maxmemory-policy" => after.set_maxmemory_policy(&value).map_err(|why| failed(&why))?,
            _ => return Err(failed("not a namespace setting")),
        }
    }

    after.check()?;
    if after.level() > view.level() {
        return Err(failed("maxmemory-policy", "volatile policies are available once every node has been upgraded"));
    }
    Ok((after != *before).then_some(after))
}

fn is_already(setting: &ConfigParameter<'_>, value: &[u8]) -> bool {
    let Ok(value) = std::str::from_utf8(value) else { return false };
    let same_size = || match (setting.value.parse::<u64>(), parse_size(value)) {
        (Ok(now), Ok(requested)) => now == requested,
        _ => false,
    };
    // LRU and FIFO are both reported as the same Redis policy, so setting that policy leaves either one unchanged.
    setting.value.eq_ignore_ascii_case(value) || same_size()
}

/// Rejects `CONFIG REWRITE`, because dcache never modifies a node's configuration file.
pub fn config_rewrite(_: &mut CommandContext<'_>) -> Result<(), WireError> {
    Err(WireError::Other("ERR The server is running without a config file".into()))
}

/// Handles `CONFIG RESETSTAT` by recording a new baseline for `INFO`. The underlying counters are not reset, so metrics
/// and reports are unaffected.
pub fn config_resetstat(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let node = context.node;
    let commands = COMMANDS.iter().map(|command| {
        let id = usize::from(command.id);
        (command.id, (node.stats().command(id), node.stats().latencies(id)))
    });
    let base = dcache_state::monitoring::history::InfoBase {
        traffic: node.traffic(),
        connections: node.clients().total(),
        rejected: node.clients().rejected(),
        commands: commands.filter(|(_, (totals, _))| totals.received() > 0).collect(),
        errors: node.stats().errors(),
    };
    *node.info_base.lock() = base;
    context.reply.ok();
    Ok(())
}

pub fn config_help(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    help::of(
        &mut context.reply,
        "CONFIG",
        &[
            ("GET <pattern>", "Return parameters matching the glob-like <pattern> and their values."),
            (
                "SET <directive> <value>",
                "Set the configuration <directive> to <value>, or name the dcache command that sets it.",
            ),
            ("RESETSTAT", "Reset statistics reported by the INFO command."),
            ("REWRITE", "Refused: dcache never modifies a node's configuration file."),
        ],
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::{self, Cluster};
    use dcache_state::clients::listener_kind::ListenerKind;
    use std::time::Duration;

    #[test]
    fn idle_timeout_closes_clients_but_not_subscribers() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let mut idle = cluster.client(0, ListenerKind::Gateway);
        let mut subscriber = cluster.client(0, ListenerKind::Gateway);
        subscriber.run("SUBSCRIBE a");
        idle.run("PING");
        assert_eq!(client.request("CONFIG SET timeout 10 slowlog-max-len 5"), "+OK|");
        fixture::pass(Duration::from_secs(9));
        client.run("PING");
        fixture::pass(Duration::from_secs(3));
        client.node.sample();
        assert!(idle.session.is_killed() && !client.session.is_killed() && !subscriber.session.is_killed());
    }

    #[test]
    fn config_set_is_all_or_nothing() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        for (line, reply) in [
            ("CONFIG SET timeout 10 nosuch 1", "-ERR Unknown option or number of arguments for CONFIG SET - 'nosuch'|"),
            (
                "CONFIG SET timeout 10 slowlog-max-len x",
                "-ERR CONFIG SET failed (possibly related to argument 'slowlog-max-len') - argument couldn't be parsed into an integer|",
            ),
            (
                "CONFIG SET timeout 10 maxmemory x",
                "-ERR CONFIG SET failed (possibly related to argument 'maxmemory') - argument must be a memory value|",
            ),
            (
                "CONFIG SET timeout 10 port 5",
                "-ERR CONFIG SET port is not available to clients in dcache; use: dcache node start \
                     --gateway ADDRESS --listen ADDRESS|",
            ),
            (
                "CONFIG SET timeout 10 timeout 20",
                "-ERR CONFIG SET failed (possibly related to argument 'timeout') - duplicate parameter|",
            ),
            ("CONFIG GET timeout", "*2|$7|timeout|$1|0|"),
            ("CONFIG REWRITE", "-ERR The server is running without a config file|"),
        ] {
            assert_eq!(client.request(line), reply, "{line}");
        }
        let unbounded = client.call(&["CONFIG", "SET", "client-output-buffer-limit", "pubsub 0 0 0"]);
        assert!(unbounded.contains("unlimited client buffers are not supported"), "{unbounded}");
        assert_eq!(client.call(&["CONFIG", "SET", "client-output-buffer-limit", "pubsub 1mb 512kb 5"]), "+OK\r\n");
        assert!(client.run("CONFIG GET client-output-buffer-limit").contains("pubsub 1048576 524288 5"));
    }

    #[test]
    fn settings_are_read_by_pattern() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(client.run("CONFIG GET databases"), "*2\r\n$9\r\ndatabases\r\n$2\r\n16\r\n");
        assert_eq!(client.run("CONFIG GET timeout"), "*2\r\n$7\r\ntimeout\r\n$1\r\n0\r\n");
        assert_eq!(client.run("CONFIG GET Slave-Read-Only"), "*2\r\n$15\r\nslave-read-only\r\n$3\r\nyes\r\n");
        assert_eq!(client.run("CONFIG GET nosuch"), "*0\r\n");
        assert_eq!(
            client.request("CONFIG GET maxmemory* save"),
            "*10|$9|maxmemory|$8|67108864|$27|maxmemory-eviction-tenacity|$2|10|$16|maxmemory-policy|$11|allkeys-lru|\
             $17|maxmemory-samples|$1|5|$4|save|$0||"
        );
        client.run("HELLO 3");
        assert_eq!(client.run("CONFIG GET port"), "%1\r\n$4\r\nport\r\n$4\r\n6379\r\n");
        assert!(client.run("CONFIG GET *").starts_with("%6"));
        assert_eq!(client.request("CONFIG GET *max-*-entries* maxmem*y").matches("-entries|").count(), 6);
        assert_eq!(client.request("CONFIG GET hash-max-listpack-entries"), "%1|$25|hash-max-listpack-entries|$3|128|");
        let mut client = cluster.client(0, ListenerKind::Cluster);
        assert_eq!(client.run("CONFIG GET port"), "*2\r\n$4\r\nport\r\n$4\r\n7400\r\n");
        assert_eq!(client.run("CONFIG GET bind"), "*2\r\n$4\r\nbind\r\n$8\r\n10.0.0.1\r\n");
        assert_eq!(client.run("CONFIG GET cluster-e*"), "*2\r\n$15\r\ncluster-enabled\r\n$3\r\nyes\r\n");
    }

    #[test]
    fn compact_encoding_limits_follow_redis_settings() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let long = "x".repeat(12);
        for (setting, write, small, large) in [
            ("hash-max-listpack-entries 2", "HSET k a 1 b 2 c 3", "listpack", "hashtable"),
            ("hash-max-ziplist-value 10", &format!("HSET k a {long}"), "listpack", "hashtable"),
            ("set-max-intset-entries 2", "SADD k 1 2 3", "intset", "hashtable"),
            ("set-max-listpack-entries 2", "SADD k a b c", "listpack", "hashtable"),
            ("set-max-listpack-value 10", &format!("SADD k {long}"), "listpack", "hashtable"),
            ("zset-max-listpack-entries 0", "ZADD k 1 a", "listpack", "skiplist"),
            ("zset-max-ziplist-value 10", &format!("ZADD k 1 {long}"), "listpack", "skiplist"),
            ("list-max-listpack-size 2", "RPUSH k a b c", "listpack", "quicklist"),
            ("list-max-ziplist-size -1", &format!("RPUSH k {}", "x".repeat(5000)), "listpack", "quicklist"),
        ] {
            let encoding = |client: &mut fixture::Caller<'_>| {
                client.run("DEL k");
                client.run(write);
                client.run("OBJECT ENCODING k")
            };
            let name = setting.split(' ').next().expect("a name");
            let usual = client.run(&format!("CONFIG GET {name}")).lines().last().expect("a value").to_string();
            assert!(encoding(&mut client).contains(small), "{setting}");
            assert_eq!(client.run(&format!("CONFIG SET {setting}")), "+OK\r\n");
            assert!(encoding(&mut client).contains(large), "{setting}");
            assert_eq!(client.run(&format!("CONFIG SET {name} {usual}")), "+OK\r\n");
            assert!(encoding(&mut client).contains(small), "{setting}");
        }
        // Approximate trimming removes at most 100 stream nodes per call.
        client.run("CONFIG SET stream-node-max-entries 1");
        (0..102).for_each(|_| drop(client.run("XADD s * f v")));
        assert_eq!(client.request("XTRIM s MAXLEN ~ 1"), ":100|");
        // Unsupported values are replaced with the closest supported behavior.
        client.run("CONFIG SET hash-max-listpack-entries 1000000 stream-node-max-entries 0");
        assert!(client.request("CONFIG GET hash-max-listpack-entries").contains("|65535|"));
        assert!(client.request("CONFIG GET stream-node-max-entries").contains("|100|"));
    }

    #[test]
    fn maxmemory_and_policy_apply_to_the_namespace() {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(client.request("CONFIG SET maxmemory 1mb maxmemory-policy noeviction"), "+OK|");
        let mut other = cluster.client(1, ListenerKind::Gateway);
        assert_eq!(other.request("CONFIG GET maxmemory"), "*2|$9|maxmemory|$7|1048576|");
        assert_eq!(other.request("CONFIG GET maxmemory-policy"), "*2|$16|maxmemory-policy|$10|noeviction|");
        assert_eq!(client.request("CONFIG SET maxmemory 0"), "+OK|");
        assert_eq!(other.request("CONFIG GET maxmemory"), "*2|$9|maxmemory|$8|67108864|");
        // Namespace settings can also be set together with other settings, and inside a transaction.
        assert_eq!(client.request("CONFIG SET timeout 10 maxmemory 2mb maxmemory-policy allkeys-lfu"), "+OK|");
        cluster.commit();
        assert_eq!(client.request("CONFIG GET timeout"), "*2|$7|timeout|$2|10|");
        assert_eq!(other.request("CONFIG GET maxmemory"), "*2|$9|maxmemory|$7|2097152|");
        assert_eq!(other.request("CONFIG GET maxmemory-policy"), "*2|$16|maxmemory-policy|$11|allkeys-lfu|");
        client.run("MULTI");
        assert_eq!(client.request("CONFIG SET maxmemory 3mb"), "+QUEUED|");
        assert_eq!(client.request("EXEC"), "*1|+OK|");
        cluster.commit();
        assert_eq!(other.request("CONFIG GET maxmemory"), "*2|$9|maxmemory|$7|3145728|");
        for (line, why) in [
            ("CONFIG SET maxmemory x", "argument must be a memory value"),
            ("CONFIG SET maxmemory 1mb MAXMEMORY 2mb", "duplicate parameter"),
            (
                "CONFIG SET maxmemory 1gb",
                "this node has 67108864 bytes for entries; to raise the limit, use dcache node start \
                     --memory SIZE",
            ),
            ("CONFIG SET maxmemory-policy nosuch", "argument(s) must be one of"),
        ] {
            let refused = client.request(line);
            assert!(refused.starts_with("-ERR CONFIG SET failed") && refused.contains(why), "{line}: {refused}");
        }
    }

    #[test]
    fn tuning_parameters_are_validated_and_read_back() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let get = "CONFIG GET hz activedefrag maxmemory-samples";

        assert_eq!(client.request(get), "*6|$12|activedefrag|$2|no|$2|hz|$2|10|$17|maxmemory-samples|$1|5|");
        assert_eq!(client.request("CONFIG SET hz 1000 activedefrag YES maxmemory-samples 9"), "+OK|");
        assert!(client.request("CONFIG SET hz 20 activedefrag 1").contains("must be 'yes' or 'no'"));
        assert!(client.request("CONFIG SET maxmemory-samples 0").contains("must be between 1 and"));
        assert_eq!(client.request(get), "*6|$12|activedefrag|$3|yes|$2|hz|$3|500|$17|maxmemory-samples|$1|9|");
    }

    #[test]
    fn fixed_settings_accept_their_current_value() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        for (line, reply) in [
            ("CONFIG SET maxmemory 64mib", "+OK"),
            ("CONFIG SET appendonly NO timeout 0", "+OK"),
            ("CONFIG SET save \"\"", "+OK"),
            ("CONFIG SET nosuch 1", "-ERR Unknown option or number of arguments for CONFIG SET - 'nosuch'"),
            ("CONFIG SET timeout 0 save", "-ERR syntax error"),
            ("CONFIG SET timeout", "-ERR wrong number of arguments for 'config|set' command"),
        ] {
            assert_eq!(client.run(line), format!("{reply}\r\n"), "{line}");
        }
        assert!(client.run("CONFIG HELP").starts_with("*11\r\n+CONFIG <subcommand>"));
    }
}
