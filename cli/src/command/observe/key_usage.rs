//! `dcache keys` and `dcache stats clients`: reports on key traffic, client traffic and the contents of the keyspace.
//!
//! Everything except the list of the largest keys is estimated from samples. Traffic shares are shown with their margin
//! of error.

use crate::args::keys::{KeysOptions, KeysVerb};
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Table, clean};
use dcache_app::{App, is_describing};
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::text::counted;
use dcache_protocol::usage::{KeySample, LargestKeys, NamespaceSample, Usage, UsageRow};

const NAMESPACE: Column = Column::new("NAMESPACE", "namespace whose policy applies");
const REQUESTS: Column = Column::new("REQ/S", "requests per second over the last minute").number();
const SHARE: Column =
    Column::new("SHARE", "percentage of all requests, ± the margin of error at 95% confidence").number();
const HIT: Column = Column::new("HIT", "hit ratio").number();
const ERRORS: Column = Column::new("ERR/S", "errors per second").number();
const IN: Column = Column::new("IN/S", "request bytes per second").number();
const OUT: Column = Column::new("OUT/S", "reply bytes per second").number();
const NODE: Column = Column::new("NODE", "node that serves the key");

const HOT_COLUMNS: &[Column] = &[
    Column::new("KEY", "key name"),
    NAMESPACE.wide(),
    REQUESTS,
    SHARE,
    HIT,
    ERRORS.wide(),
    IN.wide(),
    OUT,
    NODE,
    Column::new("MOSTLY FROM", "clients that request the key most often, by name or address"),
];

const GROUP_COLUMNS: &[Column] = &[
    Column::new("GROUP", "key pattern, with * for the parts that vary"),
    NAMESPACE.wide(),
    REQUESTS,
    SHARE,
    HIT,
    OUT,
    Column::new("KEYS", "number of keys").number(),
    Column::new("KEY+VALUE", "total size of the keys and values, without overhead").number(),
    Column::new("TTL", "median TTL of the keys that expire").number(),
];

const CLIENT_COLUMNS: &[Column] =
    &[Column::new("CLIENT", "client name (CLIENT SETNAME) or address"), REQUESTS, SHARE, HIT, ERRORS, IN, OUT];

const BIG_COLUMNS: &[Column] = &[
    Column::new("KEY", "key name"),
    Column::new("KEY+VALUE", "size of the key and its value").number(),
    Column::new("TYPE", "type of the value"),
    Column::new("TTL", "remaining TTL").number(),
    NAMESPACE,
    NODE,
];

const SAMPLE_COLUMNS: &[Column] = &[
    Column::new("NAMESPACE", "namespace name"),
    Column::new("KEYS", "estimated number of keys").number(),
    Column::new("KEY+VALUE", "estimated total size of the keys and values, without overhead").number(),
    Column::new("SIZE P50", "median size").number(),
    Column::new("SIZE P99", "99th percentile size").number(),
    Column::new("EXPIRE", "percentage of keys that have a TTL").number(),
    Column::new("TTL P50", "median TTL of the keys that expire").number(),
    Column::new("TTL P99", "99th percentile TTL of the keys that expire").number().wide(),
    Column::new("TYPES", "percentage of keys of each type"),
];

const USAGE_FIELDS: &[&str] = &["by", "windowMs", "requests (estimated)", "sampled", "items", "missing"];

pub async fn run(app: &App, verb: KeysVerb) -> Result<Exit> {
    match verb {
        KeysVerb::Hot(options) => hot(app, &options).await,
        KeysVerb::Groups(options) => groups(app, &options).await,
        KeysVerb::Big(options) => big(app, &options).await,
        KeysVerb::Sample => sample(app).await,
    }
}

pub fn warn_missing_nodes(app: &App, missing: &[String]) -> Exit {
    if missing.is_empty() {
        return Exit::Ok;
    }
    app.out.status(&format!("results are incomplete: no response from {}", clean(&missing.join(", "))));
    Exit::Partial
}

/// Prints the sample size behind the estimates to stderr, separately from the data.
fn print_sampling_note(app: &App, usage: &Usage) {
    let seconds = usage.window_ms / 1000;
    let sampled = format_count(usage.sampled as f64);
    let requests = format_count(usage.requests as f64);
    app.out.status(&match usage.sampled {
        0 => format!("no requests in the last {seconds} s"),
        _ if usage.requests == 1 => format!("based on the only request in the last {seconds} s"),
        _ if usage.sampled == usage.requests => {
            format!("based on all {} in the last {seconds} s", counted(requests, "request"))
        }
        _ => format!("estimated from {sampled} of {} in the last {seconds} s", counted(requests, "request")),
    });
}

fn bytes(a_second: f64) -> String {
    format_size(a_second as u64)
}

fn ttl(ms: Option<u64>) -> String {
    ms.map_or_else(|| "-".into(), format_duration_ms)
}

/// Prints `usage` as a table of estimates, or unchanged in a machine-readable format.
fn show(
    app: &App,
    usage: &Usage,
    columns: &'static [Column],
    cells: impl Fn(&UsageRow) -> Vec<String>,
) -> Result<Exit> {
    if app.out.is_machine() {
        app.out.object("Usage", usage)?;
        return Ok(warn_missing_nodes(app, &usage.missing));
    }

    let mut table = Table::new(columns);
    for row in &usage.items {
        table.row(cells(row));
    }
    app.out.table(&table)?;

    print_sampling_note(app, usage);
    Ok(warn_missing_nodes(app, &usage.missing))
}

async fn hot(app: &App, options: &KeysOptions) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(HOT_COLUMNS, "Usage", USAGE_FIELDS)?;
        return Ok(Exit::Ok);
    }
    let usage = app.control()?.hot_keys(options.limit, options.namespace.as_deref()).await?;
    show(app, &usage, HOT_COLUMNS, |row| {
        vec![
            clean(&row.name),
            clean(row.namespace.as_deref().unwrap_or("-")),
            format_count(row.requests_a_second),
            row.format_share("±"),
            row.format_hits(),
            format_count(row.errors_a_second),
            bytes(row.bytes_in_a_second),
            bytes(row.bytes_out_a_second),
            clean(row.node.as_deref().unwrap_or("-")),
            clean(&row.clients.join(", ")),
        ]
    })
}

async fn groups(app: &App, options: &KeysOptions) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(GROUP_COLUMNS, "Usage", USAGE_FIELDS)?;
        return Ok(Exit::Ok);
    }
    let usage = app.control()?.key_groups(options.limit, options.namespace.as_deref()).await?;
    show(app, &usage, GROUP_COLUMNS, |row| {
        vec![
            clean(&row.name),
            clean(row.namespace.as_deref().unwrap_or("-")),
            format_count(row.requests_a_second),
            row.format_share("±"),
            row.format_hits(),
            bytes(row.bytes_out_a_second),
            row.keys.map_or_else(|| "-".into(), |keys| format_count(keys as f64)),
            row.memory_bytes.map_or_else(|| "-".into(), format_size),
            ttl(row.ttl_ms),
        ]
    })
}

/// Handles `dcache stats clients`.
pub async fn clients(app: &App) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(CLIENT_COLUMNS, "Usage", USAGE_FIELDS)?;
        return Ok(Exit::Ok);
    }
    let usage = app.control()?.client_traffic(100).await?;
    show(app, &usage, CLIENT_COLUMNS, |row| {
        vec![
            clean(if row.name.is_empty() { "-" } else { &row.name }),
            format_count(row.requests_a_second),
            row.format_share("±"),
            row.format_hits(),
            format_count(row.errors_a_second),
            bytes(row.bytes_in_a_second),
            bytes(row.bytes_out_a_second),
        ]
    })
}

async fn big(app: &App, options: &KeysOptions) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(BIG_COLUMNS, "LargestKeys", &["items", "othersAtMost", "missing"])?;
        return Ok(Exit::Ok);
    }

    let largest: LargestKeys = app.control()?.largest_keys(options.limit, options.namespace.as_deref()).await?;
    if app.out.is_machine() {
        app.out.object("LargestKeys", &largest)?;
        return Ok(warn_missing_nodes(app, &largest.missing));
    }

    let mut table = Table::new(BIG_COLUMNS);
    for key in &largest.items {
        table.row(vec![
            clean(&key.name),
            format_size(key.bytes),
            key.kind.clone(),
            ttl(key.ttl_ms),
            clean(&key.namespace),
            clean(key.node.as_deref().unwrap_or("-")),
        ]);
    }
    app.out.table(&table)?;

    if largest.others_at_most > largest.items.last().map_or(0, |last| last.bytes) {
        // The nodes reached their limit on entries to examine, so the list may be incomplete.
        app.out.status(&format!("the list may be missing keys of up to {}", format_size(largest.others_at_most)));
    }
    Ok(warn_missing_nodes(app, &largest.missing))
}

async fn sample(app: &App) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(SAMPLE_COLUMNS, "KeySample", &["sampled", "items", "missing"])?;
        return Ok(Exit::Ok);
    }

    let sample: KeySample = app.control()?.key_sample().await?;
    if app.out.is_machine() {
        app.out.object("KeySample", &sample)?;
        return Ok(warn_missing_nodes(app, &sample.missing));
    }

    let mut table = Table::new(SAMPLE_COLUMNS);
    for summary in &sample.items {
        table.row(vec![
            clean(&summary.namespace),
            format_count(summary.keys as f64),
            format_size(summary.bytes),
            format_size(summary.bytes_p50),
            format_size(summary.bytes_p99),
            format!("{:.0}%", summary.expiring * 100.0),
            ttl(summary.ttl_ms_p50),
            ttl(summary.ttl_ms_p99),
            types(summary),
        ]);
    }
    app.out.table(&table)?;

    app.out.status(&format!("estimated from {}", counted(format_count(sample.sampled as f64), "key")));
    Ok(warn_missing_nodes(app, &sample.missing))
}

/// Formats the percentage of each value type, most common first.
fn types(summary: &NamespaceSample) -> String {
    let mut types: Vec<(&String, f64)> = summary.types.iter().map(|(name, share)| (name, *share)).collect();
    types.sort_by(|a, b| b.1.total_cmp(&a.1));
    let shown = types.iter().map(|(name, share)| match share * 100.0 {
        percent if percent < 1.0 => format!("{name} <1%"),
        percent => format!("{name} {percent:.0}%"),
    });
    shown.collect::<Vec<_>>().join(", ")
}
