//! `dcache node`: starts a node on this machine, and lists, shows and reloads the nodes of a cluster.

use super::redis_server;
use crate::args::node::NodeStart;
use crate::command::observe::key_usage;
use clap::Args;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::format_us;
use dcache_app::output::{Column, Output, Style, Table, clean, paint};
use dcache_app::process_title::original_args;
use dcache_app::{App, is_describing};
use dcache_node::config::redis::RedisConfig;
use dcache_node::{Config, ExitAction, Hooks, ImportRequest, StartError, StartOptions, TlsOptions};
use dcache_protocol::control::{ClusterStatus, DiskStats, NodeStatus, Window};
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339_seconds;
use dcache_protocol::{NodeState, Share};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

pub fn start(app: &App, args: NodeStart) -> Result<Exit> {
    let is_check = args.check;
    let redis_args = redis_server::args()?;
    if let Some(text) = redis_args.as_deref().and_then(redis_server::information) {
        return app.out.line(&text).map(|()| Exit::Ok);
    }

    if std::env::var_os("DCACHE_PERSIST_WITHIN").is_some() {
        return Err(
            CliError::usage("DCACHE_PERSIST_WITHIN is no longer supported").hint("rename it to DCACHE_PERSIST_TIMEOUT")
        );
    }

    let options = StartOptions {
        file: args.file,
        redis_conf: args.redis_conf,
        redis_args,
        name: args.name,
        zone: args.zone,
        bind: args.bind,
        gateway: args.gateway,
        listen: args.listen,
        control: args.control,
        peers: args.peers,
        memcached: args.memcached,
        sentinel: args.sentinel,
        sentinel_password_file: args.sentinel_password_file,
        socket: args.socket,
        memcached_socket: args.memcached_socket,
        socket_mode: args.socket_mode,
        announce: args.announce,
        memory: args.memory,
        weight: args.weight,
        workers: args.workers,
        join: args.join,
        token_file: args.token_file,
        cluster_secret_file: args.cluster_secret_file,
        data_dir: args.data_dir,
        allow_anonymous: switch(args.allow_anonymous, "DCACHE_ALLOW_ANONYMOUS"),
        insecure: switch(args.insecure, "DCACHE_INSECURE"),
        password_file: args.password_file,
        debug_commands: switch(args.debug_commands, "DCACHE_DEBUG_COMMANDS"),
        log_format: args.log_format,
        audit: args.audit,
        otlp_endpoint: args.otlp_endpoint,
        persist_timeout: args.persist_timeout,
        persist_key: args.persist_key,
        tls: TlsOptions {
            cert: args.tls.tls_cert,
            key: args.tls.tls_key,
            ca: args.tls.tls_ca,
            names: args.tls.tls_names,
            client_certificates: args.tls.tls_client_certificates,
            mode: args.tls.tls_mode,
            gateway: args.tls.tls_gateway,
            listen: args.tls.tls_listen,
            control: args.tls.tls_control,
            memcached: args.tls.tls_memcached,
            ..TlsOptions::default()
        },
        warnings: ignored_options(app),
    };
    if is_check {
        return check(app, &options);
    }

    // Resolve the path now, so that a restart runs the new binary if this one is replaced on disk in the meantime.
    let program =
        std::env::current_exe().map_err(|error| CliError::failed("cannot find the dcache executable").why(error))?;
    let mut argv = original_args().iter().cloned();
    let mut again = Command::new(&program);
    again.arg0(argv.next().unwrap_or_else(|| program.clone().into())).args(argv);

    let config = Config::load(&options)?;
    let app = app.clone();
    if redis_server::must_daemonize(&config.redis) {
        // A daemon may have no log.
        for (line, is_warning) in config.redis.report_lines() {
            if is_warning {
                app.out.status(&line);
            }
        }
        return redis_server::daemonize(again, &config.redis);
    }

    let redis = config.redis.clone();
    let import = Box::new(move |request: ImportRequest<'_>| import_dump(&app, &redis, request));
    match dcache_node::run(config, Hooks { import, on_accepting: redis_server::report_ready }).map_err(start_error)? {
        ExitAction::Stop => Ok(Exit::Ok),
        ExitAction::Restart => Err(CliError::failed(format!("cannot restart {}", program.display())).why(again.exec())),
    }
}

fn start_error(error: StartError) -> CliError {
    match error {
        StartError::Config(error) => error.into(),
        StartError::Refused(error) => CliError { exit: Exit::Auth, ..error.into() },
        StartError::OlderPeer(error) => CliError { exit: Exit::Version, ..error.into() },
        failed => CliError::failed(failed.to_string()),
    }
}

fn import_dump(app: &App, redis: &RedisConfig, request: ImportRequest<'_>) -> std::result::Result<String, String> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
    let imported = runtime.block_on(dcache_transfer::import::import_at_startup(app, redis, request));

    imported.map_err(|error| {
        let problem = [error.message].into_iter().chain(error.why).collect::<Vec<_>>().join(": ");
        [problem].into_iter().chain(error.hints).collect::<Vec<_>>().join("; ")
    })
}

/// Returns the value of a flag that takes no value, or `None` if neither the flag nor its `variable` is set.
fn switch(is_on: bool, variable: &str) -> Option<bool> {
    (is_on || std::env::var_os(variable).is_some_and(|value| !value.is_empty())).then_some(is_on)
}

/// Returns a warning for each flag or variable that looks like a security setting of the node, but is not one.
fn ignored_options(app: &App) -> Vec<String> {
    let trust = &app.global.trust;
    let client_flags = [
        (&trust.client_cert, "--cert", "--tls-cert"),
        (&trust.client_key, "--cert-key", "--tls-key"),
        (&trust.cacert, "--cacert", "--tls-ca"),
    ];
    let given = client_flags.into_iter().filter(|(value, ..)| value.is_some());
    let flags = given.map(|(_, flag, meant)| format!("{flag} has no effect on a node; use {meant}"));

    let command = NodeStart::augment_args(clap::Command::new("start"));
    let is_known = |name: &str| command.get_arguments().any(|arg| arg.get_env().is_some_and(|known| known == name));
    // Other names that start with `DCACHE_` may belong to scripts, or to a Kubernetes Service called `dcache`.
    let is_suspect = |name: &str| {
        ["DCACHE_TLS", "DCACHE_PASSWORD", "DCACHE_PERSIST"].iter().any(|prefix| name.starts_with(prefix))
            && !name.contains("_PORT")
            && !name.contains("_SERVICE_")
    };

    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let variables = names
        .filter(|name| is_suspect(name) && !is_known(name))
        .map(|name| format!("unknown environment variable {name} is ignored; see dcache help environment"));
    flags.chain(variables).collect()
}

pub fn check_config(app: &App, file: PathBuf) -> Result<Exit> {
    check(app, &StartOptions { file: Some(file), ..StartOptions::default() })
}

fn check(app: &App, options: &StartOptions) -> Result<Exit> {
    let report = dcache_node::check(options)?;
    if app.out.is_machine() {
        // The envelope has a `warnings` field of its own.
        let file = report.file.map(|path| path.display().to_string());
        let body = serde_json::json!({
            "valid": true, "file": file, "directives": report.directives, "configWarnings": report.warnings
        });
        return app.out.object("ConfigCheck", &body).map(|()| Exit::Ok);
    }

    let what = report.file.map_or_else(|| "the configuration".into(), |path| path.display().to_string());
    app.out.line(&format!("{} is valid", clean(&what)))?;
    report.directives.iter().try_for_each(|line| app.out.line(&format!("  {}", clean(line))))?;
    for warning in &report.warnings {
        app.out.line(&format!("  {} {}", paint(Style::Yellow, "warning:"), clean(warning)))?;
    }
    Ok(Exit::Ok)
}

const RELOAD_COLUMNS: &[Column] = &[
    Column::new("NODE", "node name"),
    Column::new("FILES", "`read again` if the node reloaded its certificate files, or `none` if it has none"),
];

pub async fn reload(app: &App, name: Option<&str>) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(RELOAD_COLUMNS, "ReloadList", &["items", "each with node, hasFiles", "missing"])?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    if let Some(name) = name {
        find(&control.cluster().await?, name)?;
    }

    let result = control.reload(name).await?;
    if app.out.is_machine() {
        app.out.object("ReloadList", &result)?;
    } else {
        let mut table = Table::new(RELOAD_COLUMNS);
        let files = |has_files| if has_files { "read again" } else { "none" };
        for each in &result.items {
            table.row(vec![clean(&each.node), files(each.has_files).into()]);
        }
        app.out.table(&table)?;
        if result.items.iter().any(|each| each.has_files) {
            app.out.next("check the result: dcache node logs --since 1m");
        }
    }

    Ok(key_usage::warn_missing_nodes(app, &result.missing))
}

/// The columns of `node list` and `cluster status`.
pub const COLUMNS: &[Column] = &[
    Column::new("NODE", "node name"),
    Column::new("ZONE", "zone of the node"),
    Column::new(
        "STATE",
        "up, silent (marked up but not responding) or down; also joined, draining, drained or maint; * marks the metadata leader",
    ),
    Column::new("PRIM", "number of partitions that the node serves as primary").number(),
    Column::new("REPLICAS", "number of replicas that the node holds; in sync/total if some are not in sync").number(),
    Column::new("KEYS", "number of keys that the node serves as primary").number(),
    Column::new("MEM", "memory used by cached data, and the limit").number(),
    Column::new("OPS/S", "requests per second that the node currently serves, including forwarded ones").number(),
    Column::new("HIT", "hit ratio over the last minute").number(),
    Column::new("P99", "99th percentile latency of the node's clients or, if they are idle, of forwarded requests")
        .number(),
    Column::new("UPTIME", "time since the node started").number(),
    Column::new("GATEWAY", "address for any Redis client").wide(),
    Column::new("CLUSTER", "address for cluster-aware Redis clients").wide(),
    Column::new("CONTROL", "control API address").wide(),
    Column::new("PEERS", "address for peer connections").wide(),
    Column::new("DISK", "age of the node's oldest data file").number().wide(),
    Column::new("WEIGHT", "relative weight for assigning partitions").number().wide(),
    Column::new("VERSION", "version of the node").wide(),
    Column::new("ID", "node id, which belongs to its data directory").wide(),
    Column::new("SLOTS", "slot ranges that the node serves").wide(),
];

/// Returns a table with one row for each node of the cluster.
pub fn table(status: &ClusterStatus) -> Table {
    let mut table = Table::new(COLUMNS);
    for node in &status.nodes {
        table.row(cells(node, status.at_unix_ms));
    }
    table
}

fn cells(node: &NodeStatus, now_ms: u64) -> Vec<String> {
    let report = node.report.as_ref();
    let unknown = || "-".to_string();
    let window = |name: &str| report.and_then(|report| report.windows.iter().find(|window| window.name == name));
    let recent = window("1m").or(window("now"));
    let ranges: Vec<String> = node.slot_ranges.iter().map(ToString::to_string).collect();

    vec![
        clean(&node.name),
        if node.zone.is_empty() { unknown() } else { clean(&node.zone) },
        state(node, now_ms),
        node.partitions.to_string(),
        match node.backups {
            0 => unknown(),
            all if node.backups_in_sync == all => all.to_string(),
            all => format!("{}/{all}", node.backups_in_sync),
        },
        report.map_or_else(unknown, |report| format_count(report.items as f64)),
        report.map_or_else(unknown, |report| {
            format!("{} / {}", format_size(report.memory_used_bytes), format_size(node.memory_limit_bytes))
        }),
        window("now")
            .map_or_else(unknown, |window| format_count(window.served_per_second.unwrap_or(window.ops_per_second))),
        recent.and_then(Window::hit_ratio).map_or_else(unknown, |ratio| format!("{:.1}%", ratio * 100.0)),
        report.and_then(|report| report.recent_latency()).map_or_else(unknown, |latency| format_us(latency.p99_us)),
        report.map_or_else(unknown, |report| format_duration_ms(report.uptime_ms)),
        clean(&node.addresses.gateway),
        clean(&node.addresses.cluster),
        clean(&node.addresses.control),
        clean(&node.addresses.peers),
        report
            .and_then(|report| report.disk.as_ref().filter(|disk| disk.partitions > 0))
            .map_or_else(unknown, |disk| format_duration_ms(disk.oldest_ms)),
        node.weight.to_string(),
        clean(&node.version),
        node.id.to_string(),
        if ranges.is_empty() { unknown() } else { ranges.join(",") },
    ]
}

/// Describes a node's data files, such as `64 partitions, 1.2 GiB, oldest written 14m ago; 20 loaded at startup`.
fn on_disk(disk: &DiskStats) -> String {
    let read = match disk.partitions_read {
        0 => String::new(),
        count => format!("; {count} loaded at startup"),
    };
    if let Some(why) = &disk.locked {
        return format!("files cannot be read or written: {}", clean(why));
    }
    match disk.partitions {
        0 if disk.log_bytes.is_some() => format!("no partition files yet{read}"),
        0 => format!("no keys yet{read}"),
        count => {
            let oldest = format_duration_ms(disk.oldest_ms);
            format!("{}, {}, oldest written {oldest} ago{read}", counted(count, "partition"), format_size(disk.bytes))
        }
    }
}

/// Describes a node's write log, if it has one.
fn write_log(disk: &DiskStats) -> Option<String> {
    let size = format_size(disk.log_bytes?);

    Some(match disk.log_synced_ms {
        Some(ms) => format!("{size}, last synced {} ago", format_duration_ms(ms)),
        None => "not in effect: it is starting, or cannot be written".into(),
    })
}

/// Returns the node's special role, if any. The STATE column shows it in place of `up`, or next to any other state.
fn role(node: &NodeStatus, now_ms: u64) -> Option<&'static str> {
    match node.share {
        _ if node.maintenance_until_unix_ms > now_ms => Some("maint"),
        Share::Full => None,
        Share::Joined => Some("joined"),
        Share::Drained if node.partitions > 0 || node.backups > 0 => Some("draining"),
        Share::Drained => Some("drained"),
    }
}

fn state(node: &NodeStatus, now_ms: u64) -> String {
    let star = if node.leader { "*" } else { "" };
    let role = role(node, now_ms);
    let beside = role.map(|role| format!(",{role}")).unwrap_or_default();
    match (node.state, node.reachable, role) {
        (NodeState::Up, true, _) if node.restarted => paint(Style::Yellow, &format!("starting{beside}{star}")),
        (NodeState::Up, true, None) => paint(Style::Green, &format!("up{star}")),
        (NodeState::Up, true, Some(role)) => paint(Style::Yellow, &format!("{role}{star}")),
        (NodeState::Up, false, _) => paint(Style::Yellow, &format!("silent{beside}{star}")),
        (NodeState::Down, _, _) => paint(Style::Red, &format!("down{beside}{star}")),
    }
}

fn share(share: Share) -> &'static str {
    match share {
        Share::Full => "assigned by weight",
        Share::Joined => "none yet; assign partitions with dcache cluster add",
        Share::Drained => "none; the node is draining or drained",
    }
}

pub async fn list(app: &App, watch: Option<Duration>) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "NodeList", NODE_FIELDS)?;
        return Ok(Exit::Ok);
    }
    let control = app.control()?;
    let print = |status: &ClusterStatus| match app.out.is_machine() {
        true => app.out.list("NodeList", &status.nodes),
        false => app.out.table(&table(status)),
    };
    match watch {
        Some(interval) => super::status::watch(app, &control, interval, &print).await,
        None => print(&control.cluster().await?).map(|()| Exit::Ok),
    }
}

const NODE_FIELDS: &[&str] = &[
    "items",
    "each with id",
    "name",
    "zone",
    "weight",
    "version",
    "addresses",
    "state",
    "reachable",
    "restarted",
    "share",
    "maintenanceUntilUnixMs",
    "leader",
    "voter",
    "partitions",
    "backups",
    "backupsInSync",
    "slots",
    "slotRanges",
    "memoryLimitBytes",
    "report",
    "error",
];

/// Finds the node `name` in the cluster. If there is none, the error suggests similar names.
pub fn find<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a NodeStatus> {
    status
        .nodes
        .iter()
        .find(|node| node.name == name)
        .ok_or_else(|| CliError::no_such("node", name, status.nodes.iter().map(|node| node.name.as_str())))
}

pub async fn show(app: &App, name: &str) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "NodeStatus", &NODE_FIELDS[2..])?;
        return Ok(Exit::Ok);
    }
    let status = app.control()?.cluster().await?;
    let node = find(&status, name)?;
    if app.out.is_machine() {
        app.out.object("NodeStatus", node)?;
    } else if app.out.format == dcache_app::flags::Format::Name {
        app.out.line(&clean(&node.name))?;
    } else {
        print(&app.out, &status, node)?;
    }
    Ok(Exit::Ok)
}

fn print(out: &Output, status: &ClusterStatus, node: &NodeStatus) -> Result<()> {
    let cells = cells(node, status.at_unix_ms);
    let cell = |name: &str| {
        COLUMNS.iter().position(|column| column.name == name).map(|index| cells[index].clone()).unwrap_or_default()
    };

    out.line(&format!(
        "{}   {}   cluster {}",
        paint(Style::Bold, &clean(&node.name)),
        state(node, status.at_unix_ms),
        clean(&status.name)
    ))?;

    let mut facts = vec![
        ("id", cell("ID")),
        ("zone", cell("ZONE")),
        ("version", cell("VERSION")),
        ("weight", cell("WEIGHT")),
        ("gateway", cell("GATEWAY")),
        ("cluster", cell("CLUSTER")),
        ("control", cell("CONTROL")),
        ("peers", cell("PEERS")),
        ("partitions", format!("{} with {}", node.partitions, counted(node.slots, "slot"))),
        ("slots", cell("SLOTS")),
        ("replicas", format!("{}, {} in sync", counted(node.backups, "partition"), node.backups_in_sync)),
        ("share", share(node.share).into()),
        ("memory", cell("MEM")),
        ("metadata", if node.voter { "votes" } else { "follows" }.into()),
    ];

    if node.maintenance_until_unix_ms > status.at_unix_ms {
        facts.push(("maint", format!("until {}", rfc3339_seconds(node.maintenance_until_unix_ms))));
    }
    let moving = status.operation.as_ref().filter(|operation| operation.nodes.contains(&node.name));
    facts.extend(moving.map(|operation| ("operation", super::status::operation_line(operation))));

    let disk = node.report.as_ref().and_then(|report| report.disk.as_ref());
    facts.extend(disk.map(|disk| ("disk", on_disk(disk))));
    facts.extend(disk.and_then(write_log).map(|log| ("write log", log)));
    if let Some(report) = &node.report {
        let about = |serial: &str, expiry| format!("serial {}, expires {}", clean(serial), rfc3339_seconds(expiry));
        let server = report.server_certificate.as_ref();
        let peer = report.links.certificate.as_ref();
        facts.extend(server.map(|server| ("client TLS", about(&server.serial, server.expires_unix_ms))));
        facts.extend(peer.map(|peer| ("peer TLS", about(&peer.serial, peer.expires_unix_ms))));
    }

    let syncs = node.report.as_ref().map(|report| &report.replication).filter(|stats| stats.sync_bytes > 0);
    facts.extend(syncs.map(|stats| {
        let compared = stats.compared;
        let copied = stats.copied;
        let bytes = format_size(stats.sync_bytes);
        ("syncs", format!("{compared} incremental, {copied} full, {bytes} transferred"))
    }));

    match &node.report {
        Some(report) => facts.extend([
            ("keys", report.items.to_string()),
            ("resident", format_size(report.resident_bytes)),
            ("clients", format!("{} connected, {} in total", report.connections, report.connections_total)),
            ("ops/s", cell("OPS/S")),
            ("hit ratio", cell("HIT")),
            ("p99", cell("P99")),
            ("evictions", report.traffic.evictions.to_string()),
            ("uptime", cell("UPTIME")),
        ]),
        None => {
            facts.push(("stats", format!("unavailable: {}", clean(node.error.as_deref().unwrap_or("no response")))))
        }
    }

    for (what, value) in facts {
        out.line(&format!("  {what:10}  {value}"))?;
    }
    for finding in status.findings.iter().filter(|finding| finding.node.as_deref() == Some(&node.name)) {
        super::status::finding_lines(finding).iter().try_for_each(|line| out.line(line))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_precision_depends_on_magnitude() {
        assert_eq!(format_us(210.0), "0.21ms");
        assert_eq!(format_us(18_400.0), "18ms");
        assert_eq!(format_us(1_200_000.0), "1.2s");
    }
}
