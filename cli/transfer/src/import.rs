//! `dcache import`: loads the keys of an RDB, AOF, NDJSON or CSV file into the cluster.
//!
//! ```text
//! file ─► source: reader thread ─► requests: batches ─► this module: send, check replies, count ─► report
//! ```
//!
//! Each completed batch is a checkpoint. The import resumes from there after a node failure, or when the same command
//! is run again. Importing some keys twice is harmless. At the end, `ledger` checks that the keys are still there.

mod aof;
mod at_startup;
mod commands;
mod deadlines;
mod encoded;
mod expiry;
mod ledger;
mod live;
mod pipeline;
mod report;
mod requests;
mod snapshot;
mod source;
mod table;
pub mod text;
mod whole_rows;

pub use at_startup::import_at_startup;
pub use live::SourceServer;
pub use requests::ImportFilter;
pub use snapshot::SnapshotSource;

use crate::args::{Import, OnConflict};
use dcache_app::CommandFuture;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::GatewayClient;
use dcache_app::output::{TransferProgress, show_bytes};
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use dcache_client::Value;
use deadlines::Deadlines;
use encoded::{EncodedPipeline, Replies};
use expiry::ExpiryRules;
use ledger::Ledger;
use report::ImportReport;
use requests::{ImportBatch, ImportRequest, Purpose, StoredValue};
pub use source::ImportSource;
use source::{ImportProgress, ProgressFile};
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

/// Number of consecutive errors after which the import aborts, because the remaining keys would probably fail too.
const ERRORS_MAX: u32 = 1000;

/// Time limit for retrying while the cluster is unreachable.
const GONE_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the columns and fields of the import report.
pub fn describe(app: &App) -> Result<Exit> {
    let fields = [
        "imported (by type)",
        "libraries",
        "expired",
        "kept",
        "leftOut",
        "skipped and partly (by reason)",
        "bytes",
        "commands",
        "checksum",
    ];
    app.out.describe(report::COLUMNS, "ImportReport", &fields)?;
    Ok(Exit::Ok)
}

/// Runs `dcache import`.
pub fn import<'a>(app: &'a App, args: &'a Import) -> CommandFuture<'a> {
    Box::pin(run_import(app, args))
}

async fn run_import(app: &App, args: &Import) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }
    if let Some(server) = live::SourceServer::named(args)? {
        return live::import(app, args, server).await;
    }
    if let Some(flag) = args.server_flag() {
        let error = CliError::usage(format!("{flag} requires a server, but {} is a file", args.file.display()));
        return Err(error.hint("to follow a server: dcache import redis://HOST:PORT --live"));
    }

    let source = ImportSource::open(&args.file, args.format)?;
    if !args.dry_run {
        app.confirm_if_protected(&format!("Import {}? {}", source.name, args.on_conflict.consequence()))?;
    }
    if !source.parts().is_empty() {
        let names: Vec<String> = source.parts().iter().map(|part| show_bytes(part.as_os_str().as_bytes())).collect();
        app.out.status(&format!("replaying the append-only file: {}", names.join(", ")));
    }

    let wanted = ImportFilter {
        databases: args.database.clone(),
        pattern: args.pattern.as_ref().map(|pattern| pattern.as_bytes().to_vec()),
        replaces: args.on_conflict == OnConflict::Replace,
        ..ImportFilter::default()
    };
    run(app, source, wanted, (args.dry_run, args.from_start), ["imported", "would import"]).await
}

/// Imports `source` into the cluster and prints a report.
///
/// `modes` holds the `--dry-run` and `--from-start` flags. `args` holds the verb of the summary line for a real run and
/// for a dry run, such as "imported" and "would import".
pub fn run<'a>(
    app: &'a App,
    source: ImportSource,
    wanted: ImportFilter,
    modes: (bool, bool),
    args: [&'a str; 2],
) -> CommandFuture<'a> {
    Box::pin(load(app, source, wanted, modes, args))
}

async fn load(
    app: &App,
    source: ImportSource,
    wanted: ImportFilter,
    (is_dry, from_start): (bool, bool),
    args: [&str; 2],
) -> Result<Exit> {
    let done = args[usize::from(is_dry)];
    let endpoints = if is_dry { Vec::new() } else { app.target()?.endpoints };
    let kept = ProgressFile::of(&source, &format!("{wanted:?} {endpoints:?}"))?;
    let begun = if is_dry || from_start { None } else { kept.load() };
    if let Some(begun) = begun.as_ref().filter(|begun| begun.at > 0) {
        app.out.status(&format!("resuming the interrupted run at byte {} (use --from-start to start over)", begun.at));
    }

    let gateway = if is_dry { None } else { Some(GatewayClient::open(app, None).await?) };
    let mut importer = Importer::new(app, source, wanted, gateway);
    importer.kept = kept;
    importer.progress = begun.unwrap_or_default();
    importer.stored = std::mem::take(&mut importer.progress.stored);

    let mut signals = CliSignals::listen()?;
    let ended = tokio::select! {
        ended = importer.finish() => ended,
        signal = signals.next() => {
            importer.shown.finish();
            return importer.interrupted(signal);
        }
    };
    importer.shown.finish();

    let report = &importer.report;
    match ended {
        Ok(()) => {
            importer.kept.forget();
            report.print(&app.out, done)?;
            if report.has_skipped_commands {
                app.out.status(report::REWRITE_HINT);
            }
            Ok(if report.is_whole() { Exit::Ok } else { Exit::Partial })
        }
        Err(error) => {
            // Skip the report if the file could not be read at all.
            if report.bytes > 0 {
                report.print(&app.out, done)?;
            }
            Err(error)
        }
    }
}

struct Importer<'a> {
    app: &'a App,
    source: ImportSource,
    wanted: ImportFilter,
    kept: ProgressFile,
    /// The connection to the cluster. `None` for a dry run.
    gateway: Option<GatewayClient>,
    /// The last checkpoint, with the report up to that point.
    progress: ImportProgress,
    /// The report up to the most recent reply.
    report: ImportReport,
    shown: TransferProgress,
    errors: u32,
    saved: Instant,
    rules: ExpiryRules,
    stored: Ledger,
    /// The database that the most recent `SELECT` chose.
    selected: u16,
    /// The state that the replication stream after the file builds on. `None` unless the source is a server.
    stream_start: Option<StreamStart>,
}

/// The facts from an RDB file that are needed to apply the replication stream after it.
#[derive(Default)]
struct StreamStart {
    /// The database that is selected when the stream starts.
    database: u64,
    deadlines: Deadlines,
}

impl<'a> Importer<'a> {
    /// Creates an importer that starts from the beginning and saves no checkpoints.
    fn new(app: &'a App, source: ImportSource, wanted: ImportFilter, gateway: Option<GatewayClient>) -> Importer<'a> {
        Importer {
            app,
            shown: TransferProgress::start(&app.out, source.bytes),
            source,
            wanted,
            kept: ProgressFile::none(),
            gateway,
            progress: ImportProgress::default(),
            report: ImportReport::default(),
            errors: 0,
            saved: Instant::now(),
            rules: ExpiryRules::default(),
            stored: Ledger::default(),
            selected: 0,
            stream_start: None,
        }
    }

    fn save(&self) -> Result<()> {
        let mut progress = self.progress.clone();
        progress.stored = self.stored.for_checkpoint();
        self.kept.save(&progress)
    }

    fn interrupted(&self, signal: Exit) -> Result<Exit> {
        if self.gateway.is_some() && self.source.can_resume() {
            self.save()?;
            self.app.out.status(&format!("stopped at byte {}; run the same command again to resume", self.progress.at));
        } else if let Some((_, key)) = &self.progress.begun {
            self.app
                .out
                .status(&format!("{} is incomplete: only the first part of its value was written", show_bytes(key)));
        }
        Ok(signal)
    }

    /// Runs the import to completion, resuming from the last checkpoint if the cluster is temporarily unreachable.
    async fn finish(&mut self) -> Result<()> {
        let mut gone_since: Option<Instant> = None;
        loop {
            let before = self.progress.at;
            let error = match self.once().await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };

            if self.progress.at > before {
                gone_since = None;
            }
            let since = gone_since.unwrap_or_else(Instant::now);
            let is_gone = matches!(error.exit, Exit::Unreachable | Exit::Timeout);
            if !is_gone || !self.source.can_resume() || since.elapsed() > GONE_MAX {
                if error.exit == Exit::Partial {
                    // The rest of a corrupt file cannot be read, so there is nothing to resume.
                    self.kept.forget();
                } else if self.gateway.is_some() && self.progress.at > 0 && self.source.can_resume() {
                    self.save()?;
                }
                return Err(error);
            }

            if gone_since.is_none() {
                self.app.out.status(&format!("{}; retrying for {} s", error.message, GONE_MAX.as_secs()));
            }
            gone_since = Some(since);
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Ok(gateway) = GatewayClient::open(self.app, None).await {
                self.gateway = Some(gateway);
            }
        }
    }

    /// Makes one attempt to import everything after the last checkpoint.
    async fn once(&mut self) -> Result<()> {
        let wanted = ImportFilter { begun: self.progress.begun.clone(), ..self.wanted.clone() };
        self.report = self.progress.report.clone();
        if let Some(gateway) = &mut self.gateway {
            self.rules = ExpiryRules::of(gateway).await?;
        }

        let mut batches = self.source.read(wanted, self.progress.bookmark(), self.rules.now_ms());
        let mut large = LargeImport { begun: self.progress.begun.clone(), ..LargeImport::default() };
        while let Some(batch) = batches.recv().await {
            let ImportBatch { requests, whole_keys, report, bookmark, deadlines, stream_database, .. } = batch?;
            if let Some(start) = &mut self.stream_start {
                start.database = stream_database.unwrap_or(start.database);
                for (id, scope, at_ms) in deadlines {
                    start.deadlines.set(id, scope, at_ms);
                }
            }

            self.report.add(report);
            self.send(requests, &mut large).await?;
            self.send_whole(whole_keys).await?;
            self.shown.show(self.report.bytes, self.report.keys(), self.report.skipped_keys());

            if let Some(bookmark) = bookmark {
                self.progress = ImportProgress::new(bookmark, self.report.clone());
            }
            let is_begun = self.progress.begun != large.begun;
            self.progress.begun.clone_from(&large.begun);
            if self.gateway.is_some() && (is_begun || self.saved.elapsed() >= SAVE_INTERVAL) {
                self.save()?;
                self.saved = Instant::now();
            }
        }

        match &mut self.gateway {
            Some(gateway) if self.source.startup.is_none() => {
                self.stored.verify(self.app, gateway, &self.rules, &mut self.report).await
            }
            _ => Ok(()),
        }
    }

    /// Sends the keys that a node's first import has not decoded.
    async fn send_whole(&mut self, mut pipeline: EncodedPipeline) -> Result<()> {
        let Some(gateway) = self.gateway.as_mut().filter(|_| !pipeline.is_empty()) else { return Ok(()) };

        // The other requests rely on the database that they selected.
        pipeline.select(self.selected);
        let mut replies = Replies::default();
        gateway.connection().pipeline_encoded(pipeline.bytes(), pipeline.len(), |reply| replies.add(reply)).await?;

        for kind in pipeline.stored(&replies) {
            self.report.imported(kind.name());
        }
        pipeline.for_each_failure(replies, |args, error| {
            let why = error.map(|error| error.message).unwrap_or_default();
            self.report.skipped(&why, args.get(1).unwrap_or_default());
        });
        Ok(())
    }

    async fn send(&mut self, mut requests: Vec<ImportRequest>, large: &mut LargeImport) -> Result<()> {
        let Some(gateway) = &mut self.gateway else {
            for request in &requests {
                match request.purpose {
                    Purpose::Whole(value) | Purpose::Last(value, _) => self.report.imported(value.kind.name()),
                    Purpose::Library => self.report.libraries += 1,
                    Purpose::Select(_) | Purpose::CheckExists(_) | Purpose::First | Purpose::Next => {}
                }
            }
            return Ok(());
        };

        // The request that decides whether a large value is written always ends its batch, so its reply is already
        // known.
        let is_part = |purpose| matches!(purpose, Purpose::First | Purpose::Next | Purpose::Last(..));
        requests.retain(|request| !large.is_refused || !is_part(request.purpose));
        let (args, purposes): (Vec<_>, Vec<_>) =
            requests.into_iter().map(|request| (request.args, request.purpose)).unzip();
        let now_ms = self.rules.now_ms();
        let replies = gateway.pipeline(&args).await?;

        let mut broken = Vec::new();
        for ((args, purpose), reply) in args.iter().zip(purposes).zip(replies) {
            let key = args.get(1).map_or(&[][..], Vec::as_slice);
            let error = match &reply {
                Value::Error(text) if text.starts_with("BUSYKEY") => {
                    self.report.kept += 1;
                    if purpose == Purpose::First {
                        *large = LargeImport::refused();
                    }
                    continue;
                }
                // Existing libraries are kept unless the import replaces them.
                Value::Error(text) if purpose == Purpose::Library && text.contains("already exists") => continue,
                Value::Error(text) => CliError::from_reply(text),
                _ => {
                    self.errors = 0;
                    let mut imported = |StoredValue { kind, expires_at_ms }| {
                        self.report.imported(kind.name());
                        self.stored.record(self.selected, key, kind, expires_at_ms, now_ms);
                    };
                    match (purpose, reply.as_integer()) {
                        (Purpose::Last(value, length), Some(there)) if there >= length as i64 => {
                            imported(value);
                            large.begun = None;
                        }
                        (Purpose::Last(..), _) => {
                            large.begun = None;
                            broken.push(vec![b"UNLINK".to_vec(), key.to_vec()]);
                            let why = large.error.take().unwrap_or_else(|| "evicted while it was written".into());
                            self.report.skipped(&why, key);
                        }
                        (Purpose::Whole(value), _) => imported(value),
                        (Purpose::Library, _) => self.report.libraries += 1,
                        (Purpose::CheckExists(_), Some(1..)) => {
                            self.report.kept += 1;
                            *large = LargeImport::refused();
                        }
                        (Purpose::CheckExists(database), _) => {
                            *large = LargeImport { begun: Some((database, key.to_vec())), ..LargeImport::default() };
                        }
                        (Purpose::First, _) => {
                            large.is_refused = false;
                            large.error = None;
                        }
                        (Purpose::Select(database), _) => self.selected = database,
                        (Purpose::Next, _) => {}
                    }
                    continue;
                }
            };

            if matches!(error.exit, Exit::Unreachable | Exit::Timeout) || matches!(purpose, Purpose::Select(_)) {
                return Err(error);
            }
            self.errors += 1;
            if self.errors >= ERRORS_MAX {
                return Err(error.hint(
                    "aborted after too many consecutive errors; fix the cause and run the same command \
                         again to resume",
                ));
            }

            match purpose {
                Purpose::Next => large.error = Some(error.message),
                Purpose::Library => self.report.skipped(&error.message, b"a function library"),
                _ => {
                    if matches!(purpose, Purpose::CheckExists(_) | Purpose::First) {
                        *large = LargeImport::refused();
                    }
                    self.report.skipped(&error.message, key);
                }
            }
        }

        if !broken.is_empty() {
            gateway.pipeline(&broken).await?;
        }
        Ok(())
    }
}

/// The state of a large value that is being imported in parts.
#[derive(Default)]
struct LargeImport {
    /// Whether to skip the remaining parts, because the existing key is kept or the first part was rejected.
    is_refused: bool,
    /// The error of a later part that was rejected.
    error: Option<String>,
    /// The source database and key of a value that may be only partly written. Set only if existing keys are kept, so
    /// that a resumed import replaces this one.
    begun: Option<(u64, Vec<u8>)>,
}

impl LargeImport {
    fn refused() -> LargeImport {
        LargeImport { is_refused: true, ..LargeImport::default() }
    }
}
