//! `dcache import redis://HOST:PORT`: imports the keys of a running server, and the writes that it receives meanwhile.
//!
//! ```text
//! source ─► link: thread that acts as a replica ─► spool: the RDB file, then the commands, on disk
//!               │ RDB file: imported like any other file
//!               └ commands ─► this module: send in order, check replies, count
//! ```
//!
//! Commands such as `INCR` and `RPUSH` are not idempotent, so each must be applied exactly once. If a reply is lost, or
//! a command fails because its keys are on different nodes, `uncertain.rs` reads the affected keys from the source
//! again.

mod address;
mod commands;
mod link;
mod spool;
mod switch;
mod uncertain;

use super::report::ImportReport;
use super::requests::ImportFilter;
use super::source::{ImportProgress, ImportSource, ProgressFile};
use super::{App, GONE_MAX, ImportRun, POLL_INTERVAL};
use crate::args::{Import, OnConflict};
pub use address::SourceServer;
use commands::{BATCH_BYTES, CommandReader, CommandTranslator, SourceWrite};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::GatewayClient;
use dcache_app::output::{LiveLine, TransferProgress, show_bytes};
use dcache_app::signals::CliSignals;
use dcache_client::Value;
use dcache_protocol::size::format_size;
use link::{Received, SourceLink};
use spool::Spool;
use std::time::{Duration, Instant};

/// Interval between updates of the replication lag shown on a terminal.
const SHOW_INTERVAL: Duration = Duration::from_millis(200);

pub async fn import(app: &App, args: &Import, server: SourceServer) -> Result<Exit> {
    if let Some(time) = args.switch {
        return switch::switch(app, &server, time).await;
    }
    if args.pattern.is_some() || args.on_conflict == OnConflict::Keep || args.dry_run || args.format.is_some() {
        let message =
            "--match, --on-conflict keep, --dry-run and --format apply only to files, not to a running server";
        return Err(CliError::usage(message)
            .hint("import a dump instead: redis-cli --rdb dump.rdb, then dcache import dump.rdb"));
    }
    let mut signals = CliSignals::listen()?;
    let wanted = ImportFilter { databases: args.database.clone(), replaces: true, ..ImportFilter::default() };
    // Connect to the cluster first, so that the source does not start a full sync in vain.
    let gateway = GatewayClient::open(app, None).await?;
    let spool = Spool::new(args.spool.as_deref())?;
    let link = SourceLink::start(server.clone(), &spool, app.global.timeout);
    let mut live = Live {
        app,
        server,
        wanted,
        gateway: Some(gateway),
        selected: None,
        reader: CommandReader::default(),
        commands: spool.reader(),
        read: 0,
        link,
        report: ImportReport::default(),
        applied: 0,
        line: LiveLine::start(&app.out),
    };
    let ended = tokio::select! {
        ended = live.run(&spool, args.live) => ended.map(|()| Exit::Ok),
        signal = signals.next() => Ok(signal),
    };
    live.line.finish();
    if live.report.bytes > 0 {
        live.report.print(&app.out, "imported")?;
    }
    ended.map(|exit| if exit == Exit::Ok && !live.report.is_whole() { Exit::Partial } else { exit })
}

struct Live<'a> {
    app: &'a App,
    server: SourceServer,
    wanted: ImportFilter,
    /// The connection to the cluster. `None` if it was lost and must be reopened.
    gateway: Option<GatewayClient>,
    /// The database currently selected on `gateway`, if known.
    selected: Option<u16>,
    reader: CommandReader,
    commands: spool::SpoolReader,
    /// Bytes of the command stream read from the spool.
    read: u64,
    link: SourceLink,
    report: ImportReport,
    /// Bytes of the command stream applied to the cluster.
    applied: u64,
    line: LiveLine,
}

impl Live<'_> {
    async fn run(&mut self, spool: &Spool, is_live: bool) -> Result<()> {
        self.take_file(spool).await?;
        let name = self.server.name.clone();
        let until = if is_live { None } else { Some(self.link.received.borrow().commands) };
        if is_live {
            let keys = self.report.keys();
            self.app.out.status(&format!("imported {keys} keys from {name}; replicating its writes until Ctrl-C"));
            self.app.out.next(&format!("to switch clients over: dcache import redis://{name} --switch"));
        }
        let mut shown = Instant::now();
        while until.is_none_or(|until| self.applied < until) {
            let batch = self.next(u64::MAX).await?;
            if let Err(uncertain) = self.send(&batch).await? {
                uncertain::settle(self, uncertain).await?;
            }
            self.acknowledge(self.read - self.reader.rest.len() as u64);
            if shown.elapsed() >= SHOW_INTERVAL {
                shown = Instant::now();
                let behind = self.link.received.borrow().commands - self.applied;
                self.line.show(format!("behind by {}, {} commands applied", format_size(behind), self.report.commands));
            }
        }
        Ok(())
    }

    /// Records that the first `applied` bytes of the command stream have been applied to the cluster.
    fn acknowledge(&mut self, applied: u64) {
        self.applied = applied;
        self.link.applied.send_replace(applied);
    }

    /// Waits for the source's RDB file and imports it.
    async fn take_file(&mut self, spool: &Spool) -> Result<()> {
        let name = self.server.name.clone();
        self.line.show(format!("waiting for {name} to save its keys"));
        let mut shown: Option<TransferProgress> = None;
        loop {
            let received = *self.link.received.borrow_and_update();
            if received.file > 0 {
                self.line.finish();
                let shown = shown.get_or_insert_with(|| TransferProgress::start(&self.app.out, received.file_bytes));
                shown.show_bytes(received.file);
            }
            if received.is_file_whole {
                break;
            }
            self.next_received().await?;
        }
        shown.into_iter().for_each(|shown| shown.finish());
        let source = ImportSource::open(&spool.file(), None)?;
        let mut run = ImportRun {
            app: self.app,
            wanted: self.wanted.clone(),
            kept: ProgressFile::none(),
            gateway: self.gateway.take(),
            progress: ImportProgress::default(),
            report: ImportReport::default(),
            shown: TransferProgress::start(&self.app.out, source.bytes),
            errors: 0,
            saved: Instant::now(),
            source,
        };
        let ended = run.finish().await;
        run.shown.finish();
        (self.report, self.gateway) = (run.report, run.gateway);
        ended?;
        // Free the file's disk space for the commands.
        std::fs::remove_file(spool.file()).map_err(|error| spool::unwritable(&spool.file(), &error))?;
        self.line = LiveLine::start(&self.app.out);
        Ok(())
    }

    /// Waits until the link receives more data. Fails if the link has stopped.
    async fn next_received(&mut self) -> Result<Received> {
        tokio::select! {
            biased;
            changed = self.link.received.changed() => {
                if changed.is_ok() {
                    return Ok(*self.link.received.borrow_and_update());
                }
            }
            ended = &mut self.link.ended => {
                return Err(ended.unwrap_or_else(|_| CliError::new(Exit::Bug, "the replication thread exited unexpectedly")));
            }
        }
        // The link has stopped, and is about to send the reason.
        Err((&mut self.link.ended)
            .await
            .unwrap_or_else(|_| CliError::new(Exit::Bug, "the replication thread exited unexpectedly")))
    }

    /// Returns the next batch of commands up to stream offset `until`, waiting for more data if necessary.
    async fn next(&mut self, until: u64) -> Result<Vec<SourceWrite>> {
        loop {
            let done = self.read - self.reader.rest.len() as u64;
            let (batch, length) = self.reader.next(until - done)?;
            if length > 0 {
                return Ok(batch);
            }
            let there = self.link.received.borrow_and_update().commands;
            if there == self.read {
                self.next_received().await?;
                continue;
            }
            let now = (there - self.read).min(BATCH_BYTES);
            self.commands.read(now, &mut self.reader.rest)?;
            self.read += now;
        }
    }

    /// Sends `commands` to the cluster. The inner `Err` holds those whose outcome is unknown or that span nodes.
    async fn send(&mut self, commands: &[SourceWrite]) -> Result<std::result::Result<(), Vec<SourceWrite>>> {
        let selected = self.selected;
        let Some(gateway) = &mut self.gateway else { return Ok(Err(commands.to_vec())) };
        let mut requests = CommandTranslator::new(&self.wanted, selected);
        for (index, command) in commands.iter().enumerate() {
            if let Err(why) = requests.add(index, command) {
                self.report.skipped(&why, command.args.get(1).map_or(&[][..], Vec::as_slice));
            }
        }
        let replies = match gateway.pipeline(&requests.args).await {
            Ok(replies) => replies,
            Err(error) if matches!(error.exit, Exit::Unreachable | Exit::Timeout) => {
                self.gateway = None;
                self.app.out.status(&format!("{}; retrying for {} s", error.message, GONE_MAX.as_secs()));
                return Ok(Err(commands.to_vec()));
            }
            Err(error) => return Err(error),
        };
        self.selected = requests.selected();
        let mut uncertain = Vec::new();
        for (reply, of) in replies.iter().zip(&requests.of) {
            let (Value::Error(text), Some(index)) = (reply, of) else {
                self.report.commands += u64::from(of.is_some());
                continue;
            };
            let command = &commands[*index];
            let error = CliError::from_reply(text);
            // The cluster may reject a multi-key command that the source ran. Read the resulting keys from the source
            // instead.
            let is_apart = text.starts_with("CROSSSLOT");
            if is_apart || matches!(error.exit, Exit::Unreachable | Exit::Timeout) {
                uncertain.push(command.clone());
                continue;
            }
            let key = command.args.get(1).map_or(&[][..], Vec::as_slice);
            self.report.skipped(&format!("{}: {}", show_bytes(&command.args[0]), error.message), key);
        }
        Ok(match uncertain.iter().any(SourceWrite::is_flush) {
            // Repeating the flush would also delete later writes, so treat the whole batch as uncertain.
            true => Err(commands.to_vec()),
            false if uncertain.is_empty() => Ok(()),
            false => Err(uncertain),
        })
    }

    /// Returns the connection to the cluster, reconnecting if it was lost.
    async fn gateway(&mut self) -> Result<&mut GatewayClient> {
        let since = Instant::now();
        while self.gateway.is_none() {
            match GatewayClient::open(self.app, None).await {
                Ok(gateway) => (self.gateway, self.selected) = (Some(gateway), None),
                Err(error) if since.elapsed() > GONE_MAX => return Err(error),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        self.gateway
            .as_mut()
            .ok_or_else(|| CliError::new(Exit::Bug, "the gateway connection is missing after reconnecting"))
    }
}
