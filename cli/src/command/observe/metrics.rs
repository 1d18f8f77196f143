//! `dcache metrics`: lists metrics, and generates configuration for Prometheus and Grafana.
//!
//! The alerting rules and the dashboard work with any cluster. A test checks that they use only metrics that exist.

mod grafana;

use crate::args::metrics::MetricsVerb;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Table};
use dcache_app::{App, is_describing};
use std::collections::BTreeMap;

const ALERTS: &str = include_str!("metrics/alerts.yaml");

const COLUMNS: &[Column] = &[
    Column::new("METRIC", "metric name"),
    Column::new("TYPE", "Prometheus metric type"),
    Column::new("DESCRIPTION", "description"),
];

pub async fn run(app: &App, verb: MetricsVerb) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "MetricList", &["items", "each with name, type, help"])?;
        return Ok(Exit::Ok);
    }
    match verb {
        MetricsVerb::List => list(app, &app.control()?.metrics().await?)?,
        MetricsVerb::Scrape { job_only } => scrape(app, job_only).await?,
        MetricsVerb::Alerts => app.out.data(ALERTS.as_bytes())?,
        MetricsVerb::Grafana => app.out.data(grafana::dashboard().as_bytes())?,
    }
    Ok(Exit::Ok)
}

/// Parses Prometheus text output into a map from metric name to type and help text.
fn read(text: &str) -> BTreeMap<&str, (&str, &str)> {
    let after = |line: &'static str| text.lines().filter_map(move |text| text.strip_prefix(line)?.split_once(' '));
    let help: BTreeMap<&str, &str> = after("# HELP ").collect();
    after("# TYPE ").map(|(name, kind)| (name, (kind, help.get(name).copied().unwrap_or_default()))).collect()
}

fn list(app: &App, text: &str) -> Result<()> {
    let metrics = read(text);
    if app.out.is_machine() {
        let row = |(name, (kind, help)): (&&str, &(&str, &str))| serde_json::json!({"name": name, "type": kind, "help": help});
        return app.out.list("MetricList", &metrics.iter().map(row).collect::<Vec<_>>());
    }

    let mut table = Table::new(COLUMNS);
    for (name, (kind, help)) in &metrics {
        table.row([*name, *kind, *help].map(String::from).to_vec());
    }
    app.out.table(&table)
}

async fn scrape(app: &App, job_only: bool) -> Result<()> {
    let control = app.control()?;
    let status = control.cluster().await?;
    let is_https = control.beside("").starts_with("https");

    let mut lines = vec!["scrape_configs:".to_string(), "  - job_name: dcache".into()];
    if is_https {
        lines.push("    scheme: https".into());
    }
    lines.extend([
        "    # If logins are required, use a token of a user with the view role: dcache token create \
             prometheus --out FILE"
            .into(),
        "    # authorization: {credentials_file: /etc/prometheus/dcache.token}".into(),
        "    static_configs:".into(),
        "      - targets:".into(),
    ]);

    // A JSON string is valid YAML, and quoting prevents a name from being parsed as YAML syntax.
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    lines.extend(status.nodes.iter().map(|node| format!("          - {}", quoted(&node.addresses.control))));
    lines.push(format!("        labels: {{cluster: {}}}", quoted(&status.name)));

    lines.iter().skip(usize::from(job_only)).try_for_each(|line| app.out.line(line))
}
