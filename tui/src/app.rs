//! The dashboard's state, and how events change it.
//!
//! This module does no I/O and reads no clock: `update` is a function of the state and one event, and drawing is a
//! function of the state. Drawing changes only the list of areas that respond to the mouse.

mod command_line;
mod curve;
mod events;
mod input;
mod polls;
mod prompt;
mod screen;
mod tables;
mod views;

pub use events::{SeenEvent, seen_of};
pub use input::{LineInput, Purpose};
pub use polls::{OperationPoll, PartitionPoll};
pub use prompt::{PendingChange, Stage};
pub use screen::Screen;
pub use tables::Click;

use crate::cluster::RedisCommand;
use crate::event::{Event, LoopEffect};
use crate::history::History;
use crate::keymap::{self, Action, Place};
use crate::query::ScanFilter;
use crate::tab;
use crate::table::{Pane, Table, TableState};
use crate::theme::Theme;
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use curve::CurveView;
use dcache_protocol::control::{ClusterEvent, ClusterStatus, NamespaceStatus, NodeReport, NodeStatus};
use dcache_protocol::usage::UsageRow;
use dcache_protocol::{PartitionId, SLOTS, slot_of};
use ratatui::layout::{Rect, Size};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use views::{Browser, KeyView, TextView, TraceView};

/// The time spans of the charts in seconds, or in polls if the refresh interval is longer.
const SPANS: [u32; 3] = [120, 600, 60];

/// Minimum age at which data is shown as stale, however short the refresh interval is.
const STALE_AFTER_MIN: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MapColouring {
    #[default]
    Ops,
    Memory,
    Keys,
    Owner,
}

/// The playback state of a recording.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Playing {
    pub speed: f64,
    pub is_over: bool,
}

#[derive(Clone, Debug, Default)]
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
    /// Interval between polls.
    pub refresh: Duration,
    pub now: Duration,
    pub unix_ms: u64,
    pub paused: bool,
    pub help: bool,
    pub input: Option<LineInput>,
    /// The names of the user's contexts.
    pub contexts: Vec<String>,
    pub commands: Vec<RedisCommand>,
    /// The lines entered at the `:` prompt, oldest first.
    command_history: Vec<String>,
    tables: BTreeMap<Pane, Table>,
    pub states: BTreeMap<Pane, TableState>,
    focus: Option<Pane>,
    /// The areas of the last frame that respond to the mouse.
    pub clicks: RefCell<Vec<(Rect, Click)>>,
    /// The views that cover the screen. Only the last is visible.
    pub views: Vec<Pane>,
    browser: Browser,
    pub key: KeyView,
    text: TextView,
    trace: TraceView,
    /// Time at which a trace or the list of connections is read again.
    query_due: Duration,
    /// Name of the node whose details are open on the Nodes screen.
    pub opened: Option<String>,
    pub history: History,
    /// Time of the newest sample in `history`.
    sampled_at: Duration,
    /// Index into [`SPANS`].
    zoom: usize,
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
    /// Time at which key usage is polled again.
    usage_due: Duration,
    pub hot_keys: Vec<UsageRow>,
    namespaces: Vec<NamespaceStatus>,
    pub curve: CurveView,
    /// The cluster change shown in the confirmation prompt.
    pub prompt: Option<PendingChange>,
    /// A one-line footer message that is cleared by the next key press, such as why a go-to target is invalid.
    pub notice: Option<String>,
}

impl App {
    pub fn new(theme: Theme, context: String, protected: bool, unix_ms: u64) -> App {
        App { theme, size: Size::new(80, 24), context, protected, read_only: protected, unix_ms, ..App::default() }
    }

    /// Switches to playback mode, which is read-only.
    pub fn play(&mut self, speed: f64) {
        self.playing = Some(Playing { speed, is_over: false });
        self.read_only = true;
    }

    /// Records whether playback has reached the end of the recording.
    pub fn set_over(&mut self, is_over: bool) {
        if let Some(playing) = &mut self.playing {
            playing.is_over = is_over;
        }
    }

    /// Clears all data received from the cluster, but keeps the user's view settings.
    pub fn forget(&mut self) {
        let old = std::mem::take(self);
        *self = App {
            size: old.size,
            read_only: old.read_only,
            playing: old.playing,
            screen: old.screen,
            refresh: old.refresh,
            now: old.now,
            paused: old.paused,
            contexts: old.contexts,
            commands: old.commands,
            command_history: old.command_history,
            states: old.states,
            opened: old.opened,
            zoom: old.zoom,
            view: old.view,
            partition: old.partition,
            ..App::new(old.theme, old.context, old.protected, old.unix_ms)
        };
    }

    /// Starts over with another cluster.
    pub fn switch(&mut self, context: String, protected: bool, read_only: bool) {
        self.forget();
        self.states.clear();

        self.context = context;
        self.protected = protected;
        self.read_only = protected || read_only;
        self.opened = None;
        self.partition = 0;
        self.paused = false;
    }

    pub fn update(&mut self, event: Event) -> LoopEffect {
        match event {
            Event::Key(key) => return self.key(key),
            Event::KeyAfterEsc(key) => {
                self.key(KeyCode::Esc.into());
                return self.key(key);
            }
            Event::Mouse(mouse) => return self.mouse(mouse),
            Event::Paste(text) => self.insert(text.trim_end_matches(['\r', '\n'])),
            Event::Resized { width, height } => {
                self.size = Size { width, height };
                self.focus = None;
                for pane in self.views.clone() {
                    self.render(pane);
                }
            }
            Event::Tick { now, unix_ms } => {
                self.now = now;
                self.unix_ms = unix_ms;
            }
            Event::Fetched(fetched) => self.fetched(*fetched),
            Event::Queried(result) => self.queried(result),
            Event::Response(response) => return self.on_response(response),
        }
        LoopEffect::None
    }

    /// Returns the part of the dashboard that receives keys.
    pub fn place(&self) -> Place {
        Place {
            screen: self.views.is_empty().then_some(self.screen),
            pane: self.focused(),
            is_replay: self.playing.is_some(),
        }
    }

    /// Returns the time span of the charts.
    pub fn span(&self) -> Duration {
        self.refresh.max(Duration::from_secs(1)).saturating_mul(SPANS[self.zoom])
    }

    /// Returns the age of the cluster status.
    pub fn age(&self) -> Duration {
        self.now.saturating_sub(self.fetched_at)
    }

    /// Returns the age above which data is stale, even if no poll has failed.
    pub fn stale_after(&self) -> Duration {
        self.refresh.saturating_mul(3).max(STALE_AFTER_MIN)
    }

    /// Returns `true` if the displayed data is current. A paused display counts as current, because the user froze it
    /// on purpose.
    pub fn is_current(&self) -> bool {
        self.paused || (self.error.is_none() && (self.status.is_none() || self.age() <= self.stale_after()))
    }

    /// Returns `true` if current data shows that `node` is serving.
    pub fn serves(&self, node: &NodeStatus) -> bool {
        self.is_current() && node.serves()
    }

    /// Returns the node's report, if it is current.
    pub fn report<'a>(&self, node: &'a NodeStatus) -> Option<&'a NodeReport> {
        node.report.as_ref().filter(|_| self.serves(node))
    }

    /// Returns all nodes, sorted by name.
    pub fn nodes(&self) -> &[NodeStatus] {
        self.status.as_ref().map_or(&[], |status| &status.nodes)
    }

    /// Returns the index of a node's colour, which is the same on every screen.
    pub fn colour_of(&self, name: &str) -> usize {
        self.nodes().partition_point(|node| node.name.as_str() < name)
    }

    /// Returns the node whose details are open, if it still exists.
    pub fn opened_node(&self) -> Option<&NodeStatus> {
        let name = self.opened.as_ref()?;
        self.status.as_ref()?.nodes.iter().find(|node| node.name == *name)
    }

    fn key(&mut self, key: KeyEvent) -> LoopEffect {
        self.notice = None;
        let action = keymap::action(key, self.place());

        // Bound control keys bypass text input, so that Ctrl-C always quits.
        let is_typed =
            !key.modifiers.contains(KeyModifiers::CONTROL) || !matches!(action, Some(Action::Quit | Action::Suspend));
        if is_typed && let Some(input) = self.input.take() {
            return self.typed(input, key);
        }
        if is_typed && let Some(prompt) = self.prompt.take() {
            return self.handle_prompt_key(prompt, key);
        }

        if self.help && !matches!(action, Some(Action::Quit | Action::Suspend)) {
            self.help = false;
            return LoopEffect::None;
        }
        action.map_or(LoopEffect::None, |action| self.act(action))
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
        let Place { screen, pane, .. } = self.place();

        match (action, pane) {
            (Action::Quit, _) => return LoopEffect::Quit,
            (Action::Suspend, _) => return LoopEffect::Suspend,
            (Action::Help, _) => self.help = true,
            (Action::Skip(seconds), _) => return LoopEffect::Skip(seconds),
            (Action::Pause, _) => self.paused = !self.paused,
            (Action::Zoom, _) => self.zoom = (self.zoom + 1) % SPANS.len(),
            (Action::Prompt, _) => self.begin_input(Purpose::Command, String::new()),
            (Action::Pattern, _) => self.begin_input(Purpose::Pattern, String::new()),
            (Action::Go, _) => self.begin_input(Purpose::Go, String::new()),
            (Action::Filter, Some(pane)) => self.begin_input(Purpose::Filter(pane), self.state(pane).filter),
            (Action::Back, _) => self.back(),
            (Action::Show(screen), _) => return self.show(screen),
            (Action::ShiftScreen(by), _) => return self.show(self.screen.shifted(by)),
            (Action::Down(rows), _) if screen == Some(Screen::Slots) => self.move_on_map(rows.signum(), 0),
            (Action::Right(cells), _) if screen == Some(Screen::Slots) => self.move_on_map(0, cells),
            (Action::Right(sizes) | Action::Down(sizes), _) if screen == Some(Screen::Curve) => self.curve.step(sizes),
            (Action::NextNamespace, _) => self.curve.next_namespace(),
            (Action::Colour(view), _) => self.view = view,
            (Action::TurnPage(by), Some(pane)) => self.turn_page(pane, by),
            (Action::Reload, Some(pane)) => self.reload(pane),
            (Action::NextFormat, Some(pane)) => self.next_format(pane),
            (Action::Trace, _) => self.open_trace(),
            (Action::ShowClient, _) => return self.show_client(),
            _ if action.is_change() => return self.begin_change(action),
            _ => return self.act_on_table(action),
        }

        LoopEffect::None
    }

    /// Clears the visible filters, or else closes the innermost view.
    fn back(&mut self) {
        let panes = self.panes().to_vec();
        if panes.iter().any(|pane| !self.state(*pane).filter.is_empty()) {
            for pane in panes {
                self.state_mut(pane).filter.clear();
            }
        } else if self.views.pop().is_none() && self.opened.take().is_none() {
            match self.screen {
                Screen::Slots => self.screen = Screen::Overview,
                Screen::Browser => self.browse(ScanFilter { database: self.database(), ..ScanFilter::default() }),
                _ => {}
            }
        }
    }

    fn show(&mut self, screen: Screen) -> LoopEffect {
        self.screen = screen;
        self.opened = None;
        self.focus = None;
        self.query_due = Duration::ZERO;
        self.views.clear();
        self.reload(Pane::Browser);

        if matches!(screen, Screen::Overview | Screen::Nodes | Screen::Browser) {
            LoopEffect::None
        } else {
            LoopEffect::FetchNow
        }
    }

    fn move_on_map(&mut self, rows: isize, cells: isize) {
        let last = self.status.as_ref().map_or(1, |status| usize::from(status.partitions)).saturating_sub(1);
        // Move by drawn cells, each of which covers several partitions on a small terminal.
        let grid = tab::slot_grid(self, self.size);
        let by = rows * (grid.columns * grid.group) as isize + cells * grid.group as isize;
        if let Some(next) = self.partition.checked_add_signed(by).filter(|next| *next <= last) {
            self.partition = next;
        }
        self.partition = self.partition.min(last);
    }
}

#[cfg(test)]
mod tests;
