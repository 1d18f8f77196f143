//! `dcache source list` and `dcache source delete`.

use super::args::SourceDelete;
use super::check::{cluster_status, connect};
use super::file::Source;
use super::postgres::escape_literal;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::control::ClusterStatus;
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::source::{HEARTBEAT_TIMEOUT_MS, SourceStatus};
use std::time::{Duration, Instant};

/// Poll interval while the last heartbeat of a follower that may have been killed is still valid.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const COLUMNS: &[Column] = &[
    Column::new("NAME", "name of the source"),
    Column::new("STATE", "streaming, degraded, starting, failing, standby or stopped"),
    Column::new("LAG", "age of the oldest change that may not be invalidated yet").number(),
    Column::new("CHANGES", "row changes that the active follower has received").number(),
    Column::new("FOLLOWERS", "number of running followers").number(),
    Column::new("DATABASE", "name of the PostgreSQL database"),
    Column::new("WAL", "WAL that the slot has not confirmed").number().wide(),
    Column::new("SLOT", "name of the replication slot").wide(),
    Column::new("ACTIVE", "host name and process ID of the most active follower").wide(),
    Column::new("PROBLEM", "reason for the state"),
];

const FIELDS: &[&str] = &[
    "items",
    "each with name",
    "state",
    "problem",
    "lagMs",
    "lagBytes",
    "followers",
    "changes",
    "tableInvalidations",
    "pendingReset",
    "identity",
];

pub async fn list(app: &App) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "SourceList", FIELDS)?;
        return Ok(Exit::Ok);
    }

    let sources = cluster_status(&app.control()?).await?.sources;
    if app.out.is_machine() {
        app.out.list("SourceList", &sources)?;
        return Ok(Exit::Ok);
    }
    if sources.is_empty() {
        app.out.status("no sources; to add one, see dcache help postgres");
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for source in &sources {
        table.row(row_of(source));
    }
    app.out.table(&table)?;
    Ok(Exit::Ok)
}

fn row_of(source: &SourceStatus) -> Vec<String> {
    let text_or_dash = |text: Option<&String>| text.map_or("-".into(), |text| clean(text));

    vec![
        source.name.clone(),
        source.state.to_string(),
        source.lag_ms.map_or("-".into(), format_duration_ms),
        source.changes.to_string(),
        source.followers.len().to_string(),
        clean(&source.identity.database),
        source.lag_bytes.map_or("-".into(), format_size),
        clean(&source.identity.slot),
        text_or_dash(source.followers.first()),
        text_or_dash(source.problem.as_ref()),
    ]
}

pub async fn delete(app: &App, args: &SourceDelete) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Source", &["identity", "pendingReset", "revision", "standbys"])?;
        return Ok(Exit::Ok);
    }

    let source = args.file.as_deref().map(Source::load).transpose()?;
    let name = source.as_ref().map(|source| &source.name).or(args.name.as_ref()).expect("clap requires one");
    let control = app.control()?;

    let cluster = await_stopped(&control, name).await?;
    let is_known = cluster.sources.iter().any(|known| known.name == *name);
    let unknown = || CliError::no_such("source", name, cluster.sources.iter().map(|known| known.name.as_str()));
    app.confirm_if_protected(&format!("Delete source {}?", clean(name)))?;

    // The record goes last, so that `doctor` reports the source for as long as its slot exists.
    let has_dropped_slot = match &source {
        Some(source) => drop_slot(app, source, &source.slot(&cluster)).await?,
        None => false,
    };
    if !is_known {
        return if has_dropped_slot { Ok(Exit::Ok) } else { Err(unknown()) };
    }

    let record = control.delete_source(name).await?;
    app.out.status(&format!("{} source {name} deleted", paint(Style::Green, "✔")));

    if !has_dropped_slot {
        let slot = if source.is_some() { "its slot is not on that server; on another, it" } else { "its slot" };
        let fix = format!("SELECT pg_drop_replication_slot({});", escape_literal(&record.identity.slot));
        app.out.status(&format!("{slot} retains WAL until you drop it in PostgreSQL:\n    {}", clean(&fix)));
    }
    if app.out.is_machine() {
        app.out.object("Source", &record)?;
    }
    Ok(Exit::Ok)
}

/// Returns the cluster's status once the source has no follower, which would create it again.
async fn await_stopped(control: &Control, name: &str) -> Result<ClusterStatus> {
    let deadline = Instant::now() + Duration::from_millis(HEARTBEAT_TIMEOUT_MS);

    loop {
        let is_last_attempt = Instant::now() > deadline;
        let cluster = cluster_status(control).await?;
        let source = cluster.sources.iter().find(|source| source.name == name);

        match source.and_then(|source| source.followers.first()) {
            None => return Ok(cluster),
            Some(follower) if is_last_attempt => {
                let message = format!("source {name} has a running follower: {follower}");
                return Err(CliError::new(Exit::Conflict, message).hint("stop each `dcache source run` first"));
            }
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Drops `slot`, and returns whether it existed.
async fn drop_slot(app: &App, source: &Source, slot: &str) -> Result<bool> {
    let (_, mut connection) = connect(&source.server).await?;
    let literal = escape_literal(slot);

    let sql =
        format!("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = {literal}");
    let has_dropped = !connection.query(&sql).await?.is_empty();
    connection.close().await;

    if has_dropped {
        app.out.status(&format!("{} slot {slot} dropped", paint(Style::Green, "✔")));
    }
    Ok(has_dropped)
}
