//! The audit log: who changed what, who came in, and what was refused. One JSON line an event, without secrets, keys and values.
//!
//! ```text
//! whoever has something to tell ─► a bounded queue ─► the thread `audit` ─► audit.log, audit.log.1 … audit.log.7
//! ```
//!
//! Nobody waits for the disk: what finds the queue full, or cannot be written, is counted, and the next line says how much is missing. What
//! happens again and again, as a wrong password, has a line at once and then one a minute with its count.

use crate::sys::process::unix_ms;
use crate::sys::threads;
use crate::telemetry::options::AuditTo;
use dcache_core::clients::Client;
use dcache_protocol::Role;
use dcache_protocol::time::rfc3339;
use serde::Serialize;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// Events that wait to be written.
const QUEUED_MAX: usize = 4096;

/// Size of one file, and how many there are.
const FILE_BYTES_MAX: u64 = 64 << 20;
const FILES: u32 = 8;

/// Longest text of a field, in characters.
const TEXT_MAX: usize = 256;

/// The same event again within this time is counted.
const COUNTED_FOR: Duration = Duration::from_secs(60);

/// Different events that are counted at once. Further ones have lines of their own.
const COUNTED_MAX: usize = 1000;

/// How long the end of the process waits for the disk.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// One event. Fields without a value are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct AuditEvent {
    pub event: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// Address of the other end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The door.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub via: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<bool>,
    /// What was changed, or the command or route that was refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    pub result: &'static str,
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
        /// It may come again and again.
        is_counted: bool,
    },
    /// To be answered once everything before it is written.
    End(SyncSender<()>),
}

/// Where events go.
#[derive(Debug)]
pub struct Audit {
    queue: Option<SyncSender<AuditMessage>>,
    missing: Arc<AtomicU64>,
}

impl Audit {
    /// Starts the thread that writes.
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

    pub fn record(&self, event: AuditEvent) {
        self.queue(event, false);
    }

    /// The same of what may happen again and again.
    pub fn record_counted(&self, event: AuditEvent) {
        self.queue(event, true);
    }

    fn queue(&self, event: AuditEvent, is_counted: bool) {
        let Some(queue) = &self.queue else { return };
        if queue.try_send(AuditMessage::Event { at_unix_ms: unix_ms(), event: event.bounded(), is_counted }).is_err() {
            self.missing.fetch_add(1, Relaxed);
        }
    }

    /// Before the process ends: writes what waits, as far as that goes within a second.
    pub fn finish(&self) {
        let Some(queue) = &self.queue else { return };
        let (written, is_written) = sync_channel(1);
        if queue.try_send(AuditMessage::End(written)).is_ok() {
            // A disk that stands still keeps no node from stopping.
            let _ = is_written.recv_timeout(FINISH_TIMEOUT);
        }
    }
}

/// Has the node tell of what clients do.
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
    /// Texts come from outside, and may be of any length.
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

/// How often an event came since its last line.
struct EventCount {
    since: Instant,
    more: u64,
}

struct AuditWriter {
    node: String,
    sink: Sink,
    missing: Arc<AtomicU64>,
    counted: HashMap<AuditEvent, EventCount>,
    /// The last line could not be written, which was said.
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
                    // Whoever waited for it may have given up.
                    let _ = written.send(());
                }
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.write_counts(COUNTED_FOR);
        }
    }

    /// Whether it has not been told of lately. Otherwise it is counted.
    fn is_first(&mut self, event: &AuditEvent) -> bool {
        // Each connection has a port of its own.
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

    /// Says how often came what was first told of that long ago.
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
            self.sink.write(&line)
        });
        if let Err(error) = &written
            && !self.has_failed
        {
            tracing::warn!("the audit log cannot be written: {error}; it will say how many events are missing");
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

/// `audit.log` and the full ones before it, `audit.log.1` the newest of these.
struct AuditFiles {
    path: PathBuf,
    bytes_max: u64,
    /// The open one, with its length.
    open: Option<(File, u64)>,
}

impl AuditFiles {
    fn new(path: PathBuf, bytes_max: u64) -> AuditFiles {
        AuditFiles { path, bytes_max, open: None }
    }

    /// A line is there whole or not at all.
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
            // Whatever is left of it would spoil the next line too.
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
    fn events_are_lines_and_repeated_ones_are_counted() {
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
    fn what_cannot_be_written_is_counted_and_told() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("audit.log");
        fs::create_dir(&path).expect("in its way");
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
        fs::remove_dir(&path).expect("out of its way");
        writer.write(0, &event("b"), None);
        let lines = lines(&path);
        assert_eq!((lines[0]["event"].as_str(), lines[0]["count"].as_u64()), (Some("gap"), Some(4)));
        assert_eq!((lines[1]["event"].as_str(), lines.len()), (Some("b"), 2));
    }

    #[test]
    fn full_files_make_room_for_new_ones() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("audit.log");
        for number in 0..20 {
            // As after restarts, too.
            let mut files = AuditFiles::new(path.clone(), 10);
            files.write(format!("first {number:02}\n").as_bytes()).expect("written");
            files.write(format!("after {number:02}\n").as_bytes()).expect("written");
        }
        assert_eq!(fs::read_to_string(&path).expect("there"), "after 19\n");
        assert_eq!(fs::read_dir(dir.path()).expect("a folder").count(), FILES as usize);
    }
}
