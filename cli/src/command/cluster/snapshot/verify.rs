//! `dcache snapshot verify`: checks that a snapshot can be restored.

use super::FIELDS;
use super::files::{Verified, blocking, snapshot_error};
use crate::args::snapshot::SnapshotVerify;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, clean, paint};
use dcache_app::{App, is_describing};
use dcache_node::snapshot::FileItem;
use dcache_protocol::size::format_size;
use dcache_protocol::snapshot::SnapshotSummary;
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339_seconds;
use dcache_rdb::RdbVersion;
use dcache_rdb::export::Export;
use dcache_rdb::file::FileReader;
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report<'a> {
    #[serde(flatten)]
    summary: &'a SnapshotSummary,
    is_sealed: bool,
    damaged: &'a [String],
}

pub async fn verify(app: &App, args: &SnapshotVerify) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Snapshot", FIELDS)?;
        return Ok(Exit::Ok);
    }

    let verified = Verified::open(app, &args.dir, &args.key.persist_key, true).await?;
    let missing_files = verified.files.iter().filter(|file| file.path.is_none()).count();
    let mut summary = verified.snapshot.manifest.summary(args.dir.display().to_string(), missing_files);

    let verified = match args.deep {
        true => {
            let (verified, keys) = blocking(move || decoded_keys(&verified).map(|keys| (verified, keys))).await??;
            summary.entries = keys;
            verified
        }
        false => verified,
    };

    let problems = verified.problems();
    let is_sealed = verified.snapshot.is_sealed();
    if app.out.is_machine() {
        app.out.object("Snapshot", &Report { summary: &summary, is_sealed, damaged: &problems })?;
    }
    verified.require_whole()?;

    for problem in &problems {
        app.out.status(&format!("{} {}; its other copy is intact", paint(Style::Yellow, "▲"), clean(problem)));
    }
    if verified.remote_files > 0 {
        app.out.status(&format!("read {} from the nodes' own disks", counted(verified.remote_files, "file")));
    }

    let about = if args.deep || verified.snapshot.manifest.format > 1 { "" } else { "about " };
    app.out.status(&format!(
        "{} snapshot is intact: {}, {}, {about}{}{}, taken at {}",
        paint(Style::Green, "✔"),
        counted(verified.files.len(), "file"),
        format_size(summary.bytes),
        counted(summary.entries, "key"),
        if is_sealed { ", encrypted" } else { "" },
        rfc3339_seconds(summary.begun_unix_ms)
    ));
    Ok(Exit::Ok)
}

/// Decodes the intact files, and returns their number of keys.
fn decoded_keys(verified: &Verified) -> Result<u64> {
    let mut export = Export::new(Some(RdbVersion::REDIS_7_4));
    let mut reader = FileReader::new();
    let mut decode = |item: FileItem<'_>| -> std::result::Result<(), String> {
        let FileItem::Chunk(chunk, _) = item else { return Err("a part cannot be read".into()) };
        export.add_chunk(chunk, |_| true)?;

        reader.feed(&export.file.take());
        while reader.next_record().map_err(|damage| damage.to_string())?.is_some() {}
        Ok(())
    };

    for checked in verified.files.iter().filter(|file| file.is_intact) {
        let mut decoded = Ok(());
        let read = verified.snapshot.read_file(checked, &mut |item| {
            decoded = decode(item);
            decoded.is_ok()
        });

        read.map_err(snapshot_error)?;
        decoded.map_err(|why| CliError::new(Exit::Unhealthy, format!("{} is damaged", checked.file.path)).why(why))?;
    }
    Ok(export.keys)
}
