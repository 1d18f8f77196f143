//! The dashboard's state, and how events change it.
//!
//! This module does no I/O and reads no clock: `update` is a function of the state and one event, and drawing is a
//! function of the state. Confirmation prompts are in `app/prompt.rs`, and the event list is in `app/events.rs`.

mod curve;
mod events;
mod prompt;
mod screen;

pub use curve::CurveView;
pub use events::{SeenEvent, seen_of};
pub use prompt::{PendingChange, Stage};
pub use screen::Screen;

use crate::event::{Event, KeyUsage, LoopEffect, PollResult, Wants};
use crate::history::{Counters, SampleRing};
use crate::keymap::{self, Action};
use crate::tab;
use crate::theme::{Meaning, Theme};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use dcache_protocol::control::{ClusterEvent, ClusterStatus, NodeStatus, PartitionTable};
use dcache_protocol::operation::OperationStatus;
use dcache_protocol::{PartitionId, SLOTS, slot_of};
use ratatui::layout::Size;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Maximum length of the text typed into the filter or go-to input, in bytes.
const INPUT_MAX: usize = 256;

/// Interval between polls for key usage.
const USAGE_INTERVAL: Duration = Duration::from_secs(5);

/// Number of seconds that one key press skips in a recording.
const SKIPPED_SECONDS: i64 = 10;

/// Minimum age at which data is shown as stale, however short the refresh interval is.
pub const STALE_AFTER_MIN: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sort {
    Name,
    Ops,
    Hit,
    P99,
    Memory,
}

impl Sort {
    pub const ALL: [Sort; 5] = [Sort::Name, Sort::Ops, Sort::Hit, Sort::P99, Sort::Memory];

    pub fn title(self) -> &'static str {
        match self {
            Sort::Name => "name",
            Sort::Ops => "ops/s",
            Sort::Hit => "hit",
            Sort::P99 => "p99",
            Sort::Memory => "memory",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapColouring {
    Ops,
    Memory,
    Keys,
    Owner,
}

/// The text input that is active in the footer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LineInput {
    Filter(String),
    Go(String),
}

/// The latest partition table, with request rates computed from the last two polls.
#[derive(Clone, Debug, Default)]
pub struct PartitionPoll {
    pub table: PartitionTable,
    /// Request rate of each partition. `None` unless the same primary served it in both polls.
    pub ops_per_second: Vec<Option<f64>>,
    at: Duration,
}

/// The latest key usage report.
#[derive(Clone, Debug)]
pub struct UsagePoll {
    pub usage: KeyUsage,
    pub at: Duration,
}

/// The operations returned by the last successful poll.
#[derive(Clone, Debug)]
pub struct OperationPoll {
    /// All known operations, newest first.
    pub all: Vec<OperationStatus>,
    pub at: Duration,
}

impl OperationPoll {
    /// Returns the operation in progress. The cluster runs at most one at a time.
    pub fn in_progress(&self) -> Option<&OperationStatus> {
        self.all.iter().find(|operation| !operation.state.is_over())
    }
}

/// The playback state of a recording.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Playing {
    pub speed: f64,
    pub is_over: bool,
}

#[derive(Clone, Debug)]
pub struct App {
    pub theme: Theme,
    /// Terminal size in cells.
    pub size: Size,
    pub context: String,
    pub protected: bool,
    /// Whether cluster changes are disabled.
    pub read_only: bool,
    /// The playback state, or `None` if the data is live.
    pub playing: Option<Playing>,
    /// Whether polls are being recorded: `Some(false)` after a write error, and `None` if no recording was requested.
    pub is_recorded: Option<bool>,
    pub screen: Screen,
    pub status: Option<ClusterStatus>,
    /// Time at which the poll that returned `status` completed.
    pub fetched_at: Duration,
    /// The error of the latest poll, if it failed. `status` is then from an earlier poll.
    pub error: Option<String>,
    /// Whether the cluster rejected the latest poll as unauthenticated or forbidden.
    pub needs_login: bool,
    pub failures: u32,
    /// Age above which data is shown as stale, even if no poll has failed.
    pub stale_after: Duration,
    pub now: Duration,
    pub unix_ms: u64,
    pub paused: bool,
    pub help: bool,
    pub input: Option<LineInput>,
    pub filter: String,
    pub sort: Sort,
    pub reverse: bool,
    pub selected: usize,
    /// Name of the node whose details are open on the Nodes screen.
    pub opened: Option<String>,
    pub nodes: BTreeMap<String, SampleRing>,
    pub cluster: SampleRing,
    pub last_seen: BTreeMap<String, Duration>,
    /// Events that this dashboard observed itself, newest first.
    pub events: VecDeque<SeenEvent>,
    pub view: MapColouring,
    pub partition: usize,
    pub partitions: Option<PartitionPoll>,
    pub partitions_error: Option<String>,
    /// The cluster's event log or the error from fetching it, or `None` if it has not been fetched yet.
    pub log: Option<Result<Vec<ClusterEvent>, String>>,
    pub operations: Option<OperationPoll>,
    /// The error from the latest fetch of operations, if it failed. `operations` is then from an earlier poll.
    pub operations_error: Option<String>,
    pub usage: Option<UsagePoll>,
    pub curve: CurveView,
    /// The cluster change shown in the confirmation prompt.
    pub prompt: Option<PendingChange>,
    /// A one-line footer message that is cleared by the next key press, such as why a go-to target is invalid.
    pub notice: Option<String>,
}

impl App {
    pub fn new(theme: Theme, context: String, protected: bool, unix_ms: u64) -> App {
        App {
            theme,
            size: Size::new(80, 24),
            context,
            protected,
            read_only: protected,
            playing: None,
            is_recorded: None,
            screen: Screen::Overview,
            status: None,
            fetched_at: Duration::ZERO,
            error: None,
            needs_login: false,
            failures: 0,
            stale_after: STALE_AFTER_MIN,
            now: Duration::ZERO,
            unix_ms,
            paused: false,
            help: false,
            input: None,
            filter: String::new(),
            sort: Sort::Name,
            reverse: false,
            selected: 0,
            opened: None,
            nodes: BTreeMap::new(),
            cluster: SampleRing::default(),
            last_seen: BTreeMap::new(),
            events: VecDeque::new(),
            view: MapColouring::Ops,
            partition: 0,
            partitions: None,
            partitions_error: None,
            log: None,
            operations: None,
            operations_error: None,
            usage: None,
            curve: CurveView::default(),
            prompt: None,
            notice: None,
        }
    }

    /// Switches to playback mode, which is read-only.
    pub fn play(&mut self, speed: f64) {
        (self.playing, self.read_only) = (Some(Playing { speed, is_over: false }), true);
    }

    /// Records whether playback has reached the end of the recording.
    pub fn set_over(&mut self, is_over: bool) {
        self.playing.iter_mut().for_each(|playing| playing.is_over = is_over);
    }

    /// Clears all data received from the cluster, but keeps the user's view settings.
    pub fn forget(&mut self) {
        *self = App {
            status: None,
            fetched_at: Duration::ZERO,
            error: None,
            needs_login: false,
            failures: 0,
            nodes: BTreeMap::new(),
            cluster: SampleRing::default(),
            last_seen: BTreeMap::new(),
            events: VecDeque::new(),
            partitions: None,
            partitions_error: None,
            log: None,
            operations: None,
            operations_error: None,
            usage: None,
            curve: CurveView::default(),
            ..self.clone()
        };
    }

    pub fn update(&mut self, event: Event) -> LoopEffect {
        match event {
            Event::Key(key) => self.key(key),
            Event::Resized { width, height } => {
                self.size = Size { width, height };
                LoopEffect::None
            }
            Event::Tick { now, unix_ms } => {
                self.now = now;
                self.unix_ms = unix_ms;
                LoopEffect::None
            }
            Event::Fetched(fetched) => {
                self.fetched(*fetched);
                LoopEffect::None
            }
            Event::Response(response) => self.on_response(response),
        }
    }

    /// Returns the data that the next poll must fetch for the current screen.
    pub fn wants(&self) -> Wants {
        Wants {
            partitions: self.screen == Screen::Slots,
            log: matches!(self.screen, Screen::Overview | Screen::Replication | Screen::Events),
            operations: self.screen == Screen::Rebalance,
            // Poll key usage less often, because each node has to sample its entries.
            usage: self.screen == Screen::Keys
                && self.usage.as_ref().is_none_or(|usage| usage.at + USAGE_INTERVAL <= self.now),
            advice: self.screen == Screen::Curve && self.curve.is_due(self.now),
        }
    }

    /// Returns the nodes that match the filter, in display order.
    pub fn listed(&self) -> Vec<&NodeStatus> {
        let Some(status) = &self.status else { return Vec::new() };
        let filter = self.filter.to_lowercase();
        let fits = |node: &&NodeStatus| {
            filter.is_empty()
                || node.name.to_lowercase().contains(&filter)
                || node.zone.to_lowercase().contains(&filter)
        };
        let mut nodes: Vec<&NodeStatus> = status.nodes.iter().filter(fits).collect();
        let metric = |node: &NodeStatus| {
            let sample = self.nodes.get(&node.name).and_then(SampleRing::latest);
            match self.sort {
                Sort::Name => None,
                Sort::Ops => sample.map(|s| s.ops_per_second),
                Sort::Hit => sample.and_then(|s| s.hit_ratio),
                Sort::P99 => node.report.as_ref().and_then(p99_us),
                Sort::Memory => node.report.as_ref().map(memory_share),
            }
        };
        // Sort in descending order, with nodes that lack the metric last. Break ties by name.
        nodes.sort_by(|a, b| {
            let (x, y) = (metric(a).unwrap_or(f64::MIN), metric(b).unwrap_or(f64::MIN));
            y.total_cmp(&x).then_with(|| a.name.cmp(&b.name))
        });
        if self.reverse {
            nodes.reverse();
        }
        nodes
    }

    /// Returns the node whose details are open, if it still exists.
    pub fn opened_node(&self) -> Option<&NodeStatus> {
        let name = self.opened.as_ref()?;
        self.status.as_ref()?.nodes.iter().find(|node| node.name == *name)
    }

    fn key(&mut self, key: KeyEvent) -> LoopEffect {
        self.notice = None;
        // Control and Alt combinations bypass text input, so that Ctrl-C always quits.
        let is_typed = !key.modifiers.intersects(KeyModifiers::CONTROL | KeyModifiers::ALT);
        if is_typed && let Some(input) = self.input.take() {
            self.typed(input, key);
            return LoopEffect::None;
        }
        if is_typed && let Some(prompt) = self.prompt.take() {
            return self.handle_prompt_key(prompt, key);
        }
        let action = keymap::action(key, self.screen);
        if self.help && !matches!(action, Some(Action::Quit | Action::Suspend)) {
            self.help = false;
            return LoopEffect::None;
        }
        action.map_or(LoopEffect::None, |action| self.act(action))
    }

    fn typed(&mut self, input: LineInput, key: KeyEvent) {
        let is_filter = matches!(input, LineInput::Filter(_));
        let mut text = match input {
            LineInput::Filter(text) | LineInput::Go(text) => text,
        };
        match key.code {
            KeyCode::Esc => {
                if is_filter {
                    self.filter.clear();
                }
                return;
            }
            KeyCode::Enter => {
                if !is_filter {
                    self.go(&text);
                }
                return;
            }
            KeyCode::Backspace => {
                text.pop();
            }
            KeyCode::Char(c) if text.len() < INPUT_MAX => text.push(c),
            _ => {}
        }
        if is_filter {
            self.filter = text.clone();
            self.selected = 0;
        }
        self.input = Some(if is_filter { LineInput::Filter(text) } else { LineInput::Go(text) });
    }

    /// Selects a partition. `text` is a partition number if it is numeric, and a key otherwise.
    fn go(&mut self, text: &str) {
        let Some(partitions) = self.status.as_ref().map(|status| status.partitions) else { return };
        match text.parse::<usize>() {
            _ if text.is_empty() => {}
            Ok(number) if number < usize::from(partitions) => self.partition = number,
            Ok(number) => {
                self.notice = Some(format!("no partition {number}: range is 0 to {}", partitions.saturating_sub(1)));
            }
            Err(_) if !partitions.is_power_of_two() || partitions > SLOTS => {
                self.notice = Some("no partitions yet".into())
            }
            Err(_) => {
                let slot = self
                    .partitions
                    .as_ref()
                    .map_or(slot_of(text.as_bytes()), |poll| poll.table.slot_of(text.as_bytes()));
                self.partition = PartitionId::of(slot, partitions).index();
                self.notice = Some(format!("{text:?} is in slot {slot}, partition {}", self.partition));
            }
        }
    }

    fn act(&mut self, action: Action) -> LoopEffect {
        match action {
            Action::Quit => return LoopEffect::Quit,
            Action::Suspend => return LoopEffect::Suspend,
            Action::Help => self.help = true,
            Action::Earlier if self.playing.is_some() => return LoopEffect::Skip(-SKIPPED_SECONDS),
            Action::Later if self.playing.is_some() => return LoopEffect::Skip(SKIPPED_SECONDS),
            Action::Earlier | Action::Later => {}
            Action::Pause => self.paused = !self.paused,
            Action::Filter => self.input = Some(LineInput::Filter(self.filter.clone())),
            Action::Go => self.input = Some(LineInput::Go(String::new())),
            Action::Sort => {
                let at = Sort::ALL.iter().position(|sort| *sort == self.sort).unwrap_or_default();
                let name = self.selected_name();
                self.sort = Sort::ALL[(at + 1) % Sort::ALL.len()];
                self.select(name);
            }
            Action::Reverse => {
                let name = self.selected_name();
                self.reverse = !self.reverse;
                self.select(name);
            }
            Action::Enter => {
                let name = self.selected_name();
                if name.is_some() {
                    self.opened = name;
                    self.screen = Screen::Nodes;
                }
            }
            Action::Back => {
                if self.opened.take().is_none() && !self.filter.is_empty() {
                    self.filter.clear();
                } else if self.screen == Screen::Slots {
                    self.screen = Screen::Overview;
                }
            }
            Action::Show(screen) => return self.show(screen),
            Action::NextScreen => return self.show(self.screen.next()),
            Action::Up => self.step(-1, 0),
            Action::Down => self.step(1, 0),
            Action::Left => self.step(0, -1),
            Action::Right => self.step(0, 1),
            Action::NextNamespace => self.curve.next_namespace(),
            Action::ViewOps => self.view = MapColouring::Ops,
            Action::ViewMemory => self.view = MapColouring::Memory,
            Action::ViewKeys => self.view = MapColouring::Keys,
            Action::ViewOwner => self.view = MapColouring::Owner,
            Action::Drain | Action::Failover | Action::PauseOperation | Action::CancelOperation => {
                return self.begin_change(action);
            }
        }
        LoopEffect::None
    }

    fn show(&mut self, screen: Screen) -> LoopEffect {
        self.screen = screen;
        self.opened = None;
        if matches!(screen, Screen::Slots | Screen::Rebalance | Screen::Keys | Screen::Events | Screen::Curve) {
            LoopEffect::FetchNow
        } else {
            LoopEffect::None
        }
    }

    fn step(&mut self, rows: isize, cells: isize) {
        if self.screen == Screen::Curve {
            return self.curve.step(cells);
        }
        if self.screen == Screen::Slots {
            let last = self.status.as_ref().map_or(1, |status| usize::from(status.partitions)).saturating_sub(1);
            // Move by drawn cells, each of which covers several partitions on a small terminal.
            let grid = tab::slot_grid(self, self.size);
            let by = rows * (grid.columns * grid.group) as isize + cells * grid.group as isize;
            if let Some(next) = self.partition.checked_add_signed(by).filter(|next| *next <= last) {
                self.partition = next;
            }
            self.partition = self.partition.min(last);
            return;
        }
        // Ignore movement while the cursor is hidden, so that an action cannot target a node that the user did not see
        // selected.
        if !matches!(self.screen, Screen::Overview | Screen::Nodes) || self.opened.is_some() {
            return;
        }
        let last = self.listed().len().saturating_sub(1);
        self.selected = self.selected.saturating_add_signed(rows).min(last);
    }

    fn fetched(&mut self, fetched: PollResult) {
        match &fetched.cluster {
            Ok(_) => self.failures = 0,
            Err(_) => self.failures += 1,
        }
        // While paused, discard the result so that the display stays frozen. The header shows PAUSED.
        if self.paused {
            return;
        }
        let name = self.selected_name();
        self.needs_login = fetched.needs_login;
        match fetched.cluster {
            Ok(status) => {
                self.error = None;
                self.record(&status, fetched.at);
                self.notice_changes(&status);
                self.fetched_at = fetched.at;
                self.status = Some(status);
            }
            Err(why) => {
                if self.error.is_none() {
                    let what = if self.needs_login { "login required" } else { "cluster is not responding" };
                    self.see(Meaning::Critical, format!("{what}: {why}"));
                }
                self.error = Some(why);
                self.cluster.gap();
                self.nodes.values_mut().for_each(SampleRing::gap);
            }
        }
        match fetched.partitions {
            Some(Ok(table)) => {
                self.partitions_error = None;
                self.partitions = Some(partitions(self.partitions.take(), table, fetched.at));
            }
            Some(Err(why)) => self.partitions_error = Some(why),
            None => {}
        }
        self.log = fetched.log.or(self.log.take());
        match fetched.operations {
            Some(Ok(all)) => {
                self.operations_error = None;
                self.operations = Some(OperationPoll { all, at: fetched.at });
            }
            Some(Err(why)) => self.operations_error = Some(why),
            None => {}
        }
        if let Some(advice) = fetched.advice {
            self.curve.set_advice(advice, fetched.at);
        }
        if let Some(usage) = fetched.usage {
            self.usage = Some(UsagePoll { usage, at: fetched.at });
        }
        self.select(name);
    }

    fn selected_name(&self) -> Option<String> {
        self.listed().get(self.selected).map(|node| node.name.clone())
    }

    /// Moves the cursor to the node called `name`, so that the selection survives a change in order.
    fn select(&mut self, name: Option<String>) {
        let listed = self.listed();
        let found = name.and_then(|name| listed.iter().position(|node| node.name == name));
        self.selected = found.unwrap_or(self.selected).min(listed.len().saturating_sub(1));
    }

    fn record(&mut self, status: &ClusterStatus, at: Duration) {
        let mut sum = Counters::default();
        let (mut used, mut limit, mut worst_p99) = (0, 0, None);
        for node in &status.nodes {
            let history = self.nodes.entry(node.name.clone()).or_default();
            match &node.report {
                Some(report) => {
                    let counters = Counters::of(report);
                    let p99_us = p99_us(report);
                    history.push(at, counters, p99_us, memory_share(report));
                    self.last_seen.insert(node.name.clone(), at);
                    // The cluster total counts each client request once, on the node that received it.
                    sum = sum.plus(Counters { ops: report.traffic.commands, passed_on: 0, ..counters });
                    used += report.memory_used_bytes;
                    limit += report.memory_limit_bytes;
                    worst_p99 = [worst_p99, p99_us].into_iter().flatten().reduce(f64::max);
                }
                None => history.gap(),
            }
        }
        // Totals over different sets of nodes cannot be subtracted to get a rate.
        let set_changed = self.status.as_ref().is_some_and(|before| responding(before) != responding(status));
        if set_changed {
            self.cluster.restart();
        }
        // Add exactly one sample per poll, so that all series share a time axis.
        if responding(status).is_empty() {
            self.cluster.gap();
        } else {
            self.cluster.push(at, sum, worst_p99, if limit == 0 { 0.0 } else { used as f64 / limit as f64 });
        }
    }
}

fn responding(status: &ClusterStatus) -> Vec<&str> {
    status.nodes.iter().filter(|node| node.report.is_some()).map(|node| node.name.as_str()).collect()
}

/// Returns the node's p99 latency in microseconds, or `None` if it had no requests in the last 10 s.
fn p99_us(report: &dcache_protocol::control::NodeReport) -> Option<f64> {
    (report.latency.count > 0).then_some(report.latency.p99_us)
}

/// Returns the node's memory usage as a fraction of its limit.
pub fn memory_share(report: &dcache_protocol::control::NodeReport) -> f64 {
    match report.memory_limit_bytes {
        0 => 0.0,
        limit => report.memory_used_bytes as f64 / limit as f64,
    }
}

fn partitions(before: Option<PartitionPoll>, table: PartitionTable, at: Duration) -> PartitionPoll {
    let rate = |number: usize| {
        let before = before.as_ref()?;
        let seconds = at.checked_sub(before.at)?.as_secs_f64();
        let owner = |table: &PartitionTable| {
            let index = table.primary.get(number).copied().flatten()?;
            table.nodes.get(usize::from(index)).cloned()
        };
        let same =
            owner(&before.table) == owner(&table) && *table.served.get(number)? && *before.table.served.get(number)?;
        let delta = table.ops.get(number)?.checked_sub(*before.table.ops.get(number)?)?;
        (same && seconds > 0.0).then(|| delta as f64 / seconds)
    };
    let ops_per_second = (0..table.primary.len()).map(rate).collect();
    PartitionPoll { ops_per_second, table, at }
}

#[cfg(test)]
mod tests;
