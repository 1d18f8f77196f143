//! `dcache stats errors`: shows the error replies that all nodes have sent to clients since they started.

use super::key_usage;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Table, clean};
use dcache_app::{App, is_describing};
use dcache_protocol::size::format_count;
use dcache_protocol::time::rfc3339_seconds;

const ROWS: u16 = 100;

const COLUMNS: &[Column] = &[
    Column::new("ERROR", "first word of the error reply, or other for errors without their own row"),
    Column::new("COMMAND", "command that failed, or - for an unknown command"),
    Column::new("CLIENT", "client name (CLIENT SETNAME) or address"),
    Column::new("COUNT", "number of errors since the nodes started").number(),
    Column::new("FIRST", "time of the first occurrence"),
    Column::new("LAST", "time of the latest occurrence"),
];

pub async fn run(app: &App) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["items", "each with kind, command, client, count, firstUnixMs, lastUnixMs", "missing"];
        app.out.describe(COLUMNS, "Errors", &fields)?;
        return Ok(Exit::Ok);
    }
    let errors = app.control()?.client_errors(ROWS).await?;
    if app.out.is_machine() {
        app.out.object("Errors", &errors)?;
        return Ok(key_usage::warn_missing_nodes(app, &errors.missing));
    }
    let name = |name: &str| if name.is_empty() { "-".into() } else { clean(name) };
    let mut table = Table::new(COLUMNS);
    for row in &errors.items {
        table.row(vec![
            clean(&row.kind),
            name(&row.command.replace('|', " ")),
            name(&row.client),
            format_count(row.count as f64),
            rfc3339_seconds(row.first_unix_ms),
            rfc3339_seconds(row.last_unix_ms),
        ]);
    }
    app.out.table(&table)?;
    if errors.items.is_empty() {
        app.out.status("no error replies have been sent to clients");
    }
    Ok(key_usage::warn_missing_nodes(app, &errors.missing))
}
