//! `dcache node logs` and `node log-level`: reads the nodes' logs and changes their log levels through the control API.

use super::node;
use crate::args::node::{NodeLogLevel, NodeLogs};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_protocol::log::{LINES_MAX, LogFilterChange, LogLevel, LogLine, LogQuery};
use dcache_protocol::size::format_duration_ms;
use dcache_protocol::time::rfc3339;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Poll interval for `--follow`.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// Overlap between consecutive polls, in milliseconds, to catch lines that were in flight during the previous poll.
const LATE_MS: u64 = 5_000;

const COLUMNS: &[Column] = &[
    Column::new("TIME", "time of the line, by the node's clock"),
    Column::new("LEVEL", "error, warn, info, debug or trace"),
    Column::new("NODE", "node that logged the line"),
    Column::new("LINE", "log message and its fields"),
];

const FILTER_COLUMNS: &[Column] = &[
    Column::new("NODE", "node name"),
    Column::new("FILTER", "current log filter, in DCACHE_LOG syntax"),
    Column::new("UNTIL", "time until the startup filter is restored, or - if it is in effect"),
];

pub async fn lines(app: &App, args: &NodeLogs) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["items", "each with atUnixMs, level, node, message, fields, target, number", "missing"];
        app.out.describe(COLUMNS, "LogLineList", &fields)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let name = args.node.as_deref().or(args.node_flag.as_deref());
    if let Some(name) = name {
        node::find(&control.cluster().await?, name)?;
    }

    let age_ms = args.since.map(|since| since.as_millis() as u64);
    let query = LogQuery { age_ms, level: args.level.level(), limit: usize::from(args.limit) };
    let mut requested_at = Instant::now();
    let mut page = control.log_lines(name, query).await?;

    if !args.follow {
        if app.out.is_machine() {
            app.out.object("LogLineList", &page)?;
        } else {
            page.items.iter().try_for_each(|line| app.out.line(&text(line)))?;
        }

        if page.missing.is_empty() {
            return Ok(Exit::Ok);
        }
        app.out.status(&format!("results are incomplete: no response from {}", clean(&page.missing.join(", "))));
        return Ok(Exit::Partial);
    }

    let mut shown = BTreeSet::new();
    loop {
        let mut seen = BTreeSet::new();
        for line in &page.items {
            let id = (line.node.clone(), line.at_unix_ms, line.number);
            if !shown.contains(&id) {
                match app.out.is_machine() {
                    true => app.out.json_line(line)?,
                    false => app.out.line(&text(line))?,
                }
            }
            seen.insert(id);
        }
        shown = seen;

        tokio::time::sleep(FOLLOW_INTERVAL).await;
        let age_ms = requested_at.elapsed().as_millis() as u64 + LATE_MS;
        let started = Instant::now();
        match control.log_lines(name, LogQuery { age_ms: Some(age_ms), limit: LINES_MAX, ..query }).await {
            Ok(lines) => {
                page = lines;
                requested_at = started;
            }
            Err(error) => app.out.error(&error.into()),
        }
    }
}

/// Formats a log line the way a node does on a terminal.
fn text(line: &LogLine) -> String {
    let level = match line.level {
        LogLevel::Error => paint(Style::Red, "error"),
        LogLevel::Warn => paint(Style::Yellow, "warn "),
        LogLevel::Info => "info ".into(),
        LogLevel::Debug => "debug".into(),
        LogLevel::Trace => "trace".into(),
    };

    let fields: String = line.fields.iter().map(|(name, value)| format!("  {name}={value}")).collect();
    let node = clean(&line.node);
    let message = clean(&line.message);
    format!("{}  {level}  {node}  {message}{}", rfc3339(line.at_unix_ms), clean(&fields))
}

pub async fn level(app: &App, args: &NodeLogLevel) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["items", "each with node, filter, backInMs", "missing"];
        app.out.describe(FILTER_COLUMNS, "LogFilterList", &fields)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    if let Some(name) = &args.node {
        node::find(&control.cluster().await?, name)?;
    }

    let filters = match &args.filter {
        None => {
            let mut filters = control.log_filters().await?;
            if let Some(name) = &args.node {
                filters.items.retain(|filter| filter.node == *name);
                filters.missing.retain(|node| node == name);
            }
            filters
        }
        Some(filter) => {
            let filter = Some(if filter == "warning" { "warn".into() } else { filter.clone() })
                .filter(|filter| filter != "default");
            let for_ms = args.lasts.as_millis() as u64;
            let node = args.node.clone();
            let changed = control.change_log_filter(&LogFilterChange { filter, for_ms, node }).await;
            changed.map_err(|error| match CliError::from(error) {
                error if error.exit == Exit::Usage && args.node.is_none() => {
                    error.hint("to select a node, pass --node NODE")
                }
                error => error,
            })?
        }
    };

    if app.out.is_machine() {
        app.out.object("LogFilterList", &filters)?;
    } else {
        let mut table = Table::new(FILTER_COLUMNS);
        for filter in &filters.items {
            let until = filter.back_in_ms.map_or_else(|| "-".into(), |ms| format!("in {}", format_duration_ms(ms)));
            table.row(vec![clean(&filter.node), clean(&filter.filter), until]);
        }
        app.out.table(&table)?;
    }

    if filters.missing.is_empty() {
        return Ok(Exit::Ok);
    }
    app.out.status(&format!("results are incomplete: no response from {}", clean(&filters.missing.join(", "))));
    Ok(Exit::Partial)
}
