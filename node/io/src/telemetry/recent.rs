//! An in-memory buffer of recent log lines, served by the control API.
//!
//! The buffer uses the same filter as the log on stderr.

use dcache_protocol::log::{LINES_MAX, LogLevel, LogLine, LogQuery};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// Maximum size of a buffered message or field. The log on stderr has the full text.
const TEXT_BYTES_MAX: usize = 1024;

const FIELDS_MAX: usize = 16;

static RECENT: Mutex<VecDeque<LogLine>> = Mutex::new(VecDeque::new());

/// A tracing layer that copies log events into the buffer.
pub struct Recent;

impl<S: Subscriber> Layer<S> for Recent {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = LogLine {
            at_unix_ms: unix_ms(),
            level: level_of(*event.metadata().level()),
            target: event.metadata().target().into(),
            ..LogLine::default()
        };
        event.record(&mut Texts(&mut line));
        let mut recent = RECENT.lock();
        line.number = recent.back().map_or(1, |last| last.number + 1);
        if recent.len() == LINES_MAX {
            recent.pop_front();
        }
        recent.push_back(line);
    }
}

struct Texts<'a>(&'a mut LogLine);

impl Texts<'_> {
    fn keep(&mut self, field: &Field, mut text: String) {
        if text.len() > TEXT_BYTES_MAX {
            let end = (0..=TEXT_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end));
            text.truncate(end.unwrap_or(0));
        }
        match field.name() {
            "message" => self.0.message = text,
            name if self.0.fields.len() < FIELDS_MAX => _ = self.0.fields.insert(name.into(), text),
            _ => {}
        }
    }
}

impl Visit for Texts<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.keep(field, value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.keep(field, format!("{value:?}"));
    }
}

/// Returns the most recent lines that match `query`, oldest first.
pub fn lines(query: &LogQuery) -> Vec<LogLine> {
    let since = query.age_ms.map_or(0, |age| unix_ms().saturating_sub(age));
    let recent = RECENT.lock();
    let fitting = recent.iter().rev().filter(|line| line.at_unix_ms >= since && line.level <= query.level);
    let mut lines: Vec<LogLine> = fitting.take(query.limit.min(LINES_MAX)).cloned().collect();
    lines.reverse();
    lines
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

fn level_of(level: Level) -> LogLevel {
    match level {
        Level::ERROR => LogLevel::Error,
        Level::WARN => LogLevel::Warn,
        Level::INFO => LogLevel::Info,
        Level::DEBUG => LogLevel::Debug,
        Level::TRACE => LogLevel::Trace,
    }
}
