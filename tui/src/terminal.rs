//! Sets up and restores the terminal, and translates its input into events.

use crate::event::Event;
use crate::signals;
use anyhow::Context as _;
use crossterm::event::{DisableBracketedPaste, DisableMouseCapture, EnableBracketedPaste, EnableMouseCapture};
use crossterm::event::{Event as TerminalEvent, KeyEventKind, KeyModifiers, MouseEventKind};
use crossterm::execute;
use ratatui::DefaultTerminal;
use std::io::{self, stdout};

/// Takes over the terminal. A panic restores it.
pub fn enter(mouse: bool) -> anyhow::Result<DefaultTerminal> {
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let _ = stop_reporting();
        hook(info);
    }));
    resume(mouse)
}

pub fn leave() -> anyhow::Result<()> {
    stop_reporting().and(ratatui::try_restore()).context("restoring the terminal")
}

/// Handles Ctrl-Z: restores the terminal, stops the process, and sets the terminal up again when the process resumes.
pub fn suspend(mouse: bool) -> anyhow::Result<DefaultTerminal> {
    leave()?;
    signals::stop_here().context("suspending the process")?;
    resume(mouse)
}

pub fn resume(mouse: bool) -> anyhow::Result<DefaultTerminal> {
    let set_up = || {
        // Disable raw mode first. The shell may have reset it while the process was stopped, and crossterm does not
        // enable a mode that it believes is on.
        crossterm::terminal::disable_raw_mode()?;
        // Do not call `clear`. The alternate screen starts empty, and querying the cursor position would block on the
        // task that reads keys.
        let terminal = ratatui::try_init()?;
        execute!(stdout(), EnableBracketedPaste)?;
        if mouse {
            execute!(stdout(), EnableMouseCapture)?;
        }
        io::Result::Ok(terminal)
    };
    set_up().context("setting up the terminal")
}

/// Returns the event for terminal input, or `None` for input without a meaning, such as a key release.
pub fn event(input: TerminalEvent) -> Option<Event> {
    use MouseEventKind::{Down, ScrollDown, ScrollUp};
    match input {
        TerminalEvent::Key(key) if key.kind == KeyEventKind::Release => None,
        // A terminal sends the same bytes for Alt and a key as for Esc quickly followed by that key.
        TerminalEvent::Key(key) if key.modifiers.contains(KeyModifiers::ALT) && key.code.as_char().is_some() => {
            Some(Event::KeyAfterEsc(key))
        }
        TerminalEvent::Key(key) => Some(Event::Key(key)),
        TerminalEvent::Resize(width, height) => Some(Event::Resized { width, height }),
        TerminalEvent::Paste(text) => Some(Event::Paste(text)),
        TerminalEvent::Mouse(mouse) if matches!(mouse.kind, Down(_) | ScrollUp | ScrollDown) => {
            Some(Event::Mouse(mouse))
        }
        _ => None,
    }
}

fn stop_reporting() -> io::Result<()> {
    execute!(stdout(), DisableMouseCapture, DisableBracketedPaste)
}
