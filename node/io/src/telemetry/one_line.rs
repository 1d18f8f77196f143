//! Keeps each event of the log on one line.
//!
//! Messages can contain text from clients, such as the arguments of `redis.log`. Unescaped, a line break would let a
//! client forge log lines.

use dcache_protocol::text::{escape_json, escape_unsafe};
use std::io::{self, Write};

/// A writer that escapes everything unsafe to display in an event, except its final newline. The formatter passes each
/// event in a single write.
#[derive(Clone)]
pub(super) struct OneLine<W> {
    pub inner: W,
    /// Characters that the formatter itself emits.
    pub allowed: &'static [char],
}

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        self.inner.write_all(format!("{}\n", escape_unsafe(&text, self.allowed)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The equivalent of [`OneLine`] for events in JSON.
pub(super) struct JsonLine<W>(pub W);

impl<W: Write> Write for JsonLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.0.write_all(&escape_json(event))?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
