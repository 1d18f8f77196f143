//! Logs: tracing to stderr, text on a terminal and JSON lines elsewhere. Filter: `DCACHE_LOG`, for example `info` or
//! `dcache_node=debug`. Metrics are in `http/metrics.rs`.
//!
//! A thread of its own writes them. Whoever logs never waits for the reader of the log, and nothing happens to the node when a line
//! cannot be written: the disk is full, the reader has gone or reads no more. Such lines are lost.

pub mod audit;
mod directive;
pub mod filter;
pub mod options;
pub mod recent;

use options::LogFormat;
use parking_lot::Mutex;
use std::io::IsTerminal;
use std::sync::atomic::AtomicU64;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, reload};

/// Lines that wait to be written; more are dropped.
const LINES_MAX: usize = 10_000;

/// The thread that writes, until it is told to finish.
static WRITER: Mutex<Option<WorkerGuard>> = Mutex::new(None);

/// Installs the process's log. Only the first call does anything.
pub fn start(format: LogFormat) {
    let terminal = std::io::stderr().is_terminal();
    let json = match format {
        LogFormat::Auto => !terminal,
        LogFormat::Text => false,
        LogFormat::Json => true,
    };
    let colour = terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let (lines, writer) =
        NonBlockingBuilder::default().thread_name("log").buffered_lines_limit(LINES_MAX).finish(std::io::stderr());
    let output = tracing_subscriber::fmt::layer()
        .with_writer(lines)
        .with_ansi(colour)
        // It would tell of a line that failed on stderr too, and panic when that fails.
        .log_internal_errors(false);
    let output = if json { output.json().flatten_event(true).boxed() } else { output.with_target(false).boxed() };
    let (filter, handle) = reload::Layer::new(filter::default());
    let installed = tracing_subscriber::registry().with(output).with(filter).with(recent::Recent).try_init();
    // A second node in one process (tests) finds the log installed already.
    if installed.is_ok() {
        *WRITER.lock() = Some(writer);
        crate::sys::threads::before_exit(finish);
        filter::installed(Box::new(move |filter| handle.reload(filter).is_ok()));
    }
}

/// Before the process ends: writes what waits, as far as that goes within a second. What is logged later is lost.
pub fn finish() {
    drop(WRITER.lock().take());
}

/// Counts of spans that were exported to the OpenTelemetry collector or dropped.
#[derive(Debug, Default)]
pub struct SpanCounts {
    pub sent: AtomicU64,
    pub dropped: AtomicU64,
}
