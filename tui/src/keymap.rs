//! Key bindings. One table drives key dispatch, the footer hints and the help page.

use crate::app::{MapColouring, Screen};
use crate::table::Pane;
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// An action that a key is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Quit,
    Suspend,
    Help,
    Pause,
    Prompt,
    Filter,
    /// Sorts by the next or the previous column.
    Sort(isize),
    Reverse,
    Enter,
    Details,
    Back,
    Show(Screen),
    ShiftScreen(isize),
    /// Moves the cursor by rows.
    Down(isize),
    PageDown(isize),
    /// Moves the cursor by cells, or the focus by tables.
    Right(isize),
    Go,
    /// Skips this many seconds in a recording.
    Skip(i64),
    Zoom,
    NextNamespace,
    Colour(MapColouring),
    Pattern,
    TurnPage(isize),
    Reload,
    NextFormat,
    Trace,
    ShowClient,
    Drain,
    Failover,
    /// Pauses a running operation, or resumes a paused one.
    PauseOperation,
    CancelOperation,
    Delete,
    Expire,
    SetLimit,
}

impl Action {
    /// Returns `true` if the action changes the cluster. Such actions require confirmation and are disabled in
    /// read-only mode.
    pub fn is_change(self) -> bool {
        matches!(self, Drain | Failover | PauseOperation | CancelOperation | Delete | Expire | SetLimit)
    }
}

/// The part of the dashboard that receives keys.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// The screen, unless a view covers it.
    pub screen: Option<Screen>,
    pub pane: Option<Pane>,
    pub is_replay: bool,
}

#[derive(Clone, Copy)]
enum Scope {
    All,
    Replay,
    Tables,
    On(&'static [Screen]),
    In(&'static [Pane]),
}

/// A group of related keys and their help text.
pub struct Binding {
    scope: Scope,
    /// The names of the keys, and their actions.
    pub keys: &'static [(&'static str, Action)],
    /// The footer hint, or an empty string for none.
    pub hint: &'static str,
    pub help: &'static str,
}

const fn bind(scope: Scope, keys: &'static [(&str, Action)], hint: &'static str, help: &'static str) -> Binding {
    Binding { scope, keys, hint, help }
}

use Action::*;
use Scope::*;

const SLOTS: Scope = On(&[Screen::Slots]);
const KEYS: Scope = In(&[Pane::Browser, Pane::Value]);
const PAGED: Scope = In(&[Pane::Browser, Pane::Value, Pane::Text]);
const OPENED: Scope = In(&[Pane::Nodes, Pane::Hot, Pane::Largest, Pane::Browser, Pane::Contexts]);
const TRACED: Scope = In(&[
    Pane::Hot,
    Pane::Groups,
    Pane::Largest,
    Pane::Browser,
    Pane::Value,
    Pane::Clients,
    Pane::Connections,
    Pane::Slow,
    Pane::Large,
]);
const SPLIT: Scope = On(&[Screen::Keys, Screen::Replication, Screen::Clients, Screen::Slowlog]);
const CHARTS: Scope = On(&[Screen::Overview, Screen::Nodes, Screen::Rebalance, Screen::Namespaces]);
const SIDEWAYS: &[(&str, Action)] = &[("left", Right(-1)), ("right", Right(1)), ("h", Right(-1)), ("l", Right(1))];
const VERTICAL: &[(&str, Action)] = &[("up", Down(-1)), ("down", Down(1)), ("k", Down(-1)), ("j", Down(1))];
const ENDS: &[(&str, Action)] = &[("home", Down(isize::MIN)), ("end", Down(isize::MAX))];

/// The first binding that applies to a key wins. Hints are dropped from the end if the footer is too narrow.
const BINDINGS: &[Binding] = &[
    bind(All, &[("?", Help)], "? help", "show the keys that apply"),
    bind(All, &[("q", Quit), ("ctrl-c", Quit)], "", "quit"),
    bind(In(&[Pane::Value, Pane::Text, Pane::Trace, Pane::Contexts]), &[("esc", Back)], "esc back", ""),
    bind(OPENED, &[("enter", Enter)], "enter open", ""),
    bind(In(&[Pane::Groups, Pane::Namespaces]), &[("enter", Enter)], "enter keys", ""),
    bind(In(&[Pane::Browser]), &[("/", Pattern)], "/ search", "search all keys by prefix or glob pattern"),
    bind(KEYS, &[("D", Delete)], "D delete", "delete the key"),
    bind(KEYS, &[("e", Expire)], "e expire", "set or remove the key's TTL"),
    bind(In(&[Pane::Connections]), &[("D", Delete)], "D disconnect", "close the connection"),
    bind(In(&[Pane::Namespaces]), &[("m", SetLimit)], "m memory limit", "change the namespace's memory limit"),
    bind(TRACED, &[("t", Trace)], "t trace", "trace the requests of the key, group or client"),
    bind(In(&[Pane::Slow, Pane::Large, Pane::Trace]), &[("c", ShowClient)], "c client", "show the request's client"),
    bind(In(&[Pane::Value, Pane::Text]), &[("v", NextFormat)], "v format", "show a string as JSON, text or hex"),
    bind(PAGED, &[("n", TurnPage(1)), ("p", TurnPage(-1))], "n/p page", "load the next or previous page"),
    bind(KEYS, &[("r", Reload)], "", "reload the keys or the value"),
    bind(On(&[Screen::Nodes]), &[("D", Drain)], "D drain", "drain the node"),
    bind(On(&[Screen::Nodes]), &[("F", Failover)], "F failover", "fail over the node's partitions"),
    bind(On(&[Screen::Rebalance]), &[("p", PauseOperation)], "p pause op", "pause or resume the operation"),
    bind(On(&[Screen::Rebalance]), &[("c", CancelOperation)], "c cancel op", "cancel the operation"),
    bind(SLOTS, &[("g", Go)], "g go to", "go to a partition by number or by key"),
    bind(SLOTS, &[("o", Colour(MapColouring::Ops))], "o ops", "colour partitions by request rate"),
    bind(SLOTS, &[("m", Colour(MapColouring::Memory))], "m memory", "colour partitions by memory"),
    bind(SLOTS, &[("k", Colour(MapColouring::Keys))], "k keys", "colour partitions by number of keys"),
    bind(SLOTS, &[("w", Colour(MapColouring::Owner))], "w owner", "colour partitions by primary"),
    bind(On(&[Screen::Curve]), SIDEWAYS, "left/right size", ""),
    bind(On(&[Screen::Curve]), &[("n", NextNamespace)], "n namespace", "show the next namespace's curve"),
    bind(Replay, &[("[", Skip(-10)), ("]", Skip(10))], "[/] skip 10 s", "skip 10 s in a recording"),
    bind(All, &[(":", Prompt)], ": command", "open a screen or context, or run a Redis command"),
    bind(SPLIT, SIDEWAYS, "left/right table", ""),
    bind(Tables, &[("/", Filter)], "/ filter", "filter rows by words; !word excludes"),
    bind(Tables, &[("s", Sort(1)), (">", Sort(1)), ("<", Sort(-1))], "s sort", "sort by another column"),
    bind(Tables, &[("S", Reverse)], "", "reverse the order"),
    bind(Tables, &[("enter", Enter), ("i", Details)], "", "open the row, or show all its columns"),
    bind(CHARTS, &[("z", Zoom)], "z time span", "change the time span of the charts"),
    bind(All, &[("space", Pause)], "space pause", "freeze the display"),
    bind(All, &[("esc", Back)], "", "clear the filter, or go back"),
    bind(All, &[("tab", ShiftScreen(1)), ("backtab", ShiftScreen(-1))], "", "switch screens; or press a tab's key"),
    bind(All, VERTICAL, "", "move up or down"),
    bind(All, SIDEWAYS, "", "move sideways, or to another table"),
    bind(Tables, &[("pageup", PageDown(-1)), ("pagedown", PageDown(1))], "", "scroll by a page"),
    bind(Tables, ENDS, "", "go to the first or last row"),
    bind(All, &[("ctrl-z", Suspend)], "", "suspend"),
];

impl Binding {
    pub fn names(&self) -> String {
        self.keys.iter().map(|key| key.0).collect::<Vec<_>>().join(" ")
    }

    fn applies(&self, place: Place) -> bool {
        match self.scope {
            All => true,
            Replay => place.is_replay,
            Tables => place.pane.is_some(),
            On(screens) => place.screen.is_some_and(|screen| screens.contains(&screen)),
            In(panes) => place.pane.is_some_and(|pane| panes.contains(&pane)),
        }
    }
}

/// Returns the action that `key` is bound to.
pub fn action(key: KeyEvent, place: Place) -> Option<Action> {
    let name = match key.code {
        KeyCode::Char(' ') => "space".into(),
        KeyCode::Char(c) if key.modifiers.contains(KeyModifiers::CONTROL) => format!("ctrl-{c}"),
        KeyCode::Char(c) => c.to_string(),
        other => format!("{other:?}").to_lowercase(),
    };
    let screen = Screen::ALL.iter().find(|(key, _)| key.to_string() == name);
    screen.map(|(_, screen)| Show(*screen)).or_else(|| named(&name, place))
}

/// Returns the bindings that apply, without those that an earlier one overrides.
pub fn bindings(place: Place) -> impl Iterator<Item = &'static Binding> {
    BINDINGS
        .iter()
        .filter(move |binding| binding.applies(place) && named(binding.keys[0].0, place) == Some(binding.keys[0].1))
}

/// Returns the keys and description of every binding, for use in help text.
pub fn keys() -> Vec<(String, String)> {
    BINDINGS
        .iter()
        .filter(|binding| !binding.help.is_empty())
        .map(|binding| (binding.names(), binding.help.into()))
        .collect()
}

fn named(name: &str, place: Place) -> Option<Action> {
    let mut keys = BINDINGS.iter().filter(|binding| binding.applies(place)).flat_map(|binding| binding.keys);
    keys.find(|key| key.0 == name).map(|key| key.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn screen_keys_have_no_other_binding() {
        for (index, (key, screen)) in Screen::ALL.into_iter().enumerate() {
            assert_eq!(screen as usize, index);
            assert!(BINDINGS.iter().flat_map(|binding| binding.keys).all(|bound| bound.0 != key.to_string()), "{key}");
        }
    }

    #[test]
    fn keys_are_found_by_place_and_modifier() {
        let find = |c, modifiers, screen, pane| {
            action(KeyEvent::new(KeyCode::Char(c), modifiers), Place { screen, pane, is_replay: false })
        };
        assert_eq!(find('c', KeyModifiers::CONTROL, Some(Screen::Nodes), None), Some(Quit));
        assert_eq!(find('c', KeyModifiers::NONE, Some(Screen::Nodes), None), None);
        assert_eq!(find('D', KeyModifiers::SHIFT, Some(Screen::Nodes), Some(Pane::Nodes)), Some(Drain));
        assert_eq!(find('D', KeyModifiers::SHIFT, None, Some(Pane::Value)), Some(Delete));
    }
}
