//! `dcache snapshot`: creates, lists, verifies, restores and schedules snapshots.
//!
//! The nodes write snapshots, except for those that `snapshot/download.rs` streams to this machine. The CLI reads the files
//! itself. A restore is an import of them.

mod download;
mod files;
mod restore;
mod verify;

use super::operation::begun;
use crate::args::snapshot::{SnapshotCreate, SnapshotList, SnapshotSchedule, SnapshotVerb};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use dcache_node::snapshot::{archive, list};
use dcache_protocol::settings::{SNAPSHOT_SCHEDULE, SettingsRequest};
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::snapshot::{Schedule, SnapshotRequest, SnapshotSummary};
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339_seconds;
use download::Download;
use files::blocking;
use serde::Serialize;
use std::path::Path;

const COLUMNS: &[Column] = &[
    Column::new("SNAPSHOT", "snapshot directory"),
    Column::new("MADE", "time of the keys"),
    Column::new("CLUSTER", "name of the source cluster"),
    Column::new("KEYS", "number of keys").number(),
    Column::new("BYTES", "total size of the files").number(),
    Column::new("PARTITIONS", "number of partitions of the source cluster").number().wide(),
    Column::new("TOOK", "time taken to write all keys").number().wide(),
];

const FIELDS: &[&str] = &[
    "folder",
    "cluster",
    "version",
    "begunUnixMs",
    "endedUnixMs",
    "partitions",
    "entries",
    "bytes",
    "namespaces",
    "libraries",
    "missingFiles",
    "isSealed",
    "damaged (one error for each damaged file)",
];

pub async fn run(app: &App, verb: SnapshotVerb) -> Result<Exit> {
    match verb {
        SnapshotVerb::Create(args) => create(app, &args).await,
        SnapshotVerb::List(args) => show_all(app, &args).await,
        SnapshotVerb::Verify(args) => verify::verify(app, &args).await,
        SnapshotVerb::Restore(args) => restore::restore(app, &args).await,
        SnapshotVerb::Schedule(args) => schedule(app, &args).await,
    }
}

async fn create(app: &App, args: &SnapshotCreate) -> Result<Exit> {
    if is_describing(app) {
        return super::operation::describe(app);
    }

    let mut signals = CliSignals::listen()?;
    if let Some(dir) = &args.download {
        let download = Download { dir: dir.clone(), keep: args.keep, key: args.persist_key.clone() };
        return download.run(app, &mut signals).await;
    }

    let request = SnapshotRequest { to: args.to.clone().unwrap_or_default(), rate_bytes: args.rate };
    let started = app.control()?.create_snapshot(&request).await?;
    begun(app, started, &args.wait, &mut signals, None).await
}

/// Returns the complete snapshots in a local directory or a bucket, newest first.
async fn list_in(dir: &Path) -> Result<Vec<SnapshotSummary>> {
    let owned = dir.to_owned();
    let listed = blocking(move || list(&archive::open(&owned)?, &owned)).await?.map_err(|error| {
        let exit = if error.kind() == std::io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
        CliError::new(exit, format!("cannot read {}", dir.display())).why(error)
    })?;

    Ok(listed.into_iter().map(|listed| listed.summary).collect())
}

async fn show_all(app: &App, args: &SnapshotList) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "SnapshotList", &[&["items", "each with"], &FIELDS[..11]].concat())?;
        return Ok(Exit::Ok);
    }

    let all = match &args.dir {
        Some(dir) => list_in(dir).await?,
        None => app.control()?.snapshots().await.map_err(|error| {
            CliError::from(error).hint("to list the snapshots in the current directory: dcache snapshot list .")
        })?,
    };
    if app.out.is_machine() {
        app.out.list("SnapshotList", &all)?;
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for snapshot in &all {
        table.row(vec![
            clean(&snapshot.folder),
            rfc3339_seconds(snapshot.begun_unix_ms),
            clean(&snapshot.cluster),
            snapshot.entries.to_string(),
            format_size(snapshot.bytes),
            snapshot.partitions.to_string(),
            format_duration_ms(snapshot.ended_unix_ms.saturating_sub(snapshot.begun_unix_ms)),
        ]);
    }
    app.out.table(&table)?;

    let place = if args.dir.is_some() { "here; other nodes may have them" } else { "on the running nodes" };
    for snapshot in all.iter().filter(|snapshot| snapshot.missing_files > 0) {
        let missing = counted(snapshot.missing_files, "file");
        app.out.status(&format!("{} {} lacks {missing} {place}", paint(Style::Yellow, "▲"), clean(&snapshot.folder)));
    }
    if all.is_empty() && args.dir.is_none() {
        app.out
            .status("the cluster knows of no snapshot; to look in a directory or a bucket: dcache snapshot list DIR");
    }
    Ok(Exit::Ok)
}

async fn schedule(app: &App, args: &SnapshotSchedule) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "SnapshotSchedule", &["everyMs", "keep", "to", "all omitted if there is no schedule"])?;
        return Ok(Exit::Ok);
    }
    if let (Some(interval), Some(keep), Some(dir)) = (args.every, args.keep, &args.download) {
        let download = Download { dir: dir.clone(), keep: Some(keep), key: args.persist_key.clone() };
        return download.repeat(app, interval).await;
    }

    let control = app.control()?;
    let wanted = match (&args.every, args.keep, &args.to) {
        (Some(interval), Some(keep), Some(to)) => {
            let text = Schedule { every_ms: interval.as_millis() as u64, keep, to: to.clone() }.to_string();
            text.parse::<Schedule>().map_err(CliError::usage)?;
            Some(text)
        }
        _ if args.off => None,
        _ => return print_schedule(app, &control.settings().await?.items),
    };
    let set = [(SNAPSHOT_SCHEDULE.to_string(), wanted)].into();
    let settings = control.change_settings(&SettingsRequest { set, ..SettingsRequest::default() }).await?;
    print_schedule(app, &settings.items)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ScheduleOutput {
    every_ms: u64,
    keep: u16,
    to: String,
}

fn print_schedule(app: &App, settings: &[dcache_protocol::settings::Setting]) -> Result<Exit> {
    let setting = settings.iter().find(|setting| setting.name == SNAPSHOT_SCHEDULE);
    let schedule: Option<Schedule> = setting.and_then(|setting| setting.value.parse().ok());
    if app.out.is_machine() {
        let row = schedule.map(|Schedule { every_ms, keep, to }| ScheduleOutput { every_ms, keep, to });
        match row {
            Some(row) => app.out.object("SnapshotSchedule", &row)?,
            None => app.out.object("SnapshotSchedule", &serde_json::json!({}))?,
        }
        return Ok(Exit::Ok);
    }

    match (schedule, app.out.format) {
        (Some(Schedule { every_ms, keep, to }), Format::Name) => {
            app.out.line(&format!("{} {keep} {}", format_duration_ms(every_ms), clean(&to)))?;
        }
        (Some(Schedule { every_ms, keep, to }), _) => {
            let interval = format_duration_ms(every_ms);
            app.out.line(&format!("every {interval} to {}, keeping the last {keep}", clean(&to)))?;
        }
        (None, _) => app.out.status("automatic snapshots are disabled"),
    }
    Ok(Exit::Ok)
}
