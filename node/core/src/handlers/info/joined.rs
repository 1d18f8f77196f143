//! Merges the `INFO` output of several nodes into the gateway's cluster-wide reply.
//!
//! Counters and gauges are summed, so that an exporter behind a load balancer sees the same values on every gateway and
//! counters never decrease. Fields that describe a node, such as its version or port, come from the receiving node.
//! Ratios are recomputed. Percentiles cannot be merged, so the maximum over all nodes is reported.

use super::human;
use std::collections::BTreeMap;

/// Fields that are summed. Fields with several values, as in the `Namespaces` section, are merged by [`parts`].
const ADDED: &[&str] = &[
    "acl_access_denied_auth",
    "acl_access_denied_channel",
    "acl_access_denied_cmd",
    "acl_access_denied_key",
    "active_defrag_running",
    "blocked_clients",
    "client_output_buffer_limit_disconnections",
    "clients_in_timeout_table",
    "connected_clients",
    "dcache_copy_reads",
    "dcache_forward_errors",
    "dcache_forwarded",
    "dcache_round_retries",
    "dcache_round_trips",
    "dcache_served_for_peers",
    "dcache_workers",
    "evicted_clients",
    "evicted_keys",
    "expired_keys",
    "instantaneous_input_kbps",
    "instantaneous_ops_per_sec",
    "instantaneous_output_kbps",
    "invalidated_keys",
    "keyspace_hits",
    "keyspace_misses",
    "lazyfree_pending_objects",
    "maxclients",
    "maxmemory",
    "mem_clients_normal",
    "mem_fragmentation_bytes",
    "pubsub_clients",
    "rdb_changes_since_last_save",
    "rejected_connections",
    "tls_mode_connected_tcp_clients",
    "tls_mode_connected_tls_clients",
    "total_blocking_keys",
    "total_blocking_keys_on_nokey",
    "total_commands_processed",
    "total_connections_received",
    "total_error_replies",
    "total_net_input_bytes",
    "total_net_output_bytes",
    "total_system_memory",
    "tracking_clients",
    "tracking_total_items",
    "tracking_total_keys",
    "used_cpu_sys",
    "used_cpu_user",
    "used_memory",
    "used_memory_dataset",
    "used_memory_lua",
    "used_memory_peak",
    "used_memory_rss",
    "used_memory_vm_eval",
    "used_memory_vm_total",
];

/// Fields that report the maximum over all nodes.
const GREATEST: &[&str] = &[
    "client_recent_max_input_buffer",
    "client_recent_max_output_buffer",
    "pubsub_channels",
    "pubsub_patterns",
    "pubsubshard_channels",
    "uptime_in_days",
    "uptime_in_seconds",
];

/// Sections whose set of fields depends on the data, so that another node may have fields that this node lacks.
const OPEN_SECTIONS: [&str; 5] = ["Commandstats", "Errorstats", "Latencystats", "Keyspace", "Namespaces"];

type InfoFields<'a> = Vec<(&'a str, &'a str)>;

/// Parses `INFO` output into its sections, in order.
fn sections(text: &str) -> Vec<(&str, InfoFields<'_>)> {
    let mut sections: Vec<(&str, InfoFields<'_>)> = Vec::new();
    for line in text.split("\r\n") {
        if let Some(name) = line.strip_prefix("# ") {
            sections.push((name, Vec::new()));
        } else if let Some((_, fields)) = sections.last_mut()
            && let Some(field) = line.split_once(':')
        {
            fields.push(field);
        }
    }
    sections
}

/// Merges the `INFO` output of several nodes. The first text must be the receiving node's.
pub(crate) fn join(texts: &[String]) -> String {
    let nodes: Vec<BTreeMap<&str, InfoFields<'_>>> =
        texts.iter().map(|text| sections(text).into_iter().collect()).collect();

    let mut joined = String::new();
    for (section, own) in texts.first().map(|own| sections(own)).unwrap_or_default() {
        let others = nodes[1..].iter().filter_map(|node| node.get(section));
        let mut names: Vec<&str> = own.iter().map(|(name, _)| *name).collect();
        if OPEN_SECTIONS.contains(&section) {
            let more = others.clone().flatten().map(|(name, _)| *name);
            names.extend(more.filter(|name| !own.iter().any(|(known, _)| known == name)));
            // Sort databases numerically, so that `db10` comes after `db2`.
            names.sort_by_key(|name| (if section == "Keyspace" { name.len() } else { 0 }, *name));
            names.dedup();
        }

        let value_of = |fields: &InfoFields<'_>, name: &str| -> Option<String> {
            fields.iter().find(|(of, _)| *of == name).map(|(_, value)| value.to_string())
        };
        let mut fields: Vec<(&str, String)> = Vec::new();
        for name in names {
            let values: Vec<String> =
                std::iter::once(&own).chain(others.clone()).filter_map(|fields| value_of(fields, name)).collect();
            let value = match name {
                _ if OPEN_SECTIONS.contains(&section) => parts(&values),
                _ if ADDED.contains(&name) => added(&values),
                _ if GREATEST.contains(&name) => greatest(&values),
                _ => ratio(name, &fields).unwrap_or_else(|| values[0].clone()),
            };
            fields.push((name, value));
        }

        joined.push_str(&format!("{}# {section}\r\n", if joined.is_empty() { "" } else { "\r\n" }));
        for (name, value) in &fields {
            joined.push_str(&format!("{name}:{value}\r\n"));
        }
    }

    joined
}

fn number(text: &str) -> f64 {
    text.parse().unwrap_or(0.0)
}

/// Formats `value` with as many decimal places as `first` has.
fn as_first(first: &str, value: f64) -> String {
    let digits = first.split_once('.').map_or(0, |(_, digits)| digits.len());
    format!("{value:.digits$}")
}

fn added(values: &[String]) -> String {
    let whole: Option<Vec<i64>> = values.iter().map(|value| value.parse().ok()).collect();
    match whole {
        Some(whole) => whole.iter().fold(0i64, |sum, value| sum.saturating_add(*value)).to_string(),
        None => as_first(&values[0], values.iter().map(|value| number(value)).sum()),
    }
}

fn greatest(values: &[String]) -> String {
    values.iter().max_by(|a, b| number(a).total_cmp(&number(b))).cloned().unwrap_or_default()
}

/// Recomputes a field that is derived from the already merged fields in `before`: a human-readable size or a ratio.
/// Returns `None` for other fields.
fn ratio(name: &str, before: &[(&str, String)]) -> Option<String> {
    let of = |name: &str| before.iter().find(|(of, _)| *of == name).map(|(_, value)| number(value));
    if let Some(bytes) = name.strip_suffix("_human") {
        return Some(human(of(bytes)? as u64));
    }
    let used = of("used_memory")?;
    match name {
        "used_memory_peak_perc" => Some(format!("{:.2}%", used * 100.0 / of("used_memory_peak")?.max(1.0))),
        "mem_fragmentation_ratio" => Some(format!("{:.2}", of("used_memory_rss")? / used.max(1.0))),
        _ => None,
    }
}

/// Merges a field that holds several values, such as `calls=1,usec=7`.
fn parts(values: &[String]) -> String {
    let nodes: Vec<BTreeMap<&str, &str>> =
        values.iter().map(|value| value.split(',').filter_map(|part| part.split_once('=')).collect()).collect();
    let sum = |name: &str| -> f64 { nodes.iter().filter_map(|node| node.get(name)).map(|value| number(value)).sum() };
    let part = |(name, first): (&str, &str)| {
        let all: Vec<String> = nodes.iter().filter_map(|node| node.get(name)).map(|value| value.to_string()).collect();
        let value = match name {
            "usec_per_call" => as_first(first, sum("usec") / sum("calls").max(1.0)),
            "avg_ttl" => {
                let of_node = |node: &BTreeMap<&str, &str>| {
                    let of = |name: &str| node.get(name).map_or(0.0, |value| number(value));
                    of("avg_ttl") * of("expires")
                };
                as_first(first, nodes.iter().map(of_node).sum::<f64>() / sum("expires").max(1.0))
            }
            "p50" | "p99" | "p99.9" => greatest(&all),
            // Non-numeric values, such as a policy name, are taken from the first node.
            _ if first.parse::<f64>().is_err() => first.into(),
            _ => added(&all),
        };
        format!("{name}={value}")
    };
    let first = values[0].split(',').filter_map(|part| part.split_once('='));
    first.map(part).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handlers::info::tests::info_of;
    use crate::tests::fixture::{Cluster, key_of};
    use dcache_state::clients::listener_kind::ListenerKind;

    #[test]
    fn stats_of_several_nodes_are_merged() {
        let one = "# Server\r\ntcp_port:1\r\nuptime_in_seconds:5\r\n\r\n# Memory\r\nused_memory:1024\r\nused_memory_human:1.00K\r\n\
                   used_memory_rss:2048\r\nmem_fragmentation_ratio:2.00\r\n\r\n# CPU\r\nused_cpu_sys:0.250000\r\n\r\n# Commandstats\r\n\
                   cmdstat_get:calls=1,usec=10,usec_per_call=10.00,rejected_calls=0,failed_calls=0\r\n\r\n# Keyspace\r\n\
                   db2:keys=1,expires=1,avg_ttl=10\r\n";
        let two = "# Server\r\ntcp_port:2\r\nuptime_in_seconds:9\r\n\r\n# Memory\r\nused_memory:3072\r\nused_memory_human:3.00K\r\n\
                   used_memory_rss:2048\r\nmem_fragmentation_ratio:0.67\r\n\r\n# CPU\r\nused_cpu_sys:0.500000\r\n\r\n# Commandstats\r\n\
                   cmdstat_get:calls=3,usec=10,usec_per_call=3.33,rejected_calls=1,failed_calls=0\r\n\
                   cmdstat_set:calls=1,usec=2,usec_per_call=2.00,rejected_calls=0,failed_calls=0\r\n\r\n# Keyspace\r\n\
                   db2:keys=3,expires=3,avg_ttl=30\r\ndb10:keys=1,expires=0,avg_ttl=0\r\n";
        let joined = "# Server\r\ntcp_port:1\r\nuptime_in_seconds:9\r\n\r\n# Memory\r\nused_memory:4096\r\nused_memory_human:4.00K\r\n\
                      used_memory_rss:4096\r\nmem_fragmentation_ratio:1.00\r\n\r\n# CPU\r\nused_cpu_sys:0.750000\r\n\r\n# Commandstats\r\n\
                      cmdstat_get:calls=4,usec=20,usec_per_call=5.00,rejected_calls=1,failed_calls=0\r\n\
                      cmdstat_set:calls=1,usec=2,usec_per_call=2.00,rejected_calls=0,failed_calls=0\r\n\r\n# Keyspace\r\n\
                      db2:keys=4,expires=4,avg_ttl=25\r\ndb10:keys=1,expires=0,avg_ttl=0\r\n";
        assert_eq!(join(&[one.into(), two.into()]), joined);
        assert_eq!(join(&[one.into()]), one);
    }

    #[test]
    fn gateway_reports_cluster_and_cluster_port_reports_node() {
        let cluster = Cluster::new(2);
        let mut clients = [0, 1].map(|node| cluster.client(node, ListenerKind::Gateway));
        for node in 0..2 {
            clients[0].call(&["SET", &key_of(node, 2, 0), "v"]);
            clients[1].call(&["GET", &key_of(node, 2, 0)]);
        }
        for client in &mut clients {
            let info = info_of(client, "all");
            let [keys, hits, connected] = ["db0", "keyspace_hits", "connected_clients"].map(|field| &*info[field]);
            assert_eq!((keys, hits, connected), ("keys=2,expires=0,avg_ttl=0", "2", "2"));
            assert!(
                info["cmdstat_set"].starts_with("calls=2,") && info["cmdstat_get"].starts_with("calls=2,"),
                "{info:?}"
            );
        }
        let of_node = info_of(&mut cluster.client(1, ListenerKind::Cluster), "keyspace");
        assert_eq!(of_node["db0"], "keys=1,expires=0,avg_ttl=0");
        assert_eq!(clients[0].run("CONFIG RESETSTAT"), "+OK\r\n");
        assert_eq!(info_of(&mut clients[1], "stats")["keyspace_hits"], "0");
    }
}
