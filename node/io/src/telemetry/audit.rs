//! The audit log, which records changes, logins and denied requests.
//!
//! Each event is one JSON line. Events never contain secrets, keys or values.
//!
//! ```text
//! any thread ─► bounded queue ─► `audit` thread ─► audit.log, audit.log.1 … audit.log.7
//! ```
//!
//! Recording an event never blocks. If the queue is full or a write fails, the event is counted, and a `gap` line later
//! reports how many were lost. A repeated event, such as a wrong password, is logged once immediately and then
//! summarised with a count after a minute.

use crate::sys::process::unix_ms;
use crate::sys::threads;
use crate::telemetry::options::AuditTo;
use dcache_protocol::Role;
use dcache_protocol::text::escape_json;
use dcache_protocol::time::rfc3339;
use dcache_state::clients::Client;
use serde::Serialize;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// Capacity of the event queue.
const QUEUED_MAX: usize = 4096;

/// Maximum size of one file, and the number of files kept, including the current one.
const FILE_BYTES_MAX: u64 = 64 << 20;
const FILES: u32 = 8;

/// Maximum length of a text field in characters. Longer text is truncated.
const TEXT_MAX: usize = 256;

/// Window in which repeats of an event are counted instead of logged.
const COUNTED_FOR: Duration = Duration::from_secs(60);

/// Maximum number of distinct events whose repeats are being counted. Further events are logged individually.
const COUNTED_MAX: usize = 1000;

/// Time to wait at shutdown for queued events to be written. The writer has a low priority, so on a busy machine it
/// may not run for more than a second.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// One audit event. Fields that are `None` are omitted from the JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct AuditEvent {
    /// The kind of event, such as `user.set` or `login.failed`.
    pub event: String,
    /// Name of the user who made the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The user's role.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The client's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Name of the listener that received the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<&'static str>,
    /// Whether the connection used TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<bool>,
    /// The object that was changed, or the command or route that was denied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The outcome, such as `ok` or `refused`.
    pub result: &'static str,
    /// The reason for the outcome.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Serialize)]
struct AuditLine<'a> {
    at: String,
    node: &'a str,
    #[serde(flatten)]
    event: &'a AuditEvent,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
}

enum AuditMessage {
    Event {
        at_unix_ms: u64,
        event: AuditEvent,
        /// Whether repeats of this event are counted instead of logged individually.
        is_counted: bool,
    },
    /// A flush request, acknowledged once all earlier events have been written.
    End(SyncSender<()>),
}

/// A handle for recording audit events.
#[derive(Debug)]
pub struct Audit {
    queue: Option<SyncSender<AuditMessage>>,
    missing: Arc<AtomicU64>,
}

impl Audit {
    /// Starts the writer thread, unless auditing is off.
    pub fn start(to: AuditTo, dir: &Path, node: &str) -> io::Result<Audit> {
        let missing = Arc::new(AtomicU64::new(0));
        let sink = match to {
            AuditTo::Off => return Ok(Audit { queue: None, missing }),
            AuditTo::Stderr => Sink::Stderr,
            AuditTo::File => Sink::File(AuditFiles::new(dir.join("audit.log"), FILE_BYTES_MAX)),
        };

        let (queue, receiver) = sync_channel(QUEUED_MAX);
        let writer = AuditWriter {
            node: node.into(),
            sink,
            missing: missing.clone(),
            counted: HashMap::new(),
            has_failed: false,
        };
        threads::spawn_beside("audit", move || writer.run(&receiver))?;
        Ok(Audit { queue: Some(queue), missing })
    }

    /// Queues an event to be logged.
    pub fn record(&self, event: AuditEvent) {
        self.queue(event, false);
    }

    /// Queues an event that may occur repeatedly. Repeats within a minute are summarised in one line.
    pub fn record_counted(&self, event: AuditEvent) {
        self.queue(event, true);
    }

    fn queue(&self, event: AuditEvent, is_counted: bool) {
        let Some(queue) = &self.queue else { return };
        if queue.try_send(AuditMessage::Event { at_unix_ms: unix_ms(), event: event.bounded(), is_counted }).is_err() {
            self.missing.fetch_add(1, Relaxed);
        }
    }

    /// Flushes queued events before the process exits, waiting at most [`FINISH_TIMEOUT`].
    pub fn finish(&self) {
        let Some(queue) = &self.queue else { return };
        let (written, is_written) = sync_channel(1);
        if queue.try_send(AuditMessage::End(written)).is_ok() {
            // A stalled disk must not block shutdown.
            let _ = is_written.recv_timeout(FINISH_TIMEOUT);
        }
    }
}

/// Subscribes the audit log to the client events of `core`.
pub fn listen(core: &dcache_core::Node, audit: Arc<Audit>) {
    core.on_audited(move |audited| {
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let event = AuditEvent {
            event: audited.event.into(),
            user: text(audited.user),
            from: audited.client.map(|client| client.remote.to_string()),
            via: audited.client.map(|client| client.listener_kind.name()),
            tls: audited.client.map(Client::is_encrypted),
            target: text(audited.target),
            result: audited.result,
            reason: audited.reason.map(str::to_owned),
            ..AuditEvent::default()
        };
        match audited.result {
            "refused" => audit.record_counted(event),
            _ => audit.record(event),
        }
    });
}

impl AuditEvent {
    /// Creates the event for credentials that were rejected on the listener `via`.
    pub fn failed_login(via: &'static str, from: SocketAddr, is_encrypted: bool) -> AuditEvent {
        AuditEvent {
            event: "login.failed".into(),
            from: Some(from.to_string()),
            via: Some(via),
            tls: Some(is_encrypted),
            result: "refused",
            ..AuditEvent::default()
        }
    }

    /// Truncates the text fields, which come from clients and can have any length.
    fn bounded(mut self) -> AuditEvent {
        for text in [&mut self.user, &mut self.from, &mut self.target, &mut self.reason].into_iter().flatten() {
            if let Some((end, _)) = text.char_indices().nth(TEXT_MAX) {
                text.truncate(end);
                text.push('…');
            }
        }
        self
    }
}

/// The number of repeats of an event since it was last logged.
struct EventCount {
    since: Instant,
    more: u64,
}

struct AuditWriter {
    node: String,
    sink: Sink,
    missing: Arc<AtomicU64>,
    counted: HashMap<AuditEvent, EventCount>,
    /// Whether the last write failed. Only the first of consecutive failures is logged.
    has_failed: bool,
}

impl AuditWriter {
    fn run(mut self, receiver: &Receiver<AuditMessage>) {
        loop {
            match receiver.recv_timeout(Duration::from_secs(1)) {
                Ok(AuditMessage::Event { at_unix_ms, event, is_counted }) => {
                    if !is_counted || self.is_first(&event) {
                        self.write(at_unix_ms, &event, None);
                    }
                }
                Ok(AuditMessage::End(written)) => {
                    self.write_counts(Duration::ZERO);
                    // The caller may have timed out.
                    let _ = written.send(());
                }
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.write_counts(COUNTED_FOR);
        }
    }

    /// Returns `true` if the event has not been logged recently. Otherwise counts it as a repeat.
    fn is_first(&mut self, event: &AuditEvent) -> bool {
        // Ignore the source port, which differs for each connection.
        let event = event.without_port();
        if let Some(count) = self.counted.get_mut(&event) {
            count.more += 1;
            return false;
        }
        if self.counted.len() < COUNTED_MAX {
            self.counted.insert(event, EventCount { since: Instant::now(), more: 0 });
        }
        true
    }

    /// Logs and resets the repeat counts of events that were first logged at least `after` ago.
    fn write_counts(&mut self, after: Duration) {
        if self.counted.values().all(|count| count.since.elapsed() < after) {
            return;
        }
        let counted = std::mem::take(&mut self.counted);
        for (event, count) in counted {
            match count.since.elapsed() >= after {
                true if count.more > 0 => self.write(unix_ms(), &event, Some(count.more)),
                true => {}
                false => _ = self.counted.insert(event, count),
            }
        }
    }

    fn write(&mut self, at_unix_ms: u64, event: &AuditEvent, count: Option<u64>) {
        let missing = self.missing.swap(0, Relaxed);
        if missing > 0 {
            let gap = AuditEvent { event: "gap".into(), result: "missing", ..AuditEvent::default() };
            if !self.write_line(at_unix_ms, &gap, Some(missing)) {
                self.missing.fetch_add(missing + 1, Relaxed);
                return;
            }
        }
        if !self.write_line(at_unix_ms, event, count) {
            self.missing.fetch_add(1, Relaxed);
        }
    }

    fn write_line(&mut self, at_unix_ms: u64, event: &AuditEvent, count: Option<u64>) -> bool {
        let line = AuditLine { at: rfc3339(at_unix_ms), node: &self.node, event, count };
        let written = serde_json::to_vec(&line).map_err(io::Error::from).and_then(|mut line| {
            line.push(b'\n');
            self.sink.write(&escape_json(&line))
        });
        if let Err(error) = &written
            && !self.has_failed
        {
            tracing::warn!("cannot write the audit log: {error}; the number of lost events will be recorded");
        }
        self.has_failed = written.is_err();
        written.is_ok()
    }
}

impl AuditEvent {
    fn without_port(&self) -> AuditEvent {
        let host = |from: &String| from.rsplit_once(':').map_or(from.clone(), |(host, _)| host.to_owned());
        AuditEvent { from: self.from.as_ref().map(host), ..self.clone() }
    }
}

enum Sink {
    Stderr,
    File(AuditFiles),
}

impl Sink {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        match self {
            Sink::Stderr => io::stderr().lock().write_all(line),
            Sink::File(files) => files.write(line),
        }
    }
}

/// The rotating audit files: `audit.log` is the current one, and `audit.log.1` is the most recently rotated.
struct AuditFiles {
    path: PathBuf,
    bytes_max: u64,
    /// The open file and its length.
    open: Option<(File, u64)>,
}

impl AuditFiles {
    fn new(path: PathBuf, bytes_max: u64) -> AuditFiles {
        AuditFiles { path, bytes_max, open: None }
    }

    /// Appends a line, rotating the files first if necessary. A failed write leaves no partial line.
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let (mut file, mut length) = match self.open.take() {
            Some(open) => open,
            None => self.open()?,
        };

        if length > 0 && length + line.len() as u64 > self.bytes_max {
            self.shift()?;
            (file, length) = self.open()?;
        }

        if let Err(error) = file.write_all(line) {
            // Remove the partial line, which would corrupt the next one.
            let _ = file.set_len(length);
            return Err(error);
        }
        self.open = Some((file, length + line.len() as u64));
        Ok(())
    }

    fn open(&self) -> io::Result<(File, u64)> {
        let file = File::options().append(true).create(true).mode(0o600).open(&self.path)?;
        let length = file.metadata()?.len();
        Ok((file, length))
    }

    fn shift(&self) -> io::Result<()> {
        let numbered = |number: u32| match number {
            0 => self.path.clone(),
            _ => PathBuf::from(format!("{}.{number}", self.path.display())),
        };
        for number in (0..FILES - 1).rev() {
            match fs::rename(numbered(number), numbered(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(name: &str) -> AuditEvent {
        AuditEvent {
            event: name.into(),
            user: Some("ana".into()),
            from: Some("10.0.0.1:5".into()),
            result: "ok",
            ..AuditEvent::default()
        }
    }

    fn lines(path: &Path) -> Vec<serde_json::Value> {
        let text = fs::read_to_string(path).expect("a log");
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    #[test]
    fn events_are_logged_and_repeats_counted() {
        let dir = tempfile::tempdir().expect("a folder");
        let audit = Audit::start(AuditTo::File, dir.path(), "n1").expect("started");
        audit.record(event("user.set"));
        for port in 0..5 {
            audit.record_counted(AuditEvent { from: Some(format!("10.0.0.1:{port}")), ..event("login.failed") });
        }
        audit.record(AuditEvent { target: Some("x".repeat(10_000)), ..event("user.set") });
        audit.finish();
        let lines = lines(&dir.path().join("audit.log"));
        let names: Vec<&str> = lines.iter().filter_map(|line| line["event"].as_str()).collect();
        assert_eq!(names, ["user.set", "login.failed", "user.set", "login.failed"]);
        assert_eq!((lines[0]["user"].as_str(), lines[0]["node"].as_str()), (Some("ana"), Some("n1")));
        assert_eq!((lines[3]["count"].as_u64(), lines[3]["from"].as_str()), (Some(4), Some("10.0.0.1")));
        assert!(lines[2]["target"].as_str().is_some_and(|text| text.len() < 1000));
    }

    #[test]
    fn lost_events_are_reported_as_gap() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("audit.log");
        fs::create_dir(&path).expect("a directory blocks the log file");
        let missing = Arc::new(AtomicU64::new(3));
        let sink = Sink::File(AuditFiles::new(path.clone(), FILE_BYTES_MAX));
        let mut writer = AuditWriter {
            node: "n1".into(),
            sink,
            missing: missing.clone(),
            counted: HashMap::new(),
            has_failed: false,
        };
        writer.write(0, &event("a"), None);
        assert_eq!(missing.load(Relaxed), 4);
        fs::remove_dir(&path).expect("removed");
        writer.write(0, &event("b"), None);
        let lines = lines(&path);
        assert_eq!((lines[0]["event"].as_str(), lines[0]["count"].as_u64()), (Some("gap"), Some(4)));
        assert_eq!((lines[1]["event"].as_str(), lines.len()), (Some("b"), 2));
    }

    #[test]
    fn full_files_are_rotated() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("audit.log");
        for number in 0..20 {
            // Reopen the files each time, as after a restart.
            let mut files = AuditFiles::new(path.clone(), 10);
            files.write(format!("first {number:02}\n").as_bytes()).expect("written");
            files.write(format!("after {number:02}\n").as_bytes()).expect("written");
        }
        assert_eq!(fs::read_to_string(&path).expect("there"), "after 19\n");
        assert_eq!(fs::read_dir(dir.path()).expect("a folder").count(), FILES as usize);
    }
}
