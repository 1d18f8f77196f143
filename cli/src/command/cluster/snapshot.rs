//! `dcache snapshot`: creates, lists, verifies, restores and schedules snapshots.
//!
//! The nodes write snapshots. The CLI reads the files directly, so listing and verifying need no running node. A
//! restore is an import of the snapshot's files (see `snapshot/restore.rs`).

mod restore;

use super::operation::begun;
use crate::args::snapshot::{SnapshotCreate, SnapshotList, SnapshotSchedule, SnapshotVerb, SnapshotVerify};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Column, Style, Table, WorkProgress, clean, paint};
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use dcache_node::snapshot::{LoadedSnapshot, Opened, SnapshotError, list};
use dcache_protocol::settings::{SNAPSHOT_SCHEDULE, SettingsRequest};
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::snapshot::{Schedule, SnapshotRequest};
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339_seconds;
use serde::Serialize;
use std::path::Path;

const COLUMNS: &[Column] = &[
    Column::new("SNAPSHOT", "snapshot directory"),
    Column::new("MADE", "start time"),
    Column::new("CLUSTER", "name of the source cluster"),
    Column::new("KEYS", "approximate number of keys").number(),
    Column::new("BYTES", "total size of the files").number(),
    Column::new("PARTITIONS", "number of partitions, each stored in one file").number().wide(),
    Column::new("TOOK", "time taken to write all partitions").number().wide(),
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

/// A snapshot in machine-readable output.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotRow<'a> {
    #[serde(rename = "folder")]
    dir: String,
    cluster: &'a str,
    version: &'a str,
    begun_unix_ms: u64,
    ended_unix_ms: u64,
    partitions: u16,
    entries: u64,
    bytes: u64,
    namespaces: Vec<&'a str>,
    libraries: Vec<&'a str>,
    /// The number of partition files that the manifest lists but the directory lacks.
    missing_files: usize,
    /// Whether the snapshot is encrypted, or `None` if this was not checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    is_sealed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    damaged: Option<Vec<String>>,
}

impl<'a> SnapshotRow<'a> {
    fn of(snapshot: &'a Opened) -> SnapshotRow<'a> {
        let of = &snapshot.manifest;
        SnapshotRow {
            dir: snapshot.dir.display().to_string(),
            cluster: &of.name,
            version: &of.version,
            begun_unix_ms: of.begun_unix_ms,
            ended_unix_ms: of.ended_unix_ms,
            partitions: of.partitions,
            entries: of.entries,
            bytes: of.bytes,
            namespaces: of.namespaces.iter().map(|spec| &*spec.name).collect(),
            libraries: of.libraries.keys().map(String::as_str).collect(),
            missing_files: missing_files(snapshot),
            is_sealed: None,
            damaged: None,
        }
    }
}

pub async fn run(app: &App, verb: SnapshotVerb) -> Result<Exit> {
    match verb {
        SnapshotVerb::Create(args) => create(app, &args).await,
        SnapshotVerb::List(args) => show_all(app, &args),
        SnapshotVerb::Verify(args) => verify(app, &args),
        SnapshotVerb::Restore(args) => restore::restore(app, &args).await,
        SnapshotVerb::Schedule(args) => schedule(app, &args).await,
    }
}

async fn create(app: &App, args: &SnapshotCreate) -> Result<Exit> {
    if is_describing(app) {
        return super::operation::describe(app);
    }
    let mut signals = CliSignals::listen()?;
    let request = SnapshotRequest { to: args.to.clone(), rate_bytes: args.rate };
    let started = app.control()?.create_snapshot(&request).await?;
    begun(app, started, &args.wait, &mut signals, None).await
}

fn show_all(app: &App, args: &SnapshotList) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "SnapshotList", &[&["items", "each with"], &FIELDS[..11]].concat())?;
        return Ok(Exit::Ok);
    }

    let failed = |error| CliError::new(Exit::NotFound, format!("cannot read {}", args.dir.display())).why(error);
    let all = list(&args.dir).map_err(failed)?;
    if app.out.is_machine() {
        app.out.list("SnapshotList", &all.iter().map(SnapshotRow::of).collect::<Vec<_>>())?;
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for snapshot in &all {
        let of = &snapshot.manifest;
        table.row(vec![
            clean(&snapshot.dir.display().to_string()),
            rfc3339_seconds(of.begun_unix_ms),
            clean(&of.name),
            of.entries.to_string(),
            format_size(of.bytes),
            of.partitions.to_string(),
            format_duration_ms(of.ended_unix_ms.saturating_sub(of.begun_unix_ms)),
        ]);
    }
    app.out.table(&table)?;

    for snapshot in &all {
        if let missing @ 1.. = missing_files(snapshot) {
            app.out.status(&format!(
                "{} {} lacks {missing} of its {}; merge the nodes' directories first: dcache help backup",
                paint(Style::Yellow, "▲"),
                clean(&snapshot.dir.display().to_string()),
                counted(snapshot.manifest.files.len(), "file")
            ));
        }
    }
    Ok(Exit::Ok)
}

/// Counts the files that are absent, as they are in one node's share of a snapshot on separate disks.
fn missing_files(snapshot: &Opened) -> usize {
    snapshot.manifest.files.iter().filter(|file| !snapshot.dir.join(&file.path).exists()).count()
}

/// Opens the snapshot in `dir` and loads the encryption keys for its files.
fn open(dir: &Path, keys: &[dcache_node::KeySource]) -> Result<Opened> {
    let mut snapshot = Opened::read(dir).map_err(snapshot_error)?;
    snapshot.unlock(keys).map_err(snapshot_error)?;
    Ok(snapshot)
}

fn snapshot_error(error: SnapshotError) -> CliError {
    let message = error.to_string();
    match error {
        SnapshotError::Foreign { .. } => CliError::new(Exit::NotFound, message).hint(
            "pass the directory of a single snapshot; to list the snapshots in a directory: dcache \
                     snapshot list DIR",
        ),
        SnapshotError::Newer { .. } => {
            CliError::new(Exit::Version, message).hint("use the dcache release that wrote the snapshot")
        }
        SnapshotError::Key { .. } => {
            CliError::new(Exit::Auth, message).hint("pass the snapshot's encryption key: --persist-key file:PATH")
        }
        SnapshotError::Damaged { .. } => CliError::new(Exit::Unhealthy, message),
    }
}

fn verify(app: &App, args: &SnapshotVerify) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Snapshot", FIELDS)?;
        return Ok(Exit::Ok);
    }

    let snapshot = open(&args.dir, &args.key.persist_key)?;
    let of = &snapshot.manifest;

    let mut shown = WorkProgress::start(&app.out, "files", of.files.len() as u64);
    let mut loaded = None;
    let mut entries = 0;
    let mut damaged = Vec::new();
    for file in &of.files {
        let checked = snapshot.check(file).and_then(|()| {
            if args.deep {
                let loaded = loaded.get_or_insert_with(|| LoadedSnapshot::new(&snapshot, 0));
                loaded.load(&snapshot, file, None)?;
                entries += loaded.entries();
                loaded.clear();
            }
            Ok(())
        });
        damaged.extend(checked.err().map(|error| error.to_string()));
        shown.advance(1);
    }
    shown.finish();

    if app.out.is_machine() {
        let row = SnapshotRow::of(&snapshot);
        let entries = if args.deep { entries } else { row.entries };
        let is_sealed = Some(snapshot.is_sealed());
        app.out.object("Snapshot", &SnapshotRow { entries, is_sealed, damaged: Some(damaged.clone()), ..row })?;
    }

    if let Some(first) = damaged.first() {
        let count = damaged.len();
        let error =
            CliError::new(Exit::Unhealthy, format!("{count} of {} files are damaged or missing", of.files.len()));
        let shown = damaged.iter().skip(1).take(DAMAGED_SHOWN - 1).fold(error.why(first), CliError::hint);
        let shown = shown.hint("if each node has its own disk, merge their directories first: dcache help backup");
        return Err(if count > DAMAGED_SHOWN {
            shown.hint("more files are affected; use -o json to list them all")
        } else {
            shown
        });
    }

    let keys = if args.deep { counted(entries, "key") } else { format!("about {}", counted(of.entries, "key")) };
    let sealed = if snapshot.is_sealed() { ", encrypted" } else { "" };
    app.out.status(&format!(
        "{} snapshot is intact: {}, {}, {keys}{sealed}, taken at {}",
        paint(Style::Green, "✔"),
        counted(of.files.len(), "file"),
        format_size(of.bytes),
        rfc3339_seconds(of.begun_unix_ms)
    ));
    Ok(Exit::Ok)
}

/// Maximum number of damaged files to list in the error.
const DAMAGED_SHOWN: usize = 10;

async fn schedule(app: &App, args: &SnapshotSchedule) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "SnapshotSchedule", &["everyMs", "keep", "to", "all omitted if there is no schedule"])?;
        return Ok(Exit::Ok);
    }
    let control = app.control()?;
    let wanted = match (&args.every, args.keep, &args.to) {
        (Some(interval), Some(keep), Some(to)) => {
            Some(Schedule { every_ms: interval.as_millis() as u64, keep, to: to.clone() }.to_string())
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
