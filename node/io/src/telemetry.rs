//! Logging to stderr or a file: text on a terminal and JSON lines otherwise.
//!
//! `DCACHE_LOG` sets the filter, for example `info` or `dcache_node=debug`. Metrics are in `http/metrics.rs` of
//! `dcache-server`.
//!
//! A dedicated thread writes the log, so logging never blocks the caller. If a line cannot be written, because the disk
//! is full or the reader has exited or stalled, the line is dropped and the node is unaffected.

pub mod audit;
mod directive;
pub mod filter;
mod one_line;
pub mod options;
pub mod recent;

use one_line::{JsonLine, OneLine};
use options::LogFormat;
use parking_lot::Mutex;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, reload};

/// Maximum number of lines queued for the writer thread. Further lines are dropped.
const LINES_MAX: usize = 10_000;

/// The guard of the writer thread. Dropping it flushes the log and stops the thread.
static WRITER: Mutex<Option<WorkerGuard>> = Mutex::new(None);

/// A log file that is opened for each line, so that it can be rotated without a signal.
pub struct LogFile(PathBuf);

impl LogFile {
    /// Creates the file if necessary, and checks that it can be written.
    pub fn open(path: PathBuf) -> io::Result<LogFile> {
        let mut file = LogFile(path);
        file.write(&[]).map(|_| file)
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        std::fs::File::options().append(true).create(true).open(&self.0)?.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Installs the global log subscriber. Only the first call has an effect. `level` applies unless `DCACHE_LOG` is set.
pub fn start(format: LogFormat, file: Option<LogFile>, level: Option<&str>) {
    let terminal = file.is_none() && std::io::stderr().is_terminal();
    let json = match format {
        LogFormat::Auto => !terminal,
        LogFormat::Text => false,
        LogFormat::Json => true,
    };
    let colour = terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let sink: Box<dyn Write + Send> = file.map_or_else(|| Box::new(io::stderr()) as _, |file| Box::new(file) as _);
    let (lines, writer) = NonBlockingBuilder::default().thread_name("log").buffered_lines_limit(LINES_MAX).finish(sink);
    let output = tracing_subscriber::fmt::layer()
        .with_ansi(colour)
        // Otherwise a failed write is reported on stderr, which panics if stderr is also failing.
        .log_internal_errors(false);
    let output = if json {
        output.with_writer(move || JsonLine(lines.clone())).json().flatten_event(true).boxed()
    } else {
        let lines = OneLine { inner: lines, allowed: if colour { &['\x1b'] } else { &[] } };
        output.with_writer(move || lines.clone()).with_target(false).boxed()
    };
    let (filter, handle) = reload::Layer::new(filter::default());
    let installed = tracing_subscriber::registry().with(output).with(filter).with(recent::Recent).try_init();
    // Installation fails if the process already runs another node, as in tests.
    if installed.is_ok() {
        *WRITER.lock() = Some(writer);
        crate::sys::threads::before_exit(finish);
        filter::installed(Box::new(move |filter| handle.reload(filter).is_ok()), level);
    }
}

/// Flushes the log before the process exits, waiting about one second at most. Later messages are lost.
pub fn finish() {
    drop(WRITER.lock().take());
}

/// Counts of spans that were exported to the OpenTelemetry collector or dropped.
#[derive(Debug, Default)]
pub struct SpanCounts {
    /// Number of spans exported.
    pub sent: AtomicU64,
    /// Number of spans dropped.
    pub dropped: AtomicU64,
}
