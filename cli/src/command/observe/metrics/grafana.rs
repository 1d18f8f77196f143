//! The Grafana dashboard, defined as a table of panels from which the JSON is generated.

use serde_json::{Value, json};

/// Number of columns in Grafana's layout grid.
const COLUMNS: usize = 24;

struct Panel {
    title: &'static str,
    unit: &'static str,
    /// The PromQL query and legend format of each series.
    queries: &'static [(&'static str, &'static str)],
    /// Width in grid columns.
    width: usize,
    /// Whether the panel shows a single number instead of a time series.
    is_stat: bool,
}

const fn line(title: &'static str, unit: &'static str, queries: &'static [(&'static str, &'static str)]) -> Panel {
    Panel { title, unit, queries, width: 8, is_stat: false }
}

const fn stat(title: &'static str, unit: &'static str, queries: &'static [(&'static str, &'static str)]) -> Panel {
    Panel { title, unit, queries, width: 4, is_stat: true }
}

const PANELS: &[Panel] = &[
    stat("Health: 0 OK, 1 degraded, 2 critical", "none", &[("max(dcache_health)", "")]),
    stat("Nodes down", "none", &[(r#"max(dcache_nodes{state="down"})"#, "")]),
    stat(
        "Under-replicated partitions",
        "none",
        &[(r#"max(dcache_partitions{state="all"}) - max(dcache_partitions{state="in_sync"})"#, "")],
    ),
    stat("Requests", "reqps", &[("sum(rate(dcache_requests_total[1m]))", "")]),
    stat(
        "Hit ratio",
        "percentunit",
        &[(
            "sum(rate(dcache_hits_total[5m])) / (sum(rate(dcache_hits_total[5m])) + sum(rate(dcache_misses_total[5m])))",
            "",
        )],
    ),
    stat("Memory in use", "percentunit", &[("sum(dcache_memory_used_bytes) / sum(dcache_memory_limit_bytes)", "")]),
    line("Requests by command", "reqps", &[("sum by (command) (rate(dcache_requests_total[1m]))", "{{command}}")]),
    line(
        "p99 by command",
        "s",
        &[(
            "histogram_quantile(0.99, sum by (command, le) (rate(dcache_request_duration_seconds_bucket[1m])))",
            "{{command}}",
        )],
    ),
    line("Errors by kind", "reqps", &[("sum by (kind) (rate(dcache_errors_total[1m]))", "{{kind}}")]),
    line(
        "Hit ratio by namespace",
        "percentunit",
        &[(
            "sum by (namespace) (rate(dcache_hits_total[5m])) / (sum by (namespace) (rate(dcache_hits_total[5m])) + sum by \
         (namespace) (rate(dcache_misses_total[5m])))",
            "{{namespace}}",
        )],
    ),
    line(
        "Memory by namespace",
        "bytes",
        &[("sum by (namespace) (dcache_namespace_memory_used_bytes)", "{{namespace}}")],
    ),
    line(
        "Evicted and expired",
        "ops",
        &[
            ("sum by (namespace) (rate(dcache_evictions_total[1m]))", "{{namespace}} evicted"),
            ("sum by (namespace) (rate(dcache_expirations_total[1m]))", "{{namespace}} expired"),
        ],
    ),
    line("Misses by cause", "ops", &[("sum by (cause) (rate(dcache_sampled_misses_total[5m]))", "{{cause}}")]),
    line(
        "Miss ratio by relative memory size",
        "percentunit",
        &[("avg by (namespace, memory) (dcache_miss_ratio_at)", "{{namespace}} x{{memory}}")],
    ),
    line(
        "Client wait in seconds per second, by stage",
        "none",
        &[("sum by (stage) (rate(dcache_stage_seconds_total[1m]))", "{{stage}}")],
    ),
    line("Doctor findings", "none", &[("max by (check, level) (dcache_finding)", "{{check}} {{level}}")]),
    line("Clients", "none", &[("dcache_connections", "{{instance}}")]),
    line(
        "Network",
        "Bps",
        &[("sum(rate(dcache_received_bytes_total[1m]))", "in"), ("sum(rate(dcache_sent_bytes_total[1m]))", "out")],
    ),
    line("Replica lag", "s", &[("max by (to) (dcache_replication_lag_seconds)", "{{to}}")]),
    line("Resident memory", "bytes", &[("process_resident_memory_bytes{job=\"dcache\"}", "{{instance}}")]),
    line("CPU", "none", &[("rate(process_cpu_seconds_total{job=\"dcache\"}[1m])", "{{instance}}")]),
];

pub fn dashboard() -> String {
    let mut panels: Vec<Value> = Vec::new();
    let mut x = 0;
    let mut y = 0;
    for (index, panel) in PANELS.iter().enumerate() {
        let height = if panel.is_stat { 4 } else { 8 };
        if x + panel.width > COLUMNS {
            x = 0;
            y += 8;
        }

        let at = json!({"x": x, "y": y, "w": panel.width, "h": height});
        panels.push(self::panel(index + 1, panel, at));

        x += panel.width;
        if x == COLUMNS {
            x = 0;
            y += height;
        }
    }

    let source = json!({"name": "datasource", "label": "Prometheus", "type": "datasource", "query": "prometheus"});
    let dashboard = json!({
        "title": "dcache",
        "uid": "dcache",
        "tags": ["dcache"],
        "schemaVersion": 38,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [source]},
        "panels": panels,
    });
    format!("{dashboard:#}\n")
}

fn panel(id: usize, panel: &Panel, at: Value) -> Value {
    let source = json!({"type": "prometheus", "uid": "${datasource}"});
    let target = |(index, (query, name)): (usize, &(&str, &str))| {
        let id = char::from(b'A' + index as u8).to_string();
        json!({"refId": id, "expr": query, "legendFormat": name, "datasource": source})
    };
    json!({
        "id": id,
        "title": panel.title,
        "type": if panel.is_stat { "stat" } else { "timeseries" },
        "datasource": source,
        "gridPos": at,
        "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
        "targets": panel.queries.iter().enumerate().map(target).collect::<Vec<_>>(),
    })
}
