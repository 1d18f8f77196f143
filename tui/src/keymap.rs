//! Key bindings. One table drives key dispatch, the footer hints and the help page.

use crate::app::Screen;
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// An action that a key is bound to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Quit,
    Suspend,
    Help,
    Pause,
    Filter,
    Sort,
    Reverse,
    Enter,
    Back,
    Show(Screen),
    NextScreen,
    Up,
    Down,
    Left,
    Right,
    Go,
    /// Rewinds a recording.
    Earlier,
    Later,
    NextNamespace,
    ViewOps,
    ViewMemory,
    ViewKeys,
    ViewOwner,
    Drain,
    Failover,
    /// Pauses a running operation, or resumes a paused one.
    PauseOperation,
    CancelOperation,
}

impl Action {
    /// Returns `true` if the action applies only during playback of a recording.
    pub fn is_of_recording(self) -> bool {
        matches!(self, Action::Earlier | Action::Later)
    }

    /// Returns `true` if the action changes the cluster. Such actions require confirmation and are disabled in
    /// read-only mode.
    pub fn is_change(self) -> bool {
        matches!(self, Action::Drain | Action::Failover | Action::PauseOperation | Action::CancelOperation)
    }
}

/// A key binding and its help text.
pub struct Binding {
    pub keys: &'static [KeyCode],
    pub modifiers: KeyModifiers,
    /// The key as shown in the footer. If empty, the binding has no footer hint.
    pub label: &'static str,
    pub short: &'static str,
    pub help: &'static str,
    /// The screens on which the binding applies. If empty, it applies on all of them.
    pub screens: &'static [Screen],
    pub action: Action,
}

const fn everywhere(
    keys: &'static [KeyCode],
    label: &'static str,
    short: &'static str,
    help: &'static str,
    action: Action,
) -> Binding {
    Binding { keys, modifiers: KeyModifiers::NONE, label, short, help, screens: &[], action }
}

const fn on(screens: &'static [Screen], binding: Binding) -> Binding {
    Binding { screens, ..binding }
}

const LISTS: &[Screen] = &[Screen::Overview, Screen::Nodes];
const NODES: &[Screen] = &[Screen::Nodes];
const SLOTS: &[Screen] = &[Screen::Slots];
const CURVE: &[Screen] = &[Screen::Curve];
const REBALANCE: &[Screen] = &[Screen::Rebalance];

pub const BINDINGS: &[Binding] = &[
    everywhere(&[KeyCode::Char('?')], "?", "help", "this help", Action::Help),
    everywhere(
        &[KeyCode::Char('1')],
        "1-8",
        "screens",
        "Overview: the cluster at a glance",
        Action::Show(Screen::Overview),
    ),
    everywhere(&[KeyCode::Char('2')], "", "", "Nodes: per-node stats", Action::Show(Screen::Nodes)),
    everywhere(&[KeyCode::Char('3')], "", "", "Slots: partition load and owners", Action::Show(Screen::Slots)),
    everywhere(&[KeyCode::Char('4')], "", "", "Replication: replica status and lag", Action::Show(Screen::Replication)),
    everywhere(
        &[KeyCode::Char('5')],
        "",
        "",
        "Rebalance: current and recent operations",
        Action::Show(Screen::Rebalance),
    ),
    everywhere(&[KeyCode::Char('6')], "", "", "Keys: hot keys, large keys and groups", Action::Show(Screen::Keys)),
    everywhere(&[KeyCode::Char('7')], "", "", "Events: the cluster's event log", Action::Show(Screen::Events)),
    everywhere(&[KeyCode::Char('8')], "", "", "Curve: miss ratio by memory size", Action::Show(Screen::Curve)),
    everywhere(&[KeyCode::Tab], "", "", "next screen", Action::NextScreen),
    on(LISTS, everywhere(&[KeyCode::Char('/')], "/", "filter", "filter nodes by name or zone", Action::Filter)),
    on(LISTS, everywhere(&[KeyCode::Char('s')], "s", "sort", "sort by the next column", Action::Sort)),
    on(LISTS, everywhere(&[KeyCode::Char('S')], "", "", "reverse the order", Action::Reverse)),
    on(LISTS, everywhere(&[KeyCode::Enter], "enter", "open", "open the selected node", Action::Enter)),
    on(
        NODES,
        everywhere(&[KeyCode::Char('D')], "D", "drain", "drain the node (shows the plan and prompts)", Action::Drain),
    ),
    on(
        NODES,
        everywhere(
            &[KeyCode::Char('F')],
            "F",
            "failover",
            "fail over the node's partitions (prompts)",
            Action::Failover,
        ),
    ),
    on(
        REBALANCE,
        everywhere(
            &[KeyCode::Char('p')],
            "p",
            "pause op",
            "pause or resume operation (prompts)",
            Action::PauseOperation,
        ),
    ),
    on(
        REBALANCE,
        everywhere(&[KeyCode::Char('c')], "c", "cancel op", "cancel operation (prompts)", Action::CancelOperation),
    ),
    everywhere(&[KeyCode::Esc], "", "", "close, clear the filter, or go back", Action::Back),
    everywhere(&[KeyCode::Up], "", "", "up", Action::Up),
    on(LISTS, everywhere(&[KeyCode::Char('k')], "", "", "up", Action::Up)),
    everywhere(&[KeyCode::Down, KeyCode::Char('j')], "", "", "down", Action::Down),
    on(SLOTS, everywhere(&[KeyCode::Left, KeyCode::Char('h')], "arrows", "move", "left", Action::Left)),
    on(SLOTS, everywhere(&[KeyCode::Right], "", "", "right", Action::Right)),
    on(SLOTS, everywhere(&[KeyCode::Char('g')], "g", "go to", "go to a partition by number or by key", Action::Go)),
    on(SLOTS, everywhere(&[KeyCode::Char('o')], "o m k w", "view", "heat by request rate", Action::ViewOps)),
    on(SLOTS, everywhere(&[KeyCode::Char('m')], "", "", "heat by memory", Action::ViewMemory)),
    on(SLOTS, everywhere(&[KeyCode::Char('k')], "", "", "heat by number of keys", Action::ViewKeys)),
    on(SLOTS, everywhere(&[KeyCode::Char('w')], "", "", "show partition owners", Action::ViewOwner)),
    on(CURVE, everywhere(&[KeyCode::Left], "left/right", "size", "select a smaller size", Action::Left)),
    on(CURVE, everywhere(&[KeyCode::Right], "", "", "select a larger size", Action::Right)),
    on(CURVE, everywhere(&[KeyCode::Char('n')], "n", "namespace", "next namespace", Action::NextNamespace)),
    everywhere(&[KeyCode::Char('[')], "[ ]", "skip 10 s", "rewind a recording by 10 s", Action::Earlier),
    everywhere(&[KeyCode::Char(']')], "", "", "advance a recording by 10 s", Action::Later),
    everywhere(&[KeyCode::Char(' ')], "space", "pause", "freeze the display; polling continues", Action::Pause),
    everywhere(&[KeyCode::Char('q')], "q", "quit", "quit", Action::Quit),
    Binding {
        keys: &[KeyCode::Char('c')],
        modifiers: KeyModifiers::CONTROL,
        label: "",
        short: "",
        help: "quit (Ctrl-C)",
        screens: &[],
        action: Action::Quit,
    },
    Binding {
        keys: &[KeyCode::Char('z')],
        modifiers: KeyModifiers::CONTROL,
        label: "",
        short: "",
        help: "suspend (Ctrl-Z)",
        screens: &[],
        action: Action::Suspend,
    },
];

/// Returns the action that `key` is bound to on `screen`.
pub fn action(key: KeyEvent, screen: Screen) -> Option<Action> {
    let control = key.modifiers & KeyModifiers::CONTROL;
    let fits = |binding: &&Binding| {
        binding.keys.contains(&key.code)
            && binding.modifiers == control
            && (binding.screens.is_empty() || binding.screens.contains(&screen))
    };
    BINDINGS.iter().find(fits).map(|binding| binding.action)
}

/// Returns the footer hints for `screen` as pairs of key and label.
///
/// `read_only` omits the keys that change the cluster, and `is_recorded` includes the playback keys.
pub fn footer(
    screen: Screen,
    read_only: bool,
    is_recorded: bool,
) -> impl Iterator<Item = (&'static str, &'static str)> {
    let shown = move |binding: &&Binding| {
        !binding.label.is_empty()
            && (binding.screens.is_empty() || binding.screens.contains(&screen))
            && !(read_only && binding.action.is_change())
            && (is_recorded || !binding.action.is_of_recording())
    };
    BINDINGS.iter().filter(shown).map(|binding| (binding.label, binding.short))
}

/// Returns the keys and description of every binding, for use in help text.
pub fn keys() -> Vec<(String, String)> {
    let row = |binding: &Binding| {
        let control = if binding.modifiers.contains(KeyModifiers::CONTROL) { "ctrl-" } else { "" };
        let keys: Vec<String> = binding.keys.iter().map(|key| format!("{control}{}", name(*key))).collect();
        let screens: Vec<&str> = binding.screens.iter().map(|screen| screen.title()).collect();
        let on = if screens.is_empty() { String::new() } else { format!(" (on {})", screens.join(", ")) };
        (keys.join(" "), format!("{}{on}", binding.help))
    };
    BINDINGS.iter().map(row).collect()
}

/// Returns the name of a key as shown in the help.
pub fn name(key: KeyCode) -> String {
    match key {
        KeyCode::Char(' ') => "space".into(),
        KeyCode::Char(c) => c.to_string(),
        other => format!("{other:?}").to_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bindings_are_unique_per_screen_and_have_help() {
        for screen in Screen::ALL {
            let mut seen = std::collections::BTreeSet::new();
            for binding in BINDINGS.iter().filter(|b| b.screens.is_empty() || b.screens.contains(&screen)) {
                assert!(!binding.help.is_empty());
                for key in binding.keys {
                    assert!(
                        seen.insert((name(*key), binding.modifiers.bits())),
                        "{} is bound twice on {screen:?}",
                        name(*key)
                    );
                }
            }
        }
    }

    #[test]
    fn keys_are_found_by_screen_and_modifier() {
        let key = |c, modifiers| KeyEvent::new(KeyCode::Char(c), modifiers);
        assert_eq!(action(key('c', KeyModifiers::CONTROL), Screen::Nodes), Some(Action::Quit));
        assert_eq!(action(key('c', KeyModifiers::NONE), Screen::Nodes), None);
        assert_eq!(action(key('o', KeyModifiers::NONE), Screen::Slots), Some(Action::ViewOps));
        assert_eq!(action(key('o', KeyModifiers::NONE), Screen::Nodes), None);
    }
}
