//! The follower's state and lag. Changes of the state are logged, and heartbeats carry both to the cluster.

use dcache_app::output::{Output, clean};
use dcache_client::{Control, Error};
use dcache_protocol::control::ErrorCode;
use dcache_protocol::source::{Heartbeat, SOURCE_TEXT_BYTES_MAX, SourceRecord, SourceState};
use dcache_protocol::time::rfc3339;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Notify;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a heartbeat is sent to another node.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);

/// The reasons why a streaming follower is degraded, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Concern {
    /// Changes wait for the cache or for a server.
    Waiting,
    /// The server sends neither changes nor keepalives.
    Silence,
    /// The set-up has a new problem.
    Setup,
    /// A reset cannot be completed yet.
    Reset,
}

/// The cluster's answer to a heartbeat.
pub enum Reply {
    Record(SourceRecord),
    /// The cluster does not know the source, for example because it has been formed since.
    Unknown,
}

pub struct Progress {
    out: Output,
    source: String,
    follower: String,
    state: RefCell<(SourceState, Option<String>)>,
    concerns: RefCell<BTreeMap<Concern, String>>,
    lag: Cell<Lag>,
    pub lag_bytes: Cell<Option<u64>>,
    pub changes: Cell<u64>,
    pub table_invalidations: Cell<u64>,
    /// The latest reply, with the time at which its heartbeat was sent.
    reply: RefCell<Option<(Instant, Reply)>>,
    has_changed: Notify,
}

#[derive(Clone, Copy)]
enum Lag {
    Unknown,
    None,
    /// The oldest change that is not invalidated yet had this age at this time.
    Growing(Duration, Instant),
}

impl Progress {
    pub fn new(out: Output, source: &str) -> Progress {
        let host = dcache_base::host_name().unwrap_or_default();

        Progress {
            out,
            source: source.into(),
            follower: format!("{}:{}", host.trim(), std::process::id()),
            state: RefCell::new((SourceState::Starting, None)),
            concerns: RefCell::default(),
            lag: Cell::new(Lag::Unknown),
            lag_bytes: Cell::default(),
            changes: Cell::default(),
            table_invalidations: Cell::default(),
            reply: RefCell::default(),
            has_changed: Notify::new(),
        }
    }

    /// Writes a line to the follower's log.
    pub fn log(&self, text: &str) {
        let unix_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        self.out.status(&format!("{} source {}: {}", rfc3339(unix_ms), self.source, clean(text)));
    }

    /// Sets the state, and clears the concerns.
    pub fn set_state(&self, state: SourceState, problem: Option<String>) {
        // Changes can pile up unseen from now on.
        if state != SourceState::Streaming && matches!(self.lag.get(), Lag::None) {
            self.note_backlog(Duration::ZERO);
        }
        if state == SourceState::Standby {
            self.lag.set(Lag::Unknown);
        }

        self.concerns.borrow_mut().clear();
        self.publish(state, problem);
    }

    /// Sets or clears a reason why the follower is degraded. It must be streaming.
    pub fn set_concern(&self, concern: Concern, problem: Option<String>) {
        debug_assert!(self.state.borrow().0 <= SourceState::Degraded, "only a stream has concerns");

        let mut concerns = self.concerns.borrow_mut();
        match problem {
            Some(problem) => concerns.insert(concern, problem),
            None => concerns.remove(&concern),
        };

        let first = concerns.values().next().cloned();
        self.publish(if first.is_some() { SourceState::Degraded } else { SourceState::Streaming }, first);
    }

    fn publish(&self, state: SourceState, problem: Option<String>) {
        let current = (state, problem);
        if *self.state.borrow() == current {
            return;
        }

        self.log(&current.1.as_ref().map_or(state.to_string(), |problem| format!("{state}: {problem}")));
        self.state.replace(current);
        self.has_changed.notify_one();
    }

    /// Reports the `age` of the oldest change that is not invalidated yet.
    pub fn note_backlog(&self, age: Duration) {
        self.lag.set(Lag::Growing(age, Instant::now()));
    }

    /// Reports that every change that has arrived is invalidated.
    pub fn note_caught_up(&self) {
        self.lag.set(Lag::None);
    }

    /// Takes the reply to the latest heartbeat, unless that was sent before `since`.
    pub fn take_reply(&self, since: Instant) -> Option<Reply> {
        self.reply.take().filter(|(sent_at, _)| *sent_at > since).map(|(_, reply)| reply)
    }

    /// Sends a heartbeat every second, and whenever the state changes.
    pub async fn send_heartbeats(&self, control: &Control) -> ! {
        loop {
            let sent_at = Instant::now();
            let reply = match self.send_heartbeat(control).await {
                Ok(record) => Some(Reply::Record(record)),
                Err(Error::Api(error)) if error.code == ErrorCode::NotFound => Some(Reply::Unknown),
                // The session notices and reports a cache that is down.
                Err(_) => None,
            };

            self.reply.replace(reply.map(|reply| (sent_at, reply)));
            let _ = tokio::time::timeout(HEARTBEAT_INTERVAL, self.has_changed.notified()).await;
        }
    }

    /// Notifies the cluster that this follower is exiting. If that fails, its last heartbeat expires instead.
    pub async fn report_stop(&self, control: &Control) {
        self.set_state(SourceState::Stopped, None);
        let _ = self.send_heartbeat(control).await;
    }

    async fn send_heartbeat(&self, control: &Control) -> Result<SourceRecord, Error> {
        let (state, mut problem) = self.state.borrow().clone();
        if let Some(problem) = &mut problem {
            problem.truncate(problem.floor_char_boundary(SOURCE_TEXT_BYTES_MAX));
        }

        let lag_ms = match self.lag.get() {
            Lag::Unknown => None,
            Lag::None => Some(0),
            Lag::Growing(age, at) => Some((age + at.elapsed()).as_millis() as u64),
        };
        let heartbeat = Heartbeat {
            follower: self.follower.clone(),
            state,
            problem,
            lag_ms,
            lag_bytes: self.lag_bytes.get(),
            changes: self.changes.get(),
            table_invalidations: self.table_invalidations.get(),
        };

        let control = control.clone().scale_timeout(false).with_timeout(HEARTBEAT_TIMEOUT);
        control.send_source_heartbeat(&self.source, &heartbeat).await
    }
}
