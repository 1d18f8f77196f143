//! The live dashboard, `dcache top`, which monitors and operates a cluster through the control API and a gateway.
//!
//! ```text
//! keys, ticks, polls ─► Event ─► App::update ─► App ─► tab::draw ─► terminal
//! ```
//!
//! Only `update` changes the state, and only `draw` renders it. A confirmed cluster change is returned as a
//! `LoopEffect::Call`, and its response arrives as another event. The event loop handles key presses first and runs
//! each poll in its own task, so a slow cluster never freezes the screen. The terminal is restored on exit, including
//! after an error, a panic or a signal.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod app;
mod change;
mod cluster;
mod event;
mod fetch;
mod history;
mod keymap;
mod query;
mod recording;
mod replay;
mod rows;
mod signals;
mod tab;
mod table;
mod terminal;
mod theme;
mod value;
mod widget;

pub use app::Screen;
pub use cluster::{Cluster, Connecting, Effect, OpenContext, RedisCommand};
pub use keymap::keys;
pub use replay::{ReplayOptions, replay};
pub use theme::Theme;

use anyhow::Context as _;
use app::App;
use crossterm::event::EventStream;
use dcache_client::Control;
use dcache_protocol::control::{ClusterStatus, PartitionTable};
use event::{Event, LoopEffect, PollResult, Wants};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use recording::Recorder;
use serde::Serialize;
use signals::{SignalAction, Signals};
use std::fs::File;
use std::io::IsTerminal;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Options for the live dashboard.
pub struct Options {
    /// The cluster to show first.
    pub cluster: Cluster,
    /// The names of the contexts that the user can switch to.
    pub contexts: Vec<String>,
    /// Opens another context.
    pub open_context: OpenContext,
    /// The commands of the `:` prompt.
    pub commands: Vec<RedisCommand>,
    /// Whether to capture the mouse.
    pub mouse: bool,
    /// Whether cluster changes are disabled.
    pub read_only: bool,
    /// Timeout for requests that change the cluster. Polls use the shorter timeout of the control API client.
    pub change_timeout: Duration,
    /// Interval between polls, from 200 ms to 1 h.
    pub refresh: Duration,
    /// The screen to show first.
    pub screen: Screen,
    /// The colour and character set options.
    pub theme: Theme,
    /// An empty file to record the polls to.
    pub record: Option<File>,
}

/// The state in which the dashboard exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Left {
    /// The cause of the exit.
    pub by: LeftBy,
    /// The error of the last poll, if it failed.
    pub last_error: Option<String>,
    /// Whether the last poll was rejected as unauthenticated or forbidden.
    pub needs_login: bool,
    /// A summary of the recording, if one was made.
    pub recorded: Option<Recorded>,
}

/// A summary of a recording.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// Number of polls written.
    pub polls: u64,
    /// Number of bytes written.
    pub bytes: u64,
    /// The write error that ended the recording early, if any.
    pub broke_off: Option<String>,
}

/// The cause of the dashboard's exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftBy {
    /// The user pressed a quit key, or [`record`] stopped after a write error.
    Key,
    /// SIGINT or SIGQUIT.
    Interrupt,
    /// SIGTERM or SIGHUP, or the terminal was closed.
    Terminate,
}

/// A single reading of the cluster's state, for scripts.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Glance {
    /// The cluster status.
    pub cluster: ClusterStatus,
    /// The partition table.
    pub partitions: PartitionTable,
}

/// Interval between clock ticks.
const FRAME: Duration = Duration::from_millis(100);

/// Fetches the cluster's state once, for `top --once`.
pub async fn once(control: &Control) -> Result<Glance, dcache_client::Error> {
    Ok(Glance { cluster: control.cluster().await?, partitions: control.partitions().await? })
}

/// Runs the dashboard until the user quits or a signal arrives. Fails immediately if stdout is not a terminal.
pub async fn run(options: Options) -> anyhow::Result<Left> {
    if !std::io::stdout().is_terminal() {
        anyhow::bail!("top needs a terminal; for scripts use: dcache top --once -o json");
    }
    let mut terminal = terminal::enter(options.mouse)?;
    let result = show(&options, &mut terminal).await;
    let restored = terminal::leave();
    let left = result?;
    restored.map(|()| left)
}

async fn show(options: &Options, terminal: &mut ratatui::DefaultTerminal) -> anyhow::Result<Left> {
    let mut cluster = options.cluster.clone();
    let mut app = App::new(options.theme, cluster.context.clone(), cluster.protected, unix_ms());
    let mut recorder = begin_recording(options)?;
    app.is_recorded = recorder.as_ref().map(|_| true);
    configure(&mut app, options, terminal)?;

    let opened = Instant::now();
    let mut keys = EventStream::new();
    let mut signals = Signals::listen().context("listening for signals")?;
    let mut frames = tokio::time::interval(FRAME);
    frames.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    let mut poller = Poller::new(&cluster, app.wants(), &recorder, opened);
    let mut calls = FuturesUnordered::new();
    // The query that is running, and its future.
    let mut query = None;
    let mut reading = FuturesUnordered::new();
    let mut is_drawn = false;
    let mut drawn_at = Instant::now();

    loop {
        let event = tokio::select! {
            biased;
            key = keys.next() => match key {
                Some(Ok(input)) => match terminal::event(input) {
                    Some(event) => event,
                    None => continue,
                },
                Some(Err(error)) => return Err(error).context("reading keys"),
                None => return Ok(left(&app, LeftBy::Terminate, recorder)),
            },
            action = signals.next() => match action {
                SignalAction::Interrupt => return Ok(left(&app, LeftBy::Interrupt, recorder)),
                SignalAction::Terminate => return Ok(left(&app, LeftBy::Terminate, recorder)),
                SignalAction::Suspend => {
                    *terminal = terminal::suspend(options.mouse)?;
                    is_drawn = false;
                    continue;
                }
                SignalAction::Resume => {
                    *terminal = terminal::resume(options.mouse)?;
                    is_drawn = false;
                    continue;
                }
            },
            fetched = poll_result(&mut poller.task) => poller.finish(fetched, &mut app, &mut recorder, options.refresh),
            Some(response) = calls.next() => {
                // A read that began before the change may be out of date.
                reading.clear();
                query = None;
                Event::Response(response)
            }
            Some(result) = reading.next() => {
                query = None;
                Event::Queried(result)
            }
            _ = frames.tick() => Event::Tick { now: opened.elapsed(), unix_ms: unix_ms() },
        };

        // A tick changes the screen only when a new second begins.
        is_drawn &= matches!(event, Event::Tick { unix_ms, .. } if unix_ms / 1000 == app.unix_ms / 1000);
        match app.update(event) {
            LoopEffect::None | LoopEffect::Skip(_) => {}
            LoopEffect::FetchNow => poller.request_now(),
            LoopEffect::Call(call) => {
                let control = cluster.control.clone().with_timeout(options.change_timeout);
                calls.push(fetch::call(Cluster { control, ..cluster.clone() }, call));
            }
            LoopEffect::Switch(_) if recorder.is_some() => app.notice = Some("a recording covers one context".into()),
            LoopEffect::Switch(_) if !calls.is_empty() => app.notice = Some("wait for the pending change".into()),
            LoopEffect::Switch(name) => match (options.open_context)(&name) {
                Ok(other) => {
                    app.switch(name, other.protected, options.read_only);
                    poller.restart();
                    reading.clear();
                    cluster = other;
                    query = None;
                }
                Err(why) => app.notice = Some(why),
            },
            LoopEffect::Quit => return Ok(left(&app, LeftBy::Key, recorder)),
            LoopEffect::Suspend => *terminal = terminal::suspend(options.mouse)?,
        }

        poller.start_if_due(&cluster, &app, &recorder);
        if query != app.query() {
            query = app.query();
            reading = query.iter().map(|query| query::run(cluster.clone(), query.clone())).collect();
        }

        // Typed text is drawn with the next tick if keys arrive faster than frames.
        if !is_drawn && (app.input.is_none() || drawn_at.elapsed() >= FRAME / 10) {
            terminal.draw(|frame| tab::draw(&app, frame)).context("drawing")?;
            is_drawn = true;
            drawn_at = Instant::now();
        }
    }
}

/// Applies the options and the terminal's size to a new `app`.
fn configure(app: &mut App, options: &Options, terminal: &ratatui::DefaultTerminal) -> anyhow::Result<()> {
    app.read_only |= options.read_only;
    app.contexts = options.contexts.clone();
    app.commands = options.commands.clone();
    app.screen = options.screen;
    app.size = terminal.size().context("reading the terminal size")?;
    app.refresh = options.refresh;
    Ok(())
}

/// The dashboard's poll schedule. At most one poll runs at a time.
struct Poller {
    /// The running poll.
    task: Option<JoinHandle<PollResult>>,
    /// The earliest start of the next poll.
    due_at: Instant,
    /// Whether a refresh was requested during the running poll, whose result may then be out of date.
    is_repeated: bool,
    /// The time at which the dashboard opened.
    opened: Instant,
}

impl Poller {
    /// Starts the first poll.
    fn new(cluster: &Cluster, wants: Wants, recorder: &Option<Recorder>, opened: Instant) -> Poller {
        let task = Some(start(cluster, wants, recorder, opened));
        Poller { task, due_at: Instant::now(), is_repeated: false, opened }
    }

    fn start_if_due(&mut self, cluster: &Cluster, app: &App, recorder: &Option<Recorder>) {
        if self.task.is_none() && Instant::now() >= self.due_at {
            self.task = Some(start(cluster, app.wants(), recorder, self.opened));
        }
    }

    /// Requests a poll now, or as soon as the running one finishes.
    fn request_now(&mut self) {
        self.due_at = Instant::now();
        self.is_repeated = self.task.is_some();
    }

    /// Aborts the running poll and makes the next one due now.
    fn restart(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.due_at = Instant::now();
    }

    /// Schedules the next poll, records the finished one and returns it as an event.
    fn finish(
        &mut self,
        fetched: PollResult,
        app: &mut App,
        recorder: &mut Option<Recorder>,
        refresh: Duration,
    ) -> Event {
        // Poll again immediately if the screen changed during the poll and needs data that was not fetched.
        let lacks = std::mem::take(&mut self.is_repeated) || fetched.lacks(app.wants());
        let pause = fetch::pause(refresh, if fetched.cluster.is_ok() { 0 } else { app.failures + 1 });
        self.due_at = Instant::now() + if lacks { Duration::ZERO } else { pause - Duration::from_millis(1) };

        if let Some(recorder) = recorder {
            recorder.note(&fetched);
            app.is_recorded = Some(recorder.done.broke_off.is_none());
        }
        Event::Fetched(Box::new(fetched))
    }
}

fn left(app: &App, by: LeftBy, recorder: Option<Recorder>) -> Left {
    let recorded = recorder.map(|recorder| recorder.done);
    Left { by, last_error: app.error.clone(), needs_login: app.needs_login, recorded }
}

fn begin_recording(options: &Options) -> anyhow::Result<Option<Recorder>> {
    let Some(file) = &options.record else { return Ok(None) };
    let file = file.try_clone().context("starting the recording")?;
    let recorder = Recorder::begin(file, &options.cluster.context, unix_ms(), options.refresh);
    Ok(Some(recorder.context("starting the recording")?))
}

fn start(cluster: &Cluster, wants: Wants, recorder: &Option<Recorder>, opened: Instant) -> JoinHandle<PollResult> {
    let wants = recorder.as_ref().map_or(wants, |recorder| recorder.wants(wants, opened.elapsed()));
    tokio::spawn(fetch::poll(cluster.control.clone(), wants, opened))
}

/// Records polls without displaying them, until a signal arrives or a write fails.
pub async fn record(options: Options) -> anyhow::Result<Left> {
    let mut recorder = begin_recording(&options)?.context("no recording file was specified")?;
    let mut signals = Signals::listen().context("listening for signals")?;

    let opened = Instant::now();
    let mut failures = 0;
    let mut last_error = None;
    let mut needs_login = false;

    let by = loop {
        let wants = recorder.wants(Wants { history: recorder.done.polls == 0, ..Wants::default() }, opened.elapsed());
        let next = async {
            let fetched = fetch::poll(options.cluster.control.clone(), wants, opened).await;
            failures = if fetched.cluster.is_ok() { 0 } else { failures + 1 };
            recorder.note(&fetched);
            last_error = fetched.cluster.err();
            needs_login = fetched.needs_login;
            tokio::time::sleep(fetch::pause(options.refresh, failures)).await;
        };

        tokio::select! {
            action = signals.next() => match action {
                SignalAction::Interrupt => break LeftBy::Interrupt,
                SignalAction::Terminate => break LeftBy::Terminate,
                SignalAction::Suspend => signals::stop_here().context("suspending the process")?,
                SignalAction::Resume => {}
            },
            () = next => {}
        }

        if recorder.done.broke_off.is_some() {
            break LeftBy::Key;
        }
    };

    Ok(Left { by, last_error, needs_login, recorded: Some(recorder.done) })
}

/// Waits for the running poll to finish. Never returns if no poll is running.
async fn poll_result(poll: &mut Option<JoinHandle<PollResult>>) -> PollResult {
    let Some(handle) = poll else { return std::future::pending().await };
    let fetched = handle.await;
    *poll = None;
    fetched.unwrap_or_else(|error| PollResult::failed(Duration::ZERO, error.to_string()))
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
