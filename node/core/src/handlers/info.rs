//! The `INFO` handler, and the values that it shares with `CONFIG`: the listener address, memory limit and eviction
//! policy.
//!
//! `INFO` uses Redis's section and field names because clients and exporters parse them. It omits fields for which
//! dcache has no value, and adds a section with per-namespace stats. The memory limit and eviction policy come from the
//! namespace of the client's database.
//!
//! This module reports on one node. On the gateway port, every node produces its own output and `joined.rs` merges the
//! results.

pub(crate) mod joined;
mod persistence;

use super::server::{served_expiring_keys, served_keys};
use super::{CommandContext, function};
use dcache_commands::COMMANDS;
use dcache_protocol::control::Traffic;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::{NamespaceSpec, NodeRecord, REDIS_VERSION, VERSION};
use dcache_state::access::acl_log::DenialReason;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::clients::subscribed::SubscriptionKind;
use dcache_state::monitoring::history::InfoBase;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::atomic::Ordering::Relaxed;

type WriteSection = fn(&CommandContext<'_>, &mut InfoLines);

/// The sections in output order, each with its name, whether it is a default section, and its writer.
const SECTIONS: &[(&str, bool, WriteSection)] = &[
    ("Server", true, server_section),
    ("Clients", true, clients_section),
    ("Memory", true, memory_section),
    ("Persistence", true, persistence::persistence_section),
    ("Stats", true, stats_section),
    ("Replication", true, replication_section),
    ("CPU", true, cpu_section),
    ("Modules", true, modules_section),
    ("Commandstats", false, commandstats_section),
    ("Errorstats", true, errorstats_section),
    ("Latencystats", false, latencystats_section),
    ("Cluster", true, cluster_section),
    ("SSL", false, ssl_section),
    ("Keyspace", true, keyspace_section),
    ("Namespaces", true, namespaces_section),
];

/// A buffer of `field:value` lines.
struct InfoLines(String);

impl InfoLines {
    fn add(&mut self, field: &str, value: impl std::fmt::Display) {
        write!(self.0, "{field}:{value}\r\n").expect("writing to a String cannot fail");
    }
}

/// Handles `INFO [section ...]`. `all` and `everything` select every section, and unknown names are ignored.
pub fn info(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let requested: Vec<&[u8]> = context.args.iter().skip(1).collect();
    let wants = |name: &str| requested.iter().any(|arg| arg.eq_ignore_ascii_case(name.as_bytes()));
    let everything = wants("all") || wants("everything");
    let defaults = requested.is_empty() || wants("default");
    let mut lines = InfoLines(String::new());
    for (name, is_default, write) in SECTIONS {
        if everything || defaults && *is_default || wants(name) {
            let separator = if lines.0.is_empty() { "" } else { "\r\n" };
            write!(lines.0, "{separator}# {name}\r\n").expect("writing to a String cannot fail");
            write(context, &mut lines);
        }
    }
    context.reply.verbatim("txt", &lines.0);
    Ok(())
}

fn my_record<'a>(context: &CommandContext<'a>) -> Option<&'a NodeRecord> {
    context.view.metadata.nodes.get(&context.view.me)
}

/// Returns the advertised host and port for the client's listener: the gateway address or the cluster address.
pub(super) fn my_address<'a>(context: &CommandContext<'a>) -> (&'a str, &'a str) {
    let address = my_record(context).map_or("", |record| match context.listener_kind {
        ListenerKind::Gateway | ListenerKind::Memcached => record.addresses.gateway.as_str(),
        ListenerKind::Cluster | ListenerKind::Peer => record.addresses.cluster.as_str(),
    });
    address.rsplit_once(':').unwrap_or((address, "0"))
}

fn server_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let record = my_record(context);
    let uptime = context.node.uptime().as_secs();
    let paths = context.node.process().paths();
    let run_id =
        record.map_or(context.view.me.redis_id(), |record| dcache_protocol::NodeId(record.incarnation.0).redis_id());
    lines.add("redis_version", REDIS_VERSION);
    lines.add("dcache_version", VERSION);
    lines.add("redis_mode", if context.listener_kind == ListenerKind::Gateway { "standalone" } else { "cluster" });
    lines.add("os", std::env::consts::OS);
    lines.add("arch_bits", usize::BITS);
    lines.add("multiplexing_api", if cfg!(target_os = "linux") { "epoll" } else { "kqueue" });
    lines.add("process_id", context.node.config().process_id);
    lines.add("run_id", run_id);
    lines.add("tcp_port", my_address(context).1);
    lines.add("server_time_usec", context.node.wall_ms().saturating_mul(1000));
    lines.add("uptime_in_seconds", uptime);
    lines.add("uptime_in_days", uptime / 86_400);
    lines.add("executable", paths.executable);
    lines.add("config_file", paths.config_file);
    lines.add("io_threads_active", u8::from(context.node.config().workers > 1));
    lines.add("dcache_workers", context.node.config().workers);
    lines.add("dcache_node", record.map_or("", |record| record.name.as_str()));
    lines.add("dcache_cluster", &context.view.metadata.name);
    lines.add("availability_zone", record.map_or("", |record| record.zone.as_str()));
}

fn clients_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let clients = context.node.clients().list();
    let count =
        |is: &dyn Fn(&dcache_state::clients::Client) -> bool| clients.iter().filter(|client| is(client)).count();
    lines.add("connected_clients", clients.len());
    lines.add("cluster_connections", context.view.nodes().len().saturating_sub(1));
    lines.add("maxclients", context.node.clients().limit());
    lines.add(
        "client_recent_max_input_buffer",
        clients.iter().map(|c| c.waiting_bytes.load(Relaxed)).max().unwrap_or(0),
    );
    lines.add("client_recent_max_output_buffer", clients.iter().map(|c| c.pushes.size().1).max().unwrap_or(0));
    lines.add("blocked_clients", count(&|client| client.is_waiting()));
    lines.add("tracking_clients", context.node.interests.tracking.lock().count());
    lines.add("pubsub_clients", count(&|client| client.is_subscriber()));
    lines.add("clients_in_timeout_table", count(&|client| client.is_blocked_with_timeout.load(Relaxed)));
    let now = context.node.now();
    let pause = context.node.pause.current();
    lines.add("paused_reason", pause.map_or("none", |_| "client_pause"));
    lines.add("paused_actions", pause.map_or("none", |pause| if pause.is_for_all { "all" } else { "write" }));
    lines.add("paused_timeout_milliseconds", pause.map_or(0, |pause| (pause.until - now).as_millis()));
    let (blocking, when_gone) = context.node.blocking.key_counts();
    lines.add("total_blocking_keys", blocking);
    lines.add("total_blocking_keys_on_nokey", when_gone);
}

/// Writes the `SSL` section. Redis has no such section, so the field names come from managed Redis services.
fn ssl_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let certificate = context.node.certificate.lock().clone();
    lines.add("ssl_enabled", if certificate.is_some() { "yes" } else { "no" });
    let Some(certificate) = certificate else { return };
    lines.add("ssl_current_certificate_not_before_date", certificate.not_before);
    lines.add("ssl_current_certificate_not_after_date", certificate.not_after);
    lines.add("ssl_current_certificate_serial", certificate.serial);
    let clients = context.node.clients().list();
    let encrypted = clients.iter().filter(|client| client.is_encrypted()).count();
    lines.add("tls_mode_connected_tcp_clients", clients.len() - encrypted);
    lines.add("tls_mode_connected_tls_clients", encrypted);
}

fn memory_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let used = context.node.engine().used_bytes();
    let resident = context.node.process().resident_bytes();
    let limit = memory_limit(context);

    lines.add("used_memory", used);
    lines.add("used_memory_human", human(used));
    lines.add("used_memory_rss", resident);
    lines.add("used_memory_rss_human", human(resident));

    let peak = context.node.process().note_peak(used);
    lines.add("used_memory_peak", peak);
    lines.add("used_memory_peak_human", human(peak));
    lines.add("used_memory_peak_perc", format_args!("{:.2}%", used as f64 * 100.0 / peak.max(1) as f64));
    lines.add("used_memory_overhead", 0);
    lines.add("used_memory_startup", 0);
    lines.add("used_memory_dataset", used);
    lines.add("used_memory_dataset_perc", "100.00%");

    let system = context.node.process().system_bytes();
    lines.add("total_system_memory", system);
    lines.add("total_system_memory_human", human(system));

    let lua = context.node.scripts.lua_bytes();
    let (scripts, bytes) = {
        let cache = context.node.scripts.cache.lock();
        (cache.count(), cache.bytes() as u64)
    };
    lines.add("used_memory_vm_eval", lua);
    lines.add("used_memory_lua", lua);
    lines.add("used_memory_lua_human", human(lua));
    lines.add("used_memory_scripts_eval", bytes);
    lines.add("number_of_cached_scripts", scripts);

    let libraries = &context.view.metadata.libraries;
    let functions = function::count(libraries);
    let bytes = bytes + function::bytes(libraries);
    lines.add("number_of_functions", functions);
    lines.add("number_of_libraries", libraries.len());
    lines.add("used_memory_vm_functions", 0);
    lines.add("used_memory_vm_total", lua);
    lines.add("used_memory_vm_total_human", human(lua));
    lines.add("used_memory_functions", function::bytes(libraries));
    lines.add("used_memory_scripts", bytes);
    lines.add("used_memory_scripts_human", human(bytes));

    lines.add("maxmemory", limit);
    lines.add("maxmemory_human", human(limit));
    lines.add("maxmemory_policy", policy(context));

    lines.add("mem_fragmentation_ratio", format_args!("{:.2}", resident as f64 / used.max(1) as f64));
    lines.add("mem_fragmentation_bytes", resident as i64 - used as i64);
    lines.add("mem_not_counted_for_evict", 0);
    lines.add("mem_replication_backlog", 0);
    lines.add("mem_clients_slaves", 0);
    lines.add("mem_clients_normal", context.node.process().buffer_bytes());
    lines.add("mem_aof_buffer", context.node.replication().write_log.buffered_bytes());
    lines.add("mem_allocator", "system");
    lines.add("active_defrag_running", u8::from(context.node.process().is_defragmenting()));
    lines.add("lazyfree_pending_objects", context.node.engine().pending_frees());
}

/// Returns the namespace of the keys in the client's database that match no namespace prefix.
fn namespace<'a>(context: &CommandContext<'a>) -> &'a NamespaceSpec {
    context.view.namespace(context.view.namespace_of(context.database, b""))
}

/// Returns the Redis name of the eviction policy of the client's namespace.
pub(super) fn policy(context: &CommandContext<'_>) -> &'static str {
    namespace(context).maxmemory_policy()
}

/// Returns the memory limit of the client's namespace on this node, in bytes.
pub(super) fn memory_limit(context: &CommandContext<'_>) -> u64 {
    let limit = context.node.engine().limit_bytes();
    namespace(context).memory_max_bytes.map_or(limit, |most| most.min(limit))
}

/// Formats a size in Redis's human-readable style, such as `1.50M`.
pub(super) fn human(bytes: u64) -> String {
    let units = [(40, "T"), (30, "G"), (20, "M"), (10, "K")];
    match units.iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.2}{unit}", bytes as f64 / (1u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

fn stats_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let node = context.node;
    let base = node.info_base.lock();
    let now = node.traffic();
    let recent = node.history().lock().windows().into_iter().next().unwrap_or_default();
    let since = |of: fn(&Traffic) -> u64| of(&now).saturating_sub(of(&base.traffic));

    lines.add("total_connections_received", node.clients().total().saturating_sub(base.connections));
    lines.add("total_commands_processed", since(|t| t.commands));
    lines.add("instantaneous_ops_per_sec", recent.ops_per_second.round() as u64);
    lines.add("total_net_input_bytes", since(|t| t.bytes_in));
    lines.add("total_net_output_bytes", since(|t| t.bytes_out));
    lines.add("instantaneous_input_kbps", format_args!("{:.2}", recent.bytes_in_per_second / 1024.0));
    lines.add("instantaneous_output_kbps", format_args!("{:.2}", recent.bytes_out_per_second / 1024.0));
    lines.add("rejected_connections", node.clients().rejected().saturating_sub(base.rejected));

    lines.add("expired_keys", since(|t| t.expirations));
    lines.add("evicted_keys", since(|t| t.evictions));
    let invalidated: u64 = node.namespace_stats().iter().map(|stats| stats.invalidations).sum();
    lines.add("invalidated_keys", invalidated);
    let (tags, prefixes) = node.engine().invalidations().count();
    lines.add("invalidation_marks", tags + prefixes);
    lines.add("evicted_clients", node.clients().memory().evicted_clients());
    lines.add("keyspace_hits", since(|t| t.hits));
    lines.add("keyspace_misses", since(|t| t.misses));

    let subscriptions = &node.interests.subscriptions;
    lines.add("pubsub_channels", subscriptions.count_names(SubscriptionKind::Channel));
    lines.add("pubsub_patterns", subscriptions.count_names(SubscriptionKind::Pattern));
    lines.add("pubsubshard_channels", subscriptions.count_names(SubscriptionKind::Shard));

    for field in [
        "sync_full",
        "sync_partial_ok",
        "sync_partial_err",
        "latest_fork_usec",
        "total_forks",
        "migrate_cached_sockets",
    ] {
        lines.add(field, 0);
    }

    let (keys, items) = node.interests.tracking.lock().size();
    lines.add("tracking_total_keys", keys);
    lines.add("tracking_total_items", items);
    lines.add("tracking_total_prefixes", node.interests.tracking.lock().prefixes());

    lines.add("unexpected_error_replies", 0);
    lines.add("client_output_buffer_limit_disconnections", node.interests.cut.load(Relaxed));
    for (field, reason) in ["auth", "cmd", "key", "channel"].into_iter().zip(DenialReason::ALL) {
        lines.add(&format!("acl_access_denied_{field}"), node.acl_log.count(reason));
    }
    lines.add("total_error_replies", errors_since(&base, context).iter().map(|(_, count)| count).sum::<u64>());

    lines.add("dcache_forwarded", since(|t| t.forwarded));
    lines.add("dcache_forward_errors", since(|t| t.forward_errors));
    lines.add("dcache_copy_reads", since(|t| t.replica_reads));
    lines.add("dcache_served_for_peers", since(|t| t.served_for_peers));
    lines.add("dcache_round_trips", since(|t| t.round_trips));
    lines.add("dcache_round_retries", since(|t| t.round_retries));
}

/// Writes the `Replication` section. dcache's own replication is not exposed, so every node appears as a master without
/// replicas.
fn replication_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    lines.add("role", "master");
    lines.add("connected_slaves", 0);
    lines.add("master_failover_state", "no-failover");
    lines.add("master_replid", context.view.me.redis_id());
    lines.add("master_repl_offset", 0);
    lines.add("master_replid2", "0".repeat(40));
    lines.add("second_repl_offset", -1);
    lines.add("repl_backlog_active", 0);
    lines.add("repl_backlog_size", 0);
    lines.add("repl_backlog_first_byte_offset", 0);
    lines.add("repl_backlog_histlen", 0);
}

/// Writes the `CPU` section: the CPU time used by the whole process.
fn cpu_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let [system, user] = context.node.process().cpu_seconds();
    lines.add("used_cpu_sys", format_args!("{system:.6}"));
    lines.add("used_cpu_user", format_args!("{user:.6}"));
    lines.add("used_cpu_sys_children", "0.000000");
    lines.add("used_cpu_user_children", "0.000000");
}

/// Writes the empty `Modules` section. Clients check that the section exists.
fn modules_section(_: &CommandContext<'_>, _: &mut InfoLines) {}

fn commandstats_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let base = context.node.info_base.lock();
    for command in &COMMANDS {
        let before = base.commands.get(&command.id).map(|(totals, _)| *totals).unwrap_or_default();
        let totals = context.node.stats().command(usize::from(command.id)).since(before);
        if totals.received() > 0 {
            let microseconds = totals.nanoseconds as f64 / 1000.0;
            let value = format_args!(
                "calls={},usec={:.0},usec_per_call={:.2},rejected_calls={},failed_calls={}",
                totals.calls,
                microseconds,
                microseconds / totals.calls.max(1) as f64,
                totals.rejected,
                totals.failed,
            );
            write!(lines.0, "cmdstat_{}:{value}\r\n", command.name).expect("writing to a String cannot fail");
        }
    }
}

fn latencystats_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let base = context.node.info_base.lock();
    for command in &COMMANDS {
        let Some(mut latencies) = context.node.stats().latencies(usize::from(command.id)) else { continue };
        if let Some((_, Some(before))) = base.commands.get(&command.id) {
            latencies = latencies.since(before);
        }
        if latencies.count() > 0 {
            let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|quantile| latencies.quantile_us(quantile));
            write!(lines.0, "latency_percentiles_usec_{}:p50={p50:.3},p99={p99:.3},p99.9={p999:.3}\r\n", command.name)
                .expect("writing to a String cannot fail");
        }
    }
}

/// Returns the number of error replies since the last `CONFIG RESETSTAT`, by error code. An error that aborts a script
/// is counted once.
fn errors_since(base: &InfoBase, context: &CommandContext<'_>) -> Vec<(Box<str>, u64)> {
    let since = |(code, count): (Box<str>, u64)| {
        let before = base.errors.get(&code).copied().unwrap_or(0);
        (code, count.saturating_sub(before))
    };
    context.node.stats().errors().into_iter().map(since).collect()
}

fn errorstats_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let base = context.node.info_base.lock();
    for (code, count) in errors_since(&base, context).into_iter().filter(|(_, count)| *count > 0) {
        write!(lines.0, "errorstat_{code}:count={count}\r\n").expect("writing to a String cannot fail");
    }
}

fn cluster_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    lines.add("cluster_enabled", u8::from(context.listener_kind != ListenerKind::Gateway));
}

/// Number of entries to scan per step when estimating the mean TTL. At most `TTL_SAMPLES_MAX` steps are taken.
const TTL_SAMPLE: usize = 1000;
const TTL_SAMPLES_MAX: usize = 16;

/// Estimates the mean TTL, in milliseconds, of the keys that have one, indexed by internal database number.
///
/// The scan starts at the first slots, which are a representative sample because keys are spread evenly. It stops once
/// it has sampled each of `databases`.
fn mean_ttls(context: &CommandContext<'_>, databases: &[u16]) -> BTreeMap<u16, u64> {
    let mut sums: BTreeMap<u16, (u64, u64)> = BTreeMap::new();
    let mut cursor = 0;
    for _ in 0..TTL_SAMPLES_MAX {
        if databases.iter().all(|database| sums.contains_key(database)) {
            break;
        }
        cursor = context.node.engine().scan(cursor, TTL_SAMPLE, context.now_ms, &mut |entry| {
            if let Some(at) = entry.expires_at_ms {
                let (sum, count) = sums.entry(entry.database).or_default();
                (*sum, *count) = (sum.saturating_add(at.saturating_sub(context.now_ms)), *count + 1);
            }
        });
        if cursor == 0 {
            break;
        }
    }
    sums.into_iter().map(|(database, (sum, count))| (database, sum / count)).collect()
}

fn keyspace_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    let inside = (0..DATABASES).map(|database| context.view.database(database));
    let expiring: Vec<u16> = inside.filter(|inside| context.node.engine().count_expiring(*inside) > 0).collect();
    let ttls = mean_ttls(context, &expiring);
    for database in 0..DATABASES {
        let inside = context.view.database(database);
        let keys = served_keys(context, inside);
        if keys > 0 {
            // Clients may write between the two counts.
            let expires = served_expiring_keys(context, inside).min(keys);
            let ttl = if expires == 0 { 0 } else { ttls.get(&inside).copied().unwrap_or(0) };
            write!(lines.0, "db{database}:keys={keys},expires={expires},avg_ttl={ttl}\r\n")
                .expect("writing to a String cannot fail");
        }
    }
}

/// Writes the `Namespaces` section: one line per namespace, in the style of the `Keyspace` section.
fn namespaces_section(context: &CommandContext<'_>, lines: &mut InfoLines) {
    for stats in context.node.namespace_stats() {
        let max = stats.memory_max_bytes.unwrap_or(0);
        let policy = stats.chosen.first().map_or(stats.eviction, |choice| choice.policy);
        let value = format_args!(
            "items={},stored_bytes={},bytes={},max_bytes={max},hits={},misses={},sets={},deletes={},evictions={},expirations={},refused={},eviction={},policy={policy},stale_hits={},leases={},invalidations={}",
            stats.items,
            stats.stored_bytes,
            stats.memory_used_bytes,
            stats.hits,
            stats.misses,
            stats.sets,
            stats.deletes,
            stats.evictions,
            stats.expirations,
            stats.refused,
            stats.eviction,
            stats.stale_hits,
            stats.leases,
            stats.invalidations,
        );
        write!(lines.0, "namespace_{}:{value}\r\n", stats.name).expect("writing to a String cannot fail");
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::tests::fixture::{self, Caller, Cluster, key_of};
    use dcache_protocol::Match;
    use std::time::Duration;

    /// Runs `INFO` and returns its fields by name.
    pub(in crate::handlers) fn info_of(client: &mut Caller<'_>, sections: &str) -> BTreeMap<String, String> {
        let reply = client.run(&format!("INFO {sections}"));
        let fields = reply.lines().filter_map(|line| line.split_once(':'));
        fields.map(|(field, value)| (field.to_string(), value.to_string())).collect()
    }

    fn sections_of(reply: &str) -> Vec<&str> {
        reply.lines().filter_map(|line| line.strip_prefix("# ")).collect()
    }

    #[test]
    fn info_returns_requested_sections() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let default = [
            "Server",
            "Clients",
            "Memory",
            "Persistence",
            "Stats",
            "Replication",
            "CPU",
            "Modules",
            "Errorstats",
            "Cluster",
            "Keyspace",
            "Namespaces",
        ];
        assert_eq!(sections_of(&client.run("INFO")), default);
        assert_eq!(sections_of(&client.run("INFO default")), default);
        assert_eq!(sections_of(&client.run("INFO ALL")).len(), SECTIONS.len());
        assert_eq!(sections_of(&client.run("INFO everything")).len(), SECTIONS.len());
        assert_eq!(sections_of(&client.run("info server KEYSPACE")), ["Server", "Keyspace"]);
        assert_eq!(client.run("INFO nosuch"), "$0\r\n\r\n");
        client.run("HELLO 3");
        assert!(
            client.run("INFO replication").starts_with("=")
                && client.run("INFO replication").contains("txt:# Replication\r\n")
        );
    }

    #[test]
    fn info_includes_fields_that_clients_read() {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let other = cluster.client(0, ListenerKind::Cluster);
        client.node.process().set_process_memory(9 << 20, 77);
        client.node.process().set_defragmenting(true);
        client.run("SET k v");
        client.run("SET t v EX 100000");
        client.run("GET k");
        client.run("GET none");
        client.run("BOGUS");
        fixture::pass(Duration::from_secs(90_000));
        let info = info_of(&mut client, "");
        for (field, value) in [
            ("redis_version", "7.4.0"),
            ("dcache_version", VERSION),
            ("redis_mode", "standalone"),
            ("process_id", "4242"),
            ("tcp_port", "6379"),
            ("uptime_in_seconds", "90000"),
            ("uptime_in_days", "1"),
            ("availability_zone", "z1"),
            ("connected_clients", "2"),
            ("maxclients", "100"),
            ("used_memory_rss", "9437184"),
            ("used_memory_rss_human", "9.00M"),
            ("maxmemory", "67108864"),
            ("maxmemory_human", "64.00M"),
            ("maxmemory_policy", "allkeys-lru"),
            ("mem_clients_normal", "77"),
            ("active_defrag_running", "1"),
            ("loading", "0"),
            ("total_connections_received", "2"),
            ("total_commands_processed", "5"),
            ("keyspace_hits", "1"),
            ("keyspace_misses", "1"),
            ("expired_keys", "0"),
            ("evicted_keys", "0"),
            ("total_error_replies", "1"),
            ("errorstat_ERR", "count=1"),
            ("role", "master"),
            ("connected_slaves", "0"),
            ("master_repl_offset", "0"),
            ("cluster_enabled", "0"),
            ("db0", "keys=2,expires=1,avg_ttl=10000000"),
            ("rdb_changes_since_last_save", "2"),
        ] {
            assert_eq!(info.get(field).map(String::as_str), Some(value), "{field}");
        }
        assert_ne!(info["used_memory"], "0");
        assert!(info["namespace_default"].starts_with("items=2,stored_bytes="));
        let mut other = other;
        let info = info_of(&mut other, "");
        assert_eq!(
            (info["redis_mode"].as_str(), info["tcp_port"].as_str(), info["cluster_enabled"].as_str()),
            ("cluster", "7400", "1")
        );
    }

    #[test]
    fn commands_are_counted_until_resetstat() {
        let cluster = Cluster::new(2);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let mine = key_of(0, 2, 0);
        client.call(&["SET", &mine, "x"]);
        client.call(&["INCR", &mine]);
        client.run("CLIENT SETNAME me");
        let info = info_of(&mut client, "commandstats latencystats");
        assert_eq!(info["cmdstat_set"], "calls=1,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0");
        assert_eq!(info["cmdstat_incr"], "calls=1,usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=1");
        assert!(info.contains_key("cmdstat_client|setname"));
        assert!(info.contains_key("latency_percentiles_usec_set") && !info.contains_key("cmdstat_get"));
        let before = client.node.traffic();
        assert_eq!(client.run("CONFIG RESETSTAT"), "+OK\r\n");
        let info = info_of(&mut client, "all");
        assert!(!info.contains_key("cmdstat_set") && !info.contains_key("errorstat_ERR"));
        assert!(!info.contains_key("latency_percentiles_usec_set"));
        assert_eq!(info["total_commands_processed"], "1", "the reset itself is counted after it takes the baseline");
        assert_eq!(info["total_error_replies"], "0");
        assert!(client.node.traffic().commands > before.commands, "the underlying counters are not reset");
        client.run("CONFIG RESETSTAT");
        client.run("MULTI");
        assert_eq!(client.call(&["SET", &mine, "x"]), "+QUEUED\r\n");
        assert_eq!(client.run("EXEC"), "*1\r\n+OK\r\n");
        let info = info_of(&mut client, "commandstats");
        for command in ["multi", "set", "exec"] {
            assert!(
                info[&format!("cmdstat_{command}")].starts_with("calls=1,"),
                "each command is counted once, when it runs: {info:?}"
            );
        }
    }

    #[test]
    fn namespaces_have_separate_stats() {
        let cluster = Cluster::new(1);
        let mut metadata = fixture::metadata(1);
        let spec = NamespaceSpec {
            name: "sessions".into(),
            matches: Some(Match::Prefix("session:".into())),
            memory_max_bytes: Some(1 << 20),
            eviction: dcache_protocol::Eviction::None,
            ..NamespaceSpec::default_namespace()
        };
        metadata.namespaces.insert(spec.name.clone(), spec);
        cluster.publish(&metadata);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("SET session:1 v");
        client.run("GET session:1");
        client.run("GET session:2");
        client.run("SET other v");
        let info = info_of(&mut client, "namespaces");
        let stats = &info["namespace_sessions"];
        assert!(stats.starts_with("items=1,stored_bytes=10,bytes="), "{stats}");
        assert!(
            stats
                .ends_with(",max_bytes=1048576,hits=1,misses=1,sets=1,deletes=0,evictions=0,expirations=0,refused=0,eviction=none,policy=none,stale_hits=0,leases=0,invalidations=0"),
            "{stats}"
        );
        assert!(info["namespace_default"].contains(",hits=0,misses=0,sets=1,"));
        assert_eq!(info_of(&mut client, "memory")["maxmemory_policy"], "allkeys-lru", "the default namespace's policy");
    }

    #[test]
    fn info_reports_namespace_of_selected_database() {
        let cluster = Cluster::new(1);
        let mut metadata = fixture::metadata(1);
        let spec = NamespaceSpec {
            name: "queues".into(),
            matches: Some(Match::Database(3)),
            memory_max_bytes: Some(1 << 20),
            eviction: dcache_protocol::Eviction::None,
            ..NamespaceSpec::default_namespace()
        };
        metadata.namespaces.insert(spec.name.clone(), spec);
        cluster.publish(&metadata);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("SELECT 3");
        let info = info_of(&mut client, "memory");
        assert_eq!((&*info["maxmemory_policy"], &*info["maxmemory"]), ("noeviction", "1048576"));
        assert_eq!(client.request("CONFIG GET maxmemory-policy"), "*2|$16|maxmemory-policy|$10|noeviction|");
        client.run("SELECT 0");
        assert_eq!(info_of(&mut client, "memory")["maxmemory_policy"], "allkeys-lru");
    }

    #[test]
    fn human_sizes_match_redis() {
        for (bytes, text) in
            [(0, "0B"), (1023, "1023B"), (1024, "1.00K"), (1_572_864, "1.50M"), (5 << 30, "5.00G"), (1 << 40, "1.00T")]
        {
            assert_eq!(human(bytes), text);
        }
    }

    #[test]
    fn deleted_collections_are_pending_until_freed() {
        let cluster = fixture::Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        for number in 0..1000 {
            client.run(&format!("RPUSH list {number:x<100}"));
        }

        client.run("UNLINK list");
        assert!(client.run("INFO memory").contains("lazyfree_pending_objects:1"));

        for _ in 0..100 {
            client.node.maintain(0, 1);
        }
        assert!(client.run("INFO memory").contains("lazyfree_pending_objects:0"));
    }
}
