//! The tables of clients, connections, requests and log lines.

use super::{alarming, duration, ms, or_dash, size, time, whole};
use crate::table::{Builder, Table, Target};
use crate::theme::{Meaning, Theme};
use dcache_protocol::log::{LogLevel, LogLine, LogLines};
use dcache_protocol::usage::{SlowRequest, Usage};

/// Maximum number of connections in the table. The filter is applied before this limit.
const CONNECTIONS_MAX: usize = 500;

pub fn clients(theme: &Theme, usage: &Usage) -> Table {
    let title = format!("Clients by requests in the last {} s", usage.window_ms / 1000);
    super::keys::requests(theme, &title, "CLIENT", usage)
        .number_cells("ERR/S", 4, &|row| alarming(Some(row.errors_a_second)))
        .number("IN/S", 6, size, |row| Some(row.bytes_in_a_second))
        .number("OUT/S", 5, size, |row| Some(row.bytes_out_a_second))
        .targets(|row| (row.name.clone(), Target::Client(row.name.clone())))
        .or_else("no requests")
        .without(&usage.missing)
}

/// Builds the table from the text of `CLIENT LIST`.
pub fn connections(list: &str, filter: &str) -> Table {
    let mut lines: Vec<&str> = list.lines().collect();
    let count = lines.len();
    if count > CONNECTIONS_MAX {
        for word in filter.to_lowercase().split_whitespace().filter(|word| !word.starts_with('!')) {
            lines.retain(|line| line.to_lowercase().contains(word));
        }
    }
    let warning =
        (lines.len() > CONNECTIONS_MAX).then(|| format!("showing the first {CONNECTIONS_MAX}; / searches all"));

    type Fields<'a> = Vec<(&'a str, &'a str)>;
    let rows: Vec<Fields<'_>> = (lines.iter().take(CONNECTIONS_MAX))
        .map(|line| line.split(' ').filter_map(|field| field.split_once('=')).collect())
        .collect();
    let field = |row: &Fields<'_>, name: &str| or_dash(row.iter().find(|field| field.0 == name).map(|field| field.1));
    let number = |row: &Fields<'_>, name: &str| field(row, name).parse::<f64>().ok();

    let table = Table::of(format!("Connections ({count})"), &rows)
        .text("ADDRESS", 0, |row| field(row, "addr"))
        .text("NAME", 1, |row| field(row, "name"))
        .text("USER", 4, |row| field(row, "user"))
        .number("DB", 7, whole, |row| number(row, "db"))
        .number("AGE", 5, duration, |row| Some(number(row, "age")? * 1000.0))
        .number("IDLE", 3, duration, |row| Some(number(row, "idle")? * 1000.0))
        .text("COMMAND", 2, |row| field(row, "cmd"))
        .text("GATEWAY", 6, |row| field(row, "laddr"))
        .text("LIBRARY", 8, |row| field(row, "lib-name"))
        .targets(|row| (field(row, "id"), Target::Connection { id: field(row, "id"), address: field(row, "addr") }))
        .or_else("none");
    Table { warning, ..table }
}

/// Returns a table of requests with their durations.
pub fn timed(title: &str, requests: &[SlowRequest], placeholder: &str) -> Table {
    let stage = |us: u64| (us >= 5).then_some(us as f64);
    let table = Table::of(title, requests)
        .number("TIME", 2, time, |request| Some(request.at_unix_ms as f64))
        .number("TOOKms", 0, ms, |request| Some(request.value as f64))
        .number("QUEUE", 6, ms, |request| stage(request.stages?.queue_us))
        .number("RUN", 3, ms, |request| stage(request.stages?.run_us))
        .number("REMOTE", 5, ms, |request| stage(request.stages?.node_us))
        .number("REPLICAS", 7, ms, |request| stage(request.stages?.replication_us));
    with_origin(table).or_else(placeholder)
}

pub fn large(requests: &[SlowRequest]) -> Table {
    let table = Table::of("Large requests and replies", requests)
        .number("TIME", 2, time, |request| Some(request.at_unix_ms as f64))
        .number("SIZE", 0, size, |request| Some(request.value as f64));
    with_origin(table).or_else("none")
}

fn with_origin(table: Builder<'_, SlowRequest>) -> Builder<'_, SlowRequest> {
    table
        .text("NODE", 4, |request| request.node.clone())
        .text("CLIENT", 1, |request| request.client.clone())
        .text("REQUEST", 0, |request| request.request.clone())
        .targets(|request| {
            (format!("{} {}", request.at_unix_ms, request.value), Target::Client(request.client.clone()))
        })
}

pub fn logs(lines: &LogLines) -> Table {
    let newest: Vec<&LogLine> = lines.items.iter().rev().collect();
    Table::of("Logs of all nodes, newest first (dcache node logs)", &newest)
        .number("TIME", 0, time, |line| Some(line.at_unix_ms as f64))
        .text("LEVEL", 1, |line| format!("{:?}", line.level).to_lowercase())
        .text("NODE", 1, |line| line.node.clone())
        .text("MESSAGE", 0, |line| {
            line.fields.iter().fold(line.message.clone(), |text, (name, value)| format!("{text}  {name}={value}"))
        })
        .targets(|line| (format!("{} {}", line.node, line.number), Target::None))
        .meanings(|line| match line.level {
            LogLevel::Error => Meaning::Critical,
            LogLevel::Warn => Meaning::Warning,
            LogLevel::Info => Meaning::Plain,
            LogLevel::Debug | LogLevel::Trace => Meaning::Dim,
        })
        .or_else("no log lines")
        .without(&lines.missing)
}
