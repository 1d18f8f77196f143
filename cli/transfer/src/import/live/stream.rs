//! The consumer of the replication link: imports the source's RDB file, and then yields its commands in batches.

use super::Live;
use super::link::SourceLink;
use super::spool::{self, Spool, SpoolReader};
use crate::import::commands::{CommandReader, SourceWrite};
use crate::import::source::ImportSource;
use crate::import::text::FileFormat;
use crate::import::{Importer, StreamStart};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{LiveLine, TransferProgress, clean};
use std::path::Path;
use tokio::sync::oneshot::error::TryRecvError;

/// Maximum number of bytes read from the spool at once.
const READ_BYTES: u64 = 4 << 20;

/// The source's replication stream. All offsets are the source's own.
pub struct Stream {
    link: SourceLink,
    commands: SpoolReader,
    reader: CommandReader,
    /// The offset that had been received when the RDB file was imported. Commands before it are applied late.
    pub backlog_end: u64,
    spool: Spool,
}

impl Stream {
    /// Returns the offset up to which commands have been taken from the stream.
    pub fn position(&self) -> u64 {
        self.reader.offset
    }

    /// Returns the offset up to which the stream has been received.
    pub fn received(&self) -> u64 {
        let received = self.link.received.borrow();
        received.begin + received.commands
    }

    /// Returns the number of received bytes that wait to be replayed, or 0 if they are only the start of a command.
    pub fn behind(&self) -> u64 {
        match self.received() - self.position() {
            bytes if self.reader.is_starved && bytes == self.reader.rest.len() as u64 => 0,
            bytes => bytes,
        }
    }

    /// Reports to the source that all commands up to the current position have been applied.
    pub fn acknowledge(&self) {
        self.link.applied.send_if_modified(|applied| std::mem::replace(applied, self.position()) != self.position());
    }

    /// Returns the next batch of received commands before the offset `until`. The batch may be empty.
    pub fn next(&mut self, until: u64) -> Result<Vec<SourceWrite>> {
        if self.reader.is_starved || self.reader.rest.is_empty() {
            let unread = self.received() - self.position() - self.reader.rest.len() as u64;
            self.commands.read(unread.min(READ_BYTES), &mut self.reader.rest)?;
        }
        self.reader.next(until).map_err(|why| CliError::failed("cannot parse the source's replication stream").why(why))
    }

    /// Waits until the link has received more data. Fails if the link has stopped.
    pub async fn wait(&mut self) -> Result<()> {
        match self.link.received.changed().await {
            Ok(()) => Ok(()),
            Err(_) => Err((&mut self.link.ended).await.unwrap_or_else(|_| link_vanished())),
        }
    }

    /// Fails if the link has stopped.
    pub fn expect_link(&mut self) -> Result<()> {
        match self.link.ended.try_recv() {
            Ok(error) => Err(error),
            Err(TryRecvError::Empty) => Ok(()),
            Err(TryRecvError::Closed) => Err(link_vanished()),
        }
    }
}

fn link_vanished() -> CliError {
    CliError::new(Exit::Bug, "the replication thread exited unexpectedly")
}

impl Live<'_> {
    /// Connects as a replica and imports the source's RDB file. Returns `false` if the source refuses replicas.
    pub(super) async fn load_file(&mut self, spool_dir: Option<&Path>) -> Result<bool> {
        let spool = Spool::new(spool_dir)?;
        let link = SourceLink::start(self.source.server.clone(), &spool, self.app.global.timeout);
        let mut stream =
            Stream { link, commands: spool.reader(), reader: CommandReader::default(), backlog_end: 0, spool };
        if let Err(error) = self.receive_file(&mut stream).await {
            if !stream.link.received.borrow().is_refused {
                return Err(error);
            }
            let why = clean(error.why.as_deref().unwrap_or_default());
            self.app.out.status(&format!("{} ({why}); copying its keys with SCAN and DUMP instead", error.message));
            return Ok(false);
        }

        let file = stream.spool.file();
        let source = ImportSource::open(&file, Some(FileFormat::Rdb))?;
        let gateway = self.cluster.take().await?;
        let mut importer = Importer::new(self.app, source, self.wanted.clone(), Some(gateway));
        importer.stream_start = Some(StreamStart::default());
        let ended = importer.finish().await;
        importer.shown.finish();
        self.report = importer.report;
        ended?;

        // Free the file's disk space for the commands.
        std::fs::remove_file(&file).map_err(|error| spool::unwritable(&file, &error))?;

        let StreamStart { database, deadlines } = importer.stream_start.unwrap_or_default();
        stream.reader.database = database;
        stream.reader.offset = stream.link.received.borrow().begin;
        stream.backlog_end = stream.received();
        self.stream = Some(stream);
        self.deadlines = deadlines;
        self.line = LiveLine::start(&self.app.out);

        if let Some(slots) = &mut self.slots {
            slots.finish_loading(&mut self.source).await?;
        }
        Ok(true)
    }

    async fn receive_file(&mut self, stream: &mut Stream) -> Result<()> {
        self.line.show(format!("waiting for {} to save its keys", self.source.server.name));
        let mut shown: Option<TransferProgress> = None;
        loop {
            let received = *stream.link.received.borrow_and_update();
            if received.file > 0 {
                self.line.finish();
                let shown = shown.get_or_insert_with(|| TransferProgress::start(&self.app.out, received.file_bytes));
                shown.show_bytes(received.file);
            }

            if received.is_file_whole {
                if let Some(shown) = shown {
                    shown.finish();
                }
                return Ok(());
            }
            stream.wait().await?;
        }
    }
}
